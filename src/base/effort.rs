//! Counts the work in each step of a protocol, so that the simulator can charge CPU time for it.
//!
//! A node runs on one task and sends no heartbeats during a step. A step whose cost grows with the log or with the
//! number of partitions therefore ends up causing elections. The simulator would not notice, because simulated time
//! does not advance while code runs, and measuring real time would make runs nondeterministic. Instead, loops over
//! entries, partitions and replicas add a fixed cost for each item, and the simulator [takes](take) the sum after each
//! step.
//!
//! The protocols never read the counter, so it cannot affect their behavior.

use core::cell::Cell;
use core::time::Duration;

/// CPU time that one unit represents: about the time to process one item or to copy a hundred bytes.
pub const UNIT: Duration = Duration::from_nanos(100);

thread_local! {
    static SPENT_UNITS: Cell<u64> = const { Cell::new(0) };
}

/// Adds units to the work of the current step.
#[inline]
pub(crate) fn spend(units: u64) {
    SPENT_UNITS.set(SPENT_UNITS.get().saturating_add(units));
}

/// Returns the units spent on this thread since the last call.
#[must_use]
pub fn take() -> u64 {
    SPENT_UNITS.take()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_resets_the_counter() {
        let _ = take();
        spend(3);
        spend(4);
        assert_eq!((take(), take()), (7, 0));
    }
}
