//! Starts from a checkpoint, and what damage costs.

use std::assert_matches;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use rivven_cluster::driver::{
    Salvage, SegmentStorage, Storage, StorageError, SystemFolder, quarantine_store,
};
use rivven_cluster::id::{BootId, LeaderEpoch, Offset};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};

use super::{SEGMENT_BYTES, batch, compact, filled, open, partition, remove_all_but_the_first};
use crate::storage::{batches, hard_state, owner};
use crate::support::entry;

/// Number of batches in each partition. They fill 20 segments.
const COUNT: u64 = 60;

/// Returns the store, and the number of segments that it has replayed.
fn resume(folder: &Path) -> Result<(SegmentStorage<SystemFolder>, usize), StorageError> {
    let folder = SystemFolder::claim(folder)?;
    let read = Cell::new(0);
    let store = SegmentStorage::resume_sized(folder, &owner(1), 2, SEGMENT_BYTES, |progress| {
        read.set(progress.read)
    })?;
    Ok((store, read.get()))
}

/// Creates a log whose entries up to `compacted` are in a snapshot, with a recent checkpoint.
fn long_log(compacted: u64) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut store = filled(folder.path(), COUNT);
    compact(&mut store, compacted);
    drop(store);
    drop(resume(folder.path()).unwrap());
    folder
}

/// Flips bits of one byte in the second batch of partition 0.
fn damage(folder: &Path, bits: u8) {
    let path = folder.join("log-0000000000000001");
    let records = batch(1).records;
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(records.len()).position(|found| *found == records).unwrap();
    bytes[at + 100] ^= bits;
    fs::write(path, bytes).unwrap();
}

/// Returns the offsets of partition 0 that are reported as damaged. All others must be right.
fn lost(store: &mut impl Storage) -> Vec<u64> {
    let is_lost = |from: &u64| {
        let read = Read {
            partition: partition(0),
            from: Offset::new(*from),
            until: Offset::new(COUNT),
            bytes: 1 << 20,
        };
        let found = store.read(&read);
        assert!(found.iter().flatten().zip(*from..).all(|(found, number)| *found == batch(number)));
        assert_matches!(found.as_deref(), Ok([_, ..]) | Err(StorageError::Damaged { .. }), "{found:?}");
        found.is_err()
    };
    (0..COUNT).filter(is_lost).collect()
}

#[test]
fn startup_reads_only_past_the_checkpoint_and_recovers_everything() {
    let folder = long_log(30);
    let whole = open(folder.path()).recover().unwrap();
    let (mut store, read) = resume(folder.path()).unwrap();
    let found = store.recover().unwrap();
    assert!(read <= 2, "{read} segments");
    assert_eq!((found.logs.stored(), found.entries), (whole.logs.stored(), whole.entries));
    assert_eq!(lost(&mut store), [0; 0]);
}

#[test]
fn a_checkpoint_that_is_damaged_or_of_another_log_is_ignored() {
    let folder = long_log(30);
    let other = tempfile::tempdir().unwrap();
    drop(filled(other.path(), 0));
    drop(filled(other.path(), COUNT));
    let mut damaged = fs::read(folder.path().join("checkpoint")).unwrap();
    damaged[500] ^= 1;
    for checkpoint in [damaged, fs::read(other.path().join("checkpoint")).unwrap()] {
        fs::write(folder.path().join("checkpoint"), checkpoint).unwrap();
        assert_eq!(resume(folder.path()).unwrap().1, 20);
    }
}

#[test]
fn the_checkpoint_keeps_its_format() {
    let folder = long_log(30);
    fs::remove_file(folder.path().join("checkpoint")).unwrap();
    drop(resume(folder.path()).unwrap());
    let hash = xxhash_rust::xxh3::xxh3_64(&fs::read(folder.path().join("checkpoint")).unwrap());
    assert_eq!(hash, 3_431_608_928_982_089_757, "raise the format of the checkpoint");
}

#[test]
fn a_segment_that_is_missing_before_the_checkpoint_is_noticed() {
    for name in ["log-0000000000000001", "log-0000000000000003"] {
        let folder = long_log(COUNT);
        fs::remove_file(folder.path().join(name)).unwrap();
        assert!(matches!(resume(folder.path()), Err(StorageError::Damaged { .. })), "{name}");
    }
}

#[test]
fn single_flipped_bit_in_a_record_is_corrected() {
    let folder = long_log(COUNT);
    let (mut store, _) = resume(folder.path()).unwrap();
    assert_eq!(lost(&mut store), [0; 0]);
    damage(folder.path(), 0b100);
    assert_eq!(lost(&mut store), [0; 0], "while it runs");
    drop(store);
    let mut store = open(folder.path());
    assert_eq!((store.corrected_bits(), lost(&mut store)), (1, Vec::new()));
}

#[test]
fn uncorrectable_damage_loses_one_write_and_pins_no_segment() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = filled(folder.path(), COUNT);
    compact(&mut store, COUNT + 1);
    damage(folder.path(), 0xff);
    assert_eq!(lost(&mut store), [1]);
    remove_all_but_the_first(&mut store);
    while store.tidy().unwrap() {}
    assert_eq!(lost(&mut store), [1]);
    assert!(folder.path().join("damaged.0.log-0000000000000001").exists());
    assert!(!folder.path().join("log-0000000000000002").exists());
    store.verify_at_next_start();
    drop(store);
    assert!(is_damaged(folder.path()), "a verification finds the placeholder");
}

/// Returns a write of one batch of partition 0.
fn append(number: u64) -> WriteBatch {
    let logs = vec![Change { partition: partition(0), what: What::Append(batch(number)) }];
    WriteBatch { logs, ..WriteBatch::default() }
}

/// Creates a log of one segment with three batches, of which the second is damaged. `second` adds to its write.
fn short_log(second: impl FnOnce(&mut WriteBatch)) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut store = open(folder.path());
    let [birth, log] = batches();
    let mut damaged = append(1);
    second(&mut damaged);
    for write in [&birth, &log, &append(0), &damaged, &append(2)] {
        store.write(write).unwrap();
    }
    damage(folder.path(), 0xff);
    folder
}

fn is_damaged(folder: &Path) -> bool {
    matches!(resume(folder), Err(StorageError::Damaged { .. }))
}

#[test]
fn lost_records_that_were_moved_do_not_fail_a_start_without_a_checkpoint() {
    let folder = long_log(COUNT + 1);
    damage(folder.path(), 0xff);
    let (mut store, _) = resume(folder.path()).unwrap();
    remove_all_but_the_first(&mut store);
    while store.tidy().unwrap() {}
    drop(store);
    assert!(folder.path().join("damaged.0.log-0000000000000001").exists());
    fs::remove_file(folder.path().join("checkpoint")).unwrap();
    assert_eq!(lost(&mut resume(folder.path()).unwrap().0), [1]);
}

#[test]
fn a_damaged_payload_does_not_fail_a_start_without_a_checkpoint() {
    let folder = long_log(30);
    let sound = resume(folder.path()).unwrap().0.recover().unwrap();
    damage(folder.path(), 0xff);
    fs::remove_file(folder.path().join("checkpoint")).unwrap();
    for segments in [20, 1] {
        let (mut store, read) = resume(folder.path()).unwrap();
        let found = store.recover().unwrap();
        assert_eq!((read, lost(&mut store)), (segments, vec![1]));
        assert_eq!((found.logs.stored(), &found), (sound.logs.stored(), &sound));
    }
}

#[test]
fn the_checkpoint_advances_past_a_damaged_payload() {
    let folder = short_log(|_| ());
    let (mut store, _) = resume(folder.path()).unwrap();
    for number in 3..COUNT {
        store.write(&append(number)).unwrap();
    }
    drop(store);
    let (mut store, read) = resume(folder.path()).unwrap();
    assert!(read <= 2, "{read} segments");
    assert_eq!((store.recover().unwrap().entries.len(), lost(&mut store)), (3, vec![1]));
}

/// Makes the damaged write look like one of an earlier version: its seal becomes the high watermark of some partition.
fn unseal(folder: tempfile::TempDir) -> tempfile::TempDir {
    let path = folder.path().join("log-0000000000000001");
    let records = batch(1).records;
    let mut bytes = fs::read(&path).unwrap();
    let payload = bytes.windows(100).position(|found| *found == records[..100]).unwrap();
    let number = bytes[..payload - 9].windows(4).rposition(|found| found == [0xff; 4]).unwrap();
    bytes[number] ^= 0x0f;
    fs::write(path, bytes).unwrap();
    folder
}

#[test]
fn unsealed_entries_beside_a_damaged_payload_fail_a_start_until_a_snapshot_covers_them() {
    let folder = long_log(2);
    damage(folder.path(), 0xff);
    let folder = unseal(folder);
    assert!(is_damaged(folder.path()), "from the checkpoint");
    fs::remove_file(folder.path().join("checkpoint")).unwrap();
    assert!(is_damaged(folder.path()), "without one");
    assert!(is_damaged(folder.path()), "from the checkpoint of that start");
    assert!(is_damaged(unseal(short_log(|write| write.entries = vec![entry(5, 2)])).path()));
    assert!(!is_damaged(unseal(short_log(|_| ())).path()));
}

#[test]
fn seal_confirms_the_vote_and_the_entries_beside_a_damaged_payload() {
    let folder = short_log(|write| {
        write.hard_state = Some(hard_state(3, 3));
        write.entries = vec![entry(5, 2)];
    });
    let found = resume(folder.path()).unwrap().0.recover().unwrap();
    assert_eq!((found.hard_state, found.entries.last()), (hard_state(3, 3), Some(&entry(5, 2))));
}

/// Scrubs to the end of a pass, and repairs what that finds. Returns the number of repaired batches.
fn scrub(store: &mut impl Storage) -> u64 {
    let mut repaired = 0;
    loop {
        let UpkeepResult::Scrubbed(found) = store.upkeep(&Upkeep::Scrub).unwrap() else { panic!("declined") };
        for (partition, offsets) in found.damaged {
            let batches = (offsets.start.value()..offsets.end.value()).map(batch).collect();
            let result = store.upkeep(&Upkeep::Repair { partition, batches }).unwrap();
            let UpkeepResult::Repaired(count) = result else { panic!("{result:?}") };
            repaired += count;
        }
        if found.ends_pass {
            return repaired;
        }
    }
}

#[test]
fn scrub_finds_a_damaged_payload_and_its_repair_is_durable() {
    let folder = long_log(2);
    let sound = open(folder.path()).recover().unwrap();
    damage(folder.path(), 0xff);
    let (mut store, _) = resume(folder.path()).unwrap();
    assert_eq!([scrub(&mut store), scrub(&mut store)], [1, 0]);
    drop(store);
    let mut store = open(folder.path());
    assert_eq!((store.recover().unwrap(), lost(&mut store)), (sound.clone(), Vec::new()));
    assert_is_whole(&mut store, &sound);
}

/// Checks that `verify` finds no damage, and that a backup gets every batch of partition 0.
fn assert_is_whole(store: &mut SegmentStorage<SystemFolder>, durable: &Durable) {
    assert_eq!(store.survey().unwrap().sizes[&partition(0)].0, COUNT);
    let mut found = Vec::new();
    let mut keep = |of, batch| {
        found.extend((of == partition(0)).then_some(batch));
        true
    };
    store.read_all(&durable.logs, &mut keep).unwrap();
    assert!(found.into_iter().eq((0..COUNT).map(batch)));
}

#[test]
fn scrub_writes_a_flipped_bit_back() {
    let folder = long_log(COUNT);
    damage(folder.path(), 0b100);
    assert_eq!(scrub(&mut resume(folder.path()).unwrap().0), 0);
    assert_eq!(open(folder.path()).corrected_bits(), 0);
}

#[test]
fn damaged_header_of_a_segment_or_a_write_costs_no_record_and_is_written_back() {
    let folder = long_log(COUNT);
    let path = folder.path().join("log-0000000000000002");
    let sound = fs::read(&path).unwrap();
    // The first write follows the segment's header of 4096 bytes.
    for at in (0..40).chain(4096..4112).step_by(3) {
        let mut bytes = sound.clone();
        bytes[at] ^= 0x11;
        fs::write(&path, bytes).unwrap();
        let (mut store, _) = resume(folder.path()).unwrap();
        assert_eq!((scrub(&mut store), lost(&mut store)), (0, Vec::new()), "byte {at}");
        drop(store);
        // A damaged salt is replaced by one with the same effect.
        assert!((24..32).contains(&at) || fs::read(&path).unwrap() == sound, "byte {at}");
        assert_eq!(open(folder.path()).corrected_bits(), 0, "byte {at}");
    }
}

#[test]
fn damaged_header_of_an_empty_write_at_the_end_of_a_segment_is_rebuilt() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log-0000000000000001");
    let mut store = open(folder.path());
    let [birth, _] = batches();
    store.write(&birth).unwrap();
    let before = fs::read(&path).unwrap();
    store.write(&WriteBatch::default()).unwrap();
    drop(store);
    let sound = fs::read(&path).unwrap();
    let header = before.iter().zip(&sound).take_while(|(old, new)| old == new).count();
    for at in 0..24 {
        let mut bytes = sound.clone();
        bytes[header + at] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(open(folder.path()).corrected_bits(), 1, "byte {at}");
    }
}

#[test]
fn scrub_reports_a_damaged_snapshot_until_it_is_saved_again() {
    let folder = long_log(30);
    let snapshot = open(folder.path()).recover().unwrap().snapshot.unwrap();
    let (mut store, _) = resume(folder.path()).unwrap();
    let finds_damage = |store: &mut SegmentStorage<SystemFolder>| {
        let mut is_damaged = false;
        loop {
            let Ok(UpkeepResult::Scrubbed(found)) = store.upkeep(&Upkeep::Scrub) else { panic!("declined") };
            is_damaged |= found.is_snapshot_damaged;
            if found.ends_pass {
                return is_damaged;
            }
        }
    };
    assert!(!finds_damage(&mut store));
    let path = folder.path().join("snapshot-000000000000001e-0000000000000002");
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(finds_damage(&mut store));
    store.save(&snapshot).unwrap();
    assert!(!finds_damage(&mut store));
}

#[test]
fn segment_that_is_destroyed_under_a_running_store_is_replaced_by_a_gap() {
    let folder = long_log(30);
    let sound = open(folder.path()).recover().unwrap();
    let (mut store, _) = resume(folder.path()).unwrap();
    let path = folder.path().join("log-0000000000000003");
    fs::write(&path, vec![0x5a; fs::read(&path).unwrap().len()]).unwrap();
    assert!(scrub(&mut store) > 0);
    scrub(&mut store);
    while store.tidy().unwrap() {}
    fs::write(folder.path().join("log-0000000000000003.gap"), "the scrub replaces this, too").unwrap();
    scrub(&mut store);
    drop(store);
    let gap = fs::read(folder.path().join("log-0000000000000003.gap")).unwrap();
    assert!(!path.exists());
    assert_eq!(lost(&mut resume(folder.path()).unwrap().0), [0; 0]);
    fs::remove_file(folder.path().join("checkpoint")).unwrap();
    assert_eq!(lost(&mut resume(folder.path()).unwrap().0), [0; 0], "without a checkpoint");
    assert_eq!(open(folder.path()).recover().unwrap(), sound);
    assert_is_whole(&mut resume(folder.path()).unwrap().0, &sound);
    assert_eq!(
        xxhash_rust::xxh3::xxh3_64(&gap),
        11_375_715_312_167_271_194,
        "the format of a gap has changed"
    );
}

#[test]
fn damage_before_the_checkpoint_does_not_fail_a_start_if_a_later_snapshot_covers_its_entries() {
    let folder = long_log(2);
    compact(&mut resume(folder.path()).unwrap().0, COUNT);
    damage(folder.path(), 0xff);
    let (mut store, _) = resume(folder.path()).unwrap();
    assert_eq!((store.recover().unwrap().entries, lost(&mut store)), (vec![entry(COUNT + 1, 2)], vec![1]));
}

/// Eight bytes are overwritten at each place from the header of a record to its first payload.
#[test]
fn damage_that_reaches_beyond_a_payload_fails_a_start() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = open(folder.path());
    let [birth, _] = batches();
    for write in [birth, append(0), append(1), append(2)] {
        store.write(&write).unwrap();
    }
    drop(store);
    let path = folder.path().join("log-0000000000000001");
    let records = batch(1).records;
    let sound = fs::read(&path).unwrap();
    let payload = sound.windows(records.len()).position(|found| *found == records).unwrap();
    for at in payload - 32..=payload {
        let mut bytes = sound.clone();
        for byte in bytes[at..at + 8].iter_mut() {
            *byte ^= 0x11;
        }
        fs::write(&path, bytes).unwrap();
        assert_eq!(is_damaged(folder.path()), at < payload, "{} bytes before the payload", payload - at);
    }
}

#[test]
fn torn_payload_at_the_end_of_the_log_is_not_corruption() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = open(folder.path());
    let [birth, _] = batches();
    for write in [birth, append(0), append(1)] {
        store.write(&write).unwrap();
    }
    drop(store);
    damage(folder.path(), 0xff);
    let durable = resume(folder.path()).unwrap().0.recover().unwrap();
    assert_eq!(durable.logs.get(partition(0)).unwrap().end(), Offset::new(1));
}

#[test]
fn a_verification_finds_damage_before_the_checkpoint_until_the_store_is_quarantined() {
    let folder = long_log(COUNT);
    damage(folder.path(), 0xff);
    resume(folder.path()).unwrap().0.verify_at_next_start();
    assert!(is_damaged(folder.path()));
    assert!(is_damaged(folder.path()), "after a crash before the quarantine");
    quarantine_store(&SystemFolder::claim(folder.path()).unwrap()).unwrap();
    assert!(folder.path().join("damaged.1.verify-0000000000000001").exists());
}

/// An earlier version ignores the request, and starts with the next boot number.
#[test]
fn a_request_for_a_verification_expires_with_the_next_boot() {
    let folder = long_log(COUNT);
    damage(folder.path(), 0xff);
    let (mut store, _) = resume(folder.path()).unwrap();
    store.verify_at_next_start();
    store.write(&WriteBatch { boot: Some(BootId::new(2)), ..WriteBatch::default() }).unwrap();
    drop(store);
    let notes = folder.path().join("verify-output.txt");
    fs::write(&notes, "a file of the operator").unwrap();
    let (mut store, read) = resume(folder.path()).unwrap();
    assert!(read <= 2, "{read} segments, although there is a checkpoint");
    assert_eq!(lost(&mut store), [1]);
    assert!(!folder.path().join("verify-0000000000000001").exists());
    assert!(notes.exists());
}

#[test]
fn salvage_skips_the_damage_in_a_quarantined_store() {
    let folder = long_log(30);
    damage(folder.path(), 0xff);
    quarantine_store(&SystemFolder::claim(folder.path()).unwrap()).unwrap();
    let mut salvage =
        Salvage::read(SystemFolder::look(folder.path()).unwrap(), &owner(1), "damaged.1.").unwrap();
    let all =
        Read { partition: partition(0), from: Offset::new(0), until: Offset::new(COUNT), bytes: usize::MAX };
    let left: Vec<_> = (0..COUNT).filter(|number| *number != 1).map(batch).collect();
    assert!(salvage.read(&all).unwrap() == left);
    let durable = salvage.recover().unwrap();
    let end = durable.logs.get(partition(0)).unwrap().end();
    assert_eq!((salvage.lost_writes(), durable.entries.len(), end), (1, 31, Offset::new(1)));
}

#[test]
fn interrupted_quarantine_keeps_its_number() {
    let folder = long_log(30);
    let path = |name: &str| folder.path().join(name);
    let quarantine = || quarantine_store(&SystemFolder::claim(folder.path()).unwrap()).unwrap();
    quarantine();
    fs::rename(path("quarantined"), path("quarantine.begun")).unwrap();
    fs::rename(path("damaged.1.log-0000000000000003"), path("log-0000000000000003")).unwrap();
    quarantine();
    assert!(path("damaged.1.log-0000000000000003").exists());
}

/// Returns a store in which a gap has replaced the second segment, and placeholders its batches.
fn with_gap(folder: &Path) -> SegmentStorage<SystemFolder> {
    let (mut store, _) = resume(folder).unwrap();
    fs::write(folder.join("log-0000000000000002"), "destroyed").unwrap();
    for _ in 0..COUNT {
        store.upkeep(&Upkeep::Scrub).unwrap();
        while store.tidy().unwrap() {}
    }
    assert!(folder.join("log-0000000000000002.gap").exists());
    store
}

/// A backup with overlapping batches could not be restored.
#[test]
fn partly_repaired_placeholder_does_not_overlap_the_repaired_batch() {
    let folder = long_log(30);
    let mut store = with_gap(folder.path());
    let [first, _, ..] = lost(&mut store)[..] else { panic!("a segment has several batches") };
    let repair = Upkeep::Repair { partition: partition(0), batches: vec![batch(first)] };
    assert_eq!(store.upkeep(&repair), Ok(UpkeepResult::Repaired(1)));
    let logs = store.recover().unwrap().logs;
    let mut end = Offset::new(0);
    let read = store.read_all(&logs, &mut |id, batch| {
        if id == partition(0) {
            assert_eq!(batch.first, end);
            end = batch.end();
        }
        true
    });
    assert_eq!((read, end), (Ok(()), Offset::new(COUNT)));
}

#[test]
fn salvage_reads_a_log_that_ends_with_a_gap() {
    let folder = long_log(30);
    let rest = tempfile::tempdir().unwrap();
    drop(with_gap(folder.path()));
    for name in ["log-0000000000000001", "log-0000000000000002.gap"] {
        fs::copy(folder.path().join(name), rest.path().join(name)).unwrap();
    }
    let salvage = Salvage::read(SystemFolder::look(rest.path()).unwrap(), &owner(1), "").unwrap();
    assert!(salvage.logs().get(partition(0)).unwrap().find(Offset::new(0)).is_some());
}

#[test]
fn salvage_prefers_a_repaired_batch_to_one_whose_truncation_is_lost() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = open(folder.path());
    let [birth, _] = batches();
    let new = Batch { epoch: LeaderEpoch::new(2), records: batch(1).records, ..batch(0) };
    let changes = [What::Truncate(Offset::new(0)), What::Append(new.clone())];
    let logs = changes.map(|what| Change { partition: partition(0), what }).into();
    for write in [birth, append(0), WriteBatch { logs, ..WriteBatch::default() }] {
        store.write(&write).unwrap();
    }
    let path = folder.path().join("log-0000000000000001");
    let mut bytes = fs::read(&path).unwrap();
    let payload = bytes.windows(new.records.len()).position(|found| *found == new.records).unwrap();
    bytes[payload - 16..payload + 16].fill(0);
    fs::write(path, bytes).unwrap();
    store.upkeep(&Upkeep::Repair { partition: partition(0), batches: vec![new.clone()] }).unwrap();
    drop(store);
    let mut salvage = Salvage::read(SystemFolder::look(folder.path()).unwrap(), &owner(1), "").unwrap();
    let read = Read { partition: partition(0), from: new.first, until: new.end(), bytes: 0 };
    assert!(salvage.read(&read).unwrap() == [new]);
}

/// A crash has left a segment without its first record, and the next batch is too large for it.
#[test]
fn empty_segment_that_the_next_batch_skips_is_not_damage() {
    let folder = tempfile::tempdir().unwrap();
    drop(filled(folder.path(), 4));
    let path = folder.path().join("log-0000000000000002");
    let mut bytes = fs::read(&path).unwrap();
    bytes[4096..].fill(0);
    fs::write(path, bytes).unwrap();
    let change = |number| Change { partition: partition(9), what: What::Append(batch(number)) };
    let large = WriteBatch { logs: (0..20).map(change).collect(), ..WriteBatch::default() };
    open(folder.path()).write(&large).unwrap();
    assert_eq!(open(folder.path()).recover().unwrap().logs.get(partition(9)).unwrap().end(), Offset::new(20));
}

/// With about one salt in 2,000, the old records of a recycled file have the checksums of misdirected ones.
#[test]
fn old_records_in_a_recycled_segment_without_new_ones_are_not_damage() {
    let location = |number: u64, salt: u64, offset: u64| {
        crc32c::crc32c([number, salt, offset].map(u64::to_le_bytes).as_flattened())
    };
    let offsets: BTreeSet<u32> = (0..SEGMENT_BYTES).step_by(8).map(|offset| location(1, 1, offset)).collect();
    let salt = (0..).find(|salt| offsets.contains(&location(2, *salt, 4096))).unwrap();

    let folder = tempfile::tempdir().unwrap();
    drop(filled(folder.path(), 1));
    let before = open(folder.path()).recover().unwrap();
    let mut bytes = fs::read(folder.path().join("log-0000000000000001")).unwrap();
    bytes[16..32].copy_from_slice([2, salt].map(u64::to_le_bytes).as_flattened());
    let checksum = crc32c::crc32c(&bytes[..40]);
    bytes[40..44].copy_from_slice(&checksum.to_le_bytes());
    fs::write(folder.path().join("log-0000000000000002"), bytes).unwrap();
    assert_eq!(open(folder.path()).recover().unwrap(), before);
}
