//! The three snapshot formats. The store writes the oldest one that holds its state, so that earlier releases can read it.

use bytes::Bytes;
use serde::Serialize;

use super::key::Key;
use super::last_changes::LastChanges;
use super::oversized::OversizedCommand;
use super::store::{ENTRY_OVERHEAD_BYTES, KeyValue, TransactionState, VersionedEntry, entry_without_indexes};
use super::transaction::Entry;
use crate::application::state_machine::RestoreError;
use crate::base::codec;
use crate::base::shared_map::SharedMap;
use crate::base::sorted_map::SortedMap;

/// First bytes of a snapshot with a history. A snapshot without one begins with the number of its keys, which never
/// begins with 255.
const HISTORY_FORMAT_PREFIX: [u8; 2] = [0xff, 1];

/// First bytes of a snapshot of feature level [`SYSTEM_KEYS`](super::SYSTEM_KEYS).
const KEY_VERSIONS_FORMAT_PREFIX: [u8; 2] = [0xff, 2];

/// Minimum size of an entry in a snapshot, without its key and value, in bytes: their lengths.
const ENTRY_OVERHEAD_BYTES_MIN: usize = 2;

/// Serializes only a part of each value, for the older snapshot formats.
struct ProjectedMap<'a, T> {
    entries: &'a SharedMap<Key, VersionedEntry>,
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
    /// Returns a lower bound for the length of a snapshot.
    pub(super) fn snapshot_bytes_min(&self) -> usize {
        let history_bytes = self.transaction_state.as_ref().map_or(0, |state| state.history.bytes());
        self.live_bytes + self.entries.len() * ENTRY_OVERHEAD_BYTES_MIN + history_bytes
    }

    pub(super) fn append_snapshot(&self, buffer: &mut Vec<u8>) {
        // Reserve once, because a growing buffer would copy the state several times.
        let entry_bytes = |(key, versioned): (&Key, &VersionedEntry)| {
            ENTRY_OVERHEAD_BYTES + key.len() + versioned.entry.value.len()
        };
        let entries_bytes: usize = self.entries.iter().map(entry_bytes).sum();
        let history_bytes = self.transaction_state.as_ref().map_or(0, |state| state.history.bytes());
        buffer.reserve(HISTORY_FORMAT_PREFIX.len() + entries_bytes + history_bytes);
        match (&self.transaction_state, &self.last_changes) {
            (state, Some(last_changes)) => {
                buffer.extend_from_slice(&KEY_VERSIONS_FORMAT_PREFIX);
                codec::encode_into(&(&self.entries, state, last_changes), buffer);
            }
            (Some(state), None) => {
                buffer.extend_from_slice(&HISTORY_FORMAT_PREFIX);
                let entries = ProjectedMap { entries: &self.entries, project: |versioned| &versioned.entry };
                codec::encode_into(&(entries, state), buffer);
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
        if let Some(snapshot) = snapshot.strip_prefix(&KEY_VERSIONS_FORMAT_PREFIX) {
            let (keys, state, last_changes) = codec::decode_state(snapshot).map_err(restore_error)?;
            *self = KeyValue::from_parts(keys, state, Some(last_changes));
            return Ok(());
        }
        if let Some(snapshot) = snapshot.strip_prefix(&HISTORY_FORMAT_PREFIX) {
            let (entries, state): (SortedMap<Key, Entry>, _) =
                codec::decode_state(snapshot).map_err(restore_error)?;
            let keys = entries.into_iter().map(|(key, entry)| (key, entry.into())).collect();
            *self = KeyValue::from_parts(keys, Some(state), None);
            return Ok(());
        }
        let values: SortedMap<Bytes, Bytes> = codec::decode_state(snapshot).map_err(restore_error)?;
        let keys = values
            .into_iter()
            .map(|(key, value): (Bytes, _)| (key.into(), entry_without_indexes(value).into()))
            .collect();
        *self = KeyValue::from_parts(keys, None, None);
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
