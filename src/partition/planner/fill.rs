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
use super::board::{Board, NO_NODE, Row, fixed_point_ratio};
use super::quota::Quotas;
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;

/// Replicas that could not be placed by a direct move.
#[derive(Default)]
pub(super) struct Unplaced {
    pub(super) vacancies: Vec<Vacancy>,
    /// Nodes that are still above their quota.
    pub(super) overloaded: Vec<u32>,
}

/// An empty slot, and the row that it belongs to.
pub(super) struct Vacancy {
    pub(super) row: usize,
    pub(super) slot: usize,
}

/// Makes all possible direct moves.
pub(super) fn fill(board: &mut Board<'_>, quotas: &mut Quotas) -> Unplaced {
    let mut unplaced = Unplaced::default();
    let mut nodes_below_quota = NodesBelowQuota::new(board, quotas);
    fill_vacancies(board, quotas, &mut nodes_below_quota, &mut unplaced);
    let overloaded_nodes: Vec<u32> = quotas.overloaded_nodes().collect();
    if overloaded_nodes.is_empty() {
        return unplaced;
    }
    let mut topic_counts = TopicCountsByNode::of(board, &nodes_below_quota);
    for (node, mut movable_slots) in overloaded_nodes.iter().zip(movable_slots_of(board, &overloaded_nodes)) {
        while quotas.is_overloaded(*node) {
            let Some(MovableSlot { slot: Reverse(slot), row, .. }) = movable_slots.pop() else { break };
            let topic = board.rows[row].topic;
            let is_within_topic_limit = |recipient: u32| topic_counts.has_capacity(board, topic, recipient);
            if let Some(recipient) =
                nodes_below_quota.choose(board, quotas, row, *node, is_within_topic_limit)
            {
                board.put(slot, recipient);
                quotas.amount[to_usize(*node)] -= 1;
                topic_counts.add(topic, recipient);
            }
        }
        if quotas.is_overloaded(*node) {
            unplaced.overloaded.push(*node);
        }
    }
    unplaced
}

fn fill_vacancies(
    board: &mut Board<'_>,
    quotas: &mut Quotas,
    nodes_below_quota: &mut NodesBelowQuota,
    unplaced: &mut Unplaced,
) {
    if board.vacancy_count == 0 {
        return;
    }
    let mut topic_counts = CurrentTopicCounts::new(board);
    for row in 0..board.rows.len() {
        for slot in board.rows[row].slot_range() {
            if board.slots[slot] != NO_NODE {
                continue;
            }
            topic_counts.select_topic(board, row);
            let is_within_topic_limit = |recipient: u32| topic_counts.has_capacity(board, recipient);
            match nodes_below_quota.choose(board, quotas, row, NO_NODE, is_within_topic_limit) {
                Some(recipient) => {
                    board.put(slot, recipient);
                    topic_counts.counts[to_usize(recipient)] += 1;
                }
                None => unplaced.vacancies.push(Vacancy { row, slot }),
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
    row: usize,
}

/// Returns the slots of each of these nodes, in a heap.
///
/// Slots of the topics with most replicas on the node come first, so that topics are spread. Usually only few slots are
/// needed, so a heap is cheaper than sorting.
fn movable_slots_of(board: &Board<'_>, nodes: &[u32]) -> Vec<BinaryHeap<MovableSlot>> {
    let mut position_in_nodes = vec![None; board.node_entries.len()];
    for (position, node) in nodes.iter().enumerate() {
        position_in_nodes[to_usize(*node)] = Some(position);
    }
    let mut movable_by_node: Vec<Vec<MovableSlot>> = vec![Vec::new(); nodes.len()];
    // The last topic seen on each node, and how often it was seen.
    let mut last_topic = vec![None; nodes.len()];
    let mut rank_in_topic = vec![0_u64; nodes.len()];
    for (row_index, row) in board.rows.iter().enumerate() {
        for (slot, &node) in row.slot_range().zip(board.slots_of(row)) {
            if node == NO_NODE {
                continue;
            }
            let Some(position) = position_in_nodes[to_usize(node)] else { continue };
            if last_topic[position] != Some(row.topic) {
                last_topic[position] = Some(row.topic);
                rank_in_topic[position] = 0;
            }
            rank_in_topic[position] += 1;
            movable_by_node[position].push(MovableSlot {
                rank_in_topic: rank_in_topic[position],
                tie_breaker: Reverse(hash::place(row.key)),
                slot: Reverse(slot),
                row: row_index,
            });
        }
    }
    movable_by_node.into_iter().map(BinaryHeap::from).collect()
}

/// Nodes below their quota, by rack.
struct NodesBelowQuota {
    /// Number of replicas that the nodes of each rack lack in total.
    missing_by_rack: Vec<u64>,
    /// For each rack, its nodes below their quota.
    queues: Vec<BinaryHeap<Candidate>>,
    /// Buffer for the nodes that [`pop`](Self::pop) puts back.
    skipped: Vec<Candidate>,
}

/// A node below its quota. The greatest gets the next replica.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Candidate {
    /// The part of its quota that it lacks, in units of 2^-32.
    deficit: u64,
    tie_breaker: u64,
    node: u32,
}

impl NodesBelowQuota {
    fn new(board: &Board<'_>, quotas: &Quotas) -> NodesBelowQuota {
        let mut recipients =
            NodesBelowQuota { missing_by_rack: Vec::new(), queues: Vec::new(), skipped: Vec::new() };
        for rack in &board.racks {
            let missing_count = rack.recipients.iter().map(|node| quotas.missing(*node)).sum();
            let nodes_below_quota = rack.recipients.iter().filter(|node| quotas.missing(**node) > 0);
            recipients.queues.push(
                nodes_below_quota.map(|node| NodesBelowQuota::candidate_for(board, quotas, *node)).collect(),
            );
            recipients.missing_by_rack.push(missing_count);
        }
        recipients
    }

    fn candidate_for(board: &Board<'_>, quotas: &Quotas, node: u32) -> Candidate {
        let missing_count = quotas.missing(node);
        let deficit = fixed_point_ratio(missing_count, quotas.quota[to_usize(node)].max(1));
        let deficit = u64::try_from(deficit).expect("at most one");
        // The hash changes with each replica that the node gets, so ties do not always go to the same node.
        let tie_breaker = hash::score(board.node_entries[to_usize(node)].hash, hash::place(missing_count));
        Candidate { deficit, tie_breaker, node }
    }

    /// Chooses a node for a replica of a row, and counts the replica for it. The replica moves from node `source_node`, or is
    /// new if that is `NO_NODE`. A node for which `is_preferred` is false is chosen only if there is no other.
    fn choose(
        &mut self,
        board: &Board<'_>,
        quotas: &mut Quotas,
        row: usize,
        source_node: u32,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        self.choose_among(board, quotas, row, source_node, is_preferred)
            .or_else(|| self.choose_among(board, quotas, row, source_node, |_| true))
    }

    /// Does the same as [`choose`](Self::choose), but only among the nodes for which `is_preferred` is true.
    fn choose_among(
        &mut self,
        board: &Board<'_>,
        quotas: &mut Quotas,
        row: usize,
        source_node: u32,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let mut skipped_racks: Vec<usize> = Vec::new();
        let partition_hash = board.rows[row].key;
        loop {
            let is_candidate_rack = |rack: &usize| {
                let is_below_quota = self.missing_by_rack[*rack] > 0 && !skipped_racks.contains(rack);
                is_below_quota && board.rack_has_capacity(&board.rows[row], *rack, source_node)
            };
            let rack = (0..self.missing_by_rack.len()).filter(is_candidate_rack).max_by_key(|rack| {
                (self.missing_by_rack[*rack], hash::score(partition_hash, board.racks[*rack].hash))
            })?;
            if let Some(node) = self.pop(board, row, rack, &is_preferred) {
                self.missing_by_rack[rack] -= 1;
                quotas.amount[to_usize(node)] += 1;
                if quotas.missing(node) > 0 {
                    self.queues[rack].push(NodesBelowQuota::candidate_for(board, quotas, node));
                }
                return Some(node);
            }
            skipped_racks.push(rack);
        }
    }

    /// Removes and returns the rack's best node that is preferred and has no replica of the row yet.
    fn pop(
        &mut self,
        board: &Board<'_>,
        row: usize,
        rack: usize,
        is_preferred: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let slots = board.slots_of(&board.rows[row]);
        let queue = &mut self.queues[rack];
        let mut chosen_node = None;
        while let Some(candidate) = queue.pop() {
            if !slots.contains(&candidate.node) && is_preferred(candidate.node) {
                chosen_node = Some(candidate.node);
                break;
            }
            self.skipped.push(candidate);
        }
        queue.extend(self.skipped.drain(..));
        chosen_node
    }
}

/// Number of replicas on each node, of the one topic whose empty slots are being filled.
struct CurrentTopicCounts {
    /// Index of the topic, or `None` before the first is selected.
    topic: Option<u32>,
    /// Number of its replicas, by node.
    counts: Vec<u64>,
    /// Number of slots of the topic.
    total: u64,
    /// Total weight of the nodes that take replicas.
    total_weight: u64,
}

impl CurrentTopicCounts {
    fn new(board: &Board<'_>) -> CurrentTopicCounts {
        CurrentTopicCounts {
            topic: None,
            counts: vec![0; board.node_entries.len()],
            total: 0,
            total_weight: total_weight(board),
        }
    }

    /// Counts the replicas of the row's topic, unless it is the current one. Rows are sorted by topic.
    fn select_topic(&mut self, board: &Board<'_>, row: usize) {
        let topic = board.rows[row].topic;
        if self.topic == Some(topic) {
            return;
        }
        self.topic = Some(topic);
        self.total = 0;
        self.counts.fill(0);
        let is_same_topic = |other: &&Row| other.topic == topic;
        // Go back to the first row of the topic.
        let first_row = row - board.rows[..row].iter().rev().take_while(is_same_topic).count();
        for topic_row in board.rows[first_row..].iter().take_while(is_same_topic) {
            self.total += u64::from(topic_row.slot_count());
            for node in board.slots_of(topic_row).iter().filter(|node| **node != NO_NODE) {
                self.counts[to_usize(*node)] += 1;
            }
        }
    }

    fn has_capacity(&self, board: &Board<'_>, node: u32) -> bool {
        is_below_twice_share(
            self.counts[to_usize(node)],
            self.total,
            board.node_entries[to_usize(node)].weight,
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
    fn of(board: &Board<'_>, nodes_below_quota: &NodesBelowQuota) -> TopicCountsByNode {
        let mut topic_counts = TopicCountsByNode {
            counts: SortedMap::new(),
            totals: Vec::new(),
            total_weight: total_weight(board),
        };
        let mut is_below_quota = vec![false; board.node_entries.len()];
        for candidate in nodes_below_quota.queues.iter().flat_map(BinaryHeap::iter) {
            is_below_quota[to_usize(candidate.node)] = true;
        }
        for row in &board.rows {
            topic_counts.totals.resize(to_usize(row.topic) + 1, 0);
            topic_counts.totals[to_usize(row.topic)] += u64::from(row.slot_count());
            for node in board
                .slots_of(row)
                .iter()
                .filter(|node| **node != NO_NODE && is_below_quota[to_usize(**node)])
            {
                topic_counts.add(row.topic, *node);
            }
        }
        topic_counts
    }

    fn add(&mut self, topic: u32, node: u32) {
        *self.counts.entry((topic, node)).or_insert(0) += 1;
    }

    fn has_capacity(&self, board: &Board<'_>, topic: u32, node: u32) -> bool {
        let count = self.counts.get(&(topic, node)).copied().unwrap_or(0);
        is_below_twice_share(
            count,
            self.totals[to_usize(topic)],
            board.node_entries[to_usize(node)].weight,
            self.total_weight,
        )
    }
}

/// Returns the total weight of the nodes that take replicas.
fn total_weight(board: &Board<'_>) -> u64 {
    let recipients = board.racks.iter().flat_map(|rack| &rack.recipients);
    recipients.map(|node| u64::from(board.node_entries[to_usize(*node)].weight)).sum()
}
