//! Generates input for the planner, and checks its plans.

use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, PartitionId, TopicId};
use rivven_cluster::partition::hash;
use rivven_cluster::partition::planner::{Placement, Plan, PlanError, PlanNode, PlanNodeState, plan};
use rivven_cluster::rng::Stream;

/// Varies the input in ways that tapes do not: sparse node IDs, scarce capacity, and too many racks for the exact search.
pub(super) fn vary(draws: &mut Stream, nodes: &mut Vec<PlanNode>, placements: &mut [Placement]) {
    if draws.chance(1, 4) {
        let replicas = placements.iter_mut().flat_map(|placement| &mut placement.replicas);
        for id in replicas.chain(nodes.iter_mut().map(|node| &mut node.id)) {
            *id = NodeId::new(id.value() << 40).expect("not zero");
        }
    }
    if draws.chance(1, 3) {
        for node in nodes.iter_mut() {
            node.rack = Some(format!("rack{}", draws.below(3)));
            node.capacity = draws.chance(1, 2).then(|| u32::try_from(draws.below(12)).expect("small"));
        }
    }
    if placements.len() >= 20 && draws.chance(1, 16) {
        for id in (100..1100).filter_map(NodeId::new) {
            let rack = Some(format!("rack{id}"));
            nodes.push(PlanNode { rack, standing: PlanNodeState::Leaves, ..PlanNode::new(id) });
        }
    }
}

/// Adds one defect to valid input. The planner must name it.
pub(super) fn check_rejection(draws: &mut Stream, mut nodes: Vec<PlanNode>, mut placements: Vec<Placement>) {
    let expected = match draws.below(4) {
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
    assert_eq!(plan(&nodes, &placements), Err(expected));
}

/// Plans the placement of partitions on nodes.
///
/// The plan must be feasible, report its number of moves correctly, respect the lower bound on moves, and not depend on
/// the order of the arguments. If it satisfies all constraints, planning again after executing it must change nothing.
/// Returns the number of partitions that change.
pub(super) fn check(nodes: &[PlanNode], mut placements: Vec<Placement>) -> usize {
    let planned = plan(nodes, &placements).expect("the arguments do not contradict themselves");
    judge(&planned, nodes);
    let had: Vec<u32> = nodes.iter().map(|node| held(node.id, &placements)).collect();
    let reversed = |placements: &[Placement]| {
        let nodes: Vec<PlanNode> = nodes.iter().rev().cloned().collect();
        plan(&nodes, &placements.iter().rev().cloned().collect::<Vec<_>>())
    };
    assert_eq!(reversed(&placements), Ok(planned.clone()), "the order of the arguments matters");
    for change in &planned.changes {
        let found = placements.iter_mut().find(|placement| placement.partition == change.partition);
        let placement = found.expect("only what was asked for changes");
        assert_eq!(placement.replicas, change.from);
        placement.replicas.clone_from(&change.to);
    }
    for (node, had) in nodes.iter().zip(had) {
        let most = node.capacity.unwrap_or(u32::MAX);
        assert!(held(node.id, &placements) <= most.max(had), "{node:?} was given more than it takes");
    }
    let again = plan(nodes, &placements).expect("it was possible before");
    // If some constraints are unsatisfied, a second plan can in rare cases place one more replica.
    if planned.certificate.unsatisfied.is_empty() {
        assert_eq!(again.changes, [], "a plan for what is planned changes something");
        let stays = |id: &NodeId| nodes.iter().any(|it| it.id == *id && it.standing != PlanNodeState::Leaves);
        for placement in &placements {
            let is_placed = placement.replicas.len() == usize::from(placement.factor)
                && placement.replicas.iter().all(stays);
            assert!(is_placed, "a plan that satisfies all constraints leaves {placement:?}");
        }
    }
    planned.changes.len()
}

/// Returns the number of replicas on a node.
fn held(node: NodeId, placements: &[Placement]) -> u32 {
    let held = placements.iter().filter(|placement| placement.replicas.contains(&node));
    u32::try_from(held.count()).expect("few")
}

fn judge(planned: &Plan, nodes: &[PlanNode]) {
    let mut moves = 0;
    for change in &planned.changes {
        let unique: BTreeSet<NodeId> = change.to.iter().copied().collect();
        assert_eq!(unique.len(), change.to.len(), "two replicas on one node: {change:?}");
        for to in &change.to {
            let node = nodes.iter().find(|node| node.id == *to).expect("a node that is there");
            let is_new = !change.from.contains(to);
            let may_host = if is_new {
                node.standing == PlanNodeState::Takes
            } else {
                node.standing != PlanNodeState::Leaves
            };
            assert!(may_host, "{node:?} in {change:?}");
            moves += u64::from(is_new);
        }
    }
    let certificate = &planned.certificate;
    assert_eq!(certificate.moves, moves, "{planned:?}");
    assert!(certificate.moves >= certificate.moves_bound, "{certificate:?}");
}

pub(super) fn nodes(draws: &mut Stream) -> Vec<PlanNode> {
    let count = draws.between(1, 10);
    let racks = draws.between(1, 5);
    (1..=count).filter_map(NodeId::new).map(|id| node(draws, id, racks)).collect()
}

fn node(draws: &mut Stream, id: NodeId, racks: u64) -> PlanNode {
    let weight = if draws.chance(1, 4) { u32::try_from(draws.between(2, 100)).expect("small") } else { 1 };
    let standing = match draws.below(8) {
        0 => PlanNodeState::Leaves,
        1 => PlanNodeState::Keeps,
        _ => PlanNodeState::Takes,
    };
    let capacity = draws.chance(1, 8).then(|| u32::try_from(draws.below(10)).expect("small"));
    let burden = if draws.chance(1, 8) { draws.below(100) } else { 0 };
    let has_rack = racks > 1 && !draws.chance(1, 8);
    let rack = has_rack.then(|| format!("rack{}", draws.below(racks)));
    PlanNode { id, weight, rack, standing, capacity, burden }
}

/// Returns partitions whose replicas are anywhere: on removed nodes, twice on one node, or more than there should be.
pub(super) fn placements(draws: &mut Stream) -> Vec<Placement> {
    let mut all = Vec::new();
    for topic in 0..draws.between(1, 4) {
        let factor = u16::try_from(draws.between(1, 6)).expect("small");
        for number in 0..u32::try_from(draws.between(1, 20)).expect("small") {
            let replicas = if draws.chance(1, 3) { 0 } else { draws.below(6) };
            let replicas = (0..replicas).filter_map(|_| NodeId::new(draws.between(1, 12))).collect();
            let partition = PartitionId { topic: TopicId::new(topic), number };
            let key = hash::key(&format!("topic{topic}"), number);
            all.push(Placement { partition, key, factor, replicas });
        }
    }
    all
}
