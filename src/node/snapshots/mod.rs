//! Snapshots of this node: when one is built, and how it becomes durable and replaces entries of the log.
//!
//! ```text
//!  applied far enough ─► BuildSnapshot ─► SnapshotBuilt ─► SaveSnapshot ─► SnapshotSaved ─► record, compact
//!  received from the leader (transfer) ────────────────► SaveSnapshot ─► SnapshotSaved ─► restore, record
//!  received before there is a membership (join) ───────► SaveSnapshot ─► SnapshotSaved ─► restore, TakenIn
//! ```
//!
//! # A full disk
//!
//! A snapshot needs as much space again as the state, so the disk can be full when the state is only half as large. The node
//! then halts. When it is started again, it goes on without snapshots, and refuses commands that make the state
//! [larger](StateMachine::grows). After others have made it smaller, a snapshot frees the space.
//!
//! # Order
//!
//! Building and saving do not block the node. One snapshot is in progress at a time. The *record* in the log's store,
//! which names the snapshot, is the commit point. Until the record is durable, the previous snapshot is valid. After
//! that, the new one replaces the entries that it contains.

pub(super) mod jobs;
pub(super) mod transfer;

use core::time::Duration;

use serde::{Deserialize, Serialize};

use self::jobs::Restored;
use super::{Event, Halt, Node, Output, SnapshotMeta, gate};
use crate::formation;
use crate::id::{LogIndex, NodeId, Term};
use crate::ledger::ClusterState;
use crate::machine::Machine;
use crate::partition::log::Room;
use crate::raft::{self, Entry, HardState, Membership, Position, Recovered, Refusal, Snapshot};
use crate::state_machine::{Frozen, StateMachine};
use crate::time::Instant;

/// Maximum length of a state that the node joins, decodes or frees itself, in parts of a transfer.
const PARTS_PER_STEP: u64 = 4;
/// Shortest and longest pause after a snapshot that had no room.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// Snapshot in progress.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum SnapshotTask {
    /// The state at this position is being encoded.
    Building(Position, Membership),
    /// The parts of a large snapshot from this leader are being joined and decoded.
    Joining(NodeId, SnapshotMeta),
    /// A large state is being freed.
    Freeing,
    /// A snapshot that this node has built is being saved.
    Saving(Snapshot),
    /// A snapshot that this leader sent in this term is being saved.
    Receiving(NodeId, Term, Snapshot),
    /// The record that names the last snapshot is being written. Until it is durable, saving another snapshot could
    /// destroy the one that the record names.
    Recording,
}

/// The snapshots of this node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Snapshots {
    /// Latest snapshot, once the cluster has formed.
    pub(super) latest: Option<Snapshot>,
    /// Whether a later snapshot is needed at once: for a member, or to free space on a full disk.
    pub(super) is_wanted: bool,
    /// First Raft state of a node that joins an existing cluster.
    pub(super) first: Option<Recovered>,
    /// Snapshot in progress.
    pub(super) task: Option<SnapshotTask>,
    /// Whether something large waits for a job that frees it.
    has_garbage: bool,
    /// Whether the disk was full when the node started. Then the node does without snapshots that fail.
    lacks_room: bool,
    /// Last index of the log at that time. A snapshot of less says nothing about the room for the state.
    full_at: LogIndex,
    /// Length of the last state that had no room, in bytes.
    too_long: usize,
    /// Time before which no snapshot is begun, because the last one has failed.
    waits_until: Option<Instant>,
    /// Time between the last two attempts.
    pause: Duration,
}

impl Snapshots {
    /// Begins with what an earlier process found. On a full disk, the space of deleted data is to be released at once.
    pub(super) fn start(room: Room, entries: &[Entry]) -> Snapshots {
        let lacks_room = room.missing.is_some() || room.lacks_snapshot;
        let full_at = entries.last().map_or(LogIndex::default(), |last| last.at.index);
        Snapshots { is_wanted: lacks_room, lacks_room, full_at, ..Snapshots::default() }
    }

    /// Returns the time at which a snapshot that has failed is tried again.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waits_until.filter(|_| self.task.is_none())
    }

    /// Checks whether the state must not grow, because the disk was full.
    pub(super) fn lacks_room(&self) -> bool {
        self.lacks_room
    }

    /// Notes that the log has room again. Only a snapshot shows whether the state has, too.
    pub(super) fn note_room(&mut self, now: Instant) {
        self.too_long = 0;
        self.note_smaller(now);
        self.lacks_room &= self.latest.as_ref().is_none_or(|latest| latest.at.index < self.full_at);
    }

    /// Notes that a command was executed on a full disk, which can only have made the state smaller.
    pub(super) fn note_smaller(&mut self, now: Instant) {
        self.waits_until = self.waits_until.map(|until| until.min(now + PAUSE.0));
    }
}

/// Returns the limit after which a node builds its first snapshot since its start.
///
/// All nodes apply the same entries. With the same first limit, they would also build all snapshots at the same time,
/// and every write would wait for busy disks and processors. With different ones, a majority is free to go on. The
/// reversed bits of consecutive IDs are spread evenly.
fn first_limit(limit: u64, node: NodeId) -> u64 {
    let skipped = (u128::from(limit) * u128::from(node.value().reverse_bits())) >> u64::BITS;
    limit - u64::try_from(skipped).unwrap_or_default()
}

impl<S: StateMachine> Node<S> {
    /// Begins a snapshot if enough was applied since the last one, or if a later one is needed at once.
    pub(super) fn consider_snapshot(&mut self) {
        let limits = self.config.limits;
        let (Some(raft), Some(snapshot)) = (&self.raft, &self.snapshots.latest) else { return };
        let applied = raft.indexes().applied;
        let entries = applied.value().saturating_sub(snapshot.at.index.value());
        let length = u64::try_from(snapshot.state.len()).unwrap_or(u64::MAX);
        let bytes = limits.snapshot_bytes.max(length.saturating_mul(2));
        let is_first = self.stats.snapshots_built == 0;
        let due_at = |limit| if is_first { first_limit(limit, self.config.id) } else { limit };
        let is_long =
            entries >= due_at(limits.snapshot_entries).max(1) || self.applied_bytes >= due_at(bytes);
        let is_due = is_long || self.snapshots.is_wanted;
        let is_early = self.snapshots.lacks_room && applied < self.snapshots.full_at.min(raft.indexes().last);
        let waits = is_early || self.snapshots.waits_until.is_some_and(|until| self.now < until);
        if self.snapshots.task.is_some() || entries == 0 || !is_due || waits {
            return;
        }
        self.snapshots.waits_until = None;
        let (at, membership) = (raft.applied_position(), raft.membership().clone());
        let snapshot = self.cluster_state.snapshot_later();
        let state = self.state_machine.freeze();
        self.jobs.begin_to_build(move || snapshot(state));
        (self.applied_bytes, self.snapshots.is_wanted) = (0, false);
        self.hand_out(SnapshotTask::Building(at, membership));
    }

    /// Asks the driver to run the job that was begun for this task.
    fn hand_out(&mut self, task: SnapshotTask) {
        (self.snapshots.task, self.snapshots.has_garbage) = (Some(task), false);
        self.outputs.push_back(Output::BuildSnapshot);
    }

    /// Returns whether a state of this length is too large to be joined, decoded or freed in a step.
    fn is_large(&self, length: impl TryInto<u64>) -> bool {
        length.try_into().unwrap_or(u64::MAX)
            > self.config.limits.snapshot_part_bytes.saturating_mul(PARTS_PER_STEP)
    }

    /// Drops something of about this length: at once, or in a job if it is large.
    fn discard(&mut self, length: impl TryInto<u64>, value: impl Send + 'static) {
        if self.is_large(length) {
            self.snapshots.has_garbage = true;
            self.jobs.discard(value);
        }
    }

    pub(super) fn free_garbage(&mut self) {
        if self.snapshots.has_garbage && self.snapshots.task.is_none() {
            self.jobs.begin(bytes::Bytes::new);
            self.hand_out(SnapshotTask::Freeing);
        }
    }

    fn replace_latest(&mut self, snapshot: Snapshot) {
        self.jobs.note_latest();
        if let Some(earlier) = self.snapshots.latest.replace(snapshot) {
            self.discard(earlier.state.len(), earlier);
        }
    }

    /// Builds a snapshot as soon as possible, unless the last one has everything that this node has executed.
    pub(super) fn order_snapshot(&mut self) {
        let latest = self.snapshots.latest.as_ref().map(|latest| latest.at.index);
        if latest < Some(self.applied) {
            self.snapshots.is_wanted = true;
            self.consider_snapshot();
        }
    }

    /// Returns the work that [`Output::BuildSnapshot`] asks for, once.
    pub fn take_job(&mut self) -> Option<Frozen> {
        self.jobs.waiting.take()
    }

    /// Continues with the result of a job.
    pub(super) fn snapshot_built(&mut self, state: bytes::Bytes) {
        match self.snapshots.task.take() {
            Some(SnapshotTask::Building(at, membership)) => self.save_own(Snapshot { at, membership, state }),
            Some(SnapshotTask::Joining(from, parcel)) => {
                self.snapshot_joined(from, parcel, Some(state).filter(|state| !state.is_empty()))
            }
            Some(SnapshotTask::Freeing) => self.consider_snapshot(),
            other @ (Some(
                SnapshotTask::Saving(_) | SnapshotTask::Receiving(..) | SnapshotTask::Recording,
            )
            | None) => self.snapshots.task = other,
        }
    }

    fn save_own(&mut self, snapshot: Snapshot) {
        // While a snapshot is written that has no room, the log has none either. The last attempts only find out whether an
        // operator has freed some.
        let snapshots = &self.snapshots;
        if snapshots.lacks_room
            && (1..=snapshot.state.len()).contains(&snapshots.too_long)
            && snapshots.pause < PAUSE.1
        {
            self.discard(snapshot.state.len(), snapshot);
            return self.postpone_snapshot();
        }
        self.save(snapshot, SnapshotTask::Saving);
    }

    /// Saves a snapshot that was received completely.
    pub(super) fn snapshot_received(&mut self, from: NodeId, term: Term, snapshot: Snapshot) {
        self.save(snapshot, |snapshot| SnapshotTask::Receiving(from, term, snapshot));
    }

    fn save(&mut self, snapshot: Snapshot, purpose: impl FnOnce(Snapshot) -> SnapshotTask) {
        self.outputs.push_back(Output::SaveSnapshot(snapshot.clone()));
        self.snapshots.task = Some(purpose(snapshot));
    }

    /// Continues with a snapshot that is saved: compacts the log with it, or restores the state from it.
    pub(super) fn snapshot_saved(&mut self) {
        match self.snapshots.task.take() {
            Some(SnapshotTask::Saving(snapshot)) => self.keep_own(snapshot),
            Some(SnapshotTask::Receiving(from, term, snapshot)) => {
                let (state, mut restored) = (snapshot.state.clone(), self.jobs.take_restored());
                if self.raft.is_none() {
                    self.begin_with(term, snapshot, restored.as_mut());
                } else {
                    self.install(from, term, snapshot, restored.as_mut());
                }
                self.discard(state.len(), (state, restored));
            }
            unfinished @ (Some(
                SnapshotTask::Building(..)
                | SnapshotTask::Joining(..)
                | SnapshotTask::Freeing
                | SnapshotTask::Recording,
            )
            | None) => self.snapshots.task = unfinished,
        }
    }

    /// Compacts the log with a snapshot of this node, unless a later one was received meanwhile.
    fn keep_own(&mut self, snapshot: Snapshot) {
        let is_newer =
            self.snapshots.latest.as_ref().is_none_or(|latest| latest.at.index < snapshot.at.index);
        if !is_newer {
            return;
        }
        self.stats.snapshots_built += 1;
        let (at, membership) = (snapshot.at, snapshot.membership.clone());
        let retained = self.raft.as_ref().map_or(0, |raft| self.entries_to_retain(raft, &snapshot));
        self.snapshots.task = Some(SnapshotTask::Recording);
        self.gate.compact(snapshot.clone());
        self.handle_raft(raft::Input::Compact { at, membership, retained });
        self.replace_latest(snapshot);
    }

    /// Returns how many of the last entries in a snapshot stay in memory.
    ///
    /// The configured number stays, for followers that are away for a short time. A leader also keeps what a running
    /// follower lacks. Otherwise, if it builds snapshots faster than it can send one, the entries after each snapshot
    /// would be gone when the snapshot has arrived. The follower would then need the next one, and never catch up.
    ///
    /// These entries may take as much memory as the state. If the log grows by more than that while the state is sent,
    /// the link is too slow for this follower in any case.
    fn entries_to_retain(&self, raft: &raft::Raft, snapshot: &Snapshot) -> u64 {
        let (end, limits) = (snapshot.at.index, self.config.limits);
        let usual = raft.entries_fitting(end, limits.retained_entries, limits.retained_bytes);
        let mut running = self.active_members();
        // A node that joins takes part in consensus only after its first snapshot.
        running.extend(self.transfers.receivers());
        let needed = raft.next_entries().into_iter().filter(|(node, _)| running.contains(node));
        let lacking: Vec<u64> =
            needed.map(|(_, next)| end.next().value().saturating_sub(next.value())).collect();
        let length = u64::try_from(snapshot.state.len()).unwrap_or(u64::MAX);
        let most = lacking.iter().copied().max().unwrap_or_default();
        let fitting = raft.entries_fitting(end, most, limits.retained_bytes.max(length));
        // A part of what a follower lacks would not help it.
        lacking.into_iter().filter(|count| *count <= fitting).fold(usual, u64::max)
    }

    /// Ends the work on a snapshot when the record that names it is durable.
    pub(super) fn snapshot_recorded(&mut self) {
        if matches!(self.snapshots.task, Some(SnapshotTask::Recording)) {
            self.snapshots.task = None;
            let recorded = self.snapshots.latest.as_ref().map(|snapshot| snapshot.at.index);
            let has_room = recorded >= Some(self.snapshots.full_at) && !self.replica_host.waits_for_room();
            self.snapshots.lacks_room &= !has_room;
        }
    }

    /// Replaces the state by that of a snapshot. Returns false if the snapshot is unreadable or needs a later
    /// version.
    fn takes(&mut self, snapshot: &Snapshot, restored: Option<&mut Restored>) -> bool {
        if !self.supports_rules_of(snapshot) {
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
            self.outputs.push_back(Output::Event(Event::SnapshotUnreadable { reason }));
            return false;
        }
        !self.halts_if_outdated()
    }

    /// Installs a snapshot of the leader, unless the node has caught up meanwhile or cannot read it.
    fn install(&mut self, from: NodeId, term: Term, snapshot: Snapshot, restored: Option<&mut Restored>) {
        let Some(raft) = &self.raft else { return };
        // A snapshot has only committed entries. So it is as good under a leader that was elected while it was saved.
        let standing = raft.standing();
        let (from, term) = standing.leader.map_or((from, term), |leader| (leader, standing.term));
        match raft.admit_snapshot(from, term, snapshot.at, &snapshot.membership) {
            Ok(()) => {}
            Err(Refusal::SnapshotBehind) => return self.transfer_done(from, term, &snapshot),
            Err(_) => return,
        }
        if !self.takes(&snapshot, restored) {
            return;
        }
        self.snapshots.task = Some(SnapshotTask::Recording);
        self.stats.snapshots_installed += 1;
        self.applied_bytes = 0;
        self.replace_latest(snapshot.clone());
        self.transfer_done(from, term, &snapshot);
        self.handle_raft(raft::Input::Install { from, term, snapshot });
        self.serve_reads();
    }

    /// Restores the first snapshot of a node that joins a cluster. Consensus starts when the record that names it is
    /// durable.
    fn begin_with(&mut self, term: Term, snapshot: Snapshot, restored: Option<&mut Restored>) {
        if !self.takes(&snapshot, restored) {
            return;
        }
        let hard_state = HardState { term, vote: None, commit: snapshot.at.index };
        self.snapshots.task = Some(SnapshotTask::Recording);
        self.stats.snapshots_installed += 1;
        self.replace_latest(snapshot.clone());
        self.snapshots.first = Some(Recovered { snapshot, hard_state, entries: Vec::new() });
        self.formation.handle(self.now, formation::Input::TakenIn);
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), crate::state_machine::RestoreError> {
        let (ledger, state) = ClusterState::restore(&snapshot.state)?;
        self.tap.asks();
        let restored = self.state_machine.restore_as(ledger.version(), state);
        self.tap.restored(&restored);
        restored?;
        self.cluster_state = ledger;
        self.note_restored(snapshot.at);
        Ok(())
    }

    /// Swaps the state with one that a job has decoded. Returns whether the state machine has taken it.
    fn exchange(&mut self, (ledger, decoded): &mut Restored) -> bool {
        self.tap.asks();
        let is_taken = self.state_machine.exchange(decoded);
        if is_taken {
            self.tap.restored(&Ok(()));
            core::mem::swap(&mut self.cluster_state, ledger);
        }
        is_taken
    }

    fn note_restored(&mut self, at: Position) {
        self.applied = at.index;
        self.miss_answers();
        self.start_heartbeats();
        self.begin_following();
        if self.config.partitioning.is_some() {
            let (at, deltas) = (self.applied, Vec::new());
            self.outputs.push_back(Output::Event(Event::Metadata { at, deltas }));
        }
    }

    /// Restores the state from the durable snapshot when the node starts.
    pub(super) fn resume(&mut self, snapshot: Snapshot) -> Result<(), crate::state_machine::RestoreError> {
        self.restore(&snapshot)?;
        self.jobs.checksum(&snapshot.state);
        self.snapshots.latest = Some(snapshot);
        Ok(())
    }

    /// Halts the node, because a snapshot could not be saved. If the disk was full before, tries again later.
    pub(super) fn snapshot_failed(&mut self, reason: String) {
        let snapshots = &mut self.snapshots;
        let Some(SnapshotTask::Saving(snapshot)) = snapshots.task.as_ref().filter(|_| snapshots.lacks_room)
        else {
            return self.halt(Halt::SnapshotFailed { reason });
        };
        snapshots.too_long = snapshot.state.len();
        self.postpone_snapshot();
        self.outputs.push_back(Output::Event(Event::SnapshotPostponed { reason }));
    }

    fn postpone_snapshot(&mut self) {
        let snapshots = &mut self.snapshots;
        snapshots.pause = (snapshots.pause * 2).clamp(PAUSE.0, PAUSE.1);
        (snapshots.task, snapshots.is_wanted) = (None, true);
        snapshots.waits_until = Some(self.now + snapshots.pause);
    }

    /// Returns the first snapshot of a new cluster.
    pub(super) fn birth_of(&self, voters: &formation::VoterSet) -> Snapshot {
        self.tap.asks();
        let state = self.state_machine.snapshot();
        self.tap.state(&state);
        let state = self.cluster_state.snapshot(&state);
        let membership = Membership::of_voters(voters.voters().iter().copied());
        Snapshot { at: raft::BIRTH, membership, state }
    }

    /// Returns the first durable Raft state of a new cluster.
    pub(super) fn birth_record(&self, voters: &formation::VoterSet) -> raft::Persist {
        gate::birth(self.birth_of(voters))
    }
}

#[cfg(test)]
mod tests;
