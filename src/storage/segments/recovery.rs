//! Recovery of a segment log at startup: finds its end, and detects missing data.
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
use super::replay::{Replay, ReplayedSegment, Successor, change_entries};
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

/// Reads the log in `folder`, or creates one that begins with the segment `first`.
pub(super) fn read(
    folder: &dyn AnyFolder,
    first: Segment,
    segment_bytes: u64,
    scope: &Scope<'_>,
) -> Result<RecoveredLog, StorageError> {
    let place = folder.place();
    let failed = |error: io::Error| StorageError::Failed { place: place.clone(), reason: error.to_string() };
    let mut names = folder.list().map_err(failed)?;
    names.sort();
    let spares = Spares::find(folder, &names).map_err(failed)?;
    let numbers = segment_numbers(&names);
    let replay_from = |checkpoint: bool| {
        let mut reader = Reader { folder, owner: first.owner, replay: Replay::default(), corrected_bits: 0 };
        match scope {
            Scope::Everything => reader.replay.batch_list = Some(Logs::default()),
            Scope::SinceCheckpoint(_) if checkpoint => reader.resume(&numbers)?,
            Scope::SinceCheckpoint(_) => {}
        }
        let last = reader.read(&numbers[reader.replay.full.len()..], scope)?;
        Ok::<_, StorageError>((reader, last))
    };
    // Only the end of the log shows whether a request for a verification is still valid.
    let resumed = replay_from(true)?;
    let is_complete = matches!(scope, Scope::Everything);
    let is_requested = !is_complete && names.contains(&verification::name(resumed.0.replay.state.boot));
    let (Reader { mut replay, corrected_bits, .. }, last) =
        if is_requested { replay_from(false)? } else { resumed };
    let has_used_gap = note_gaps(&mut replay, &names);
    let damage = payload_damage(&place, &replay);
    let is_emptied = match numbers.first() {
        // A segment is released only after a later one has a record.
        Some(oldest) => *oldest > first.number && replay.serial == 0,
        None => names.iter().any(|name| is_of_log(name)),
    };
    let is_partial = !replay.index.is_complete_from(numbers.first().copied().unwrap_or_default());
    if replay.state.snapshot_index() < replay.snapshot_index_min || is_emptied || is_partial || has_used_gap {
        let reason = "a log file that is still needed is missing or damaged".to_owned();
        let record = "the first segment".to_owned();
        return Err(damage.unwrap_or(StorageError::Damaged { place, record, reason }));
    }
    match damage {
        Some(error) if is_complete || is_requested => return Err(error),
        Some(ref error) => {
            tracing::error!("{error}; this node continues with its other data");
            metrics::counter!("rivven_damage_found_total").increment(1);
        }
        None => {}
    }
    remove_leftovers(folder, &names, &replay).map_err(failed)?;
    let serial = replay.serial;
    let checksum = replay.checksum;
    let current = match &last {
        &Some((LoadedSegment { segment, ref bytes, .. }, ReplayedSegment { full, last_record_offset })) => {
            let FullSegment { length, written_bytes: written, end, highest_index, .. } = full;
            let mut file = folder.open(&segment_name(segment.number)).map_err(failed)?;
            match rewrite_and_sync(
                folder,
                &mut file,
                last_record_offset,
                &bytes[..to_usize(end).min(bytes.len())],
            ) {
                // A reader on a read-only file system changes nothing and acknowledges nothing.
                Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
                settled => settled.map_err(failed)?,
            }
            CurrentSegment {
                file,
                segment,
                length,
                records_start: end - written,
                end,
                serial,
                checksum,
                highest_index,
            }
        }
        None => {
            let began = CurrentSegment::start(folder, first, segment_bytes, None, serial, checksum);
            began.and_then(|current| folder.sync_name().map(|()| current)).map_err(failed)?
        }
    };
    let positions = match last {
        Some((content, _)) if replay.index.is_in_use(current.segment.number) => {
            scan_content(content, current.end)
        }
        Some(_) | None => BatchPositions::default(),
    };
    Ok(RecoveredLog { spares, current, positions, replay, corrected_bits, damage })
}

/// Marks the segments that gaps have replaced since the checkpoint. Returns whether a batch is still expected in one.
fn note_gaps(replay: &mut Replay, names: &[String]) -> bool {
    let mut is_used = false;
    for full in replay.full.iter_mut().filter(|full| names.binary_search(&gap::name(full.number)).is_ok()) {
        *full = FullSegment::gap(full.number, full.highest_index);
        is_used |= replay.index.is_in_use(full.number);
    }
    is_used
}

/// Removes requests for a verification, and the segments that a crash has left beside their gaps.
fn remove_leftovers(folder: &dyn AnyFolder, names: &[String], replay: &Replay) -> io::Result<()> {
    for request in names.iter().filter(|name| verification::is_request(name)) {
        // A request that stays is void after this boot.
        let _ = folder.remove(request);
    }
    let is_left =
        |full: &&FullSegment| full.is_gap() && names.binary_search(&segment_name(full.number)).is_ok();
    match replay.full.iter().filter(is_left).try_for_each(|full| gap::quarantine(folder, full.number)) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
        renamed => renamed,
    }
}

/// Describes the first damage in records of partitions that a replay has passed.
fn payload_damage(place: &str, replay: &Replay) -> Option<StorageError> {
    let lost = || {
        replay
            .lost()
            .next()
            .map(|(partition, offsets, _)| lost_records_error(place.to_owned(), partition, offsets))
    };
    replay.damaged.map(|(segment, offset)| damaged(place, segment, offset)).or_else(lost)
}

/// Reads segments into a replay.
struct Reader<'a> {
    folder: &'a dyn AnyFolder,
    owner: u64,
    replay: Replay,
    corrected_bits: usize,
}

impl Reader<'_> {
    /// Begins at the checkpoint, if there is one. It has no entries of Raft: they are read from the segments that have some.
    fn resume(&mut self, numbers: &[u64]) -> Result<(), StorageError> {
        let Some(mut replay) = checkpoint::load(self.folder, self.owner, numbers) else { return Ok(()) };
        for full in replay.full.iter().filter(|full| full.highest_index > replay.state.snapshot_index()) {
            let is_replaced = self.load_gap(full.number)?.is_some();
            let read = match (!is_replaced).then(|| self.load_zeroing_lost(full.number)) {
                Some(Ok(mut content)) => read_entries(&mut content, full.end, &mut replay.entries),
                Some(Err(StorageError::Damaged { .. })) | None => Err(0),
                Some(Err(error)) => return Err(error),
            };
            if read.is_err() {
                // A snapshot after the checkpoint may have replaced these entries.
                replay.snapshot_index_min = replay.snapshot_index_min.max(full.highest_index);
            }
            let damaged =
                read.unwrap_or_else(Some).filter(|_| !is_replaced).map(|offset| (full.number, offset));
            replay.damaged = replay.damaged.or(damaged);
        }
        // A segment that was left out may have truncated the log.
        replay.entries.retain(|entry| entry.at.index <= replay.state.last);
        self.replay = replay;
        Ok(())
    }

    /// Replays these segments. Returns the last one.
    fn read(
        &mut self,
        numbers: &[u64],
        scope: &Scope<'_>,
    ) -> Result<Option<(LoadedSegment, ReplayedSegment)>, StorageError> {
        let place = self.folder.place();
        let mut last: Option<(LoadedSegment, ReplayedSegment)> = None;
        for (read, number) in numbers.iter().enumerate() {
            if let Some(gap) = self.load_gap(*number)? {
                self.apply_gap(*number, &gap, last.take().map(|(_, replayed)| replayed.full))?;
                continue;
            }
            // In the last two segments, zeros in place of a lost sector could look like the end of the log.
            let is_old = read + 2 < numbers.len() && matches!(scope, Scope::SinceCheckpoint(_));
            let mut content = if is_old { self.load_zeroing_lost(*number) } else { self.load(*number) }?;
            let is_last = read + 1 == numbers.len();
            let replay = &mut self.replay;
            if let Some((before, ReplayedSegment { full, .. })) = last.take() {
                replay.full.push_back(full);
                let continues =
                    content.record(SEGMENT_HEADER_BYTES).is_some_and(|first| replay.continues_with(first));
                if full.number + 1 != *number {
                    return Err(damaged(&place, full.number, full.end));
                }
                if !continues {
                    // The segment was created, but the node crashed before its first record. A recycled file has older ones.
                    let is_unused =
                        is_last && !has_later_record(&content, SEGMENT_HEADER_BYTES, replay.serial);
                    if !is_unused || has_later_record(&before, full.end, replay.serial) {
                        return Err(damaged(&place, full.number, full.end));
                    }
                } else if is_last && read >= to_usize(checkpoint::INTERVAL_MIN) && replay.is_worth_saving() {
                    checkpoint::save(self.folder, replay);
                }
            }
            let next = || Successor::after(self.folder, *number, self.owner);
            let replayed = replay
                .replay_segment(&mut content, next)
                .map_err(|error| error.into_storage_error(&place, *number))?;
            if has_later_record(&content, replayed.full.end, replay.serial) {
                return Err(damaged(&place, *number, replayed.full.end));
            }
            self.corrected_bits += content.corrections.len();
            last = Some((content, replayed));
            if let Scope::SinceCheckpoint(report) = scope {
                report(Progress { read: read + 1, segments: numbers.len() });
            }
        }
        self.check_gaps(last.as_ref().map(|(_, replayed)| replayed.full.number))?;
        Ok(last)
    }

    /// Checks that each gap has its successor, and that a state has followed the last one.
    fn check_gaps(&self, last: Option<u64>) -> Result<(), StorageError> {
        let Replay { full, serial, .. } = &self.replay;
        let successors =
            full.iter().skip(1).map(|next| Some(next.number)).chain([last.filter(|_| *serial > 0)]);
        match full.iter().zip(successors).find(|(full, next)| full.is_gap() && *next != Some(full.number + 1))
        {
            Some((gap, _)) => Err(damaged(&self.folder.place(), gap.number + 1, SEGMENT_HEADER_BYTES)),
            None => Ok(()),
        }
    }

    /// Passes a gap, which follows the segment `previous` if that was just replayed.
    fn apply_gap(
        &mut self,
        number: u64,
        gap: &Gap,
        previous: Option<FullSegment>,
    ) -> Result<(), StorageError> {
        if let Some(full) = previous.filter(|full| (full.number + 1, full.end) != (number, gap.previous_end))
        {
            return Err(damaged(&self.folder.place(), full.number, full.end));
        }
        self.replay.full.extend(previous);
        self.replay.apply_gap(number, gap);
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
}

/// Applies the records before `end` to the entries of Raft. Returns the offset of the first one that is unconfirmed.
///
/// The error is the offset of a damaged record that may have changed entries.
fn read_entries(content: &mut LoadedSegment, end: u64, entries: &mut Vec<Entry>) -> Result<Option<u64>, u64> {
    let mut offset = SEGMENT_HEADER_BYTES;
    let mut passed = None;
    while offset < end {
        let decoded = content.decode_despite_damaged_payload(offset).ok_or(offset)?;
        match decoded.record {
            Record::Batch(change) if decoded.is_confirmed => change_entries(entries, change),
            Record::Batch(change) if change.changes_entries() => return Err(offset),
            Record::Batch(_) => passed = passed.or(Some(offset)),
            Record::State(_) => {}
        }
        offset += record_bytes(decoded.header.length);
    }
    Ok(passed)
}

fn damaged(place: &str, segment: u64, end: u64) -> StorageError {
    let record = format!("{} at byte {end}", segment_name(segment));
    let reason = "the record there is missing or damaged, but later records exist".to_owned();
    StorageError::Damaged { place: place.to_owned(), record, reason }
}

/// Writes the last segment from `last_record_offset` on again, and syncs it and all file names.
fn rewrite_and_sync(
    folder: &dyn AnyFolder,
    file: &mut File,
    last_record_offset: u64,
    found: &[u8],
) -> io::Result<()> {
    file.write(last_record_offset, &found[to_usize(last_record_offset)..])?;
    file.sync()?;
    folder.sync()?;
    folder.sync_name()
}

/// Returns whether the file shows that a log existed here.
fn is_of_log(name: &str) -> bool {
    name.starts_with("spare-") || name.starts_with("snapshot-")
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
