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
const VERSIONS_FORMAT_PREFIX: [u8; 2] = [0xff, 2];

/// Minimum size of an entry in a snapshot, without its key and value, in bytes: their lengths.
const ENTRY_OVERHEAD_BYTES_MIN: usize = 2;

/// Serializes only a part of each value, for the older snapshot formats.
struct ProjectedMap<'a, T> {
    keys: &'a SharedMap<Key, VersionedEntry>,
    project: fn(&VersionedEntry) -> &T,
}

impl<T: Serialize> Serialize for ProjectedMap<'_, T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap as _;
        let mut map = serializer.serialize_map(Some(self.keys.len()))?;
        for (key, versioned) in self.keys.iter() {
            map.serialize_entry(key, (self.project)(versioned))?;
        }
        map.end()
    }
}

impl KeyValue {
    /// Returns a lower bound for the length of a snapshot.
    pub(super) fn snapshot_bytes_min(&self) -> usize {
        let history_bytes = self.transaction_state.as_ref().map_or(0, |state| state.history.bytes());
        self.bytes + self.keys.len() * ENTRY_OVERHEAD_BYTES_MIN + history_bytes
    }

    pub(super) fn append_snapshot(&self, bytes: &mut Vec<u8>) {
        // Reserve once, because a growing buffer would copy the state several times.
        let entry_bytes = |(key, versioned): (&Key, &VersionedEntry)| {
            ENTRY_OVERHEAD_BYTES + key.len() + versioned.entry.value.len()
        };
        let entries_bytes: usize = self.keys.iter().map(entry_bytes).sum();
        let history_bytes = self.transaction_state.as_ref().map_or(0, |state| state.history.bytes());
        bytes.reserve(HISTORY_FORMAT_PREFIX.len() + entries_bytes + history_bytes);
        match (&self.transaction_state, &self.last_changes) {
            (state, Some(last_changes)) => {
                bytes.extend_from_slice(&VERSIONS_FORMAT_PREFIX);
                codec::encode_into(&(&self.keys, state, last_changes), bytes);
            }
            (Some(state), None) => {
                bytes.extend_from_slice(&HISTORY_FORMAT_PREFIX);
                let entries = ProjectedMap { keys: &self.keys, project: |versioned| &versioned.entry };
                codec::encode_into(&(entries, state), bytes);
            }
            (None, None) => {
                let values = ProjectedMap { keys: &self.keys, project: |versioned| &versioned.entry.value };
                codec::encode_into(&values, bytes);
            }
        }
    }

    pub(super) fn read_snapshot(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let restore_error = |error: codec::CodecError| RestoreError(error.to_string());
        if let Some(snapshot) = snapshot.strip_prefix(&VERSIONS_FORMAT_PREFIX) {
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
        keys: SharedMap<Key, VersionedEntry>,
        state: Option<TransactionState>,
        last_changes: Option<LastChanges>,
    ) -> KeyValue {
        let bytes = keys.iter().map(|(key, versioned)| key.len() + versioned.entry.value.len()).sum();
        KeyValue {
            keys,
            transaction_state: state,
            last_changes,
            bytes,
            oversized_command: OversizedCommand::default(),
        }
    }
}
