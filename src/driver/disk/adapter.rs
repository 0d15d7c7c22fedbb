//! Adapts a [`Disk`] to [`Workers`], through which the event loop runs a node's storage tasks and background jobs.
//!
//! The node expects a result for each task and job, but a `Disk` reports results as separate [`Input`]s. So each task and job
//! is answered at once with a *receipt*: an empty result, which tells the node not to wait for another one.

use std::collections::VecDeque;

use tokio::time::timeout;

use super::interface::{Completion, Disk, PendingInput};
use crate::base::first::take_first_ready;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::driver::executor::STOP_TIMEOUT;
use crate::driver::storage_thread::OperationKind;
use crate::driver::workers::Workers;
use crate::node::{Input, JobWork, NodeInput, NodeJob, StoreOperation, StoreTask, compat};

pub(crate) struct DiskWorkers<D> {
    disk: D,
    node_id: NodeId,
    /// Inputs for the node that are available at once, such as receipts.
    ready_inputs: VecDeque<NodeInput>,
    /// The futures of the running background jobs and upkeep tasks (scrubs, repairs and measurements).
    pending_inputs: Vec<PendingInput>,
}

impl<D> DiskWorkers<D> {
    pub(crate) fn new(disk: D, node_id: NodeId) -> DiskWorkers<D> {
        DiskWorkers { disk, node_id, ready_inputs: VecDeque::new(), pending_inputs: Vec::new() }
    }
}

impl<D: Disk> Workers for DiskWorkers<D> {
    fn start_task(&mut self, task: StoreTask, kind: OperationKind) {
        let (operation, receipt) = task.unpack_for_disk();
        self.ready_inputs.push_back(receipt);
        match operation {
            StoreOperation::Write(batch) if kind == OperationKind::WriteWhileIdle => {
                self.disk.submit_while_idle(batch)
            }
            StoreOperation::Write(batch) => self.disk.submit(batch),
            StoreOperation::Read { id, read } => self.disk.read(id, read),
            StoreOperation::Save(snapshot) => self.disk.save(snapshot),
            StoreOperation::Upkeep(task) => {
                let node_id = self.node_id;
                let pending_result = self.disk.upkeep(task);
                self.pending_inputs
                    .push(Box::pin(async move { Input::upkeep_done(node_id, pending_result.await) }));
            }
            StoreOperation::CheckFreeSpace => {
                let has_free_space = self.disk.regains_room();
                if has_free_space {
                    // The node ignores the time in this input.
                    let space_freed = compat::input::space_freed(self.node_id, Instant::ORIGIN);
                    self.ready_inputs.push_back(space_freed.into());
                }
            }
            // A `Disk` schedules its own maintenance.
            StoreOperation::Tidy => {}
            // The node has stopped, and needs no more results. The disk is closed later, by `close`.
            StoreOperation::Finish => self.pending_inputs.clear(),
        }
    }

    fn start_job(&mut self, job: NodeJob) {
        let (work, receipt) = job.unpack_for_disk();
        self.ready_inputs.push_back(receipt);
        match work {
            JobWork::BuildSnapshot(job) => self.disk.build(job),
            JobWork::SaveSnapshot(snapshot) => self.disk.save(snapshot),
            JobWork::Background(job) => self.pending_inputs.push(self.disk.run(job)),
        }
    }

    fn next_result(&mut self) -> impl Future<Output = NodeInput> + Send {
        let ready_inputs = &mut self.ready_inputs;
        let pending_inputs = &mut self.pending_inputs;
        let next_completion = self.disk.completed();
        async move {
            if let Some(input) = ready_inputs.pop_front() {
                return input;
            }
            tokio::select! {
                biased;
                completion = next_completion => into_input(completion).into(),
                input = take_first_ready(pending_inputs) => input.into(),
            }
        }
    }

    fn close(&mut self) -> impl Future<Output = ()> + Send {
        // `Finish` has cleared the list. At most one job has started since: the one that drops the state machine.
        let last_job = self.pending_inputs.pop();
        let close_disk = self.disk.close();
        let await_last_job = async move {
            if let Some(job) = last_job {
                let _ = timeout(STOP_TIMEOUT, job).await;
            }
        };
        async move {
            tokio::join!(biased; await_last_job, close_disk);
        }
    }
}

fn into_input(completion: Completion) -> Input {
    match completion {
        Completion::Written(id, Ok(())) => Input::Written(id),
        Completion::Written(id, Err(error)) => Input::WriteFailed { id, reason: error.to_string() },
        Completion::Read(id, Ok(batches)) => Input::Read { id, batches },
        Completion::Read(id, Err(error)) => Input::ReadFailed { id, reason: error.to_string() },
        Completion::Saved(Ok(())) => Input::SnapshotSaved,
        Completion::Saved(Err(error)) => Input::SnapshotFailed { reason: error.to_string() },
        Completion::Built(state) => Input::SnapshotBuilt(state),
    }
}
