//! The handle through which other tasks reach a node.
//!
//! The lineage of a peer's message, which identifies the cluster of that peer, is *announced* by a separate input before the
//! message. It holds for all messages until the next announcement.

use core::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::audit::{AuditLog, AuditedRequest, RequestSource};
use super::batch::RequestBatch;
use super::queue::{Inbound, QUEUE_CAPACITY, QueueSender, ReplyTo};
use crate::application::access::Sender;
use crate::node::{Caller, Input, Reply, Request};

/// A cloneable handle that sends inputs and requests to a node's task. [`inbox`] creates it.
#[derive(Clone)]
pub struct Handle {
    /// Queue for the requests of callers.
    inbox: QueueSender,
    /// Queue for the transport's inputs. It is the inbox unless `separate_inputs` was called.
    transport_inputs: mpsc::Sender<Inbound>,
    /// The last lineage that was announced in the queue for the transport's inputs.
    #[cfg(feature = "quic-base")]
    announced_lineage: Arc<std::sync::Mutex<Option<crate::node::Lineage>>>,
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
    let (queue_sender, queue_receiver) = mpsc::channel(QUEUE_CAPACITY);
    (Handle::new(queue_sender.clone().into(), queue_sender), queue_receiver)
}

/// Like [`inbox`], with a queue of batches for the requests, and a separate one for the transport's inputs.
#[cfg(feature = "quic-base")]
pub(crate) fn batched_inbox() -> (Handle, super::queue::QueueReceiver, mpsc::Receiver<Inbound>) {
    let (batch_sender, batch_receiver) = super::queue::batch_queue();
    let (input_sender, input_receiver) = mpsc::channel(QUEUE_CAPACITY);
    (Handle::new(batch_sender, input_sender), batch_receiver, input_receiver)
}

impl Handle {
    fn new(inbox: QueueSender, transport_inputs: mpsc::Sender<Inbound>) -> Handle {
        Handle {
            inbox,
            transport_inputs,
            #[cfg(feature = "quic-base")]
            announced_lineage: Arc::default(),
            audit: Arc::default(),
            #[cfg(feature = "quic-base")]
            certificate_expiries: super::expiries::Expiries::default(),
        }
    }

    /// Creates a separate queue for [`Handle::input`], so that peer messages never wait behind client requests.
    ///
    /// This affects this handle and its later clones. Pass the receiver to [`Driver::with_inputs`](super::Driver::with_inputs).
    #[must_use]
    pub fn separate_inputs(&mut self) -> mpsc::Receiver<Inbound> {
        let (queue_sender, queue_receiver) = mpsc::channel(QUEUE_CAPACITY);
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
        let mut announced_lineage = crate::base::primitives::lock(&self.announced_lineage);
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
        let batch = self.audited_batch_of_one(&source, request, reply_to).await;
        // If the node has stopped, this drops `reply_to` without calling it.
        drop(self.inbox.send(1, || batch).await);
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
        let batch = self.audited_batch_of_one(source, request, reply_to).await;
        self.submit_batch(1, || batch).await;
    }

    /// Returns the maximum number of requests in a batch.
    #[cfg(feature = "quic-base")]
    pub(crate) fn batch_length_max(&self) -> usize {
        self.inbox.batch_length_max()
    }

    /// Like [`submit_or_reject`](Handle::submit_or_reject), for requests whose replier writes the audit log itself.
    ///
    /// The batch of `length` requests is made once it has room. So if this is cancelled, no replier reports their outcomes as unknown.
    #[cfg(feature = "quic-base")]
    pub(crate) async fn submit_batch(&self, length: usize, make_batch: impl FnOnce() -> RequestBatch) {
        if let Some(unsent_batch) = self.inbox.send(length, make_batch).await {
            unsent_batch.reject_unhandled();
        }
    }

    /// Returns a batch that passes the reply to `request` through the audit log.
    async fn audited_batch_of_one(
        &self,
        source: &Arc<RequestSource>,
        request: Request,
        reply_to: impl FnOnce(Reply) + Send + 'static,
    ) -> RequestBatch {
        let mut audited_request = source.begin_audit(&request);
        self.look_up_topics(&mut audited_request, &request).await;
        RequestBatch::of_one(source.sender, request, move |reply| {
            audited_request.log_reply(&reply);
            reply_to(reply);
        })
    }

    /// Asks the node for the names of the topics in a privileged request, which has only their IDs.
    ///
    /// Call this before the request is submitted, because the request may delete its topic.
    pub(crate) async fn look_up_topics(&self, audited_request: &mut AuditedRequest, request: &Request) {
        let Some((lookup_request, topic_names)) = audited_request.prepare_topic_lookup(request) else {
            return;
        };
        // The lookup is the driver's own request, so it is neither audited nor sent under the caller's name.
        let store_names = move |reply| topic_names.on_reply(&reply);
        self.inbox
            .send(1, || RequestBatch::of_one(Caller::Operator.into(), lookup_request, store_names))
            .await;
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
        self.inbox.send_shutdown().await;
    }
}
