//! What runs the tasks and jobs of a node for the event loop.

use super::storage_thread::OperationKind;
use crate::node::{NodeInput, NodeJob, StoreTask};

/// Runs the tasks and jobs of a node, without blocking its task.
pub(crate) trait Workers {
    fn start_task(&mut self, task: StoreTask, kind: OperationKind);

    fn start_job(&mut self, job: NodeJob);

    /// Waits for the next result. The future is cancel safe.
    fn next_result(&mut self) -> impl Future<Output = NodeInput> + Send;

    /// Waits until the store is closed, and for a limited time until the last job has dropped the state machine.
    fn close(&mut self) -> impl Future<Output = ()> + Send;
}
