//! The event loop behind [`Driver`](super::Driver).
//!
//! All nodes over QUIC run the same instance of it, in which the node and its observers are a trait object.

use core::ops::ControlFlow;
use core::time::Duration;
use std::collections::BTreeSet;

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::audit::AuditLog;
use super::demand::Demand;
use super::executor::STOP_TIMEOUT;
use super::first::first_of;
use super::handle::reject;
use super::observed::ObservedNode;
use super::timer::{Due, Timer};
use super::{Clock, Completion, Disk, DriverError, Inbound, PendingInput, ReplyTo, Transport};
use crate::base::id::{NodeId, RequestId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::{Input, Job, Lane, Message, NodeOutput, Peer, StoreOperation};

/// Maximum number of inputs that are passed to the node before it is drained.
const INPUTS_PER_DRAIN: usize = 1024;
/// Time for which a node that stops waits for its disk. With the graceful shutdown, it is below the usual grace period of 30 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct EventLoop<N: ?Sized, C, T, D> {
    transport: T,
    disk: D,
    /// It is dropped after the disk, because its observer may own the data directory.
    node: Box<N>,
    inbox: mpsc::Receiver<Inbound>,
    /// Queue that is read before the inbox. It is closed if inputs have none of their own.
    pub(crate) inputs: mpsc::Receiver<Inbound>,
    clock: C,
    /// Time that the observer gets with an output: that of the drain, or of an input during it.
    observed_at: Instant,
    callers: SortedMap<RequestId, ReplyTo>,
    last_request: RequestId,
    /// Background jobs of the node that are running.
    jobs: Vec<PendingInput>,
    audit: AuditLog,
    demand: Demand,
    /// Whether [`Handle::shutdown`](super::Handle::shutdown) was called. After only an [`Input::Leave`], the driver keeps running.
    is_shutting_down: bool,
    /// Points to [`EventLoop::release_and_report`], whose bounds `Drop` cannot have, until that has run.
    finish: Option<fn(&mut Self)>,
}

impl<N: ?Sized, C, T, D> EventLoop<N, C, T, D> {
    /// Does what remains to be done even if the driver's task is cancelled.
    pub(super) fn finish(&mut self) {
        if let Some(finish) = self.finish.take() {
            finish(self);
        }
    }
}

impl<N: ?Sized, C, T, D> Drop for EventLoop<N, C, T, D> {
    fn drop(&mut self) {
        self.finish();
    }
}

impl<N: ObservedNode + ?Sized, C: Clock, T: Transport, D: Disk> EventLoop<N, C, T, D> {
    pub(crate) fn new(
        node: Box<N>,
        clock: C,
        mut transport: T,
        disk: D,
        inbox: mpsc::Receiver<Inbound>,
    ) -> EventLoop<N, C, T, D> {
        transport.set_policy(node.policy());
        EventLoop {
            node,
            transport,
            disk,
            inbox,
            inputs: mpsc::channel(1).1,
            observed_at: clock.now(),
            clock,
            callers: SortedMap::new(),
            last_request: RequestId::default(),
            jobs: Vec::new(),
            audit: AuditLog::default(),
            demand: Demand::default(),
            is_shutting_down: false,
            finish: Some(Self::release_and_report),
        }
    }

    /// See [`Driver::run_until`](super::Driver::run_until).
    pub(crate) async fn run_until(
        &mut self,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), DriverError> {
        let result = tokio::select! {
            biased;
            () = stop => Ok(()),
            result = self.drive() => result,
        };
        if let Err(DriverError::Panicked(text)) = &result {
            let now = self.clock.now();
            if let Err(again) = catch_panic(|| self.node.observe_panic(now, text)) {
                tracing::error!("an observer of the node also panicked: {again}");
            }
        }
        self.inbox.close();
        while let Ok(inbound) = self.inbox.try_recv() {
            reject(inbound);
        }
        self.callers.clear();
        let released = self.release_state_machine();
        self.transport.close().await;
        let released = async {
            if let Some(released) = released {
                let _ = timeout(STOP_TIMEOUT, released).await;
            }
        };
        let ((), closed) = tokio::join!(biased; released, timeout(CLOSE_TIMEOUT, self.disk.close()));
        tracing::info!("the node has stopped");
        result.and(closed.map_err(|_| DriverError::DiskHung(CLOSE_TIMEOUT)))
    }

    /// Starts the job that drops the state machine, which may block.
    fn release_state_machine(&mut self) -> Option<PendingInput> {
        self.node.release_state_machine().map(|job| self.disk.run(job))
    }

    fn release_and_report(&mut self) {
        drop(self.release_state_machine());
        if let Err(error) = catch_panic(|| self.node.observe_stop()) {
            tracing::error!("an observer of the node panicked: {error}");
        }
    }

    async fn drive(&mut self) -> Result<(), DriverError> {
        let mut timer = Timer::new();
        while catch_panic(|| self.drain())??.is_continue() {
            let Some(deadline) = self.node.deadline() else { break };
            let due =
                if deadline > self.observed_at { Due::At(self.clock.wake_at(deadline)) } else { Due::Now };
            tokio::select! {
                biased;
                done = self.disk.completed() => self.handle(into_input(done))?,
                result = first_of(&mut self.jobs) => self.handle(result)?,
                inbound = next(&mut self.inputs, &mut self.inbox) => {
                    let Some(inbound) = inbound else { break };
                    self.receive(inbound)?;
                }
                reason = self.transport.failed() => return Err(DriverError::Disconnected(reason)),
                () = timer.wait(due) => {}
            }
            self.fire_due(self.clock.now())?;
        }
        Ok(())
    }

    /// Passes `first` and the inputs queued behind it to the node.
    fn receive(&mut self, first: Inbound) -> Result<(), DriverError> {
        let mut next = Some(first);
        // Peers get at most half of a batch, so that they cannot starve callers.
        let mut inputs = self.inputs.len().min(INPUTS_PER_DRAIN / 2);
        for _ in 0..INPUTS_PER_DRAIN {
            if next.is_none() && inputs > 0 {
                next = self.inputs.try_recv().ok();
                inputs -= 1;
            }
            let Some(inbound) = next.take().or_else(|| self.inbox.try_recv().ok()) else { break };
            match inbound {
                Inbound::Input(input) => self.handle(input)?,
                Inbound::Request { from, request, reply_to } => {
                    self.last_request = self.last_request.next();
                    self.callers.insert(self.last_request, reply_to);
                    self.handle(Input::Request { id: self.last_request, from, request })?;
                }
                Inbound::Shutdown => {
                    tracing::info!("the node is shutting down");
                    self.is_shutting_down = true;
                    self.handle(Input::Leave)?;
                }
            }
        }
        Ok(())
    }

    /// Passes an input to the node. Transports, disks and observers all know it as an [`Input`].
    fn handle(&mut self, input: Input) -> Result<(), DriverError> {
        let now = self.clock.now();
        self.observed_at = now;
        self.node.observe_input(now, &input);
        self.demand.note(now, &input, || self.node.indexes());
        catch_panic(|| self.node.handle(now, input))
    }

    fn fire_due(&mut self, now: Instant) -> Result<(), DriverError> {
        if self.node.is_timeout_due(now) {
            self.node.observe_timeout(now);
            catch_panic(|| self.node.handle_timeout(now))?;
        }
        Ok(())
    }

    /// Performs all outputs of the node. Breaks when its graceful shutdown has ended.
    fn drain(&mut self) -> Result<ControlFlow<()>, DriverError> {
        self.observed_at = self.clock.now();
        let mut undelivered = BTreeSet::new();
        loop {
            match self.node.poll(self.observed_at) {
                None => return Ok(ControlFlow::Continue(())),
                Some(NodeOutput::Send { to, message }) => undelivered.extend(self.send(to, message.into())),
                Some(NodeOutput::Dial(name)) => self.transport.dial(name),
                Some(NodeOutput::HangUp(name)) => self.transport.hang_up(&name),
                Some(NodeOutput::Gossip(output)) => self.transport.gossip(output),
                Some(NodeOutput::Policy(policy)) => self.transport.set_policy(&policy),
                Some(NodeOutput::Lineage(lineage)) => self.transport.set_lineage(lineage),
                Some(NodeOutput::Reply { id, reply }) => {
                    if let Some(reply_to) = self.callers.remove(&id) {
                        reply_to(reply.into());
                    }
                }
                Some(NodeOutput::Store(task)) => self.start_operation(task.into_operation())?,
                Some(NodeOutput::Job(job)) => match job.into_released(self.node.id()) {
                    Job::Snapshot(job) => self.disk.build(job),
                    Job::Background(job) => self.jobs.push(self.disk.run(job)),
                },
                Some(NodeOutput::ReadWallClock) => self.handle(Input::WallClock(self.clock.wall()))?,
                Some(NodeOutput::Event(event)) => self.node.log(&event, &self.audit),
                Some(NodeOutput::Settled) => {
                    self.node.observe_settled(self.clock.now());
                    if let Some(peer) = undelivered.pop_first() {
                        self.handle(Input::Unreachable(peer))?;
                    }
                }
                Some(NodeOutput::Stop(result)) => {
                    result.map_err(DriverError::Halted)?;
                    if self.is_shutting_down {
                        return Ok(ControlFlow::Break(()));
                    }
                }
            }
        }
    }

    /// Sends a message. Returns its recipient if the node is to learn that it was dropped.
    fn send(&mut self, to: Peer, message: Message) -> Option<NodeId> {
        // Followers request records again, and a full queue for records does not mean that the peer is unreachable.
        let is_reported = message.lane() != Lane::Records;
        let is_dropped = self.transport.send(&to, message).is_err();
        match to {
            Peer::Node(node) if is_dropped && is_reported => Some(node),
            Peer::Node(_) | Peer::Address(_) => None,
        }
    }

    fn start_operation(&mut self, operation: StoreOperation) -> Result<(), DriverError> {
        match operation {
            StoreOperation::Write(batch) if self.demand.is_idle_during(self.observed_at, &batch) => {
                self.disk.submit_while_idle(batch)
            }
            StoreOperation::Write(batch) => self.disk.submit(batch),
            StoreOperation::Read { id, read } => self.disk.read(id, read),
            StoreOperation::Save(snapshot) => self.disk.save(snapshot),
            StoreOperation::Upkeep(task) => {
                let own = self.node.id();
                let result = self.disk.upkeep(task);
                self.jobs.push(Box::pin(async move { Input::upkeep_done(own, result.await) }));
            }
            StoreOperation::Tidy | StoreOperation::Finish => unreachable!("a disk does both by itself"),
            StoreOperation::CheckRoom => {
                if self.disk.regains_room() {
                    self.handle(self.node.room_is_back())?;
                }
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
    crate::application::state_machine::catch_panic(work).map_err(|panic| DriverError::Panicked(panic.message))
}
