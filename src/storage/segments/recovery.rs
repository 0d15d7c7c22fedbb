//! Recovery of a segment log at startup: finds its end, and detects missing data.
//!
//! [`recover`] takes four steps. Only the last one changes the log.
//!
//! 1. Replay the segments, from the checkpoint if possible. Each must continue its predecessor, and no valid record may
//!    follow the place at which the replay of a segment ends.
//! 2. Check that no segment is missing that the log still needs.
//! 3. Decide whether the node may start with the damaged payloads that the replay has passed.
//! 4. Remove what a crash has left behind, and make the last segment durable. A new log gets its first segment.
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
use super::current::{CurrentSegment, FullSegment};
use super::folder::{AnyFolder, File};
use super::format::Record;
use super::gap::{self, Gap};
use super::position_cache::scan_content;
use super::positions::BatchPositions;
use super::record::{SEGMENT_HEADER_BYTES, Segment, record_bytes};
use super::replay::{RecordLocation, Replay, ReplayedSegment, Successor, change_entries};
use super::spares::{Spares, segment_name, segment_numbers};
use super::{checkpoint, verification};
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_usize;
use crate::partition::log::Logs;
use crate::raft::Entry;
use crate::storage::StorageError;

/// Progress of reading the segment log at startup.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Progress {
    /// Number of segments read so far.
    pub read: usize,
    /// Total number of segments to read.
    pub segments: usize,
}

/// How much of a log is read.
pub(super) enum Scope<'a> {
    /// All segments. Each batch is listed, and any damage is an error.
    Everything,
    /// The segments after the checkpoint, with a report after each. Batches are summarized.
    SinceCheckpoint(&'a dyn Fn(Progress)),
}

/// Content of a directory with a segment log.
pub(super) struct RecoveredLog {
    pub(super) spares: Spares,
    pub(super) current: CurrentSegment,
    /// Positions of the batches in the current segment.
    pub(super) positions: BatchPositions,
    pub(super) replay: Replay,
    pub(super) corrected_bits: usize,
    /// Damage in records of partitions, with which the node continues.
    pub(super) damage: Option<StorageError>,
}

/// Recovers the log in `folder`, or creates one that begins with the segment `first`.
pub(super) fn recover(
    folder: &dyn AnyFolder,
    first: Segment,
    segment_bytes: u64,
    scope: &Scope<'_>,
) -> Result<RecoveredLog, StorageError> {
    let place = folder.place();
    let failed = |error: io::Error| StorageError::Failed { place: place.clone(), reason: error.to_string() };
    let files = Files::list(folder).map_err(failed)?;
    let spares = Spares::find(folder, &files.names).map_err(failed)?;

    // Step 1: replay the segments.
    let mut log = replay_log(folder, first.owner, &files, scope, ReplayFrom::Checkpoint)?;
    let mut rejects_damage = matches!(scope, Scope::Everything);
    // Only the end of the log shows whether a request for a verification is still valid.
    if !rejects_damage && files.contains(&verification::name(log.replay.state.boot)) {
        log = replay_log(folder, first.owner, &files, scope, ReplayFrom::FirstSegment)?;
        rejects_damage = true;
    }
    let ReplayedLog { mut replay, last, corrected_bits } = log;
    mark_gaps(&mut replay, &files);

    // Step 2: check that nothing is missing. A damaged record is the more precise explanation.
    let damage = payload_damage(&place, &replay);
    if lacks_needed_segment(&replay, &files, first.number) {
        return Err(damage.unwrap_or_else(|| missing_segment_error(&place)));
    }

    // Step 3: reject or report damaged payloads.
    if let Some(error) = &damage {
        if rejects_damage {
            return Err(error.clone());
        }
        tracing::error!("{error}; this node continues with its other data");
        metrics::counter!("rivven_damage_found_total").increment(1);
    }

    // Step 4: prepare the directory for writes.
    remove_leftovers(folder, &files, &replay).map_err(failed)?;
    let current = match &last {
        Some(last) => reopen_last_segment(folder, last, &replay).map_err(failed)?,
        None => create_first_segment(folder, first, segment_bytes, &replay).map_err(failed)?,
    };

    let positions = match last {
        Some(last) if replay.index.is_in_use(last.full.number) => scan_content(last.content, last.full.end),
        Some(_) | None => BatchPositions::default(),
    };
    Ok(RecoveredLog { spares, current, positions, replay, corrected_bits, damage })
}

/// The files that the directory had when the recovery began.
struct Files {
    /// All names, in ascending order.
    names: Vec<String>,
    /// Numbers of the segments and gaps, in ascending order.
    segments: Vec<u64>,
}

impl Files {
    fn list(folder: &dyn AnyFolder) -> io::Result<Files> {
        let mut names = folder.list()?;
        names.sort();
        let segments = segment_numbers(&names);
        Ok(Files { names, segments })
    }

    fn contains(&self, name: &str) -> bool {
        self.names.binary_search_by(|other| other.as_str().cmp(name)).is_ok()
    }

    fn has_gap(&self, number: u64) -> bool {
        self.contains(&gap::name(number))
    }

    /// Returns whether there is a spare file or a snapshot, which shows that a log has existed here.
    fn has_traces_of_log(&self) -> bool {
        self.names.iter().any(|name| name.starts_with("spare-") || name.starts_with("snapshot-"))
    }
}

/// Where a replay with [`Scope::SinceCheckpoint`] begins.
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
    last: Option<LastSegment>,
    corrected_bits: usize,
}

/// The segment that was replayed last. It is not in [`Replay::full`] until another one follows.
struct LastSegment {
    content: LoadedSegment,
    full: FullSegment,
    /// `None` if it has no record.
    last_record_offset: Option<u64>,
}

/// Replays a log to its end.
fn replay_log(
    folder: &dyn AnyFolder,
    owner: u64,
    files: &Files,
    scope: &Scope<'_>,
    from: ReplayFrom,
) -> Result<ReplayedLog, StorageError> {
    let mut reader = Reader { folder, owner, replay: Replay::default(), corrected_bits: 0 };
    match scope {
        Scope::Everything => reader.replay.batch_list = Some(Logs::default()),
        Scope::SinceCheckpoint(_) if from == ReplayFrom::Checkpoint => reader.resume(&files.segments)?,
        Scope::SinceCheckpoint(_) => {}
    }
    let covered_by_checkpoint = reader.replay.full.len();
    let last = reader.replay_segments(&files.segments[covered_by_checkpoint..], scope)?;
    reader.check_gaps(last.as_ref())?;
    Ok(ReplayedLog { replay: reader.replay, last, corrected_bits: reader.corrected_bits })
}

/// Reads segments into a replay.
struct Reader<'a> {
    folder: &'a dyn AnyFolder,
    owner: u64,
    replay: Replay,
    corrected_bits: usize,
}

/// The result of reading the Raft entries of a segment that the checkpoint covers.
enum EntryScan {
    /// All entries were read, and all records are confirmed.
    Complete,
    /// All entries were read. The record at this offset is the first unconfirmed one, and changes no entries.
    CompleteWithDamage { offset: u64 },
    /// The header or the record at this offset is damaged, so the entries from there on are unknown.
    Incomplete { offset: u64 },
    /// A gap has replaced the segment since the checkpoint, so its entries are unknown.
    ReplacedByGap,
}

/// How a segment follows the previous one.
#[derive(Eq, PartialEq)]
enum Continuation {
    /// Its first record continues the last record of the previous segment.
    Continues,
    /// It was created, but the node crashed before it wrote the first record.
    Unused,
}

impl Reader<'_> {
    /// Begins at the checkpoint, if there is one. That has no Raft entries, so they are read from the segments.
    fn resume(&mut self, numbers: &[u64]) -> Result<(), StorageError> {
        let Some(mut replay) = checkpoint::load(self.folder, self.owner, numbers) else { return Ok(()) };
        let snapshot_index = replay.state.snapshot_index();
        for full in replay.full.iter().filter(|full| full.highest_index > snapshot_index) {
            let scan = self.read_entries(full, &mut replay.entries)?;
            if let EntryScan::Incomplete { .. } | EntryScan::ReplacedByGap = scan {
                // A snapshot after the checkpoint may have replaced these entries.
                replay.snapshot_index_min = replay.snapshot_index_min.max(full.highest_index);
            }
            if let EntryScan::CompleteWithDamage { offset } | EntryScan::Incomplete { offset } = scan {
                replay.damaged.get_or_insert(RecordLocation { segment: full.number, offset });
            }
        }
        // A segment that was left out may have truncated the log.
        replay.entries.retain(|entry| entry.at.index <= replay.state.last);
        self.replay = replay;
        Ok(())
    }

    /// Applies the records of a full segment to the Raft entries.
    fn read_entries(&self, full: &FullSegment, entries: &mut Vec<Entry>) -> Result<EntryScan, StorageError> {
        if self.load_gap(full.number)?.is_some() {
            return Ok(EntryScan::ReplacedByGap);
        }
        let mut content = match self.load_zeroing_lost(full.number) {
            Ok(content) => content,
            Err(StorageError::Damaged { .. }) => return Ok(EntryScan::Incomplete { offset: 0 }),
            Err(error) => return Err(error),
        };
        let mut first_unconfirmed = None;
        let mut offset = SEGMENT_HEADER_BYTES;
        while offset < full.end {
            let Some(decoded) = content.decode_despite_damaged_payload(offset) else {
                return Ok(EntryScan::Incomplete { offset });
            };
            match decoded.record {
                Record::Batch(change) if decoded.is_confirmed => change_entries(entries, change),
                Record::Batch(change) if change.changes_entries() => {
                    return Ok(EntryScan::Incomplete { offset });
                }
                Record::Batch(_) => first_unconfirmed = first_unconfirmed.or(Some(offset)),
                Record::State(_) => {}
            }
            offset += record_bytes(decoded.header.length);
        }
        Ok(match first_unconfirmed {
            Some(offset) => EntryScan::CompleteWithDamage { offset },
            None => EntryScan::Complete,
        })
    }

    /// Replays these segments and gaps. Returns the last one, unless that is a gap.
    fn replay_segments(
        &mut self,
        numbers: &[u64],
        scope: &Scope<'_>,
    ) -> Result<Option<LastSegment>, StorageError> {
        let mut last: Option<LastSegment> = None;
        for (position, &number) in numbers.iter().enumerate() {
            if let Some(gap) = self.load_gap(number)? {
                self.apply_gap(number, &gap, last.take())?;
                continue;
            }

            let is_last = position + 1 == numbers.len();
            // In the last two segments, zeros in place of a lost sector could look like the end of the log.
            let is_near_end = position + 2 >= numbers.len();
            let mut content = if is_near_end || matches!(scope, Scope::Everything) {
                self.load(number)?
            } else {
                self.load_zeroing_lost(number)?
            };

            if let Some(previous) = last.take() {
                self.replay.full.push_back(previous.full);
                let continuation = self.check_continuation(&previous, &mut content, is_last)?;
                // A checkpoint spares the next start the segments before the last one.
                let is_checkpoint_due = is_last && position >= to_usize(checkpoint::INTERVAL_MIN);
                if continuation == Continuation::Continues
                    && is_checkpoint_due
                    && self.replay.is_worth_saving()
                {
                    checkpoint::save(self.folder, &self.replay);
                }
            }

            let ReplayedSegment { full, last_record_offset } = self.replay_segment(&mut content)?;
            // A torn write is the last one. So a later record shows that the disk has lost synced data.
            if has_later_record(&content, full.end, self.replay.serial) {
                return Err(self.damaged_at(number, full.end));
            }
            self.corrected_bits += content.corrections.len();
            last = Some(LastSegment { content, full, last_record_offset });

            if let Scope::SinceCheckpoint(report) = scope {
                report(Progress { read: position + 1, segments: numbers.len() });
            }
        }
        Ok(last)
    }

    fn replay_segment(&mut self, content: &mut LoadedSegment) -> Result<ReplayedSegment, StorageError> {
        let number = content.segment.number;
        let successor = || Successor::after(self.folder, number, self.owner);
        let replayed = self.replay.replay_segment(content, successor);
        replayed.map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    /// Checks that nothing is missing between the segment that was just replayed and the next one.
    fn check_continuation(
        &self,
        previous: &LastSegment,
        next: &mut LoadedSegment,
        is_last: bool,
    ) -> Result<Continuation, StorageError> {
        let FullSegment { number, end, .. } = previous.full;
        let first_record = next.record(SEGMENT_HEADER_BYTES);
        if next.segment.number != number + 1 {
            return Err(self.damaged_at(number, end));
        }
        if first_record.is_some_and(|header| self.replay.continues_with(header)) {
            return Ok(Continuation::Continues);
        }
        // A recycled file still has its old records, but their serial numbers are lower.
        let serial = self.replay.serial;
        let is_unused = is_last && !has_later_record(next, SEGMENT_HEADER_BYTES, serial);
        if !is_unused || has_later_record(&previous.content, end, serial) {
            return Err(self.damaged_at(number, end));
        }
        Ok(Continuation::Unused)
    }

    /// Applies a gap. If a segment was replayed just before, it must end where the gap says.
    fn apply_gap(
        &mut self,
        number: u64,
        gap: &Gap,
        previous: Option<LastSegment>,
    ) -> Result<(), StorageError> {
        if let Some(LastSegment { full, .. }) = previous {
            if full.number + 1 != number || full.end != gap.previous_end {
                return Err(self.damaged_at(full.number, full.end));
            }
            self.replay.full.push_back(full);
        }
        self.replay.apply_gap(number, gap);
        Ok(())
    }

    /// Checks that each gap has its successor, and that a state has followed the last one.
    fn check_gaps(&self, last: Option<&LastSegment>) -> Result<(), StorageError> {
        for (position, full) in self.replay.full.iter().enumerate() {
            if !full.is_gap() {
                continue;
            }
            let successor = match self.replay.full.get(position + 1) {
                Some(next) => Some(next.number),
                None if self.replay.has_last_record() => last.map(|last| last.full.number),
                None => None,
            };
            if successor != Some(full.number + 1) {
                return Err(self.damaged_at(full.number + 1, SEGMENT_HEADER_BYTES));
            }
        }
        Ok(())
    }

    fn load_gap(&self, number: u64) -> Result<Option<Gap>, StorageError> {
        Gap::load(self.folder, "", number, self.owner)
            .map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    fn load(&self, number: u64) -> Result<LoadedSegment, StorageError> {
        LoadedSegment::load(self.folder, number, self.owner)
            .map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    fn load_zeroing_lost(&self, number: u64) -> Result<LoadedSegment, StorageError> {
        LoadedSegment::load_zeroing_lost(self.folder, &segment_name(number), number, self.owner)
            .map_err(|error| error.into_storage_error(&self.folder.place(), number))
    }

    fn damaged_at(&self, segment: u64, offset: u64) -> StorageError {
        damaged_record_error(&self.folder.place(), RecordLocation { segment, offset })
    }
}

/// Marks the segments that gaps have replaced since the checkpoint.
fn mark_gaps(replay: &mut Replay, files: &Files) {
    for full in &mut replay.full {
        if files.has_gap(full.number) {
            *full = FullSegment::gap(full.number, full.highest_index);
        }
    }
}

/// Describes the first damage in records of partitions that a replay has passed.
fn payload_damage(place: &str, replay: &Replay) -> Option<StorageError> {
    if let Some(location) = replay.damaged {
        return Some(damaged_record_error(place, location));
    }
    let lost = replay.lost().next()?;
    Some(lost_records_error(place.to_owned(), lost.partition, lost.offsets))
}

/// Returns whether the log refers to data that none of its segments has. A new log begins with `first_number`.
fn lacks_needed_segment(replay: &Replay, files: &Files, first_number: u64) -> bool {
    let oldest = files.segments.first().copied();
    let lacks_all_records = match oldest {
        // A segment is released only after a later one has a record.
        Some(oldest) => oldest > first_number && !replay.has_last_record(),
        None => files.has_traces_of_log(),
    };
    let lacks_entries = replay.state.snapshot_index() < replay.snapshot_index_min;
    let lacks_batches = !replay.index.is_complete_from(oldest.unwrap_or_default());
    let expects_batches_in_gap =
        replay.full.iter().any(|full| replay.index.is_in_use(full.number) && files.has_gap(full.number));
    lacks_all_records || lacks_entries || lacks_batches || expects_batches_in_gap
}

/// Removes requests for a verification, and quarantines the segments that a crash has left beside their gaps.
fn remove_leftovers(folder: &dyn AnyFolder, files: &Files, replay: &Replay) -> io::Result<()> {
    for request in files.names.iter().filter(|name| verification::is_request(name)) {
        // A request that stays is void after this boot.
        let _ = folder.remove(request);
    }
    for full in &replay.full {
        if full.is_gap() && files.contains(&segment_name(full.number)) {
            match gap::quarantine(folder, full.number) {
                Ok(()) => {}
                Err(error) if is_read_only(&error) => break,
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// Opens the last segment for further records, and makes what it has durable.
fn reopen_last_segment(
    folder: &dyn AnyFolder,
    last: &LastSegment,
    replay: &Replay,
) -> io::Result<CurrentSegment> {
    let FullSegment { number, length, written_bytes, end, highest_index } = last.full;
    let mut file = folder.open(&segment_name(number))?;
    match rewrite_and_sync(folder, &mut file, last) {
        Ok(()) => {}
        // A reader on a read-only file system changes nothing and acknowledges nothing.
        Err(error) if is_read_only(&error) => {}
        Err(error) => return Err(error),
    }
    Ok(CurrentSegment {
        file,
        segment: last.content.segment,
        length,
        records_start: end - written_bytes,
        end,
        serial: replay.serial,
        checksum: replay.checksum,
        highest_index,
    })
}

/// Repeats the last write to the segment, and syncs the file and all file names.
fn rewrite_and_sync(folder: &dyn AnyFolder, file: &mut File, last: &LastSegment) -> io::Result<()> {
    // In a segment without a record, the last write was the header.
    let start = last.last_record_offset.unwrap_or(0);
    let end = last.full.end.min(last.content.length());
    file.write(start, &last.content.bytes[to_usize(start)..to_usize(end)])?;
    file.sync()?;
    folder.sync()?;
    folder.sync_name()
}

/// Creates the first segment of a new log, and makes the name of the directory durable.
fn create_first_segment(
    folder: &dyn AnyFolder,
    first: Segment,
    segment_bytes: u64,
    replay: &Replay,
) -> io::Result<CurrentSegment> {
    let current = CurrentSegment::start(folder, first, segment_bytes, None, replay.serial, replay.checksum)?;
    folder.sync_name()?;
    Ok(current)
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

/// Returns the error for records that the disk has lost.
pub(super) fn lost_records_error(
    place: String,
    partition: PartitionId,
    Range { start, end }: Range<Offset>,
) -> StorageError {
    let record =
        format!("the batch at {start} of partition {} of topic {}", partition.number, partition.topic);
    let reason = format!("its checksum does not match; the log goes on at offset {end}");
    StorageError::Damaged { place, record, reason }
}
