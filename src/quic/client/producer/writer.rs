//! The task that writes the batches of one partition.
//!
//! It normally has one batch in flight. While full batches are queued, it sends further ones, up to the bytes that the partition
//! has committed in the last second:
//!
//! ```text
//!   batch A, producer 7 ─► batch B, producer 8, "after A" ─► batch C, producer 9, "after B"
//! ```
//!
//! The leader appends a batch only if it has the one before, which preserves the order. Each batch in flight has its own
//! producer ID, because replicas remember only the last committed batch of each. Retries happen one batch after the other.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::queued::{Caller, Content, ProduceFailure, Queued, Written};
use super::settings::ProducerSettings;
use crate::base::flow::Window;
use crate::base::id::{Offset, ProducerId};
use crate::base::primitives::saturating_u32;
use crate::base::rng::{Seed, Stream};
use crate::client::{Stamps, Unanswered};
use crate::partition::records;
use crate::partition::replica::io::Acks;
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, PartitionRequest, Produce};
use crate::quic::client::leader_request::{Expected, LeaderRequest, Target};
use crate::quic::client::rounds::{Round, Rounds};

/// Maximum number of batches in flight.
const BATCHES_MAX: usize = 32;

pub(super) struct Writer {
    target: Target,
    settings: ProducerSettings,
    rounds: Arc<Rounds>,
    /// Random stream from which producer IDs are drawn.
    names: Stream,
    /// Producer IDs without a batch in flight.
    idle: Vec<Stamps>,
    /// Records for the next batch, and their bytes. Their senders can still time out.
    open: VecDeque<Queued>,
    open_bytes: usize,
    in_flight: VecDeque<InFlight>,
    window: Window,
    /// Whether the last batch was full, and no batch in flight has failed.
    may_pipeline: bool,
}

struct InFlight {
    request: LeaderRequest,
    stamps: Stamps,
    count: u32,
    bytes: usize,
    callers: Vec<Caller>,
    _round: Option<Arc<Round>>,
}

impl Writer {
    pub(super) fn new(
        target: Target,
        settings: ProducerSettings,
        rounds: Arc<Rounds>,
        names: Stream,
    ) -> Writer {
        let (idle, open, open_bytes, in_flight, window, may_pipeline) = Default::default();
        Writer { target, settings, rounds, names, idle, open, open_bytes, in_flight, window, may_pipeline }
    }

    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<Queued>) {
        loop {
            self.gather(&mut queue);
            let listens = self.in_flight.is_empty() || self.has_room();
            if listens && self.is_full() {
                self.send(None);
            } else if let Some(first) = self.in_flight.front_mut() {
                tokio::select! {
                    biased;
                    _ = first.request.wait(&self.target, None) => self.finish(),
                    Some(queued) = queue.recv(), if listens => self.push(queued),
                }
            } else if self.open.is_empty() {
                let Some(queued) = queue.recv().await else { return };
                self.push(queued);
            } else {
                let round = self.rounds.wait().await;
                self.gather(&mut queue);
                self.send(Some(round));
            }
        }
    }

    fn push(&mut self, queued: Queued) {
        self.open_bytes += self.length(&queued);
        self.open.push_back(queued);
    }

    /// Returns the encoded size of a record. An opaque batch counts as a full batch.
    fn length(&self, queued: &Queued) -> usize {
        match &queued.content {
            Content::Record(record) => records::length(record),
            Content::Batch(_) => self.settings.batch_bytes.saturating_add(1).min(usize::MAX / 2),
        }
    }

    fn gather(&mut self, queue: &mut mpsc::Receiver<Queued>) {
        while !self.is_full()
            && let Ok(queued) = queue.try_recv()
        {
            self.push(queued);
        }
    }

    fn is_full(&self) -> bool {
        let has_batch = self.open.back().is_some_and(|last| matches!(last.content, Content::Batch(_)));
        has_batch
            || self.open_bytes > self.settings.batch_bytes
            || self.open.len() >= self.settings.batch_records.max(1)
    }

    /// Returns whether another batch may follow those in flight.
    fn has_room(&self) -> bool {
        self.may_pipeline
            && self.in_flight.len() < BATCHES_MAX
            && !self.in_flight.iter().any(|batch| batch.request.has_failed())
            && self.in_flight.iter().map(|batch| batch.bytes).sum::<usize>() < self.window.limit()
    }

    /// Claims the records of the next batch.
    fn take_batch(&mut self) -> Vec<Queued> {
        let (mut batch, mut bytes) = (Vec::<Queued>::new(), 0);
        while let Some(next) = self.open.front() {
            let length = self.length(next);
            let is_alone = |queued: &Queued| matches!(queued.content, Content::Batch(_));
            if batch.first().is_some_and(|first| {
                is_alone(first) || is_alone(next) || bytes + length > self.settings.batch_bytes
            }) {
                break;
            }
            self.open_bytes -= length;
            if let Some(next) = self.open.pop_front().filter(|next| next.claim.take()) {
                bytes += length;
                batch.push(next);
            }
        }
        batch
    }

    fn send(&mut self, round: Option<Arc<Round>>) {
        let ProducerSettings { acks, timeout, .. } = self.settings;
        self.may_pipeline = self.is_full() && acks == Acks::All && self.target.partitions.has_exchanges();
        let batch = self.take_batch();
        let Some(deadline) = batch.iter().map(|queued| queued.deadline).max() else { return };
        let (mut all, mut opaque, mut callers) =
            (Vec::with_capacity(batch.len()), None, Vec::with_capacity(batch.len()));
        for Queued { content, caller, .. } in batch {
            match content {
                Content::Record(record) => all.push(record),
                Content::Batch(batch) => opaque = Some((batch.count, batch.encode())),
            }
            callers.push(caller);
        }
        let (count, records) = opaque.unwrap_or_else(|| (saturating_u32(all.len()), records::encode(&all)));
        let stamps = self.idle.pop().unwrap_or_else(|| {
            let later = Seed::new(self.names.draw()).stream("producer of a partition", 0);
            Stamps::new(ProducerId::new(self.names.draw()), later)
        });
        let (left, bytes) = (deadline.saturating_duration_since(Instant::now()), records.len());
        let stamp = (acks == Acks::All).then_some(stamps.next());
        let produce = Produce { acks, timeout: left.min(timeout), count, stamp, records };
        let question = match self.in_flight.back() {
            Some(before) => Question::After(before.stamps.next(), produce),
            None => Question::Plain(PartitionRequest::Produce(produce)),
        };
        let until = self.target.partitions.client().now() + left;
        let request = LeaderRequest::begin(&self.target, Expected::default(), question, until, timeout);
        self.in_flight.push_back(InFlight { request, stamps, count, bytes, callers, _round: round });
    }

    /// Reports the result of the oldest batch to its senders.
    fn finish(&mut self) {
        let Some(InFlight { request, mut stamps, count, bytes, callers, _round }) =
            self.in_flight.pop_front()
        else {
            return;
        };
        // The batches behind a failed one fail, too, and so would those that are sent after them.
        self.may_pipeline &= !request.has_failed();
        let ended = request.end();
        stamps.ended(&ended.result, count);
        self.idle.push(stamps);
        let result = match (ended.route.map(|route| route.partition), ended.result) {
            (Some(partition), Ok(Answer::Produced { first })) => Ok((partition, first)),
            (_, Ok(_)) => Err(ProduceFailure::Unknown("unexpected answer".to_owned())),
            (_, Err(Unanswered::Failed(error))) => Err(error.into()),
            (_, Err(Unanswered::TooLate(reason))) => Err(ProduceFailure::TooLate(reason)),
            (_, Err(Unanswered::Refused(error))) => Err(error.into()),
            (_, Err(Unanswered::Unknown(reason))) => Err(ProduceFailure::Unknown(reason)),
        };
        match &result {
            Ok(_) => self.window.acknowledge(self.target.partitions.client().now(), bytes),
            Err(error) => tracing::debug!("a batch of {count} records: {error}"),
        }
        for (caller, index) in callers.into_iter().zip(0..) {
            let written = |(partition, first): (_, Option<Offset>)| Written {
                partition,
                offset: first.map(|first| first.plus(index)),
            };
            // The sender may have given up.
            let _ = caller.result.send(result.clone().map(written));
        }
    }
}
