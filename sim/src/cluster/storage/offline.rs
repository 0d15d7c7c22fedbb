//! Recovers, backs up and restores the disks of stopped nodes, as an operator does.
//!
//! It runs the production code on a store that no process has open. The [`Owner`] of a store is its node and that node's cluster.

use rivven_cluster::driver::backup::{Backup, BackupError, Contents, back_up_with_database};
use rivven_cluster::driver::{FileBytes as _, Folder as _, Owner, SegmentStorage, Storage};
use rivven_cluster::node::{Durable, Holdings, StartError};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{StateMachine, Stored};
use rivven_cluster::time::WallSeconds;

use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::storage::folder::SimFolder;

/// Number of damaged copies of a backup that are tried before a restore.
const DAMAGED_COPY_COUNT: usize = 4;

/// Size of the segments into which a damaged copy is restored.
const SEGMENT_BYTES: u64 = 32 * 1024;

/// Checksum salt of those segments. Any value will do.
const SEGMENT_SALT: u64 = 0;

const BACKUP_FILE_NAME: &str = "backup";

/// The state of the last remaining node (the survivor) before a recovery or restore.
#[derive(Clone, Debug)]
pub struct SurvivorState {
    /// The state that its store had persisted.
    pub durable: Durable,
    /// Which partitions it has completely, in part or not at all, as reported to the operator.
    pub holdings: Holdings,
}

/// A backup, with the durable state that it was made from.
#[derive(Clone, Debug)]
pub struct OfflineBackup {
    /// The state that the store had persisted at the time of the backup.
    pub durable: Durable,
    /// Bytes of the backup file.
    pub file: Vec<u8>,
}

/// Makes a node the only member of its cluster, as `recover --unsafe` does.
///
/// # Errors
///
/// The error that the operator gets.
pub fn recover(
    storage: &mut dyn Storage,
    owner: &Owner,
    wall_clock: WallSeconds,
) -> Result<SurvivorState, BackupError> {
    // `Storage::recover` only reads the persisted state.
    let durable = storage.recover()?;
    // `survive_at` prepares the write that forces a cluster of one node.
    let recovery = durable.survive_at(owner.node, wall_clock)?;
    storage.write(&recovery.batch)?;
    let holdings = recovery.holdings(owner.node).map_err(StartError::from)?;
    Ok(SurvivorState { durable, holdings })
}

/// Returns the random stream for the power loss that follows each command of an operator.
///
/// That power loss ([`CrashMode::Lost`]) drops everything unsynced, because all results of the command must be durable.
pub fn power_loss_rng() -> Stream {
    Seed::new(0).stream("power", 0)
}

/// Backs up a node, and reads the backup file back after a power loss. `durable` is passed through to the result.
///
/// # Errors
///
/// The error that the operator gets.
pub fn back_up(
    storage: &mut dyn Storage,
    state_machine: &mut dyn StateMachine,
    owner: &Owner,
    durable: Durable,
) -> Result<OfflineBackup, BackupError> {
    let folder = SimFolder::default();
    back_up_with_database(storage, state_machine, owner, &folder.attach(), BACKUP_FILE_NAME)?;
    // Complete the pending disk commands, and then cut the power.
    folder.settle();
    folder.cut(CrashMode::Lost, &mut power_loss_rng());
    let file_handle = folder.attach().open(BACKUP_FILE_NAME)?;
    let mut bytes = vec![0; to_usize(file_handle.length()?)];
    file_handle.read(0, &mut bytes)?;
    Ok(OfflineBackup { durable, file: bytes })
}

/// Opens and checks a backup, and passes it to `write_to_disk`, which restores it to a disk.
///
/// The restored node derives its new log index and term from `wall_clock`.
///
/// # Errors
///
/// The error that the operator gets.
pub fn restore(
    owner: &Owner,
    offline_backup: &OfflineBackup,
    database: Option<&Stored>,
    wall_clock: WallSeconds,
    write_to_disk: impl FnOnce(Backup<&[u8]>) -> Result<Contents, BackupError>,
) -> Result<SurvivorState, BackupError> {
    assert_damaged_copies_are_rejected(owner, offline_backup, wall_clock);
    let mut backup = Backup::open(&offline_backup.file[..], owner)?.at(wall_clock);
    if let Some(database) = database {
        backup = backup.with_database(database);
    }
    // A restore includes a forced recovery, which makes this node the only member.
    let recovery = backup.survivor()?;
    let holdings = recovery.holdings(owner.node).map_err(StartError::from)?;
    write_to_disk(backup)?;
    Ok(SurvivorState { durable: offline_backup.durable.clone(), holdings })
}

/// Checks that copies of a backup with one flipped bit cannot be restored.
fn assert_damaged_copies_are_rejected(
    owner: &Owner,
    offline_backup: &OfflineBackup,
    wall_clock: WallSeconds,
) {
    let WallSeconds(seconds) = wall_clock;
    let mut rng = Seed::new(seconds.into()).stream("damaged backups", 0);
    for _ in 0..DAMAGED_COPY_COUNT {
        let mut bytes = offline_backup.file.clone();
        let offset = rng.below(to_u64(bytes.len()));
        let bit_mask = 1 << rng.below(8);
        bytes[to_usize(offset)] ^= bit_mask;
        let result = try_restore(&bytes, owner, wall_clock);
        assert!(result.is_err(), "a backup with a flipped bit in byte {offset} is restored");
    }
}

/// Restores a backup file to a scratch disk.
fn try_restore(bytes: &[u8], owner: &Owner, wall_clock: WallSeconds) -> Result<(), BackupError> {
    let backup = Backup::open(bytes, owner)?;
    let needs_database = backup.check_database().is_err();
    if needs_database {
        // Without a database, a restore would fail in any case. So only verify the checksums.
        return backup.verify();
    }
    let open_store = |folder| SegmentStorage::open_sized(folder, owner, SEGMENT_SALT, SEGMENT_BYTES);
    backup.at(wall_clock).restore_to(&SimFolder::default().attach(), open_store)?;
    Ok(())
}
