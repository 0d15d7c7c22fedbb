//! Passes snapshots between the state machine, the transfers, the disk and Raft.
//!
//! A snapshot from the leader is *assembled* from its chunks, *saved* to the disk, *restored* into the state machine, and then
//! *installed* in Raft, where it replaces the log. [`SnapshotTask`] tracks these steps: it is `Joining` while a job assembles the
//! chunks, and `Receiving` while the snapshot is saved.
//!
//! `self.state` has the parts of the node, and `self.state_machine_host` wraps the state machine. An *executor* runs it on another thread.

use bytes::Bytes;

use crate::application::state_machine::{Decoder, catch_panic};
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::machine::Machine;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::ledger::ClusterState;
use crate::formation;
use crate::node::executor::TaskKind;
use crate::node::executor::calls::RestoreFailure;
use crate::node::parts::node_core::Core;
use crate::node::snapshots::SnapshotTask;
use crate::node::snapshots::jobs::{self, DecodedSnapshot};
use crate::node::snapshots::transfer::{CompleteTransfer, oversized_snapshot, send_transfer_done};
use crate::node::upgrades::versions::FIRST_VERSION;
use crate::node::{Event, Halt, NotReady, SnapshotMessage, StartError, StateMachineFailure};
use crate::raft::{self, HardState, Membership, Position, Recovered, Refusal, Snapshot};

impl Core<'_> {
    /// Begins a snapshot if one is due. An executor begins the snapshot itself, as one of its tasks.
    pub(in crate::node) fn begin_snapshot_if_due(&mut self) {
        if !self.cx.driver.runs_executor && self.is_snapshot_due() {
            self.build_snapshot();
        }
    }

    pub(super) fn is_snapshot_due(&self) -> bool {
        self.halted.is_none() && self.parts.snapshots.is_due(&self.cx)
    }

    pub(super) fn build_snapshot(&mut self) {
        self.parts.snapshots.begin_build(&mut self.cx, self.state_machine_host.freeze());
    }

    /// Makes a snapshot due, however little has been applied since the last one.
    pub(super) fn force_snapshot(&mut self) {
        self.parts.snapshots.is_wanted = true;
        self.begin_snapshot_if_due();
    }

    /// Builds a snapshot as soon as possible, unless the last one covers every entry that this node has applied.
    pub(in crate::node) fn force_snapshot_if_stale(&mut self) {
        let has_later_entries =
            self.cx.snapshot.as_ref().is_none_or(|snapshot| snapshot.at.index < self.cx.applied);
        if has_later_entries {
            self.parts.snapshots.cancel_unreadable_backoff();
            self.force_snapshot();
        }
    }

    /// Passes a peer's message to the snapshot transfers. Reports and refuses a snapshot that exceeds the size limit.
    pub(super) fn handle_snapshot_message(&mut self, from: NodeId, message: SnapshotMessage) {
        let Core { cx, parts, .. } = self;
        if let Some(meta) = oversized_snapshot(cx, &parts.join, &parts.snapshots, from, &message)
            && !parts.snapshots.is_refusing_snapshots(cx.now)
        {
            let bytes = meta.length;
            let limit = cx.config.limits.snapshot_state_bytes_max;
            let reason = NotReady::SnapshotTooLarge { bytes, limit };
            parts.snapshots.start_refusing_snapshots(cx.now, meta.at.index, reason);
            cx.emit_event(Event::SnapshotTooLarge { bytes, limit });
        }
        parts.transfers.handle_message(cx, &parts.join, &parts.snapshots, from, message);
        self.finish_incoming_snapshot();
    }

    /// Verifies and saves a snapshot whose last chunk has arrived, if there is one.
    pub(super) fn finish_incoming_snapshot(&mut self) {
        let complete_transfer =
            self.parts.transfers.take_complete(&mut self.cx, &self.parts.join, &self.parts.snapshots);
        let Some(CompleteTransfer { from, meta, chunks }) = complete_transfer else { return };
        // Assembling the chunks of a large state would block the node, so a job does it.
        if self.cx.is_too_large_for_step(meta.length) {
            let decoder = self.inline_decoder();
            let supported_versions = self.parts.binary_versions.own.clone();
            self.cx.jobs.queue_assembly(chunks, meta.checksum, decoder, supported_versions);
            return self.parts.snapshots.request_job(&mut self.cx, SnapshotTask::Joining(from, meta));
        }
        // `None` if the checksum does not match.
        let verified_state = jobs::assemble(chunks, meta.checksum);
        self.parts.snapshots.save_received(&mut self.cx, from, meta, verified_state);
    }

    /// Returns the decoder of a state machine that runs inline. Returns `None` with an executor, or if the state machine panics.
    fn inline_decoder(&self) -> Option<Decoder> {
        if self.cx.driver.runs_executor {
            return None;
        }
        catch_panic(|| self.state_machine_host.state_machine().decoder()).unwrap_or(None)
    }

    /// Handles the result of a snapshot job: a state that it has encoded, or assembled from chunks.
    pub(in crate::node) fn handle_snapshot_built(&mut self, encoded_state: Bytes) {
        let has_job_failed = encoded_state.is_empty();
        let cx = &mut self.cx;
        let snapshots = &mut self.parts.snapshots;
        match snapshots.task.take() {
            Some(SnapshotTask::Building(position, membership)) => {
                if has_job_failed {
                    // If the database is at fault, its next round of maintenance reports the error.
                    self.parts.state_transfer.schedule_round_now(cx);
                } else {
                    self.parts.audits.record_encoded_length(cx, encoded_state.len());
                }
                snapshots.save_built(cx, Snapshot { at: position, membership, state: encoded_state })
            }
            Some(SnapshotTask::Joining(from, meta)) => {
                let verified_state = if has_job_failed { None } else { Some(encoded_state) };
                snapshots.save_received(cx, from, meta, verified_state)
            }
            // The job has only dropped a large state.
            Some(SnapshotTask::Freeing) => self.begin_snapshot_if_due(),
            other_task @ (Some(
                SnapshotTask::Saving(_)
                | SnapshotTask::Repairing(_)
                | SnapshotTask::Receiving(..)
                | SnapshotTask::Restoring(..)
                | SnapshotTask::Installing(..)
                | SnapshotTask::Recording,
            )
            | None) => snapshots.task = other_task,
        }
    }

    /// Handles a snapshot that is saved: compacts the log with this node's own, or restores the state from the leader's.
    pub(in crate::node) fn handle_snapshot_saved(&mut self) {
        match self.parts.snapshots.task.take() {
            Some(SnapshotTask::Saving(snapshot)) => {
                let next_indexes = self.follower_next_indexes();
                self.parts.snapshots.compact_with(&mut self.cx, snapshot, &next_indexes);
            }
            Some(SnapshotTask::Receiving(from, term, snapshot)) => {
                let snapshot_length = snapshot.state.len();
                self.parts.snapshots.task = Some(SnapshotTask::Restoring(from, term, snapshot));
                let mut decoded_snapshot = self.cx.jobs.take_decoded_snapshot();
                if !self.cx.driver.runs_executor && self.prepare_restore() {
                    self.restore_received_snapshot(decoded_snapshot.as_mut());
                }
                self.cx.drop_in_job_if_large(snapshot_length, decoded_snapshot);
            }
            Some(SnapshotTask::Repairing(index)) => {
                self.cx.emit_event(Event::SnapshotRepaired { at: index });
                self.begin_snapshot_if_due();
            }
            other_task @ (Some(
                SnapshotTask::Building(..)
                | SnapshotTask::Joining(..)
                | SnapshotTask::Freeing
                | SnapshotTask::Restoring(..)
                | SnapshotTask::Installing(..)
                | SnapshotTask::Recording,
            )
            | None) => self.parts.snapshots.task = other_task,
        }
    }

    /// Returns the index of the next entry that each active follower needs.
    fn follower_next_indexes(&self) -> SortedMap<NodeId, LogIndex> {
        let active_members = self.parts.member_tracker.active_members(&self.cx);
        let all_next_indexes = self.cx.raft.iter().flat_map(raft::Raft::next_indexes);
        let mut next_indexes: SortedMap<_, _> =
            all_next_indexes.filter(|(node, _)| active_members.contains(node)).collect();
        // A node that is receiving a snapshot needs the entries after it. Raft does not track joining nodes.
        let snapshot_indexes = self.parts.transfers.outgoing_snapshot_indexes();
        next_indexes.extend(snapshot_indexes.map(|(node, snapshot_index)| (node, snapshot_index.next())));
        next_indexes
    }

    /// Returns the node and the term to attribute a received snapshot to: the current leader, or else the original sender.
    ///
    /// A snapshot has only committed entries. So it stays valid if another leader is elected while the node saves it.
    fn effective_sender(&self, sender: NodeId, term: Term) -> (NodeId, Term) {
        if let Some(soft_state) = self.cx.soft_state()
            && let Some(leader) = soft_state.leader
        {
            return (leader, soft_state.term);
        }
        (sender, term)
    }

    /// Checks that Raft would install a snapshot of this leader.
    fn check_raft_accepts(&self, from: NodeId, term: Term, snapshot: &Snapshot) -> Result<(), Refusal> {
        let Some(raft) = &self.cx.raft else { return Ok(()) };
        raft.admit_snapshot(from, term, snapshot.at, &snapshot.membership)
    }

    /// Checks a saved snapshot of the leader, and returns whether to restore it now.
    ///
    /// Drops the snapshot if Raft refuses it, for example because the node has caught up meanwhile. Halts the node if the
    /// snapshot needs a later version of the state machine.
    pub(super) fn prepare_restore(&mut self) -> bool {
        let Some(SnapshotTask::Restoring(from, term, snapshot)) = &self.parts.snapshots.task else {
            return false;
        };
        let (from, term) = self.effective_sender(*from, *term);
        let mut admission = self.check_raft_accepts(from, term, snapshot);
        let snapshot = snapshot.clone();
        if admission == Err(Refusal::SnapshotBehind) && self.cx.needs_snapshot_at(snapshot.at.index) {
            // The log has the entries of the snapshot, but the database lacks their state, so the node restores it anyway.
            let raft = self.cx.raft.as_mut().expect("Raft has refused the snapshot");
            raft.commit_to_snapshot(snapshot.at);
            if !self.is_committed_and_durable(snapshot.at) {
                return false;
            }
            admission = Ok(());
        }
        match admission {
            Ok(()) => match self.parts.binary_versions.check_snapshot(&snapshot) {
                Ok(()) => return true,
                Err(mismatch) => self.halt(Halt::OtherRules(mismatch)),
            },
            // The log already contains the snapshot's entries.
            Err(Refusal::SnapshotBehind) => send_transfer_done(&mut self.cx, from, term, &snapshot),
            // Any other refusal drops the snapshot without a response.
            Err(_) => {}
        }
        self.parts.snapshots.task = None;
        self.cx.drop_in_job_if_large(snapshot.state.len(), snapshot);
        false
    }

    fn is_committed_and_durable(&self, position: Position) -> bool {
        self.cx.raft.as_ref().is_some_and(|raft| raft.applicable_index() >= position.index)
    }

    /// Returns whether a snapshot is being restored, or is restored but not installed yet. The log must not grow then: Raft would
    /// no longer install the snapshot.
    pub(super) fn is_restoring_snapshot(&self) -> bool {
        matches!(self.parts.executor.running_kind(), Some(TaskKind::Restore))
            || matches!(self.parts.snapshots.task, Some(SnapshotTask::Installing(..)))
    }

    /// Replaces the state by that of the leader's snapshot, which a job may have decoded already.
    pub(super) fn restore_received_snapshot(&mut self, decoded_snapshot: Option<&mut DecodedSnapshot>) {
        let Some(SnapshotTask::Restoring(from, term, snapshot)) = self.parts.snapshots.task.take() else {
            return;
        };
        let applied_before = self.cx.applied;
        match self.replace_state(&snapshot, decoded_snapshot) {
            Ok(()) => {
                self.parts.audits.record_encoded_length(&mut self.cx, snapshot.state.len());
                self.on_restored(snapshot.at);
                self.update_timer_and_release_queries(applied_before);
                let is_feature_level_unsupported = self.halt_if_outdated();
                if !is_feature_level_unsupported && self.halted.is_none() {
                    self.parts.snapshots.task = Some(SnapshotTask::Installing(from, term, snapshot));
                    return self.install_restored_snapshot();
                }
            }
            Err(RestoreFailure::Error(error)) => {
                self.parts.snapshots.start_refusing_snapshots(
                    self.cx.now,
                    snapshot.at.index,
                    NotReady::SnapshotUnreadable,
                );
                self.cx.emit_event(Event::SnapshotUnreadable { reason: error.to_string() });
            }
            Err(RestoreFailure::Fatal(panic)) => {
                self.halt(Halt::StateMachineFailed(failure_from_restore_panic(&snapshot, panic.message)))
            }
        }
        self.cx.drop_in_job_if_large(snapshot.state.len(), snapshot);
    }

    fn replace_state(
        &mut self,
        snapshot: &Snapshot,
        decoded_snapshot: Option<&mut DecodedSnapshot>,
    ) -> Result<(), RestoreFailure> {
        // If a job has decoded the snapshot and the state machine accepts the decoded state, a swap replaces the restore.
        if let Some(DecodedSnapshot { cluster_state, machine_state }) = decoded_snapshot
            && self.state_machine_host.swap_state(machine_state)?
        {
            core::mem::swap(&mut self.cx.cluster_state, cluster_state);
            self.cx.access.reset_to_applied(self.cx.cluster_state.policy(), snapshot.at.index);
            return Ok(());
        }
        // The simulator charges the node for decoding on its own thread.
        if self.inline_decoder().is_some() {
            jobs::count_decoding_effort(&snapshot.state);
        }
        // `BIRTH` is the position before the first entry of the log.
        let is_initial_snapshot = snapshot.at == raft::BIRTH;
        let cluster_state = self.state_machine_host.restore(&snapshot.state, is_initial_snapshot)?;
        let previous_cluster_state = core::mem::replace(&mut self.cx.cluster_state, cluster_state);
        self.cx.access.reset_to_applied(self.cx.cluster_state.policy(), snapshot.at.index);
        if self.cx.driver.runs_executor {
            self.cx.drop_in_job_if_large(snapshot.state.len(), previous_cluster_state);
        }
        Ok(())
    }

    /// Replaces the log by the snapshot whose state is restored, unless the node has lost its leader meanwhile.
    ///
    /// On a node that joins a cluster, consensus starts when the batch that refers to the snapshot is durable.
    pub(super) fn install_restored_snapshot(&mut self) {
        let Some(SnapshotTask::Installing(from, term, snapshot)) = &self.parts.snapshots.task else { return };
        if self.is_committed_and_durable(snapshot.at) {
            // The log already has the snapshot's entries. The node may have acknowledged later ones, so it keeps those.
            let from = *from;
            let term = *term;
            let snapshot = snapshot.clone();
            send_transfer_done(&mut self.cx, from, term, &snapshot);
            self.cx.handle_raft(raft::Input::Applied(snapshot.at.index));
            self.parts.snapshots.task = None;
            let no_followers = SortedMap::new();
            self.parts.snapshots.compact_with(&mut self.cx, snapshot, &no_followers);
            return self.parts.reads.queue_ready_replies(&mut self.cx);
        }
        let (from, term) = self.effective_sender(*from, *term);
        if self.check_raft_accepts(from, term, snapshot).is_err() {
            return;
        }
        let snapshot = snapshot.clone();
        self.parts.snapshots.on_installed(&mut self.cx, snapshot.clone());
        if self.cx.raft.is_none() {
            // This node is joining. Formation learns that it is admitted (`TakenIn`), and makes the first Raft state durable.
            let hard_state = HardState { term, vote: None, commit: snapshot.at.index };
            self.parts.snapshots.first_state = Some(Recovered { snapshot, hard_state, entries: Vec::new() });
            return self.cx.formation.handle(self.cx.now, formation::Input::TakenIn);
        }
        self.cx.bytes_since_snapshot = 0;
        send_transfer_done(&mut self.cx, from, term, &snapshot);
        self.cx.handle_raft(raft::Input::Install { from, term, snapshot });
        self.parts.reads.queue_ready_replies(&mut self.cx);
    }

    fn on_restored(&mut self, position: Position) {
        self.cx.applied = position.index;
        self.parts.for_each_part(|part| part.handle_snapshot_restored(&mut self.cx));
        if self.cx.config.partitioning.is_some() {
            // An event without deltas says that the whole metadata was replaced.
            self.cx.emit_event(Event::Metadata { at: self.cx.applied, deltas: Vec::new() });
        }
    }

    /// Restores the state from the durable snapshot when the node starts.
    pub(in crate::node) fn restore_at_start(&mut self, snapshot: Snapshot) -> Result<(), StartError> {
        let decoded_snapshot = None;
        self.replace_state(&snapshot, decoded_snapshot).map_err(|failure| match failure {
            RestoreFailure::Error(error) => StartError::Snapshot(error),
            RestoreFailure::Fatal(panic) => failure_from_restore_panic(&snapshot, panic.message).into(),
        })?;
        self.on_restored(snapshot.at);
        self.parts.audits.record_encoded_length(&mut self.cx, snapshot.state.len());
        // The result is not needed yet: the call caches the checksum for later transfers.
        self.cx.jobs.latest_checksum(&snapshot.state);
        self.cx.snapshot = Some(snapshot);
        Ok(())
    }

    /// Returns the first snapshot of a new cluster.
    pub(super) fn initial_snapshot(&self, voters: &formation::VoterSet) -> Snapshot {
        let encoded_state = self.cx.cluster_state.snapshot(&self.state_machine_host.initial_state());
        let membership = Membership::of_voters(voters.voters().iter().copied());
        Snapshot { at: raft::BIRTH, membership, state: encoded_state }
    }
}

/// Describes a panic while a snapshot was restored.
fn failure_from_restore_panic(snapshot: &Snapshot, message: String) -> StateMachineFailure {
    let index = snapshot.at.index;
    let version = match ClusterState::active_rules_in(&snapshot.state) {
        Ok(Some(active_rules)) => active_rules.version,
        Ok(None) | Err(_) => FIRST_VERSION,
    };
    StateMachineFailure { index, version, is_restoring: true, message }
}
