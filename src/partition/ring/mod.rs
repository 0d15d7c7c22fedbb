//! Consistent hashing: each node has points on a ring, and a key belongs to the next point (Karger et al. 1997).
//!
//! A new node takes keys only from the nodes whose points follow its own. When it leaves, the same nodes get the same
//! keys back. No other key moves. A node of weight w has w times as many points, and about w times as many keys.
//!
//! # Fast lookups
//!
//! The points are stored in one sorted list. They are uniformly distributed, so the leading bits of a key's position
//! predict where its owner is in the list. A table with at most a quarter as many cells as there are points maps these
//! bits into the list, and a short linear scan finds the owner. The scan reads a second list that holds only the upper
//! halves of the positions, and so fits into the CPU cache for larger rings. The expected cost of a lookup does not
//! depend on the number of nodes.

use std::collections::BTreeSet;

use super::hash;
use crate::base::primitives::{saturating_u64, to_u64, to_usize};
use crate::base::sorted_map::SortedMap;

/// Default number of virtual nodes per unit of weight on the ring of a cluster.
pub(crate) const VIRTUAL_NODES: u32 = 128;

/// Maximum number of points of one node.
const POINTS_MAX: u64 = 1 << 20;

/// Minimum average number of points in a cell of the lookup table.
const POINTS_PER_CELL_MIN: usize = 4;

/// The value 1 in permille.
const PERMILLE_ONE: u128 = 1000;

/// A consistent hash ring that maps keys and partitions to nodes.
///
/// Each node has a number of points (virtual nodes) on the ring, and a key belongs to the node of the next point. When
/// a node is added or removed, only the keys that this node gains or loses change their owner. Nodes can have
/// [weights and racks](RingNode).
///
/// The mapping is deterministic. It depends on the nodes and on the number of points, but not on the order in which the
/// nodes were added, the platform or the release. Two rings are equal if they have the same nodes and number of points.
/// The ring is a plain data structure that performs no IO and needs no cluster.
///
/// # Examples
///
/// ```
/// use rivven_cluster::HashRing;
/// use rivven_cluster::proto::partition::{RackPolicy, RingError, hash};
///
/// fn main() -> Result<(), RingError> {
///     let mut ring = HashRing::new(128);
///     for node in ["node-1", "node-2", "node-3"] {
///         ring.add_node(node)?;
///     }
///
///     // The owner of a partition is its first replica.
///     let owner = ring.get_partition_owner("orders", 7)?;
///     let replicas = ring.replicas(hash::key("orders", 7), 2, RackPolicy::Ignore);
///     assert_eq!(replicas.len(), 2);
///     assert_eq!(replicas[0], owner);
///
///     // After a node joins, each partition stays where it was or moves to the new node.
///     let before = ring.clone();
///     ring.add_node("node-4")?;
///     for partition in 0..100 {
///         let owner = ring.get_partition_owner("orders", partition)?;
///         assert!(owner == before.get_partition_owner("orders", partition)? || owner == "node-4");
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct HashRing {
    /// Number of points of a node of weight 1.
    points_per_weight: u32,
    /// Index of each node in `nodes`, by its ID.
    index_by_id: SortedMap<String, u32>,
    /// Nodes by index. A removed node leaves `None`, and the next new node reuses its index.
    nodes: Vec<Option<RingNode>>,
    /// The IDs of `nodes`, with an empty string for an unused index.
    id_by_index: Vec<Box<str>>,
    /// The rack of each node, identified by the index of the rack's first node. A node without a rack is a rack of its own.
    rack_by_index: Vec<usize>,
    /// Number of distinct racks, including one for each node without a rack.
    rack_count: usize,
    /// All points, sorted by position and then by the ID of their node.
    points: Vec<Point>,
    /// The same list in half the memory, for faster lookups.
    compact_points: Vec<CompactPoint>,
    /// For each *cell*, one of 2^`cell_bits` equal parts of the ring, the index of the first point at or after its start.
    cell_starts: Vec<u32>,
    /// Number of leading bits of a position that select its cell.
    cell_bits: u32,
}

/// A virtual node: one position of a node on the ring.
#[derive(Clone, Copy, Debug)]
struct Point {
    position: u64,
    node_index: u32,
}

/// A [`Point`] with only the upper 32 bits of its position.
#[derive(Clone, Copy, Debug)]
struct CompactPoint {
    upper_half: u32,
    node_index: u32,
}

// The other fields follow from these, except for the indexes of the nodes, which depend on the order of insertion.
impl PartialEq for HashRing {
    fn eq(&self, other: &HashRing) -> bool {
        self.points_per_weight == other.points_per_weight && self.nodes().eq(other.nodes())
    }
}

impl Eq for HashRing {}

/// A node of a [`HashRing`] or a [`Rendezvous`](super::Rendezvous).
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct RingNode {
    /// ID of the node.
    pub id: String,
    /// Relative weight, at least 1. The node's share of the keys is proportional to it.
    pub weight: u32,
    /// Rack or other failure domain of the node, if any.
    pub rack: Option<String>,
}

impl RingNode {
    /// Creates a node of weight 1 without a rack.
    #[must_use]
    pub fn new(id: &str) -> RingNode {
        RingNode { id: id.to_owned(), weight: 1, rack: None }
    }
}

/// How racks affect the choice of replicas for a partition.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum RackPolicy {
    /// Racks are ignored.
    #[default]
    Ignore,
    /// Replicas are placed in distinct racks, and share a rack only if every rack already has one. A node without a
    /// rack counts as a rack of its own.
    Spread,
}

/// A range of [positions](hash::place) on the ring whose owner has changed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Moved {
    /// First position of the range.
    pub first: u64,
    /// Last position, inclusive. If it is lower than `first`, the range wraps around the end of the ring.
    pub last: u64,
    /// Previous owner, if there was one.
    pub from: Option<String>,
    /// New owner, if there is one.
    pub to: Option<String>,
}

/// Error of an operation on a ring. The ring is unchanged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RingError {
    /// A node with this ID exists. Remove it first, or choose another ID.
    #[error("node {0:?} is already on the ring")]
    Known(String),
    /// There is no node with this ID. Add it first.
    #[error("node {0:?} is not on the ring")]
    Unknown(String),
    /// The weight is 0, so the node would own no keys. Use a weight of at least 1, or omit the node.
    #[error("node {0:?} has a weight of 0; use 1 or more, or omit the node")]
    Weightless(String),
    /// The node would have more than 2^20 points. Lower its weight, or create the ring with fewer points.
    #[error("node {id:?} would have {points} points; at most {POINTS_MAX} are allowed")]
    TooManyPoints {
        /// ID of the node.
        id: String,
        /// Number of points that the node would have: its weight times the points per unit of weight.
        points: u64,
    },
    /// The ring would have more than 2^32 - 1 points. Use fewer points per node, or fewer nodes.
    #[error("the ring would have more than {} points", u32::MAX)]
    Full,
    /// The ring has no nodes. Add one first.
    #[error("the ring has no nodes; add one first")]
    Empty,
}

impl HashRing {
    /// Creates an empty ring on which a node of weight 1 gets `points_per_weight` points (virtual nodes).
    ///
    /// A value of 0 is treated as 1. More points spread the keys more evenly: the relative standard deviation of a
    /// node's share is about one over the square root of its number of points.
    #[must_use]
    pub fn new(points_per_weight: u32) -> HashRing {
        let mut ring = HashRing {
            points_per_weight: points_per_weight.max(1),
            index_by_id: SortedMap::new(),
            nodes: Vec::new(),
            id_by_index: Vec::new(),
            rack_by_index: Vec::new(),
            rack_count: 0,
            points: Vec::new(),
            compact_points: Vec::new(),
            cell_starts: Vec::new(),
            cell_bits: 0,
        };
        ring.rebuild_lookup_tables();
        ring
    }

    /// Adds a node of weight 1 without a rack.
    ///
    /// # Errors
    ///
    /// Fails like [`add_nodes`](HashRing::add_nodes).
    pub fn add_node(&mut self, id: &str) -> Result<(), RingError> {
        self.add_nodes([RingNode::new(id)])
    }

    /// Adds several nodes atomically.
    ///
    /// # Errors
    ///
    /// Returns a [`RingError`] if an ID is already in use, a weight is 0, or a node or the ring would have too many
    /// points. No node is added in that case.
    pub fn add_nodes(&mut self, nodes: impl IntoIterator<Item = RingNode>) -> Result<(), RingError> {
        let nodes: Vec<RingNode> = nodes.into_iter().collect();
        let mut added_point_count = 0;
        let mut new_ids = BTreeSet::new();
        for node in &nodes {
            let is_repeated = !new_ids.insert(&node.id);
            if is_repeated || self.index_by_id.contains_key(&node.id) {
                return Err(RingError::Known(node.id.clone()));
            }
            added_point_count += self.point_count_of(node)?;
        }
        if to_u64(self.points.len()) + added_point_count > u64::from(u32::MAX) {
            return Err(RingError::Full);
        }
        let mut new_points = Vec::new();
        for node in nodes {
            let node_index = self.allocate_index(node.id.clone());
            let id_hash = hash::node(&node.id);
            let point_count = u32::try_from(self.point_count_of(&node)?).expect("it is within the bound");
            let positions = (0..point_count).map(|point_number| hash::point(id_hash, point_number));
            new_points.extend(positions.map(|position| Point { position, node_index }));
            self.nodes[to_usize(node_index)] = Some(node);
        }
        self.insert_points(new_points);
        Ok(())
    }

    /// Removes a node. Its keys go to the next nodes on the ring.
    ///
    /// # Errors
    ///
    /// Returns [`RingError::Unknown`] if the node is not on the ring.
    pub fn remove_node(&mut self, id: &str) -> Result<(), RingError> {
        let node_index = self.index_by_id.remove(id).ok_or_else(|| RingError::Unknown(id.to_owned()))?;
        self.nodes[to_usize(node_index)] = None;
        self.points.retain(|point| point.node_index != node_index);
        self.rebuild_lookup_tables();
        Ok(())
    }

    /// Returns the nodes in ascending order of ID.
    pub fn nodes(&self) -> impl Iterator<Item = &RingNode> {
        self.index_by_id.values().filter_map(|node_index| self.nodes[to_usize(*node_index)].as_ref())
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.index_by_id.len()
    }

    /// Returns whether the ring has no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.index_by_id.is_empty()
    }

    /// Returns the owner of a partition.
    ///
    /// # Errors
    ///
    /// [`RingError::Empty`] if there are no nodes.
    pub fn get_partition_owner(&self, topic: &str, partition: u32) -> Result<&str, RingError> {
        self.owner(hash::key(topic, partition)).ok_or(RingError::Empty)
    }

    /// Returns the owner of a [key](hash::key), or `None` if there are no nodes.
    #[must_use]
    pub fn owner(&self, key: u64) -> Option<&str> {
        let position = hash::place(key);
        let point = self.compact_points.get(self.next_point_index(position))?;
        self.id_of(point.node_index)
    }

    /// Returns `replica_count` distinct nodes for the replicas of a [key](hash::key).
    ///
    /// The owner comes first, followed by the next nodes on the ring that `policy` allows. If the ring has fewer than
    /// `replica_count` nodes, all of them are returned.
    #[must_use]
    pub fn replicas(&self, key: u64, replica_count: usize, policy: RackPolicy) -> Vec<&str> {
        let replica_count = replica_count.min(self.len());
        let spreads_over_racks = policy == RackPolicy::Spread;
        // If the replicas are spread, `chosen` gets at most one node of each rack.
        let chosen_max = if spreads_over_racks { replica_count.min(self.rack_count) } else { replica_count };
        let mut chosen: Vec<u32> = Vec::with_capacity(replica_count);
        // Nodes whose rack already has a replica. They get the replicas that are left when every rack has one.
        let fallbacks_max = replica_count - chosen_max;
        let mut fallbacks: Vec<u32> = Vec::with_capacity(fallbacks_max);
        let position = hash::place(key);
        let (before, after) = self.compact_points.split_at(self.next_point_index(position));
        let clockwise = after.iter().chain(before);
        for CompactPoint { node_index, .. } in clockwise {
            if chosen.len() + fallbacks.len() == replica_count {
                break;
            }
            let conflicts_with_chosen = if spreads_over_racks {
                self.shares_rack(*node_index, &chosen)
            } else {
                chosen.contains(node_index)
            };
            if !conflicts_with_chosen {
                chosen.push(*node_index);
            } else if fallbacks.len() < fallbacks_max
                && !chosen.contains(node_index)
                && !fallbacks.contains(node_index)
            {
                fallbacks.push(*node_index);
            }
        }
        chosen.extend(fallbacks);
        chosen.into_iter().filter_map(|node_index| self.id_of(node_index)).collect()
    }

    /// Returns the ranges of the ring whose owner differs from their owner on `old`.
    #[must_use]
    pub fn diff(&self, old: &HashRing) -> Vec<Moved> {
        // The points of both rings divide the positions into ranges. Each range ends at a point, inclusive, and has one owner on
        // each ring.
        let positions = self.points.iter().chain(&old.points).map(|point| point.position);
        let range_ends: BTreeSet<u64> = positions.collect();
        let Some(last_end) = range_ends.last() else { return Vec::new() };
        let mut moved_ranges: Vec<Moved> = Vec::new();
        // The first range wraps around: it begins after the last point.
        let mut previous_end = *last_end;
        for range_end in &range_ends {
            let old_owner = old.owner_at(*range_end);
            let new_owner = self.owner_at(*range_end);
            let range_start = previous_end.wrapping_add(1);
            previous_end = *range_end;
            if old_owner == new_owner {
                continue;
            }
            if let Some(last_moved) = moved_ranges.last_mut()
                && last_moved.last.wrapping_add(1) == range_start
                && last_moved.from.as_deref() == old_owner
                && last_moved.to.as_deref() == new_owner
            {
                last_moved.last = *range_end;
            } else {
                moved_ranges.push(Moved {
                    first: range_start,
                    last: *range_end,
                    from: old_owner.map(str::to_owned),
                    to: new_owner.map(str::to_owned),
                });
            }
        }
        moved_ranges
    }

    /// Assigns `keys` to nodes by consistent hashing with bounded loads, and returns the owner of each key.
    ///
    /// No node gets more than `1 + slack_permille / 1000` times its weighted share, rounded up. Each key goes to the first
    /// node after it on the ring that is below this bound (Mirrokni, Thorup, Zadimoghaddam 2018). Keys are assigned in
    /// the order of their hashes, so a key's owner depends neither on the order of `keys` nor on earlier calls.
    ///
    /// # Errors
    ///
    /// [`RingError::Empty`] if there are keys but no nodes.
    pub fn assign_bounded(&self, keys: &[u64], slack_permille: u64) -> Result<Vec<&str>, RingError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        if self.is_empty() {
            return Err(RingError::Empty);
        }
        let mut capacities = self.capacities(to_u64(keys.len()), slack_permille);
        let mut key_order: Vec<usize> = (0..keys.len()).collect();
        // By position on the ring. The key and its index break ties.
        key_order.sort_by_key(|key_index| (hash::place(keys[*key_index]), keys[*key_index], *key_index));
        // The node index for each key. The loop overwrites every element.
        let mut owners: Vec<u32> = vec![0; keys.len()];
        for key_index in key_order {
            let start = self.next_point_index(hash::place(keys[key_index]));
            let (before, after) = self.points.split_at(start);
            let mut clockwise = after.iter().chain(before).map(|point| point.node_index);
            let owner =
                clockwise.find(|owner| capacities[to_usize(*owner)] > 0).expect("there is room for all");
            capacities[to_usize(owner)] -= 1;
            owners[key_index] = owner;
        }
        Ok(owners.into_iter().filter_map(|owner| self.id_of(owner)).collect())
    }

    /// Returns the maximum number of keys for each node, by its index, if there are `key_count` in total.
    fn capacities(&self, key_count: u64, slack_permille: u64) -> Vec<u64> {
        let total_weight: u128 = self.nodes().map(|node| u128::from(node.weight)).sum();
        let capacity_for = |weight: u32| {
            let load_factor_permille = PERMILLE_ONE + u128::from(slack_permille);
            let numerator = u128::from(key_count) * u128::from(weight) * load_factor_permille;
            let denominator = total_weight.max(1) * PERMILLE_ONE;
            saturating_u64(numerator.div_ceil(denominator))
        };
        // An unused index gets no keys.
        self.nodes.iter().map(|node| node.as_ref().map_or(0, |node| capacity_for(node.weight))).collect()
    }

    fn owner_at(&self, position: u64) -> Option<&str> {
        let point = self.points.get(self.next_point_index(position))?;
        self.id_of(point.node_index)
    }

    fn id_of(&self, node_index: u32) -> Option<&str> {
        self.id_by_index.get(to_usize(node_index)).map(|id| &**id)
    }

    /// Returns whether a node is in the rack of one of the `chosen` nodes. A node shares a rack with itself.
    fn shares_rack(&self, node_index: u32, chosen: &[u32]) -> bool {
        chosen
            .iter()
            .any(|other| self.rack_by_index[to_usize(*other)] == self.rack_by_index[to_usize(node_index)])
    }

    /// Returns the index of the first point at or after a position. After the last point, it wraps around to index 0.
    fn next_point_index(&self, position: u64) -> usize {
        // With a single cell, the shift would overflow.
        let cell = if self.cell_bits == 0 { 0 } else { to_usize(position >> (u64::BITS - self.cell_bits)) };
        let mut point_index = to_usize(self.cell_starts[cell]);
        let position_upper_half = upper_half(position);
        while self.compact_points.get(point_index).is_some_and(|point| point.upper_half < position_upper_half)
        {
            point_index += 1;
        }
        // Points with the same upper half are rare; compare their full positions.
        while self
            .compact_points
            .get(point_index)
            .is_some_and(|point| point.upper_half == position_upper_half)
            && self.points[point_index].position < position
        {
            point_index += 1;
        }
        if point_index == self.points.len() { 0 } else { point_index }
    }

    /// Returns the number of points of a node, or an error if it would have none or too many.
    fn point_count_of(&self, node: &RingNode) -> Result<u64, RingError> {
        let point_count = u64::from(self.points_per_weight) * u64::from(node.weight);
        match point_count {
            0 => Err(RingError::Weightless(node.id.clone())),
            1..=POINTS_MAX => Ok(point_count),
            _ => Err(RingError::TooManyPoints { id: node.id.clone(), points: point_count }),
        }
    }

    /// Reserves an index in `nodes` for a new node.
    fn allocate_index(&mut self, id: String) -> u32 {
        let free_index = self.nodes.iter().position(Option::is_none);
        let node_index = match free_index {
            Some(free_index) => free_index,
            None => {
                self.nodes.push(None);
                self.nodes.len() - 1
            }
        };
        // A placeholder marks the index as used. The caller replaces it with the real node.
        self.nodes[node_index] = Some(RingNode::new(&id));
        let node_index = u32::try_from(node_index).expect("there are fewer nodes than points");
        self.index_by_id.insert(id, node_index);
        node_index
    }

    /// Merges new points into the sorted list. There are usually few of them, so the old points in between are copied in blocks.
    fn insert_points(&mut self, mut new_points: Vec<Point>) {
        let nodes = &self.nodes;
        let id_of = |node_index: u32| nodes[to_usize(node_index)].as_ref().map(|node| node.id.as_str());
        let compare_points = |left: &Point, right: &Point| {
            left.position
                .cmp(&right.position)
                .then_with(|| id_of(left.node_index).cmp(&id_of(right.node_index)))
        };
        new_points.sort_unstable_by(compare_points);
        let mut merged = Vec::with_capacity(self.points.len() + new_points.len());
        let mut old_points = &self.points[..];
        for point in new_points {
            let insertion_index = old_points.partition_point(|old| compare_points(old, &point).is_lt());
            let (before, after) = old_points.split_at(insertion_index);
            merged.extend_from_slice(before);
            merged.push(point);
            old_points = after;
        }
        merged.extend_from_slice(old_points);
        self.points = merged;
        self.rebuild_lookup_tables();
    }

    /// Identifies each rack by the index of its first node, and counts the racks.
    fn rebuild_racks(&mut self) {
        let mut rack_by_name: SortedMap<&str, usize> = SortedMap::new();
        self.rack_by_index.clear();
        self.rack_count = 0;
        for (node_index, node) in self.nodes.iter().enumerate() {
            let rack_name = node.as_ref().and_then(|node| node.rack.as_deref());
            let rack = match rack_name {
                Some(rack_name) => *rack_by_name.entry(rack_name).or_insert(node_index),
                None => node_index,
            };
            let is_first_in_rack = rack == node_index;
            if node.is_some() && is_first_in_rack {
                self.rack_count += 1;
            }
            self.rack_by_index.push(rack);
        }
    }

    /// Rebuilds all lookup tables from `nodes` and `points`.
    fn rebuild_lookup_tables(&mut self) {
        self.rebuild_racks();
        let id_or_empty = |node: &Option<RingNode>| node.as_ref().map_or("", |node| &node.id).into();
        self.id_by_index = self.nodes.iter().map(id_or_empty).collect();
        // The number of cells is the highest power of two up to this maximum.
        let cell_count_max = (self.points.len() / POINTS_PER_CELL_MIN).max(1);
        self.cell_bits = cell_count_max.ilog2();
        self.compact_points.clear();
        self.compact_points.extend(self.points.iter().map(|point| CompactPoint {
            upper_half: upper_half(point.position),
            node_index: point.node_index,
        }));
        self.cell_starts.clear();
        let mut point_index = 0;
        for cell in 0..1_u64 << self.cell_bits {
            let cell_start = if self.cell_bits == 0 { 0 } else { cell << (u64::BITS - self.cell_bits) };
            while self.points.get(point_index).is_some_and(|point| point.position < cell_start) {
                point_index += 1;
            }
            self.cell_starts.push(u32::try_from(point_index).expect("the ring is bounded"));
        }
    }
}

fn upper_half(position: u64) -> u32 {
    u32::try_from(position >> u32::BITS).expect("half of it")
}

#[cfg(test)]
mod tests;
