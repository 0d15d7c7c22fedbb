//! The driver: one tokio task that connects a node to the clock, the disk and the network.
//!
//! The task owns the [`Node`], and nothing else accesses it. It waits for the first of these: a finished disk
//! operation or background job, an input, or the node's deadline. Then it passes everything that has already arrived
//! to the node, drains the node, and carries out its outputs:
//!
//! ```text
//!   loop {  receive ─► handle … handle ─► handle_timeout ─► drain ─► write / send / reply ─► sleep  }
//! ```
//!
//! Inputs come before timeouts. So a node that was paused reads the heartbeats that have arrived meanwhile, before it
//! decides that there were none. A panic inside the node is a bug: it stops this node with an error, and nothing
//! durable is lost.
//!
//! Production and simulation run the same code in this file. They differ only in the implementations of [`Disk`],
//! [`Transport`] and [`Clock`].

pub mod backup;
mod clock;
mod disk;
mod folder;
mod held_queries;
mod log;
pub mod meter;
mod quarantine;
mod read_only;
pub mod recorder;
#[cfg(feature = "driver")]
mod redb_store;
mod segments;
mod starting;
mod storage;
pub mod watch;

use core::task::{Context, Poll};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant as TokioInstant, sleep_until};

use self::held_queries::HeldQueries;
use crate::id::{LogIndex, NodeId, PeerName, RequestId};
use crate::machine::Machine;
use crate::node::{Caller, Halt, Input, Job, Lane, Message, Node, Output, Peer, Reply, Request};
use crate::state_machine::StateMachine;
use crate::swim;
use crate::time::Instant;

pub use self::clock::{Clock, TokioClock};
pub use self::disk::{Completion, Disk, PendingInput, ThreadDisk};
pub use self::folder::{Bytes as FileBytes, Folder, SystemFolder};
pub use self::held_queries::ReplyTo;
pub use self::meter::Meter;
pub use self::quarantine::{is_being_quarantined, open_or_quarantine, quarantine_store};
#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use self::quarantine::{is_being_set_aside, open_or_set_aside, set_aside};
pub use self::read_only::{ReadOnly, ReadOnlyFile};
#[cfg(feature = "driver")]
pub use self::redb_store::RedbStorage;
pub use self::segments::{Progress, Salvage, SegmentStorage};
pub use self::starting::StartReport;
pub use self::storage::{Owner, SnapshotSaver, Storage, StorageError};
/// The crate for which a program installs an exporter, in the version that this one uses.
pub use ::metrics;
/// The crate behind [`RedbStorage`], in the version that this one uses.
#[cfg(feature = "driver")]
pub use ::redb;

pub use self::watch::{Leadership, Watched, Watcher, watched};

/// Maximum number of inputs that wait for the node's task. When the queue is full, senders wait.
const INBOX_CAPACITY: usize = 1024;
/// Maximum number of callers that wait for room in the queue. The others wait for them, so that an input in the same queue
/// waits for this many requests at most.
const CALLERS_MAX: usize = 256;
/// Maximum number of inputs that are passed to the node before it is drained.
const INPUTS_PER_DRAIN: usize = 1024;
/// Interval at which the node receives the time of the wall clock.
const WALL_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a full disk is checked for room.
const ROOM_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time that a node takes to leave gossip and its partitions before it stops.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends messages to peers, without waiting and without a guarantee that they arrive.
pub trait Transport {
    /// Queues a message for sending.
    ///
    /// # Errors
    ///
    /// [`Dropped`] if it is certain that the message will not arrive.
    fn send(&mut self, to: &Peer, message: Message) -> Result<(), Dropped>;

    /// Keeps a connection to this address, and passes [`Input::Link`] to the node whenever it comes up or goes down.
    fn dial(&mut self, name: PeerName);

    /// Closes the connection to this address and stops dialling it.
    fn hang_up(&mut self, name: &PeerName);

    /// Carries out an output of SWIM. Results are passed to the node as [`Input::Gossip`].
    fn gossip(&mut self, output: swim::Output);

    /// Waits until the transport has failed for good, for example because its socket broke, and returns the reason.
    /// The default implementation waits for ever. Cancel safe.
    fn failed(&mut self) -> impl Future<Output = String> + Send {
        core::future::pending()
    }

    /// Closes all connections and releases system resources, such as a port. Called once, at the end.
    fn close(&mut self) -> impl Future<Output = ()> + Send {
        core::future::ready(())
    }
}

/// A message that was not sent: there is no connection, or its queue is full.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Dropped;

/// Observes a node from inside its driver, for example to record, check or log what it does.
///
/// All methods do nothing by default.
pub trait Observer<S> {
    /// Called before the node handles an input.
    fn input(&mut self, _now: Instant, _input: &Input) {}
    /// Called before the node handles a timeout.
    fn timeout(&mut self, _now: Instant) {}
    /// Called before the driver carries out an output of the node.
    fn output(&mut self, _now: Instant, _output: &Output) {}
    /// Called when the node has no more outputs for now.
    fn settled(&mut self, _now: Instant, _node: &Node<S>) {}
    /// Called after the node panicked on its last input, which is a bug. The node receives no further inputs.
    fn panicked(&mut self, _now: Instant, _text: &str, _node: &Node<S>) {}
}

impl<S> Observer<S> for () {}

/// Calls both observers, the first one first.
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
}

/// Calls the observer if there is one.
impl<S, A: Observer<S>> Observer<S> for Option<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        self.iter_mut().for_each(|watching| watching.input(now, input));
    }
    fn timeout(&mut self, now: Instant) {
        self.iter_mut().for_each(|watching| watching.timeout(now));
    }
    fn output(&mut self, now: Instant, output: &Output) {
        self.iter_mut().for_each(|watching| watching.output(now, output));
    }
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        self.iter_mut().for_each(|watching| watching.settled(now, node));
    }
    fn panicked(&mut self, now: Instant, text: &str, node: &Node<S>) {
        self.iter_mut().for_each(|watching| watching.panicked(now, text, node));
    }
}

/// Reason why a driver ended without a request to shut down.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DriverError {
    /// The node halted itself.
    #[error("the node has halted: {0}")]
    Halted(Halt),
    /// The transport has failed. Start the node again.
    #[error("the node has lost its network: {0}; start it again")]
    Disconnected(String),
    /// The node panicked, which is a bug. Everything durable is untouched; please report it.
    #[error("a bug in this program halted the node, nothing durable was lost: {0}")]
    Panicked(String),
}

impl DriverError {
    /// Returns whether starting again fails in the same way until something is corrected: a setting, a file, or the version of
    /// the program.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            DriverError::Halted(halt) => halt.needs_correction(),
            DriverError::Disconnected(_) | DriverError::Panicked(_) => false,
        }
    }
}

/// Message to the node's task.
pub enum Inbound {
    /// An input from the transport.
    Input(Input),
    /// A request from a caller, in this process or another one.
    Request {
        /// Caller, authenticated by its certificate.
        from: Caller,
        /// Content of the request.
        request: Request,
        /// Function that receives the reply.
        reply_to: ReplyTo,
    },
    /// A request to leave the cluster's gossip and stop the task.
    Shutdown,
}

/// Sends inputs and requests to a node's task, from anywhere in the process.
#[derive(Clone)]
pub struct Handle {
    inbox: mpsc::Sender<Inbound>,
    /// Queue for the inputs of the transport: the same one, or one of their own.
    inputs: mpsc::Sender<Inbound>,
    /// One permit for each caller that may wait for room in the queue.
    callers: Arc<Semaphore>,
}

/// Creates the input queue of a node's task. One end is for the transport and callers, the other one for
/// [`Driver::new`].
#[must_use]
pub fn inbox() -> (Handle, mpsc::Receiver<Inbound>) {
    let (sender, receiver) = mpsc::channel(INBOX_CAPACITY);
    (
        Handle { inputs: sender.clone(), inbox: sender, callers: Arc::new(Semaphore::new(CALLERS_MAX)) },
        receiver,
    )
}

impl Handle {
    /// Gives the inputs of this handle and its later clones a queue of their own, for [`Driver::with_inputs`]. Messages of other
    /// nodes then never wait behind callers.
    #[must_use]
    pub fn separate_inputs(&mut self) -> mpsc::Receiver<Inbound> {
        let (sender, receiver) = mpsc::channel(INBOX_CAPACITY);
        self.inputs = sender;
        receiver
    }

    /// Sends an input to the node, and waits while the queue is full. Does nothing if the node has stopped.
    pub async fn input(&self, input: Input) {
        let _ = self.inputs.send(Inbound::Input(input)).await;
    }

    /// Sends a request whose reply goes to `reply_to`, which is dropped if the node has stopped.
    pub async fn submit(&self, from: Caller, request: Request, reply_to: ReplyTo) {
        let _turn = self.callers.acquire().await;
        let _ = self.inbox.send(Inbound::Request { from, request, reply_to }).await;
    }

    /// Sends a request and waits for the reply. Returns `None` if the node has stopped.
    pub async fn request(&self, from: Caller, request: Request) -> Option<Reply> {
        let (sender, receiver) = oneshot::channel();
        let reply_to: ReplyTo = Box::new(move |reply| {
            let _ = sender.send(reply);
        });
        self.submit(from, request, reply_to).await;
        receiver.await.ok()
    }

    /// Requests the task to stop. The node first leaves gossip and its partitions, which takes at most two seconds.
    /// Durable data stays; requests in progress are dropped.
    pub async fn shutdown(&self) {
        let _ = self.inbox.send(Inbound::Shutdown).await;
    }
}

/// Runs one node.
pub struct Driver<S, C, T, D, O> {
    node: Node<S>,
    transport: T,
    disk: D,
    observer: O,
    inbox: mpsc::Receiver<Inbound>,
    /// Queue that is read before the inbox. It is closed if inputs have none of their own.
    inputs: mpsc::Receiver<Inbound>,
    clock: C,
    callers: BTreeMap<RequestId, ReplyTo>,
    last_request: RequestId,
    held_queries: HeldQueries,
    /// Background jobs of the node that are running.
    jobs: Vec<PendingInput>,
}

impl<S, C, T, D, O> Driver<S, C, T, D, O>
where
    S: StateMachine,
    C: Clock,
    T: Transport,
    D: Disk,
    O: Observer<S>,
{
    /// Creates a driver. `node` must have been started at a time of `clock`.
    pub fn new(
        node: Node<S>,
        clock: C,
        transport: T,
        disk: D,
        observer: O,
        inbox: mpsc::Receiver<Inbound>,
    ) -> Driver<S, C, T, D, O> {
        Driver {
            node,
            transport,
            disk,
            observer,
            inbox,
            inputs: mpsc::channel(1).1,
            clock,
            callers: BTreeMap::new(),
            last_request: RequestId::default(),
            held_queries: HeldQueries::default(),
            jobs: Vec::new(),
        }
    }

    /// Reads the queue of [`Handle::separate_inputs`] before that of the callers, in each turn.
    #[must_use]
    pub fn with_inputs(self, inputs: mpsc::Receiver<Inbound>) -> Driver<S, C, T, D, O> {
        Driver { inputs, ..self }
    }

    /// Runs the node until a request to shut down.
    ///
    /// # Errors
    ///
    /// [`DriverError`] if the node halts or panics, or if the transport fails.
    pub async fn run(self) -> Result<(), DriverError> {
        self.run_until(core::future::pending()).await
    }

    /// Runs the node like [`run`](Driver::run). When `stop` completes, the node stops at once, and the others consider it
    /// crashed.
    ///
    /// # Errors
    ///
    /// As [`run`](Driver::run).
    pub async fn run_until(mut self, stop: impl Future<Output = ()> + Send) -> Result<(), DriverError> {
        let result = tokio::select! {
            biased;
            () = stop => Ok(()),
            result = self.drive() => result,
        };
        if let Err(DriverError::Panicked(text)) = &result {
            let (now, observer, node) = (self.clock.now(), &mut self.observer, &self.node);
            if let Err(again) = catch_panic(|| observer.panicked(now, text, node)) {
                tracing::error!("an observer of the node panicked, too: {again}");
            }
        }
        if let Err(DriverError::Halted(Halt::ReadFailed { .. })) = &result {
            self.disk.verify_at_next_start();
        }
        self.transport.close().await;
        self.disk.close().await;
        result
    }

    async fn drive(&mut self) -> Result<(), DriverError> {
        let mut wall_at = TokioInstant::now();
        let mut room_at = Some(wall_at);
        // Deadline for leaving, once the node leaves.
        let mut leaves_by: Option<TokioInstant> = None;
        loop {
            if TokioInstant::now() >= wall_at {
                self.handle(Input::WallClock(self.clock.wall()))?;
                wall_at = TokioInstant::now() + WALL_INTERVAL;
            }
            if room_at.is_some_and(|at| TokioInstant::now() >= at) {
                room_at = self.node.accepts_only_deletions().then(|| TokioInstant::now() + ROOM_INTERVAL);
                if room_at.is_some() && self.disk.regains_room() {
                    self.handle(self.node.room_is_back())?;
                }
            }
            self.fire_due(self.clock.now())?;
            self.drain()?;
            if leaves_by.is_some_and(|until| self.node.has_left() || TokioInstant::now() >= until) {
                return Ok(());
            }
            let deadlines = [self.node.deadline(), self.held_queries.deadline()];
            let deadline = deadlines.into_iter().flatten().min().map(|deadline| self.clock.wake_at(deadline));
            let wake_at =
                [deadline, leaves_by, room_at].into_iter().flatten().fold(wall_at, TokioInstant::min);
            tokio::select! {
                biased;
                done = self.disk.completed() => self.handle(into_input(done))?,
                result = finished(&mut self.jobs) => self.handle(result)?,
                inbound = next(&mut self.inputs, &mut self.inbox) => {
                    let Some(inbound) = inbound else { return Ok(()) };
                    if self.receive(inbound)? {
                        leaves_by.get_or_insert(TokioInstant::now() + LEAVE_TIMEOUT);
                    }
                }
                reason = self.transport.failed() => return Err(DriverError::Disconnected(reason)),
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Passes `first` and the inputs queued behind it to the node. Returns whether the node is to stop.
    fn receive(&mut self, first: Inbound) -> Result<bool, DriverError> {
        let mut stops = false;
        let mut next = Some(first);
        // Peers get half of a turn at most, so that they cannot keep callers out either.
        let mut inputs = self.inputs.len().min(INPUTS_PER_DRAIN / 2);
        for _ in 0..INPUTS_PER_DRAIN {
            if next.is_none() && inputs > 0 {
                (next, inputs) = (self.inputs.try_recv().ok(), inputs - 1);
            }
            let Some(inbound) = next.take().or_else(|| self.inbox.try_recv().ok()) else { break };
            match inbound {
                Inbound::Input(input) => self.handle(input)?,
                Inbound::Request { from, request, reply_to } => {
                    self.last_request = self.last_request.next();
                    self.callers.insert(self.last_request, reply_to);
                    let (held_queries, machine) = (&mut self.held_queries, self.node.state_machine());
                    catch_panic(|| held_queries.note(self.last_request, &request, machine))?;
                    self.handle(Input::Request { id: self.last_request, from, request })?;
                }
                Inbound::Shutdown => {
                    stops = true;
                    self.handle(Input::Leave)?;
                }
            }
        }
        Ok(stops)
    }

    fn handle(&mut self, input: Input) -> Result<(), DriverError> {
        let now = self.clock.now();
        self.observer.input(now, &input);
        let node = &mut self.node;
        catch_panic(|| node.handle(now, input))
    }

    fn fire_due(&mut self, now: Instant) -> Result<(), DriverError> {
        if self.node.deadline().is_some_and(|deadline| deadline <= now) {
            self.observer.timeout(now);
            let node = &mut self.node;
            catch_panic(|| node.handle_timeout(now))?;
        }
        Ok(())
    }

    /// Carries out all outputs of the node.
    fn drain(&mut self) -> Result<(), DriverError> {
        let mut undelivered = Vec::new();
        loop {
            self.act(&mut undelivered)?;
            let Some(node) = undelivered.pop() else { break };
            undelivered.retain(|other| *other != node);
            self.handle(Input::Unreachable(node))?;
        }
        let node = &mut self.node;
        while let Some(job) = catch_panic(|| node.poll_job())? {
            match job {
                Job::Snapshot(job) => self.disk.build(job),
                Job::Background(job) => self.jobs.push(self.disk.run(job)),
            }
        }
        let (now, observer, node) = (self.clock.now(), &mut self.observer, &self.node);
        catch_panic(|| observer.settled(now, node))?;
        let applied = applied(node);
        let held_queries = &mut self.held_queries;
        catch_panic(|| held_queries.settle(applied, node.state_machine(), now))?;
        match self.node.halted() {
            Some(halt) => Err(DriverError::Halted(halt.clone())),
            None => Ok(()),
        }
    }

    fn act(&mut self, undelivered: &mut Vec<NodeId>) -> Result<(), DriverError> {
        let (node, now) = (&mut self.node, self.clock.now());
        while let Some(output) = catch_panic(|| node.poll())? {
            self.observer.output(now, &output);
            match output {
                Output::Write(batch) => self.disk.submit(batch),
                Output::Read { id, read } => self.disk.read(id, read),
                Output::SaveSnapshot(snapshot) => self.disk.save(snapshot),
                // `poll_job` returns its job after the drain.
                Output::BuildSnapshot => {}
                Output::Send { to, message } => {
                    // Followers request records again, and a full queue for records does not mean that the peer is
                    // unreachable.
                    let tells = message.lane() != Lane::Records;
                    let dropped = self.transport.send(&to, message).is_err();
                    if let (Peer::Node(node), true) = (to, dropped && tells) {
                        undelivered.push(node);
                    }
                }
                Output::Dial(name) => self.transport.dial(name),
                Output::HangUp(name) => self.transport.hang_up(&name),
                Output::Gossip(output) => self.transport.gossip(output),
                Output::Reply { id, reply } => {
                    let Some(reply_to) = self.callers.remove(&id) else { continue };
                    let Some(query) = self.held_queries.take_asked(id) else {
                        reply_to(reply);
                        continue;
                    };
                    let held_queries = &mut self.held_queries;
                    let state = (applied(node), node.state_machine());
                    catch_panic(|| held_queries.reply((query, reply), reply_to, state, now))?;
                }
                Output::Event(event) => log::event(&event, node),
            }
        }
        Ok(())
    }
}

/// Waits for a message in either queue. Returns `None` when the inbox is closed.
async fn next(inputs: &mut mpsc::Receiver<Inbound>, inbox: &mut mpsc::Receiver<Inbound>) -> Option<Inbound> {
    tokio::select! {
        biased;
        Some(input) = inputs.recv() => Some(input),
        inbound = inbox.recv() => inbound,
    }
}

/// Returns the last index that the node has applied.
fn applied<S: StateMachine>(node: &Node<S>) -> LogIndex {
    node.indexes().map_or(LogIndex::default(), |indexes| indexes.applied)
}

/// Waits for the first running job to finish; for ever if there is none.
async fn finished(jobs: &mut Vec<PendingInput>) -> Input {
    let first = |context: &mut Context<'_>| {
        let done = jobs.iter_mut().enumerate().find_map(|(index, job)| match job.as_mut().poll(context) {
            Poll::Ready(input) => Some((index, input)),
            Poll::Pending => None,
        });
        let Some((index, input)) = done else { return Poll::Pending };
        drop(jobs.swap_remove(index));
        Poll::Ready(input)
    };
    core::future::poll_fn(first).await
}

fn into_input(done: Completion) -> Input {
    match done {
        Completion::Written(id, Ok(())) => Input::Written(id),
        Completion::Written(id, Err(error)) => Input::WriteFailed { id, reason: error.to_string() },
        Completion::Read(id, Ok(batches)) => Input::Read { id, batches },
        Completion::Read(id, Err(error)) => Input::ReadFailed { id, reason: error.to_string() },
        Completion::Saved(Ok(())) => Input::SnapshotSaved,
        Completion::Saved(Err(error)) => Input::SnapshotFailed { reason: error.to_string() },
        Completion::Built(state) => Input::SnapshotBuilt(state),
    }
}

/// Calls into the node, and turns a panic into an error.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DriverError> {
    crate::state_machine::catch_panic(work).map_err(DriverError::Panicked)
}
