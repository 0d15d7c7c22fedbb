//! Answers scans, counts and watches.

use core::ops::{Bound, RangeInclusive};

use bytes::Bytes;

use super::key::Key;
use super::last_changes::LastChanges;
use super::range::Range;
use super::store::{ENTRY_OVERHEAD_BYTES, KeyValue};
use super::system::SYSTEM_PREFIX;
use super::transaction::{
    Changes, Entry, Page, Query, Refusal, SCANNED_BYTES_MAX, SCANNED_MAX, Scan, encode_answer,
};
use crate::application::history::{Change, Compacted};
use crate::base::id::LogIndex;
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;

/// Lowest key that sorts after all system keys. They begin with `rivven/`, and `0` follows `/` in ASCII.
const SYSTEM_KEYS_END: &[u8] = b"rivven0";

impl KeyValue {
    /// Answers a query. If it is a watch that has waited, none of its keys has changed up to `unchanged_until`.
    pub(super) fn answer_query(&self, query: &Query, unchanged_until: LogIndex) -> Bytes {
        match query {
            Query::Scan(scan) => encode_answer(&self.scan(scan, &mut Knob::ScanBytes.or(SCANNED_BYTES_MAX))),
            Query::Count(range) => {
                let count = self.count(range);
                encode_answer(&Ok(to_u64(count)))
            }
            Query::Version(key) => encode_answer(&Ok(self.version(key))),
            Query::Held { sessions, from } => encode_answer(&Ok(self.ephemeral_keys_page(sessions, from))),
            Query::Watch { range, after } => {
                encode_answer(&self.watch_result(range, unchanged_until.max(*after)))
            }
        }
    }

    pub(super) fn scan(&self, scan: &Scan, bytes_left: &mut usize) -> Result<Page, Refusal> {
        let read_index = scan.at.unwrap_or_else(|| self.last_index());
        // For each key that has changed since `read_index`, the entry that it had then, or `None` if it was absent.
        let mut past_entries = SortedMap::new();
        if read_index < self.last_index() {
            for change in self.changes_after(&scan.range, read_index)? {
                past_entries.entry(&change.key[..]).or_insert(&change.before);
            }
        }
        let current_entries = self.entries_in(&scan.range).map(|(key, entry)| (&key[..], entry));
        let mut unchanged_entries =
            current_entries.filter(|(key, _)| !past_entries.contains_key(key)).peekable();
        let mut reverted_entries = past_entries
            .iter()
            .filter_map(|(key, entry)| entry.as_ref().map(|entry| (*key, entry)))
            .peekable();
        // Merge the two sorted sequences.
        let entries_at_read_index =
            core::iter::from_fn(|| match (unchanged_entries.peek(), reverted_entries.peek()) {
                (Some((unchanged_key, _)), Some((reverted_key, _))) if reverted_key < unchanged_key => {
                    reverted_entries.next()
                }
                (Some(_), _) => unchanged_entries.next(),
                (None, _) => reverted_entries.next(),
            });
        let limit = scan.limit.clamp(1, Knob::ScanKeys.or(SCANNED_MAX));
        let mut page = Page { entries: Vec::new(), at: read_index, next: None };
        for (key, entry) in entries_at_read_index {
            if page.entries.len() == limit || *bytes_left == 0 {
                page.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            *bytes_left = bytes_left.saturating_sub(key.len() + entry.value.len() + ENTRY_OVERHEAD_BYTES);
            page.entries.push((Bytes::copy_from_slice(key), entry.clone()));
        }
        // Before the first transaction, `read_index` is 0 by default and no key is deleted, so the page is valid at the index of
        // its latest write. A scan with a limit of 1 is exempt: clients use it to find out whether there was a transaction, and
        // rely on index 0 if there was none.
        if !self.has_history() && limit > 1 {
            page.at = page.entries.iter().map(|(_, entry)| entry.modified).fold(read_index, LogIndex::max);
        }
        Ok(page)
    }

    /// Returns a page of ephemeral keys with their sessions. It begins at `first_key` of the first session.
    fn ephemeral_keys_page(
        &self,
        sessions: &RangeInclusive<LogIndex>,
        first_key: &Bytes,
    ) -> Vec<&(LogIndex, Bytes)> {
        let Some(state) = &self.transaction_state else { return Vec::new() };
        let mut page = Vec::new();
        let mut page_bytes = 0;
        for (session_and_key @ (session, key), ()) in
            state.ephemeral_keys.iter_from((*sessions.start(), first_key.clone()))
        {
            let is_full = page.len() == Knob::ScanKeys.or(SCANNED_MAX) || page_bytes >= SCANNED_BYTES_MAX;
            if is_full || !sessions.contains(session) {
                break;
            }
            page_bytes += key.len();
            page.push(session_and_key);
        }
        page
    }

    fn count(&self, range: &Range) -> usize {
        let start = &range.start()[..];
        let end = range.end_bound();
        if !self.excludes_system_keys(range) {
            return self.entries.count(start, end);
        }
        let system_start = SYSTEM_PREFIX.as_bytes();
        let ends_before_system_keys = match end {
            Bound::Included(end) | Bound::Excluded(end) => end <= system_start,
            Bound::Unbounded => false,
        };
        let first_part_end = if ends_before_system_keys { end } else { Bound::Excluded(system_start) };
        let count_before_system = self.entries.count(start, first_part_end);
        let count_after_system = self.entries.count(start.max(SYSTEM_KEYS_END), end);
        count_before_system + count_after_system
    }

    fn watch_result(&self, range: &Range, after: LogIndex) -> Result<Changes, Refusal> {
        let value_bytes = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
        let mut changes = Vec::<Change<Entry>>::new();
        let mut answer_bytes = 0;
        let changes_in_range: Box<dyn Iterator<Item = &Change<Entry>>> =
            match self.oversized_command.changes_after(self.history()?, after) {
                Some(all_changes) => {
                    Box::new(all_changes.filter(|change| self.range_includes(range, &change.key)))
                }
                None => Box::new(self.changes_after(range, after)?),
            };
        for change in changes_in_range {
            let mut change = change.clone();
            if answer_bytes > Knob::ScanBytes.or(SCANNED_BYTES_MAX) {
                // The answer is full. It ends between two commands. Until then, the changes omit their previous values.
                if let Some(previous) = changes.last()
                    && previous.at < change.at
                {
                    return Ok(Changes { until: previous.at, changes });
                }
                change.before = None;
            }
            answer_bytes += ENTRY_OVERHEAD_BYTES
                + change.key.len()
                + value_bytes(&change.before)
                + value_bytes(&change.after);
            changes.push(change);
        }
        Ok(Changes { changes, until: after.max(self.last_index()) })
    }

    /// Returns the changes of a range after an index, in order.
    pub(super) fn changes_after<'a>(
        &'a self,
        range: &'a Range,
        after: LogIndex,
    ) -> Result<impl Iterator<Item = &'a Change<Entry>>, Refusal> {
        let history = self.history()?;
        // Compacted changes do not matter if they were all outside the range.
        let is_range_unchanged = |last_changes: &LastChanges| last_changes.is_unchanged_after(range, after);
        let is_complete =
            after >= history.kept() || self.last_changes.as_ref().is_some_and(is_range_unchanged);
        if !is_complete {
            return Err(Compacted { after, kept: history.kept() }.into());
        }
        Ok(history.retained_after(after).filter(|change| self.range_includes(range, &change.key)))
    }

    /// Returns the current entries of a range, in order.
    pub(super) fn entries_in<'a>(&'a self, range: &'a Range) -> impl Iterator<Item = (&'a Key, &'a Entry)> {
        let excludes_system_keys = self.excludes_system_keys(range);
        // If system keys are excluded, the range has two parts: one before them, and one after them.
        let is_in_first_part = move |key: &Key| !excludes_system_keys || key[..] < *SYSTEM_PREFIX.as_bytes();
        let from_start = self.entries.from(Bound::Included(&range.start()[..]));
        let before_system = from_start.take_while(move |(key, _)| is_in_first_part(key));
        // Without the exclusion, the first part is the whole range.
        let after_system = if excludes_system_keys {
            Some(self.entries.from(Bound::Included(SYSTEM_KEYS_END.max(range.start()))))
        } else {
            None
        };
        let entries = before_system.chain(after_system.into_iter().flatten());
        entries.take_while(|(key, _)| range.contains(key)).map(|(key, versioned)| (key, &versioned.entry))
    }

    /// Returns whether a range includes a key. It includes system keys only if its start has their prefix.
    fn range_includes(&self, range: &Range, key: &[u8]) -> bool {
        range.contains(key)
            && !(self.excludes_system_keys(range) && key.starts_with(SYSTEM_PREFIX.as_bytes()))
    }

    fn excludes_system_keys(&self, range: &Range) -> bool {
        self.follows_system_keys_level() && !range.start().starts_with(SYSTEM_PREFIX.as_bytes())
    }
}
