//! Direct moves: a node below its quota fills an empty slot, or takes a replica from a node above its quota.
//!
//! In the [`PlacementTable`], a *row* is a partition, a *slot* is one of its replicas, and a node is a `u32` index.
//! A node's *quota* is its share of all replicas by weight, and its *deficit* is the number of replicas by which it is below that.
//!
//! Each direct move costs one copy, which is the minimum. Of the racks that may take the replica, the one with the
//! largest deficit is chosen, which keeps the rest feasible (Gale 1957, Ryser 1957: largest first). In that rack, the
//! node with the largest deficit relative to its quota is chosen. Ties are broken by hashes that change with each
//! replica. So the partitions of one node have their other replicas on many nodes, and if the node is lost, many nodes
//! copy its data.
//!
//! A topic should not be concentrated on one node, not even on a new and empty one. So no node gets more than twice its
//! share of a topic, the *topic limit*, as long as another node can take the replica.

use core::cmp::Reverse;
use std::collections::BinaryHeap;

use super::super::hash;
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, Row, fixed_point_ratio};
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;

/// What direct moves could not resolve.
pub(super) struct Unresolved {
    /// Slots that are still empty.
    pub(super) vacancies: Vec<Vacancy>,
    /// Nodes that are still above their quota.
    pub(super) overloaded_nodes: Vec<u32>,
}

/// An empty slot, and the row that it belongs to.
pub(super) struct Vacancy {
    pub(super) row_index: usize,
    /// Index in [`PlacementTable::slots`].
    pub(super) slot: usize,
}

/// Makes all possible direct moves.
pub(super) fn move_directly(table: &mut PlacementTable<'_>, quotas: &mut Quotas) -> Unresolved {
    let mut nodes_below_quota = NodesBelowQuota::new(table, quotas);
    let vacancies = fill_vacancies(table, quotas, &mut nodes_below_quota);
    unload_overloaded_nodes(table, quotas, &mut nodes_below_quota);
    Unresolved { vacancies, overloaded_nodes: quotas.overloaded_nodes().collect() }
}

/// Moves replicas from nodes above their quota to nodes below it, as far as possible.
fn unload_overloaded_nodes(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    nodes_below_quota: &mut NodesBelowQuota,
) {
    let overloaded_nodes: Vec<u32> = quotas.overloaded_nodes().collect();
    if overloaded_nodes.is_empty() {
        return;
    }
    let mut topic_counts = AllTopicCounts::of(table, nodes_below_quota);
    let slot_heaps = movable_slots_of(table, &overloaded_nodes);
    for (node, mut movable_slots) in overloaded_nodes.into_iter().zip(slot_heaps) {
        while quotas.is_overloaded(node) {
            let Some(MovableSlot { slot: Reverse(slot), row_index, .. }) = movable_slots.pop() else { break };
            let row = &table.rows[row_index];
            let topic_index = row.topic_index;
            let is_below_limit =
                |recipient: u32| topic_counts.is_below_topic_limit(table, topic_index, recipient);
            if let Some(recipient) =
                nodes_below_quota.reserve_recipient(table, quotas, row, Some(node), is_below_limit)
            {
                table.set_slot(slot, recipient);
                quotas.load[to_usize(node)] -= 1;
                topic_counts.add_replica(topic_index, recipient);
            }
        }
    }
}

/// Fills empty slots with nodes below their quota. Returns the slots that stay empty.
fn fill_vacancies(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    nodes_below_quota: &mut NodesBelowQuota,
) -> Vec<Vacancy> {
    if table.initial_vacancy_count == 0 {
        return Vec::new();
    }
    let mut unfilled_vacancies = Vec::new();
    let mut topic_counts = CurrentTopicCounts::new(table);
    for row_index in 0..table.rows.len() {
        for slot in table.rows[row_index].slot_range() {
            if table.slots[slot] != NO_NODE {
                continue;
            }
            topic_counts.select_topic(table, row_index);
            let is_below_limit = |recipient: u32| topic_counts.is_below_topic_limit(table, recipient);
            let source_node = None;
            match nodes_below_quota.reserve_recipient(
                table,
                quotas,
                &table.rows[row_index],
                source_node,
                is_below_limit,
            ) {
                Some(recipient) => {
                    table.set_slot(slot, recipient);
                    topic_counts.count_by_node[to_usize(recipient)] += 1;
                }
                None => unfilled_vacancies.push(Vacancy { row_index, slot }),
            }
        }
    }
    unfilled_vacancies
}

/// A slot whose replica may move to another node. The fields are compared in order, and the greatest value moves first.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
struct MovableSlot {
    /// Position of its replica among those of the same topic on its node, from 1.
    rank_in_topic: u64,
    /// Among equal ranks, the lowest hash moves first, and then the lowest slot.
    tie_breaker: Reverse<u64>,
    slot: Reverse<usize>,
    row_index: usize,
}

/// Returns the slots of each of these nodes, as one heap for each node.
///
/// Slots of the topics with most replicas on the node come first, so that topics are spread. Usually only few slots are
/// needed, so a heap is cheaper than sorting.
fn movable_slots_of(table: &PlacementTable<'_>, nodes: &[u32]) -> Vec<BinaryHeap<MovableSlot>> {
    let mut position_in_nodes = vec![None; table.nodes.len()];
    for (position, node) in nodes.iter().enumerate() {
        position_in_nodes[to_usize(*node)] = Some(position);
    }
    let mut slots_by_position: Vec<Vec<MovableSlot>> = vec![Vec::new(); nodes.len()];
    for (row_index, row) in table.rows.iter().enumerate() {
        for (slot, &node) in row.slot_range().zip(table.slots_of(row)) {
            if node == NO_NODE {
                continue;
            }
            let Some(position) = position_in_nodes[to_usize(node)] else { continue };
            let node_slots = &mut slots_by_position[position];
            // Rows are sorted by topic.
            let rank_in_topic = match node_slots.last() {
                Some(previous) if table.rows[previous.row_index].topic_index == row.topic_index => {
                    previous.rank_in_topic + 1
                }
                Some(_) | None => 1,
            };
            let tie_breaker = Reverse(hash::fmix64(row.partition_hash));
            node_slots.push(MovableSlot { rank_in_topic, tie_breaker, slot: Reverse(slot), row_index });
        }
    }
    slots_by_position.into_iter().map(BinaryHeap::from).collect()
}

/// Nodes below their quota, by rack.
struct NodesBelowQuota {
    /// Total deficit of the nodes of each rack.
    deficit_by_rack: Vec<u64>,
    /// For each rack, its nodes below their quota.
    candidates_by_rack: Vec<BinaryHeap<Candidate>>,
    /// Buffer for the nodes that [`pop_best`](Self::pop_best) skips and then puts back.
    skipped: Vec<Candidate>,
}

/// A node below its quota. The greatest gets the next replica.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Candidate {
    /// Its deficit divided by its quota, in units of 2^-32.
    relative_deficit: u64,
    tie_breaker: u64,
    node: u32,
}

impl Candidate {
    /// The node must be below its quota.
    fn new(table: &PlacementTable<'_>, quotas: &Quotas, node: u32) -> Candidate {
        let deficit = quotas.deficit(node);
        let ratio = fixed_point_ratio(deficit, quotas.quota[to_usize(node)]);
        let relative_deficit = u64::try_from(ratio).expect("at most one");
        // The hash changes with each replica that the node gets, so ties do not always go to the same node.
        let tie_breaker = hash::score(table.node(node).hash, hash::fmix64(deficit));
        Candidate { relative_deficit, tie_breaker, node }
    }
}

impl NodesBelowQuota {
    fn new(table: &PlacementTable<'_>, quotas: &Quotas) -> NodesBelowQuota {
        let mut deficit_by_rack = Vec::new();
        let mut candidates_by_rack = Vec::new();
        for rack in &table.racks {
            deficit_by_rack.push(rack.recipients.iter().map(|node| quotas.deficit(*node)).sum());
            let nodes = rack.recipients.iter().filter(|node| quotas.deficit(**node) > 0);
            candidates_by_rack.push(nodes.map(|node| Candidate::new(table, quotas, *node)).collect());
        }
        NodesBelowQuota { deficit_by_rack, candidates_by_rack, skipped: Vec::new() }
    }

    /// Chooses a node for a replica of a row, and adds the replica to the node's load in `quotas`.
    ///
    /// The replica moves from `source_node`, or is new if that is `None`. A node for which `is_preferred` is false is
    /// chosen only if there is no other.
    fn reserve_recipient(
        &mut self,
        table: &PlacementTable<'_>,
        quotas: &mut Quotas,
        row: &Row,
        source_node: Option<u32>,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let any_node = |_: u32| true;
        self.reserve_recipient_among(table, quotas, row, source_node, is_preferred)
            .or_else(|| self.reserve_recipient_among(table, quotas, row, source_node, any_node))
    }

    /// Chooses a node among those for which `is_allowed` is true, and adds the replica to the node's load in `quotas`.
    fn reserve_recipient_among(
        &mut self,
        table: &PlacementTable<'_>,
        quotas: &mut Quotas,
        row: &Row,
        source_node: Option<u32>,
        is_allowed: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let mut tried_racks: Vec<usize> = Vec::new();
        loop {
            let untried_racks = (0..table.racks.len())
                .filter(|rack| self.deficit_by_rack[*rack] > 0 && !tried_racks.contains(rack));
            let racks_with_room = untried_racks.filter(|rack| table.rack_has_room(row, *rack, source_node));
            let rack = racks_with_room.max_by_key(|rack| {
                let tie_breaker = hash::score(row.partition_hash, table.racks[*rack].hash);
                (self.deficit_by_rack[*rack], tie_breaker)
            })?;
            if let Some(node) = self.pop_best(table, row, rack, &is_allowed) {
                self.deficit_by_rack[rack] -= 1;
                quotas.load[to_usize(node)] += 1;
                if quotas.deficit(node) > 0 {
                    self.candidates_by_rack[rack].push(Candidate::new(table, quotas, node));
                }
                return Some(node);
            }
            tried_racks.push(rack);
        }
    }

    /// Removes and returns the rack's best node that is allowed and has no replica of the row yet.
    fn pop_best(
        &mut self,
        table: &PlacementTable<'_>,
        row: &Row,
        rack: usize,
        is_allowed: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let slots = table.slots_of(row);
        let candidates = &mut self.candidates_by_rack[rack];
        let mut chosen_node = None;
        while let Some(candidate) = candidates.pop() {
            if !slots.contains(&candidate.node) && is_allowed(candidate.node) {
                chosen_node = Some(candidate.node);
                break;
            }
            self.skipped.push(candidate);
        }
        candidates.extend(self.skipped.drain(..));
        chosen_node
    }
}

/// Number of replicas on each node, of the one topic whose empty slots are being filled.
struct CurrentTopicCounts {
    /// Index of the topic, or `None` before the first is selected.
    topic_index: Option<u32>,
    /// Number of its replicas on each node.
    count_by_node: Vec<u64>,
    /// Number of slots in all its rows.
    slot_count: u64,
    /// Total weight of the nodes that take replicas.
    total_weight: u64,
}

impl CurrentTopicCounts {
    fn new(table: &PlacementTable<'_>) -> CurrentTopicCounts {
        CurrentTopicCounts {
            topic_index: None,
            count_by_node: vec![0; table.nodes.len()],
            slot_count: 0,
            total_weight: total_weight(table),
        }
    }

    /// Counts the replicas of the row's topic, unless it is the current one. Rows are sorted by topic.
    fn select_topic(&mut self, table: &PlacementTable<'_>, row_index: usize) {
        let topic_index = table.rows[row_index].topic_index;
        if self.topic_index == Some(topic_index) {
            return;
        }
        self.topic_index = Some(topic_index);
        self.slot_count = 0;
        self.count_by_node.fill(0);
        let first_row_index = table.rows.partition_point(|row| row.topic_index < topic_index);
        for row in table.rows[first_row_index..].iter().take_while(|row| row.topic_index == topic_index) {
            self.slot_count += u64::from(row.slot_count());
            for node in table.nodes_of(row) {
                self.count_by_node[to_usize(node)] += 1;
            }
        }
    }

    fn is_below_topic_limit(&self, table: &PlacementTable<'_>, node: u32) -> bool {
        is_below_twice_share(
            self.count_by_node[to_usize(node)],
            self.slot_count,
            table.node(node).weight,
            self.total_weight,
        )
    }
}

/// Returns whether a node's `replica_count` of a topic is below twice its share of the topic's `slot_count`.
fn is_below_twice_share(replica_count: u64, slot_count: u64, weight: u32, total_weight: u64) -> bool {
    // `replica_count < 2 * slot_count * weight / total_weight`, without the division.
    u128::from(replica_count) * u128::from(total_weight) < 2 * u128::from(slot_count) * u128::from(weight)
}

/// Number of replicas of each topic on each node that is below its quota.
struct AllTopicCounts {
    /// Number of replicas by `(topic_index, node)`.
    counts: SortedMap<(u32, u32), u64>,
    /// Number of slots of each topic.
    slot_count_by_topic: Vec<u64>,
    /// Total weight of the nodes that take replicas.
    total_weight: u64,
}

impl AllTopicCounts {
    fn of(table: &PlacementTable<'_>, nodes_below_quota: &NodesBelowQuota) -> AllTopicCounts {
        // Rows are sorted by topic, so the last row has the highest topic index.
        let topic_count = table.rows.last().map_or(0, |row| to_usize(row.topic_index) + 1);
        let mut topic_counts = AllTopicCounts {
            counts: SortedMap::new(),
            slot_count_by_topic: vec![0; topic_count],
            total_weight: total_weight(table),
        };
        let mut is_below_quota = vec![false; table.nodes.len()];
        for candidate in nodes_below_quota.candidates_by_rack.iter().flatten() {
            is_below_quota[to_usize(candidate.node)] = true;
        }
        for row in &table.rows {
            topic_counts.slot_count_by_topic[to_usize(row.topic_index)] += u64::from(row.slot_count());
            for node in table.nodes_of(row).filter(|node| is_below_quota[to_usize(*node)]) {
                topic_counts.add_replica(row.topic_index, node);
            }
        }
        topic_counts
    }

    fn add_replica(&mut self, topic_index: u32, node: u32) {
        *self.counts.entry((topic_index, node)).or_insert(0) += 1;
    }

    fn is_below_topic_limit(&self, table: &PlacementTable<'_>, topic_index: u32, node: u32) -> bool {
        let count = self.counts.get(&(topic_index, node)).copied().unwrap_or(0);
        is_below_twice_share(
            count,
            self.slot_count_by_topic[to_usize(topic_index)],
            table.node(node).weight,
            self.total_weight,
        )
    }
}

/// Returns the total weight of the nodes that take replicas.
fn total_weight(table: &PlacementTable<'_>) -> u64 {
    table.recipients().map(|node| u64::from(table.node(node).weight)).sum()
}
