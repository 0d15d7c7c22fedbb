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
use super::history::{Appends, QUIET_PARTITION};
use super::marks::Mark;
use super::run::{Run, pick_if_any};
use crate::cluster::storage::block_device::Device;
use crate::cluster::storage::suite::{knows_its_owner, owner};
use crate::kit::runtime::choice::below;

/// Length of the checksum with which each value begins.
const CHECKSUM_BYTES: usize = 8;
/// Length above which a batch is distinctive enough to be found among the bytes of the device.
const DISTINCTIVE_BATCH_BYTES: usize = 32;

/// Whether a row may be removed, because the store can detect its absence.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Removal {
    Allowed,
    Forbidden,
}

pub(super) fn simulate(run: &mut Run) {
    let device = Device::default();
    knows_its_owner(|owner| open_store(&device, owner).map(drop));
    let mut store = open_store(&device, &owner()).expect("the disk is intact");
    for _ in 0..run.rng.between(2, 25) {
        run.history.perform_next_step(&mut store).expect("the disk is intact");
        device.settle();
    }
    let snapshot = run.history.model.durable.snapshot.as_ref().expect("the node is a member");
    store.save(snapshot).expect("the current snapshot can be saved again");
    match run.rng.below(6) {
        0 => check_repair(run, &device, &mut store).expect("only one batch is damaged"),
        1 => {
            let state_bytes = 0;
            run.history.install_snapshot(&mut store, state_bytes).expect("the disk is intact");
            drop(store);
            backups::back_up_and_restore(run, || open_store(&device, &owner())).expect("the disk is intact");
        }
        _ => {
            drop(store);
            device.settle();
            for _ in 0..4 {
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
    let log_start = run.history.model.records.get(partition).expect("the batch is live").start();
    if run.rng.chance(1, 2) {
        // The log is truncated after the first live record of the batch.
        let logs = vec![Change { partition, what: What::Truncate(batch.first.max(log_start).plus(1)) }];
        run.history.write(store, WriteBatch { logs, ..WriteBatch::default() })?;
    }
    run.print_event(format_args!("the batch at {} of {partition} decays", batch.first));
    device.settle();
    let image = device.image();
    let bytes = image.copy(0..image.len());
    // Invert the first byte of each copy of the batch on the device.
    for (offset, _) in
        bytes.windows(batch.records.len()).enumerate().filter(|(_, window)| **window == batch.records)
    {
        StorageBackend::write(device, to_u64(offset), &[!bytes[offset]]).expect("the disk is writable");
    }
    // The store reads the damaged page only after other data has displaced it from the cache.
    run.history.append(store, Appends { count: 400, bytes_each: 30_000 })?;
    let quiet_log_end = run.history.model.records.get(QUIET_PARTITION).expect("it was just written").end();
    store.read(&Read {
        partition: QUIET_PARTITION,
        from: Offset::default(),
        until: quiet_log_end,
        bytes: usize::MAX,
    })?;

    let read = Read { partition, from: log_start, until: batch.end(), bytes: usize::MAX };
    match store.read(&read) {
        Ok(read_batches) => {
            assert!(
                run.history.model.records.read(&read).starts_with(&read_batches),
                "a read returns other batches"
            )
        }
        Err(error) => assert!(batch.first <= log_start, "damage fails the read of an earlier batch: {error}"),
    }
    let is_unreadable = store.read(&Read { from: batch.first, ..read }).is_err();
    let batches = run.history.original_batches(partition, log_start, batch.end());
    let result = store.upkeep(&Upkeep::Repair { partition, batches })?;
    assert_eq!(
        result,
        UpkeepResult::Repaired(is_unreadable.into()),
        "a repair replaces exactly the lost batches"
    );
    if is_unreadable {
        run.marks.add(Mark::RedbRepaired, 1);
        assert!(store.recover()? == run.history.model.durable, "a repair changes the log");
    }
    Ok(())
}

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
    // The type argument is the key of the table.
    match rng.below(5) {
        0 => damage_random_row::<u64>(rng, &transaction, "log", Removal::Forbidden)?,
        1 => damage_random_row::<(u64, u64, u64)>(rng, &transaction, "snapshots", Removal::Allowed)?,
        _ => damage_random_row::<(u64, u32, u64)>(rng, &transaction, "partition batches", Removal::Allowed)?,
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
        let (key, value) = row?;
        rows.push((K::as_bytes(&key.value()).as_ref().to_vec(), value.value().to_vec()));
    }
    rows.retain(|(_, value)| value.len() > CHECKSUM_BYTES);
    let Some((mut key, mut value)) = pick_if_any(rng, &rows).cloned() else {
        return Ok(());
    };
    match rng.below(5) {
        0 | 1 if removal == Removal::Allowed => {
            table.remove(K::from_bytes(&key))?;
            return Ok(());
        }
        2 => value.truncate(below(rng, 12)),
        3 => {
            let offset = below(rng, value.len());
            value[offset] ^= 1;
        }
        _ => {
            // A copy under another key, with a checksum that is valid there.
            let offset = below(rng, key.len());
            key[offset] ^= 0x40;
            let checksum =
                xxh3_64(&[&to_u64(key.len()).to_le_bytes(), &key[..], &value[CHECKSUM_BYTES..]].concat());
            value[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    table.insert(K::from_bytes(&key), &value[..])?;
    Ok(())
}
