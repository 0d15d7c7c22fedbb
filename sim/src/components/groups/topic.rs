//! The topic of a simulated group: a model of the committed records, and of what their leaders answer.

use bytes::Bytes;
use rivven_cluster::id::{LeaderEpoch, Offset};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError};
use rivven_cluster::rng::Stream;
use rivven_cluster::time::WallSeconds;

/// One partition. Each record has a unique value.
#[derive(Clone, Default)]
pub(super) struct Partition {
    pub(super) epoch: LeaderEpoch,
    /// All batches, including the deleted ones before `start_offset`.
    batches: Vec<Batch>,
    /// The log start offset. The records before it are deleted.
    start_offset: Offset,
    /// Log of the leader before the last unclean election. The next unclean election can bring it back.
    previous_log: Vec<Batch>,
    /// The stale high watermark that a new leader reports until its first write.
    pub(super) stale_high_watermark: Option<Offset>,
}

impl Partition {
    fn end_offset(&self) -> Offset {
        self.batches.last().map(Batch::end).unwrap_or_default()
    }

    /// Appends a batch. The time makes the values of its records unique.
    pub(super) fn append(&mut self, time_millis: u64, record_count: u32) {
        let new_records: Vec<Record> = (0..record_count)
            .map(|position| Record { key: None, value: format!("{time_millis}.{position}").into() })
            .collect();
        self.batches.push(Batch {
            first: self.end_offset(),
            epoch: self.epoch,
            count: record_count,
            // The producer is not idempotent, so the batch has no sequence number.
            stamp: None,
            time: WallSeconds::UNKNOWN,
            records: records::encode(&new_records),
        });
        self.stale_high_watermark = None;
    }

    /// Elects a leader with the same log. Its high watermark may be stale.
    pub(super) fn elect_leader(&mut self, rng: &mut Stream) {
        self.epoch = self.epoch.next();
        let earlier_high_watermark = self.random_boundary(rng);
        self.stale_high_watermark = rng.chance(1, 2).then_some(earlier_high_watermark);
    }

    /// Elects a leader with a shorter log, or with that of an earlier leader. Returns the values of the lost records.
    pub(super) fn elect_unclean_leader(&mut self, rng: &mut Stream) -> Vec<Bytes> {
        let previous_values = self.retained_values();
        let truncation_offset = self.random_boundary(rng);
        let truncates = self.previous_log.is_empty() || rng.chance(1, 2);
        let new_log = if truncates {
            self.batches.iter().filter(|batch| batch.end() <= truncation_offset).cloned().collect()
        } else {
            core::mem::take(&mut self.previous_log)
        };
        self.previous_log = core::mem::replace(&mut self.batches, new_log);
        self.elect_leader(rng);
        let remaining_values = self.retained_values();
        previous_values.into_iter().filter(|value| !remaining_values.contains(value)).collect()
    }

    /// Deletes the records before a random offset, as retention does.
    pub(super) fn trim(&mut self, rng: &mut Stream) {
        self.start_offset = self.random_boundary(rng);
        self.stale_high_watermark = None;
        self.previous_log.clear();
    }

    /// Draws an offset from the start to the end of the log, and rounds it down to the end of a batch, or to 0.
    fn random_boundary(&self, rng: &mut Stream) -> Offset {
        let offset = Offset::new(rng.between(self.start_offset.value(), self.end_offset().value() + 1));
        self.batches.iter().map(Batch::end).rfind(|end| *end <= offset).unwrap_or_default()
    }

    /// Returns the values of the records that are not deleted.
    pub(super) fn retained_values(&self) -> Vec<Bytes> {
        let retained_batches = self.batches.iter().filter(|batch| self.start_offset < batch.end());
        let decoded = retained_batches
            .flat_map(|batch| records::decode(&batch.records, batch.count).expect("it was encoded here"));
        decoded.map(|record| record.value).collect()
    }

    /// Answers a reader as the leader would. A reader requests either records or the offsets of the log.
    pub(super) fn answer(&self, request: &PartitionRequest) -> Result<Answer, PartitionRequestError> {
        let start = self.start_offset;
        let high_watermark = self.stale_high_watermark.unwrap_or(self.end_offset());
        let PartitionRequest::Consume(consume) = request else {
            return Ok(Answer::Offsets {
                start,
                high_watermark,
                end: self.end_offset(),
                followers: Vec::new(),
            });
        };
        // With a stale high watermark, a leader cannot tell that an offset is beyond the end.
        let is_beyond_end = high_watermark < consume.from && self.stale_high_watermark.is_none();
        if consume.from < start || is_beyond_end {
            return Err(PartitionRequestError::OutOfRange { start, end: high_watermark });
        }
        let unread_batches =
            self.batches.iter().filter(|batch| consume.from < batch.end() && batch.end() <= high_watermark);
        // A reader that searches for the offset at which its log has diverged requests one byte, because it needs only one batch.
        let wants_one_batch = consume.bytes == 1;
        let batch_count_max = if wants_one_batch { 1 } else { 3 };
        let batches = unread_batches.take(batch_count_max).cloned().collect();
        Ok(Answer::Consumed { batches, high_watermark })
    }
}
