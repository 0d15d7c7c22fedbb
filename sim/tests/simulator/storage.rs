//! Both stores under the suite that any store must pass, and held against each other.

use rivven_cluster::driver::{Folder as _, RedbStorage, SegmentStorage, Storage as _};
use rivven_cluster::id::{LeaderEpoch, NodeId, Offset, PartitionId, TopicId, WriteId};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{BIRTH, Entry, Membership, Position, Snapshot};
use rivven_cluster::time::WallSeconds;
use rivven_sim::storage::block_device::Device;
use rivven_sim::storage::folder::SimFolder;
use rivven_sim::storage::suite::{
    RedbRig, SegmentRig, Step, StoreModel, check_rejects_other_owner, check_stores_agree, owner,
};

rivven_sim::storage_suite!(segments, SegmentRig);
rivven_sim::storage_suite!(redb, RedbRig);

#[test]
fn segment_log_and_redb_store_the_same_data() {
    for seed in 1..=3 {
        check_stores_agree::<SegmentRig, RedbRig>(seed, 80);
    }
}

#[test]
fn both_stores_check_their_owner() {
    let folder = SimFolder::default();
    check_rejects_other_owner(|owner| SegmentStorage::open(folder.attach(), owner, 1).map(drop));
    let device = Device::default();
    check_rejects_other_owner(|owner| {
        device.make("the suite", owner)?;
        RedbStorage::open_backend(device.attach(), "the suite", owner).map(drop)
    });
}

/// A log that is written to seldom does not keep all segments that are younger than its batches.
#[test]
fn idle_log_retains_no_old_segments() {
    let folder = SimFolder::default();
    let mut store = SegmentStorage::open_sized(folder.attach(), &owner(), 1, 12 * 1024).expect("empty");
    let mut life = StoreModel::new(3);
    // A cluster is born, so that segments may be freed at all.
    for _ in 0..2 {
        let step = life.next_step();
        let Step::Write(batch) = &step else { panic!("{step:?}") };
        store.write(batch).expect("a sound disk");
        life.apply(&step);
    }
    let partition = |number: u32| PartitionId { topic: TopicId::new(9), number };
    let batch = |first: u64, length: usize| {
        let value = vec![7; length].into();
        let records = records::encode(&[Record { key: None, value }]);
        Batch {
            first: Offset::new(first),
            epoch: LeaderEpoch::new(1),
            count: 1,
            stamp: None,
            time: WallSeconds::default(),
            records,
        }
    };
    let write = |store: &mut SegmentStorage<SimFolder>, life: &mut StoreModel, logs: Vec<Change>| {
        let batch = WriteBatch { logs, ..WriteBatch::default() };
        store.write(&batch).expect("a sound disk");
        life.apply(&Step::Write(batch));
    };
    let append =
        |number: u32, batch: Batch| Change { partition: partition(number), what: What::Append(batch) };
    write(&mut store, &mut life, vec![append(0, batch(0, 500)), append(0, batch(1, 500))]);
    for first in 0..400 {
        let trim = Change { partition: partition(1), what: What::Trim(Offset::new(first.max(3) - 3)) };
        write(&mut store, &mut life, vec![append(1, batch(first, 1000)), trim]);
    }
    let names = folder.attach().list().expect("a sound disk");
    let segments = names.iter().filter(|name| name.starts_with("log-")).count();
    assert!(segments <= 8, "{segments} segments are kept of some forty");
    let read = Read { partition: partition(0), from: Offset::new(0), until: Offset::new(2), bytes: 9999 };
    assert_eq!(store.read(&read), Ok(life.partition_logs.read(&read)));
    assert_eq!(life.partition_logs.read(&read).len(), 2);
    drop(store);
    folder.settle();
    let mut store =
        SegmentStorage::open_sized(folder.attach(), &owner(), 1, 12 * 1024).expect("a sound disk");
    assert_eq!(store.recover(), Ok(life.durable.clone()));
    assert_eq!(store.read(&read), Ok(life.partition_logs.read(&read)));
}

#[test]
fn store_reports_once_that_there_is_room_for_a_snapshot_that_failed() {
    let disk = SimFolder::default();
    let mut store = SegmentStorage::open_sized(disk.attach(), &owner(), 1, 32 * 1024).expect("a sound disk");
    assert!(!store.regains_room());
    let sound = disk.disk_faults();
    let mut full = sound;
    full.is_full = true;
    disk.set_disk_faults(full);
    assert!(store.save(&snapshot_of(BIRTH, 100_000)).is_err());
    disk.set_disk_faults(sound);
    assert_eq!([store.regains_room(), store.regains_room()], [true, false]);
}

const SEGMENT_BYTES: u64 = 64 * 1024;

fn open_on(disk: &Device) -> SegmentStorage<SimFolder> {
    SegmentStorage::open_sized(disk.files().attach(), &owner(), 1, SEGMENT_BYTES).expect("room for a start")
}

fn snapshot_of(at: Position, length: u64) -> Snapshot {
    Snapshot {
        at,
        membership: Membership::of_voters(NodeId::new(1)),
        state: vec![7; to_usize(length)].into(),
    }
}

fn compact(store: &mut SegmentStorage<SimFolder>, at: Position) {
    let snapshot = snapshot_of(at, 10);
    store.save(&snapshot).expect("room for a small snapshot");
    store
        .write(&WriteBatch { compact: Some(snapshot), ..WriteBatch::default() })
        .expect("room for its record");
}

/// Appends Raft entries until a write fails. Returns the bytes of their commands.
fn fill(store: &mut SegmentStorage<SimFolder>, last: &mut Position) -> u64 {
    let mut bytes = 0;
    loop {
        let at = Position { index: last.index.next(), ..*last };
        let entries = vec![Entry::of_command(at, vec![7; 400])];
        if store.write(&WriteBatch { entries, ..WriteBatch::default() }).is_err() {
            return bytes;
        }
        *last = at;
        bytes += 400;
    }
}

#[test]
fn raft_entries_leave_room_for_a_start_and_its_deletions() {
    let cases =
        [(1, 0, SEGMENT_BYTES / 32), (4, 0, SEGMENT_BYTES / 32), (4, SEGMENT_BYTES, SEGMENT_BYTES / 2)];
    for (segments, obsolete_bytes, room) in cases {
        let disk = Device::default();
        disk.set_capacity(segments * SEGMENT_BYTES + 1000);
        let mut store = open_on(&disk);
        let mut last = BIRTH;
        for length in [obsolete_bytes, 10] {
            last.index = last.index.next();
            let snapshot = Some(snapshot_of(last, length));
            store.write(&WriteBatch { snapshot, ..WriteBatch::default() }).unwrap();
        }
        fill(&mut store, &mut last);
        drop(store);

        let mut store = open_on(&disk);
        assert!(store.recover().unwrap().logs.room().missing.is_some(), "{segments} segments");
        let written = fill(&mut store, &mut last);
        assert!(written >= room, "{written} bytes with {segments} segments");
    }
}

#[test]
fn records_are_not_moved_into_the_room_of_a_start() {
    let disk = Device::default();
    disk.set_capacity(6 * SEGMENT_BYTES + 1000);
    let partition = PartitionId { topic: TopicId::new(1), number: 0 };
    let change = |what| WriteBatch { logs: vec![Change { partition, what }], ..WriteBatch::default() };
    let mut store = open_on(&disk);
    store.write(&WriteBatch { snapshot: Some(snapshot_of(BIRTH, 10)), ..WriteBatch::default() }).unwrap();
    let batch = Batch {
        first: Offset::default(),
        epoch: LeaderEpoch::new(1),
        count: 1,
        stamp: None,
        time: WallSeconds::UNKNOWN,
        records: records::OpaqueBatch::new(1, 1, vec![7; 50_000]).encode(),
    };
    store.write(&change(What::Append(batch))).unwrap();
    let mut last = BIRTH;
    fill(&mut store, &mut last);
    drop(store);

    let mut store = open_on(&disk);
    compact(&mut store, last);
    assert_eq!(store.tidy(), Ok(false));
    assert!(!store.regains_room());
    store.write(&change(What::Remove)).unwrap();
    while store.tidy().unwrap() {}
    assert!(store.regains_room());
}

#[test]
fn smaller_snapshot_frees_the_space_of_its_predecessor_on_a_full_disk() {
    let disk = Device::default();
    disk.set_capacity(2 * SEGMENT_BYTES + 1000);
    let mut store = open_on(&disk);
    store.write(&WriteBatch { snapshot: Some(snapshot_of(BIRTH, 10_000)), ..WriteBatch::default() }).unwrap();
    let mut last = BIRTH;
    fill(&mut store, &mut last);
    drop(store);

    let mut store = open_on(&disk);
    assert!(!store.regains_room());
    compact(&mut store, last);
    assert!(store.regains_room());
}

/// The next binary may have another initial state.
#[test]
fn first_batch_replaces_the_snapshot_of_a_process_that_wrote_none() {
    let disk = SimFolder::default();
    let open = || SegmentStorage::open_sized(disk.attach(), &owner(), 1, 32 * 1024).expect("a sound disk");
    let first = |state: &'static [u8]| Snapshot { state: state.into(), ..snapshot_of(BIRTH, 0) };
    drop(open());
    open().save(&first(b"one program")).expect("a sound disk");
    let mut store = open();
    let snapshot = Some(first(b"another one"));
    store
        .write(&WriteBatch { id: WriteId::new(1), snapshot: snapshot.clone(), ..WriteBatch::default() })
        .expect("it");
    drop(store);
    assert_eq!(open().recover().expect("a sound disk").snapshot, snapshot);
}
