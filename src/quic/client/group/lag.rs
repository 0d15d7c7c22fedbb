//! The lag of a group member: the committed records of its partitions that it has not delivered yet.

use std::collections::BTreeMap;

use metrics::Gauge;

use crate::base::id::Offset;
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;

/// The lag of each partition.
pub(super) struct Lags {
    by_partition: SortedMap<u32, Progress>,
    /// The sum for all members of the group in this process.
    gauge: Gauge,
}

#[derive(Clone, Copy)]
struct Progress {
    /// The next offset to deliver.
    next: Offset,
    /// The high watermark.
    end: Offset,
}

impl Progress {
    fn lag(self) -> u64 {
        self.end.value().saturating_sub(self.next.value())
    }
}

impl Lags {
    pub(super) fn new(group: &str, topic: &str) -> Lags {
        let gauge = metrics::gauge!("rivven_group_lag_records", "group" => group.to_owned(), "topic" => topic.to_owned());
        gauge.increment(0);
        Lags { by_partition: SortedMap::new(), gauge }
    }

    /// Records a read that began at `first`. All earlier records are delivered.
    pub(super) fn record_read(&mut self, number: u32, first: Offset, end: Offset) {
        self.set(number, Some(Progress { next: first, end }));
    }

    /// Records the end of a partition. Reading begins at `first`, unless it has begun already.
    pub(super) fn record_end(&mut self, number: u32, first: Offset, end: Offset) {
        let known = self.by_partition.get(&number).copied().unwrap_or(Progress { next: first, end });
        self.set(number, Some(Progress { next: known.next, end: end.max(known.end) }));
    }

    pub(super) fn record_delivered(&mut self, number: u32, next: Offset) {
        self.set(number, self.by_partition.get(&number).map(|known| Progress { next, end: known.end }));
    }

    pub(super) fn remove(&mut self, number: u32) {
        self.set(number, None);
    }

    pub(super) fn clear(&mut self) {
        for number in Vec::from_iter(self.by_partition.keys().copied()) {
            self.remove(number);
        }
    }

    pub(super) fn all(&self) -> BTreeMap<u32, u64> {
        self.by_partition.iter().map(|(number, progress)| (*number, progress.lag())).collect()
    }

    fn set(&mut self, number: u32, progress: Option<Progress>) {
        let before = match progress {
            Some(progress) => self.by_partition.insert(number, progress),
            None => self.by_partition.remove(&number),
        };
        let old_lag = saturating_u32(before.map_or(0, Progress::lag));
        let new_lag = saturating_u32(progress.map_or(0, Progress::lag));
        self.gauge.increment(f64::from(new_lag) - f64::from(old_lag));
    }
}

impl Drop for Lags {
    fn drop(&mut self) {
        self.clear();
    }
}
