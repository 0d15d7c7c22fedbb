//! The three snapshot formats. The store writes the oldest one that holds its state, so that earlier releases can read it.

use bytes::Bytes;
use serde::Serialize;

use super::key::Key;
use super::last_changes::LastChanges;
use super::oversized::Oversized;
use super::store::{ENTRY_BYTES, KeyValue, Tracked, VersionedEntry, untracked};
use super::transaction::Entry;
use crate::application::state_machine::RestoreError;
use crate::base::codec;
use crate::base::shared_map::SharedMap;
use crate::base::sorted_map::SortedMap;

/// First bytes of a snapshot with a history. A snapshot without one begins with the number of its keys, which never
/// begins with 255.
const WITH_HISTORY: [u8; 2] = [0xff, 1];

/// First bytes of a snapshot of feature level [`SYSTEM_KEYS`](super::SYSTEM_KEYS).
const WITH_VERSIONS: [u8; 2] = [0xff, 2];

/// Minimum size of an entry in a snapshot, without its key and value, in bytes: their lengths.
const ENTRY_BYTES_MIN: usize = 2;

/// Serializes only a part of each value, for the older snapshot formats.
struct Projected<'a, T> {
    keys: &'a SharedMap<Key, VersionedEntry>,
    project: fn(&VersionedEntry) -> &T,
}

impl<T: Serialize> Serialize for Projected<'_, T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap as _;
        let mut map = serializer.serialize_map(Some(self.keys.len()))?;
        for (key, stored) in self.keys.iter() {
            map.serialize_entry(key, (self.project)(stored))?;
        }
        map.end()
    }
}

impl KeyValue {
    /// Returns a lower bound for the length of a snapshot.
    pub(super) fn snapshot_bytes_min(&self) -> usize {
        let history = self.tracked.as_ref().map_or(0, |tracked| tracked.history.bytes());
        self.bytes + self.keys.len() * ENTRY_BYTES_MIN + history
    }

    pub(super) fn append_snapshot(&self, bytes: &mut Vec<u8>) {
        // Reserve once, because a growing buffer would copy the state several times.
        let entry =
            |(key, stored): (&Key, &VersionedEntry)| ENTRY_BYTES + key.len() + stored.entry.value.len();
        let entries: usize = self.keys.iter().map(entry).sum();
        let history = self.tracked.as_ref().map_or(0, |tracked| tracked.history.bytes());
        bytes.reserve(WITH_HISTORY.len() + entries + history);
        match (&self.tracked, &self.last_changes) {
            (tracked, Some(last_changes)) => {
                bytes.extend_from_slice(&WITH_VERSIONS);
                codec::encode_into(&(&self.keys, tracked, last_changes), bytes);
            }
            (Some(tracked), None) => {
                bytes.extend_from_slice(&WITH_HISTORY);
                let entries = Projected { keys: &self.keys, project: |stored| &stored.entry };
                codec::encode_into(&(entries, tracked), bytes);
            }
            (None, None) => {
                let values = Projected { keys: &self.keys, project: |stored| &stored.entry.value };
                codec::encode_into(&values, bytes);
            }
        }
    }

    pub(super) fn read_snapshot(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let restore_error = |error: codec::CodecError| RestoreError(error.to_string());
        if let Some(snapshot) = snapshot.strip_prefix(&WITH_VERSIONS) {
            let (keys, tracked, last_changes) = codec::decode_state(snapshot).map_err(restore_error)?;
            *self = KeyValue::restored(keys, tracked, Some(last_changes));
            return Ok(());
        }
        if let Some(snapshot) = snapshot.strip_prefix(&WITH_HISTORY) {
            let (entries, tracked): (SortedMap<Key, Entry>, _) =
                codec::decode_state(snapshot).map_err(restore_error)?;
            let keys = entries.into_iter().map(|(key, entry)| (key, entry.into())).collect();
            *self = KeyValue::restored(keys, Some(tracked), None);
            return Ok(());
        }
        let values: SortedMap<Bytes, Bytes> = codec::decode_state(snapshot).map_err(restore_error)?;
        let keys = values.into_iter().map(|(key, value): (Bytes, _)| (key.into(), untracked(value).into()));
        let keys = keys.collect();
        *self = KeyValue::restored(keys, None, None);
        Ok(())
    }

    fn restored(
        keys: SharedMap<Key, VersionedEntry>,
        tracked: Option<Tracked>,
        last_changes: Option<LastChanges>,
    ) -> KeyValue {
        let bytes = keys.iter().map(|(key, stored)| key.len() + stored.entry.value.len()).sum();
        KeyValue { keys, tracked, last_changes, bytes, oversized: Oversized::default() }
    }
}
