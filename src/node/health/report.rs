//! Collects the status and the health of a node from its [parts](crate::node::parts::Part).

use crate::base::id::LogIndex;
use crate::node::membership::changes::enrolling::pending_joins;
use crate::node::membership::gossip::{gossip_status, has_left_gossip};
use crate::node::partitions::heartbeat::is_partition_handover_over;
use crate::node::parts::node_core::Core;
use crate::node::requests::full_disk;
use crate::node::snapshots::state_transfer::FetchProgress;
use crate::node::{Halt, Health, MachineStatus, NotReady, RaftStatus, Stats, Status};
use crate::raft::{self, Raft};

impl Core<'_> {
    pub(in crate::node) fn health(&self) -> Health {
        Health {
            ready: self.readiness(),
            // The highest index at which the state machine could not decode its own snapshot.
            unreadable_state: self.parts.snapshots.unreadable,
            apply_lag: self.parts.executor.apply_lag(&self.cx),
            state_bytes: self.parts.audits.state_bytes(),
            is_state_near_limit: self.parts.audits.is_near_snapshot_limit(&self.cx),
            state_bytes_fetched: self.state_fetch_progress().map(|progress| progress.received_bytes),
            state_bytes_sent: self.cx.state_bytes_sent,
            problems: self.parts.diagnosis.problems(&self.cx),
            write_time: self.parts.diagnosis.last_write_duration(&self.cx),
            pending_joins: pending_joins(&self.cx),
            integrity: self.parts.repair.integrity(),
            // Why this node is not eligible to lead.
            unfitness: self.unfitness(),
            priority: self.parts.leadership.priority,
            // The identity of the cluster, across forced recoveries.
            lineage: self.cx.cluster_state.lineage(),
            database: self.cx.has_database.then_some(self.cx.database.resources.usage),
            // The driver measures the vitals of the process, and fills them in.
            vitals: None,
        }
    }

    /// Returns `None` unless this node is a member, and is fetching its state from another node.
    fn state_fetch_progress(&self) -> Option<FetchProgress> {
        if self.cx.raft.is_some() { self.parts.state_transfer.progress() } else { None }
    }

    /// Returns the status of the state machine. Its *rules* are its name and its versions.
    pub(in crate::node) fn machine_status(&self) -> MachineStatus {
        let supported_rules = self.parts.binary_versions.own.clone();
        let active_rules = self.cx.cluster_state.rules().cloned();
        let first_divergence = self.parts.comparison.difference.clone();
        let snapshot_index = match &self.cx.snapshot {
            Some(snapshot) => snapshot.at.index,
            // The node is not a member yet.
            None => LogIndex::default(),
        };
        MachineStatus {
            rules: supported_rules,
            in_force: active_rules,
            waits_for: self.parts.binary_versions.members_blocking_upgrade(&self.cx),
            difference: first_divergence,
            applied: self.cx.applied,
            snapshot: snapshot_index,
            address_conflicts: self.cx.cluster_state.directory().conflicts(),
        }
    }

    pub(in crate::node) fn status(&self) -> Status {
        let refused_message_counts =
            self.cx.raft.as_ref().map(|raft| raft.refusals().clone()).unwrap_or_default();
        // Why this node cannot bootstrap or join a cluster, or else its conflict with a peer.
        let formation_refusal = self
            .cx
            .formation
            .refusal()
            .cloned()
            .or_else(|| self.parts.other_clusters.split_brain_refusal(&self.cx))
            .or_else(|| self.parts.binary_versions.mismatch_refusal(&self.cx));
        let formation_state = self.cx.formation.standing().clone();
        Status {
            node: self.cx.config.id,
            address: self.cx.config.address.clone(),
            boot: self.cx.boot,
            formation: formation_state,
            refusal: formation_refusal,
            raft: self.cx.raft.as_ref().map(raft_status),
            peers: self.cx.peer_status(),
            gossip: gossip_status(&self.cx),
            stats: Stats { refused: refused_message_counts, ..self.cx.stats.clone() },
            halted: self.halted.clone(),
        }
    }

    /// Returns whether the node rejects commands that grow its state, because its disk is full.
    pub(in crate::node) fn accepts_only_deletions(&self) -> bool {
        full_disk::is_local_disk_full(&self.cx, &self.parts.snapshots)
    }

    /// Returns why the node has halted. If the halt must be recorded on disk, returns `None` until that final write is durable.
    pub(in crate::node) fn reportable_halt(&self) -> Option<&Halt> {
        if self.cx.gate.awaits_final_batch() { None } else { self.halted.as_ref() }
    }

    /// Returns whether a graceful shutdown is complete.
    pub(in crate::node) fn has_left(&self) -> bool {
        let cx = &self.cx;
        let state = &self.parts;
        let is_shutting_down = state.leaving.since.is_some();
        if !is_shutting_down {
            return false;
        }
        let has_answered_all_commands =
            state.proposals.in_flight_count() == 0 && state.forwards.pending_count() == 0;
        let has_left_partitions_and_gossip = is_partition_handover_over(cx) && has_left_gossip(cx);
        if !has_answered_all_commands || !has_left_partitions_and_gossip {
            return false;
        }
        if !state.lease_timer.is_cluster_time_durable(cx) {
            return false;
        }
        let must_transfer_leadership = cx.is_leader() && state.member_tracker.best_successor(cx).is_some();
        !must_transfer_leadership
    }

    /// Returns whether callers wait for commands that are committed, but that the state machine has not applied yet.
    pub(in crate::node) fn has_callers_awaiting_apply(&self) -> bool {
        self.cx.indexes().is_some_and(|indexes| self.parts.proposals.has_caller_waiting_up_to(indexes.commit))
    }

    pub(in crate::node) fn readiness(&self) -> Result<(), NotReady> {
        if let Some(halt) = &self.halted {
            return Err(NotReady::Halted(halt.clone()));
        }
        if self.parts.leaving.since.is_some() {
            return Err(NotReady::ShuttingDown);
        }
        // The voters compare the hashes of their state machines. This node is outvoted if a quorum contradicts it, and
        // suspect if it differs from the leader and no other voter agrees with it.
        if self.parts.verdict.is_outvoted_and_replaceable(&self.cx) || self.parts.verdict.is_suspect(&self.cx)
        {
            return Err(NotReady::Diverged);
        }
        if self.cx.is_disk_stalled() {
            return Err(NotReady::DiskHung);
        }
        if let Some(unusable_snapshot_reason) = self.parts.snapshots.not_ready_reason() {
            return Err(unusable_snapshot_reason);
        }
        if let Some(FetchProgress { gap, received_bytes }) = self.state_fetch_progress() {
            return Err(NotReady::FetchingState { gap, bytes: received_bytes });
        }
        self.parts.readiness.check_ready(&self.cx, self.parts.snapshots.is_store_full())
    }
}

fn raft_status(raft: &Raft) -> RaftStatus {
    let raft::SoftState { role, term, leader } = raft.standing();
    let membership = raft.membership();
    let voters = membership.members().filter(|node| membership.is_voter(*node)).collect();
    let learners = membership.learners().iter().copied().collect();
    RaftStatus { role, term, leader, indexes: raft.indexes(), voters, learners }
}
