//! The event loop behind [`Driver`](super::Driver).
//!
//! It passes a batch of inputs to the node, fires the node's timers, and then *drains* the node: it performs all of its
//! outputs.
//!
//! A *caller* is a task that sends the node a request and awaits the reply. The node's *observer*, such as the flight recorder,
//! sees each of its inputs and outputs.
//!
//! The node's type `N` may be a trait object. Nodes over QUIC use one, so that the loop is compiled only once for them.

use core::ops::ControlFlow;
use core::time::Duration;
use std::collections::BTreeSet;

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::audit::AuditLog;
use super::batch::{Callback, Replier};
use super::callers::Callers;
use super::idle_detector::IdleDetector;
use super::observed::{ObservedNode, Teardown};
use super::queue::{Item, QueueReceiver, needs_announcement};
use super::storage_thread::OperationKind;
use super::timer::{Due, Timer};
use super::workers::Workers;
use super::{Clock, DriverError, Inbound, Transport};
use crate::application::access::Sender;
use crate::base::id::{NodeId, PeerName};
use crate::base::time::Instant;
use crate::node::{Caller, Input, Lane, Message, NodeInput, NodeOutput, Peer, Request};

/// Number of inputs after which the node is drained. Each request of a batch counts as one, and a message as its
/// [weight](Message::weight).
const INPUTS_PER_DRAIN: usize = 1024;
/// Time for which a stopping node waits for its disk. Together with the graceful shutdown, it stays below the 30 s after
/// which a supervisor usually kills the process.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct EventLoop<N: ?Sized, C, T, W> {
    transport: T,
    /// Runs the node's storage tasks and background jobs.
    workers: W,
    /// The node with its observer. It is dropped after the workers, because the observer may own the data directory.
    node: Box<N>,
    /// Queue of the callers' requests. It also has the transport's inputs, unless they have a separate queue.
    inbox: QueueReceiver,
    /// The sender that was last announced to the node, which attributes the following requests to it.
    announced_sender: Option<Sender>,
    /// The separate queue of the transport's inputs, which has priority over the inbox. If there is none, this one is closed.
    pub(crate) transport_inputs: mpsc::Receiver<Inbound>,
    clock: C,
    /// The time at which the latest drain began, or the latest input was handled. It saves a clock reading for each output.
    cached_now: Instant,
    /// The callers that wait for a reply.
    callers: Callers,
    /// Configured peers, which the transport dials on its own at startup. The node's first `Dial` of each is therefore
    /// skipped, and removes the peer from this set.
    predialed_peers: BTreeSet<PeerName>,
    audit: AuditLog,
    /// Detects when the node is idle, so that this thread may perform a write itself instead of passing it to a worker.
    idle_detector: IdleDetector,
    /// Whether [`Handle::shutdown`](super::Handle::shutdown) was called. The node also stops after an [`Input::Leave`]
    /// from elsewhere, but the loop then keeps running.
    is_shutting_down: bool,
    /// Points to [`EventLoop::tear_down_node_and_notify_observer`], and is `None` once that has run.
    ///
    /// `Drop` cannot call that method directly, because it cannot have the method's trait bounds.
    drop_hook: Option<fn(&mut Self)>,
}

impl<N: ?Sized, C, T, W> EventLoop<N, C, T, W> {
    /// Ends the node and notifies its observer, at most once. `Drop` calls it, so it runs even if the task is cancelled.
    pub(super) fn run_drop_hook(&mut self) {
        if let Some(drop_hook) = self.drop_hook.take() {
            drop_hook(self);
        }
    }
}

impl<N: ?Sized, C, T, W> Drop for EventLoop<N, C, T, W> {
    fn drop(&mut self) {
        self.run_drop_hook();
    }
}

impl<N: ObservedNode + ?Sized, C: Clock, T: Transport, W: Workers> EventLoop<N, C, T, W> {
    pub(crate) fn new(
        node: Box<N>,
        clock: C,
        mut transport: T,
        workers: W,
        inbox: QueueReceiver,
    ) -> EventLoop<N, C, T, W> {
        transport.set_policy(node.policy());
        // Dropping the sender closes this placeholder. The owner may replace it with a separate queue.
        let (_, closed_queue) = mpsc::channel(1);
        EventLoop {
            predialed_peers: node.config().peers.clone(),
            node,
            transport,
            workers,
            inbox,
            announced_sender: None,
            transport_inputs: closed_queue,
            cached_now: clock.now(),
            callers: Callers::new(clock.now()),
            clock,
            audit: AuditLog::default(),
            idle_detector: IdleDetector::default(),
            is_shutting_down: false,
            drop_hook: Some(Self::tear_down_node_and_notify_observer),
        }
    }

    /// Sets the callback that adds facts about the node's directory and transport to its health reports.
    #[cfg(feature = "quic-base")]
    pub(crate) fn set_host_describer(&mut self, describe: super::callers::HostDescriber) {
        self.callers.host.describer = Some(describe);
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
        if let Err(DriverError::Panicked(panic_message)) = &result {
            let now = self.clock.now();
            if let Err(error) = catch_panic(|| self.node.observe_panic(now, panic_message)) {
                tracing::error!("an observer of the node also panicked: {error}");
            }
        }
        self.inbox.close();
        self.callers.drop_pending_requests();
        self.tear_down_node();
        self.transport.close().await;
        let close_result = timeout(CLOSE_TIMEOUT, self.workers.close()).await;
        tracing::info!("the node has stopped");
        // An error of the node takes precedence over a timeout of the disk.
        result?;
        close_result.map_err(|_| DriverError::DiskHung(CLOSE_TIMEOUT))
    }

    /// Ends the node, unless it has ended. The workers close its store and drop its state machine, because both may block.
    fn tear_down_node(&mut self) {
        let Some(Teardown { close_task, drop_job }) = self.node.tear_down() else { return };
        self.workers.start_task(close_task, OperationKind::Close);
        if let Some(drop_job) = drop_job {
            self.workers.start_job(drop_job);
        }
    }

    fn tear_down_node_and_notify_observer(&mut self) {
        self.tear_down_node();
        if let Err(error) = catch_panic(|| self.node.observe_stop()) {
            tracing::error!("an observer of the node panicked: {error}");
        }
    }

    async fn drive(&mut self) -> Result<(), DriverError> {
        let mut timer = Timer::new();
        loop {
            // The first error is a panic, and the second is a halt of the node.
            let flow = catch_panic(|| self.drain())??;
            if flow.is_break() {
                break;
            }
            // Only a node that has halted has no deadline.
            let Some(deadline) = self.node.deadline() else { break };
            let due =
                if deadline > self.cached_now { Due::At(self.clock.wake_at(deadline)) } else { Due::Now };
            tokio::select! {
                biased;
                result = self.workers.next_result() => self.handle_worker_result(result)?,
                item = next_item(&mut self.transport_inputs, &mut self.inbox) => {
                    let Some(item) = item else { break };
                    self.handle_queued_items(item)?;
                }
                reason = self.transport.failed() => return Err(DriverError::Disconnected(reason)),
                () = timer.wait(due) => {}
            }
            self.fire_due_timers(self.clock.now())?;
        }
        Ok(())
    }

    /// Passes `first` and the items queued after it to the node, until it has had [`INPUTS_PER_DRAIN`] inputs.
    fn handle_queued_items(&mut self, first: Item) -> Result<(), DriverError> {
        let mut transport_input_count = self.transport_inputs.len();
        let mut input_count = self.handle_item(first)?;
        while input_count < INPUTS_PER_DRAIN {
            // The transport gets only the first half, so that peers cannot starve callers.
            let queued = if transport_input_count > 0 && input_count <= INPUTS_PER_DRAIN / 2 {
                transport_input_count -= 1;
                self.transport_inputs.try_recv().ok().map(Item::Single).or_else(|| self.inbox.try_recv())
            } else {
                self.inbox.try_recv()
            };
            let Some(item) = queued else { break };
            input_count += self.handle_item(item)?;
        }
        Ok(())
    }

    /// Passes an item to the node, and returns the number of inputs that it counts as.
    fn handle_item(&mut self, item: Item) -> Result<usize, DriverError> {
        match item {
            Item::Batch(batch, _room) => {
                if needs_announcement(self.announced_sender, batch.sender) {
                    self.announced_sender = Some(batch.sender);
                    self.handle_input(Input::sender(batch.sender))?;
                }
                let request_count = batch.requests.len();
                self.handle_requests(batch.sender.principal.role(), batch.requests, batch.replier)?;
                return Ok(request_count);
            }
            Item::Single(Inbound::Request { from, request, reply_to }) => {
                self.handle_requests(from, vec![request], Callback::boxed(reply_to))?;
            }
            Item::Single(Inbound::Input(input)) => {
                if let Some(sender) = input.announced_sender() {
                    self.announced_sender = Some(sender);
                }
                let weight = if let Input::Message { message, .. } = &input { message.weight() } else { 1 };
                self.handle_input(input)?;
                return Ok(weight);
            }
            Item::Single(Inbound::Shutdown) => {
                tracing::info!("the node is shutting down");
                self.is_shutting_down = true;
                self.handle_input(Input::Leave)?;
            }
        }
        Ok(1)
    }

    fn handle_requests(
        &mut self,
        from: Caller,
        requests: Vec<Request>,
        replier: Box<dyn Replier>,
    ) -> Result<(), DriverError> {
        let now = self.clock.now();
        self.cached_now = now;
        let mut id = self.callers.register_batch(now, from, &requests, replier);
        catch_panic(|| {
            for request in requests {
                self.node.handle(now, Input::Request { id, from, request }.into(), &mut self.idle_detector);
                id = id.next();
            }
        })
    }

    /// Passes the result of a worker to the node.
    fn handle_worker_result(&mut self, result: NodeInput) -> Result<(), DriverError> {
        let now = self.clock.now();
        // A `NodeInput` is opaque, but `observed` shows the `Input` inside.
        if let Some(Input::Written(_)) = result.observed() {
            self.callers.on_write_completed(now);
        }
        self.handle_input_at(now, result)
    }

    fn handle_input(&mut self, input: Input) -> Result<(), DriverError> {
        self.handle_input_at(self.clock.now(), input.into())
    }

    fn handle_input_at(&mut self, now: Instant, input: NodeInput) -> Result<(), DriverError> {
        self.cached_now = now;
        catch_panic(|| self.node.handle(now, input, &mut self.idle_detector))
    }

    /// Fires the timers that are due.
    ///
    /// It also calls the node if the clock has gone back, so that the node panics instead of waiting for a distant deadline.
    fn fire_due_timers(&mut self, now: Instant) -> Result<(), DriverError> {
        let Some(deadline) = self.node.deadline() else { return Ok(()) };
        let has_clock_gone_back = now < self.cached_now;
        if deadline <= now || has_clock_gone_back {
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
                    self.callers
                        .deliver_reply(self.cached_now, id, reply.into(), &*self.node, || self.clock.wall());
                }
                Some(NodeOutput::Store(task)) => {
                    // The task is opaque, but the detector has seen whether the node has just issued a write.
                    let kind = self.idle_detector.take_kind_of(&task);
                    if matches!(kind, OperationKind::Write | OperationKind::WriteWhileIdle) {
                        self.callers.on_write_started(self.cached_now);
                    }
                    self.workers.start_task(task, kind);
                }
                Some(NodeOutput::Job(job)) => self.workers.start_job(job),
                Some(NodeOutput::ReadWallClock) => self.handle_input(Input::WallClock(self.clock.wall()))?,
                Some(NodeOutput::Event(event)) => {
                    self.callers.host.on_event(self.cached_now, self.node.config().id, &event);
                    self.node.log_event(&event, &self.audit);
                }
                // The node has handled all inputs so far.
                Some(NodeOutput::Settled) => {
                    self.callers.flush_replies();
                    let now = self.clock.now();
                    self.callers.on_settled(now, &mut *self.node);
                    self.node.observe_outputs_drained(now);
                    // Report one unreachable peer at a time. The node settles again after this input.
                    if let Some(peer) = unreachable_peers.pop_first() {
                        self.handle_input(Input::Unreachable(peer))?;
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

    /// Sends a message. Returns its recipient if the message was dropped, and the recipient should count as unreachable.
    fn send(&mut self, to: Peer, message: Message) -> Option<NodeId> {
        // Partition records have their own queue. If it is full, the peer may still be reachable, and fetches them again.
        let should_report_drop = message.lane() != Lane::Records;
        let is_dropped = self.transport.send(&to, message).is_err();
        match to {
            Peer::Node(node) if is_dropped && should_report_drop => Some(node),
            Peer::Node(_) | Peer::Address(_) => None,
        }
    }
}

/// Waits for an item in either queue. Returns `None` when the inbox is closed.
async fn next_item(
    transport_inputs: &mut mpsc::Receiver<Inbound>,
    inbox: &mut QueueReceiver,
) -> Option<Item> {
    tokio::select! {
        biased;
        Some(input) = transport_inputs.recv() => Some(Item::Single(input)),
        item = inbox.recv() => item,
    }
}

/// Calls into the node, and turns a panic into an error.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DriverError> {
    crate::application::state_machine::catch_panic(work).map_err(|panic| DriverError::Panicked(panic.message))
}
