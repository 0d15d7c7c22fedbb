//! Passes the tasks and jobs of a node to a [`Disk`], which has one method for each kind.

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
    /// Results that need no waiting.
    ready_inputs: VecDeque<NodeInput>,
    /// The results of the jobs and upkeep tasks that are running.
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
            StoreOperation::Write(batch) if kind == OperationKind::LoneWrite => {
                self.disk.submit_while_idle(batch)
            }
            StoreOperation::Write(batch) => self.disk.submit(batch),
            StoreOperation::Read { id, read } => self.disk.read(id, read),
            StoreOperation::Save(snapshot) => self.disk.save(snapshot),
            StoreOperation::Upkeep(task) => {
                let node_id = self.node_id;
                let result = self.disk.upkeep(task);
                self.pending_inputs.push(Box::pin(async move { Input::upkeep_done(node_id, result.await) }));
            }
            StoreOperation::CheckFreeSpace if self.disk.regains_room() => {
                // The time only becomes the job ID of the input.
                self.ready_inputs
                    .push_back(compat::input::room_is_back(self.node_id, Instant::ORIGIN).into());
            }
            StoreOperation::CheckFreeSpace | StoreOperation::Tidy => {}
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
        // The only job after the last task drops the state machine.
        let last_job = self.pending_inputs.pop();
        let close_disk = self.disk.close();
        let await_last_job = async move {
            if let Some(job) = last_job {
                let _ = timeout(STOP_TIMEOUT, job).await;
            }
        };
        async move { _ = tokio::join!(biased; await_last_job, close_disk) }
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
