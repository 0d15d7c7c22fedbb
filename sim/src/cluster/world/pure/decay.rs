//! The fault `decay`, in which records and snapshots are damaged on several running nodes, and the scrub and the repair that undo it.

use std::collections::BTreeSet;

use rivven_cluster::id::RequestId;
use rivven_cluster::node::{Caller, Input, Request};
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::primitives::to_usize;

use super::event::Event;
use super::lifecycle::RESTART_DELAY_MILLIS;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::storage::block_device::Cut;
use crate::cluster::world::identities::store_owner;
use crate::cluster::world::inventory::{BatchId, Inventory};
use crate::kit::faults::{Fault, FaultKind};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Draw;
use crate::reachable;

/// Rate of the scrub while records decay, in bytes per second. A pass takes two seconds.
const SCRUB_BYTES_PER_SECOND: u64 = 128 * 1024 * 1024;

/// Random bits that decide what one step of the fault damages.
#[derive(Clone, Copy)]
struct DamageChoice(u64);

impl DamageChoice {
    /// True in one of 16 steps.
    fn hits_snapshot(self) -> bool {
        self.0 % 16 == 1
    }

    /// True in one of 8 steps. The others hit the payload of the batch.
    fn hits_header(self) -> bool {
        self.0.is_multiple_of(8)
    }

    /// True in half of the steps. It uses bit 3, which [`hits_header`](Self::hits_header) does not look at.
    fn loses_checkpoint(self) -> bool {
        self.0 & 8 == 0
    }

    /// Chooses one of `batch_count` batches by the upper 32 bits, if there are any batches.
    fn batch_index(self, batch_count: usize) -> Option<usize> {
        to_usize(self.0 >> 32).checked_rem(batch_count)
    }
}

impl<A: Application> World<A> {
    /// Damages a batch on a random host, and schedules the next one while the fault lasts.
    pub(super) fn on_decay_step(&mut self, fault_index: usize) {
        let fault_id = self.scenario.faults[fault_index].id;
        let ends_millis = self.scenario.faults[fault_index].ends;
        if self.now >= ends_millis * MILLISECOND {
            return;
        }
        let rng = self.choices.stream(Draw::Fault, fault_id);
        self.queue.push(self.now + rng.between(20, 150) * MILLISECOND, Event::FaultStep { fault_index });
        let node = rng.between(1, self.scenario.shape.nodes + 1);
        let damage = DamageChoice(rng.draw());
        let restarts = rng.chance(1, 4);
        if damage.hits_snapshot() {
            return self.damage_snapshot(node, fault_id);
        }
        if self.host(node).process.is_none() {
            return;
        }
        let has_damaged_batch = self.damage_batch(node, damage);
        if !has_damaged_batch {
            return;
        }
        self.effects.count(fault_id, FaultKind::Decay);
        self.checkers.on_records_decayed(self.roster.id(node));
        if restarts {
            self.end_process(node, Cut::Killed);
            if damage.loses_checkpoint() {
                // A checkpoint is only a cache. Without it, the start reads the damaged segment.
                self.host(node).disk.delete_checkpoint();
            }
            self.schedule_start(node, RESTART_DELAY_MILLIS);
        }
    }

    /// Damages the snapshots of all nodes once the work is over, when no compaction replaces them any more.
    pub(super) fn decay_after_workload(&mut self) {
        let Some(window) = self.scenario.faults.iter().find(|window| window.fault == Fault::Decay) else {
            return;
        };
        let fault_id = window.id;
        for node in 1..=self.scenario.shape.nodes {
            if !self.host(node).has_decayed_after_workload {
                self.host(node).has_decayed_after_workload = true;
                self.damage_snapshot(node, fault_id);
            }
        }
    }

    /// Damages the snapshot of a running node, even if the snapshots of all other nodes are damaged, too.
    fn damage_snapshot(&mut self, node: u64, fault_id: u64) {
        let random_offset = to_usize(self.choices.stream(Draw::Fault, fault_id).below(1 << 30));
        if self.host(node).process.is_some() && self.host(node).disk.damage_snapshot(random_offset) {
            self.effects.count(fault_id, FaultKind::Decay);
            self.checkers.on_records_decayed(self.roster.id(node));
        }
    }

    /// Damages a batch, or the header of its write, unless too few intact copies would be left. Returns whether it has
    /// done any damage.
    fn damage_batch(&mut self, node: u64, damage: DamageChoice) -> bool {
        let candidates = self.host(node).disk.inventory().map(Inventory::intact_batches).unwrap_or_default();
        let Some(batch_index) = damage.batch_index(candidates.len()) else { return false };
        let Some(batch) = candidates.iter().nth(batch_index) else { return false };
        let owner = store_owner(self.configured_id(node));
        let other_hosts = self.hosts.iter().enumerate().filter(|(index, _)| *index != index_of(node));
        let intact_by_host: Vec<_> = other_hosts
            .filter_map(|(_, host)| host.disk.inventory())
            .map(Inventory::intact_batches)
            .collect();
        let copies_min = self.copies_to_keep();
        self.host(node).disk.run_deferred_write();
        let Some(disk) = self.host(node).disk.production_disk() else { return false };
        let Some(decay) = disk.plan_decay(&owner, *batch, damage.hits_header()) else { return false };
        let has_copies = |batch| {
            intact_by_host.iter().filter(|intact_batches| intact_batches.contains(batch)).count()
                >= copies_min
        };
        let may_decay = decay.lost_batches.iter().all(has_copies);
        if may_decay {
            disk.decay(decay);
        }
        may_decay
    }

    /// Returns the number of other hosts on which a batch must stay intact: one, or two if another fault may take one
    /// of them away.
    fn copies_to_keep(&self) -> usize {
        let takes_a_copy = |kind: FaultKind| {
            kind != FaultKind::Decay && (kind.damages() || kind.is_request() || kind.is_operation())
        };
        if self.scenario.faults.iter().any(|window| takes_a_copy(window.fault.kind())) { 2 } else { 1 }
    }

    /// Raises the rate of the scrub of a node that has started, if records decay in this run.
    pub(super) fn speed_up_scrub(&mut self, node: u64) {
        if self.scenario.faults.iter().any(|window| window.fault == Fault::Decay) {
            let request = Request::scrub_rate(SCRUB_BYTES_PER_SECOND);
            self.pass_input(
                node,
                Input::Request { id: RequestId::default(), from: Caller::Operator, request },
            );
        }
    }

    /// Records the result of a scrub or repair task, and restores the batches that no host could repair.
    pub(super) fn on_upkeep_done(&mut self, node: u64, task: &Upkeep, result: &UpkeepResult) {
        if matches!(result, UpkeepResult::Scrubbed(scrub) if !scrub.damaged.is_empty()) {
            reachable!(self.coverage, ScrubFoundDamage);
        }
        if self.host(node).disk.has_replaced_segment() {
            reachable!(self.coverage, SegmentReplaced);
        }
        let owner = store_owner(self.configured_id(node));
        self.host(node).disk.record_upkeep(&owner, task, result);
        for task in self.repairs_of_lost_batches(node) {
            let disk = &mut self.host(node).disk;
            let restore_result = disk.undo_decay(&task);
            disk.record_upkeep(&owner, &task, &restore_result);
        }
    }

    /// Returns the tasks that undo the decay of batches which no host has intact any more.
    ///
    /// The fault leaves a copy of each batch, but the operator may then reduce a partition to its damaged replicas.
    fn repairs_of_lost_batches(&self, node: u64) -> Vec<Upkeep> {
        let Some(inventory) = self.hosts[index_of(node)].disk.inventory() else { return Vec::new() };
        if !inventory.has_decayed() {
            return Vec::new();
        }
        let intact_batches: BTreeSet<_> = self
            .hosts
            .iter()
            .filter_map(|host| host.disk.inventory())
            .flat_map(Inventory::intact_batches)
            .collect();
        let repair_task = |id: BatchId| {
            let original = inventory.original_batches.get(&id)?;
            Some(Upkeep::Repair { partition: id.partition, batches: vec![original.clone()] })
        };
        inventory
            .lost_batches()
            .filter(|batch| !intact_batches.contains(batch))
            .filter_map(repair_task)
            .collect()
    }

    /// Describes a store that a full read still finds damaged, although other nodes have all its lost batches.
    pub(super) fn describe_unrepaired_store(&self, present_nodes: &BTreeSet<u64>) -> Option<String> {
        let node_ids = (1..).map(|host_number| self.roster.id(host_number));
        let hosts = node_ids.zip(&self.hosts).filter(|(id, _)| present_nodes.contains(id));
        if let Some((node, _)) = hosts.clone().find(|(_, host)| host.disk.has_damaged_snapshot()) {
            return Some(format!(
                "the snapshot of node {node} is still damaged, so it could not start again"
            ));
        }
        let inventories: Vec<_> = hosts.filter_map(|(id, host)| Some((id, host.disk.inventory()?))).collect();
        let mut damaged_stores = inventories
            .iter()
            .filter(|(id, inventory)| inventory.has_decayed() && !self.checkers.is_damaged(*id));
        let is_repairable = |inventory: &Inventory| {
            let intact_batches: BTreeSet<_> =
                inventories.iter().flat_map(|(_, other)| other.intact_batches()).collect();
            inventory.lost_batches().all(|batch| intact_batches.contains(&batch))
        };
        let (node, inventory) = damaged_stores.find(|(_, inventory)| is_repairable(inventory))?;
        Some(format!(
            "the store of node {node} is still damaged, and has lost {:?}",
            Vec::from_iter(inventory.lost_batches().map(|id| (id.partition, id.first_offset)))
        ))
    }
}
