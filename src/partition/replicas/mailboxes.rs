//! The node's side of [exchanges](super::exchange): collects the answers of each session, and replies with them.
//!
//! An *exchange* is a client's long poll, which carries *questions*: requests for single partitions. A *session* is a random
//! ID that the client chooses, and its *mailbox* holds the answers until an exchange takes them. The *grant* of an exchange is
//! the number of bytes of records that its reply may carry.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::due::Due as _;
use super::exchange::{Addressed, Exchange, MailboxId, bytes_of, questions_max};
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
/// Bit that sets the IDs of questions apart from those of a driver's requests.
const QUESTION_ID_BIT: u64 = 1 << 63;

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
    by_session: SortedMap<u64, Mailbox>,
    /// Questions without an answer.
    questions: SortedMap<RequestId, QuestionOrigin>,
    /// Counter from which new mailboxes and questions take their numbers.
    last_number: u64,
    /// The [deadline](Mailbox::deadline) of each mailbox, with its session.
    timers: BTreeSet<(Instant, u64)>,
    /// Sessions that may have a read to admit, or a reply to send.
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
    /// Reads whose records wait for a grant.
    queued_reads: FairQueue<PartitionId, (PartitionId, RequestId)>,
    /// Number of questions without an answer.
    unanswered_count: usize,
    /// Number of the [urgent](super::exchange::Question::is_urgent) ones among them.
    urgent_count: usize,
    /// Bytes that the last exchange has granted. A read that has waited for its turn gets no more.
    last_grant_bytes: usize,
    /// Time at which its first exchange times out, or at which it is dropped if it has none.
    deadline: Instant,
}

/// An exchange that waits for answers: a long poll.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LongPoll {
    request_id: RequestId,
    /// Bytes of records that its reply may carry.
    granted_bytes: usize,
    deadline: Instant,
    /// Number of the produce requests that it has carried, and that have no answer yet. Their answers share one reply.
    pending_batch_count: usize,
}

/// The origin of a question.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct QuestionOrigin {
    session: u64,
    /// Number of the session's mailbox when the question arrived. A later mailbox of the session does not get the answer.
    mailbox_number: u64,
    /// The client's ID for the question, which its answer repeats.
    tag: u64,
    partition: PartitionId,
    /// Estimated size of the answer, with which it was put into `queued_reads`. It is 0 if it was never queued.
    expected_bytes: usize,
    is_urgent: bool,
    /// The exchange that has carried it, if it is a produce request.
    exchange_id: Option<RequestId>,
}

impl Mailbox {
    /// Returns the part of its ID that is unique within this process.
    fn number(&self) -> u64 {
        let (_, number) = self.id;
        number
    }

    /// Returns whether the exchanges that wait have room for more records.
    fn has_unused_grant(&self) -> bool {
        self.ready_bytes + self.reserved_bytes < self.polls.iter().map(|poll| poll.granted_bytes).sum()
    }

    /// Returns whether the oldest exchange gets its reply now.
    fn is_reply_due(&self, poll: &LongPoll, now: Instant) -> bool {
        let is_full = self.ready_bytes >= poll.granted_bytes || self.ready_answers.len() >= questions_max();
        let expects_more_answers =
            poll.pending_batch_count > 0 || self.reserved_bytes > 0 || !self.queued_reads.is_empty();
        let is_complete = !self.ready_answers.is_empty() && !expects_more_answers;
        // The mailbox keeps one exchange for each answer that is ready or due soon, and at least one while any question is
        // unanswered. It replies to the surplus ones at once. During a disk read, every question counts as due soon.
        let due_soon_count = if self.reserved_bytes > 0 { self.unanswered_count } else { self.urgent_count };
        let polls_min = self.unanswered_count.min(1);
        let polls_max = 2 * flow::CHUNKS_PER_WINDOW;
        let needed_poll_count = due_soon_count.clamp(polls_min, polls_max) + self.ready_answers.len();
        let is_surplus = self.polls.len() > needed_poll_count;
        let has_timed_out = || self.polls.iter().any(|poll| poll.deadline <= now);
        is_full || is_complete || is_surplus || has_timed_out()
    }

    /// Builds the reply to an exchange from as many ready answers as it has granted bytes for.
    fn take_reply(&mut self, poll: &LongPoll) -> ExchangeReply {
        let mut answers = Vec::new();
        let mut reply_bytes = 0;
        while reply_bytes < poll.granted_bytes
            && answers.len() < questions_max()
            && let Some(tagged_answer) = self.ready_answers.pop_front()
        {
            reply_bytes += bytes_of(&tagged_answer.answer);
            answers.push(tagged_answer);
        }
        self.ready_bytes -= reply_bytes;
        ExchangeReply { request_id: poll.request_id, mailbox: self.id, answers }
    }
}

impl Mailboxes {
    /// Queues an exchange, or returns `false` if a limit forbids it. The caller then registers its questions.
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
                question_count == 0
                    || mailbox.unanswered_count + mailbox.ready_answers.len() + question_count
                        <= PENDING_QUESTIONS_MAX
            }
            // Producers have a higher limit, so that consumers cannot lock them out.
            None if exchange.questions.iter().any(|(_, addressed)| addressed.question.is_of_producer()) => {
                self.try_make_room(sessions_max.saturating_mul(2))
            }
            None => self.try_make_room(sessions_max),
        };
        if !has_capacity || question_count > questions_max() {
            return false;
        }
        self.last_number += 1;
        let new_mailbox = || Mailbox { id: (node_epoch, self.last_number), ..Mailbox::default() };
        let granted_bytes = to_usize(exchange.bytes).clamp(1, flow::BYTES_MAX / flow::CHUNKS_PER_WINDOW);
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

    /// Drops an empty mailbox if there are `sessions_max`. Returns whether there is room for another one.
    fn try_make_room(&mut self, sessions_max: usize) -> bool {
        if self.by_session.len() < sessions_max {
            return true;
        }
        // An idle mailbox has the latest deadline, because it lives longer than an exchange waits.
        let Some((_, session)) = self.timers.last() else { return false };
        let is_empty = |mailbox: &Mailbox| {
            mailbox.polls.is_empty() && mailbox.ready_answers.is_empty() && mailbox.unanswered_count == 0
        };
        if !self.by_session.get(session).is_some_and(is_empty) {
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
        if question.produce().is_some()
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
    pub(super) fn origin(&self, request_id: RequestId) -> Option<QuestionOrigin> {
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

    /// Puts an answer into its mailbox. Hands the answer back if the request is not part of an exchange.
    pub(super) fn deliver(
        &mut self,
        request_id: RequestId,
        answer: Result<Answer, PartitionRequestError>,
    ) -> Option<Result<Answer, PartitionRequestError>> {
        let Some(origin) = self.questions.remove(&request_id) else { return Some(answer) };
        let mailbox = self.touch_mailbox(origin)?;
        mailbox.unanswered_count -= 1;
        if origin.is_urgent {
            mailbox.urgent_count -= 1;
        }
        for poll in mailbox.polls.iter_mut().filter(|poll| Some(poll.request_id) == origin.exchange_id) {
            poll.pending_batch_count -= 1;
        }
        let actual_bytes = bytes_of(&answer);
        // Correct the partition's share of the fair queue by the difference between the estimated and the actual size.
        mailbox.queued_reads.charge(origin.partition, actual_bytes.saturating_sub(origin.expected_bytes));
        mailbox.queued_reads.refund(origin.partition, origin.expected_bytes.saturating_sub(actual_bytes));
        mailbox.ready_bytes += actual_bytes;
        mailbox.ready_answers.push_back(TaggedAnswer {
            tag: origin.tag,
            partition: origin.partition,
            answer,
        });
        None
    }

    /// Returns whether a question's mailbox was dropped.
    pub(super) fn is_mailbox_dropped(&self, request_id: RequestId) -> bool {
        let is_dropped = |origin: QuestionOrigin| {
            self.by_session
                .get(&origin.session)
                .is_none_or(|mailbox| mailbox.number() != origin.mailbox_number)
        };
        self.origin(request_id).is_some_and(is_dropped)
    }

    /// Queues a read of about `read_bytes` if its session has no unused grant, or other reads wait. Returns whether it was queued.
    pub(super) fn queue_if_blocked(
        &mut self,
        request_id: RequestId,
        read_bytes: usize,
        has_backlog: bool,
    ) -> bool {
        let Some(origin) = self.origin(request_id) else { return false };
        let Some(mailbox) = self.touch_mailbox(origin) else { return false };
        if mailbox.has_unused_grant() && mailbox.queued_reads.is_empty() {
            return false;
        }
        let expected_bytes = read_bytes.min(mailbox.last_grant_bytes);
        let may_be_quiet = !has_backlog;
        let queued_read = (origin.partition, request_id);
        mailbox.queued_reads.push_as(origin.partition, expected_bytes, queued_read, may_be_quiet);
        self.questions.insert(request_id, QuestionOrigin { expected_bytes, ..origin });
        true
    }

    /// Returns the maximum size of a read that has waited in the queue. Without a mailbox there is no limit.
    pub(super) fn queued_read_bytes_max(&self, request_id: RequestId) -> usize {
        let mailbox = self.origin(request_id).and_then(|origin| self.by_session.get(&origin.session));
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

    /// Returns the next queued read that has a grant. On the way, it builds the replies that are due and renews the timers.
    pub(super) fn next_granted_read(&mut self, now: Instant) -> Option<(PartitionId, RequestId)> {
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
                    effort::spend(10);
                    mailbox.polls.pop_front();
                    self.replies.push_back(mailbox.take_reply(&poll));
                    continue;
                }
                let deadline =
                    mailbox.polls.iter().map(|poll| poll.deadline).min().unwrap_or(now + MAILBOX_LIFETIME);
                self.timers.remove(&(mailbox.deadline, session));
                mailbox.deadline = deadline;
                self.timers.insert((deadline, session));
            }
            self.changed_sessions.remove(&session);
        }
        None
    }

    /// Returns whether [`next_granted_read`](Self::next_granted_read) has work.
    pub(super) fn has_changed_sessions(&self) -> bool {
        !self.changed_sessions.is_empty()
    }

    /// Ends the exchanges that have waited long enough, and drops the mailboxes without any.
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

    /// Replies to all exchanges with the answers that are ready.
    pub(super) fn abandon(&mut self) {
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
        assert_eq!(mailboxes.next_granted_read(NOW), None);
        assert!(!admits(&mut mailboxes, 8, 0));
        mailboxes.handle_timeout(NOW + WAIT_MAX);
        assert_eq!(mailboxes.next_granted_read(NOW + WAIT_MAX), None);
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
        let origin = mailboxes.origin(first).unwrap();
        mailboxes.reserve(origin, 1000);
        assert_eq!((mailboxes.next_granted_read(now), mailboxes.replies.len()), (None, 0));
        mailboxes.release(origin, 1000);
        assert_eq!((mailboxes.next_granted_read(now), mailboxes.replies.len()), (None, 2));
    }

    #[test]
    fn disk_read_for_a_dropped_mailbox_does_not_affect_its_successor() {
        let mut mailboxes = Mailboxes::default();
        assert!(admits(&mut mailboxes, 7, 1));
        let request_id = mailboxes.register_question(7, 0, &question());
        let origin = mailboxes.origin(request_id).unwrap();
        mailboxes.reserve(origin, 1000);
        mailboxes.abandon();
        assert_eq!((mailboxes.next_granted_read(NOW), mailboxes.has_changed_sessions()), (None, false));
        assert!(admits(&mut mailboxes, 7, 0));
        for change in [Mailboxes::release, Mailboxes::reserve] {
            change(&mut mailboxes, origin, 1000);
            assert_eq!(mailboxes.by_session[&7].reserved_bytes, 0);
        }
    }
}
