//! `full-segment` is a log with segments of 16 KiB, which keep their zeros. The first one is full, and has no index.

use std::fs;

use rivven_cluster::driver::{SegmentStorage, Storage as _, SystemFolder};
use rivven_cluster::id::{LeaderEpoch, Offset, PartitionId, TopicId};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::records::{Record, encode};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::time::WallSeconds;
use tempfile::TempDir;

use super::{owner, released};

const SEGMENT_BYTES: u64 = 16 * 1024;
/// Number of batches that each of the three partitions has in the released log.
const STORED: u64 = 30;

fn partitions() -> impl Iterator<Item = PartitionId> {
    (0..3).map(|number| PartitionId { topic: TopicId::new(1), number })
}

fn batch(number: u64) -> Batch {
    Batch {
        first: Offset::new(number),
        epoch: LeaderEpoch::new(1),
        count: 1,
        stamp: None,
        time: WallSeconds(1),
        records: encode(&[Record { key: None, value: format!("{number:0200}").into() }]),
    }
}

#[test]
fn records_are_read_across_segments_with_and_without_an_index() {
    let data = TempDir::new().unwrap();
    for file in fs::read_dir(released("full-segment")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), data.path().join(file.file_name())).unwrap();
    }
    let resume = || {
        let folder = SystemFolder::claim(data.path()).unwrap();
        SegmentStorage::resume_sized(folder, &owner(1), 2, SEGMENT_BYTES, drop).unwrap()
    };
    let end = 3 * STORED;
    let mut store = resume();
    for number in STORED..end {
        let append = |partition| Change { partition, what: What::Append(batch(number)) };
        store
            .write(&WriteBatch { logs: partitions().map(append).collect(), ..WriteBatch::default() })
            .unwrap();
    }
    drop(store);

    let mut store = resume();
    for partition in partitions() {
        for number in 0..end {
            let from = Offset::new(number);
            let read = Read { partition, from, until: from.next(), bytes: 1 << 20 };
            assert_eq!(store.read(&read).unwrap(), [batch(number)]);
        }
    }
}
