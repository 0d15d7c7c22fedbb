//! The node's side of a [state on disk](crate::state_machine::Stored): its maintenance, and fetching it from another node.
//!
//! ```text
//!   start, or snapshot restored ─► job: check ─► the database has the state
//!                                    ▲    └────► request ─► source, job: read ─► chunk ─► job: store ─┐
//!                                    └────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A *round* is one run of the periodic maintenance job. While the node lacks its state, a round also checks the database for a
//! [gap](StateGap), stores the last received chunk, and produces the request for the next one. A *copy* is a database that is
//! fetched from another node, the *source*.
//!
//! Requests and chunks are opaque here. One is in flight at a time, which bounds the memory on both sides. A source answers
//! a repeated request with an empty chunk, which is a [probe](crate::base::flow): if it arrives, the chunk before it was lost.
//!
//! # A node without its state
//!
//! It keeps its log and votes, but it neither campaigns nor acknowledges entries. So every committed entry is on a quorum of
//! nodes that can apply it, and no learner is promoted before it has the state. The node reports this condition to its leader,
//! which then counts it neither for a change of the membership nor as a successor.
//!
//! It still installs snapshots, which are small. A copy can be newer than the node's snapshot. The node then lacks the cached
//! session responses for the entries in between, so it asks the leader for a later snapshot, and accepts it even if its own log
//! contains that index.
//!
//! A new leader may need this very node for its quorum. It learns from the node's heartbeat responses that the node's snapshot
//! is committed, and so can apply and offer that state. If the node's copy is ahead of all that the leader knows to be
//! committed, the leader replaces the copy by its own.
//!
//! After a restart, the leader's own database can be ahead of the commit index of every node, and so are its copies. A database
//! contains only committed entries, so a stalled leader commits up to such a copy, and can then build the snapshot for it.

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::state_machine::CallError;
use crate::application::state_machine::stored::{
    DatabaseHandle, DatabaseReader, MaintenanceInput, MaintenanceResult, ServeOptions, StateGap,
};
use crate::base::backoff::Backoff;
use crate::base::id::{LogIndex, NodeId};
use crate::base::payload;
use crate::base::primitives::{to_u64, to_usize};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::Event;
use crate::node::context::Context;
use crate::node::context::work::Work;
use crate::node::parts::Part;
use crate::node::protocol::job::JobResult;
use crate::node::protocol::message::{PeerMessage, StateMessage};

/// Interval between rounds of maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Size of a chunk, as a multiple of `limits.snapshot_part_bytes`.
const PARTS_PER_CHUNK: u64 = 4;
/// Maximum size of a chunk.
const CHUNK_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// Number of requests without progress after which the node makes the leader its source.
const ATTEMPTS_BEFORE_LEADER: u32 = 3;
/// Longest timeout of a request, in election timeouts.
const REQUEST_ELECTION_TIMEOUTS_MAX: u32 = 8;
/// Number of requests without progress after which the node tries a voter other than the leader.
const ATTEMPTS_BEFORE_OTHER_VOTER: u32 = 12;
/// Time after which a leader that has committed nothing counts as stalled, in election timeouts.
const STALLED_AFTER_ELECTION_TIMEOUTS: u32 = 4;

/// The maintenance of this node's database, and the transfers of its content from and to other nodes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct StateTransfer {
    /// Time of the next round, unless one is running.
    next_round_at: Instant,
    /// The round that is running.
    running_round: Option<RoundKind>,
    /// Index of the latest durable snapshot (the *checkpoint*).
    checkpoint_index: LogIndex,
    /// Index that the database had reached at its last check. Queries wait until the node has applied it.
    database_index: LogIndex,
    /// `None` unless this node is fetching its state.
    transfer: Option<Transfer>,
    /// Sequence number of this node's last request. A repeated request keeps its number.
    request_number: u64,
    /// Nodes for which a job is reading a chunk, with the numbers of their requests.
    reading_requests: SortedMap<NodeId, u64>,
    /// For each node, the sequence number of the last request that this node has answered with a chunk.
    served_requests: SortedMap<NodeId, u64>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
enum RoundKind {
    /// The round only maintains the database.
    Maintain,
    /// It also checks whether the database has the state of the present snapshot.
    Check,
}

/// A transfer to this node.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Transfer {
    /// Why the local database cannot be used.
    gap: StateGap,
    /// The node that is asked for chunks. `None` until one is known.
    source: Option<NodeId>,
    /// The request for the next chunk, as the database has encoded it.
    #[serde(serialize_with = "payload::plain")]
    request: Bytes,
    /// The response to `request`, until a round stores it.
    chunk: Option<StateChunk>,
    /// Time at which `request` is sent or repeated. `None` from the arrival of a chunk until a round has produced the next request.
    next_send_at: Option<Instant>,
    /// Time at which `request` was first sent. The rate limit counts from then.
    first_sent_at: Instant,
    /// Number of times that a request was sent since the last progress.
    attempts: u32,
    received_bytes: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct StateChunk {
    source: NodeId,
    #[serde(serialize_with = "payload::part")]
    bytes: Bytes,
}

/// The progress of a node that fetches its state from another node.
pub(in crate::node) struct FetchProgress {
    /// Why the node needs the state.
    pub(in crate::node) gap: StateGap,
    pub(in crate::node) received_bytes: u64,
}

impl StateTransfer {
    /// Returns `None` unless the node is fetching its state.
    pub(in crate::node) fn progress(&self) -> Option<FetchProgress> {
        let transfer = self.transfer.as_ref()?;
        Some(FetchProgress { gap: transfer.gap, received_bytes: transfer.received_bytes })
    }

    /// Returns whether the database has the state and is not ahead of the applied index, so that it may be read.
    pub(in crate::node) fn is_database_readable(&self, cx: &Context) -> bool {
        !cx.lacks_state && self.database_index <= cx.applied
    }

    /// Records that the latest snapshot is durable.
    pub(in crate::node) fn record_durable_snapshot(&mut self, cx: &Context) {
        if let Some(snapshot) = &cx.snapshot {
            self.checkpoint_index = snapshot.at.index;
        }
        if cx.lacks_state {
            self.schedule_round_now(cx);
        }
    }

    /// Begins a round as soon as possible.
    pub(in crate::node) fn schedule_round_now(&mut self, cx: &Context) {
        self.next_round_at = cx.now;
    }

    fn next_round_due_at(&self, cx: &Context) -> Option<Instant> {
        if !cx.has_database || cx.raft.is_none() || self.running_round.is_some() {
            return None;
        }
        Some(if cx.database.needs_early_round() { cx.now } else { self.next_round_at })
    }

    /// Marks the next round as running, and returns the input of its job.
    pub(in crate::node) fn begin_round(&mut self, cx: &mut Context) -> MaintenanceInput {
        // Until a restored snapshot is durable, the database must stay as it is: a restart would need the previous state.
        let is_snapshot_durable = self.checkpoint_index >= cx.applied;
        let should_check_state = cx.lacks_state && is_snapshot_durable;
        self.running_round = Some(if should_check_state { RoundKind::Check } else { RoundKind::Maintain });
        self.next_round_at = cx.now + MAINTENANCE_INTERVAL;
        let chunk = if should_check_state && let Some(transfer) = &mut self.transfer {
            transfer.chunk.take()
        } else {
            None
        };
        cx.database.begin_round();
        MaintenanceInput {
            now: cx.now,
            feature_level: cx.metadata().feature_level(),
            durable_snapshot_index: self.checkpoint_index,
            is_first_write_durable: cx.gate.is_boot_durable(),
            gap_check_last_index: should_check_state.then(|| cx.last_index()),
            chunk: chunk.map(|StateChunk { source, bytes }| (source, bytes)),
        }
    }

    /// Ends a round, which is `None` if its job could not run. Returns whether the node has its state again.
    pub(in crate::node) fn end_round(&mut self, cx: &mut Context, round: Option<&MaintenanceResult>) -> bool {
        let round_kind = self.running_round.take();
        if round_kind != Some(RoundKind::Check) {
            return false;
        }
        let Some(round) = round else { return false };
        // `head` is the index of the last entry in the database.
        self.database_index = round.report.head;
        if let Some(transfer) = &mut self.transfer
            && let Some((stored_bytes, _rate_limit_delay)) = round.report.stored
        {
            transfer.received_bytes += stored_bytes;
        }
        if let Some(gap) = round.report.gap {
            self.continue_transfer(cx, round, gap);
            return false;
        }
        cx.lacks_state = false;
        if let Some(Transfer { source, received_bytes, .. }) = self.transfer.take() {
            // A last request tells the source to release its view of the database.
            self.request_number += 1;
            if let Some(source) = source {
                send(cx, source, StateMessage::Request(self.request_number, round.request.clone()));
            }
            cx.emit_event(Event::StateFetched { bytes: received_bytes });
        }
        true
    }

    /// Schedules the next request after a round that has found a gap. Begins the transfer if there is none.
    fn continue_transfer(&mut self, cx: &mut Context, round: &MaintenanceResult, gap: StateGap) {
        let MaintenanceResult { report, resources, request } = round;
        let transfer = self.transfer.get_or_insert_with(|| {
            cx.emit_event(Event::FetchingState(gap));
            // An unfinished copy on the disk is resumed after a restart.
            let received_bytes = resources.copied_bytes;
            Transfer {
                gap,
                source: report.source,
                request: Bytes::new(),
                chunk: None,
                next_send_at: None,
                first_sent_at: cx.now,
                attempts: 0,
                received_bytes,
            }
        });
        transfer.gap = gap;
        transfer.request = request.clone();
        // The database installs a complete copy over several rounds, and may have more of it to install.
        if resources.has_more {
            self.next_round_at = cx.now;
        }
        if let Some((_stored_bytes, rate_limit_delay)) = report.stored {
            transfer.attempts = 0;
            transfer.next_send_at = Some(cx.now.max(transfer.first_sent_at + rate_limit_delay));
        } else if transfer.next_send_at.is_none() && transfer.chunk.is_none() {
            // No request is scheduled and no chunk waits: the transfer is new, or the last chunk was of no use.
            // The backoff is one heartbeat interval for each attempt, with a cap.
            let backoff = cx.config.timing.heartbeat_interval * transfer.attempts.min(ATTEMPTS_BEFORE_LEADER);
            transfer.next_send_at = Some(cx.now + backoff);
            // The leader answers, but offers nothing. Perhaps it cannot read its database.
            if transfer.attempts >= ATTEMPTS_BEFORE_OTHER_VOTER
                && gap != StateGap::Ahead
                && let Some(other_voter) = random_other_voter(cx)
            {
                transfer.source = Some(other_voter);
                transfer.attempts = 0;
            }
        }
    }

    /// Sends the request of the transfer, if that is due.
    fn send_request_if_due(&mut self, cx: &mut Context) {
        let Some(transfer) = &mut self.transfer else { return };
        let is_due = transfer.next_send_at.is_some_and(|due_at| due_at <= cx.now);
        if !is_due {
            return;
        }
        let remote_leader = if cx.leader() == Some(cx.config.id) { None } else { cx.leader() };
        let should_try_leader = transfer.attempts >= ATTEMPTS_BEFORE_LEADER && remote_leader.is_some();
        if transfer.source.is_none() || should_try_leader {
            transfer.source = remote_leader;
        }
        let Some(source) = transfer.source else {
            transfer.next_send_at = Some(cx.now + cx.config.timing.heartbeat_interval);
            return;
        };
        let is_new_request = transfer.attempts == 0;
        if is_new_request {
            self.request_number += 1;
            transfer.first_sent_at = cx.now;
        }
        let backoff = Backoff::new(
            cx.election_timeout_max(),
            cx.election_timeout_max() * REQUEST_ELECTION_TIMEOUTS_MAX,
        );
        transfer.next_send_at = Some(cx.now + backoff.after_retries(transfer.attempts));
        transfer.attempts = transfer.attempts.saturating_add(1);
        send(cx, source, StateMessage::Request(self.request_number, transfer.request.clone()));
        // A database that is ahead of the log becomes usable with a snapshot that has reached its index.
        if transfer.gap == StateGap::Ahead
            && self.database_index > cx.applied
            && let Some(leader) = remote_leader
        {
            send(cx, leader, StateMessage::WantsSnapshot(self.database_index));
        }
    }

    /// Handles the response to this node's last request: keeps the chunk for the next round to store.
    pub(in crate::node) fn handle_chunk(
        &mut self,
        cx: &Context,
        from: NodeId,
        request_number: u64,
        chunk: Bytes,
    ) {
        let Some(transfer) = &mut self.transfer else { return };
        // A request is in flight if it was sent at least once, and its repetition is scheduled.
        let is_in_flight = transfer.next_send_at.is_some() && transfer.attempts > 0;
        if !is_in_flight || transfer.source != Some(from) || request_number != self.request_number {
            return;
        }
        // The source answers a repeated request with an empty chunk, so its first answer was lost, or the request has changed.
        if chunk.is_empty() {
            self.request_number += 1;
            transfer.next_send_at = Some(cx.now);
            return;
        }
        transfer.chunk = Some(StateChunk { source: from, bytes: chunk });
        transfer.next_send_at = None;
        self.next_round_at = cx.now;
    }

    /// Begins the job that reads a chunk for a member, unless one is running.
    pub(in crate::node) fn handle_request(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        request_number: u64,
        request: Bytes,
    ) {
        if !cx.is_member(from) || cx.lacks_state || self.reading_requests.contains_key(&from) {
            return;
        }
        cx.record_state_request(from);
        let is_repeated_request = self.served_requests.get(&from) == Some(&request_number);
        if is_repeated_request {
            let probe = Bytes::new();
            send(cx, from, StateMessage::Chunk(request_number, probe));
            return;
        }
        self.reading_requests.insert(from, request_number);
        let chunk_bytes =
            cx.config.limits.snapshot_part_bytes.saturating_mul(PARTS_PER_CHUNK).min(CHUNK_BYTES_MAX);
        let copy_id = cx.seed.stream("state copy", cx.now.as_nanos()).draw();
        let options = ServeOptions {
            receiver_id: from,
            target_bytes: to_usize(chunk_bytes).max(1),
            has_latest_state: has_latest_state(cx),
            copy_id,
        };
        let result_if_not_run = JobResult::ChunkRead { to: from, chunk: Bytes::new() };
        spawn_database_job(cx, result_if_not_run, move |database| {
            let chunk_result = database.serve(options, &request);
            database.check_failure()?;
            Ok(match chunk_result {
                Ok(chunk) => JobResult::ChunkRead { to: from, chunk },
                Err(error) => JobResult::DatabaseUnreadable {
                    reader: DatabaseReader::Transfer(from),
                    reason: error.message,
                },
            })
        });
    }

    /// Commits up to `index`, which a follower's copy has reached, if this leader is stalled and its own database has reached it too.
    pub(in crate::node) fn commit_if_stalled(&self, cx: &mut Context, index: LogIndex) {
        let is_in_database = !cx.lacks_state && index <= self.database_index;
        if is_in_database
            && is_leader_stalled(cx)
            && let Some(raft) = &mut cx.raft
        {
            raft.commit_previously_applied(index);
        }
    }

    /// Sends the chunk that a job has read. An empty chunk means that this node cannot supply one.
    pub(in crate::node) fn handle_chunk_read(&mut self, cx: &mut Context, to: NodeId, chunk: Bytes) {
        let Some(request_number) = self.reading_requests.remove(&to) else { return };
        if !chunk.is_empty() {
            cx.state_bytes_sent += to_u64(chunk.len());
            self.served_requests.insert(to, request_number);
            send(cx, to, StateMessage::Chunk(request_number, chunk));
        }
    }
}

/// Selects a connected voter other than the leader.
fn random_other_voter(cx: &Context) -> Option<NodeId> {
    let mut candidates = cx.links.connected_nodes();
    let voters = cx.membership()?.voters();
    candidates.retain(|node| voters.contains(node));
    candidates.retain(|node| *node != cx.config.id && Some(*node) != cx.leader());
    let random_number = cx.seed.stream("state source", cx.now.as_nanos()).draw();
    if candidates.is_empty() {
        return None;
    }
    let position = random_number % to_u64(candidates.len());
    candidates.into_iter().nth(to_usize(position))
}

/// Returns whether this node leads, and has applied all that it can know to be committed without further acknowledgments.
fn has_latest_state(cx: &Context) -> bool {
    let Some(raft) = &cx.raft else { return false };
    (raft.has_committed_in_its_term() || is_leader_stalled(cx)) && raft.indexes().commit == cx.applied
}

/// Returns whether this node has led for several election timeouts without committing an entry of its term.
fn is_leader_stalled(cx: &Context) -> bool {
    let Some(raft) = &cx.raft else { return false };
    let Some(leadership_start) = cx.leadership_start else { return false };
    let stalled_at = leadership_start.at + cx.election_timeout_max() * STALLED_AFTER_ELECTION_TIMEOUTS;
    !raft.has_committed_in_its_term() && cx.now >= stalled_at
}

fn send(cx: &mut Context, to: NodeId, message: StateMessage) {
    cx.send_to(to, PeerMessage::StateTransfer(message));
}

/// Begins a job on the database. If the work cannot run, the job reports `result_if_not_run`.
///
/// The replay of a flight recording has no database, and finds the result among its inputs.
fn spawn_database_job(
    cx: &mut Context,
    result_if_not_run: JobResult,
    work: impl FnOnce(&DatabaseHandle) -> Result<JobResult, CallError> + Send + 'static,
) {
    let Some(database) = cx.jobs.database.clone() else { return };
    let job = move || work(&database).unwrap_or_else(|error| JobResult::DatabaseFailed(error.message));
    cx.jobs.waiting_background_jobs.push_back(Work::on_state_copy(result_if_not_run, job));
}

impl Part for StateTransfer {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let next_send_at = self.transfer.as_ref().and_then(|transfer| transfer.next_send_at);
        [self.next_round_due_at(cx), next_send_at].into_iter().flatten().min()
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        self.send_request_if_due(cx);
        if self.next_round_due_at(cx).is_some_and(|due_at| due_at <= cx.now) {
            let maintenance = self.begin_round(cx);
            let result_if_not_run = JobResult::DatabaseMaintained(None);
            spawn_database_job(cx, result_if_not_run, move |database| {
                let round = database.maintain(maintenance)?;
                Ok(JobResult::DatabaseMaintained(Some(Box::new(round))))
            });
        }
    }

    /// Distrusts the database until a new round has checked it. The check of a running round is for the previous snapshot.
    fn handle_snapshot_restored(&mut self, cx: &mut Context) {
        if cx.has_database {
            cx.lacks_state = true;
            if let Some(kind) = &mut self.running_round {
                *kind = RoundKind::Maintain;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::{catch_up, elected, formed, id, leader, start};
    use crate::node::{LinkState, Output};
    use crate::raft::{BIRTH, Content, Entry, Position};

    #[test]
    fn stalled_leader_commits_a_copy_only_if_its_own_database_contains_it() {
        let at = Position { index: BIRTH.index.next(), term: BIRTH.term };
        for (head, timeouts, commit) in [
            (at.index, STALLED_AFTER_ELECTION_TIMEOUTS, at.index),
            (at.index, 0, BIRTH.index),
            (BIRTH.index, STALLED_AFTER_ELECTION_TIMEOUTS, BIRTH.index),
        ] {
            let mut durable = formed();
            durable.entries.push(Entry { at, content: Content::Command(Bytes::new()) });
            let mut node = elected(start(durable, Instant::ORIGIN));
            let later = node.core.cx.now + node.core.cx.election_timeout_max() * timeouts;
            node.core.cx.now = later;
            let transfer = StateTransfer { database_index: head, ..StateTransfer::default() };
            transfer.commit_if_stalled(&mut node.core.cx, at.index);
            assert_eq!(node.indexes().unwrap().commit, commit);
        }
    }

    #[test]
    fn leader_is_not_stalled_once_it_has_committed_in_its_term() {
        let mut node = leader();
        catch_up(&mut node);
        let later = node.core.cx.now + node.core.cx.election_timeout_max() * STALLED_AFTER_ELECTION_TIMEOUTS;
        node.core.cx.now = later;
        assert!(!is_leader_stalled(&node.core.cx));
    }

    #[test]
    fn only_members_get_pieces_of_the_state() {
        for (from, sent) in [(id(2), 5), (id(3), 0)] {
            let mut cx = leader().core.cx;
            let mut transfer = StateTransfer::default();
            transfer.handle_request(&mut cx, from, 1, Bytes::new());
            transfer.handle_chunk_read(&mut cx, from, "piece".into());
            assert_eq!(cx.state_bytes_sent, sent);
        }
    }

    #[test]
    fn node_with_a_link_to_itself_is_not_its_own_source() {
        let mut cx = start(formed(), Instant::ORIGIN).core.cx;
        for (node, source) in [(id(1), None), (id(2), Some(id(2)))] {
            assert!(cx.links.set_state(&"node2:9093".parse().unwrap(), LinkState::Up { node }));
            assert_eq!(random_other_voter(&cx), source);
        }
    }

    #[test]
    fn transfer_that_ends_before_it_has_a_source_sends_nothing() {
        let mut cx = leader().core.cx;
        let mut transfer = StateTransfer { checkpoint_index: cx.applied, ..StateTransfer::default() };
        cx.lacks_state = true;
        for gap in [Some(StateGap::Ahead), None] {
            let mut round = MaintenanceResult::default();
            round.report.gap = gap;
            transfer.begin_round(&mut cx);
            assert_eq!(transfer.end_round(&mut cx, Some(&round)), gap.is_none());
        }
        let events = [Event::FetchingState(StateGap::Ahead), Event::StateFetched { bytes: 0 }];
        assert_eq!(cx.outputs, events.map(Output::Event));
    }
}
