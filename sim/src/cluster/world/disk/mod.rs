//! The disk of a node. Its store is either a model in memory, or a production store on a simulated medium.
//!
//! The *log* is that store, as opposed to the application's database. A disk *settles* when its pending operations complete.
//! A *crash* is a power loss or a killed process. An *image* is a copy of the durable content.

mod operations;

use bytes::Bytes;
use rivven_cluster::driver::backup::BackupError;
use rivven_cluster::driver::{Folder as _, Owner, Storage, StorageError};
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Durable, NodeInput, StartError, StoreTask, WriteBatch};
use rivven_cluster::partition::log::{Logs, Read};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::raft::Snapshot;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{self, StateMachine};
use rivven_cluster::time::WallSeconds;

use super::inventory::{Inventory, SegmentOffset};
use super::stored::{Image, InterruptedWrite, ModelImage, ProductionDisk};
use crate::cluster::scenario::shape::Store;
use crate::cluster::storage::block_device::{CrashMode, Device, DiskFaults};
use crate::cluster::storage::content::Content;
use crate::cluster::storage::folder::{self, SimFolder};
use crate::cluster::storage::offline::{self, OfflineBackup, SurvivorState};

/// The disk of a node. At most one write of its log is in progress.
pub(super) struct NodeDisk {
    /// The store, with the Raft log and the records.
    log: LogDisk,
    /// The database, if the application keeps its state on disk.
    pub(super) database: DatabaseDisk,
    /// Whether an idle store does its maintenance.
    pub(super) is_compaction_enabled: bool,
    /// `None` while no write is in progress.
    pending_write: Option<PendingWrite>,
    /// The last scrub or repair task, with its result, until [`take_upkeep`](Self::take_upkeep).
    last_upkeep: Option<(Upkeep, UpkeepResult)>,
    /// Whether an operation that changes the store has failed in this process.
    has_failed: bool,
    /// Whether the node has changed the store after a change had failed, which is a bug.
    pub(super) was_changed_after_failure: bool,
}

/// The task of a write in progress.
enum PendingWrite {
    /// It runs when its result is due, or before the next task.
    Deferred(StoreTask),
    /// It has run, and this is its result.
    Executed(NodeInput),
}

/// The store of a node, with the medium that holds it.
enum LogDisk {
    /// Models the contract of a store: each write batch is stored whole or not at all.
    Model(Box<ModelDisk>),
    /// A production store, on a medium that tears, corrupts and misdirects writes.
    Production(Box<ProductionDisk>),
}

/// A model of a store, in memory.
#[derive(Default)]
struct ModelDisk {
    durable: Durable,
    /// Records of the partitions.
    records: Logs<Bytes>,
    /// The batch that is being written. A crash may keep or lose it.
    in_flight: Option<WriteBatch>,
    disk_faults: DiskFaults,
}

/// The device of a database.
#[derive(Default)]
pub(super) struct DatabaseDisk {
    pub(super) device: Device,
    /// Whether a state machine has ever kept a database on the device.
    pub(super) has_database: bool,
    /// Highest release of the application that has ever opened the database.
    pub(super) highest_release_opened: u16,
    /// Whether a fault has occurred since the database was opened that would explain an error.
    pub(super) has_excusing_fault: bool,
    /// Whether the device may still hold the database of another cluster.
    pub(super) may_be_foreign: bool,
    /// Whether it is a bug if the database lacks a complete state. That holds once the node has restored a snapshot, and has
    /// space to keep a copy of its state during the next restore.
    pub(super) must_have_state: bool,
    /// Capacity in bytes, if an operator has added space.
    pub(super) enlarged_capacity: Option<u64>,
}

/// The durable contents of the disk of a database.
#[derive(Clone, Default)]
pub(super) struct DatabaseImage {
    pub(super) blocks: Content,
    pub(super) files: folder::Image,
}

impl DatabaseImage {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.files.is_empty()
    }
}

impl NodeDisk {
    pub(super) fn new(store: Store) -> NodeDisk {
        let log = match store {
            Store::Batches => LogDisk::Model(Box::default()),
            #[cfg(not(feature = "cluster"))]
            Store::Redb => unreachable!("an application runs on the segment log"),
            #[cfg(feature = "cluster")]
            Store::Redb => LogDisk::Production(Box::new(ProductionDisk::new(Device::default()))),
            Store::Segments => LogDisk::Production(Box::new(ProductionDisk::new(SimFolder::default()))),
        };
        NodeDisk {
            log,
            database: DatabaseDisk::default(),
            is_compaction_enabled: false,
            pending_write: None,
            last_upkeep: None,
            has_failed: false,
            was_changed_after_failure: false,
        }
    }

    /// Opens the disk for a new process and reads the durable state. A store that is damaged or contradicts itself is
    /// quarantined.
    pub(super) fn open(&mut self, owner: &Owner) -> Result<Durable, StorageError> {
        self.has_failed = false;
        let durable = self.open_log(owner)?;
        let is_inconsistent =
            matches!(durable.check(owner.node), Err(StartError::Recovery(_) | StartError::SnapshotMissing));
        if is_inconsistent {
            self.quarantine()?;
            return self.open_log(owner);
        }
        Ok(durable)
    }

    fn open_log(&mut self, owner: &Owner) -> Result<Durable, StorageError> {
        match &mut self.log {
            LogDisk::Model(disk) => Ok(disk.durable.clone()),
            LogDisk::Production(disk) => disk.open(owner),
        }
    }

    /// Makes this node the only member of its cluster, as `recover --unsafe` does. Its process must have ended.
    pub(super) fn force_recovery(
        &mut self,
        owner: &Owner,
        wall_clock: WallSeconds,
    ) -> Result<SurvivorState, BackupError> {
        match &mut self.log {
            LogDisk::Model(disk) => offline::recover(disk.as_mut(), owner, wall_clock),
            LogDisk::Production(disk) => {
                let survivor = offline::recover(disk.medium.open_offline(owner)?.as_mut(), owner, wall_clock);
                disk.cut_power_after_command();
                survivor
            }
        }
    }

    /// Backs the node up. Its process must have ended.
    pub(super) fn back_up(
        &mut self,
        owner: &Owner,
        machine: &mut dyn StateMachine,
    ) -> Result<OfflineBackup, BackupError> {
        let durable = self.read_durable(owner)?;
        match &mut self.log {
            LogDisk::Model(disk) => offline::back_up(disk.as_mut(), machine, owner, durable),
            LogDisk::Production(disk) => {
                let backup =
                    offline::back_up(disk.medium.open_offline(owner)?.as_mut(), machine, owner, durable);
                disk.cut_power_after_command();
                backup
            }
        }
    }

    /// Replaces the content of the disk by a backup. The process must have ended.
    pub(super) fn restore(
        &mut self,
        owner: &Owner,
        offline_backup: &OfflineBackup,
        wall_clock: WallSeconds,
        database: Option<&state_machine::Stored>,
    ) -> Result<SurvivorState, BackupError> {
        self.wipe_log();
        match &mut self.log {
            LogDisk::Model(disk) => offline::restore(owner, offline_backup, database, wall_clock, |backup| {
                backup.restore(disk.as_mut())
            }),
            LogDisk::Production(disk) => {
                let survivor = offline::restore(owner, offline_backup, database, wall_clock, |backup| {
                    disk.medium.restore(owner, backup)
                });
                disk.cut_power_after_command();
                survivor
            }
        }
    }

    /// Reads the durable state. The process must have ended.
    pub(super) fn read_durable(&mut self, owner: &Owner) -> Result<Durable, StorageError> {
        match &mut self.log {
            LogDisk::Model(disk) => Ok(disk.durable.clone()),
            LogDisk::Production(disk) => disk.read_durable(owner),
        }
    }

    /// Quarantines the store, as if it were damaged. A process that starts on the disk finds nothing.
    pub(super) fn quarantine(&mut self) -> Result<(), StorageError> {
        match &mut self.log {
            LogDisk::Model(disk) => {
                // `standing` is the node's state in the bootstrap protocol.
                disk.durable = Durable { standing: FormationState::Damaged, ..Durable::default() };
                disk.records = Logs::default();
                Ok(())
            }
            LogDisk::Production(disk) => {
                // The simulator quarantines the store, not the node, so the disk faults are suspended meanwhile. They stay
                // active for the next start.
                let faults = disk.medium.disk_faults();
                disk.medium.set_disk_faults(DiskFaults::default());
                let result = disk.quarantine();
                disk.medium.set_disk_faults(faults);
                result
            }
        }
    }

    /// Records a snapshot that the store has saved, which is durable only after [`complete_save`](Self::complete_save).
    pub(super) fn track_pending_save(&mut self, snapshot: &Snapshot) {
        if let Some(disk) = self.production_disk() {
            disk.inventory.snapshots.begin_save(snapshot.at);
        }
    }

    /// Completes the save of a snapshot.
    pub(super) fn complete_save(&mut self) {
        if let LogDisk::Production(disk) = &mut self.log {
            disk.medium.settle();
            disk.inventory.snapshots.complete_save();
        }
    }

    /// Checks whether the write in progress creates, renames or removes a file.
    pub(super) fn has_pending_name_change(&self) -> bool {
        self.folder().is_some_and(SimFolder::is_renaming)
    }

    /// Ends the process with a crash of the kind `crash_mode`, and decides what happens to the write in progress.
    pub(super) fn crash(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> InterruptedWrite {
        // With the clone, the draws for the log do not depend on whether there is a database.
        self.database.crash(crash_mode, &mut rng.clone());
        self.crash_log(crash_mode, rng)
    }

    /// Like [`Self::crash`], for the log only.
    pub(super) fn crash_log(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> InterruptedWrite {
        self.run_deferred_write();
        self.pending_write = None;
        match &mut self.log {
            LogDisk::Model(disk) => disk.crash(rng),
            LogDisk::Production(disk) => disk.crash(crash_mode, rng),
        }
    }

    /// Returns a copy of the durable content.
    pub(super) fn image(&self) -> Image {
        match &self.log {
            LogDisk::Model(disk) => Image::Model(Box::new(ModelImage {
                durable: disk.durable.clone(),
                records: disk.records.clone(),
            })),
            LogDisk::Production(disk) => disk.medium.image(),
        }
    }

    /// Replaces the content of the disk by an image. The process must have ended. Returns `true` if the content
    /// changed.
    pub(super) fn load_image(&mut self, image: Image) -> bool {
        let has_changed = self.image() != image;
        match (&mut self.log, image) {
            (LogDisk::Model(disk), Image::Model(image)) => {
                disk.durable = image.durable;
                disk.records = image.records;
            }
            (LogDisk::Production(disk), image) => disk.replace(image),
            (LogDisk::Model(_), Image::Blocks(_) | Image::Files(_)) => {
                unreachable!("an image goes back to the disk that it was taken of")
            }
        }
        has_changed
    }

    /// Returns the name and the bytes of each file of a segment log. Other disks have none.
    pub(super) fn files(&self) -> Vec<(String, Vec<u8>)> {
        self.folder().map(|folder| folder.image().to_files()).unwrap_or_default()
    }

    /// Returns the number of the segment to which a segment log appends.
    pub(super) fn current_segment(&self) -> Option<u64> {
        self.folder()?.current_segment()
    }

    /// Replaces the files of a segment log. The process must have ended.
    pub(super) fn replace_files(&mut self, files: Vec<(String, Vec<u8>)>) {
        self.load_image(Image::Files(folder::Image::from_files(files)));
    }

    /// Reads the durable state from a copy of a segment log.
    pub(super) fn read_durable_from_copy(&self, owner: &Owner) -> Result<Durable, StorageError> {
        let mut copy = NodeDisk::new(Store::Segments);
        copy.replace_files(self.files());
        copy.open(owner)
    }

    /// Empties the disk. The process must have ended. Returns `true` if the disk held anything.
    pub(super) fn wipe(&mut self) -> bool {
        self.database.replace_contents(DatabaseImage::default());
        self.wipe_log()
    }

    /// Empties the disk, except for the database. Returns `true` if the store held anything.
    fn wipe_log(&mut self) -> bool {
        let old_image = self.image();
        self.load_image(old_image.to_empty());
        !old_image.is_empty()
    }

    /// Flips bits of the stored data and returns their number, which is 0 for the model of a store.
    pub(super) fn inject_bit_rot(&mut self, rng: &mut Stream) -> u64 {
        let Some(disk) = self.production_disk() else { return 0 };
        disk.medium.inject_bit_rot(rng)
    }

    /// Returns the folder of a segment log.
    fn folder(&self) -> Option<&SimFolder> {
        match &self.log {
            LogDisk::Model(_) => None,
            LogDisk::Production(disk) => disk.medium.as_folder(),
        }
    }

    /// Returns the production store, or `None` for the model of a store.
    pub(super) fn production_disk(&mut self) -> Option<&mut ProductionDisk> {
        match &mut self.log {
            LogDisk::Model(_) => None,
            LogDisk::Production(disk) => Some(disk.as_mut()),
        }
    }

    /// Runs the compaction of an idle store to its end, and makes the result visible in its [files](Self::files).
    pub(super) fn finish_compaction(&mut self) {
        if let Some(disk) = self.production_disk() {
            // `tidy` does one step of compaction, and returns whether more remain.
            while disk.store().tidy() == Ok(true) {}
            disk.medium.settle();
        }
    }

    /// Repairs bit rot with a task that comes from the simulator, without the node's knowledge. Declines if the disk has
    /// failed or has a fault.
    pub(super) fn repair_out_of_band(&mut self, task: &Upkeep) -> UpkeepResult {
        self.run_deferred_write();
        if self.has_failed || self.has_error_or_misdirection_fault() {
            return UpkeepResult::Declined;
        }
        let Some(disk) = self.production_disk() else { return UpkeepResult::Declined };
        disk.store().upkeep(task).unwrap_or(UpkeepResult::Declined)
    }

    /// Records the result of a scrub or repair task.
    pub(super) fn record_upkeep(&mut self, owner: &Owner, task: &Upkeep, result: &UpkeepResult) {
        let has_failed = self.has_failed;
        if let Some(disk) = self.production_disk() {
            disk.record_upkeep(owner, task, result, has_failed);
        }
    }

    /// Lets the files of a segment log grow by only `free_space` bytes. `None` lifts the limit.
    pub(super) fn limit_free_space(&mut self, free_space: Option<u64>) {
        if let Some(folder) = self.folder() {
            folder.limit_free_space(free_space);
        }
    }

    /// Checks whether a write has failed for lack of space since the store was opened.
    pub(super) fn has_run_out_of_space(&self) -> bool {
        self.folder().is_some_and(SimFolder::has_run_out_of_space)
    }

    /// Returns the simulator's list of the record batches in a production store, or `None` for the model of a store.
    pub(super) fn inventory(&self) -> Option<&Inventory> {
        match &self.log {
            LogDisk::Model(_) => None,
            LogDisk::Production(disk) => Some(&disk.inventory),
        }
    }

    /// Damages the snapshot of a segment log at `random_offset` modulo its length, unless it is damaged already. Returns
    /// whether it has done any damage.
    pub(super) fn damage_snapshot(&mut self, random_offset: usize) -> bool {
        let Some(ProductionDisk { medium, inventory, .. }) = self.production_disk() else { return false };
        medium.as_folder().is_some_and(|folder| inventory.snapshots.try_damage(folder, random_offset))
    }

    /// Records that the node has reported the repair of its snapshot at `index`.
    pub(super) fn on_snapshot_repaired(&mut self, index: LogIndex) {
        if let Some(disk) = self.production_disk() {
            disk.inventory.snapshots.on_repaired(index);
        }
    }

    /// Checks whether the file of the current snapshot is still damaged.
    pub(super) fn has_damaged_snapshot(&self) -> bool {
        let Some(folder) = self.folder() else { return false };
        let Some(inventory) = self.inventory() else { return false };
        inventory.snapshots.is_damaged(folder, inventory.snapshots.current_position)
    }

    /// Checks whether the store has put a `.gap` file in the place of a segment with a damaged header.
    pub(super) fn has_replaced_segment(&self) -> bool {
        let Some(folder) = self.folder() else { return false };
        let Some(inventory) = self.inventory() else { return false };
        inventory
            .damaged_headers
            .iter()
            .any(|SegmentOffset { file_name: segment, .. }| folder.has_file(&format!("{segment}.gap")))
    }

    /// Deletes the checkpoint of a segment log. The process must have ended.
    pub(super) fn delete_checkpoint(&mut self) {
        if let Some(folder) = self.folder() {
            // There may be no checkpoint yet.
            let _ = folder.attach().remove("checkpoint");
            folder.settle();
        }
    }

    /// Returns the active disk faults.
    pub(super) fn disk_faults(&self) -> DiskFaults {
        match &self.log {
            LogDisk::Model(disk) => disk.disk_faults,
            LogDisk::Production(disk) => disk.medium.disk_faults(),
        }
    }

    /// Changes the active disk faults.
    pub(super) fn change_faults(&mut self, change: impl FnOnce(&mut DiskFaults)) {
        let mut disk_faults = self.disk_faults();
        change(&mut disk_faults);
        self.database.set_faults(disk_faults);
        match &mut self.log {
            LogDisk::Model(disk) => disk.disk_faults = disk_faults,
            LogDisk::Production(disk) => disk.medium.set_disk_faults(disk_faults),
        }
    }
}

/// Used by the commands of an operator, which write synchronously.
impl Storage for ModelDisk {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(self.durable.clone())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.apply(batch);
        Ok(())
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        Ok(self.records.read(read))
    }

    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Ok(())
    }
}

impl ModelDisk {
    fn begin_write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        let failure = |reason: &str| StorageError::Failed {
            place: "the simulated disk".to_owned(),
            reason: reason.to_owned(),
        };
        if self.disk_faults.is_full {
            return Err(failure("no space left"));
        }
        if self.disk_faults.fails_next_sync {
            self.disk_faults.fails_next_sync = false;
            return Err(failure("the sync failed"));
        }
        self.in_flight = Some(batch.clone());
        Ok(())
    }

    fn apply(&mut self, batch: &WriteBatch) {
        self.durable.apply(batch);
        for change in &batch.logs {
            self.records.apply(change);
        }
    }

    fn crash(&mut self, rng: &mut Stream) -> InterruptedWrite {
        let Some(batch) = self.in_flight.take() else { return InterruptedWrite::Idle };
        let has_write_fault = self.disk_faults.is_full || self.disk_faults.fails_next_sync;
        if has_write_fault || rng.chance(1, 2) {
            // The model can only lose a whole batch, which is typical of every kind of crash.
            return InterruptedWrite::Lost { is_typical: true };
        }
        self.apply(&batch);
        InterruptedWrite::Kept
    }
}
