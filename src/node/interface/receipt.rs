//! Follows each task and job from the node to the driver, and back as its result.

use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::Arc;

use super::store_guard::StoreGuard;
use crate::base::id::NodeId;

/// What one start of a node shares with its tasks and jobs.
#[derive(Debug)]
pub(super) struct Issuer {
    pub(super) node: NodeId,
    pub(super) store_guard: StoreGuard,
    /// Number of tasks, apart from reads, up to the last one that has begun.
    begun_non_read_count: AtomicU64,
    running_task_count: AtomicU64,
    running_job_count: AtomicU64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum WorkKind {
    Task,
    Job,
}

/// Identifies a task or a job, and its result.
#[derive(Debug)]
pub(super) struct Receipt {
    pub(super) issuer: Arc<Issuer>,
    pub(super) number: u64,
    pub(super) kind: WorkKind,
    pub(super) task_report: TaskReport,
}

/// What a task tells the [`NodeMachine`](crate::node::NodeMachine), beside its result for the node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaskReport {
    pub(super) is_out_of_order: bool,
    pub(super) has_saver: bool,
    /// Whether the store needs no maintenance, if the task has changed that.
    pub(super) is_tidy: Option<bool>,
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

    /// Records that a task begins, which must follow this many tasks other than reads. Returns whether it runs in order.
    pub(super) fn begin_task(&self, preceding_non_read_count: u64, is_read: bool) -> bool {
        if is_read {
            // Later tasks may overtake a read.
            return self.begun_non_read_count.load(Ordering::Relaxed) >= preceding_non_read_count;
        }
        let begun_non_read_count =
            self.begun_non_read_count.fetch_max(preceding_non_read_count + 1, Ordering::Relaxed);
        begun_non_read_count == preceding_non_read_count
    }

    /// Returns whether the driver is inside a task or a job.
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
    /// Does the work, and counts it as running meanwhile. It must not panic.
    pub(super) fn while_running<T>(&self, work: impl FnOnce() -> T) -> T {
        let running_count = self.issuer.running_count(self.kind);
        running_count.fetch_add(1, Ordering::Relaxed);
        let result = work();
        running_count.fetch_sub(1, Ordering::Relaxed);
        result
    }
}
