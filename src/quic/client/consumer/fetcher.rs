//! The requests of a consumer. They outlast a call that is cancelled or times out, so that no transfer is repeated.
//!
//! A consumer with a backlog reads ahead, because one request at a time cannot fill a long, fast link:
//!
//! ```text
//!   position                                                     high watermark
//!      ├── range ──┼── range ──┼── range ──┤                            │
//!      │ ▭▭▭ ▭▭▭▭ ▭▭▭▭ ▭▭▭ ▭▭▭▭▭ ▭▭▭ ▭▭▭▭ ▭▭▭▭      a batch belongs to the range in which it ends
//! ```
//!
//! The length of a range is estimated from the last records. If an answer is cut short, the gap is read next.

use core::mem::discriminant;
use core::time::Duration;
use std::collections::VecDeque;

use crate::base::flow::CHUNKS_PER_WINDOW;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::{saturating_u32, to_u64};
use crate::client::Unanswered;
use crate::node::protocol::request::Direction;
use crate::partition::log::BATCHES_PER_READ;
use crate::partition::replica::io::Batch;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, Consume};
use crate::quic::Route;
use crate::quic::client::budget::{MemoryShare, Reservation};
use crate::quic::client::leader_request::{Expected, LeaderRequest, RequestOutcome, Target};

/// Number of ranges that are read ahead even if they exceed the window, and their maximum number.
const PREFETCHES_MIN: usize = 2;
const PREFETCHES_MAX: usize = 8 * CHUNKS_PER_WINDOW;

/// The requests in progress.
#[derive(Default)]
pub(super) struct Fetcher {
    /// The request at the position.
    next: Option<LeaderRequest>,
    /// Consecutive ranges after it.
    ahead: VecDeque<Prefetch>,
}

struct Prefetch {
    request: LeaderRequest,
    until: Offset,
    /// Its part of the manager's memory.
    memory: Reservation,
}

/// Sends a read, which may wait for records beyond the client's timeout.
pub(super) fn begin(target: &Target, expected: Expected, question: Question) -> LeaderRequest {
    let until = target.partitions.client().now() + read_timeout(target, &question);
    LeaderRequest::begin(target, expected, question, until)
}

/// Waits until a read has ended.
pub(super) async fn wait(target: &Target, request: &mut LeaderRequest) -> Result<(), Unanswered> {
    request.wait(target, read_timeout(target, request.question())).await
}

fn read_timeout(target: &Target, question: &Question) -> Duration {
    target.partitions.client().request_timeout()
        + question.consume().map(|consume| consume.wait).unwrap_or_default()
}

/// Returns whether an earlier read can stand in for this one: it reads the same, and waits no longer.
fn can_replace(earlier: &Question, question: &Question) -> bool {
    let Some(earlier_read) = earlier.consume() else { return false };
    let Some(read) = question.consume() else { return false };
    discriminant(earlier) == discriminant(question)
        && earlier_read.from == read.from
        && earlier_read.wait <= read.wait
}

fn batches_of(request: &LeaderRequest) -> Option<&[Batch]> {
    if let Some(Ok(Answer::Consumed { batches, .. })) = request.result() { Some(batches) } else { None }
}

fn has_batches(request: &LeaderRequest) -> bool {
    batches_of(request).is_some_and(|batches| !batches.is_empty())
}

impl Fetcher {
    /// Returns the outcome of a read. `checked` is the consumer's offset, if it reads on in a log that it has validated.
    pub(super) async fn fetch(
        &mut self,
        target: &Target,
        id: Option<PartitionId>,
        question: Question,
        checked: Option<Offset>,
    ) -> Result<RequestOutcome, Unanswered> {
        if let Some(from) = checked
            && let Some(outcome) = self.take_ahead(target, from).await?
        {
            return Ok(outcome);
        }
        self.ahead.clear();
        if let Some(earlier) = &mut self.next
            && can_replace(earlier.question(), &question)
        {
            wait(target, earlier).await?;
            // Any other result may be old.
            if let Some(earlier) = self.next.take_if(|earlier| has_batches(earlier)) {
                return Ok(earlier.end());
            }
        }
        let request = self.next.insert(begin(target, Expected::partition(id), question));
        wait(target, request).await?;
        Ok(self.next.take().expect("it was just inserted").end())
    }

    /// Returns the answer that continues at `from`, unless nothing was read ahead or that has failed.
    async fn take_ahead(
        &mut self,
        target: &Target,
        from: Offset,
    ) -> Result<Option<RequestOutcome>, Unanswered> {
        while let Some(ahead) = self.ahead.front_mut() {
            wait(target, &mut ahead.request).await?;
            let Some(batches) = batches_of(&ahead.request) else { break };
            if batches.last().is_none_or(|last| last.end() <= from) {
                self.ahead.pop_front();
                continue;
            }
            let first_offset = batches[0].first;
            if first_offset <= from {
                return Ok(self.ahead.pop_front().map(|ahead| ahead.request.end()));
            }
            let gap = range(from, first_offset, ahead.memory.bytes());
            self.next.take_if(|earlier| *earlier.question() != gap);
            let request = self.next.get_or_insert_with(|| begin(target, Expected::default(), gap));
            wait(target, request).await?;
            return Ok(self.next.take().filter(has_batches).map(LeaderRequest::end));
        }
        Ok(None)
    }

    /// Asks for the records between `last` and the high watermark, as far as the window has room.
    pub(super) fn read_ahead(
        &mut self,
        target: &Target,
        share: &MemoryShare,
        route: &Route,
        last: &[Batch],
        high_watermark: Offset,
    ) {
        let Some(end) = last.last().map(Batch::end).filter(|end| *end < high_watermark) else { return };
        let link = target.partitions.exchanges().link(Direction::Read, &route.address);
        let limit = link.window_bytes();
        let batch_bytes =
            last.iter().map(|batch| batch.records.len()).sum::<usize>().div_ceil(last.len()).max(1);
        let batch_records =
            last.iter().map(|batch| u64::from(batch.count)).sum::<u64>().div_ceil(to_u64(last.len()));
        // Half a chunk leaves room for larger records.
        let batches = (limit / CHUNKS_PER_WINDOW / 2 / batch_bytes).clamp(1, BATCHES_PER_READ / 2);
        let bytes = batches * batch_bytes;
        let records = to_u64(batches) * batch_records;
        let mut from = self.ahead.back().map_or(end, |ahead| ahead.until.max(end));
        let mut held: usize = self.ahead.iter().map(|ahead| ahead.memory.bytes()).sum();
        while from < high_watermark && self.ahead.len() < PREFETCHES_MAX {
            let is_window_filled = held >= limit && self.ahead.len() >= PREFETCHES_MIN;
            if is_window_filled || !link.can_read_ahead() {
                break;
            }
            let Some(memory) = share.reserve_ahead(bytes) else { break };
            let until = from.plus(records).min(high_watermark);
            let request =
                begin(target, Expected::partition(Some(route.partition)), range(from, until, bytes));
            self.ahead.push_back(Prefetch { request, until, memory });
            from = until;
            held += bytes;
        }
    }
}

/// Returns the request for a range that has about this many bytes.
fn range(from: Offset, until: Offset, bytes: usize) -> Question {
    let bytes = saturating_u32(2 * bytes);
    Question::Range(Consume { from, bytes, wait: Duration::ZERO, from_anybody: false }, until)
}
