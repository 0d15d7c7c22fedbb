//! The messages and outputs of the replicas, as they are used inside the crate.
//!
//! The public [`Message`] and [`Output`] cannot get new variants. The types here wrap them, and add probes and tombstones.

use serde::{Deserialize, Serialize};

use super::io::{Delivery, Message, Output};
use super::tombstones::DeletedBatches;
use crate::base::id::{NodeEpoch, NodeId, Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::partition::replica::io::{Answer, Fetch, Fetched};

/// A message between the replicas of two nodes.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum ReplicaMessage {
    /// Fetches, or their responses.
    Replication(Message),
    /// Sent by a leader after records, on the same link, to find out whether they were [lost](super::window).
    Probe(WindowProbe),
    /// A follower's response to a probe.
    Echo(WindowProbe),
    /// A leader's response to a fetch whose offset is outside its log.
    OutOfRangeResponse(OutOfRangeResponse),
}

/// The response [`OutOfRange`](crate::partition::replica::io::Answer::OutOfRange), with the leader's [tombstones](super::tombstones).
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct OutOfRangeResponse {
    pub(crate) partition: PartitionId,
    /// The fetch that this responds to.
    pub(crate) fetch: Fetch,
    /// Start of the leader's log, at which the follower begins an empty log.
    pub(crate) start: Offset,
    /// The tombstones: producer IDs and sequence numbers of the deleted batches before `start`.
    pub(crate) deleted: DeletedBatches,
}

impl OutOfRangeResponse {
    /// Returns the response without its tombstones.
    pub(crate) fn to_delivery(&self) -> Delivery {
        let fetched = Fetched { fetch: self.fetch, answer: Answer::OutOfRange { start: self.start } };
        Delivery { partition: self.partition, fetched, records: Vec::new() }
    }
}

/// A probe that a leader sends after records. Its echo shows that those records have left the link.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct WindowProbe {
    /// Epoch under which the leader's process is registered.
    pub(crate) session: NodeEpoch,
    /// Sequence number among all probes of that process, from 1.
    pub(crate) number: u64,
}

/// An action that the replicas request from their node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Action {
    /// Send a message to the replicas of another node.
    Send { to: NodeId, message: ReplicaMessage },
    /// Any other action: a change of a log, a disk read, an ISR proposal, or a reply to a client.
    Other(Output),
}

/// Fetch responses by follower. They are collected so that those for one follower can share a message.
pub(super) type DeliveriesByFollower = SortedMap<NodeId, Vec<Delivery>>;
