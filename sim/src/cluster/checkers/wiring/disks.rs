//! (Ours) Tells the checkers what faults have done to a disk, and what a starting node finds on it.
//!
//! A *foreign* node belongs to a second cluster, and is not checked. A node *quarantines* a damaged store: it moves the
//! files aside, and starts with an empty one.

use rivven_cluster::node::{Durable, Node};
use rivven_cluster::state_machine::StateMachine;

use crate::cluster::checkers::Checkers;
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::resources::{self, LogUsage};
use crate::kit::rule::Rule;

impl Checkers {
    /// Records that the disk of `node` was wiped, so that the node restarts without any state.
    pub fn on_disk_wiped(&mut self, node: u64) {
        self.databases.allow_missing_state(node);
        self.wiped_nodes.insert(node);
        self.highest_log_index_at_wipe = self.highest_log_index;
        self.quarantined_nodes.remove(&node);
        // A foreign node stays marked as damaged, which keeps the checks of its disk off.
        if !self.split_brain.is_foreign(node) {
            self.damaged_nodes.remove(&node);
        }
        self.committed_log.on_disk_wiped(node);
        self.durable_promises.on_disk_wiped(node);
        self.stored_state.on_disk_wiped(node);
        self.records.on_disk_wiped(node);
    }

    /// Returns whether the disk of `node` was ever wiped.
    pub fn was_wiped(&self, node: u64) -> bool {
        self.wiped_nodes.contains(&node)
    }

    /// Returns whether an entry was committed that was appended after the latest wipe of any disk.
    pub fn has_committed_since_wipe(&self) -> bool {
        self.highest_commit_index > self.highest_log_index_at_wipe
    }

    /// Records that a process of `node` started on an empty store, because it has quarantined a damaged one. That must not
    /// happen on a sound disk.
    pub fn on_start_after_quarantine(&mut self, node: u64) {
        // Until its first write, a node finds the same quarantined store at each start.
        let is_still_quarantined = self.nodes_awaiting_first_write.contains(&node);
        if !self.is_damaged(node) && !is_still_quarantined {
            let (rule, description) = if self.nodes_with_corrupt_records.contains(&node) {
                (Rule::Repair, "quarantines its store, although only records are damaged")
            } else {
                (Rule::Invariant, "takes a sound disk for a damaged one")
            };
            self.record_violation(rule, format!("node {node} {description}"));
        }
        self.nodes_with_corrupt_records.remove(&node);
        self.on_disk_wiped(node);
        self.nodes_awaiting_first_write.insert(node);
        self.quarantined_nodes.insert(node);
        self.on_start(node, &Durable::default());
    }

    /// Checks that `node`, which refuses to start, has a damaged disk.
    pub fn on_start_refused(&mut self, node: u64, error: &str) {
        if !self.is_damaged(node) {
            self.record_violation(
                Rule::Invariant,
                format!("node {node} refuses to start on a sound disk: {error}"),
            );
        }
    }

    /// Records that the disk of `node` may have lost or changed data without an error.
    pub fn mark_damaged(&mut self, node: u64) {
        self.record_exemption(Exemption::DamagedNodeExcused);
        self.damaged_nodes.insert(node);
    }

    /// Records that the disk of `node` is short of space, so that a rebalance plan may skip it as a destination.
    pub(crate) fn on_out_of_space(&mut self, node: u64) {
        self.controller.unsuitable_nodes.insert(node);
    }

    /// Records that a fault has corrupted partition records on the disk of `node`.
    pub fn on_records_corrupted(&mut self, node: u64) {
        self.nodes_with_corrupt_records.insert(node);
    }

    /// Sets the description of repairable damage that still exists, or clears it with `None`. The run waits for the repair,
    /// unless [`Rule::Repair`] is ignored.
    pub fn set_unrepaired_damage(&mut self, damage: Option<String>) {
        self.unrepaired_damage = if self.ignored_rules.contains(&Rule::Repair) { None } else { damage };
    }

    /// Returns the description of repairable damage that still exists.
    pub fn unrepaired_damage(&self) -> Option<String> {
        self.unrepaired_damage.clone()
    }

    /// Records that bits have flipped on the disk of `node`. Each such fault may cost the node one written batch.
    pub fn on_bit_rot(&mut self, node: u64) {
        self.mark_damaged(node);
        self.stored_state.on_bit_rot(node);
    }

    /// Records that the disk of `node` was replaced by an older copy.
    pub fn on_disk_reverted(&mut self, node: u64) {
        self.mark_damaged(node);
        self.stored_state.on_disk_reverted(node);
        self.stop_checking(Exemption::RevertedDisk);
    }

    /// Returns whether the disk of `node` may have lost or changed data without an error.
    pub fn is_damaged(&self, node: u64) -> bool {
        self.damaged_nodes.contains(&node)
    }

    /// Checks that the disk of a running node has its membership.
    pub(crate) fn check_durable_membership<M: StateMachine>(&mut self, node: u64, process: &Node<M>) {
        if process.halted().is_none()
            && !self.split_brain.is_foreign(node)
            && let Some(indexes) = process.indexes()
        {
            self.record_verdict(self.durable_promises.check_membership(node, indexes.applied));
        }
    }

    /// Checks the size of the data directory of an idle node.
    pub(crate) fn check_directory_size(&mut self, node: u64, usage: LogUsage) {
        self.record_check(Rule::Resources, resources::check_directory(node, usage));
    }

    /// Records that a process of `node` started with this durable state.
    pub fn on_start(&mut self, node: u64, durable: &Durable) {
        if self.split_brain.is_foreign(node) {
            return;
        }
        // A sole voter leads before its term is durable, so it may use the same terms again after a restart.
        if self.latest_leadership.node == node {
            self.cluster_time.forget_terms_after(durable.hard_state.term);
        }
        self.request_replies.on_start(node);
        self.access.on_start(node);
        self.fencing_tokens.on_start(node);
        self.step_budgets.on_start(node);
        self.state_machines.on_start(node);
        self.compaction.on_start(node);
        self.links.on_start(node);
        self.cluster_time.on_start(node);
        let formation_state = &durable.standing;
        let is_member = formation_state.cluster().is_some();
        self.vote_promises.on_start(node, is_member, self.now);
        self.read_indexes.on_start(node);
        self.readiness.on_start(node);
        if self.has_sound_disk(node)
            && let Some(damage) = durable.logs.damage()
        {
            self.record_violation(
                Rule::Stored,
                format!("node {node} finds damaged records on a sound disk: {damage}"),
            );
        }
        self.replayed_log.on_entries_written(&durable.entries);
        self.check_durability(node, durable);
        self.formation.record_state(node, formation_state);
        let verdict = self.log_matching.on_start(node, durable);
        self.record_verdict(verdict);
        self.monotonicity.on_start(node);
        self.append_only.on_start(node);
        self.gossip.on_start(node);
        self.metadata_rules.on_start(node);
        self.records.on_start(node, durable);
        let snapshot_index = durable.snapshot.as_ref().map(|snapshot| snapshot.at.index);
        self.applied_commands.on_start(node, snapshot_index);
    }

    /// Checks that a starting node has found all the state that its disk had reported as durable.
    fn check_durability(&mut self, node: u64, durable: &Durable) {
        // A store may overlook that it has lost some data. But it must notice that all data is gone.
        let has_lost_everything = *durable == Durable::default() && self.durable_promises.is_member(node);
        let durability_verdict = self.durable_promises.on_start(node, durable);
        let is_intact = durability_verdict.is_ok();
        let earlier_state_verdict = self.stored_state.on_start(node, durable, is_intact);
        self.count_check_if(Rule::Stored, durable.snapshot.is_some());
        if !is_intact && self.is_damaged(node) && !has_lost_everything {
            // A store cannot detect that its newest blocks were misdirected or damaged. It must then return a state that it
            // had earlier, like a disk that was reverted.
            self.record_verdict(earlier_state_verdict);
            self.stop_checking(Exemption::RevertedDisk);
        } else {
            self.record_verdict(durability_verdict);
        }
    }

    /// Returns whether no fault has damaged the disk of `node` or its records.
    fn has_sound_disk(&self, node: u64) -> bool {
        !self.is_damaged(node) && !self.nodes_with_corrupt_records.contains(&node)
    }

    /// Checks that `node` repairs data only on a damaged disk.
    pub(super) fn on_repair(&mut self, node: u64) {
        self.count_check(Rule::Repair);
        if self.has_sound_disk(node) {
            self.record_violation(Rule::Repair, format!("node {node} replaces data on a sound disk"));
        }
    }
}
