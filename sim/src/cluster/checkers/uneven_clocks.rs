//! (Ours) The times at which a monotonic clock jumps or drifts.
//!
//! A duration that a node measures across such a time is wrong. The rules about leases and locks excuse exactly those.

use core::ops::Range;
use core::time::Duration;

use crate::cluster::scenario::Scenario;
use crate::kit::faults::{Fault, Window};

/// The turmoil world begins and ends a fault in the tick after its time.
const TICK_SLACK_MILLIS: u64 = 2;

/// The periods in which some clock does not run at the speed of the others.
#[derive(Debug, Default)]
pub struct UnevenClocks(Vec<Range<Duration>>);

impl UnevenClocks {
    pub(super) fn of(scenario: &Scenario) -> UnevenClocks {
        let period = |window: &Window| {
            let ends_ms =
                if matches!(window.fault, Fault::ClockJump { .. }) { window.begins } else { window.ends };
            Duration::from_millis(window.begins)..Duration::from_millis(ends_ms + TICK_SLACK_MILLIS)
        };
        let is_uneven =
            |window: &&Window| matches!(window.fault, Fault::ClockJump { .. } | Fault::ClockDrift { .. });
        UnevenClocks(scenario.faults.iter().filter(is_uneven).map(period).collect())
    }

    /// Returns whether a clock may have measured a duration that ends at this time wrongly.
    pub(super) fn may_distort(&self, duration: Duration, until: Duration) -> bool {
        self.0.iter().any(|period| period.start <= until && until <= period.end + duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_duration_that_overlaps_a_drift_is_distorted() {
        let seconds = Duration::from_secs;
        let clocks = UnevenClocks(vec![seconds(5)..seconds(7)]);
        let distorted = [4, 6, 8, 10].map(|until| clocks.may_distort(seconds(2), seconds(until)));
        assert_eq!(distorted, [false, true, true, false]);
    }
}
