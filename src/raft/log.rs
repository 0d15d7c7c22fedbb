//! The log in memory, from which raft-rs reads.
//!
//! raft-rs reads its `Storage` synchronously, and cannot handle a disk that fails. So the entries since the
//! last snapshot, and some before it, stay in memory. Entries that are appended here are also added to a write
//! batch for the disk, and no message that depends on them is sent before that batch is durable. So this log
//! may be ahead of the disk, but never behind it.
//!
//! A follower can be a million entries behind. When it answers, raft-rs sends as many appends as may be in
//! flight, all in one *step*: the handling of one input or timeout. So the appends of a step are limited to
//! [`SENT_ENTRIES_PER_STEP`] and [`SENT_BYTES_PER_STEP`]. raft-rs sends more when the follower answers again.

use core::cell::Cell;

use bytes::Bytes;
use raft::{GetEntriesContext, RaftState, Storage, StorageError, eraftpb};
use serde::{Deserialize, Serialize};

use super::entries::Entries;
use super::membership::Membership;
use super::message::{Entry, HardState, Position, Snapshot};
use super::payload::from_protobuf_bytes;
use super::{Recovered, RecoveryError};
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::knobs::Knob;
use crate::base::primitives::{to_u64, to_usize};

/// The bootstrap position: the position before the first entry of every cluster. No entry exists for it.
///
/// A cluster starts at index 1 and term 1, not 0, because raft-rs reads two zeros as "nothing". It could not
/// distinguish a member of a new cluster from a node that has not joined yet.
pub const BIRTH: Position = Position { index: LogIndex::new(1), term: Term::new(1) };

/// Highest index that a peer may send or a snapshot may have. No log reaches it, and no arithmetic with it overflows.
pub(super) const INDEX_MAX: u64 = 1 << 60;
/// Maximum number of entries that appends read in one step. With many followers it can be exceeded.
const SENT_ENTRIES_PER_STEP: usize = 4096;
/// Maximum number of bytes that appends read in one step.
const SENT_BYTES_PER_STEP: u64 = 4 * 1024 * 1024;
/// Maximum number of entries in an append after the limit of a step is reached.
const THROTTLED_APPEND_ENTRIES_MAX: usize = 16;
/// Number of entries at the end of the log that [`Log::last_command`] searches.
const COMMAND_SEARCH_ENTRIES: usize = 16;

/// How much raft-rs has read from the log for appends in this step. Each step resets it, so it is not serialized.
#[derive(Clone, Debug, Default)]
struct ReadUsage {
    entry_count: Cell<usize>,
    bytes: Cell<u64>,
    /// Index after the last entry that was read. The next append to the same follower begins there.
    next_index: Cell<u64>,
}

impl ReadUsage {
    fn has_reached_limit(&self) -> bool {
        // This is `SENT_ENTRIES_PER_STEP`, unless the simulator has lowered it with the knob.
        let entries_max = Knob::SentPerStep.or(SENT_ENTRIES_PER_STEP);
        self.entry_count.get() >= entries_max || self.bytes.get() >= SENT_BYTES_PER_STEP
    }

    fn record(&self, entry_count: usize, bytes: u64, next_index: u64) {
        self.entry_count.set(self.entry_count.get().saturating_add(entry_count));
        self.bytes.set(self.bytes.get().saturating_add(bytes));
        self.next_index.set(next_index);
    }
}

/// The usage is not part of the state, so it must not make two logs differ.
impl PartialEq for ReadUsage {
    fn eq(&self, _: &ReadUsage) -> bool {
        true
    }
}

/// Position of the latest snapshot, the entries after it, and some entries before it.
///
/// Invariant: the index of the first entry is `start.index + 1`, the indexes have no gaps, and `start` is not
/// after the snapshot.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Log {
    /// Position of the entry before the first one in memory.
    start: Position,
    /// Position of the last entry that the latest snapshot contains.
    snapshot_at: Position,
    /// Members as of the last applied entry.
    membership: Membership,
    /// Members as of the snapshot, which a follower that receives the snapshot starts with.
    snapshot_membership: Membership,
    /// Hard state with which raft-rs starts. It is not updated afterwards.
    hard_state: HardState,
    entries: Entries,
    #[serde(skip)]
    read_usage: ReadUsage,
}

impl Eq for Log {}

impl Log {
    /// Makes the log from durable state. Rejects state that no correct node can have written.
    pub(super) fn recover(
        snapshot: Snapshot,
        hard_state: HardState,
        entries: Vec<Entry>,
    ) -> Result<Log, RecoveryError> {
        if snapshot.at.index.value() > INDEX_MAX {
            // No log can lead to such an index, so it counts as a gap from the bootstrap position.
            return Err(RecoveryError::Gap { after: BIRTH, found: snapshot.at });
        }
        let mut last_position = snapshot.at;
        for entry in &entries {
            let has_next_index = entry.at.index.value() == last_position.index.value() + 1;
            if !has_next_index || entry.at.term < last_position.term {
                return Err(RecoveryError::Gap { after: last_position, found: entry.at });
            }
            last_position = entry.at;
        }
        if last_position.index < hard_state.commit {
            return Err(RecoveryError::EndsBelowCommit {
                last: last_position.index,
                commit: hard_state.commit,
            });
        }
        if hard_state.term < last_position.term {
            return Err(RecoveryError::TermBelowLog { term: hard_state.term, last: last_position.term });
        }
        let Snapshot { at: snapshot_at, membership, .. } = snapshot;
        let snapshot_membership = membership.clone();
        // A snapshot contains only committed entries, even if the stored commit index is older.
        let commit = hard_state.commit.max(snapshot_at.index);
        let hard_state = HardState { commit, ..hard_state };
        let read_usage = ReadUsage::default();
        let entries = entries.into_iter().map(Entry::into_raft).collect();
        Ok(Log {
            start: snapshot_at,
            snapshot_at,
            membership,
            snapshot_membership,
            hard_state,
            entries,
            read_usage,
        })
    }

    /// Begins a step: resets the limit on appends, and frees some memory of removed entries.
    pub(super) fn begin_step(&mut self) {
        self.read_usage = ReadUsage::default();
        self.entries.free_garbage();
    }

    /// Returns the position of the entry before the first one in memory.
    pub(super) fn start(&self) -> Position {
        self.start
    }

    /// Returns the position of the last entry that the latest snapshot contains.
    pub(super) fn snapshot_at(&self) -> Position {
        self.snapshot_at
    }

    /// Records a newer snapshot, which is durable.
    pub(super) fn record_snapshot(&mut self, at: Position, membership: &Membership) {
        assert!(at.index >= self.snapshot_at.index, "snapshots go forward");
        self.snapshot_at = at;
        self.snapshot_membership.clone_from(membership);
    }

    /// Removes the entries up to `last_index` from memory.
    pub(super) fn compact(&mut self, last_index: LogIndex) {
        assert!(last_index <= self.snapshot_at.index, "only entries that a snapshot contains are removed");
        let requested_count = last_index.value().saturating_sub(self.start.index.value());
        let removed_count = to_usize(requested_count).min(self.entries.len());
        if removed_count == 0 {
            return;
        }
        let Some(last_removed) = self.entries.get(removed_count - 1) else { return };
        self.start =
            Position { index: LogIndex::new(last_removed.index), term: Term::new(last_removed.term) };
        self.entries.remove_prefix(removed_count);
    }

    /// Returns how many of the last `count_max` entries up to `last_index` fit into `bytes_max`.
    pub(super) fn count_last_entries_fitting(
        &self,
        last_index: LogIndex,
        count_max: u64,
        bytes_max: u64,
    ) -> u64 {
        let end_offset = self.count_up_to(last_index.value());
        to_u64(self.entries.count_fitting_before(end_offset, to_usize(count_max), bytes_max))
    }

    /// Replaces the whole log by a snapshot.
    pub(super) fn reset_to_snapshot(&mut self, snapshot: &Snapshot) {
        self.start = snapshot.at;
        self.snapshot_at = snapshot.at;
        self.membership.clone_from(&snapshot.membership);
        self.snapshot_membership.clone_from(&snapshot.membership);
        self.entries.truncate(0);
    }

    pub(super) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Records the members after an applied change.
    pub(super) fn set_membership(&mut self, membership: Membership) {
        self.membership = membership;
    }

    /// Appends entries. They replace all entries at or after the index of the first one.
    ///
    /// Takes [`Entry`] and not the type of raft-rs, which on the proposing node has a second encoding of a membership
    /// change. Without that encoding, an entry has the same size before and after a restart.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let kept_count = self.offset_of(first.at.index.value()).expect("raft-rs never rewrites a snapshot");
        assert!(kept_count <= self.entries.len(), "raft-rs appends without gaps");
        self.entries.truncate(kept_count);
        for entry in entries {
            self.entries.push(entry.clone().into_raft());
        }
    }

    /// Copies the entries in `first_index..=last_index` that are in memory, up to `entries_max` and `bytes_max`.
    ///
    /// The first entry is returned whatever its size.
    pub(super) fn copy_entries(
        &self,
        first_index: LogIndex,
        last_index: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> Vec<Entry> {
        let entries_in_range = self.entries_between(first_index, last_index).take(entries_max);
        let mut total_bytes = 0_usize;
        let mut entries = Vec::new();
        for entry in entries_in_range.cloned().map(Entry::from_raft) {
            // An empty entry counts as one byte, so that `bytes_max` also limits a run of them.
            total_bytes = total_bytes.saturating_add(entry.length().max(1));
            if !entries.is_empty() && total_bytes > bytes_max {
                break;
            }
            entries.push(entry);
        }
        entries
    }

    /// Returns the membership changes in `first_index..=last_index` that are in memory. It reads no other entries.
    pub(super) fn membership_changes(
        &self,
        first_index: LogIndex,
        last_index: LogIndex,
    ) -> impl Iterator<Item = Entry> {
        let start_offset = self.offset_of(first_index.value()).unwrap_or(0);
        self.entries
            .changes_from(start_offset)
            .take_while(move |entry| entry.index <= last_index.value())
            .cloned()
            .map(Entry::from_raft)
    }

    /// Returns the entries in `first_index..=last_index` that are in memory.
    fn entries_between(
        &self,
        first_index: LogIndex,
        last_index: LogIndex,
    ) -> impl Iterator<Item = &eraftpb::Entry> {
        // A range that begins before the first entry in memory is read from offset 0.
        let start_offset = to_usize(first_index.value().saturating_sub(self.first_entry_index()));
        self.entries.iter_from(start_offset).take_while(move |entry| entry.index <= last_index.value())
    }

    fn first_entry_index(&self) -> u64 {
        self.start.index.value() + 1
    }

    /// Returns the index of the first entry of `term`.
    ///
    /// If entries of that term may have been removed from memory, returns the first index in memory.
    pub(super) fn first_index_of_term(&self, term: Term) -> Option<u64> {
        if self.start.term == term {
            return Some(self.first_entry_index());
        }
        self.entries.iter_from(0).find(|entry| entry.term == term.value()).map(|entry| entry.index)
    }

    /// Copies the log up to `last_index`, with this term, vote and commit index.
    pub(super) fn copy_prefix(
        &self,
        last_index: u64,
        term: Term,
        vote: Option<NodeId>,
        commit: LogIndex,
    ) -> Log {
        let mut log = self.clone();
        log.entries.truncate(self.count_up_to(last_index));
        log.hard_state = HardState { term, vote, commit };
        log
    }

    /// Returns the memory that the entries take, in bytes.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.entries.bytes()
    }

    /// Returns the last non-empty command, if it is among the last [`COMMAND_SEARCH_ENTRIES`] entries.
    pub(super) fn last_command(&self) -> Option<Bytes> {
        for offset in (0..self.entries.len()).rev().take(COMMAND_SEARCH_ENTRIES) {
            if let Some(entry) = self.entries.get(offset)
                && entry.get_entry_type() == eraftpb::EntryType::EntryNormal
                && !entry.data.is_empty()
            {
                return Some(from_protobuf_bytes(entry.data.clone()));
            }
        }
        None
    }

    /// Returns the index of the last entry, or that of `start` if no entry is in memory.
    pub(super) fn last_entry_index(&self) -> u64 {
        self.entries.last().map_or(self.start.index.value(), |entry| entry.index)
    }

    /// Returns the number of indexes from the first one in memory up to and including `index`, or 0 if `index` is earlier.
    fn count_up_to(&self, index: u64) -> usize {
        self.offset_of(index + 1).unwrap_or(0)
    }

    /// Returns the offset of an index in `entries`, or `None` if it is before the first entry.
    fn offset_of(&self, index: u64) -> Option<usize> {
        let offset = index.checked_sub(self.first_entry_index())?;
        usize::try_from(offset).ok()
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = eraftpb::HardState {
            term: self.hard_state.term.value(),
            vote: self.hard_state.vote.map_or(raft::INVALID_ID, NodeId::value),
            commit: self.hard_state.commit.value(),
            ..eraftpb::HardState::default()
        };
        Ok(RaftState::new(hard_state, self.membership.to_raft()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        let start_offset = self.offset_of(low).ok_or(StorageError::Compacted)?;
        let end_offset = self.offset_of(high).ok_or(StorageError::Unavailable)?;
        if end_offset > self.entries.len() {
            return Err(StorageError::Unavailable.into());
        }
        // raft-rs sets `can_async` only when it reads for an append. Only then does it accept "temporarily unavailable".
        let is_for_append = context.can_async();
        let is_throttled = is_for_append && self.read_usage.has_reached_limit();
        // Past the limit, the follower that was just served gets nothing more. The others get one short append each.
        let continues_last_append = low == self.read_usage.next_index.get();
        if is_throttled && continues_last_append {
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        let mut entry_count = end_offset.saturating_sub(start_offset);
        if is_throttled {
            entry_count = entry_count.min(THROTTLED_APPEND_ENTRIES_MAX);
        }
        let bytes_max = max_size.into().unwrap_or(raft::NO_LIMIT);
        let mut entries = Vec::new();
        let mut total_bytes = 0_u64;
        for entry in self.entries.iter_from(start_offset).take(entry_count) {
            entries.push(entry.clone());
            // An approximate size, to stop early. `limit_size` below applies the exact one.
            let entry_bytes = raft::util::entry_approximate_size(entry);
            total_bytes = total_bytes.saturating_add(to_u64(entry_bytes));
            if total_bytes > bytes_max {
                break;
            }
        }
        raft::util::limit_size(&mut entries, Some(bytes_max));
        if is_for_append {
            let next_index = entries.last().map_or(low, |last| last.index + 1);
            self.read_usage.record(entries.len(), total_bytes, next_index);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.start.index.value() {
            return Ok(self.start.term.value());
        }
        let offset = self.offset_of(index).ok_or(StorageError::Compacted)?;
        let entry = self.entries.get(offset).ok_or(StorageError::Unavailable)?;
        Ok(entry.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first_entry_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_entry_index())
    }

    /// Returns the metadata of the latest snapshot. Its state is sent separately.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        if self.snapshot_at.index.value() < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let mut snapshot = eraftpb::Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.snapshot_at.index.value();
        metadata.term = self.snapshot_at.term.value();
        metadata.set_conf_state(self.snapshot_membership.to_raft());
        Ok(snapshot)
    }
}

impl Recovered {
    /// Checks that the state is consistent, that is, that a correct node with this ID could have written it.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency.
    pub fn check(self, id: NodeId) -> Result<(), RecoveryError> {
        self.into_log(id)?;
        Ok(())
    }

    pub(super) fn into_log(self, id: NodeId) -> Result<Log, RecoveryError> {
        let are_member_sets_consistent = self.snapshot.membership.is_sound();
        if !are_member_sets_consistent {
            return Err(RecoveryError::Members);
        }
        let is_or_was_member = self.snapshot.membership.has_known(id);
        if !is_or_was_member {
            return Err(RecoveryError::NotAMember(id));
        }
        Log::recover(self.snapshot, self.hard_state, self.entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::effort;
    use crate::raft::membership::Change;
    use crate::raft::message::Content;

    fn entry(index: u64, term: u64) -> Entry {
        let at = Position { index: LogIndex::new(index), term: Term::new(term) };
        Entry::of_command(at, "x")
    }

    fn birth() -> Snapshot {
        let membership = Membership::of_voters(NodeId::new(1));
        Snapshot { at: BIRTH, membership, state: Bytes::new() }
    }

    fn hard_state(term: u64, commit: u64) -> HardState {
        HardState { term: Term::new(term), vote: None, commit: LogIndex::new(commit) }
    }

    #[test]
    fn append_replaces_a_conflicting_tail() {
        let old = vec![entry(2, 1), entry(3, 1), entry(4, 1)];
        let mut log = Log::recover(birth(), hard_state(1, 2), old).unwrap();
        log.append(&[entry(3, 2)]);
        assert_eq!(log.last_index().unwrap(), 3);
        assert_eq!(log.term(3).unwrap(), 2);
        assert_eq!(
            log.copy_entries(LogIndex::new(2), LogIndex::new(9), 9, usize::MAX),
            vec![entry(2, 1), entry(3, 2)]
        );
    }

    #[test]
    fn membership_changes_are_found_without_reading_other_entries() {
        let change = |index| Entry { content: Content::Change(Change::Leave), ..entry(index, 1) };
        let entries =
            (2..=1000).map(|index| if index % 200 == 0 { change(index) } else { entry(index, 1) }).collect();
        let mut log = Log::recover(birth(), hard_state(2, 300), entries).unwrap();
        log.record_snapshot(entry(300, 1).at, &birth().membership);
        log.compact(LogIndex::new(300));
        log.append(&[entry(1000, 2)]);

        let _ = effort::take();
        let changes: Vec<Entry> = log.membership_changes(LogIndex::new(401), LogIndex::new(1000)).collect();
        assert_eq!(effort::take(), 2);
        assert_eq!(changes, [change(600), change(800)]);
    }

    #[test]
    fn compaction_keeps_retained_entries_and_preceding_term() {
        let entries = vec![entry(2, 1), entry(3, 2), entry(4, 2)];
        let mut log = Log::recover(birth(), hard_state(2, 4), entries).unwrap();
        log.record_snapshot(entry(4, 2).at, &birth().membership);
        log.compact(LogIndex::new(3));
        assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (4, 4));
        assert_eq!(log.term(3).unwrap(), 2);
        assert_eq!(log.term(2), Err(StorageError::Compacted.into()));
        assert_eq!(log.snapshot(0, 2).unwrap().get_metadata().index, 4);
        assert!(log.snapshot(5, 2).is_err());
    }

    #[test]
    fn recovery_rejects_snapshot_index_that_would_overflow() {
        let at = entry(u64::MAX, 1).at;
        let error = Log::recover(Snapshot { at, ..birth() }, hard_state(1, 1), Vec::new()).unwrap_err();
        assert_eq!(error, RecoveryError::Gap { after: BIRTH, found: at });
    }

    #[test]
    fn recovery_rejects_gap_in_log() {
        let error = Log::recover(birth(), hard_state(1, 1), vec![entry(3, 1)]).unwrap_err();
        assert_eq!(error, RecoveryError::Gap { after: BIRTH, found: entry(3, 1).at });
    }

    #[test]
    fn recovery_rejects_log_ending_below_commit_index() {
        let error = Log::recover(birth(), hard_state(1, 3), vec![entry(2, 1)]).unwrap_err();
        let expected = RecoveryError::EndsBelowCommit { last: LogIndex::new(2), commit: LogIndex::new(3) };
        assert_eq!(error, expected);
    }

    #[test]
    fn recovery_rejects_term_below_last_entry() {
        let error = Log::recover(birth(), hard_state(1, 1), vec![entry(2, 5)]).unwrap_err();
        assert_eq!(error, RecoveryError::TermBelowLog { term: Term::new(1), last: Term::new(5) });
    }
}
