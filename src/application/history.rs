//! A bounded log of recent changes, with which a state machine serves watches.
//!
//! A watching client asks for the changes after the last index that it has seen. The history is part of the replicated
//! state, so every node retains and compacts the same changes. The client can therefore reconnect to any node without
//! missing a change.
//!
//! A client that asks for changes that have been compacted gets [`Compacted`]. It must read the current state and
//! resume from there.
//!
//! # Example
//!
//! This state machine tracks the players that are online. A `History` keeps the recent changes, so that a client can
//! ask any node for the changes after a log index.
//!
//! ```
//! use std::collections::BTreeMap;
//!
//! use bytes::Bytes;
//! use rivven_cluster::id::LogIndex;
//! use rivven_cluster::proto::history::{Change, History};
//! use rivven_cluster::proto::wire::codec;
//! use rivven_cluster::state_machine::{Context, RestoreError, StateMachine};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Deserialize, Serialize)]
//! struct Lobby {
//!     /// The name of each player, by the session of the player's client.
//!     players: BTreeMap<LogIndex, Bytes>,
//!     /// The keys are the names of players. A key has no value, and exists while the player is online.
//!     history: History<()>,
//! }
//!
//! impl Lobby {
//!     fn new() -> Lobby {
//!         Lobby { players: BTreeMap::new(), history: History::begin(LogIndex::default()) }
//!     }
//!
//!     fn record_login(&mut self, at: LogIndex, name: Bytes) {
//!         let value_bytes = 0;
//!         self.history.record(Change { at, key: name, before: None, after: Some(()) }, value_bytes);
//!     }
//!
//!     fn record_logout(&mut self, at: LogIndex, name: Bytes) {
//!         let value_bytes = 0;
//!         self.history.record(Change { at, key: name, before: Some(()), after: None }, value_bytes);
//!     }
//! }
//!
//! impl StateMachine for Lobby {
//!     /// The command is a name. The player is online until the session ends.
//!     fn apply_in(&mut self, context: &Context, name: &[u8]) -> Bytes {
//!         let Some(session) = context.session else { return Bytes::from("this command needs a session") };
//!         let name = Bytes::copy_from_slice(name);
//!         if let Some(previous) = self.players.insert(session, name.clone()) {
//!             self.record_logout(context.index, previous);
//!         }
//!         self.record_login(context.index, name);
//!         self.history.trim();
//!         Bytes::new()
//!     }
//!
//!     /// Required by the trait, although the node calls only `apply_in`.
//!     fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
//!         let feature_level = 1;
//!         self.apply_in(&Context::new(index, feature_level), command)
//!     }
//!
//!     fn session_ended(&mut self, context: &Context, session: LogIndex) {
//!         if let Some(name) = self.players.remove(&session) {
//!             self.record_logout(context.index, name);
//!             self.history.trim();
//!         }
//!     }
//!
//!     /// A recovery can lose changes that clients have seen, so all watches must start over.
//!     fn recovered(&mut self, context: &Context) {
//!         self.history = History::begin(context.index);
//!     }
//!
//!     /// The query is a log index. The result has the changes after it.
//!     fn query(&self, query: &[u8]) -> Bytes {
//!         self.query_again(query, LogIndex::default())
//!     }
//!
//!     /// Answers a query that has waited. No key has changed up to `unchanged_until`.
//!     fn query_again(&self, query: &[u8], unchanged_until: LogIndex) -> Bytes {
//!         let after: LogIndex = codec::decode(query).unwrap_or_default();
//!         let changes = self.history.after(after.max(unchanged_until)).map(Vec::from_iter);
//!         codec::encode(&changes).into()
//!     }
//!
//!     /// If there is no change yet, the query waits for a key with the empty prefix, which is any key.
//!     fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
//!         let after: LogIndex = codec::decode(query).ok()?;
//!         // If the changes are compacted, the query is answered at once.
//!         let Ok(mut changes) = self.history.after(after) else { return None };
//!         if changes.next().is_some() { None } else { Some(Bytes::new()) }
//!     }
//!
//!     fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
//!         self.history.keys_after(after)
//!     }
//!
//!     fn snapshot(&self) -> Bytes {
//!         codec::encode(self).into()
//!     }
//!
//!     fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
//!         *self = codec::decode_state(snapshot).map_err(|error| RestoreError(error.to_string()))?;
//!         Ok(())
//!     }
//! }
//! ```
//!
//! A client goes online with `lease.session().propose(name)`, and follows the changes by calling `Client::watch_query`
//! in a loop. For the next query, it uses the index of the last change in the result, or `Answered::applied` if that is
//! greater.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::id::LogIndex;
use crate::base::knobs::Knob;

/// Maximum number of changes that a history retains.
pub const CHANGES_MAX: usize = 16_384;
/// Maximum total size of the changes that a history retains, in bytes.
pub const CHANGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A change to one key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Change<V> {
    /// Index of the log entry that changed the key, or that ended the session of an ephemeral key.
    pub at: LogIndex,
    /// The key.
    pub key: Bytes,
    /// Value before the change; `None` if the key was created.
    pub before: Option<V>,
    /// Value after the change; `None` if the key was deleted.
    pub after: Option<V>,
}

/// The changes after an index are not available. Read the current state, and resume from there.
///
/// The history has been compacted, an operator has recovered the cluster, or the index comes from another cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error("{}; read the current state again", describe_compacted(*.after, *.kept))]
pub struct Compacted {
    /// The requested index.
    pub after: LogIndex,
    /// The compaction index: the history is complete only after it.
    ///
    /// If `after` is from another cluster and beyond the end of this cluster's log, this is the last index of that log.
    pub kept: LogIndex,
}

fn describe_compacted(after: LogIndex, kept: LogIndex) -> String {
    if after > kept {
        format!("index {after} is not from this cluster, whose log ends at {kept}")
    } else {
        format!("changes after index {after} have been compacted, only those after index {kept} are retained")
    }
}

/// The most recent changes to a state machine's keys, in log order.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct History<V> {
    /// Each change with the size of its key and values in bytes, oldest first. Clones of the history share the changes.
    changes: VecDeque<(Arc<Change<V>>, usize)>,
    /// Total size of `changes` in bytes.
    bytes: usize,
    /// The compaction index. The history is complete after it, and the changes up to it are dropped or unknown.
    kept: LogIndex,
}

impl<V> History<V> {
    /// Creates an empty history that starts after `index`.
    #[must_use]
    pub fn begin(index: LogIndex) -> History<V> {
        History { changes: VecDeque::new(), bytes: 0, kept: index }
    }

    /// Appends a change whose two values take `value_bytes` together. Call [`trim`](History::trim) after each command.
    pub fn record(&mut self, change: Change<V>, value_bytes: usize) {
        let change_bytes = value_bytes + change.key.len();
        self.bytes += change_bytes;
        self.changes.push_back((Arc::new(change), change_bytes));
    }

    /// Drops the oldest changes until the history is within [`CHANGES_MAX`] and [`CHANGE_BYTES_MAX`].
    ///
    /// The changes of one command are dropped together. Those of the last command are retained, even beyond the limits.
    pub fn trim(&mut self) {
        while self.exceeds_limits(CHANGE_BYTES_MAX) {
            let Some((oldest_change, _)) = self.changes.front() else { return };
            let Some((newest_change, _)) = self.changes.back() else { return };
            let is_single_command = oldest_change.at == newest_change.at;
            if is_single_command {
                return;
            }
            self.drop_through(oldest_change.at, |_dropped| {});
        }
    }

    /// Like [`trim`](History::trim), but with the size limit `bytes_max`, and it may also drop the last command.
    ///
    /// Passes each dropped change to `on_dropped`, in order.
    pub(crate) fn trim_to(&mut self, bytes_max: usize, mut on_dropped: impl FnMut(&Change<V>)) {
        while self.exceeds_limits(bytes_max) {
            let Some((oldest_change, _)) = self.changes.front() else { return };
            self.drop_through(oldest_change.at, &mut on_dropped);
        }
    }

    fn exceeds_limits(&self, bytes_max: usize) -> bool {
        // This is `CHANGES_MAX`, unless the simulator has lowered the limit.
        let changes_max = Knob::HistoryChanges.or(CHANGES_MAX);
        self.changes.len() > changes_max || self.bytes > bytes_max
    }

    /// Drops all changes up to and including `index`, so that clients see a command completely or not at all.
    fn drop_through(&mut self, index: LogIndex, mut on_dropped: impl FnMut(&Change<V>)) {
        while let Some((change, change_bytes)) = self.changes.pop_front_if(|(change, _)| change.at <= index) {
            self.bytes -= change_bytes;
            on_dropped(&change);
        }
        self.kept = index;
    }

    /// Returns the index of the last command, if its changes alone have more than `bytes_max` bytes.
    pub(crate) fn last_index_if_oversized(&self, bytes_max: usize) -> Option<LogIndex> {
        let (newest_change, _) = self.changes.back()?;
        let command_changes =
            self.changes.iter().rev().take_while(|(change, _)| change.at == newest_change.at);
        let command_bytes: usize = command_changes.map(|(_, change_bytes)| change_bytes).sum();
        if command_bytes > bytes_max { Some(newest_change.at) } else { None }
    }

    /// Returns the size of the changes in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of retained changes.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns the compaction index: the lowest index after which the history is complete.
    #[must_use]
    pub fn kept(&self) -> LogIndex {
        self.kept
    }

    /// Returns the changes after `index`, in order.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if any of them have been compacted.
    pub fn after(&self, index: LogIndex) -> Result<impl Iterator<Item = &Change<V>>, Compacted> {
        if index < self.kept {
            return Err(Compacted { after: index, kept: self.kept });
        }
        Ok(self.retained_after(index))
    }

    /// Returns those changes after `index` that have not been compacted, in order.
    ///
    /// They can include changes at the compaction index itself. One log entry can end several sessions and then apply a
    /// command. The history is trimmed after each of these steps, so the later steps add changes at an index that is compacted.
    pub(crate) fn retained_after(&self, index: LogIndex) -> impl Iterator<Item = &Change<V>> {
        let first_position = self.changes.partition_point(|(change, _)| change.at <= index);
        self.changes.range(first_position..).map(|(change, _)| Arc::as_ref(change))
    }

    /// Returns the keys that changed after `index`, or `None` if any of those changes have been compacted.
    #[must_use]
    pub fn keys_after(&self, index: LogIndex) -> Option<Vec<Bytes>> {
        let changes = self.after(index).ok()?;
        Some(changes.map(|change| change.key.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(at: u64, key: &'static str) -> Change<u64> {
        Change { at: LogIndex::new(at), key: Bytes::from(key), before: None, after: Some(at) }
    }

    #[test]
    fn history_returns_all_later_changes_or_reports_compaction() {
        let mut history = History::begin(LogIndex::new(5));
        for (at, key) in [(6, "a"), (6, "b"), (8, "c")] {
            history.record(change(at, key), 8);
        }
        let keys = |index| history.keys_after(LogIndex::new(index)).map(|keys| keys.concat());
        assert_eq!(keys(4), None);
        assert_eq!([keys(5), keys(6), keys(8)].map(Option::unwrap), [&b"abc"[..], b"c", b""]);
    }

    #[test]
    fn changes_of_one_command_are_compacted_together() {
        let mut history = History::begin(LogIndex::new(0));
        for at in 1..=10 {
            history.record(change(at, "x"), CHANGE_BYTES_MAX / 8);
            history.record(change(at, "y"), CHANGE_BYTES_MAX / 8);
            history.trim();
        }
        assert_eq!(history.kept(), LogIndex::new(7));
        assert_eq!(history.after(history.kept()).unwrap().count(), 6);
        history.record(change(11, "large"), 2 * CHANGE_BYTES_MAX);
        history.trim();
        assert_eq!(history.keys_after(LogIndex::new(10)), Some(vec![Bytes::from("large")]));
    }

    #[test]
    fn index_beyond_the_log_is_not_reported_as_compacted() {
        let error = Compacted { after: LogIndex::new(9), kept: LogIndex::new(5) }.to_string();
        assert!(error.starts_with("index 9 is not from this cluster, whose log ends at 5;"), "{error}");
    }

    #[test]
    fn trimming_ends_even_if_a_snapshot_overstates_the_size() {
        let mut history = History::<u64> { bytes: usize::MAX, ..History::begin(LogIndex::new(5)) };
        history.trim();
        history.trim_to(0, |change| panic!("{change:?} was never recorded"));
        assert_eq!(history.kept(), LogIndex::new(5));
    }
}
