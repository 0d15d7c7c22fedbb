//! Collects the health of a node and the status of its state machine from the parts.

use crate::application::state_machine::{RulesInForce, StateMachine};
use crate::base::id::LogIndex;
use crate::node::membership::changes::enrolling::pending_joins;
use crate::node::{Health, MachineStatus, Node, NotReady};

impl<S: StateMachine> Node<S> {
    /// Returns the node's readiness, and the problems that [`Node::status`] does not report.
    #[must_use]
    pub fn health(&self) -> Health {
        let fetching = self.state.state_transfer.progress().filter(|_| self.cx.raft.is_some());
        Health {
            ready: self.readiness(),
            unreadable_state: self.state.snapshots.unreadable,
            apply_lag: self.state.executor.lag(&self.cx),
            state_bytes: self.state.audits.state_bytes(),
            is_state_near_limit: self.state.audits.is_near_limit(&self.cx),
            state_bytes_fetched: fetching.map(|(_, bytes)| bytes),
            state_bytes_sent: self.cx.state_bytes_sent,
            problems: self.state.diagnosis.problems(&self.cx),
            write_time: self.state.diagnosis.write_time(&self.cx),
            pending_joins: pending_joins(&self.cx),
            integrity: self.state.repair.integrity(),
            unfitness: self.unfitness(),
            priority: self.state.leadership.priority,
            lineage: self.lineage(),
            database: self.cx.is_on_disk.then_some(self.cx.database.resources.usage),
        }
    }

    pub(in crate::node) fn readiness(&self) -> Result<(), NotReady> {
        if let Some(halt) = &self.halted {
            return Err(NotReady::Halted(halt.clone()));
        }
        if self.state.leaving.since.is_some() {
            return Err(NotReady::ShuttingDown);
        }
        if self.state.verdict.is_outvoted(&self.cx) || self.state.verdict.is_suspect(&self.cx) {
            return Err(NotReady::Diverged);
        }
        let fetching = self.state.state_transfer.progress().filter(|_| self.cx.raft.is_some());
        let lacks = fetching.map(|(gap, bytes)| NotReady::FetchingState { gap, bytes });
        let hangs = self.cx.is_stalled().then_some(NotReady::DiskHung);
        match hangs.or_else(|| self.state.snapshots.refusal()).or(lacks) {
            Some(reason) => Err(reason),
            None => self.state.readiness.check(&self.cx, self.state.snapshots.lacks_room()),
        }
    }

    /// Returns the name and active version of the cluster's state machine, or `None` if the log has recorded none.
    #[must_use]
    #[doc(alias = "active_version")]
    pub fn rules_in_force(&self) -> Option<&RulesInForce> {
        self.cx.cluster_state.rules()
    }

    /// Returns the status of the state machine: its versions, its progress, and any divergence from the leader.
    #[must_use]
    #[doc(alias = "state_machine_status")]
    pub fn machine_status(&self) -> MachineStatus {
        MachineStatus {
            rules: self.state.binary_versions.own.clone(),
            in_force: self.cx.cluster_state.rules().cloned(),
            waits_for: self.state.binary_versions.members_without_next_rules(&self.cx),
            difference: self.state.comparison.difference.clone(),
            applied: self.cx.applied,
            snapshot: self.cx.snapshot.as_ref().map_or(LogIndex::default(), |latest| latest.at.index),
            address_conflicts: self.cx.cluster_state.directory().conflicts(),
        }
    }
}
