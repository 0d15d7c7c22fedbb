//! (Ours) A model of the key-value store, without paging, structural sharing or indexes, that keeps all of its changes.
//!
//! An *entry* is the value of a key with its metadata. An *ephemeral* key (`is_held`) belongs to a session, and is deleted
//! when that ends. `TRANSACTIONS`, `SYSTEM_KEYS` and `INDEXES` are the feature levels that introduced these features.

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{
    Command, DELETED_MAX, Entry, HELD_MAX, INDEXES, OPERATIONS_MAX, Operation, Outcome, Page, Range, Refusal,
    SYSTEM_KEYS, SYSTEM_PREFIX, TRANSACTIONS, Test, Transacted, Transaction,
};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;

/// The key `rivven.`, which sorts just before the prefix of the system keys, `rivven/`.
const KEY_BEFORE_SYSTEM_KEYS: &[u8] = b"rivven.";

/// Maps each key to `(entry, version)`. The version counts the writes since the key was created.
pub(crate) type Keys = SortedMap<Bytes, (Entry, u64)>;

/// The context in which a command is applied.
#[derive(Clone, Copy)]
pub struct CommandContext {
    /// Log index of the command.
    pub index: LogIndex,
    /// ID of the session in which the command was sent, which is the log index at which the session was opened.
    pub session: Option<LogIndex>,
    /// Feature level of the cluster.
    pub feature_level: u16,
}

/// The keys that the coordination workload has set. The commands of the application's clients are not modelled here.
#[derive(Default)]
pub(crate) struct Model {
    pub(crate) keys: Keys,
    /// All changes, in the order of the log.
    pub(crate) changes: Vec<Change<Entry>>,
    /// The context of the first successful transaction. From then on, the store records its changes for watches.
    pub(crate) first_transaction: Option<CommandContext>,
    /// Feature level of the last command, even if that was refused.
    pub(crate) feature_level: u16,
}

impl Model {
    /// Executes a command on a single key, outside of a transaction.
    pub(crate) fn execute(&mut self, context: CommandContext, command: Command) {
        self.feature_level = context.feature_level;
        match command {
            Command::Put { key, value } => self.put_without_session(context, key, value),
            Command::CompareAndSet { key, expected, value } => {
                let current_value = self.entry(&key).map(|entry| &entry.value);
                if current_value == expected.as_ref() {
                    self.put_without_session(context, key, value);
                }
            }
            Command::Get { .. } => {}
        }
    }

    /// Executes a transaction: its `then` branch if all its conditions are met, and otherwise the other branch.
    pub(crate) fn transact(
        &mut self,
        context: CommandContext,
        transaction: Transaction,
    ) -> Result<Transacted, Refusal> {
        self.feature_level = context.feature_level;
        let has_version_condition =
            transaction.conditions.iter().any(|(_, test)| matches!(test, Test::Version(_)));
        if self.feature_level < TRANSACTIONS {
            return Err(Refusal::FeatureLevel { level: self.feature_level });
        }
        // Versions came with the same feature level as system keys.
        if self.feature_level < SYSTEM_KEYS && has_version_condition {
            return Err(Refusal::Malformed);
        }
        if transaction.then.len() > OPERATIONS_MAX {
            return Err(Refusal::TooManyOperations);
        }
        let do_conditions_hold = self.conditions_hold(&transaction);
        let operations = if do_conditions_hold { transaction.then } else { transaction.otherwise };
        self.check_limits(context.session, &operations)?;
        if self.first_transaction.is_none() {
            self.first_transaction = Some(context);
        }
        let outcomes =
            operations.into_iter().map(|operation| self.apply_operation(context, operation)).collect();
        Ok(Transacted { is_met: do_conditions_hold, at: context.index, outcomes })
    }

    /// Deletes the keys of a session that ends at `index`.
    pub(crate) fn on_session_end(&mut self, index: LogIndex, session: LogIndex) {
        let ephemeral_keys: Vec<Bytes> = self.ephemeral_keys_of(session).cloned().collect();
        for key in ephemeral_keys {
            self.replace_entry(index, key, None);
        }
    }

    fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key).map(|(entry, _version)| entry)
    }

    /// Returns the version of a key, which is 0 if the key is absent.
    fn version(&self, key: &[u8]) -> u64 {
        self.keys.get(key).map_or(0, |(_entry, version)| *version)
    }

    fn entries(&self) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.keys.iter().map(|(key, (entry, _version))| (key, entry))
    }

    fn ephemeral_keys_of(&self, session: LogIndex) -> impl Iterator<Item = &Bytes> {
        self.entries().filter(move |(_, entry)| entry.session == Some(session)).map(|(key, _)| key)
    }

    /// Returns whether a range includes a key. A range that begins before the system keys excludes them.
    pub(crate) fn range_includes(&self, range: &Range, key: &[u8]) -> bool {
        let excludes_system_keys =
            self.feature_level >= SYSTEM_KEYS && range.contains(KEY_BEFORE_SYSTEM_KEYS);
        let is_hidden = excludes_system_keys && key.starts_with(SYSTEM_PREFIX.as_bytes());
        range.contains(key) && !is_hidden
    }

    /// Returns the keys that a range includes, with their entries.
    pub(crate) fn entries_in(&self, range: &Range) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.entries().filter(|(key, _)| self.range_includes(range, key))
    }

    fn conditions_hold(&self, transaction: &Transaction) -> bool {
        transaction.conditions.iter().all(|(key, test)| self.condition_holds(key, test))
    }

    /// Returns the operations that a transaction would execute.
    pub(crate) fn selected_branch<'a>(&self, transaction: &'a Transaction) -> &'a [Operation] {
        if self.conditions_hold(transaction) { &transaction.then } else { &transaction.otherwise }
    }

    fn condition_holds(&self, key: &Bytes, test: &Test) -> bool {
        let entry = self.entry(key);
        match test {
            Test::Absent => entry.is_none(),
            Test::Present => entry.is_some(),
            Test::Value(value) => entry.is_some_and(|entry| entry.value == *value),
            Test::CreatedAt(index) => entry.is_some_and(|entry| entry.created == *index),
            Test::ModifiedAt(index) => entry.is_some_and(|entry| entry.modified == *index),
            Test::UnchangedAfter(index) => entry.is_none_or(|entry| entry.modified <= *index),
            Test::Version(version) => self.version(key) == *version,
            _ => unreachable!("no simulated client uses another condition"),
        }
    }

    /// Checks the limits on the keys that the operations would delete, and on the ephemeral keys of their session.
    fn check_limits(&self, session: Option<LogIndex>, operations: &[Operation]) -> Result<(), Refusal> {
        // `Knob::or` returns the default limit, unless this run has lowered it.
        let deleted_max = Knob::DeletedKeys.or(DELETED_MAX);
        let ephemeral_max = Knob::SessionKeys.or(HELD_MAX);
        let mut new_ephemeral_count = 0;
        let mut deleted_count = 0;
        for operation in operations {
            if let Operation::Put { key, is_held: true, .. } = operation {
                let session = session.ok_or(Refusal::NoSession)?;
                let is_already_owned = self.entry(key).is_some_and(|entry| entry.session == Some(session));
                if !is_already_owned {
                    new_ephemeral_count += 1;
                }
            } else if let Operation::Delete(range) = operation {
                deleted_count += self.entries_in(range).count();
                if deleted_count > deleted_max {
                    return Err(Refusal::TooManyKeys);
                }
            }
        }
        if let Some(session) = session
            && new_ephemeral_count > 0
            && self.ephemeral_keys_of(session).count() + new_ephemeral_count > ephemeral_max
        {
            return Err(Refusal::SessionFull);
        }
        Ok(())
    }

    fn apply_operation(&mut self, context: CommandContext, operation: Operation) -> Outcome {
        match operation {
            Operation::Put { key, value, is_held: is_ephemeral } => {
                Outcome::Put(self.put(context, key, value, is_ephemeral))
            }
            Operation::Delete(range) => {
                let keys: Vec<Bytes> = self.entries_in(&range).map(|(key, _)| key.clone()).collect();
                let count = keys.len();
                for key in keys {
                    self.replace_entry(context.index, key, None);
                }
                Outcome::Deleted(to_u64(count))
            }
            Operation::Scan(scan) => {
                let entries =
                    self.entries_in(&scan.range).map(|(key, entry)| (key.clone(), entry.clone())).collect();
                Outcome::Scanned(Page { entries, at: context.index, next: None })
            }
            _ => unreachable!("no simulated client uses another operation"),
        }
    }

    fn put_without_session(&mut self, context: CommandContext, key: Bytes, value: Bytes) {
        let is_ephemeral = false;
        self.put(context, key, value, is_ephemeral);
    }

    /// Writes a key, which belongs to the session if `is_ephemeral`. Returns its previous entry.
    fn put(
        &mut self,
        context: CommandContext,
        key: Bytes,
        value: Bytes,
        is_ephemeral: bool,
    ) -> Option<Entry> {
        // Below the feature level `INDEXES`, the log indexes in an entry are zero until the first transaction.
        let has_log_indexes = self.feature_level >= INDEXES || self.first_transaction.is_some();
        let modified = if has_log_indexes { context.index } else { LogIndex::default() };
        let previous_entry = self.entry(&key);
        let created = previous_entry.map_or(modified, |entry| entry.created);
        let previous_owner = previous_entry.and_then(|entry| entry.session);
        // From `INDEXES` on, a system key, such as that of a lock, keeps its owner even if another session writes it.
        let keeps_owner = self.feature_level >= INDEXES && key.starts_with(SYSTEM_PREFIX.as_bytes());
        let session = if keeps_owner && previous_owner.is_some() {
            previous_owner
        } else if is_ephemeral {
            context.session
        } else {
            None
        };
        self.replace_entry(context.index, key, Some(Entry { value, created, modified, session }))
    }

    /// Replaces the entry of a key with `new_entry`, or deletes the key for `None`. Records the change, and returns the
    /// previous entry.
    fn replace_entry(&mut self, index: LogIndex, key: Bytes, new_entry: Option<Entry>) -> Option<Entry> {
        // Below the feature level `SYSTEM_KEYS`, writes are not counted, and each key has version 1.
        let previous_version = if self.feature_level >= SYSTEM_KEYS { self.version(&key) } else { 0 };
        let previous_entry = self.keys.remove(&key).map(|(entry, _version)| entry);
        if let Some(entry) = &new_entry {
            self.keys.insert(key.clone(), (entry.clone(), previous_version + 1));
        }
        self.changes.push(Change { at: index, key, before: previous_entry.clone(), after: new_entry });
        previous_entry
    }
}
