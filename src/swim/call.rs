//! Tracks the outstanding requests on streams, and dispatches their responses.

use super::state::{Call, Calls, Purpose};
use super::table::BUCKETS;
use super::{Answer, CallId, Output, Question, Swim, Target};
use crate::base::id::NodeId;

/// Maximum number of open requests. When it is reached, no further ones are sent.
const OPEN_CALLS_MAX: usize = 64;
/// Number of periods after which a request counts as failed, even if the driver has not reported a failure.
const CALL_TIMEOUT_PERIODS: u32 = 10;

/// Approximate number of records, IDs or accusations that fill one datagram.
const ITEMS_PER_DATAGRAM: usize = 16;

impl Calls {
    /// Returns the members whose metadata is being fetched.
    pub(super) fn metadata_fetch_owners(&self) -> impl Iterator<Item = NodeId> {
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
    /// Checks whether a join request to this member is open.
    pub(super) fn has_open_join_call(&self, id: NodeId) -> bool {
        self.calls.open.values().any(|call| call.purpose == Purpose::Join && call.to.id == Some(id))
    }

    /// Sends a request to a member. Returns whether it was sent.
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

    /// Answers a request from another member. Every request is answered immediately.
    pub(super) fn handle_question(&mut self, call_id: CallId, from: NodeId, question: Question) {
        // Only a ping may come with this member's own ID: it is how two processes detect that they share one.
        let uses_own_id = from == self.config.id && question != Question::Ping;
        let exceeds_rate_limit = !self.rate_limit.try_spend(from, rate_limit_cost(&question));
        if uses_own_id {
            self.stats.forged += 1;
        }
        if exceeds_rate_limit {
            self.stats.flooding += 1;
        }
        let answer = match question {
            _ if uses_own_id || exceeds_rate_limit => Answer::Refused,
            Question::Ping => Answer::Pong,
            Question::Metadata => self.answer_metadata_request(),
            Question::Join(card) => self.answer_join(from, &card),
            Question::Digest(buckets) => self.answer_digest(&buckets),
            Question::Exchange { wanted, cards, accused } => {
                self.answer_exchange(&wanted, cards, accused, from)
            }
        };
        self.outputs.push(Output::Answer { call: call_id, answer });
    }

    /// Processes the answer to one of this member's requests. An answer of the wrong type counts as a failure.
    pub(super) fn handle_answer(&mut self, call: CallId, from: NodeId, answer: Answer) {
        let Some(call) = self.calls.open.remove(&call) else { return };
        if call.to.id.is_some_and(|id| id != from) {
            self.stats.misdirected += 1;
            self.on_call_failed(call.purpose, call.to);
            return;
        }
        let to = Target { id: Some(from), address: call.to.address };
        match (call.purpose, answer) {
            (Purpose::Join, Answer::Welcome { cards, known }) => self.handle_welcome(to, from, cards, known),
            (Purpose::Ping { sequence }, Answer::Pong) => self.handle_pong(from, sequence),
            (Purpose::Digest, Answer::Differences { buckets, known }) => {
                self.handle_differences(to, buckets, known)
            }
            (Purpose::Exchange, Answer::Exchanged { cards, accused }) => {
                self.handle_exchanged(to, cards, accused)
            }
            (Purpose::DuplicateProcess { epoch, boot }, Answer::Pong) => self.handle_id_conflict(epoch, boot),
            (Purpose::Metadata(fetch), Answer::Metadata { version, bytes }) => {
                self.handle_metadata(fetch, version, bytes);
            }
            (purpose, _) => self.on_call_failed(purpose, call.to),
        }
    }

    pub(super) fn handle_call_failure(&mut self, call: CallId) {
        if let Some(call) = self.calls.open.remove(&call) {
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

    /// Expires requests for which the driver has reported neither an answer nor a failure.
    pub(super) fn expire_calls(&mut self) {
        let timeout = self.period().saturating_mul(CALL_TIMEOUT_PERIODS);
        while let Some((_, call)) = self.calls.open.pop_first_if(|_, call| call.sent_at + timeout <= self.now)
        {
            self.on_call_failed(call.purpose, call.to);
        }
    }
}

/// Returns the cost of a request for the rate limit: roughly the number of datagrams that it would fill.
fn rate_limit_cost(question: &Question) -> u16 {
    let item_count = match question {
        Question::Join(_) | Question::Ping | Question::Metadata => 0,
        Question::Digest(_) => BUCKETS,
        Question::Exchange { wanted, cards, accused } => wanted.len() + cards.len() + accused.len(),
    };
    u16::try_from(1 + item_count / ITEMS_PER_DATAGRAM).unwrap_or(u16::MAX)
}
