//! Explains the controller's decision about a node, with the information that it is based on.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::watch::Watch;
use super::{Controller, Hint, NodeObservation, Verdict};
use crate::base::id::{NodeId, TopicId};
use crate::base::time::Instant;
use crate::partition::metadata::{Metadata, NodeRecord};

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
    /// Time since its last heartbeat, if this leader has received one.
    pub heard: Option<Duration>,
    /// State of the node in SWIM. It may refer to a process other than the registered one.
    pub hint: Option<Hint>,
    /// How long this controller has seen the node fenced.
    pub fenced_for: Option<Duration>,
    /// Number of recent fencings.
    pub flaps: u32,
    /// How long the node must send heartbeats before it is unfenced, if it is fenced.
    pub hold: Duration,
    /// The configured [`replace_after`](super::Settings::replace_after).
    pub replace_after: Duration,
    /// Whether the node is being evacuated: its replicas are reassigned to other nodes.
    pub is_given_up: bool,
    /// Whether the [circuit breaker](super::Review::is_braking) is open.
    pub is_braking: bool,
    /// Number of replicas on the node.
    pub replicas: usize,
    /// Number of its replicas that are in sync.
    pub in_sync: usize,
    /// Number of partitions that it leads.
    pub leads: usize,
    /// The first 20 topics that have a replica on the node.
    pub topics: Vec<TopicId>,
}

/// Maximum number of topics in an explanation.
const TOPICS_MAX: usize = 20;

impl Controller {
    /// Explains the decision about a node.
    #[must_use]
    pub fn explain(
        &self,
        now: Instant,
        node: NodeId,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Explanation {
        let unwatched = Watch::default();
        let watch = self.watches.get(&node).unwrap_or(&unwatched);
        let record = metadata.node(node);
        let observed = observation(node);
        let partitions = || metadata.partitions_of(node).filter_map(|id| metadata.partition(id));
        let mut topics: Vec<TopicId> = metadata.partitions_of(node).map(|id| id.topic).collect();
        topics.dedup();
        topics.truncate(TOPICS_MAX);
        Explanation {
            node,
            record: record.cloned(),
            verdict: self.verdict(now, node, metadata, observed),
            is_member: observed.is_member,
            heard: watch.last_heartbeat().map(|received_at| now.saturating_since(received_at)),
            hint: observed.hint,
            fenced_for: watch.fenced_for(now),
            flaps: watch.flaps_now(now, self.settings.calm),
            hold: record.map_or(Duration::ZERO, |record| self.hold(now, record, watch)),
            replace_after: self.settings.replace_after,
            is_given_up: record.is_some() && self.should_evacuate(now, node, metadata, observation),
            is_braking: self.is_braking,
            replicas: partitions().count(),
            in_sync: partitions().filter(|partition| partition.in_sync.contains(&node)).count(),
            leads: partitions().filter(|partition| partition.leader == Some(node)).count(),
            topics,
        }
    }
}
