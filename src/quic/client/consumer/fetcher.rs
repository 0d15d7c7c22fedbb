//! The fetch requests of a consumer. They outlast a call that is cancelled or times out, so that no transfer is repeated.
//!
//! A *read* is one fetch request to the partition's leader. Its [`Question`] says which records it asks for, and its
//! [`Answer`] contains them. [`Unanswered`] is the error of a read that was rejected, has failed or has timed out.
//!
//! A consumer with a backlog reads ahead, because one request at a time cannot fill a long, fast link:
//!
//! ```text
//!   position                                                     high watermark
//!      ├── range ──┼── range ──┼── range ──┤                            │
//!      │ ▭▭▭ ▭▭▭▭ ▭▭▭▭ ▭▭▭ ▭▭▭▭▭ ▭▭▭ ▭▭▭▭ ▭▭▭▭      a batch belongs to the range in which it ends
//! ```
//!
//! A *prefetch* is the request for one range of offsets. The length of a range is estimated from the last records. If an answer
//! ends before its range does, the gap is read next.

use core::mem::discriminant;
use core::time::Duration;
use std::collections::VecDeque;

use crate::base::flow::CHUNKS_PER_WINDOW;
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::{saturating_u32, to_u64};
use crate::client::Unanswered;
use crate::node::protocol::request::Direction;
use crate::partition::log::BATCHES_PER_READ_MAX;
use crate::partition::replica::io::Batch;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, Consume};
use crate::quic::Route;
use crate::quic::client::budget::{MemoryShare, Reservation};
use crate::quic::client::leader_request::{ExpectedLog, LeaderRequest, RequestOutcome, TargetPartition};

/// Number of prefetches that are allowed even if they exceed the flow-control window.
const PREFETCHES_MIN: usize = 2;
/// Maximum number of prefetches. A *chunk* is a fixed fraction of the flow-control window. A range can be much smaller than
/// that, so eight are allowed for each chunk.
const PREFETCHES_MAX: usize = 8 * CHUNKS_PER_WINDOW;
/// A request for a range allows this multiple of the estimated size, in case the records are larger than the last ones.
const HEADROOM_FACTOR: usize = 2;

/// The requests in progress.
#[derive(Default)]
pub(super) struct Fetcher {
    /// The request at the consumer's position.
    current_request: Option<LeaderRequest>,
    /// The reads of consecutive ranges after `current_request`.
    prefetches: VecDeque<Prefetch>,
}

/// The read of a range ahead of the position.
struct Prefetch {
    request: LeaderRequest,
    /// The offset after the range.
    range_end: Offset,
    /// The memory for the estimated size of the range.
    reservation: Reservation,
}

/// Sends a read, which may wait for records beyond the client's timeout.
pub(super) fn begin_read(
    target: &TargetPartition,
    expected_log: ExpectedLog,
    question: Question,
) -> LeaderRequest {
    let deadline = target.manager.client().now() + read_timeout(target, &question);
    LeaderRequest::begin(target, expected_log, question, deadline)
}

/// Waits until a read has ended.
pub(super) async fn wait_for_read(
    target: &TargetPartition,
    request: &mut LeaderRequest,
) -> Result<(), Unanswered> {
    request.wait(target, read_timeout(target, request.question())).await
}

fn read_timeout(target: &TargetPartition, question: &Question) -> Duration {
    let long_poll_time = question.as_consume().map_or(Duration::ZERO, |consume| consume.wait);
    target.manager.client().request_timeout() + long_poll_time
}

/// Returns whether an earlier read can answer `question`: it has the same kind and offset, and waits no longer.
fn can_reuse(earlier_question: &Question, question: &Question) -> bool {
    let Some(earlier_read) = earlier_question.as_consume() else { return false };
    let Some(read) = question.as_consume() else { return false };
    let is_same_kind = discriminant(earlier_question) == discriminant(question);
    is_same_kind && earlier_read.from == read.from && earlier_read.wait <= read.wait
}

/// Returns the batches in the answer, or `None` if the request is in progress or has failed.
fn batches_of(request: &LeaderRequest) -> Option<&[Batch]> {
    if let Some(Ok(Answer::Consumed { batches, .. })) = request.result() { Some(batches) } else { None }
}

fn has_batches(request: &LeaderRequest) -> bool {
    batches_of(request).is_some_and(|batches| !batches.is_empty())
}

impl Fetcher {
    /// Returns the outcome of a read: from a prefetch, from the request of an earlier call, or else from a new request.
    ///
    /// `validated_offset` is the consumer's offset, or `None` if it is not validated against the leader's log yet.
    pub(super) async fn fetch(
        &mut self,
        target: &TargetPartition,
        partition_id: Option<PartitionId>,
        question: Question,
        validated_offset: Option<Offset>,
    ) -> Result<RequestOutcome, Unanswered> {
        if let Some(next_offset) = validated_offset
            && let Some(outcome) = self.take_prefetched(target, next_offset).await?
        {
            return Ok(outcome);
        }
        self.prefetches.clear();
        if let Some(earlier_request) = &mut self.current_request
            && can_reuse(earlier_request.question(), &question)
        {
            wait_for_read(target, earlier_request).await?;
            // Records stay valid, but an error or an empty answer may be out of date.
            if has_batches(earlier_request) {
                return Ok(self.take_current_request().into_outcome());
            }
        }
        let request = self.current_request.insert(begin_read(
            target,
            ExpectedLog::of_partition(partition_id),
            question,
        ));
        wait_for_read(target, request).await?;
        Ok(self.take_current_request().into_outcome())
    }

    /// Takes the request that the caller has just waited for.
    fn take_current_request(&mut self) -> LeaderRequest {
        self.current_request.take().expect("it was just inserted")
    }

    /// Returns the answer that continues at `next_offset`, or `None` if nothing was read ahead or the prefetch has failed.
    async fn take_prefetched(
        &mut self,
        target: &TargetPartition,
        next_offset: Offset,
    ) -> Result<Option<RequestOutcome>, Unanswered> {
        while let Some(prefetch) = self.prefetches.front_mut() {
            wait_for_read(target, &mut prefetch.request).await?;
            let Some(batches) = batches_of(&prefetch.request) else { return Ok(None) };
            let has_new_records = batches.last().is_some_and(|last_batch| last_batch.end() > next_offset);
            if !has_new_records {
                self.prefetches.pop_front();
                continue;
            }
            let first_offset = batches[0].first;
            if first_offset <= next_offset {
                return Ok(self.prefetches.pop_front().map(|prefetch| prefetch.request.into_outcome()));
            }
            // The previous answer was cut short, so read the gap before this prefetch.
            let gap_question = range_question(next_offset, first_offset, prefetch.reservation.bytes());
            // The request of an earlier call is reused only if it reads the same gap.
            if let Some(earlier_request) = &self.current_request
                && *earlier_request.question() != gap_question
            {
                self.current_request = None;
            }
            let request = self
                .current_request
                .get_or_insert_with(|| begin_read(target, ExpectedLog::ANY, gap_question));
            wait_for_read(target, request).await?;
            let gap_request = self.take_current_request();
            return Ok(if has_batches(&gap_request) { Some(gap_request.into_outcome()) } else { None });
        }
        Ok(None)
    }

    /// Prefetches the records between `fetched_batches` and the high watermark, as far as the flow-control window has space.
    pub(super) fn read_ahead(
        &mut self,
        target: &TargetPartition,
        memory_share: &MemoryShare,
        route: &Route,
        fetched_batches: &[Batch],
        high_watermark: Offset,
    ) {
        let Some(fetched_end_offset) = fetched_batches.last().map(Batch::end) else { return };
        if fetched_end_offset >= high_watermark {
            return;
        }
        let link = target.manager.exchanges().link_to(Direction::Read, &route.address);
        let window_bytes = link.window_bytes();
        let range_size = RangeSize::estimate(fetched_batches, window_bytes);
        let mut range_start = match self.prefetches.back() {
            Some(last_prefetch) => last_prefetch.range_end.max(fetched_end_offset),
            None => fetched_end_offset,
        };
        let mut prefetched_bytes: usize =
            self.prefetches.iter().map(|prefetch| prefetch.reservation.bytes()).sum();
        while range_start < high_watermark && self.prefetches.len() < PREFETCHES_MAX {
            let is_window_full = prefetched_bytes >= window_bytes && self.prefetches.len() >= PREFETCHES_MIN;
            if is_window_full || !link.can_read_ahead() {
                break;
            }
            let Some(reservation) = memory_share.try_reserve_prefetch(range_size.bytes) else { break };
            let range_end = range_start.plus(range_size.record_count).min(high_watermark);
            let request = begin_read(
                target,
                ExpectedLog::of_partition(Some(route.partition)),
                range_question(range_start, range_end, range_size.bytes),
            );
            self.prefetches.push_back(Prefetch { request, range_end, reservation });
            range_start = range_end;
            prefetched_bytes += range_size.bytes;
        }
    }
}

/// The estimated size of each range that is read ahead.
struct RangeSize {
    bytes: usize,
    record_count: u64,
}

impl RangeSize {
    /// Sizes a range so that its answer, with headroom, fits one chunk of the window and the batch limit of one read.
    fn estimate(fetched_batches: &[Batch], window_bytes: usize) -> RangeSize {
        let total_bytes: usize = fetched_batches.iter().map(|batch| batch.records.len()).sum();
        let total_records: u64 = fetched_batches.iter().map(|batch| u64::from(batch.count)).sum();
        let mean_batch_bytes = total_bytes.div_ceil(fetched_batches.len()).max(1);
        let mean_batch_records = total_records.div_ceil(to_u64(fetched_batches.len()));
        let desired_range_bytes = window_bytes / CHUNKS_PER_WINDOW / HEADROOM_FACTOR;
        let batch_count =
            (desired_range_bytes / mean_batch_bytes).clamp(1, BATCHES_PER_READ_MAX / HEADROOM_FACTOR);
        RangeSize {
            bytes: batch_count * mean_batch_bytes,
            record_count: to_u64(batch_count) * mean_batch_records,
        }
    }
}

/// Returns the question for a range that has about `estimated_bytes`.
fn range_question(range_start: Offset, range_end: Offset, estimated_bytes: usize) -> Question {
    let bytes_max = saturating_u32(HEADROOM_FACTOR * estimated_bytes);
    // Without `from_anybody`, only the leader may answer.
    let consume = Consume { from: range_start, bytes: bytes_max, wait: Duration::ZERO, from_anybody: false };
    Question::Range(consume, range_end)
}
