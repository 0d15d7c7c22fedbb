//! A production store on a simulated medium, used as the disk of a node.
//!
//! A *crash* (on a medium, `cut`) kills the process or cuts the power. It can interrupt any disk command since the medium last
//! *settled*, that is, completed its pending commands. *Decay* is bit rot in the records of a running node. The [`Inventory`]
//! tracks what the store should hold. `attach` returns the handle through which a new process uses a medium.

use bytes::Bytes;
#[cfg(feature = "cluster")]
use rivven_cluster::driver::RedbStorage;
use rivven_cluster::driver::backup::{Backup, BackupError, Contents};
use rivven_cluster::driver::{
    Owner, ReadOnly, SegmentStorage, Storage, StorageError, open_or_quarantine, quarantine_store,
};
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::BootId;
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Logs, Read};
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::rng::Stream;

use super::decay::{Decay, SEGMENT_BYTES, undo_fatal_damage};
use super::inventory::{BatchId, Inventory, starts_after_quarantine};
use crate::cluster::storage::block_device::{CrashMode, Device, DiskFaults, Loss};
use crate::cluster::storage::content::Content;
use crate::cluster::storage::folder::{self, SimFolder};
use crate::cluster::storage::offline;
use crate::cluster::storage::resumed::{READ_ONLY_SALT, with_batches_from_full_read};

/// The simulated medium that holds a store: a block device or a folder.
pub(super) trait Medium: Send {
    /// Opens the store for a process and reads the durable state. A folder quarantines a damaged store.
    fn open(&self, owner: &Owner, inventory: &Inventory)
    -> Result<(Box<dyn Storage>, Durable), StorageError>;
    /// Returns the medium if it is a folder.
    fn as_folder(&self) -> Option<&SimFolder> {
        None
    }
    /// Opens the store as the offline tools of an operator do, without reading it.
    fn open_offline(&self, owner: &Owner) -> Result<Box<dyn Storage>, StorageError>;
    /// Restores a backup to the empty medium, as the offline tool does.
    fn restore(&self, owner: &Owner, backup: Backup<&[u8]>) -> Result<Contents, BackupError>;
    /// Moves the store out of the way, so that the next process finds none.
    fn quarantine(&self) -> Result<(), StorageError>;
    /// Completes all disk commands so far, so that no crash interrupts them. Unsynced writes can still be lost.
    fn settle(&self);

    /// Crashes the process at a random point among the disk commands that have not settled.
    fn crash(&self, crash_mode: CrashMode, rng: &mut Stream) -> Loss;

    /// Returns the durable content.
    fn image(&self) -> Image;

    /// Replaces the whole content.
    fn replace(&self, image: Image);

    /// Simulates bit rot: damages a few stored bytes, and returns how many.
    fn inject_bit_rot(&self, rng: &mut Stream) -> u64;
    fn disk_faults(&self) -> DiskFaults;
    fn set_disk_faults(&self, disk_faults: DiskFaults);
}

/// What happened to the write in progress when the process ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum InterruptedWrite {
    /// No write was in progress.
    Idle,
    /// The write is durable, but the node was not notified.
    Kept,
    /// The write is lost, whole or in part. `is_typical` is set if the crash mode had its distinctive effect, such as a
    /// torn write (see [`Loss::is_typical_of`](crate::cluster::storage::block_device::Loss::is_typical_of)).
    Lost { is_typical: bool },
}

/// A production store with its medium.
pub(super) struct ProductionDisk {
    pub(super) medium: Box<dyn Medium>,
    /// `None` while no process runs.
    store: Option<Box<dyn Storage>>,
    /// Whether a write has begun and the disk has not settled since.
    is_writing: bool,
    /// Whether a damaged store was quarantined. A folder records this itself.
    is_quarantined: bool,
    pub(super) inventory: Inventory,
}

impl ProductionDisk {
    pub(super) fn new(medium: impl Medium + 'static) -> ProductionDisk {
        ProductionDisk {
            medium: Box::new(medium),
            store: None,
            is_writing: false,
            is_quarantined: false,
            inventory: Inventory::default(),
        }
    }

    /// Cuts the power right after an offline command of an operator, whose effects must be durable by then.
    pub(super) fn cut_power_after_command(&self) {
        self.medium.settle();
        self.medium.crash(CrashMode::Lost, &mut offline::power_loss_rng());
    }

    pub(super) fn store(&mut self) -> &mut dyn Storage {
        self.store.as_deref_mut().expect("a running process has opened its store")
    }

    /// Reads the durable state while no process runs.
    pub(super) fn read_durable(&mut self, owner: &Owner) -> Result<Durable, StorageError> {
        let durable = self.medium.open_offline(owner)?.recover();
        self.medium.settle();
        durable
    }

    /// Opens the store for a new process, and returns its durable state. Quarantines a store that is permanently damaged.
    pub(super) fn open(&mut self, owner: &Owner) -> Result<Durable, StorageError> {
        if let Some(folder) = self.medium.as_folder() {
            undo_fatal_damage(folder, &mut self.inventory, owner);
        }
        let has_disk_fault = self.medium.disk_faults().causes_errors();
        let open_result = match self.medium.open(owner, &self.inventory) {
            // Without an active fault, the error is permanent.
            Err(StorageError::Damaged { .. } | StorageError::Open { .. }) if !has_disk_fault => {
                self.quarantine()?;
                self.medium.open(owner, &self.inventory)
            }
            open_result => open_result,
        };
        let (store, mut durable) = open_result?;
        self.medium.settle();
        // After a quarantine, an empty store must not look like that of a new node.
        let looks_like_new_node = durable.standing == FormationState::Fresh;
        if self.is_quarantined && looks_like_new_node {
            durable = Durable { standing: FormationState::Damaged, ..Durable::default() };
        }
        self.inventory.on_opened(&durable);
        self.store = Some(store);
        Ok(durable)
    }

    pub(super) fn quarantine(&mut self) -> Result<(), StorageError> {
        self.store = None;
        self.is_quarantined = true;
        self.medium.quarantine()?;
        self.medium.settle();
        Ok(())
    }

    /// Writes a batch, which a crash can tear until the disk [settles](ProductionDisk::settle).
    pub(super) fn begin_write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.inventory.begin_write(batch);
        self.is_writing = true;
        self.store().write(batch)
    }

    pub(super) fn settle(&mut self) {
        self.medium.settle();
        self.is_writing = false;
    }

    /// Records the result of an *upkeep* task, a scrub or a repair, if the store has decayed.
    ///
    /// After a whole pass of the scrub, checks whether the store is intact again, unless an operation of the store has
    /// failed.
    pub(super) fn record_upkeep(
        &mut self,
        owner: &Owner,
        task: &Upkeep,
        result: &UpkeepResult,
        has_store_failed: bool,
    ) {
        if !self.inventory.has_decayed() {
            return;
        }
        let Some(folder) = self.medium.as_folder() else { return };
        folder.settle();
        if let Upkeep::Repair { partition, batches } = task
            && matches!(result, UpkeepResult::Repaired(_))
        {
            for batch in batches.iter() {
                self.inventory.on_repaired(BatchId { partition: *partition, first_offset: batch.first });
            }
        }
        let is_scrub_complete = matches!(result, UpkeepResult::Scrubbed(scrub) if scrub.ends_pass);
        if is_scrub_complete && !has_store_failed {
            let read_only_store = SegmentStorage::open(ReadOnly(folder.attach()), owner, READ_ONLY_SALT);
            if let Ok(durable) = read_only_store.and_then(|mut store| store.recover()) {
                self.inventory.on_verified(&durable);
            }
        }
    }

    /// Plans damage to a batch, in its header if `hits_header`. The store must be open.
    ///
    /// Returns `None` if the batch cannot be read, the medium is no folder, or [`Decay::plan`] declines.
    pub(super) fn plan_decay(
        &mut self,
        owner: &Owner,
        batch_id: BatchId,
        hits_header: bool,
    ) -> Option<Decay> {
        let batches = self.store().read(&single_batch_read(batch_id)).ok()?;
        let folder = self.medium.as_folder()?;
        let batch = batches.first()?;
        Decay::plan(folder, &self.inventory, owner, batch_id.partition, batch, hits_header)
    }

    /// Copies the batches that will be lost to the inventory, and then does the planned damage.
    pub(super) fn apply_decay(&mut self, decay: Decay) {
        for &batch_id in &decay.lost_batches {
            let batches = self.store().read(&single_batch_read(batch_id)).unwrap_or_default();
            let originals =
                batches.into_iter().map(|batch| (BatchId { first_offset: batch.first, ..batch_id }, batch));
            self.inventory.original_batches.extend(originals);
        }
        if let Some(folder) = self.medium.as_folder() {
            decay.apply(folder, &mut self.inventory);
        }
    }

    /// Crashes the process that has the store open.
    pub(super) fn crash(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> InterruptedWrite {
        let was_writing = core::mem::take(&mut self.is_writing);
        // Crash the medium first: writes that the store makes while it is dropped must not be saved.
        let loss = self.medium.crash(crash_mode, rng);
        self.store = None;
        if loss.has_lost_data() {
            InterruptedWrite::Lost { is_typical: loss.is_typical_of(crash_mode) }
        } else if was_writing {
            InterruptedWrite::Kept
        } else {
            InterruptedWrite::Idle
        }
    }

    /// Replaces the content of the disk. An empty image stands for a new disk, which has no quarantined store.
    pub(super) fn replace(&mut self, image: Image) {
        if image.is_empty() {
            self.is_quarantined = false;
        }
        // The new inventory has not seen the writes that are in the image.
        let is_from_image = !image.is_empty();
        self.inventory = Inventory::new(is_from_image);
        self.medium.replace(image);
    }
}

/// Returns a read of exactly one batch: a read always returns its first batch, even with a limit of 0 `bytes`.
fn single_batch_read(BatchId { partition, first_offset }: BatchId) -> Read {
    Read { partition, from: first_offset, until: first_offset.next(), bytes: 0 }
}

#[cfg(feature = "cluster")]
fn open_redb(device: &Device, owner: &Owner) -> Result<RedbStorage, StorageError> {
    let device = device.attach();
    let location = format!("the disk of node {}", owner.node);
    device.make(&location, owner)?;
    RedbStorage::open_backend(device, &location, owner)
}

fn open_segments(folder: SimFolder, owner: &Owner) -> Result<SegmentStorage<SimFolder>, StorageError> {
    let salt = owner.node.value();
    SegmentStorage::open_sized(folder, owner, salt, SEGMENT_BYTES)
}

#[cfg(feature = "cluster")]
impl Medium for Device {
    fn open(&self, owner: &Owner, _: &Inventory) -> Result<(Box<dyn Storage>, Durable), StorageError> {
        let mut store = self.open_offline(owner)?;
        let durable = store.recover()?;
        Ok((store, durable))
    }

    fn open_offline(&self, owner: &Owner) -> Result<Box<dyn Storage>, StorageError> {
        Ok(Box::new(open_redb(self, owner)?))
    }

    fn restore(&self, owner: &Owner, backup: Backup<&[u8]>) -> Result<Contents, BackupError> {
        backup.restore(&mut open_redb(self, owner)?)
    }

    fn quarantine(&self) -> Result<(), StorageError> {
        Device::replace(self, Content::default());
        Ok(())
    }

    fn settle(&self) {
        Device::settle(self);
    }

    fn crash(&self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        Device::cut(self, crash_mode, rng)
    }

    fn image(&self) -> Image {
        Image::Blocks(Device::image(self))
    }

    fn replace(&self, image: Image) {
        match image {
            Image::Blocks(blocks) => Device::replace(self, blocks),
            Image::Model(_) | Image::Files(_) => unreachable!("an image goes back where it was taken"),
        }
    }

    fn inject_bit_rot(&self, rng: &mut Stream) -> u64 {
        Device::rot(self, rng)
    }

    fn disk_faults(&self) -> DiskFaults {
        Device::disk_faults(self)
    }

    fn set_disk_faults(&self, disk_faults: DiskFaults) {
        Device::set_disk_faults(self, disk_faults);
    }
}

impl Medium for SimFolder {
    fn as_folder(&self) -> Option<&SimFolder> {
        Some(self)
    }

    fn open(
        &self,
        owner: &Owner,
        inventory: &Inventory,
    ) -> Result<(Box<dyn Storage>, Durable), StorageError> {
        self.clear_out_of_space();
        let salt = owner.node.value();
        let open_store =
            |folder| SegmentStorage::resume_sized(folder, owner, salt, SEGMENT_BYTES, |_progress| {});
        // A misdirected write lands in the wrong place of the disk.
        let will_misdirect = self.disk_faults().misdirects_by.is_some();
        let folder_before_start = will_misdirect.then(|| self.duplicate());
        let (mut store, resumed_state) = open_or_quarantine(&self.attach(), open_store)?;
        // A start from the checkpoint lists no batches, but the checkers need them. They come from a full read of the
        // store, or from the inventory if decay would make that read fail.
        if inventory.has_decayed() && !starts_after_quarantine(&resumed_state) {
            return Ok((Box::new(store), inventory.fill_in_batches(resumed_state)));
        }
        // Each start but the first rewrites the last record of the log. If that write is misdirected, only the earlier copy
        // of the folder still matches `resumed_state`.
        let has_booted_before = resumed_state.boot != BootId::default();
        let folder_to_read = match folder_before_start {
            Some(folder_before_start) if has_booted_before => folder_before_start,
            _ => self.attach(),
        };
        match with_batches_from_full_read(resumed_state, folder_to_read, owner) {
            // The full read has found damage that the start has not. Bit rot may have hit the only copy of a batch, and the
            // checkers expect such a node to start empty. So let the store find the damage, and quarantine itself.
            Err(StorageError::Damaged { .. }) => {
                store.verify_at_next_start();
                drop(store);
                let (store, resumed_state) = open_or_quarantine(&self.attach(), open_store)?;
                Ok((Box::new(store), with_batches_from_full_read(resumed_state, self.attach(), owner)?))
            }
            Err(error) => Err(error),
            Ok(durable) => Ok((Box::new(store), durable)),
        }
    }

    fn open_offline(&self, owner: &Owner) -> Result<Box<dyn Storage>, StorageError> {
        Ok(Box::new(open_segments(self.attach(), owner)?))
    }

    fn restore(&self, owner: &Owner, backup: Backup<&[u8]>) -> Result<Contents, BackupError> {
        backup.restore_to(&self.attach(), |folder| open_segments(folder, owner))
    }

    fn quarantine(&self) -> Result<(), StorageError> {
        quarantine_store(&self.attach())
    }

    fn settle(&self) {
        SimFolder::settle(self);
    }

    fn crash(&self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        SimFolder::cut(self, crash_mode, rng)
    }

    fn image(&self) -> Image {
        Image::Files(SimFolder::image(self))
    }

    fn replace(&self, image: Image) {
        match image {
            Image::Files(files) => SimFolder::replace(self, files),
            Image::Model(_) | Image::Blocks(_) => unreachable!("an image goes back where it was taken"),
        }
    }

    fn inject_bit_rot(&self, rng: &mut Stream) -> u64 {
        SimFolder::rot(self, rng)
    }

    fn disk_faults(&self) -> DiskFaults {
        SimFolder::disk_faults(self)
    }

    fn set_disk_faults(&self, disk_faults: DiskFaults) {
        SimFolder::set_disk_faults(self, disk_faults);
    }
}

/// A copy of the content of a disk.
#[derive(PartialEq)]
pub(super) enum Image {
    /// The content of the in-memory model of a store.
    Model(Box<ModelImage>),
    /// The blocks of a device with a redb store.
    Blocks(Content),
    /// The files of a folder with a segment log.
    Files(folder::Image),
}

/// The content of the model of a store.
#[derive(Default, PartialEq)]
pub(super) struct ModelImage {
    pub(super) durable: Durable,
    pub(super) records: Logs<Bytes>,
}

impl Image {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Image::Model(image) => image.durable == Durable::default(),
            Image::Blocks(blocks) => blocks.is_empty(),
            Image::Files(files) => files.is_empty(),
        }
    }

    /// Returns the image of an empty disk of the same kind.
    pub(super) fn to_empty(&self) -> Image {
        match self {
            Image::Model(_) => Image::Model(Box::default()),
            Image::Blocks(_) => Image::Blocks(Content::default()),
            Image::Files(_) => Image::Files(folder::Image::default()),
        }
    }
}
