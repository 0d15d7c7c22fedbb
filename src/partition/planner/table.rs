//! The table that the planner works on.
//!
//! Each partition has a *row* of *slots*, one for each replica that it can have. A slot contains a node, or is empty.
//! Nodes are referred to by their `u32` index in [`PlacementTable::nodes`], and racks by their index in
//! [`PlacementTable::racks`].
//!
//! A *recipient* is a node that [takes](PlanNodeState::Takes) new replicas. An *unavailable* node only
//! [keeps](PlanNodeState::Keeps) the ones that it has, and the later steps of the planner do not change its slots. A *leaving*
//! node [loses](PlanNodeState::Leaves) all of its replicas.

use core::cmp::Ordering;
use core::ops::Range;
use std::collections::BTreeSet;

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

/// The [rack cap](Row::rack_cap) that means no limit.
pub(super) const NO_RACK_CAP: u32 = u32::MAX;

/// The [capacity](NodeInfo::capacity) that means no limit.
const UNLIMITED_CAPACITY: u64 = u64::MAX;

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
    /// Maximum number of replicas on the node, or `UNLIMITED_CAPACITY`.
    pub(super) capacity: u64,
    /// Number of replicas on the node that are not part of the plan.
    pub(super) external_load: u64,
}

/// The nodes of one failure domain. The last `Rack` is a pseudo-rack: it contains all nodes without a rack.
pub(super) struct Rack {
    /// Hash of its name, which breaks ties.
    pub(super) hash: u64,
    /// Its nodes that take new replicas.
    pub(super) recipients: Vec<u32>,
    /// Number of its recipients and unavailable nodes.
    pub(super) node_count: u32,
}

/// One partition in the table.
pub(super) struct Row {
    /// Index in `PlacementTable::placements`.
    placement_index: usize,
    /// Hash of the partition, which breaks ties.
    pub(super) partition_hash: u64,
    /// Index of its topic among the topics of the plan.
    pub(super) topic_index: u32,
    /// Its slots: a range of [`PlacementTable::slots`].
    slots: Range<u32>,
    /// Its replicas before the plan: a range of `PlacementTable::initial_replicas`.
    initial_replicas: Range<u32>,
    /// Maximum number of its replicas in one rack.
    pub(super) rack_cap: u32,
    /// Number of replicas for which it has no slot, because there are too few nodes.
    pub(super) missing_slot_count: u32,
}

impl Row {
    /// Returns the indexes of its slots in [`PlacementTable::slots`].
    pub(super) fn slot_range(&self) -> Range<usize> {
        to_usize(self.slots.start)..to_usize(self.slots.end)
    }

    pub(super) fn slot_count(&self) -> u32 {
        self.slots.end - self.slots.start
    }

    /// Returns the indexes of its replicas before the plan in `PlacementTable::initial_replicas`.
    fn initial_range(&self) -> Range<usize> {
        to_usize(self.initial_replicas.start)..to_usize(self.initial_replicas.end)
    }
}

/// A surplus replica that was dropped from a recipient. Another replica of the row could have been dropped instead, so
/// a later step may put this one back at no cost.
pub(super) struct TentativeDrop {
    row_index: usize,
    node: u32,
}

/// The placement that is being planned.
pub(super) struct PlacementTable<'a> {
    /// All nodes, in ascending order of ID.
    pub(super) nodes: Vec<NodeInfo>,
    /// All racks, in ascending order of name, and then the pseudo-rack.
    pub(super) racks: Vec<Rack>,
    /// One row for each partition, in ascending order of ID.
    pub(super) rows: Vec<Row>,
    /// The slots of all rows. Each holds an index in `nodes`, or [`NO_NODE`].
    pub(super) slots: Vec<u32>,
    /// Number of slots that contain each node.
    pub(super) load: Vec<u64>,
    /// Number of slots that were empty at the start. Filling each costs one move.
    pub(super) initial_vacancy_count: u64,
    /// In ascending order of row.
    pub(super) tentative_drops: Vec<TentativeDrop>,
    /// The replicas of all rows before the plan, with `NO_NODE` for nodes that are not known.
    initial_replicas: Vec<u32>,
    /// Number of replicas on each node before the plan, less those that `drop_surplus` has dropped so far.
    remaining_load: Vec<u64>,
    /// Rack of each node. This list and the next are compact copies of data in `nodes`, for the inner loops.
    rack_by_node: Vec<usize>,
    is_recipient_by_node: Vec<bool>,
    /// The input of the planner.
    placements: &'a [Placement],
}

impl<'a> PlacementTable<'a> {
    pub(super) fn new(
        plan_nodes: &[PlanNode],
        placements: &'a [Placement],
    ) -> Result<PlacementTable<'a>, PlanError> {
        let (nodes, racks) = build_nodes_and_racks(plan_nodes)?;
        let mut placement_order: Vec<usize> = (0..placements.len()).collect();
        if !placements.is_sorted_by_key(|placement| placement.partition) {
            placement_order.sort_by_key(|placement_index| placements[*placement_index].partition);
        }
        let mut table = PlacementTable {
            load: vec![0; nodes.len()],
            remaining_load: vec![0; nodes.len()],
            rack_by_node: nodes.iter().map(|node_info| node_info.rack).collect(),
            is_recipient_by_node: nodes
                .iter()
                .map(|node_info| node_info.state == PlanNodeState::Takes)
                .collect(),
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

    /// Creates a row for each partition, with its replicas before the plan.
    ///
    /// Its `slots` and `missing_slot_count` are placeholders until `create_slots` sets them.
    fn read_initial_replicas(&mut self, placement_order: &[usize]) -> Result<(), PlanError> {
        let node_lookup = NodeLookup::new(&self.nodes);
        let mut rack_cap_by_factor = SortedMap::new();
        let mut previous_partition: Option<PartitionId> = None;
        let mut topic_index = 0;
        for placement_index in placement_order.iter().copied() {
            let Placement { partition, key: partition_hash, factor, replicas } =
                &self.placements[placement_index];
            if previous_partition == Some(*partition) {
                return Err(PlanError::PartitionTwice(*partition));
            }
            if *factor == 0 {
                return Err(PlanError::Factorless(*partition));
            }
            if previous_partition.is_some_and(|previous| previous.topic != partition.topic) {
                topic_index += 1;
            }
            previous_partition = Some(*partition);
            let rack_cap =
                *rack_cap_by_factor.entry(*factor).or_insert_with(|| smallest_rack_cap(&self.racks, *factor));
            let initial_start = to_index(self.initial_replicas.len())?;
            for replica_id in replicas {
                let node = node_lookup.index_of(*replica_id);
                self.initial_replicas.push(node.unwrap_or(NO_NODE));
                if let Some(node) = node {
                    self.remaining_load[to_usize(node)] += 1;
                }
            }
            let initial_end = to_index(self.initial_replicas.len())?;
            self.rows.push(Row {
                placement_index,
                partition_hash: *partition_hash,
                topic_index,
                slots: 0..0,
                initial_replicas: initial_start..initial_end,
                rack_cap,
                missing_slot_count: 0,
            });
        }
        Ok(())
    }

    /// Creates the slots of each partition: first the replicas that may stay, in their order, then the empty slots.
    fn create_slots(&mut self) -> Result<(), PlanError> {
        let recipient_count: usize = self.racks.iter().map(|rack| rack.recipients.len()).sum();
        for row_index in 0..self.rows.len() {
            let first_slot = self.slots.len();
            self.rows[row_index].slots.start = to_index(first_slot)?;
            for position in self.rows[row_index].initial_range() {
                let node = self.initial_replicas[position];
                let may_stay = node != NO_NODE && self.node(node).state != PlanNodeState::Leaves;
                if may_stay && !self.slots[first_slot..].contains(&node) {
                    self.slots.push(node);
                }
            }
            self.drop_surplus(row_index);
            let kept_count = self.slots.len() - first_slot;
            let unavailable_count =
                self.slots[first_slot..].iter().filter(|node| !self.is_recipient(**node)).count();
            let factor = self.replication_factor(&self.rows[row_index]);
            // Each slot needs its own node: a recipient, or an unavailable node that has the replica already.
            let slot_count = factor.min(recipient_count + unavailable_count);
            self.slots.resize(first_slot + slot_count, NO_NODE);
            let row = &mut self.rows[row_index];
            row.missing_slot_count = u32::try_from(factor - slot_count).expect("at most the factor");
            row.slots.end = to_index(self.slots.len())?;
            self.initial_vacancy_count += to_u64(slot_count - kept_count);
            for slot in first_slot..first_slot + kept_count {
                self.load[to_usize(self.slots[slot])] += 1;
            }
        }
        Ok(())
    }

    /// Returns the replication factor of a row.
    fn replication_factor(&self, row: &Row) -> usize {
        usize::from(self.placements[row.placement_index].factor)
    }

    /// Drops the replicas of a row that exceed its rack cap or its replication factor. The slots of the row must be at
    /// the end of `self.slots`.
    ///
    /// It drops replicas from racks with too many first, then from unavailable nodes, then from the fullest node.
    fn drop_surplus(&mut self, row_index: usize) {
        loop {
            let row = &self.rows[row_index];
            let first_slot = to_usize(row.slots.start);
            let slots = &self.slots[first_slot..];
            let exceeds_factor = slots.len() > self.replication_factor(row);
            let exceeds_rack_cap = |node: u32| {
                let rack = self.rack_of(node);
                self.is_recipient(node) && self.count_in_rack(slots, rack) > self.rack_cap_for(row, rack)
            };
            let candidates = slots.iter().copied().filter(|node| exceeds_factor || exceeds_rack_cap(*node));
            // `true` sorts after `false`, so the maximum is the node to drop first.
            let dropped_node = candidates.max_by(|a, b| {
                let by_rack_excess = exceeds_rack_cap(*a).cmp(&exceeds_rack_cap(*b));
                let is_unavailable = |node: u32| !self.is_recipient(node);
                let by_unavailability = is_unavailable(*a).cmp(&is_unavailable(*b));
                by_rack_excess.then(by_unavailability).then_with(|| self.compare_load(row, *a, *b))
            });
            let Some(dropped_node) = dropped_node else { return };
            let position = slots.iter().position(|node| *node == dropped_node).expect("it was found there");
            self.slots.remove(first_slot + position);
            self.remaining_load[to_usize(dropped_node)] -= 1;
            if self.is_recipient(dropped_node) {
                self.tentative_drops.push(TentativeDrop { row_index, node: dropped_node });
            }
        }
    }

    /// Compares two nodes by their `remaining_load` relative to their weight. In a tie, the node with the lower
    /// rendezvous hash for the row counts as fuller.
    fn compare_load(&self, row: &Row, a: u32, b: u32) -> Ordering {
        // Multiplying by the weight of the other node compares `load / weight` without a division.
        let scaled_load = |node: u32, other: u32| {
            u128::from(self.remaining_load[to_usize(node)]) * u128::from(self.node(other).weight)
        };
        let score = |node: u32| hash::score(row.partition_hash, self.node(node).hash);
        scaled_load(a, b)
            .cmp(&scaled_load(b, a))
            .then_with(|| score(b).cmp(&score(a)))
            .then_with(|| a.cmp(&b))
    }

    pub(super) fn node(&self, node: u32) -> &NodeInfo {
        &self.nodes[to_usize(node)]
    }

    /// Iterates over the nodes that take new replicas, rack by rack.
    pub(super) fn recipients(&self) -> impl Iterator<Item = u32> {
        self.racks.iter().flat_map(|rack| &rack.recipients).copied()
    }

    pub(super) fn is_recipient(&self, node: u32) -> bool {
        self.is_recipient_by_node[to_usize(node)]
    }

    pub(super) fn rack_of(&self, node: u32) -> usize {
        self.rack_by_node[to_usize(node)]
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

    /// Iterates over the nodes in the slots of a row, skipping empty slots.
    pub(super) fn nodes_of(&self, row: &Row) -> impl Iterator<Item = u32> {
        self.slots_of(row).iter().copied().filter(|node| *node != NO_NODE)
    }

    /// Returns the maximum number of replicas of a row in a rack.
    pub(super) fn rack_cap_for(&self, row: &Row, rack: usize) -> u32 {
        if self.is_pseudo_rack(rack) { NO_RACK_CAP } else { row.rack_cap }
    }

    /// Returns how many of these slots contain a node of a rack.
    pub(super) fn count_in_rack(&self, slots: &[u32], rack: usize) -> u32 {
        let is_in_rack = |node: &&u32| **node != NO_NODE && self.rack_of(**node) == rack;
        u32::try_from(slots.iter().filter(is_in_rack).count()).expect("at most the factor")
    }

    /// Returns whether a replica of a row may move to `rack` from `source_node`, which is `None` for a new replica.
    pub(super) fn rack_has_room(&self, row: &Row, rack: usize, source_node: Option<u32>) -> bool {
        effort::spend(1);
        if self.is_pseudo_rack(rack) {
            return true;
        }
        // A replica that moves within the rack frees its own place.
        let moves_within_rack = source_node.is_some_and(|node| self.rack_of(node) == rack);
        let cap = if moves_within_rack { row.rack_cap + 1 } else { row.rack_cap };
        self.count_in_rack(self.slots_of(row), rack) < cap
    }

    /// Puts a node into a slot, or empties it if `node` is [`NO_NODE`], and updates the loads.
    pub(super) fn set_slot(&mut self, slot: usize, node: u32) {
        let previous_node = core::mem::replace(&mut self.slots[slot], node);
        if previous_node != NO_NODE {
            self.load[to_usize(previous_node)] -= 1;
        }
        if node != NO_NODE {
            self.load[to_usize(node)] += 1;
        }
    }

    /// Replaces node `from` by node `to` in a row. Either can be [`NO_NODE`], to fill or to empty a slot.
    pub(super) fn replace_node(&mut self, row_index: usize, from: u32, to: u32) {
        let first_slot = to_usize(self.rows[row_index].slots.start);
        let position = self.slots_of(&self.rows[row_index]).iter().position(|node| *node == from);
        self.set_slot(first_slot + position.expect("the node is in the row"), to);
    }

    /// Returns how many tentatively dropped replicas are back on their node, because there was no better place.
    pub(super) fn undone_drop_count(&self) -> usize {
        let is_back = |tentative_drop: &&TentativeDrop| {
            self.slots_of(&self.rows[tentative_drop.row_index]).contains(&tentative_drop.node)
        };
        self.tentative_drops.iter().filter(is_back).count()
    }

    /// Returns whether a row has a [`TentativeDrop`].
    pub(super) fn has_tentative_drop(&self, row_index: usize) -> bool {
        self.tentative_drops
            .binary_search_by_key(&row_index, |tentative_drop| tentative_drop.row_index)
            .is_ok()
    }

    /// Restores the initial order in each row whose tentative drop was undone, so that its preferred leader does not
    /// change needlessly. This clears `tentative_drops`.
    pub(super) fn restore_order_after_undone_drops(&mut self) {
        for TentativeDrop { row_index, node } in core::mem::take(&mut self.tentative_drops) {
            let row = &self.rows[row_index];
            let initial_replicas = &self.initial_replicas[row.initial_range()];
            // New replicas and empty slots go last.
            let initial_position = |node: &u32| {
                let last_position = initial_replicas.len();
                if *node == NO_NODE {
                    return last_position;
                }
                initial_replicas.iter().position(|other| other == node).unwrap_or(last_position)
            };
            let slots = &mut self.slots[row.slot_range()];
            if slots.contains(&node) {
                slots.sort_by_key(initial_position);
            }
        }
    }

    /// Returns whether a node had a replica of a row before the plan.
    pub(super) fn had_replica(&self, row: &Row, node: u32) -> bool {
        self.initial_replicas_of(row).contains(&node)
    }

    /// Returns the number of replicas that must be copied to nodes that do not have them.
    pub(super) fn move_count(&self) -> u64 {
        let moves_in_row = |row: &Row| {
            if self.slots_of(row) == self.initial_replicas_of(row) {
                return 0;
            }
            self.nodes_of(row).filter(|node| !self.had_replica(row, *node)).count()
        };
        self.rows.iter().map(|row| to_u64(moves_in_row(row))).sum()
    }

    pub(super) fn partition(&self, row: &Row) -> PartitionId {
        self.placements[row.placement_index].partition
    }

    /// Returns the partitions whose replicas or preferred leader the plan changes.
    pub(super) fn changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for row in &self.rows {
            let initial_replicas = self.initial_replicas_of(row);
            // The order of the replicas after the preferred leader has no meaning.
            let has_same_leader = initial_replicas.first().copied() == self.nodes_of(row).next();
            let has_same_nodes = initial_replicas.len() == self.nodes_of(row).count()
                && self.nodes_of(row).all(|node| initial_replicas.contains(&node));
            if has_same_leader && has_same_nodes {
                continue;
            }
            let placement = &self.placements[row.placement_index];
            changes.push(Change {
                partition: placement.partition,
                from: placement.replicas.clone(),
                to: self.nodes_of(row).map(|node| self.node(node).id).collect(),
            });
        }
        changes
    }
}

/// Converts the length of a list to the `u32` index of its next item.
fn to_index(length: usize) -> Result<u32, PlanError> {
    u32::try_from(length).map_err(|_| PlanError::TooMany)
}

/// Returns the smallest number of replicas per rack with which all `factor` replicas of a partition find a node. It is
/// 1 if there are as many racks as replicas, and `factor` if there are too few nodes.
fn smallest_rack_cap(racks: &[Rack], factor: u16) -> u32 {
    let (pseudo_rack, real_racks) = racks.split_last().expect("the pseudo-rack is always there");
    let is_sufficient = |cap: &u32| {
        let replicas_in_racks: u64 = real_racks.iter().map(|rack| u64::from(rack.node_count.min(*cap))).sum();
        replicas_in_racks + u64::from(pseudo_rack.node_count) >= u64::from(factor)
    };
    let cap_max = u32::from(factor);
    (1..cap_max).find(is_sufficient).unwrap_or(cap_max)
}

/// Validates the nodes, sorts them by ID, and groups them into racks.
fn build_nodes_and_racks(plan_nodes: &[PlanNode]) -> Result<(Vec<NodeInfo>, Vec<Rack>), PlanError> {
    let mut sorted_nodes: Vec<&PlanNode> = plan_nodes.iter().collect();
    sorted_nodes.sort_by_key(|plan_node| plan_node.id);
    let rack_names: BTreeSet<&str> =
        plan_nodes.iter().filter_map(|plan_node| plan_node.rack.as_deref()).collect();
    // The name of a rack is hashed like the ID of a node.
    let empty_rack = |name: &str| Rack { hash: hash::node(name), recipients: Vec::new(), node_count: 0 };
    let mut racks: Vec<Rack> = rack_names.iter().map(|name| empty_rack(name)).collect();
    let pseudo_rack = racks.len();
    let pseudo_rack_name = "";
    racks.push(empty_rack(pseudo_rack_name));
    let rack_by_name: SortedMap<&str, usize> =
        rack_names.iter().enumerate().map(|(rack, name)| (*name, rack)).collect();
    let mut nodes: Vec<NodeInfo> = Vec::with_capacity(plan_nodes.len());
    for plan_node in sorted_nodes {
        if nodes.last().is_some_and(|node_info| node_info.id == plan_node.id) {
            return Err(PlanError::NodeTwice(plan_node.id));
        }
        if plan_node.weight == 0 {
            return Err(PlanError::Weightless(plan_node.id));
        }
        let rack = plan_node.rack.as_deref().map_or(pseudo_rack, |name| rack_by_name[name]);
        if plan_node.standing != PlanNodeState::Leaves {
            racks[rack].node_count += 1;
        }
        if plan_node.standing == PlanNodeState::Takes {
            racks[rack].recipients.push(to_index(nodes.len())?);
        }
        nodes.push(NodeInfo {
            id: plan_node.id,
            hash: hash::node(&plan_node.id.to_string()),
            weight: plan_node.weight,
            rack,
            state: plan_node.standing,
            capacity: plan_node.capacity.map_or(UNLIMITED_CAPACITY, u64::from),
            external_load: plan_node.burden,
        });
    }
    Ok((nodes, racks))
}

/// Finds the index of a node by its ID.
struct NodeLookup {
    /// IDs of all nodes, in ascending order.
    ids: Vec<NodeId>,
    /// Index of each node at the position of its ID, with `NO_NODE` in the gaps. If the IDs are too sparse, this list
    /// is empty, and `ids` is searched instead.
    index_by_id: Vec<u32>,
}

impl NodeLookup {
    /// Maximum ratio of the greatest ID to the number of nodes for which `index_by_id` is built.
    const SPARSENESS_MAX: u64 = 8;

    fn new(nodes: &[NodeInfo]) -> NodeLookup {
        let ids: Vec<NodeId> = nodes.iter().map(|node_info| node_info.id).collect();
        let greatest_id = ids.last().map_or(0, |id| id.value());
        let mut index_by_id = Vec::new();
        let are_ids_dense = greatest_id / NodeLookup::SPARSENESS_MAX <= to_u64(ids.len());
        if are_ids_dense {
            index_by_id.resize(to_usize(greatest_id) + 1, NO_NODE);
            for (id, node_index) in ids.iter().zip(0..) {
                index_by_id[to_usize(id.value())] = node_index;
            }
        }
        NodeLookup { ids, index_by_id }
    }

    fn index_of(&self, id: NodeId) -> Option<u32> {
        if self.index_by_id.is_empty() {
            let position = self.ids.binary_search(&id).ok()?;
            return u32::try_from(position).ok();
        }
        let position = usize::try_from(id.value()).ok()?;
        let node_index = *self.index_by_id.get(position)?;
        if node_index == NO_NODE { None } else { Some(node_index) }
    }
}
