//! (Ours) Passes the steps of a node to the checkers that catch a bug at its cause, before a client can notice it.

use rivven_cluster::access::ACCESS_CONTROL;
use rivven_cluster::id::Term;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Message, Node, Output, Reply};
use rivven_cluster::raft::{Body, Role};
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::{Checkers, Exemption, Rule};
use crate::cluster::app::recorded::Recorded;

impl Checkers {
    /// Checks an output of `node`. Most of these checks skip a node that runs an earlier release.
    pub(super) fn check_output_conduct(&mut self, node: u64, output: &Output) {
        if self.service.has_slow_disk(node) && self.access.denies_records_by_suspension(node, output) {
            self.service.on_slow_denial(self.now);
        }
        let verdict = self.access.on_output(node, output);
        self.record_verdict(verdict);
        self.steps.on_output(node, output);
        self.machines.on_output(node, output);
        self.compaction.on_output(node, output);
        if let Output::Reply { id, reply } = output {
            self.count_if(Rule::Clients, matches!(reply, Reply::Rejected(_)));
            let verdict = self.conservation.on_reply(node, *id);
            // A release without access control also replies to the announcement of a sender.
            if self.features.supports(node, ACCESS_CONTROL) {
                self.record_check(Rule::Conservation, verdict);
            }
        }
        if !self.features.supports_latest_level(node) {
            return;
        }
        let verdict = self.links.on_output(node, output).and(self.forwards.on_output(node, output));
        self.record_verdict(verdict);
        self.cluster_time.on_output(node, output, self.now);
        if let Output::Write(batch) = output {
            self.disruption.track_proposals(node, &batch.entries);
        }
        let Output::Send { message, .. } = output else { return };
        if let Message::Dismissed { node: removed } = message
            && let Some(removal_index) = self.committed.removal_of(*removed)
        {
            self.record_verdict(self.durable_promises.check_dismissal(node, *removed, removal_index));
        }
        let Message::Raft(message) = message else { return };
        self.count_if(Rule::Disruption, matches!(message.body, Body::Vote(_)));
        let verdict = self.disruption.on_send(node, message);
        self.record_verdict(verdict);
        let verdict = self.vote_promises.on_send(node, message, self.now, self.vote_promise_duration);
        let is_excused =
            !self.has_read_leases && self.uneven_clocks.may_distort(self.vote_promise_duration, self.now);
        self.record_unless_excused(is_excused, Exemption::UnevenClocks, verdict);
        let is_leaving = |node: u64| self.nodes_to_remove.iter().any(|leaver| leaver.value() == node);
        if message.body == Body::TimeoutNow && is_leaving(node) && is_leaving(message.to.value()) {
            let verdict = self.procedures.check_futile_transfer(message.term);
            self.record_verdict(verdict);
        }
    }

    /// Checks whether the leader of a term has asked a successor to campaign.
    pub fn has_transferred(&self, term: Term) -> bool {
        self.read_leases.has_transferred(term)
    }

    /// Checks the state of `node` at the end of a step, at this time of its own clock.
    pub fn on_step_end<M: StateMachine>(
        &mut self,
        node: u64,
        process: &Node<Recorded<M>>,
        local_time: Instant,
    ) {
        if self.clusters.is_foreign(node) {
            return;
        }
        self.is_disk_full.insert(node, process.accepts_only_deletions());
        let lease = process.read_lease(local_time).zip(process.membership());
        self.count_if(Rule::ReadLeases, lease.is_some());
        let is_following_with_full_disk = || {
            let Some(replicas) = process.replicas() else { return false };
            process.accepts_only_deletions() && replicas.iter().any(|(_, replica)| replica.fetch().is_some())
        };
        let verdicts = [
            self.links.check_fetching(node, is_following_with_full_disk),
            match (process.standing(), process.membership()) {
                (Some(soft_state), Some(members)) if soft_state.role == Role::Leader => {
                    self.disruption.check_leader(node, soft_state.term, members)
                }
                (_, _) => Ok(()),
            },
            self.read_leases.check_lease(node, lease, self.now.saturating_sub(self.vote_promise_duration)),
            self.steps.on_step_end(node, process, local_time),
            self.machines.on_step_end(node, process, local_time),
            self.compaction.on_step_end(node, process.first_entry(), self.now),
            match process.halted() {
                None => self.features.check_level(node, process.metadata().feature_level()),
                Some(_) => Ok(()),
            },
        ];
        for verdict in verdicts {
            self.record_verdict(verdict);
        }
        let applied = process.indexes().map(|indexes| indexes.applied).unwrap_or_default();
        let has_more_work = process.deadline().is_some_and(|deadline| deadline <= local_time);
        self.links.on_step_end(node, applied, has_more_work);
    }
}
