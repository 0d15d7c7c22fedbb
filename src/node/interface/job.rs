//! The work that a driver runs on another thread, so that it does not block the node.

use core::fmt;

use super::input::NodeInput;
use crate::application::state_machine::{Frozen, catch_panic};
use crate::base::id::NodeId;
use crate::node::context::work::Work;
use crate::node::protocol::job::JobResult;
use crate::node::protocol::{Incoming, LocalInput, StoreResult};
use crate::node::{BackgroundJob, Job};

/// Work that can take seconds, such as calls of the state machine, a snapshot or a reassignment plan.
///
/// Run every job, because the node waits for its result. Jobs may run concurrently and end in any order.
#[must_use = "the node waits for the result of each job"]
pub struct NodeJob(pub(super) Kind);

pub(super) enum Kind {
    Snapshot(Frozen),
    Background(Work),
}

impl NodeJob {
    /// Runs the job, and returns the input to pass to the node. A panic inside the job becomes its result.
    #[must_use]
    pub fn run(self) -> NodeInput {
        self.run_while(|| true)
    }

    /// Runs the job like [`run`](NodeJob::run), but calls `continues` between two commands or queries.
    ///
    /// If that returns `false`, the job ends and leaves the rest to the next one. End it after about 10 ms, so that the
    /// first commands of a batch are answered without waiting for the last ones.
    #[must_use]
    pub fn run_while(self, mut continues: impl FnMut() -> bool) -> NodeInput {
        match self.0 {
            Kind::Snapshot(frozen) => match catch_panic(|| frozen.write()) {
                Ok(state) => NodeInput::of(Incoming::JobDone(JobResult::SnapshotBuilt(state))),
                Err(panic) => {
                    let reason = format!("a panic while building a snapshot: {panic}");
                    NodeInput::local(LocalInput::Store(StoreResult::SnapshotFailed { reason }))
                }
            },
            Kind::Background(work) => {
                let failed = work.failed();
                NodeInput::of(Incoming::JobDone(catch_panic(|| work.run(&mut continues)).unwrap_or(failed)))
            }
        }
    }

    /// Returns whether the job has the state machine. There is at most one such job at a time.
    ///
    /// These jobs are frequent and usually short, and callers wait for them, so keep one thread for them.
    #[must_use]
    pub fn uses_state_machine(&self) -> bool {
        matches!(self.0, Kind::Background(Work::StateMachine(_)))
    }

    /// Translates a job of the node `own`, for a driver whose disk runs a [`Job`].
    #[must_use]
    #[doc(hidden)]
    pub fn into_released(self, own: NodeId) -> Job {
        match self.0 {
            Kind::Snapshot(frozen) => Job::Snapshot(frozen),
            Kind::Background(work) => Job::Background(BackgroundJob::new(own, work)),
        }
    }
}

impl fmt::Debug for NodeJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeJob")
            .field("uses_state_machine", &self.uses_state_machine())
            .finish_non_exhaustive()
    }
}
