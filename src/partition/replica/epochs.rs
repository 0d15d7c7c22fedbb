//! The start offset of each leader epoch in a log, for finding where two logs diverge (KIP-101).
//!
//! A single leader writes all records of a leader epoch. If two logs have a record of the same epoch at the same
//! offset, they are therefore identical up to that offset. A follower sends the epoch of its last record, and the
//! leader responds with the offset at which that epoch ends in its own log. If the leader's log lacks that epoch, it
//! uses the closest earlier one.

use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, Offset};

/// The leader epochs of a log, each with the offset of its first record, in ascending order.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Epochs {
    starts: Vec<(LeaderEpoch, Offset)>,
}

impl Epochs {
    /// Starts `epoch` at the end of the log, unless it is already the last epoch.
    ///
    /// A new leader calls this once, and a follower calls it for each batch. It removes all epochs after `epoch`, and any that
    /// has no records because it also starts at `log_end`.
    pub fn begin(&mut self, epoch: LeaderEpoch, log_end: Offset) {
        let kept_count = self
            .starts
            .partition_point(|(known_epoch, epoch_start)| *known_epoch <= epoch && *epoch_start < log_end);
        self.starts.truncate(kept_count);
        let has_begun = self.starts.last().is_some_and(|(last_epoch, _)| *last_epoch == epoch);
        if !has_begun {
            self.starts.push((epoch, log_end));
        }
    }

    /// Removes the epochs that begin at `log_end` or later, after the log was truncated to `log_end`.
    pub fn truncate(&mut self, log_end: Offset) {
        let kept_count = self.starts.partition_point(|(_, epoch_start)| *epoch_start < log_end);
        self.starts.truncate(kept_count);
    }

    /// Removes the epochs that end at `log_start` or earlier, after the log was trimmed to `log_start`.
    pub fn trim(&mut self, log_start: Offset) {
        let begun_count = self.starts.partition_point(|(_, epoch_start)| *epoch_start <= log_start);
        // The last epoch that begins at or before `log_start` contains it, and stays.
        let ended_count = begun_count.saturating_sub(1);
        self.starts.drain(..ended_count);
        if let Some((_, epoch_start)) = self.starts.first_mut()
            && *epoch_start < log_start
        {
            *epoch_start = log_start;
        }
    }

    /// Removes all epochs, after the log was emptied.
    pub fn clear(&mut self) {
        self.starts.clear();
    }

    /// Returns the latest known epoch that is not after `epoch`, and its end offset in a log that ends at `log_end`.
    ///
    /// If all known epochs are later, returns `None` and the start offset of the first of them.
    #[must_use]
    pub fn end_of(&self, epoch: LeaderEpoch, log_end: Offset) -> (Option<LeaderEpoch>, Offset) {
        let split_position = self.starts.partition_point(|(known_epoch, _)| *known_epoch <= epoch);
        let (epochs_not_after, later_epochs) = self.starts.split_at(split_position);
        let found_epoch = epochs_not_after.last().map(|(known_epoch, _)| *known_epoch);
        // An epoch ends where the next one starts, and the last epoch ends with the log.
        let epoch_end = later_epochs.first().map_or(log_end, |(_, next_start)| *next_start);
        (found_epoch, epoch_end)
    }

    /// Returns the epoch of the last record of a log that ends at `log_end`.
    #[must_use]
    pub fn of_last_record(&self, log_end: Offset) -> Option<LeaderEpoch> {
        self.starts.iter().rev().find(|(_, epoch_start)| *epoch_start < log_end).map(|(epoch, _)| *epoch)
    }

    /// Iterates over all epochs and their first offsets, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (LeaderEpoch, Offset)> {
        self.starts.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epochs(of: &[(u64, u64)]) -> Epochs {
        let mut epochs = Epochs::default();
        for (epoch, start) in of.iter() {
            epochs.begin(LeaderEpoch::new(*epoch), Offset::new(*start));
        }
        epochs
    }

    fn end_of(epochs: &Epochs, epoch: u64) -> (Option<u64>, u64) {
        let (known_epoch, end) = epochs.end_of(LeaderEpoch::new(epoch), Offset::new(20));
        (known_epoch.map(LeaderEpoch::value), end.value())
    }

    #[test]
    fn an_epoch_ends_where_the_next_one_begins() {
        let epochs = epochs(&[(2, 3), (4, 7), (5, 10)]);
        assert_eq!(end_of(&epochs, 1), (None, 3));
        assert_eq!(end_of(&epochs, 2), (Some(2), 7));
        assert_eq!(end_of(&epochs, 3), (Some(2), 7));
        assert_eq!(end_of(&epochs, 5), (Some(5), 20));
        assert_eq!(end_of(&epochs, 9), (Some(5), 20));
        assert_eq!(end_of(&Epochs::default(), 9), (None, 20));
    }

    #[test]
    fn empty_epoch_is_not_last_record_epoch_and_is_replaced_by_next() {
        let mut epochs = epochs(&[(2, 3), (4, 7)]);
        assert_eq!(epochs.of_last_record(Offset::new(7)), Some(LeaderEpoch::new(2)));
        epochs.begin(LeaderEpoch::new(5), Offset::new(7));
        assert_eq!(end_of(&epochs, 4), (Some(2), 7));
        // The same happens when a record of an earlier epoch is appended.
        epochs.begin(LeaderEpoch::new(2), Offset::new(7));
        assert_eq!(end_of(&epochs, 9), (Some(2), 20));
        epochs.begin(LeaderEpoch::new(3), Offset::new(8));
        assert_eq!((end_of(&epochs, 2), end_of(&epochs, 9)), ((Some(2), 8), (Some(3), 20)));
    }

    #[test]
    fn truncation_and_trim_remove_epochs() {
        let mut epochs = epochs(&[(2, 3), (4, 7), (5, 10)]);
        epochs.truncate(Offset::new(10));
        assert_eq!(end_of(&epochs, 9), (Some(4), 20));
        epochs.trim(Offset::new(8));
        let all: Vec<_> = epochs.iter().map(|(epoch, start)| (epoch.value(), start.value())).collect();
        assert_eq!(all, [(4, 8)]);
        epochs.truncate(Offset::new(0));
        assert_eq!(epochs.of_last_record(Offset::new(20)), None);
    }
}
