//! The event loop behind [`Driver`](super::Driver).
//!
//! All nodes over QUIC run the same instance of it, in which the node and its observers are a trait object.

use core::ops::ControlFlow;
use core::time::Duration;
use std::collections::BTreeSet;

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::audit::AuditLog;
use super::callers::Callers;
use super::handle::reject_unhandled;
use super::idle_detector::IdleDetector;
use super::observed::ObservedNode;
use super::storage_thread::OperationKind;
use super::timer::{Due, Timer};
use super::workers::Workers;
use super::{Clock, DriverError, Inbound, Transport};
use crate::base::id::{NodeId, PeerName};
use crate::base::time::Instant;
use crate::node::{Input, Lane, Message, NodeInput, NodeOutput, Peer};

/// Maximum number of inputs that are passed to the node before it is drained.
const INPUTS_PER_DRAIN: usize = 1024;
/// Time for which a node that stops waits for its disk. With the graceful shutdown, it is below the usual grace period of 30 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct EventLoop<N: ?Sized, C, T, W> {
    transport: T,
    /// Runs the node's storage tasks and background jobs.
    workers: W,
    /// The node with its observer. It is dropped after the workers, because the observer may own the data directory.
    node: Box<N>,
    /// Queue of the callers' requests, and of the transport's inputs unless they have their own.
    inbox: mpsc::Receiver<Inbound>,
    /// Queue of the transport's inputs, which is read before the inbox. It is closed if they share the inbox.
    pub(crate) inputs: mpsc::Receiver<Inbound>,
    clock: C,
    /// Time that the observer gets with an output: that of the drain, or of an input during it.
    cached_now: Instant,
    /// The callers that wait for a reply.
    callers: Callers,
    /// Configured peers for which the node has not yet returned a `Dial`. The first is skipped, because a transport dials them itself.
    predialed_peers: BTreeSet<PeerName>,
    audit: AuditLog,
    /// The node's recent load, which decides whether this thread may perform a write itself.
    idle_detector: IdleDetector,
    /// Whether [`Handle::shutdown`](super::Handle::shutdown) was called. After only an [`Input::Leave`], the driver keeps running.
    is_shutting_down: bool,
    /// Points to [`EventLoop::finish_node_and_notify_observer`], and is `None` once that has run.
    ///
    /// `Drop` cannot call that method directly, because it cannot have the method's trait bounds.
    finish: Option<fn(&mut Self)>,
}

impl<N: ?Sized, C, T, W> EventLoop<N, C, T, W> {
    /// Does what remains to be done even if the driver's task is cancelled.
    pub(super) fn finish(&mut self) {
        if let Some(finish) = self.finish.take() {
            finish(self);
        }
    }
}

impl<N: ?Sized, C, T, W> Drop for EventLoop<N, C, T, W> {
    fn drop(&mut self) {
        self.finish();
    }
}

impl<N: ObservedNode + ?Sized, C: Clock, T: Transport, W: Workers> EventLoop<N, C, T, W> {
    pub(crate) fn new(
        node: Box<N>,
        clock: C,
        mut transport: T,
        workers: W,
        inbox: mpsc::Receiver<Inbound>,
    ) -> EventLoop<N, C, T, W> {
        transport.set_policy(node.policy());
        let (_, closed_queue) = mpsc::channel(1);
        EventLoop {
            predialed_peers: node.config().peers.clone(),
            node,
            transport,
            workers,
            inbox,
            inputs: closed_queue,
            cached_now: clock.now(),
            callers: Callers::new(clock.now()),
            clock,
            audit: AuditLog::default(),
            idle_detector: IdleDetector::default(),
            is_shutting_down: false,
            finish: Some(Self::finish_node_and_notify_observer),
        }
    }

    /// Sets the source of the vitals that depend on the node's directory and transport.
    #[cfg(feature = "quic-base")]
    pub(crate) fn describe_host(&mut self, describe: super::callers::DescribeHost) {
        self.callers.host_describer = Some(describe);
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
            if let Err(error) = catch_panic(|| self.node.observe_panic(now, text)) {
                tracing::error!("an observer of the node also panicked: {error}");
            }
        }
        self.inbox.close();
        while let Ok(inbound) = self.inbox.try_recv() {
            reject_unhandled(inbound);
        }
        self.callers.clear();
        self.finish_node();
        self.transport.close().await;
        let close_result = timeout(CLOSE_TIMEOUT, self.workers.close()).await;
        tracing::info!("the node has stopped");
        result.and(close_result.map_err(|_| DriverError::DiskHung(CLOSE_TIMEOUT)))
    }

    /// Starts the last task of the store, and the job that drops the state machine, which may block.
    fn finish_node(&mut self) {
        let Some((task, job)) = self.node.finish() else { return };
        self.workers.start_task(task, OperationKind::Last);
        if let Some(job) = job {
            self.workers.start_job(job);
        }
    }

    fn finish_node_and_notify_observer(&mut self) {
        self.finish_node();
        if let Err(error) = catch_panic(|| self.node.observe_stop()) {
            tracing::error!("an observer of the node panicked: {error}");
        }
    }

    async fn drive(&mut self) -> Result<(), DriverError> {
        let mut timer = Timer::new();
        loop {
            let control_flow = catch_panic(|| self.drain()).flatten()?;
            if control_flow.is_break() {
                break;
            }
            let Some(deadline) = self.node.deadline() else { break };
            // `cached_now` is the latest reading of the clock.
            let due =
                if deadline > self.cached_now { Due::At(self.clock.wake_at(deadline)) } else { Due::Now };
            tokio::select! {
                biased;
                result = self.workers.next_result() => self.handle_worker_result(result)?,
                inbound = next_inbound(&mut self.inputs, &mut self.inbox) => {
                    let Some(inbound) = inbound else { break };
                    self.handle_inbound_batch(inbound)?;
                }
                reason = self.transport.failed() => return Err(DriverError::Disconnected(reason)),
                () = timer.wait(due) => {}
            }
            self.fire_due_timers(self.clock.now())?;
        }
        Ok(())
    }

    /// Passes `first` and the inputs queued after it to the node, up to [`INPUTS_PER_DRAIN`] in all.
    fn handle_inbound_batch(&mut self, first: Inbound) -> Result<(), DriverError> {
        let mut next = Some(first);
        // Peers get at most half of a batch, so that they cannot starve callers.
        let mut peer_input_budget = self.inputs.len().min(INPUTS_PER_DRAIN / 2);
        for _ in 0..INPUTS_PER_DRAIN {
            if next.is_none() && peer_input_budget > 0 {
                next = self.inputs.try_recv().ok();
                peer_input_budget -= 1;
            }
            let Some(inbound) = next.take().or_else(|| self.inbox.try_recv().ok()) else { break };
            match inbound {
                Inbound::Input(input) => self.handle(input)?,
                Inbound::Request { from, request, reply_to } => {
                    let now = self.clock.now();
                    let id = self.callers.register(now, from, &request, reply_to);
                    self.handle_at(now, Input::Request { id, from, request }.into())?;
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

    /// Passes the result of a worker to the node.
    fn handle_worker_result(&mut self, result: NodeInput) -> Result<(), DriverError> {
        let now = self.clock.now();
        if let Some(Input::Written(_)) = result.observed() {
            self.callers.on_written(now);
        }
        self.handle_at(now, result)
    }

    fn handle(&mut self, input: Input) -> Result<(), DriverError> {
        self.handle_at(self.clock.now(), input.into())
    }

    fn handle_at(&mut self, now: Instant, input: NodeInput) -> Result<(), DriverError> {
        self.cached_now = now;
        catch_panic(|| self.node.handle(now, input, &mut self.idle_detector))
    }

    /// Fires the timers that are due. A clock that has gone back also reaches the node, which panics instead of hanging.
    fn fire_due_timers(&mut self, now: Instant) -> Result<(), DriverError> {
        let has_clock_gone_back = now < self.cached_now;
        if self.node.deadline().is_some_and(|deadline| deadline <= now || has_clock_gone_back) {
            catch_panic(|| self.node.handle_timeout(now))?;
        }
        Ok(())
    }

    /// Performs all outputs of the node. Breaks when its graceful shutdown has ended.
    fn drain(&mut self) -> Result<ControlFlow<()>, DriverError> {
        self.cached_now = self.clock.now();
        let mut unreachable_peers = BTreeSet::new();
        loop {
            match self.node.poll(self.cached_now, &mut self.idle_detector) {
                None => return Ok(ControlFlow::Continue(())),
                Some(NodeOutput::Send { to, message }) => {
                    if let Some(unreachable_peer) = self.send(to, message.into()) {
                        unreachable_peers.insert(unreachable_peer);
                    }
                }
                Some(NodeOutput::Dial(name)) => {
                    let was_predialed = self.predialed_peers.remove(&name);
                    if !was_predialed {
                        self.transport.dial(name);
                    }
                }
                Some(NodeOutput::HangUp(name)) => self.transport.hang_up(&name),
                Some(NodeOutput::Gossip(output)) => self.transport.gossip(output),
                Some(NodeOutput::Policy(policy)) => self.transport.set_policy(&policy),
                Some(NodeOutput::Lineage(lineage)) => self.transport.set_lineage(lineage),
                Some(NodeOutput::Reply { id, reply }) => {
                    self.callers.reply(self.cached_now, id, reply.into(), &*self.node, || self.clock.wall());
                }
                Some(NodeOutput::Store(task)) => {
                    let kind = self.idle_detector.take_kind_of(&task);
                    if matches!(kind, OperationKind::Write | OperationKind::LoneWrite) {
                        self.callers.on_write_started(self.cached_now);
                    }
                    self.workers.start_task(task, kind);
                }
                Some(NodeOutput::Job(job)) => self.workers.start_job(job),
                Some(NodeOutput::ReadWallClock) => self.handle(Input::WallClock(self.clock.wall()))?,
                Some(NodeOutput::Event(event)) => {
                    self.callers.on_event(self.cached_now, self.node.config().id, &event);
                    self.node.log(&event, &self.audit);
                }
                Some(NodeOutput::Settled) => {
                    let now = self.clock.now();
                    self.callers.on_settled(now, &mut *self.node);
                    self.node.observe_settled(now);
                    // The node learns of one unreachable peer each time that it has settled.
                    if let Some(peer) = unreachable_peers.pop_first() {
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
        let should_report_drop = message.lane() != Lane::Records;
        let is_dropped = self.transport.send(&to, message).is_err();
        match to {
            Peer::Node(node) if is_dropped && should_report_drop => Some(node),
            Peer::Node(_) | Peer::Address(_) => None,
        }
    }
}

/// Waits for a message in either queue. Returns `None` when the inbox is closed.
async fn next_inbound(
    inputs: &mut mpsc::Receiver<Inbound>,
    inbox: &mut mpsc::Receiver<Inbound>,
) -> Option<Inbound> {
    tokio::select! {
        biased;
        Some(input) = inputs.recv() => Some(input),
        inbound = inbox.recv() => inbound,
    }
}

/// Calls into the node, and turns a panic into an error.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DriverError> {
    crate::application::state_machine::catch_panic(work).map_err(|panic| DriverError::Panicked(panic.message))
}
