//! Forced recovery: after the permanent loss of a quorum, an operator restarts the cluster from one surviving node.
//!
//! No protocol can do this safely. An acknowledged write is stored on a quorum, which may not have included the
//! survivor. The survivor also cannot know that the other nodes are gone, and if they are not, the result is split
//! brain. A node therefore never does this automatically, and the operator first sees which data may be lost.
//!
//! The survivor keeps its whole log, including entries that it does not know to be committed, because a client may have
//! received an acknowledgment for them. It becomes the only voter. All other members in its log are permanently
//! removed, and their hosts can rejoin only with new IDs and empty data directories.
//!
//! # Indexes and terms must not be reused
//!
//! The lost nodes may have had longer logs, so clients may hold numbers that the survivor's log has not reached:
//! sessions and topics are identified by an index, and fencing tokens by a term. If the cluster assigned those numbers
//! again, one client would receive another's answers. The same holds when a backup is restored twice. The index and the
//! term therefore *leap* to values that no log can have reached by the current wall-clock time, assuming that an index
//! grows by less than [`INDEXES_PER_SECOND`] and a term by less than [`TERMS_PER_SECOND`]. If the clock is behind the
//! log, they leap by a fixed distance instead.
//!
//! A log has no gaps, and its entries must keep the indexes that the state machine has seen. The leap therefore needs a
//! snapshot of the whole log, which only the binary that contains the state machine can build:
//!
//! ```text
//!   survive   (without the state machine)   snapshot │ entries │ mark: "goes on at 7340032"
//!   start     (with it)                     applies all of them ─► snapshot at 7340032 │
//! ```
//!
//! The first write after startup replaces the first form with the second. If the process crashes before that, the next
//! start repeats the work. The node sends nothing until that write is durable, so no other node ever sees the mark.

use std::iter;

use bytes::Bytes;

use super::context::Context;
use super::executor::calls::{self, Unrestored};
use super::snapshots::read_back::verified_snapshot;
use super::upgrades::versions::check_folder;
use super::{StartError, StateMachineFailure, WriteBatch};
use crate::application::state_machine::CallError;
use crate::application::state_machine::stored::{DatabaseHandle, Maintenance};
use crate::application::state_machine::{
    DatabaseError, RestoreError, Rules, StateGap, StateMachine, catch_panic,
};
use crate::base::codec;
use crate::base::id::{BootId, LogIndex, NodeId, PeerName, Term, WriteId};
use crate::base::time::WallSeconds;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::NO_RECORD;
use crate::formation;
use crate::partition::log::Logs;
#[cfg(feature = "driver-core")]
use crate::partition::metadata::Copies;
use crate::partition::metadata::{Holding, Metadata};
use crate::raft::{BIRTH, Content, Entry, HardState, Membership, Position, Recovered, Snapshot};

/// Upper limit on the entries per second that a log grows by, on average over its life.
const INDEXES_PER_SECOND: u64 = 1 << 20;
/// Upper limit on the elections per second in a cluster, on average over its life.
const TERMS_PER_SECOND: u64 = 1 << 10;
/// Upper limit on the starts per second of a node, on average over its life.
const STARTS_PER_SECOND: u64 = 1;
/// Seconds of growth at these rates that a number leaps by if the clock is behind it.
const SECONDS_LEAPT: u64 = 1 << 20;
/// Prefix of the last entry that a forced recovery writes. The index at which the log continues follows it. Versions
/// that do not know this mark ignore the entry.
const MARK: &[u8] = b"goes on at";
/// Prefix of the entry before the mark, if the node has replicas that the metadata does not name. Their list follows it.
const COPIES: &[u8] = b"has copies";

/// The durable state from which a node starts. The default value represents an empty disk.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Durable {
    /// Boot number of the last start.
    pub boot: BootId,
    /// The node's progress in bootstrapping or joining its cluster.
    pub standing: formation::FormationState,
    /// The latest snapshot, or `None` until the node belongs to a cluster.
    pub snapshot: Option<Snapshot>,
    /// The entries after the snapshot.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// The structure of the partition logs, without their records. The node reads records on demand.
    pub logs: Logs<()>,
}

impl Durable {
    /// Applies a write batch to this state, as a store must.
    ///
    /// A custom driver can recover the state for [`Node::start`](super::Node::start) by applying all durable batches in
    /// order. The records of partitions are not retained: the driver must store them itself to serve
    /// [`Output::Read`](super::Output::Read).
    pub fn apply(&mut self, batch: &WriteBatch) {
        self.boot = batch.boot.unwrap_or(self.boot);
        if let Some(standing) = &batch.standing {
            self.standing = standing.clone();
        }
        if let Some(snapshot) = &batch.snapshot {
            self.snapshot = Some(snapshot.clone());
            self.entries.clear();
        }
        if let Some(snapshot) = &batch.compact {
            self.snapshot = Some(snapshot.clone());
            self.entries.retain(|entry| entry.at.index > snapshot.at.index);
        }
        if let Some(first) = batch.entries.first() {
            let kept = self.entries.partition_point(|entry| entry.at.index < first.at.index);
            self.entries.truncate(kept);
            self.entries.extend(batch.entries.iter().cloned());
        }
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        for change in &batch.logs {
            self.logs.note(change);
        }
    }

    /// Returns the cluster metadata that results from applying all entries, committed or not.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is missing or cannot be decoded.
    pub fn metadata(&self) -> Result<Metadata, StartError> {
        let snapshot = self.snapshot.as_ref().ok_or(StartError::SnapshotMissing)?;
        Ok(replay(snapshot, &self.entries)?.metadata().clone())
    }

    /// Returns the address of a member after all entries, if the state is readable and has one.
    #[must_use]
    pub fn address_of(&self, node: NodeId) -> Option<PeerName> {
        let cluster_state = replay(self.snapshot.as_ref()?, &self.entries).ok()?;
        Some(cluster_state.directory().find(node)?.address.clone())
    }

    /// Returns whether the snapshot only refers to a [state on disk](crate::state_machine::Stored), which is not part of this.
    #[must_use]
    pub fn refers_to_database(&self) -> bool {
        let state = self.snapshot.as_ref().and_then(|snapshot| ClusterState::state_in(&snapshot.state).ok());
        state.is_some_and(crate::application::kv::refers_to_database)
    }

    /// Restores the snapshot into a state machine. Returns the last index of the log.
    #[cfg(feature = "driver-core")]
    pub(crate) fn restore_snapshot(&self, machine: &mut dyn StateMachine) -> Result<LogIndex, StartError> {
        let snapshot = self.snapshot.as_ref().ok_or(StartError::NoMember)?;
        let (cluster_state, state) = ClusterState::restore(&snapshot.state)?;
        machine.restore_as(cluster_state.version(), state)?;
        Ok(self.entries.last().map_or(snapshot.at, |entry| entry.at).index)
    }

    /// Checks that the state is consistent, that is, that a correct node with this ID could have written it.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency, which means that the disk has lost or changed synced data.
    pub fn check(&self, node: NodeId) -> Result<(), StartError> {
        if self.standing.cluster().is_none() {
            return Ok(());
        }
        let snapshot = self.snapshot.clone().ok_or(StartError::SnapshotMissing)?;
        let (hard_state, entries) = (self.hard_state, self.entries.clone());
        Ok(Recovered { snapshot, hard_state, entries }.check(node)?)
    }
}

/// A plan to restart a cluster from one surviving node, after the permanent loss of a quorum.
///
/// [`Durable::survive_at`] creates the plan. Carrying it out can lose acknowledged writes, and causes split brain if
/// the other nodes are still running.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "DisasterRecovery")]
pub struct ForcedRecovery {
    /// The batch that carries out the plan when it is written to the node's store.
    pub batch: WriteBatch,
    /// Members before the recovery, as far as the node knows.
    pub members: Membership,
    /// Last index of the node's log. Acknowledged entries after it are lost.
    pub last: LogIndex,
    /// Term of the last entry.
    ///
    /// If several nodes survive, recover from the one with the highest `last_term`, and among those from the one with
    /// the highest `last` (Raft §5.4.1).
    pub last_term: Term,
    /// Highest index that the node knows to be committed.
    pub commit: LogIndex,
}

/// The partition data that the survivor of a forced recovery holds.
///
/// A partition is identified by its topic name and its number.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Holdings {
    /// Number of partitions for which the node has all acknowledged records, according to its Raft log.
    pub complete: usize,
    /// Partitions whose replica on the node may be incomplete. The node will lead them, and missing records are lost.
    pub partial: Vec<(String, u32)>,
    /// Partitions without a replica on the node. They have no leader until an operator forces an unclean election.
    pub missing: Vec<(String, u32)>,
}

impl Durable {
    /// Plans a forced recovery like [`survive_at`](Durable::survive_at), but without a wall clock.
    ///
    /// The index and the term advance by a fixed distance. Do not use this for a backup that has been restored before,
    /// because the cluster would reuse the indexes and terms that it has assigned since that restore.
    ///
    /// # Errors
    ///
    /// Fails like [`survive_at`](Durable::survive_at).
    pub fn survive(&self, node: NodeId) -> Result<ForcedRecovery, StartError> {
        self.survive_at(node, WallSeconds::default())
    }

    /// Plans a forced recovery that makes `node` the only voter and removes all other members.
    ///
    /// `wall` is the current wall-clock time. The plan uses it to skip every index and term that the lost nodes may
    /// have assigned. Nothing changes until you write [`ForcedRecovery::batch`].
    ///
    /// # Errors
    ///
    /// Fails if the state is inconsistent or does not belong to a cluster member.
    #[doc(alias("force_recovery", "force_new_cluster"))]
    pub fn survive_at(&self, node: NodeId, wall: WallSeconds) -> Result<ForcedRecovery, StartError> {
        self.survive_from(node, node, wall)
    }

    /// Plans a forced recovery of `node` from the state of `source`, whose snapshot may be older than the membership of `node`.
    pub(crate) fn survive_from(
        &self,
        source: NodeId,
        node: NodeId,
        wall: WallSeconds,
    ) -> Result<ForcedRecovery, StartError> {
        if self.standing.cluster().is_none() {
            return Err(StartError::NoMember);
        }
        self.check(source)?;
        let mut snapshot = self.snapshot.clone().ok_or(StartError::SnapshotMissing)?;
        let boot = self.boot_after_loss(node, &snapshot, wall)?;
        let mut members = snapshot.membership.clone();
        let mut ever = members.of_survivor(node);
        let mut entries = Vec::with_capacity(self.entries.len() + 1);
        for Entry { at, content } in self.entries.iter().cloned() {
            let content = match content {
                Content::Change(change) => {
                    members = members.after(&change, at.term).unwrap_or(members);
                    ever = ever.with_removed(&members.of_survivor(node));
                    // The change concerns only members that are gone.
                    Content::Command(Bytes::new())
                }
                command @ Content::Command(_) => command,
            };
            entries.push(Entry { at, content });
        }
        snapshot.membership = ever;
        let end = entries.last().map_or(snapshot.at, |entry| entry.at);
        let term = Term::new(leap(self.hard_state.term.value(), wall, TERMS_PER_SECOND));
        let resumes_at = LogIndex::new(leap(end.index.next().value(), wall, INDEXES_PER_SECOND));
        entries.push(Entry::of_command(Position { index: end.index.next(), term }, mark(resumes_at)));
        let batch = WriteBatch {
            id: WriteId::new(1),
            boot,
            snapshot: Some(snapshot),
            entries,
            hard_state: Some(HardState { term, vote: None, ..self.hard_state }),
            ..WriteBatch::default()
        };
        Ok(ForcedRecovery {
            batch,
            members,
            last: end.index,
            last_term: end.term,
            commit: self.hard_state.commit,
        })
    }

    /// Returns a new boot number for a node that has lost its own, such as one that is restored from a backup.
    ///
    /// It is higher than those of all earlier processes of the node, one of which may be registered.
    fn boot_after_loss(
        &self,
        node: NodeId,
        snapshot: &Snapshot,
        wall: WallSeconds,
    ) -> Result<Option<BootId>, RestoreError> {
        if self.boot != BootId::default() {
            return Ok(None);
        }
        let cluster_state = replay(snapshot, &self.entries)?;
        let known = cluster_state.metadata().node(node).map_or(BootId::default(), |record| record.boot);
        Ok(Some(BootId::new(leap(known.value(), wall, STARTS_PER_SECOND))))
    }
}

impl ForcedRecovery {
    /// Records that the node has copies of all partitions, whichever replicas the metadata names.
    #[cfg(feature = "driver-core")]
    pub(crate) fn with_copies(mut self, copies: &Copies) -> ForcedRecovery {
        let Some(mark) = self.batch.entries.pop() else { return self };
        let note = [&[NO_RECORD], COPIES, &codec::encode(copies)].concat();
        let at = Position { index: mark.at.index.next(), ..mark.at };
        self.batch.entries.extend([Entry::of_command(mark.at, note), Entry { at, ..mark }]);
        self
    }

    /// Returns the partitions that the surviving `node` holds completely, partially or not at all.
    ///
    /// # Errors
    ///
    /// Fails if the node's snapshot cannot be decoded.
    pub fn holdings(&self, node: NodeId) -> Result<Holdings, RestoreError> {
        let mut holdings = Holdings::default();
        let Some(snapshot) = &self.batch.snapshot else { return Ok(holdings) };
        let cluster_state = replay(snapshot, &self.batch.entries)?;
        for (_, topic) in cluster_state.metadata().topics() {
            for (number, partition) in (0..).zip(&topic.partitions) {
                let name = || (topic.spec.name.clone(), number);
                match partition.holding(node) {
                    Holding::Complete => holdings.complete += 1,
                    Holding::Partial => holdings.partial.push(name()),
                    Holding::Nothing => holdings.missing.push(name()),
                }
            }
        }
        Ok(holdings)
    }
}

/// Completes a recovery that [`Durable::survive_at`] has prepared, if there is one.
///
/// First checks that this binary can apply the log, before the state machine sees any of it.
///
/// The node continues with the state of its whole log, at an index that no log has reached. The new state does
/// not name the members that are gone.
pub(super) fn complete(
    cx: &mut Context,
    state_machine: &mut impl StateMachine,
    rules: &Rules,
    found: Recovered,
) -> Result<Recovered, StartError> {
    let own = cx.config.id;
    let resumes_at = found.entries.last().and_then(|last| mark_in(last.command()?));
    // A recovery also applies entries that are not known to be committed.
    check_folder(rules, &found, resumes_at.is_some())?;
    let is_alone = found.snapshot.membership.members().eq([own]);
    let Some(index) = resumes_at.filter(|_| is_alone) else { return Ok(found) };
    found.clone().check(own)?;
    let Recovered { snapshot, hard_state, entries } = found;
    let (mut cluster_state, state) = ClusterState::restore(&snapshot.state)?;
    let failure = |index, version, is_restoring, error: CallError| StateMachineFailure {
        index,
        version,
        is_restoring,
        message: error.message,
    };
    let restored = calls::restore(state_machine, cluster_state.version(), state, snapshot.at == BIRTH);
    restored.map_err(|unrestored| match unrestored {
        Unrestored::Error(error) => StartError::Snapshot(error),
        Unrestored::Panic(panic) => failure(snapshot.at.index, cluster_state.version(), true, panic).into(),
    })?;
    let database = cx.jobs.database.clone();
    // The database has the calls of this recovery already if an earlier start was interrupted.
    let maintenance = Maintenance { checkpoint: snapshot.at.index, checks: Some(index), piece: None };
    let checked = database
        .as_ref()
        .map(|database| database.maintain(maintenance))
        .transpose()
        .map_err(DatabaseError::from)?;
    if let Some((report, _)) = checked {
        let end = entries.last().map_or(snapshot.at.index, |last| last.at.index);
        let is_ahead = report.head >= end && report.head != index;
        if let Some(gap) = report.gap.or(is_ahead.then_some(StateGap::Ahead)) {
            return Err(DatabaseError::Gap(gap).into());
        }
    }
    for (at, command) in commands(&entries) {
        let applied = catch_panic(|| cluster_state.apply_to(at, command, state_machine));
        applied.map_err(|panic| failure(at.index, cluster_state.version(), false, panic))?;
    }
    adopt_copies(&mut cluster_state, &entries);
    let recovered = catch_panic(|| cluster_state.keep_only(index, own, &cx.config.address, state_machine));
    recovered.map_err(|panic| failure(index, cluster_state.version(), false, panic))?;
    database.as_ref().map_or(Ok(()), DatabaseHandle::sync).map_err(DatabaseError::from)?;
    let state = verified_snapshot(&cluster_state, calls::freeze(state_machine))()?;
    let at = Position { index, term: hard_state.term };
    let snapshot = Snapshot { at, membership: snapshot.membership, state };
    let hard_state = HardState { commit: index, ..hard_state };
    let begins = Recovered { snapshot, hard_state, entries: Vec::new() };
    cx.gate.begin_anew(&begins);
    Ok(begins)
}

/// Returns the replicated cluster state after these entries. It does not depend on the answers of the state machine.
fn replay(snapshot: &Snapshot, entries: &[Entry]) -> Result<ClusterState, RestoreError> {
    let (mut cluster_state, _) = ClusterState::restore(&snapshot.state)?;
    for (at, command) in commands(entries) {
        cluster_state.apply(at, command, |_| Bytes::new());
    }
    adopt_copies(&mut cluster_state, entries);
    Ok(cluster_state)
}

/// Applies the entry of [`ForcedRecovery::with_copies`], if there is one. Only marks can follow it.
fn adopt_copies(cluster_state: &mut ClusterState, entries: &[Entry]) {
    let copies =
        commands(entries).find_map(|(_, entry)| entry.strip_prefix(&[NO_RECORD])?.strip_prefix(COPIES));
    if let Some(copies) = copies.and_then(|bytes| codec::decode(bytes).ok()) {
        cluster_state.adopt(&copies);
    }
}

/// Returns the entries that hold a command. A new leader appends an empty one (Raft §8).
fn commands(entries: &[Entry]) -> impl Iterator<Item = (Position, &Bytes)> {
    entries.iter().filter_map(|entry| Some((entry.at, entry.command()?)))
}

/// Returns a number that the cluster has not assigned before: see the [module](self).
fn leap(last: u64, wall: WallSeconds, per_second: u64) -> u64 {
    let by_clock = u64::from(wall.0).saturating_mul(per_second);
    if by_clock > last { by_clock } else { last.saturating_add(per_second * SECONDS_LEAPT) }
}

fn mark(resumes_at: LogIndex) -> Bytes {
    let index = resumes_at.value().to_le_bytes();
    iter::once(NO_RECORD).chain(MARK.iter().copied()).chain(index).collect()
}

fn mark_in(entry: &[u8]) -> Option<LogIndex> {
    let index = entry.strip_prefix(&[NO_RECORD])?.strip_prefix(MARK)?;
    Some(LogIndex::new(u64::from_le_bytes(index.try_into().ok()?)))
}

#[cfg(test)]
mod tests;
