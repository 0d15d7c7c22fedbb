//! Forced recovery: when a majority is lost for good, an operator lets the cluster continue with one node.
//!
//! No protocol can do that safely. An acknowledged write is on a majority, and the node that is left may not have
//! been part of it. Nor can the node know that the others are gone: if they are not, there are two clusters. So a
//! node never does this by itself, and the operator is shown beforehand which data may be lost.
//!
//! The node keeps its whole log, including entries that it does not know to be committed: a client may have received
//! an acknowledgement for them. It becomes the only voter. All other members in its log are removed for good. Their
//! machines can join again only under new ids and with empty disks.
//!
//! # What must not repeat
//!
//! The log of the others may have been longer. Then clients hold numbers that this log has not reached yet: sessions
//! and topics are named by an index, fencing tokens by a term. If the cluster assigned them again, one client would
//! get the answers of another. A backup can even be restored twice, and the log grow past the same index each time.
//! So index and term *leap* to values that no log can have reached by the time on the wall clock: since the cluster
//! began, an index has grown by less than [`INDEXES_PER_SECOND`] a second, and a term by less than
//! [`TERMS_PER_SECOND`]. If the clock is behind the log, they leap by a fixed distance instead.
//!
//! A log has no gaps, and the entries at its end must keep their indexes, which the state machine has seen. So the
//! leap needs a snapshot of the whole log, and only the program that has the state machine can make one:
//!
//! ```text
//!   survive   (without the state machine)   snapshot │ entries │ mark: "goes on at 7340032"
//!   start     (with it)                     applies all of them ─► snapshot at 7340032 │
//! ```
//!
//! The first write of the process replaces the first form by the second. If the process ends before that, the next
//! one does the same. Nothing is sent before that write is durable, so no other node ever sees the mark.

use std::iter;

use bytes::Bytes;

use super::context::Context;
use super::rules::check_folder;
use super::snapshots::read_back::verified_snapshot;
use super::{StartError, WriteBatch};
use crate::formation;
use crate::id::{BootId, LogIndex, NodeId, Term, WriteId};
use crate::ledger::ClusterState;
use crate::partition::log::Logs;
use crate::partition::metadata::{Holding, Metadata};
use crate::raft::{Content, Entry, HardState, Membership, Position, Recovered, Snapshot};
use crate::session::NO_RECORD;
use crate::state_machine::{RestoreError, Rules, StateMachine};
use crate::time::WallSeconds;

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

/// Everything that was durable when the node last stopped. The default is an empty disk.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Durable {
    /// Boot number of the last start.
    pub boot: BootId,
    /// State of cluster formation.
    pub standing: formation::FormationState,
    /// The last snapshot, if the cluster has formed.
    pub snapshot: Option<Snapshot>,
    /// The entries after the snapshot.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// Logs of partitions, without their records, which are read later.
    pub logs: Logs<()>,
}

impl Durable {
    /// Applies a batch that is durable, as a store has to. So a loop of one's own can start a node again from the batches that it
    /// has written.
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
        batch.logs.iter().for_each(|change| self.logs.note(change));
    }

    /// Returns the topics and partitions after all entries, committed or not.
    ///
    /// # Errors
    ///
    /// [`StartError`] if the snapshot is missing or cannot be read.
    pub fn metadata(&self) -> Result<Metadata, StartError> {
        let snapshot = self.snapshot.as_ref().ok_or(StartError::SnapshotMissing)?;
        Ok(replay(snapshot, &self.entries)?.metadata().clone())
    }

    /// Checks that a correct node can have left this state behind.
    ///
    /// # Errors
    ///
    /// [`StartError`] names the contradiction: the disk has lost or changed data that was synced to it.
    pub fn check(&self, node: NodeId) -> Result<(), StartError> {
        if self.standing.cluster().is_none() {
            return Ok(());
        }
        let snapshot = self.snapshot.clone().ok_or(StartError::SnapshotMissing)?;
        let (hard_state, entries) = (self.hard_state, self.entries.clone());
        Ok(Recovered { snapshot, hard_state, entries }.check(node)?)
    }
}

/// Plan to continue a cluster with the only node that is left.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ForcedRecovery {
    /// Writes that carry out the plan.
    pub batch: WriteBatch,
    /// Members before the recovery, as far as the node knows.
    pub members: Membership,
    /// Last index of the node's log. Acknowledged entries after it are lost.
    pub last: LogIndex,
    /// Term of the last entry. Of several nodes, the one with the latest term has the most complete log, and among
    /// those of one term the one with the highest index (Raft §5.4.1).
    pub last_term: Term,
    /// Highest index that the node knows to be committed.
    pub commit: LogIndex,
}

/// Data that the remaining node has of the partitions. Each partition is named by its topic and its number.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Holdings {
    /// Number of partitions of which it has all acknowledged records, as far as its log shows.
    pub complete: usize,
    /// Partitions of which it has a replica that may be incomplete. The node will lead them, and records that it does
    /// not have are lost.
    pub partial: Vec<(String, u32)>,
    /// Partitions of which it has no replica. They have no leader until an operator orders an unclean election.
    pub missing: Vec<(String, u32)>,
}

impl Durable {
    /// Plans a recovery like [`survive_at`](Durable::survive_at), but without a clock: index and term leap by a fixed
    /// distance.
    ///
    /// A backup that was restored before needs the clock. Without it, the cluster assigns numbers again that it has
    /// assigned since the last restore.
    ///
    /// # Errors
    ///
    /// As [`survive_at`](Durable::survive_at).
    pub fn survive(&self, node: NodeId) -> Result<ForcedRecovery, StartError> {
        self.survive_at(node, WallSeconds::default())
    }

    /// Plans how this node continues alone, at this time of the wall clock.
    ///
    /// Nothing changes until [`ForcedRecovery::batch`] is written.
    ///
    /// # Errors
    ///
    /// [`StartError`] if this is not the intact disk of a member.
    pub fn survive_at(&self, node: NodeId, wall: WallSeconds) -> Result<ForcedRecovery, StartError> {
        if self.standing.cluster().is_none() {
            return Err(StartError::NoMember);
        }
        self.check(node)?;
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
        let goes_on_at = LogIndex::new(leap(end.index.next().value(), wall, INDEXES_PER_SECOND));
        entries.push(Entry::of_command(Position { index: end.index.next(), term }, mark(goes_on_at)));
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
        let ledger = replay(snapshot, &self.entries)?;
        let known = ledger.metadata().node(node).map_or(BootId::default(), |record| record.boot);
        Ok(Some(BootId::new(leap(known.value(), wall, STARTS_PER_SECOND))))
    }
}

impl ForcedRecovery {
    /// Returns which partitions `node`, the one that is left, has completely, partly or not at all.
    ///
    /// # Errors
    ///
    /// [`RestoreError`] if its snapshot cannot be read.
    pub fn holdings(&self, node: NodeId) -> Result<Holdings, RestoreError> {
        let mut holdings = Holdings::default();
        let Some(snapshot) = &self.batch.snapshot else { return Ok(holdings) };
        let ledger = replay(snapshot, &self.batch.entries)?;
        for (_, topic) in ledger.metadata().topics() {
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
/// The program must be able to execute the log. It is checked before the state machine gets anything of it.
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
    let goes_on_at = found.entries.last().and_then(|last| mark_in(last.command()?));
    // A recovery also executes entries that are not known to be committed.
    check_folder(rules, &found, goes_on_at.is_some())?;
    let is_alone = found.snapshot.membership.members().eq([own]);
    let Some(index) = goes_on_at.filter(|_| is_alone) else { return Ok(found) };
    found.clone().check(own)?;
    let Recovered { snapshot, hard_state, entries } = found;
    let (mut ledger, state) = ClusterState::restore(&snapshot.state)?;
    state_machine.restore_as(ledger.version(), state)?;
    for (at, command) in commands(&entries) {
        ledger.apply_to(at, command, state_machine);
    }
    ledger.keep_only(index, own, &cx.config.address, state_machine);
    let state = verified_snapshot(&ledger, state_machine)()?;
    let at = Position { index, term: hard_state.term };
    let snapshot = Snapshot { at, membership: snapshot.membership, state };
    let hard_state = HardState { commit: index, ..hard_state };
    let begins = Recovered { snapshot, hard_state, entries: Vec::new() };
    cx.gate.begin_anew(&begins);
    Ok(begins)
}

/// Returns the replicated cluster state after these entries. It does not depend on the answers of the state machine.
fn replay(snapshot: &Snapshot, entries: &[Entry]) -> Result<ClusterState, RestoreError> {
    let (mut ledger, _) = ClusterState::restore(&snapshot.state)?;
    for (at, command) in commands(entries) {
        ledger.apply(at, command, |_| Bytes::new());
    }
    Ok(ledger)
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

fn mark(goes_on_at: LogIndex) -> Bytes {
    let index = goes_on_at.value().to_le_bytes();
    iter::once(NO_RECORD).chain(MARK.iter().copied()).chain(index).collect()
}

fn mark_in(entry: &[u8]) -> Option<LogIndex> {
    let index = entry.strip_prefix(&[NO_RECORD])?.strip_prefix(MARK)?;
    Some(LogIndex::new(u64::from_le_bytes(index.try_into().ok()?)))
}

#[cfg(test)]
mod tests;
