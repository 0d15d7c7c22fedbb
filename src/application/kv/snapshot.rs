//! The snapshot formats of the store.
//!
//! The store writes the oldest format that can hold its state, so that earlier releases can read the snapshot.
//!
//! | Format | Written | Content after the prefix |
//! |---|---|---|
//! | values, without a prefix | at first | the value of each key |
//! | history | from the first transaction | the [`Entry`] of each key, [`TransactionState`] |
//! | key versions | from feature level 4 | the [`VersionedEntry`] of each key, any [`TransactionState`], [`LastChanges`] |

use bytes::Bytes;
use serde::Serialize;

use super::key::Key;
use super::last_changes::LastChanges;
use super::oversized::OversizedCommand;
use super::store::{
    ENTRY_OVERHEAD_BYTES_ESTIMATE, KeyValue, TransactionState, VersionedEntry, entry_without_indexes,
};
use super::transaction::Entry;
use crate::application::state_machine::RestoreError;
use crate::base::codec;
use crate::base::shared_map::SharedMap;
use crate::base::sorted_map::SortedMap;

/// First bytes of the history format. The values format begins with a varint, whose first byte is never `0xff`.
const HISTORY_FORMAT_PREFIX: [u8; 2] = [0xff, 1];

/// First bytes of the key versions format.
const KEY_VERSIONS_FORMAT_PREFIX: [u8; 2] = [0xff, 2];

/// The least that a snapshot adds to a key and its value: one byte for the length of each.
const ENTRY_OVERHEAD_BYTES_MIN: usize = 2;

/// The entries of the store, serialized as a map with only the part of each entry that an older format has.
struct ProjectedMap<'a, T> {
    entries: &'a SharedMap<Key, VersionedEntry>,
    /// Selects the part to serialize.
    project: fn(&VersionedEntry) -> &T,
}

impl<T: Serialize> Serialize for ProjectedMap<'_, T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap as _;
        let mut map = serializer.serialize_map(Some(self.entries.len()))?;
        for (key, versioned) in self.entries.iter() {
            map.serialize_entry(key, (self.project)(versioned))?;
        }
        map.end()
    }
}

impl KeyValue {
    /// Returns a lower bound for the length of a snapshot. `live_bytes` is the total length of the keys and values.
    pub(super) fn snapshot_bytes_min(&self) -> usize {
        self.live_bytes + self.entries.len() * ENTRY_OVERHEAD_BYTES_MIN + self.history_bytes()
    }

    /// Returns the size of the history of changes. It is empty before the first transaction.
    fn history_bytes(&self) -> usize {
        self.transaction_state.as_ref().map_or(0, |state| state.history.bytes())
    }

    pub(super) fn append_snapshot(&self, buffer: &mut Vec<u8>) {
        // Reserve the estimated size once, because a growing buffer would copy the state several times.
        let entries_bytes = self.live_bytes + self.entries.len() * ENTRY_OVERHEAD_BYTES_ESTIMATE;
        buffer.reserve(HISTORY_FORMAT_PREFIX.len() + entries_bytes + self.history_bytes());
        match (&self.transaction_state, &self.last_changes) {
            (transaction_state, Some(last_changes)) => {
                buffer.extend_from_slice(&KEY_VERSIONS_FORMAT_PREFIX);
                codec::encode_into(&(&self.entries, transaction_state, last_changes), buffer);
            }
            (Some(transaction_state), None) => {
                buffer.extend_from_slice(&HISTORY_FORMAT_PREFIX);
                let entries = ProjectedMap { entries: &self.entries, project: |versioned| &versioned.entry };
                codec::encode_into(&(entries, transaction_state), buffer);
            }
            (None, None) => {
                let values =
                    ProjectedMap { entries: &self.entries, project: |versioned| &versioned.entry.value };
                codec::encode_into(&values, buffer);
            }
        }
    }

    pub(super) fn restore_snapshot(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let restore_error = |error: codec::CodecError| RestoreError(error.to_string());
        if let Some(content) = snapshot.strip_prefix(&KEY_VERSIONS_FORMAT_PREFIX) {
            let (entries, transaction_state, last_changes) =
                codec::decode_state(content).map_err(restore_error)?;
            *self = KeyValue::from_parts(entries, transaction_state, Some(last_changes));
        } else if let Some(content) = snapshot.strip_prefix(&HISTORY_FORMAT_PREFIX) {
            let (unversioned_entries, transaction_state): (SortedMap<Key, Entry>, TransactionState) =
                codec::decode_state(content).map_err(restore_error)?;
            let entries = unversioned_entries
                .into_iter()
                .map(|(key, entry)| (key, VersionedEntry::from(entry)))
                .collect();
            *self = KeyValue::from_parts(entries, Some(transaction_state), None);
        } else {
            let values: SortedMap<Bytes, Bytes> = codec::decode_state(snapshot).map_err(restore_error)?;
            let entries = values
                .into_iter()
                .map(|(key, value)| (Key::from(key), VersionedEntry::from(entry_without_indexes(value))))
                .collect();
            *self = KeyValue::from_parts(entries, None, None);
        }
        Ok(())
    }

    fn from_parts(
        entries: SharedMap<Key, VersionedEntry>,
        transaction_state: Option<TransactionState>,
        last_changes: Option<LastChanges>,
    ) -> KeyValue {
        let live_bytes = entries.iter().map(|(key, versioned)| key.len() + versioned.entry.value.len()).sum();
        KeyValue {
            entries,
            transaction_state,
            last_changes,
            live_bytes,
            oversized_command: OversizedCommand::default(),
        }
    }
}
