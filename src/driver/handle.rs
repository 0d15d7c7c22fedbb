//! The queues through which other tasks reach a node.
//!
//! A queued request names only the role of its caller. The caller's full identity, its [`Sender`], is *announced* by a
//! separate input before the request, and holds for all requests until the next announcement. The lineage of a peer's
//! message, which identifies the cluster of that peer, is announced in the same way.

use core::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::{Semaphore, mpsc, oneshot};

use super::audit::{AuditLog, RequestSource};
use crate::application::access::Sender;
use crate::base::primitives::lock;
use crate::node::{Caller, Input, Rejection, Reply, Request};

/// Capacity of a queue to the node's task. Sending waits while it is full.
const INBOX_CAPACITY: usize = 1024;
/// Maximum number of callers that wait for a slot in the inbox. The rest wait for a permit first. This bounds the number of
/// requests that a peer's message has to wait behind, if such messages have no separate queue.
const WAITING_CALLERS_MAX: usize = 256;

/// A callback that receives the reply to one request. It runs on the node's task, so it must not block.
pub type ReplyTo = Box<dyn FnOnce(Reply) + Send>;

/// A message to a node's task. A [`Handle`] sends these, and the [`Driver`](super::Driver) receives them.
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

/// A cloneable handle that sends inputs and requests to a node's task. [`inbox`] creates it.
#[derive(Clone)]
pub struct Handle {
    inbox: mpsc::Sender<Inbound>,
    /// Queue for the transport's inputs. It is the inbox unless `separate_inputs` was called.
    transport_inputs: mpsc::Sender<Inbound>,
    /// One permit for each caller that may wait for a slot in the queue.
    caller_permits: Arc<Semaphore>,
    /// The last sender that was announced in the inbox. The node attributes each request to the last announced sender.
    announced_sender: Arc<Mutex<Option<Sender>>>,
    /// The last lineage that was announced in the queue for the transport's inputs.
    #[cfg(feature = "quic-base")]
    announced_lineage: Arc<Mutex<Option<crate::node::Lineage>>>,
    audit: Arc<AuditLog>,
    /// When the certificates of the connected callers expire.
    #[cfg(feature = "quic-base")]
    pub(crate) certificate_expiries: super::expiries::Expiries,
}

/// Creates the queue to a node's task.
///
/// Give the handle to the transport and to local callers, and the receiver to [`Driver::new`](super::Driver::new).
#[must_use]
pub fn inbox() -> (Handle, mpsc::Receiver<Inbound>) {
    let (queue_sender, queue_receiver) = mpsc::channel(INBOX_CAPACITY);
    let handle = Handle {
        transport_inputs: queue_sender.clone(),
        inbox: queue_sender,
        caller_permits: Arc::new(Semaphore::new(WAITING_CALLERS_MAX)),
        announced_sender: Arc::default(),
        #[cfg(feature = "quic-base")]
        announced_lineage: Arc::default(),
        audit: Arc::default(),
        #[cfg(feature = "quic-base")]
        certificate_expiries: super::expiries::Expiries::default(),
    };
    (handle, queue_receiver)
}

impl Handle {
    /// Creates a separate queue for [`Handle::input`], so that peer messages never wait behind client requests.
    ///
    /// This affects this handle and its later clones. Pass the receiver to [`Driver::with_inputs`](super::Driver::with_inputs).
    #[must_use]
    pub fn separate_inputs(&mut self) -> mpsc::Receiver<Inbound> {
        let (queue_sender, queue_receiver) = mpsc::channel(INBOX_CAPACITY);
        self.transport_inputs = queue_sender;
        queue_receiver
    }

    /// Sends an input to the node, and waits while the queue is full. Does nothing if the node has stopped.
    pub async fn input(&self, input: Input) {
        let _ = self.transport_inputs.send(Inbound::Input(input)).await;
    }

    /// Like [`input`](Handle::input), for a peer's message to node `local_id`. Announces its `lineage` if that has changed.
    ///
    /// `lineage` is `None` if the peer has not named one.
    #[cfg(feature = "quic-base")]
    pub(crate) async fn deliver_message(
        &self,
        local_id: crate::base::id::NodeId,
        lineage: Option<crate::node::Lineage>,
        message: Input,
    ) {
        // One slot is for the message, and one for the announcement of its lineage.
        let Ok(mut slots) = self.transport_inputs.reserve_many(2).await else { return };
        let mut send = |input| slots.next().expect("two slots are reserved").send(Inbound::Input(input));
        // The lock keeps other messages from coming between an announcement and its message.
        let mut announced_lineage = lock(&self.announced_lineage);
        if *announced_lineage != lineage {
            *announced_lineage = lineage;
            send(Input::peer_lineage(local_id, lineage));
        }
        send(message);
    }

    /// Sends a request, and waits while the queue is full.
    ///
    /// The driver calls `reply_to` with the reply. If the node stops first, `reply_to` is dropped without being called.
    pub async fn submit(&self, from: Caller, request: Request, reply_to: ReplyTo) {
        let address = None;
        self.submit_as(Sender::from(from), address, request, reply_to).await;
    }

    /// Like [`submit`](Handle::submit), with the name and the certificate of the sender, and its address for the audit log.
    pub async fn submit_as(
        &self,
        sender: Sender,
        address: Option<SocketAddr>,
        request: Request,
        reply_to: ReplyTo,
    ) {
        let source = self.audit_source(sender, address);
        let unsent_request = self.enqueue_audited(&source, request, reply_to).await;
        // If the node has stopped, this drops `reply_to` without calling it.
        drop(unsent_request);
    }

    /// Returns the origin under which the audit log records the requests of this sender.
    pub(crate) fn audit_source(&self, sender: Sender, address: Option<SocketAddr>) -> Arc<RequestSource> {
        Arc::new(RequestSource { audit_log: Arc::clone(&self.audit), sender, address })
    }

    /// Like [`submit_as`](Handle::submit_as), but rejects a write if the node has stopped, so that its outcome is known.
    #[cfg(feature = "quic-base")]
    pub(crate) async fn submit_or_reject(
        &self,
        source: &Arc<RequestSource>,
        request: Request,
        reply_to: impl FnOnce(Reply) + Send + 'static,
    ) {
        if let Some(unsent_request) = self.enqueue_audited(source, request, reply_to).await {
            reject_unhandled(unsent_request);
        }
    }

    /// Queues a request, and passes its reply through the audit log. Returns the unsent request if the node has stopped.
    async fn enqueue_audited(
        &self,
        source: &Arc<RequestSource>,
        request: Request,
        reply_to: impl FnOnce(Reply) + Send + 'static,
    ) -> Option<Inbound> {
        let mut audited_request = source.begin_audit(&request);
        if let Some((lookup_request, topic_names)) = audited_request.prepare_topic_lookup(&request) {
            // The audit log shows the names of topics, and the request has only their IDs.
            let store_names: ReplyTo = Box::new(move |reply| topic_names.on_reply(&reply));
            // The lookup is the driver's own request, so it is neither audited nor sent under the caller's name.
            self.enqueue(&Sender::from(Caller::Operator), lookup_request, store_names).await;
        }
        let audit_and_reply: ReplyTo = Box::new(move |reply| {
            audited_request.log_reply(&reply);
            reply_to(reply);
        });
        self.enqueue(&source.sender, request, audit_and_reply).await
    }

    /// Queues a request, after an announcement of its sender if needed. Returns the unsent request if the node has stopped.
    async fn enqueue(&self, sender: &Sender, request: Request, reply_to: ReplyTo) -> Option<Inbound> {
        let role = sender.principal.role();
        let inbound = Inbound::Request { from: role, request, reply_to };
        // Usually the queue has a free slot, and the sender is announced already.
        if let Ok(slot) = self.inbox.try_reserve() {
            let announced_sender = lock(&self.announced_sender);
            if announced_sender.as_ref() == Some(sender) {
                slot.send(inbound);
                return None;
            }
        }
        let _permit = self.caller_permits.acquire().await;
        // Whether an announcement is needed is known only under the lock, which cannot be held while waiting for slots. So
        // try with one slot first, and retry with two if that is not enough.
        let mut has_slot_for_announcement = false;
        loop {
            let slot_count = if has_slot_for_announcement { 2 } else { 1 };
            let Ok(mut slots) = self.inbox.reserve_many(slot_count).await else { return Some(inbound) };
            // The lock keeps other requests from coming between an announcement and its request.
            let mut announced_sender = lock(&self.announced_sender);
            // Before the first announcement, the node knows a sender by its role alone.
            let assumed_sender = announced_sender.unwrap_or_else(|| Sender::from(role));
            if assumed_sender != *sender {
                if !has_slot_for_announcement {
                    has_slot_for_announcement = true;
                    continue;
                }
                *announced_sender = Some(*sender);
                let announcement = Inbound::Input(Input::sender(*sender));
                slots.next().expect("a slot is reserved for the announcement").send(announcement);
            }
            slots.next().expect("a slot is reserved for the request").send(inbound);
            return None;
        }
    }

    /// Sends a request and waits for the reply. Returns `None` if the node has stopped.
    pub async fn request(&self, from: Caller, request: Request) -> Option<Reply> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        let reply_to: ReplyTo = Box::new(move |reply| {
            let _ = reply_sender.send(reply);
        });
        self.submit(from, request, reply_to).await;
        reply_receiver.await.ok()
    }

    /// Asks the node to shut down gracefully, and returns without waiting for it.
    ///
    /// The node transfers its leaderships and leaves gossip, which takes at most two seconds. It takes up to ten if callers
    /// still wait for a slow state machine to apply their commands. Then [`Driver::run`](super::Driver::run) returns, and
    /// requests that are still pending are dropped.
    pub async fn shutdown(&self) {
        let _ = self.inbox.send(Inbound::Shutdown).await;
    }
}

/// Rejects a proposal or a request to partitions that the node will never handle, so that its caller knows that it had no
/// effect. Anything else is dropped.
pub(super) fn reject_unhandled(inbound: Inbound) {
    let Inbound::Request { request, reply_to, .. } = inbound else { return };
    let is_proposal = matches!(request, Request::Propose(_));
    let is_partition_request = request.is_of_records();
    if is_proposal || is_partition_request {
        reply_to(Reply::Rejected(Rejection::Halted));
    }
}
