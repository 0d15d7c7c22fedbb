//! Images: checkpoints of the complete in-memory state of Raft, from which a replay continues exactly.
//!
//! # The problem
//!
//! Debugging a run that began hours ago requires a replay from an intermediate point. A `RawNode` cannot be cloned, and
//! half of its state is private. Its durable state (term, vote and log) describes only a freshly started node, without
//! the progress of the followers, the appends in flight and the votes received.
//!
//! # The idea
//!
//! An image is taken when all outputs of the sans-IO *machine*, [`Raft`], were polled. The private state of its `RawNode` (`raw`)
//! is then read through the getters of raft-rs, and restored through its ordinary calls:
//!
//! | private state | read by | restored by |
//! |---|---|---|
//! | ticks since the last heartbeat | `heartbeat_elapsed` | ticking that often, with the election counter held at 0 |
//! | appends in flight to a follower | draining a copy of the in-flight window | adding the same indexes |
//! | end of the log at the election | finding the first entry of the term | becoming leader on a log that ends there |
//! | uncommitted bytes | `uncommitted_size` | counting a dummy entry of that length |
//! | `Ready`s that are not durable yet | [`OutstandingReadies`] | issuing one `Ready` for each, with a dummy entry |
//! | what the last `Ready` contained | not needed, as nothing is ready | issuing a first `Ready` and discarding it |
//!
//! raft-rs numbers these `Ready`s from 1 again. [`OutstandingReadies`] keeps the original numbers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::eraftpb::{self, MessageType};
use raft::{INVALID_ID, Inflights, NO_LIMIT, ProgressState, RawNode, StateRole};
use serde::{Deserialize, Serialize};

use super::announce::Announcement;
use super::config::{COMMITTED_BYTES_PER_READY, raft_rs_config};
use super::election::ClockImage;
use super::flow::Flow;
use super::guard::Refusal;
use super::log::Log;
use super::machine::Raft;
use super::membership::Change;
use super::message::Position;
use super::outstanding::OutstandingReadies;
use super::pending::{PendingSnapshotRecord, TermAndVote};
use super::promise::Promise;
use super::read::ReadRounds;
use super::{Indexes, ReadyNumber, Role, SoftState, Timing, logger};
use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// Cap on the uncommitted bytes that are restored. No leader reaches it. It bounds the allocation for a corrupt image.
const UNCOMMITTED_BYTES_MAX: usize = 1 << 32;

/// A checkpoint of the in-memory state of a [`Raft`] whose outputs have been drained.
// The fields that `Raft` also has are documented there.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Image {
    id: NodeId,
    log: Log,
    soft_state: SoftState,
    vote: Option<NodeId>,
    indexes: Indexes,
    counters: RawScalars,
    /// Replication progress of each member, as the leader knows it. On other nodes it is stale.
    progress: SortedMap<NodeId, ProgressImage>,
    /// Whether each voter that has answered in the current election has granted its vote.
    votes: SortedMap<NodeId, bool>,
    /// Reads that no majority has confirmed yet, in order.
    pending_reads: Vec<PendingRead>,
    clock: ClockImage,
    now: Instant,
    term_and_vote: TermAndVote,
    pending_vote_write: Option<ReadyNumber>,
    pending_append_write: Option<ReadyNumber>,
    outstanding: OutstandingReadies,
    reads: ReadRounds,
    /// This voter's promise not to elect another leader for a while, on which the leader's lease relies.
    promise: Promise,
    pending_snapshot_record: Option<PendingSnapshotRecord>,
    unapplied_changes: VecDeque<(Position, Change)>,
    /// [`Raft::applicable_index`], the last index that the caller may apply, if the caller reads committed entries from the log.
    /// `None` if it gets them as outputs.
    applicable: Option<u64>,
    refusals: BTreeMap<Refusal, u64>,
    answered_heartbeat_at: SortedMap<NodeId, Instant>,
    /// The [barriers](super::resend) of a leader: the value of [`Raft::append_barriers`].
    fences: SortedMap<NodeId, LogIndex>,
    /// State of the broadcast of the commit index.
    announcement: Announcement,
}

/// A read index request in raft-rs.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct PendingRead {
    context: Vec<u8>,
    index: LogIndex,
    confirmed_by: BTreeSet<NodeId>,
}

/// Scalar fields of raft-rs that appear nowhere else in the image, under the names that raft-rs gives them.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct RawScalars {
    election_elapsed: usize,
    /// 0 unless the node leads.
    heartbeat_elapsed: usize,
    /// 0 unless the node leads.
    uncommitted_size: usize,
    /// `INVALID_ID` unless leadership is being transferred.
    lead_transferee: u64,
    pending_conf_index: u64,
    persisted: u64,
}

/// Replication progress of a member, as raft-rs stores it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct ProgressImage {
    /// Match index.
    matched: u64,
    /// Next index to send.
    next: u64,
    state: ProgressStateImage,
    paused: bool,
    /// Index of the snapshot that is being sent, or 0.
    pending_snapshot: u64,
    recent_active: bool,
    /// Commit index that the member has reported.
    committed: u64,
    /// Last index of each append in flight.
    in_flight: Vec<u64>,
}

/// Copy of `ProgressState` in raft-rs, which cannot be serialized.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum ProgressStateImage {
    Probe,
    Replicate,
    Snapshot,
}

impl Raft {
    /// Takes an image. Returns `None` if some outputs of the machine were not polled yet.
    #[must_use]
    pub fn image(&self) -> Option<Image> {
        let has_output = !self.outputs.is_empty() || !self.committed_queue.is_empty();
        if has_output || self.installing_snapshot.is_some() || self.raw.has_ready() {
            return None;
        }
        let raft = &self.raw.raft;
        let to_node_id = |id: &u64| NodeId::new(*id).expect("members count from 1");
        let is_leader = raft.state == StateRole::Leader;
        let scalars = RawScalars {
            election_elapsed: raft.election_elapsed,
            heartbeat_elapsed: if is_leader { raft.heartbeat_elapsed() } else { 0 },
            uncommitted_size: if is_leader { raft.uncommitted_size() } else { 0 },
            lead_transferee: raft.lead_transferee.unwrap_or(INVALID_ID),
            pending_conf_index: raft.pending_conf_index,
            persisted: raft.raft_log.persisted,
        };
        let tracker = raft.prs();
        let progress =
            tracker.iter().map(|(id, progress)| (to_node_id(id), ProgressImage::from_raft(progress)));
        let pending_reads = raft.read_only.read_index_queue.iter().map(|context| {
            let status = &raft.read_only.pending_read_index[context];
            PendingRead {
                context: context.clone(),
                index: LogIndex::new(status.index),
                confirmed_by: status.acks.iter().map(to_node_id).collect(),
            }
        });
        Some(Image {
            id: self.id(),
            log: self.raw.store().clone(),
            soft_state: self.soft_state,
            // This is `None` for `INVALID_ID`.
            vote: NodeId::new(raft.vote),
            indexes: self.indexes(),
            counters: scalars,
            progress: progress.collect(),
            votes: tracker.votes().iter().map(|(id, granted)| (to_node_id(id), *granted)).collect(),
            pending_reads: pending_reads.collect(),
            clock: self.clock.image(),
            now: self.now,
            term_and_vote: self.term_and_vote,
            pending_vote_write: self.pending_vote_write,
            pending_append_write: self.pending_append_write,
            outstanding: self.outstanding_readies.renumbered_for_restore(),
            reads: self.read_rounds.clone(),
            promise: self.no_vote_promise,
            pending_snapshot_record: self.pending_snapshot_record,
            unapplied_changes: self.unapplied_changes.clone(),
            applicable: self.caller_reads_entries.then_some(self.applicable_index),
            refusals: self.refusals.clone(),
            answered_heartbeat_at: self.answered_heartbeat_at.clone(),
            fences: self.append_barriers.clone(),
            announcement: self.commit_announcement.clone(),
        })
    }
}

impl Image {
    /// Restores the machine from which the image was taken.
    ///
    /// `timing` and `flow` must be those that the machine was started with.
    ///
    /// # Panics
    ///
    /// If the image was not taken by [`Raft::image`] of a machine with this timing and flow.
    #[must_use]
    pub fn restore(self, timing: &Timing, flow: Flow) -> Raft {
        let mut raw = self.new_raw_node(timing, flow);
        let raft_log = &mut raw.raft.raft_log;
        raft_log.store = self.log.clone();
        raft_log.committed = self.indexes.commit.value();
        raft_log.persisted = self.counters.persisted;
        raft_log.applied = self.indexes.applied.value();
        let next_index = raft_log.store.last_entry_index() + 1;
        // All entries are in the store. This drops the no-op entry that `become_leader` has appended.
        raft_log.unstable.entries = Vec::new();
        raft_log.unstable.entries_size = 0;
        raft_log.unstable.offset = next_index;
        self.set_soft_state(&mut raw);
        self.recreate_readies(&mut raw, next_index);
        self.set_scalars(&mut raw);
        self.set_progress_tracker(&mut raw);
        self.set_pending_reads(&mut raw);
        let clock = self.clock.restore(&mut raw);
        Raft {
            raw,
            clock,
            now: self.now,
            outputs: VecDeque::new(),
            soft_state: self.soft_state,
            term_and_vote: self.term_and_vote,
            pending_vote_write: self.pending_vote_write,
            pending_append_write: self.pending_append_write,
            outstanding_readies: self.outstanding,
            read_rounds: self.reads,
            no_vote_promise: self.promise,
            installing_snapshot: None,
            pending_snapshot_record: self.pending_snapshot_record,
            unapplied_changes: self.unapplied_changes,
            has_yielded: false,
            apply_work_in_step: 0,
            committed_queue: VecDeque::new(),
            applicable_index: self.applicable.unwrap_or(self.indexes.applied.value()),
            caller_reads_entries: self.applicable.is_some(),
            refusals: self.refusals,
            answered_heartbeat_at: self.answered_heartbeat_at,
            append_barriers: self.fences,
            commit_announcement: self.announcement,
        }
    }

    /// Creates a raft-rs node with the membership of the image.
    ///
    /// If the image is of a leader, the node becomes leader with the part of the log that it had at its election.
    fn new_raw_node(&self, timing: &Timing, flow: Flow) -> RawNode<Log> {
        let is_leader = self.soft_state.role == Role::Leader;
        let last_index = match self.log.first_index_of_term(self.soft_state.term) {
            // At its election, a leader's log ended just before the first entry of its term.
            Some(first_index) if is_leader => first_index - 1,
            Some(_) | None => self.log.last_entry_index(),
        };
        let commit = LogIndex::new(self.indexes.commit.value().min(last_index));
        let log = self.log.copy_prefix(last_index, self.soft_state.term, self.vote, commit);
        let applied = LogIndex::new(self.indexes.applied.value().min(last_index));
        let config = raft_rs_config(self.id, timing, flow, applied);
        let slog_logger = logger::tracing_logger();
        let mut raw = RawNode::new(&config, log, &slog_logger).expect("the same configuration");
        if is_leader {
            // `become_leader` panics on a follower.
            raw.raft.state = StateRole::Candidate;
            raw.raft.become_leader();
        }
        raw
    }

    fn set_soft_state(&self, raw: &mut RawNode<Log>) {
        raw.raft.term = self.soft_state.term.value();
        raw.raft.vote = self.vote.map_or(INVALID_ID, NodeId::value);
        raw.raft.leader_id = self.soft_state.leader.map_or(INVALID_ID, NodeId::value);
        raw.raft.state = self.soft_state.role.to_raft();
    }

    /// Makes raft-rs issue one `Ready` for each outstanding `Ready` of the image.
    ///
    /// `next_index` is the index after the last entry of the log.
    fn recreate_readies(&self, raw: &mut RawNode<Log>, next_index: u64) {
        // The original machine has handled the state and the committed entries, so discard them in one first `Ready`.
        raw.raft.set_max_committed_size_per_ready(NO_LIMIT);
        let ready = raw.ready();
        raw.advance_append_async(ready);
        raw.raft.set_max_committed_size_per_ready(COMMITTED_BYTES_PER_READY);
        for last_entry in self.outstanding.last_entries() {
            let unstable = &mut raw.raft.raft_log.unstable;
            // A `Ready` without entries has no last entry.
            if let Some(Position { index, term }) = last_entry {
                // raft-rs remembers only the position of the last entry of a `Ready`.
                let dummy_entry =
                    eraftpb::Entry { index: index.value(), term: term.value(), ..eraftpb::Entry::default() };
                unstable.entries = vec![dummy_entry];
                unstable.offset = index.value();
            }
            let ready = raw.ready();
            raw.advance_append_async(ready);
            raw.raft.raft_log.unstable.offset = next_index;
        }
    }

    fn set_scalars(&self, raw: &mut RawNode<Log>) {
        let RawScalars { election_elapsed, heartbeat_elapsed, uncommitted_size, .. } = self.counters;
        if self.soft_state.role == Role::Leader {
            // Only ticks advance the heartbeat counter. They must not trigger the quorum check.
            let tick_count = heartbeat_elapsed.min(raw.raft.heartbeat_timeout());
            for _ in 0..tick_count {
                raw.raft.election_elapsed = 0;
                raw.tick();
            }
            // raft-rs has no setter for the uncommitted size, so it counts a dummy entry of that length.
            let data = vec![0; uncommitted_size.min(UNCOMMITTED_BYTES_MAX)].into();
            let dummy_entry = eraftpb::Entry { data, ..eraftpb::Entry::default() };
            raw.raft.maybe_increase_uncommitted_size(&[dummy_entry]);
        }
        raw.raft.election_elapsed = election_elapsed;
        raw.raft.lead_transferee = match self.counters.lead_transferee {
            INVALID_ID => None,
            transferee => Some(transferee),
        };
        raw.raft.pending_conf_index = self.counters.pending_conf_index;
    }

    fn set_progress_tracker(&self, raw: &mut RawNode<Log>) {
        let in_flight_max = raw.raft.max_inflight;
        let tracker = raw.raft.mut_prs();
        tracker.reset_votes();
        for (node, granted) in &self.votes {
            tracker.record_vote(node.value(), *granted);
        }
        for (node, progress_image) in &self.progress {
            let progress = tracker.get_mut(node.value()).expect("the log has the same members as the image");
            progress_image.write_to(progress, in_flight_max);
        }
    }

    fn set_pending_reads(&self, raw: &mut RawNode<Log>) {
        for PendingRead { context, index, confirmed_by } in &self.pending_reads {
            let mut request = eraftpb::Message::default();
            request.set_msg_type(MessageType::MsgReadIndex);
            let data = context.clone().into();
            request.set_entries(vec![eraftpb::Entry { data, ..eraftpb::Entry::default() }].into());
            raw.raft.read_only.add_request(index.value(), request, self.id.value());
            for node in confirmed_by {
                raw.raft.read_only.recv_ack(node.value(), context);
            }
        }
    }
}

impl ProgressImage {
    fn from_raft(progress: &raft::Progress) -> ProgressImage {
        ProgressImage {
            matched: progress.matched,
            next: progress.next_idx,
            state: match progress.state {
                ProgressState::Probe => ProgressStateImage::Probe,
                ProgressState::Replicate => ProgressStateImage::Replicate,
                ProgressState::Snapshot => ProgressStateImage::Snapshot,
            },
            paused: progress.paused,
            pending_snapshot: progress.pending_snapshot,
            recent_active: progress.recent_active,
            committed: progress.committed_index,
            in_flight: in_flight_last_indexes(progress),
        }
    }

    fn write_to(&self, progress: &mut raft::Progress, in_flight_max: usize) {
        progress.matched = self.matched;
        progress.next_idx = self.next;
        progress.state = match self.state {
            ProgressStateImage::Probe => ProgressState::Probe,
            ProgressStateImage::Replicate => ProgressState::Replicate,
            ProgressStateImage::Snapshot => ProgressState::Snapshot,
        };
        progress.paused = self.paused;
        progress.pending_snapshot = self.pending_snapshot;
        progress.recent_active = self.recent_active;
        progress.committed_index = self.committed;
        progress.ins = Inflights::new(in_flight_max);
        for index in &self.in_flight {
            progress.ins.add(*index);
        }
    }
}

/// Returns the last index of each append in flight.
///
/// raft-rs does not expose them. So this frees a copy of its window index by index, and notes where the window shrinks.
fn in_flight_last_indexes(progress: &raft::Progress) -> Vec<u64> {
    let mut window = progress.ins.clone();
    let mut last_indexes = Vec::with_capacity(window.count());
    for index in progress.matched..progress.next_idx {
        // Stop early, because the range can span the whole log while nothing is in flight.
        if window.count() == 0 {
            break;
        }
        let count_before = window.count();
        window.free_to(index);
        let freed_count = count_before - window.count();
        last_indexes.extend(core::iter::repeat_n(index, freed_count));
    }
    debug_assert_eq!(window.count(), 0, "appends in flight end between the match index and the next index");
    last_indexes
}
