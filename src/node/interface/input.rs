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
    /// The task or job whose result this is.
    pub(super) receipt: Option<Receipt>,
}

#[derive(Debug)]
pub(super) enum InputContent {
    /// A message with the lineage of its sender, or a request with the name of its caller.
    Authenticated(Incoming),
    Input(Input),
    /// A task has ended without a result for the node.
    None,
}

impl NodeInput {
    /// Reports a message from a peer. The node trusts `from`, so the driver must authenticate it.
    #[must_use]
    pub fn message(from: NodeId, message: OpaqueMessage) -> NodeInput {
        NodeInput::authenticated(message.0.into_incoming(from))
    }

    /// Reports a request, to which the node responds with one [`NodeOutput::Reply`](crate::node::NodeOutput::Reply).
    ///
    /// `id` must differ from those of the pending requests. The node rejects an ID of 2⁶³ or more as forbidden.
    ///
    /// `from` is a [`Sender`], or only a [`Caller`](crate::node::Caller). The node derives the permissions from it, so the
    /// driver must authenticate it.
    #[must_use]
    pub fn request(id: RequestId, from: impl Into<Sender>, request: OpaqueRequest) -> NodeInput {
        let from = Requester::Named(Arc::new(from.into()));
        NodeInput::authenticated(Incoming::Request { id, from, request: Request::from(request).into() })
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

    /// Returns the input as observers and flight recordings know it, unless it has no such form.
    ///
    /// That excludes the inputs of [`message`](NodeInput::message) and [`request`](NodeInput::request), so a driver that
    /// records its node creates those from an [`Input`]. It also excludes results that do not change the node.
    #[must_use]
    pub fn observed(&self) -> Option<&Input> {
        if let InputContent::Input(input) = &self.content { Some(input) } else { None }
    }

    fn authenticated(incoming: Incoming) -> NodeInput {
        NodeInput { content: InputContent::Authenticated(incoming), receipt: None }
    }

    pub(super) fn from_result(receipt: Receipt, input: Option<Input>) -> NodeInput {
        NodeInput { content: input.map_or(InputContent::None, InputContent::Input), receipt: Some(receipt) }
    }
}

/// Converts an input of a transport that was written for [`Node`](crate::node::Node).
impl From<Input> for NodeInput {
    fn from(input: Input) -> NodeInput {
        NodeInput { content: InputContent::Input(input), receipt: None }
    }
}
