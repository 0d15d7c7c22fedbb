//! The messages and outputs of the replicas, including those that the released types have no variant for.

use serde::{Deserialize, Serialize};

use super::io::{Delivery, Message, Output};
use super::tombstones::Deleted;
use crate::base::id::{NodeEpoch, NodeId, Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::partition::replica::io::{Answer, Fetch, Fetched};

/// A message between the replicas of two nodes.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Traffic {
    /// Fetches, or their responses.
    Replication(Message),
    /// Sent by a leader behind its records, to find out whether they were [lost](super::window).
    Probe(WindowProbe),
    /// A follower's response to a probe.
    Echo(WindowProbe),
    Restart(Restart),
}

/// The response [`OutOfRange`](crate::partition::replica::io::Answer::OutOfRange), with the leader's [tombstones](super::tombstones).
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Restart {
    pub(crate) partition: PartitionId,
    pub(crate) fetch: Fetch,
    pub(crate) start: Offset,
    pub(crate) deleted: Deleted,
}

impl Restart {
    /// Returns the response without its tombstones.
    pub(crate) fn delivery(&self) -> Delivery {
        let fetched = Fetched { fetch: self.fetch, answer: Answer::OutOfRange { start: self.start } };
        Delivery { partition: self.partition, fetched, records: Vec::new() }
    }
}

/// A probe that a leader sends behind its records.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct WindowProbe {
    /// Epoch under which the leader's process is registered.
    pub(crate) session: NodeEpoch,
    pub(crate) number: u64,
}

/// An action that the replicas request from their node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Action {
    Send {
        to: NodeId,
        traffic: Traffic,
    },
    /// Any action but a message.
    Other(Output),
}

/// Responses that are sent together, by follower.
pub(super) type Deliveries = SortedMap<NodeId, Vec<Delivery>>;
