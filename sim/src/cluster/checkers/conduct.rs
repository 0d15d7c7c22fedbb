//! (Ours, not from a paper) Checks the *conduct* of a node: its outputs and its state in each step.
//!
//! These checkers catch a bug at its cause, before a client can notice it.

use rivven_cluster::access::ACCESS_CONTROL;
use rivven_cluster::id::Term;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Message, Node, Output, Reply};
use rivven_cluster::raft::{self, Body, Role};
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::{Checkers, Exemption, Rule};
use crate::cluster::app::recorded::Recorded;

impl Checkers {
    /// Passes an output of `node` to the checkers. Most of them skip a node that runs an earlier release.
    pub(super) fn check_output_conduct(&mut self, node: u64, output: &Output) {
        // A slow node may still enforce a suspension of access that has ended, which excuses the failed calls.
        if self.availability.has_slow_disk(node) && self.access.denies_records_by_suspension(node, output) {
            self.availability.on_denial_by_slow_node(self.now);
        }
        let verdict = self.access.on_output(node, output);
        self.record_verdict(verdict);
        self.step_budgets.on_output(node, output);
        self.state_machines.on_output(node, output);
        self.compaction.on_output(node, output);
        if let Output::Reply { id, reply } = output {
            self.count_check_if(Rule::Clients, matches!(reply, Reply::Rejected(_)));
            let verdict = self.request_replies.on_reply(node, *id);
            // A release without access control sends an extra reply: to the input with which the driver announces a sender.
            if self.features.supports_level(node, ACCESS_CONTROL) {
                self.record_check(Rule::Conservation, verdict);
            }
        }
        if !self.features.supports_latest_level(node) {
            return;
        }
        let links_verdict = self.links.on_output(node, output);
        let forwards_verdict = self.forwards.on_output(node, output);
        self.record_verdict(links_verdict.and(forwards_verdict));
        self.cluster_time.on_output(node, output, self.now);
        if let Output::Write(batch) = output {
            self.disruption.track_proposals(node, &batch.entries);
        }
        let Output::Send { message, .. } = output else { return };
        // `Dismissed` tells a node that it was removed.
        if let Message::Dismissed { node: removed_node } = message
            && let Some(removal_index) = self.committed_log.removal_index_of(*removed_node)
        {
            self.record_verdict(self.durable_promises.check_removal_notice(
                node,
                *removed_node,
                removal_index,
            ));
        }
        if let Message::Raft(raft_message) = message {
            self.check_raft_message(node, raft_message);
        }
    }

    /// Checks a Raft message that `node` sends.
    fn check_raft_message(&mut self, node: u64, message: &raft::Message) {
        self.count_check_if(Rule::Disruption, matches!(message.body, Body::Vote(_)));
        let verdict = self.disruption.on_send(node, message);
        self.record_verdict(verdict);
        // A follower that has just heard from its leader votes for no other node. A clock fault excuses a broken promise,
        // unless read leases depend on it.
        let verdict = self.vote_promises.on_send(node, message, self.now, self.vote_promise_duration);
        let is_excused =
            !self.has_read_leases && self.uneven_clocks.may_distort(self.vote_promise_duration, self.now);
        self.record_unless_excused(is_excused, Exemption::UnevenClocks, verdict);
        let is_being_removed = |id: u64| self.nodes_to_remove.iter().any(|leaving| leaving.value() == id);
        let transfers_leadership = message.body == Body::TimeoutNow;
        if transfers_leadership && is_being_removed(node) && is_being_removed(message.to.value()) {
            // The transfer is futile, because the new leader must be replaced too.
            let verdict = self.procedures.check_futile_transfer(message.term);
            self.record_verdict(verdict);
        }
    }

    /// Returns whether the leader of a term has begun a leadership transfer.
    pub fn has_begun_transfer(&self, term: Term) -> bool {
        self.read_leases.has_begun_transfer(term)
    }

    /// Checks `process`, the running instance of `node`, at the end of a step. `local_time` is the time on its own clock.
    pub fn on_step_end<M: StateMachine>(
        &mut self,
        node: u64,
        process: &Node<Recorded<M>>,
        local_time: Instant,
    ) {
        // The checkers follow only the first cluster.
        if self.split_brain.is_foreign(node) {
            return;
        }
        if process.accepts_only_deletions() {
            self.nodes_with_full_disk.insert(node);
        } else {
            self.nodes_with_full_disk.remove(&node);
        }
        for partition in process.damaged_partitions() {
            let replica = process.replicas().and_then(|replicas| replicas.replica(partition));
            if replica.is_some_and(|replica| replica.leads().is_some()) {
                self.controller.on_leader_log_damaged(partition);
            }
        }
        let lease_term = process.read_lease(local_time);
        let lease = lease_term.zip(process.membership());
        self.count_check_if(Rule::ReadLeases, lease.is_some());

        let is_following_with_full_disk = || {
            let Some(replicas) = process.replicas() else { return false };
            // Only a follower has a next fetch request.
            process.accepts_only_deletions() && replicas.iter().any(|(_, replica)| replica.fetch().is_some())
        };
        let verdict = self.links.check_fetching(node, is_following_with_full_disk);
        self.record_verdict(verdict);

        if let Some(soft_state) = process.standing()
            && soft_state.role == Role::Leader
            && let Some(members) = process.membership()
        {
            let verdict = self.disruption.check_leader(node, soft_state.term, members);
            self.record_verdict(verdict);
        }
        // A follower that last heard from its leader before this time may vote for another node.
        let contact_cutoff = self.now.saturating_sub(self.vote_promise_duration);
        let verdict = self.read_leases.check_lease(node, lease, contact_cutoff);
        self.record_verdict(verdict);

        let verdict = self.step_budgets.on_step_end(node, process, local_time);
        self.record_verdict(verdict);
        let verdict = self.state_machines.on_step_end(node, process, local_time);
        self.record_verdict(verdict);
        let first_log_index = process.first_entry();
        let verdict = self.compaction.on_step_end(node, first_log_index, self.now);
        self.record_verdict(verdict);
        if process.halted().is_none() {
            let verdict = self.features.check_level(node, process.metadata().feature_level());
            self.record_verdict(verdict);
        }

        let applied_index = process.indexes().map(|indexes| indexes.applied).unwrap_or_default();
        let has_more_work = process.deadline().is_some_and(|deadline| deadline <= local_time);
        self.links.on_step_end(node, applied_index, has_more_work);
    }
}
