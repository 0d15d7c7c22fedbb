//! Passes snapshots between the state machine, the transfers, the disk and Raft.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::formation;
use crate::id::{NodeId, Term};
use crate::ledger::ClusterState;
use crate::machine::Machine;
use crate::node::snapshots::jobs::{self, Restored};
use crate::node::snapshots::transfer::transfer_done;
use crate::node::snapshots::{SnapshotTask, read_back};
use crate::node::{Event, Halt, Node};
use crate::raft::{self, HardState, Membership, Position, Recovered, Refusal, Snapshot};
use crate::state_machine::{RestoreError, StateMachine};

impl<S: StateMachine> Node<S> {
    pub(in crate::node) fn consider_snapshot(&mut self) {
        self.state.snapshots.build_if_due(&mut self.cx, &self.state_machine);
    }

    pub(super) fn want_snapshot(&mut self) {
        self.state.snapshots.is_wanted = true;
        self.consider_snapshot();
    }

    /// Builds a snapshot as soon as possible, unless the last one covers every entry that this node has applied.
    pub(in crate::node) fn order_snapshot(&mut self) {
        let latest = self.cx.snapshot.as_ref().map(|latest| latest.at.index);
        if latest < Some(self.cx.applied) {
            self.state.snapshots.retry_unreadable();
            self.want_snapshot();
        }
    }

    /// Transfers -> snapshots: verifies and saves a snapshot that is received completely.
    pub(super) fn finish_incoming_snapshot(&mut self) {
        let complete =
            self.state.transfers.take_complete(&mut self.cx, &self.state.join, &self.state.snapshots);
        let Some((from, parcel, parts)) = complete else { return };
        if self.cx.is_large(parcel.length) {
            let (decoder, rules) = (self.state_machine.decoder(), self.state_machine.rules());
            self.cx.jobs.begin_to_join(parts, parcel.checksum, decoder, rules);
            return self.state.snapshots.hand_out(&mut self.cx, SnapshotTask::Joining(from, parcel));
        }
        let state = jobs::join(parts, parcel.checksum);
        self.state.snapshots.handle_joined(&mut self.cx, from, parcel, state);
    }

    /// Continues with the result of a job.
    pub(in crate::node) fn snapshot_built(&mut self, state: Bytes) {
        let (cx, snapshots) = (&mut self.cx, &mut self.state.snapshots);
        match snapshots.task.take() {
            Some(SnapshotTask::Building(at, membership)) => {
                snapshots.save_own(cx, Snapshot { at, membership, state })
            }
            Some(SnapshotTask::Joining(from, parcel)) => {
                snapshots.handle_joined(cx, from, parcel, Some(state).filter(|state| !state.is_empty()))
            }
            Some(SnapshotTask::Freeing) => self.consider_snapshot(),
            other @ (Some(
                SnapshotTask::Saving(_) | SnapshotTask::Receiving(..) | SnapshotTask::Recording,
            )
            | None) => snapshots.task = other,
        }
    }

    /// Continues with a snapshot that is saved: compacts the log with it, or restores the state from it.
    pub(in crate::node) fn snapshot_saved(&mut self) {
        match self.state.snapshots.task.take() {
            Some(SnapshotTask::Saving(snapshot)) => {
                let running = self.state.tracker.active_members(&self.cx);
                let progress = self.cx.raft.iter().flat_map(raft::Raft::next_entries);
                let mut needed: BTreeMap<_, _> =
                    progress.filter(|(node, _)| running.contains(node)).collect();
                // Raft does not know of the first snapshot of a joining node.
                needed.extend(self.state.transfers.receivers().map(|(node, at)| (node, at.next())));
                self.state.snapshots.keep_own(&mut self.cx, snapshot, &needed);
            }
            Some(SnapshotTask::Receiving(from, term, snapshot)) => {
                let (state, mut restored) = (snapshot.state.clone(), self.cx.jobs.take_restored());
                if self.cx.raft.is_none() {
                    self.begin_with(term, snapshot, restored.as_mut());
                } else {
                    self.install(from, term, snapshot, restored.as_mut());
                }
                self.cx.discard(state.len(), (state, restored));
            }
            unfinished @ (Some(
                SnapshotTask::Building(..)
                | SnapshotTask::Joining(..)
                | SnapshotTask::Freeing
                | SnapshotTask::Recording,
            )
            | None) => self.state.snapshots.task = unfinished,
        }
    }

    /// Installs a snapshot of the leader, unless the node has caught up meanwhile or cannot read it.
    fn install(&mut self, from: NodeId, term: Term, snapshot: Snapshot, restored: Option<&mut Restored>) {
        let Some(raft) = &self.cx.raft else { return };
        // A snapshot has only committed entries. So it is as good under a leader that was elected while it was saved.
        let standing = raft.standing();
        let (from, term) = standing.leader.map_or((from, term), |leader| (leader, standing.term));
        match raft.admit_snapshot(from, term, snapshot.at, &snapshot.membership) {
            Ok(()) => {}
            Err(Refusal::SnapshotBehind) => return transfer_done(&mut self.cx, from, term, &snapshot),
            Err(_) => return,
        }
        if !self.takes(&snapshot, restored) {
            return;
        }
        self.cx.applied_bytes = 0;
        self.state.snapshots.note_installed(&mut self.cx, snapshot.clone());
        transfer_done(&mut self.cx, from, term, &snapshot);
        self.cx.handle_raft(raft::Input::Install { from, term, snapshot });
        self.state.reads.serve(&mut self.cx);
    }

    /// Restores the first snapshot of a node that joins a cluster. Consensus starts when the record that names it is
    /// durable.
    fn begin_with(&mut self, term: Term, snapshot: Snapshot, restored: Option<&mut Restored>) {
        if !self.takes(&snapshot, restored) {
            return;
        }
        let hard_state = HardState { term, vote: None, commit: snapshot.at.index };
        self.state.snapshots.note_installed(&mut self.cx, snapshot.clone());
        self.state.snapshots.first = Some(Recovered { snapshot, hard_state, entries: Vec::new() });
        self.cx.formation.handle(self.cx.now, formation::Input::TakenIn);
    }

    /// Replaces the state by that of a snapshot. Returns false if the snapshot is unreadable or needs a later
    /// version.
    fn takes(&mut self, snapshot: &Snapshot, restored: Option<&mut Restored>) -> bool {
        if let Err(other) = self.state.programs.check_snapshot(snapshot) {
            self.halt(Halt::OtherRules(other));
            return false;
        }
        if restored.is_some_and(|restored| self.exchange(restored)) {
            self.note_restored(snapshot.at);
            return !self.halts_if_outdated();
        }
        if self.state_machine.decoder().is_some() {
            jobs::note_decoding(&snapshot.state);
        }
        if let Err(error) = self.restore(snapshot) {
            let reason = error.to_string();
            self.cx.event(Event::SnapshotUnreadable { reason });
            return false;
        }
        !self.halts_if_outdated()
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), RestoreError> {
        let (ledger, state) = ClusterState::restore(&snapshot.state)?;
        self.tap.asks();
        // The initial snapshot of a cluster is unverified. It need not be decoded if it equals the current state.
        let restored = self.state_machine.restore_as(ledger.version(), state).or_else(|error| {
            let is_present =
                || read_back::encode(|| self.state_machine.snapshot()).is_ok_and(|own| own == state);
            if snapshot.at == raft::BIRTH && is_present() { Ok(()) } else { Err(error) }
        });
        self.tap.restored(&restored);
        restored?;
        self.cx.cluster_state = ledger;
        self.note_restored(snapshot.at);
        Ok(())
    }

    /// Swaps the state with one that a job has decoded. Returns whether the state machine has taken it.
    fn exchange(&mut self, (ledger, decoded): &mut Restored) -> bool {
        self.tap.asks();
        let is_taken = self.state_machine.exchange(decoded);
        if is_taken {
            self.tap.restored(&Ok(()));
            core::mem::swap(&mut self.cx.cluster_state, ledger);
        }
        is_taken
    }

    fn note_restored(&mut self, at: Position) {
        self.cx.applied = at.index;
        self.state.each(|part| part.handle_restored(&mut self.cx));
        if self.cx.config.partitioning.is_some() {
            let (at, deltas) = (self.cx.applied, Vec::new());
            self.cx.event(Event::Metadata { at, deltas });
        }
    }

    /// Restores the state from the durable snapshot when the node starts.
    pub(in crate::node) fn resume(&mut self, snapshot: Snapshot) -> Result<(), RestoreError> {
        self.restore(&snapshot)?;
        self.cx.jobs.checksum(&snapshot.state);
        self.cx.snapshot = Some(snapshot);
        Ok(())
    }

    /// Returns the first snapshot of a new cluster.
    pub(super) fn birth_of(&self, voters: &formation::VoterSet) -> Snapshot {
        self.tap.asks();
        let state = self.state_machine.snapshot();
        self.tap.state(&state);
        let state = self.cx.cluster_state.snapshot(&state);
        let membership = Membership::of_voters(voters.voters().iter().copied());
        Snapshot { at: raft::BIRTH, membership, state }
    }
}
