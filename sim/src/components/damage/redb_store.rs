//! Damages the rows of a stopped redb store, or a batch under a running one.

use redb::{ReadableTable as _, StorageBackend, TableDefinition, WriteTransaction};
use rivven_cluster::driver::{Owner, RedbStorage, Storage, StorageError};
use rivven_cluster::id::Offset;
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::log::{Change, Read, What};
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Stream;
use xxhash_rust::xxh3::xxh3_64;

use super::backups;
use super::history::{Appends, EMPTY_STATE_BYTES, QUIET_PARTITION};
use super::marks::Mark;
use super::run::{Run, pick_if_any};
use crate::cluster::storage::block_device::Device;
use crate::cluster::storage::suite::{check_rejects_other_owner, owner};
use crate::kit::runtime::choice::below;

/// Length of the checksum with which each value begins.
const CHECKSUM_BYTES: usize = 8;
/// Length above which a batch is distinctive enough to be found among the bytes of the device.
const DISTINCTIVE_BATCH_BYTES: usize = 32;

/// A size limit of a read that lets it return all batches.
const UNLIMITED_BYTES: usize = usize::MAX;

/// Appends that hold more data than redb's page cache.
const CACHE_FILLING_APPENDS: Appends = Appends { batch_count: 400, bytes_each: 30_000 };
/// Number of copies of a stopped store that each get one damaged row.
const DAMAGED_COPY_COUNT: usize = 4;

// The key types of the store's tables.
type LogKey = u64;
type SnapshotKey = (u64, u64, u64);
type BatchKey = (u64, u32, u64);

/// Whether a row may be removed. That is allowed only in tables in which the store can detect a missing row.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Removal {
    Allowed,
    Forbidden,
}

pub(super) fn simulate(run: &mut Run) {
    let device = Device::default();
    // No other node may open the store.
    check_rejects_other_owner(|owner| {
        open_store(&device, owner)?;
        Ok(())
    });
    let mut store = open_store(&device, &owner()).expect("the disk is intact");
    let step_count = run.rng.between(2, 25);
    for _ in 0..step_count {
        run.history.perform_next_step(&mut store).expect("the disk is intact");
        // Complete the pending writes and syncs.
        device.settle();
    }
    let snapshot = run.history.model.durable.snapshot.as_ref().expect("the node is a member");
    store.save(snapshot).expect("the current snapshot can be saved again");
    match run.rng.below(6) {
        0 => check_repair(run, &device, &mut store).expect("only one batch is damaged"),
        1 => {
            // A backup needs a snapshot with a valid state.
            run.history.install_snapshot(&mut store, EMPTY_STATE_BYTES).expect("the disk is intact");
            drop(store);
            backups::back_up_and_restore(run, || open_store(&device, &owner())).expect("the disk is intact");
        }
        _ => {
            drop(store);
            device.settle();
            for _ in 0..DAMAGED_COPY_COUNT {
                check_start_with_damaged_row(run, &device);
            }
        }
    }
}

fn open_store(device: &Device, owner: &Owner) -> Result<RedbStorage, StorageError> {
    RedbStorage::open_backend(device.attach(), "the simulated device", owner)
}

/// Checks that a damaged batch fails only its own reads, and that a repair restores the state from before the damage.
fn check_repair(run: &mut Run, device: &Device, store: &mut RedbStorage) -> Result<(), StorageError> {
    let mut live_batches = run.history.live_batches();
    live_batches.retain(|(_, batch)| batch.records.len() > DISTINCTIVE_BATCH_BYTES);
    let Some((partition, batch)) = pick_if_any(&mut run.rng, &live_batches).cloned() else {
        return Ok(());
    };
    let log_start = run.history.model.partition_logs.get(partition).expect("the batch is live").start();
    if run.rng.chance(1, 2) {
        // Truncate the log after the first live record of the batch, so that the store holds only a part of the batch.
        let first_live_offset = batch.first.max(log_start);
        let logs = vec![Change { partition, what: What::Truncate(first_live_offset.plus(1)) }];
        run.history.write(store, WriteBatch { logs, ..WriteBatch::default() })?;
    }
    run.print_event(format_args!("the batch at {} of {partition} decays", batch.first));
    device.settle();
    corrupt_each_occurrence(device, &batch.records);
    // The store reads the damaged page only after other data has displaced it from the cache.
    evict_cache(run, store)?;

    let read = Read { partition, from: log_start, until: batch.end(), bytes: UNLIMITED_BYTES };
    match store.read(&read) {
        Ok(read_batches) => {
            assert!(
                run.history.model.partition_logs.read(&read).starts_with(&read_batches),
                "a read returns other batches"
            )
        }
        Err(error) => {
            let is_first_batch = batch.first <= log_start;
            assert!(is_first_batch, "damage fails the read of an earlier batch: {error}");
        }
    }
    let is_unreadable = store.read(&Read { from: batch.first, ..read }).is_err();
    let original_batches = run.history.original_batches(partition, log_start, batch.end());
    let result = store.upkeep(&Upkeep::Repair { partition, batches: original_batches })?;
    let lost_batch_count = if is_unreadable { 1 } else { 0 };
    assert_eq!(
        result,
        UpkeepResult::Repaired(lost_batch_count),
        "a repair replaces exactly the lost batches"
    );
    if is_unreadable {
        run.marks.add(Mark::RedbRepaired, 1);
        assert!(store.recover()? == run.history.model.durable, "a repair changes the log");
    }
    Ok(())
}

/// Inverts the first byte of each occurrence of `pattern` on the device.
fn corrupt_each_occurrence(device: &Device, pattern: &[u8]) {
    let image = device.image();
    let content = image.copy_range(0..image.len());
    for (offset, window) in content.windows(pattern.len()).enumerate() {
        if window == pattern {
            StorageBackend::write(device, to_u64(offset), &[!content[offset]]).expect("the disk is writable");
        }
    }
}

/// Writes and reads enough batches of another partition to displace all other pages from the cache.
fn evict_cache(run: &mut Run, store: &mut RedbStorage) -> Result<(), StorageError> {
    run.history.append_to_quiet_partition(store, CACHE_FILLING_APPENDS)?;
    let log_end = run.history.model.partition_logs.get(QUIET_PARTITION).expect("it was just written").end();
    store.read(&Read {
        partition: QUIET_PARTITION,
        from: Offset::default(),
        until: log_end,
        bytes: UNLIMITED_BYTES,
    })?;
    Ok(())
}

/// Checks that a copy of the store with a damaged row either recovers the correct state or reports the damage.
fn check_start_with_damaged_row(run: &mut Run, device: &Device) {
    let copy = Device::default();
    copy.replace(device.image());
    damage_random_table(&mut run.rng, &copy).expect("the pages are intact");
    match open_store(&copy, &owner()).and_then(|mut store| store.recover()) {
        Ok(recovered) => assert!(recovered == run.history.model.durable, "a damaged row changes the state"),
        Err(StorageError::Damaged { .. }) => run.marks.add(Mark::RedbRejected, 1),
        Err(error) => panic!("a damaged row is not reported as damage: {error}"),
    }
}

/// Changes a row through redb, so that the checksums of the pages stay valid.
fn damage_random_table(rng: &mut Stream, device: &Device) -> Result<(), redb::Error> {
    let database = redb::Builder::new().create_with_backend(device.attach())?;
    let transaction = database.begin_write()?;
    match rng.below(5) {
        0 => damage_random_row::<LogKey>(rng, &transaction, "log", Removal::Forbidden)?,
        1 => damage_random_row::<SnapshotKey>(rng, &transaction, "snapshots", Removal::Allowed)?,
        _ => damage_random_row::<BatchKey>(rng, &transaction, "partition batches", Removal::Allowed)?,
    }
    Ok(transaction.commit()?)
}

fn damage_random_row<K: redb::Key + 'static>(
    rng: &mut Stream,
    transaction: &WriteTransaction,
    table_name: &str,
    removal: Removal,
) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(TableDefinition::<K, &[u8]>::new(table_name))?;
    let mut rows = Vec::new();
    for row in table.iter()? {
        let (key_guard, value_guard) = row?;
        let encoded_key = K::as_bytes(&key_guard.value()).as_ref().to_vec();
        let value = value_guard.value().to_vec();
        if value.len() > CHECKSUM_BYTES {
            rows.push((encoded_key, value));
        }
    }
    let Some((mut key, mut value)) = pick_if_any(rng, &rows).cloned() else {
        return Ok(());
    };
    match rng.below(5) {
        0 | 1 if removal == Removal::Allowed => {
            table.remove(K::from_bytes(&key))?;
            return Ok(());
        }
        // The value ends within its checksum or just after it.
        2 => value.truncate(below(rng, CHECKSUM_BYTES + 4)),
        // One bit of the value flips.
        3 => {
            let offset = below(rng, value.len());
            value[offset] ^= 1;
        }
        // The row is copied to a key that differs in one bit, with a checksum that is valid there.
        _ => {
            let offset = below(rng, key.len());
            key[offset] ^= 0x40;
            let key_length = to_u64(key.len()).to_le_bytes();
            let checksum = xxh3_64(&[&key_length, &key[..], &value[CHECKSUM_BYTES..]].concat());
            value[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    table.insert(K::from_bytes(&key), &value[..])?;
    Ok(())
}
