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
    pub(super) start: Offset,
    pub(super) end: Offset,
    /// The batches, each with the time of its append.
    batches: VecDeque<(Batch, Instant)>,
    /// Next sequence number of each producer that has written since the log last lost records.
    pub(super) next_sequences: SortedMap<ProducerId, u64>,
    /// The lowest timestamp that was ever appended at each offset. A batch may inherit the timestamp of a later batch.
    lowest_timestamps: SortedMap<Offset, WallSeconds>,
}

impl Log {
    pub(super) fn apply(&mut self, now: Instant, operation: &What) {
        match operation {
            What::Append(batch) => return self.append(now, batch),
            What::Committed(_) => return,
            What::Truncate(end) => {
                assert!((self.start..self.end).contains(end), "a truncation at {end} is outside the log");
                self.end = *end;
                self.batches.retain(|(batch, _)| batch.first.max(self.start) < *end);
                if let Some((last_batch, _)) = self.batches.back_mut() {
                    last_batch.count = saturating_u32(end.value() - last_batch.first.value());
                }
            }
            What::Trim(start) => {
                assert!(self.start < *start && *start <= self.end, "a trim at {start} is outside the log");
                self.start = *start;
                self.batches.retain(|(batch, _)| *start < batch.end());
            }
            What::Restart(start) => *self = Log { start: *start, end: *start, ..Log::default() },
            What::Remove => *self = Log::default(),
        }
        self.next_sequences.clear();
    }

    fn append(&mut self, now: Instant, batch: &Batch) {
        assert!(self.is_continued_by(batch), "{batch:?} does not continue the log at {}", self.end);
        assert!(records::is_sound(&batch.records), "{batch:?} is damaged");
        self.end = batch.end();
        self.batches.push_back((batch.clone(), now));
        let lowest_timestamp = self.lowest_timestamps.entry(batch.first).or_insert(batch.time);
        *lowest_timestamp = batch.time.min(*lowest_timestamp);
        if let Some(stamp) = batch.stamp {
            self.next_sequences.insert(stamp.producer, stamp.sequence + u64::from(batch.count));
        }
    }

    pub(super) fn is_continued_by(&self, batch: &Batch) -> bool {
        let has_valid_count = batch.count > 0 && u64::from(batch.count) <= u64::MAX - self.end.value();
        let has_valid_epoch =
            self.batches.back().is_none_or(|(last_batch, _)| last_batch.epoch <= batch.epoch);
        batch.first == self.end && has_valid_count && has_valid_epoch
    }

    /// Returns the batch with the record at an offset.
    pub(super) fn batch_at(&self, offset: Offset) -> Option<&Batch> {
        let position = self.batches.partition_point(|(batch, _)| batch.end() <= offset);
        let (batch, _) = self.batches.get(position)?;
        (batch.first <= offset).then_some(batch)
    }

    /// Checks that retention may delete the batches before `new_start`, if no clock has shown more than `wall_clock_max`.
    pub(super) fn assert_expired(&self, new_start: Offset, now: Instant, wall_clock_max: WallSeconds) {
        let retention = Duration::from_secs(RETENTION_SECONDS.into());
        for (batch, appended_at) in self.batches.iter().take_while(|(batch, _)| batch.first < new_start) {
            let may_have_old_timestamp = self
                .lowest_timestamps
                .range(batch.first..)
                .any(|(_, time)| time.plus(retention) < wall_clock_max);
            let minimum_age = if may_have_old_timestamp { RETRY_WINDOW } else { retention };
            assert!(*appended_at + minimum_age <= now, "{batch:?} has expired early");
        }
    }
}
