//! Inputs and outputs of a member: datagrams, requests on streams, and events.
//!
//! A *call* is an RPC on a stream: its request is a [`Question`], and its response is an [`Answer`]. An [`Epoch`] is the
//! incarnation number of the SWIM paper, extended by the member's start time. A [`Record`] is what a member publishes about
//! itself, and a *seed* is a configured address through which a member joins.

use core::fmt;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::epoch::Epoch;
use super::member::{Record, State};
use crate::base::id::{NodeId, PeerName};
use crate::base::time::WallSeconds;

/// Destination of a datagram or a request: an address, and the expected member if known.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Target {
    /// ID of the expected member. `None` accepts any member at this address.
    pub id: Option<NodeId>,
    /// Network address.
    pub address: SocketAddr,
}

/// Correlation ID that matches a request on a stream with its response.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct CallId(pub u64);

/// An input to [`Swim`](super::Swim) from the network or the application.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Input {
    /// A datagram arrived. Its buffer is reused for a datagram that this member sends.
    Datagram {
        /// ID of the sender, from its certificate.
        from: NodeId,
        /// Source address of the datagram, to which replies are sent.
        via: SocketAddr,
        /// Content of the datagram.
        bytes: Vec<u8>,
    },
    /// A request arrived on a stream.
    Asked {
        /// Correlation ID, which [`Output::Answer`] repeats.
        call: CallId,
        /// ID of the requesting member, from its certificate.
        from: NodeId,
        /// The request.
        question: Question,
    },
    /// The response to an [`Output::Ask`] arrived.
    Answered {
        /// Correlation ID of the request.
        call: CallId,
        /// ID of the responding member, from its certificate.
        from: NodeId,
        /// The response.
        answer: Answer,
    },
    /// An [`Output::Ask`] failed or timed out, and no response will arrive.
    Unanswered {
        /// Correlation ID of the request.
        call: CallId,
    },
    /// The result of an [`Output::Resolve`].
    Resolved {
        /// The name that was looked up.
        name: PeerName,
        /// Addresses of the name, or an empty list if it cannot be resolved at present.
        addresses: Vec<SocketAddr>,
    },
    /// The application discovered the gossip address of a peer outside of gossip.
    ///
    /// This member sends the peer a join request, unless the peer is already live at that address. This lets two parts
    /// of a cluster merge even if they share no seed.
    Met {
        /// ID of the member, from its certificate.
        id: NodeId,
        /// Gossip address of the member.
        address: SocketAddr,
    },
    /// The current wall-clock time, which the driver should supply every few seconds. It is used to reject implausible
    /// epochs.
    WallClock(WallSeconds),
    /// Replaces the metadata that this member publishes. It is ignored if it is larger than
    /// [`METADATA_MAX`](super::METADATA_MAX), or if the member is leaving.
    Describe(Vec<u8>),
    /// Leaves the cluster gracefully: notifies the other members, then stops.
    Leave,
}

/// An action that [`Swim`](super::Swim) requests from its driver.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Output {
    /// Send a datagram. The driver drops it if it cannot be sent at once.
    Datagram {
        /// Destination.
        to: Target,
        /// Content of the datagram.
        bytes: Vec<u8>,
    },
    /// Send a request on a stream.
    Ask {
        /// Correlation ID, which the driver passes back in [`Input::Answered`] or [`Input::Unanswered`].
        call: CallId,
        /// Destination.
        to: Target,
        /// The request.
        question: Question,
    },
    /// Respond to an [`Input::Asked`].
    Answer {
        /// Correlation ID of the request.
        call: CallId,
        /// The response.
        answer: Answer,
    },
    /// Resolve the name of a seed or of this member, and pass the result back in [`Input::Resolved`].
    ///
    /// A wildcard such as `0.0.0.0:7946` stands for the address at which peers reach this member. The driver cannot
    /// resolve a wildcard until the member knows a peer.
    Resolve(PeerName),
    /// Report an event to the application.
    Event(Event),
}

/// A member's [`Record`] as it is sent on a stream, together with the metadata if that is small enough to be inline.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Card {
    /// The record, as the member itself published it.
    pub record: Record,
    /// Inline metadata. It is empty if the member has none, or if the metadata must be fetched separately.
    pub metadata: Vec<u8>,
}

/// Summary of one entry in the sender's membership table, which anti-entropy compares with the receiver's entry.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Known {
    /// ID of the member.
    pub id: NodeId,
    /// Epoch of the entry.
    pub epoch: Epoch,
    /// State in the sender's table.
    pub state: State,
    /// Hash of the member's [`Record`], or 0 if the sender has no record for this epoch.
    ///
    /// Two records with the same epoch differ only if one is forged or two processes share an ID.
    pub word: u32,
}

/// Request from one member to another on a stream.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Question {
    /// Join request with the record of the sender.
    Join(Card),
    /// Fallback ping for a probe that got no ack, because some network paths lose only datagrams.
    Ping,
    /// First step of anti-entropy: one hash for each bucket into which the sender's table is divided by member ID.
    Digest(Vec<u64>),
    /// Second step of anti-entropy: requests missing records, pushes records, and reports dead members.
    Exchange {
        /// Members whose records the sender requests.
        wanted: Vec<NodeId>,
        /// Records that the receiver lacks.
        cards: Vec<Card>,
        /// Members that are live in the receiver's table and dead in the sender's, each with its epoch in the sender's.
        accused: Vec<(NodeId, Epoch)>,
    },
    /// Asks for the metadata of the receiver.
    Metadata,
}

/// Response to a [`Question`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Answer {
    /// The join request was accepted.
    Welcome {
        /// Record of the responder, followed by the records of some other members.
        cards: Vec<Card>,
        /// Epoch and [boot number](Record::boot) of an earlier process with the joining member's ID, if the responder
        /// knows one. The joining member must choose a higher epoch.
        known: Option<(Epoch, u32)>,
    },
    /// The request was rejected, because the requester exceeded the rate limit or uses the responder's ID.
    Refused,
    /// Response to [`Question::Ping`].
    Pong,
    /// Response to [`Question::Digest`]: the entries in the buckets whose hashes differ.
    Differences {
        /// Indexes of these buckets.
        buckets: Vec<u8>,
        /// Summaries of all of the responder's entries in these buckets.
        known: Vec<Known>,
    },
    /// Response to [`Question::Exchange`].
    Exchanged {
        /// Requested records.
        cards: Vec<Card>,
        /// Members that are live in the requester's table and dead in the responder's, each with its epoch in the
        /// responder's.
        accused: Vec<(NodeId, Epoch)>,
    },
    /// Response to [`Question::Metadata`]: the metadata of the responder.
    Metadata {
        /// Version of the metadata.
        version: u32,
        /// Content of the metadata.
        bytes: Vec<u8>,
    },
}

/// A membership event for the application.
///
/// Handling events is optional: the application can read the member list at any time instead.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Event {
    /// A new member joined.
    Joined(NodeId),
    /// The member changed its metadata or its failure domain, its metadata has been fetched, or it has restarted before
    /// it was declared dead.
    ///
    /// A change of large metadata is reported twice: when it is announced, and when the new value has arrived.
    Updated(NodeId),
    /// The member is suspected, usually because it did not answer a probe.
    Suspected(NodeId),
    /// The member refuted the suspicion.
    Cleared(NodeId),
    /// The member is considered dead: it did not refute the suspicion in time.
    Dead(NodeId),
    /// The member left gracefully. If the ID is this member's own, it has finished leaving.
    Left(NodeId),
    /// The member rejoined after it was declared dead or had left.
    Rejoined(NodeId),
    /// The member has a new address.
    AddressChanged(NodeId),
    /// Two processes use this ID.
    IdConflict(NodeId),
    /// The member responds to indirect probes but not to direct ones. The network path between the two members is
    /// broken in at least one direction.
    LinkDegraded(NodeId),
    /// So many members became suspects at once that a network failure is more likely than crashes.
    ///
    /// Contains the zone (failure domain) of the latest suspect.
    ZoneUnreachable(u16),
    /// No other member is alive or suspect.
    Isolated,
    /// Another member is live again after [`Event::Isolated`].
    Reconnected,
    /// The local health score changed. Contains the new score, from 0 (healthy) to 7 (slow).
    ///
    /// The score is the local health multiplier of Lifeguard §4.1.
    HealthChanged(u32),
    /// The membership tables agree again: several consecutive datagrams from peers carried the same membership hash as
    /// this member's table. Contains that hash.
    Converged(u64),
    /// More updates are queued than gossip can spread quickly. If this persists, members fall back to anti-entropy.
    /// Contains the length of the queue.
    BacklogHigh(usize),
    /// The member uses an incompatible protocol version.
    VersionMismatch(NodeId),
    /// This process lost an ID conflict, and sends no further gossip.
    ///
    /// Stop the process: if it also runs Raft, it still votes.
    Fenced,
    /// This member cannot connect to the peer at this address, because one of them is misconfigured.
    ///
    /// The transport of a `SwimNode` reports this for each attempt, and this member keeps trying.
    DialFailed(SocketAddr, DialFailure),
}

/// Reason for an [`Event::DialFailed`]. Its `Display` text says what to do.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum DialFailure {
    /// One side does not trust the certificate authority (CA) of the other.
    #[error(
        "the certificates are from different authorities; give all members `credentials` from the same CA"
    )]
    OtherAuthority,
    /// The certificate at a seed's address is not that of a member of this cluster.
    #[error("the peer belongs to another cluster; check `cluster` and `known_peers`")]
    OtherCluster,
    /// The certificate of one side has expired or is not valid yet.
    #[error("a certificate has expired or is not valid yet; renew it, or correct the clock")]
    Expired,
    /// The peer does not speak the gossip protocol.
    #[error("the peer speaks another protocol; check that the port is its gossip port")]
    OtherProtocol,
    /// The peer has no address of the family (IPv4 or IPv6) that this member listens on.
    #[error("the peer has no address of the family that this member listens on; bind to `[::]` to use both")]
    AddressFamily,
}

/// Lifecycle state of a member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Lifecycle {
    /// The member knows no other member and has no seeds.
    Idle,
    /// The member is joining through its seeds.
    Joining,
    /// The member knows at least one other live member.
    Active,
    /// The member knows no other live member, and keeps trying to reach the dead ones.
    Isolated,
    /// The member is announcing its departure.
    Leaving,
    /// The member has finished leaving the cluster, and has stopped.
    Gone,
    /// The member lost an ID conflict with another process, and has stopped.
    Fenced,
}

impl fmt::Display for Lifecycle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Lifecycle::Idle => "idle",
            Lifecycle::Joining => "joining",
            Lifecycle::Active => "active",
            Lifecycle::Isolated => "isolated",
            Lifecycle::Leaving => "leaving",
            Lifecycle::Gone => "gone",
            Lifecycle::Fenced => "fenced",
        })
    }
}

/// A member, as seen by another member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Member {
    /// Record that the member published about itself.
    pub record: Record,
    /// Current state.
    pub state: State,
    /// Time of the last state change, in whole seconds since the origin of the driver's monotonic clock.
    pub since: u32,
}
