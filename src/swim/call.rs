//! Tracks the open calls to other members, and dispatches questions and answers.
//!
//! A *call* is an RPC on a stream: its request is a [`Question`], and its response is an [`Answer`]. A *card* in either is
//! the record of a member, with its metadata if that is small. The *accused* are members that the sender considers dead and
//! the receiver live. A member's *epoch* extends SWIM's incarnation number across restarts.

use super::state::{Call, Calls, Purpose};
use super::table::BUCKET_COUNT;
use super::{Answer, CallId, Output, Question, Swim, Target};
use crate::base::id::NodeId;

/// Maximum number of open calls. When it is reached, no further ones are started.
const OPEN_CALLS_MAX: usize = 64;
/// Number of protocol periods after which a call counts as failed, even if the driver has not reported a failure.
const CALL_TIMEOUT_PERIODS: u32 = 10;

/// Approximate number of cards, IDs or bucket hashes that fill one datagram.
const ITEMS_PER_DATAGRAM: usize = 16;

impl Calls {
    /// Returns the members whose metadata is being fetched.
    pub(super) fn members_with_open_fetch(&self) -> impl Iterator<Item = NodeId> {
        self.open.values().filter_map(|call| match call.purpose {
            Purpose::Metadata(fetch) => Some(fetch.owner),
            Purpose::Join
            | Purpose::Ping { .. }
            | Purpose::Digest
            | Purpose::Exchange
            | Purpose::DuplicateProcess { .. } => None,
        })
    }
}

impl Swim {
    /// Returns whether a join call to the member `id` is open.
    pub(super) fn has_open_join_call(&self, id: NodeId) -> bool {
        self.calls.open.values().any(|call| call.purpose == Purpose::Join && call.to.id == Some(id))
    }

    /// Sends a question to a member. Returns `false`, and sends nothing, if too many calls are open.
    pub(super) fn start_call(&mut self, to: Target, purpose: Purpose, question: Question) -> bool {
        if self.calls.open.len() >= OPEN_CALLS_MAX {
            return false;
        }
        let call_id = CallId(self.calls.next_id);
        self.calls.next_id += 1;
        self.calls.open.insert(call_id, Call { to, purpose, sent_at: self.now });
        self.outputs.push(Output::Ask { call: call_id, to, question });
        true
    }

    /// Answers a question from another member immediately.
    pub(super) fn handle_question(&mut self, call_id: CallId, from: NodeId, question: Question) {
        // Only a ping may come with this member's own ID: it is how two processes detect that they share an ID.
        let is_impersonation = from == self.config.id && question != Question::Ping;
        let exceeds_rate_limit = !self.rate_limit.charge(from, rate_limit_cost(&question));
        if is_impersonation {
            self.stats.forged += 1;
        }
        if exceeds_rate_limit {
            self.stats.flooding += 1;
        }
        let answer = if is_impersonation || exceeds_rate_limit {
            Answer::Refused
        } else {
            self.answer_to(from, question)
        };
        self.outputs.push(Output::Answer { call: call_id, answer });
    }

    fn answer_to(&mut self, from: NodeId, question: Question) -> Answer {
        match question {
            Question::Ping => Answer::Pong,
            Question::Metadata => self.answer_metadata_request(),
            Question::Join(card) => self.answer_join(from, &card),
            Question::Digest(bucket_hashes) => self.answer_digest(&bucket_hashes),
            Question::Exchange { wanted, cards, accused } => {
                self.answer_exchange(&wanted, cards, accused, from)
            }
        }
    }

    /// Processes the answer to one of this member's calls. A refusal, or an answer of the wrong type, fails the call.
    pub(super) fn handle_answer(&mut self, call_id: CallId, from: NodeId, answer: Answer) {
        let Some(call) = self.calls.open.remove(&call_id) else { return };
        // A call to a seed may have only an address, and then any member may answer it.
        if call.to.id.is_some_and(|expected_id| expected_id != from) {
            self.stats.misdirected += 1;
            self.on_call_failed(call.purpose, call.to);
            return;
        }
        let responder = Target { id: Some(from), address: call.to.address };
        match (call.purpose, answer) {
            (Purpose::Join, Answer::Welcome { cards, known: previous_epoch_and_boot }) => {
                self.handle_welcome(responder, from, cards, previous_epoch_and_boot)
            }
            (Purpose::Ping { sequence }, Answer::Pong) => self.handle_pong(from, sequence),
            (Purpose::Digest, Answer::Differences { buckets, known: remote_entries }) => {
                self.handle_differences(responder, buckets, remote_entries)
            }
            (Purpose::Exchange, Answer::Exchanged { cards, accused }) => {
                self.handle_exchange_answer(responder, cards, accused)
            }
            // Another process with this member's ID has answered the ping.
            (Purpose::DuplicateProcess { epoch, boot }, Answer::Pong) => self.handle_id_conflict(epoch, boot),
            (Purpose::Metadata(fetch), Answer::Metadata { version, bytes }) => {
                self.handle_metadata_answer(fetch, version, bytes);
            }
            (purpose, _) => self.on_call_failed(purpose, call.to),
        }
    }

    /// Processes the driver's report that a call got no answer.
    pub(super) fn handle_call_failure(&mut self, call_id: CallId) {
        if let Some(call) = self.calls.open.remove(&call_id) {
            self.on_call_failed(call.purpose, call.to);
        }
    }

    fn on_call_failed(&mut self, purpose: Purpose, to: Target) {
        match purpose {
            Purpose::Digest | Purpose::Exchange => self.on_sync_failed(to),
            Purpose::Metadata(fetch) => self.schedule_metadata_fetch(fetch.owner),
            Purpose::Join | Purpose::Ping { .. } | Purpose::DuplicateProcess { .. } => {}
        }
    }

    /// Expires the calls for which the driver has reported neither an answer nor a failure.
    pub(super) fn expire_calls(&mut self) {
        let timeout = self.protocol_period().saturating_mul(CALL_TIMEOUT_PERIODS);
        // Call IDs increase, so the first open call is the oldest.
        while let Some((_, call)) = self.calls.open.pop_first_if(|_, call| call.sent_at + timeout <= self.now)
        {
            self.on_call_failed(call.purpose, call.to);
        }
    }
}

/// Returns the cost of a question for the rate limit: roughly the number of datagrams that it would fill.
fn rate_limit_cost(question: &Question) -> u16 {
    let item_count = match question {
        Question::Join(_) | Question::Ping | Question::Metadata => 0,
        Question::Digest(_) => BUCKET_COUNT,
        Question::Exchange { wanted, cards, accused } => wanted.len() + cards.len() + accused.len(),
    };
    // Even a question without items fills one datagram.
    let datagram_count = 1 + item_count / ITEMS_PER_DATAGRAM;
    u16::try_from(datagram_count).unwrap_or(u16::MAX)
}
