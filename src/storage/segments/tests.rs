//! Logs in states that need several faults at once, or records that this version does not write.

use std::assert_matches;
use std::fs;

use rustix::io::Errno;
use tempfile::TempDir;

use super::checkpoint::Checkpointer;
use super::content::{LoadedSegment, has_later_record, read_with_bad_blocks_zeroed};
use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::gap::Gap;
use super::recovery::ReadScope;
use super::spares::segment_name;
use super::*;
use crate::base::id::{BootId, LeaderEpoch, NodeId, Offset, TopicId};
use crate::base::time::WallSeconds;
use crate::formation::FormationState;
use crate::partition::log::What;
use crate::partition::records::OpaqueBatch;
use crate::raft::{Membership, Position, Snapshot};
use crate::storage::Owner;
use crate::storage::folder::{Bytes as FileBytes, SystemFolder};

const PARTITION: PartitionId = PartitionId { topic: TopicId::new(1), number: 0 };
const LENGTH: u64 = 16 * 1024;

fn owner() -> Owner {
    Owner { cluster: "test".parse().unwrap(), node: NodeId::new(1).unwrap() }
}

fn open(directory: &TempDir) -> Result<SegmentLog, StorageError> {
    SegmentLog::open(
        Box::new(system_folder(directory)),
        &owner(),
        7,
        LENGTH,
        &ReadScope::SinceCheckpoint(&|_| ()),
    )
}

fn system_folder(directory: &TempDir) -> SystemFolder {
    SystemFolder::of_others(directory.path())
}

/// Returns a log with one record.
fn booted() -> (TempDir, SegmentLog) {
    let directory = tempfile::tempdir().unwrap();
    let mut store = open(&directory).unwrap();
    store.write(&boot(1)).unwrap();
    (directory, store)
}

fn boot(number: u64) -> WriteBatch {
    WriteBatch { boot: Some(BootId::new(number)), ..WriteBatch::default() }
}

fn snapshot() -> Snapshot {
    Snapshot {
        at: Position::default(),
        membership: Membership::of_voters([owner().node]),
        state: "state".into(),
    }
}

/// Returns a batch of one record.
fn batch(first: u64) -> Batch {
    let records = OpaqueBatch::new(1, 1, "payload").encode();
    Batch {
        first: Offset::new(first),
        epoch: LeaderEpoch::new(2),
        count: 1,
        stamp: None,
        time: WallSeconds(1),
        records,
    }
}

fn append(batch: Batch) -> WriteBatch {
    let logs = vec![log::Change { partition: PARTITION, what: What::Append(batch) }];
    WriteBatch { logs, ..WriteBatch::default() }
}

fn no_change() -> StoredWriteBatch<'static> {
    let (entries, logs) = Default::default();
    StoredWriteBatch {
        boot: None,
        standing: None,
        hard_state: None,
        snapshot: None,
        compact: None,
        entries,
        logs,
    }
}

fn rotate(store: &mut SegmentLog) {
    store.state.logs = store.index.all_log_bounds();
    store.encode_into_buffer(&Record::State(Cow::Owned(store.state.clone())));
    store.rotate(0).unwrap();
}

/// Creates the next segment without its first record, as a crash during a rotation leaves it.
fn begin_rotation(store: &SegmentLog) {
    let segment = SegmentHeader { number: store.current.header.number + 1, ..store.current.header };
    CurrentSegment::create(&*store.folder, segment, LENGTH, None, 0, 0).unwrap();
}

/// Writes a record without a seal, and flips the bits of `mask` in the last byte of its payload.
fn put_damaged(store: &mut SegmentLog, change: StoredWriteBatch<'_>, batch: Batch, mask: u8) {
    let writing = LogWrites::from_changes(&append(batch).logs);
    store.encode_into_buffer(&Record::Batch(StoredWriteBatch {
        logs: Cow::Owned(writing.changes.clone()),
        ..change
    }));
    writing.copy_payloads_to(&mut store.record_buffer);
    let last = store.record_buffer.len() - 1;
    let at = store.current.end + to_u64(last);
    store.current.write_record(&mut store.record_buffer).unwrap();
    store.current.file.write(at, &[store.record_buffer[last] ^ mask]).unwrap();
}

/// Writes a gap for the first segment, and leaves the file of that segment.
fn save_gap(store: &SegmentLog) {
    Gap { previous_end: 0, highest_index: 0, live_ends: [].into() }
        .save(&*store.folder, 1, store.owner_hash)
        .unwrap();
}

fn content(store: &SegmentLog) -> LoadedSegment {
    LoadedSegment::load(&*store.folder, 1, store.owner_hash).ok().unwrap()
}

#[track_caller]
fn assert_damaged(directory: &TempDir, expected: &str) {
    let error = open(directory).err();
    assert_matches!(&error, Some(StorageError::Damaged { reason, .. }) if reason.contains(expected));
}

#[test]
fn record_with_another_predecessor_is_not_replayed() {
    let (directory, mut store) = booted();
    store.current.last_checksum ^= 1;
    store.write(&boot(2)).unwrap();
    assert_damaged(&directory, "later records exist");
}

#[test]
fn log_must_begin_with_its_first_batch_or_a_state() {
    let (directory, mut store) = booted();
    store.encode_into_buffer(&Record::Batch(no_change()));
    store.rotate(0).unwrap();
    store.folder.remove(&segment_name(1)).unwrap();
    assert_damaged(&directory, "before its first record");
}

#[test]
fn segment_numbers_must_be_consecutive() {
    let (directory, mut store) = booted();
    store.current.header.number += 1;
    rotate(&mut store);
    assert_damaged(&directory, "later records exist");
}

#[test]
fn unsealed_damaged_batch_must_continue_its_partition() {
    let stale = Batch { epoch: LeaderEpoch::new(1), ..batch(1) };
    for (damaged, continues) in [(batch(1), true), (batch(0), false), (batch(2), false), (stale, false)] {
        let (directory, mut store) = booted();
        store.write(&append(batch(0))).unwrap();
        put_damaged(&mut store, no_change(), damaged, u8::MAX);
        store.finish().unwrap();
        if continues {
            open(&directory).unwrap();
        } else {
            assert_damaged(&directory, "does not continue");
        }
    }
}

#[test]
fn raft_state_of_an_unsealed_damaged_record_must_be_superseded() {
    let metadata = SnapshotMetadata { at: snapshot().at, membership: snapshot().membership };
    for change in [
        StoredWriteBatch { standing: Some(FormationState::Damaged), ..no_change() },
        StoredWriteBatch { snapshot: Some(metadata.clone()), ..no_change() },
        StoredWriteBatch { compact: Some(metadata), ..no_change() },
    ] {
        let (directory, mut store) = booted();
        put_damaged(&mut store, change, batch(0), u8::MAX);
        store.finish().unwrap();
        assert_damaged(&directory, "Raft state that is still needed");
        // A state that does not continue the log supersedes nothing.
        store.current.last_checksum ^= 1;
        rotate(&mut store);
        assert_damaged(&directory, "Raft state that is still needed");
    }
}

#[test]
fn bit_is_corrected_only_if_the_payload_checksum_confirms_it() {
    for (batch, is_confirmed) in
        [(batch(0), true), (Batch { records: "no checksum".into(), ..batch(0) }, false)]
    {
        let (_directory, mut store) = booted();
        let offset = store.current.end;
        put_damaged(&mut store, no_change(), batch, 1);
        let mut found = content(&store);
        assert_eq!(found.verify_or_correct_record(offset).is_some(), is_confirmed);
        assert_eq!(found.bytes != content(&store).bytes, is_confirmed);
    }
}

#[test]
fn misdirected_record_counts_only_if_it_was_written_for_an_aligned_offset() {
    let (_directory, mut store) = booted();
    let end = store.current.end;
    for (written_for, counts) in [(end + 8, true), (end + 9, false)] {
        store.encode_into_buffer(&Record::Batch(no_change()));
        store.current.header.finish_record(written_for, 2, 0, &mut store.record_buffer);
        store.current.file.write(end, &store.record_buffer).unwrap();
        assert_eq!(has_later_record(&content(&store), end, 1), counts);
    }
}

#[test]
fn gap_in_place_of_live_batches_of_the_checkpoint_is_damage() {
    let (directory, mut store) = booted();
    store.write(&append(batch(0))).unwrap();
    rotate(&mut store);
    rotate(&mut store);
    open(&directory).unwrap();
    assert!(store.folder.open(checkpoint::FILE_NAME).is_ok());
    save_gap(&store);
    assert_damaged(&directory, "a log file that is still needed");
}

#[test]
fn start_fails_if_a_segment_beside_its_gap_cannot_be_renamed() {
    let (directory, mut store) = booted();
    rotate(&mut store);
    save_gap(&store);
    let obstacle = directory.path().join(format!("damaged.0.{}", segment_name(1)));
    fs::create_dir(&obstacle).unwrap();
    assert!(matches!(open(&directory), Err(StorageError::Failed { .. })));
    fs::remove_dir(&obstacle).unwrap();
    open(&directory).unwrap();
}

#[test]
fn checkpoint_job_stops_at_its_limit_but_not_after_a_gap() {
    let (_directory, mut store) = booted();
    for _ in 0..35 {
        rotate(&mut store);
    }
    let gap = Gap { previous_end: store.closed_segments[30].end, highest_index: 0, live_ends: [].into() };
    gap.save(&*store.folder, 32, store.owner_hash).unwrap();
    store.closed_segments[31] = SegmentInfo::gap(32, 0);
    // The job has a limit of 32 segments. The drop waits for it.
    Checkpointer::new(store.folder.clone_handle(), 1)
        .start_if_due(store.owner_hash, store.closed_segments.make_contiguous());
    let replay = checkpoint::load(&*store.folder, store.owner_hash, &Vec::from_iter(1..=36)).unwrap();
    assert_eq!(replay.full_segments.len(), 33);
}

#[test]
fn one_write_moves_a_bounded_number_of_bytes() {
    let (_directory, mut store) = booted();
    store.segment_bytes = 1024 * 1024;
    rotate(&mut store);
    let records = OpaqueBatch::new(1, 1, vec![7; 256 * 1024]).encode();
    store.write(&append(Batch { records, ..batch(0) })).unwrap();
    store.write(&append(batch(1))).unwrap();
    rotate(&mut store);
    store.start_moving(2);
    for remains in [true, false] {
        store.write(&WriteBatch::default()).unwrap();
        assert_eq!(store.index.has_live_data(2), remains);
    }
}

#[test]
fn moved_batch_does_not_create_a_log() {
    let (directory, mut store) = booted();
    let mut writing = LogWrites::default();
    writing.push_moved(PARTITION, batch(0));
    store.append_with(&WriteBatch::default(), writing).unwrap();
    assert!(!store.index.has_live_data(1));
    let durable = SegmentStorage::open(system_folder(&directory), &owner(), 8).unwrap().recover().unwrap();
    assert!(durable.logs.get(PARTITION).is_none());
}

#[test]
fn discarding_a_segment_ignores_only_a_missing_file() {
    let (directory, mut store) = booted();
    store.discard_damaged_segment(9).unwrap();
    fs::create_dir(directory.path().join(segment_name(9))).unwrap();
    assert!(store.discard_damaged_segment(9).is_err());
}

#[test]
fn salvage_fails_without_records_or_if_a_segment_cannot_be_opened() {
    let (directory, _store) = booted();
    let salvage = |prefix| Salvage::read(system_folder(&directory), &owner(), prefix).err();
    assert_eq!(salvage(""), None);
    assert_matches!(salvage("damaged.1."), Some(StorageError::Open { .. }));
    fs::create_dir(directory.path().join(segment_name(2))).unwrap();
    assert_matches!(salvage(""), Some(StorageError::Failed { .. }));
}

/// A file whose first block is lost, and whose other blocks time out.
struct FailingFile;

impl FileBytes for FailingFile {
    fn length(&self) -> io::Result<u64> {
        Ok(LENGTH)
    }

    fn read(&self, offset: u64, _: &mut [u8]) -> io::Result<()> {
        Err(if offset == 0 { Errno::IO } else { Errno::TIMEDOUT }.into())
    }

    fn write(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(Errno::IO.into())
    }

    fn sync(&mut self) -> io::Result<()> {
        Err(Errno::IO.into())
    }
}

#[test]
fn transient_error_after_a_lost_block_is_not_read_as_zeros() {
    assert_eq!(
        read_with_bad_blocks_zeroed(&FailingFile, 0, &mut [0; 8192]).unwrap_err().kind(),
        io::ErrorKind::TimedOut
    );
}

#[test]
fn interrupted_rotation_loses_nothing() {
    let (directory, store) = booted();
    begin_rotation(&store);
    assert_eq!(open(&directory).unwrap().recover().unwrap().boot, BootId::new(1));
}

#[test]
fn maintenance_after_an_interrupted_rotation_keeps_the_only_copy_of_the_state() {
    let (directory, mut store) = booted();
    store.write(&WriteBatch { snapshot: Some(snapshot()), ..boot(2) }).unwrap();
    begin_rotation(&store);
    let mut store = open(&directory).unwrap();
    // The next write fails, which has the effect of a second crash.
    store.current.file = SystemFolder::look(directory.path()).unwrap().0.open(&segment_name(2)).unwrap();
    assert!(store.tidy().is_err());
    let mut store = open(&directory).unwrap();
    assert_eq!(store.recover().unwrap().boot, BootId::new(2));
    while store.tidy().unwrap() {}
    assert!(store.closed_segments.is_empty());
    assert_eq!(open(&directory).unwrap().recover().unwrap().boot, BootId::new(2));
}

#[test]
fn gap_is_not_written_before_the_state_that_must_follow_it() {
    let (directory, store) = booted();
    begin_rotation(&store);
    let mut store = open(&directory).unwrap();
    store.scrub.record_holes(1, false);
    store.replace_segments_with_holes().unwrap();
    assert_eq!(open(&directory).unwrap().recover().unwrap().boot, BootId::new(1));
}

#[test]
fn interrupted_rotation_does_not_hide_the_loss_of_the_previous_segment() {
    let (directory, mut store) = booted();
    rotate(&mut store);
    store.write(&boot(2)).unwrap();
    begin_rotation(&store);
    store.folder.remove(&segment_name(2)).unwrap();
    assert_damaged(&directory, "missing");
}

#[test]
fn interrupted_rotation_does_not_hide_the_loss_of_all_records() {
    let (directory, store) = booted();
    begin_rotation(&store);
    store.folder.remove(&segment_name(1)).unwrap();
    assert_damaged(&directory, "missing");
}

#[test]
fn room_is_reported_once_after_a_snapshot_that_has_failed_for_another_reason() {
    let (directory, mut store) = booted();
    fs::create_dir(directory.path().join(snapshots::TEMPORARY_NAME)).unwrap();
    assert!(store.save(&snapshot()).is_err());
    assert_eq!([store.regains_room(), store.regains_room()], [true, false]);
}
