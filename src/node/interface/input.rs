//! The inputs of a [`NodeMachine`](super::machine::NodeMachine).

use std::sync::Arc;

use super::opaque::{OpaqueMessage, OpaqueRequest};
use super::receipt::Receipt;
use crate::application::access::Sender;
use crate::base::id::{NodeId, PeerName, RequestId};
use crate::base::time::WallSeconds;
use crate::node::protocol::{Incoming, Requester};
use crate::node::{Input, LinkState, Request};
use crate::swim;

/// An input of a [`NodeMachine`](crate::node::NodeMachine).
///
/// Besides these constructors, [`StoreTask::run`](crate::node::StoreTask::run) and [`NodeJob::run`](crate::node::NodeJob::run) return inputs.
#[derive(Debug)]
pub struct NodeInput {
    pub(super) content: InputContent,
    /// Identifies the store task or background job whose result this is. `None` for all other inputs.
    pub(super) receipt: Option<Receipt>,
}

#[derive(Debug)]
pub(super) enum InputContent {
    /// A message with the lineage (cluster ID) of its sender, or a request with the name of its caller. An [`Input`] can carry
    /// neither a lineage nor a name.
    Authenticated(Incoming),
    /// An input in the form that observers and flight recordings use.
    Observable(Input),
    /// A task or a job has ended without a result for the node.
    ReceiptOnly,
}

impl NodeInput {
    /// Reports a message from a peer. The node trusts `from`, so the driver must authenticate it.
    #[must_use]
    pub fn message(from: NodeId, message: OpaqueMessage) -> NodeInput {
        let OpaqueMessage(message_with_lineage) = message;
        NodeInput::authenticated(message_with_lineage.into_incoming(from))
    }

    /// Reports a request, to which the node responds with one [`NodeOutput::Reply`](crate::node::NodeOutput::Reply).
    ///
    /// `id` must differ from those of the pending requests. The node rejects an ID of 2⁶³ or more as forbidden.
    ///
    /// `from` is a [`Sender`], or only a [`Caller`](crate::node::Caller). The node derives the permissions from it, so the
    /// driver must authenticate it.
    #[must_use]
    pub fn request(id: RequestId, from: impl Into<Sender>, request: OpaqueRequest) -> NodeInput {
        let requester = Requester::Named(Arc::new(from.into()));
        let internal_request = Request::from(request).into();
        NodeInput::authenticated(Incoming::Request { id, from: requester, request: internal_request })
    }

    /// Reports that the connection of a [`NodeOutput::Dial`](crate::node::NodeOutput::Dial) came up or went down.
    #[must_use]
    pub fn link(name: PeerName, state: LinkState) -> NodeInput {
        Input::Link { name, state }.into()
    }

    /// Reports that the transport has dropped a message to this node, so that no caller waits for its response.
    ///
    /// This is optional: without it, the node relies on timeouts. Omit it for [`Lane::Records`](crate::node::Lane::Records),
    /// because a full queue of records does not mean that the peer is down.
    ///
    /// Queries that wait for the peer are rejected, and commands that were forwarded to it end with an unknown outcome.
    /// Raft probes the peer until it responds. This changes no membership and marks no node dead.
    #[must_use]
    pub fn unreachable(node: NodeId) -> NodeInput {
        Input::Unreachable(node).into()
    }

    /// Reports a datagram, a request, an answer or a DNS result for SWIM.
    #[must_use]
    pub fn gossip(input: swim::Input) -> NodeInput {
        Input::Gossip(input).into()
    }

    /// Reports the wall-clock time after [`NodeOutput::ReadWallClock`](crate::node::NodeOutput::ReadWallClock). It may jump in either direction.
    #[must_use]
    pub fn wall_clock(time: WallSeconds) -> NodeInput {
        Input::WallClock(time).into()
    }

    /// Begins a graceful shutdown, which ends with [`NodeOutput::Stop`](crate::node::NodeOutput::Stop). The node remains a member of the cluster.
    #[must_use]
    #[doc(alias("shutdown", "graceful_shutdown"))]
    pub fn leave() -> NodeInput {
        Input::Leave.into()
    }

    /// Returns the equivalent [`Input`], which is the form that observers and flight recordings use.
    ///
    /// Returns `None` for the result of a task that does not change the node, and for the inputs of
    /// [`message`](NodeInput::message) and [`request`](NodeInput::request). A driver that records its node must therefore create
    /// messages and requests from an [`Input`].
    #[must_use]
    pub fn observed(&self) -> Option<&Input> {
        if let InputContent::Observable(input) = &self.content { Some(input) } else { None }
    }

    fn authenticated(incoming: Incoming) -> NodeInput {
        NodeInput { content: InputContent::Authenticated(incoming), receipt: None }
    }

    /// Reports the end of a task or a job. `result` is `None` if the node has nothing to handle.
    pub(super) fn from_result(receipt: Receipt, result: Option<Input>) -> NodeInput {
        let content = match result {
            Some(input) => InputContent::Observable(input),
            None => InputContent::ReceiptOnly,
        };
        NodeInput { content, receipt: Some(receipt) }
    }
}

/// Converts an input of a transport that was written for [`Node`](crate::node::Node).
impl From<Input> for NodeInput {
    fn from(input: Input) -> NodeInput {
        NodeInput { content: InputContent::Observable(input), receipt: None }
    }
}
