//! The messages and outputs of the replicas, as they are used inside the crate.
//!
//! New variants would break the public [`Message`] and [`Output`]. So the types here wrap them, and add probes and tombstones.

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
    /// Sent by a leader after records, on the same link, to find out whether the records were [lost](super::window).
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
    /// Start offset of the leader's log. A follower that is behind it discards its own log, and continues from here.
    pub(crate) start: Offset,
    /// The tombstones: producer IDs and sequence numbers of the deleted batches before `start`.
    pub(crate) deleted: DeletedBatches,
}

impl OutOfRangeResponse {
    /// Converts this into an ordinary fetch response, without the tombstones.
    pub(crate) fn to_delivery(&self) -> Delivery {
        let fetched = Fetched { fetch: self.fetch, answer: Answer::OutOfRange { start: self.start } };
        Delivery { partition: self.partition, fetched, records: Vec::new() }
    }
}

/// A probe that a leader sends after records. Its echo shows that those records have left the link.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct WindowProbe {
    /// Identifies the leader's process: the node epoch under which it is registered.
    pub(crate) session: NodeEpoch,
    /// Sequence number among all probes of the leader's process, starting at 1.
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

/// Fetch responses, collected so that the responses for one follower can share a message.
pub(super) type DeliveriesByFollower = SortedMap<NodeId, Vec<Delivery>>;
