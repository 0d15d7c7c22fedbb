//! Snapshots: when a follower may install one, and how a node compacts its log after taking one.
//!
//! # The problem
//!
//! A log that only grows fills the disk, and a node that was offline for a long time would need all of it. So
//! from time to time a snapshot of the state machine replaces the log before it (Raft §7).
//!
//! # The idea
//!
//! A snapshot reaches this module only after it was received completely, saved durably, and restored into the
//! state machine. raft-rs then installs it in one step: the snapshot replaces the log and the configuration,
//! and the commit index and the applied index move to it. So raft-rs never has a snapshot that is not applied
//! yet, during which an election would look for configuration changes in entries that no longer exist.
//!
//! What remains is the write that marks the snapshot as the current one. The caller holds every acknowledgment
//! back until that write is durable, as for any other `Ready` of raft-rs.
//!
//! The checks in this file are stricter than those of raft-rs, which replaces its log first and checks the
//! configuration afterwards.

use raft::eraftpb::{self, MessageType};
use raft::{StateRole, Storage as _};

use super::guard::Refusal;
use super::log::INDEX_MAX;
use super::machine::Raft;
use super::membership::Membership;
use super::message::{Position, Snapshot};
use super::{BIRTH, Output};
use crate::base::id::{LogIndex, NodeId, Term};

impl Raft {
    /// Checks whether this node would install a snapshot at `position` that `from` sends in `term`.
    ///
    /// Call this before storing the first chunk, and again before restoring the state machine.
    ///
    /// # Errors
    ///
    /// Returns the reason for the rejection. [`Refusal::SnapshotBehind`] is not a fault: the node has already caught
    /// up.
    pub fn admit_snapshot(
        &self,
        from: NodeId,
        term: Term,
        position: Position,
        membership: &Membership,
    ) -> Result<(), Refusal> {
        let raft = &self.raw.raft;
        let is_from_leader = raft.leader_id == from.value() && term.value() == raft.term;
        if !is_from_leader || raft.state != StateRole::Follower {
            return Err(Refusal::NotFromLeader);
        }
        check_snapshot_metadata(self.id(), term, position, membership)?;
        let raft_log = &raft.raft_log;
        let index = position.index.value();
        // A log that already contains the snapshot's last entry needs no snapshot.
        if index <= raft_log.committed || raft_log.match_term(index, position.term.value()) {
            return Err(Refusal::SnapshotBehind);
        }
        Ok(())
    }

    /// Installs a snapshot whose state was saved and restored.
    ///
    /// # Panics
    ///
    /// If [`Raft::admit_snapshot`] does not admit it.
    pub(super) fn handle_install_snapshot(&mut self, from: NodeId, term: Term, snapshot: Snapshot) {
        let admission = self.admit_snapshot(from, term, snapshot.at, &snapshot.membership);
        assert_eq!(admission, Ok(()), "the caller installs only an admitted snapshot");
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.from = from.value();
        message.to = self.raw.raft.id;
        message.term = term.value();
        message.set_snapshot(snapshot_to_raft(&snapshot));
        self.installing_snapshot = Some(snapshot);
        // The snapshot covers the committed entries that wait to be output, because it lies beyond the commit index.
        self.committed_queue.clear();
        self.raw.step(message).expect("raft-rs knows its leader");
    }

    /// Commits the log up to the position of a snapshot from the leader. The log must contain that position.
    pub(crate) fn commit_to_snapshot(&mut self, position: Position) {
        self.raw.raft.raft_log.commit_to(position.index.value());
    }

    /// Commits a leader's log up to an index that was applied before its election, so that it can build a snapshot there.
    ///
    /// Only a leader may do so, because it has every entry that was committed in an earlier term (Raft §5.4). A
    /// follower's entry at that index may differ.
    pub(crate) fn commit_previously_applied(&mut self, index: LogIndex) {
        let raft = &mut self.raw.raft;
        // raft-rs reports term 0 for an index outside its log.
        let is_of_earlier_term =
            raft.raft_log.term(index.value()).is_ok_and(|term| term != 0 && term < raft.term);
        if raft.state == StateRole::Leader && is_of_earlier_term {
            raft.raft_log.commit_to(index.value());
        }
    }

    /// Ends the transfer of a snapshot to `to`. raft-rs then continues with entries, or tries again.
    pub(super) fn handle_snapshot_sent(&mut self, to: NodeId, has_arrived: bool) {
        let status = if has_arrived { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.raw.report_snapshot(to.value(), status);
    }

    /// Removes entries from memory that a durable snapshot of this node replaces.
    ///
    /// The last `retained_count` entries up to `position` stay in memory, for followers that are only a little behind.
    pub(super) fn handle_compact(
        &mut self,
        position: Position,
        membership: &Membership,
        retained_count: u64,
    ) {
        self.raw.mut_store().record_snapshot(position, membership);
        let applied_index = self.raw.raft.raft_log.applied;
        let last_removable_index = position.index.value().min(applied_index);
        let last_removed_index = last_removable_index.saturating_sub(retained_count);
        self.raw.mut_store().compact(LogIndex::new(last_removed_index));
    }

    /// Returns the position of the last applied entry.
    #[must_use]
    pub fn applied_position(&self) -> Position {
        let index = self.raw.raft.raft_log.applied;
        let term = self.raw.store().term(index).expect("what is applied is in the log, or just before it");
        Position { index: LogIndex::new(index), term: Term::new(term) }
    }

    /// Requests a snapshot for the follower `to`, which needs entries that are no longer in memory.
    pub(super) fn request_snapshot_transfer(&mut self, to: NodeId, is_term_durable: bool) {
        if is_term_durable {
            self.outputs.push_back(Output::SendSnapshot { to });
        } else {
            // A leader must send nothing until its term is durable. After a failure, raft-rs tries again later.
            self.raw.report_snapshot(to.value(), raft::SnapshotStatus::Failure);
        }
    }
}

/// Checks whether a joining node can start from this snapshot.
///
/// The snapshot must list the node as a learner.
///
/// # Errors
///
/// Returns the reason for the rejection.
pub fn admit_first_snapshot(
    own_id: NodeId,
    term: Term,
    position: Position,
    membership: &Membership,
) -> Result<(), Refusal> {
    // A joining node has no term to compare with, so the term is only kept far from overflowing, like an index.
    let is_term_plausible = term.value() <= INDEX_MAX;
    if !membership.learners().contains(&own_id) || !is_term_plausible {
        return Err(Refusal::MalformedSnapshot);
    }
    check_snapshot_metadata(own_id, term, position, membership)
}

/// Checks that the position and the members of a snapshot are well-formed. `term` is that of the leader that sends it.
fn check_snapshot_metadata(
    own_id: NodeId,
    term: Term,
    position: Position,
    membership: &Membership,
) -> Result<(), Refusal> {
    // `BIRTH` is the position at which every cluster starts, so a snapshot that is sent lies beyond it.
    let is_index_valid = BIRTH.index < position.index && position.index.value() <= INDEX_MAX;
    let is_term_valid = BIRTH.term <= position.term && position.term <= term;
    // raft-rs ignores a snapshot whose members do not include this node.
    let is_membership_valid = membership.contains(own_id) && membership.is_sound();
    if is_index_valid && is_term_valid && is_membership_valid {
        Ok(())
    } else {
        Err(Refusal::MalformedSnapshot)
    }
}

fn snapshot_to_raft(snapshot: &Snapshot) -> eraftpb::Snapshot {
    let mut raft_snapshot = eraftpb::Snapshot::default();
    let metadata = raft_snapshot.mut_metadata();
    metadata.index = snapshot.at.index.value();
    metadata.term = snapshot.at.term.value();
    metadata.set_conf_state(snapshot.membership.to_raft());
    raft_snapshot
}
