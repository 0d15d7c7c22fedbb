//! Decides when a store does a step of its maintenance, which is one call of [`Storage::tidy`].
//!
//! A step can sync the disk, which would delay the next write. So it begins only after the store has been idle for a while.
//! When the store has nothing left to do, the steps pause until it is modified again.

use core::time::Duration;
use std::sync::Arc;

use super::input::NodeInput;
use super::receipt::{Issuer, MaintenanceNeed};
use super::storage::Storage;
use crate::base::id::WriteId;
use crate::base::time::Instant;
use crate::node::Input;

/// Idle time after which a store does a step of maintenance.
pub(crate) const IDLE_TIME: Duration = Duration::from_millis(20);

/// The maintenance of a store, for a driver that [schedules it itself](crate::node::NodeMachine::detach_maintenance).
#[derive(Debug)]
pub struct StoreMaintenance(pub(super) Arc<Issuer>);

impl StoreMaintenance {
    /// Time for which the store must have been idle before each step.
    pub const IDLE_TIME: Duration = IDLE_TIME;

    /// Does one step of maintenance, between two store tasks. Returns whether another step is needed.
    ///
    /// A step is also needed at the start, and after each task other than a [read](crate::node::StoreTask::is_read).
    ///
    /// # Errors
    ///
    /// If the store has failed, returns the input that halts the node.
    pub fn step(&self, storage: &mut dyn Storage) -> Result<bool, Box<NodeInput>> {
        let StoreMaintenance(issuer) = self;
        issuer.store_guard.run_unless_failed(|| storage.tidy()).map_err(|error| {
            // `WriteFailed` reports every fatal error of the store. The default ID stands for no batch.
            let failure = Input::WriteFailed { id: WriteId::default(), reason: error.to_string() };
            Box::new(failure.into())
        })
    }
}

/// The schedule of [`Storage::tidy`](crate::node::Storage::tidy).
#[derive(Clone, Debug, Default)]
pub(super) struct MaintenanceSchedule {
    /// Whether the store has no maintenance left to do.
    is_complete: bool,
    /// Whether the driver schedules the maintenance itself, with a [`StoreMaintenance`].
    pub(super) is_detached: bool,
    /// Number of store tasks without a result.
    running_task_count: usize,
    /// Time at which the last store task ended.
    idle_since: Instant,
}

impl MaintenanceSchedule {
    pub(super) fn on_task_started(&mut self) {
        self.running_task_count += 1;
    }

    pub(super) fn on_task_ended(&mut self, now: Instant, need: MaintenanceNeed) {
        self.running_task_count -= 1;
        self.idle_since = now;
        match need {
            MaintenanceNeed::Unchanged => {}
            MaintenanceNeed::Needed => self.is_complete = false,
            MaintenanceNeed::NotNeeded => self.is_complete = true,
        }
    }

    /// Returns the time of the next step.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.is_detached || self.is_complete || self.running_task_count > 0 {
            return None;
        }
        Some(self.idle_since + IDLE_TIME)
    }
}
