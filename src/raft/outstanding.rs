//! `Ready`s of raft-rs that are not known to be durable, and their numbers.
//!
//! raft-rs stores for each `Ready` where its entries end, but offers no access to it. A machine that is restored from
//! an [image](super::image) has a new raft-rs inside, which numbers its `Ready`s from 1 again. So this module keeps the
//! same information as raft-rs, under a [`ReadyNumber`] that continues across a restore.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::ReadyNumber;
use super::message::Position;
use crate::base::primitives::{to_u64, to_usize};

/// The `Ready`s that raft-rs has returned and that are not known to be durable.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct OutstandingReadies {
    /// [`ReadyNumber`] of the newest `Ready`.
    last_number: u64,
    /// Number that raft-rs has given to the newest `Ready`.
    last_raft_rs_number: u64,
    /// Position of the last entry of each `Ready`, oldest first. `None` if it has no entries.
    last_entries: VecDeque<Option<Position>>,
}

impl OutstandingReadies {
    /// Adds the next `Ready`: its number in raft-rs, and the position of its last entry.
    pub(super) fn push(&mut self, raft_rs_number: u64, last_entry: Option<Position>) -> ReadyNumber {
        self.last_number += 1;
        self.last_raft_rs_number = raft_rs_number;
        self.last_entries.push_back(last_entry);
        ReadyNumber(self.last_number)
    }

    /// Removes all `Ready`s up to and including `last_durable`.
    ///
    /// Returns the number that raft-rs has for `last_durable`. For a `Ready` that was already durable before a restore,
    /// that can be 0, which raft-rs ignores.
    pub(super) fn mark_durable(&mut self, last_durable: ReadyNumber) -> u64 {
        let newer_count = self.last_number.saturating_sub(last_durable.0);
        let durable_count = self.last_entries.len().saturating_sub(to_usize(newer_count));
        self.last_entries.drain(..durable_count);
        self.last_raft_rs_number.saturating_sub(newer_count)
    }

    /// Returns the position of the last entry of each `Ready`, oldest first.
    pub(super) fn last_entries(&self) -> impl Iterator<Item = Option<Position>> + '_ {
        self.last_entries.iter().copied()
    }

    /// Returns a copy with the raft-rs numbers that these `Ready`s get when an image is restored.
    pub(super) fn renumbered_for_restore(&self) -> OutstandingReadies {
        let outstanding_count = to_u64(self.last_entries.len());
        // A restore discards `Ready` 1 of the new raft-rs, so the outstanding ones are numbered from 2.
        let last_raft_rs_number = outstanding_count.saturating_add(1);
        OutstandingReadies { last_raft_rs_number, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LogIndex, Term};

    fn end(index: u64) -> Option<Position> {
        Some(Position { index: LogIndex::new(index), term: Term::new(1) })
    }

    #[test]
    fn ready_numbers_continue_after_raft_rs_restarts_at_one() {
        let mut outstanding = OutstandingReadies::default();
        let numbers =
            [end(5), None, end(7)].map(|end| outstanding.push(outstanding.last_raft_rs_number + 1, end));
        assert_eq!(numbers, [ReadyNumber(1), ReadyNumber(2), ReadyNumber(3)]);
        assert_eq!(outstanding.mark_durable(numbers[0]), 1);
        let mut restored = outstanding.renumbered_for_restore();
        assert_eq!(restored.last_entries().collect::<Vec<_>>(), [None, end(7)]);
        // The first one in raft-rs is the one that is thrown away; then come numbers 2 and 3 of ours.
        assert_eq!(restored.push(4, None), ReadyNumber(4));
        assert_eq!(restored.mark_durable(numbers[2]), 3);
        assert_eq!(restored.mark_durable(ReadyNumber(4)), 4);
        assert_eq!(restored.last_entries().count(), 0);
    }

    #[test]
    fn ready_number_from_before_restore_settles_nothing() {
        let mut outstanding = OutstandingReadies::default();
        for number in 1..=9 {
            outstanding.push(number, end(number));
        }
        outstanding.mark_durable(ReadyNumber(8));
        let mut restored = outstanding.renumbered_for_restore();
        for late in [1, 7, 8] {
            assert!(
                restored.mark_durable(ReadyNumber(late)) <= 1,
                "raft-rs would take another one for durable"
            );
            assert_eq!(restored.last_entries().count(), 1);
        }
    }
}
