//! Collects the status and the health of a node from the parts.

use crate::application::state_machine::StateGap;
use crate::base::id::LogIndex;
use crate::node::membership::changes::enrolling::pending_joins;
use crate::node::membership::gossip::{gossip_status, has_left_gossip};
use crate::node::partitions::heartbeat::has_left_partitions;
use crate::node::parts::node_core::Core;
use crate::node::parts::state::State;
use crate::node::requests::full_disk;
use crate::node::{Halt, Health, MachineStatus, NotReady, RaftStatus, Stats, Status};
use crate::raft::{self, Raft};

impl Core<'_> {
    pub(in crate::node) fn health(&self) -> Health {
        Health {
            ready: self.readiness(),
            unreadable_state: self.state.snapshots.unreadable,
            apply_lag: self.state.executor.lag(&self.cx),
            state_bytes: self.state.audits.state_bytes(),
            is_state_near_limit: self.state.audits.is_near_limit(&self.cx),
            state_bytes_fetched: self.state_fetch_progress().map(|(_, bytes)| bytes),
            state_bytes_sent: self.cx.state_bytes_sent,
            problems: self.state.diagnosis.problems(&self.cx),
            write_time: self.state.diagnosis.last_write_time(&self.cx),
            pending_joins: pending_joins(&self.cx),
            integrity: self.state.repair.integrity(),
            unfitness: self.unfitness(),
            priority: self.state.leadership.priority,
            lineage: self.cx.cluster_state.lineage(),
            database: self.cx.has_database.then_some(self.cx.database.resources.usage),
            vitals: None,
        }
    }

    /// Returns why this member is fetching its state, and the bytes that it has received.
    fn state_fetch_progress(&self) -> Option<(StateGap, u64)> {
        if self.cx.raft.is_some() { self.state.state_transfer.progress() } else { None }
    }

    pub(in crate::node) fn machine_status(&self) -> MachineStatus {
        MachineStatus {
            rules: self.state.binary_versions.own.clone(),
            in_force: self.cx.cluster_state.rules().cloned(),
            waits_for: self.state.binary_versions.members_without_next_rules(&self.cx),
            difference: self.state.comparison.difference.clone(),
            applied: self.cx.applied,
            snapshot: self.cx.snapshot.as_ref().map_or(LogIndex::default(), |snapshot| snapshot.at.index),
            address_conflicts: self.cx.cluster_state.directory().conflicts(),
        }
    }

    pub(in crate::node) fn status(&self) -> Status {
        let raft_refusals = self.cx.raft.as_ref().map(|raft| raft.refusals().clone()).unwrap_or_default();
        let refusal = self
            .cx
            .formation
            .refusal()
            .cloned()
            .or_else(|| self.state.other_clusters.split_brain_refusal(&self.cx));
        Status {
            node: self.cx.config.id,
            address: self.cx.config.address.clone(),
            boot: self.cx.boot,
            formation: self.cx.formation.standing().clone(),
            refusal: refusal.or_else(|| self.state.binary_versions.other_machine_refusal(&self.cx)),
            raft: self.cx.raft.as_ref().map(raft_status),
            peers: self.cx.peer_status(),
            gossip: gossip_status(&self.cx),
            stats: Stats { refused: raft_refusals, ..self.cx.stats.clone() },
            halted: self.halted.clone(),
        }
    }

    pub(in crate::node) fn accepts_only_deletions(&self) -> bool {
        full_disk::is_local_disk_full(&self.cx, &self.state.snapshots)
    }

    /// Returns why the node has halted, once its final batch is written.
    pub(in crate::node) fn halted(&self) -> Option<&Halt> {
        if self.cx.gate.awaits_final_batch() { None } else { self.halted.as_ref() }
    }

    /// Returns whether a graceful shutdown is complete.
    pub(in crate::node) fn has_left(&self) -> bool {
        let cx = &self.cx;
        let State { forwards, leaving, proposals, member_tracker: tracker, .. } = &self.state;
        if leaving.since.is_none() {
            return false;
        }
        let has_answered_all = proposals.in_flight() == 0 && forwards.waiting() == 0;
        let has_left_groups = has_left_partitions(cx) && has_left_gossip(cx);
        let must_hand_over = || cx.is_leader() && tracker.successor(cx, None).is_some();
        has_answered_all
            && has_left_groups
            && self.state.lease_timer.is_cluster_time_durable(cx)
            && !must_hand_over()
    }

    /// Returns whether callers wait for commands that are committed, but that the state machine has not applied yet.
    pub(in crate::node) fn has_callers_awaiting_apply(&self) -> bool {
        self.cx.indexes().is_some_and(|indexes| self.state.proposals.has_caller_waiting_up_to(indexes.commit))
    }

    pub(in crate::node) fn readiness(&self) -> Result<(), NotReady> {
        if let Some(halt) = &self.halted {
            return Err(NotReady::Halted(halt.clone()));
        }
        if self.state.leaving.since.is_some() {
            return Err(NotReady::ShuttingDown);
        }
        if self.state.verdict.is_outvoted_and_replaceable(&self.cx) || self.state.verdict.is_suspect(&self.cx)
        {
            return Err(NotReady::Diverged);
        }
        if self.cx.is_disk_stalled() {
            return Err(NotReady::DiskHung);
        }
        if let Some(reason) = self.state.snapshots.refusal() {
            return Err(reason);
        }
        if let Some((gap, bytes)) = self.state_fetch_progress() {
            return Err(NotReady::FetchingState { gap, bytes });
        }
        self.state.readiness.check_ready(&self.cx, self.state.snapshots.is_store_full())
    }
}

fn raft_status(raft: &Raft) -> RaftStatus {
    let raft::SoftState { role, term, leader } = raft.standing();
    let membership = raft.membership();
    let voters = membership.members().filter(|node| membership.is_voter(*node)).collect();
    let learners = membership.learners().iter().copied().collect();
    RaftStatus { role, term, leader, indexes: raft.indexes(), voters, learners }
}
