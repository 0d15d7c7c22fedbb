//! The work of a background job, with everything that it needs away from the node.

use core::fmt;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::cluster_state::ledger::write_metadata;
use crate::node::protocol::job::{JobId, JobResult};
use crate::partition::controller::{Repairs, Search};
use crate::partition::metadata::Shared;

#[derive(Clone, Debug)]
pub(in crate::node) enum Work {
    /// Search for the repairs of partitions.
    Plan(JobId, Box<Search>),
    /// Encode the metadata for clients.
    Metadata(JobId, Box<Shared>),
    /// Call the state machine, which this work has borrowed.
    StateMachine(Arc<OneShotWork>),
    /// Work on a frozen copy of the state, or on its database.
    OnCopy(Arc<OneShotWork>),
}

/// Work that owns what it needs, and so can run only once.
pub(in crate::node) struct OneShotWork {
    run: Mutex<Option<Run>>,
    /// The result if it cannot run.
    failed: JobResult,
}

/// A function that returns the result. It may end early if its argument returns `false`.
type Run = Box<dyn FnOnce(&mut dyn FnMut() -> bool) -> JobResult + Send>;

impl Work {
    pub(in crate::node) fn with_state_machine(
        failed: JobResult,
        run: impl FnOnce(&mut dyn FnMut() -> bool) -> JobResult + Send + 'static,
    ) -> Work {
        Work::StateMachine(OneShotWork::new(failed, Box::new(run)))
    }

    pub(in crate::node) fn on_copy(
        failed: JobResult,
        run: impl FnOnce() -> JobResult + Send + 'static,
    ) -> Work {
        Work::OnCopy(OneShotWork::new(failed, Box::new(|_| run())))
    }

    pub(in crate::node) fn run(self, continues: &mut dyn FnMut() -> bool) -> JobResult {
        match self {
            Work::Plan(job, search) => JobResult::RepairsFound { job, repairs: search.run() },
            Work::Metadata(job, metadata) => {
                JobResult::MetadataEncoded { job, metadata: Some(write_metadata(*metadata)) }
            }
            Work::StateMachine(once) | Work::OnCopy(once) => {
                let run = lock(&once.run).take();
                run.map_or_else(|| once.failed.clone(), |run| run(continues))
            }
        }
    }

    /// Returns the result if the work cannot run.
    pub(in crate::node) fn failed(&self) -> JobResult {
        match self {
            Work::Plan(job, _) => JobResult::RepairsFound { job: *job, repairs: Repairs::default() },
            Work::Metadata(job, _) => JobResult::MetadataEncoded { job: *job, metadata: None },
            Work::StateMachine(once) | Work::OnCopy(once) => once.failed.clone(),
        }
    }
}

impl OneShotWork {
    fn new(failed: JobResult, run: Run) -> Arc<OneShotWork> {
        Arc::new(OneShotWork { run: Mutex::new(Some(run)), failed })
    }
}

impl fmt::Debug for OneShotWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Once").finish_non_exhaustive()
    }
}
