//! Tracks each store task and job from the node to the driver, and back as its result.
//!
//! The node issues a [`Receipt`] with the work, and the result returns it. This shows which results are missing, and which
//! belong to another node.

use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::Arc;

use super::store_guard::StoreGuard;
use crate::base::id::NodeId;

/// The state that a running node shares with the tasks and jobs that it issues. Each start of a node has a new one.
#[derive(Debug)]
pub(super) struct Issuer {
    pub(super) node: NodeId,
    pub(super) store_guard: StoreGuard,
    /// Number of tasks other than reads that have begun, including any that the driver has skipped.
    begun_non_read_count: AtomicU64,
    running_task_count: AtomicU64,
    running_job_count: AtomicU64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum WorkKind {
    /// A [`StoreTask`](crate::node::StoreTask).
    Task,
    /// A [`NodeJob`](crate::node::NodeJob).
    Job,
}

/// Identifies a task or a job, and its result.
#[derive(Debug)]
pub(super) struct Receipt {
    pub(super) issuer: Arc<Issuer>,
    /// Position among all tasks and jobs of the issuer, from 1.
    pub(super) number: u64,
    pub(super) kind: WorkKind,
    /// A task fills this in when it runs. A job leaves the default.
    pub(super) task_report: TaskReport,
}

/// What a task tells the [`NodeMachine`](crate::node::NodeMachine), beside its result for the node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaskReport {
    /// Whether the driver has run the task in another order than the node has issued it.
    pub(super) is_out_of_order: bool,
    /// Whether the store has provided a [`SnapshotSaver`](super::storage::SnapshotSaver).
    pub(super) has_saver: bool,
    pub(super) maintenance_need: MaintenanceNeed,
}

/// Whether the store needs [maintenance](super::maintenance) after a task.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum MaintenanceNeed {
    /// The same as before the task.
    #[default]
    Unchanged,
    Needed,
    NotNeeded,
}

impl Issuer {
    pub(super) fn new(node: NodeId) -> Issuer {
        Issuer {
            node,
            store_guard: StoreGuard::default(),
            begun_non_read_count: AtomicU64::new(0),
            running_task_count: AtomicU64::new(0),
            running_job_count: AtomicU64::new(0),
        }
    }

    /// Records that a task begins. Returns whether it runs in order, which is after the preceding tasks other than reads.
    pub(super) fn begin_task(&self, preceding_non_read_count: u64, is_read: bool) -> bool {
        if is_read {
            // Later tasks may overtake a read.
            return self.begun_non_read_count.load(Ordering::Relaxed) >= preceding_non_read_count;
        }
        // With `fetch_max`, a task that runs too late does not lower the count.
        let count_with_this_task = preceding_non_read_count + 1;
        let previous_count = self.begun_non_read_count.fetch_max(count_with_this_task, Ordering::Relaxed);
        previous_count == preceding_non_read_count
    }

    /// Returns whether the driver is running any work of this kind now.
    pub(super) fn is_running(&self, kind: WorkKind) -> bool {
        self.running_count(kind).load(Ordering::Relaxed) > 0
    }

    fn running_count(&self, kind: WorkKind) -> &AtomicU64 {
        match kind {
            WorkKind::Task => &self.running_task_count,
            WorkKind::Job => &self.running_job_count,
        }
    }
}

impl Receipt {
    /// Calls `work`, and counts it as running meanwhile. `work` must not panic, or the count stays too high.
    pub(super) fn while_running<T>(&self, work: impl FnOnce() -> T) -> T {
        let running_count = self.issuer.running_count(self.kind);
        running_count.fetch_add(1, Ordering::Relaxed);
        let result = work();
        running_count.fetch_sub(1, Ordering::Relaxed);
        result
    }
}
