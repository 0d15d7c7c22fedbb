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
    /// Changes of the policy that are not applied yet, by the index of their entries.
    pub(in crate::node) pending: SortedMap<LogIndex, Change>,
    /// Indexes of the unapplied entries that this node has appended to end sessions for an operator.
    pub(in crate::node) terminations: BTreeSet<LogIndex>,
    /// Upper bound on the index of the last entry that activates a version of the state machine. The permission checks use it
    /// to detect a version that is not applied yet.
    pub(in crate::node) last_activation_index: LogIndex,
    /// Whether the log has had an entry that needs access control. If so, the feature level of access control is committed.
    pub(in crate::node) is_in_use: bool,
    /// The authenticated sender of the next requests. The driver announces it before it passes them to the node.
    pub(in crate::node) sender: Option<Arc<Sender>>,
    /// Key of the hash that keeps the exchange sessions of callers apart: see [`internal_exchange_session`](super::permissions::internal_exchange_session).
    pub(in crate::node) secret: u64,
    /// The names and certificates of recent callers, to warn an operator of a typo.
    pub(in crate::node) seen: SeenCallers,
}

impl LoggedPolicy {
    /// Updates the policy with entries that were appended to the log.
    pub(in crate::node) fn track_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            let Some(command) = entry.command() else { continue };
            let index = entry.at.index;
            // Only access control puts the caller's identity in front of a command.
            if CallerInfo::is_prefix_of(command) {
                self.is_in_use = true;
            }
            let control_entry = ControlEntry::decode(command);
            if let Some(ControlEntry::Access(change)) = control_entry {
                self.record_change(index, *change);
            } else if let Some(ControlEntry::InForce(_activated_version)) = control_entry {
                self.last_activation_index = self.last_activation_index.max(index);
            }
        }
    }

    /// Records the change that was appended at an index, unless it is recorded already.
    pub(in crate::node) fn record_change(&mut self, index: LogIndex, change: Change) {
        if !self.pending.contains_key(&index) {
            self.policy.apply(&change);
            self.pending.insert(index, change);
            self.is_in_use = true;
        }
    }

    /// Records that this leader has appended an operator's termination of sessions.
    pub(in crate::node) fn record_termination(&mut self, index: LogIndex) {
        self.terminations.insert(index);
    }

    /// Returns the number of changes and terminations that are not applied yet.
    pub(in crate::node) fn unapplied_count(&self) -> usize {
        self.pending.len() + self.terminations.len()
    }

    /// Records that the termination at an index is applied.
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
        let last_kept_index = LogIndex::new(first_lost_index.value().saturating_sub(1));
        self.last_activation_index = self.last_activation_index.min(last_kept_index);
        self.terminations.retain(|index| *index < first_lost_index);
        let lost_changes = self.pending.split_off(&first_lost_index);
        if !lost_changes.is_empty() {
            self.rebuild_policy(applied_policy);
        }
    }

    /// Restarts from the policy at an applied index, and forgets the pending entries up to that index.
    pub(in crate::node) fn reset_to_applied(&mut self, applied_policy: &Policy, applied_index: LogIndex) {
        self.pending = self.pending.split_off(&applied_index.next());
        self.terminations.retain(|index| *index > applied_index);
        self.rebuild_policy(applied_policy);
    }

    /// Recomputes `policy` from the applied policy and the pending changes.
    fn rebuild_policy(&mut self, applied_policy: &Policy) {
        self.policy = applied_policy.clone();
        self.revision += 1;
        for change in self.pending.values() {
            self.policy.apply(change);
        }
    }

    /// Returns the sender of a request that has arrived with this role: the announced sender if it has that role, and otherwise
    /// an anonymous one.
    pub(in crate::node) fn sender_of(&self, role: Caller) -> Arc<Sender> {
        match &self.sender {
            Some(announced_sender) if announced_sender.principal.role() == role => {
                Arc::clone(announced_sender)
            }
            Some(_) | None => Arc::new(Sender::from(role)),
        }
    }
}

#[cfg(test)]
mod tests;
