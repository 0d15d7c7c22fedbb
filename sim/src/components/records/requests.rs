//! Requests of producers and consumers, and the rules for their admission.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::ProducerId;
use rivven_cluster::partition::records::{self, OpaqueBatch, Record, RecordsError};
use rivven_cluster::partition::replica::io::{Acks, Stamp};
use rivven_cluster::partition::replicas::io::{
    Consume, Output, PartitionRequest, PartitionRequestError, Produce,
};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::time::WallSeconds;

use super::{Mark, NODE_UNDER_TEST, UNSET_CLOCK_SECONDS, World};
use crate::kit::runtime::choice::below;

/// Number of producers that a partition is documented to remember.
const PRODUCERS_MAX: u64 = 4096;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Format ID of the opaque batches, whose encoding the application chooses.
const OPAQUE_FORMAT: u8 = 1;
/// Length of the checksum with which encoded records begin.
const CHECKSUM_BYTES: usize = 8;

/// The encoded records of one batch, with their number.
pub(super) struct EncodedRecords {
    pub(super) count: u32,
    pub(super) records: Bytes,
}

impl World {
    /// Sends a random produce request, and checks whether it is appended or rejected.
    pub(super) fn produce(&mut self) {
        let produce = self.random_produce();
        let is_valid = self.is_valid_produce(&produce);
        let waiting_producer_count = self.pending_requests.len() - self.waiting_consumer_count();
        let is_at_limit = waiting_producer_count >= self.settings.waiting_max;
        let is_in_sequence = self.is_in_sequence(&produce);
        let log_end_before = self.log.end;
        let error = self.send_request(PartitionRequest::Produce(produce));
        let appended_batch = self.log.batch_at(log_end_before);
        if let Some(batch) = appended_batch {
            assert_eq!(error, None, "a rejected batch was appended");
            assert!(is_in_sequence, "{batch:?} is out of sequence");
            let WallSeconds(timestamp) = batch.time;
            assert_ne!(timestamp, UNSET_CLOCK_SECONDS, "a batch has the time of a clock that was never set");
        }
        let is_rejected_as_invalid = matches!(
            error,
            Some(
                PartitionRequestError::TooLarge { .. }
                    | PartitionRequestError::Malformed(_)
                    | PartitionRequestError::StampWithoutAll
            )
        );
        assert_eq!(is_rejected_as_invalid, !is_valid, "the validation of a batch ended with {error:?}");
        self.marks.add_if(Mark::Invalid, !is_valid);
        let expects_busy = is_valid && is_at_limit;
        self.check_backpressure(expects_busy, error.as_ref());
    }

    /// Returns `false` if the model knows the producer of a batch, and expects another sequence number.
    fn is_in_sequence(&self, produce: &Produce) -> bool {
        // A stamp is the ID and the sequence number of an idempotent producer.
        let Some(stamp) = produce.stamp else { return true };
        let Some(next_sequence) = self.log.next_sequences.get(&stamp.producer) else { return true };
        *next_sequence == stamp.sequence
    }

    fn random_produce(&mut self) -> Produce {
        let EncodedRecords { count, records } = self.random_records();
        let stamp = self.random_stamp();
        let mut produce = Produce { acks: Acks::All, timeout: REQUEST_TIMEOUT, count, stamp, records };
        if self.rng.chance(1, 4) {
            produce.acks = self.pick(&[Acks::None, Acks::Leader]);
        }
        if self.rng.chance(1, 8) {
            produce.records = OpaqueBatch::new(OPAQUE_FORMAT, count, produce.records).encode();
        }
        // One request in twenty gets each defect: a wrong record count, a wrong checksum, or truncated records.
        match self.rng.below(20) {
            0 => produce.count = self.pick(&[0, count - 1, count + 1, u32::MAX]),
            1 => produce.records = self.flip_bit(&produce.records),
            2 => produce.records = self.truncate_with_valid_checksum(&produce.records),
            _ => {}
        }
        produce
    }

    fn truncate_with_valid_checksum(&mut self, encoded: &[u8]) -> Bytes {
        let truncated_length = to_usize(self.rng.between(to_u64(CHECKSUM_BYTES), to_u64(encoded.len())));
        let body = &encoded[CHECKSUM_BYTES..truncated_length];
        [&records::checksum(body).to_le_bytes(), body].concat().into()
    }

    /// Validates a batch with the decoders of consumers, which the node does not use.
    fn is_valid_produce(&self, produce: &Produce) -> bool {
        let is_readable = match OpaqueBatch::decode(&produce.records) {
            // Only a cluster that has an ID accepts opaque batches.
            Ok(Some(batch)) => self.has_cluster_id && batch.count == produce.count,
            // Any other batch must consist of plain records in their canonical encoding.
            Ok(None) | Err(_) => records::decode(&produce.records, produce.count)
                .is_ok_and(|decoded_records| records::encode(&decoded_records) == produce.records),
        };
        let has_valid_size = produce.count > 0 && produce.records.len() <= self.settings.batch_bytes_max;
        // An idempotent producer must use `Acks::All`. Otherwise, it gets `StampWithoutAll`.
        let has_valid_acks = produce.stamp.is_none() || produce.acks == Acks::All;
        is_readable && has_valid_size && has_valid_acks
    }

    pub(super) fn random_records(&mut self) -> EncodedRecords {
        let count = self.pick(&[1, 2, 3]);
        let random_record = |_| Record {
            key: self.rng.chance(1, 2).then(|| Bytes::from("key")),
            value: Bytes::copy_from_slice(&self.rng.draw().to_le_bytes()),
        };
        let plain_records: Vec<Record> = (0..count).map(random_record).collect();
        EncodedRecords { count, records: records::encode(&plain_records) }
    }

    /// Draws a producer with a sequence number near its next one, or `None` for a producer that is not idempotent.
    pub(super) fn random_stamp(&mut self) -> Option<Stamp> {
        let producer = ProducerId::new(self.rng.below(3));
        let next_sequence = self.log.next_sequences.get(&producer).copied().unwrap_or_default();
        // A negative error makes the batch a retry, and a positive one leaves a gap.
        let sequence_error = self.pick(&[-2, -1, 0, 0, 0, 1]);
        let sequence = next_sequence.saturating_add_signed(sequence_error);
        self.rng.chance(1, 2).then_some(Stamp { producer, sequence })
    }

    /// Returns a copy with one flipped bit, and checks that both decoders reject it.
    pub(super) fn flip_bit(&mut self, intact: &[u8]) -> Bytes {
        let mut bytes = intact.to_vec();
        let bit_mask: u8 = 1 << self.rng.below(8);
        let position = below(&mut self.rng, intact.len());
        bytes[position] ^= bit_mask;
        let damaged = Bytes::from(bytes);
        // The checksum is verified first, so the record count does not matter.
        let any_record_count = 1;
        assert_eq!(
            records::decode(&damaged, any_record_count),
            Err(RecordsError::Checksum),
            "damaged records were decoded"
        );
        assert_eq!(OpaqueBatch::decode(&damaged), Err(RecordsError::Checksum), "a damaged batch was decoded");
        damaged
    }

    /// Sends a random consume request, and checks whether it is rejected as busy.
    pub(super) fn consume(&mut self) {
        let consume = Consume {
            from: self.random_offset_near_log(),
            // Size limit of the response.
            bytes: self.pick(&[0, 100, u32::MAX]),
            wait: self.pick(&[Duration::ZERO, REQUEST_TIMEOUT, Duration::MAX]),
            // Whether a follower may serve the read.
            from_anybody: self.rng.chance(3, 4),
        };
        let is_at_limit =
            self.waiting_consumer_count() + self.pending_reads.len() >= self.settings.waiting_max;
        let error = self.send_request(PartitionRequest::Consume(consume));
        self.check_backpressure(is_at_limit, error.as_ref());
    }

    fn waiting_consumer_count(&self) -> usize {
        self.pending_requests
            .values()
            .filter(|request| matches!(request, PartitionRequest::Consume(_)))
            .count()
    }

    /// Checks that a request was rejected as busy if and only if that is expected.
    fn check_backpressure(&mut self, expects_busy: bool, error: Option<&PartitionRequestError>) {
        assert_eq!(
            error == Some(&PartitionRequestError::Busy),
            expects_busy,
            "a limit was misjudged: {error:?}"
        );
        self.marks.add_if(Mark::Busy, expects_busy);
    }

    /// Lets new producers write to a new topic, and checks that the partition remembers the latest [`PRODUCERS_MAX`] of them.
    pub(super) fn flood_with_producers(&mut self) {
        self.replace_topic();
        self.elect(NODE_UNDER_TEST);
        // Only a few runs exceed the limit, because that is slow.
        let exceeds_limit = self.rng.chance(1, 60);
        let producer_count = if exceeds_limit { PRODUCERS_MAX + 2 } else { 2 };
        let first_stamp_of = |producer| Stamp { producer: ProducerId::new(producer), sequence: 0 };
        for producer in 0..producer_count {
            let records = records::encode(&[Record::default()]);
            let produce = Produce {
                acks: Acks::All,
                timeout: Duration::ZERO,
                count: 1,
                stamp: Some(first_stamp_of(producer)),
                records,
            };
            assert_eq!(
                self.send_request(PartitionRequest::Produce(produce)),
                None,
                "a valid batch was rejected"
            );
            // The request times out, which frees capacity for the next one.
            self.run_deferred_work();
            self.advance_seconds(1);
        }
        for producer in 0..producer_count {
            let later_producer_count = producer_count - producer - 1;
            let is_among_latest = later_producer_count < PRODUCERS_MAX;
            assert_eq!(
                self.replicas.remembers(self.partition, first_stamp_of(producer)),
                is_among_latest,
                "memory of producer {producer}"
            );
            self.marks.add_if(Mark::Evicted, !is_among_latest);
        }
    }

    /// Sends a request, and returns its error if it is rejected at once.
    fn send_request(&mut self, partition_request: PartitionRequest) -> Option<PartitionRequestError> {
        self.drain_outputs();
        self.last_request_id = self.last_request_id.next();
        self.print_event(&(self.last_request_id, &partition_request));
        self.pending_requests.insert(self.last_request_id, partition_request.clone());
        let required_leader_epoch = None;
        self.replicas.handle_ask(
            self.now,
            self.last_request_id,
            (self.partition, required_leader_epoch),
            partition_request,
        );
        for output in self.drain_outputs() {
            if let Output::Reply { answer: Err(error), .. } = output {
                return Some(error);
            }
        }
        None
    }
}
