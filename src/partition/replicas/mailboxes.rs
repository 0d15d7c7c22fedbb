//! The node's side of [exchanges](super::exchange): collects the answers of each session, and replies with them.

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
const LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of questions of a session that wait, or whose answers do. Beyond it, exchanges with questions are rejected.
const OPEN_MAX: usize = 65_536;
/// Bit that sets the IDs of questions apart from those of a driver's requests.
const QUESTION_BIT: u64 = 1 << 63;

/// An answer, with the tag and the partition of its question.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Tagged {
    pub(super) tag: u64,
    pub(super) partition: PartitionId,
    pub(super) answer: Result<Answer, PartitionRequestError>,
}

/// The mailboxes of all sessions.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Mailboxes {
    by_session: SortedMap<u64, Mailbox>,
    /// Questions without an answer.
    questions: SortedMap<RequestId, RequestOrigin>,
    /// Last number of a mailbox or a question.
    last: u64,
    /// The [deadline](Mailbox::timer) of each mailbox, with its session.
    timers: BTreeSet<(Instant, u64)>,
    /// Sessions that may have a read to admit, or a reply to send.
    changed: BTreeSet<u64>,
    replies: VecDeque<ExchangeReply>,
}

/// The reply to an exchange, before it is sent.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct ExchangeReply {
    pub(super) request_id: RequestId,
    pub(super) mailbox: MailboxId,
    pub(super) answers: Vec<Tagged>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Mailbox {
    id: MailboxId,
    /// Exchanges that wait for answers, the oldest first.
    polls: VecDeque<Poll>,
    /// Answers that wait for a reply.
    ready: VecDeque<Tagged>,
    ready_bytes: usize,
    /// Bytes of the disk reads in progress.
    reserved: usize,
    /// Reads whose records wait for a grant.
    queued: FairQueue<PartitionId, (PartitionId, RequestId)>,
    /// Number of questions without an answer.
    open: usize,
    /// Number of the [urgent](super::exchange::Question::is_urgent) ones among them.
    urgent: usize,
    /// Bytes that the last exchange has granted. A read that has waited for its turn gets no more.
    last_grant: usize,
    /// Time at which its first exchange times out, or at which it is dropped if it has none.
    timer: Instant,
}

/// An exchange that waits for answers: a long poll.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Poll {
    request: RequestId,
    /// Bytes of records that its reply may carry.
    bytes: usize,
    until: Instant,
    /// Number of its own batches without an answer. Their answers share one reply.
    batches: usize,
}

/// The origin of a question.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct RequestOrigin {
    session: u64,
    mailbox: u64,
    tag: u64,
    partition: PartitionId,
    /// Bytes of records that the session's queue has expected for it.
    expected: usize,
    is_urgent: bool,
    /// The exchange that has carried it, if it is a batch.
    carrier: Option<RequestId>,
}

impl Mailbox {
    /// Returns the part of its ID that is unique within this process.
    fn number(&self) -> u64 {
        let (_, number) = self.id;
        number
    }
    /// Returns whether the exchanges that wait have room for more records.
    fn has_grant(&self) -> bool {
        self.ready_bytes + self.reserved < self.polls.iter().map(|poll| poll.bytes).sum()
    }

    /// Returns whether the oldest exchange gets its reply now.
    fn is_due(&self, poll: &Poll, now: Instant) -> bool {
        let is_full = self.ready_bytes >= poll.bytes || self.ready.len() >= questions_max();
        let expects_more_answers = poll.batches > 0 || self.reserved > 0 || !self.queued.is_empty();
        let is_complete = !self.ready.is_empty() && !expects_more_answers;
        // Each answer that is ready or due soon can use an exchange, and one more waits while any question is open.
        let due_soon_count = if self.reserved > 0 { self.open } else { self.urgent };
        let polls_min = self.open.min(1);
        let polls_max = 2 * flow::CHUNKS_PER_WINDOW;
        let needed_poll_count = due_soon_count.clamp(polls_min, polls_max) + self.ready.len();
        let is_surplus = self.polls.len() > needed_poll_count;
        let has_timed_out = || self.polls.iter().any(|poll| poll.until <= now);
        is_full || is_complete || is_surplus || has_timed_out()
    }

    /// Builds the reply to an exchange from as many ready answers as it has granted bytes for.
    fn take_reply(&mut self, poll: &Poll) -> ExchangeReply {
        let mut answers = Vec::new();
        let mut bytes = 0;
        while bytes < poll.bytes
            && answers.len() < questions_max()
            && let Some(tagged) = self.ready.pop_front()
        {
            bytes += bytes_of(&tagged.answer);
            answers.push(tagged);
        }
        self.ready_bytes -= bytes;
        ExchangeReply { request_id: poll.request, mailbox: self.id, answers }
    }
}

impl Mailboxes {
    /// Queues an exchange without its questions, and returns whether there is room for it. `limit` limits the sessions.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        own: Option<NodeEpoch>,
        limit: usize,
        request: RequestId,
        exchange: &Exchange,
    ) -> bool {
        let count = exchange.questions.len();
        let has_capacity = match self.by_session.get(&exchange.session) {
            Some(mailbox) => count == 0 || mailbox.open + mailbox.ready.len() + count <= OPEN_MAX,
            // Sessions of consumers cannot take the room of producers.
            None if exchange.questions.iter().any(|(_, addressed)| addressed.question.is_of_producer()) => {
                self.make_space(limit.saturating_mul(2))
            }
            None => self.make_space(limit),
        };
        if !has_capacity || count > questions_max() {
            return false;
        }
        self.last += 1;
        let new = || Mailbox { id: (own, self.last), ..Mailbox::default() };
        let bytes = to_usize(exchange.bytes).clamp(1, flow::BYTES_MAX / flow::CHUNKS_PER_WINDOW);
        let poll = Poll { request, bytes, until: now + exchange.wait.min(WAIT_MAX), batches: 0 };
        let mailbox = self.by_session.entry(exchange.session).or_insert_with(new);
        mailbox.last_grant = bytes;
        mailbox.polls.push_back(poll);
        self.changed.insert(exchange.session);
        true
    }

    /// Drops an empty mailbox if there are `limit`. Returns whether there is room for another one.
    fn make_space(&mut self, limit: usize) -> bool {
        if self.by_session.len() < limit {
            return true;
        }
        // An idle mailbox has the latest deadline, because it lives longer than an exchange waits.
        let Some((_, session)) = self.timers.last() else { return false };
        let is_empty =
            |mailbox: &Mailbox| mailbox.polls.is_empty() && mailbox.ready.is_empty() && mailbox.open == 0;
        if !self.by_session.get(session).is_some_and(is_empty) {
            return false;
        }
        self.by_session.remove(session);
        self.timers.pop_last();
        true
    }

    /// Registers a question of an admitted exchange, and returns the ID under which it is to be answered.
    pub(super) fn open(&mut self, session: u64, tag: u64, addressed: &Addressed) -> RequestId {
        let Addressed { partition, question, .. } = addressed;
        let mailbox = self.by_session.get_mut(&session).expect("its exchange was admitted");
        let is_urgent = question.is_urgent();
        mailbox.open += 1;
        if is_urgent {
            mailbox.urgent += 1;
        }
        let mut carrier = None;
        if question.produce().is_some()
            && let Some(poll) = mailbox.polls.back_mut()
        {
            poll.batches += 1;
            carrier = Some(poll.request);
        }
        self.last += 1;
        let id = RequestId::new(QUESTION_BIT | self.last);
        let origin = RequestOrigin {
            session,
            mailbox: mailbox.number(),
            tag,
            partition: *partition,
            expected: 0,
            is_urgent,
            carrier,
        };
        self.questions.insert(id, origin);
        id
    }

    /// Returns the origin of a request, if it is a question of an exchange.
    pub(super) fn origin(&self, request: RequestId) -> Option<RequestOrigin> {
        self.questions.get(&request).copied()
    }

    /// Returns the mailbox of a question, unless it was dropped, and marks it as changed.
    fn mailbox_mut(&mut self, origin: RequestOrigin) -> Option<&mut Mailbox> {
        let mailbox = self.by_session.get_mut(&origin.session)?;
        if mailbox.number() != origin.mailbox {
            return None;
        }
        self.changed.insert(origin.session);
        Some(mailbox)
    }

    /// Puts an answer into its mailbox. Hands the answer back if the request is not part of an exchange.
    pub(super) fn deliver(
        &mut self,
        request: RequestId,
        answer: Result<Answer, PartitionRequestError>,
    ) -> Option<Result<Answer, PartitionRequestError>> {
        let Some(origin) = self.questions.remove(&request) else { return Some(answer) };
        let mailbox = self.mailbox_mut(origin)?;
        mailbox.open -= 1;
        if origin.is_urgent {
            mailbox.urgent -= 1;
        }
        for poll in mailbox.polls.iter_mut().filter(|poll| Some(poll.request) == origin.carrier) {
            poll.batches -= 1;
        }
        let bytes = bytes_of(&answer);
        mailbox.queued.charge(origin.partition, bytes.saturating_sub(origin.expected));
        mailbox.queued.refund(origin.partition, origin.expected.saturating_sub(bytes));
        mailbox.ready_bytes += bytes;
        mailbox.ready.push_back(Tagged { tag: origin.tag, partition: origin.partition, answer });
        None
    }

    /// Returns whether a question's mailbox was dropped.
    pub(super) fn is_orphan(&self, request: RequestId) -> bool {
        let is_gone = |origin: RequestOrigin| {
            self.by_session.get(&origin.session).is_none_or(|mailbox| mailbox.number() != origin.mailbox)
        };
        self.origin(request).is_some_and(is_gone)
    }

    /// Queues a read that has about this many bytes until it is its turn. Returns `false` if it need not wait.
    pub(super) fn queue(&mut self, request: RequestId, bytes: usize, has_backlog: bool) -> bool {
        let Some(origin) = self.origin(request) else { return false };
        let Some(mailbox) = self.mailbox_mut(origin) else { return false };
        if mailbox.has_grant() && mailbox.queued.is_empty() {
            return false;
        }
        let expected = bytes.min(mailbox.last_grant);
        mailbox.queued.push_as(origin.partition, expected, (origin.partition, request), !has_backlog);
        self.questions.insert(request, RequestOrigin { expected, ..origin });
        true
    }

    /// Returns the maximum size of a read that has waited in the queue.
    pub(super) fn turn_bytes(&self, request: RequestId) -> usize {
        let mailbox = self.origin(request).and_then(|origin| self.by_session.get(&origin.session));
        mailbox.map_or(usize::MAX, |mailbox| mailbox.last_grant)
    }

    /// Counts the bytes of a disk read against the grant of its session.
    pub(super) fn reserve(&mut self, origin: RequestOrigin, bytes: usize) {
        if let Some(mailbox) = self.mailbox_mut(origin) {
            mailbox.reserved += bytes;
        }
    }

    /// Undoes [`reserve`](Self::reserve).
    pub(super) fn release(&mut self, origin: RequestOrigin, bytes: usize) {
        if let Some(mailbox) = self.mailbox_mut(origin) {
            mailbox.reserved -= bytes;
        }
    }

    /// Sends the replies that are due, and returns the next queued read that has a grant.
    pub(super) fn next_admitted(&mut self, now: Instant) -> Option<(PartitionId, RequestId)> {
        while let Some(session) = self.changed.first().copied() {
            if let Some(mailbox) = self.by_session.get_mut(&session) {
                if mailbox.has_grant()
                    && mailbox.ready.len() < questions_max()
                    && let Some(next) = mailbox.queued.pop()
                {
                    return Some(next);
                }
                if let Some(poll) = mailbox.polls.front().copied()
                    && mailbox.is_due(&poll, now)
                {
                    effort::spend(10);
                    mailbox.polls.pop_front();
                    self.replies.push_back(mailbox.take_reply(&poll));
                    continue;
                }
                let timer = mailbox.polls.iter().map(|poll| poll.until).min().unwrap_or(now + LIFETIME);
                self.timers.remove(&(mailbox.timer, session));
                mailbox.timer = timer;
                self.timers.insert((timer, session));
            }
            self.changed.remove(&session);
        }
        None
    }

    /// Returns whether [`next_admitted`](Self::next_admitted) has work.
    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Ends the exchanges that have waited long enough, and drops the mailboxes without any.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, session)) = self.timers.pop_first_if_due(now) {
            if self.by_session.get(&session).is_some_and(|mailbox| mailbox.polls.is_empty()) {
                self.by_session.remove(&session);
            } else {
                self.changed.insert(session);
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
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
    pub(super) fn poll(&mut self) -> Option<ExchangeReply> {
        self.replies.pop_front()
    }

    /// Returns the number of questions without an answer.
    pub(super) fn pending_count(&self) -> usize {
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
        mailboxes.admit(NOW, None, 1, RequestId::new(1), &exchange)
    }

    #[test]
    fn questions_are_limited_per_exchange_and_per_session() {
        let mut mailboxes = Mailboxes::default();
        assert!(!admits(&mut mailboxes, 7, questions_max() + 1));
        assert!(admits(&mut mailboxes, 7, questions_max()));
        for _ in 0..OPEN_MAX {
            mailboxes.open(7, 0, &question());
        }
        assert!(!admits(&mut mailboxes, 7, 1));
        assert!(admits(&mut mailboxes, 7, 0), "the client can still collect its answers");
    }

    #[test]
    fn mailbox_with_an_exchange_or_an_answer_is_not_evicted() {
        let mut mailboxes = Mailboxes::default();
        assert!(admits(&mut mailboxes, 7, 1));
        let request = mailboxes.open(7, 0, &question());
        assert_eq!(mailboxes.next_admitted(NOW), None);
        assert!(!admits(&mut mailboxes, 8, 0));
        mailboxes.handle_timeout(NOW + WAIT_MAX);
        assert_eq!(mailboxes.next_admitted(NOW + WAIT_MAX), None);
        assert_eq!(mailboxes.deliver(request, Err(PartitionRequestError::Busy)), None);
        assert!(!admits(&mut mailboxes, 8, 0));
    }

    #[test]
    fn surplus_exchanges_wait_only_while_the_disk_reads_for_their_session() {
        let mut mailboxes = Mailboxes::default();
        let now = Instant::ORIGIN;
        let exchange = Exchange { session: 7, bytes: 1000, wait: WAIT_MAX, questions: Vec::new() };
        assert!((1..=3).all(|request| mailboxes.admit(now, None, 1, RequestId::new(request), &exchange)));
        let consume = Consume { from: Offset::default(), bytes: 1000, wait: WAIT_MAX, from_anybody: false };
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let epoch = LeaderEpoch::new(1);
        let question =
            Addressed { partition, epoch, question: Question::Plain(PartitionRequest::Consume(consume)) };
        let [first, ..] = [1, 2, 3].map(|tag| mailboxes.open(7, tag, &question));
        let origin = mailboxes.origin(first).unwrap();
        mailboxes.reserve(origin, 1000);
        assert_eq!((mailboxes.next_admitted(now), mailboxes.replies.len()), (None, 0));
        mailboxes.release(origin, 1000);
        assert_eq!((mailboxes.next_admitted(now), mailboxes.replies.len()), (None, 2));
    }

    #[test]
    fn disk_read_for_a_dropped_mailbox_does_not_affect_its_successor() {
        let mut mailboxes = Mailboxes::default();
        assert!(admits(&mut mailboxes, 7, 1));
        let request = mailboxes.open(7, 0, &question());
        let origin = mailboxes.origin(request).unwrap();
        mailboxes.reserve(origin, 1000);
        mailboxes.abandon();
        assert_eq!((mailboxes.next_admitted(NOW), mailboxes.has_changed()), (None, false));
        assert!(admits(&mut mailboxes, 7, 0));
        for change in [Mailboxes::release, Mailboxes::reserve] {
            change(&mut mailboxes, origin, 1000);
            assert_eq!(mailboxes.by_session[&7].reserved, 0);
        }
    }
}
