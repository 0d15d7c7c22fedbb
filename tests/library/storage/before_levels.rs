//! A data folder of an earlier build, from before there were feature levels: it opens with all its data, and a node
//! starts on it and continues. `tests/released/before-levels` has its files, without the zeros at the end of the log.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use crate::support::{config, node};
use rivven_cluster::driver::{Owner, SegmentStorage, Storage, StorageError, SystemFolder};
use rivven_cluster::id::{BootId, LogIndex, Offset, Term};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Input, Node, Output};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::records;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::raft::Role;
use rivven_cluster::rng::Seed;
use rivven_cluster::time::Instant;

const LOG: &str = "log-0000000000000001";
/// Length of the log with its zeros, in bytes.
const LOG_BYTES: usize = 16 * 1024 * 1024;

fn owner() -> Owner {
    Owner { cluster: "prod".parse().expect("a sound name"), node: node(1) }
}

/// Copies the folder. `change` may modify the log.
fn copied(change: impl FnOnce(&mut Vec<u8>)) -> tempfile::TempDir {
    copied_from("tests/released/before-levels", change)
}

fn copied_from(fixture: &str, change: impl FnOnce(&mut Vec<u8>)) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture);
    let snapshot = "snapshot-0000000000000001-0000000000000001";
    std::fs::copy(from.join(snapshot), folder.path().join(snapshot)).unwrap();
    let mut log = std::fs::read(from.join(LOG)).unwrap();
    log.resize(LOG_BYTES, 0);
    change(&mut log);
    std::fs::write(folder.path().join(LOG), log).unwrap();
    folder
}

fn open(folder: &Path) -> Result<SegmentStorage<SystemFolder>, StorageError> {
    SegmentStorage::open(SystemFolder::claim(folder)?, &owner(), 7)
}

#[test]
fn directory_of_an_earlier_build_opens_with_all_data_and_its_node_continues() {
    let folder = copied(|_| ());
    let mut storage = open(folder.path()).unwrap();
    let durable = storage.recover().unwrap();
    durable.check(node(1)).unwrap();
    assert_eq!((durable.boot, durable.hard_state.term), (BootId::new(1), Term::new(2)));
    let mut lines = Vec::new();
    for (partition, log) in durable.logs.iter() {
        let read = Read { partition, from: Offset::default(), until: log.end(), bytes: usize::MAX };
        for batch in storage.read(&read).unwrap() {
            lines.extend(records::decode(&batch.records, batch.count).unwrap());
        }
    }
    let mut lines: Vec<String> =
        lines.iter().map(|line| String::from_utf8(line.value.to_vec()).unwrap()).collect();
    lines.sort();
    assert_eq!(lines, ["coffee", "tea", "water"]);

    let mut now = Instant::ORIGIN;
    let settings = rivven_cluster::node::Config {
        partitioning: Some(rivven_cluster::node::Partitioning::default()),
        ..config(1, 1)
    };
    let mut node = Node::start(settings, Seed::new(1), durable, KeyValue::default(), now).unwrap();
    loop {
        while let Some(output) = node.poll() {
            if let Output::Write(batch) = output {
                storage.write(&batch).unwrap();
                node.handle(now, Input::Written(batch.id));
            }
        }
        let leads = node.standing().is_some_and(|standing| standing.role == Role::Leader);
        if leads && node.replicas().unwrap().iter().count() == 2 {
            break;
        }
        assert!(now < Instant::ORIGIN + Duration::from_secs(60), "its replicas do not begin");
        now = node.deadline().unwrap().max(now);
        node.handle_timeout(now);
    }
    let metadata = node.metadata();
    assert_eq!(metadata.feature_level(), 1, "nobody has raised it");
    let (_, topic) = metadata.topic_named("orders").unwrap();
    assert_eq!(topic.partitions.len(), 2);
    assert!(node.indexes().unwrap().applied > LogIndex::new(6), "it goes on");
}

/// Copies `tests/released/three-writes`, which a build at feature level 4 has written, and overwrites one of its records. Like
/// the folder of such a build that has halted for a repair, it has no checkpoint.
fn with_damaged(record: &[u8]) -> tempfile::TempDir {
    copied_from("tests/released/three-writes", |log| {
        let at = log.windows(record.len()).position(|found| found == record).unwrap();
        log[at..at + record.len()].fill(b'?');
    })
}

fn resume(folder: &Path) -> Result<SegmentStorage<SystemFolder>, StorageError> {
    SegmentStorage::resume(SystemFolder::claim(folder)?, &owner(), 7, |_| ())
}

#[test]
fn corrupt_directory_of_an_earlier_build_is_kept_until_verification_is_requested() {
    let sound = open(copied_from("tests/released/three-writes", |_| ()).path()).unwrap().recover().unwrap();
    let folder = with_damaged(b"water");
    let mut storage = resume(folder.path()).unwrap();
    let found = storage.recover().unwrap();
    assert_eq!((found.hard_state, found.entries), (sound.hard_state, sound.entries));
    storage.verify_at_next_start();
    drop(storage);
    assert!(matches!(resume(folder.path()), Err(StorageError::Damaged { .. })));
}

#[test]
fn damaged_records_of_an_earlier_build_are_found_and_repaired() {
    let copy = copied_from("tests/released/three-writes", |_| ());
    let folder = with_damaged(b"water");
    let mut sound = open(copy.path()).unwrap();
    let mut storage = resume(folder.path()).unwrap();
    let UpkeepResult::Scrubbed(found) = storage.upkeep(&Upkeep::Scrub).unwrap() else { panic!("declined") };
    let [(partition, offsets)] = &found.damaged[..] else { panic!("{found:?}") };
    let read = Read { partition: *partition, from: offsets.start, until: offsets.end, bytes: usize::MAX };
    let batches = sound.read(&read).unwrap();
    let repair = Upkeep::Repair { partition: *partition, batches: batches.clone() };
    assert_eq!(storage.upkeep(&repair).unwrap(), UpkeepResult::Repaired(1));
    drop(storage);
    assert_eq!(resume(folder.path()).unwrap().read(&read).unwrap(), batches);
}

/// The write of the first record has the last hard state, which that build did not repeat.
#[test]
fn a_hard_state_beside_a_damaged_payload_is_not_trusted() {
    assert!(matches!(resume(with_damaged(b"coffee").path()), Err(StorageError::Damaged { .. })));
}

/// The format follows the eight bytes of the magic. The checksum covers the first forty bytes, and follows them.
#[test]
fn directory_of_a_later_build_is_rejected_with_a_reason() {
    let folder = copied(|log| {
        log[8] += 1;
        let checksum = crc32c::crc32c(&log[..40]);
        log[40..44].copy_from_slice(&checksum.to_le_bytes());
    });
    let refused = open(folder.path()).map(|_| ()).unwrap_err();
    assert_matches!(refused, StorageError::Format { found: 5, supported: 4, .. }, "{refused}");
    assert!(refused.to_string().contains("use the build that wrote it"), "{refused}");
}
