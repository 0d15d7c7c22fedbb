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
    pub(super) fn check_conduct(&mut self, node: u64, output: &Output) {
        if self.service.is_slow(node) && self.access.denies_records_by_suspension(node, output) {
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
        if !self.features.is_current(node) {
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
            && let Some(removal) = self.committed.removal_of(*removed)
        {
            self.record_verdict(self.promises.check_dismissal(node, *removed, removal));
        }
        let Message::Raft(message) = message else { return };
        self.count_if(Rule::Disruption, matches!(message.body, Body::Vote(_)));
        let verdict = self.disruption.on_send(node, message);
        self.record_verdict(verdict);
        let verdict = self.vote_promises.on_send(node, message, self.now, self.vote_promise);
        let is_excused = !self.has_read_leases && self.clocks.may_distort(self.vote_promise, self.now);
        self.record_unless_excused(is_excused, Exemption::UnevenClocks, verdict);
        let leaves = |node: u64| self.to_remove.iter().any(|leaver| leaver.value() == node);
        if message.body == Body::TimeoutNow && leaves(node) && leaves(message.to.value()) {
            let verdict = self.procedures.check_futile_transfer(message.term);
            self.record_verdict(verdict);
        }
    }

    /// Checks whether the leader of a term has asked a successor to campaign.
    pub fn has_transferred(&self, term: Term) -> bool {
        self.read_leases.has_transferred(term)
    }

    /// Checks the state of `node` at the end of a step, at this time of its own clock.
    pub fn on_step_end<M: StateMachine>(&mut self, node: u64, machine: &Node<Recorded<M>>, local: Instant) {
        if self.clusters.is_foreign(node) {
            return;
        }
        self.is_full.insert(node, machine.accepts_only_deletions());
        let lease = machine.read_lease(local).zip(machine.membership());
        self.count_if(Rule::ReadLeases, lease.is_some());
        let is_following = || {
            let Some(replicas) = machine.replicas() else { return false };
            machine.accepts_only_deletions() && replicas.iter().any(|(_, replica)| replica.fetch().is_some())
        };
        let verdicts = [
            self.links.check_fetching(node, is_following),
            match (machine.standing(), machine.membership()) {
                (Some(soft_state), Some(members)) if soft_state.role == Role::Leader => {
                    self.disruption.check_leader(node, soft_state.term, members)
                }
                (_, _) => Ok(()),
            },
            self.read_leases.check_lease(node, lease, self.now.saturating_sub(self.vote_promise)),
            self.steps.on_step_end(node, machine, local),
            self.machines.on_step_end(node, machine, local),
            self.compaction.on_step_end(node, machine.first_entry(), self.now),
            match machine.halted() {
                None => self.features.check_level(node, machine.metadata().feature_level()),
                Some(_) => Ok(()),
            },
        ];
        for verdict in verdicts {
            self.record_verdict(verdict);
        }
        let applied = machine.indexes().map(|indexes| indexes.applied).unwrap_or_default();
        let has_more_work = machine.deadline().is_some_and(|deadline| deadline <= local);
        self.links.on_step_end(node, applied, has_more_work);
    }
}
