//! The segment log in a real folder: deleted records free their disk space.

mod damage;
#[cfg(target_os = "linux")]
mod trailer;

use std::assert_matches;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;

use rivven_cluster::driver::{Folder, SegmentStorage, Storage as _, StorageError, SystemFolder};
use rivven_cluster::id::{LeaderEpoch, Offset, PartitionId, TopicId, WriteId};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::records::{Record, encode};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::raft::{Entry, Snapshot};
use rivven_cluster::time::WallSeconds;

use crate::storage::{batches, owner};
use crate::support::{at, entry, formed};

const SEGMENT_BYTES: u64 = 64 * 1024;
/// Number of partitions. Only the first one is kept.
const PARTITIONS: u32 = 5;

fn open(folder: &Path) -> SegmentStorage<SystemFolder> {
    let folder = SystemFolder::claim(folder).expect("nobody else has it");
    SegmentStorage::open_sized(folder, &owner(1), 1, SEGMENT_BYTES).expect("a sound store")
}

fn partition(number: u32) -> PartitionId {
    PartitionId { topic: TopicId::new(1), number }
}

/// Returns batch `number` of a partition, with a few thousand bytes.
fn batch(number: u64) -> Batch {
    let value = format!("{number:04000}").into();
    Batch {
        first: Offset::new(number),
        epoch: LeaderEpoch::new(1),
        count: 1,
        stamp: None,
        time: WallSeconds(1),
        records: encode(&[Record { key: None, value }]),
    }
}

/// Creates a member's store with `count` batches in each partition, and as many Raft entries from index 2 on.
fn filled(folder: &Path, count: u64) -> SegmentStorage<SystemFolder> {
    let mut store = open(folder);
    let [birth, _] = batches();
    store.write(&birth).expect("a sound disk");
    for number in 0..count {
        let change = |place| Change { partition: partition(place), what: What::Append(batch(number)) };
        let write = WriteBatch {
            id: WriteId::new(number + 2),
            entries: vec![entry(number + 2, 2)],
            logs: (0..PARTITIONS).map(change).collect(),
            ..WriteBatch::default()
        };
        store.write(&write).expect("a sound disk");
    }
    store
}

fn remove_all_but_the_first(store: &mut SegmentStorage<SystemFolder>) {
    let change = |place| Change { partition: partition(place), what: What::Remove };
    let logs = (1..PARTITIONS).map(change).collect();
    store.write(&WriteBatch { logs, ..WriteBatch::default() }).expect("a sound disk");
}

/// Compacts all entries up to `index` into a snapshot.
fn compact(store: &mut SegmentStorage<SystemFolder>, index: u64) {
    let snapshot = Snapshot { at: at(index, 2), ..formed(3).snapshot.expect("a member has one") };
    store.save(&snapshot).expect("a sound disk");
    store.write(&WriteBatch { compact: Some(snapshot), ..WriteBatch::default() }).expect("a sound disk");
}

/// Returns the bytes in a folder. The store's thread renames and removes files meanwhile, so a listing can be outdated.
fn used(folder: &Path) -> u64 {
    loop {
        let files = std::fs::read_dir(folder).expect("a folder");
        match files.map(|file| Ok(file?.metadata()?.len())).sum::<io::Result<u64>>() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            bytes => return bytes.expect("a file"),
        }
    }
}

/// The oldest batches are moved behind the newest, so the segments are not in the order of the log.
#[test]
fn all_batches_are_read_in_order_while_some_are_moved() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut store = filled(folder.path(), 60);
    remove_all_but_the_first(&mut store);
    compact(&mut store, 61);
    for _ in 0..3 {
        assert!(store.tidy().expect("a sound disk"));
    }
    drop(store);
    assert!(!folder.path().join("log-0000000000000001").exists());
    let mut store = open(folder.path());
    let mut found = Vec::new();
    let logs = store.recover().expect("a sound store").logs;
    let read = store.read_all(&logs, &mut |partition, batch| {
        found.push((partition, batch));
        true
    });
    assert!(read.is_ok() && found.into_iter().eq((0..60).map(|number| (partition(0), batch(number)))));
    let bytes = u64::try_from(60 * batch(0).records.len()).expect("it is small");
    assert_eq!(store.survey().expect("a sound store").sizes, [(partition(0), (60, bytes))].into());
}

/// Otherwise a batch would have to wait until a whole file is written.
#[test]
fn the_file_of_the_next_segment_is_created_before_this_one_is_full() {
    let files_after = |count| {
        let folder = tempfile::tempdir().expect("a folder");
        drop(filled(folder.path(), count));
        let files = std::fs::read_dir(folder.path()).expect("a folder");
        let names = files.map(|file| file.expect("a file").file_name().to_string_lossy().into_owned());
        let (spares, others): (Vec<_>, Vec<_>) = names.partition(|name| name.starts_with("spare-"));
        (others.iter().filter(|name| name.starts_with("log-")).count(), spares.len())
    };
    assert_eq!(files_after(1), (1, 0), "a third of the first segment is used");
    assert_eq!(files_after(2), (1, 1), "more than half of it is used");
}

/// Each new file costs as many bytes on the disk as the records that are written to it later.
#[test]
fn a_log_with_regular_snapshots_needs_no_new_files() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut store = open(folder.path());
    let [birth, _] = batches();
    store.write(&birth).expect("a sound disk");
    let mut files_after = Vec::new();
    let mut index = 1;
    for _ in 0..6 {
        // About ten segments.
        for _ in 0..160 {
            index += 1;
            let entries = vec![Entry::of_command(at(index, 2), vec![7; 4000])];
            store.write(&WriteBatch { entries, ..WriteBatch::default() }).expect("a sound disk");
        }
        compact(&mut store, index);
        let files = std::fs::read_dir(folder.path()).expect("a folder").map(|file| file.expect("a file"));
        let segments = files.filter(|file| file.metadata().expect("a file").len() == SEGMENT_BYTES);
        files_after.push(segments.map(|file| file.ino()).collect::<BTreeSet<u64>>());
    }
    assert_eq!(files_after[2], files_after[5], "the numbers of the files on the disk");
}

#[test]
fn a_misdirected_write_is_found_even_if_no_record_is_left_behind_it() {
    assert_misdirected_write_is_found(20);
}

#[test]
fn a_misdirected_write_is_found_if_it_begins_before_the_first_record() {
    assert_misdirected_write_is_found(3);
}

/// After the entries below `end`, the disk puts a long write half a kilobyte before its place, where it replaces the last batches.
fn assert_misdirected_write_is_found(end: u64) {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("log-0000000000000001");
    let content = || std::fs::read(&file).expect("the first segment");
    let mut store = open(folder.path());
    let [birth, _] = batches();
    store.write(&birth).expect("a sound disk");
    for index in 2..end {
        let write = WriteBatch { entries: vec![entry(index, 2)], ..WriteBatch::default() };
        store.write(&write).expect("a sound disk");
    }
    let mut damaged = content();
    let logs = vec![Change { partition: partition(0), what: What::Append(batch(0)) }];
    store.write(&WriteBatch { logs, ..WriteBatch::default() }).expect("a sound disk");
    drop(store);
    let written = content();
    let is_new = |at: &usize| written[*at] != damaged[*at];
    let first = (0..written.len()).find(is_new).expect("a new record");
    let end = (0..written.len()).rfind(is_new).map_or(first, |last| last + 1);
    damaged[first - 512..end - 512].copy_from_slice(&written[first..end]);
    std::fs::write(&file, damaged).expect("a sound disk");

    let opened = SegmentStorage::open(SystemFolder::claim(folder.path()).expect("it is free"), &owner(1), 2);
    let error = opened.map(drop).expect_err("batches are lost");
    assert_matches!(error, StorageError::Damaged { .. }, "{error}");
}

/// A damaged last batch looks like one whose write was not finished. If the node forgot it, it could vote twice.
#[test]
fn damage_to_the_last_batch_is_found_once_the_disk_was_idle_or_the_store_was_closed() {
    for is_closed in [false, true] {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("log-0000000000000001");
        let content = || std::fs::read(&file).expect("the first segment");
        let mut store = open(folder.path());
        let [birth, log] = batches();
        store.write(&birth).expect("a sound disk");
        let before = content();
        store.write(&log).expect("a sound disk");
        let after = content();
        if is_closed {
            store.finish().expect("a sound disk");
        } else {
            while store.tidy().expect("a sound disk") {}
        }
        drop(store);
        let sound = content();
        let batch = (0..after.len()).filter(|place| before[*place] != after[*place]);
        for place in batch {
            let mut damaged = sound.clone();
            damaged[place] ^= 1;
            std::fs::write(&file, damaged).expect("a sound disk");
            let claimed = SystemFolder::claim(folder.path()).expect("it is free");
            let opened = SegmentStorage::open_sized(claimed, &owner(1), 1, SEGMENT_BYTES);
            match opened.and_then(|mut store| store.recover()) {
                // The header of the write can be rebuilt.
                Ok(found) => {
                    assert_eq!((Some(found.hard_state), &found.entries), (log.hard_state, &log.entries))
                }
                Err(error) => assert_matches!(error, StorageError::Damaged { .. }, "byte {place}: {error}"),
            }
        }
        std::fs::write(&file, sound).expect("a sound disk");
        let durable = open(folder.path()).recover().expect("a sound store");
        assert_eq!(Some(durable.hard_state), log.hard_state);
    }
}

/// Each segment contains both kept and deleted records.
#[test]
fn deleted_records_leave_the_disk_and_the_others_are_read() {
    const COUNT: u64 = 400;
    let folder = tempfile::tempdir().expect("a folder");
    let mut store = filled(folder.path(), COUNT);
    let before = used(folder.path());
    // A node builds snapshots all the time. The log keeps as many files as it used between the last two.
    compact(&mut store, COUNT);
    remove_all_but_the_first(&mut store);
    compact(&mut store, COUNT + 1);
    while store.tidy().expect("a sound disk") {}
    let kept = COUNT * 4100;
    let most = 2 * kept + 17 * SEGMENT_BYTES;
    let after = used(folder.path());
    assert!(before > 4 * kept && after < most, "{before} bytes, then {after}, of which {kept} are kept");
    drop(store);
    let mut store = open(folder.path());
    let durable = store.recover().expect("a sound store");
    assert_eq!(durable.logs.iter().count(), 1);
    for number in 0..COUNT {
        let from = Offset::new(number);
        let until = Offset::new(number + 1);
        let read = Read { partition: partition(0), from, until, bytes: 1 };
        assert_eq!(store.read(&read), Ok(vec![batch(number)]));
    }
}

/// The number of bytes that a snapshot can release is still known after a restart.
#[test]
fn bytes_awaiting_a_snapshot_are_known_after_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut store = filled(folder.path(), 50);
    remove_all_but_the_first(&mut store);
    drop(store);
    let mut store = open(folder.path());
    let room = store.recover().expect("a sound store").logs.room();
    let length = u64::try_from(batch(0).records.len()).expect("a small number");
    assert_eq!((room.awaiting_snapshot, room.missing), (50 * u64::from(PARTITIONS) * length, None));
    compact(&mut store, 51);
    drop(store);
    let room = open(folder.path()).recover().expect("a sound store").logs.room();
    assert_eq!(room.awaiting_snapshot, 0);
}

/// A folder whose file names cannot be made durable.
struct UnsyncedFolder(SystemFolder);

impl Folder for UnsyncedFolder {
    type File = <SystemFolder as Folder>::File;

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.0.open(name)
    }

    fn create(&self, name: &str) -> io::Result<Self::File> {
        self.0.create(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::Error::other("the names are not synced"))
    }

    fn place(&self) -> String {
        self.0.place()
    }

    fn share(&self) -> UnsyncedFolder {
        UnsyncedFolder(self.0.share())
    }
}

#[test]
fn a_log_opens_only_when_the_names_of_its_files_are_durable() {
    let folder = tempfile::tempdir().expect("a folder");
    drop(filled(folder.path(), 3));
    let unsynced = UnsyncedFolder(SystemFolder::claim(folder.path()).expect("nobody else has it"));
    let opened = SegmentStorage::open_sized(unsynced, &owner(1), 1, SEGMENT_BYTES);
    let error = opened.err().expect("the last process may have ended before it synced them");
    assert!(error.to_string().contains("the names are not synced"), "{error}");
}

#[test]
fn second_recover_is_an_error() {
    let folder = tempfile::tempdir().expect("a folder");
    drop(filled(folder.path(), 3));
    let mut store = open(folder.path());
    store.recover().expect("a sound store");
    let error = store.recover().expect_err("the state is gone");
    assert!(error.to_string().contains("already recovered"), "{error}");
}
