//! The storage model of partition logs: changes, reads, and the state that is recovered at startup.
//!
//! ```text
//!   replicas ── Change, Change, … ──► a write batch, together with Raft entries ──► store
//!            ── Read ─────────────────────────────────────────────────────────────► store ── batches ──►
//!   at startup: store ── Stored, for each log ──► replicas
//! ```
//!
//! A log is a contiguous sequence of batches. It is *truncated* at its end and *trimmed* at its start, normally at a
//! batch boundary. If a truncation falls within a batch, the store keeps the batch with a reduced record count. If a
//! trim falls within a batch, the store keeps the whole batch. An [`Entry`] of this module is a stored batch, not a Raft entry.
//!
//! [`Logs`] implements these rules for all logs of a store, and holds either the records or their locations on disk.
//! `Logs<Bytes>`, which holds the records, is the reference model: every store must return the same batches. `Logs<()>` has
//! only the headers of the batches.
//!
//! A [`Change`] applies an *operation*, a [`What`], to one log. [`Stored`] is the *summary* of a log.
//!
//! # Tombstones
//!
//! From feature level 6, a partition can have a second log, with the headers of recently deleted batches. Its partition number has
//! the highest bit set. A store treats it like any other log, but should accept its small batches even if the disk is full, because
//! they come with a deletion.

mod change;
mod entry;
mod stored;
mod summaries;

#[cfg(feature = "storage")]
use core::ops::Range;
use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::change::{Change, What};
pub use self::entry::Entry;
pub use self::stored::Stored;
pub(crate) use self::summaries::Summaries;
use super::replica::io::Batch;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::sorted_map::SortedMap;

/// Maximum number of batches in the result of one read. A limit on bytes alone would not bound the time for many small batches.
pub(crate) const BATCHES_PER_READ_MAX: usize = 2048;

/// A request to read batches from a log.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Read {
    /// ID of the partition.
    pub partition: PartitionId,
    /// Offset to read from. The first batch returned is the one that contains this record.
    pub from: Offset,
    /// Exclusive end offset. Only the first batch returned may extend beyond it.
    pub until: Offset,
    /// Maximum total size of the records in bytes. The first batch is returned even if it is larger.
    pub bytes: usize,
}

/// All partition logs of a store. `T` holds the records of a batch, or their location.
///
/// Equality compares only the logs, and ignores the disk space.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Logs<T> {
    #[serde(rename = "all")]
    by_partition: SortedMap<PartitionId, Log<T>>,
    /// State of the disk space at startup.
    #[serde(skip)]
    room: Room,
    /// Bytes that are left for Raft entries, or `None` if the disk is not full or the store does not measure them.
    #[serde(skip)]
    pub(crate) space_for_entries: Option<u64>,
    /// Summaries of the logs, if the store has loaded those instead of the batches. With `None`, [`Logs::stored`] computes them
    /// from the batches.
    #[serde(skip)]
    summaries: Option<Summaries>,
    /// Description of the damaged records that the store has found at startup, if any.
    #[serde(skip)]
    damage: Option<String>,
}

/// The state of the disk space for records at startup.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Room {
    /// Bytes of records, deleted or not, that share their files with Raft entries, and so cannot be reclaimed before the next
    /// Raft snapshot.
    pub awaiting_snapshot: u64,
    /// Bytes that must be deleted before the store accepts records again, or `None` if the disk is not full.
    pub missing: Option<u64>,
    /// Whether the last snapshot could not be written for lack of space.
    pub lacks_snapshot: bool,
}

/// The log of one partition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Log<T> {
    start: Offset,
    end: Offset,
    high_watermark: Offset,
    batches: VecDeque<Entry<T>>,
}

impl<T> Default for Logs<T> {
    fn default() -> Logs<T> {
        Logs {
            by_partition: SortedMap::new(),
            room: Room::default(),
            summaries: None,
            space_for_entries: None,
            damage: None,
        }
    }
}

impl<T: PartialEq> PartialEq for Logs<T> {
    fn eq(&self, other: &Logs<T>) -> bool {
        self.by_partition == other.by_partition
    }
}

impl<T: Eq> Eq for Logs<T> {}

impl<T> Logs<T> {
    /// Appends a batch to a log. If there is no log yet, creates one that begins at offset 0.
    pub fn append(&mut self, partition: PartitionId, entry: Entry<T>) {
        let log = self.by_partition.entry(partition).or_insert_with(|| Log::new(Offset::default()));
        log.end = entry.end();
        if let Some(summaries) = &mut self.summaries {
            summaries.add_batch(partition, &entry);
        }
        log.batches.push_back(entry);
    }

    /// Applies any change. `convert_records` converts the records of an append into what the log holds for them.
    fn apply_with(&mut self, change: &Change, convert_records: impl Fn(&Bytes) -> T) {
        match &change.what {
            What::Append(batch) => {
                self.append(change.partition, Entry::of(batch, convert_records(&batch.records)));
            }
            operation @ (What::Truncate(_)
            | What::Trim(_)
            | What::Restart(_)
            | What::Committed(_)
            | What::Remove) => {
                self.change(change.partition, operation);
            }
        }
    }

    /// Applies a change other than an append. Ignores appends.
    pub fn change(&mut self, partition: PartitionId, operation: &What) {
        if let Some(summaries) = &mut self.summaries {
            summaries.apply_change(partition, operation);
        }
        let log = self.by_partition.get_mut(&partition);
        match operation {
            What::Append(_) => {}
            What::Truncate(end) => {
                if let Some(log) = log {
                    log.truncate(*end);
                }
            }
            What::Trim(start) => {
                if let Some(log) = log {
                    log.start = log.start.max(*start);
                    log.end = log.end.max(log.start);
                    log.drop_trimmed();
                }
            }
            What::Restart(start) => {
                // An empty log replaces the old one.
                self.by_partition.insert(partition, Log::new(*start));
            }
            What::Committed(high_watermark) => {
                if let Some(log) = log {
                    log.high_watermark = *high_watermark;
                }
            }
            What::Remove => {
                self.by_partition.remove(&partition);
            }
        }
    }

    /// Adds a log with these offsets and no batches. Use [`Log::place`] to insert its batches.
    pub fn begin(&mut self, partition: PartitionId, start: Offset, end: Offset, high_watermark: Offset) {
        let log = Log { start, end, high_watermark, batches: VecDeque::new() };
        self.by_partition.insert(partition, log);
    }

    /// Returns the same logs, with the records of each batch converted by `convert`.
    #[must_use]
    pub fn map<U>(&self, convert: impl Fn(&T) -> U) -> Logs<U> {
        let convert_entry = |entry: &Entry<T>| entry.with(convert(&entry.records));
        let convert_log = |log: &Log<T>| {
            let Log { start, end, high_watermark, .. } = *log;
            let batches = log.batches.iter().map(convert_entry).collect();
            Log { start, end, high_watermark, batches }
        };
        Logs {
            by_partition: self
                .by_partition
                .iter()
                .map(|(partition, log)| (*partition, convert_log(log)))
                .collect(),
            room: self.room,
            space_for_entries: self.space_for_entries,
            summaries: self.summaries.clone(),
            damage: self.damage.clone(),
        }
    }

    /// Returns the logs of records, without the [tombstone logs](self#tombstones).
    #[doc(hidden)]
    #[must_use]
    pub fn without_tombstones(mut self) -> Logs<T> {
        let is_tombstone_log = |id: &PartitionId| id.tombstones_of().is_some();
        self.by_partition.retain(|id, _| !is_tombstone_log(id));
        self
    }

    /// Returns the state of the disk space for records.
    #[must_use]
    pub fn room(&self) -> Room {
        self.room
    }

    /// Sets the state of the disk space for records.
    #[must_use]
    pub fn with_room(self, room: Room) -> Logs<T> {
        Logs { room, ..self }
    }

    /// Returns the description of the damaged records that the store has found at startup.
    #[must_use]
    #[doc(hidden)]
    pub fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    #[cfg(any(test, feature = "storage"))]
    pub(crate) fn with_damage(self, damage: Option<String>) -> Logs<T> {
        Logs { damage, ..self }
    }

    /// Sets the summaries that [`stored`](Logs::stored) returns.
    ///
    /// A node needs only the summaries to start. A store that persists them can therefore call [`begin`](Logs::begin)
    /// for each log and skip loading the batches.
    #[must_use]
    pub fn with_summaries(self, summaries: Vec<Stored>) -> Logs<T> {
        Logs { summaries: Some(Summaries::from_whole_logs(summaries)), ..self }
    }

    /// Returns the log of a partition, if there is one.
    #[must_use]
    pub fn get(&self, partition: PartitionId) -> Option<&Log<T>> {
        self.by_partition.get(&partition)
    }

    /// Returns the log of a partition for modification, if there is one.
    pub fn get_mut(&mut self, partition: PartitionId) -> Option<&mut Log<T>> {
        self.by_partition.get_mut(&partition)
    }

    /// Iterates over all logs in ascending order of partition.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, &Log<T>)> {
        self.by_partition.iter().map(|(partition, log)| (*partition, log))
    }

    /// Returns the summary of each log, which a node needs at startup.
    #[must_use]
    pub fn stored(&self) -> Vec<Stored> {
        let summarize = |partition: PartitionId, log: &Log<T>| {
            let mut summary = Stored::new(partition, log.start, log.high_watermark);
            match &self.summaries {
                // A log has one summary for each run of consecutive batches.
                Some(summaries) => summaries.merge_runs_into(&mut summary),
                None => {
                    for batch in &log.batches {
                        summary.push(batch);
                    }
                }
            }
            summary
        };
        self.by_partition.iter().map(|(partition, log)| summarize(*partition, log)).collect()
    }
}

impl<T> Log<T> {
    fn new(start: Offset) -> Log<T> {
        Log { start, end: start, high_watermark: start, batches: VecDeque::new() }
    }

    /// Returns the offset of the first record.
    #[must_use]
    pub fn start(&self) -> Offset {
        self.start
    }

    /// Returns the offset after the last record.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns an offset before which all records are committed. The real high watermark may be higher.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns all batches in the order of their offsets.
    pub fn batches(&self) -> impl Iterator<Item = &Entry<T>> {
        self.batches.iter()
    }

    /// Removes the records from `end` on.
    fn truncate(&mut self, end: Offset) {
        while let Some(mut last_batch) = self.batches.pop_back_if(|batch| batch.end() > end) {
            // A batch that spans the new end stays, with fewer records.
            if last_batch.first < end {
                last_batch.count = saturating_u32(end.value() - last_batch.first.value());
                self.batches.push_back(last_batch);
                break;
            }
        }
        // A truncation neither extends the log, nor moves its end before its start.
        self.end = self.end.min(end).max(self.start);
        self.high_watermark = self.high_watermark.min(self.end);
        self.drop_trimmed();
    }

    /// Removes the batches that lie entirely before the start of the log.
    fn drop_trimmed(&mut self) {
        while self.batches.front().is_some_and(|batch| batch.end() <= self.start) {
            self.batches.pop_front();
        }
    }

    /// Inserts a batch at its offset. If a batch begins there already, replaces only its records or their location.
    pub fn place(&mut self, entry: Entry<T>) {
        let position = self.batches.partition_point(|batch| batch.first < entry.first);
        match self.batches.get_mut(position) {
            Some(batch) if batch.first == entry.first => batch.records = entry.records,
            Some(_) | None => self.batches.insert(position, entry),
        }
    }

    /// Returns the batch that begins at this offset.
    #[must_use]
    pub fn find(&self, first_offset: Offset) -> Option<&Entry<T>> {
        let position = self.batches.partition_point(|batch| batch.first < first_offset);
        let batch = self.batches.get(position)?;
        (batch.first == first_offset).then_some(batch)
    }

    /// Returns whether the batches cover the log from start to end without a gap.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let mut next_offset = self.start;
        for batch in &self.batches {
            // After a trim, the first batch may begin before the start of the log.
            let spans_start = next_offset == self.start && (batch.first..batch.end()).contains(&next_offset);
            if batch.first != next_offset && !spans_start {
                return false;
            }
            next_offset = batch.end();
        }
        next_offset == self.end
    }

    /// Returns the batches that match a [`Read`].
    pub fn select(&self, read: &Read) -> impl Iterator<Item = &Entry<T>> {
        let position = self.batches.partition_point(|batch| batch.end() <= read.from);
        let end_offset = read.until;
        let mut remaining_bytes = read.bytes;
        let mut is_first = true;
        self.batches.iter().skip(position).take_while(move |batch| {
            let batch_bytes = to_usize(batch.length);
            let fits = is_first || (batch.end() <= end_offset && batch_bytes <= remaining_bytes);
            remaining_bytes = remaining_bytes.saturating_sub(batch_bytes);
            is_first = false;
            fits
        })
    }
}

#[cfg(feature = "storage")]
impl<T> Logs<T> {
    /// Sets the start and the end of a log, and drops the batches before the start. Creates the log if there is none.
    pub(crate) fn set_offsets(
        &mut self,
        partition: PartitionId,
        offsets: Range<Offset>,
        high_watermark: Offset,
    ) {
        let log = self.by_partition.entry(partition).or_insert_with(|| Log::new(offsets.start));
        log.start = offsets.start;
        log.end = offsets.end;
        log.high_watermark = high_watermark;
        log.drop_trimmed();
    }
}

#[cfg(feature = "storage")]
impl<T> Log<T> {
    /// Inserts a batch in place of all batches that overlap it.
    pub(crate) fn replace_overlapping(&mut self, entry: Entry<T>) {
        let position = self.batches.partition_point(|batch| batch.end() <= entry.first);
        while self.batches.get(position).is_some_and(|batch| batch.first < entry.end()) {
            self.batches.remove(position);
        }
        self.batches.insert(position, entry);
    }
}

#[cfg(feature = "storage")]
impl Log<()> {
    /// Inserts a batch like [`Log::place`]. If it overlaps a placeholder for lost records, only the offsets of the placeholder
    /// before and after the batch remain.
    pub(crate) fn place_over_placeholder(&mut self, entry: Entry<()>) {
        let position = self.batches.partition_point(|batch| batch.end() <= entry.first);
        if let Some(existing) = self.batches.get(position).cloned()
            && existing.is_placeholder()
            && existing.first < entry.end()
        {
            self.batches.remove(position);
            for remainder in existing.remainders_around(&entry) {
                self.place(remainder);
            }
        }
        self.place(entry);
    }
}

impl Logs<()> {
    /// Applies a change, but keeps only the header of an appended batch.
    pub fn note(&mut self, change: &Change) {
        self.apply_with(change, |_| ());
    }
}

impl Logs<Bytes> {
    /// Applies a change.
    pub fn apply(&mut self, change: &Change) {
        self.apply_with(change, Bytes::clone);
    }

    /// Returns the batches that match a [`Read`], or an empty list if the log does not exist.
    #[must_use]
    pub fn read(&self, read: &Read) -> Vec<Batch> {
        let Some(log) = self.get(read.partition) else { return Vec::new() };
        log.select(read).map(|entry| entry.batch(entry.records.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::LeaderEpoch;
    use crate::base::time::WallSeconds;

    #[test]
    fn log_with_a_batch_entirely_before_its_start_is_not_whole() {
        for (start, is_whole) in [(1, true), (2, false)] {
            let mut log = Log { end: Offset::new(4), ..Log::new(Offset::new(start)) };
            for first in [0, 2].map(Offset::new) {
                let epoch = LeaderEpoch::new(1);
                let time = WallSeconds::UNKNOWN;
                log.place(Entry { first, epoch, count: 2, stamp: None, time, length: 1, records: () });
            }
            assert_eq!(log.is_whole(), is_whole, "from {start}");
        }
    }
}
