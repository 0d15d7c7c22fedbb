//! The queue that carries the requests of callers to a node's task. It has two forms.
//!
//! A node that this library assembles has a queue of [batches](super::batch), each of which names its [`Sender`].
//!
//! The receiver that [`inbox`](super::inbox) returns is public, and carries single requests that name only the role of their caller.
//! There, the sender is *announced* by a separate input, and holds for all requests until the next announcement.

use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::batch::RequestBatch;
use crate::application::access::Sender;
use crate::base::primitives::{lock, saturating_u32};
use crate::node::{Caller, Input, Reply, Request};

/// Capacity of a queue to the node's task, in requests or inputs. Sending waits while it is full.
pub(super) const QUEUE_CAPACITY: usize = 1024;
/// Maximum number of callers that wait for a slot in a queue of single requests. The rest wait for a permit first. This bounds the
/// number of requests that a peer's message has to wait behind, if such messages have no separate queue.
const WAITING_CALLERS_MAX: usize = 256;

/// A callback that receives the reply to one request. It runs on the node's task, so it must not block.
pub type ReplyTo = Box<dyn FnOnce(Reply) + Send>;

/// A message to a node's task. A [`Handle`](super::Handle) sends these, and the [`Driver`](super::Driver) receives them.
pub enum Inbound {
    /// An input from the transport.
    Input(Input),
    /// A request from a caller, in this process or another one.
    Request {
        /// The authenticated caller.
        from: Caller,
        /// Content of the request.
        request: Request,
        /// Callback that receives the reply.
        reply_to: ReplyTo,
    },
    /// A request to shut down gracefully.
    Shutdown,
}

/// What the node's task takes from a queue.
pub(super) enum Item {
    /// A batch, and the room that it takes in the queue.
    Batch(RequestBatch, OwnedSemaphorePermit),
    Single(Inbound),
}

/// The sending side of the queue.
#[derive(Clone)]
pub(super) enum QueueSender {
    Batches {
        items: mpsc::UnboundedSender<Item>,
        /// One permit for each request that the queue has room for.
        room: Arc<Semaphore>,
    },
    Singles(SinglesSender),
}

#[derive(Clone)]
pub(super) struct SinglesSender {
    inbox: mpsc::Sender<Inbound>,
    /// One permit for each caller that may wait for a slot in the queue.
    caller_permits: Arc<Semaphore>,
    /// The sender that was announced last.
    announced_sender: Arc<Mutex<Option<Sender>>>,
}

/// The receiving side of the queue.
pub(crate) struct QueueReceiver(Receiver);

enum Receiver {
    Batches(mpsc::UnboundedReceiver<Item>),
    Singles(mpsc::Receiver<Inbound>),
}

/// Creates a queue of batches.
pub(super) fn batch_queue() -> (QueueSender, QueueReceiver) {
    let (items, receiver) = mpsc::unbounded_channel();
    let room = Arc::new(Semaphore::new(QUEUE_CAPACITY));
    (QueueSender::Batches { items, room }, QueueReceiver(Receiver::Batches(receiver)))
}

impl From<mpsc::Sender<Inbound>> for QueueSender {
    fn from(inbox: mpsc::Sender<Inbound>) -> QueueSender {
        let caller_permits = Arc::new(Semaphore::new(WAITING_CALLERS_MAX));
        QueueSender::Singles(SinglesSender { inbox, caller_permits, announced_sender: Arc::default() })
    }
}

impl From<mpsc::Receiver<Inbound>> for QueueReceiver {
    fn from(inbox: mpsc::Receiver<Inbound>) -> QueueReceiver {
        QueueReceiver(Receiver::Singles(inbox))
    }
}

impl QueueSender {
    /// Returns the maximum number of requests in one call of [`send`](Self::send).
    pub(super) fn batch_length_max(&self) -> usize {
        match self {
            QueueSender::Batches { .. } => QUEUE_CAPACITY,
            QueueSender::Singles(_) => 1,
        }
    }

    /// Waits for room for `length` requests, and queues the batch of `make_batch`. Returns that batch if the node has stopped.
    pub(super) async fn send(
        &self,
        length: usize,
        make_batch: impl FnOnce() -> RequestBatch,
    ) -> Option<RequestBatch> {
        assert!(length <= self.batch_length_max(), "the batch does not fit into the queue");
        match self {
            QueueSender::Batches { items, room } => {
                let permit = Arc::clone(room)
                    .acquire_many_owned(saturating_u32(length))
                    .await
                    .expect("it is never closed");
                match items.send(Item::Batch(make_batch(), permit)) {
                    Err(mpsc::error::SendError(Item::Batch(batch, _permit))) => Some(batch),
                    Ok(()) | Err(_) => None,
                }
            }
            QueueSender::Singles(singles) => singles.send(make_batch()).await,
        }
    }

    /// Queues the request for a graceful shutdown, behind the requests so far.
    pub(super) async fn send_shutdown(&self) {
        match self {
            QueueSender::Batches { items, .. } => _ = items.send(Item::Single(Inbound::Shutdown)),
            QueueSender::Singles(singles) => _ = singles.inbox.send(Inbound::Shutdown).await,
        }
    }
}

impl SinglesSender {
    /// Queues the only request of `batch`, after an announcement of its sender if needed.
    async fn send(&self, mut batch: RequestBatch) -> Option<RequestBatch> {
        let sender = batch.sender;
        let role = sender.principal.role();
        let _permit = self.caller_permits.acquire().await;
        // Whether an announcement is needed is known only under the lock, which cannot be held while waiting for slots. So
        // try with one slot first, and retry with two if that is not enough.
        let mut has_slot_for_announcement = false;
        loop {
            let slot_count = if has_slot_for_announcement { 2 } else { 1 };
            let Ok(mut slots) = self.inbox.reserve_many(slot_count).await else { return Some(batch) };
            // The lock keeps other requests from coming between an announcement and its request.
            let mut announced_sender = lock(&self.announced_sender);
            if needs_announcement(*announced_sender, sender) {
                if !has_slot_for_announcement {
                    has_slot_for_announcement = true;
                    continue;
                }
                *announced_sender = Some(sender);
                let announcement = Inbound::Input(Input::sender(sender));
                slots.next().expect("a slot is reserved for the announcement").send(announcement);
            }
            let request = batch.requests.pop().expect("a batch has a request");
            let reply_to = Box::new(move |reply| batch.replier.reply(0, reply));
            let inbound = Inbound::Request { from: role, request, reply_to };
            slots.next().expect("a slot is reserved for the request").send(inbound);
            return None;
        }
    }
}

/// Returns whether the node must be told of `sender` before its requests, given the sender that was `announced` last.
pub(super) fn needs_announcement(announced: Option<Sender>, sender: Sender) -> bool {
    // Before the first announcement, the node knows a sender by its role alone.
    announced.unwrap_or_else(|| Sender::from(sender.principal.role())) != sender
}

impl QueueReceiver {
    /// Waits for an item. Returns `None` when every sender is dropped. This is cancel safe.
    pub(super) async fn recv(&mut self) -> Option<Item> {
        match &mut self.0 {
            Receiver::Batches(items) => items.recv().await,
            Receiver::Singles(inbox) => inbox.recv().await.map(Item::Single),
        }
    }

    pub(super) fn try_recv(&mut self) -> Option<Item> {
        match &mut self.0 {
            Receiver::Batches(items) => items.try_recv().ok(),
            Receiver::Singles(inbox) => inbox.try_recv().ok().map(Item::Single),
        }
    }

    /// Refuses further requests, and ends the queued ones as [unhandled](RequestBatch::reject_unhandled).
    pub(super) fn close(&mut self) {
        match &mut self.0 {
            Receiver::Batches(items) => items.close(),
            Receiver::Singles(inbox) => inbox.close(),
        }
        while let Some(item) = self.try_recv() {
            match item {
                Item::Batch(batch, _room) => batch.reject_unhandled(),
                Item::Single(Inbound::Request { from, request, reply_to }) => {
                    RequestBatch::of_one(from.into(), request, reply_to).reject_unhandled();
                }
                Item::Single(Inbound::Input(_) | Inbound::Shutdown) => {}
            }
        }
    }
}
