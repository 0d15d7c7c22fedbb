//! Recovers, backs up and restores the disks of stopped nodes, as an operator does.
//!
//! It runs the production code on a store that no process has open.

use rivven_cluster::driver::backup::{Backup, BackupError, Contents, back_up_with_database};
use rivven_cluster::driver::{FileBytes as _, Folder as _, Owner, SegmentStorage, Storage};
use rivven_cluster::node::{Durable, Holdings};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{StateMachine, Stored};
use rivven_cluster::time::WallSeconds;

use crate::cluster::storage::block_device::Cut;
use crate::cluster::storage::folder::SimFolder;

/// What the last remaining node held before a recovery or restore.
#[derive(Clone, Debug)]
pub struct SurvivorState {
    /// Its durable state at that time.
    pub durable: Durable,
    /// What it holds of the partitions, as reported to the operator.
    pub holdings: Holdings,
}

/// A backup, with the durable state that it was made from.
#[derive(Clone, Debug)]
pub struct OfflineBackup {
    /// The durable state at that time.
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
    let durable = storage.recover()?;
    let recovery = durable.survive_at(owner.node, wall_clock)?;
    storage.write(&recovery.batch)?;
    let holdings = recovery.holdings(owner.node).map_err(rivven_cluster::node::StartError::from)?;
    Ok(SurvivorState { durable, holdings })
}

/// Number of damaged copies of a backup that are tried before a restore.
const DAMAGED_COPY_COUNT: usize = 4;

/// Size of the segments into which a damaged copy is restored.
const SEGMENT_BYTES: u64 = 32 * 1024;

/// Name of the backup file.
const BACKUP_FILE_NAME: &str = "backup";

/// Returns a power loss that drops everything unsynced.
///
/// It hits as soon as a command of the operator has ended, because all results of the command must be durable by
/// then.
pub fn power_loss() -> (Cut, Stream) {
    (Cut::Lost, Seed::new(0).stream("power", 0))
}

/// Backs up a node.
///
/// # Errors
///
/// The error that the operator gets.
pub fn back_up(
    storage: &mut dyn Storage,
    machine: &mut dyn StateMachine,
    owner: &Owner,
    durable: Durable,
) -> Result<OfflineBackup, BackupError> {
    let folder = SimFolder::default();
    back_up_with_database(storage, machine, owner, &folder.attach(), BACKUP_FILE_NAME)?;
    folder.settle();
    let (cut, mut rng) = power_loss();
    folder.cut(cut, &mut rng);
    let backup_file = folder.attach().open(BACKUP_FILE_NAME)?;
    let mut file = vec![0; to_usize(backup_file.length()?)];
    backup_file.read(0, &mut file)?;
    Ok(OfflineBackup { durable, file })
}

/// Opens and checks a backup, and passes it to `write_to_disk`, which restores it to a disk.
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
    let holdings = backup.survivor()?.holdings(owner.node);
    let holdings = holdings.map_err(rivven_cluster::node::StartError::from)?;
    write_to_disk(backup)?;
    Ok(SurvivorState { durable: offline_backup.durable.clone(), holdings })
}

/// Checks that copies of a backup with one flipped bit cannot be restored.
fn assert_damaged_copies_are_rejected(
    owner: &Owner,
    offline_backup: &OfflineBackup,
    wall_clock: WallSeconds,
) {
    let mut rng = Seed::new(wall_clock.0.into()).stream("damaged backups", 0);
    for _ in 0..DAMAGED_COPY_COUNT {
        let mut file = offline_backup.file.clone();
        let offset = rng.below(to_u64(file.len()));
        file[to_usize(offset)] ^= 1 << rng.below(8);
        let salt = 0;
        let open = |folder| SegmentStorage::open_sized(folder, owner, salt, SEGMENT_BYTES);
        let restore = || {
            let damaged = Backup::open(&file[..], owner)?;
            if damaged.check_database().is_err() {
                // A restore would need a database, so the checksums alone must reject the file.
                return damaged.verify();
            }
            damaged.at(wall_clock).restore_to(&SimFolder::default().attach(), open)?;
            Ok(())
        };
        let restored = restore();
        assert!(restored.is_err(), "a backup with a flipped bit in byte {offset} is restored");
    }
}
