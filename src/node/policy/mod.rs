//! The access policy at the end of this node's log, and the sender of the requests that arrive.
//!
//! The applied policy is too old for most checks. A leader appends commands behind changes that it has not applied, a
//! slow state machine delays a revocation, and a node that restarts begins with the policy of its snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Caller;
use crate::application::access::{Change, Policy, Sender};
use crate::base::id::LogIndex;
use crate::cluster_state::session::{ControlEntry, Stamp};
use crate::raft::Entry;

/// The policy after all entries of the log, committed or not.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct LoggedPolicy {
    pub(super) policy: Policy,
    /// A number that grows whenever the applied policy changes.
    pub(super) revision: u64,
    /// Changes that are not applied yet.
    pub(super) pending: BTreeMap<LogIndex, Change>,
    /// An index after which the log activates no version of the state machine.
    pub(super) activation: LogIndex,
    /// Whether the log has had an entry that needs access control, whose feature level is therefore committed.
    pub(super) is_in_use: bool,
    /// The sender that the driver has announced last.
    pub(super) sender: Option<Arc<Sender>>,
    /// Key of the fingerprints of this process.
    pub(super) secret: u64,
}

impl LoggedPolicy {
    /// Reads entries that were appended to the log.
    pub(super) fn read(&mut self, entries: &[Entry]) {
        for (index, entry) in entries.iter().filter_map(|entry| Some((entry.at.index, entry.command()?))) {
            self.is_in_use |= Stamp::is_in(entry);
            let note = ControlEntry::read(entry);
            if let Some(ControlEntry::Access(change)) = note {
                self.append(index, *change);
            } else if let Some(ControlEntry::InForce(_)) = note {
                self.activation = self.activation.max(index);
            }
        }
    }

    pub(super) fn append(&mut self, index: LogIndex, change: Change) {
        if !self.pending.contains_key(&index) {
            self.policy.apply(&change);
            self.pending.insert(index, change);
            self.is_in_use = true;
        }
    }

    /// Notes that the change at an index is applied.
    pub(super) fn applied(&mut self, index: LogIndex) {
        self.pending.remove(&index);
        self.revision += 1;
    }

    /// Forgets the changes from an index on, which the log has lost.
    pub(super) fn truncate(&mut self, applied: &Policy, from: LogIndex) {
        self.activation = self.activation.min(LogIndex::new(from.value().saturating_sub(1)));
        if !self.pending.split_off(&from).is_empty() {
            self.begin_with(applied, LogIndex::default());
        }
    }

    /// Starts again from the policy at an applied index.
    pub(super) fn begin_with(&mut self, applied: &Policy, at: LogIndex) {
        self.pending = self.pending.split_off(&at.next());
        (self.policy, self.revision) = (applied.clone(), self.revision + 1);
        self.pending.values().for_each(|change| self.policy.apply(change));
    }

    /// Returns the sender of a request that has arrived with this role.
    pub(super) fn sender_of(&self, role: Caller) -> Arc<Sender> {
        let announced = self.sender.as_ref().filter(|sender| sender.principal.role() == role);
        announced.map_or_else(|| Arc::new(role.into()), Arc::clone)
    }
}

#[cfg(test)]
mod tests;
