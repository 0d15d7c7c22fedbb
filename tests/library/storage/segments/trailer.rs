//! The index at the end of a full segment: what a read of old records costs with it, and without it.

use std::fs;
use std::path::Path;

use rivven_cluster::driver::{SegmentStorage, Storage as _, SystemFolder};
use rivven_cluster::id::Offset;
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::records::{Record, encode};
use rivven_cluster::partition::replica::io::Batch;

use super::{batch, partition};
use crate::storage::{batches, owner};

const SEGMENT_BYTES: u64 = 1024 * 1024;
const PARTITIONS: u32 = 100;
/// Number of batches of each partition in the first segments. The log has twice as many.
const COUNT: u64 = 100;
const RECORD_BYTES: u64 = 200;

fn small(number: u64) -> Batch {
    Batch {
        records: encode(&[Record { key: None, value: format!("{number:0200}").into() }]),
        ..batch(number)
    }
}

fn resume(folder: &Path) -> SegmentStorage<SystemFolder> {
    let folder = SystemFolder::claim(folder).unwrap();
    SegmentStorage::resume_sized(folder, &owner(1), 1, SEGMENT_BYTES, |_| {}).unwrap()
}

fn interleaved_log() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut store = resume(folder.path());
    let [birth, _] = batches();
    store.write(&birth).unwrap();
    for number in 0..2 * COUNT {
        let change = |place| Change { partition: partition(place), what: What::Append(small(number)) };
        store
            .write(&WriteBatch { logs: (0..PARTITIONS).map(change).collect(), ..WriteBatch::default() })
            .unwrap();
    }
    folder
}

/// Restarts the store, and checks the first batches of one partition. Returns the bytes that it reads for them.
fn cost_of_reading(folder: &Path) -> u64 {
    let mut store = resume(folder);
    let before = bytes_read();
    let mut found: Vec<Batch> = Vec::new();
    while found.last().is_none_or(|last| last.first.value() + 1 < COUNT) {
        let from = found.last().map_or(Offset::new(0), |last| last.first.next());
        let read = Read { partition: partition(7), from, until: Offset::new(COUNT), bytes: 1 << 20 };
        found.extend(store.read(&read).unwrap());
    }
    assert!(found.into_iter().eq((0..COUNT).map(small)));
    bytes_read() - before
}

fn bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

#[test]
fn old_records_cost_about_their_own_bytes() {
    let cost = cost_of_reading(interleaved_log().path());
    assert!(cost < 2 * COUNT * RECORD_BYTES, "{cost} bytes");
}

/// Zeros are what a segment of an earlier release ends with.
#[test]
fn segment_without_an_intact_trailer_is_scanned() {
    let folder = interleaved_log();
    let path = folder.path().join("log-0000000000000001");
    let sound = fs::read(&path).unwrap();
    // The directory has 24 bytes for each partition, and the sections precede it.
    let directory = sound.len() - 4 - 24 * usize::try_from(PARTITIONS).unwrap();
    let entry = directory + 24 * 7;
    let section =
        usize::try_from(u64::from_le_bytes(sound[entry + 12..entry + 20].try_into().unwrap())).unwrap();
    for (range, byte) in [
        (section..sound.len(), 0),
        (directory..sound.len(), 0xff),
        (entry + 12..entry + 24, 0xff),
        (entry + 20..entry + 22, 0),
        (section + 10..section + 14, 0x55),
    ] {
        let mut bytes = sound.clone();
        bytes[range.clone()].fill(byte);
        fs::write(&path, bytes).unwrap();
        assert!(cost_of_reading(folder.path()) > SEGMENT_BYTES / 2, "{range:?}");
    }
}

/// Where the disk has lost a write, a recycled file can hold an old one with the same layout.
#[test]
fn intact_payload_of_another_batch_is_not_served() {
    let folder = interleaved_log();
    let path = folder.path().join("log-0000000000000001");
    let mut bytes = fs::read(&path).unwrap();
    let [lost, next, end] = [3, 4, 5].map(|number| {
        let payload = small(number).records;
        bytes.windows(payload.len()).position(|found| *found == payload).unwrap()
    });
    bytes.copy_within(next..end, lost);
    bytes[lost - 500..lost].fill(0);
    let mut store = resume(folder.path());
    fs::write(&path, bytes).unwrap();
    let read = Read { partition: partition(0), from: Offset::new(3), until: Offset::new(4), bytes: 1 << 20 };
    assert!(store.read(&read).is_err());
}
