//! The lag of a group member: the committed records of its partitions that it has not delivered yet.

use std::collections::BTreeMap;

use metrics::Gauge;

use crate::base::id::Offset;
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;

/// The lag of each partition.
pub(super) struct LagTracker {
    by_partition: SortedMap<u32, Progress>,
    /// The sum for all members of the group in this process.
    gauge: Gauge,
}

#[derive(Clone, Copy)]
struct Progress {
    /// The next offset to deliver.
    next_offset: Offset,
    /// The high watermark.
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

    /// Records a read that began at `first_offset`. All earlier records are delivered.
    pub(super) fn on_read(&mut self, partition: u32, first_offset: Offset, high_watermark: Offset) {
        self.set(partition, Some(Progress { next_offset: first_offset, high_watermark }));
    }

    /// Records the end of a partition. Reading begins at `first_offset`, unless it has begun already.
    pub(super) fn on_high_watermark(&mut self, partition: u32, first_offset: Offset, high_watermark: Offset) {
        let previous = self
            .by_partition
            .get(&partition)
            .copied()
            .unwrap_or(Progress { next_offset: first_offset, high_watermark });
        self.set(
            partition,
            Some(Progress {
                next_offset: previous.next_offset,
                high_watermark: high_watermark.max(previous.high_watermark),
            }),
        );
    }

    pub(super) fn on_delivered(&mut self, partition: u32, next_offset: Offset) {
        let progress =
            self.by_partition.get(&partition).map(|previous| Progress { next_offset, ..*previous });
        self.set(partition, progress);
    }

    pub(super) fn remove(&mut self, partition: u32) {
        self.set(partition, None);
    }

    pub(super) fn clear(&mut self) {
        for partition in Vec::from_iter(self.by_partition.keys().copied()) {
            self.remove(partition);
        }
    }

    pub(super) fn to_map(&self) -> BTreeMap<u32, u64> {
        self.by_partition.iter().map(|(partition, progress)| (*partition, progress.lag())).collect()
    }

    /// Replaces or removes the progress of a partition, and adjusts the gauge.
    fn set(&mut self, partition: u32, progress: Option<Progress>) {
        let previous = match progress {
            Some(progress) => self.by_partition.insert(partition, progress),
            None => self.by_partition.remove(&partition),
        };
        let old_lag = saturating_u32(previous.map_or(0, Progress::lag));
        let new_lag = saturating_u32(progress.map_or(0, Progress::lag));
        self.gauge.increment(f64::from(new_lag) - f64::from(old_lag));
    }
}

impl Drop for LagTracker {
    fn drop(&mut self) {
        self.clear();
    }
}
