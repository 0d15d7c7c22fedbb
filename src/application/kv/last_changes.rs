//! A bounded summary of when each part of the key space last changed.
//!
//! # The problem
//!
//! The store keeps a bounded [history](crate::history) of changes, which a busy application fills within a second. A
//! client that was disconnected for longer, for example by a node restart, would have to read its keys again although
//! none of them has changed.
//!
//! # The idea
//!
//! When changes are compacted, the store remembers the last index for each *group* of keys with a common prefix. While
//! there are few groups, the prefix has [`PREFIX_BYTES_MAX`] bytes, which is often the whole key. When there are too many,
//! they are merged under shorter prefixes. Memory is therefore bounded, and the only errors are false positives: a
//! change near a range may be attributed to it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::range::Range;
use crate::base::id::LogIndex;
use crate::base::knobs::Knob;
use crate::base::shared_map::SharedMap;

/// Maximum number of groups.
const GROUPS_MAX: usize = 4096;
/// Maximum length of the prefix that identifies a group.
const PREFIX_BYTES_MAX: usize = 16;
/// Age in log entries after which a group expires, and may be dropped. No connected client falls so far behind.
const RETAINED_ENTRIES: u64 = 1 << 20;

/// The index of the last change to each group of keys. It covers only the changes that the history has dropped.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct LastChanges {
    /// Index of the last change of each group, by the prefix of its keys.
    groups: SharedMap<Bytes, LogIndex>,
    /// Length of the prefix by which new changes are grouped.
    prefix_bytes: usize,
    /// Log index at which `prefix_bytes` was last adjusted.
    prefix_change_index: LogIndex,
    /// Any key may have changed up to and including this index, even if no group says so.
    unknown_until: LogIndex,
}

impl LastChanges {
    /// Creates a summary that knows nothing about changes up to `index`.
    pub(super) fn starting_after(index: LogIndex) -> LastChanges {
        LastChanges {
            groups: SharedMap::default(),
            prefix_bytes: PREFIX_BYTES_MAX,
            prefix_change_index: index,
            unknown_until: index,
        }
    }

    /// Records a change. Indexes must not decrease.
    pub(super) fn record(&mut self, key: &Bytes, change_index: LogIndex) {
        // Return to long prefixes once the groups that caused the last merge have expired.
        let are_prefixes_shortened = self.prefix_bytes < PREFIX_BYTES_MAX;
        if are_prefixes_shortened && is_expired(self.prefix_change_index, change_index) {
            self.prefix_bytes = PREFIX_BYTES_MAX;
            self.prefix_change_index = change_index;
        }
        let prefix = &key[..key.len().min(self.prefix_bytes)];
        self.groups.insert(Bytes::copy_from_slice(prefix), change_index);
        if self.groups.len() > groups_max() {
            self.shrink(change_index);
        }
    }

    /// Drops expired groups, and merges the others until half of the capacity is free.
    fn shrink(&mut self, current_index: LogIndex) {
        self.drop_expired_groups(current_index);
        while self.groups.len() > groups_max() / 2 {
            // Shorten the prefixes by a quarter at a time, so that no more precision is lost than necessary.
            self.prefix_bytes = self.prefix_bytes * 3 / 4;
            self.prefix_change_index = current_index;
            self.merge_groups();
        }
    }

    fn drop_expired_groups(&mut self, current_index: LogIndex) {
        let old_groups = core::mem::take(&mut self.groups);
        for (prefix, &change_index) in old_groups.iter() {
            if is_expired(change_index, current_index) {
                self.unknown_until = self.unknown_until.max(change_index);
            } else {
                self.groups.insert(prefix.clone(), change_index);
            }
        }
    }

    /// Truncates all prefixes to `prefix_bytes`. Groups that then have the same prefix keep the latest of their indexes.
    fn merge_groups(&mut self) {
        let old_groups = core::mem::take(&mut self.groups);
        for (prefix, &change_index) in old_groups.iter() {
            let merged_prefix = prefix.slice(..prefix.len().min(self.prefix_bytes));
            let latest_index = match self.groups.get(&merged_prefix) {
                Some(&merged_index) => merged_index.max(change_index),
                None => change_index,
            };
            self.groups.insert(merged_prefix, latest_index);
        }
    }

    /// Returns whether it is certain that the history has dropped no change to `range` that is later than `after_index`.
    pub(super) fn is_unchanged_after(&self, range: &Range, after_index: LogIndex) -> bool {
        if after_index < self.unknown_until {
            return false;
        }
        // A group overlaps the range if its prefix is a prefix of the range's start, or is itself in the range.
        let start = range.start();
        let prefix_lengths = 0..=start.len().min(PREFIX_BYTES_MAX);
        let indexes_covering_start = prefix_lengths.filter_map(|length| self.groups.get(&start[..length]));
        let indexes_in_range = self
            .groups
            .iter_from(start.clone())
            .take_while(|(prefix, _)| range.contains(prefix))
            .map(|(_, change_index)| change_index);
        indexes_covering_start.chain(indexes_in_range).all(|change_index| *change_index <= after_index)
    }
}

/// Returns [`GROUPS_MAX`], unless the simulator has lowered the limit.
fn groups_max() -> usize {
    Knob::ChangeGroups.or(GROUPS_MAX)
}

fn is_expired(past_index: LogIndex, current_index: LogIndex) -> bool {
    let age_in_entries = current_index.value().saturating_sub(past_index.value());
    age_in_entries > RETAINED_ENTRIES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(value: u64) -> LogIndex {
        LogIndex::new(value)
    }

    fn key(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn change_affects_the_ranges_that_contain_its_key() {
        let mut summary = LastChanges::starting_after(index(10));
        summary.record(&key("config/limit"), index(20));
        summary.record(&key("a key that is longer than its group"), index(30));
        let changed = |range: &Range, after| !summary.is_unchanged_after(range, index(after));
        for range in [Range::all(), Range::prefix("config/"), Range::key("config/limit")] {
            assert!(changed(&range, 19), "{range:?}");
        }
        assert!(changed(&Range::key("a key that is longer than its group"), 29));
        assert!(changed(&Range::prefix("a key that is longer than its gr"), 29));
        for range in [Range::prefix("config/"), Range::key("config/limit"), Range::between("b", "d")] {
            assert!(!changed(&range, 20), "{range:?}");
        }
        assert!(!changed(&Range::key("config/other"), 10));
        assert!(changed(&Range::key("config/other"), 9), "what was before is unknown");
    }

    #[test]
    fn many_unrelated_keys_use_bounded_memory_and_hide_no_change() {
        let mut summary = LastChanges::starting_after(index(0));
        summary.record(&key("config/limit"), index(1));
        for change_index in 2..50_000_u64 {
            let key = format!("load/{:016x}", change_index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            summary.record(&Bytes::from(key), index(change_index));
            assert!(summary.groups.len() <= GROUPS_MAX);
        }
        assert!(summary.is_unchanged_after(&Range::prefix("config/"), index(1)));
        assert!(summary.is_unchanged_after(&Range::key("config/limit"), index(1)));
        assert!(!summary.is_unchanged_after(&Range::key("config/limit"), index(0)));
        assert!(!summary.is_unchanged_after(&Range::prefix("load/"), index(49_998)));
        summary.record(&key("another"), index(50_000 + RETAINED_ENTRIES));
        assert_eq!(summary.prefix_bytes, PREFIX_BYTES_MAX, "the load may be over");
        for change_index in 0..5000 {
            summary.record(
                &Bytes::from(format!("{change_index:04}")),
                index(50_001 + RETAINED_ENTRIES + change_index),
            );
        }
        assert!(
            !summary.is_unchanged_after(&Range::key("config/limit"), index(1)),
            "it is too old to be known"
        );
        assert!(summary.is_unchanged_after(&Range::key("config/limit"), index(50_000 + RETAINED_ENTRIES)));
    }
}
