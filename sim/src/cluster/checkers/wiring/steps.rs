//! (Ours, not from a paper) Passes the state of Raft and SWIM after each step to the checkers.
//!
//! A *foreign* node belongs to a second cluster, and is not checked. `soft_state` and `indexes` are `None` while a node
//! does not run Raft yet.

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::partition::metadata::Delta;
use rivven_cluster::raft::{Content, Entry, Indexes, Position, Role, SoftState};
use rivven_cluster::swim::Swim;

use crate::cluster::checkers::{Checkers, Exemption, Leadership, read_leases, resources};
use crate::kit::rule::Rule;

impl Checkers {
    /// Records the Raft state of `node` after each of its steps.
    pub fn record_raft_state(&mut self, node: u64, soft_state: Option<SoftState>, indexes: Option<Indexes>) {
        if self.split_brain.is_foreign(node) {
            return;
        }
        let Some(soft_state) = soft_state else { return };
        let Some(indexes) = indexes else { return };
        // Each step checks the node's own assertions.
        self.count_check(Rule::Invariant);
        self.health.on_step(node, self.now);
        self.highest_log_index = self.highest_log_index.max(indexes.last);
        if indexes.commit > self.highest_commit_index {
            self.highest_commit_index = indexes.commit;
            self.readiness.on_commit(indexes.commit, self.now);
        }
        if soft_state.role == Role::Leader {
            // Keep the leadership with the higher term.
            self.latest_leadership = self.latest_leadership.max(Leadership { term: soft_state.term, node });
            let is_deposed = self.latest_leadership.node != node;
            if is_deposed {
                self.readiness.record_stale_commit_index(node, self.now);
            }
            self.health.record_raft_contact(node, self.now);
            self.controller.on_leader_step(soft_state.term, indexes);
            self.cluster_time.on_leader_step(soft_state.term, indexes.last, self.now);
        }
    }

    /// Checks the Raft state of `node` after it has returned all its outputs.
    pub fn on_outputs_drained(
        &mut self,
        node: u64,
        output_count: u64,
        soft_state: Option<SoftState>,
        indexes: Option<Indexes>,
    ) {
        // A divergence that a node has reported is recorded only now. Only the first violation counts, and a violation in a
        // command of this step describes the cause better.
        if let Some(description) = self.pending_divergence.take() {
            self.record_violation(Rule::StateMachineSafety, description);
        }
        self.record_check(Rule::Resources, resources::check_outputs(node, output_count));
        let Some(soft_state) = soft_state else { return };
        let Some(indexes) = indexes else { return };
        if self.split_brain.is_foreign(node) {
            return;
        }
        let verdict = self.monotonicity.on_outputs_drained(node, soft_state.term, indexes);
        self.record_check(Rule::Monotone, verdict);
        // A leader may commit entries that are not on its own disk yet. They are checked once they are.
        let durable_commit = indexes.commit.min(indexes.persisted);
        let verdict = self.committed_log.check_commits(
            node,
            durable_commit,
            soft_state.term,
            &self.log_matching,
            &self.durable_promises,
        );
        self.record_verdict(verdict);
        self.access.on_outputs_drained(node, indexes.commit, indexes.applied);
        for position in self.committed_log.take_new_commits() {
            self.on_commit(position);
        }
    }

    /// Passes an entry to the checkers when the first node has committed it.
    fn on_commit(&mut self, position: Position) {
        self.count_check(Rule::Committed);
        // `None` if no disk has reported the entry as written.
        let content = self.replayed_log.unapplied_content(position).cloned();
        self.check_before_apply(position, content.as_ref());
        let verdict = self.replayed_log.on_commit(position);
        self.record_verdict(verdict);
        if let Some(content) = content {
            self.advance_model(Entry { at: position, content });
        }
        if let Some((command, cluster_state)) = self.replayed_log.take_metadata_command() {
            self.records.record_possible_losses(&command.deltas);
            let members = self.committed_log.members();
            // The controller adds no replicas on removed or suspended nodes.
            self.controller.unsuitable_nodes.extend(members.removed().iter().map(|node| node.value()));
            self.controller.suspended_nodes = members.suspended().keys().copied().collect();
            let verdict = self.controller.on_command(&command, cluster_state);
            self.record_check(Rule::Efficiency, verdict);
            self.on_metadata_change(&command.deltas);
        }
        if let Some(metadata) = self.replayed_log.metadata() {
            self.health.record_replication_factors(metadata, self.now);
        }
        let verdict = self.procedures.check_members(self.committed_log.members(), self.now);
        self.record_verdict(verdict);
    }

    /// Passes a committed entry to the checkers that need the cluster state from before that entry.
    fn check_before_apply(&mut self, position: Position, content: Option<&Content>) {
        let feature_level = self.feature_level();
        let is_membership_change = matches!(content, Some(Content::Change(_)));
        if is_membership_change {
            self.health.members_changed_at = self.now;
        }
        // A session has no owner if it was opened before the cluster had access control.
        if self.access.refuses_ownerless_session(position.index, content, feature_level) {
            self.availability.ownerless_session_refused_at = Some(self.now);
        }
        let verdict = self.access.on_commit(position.index, content);
        self.record_verdict(verdict);
        if let Some(coordination) = &mut self.coordination {
            coordination.on_commit(position.index, content, feature_level);
        }
        // The cluster's time may be wrong if a clock has jumped or drifted in the period that the verdict covers.
        let verdict = self.cluster_time.on_commit(position, content, feature_level);
        let checked_period = self.now - self.cluster_time.checked_period_start;
        let has_clock_fault = self.uneven_clocks.may_distort(checked_period, self.now);
        self.record_unless_excused(has_clock_fault, Exemption::UnevenClocks, verdict);
        let machine_version = self.replayed_log.state_machine_version();
        self.record_verdict(self.features.on_commit(content, feature_level, machine_version, self.now));
        self.compaction.on_commit(position.index, content);
    }

    /// Records committed changes of the metadata.
    fn on_metadata_change(&mut self, deltas: &[Delta]) {
        if !deltas.is_empty() {
            self.health.metadata_changed_at = self.now;
            self.availability.update_topics(self.replayed_log.metadata(), self.now);
        }
        let changes_partition = deltas.iter().any(|delta| matches!(delta, Delta::Partition(_)));
        self.count_check_if(Rule::CompleteCopies, changes_partition);
    }

    /// Checks that the work of one step of `node` is bounded. `effort` is the library's count of the items that it visited.
    pub fn check_effort(&mut self, node: u64, effort: u64) {
        self.record_verdict(resources::check_effort(node, effort));
    }

    /// Checks the fencing token of a leader, which is its term. It must be unique, and durable.
    pub fn check_fencing_token(&mut self, node: u64, token: Term) {
        if !self.split_brain.is_foreign(node) {
            let uniqueness_verdict = self.fencing_tokens.check_token(node, token);
            let durability_verdict = self.durable_promises.check_fencing_token(node, token);
            self.record_check(Rule::FencingTokens, uniqueness_verdict.and(durability_verdict));
        }
    }

    /// Checks that `node` was not elected while another node still has a read lease. `leases` has the holder and the term of
    /// each current lease.
    pub fn check_election_against_leases(&mut self, node: u64, term: Term, leases: &[(u64, Term)]) {
        if !self.split_brain.is_foreign(node) {
            let own_cluster_leases: Vec<(u64, Term)> =
                leases.iter().copied().filter(|(holder, _)| !self.split_brain.is_foreign(*holder)).collect();
            let verdict = read_leases::check_election(node, term, &own_cluster_leases);
            self.record_verdict(verdict);
        }
    }

    /// Checks the gossip state of `node`, if it gossips.
    pub fn check_gossip(&mut self, node: u64, swim: Option<&Swim>) {
        if let Some(swim) = swim {
            let verdict = self.gossip.on_outputs_drained(node, swim);
            self.record_check(Rule::Gossip, verdict);
        }
    }

    /// Returns the highest commit index of any node so far.
    pub fn commit_index(&self) -> LogIndex {
        self.highest_commit_index
    }

    /// Returns the last index of the longest log so far.
    pub fn last_index(&self) -> LogIndex {
        self.highest_log_index
    }
}
