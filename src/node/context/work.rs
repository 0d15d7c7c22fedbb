//! The work of a background job, with everything that it needs away from the node.

use core::fmt;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::cluster_state::ledger::encode_metadata;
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
    run: Mutex<Option<WorkFn>>,
    /// The result if it cannot run.
    result_if_not_run: JobResult,
}

/// The function that does the work. It may end early if the callback that it is given returns `false`.
type WorkFn = Box<dyn FnOnce(&mut dyn FnMut() -> bool) -> JobResult + Send>;

impl Work {
    pub(in crate::node) fn with_state_machine(
        result_if_not_run: JobResult,
        run: impl FnOnce(&mut dyn FnMut() -> bool) -> JobResult + Send + 'static,
    ) -> Work {
        Work::StateMachine(OneShotWork::new(result_if_not_run, Box::new(run)))
    }

    pub(in crate::node) fn on_copy(
        result_if_not_run: JobResult,
        run: impl FnOnce() -> JobResult + Send + 'static,
    ) -> Work {
        Work::OnCopy(OneShotWork::new(result_if_not_run, Box::new(|_| run())))
    }

    pub(in crate::node) fn run(self, should_continue: &mut dyn FnMut() -> bool) -> JobResult {
        match self {
            Work::Plan(job, search) => JobResult::RepairsFound { job, repairs: search.run() },
            Work::Metadata(job, metadata) => {
                JobResult::MetadataEncoded { job, metadata: Some(encode_metadata(*metadata)) }
            }
            Work::StateMachine(work) | Work::OnCopy(work) => {
                let run = lock(&work.run).take();
                match run {
                    Some(run) => run(should_continue),
                    None => work.result_if_not_run.clone(),
                }
            }
        }
    }

    /// Returns the result if the work cannot run.
    pub(in crate::node) fn result_if_not_run(&self) -> JobResult {
        match self {
            Work::Plan(job, _) => JobResult::RepairsFound { job: *job, repairs: Repairs::default() },
            Work::Metadata(job, _) => JobResult::MetadataEncoded { job: *job, metadata: None },
            Work::StateMachine(work) | Work::OnCopy(work) => work.result_if_not_run.clone(),
        }
    }
}

impl OneShotWork {
    fn new(result_if_not_run: JobResult, run: WorkFn) -> Arc<OneShotWork> {
        Arc::new(OneShotWork { run: Mutex::new(Some(run)), result_if_not_run })
    }
}

impl fmt::Debug for OneShotWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Once").finish_non_exhaustive()
    }
}
