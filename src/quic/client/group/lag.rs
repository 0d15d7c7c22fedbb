//! The lag of a group member: the committed records of its partitions that it has not delivered yet.

use std::collections::BTreeMap;

use metrics::Gauge;

use crate::base::id::Offset;
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;

/// The next offset to deliver and the high watermark of each partition.
pub(super) struct Lags {
    of: SortedMap<u32, (Offset, Offset)>,
    /// The sum for all members of the group in this process.
    gauge: Gauge,
}

fn lag(next: Offset, end: Offset) -> u64 {
    end.value().saturating_sub(next.value())
}

impl Lags {
    pub(super) fn new(group: &str, topic: &str) -> Lags {
        let gauge = metrics::gauge!("rivven_group_lag_records", "group" => group.to_owned(), "topic" => topic.to_owned());
        gauge.increment(0);
        Lags { of: SortedMap::new(), gauge }
    }

    /// Notes a read that began at `first`. All earlier records are delivered.
    pub(super) fn note_read(&mut self, number: u32, first: Offset, end: Offset) {
        self.set(number, Some((first, end)));
    }

    /// Notes the end of a partition. Reading begins at `first`, unless it has begun already.
    pub(super) fn note_end(&mut self, number: u32, first: Offset, end: Offset) {
        let (next, known) = self.of.get(&number).copied().unwrap_or((first, end));
        self.set(number, Some((next, end.max(known))));
    }

    pub(super) fn note_delivered(&mut self, number: u32, next: Offset) {
        self.set(number, self.of.get(&number).map(|(_, end)| (next, *end)));
    }

    pub(super) fn remove(&mut self, number: u32) {
        self.set(number, None);
    }

    pub(super) fn clear(&mut self) {
        for number in Vec::from_iter(self.of.keys().copied()) {
            self.remove(number);
        }
    }

    pub(super) fn all(&self) -> BTreeMap<u32, u64> {
        self.of.iter().map(|(number, (next, end))| (*number, lag(*next, *end))).collect()
    }

    fn set(&mut self, number: u32, offsets: Option<(Offset, Offset)>) {
        let before = match offsets {
            Some(offsets) => self.of.insert(number, offsets),
            None => self.of.remove(&number),
        };
        let [before, after] =
            [before, offsets].map(|it| saturating_u32(it.map_or(0, |(next, end)| lag(next, end))));
        self.gauge.increment(f64::from(after) - f64::from(before));
    }
}

impl Drop for Lags {
    fn drop(&mut self) {
        self.clear();
    }
}
