//! Sets of timers, ordered by their deadlines.

use std::collections::BTreeSet;

use crate::base::time::Instant;

/// Removal of the earliest entry of a set of times, once it is due.
pub(super) trait Due {
    type Item;
    fn pop_first_if_due(&mut self, now: Instant) -> Option<Self::Item>;
}

impl<T: Copy + Ord> Due for BTreeSet<(Instant, T)> {
    type Item = (Instant, T);

    fn pop_first_if_due(&mut self, now: Instant) -> Option<(Instant, T)> {
        if self.first().is_some_and(|(at, _)| *at <= now) { self.pop_first() } else { None }
    }
}
