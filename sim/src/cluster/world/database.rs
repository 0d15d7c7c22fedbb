//! The database in which a state machine keeps its state on disk, and the offline commands that open it.
//!
//! [`Application::machine_on`] opens a state machine on a device, and [`StateMachine::stored`] returns its database, if it has one.

use rivven_cluster::driver::Owner;
use rivven_cluster::driver::backup::{BackupError, verify_database};
use rivven_cluster::node::Durable;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{DatabaseError, StateMachine, Stored};
use rivven_cluster::time::WallSeconds;

use super::disk::{DatabaseDisk, DatabaseImage, NodeDisk};
use crate::cluster::app::Application;
use crate::cluster::checkers::databases::DatabaseContents;
use crate::cluster::storage::block_device::{CrashMode, Device, DiskFaults};
use crate::cluster::storage::offline::{OfflineBackup, SurvivorState, power_loss_rng};

/// Returns whether the latest release of an application keeps its state on disk.
pub(super) fn has_state_on_disk(app: &impl Application) -> bool {
    // Releases are numbered from 1, so their count is the number of the latest.
    let latest_release = app.releases();
    app.machine_on(latest_release, Device::default()).is_ok_and(|machine| machine.stored().is_some())
}

impl DatabaseDisk {
    /// Opens the state machine of a release. A new database is created atomically.
    pub(super) fn open<A: Application>(&mut self, app: &A, release: u16) -> Result<A::Machine, String> {
        self.forget_ended_faults();
        let is_new = self.image().is_empty();
        let process_device = self.device.attach();
        let open_result = app.machine_on(release, process_device).map_err(|error| error.to_string());
        // `machine_on` resets the capacity of the device, so add the operator's extra space again.
        if let Some(capacity) = self.enlarged_capacity {
            self.device.set_capacity(capacity);
        }
        self.highest_release_opened = self.highest_release_opened.max(release);
        if open_result.as_ref().is_ok_and(|machine| machine.stored().is_some()) {
            self.has_database = true;
        }
        self.complete_pending_operations();
        // Discard a database that was only partly created.
        if open_result.is_err() && is_new {
            self.replace_contents(DatabaseImage::default());
        }
        open_result
    }

    /// Lets only the faults that are active now excuse an error of the database. Those that have ended cannot affect a new process.
    pub(super) fn forget_ended_faults(&mut self) {
        let block_faults = self.device.disk_faults();
        let file_faults = self.device.files().disk_faults();
        let active_faults = block_faults.or(file_faults);
        self.has_excusing_fault = active_faults.causes_errors();
    }

    /// Completes all writes and syncs. Call this before a node learns that any of them has returned.
    pub(super) fn complete_pending_operations(&self) {
        self.device.settle();
    }

    /// Simulates a crash of the kind `crash_mode`, which may lose unsynced writes.
    pub(super) fn crash(&self, crash_mode: CrashMode, rng: &mut Stream) {
        if self.has_database {
            self.device.cut(crash_mode, rng);
        }
    }

    /// Sets the active faults, except for misdirected writes: only the database engine could detect those, not the node.
    pub(super) fn set_faults(&mut self, faults: DiskFaults) {
        self.has_excusing_fault |= faults.causes_errors();
        self.device.set_disk_faults(DiskFaults { misdirects_by: None, ..faults });
    }

    /// Records that the node has restored a snapshot into `database`, which syncs the state.
    ///
    /// The database must have a complete state from now on, if it has not failed and has space for a copy during the next restore.
    pub(super) fn on_restored(&mut self, database: &Stored) {
        self.complete_pending_operations();
        self.must_have_state |= database.can_keep_state();
    }

    /// Returns a copy of the durable contents.
    pub(super) fn image(&self) -> DatabaseImage {
        DatabaseImage { blocks: self.device.image(), files: self.device.files().image() }
    }

    /// Replaces the contents by an image.
    pub(super) fn replace_contents(&mut self, image: DatabaseImage) {
        self.device.replace(image.blocks);
        self.device.replace_files(image.files);
        self.must_have_state = false;
    }
}

/// A release of an application, as it is installed on a host.
pub(super) struct Binary<'a, A> {
    pub(super) app: &'a A,
    pub(super) release: u16,
}

/// The commands that an operator runs on a stopped node.
impl NodeDisk {
    /// Runs a command on the state machine of a binary. Then cuts the power, because its effects must be durable.
    fn run_offline_command<A: Application, T>(
        &mut self,
        Binary { app, release }: Binary<'_, A>,
        command: impl Fn(&mut NodeDisk, &mut A::Machine) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let mut machine = self.database.open(app, release).map_err(DatabaseError::Failed)?;
        let result = command(self, &mut machine);
        self.database.complete_pending_operations();
        // All unsynced writes are lost.
        self.database.crash(CrashMode::Lost, &mut power_loss_rng());
        match result {
            // A binary that was rolled back refuses the data of a later release. The operator then tries the next release.
            Err(BackupError::NeedsDatabase | BackupError::Unloadable(_))
                if release < self.database.highest_release_opened =>
            {
                self.run_offline_command(Binary { app, release: release + 1 }, command)
            }
            result => result,
        }
    }

    /// Backs the node up. Returns `None` if it has no state yet.
    pub(super) fn back_up_with_binary(
        &mut self,
        binary: Binary<'_, impl Application>,
        owner: &Owner,
    ) -> Option<Result<OfflineBackup, BackupError>> {
        let backup = self.run_offline_command(binary, |disk, machine| disk.back_up(owner, machine));
        if self.is_excused_by_missing_state(&backup) { None } else { Some(backup) }
    }

    /// Restores a backup to the log and to the database, even if the database holds a later state.
    pub(super) fn restore_with_binary(
        &mut self,
        binary: Binary<'_, impl Application>,
        owner: &Owner,
        backup: &OfflineBackup,
        wall_clock: WallSeconds,
    ) -> Result<SurvivorState, BackupError> {
        self.run_offline_command(binary, |disk, machine| {
            disk.restore(owner, backup, wall_clock, machine.stored())
        })
    }

    /// Returns whether the node is expected to survive a forced recovery as the only member. It is, unless its database has
    /// not received a state yet.
    pub(super) fn can_survive_recovery(
        &mut self,
        binary: Binary<'_, impl Application>,
        owner: &Owner,
    ) -> bool {
        if !self.database.has_database {
            return true;
        }
        let verification = self.run_offline_command(binary, |disk, machine| {
            verify_database(&disk.read_durable(owner)?, machine)
        });
        !self.is_excused_by_missing_state(&verification)
    }

    /// Returns the contents of the database if replaying the log of the `survivor` does not lead to them.
    ///
    /// The survivor is the node that a forced recovery or a restore leaves as the only member.
    pub(super) fn contents_not_from_log(
        &mut self,
        binary: Binary<'_, impl Application>,
        survivor: &SurvivorState,
    ) -> Result<Option<DatabaseContents>, BackupError> {
        if !self.database.has_database || !survivor.durable.refers_to_database() {
            return Ok(None);
        }
        let Durable { snapshot, entries, .. } = &survivor.durable;
        let last_log_position = match entries.last() {
            Some(last_entry) => last_entry.at,
            None => snapshot.as_ref().map(|snapshot| snapshot.at).unwrap_or_default(),
        };
        self.run_offline_command(binary, |_, machine| {
            verify_database(&survivor.durable, machine)?;
            let differs_from_log =
                machine.stored().is_some_and(|database| !database.follows_log(last_log_position.index));
            Ok(if differs_from_log { DatabaseContents::of(machine) } else { None })
        })
    }

    /// Checks whether a command has failed only because the node has not received its first state yet.
    fn is_excused_by_missing_state<T>(&self, result: &Result<T, BackupError>) -> bool {
        // `Gap` means that the database does not match the log.
        let lacks_state = matches!(result, Err(BackupError::Database(DatabaseError::Gap(_))));
        lacks_state && !self.database.must_have_state
    }
}
