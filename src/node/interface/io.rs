//! The inputs and outputs of a [`NodeMachine`](super::machine::NodeMachine).

use std::sync::Arc;

use super::job::NodeJob;
use super::opaque::{OpaqueMessage, OpaqueReply, OpaqueRequest};
use super::store_task::StoreTask;
use crate::application::access::{Policy, Sender};
use crate::base::id::{NodeId, PeerName, RequestId};
use crate::base::time::WallSeconds;
use crate::node::protocol::{Incoming, LocalInput, Requester};
use crate::node::{Event, Halt, Input, LinkState, Peer, Request, compat};
use crate::swim;

/// An input of a [`NodeMachine`](crate::node::NodeMachine).
///
/// Besides these constructors, [`StoreTask::run`] and [`NodeJob::run`] return inputs.
#[derive(Debug)]
pub struct NodeInput(pub(super) Incoming);

impl NodeInput {
    /// Reports a message from a peer. The node trusts `from`, so the driver must authenticate it.
    #[must_use]
    pub fn message(from: NodeId, message: OpaqueMessage) -> NodeInput {
        NodeInput(Incoming::Message { from, message: compat::message::decode(from, message.into()) })
    }

    /// Reports a request, to which the node responds with one [`NodeOutput::Reply`].
    ///
    /// `id` must differ from those of the pending requests. The node rejects an ID of 2⁶³ or more as forbidden.
    ///
    /// `from` is a [`Sender`], or only a [`Caller`](crate::node::Caller). The node derives the permissions from it, so the
    /// driver must authenticate it.
    #[must_use]
    pub fn request(id: RequestId, from: impl Into<Sender>, request: OpaqueRequest) -> NodeInput {
        let from = Requester::Named(Arc::new(from.into()));
        NodeInput(Incoming::Request { id, from, request: Request::from(request).into() })
    }

    /// Reports that the connection of a [`NodeOutput::Dial`] came up or went down.
    #[must_use]
    pub fn link(name: PeerName, state: LinkState) -> NodeInput {
        NodeInput::local(LocalInput::Link { name, state })
    }

    /// Reports that the transport has dropped a message to this node, so that no caller waits for its response.
    ///
    /// This is optional: without it, the node relies on timeouts. Omit it for [`Lane::Records`](crate::node::Lane::Records),
    /// because a full queue of records does not mean that the peer is down.
    #[must_use]
    pub fn unreachable(node: NodeId) -> NodeInput {
        NodeInput::local(LocalInput::Unreachable(node))
    }

    /// Reports a datagram, a request, an answer or a DNS result for SWIM.
    #[must_use]
    pub fn gossip(input: swim::Input) -> NodeInput {
        NodeInput::local(LocalInput::Gossip(input))
    }

    /// Reports the wall-clock time after [`NodeOutput::ReadWallClock`]. It may jump in either direction.
    #[must_use]
    pub fn wall_clock(time: WallSeconds) -> NodeInput {
        NodeInput::local(LocalInput::WallClock(time))
    }

    /// Begins a graceful shutdown, which ends with [`NodeOutput::Stop`]. The node remains a member of the cluster.
    #[must_use]
    #[doc(alias("shutdown", "graceful_shutdown"))]
    pub fn leave() -> NodeInput {
        NodeInput::local(LocalInput::Leave)
    }

    /// Translates an input of the node `own`, for a driver whose disk and observers use [`Input`].
    #[must_use]
    #[doc(hidden)]
    pub fn of_released(input: Input, own: NodeId) -> NodeInput {
        NodeInput(compat::input::decode(input, own))
    }

    pub(super) fn local(input: LocalInput) -> NodeInput {
        NodeInput(Incoming::Local(input))
    }
}

/// An action that a driver performs for its [`NodeMachine`](crate::node::NodeMachine).
///
/// A driver may ignore the variants that a later release adds. The work of a new feature comes as a message, a task of the
/// store or a job.
#[derive(Debug)]
#[non_exhaustive]
pub enum NodeOutput {
    /// Send a message to a peer. It may be lost, duplicated or reordered, so drop it if the peer is down or slow.
    Send {
        /// Recipient of the message.
        to: Peer,
        /// The message.
        message: OpaqueMessage,
    },
    /// Keep a connection to this address, and pass [`NodeInput::link`] whenever it comes up or goes down.
    Dial(PeerName),
    /// Close the connection to this address, and stop reconnecting.
    HangUp(PeerName),
    /// Send the reply to a request. A watch or a lock waiter gets it only after a change, or after some seconds.
    Reply {
        /// ID of the request.
        id: RequestId,
        /// The reply.
        reply: OpaqueReply,
    },
    /// Run this task on the thread of the store, after all earlier ones, and pass its result to the node.
    Store(StoreTask),
    /// Run this job on another thread, and pass its result to the node.
    Job(NodeJob),
    /// Pass [`NodeInput::wall_clock`]. Without it, the node neither gossips nor knows the age of records.
    ReadWallClock,
    /// Perform an output of SWIM. It occurs only if gossip is configured.
    Gossip(swim::Output),
    /// The access policy, at the start and after each change.
    ///
    /// The node checks every request itself. If your transport uses certificates, close the connections that fail
    /// [`Policy::check_revocations`].
    Policy(Policy),
    /// An event for the operator or the application. A driver may ignore it.
    Event(Event),
    /// The node has handled all inputs so far. This is a good moment to read its status. A driver may ignore it.
    Settled,
    /// Stop driving the node: its graceful shutdown has ended, or it has halted for this reason.
    Stop(Result<(), Halt>),
}
