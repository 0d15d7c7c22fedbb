//! Plans where not everything can be fulfilled. Found by the fuzz target `planner`, and by readers.

use core::assert_matches;

use super::*;
use crate::base::primitives::to_usize;

fn in_rack(name: &str, node: &mut PlanNode) {
    node.rack = Some(name.to_owned());
}

#[test]
fn unplaceable_replicas_are_excluded_from_move_bound() {
    // The nodes have room for four of twenty replicas.
    let full = nodes(2, |_, node| node.capacity = Some(2));
    let planned = settle(&full, &mut fresh(1, 10, 2));
    assert_eq!((planned.certificate.moves, planned.certificate.moves_bound), (4, 4));
    assert_eq!(planned.certificate.unsatisfied.len(), 8);
}

#[test]
fn restored_replica_is_not_a_move_and_keeps_its_position() {
    // Node 3 only keeps what it has, so that both replicas have to be in one rack, which the rule forbids.
    let two = nodes(3, |number, node| match number {
        3 => node.standing = PlanNodeState::Keeps,
        _ => in_rack("a", node),
    });
    for order in [[1, 2], [2, 1]] {
        let mut placements = fresh(1, 1, 2);
        placements[0].replicas = order.map(id).to_vec();
        let planned = settle(&two, &mut placements);
        assert_eq!((planned.certificate.moves, planned.certificate.moves_bound), (0, 0));
        assert_matches!(planned.certificate.unsatisfied[..], [Unsatisfied::Rack { .. }]);
    }
}

#[test]
fn capacity_is_not_exceeded_to_satisfy_other_constraints() {
    // Two in rack a break the rule, and node 4 has no room to mend that.
    let full = nodes(4, |number, node| match number {
        1 | 2 => in_rack("a", node),
        3 => node.standing = PlanNodeState::Keeps,
        _ => node.capacity = Some(0),
    });
    let mut placements = fresh(1, 2, 3);
    settle(&full, &mut placements);
    assert_eq!(replicas(&placements), [(1, 2), (2, 2)]);
}

#[test]
fn replicas_move_to_make_room_even_if_constraint_is_violated() {
    let tight = nodes(5, |number, node| match number {
        1 | 2 => in_rack("a", node),
        3 => {
            in_rack("a", node);
            node.capacity = Some(2);
        }
        4 => node.capacity = Some(3),
        _ => node.standing = PlanNodeState::Keeps,
    });
    settle(&tight, &mut fresh(1, 4, 3));
}

#[test]
fn scarce_capacity_goes_to_replica_that_violates_no_constraint() {
    // Node 1 is full. Node 2 has one place left: for partition 0 it would be a second one in rack a, for 1 it is not.
    let scarce = nodes(6, |number, node| {
        let racks = ["a", "a", "b", "c", "d", "e"];
        in_rack(racks[to_usize(number - 1)], node);
        match number {
            1 => {
                node.weight = 1000;
                node.capacity = Some(1);
            }
            2 => node.capacity = Some(2),
            6 => node.standing = PlanNodeState::Keeps,
            _ => node.weight = 1000,
        }
    });
    let current: [(u16, &[u64]); 5] =
        [(5, &[1, 3, 4, 5]), (4, &[3, 4, 5]), (4, &[2, 3, 4, 5]), (2, &[4, 5]), (2, &[4, 5])];
    let mut placements = fresh(1, 5, 1);
    for (placement, (factor, replicas)) in placements.iter_mut().zip(current) {
        placement.factor = factor;
        placement.replicas = replicas.iter().copied().map(id).collect();
    }
    let planned = settle(&scarce, &mut placements);
    assert!(placements[1].replicas.contains(&id(2)), "{placements:?}");
    let breaks = |it: &Unsatisfied| matches!(it, Unsatisfied::Rack { .. });
    assert!(!planned.certificate.unsatisfied.iter().any(breaks), "{planned:?}");
}

#[test]
fn surplus_replica_is_dropped_from_overfull_rack_before_unavailable_node() {
    let three = nodes(3, |number, node| {
        in_rack(if number == 3 { "b" } else { "a" }, node);
        node.standing = if number == 3 { PlanNodeState::Keeps } else { PlanNodeState::Takes };
    });
    let mut placements = fresh(1, 1, 2);
    placements[0].replicas = [1, 2, 3].map(id).to_vec();
    let planned = settle(&three, &mut placements);
    assert!(placements[0].replicas.contains(&id(3)));
    assert_eq!((planned.certificate.moves, planned.certificate.unsatisfied), (0, Vec::new()));
}
