//! A model of the partition's log, which checks each change that the node requests.

use core::time::Duration;
use std::collections::VecDeque;

use rivven_cluster::id::{Offset, ProducerId};
use rivven_cluster::partition::log::What;
use rivven_cluster::partition::records;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::primitives::saturating_u32;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::{Instant, WallSeconds};

pub(super) const RETENTION_SECONDS: u32 = 100;
/// Time in which a producer may retry. A batch is kept for that long, whatever its timestamp.
pub(super) const RETRY_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub(super) struct Log {
    /// Offset of the first record. After a trim, it may be inside the first batch.
    pub(super) start: Offset,
    /// Offset after the last record.
    pub(super) end: Offset,
    batches: VecDeque<AppendedBatch>,
    /// Next sequence number of each producer that has written since records were last removed from the log.
    pub(super) next_sequences: SortedMap<ProducerId, u64>,
    /// Lowest timestamp of all batches that ever began at each offset, including truncated ones.
    lowest_timestamps: SortedMap<Offset, WallSeconds>,
}

#[derive(Clone)]
struct AppendedBatch {
    batch: Batch,
    appended_at: Instant,
}

impl Log {
    pub(super) fn apply(&mut self, now: Instant, operation: &What) {
        match operation {
            What::Append(batch) => self.append(now, batch),
            What::Truncate(new_end) => self.truncate(*new_end),
            What::Trim(new_start) => self.trim(*new_start),
            What::Restart(new_start) => *self = Log { start: *new_start, end: *new_start, ..Log::default() },
            What::Remove => *self = Log::default(),
            // The model does not track the high watermark.
            What::Committed(_) => {}
        }
    }

    fn append(&mut self, now: Instant, batch: &Batch) {
        assert!(self.is_continued_by(batch), "{batch:?} does not continue the log at {}", self.end);
        // `is_sound` verifies the checksum.
        assert!(records::is_sound(&batch.records), "{batch:?} is damaged");
        self.end = batch.end();
        self.batches.push_back(AppendedBatch { batch: batch.clone(), appended_at: now });
        let lowest_timestamp = self.lowest_timestamps.entry(batch.first).or_insert(batch.time);
        *lowest_timestamp = batch.time.min(*lowest_timestamp);
        // The batch of an idempotent producer has a stamp: the producer's ID and sequence number.
        if let Some(stamp) = batch.stamp {
            self.next_sequences.insert(stamp.producer, stamp.sequence + u64::from(batch.count));
        }
    }

    /// Removes the records from `new_end` on.
    fn truncate(&mut self, new_end: Offset) {
        assert!((self.start..self.end).contains(&new_end), "a truncation at {new_end} is outside the log");
        self.end = new_end;
        if new_end == self.start {
            self.batches.clear();
        } else {
            self.batches.retain(|appended| appended.batch.first < new_end);
        }
        // The new end may be inside the last batch.
        if let Some(AppendedBatch { batch, .. }) = self.batches.back_mut() {
            batch.count = saturating_u32(new_end.value() - batch.first.value());
        }
        self.next_sequences.clear();
    }

    /// Removes the records before `new_start`.
    fn trim(&mut self, new_start: Offset) {
        assert!(self.start < new_start && new_start <= self.end, "a trim at {new_start} is outside the log");
        self.start = new_start;
        self.batches.retain(|appended| new_start < appended.batch.end());
        self.next_sequences.clear();
    }

    /// Returns whether `batch` may be appended next.
    pub(super) fn is_continued_by(&self, batch: &Batch) -> bool {
        let overflows_offsets = self.end.value().checked_add(batch.count.into()).is_none();
        let has_valid_count = batch.count > 0 && !overflows_offsets;
        let has_valid_epoch = self.batches.back().is_none_or(|last| last.batch.epoch <= batch.epoch);
        batch.first == self.end && has_valid_count && has_valid_epoch
    }

    /// Returns the batch that contains the record at `offset`.
    pub(super) fn batch_at(&self, offset: Offset) -> Option<&Batch> {
        let position = self.batches.partition_point(|appended| appended.batch.end() <= offset);
        let batch = &self.batches.get(position)?.batch;
        (batch.first <= offset).then_some(batch)
    }

    /// Checks that retention may delete the batches before `new_start`.
    ///
    /// `wall_clock_max` is the latest time that the node may believe it is.
    pub(super) fn assert_expired(&self, new_start: Offset, now: Instant, wall_clock_max: WallSeconds) {
        let retention = Duration::from_secs(RETENTION_SECONDS.into());
        let deleted_batches = self.batches.iter().take_while(|appended| appended.batch.first < new_start);
        for AppendedBatch { batch, appended_at } in deleted_batches {
            // Retention may date a batch by the timestamp of a later batch.
            let mut possible_timestamps =
                self.lowest_timestamps.range(batch.first..).map(|(_, timestamp)| timestamp);
            let may_look_expired =
                possible_timestamps.any(|timestamp| timestamp.plus(retention) < wall_clock_max);
            let minimum_age = if may_look_expired { RETRY_WINDOW } else { retention };
            assert!(*appended_at + minimum_age <= now, "{batch:?} has expired early");
        }
    }
}
