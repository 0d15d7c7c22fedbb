//! Decides when a store does a step of its maintenance.
//!
//! A step can sync the disk, which would delay the next write. So it begins only after the store has been idle for a while, and
//! steps end when the store has nothing left to do, until its next change.

use core::time::Duration;
use std::sync::Arc;

use super::input::NodeInput;
use super::receipt::Issuer;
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

    /// Does one step, between two tasks. Returns whether another one is needed.
    ///
    /// A step is also needed at the start, and after each task other than a [read](crate::node::StoreTask::is_read).
    ///
    /// # Errors
    ///
    /// If the store has failed, returns the input that halts the node.
    pub fn step(&self, storage: &mut dyn Storage) -> Result<bool, Box<NodeInput>> {
        self.0.store_guard.perform(|| storage.tidy()).map_err(|error| {
            // No batch has the default ID.
            let failure = Input::WriteFailed { id: WriteId::default(), reason: error.to_string() };
            Box::new(failure.into())
        })
    }
}

/// The schedule of [`Storage::tidy`](crate::node::Storage::tidy).
#[derive(Clone, Debug, Default)]
pub(super) struct MaintenanceSchedule {
    /// Whether the store has had nothing to do since its last change.
    is_tidy: bool,
    /// Whether the driver has the schedule.
    pub(super) is_detached: bool,
    /// Number of tasks without a result.
    running_task_count: usize,
    idle_since: Instant,
}

impl MaintenanceSchedule {
    pub(super) fn on_task_started(&mut self) {
        self.running_task_count += 1;
    }

    /// Records the end of a task, which may have found out whether the store is tidy.
    pub(super) fn on_task_ended(&mut self, now: Instant, is_tidy: Option<bool>) {
        self.running_task_count -= 1;
        self.idle_since = now;
        self.is_tidy = is_tidy.unwrap_or(self.is_tidy);
    }

    /// Returns the time of the next step.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.is_detached || self.is_tidy || self.running_task_count > 0 {
            return None;
        }
        Some(self.idle_since + IDLE_TIME)
    }
}
