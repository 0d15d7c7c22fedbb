//! Compares the hash ring and rendezvous hashing with a model that sorts all nodes for each key.

use std::collections::BTreeSet;

use rivven_cluster::partition::{HashRing, Moved, RackPolicy, Rendezvous, RingError, RingNode, hash};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;

/// Number of membership changes in one run.
const CHANGES: usize = 16;
/// Maximum number of points of one node on a ring.
const POINTS_MAX: u32 = 1 << 20;

/// A ring, a rendezvous set, and the nodes that both should have.
#[derive(Clone)]
struct Members {
    /// Number of points on the ring for each unit of a node's weight.
    points: u32,
    nodes: SortedMap<String, RingNode>,
    ring: HashRing,
    rendezvous: Rendezvous,
}

/// Changes the membership, and looks up keys after each change. Returns how many of them changed their owner.
pub(super) fn run(rng: &mut Stream, narrates: bool) -> u64 {
    let points = 1 << rng.below(4);
    let mut members = Members {
        points,
        nodes: SortedMap::new(),
        ring: HashRing::new(points),
        rendezvous: Rendezvous::new(),
    };
    let mut moves = 0;
    for _ in 0..CHANGES {
        let before = members.clone();
        members.change(rng);
        if narrates {
            println!("look up keys on {:?}", Vec::from_iter(members.nodes.values()));
        }
        members.check_equality(rng, &before);
        let keys: Vec<u64> = (0..rng.below(12)).map(|_| random_key(rng)).collect();
        let ranges = members.ring.diff(&before.ring);
        for &key in &keys {
            let count = usize::try_from(rng.below(8)).expect("small");
            members.check_ring(key, count);
            members.check_rendezvous(key, count, &before);
            let from = before.ring.owner(key);
            let to = members.ring.owner(key);
            let covering = ranges.iter().filter(|range| covers(range, hash::place(key)));
            let reported = covering.map(|range| (range.from.as_deref(), range.to.as_deref()));
            let expected = if from == to { None } else { Some((from, to)) };
            assert!(reported.eq(expected), "{ranges:?} is wrong for key {key}");
            if from != to {
                moves += 1;
            }
        }
        members.check_bounded(&keys, rng.below(500));
    }
    moves
}

impl Members {
    fn change(&mut self, rng: &mut Stream) {
        if rng.chance(1, 500) {
            // Together, these nodes have more points than a ring can hold.
            let weight = POINTS_MAX / self.points;
            let flood =
                (0..=u32::MAX / POINTS_MAX).map(|id| RingNode { id: id.to_string(), weight, rack: None });
            assert_eq!(self.ring.add_nodes(flood), Err(RingError::Full));
        }
        if rng.chance(1, 3) {
            let id = random_id(rng);
            let was_member = self.nodes.remove(&id).is_some();
            let expected = if was_member { Ok(()) } else { Err(RingError::Unknown(id.clone())) };
            assert_eq!(self.ring.remove_node(&id), expected);
            assert_eq!(self.rendezvous.remove_node(&id), expected);
            return;
        }
        let batch: Vec<RingNode> = (0..rng.between(1, 3)).map(|_| random_node(rng)).collect();
        let mut nodes = self.nodes.clone();
        let mut rendezvous = self.rendezvous.clone();
        let expected = batch.iter().try_for_each(|node| {
            let is_valid = node.weight > 0 && !nodes.contains_key(&node.id);
            if is_valid {
                nodes.insert(node.id.clone(), node.clone());
            }
            let result = rendezvous.add(node.clone());
            assert_eq!(result.is_ok(), is_valid, "adding {node:?}: {result:?}");
            result
        });
        assert_eq!(self.ring.add_nodes(batch), expected);
        if expected.is_ok() {
            self.nodes = nodes;
            self.rendezvous = rendezvous;
        }
    }

    /// Rings are equal if they have the same nodes and number of points, regardless of their histories.
    fn check_equality(&self, rng: &mut Stream, before: &Members) {
        let points = self.points << rng.below(2);
        let mut rebuilt = HashRing::new(points);
        assert_eq!(rebuilt.add_nodes(before.nodes.values().cloned()), Ok(()));
        assert_eq!(self.ring == rebuilt, points == self.points && self.nodes == before.nodes);
    }

    fn check_ring(&self, key: u64, count: usize) {
        let mut order: Vec<&str> = self.nodes.keys().map(String::as_str).collect();
        // The nodes are ordered by the clockwise distance from the key to their nearest point.
        order.sort_by_cached_key(|id| {
            let node_hash = hash::node(id);
            let point_numbers = 0..self.points * self.nodes[*id].weight;
            point_numbers.map(|number| hash::point(node_hash, number).wrapping_sub(hash::place(key))).min()
        });
        assert_eq!(self.ring.owner(key), order.first().copied(), "owner of key {key}");
        for policy in [RackPolicy::Ignore, RackPolicy::Spread] {
            assert_eq!(self.ring.replicas(key, count, policy), self.choose(&order, count, policy));
        }
    }

    /// A node never ranks behind one with a lower score and no more weight, and other nodes do not affect their order.
    fn check_rendezvous(&self, key: u64, count: usize, before: &Members) {
        let mut order = self.rendezvous.replicas(key, usize::MAX, RackPolicy::Ignore);
        assert_eq!(order.len(), self.nodes.len());
        assert_eq!(self.rendezvous.owner(key), order.first().copied(), "owner of key {key}");
        let score = |id: &str| hash::score(key, hash::node(id));
        let is_ranked =
            order.is_sorted_by(|a, b| score(a) >= score(b) || self.nodes[*a].weight > self.nodes[*b].weight);
        assert!(is_ranked, "{order:?} is not ranked by the scores for key {key}");
        for policy in [RackPolicy::Ignore, RackPolicy::Spread] {
            assert_eq!(self.rendezvous.replicas(key, count, policy), self.choose(&order, count, policy));
        }
        let mut earlier = before.rendezvous.replicas(key, usize::MAX, RackPolicy::Ignore);
        earlier.retain(|id| self.nodes.contains_key(*id));
        order.retain(|id| before.nodes.contains_key(*id));
        assert_eq!(order, earlier, "a membership change reordered other nodes");
    }

    /// Returns the replicas of a key that prefers the nodes in this order.
    fn choose<'a>(&self, order: &[&'a str], count: usize, policy: RackPolicy) -> Vec<&'a str> {
        let mut used_racks = BTreeSet::new();
        let mut preferred = Vec::new();
        let mut fallbacks = Vec::new();
        for &id in order {
            let repeats_rack = match &self.nodes[id].rack {
                Some(rack) => !used_racks.insert(rack),
                None => false,
            };
            if repeats_rack && policy != RackPolicy::Ignore {
                fallbacks.push(id);
            } else {
                preferred.push(id);
            }
        }
        preferred.into_iter().chain(fallbacks).take(count).collect()
    }

    /// No node exceeds its bound, and a key passes only nodes that have reached theirs.
    fn check_bounded(&self, keys: &[u64], permille: u64) {
        let result = self.ring.assign_bounded(keys, permille);
        assert_eq!(result.is_err(), self.nodes.is_empty() && !keys.is_empty(), "{result:?}");
        let Ok(owners) = result else { return };
        assert_eq!(owners.len(), keys.len());
        let weights: u64 = self.nodes.values().map(|node| u64::from(node.weight)).sum();
        let allowed = u64::try_from(keys.len()).expect("few") * (1000 + permille);
        let bound = |id: &str| (allowed * u64::from(self.nodes[id].weight)).div_ceil(weights * 1000);
        let load =
            |id: &str| u64::try_from(owners.iter().filter(|owner| **owner == id).count()).expect("few");
        for (key, owner) in keys.iter().zip(&owners) {
            assert!(load(owner) <= bound(owner), "{owner} exceeds its bound");
            let order = self.ring.replicas(*key, usize::MAX, RackPolicy::Ignore);
            for passed in order.iter().take_while(|id| *id != owner) {
                assert_eq!(load(passed), bound(passed), "key {key} passed {passed}");
            }
        }
    }
}

/// Returns whether a range of the ring, which may wrap around, contains a position.
fn covers(range: &Moved, place: u64) -> bool {
    place.wrapping_sub(range.first) <= range.last.wrapping_sub(range.first)
}

fn random_node(rng: &mut Stream) -> RingNode {
    let rack = rng.chance(3, 4).then(|| format!("rack{}", rng.below(3)));
    RingNode { id: random_id(rng), weight: u32::try_from(rng.below(6)).expect("small"), rack }
}

/// Returns an ID whose length is near the limit for hashing without an allocation.
fn random_id(rng: &mut Stream) -> String {
    "n".repeat(usize::try_from(rng.between(50, 60)).expect("small"))
}

/// Returns a key that is often on or next to a point of a node.
fn random_key(rng: &mut Stream) -> u64 {
    if rng.chance(1, 2) {
        return rng.draw();
    }
    let place = hash::point(hash::node(&random_id(rng)), 0).wrapping_add(rng.below(3)).wrapping_sub(1);
    // This inverts the finalizer of MurmurHash3.
    let mut key = place ^ (place >> 33);
    for inverse in [0x9CB4_B2F8_1293_37DB, 0x4F74_430C_22A5_4005] {
        key = key.wrapping_mul(inverse);
        key ^= key >> 33;
    }
    assert_eq!(hash::place(key), place, "the hash has changed");
    key
}
