//! Direct moves: an empty slot is filled by a node below its quota, or a replica moves to one.
//!
//! Each costs one move, which is the minimum. Of the racks that may take the replica, the one that lacks most is
//! chosen, which keeps the rest feasible (Gale 1957, Ryser 1957: largest first). In that rack, the node that lacks the
//! largest part of its quota is chosen. Ties are broken by hashes that change with each replica. So the partitions of
//! one node have their other replicas on many nodes, and if the node is lost, many nodes copy its data.
//!
//! A topic should not be concentrated on one node, not even on a new and empty one that lacks most. So no node gets
//! more than twice its share of a topic, as long as another node can take the replica.

use core::cmp::Reverse;
use std::collections::BinaryHeap;

use super::super::hash;
use super::quota::Quotas;
use super::table::{NO_NODE, PlacementTable, Row, fixed_point_ratio};
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;

/// Replicas that could not be placed by a direct move.
#[derive(Default)]
pub(super) struct Unresolved {
    pub(super) vacancies: Vec<Vacancy>,
    /// Nodes that are still above their quota.
    pub(super) overloaded_nodes: Vec<u32>,
}

/// An empty slot, and the row that it belongs to.
pub(super) struct Vacancy {
    pub(super) row_index: usize,
    pub(super) slot: usize,
}

/// Makes all possible direct moves.
pub(super) fn move_directly(table: &mut PlacementTable<'_>, quotas: &mut Quotas) -> Unresolved {
    let mut unresolved = Unresolved::default();
    let mut nodes_below_quota = NodesBelowQuota::new(table, quotas);
    fill_vacancies(table, quotas, &mut nodes_below_quota, &mut unresolved);
    let overloaded_nodes: Vec<u32> = quotas.overloaded_nodes().collect();
    if overloaded_nodes.is_empty() {
        return unresolved;
    }
    let mut topic_counts = TopicCountsByNode::of(table, &nodes_below_quota);
    for (node, mut movable_slots) in overloaded_nodes.iter().zip(movable_slots_of(table, &overloaded_nodes)) {
        while quotas.is_overloaded(*node) {
            let Some(MovableSlot { slot: Reverse(slot), row_index, .. }) = movable_slots.pop() else { break };
            let topic_index = table.rows[row_index].topic_index;
            let is_below_topic_limit =
                |recipient: u32| topic_counts.is_below_topic_limit(table, topic_index, recipient);
            if let Some(recipient) =
                nodes_below_quota.reserve(table, quotas, row_index, *node, is_below_topic_limit)
            {
                table.set_slot(slot, recipient);
                quotas.load[to_usize(*node)] -= 1;
                topic_counts.add(topic_index, recipient);
            }
        }
        if quotas.is_overloaded(*node) {
            unresolved.overloaded_nodes.push(*node);
        }
    }
    unresolved
}

fn fill_vacancies(
    table: &mut PlacementTable<'_>,
    quotas: &mut Quotas,
    nodes_below_quota: &mut NodesBelowQuota,
    unresolved: &mut Unresolved,
) {
    if table.initial_vacancy_count == 0 {
        return;
    }
    let mut topic_counts = CurrentTopicCounts::new(table);
    for row_index in 0..table.rows.len() {
        for slot in table.rows[row_index].slot_range() {
            if table.slots[slot] != NO_NODE {
                continue;
            }
            topic_counts.select_topic(table, row_index);
            let is_below_topic_limit = |recipient: u32| topic_counts.is_below_topic_limit(table, recipient);
            match nodes_below_quota.reserve(table, quotas, row_index, NO_NODE, is_below_topic_limit) {
                Some(recipient) => {
                    table.set_slot(slot, recipient);
                    topic_counts.counts[to_usize(recipient)] += 1;
                }
                None => unresolved.vacancies.push(Vacancy { row_index, slot }),
            }
        }
    }
}

/// A slot that may be emptied. The greatest is emptied first.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
struct MovableSlot {
    /// Position of its replica among those of the same topic on its node, from 1.
    rank_in_topic: u64,
    tie_breaker: Reverse<u64>,
    slot: Reverse<usize>,
    row_index: usize,
}

/// Returns the slots of each of these nodes, in a heap.
///
/// Slots of the topics with most replicas on the node come first, so that topics are spread. Usually only few slots are
/// needed, so a heap is cheaper than sorting.
fn movable_slots_of(table: &PlacementTable<'_>, nodes: &[u32]) -> Vec<BinaryHeap<MovableSlot>> {
    let mut position_in_nodes = vec![None; table.nodes.len()];
    for (position, node) in nodes.iter().enumerate() {
        position_in_nodes[to_usize(*node)] = Some(position);
    }
    let mut movable_by_node: Vec<Vec<MovableSlot>> = vec![Vec::new(); nodes.len()];
    // The last topic seen on each node, and how often it was seen.
    let mut last_topic = vec![None; nodes.len()];
    let mut rank_in_topic = vec![0_u64; nodes.len()];
    for (row_index, row) in table.rows.iter().enumerate() {
        for (slot, &node) in row.slot_range().zip(table.slots_of(row)) {
            if node == NO_NODE {
                continue;
            }
            let Some(position) = position_in_nodes[to_usize(node)] else { continue };
            if last_topic[position] != Some(row.topic_index) {
                last_topic[position] = Some(row.topic_index);
                rank_in_topic[position] = 0;
            }
            rank_in_topic[position] += 1;
            movable_by_node[position].push(MovableSlot {
                rank_in_topic: rank_in_topic[position],
                tie_breaker: Reverse(hash::place(row.partition_hash)),
                slot: Reverse(slot),
                row_index,
            });
        }
    }
    movable_by_node.into_iter().map(BinaryHeap::from).collect()
}

/// Nodes below their quota, by rack.
struct NodesBelowQuota {
    /// Number of replicas that the nodes of each rack lack in total.
    deficit_by_rack: Vec<u64>,
    /// For each rack, its nodes below their quota.
    candidates_by_rack: Vec<BinaryHeap<Candidate>>,
    /// Buffer for the nodes that [`pop_best`](Self::pop_best) puts back.
    skipped: Vec<Candidate>,
}

/// A node below its quota. The greatest gets the next replica.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Candidate {
    /// The part of its quota that it lacks, in units of 2^-32.
    relative_deficit: u64,
    tie_breaker: u64,
    node: u32,
}

impl NodesBelowQuota {
    fn new(table: &PlacementTable<'_>, quotas: &Quotas) -> NodesBelowQuota {
        let mut recipients = NodesBelowQuota {
            deficit_by_rack: Vec::new(),
            candidates_by_rack: Vec::new(),
            skipped: Vec::new(),
        };
        for rack in &table.racks {
            let deficit = rack.recipients.iter().map(|node| quotas.deficit(*node)).sum();
            let nodes_below_quota = rack.recipients.iter().filter(|node| quotas.deficit(**node) > 0);
            recipients.candidates_by_rack.push(
                nodes_below_quota.map(|node| NodesBelowQuota::candidate_for(table, quotas, *node)).collect(),
            );
            recipients.deficit_by_rack.push(deficit);
        }
        recipients
    }

    fn candidate_for(table: &PlacementTable<'_>, quotas: &Quotas, node: u32) -> Candidate {
        let deficit = quotas.deficit(node);
        let relative_deficit = fixed_point_ratio(deficit, quotas.quota[to_usize(node)].max(1));
        let relative_deficit = u64::try_from(relative_deficit).expect("at most one");
        // The hash changes with each replica that the node gets, so ties do not always go to the same node.
        let tie_breaker = hash::score(table.nodes[to_usize(node)].hash, hash::place(deficit));
        Candidate { relative_deficit, tie_breaker, node }
    }

    /// Chooses a node for a replica of a row, and counts the replica for it. The replica moves from node `source_node`, or is
    /// new if that is `NO_NODE`. A node for which `is_preferred` is false is chosen only if there is no other.
    fn reserve(
        &mut self,
        table: &PlacementTable<'_>,
        quotas: &mut Quotas,
        row_index: usize,
        source_node: u32,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        self.reserve_among(table, quotas, row_index, source_node, is_preferred)
            .or_else(|| self.reserve_among(table, quotas, row_index, source_node, |_| true))
    }

    /// Does the same as [`reserve`](Self::reserve), but only among the nodes for which `is_preferred` is true.
    fn reserve_among(
        &mut self,
        table: &PlacementTable<'_>,
        quotas: &mut Quotas,
        row_index: usize,
        source_node: u32,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let mut skipped_racks: Vec<usize> = Vec::new();
        let partition_hash = table.rows[row_index].partition_hash;
        loop {
            let is_candidate_rack = |rack: &usize| {
                let is_below_quota = self.deficit_by_rack[*rack] > 0 && !skipped_racks.contains(rack);
                is_below_quota && table.rack_has_room(&table.rows[row_index], *rack, source_node)
            };
            let rack = (0..self.deficit_by_rack.len()).filter(is_candidate_rack).max_by_key(|rack| {
                (self.deficit_by_rack[*rack], hash::score(partition_hash, table.racks[*rack].hash))
            })?;
            if let Some(node) = self.pop_best(table, row_index, rack, &is_preferred) {
                self.deficit_by_rack[rack] -= 1;
                quotas.load[to_usize(node)] += 1;
                if quotas.deficit(node) > 0 {
                    self.candidates_by_rack[rack].push(NodesBelowQuota::candidate_for(table, quotas, node));
                }
                return Some(node);
            }
            skipped_racks.push(rack);
        }
    }

    /// Removes and returns the rack's best node that is preferred and has no replica of the row yet.
    fn pop_best(
        &mut self,
        table: &PlacementTable<'_>,
        row_index: usize,
        rack: usize,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let slots = table.slots_of(&table.rows[row_index]);
        let candidates = &mut self.candidates_by_rack[rack];
        let mut chosen_node = None;
        while let Some(candidate) = candidates.pop() {
            if !slots.contains(&candidate.node) && is_preferred(candidate.node) {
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
    /// Number of its replicas, by node.
    counts: Vec<u64>,
    /// Number of slots of the topic.
    total: u64,
    /// Total weight of the nodes that take replicas.
    total_weight: u64,
}

impl CurrentTopicCounts {
    fn new(table: &PlacementTable<'_>) -> CurrentTopicCounts {
        CurrentTopicCounts {
            topic_index: None,
            counts: vec![0; table.nodes.len()],
            total: 0,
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
        self.total = 0;
        self.counts.fill(0);
        let is_same_topic = |other: &&Row| other.topic_index == topic_index;
        // Go back to the first row of the topic.
        let first_row = row_index - table.rows[..row_index].iter().rev().take_while(is_same_topic).count();
        for topic_row in table.rows[first_row..].iter().take_while(is_same_topic) {
            self.total += u64::from(topic_row.slot_count());
            for node in table.slots_of(topic_row).iter().filter(|node| **node != NO_NODE) {
                self.counts[to_usize(*node)] += 1;
            }
        }
    }

    fn is_below_topic_limit(&self, table: &PlacementTable<'_>, node: u32) -> bool {
        is_below_twice_share(
            self.counts[to_usize(node)],
            self.total,
            table.nodes[to_usize(node)].weight,
            self.total_weight,
        )
    }
}

/// Returns whether `count` is below twice a node's share of `total`.
fn is_below_twice_share(count: u64, total: u64, weight: u32, total_weight: u64) -> bool {
    u128::from(count) * u128::from(total_weight) < u128::from(total) * 2 * u128::from(weight)
}

/// Number of replicas of each topic on each node that is below its quota.
struct TopicCountsByNode {
    /// Number of replicas by `(topic, node)`.
    counts: SortedMap<(u32, u32), u64>,
    /// Number of replicas of each topic, by its number.
    totals: Vec<u64>,
    total_weight: u64,
}

impl TopicCountsByNode {
    fn of(table: &PlacementTable<'_>, nodes_below_quota: &NodesBelowQuota) -> TopicCountsByNode {
        let mut topic_counts = TopicCountsByNode {
            counts: SortedMap::new(),
            totals: Vec::new(),
            total_weight: total_weight(table),
        };
        let mut is_below_quota = vec![false; table.nodes.len()];
        for candidate in nodes_below_quota.candidates_by_rack.iter().flat_map(BinaryHeap::iter) {
            is_below_quota[to_usize(candidate.node)] = true;
        }
        for row in &table.rows {
            topic_counts.totals.resize(to_usize(row.topic_index) + 1, 0);
            topic_counts.totals[to_usize(row.topic_index)] += u64::from(row.slot_count());
            for node in table
                .slots_of(row)
                .iter()
                .filter(|node| **node != NO_NODE && is_below_quota[to_usize(**node)])
            {
                topic_counts.add(row.topic_index, *node);
            }
        }
        topic_counts
    }

    fn add(&mut self, topic_index: u32, node: u32) {
        *self.counts.entry((topic_index, node)).or_insert(0) += 1;
    }

    fn is_below_topic_limit(&self, table: &PlacementTable<'_>, topic_index: u32, node: u32) -> bool {
        let count = self.counts.get(&(topic_index, node)).copied().unwrap_or(0);
        is_below_twice_share(
            count,
            self.totals[to_usize(topic_index)],
            table.nodes[to_usize(node)].weight,
            self.total_weight,
        )
    }
}

/// Returns the total weight of the nodes that take replicas.
fn total_weight(table: &PlacementTable<'_>) -> u64 {
    let recipients = table.racks.iter().flat_map(|rack| &rack.recipients);
    recipients.map(|node| u64::from(table.nodes[to_usize(*node)].weight)).sum()
}
