//! Detects state machines that have diverged. A *mark* is a log entry at which all nodes hash their *answers*: the
//! results of their commands.
//!
//! ```text
//!   leader: mark ─► log ─► all nodes: hash of their answers since the last mark, and of a small state
//!   leader: its own hashes ─► log ─► each node compares them with its own
//! ```
//!
//! Equal logs produce equal states only if all nodes apply them identically. A binary that fixes a bug without a new
//! [version](crate::state_machine::StateMachine::rules) violates that, and so does an `apply` that reads a clock.
//! Nothing else would reveal it: each node continues with its own state, and reads depend on which node serves them.
//!
//! The leader appends a mark one second after a command, so an idle cluster writes nothing. The hashes are in the log,
//! so a restarted node also checks the entries that it replays.
//!
//! # Which states are compared
//!
//! Commands wait while the state is encoded, so only a small state is hashed at each mark, and a large one at
//! [audits](super::audits). The size of the commands does not predict the size of the state, so each node asks its
//! [state machine](crate::StateMachine::is_larger_than). If the state machine does not know, the node uses the size that it
//! last measured, at a mark or in a snapshot.
//!
//! An oversized state may shrink, so the node measures it again from time to time, by encoding it. The node has a *budget* of
//! bytes for that, which grows with each mark since the last measurement. It encodes the state once the budget covers the last
//! measured size. A state beyond the maximum budget is measured only at the next snapshot.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::state_hash;
use crate::application::state_machine::Hashes;
use crate::base::features::DIVERGENCE_CHECKS;
use crate::base::id::{LogIndex, NodeId};
use crate::base::knobs::Knob;
use crate::base::time::Instant;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::ControlEntry;
use crate::node::context::Context;
use crate::node::executor::calls::HashOptions;
use crate::node::parts::Part;
use crate::node::upgrades::versions::BinaryVersions;
use crate::node::{Difference, Event};
use crate::raft::SoftState;

/// Time between a command and the next mark.
const MARK_DELAY: Duration = Duration::from_secs(1);
/// Size up to which the state is compared, in bytes. A larger state would delay commands.
const COMPARED_STATE_BYTES_MAX: usize = 256 * 1024;
/// Maximum budget for encoding an oversized state, in steps of [`COMPARED_STATE_BYTES_MAX`].
const BUDGET_STEPS_MAX: usize = 16;
/// Number of marks in which that budget grows by one step.
const MARKS_PER_BUDGET_STEP: usize = 4;
/// Number of recent marks whose hashes are kept for a comparison with the leader's.
const MARKS_MAX: usize = 8;
/// Initial value of the running hash of answers.
const HASH_OF_NO_ANSWERS: u64 = 0;

/// Returns [`COMPARED_STATE_BYTES_MAX`], unless the simulator has lowered it.
fn compared_state_bytes_max() -> usize {
    Knob::ComparedBytes.or(COMPARED_STATE_BYTES_MAX)
}

/// What this node has computed for comparisons.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Comparison {
    /// Hash of all answers since the last mark; `None` if the node has not applied all of these commands.
    pub(in crate::node) answers: Option<u64>,
    /// Hash of the answers before this node's first mark. Nodes begin at different commands, so only tests compare it.
    #[serde(skip)]
    pub(super) first_answers: Option<FirstAnswers>,
    /// Whether there may have been a command since the last mark.
    pub(in crate::node) is_mark_due: bool,
    /// Index of the last mark.
    pub(super) last_mark_index: LogIndex,
    /// Hashes at the last [`MARKS_MAX`] marks, the oldest first.
    pub(in crate::node) marks: VecDeque<MarkHashes>,
    /// Index of the last mark at which the state was encoded.
    measured_index: LogIndex,
    /// Length of the state at `measured_index`, in bytes.
    measured_bytes: usize,
    /// Number of marks since `measured_index`.
    unmeasured_marks: usize,
    /// Time at which this leader appends the next mark.
    next_mark_at: Option<Instant>,
    /// First divergence from a leader that this node has found.
    pub(in crate::node) difference: Option<Difference>,
}

/// The hashes of this node at one mark.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(in crate::node) struct MarkHashes {
    /// Index of the previous mark.
    pub(super) previous: LogIndex,
    pub(super) index: LogIndex,
    pub(in crate::node) hashes: Hashes,
}

/// The hash of the answers to the commands at `first_index..=last_index`.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "quic-base"), expect(dead_code, reason = "only `testing` reads the indexes"))]
pub(super) struct FirstAnswers {
    pub(super) first_index: LogIndex,
    pub(super) last_index: LogIndex,
    pub(super) hash: u64,
}

/// The size that the state machine reports for its state. There is no `Large`, because such a state is never encoded at a mark.
#[derive(Clone, Copy, PartialEq)]
enum ReportedSize {
    Small,
    Unknown,
}

impl Comparison {
    /// Adds the answer of the command at `index` to the running hash.
    pub(in crate::node) fn add_answer(&mut self, index: LogIndex, answer: &[u8]) {
        self.is_mark_due = true;
        let extend_hash = |previous_hash: u64| xxh3_64_with_seed(answer, previous_hash ^ index.value());
        if let Some(answers_hash) = &mut self.answers {
            *answers_hash = extend_hash(*answers_hash);
        } else {
            let first_answers = self.first_answers.get_or_insert(FirstAnswers {
                first_index: index,
                last_index: index,
                hash: HASH_OF_NO_ANSWERS,
            });
            first_answers.last_index = index;
            first_answers.hash = extend_hash(first_answers.hash);
        }
    }

    /// Schedules a mark if this node leads, and there may have been a command since the last mark.
    pub(in crate::node) fn schedule_mark(&mut self, cx: &Context) {
        let has_unscheduled_mark = self.is_mark_due && self.next_mark_at.is_none();
        if has_unscheduled_mark && cx.is_leader() && cx.metadata().feature_level() >= DIVERGENCE_CHECKS {
            self.next_mark_at = Some(cx.now + MARK_DELAY);
        }
    }

    /// Records that a timer may have changed the state.
    pub(in crate::node) fn on_timer_applied(&mut self, cx: &Context) {
        self.is_mark_due = true;
        self.schedule_mark(cx);
    }

    /// Returns the conditions under which the state is encoded at the next mark.
    pub(in crate::node) fn hash_options(&self, cx: &Context) -> HashOptions {
        let encode_if_small = self.may_encode(cx, ReportedSize::Small);
        let encode_if_size_unknown = self.may_encode(cx, ReportedSize::Unknown);
        HashOptions {
            version: cx.cluster_state.active_version(),
            feature_level: cx.metadata().feature_level(),
            bytes_max: compared_state_bytes_max(),
            encode_if_small,
            encode_if_size_unknown,
        }
    }

    /// Records the length of the state at a mark, if it was encoded there.
    pub(in crate::node) fn record_encoded_length(&mut self, mark_index: LogIndex, length: Option<usize>) {
        self.unmeasured_marks += 1;
        if let Some(length) = length {
            self.measured_index = mark_index;
            self.measured_bytes = length;
            self.unmeasured_marks = 0;
        }
    }

    /// Decides whether the state is likely to be small enough to be encoded at the next mark.
    fn may_encode(&self, cx: &Context, reported_size: ReportedSize) -> bool {
        let last_known_bytes = if let Some(snapshot) = &cx.snapshot
            && snapshot.at.index > self.measured_index
        {
            // The state machine's report overrules the size of a snapshot. It does not overrule a later measurement at a mark,
            // because it may underestimate the size.
            if reported_size == ReportedSize::Small {
                return true;
            }
            // A malformed snapshot counts as empty, so that the state is measured again.
            ClusterState::machine_state_in(&snapshot.state).map_or(0, <[u8]>::len)
        } else {
            self.measured_bytes
        };
        let step_bytes = compared_state_bytes_max();
        // The next mark counts, too.
        let marks_since_measurement = self.unmeasured_marks + 1;
        let accrued_bytes = (step_bytes / MARKS_PER_BUDGET_STEP).saturating_mul(marks_since_measurement);
        let budget_bytes = accrued_bytes.clamp(step_bytes, step_bytes * BUDGET_STEPS_MAX);
        last_known_bytes <= budget_bytes
    }

    /// Records the hashes at a mark. The leader puts its own into the log.
    pub(in crate::node) fn record_hashes(
        &mut self,
        cx: &mut Context,
        binary_versions: &BinaryVersions,
        mark_index: LogIndex,
        hashes: Hashes,
    ) {
        self.marks.push_back(MarkHashes { previous: self.last_mark_index, index: mark_index, hashes });
        self.last_mark_index = mark_index;
        self.answers = Some(HASH_OF_NO_ANSWERS);
        self.is_mark_due = false;
        if self.marks.len() > MARKS_MAX {
            self.marks.pop_front();
        }
        publish_hashes(cx, binary_versions, mark_index, hashes);
    }

    /// Compares the hashes of a leader with those of this node. `leader_versions` are the oldest and the latest version that
    /// the leader's binary supports.
    pub(in crate::node) fn compare_hashes(
        &mut self,
        cx: &mut Context,
        binary_versions: &BinaryVersions,
        leader: NodeId,
        leader_versions: (u16, u16),
        mark_index: LogIndex,
        leader_hashes: Hashes,
    ) {
        let Some(own_mark) = self.marks.iter().find(|own_mark| own_mark.index == mark_index).copied() else {
            return;
        };
        let feature_level = cx.metadata().feature_level();
        let answers_differ = match (own_mark.hashes.answers, leader_hashes.answers) {
            (Some(own_hash), Some(leader_hash)) => own_hash != leader_hash,
            (None, _) | (_, None) => false,
        };
        let states_differ = match (own_mark.hashes.state, leader_hashes.state) {
            (Some(own_hash), Some(leader_hash)) => {
                state_hash::encoded_states_differ(own_hash, leader_hash, feature_level)
            }
            (None, _) | (_, None) => false,
        };
        if answers_differ || states_differ {
            // The hash of the answers covers only the commands since the previous mark, so it shows where the divergence began.
            // The hash of the state does not.
            let last_matching_index = answers_differ.then_some(own_mark.previous);
            self.report_difference(
                cx,
                binary_versions,
                leader,
                leader_versions,
                last_matching_index,
                mark_index,
            );
        }
    }

    /// Reports that this node differs from a leader at `differing_index`, unless it has reported a difference before.
    pub(in crate::node) fn report_difference(
        &mut self,
        cx: &mut Context,
        binary_versions: &BinaryVersions,
        leader: NodeId,
        leader_versions: (u16, u16),
        last_matching_index: Option<LogIndex>,
        differing_index: LogIndex,
    ) {
        if self.difference.is_some() {
            return;
        }
        let own_versions = binary_versions.own.versions().into_inner();
        let difference = Difference {
            node: cx.config.id,
            supports: own_versions,
            leader,
            leader_supports: leader_versions,
            version: cx.cluster_state.active_version(),
            after: last_matching_index,
            until: differing_index,
        };
        self.difference = Some(difference.clone());
        cx.emit_event(Event::Diverged(difference));
    }
}

/// Puts the hashes of this node at a mark or an audit into the log, if it leads.
pub(in crate::node) fn publish_hashes(
    cx: &mut Context,
    binary_versions: &BinaryVersions,
    mark_index: LogIndex,
    hashes: Hashes,
) {
    if cx.is_leader() {
        let (oldest_version, latest_version) = binary_versions.own.versions().into_inner();
        cx.propose_control_entry(ControlEntry::Compare {
            node: cx.config.id,
            versions: (oldest_version, latest_version),
            mark: mark_index,
            hashes,
        });
    }
}

impl Part for Comparison {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.next_mark_at
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        let Some(due_at) = self.next_mark_at else { return };
        if cx.now < due_at {
            return;
        }
        self.next_mark_at = None;
        // Only earlier releases read `with_state`. They hash their state if the leader has hashed its own at the previous mark.
        let was_state_hashed = self.marks.back().is_some_and(|mark| mark.hashes.state.is_some());
        cx.propose_control_entry(ControlEntry::Mark { with_state: was_state_hashed });
    }

    /// A former leader cancels its mark. A new leader schedules one, because its predecessor may not have appended it.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        self.next_mark_at = None;
        self.schedule_mark(cx);
    }

    /// Records that a snapshot has replaced commands, whose answers this node does not know.
    fn handle_snapshot_restored(&mut self, _: &mut Context) {
        self.answers = None;
        self.first_answers = None;
        self.is_mark_due = true;
    }
}

#[cfg(test)]
mod tests;
