//! The node's side of [exchanges](super::exchange): collects the answers of each session, and replies with them.
//!
//! An *exchange* is a client's long poll, which carries *questions*: requests for single partitions. A *session* is a random
//! ID that the client chooses, and its *mailbox* holds the answers until an exchange takes them. The *grant* of an exchange is
//! the number of bytes of records that its reply may carry. An exchange that waits in a mailbox is a *poll*.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::due::Due as _;
use super::exchange::{Addressed, Exchange, MailboxId, charged_bytes_of, questions_max};
use super::io::{Answer, PartitionRequestError};
use crate::base::fair::FairQueue;
use crate::base::id::{NodeEpoch, PartitionId, RequestId};
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::base::{effort, flow};

/// Maximum time for which an exchange waits.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Time without an exchange after which a mailbox is dropped.
const MAILBOX_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of unanswered questions plus unsent answers of a session. Beyond it, exchanges with questions are rejected.
const PENDING_QUESTIONS_MAX: usize = 65_536;
/// Bit that is set in the request IDs of questions, so that they cannot collide with the IDs that the node's driver assigns.
const QUESTION_ID_BIT: u64 = 1 << 63;
/// Maximum grant of an exchange in bytes: one chunk of the largest flow control window.
const GRANT_BYTES_MAX: usize = flow::WINDOW_BYTES_MAX / flow::CHUNKS_PER_WINDOW;
/// Maximum number of polls that a mailbox keeps for answers that are not ready yet: enough for two flow control windows.
const SPARE_POLLS_MAX: usize = 2 * flow::CHUNKS_PER_WINDOW;
/// Simulated CPU cost of building one reply, in units of [`effort`].
const REPLY_EFFORT: u64 = 10;

/// An answer, with the tag and the partition of its question.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct TaggedAnswer {
    pub(super) tag: u64,
    pub(super) partition: PartitionId,
    pub(super) answer: Result<Answer, PartitionRequestError>,
}

/// The mailboxes of all sessions.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Mailboxes {
    /// Mailboxes by the ID of their session.
    by_session: SortedMap<u64, Mailbox>,
    /// Questions without an answer.
    questions: SortedMap<RequestId, QuestionOrigin>,
    /// The highest number that was given to a mailbox or a question. They share this counter.
    last_number: u64,
    /// The [deadline](Mailbox::deadline) of each mailbox, with its session.
    timers: BTreeSet<(Instant, u64)>,
    /// Sessions that may have a queued read to start, or a reply to send.
    changed_sessions: BTreeSet<u64>,
    /// Replies that the node has yet to send.
    replies: VecDeque<ExchangeReply>,
}

/// The reply to an exchange, before it is sent.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct ExchangeReply {
    pub(super) request_id: RequestId,
    pub(super) mailbox: MailboxId,
    pub(super) answers: Vec<TaggedAnswer>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Mailbox {
    id: MailboxId,
    /// Exchanges that wait for answers, the oldest first.
    polls: VecDeque<LongPoll>,
    /// Answers that wait for a reply.
    ready_answers: VecDeque<TaggedAnswer>,
    /// Bytes of records in `ready_answers`.
    ready_bytes: usize,
    /// Bytes of the disk reads in progress.
    reserved_bytes: usize,
    /// Reads that wait for a grant, each as its partition and its question's ID. The partitions get equal shares of the granted bytes.
    queued_reads: FairQueue<PartitionId, (PartitionId, RequestId)>,
    /// Number of questions without an answer.
    unanswered_count: usize,
    /// Number of unanswered questions that are [urgent](super::exchange::Question::is_urgent): their answers are due soon.
    urgent_count: usize,
    /// Grant of the most recent exchange. It also limits the size of a read that was queued.
    last_grant_bytes: usize,
    /// Time at which the next poll times out. Without any poll, the time at which the mailbox is dropped.
    deadline: Instant,
}

/// An exchange that waits for answers: a long poll.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LongPoll {
    request_id: RequestId,
    /// Bytes of records that its reply may carry.
    granted_bytes: usize,
    deadline: Instant,
    /// Number of produce requests in this exchange that have no answer yet. The poll waits for them, so that they share one reply.
    pending_batch_count: usize,
}

/// The session and the exchange from which a question came, which determine where its answer goes.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct QuestionOrigin {
    session: u64,
    /// Number of the session's mailbox when the question arrived. A later mailbox of the session does not get the answer.
    mailbox_number: u64,
    /// The client's ID for the question, which its answer repeats.
    tag: u64,
    partition: PartitionId,
    /// Estimated size of the answer, for which `queued_reads` has charged the partition. It is 0 if the read was never queued.
    expected_bytes: usize,
    is_urgent: bool,
    /// Request ID of the exchange that carried the question. It is set only for a produce request.
    exchange_id: Option<RequestId>,
}

impl Mailbox {
    /// Returns the part of its ID that is unique within this process.
    fn number(&self) -> u64 {
        let (_node_epoch, number) = self.id;
        number
    }

    /// Returns whether the grants of the polls have room for more records.
    fn has_unused_grant(&self) -> bool {
        let granted_bytes: usize = self.polls.iter().map(|poll| poll.granted_bytes).sum();
        self.ready_bytes + self.reserved_bytes < granted_bytes
    }

    /// Returns whether the oldest poll gets its reply now.
    fn is_reply_due(&self, oldest_poll: &LongPoll, now: Instant) -> bool {
        let is_full =
            self.ready_bytes >= oldest_poll.granted_bytes || self.ready_answers.len() >= questions_max();
        let expects_more_answers =
            oldest_poll.pending_batch_count > 0 || self.reserved_bytes > 0 || !self.queued_reads.is_empty();
        let is_complete = !self.ready_answers.is_empty() && !expects_more_answers;
        let is_surplus = self.polls.len() > self.needed_poll_count();
        let has_any_poll_timed_out = || self.polls.iter().any(|poll| poll.deadline <= now);
        is_full || is_complete || is_surplus || has_any_poll_timed_out()
    }

    /// Returns how many polls the mailbox keeps: one for each answer that is ready or due soon.
    fn needed_poll_count(&self) -> usize {
        // During a disk read, every question counts as due soon.
        let is_reading_disk = self.reserved_bytes > 0;
        let due_soon_count = if is_reading_disk { self.unanswered_count } else { self.urgent_count };
        // Even if no answer is due soon, one poll must wait for the unanswered questions.
        let spare_polls_min = if self.unanswered_count > 0 { 1 } else { 0 };
        self.ready_answers.len() + due_soon_count.clamp(spare_polls_min, SPARE_POLLS_MAX)
    }

    /// Builds the reply to a poll from as many ready answers as its grant allows.
    fn take_reply(&mut self, poll: &LongPoll) -> ExchangeReply {
        let mut answers = Vec::new();
        let mut reply_bytes = 0;
        while reply_bytes < poll.granted_bytes
            && answers.len() < questions_max()
            && let Some(tagged_answer) = self.ready_answers.pop_front()
        {
            reply_bytes += charged_bytes_of(&tagged_answer.answer);
            answers.push(tagged_answer);
        }
        self.ready_bytes -= reply_bytes;
        ExchangeReply { request_id: poll.request_id, mailbox: self.id, answers }
    }
}

impl Mailboxes {
    /// Adds an exchange to its mailbox, or returns `false` if a limit forbids it. On success, the caller registers its questions.
    ///
    /// There are at most `sessions_max` mailboxes, or twice as many if the new session is a producer's.
    pub(super) fn try_admit(
        &mut self,
        now: Instant,
        node_epoch: Option<NodeEpoch>,
        sessions_max: usize,
        request_id: RequestId,
        exchange: &Exchange,
    ) -> bool {
        let question_count = exchange.questions.len();
        let has_capacity = match self.by_session.get(&exchange.session) {
            Some(mailbox) => {
                let pending_count = mailbox.unanswered_count + mailbox.ready_answers.len();
                question_count == 0 || pending_count + question_count <= PENDING_QUESTIONS_MAX
            }
            None => {
                // Producers have a higher limit, so that consumers cannot lock them out.
                let is_producer =
                    exchange.questions.iter().any(|(_tag, addressed)| addressed.question.is_from_producer());
                self.try_make_room(if is_producer { sessions_max.saturating_mul(2) } else { sessions_max })
            }
        };
        if !has_capacity || question_count > questions_max() {
            return false;
        }
        self.last_number += 1;
        let new_mailbox = || Mailbox { id: (node_epoch, self.last_number), ..Mailbox::default() };
        // A grant of 0 would let the reply carry no answer at all.
        let granted_bytes = to_usize(exchange.bytes).clamp(1, GRANT_BYTES_MAX);
        let poll = LongPoll {
            request_id,
            granted_bytes,
            deadline: now + exchange.wait.min(WAIT_MAX),
            pending_batch_count: 0,
        };
        let mailbox = self.by_session.entry(exchange.session).or_insert_with(new_mailbox);
        mailbox.last_grant_bytes = granted_bytes;
        mailbox.polls.push_back(poll);
        self.changed_sessions.insert(exchange.session);
        true
    }

    /// Returns whether there is room for another mailbox. At the limit of `sessions_max`, it tries to evict an idle one.
    fn try_make_room(&mut self, sessions_max: usize) -> bool {
        if self.by_session.len() < sessions_max {
            return true;
        }
        // An idle mailbox has the latest deadline, because it lives longer than an exchange waits.
        let Some((_deadline, session)) = self.timers.last() else { return false };
        let is_idle = |mailbox: &Mailbox| {
            mailbox.polls.is_empty() && mailbox.ready_answers.is_empty() && mailbox.unanswered_count == 0
        };
        if !self.by_session.get(session).is_some_and(is_idle) {
            return false;
        }
        self.by_session.remove(session);
        self.timers.pop_last();
        true
    }

    /// Registers a question of an admitted exchange, and returns the ID under which it is to be answered.
    pub(super) fn register_question(&mut self, session: u64, tag: u64, addressed: &Addressed) -> RequestId {
        let Addressed { partition, question, .. } = addressed;
        let mailbox = self.by_session.get_mut(&session).expect("its exchange was admitted");
        let is_urgent = question.is_urgent();
        mailbox.unanswered_count += 1;
        if is_urgent {
            mailbox.urgent_count += 1;
        }
        let mut exchange_id = None;
        // The question's exchange was just admitted, so it is the newest poll.
        if question.as_produce().is_some()
            && let Some(poll) = mailbox.polls.back_mut()
        {
            poll.pending_batch_count += 1;
            exchange_id = Some(poll.request_id);
        }
        self.last_number += 1;
        let request_id = RequestId::new(QUESTION_ID_BIT | self.last_number);
        let origin = QuestionOrigin {
            session,
            mailbox_number: mailbox.number(),
            tag,
            partition: *partition,
            expected_bytes: 0,
            is_urgent,
            exchange_id,
        };
        self.questions.insert(request_id, origin);
        request_id
    }

    /// Returns the origin of a request, if it is a question of an exchange.
    pub(super) fn exchange_origin(&self, request_id: RequestId) -> Option<QuestionOrigin> {
        self.questions.get(&request_id).copied()
    }

    /// Returns the mailbox of a question, unless it was dropped, and marks it as changed.
    fn touch_mailbox(&mut self, origin: QuestionOrigin) -> Option<&mut Mailbox> {
        let mailbox = self.by_session.get_mut(&origin.session)?;
        if mailbox.number() != origin.mailbox_number {
            return None;
        }
        self.changed_sessions.insert(origin.session);
        Some(mailbox)
    }

    /// Puts an answer into its mailbox, or discards it if the mailbox was dropped.
    ///
    /// If the request is not part of an exchange, returns the answer for the caller to send.
    pub(super) fn deliver(
        &mut self,
        request_id: RequestId,
        answer: Result<Answer, PartitionRequestError>,
    ) -> Option<Result<Answer, PartitionRequestError>> {
        let Some(origin) = self.questions.remove(&request_id) else { return Some(answer) };
        // If the mailbox was dropped, `?` discards the answer.
        let mailbox = self.touch_mailbox(origin)?;
        mailbox.unanswered_count -= 1;
        if origin.is_urgent {
            mailbox.urgent_count -= 1;
        }
        // The exchange of a produce request waits for this answer, unless it has had its reply already.
        for poll in mailbox.polls.iter_mut().filter(|poll| Some(poll.request_id) == origin.exchange_id) {
            poll.pending_batch_count -= 1;
        }
        let actual_bytes = charged_bytes_of(&answer);
        // Correct the partition's share of the fair queue by the difference between the estimated and the actual size.
        let difference = actual_bytes.abs_diff(origin.expected_bytes);
        if actual_bytes > origin.expected_bytes {
            mailbox.queued_reads.charge(origin.partition, difference);
        } else {
            mailbox.queued_reads.refund(origin.partition, difference);
        }
        mailbox.ready_bytes += actual_bytes;
        mailbox.ready_answers.push_back(TaggedAnswer {
            tag: origin.tag,
            partition: origin.partition,
            answer,
        });
        None
    }

    /// Returns whether a request is a question whose mailbox was dropped.
    pub(super) fn is_mailbox_dropped(&self, request_id: RequestId) -> bool {
        let Some(origin) = self.exchange_origin(request_id) else { return false };
        let Some(mailbox) = self.by_session.get(&origin.session) else { return true };
        // The session may have got a new mailbox since.
        mailbox.number() != origin.mailbox_number
    }

    /// Queues a read of about `read_bytes` if its session has no unused grant, or other reads wait. Returns whether it was queued.
    ///
    /// `has_backlog` says that the consumer is reading a backlog of this partition.
    pub(super) fn queue_if_blocked(
        &mut self,
        request_id: RequestId,
        read_bytes: usize,
        has_backlog: bool,
    ) -> bool {
        let Some(origin) = self.exchange_origin(request_id) else { return false };
        let Some(mailbox) = self.touch_mailbox(origin) else { return false };
        if mailbox.has_unused_grant() && mailbox.queued_reads.is_empty() {
            return false;
        }
        let expected_bytes = read_bytes.min(mailbox.last_grant_bytes);
        // In the fair queue, a *quiet* partition, which has had little traffic, overtakes the others. One with a backlog must not.
        let may_be_quiet = !has_backlog;
        let queued_read = (origin.partition, request_id);
        mailbox.queued_reads.push_with_hint(origin.partition, expected_bytes, queued_read, may_be_quiet);
        self.questions.insert(request_id, QuestionOrigin { expected_bytes, ..origin });
        true
    }

    /// Returns the maximum size of a read that has waited in the queue. Without a mailbox there is no limit.
    pub(super) fn queued_read_bytes_max(&self, request_id: RequestId) -> usize {
        let mailbox =
            self.exchange_origin(request_id).and_then(|origin| self.by_session.get(&origin.session));
        mailbox.map_or(usize::MAX, |mailbox| mailbox.last_grant_bytes)
    }

    /// Counts the bytes of a disk read against the grant of its session.
    pub(super) fn reserve(&mut self, origin: QuestionOrigin, bytes: usize) {
        if let Some(mailbox) = self.touch_mailbox(origin) {
            mailbox.reserved_bytes += bytes;
        }
    }

    /// Undoes [`reserve`](Self::reserve).
    pub(super) fn release(&mut self, origin: QuestionOrigin, bytes: usize) {
        if let Some(mailbox) = self.touch_mailbox(origin) {
            mailbox.reserved_bytes -= bytes;
        }
    }

    /// Processes the changed sessions until one has a queued read that fits its grant, and returns that read.
    ///
    /// For a session without such a read, it builds the replies that are due and updates the timer.
    pub(super) fn process_until_granted_read(&mut self, now: Instant) -> Option<(PartitionId, RequestId)> {
        while let Some(session) = self.changed_sessions.first().copied() {
            if let Some(mailbox) = self.by_session.get_mut(&session) {
                if mailbox.has_unused_grant()
                    && mailbox.ready_answers.len() < questions_max()
                    && let Some(queued_read) = mailbox.queued_reads.pop()
                {
                    return Some(queued_read);
                }
                if let Some(poll) = mailbox.polls.front().copied()
                    && mailbox.is_reply_due(&poll, now)
                {
                    effort::spend(REPLY_EFFORT);
                    mailbox.polls.pop_front();
                    self.replies.push_back(mailbox.take_reply(&poll));
                    // Check the same session again, because its next poll may be due, too.
                    continue;
                }
                let next_poll_deadline = mailbox.polls.iter().map(|poll| poll.deadline).min();
                self.timers.remove(&(mailbox.deadline, session));
                mailbox.deadline = next_poll_deadline.unwrap_or(now + MAILBOX_LIFETIME);
                self.timers.insert((mailbox.deadline, session));
            }
            self.changed_sessions.remove(&session);
        }
        None
    }

    /// Returns whether [`process_until_granted_read`](Self::process_until_granted_read) has work.
    pub(super) fn has_unprocessed_changes(&self) -> bool {
        !self.changed_sessions.is_empty()
    }

    /// Fires the timers that are due: drops a mailbox without polls, and marks any other as changed, so that it replies.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, session)) = self.timers.pop_first_if_due(now) {
            if self.by_session.get(&session).is_some_and(|mailbox| mailbox.polls.is_empty()) {
                self.by_session.remove(&session);
            } else {
                self.changed_sessions.insert(session);
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    /// Drops all mailboxes at shutdown, after replying to their polls with the answers that are ready.
    pub(super) fn shut_down(&mut self) {
        for mut mailbox in core::mem::take(&mut self.by_session).into_values() {
            while let Some(poll) = mailbox.polls.pop_front() {
                self.replies.push_back(mailbox.take_reply(&poll));
            }
        }
        self.timers.clear();
    }

    /// Takes the next reply.
    pub(super) fn pop_reply(&mut self) -> Option<ExchangeReply> {
        self.replies.pop_front()
    }

    /// Returns the number of questions without an answer.
    pub(super) fn unanswered_count(&self) -> usize {
        self.questions.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, Offset, TopicId};
    use crate::partition::replicas::exchange::Question;
    use crate::partition::replicas::io::{Consume, PartitionRequest};

    const NOW: Instant = Instant::ORIGIN;

    fn question() -> Addressed {
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        Addressed {
            partition,
            epoch: LeaderEpoch::new(1),
            question: Question::Plain(PartitionRequest::Offsets),
        }
    }

    /// Returns whether a node with room for one session admits an exchange with this many questions.
    fn admits(mailboxes: &mut Mailboxes, session: u64, count: usize) -> bool {
        let exchange =
            Exchange { session, bytes: 1, wait: WAIT_MAX, questions: vec![(0, question()); count] };
        mailboxes.try_admit(NOW, None, 1, RequestId::new(1), &exchange)
    }

    #[test]
    fn questions_are_limited_per_exchange_and_per_session() {
        let mut mailboxes = Mailboxes::default();
        assert!(!admits(&mut mailboxes, 7, questions_max() + 1));
        assert!(admits(&mut mailboxes, 7, questions_max()));
        for _ in 0..PENDING_QUESTIONS_MAX {
            mailboxes.register_question(7, 0, &question());
        }
        assert!(!admits(&mut mailboxes, 7, 1));
        assert!(admits(&mut mailboxes, 7, 0), "the client can still collect its answers");
    }

    #[test]
    fn mailbox_with_an_exchange_or_an_answer_is_not_evicted() {
        let mut mailboxes = Mailboxes::default();
        assert!(admits(&mut mailboxes, 7, 1));
        let request_id = mailboxes.register_question(7, 0, &question());
        assert_eq!(mailboxes.process_until_granted_read(NOW), None);
        assert!(!admits(&mut mailboxes, 8, 0));
        mailboxes.handle_timeout(NOW + WAIT_MAX);
        assert_eq!(mailboxes.process_until_granted_read(NOW + WAIT_MAX), None);
        assert_eq!(mailboxes.deliver(request_id, Err(PartitionRequestError::Busy)), None);
        assert!(!admits(&mut mailboxes, 8, 0));
    }

    #[test]
    fn surplus_exchanges_wait_only_while_the_disk_reads_for_their_session() {
        let mut mailboxes = Mailboxes::default();
        let now = Instant::ORIGIN;
        let exchange = Exchange { session: 7, bytes: 1000, wait: WAIT_MAX, questions: Vec::new() };
        assert!((1..=3).all(|request_id| mailboxes.try_admit(
            now,
            None,
            1,
            RequestId::new(request_id),
            &exchange
        )));
        let consume = Consume { from: Offset::default(), bytes: 1000, wait: WAIT_MAX, from_anybody: false };
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let epoch = LeaderEpoch::new(1);
        let question =
            Addressed { partition, epoch, question: Question::Plain(PartitionRequest::Consume(consume)) };
        let [first, ..] = [1, 2, 3].map(|tag| mailboxes.register_question(7, tag, &question));
        let origin = mailboxes.exchange_origin(first).unwrap();
        mailboxes.reserve(origin, 1000);
        assert_eq!((mailboxes.process_until_granted_read(now), mailboxes.replies.len()), (None, 0));
        mailboxes.release(origin, 1000);
        assert_eq!((mailboxes.process_until_granted_read(now), mailboxes.replies.len()), (None, 2));
    }

    #[test]
    fn disk_read_for_a_dropped_mailbox_does_not_affect_its_successor() {
        let mut mailboxes = Mailboxes::default();
        assert!(admits(&mut mailboxes, 7, 1));
        let request_id = mailboxes.register_question(7, 0, &question());
        let origin = mailboxes.exchange_origin(request_id).unwrap();
        mailboxes.reserve(origin, 1000);
        mailboxes.shut_down();
        assert_eq!(
            (mailboxes.process_until_granted_read(NOW), mailboxes.has_unprocessed_changes()),
            (None, false)
        );
        assert!(admits(&mut mailboxes, 7, 0));
        for change in [Mailboxes::release, Mailboxes::reserve] {
            change(&mut mailboxes, origin, 1000);
            assert_eq!(mailboxes.by_session[&7].reserved_bytes, 0);
        }
    }
}
