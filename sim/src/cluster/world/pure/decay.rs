//! The fault `decay`: bit rot in the records and snapshots of several running nodes, which their scrubs find and repair.
//!
//! Hosts are numbered from 1, and the roster maps each to the ID of its current node. The *inventory* of a disk lists its
//! record batches, each of which is intact or *lost* on that disk. *Upkeep* is a scrub or a repair.

use std::collections::BTreeSet;

use rivven_cluster::id::RequestId;
use rivven_cluster::node::{Caller, Input, Request};
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::primitives::to_usize;

use super::event::Event;
use super::lifecycle::RESTART_DELAY_MILLIS;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::world::identities::store_owner;
use crate::cluster::world::inventory::{BatchId, Inventory};
use crate::kit::faults::{Fault, FaultKind};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Draw;
use crate::reachable;

/// Rate of the scrub in a run with decay. A pass then takes two seconds.
const SCRUB_BYTES_PER_SECOND: u64 = 128 * 1024 * 1024;

/// Bound of the random offset of the damage in a snapshot. The offset wraps around at the end of the file.
const SNAPSHOT_OFFSET_BOUND: u64 = 1 << 30;

/// Random bits that decide what one step of the fault damages.
#[derive(Clone, Copy)]
struct DamageChoice {
    bits: u64,
}

impl DamageChoice {
    /// True in one of 16 steps, and never together with [`hits_header`](Self::hits_header).
    fn hits_snapshot(self) -> bool {
        self.bits % 16 == 1
    }

    /// True in one of 8 steps. The others hit the payload of the batch.
    fn hits_header(self) -> bool {
        self.bits.is_multiple_of(8)
    }

    /// True in half of the steps. It uses bit 3, which [`hits_header`](Self::hits_header) does not look at.
    fn loses_checkpoint(self) -> bool {
        self.bits & 0b1000 == 0
    }

    /// Chooses one of `batches` by the upper 32 bits. Returns `None` if there are none.
    fn choose_batch(self, batches: &BTreeSet<BatchId>) -> Option<BatchId> {
        if batches.is_empty() {
            return None;
        }
        let index = to_usize(self.bits >> 32) % batches.len();
        batches.iter().nth(index).copied()
    }
}

impl<A: Application> World<A> {
    /// Damages a batch or the snapshot on a random host, and schedules the next step while the fault lasts.
    pub(super) fn on_decay_step(&mut self, fault_index: usize) {
        let fault_id = self.scenario.faults[fault_index].id;
        let ends_millis = self.scenario.faults[fault_index].ends;
        if self.now >= ends_millis * MILLISECOND {
            return;
        }
        let rng = self.choices.stream(Draw::Fault, fault_id);
        let next_step_delay = rng.between(20, 150) * MILLISECOND;
        self.queue.push(self.now + next_step_delay, Event::FaultStep { fault_index });
        let host_number = rng.between(1, self.scenario.shape.nodes + 1);
        let damage = DamageChoice { bits: rng.draw() };
        let should_restart = rng.chance(1, 4);
        if damage.hits_snapshot() {
            return self.damage_snapshot(host_number, fault_id);
        }
        if self.host(host_number).process.is_none() {
            return;
        }
        let did_damage = self.damage_batch(host_number, damage);
        if !did_damage {
            return;
        }
        self.fault_effects.record(fault_id, FaultKind::Decay);
        self.checkers.on_records_corrupted(self.roster.node_id_on(host_number));
        if should_restart {
            self.kill_process(host_number);
            if damage.loses_checkpoint() {
                // The store's checkpoint is only a cache. Without it, the restarting node reads the damaged segment.
                self.host(host_number).disk.delete_checkpoint();
            }
            self.schedule_start(host_number, RESTART_DELAY_MILLIS);
        }
    }

    /// Damages the snapshots of all nodes once, after the workload has ended, when no compaction replaces them any more.
    pub(super) fn damage_snapshots_after_workload(&mut self) {
        let Some(decay_window) = self.scenario.faults.iter().find(|window| window.fault == Fault::Decay)
        else {
            return;
        };
        let fault_id = decay_window.id;
        for host_number in 1..=self.scenario.shape.nodes {
            if !self.host(host_number).was_final_decay_attempted {
                self.host(host_number).was_final_decay_attempted = true;
                self.damage_snapshot(host_number, fault_id);
            }
        }
    }

    /// Damages the snapshot of a running node, even if the snapshots of all other nodes are damaged, too.
    fn damage_snapshot(&mut self, host_number: u64, fault_id: u64) {
        let random_offset = to_usize(self.choices.stream(Draw::Fault, fault_id).below(SNAPSHOT_OFFSET_BOUND));
        if self.host(host_number).process.is_none() {
            return;
        }
        let did_damage = self.host(host_number).disk.damage_snapshot(random_offset);
        if did_damage {
            self.fault_effects.record(fault_id, FaultKind::Decay);
            self.checkers.on_records_corrupted(self.roster.node_id_on(host_number));
        }
    }

    /// Damages a batch, or the header of its write, unless too few intact copies would be left. Returns whether it has
    /// done any damage.
    fn damage_batch(&mut self, host_number: u64, damage: DamageChoice) -> bool {
        let candidates =
            self.host(host_number).disk.inventory().map(Inventory::intact_batches).unwrap_or_default();
        let Some(chosen_batch) = damage.choose_batch(&candidates) else { return false };
        let owner = store_owner(self.configured_id(host_number));
        let mut intact_on_other_hosts = Vec::new();
        for (other_host_number, host) in (1..).zip(&self.hosts) {
            if other_host_number != host_number
                && let Some(inventory) = host.disk.inventory()
            {
                intact_on_other_hosts.push(inventory.intact_batches());
            }
        }
        let copies_min = self.copies_to_keep();
        self.host(host_number).disk.run_deferred_write();
        // Only the production store has bytes that can decay; the in-memory model has none.
        let Some(disk) = self.host(host_number).disk.production_disk() else { return false };
        let Some(plan) = disk.plan_decay(&owner, chosen_batch, damage.hits_header()) else { return false };
        let intact_copy_count =
            |batch: &BatchId| intact_on_other_hosts.iter().filter(|batches| batches.contains(batch)).count();
        let may_decay = plan.lost_batches.iter().all(|batch| intact_copy_count(batch) >= copies_min);
        if may_decay {
            disk.apply_decay(plan);
        }
        may_decay
    }

    /// Returns the number of other hosts on which a batch must stay intact: one, or two if another fault may take one
    /// of them away.
    fn copies_to_keep(&self) -> usize {
        let may_remove_copy = |kind: FaultKind| {
            let is_done_by_operator = kind.is_operator_request() || kind.is_operation();
            // An *operation* is an incident or a procedure, such as a recovery. Decay is classified as one, too.
            kind != FaultKind::Decay && (kind.destroys_durable_data() || is_done_by_operator)
        };
        let may_lose_a_copy = self.scenario.faults.iter().any(|window| may_remove_copy(window.fault.kind()));
        if may_lose_a_copy { 2 } else { 1 }
    }

    /// Raises the scrub rate of a node that has just started, if records decay in this run.
    pub(super) fn speed_up_scrub(&mut self, host_number: u64) {
        if self.scenario.faults.iter().any(|window| window.fault == Fault::Decay) {
            let request = Request::scrub_rate(SCRUB_BYTES_PER_SECOND);
            // No client has the default request ID, so the reply is dropped.
            self.pass_input(
                host_number,
                Input::Request { id: RequestId::default(), from: Caller::Operator, request },
            );
        }
    }

    /// Records the result of a scrub or repair task, and restores the batches that no host could repair.
    pub(super) fn on_upkeep_done(&mut self, host_number: u64, task: &Upkeep, result: &UpkeepResult) {
        if matches!(result, UpkeepResult::Scrubbed(scrub) if !scrub.damaged.is_empty()) {
            reachable!(self.coverage, ScrubFoundDamage);
        }
        if self.host(host_number).disk.has_replaced_segment() {
            reachable!(self.coverage, SegmentReplaced);
        }
        let owner = store_owner(self.configured_id(host_number));
        self.host(host_number).disk.record_upkeep(&owner, task, result);
        for repair_task in self.undo_tasks_for_unrepairable_batches(host_number) {
            let disk = &mut self.host(host_number).disk;
            let repair_result = disk.repair_out_of_band(&repair_task);
            disk.record_upkeep(&owner, &repair_task, &repair_result);
        }
    }

    /// Returns the tasks that undo the decay of batches which no host has intact any more.
    ///
    /// The fault leaves a copy of each batch, but the operator may then reduce a partition to its damaged replicas.
    fn undo_tasks_for_unrepairable_batches(&self, host_number: u64) -> Vec<Upkeep> {
        let Some(inventory) = self.hosts[index_of(host_number)].disk.inventory() else { return Vec::new() };
        if !inventory.has_decayed() {
            return Vec::new();
        }
        let intact_batches: BTreeSet<_> = self
            .hosts
            .iter()
            .filter_map(|host| host.disk.inventory())
            .flat_map(Inventory::intact_batches)
            .collect();
        let mut repair_tasks = Vec::new();
        for batch in inventory.unrepaired_batches() {
            if !intact_batches.contains(&batch)
                && let Some(original) = inventory.original_batches.get(&batch)
            {
                repair_tasks
                    .push(Upkeep::Repair { partition: batch.partition, batches: vec![original.clone()] });
            }
        }
        repair_tasks
    }

    /// Describes damage that a node in `node_ids` should have repaired by now: a damaged snapshot, or lost batches that
    /// are all intact on other nodes in `node_ids`.
    pub(super) fn describe_unrepaired_store(&self, node_ids: &BTreeSet<u64>) -> Option<String> {
        let mut inventories = Vec::new();
        for (host_number, host) in (1..).zip(&self.hosts) {
            let node_id = self.roster.node_id_on(host_number);
            if !node_ids.contains(&node_id) {
                continue;
            }
            if host.disk.has_damaged_snapshot() {
                return Some(format!(
                    "the snapshot of node {node_id} is still damaged, so it could not start again"
                ));
            }
            if let Some(inventory) = host.disk.inventory() {
                inventories.push((node_id, inventory));
            }
        }
        for &(node_id, inventory) in &inventories {
            // A node whose disk another fault has damaged need not recover.
            if !inventory.has_decayed() || self.checkers.is_damaged(node_id) {
                continue;
            }
            let intact_batches: BTreeSet<_> =
                inventories.iter().flat_map(|(_, other)| other.intact_batches()).collect();
            if inventory.unrepaired_batches().all(|batch| intact_batches.contains(&batch)) {
                let lost_batches: Vec<_> = inventory
                    .unrepaired_batches()
                    .map(|batch| (batch.partition, batch.first_offset))
                    .collect();
                return Some(format!(
                    "the store of node {node_id} is still damaged, and has lost {lost_batches:?}"
                ));
            }
        }
        None
    }
}
