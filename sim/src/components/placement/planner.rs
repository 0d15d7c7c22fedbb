//! Generates input for the planner, and checks its plans.
//!
//! A node's `standing` says whether it `Takes` new replicas, only `Keeps` its current ones, or `Leaves` and loses all.
//! A placement's `factor` is its replication factor. A plan's `certificate` reports its moves and its unsatisfied constraints.

use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, PartitionId, TopicId};
use rivven_cluster::partition::hash;
use rivven_cluster::partition::planner::{self, Placement, Plan, PlanError, PlanNode, PlanNodeState};
use rivven_cluster::rng::Stream;

/// Varies the input in ways that fuzzing does not: sparse node IDs, scarce capacity, and very many racks.
pub(super) fn vary_input(rng: &mut Stream, nodes: &mut Vec<PlanNode>, placements: &mut [Placement]) {
    if rng.chance(1, 4) {
        // Spread the IDs far apart, keeping their order.
        let replicas = placements.iter_mut().flat_map(|placement| &mut placement.replicas);
        for id in replicas.chain(nodes.iter_mut().map(|node| &mut node.id)) {
            *id = NodeId::new(id.value() << 40).expect("not zero");
        }
    }
    if rng.chance(1, 3) {
        for node in nodes.iter_mut() {
            node.rack = Some(format!("rack{}", rng.below(3)));
            node.capacity = rng.chance(1, 2).then(|| u32::try_from(rng.below(12)).expect("small"));
        }
    }
    // A thousand leaving nodes, each in a rack of its own, make the problem so large that the planner skips its
    // search for the fewest moves.
    if placements.len() >= 20 && rng.chance(1, 16) {
        for id in (100..1100).filter_map(NodeId::new) {
            let rack = Some(format!("rack{id}"));
            nodes.push(PlanNode { rack, standing: PlanNodeState::Leaves, ..PlanNode::new(id) });
        }
    }
}

/// Adds one defect to valid input. The planner must reject the input with the matching error.
pub(super) fn check_rejection(rng: &mut Stream, mut nodes: Vec<PlanNode>, mut placements: Vec<Placement>) {
    let expected_error = match rng.below(4) {
        0 => {
            nodes.push(PlanNode::new(nodes[0].id));
            PlanError::NodeTwice(nodes[0].id)
        }
        1 => {
            nodes[0].weight = 0;
            PlanError::Weightless(nodes[0].id)
        }
        2 => {
            placements.push(placements[0].clone());
            PlanError::PartitionTwice(placements[0].partition)
        }
        _ => {
            placements[0].factor = 0;
            PlanError::Factorless(placements[0].partition)
        }
    };
    assert_eq!(planner::plan(&nodes, &placements), Err(expected_error));
}

/// Plans the placement of partitions on nodes.
///
/// The plan must be feasible, report its number of moves correctly, respect the lower bound on moves, and not depend on
/// the order of the arguments. If it satisfies all constraints, planning again after executing it must change nothing.
/// Returns the number of partitions that change.
pub(super) fn check_plan(nodes: &[PlanNode], mut placements: Vec<Placement>) -> usize {
    let first_plan = planner::plan(nodes, &placements).expect("the arguments do not contradict themselves");
    check_feasible(&first_plan, nodes);
    let original_placements = placements.clone();
    let reversed_nodes: Vec<PlanNode> = nodes.iter().rev().cloned().collect();
    let reversed_placements: Vec<Placement> = placements.iter().rev().cloned().collect();
    assert_eq!(
        planner::plan(&reversed_nodes, &reversed_placements),
        Ok(first_plan.clone()),
        "the order of the arguments matters"
    );
    for change in &first_plan.changes {
        let placement = placements
            .iter_mut()
            .find(|placement| placement.partition == change.partition)
            .expect("only what was asked for changes");
        assert_eq!(placement.replicas, change.from);
        placement.replicas.clone_from(&change.to);
    }
    for node in nodes {
        let Some(capacity) = node.capacity else { continue };
        // A node that is above its capacity may stay there, but must not gain replicas.
        let count_before = count_replicas_on(node.id, &original_placements);
        let count_after = count_replicas_on(node.id, &placements);
        assert!(
            count_after <= capacity || count_after <= count_before,
            "{node:?} was given more than it takes"
        );
    }
    let second_plan = planner::plan(nodes, &placements).expect("it was possible before");
    // If some constraints are unsatisfied, a second plan can in rare cases place one more replica.
    if first_plan.certificate.unsatisfied.is_empty() {
        assert_eq!(second_plan.changes, [], "a plan for what is planned changes something");
        let may_keep_replicas =
            |id: &NodeId| nodes.iter().any(|node| node.id == *id && node.standing != PlanNodeState::Leaves);
        for placement in &placements {
            let is_placed = placement.replicas.len() == usize::from(placement.factor)
                && placement.replicas.iter().all(may_keep_replicas);
            assert!(is_placed, "a plan that satisfies all constraints leaves {placement:?}");
        }
    }
    first_plan.changes.len()
}

/// Returns the number of replicas on a node.
fn count_replicas_on(node: NodeId, placements: &[Placement]) -> u32 {
    let hosted_placements = placements.iter().filter(|placement| placement.replicas.contains(&node));
    u32::try_from(hosted_placements.count()).expect("few")
}

/// Checks that each change uses distinct nodes that may host the replicas, and that the plan counts its moves correctly.
fn check_feasible(plan: &Plan, nodes: &[PlanNode]) {
    let mut move_count = 0;
    for change in &plan.changes {
        let distinct_nodes: BTreeSet<NodeId> = change.to.iter().copied().collect();
        assert_eq!(distinct_nodes.len(), change.to.len(), "two replicas on one node: {change:?}");
        for target in &change.to {
            let node = nodes.iter().find(|node| node.id == *target).expect("a node that is there");
            let is_new = !change.from.contains(target);
            let may_host = if is_new {
                node.standing == PlanNodeState::Takes
            } else {
                node.standing != PlanNodeState::Leaves
            };
            assert!(may_host, "{node:?} in {change:?}");
            if is_new {
                move_count += 1;
            }
        }
    }
    // `moves_bound` is a lower bound on the moves.
    let certificate = &plan.certificate;
    assert_eq!(certificate.moves, move_count, "{plan:?}");
    assert!(certificate.moves >= certificate.moves_bound, "{certificate:?}");
}

pub(super) fn random_nodes(rng: &mut Stream) -> Vec<PlanNode> {
    let node_count = rng.between(1, 10);
    let rack_count = rng.between(1, 5);
    (1..=node_count).filter_map(NodeId::new).map(|id| random_node(rng, id, rack_count)).collect()
}

fn random_node(rng: &mut Stream, id: NodeId, rack_count: u64) -> PlanNode {
    let weight = if rng.chance(1, 4) { u32::try_from(rng.between(2, 100)).expect("small") } else { 1 };
    let state = match rng.below(8) {
        0 => PlanNodeState::Leaves,
        1 => PlanNodeState::Keeps,
        _ => PlanNodeState::Takes,
    };
    let capacity = rng.chance(1, 8).then(|| u32::try_from(rng.below(10)).expect("small"));
    // The number of replicas on the node that are not part of the plan.
    let external_load = if rng.chance(1, 8) { rng.below(100) } else { 0 };
    let has_rack = rack_count > 1 && !rng.chance(1, 8);
    let rack = has_rack.then(|| format!("rack{}", rng.below(rack_count)));
    PlanNode { id, weight, rack, standing: state, capacity, burden: external_load }
}

/// Returns partitions whose replicas are anywhere: on removed nodes, twice on one node, or more than there should be.
pub(super) fn random_placements(rng: &mut Stream) -> Vec<Placement> {
    let mut placements = Vec::new();
    for topic in 0..rng.between(1, 4) {
        let replication_factor = u16::try_from(rng.between(1, 6)).expect("small");
        for number in 0..u32::try_from(rng.between(1, 20)).expect("small") {
            let is_new_partition = rng.chance(1, 3);
            let replica_count = if is_new_partition { 0 } else { rng.below(6) };
            // `random_nodes` draws the IDs 1 to 9 at most, so higher ones stand for removed nodes.
            let replicas =
                (0..replica_count).map(|_| NodeId::new(rng.between(1, 12)).expect("not zero")).collect();
            let partition = PartitionId { topic: TopicId::new(topic), number };
            let tie_breaker = hash::key(&format!("topic{topic}"), number);
            placements.push(Placement { partition, key: tie_breaker, factor: replication_factor, replicas });
        }
    }
    placements
}
