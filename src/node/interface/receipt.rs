//! Follows each task and job from the node to the driver, and back as its result.

use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::Arc;

use super::store_guard::StoreGuard;
use crate::base::id::NodeId;

/// What one start of a node shares with its tasks and jobs.
#[derive(Debug)]
pub(super) struct Origin {
    pub(super) node: NodeId,
    pub(super) store: StoreGuard,
    /// Number of tasks, apart from reads, up to the last one that has begun.
    changes_begun: AtomicU64,
    running_tasks: AtomicU64,
    running_jobs: AtomicU64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum WorkKind {
    Task,
    Job,
}

/// Identifies a task or a job, and its result.
#[derive(Debug)]
pub(super) struct Receipt {
    pub(super) origin: Arc<Origin>,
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

impl Origin {
    pub(super) fn new(node: NodeId) -> Origin {
        Origin {
            node,
            store: StoreGuard::default(),
            changes_begun: AtomicU64::new(0),
            running_tasks: AtomicU64::new(0),
            running_jobs: AtomicU64::new(0),
        }
    }

    /// Records that a task begins, which is to follow this many changes. Returns whether it is its turn.
    pub(super) fn begin_task(&self, after: u64, is_read: bool) -> bool {
        if is_read {
            return self.changes_begun.load(Ordering::Relaxed) >= after;
        }
        self.changes_begun.fetch_max(after + 1, Ordering::Relaxed) == after
    }

    /// Returns whether the driver is inside a task or a job.
    pub(super) fn is_running(&self, kind: WorkKind) -> bool {
        self.running(kind).load(Ordering::Relaxed) > 0
    }

    fn running(&self, kind: WorkKind) -> &AtomicU64 {
        match kind {
            WorkKind::Task => &self.running_tasks,
            WorkKind::Job => &self.running_jobs,
        }
    }
}

impl Receipt {
    /// Does the work, which must not panic.
    pub(super) fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        let running = self.origin.running(self.kind);
        running.fetch_add(1, Ordering::Relaxed);
        let result = work();
        running.fetch_sub(1, Ordering::Relaxed);
        result
    }
}
