//! Rebalancing and replica assignment: runs the planner on the cluster metadata.
//!
//! The planner knows nothing about topics or sessions. This module converts each node record into a [`PlanNode`], and
//! each partition into a [`Placement`]. The caller decides which nodes to evacuate.
//!
//! | State of the node | [`PlanNodeState`] (the field `standing`) | Role in the plan |
//! |---|---|---|
//! | active | `Takes` | gets its share of the replicas |
//! | fenced or shutting down | `Keeps` | keeps its replicas but gets no new ones, because it is expected to return |
//! | draining or being evacuated | `Leaves` | loses all its replicas |

use core::cmp::Reverse;

use super::hash;
use super::metadata::{Metadata, NodeState, PARTITIONS_MAX};
use super::planner::{Placement, Plan, PlanError, PlanNode, PlanNodeState, place_new_partitions, plan};
use super::spread::Racks;
use crate::base::id::{NodeId, PartitionId, TopicId};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;

/// Error for new partitions whose replicas cannot be assigned.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AssignError {
    /// The replication factor exceeds the number of available nodes. Lower it, or wait for more nodes.
    #[error(
        "a replication factor of {replicas} needs {replicas} nodes that are not draining, and a majority of them active; {nodes} are available"
    )]
    TooFewNodes {
        /// Number of replicas that each partition should have.
        replicas: u16,
        /// Number of nodes that can take a replica.
        nodes: usize,
    },
    /// The cluster would have too many partitions. Create fewer.
    #[error("the cluster would have {0} partitions; the maximum is {PARTITIONS_MAX}")]
    TooMany(u64),
    /// The planner rejected the input, for example because the replication factor is 0.
    #[error(transparent)]
    Plan(#[from] PlanError),
}

/// Returns all nodes as planner input, in ascending order of ID.
///
/// Nodes that are draining, or for which `should_evacuate` returns `true`, are marked for evacuation.
#[must_use]
pub fn nodes(metadata: &Metadata, should_evacuate: impl Fn(NodeId) -> bool) -> Vec<PlanNode> {
    let plan_nodes = metadata.nodes().map(|(id, record)| {
        let state = if record.is_draining || should_evacuate(id) {
            PlanNodeState::Leaves
        } else {
            match record.state {
                NodeState::Active => PlanNodeState::Takes,
                NodeState::Fenced | NodeState::ShuttingDown => PlanNodeState::Keeps,
            }
        };
        PlanNode { weight: record.weight, rack: record.rack.clone(), standing: state, ..PlanNode::new(id) }
    });
    plan_nodes.collect()
}

/// Returns all partitions as planner input.
///
/// A partition that is being reassigned is listed with its target replicas.
#[must_use]
pub fn placements(metadata: &Metadata) -> Vec<Placement> {
    let partition_count = metadata.partitions();
    let mut placements = Vec::with_capacity(partition_count);
    for (topic, topic_record) in metadata.topics() {
        for (number, partition) in (0..).zip(&topic_record.partitions) {
            placements.push(Placement {
                partition: PartitionId { topic, number },
                key: hash::key(&topic_record.spec.name, number),
                factor: topic_record.spec.replicas,
                replicas: partition.target_replicas().to_vec(),
            });
        }
    }
    placements
}

/// Plans a rebalance of all partitions over `nodes`.
///
/// The plan omits any change that would leave a partition with fewer replicas than the topic's minimum ISR size. It
/// also omits changes that would reduce the number of replicas to less than the replication factor, or that would put
/// more replicas into one rack than necessary (a *crowded* rack), unless the partition already has such a rack.
///
/// # Errors
///
/// Returns a [`PlanError`] if `nodes` is invalid, or if there are more than 2^32 - 1 replicas.
pub fn rebalance(metadata: &Metadata, nodes: &[PlanNode]) -> Result<Plan, PlanError> {
    let mut rebalance_plan = plan(nodes, &placements(metadata))?;
    let racks = Racks::of(metadata);
    rebalance_plan.changes.retain(|change| {
        let Some(topic) = metadata.topic(change.partition.topic) else { return false };
        let replication_factor = usize::from(topic.spec.replicas);
        let new_replica_count = change.to.len();
        let is_below_min_isr = new_replica_count < usize::from(topic.spec.min_in_sync);
        let shrinks_below_factor =
            new_replica_count < change.from.len() && new_replica_count < replication_factor;
        let worsens_rack_spread =
            racks.find_crowded_rack(&change.to).is_some() && racks.find_crowded_rack(&change.from).is_none();
        !is_below_min_isr && !shrinks_below_factor && !worsens_rack_spread
    });
    Ok(rebalance_plan)
}

/// Assigns replicas to `new_count` new partitions of a topic, starting at partition number `first_number`.
///
/// Returns the replicas of each new partition, the preferred leader first.
///
/// The topic may be new or existing. The replicas and the preferred leaders are spread over all active nodes that are not
/// draining, and less loaded nodes are preferred. If those nodes are too few and the cluster has feature level 7, a minority
/// of the replicas goes to the inactive nodes that were active most recently.
///
/// # Errors
///
/// Returns an [`AssignError`] if there are too few nodes or too many partitions, or if `replication_factor` is 0.
pub fn assign(
    metadata: &Metadata,
    topic_name: &str,
    (first_number, new_count): (u32, u32),
    replication_factor: u16,
) -> Result<Vec<Vec<NodeId>>, AssignError> {
    let existing_count = to_u64(metadata.partitions());
    let total_count = existing_count.saturating_add(u64::from(new_count));
    let exceeds_limit = usize::try_from(total_count).is_ok_and(|count| count > PARTITIONS_MAX);
    if exceeds_limit {
        return Err(AssignError::TooMany(total_count));
    }
    let mut recipients = recipient_nodes(metadata, replication_factor)?;
    for node in &mut recipients {
        // The existing replicas are not part of this plan, so they count as external load (`burden`).
        node.burden = to_u64(metadata.replica_count(node.id));
    }
    let mut leadership_counts = SortedMap::new();
    for (_, partition) in metadata.all_partitions() {
        let preferred_leader = partition.target_replicas()[0];
        *leadership_counts.entry(preferred_leader).or_default() += 1;
    }
    let placement_of = |number| Placement {
        // A new topic has no ID yet. Any ID will do, because only this topic is planned.
        partition: PartitionId { topic: TopicId::new(0), number },
        key: hash::key(topic_name, number),
        factor: replication_factor,
        replicas: Vec::new(),
    };
    let new_placements: Vec<Placement> =
        (first_number..first_number.saturating_add(new_count)).map(placement_of).collect();
    let changes = place_new_partitions(&recipients, &new_placements, &leadership_counts)?;
    Ok(changes.into_iter().map(|change| change.to).collect())
}

/// Returns the nodes that get the replicas of new partitions: the active ones, and inactive ones if those are too few.
fn recipient_nodes(metadata: &Metadata, replication_factor: u16) -> Result<Vec<PlanNode>, AssignError> {
    let evacuate_none = |_| false;
    let mut recipients = nodes(metadata, evacuate_none);
    recipients.retain(|node| node.standing != PlanNodeState::Leaves);
    let mut inactive_nodes: Vec<PlanNode> =
        recipients.extract_if(.., |node| node.standing == PlanNodeState::Keeps).collect();
    let missing_count = usize::from(replication_factor).saturating_sub(recipients.len());
    // Inactive nodes get the missing replicas, but at most a minority of each partition's replicas.
    if missing_count > inactive_nodes.len()
        || missing_count > metadata.inactive_replicas_max(replication_factor)
    {
        return Err(AssignError::TooFewNodes { replicas: replication_factor, nodes: recipients.len() });
    }
    // The nodes whose records changed last were active most recently, and are the most likely to return.
    let last_change_index = |node: &PlanNode| metadata.node(node.id).map(|record| record.changed);
    inactive_nodes.sort_by_key(|node| Reverse(last_change_index(node)));
    let recently_active_nodes = inactive_nodes.into_iter().take(missing_count);
    recipients.extend(recently_active_nodes.map(|node| PlanNode { standing: PlanNodeState::Takes, ..node }));
    Ok(recipients)
}
