//! The work of a background job. It owns all of its inputs, so that it can run on another thread.

use core::fmt;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::cluster_state::ledger::encode_metadata;
use crate::node::protocol::job::{JobId, JobResult};
use crate::partition::controller::{Repairs, Search};
use crate::partition::metadata;

#[derive(Clone, Debug)]
pub(in crate::node) enum Work {
    /// Plan the reassignments that repair partitions, from the inputs in the [`Search`].
    Plan(JobId, Box<Search>),
    /// Encode this copy of the metadata for clients.
    Metadata(JobId, Box<metadata::ShallowMetadata>),
    /// Call the state machine, which the node has lent to this work.
    StateMachine(Arc<OneShotWork>),
    /// Read a frozen copy of the state, or its database.
    OnCopy(Arc<OneShotWork>),
}

/// A closure that the clones of a [`Work`] share. Only the first clone that runs calls it.
pub(in crate::node) struct OneShotWork {
    /// `None` once it has been called.
    work_fn: Mutex<Option<WorkFn>>,
    result_if_not_run: JobResult,
}

/// The closure that does the work. Its argument is `should_continue`: the closure may end early if that returns `false`.
type WorkFn = Box<dyn FnOnce(&mut dyn FnMut() -> bool) -> JobResult + Send>;

impl Work {
    pub(in crate::node) fn with_state_machine(
        result_if_not_run: JobResult,
        work_fn: impl FnOnce(&mut dyn FnMut() -> bool) -> JobResult + Send + 'static,
    ) -> Work {
        Work::StateMachine(OneShotWork::new(result_if_not_run, Box::new(work_fn)))
    }

    pub(in crate::node) fn on_state_copy(
        result_if_not_run: JobResult,
        work_fn: impl FnOnce() -> JobResult + Send + 'static,
    ) -> Work {
        Work::OnCopy(OneShotWork::new(result_if_not_run, Box::new(|_should_continue| work_fn())))
    }

    pub(in crate::node) fn run(self, should_continue: &mut dyn FnMut() -> bool) -> JobResult {
        match self {
            Work::Plan(job, search) => JobResult::RepairsFound { job, repairs: search.run() },
            Work::Metadata(job, metadata) => {
                JobResult::MetadataEncoded { job, metadata: Some(encode_metadata(*metadata)) }
            }
            Work::StateMachine(work) | Work::OnCopy(work) => {
                // A separate statement, so that the lock is not held during the work.
                let work_fn = lock(&work.work_fn).take();
                match work_fn {
                    Some(work_fn) => work_fn(should_continue),
                    None => work.result_if_not_run.clone(),
                }
            }
        }
    }

    /// Returns the result to report if the work is never run, or panics.
    pub(in crate::node) fn result_if_not_run(&self) -> JobResult {
        match self {
            Work::Plan(job, _) => JobResult::RepairsFound { job: *job, repairs: Repairs::default() },
            Work::Metadata(job, _) => JobResult::MetadataEncoded { job: *job, metadata: None },
            Work::StateMachine(work) | Work::OnCopy(work) => work.result_if_not_run.clone(),
        }
    }
}

impl OneShotWork {
    fn new(result_if_not_run: JobResult, work_fn: WorkFn) -> Arc<OneShotWork> {
        Arc::new(OneShotWork { work_fn: Mutex::new(Some(work_fn)), result_if_not_run })
    }
}

impl fmt::Debug for OneShotWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Once").finish_non_exhaustive()
    }
}
