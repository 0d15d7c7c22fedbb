//! The disk of a node: its records, and how many of them are durable.
//!
//! It loses data as Linux does. If a process is killed, its records stay in the page cache, where the next process
//! finds them. A loss of power destroys the records that no sync has covered.

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Stream;

use crate::kit::faults::CrashMode;

/// Records of one node, in the order in which they were written.
#[derive(Clone, Debug, Hash)]
pub(super) struct Disk<R> {
    records: Vec<R>,
    /// Length of the prefix of `records` that survives a power loss.
    durable_count: usize,
}

// Deriving it would require `R: Default`.
impl<R> Default for Disk<R> {
    fn default() -> Disk<R> {
        Disk { records: Vec::new(), durable_count: 0 }
    }
}

impl<R> Disk<R> {
    pub(super) fn records(&self) -> &[R] {
        &self.records
    }

    pub(super) fn write(&mut self, record: R) {
        self.records.push(record);
    }

    /// Marks the first `record_count` records as durable, when their sync completes. Durable records stay durable.
    pub(super) fn mark_durable(&mut self, record_count: usize) {
        assert!(record_count <= self.records.len(), "a sync covers records that are not there");
        self.durable_count = self.durable_count.max(record_count);
    }

    /// Returns the number of records that a loss of power can destroy.
    pub(super) fn unsynced_count(&self) -> usize {
        self.records.len() - self.durable_count
    }

    /// Simulates a power loss that destroys the last `lost_count` records.
    pub(super) fn lose_power(&mut self, lost_count: usize) {
        assert!(lost_count <= self.unsynced_count(), "a loss of power takes durable records");
        self.records.truncate(self.records.len() - lost_count);
        // The page cache is gone, so the remaining records are on the disk itself.
        self.durable_count = self.records.len();
    }

    /// Removes the records that are lost when the process ends.
    ///
    /// A killed process loses none. A loss of power destroys records that are not durable: all of them ([`CrashMode::Lost`]),
    /// all from a random one on ([`CrashMode::Torn`]), or a random subset ([`CrashMode::Reordered`]).
    pub(super) fn crash(&mut self, crash_mode: CrashMode, rng: &mut Stream) {
        let unsynced_count = self.unsynced_count();
        match crash_mode {
            CrashMode::Killed => {}
            CrashMode::Lost => self.lose_power(unsynced_count),
            CrashMode::Torn => {
                // Anything from none to all of the unsynced records survives.
                let kept_count = rng.below(to_u64(unsynced_count).saturating_add(1));
                self.lose_power(unsynced_count - to_usize(kept_count));
            }
            CrashMode::Reordered => {
                let unsynced_records = self.records.split_off(self.durable_count);
                for record in unsynced_records {
                    if rng.chance(1, 2) {
                        self.records.push(record);
                    }
                }
                // As after any power loss, the surviving records are on the disk itself.
                self.durable_count = self.records.len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::rng::Seed;

    use super::*;

    /// Creates a disk with the records 1 to 9. The first 4 are durable.
    fn disk() -> Disk<u64> {
        let mut disk = Disk::default();
        for record in 1..=9 {
            disk.write(record);
        }
        disk.mark_durable(4);
        disk.mark_durable(2);
        disk
    }

    #[test]
    fn unsynced_records_survive_a_kill_but_not_a_later_power_loss() {
        let mut disk = disk();
        let mut rng = Seed::new(1).stream("cut", 0);
        disk.crash(CrashMode::Killed, &mut rng);
        assert_eq!(disk.records(), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
        disk.crash(CrashMode::Lost, &mut rng);
        assert_eq!(disk.records(), [1, 2, 3, 4]);
    }

    #[test]
    fn power_loss_preserves_durable_records() {
        let mut has_gap = false;
        let mut has_tail = false;
        for seed in 0..100 {
            let mut rng = Seed::new(seed).stream("cut", 0);
            let mut torn = disk();
            let mut reordered = disk();
            torn.crash(CrashMode::Torn, &mut rng);
            reordered.crash(CrashMode::Reordered, &mut rng);
            assert!((4..=9).contains(&torn.records().len()));
            assert!((1..).zip(torn.records()).all(|(index, record)| index == *record), "no gaps");
            assert!(reordered.records().starts_with(&[1, 2, 3, 4]));
            has_tail |= torn.records().len() > 4;
            has_gap |= reordered.records().ends_with(&[9]) && reordered.records().len() < 9;
        }
        assert!(has_gap && has_tail);
    }
}
