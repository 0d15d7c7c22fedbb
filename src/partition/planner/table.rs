//! The data that the planner works on: nodes, racks and partitions as numbers from 0, by ascending ID.
//!
//! The *board* is a table in which each partition has a *row* of *slots*, one for each replica that it can have. A slot contains a node, or is empty. Slots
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

/// A limit on the replicas of a partition in one rack that is never reached.
pub(super) const NO_RACK_CAP: u32 = u32::MAX;

/// Returns `dividend / divisor` as a fixed-point number with 32 fractional bits, so that ratios compare without floats.
pub(super) fn fixed_point_ratio(dividend: impl Into<u128>, divisor: impl Into<u128>) -> u128 {
    (dividend.into() << 32) / divisor.into()
}

/// A node, as the planner sees it.
pub(super) struct NodeInfo {
    pub(super) id: NodeId,
    /// Hash of its ID, which breaks ties.
    pub(super) hash: u64,
    pub(super) weight: u32,
    /// Index in [`PlacementTable::racks`].
    pub(super) rack: usize,
    pub(super) state: PlanNodeState,
    /// Maximum number of replicas on the node.
    pub(super) capacity: u64,
    /// Number of replicas on the node that are not part of the plan.
    pub(super) external_load: u64,
}

/// The nodes of one failure domain. The last `Rack` is a pseudo-rack: it contains all nodes without a rack.
pub(super) struct Rack {
    /// Hash of its name, which breaks ties.
    pub(super) hash: u64,
    /// Nodes that take replicas.
    pub(super) recipients: Vec<u32>,
    /// Number of nodes, including those that only keep their replicas.
    pub(super) node_count: u32,
}

/// A partition. Its slots are a range of [`PlacementTable::slots`].
pub(super) struct Row {
    /// Index in the `placements` argument.
    pub(super) placement_index: usize,
    /// Hash of the partition, which breaks ties.
    pub(super) partition_hash: u64,
    /// Index of its topic among the topics of the plan.
    pub(super) topic_index: u32,
    pub(super) slots_start: u32,
    pub(super) slots_end: u32,
    /// Its replicas before the plan: a range of `PlacementTable::initial_replicas`.
    initial_start: u32,
    initial_end: u32,
    /// Maximum number of its replicas in one rack.
    pub(super) rack_cap: u32,
    /// Number of replicas that it lacks because there are too few nodes.
    pub(super) shortfall: u32,
}

impl Row {
    /// Returns the indexes of its slots in [`PlacementTable::slots`].
    pub(super) fn slot_range(&self) -> Range<usize> {
        to_usize(self.slots_start)..to_usize(self.slots_end)
    }

    pub(super) fn slot_count(&self) -> u32 {
        self.slots_end - self.slots_start
    }

    /// Returns the indexes of its replicas before the plan in `PlacementTable::initial_replicas`.
    fn initial_range(&self) -> Range<usize> {
        to_usize(self.initial_start)..to_usize(self.initial_end)
    }
}

/// A replica that was removed from its row although another one could have been removed instead.
pub(super) struct TentativeDrop {
    row_index: usize,
    node: u32,
}

/// The placement that is being planned.
pub(super) struct PlacementTable<'a> {
    pub(super) nodes: Vec<NodeInfo>,
    pub(super) racks: Vec<Rack>,
    /// One row for each partition, in ascending order of ID.
    pub(super) rows: Vec<Row>,
    /// The slots of all rows. Each holds an index in `nodes`, or [`NO_NODE`].
    pub(super) slots: Vec<u32>,
    /// Number of slots of each node.
    pub(super) load: Vec<u64>,
    /// Number of slots that were empty at the start. Filling each costs one move.
    pub(super) initial_vacancy_count: u64,
    /// Replicas that were dropped although another one could have been dropped instead, in ascending order of row.
    pub(super) tentative_drops: Vec<TentativeDrop>,
    /// The replicas of all rows before the plan, with `NO_NODE` for nodes that are not known.
    initial_replicas: Vec<u32>,
    /// Number of replicas on each node before the plan, less those dropped so far. The fullest node drops a surplus replica.
    remaining_load: Vec<u64>,
    /// Rack of each node. This list and `is_recipient` are separate because they are read most often.
    rack_of: Vec<usize>,
    is_recipient: Vec<bool>,
    placements: &'a [Placement],
}

impl<'a> PlacementTable<'a> {
    pub(super) fn new(
        plan_nodes: &[PlanNode],
        placements: &'a [Placement],
    ) -> Result<PlacementTable<'a>, PlanError> {
        let (nodes, racks) = index_nodes(plan_nodes)?;
        let mut placement_order: Vec<usize> = (0..placements.len()).collect();
        if !placements.is_sorted_by_key(|placement| placement.partition) {
            placement_order.sort_by_key(|placement_index| placements[*placement_index].partition);
        }
        let zeros = || vec![0; nodes.len()];
        let mut table = PlacementTable {
            load: zeros(),
            remaining_load: zeros(),
            rack_of: nodes.iter().map(|node_info| node_info.rack).collect(),
            is_recipient: nodes.iter().map(|node_info| node_info.state == PlanNodeState::Takes).collect(),
            rows: Vec::with_capacity(placements.len()),
            slots: Vec::new(),
            initial_replicas: Vec::new(),
            initial_vacancy_count: 0,
            tentative_drops: Vec::new(),
            nodes,
            racks,
            placements,
        };
        table.read_initial_replicas(&placement_order)?;
        table.create_slots()?;
        Ok(table)
    }

    /// Creates a row for each partition, with its replicas before the plan. `create_slots` sets its slots and shortfall.
    fn read_initial_replicas(&mut self, placement_order: &[usize]) -> Result<(), PlanError> {
        let node_lookup = NodeLookup::new(&self.nodes);
        let mut rack_cap_by_factor = SortedMap::new();
        let mut previous_partition: Option<PartitionId> = None;
        let mut topic_index = 0;
        for placement_index in placement_order.iter().copied() {
            let Placement { partition, key, factor, replicas } = &self.placements[placement_index];
            if previous_partition == Some(*partition) {
                return Err(PlanError::PartitionTwice(*partition));
            }
            if *factor == 0 {
                return Err(PlanError::Factorless(*partition));
            }
            if previous_partition
                .is_some_and(|previous_partition| previous_partition.topic != partition.topic)
            {
                topic_index += 1;
            }
            previous_partition = Some(*partition);
            let rack_cap =
                *rack_cap_by_factor.entry(*factor).or_insert_with(|| smallest_rack_cap(&self.racks, *factor));
            let initial_start = to_index(self.initial_replicas.len())?;
            for replica in replicas {
                let node = node_lookup.find(*replica);
                self.initial_replicas.push(node.unwrap_or(NO_NODE));
                if let Some(node) = node {
                    self.remaining_load[to_usize(node)] += 1;
                }
            }
            let initial_end = to_index(self.initial_replicas.len())?;
            self.rows.push(Row {
                placement_index,
                partition_hash: *key,
                topic_index,
                slots_start: 0,
                slots_end: 0,
                initial_start,
                initial_end,
                rack_cap,
                shortfall: 0,
            });
        }
        Ok(())
    }

    /// Creates the slots of each partition: first the replicas that may stay, in their order, then the empty slots.
    fn create_slots(&mut self) -> Result<(), PlanError> {
        let recipient_count: usize = self.racks.iter().map(|rack| rack.recipients.len()).sum();
        for row_index in 0..self.rows.len() {
            let first_slot = self.slots.len();
            self.rows[row_index].slots_start = to_index(first_slot)?;
            for position in self.rows[row_index].initial_range() {
                let node = self.initial_replicas[position];
                let may_stay = node != NO_NODE && self.nodes[to_usize(node)].state != PlanNodeState::Leaves;
                if may_stay && !self.slots[first_slot..].contains(&node) {
                    self.slots.push(node);
                }
            }
            self.drop_surplus(row_index);
            let kept_count = self.slots.len() - first_slot;
            let unavailable_count =
                self.slots[first_slot..].iter().filter(|node| !self.is_recipient(**node)).count();
            let factor = self.factor(&self.rows[row_index]);
            // A replica needs a node that takes replicas, or an unavailable one that has it already.
            let slot_count = factor.min(recipient_count + unavailable_count).max(kept_count);
            self.slots.resize(first_slot + slot_count, NO_NODE);
            let row = &mut self.rows[row_index];
            row.shortfall = u32::try_from(factor - slot_count).expect("at most the factor");
            row.slots_end = to_index(self.slots.len())?;
            self.initial_vacancy_count += to_u64(slot_count - kept_count);
            for slot in first_slot..first_slot + kept_count {
                self.load[to_usize(self.slots[slot])] += 1;
            }
        }
        Ok(())
    }

    fn factor(&self, row: &Row) -> usize {
        usize::from(self.placements[row.placement_index].factor)
    }

    /// Drops the replicas of a row that cannot stay: additional ones in a rack, and those beyond the replication
    /// factor. The slots of the row must be the last ones.
    ///
    /// It drops replicas from racks with too many first, then from unavailable nodes, then from the fullest node.
    fn drop_surplus(&mut self, row_index: usize) {
        loop {
            let row = &self.rows[row_index];
            let slots = &self.slots[to_usize(row.slots_start)..];
            let has_surplus = slots.len() > self.factor(row);
            let exceeds_rack_cap = |node: u32| {
                let rack = self.rack_of(node);
                self.is_recipient(node) && self.count_in_rack(slots, rack) > self.rack_cap_for(row, rack)
            };
            let candidates = slots.iter().copied().filter(|node| has_surplus || exceeds_rack_cap(*node));
            let dropped_node = candidates.max_by(|a, b| {
                let by_rack_excess = exceeds_rack_cap(*a).cmp(&exceeds_rack_cap(*b));
                let is_unavailable = |node: u32| !self.is_recipient(node);
                let by_unavailability = is_unavailable(*a).cmp(&is_unavailable(*b));
                by_rack_excess.then(by_unavailability).then_with(|| self.compare_load(row, *a, *b))
            });
            let Some(dropped_node) = dropped_node else { return };
            let position = slots.iter().position(|node| *node == dropped_node).expect("it was found there");
            let slot = to_usize(row.slots_start) + position;
            self.slots.remove(slot);
            self.remaining_load[to_usize(dropped_node)] -= 1;
            if self.is_recipient(dropped_node) {
                self.tentative_drops.push(TentativeDrop { row_index, node: dropped_node });
            }
        }
    }

    /// Compares two nodes by their `remaining_load` relative to their weight. Of equal nodes, the one with the lower
    /// score for the row is greater.
    fn compare_load(&self, row: &Row, a: u32, b: u32) -> Ordering {
        // Multiplying by the weight of the other node compares `load / weight` without a division.
        let scaled_load = |node: u32, other: u32| {
            u128::from(self.remaining_load[to_usize(node)]) * u128::from(self.nodes[to_usize(other)].weight)
        };
        let score = |node: u32| hash::score(row.partition_hash, self.nodes[to_usize(node)].hash);
        scaled_load(a, b)
            .cmp(&scaled_load(b, a))
            .then_with(|| score(b).cmp(&score(a)))
            .then_with(|| a.cmp(&b))
    }

    pub(super) fn is_recipient(&self, node: u32) -> bool {
        self.is_recipient[to_usize(node)]
    }

    pub(super) fn rack_of(&self, node: u32) -> usize {
        self.rack_of[to_usize(node)]
    }

    /// Returns whether `rack` is the pseudo-rack that contains the nodes without a rack.
    pub(super) fn is_pseudo_rack(&self, rack: usize) -> bool {
        rack == self.racks.len() - 1
    }

    fn initial_replicas_of(&self, row: &Row) -> &[u32] {
        &self.initial_replicas[row.initial_range()]
    }

    pub(super) fn slots_of(&self, row: &Row) -> &[u32] {
        &self.slots[row.slot_range()]
    }

    /// Returns the maximum number of replicas of a row in a rack.
    pub(super) fn rack_cap_for(&self, row: &Row, rack: usize) -> u32 {
        if self.is_pseudo_rack(rack) { NO_RACK_CAP } else { row.rack_cap }
    }

    /// Returns how many of these slots are in a rack.
    pub(super) fn count_in_rack(&self, slots: &[u32], rack: usize) -> u32 {
        let is_in_rack = |node: &&u32| **node != NO_NODE && self.rack_of(**node) == rack;
        u32::try_from(slots.iter().filter(is_in_rack).count()).expect("at most the factor")
    }

    /// Returns whether a replica of a row may move to `rack` from node `source_node`, which is `NO_NODE` for a new replica.
    pub(super) fn rack_has_room(&self, row: &Row, rack: usize, source_node: u32) -> bool {
        effort::spend(1);
        if self.is_pseudo_rack(rack) {
            return true;
        }
        let leaves_this_rack = source_node != NO_NODE && self.rack_of(source_node) == rack;
        let cap = if leaves_this_rack { row.rack_cap + 1 } else { row.rack_cap };
        self.count_in_rack(self.slots_of(row), rack) < cap
    }

    /// Puts another node into a slot.
    pub(super) fn set_slot(&mut self, slot: usize, node: u32) {
        let previous_node = core::mem::replace(&mut self.slots[slot], node);
        if previous_node != NO_NODE {
            self.load[to_usize(previous_node)] -= 1;
        }
        if node != NO_NODE {
            self.load[to_usize(node)] += 1;
        }
    }

    /// Replaces `from` by `to` in a row.
    pub(super) fn replace_node(&mut self, row_index: usize, from: u32, to: u32) {
        let first_slot = to_usize(self.rows[row_index].slots_start);
        let position = self.slots_of(&self.rows[row_index]).iter().position(|node| *node == from);
        self.set_slot(first_slot + position.expect("the node is in the row"), to);
    }

    /// Returns how many dropped replicas are back on their node, because there was no better place.
    pub(super) fn undone_drop_count(&self) -> usize {
        let is_back =
            |replica: &&TentativeDrop| self.slots_of(&self.rows[replica.row_index]).contains(&replica.node);
        self.tentative_drops.iter().filter(is_back).count()
    }

    /// Returns whether a replica of a row was dropped although another one could have been dropped instead.
    pub(super) fn has_tentative_drop(&self, row_index: usize) -> bool {
        self.tentative_drops.binary_search_by_key(&row_index, |replica| replica.row_index).is_ok()
    }

    /// Restores the initial order in rows with a dropped replica that is back on its node: such a row has not changed.
    pub(super) fn restore_order(&mut self) {
        for TentativeDrop { row_index, node } in core::mem::take(&mut self.tentative_drops) {
            let row = &self.rows[row_index];
            let initial_replicas = &self.initial_replicas[row.initial_range()];
            // New replicas and empty slots go last.
            let initial_position = |node: &u32| {
                let position = initial_replicas.iter().position(|other| other == node && *node != NO_NODE);
                position.unwrap_or(usize::MAX)
            };
            let slots = &mut self.slots[row.slot_range()];
            if slots.contains(&node) {
                slots.sort_by_key(initial_position);
            }
        }
    }

    /// Returns whether a node has a replica of a row now, before the plan.
    pub(super) fn had_replica(&self, row: &Row, node: u32) -> bool {
        self.initial_replicas_of(row).contains(&node)
    }

    /// Returns the number of replicas that must be copied to nodes that do not have them.
    pub(super) fn move_count(&self) -> u64 {
        let copy_count = |row: &Row| {
            if self.slots_of(row) == self.initial_replicas_of(row) {
                return 0;
            }
            let is_new_replica = |node: &&u32| **node != NO_NODE && !self.had_replica(row, **node);
            self.slots_of(row).iter().filter(is_new_replica).count()
        };
        self.rows.iter().map(|row| to_u64(copy_count(row))).sum()
    }

    pub(super) fn partition(&self, row: &Row) -> PartitionId {
        self.placements[row.placement_index].partition
    }

    /// Returns the partitions whose replicas or preferred leader the plan changes.
    pub(super) fn changes(&self) -> Vec<Change> {
        let change_of = |row: &Row| {
            let planned_nodes = || self.slots_of(row).iter().copied().filter(|node| *node != NO_NODE);
            let initial_replicas = self.initial_replicas_of(row);
            // The order of the replicas after the first one has no meaning.
            let is_same = initial_replicas.first().copied() == planned_nodes().next()
                && initial_replicas.len() == planned_nodes().count()
                && planned_nodes().all(|node| initial_replicas.contains(&node));
            (!is_same).then(|| Change {
                partition: self.placements[row.placement_index].partition,
                from: self.placements[row.placement_index].replicas.clone(),
                to: planned_nodes().map(|node| self.nodes[to_usize(node)].id).collect(),
            })
        };
        self.rows.iter().filter_map(change_of).collect()
    }
}

fn to_index(length: usize) -> Result<u32, PlanError> {
    u32::try_from(length).map_err(|_| PlanError::TooMany)
}

/// Returns how many replicas of a partition may be in one rack: one, if there are as many racks as replicas.
fn smallest_rack_cap(racks: &[Rack], factor: u16) -> u32 {
    let (pseudo_rack, real_racks) = racks.split_last().expect("the pseudo-rack is always there");
    let is_sufficient = |cap: &u32| {
        let replicas_in_racks: u64 = real_racks.iter().map(|rack| u64::from(rack.node_count.min(*cap))).sum();
        replicas_in_racks + u64::from(pseudo_rack.node_count) >= u64::from(factor)
    };
    let cap_max = u32::from(factor);
    (1..cap_max).find(is_sufficient).unwrap_or(cap_max)
}

fn index_nodes(plan_nodes: &[PlanNode]) -> Result<(Vec<NodeInfo>, Vec<Rack>), PlanError> {
    let mut sorted_nodes: Vec<&PlanNode> = plan_nodes.iter().collect();
    sorted_nodes.sort_by_key(|node| node.id);
    let rack_names: SortedMap<&str, ()> =
        plan_nodes.iter().filter_map(|node| node.rack.as_deref()).map(|name| (name, ())).collect();
    let empty_rack = |name: &str| Rack { hash: hash::node(name), recipients: Vec::new(), node_count: 0 };
    let mut racks: Vec<Rack> = rack_names.keys().map(|name| empty_rack(name)).collect();
    let pseudo_rack = racks.len();
    racks.push(empty_rack(""));
    let rack_by_name: SortedMap<&str, usize> =
        rack_names.keys().enumerate().map(|(rack, name)| (*name, rack)).collect();
    let mut nodes: Vec<NodeInfo> = Vec::with_capacity(plan_nodes.len());
    for node in sorted_nodes {
        if nodes.last().is_some_and(|node_info| node_info.id == node.id) {
            return Err(PlanError::NodeTwice(node.id));
        }
        if node.weight == 0 {
            return Err(PlanError::Weightless(node.id));
        }
        let rack = node.rack.as_deref().map_or(pseudo_rack, |name| rack_by_name[name]);
        if node.standing != PlanNodeState::Leaves {
            racks[rack].node_count += 1;
        }
        if node.standing == PlanNodeState::Takes {
            racks[rack].recipients.push(u32::try_from(nodes.len()).map_err(|_| PlanError::TooMany)?);
        }
        nodes.push(NodeInfo {
            id: node.id,
            hash: hash::node(&node.id.to_string()),
            weight: node.weight,
            rack,
            state: node.standing,
            // No capacity means no limit.
            capacity: node.capacity.map_or(u64::MAX, u64::from),
            external_load: node.burden,
        });
    }
    Ok((nodes, racks))
}

/// Finds the number of a node by its ID.
struct NodeLookup {
    ids: Vec<NodeId>,
    /// Numbers by ID, with `NO_NODE` in the gaps: one access instead of a search. It is empty if the IDs are too sparse.
    index_by_id: Vec<u32>,
}

impl NodeLookup {
    /// Maximum ratio of the greatest ID to the number of nodes for which the direct table is used.
    const SPARSENESS_MAX: u64 = 8;

    fn new(nodes: &[NodeInfo]) -> NodeLookup {
        let ids: Vec<NodeId> = nodes.iter().map(|node_info| node_info.id).collect();
        let greatest_id = ids.last().map_or(0, |id| id.value());
        let mut index_by_id = Vec::new();
        if greatest_id / NodeLookup::SPARSENESS_MAX <= to_u64(ids.len()) {
            index_by_id.resize(to_usize(greatest_id) + 1, NO_NODE);
            for (id, node_index) in ids.iter().zip(0..) {
                index_by_id[to_usize(id.value())] = node_index;
            }
        }
        NodeLookup { ids, index_by_id }
    }

    fn find(&self, node: NodeId) -> Option<u32> {
        if self.index_by_id.is_empty() {
            let position = self.ids.binary_search(&node).ok()?;
            return u32::try_from(position).ok();
        }
        let position = usize::try_from(node.value()).ok()?;
        self.index_by_id.get(position).copied().filter(|node_index| *node_index != NO_NODE)
    }
}
