//! The work that a driver runs on another thread, so that it does not block the node.

use core::fmt;

use super::input::NodeInput;
use super::receipt::Receipt;
use super::store_task::save_result_to_input;
use crate::application::state_machine::{Frozen, catch_panic};
use crate::node::{BackgroundJob, Input};
use crate::raft::Snapshot;

/// Work that can take seconds, such as calling the state machine, building or saving a snapshot, or planning reassignments.
///
/// Run every job, because the node waits for its result. Jobs may run concurrently and end in any order.
#[must_use = "the node waits for the result of each job"]
pub struct NodeJob {
    pub(super) work: JobWork,
    pub(super) receipt: Receipt,
}

/// The content of a [`NodeJob`].
pub(crate) enum JobWork {
    /// Encodes this point-in-time copy of the state.
    BuildSnapshot(Frozen),
    /// Writes the snapshot with the store's [`SnapshotSaver`](super::storage::SnapshotSaver), concurrently with store tasks.
    SaveSnapshot(Snapshot),
    Background(BackgroundJob),
}

impl NodeJob {
    /// Runs the job, and returns the input to pass to the node. A panic inside the job becomes its result.
    #[must_use]
    pub fn run(self) -> NodeInput {
        self.run_while(|| true)
    }

    /// Runs the job like [`run`](NodeJob::run), but calls `should_continue` between two commands or queries.
    ///
    /// If the callback returns `false`, the job ends and leaves the rest to the next job. End it after about 10 ms, so that the
    /// first commands of a batch are answered without waiting for the last ones.
    #[must_use]
    pub fn run_while(self, mut should_continue: impl FnMut() -> bool) -> NodeInput {
        self.run_erased(&mut should_continue)
    }

    /// The non-generic body of [`run_while`](NodeJob::run_while).
    ///
    /// Observers need the result as an [`Input`]. It is encoded on this thread, because encoding a large result would delay the node.
    fn run_erased(self, should_continue: &mut dyn FnMut() -> bool) -> NodeInput {
        let store_guard = &self.receipt.issuer.store_guard;
        let input = self.receipt.while_running(|| match self.work {
            JobWork::BuildSnapshot(frozen_state) => match catch_panic(|| frozen_state.write()) {
                Ok(encoded_state) => Input::SnapshotBuilt(encoded_state),
                Err(panic) => {
                    Input::SnapshotFailed { reason: format!("a panic while building a snapshot: {panic}") }
                }
            },
            JobWork::SaveSnapshot(snapshot) => {
                // The guard disables the store after an `Err`. A failed save must not do that, so it is wrapped in `Ok`.
                let result =
                    store_guard.run_unless_failed(|| Ok(store_guard.save_with_detached_saver(&snapshot)));
                save_result_to_input(result.flatten())
            }
            JobWork::Background(job) => job.run_catching_panic(should_continue),
        });
        NodeInput::from_result(self.receipt, Some(input))
    }

    /// Returns whether the job has borrowed the state machine. There is at most one such job at a time.
    ///
    /// These jobs are frequent and usually short, and callers wait for them, so keep one thread for them.
    #[must_use]
    pub fn uses_state_machine(&self) -> bool {
        matches!(&self.work, JobWork::Background(job) if job.uses_state_machine())
    }

    /// Returns the background job, from which a simulator chooses a duration or a fault. `None` for the jobs of snapshots.
    #[must_use]
    #[doc(hidden)]
    pub fn observe(&self) -> Option<&BackgroundJob> {
        if let JobWork::Background(job) = &self.work { Some(job) } else { None }
    }

    /// Unpacks the job for a [`Disk`](crate::driver::Disk), which does the work and reports the result as an [`Input`].
    ///
    /// The returned input has only the receipt: it tells the node that the job itself will deliver no result.
    #[cfg(feature = "driver-core")]
    pub(crate) fn unpack_for_disk(self) -> (JobWork, NodeInput) {
        (self.work, NodeInput::from_result(self.receipt, None))
    }
}

impl fmt::Debug for NodeJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeJob")
            .field("uses_state_machine", &self.uses_state_machine())
            .finish_non_exhaustive()
    }
}
