//! The trait [`Disk`], and the results of its operations.

use core::future::Future;
use core::pin::Pin;

use bytes::Bytes;

use crate::application::state_machine::Frozen;
use crate::base::id::{ReadId, WriteId};
use crate::node::{BackgroundJob, Input, WriteBatch};
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;
#[cfg(doc)]
use crate::storage::Storage;
use crate::storage::StorageError;

/// The result of a [`Disk`] operation.
#[derive(Debug)]
pub enum Completion {
    /// The result of [`Disk::submit`], with the ID of the batch.
    Written(WriteId, Result<(), StorageError>),
    /// The result of [`Disk::read`], with the ID of the read and the record batches.
    Read(ReadId, Result<Vec<Batch>, StorageError>),
    /// The result of [`Disk::save`], or the failure of [`Disk::build`].
    Saved(Result<(), StorageError>),
    /// The result of [`Disk::build`]: the encoded state.
    Built(Bytes),
}

/// A running background job. It resolves to the input that the driver passes to the node.
pub type PendingInput = Pin<Box<dyn Future<Output = Input> + Send>>;

/// A running maintenance task of [`Disk::upkeep`].
pub type PendingUpkeep = Pin<Box<dyn Future<Output = UpkeepResult> + Send>>;

/// The asynchronous interface through which a driver reaches its [`Storage`] and runs slow jobs.
///
/// To use your own store, implement [`Storage`] and wrap it in a [`ThreadDisk`](super::ThreadDisk). Implement `Disk`
/// only to control how operations are scheduled, as the simulator does.
///
/// # Contract
///
/// - **Never block.** The driver calls these methods on the node's task. They only start an operation.
/// - **Complete every operation exactly once.** Each call of [`submit`](Disk::submit), [`read`](Disk::read),
///   [`save`](Disk::save) and [`build`](Disk::build) yields one [`Completion`] from [`completed`](Disk::completed),
///   even if it fails.
/// - **Report a write or a save as successful only once it is durable**, with the guarantees of [`Storage`].
/// - **Reads see all earlier writes.** Apart from that, operations of different kinds may complete in any order.
///
/// The node has at most one write and one snapshot save in flight, but it can have many reads.
pub trait Disk {
    /// Starts writing a batch. See [`Storage::write`].
    fn submit(&mut self, batch: WriteBatch);

    /// Starts writing a short batch, during which the node will probably have nothing else to do.
    ///
    /// The disk may then write on the calling thread, and avoid a switch to another one. The contract is that of
    /// [`submit`](Disk::submit), which the default implementation calls.
    fn submit_while_idle(&mut self, batch: WriteBatch) {
        self.submit(batch);
    }

    /// Starts reading record batches from the log of a partition. See [`Storage::read`].
    ///
    /// The read must run after all writes that were submitted before it. Later writes may overtake it.
    fn read(&mut self, id: ReadId, read: Read);

    /// Starts saving a snapshot. See [`Storage::save`].
    fn save(&mut self, snapshot: Snapshot);

    /// Starts encoding a frozen copy of the state for a snapshot, concurrently with all other operations.
    ///
    /// Call [`Frozen::write`], which can take seconds, and report its result as [`Completion::Built`]. If the job
    /// cannot run, report a failed [`Completion::Saved`] instead.
    fn build(&mut self, job: Frozen);

    /// Starts a background job, concurrently with all other operations.
    ///
    /// The default implementation runs the job inline, which blocks the node's task.
    fn run(&mut self, job: BackgroundJob) -> PendingInput {
        Box::pin(core::future::ready(job.run()))
    }

    /// Starts a maintenance task, in order with the writes: a scrub, a repair or a measurement. See [`Storage::upkeep`].
    ///
    /// If the store fails, resolve to [`UpkeepResult::Declined`], and fail the next write. The default implementation
    /// declines every task.
    fn upkeep(&mut self, _task: Upkeep) -> PendingUpkeep {
        Box::pin(core::future::ready(UpkeepResult::Declined))
    }

    /// Polls whether a full disk has free space again.
    ///
    /// It must not block, so it returns the result of the previous check, and starts the next one. See
    /// [`Storage::regains_room`]. The default implementation returns `false`.
    fn regains_room(&mut self) -> bool {
        false
    }

    /// Asks the store to verify its data when it is next opened.
    ///
    /// See [`Storage::verify_at_next_start`]. The default implementation does nothing.
    fn verify_at_next_start(&mut self) {}

    /// Waits for the next operation to complete. Stays pending while none is in progress.
    ///
    /// The future must be cancel safe: dropping it must not lose a completion.
    fn completed(&mut self) -> impl Future<Output = Completion> + Send;

    /// Waits for the write in flight, and closes the store. The driver calls this once, when it stops.
    fn close(&mut self) -> impl Future<Output = ()> + Send {
        core::future::ready(())
    }
}
