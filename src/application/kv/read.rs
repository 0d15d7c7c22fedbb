//! Answers scans, counts and watches.
//!
//! The *history* holds the recent changes, each with the entry `before` and `after` it. The *system keys* begin with `rivven/`.

use core::ops::{Bound, RangeInclusive};

use bytes::Bytes;

use super::key::Key;
use super::last_changes::LastChanges;
use super::range::Range;
use super::store::{ENTRY_OVERHEAD_BYTES_ESTIMATE, KeyValue};
use super::system::SYSTEM_PREFIX;
use super::transaction::{
    Changes, Entry, Page, Query, Refusal, SCANNED_BYTES_MAX, SCANNED_MAX, Scan, encode_answer,
};
use crate::application::history::{Change, Compacted};
use crate::base::id::LogIndex;
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;

/// The lowest system key.
const SYSTEM_KEYS_START: &[u8] = SYSTEM_PREFIX.as_bytes();
/// Lowest key that sorts after all system keys. They begin with `rivven/`, and `0` follows `/` in ASCII.
const SYSTEM_KEYS_END: &[u8] = b"rivven0";

impl KeyValue {
    /// Returns the encoded answer to a query.
    ///
    /// For a watch that has waited, `unchanged_until` is the index up to which none of its keys has changed.
    pub(super) fn answer_query(&self, query: &Query, unchanged_until: LogIndex) -> Bytes {
        match query {
            Query::Scan(scan) => {
                let mut bytes_left = scanned_bytes_max();
                encode_answer(&self.scan(scan, &mut bytes_left))
            }
            Query::Count(range) => {
                let count = self.count_keys(range);
                encode_answer(&Ok(to_u64(count)))
            }
            Query::Version(key) => encode_answer(&Ok(self.key_version(key))),
            Query::Held { sessions, from: first_key } => {
                encode_answer(&Ok(self.ephemeral_keys_page(sessions, first_key)))
            }
            Query::Watch { range, after } => {
                let resume_after = unchanged_until.max(*after);
                encode_answer(&self.changes_page(range, resume_after))
            }
        }
    }

    /// Reads one page of a scan, and subtracts its size from the budget `bytes_left`.
    pub(super) fn scan(&self, scan: &Scan, bytes_left: &mut usize) -> Result<Page, Refusal> {
        let read_index = scan.at.unwrap_or_else(|| self.last_applied_index());
        // For each key that has changed since `read_index`, the entry that it had then, or `None` if it was absent.
        let mut past_entries = SortedMap::new();
        if read_index < self.last_applied_index() {
            for change in self.changes_after(&scan.range, read_index)? {
                // Only the first change of a key has the entry as of `read_index`.
                past_entries.entry(&change.key[..]).or_insert(change.before.as_ref());
            }
        }
        let current_entries = self.entries_in(&scan.range).map(|(key, entry)| (&key[..], entry));
        let unchanged_entries = current_entries.filter(|(key, _)| !past_entries.contains_key(key));
        let reverted_entries =
            past_entries.iter().filter_map(|(&key, &entry)| entry.map(|entry| (key, entry)));
        let entries_at_read_index = merge_by_key(unchanged_entries, reverted_entries);
        let keys_max = scan.limit.clamp(1, scanned_keys_max());
        let mut page = Page { entries: Vec::new(), at: read_index, next: None };
        for (key, entry) in entries_at_read_index {
            if page.entries.len() == keys_max || *bytes_left == 0 {
                page.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            *bytes_left =
                bytes_left.saturating_sub(key.len() + entry.value.len() + ENTRY_OVERHEAD_BYTES_ESTIMATE);
            page.entries.push((Bytes::copy_from_slice(key), entry.clone()));
        }
        // Without a history, the store does not know its last index, and `read_index` defaults to 0. No key can have been
        // deleted yet, so the page is valid at the index of its latest write. The exception is a scan with a limit of 1:
        // clients use it to probe for a history, and expect index 0 if there is none.
        let is_history_probe = keys_max == 1;
        if !self.has_history() && !is_history_probe {
            for (_, entry) in &page.entries {
                page.at = page.at.max(entry.modified);
            }
        }
        Ok(page)
    }

    /// Returns a page of `(session, key)` pairs of ephemeral keys, which a session *holds*. It begins at `first_key` of the first session.
    fn ephemeral_keys_page(
        &self,
        sessions: &RangeInclusive<LogIndex>,
        first_key: &Bytes,
    ) -> Vec<&(LogIndex, Bytes)> {
        let Some(state) = &self.transaction_state else { return Vec::new() };
        let mut page = Vec::new();
        let mut page_bytes = 0;
        let page_start = (*sessions.start(), first_key.clone());
        for (session_and_key, ()) in state.ephemeral_keys.iter_from(page_start) {
            let (session, key) = session_and_key;
            let is_full = page.len() == scanned_keys_max() || page_bytes >= SCANNED_BYTES_MAX;
            if is_full || !sessions.contains(session) {
                break;
            }
            page_bytes += key.len();
            page.push(session_and_key);
        }
        page
    }

    fn count_keys(&self, range: &Range) -> usize {
        let start = &range.start()[..];
        let end = range.end_bound();
        if !self.excludes_system_keys(range) {
            return self.entries.count(start, end);
        }
        // Count the parts of the range before and after the system keys. Either may be empty.
        let ends_before_system_keys = match end {
            Bound::Included(end_key) | Bound::Excluded(end_key) => end_key <= SYSTEM_KEYS_START,
            Bound::Unbounded => false,
        };
        let first_part_end = if ends_before_system_keys { end } else { Bound::Excluded(SYSTEM_KEYS_START) };
        let second_part_start = start.max(SYSTEM_KEYS_END);
        self.entries.count(start, first_part_end) + self.entries.count(second_part_start, end)
    }

    /// Returns as many changes to `range` after the index `after_index` as fit into one answer.
    fn changes_page(&self, range: &Range, after_index: LogIndex) -> Result<Changes, Refusal> {
        let value_bytes = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
        let mut changes = Vec::<Change<Entry>>::new();
        let mut answer_bytes = 0;
        // The changes of a command that was too large for the history are saved outside of it.
        let changes_in_range: Box<dyn Iterator<Item = &Change<Entry>>> =
            match self.oversized_command.changes_after(self.history()?, after_index) {
                Some(all_changes) => {
                    Box::new(all_changes.filter(|change| self.range_includes(range, &change.key)))
                }
                None => Box::new(self.changes_after(range, after_index)?),
            };
        for change in changes_in_range {
            let mut change = change.clone();
            if answer_bytes > scanned_bytes_max() {
                // The answer is full, but it may end only between two commands.
                if let Some(previous) = changes.last()
                    && previous.at < change.at
                {
                    return Ok(Changes { until: previous.at, changes });
                }
                // The remaining changes of this command omit their previous values, to save space.
                change.before = None;
            }
            answer_bytes += ENTRY_OVERHEAD_BYTES_ESTIMATE
                + change.key.len()
                + value_bytes(&change.before)
                + value_bytes(&change.after);
            changes.push(change);
        }
        // `after_index` can be the index of a log entry that is later than the store's last command.
        Ok(Changes { changes, until: after_index.max(self.last_applied_index()) })
    }

    /// Returns the changes of a range after an index, in order.
    pub(super) fn changes_after<'a>(
        &'a self,
        range: &'a Range,
        after_index: LogIndex,
    ) -> Result<impl Iterator<Item = &'a Change<Entry>>, Refusal> {
        let history = self.history()?;
        let compaction_index = history.kept();
        // Compacted changes do not matter if they were all outside the range. `LastChanges` outlives them, and can show this.
        let is_range_unchanged =
            |last_changes: &LastChanges| last_changes.is_unchanged_after(range, after_index);
        let is_complete =
            after_index >= compaction_index || self.last_changes.as_ref().is_some_and(is_range_unchanged);
        if !is_complete {
            return Err(Compacted { after: after_index, kept: compaction_index }.into());
        }
        Ok(history.retained_after(after_index).filter(|change| self.range_includes(range, &change.key)))
    }

    /// Returns the current entries of a range, in order.
    pub(super) fn entries_in<'a>(&'a self, range: &'a Range) -> impl Iterator<Item = (&'a Key, &'a Entry)> {
        let excludes_system_keys = self.excludes_system_keys(range);
        let start = &range.start()[..];
        // If system keys are excluded, the first part of the range ends before them, and a second part starts after
        // them. Otherwise, the first part is the whole range.
        let is_in_first_part = move |key: &[u8]| !excludes_system_keys || key < SYSTEM_KEYS_START;
        let first_part =
            self.entries.from(Bound::Included(start)).take_while(move |(key, _)| is_in_first_part(key));
        let second_part = if excludes_system_keys {
            Some(self.entries.from(Bound::Included(start.max(SYSTEM_KEYS_END))))
        } else {
            None
        };
        first_part
            .chain(second_part.into_iter().flatten())
            .take_while(|(key, _)| range.contains(key))
            .map(|(key, versioned)| (key, &versioned.entry))
    }

    /// Like [`Range::contains`], but `false` for a system key if the range excludes those.
    fn range_includes(&self, range: &Range, key: &[u8]) -> bool {
        if self.excludes_system_keys(range) && key.starts_with(SYSTEM_PREFIX.as_bytes()) {
            return false;
        }
        range.contains(key)
    }

    /// Returns whether system keys are hidden from a range. Only a range that starts at one of them sees them.
    fn excludes_system_keys(&self, range: &Range) -> bool {
        self.has_entered_system_keys_level() && !range.start().starts_with(SYSTEM_PREFIX.as_bytes())
    }
}

/// Merges two sequences that are sorted by key, and have no key in common.
fn merge_by_key<K: Ord, V>(
    left: impl Iterator<Item = (K, V)>,
    right: impl Iterator<Item = (K, V)>,
) -> impl Iterator<Item = (K, V)> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    core::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some((left_key, _)), Some((right_key, _))) if right_key < left_key => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}

/// Returns [`SCANNED_MAX`], unless the simulator has lowered the limit.
fn scanned_keys_max() -> usize {
    Knob::ScanKeys.or(SCANNED_MAX)
}

/// Returns [`SCANNED_BYTES_MAX`], unless the simulator has lowered the limit.
pub(super) fn scanned_bytes_max() -> usize {
    Knob::ScanBytes.or(SCANNED_BYTES_MAX)
}
