//! (Ours) A model of the key-value store, without paging, structural sharing or indexes, that keeps all of its changes.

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

/// Keys, each with its entry and its version.
pub(crate) type Keys = SortedMap<Bytes, (Entry, u64)>;

/// A log entry with a command.
#[derive(Clone, Copy)]
pub struct Applied {
    /// Index of the entry.
    pub at: LogIndex,
    /// The session in which the command was sent.
    pub session: Option<LogIndex>,
    /// Feature level of the cluster.
    pub level: u16,
}

/// The keys that the coordination workload has set. Commands with a ticket of the simulator do not reach it.
#[derive(Default)]
pub(crate) struct Model {
    pub(crate) keys: Keys,
    /// All changes, in the order of the log.
    pub(crate) changes: Vec<Change<Entry>>,
    /// The first transaction, with which the history begins.
    pub(crate) first: Option<Applied>,
    /// Feature level of the last command, even if that was refused.
    pub(crate) level: u16,
}

impl Model {
    /// Executes a plain command.
    pub(crate) fn execute(&mut self, context: Applied, command: Command) {
        self.level = context.level;
        match command {
            Command::Put { key, value } => self.put_without_session(context, key, value),
            Command::CompareAndSet { key, expected, value }
                if self.entry(&key).map(|entry| &entry.value) == expected.as_ref() =>
            {
                self.put_without_session(context, key, value);
            }
            Command::CompareAndSet { .. } | Command::Get { .. } => {}
        }
    }

    pub(crate) fn transact(
        &mut self,
        context: Applied,
        transaction: Transaction,
    ) -> Result<Transacted, Refusal> {
        self.level = context.level;
        let tests_versions = transaction.conditions.iter().any(|(_, test)| matches!(test, Test::Version(_)));
        if self.level < TRANSACTIONS {
            return Err(Refusal::FeatureLevel { level: self.level });
        } else if self.level < SYSTEM_KEYS && tests_versions {
            return Err(Refusal::Malformed);
        } else if transaction.then.len() > OPERATIONS_MAX {
            return Err(Refusal::TooManyOperations);
        }
        let is_met = self.is_met(&transaction);
        let operations = if is_met { transaction.then } else { transaction.otherwise };
        self.check_limits(context.session, &operations)?;
        if self.first.is_none() {
            self.first = Some(context);
        }
        let outcomes =
            operations.into_iter().map(|operation| self.apply_operation(context, operation)).collect();
        Ok(Transacted { is_met, at: context.at, outcomes })
    }

    /// Deletes the keys of a session that ends at an index.
    pub(crate) fn on_session_end(&mut self, index: LogIndex, session: LogIndex) {
        let ephemeral_keys: Vec<Bytes> = self.ephemeral_keys_of(session).cloned().collect();
        for key in ephemeral_keys {
            self.replace_entry(index, key, None);
        }
    }

    fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key).map(|(entry, _)| entry)
    }

    /// Returns the keys that belong to a session, and are deleted when it ends.
    fn ephemeral_keys_of(&self, session: LogIndex) -> impl Iterator<Item = &Bytes> {
        self.keys.iter().filter(move |(_, (entry, _))| entry.session == Some(session)).map(|(key, _)| key)
    }

    /// Checks that a range includes a key. A range that begins before the system keys excludes them.
    pub(crate) fn covers(&self, range: &Range, key: &[u8]) -> bool {
        // `rivven.` sorts just before the prefix of the system keys.
        let excludes_system_keys = self.level >= SYSTEM_KEYS && range.contains(b"rivven.");
        range.contains(key) && !(excludes_system_keys && key.starts_with(SYSTEM_PREFIX.as_bytes()))
    }

    pub(crate) fn keys_in(&self, range: &Range) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.keys.iter().filter(|(key, _)| self.covers(range, key)).map(|(key, (entry, _))| (key, entry))
    }

    fn is_met(&self, transaction: &Transaction) -> bool {
        transaction.conditions.iter().all(|(key, test)| self.condition_holds(key, test))
    }

    /// Returns the operations that a transaction would execute.
    pub(crate) fn branch<'a>(&self, transaction: &'a Transaction) -> &'a [Operation] {
        if self.is_met(transaction) { &transaction.then } else { &transaction.otherwise }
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
            Test::Version(version) => self.keys.get(key).map_or(0, |(_, version)| *version) == *version,
            _ => unreachable!("no simulated client uses another condition"),
        }
    }

    /// Checks the number of keys that the operations would delete, and that their session would hold.
    fn check_limits(&self, session: Option<LogIndex>, operations: &[Operation]) -> Result<(), Refusal> {
        let mut new_ephemeral_count = 0;
        let mut deleted_count = 0;
        for operation in operations {
            if let Operation::Put { key, is_held: true, .. } = operation {
                let session = session.ok_or(Refusal::NoSession)?;
                if self.entry(key).is_none_or(|entry| entry.session != Some(session)) {
                    new_ephemeral_count += 1;
                }
            } else if let Operation::Delete(range) = operation {
                deleted_count += self.keys_in(range).count();
                if deleted_count > Knob::DeletedKeys.or(DELETED_MAX) {
                    return Err(Refusal::TooManyKeys);
                }
            }
        }
        let is_session_full = |session| {
            new_ephemeral_count > 0
                && self.ephemeral_keys_of(session).count() + new_ephemeral_count
                    > Knob::SessionKeys.or(HELD_MAX)
        };
        if session.is_some_and(is_session_full) { Err(Refusal::SessionFull) } else { Ok(()) }
    }

    fn apply_operation(&mut self, context: Applied, operation: Operation) -> Outcome {
        match operation {
            Operation::Put { key, value, is_held: is_ephemeral } => {
                Outcome::Put(self.put(context, key, value, is_ephemeral))
            }
            Operation::Delete(range) => {
                let keys: Vec<Bytes> = self.keys_in(&range).map(|(key, _)| key.clone()).collect();
                let count = keys.len();
                for key in keys {
                    self.replace_entry(context.at, key, None);
                }
                Outcome::Deleted(to_u64(count))
            }
            Operation::Scan(scan) => {
                let entries =
                    self.keys_in(&scan.range).map(|(key, entry)| (key.clone(), entry.clone())).collect();
                Outcome::Scanned(Page { entries, at: context.at, next: None })
            }
            _ => unreachable!("no simulated client uses another operation"),
        }
    }

    fn put_without_session(&mut self, context: Applied, key: Bytes, value: Bytes) {
        let is_ephemeral = false;
        self.put(context, key, value, is_ephemeral);
    }

    /// Writes a key, which belongs to the session if `is_ephemeral`. Returns its previous entry.
    fn put(&mut self, context: Applied, key: Bytes, value: Bytes, is_ephemeral: bool) -> Option<Entry> {
        // From this feature level on, an entry always has the log indexes of its creation and its last change. At earlier levels,
        // they are zero until the first transaction.
        let has_indexes = self.level >= INDEXES;
        let modified = if has_indexes || self.first.is_some() { context.at } else { LogIndex::default() };
        let previous_entry = self.entry(&key);
        // A system key, such as that of a lock, stays with its session even if another one writes it.
        let keeps_owner = has_indexes && key.starts_with(SYSTEM_PREFIX.as_bytes());
        let session = match previous_entry.and_then(|entry| entry.session) {
            Some(owner) if keeps_owner => Some(owner),
            _ if is_ephemeral => context.session,
            _ => None,
        };
        let entry = Entry {
            value,
            created: previous_entry.map_or(modified, |entry| entry.created),
            modified,
            session,
        };
        self.replace_entry(context.at, key, Some(entry))
    }

    /// Replaces or deletes the entry of a key, and records the change. Returns the previous entry.
    fn replace_entry(&mut self, index: LogIndex, key: Bytes, after: Option<Entry>) -> Option<Entry> {
        let (before, version) = self.keys.remove(&key).unzip();
        // Versions are counted only from this feature level on.
        let previous_version = if self.level >= SYSTEM_KEYS { version.unwrap_or_default() } else { 0 };
        if let Some(entry) = &after {
            self.keys.insert(key.clone(), (entry.clone(), previous_version + 1));
        }
        self.changes.push(Change { at: index, key, before: before.clone(), after });
        before
    }
}
