//! Warnings about settings that a node ignores or adjusts.
//!
//! Some are rounded or limited, some need another setting, and for some an existing cluster keeps its own value.

use core::time::Duration;

use crate::application::state_machine::StateMachine;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Config, Node, Partitioning};
use crate::partition::metadata::NodeState;
use crate::partition::ring::VIRTUAL_NODES as DEFAULT_VIRTUAL_NODES;
use crate::raft::TICK;

/// Time from when the node first knows a leader until it compares its settings with the cluster's. By then the cluster has
/// recorded the node's weight, and a new cluster has set its feature level.
const COMPARISON_DELAY: Duration = Duration::from_secs(10);

/// Returns the warnings that follow from the settings alone.
///
/// `has_gossip` is a separate argument, because `config.gossip` can be `None` until the node's certificate has been read.
pub(crate) fn warnings(config: &Config, has_gossip: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    let timing = &config.timing;
    let durations = [timing.election_timeout.start, timing.election_timeout.end, timing.heartbeat_interval];
    let is_whole_ticks = |duration: &Duration| duration.as_nanos().is_multiple_of(TICK.as_nanos());
    if !durations.iter().all(is_whole_ticks) {
        warnings.push(format!(
            "the election timeouts and the heartbeat interval are rounded up to multiples of {TICK:?}"
        ));
    }
    let is_configured_as_learner = !config.votes;
    if is_configured_as_learner && config.peers.is_empty() {
        warnings.push(
            "a node without peers founds a cluster and votes in it, although it is set to be a learner"
                .to_owned(),
        );
    }
    // Validation changes a configuration only by lowering oversized limits.
    let are_limits_lowered = config.clone().into_validated().is_ok_and(|effective| effective != *config);
    if are_limits_lowered {
        warnings.push("some limits are lowered, so that a command or a batch fits into one message and into the write buffer".to_owned());
    }
    if let Some(partitioning) = &config.partitioning {
        warnings.extend(partitioning_warnings(partitioning, has_gossip));
    }
    warnings
}

/// Returns the warnings about the settings for hosting partitions.
///
/// A value that is capped causes a warning only if it exceeds its default, which shows that the operator has set it.
fn partitioning_warnings(partitioning: &Partitioning, has_gossip: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    let defaults = Partitioning::default();
    if !has_gossip && partitioning.settings.fence_delay != defaults.settings.fence_delay {
        warnings.push(
            "without gossip, a crashed node is fenced only after the maximum silence, whatever the fence delay"
                .to_owned(),
        );
    }
    let fetch_wait = partitioning.replicas.wait_max;
    // The replicas apply this cap, so that a waiting follower does not drop out of the ISR.
    let fetch_wait_cap = partitioning.replicas.replica.lag_max / 4;
    if fetch_wait > fetch_wait_cap && fetch_wait > defaults.replicas.wait_max {
        warnings.push(format!(
            "a fetch waits for at most {fetch_wait_cap:?}, which is a quarter of the maximum lag of a replica"
        ));
    }
    // A fenced node must send heartbeats for this long before it is unfenced.
    let unfence_hold = partitioning.settings.unfence_hold;
    let hold_cap = partitioning.settings.unfence_hold_max;
    if unfence_hold > hold_cap && unfence_hold > defaults.settings.unfence_hold {
        warnings.push(format!("the hold before a node is unfenced is at most {hold_cap:?}"));
    }
    warnings
}

/// An observer that compares the settings of a node with those of its cluster, once, and logs the differences.
pub(crate) struct SettingsComparison {
    /// Whether the settings make the node a voter. A node without peers always is one.
    is_configured_as_voter: bool,
    /// The node's weight in the placement of partitions. `None` if the node has no `partitioning` settings.
    weight: Option<u32>,
    /// The number of virtual nodes on the hash ring per unit of weight, if the settings specify it.
    virtual_nodes: Option<u32>,
    /// Time at which the node first knew a leader.
    leader_known_since: Option<Instant>,
    has_compared: bool,
}

impl SettingsComparison {
    pub(super) fn new(config: &Config, virtual_nodes: Option<u32>) -> SettingsComparison {
        let weight = config.partitioning.as_ref().map(|partitioning| partitioning.weight);
        SettingsComparison {
            is_configured_as_voter: config.votes || config.peers.is_empty(),
            weight,
            virtual_nodes,
            leader_known_since: None,
            has_compared: false,
        }
    }

    /// Returns a warning for each setting for which the cluster keeps another value.
    fn differences<S: StateMachine>(&self, node: &Node<S>) -> Vec<String> {
        let node_id = node.status().node;
        let mut warnings = Vec::new();
        let cluster_virtual_nodes = node.cluster_state().virtual_nodes();
        if let Some(virtual_nodes) = self.virtual_nodes
            && virtual_nodes != cluster_virtual_nodes.unwrap_or(DEFAULT_VIRTUAL_NODES)
        {
            let cluster_value = match cluster_virtual_nodes {
                Some(count) => count.to_string(),
                None => "the size in each client's `PartitionSettings`".to_owned(),
            };
            warnings.push(format!("`partitioning.virtual_nodes: {virtual_nodes}` applies only to a new cluster; this one keeps {cluster_value}, so that no key moves"));
        }
        if let Some(record) = node.metadata().node(node_id)
            && let Some(configured_weight) = self.weight
            && configured_weight != record.weight
        {
            let recorded_weight = record.weight;
            warnings.push(format!(
                "the weight is {configured_weight}, but this node keeps the {recorded_weight} that the cluster has recorded"
            ));
        }
        let has_partitioning = self.weight.is_some();
        if !has_partitioning && node.metadata().nodes().any(|(_, record)| record.state == NodeState::Active) {
            warnings.push(
                "other nodes have `partitioning`, but this one does not; set it on all nodes".to_owned(),
            );
        }
        if !self.is_configured_as_voter
            && node.membership().is_some_and(|membership| membership.voters().contains(&node_id))
        {
            warnings.push(
                "this node is a voter, because the setting for a learner applies only when a node joins"
                    .to_owned(),
            );
        }
        warnings
    }
}

impl<S: StateMachine> Observer<S> for SettingsComparison {
    /// Runs whenever the driver has drained the node's outputs.
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        if self.has_compared {
            return;
        }
        let raft_soft_state = node.standing();
        let knows_leader = raft_soft_state.is_some_and(|state| state.leader.is_some());
        if !knows_leader {
            return;
        }
        let leader_known_since = *self.leader_known_since.get_or_insert(now);
        if now >= leader_known_since + COMPARISON_DELAY {
            self.has_compared = true;
            for warning in self.differences(node) {
                tracing::warn!("{warning}");
            }
        }
    }
}
