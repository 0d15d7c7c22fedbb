//! Recovery of a segment log at startup: finds its end, and detects missing data.
//!
//! [`recover`] takes four steps. Only the last one changes the log; the first one may save a [checkpoint].
//!
//! 1. Replay the segments, from the checkpoint if possible. Each must continue its predecessor, and no valid record may
//!    follow the place at which the replay of a segment ends.
//! 2. Check that no segment is missing that the log still needs.
//! 3. Decide whether the node may start with the damaged payloads that the replay has met.
//! 4. Remove what a crash has left behind, and make the last segment durable. A new log gets its first segment.
//!
//! # Terms
//!
//! - A *record* is one write to a segment. It may contain Raft *entries*, and *batches* of partitions with their *payloads*.
//! - A record *continues* another one if it has the next serial number, and names the checksum of the other one.
//! - A *state record* begins each segment but the first, and holds all durable state except entries and batches.
//! - A record is *unconfirmed* if a payload in it is damaged, and no [seal](super::logs) (a checksum without the payloads)
//!   confirms the rest of it.
//! - A [*gap*](gap) is a small file that replaces a damaged segment, under the same number.
//! - [`Replay::index`] says which segments hold the batches of each partition. Any other *index* is that of a Raft entry.
//! - A segment is *released* when the log no longer needs it, and its file is recycled or removed.
//!
//! # Unsynced data
//!
//! The data that recovery reads is not necessarily on disk. The previous process may have been killed between a write
//! and its sync. After a failed sync, some Linux file systems also keep the pages in memory, mark them clean, and
//! report success for the next sync. Everything that may exist only in the page cache is therefore [written
//! again](rewrite_and_sync) before anything depends on it. That means all directory entries and the last record, because each
//! earlier record was synced before the next was written.
//!
//! After a failed sync, ext4 and XFS keep serving the new data until the pages are evicted, and Btrfs reverts to the
//! contents of the disk (Rebello et al., *Can Applications Recover from fsync Failures?*, USENIX ATC 2020). Rewriting
//! marks the pages dirty again, so the next sync is reliable on all three file systems. The store then syncs the data
//! directory and its ancestors on the same file system, because the directory itself may be new. A directory sync is
//! safe to repeat after a failure: the file system either keeps the names in its journal or becomes read-only.
//!
//! If any of these steps fails, the node does not start, and the next start tries again. The store is not quarantined,
//! so a failed sync loses no acknowledged data even in a one-node cluster.

use core::ops::Range;
use std::io;

use super::content::{LoadedSegment, has_later_record};
use super::current::{CurrentSegment, SegmentInfo};
use super::folder::{BoxedFile, DynFolder};
use super::format::Record;
use super::gap::{self, Gap};
use super::position_cache::scan_batch_positions;
use super::positions::BatchPositions;
use super::record::{SEGMENT_HEADER_BYTES, SegmentHeader, padded_record_bytes};
use super::replay::{RecordLocation, Replay, ReplayedSegment, Successor, apply_to_raft_entries};
use super::spares::{FIRST_SEGMENT_NUMBER, Spares, segment_name, segment_numbers};
use super::{checkpoint, verification};
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_usize;
use crate::partition::log::Logs;
use crate::raft::Entry;
use crate::storage::StorageError;

/// Offset of a segment's header in its file.
const SEGMENT_HEADER_OFFSET: u64 = 0;

/// Progress of reading the segment log at startup.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Progress {
    /// Number of segments read so far.
    pub read: usize,
    /// Total number of segments to read.
    pub segments: usize,
}

/// How much of a log is read.
pub(super) enum ReadScope<'a> {
    /// All segments. The result lists each batch of a partition, and any damage is an error.
    Everything,
    /// The segments after the checkpoint. The result has only a summary of each partition's batches.
    ///
    /// The callback receives the progress after each segment.
    SinceCheckpoint(&'a dyn Fn(Progress)),
}

/// Content of a directory with a segment log.
pub(super) struct RecoveredLog {
    /// Files for future segments.
    pub(super) spares: Spares,
    /// The segment to which the next record is written.
    pub(super) current_segment: CurrentSegment,
    /// Positions of the batches in the current segment.
    pub(super) batch_positions: BatchPositions,
    /// The state that the records of the log add up to.
    pub(super) replay: Replay,
    /// Number of corrections in the loaded segments, each of one byte. The files still have the wrong bytes.
    pub(super) corrected_bits: usize,
    /// The first damage to partition batches that the recovery has tolerated, if any.
    pub(super) tolerated_damage: Option<StorageError>,
}

/// Recovers the log in `folder`, or creates one whose first segment has `first_header` and a length of `segment_bytes`.
pub(super) fn recover(
    folder: &dyn DynFolder,
    first_header: SegmentHeader,
    segment_bytes: u64,
    scope: &ReadScope<'_>,
) -> Result<RecoveredLog, StorageError> {
    let directory_path = folder.place();
    let io_failure =
        |error: io::Error| StorageError::Failed { place: directory_path.clone(), reason: error.to_string() };
    let listing = DirectoryListing::list(folder).map_err(io_failure)?;
    let spares = Spares::find(folder, &listing.names).map_err(io_failure)?;

    // Step 1: replay the segments.
    let owner_hash = first_header.owner_hash;
    let reads_everything = matches!(scope, ReadScope::Everything);
    let mut replayed_log = replay_log(folder, owner_hash, &listing, scope, ReplayFrom::Checkpoint)?;
    // The previous process may have requested a verification of the whole log. The file with that request is named after the
    // last boot number in the log, which is known only now.
    let last_boot = replayed_log.replay.state.boot;
    let must_verify = !reads_everything && listing.contains(&verification::request_name(last_boot));
    if must_verify {
        replayed_log = replay_log(folder, owner_hash, &listing, scope, ReplayFrom::FirstSegment)?;
    }
    let ReplayedLog { mut replay, last_segment, corrected_bits } = replayed_log;
    mark_segments_replaced_by_gaps(&mut replay, &listing);

    // Step 2: check that nothing is missing.
    let first_damage = first_damage_error(&directory_path, &replay);
    if lacks_needed_data(&replay, &listing) {
        // If the replay has met a damaged record, the error names that record, which is more precise.
        return Err(first_damage.unwrap_or_else(|| missing_segment_error(&directory_path)));
    }

    // Step 3: reject or report damaged payloads.
    let rejects_damage = reads_everything || must_verify;
    if let Some(error) = &first_damage {
        if rejects_damage {
            return Err(error.clone());
        }
        tracing::error!("{error}; this node continues with its other data");
        metrics::counter!("rivven_damage_found_total").increment(1);
    }

    // Step 4: prepare the directory for writes.
    remove_leftovers(folder, &listing, &replay).map_err(io_failure)?;
    let current_segment = match &last_segment {
        Some(last_segment) => reopen_last_segment(folder, last_segment, &replay).map_err(io_failure)?,
        None => create_first_segment(folder, first_header, segment_bytes, &replay).map_err(io_failure)?,
    };

    // The batch positions of the last segment are needed only if a partition's log still has batches in it.
    let batch_positions = match last_segment {
        Some(last_segment) if replay.index.has_live_data(last_segment.info.number) => {
            scan_batch_positions(last_segment.content, last_segment.info.end)
        }
        Some(_) | None => BatchPositions::default(),
    };
    Ok(RecoveredLog {
        spares,
        current_segment,
        batch_positions,
        replay,
        corrected_bits,
        tolerated_damage: first_damage,
    })
}

/// The files that the directory had when the recovery began.
struct DirectoryListing {
    /// All names, in ascending order.
    names: Vec<String>,
    /// Numbers of the segments and gaps, in ascending order.
    segment_numbers: Vec<u64>,
}

impl DirectoryListing {
    fn list(folder: &dyn DynFolder) -> io::Result<DirectoryListing> {
        let mut names = folder.list()?;
        names.sort();
        let segment_numbers = segment_numbers(&names);
        Ok(DirectoryListing { names, segment_numbers })
    }

    fn contains(&self, name: &str) -> bool {
        self.names.binary_search_by(|listed_name| listed_name.as_str().cmp(name)).is_ok()
    }

    fn has_gap(&self, number: u64) -> bool {
        self.contains(&gap::file_name(number))
    }

    /// Returns whether there is a spare file or a snapshot, which shows that a log has existed here.
    fn has_spare_or_snapshot(&self) -> bool {
        self.names.iter().any(|name| name.starts_with("spare-") || name.starts_with("snapshot-"))
    }
}

/// Where a replay with [`ReadScope::SinceCheckpoint`] begins.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ReplayFrom {
    /// After the checkpoint, or at the first segment if there is no valid checkpoint.
    Checkpoint,
    FirstSegment,
}

/// The result of replaying a log to its end.
struct ReplayedLog {
    replay: Replay,
    /// `None` if the log has no segment.
    last_segment: Option<LastSegment>,
    /// See [`RecoveredLog::corrected_bits`].
    corrected_bits: usize,
}

/// The segment that was replayed last. It is not in [`Replay::full_segments`] until another one follows.
struct LastSegment {
    content: LoadedSegment,
    info: SegmentInfo,
    /// Offset at which its last record begins, or `None` if it has no record.
    last_record_offset: Option<u64>,
}

/// Replays a log to its end. [`ReadScope::Everything`] always begins at the first segment, and ignores `replay_from`.
fn replay_log(
    folder: &dyn DynFolder,
    owner_hash: u64,
    listing: &DirectoryListing,
    scope: &ReadScope<'_>,
    replay_from: ReplayFrom,
) -> Result<ReplayedLog, StorageError> {
    let mut reader = LogReader { folder, owner_hash, replay: Replay::default(), corrected_bits: 0 };
    match (scope, replay_from) {
        // With `all_batches` set, the replay collects each batch instead of a summary.
        (ReadScope::Everything, _) => reader.replay.all_batches = Some(Logs::default()),
        (ReadScope::SinceCheckpoint(_), ReplayFrom::Checkpoint) => {
            reader.resume_from_checkpoint(&listing.segment_numbers)?
        }
        (ReadScope::SinceCheckpoint(_), ReplayFrom::FirstSegment) => {}
    }
    // So far, the replay has only the segments that the checkpoint covers. They are the first ones in the directory.
    let checkpointed_count = reader.replay.full_segments.len();
    let last_segment = reader.replay_segments(&listing.segment_numbers[checkpointed_count..], scope)?;
    reader.check_gaps(last_segment.as_ref())?;
    Ok(ReplayedLog { replay: reader.replay, last_segment, corrected_bits: reader.corrected_bits })
}

/// Reads segments into a replay.
struct LogReader<'a> {
    folder: &'a dyn DynFolder,
    /// Hash of this node and its cluster, which each segment must have in its header.
    owner_hash: u64,
    replay: Replay,
    /// See [`RecoveredLog::corrected_bits`].
    corrected_bits: usize,
}

/// The result of reading the Raft entries of a segment that the checkpoint covers.
enum EntryScan {
    /// All entries were read, and a checksum confirms each record.
    Complete,
    /// All entries were read. The record at this offset is the first unconfirmed one, and changes no entries.
    CompleteWithDamage { offset: u64 },
    /// The header or the record at this offset is damaged, so the entries from there on are unknown.
    Incomplete { offset: u64 },
    /// A gap has replaced the segment since the checkpoint, so its entries are unknown.
    ReplacedByGap,
}

impl EntryScan {
    /// Returns whether some entries of the segment are unknown.
    fn has_lost_entries(&self) -> bool {
        match self {
            EntryScan::Complete | EntryScan::CompleteWithDamage { .. } => false,
            EntryScan::Incomplete { .. } | EntryScan::ReplacedByGap => true,
        }
    }

    /// Returns the offset of the damage in the segment, if the scan has met any.
    fn damage_offset(&self) -> Option<u64> {
        match self {
            EntryScan::Complete | EntryScan::ReplacedByGap => None,
            EntryScan::CompleteWithDamage { offset } | EntryScan::Incomplete { offset } => Some(*offset),
        }
    }
}

/// How a segment follows the previous one.
#[derive(Eq, PartialEq)]
enum Continuation {
    /// Its first record continues the last record of the previous segment.
    Linked,
    /// It was created, but the node crashed before it wrote the first record.
    Unused,
}

impl LogReader<'_> {
    /// Starts the replay from the checkpoint, if there is one.
    ///
    /// A checkpoint has no Raft entries. So the entries after the snapshot are read from the segments that the checkpoint covers.
    fn resume_from_checkpoint(&mut self, segment_numbers: &[u64]) -> Result<(), StorageError> {
        let Some(mut replay) = checkpoint::load(self.folder, self.owner_hash, segment_numbers) else {
            return Ok(());
        };
        let snapshot_index = replay.state.snapshot_index();
        let has_uncompacted_entries = |segment: &&SegmentInfo| segment.highest_index > snapshot_index;
        for segment in replay.full_segments.iter().filter(has_uncompacted_entries) {
            let scan = self.read_raft_entries(segment, &mut replay.entries)?;
            if scan.has_lost_entries() {
                // The loss is harmless only if a later snapshot covers these entries, which `lacks_needed_data` checks.
                replay.required_snapshot_index = replay.required_snapshot_index.max(segment.highest_index);
            }
            if replay.first_unconfirmed_record.is_none()
                && let Some(offset) = scan.damage_offset()
            {
                replay.first_unconfirmed_record = Some(RecordLocation { segment: segment.number, offset });
            }
        }
        // A record in a segment that was not read here may have truncated the Raft log.
        replay.entries.retain(|entry| entry.at.index <= replay.state.last_index);
        self.replay = replay;
        Ok(())
    }

    /// Applies a full segment's changes of the Raft log to `entries`. A `Record::Batch` is a write batch, not a partition's batch.
    fn read_raft_entries(
        &self,
        segment: &SegmentInfo,
        entries: &mut Vec<Entry>,
    ) -> Result<EntryScan, StorageError> {
        if self.load_gap(segment.number)?.is_some() {
            return Ok(EntryScan::ReplacedByGap);
        }
        let mut content = match self.load_with_bad_blocks_zeroed(segment.number) {
            Ok(content) => content,
            Err(StorageError::Damaged { .. }) => {
                return Ok(EntryScan::Incomplete { offset: SEGMENT_HEADER_OFFSET });
            }
            Err(error) => return Err(error),
        };
        let mut first_unconfirmed_offset = None;
        let mut offset = SEGMENT_HEADER_BYTES;
        while offset < segment.end {
            let Some(decoded) = content.decode_allowing_damaged_payloads(offset) else {
                return Ok(EntryScan::Incomplete { offset });
            };
            match decoded.descriptor {
                Record::Batch(write_batch) if decoded.is_descriptor_verified => {
                    apply_to_raft_entries(entries, write_batch)
                }
                // The changes of an unconfirmed record may be wrong, and the later ones build on them.
                Record::Batch(write_batch) if write_batch.changes_entries() => {
                    return Ok(EntryScan::Incomplete { offset });
                }
                // This record is unconfirmed too, but the entries do not depend on it.
                Record::Batch(_) => {
                    first_unconfirmed_offset.get_or_insert(offset);
                }
                // A state record has no entries.
                Record::State(_) => {}
            }
            offset += padded_record_bytes(decoded.header.body_length);
        }
        Ok(match first_unconfirmed_offset {
            Some(offset) => EntryScan::CompleteWithDamage { offset },
            None => EntryScan::Complete,
        })
    }

    /// Replays these segments and gaps. Returns the last segment, or `None` if the list is empty or ends with a gap.
    fn replay_segments(
        &mut self,
        segment_numbers: &[u64],
        scope: &ReadScope<'_>,
    ) -> Result<Option<LastSegment>, StorageError> {
        let mut last_segment: Option<LastSegment> = None;
        for (replayed_count, &number) in segment_numbers.iter().enumerate() {
            if let Some(gap) = self.load_gap(number)? {
                self.apply_gap(number, &gap, last_segment.take())?;
                continue;
            }

            let later_count = segment_numbers.len() - replayed_count - 1;
            let is_last = later_count == 0;
            // The log ends in the last segment, or in the one before if the last is unused. In these two, zeros in place of a
            // bad block could look like the end of the log, so such a block is an error.
            let may_contain_log_end = later_count <= 1;
            let mut content = if may_contain_log_end || matches!(scope, ReadScope::Everything) {
                self.load_segment(number)?
            } else {
                self.load_with_bad_blocks_zeroed(number)?
            };

            if let Some(previous) = last_segment.take() {
                self.replay.full_segments.push_back(previous.info);
                let continuation = self.check_continuation(&previous, &mut content, is_last)?;
                // The replay now covers all segments but the last, so this is the latest possible checkpoint.
                if is_last && continuation == Continuation::Linked {
                    self.save_checkpoint_if_due(replayed_count);
                }
            }

            let ReplayedSegment { info, last_record_offset } = self.replay_segment(&mut content)?;
            // The replay has stopped at `info.end`. A crash can tear only the last write, so a newer record beyond that offset
            // shows that the disk has lost synced data.
            if has_later_record(&content, info.end, self.replay.serial) {
                return Err(self.missing_record_error_at(number, info.end));
            }
            self.corrected_bits += content.corrections.len();
            last_segment = Some(LastSegment { content, info, last_record_offset });

            if let ReadScope::SinceCheckpoint(report_progress) = scope {
                report_progress(Progress { read: replayed_count + 1, segments: segment_numbers.len() });
            }
        }
        Ok(last_segment)
    }

    /// Saves a checkpoint if this start has replayed enough segments, so that the next start need not read them.
    fn save_checkpoint_if_due(&self, replayed_count: usize) {
        if replayed_count >= to_usize(checkpoint::INTERVAL_SEGMENTS_MIN)
            && self.replay.is_worth_a_checkpoint()
        {
            checkpoint::save(self.folder, &self.replay);
        }
    }

    /// Replays a segment up to the first offset without a record that continues the log.
    fn replay_segment(&mut self, content: &mut LoadedSegment) -> Result<ReplayedSegment, StorageError> {
        let number = content.segment_header.number;
        let read_successor = || Successor::read_after(self.folder, number, self.owner_hash);
        let replayed = self.replay.replay_segment(content, read_successor);
        replayed.map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    /// Checks that nothing is missing between the segment that was just replayed and the next one.
    fn check_continuation(
        &self,
        previous: &LastSegment,
        next: &mut LoadedSegment,
        next_is_last: bool,
    ) -> Result<Continuation, StorageError> {
        let SegmentInfo { number: previous_number, end: previous_end, .. } = previous.info;
        let missing_record_error = || self.missing_record_error_at(previous_number, previous_end);
        let first_record_header = next.verify_or_correct_record(SEGMENT_HEADER_BYTES);
        if next.segment_header.number != previous_number + 1 {
            return Err(missing_record_error());
        }
        if first_record_header.is_some_and(|header| self.replay.is_continued_by(header)) {
            return Ok(Continuation::Linked);
        }

        // The next segment does not continue the log, so it must be unused. Only the last segment can be.
        if !next_is_last {
            return Err(missing_record_error());
        }
        // Neither segment may have a record that is newer than the last replayed one. The old records of a recycled file do
        // not count, because their serial numbers are lower.
        let last_serial = self.replay.serial;
        if has_later_record(next, SEGMENT_HEADER_BYTES, last_serial)
            || has_later_record(&previous.content, previous_end, last_serial)
        {
            return Err(missing_record_error());
        }
        Ok(Continuation::Unused)
    }

    /// Applies the gap with this number.
    ///
    /// If a segment was replayed just before, it must have the preceding number, and end at the offset that the gap has stored.
    fn apply_gap(
        &mut self,
        number: u64,
        gap: &Gap,
        previous: Option<LastSegment>,
    ) -> Result<(), StorageError> {
        if let Some(previous) = previous {
            if previous.info.number + 1 != number || previous.info.end != gap.previous_end {
                return Err(self.missing_record_error_at(previous.info.number, previous.info.end));
            }
            self.replay.full_segments.push_back(previous.info);
        }
        self.replay.apply_gap(number, gap);
        Ok(())
    }

    /// Checks that each gap has a direct successor (a segment or another gap), and that a record follows the last gap.
    fn check_gaps(&self, last_segment: Option<&LastSegment>) -> Result<(), StorageError> {
        // A gap makes the replay forget its last record. If the replay knows one again, a state record has followed the gap.
        let has_record_after_gaps = self.replay.knows_last_record();
        for (position, segment) in self.replay.full_segments.iter().enumerate() {
            if !segment.is_replaced_by_gap() {
                continue;
            }
            let successor_number = if let Some(next_segment) = self.replay.full_segments.get(position + 1) {
                Some(next_segment.number)
            } else if has_record_after_gaps && let Some(last_segment) = last_segment {
                Some(last_segment.info.number)
            } else {
                None
            };
            if successor_number != Some(segment.number + 1) {
                return Err(self.missing_record_error_at(segment.number + 1, SEGMENT_HEADER_BYTES));
            }
        }
        Ok(())
    }

    /// Reads the gap with this number, or returns `None` if there is no such gap.
    fn load_gap(&self, number: u64) -> Result<Option<Gap>, StorageError> {
        Gap::load(self.folder, number, self.owner_hash)
            .map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    /// Reads a segment. A block that the disk cannot read is an error.
    fn load_segment(&self, number: u64) -> Result<LoadedSegment, StorageError> {
        LoadedSegment::load(self.folder, number, self.owner_hash)
            .map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    /// Reads a segment, with zeros in place of the blocks that the disk cannot read.
    fn load_with_bad_blocks_zeroed(&self, number: u64) -> Result<LoadedSegment, StorageError> {
        LoadedSegment::load_with_bad_blocks_zeroed(self.folder, number, self.owner_hash)
            .map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    /// Returns the error for a record that is missing or damaged at this offset of a segment.
    fn missing_record_error_at(&self, segment: u64, offset: u64) -> StorageError {
        damaged_record_error(&self.folder.place(), RecordLocation { segment, offset })
    }
}

/// Marks the segments that gaps have replaced since the checkpoint.
fn mark_segments_replaced_by_gaps(replay: &mut Replay, listing: &DirectoryListing) {
    for segment in &mut replay.full_segments {
        if listing.has_gap(segment.number) {
            *segment = SegmentInfo::gap(segment.number, segment.highest_index);
        }
    }
}

/// Describes the damage that a replay has tolerated: its first unconfirmed record, or else the first lost batch of a partition.
fn first_damage_error(place: &str, replay: &Replay) -> Option<StorageError> {
    if let Some(location) = replay.first_unconfirmed_record {
        return Some(damaged_record_error(place, location));
    }
    let first_loss = replay.lost_records().next()?;
    Some(lost_records_error(place.to_owned(), first_loss.partition, first_loss.offsets))
}

/// Returns whether the log refers to data that none of its segments has.
fn lacks_needed_data(replay: &Replay, listing: &DirectoryListing) -> bool {
    let oldest_number = listing.segment_numbers.first().copied();
    let lacks_state = match oldest_number {
        // A segment is released only after a later one has a state record. So if the first segment is gone, the replay must
        // have read a record.
        Some(oldest_number) => oldest_number > FIRST_SEGMENT_NUMBER && !replay.knows_last_record(),
        // A directory without segments is a new log, unless it has other files of a log.
        None => listing.has_spare_or_snapshot(),
    };
    // Raft entries that are gone must be covered by the snapshot.
    let lacks_entries = replay.state.snapshot_index() < replay.required_snapshot_index;
    // The remaining segments must have every batch of each partition's log, and a gap has no batches.
    let lacks_batches = !replay.index.is_complete_from(oldest_number.unwrap_or(FIRST_SEGMENT_NUMBER));
    let expects_batches_in_gap = replay
        .full_segments
        .iter()
        .any(|segment| replay.index.has_live_data(segment.number) && listing.has_gap(segment.number));
    lacks_state || lacks_entries || lacks_batches || expects_batches_in_gap
}

/// Removes requests for a verification, and quarantines the segments that a crash has left beside their gaps.
fn remove_leftovers(folder: &dyn DynFolder, listing: &DirectoryListing, replay: &Replay) -> io::Result<()> {
    for request in listing.names.iter().filter(|name| verification::is_request(name)) {
        // A request that cannot be removed is harmless, because the next start has another boot number.
        let _ = folder.remove(request);
    }
    for segment in &replay.full_segments {
        if segment.is_replaced_by_gap() && listing.contains(&segment_name(segment.number)) {
            match gap::quarantine(folder, segment.number) {
                Ok(()) => {}
                // On a read-only file system, all of these files stay in place.
                Err(error) if is_read_only(&error) => break,
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// Opens the last segment for further records, and makes its existing records durable.
fn reopen_last_segment(
    folder: &dyn DynFolder,
    last_segment: &LastSegment,
    replay: &Replay,
) -> io::Result<CurrentSegment> {
    let SegmentInfo { number, length, written_bytes, end, highest_index } = last_segment.info;
    let mut file = folder.open(&segment_name(number))?;
    match rewrite_and_sync(folder, &mut file, last_segment) {
        Ok(()) => {}
        // On a read-only file system, the process only reads the log, and acknowledges nothing.
        Err(error) if is_read_only(&error) => {}
        Err(error) => return Err(error),
    }
    Ok(CurrentSegment {
        file,
        header: last_segment.content.segment_header,
        length,
        // `written_bytes` is the length of the records after the state record.
        records_start: end - written_bytes,
        end,
        last_serial: replay.serial,
        last_checksum: replay.checksum,
        highest_raft_index: highest_index,
    })
}

/// Repeats the last write to the segment. Then syncs the file, its directory, and the ancestors of that directory.
fn rewrite_and_sync(
    folder: &dyn DynFolder,
    file: &mut BoxedFile,
    last_segment: &LastSegment,
) -> io::Result<()> {
    // In a segment without a record, the last write was the header.
    let start = last_segment.last_record_offset.unwrap_or(SEGMENT_HEADER_OFFSET);
    // `info.end` includes the padding of that write, which a truncated file may lack.
    let end = last_segment.info.end.min(last_segment.content.length());
    file.write(start, &last_segment.content.bytes[to_usize(start)..to_usize(end)])?;
    file.sync()?;
    folder.sync()?;
    // The name of the directory is an entry in its parent.
    folder.sync_name()
}

/// Creates the first segment of a new log, and makes the name of the directory durable.
fn create_first_segment(
    folder: &dyn DynFolder,
    first_header: SegmentHeader,
    segment_bytes: u64,
    replay: &Replay,
) -> io::Result<CurrentSegment> {
    let spare_file = None;
    let current_segment = CurrentSegment::create(
        folder,
        first_header,
        segment_bytes,
        spare_file,
        replay.serial,
        replay.checksum,
    )?;
    folder.sync_name()?;
    Ok(current_segment)
}

fn is_read_only(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

fn missing_segment_error(place: &str) -> StorageError {
    let record = "the first segment".to_owned();
    let reason = "a log file that is still needed is missing or damaged".to_owned();
    StorageError::Damaged { place: place.to_owned(), record, reason }
}

fn damaged_record_error(place: &str, location: RecordLocation) -> StorageError {
    let record = format!("{} at byte {}", segment_name(location.segment), location.offset);
    let reason = "the record there is missing or damaged, but later records exist".to_owned();
    StorageError::Damaged { place: place.to_owned(), record, reason }
}

/// Returns the error for the records of a partition at these offsets, which the disk has lost.
pub(super) fn lost_records_error(
    place: String,
    partition: PartitionId,
    offsets: Range<Offset>,
) -> StorageError {
    let Range { start, end } = offsets;
    let record =
        format!("the batch at {start} of partition {} of topic {}", partition.number, partition.topic);
    let reason = format!("its checksum does not match; the log goes on at offset {end}");
    StorageError::Damaged { place, record, reason }
}
