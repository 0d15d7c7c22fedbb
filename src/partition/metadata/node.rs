//! The record of a node in the metadata.
//!
//! A *session* of a node lasts from one registration to the next, like a broker epoch in Kafka.

use serde::{Deserialize, Serialize};

use super::command::{FenceReason, Refusal};
use crate::base::id::{BootId, LogIndex, NodeEpoch, NodeId, PeerName, Token};

/// The record of a node in the metadata.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct NodeRecord {
    /// Identity of the node's disk. A new token means that the node has lost its earlier records.
    pub token: Token,
    /// Identity of the process that registered the node. It increases with each start on the same disk.
    pub boot: BootId,
    /// Address at which nodes and clients reach the node.
    pub address: PeerName,
    /// Current session of the node: the log index of its registration.
    pub epoch: NodeEpoch,
    /// Version of this record: the log index of its last change. Commands carry the version that their sender saw, so
    /// that a delayed duplicate has no effect.
    pub changed: LogIndex,
    /// Whether the node, in this session, syncs the records of partitions to disk before it acknowledges them.
    pub is_durable: bool,
    /// Whether the node is active, fenced or shutting down.
    pub state: NodeState,
    /// Reason for the current or most recent fencing.
    pub reason: FenceReason,
    /// Whether the node is being drained of all its replicas.
    pub is_draining: bool,
    /// Relative weight, at least 1. The node's share of the replicas is proportional to it.
    pub weight: u32,
    /// Failure domain of the node.
    pub rack: Option<String>,
    /// Highest feature level that the node supports.
    pub features: u16,
}

impl NodeRecord {
    /// Checks that the record is the version that the sender of a command saw.
    pub(super) fn check_version(&self, node: NodeId, expected_version: LogIndex) -> Result<(), Refusal> {
        let current_version = self.changed;
        if current_version == expected_version {
            Ok(())
        } else {
            Err(Refusal::NodeRecordStale { node, current: current_version })
        }
    }
}

/// State of a node in its session.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum NodeState {
    /// The node is not in any ISR, and leads no partition.
    Fenced,
    /// The node can join ISRs and lead partitions.
    Active,
    /// The node is shutting down gracefully. It is treated as fenced, but still sends heartbeats.
    ShuttingDown,
}
