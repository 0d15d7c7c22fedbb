//! What a ring promises: minimal moves, whatever the order; and every small case.

use core::assert_matches;

use super::*;
use crate::base::primitives::to_usize;

fn ring(ids: &[&str]) -> HashRing {
    let mut ring = HashRing::new(128);
    ring.add_nodes(ids.iter().map(|id| RingNode::new(id))).unwrap();
    ring
}

fn keys(count: u32) -> Vec<u64> {
    (0..count).map(|partition| hash::key("topic", partition)).collect()
}

fn racked(id: &str, rack: &str) -> RingNode {
    RingNode { rack: Some(rack.to_owned()), ..RingNode::new(id) }
}

#[test]
fn empty_single_node_and_equal_node_rings() {
    let empty = HashRing::new(128);
    assert_eq!(empty.get_partition_owner("t", 0), Err(RingError::Empty));
    assert_eq!(empty.replicas(7, 3, RackPolicy::Spread), Vec::<&str>::new());
    assert_eq!(empty.assign_bounded(&[], 0), Ok(Vec::new()));
    assert_eq!(empty.assign_bounded(&[1], 0), Err(RingError::Empty));
    let one = ring(&["a"]);
    assert_eq!(one.get_partition_owner("t", 0), Ok("a"));
    assert_eq!(one.replicas(7, 3, RackPolicy::Spread), ["a"]);
    // Without points there would be no ring: one is the least.
    let mut smallest = HashRing::new(0);
    smallest.add_node("a").unwrap();
    assert_eq!(smallest.owner(1), Some("a"));
}

#[test]
fn invalid_operation_is_rejected_and_leaves_ring_unchanged() {
    let mut ring = ring(&["a", "b"]);
    let before = ring.clone();
    let weightless = RingNode { weight: 0, ..RingNode::new("c") };
    let heavy = RingNode { weight: u32::MAX, ..RingNode::new("c") };
    assert_eq!(ring.add_node("a"), Err(RingError::Known("a".to_owned())));
    assert_eq!(ring.add_nodes(["c", "c"].map(RingNode::new)), Err(RingError::Known("c".to_owned())));
    assert_eq!(ring.add_nodes([RingNode::new("d"), weightless]), Err(RingError::Weightless("c".to_owned())));
    assert_matches!(ring.add_nodes([heavy]), Err(RingError::TooManyPoints { .. }));
    assert_eq!(ring.remove_node("c"), Err(RingError::Unknown("c".to_owned())));
    assert_eq!(ring, before);
}

#[test]
fn ring_is_independent_of_insertion_order() {
    let forth = ring(&["a", "b", "c", "d"]);
    let mut back = HashRing::new(128);
    for id in ["d", "b", "x", "a", "c"] {
        back.add_node(id).unwrap();
    }
    assert_ne!(forth, back);
    back.remove_node("x").unwrap();
    assert_eq!(forth, back);
    for key in keys(2000) {
        assert_eq!(forth.owner(key), back.owner(key));
        let replicas = |ring: &HashRing| -> Vec<String> {
            ring.replicas(key, 3, RackPolicy::Ignore).into_iter().map(str::to_owned).collect()
        };
        assert_eq!(replicas(&forth), replicas(&back));
    }
}

#[test]
fn removing_added_node_restores_previous_owners() {
    let before = ring(&["a", "b", "c"]);
    let mut after = before.clone();
    after.add_node("d").unwrap();
    let mut moved = 0;
    for key in keys(10_000) {
        if after.owner(key) == Some("d") {
            moved += 1;
        } else {
            assert_eq!(after.owner(key), before.owner(key), "only the newcomer takes");
        }
    }
    assert!((2000..3000).contains(&moved), "about a quarter: {moved}");
    after.remove_node("d").unwrap();
    assert!(keys(10_000).into_iter().all(|key| after.owner(key) == before.owner(key)));
    assert_eq!(after.diff(&before), []);
}

#[test]
fn diff_contains_exactly_the_moved_keys() {
    let before = ring(&["a", "b", "c"]);
    let mut after = before.clone();
    after.remove_node("b").unwrap();
    after.add_node("e").unwrap();
    let moved = after.diff(&before);
    let lies_in =
        |part: &Moved, place: u64| place.wrapping_sub(part.first) <= part.last.wrapping_sub(part.first);
    for key in keys(10_000) {
        let found: Vec<&Moved> = moved.iter().filter(|part| lies_in(part, hash::place(key))).collect();
        if before.owner(key) == after.owner(key) {
            assert!(found.is_empty());
        } else {
            assert_eq!(found.len(), 1);
            assert_eq!(
                (found[0].from.as_deref(), found[0].to.as_deref()),
                (before.owner(key), after.owner(key))
            );
        }
    }
    let none = HashRing::new(128);
    assert!(before.diff(&none).iter().all(|part| part.from.is_none() && part.to.is_some()));
    assert!(none.diff(&before).iter().all(|part| part.to.is_none()));
    assert_eq!(none.diff(&none), []);
}

#[test]
fn replicas_use_distinct_nodes_and_racks_while_available() {
    let mut ring = HashRing::new(16);
    ring.add_nodes([
        racked("a", "1"),
        racked("b", "1"),
        racked("c", "2"),
        racked("d", "2"),
        racked("e", "2"),
    ])
    .unwrap();
    let rack = |id: &str| if ["a", "b"].contains(&id) { 1 } else { 2 };
    for key in keys(500) {
        let two = ring.replicas(key, 2, RackPolicy::Spread);
        assert_ne!(rack(two[0]), rack(two[1]));
        assert_eq!(two[0], ring.owner(key).unwrap());
        // More copies than racks: each rack has one, the rest follows the ring.
        let all: BTreeSet<&str> = ring.replicas(key, 5, RackPolicy::Spread).into_iter().collect();
        assert_eq!(all.len(), 5);
        let three: BTreeSet<&str> = ring.replicas(key, 3, RackPolicy::Ignore).into_iter().collect();
        assert_eq!(three.len(), 3);
    }
}

#[test]
fn rings_differ_by_points_weights_and_racks() {
    let of = |points, node| {
        let mut ring = HashRing::new(points);
        ring.add_nodes([node]).unwrap();
        ring
    };
    let plain = of(8, RingNode::new("a"));
    assert_ne!(plain, of(9, RingNode::new("a")));
    assert_ne!(plain, of(8, RingNode { weight: 2, ..RingNode::new("a") }));
    assert_ne!(plain, of(8, racked("a", "1")));
}

/// Compares `replicas` with its definition: all nodes in ring order, the first of each rack before the others.
#[test]
fn replicas_match_a_walk_around_the_whole_ring() {
    for racks in ["aaaaaaaa", "abababab", "aaaaaaab", "aab-b-cc", "--------", "caaaaaab"] {
        let node = |(number, rack): (usize, char)| RingNode {
            rack: (rack != '-').then(|| rack.to_string()),
            ..RingNode::new(&number.to_string())
        };
        let mut ring = HashRing::new(8);
        ring.add_nodes(racks.chars().enumerate().map(node)).unwrap();
        ring.remove_node("0").unwrap();
        for key in keys(50) {
            let (before, after) = ring.points.split_at(ring.next_point_index(hash::place(key)));
            let mut seen = BTreeSet::new();
            let numbers = after
                .iter()
                .chain(before)
                .map(|point| point.node_index)
                .filter(|number| seen.insert(*number));
            let nodes = numbers.map(|number| ring.nodes[to_usize(number)].as_ref().unwrap());
            let mut taken = BTreeSet::new();
            let (first, rest): (Vec<&RingNode>, Vec<&RingNode>) =
                nodes.partition(|node| node.rack.clone().is_none_or(|rack| taken.insert(rack)));
            let all: Vec<&str> = first.iter().chain(&rest).map(|node| node.id.as_str()).collect();
            for count in 0..9 {
                assert_eq!(ring.replicas(key, count, RackPolicy::Spread), all[..count.min(7)], "{racks}");
            }
        }
    }
}

#[test]
fn share_is_proportional_to_weight() {
    let mut ring = HashRing::new(1000);
    ring.add_nodes([RingNode::new("a"), RingNode { weight: 3, ..RingNode::new("b") }]).unwrap();
    let count = keys(20_000).into_iter().filter(|key| ring.owner(*key) == Some("b")).count();
    assert!((14_000..16_000).contains(&count), "{count} of 20000");
}

#[test]
fn bounded_assignment_respects_bound_and_ignores_key_order() {
    let ring = ring(&["a", "b", "c", "d", "e", "f", "g"]);
    let keys = keys(1001);
    let owners = ring.assign_bounded(&keys, 50).unwrap();
    let mut counts: SortedMap<&str, u64> = SortedMap::new();
    for owner in owners.iter() {
        *counts.entry(owner).or_default() += 1;
    }
    // 1001 / 7 = 143, and a twentieth.
    assert!(counts.values().all(|count| *count <= 151), "{counts:?}");
    let stay = keys.iter().zip(&owners).filter(|(key, owner)| ring.owner(**key) == Some(**owner)).count();
    assert!(stay > 800, "most stay where the ring says: {stay}");

    let backwards: Vec<u64> = keys.iter().rev().copied().collect();
    let mut again = ring.assign_bounded(&backwards, 50).unwrap();
    again.reverse();
    assert_eq!(again, owners);

    // Without slack it is the exact share, rounded up.
    let exact = ring.assign_bounded(&keys, 0).unwrap();
    for id in ["a", "b", "c", "d", "e", "f", "g"] {
        assert_eq!(exact.iter().filter(|owner| **owner == id).count(), 143);
    }
}

#[test]
fn every_position_has_an_owner() {
    let mut ring = HashRing::new(1);
    ring.add_nodes(["a", "b", "c"].map(RingNode::new)).unwrap();
    let mut points = ring.points.clone();
    points.sort_unstable_by_key(|point| point.position);
    for point in &points {
        assert_eq!(ring.owner_at(point.position), ring.id_of(point.node_index), "a point owns its own place");
    }
    let first = ring.id_of(points[0].node_index);
    assert_eq!(ring.owner_at(points[2].position.wrapping_add(1)), first, "round the top");
    assert_eq!(ring.owner_at(0), first);
    assert_eq!(ring.owner_at(u64::MAX), first);
}

#[test]
fn position_belongs_to_first_point_at_or_after_it() {
    let ring = ring(&["a", "b", "c", "d"]);
    for (index, point) in ring.points.iter().enumerate() {
        let next_index = if index + 1 == ring.points.len() { 0 } else { index + 1 };
        assert_eq!(ring.next_point_index(point.position), index);
        assert_eq!(ring.next_point_index(point.position.wrapping_sub(1)), index);
        assert_eq!(ring.next_point_index(point.position.wrapping_add(1)), next_index);
    }
}
