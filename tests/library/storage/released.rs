//! Data of nodes of the first release: both kinds of stores, and a backup. They open with all sessions, topics and
//! records, and a single node can continue alone from the segment log and from the backup. `tests/released` has the
//! files, without the zeros at the end of the log.
//!
//! Nodes 1 to 3 founded the cluster "prod", raised its feature level to 2, and wrote 30 keys in one session, 6 outside of
//! it, and 30 records to the three partitions of "orders". A topic was created and deleted. They compacted their logs twice.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::{config, node};
use bytes::Bytes;
use rivven_cluster::driver::backup::Backup;
use rivven_cluster::driver::{Owner, RedbStorage, SegmentStorage, Storage, SystemFolder};
use rivven_cluster::id::Offset;
use rivven_cluster::kv::{Command, KeyValue};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Durable, Input, Node, Output, Partitioning};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::records;
use rivven_cluster::raft::{Entry, Role};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::command_in;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

/// Length of the log with its zeros, in bytes.
const LOG_BYTES: usize = 16 * 1024 * 1024;

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(name)
}

fn owner(id: u64) -> Owner {
    Owner { cluster: "prod".parse().expect("a sound name"), node: node(id) }
}

/// Returns a copy of a released data directory, with the zeros at the end of its log.
pub fn copy_of(name: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(released(name)).unwrap() {
        let file = file.unwrap();
        let mut bytes = std::fs::read(file.path()).unwrap();
        if file.file_name().to_string_lossy().starts_with("log-") {
            bytes.resize(LOG_BYTES, 0);
        }
        std::fs::write(folder.path().join(file.file_name()), bytes).unwrap();
    }
    folder
}

fn open(folder: &Path) -> SegmentStorage<SystemFolder> {
    SegmentStorage::open(SystemFolder::claim(folder).unwrap(), &owner(3), 7).unwrap()
}

/// Checks that everything that was written is there.
fn is_whole(storage: &mut impl Storage, durable: &Durable) {
    let snapshot = durable.snapshot.as_ref().expect("a member has a snapshot");
    let (ledger, state) = ClusterState::restore(&snapshot.state).unwrap();
    assert_eq!((ledger.sessions(), ledger.metadata().feature_level()), (1, 2));
    let topics: Vec<&str> = ledger.metadata().topics().map(|(_, topic)| topic.spec.name.as_str()).collect();
    assert_eq!(topics, ["orders"]);

    let mut map = KeyValue::default();
    let mut expected = KeyValue::default();
    map.restore(state).unwrap();
    for (_, command) in
        durable.entries.iter().filter_map(Entry::command).filter_map(|entry| command_in(entry))
    {
        map.apply(snapshot.at.index, command);
    }
    let keys = (0..30).map(|key| (format!("key-{key}"), format!("value-{key}")));
    let others = (0..5).map(|key| (format!("last-{key}"), "x".to_owned()));
    for (key, value) in keys.chain(others).chain([("first".to_owned(), "1".to_owned())]) {
        let put = Command::Put { key: Bytes::from(key), value: Bytes::from(value) };
        expected.apply(snapshot.at.index, &put.encode());
    }
    assert_eq!(map, expected);

    let mut values = BTreeSet::new();
    for (partition, log) in durable.logs.iter() {
        let read = Read { partition, from: Offset::default(), until: log.end(), bytes: usize::MAX };
        for batch in storage.read(&read).unwrap() {
            let records = records::decode(&batch.records, batch.count).unwrap();
            values.extend(records.into_iter().map(|record| record.value));
        }
    }
    assert_eq!(values, (0..30).map(|order| Bytes::from(format!("order {order}"))).collect());
}

/// Starts a node on the recovered data, and waits until it is the leader of a cluster of one.
fn leads_alone(storage: &mut impl Storage, durable: Durable, id: u64) {
    let mut now = Instant::ORIGIN;
    let settings =
        rivven_cluster::node::Config { partitioning: Some(Partitioning::default()), ..config(id, id) };
    let mut node = Node::start(settings, Seed::new(1), durable, KeyValue::default(), now).unwrap();
    while node.standing().is_none_or(|standing| standing.role != Role::Leader) {
        while let Some(output) = node.poll() {
            if let Output::Write(batch) = output {
                storage.write(&batch).unwrap();
                node.handle(now, Input::Written(batch.id));
            }
        }
        assert!(now < Instant::ORIGIN + Duration::from_secs(60), "it does not lead");
        now = node.deadline().unwrap().max(now);
        node.handle_timeout(now);
    }
}

#[test]
fn released_segment_log_opens_intact_and_its_node_can_recover_alone() {
    let folder = copy_of("segments");
    let mut storage = open(folder.path());
    let durable = storage.recover().unwrap();
    durable.check(node(3)).unwrap();
    is_whole(&mut storage, &durable);
    let survivor = durable.survive(node(3)).unwrap();
    storage.save(survivor.batch.snapshot.as_ref().unwrap()).unwrap();
    storage.write(&survivor.batch).unwrap();
    drop(storage);
    let mut storage = open(folder.path());
    let durable = storage.recover().unwrap();
    leads_alone(&mut storage, durable, 3);
}

#[test]
fn released_redb_store_opens_intact() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.redb");
    std::fs::copy(released("node-2.redb"), &path).unwrap();
    let mut storage = RedbStorage::open(&path, &owner(2)).unwrap();
    let durable = storage.recover().unwrap();
    durable.check(node(2)).unwrap();
    is_whole(&mut storage, &durable);
}

#[test]
fn released_backup_restores_intact_and_its_node_becomes_leader() {
    let file = std::fs::read(released("node-3.backup")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    Backup::open(&file[..], &owner(3)).unwrap().restore(&mut open(folder.path())).unwrap();
    let mut storage = open(folder.path());
    let durable = storage.recover().unwrap();
    durable.check(node(3)).unwrap();
    is_whole(&mut storage, &durable);
    leads_alone(&mut storage, durable, 3);
}
