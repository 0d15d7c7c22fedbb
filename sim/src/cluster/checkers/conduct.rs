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
    /// Checks an output of `node`, unless it runs an earlier release.
    pub(super) fn judge_conduct(&mut self, node: u64, output: &Output) {
        if self.service.is_slow(node) && self.access.denies_records_by_suspension(node, output) {
            self.service.slow_node_denies(self.now);
        }
        let verdict = self.access.output(node, output);
        self.note(verdict);
        self.steps.output(node, output);
        self.machines.output(node, output);
        self.compaction.output(node, output);
        if let Output::Reply { id, reply } = output {
            self.count_if(Rule::Clients, matches!(reply, Reply::Rejected(_)));
            let verdict = self.conservation.replies(node, *id);
            // A release without access control also replies to the announcement of a sender.
            if self.features.supports(node, ACCESS_CONTROL) {
                self.judge(Rule::Conservation, verdict);
            }
        }
        if !self.features.is_current(node) {
            return;
        }
        let verdict = self.links.output(node, output).and(self.forwards.output(node, output));
        self.note(verdict);
        self.cluster_time.output(node, output, self.now);
        if let Output::Write(batch) = output {
            self.disruption.note_entries(node, &batch.entries);
        }
        let Output::Send { message, .. } = output else { return };
        if let Message::Dismissed { node: removed } = message
            && let Some(removal) = self.committed.removal_of(*removed)
        {
            self.note(self.promises.dismisses(node, *removed, removal));
        }
        let Message::Raft(message) = message else { return };
        self.count_if(Rule::Disruption, matches!(message.body, Body::Vote(_)));
        let verdict = self.disruption.sends(node, message);
        self.note(verdict);
        let verdict = self.votes.sends(node, message, self.now, self.promise);
        let is_excused = !self.has_read_leases && self.clocks.distort(self.promise, self.now);
        self.note_unless(is_excused, Exemption::UnevenClocks, verdict);
        let leaves = |node: u64| self.to_remove.iter().any(|leaver| leaver.value() == node);
        if message.body == Body::TimeoutNow && leaves(node) && leaves(message.to.value()) {
            let verdict = self.procedures.transfers_among_leavers(message.term);
            self.note(verdict);
        }
    }

    /// Checks whether the leader of a term has asked a successor to campaign.
    pub fn has_transferred(&self, term: Term) -> bool {
        self.read_leases.has_transferred(term)
    }

    /// Checks the state of `node` at the end of a step, at this time of its own clock.
    pub fn ends_step<M: StateMachine>(&mut self, node: u64, machine: &Node<Recorded<M>>, local: Instant) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        self.is_full.insert(node, machine.accepts_only_deletions());
        let lease = machine.read_lease(local).zip(machine.membership());
        self.count_if(Rule::ReadLeases, lease.is_some());
        let led =
            machine.standing().filter(|standing| standing.role == Role::Leader).zip(machine.membership());
        let is_following = || {
            let mut replicas = machine.replicas().into_iter().flat_map(|replicas| replicas.iter());
            machine.accepts_only_deletions() && replicas.any(|(_, replica)| replica.fetch().is_some())
        };
        let verdicts = [
            self.links.follows(node, is_following),
            led.map_or(Ok(()), |(standing, members)| self.disruption.leads(node, standing.term, members)),
            self.read_leases.holds(node, lease, self.now.saturating_sub(self.promise)),
            self.steps.ended(node, machine, local),
            self.machines.ended(node, machine, local),
            self.compaction.ended(node, machine.first_entry(), self.now),
            match machine.halted() {
                None => self.features.runs_at(node, machine.metadata().feature_level()),
                Some(_) => Ok(()),
            },
        ];
        for verdict in verdicts {
            self.note(verdict);
        }
        let applied = machine.indexes().map(|indexes| indexes.applied).unwrap_or_default();
        self.links.ended(node, applied, machine.deadline().is_some_and(|due| due <= local));
    }
}
