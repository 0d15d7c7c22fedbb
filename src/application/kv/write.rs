//! Applies commands and transactions, and records their changes in the history.

use bytes::Bytes;

use super::command::{Answer, BorrowedCommand};
use super::key::Key;
use super::last_changes::LastChanges;
use super::read::scanned_bytes_max;
use super::store::{KeyValue, TransactionState, UNRECORDED_INDEX, VersionedEntry};
use super::system::SYSTEM_PREFIX;
use super::transaction::{
    DELETED_MAX, Entry, HELD_MAX, OPERATIONS_MAX, Operation, Outcome, Page, Refusal, Scan, Test, Transacted,
    Transaction,
};
use crate::application::history::{CHANGE_BYTES_MAX, Change, History};
use crate::application::state_machine::Context;
use crate::base::features::{EXACT_SCANS, INDEXES, OVERWRITE_KEEPS_SESSION};
use crate::base::id::LogIndex;
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::shared_map::SharedMap;

/// Size in bytes that the history may reach however small the live data is.
const HISTORY_BYTES_MIN: usize = 1024 * 1024;

/// The value to which a key is set.
pub(super) struct NewValue {
    value: Bytes,
    /// The session that the key is attached to, if it is ephemeral.
    session: Option<LogIndex>,
}

/// Replaces a value, reusing its allocation if the length is the same and no other reference to it exists. That is
/// faster than freeing one buffer and allocating another.
fn overwrite(stored_value: &mut Bytes, value: &[u8]) {
    *stored_value = match core::mem::take(stored_value).try_into_mut() {
        Ok(mut buffer) if buffer.len() == value.len() => {
            buffer.copy_from_slice(value);
            buffer.freeze()
        }
        Ok(_) | Err(_) => Bytes::copy_from_slice(value),
    };
}

impl KeyValue {
    pub(super) fn execute_command(&mut self, context: &Context, command: &BorrowedCommand<'_>) -> Answer {
        match *command {
            BorrowedCommand::Put { key, value } => {
                self.put(context, key, value);
                Answer::Stored
            }
            BorrowedCommand::Get { key } => Answer::Value(self.value(key)),
            BorrowedCommand::CompareAndSet { key, expected, value } => {
                let current_value = self.entry(key).map(|entry| &entry.value[..]);
                if current_value != expected {
                    return Answer::Conflict(self.value(key));
                }
                self.put(context, key, value);
                Answer::Stored
            }
        }
    }

    pub(super) fn transact(
        &mut self,
        context: &Context,
        transaction: Transaction,
    ) -> Result<Transacted, Refusal> {
        let Transaction { conditions, then, otherwise } = transaction;
        if conditions.len() > OPERATIONS_MAX
            || then.len() > OPERATIONS_MAX
            || otherwise.len() > OPERATIONS_MAX
        {
            return Err(Refusal::TooManyOperations);
        }
        let conditions_hold = conditions.iter().all(|(key, test)| self.condition_holds(key, test));
        let operations = if conditions_hold { then } else { otherwise };
        // There is no rollback, so every possible failure is detected before the first change.
        self.check_operations(context, &operations)?;
        self.record_command_index(context.index);
        let mut scan_bytes_left = scanned_bytes_max();
        let mut outcomes = Vec::new();
        for operation in operations {
            outcomes.push(match operation {
                Operation::Put { key, value, is_held: is_ephemeral } => {
                    let requested_session = if is_ephemeral { context.session } else { None };
                    let session = self.preserved_session(context, &key).or(requested_session);
                    let old_entry = self.set_or_delete(key, Some(NewValue { value, session }));
                    Outcome::Put(old_entry)
                }
                Operation::Delete(range) => {
                    let keys: Vec<Bytes> = self.entries_in(&range).map(|(key, _)| key.to_bytes()).collect();
                    let deleted_count = to_u64(keys.len());
                    for key in keys {
                        self.set_or_delete(key, None);
                    }
                    Outcome::Deleted(deleted_count)
                }
                Operation::Scan(scan) => {
                    Outcome::Scanned(self.scan_in_transaction(context, scan, &mut scan_bytes_left)?)
                }
            });
        }
        Ok(Transacted { is_met: conditions_hold, at: context.index, outcomes })
    }

    /// Runs a scan of a transaction that has passed [`check_operations`](Self::check_operations).
    fn scan_in_transaction(
        &self,
        context: &Context,
        scan: Scan,
        scan_bytes_left: &mut usize,
    ) -> Result<Page, Refusal> {
        if context.feature_level < EXACT_SCANS
            && let Some(requested_index) = scan.at
        {
            // Releases before 0.1.4 never read before the compaction index, but still report the requested index. All
            // replicas must return the same result.
            let compaction_index = self.history()?.kept();
            let clamped_scan = Scan { at: Some(requested_index.max(compaction_index)), ..scan };
            let page = self.scan(&clamped_scan, scan_bytes_left)?;
            return Ok(Page { at: requested_index, ..page });
        }
        self.scan(&scan, scan_bytes_left)
    }

    fn condition_holds(&self, key: &[u8], test: &Test) -> bool {
        let entry = self.entry(key);
        match test {
            Test::Absent => entry.is_none(),
            Test::Present => entry.is_some(),
            Test::Value(value) => entry.is_some_and(|entry| entry.value == *value),
            Test::CreatedAt(index) => entry.is_some_and(|entry| entry.created == *index),
            Test::ModifiedAt(index) => entry.is_some_and(|entry| entry.modified == *index),
            Test::UnchangedAfter(index) => entry.is_none_or(|entry| entry.modified <= *index),
            Test::Version(version) => self.key_version(key) == *version,
        }
    }

    /// Checks that all operations will succeed.
    fn check_operations(&self, context: &Context, operations: &[Operation]) -> Result<(), Refusal> {
        // Ephemeral keys are *attached* to a session, which *holds* them.
        let mut newly_attached_count = 0;
        let mut deleted_count = 0;

        for operation in operations {
            match operation {
                // Sets an ephemeral key.
                Operation::Put { key, is_held: true, .. } => {
                    let Some(session) = context.session else { return Err(Refusal::NoSession) };
                    let is_already_attached =
                        self.entry(key).is_some_and(|entry| entry.session == Some(session));
                    if !is_already_attached {
                        newly_attached_count += 1;
                    }
                }
                Operation::Put { .. } => {}
                Operation::Delete(range) => {
                    // One key beyond the limit is enough to refuse. `Knob::or` returns its argument, except in the simulator.
                    deleted_count += self.entries_in(range).take(DELETED_MAX + 1).count();
                    if deleted_count > Knob::DeletedKeys.or(DELETED_MAX) {
                        return Err(Refusal::TooManyKeys);
                    }
                }
                Operation::Scan(Scan { range, at: Some(read_index), .. }) => {
                    // This fails if the history does not reach back to that index.
                    drop(self.changes_after(range, *read_index)?);
                }
                Operation::Scan(_) => {}
            }
        }
        if newly_attached_count > 0
            && let Some(session) = context.session
        {
            let attached_count =
                self.transaction_state.as_ref().map_or(0, |state| state.ephemeral_keys_of(session).count());
            if attached_count + newly_attached_count > Knob::SessionKeys.or(HELD_MAX) {
                return Err(Refusal::SessionFull);
            }
        }
        Ok(())
    }

    /// Sets a key outside of a transaction.
    fn put(&mut self, context: &Context, key: &[u8], value: &[u8]) {
        if self.has_history() {
            let session = self.preserved_session(context, key);
            let new_value = NewValue { value: Bytes::copy_from_slice(value), session };
            self.set_or_delete(Bytes::copy_from_slice(key), Some(new_value));
        } else {
            self.put_without_history(context, key, value);
        }
    }

    /// Sets a key before the first transaction. No history keeps the old value, so it is overwritten in place.
    fn put_without_history(&mut self, context: &Context, key: &[u8], value: &[u8]) {
        let counts_key_versions = self.has_entered_system_keys_level();
        // Below feature level `INDEXES`, these entries do not record when they were created and modified.
        let index = if context.feature_level >= INDEXES { context.index } else { UNRECORDED_INDEX };
        // Stays `None` if the key is new.
        let mut old_value_bytes = None;
        let update_entry = |versioned: &mut VersionedEntry| {
            old_value_bytes = Some(versioned.entry.value.len());
            overwrite(&mut versioned.entry.value, value);
            versioned.entry.modified = index;
            if counts_key_versions {
                versioned.version += 1;
            }
        };
        let new_entry = || {
            let value = Bytes::copy_from_slice(value);
            VersionedEntry::from(Entry { value, created: index, modified: index, session: None })
        };
        self.entries.update_or_insert_with(key.into(), update_entry, new_entry);
        self.live_bytes += value.len();
        match old_value_bytes {
            Some(old_value_bytes) => self.live_bytes -= old_value_bytes,
            None => self.live_bytes += key.len(),
        }
    }

    /// Sets a key, or deletes it if `new_value` is `None`. Returns the old entry. The history must have started.
    pub(super) fn set_or_delete(&mut self, key: Bytes, new_value: Option<NewValue>) -> Option<Entry> {
        let counts_key_versions = self.has_entered_system_keys_level();
        let state = self.transaction_state.as_mut().expect("the first transaction begins to keep changes");
        // The caller has advanced `last_index` to the log entry that is being applied.
        let index = state.last_index;
        let existing = Key::lookup(&self.entries, &key);
        let created = existing.map_or(index, |versioned| versioned.entry.created);
        // An absent key has version 0.
        let old_version = existing.map_or(0, |versioned| versioned.version);
        let new_entry =
            new_value.map(|NewValue { value, session }| Entry { value, created, modified: index, session });
        let replaced = match new_entry.clone() {
            Some(entry) => {
                // Releases before 0.1.2 have no version counter, and all replicas must agree.
                let version = if counts_key_versions { old_version + 1 } else { 1 };
                self.entries.insert(key.clone().into(), VersionedEntry { entry, version })
            }
            None => self.entries.remove(&key[..]),
        };
        let old_entry = replaced.map(|versioned| versioned.entry);
        // The size of the old and the new value, both of which the history keeps.
        let mut values_bytes = 0;
        if let Some(entry) = &old_entry {
            if let Some(session) = entry.session {
                state.ephemeral_keys.remove(&(session, key.clone()));
            }
            self.live_bytes -= key.len() + entry.value.len();
            values_bytes += entry.value.len();
        }
        if let Some(entry) = &new_entry {
            if let Some(session) = entry.session {
                state.ephemeral_keys.insert((session, key.clone()), ());
            }
            self.live_bytes += key.len() + entry.value.len();
            values_bytes += entry.value.len();
        }
        // Deleting an absent key is not a change.
        if old_entry.is_some() || new_entry.is_some() {
            let change = Change { at: index, key, before: old_entry.clone(), after: new_entry };
            state.history.record(change, values_bytes);
        }
        old_entry
    }

    /// Returns the session that a system key stays attached to when any client overwrites it. `None` for any other key.
    fn preserved_session(&self, context: &Context, key: &[u8]) -> Option<LogIndex> {
        let keeps_session =
            context.feature_level >= OVERWRITE_KEEPS_SESSION && key.starts_with(SYSTEM_PREFIX.as_bytes());
        if !keeps_session {
            return None;
        }
        self.entry(key)?.session
    }

    /// Records the index of the command that is being applied. The first call starts the history.
    pub(super) fn record_command_index(&mut self, index: LogIndex) {
        match &mut self.transaction_state {
            Some(state) => state.last_index = index,
            None => self.start_history(index),
        }
    }

    /// Starts a history whose first command is the one at `first_index`.
    fn start_history(&mut self, first_index: LogIndex) {
        let previous_index = LogIndex::new(first_index.value().saturating_sub(1));
        if self.has_entered_system_keys_level() {
            self.last_changes = Some(LastChanges::starting_after(previous_index));
        }
        self.transaction_state = Some(TransactionState {
            last_index: first_index,
            history: History::begin(previous_index),
            ephemeral_keys: SharedMap::default(),
        });
    }

    /// Compacts the history. Must not be called during a transaction, which may still read it.
    ///
    /// The history retains deleted values. Its limit follows the size of the live data, so that deleting keys makes the
    /// snapshot fit on a full disk.
    pub(super) fn trim_history(&mut self) {
        let Some(state) = &mut self.transaction_state else { return };
        let Some(last_changes) = &mut self.last_changes else {
            // Below feature level `SYSTEM_KEYS`, the limits are fixed, and no `last_changes` summarize the dropped changes.
            state.history.trim();
            return;
        };
        let bytes_max = self.live_bytes.clamp(HISTORY_BYTES_MIN, CHANGE_BYTES_MAX);
        // If the last command alone exceeds the limit, a copy of its changes is saved for the watches.
        self.oversized_command.save_and_trim(&mut state.history, bytes_max, |history| {
            history.trim_to(bytes_max, |dropped| last_changes.record(&dropped.key, dropped.at));
        });
    }

    /// Switches to the semantics of feature level [`SYSTEM_KEYS`](super::SYSTEM_KEYS).
    pub(super) fn enter_system_keys_level(&mut self) {
        if self.has_entered_system_keys_level() {
            return;
        }
        // The changes that the history has already dropped cannot be summarized any more.
        let compaction_index = match &self.transaction_state {
            Some(state) => state.history.kept(),
            None => UNRECORDED_INDEX,
        };
        self.last_changes = Some(LastChanges::starting_after(compaction_index));
    }
}
