//! Backups: a restored node has all the data, and incomplete or damaged backups are rejected.

use std::assert_matches;
use std::io::Write as _;
use std::path::Path;

use super::owner;
use crate::support::{entry, formed, node};
use bytes::Bytes;
use rivven_cluster::KeyValue;
use rivven_cluster::config::{DataState, NodeFile, NodeFolder, NodeOptions};
use rivven_cluster::driver::backup::{
    BACKUP_FORMAT, Backup, BackupError, BackupFile, Contents, back_up, check_restored, write_file,
};
use rivven_cluster::driver::{
    ReadOnly, SegmentStorage, Storage, StorageError, SystemFolder, open_or_quarantine,
};
use rivven_cluster::id::{BootId, LeaderEpoch, LogIndex, Offset, PartitionId, Term, TopicId, WriteId};
use rivven_cluster::node::{StartError, WriteBatch};
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::raft::HardState;
use rivven_cluster::time::WallSeconds;

fn open(folder: &Path) -> SegmentStorage<SystemFolder> {
    let folder = SystemFolder::claim(folder).expect("nobody else has it");
    SegmentStorage::open_sized(folder, &owner(1), 7, 64 * 1024).expect("a sound store")
}

fn partition() -> PartitionId {
    PartitionId { topic: TopicId::new(9), number: 3 }
}

fn batch(first: u64, count: u32) -> Batch {
    Batch {
        first: Offset::new(first),
        epoch: LeaderEpoch::new(4),
        count,
        stamp: None,
        time: WallSeconds(77),
        records: records::encode(&[Record { key: None, value: Bytes::from(vec![b'x'; 20_000]) }]),
    }
}

/// Fills the data folder of a member. Its partition has a log of 400 kB, whose first batch is half trimmed.
pub fn fill(folder: &Path) {
    let mut storage = open(folder);
    let born = formed(3);
    storage.recover().unwrap();
    let birth = WriteBatch {
        id: WriteId::new(1),
        standing: Some(born.standing),
        snapshot: born.snapshot,
        hard_state: Some(born.hard_state),
        ..WriteBatch::default()
    };
    storage.save(birth.snapshot.as_ref().unwrap()).unwrap();
    storage.write(&birth).unwrap();
    let commit = LogIndex::new(3);
    let hard_state = HardState { term: Term::new(2), vote: Some(node(2)), commit };
    let entries = vec![entry(2, 2), entry(3, 2), entry(4, 2)];
    let id = WriteId::new(2);
    storage
        .write(&WriteBatch { id, entries, hard_state: Some(hard_state), ..WriteBatch::default() })
        .unwrap();
    for number in 0..20 {
        let logs = vec![Change { partition: partition(), what: What::Append(batch(number * 10, 10)) }];
        storage.write(&WriteBatch { id: WriteId::new(3 + number), logs, ..WriteBatch::default() }).unwrap();
    }
    let trim = Change { partition: partition(), what: What::Trim(Offset::new(5)) };
    let committed = Change { partition: partition(), what: What::Committed(Offset::new(180)) };
    let logs = vec![trim, committed];
    storage.write(&WriteBatch { id: WriteId::new(30), logs, ..WriteBatch::default() }).unwrap();
}

fn backed_up(folder: &Path) -> (Vec<u8>, Contents) {
    let read_only = ReadOnly(SystemFolder::claim(folder).unwrap());
    let mut storage = SegmentStorage::open_sized(read_only, &owner(1), 0, 64 * 1024).unwrap();
    let mut file = Vec::new();
    let contents = back_up(&mut storage, &owner(1), &mut file).unwrap();
    (file, contents)
}

/// Time of the restore.
const WALL: WallSeconds = WallSeconds(200_000_000);

fn restore(file: &[u8], folder: &Path) -> Result<Contents, BackupError> {
    Backup::open(file, &owner(1))?.at(WALL).restore(&mut open(folder))
}

#[test]
fn backup_of_a_store_that_lists_no_batches_restores_a_half_trimmed_one() {
    let [from, listed, resumed] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    fill(from.path());
    restore(&backed_up(from.path()).0, listed.path()).unwrap();
    let folder = SystemFolder::claim(from.path()).unwrap();
    let mut storage = SegmentStorage::resume_sized(folder, &owner(1), 7, 64 * 1024, |_| {}).unwrap();
    let mut file = Vec::new();
    back_up(&mut storage, &owner(1), &mut file).unwrap();
    restore(&file, resumed.path()).unwrap();
    let logs = |folder: &Path| open(folder).recover().unwrap().logs;
    assert_eq!(logs(resumed.path()), logs(listed.path()));
}

#[test]
fn restored_node_is_the_only_member_and_has_all_data() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    fill(from.path());
    let (file, contents) = backed_up(from.path());
    let bytes: usize = (0..20).map(|number| batch(number * 10, 10).records.len()).sum();
    let written = (contents.last, contents.partitions, contents.record_bytes);
    assert_eq!(written, (LogIndex::new(4), 1, u64::try_from(bytes).unwrap()));
    assert_eq!(restore(&file, to.path()).unwrap(), contents);

    let mut storage = open(to.path());
    let durable = storage.recover().unwrap();
    durable.check(node(1)).unwrap();
    let voters = durable.snapshot.unwrap().membership.voters().clone();
    assert_eq!(voters.into_iter().collect::<Vec<_>>(), [node(1)]);
    assert!(durable.hard_state.term > Term::new(1 << 32), "a term in which it has promised nothing");
    assert!(durable.boot > BootId::new(1 << 20), "the backup does not say how often the node was started");
    assert_eq!(durable.entries[..3], [entry(2, 2), entry(3, 2), entry(4, 2)]);
    let log = durable.logs.get(partition()).unwrap();
    let ends = (log.start(), log.end(), log.high_watermark());
    assert_eq!(ends, (Offset::new(5), Offset::new(200), Offset::new(180)));
    let mut from = Offset::new(5);
    let until = Offset::new(200);
    let mut batches = Vec::new();
    while from < until {
        let read = Read { partition: partition(), from, until, bytes: usize::MAX };
        batches.extend(storage.read(&read).unwrap());
        from = batches.last().map(|batch: &Batch| batch.first.plus(batch.count.into())).unwrap();
    }
    assert_eq!(batches, (0..20).map(|number| batch(number * 10, 10)).collect::<Vec<_>>());
}

#[test]
fn backup_leaves_out_tombstones() {
    let folder = tempfile::tempdir().unwrap();
    fill(folder.path());
    let (_, before) = backed_up(folder.path());
    {
        let mut storage = open(folder.path());
        let number = partition().number | 1 << 31;
        storage.recover().unwrap();
        let tombstone =
            Change { partition: PartitionId { number, ..partition() }, what: What::Append(batch(0, 5)) };
        assert_eq!(tombstone.partition.tombstones_of(), Some(partition()));
        storage
            .write(&WriteBatch { id: WriteId::new(1), logs: vec![tombstone], ..WriteBatch::default() })
            .unwrap();
    }
    assert_eq!(backed_up(folder.path()).1, before);
}

#[test]
fn truncated_or_corrupt_backup_is_rejected() {
    let from = tempfile::tempdir().unwrap();
    fill(from.path());
    let (file, _) = backed_up(from.path());
    for step in 0..60 {
        let place = step * (file.len() - 1) / 60;
        let to = tempfile::tempdir().unwrap();
        let short = restore(&file[..place], to.path());
        assert_matches!(short, Err(BackupError::NoBackup | BackupError::Damaged(_)), "{place}: {short:?}");
        let mut changed = file.clone();
        changed[place] ^= 4;
        let to = tempfile::tempdir().unwrap();
        let found = restore(&changed, to.path());
        let is_refused = matches!(
            found,
            Err(BackupError::NoBackup | BackupError::Damaged(_) | BackupError::Format { .. })
        );
        assert!(is_refused, "{place}: {found:?}");
    }
}

#[test]
fn backup_with_a_later_format_another_owner_or_a_non_member_is_rejected() {
    let from = tempfile::tempdir().unwrap();
    fill(from.path());
    let (mut file, _) = backed_up(from.path());
    let other = Backup::open(&file[..], &owner(2)).map(|_| ()).unwrap_err();
    assert_matches!(other, BackupError::OtherOwner { .. }, "{other}");
    file[8..12].copy_from_slice(&(BACKUP_FORMAT + 4).to_le_bytes());
    let later = Backup::open(&file[..], &owner(1)).map(|_| ()).unwrap_err();
    assert_eq!(
        later.to_string(),
        "the backup has format 5, but this build reads only formats 1 to 4: use the build that wrote it"
    );
    let empty = tempfile::tempdir().unwrap();
    let nobody = back_up(&mut open(empty.path()), &owner(1), &mut Vec::new()).unwrap_err();
    assert_matches!(nobody, BackupError::Start(StartError::NoMember), "{nobody}");
}

/// Restores a backup to a data folder, as the `restore` command does.
fn restore_in_place(file: &[u8], folder: &Path) -> Result<Contents, BackupError> {
    let folder = SystemFolder::claim(folder)?;
    let open = |folder| SegmentStorage::open(folder, &owner(1), 7);
    Backup::open(file, &owner(1))?.at(WALL).restore_to(&folder, open)
}

/// Checks that the folder opens, and contains what was backed up.
fn has_everything(folder: &Path) {
    let folder = SystemFolder::claim(folder).unwrap();
    let open = |folder| SegmentStorage::open(folder, &owner(1), 7);
    let (_, durable) = open_or_quarantine(&folder, open).unwrap();
    assert_eq!(durable.logs.get(partition()).unwrap().end(), Offset::new(200));
}

#[test]
fn backup_is_restored_to_any_valid_data_directory() {
    let places = tempfile::tempdir().unwrap();
    fill(&places.path().join("lost"));
    let (file, _) = backed_up(&places.path().join("lost"));
    // A path that does not exist yet, and ends with a slash.
    let slash = places.path().join("new/folder/");
    // A newly created volume.
    let volume = places.path().join("volume");
    std::fs::create_dir_all(volume.join("lost+found")).unwrap();
    let link = places.path().join("link");
    std::fs::create_dir(places.path().join("disk")).unwrap();
    std::os::unix::fs::symlink(places.path().join("disk"), &link).unwrap();
    for place in [slash, volume, link] {
        restore_in_place(&file, &place).unwrap();
        has_everything(&place);
        let again = restore_in_place(&file, &place).unwrap_err();
        assert_matches!(again, BackupError::NotEmpty { .. }, "{again}");
    }
}

/// The process that restored the backup was killed.
#[test]
fn partial_restore_does_not_start_and_can_be_retried() {
    let places = tempfile::tempdir().unwrap();
    let from = places.path().join("from");
    let to = places.path().join("to");
    fill(&from);
    let (file, _) = backed_up(&from);
    fill(&to);
    std::fs::write(to.join("restore.begun"), "").unwrap();
    let open = |folder| SegmentStorage::open(folder, &owner(1), 7);
    let refused = open_or_quarantine(&SystemFolder::claim(&to).unwrap(), open).map(|_| ()).unwrap_err();
    assert_matches!(refused, StorageError::Unfinished { .. }, "{refused}");
    restore_in_place(&file, &to).unwrap();
    has_everything(&to);
}

#[test]
fn failed_restore_does_not_start_and_can_be_retried() {
    let places = tempfile::tempdir().unwrap();
    let from = places.path().join("from");
    let to = places.path().join("to");
    fill(&from);
    let (file, _) = backed_up(&from);
    let failed = restore_in_place(&file[..file.len() - 20], &to).unwrap_err();
    assert_matches!(failed, BackupError::Damaged(_), "{failed}");
    let open = |folder| SegmentStorage::open(folder, &owner(1), 7);
    let refused = open_or_quarantine(&SystemFolder::claim(&to).unwrap(), open).map(|_| ()).unwrap_err();
    assert_matches!(refused, StorageError::Unfinished { .. }, "{refused}");
    restore_in_place(&file, &to).unwrap();
    has_everything(&to);
}

#[test]
fn restore_to_a_full_disk_leaves_its_marker() {
    let places = tempfile::tempdir().unwrap();
    fill(&places.path().join("from"));
    let (file, _) = backed_up(&places.path().join("from"));
    let folder = SystemFolder::claim(&places.path().join("to")).unwrap();
    let full = StorageError::Failed { place: "to".to_owned(), reason: "no space left".to_owned() };
    Backup::open(&file[..], &owner(1)).unwrap().restore_to(&folder, |_| Err(full)).unwrap_err();
    assert_matches!(check_restored(&folder), Err(StorageError::Unfinished { .. }));
}

#[test]
fn node_file_does_not_start_after_a_failed_restore_until_it_is_abandoned() {
    let place = tempfile::tempdir().unwrap();
    let folder = NodeFolder::open(place.path().join("node")).unwrap();
    let cluster = owner(1).cluster;
    folder.found(&cluster, &"127.0.0.1:9093".parse().unwrap(), &NodeOptions::default()).unwrap();
    let file = NodeFile::read(&folder.file()).unwrap();
    file.restore(KeyValue::default(), &place.path().join("missing")).unwrap_err();
    assert_matches!(file.data_state(&cluster), DataState::Unusable(_));
    assert!(file.abandon_restore().unwrap());
    assert_eq!(file.data_state(&cluster), DataState::Empty);
    assert!(!file.has_lost_its_data());
}

#[test]
fn backup_file_appears_only_when_it_is_complete() {
    let places = tempfile::tempdir().unwrap();
    let data = places.path().join("data");
    let out = places.path().join("backup");
    fill(&data);
    let names = || {
        let names = std::fs::read_dir(places.path()).unwrap();
        names
            .map(|name| name.unwrap().file_name().into_string().unwrap())
            .filter(|name| name != "data")
            .count()
    };
    let failed = write_file(&mut open(&places.path().join("empty")), &owner(1), &out).unwrap_err();
    assert_matches!(failed, BackupError::Start(StartError::NoMember), "{failed}");
    assert_eq!(names(), 1, "nothing but the empty folder");
    let contents = write_file(&mut open(&data), &owner(1), &out).unwrap();
    assert_eq!((contents.last, names()), (LogIndex::new(4), 2));
    let refused = write_file(&mut open(&data), &owner(1), &out).unwrap_err();
    assert_matches!(refused, BackupError::Exists(_), "{refused}");
}

#[test]
fn two_backups_never_write_the_same_file() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let out = folder.path().join("out");
    fill(&data);
    std::fs::write(folder.path().join("out.unfinished"), "left by a killed backup").unwrap();
    let mut first = BackupFile::create(&out).unwrap();
    first.write_all(b"first").and_then(|()| first.flush()).unwrap();
    assert!(matches!(BackupFile::create(&out), Err(BackupError::InProgress(_))));
    assert_matches!(write_file(&mut open(&data), &owner(1), &out), Err(BackupError::InProgress(_)));
    first.finish().unwrap();
    assert_eq!(std::fs::read(&out).unwrap(), b"first");
}

/// Commands that inspect a folder must not change it, and must not create a log where there is none.
#[test]
fn reading_a_directory_does_not_modify_it() {
    let folder = tempfile::tempdir().unwrap();
    let empty = ReadOnly(SystemFolder::claim(folder.path()).unwrap());
    let refused = SegmentStorage::open(empty, &owner(1), 0).map(|_| ()).unwrap_err();
    assert!(refused.to_string().contains("read-only"), "{refused}");
    fill(folder.path());
    let read_only = ReadOnly(SystemFolder::claim(folder.path()).unwrap());
    let mut storage = SegmentStorage::open(read_only, &owner(1), 0).unwrap();
    storage.recover().unwrap();
    let refused = storage.write(&WriteBatch { id: WriteId::new(31), ..WriteBatch::default() }).unwrap_err();
    assert!(refused.to_string().contains("read-only"), "{refused}");
}
