//! The data that the planner works on: nodes, racks and partitions as numbers from 0, by ascending ID.
//!
//! Each partition has a row of slots, one for each replica that it can have. A slot contains a node, or is empty. Slots
//! of nodes that only [keep](PlanNodeState::Keeps) their replicas are not moved by the later steps of the planner; all
//! others may change.

use core::cmp::Ordering;
use core::ops::Range;

use super::super::hash;
use super::change::Change;
use super::error::PlanError;
use super::input::{Placement, PlanNode, PlanNodeState};
use crate::base::effort;
use crate::base::id::{NodeId, PartitionId};
use crate::base::primitives::{to_u64, to_usize};
use crate::base::sorted_map::SortedMap;

/// Marks an empty slot.
pub(super) const NO_NODE: u32 = u32::MAX;

/// A node, as the planner sees it.
pub(super) struct NodeEntry {
    pub(super) id: NodeId,
    pub(super) hash: u64,
    pub(super) weight: u32,
    pub(super) rack: usize,
    pub(super) state: PlanNodeState,
    pub(super) capacity: u64,
    pub(super) burden: u64,
}

/// The nodes of one failure domain. The last `Rack` is not a real one: it contains all nodes without a rack.
pub(super) struct Rack {
    pub(super) hash: u64,
    /// Nodes that take replicas.
    pub(super) recipients: Vec<u32>,
    /// Number of nodes, including those that only keep their replicas.
    pub(super) nodes: u32,
}

/// A partition. Its slots are a range of [`Board::slots`].
pub(super) struct Row {
    /// Index in the `placements` argument.
    pub(super) source: usize,
    pub(super) key: u64,
    pub(super) topic: u32,
    pub(super) first: u32,
    pub(super) end: u32,
    /// Current replicas: a range of `Board::current`.
    current_first: u32,
    current_end: u32,
    /// Maximum number of its replicas in one rack.
    pub(super) rack_cap: u32,
    /// Number of replicas that it lacks because there are too few nodes.
    pub(super) shortfall: u32,
}

impl Row {
    fn current_range(&self) -> Range<usize> {
        to_usize(self.current_first)..to_usize(self.current_end)
    }
}

/// The placement that is being planned.
pub(super) struct Board<'a> {
    pub(super) node_entries: Vec<NodeEntry>,
    pub(super) racks: Vec<Rack>,
    pub(super) rows: Vec<Row>,
    pub(super) slots: Vec<u32>,
    /// Number of slots of each node.
    pub(super) load: Vec<u64>,
    /// Number of slots that were empty at the start. Filling each costs one move.
    pub(super) vacancies: u64,
    /// Replicas that were dropped although another one could have been dropped instead: row and node.
    pub(super) dropped: Vec<(usize, u32)>,
    /// Current replicas of all rows, with `NO_NODE` for nodes that are not known.
    current: Vec<u32>,
    /// Number of current replicas that each node has not dropped, used to choose the node that drops one.
    current_load: Vec<u64>,
    /// Rack of each node. This list and `accepts_replicas` are separate because they are read most often.
    rack_of: Vec<usize>,
    accepts_replicas: Vec<bool>,
    placements: &'a [Placement],
}

impl<'a> Board<'a> {
    pub(super) fn new(nodes: &[PlanNode], placements: &'a [Placement]) -> Result<Board<'a>, PlanError> {
        let (node_entries, racks) = index_nodes(nodes)?;
        let mut order: Vec<usize> = (0..placements.len()).collect();
        if !placements.is_sorted_by_key(|placement| placement.partition) {
            order.sort_by_key(|position| placements[*position].partition);
        }
        let zeros = || vec![0; node_entries.len()];
        let mut board = Board {
            load: zeros(),
            current_load: zeros(),
            rack_of: node_entries.iter().map(|node_entry| node_entry.rack).collect(),
            accepts_replicas: node_entries
                .iter()
                .map(|node_entry| node_entry.state == PlanNodeState::Takes)
                .collect(),
            rows: Vec::with_capacity(placements.len()),
            slots: Vec::new(),
            current: Vec::new(),
            vacancies: 0,
            dropped: Vec::new(),
            node_entries,
            racks,
            placements,
        };
        board.read(&order)?;
        board.lay_out()?;
        Ok(board)
    }

    /// Reads the current replicas of all partitions.
    fn read(&mut self, order: &[usize]) -> Result<(), PlanError> {
        let lookup = Lookup::new(&self.node_entries);
        let mut caps = SortedMap::new();
        let mut before: Option<PartitionId> = None;
        let mut topic = 0;
        for source in order.iter().copied() {
            let Placement { partition, key, factor, replicas } = &self.placements[source];
            if before == Some(*partition) {
                return Err(PlanError::PartitionTwice(*partition));
            }
            if *factor == 0 {
                return Err(PlanError::Factorless(*partition));
            }
            if before.is_some_and(|before| before.topic != partition.topic) {
                topic += 1;
            }
            before = Some(*partition);
            let rack_cap = *caps.entry(*factor).or_insert_with(|| rack_cap(&self.racks, *factor));
            let current_first = to_index(self.current.len())?;
            for replica in replicas {
                let node = lookup.find(*replica);
                self.current.push(node.unwrap_or(NO_NODE));
                if let Some(node) = node {
                    self.current_load[to_usize(node)] += 1;
                }
            }
            let current_end = to_index(self.current.len())?;
            self.rows.push(Row {
                source,
                key: *key,
                topic,
                first: 0,
                end: 0,
                current_first,
                current_end,
                rack_cap,
                shortfall: 0,
            });
        }
        Ok(())
    }

    /// Creates the slots of each partition: first the replicas that may stay, in their order, then the empty slots.
    fn lay_out(&mut self) -> Result<(), PlanError> {
        let recipients: usize = self.racks.iter().map(|rack| rack.recipients.len()).sum();
        for number in 0..self.rows.len() {
            let start = self.slots.len();
            self.rows[number].first = to_index(start)?;
            for position in self.rows[number].current_range() {
                let node = self.current[position];
                let stays =
                    node != NO_NODE && self.node_entries[to_usize(node)].state != PlanNodeState::Leaves;
                if stays && !self.slots[start..].contains(&node) {
                    self.slots.push(node);
                }
            }
            self.drop_surplus(number);
            let kept = self.slots.len() - start;
            let unavailable =
                self.slots[start..].iter().filter(|node| !self.accepts_replicas(**node)).count();
            let factor = self.factor(&self.rows[number]);
            let possible = factor.min(recipients + unavailable).max(kept);
            self.slots.resize(start + possible, NO_NODE);
            let row = &mut self.rows[number];
            row.shortfall = u32::try_from(factor - possible).expect("at most the factor");
            row.end = to_index(self.slots.len())?;
            self.vacancies += to_u64(possible - kept);
            for slot in start..start + kept {
                self.load[to_usize(self.slots[slot])] += 1;
            }
        }
        Ok(())
    }

    fn factor(&self, row: &Row) -> usize {
        usize::from(self.placements[row.source].factor)
    }

    /// Drops the replicas of a row that cannot stay: additional ones in a rack, and those beyond the replication
    /// factor. The slots of the row must be the last ones.
    ///
    /// It drops replicas from racks with too many first, then from unavailable nodes, then from the fullest node.
    fn drop_surplus(&mut self, number: usize) {
        loop {
            let row = &self.rows[number];
            let slots = &self.slots[to_usize(row.first)..];
            let has_surplus = slots.len() > self.factor(row);
            let in_excess = |node: u32| {
                let rack = self.rack_of(node);
                self.accepts_replicas(node) && self.count_in_rack(slots, rack) > self.cap_in(row, rack)
            };
            let candidates = slots.iter().copied().filter(|node| has_surplus || in_excess(*node));
            let worst = candidates.max_by(|a, b| {
                let excess = in_excess(*a).cmp(&in_excess(*b));
                let unavailability = (!self.accepts_replicas(*a)).cmp(&!self.accepts_replicas(*b));
                excess.then(unavailability).then_with(|| self.compare_load(row, *a, *b))
            });
            let Some(worst) = worst else { return };
            let position = slots.iter().position(|node| *node == worst).expect("it was found there");
            let slot = to_usize(row.first) + position;
            self.slots.remove(slot);
            self.current_load[to_usize(worst)] -= 1;
            if self.accepts_replicas(worst) {
                self.dropped.push((number, worst));
            }
        }
    }

    /// Compares two nodes by their current replicas relative to their weight. Of equal nodes, the one with the lower
    /// score for the row is greater.
    fn compare_load(&self, row: &Row, a: u32, b: u32) -> Ordering {
        let fullness = |node: u32, other: u32| {
            u128::from(self.current_load[to_usize(node)])
                * u128::from(self.node_entries[to_usize(other)].weight)
        };
        let score = |node: u32| hash::score(row.key, self.node_entries[to_usize(node)].hash);
        fullness(a, b).cmp(&fullness(b, a)).then_with(|| score(b).cmp(&score(a))).then_with(|| a.cmp(&b))
    }

    pub(super) fn accepts_replicas(&self, node: u32) -> bool {
        self.accepts_replicas[to_usize(node)]
    }

    pub(super) fn rack_of(&self, node: u32) -> usize {
        self.rack_of[to_usize(node)]
    }

    /// Returns the number of the pool, which contains the nodes without a rack.
    pub(super) fn pool(&self) -> usize {
        self.racks.len() - 1
    }

    fn current_of(&self, row: &Row) -> &[u32] {
        &self.current[row.current_range()]
    }

    pub(super) fn slots_of(&self, row: &Row) -> &[u32] {
        &self.slots[to_usize(row.first)..to_usize(row.end)]
    }

    /// Returns the maximum number of replicas of a row in a rack.
    pub(super) fn cap_in(&self, row: &Row, rack: usize) -> u32 {
        if rack == self.pool() { u32::MAX } else { row.rack_cap }
    }

    /// Returns how many of these slots are in a rack.
    pub(super) fn count_in_rack(&self, slots: &[u32], rack: usize) -> u32 {
        let inside = |node: &&u32| **node != NO_NODE && self.rack_of(**node) == rack;
        u32::try_from(slots.iter().filter(inside).count()).expect("at most the factor")
    }

    /// Returns whether a replica of a row may move to `rack` when the one on `leaving` is removed.
    pub(super) fn has_capacity(&self, row: &Row, rack: usize, leaving: u32) -> bool {
        effort::spend(1);
        if rack == self.pool() {
            return true;
        }
        let leaves_this_rack = leaving != NO_NODE && self.rack_of(leaving) == rack;
        let cap = if leaves_this_rack { row.rack_cap + 1 } else { row.rack_cap };
        self.count_in_rack(self.slots_of(row), rack) < cap
    }

    /// Puts another node into a slot.
    pub(super) fn put(&mut self, slot: usize, node: u32) {
        let before = core::mem::replace(&mut self.slots[slot], node);
        if before != NO_NODE {
            self.load[to_usize(before)] -= 1;
        }
        if node != NO_NODE {
            self.load[to_usize(node)] += 1;
        }
    }

    /// Replaces `from` by `to` in a row.
    pub(super) fn replace(&mut self, row: usize, from: u32, to: u32) {
        let first = to_usize(self.rows[row].first);
        let position = self.slots_of(&self.rows[row]).iter().position(|node| *node == from);
        self.put(first + position.expect("the node is in the row"), to);
    }

    /// Returns how many dropped replicas are back on their node, because there was no better place.
    pub(super) fn restored(&self) -> usize {
        let is_back = |(row, node): &&(usize, u32)| self.slots_of(&self.rows[*row]).contains(node);
        self.dropped.iter().filter(is_back).count()
    }

    /// Returns whether a replica of a row was dropped although another one could have been dropped instead.
    pub(super) fn has_dropped(&self, number: usize) -> bool {
        self.dropped.binary_search_by_key(&number, |(row, _)| *row).is_ok()
    }

    /// Restores the current order in rows with a dropped replica that is back on its node: such a row has not changed.
    pub(super) fn restore_order(&mut self) {
        for (number, node) in core::mem::take(&mut self.dropped) {
            let row = &self.rows[number];
            let current = &self.current[row.current_range()];
            let position = |node: &u32| {
                let position = current.iter().position(|other| other == node && *node != NO_NODE);
                position.unwrap_or(usize::MAX)
            };
            let slots = &mut self.slots[to_usize(row.first)..to_usize(row.end)];
            if slots.contains(&node) {
                slots.sort_by_key(position);
            }
        }
    }

    /// Returns whether a node has a replica of a row now, before the plan.
    pub(super) fn had_replica(&self, row: &Row, node: u32) -> bool {
        self.current_of(row).contains(&node)
    }

    /// Returns the number of replicas that must be copied to nodes that do not have them.
    pub(super) fn moves(&self) -> u64 {
        let copies = |row: &Row| {
            if self.slots_of(row) == self.current_of(row) {
                return 0;
            }
            let new = |node: &&u32| **node != NO_NODE && !self.had_replica(row, **node);
            self.slots_of(row).iter().filter(new).count()
        };
        self.rows.iter().map(|row| to_u64(copies(row))).sum()
    }

    pub(super) fn partition(&self, row: &Row) -> PartitionId {
        self.placements[row.source].partition
    }

    /// Returns the partitions that differ from their current state.
    pub(super) fn changes(&self) -> Vec<Change> {
        let change = |row: &Row| {
            let assigned = || self.slots_of(row).iter().copied().filter(|node| *node != NO_NODE);
            let current = self.current_of(row);
            // The order of the replicas after the first one has no meaning.
            let is_same = current.first().copied() == assigned().next()
                && current.len() == assigned().count()
                && assigned().all(|node| current.contains(&node));
            (!is_same).then(|| Change {
                partition: self.placements[row.source].partition,
                from: self.placements[row.source].replicas.clone(),
                to: assigned().map(|node| self.node_entries[to_usize(node)].id).collect(),
            })
        };
        self.rows.iter().filter_map(change).collect()
    }
}

fn to_index(length: usize) -> Result<u32, PlanError> {
    u32::try_from(length).map_err(|_| PlanError::TooMany)
}

/// Returns how many replicas of a partition may be in one rack: one, if there are as many racks as replicas.
fn rack_cap(racks: &[Rack], factor: u16) -> u32 {
    let (pool, racks) = racks.split_last().expect("the pool is always there");
    let capacity_with = |cap: u32| racks.iter().map(|rack| u64::from(rack.nodes.min(cap))).sum::<u64>();
    let max = u32::from(factor);
    (1..max).find(|cap| capacity_with(*cap) + u64::from(pool.nodes) >= u64::from(factor)).unwrap_or(max)
}

fn index_nodes(nodes: &[PlanNode]) -> Result<(Vec<NodeEntry>, Vec<Rack>), PlanError> {
    let mut sorted: Vec<&PlanNode> = nodes.iter().collect();
    sorted.sort_by_key(|node| node.id);
    let names: SortedMap<&str, ()> =
        nodes.iter().filter_map(|node| Some((node.rack.as_deref()?, ()))).collect();
    let empty = |name: &str| Rack { hash: hash::node(name), recipients: Vec::new(), nodes: 0 };
    let mut racks: Vec<Rack> = names.keys().map(|name| empty(name)).chain([empty("")]).collect();
    let number: SortedMap<&str, usize> =
        names.keys().enumerate().map(|(number, name)| (*name, number)).collect();
    let mut node_entries: Vec<NodeEntry> = Vec::with_capacity(nodes.len());
    for node in sorted {
        if node_entries.last().is_some_and(|node_entry| node_entry.id == node.id) {
            return Err(PlanError::NodeTwice(node.id));
        }
        if node.weight == 0 {
            return Err(PlanError::Weightless(node.id));
        }
        let rack = node.rack.as_deref().map_or(racks.len() - 1, |name| number[name]);
        if node.standing != PlanNodeState::Leaves {
            racks[rack].nodes += 1;
        }
        if node.standing == PlanNodeState::Takes {
            racks[rack].recipients.push(u32::try_from(node_entries.len()).map_err(|_| PlanError::TooMany)?);
        }
        node_entries.push(NodeEntry {
            id: node.id,
            hash: hash::node(&node.id.to_string()),
            weight: node.weight,
            rack,
            state: node.standing,
            capacity: node.capacity.map_or(u64::MAX, u64::from),
            burden: node.burden,
        });
    }
    Ok((node_entries, racks))
}

/// Finds the number of a node by its ID.
struct Lookup {
    ids: Vec<NodeId>,
    /// Numbers by ID, used if IDs are small, as they usually are: one access instead of a search.
    direct: Vec<u32>,
}

impl Lookup {
    /// Maximum ratio of the greatest ID to the number of nodes for which the direct table is used.
    const SPARSENESS_MAX: u64 = 8;

    fn new(node_entries: &[NodeEntry]) -> Lookup {
        let ids: Vec<NodeId> = node_entries.iter().map(|node_entry| node_entry.id).collect();
        let greatest = ids.last().map_or(0, |id| id.value());
        let mut direct = Vec::new();
        if greatest / Lookup::SPARSENESS_MAX <= to_u64(ids.len()) {
            direct.resize(to_usize(greatest) + 1, NO_NODE);
            for (id, number) in ids.iter().zip(0..) {
                direct[to_usize(id.value())] = number;
            }
        }
        Lookup { ids, direct }
    }

    fn find(&self, node: NodeId) -> Option<u32> {
        if self.direct.is_empty() {
            let position = self.ids.binary_search(&node).ok()?;
            return u32::try_from(position).ok();
        }
        let position = usize::try_from(node.value()).ok()?;
        self.direct.get(position).copied().filter(|number| *number != NO_NODE)
    }
}
