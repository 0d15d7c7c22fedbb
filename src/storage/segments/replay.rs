//! Replay: folds the records of segments into the store's in-memory state.
//!
//! A *record* is one write to a segment, and an *entry* belongs to the Raft log. A *batch* holds *partition records*, which are the
//! users' data. [Recovery](super::recovery) defines the other terms.
//!
//! # Damaged payloads
//!
//! The [seal](super::logs) of a record is a checksum of its *descriptor*, which omits the payloads. If a payload is damaged, the
//! seal *confirms* the descriptor. The damaged batch stays in its log, and reading it fails until a repair has replaced it.
//!
//! Records of earlier versions have no seal. If such a record is damaged, it is *unconfirmed*, and the Raft state in it is never
//! used. The replay continues only if the record has no Raft state, or if valid data supersedes that state: a later hard state,
//! or the state record of the next segment. Skipped entries also need a snapshot that covers them.

use core::ops::Range;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::content::{DecodedRecord, LoadedSegment, SegmentError, read_first_record};
use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::format::{Record, State, StoredWriteBatch};
use super::gap::Gap;
use super::index::Index;
use super::logs::{self, LocatedChange, LogBounds};
use super::record::{RecordHeader, SEGMENT_HEADER_BYTES, padded_record_bytes};
use crate::base::id::{Offset, PartitionId};
use crate::partition::log::{Logs, Stored, Summaries, What};
use crate::partition::upkeep::OffsetRanges;
use crate::raft::Entry;

/// Serial number of the first record of a log.
const FIRST_SERIAL: u64 = 1;
/// A serial number that no record has.
const UNKNOWN_SERIAL: u64 = 0;

/// Result of the records that were replayed so far. A checkpoint is the serialized form of this struct.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Replay {
    /// The durable state of the node, apart from entries and batches.
    pub(super) state: State,
    /// The segments that contain each partition's log.
    pub(super) index: Index,
    /// A summary of each partition's batches. Batches are added only if `all_batches` is `None`.
    pub(super) summaries: Summaries,
    /// The segments and gaps before the one that is being replayed, oldest first.
    pub(super) full_segments: VecDeque<SegmentInfo>,
    /// Serial number of the last record, or [`UNKNOWN_SERIAL`] at the beginning and after a gap.
    pub(super) serial: u64,
    /// Checksum of the last record.
    pub(super) checksum: u32,
    /// Bytes of partition records that were written after the last snapshot.
    pub(super) payload_bytes_since_snapshot: u64,
    /// Index that the snapshot must cover, because entries up to it were in released segments or in damaged records.
    pub(super) required_snapshot_index: u64,
    /// Raft entries after the snapshot.
    #[serde(skip)]
    pub(super) entries: Vec<Entry>,
    /// All batches of each partition, without payloads, or `None` if the replay keeps only `summaries`.
    #[serde(skip)]
    pub(super) all_batches: Option<Logs<()>>,
    /// Offsets of partition records whose last copy is damaged or is a placeholder. They may have been deleted since.
    #[serde(skip)]
    lost: OffsetRanges,
    /// The first damaged record without a seal that the replay has tolerated.
    #[serde(skip)]
    pub(super) first_unconfirmed_record: Option<RecordLocation>,
}

/// The place of a record in the log.
#[derive(Clone, Copy)]
pub(super) struct RecordLocation {
    /// Number of the segment.
    pub(super) segment: u64,
    /// Byte offset in the segment.
    pub(super) offset: u64,
}

/// Partition records whose last copy is damaged, or is a placeholder without a payload.
pub(super) struct LostRecords {
    pub(super) partition: PartitionId,
    pub(super) offsets: Range<Offset>,
    /// The segment with that copy.
    segment: u64,
}

/// State of Raft that was in the damaged records of a segment, and that no valid record has replaced yet.
#[derive(Clone, Copy, Default)]
struct SkippedRaftState {
    has_hard_state: bool,
    has_entries: bool,
    /// Whether there was a boot number, a formation state (`standing`) or a compaction.
    has_other_state: bool,
}

/// What follows a segment.
pub(super) enum Successor {
    /// Another segment, which begins with this record.
    Record(Box<DecodedRecord>),
    Gap(Gap),
}

impl Successor {
    /// Reads what follows the segment `segment_number`. Returns `None` if nothing follows, or if it is damaged.
    pub(super) fn read_after(
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> Option<Successor> {
        let next_number = segment_number + 1;
        if let Some(gap) = Gap::load(folder, next_number, owner_hash).ok()? {
            return Some(Successor::Gap(gap));
        }
        let first_record = read_first_record(folder, next_number, owner_hash)?;
        Some(Successor::Record(Box::new(first_record)))
    }
}

/// A segment that was replayed.
pub(super) struct ReplayedSegment {
    pub(super) info: SegmentInfo,
    /// Offset at which its last record begins, or `None` if it has no record.
    pub(super) last_record_offset: Option<u64>,
}

impl Replay {
    /// Returns whether the last record is known. It is unknown before the first record, and after a gap.
    pub(super) fn knows_last_record(&self) -> bool {
        self.serial != UNKNOWN_SERIAL
    }

    /// Returns whether a record is the direct successor of the last replayed one.
    pub(super) fn is_continued_by(&self, header: RecordHeader) -> bool {
        header.serial == self.serial + 1 && header.previous_checksum == self.checksum
    }

    /// Replays a segment up to the first offset without a record that continues the log.
    ///
    /// `read_successor` reads what follows the segment, which is needed only if a record is damaged.
    pub(super) fn replay_segment(
        &mut self,
        segment: &mut LoadedSegment,
        read_successor: impl Fn() -> Option<Successor>,
    ) -> Result<ReplayedSegment, SegmentError> {
        let mut state_record_end = SEGMENT_HEADER_BYTES;
        let mut end_offset = SEGMENT_HEADER_BYTES;
        let mut last_record_offset = None;
        // The highest index of a Raft entry in this segment, or 0 if it has none.
        let mut highest_raft_index = 0;
        let mut skipped = SkippedRaftState::default();
        while let Some(decoded) = self.decode_next_record(segment, end_offset, &read_successor)? {
            let header = decoded.header;
            let offset = end_offset;
            last_record_offset = Some(offset);
            end_offset += padded_record_bytes(header.body_length);
            if !decoded.is_descriptor_verified {
                self.first_unconfirmed_record
                    .get_or_insert(RecordLocation { segment: segment.segment_header.number, offset });
                self.apply_unconfirmed(&decoded, &mut skipped)?;
                continue;
            }
            match &decoded.descriptor {
                Record::State(_) => state_record_end = end_offset,
                // Only the very first record of a log needs no state record before it.
                Record::Batch(_) if !self.knows_last_record() && header.serial > FIRST_SERIAL => {
                    return Err(SegmentError::Damaged(
                        "the records before its first record are missing".to_owned(),
                    ));
                }
                Record::Batch(write_batch) => {
                    if let Some(last_entry) = write_batch.entries.last() {
                        highest_raft_index = highest_raft_index.max(last_entry.at.index.value());
                    }
                    // This hard state supersedes a skipped one.
                    if write_batch.hard_state.is_some() {
                        skipped.has_hard_state = false;
                    }
                }
            }
            self.apply_confirmed(decoded);
        }
        let has_skipped_state = skipped.has_hard_state || skipped.has_entries || skipped.has_other_state;
        if has_skipped_state {
            self.supersede_skipped_state(skipped, read_successor())?;
        }
        let number = segment.segment_header.number;
        let length = segment.length();
        Ok(ReplayedSegment {
            info: SegmentInfo {
                number,
                length,
                written_bytes: end_offset - state_record_end,
                end: end_offset,
                highest_index: highest_raft_index,
            },
            last_record_offset,
        })
    }

    /// Returns the record at `offset` if it continues the log, or `None` if the replay of the segment ends there.
    fn decode_next_record(
        &self,
        segment: &mut LoadedSegment,
        offset: u64,
        read_successor: impl Fn() -> Option<Successor>,
    ) -> Result<Option<DecodedRecord>, SegmentError> {
        // If the last record is unknown, any valid record continues the log.
        if let Some(header) = segment.verify_or_correct_record(offset)
            && (!self.knows_last_record() || self.is_continued_by(header))
        {
            return Ok(Some(segment.decode_record(offset, header)?));
        }
        Ok(self.decode_durable_damaged_record(segment, offset, read_successor))
    }

    /// Applies the gap that replaces the segment `segment_number`. The state record of the next segment supplies the lost state.
    pub(super) fn apply_gap(&mut self, segment_number: u64, gap: &Gap) {
        for partition in self.index.partitions().collect::<Vec<_>>() {
            self.apply_log_change(&LocatedChange::Changed(partition, &gap.change_for(partition)));
        }
        self.serial = UNKNOWN_SERIAL;
        self.full_segments.push_back(SegmentInfo::gap(segment_number, gap.highest_index));
    }

    /// Returns the record at `offset` if it continues the log and has a damaged payload.
    ///
    /// A torn write looks the same. Only a successor proves that the record was durable.
    fn decode_durable_damaged_record(
        &self,
        segment: &LoadedSegment,
        offset: u64,
        read_successor: impl Fn() -> Option<Successor>,
    ) -> Option<DecodedRecord> {
        let decoded = segment.decode_invalid_record(offset)?;
        if !self.is_continued_by(decoded.header) {
            return None;
        }
        let RecordHeader { body_length, serial, checksum, .. } = decoded.header;
        let is_next_record =
            |header: RecordHeader| header.serial == serial + 1 && header.previous_checksum == checksum;
        let proves_durability = |successor: Successor| match successor {
            Successor::Record(first_record) => is_next_record(first_record.header),
            Successor::Gap(gap) => offset < gap.previous_end,
        };
        let next_offset = offset + padded_record_bytes(body_length);
        let is_continued_in_segment = segment.intact_record_header(next_offset).is_some_and(is_next_record);
        let was_durable = is_continued_in_segment || read_successor().is_some_and(proves_durability);
        was_durable.then_some(decoded)
    }

    /// Applies what an unconfirmed record changes in partition logs, and adds its Raft state to `skipped`.
    fn apply_unconfirmed(
        &mut self,
        decoded: &DecodedRecord,
        skipped: &mut SkippedRaftState,
    ) -> Result<(), SegmentError> {
        for change in decoded.changes() {
            match &change {
                // The high watermarks of an unconfirmed record may be wrong.
                LocatedChange::Changed(_, What::Committed(_)) => {}
                LocatedChange::Appended(partition, batch) if !self.index.can_append(*partition, batch) => {
                    return Err(SegmentError::Damaged(
                        "a damaged record does not continue the log of a partition".to_owned(),
                    ));
                }
                LocatedChange::Appended(..) | LocatedChange::Moved(..) | LocatedChange::Changed(..) => {
                    self.apply_log_change(&change)
                }
            }
        }
        if let Record::Batch(write_batch) = &decoded.descriptor {
            skipped.has_hard_state |= write_batch.hard_state.is_some();
            skipped.has_entries |= write_batch.changes_entries();
            skipped.has_other_state |=
                write_batch.boot.is_some() || write_batch.standing.is_some() || write_batch.compact.is_some();
        }
        self.payload_bytes_since_snapshot += decoded.payload_bytes;
        self.serial = decoded.header.serial;
        self.checksum = decoded.header.checksum;
        Ok(())
    }

    /// Checks that the first record of the next segment replaces the state of Raft that was skipped.
    ///
    /// If entries were skipped, it also raises `required_snapshot_index`, so that a snapshot must cover them.
    fn supersede_skipped_state(
        &mut self,
        skipped: SkippedRaftState,
        successor: Option<Successor>,
    ) -> Result<(), SegmentError> {
        let next_record = match successor {
            // A snapshot covers the entries before a gap, and the segment after it has the state.
            Some(Successor::Gap(_)) => return Ok(()),
            Some(Successor::Record(first_record)) if self.is_continued_by(first_record.header) => {
                Some(first_record.descriptor)
            }
            Some(Successor::Record(_)) | None => None,
        };
        let Some(Record::State(state)) = next_record else {
            return Err(SegmentError::Damaged(
                "a damaged record contains Raft state that is still needed".to_owned(),
            ));
        };
        if skipped.has_entries {
            self.required_snapshot_index = self.required_snapshot_index.max(state.last_index.value());
        }
        Ok(())
    }

    /// Applies a confirmed record.
    fn apply_confirmed(&mut self, decoded: DecodedRecord) {
        for change in decoded.changes() {
            self.apply_log_change(&change);
            if let Some((partition, batch)) = change.batch() {
                let batch_offsets = batch.first..batch.end();
                if decoded.lacks_payload_of(batch) {
                    self.lost.insert(partition, batch_offsets);
                } else {
                    self.lost.remove(partition, batch_offsets);
                }
            }
        }
        self.payload_bytes_since_snapshot += decoded.payload_bytes;
        match decoded.descriptor {
            Record::State(state) => {
                if !self.knows_last_record() {
                    // The records before this one are gone, so the snapshot must cover their entries.
                    self.required_snapshot_index = state.last_index.value();
                    for bounds in &state.logs {
                        self.set_log_bounds(*bounds);
                    }
                }
                // A damaged record may have truncated the Raft log.
                let kept_count = self.entries.partition_point(|entry| entry.at.index <= state.last_index);
                self.entries.truncate(kept_count);
                // `self.index` tracks the bounds of the partition logs, so the state need not keep them.
                self.state = State { logs: Vec::new(), ..state.into_owned() };
            }
            Record::Batch(write_batch) => {
                self.state.apply(&write_batch);
                if write_batch.snapshot.is_some() || write_batch.compact.is_some() {
                    self.payload_bytes_since_snapshot = 0;
                }
                apply_to_raft_entries(&mut self.entries, write_batch);
            }
        }
        self.drop_compacted_entries();
        self.serial = decoded.header.serial;
        self.checksum = decoded.header.checksum;
    }

    /// Sets the bounds of a partition log from the state record that follows released segments.
    fn set_log_bounds(&mut self, bounds: LogBounds) {
        let LogBounds { partition, start, end, high_watermark } = bounds;
        self.index.set_bounds(bounds);
        if let Some(all_batches) = &mut self.all_batches {
            all_batches.set_offsets(partition, start..end, high_watermark);
        }
        self.summaries.apply_change(partition, &What::Trim(start));
    }

    /// Applies a change of a partition log to the index, and to either `all_batches` or `summaries`.
    fn apply_log_change(&mut self, change: &LocatedChange<'_>) {
        self.index.apply(change);
        if let Some(all_batches) = &mut self.all_batches {
            logs::apply_change(all_batches, change);
            return;
        }
        match change {
            LocatedChange::Appended(partition, batch) => self.summaries.add_batch(*partition, batch),
            LocatedChange::Moved(partition, batch) => {
                let high_watermark = self.index.high_watermark(*partition).unwrap_or_default();
                self.summaries.add_batch_with_watermark(*partition, batch, high_watermark);
                // A batch is moved to another segment whole, even if its first partition records were trimmed.
                if let Some(start) = self.index.log_start(*partition)
                    && batch.first < start
                {
                    self.summaries.apply_change(*partition, &What::Trim(start));
                }
            }
            LocatedChange::Changed(partition, operation) => {
                self.summaries.apply_change(*partition, operation)
            }
        }
    }

    /// Trims the summaries to the starts of their logs. A checkpoint from release 0.1.3 may include trimmed records.
    pub(super) fn trim_summaries(&mut self) {
        for bounds in self.index.all_log_bounds() {
            self.summaries.apply_change(bounds.partition, &What::Trim(bounds.start));
        }
    }

    fn drop_compacted_entries(&mut self) {
        let compacted_count =
            self.entries.partition_point(|entry| entry.at.index.value() <= self.state.snapshot_index());
        self.entries.drain(..compacted_count);
    }

    /// Returns whether the replay has summaries of partition logs. Without any, a checkpoint saves no time.
    pub(super) fn is_worth_a_checkpoint(&self) -> bool {
        self.all_batches.is_none() && self.index.has_logs()
    }

    /// Returns the lost partition records that are still a part of their logs.
    pub(super) fn lost_records(&self) -> impl Iterator<Item = LostRecords> {
        let no_lower_bound = None;
        let all_lost_ranges = self.lost.iter_from(no_lower_bound);
        all_lost_ranges.filter_map(|(partition, offsets)| self.locate_if_still_in_log(partition, offsets))
    }

    /// Finds the segment of lost records. Returns `None` if they have been trimmed or truncated since.
    fn locate_if_still_in_log(&self, partition: PartitionId, offsets: Range<Offset>) -> Option<LostRecords> {
        // An extent is a run of the partition's offsets in one segment.
        let extent = self.index.extents_from(partition, offsets.start).next()?;
        let is_still_in_log = extent.first < offsets.end;
        is_still_in_log.then_some(LostRecords { partition, offsets, segment: extent.segment })
    }

    /// Returns the segments in which damage was found.
    pub(super) fn damaged_segments(&self) -> impl Iterator<Item = u64> {
        self.lost_records()
            .map(|lost| lost.segment)
            .chain(self.first_unconfirmed_record.map(|location| location.segment))
    }

    /// Takes the logs, with all their batches or with summaries.
    pub(super) fn take_logs(&mut self) -> Logs<()> {
        if let Some(all_batches) = self.all_batches.take() {
            return all_batches;
        }
        let empty_logs = logs::empty_logs_with_bounds(&self.index.all_log_bounds());
        let replayed_summaries = core::mem::take(&mut self.summaries);
        // Each log's summary begins with only its bounds, and is then filled with the replayed batches.
        let mut log_summaries: Vec<Stored> = empty_logs.stored();
        for summary in &mut log_summaries {
            replayed_summaries.merge_runs_into(summary);
        }
        empty_logs.with_summaries(log_summaries)
    }
}

/// Applies the changes of a write batch to the entries of Raft.
pub(super) fn apply_to_raft_entries(entries: &mut Vec<Entry>, write_batch: StoredWriteBatch<'_>) {
    // An installed snapshot replaces the whole Raft log.
    if write_batch.snapshot.is_some() {
        entries.clear();
    }
    if let Some(first_entry) = write_batch.entries.first() {
        let kept_count = entries.partition_point(|entry| entry.at.index < first_entry.at.index);
        entries.truncate(kept_count);
        entries.extend(write_batch.entries.into_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, TopicId};
    use crate::base::time::WallSeconds;
    use crate::partition::log;

    #[test]
    fn trimmed_part_of_a_moved_batch_leaves_no_epoch_in_an_empty_log() {
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let [first, start, end] = [4, 6, 7].map(Offset::new);
        let records = logs::PayloadLocation::new(2, 0, 100);
        let epoch = LeaderEpoch::new(1);
        let time = WallSeconds(1);
        let moved = log::Entry { first, epoch, count: 3, stamp: None, time, length: 100, records };
        let mut replay = Replay::default();
        replay.set_log_bounds(LogBounds { partition, start, end, high_watermark: start });
        replay.apply_log_change(&LocatedChange::Moved(partition, moved));
        replay.apply_log_change(&LocatedChange::Changed(partition, &What::Truncate(start)));
        let found = replay.take_logs().stored().remove(0);
        assert_eq!((found.start, found.end, found.epochs.iter().next()), (start, start, None));
    }

    #[test]
    fn trimmed_records_in_a_checkpoint_leave_no_epoch_in_an_empty_log() {
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let [first, start] = [4, 6].map(Offset::new);
        let epoch = LeaderEpoch::new(1);
        let time = WallSeconds(1);
        let trimmed = log::Entry { first, epoch, count: 2, stamp: None, time, length: 100, records: () };
        let mut replay = Replay::default();
        replay.set_log_bounds(LogBounds { partition, start, end: start, high_watermark: start });
        replay.summaries.add_batch(partition, &trimmed);
        replay.trim_summaries();
        let found = replay.take_logs().stored().remove(0);
        assert_eq!(found.epochs.iter().next(), None);
    }
}
