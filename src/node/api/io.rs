//! The inputs and outputs of a node, which are its only contact with the outside world.
//!
//! [`Output`] is exhaustive on purpose: a driver that ignores an output is incorrect. Events are informational, and a
//! driver may ignore them.
//!
//! The [`payload`] serializers mark the fields with user data, which a flight recording can redact.

use core::ops::Range;
use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::message::Message;
use super::problem::Problem;
use super::request::{Caller, Reply, Request};
use super::status::{Halt, LinkState};
use super::unfitness::Unfitness;
use crate::application::state_machine::{DatabaseReader, StateGap};
use crate::base::id::{BootId, LogIndex, NodeId, Offset, PartitionId, PeerName, ReadId, RequestId, WriteId};
use crate::base::payload;
use crate::base::time::WallSeconds;
use crate::cluster_state::about::Difference;
use crate::cluster_state::directory::AddressConflict;
use crate::partition::log::{self, Read};
use crate::partition::metadata::Delta;
use crate::partition::replica::io::Batch;
use crate::raft::{self, Entry, HardState, Snapshot};
use crate::{formation, swim};

/// An input that the driver passes to [`Machine::handle`](crate::machine::Machine::handle) of a node.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Input {
    /// The connection to an address came up or went down.
    Link {
        /// The address that the driver dialed.
        name: PeerName,
        /// New state of the connection.
        state: LinkState,
    },
    /// A message from a peer arrived.
    Message {
        /// The sender. The node trusts this ID, so the driver must authenticate it, for example by certificate.
        from: NodeId,
        /// Content of the message.
        message: Message,
    },
    /// The transport dropped a message to this peer.
    Unreachable(NodeId),
    /// The current wall-clock time, which may jump in either direction. Pass it at startup and every few seconds.
    WallClock(WallSeconds),
    /// Input for SWIM, such as a datagram.
    Gossip(swim::Input),
    /// Begins a graceful shutdown: the node transfers its leaderships and leaves the gossip group.
    ///
    /// Keep driving the node until [`Node::has_left`](crate::node::Node::has_left) returns `true`, or until a timeout
    /// of your choice. The node remains a member of the cluster.
    #[doc(alias = "GracefulShutdown")]
    Leave,
    /// The batch of the [`Output::Write`] with this ID is durable.
    Written(WriteId),
    /// Writing or syncing a batch failed, so it may or may not be durable. The node halts.
    WriteFailed {
        /// ID of the batch.
        id: WriteId,
        /// Error that the disk reported.
        reason: String,
    },
    /// The result of an [`Output::Read`].
    Read {
        /// ID of the read.
        id: ReadId,
        /// The record batches that the read found.
        batches: Vec<Batch>,
    },
    /// An [`Output::Read`] failed.
    ReadFailed {
        /// ID of the read.
        id: ReadId,
        /// Error that the disk reported.
        reason: String,
    },
    /// The result of the job that [`Output::BuildSnapshot`] announced. [`Job::run`](crate::node::Job::run) returns it.
    SnapshotBuilt(#[serde(serialize_with = "payload::snapshot")] Bytes),
    /// The snapshot of the last [`Output::SaveSnapshot`] is durable.
    SnapshotSaved,
    /// The snapshot of the last [`Output::SaveSnapshot`] could not be saved. It may or may not be durable.
    SnapshotFailed {
        /// Error that the disk reported.
        reason: String,
    },
    /// A request from a client, an operator or another node arrived.
    Request {
        /// ID of the request, which the driver chooses below 2⁶³. The reply carries the same ID.
        id: RequestId,
        /// The caller. The node derives permissions from it, so the driver must authenticate it.
        from: Caller,
        /// Content of the request.
        request: Request,
    },
}

/// An action that the driver must perform for a node, returned by [`Machine::poll`](crate::machine::Machine::poll).
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Output {
    /// Write this batch atomically and durably, then pass [`Input::Written`] or [`Input::WriteFailed`].
    ///
    /// At most one batch is in flight.
    Write(WriteBatch),
    /// Read record batches from the log of a partition, then pass [`Input::Read`] or [`Input::ReadFailed`].
    ///
    /// The read must see all earlier writes.
    Read {
        /// ID of the read.
        id: ReadId,
        /// Partition and range to read.
        read: Read,
    },
    /// Announces a job that encodes, decodes or frees a snapshot.
    ///
    /// [`Node::poll_job`](crate::node::Node::poll_job) returns the job. Its result is [`Input::SnapshotBuilt`].
    BuildSnapshot,
    /// Store this snapshot durably, then pass [`Input::SnapshotSaved`] or [`Input::SnapshotFailed`].
    ///
    /// The snapshot takes effect only when a later [`WriteBatch`] refers to it. Until then, also keep the snapshot that
    /// the last durable batch referred to.
    SaveSnapshot(Snapshot),
    /// Send a message to a peer.
    ///
    /// The transport may lose, duplicate or reorder it. If the transport knows that it dropped the message, pass
    /// [`Input::Unreachable`].
    Send {
        /// Recipient of the message.
        to: Peer,
        /// Content of the message.
        message: Message,
    },
    /// Maintain a connection to this address, and pass [`Input::Link`] whenever it comes up or goes down.
    ///
    /// The node does not emit this output for the configured [`peers`](crate::node::Config::peers). The driver dials
    /// those at startup.
    Dial(PeerName),
    /// Close the connection to this address and stop dialing it.
    #[doc(alias = "Disconnect")]
    HangUp(PeerName),
    /// Send the reply to a request.
    Reply {
        /// ID of the request.
        id: RequestId,
        /// Content of the reply.
        reply: Reply,
    },
    /// Perform an output of SWIM. SWIM events never appear here: the node reports them as [`Event::Gossip`].
    Gossip(swim::Output),
    /// An event for the operator or the application. The driver may ignore it.
    Event(Event),
}

/// The recipient of a message.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Peer {
    /// The peer with this ID, over an outgoing connection on which the driver has authenticated that peer.
    Node(NodeId),
    /// Whichever node listens at this address, over the outgoing connection to the address.
    Address(PeerName),
}

/// A set of changes that the driver must write atomically and durably.
///
/// A field that is `None` or empty leaves the stored value unchanged.
/// [`Durable::apply`](crate::node::Durable::apply) defines the effect of a batch.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct WriteBatch {
    /// ID of the batch, which is one more than that of the previous batch since the node started.
    pub id: WriteId,
    /// The boot number, which identifies this start of the node.
    pub boot: Option<BootId>,
    /// The node's progress in bootstrapping or joining its cluster.
    pub standing: Option<formation::FormationState>,
    /// A snapshot that replaces the whole Raft log. Apply it before `entries`.
    pub snapshot: Option<Snapshot>,
    /// A snapshot that replaces the Raft log up to its position. Apply it after `snapshot` and before `entries`.
    ///
    /// A snapshot in either field has usually been stored by an earlier [`Output::SaveSnapshot`]. The exceptions are
    /// the initial snapshot of a new cluster and the snapshots of a forced recovery.
    pub compact: Option<Snapshot>,
    /// Entries to append. They replace all stored entries at or after the index of the first one.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// Changes to the logs of partitions, to be applied in order.
    pub logs: Vec<log::Change>,
}

/// An event that a node reports to the operator or the application.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Event {
    /// The cluster has been bootstrapped, with this node as one of its initial voters.
    #[doc(alias = "Bootstrapped")]
    Formed {
        /// IDs of the initial voters, in ascending order.
        voters: Vec<NodeId>,
    },
    /// The node cannot bootstrap or join a cluster, or has found a conflicting peer. An operator must intervene.
    #[doc(alias("BootstrapRejected", "JoinRejected"))]
    FormationRefused(formation::Refusal),
    /// The node's role, its term or the leader that it knows has changed.
    #[doc(alias("RoleChanged", "LeaderChanged"))]
    Standing(raft::SoftState),
    /// The membership changed.
    Membership(raft::Membership),
    /// The node has joined an existing cluster.
    #[doc(alias = "Joined")]
    TakenIn,
    /// A SWIM event. The node treats it as a hint and bases no decision on it alone.
    Gossip(swim::Event),
    /// A peer sent a message that no correct peer can send, which shows that a safety property has been violated.
    Alarm {
        /// Sender of the message.
        from: NodeId,
        /// Reason why the message was rejected.
        refusal: raft::Refusal,
    },
    /// The state machine cannot restore the leader's snapshot. The node keeps its state, and retries with backoff.
    SnapshotUnreadable {
        /// Error of the state machine.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The node has halted and rejects all requests. Fix the cause, then restart it.
    Halted {
        /// Reason for the halt.
        reason: Halt,
    },
    /// The cluster metadata changed.
    Metadata {
        /// Log index of the command that changed it.
        at: LogIndex,
        /// The changes. Empty if a snapshot at that index replaced the whole metadata.
        deltas: Vec<Delta>,
    },
    /// Many nodes appear to have failed at once, so the partition controller fences them only one at a time.
    ///
    /// The cause may be a network partition that has isolated this leader.
    #[doc(alias = "MassFailure")]
    ManySeemGone,
    /// The node could not save a snapshot because its disk is full, and will retry.
    ///
    /// The disk was already full at startup, so the node does not halt. It rejects commands that grow the state. Delete
    /// data, or free disk space.
    SnapshotPostponed {
        /// Error of the disk.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// This node's state machine has diverged from another node's.
    ///
    /// See `docs/develop/state-machine-rules.md#when-replicas-diverge`.
    Diverged(Difference),
    /// This leader has found two members with conflicting addresses. Correct the configuration of one of them.
    AddressConflict(AddressConflict),
    /// Some stored records are unreadable. Check the disk.
    ///
    /// The node keeps running, and fetches the records from another replica. While no replica has them, this is reported every 10 s.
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
    /// The state machine cannot decode a state that it encoded itself.
    ///
    /// The node does not compact its log, which grows until you deploy a corrected encoding.
    StateUnreadable {
        /// Log index of the state.
        at: LogIndex,
        /// Error of the state machine.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The state has reached three quarters of [`Limits::snapshot_state_bytes_max`](crate::node::Limits::snapshot_state_bytes_max).
    ///
    /// Above the limit, no node can join or catch up from a snapshot. Raise it on all nodes, or delete data.
    StateNearLimit {
        /// Size of the encoded state.
        bytes: u64,
        /// This node's `snapshot_state_bytes_max`.
        limit: u64,
    },
    /// This node needs the leader's snapshot, which is larger than its limit. Raise the limit, and restart the node.
    SnapshotTooLarge {
        /// Size of the snapshot.
        bytes: u64,
        /// This node's `snapshot_state_bytes_max`.
        limit: u64,
    },
    /// A call of the state machine has not returned yet. This is reported every 10 s.
    StateMachineBusy {
        /// Index up to which the node has applied the log.
        applied: LogIndex,
        /// Time since the call began.
        duration: Duration,
    },
    /// The node's [database](crate::state_machine::Stored) is incomplete or does not match its log, so the node begins to fetch
    /// the state from the leader.
    FetchingState(StateGap),
    /// The node has finished fetching the state into its database.
    StateFetched {
        /// Bytes that the node has received.
        bytes: u64,
    },
    /// The node's database has failed on a query. The query was rejected as busy, so that its client tries another node.
    QueryFailed {
        /// Error of the database.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The node has diagnosed a lasting problem of its disk, a connection or a follower.
    Problem(Problem),
    /// A problem has ended. The value is the problem as the node last diagnosed it.
    ProblemEnded(Problem),
    /// Damaged records were durably replaced by the copy of another replica.
    RecordsRepaired {
        /// Partition of the records.
        partition: PartitionId,
        /// Offsets of the batches that were fetched.
        offsets: Range<Offset>,
        /// Node that has supplied them.
        from: NodeId,
    },
    /// A message was dropped, because its sender is removed, revoked, or not known to be a member.
    MessageDenied {
        /// Sender of the message.
        from: NodeId,
    },
    /// This leader transfers its leadership to a voter that is healthier or has a higher priority.
    ///
    /// See `docs/internals/consensus.md#leader-eligibility`.
    #[non_exhaustive]
    Resigning {
        /// The voter that is to become the leader.
        to: NodeId,
        /// Why this node is not eligible to lead, or `None` if the voter only has a higher priority.
        unfitness: Option<Unfitness>,
    },
    /// The background scrub has found the stored snapshot damaged, and the node has saved it again from memory. Check the disk.
    #[non_exhaustive]
    SnapshotRepaired {
        /// Log index of the snapshot.
        at: LogIndex,
    },
    /// The snapshot is damaged, and could not be saved again. The node retries the save after each pass of the scrub.
    #[non_exhaustive]
    SnapshotUnrepaired {
        /// Error of the disk.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The node could not read its database for a divergence check, a backup or a state transfer. It keeps running.
    #[non_exhaustive]
    DatabaseUnreadable {
        /// The operation whose read has failed.
        reader: DatabaseReader,
        /// Error of the database.
        #[serde(serialize_with = "payload::text")]
        reason: String,
    },
    /// The node has aborted a long-running read of its database, because the read kept too much disk space from being freed.
    ///
    /// See `docs/develop/on-disk-state.md#disk-space`.
    #[non_exhaustive]
    ReaderDropped {
        /// The operation whose read of the database was ended.
        reader: DatabaseReader,
    },
    /// A forced recovery or a restore used a node whose database was still catching up. The cluster continues with the rows of that database.
    #[non_exhaustive]
    DatabaseAdopted {
        /// Log index up to which the rows of the database are current. Later changes are lost.
        rows: LogIndex,
        /// Log index of the snapshot, which has the rest of the state.
        snapshot: LogIndex,
    },
    /// The driver of a [`NodeMachine`](crate::node::NodeMachine) has broken a rule of its contract, called a duty.
    ///
    /// This is reported once for each duty.
    #[non_exhaustive]
    DutyViolated {
        /// Number of the duty in `docs/develop/custom-driver.md`.
        duty: u8,
        /// What the driver has done, as a sentence for the log.
        reason: String,
    },
}
