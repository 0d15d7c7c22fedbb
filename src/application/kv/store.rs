//! The state of the key-value store, and its implementation of [`StateMachine`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::authorizer;
use super::command::{Answer, BorrowedCommand, encode_value_answer};
use super::key::Key;
use super::last_changes::LastChanges;
use super::oversized::OversizedCommand;
use super::transaction::{Entry, Operation, Query, Refusal, Transacted, Transaction, encode_answer};
use crate::application::access::Authorizer;
use crate::application::history::History;
use crate::application::rules::FIRST_VERSION;
use crate::application::state_machine::{
    Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine,
};
use crate::base::codec::{self, CodecError};
use crate::base::features::{SYSTEM_KEYS, TRANSACTIONS};
use crate::base::id::LogIndex;
use crate::base::shared_map::SharedMap;

/// Maximum length of a transaction that may still set ephemeral keys while the disk is full.
pub(super) const EPHEMERAL_COMMAND_BYTES_MAX: usize = 1024;
/// Approximate size of an encoded entry without its key and value, in bytes.
pub(super) const ENTRY_OVERHEAD_BYTES_ESTIMATE: usize = 24;
/// Placeholder for a log index. The store records indexes only from its first transaction on.
pub(super) const UNRECORDED_INDEX: LogIndex = LogIndex::new(0);

/// The built-in state machine: an ordered key-value store with transactions, watches and ephemeral keys.
///
/// Keys and values are arbitrary bytes, and every node holds all of them in memory. Locks, leader election, semaphores,
/// barriers, service discovery and consumer groups are built on this store. `rivven-cluster run` starts a node with it.
///
/// To embed it, pass `KeyValue::default()` to a node, and then read and write through a [`Client`](crate::Client). To
/// run it next to your own state machine, use [`WithMap`](super::WithMap).
///
/// # Example
///
/// ```no_run
/// use rivven_cluster::kv::{Operation, Test, Transaction};
/// use rivven_cluster::{KeyValue, RaftNode};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let node = RaftNode::from_file("rivven/node.yaml", KeyValue::default()).await?;
///     node.wait_ready().await?;
///     let client = node.client();
///
///     client.put("color", "blue").await?;
///     println!("the color is {:?}", client.get("color").await?);
///
///     // Write two keys atomically, unless another client has changed the color.
///     let repaint = Transaction::new()
///         .when("color", Test::Value("blue".into()))
///         .then(Operation::put("color", "green"))
///         .then(Operation::put("previous", "blue"));
///     println!("repainted: {}", client.transact(&repaint).await?.is_met);
///     Ok(node.stopped().await?)
/// }
/// ```
///
/// The [`kv`](crate::kv) module describes revisions, ephemeral keys and system keys. `docs/develop/keys-and-watches.md`
/// covers transactions and watches.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct KeyValue {
    pub(super) entries: SharedMap<Key, VersionedEntry>,
    /// The history and the ephemeral keys. `None` before the first transaction.
    pub(super) transaction_state: Option<TransactionState>,
    /// Summary of the changes that the history has dropped.
    ///
    /// `None` before the first command at feature level [`SYSTEM_KEYS`].
    pub(super) last_changes: Option<LastChanges>,
    /// Size of all current keys and values, without the history.
    pub(super) live_bytes: usize,
    /// Keeps the changes of a command that was too large for the history, so that watches still see them.
    pub(super) oversized_command: OversizedCommand,
}

/// An [`Entry`] with the version of its key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct VersionedEntry {
    pub(super) entry: Entry,
    /// Number of times that the key was set since it was created.
    pub(super) version: u64,
}

/// Gives the entry the version of a key that was set once.
impl From<Entry> for VersionedEntry {
    fn from(entry: Entry) -> VersionedEntry {
        VersionedEntry { entry, version: 1 }
    }
}

/// State that only transactions and watches need.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct TransactionState {
    /// Index of the last log entry that the store has applied.
    pub(super) last_index: LogIndex,
    pub(super) history: History<Entry>,
    /// The set of ephemeral keys, each as the ID of its session and the key.
    pub(super) ephemeral_keys: SharedMap<(LogIndex, Bytes), ()>,
}

impl TransactionState {
    pub(super) fn ephemeral_keys_of(&self, session: LogIndex) -> impl Iterator<Item = &Bytes> {
        let lowest_key = Bytes::new();
        self.ephemeral_keys
            .iter_from((session, lowest_key))
            .map(|(session_and_key, ())| session_and_key)
            .take_while(move |(key_session, _)| *key_session == session)
            .map(|(_, key)| key)
    }
}

impl KeyValue {
    /// The name of this state machine in its [`Rules`].
    pub const NAME: &str = "rivven/map";

    /// Returns whether a transaction has started the history, which needs feature level [`TRANSACTIONS`].
    pub(super) fn has_history(&self) -> bool {
        self.transaction_state.is_some()
    }

    /// Returns whether the store has applied a command at feature level [`SYSTEM_KEYS`] or above.
    ///
    /// From then on, it counts the versions of keys, hides system keys from other ranges, and keeps `last_changes`.
    pub(super) fn has_entered_system_keys_level(&self) -> bool {
        self.last_changes.is_some()
    }

    pub(super) fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.versioned_entry(key).map(|versioned| &versioned.entry)
    }

    pub(super) fn versioned_entry(&self, key: &[u8]) -> Option<&VersionedEntry> {
        Key::lookup(&self.entries, key)
    }

    /// Returns the number of times that a key was set since it was created; 0 if it does not exist.
    pub(super) fn key_version(&self, key: &[u8]) -> u64 {
        self.versioned_entry(key).map_or(0, |versioned| versioned.version)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.entry(key).map(|entry| entry.value.clone())
    }

    /// Returns the index of the last log entry that the store has applied. It is unrecorded before the first transaction.
    pub(super) fn last_applied_index(&self) -> LogIndex {
        self.transaction_state.as_ref().map_or(UNRECORDED_INDEX, |state| state.last_index)
    }

    /// Returns the recent changes of all keys. Fails before the first transaction.
    pub(super) fn history(&self) -> Result<&History<Entry>, Refusal> {
        self.transaction_state.as_ref().map(|state| &state.history).ok_or(Refusal::NoHistory)
    }

    /// Runs a decoded transaction, unless the feature level is too low for it.
    fn apply_transaction(
        &mut self,
        context: &Context,
        decoded: Result<Transaction, CodecError>,
    ) -> Result<Transacted, Refusal> {
        if context.feature_level < TRANSACTIONS {
            return Err(Refusal::FeatureLevel { level: context.feature_level });
        }
        let Ok(transaction) = decoded else { return Err(Refusal::Malformed) };
        // Releases before 0.1.2 cannot decode `Test::Version`, and all replicas must return the same result.
        if context.feature_level < SYSTEM_KEYS && transaction.has_version_condition() {
            return Err(Refusal::Malformed);
        }
        self.transact(context, transaction)
    }
}

/// Returns an entry for a store that does not record indexes yet.
pub(super) fn entry_without_indexes(value: Bytes) -> Entry {
    Entry { value, created: UNRECORDED_INDEX, modified: UNRECORDED_INDEX, session: None }
}

impl StateMachine for KeyValue {
    fn rules(&self) -> Rules {
        Rules::new(KeyValue::NAME, FIRST_VERSION..=FIRST_VERSION)
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::from_index(index), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        // Only a transaction starts the history, so other commands record their index only once it exists.
        if self.has_history() {
            self.record_command_index(context.index);
        }
        if context.feature_level >= SYSTEM_KEYS {
            self.enter_system_keys_level();
        }
        let answer = match Transaction::decode(command) {
            Some(decoded) => encode_answer(&self.apply_transaction(context, decoded)),
            // It is not a transaction, but a command on a single key.
            None => match codec::decode_borrowed::<BorrowedCommand<'_>>(command) {
                Ok(decoded) => self.execute_command(context, &decoded).encode(),
                Err(_) => Answer::Malformed.encode(),
            },
        };
        self.trim_history();
        answer
    }

    fn authorizer(&self) -> Authorizer {
        authorizer::authorizer()
    }

    /// Deletes the ephemeral keys of the session.
    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        let Some(state) = &mut self.transaction_state else { return };
        state.last_index = context.index;
        let ephemeral_keys: Vec<Bytes> = state.ephemeral_keys_of(session).cloned().collect();
        for key in ephemeral_keys {
            self.set_or_delete(key, None);
        }
        self.trim_history();
    }

    /// Starts the history over, because a forced recovery can lose changes that clients have seen.
    fn recovered(&mut self, context: &Context) {
        let Some(state) = &mut self.transaction_state else { return };
        state.last_index = context.index;
        state.history = History::begin(context.index);
        self.oversized_command = OversizedCommand::default();
        if self.has_entered_system_keys_level() {
            self.last_changes = Some(LastChanges::starting_after(context.index));
        }
    }

    /// Returns whether a command may grow the state, and so is rejected on a full disk.
    ///
    /// Every put counts, except that of an ephemeral key in a short transaction, so that locks keep working.
    fn grows(&self, command: &[u8]) -> bool {
        let is_short = command.len() <= EPHEMERAL_COMMAND_BYTES_MAX;
        let is_growing_put = |operation: &Operation| match operation {
            Operation::Put { is_held: is_ephemeral, .. } => !(*is_ephemeral && is_short),
            Operation::Delete(_) | Operation::Scan(_) => false,
        };
        match Transaction::decode(command) {
            Some(Ok(transaction)) => {
                transaction.then.iter().chain(&transaction.otherwise).any(is_growing_put)
            }
            // A malformed transaction changes nothing.
            Some(Err(_)) => false,
            // Of the commands on a single key, only `Get` does not write.
            None => !matches!(codec::decode_borrowed(command), Ok(BorrowedCommand::Get { .. })),
        }
    }

    /// Answers a [`Query`]. Any other bytes are treated as a key, whose value is returned as [`Answer::Value`].
    fn query(&self, query: &[u8]) -> Bytes {
        // The query has not waited, so no index is known up to which its keys are unchanged.
        let unchanged_until = LogIndex::default();
        self.query_again(query, unchanged_until)
    }

    /// Answers a query that may have waited. The keys that it waits for have not changed up to `unchanged_until`.
    fn query_again(&self, query: &[u8], unchanged_until: LogIndex) -> Bytes {
        match Query::decode(query) {
            // The bytes lack the prefix of a `Query`.
            None => {
                let key = query;
                encode_value_answer(self.entry(key).map(|entry| &entry.value))
            }
            Some(Ok(query)) => self.answer_query(&query, unchanged_until),
            Some(Err(_)) => encode_answer::<()>(&Err(Refusal::Malformed)),
        }
    }

    /// Returns the key prefix that a watch waits for, if it has no changes to report yet.
    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let Some(Ok(Query::Watch { range, after })) = Query::decode(query) else { return None };
        // A watch that fails, for example because its changes are compacted, is answered at once.
        let Ok(mut changes) = self.changes_after(&range, after) else { return None };
        let has_changes = changes.next().is_some();
        if has_changes { None } else { Some(range.common_prefix()) }
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        // No query waits before there is a history.
        let Ok(history) = self.history() else { return Some(Vec::new()) };
        history.keys_after(after)
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn snapshot(&self) -> Bytes {
        let mut buffer = Vec::new();
        self.append_snapshot(&mut buffer);
        buffer.into()
    }

    fn is_larger_than(&self, bytes_max: usize) -> Option<bool> {
        Some(self.snapshot_bytes_min() > bytes_max)
    }

    fn freeze(&self) -> Frozen {
        let copy = self.clone();
        Frozen::appending(move |buffer| copy.append_snapshot(buffer))
    }

    fn decoder(&self) -> Option<Decoder> {
        Some(Decoder::new(|_version, snapshot| {
            let mut store = KeyValue::default();
            store.restore(snapshot)?;
            Ok(store)
        }))
    }

    /// Swaps in a store that the decoder has restored from a snapshot. Returns whether it did.
    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        decoded.swap(self)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore_snapshot(snapshot)
    }
}
