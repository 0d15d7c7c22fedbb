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

use self::lease::Lease;
use super::replies::Question;
use crate::id::{LogIndex, NodeId, RequestId, Term};
use crate::node::gate::OutboundMessage;
use crate::node::{CallId, Message, Node, Peer, Rejection};
use crate::raft::{self, Role};
use crate::state_machine::StateMachine;
use crate::time::Instant;

/// Factor of the longest election timeout for which a confirmed read waits until its index is applied.
///
/// A round waits for one such timeout: a leader without a majority notices it by then, and a lost request is better
/// retried.
const APPLY_PATIENCE_FACTOR: u32 = 4;

/// Recipient of a read index.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum Reader {
    /// A caller of this node.
    Caller(RequestId, Question),
    /// Another node.
    Node(NodeId, CallId),
}

/// Request to the majority to confirm a read index.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Round {
    number: u64,
    /// Empty if the round only renews the lease.
    readers: Vec<Reader>,
    until: Instant,
    /// Lease that this leader has when the round is confirmed.
    lease: Option<Lease>,
}

/// Reads that can be answered when an index is applied.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Confirmed {
    index: LogIndex,
    reads: Vec<(RequestId, Question)>,
    until: Instant,
}

/// Reads in progress on one node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reads {
    last_round: u64,
    queued: Vec<Reader>,
    round: Option<Round>,
    confirmed: Vec<Confirmed>,
    /// Last lease that a majority has confirmed.
    lease: Option<Lease>,
    /// Last term in which this node was asked to transfer its leadership.
    transferred_in: Option<Term>,
    /// Number of callers' reads in any of these states.
    waiting: usize,
    /// Bytes of their queries.
    waiting_bytes: usize,
}

impl Reads {
    /// Returns the number of callers' reads that wait.
    pub(in crate::node) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the bytes of their queries.
    pub(in crate::node) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Removes a caller's read from the counts, because it is answered or rejected.
    fn release_quota(&mut self, question: &Question) {
        self.waiting -= 1;
        self.waiting_bytes -= question.length();
    }

    /// Returns the time at which the next read expires.
    pub(in crate::node) fn deadline(&self) -> Option<Instant> {
        let round = self.round.as_ref().map(|round| round.until);
        self.confirmed.iter().map(|confirmed| confirmed.until).chain(round).min()
    }
}

impl<S: StateMachine> Node<S> {
    /// Queues a caller's read for the next round.
    pub(in crate::node) fn queue_read(&mut self, id: RequestId, query: Question) {
        self.requests.reads.waiting += 1;
        self.requests.reads.waiting_bytes += query.length();
        self.requests.reads.queued.push(Reader::Caller(id, query));
    }

    /// Queues another node's request for a read index, or drops it if too many wait.
    ///
    /// The other node rejects its reads when it gets no answer in time.
    pub(in crate::node) fn read_for(&mut self, from: NodeId, call: CallId) {
        if self.requests.reads.queued.len() < self.config.limits.reads_max {
            self.requests.reads.queued.push(Reader::Node(from, call));
        }
    }

    /// Begins a round with all queued reads, unless one is in progress. A leader with a lease needs no round, except to
    /// renew the lease.
    pub(in crate::node) fn begin_reads(&mut self) {
        let must_renew = self.confirm_by_lease();
        let is_needed = must_renew || !self.requests.reads.queued.is_empty();
        if self.requests.reads.round.is_some() || !is_needed {
            return;
        }
        let readers = core::mem::take(&mut self.requests.reads.queued);
        let standing = self.standing();
        let leads = standing.is_some_and(|standing| standing.role == Role::Leader);
        let leader = standing.and_then(|standing| standing.leader);
        let (Some(leader), false) = (leader, leads) else {
            if leads {
                self.raise_level_for_leases();
                let lease = self.next_lease();
                let number = self.open_round(readers, lease);
                return self.handle_raft(raft::Input::ReadIndex(number));
            }
            return self.refuse_reads(readers);
        };
        let (own, others) =
            readers.into_iter().partition::<Vec<_>, _>(|reader| matches!(reader, Reader::Caller(..)));
        self.refuse_reads(others);
        if !own.is_empty() {
            let number = self.open_round(own, None);
            let call = self.call_id(number);
            self.send_to(leader, Message::ReadIndex(call));
        }
    }

    /// Confirms all queued reads if this leader has a lease. Returns whether a round must renew the lease.
    fn confirm_by_lease(&mut self) -> bool {
        if self.requests.reads.queued.is_empty() {
            return false;
        }
        let (Some(left), Some(indexes)) = (self.lease_left(), self.indexes()) else { return false };
        let readers = core::mem::take(&mut self.requests.reads.queued);
        self.stats.reads_by_lease += u64::try_from(readers.len()).unwrap_or(u64::MAX);
        self.confirm(readers, indexes.commit);
        self.is_renewal_due(left)
    }

    fn open_round(&mut self, readers: Vec<Reader>, lease: Option<Lease>) -> u64 {
        self.stats.read_rounds += 1;
        self.requests.reads.last_round += 1;
        let number = self.requests.reads.last_round;
        let until = self.now + self.config.timing.election_timeout.end;
        self.requests.reads.round = Some(Round { number, readers, until, lease });
        number
    }

    /// Handles the leader's answer to a follower.
    pub(in crate::node) fn read_answered(&mut self, from: NodeId, call: CallId, index: Option<LogIndex>) {
        let leader = self.standing().and_then(|standing| standing.leader);
        if call != self.call_id(call.number) || leader != Some(from) {
            return;
        }
        match index {
            Some(index) => self.confirm_reads(call.number, index),
            None => self.lose_reads(call.number),
        }
    }

    /// Handles the confirmation of a round: its reads can be answered when `index` is applied.
    pub(in crate::node) fn confirm_reads(&mut self, number: u64, index: LogIndex) {
        let Some(round) = self.requests.reads.round.take_if(|round| round.number == number) else { return };
        self.requests.reads.lease = round.lease.or(self.requests.reads.lease);
        self.confirm(round.readers, index);
        self.begin_reads();
    }

    /// Answers other nodes with the index, and own callers as soon as this node has applied it.
    fn confirm(&mut self, readers: Vec<Reader>, index: LogIndex) {
        let mut reads = Vec::new();
        for reader in readers {
            match reader {
                Reader::Caller(id, query) => reads.push((id, query)),
                Reader::Node(node, call) => {
                    self.raft.iter_mut().for_each(raft::Raft::hasten_announcement);
                    self.send_to(node, Message::ReadIndexAt { call, index: Some(index) });
                }
            }
        }
        if !reads.is_empty() {
            let until = self.now + self.config.timing.election_timeout.end * APPLY_PATIENCE_FACTOR;
            self.requests.reads.confirmed.push(Confirmed { index, reads, until });
        }
        self.serve_reads();
    }

    /// Rejects the reads of a round that will not be confirmed.
    pub(in crate::node) fn lose_reads(&mut self, number: u64) {
        if let Some(round) = self.requests.reads.round.take_if(|round| round.number == number) {
            self.refuse_reads(round.readers);
            self.begin_reads();
        }
    }

    /// Passes on the reads whose index is applied, to be answered.
    pub(in crate::node) fn serve_reads(&mut self) {
        if self.requests.reads.confirmed.is_empty() {
            return;
        }
        let applied = self.applied;
        let ready: Vec<Confirmed> =
            self.requests.reads.confirmed.extract_if(.., |confirmed| confirmed.index <= applied).collect();
        for (id, query) in ready.into_iter().flat_map(|confirmed| confirmed.reads) {
            self.requests.reads.release_quota(&query);
            self.stats.reads += 1;
            self.answer_soon(id, query);
        }
    }

    /// Rejects the reads that have waited too long.
    pub(in crate::node) fn expire_reads(&mut self) {
        let now = self.now;
        if let Some(round) = self.requests.reads.round.take_if(|round| round.until <= now) {
            self.refuse_reads(round.readers);
        }
        let late: Vec<Confirmed> =
            self.requests.reads.confirmed.extract_if(.., |confirmed| confirmed.until <= now).collect();
        for (id, query) in late.into_iter().flat_map(|confirmed| confirmed.reads) {
            self.refuse_reads(vec![Reader::Caller(id, query)]);
        }
    }

    /// Rejects the reads of the current round if `node` is the leader. A message to it was lost, perhaps the one for
    /// this round.
    pub(in crate::node) fn lose_reads_at(&mut self, node: NodeId) {
        let leader = self.standing().and_then(|standing| standing.leader);
        if leader == Some(node)
            && let Some(round) = self.requests.reads.round.take()
        {
            self.refuse_reads(round.readers);
        }
    }

    /// Rejects all unconfirmed reads, because no leader can confirm them any more.
    pub(in crate::node) fn give_up_reads(&mut self) {
        let round = self.requests.reads.round.take().map(|round| round.readers).unwrap_or_default();
        let queued = core::mem::take(&mut self.requests.reads.queued);
        self.refuse_reads(round.into_iter().chain(queued).collect());
    }

    /// Rejects all reads when the node halts. It will not apply the index of those that are confirmed.
    pub(in crate::node) fn abandon_reads(&mut self) {
        self.give_up_reads();
        let confirmed = core::mem::take(&mut self.requests.reads.confirmed);
        let reads = confirmed.into_iter().flat_map(|confirmed| confirmed.reads);
        self.refuse_reads(reads.map(|(id, query)| Reader::Caller(id, query)).collect());
    }

    fn refuse_reads(&mut self, readers: Vec<Reader>) {
        for reader in readers {
            match reader {
                Reader::Caller(id, query) => {
                    self.requests.reads.release_quota(&query);
                    self.refuse_request(id, Rejection::Unconfirmed);
                }
                Reader::Node(node, call) => self.send_to(node, Message::ReadIndexAt { call, index: None }),
            }
        }
    }

    /// Returns the ID of a request from this process to another node.
    pub(in crate::node) fn call_id(&self, number: u64) -> CallId {
        CallId { node: self.config.id, boot: self.boot, number }
    }

    /// Sends a message that depends on no write.
    pub(in crate::node) fn send_to(&mut self, node: NodeId, message: Message) {
        self.send_when_durable(OutboundMessage { to: Peer::Node(node), message }, None);
    }
}
