//! The access policy at the end of this node's log, and the sender of the requests that arrive.
//!
//! The applied policy is too old for most checks. A leader appends commands behind changes that it has not applied, a
//! slow state machine delays a revocation, and a node that restarts begins with the policy of its snapshot.

mod seen;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::seen::SeenCallers;
use crate::application::access::{Change, Policy, Sender};
use crate::base::id::LogIndex;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::session::{CallerInfo, ControlEntry};
use crate::node::Caller;
use crate::raft::Entry;

/// The policy after all entries of the log, committed or not.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct LoggedPolicy {
    pub(in crate::node) policy: Policy,
    /// A number that grows whenever the applied policy changes.
    pub(in crate::node) revision: u64,
    /// Changes that are not applied yet.
    pub(in crate::node) pending: SortedMap<LogIndex, Change>,
    /// Ends of sessions that this node has appended, and that are not applied yet.
    pub(in crate::node) terminations: BTreeSet<LogIndex>,
    /// An index after which the log activates no version of the state machine.
    pub(in crate::node) last_activation_index: LogIndex,
    /// Whether the log has had an entry that needs access control, whose feature level is therefore committed.
    pub(in crate::node) is_in_use: bool,
    /// The sender that the driver has announced last.
    pub(in crate::node) sender: Option<Arc<Sender>>,
    /// Key of the hash that keeps the exchange sessions of callers apart: see [`internal_exchange_session`](super::permissions::internal_exchange_session).
    pub(in crate::node) secret: u64,
    pub(in crate::node) seen: SeenCallers,
}

impl LoggedPolicy {
    /// Reads entries that were appended to the log.
    pub(in crate::node) fn track_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            let Some(command) = entry.command() else { continue };
            let index = entry.at.index;
            if CallerInfo::is_in(command) {
                self.is_in_use = true;
            }
            let control_entry = ControlEntry::read(command);
            if let Some(ControlEntry::Access(change)) = control_entry {
                self.record_change(index, *change);
            } else if let Some(ControlEntry::InForce(_)) = control_entry {
                self.last_activation_index = self.last_activation_index.max(index);
            }
        }
    }

    pub(in crate::node) fn record_change(&mut self, index: LogIndex, change: Change) {
        if !self.pending.contains_key(&index) {
            self.policy.apply(&change);
            self.pending.insert(index, change);
            self.is_in_use = true;
        }
    }

    /// Records that this leader has appended an operator's end of sessions.
    pub(in crate::node) fn record_termination(&mut self, index: LogIndex) {
        self.terminations.insert(index);
    }

    /// Returns the number of changes and ends of sessions that are not applied yet.
    pub(in crate::node) fn in_flight(&self) -> usize {
        self.pending.len() + self.terminations.len()
    }

    /// Records that the end of sessions at an index is applied.
    pub(in crate::node) fn on_termination_applied(&mut self, index: LogIndex) {
        self.terminations.remove(&index);
    }

    /// Records that the change at an index is applied.
    pub(in crate::node) fn on_change_applied(&mut self, index: LogIndex) {
        self.pending.remove(&index);
        self.revision += 1;
    }

    /// Forgets the changes from an index on, which the log has lost.
    pub(in crate::node) fn truncate(&mut self, applied_policy: &Policy, first_lost_index: LogIndex) {
        self.last_activation_index =
            self.last_activation_index.min(LogIndex::new(first_lost_index.value().saturating_sub(1)));
        self.terminations.retain(|index| *index < first_lost_index);
        let lost_changes = self.pending.split_off(&first_lost_index);
        if !lost_changes.is_empty() {
            // The remaining changes are all later than the lowest index, so they are applied again.
            self.reset_to_applied(applied_policy, LogIndex::default());
        }
    }

    /// Starts again from the policy at an applied index.
    pub(in crate::node) fn reset_to_applied(&mut self, applied_policy: &Policy, applied_index: LogIndex) {
        self.pending = self.pending.split_off(&applied_index.next());
        self.terminations.retain(|index| *index > applied_index);
        self.policy = applied_policy.clone();
        self.revision += 1;
        for change in self.pending.values() {
            self.policy.apply(change);
        }
    }

    /// Returns the sender of a request that has arrived with this role.
    pub(in crate::node) fn sender_of(&self, role: Caller) -> Arc<Sender> {
        match &self.sender {
            Some(announced_sender) if announced_sender.principal.role() == role => {
                Arc::clone(announced_sender)
            }
            Some(_) | None => Arc::new(role.into()),
        }
    }
}

#[cfg(test)]
mod tests;
