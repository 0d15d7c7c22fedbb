//! Membership changes: when a leader may append one, and what happens when it is applied.
//!
//! There are four pitfalls:
//!
//! * raft-rs silently replaces a change that it does not accept with an empty entry. This module therefore validates
//!   every change first, and rejects an invalid one with a reason.
//! * A leader that has not committed an entry in its own term does not know which earlier changes are committed, so it
//!   starts no change (the erratum of Raft thesis §4.1, raft-dev, July 2015).
//! * A leader that has ceased to be a voter is missing from the progress table of raft-rs, which soon panics. The
//!   leader therefore steps down as soon as it applies its own removal or demotion (Raft thesis §4.2.2).
//! * A leader may crash during joint consensus, so *any* leader that finds a joint membership leaves it as soon as
//!   possible. The automatic leave of raft-rs is not used.
//!
//! `self.raw` is the `RawNode` of raft-rs, and `prs()` is its progress table.

use raft::{ProgressState, StateRole};

use super::machine::Raft;
use super::membership::{Change, ChangeError, Membership};
use super::{Content, Decline, Output, Position};
use crate::base::id::{LogIndex, NodeId, RequestId, Term};

/// Replication progress of a member, as the leader knows it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Progress {
    /// ID of the member.
    pub node: NodeId,
    /// The match index: the last entry that the member is known to have stored durably.
    pub matched: LogIndex,
    /// Whether the leader has heard from the member since its last quorum check (Raft thesis §6.2).
    pub is_active: bool,
}

impl Raft {
    /// Returns the members, as of the last applied entry.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.raw.store().membership()
    }

    /// Returns the replication progress of each member. Empty unless this node is the leader.
    #[must_use]
    pub fn progress(&self) -> Vec<Progress> {
        if self.raw.raft.state != StateRole::Leader {
            return Vec::new();
        }
        let mut member_progress = Vec::new();
        for node in self.membership().members() {
            let Some(raw_progress) = self.raw.raft.prs().get(node.value()) else { continue };
            let matched = LogIndex::new(raw_progress.matched);
            let is_active = raw_progress.recent_active || node == self.id();
            member_progress.push(Progress { node, matched, is_active });
        }
        member_progress
    }

    /// Returns the index of the next entry that each member needs. Empty unless this node is the leader.
    ///
    /// A member that is receiving a snapshot needs the entries after it.
    pub(crate) fn next_indexes(&self) -> Vec<(NodeId, LogIndex)> {
        if self.raw.raft.state != StateRole::Leader {
            return Vec::new();
        }
        let mut next_indexes = Vec::new();
        for node in self.membership().members() {
            let Some(raw_progress) = self.raw.raft.prs().get(node.value()) else { continue };
            let next_index = match raw_progress.state {
                ProgressState::Probe => raw_progress.next_idx,
                // `next_idx` is already past the entries in flight, which the member may need again.
                ProgressState::Replicate => raw_progress.matched + 1,
                ProgressState::Snapshot => raw_progress.pending_snapshot + 1,
            };
            next_indexes.push((node, LogIndex::new(next_index)));
        }
        next_indexes
    }

    /// Returns whether a change may begin: none is pending, and an entry of the current term is committed.
    pub(crate) fn can_change_membership(&self) -> bool {
        !self.raw.raft.has_pending_conf() && self.raw.raft.commit_to_current_term()
    }

    /// Validates a change without appending it, and returns the membership that it would produce.
    ///
    /// # Errors
    ///
    /// Fails if the change is invalid, if another change is in progress, or if no entry of the current term is
    /// committed yet.
    pub fn check_change(&self, change: &Change) -> Result<Membership, ChangeError> {
        if !self.can_change_membership() {
            return Err(ChangeError::UnderWay);
        }
        let current_term = Term::new(self.raw.raft.term);
        self.membership().after(change, current_term)
    }

    /// Appends a change, if this node is the leader and the change is valid. Outputs the result in either case.
    pub(super) fn handle_change(&mut self, request_id: Option<RequestId>, change: &Change) {
        // An output lists the requests that it answers. A change has at most one.
        let ids: Vec<RequestId> = request_id.into_iter().collect();
        let output = if self.raw.raft.state != StateRole::Leader {
            Output::Declined { ids, reason: Decline::NotLeader }
        } else if let Err(error) = self.check_change(change) {
            Output::Declined { ids, reason: Decline::Change(error) }
        } else if let Some(position) = self.append_change(change) {
            Output::Appended { first: position, ids }
        } else {
            Output::Declined { ids, reason: Decline::Busy }
        };
        self.outputs.push_back(output);
    }

    /// Appends a validated change, and returns its position. `None` if raft-rs drops the proposal.
    fn append_change(&mut self, change: &Change) -> Option<Position> {
        let index = LogIndex::new(self.raw.raft.raft_log.last_index()).next();
        let term = Term::new(self.raw.raft.term);
        let previous_pending_index = self.raw.raft.pending_conf_index;
        if self.raw.propose_conf_change(change.encode(), change.to_raft()).is_err() {
            // raft-rs marks the change as pending before it checks that there is room for it.
            self.raw.raft.pending_conf_index = previous_pending_index;
            return None;
        }
        assert_eq!(self.raw.raft.pending_conf_index, index.value(), "raft-rs takes what was checked");
        // raft-rs counts the `data` of an entry as uncommitted until it reads the committed entry from the log. The log
        // stores a change without `data`, so these bytes would never be released. They are released here instead.
        let appended_entry = self.raw.raft.raft_log.unstable_entries().last().cloned();
        self.raw.raft.reduce_uncommitted_size(appended_entry.as_slice());
        Some(Position { index, term })
    }

    /// Appends the change that leaves a joint membership, if this node is the leader and no other change is in progress.
    pub(super) fn leave_joint_consensus_if_due(&mut self) {
        let is_leader = self.raw.raft.state == StateRole::Leader;
        if is_leader && self.membership().is_joint() && self.check_change(&Change::Leave).is_ok() {
            // raft-rs drops the proposal while leadership is being transferred. The next call tries again.
            let _ = self.append_change(&Change::Leave);
        }
    }

    /// Applies the changes of the membership up to `applied_index`, which the state machine has reached.
    pub(super) fn handle_applied(&mut self, applied_index: LogIndex) {
        while let Some((position, change)) =
            self.unapplied_changes.pop_front_if(|(position, _)| position.index <= applied_index)
        {
            self.apply_change(position, &change);
        }
        self.raw.advance_apply_to(applied_index.value());
    }

    fn apply_change(&mut self, position: Position, change: &Change) {
        // An invalid change is invalid on all nodes, and changes nothing on any of them.
        let Ok(new_membership) = self.membership().after(change, position.term) else { return };
        self.raw
            .apply_conf_change(&change.to_raft())
            .expect("raft-rs accepts a change that `Membership` accepts");
        if !new_membership.is_voter(self.id()) {
            self.handle_step_down();
        }
        self.raw.mut_store().set_membership(new_membership.clone());
        self.outputs.push_back(Output::Membership(new_membership));
    }

    /// Returns whether this node is the leader and is transferring leadership.
    #[must_use]
    #[doc(alias = "is_transferring_leadership")]
    pub fn is_handing_over(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Transfers leadership: `transferee` must campaign as soon as it has the whole log (Raft thesis §3.10).
    ///
    /// Until the transfer times out, the leader appends nothing and starts no other transfer, because two transferees would
    /// depose each other.
    pub(super) fn handle_leadership_transfer(&mut self, transferee: NodeId) {
        let can_transfer = self.raw.raft.state == StateRole::Leader && !self.is_handing_over();
        if can_transfer && transferee != self.id() && self.membership().is_voter(transferee) {
            self.raw.transfer_leader(transferee.value());
            self.clock.on_transfer_start();
        }
    }

    /// Steps down, if this node is the leader. It may be elected again in a later term.
    pub(super) fn handle_step_down(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Returns whether the log has an entry, not yet applied, that removes or suspends this node.
    #[must_use]
    pub fn is_removal_in_log(&self) -> bool {
        self.has_pending_removal(self.id())
    }

    /// Returns whether the log has an entry, not yet applied, that removes or suspends `member`.
    ///
    /// A suspension is a removal after which the member may rejoin as a learner.
    pub(crate) fn has_pending_removal(&self, member: NodeId) -> bool {
        self.has_pending_change(|change| change.leavers().any(|node| node == member))
    }

    /// Returns whether the log has an entry, not yet applied, that removes, suspends or demotes `voter`.
    pub(crate) fn has_pending_vote_loss(&self, voter: NodeId) -> bool {
        self.has_pending_change(|change| change.leavers().chain(change.demoted()).any(|node| node == voter))
    }

    /// Returns whether the log has a change, not yet applied, that satisfies `predicate`.
    fn has_pending_change(&self, predicate: impl Fn(&Change) -> bool) -> bool {
        let first_unapplied = self.indexes().applied.next();
        let last_index = self.indexes().last;
        let mut unapplied_entries = self.raw.store().membership_changes(first_unapplied, last_index);
        unapplied_entries.any(|entry| match entry.content {
            Content::Change(change) => predicate(&change),
            Content::Command(_) => false,
        })
    }

    pub(super) fn id(&self) -> NodeId {
        NodeId::new(self.raw.raft.id).expect("nodes count from 1")
    }
}
