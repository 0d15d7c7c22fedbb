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
use super::board::{Board, NO_NODE};
use super::quota::Levels;
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;

/// Replicas that could not be placed by a direct move.
#[derive(Default)]
pub(super) struct Unplaced {
    /// Empty slots, each with its row: `(row, slot)`.
    pub(super) vacancies: Vec<(usize, usize)>,
    /// Nodes that are still above their quota.
    pub(super) over: Vec<u32>,
}

/// Makes all possible direct moves.
pub(super) fn fill(board: &mut Board<'_>, levels: &mut Levels) -> Unplaced {
    let mut left = Unplaced::default();
    let mut takers = NodesBelowQuota::new(board, levels);
    fill_vacancies(board, levels, &mut takers, &mut left);
    let over: Vec<u32> = levels.all_over().collect();
    if over.is_empty() {
        return left;
    }
    let mut spread = Spread::of(board, &takers);
    for (node, mut slots) in over.iter().zip(slots_of(board, &over)) {
        while levels.is_over(*node) {
            let Some((_, _, Reverse(slot), row)) = slots.pop() else { break };
            let topic = board.rows[row].topic;
            let cap = |taker: u32| spread.has_room(board, topic, taker);
            if let Some(taker) = takers.take(board, levels, row, *node, cap) {
                board.put(slot, taker);
                levels.amount[to_usize(*node)] -= 1;
                spread.add(topic, taker);
            }
        }
        if levels.is_over(*node) {
            left.over.push(*node);
        }
    }
    left
}

fn fill_vacancies(
    board: &mut Board<'_>,
    levels: &mut Levels,
    takers: &mut NodesBelowQuota,
    left: &mut Unplaced,
) {
    if board.vacancies == 0 {
        return;
    }
    let mut spread = OneTopic::new(board);
    for row in 0..board.rows.len() {
        for slot in to_usize(board.rows[row].first)..to_usize(board.rows[row].end) {
            if board.slots[slot] != NO_NODE {
                continue;
            }
            spread.turn_to(board, row);
            match takers.take(board, levels, row, NO_NODE, |taker| spread.has_room(board, taker)) {
                Some(taker) => {
                    board.put(slot, taker);
                    spread.counts[to_usize(taker)] += 1;
                }
                None => left.vacancies.push((row, slot)),
            }
        }
    }
}

/// A slot that may be emptied: the position of its replica among those of the same topic on its node, a hash that
/// breaks ties, the slot, and its row. The greatest is emptied first.
type Movable = (u64, Reverse<u64>, Reverse<usize>, usize);

/// Returns the slots of each of these nodes, in a heap.
///
/// Slots of the topics with most replicas on the node come first, so that topics are spread. Usually only few slots are
/// needed, so a heap is cheaper than sorting.
fn slots_of(board: &Board<'_>, nodes: &[u32]) -> Vec<BinaryHeap<Movable>> {
    let mut place = vec![usize::MAX; board.node_entries.len()];
    for (number, node) in nodes.iter().enumerate() {
        place[to_usize(*node)] = number;
    }
    let mut found: Vec<Vec<Movable>> = vec![Vec::new(); nodes.len()];
    // The last topic seen on each node, and how often it was seen.
    let mut seen = vec![(u32::MAX, 0_u64); nodes.len()];
    for (number, row) in board.rows.iter().enumerate() {
        let slots = to_usize(row.first)..to_usize(row.end);
        for (slot, &node) in slots.clone().zip(&board.slots[slots]) {
            if node == NO_NODE || place[to_usize(node)] == usize::MAX {
                continue;
            }
            let at = place[to_usize(node)];
            seen[at] = if seen[at].0 == row.topic { (row.topic, seen[at].1 + 1) } else { (row.topic, 1) };
            found[at].push((seen[at].1, Reverse(hash::place(row.key)), Reverse(slot), number));
        }
    }
    found.into_iter().map(BinaryHeap::from).collect()
}

/// Nodes below their quota, by rack.
struct NodesBelowQuota {
    /// Number of replicas that the nodes of each rack lack in total.
    missing: Vec<u64>,
    /// For each rack, its nodes below their quota: the part of the quota that the node lacks, in units of 2^-32; a hash
    /// that breaks ties; the number of the node.
    queues: Vec<BinaryHeap<(u64, u64, u32)>>,
    aside: Vec<(u64, u64, u32)>,
}

impl NodesBelowQuota {
    fn new(board: &Board<'_>, levels: &Levels) -> NodesBelowQuota {
        let mut takers = NodesBelowQuota { missing: Vec::new(), queues: Vec::new(), aside: Vec::new() };
        for rack in &board.racks {
            let missing = rack.takers.iter().map(|node| levels.missing(*node)).sum();
            let below = rack.takers.iter().filter(|node| levels.missing(**node) > 0);
            takers.queues.push(below.map(|node| NodesBelowQuota::entry(board, levels, *node)).collect());
            takers.missing.push(missing);
        }
        takers
    }

    fn entry(board: &Board<'_>, levels: &Levels, node: u32) -> (u64, u64, u32) {
        let missing = levels.missing(node);
        let part = (u128::from(missing) << 32) / u128::from(levels.quota[to_usize(node)].max(1));
        let part = u64::try_from(part).expect("at most one");
        (part, hash::score(board.node_entries[to_usize(node)].hash, hash::place(missing)), node)
    }

    /// Chooses a node for a replica of a row, when the replica on `leaving` is removed. Nodes for which `has_room` is
    /// false are chosen only if there are no others.
    fn take(
        &mut self,
        board: &Board<'_>,
        levels: &mut Levels,
        row: usize,
        leaving: u32,
        has_room: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        self.search(board, levels, row, leaving, has_room)
            .or_else(|| self.search(board, levels, row, leaving, |_| true))
    }

    fn search(
        &mut self,
        board: &Board<'_>,
        levels: &mut Levels,
        row: usize,
        leaving: u32,
        has_room: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let mut passed: Vec<usize> = Vec::new();
        let key = board.rows[row].key;
        loop {
            let open = |rack: &usize| {
                let misses = self.missing[*rack] > 0 && !passed.contains(rack);
                misses && board.has_room(&board.rows[row], *rack, leaving)
            };
            let rack = (0..self.missing.len())
                .filter(open)
                .max_by_key(|rack| (self.missing[*rack], hash::score(key, board.racks[*rack].hash)))?;
            if let Some(node) = self.pop(board, row, rack, &has_room) {
                self.missing[rack] -= 1;
                levels.amount[to_usize(node)] += 1;
                if levels.missing(node) > 0 {
                    self.queues[rack].push(NodesBelowQuota::entry(board, levels, node));
                }
                return Some(node);
            }
            passed.push(rack);
        }
    }

    /// Takes the first node of a rack that may take a replica of a row out of the queue.
    fn pop(
        &mut self,
        board: &Board<'_>,
        row: usize,
        rack: usize,
        has_room: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let slots = board.slots_of(&board.rows[row]);
        let queue = &mut self.queues[rack];
        let mut found = None;
        while let Some(entry) = queue.pop() {
            if !slots.contains(&entry.2) && has_room(entry.2) {
                found = Some(entry.2);
                break;
            }
            self.aside.push(entry);
        }
        queue.extend(self.aside.drain(..));
        found
    }
}

/// Number of replicas of one topic on each node.
struct OneTopic {
    topic: Option<u32>,
    counts: Vec<u64>,
    total: u64,
    weights: u64,
}

impl OneTopic {
    fn new(board: &Board<'_>) -> OneTopic {
        OneTopic { topic: None, counts: vec![0; board.node_entries.len()], total: 0, weights: weights(board) }
    }

    /// Counts the replicas of the row's topic, unless it is the current one. Rows are sorted by topic.
    fn turn_to(&mut self, board: &Board<'_>, row: usize) {
        let topic = board.rows[row].topic;
        if self.topic == Some(topic) {
            return;
        }
        self.topic = Some(topic);
        self.total = 0;
        self.counts.fill(0);
        let first = board.rows[..row].iter().rev().take_while(|row| row.topic == topic).count();
        for row in board.rows[row - first..].iter().take_while(|row| row.topic == topic) {
            self.total += u64::from(row.end - row.first);
            for node in board.slots_of(row).iter().filter(|node| **node != NO_NODE) {
                self.counts[to_usize(*node)] += 1;
            }
        }
    }

    fn has_room(&self, board: &Board<'_>, node: u32) -> bool {
        is_below_twice(
            self.counts[to_usize(node)],
            self.total,
            board.node_entries[to_usize(node)].weight,
            self.weights,
        )
    }
}

/// Returns whether `count` is below twice a node's share of `total`.
fn is_below_twice(count: u64, total: u64, weight: u32, weights: u64) -> bool {
    u128::from(count) * u128::from(weights) < u128::from(total) * 2 * u128::from(weight)
}

/// Number of replicas of each topic on each node that is below its quota.
struct Spread {
    counts: SortedMap<(u32, u32), u64>,
    /// Number of replicas of each topic, by its number.
    totals: Vec<u64>,
    weights: u64,
}

impl Spread {
    fn of(board: &Board<'_>, takers: &NodesBelowQuota) -> Spread {
        let mut spread = Spread { counts: SortedMap::new(), totals: Vec::new(), weights: weights(board) };
        let mut misses = vec![false; board.node_entries.len()];
        let waiting = takers.queues.iter().flat_map(BinaryHeap::iter);
        for (_, _, node) in waiting {
            misses[to_usize(*node)] = true;
        }
        for row in &board.rows {
            spread.totals.resize(to_usize(row.topic) + 1, 0);
            spread.totals[to_usize(row.topic)] += u64::from(row.end - row.first);
            for node in
                board.slots_of(row).iter().filter(|node| **node != NO_NODE && misses[to_usize(**node)])
            {
                spread.add(row.topic, *node);
            }
        }
        spread
    }

    fn add(&mut self, topic: u32, node: u32) {
        *self.counts.entry((topic, node)).or_insert(0) += 1;
    }

    fn has_room(&self, board: &Board<'_>, topic: u32, node: u32) -> bool {
        let count = self.counts.get(&(topic, node)).copied().unwrap_or(0);
        is_below_twice(
            count,
            self.totals[to_usize(topic)],
            board.node_entries[to_usize(node)].weight,
            self.weights,
        )
    }
}

/// Returns the total weight of the nodes that take replicas.
fn weights(board: &Board<'_>) -> u64 {
    let takers = board.racks.iter().flat_map(|rack| &rack.takers);
    takers.map(|node| u64::from(board.node_entries[to_usize(*node)].weight)).sum()
}
