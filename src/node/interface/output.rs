//! The outputs of a [`NodeMachine`](super::machine::NodeMachine).

use super::job::NodeJob;
use super::opaque::{OpaqueMessage, OpaqueReply};
use super::store_task::StoreTask;
use crate::application::access::Policy;
use crate::base::id::{PeerName, RequestId};
use crate::node::{Event, Halt, Lineage, Peer};
use crate::swim;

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
    /// Keep a connection to this address, and pass [`NodeInput::link`](crate::node::NodeInput::link) whenever it comes up or goes down.
    Dial(PeerName),
    /// Close the connection to this address, and stop reconnecting.
    HangUp(PeerName),
    /// Send the reply to a request. For a watch or a lock waiter, this output comes only after a change or a timeout of some seconds.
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
    /// Read the wall clock, and pass [`NodeInput::wall_clock`](crate::node::NodeInput::wall_clock).
    ///
    /// Without the time, the node neither gossips nor knows the age of records.
    ReadWallClock,
    /// Perform an output of SWIM. It occurs only if gossip is configured.
    Gossip(swim::Output),
    /// The access policy, at the start and after each change.
    ///
    /// The node checks every request itself. If your transport uses certificates, close the connections that fail
    /// [`Policy::check_revocations`].
    Policy(Policy),
    /// The lineage of the cluster (its ID and its recovery generation), once the node knows it. A driver may ignore it.
    ///
    /// The node filters the messages of other lineages itself. A driver must deliver these messages, because they can tell a node
    /// that a recovery or a restore has superseded its cluster, so that it must stop.
    Lineage(Lineage),
    /// An event for the operator or the application. A driver may ignore it.
    Event(Event),
    /// The node has handled all inputs so far. This is a good moment to read its status. A driver may ignore it.
    Settled,
    /// Stop driving the node: its graceful shutdown has ended (`Ok`), or it has halted (`Err`).
    ///
    /// Pending requests will get no reply, so tell their callers that the outcome is unknown. Then call
    /// [`finish`](crate::node::NodeMachine::finish).
    Stop(Result<(), Halt>),
}
