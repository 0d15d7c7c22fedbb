//! The lag of a group member: the committed records of its partitions that it has not delivered yet.

use std::collections::BTreeMap;

use metrics::Gauge;

use crate::base::id::Offset;
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;

/// Tracks the lag of each partition of a member, and keeps the metric up to date.
pub(super) struct LagTracker {
    /// The progress in each partition, by partition number.
    by_partition: SortedMap<u32, Progress>,
    /// The total lag of all members of the group in this process. They share the gauge, so each only adds its changes.
    gauge: Gauge,
}

#[derive(Clone, Copy)]
struct Progress {
    /// The next offset to deliver.
    next_offset: Offset,
    high_watermark: Offset,
}

impl Progress {
    fn lag(self) -> u64 {
        self.high_watermark.value().saturating_sub(self.next_offset.value())
    }
}

impl LagTracker {
    pub(super) fn new(group: &str, topic: &str) -> LagTracker {
        let gauge = metrics::gauge!("rivven_group_lag_records", "group" => group.to_owned(), "topic" => topic.to_owned());
        // This makes the metric appear before the first read.
        gauge.increment(0);
        LagTracker { by_partition: SortedMap::new(), gauge }
    }

    /// Handles a read whose records begin at `next_offset`. All earlier records are delivered.
    pub(super) fn on_read(&mut self, partition: u32, next_offset: Offset, high_watermark: Offset) {
        self.insert(partition, Progress { next_offset, high_watermark });
    }

    /// Handles a new high watermark. `start_offset` is where reading will begin; it is ignored if the partition is tracked.
    pub(super) fn on_high_watermark(&mut self, partition: u32, start_offset: Offset, high_watermark: Offset) {
        let progress = match self.by_partition.get(&partition) {
            Some(previous) => {
                Progress { high_watermark: high_watermark.max(previous.high_watermark), ..*previous }
            }
            None => Progress { next_offset: start_offset, high_watermark },
        };
        self.insert(partition, progress);
    }

    /// Handles the delivery of the records before `next_offset` to the application.
    pub(super) fn on_delivered(&mut self, partition: u32, next_offset: Offset) {
        if let Some(&previous) = self.by_partition.get(&partition) {
            self.insert(partition, Progress { next_offset, ..previous });
        }
    }

    pub(super) fn remove(&mut self, partition: u32) {
        let old_lag = self.by_partition.remove(&partition).map_or(0, Progress::lag);
        self.adjust_gauge(old_lag, 0);
    }

    pub(super) fn clear(&mut self) {
        let partitions: Vec<u32> = self.by_partition.keys().copied().collect();
        for partition in partitions {
            self.remove(partition);
        }
    }

    /// Returns the lag in records, by partition number.
    pub(super) fn to_map(&self) -> BTreeMap<u32, u64> {
        self.by_partition.iter().map(|(partition, progress)| (*partition, progress.lag())).collect()
    }

    /// Sets the progress of a partition, and adjusts the gauge.
    fn insert(&mut self, partition: u32, progress: Progress) {
        let old_lag = self.by_partition.insert(partition, progress).map_or(0, Progress::lag);
        self.adjust_gauge(old_lag, progress.lag());
    }

    fn adjust_gauge(&self, old_lag: u64, new_lag: u64) {
        // Unlike a `u64`, a `u32` converts to a float without loss.
        self.gauge.increment(f64::from(saturating_u32(new_lag)) - f64::from(saturating_u32(old_lag)));
    }
}

impl Drop for LagTracker {
    fn drop(&mut self) {
        self.clear();
    }
}
