//! The client's side of the [exchanges](crate::partition::replicas::exchange) with one node, in one direction.
//!
//! A *question* is a request for one partition, identified by its *tag*. An *exchange* is one request to the node, which carries
//! any number of questions. Its reply may answer any question of the same *session*, and the node keeps the state of a session in
//! a *mailbox*. A *poll* is an exchange without questions, which only fetches answers.
//!
//! A channel [queues](crate::base::fair) the questions of all partitions, and sends them as its [window](crate::base::flow) allows.
//! For producers, the window counts the bytes of batches in the exchanges in flight. For consumers, it counts the bytes of
//! records that the replies to those exchanges may contain.
//!
//! A question is sent once, and is then *open*. It ends with its answer, or when the session is lost, but never by a timeout.
//!
//! # Flow control
//!
//! The producers and consumers of one `PartitionManager` share their requests: each carries up to 512 partitions of one
//! node. Idle consumers hold one request for each node, however many partitions they read, and do not count toward the
//! limit on requests of other callers.
//!
//! | Mechanism | Rule |
//! |---|---|
//! | window | A client has as many bytes in flight to or from a node as were acknowledged in the last round trip plus 350 ms, from 256 KiB to 8 MiB. For followers and snapshots, that period is a second. No timer repeats data that may still arrive. |
//! | shares | The partitions that wait for a window get equal shares of its bytes. A partition that is at most 16 KiB beyond its share goes first: its next batch waits for about one window and two batches, whatever the backlog of the others. A large batch is read that early only by a consumer that had reached the end of the log. When many partitions begin at once, their first batches leave in the order of their sizes, and a member reads their backlogs in turn. |
//! | backoff | A partition that refuses a request is asked again after 30 ms, and then ever less often, up to once a second. A new leader or a recovered ISR ends the backoff. Batches above 1 KiB stay in the client until the leader has said that it accepts them. |

mod payload;

use core::time::Duration;
use std::collections::VecDeque;

pub(crate) use self::payload::Payload;
use super::call::Failure;
use crate::base::fair::{FairQueue, QueueKey};
use crate::base::flow::{CHUNKS_PER_WINDOW, Window};
use crate::base::id::{ClusterId, PartitionId};
use crate::base::primitives::{saturating_u32, saturating_u64, to_usize};
use crate::base::rng::Stream;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::protocol::request::Direction;
use crate::node::{Rejection, Reply, Request};
use crate::partition::replicas::exchange::{
    Addressed, Exchange, Exchanged, MailboxId, charged_bytes_of, questions_max,
};

/// Time for which a node holds an exchange while it has no answers.
const LONG_POLL_WAIT: Duration = Duration::from_secs(5);
/// Time for which a node holds an exchange with batches. It is short, so that the reply frees the window even if a partition
/// cannot commit.
const WRITE_WAIT: Duration = Duration::from_millis(100);
/// Delay of the next poll after a failure.
const POLL_BACKOFF: Duration = Duration::from_millis(30);
/// Maximum number of exchanges of a producer in flight.
const WRITE_EXCHANGES_MAX: usize = 64;

/// Number of exchanges that a consumer may have in flight, however small its window is.
const READ_EXCHANGES_MIN: usize = 2;
/// Maximum window of a consumer on a link without latency. A larger one would only take the node's memory.
const READ_WINDOW_BASE_BYTES: usize = 2 * 1024 * 1024;

/// Bytes that are added to [`READ_WINDOW_BASE_BYTES`] for each millisecond of the round trip.
const READ_WINDOW_BYTES_PER_ROUND_TRIP_MS: usize = 64 * 1024;

/// The outcome of a question: the ID of the cluster, if it has answered, and the result that a standalone request would have had.
pub(crate) type Outcome = (Option<ClusterId>, Result<Reply, Failure>);

/// The questions for one node, either of producers or of consumers, and the exchanges that carry them.
#[derive(Debug)]
pub(crate) struct Channel {
    /// `Write` for producers, and `Read` for consumers.
    direction: Direction,
    /// Random ID of the current session with the node. It is replaced whenever answers may have been lost.
    session_id: u64,
    session_rng: Stream,
    /// The mailbox that the next reply must name. Another one means that the node has lost the session. `None` accepts any.
    expected_mailbox: Option<MailboxId>,
    /// Last value of the counter from which both the tags of questions and the numbers of exchanges are taken.
    last_issued_number: u64,
    /// Questions that are not sent yet.
    queued_questions: FairQueue<PartitionId, QueuedQuestion>,
    /// Position of each unsent question in `queued_questions`, by its tag.
    queue_keys_by_tag: SortedMap<u64, QueueKey>,
    /// Questions that were sent and have no answer, by their tags.
    open_questions: SortedMap<u64, OpenQuestion>,
    /// Number of [urgent](OpenQuestion::is_urgent) questions in `open_questions`.
    urgent_question_count: usize,
    /// Sum of the bytes that the queued and open questions ask to read at once, as opposed to waiting for new records.
    backlog_bytes: usize,
    /// Exchanges without a reply, by their numbers. They include those of earlier sessions.
    exchanges_in_flight: SortedMap<u64, ExchangeInFlight>,
    window: Window,
    /// Bytes of records in the longest recent reply, as an estimate for the next. The last reply alone could be short, and would
    /// then admit so many polls that new questions would not fit into the window.
    longest_recent_reply_bytes: usize,
    /// Whether the last reply had as many bytes of records as its exchange allowed. The node then has more records, even if no
    /// question is urgent.
    was_last_reply_full: bool,
    /// End of the backoff after a failed exchange.
    poll_backoff_until: Instant,
    /// Outcomes that the caller has not taken yet, each with the tag of its question.
    outcomes: VecDeque<(u64, Outcome)>,
}

#[derive(Debug)]
struct QueuedQuestion {
    tag: u64,
    /// The question, with its partition and the expected leader epoch.
    addressed: Addressed,
    /// The records of a batch, which are encoded into the question when it is sent.
    payload: Option<Payload>,
}

impl QueuedQuestion {
    fn payload_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, Payload::bytes)
    }
}

#[derive(Debug)]
struct OpenQuestion {
    /// Number of the exchange that carried the question.
    exchange_number: u64,
    /// Whether its answer is due soon, so that it is worth a poll of its own.
    is_urgent: bool,
    /// Its share of [`Channel::backlog_bytes`].
    backlog_bytes: usize,
}

/// An exchange that was sent, and has no reply yet.
#[derive(Debug)]
struct ExchangeInFlight {
    session_id: u64,
    /// Bytes of the batches that it carries.
    payload_bytes: usize,
    /// Bytes of records that the reply may contain.
    reply_bytes_max: usize,
    /// `false` for a poll, which only fetches answers.
    has_questions: bool,
    sent_at: Instant,
}

impl Channel {
    pub(crate) fn new(direction: Direction, mut session_rng: Stream) -> Channel {
        Channel {
            direction,
            session_id: session_rng.draw(),
            session_rng,
            expected_mailbox: None,
            last_issued_number: 0,
            queued_questions: FairQueue::default(),
            queue_keys_by_tag: SortedMap::new(),
            open_questions: SortedMap::new(),
            urgent_question_count: 0,
            backlog_bytes: 0,
            exchanges_in_flight: SortedMap::new(),
            window: Window::default(),
            longest_recent_reply_bytes: 0,
            was_last_reply_full: false,
            poll_backoff_until: Instant::ORIGIN,
            outcomes: VecDeque::new(),
        }
    }

    /// Queues a question, and returns its tag. A question that appends a batch gets its records from `payload`.
    pub(crate) fn submit(&mut self, addressed: Addressed, payload: Option<Payload>) -> u64 {
        self.last_issued_number += 1;
        let tag = self.last_issued_number;
        self.backlog_bytes += addressed.question.backlog_bytes();
        let question = QueuedQuestion { tag, addressed, payload };
        let queue_key =
            self.queued_questions.push(question.addressed.partition, question.payload_bytes(), question);
        self.queue_keys_by_tag.insert(tag, queue_key);
        tag
    }

    /// Returns whether a question waits to be sent.
    pub(crate) fn has_queued_questions(&self) -> bool {
        !self.queued_questions.is_empty()
    }

    /// Returns the records of a batch, if it is not sent yet.
    pub(crate) fn unsent_payload(&mut self, tag: u64) -> Option<&mut Payload> {
        let queue_key = *self.queue_keys_by_tag.get(&tag)?;
        self.queued_questions.get_mut(queue_key)?.payload.as_mut()
    }

    /// Drops a question, so that it gets no outcome. Returns whether it certainly was not sent.
    pub(crate) fn withdraw(&mut self, tag: u64) -> bool {
        self.close_question(tag);
        let Some(queue_key) = self.queue_keys_by_tag.remove(&tag) else { return false };
        let Some(unsent_question) = self.queued_questions.remove(queue_key) else { return false };
        self.backlog_bytes -= unsent_question.addressed.question.backlog_bytes();
        true
    }

    /// Fails the questions that are not sent yet, because the node cannot be reached.
    pub(crate) fn fail_queued(&mut self, failure: &Failure) {
        while let Some(tag) = self.queue_keys_by_tag.keys().next().copied() {
            self.withdraw(tag);
            self.fail_question(tag, Err(failure.clone()));
        }
    }

    /// Reports a rejection (which is a [`Reply`]) or a failure as the outcome of a question.
    fn fail_question(&mut self, tag: u64, rejection_or_failure: Result<Reply, Failure>) {
        let cluster_id = None;
        let outcome = (cluster_id, rejection_or_failure);
        self.outcomes.push_back((tag, outcome));
    }

    /// Removes an open question, and returns whether there was one.
    fn close_question(&mut self, tag: u64) -> bool {
        let Some(question) = self.open_questions.remove(&tag) else { return false };
        if question.is_urgent {
            self.urgent_question_count -= 1;
        }
        self.backlog_bytes -= question.backlog_bytes;
        true
    }

    /// Returns the size of the window in bytes.
    pub(crate) fn window_bytes(&self) -> usize {
        match self.direction {
            Direction::Write => self.window.limit_bytes(),
            Direction::Read => {
                let round_trip_ms = to_usize(saturating_u64(self.window.round_trip().as_millis()));
                let read_window_bytes_max = READ_WINDOW_BYTES_PER_ROUND_TRIP_MS
                    .saturating_mul(round_trip_ms)
                    .saturating_add(READ_WINDOW_BASE_BYTES);
                self.window.limit_bytes().min(read_window_bytes_max)
            }
        }
    }

    /// Returns whether the consumers have asked for less than two windows of records, which is too few to keep the link busy.
    pub(crate) fn can_read_ahead(&self) -> bool {
        self.backlog_bytes < 2 * self.window_bytes()
    }

    /// Returns the next exchange that is to be sent, with its number.
    pub(crate) fn next_exchange(&mut self, now: Instant) -> Option<(u64, Request)> {
        let window_bytes = self.window_bytes();
        // A *chunk* is the part of the window that one exchange may carry, or receive in its reply.
        let chunk_bytes = window_bytes.div_ceil(CHUNKS_PER_WINDOW);
        let mut exchange_count_in_flight = 0;
        let mut bytes_in_flight = 0;
        for exchange in
            self.exchanges_in_flight.values().filter(|exchange| exchange.session_id == self.session_id)
        {
            exchange_count_in_flight += 1;
            bytes_in_flight += exchange.payload_bytes;
        }
        let fits_into_window = match self.direction {
            Direction::Write => {
                exchange_count_in_flight < WRITE_EXCHANGES_MAX && bytes_in_flight < window_bytes
            }
            Direction::Read => {
                let expected_reply_bytes = chunk_bytes.max(self.longest_recent_reply_bytes);
                let replies_per_window = window_bytes / expected_reply_bytes;
                exchange_count_in_flight < replies_per_window.max(READ_EXCHANGES_MIN)
            }
        };
        // Open questions need at least one exchange in flight, whose reply can carry their answers. Consumers keep one for each
        // answer that they expect soon.
        let wanted_poll_count = match self.direction {
            Direction::Write => 1,
            Direction::Read if self.was_last_reply_full => self.open_questions.len(),
            Direction::Read => self.urgent_question_count.max(1),
        };
        let is_poll_due = !self.open_questions.is_empty()
            && exchange_count_in_flight < wanted_poll_count
            && self.poll_backoff_until <= now;
        let has_work = !self.queued_questions.is_empty() || is_poll_due;
        if !fits_into_window || !has_work {
            return None;
        }
        Some(self.begin_exchange(now, chunk_bytes))
    }

    /// Takes queued questions up to `chunk_bytes`, or a single larger one, and returns their exchange with its number.
    fn begin_exchange(&mut self, now: Instant, chunk_bytes: usize) -> (u64, Request) {
        self.last_issued_number += 1;
        let exchange_number = self.last_issued_number;
        let mut questions = Vec::new();
        let mut payload_bytes = 0;
        while questions.len() < questions_max() {
            // The first batch is taken even if it is larger than a chunk.
            let has_taken_records = payload_bytes > 0;
            let fits = |question: &QueuedQuestion| {
                !has_taken_records || payload_bytes + question.payload_bytes() <= chunk_bytes
            };
            let Some(next_question) = self.queued_questions.pop_if(fits) else { break };
            payload_bytes += next_question.payload_bytes();
            let QueuedQuestion { tag, mut addressed, payload } = next_question;
            if let Some(payload) = payload {
                payload.encode_into(&mut addressed.question);
            }
            let is_urgent = addressed.question.is_urgent();
            let backlog_bytes = addressed.question.backlog_bytes();
            if is_urgent {
                self.urgent_question_count += 1;
            }
            self.queue_keys_by_tag.remove(&tag);
            self.open_questions.insert(tag, OpenQuestion { exchange_number, is_urgent, backlog_bytes });
            questions.push((tag, addressed));
        }
        let has_batch = questions.iter().any(|(_, addressed)| addressed.question.as_produce().is_some());
        let session = self.session_id;
        let has_questions = !questions.is_empty();
        self.exchanges_in_flight.insert(
            exchange_number,
            ExchangeInFlight {
                session_id: session,
                payload_bytes,
                reply_bytes_max: chunk_bytes,
                has_questions,
                sent_at: now,
            },
        );
        let wait = if has_batch { WRITE_WAIT } else { LONG_POLL_WAIT };
        let exchange = Exchange { session, bytes: saturating_u32(chunk_bytes), wait, questions };
        (exchange_number, Request::from_exchange(self.direction, &exchange))
    }

    /// Handles the reply to an exchange, or its failure.
    pub(crate) fn handle_exchange_result(
        &mut self,
        now: Instant,
        exchange_number: u64,
        result: Result<Reply, Failure>,
    ) {
        let Some(exchange) = self.exchanges_in_flight.remove(&exchange_number) else { return };
        if exchange.session_id != self.session_id {
            return;
        }
        let rejection_or_failure = match result {
            Ok(reply) if let Some(exchange_reply) = reply.exchanged() => {
                return self.handle_answers(now, &exchange, exchange_reply);
            }
            Ok(rejected @ Reply::Rejected(_)) => Ok(rejected),
            Ok(Reply::Unknown) => Err(Failure::Lost("the node had no memory for the response".to_owned())),
            // The cluster was restored to a lower feature level, and the client's metadata does not show that yet.
            Ok(_) => Err(Failure::NotSent("the node runs an earlier release".to_owned())),
            Err(failure) => Err(failure),
        };
        self.poll_backoff_until = now + POLL_BACKOFF;
        let is_busy = rejection_or_failure == Ok(Reply::Rejected(Rejection::Busy));
        let may_have_lost_answers = matches!(rejection_or_failure, Err(Failure::Lost(_)));
        // A failed poll has no questions of its own to fail. So it ends the session, which fails all open questions, unless the
        // node is only busy.
        let keeps_session = is_busy || (exchange.has_questions && !may_have_lost_answers);
        let failed_tags: Vec<u64> = self
            .open_questions
            .iter()
            .filter(|(_, question)| question.exchange_number == exchange_number)
            .map(|(tag, _)| *tag)
            .collect();
        for tag in failed_tags {
            self.close_question(tag);
            self.fail_question(tag, rejection_or_failure.clone());
        }
        if !keeps_session {
            self.reset_session(match rejection_or_failure {
                Err(Failure::Lost(reason) | Failure::NotSent(reason) | Failure::Refused(reason)) => reason,
                Ok(Reply::Rejected(rejection)) => rejection.to_string(),
                Ok(_) | Err(Failure::TooLarge(_)) => "the exchange has failed".to_owned(),
            });
        }
    }

    fn handle_answers(&mut self, now: Instant, exchange: &ExchangeInFlight, reply: Exchanged) {
        let Exchanged { cluster, mailbox, answers } = reply;
        self.window.record_round_trip(now.saturating_since(exchange.sent_at));
        let reply_bytes: usize = answers.iter().map(|(_, answer)| charged_bytes_of(answer)).sum();
        self.window.acknowledge(now, exchange.payload_bytes + reply_bytes);
        if reply_bytes > 0 {
            // The maximum decays by a sixteenth with each reply that has records.
            let decayed_max = self.longest_recent_reply_bytes - self.longest_recent_reply_bytes / 16;
            self.longest_recent_reply_bytes = reply_bytes.max(decayed_max);
        }
        self.was_last_reply_full = reply_bytes >= exchange.reply_bytes_max;
        for (tag, answer) in answers {
            let was_open = self.close_question(tag);
            if was_open {
                // `Told` is the reply that a standalone request for this partition would have had.
                let outcome = (Some(cluster), Ok(Reply::Told(answer)));
                self.outcomes.push_back((tag, outcome));
            }
        }
        let expected_mailbox = *self.expected_mailbox.get_or_insert(mailbox);
        if mailbox != expected_mailbox {
            self.reset_session("the node has restarted, or has dropped an idle session".to_owned());
        }
        // The node may drop an idle mailbox. With nothing outstanding no answer is lost, so any mailbox is accepted next time.
        if self.open_questions.is_empty() && self.exchanges_in_flight.is_empty() {
            self.expected_mailbox = None;
        }
    }

    /// Fails all open questions, whose answers may be lost, and begins a new session.
    fn reset_session(&mut self, reason: String) {
        while let Some(tag) = self.open_questions.keys().next().copied() {
            self.close_question(tag);
            self.fail_question(tag, Err(Failure::Lost(reason.clone())));
        }
        self.session_id = self.session_rng.draw();
        self.expected_mailbox = None;
    }

    /// Takes the next outcome of a question, with its tag.
    pub(crate) fn pop_outcome(&mut self) -> Option<(u64, Outcome)> {
        self.outcomes.pop_front()
    }

    /// Returns the end of the backoff if it delays a poll. Call [`next_exchange`](Self::next_exchange) again at that time.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let is_poll_delayed = now < self.poll_backoff_until && !self.open_questions.is_empty();
        is_poll_delayed.then_some(self.poll_backoff_until)
    }
}

#[cfg(test)]
mod tests;
