//! Audits: compares states that are too large to be hashed at each [mark](super::comparison), and measures their size.
//!
//! ```text
//!   leader: audit ─► log ─► all nodes: freeze the state ─► job: encode, verify, hash
//!   leader: its own hash ─► log ─► each node compares it with its own
//! ```
//!
//! A *mark* and an *audit* are both log entries. The hash that the leader publishes for an audit is its *claim*. A state on disk
//! has two parts: the *rows* of its database, and the rest, which is *encoded* as for a snapshot.
//!
//! An audit costs each node as much processor time as a snapshot, so the time between two grows with the state. A node
//! skips an audit while it is still busy with the last one, or far behind. Audits need feature level [`STATE_AUDITS`].

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::state_hash;
use crate::application::state_machine::RestoreError;
use crate::application::state_machine::stored::{DatabaseReader, RowDigest, RowHasher};
use crate::base::features::STATE_AUDITS;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::to_u64;
use crate::base::time::Instant;
use crate::cluster_state::session::ControlEntry;
use crate::node::Event;
use crate::node::context::Context;
use crate::node::context::work::Work;
use crate::node::executor::calls;
use crate::node::parts::Part;
use crate::node::protocol::job::{JobResult, StateDigest};
use crate::node::snapshots::read_back::{self, VerifiableCopy};

/// Shortest time between two audits.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Bytes of state that add one second to the time between audits, so that audits take about 1 % of a processor.
const STATE_BYTES_PER_INTERVAL_SECOND: u64 = 512 * 1024;
/// Number of unapplied entries above which a node skips an audit.
const UNAPPLIED_ENTRIES_MAX: u64 = 4096;

/// The hash of a leader's state at an audit, as the leader has published it in the log.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(in crate::node) struct Claim {
    pub(in crate::node) leader: NodeId,
    /// The oldest and the latest version of the state machine that the leader's binary supports.
    pub(in crate::node) versions: (u16, u16),
    pub(in crate::node) hash: u64,
}

/// The hash of this node's state at an audit.
#[derive(Debug, PartialEq)]
pub(in crate::node) struct AuditHash {
    pub(in crate::node) audit_index: LogIndex,
    pub(in crate::node) hash: u64,
}

/// An audit at which a leader has published another hash than this node's.
pub(in crate::node) struct Mismatch {
    pub(in crate::node) audit_index: LogIndex,
    pub(in crate::node) claim: Claim,
}

/// The last audit in which this node has taken part.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Audit {
    index: LogIndex,
    /// Whether the job that hashes the state is running.
    is_running: bool,
    /// `None` while the job runs, or if it has produced no hash.
    own_hash: Option<u64>,
    leader_claim: Option<Claim>,
    /// Whether a snapshot has replaced the state since the audit, so that `own_hash` may be that of a state that no longer exists.
    is_outdated: bool,
}

/// The audits of this node, and the size of its state.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Audits {
    last_audit: Option<Audit>,
    /// Time at which the last audit was appended or applied.
    last_started_at: Option<Instant>,
    /// Whether a mark since the last audit has found the state too large to hash.
    is_audit_needed: bool,
    /// Length of the state when it was last encoded.
    encoded_bytes: u64,
    /// Bytes of the commands since the state was last encoded.
    command_bytes: u64,
    /// Size of the database rows of a state on disk. It is 0 for a state in memory.
    row_bytes: u64,
}

/// Returns the size at which a state counts as near the size limit for snapshots: three quarters of the limit.
fn warning_threshold_bytes(cx: &Context) -> u64 {
    cx.config.limits.snapshot_state_bytes_max / 4 * 3
}

impl Audits {
    /// Records whether the state was small enough to be hashed at a mark.
    pub(in crate::node) fn on_mark(&mut self, was_state_hashed: bool) {
        self.is_audit_needed = !was_state_hashed;
    }

    pub(in crate::node) fn add_command_bytes(&mut self, command_length: usize) {
        self.command_bytes = self.command_bytes.saturating_add(to_u64(command_length));
    }

    /// Records the length of an encoded state, and warns if its snapshots are close to the size that followers refuse.
    pub(in crate::node) fn record_encoded_length(&mut self, cx: &mut Context, encoded_length: usize) {
        let bytes = to_u64(encoded_length);
        self.encoded_bytes = bytes;
        self.command_bytes = 0;
        if self.is_near_snapshot_limit(cx) {
            cx.emit_event(Event::StateNearLimit { bytes, limit: cx.config.limits.snapshot_state_bytes_max });
        }
    }

    /// Records the estimated size of a database that was opened or fetched. The wait for the first audit begins now.
    pub(in crate::node) fn record_row_bytes(&mut self, cx: &Context, bytes: u64) {
        self.row_bytes = bytes;
        self.last_started_at.get_or_insert(cx.now);
    }

    /// Returns the size of the state when it was last measured.
    pub(in crate::node) fn state_bytes(&self) -> u64 {
        self.encoded_bytes + self.row_bytes
    }

    pub(in crate::node) fn is_near_snapshot_limit(&self, cx: &Context) -> bool {
        self.encoded_bytes >= warning_threshold_bytes(cx)
    }

    /// Records that an audit was applied. Returns whether this node takes part in it.
    pub(in crate::node) fn on_audit_applied(&mut self, cx: &Context) -> bool {
        self.last_started_at = Some(cx.now);
        self.is_audit_needed = false;
        let unapplied_count = match cx.indexes() {
            Some(log_indexes) => log_indexes.commit.value().saturating_sub(cx.applied.value()),
            None => 0,
        };
        let is_still_hashing = self.last_audit.is_some_and(|audit| audit.is_running);
        unapplied_count <= UNAPPLIED_ENTRIES_MAX && !is_still_hashing
    }

    /// Begins the job that hashes a copy of the state at the last applied entry.
    pub(in crate::node) fn begin_hashing(
        &mut self,
        cx: &mut Context,
        frozen_copy: calls::FreezeResult,
        row_hasher: Option<RowHasher>,
    ) {
        self.last_audit = Some(Audit {
            index: cx.applied,
            is_running: true,
            own_hash: None,
            leader_claim: None,
            is_outdated: false,
        });
        let version = cx.cluster_state.active_version();
        let feature_level = cx.metadata().feature_level();
        let digest_state = move |row_digest: RowDigest| {
            // Each step fails if the state machine has panicked in it. Verifying decodes the state again.
            let VerifiableCopy { state: frozen_state, verifier } = frozen_copy?;
            let encoded_state = read_back::catch_encoding_panic(|| frozen_state.write())?;
            let verifier_report = read_back::verify(verifier, version, &encoded_state)?;
            Ok::<_, RestoreError>(StateDigest {
                hash: state_hash::compute(&encoded_state, row_digest.hash, verifier_report, feature_level),
                length: encoded_state.len(),
                row_bytes: row_digest.bytes,
            })
        };
        let result_if_not_run = JobResult::Audited(None);
        let job = Work::on_state_copy(result_if_not_run, move || {
            let row_digest = match row_hasher {
                Some(hash_rows) => hash_rows(),
                // A state in memory has no rows.
                None => Ok(Some(RowDigest::default())),
            };
            match row_digest {
                Ok(Some(row_digest)) => JobResult::Audited(digest_state(row_digest).ok()),
                // The database has closed the reader before all rows were hashed.
                Ok(None) => JobResult::Audited(None),
                Err(error) => {
                    JobResult::DatabaseUnreadable { reader: DatabaseReader::Audit, reason: error.message }
                }
            }
        });
        cx.jobs.waiting_background_jobs.push_back(job);
    }

    /// Records the result of the job, which is `None` if the state could not be hashed.
    ///
    /// Returns the index of the audit, or `None` if no job was running.
    pub(in crate::node) fn end_hashing(
        &mut self,
        cx: &mut Context,
        state_digest: Option<StateDigest>,
    ) -> Option<LogIndex> {
        let audit = self.last_audit.as_mut()?;
        if !audit.is_running {
            return None;
        }
        audit.is_running = false;
        audit.own_hash = state_digest.and_then(|digest| digest.hash);
        let audit_index = audit.index;
        if let Some(digest) = state_digest {
            cx.database.record_success(DatabaseReader::Audit);
            self.row_bytes = digest.row_bytes;
            self.record_encoded_length(cx, digest.length);
        }
        Some(audit_index)
    }

    /// Records the hash of a leader, if it is for the last audit.
    pub(in crate::node) fn record_claim(&mut self, audit_index: LogIndex, claim: Claim) {
        if let Some(audit) = &mut self.last_audit
            && audit.index == audit_index
        {
            audit.leader_claim = Some(claim);
        }
    }

    /// Returns this node's hash at the last audit, unless the log has a leader's hash for that audit.
    pub(in crate::node) fn unpublished_hash(&self) -> Option<AuditHash> {
        let audit = self.last_audit?;
        let hash = audit.own_hash?;
        if audit.leader_claim.is_some() || audit.is_outdated {
            return None;
        }
        Some(AuditHash { audit_index: audit.index, hash })
    }

    /// Compares this node's hash at the last audit with the leader's, if both are known.
    pub(in crate::node) fn mismatch(&self, cx: &Context) -> Option<Mismatch> {
        let audit = self.last_audit?;
        let own_hash = audit.own_hash?;
        let claim = audit.leader_claim?;
        let states_differ =
            state_hash::encoded_states_differ(own_hash, claim.hash, cx.metadata().feature_level());
        states_differ.then_some(Mismatch { audit_index: audit.index, claim })
    }
}

impl Part for Audits {
    /// Returns the time at which this leader appends an audit. That is sooner if the state may have come near its limit.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        if !self.is_audit_needed || !cx.is_leader() || cx.metadata().feature_level() < STATE_AUDITS {
            return None;
        }
        let Some(last_started_at) = self.last_started_at else { return Some(cx.now) };
        let bytes_to_threshold = warning_threshold_bytes(cx).saturating_sub(self.encoded_bytes);
        // The commands estimate how much the state has grown. Without a minimum for that growth, a sixteenth of the limit, a
        // state just below the threshold would be audited all the time.
        let growth_bytes_min = cx.config.limits.snapshot_state_bytes_max / 16;
        let may_have_crossed_threshold = !self.is_near_snapshot_limit(cx)
            && self.command_bytes >= bytes_to_threshold
            && self.command_bytes >= growth_bytes_min;
        let interval = if may_have_crossed_threshold {
            INTERVAL_MIN
        } else {
            Duration::from_secs(self.state_bytes() / STATE_BYTES_PER_INTERVAL_SECOND).max(INTERVAL_MIN)
        };
        Some(last_started_at + interval)
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.deadline(cx).is_some_and(|due_at| due_at <= cx.now) {
            self.last_started_at = Some(cx.now);
            self.is_audit_needed = false;
            cx.propose_control_entry(ControlEntry::Audit);
        }
    }

    fn handle_snapshot_restored(&mut self, _: &mut Context) {
        if let Some(audit) = &mut self.last_audit {
            audit.is_outdated = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::node::tests::{formed, start};
    use crate::raft::{BIRTH, Entry, Position};

    #[test]
    fn hash_of_a_state_that_a_snapshot_has_replaced_is_not_published() {
        let audit = Audit {
            index: BIRTH.index,
            is_running: false,
            own_hash: Some(7),
            leader_claim: None,
            is_outdated: false,
        };
        let mut audits = Audits { last_audit: Some(audit), ..Audits::default() };
        assert_eq!(audits.unpublished_hash(), Some(AuditHash { audit_index: BIRTH.index, hash: 7 }));
        audits.handle_snapshot_restored(&mut start(formed(), Instant::ORIGIN).core.cx);
        assert_eq!(audits.unpublished_hash(), None);
    }

    #[test]
    fn node_that_is_far_behind_skips_an_audit() {
        for (backlog, takes_part) in [(UNAPPLIED_ENTRIES_MAX, true), (UNAPPLIED_ENTRIES_MAX + 1, false)] {
            let mut durable = formed();
            for _ in 0..backlog {
                let index = durable.hard_state.commit.next();
                durable.entries.push(Entry::of_command(Position { index, ..BIRTH }, Bytes::new()));
                durable.hard_state.commit = index;
            }
            let node = start(durable, Instant::ORIGIN);
            assert_eq!(Audits::default().on_audit_applied(&node.core.cx), takes_part);
        }
    }
}
