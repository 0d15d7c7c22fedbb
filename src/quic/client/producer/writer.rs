//! The task that writes the batches of one partition.
//!
//! It normally has one batch in flight. While full batches are queued, it sends further ones, up to the bytes that the partition
//! has committed in the last second:
//!
//! ```text
//!   batch A, slot 0 ─► batch B, slot 1, "after A" ─► batch C, slot 2, "after B"
//! ```
//!
//! The leader appends a batch only if it has the one before, which preserves the order. Each batch in flight has its own
//! *slot*, which is a producer ID, because replicas remember only the last committed batch of each ID. After a failure, only the
//! oldest batch is retried. When that has succeeded, the others follow together.
//!
//! A partial batch joins that pipeline once it has lingered for too long. With a slow follower, its records could otherwise wait
//! for three commits in a row: the batch that was in flight, the full batches that formed behind it, and their own.
//!
//! Up to 32 batches are in flight. A partial batch lingers for a quarter of its timeout, and for at least 1 s.

use core::time::Duration;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::in_flight::InFlightBatch;
use super::queued::{Content, QueuedRecord};
use super::settings::ProducerSettings;
use crate::base::flow::Window;
use crate::base::primitives::to_usize;
use crate::base::rng::Stream;
use crate::client::{Payload, ProducerState, Unanswered};
use crate::partition::records::length as encoded_length;
use crate::partition::replica::io::Acks;
use crate::partition::replica::producers::PRODUCER_SLOTS;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{PartitionRequest, Produce};
use crate::quic::client::leader_request::{ExpectedLog, LeaderRequest, NewBatch, TargetPartition};
use crate::quic::client::rounds::{Round, Rounds};

/// Time limit for a *probe*, a dry run that asks whether a partition accepts records again.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum time that a partial batch waits for more records while full batches are in flight.
const LINGER_MIN: Duration = Duration::from_secs(1);

pub(super) struct Writer {
    target: TargetPartition,
    settings: ProducerSettings,
    /// Makes this writer send a partial batch in a *round*, together with those of the other partitions.
    rounds: Arc<Rounds>,
    /// The producer IDs and sequence numbers by which the leader drops duplicates.
    producer_state: ProducerState,
    /// Records for the next batch. Until the writer *claims* a record for a batch, a caller that times out can withdraw it.
    open_batch: VecDeque<QueuedRecord>,
    open_batch_bytes: usize,
    /// The batches that were sent and have no reported result, oldest first.
    in_flight: VecDeque<InFlightBatch>,
    /// Limits the bytes in flight to those that were acknowledged recently.
    window: Window,
    /// Whether the last batch was full or pipelined, and no batch in flight has failed.
    is_pipelining: bool,
    /// Whether the last attempt has failed. Records without a key then go to other partitions.
    is_failing: Arc<AtomicBool>,
}

impl Writer {
    pub(super) fn new(
        target: TargetPartition,
        settings: ProducerSettings,
        rounds: Arc<Rounds>,
        rng: Stream,
    ) -> Writer {
        Writer {
            target,
            settings,
            rounds,
            producer_state: ProducerState::new(rng),
            open_batch: VecDeque::new(),
            open_batch_bytes: 0,
            in_flight: VecDeque::new(),
            window: Window::default(),
            is_pipelining: false,
            is_failing: Arc::default(),
        }
    }

    /// Returns the flag that tells the producer whether this partition fails.
    pub(super) fn failure_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_failing)
    }

    /// Writes the records of a queue until the producer is dropped.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<QueuedRecord>) {
        loop {
            self.fill_open_batch(&mut queue);
            let can_send_batch = self.in_flight.is_empty() || self.can_pipeline();
            let first_expiry_at = self.in_flight.iter().filter_map(InFlightBatch::next_expiry_at).min();
            let linger_deadline = if can_send_batch { self.linger_deadline() } else { None };
            if can_send_batch && self.is_open_batch_full() {
                self.send_batch_now();
            } else if let Some(oldest) = self.in_flight.front_mut() {
                // The records have their own deadlines. Without a timeout, the wait cannot fail.
                let wait_timeout = None;
                tokio::select! {
                    biased;
                    _ = oldest.request.wait_for_event(&self.target, wait_timeout) => self.on_oldest_batch_event(),
                    () = sleep_until_or_forever(first_expiry_at) => self.expire_records(),
                    Some(queued) = queue.recv(), if can_send_batch => self.add_to_open_batch(queued),
                    () = sleep_until_or_forever(linger_deadline) => self.send_batch_now(),
                }
            } else if self.open_batch.is_empty() {
                // The writer is idle. A failing partition gets no records without a key, so probe it to notice its recovery.
                let next_record = tokio::select! {
                    biased;
                    next_record = queue.recv() => next_record,
                    () = self.probe_partition(), if self.is_failing.load(Ordering::Relaxed) => continue,
                };
                let Some(queued) = next_record else { return };
                self.add_to_open_batch(queued);
            } else {
                // A partial batch with nothing in flight waits for those of the other partitions.
                let round = self.rounds.wait_to_send().await;
                self.fill_open_batch(&mut queue);
                self.send_batch(Some(round));
            }
        }
    }

    /// Sends dry runs until the partition accepts records again or the probe times out, and updates `is_failing`.
    ///
    /// If the cluster does not support dry runs, this clears the flag, so that the next record tests the partition.
    async fn probe_partition(&self) {
        // Dry runs need the same feature level as the fencing of a producer's older batches.
        let supports_dry_runs = self.target.manager.supports_batch_fencing();
        if !supports_dry_runs {
            self.is_failing.store(false, Ordering::Relaxed);
            return;
        }
        let smallest_batch_bytes = 1;
        let dry_run = Question::Admits(self.settings.acks, smallest_batch_bytes);
        let request_deadline = self.target.manager.client().now() + PROBE_TIMEOUT;
        let mut request = LeaderRequest::begin(&self.target, ExpectedLog::ANY, dry_run, request_deadline);
        let result = match request.wait(&self.target, PROBE_TIMEOUT).await {
            Ok(()) => request.into_outcome().result,
            Err(unanswered) => Err(unanswered),
        };
        self.is_failing.store(has_timed_out(&result), Ordering::Relaxed);
    }

    fn add_to_open_batch(&mut self, queued: QueuedRecord) {
        self.open_batch_bytes += self.encoded_bytes(&queued);
        self.open_batch.push_back(queued);
    }

    /// Returns the encoded size of a record. An opaque batch counts as a full batch.
    fn encoded_bytes(&self, queued: &QueuedRecord) -> usize {
        match &queued.content {
            Content::Record(record) => encoded_length(record),
            // A batch is full when it exceeds `batch_bytes`. The cap keeps `open_batch_bytes` from overflowing.
            Content::OpaqueBatch(_) => self.settings.batch_bytes.saturating_add(1).min(usize::MAX / 2),
        }
    }

    fn fill_open_batch(&mut self, queue: &mut mpsc::Receiver<QueuedRecord>) {
        while !self.is_open_batch_full()
            && let Ok(queued) = queue.try_recv()
        {
            self.add_to_open_batch(queued);
        }
    }

    fn is_open_batch_full(&self) -> bool {
        let ends_with_opaque =
            self.open_batch.back().is_some_and(|last| matches!(last.content, Content::OpaqueBatch(_)));
        // A limit of 0 counts as 1, so that an empty batch is never full.
        let record_count_max = self.settings.batch_records.max(1);
        ends_with_opaque
            || self.open_batch_bytes > self.settings.batch_bytes
            || self.open_batch.len() >= record_count_max
    }

    /// Returns the time at which the open batch stops waiting for more records, or `None` if it is empty.
    fn linger_deadline(&self) -> Option<Instant> {
        let ProducerSettings { timeout, patience: extra_wait, .. } = self.settings;
        let oldest_record = self.open_batch.front()?;
        // A record's deadline is the time at which it was queued, plus both durations.
        let queued_at = oldest_record.caller.deadline - (timeout + extra_wait);
        Some(queued_at + LINGER_MIN.max(timeout / 4))
    }

    /// Returns whether another batch may follow those in flight.
    fn can_pipeline(&self) -> bool {
        if !self.is_pipelining || self.in_flight.len() >= to_usize(PRODUCER_SLOTS) {
            return false;
        }
        let has_failed = self.in_flight.iter().any(|batch| batch.request.has_failed_attempt());
        let bytes_in_flight: usize = self.in_flight.iter().map(|batch| batch.payload_bytes).sum();
        !has_failed && bytes_in_flight < self.window.limit_bytes()
    }

    /// Removes up to `batch_bytes` of records from the open batch, and returns those that could be claimed.
    fn claim_batch(&mut self) -> Vec<QueuedRecord> {
        let mut claimed_records = Vec::<QueuedRecord>::new();
        let mut claimed_bytes = 0;
        let is_opaque = |queued: &QueuedRecord| matches!(queued.content, Content::OpaqueBatch(_));
        while let Some(candidate) = self.open_batch.front() {
            let record_bytes = self.encoded_bytes(candidate);
            // The first record always fits. An opaque batch is sent alone.
            if let Some(first_record) = claimed_records.first() {
                let needs_own_batch = is_opaque(first_record) || is_opaque(candidate);
                if needs_own_batch || claimed_bytes + record_bytes > self.settings.batch_bytes {
                    break;
                }
            }
            self.open_batch_bytes -= record_bytes;
            let Some(queued) = self.open_batch.pop_front() else { break };
            // The claim fails if the caller has timed out.
            let is_claimed = queued.claim.try_take();
            if is_claimed {
                claimed_bytes += record_bytes;
                claimed_records.push(queued);
            }
        }
        claimed_records
    }

    /// Sends the next batch without waiting for a round.
    fn send_batch_now(&mut self) {
        self.send_batch(None);
    }

    /// Sends the next batch, as part of a round if there is one.
    fn send_batch(&mut self, round: Option<Arc<Round>>) {
        let ProducerSettings { acks, timeout, .. } = self.settings;
        let has_backlog = self.is_open_batch_full() || !self.in_flight.is_empty();
        let is_idempotent = acks == Acks::All;
        // Only an exchange, which bundles the requests for one node, can name the predecessor of a batch.
        self.is_pipelining = has_backlog && is_idempotent && self.target.manager.supports_exchanges();
        let claimed_records = self.claim_batch();
        let Some(latest_deadline) = claimed_records.iter().map(|queued| queued.caller.deadline).max() else {
            // All records were withdrawn.
            return;
        };
        let mut records = Vec::with_capacity(claimed_records.len());
        let mut opaque_payload = None;
        let mut callers = VecDeque::with_capacity(claimed_records.len());
        for QueuedRecord { content, caller, .. } in claimed_records {
            match content {
                Content::Record(record) => records.push(record),
                Content::OpaqueBatch(opaque_batch) => opaque_payload = Some(Payload::Opaque(opaque_batch)),
            }
            callers.push_back(caller);
        }
        let payload = opaque_payload.unwrap_or_else(|| Payload::of(records));
        let time_left = latest_deadline.saturating_duration_since(Instant::now());
        let record_count = payload.count();
        let payload_bytes = payload.bytes();
        // `records` is filled in from the payload when the request is sent. `stamp`, which is the producer ID and the sequence
        // number, comes from the producer slot.
        let produce = Produce {
            acks,
            timeout: time_left.min(timeout),
            count: record_count,
            stamp: None,
            records: Bytes::new(),
        };
        let producer_slot = if is_idempotent {
            Some(self.producer_state.reserve_slot(record_count, self.target.manager.supports_batch_fencing()))
        } else {
            None
        };
        let question = match &producer_slot {
            Some(producer_slot) => producer_slot.question(produce),
            None => Question::Plain(PartitionRequest::Produce(produce)),
        };
        let predecessor = self.in_flight.back().and_then(InFlightBatch::stamp);
        let batch = NewBatch {
            payload,
            predecessor,
            retry_window: timeout,
            was_previous_batch_refused: self.is_failing.load(Ordering::Relaxed),
        };
        let request_deadline = self.target.manager.client().now() + time_left;
        let request = LeaderRequest::begin_batch(&self.target, question, request_deadline, batch);
        self.in_flight.push_back(InFlightBatch::new(request, producer_slot, payload_bytes, callers, round));
    }

    /// Handles an event of the oldest batch in flight. If the batch has ended, reports its result to its callers.
    fn on_oldest_batch_event(&mut self) {
        let Some(mut ended_batch) = self.in_flight.pop_front_if(|oldest| oldest.request.result().is_some())
        else {
            let is_retrying =
                self.in_flight.front().is_some_and(|oldest| oldest.request.has_failed_attempt());
            self.is_failing.store(is_retrying, Ordering::Relaxed);
            return;
        };
        let has_failed_attempt = ended_batch.request.has_failed_attempt();
        let producer_slot = ended_batch.producer_slot.take();
        let record_count = ended_batch.request.record_count();
        let payload_bytes = ended_batch.payload_bytes;
        let result = ended_batch.report_to_callers();
        if let Some(producer_slot) = producer_slot {
            self.producer_state.release_slot(producer_slot, &result, record_count);
        }
        self.is_failing.store(has_timed_out(&result), Ordering::Relaxed);
        // The leader appends a batch only after its predecessor. So one failed attempt fails all later batches in the pipeline.
        if has_failed_attempt {
            self.is_pipelining = false;
        }
        if result.is_ok() {
            self.window.acknowledge(self.target.manager.client().now(), payload_bytes);
        }
        let has_recovered = result.is_ok() && has_failed_attempt;
        if has_recovered {
            self.resend_failed_batches();
        }
    }

    /// Sends the batches in flight again, in order, up to the first one that cannot be sent.
    fn resend_failed_batches(&mut self) {
        let mut predecessor = None;
        for batch in &mut self.in_flight {
            let is_sent_or_written = batch.request.resend_if_failed(&self.target, predecessor);
            if !is_sent_or_written {
                break;
            }
            predecessor = batch.stamp();
        }
    }

    /// Fails the records in flight whose deadlines have passed, and drops the batches that are left without any.
    fn expire_records(&mut self) {
        self.in_flight.retain_mut(|batch| {
            let has_records = batch.expire_records(&self.target);
            if !has_records && let Some(producer_slot) = batch.producer_slot.take() {
                self.producer_state.release_unwritten_slot(producer_slot);
            }
            has_records
        });
    }
}

async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => core::future::pending().await,
    }
}

/// Returns whether a request has ended without a definite answer, whether or not it may have taken effect.
fn has_timed_out<T>(result: &Result<T, Unanswered>) -> bool {
    matches!(result, Err(Unanswered::TooLate(_) | Unanswered::Unknown(_)))
}
