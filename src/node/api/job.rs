//! Jobs: work that the driver runs on another thread, so that it does not block the node.
//!
//! ```text
//!   node ─► Job ─► (another thread) ─► Input ─► node
//! ```
//!
//! Snapshot jobs take time proportional to the size of the state. Background jobs take time proportional to the number
//! of partitions: they search for a reassignment plan, or encode the metadata for clients. Other background jobs run the
//! [state machine](crate::node::executor), run a query on an immutable ("frozen") copy of the state, or hash such a copy for the
//! [divergence check](crate::node::divergence::audits).

use super::io::Input;
use crate::application::state_machine::{Frozen, catch_panic};
use crate::base::id::NodeId;
use crate::node::compat;
use crate::node::context::work::Work;

/// CPU-intensive work that the driver runs on another thread, returned by [`Node::poll_job`](crate::node::Node::poll_job).
pub enum Job {
    /// Encodes, decodes or frees a snapshot. The value is the deferred work, which [`Frozen::write`] runs.
    Snapshot(Frozen),
    /// Any other work.
    Background(BackgroundJob),
}

impl Job {
    /// Runs the job, which can take seconds, and returns the input to pass to the node.
    #[must_use]
    pub fn run(self) -> Input {
        match self {
            Job::Snapshot(frozen) => Input::SnapshotBuilt(frozen.write()),
            Job::Background(job) => job.run(),
        }
    }
}

/// A [`Job`] that runs the state machine, works on a copy of its state, searches for a reassignment plan, or encodes the
/// cluster metadata.
#[derive(Clone, Debug)]
pub struct BackgroundJob {
    /// The node that issued the job, to which the result is addressed.
    node: NodeId,
    work: Work,
}

impl BackgroundJob {
    pub(in crate::node) fn new(node: NodeId, work: Work) -> BackgroundJob {
        BackgroundJob { node, work }
    }

    /// Runs the job, which can take seconds, and returns the input to pass to the node.
    #[must_use]
    pub fn run(self) -> Input {
        self.run_while(|| true)
    }

    /// Returns whether the job has borrowed the node's state machine: see [`Node::offload`](crate::node::Node::offload).
    ///
    /// Such jobs are frequent and usually short, and callers wait for them.
    #[must_use]
    pub fn uses_state_machine(&self) -> bool {
        matches!(self.work, Work::StateMachine(_))
    }

    /// Returns whether the job works on an immutable copy of the state.
    #[must_use]
    #[doc(hidden)]
    pub fn uses_copy(&self) -> bool {
        matches!(self.work, Work::OnCopy(_))
    }

    /// Runs the job like [`run`](BackgroundJob::run), but calls `should_continue` between two commands or queries.
    ///
    /// If it returns `false`, the job ends and leaves the remaining work to the next job. Stop after about 10 ms, so that the
    /// first commands of a batch are answered without waiting for the last ones.
    #[must_use]
    pub fn run_while(self, mut should_continue: impl FnMut() -> bool) -> Input {
        compat::job::encode(self.work.run(&mut should_continue), self.node)
    }

    /// Runs the job. If it panics, returns the same input as [`failed`](BackgroundJob::failed).
    pub(crate) fn run_catching_panic(self, should_continue: &mut dyn FnMut() -> bool) -> Input {
        let result_if_not_run = self.work.result_if_not_run();
        let result = catch_panic(|| self.work.run(should_continue)).unwrap_or(result_if_not_run);
        compat::job::encode(result, self.node)
    }

    /// Returns the input to pass to the node if the driver cannot run the job.
    ///
    /// The node then does the work itself, or issues the job again later. Drop the job before you pass the input.
    #[must_use]
    pub fn failed(&self) -> Input {
        compat::job::encode(self.work.result_if_not_run(), self.node)
    }
}
