//! Compares the hash ring and rendezvous hashing with a model that sorts all nodes for each key.

use std::collections::BTreeSet;

use rivven_cluster::partition::{HashRing, Moved, RackPolicy, Rendezvous, RingError, RingNode, hash};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;

use crate::kit::runtime::choice::pick;

/// Number of membership changes in one run.
const CHANGE_COUNT: usize = 16;
/// Maximum number of points (virtual nodes) of one node on a ring.
const NODE_POINTS_MAX: u32 = 1 << 20;
/// A number of replicas with which a lookup ranks all nodes.
const ALL_NODES: usize = usize::MAX;

/// A ring, a rendezvous set, and the nodes that both should have.
#[derive(Clone)]
struct Fixture {
    /// Number of points on the ring for each unit of a node's weight.
    points_per_weight: u32,
    nodes: SortedMap<String, RingNode>,
    ring: HashRing,
    rendezvous: Rendezvous,
}

/// Changes the membership, and looks up keys after each change. Returns how many keys changed their owner.
pub(super) fn run(rng: &mut Stream, verbose: bool) -> u64 {
    let points_per_weight = *pick(rng, &[1, 2, 4, 8]);
    let mut fixture = Fixture {
        points_per_weight,
        nodes: SortedMap::new(),
        ring: HashRing::new(points_per_weight),
        rendezvous: Rendezvous::new(),
    };
    let mut moved_key_count = 0;
    for _ in 0..CHANGE_COUNT {
        let previous = fixture.clone();
        fixture.change_membership(rng);
        if verbose {
            println!("look up keys on {:?}", Vec::from_iter(fixture.nodes.values()));
        }
        fixture.check_equality(rng, &previous);
        let key_count = rng.below(12);
        let keys: Vec<u64> = (0..key_count).map(|_| random_key(rng)).collect();
        let moved_ranges = fixture.ring.diff(&previous.ring);
        for &key in &keys {
            let replica_count = to_usize(rng.below(8));
            fixture.check_ring(key, replica_count);
            fixture.check_rendezvous(key, replica_count, &previous);
            let old_owner = previous.ring.owner(key);
            let new_owner = fixture.ring.owner(key);
            let key_position = hash::place(key);
            // The key lies in exactly one of the moved ranges if its owner has changed, and otherwise in none.
            let reported_moves: Vec<_> = moved_ranges
                .iter()
                .filter(|range| covers(range, key_position))
                .map(|range| (range.from.as_deref(), range.to.as_deref()))
                .collect();
            let has_moved = old_owner != new_owner;
            let expected_moves = if has_moved { vec![(old_owner, new_owner)] } else { Vec::new() };
            assert_eq!(reported_moves, expected_moves, "{moved_ranges:?} is wrong for key {key}");
            if has_moved {
                moved_key_count += 1;
            }
        }
        let slack_permille = rng.below(500);
        fixture.check_bounded_loads(&keys, slack_permille);
    }
    moved_key_count
}

impl Fixture {
    fn change_membership(&mut self, rng: &mut Stream) {
        if rng.chance(1, 500) {
            // Together, these nodes have more than the `u32::MAX` points that a ring can hold.
            let weight = NODE_POINTS_MAX / self.points_per_weight;
            let heavy_nodes = (0..=u32::MAX / NODE_POINTS_MAX).map(|id| RingNode {
                id: id.to_string(),
                weight,
                rack: None,
            });
            assert_eq!(self.ring.add_nodes(heavy_nodes), Err(RingError::Full));
        }
        if rng.chance(1, 3) {
            let id = random_id(rng);
            let was_member = self.nodes.remove(&id).is_some();
            let expected = if was_member { Ok(()) } else { Err(RingError::Unknown(id.clone())) };
            assert_eq!(self.ring.remove_node(&id), expected);
            assert_eq!(self.rendezvous.remove_node(&id), expected);
            return;
        }
        let new_nodes: Vec<RingNode> = (0..rng.between(1, 3)).map(|_| random_node(rng)).collect();
        let mut nodes_copy = self.nodes.clone();
        let mut rendezvous_copy = self.rendezvous.clone();
        // The ring adds all nodes or none. Adding them to the copies one by one finds the error that it must return.
        let mut expected = Ok(());
        for node in &new_nodes {
            let is_valid = node.weight > 0 && !nodes_copy.contains_key(&node.id);
            let result = rendezvous_copy.add(node.clone());
            assert_eq!(result.is_ok(), is_valid, "adding {node:?}: {result:?}");
            if !is_valid {
                expected = result;
                break;
            }
            nodes_copy.insert(node.id.clone(), node.clone());
        }
        assert_eq!(self.ring.add_nodes(new_nodes), expected);
        if expected.is_ok() {
            self.nodes = nodes_copy;
            self.rendezvous = rendezvous_copy;
        }
    }

    /// Rings are equal if they have the same nodes and number of points, regardless of their histories.
    fn check_equality(&self, rng: &mut Stream, previous: &Fixture) {
        let rebuilt_points_per_weight = self.points_per_weight * *pick(rng, &[1, 2]);
        let mut rebuilt_ring = HashRing::new(rebuilt_points_per_weight);
        assert_eq!(rebuilt_ring.add_nodes(previous.nodes.values().cloned()), Ok(()));
        let should_be_equal =
            rebuilt_points_per_weight == self.points_per_weight && self.nodes == previous.nodes;
        assert_eq!(self.ring == rebuilt_ring, should_be_equal);
    }

    fn check_ring(&self, key: u64, replica_count: usize) {
        let mut ranking: Vec<&str> = self.nodes.keys().map(String::as_str).collect();
        let key_position = hash::place(key);
        // The nodes are ordered by the clockwise distance from the key to their nearest point.
        ranking.sort_by_cached_key(|id| {
            let node_hash = hash::node(id);
            let point_numbers = 0..self.points_per_weight * self.nodes[*id].weight;
            point_numbers.map(|number| hash::point(node_hash, number).wrapping_sub(key_position)).min()
        });
        assert_eq!(self.ring.owner(key), ranking.first().copied(), "owner of key {key}");
        for policy in [RackPolicy::Ignore, RackPolicy::Spread] {
            assert_eq!(
                self.ring.replicas(key, replica_count, policy),
                self.expected_replicas(&ranking, replica_count, policy)
            );
        }
    }

    /// Checks that the nodes rank by descending score, except where the earlier one has more weight, and that a membership
    /// change keeps the order of the other nodes.
    fn check_rendezvous(&self, key: u64, replica_count: usize, previous: &Fixture) {
        let mut ranking = self.rendezvous.replicas(key, ALL_NODES, RackPolicy::Ignore);
        assert_eq!(ranking.len(), self.nodes.len());
        assert_eq!(self.rendezvous.owner(key), ranking.first().copied(), "owner of key {key}");
        let score = |id: &str| hash::score(key, hash::node(id));
        let is_ranked = ranking.is_sorted_by(|earlier, later| {
            score(earlier) >= score(later) || self.nodes[*earlier].weight > self.nodes[*later].weight
        });
        assert!(is_ranked, "{ranking:?} is not ranked by the scores for key {key}");
        for policy in [RackPolicy::Ignore, RackPolicy::Spread] {
            assert_eq!(
                self.rendezvous.replicas(key, replica_count, policy),
                self.expected_replicas(&ranking, replica_count, policy)
            );
        }
        let mut previous_ranking = previous.rendezvous.replicas(key, ALL_NODES, RackPolicy::Ignore);
        previous_ranking.retain(|id| self.nodes.contains_key(*id));
        ranking.retain(|id| previous.nodes.contains_key(*id));
        assert_eq!(ranking, previous_ranking, "a membership change reordered other nodes");
    }

    /// Returns the first `replica_count` nodes of `ranking`. To spread over racks, nodes in a used rack come last.
    fn expected_replicas<'a>(
        &self,
        ranking: &[&'a str],
        replica_count: usize,
        policy: RackPolicy,
    ) -> Vec<&'a str> {
        let mut used_racks = BTreeSet::new();
        let mut preferred = Vec::new();
        let mut fallbacks = Vec::new();
        for &id in ranking {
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
        preferred.into_iter().chain(fallbacks).take(replica_count).collect()
    }

    /// Checks hashing with bounded loads: no node exceeds its bound, and a key skips only nodes that have reached theirs.
    ///
    /// A node's bound is its weighted share of the keys, plus `slack_permille` thousandths of that share, rounded up.
    fn check_bounded_loads(&self, keys: &[u64], slack_permille: u64) {
        let result = self.ring.assign_bounded(keys, slack_permille);
        let should_fail = self.nodes.is_empty() && !keys.is_empty();
        assert_eq!(result.is_err(), should_fail, "{result:?}");
        let Ok(owners) = result else { return };
        assert_eq!(owners.len(), keys.len());
        let total_weight: u64 = self.nodes.values().map(|node| u64::from(node.weight)).sum();
        let load_bound_of = |id: &str| {
            let weighted_key_count = to_u64(keys.len()) * u64::from(self.nodes[id].weight);
            (weighted_key_count * (1000 + slack_permille)).div_ceil(total_weight * 1000)
        };
        let load_of = |id: &str| to_u64(owners.iter().filter(|owner| **owner == id).count());
        for (key, owner) in keys.iter().zip(&owners) {
            assert!(load_of(owner) <= load_bound_of(owner), "{owner} exceeds its bound");
            let ranking = self.ring.replicas(*key, ALL_NODES, RackPolicy::Ignore);
            for skipped_node in ranking.iter().take_while(|id| *id != owner) {
                assert_eq!(
                    load_of(skipped_node),
                    load_bound_of(skipped_node),
                    "key {key} passed {skipped_node}"
                );
            }
        }
    }
}

/// Returns whether a range of the ring, which may wrap around, contains a position.
fn covers(range: &Moved, position: u64) -> bool {
    let distance_from_first = |position: u64| position.wrapping_sub(range.first);
    distance_from_first(position) <= distance_from_first(range.last)
}

fn random_node(rng: &mut Stream) -> RingNode {
    let rack = rng.chance(3, 4).then(|| format!("rack{}", rng.below(3)));
    RingNode { id: random_id(rng), weight: u32::try_from(rng.below(6)).expect("small"), rack }
}

/// Draws one of ten IDs, which differ only in length. Some are short enough to be hashed without an allocation, and some are not.
fn random_id(rng: &mut Stream) -> String {
    "n".repeat(to_usize(rng.between(50, 60)))
}

/// Returns a key that is often on or next to a point of a node.
fn random_key(rng: &mut Stream) -> u64 {
    if rng.chance(1, 2) {
        return rng.draw();
    }
    let first_point = hash::point(hash::node(&random_id(rng)), 0);
    // The position is that point, or one before or after it.
    let position = first_point.wrapping_add(rng.below(3)).wrapping_sub(1);
    key_at(position)
}

/// Returns the key with this position on the ring, by inverting `hash::place`, the finalizer of MurmurHash3.
fn key_at(position: u64) -> u64 {
    let mut key = position ^ (position >> 33);
    // The inverses of the finalizer's two multipliers, modulo 2^64.
    for inverse in [0x9CB4_B2F8_1293_37DB, 0x4F74_430C_22A5_4005] {
        key = key.wrapping_mul(inverse);
        key ^= key >> 33;
    }
    assert_eq!(hash::place(key), position, "the hash has changed");
    key
}
