//! Snapshots of this node: when one is built, and how it becomes durable and replaces entries of the log.
//!
//! ```text
//!  applied far enough ─► BuildSnapshot ─► SnapshotBuilt ─► SaveSnapshot ─► SnapshotSaved ─► write batch, compact
//!  received from the leader (transfer) ────────────────► SaveSnapshot ─► SnapshotSaved ─► restore, write batch
//!  received before there is a membership (join) ───────► SaveSnapshot ─► SnapshotSaved ─► restore, become a member
//! ```
//!
//! # A full disk
//!
//! A snapshot needs as much space again as the state, so the disk can fill up when the state occupies only half of it.
//! The node then halts. After a restart, it postpones snapshots and rejects commands that
//! [grow](crate::state_machine::StateMachine::grows) the state. Once deletions have shrunk the state, a snapshot frees
//! the space.
//!
//! # Ordering
//!
//! Building and saving do not block the node, and only one snapshot is in progress at a time. The commit point is the
//! write batch that refers to the snapshot. The previous snapshot stays valid until that batch is durable. After that, the
//! new snapshot replaces the entries that it covers.
//!
//! A snapshot that this node builds is [read back](read_back), that is, decoded again, before it is saved. A state for which that
//! fails is *unreadable*.

pub(super) mod jobs;
pub(super) mod read_back;
pub(super) mod state_transfer;
pub(super) mod transfer;

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::Context;
use super::executor::calls;
use super::parts::Part;
use super::{Event, Halt, NotReady, Output, SnapshotMeta};
use crate::base::backoff::Backoff;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::base::space_budget::SpaceBudget;
use crate::base::time::Instant;
use crate::partition::log::Room;
use crate::raft::{self, Entry, Membership, Position, Recovered, Refusal, Snapshot};

/// Delay after a snapshot that had no space, or could not be read back.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
/// Delay after a snapshot of a leader that could not be used.
const REFUSAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// While the database is full, the log may grow between two snapshots by the disk's reserved free space divided by this.
const SNAPSHOTS_PER_RESERVE: u64 = 16;
/// Space that a command is assumed to take in the log besides its own length, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// The current step of the snapshot in progress. A `NodeId` and a `Term` are those of the leader that has sent the snapshot.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum SnapshotTask {
    /// The state at this position is being encoded.
    Building(Position, Membership),
    /// The chunks of a large snapshot are being assembled and decoded. This is unrelated to joining a cluster.
    Joining(NodeId, SnapshotMeta),
    /// A large state is being freed.
    Freeing,
    /// A snapshot that this node has built is being saved.
    Saving(Snapshot),
    /// The latest snapshot, which has this index, is being saved again, because its file is damaged.
    Repairing(LogIndex),
    /// The leader's snapshot has arrived completely, and is being saved.
    Receiving(NodeId, Term, Snapshot),
    /// The leader's snapshot is saved, and the state machine is to restore it.
    Restoring(NodeId, Term, Snapshot),
    /// The leader's snapshot is restored. It replaces the log as soon as the node knows a leader.
    Installing(NodeId, Term, Snapshot),
    /// The batch that refers to the latest snapshot is being written. Until it is durable, saving another snapshot could
    /// destroy the one that the batch refers to.
    Recording,
}

/// The snapshots of this node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Snapshots {
    /// Whether a new snapshot is due regardless of the thresholds, as when a member needs it, or to free space on a full disk.
    pub(super) is_wanted: bool,
    /// First Raft state of a node that joins an existing cluster.
    pub(super) first_state: Option<Recovered>,
    /// Snapshot in progress.
    pub(super) task: Option<SnapshotTask>,
    /// Highest index at which the state was unreadable. `None` once a later state has been read back.
    pub(super) unreadable: Option<LogIndex>,
    /// Whether the disk had no space for the log or a snapshot when the node started or measured it. A failed snapshot then does
    /// not halt the node.
    is_store_full: bool,
    /// Last index of the log when the disk became full, lowered if the log is truncated. Only a snapshot at or after this index
    /// shows that the state fits on the disk.
    last_index_when_full: LogIndex,
    /// Whether the log itself had no space when the disk became full. Only the store knows whether a snapshot has freed any.
    was_log_full: bool,
    /// The space that commands may still take in the log. `None` if the disk is not full, or the space is unknown.
    space_budget: Option<SpaceBudget>,
    /// Length of the last state that did not fit on the disk, in bytes. It is 0 if none has failed since space was freed.
    failed_state_bytes: usize,
    /// Time before which no snapshot is begun, because the last one has failed.
    retry_at: Option<Instant>,
    /// The last delay of [`RETRY_BACKOFF`], or zero before the first failure.
    backoff: Duration,
    /// The last snapshot of a leader that this node could not use.
    refused_snapshot: Option<RefusedSnapshot>,
}

/// A snapshot that could not be used. The next one is likely to fail, too, and costs as much.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct RefusedSnapshot {
    index: LogIndex,
    reason: NotReady,
    /// Time before which the node accepts no snapshot.
    until: Instant,
    /// The last delay of [`REFUSAL_BACKOFF`].
    backoff: Duration,
}

/// Returns by how many bytes the log must grow after `latest_snapshot` before the next snapshot is due.
fn log_byte_threshold(cx: &Context, latest_snapshot: &Snapshot) -> u64 {
    let mut threshold = cx.config.limits.snapshot_bytes;
    let database_resources = cx.database.resources;
    if database_resources.is_full {
        // Frequent snapshots let the log and the database's journal reuse their space.
        threshold = threshold.min(database_resources.reserve / SNAPSHOTS_PER_RESERVE);
    }
    // A snapshot is only worth its cost when the log is much larger than the state.
    let state_bytes = to_u64(latest_snapshot.state.len());
    threshold.max(state_bytes.saturating_mul(2))
}

/// Lowers the threshold (in entries or bytes) of a node's first snapshot since its start by a fraction that depends on its ID.
///
/// All nodes apply the same entries. With the same first threshold, they would build all snapshots at the same time, and every
/// write would wait for busy disks and processors. With different ones, a majority is always free. The reversed bits of
/// consecutive IDs are spread evenly.
fn staggered_threshold(threshold: u64, node: NodeId) -> u64 {
    // reduction = threshold * fraction, where fraction = reversed ID / 2^64 is in [0, 1).
    let reduction = (u128::from(threshold) * u128::from(node.value().reverse_bits())) >> u64::BITS;
    threshold - u64::try_from(reduction).expect("the reduction is at most the limit")
}

impl Snapshots {
    /// Starts with the disk space that the store reports. On a full disk, a snapshot is wanted at once, to free the space of
    /// deleted data.
    pub(super) fn start(disk_space: Room, entries: &[Entry]) -> Snapshots {
        // `missing` is the space that the log lacks, and `lacks_snapshot` says that the last snapshot had no space.
        let was_log_full = disk_space.missing.is_some();
        let is_store_full = was_log_full || disk_space.lacks_snapshot;
        let last_index_when_full = entries.last().map_or(LogIndex::default(), |last| last.at.index);
        Snapshots {
            is_wanted: is_store_full,
            is_store_full,
            last_index_when_full,
            was_log_full,
            ..Snapshots::default()
        }
    }

    /// Limits commands to the space that is left in the log, if the disk is full and the store has reported that space.
    pub(super) fn with_free_log_bytes(mut self, free_bytes: Option<u64>) -> Snapshots {
        if self.is_store_full {
            self.space_budget = free_bytes.map(|free_bytes| SpaceBudget { left: free_bytes, used: 0 });
        }
        self
    }

    /// Handles a log that has become full while the node runs. `free_log_bytes` is the space that is left for entries, if known.
    pub(super) fn handle_disk_full(&mut self, cx: &Context, free_log_bytes: Option<u64>) {
        self.is_wanted = true;
        self.is_store_full = true;
        self.was_log_full = true;
        self.last_index_when_full = cx.last_index();
        self.space_budget = free_log_bytes.map(|free_bytes| SpaceBudget { left: free_bytes, used: 0 });
    }

    /// Lowers `last_index_when_full` if a write of Raft replaces entries up to that index.
    pub(super) fn on_persist(&mut self, persist: &raft::Persist) {
        let last_kept_index = if let Some(snapshot) = &persist.snapshot {
            snapshot.at.index
        } else if let Some(first_entry) = persist.entries.first() {
            LogIndex::new(first_entry.at.index.value() - 1)
        } else {
            return;
        };
        self.last_index_when_full = self.last_index_when_full.min(last_kept_index);
    }

    /// Returns the length of the longest command for which a full log has space.
    pub(super) fn command_bytes_max(&self) -> Option<u64> {
        self.space_budget.map(SpaceBudget::command_bytes_max)
    }

    /// Charges a command to the space budget, unless it was already in the log when the disk became full.
    pub(super) fn charge_command(&mut self, index: LogIndex, length_bytes: usize) {
        if let Some(space_budget) = &mut self.space_budget
            && index > self.last_index_when_full
        {
            space_budget.consume(to_u64(length_bytes) + ENTRY_OVERHEAD_BYTES);
        }
    }

    /// Returns whether the state must not grow, because the disk was full.
    pub(super) fn is_store_full(&self) -> bool {
        self.is_store_full
    }

    /// Returns the new snapshot that is being saved, restored or installed.
    pub(super) fn pending_snapshot(&self) -> Option<&Snapshot> {
        match self.task.as_ref()? {
            SnapshotTask::Saving(snapshot)
            | SnapshotTask::Receiving(_, _, snapshot)
            | SnapshotTask::Restoring(_, _, snapshot)
            | SnapshotTask::Installing(_, _, snapshot) => Some(snapshot),
            SnapshotTask::Building(..)
            | SnapshotTask::Joining(..)
            | SnapshotTask::Freeing
            | SnapshotTask::Repairing(_)
            | SnapshotTask::Recording => None,
        }
    }

    /// Shortens the delay before the next attempt if the disk is full, because an applied command may have shrunk the state.
    pub(super) fn retry_soon_if_disk_full(&mut self, now: Instant) {
        if self.is_store_full
            && let Some(retry_at) = self.retry_at
        {
            self.retry_at = Some(retry_at.min(now + RETRY_BACKOFF.min));
        }
    }

    /// Records that the state at `index` could not be read back. Only the first of consecutive failures is reported.
    pub(super) fn record_unreadable(&mut self, cx: &mut Context, index: LogIndex, reason: String) {
        if let Some(unreadable_index) = self.unreadable {
            self.unreadable = Some(unreadable_index.max(index));
        } else {
            cx.emit_event(Event::StateUnreadable { at: index, reason });
            self.unreadable = Some(index);
        }
    }

    /// Records that the state at this index was read back.
    pub(super) fn record_readable(&mut self, index: LogIndex) {
        if self.unreadable.is_some_and(|unreadable_index| unreadable_index < index) {
            self.unreadable = None;
            self.retry_at = None;
            self.backoff = Duration::ZERO;
        }
    }

    /// Cancels the backoff after an unreadable state, so that a snapshot that an operator requests is tried at once.
    pub(super) fn cancel_unreadable_backoff(&mut self) {
        if self.unreadable.is_some() {
            self.retry_at = None;
        }
    }

    /// Records that a snapshot of the leader could not be used, and accepts none for a while.
    pub(super) fn start_refusing_snapshots(&mut self, now: Instant, index: LogIndex, reason: NotReady) {
        let previous_backoff =
            self.refused_snapshot.as_ref().map_or(Duration::ZERO, |refused| refused.backoff);
        let backoff = REFUSAL_BACKOFF.delay_after(previous_backoff);
        self.refused_snapshot = Some(RefusedSnapshot { index, reason, until: now + backoff, backoff });
    }

    pub(super) fn is_refusing_snapshots(&self, now: Instant) -> bool {
        self.refused_snapshot.as_ref().is_some_and(|refused| now < refused.until)
    }

    /// Returns why the last snapshot of a leader could not be used.
    pub(super) fn not_ready_reason(&self) -> Option<NotReady> {
        self.refused_snapshot.as_ref().map(|refused| refused.reason.clone())
    }

    /// Forgets the refused snapshot once the node has applied its index from the log.
    pub(super) fn on_applied(&mut self, applied_index: LogIndex) {
        if self.refused_snapshot.as_ref().is_some_and(|refused| refused.index <= applied_index) {
            self.refused_snapshot = None;
        }
    }

    /// Returns whether enough was applied since the last snapshot, or a later one is needed at once.
    pub(super) fn is_due(&self, cx: &Context) -> bool {
        let Some(raft) = &cx.raft else { return false };
        let Some(snapshot) = &cx.snapshot else { return false };
        let applied_index = raft.indexes().applied;
        let entries_since_snapshot = applied_index.value().saturating_sub(snapshot.at.index.value());
        if self.task.is_some() || entries_since_snapshot == 0 {
            return false;
        }
        let has_unapplied_backlog = self.is_store_full && applied_index < self.last_index_when_full;
        let is_backing_off = self.retry_at.is_some_and(|retry_at| cx.now < retry_at);
        if has_unapplied_backlog || is_backing_off {
            return false;
        }
        let mut entry_threshold = cx.config.limits.snapshot_entries;
        let mut byte_threshold = log_byte_threshold(cx, snapshot);
        let is_first_snapshot = cx.stats.snapshots_built == 0;
        if is_first_snapshot {
            entry_threshold = staggered_threshold(entry_threshold, cx.config.id);
            byte_threshold = staggered_threshold(byte_threshold, cx.config.id);
        }
        self.is_wanted
            || entries_since_snapshot >= entry_threshold
            || cx.bytes_since_snapshot >= byte_threshold
    }

    /// Begins a snapshot of a copy of the current state.
    pub(super) fn begin_build(&mut self, cx: &mut Context, frozen_copy: calls::FreezeResult) {
        let raft = cx.raft.as_ref().expect("no snapshot is due before Raft starts");
        self.retry_at = None;
        let at = raft.applied_position();
        let membership = raft.membership().clone();
        cx.jobs.queue_build(read_back::verified_snapshot_job(&cx.cluster_state, frozen_copy));
        cx.bytes_since_snapshot = 0;
        self.is_wanted = false;
        self.request_job(cx, SnapshotTask::Building(at, membership));
    }

    /// Asks the driver to run the job that was queued for `task`. That job also drops the garbage.
    pub(super) fn request_job(&mut self, cx: &mut Context, task: SnapshotTask) {
        self.task = Some(task);
        cx.has_garbage = false;
        cx.outputs.push_back(Output::BuildSnapshot);
    }

    /// Drops the large values that the node has discarded, in a job of its own, unless a snapshot is in progress.
    pub(super) fn drop_garbage_in_background(&mut self, cx: &mut Context) {
        if cx.has_garbage && self.task.is_none() {
            // Each job first drops the garbage, and this one does nothing else.
            let no_work = Bytes::new;
            cx.jobs.queue_snapshot_job(no_work);
            self.request_job(cx, SnapshotTask::Freeing);
        }
    }

    /// Saves a snapshot that this node has built. An empty state means that the job could not read the state back.
    pub(super) fn save_built(&mut self, cx: &mut Context, snapshot: Snapshot) {
        if snapshot.state.is_empty() {
            // If the state is in a database, the next round of its maintenance reports the error instead.
            if !cx.has_database {
                let reason = cx.jobs.build_error();
                self.record_unreadable(cx, snapshot.at.index, reason);
            }
            return self.postpone_snapshot(cx);
        }
        self.record_readable(snapshot.at.index);
        // A snapshot that does not fit takes the space of the log while it is written. So a state that has not shrunk is saved
        // only at the longest backoff, to find out whether an operator has freed space.
        let has_failed_before = self.failed_state_bytes > 0;
        let is_as_large_as_failed = has_failed_before && snapshot.state.len() >= self.failed_state_bytes;
        let is_at_longest_backoff = self.backoff >= RETRY_BACKOFF.max;
        if self.is_store_full && is_as_large_as_failed && !is_at_longest_backoff {
            cx.drop_in_job_if_large(snapshot.state.len(), snapshot);
            return self.postpone_snapshot(cx);
        }
        self.save(cx, snapshot, SnapshotTask::Saving);
    }

    fn save(
        &mut self,
        cx: &mut Context,
        snapshot: Snapshot,
        make_task: impl FnOnce(Snapshot) -> SnapshotTask,
    ) {
        cx.outputs.push_back(Output::SaveSnapshot(snapshot.clone()));
        self.task = Some(make_task(snapshot));
    }

    /// Saves the latest snapshot again, because the scrub (the background check of the disk) has found its file damaged.
    ///
    /// Does nothing while another snapshot is in progress. The next pass of the scrub finds any damage that remains.
    pub(super) fn repair(&mut self, cx: &mut Context) {
        if self.task.is_none()
            && let Some(latest_snapshot) = cx.snapshot.clone()
        {
            self.save(cx, latest_snapshot, |snapshot| SnapshotTask::Repairing(snapshot.at.index));
        }
    }

    /// Compacts the log with a saved snapshot, unless a later one was received meanwhile.
    ///
    /// `next_indexes` has the next entry that each running follower needs.
    pub(super) fn compact_with(
        &mut self,
        cx: &mut Context,
        snapshot: Snapshot,
        next_indexes: &SortedMap<NodeId, LogIndex>,
    ) {
        let is_newer =
            cx.snapshot.as_ref().is_none_or(|latest_snapshot| latest_snapshot.at.index < snapshot.at.index);
        if !is_newer {
            return;
        }
        cx.stats.snapshots_built += 1;
        let at = snapshot.at;
        let membership = snapshot.membership.clone();
        let retained_count =
            cx.raft.as_ref().map_or(0, |raft| entries_to_retain(cx, raft, &snapshot, next_indexes));
        self.task = Some(SnapshotTask::Recording);
        cx.gate.add_compaction(snapshot.clone());
        cx.handle_raft(raft::Input::Compact { at, membership, retained: retained_count });
        replace_latest(cx, snapshot);
    }

    /// Ends the work on a snapshot when the batch that refers to it is durable, and decides whether the disk still counts as full.
    ///
    /// `is_full_for_records` says whether the partition replicas still reject records for lack of space.
    pub(super) fn handle_snapshot_durable(&mut self, cx: &Context, is_full_for_records: bool) {
        if !matches!(self.task, Some(SnapshotTask::Recording)) {
            return;
        }
        self.task = None;
        // A full log counts as full until the store reports free space, which clears the budget.
        let is_log_still_full = self.was_log_full && self.space_budget.is_some();
        if self.latest_snapshot_proves_space(cx) && !is_full_for_records && !is_log_still_full {
            self.is_store_full = false;
            self.space_budget = None;
        }
    }

    /// Returns whether the latest snapshot covers all entries from before the disk became full, which shows that the state fits.
    fn latest_snapshot_proves_space(&self, cx: &Context) -> bool {
        cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.at.index >= self.last_index_when_full)
    }

    /// Handles a snapshot that could not be saved. Returns the reason to halt the node, unless this was a repair, or the disk was
    /// known to be full, in which case the snapshot is retried later.
    pub(super) fn handle_save_failed(&mut self, cx: &mut Context, reason: String) -> Result<(), Halt> {
        if matches!(self.task, Some(SnapshotTask::Repairing(_))) {
            self.task = None;
            // The memory has the only intact copy, which a halt would destroy.
            cx.emit_event(Event::SnapshotUnrepaired { reason });
            return Ok(());
        }
        self.failed_state_bytes = match &self.task {
            Some(SnapshotTask::Saving(snapshot)) if self.is_store_full => snapshot.state.len(),
            Some(_) | None => return Err(Halt::SnapshotFailed { reason }),
        };
        self.postpone_snapshot(cx);
        cx.emit_event(Event::SnapshotPostponed { reason });
        Ok(())
    }

    fn postpone_snapshot(&mut self, cx: &Context) {
        self.backoff = RETRY_BACKOFF.delay_after(self.backoff);
        self.task = None;
        self.is_wanted = true;
        self.retry_at = Some(cx.now + self.backoff);
    }

    /// Saves a snapshot from the leader. `state` is `None` if its checksum was wrong.
    pub(super) fn save_received(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        meta: SnapshotMeta,
        state: Option<Bytes>,
    ) {
        let Some(state) = state else { return cx.count_refusal(from, Refusal::MalformedSnapshot) };
        cx.jobs.set_pending_checksum(meta.checksum);
        let snapshot = Snapshot { at: meta.at, membership: meta.membership, state };
        self.save(cx, snapshot, |snapshot| SnapshotTask::Receiving(from, meta.term, snapshot));
    }

    /// Records that the snapshot of a leader has replaced the state.
    pub(super) fn on_installed(&mut self, cx: &mut Context, snapshot: Snapshot) {
        self.task = Some(SnapshotTask::Recording);
        cx.stats.snapshots_installed += 1;
        self.refused_snapshot = None;
        replace_latest(cx, snapshot);
    }
}

impl Part for Snapshots {
    /// Returns the time at which a snapshot that has failed is tried again.
    fn deadline(&self, _: &Context) -> Option<Instant> {
        if self.task.is_none() { self.retry_at } else { None }
    }

    /// Ends an expired backoff. The caller begins the next attempt, because that needs the state machine.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.task.is_none() && self.retry_at.is_some_and(|retry_at| retry_at <= cx.now) {
            self.retry_at = None;
        }
    }

    /// Records that the log has free space again. Only a snapshot shows whether the state fits, too.
    fn handle_space_freed(&mut self, cx: &mut Context) {
        self.failed_state_bytes = 0;
        self.space_budget = None;
        self.retry_soon_if_disk_full(cx.now);
        if self.latest_snapshot_proves_space(cx) {
            self.is_store_full = false;
        }
    }
}

/// Makes a snapshot the latest one, and drops its predecessor.
fn replace_latest(cx: &mut Context, snapshot: Snapshot) {
    cx.jobs.promote_pending_checksum();
    if let Some(previous_snapshot) = cx.snapshot.replace(snapshot) {
        cx.drop_in_job_if_large(previous_snapshot.state.len(), previous_snapshot);
    }
}

/// Returns how many of the last entries in a snapshot stay in memory. `next_indexes` has the next entry of each running follower.
///
/// The configured number stays, for followers that are briefly disconnected. A leader also keeps what a running
/// follower lacks. Otherwise, if it builds snapshots faster than it can send one, the entries after each snapshot
/// would be gone when the snapshot has arrived. The follower would then need the next one, and never catch up.
///
/// These entries may take as much memory as the state. If the log grows by more than that while the state is sent,
/// the link is too slow for this follower in any case.
fn entries_to_retain(
    cx: &Context,
    raft: &raft::Raft,
    snapshot: &Snapshot,
    next_indexes: &SortedMap<NodeId, LogIndex>,
) -> u64 {
    let snapshot_index = snapshot.at.index;
    let limits = cx.config.limits;
    let configured_count =
        raft.entries_fitting(snapshot_index, limits.retained_entries, limits.retained_bytes);
    // The lag of a follower is the number of entries up to the snapshot that it lacks.
    let lag_by_follower: Vec<u64> = next_indexes
        .values()
        .map(|next_index| snapshot_index.next().value().saturating_sub(next_index.value()))
        .collect();
    let state_bytes = to_u64(snapshot.state.len());
    let lag_max = lag_by_follower.iter().copied().max().unwrap_or_default();
    let fitting_count = raft.entries_fitting(snapshot_index, lag_max, limits.retained_bytes.max(state_bytes));
    // A follower needs all entries that it lacks, so followers whose entries do not fit are ignored.
    let needed_count =
        lag_by_follower.into_iter().filter(|lag| *lag <= fitting_count).max().unwrap_or_default();
    configured_count.max(needed_count)
}

#[cfg(test)]
mod tests;
