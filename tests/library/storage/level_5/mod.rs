//! Everything that release 0.1.3 has stored at feature level 5 opens with its exact content. `tests/released/0.1.3` has the
//! files, without the zeros at the end of the logs.
//!
//! The binaries of that release wrote them in two clusters of one node, both named "prod". [`key_value`] describes the one
//! that `rivven-cluster run` served, and [`state_on_disk`] the one of the example `disk_store`. Both have the topic
//! "orders", with the records `order 0`, `1`, `2` and `5` in its first partition, and `order 3` and `4` in its second.

mod key_value;
mod quarantine;
pub(super) mod state_on_disk;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::driver::backup::Backup;
use rivven_cluster::driver::{Owner, SegmentStorage, Storage, SystemFolder};
use rivven_cluster::id::Offset;
use rivven_cluster::node::{Durable, Event, Limits};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::records;
use rivven_cluster::state_machine::StateMachine;

use crate::cluster::{Cluster, id};

/// The values of the records in each partition of "orders".
const ORDERS: [&[&str]; 2] = [&["order 0", "order 1", "order 2", "order 5"], &["order 3", "order 4"]];

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.1.3").join(name)
}

fn owner() -> Owner {
    Owner { cluster: "prod".parse().unwrap(), node: id(1) }
}

fn open(folder: &Path) -> SegmentStorage<SystemFolder> {
    SegmentStorage::open(SystemFolder::claim(folder).unwrap(), &owner(), 7).unwrap()
}

/// Opens a backup, which must have this format.
fn backup(name: &str, format: u32) -> Backup<std::io::Cursor<Vec<u8>>> {
    let file = std::fs::read(released(name)).unwrap();
    assert_eq!(file[8..12], format.to_le_bytes(), "{name}");
    Backup::open(std::io::Cursor::new(file), &owner()).unwrap()
}

/// Recovers a data directory, and also returns the values of the records in each partition.
fn recover(folder: &Path) -> (Durable, Vec<Vec<Bytes>>) {
    let mut storage = open(folder);
    let durable = storage.recover().unwrap();
    durable.check(id(1)).unwrap();
    let mut partitions = Vec::new();
    for (partition, log) in durable.logs.iter() {
        let read = Read { partition, from: Offset::default(), until: log.end(), bytes: usize::MAX };
        let batches = storage.read(&read).unwrap();
        let records = batches.iter().flat_map(|batch| records::decode(&batch.records, batch.count).unwrap());
        partitions.push(records.map(|record| record.value).collect());
    }
    (durable, partitions)
}

/// Starts the node, and checks that it replays its log to the hashes in that log, without raising the feature level.
fn replay<S: StateMachine + Send + 'static>(durable: Durable, machine: S) -> Cluster<S> {
    let mut cluster = Cluster::new(1, Limits::default(), ());
    cluster.disk(1).durable = durable;
    cluster.start(1, machine).unwrap();
    cluster.nodes.get_mut(&1).unwrap().offload();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.leader(), 1);
    assert_eq!(cluster.nodes[&1].metadata().feature_level(), 5, "only an operator raises the level");
    let is_mismatch = |event: &Event| matches!(event, Event::Diverged(_) | Event::FetchingState(_));
    assert!(!cluster.events.iter().any(|(_, event)| is_mismatch(event)), "{:?}", cluster.events);
    cluster
}
