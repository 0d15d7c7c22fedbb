//! Rendezvous hashing: each node has a score for each key, and the highest score wins (Thaler and Ravishankar 1998).
//!
//! Each lookup computes the score of every node, so this suits up to a few hundred nodes. In return, keys are spread as
//! evenly as by a uniformly random assignment, a node's expected share is proportional to its weight, and the node with
//! the second-highest score is the natural choice for the next replica.
//!
//! A node of weight `w` must win as often as `w` nodes of weight 1 together. Read a score as a uniformly random fraction `u`
//! between 0 and 1, and call `-log2(u)` its *cost*. The smallest of `w` such costs has the same distribution as one cost
//! divided by `w`. So the node with the lowest cost per weight wins, which among equal weights is the highest score.

use core::cmp::Ordering;

use super::hash;
use super::logarithm::negative_log2;
use super::ring::{RackPolicy, RingError, RingNode};
use crate::base::sorted_map::SortedMap;

/// A set of nodes to which keys are mapped by rendezvous (highest random weight) hashing.
///
/// Keys are spread more evenly than on a [`HashRing`](super::HashRing), but a lookup takes time proportional to the
/// number of nodes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Rendezvous {
    /// Nodes by ID.
    nodes: SortedMap<String, HashedNode>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
struct HashedNode {
    node: RingNode,
    /// Hash of the node's ID.
    id_hash: u64,
}

/// The score of a node for one key.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    node: &'a RingNode,
    /// Hash of the key and the node's ID.
    score: u64,
    /// `-log2(score / 2^64)`, in fixed point.
    cost: u64,
}

impl Candidate<'_> {
    /// Compares two candidates. The greater one has the lower cost per weight, then the higher score, then the smaller ID.
    fn compare(&self, other: &Candidate<'_>) -> Ordering {
        // Cross-multiplication compares `cost / weight` without a division.
        let scaled_cost = u128::from(self.cost) * u128::from(other.node.weight);
        let other_scaled_cost = u128::from(other.cost) * u128::from(self.node.weight);
        let by_cost = scaled_cost.cmp(&other_scaled_cost).reverse();
        let by_score = self.score.cmp(&other.score);
        by_cost.then(by_score).then_with(|| self.node.id.cmp(&other.node.id).reverse())
    }
}

impl Rendezvous {
    /// Creates an empty set.
    #[must_use]
    pub fn new() -> Rendezvous {
        Rendezvous::default()
    }

    /// Adds a node of weight 1 without a rack.
    ///
    /// # Errors
    ///
    /// Returns [`RingError::Known`] if the ID is already in use. The set is unchanged.
    pub fn add_node(&mut self, id: &str) -> Result<(), RingError> {
        self.add(RingNode::new(id))
    }

    /// Adds a node.
    ///
    /// # Errors
    ///
    /// Returns [`RingError::Known`] if the ID is already in use, and [`RingError::Weightless`] if the weight is 0. The
    /// set is unchanged.
    pub fn add(&mut self, node: RingNode) -> Result<(), RingError> {
        if self.nodes.contains_key(&node.id) {
            return Err(RingError::Known(node.id));
        }
        if node.weight == 0 {
            return Err(RingError::Weightless(node.id));
        }
        let id_hash = hash::node(&node.id);
        self.nodes.insert(node.id.clone(), HashedNode { node, id_hash });
        Ok(())
    }

    /// Removes a node. Each of its keys goes to the node with the second-highest score.
    ///
    /// # Errors
    ///
    /// Returns [`RingError::Unknown`] if the node is not in the set.
    pub fn remove_node(&mut self, id: &str) -> Result<(), RingError> {
        match self.nodes.remove(id) {
            Some(_) => Ok(()),
            None => Err(RingError::Unknown(id.to_owned())),
        }
    }

    /// Returns the owner of a partition.
    ///
    /// # Errors
    ///
    /// Returns [`RingError::Empty`] if there are no nodes.
    pub fn get_partition_owner(&self, topic: &str, partition: u32) -> Result<&str, RingError> {
        self.owner(hash::key(topic, partition)).ok_or(RingError::Empty)
    }

    /// Returns the owner of a [key](hash::key), or `None` if there are no nodes.
    #[must_use]
    pub fn owner(&self, key: u64) -> Option<&str> {
        self.candidates(key).max_by(Candidate::compare).map(|candidate| candidate.node.id.as_str())
    }

    /// Returns `count` distinct nodes for the replicas of a [key](hash::key).
    ///
    /// The owner comes first, followed by the highest-scoring nodes. With [`RackPolicy::Spread`], nodes that share a rack with
    /// a better one come last. If the set has fewer than `count` nodes, all of them are returned.
    #[must_use]
    pub fn replicas(&self, key: u64, count: usize, policy: RackPolicy) -> Vec<&str> {
        let mut candidates: Vec<Candidate<'_>> = self.candidates(key).collect();
        // The best candidate comes first.
        candidates.sort_unstable_by(|a, b| b.compare(a));
        let mut chosen: Vec<Candidate<'_>> = Vec::new();
        let mut rack_conflicts: Vec<Candidate<'_>> = Vec::new();
        for candidate in candidates {
            if chosen.len() == count {
                break;
            }
            let shares_rack =
                |other: &Candidate<'_>| other.node.rack.is_some() && other.node.rack == candidate.node.rack;
            if policy == RackPolicy::Spread && chosen.iter().any(shares_rack) {
                rack_conflicts.push(candidate);
            } else {
                chosen.push(candidate);
            }
        }
        // If there are too few racks, some nodes have to share one.
        let nodes_in_order = chosen.into_iter().chain(rack_conflicts).map(|candidate| candidate.node);
        nodes_in_order.take(count).map(|node| node.id.as_str()).collect()
    }

    fn candidates(&self, key: u64) -> impl Iterator<Item = Candidate<'_>> {
        self.nodes.values().map(move |HashedNode { node, id_hash }| {
            let score = hash::score(key, *id_hash);
            Candidate { node, score, cost: negative_log2(score) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(nodes: &[(&str, u32, Option<&str>)]) -> Rendezvous {
        let mut all = Rendezvous::new();
        for (id, weight, rack) in nodes {
            let rack = rack.map(str::to_owned);
            all.add(RingNode { id: (*id).to_owned(), weight: *weight, rack }).unwrap();
        }
        all
    }

    #[test]
    fn with_equal_weights_the_highest_score_wins() {
        let all = of(&[("a", 3, None), ("b", 3, None), ("c", 3, None)]);
        for partition in 0..1000 {
            let key = hash::key("t", partition);
            let best = ["a", "b", "c"].into_iter().max_by_key(|id| hash::score(key, hash::node(id)));
            assert_eq!(all.owner(key), best);
        }
    }

    #[test]
    fn each_node_has_its_share() {
        let all = of(&[("a", 1, None), ("b", 2, None), ("c", 3, None)]);
        let mut counts = SortedMap::new();
        for partition in 0..60_000 {
            *counts.entry(all.get_partition_owner("t", partition).unwrap()).or_insert(0_u32) += 1;
        }
        for (id, expected) in [("a", 10_000), ("b", 20_000), ("c", 30_000)] {
            // Three standard deviations.
            assert!(counts[id].abs_diff(expected) < 370, "{counts:?}");
        }
    }

    #[test]
    fn joining_or_leaving_node_moves_only_its_own_keys() {
        let before = of(&[("a", 1, None), ("b", 2, None), ("c", 1, None)]);
        let mut after = before.clone();
        after.add_node("d").unwrap();
        for partition in 0..2000 {
            let key = hash::key("t", partition);
            assert!(after.owner(key) == Some("d") || after.owner(key) == before.owner(key));
        }
        after.remove_node("d").unwrap();
        assert_eq!(after, before);
        assert_eq!(after.add_node("a"), Err(RingError::Known("a".to_owned())));
        assert_eq!(after.remove_node("x"), Err(RingError::Unknown("x".to_owned())));
        assert_eq!(Rendezvous::new().get_partition_owner("t", 0), Err(RingError::Empty));
    }

    #[test]
    fn replicas_use_distinct_racks_while_available() {
        let all = of(&[("a", 1, Some("r1")), ("b", 1, Some("r1")), ("c", 1, Some("r2")), ("d", 1, None)]);
        for partition in 0..200 {
            let key = hash::key("t", partition);
            let three = all.replicas(key, 3, RackPolicy::Spread);
            assert!(!(three.contains(&"a") && three.contains(&"b")), "{three:?}");
            assert_eq!(all.replicas(key, 9, RackPolicy::Spread).len(), 4);
            assert_eq!(all.replicas(key, 1, RackPolicy::Ignore), [all.owner(key).unwrap()]);
        }
    }
}
