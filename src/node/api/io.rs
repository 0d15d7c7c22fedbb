//! Inputs and outputs of a node: its only contact with the outside.
//!
//! The output enums are exhaustive on purpose. A new variant must break the build of every driver, because a driver
//! that ignores an output is wrong. Events only inform, and a driver may ignore them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::message::Message;
use super::request::{Caller, Reply, Request};
use super::status::{Halt, LinkState};
use crate::about::Difference;
use crate::directory::AddressConflict;
use crate::formation;
use crate::id::{BootId, LogIndex, NodeId, PeerName, ReadId, RequestId, WriteId};
use crate::partition::log::{self, Read};
use crate::partition::metadata::Delta;
use crate::partition::replica::io::Batch;
use crate::payload;
use crate::raft::{self, Entry, HardState, Refusal, Snapshot};
use crate::swim;
use crate::time::WallSeconds;

/// Something that the driver passes to the node.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Input {
    /// The connection to an address came up or went down.
    Link {
        /// Address of the peer.
        name: PeerName,
        /// New state of the connection.
        state: LinkState,
    },
    /// A message from a peer arrived.
    Message {
        /// Sender, authenticated by its certificate.
        from: NodeId,
        /// Content of the message.
        message: Message,
    },
    /// The transport dropped a message to this peer.
    Unreachable(NodeId),
    /// Time of the wall clock, passed at the start and every few seconds. It may step.
    WallClock(WallSeconds),
    /// Input for SWIM, such as a datagram.
    Gossip(swim::Input),
    /// The node is about to be stopped. It leaves gossip and its partitions;
    /// [`Node::has_left`](crate::node::Node::has_left) reports when that is done.
    Leave,
    /// The batch with this number is durable.
    Written(WriteId),
    /// A batch failed. It may or may not be durable, and there is no way to find out.
    WriteFailed {
        /// Number of the batch.
        id: WriteId,
        /// Error that the disk reported.
        reason: String,
    },
    /// Result of [`Output::Read`].
    Read {
        /// Number of the read.
        id: ReadId,
        /// Batches of records that were found.
        batches: Vec<Batch>,
    },
    /// A read that [`Output::Read`] requested has failed.
    ReadFailed {
        /// Number of the read.
        id: ReadId,
        /// Error that the disk reported.
        reason: String,
    },
    /// Result of [`Output::BuildSnapshot`].
    SnapshotBuilt(#[serde(serialize_with = "payload::snapshot")] Bytes),
    /// The snapshot of the last [`Output::SaveSnapshot`] is durable.
    SnapshotSaved,
    /// The snapshot of the last [`Output::SaveSnapshot`] could not be saved. It may or may not be durable.
    SnapshotFailed {
        /// Error that the disk reported.
        reason: String,
    },
    /// A request of a client, an operator or a node.
    Request {
        /// ID of the request, chosen by the driver. The reply carries the same ID.
        id: RequestId,
        /// Caller, authenticated by its certificate.
        from: Caller,
        /// Content of the request.
        request: Request,
    },
}

/// Something that the node asks its driver to do.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Output {
    /// Make this batch durable in one atomic step, then pass [`Input::Written`]. The node sends the next batch only
    /// after that.
    Write(WriteBatch),
    /// Read batches of a partition's log, then pass [`Input::Read`]. The result includes all batches that were
    /// written before.
    Read {
        /// Number of the read.
        id: ReadId,
        /// Partition and range to read.
        read: Read,
    },
    /// A job waits that encodes, decodes or frees a state. [`Node::poll_job`](crate::node::Node::poll_job) returns it, and its
    /// result is [`Input::SnapshotBuilt`].
    BuildSnapshot,
    /// Make this snapshot durable beside the batches, then pass [`Input::SnapshotSaved`]. The snapshot takes effect
    /// only when a later batch refers to it. Until then, keep the snapshot that the last durable batch referred to.
    SaveSnapshot(Snapshot),
    /// Send a message. It may be lost, duplicated or reordered. If it is certain that it was lost, pass
    /// [`Input::Unreachable`].
    Send {
        /// Recipient of the message.
        to: Peer,
        /// Content of the message.
        message: Message,
    },
    /// Keep a connection to this address, and pass [`Input::Link`] whenever it comes up or goes down. The driver
    /// dials the configured [`peers`](crate::node::Config::peers) from the start, without this output.
    Dial(PeerName),
    /// Close the connection to this address and stop dialling it.
    HangUp(PeerName),
    /// Send the reply to a request.
    Reply {
        /// ID of the request.
        id: RequestId,
        /// Content of the reply.
        reply: Reply,
    },
    /// Carry out an output of SWIM. It is never a SWIM event; those come as [`Event::Gossip`].
    Gossip(swim::Output),
    /// An event that an operator or the embedding program may want to know.
    Event(Event),
}

/// Recipient of a message.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Peer {
    /// The node with this ID.
    Node(NodeId),
    /// The node that answers at this address.
    Address(PeerName),
}

/// Changes that must become durable together, in one atomic step.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct WriteBatch {
    /// Number of the batch: one more than that of the previous batch.
    pub id: WriteId,
    /// Number of this start of the node.
    pub boot: Option<BootId>,
    /// Progress of the node in forming or joining its cluster.
    pub standing: Option<formation::FormationState>,
    /// Snapshot that replaces the whole log. Applied before `entries`.
    pub snapshot: Option<Snapshot>,
    /// Snapshot that replaces the log up to its position. Applied after `snapshot` and before `entries`. Both
    /// snapshots were saved before, except the one that a new cluster starts with.
    pub compact: Option<Snapshot>,
    /// Entries that replace the log from the index of the first one on.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// Changes to the logs of partitions, in this order.
    pub logs: Vec<log::Change>,
}

/// An event that the node reports.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Event {
    /// The cluster has formed.
    Formed {
        /// IDs of its voters, ascending.
        voters: Vec<NodeId>,
    },
    /// The cluster cannot form until an operator corrects a configuration file.
    FormationRefused(formation::Refusal),
    /// The role, term or leader changed, as this node sees them.
    Standing(raft::SoftState),
    /// The membership changed.
    Membership(raft::Membership),
    /// An existing cluster has accepted this node as a member.
    TakenIn,
    /// An event of SWIM. It is only a hint: nothing is decided by it alone.
    Gossip(swim::Event),
    /// A peer sent a message that no correct peer can send, so a safety guarantee is broken somewhere.
    Alarm {
        /// Sender of the message.
        from: NodeId,
        /// Reason why the message was rejected.
        refusal: Refusal,
    },
    /// The leader's snapshot cannot be read by this state machine. Check that all nodes run the same program.
    SnapshotUnreadable {
        /// Error of the state machine.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The node has stopped for good. Start it again after the cause is repaired.
    Halted {
        /// Reason for the halt.
        reason: Halt,
    },
    /// The metadata changed.
    Metadata {
        /// Index of the command that changed it.
        at: LogIndex,
        /// Parts of the metadata that changed. Empty if a snapshot up to that index replaced all of it.
        deltas: Vec<Delta>,
    },
    /// Many nodes seem to have failed at once. It may be this leader that is cut off, so it fences them one at a
    /// time.
    ManySeemGone,
    /// There is no room for a snapshot. The disk was full when the node started, so it goes on, and refuses commands that make
    /// the state larger. Delete something, or free some space.
    SnapshotPostponed {
        /// Error of the disk.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The state machine of this node has become different from that of a leader. Reads depend on the node that answers.
    Diverged(Difference),
    /// This leader has found two members whose addresses do not fit together. Correct a configuration file.
    AddressConflict(AddressConflict),
    /// The disk cannot read some records. The node continues until its cluster can rebuild it. Check the disk.
    RecordsUnreadable {
        /// Error of the disk, with the partition and the offsets.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The state machine panicked on a query. The query was rejected, and the node continues.
    QueryPanicked {
        /// Message of the panic.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The state machine cannot decode the state that it has encoded. The node keeps its log, which grows until the encoding is
    /// corrected.
    StateUnreadable {
        /// Index of the state.
        at: LogIndex,
        /// Error of the state machine.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
}
