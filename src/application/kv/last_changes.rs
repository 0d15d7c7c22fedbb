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
//! there are few groups, the prefix has [`DEPTH_MAX`] bytes, which is often the whole key. When there are too many,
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
/// Maximum number of bytes that the keys of a group have in common.
const DEPTH_MAX: usize = 16;
/// Number of log entries for which groups are kept. No client that is connected falls so far behind.
const RETAINED_ENTRIES: u64 = 1 << 20;

/// Last change of each group of keys, without those in the history.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct LastChanges {
    groups: SharedMap<Bytes, LogIndex>,
    /// Number of bytes that the keys of a new group have in common.
    depth: usize,
    /// Index at which the depth last changed.
    depth_changed_at: LogIndex,
    /// Index up to which the changes of all keys are unknown.
    unknown_until: LogIndex,
}

impl LastChanges {
    /// Creates a summary that knows nothing about changes up to `index`.
    pub(super) fn begin(index: LogIndex) -> LastChanges {
        LastChanges {
            groups: SharedMap::default(),
            depth: DEPTH_MAX,
            depth_changed_at: index,
            unknown_until: index,
        }
    }

    /// Records a change. Indexes must not decrease.
    pub(super) fn record(&mut self, key: &Bytes, at: LogIndex) {
        if self.depth < DEPTH_MAX && is_old(self.depth_changed_at, at) {
            self.depth = DEPTH_MAX;
            self.depth_changed_at = at;
        }
        let group = &key[..key.len().min(self.depth)];
        self.groups.insert(Bytes::copy_from_slice(group), at);
        if self.groups.len() > Knob::ChangeGroups.or(GROUPS_MAX) {
            self.shrink(at);
        }
    }

    /// Drops old groups, and merges the others until half of the capacity is free.
    fn shrink(&mut self, now: LogIndex) {
        let groups = core::mem::take(&mut self.groups);
        for (group, at) in groups.iter() {
            if is_old(*at, now) {
                self.unknown_until = self.unknown_until.max(*at);
            } else {
                self.groups.insert(group.clone(), *at);
            }
        }
        while self.groups.len() > Knob::ChangeGroups.or(GROUPS_MAX) / 2 {
            self.depth = self.depth * 3 / 4;
            self.depth_changed_at = now;
            let groups = core::mem::take(&mut self.groups);
            for (group, at) in groups.iter() {
                let merged = group.slice(..group.len().min(self.depth));
                let last = self.groups.get(&merged).copied().unwrap_or_default();
                self.groups.insert(merged, last.max(*at));
            }
        }
    }

    /// Checks that no key of a range has changed after an index, apart from the changes in the history.
    pub(super) fn is_unchanged_after(&self, range: &Range, index: LogIndex) -> bool {
        let start = range.start();
        let is_before = |at: &LogIndex| *at <= index;
        let shorter_prefixes =
            (0..start.len().min(DEPTH_MAX)).filter_map(|length| self.groups.get(&start[..length]));
        let within = self.groups.iter_from(start.clone()).take_while(|(group, _)| range.contains(group));
        // A group of long keys can begin before the first key of the range.
        let first = self.groups.get(&start[..start.len().min(DEPTH_MAX)]);
        self.unknown_until <= index
            && shorter_prefixes.chain(first).all(is_before)
            && within.map(|(_, at)| at).all(is_before)
    }
}

fn is_old(at: LogIndex, now: LogIndex) -> bool {
    now.value().saturating_sub(at.value()) > RETAINED_ENTRIES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(at: u64) -> LogIndex {
        LogIndex::new(at)
    }

    fn key(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn change_affects_the_ranges_that_contain_its_key() {
        let mut last = LastChanges::begin(index(10));
        last.record(&key("config/limit"), index(20));
        last.record(&key("a key that is longer than its group"), index(30));
        let changed = |range: &Range, after| !last.is_unchanged_after(range, index(after));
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
        let mut last = LastChanges::begin(index(0));
        last.record(&key("config/limit"), index(1));
        for at in 2..50_000_u64 {
            let key = format!("load/{:016x}", at.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            last.record(&Bytes::from(key), index(at));
            assert!(last.groups.len() <= GROUPS_MAX);
        }
        assert!(last.is_unchanged_after(&Range::prefix("config/"), index(1)));
        assert!(last.is_unchanged_after(&Range::key("config/limit"), index(1)));
        assert!(!last.is_unchanged_after(&Range::key("config/limit"), index(0)));
        assert!(!last.is_unchanged_after(&Range::prefix("load/"), index(49_998)));
        last.record(&key("another"), index(50_000 + RETAINED_ENTRIES));
        assert_eq!(last.depth, DEPTH_MAX, "the load may be over");
        for at in 0..5000 {
            last.record(&Bytes::from(format!("{at:04}")), index(50_001 + RETAINED_ENTRIES + at));
        }
        assert!(!last.is_unchanged_after(&Range::key("config/limit"), index(1)), "it is too old to be known");
        assert!(last.is_unchanged_after(&Range::key("config/limit"), index(50_000 + RETAINED_ENTRIES)));
    }
}
