//! Linearizable reads on any node, by the read index of Raft.
//!
//! The leader confirms an index with a majority. A node answers when it has applied the log up to there.
//!
//! ```text
//!  leader:    queries ─┐
//!  follower:  queries ─► ReadIndex ─► leader ─┴─► one round ─► index ─► applied? ─► answers
//! ```
//!
//! One round is in progress at a time. Reads that arrive meanwhile share the next one, so a thousand readers cost one
//! request to the majority. A follower asks its leader for the index, and answers from its own state (Raft thesis
//! §6.4). A read changes nothing, so a read that fails for any reason is rejected and may be
//! retried.
//!
//! A leader with a [`lease`] confirms reads without a round.

mod lease;

use serde::{Deserialize, Serialize};

use self::lease::{Lease, is_renewal_due, next_lease};
use super::replies::ReadRequest;
use crate::base::id::{LogIndex, NodeId, RequestId};
use crate::base::primitives::to_u64;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::{CallId, Rejection};
use crate::raft::Role;

/// Time for which a confirmed read waits until its index is applied, in multiples of the longest election timeout.
const APPLY_WAIT_ELECTION_TIMEOUTS: u32 = 4;

/// Recipient of a read index.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum Reader {
    /// A *caller*: a client or the application, which has sent a read to this node.
    Caller(RequestId, ReadRequest),
    /// A follower that has asked this leader for a read index.
    Node(NodeId, CallId),
}

/// One attempt to confirm a read index: a leader asks the majority, and a follower asks the leader.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Round {
    number: u64,
    /// Empty if the round only renews the lease.
    readers: Vec<Reader>,
    expires_at: Instant,
    /// Lease that this leader has when the round is confirmed.
    lease: Option<Lease>,
}

/// Reads that can be answered when an index is applied.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct ConfirmedReads {
    index: LogIndex,
    reads: Vec<(RequestId, ReadRequest)>,
    expires_at: Instant,
}

/// Reads in progress on one node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reads {
    last_round_number: u64,
    /// Readers that wait for the next round.
    queued_readers: Vec<Reader>,
    /// The round in progress.
    round: Option<Round>,
    confirmed_reads: Vec<ConfirmedReads>,
    /// Last lease that a majority has confirmed.
    lease: Option<Lease>,
    /// Number of the reads of this node's callers that are queued, in the round, or confirmed.
    waiting: usize,
    /// Total size of the queries of those reads.
    waiting_bytes: usize,
}

impl Reads {
    /// Returns the number of callers' reads that wait.
    pub(in crate::node) fn waiting_count(&self) -> usize {
        self.waiting
    }

    /// Returns the bytes of the queries that wait.
    pub(in crate::node) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Removes a caller's read from the counts, because it is answered or rejected.
    fn remove_from_counts(&mut self, request: &ReadRequest) {
        self.waiting -= 1;
        self.waiting_bytes -= request.query_bytes();
    }

    /// Queues a caller's read for the next round.
    pub(in crate::node) fn queue(&mut self, id: RequestId, request: ReadRequest) {
        self.waiting += 1;
        self.waiting_bytes += request.query_bytes();
        self.queued_readers.push(Reader::Caller(id, request));
    }

    /// Queues a caller's request until this node has applied an index.
    pub(in crate::node) fn await_index(&mut self, cx: &mut Context, id: RequestId, index: LogIndex) {
        // The request has no query, so `waiting_bytes` is unchanged.
        self.waiting += 1;
        self.deliver_read_index(cx, vec![Reader::Caller(id, ReadRequest::Applied)], index);
    }

    /// Queues another node's request for a read index, or drops it if too many wait.
    ///
    /// The other node rejects its reads when it gets no answer in time.
    pub(in crate::node) fn queue_for_peer(&mut self, cx: &Context, from: NodeId, call: CallId) {
        if self.queued_readers.len() < cx.config.limits.reads_max {
            self.queued_readers.push(Reader::Node(from, call));
        }
    }

    /// Begins a round with all queued reads, unless one is in progress. A leader with a lease needs no round, except to
    /// renew the lease.
    ///
    /// On a leader, returns the number of the new round, which must be passed to Raft. A follower sends its request itself.
    pub(in crate::node) fn begin_round(&mut self, cx: &mut Context) -> Option<u64> {
        let used_lease = self.confirm_by_lease(cx);
        let must_renew_lease =
            used_lease.is_some_and(|lease| is_renewal_due(cx, lease.expires_at.saturating_since(cx.now)));
        let is_round_needed = must_renew_lease || !self.queued_readers.is_empty();
        if self.round.is_some() || !is_round_needed {
            return None;
        }
        let readers = core::mem::take(&mut self.queued_readers);
        if cx.is_leader() {
            return Some(self.create_round(cx, readers, next_lease(cx)));
        }
        let leader = cx.leader();
        // A follower forwards only the reads of its own callers, and only if it knows a leader.
        let is_forwarded = |reader: &Reader| leader.is_some() && matches!(reader, Reader::Caller(..));
        let (forwarded_readers, rejected_readers) = readers.into_iter().partition::<Vec<_>, _>(is_forwarded);
        self.reject_reads(cx, rejected_readers);
        if let Some(leader) = leader
            && !forwarded_readers.is_empty()
        {
            let no_lease = None;
            let round_number = self.create_round(cx, forwarded_readers, no_lease);
            cx.send_to(leader, PeerMessage::ReadIndex(cx.call_id(round_number)));
        }
        None
    }

    /// Ends a round. Its reads are answered once `read_index` is applied, or rejected if that is `None`.
    ///
    /// Returns `false`, and does nothing, if the round is no longer in progress.
    pub(in crate::node) fn end_round(
        &mut self,
        cx: &mut Context,
        round_number: u64,
        read_index: Option<LogIndex>,
    ) -> bool {
        let Some(round) = self.round.take_if(|round| round.number == round_number) else { return false };
        if let Some(read_index) = read_index {
            if round.lease.is_some() {
                self.lease = round.lease;
            }
            self.deliver_read_index(cx, round.readers, read_index);
        } else {
            self.reject_reads(cx, round.readers);
        }
        true
    }

    /// Confirms all queued reads if this leader has a lease. Returns the lease if a read was confirmed with it.
    fn confirm_by_lease(&mut self, cx: &mut Context) -> Option<Lease> {
        if self.queued_readers.is_empty() {
            return None;
        }
        let lease = self.lease_at(cx, cx.now)?;
        let commit_index = cx.indexes()?.commit;
        let readers = core::mem::take(&mut self.queued_readers);
        cx.stats.reads_by_lease += to_u64(readers.len());
        self.deliver_read_index(cx, readers, commit_index);
        Some(lease)
    }

    /// Makes a new round the one in progress, and returns its number.
    fn create_round(&mut self, cx: &mut Context, readers: Vec<Reader>, lease: Option<Lease>) -> u64 {
        cx.stats.read_rounds += 1;
        self.last_round_number += 1;
        let round_number = self.last_round_number;
        // A leader without a majority notices that within one election timeout, and a lost request is better retried.
        let expires_at = cx.now + cx.election_timeout_max();
        self.round = Some(Round { number: round_number, readers, expires_at, lease });
        round_number
    }

    /// Sends a confirmed read index to the followers among `readers`. This node's callers wait until it has applied the index.
    fn deliver_read_index(&mut self, cx: &mut Context, readers: Vec<Reader>, index: LogIndex) {
        let mut reads = Vec::new();
        for reader in readers {
            match reader {
                Reader::Caller(id, request) => reads.push((id, request)),
                Reader::Node(node, call) => {
                    // The follower can apply the index only when it learns that the index is committed.
                    if let Some(raft) = &mut cx.raft {
                        raft.announce_commit_now();
                    }
                    cx.send_to(node, PeerMessage::ReadIndexAt { call, index: Some(index) });
                }
            }
        }
        if !reads.is_empty() {
            let expires_at = cx.now + cx.election_timeout_max() * APPLY_WAIT_ELECTION_TIMEOUTS;
            self.confirmed_reads.push(ConfirmedReads { index, reads, expires_at });
        }
        self.queue_ready_replies(cx);
    }

    /// Moves the reads whose index is applied to the reply queue.
    pub(in crate::node) fn queue_ready_replies(&mut self, cx: &mut Context) {
        if self.confirmed_reads.is_empty() {
            return;
        }
        let applied = cx.applied;
        let ready_reads: Vec<ConfirmedReads> =
            self.confirmed_reads.extract_if(.., |confirmed| confirmed.index <= applied).collect();
        for (id, request) in ready_reads.into_iter().flat_map(|confirmed| confirmed.reads) {
            self.remove_from_counts(&request);
            cx.stats.reads += 1;
            cx.replies.push(id, request);
        }
    }

    fn reject_reads(&mut self, cx: &mut Context, readers: Vec<Reader>) {
        for reader in readers {
            match reader {
                Reader::Caller(id, request) => {
                    self.remove_from_counts(&request);
                    cx.reject_request(id, Rejection::Unconfirmed);
                }
                Reader::Node(node, call) => cx.send_to(node, PeerMessage::ReadIndexAt { call, index: None }),
            }
        }
    }

    /// Returns the lease by which this node may answer reads without a majority at `now`.
    pub(in crate::node) fn lease_at(&self, cx: &Context, now: Instant) -> Option<Lease> {
        let lease = self.lease?;
        let soft_state = cx.soft_state()?;
        let leads_in_lease_term = soft_state.role == Role::Leader && soft_state.term == lease.term;
        let has_begun_transfer = cx.leadership_transfer_term == Some(lease.term);
        let is_valid = leads_in_lease_term && now < lease.expires_at && !has_begun_transfer;
        is_valid.then_some(lease)
    }
}

impl Part for Reads {
    /// Returns the time at which the next read expires.
    fn deadline(&self, _: &Context) -> Option<Instant> {
        let round_expires_at = self.round.as_ref().map(|round| round.expires_at);
        self.confirmed_reads.iter().map(|confirmed| confirmed.expires_at).chain(round_expires_at).min()
    }

    /// Rejects the reads that have waited too long.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let now = cx.now;
        if let Some(round) = self.round.take_if(|round| round.expires_at <= now) {
            self.reject_reads(cx, round.readers);
        }
        let expired_reads: Vec<ConfirmedReads> =
            self.confirmed_reads.extract_if(.., |confirmed| confirmed.expires_at <= now).collect();
        for (id, request) in expired_reads.into_iter().flat_map(|confirmed| confirmed.reads) {
            self.reject_reads(cx, vec![Reader::Caller(id, request)]);
        }
    }

    /// Rejects all unconfirmed reads, because no leader can confirm them any more.
    fn handle_not_leading(&mut self, cx: &mut Context) {
        let round_readers = self.round.take().map(|round| round.readers).unwrap_or_default();
        let queued_readers = core::mem::take(&mut self.queued_readers);
        self.reject_reads(cx, round_readers.into_iter().chain(queued_readers).collect());
    }

    /// Ends the lease. The round in progress does not renew it.
    fn handle_membership_change(&mut self, _: &mut Context) {
        self.lease = None;
        if let Some(round) = &mut self.round {
            round.lease = None;
        }
    }

    /// Rejects the reads of the current round if `node` is the leader, because the round's request to it may be lost.
    fn handle_unreachable(&mut self, cx: &mut Context, node: NodeId) {
        if cx.leader() == Some(node)
            && let Some(round) = self.round.take()
        {
            self.reject_reads(cx, round.readers);
        }
    }

    /// Rejects the confirmed reads, whose index the node will not apply.
    fn handle_halt(&mut self, cx: &mut Context) {
        let confirmed_reads = core::mem::take(&mut self.confirmed_reads);
        let reads = confirmed_reads.into_iter().flat_map(|confirmed| confirmed.reads);
        self.reject_reads(cx, reads.map(|(id, request)| Reader::Caller(id, request)).collect());
    }
}
