//! The tokio task that connects a sans-IO [`Node`] to a clock, a disk and a network.
//!
//! `RaftNode` sets all of this up for you. Use this module to replace one of the parts, or to work with a node's data
//! directory:
//!
//! | Trait | Responsibility | Built-in implementations |
//! |---|---|---|
//! | [`Storage`] | stores the node's state durably, with blocking calls | [`SegmentStorage`], `RedbStorage` |
//! | [`Disk`] | runs storage operations and jobs off the node's task | [`ThreadDisk`] |
//! | [`Transport`] | sends messages to peers | `QuicTransport` |
//! | [`Clock`] | supplies monotonic and wall-clock time | [`TokioClock`] |
//! | [`Observer`] | watches the node's inputs and outputs | [`Meter`], [`Watcher`], [`recorder::Recorder`] |
//!
//! [`Driver`] owns the node and runs the event loop, and other tasks reach it through a [`Handle`]. Production and the
//! simulator's tokio-based world run the same loop. To drive a node without tokio, see `docs/develop/custom-driver.md`.
//!
//! # Entry points
//!
//! Choose the first one that fits.
//!
//! | Entry point | What you provide |
//! |---|---|
//! | `RaftNode::from_file` | The YAML file that `init` or `join` creates |
//! | `RaftNode::new` | A `RaftConfig`, which needs no files; the node has the key-value store |
//! | `NodeFile::start` | The YAML file, and an `Observer` |
//! | `RaftNode::with_state_machine` | A `RaftConfig` instead of the file |
//! | `NodeBuilder::start` | The node's full `Config`, a data directory and credentials |
//! | `NodeBuilder::start_on` | The above, plus the sockets, the store and the clock |
//! | `Driver::new` | The above, plus the transport |
//! | `NodeMachine::start` | The whole event loop |

pub(crate) mod audit;
pub(crate) mod batch;
pub(crate) mod callers;
mod clock;
pub(crate) mod disk;
mod error;
pub(crate) mod event_loop;
mod executor;
#[cfg(feature = "quic-base")]
mod expiries;
mod handle;
mod idle_detector;
mod latency;
mod log;
pub mod meter;
pub(crate) mod observed;
mod observer;
mod pool;
mod queue;
pub mod recorder;
mod runtime;
mod storage_thread;
#[cfg(feature = "quic-base")]
pub(crate) mod thread_workers;
mod threads;
mod timer;
mod transport;
pub mod watch;
pub(crate) mod workers;

use tokio::sync::mpsc;

use self::disk::DiskWorkers;
use self::event_loop::EventLoop;
use self::observed::Observed;
use crate::application::state_machine::StateMachine;
use crate::node::{Node, NodeMachine};

pub use self::audit::AUDIT_TARGET;
pub use self::clock::{Clock, TokioClock};
pub use self::disk::{Completion, Disk, PendingInput, PendingUpkeep, ThreadDisk};
pub use self::error::DriverError;
pub use self::handle::{Handle, inbox};
pub use self::meter::Meter;
pub use self::observer::Observer;
pub use self::queue::{Inbound, ReplyTo};
pub use self::runtime::run_dedicated;
pub use self::transport::{Dropped, Transport};
#[cfg(feature = "quic-base")]
pub(crate) use self::{clock::is_clock_paused, executor::run_blocking, handle::batched_inbox};
#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use crate::storage::quarantine::{is_being_set_aside, open_or_set_aside, set_aside};
#[cfg(feature = "driver")]
pub use crate::storage::redb_store::RedbStorage;
pub use crate::storage::{
    FileBytes, Folder, Owner, Progress, ReadOnly, ReadOnlyFile, Salvage, SegmentStorage, SnapshotSaver,
    StartReport, Storage, StorageError, Survey, SystemFolder, backup, is_being_quarantined,
    open_or_quarantine, quarantine_store,
};
/// The version of the `metrics` crate that this library uses. An application's exporter must use the same one.
pub use ::metrics;
/// The version of the `redb` crate that [`RedbStorage`] uses.
#[cfg(feature = "driver")]
pub use ::redb;

pub use self::watch::{Leadership, Watched, Watcher, watched};

/// The event loop that runs one [`Node`].
///
/// The driver has exclusive access to the node. It waits for a disk completion, a finished job, an input or the node's
/// deadline. Then it passes a bounded batch of queued inputs to the node, fires due timers, and performs the node's
/// outputs:
///
/// ```text
/// loop {  receive ─► handle … handle ─► handle_timeout ─► drain ─► write / send / reply ─► sleep  }
/// ```
///
/// Inputs come before timers, so a node that was paused reads the queued heartbeats before it suspects its leader. The
/// driver runs the node as a [`NodeMachine`], and logs its events. It catches panics of the node and returns them as
/// [`DriverError::Panicked`].
///
/// The driver reads two bounded queues, one for peers and one for callers, so that Raft messages never wait behind
/// client requests. With `Driver::new` they share one queue, unless you call `Handle::separate_inputs` and
/// `Driver::with_inputs`. A full queue applies backpressure to its senders.
///
/// # Setting up a driver
///
/// 1. Open a [`Storage`], and call [`Storage::recover`].
/// 2. Start the [`Node`] from the recovered state, at the current time of your [`Clock`]. Call [`Node::offload`], unless
///    you want the state machine to run on the driver's task.
/// 3. Call [`inbox`], and give the [`Handle`] to your [`Transport`].
/// 4. Move the storage into a [`Disk`], usually with [`ThreadDisk::start`].
/// 5. Pass the parts to [`Driver::new`], and await or spawn [`Driver::run`].
pub struct Driver<S, C, T, D, O> {
    event_loop: EventLoop<Observed<S, O>, C, T, DiskWorkers<D>>,
}

impl<S, C, T, D, O> Drop for Driver<S, C, T, D, O> {
    fn drop(&mut self) {
        // This ends the node and notifies the observer, even if the task was cancelled.
        self.event_loop.run_drop_hook();
    }
}

impl<S, C, T, D, O> Driver<S, C, T, D, O>
where
    S: StateMachine,
    C: Clock,
    T: Transport,
    D: Disk,
    O: Observer<S>,
{
    /// Creates a driver. `node` must have been started with a time from `clock`.
    pub fn new(
        node: Node<S>,
        clock: C,
        transport: T,
        disk: D,
        observer: O,
        inbox: mpsc::Receiver<Inbound>,
    ) -> Driver<S, C, T, D, O> {
        let machine = NodeMachine::new(node);
        let workers = DiskWorkers::new(disk, machine.id());
        let observed_node = Box::new(Observed::new(machine, observer));
        Driver { event_loop: EventLoop::new(observed_node, clock, transport, workers, inbox.into()) }
    }

    /// Adds the queue for peer traffic from [`Handle::separate_inputs`], which the driver reads before the queue of requests.
    #[must_use]
    pub fn with_inputs(mut self, inputs: mpsc::Receiver<Inbound>) -> Driver<S, C, T, D, O> {
        self.event_loop.transport_inputs = inputs;
        self
    }

    /// Runs the node until [`Handle::shutdown`] completes a graceful shutdown, or every [`Handle`] is dropped.
    ///
    /// The transport and the disk are closed before this returns, even after an error.
    ///
    /// # Errors
    ///
    /// [`DriverError`] if the node halts or panics, if the transport fails, or if the disk does not close in 15 s.
    pub async fn run(self) -> Result<(), DriverError> {
        self.run_until(core::future::pending()).await
    }

    /// Runs the node like [`run`](Driver::run), but stops immediately when `stop` completes.
    ///
    /// This skips the graceful shutdown, so the other nodes treat it as a crash.
    ///
    /// # Errors
    ///
    /// The same as for [`run`](Driver::run).
    pub async fn run_until(mut self, stop: impl Future<Output = ()> + Send) -> Result<(), DriverError> {
        self.event_loop.run_until(stop).await
    }
}
