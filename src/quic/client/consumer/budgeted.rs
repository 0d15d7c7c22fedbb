//! Reads within a [memory budget](crate::quic::client::budget), for callers that buffer the records of many partitions.
//!
//! A consumer with a backlog reserves memory before it reads. An idle consumer does not, because there may be thousands of
//! them. If there is no space for its records when they arrive, it drops them, and reads them again with a reservation.

use core::pin::pin;
use core::time::Duration;
use std::sync::Arc;

use tokio::time::timeout;

use super::fetcher::{self, Fetcher};
use super::{ConsumeFailure, Consumer, ONE_BATCH_BYTES};
use crate::client::{Consumed, Unanswered};
use crate::partition::records;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, Consume, PartitionRequest, PartitionRequestError};
use crate::quic::client::budget::{MemoryShare, Reservation};
use crate::quic::client::leader_request::ExpectedLog;

/// A read releases its reservation if the leader sends no records for this long, so that it blocks no other partition.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

impl Consumer {
    /// Like [`Consumer::next_within`], but waits until `share` has space for the records.
    ///
    /// Keep the returned reservation for as long as you keep the records.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    #[doc(hidden)]
    pub async fn next_in(
        &mut self,
        share: &MemoryShare,
        wait: Duration,
    ) -> Result<(Vec<Consumed>, Reservation), ConsumeFailure> {
        self.memory_share = share.clone();
        self.fail_if_shutting_down().await?;
        // `skip_to_valid` applies only to a failure of the latest read.
        self.pending_skip = None;
        let is_leader_known = self.target.route().is_ok();
        let has_backlog = is_leader_known && self.has_backlog().await?;
        // An idle consumer reserves nothing until its records arrive.
        let mut needed_bytes =
            if has_backlog { self.last_read_bytes.unwrap_or_else(|| share.expected_read_bytes()) } else { 0 };
        loop {
            let mut reservation = share.reserve(needed_bytes).await;
            let reader_before_read = self.reader.clone();
            let records = self.read_releasing_on_stall(&mut reservation, wait).await?;
            let read_bytes = records.iter().map(memory_bytes).sum();
            share.update_read_estimate(read_bytes);
            if reservation.try_resize(read_bytes) {
                self.last_read_bytes = if records.is_empty() { None } else { Some(read_bytes) };
                return Ok((records, reservation));
            }
            // The records do not fit, so rewind, and read them again with a reservation of their size.
            needed_bytes = read_bytes;
            self.reader = reader_before_read;
            // This drops what was read ahead.
            self.fetcher = Fetcher::default();
        }
    }

    /// Returns whether the partition has records after the consumer's position.
    ///
    /// This asks the leader, unless the position was validated against the leader's log, which also yields the high watermark.
    async fn has_backlog(&self) -> Result<bool, ConsumeFailure> {
        let is_position_validated = self.is_checked();
        if is_position_validated {
            return Ok(self.reader.next_offset().is_none_or(|offset| offset < self.high_watermark));
        }
        // If the reader's next request is for the offsets of the log, it needs no memory yet.
        let PartitionRequest::Consume(consume) = self.reader.request(ONE_BATCH_BYTES, Duration::ZERO) else {
            return Ok(false);
        };
        // A request without records in its answer needs *exchanges* (requests about many partitions). Without them, the leader
        // would send records for which no memory is reserved. So assume a backlog.
        if !self.target.manager.supports_exchanges() {
            return Ok(true);
        }
        let offset = self.reader.next_offset();
        // This looks up the leader epoch at the offset. If a record is there, the answer has one batch header, and no records.
        let question = Question::Epoch(Consume { from: offset.unwrap_or_default(), ..consume });
        // The request must not tie the consumer to this topic, which may be recreated before its first read.
        let mut leader_request = fetcher::begin_read(&self.target, ExpectedLog::ANY, question);
        fetcher::wait_for_read(&self.target, &mut leader_request).await?;
        match leader_request.into_outcome().result {
            Ok(Answer::Consumed { batches, .. }) => Ok(!batches.is_empty()),
            Err(Unanswered::Refused(PartitionRequestError::OutOfRange { start, end })) => {
                // A consumer without an offset starts at the start of the log.
                Ok(offset.is_none() && start < end)
            }
            Err(timeout_error @ Unanswered::TooLate(_)) => Err(timeout_error.into()),
            // The read reports any other failure itself.
            Ok(_) | Err(_) => Ok(false),
        }
    }

    /// Reads records, and releases the reservation if the leader stalls.
    async fn read_releasing_on_stall(
        &mut self,
        reservation: &mut Reservation,
        wait: Duration,
    ) -> Result<Vec<Consumed>, ConsumeFailure> {
        let manager = Arc::clone(&self.target.manager);
        let leader_route = self.target.route().ok();
        let mut read = pin!(self.read_records(self.memory_share.read_bytes_max(), wait));
        while reservation.bytes() > 0 {
            if let Ok(result) = timeout(STALL_TIMEOUT, &mut read).await {
                return result;
            }
            // A read that queues behind others to the same leader is not stalled while those make progress.
            let last_progress_at =
                leader_route.as_ref().and_then(|route| manager.exchanges().last_progress_at(&route.address));
            let is_stalled =
                last_progress_at.is_none_or(|progress_at| progress_at.elapsed() >= STALL_TIMEOUT);
            if is_stalled {
                reservation.release();
            }
        }
        read.await
    }
}

/// Returns the approximate memory that a decoded record uses.
fn memory_bytes(consumed: &Consumed) -> usize {
    size_of::<Consumed>() + records::length(&consumed.record)
}
