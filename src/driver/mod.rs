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
//! simulator's tokio-based world run the same driver, with different implementations of these traits. To drive a node
//! without tokio, see [the guide](crate::guide::driving).

pub(crate) mod audit;
mod clock;
mod demand;
mod disk;
pub(crate) mod event_loop;
mod executor;
mod handle;
mod log;
pub mod meter;
pub(crate) mod observed;
mod pool;
pub mod recorder;
mod runtime;
mod storage_thread;
mod timer;
pub mod watch;

use core::time::Duration;

use tokio::sync::mpsc;

use self::event_loop::EventLoop;
use self::observed::Observed;
use crate::application::access::Policy;
use crate::application::state_machine::StateMachine;
use crate::base::id::PeerName;
use crate::base::time::Instant;
use crate::node::{Halt, Input, Message, Node, Output, Peer};
use crate::swim;

pub use self::audit::AUDIT_TARGET;
pub use self::clock::{Clock, TokioClock};
pub use self::disk::{Disk, PendingInput, PendingUpkeep, ThreadDisk};
pub use self::handle::{Handle, Inbound, ReplyTo, inbox};
pub use self::meter::Meter;
pub use self::runtime::run_dedicated;
pub use self::storage_thread::Completion;
#[cfg(feature = "quic-base")]
pub(crate) use self::{clock::is_clock_paused, executor::run_blocking};
pub use crate::storage::folder::{Bytes as FileBytes, Folder, SystemFolder};
pub use crate::storage::quarantine::{is_being_quarantined, open_or_quarantine, quarantine_store};
#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use crate::storage::quarantine::{is_being_set_aside, open_or_set_aside, set_aside};
pub use crate::storage::read_only::{ReadOnly, ReadOnlyFile};
#[cfg(feature = "driver")]
pub use crate::storage::redb_store::RedbStorage;
pub use crate::storage::segments::{Progress, Salvage, SegmentStorage, Survey};
pub use crate::storage::starting::StartReport;
pub use crate::storage::{Owner, SnapshotSaver, Storage, StorageError, backup};
/// The version of the `metrics` crate that this library uses. An application's exporter must use the same one.
pub use ::metrics;
/// The version of the `redb` crate that [`RedbStorage`] uses.
#[cfg(feature = "driver")]
pub use ::redb;

pub use self::watch::{Leadership, Watched, Watcher, watched};

/// The outbound half of a node's network: sends messages to peers on a best-effort basis.
///
/// # Contract
///
/// - **Never block.** The driver calls these methods on the node's task. Give each connection a bounded queue, and drop
///   messages when it is full.
/// - **Delivery is not guaranteed.** Messages may be lost, duplicated or reordered, but must not be corrupted.
/// - **Deliver inbound traffic through the [`Handle`].** Pass peer messages to [`Handle::input`] as [`Input::Message`],
///   and client requests to [`Handle::submit`].
/// - **Authenticate senders.** The node trusts the node ID of each message and the caller of each request. Pass
///   the name in a certificate with [`Handle::submit_as`].
/// - **Dial the configured [`peers`](crate::node::Config::peers) at startup.** The node calls [`dial`](Transport::dial)
///   only for other addresses.
pub trait Transport {
    /// Queues a message for a peer.
    ///
    /// # Errors
    ///
    /// [`Dropped`] if the message will certainly not arrive. The driver then passes [`Input::Unreachable`] to the node,
    /// unless the message is partition replication or is addressed by [`Peer::Address`].
    fn send(&mut self, to: &Peer, message: Message) -> Result<(), Dropped>;

    /// Maintains a connection to this address, and passes [`Input::Link`] to the node whenever it comes up or goes
    /// down.
    ///
    /// The transport must reconnect after failures until [`hang_up`](Transport::hang_up) is called.
    fn dial(&mut self, name: PeerName);

    /// Closes the connection to this address, and stops reconnecting.
    fn hang_up(&mut self, name: &PeerName);

    /// Performs an output of SWIM, and passes any result to the node as [`Input::Gossip`].
    ///
    /// This is called only if the node has gossip enabled.
    fn gossip(&mut self, output: swim::Output);

    /// Receives the access policy at the start, and whenever it changes.
    ///
    /// The node refuses the requests of a revoked sender itself, but does not know the certificates behind messages. So
    /// close the connections that fail [`Policy::check_revocations`]. The default does nothing.
    fn set_policy(&mut self, _policy: &Policy) {}

    /// Receives the lineage of the cluster, once the node knows it: see [`NodeOutput::Lineage`](crate::node::NodeOutput::Lineage). The default does nothing.
    fn set_lineage(&mut self, _lineage: crate::node::Lineage) {}

    /// Waits until the transport has failed permanently, for example because its socket broke, and returns the reason.
    ///
    /// The driver then stops with [`DriverError::Disconnected`]. The future must be cancel safe. The default
    /// implementation never completes.
    fn failed(&mut self) -> impl Future<Output = String> + Send {
        core::future::pending()
    }

    /// Closes all connections and releases resources such as the port. The driver calls this once, when it stops.
    fn close(&mut self) -> impl Future<Output = ()> + Send {
        core::future::ready(())
    }
}

/// Error of [`Transport::send`]: the message was dropped, because there is no connection or its queue is full.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Dropped;

/// Observes a node from inside its driver, for example to record, check or log its activity.
///
/// The methods run on the node's task, so they must not block. They do nothing by default. `()` observes nothing, and a
/// pair `(A, B)` combines two observers.
pub trait Observer<S> {
    /// Called before the node handles an input.
    fn input(&mut self, _now: Instant, _input: &Input) {}
    /// Called before the node handles a timeout.
    fn timeout(&mut self, _now: Instant) {}
    /// Called before the driver performs an output of the node.
    fn output(&mut self, _now: Instant, _output: &Output) {}
    /// Called after the driver has drained the node's outputs.
    fn settled(&mut self, _now: Instant, _node: &Node<S>) {}
    /// Called after the node has panicked, with the panic message. The node receives no further inputs.
    fn panicked(&mut self, _now: Instant, _text: &str, _node: &Node<S>) {}
    /// Called last, however the driver has ended.
    fn stopped(&mut self) {}
}

impl<S> Observer<S> for () {}

/// Calls both observers, in order.
impl<S, A: Observer<S>, B: Observer<S>> Observer<S> for (A, B) {
    fn input(&mut self, now: Instant, input: &Input) {
        self.0.input(now, input);
        self.1.input(now, input);
    }
    fn timeout(&mut self, now: Instant) {
        self.0.timeout(now);
        self.1.timeout(now);
    }
    fn output(&mut self, now: Instant, output: &Output) {
        self.0.output(now, output);
        self.1.output(now, output);
    }
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        self.0.settled(now, node);
        self.1.settled(now, node);
    }
    fn panicked(&mut self, now: Instant, text: &str, node: &Node<S>) {
        self.0.panicked(now, text, node);
        self.1.panicked(now, text, node);
    }
    fn stopped(&mut self) {
        self.0.stopped();
        self.1.stopped();
    }
}

/// Calls the observer if there is one.
impl<S, A: Observer<S>> Observer<S> for Option<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        if let Some(observer) = self {
            observer.input(now, input);
        }
    }
    fn timeout(&mut self, now: Instant) {
        if let Some(observer) = self {
            observer.timeout(now);
        }
    }
    fn output(&mut self, now: Instant, output: &Output) {
        if let Some(observer) = self {
            observer.output(now, output);
        }
    }
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        if let Some(observer) = self {
            observer.settled(now, node);
        }
    }
    fn panicked(&mut self, now: Instant, text: &str, node: &Node<S>) {
        if let Some(observer) = self {
            observer.panicked(now, text, node);
        }
    }
    fn stopped(&mut self) {
        if let Some(observer) = self {
            observer.stopped();
        }
    }
}

/// Reason why a driver stopped without being asked to shut down.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DriverError {
    /// The node halted itself.
    #[error("the node has halted: {0}")]
    Halted(Halt),
    /// The transport failed permanently. Restart the node.
    #[error("the node's transport has failed: {0}; restart the node")]
    Disconnected(String),
    /// The node, or code that its driver has called, panicked, which is a bug. The durable state is intact.
    #[error("a panic halted the node, but nothing durable was lost: {0}")]
    Panicked(String),
    /// The node has stopped, but its store did not close in this time. The durable state is intact.
    ///
    /// The data directory stays locked until the disk responds or the process ends.
    #[error(
        "the node has stopped without closing its store, which has been blocked for {} s; nothing durable was lost, but check the disk and the limit on open files",
        .0.as_secs()
    )]
    DiskHung(Duration),
}

impl DriverError {
    /// Returns whether a restart will keep failing until an operator fixes a setting, a file or the binary's version.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            DriverError::Halted(halt) => halt.needs_correction(),
            DriverError::Disconnected(_) | DriverError::Panicked(_) | DriverError::DiskHung(_) => false,
        }
    }
}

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
/// driver runs the node as a [`NodeMachine`](crate::node::NodeMachine), and logs its events. It catches panics of the node and returns them as
/// [`DriverError::Panicked`].
///
/// # Setting up a driver
///
/// 1. Open a [`Storage`], and call [`Storage::recover`].
/// 2. Start the [`Node`] from the recovered state, at the current time of your [`Clock`]. Call [`Node::offload`], unless
///    the state machine is to run on the driver's task.
/// 3. Call [`inbox`], and give the [`Handle`] to your [`Transport`].
/// 4. Move the storage into a [`Disk`], usually with [`ThreadDisk::start`].
/// 5. Pass the parts to [`Driver::new`], and await or spawn [`Driver::run`].
pub struct Driver<S, C, T, D, O>(EventLoop<Observed<S, O>, C, T, D>);

impl<S, C, T, D, O> Drop for Driver<S, C, T, D, O> {
    fn drop(&mut self) {
        self.0.finish();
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
        Driver(EventLoop::new(Box::new(Observed::new(node, observer)), clock, transport, disk, inbox))
    }

    /// Adds the queue from [`Handle::separate_inputs`], which the driver reads before the queue of requests.
    #[must_use]
    pub fn with_inputs(mut self, inputs: mpsc::Receiver<Inbound>) -> Driver<S, C, T, D, O> {
        self.0.inputs = inputs;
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
        self.0.run_until(stop).await
    }
}
