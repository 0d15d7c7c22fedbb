//! Storage: a batch is written completely or not at all, and errors of the disk are reported.

mod backup;
mod before_levels;
mod level_4;
mod level_5;
mod level_6;
mod released;
mod segments;

use std::assert_matches;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::support::{config, entry, formed, node};
use redb::{ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use rivven_cluster::driver::{Completion, Disk, Owner, RedbStorage, Storage, StorageError, ThreadDisk};
use rivven_cluster::id::{
    BootId, LeaderEpoch, LogIndex, Offset, PartitionId, ReadId, Term, TopicId, WriteId,
};
use rivven_cluster::node::{Durable, Node, StartError, WriteBatch};
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::raft::{HardState, RecoveryError, Snapshot};
use rivven_cluster::session::{ClusterTime, Proposal};
use rivven_cluster::time::{Instant, WallSeconds};

fn owner(id: u64) -> Owner {
    Owner { cluster: "test".parse().expect("a sound name"), node: node(id) }
}

fn open(folder: &Path) -> Result<RedbStorage, StorageError> {
    RedbStorage::open(&folder.join("node.redb"), &owner(1))
}

fn reopened(folder: &Path) -> Durable {
    open(folder).and_then(|mut store| store.recover()).expect("a sound store")
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term: Term::new(term), vote: Some(node(2)), commit: LogIndex::new(commit) }
}

/// Returns the writes that form a cluster, and then append a few entries.
fn batches() -> [WriteBatch; 2] {
    let born = formed(3);
    let birth = WriteBatch {
        id: WriteId::new(1),
        boot: Some(BootId::new(1)),
        standing: Some(born.standing),
        snapshot: born.snapshot,
        hard_state: Some(born.hard_state),
        ..WriteBatch::default()
    };
    let entries = vec![entry(2, 2), entry(3, 2), entry(4, 2)];
    let log = WriteBatch {
        id: WriteId::new(2),
        entries,
        hard_state: Some(hard_state(2, 3)),
        ..WriteBatch::default()
    };
    [birth, log]
}

fn filled(folder: &Path) {
    let mut store = open(folder).expect("a new store");
    for batch in batches() {
        store.write(&batch).expect("a working disk");
    }
}

#[test]
fn redb_repair_keeps_the_length_of_a_truncated_batch() {
    let folder = tempfile::tempdir().unwrap();
    let partition = PartitionId { topic: TopicId::new(1), number: 0 };
    let batch = |count| Batch {
        first: Offset::new(0),
        epoch: LeaderEpoch::new(1),
        count,
        stamp: None,
        time: WallSeconds(1),
        records: "abc".into(),
    };
    let logs = [What::Append(batch(3)), What::Truncate(Offset::new(2))]
        .map(|what| Change { partition, what })
        .into();
    open(folder.path()).unwrap().write(&WriteBatch { logs, ..WriteBatch::default() }).unwrap();
    let sound = reopened(folder.path());

    let database = redb::Database::open(folder.path().join("node.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    let table = TableDefinition::<(u64, u32, u64), &[u8]>::new("partition batches");
    transaction.open_table(table).unwrap().insert((1, 0, 0), &b"damaged"[..]).unwrap();
    transaction.commit().unwrap();
    drop(database);

    let mut store = open(folder.path()).unwrap();
    let mut repair =
        |count| store.upkeep(&Upkeep::Repair { partition, batches: vec![batch(count)] }).unwrap();
    assert_eq!([repair(1), repair(3)], [UpkeepResult::Declined, UpkeepResult::Repaired(1)]);
    assert_eq!(store.recover().unwrap(), sound);
}

/// The process is killed, and one bit of its last batch decays. If the node forgot the batch, it could vote twice.
#[test]
fn redb_store_does_not_roll_back_past_a_corrupt_batch() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.redb");
    let mut store = open(folder.path()).unwrap();
    let vote = |term| WriteBatch { hard_state: Some(hard_state(term, 0)), ..WriteBatch::default() };
    store.write(&vote(5)).unwrap();
    let before = std::fs::read(&path).unwrap();
    store.write(&vote(6)).unwrap();
    let killed = std::fs::read(&path).unwrap();
    drop(store);
    let opened = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        open(folder.path()).and_then(|mut store| store.recover()).map(|durable| durable.hard_state)
    };
    assert_eq!(opened(&killed), Ok(hard_state(6, 0)));
    // The first page says where the database begins. The others hold the batch.
    let batch = (4096..killed.len()).filter(|place| before.get(*place) != killed.get(*place));
    let mut refused = 0;
    for place in batch.step_by(7) {
        let mut damaged = killed.clone();
        damaged[place] ^= 1;
        match opened(&damaged) {
            Ok(found) => assert_eq!(found, hard_state(6, 0), "byte {place}"),
            Err(error) => {
                assert_matches!(error, StorageError::Damaged { .. }, "byte {place}: {error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
}

#[test]
fn new_store_is_empty_and_writes_are_read_back() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(reopened(folder.path()), Durable::default());
    filled(folder.path());
    let durable = reopened(folder.path());
    assert_eq!(durable.boot, BootId::new(1));
    assert_eq!(durable.standing, formed(3).standing);
    assert_eq!(durable.snapshot, formed(3).snapshot);
    assert_eq!(durable.entries, [entry(2, 2), entry(3, 2), entry(4, 2)]);
    assert_eq!(durable.hard_state, hard_state(2, 3));
}

#[test]
fn entries_overwrite_the_log_from_their_first_index() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    let entries = vec![entry(3, 3)];
    let batch = WriteBatch { id: WriteId::new(3), entries, ..WriteBatch::default() };
    open(folder.path()).unwrap().write(&batch).unwrap();
    assert_eq!(reopened(folder.path()).entries, [entry(2, 2), entry(3, 3)]);
}

#[test]
fn a_snapshot_replaces_the_whole_log() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    let mut snapshot = formed(3).snapshot.unwrap();
    snapshot.at = crate::support::at(50, 3);
    let batch =
        WriteBatch { snapshot: Some(snapshot.clone()), entries: vec![entry(51, 3)], ..WriteBatch::default() };
    open(folder.path()).unwrap().write(&batch).unwrap();
    let durable = reopened(folder.path());
    assert_eq!((durable.snapshot, durable.entries), (Some(snapshot), vec![entry(51, 3)]));
}

#[test]
fn store_cannot_be_opened_twice() {
    let folder = tempfile::tempdir().unwrap();
    let _first = open(folder.path()).unwrap();
    assert!(matches!(open(folder.path()), Err(StorageError::InUse { .. })));
}

#[test]
fn store_of_another_node_is_rejected_with_both_names() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    let Err(error) = RedbStorage::open(&folder.path().join("node.redb"), &owner(2)) else {
        panic!("it opened")
    };
    let text = error.to_string();
    assert!(text.contains("belongs to node 1") && text.contains("not to node 2"), "{text}");
}

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

/// Changes one byte of a log entry's record directly in the database.
fn damage_entry(folder: &Path, index: u64) {
    let database = redb::Database::open(folder.join("node.redb")).unwrap();
    let mut record = {
        let transaction = database.begin_read().unwrap();
        transaction.open_table(LOG).unwrap().get(index).unwrap().unwrap().value().to_vec()
    };
    *record.last_mut().unwrap() ^= 1;
    let transaction = database.begin_write().unwrap();
    transaction.open_table(LOG).unwrap().insert(index, record.as_slice()).unwrap();
    transaction.commit().unwrap();
}

#[test]
fn checksum_mismatch_reports_the_record_and_its_location() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    damage_entry(folder.path(), 3);
    let error = open(folder.path()).unwrap().recover().unwrap_err();
    let StorageError::Damaged { place, record, reason } = &error else { panic!("{error}") };
    assert!(place.ends_with("node.redb"), "{place}");
    assert_eq!(record, "log entry 3");
    assert!(reason.contains("checksum"), "{reason}");
    assert!(error.to_string().contains("check the disk"), "it says what to do: {error}");
}

#[test]
fn record_at_the_wrong_index_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    {
        let database = redb::Database::open(folder.path().join("node.redb")).unwrap();
        let transaction = database.begin_write().unwrap();
        {
            let mut log = transaction.open_table(LOG).unwrap();
            let record = log.get(2).unwrap().unwrap().value().to_vec();
            log.insert(3, record.as_slice()).unwrap();
        }
        transaction.commit().unwrap();
    }
    let error = open(folder.path()).unwrap().recover().unwrap_err();
    assert_matches!(&error, StorageError::Damaged { record, .. } if record == "log entry 3", "{error}");
}

#[test]
fn different_format_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    filled(folder.path());
    {
        let database = redb::Database::open(folder.path().join("node.redb")).unwrap();
        let transaction = database.begin_write().unwrap();
        let body = [9_u8];
        let mut hasher = xxhash_rust::xxh3::Xxh3::new();
        hasher.update(&6_u64.to_le_bytes());
        hasher.update(b"format");
        hasher.update(&body);
        let mut record = hasher.digest().to_le_bytes().to_vec();
        record.extend_from_slice(&body);
        transaction.open_table(META).unwrap().insert("format", record.as_slice()).unwrap();
        transaction.commit().unwrap();
    }
    let Err(error) = open(folder.path()) else { panic!("it opened") };
    assert_matches!(error, StorageError::Format { found: 9, supported: 5, .. }, "{error}");
}

#[test]
fn file_that_is_not_a_store_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("node.redb"), vec![7; 100_000]).unwrap();
    assert!(matches!(open(folder.path()), Err(StorageError::Open { .. } | StorageError::Damaged { .. })));
}

/// A block device in memory whose syncs can be made to fail.
#[derive(Clone, Debug, Default)]
struct Device {
    bytes: Arc<Mutex<Vec<u8>>>,
    broken: Arc<AtomicBool>,
}

impl StorageBackend for Device {
    fn len(&self) -> Result<u64, io::Error> {
        Ok(self.bytes.lock().unwrap().len().try_into().unwrap())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), io::Error> {
        let start = usize::try_from(offset).unwrap();
        out.copy_from_slice(&self.bytes.lock().unwrap()[start..start + out.len()]);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), io::Error> {
        self.bytes.lock().unwrap().resize(usize::try_from(length).unwrap(), 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), io::Error> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(io::Error::other("the sync failed"));
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), io::Error> {
        let start = usize::try_from(offset).unwrap();
        self.bytes.lock().unwrap()[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }
}

/// A failed sync is reported once, with a reason, and all later writes fail as well. The store never retries a write
/// as if the sync had not failed.
#[tokio::test]
async fn a_failed_sync_is_reported_and_never_retried() {
    let device = Device::default();
    let store = RedbStorage::open_backend(device.clone(), "the device", &owner(1)).unwrap();
    let mut disk = ThreadDisk::start(store).unwrap();
    let [birth, log] = batches();
    disk.submit(birth);
    assert_eq!(written(&mut disk).await, (WriteId::new(1), Ok(())));
    device.broken.store(true, Ordering::Relaxed);
    disk.submit(log.clone());
    let (id, result) = written(&mut disk).await;
    assert_eq!(id, WriteId::new(2));
    let error = result.unwrap_err();
    assert!(error.to_string().contains("the device failed"), "{error}");
    device.broken.store(false, Ordering::Relaxed);
    disk.submit(WriteBatch { id: WriteId::new(3), ..log });
    assert!(written(&mut disk).await.1.is_err(), "the store stays failed until it is opened again");
}

/// After a disk is closed, its store can be opened again at once.
#[tokio::test]
async fn closing_a_disk_releases_its_store() {
    let folder = tempfile::tempdir().unwrap();
    for round in 1..=20 {
        let mut disk = ThreadDisk::start(open(folder.path()).expect("given back")).unwrap();
        disk.submit(WriteBatch {
            id: WriteId::new(round),
            boot: Some(BootId::new(round)),
            ..WriteBatch::default()
        });
        disk.close().await;
    }
    assert_eq!(reopened(folder.path()).boot, BootId::new(20));
}

/// A store that panics, as the one of an application may.
struct Panicking;

/// Waits until a write completes.
async fn written(disk: &mut ThreadDisk) -> (WriteId, Result<(), StorageError>) {
    match disk.completed().await {
        Completion::Written(id, result) => (id, result),
        other @ (Completion::Read(..) | Completion::Saved(_) | Completion::Built(_)) => panic!("{other:?}"),
    }
}

impl Storage for Panicking {
    fn save(&mut self, _: &Snapshot) -> Result<(), StorageError> {
        panic!("a bug in a store")
    }

    fn read(&mut self, _: &Read) -> Result<Vec<Batch>, StorageError> {
        panic!("a bug in a store")
    }

    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(Durable::default())
    }

    fn write(&mut self, _batch: &WriteBatch) -> Result<(), StorageError> {
        panic!("a bug in somebody's store");
    }
}

#[tokio::test]
async fn storage_thread_panic_is_reported_as_a_failed_write() {
    let mut disk = ThreadDisk::start(Panicking).unwrap();
    disk.submit(batches()[0].clone());
    let (id, result) = written(&mut disk).await;
    assert_eq!(id, WriteId::new(1));
    assert!(result.unwrap_err().to_string().contains("panicked"));
}

fn start_on(durable: Durable) -> Result<Node<rivven_cluster::kv::KeyValue>, StartError> {
    let seed = rivven_cluster::rng::Seed::new(1);
    let map = rivven_cluster::kv::KeyValue::default();
    Node::start(config(1, 3), seed, durable, map, Instant::ORIGIN)
}

#[test]
fn log_that_ends_before_its_commit_index_fails_startup_with_instructions() {
    let durable = Durable { hard_state: hard_state(2, 9), entries: vec![entry(2, 2)], ..formed(3) };
    let error = start_on(durable).unwrap_err();
    assert_matches!(error, StartError::Recovery(RecoveryError::EndsBelowCommit { .. }));
    let text = error.to_string();
    assert!(
        text.contains("ends at index 2") && text.contains("index 9") && text.contains("check it"),
        "{text}"
    );
}

#[test]
fn bootstrapped_cluster_without_a_snapshot_fails_startup() {
    let durable = Durable { snapshot: None, ..formed(3) };
    assert_eq!(start_on(durable).unwrap_err(), StartError::SnapshotMissing);
}

#[test]
fn restarted_node_applies_committed_entries() {
    let command =
        Proposal::Command(rivven_cluster::kv::Command::Put { key: "k".into(), value: "v".into() }.encode());
    let command = command.seal(ClusterTime::default());
    let entries = vec![rivven_cluster::raft::Entry::of_command(crate::support::at(2, 2), command)];
    let durable = Durable { hard_state: hard_state(2, 2), entries, ..formed(3) };
    let mut node = start_on(durable).unwrap();
    crate::support::drain(&mut node);
    let answer = rivven_cluster::state_machine::StateMachine::query(node.state_machine(), b"k");
    let value = Some("v".into());
    assert_eq!(rivven_cluster::kv::Answer::decode(&answer), Ok(rivven_cluster::kv::Answer::Value(value)));
}

/// A crash while the store is created leaves only a temporary file, never a partial store.
#[test]
fn partially_created_store_is_recreated() {
    let folder = tempfile::tempdir().unwrap();
    let beside = folder.path().join("node.new");
    std::fs::write(&beside, [0; 5000]).unwrap();
    filled(folder.path());
    assert!(!beside.exists());
    assert_eq!(reopened(folder.path()).boot, BootId::new(1));
}

/// A corrupted file is rejected, or read as one of its earlier states. Panics of redb are contained.
#[test]
fn corrupt_file_is_rejected_or_yields_an_earlier_valid_state() {
    let folder = tempfile::tempdir().unwrap();
    let mut once = vec![reopened(folder.path())];
    for batch in batches() {
        open(folder.path()).unwrap().write(&batch).unwrap();
        once.push(reopened(folder.path()));
    }
    let path = folder.path().join("node.redb");
    let sound = std::fs::read(&path).unwrap();
    let used: Vec<usize> = (0..sound.len()).filter(|place| sound[*place] != 0).collect();
    let mut refused = 0;
    let mut read = 0;
    for seed in 0..400 {
        let mut fate = rivven_cluster::rng::Seed::new(seed).stream("rot", 0);
        let mut rotten = sound.clone();
        for _ in 0..fate.between(1, 9) {
            let place = usize::try_from(fate.below(u64::try_from(used.len()).unwrap())).unwrap();
            rotten[used[place]] ^= 1 << fate.below(8);
        }
        std::fs::write(&path, &rotten).unwrap();
        match open(folder.path()).and_then(|mut store| store.recover()) {
            Ok(found) => {
                assert!(once.contains(&found), "seed {seed} makes up {found:?}");
                read += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 20, "{refused} refused, {read} read");
}

/// A store on a slow disk. It does one operation per turn, and reports which one.
struct Slow {
    turns: std::sync::mpsc::Receiver<()>,
    done: std::sync::mpsc::Sender<&'static str>,
}

impl Slow {
    fn take_turn(&self, what: &'static str) {
        // At the end of a test, no more turns are sent.
        let _ = self.turns.recv();
        let _ = self.done.send(what);
    }
}

impl Storage for Slow {
    fn save(&mut self, _: &Snapshot) -> Result<(), StorageError> {
        unreachable!("nothing is saved")
    }

    fn read(&mut self, _: &Read) -> Result<Vec<Batch>, StorageError> {
        self.take_turn("read");
        Ok(Vec::new())
    }

    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(Durable::default())
    }

    fn write(&mut self, _: &WriteBatch) -> Result<(), StorageError> {
        self.take_turn("write");
        Ok(())
    }
}

/// Four hundred consumers start reading at the beginning of their partitions.
#[tokio::test]
async fn a_batch_waits_for_one_read_at_most_and_a_read_for_one_batch() {
    let (turn, turns) = std::sync::mpsc::channel();
    let (done, said) = std::sync::mpsc::channel();
    let mut disk = ThreadDisk::start(Slow { turns, done }).unwrap();
    let read = |number| Read {
        partition: PartitionId { topic: TopicId::new(1), number },
        from: Offset::new(0),
        until: Offset::new(1),
        bytes: 1,
    };
    for number in 0..400 {
        disk.read(ReadId::new(u64::from(number)), read(number));
    }
    for id in 1..=20 {
        disk.submit(WriteBatch { id: WriteId::new(id), ..WriteBatch::default() });
        let mut reads = 0;
        loop {
            turn.send(()).unwrap();
            match disk.completed().await {
                Completion::Read(..) => reads += 1,
                Completion::Written(written, result) => {
                    assert_eq!((written, result), (WriteId::new(id), Ok(())));
                    break;
                }
                other @ (Completion::Saved(_) | Completion::Built(_)) => panic!("{other:?}"),
            }
        }
        assert!(reads <= 1, "batch {id} waited for {reads} reads");
    }
    drop(turn);
    disk.close().await;
    let order: Vec<_> = said.iter().take(40).collect();
    assert!(order.windows(2).all(|two| two != ["write", "write"]), "reads go on: {order:?}");
}
