//! The [`Workers`] of a QUIC node in production, which run on operating system threads.

use tokio::sync::mpsc;

use super::observed::ObservedNode;
use super::storage_thread::{Operation, OperationKind};
use super::threads::Threads;
use super::workers::Workers;
use crate::node::{NodeInput, NodeJob, StoreTask};
use crate::storage::Storage;

/// One thread for the store, one for the state machine, and a pool for the other jobs.
pub(crate) struct ThreadWorkers {
    threads: Threads<StoreTask>,
    result_sender: mpsc::UnboundedSender<NodeInput>,
    result_receiver: mpsc::UnboundedReceiver<NodeInput>,
}

impl Operation for StoreTask {
    type Output = NodeInput;

    fn run(self, storage: &mut dyn Storage) -> Option<NodeInput> {
        Some(StoreTask::run(self, storage))
    }
}

impl ThreadWorkers {
    /// Moves `storage` to its thread, which takes over the scheduling of the store's maintenance from `node`.
    pub(crate) fn start(
        storage: Box<dyn Storage>,
        node: &mut dyn ObservedNode,
    ) -> std::io::Result<ThreadWorkers> {
        let (result_sender, result_receiver) = mpsc::unbounded_channel();
        let maintenance = node.detach_maintenance();
        let failure_sender = result_sender.clone();
        let maintenance_step = Box::new(move |storage: &mut dyn Storage| {
            match maintenance.step(storage) {
                Ok(has_more_work) => has_more_work,
                // The failure is an input that halts the node, so no more maintenance follows.
                Err(failure) => {
                    let _ = failure_sender.send(*failure);
                    false
                }
            }
        });
        let threads = Threads::start(storage, result_sender.clone(), maintenance_step)?;
        Ok(ThreadWorkers { threads, result_sender, result_receiver })
    }
}

impl Workers for ThreadWorkers {
    fn start_task(&mut self, task: StoreTask, kind: OperationKind) {
        self.threads.submit(kind, task);
    }

    fn start_job(&mut self, job: NodeJob) {
        let result_sender = self.result_sender.clone();
        self.threads.start_job(job.uses_state_machine(), move |should_continue| {
            let _ = result_sender.send(job.run_while(should_continue));
        });
    }

    async fn next_result(&mut self) -> NodeInput {
        self.result_receiver.recv().await.expect("the workers have a sender")
    }

    async fn close(&mut self) {
        self.threads.close().await;
    }
}
