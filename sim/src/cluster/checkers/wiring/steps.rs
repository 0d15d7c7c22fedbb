//! (Ours) Passes the state of Raft and SWIM after each step to the checkers.

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::partition::metadata::Delta;
use rivven_cluster::raft::{Content, Entry, Indexes, Position, Role, SoftState};
use rivven_cluster::swim::Swim;

use crate::cluster::checkers::{Checkers, Exemption, Leadership, read_leases, resources};
use crate::kit::rule::Rule;

impl Checkers {
    /// Records the Raft state of `node` after each of its steps.
    pub fn stepped(&mut self, node: u64, standing: Option<SoftState>, indexes: Option<Indexes>) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        let Some(standing) = standing else { return };
        let Some(indexes) = indexes else { return };
        self.count(Rule::Invariant);
        self.health.stepped(node, self.now);
        self.last = self.last.max(indexes.last);
        if indexes.commit > self.commit {
            self.commit = indexes.commit;
            self.readiness.committed(indexes.commit, self.now);
        }
        if standing.role == Role::Leader {
            self.latest_leader = self.latest_leader.max(Leadership { term: standing.term, node });
            if self.latest_leader.node != node {
                self.readiness.misled(node, self.now);
            }
            self.health.is_in_touch(node, self.now);
            self.controller.leads(standing.term, indexes);
            self.cluster_time.leads(standing.term, indexes.last, self.now);
        }
    }

    /// Checks the Raft state of `node` after it has returned all its outputs.
    pub fn settled(
        &mut self,
        node: u64,
        outputs: u64,
        standing: Option<SoftState>,
        indexes: Option<Indexes>,
    ) {
        if let Some(what) = self.difference.take() {
            self.broken(Rule::StateMachineSafety, what);
        }
        self.judge(Rule::Resources, resources::judge_outputs(node, outputs));
        let Some(standing) = standing else { return };
        let Some(indexes) = indexes else { return };
        if self.clusters.is_elsewhere(node) {
            return;
        }
        let verdict = self.monotone.settled(node, standing.term, indexes);
        self.judge(Rule::Monotone, verdict);
        // A leader may commit entries that are not on its own disk yet. They are checked once they are.
        let settled = indexes.commit.min(indexes.persisted);
        let verdict = self.committed.advance(node, settled, standing.term, &self.logs, &self.promises);
        self.note(verdict);
        self.access.settled(node, indexes.commit, indexes.applied);
        for at in self.committed.take_news() {
            self.on_commit(at);
        }
    }

    /// Passes an entry to the checkers when the first node has committed it.
    fn on_commit(&mut self, at: Position) {
        self.count(Rule::Committed);
        if matches!(self.copies.content(at), Some(Content::Change(_))) {
            self.health.members_changed = self.now;
        }
        if self.access.refuses_old_session(at.index, self.copies.content(at), self.feature_level()) {
            self.service.old_session_refused = Some(self.now);
        }
        let verdict = self.access.committed(at.index, self.copies.content(at));
        self.note(verdict);
        if let Some(coordination) = &mut self.coordination {
            let content = self.copies.content(at);
            let level = self.copies.feature_level();
            coordination.committed(at.index, content, level);
        }
        let verdict = self.cluster_time.committed(at, self.copies.content(at), self.copies.feature_level());
        let is_distorted = self.clocks.distort(self.now - self.cluster_time.measured_since, self.now);
        self.note_unless(is_distorted, Exemption::UnevenClocks, verdict);
        self.note(self.features.committed(
            self.copies.content(at),
            self.copies.feature_level(),
            self.copies.version(),
            self.now,
        ));
        self.compaction.committed(at.index, self.copies.content(at));
        let content = self.copies.content(at).cloned();
        let verdict = self.copies.committed(at);
        self.note(verdict);
        if let Some(content) = content {
            self.advance_model(Entry { at, content });
        }
        if let Some((ordered, state)) = self.copies.take_ordered() {
            self.records.ordered(&ordered.deltas);
            let members = self.committed.members();
            self.controller.unsuitable.extend(members.removed().iter().map(|node| node.value()));
            self.controller.suspended = members.suspended().keys().copied().collect();
            let verdict = self.controller.ordered(&ordered, state);
            self.judge(Rule::Efficiency, verdict);
            self.placed(&ordered.deltas);
        }
        if let Some(metadata) = self.copies.metadata() {
            self.health.note_factors(metadata, self.now);
        }
        let verdict = self.procedures.judge_members(self.committed.members(), self.now);
        self.note(verdict);
    }

    /// Records committed changes of the metadata.
    fn placed(&mut self, deltas: &[Delta]) {
        if !deltas.is_empty() {
            self.health.placed = self.now;
            self.service.placed(self.copies.metadata(), self.now);
        }
        self.count_if(Rule::CompleteCopies, deltas.iter().any(|delta| matches!(delta, Delta::Partition(_))));
    }

    /// Checks the work of one step of `node`.
    pub fn works(&mut self, node: u64, effort: u64) {
        self.note(resources::judge_effort(node, effort));
    }

    /// Checks the fencing token of a leader.
    pub fn shows_token(&mut self, node: u64, token: Term) {
        if !self.clusters.is_elsewhere(node) {
            let verdict = self.tokens.shows(node, token);
            self.judge(Rule::FencingTokens, verdict.and(self.promises.leads(node, token)));
        }
    }

    /// Checks that `node` was not elected while another node still has a lease for reads. `leases` has the nodes with one,
    /// and the terms of these leases.
    pub fn elected(&mut self, node: u64, term: Term, leases: &[(u64, Term)]) {
        if !self.clusters.is_elsewhere(node) {
            let of_this_cluster =
                leases.iter().copied().filter(|(holder, _)| !self.clusters.is_elsewhere(*holder));
            let verdict = read_leases::judge(node, term, &of_this_cluster.collect::<Vec<_>>());
            self.note(verdict);
        }
    }

    /// Checks the gossip state of `node`, if it gossips.
    pub fn gossips(&mut self, node: u64, swim: Option<&Swim>) {
        if let Some(swim) = swim {
            let verdict = self.gossip.settled(node, swim);
            self.judge(Rule::Gossip, verdict);
        }
    }

    /// Returns the highest commit index of any node so far.
    pub fn commit_index(&self) -> LogIndex {
        self.commit
    }

    /// Returns the last index of the longest log so far.
    pub fn last_index(&self) -> LogIndex {
        self.last
    }
}
