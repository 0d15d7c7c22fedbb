//! The controller's decision about a node, with the information that it is based on.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::heartbeat::Hint;
use super::verdict::Verdict;
use crate::base::id::{NodeId, TopicId};
use crate::partition::metadata::NodeRecord;

/// The controller's decision about a node, and its reasons.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Explanation {
    /// ID of the node.
    pub node: NodeId,
    /// Record of the node in the metadata, if there is one.
    pub record: Option<NodeRecord>,
    /// The decision.
    pub verdict: Verdict,
    /// Whether the node is a member of the Raft group.
    pub is_member: bool,
    /// Time since the node's last heartbeat, if this controller has received one.
    pub heard: Option<Duration>,
    /// State of the node in SWIM. It may refer to a process other than the registered one.
    pub hint: Option<Hint>,
    /// How long this controller has seen the node fenced.
    pub fenced_for: Option<Duration>,
    /// How often the node has flapped: the number of its recent fencings.
    pub flaps: u32,
    /// Hold time: how long the node must send heartbeats before it is unfenced. It matters only while the node is fenced.
    pub hold: Duration,
    /// How long a node may stay fenced before it is evacuated, as [configured](super::Settings::replace_after).
    pub replace_after: Duration,
    /// Whether the node is being evacuated: its replicas are reassigned to other nodes.
    pub is_given_up: bool,
    /// Whether the [circuit breaker](super::Review::is_braking) is open, so that nodes are fenced one at a time.
    pub is_braking: bool,
    /// Number of replicas on the node.
    pub replicas: usize,
    /// Number of its replicas that are in sync.
    pub in_sync: usize,
    /// Number of partitions that the node leads.
    pub leads: usize,
    /// The first 20 topics that have a replica on the node.
    pub topics: Vec<TopicId>,
}
