//! Batches the requests of all producers and consumers of a `PartitionManager`, for each node and direction (read or write).
//!
//! An *exchange* is one request to a node that carries the requests for several partitions. A sans-IO [`Channel`] forms the
//! exchanges for one node and direction, and a [`Link`] is that channel with the task that drives it. If the cluster's feature
//! level is too low for exchanges, each request is sent alone.
//!
//! The [`Outcome`] of a request is a pair: the ID of the cluster that has answered, if known, and the reply or failure.

use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{Instant, sleep_until};

use super::node_connection::StreamKind;
use super::{BoxedFuture, Client};
use crate::base::id::PeerName;
use crate::base::primitives::{lock, unpoisoned};
use crate::base::sorted_map::SortedMap;
use crate::base::time;
use crate::client::{Channel, Failure, Outcome, Payload};
use crate::node::protocol::request::Direction;
use crate::node::{Reply, Request};
use crate::partition::replicas::exchange::Addressed;

/// Time after which a node that keeps its connection alive, but does not reply, counts as lost. No transfer takes that long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(300);

/// The links of one `PartitionManager`.
pub(super) struct Exchanges {
    client: Client,
    /// The manager's runtime, on which the tasks run. A caller's runtime may end before the manager does.
    runtime: Handle,
    links: Mutex<SortedMap<(Direction, PeerName), RunningLink>>,
}

/// A link, and the handle that stops its task.
struct RunningLink {
    link: Arc<Link>,
    task: AbortHandle,
}

/// A channel, and the callers that wait for it.
pub(super) struct Link {
    state: Mutex<LinkState>,
    task_wakeup: Notify,
}

struct LinkState {
    channel: Channel,
    /// Sends each outcome to its caller. The key is the *tag*: the ID that the channel has given the request.
    outcome_senders: SortedMap<u64, oneshot::Sender<Outcome>>,
    /// Time of the node's last complete reply with records.
    last_records_at: Option<Instant>,
}

/// A queued or sent request, which resolves to its outcome. Dropping it withdraws the request.
pub(super) struct PendingOutcome {
    link: Arc<Link>,
    outcome_receiver: oneshot::Receiver<Outcome>,
    /// `None` once the request has an outcome or is withdrawn.
    delivery: Option<Delivery>,
}

/// How a request reaches its node.
enum Delivery {
    /// Through the channel, which knows it by this tag.
    InExchange { tag: u64 },
    /// As a request of its own, which this task sends.
    Standalone(AbortHandle),
}

impl Exchanges {
    pub(super) fn new(client: Client) -> Exchanges {
        Exchanges { client, runtime: Handle::current(), links: Mutex::default() }
    }

    /// Returns the link to a node, and starts its task if there is none.
    pub(super) fn link_to(&self, direction: Direction, address: &PeerName) -> Arc<Link> {
        let mut links = lock(&self.links);
        let start_link = || {
            let channel = Channel::new(direction, self.client.random_stream("exchanges"));
            let state =
                Mutex::new(LinkState { channel, outcome_senders: SortedMap::new(), last_records_at: None });
            let link = Arc::new(Link { state, task_wakeup: Notify::new() });
            let run_link = Arc::clone(&link).run(self.client.clone(), address.clone(), direction);
            RunningLink { link, task: self.client.spawn(&self.runtime, run_link) }
        };
        let running_link = links.entry((direction, address.clone())).or_insert_with(start_link);
        Arc::clone(&running_link.link)
    }

    /// Returns the time at which a node has last sent records, or a part of them, for any partition.
    pub(super) fn last_progress_at(&self, address: &PeerName) -> Option<Instant> {
        let last_reply_at = lock(&self.link_to(Direction::Read, address).state).last_records_at;
        let last_chunk_at = self.client.last_progress_at(address, StreamKind::Exchanges(Direction::Read));
        [last_reply_at, last_chunk_at].into_iter().flatten().max()
    }

    /// Sends a request to a node once: alone if it `is_standalone`, and otherwise in an exchange.
    ///
    /// `addressed_question` is the request with its partition and leader epoch. `payload` has the records of a produce request.
    pub(super) fn send(
        &self,
        address: &PeerName,
        addressed_question: Addressed,
        payload: Option<Payload>,
        is_standalone: bool,
    ) -> PendingOutcome {
        let direction =
            if addressed_question.question.is_from_producer() { Direction::Write } else { Direction::Read };
        let link = self.link_to(direction, address);
        let (outcome_sender, outcome_receiver) = oneshot::channel();
        let delivery = if is_standalone {
            let Addressed { partition, epoch, mut question } = addressed_question;
            if let Some(payload) = payload {
                payload.encode_into(&mut question);
            }
            let standalone_request = question.plain();
            let request = Request::Ask { partition, epoch: Some(epoch), ask: standalone_request };
            let client = self.client.clone();
            let address = address.clone();
            let link = Arc::clone(&link);
            let task = self.runtime.spawn(async move {
                let result = client.request_once(&address, request, Instant::now() + REPLY_TIMEOUT).await;
                // Only the reply to an exchange names its cluster.
                let cluster_id = None;
                lock(&link.state).deliver(outcome_sender, (cluster_id, result));
            });
            Delivery::Standalone(task.abort_handle())
        } else {
            let mut state = lock(&link.state);
            let tag = state.channel.submit(addressed_question, payload);
            state.outcome_senders.insert(tag, outcome_sender);
            link.task_wakeup.notify_one();
            Delivery::InExchange { tag }
        };
        PendingOutcome { link, outcome_receiver, delivery: Some(delivery) }
    }
}

impl Drop for Exchanges {
    fn drop(&mut self) {
        for running_link in unpoisoned(self.links.get_mut()).values() {
            running_link.task.abort();
        }
    }
}

impl LinkState {
    /// Passes an outcome to its caller, and records the time if it has records.
    fn deliver(&mut self, outcome_sender: oneshot::Sender<Outcome>, outcome: Outcome) {
        let (_cluster_id, result) = &outcome;
        // `bulk` is the size of the reply's payload.
        let has_records = result.as_ref().is_ok_and(|reply| reply.bulk() > 0);
        if has_records {
            self.last_records_at = Some(Instant::now());
        }
        // The caller may have dropped its receiver.
        let _ = outcome_sender.send(outcome);
    }
}

impl Link {
    /// Returns the size of the channel's flow-control window.
    pub(super) fn window_bytes(&self) -> usize {
        lock(&self.state).channel.window_bytes()
    }

    /// Returns whether the window has capacity for reading ahead.
    pub(super) fn can_read_ahead(&self) -> bool {
        lock(&self.state).channel.can_read_ahead()
    }

    /// Connects to the node, sends the exchanges that the channel forms, and passes it their replies.
    async fn run(self: Arc<Link>, client: Client, address: PeerName, direction: Direction) {
        let mut exchanges_in_flight = JoinSet::new();
        let mut pending_dial: Option<BoxedFuture<'_, Result<(), Failure>>> = None;
        loop {
            let wake_at = lock(&self.state).channel.deadline(client.now());
            let mut has_just_connected = false;
            tokio::select! {
                biased;
                Some(Ok((exchange_number, exchange_result))) = exchanges_in_flight.join_next() => {
                    self.on_exchange_result(&client, exchange_number, exchange_result);
                }
                dial_result = wait_or_forever(pending_dial.as_mut()) => {
                    pending_dial = None;
                    match dial_result {
                        Ok(()) => has_just_connected = true,
                        Err(failure) => self.update_channel(|channel| channel.fail_queued(&failure)),
                    }
                }
                () = self.task_wakeup.notified() => {}
                () = sleep_until_or_forever(&client, wake_at) => {}
            }
            // Let other callers that are ready submit their requests, so that they share an exchange.
            yield_now().await;
            // Until there is a connection, requests stay in the channel's queue, from which they can still be withdrawn.
            let may_dial = pending_dial.is_none() && !has_just_connected;
            if may_dial && lock(&self.state).channel.has_queued_questions() {
                // This is `None` if the node is connected already.
                pending_dial = client.dial_if_needed(&address, StreamKind::Exchanges(direction));
            }
            // Unless a connection is being opened, send each exchange that is ready.
            while pending_dial.is_none() {
                let Some((exchange_number, request)) = lock(&self.state).channel.next_exchange(client.now())
                else {
                    break;
                };
                let task_client = client.clone();
                let address = address.clone();
                let mut exchange = Box::pin(async move {
                    let exchange_result =
                        task_client.request_once(&address, request, Instant::now() + REPLY_TIMEOUT).await;
                    (exchange_number, exchange_result)
                });
                // Polling once here queues the requests on their stream in order. Spawned tasks might start in another order.
                let first_poll =
                    core::future::poll_fn(|context| Poll::Ready(exchange.as_mut().poll(context))).await;
                match first_poll {
                    Poll::Ready((exchange_number, exchange_result)) => {
                        self.on_exchange_result(&client, exchange_number, exchange_result)
                    }
                    Poll::Pending => {
                        exchanges_in_flight.spawn(exchange);
                    }
                }
            }
        }
    }

    fn on_exchange_result(
        &self,
        client: &Client,
        exchange_number: u64,
        exchange_result: Result<Reply, Failure>,
    ) {
        self.update_channel(|channel| {
            channel.handle_exchange_result(client.now(), exchange_number, exchange_result)
        });
    }

    /// Changes the channel, and passes the outcomes to their callers.
    fn update_channel(&self, update: impl FnOnce(&mut Channel)) {
        let mut state = lock(&self.state);
        update(&mut state.channel);
        while let Some((tag, outcome)) = state.channel.pop_outcome() {
            if let Some(outcome_sender) = state.outcome_senders.remove(&tag) {
                state.deliver(outcome_sender, outcome);
            }
        }
    }
}

/// Awaits a future. Never completes without one.
async fn wait_or_forever<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => core::future::pending().await,
    }
}

/// Sleeps until a time of the client's clock. Never completes without one.
async fn sleep_until_or_forever(client: &Client, deadline: Option<time::Instant>) {
    wait_or_forever(deadline.map(|deadline| sleep_until(client.to_tokio_instant(deadline)))).await;
}

impl PendingOutcome {
    /// Drops all but the last `kept_count` records of the request's batch. Returns `false` instead if it may have been sent.
    pub(super) fn keep_last_records(&self, kept_count: usize) -> bool {
        let Some(Delivery::InExchange { tag }) = self.delivery else { return false };
        let mut state = lock(&self.link.state);
        let Some(payload) = state.channel.unsent_payload(tag) else { return false };
        payload.keep_last(kept_count);
        true
    }

    /// Takes the outcome, if it has arrived.
    pub(super) fn take_outcome(&mut self) -> Option<Outcome> {
        let outcome = self.outcome_receiver.try_recv().ok()?;
        self.delivery = None;
        Some(outcome)
    }

    /// Withdraws the request. Returns `true` if it was never sent, and `false` if it may have been.
    pub(super) fn withdraw(&mut self) -> bool {
        match self.delivery.take() {
            Some(Delivery::InExchange { tag }) => {
                let mut state = lock(&self.link.state);
                state.outcome_senders.remove(&tag);
                state.channel.withdraw(tag)
            }
            Some(Delivery::Standalone(task)) => {
                task.abort();
                false
            }
            None => false,
        }
    }
}

impl Future for PendingOutcome {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        let received = core::task::ready!(Pin::new(&mut self.outcome_receiver).poll(context));
        self.delivery = None;
        match received {
            Ok(outcome) => Poll::Ready(outcome),
            Err(_) => {
                let cluster_id = None;
                Poll::Ready((cluster_id, Err(Failure::Lost("the runtime has stopped".to_owned()))))
            }
        }
    }
}

impl Drop for PendingOutcome {
    fn drop(&mut self) {
        self.withdraw();
    }
}
