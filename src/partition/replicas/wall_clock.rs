//! A wall clock that ignores brief jumps of the system clock.
//!
//! Leaders use it to timestamp records and to expire them. The system clock may jump, permanently or briefly, so this
//! clock is trusted only once the system clock has been steady for a while. After a jump, it extrapolates the old time
//! with the monotonic clock until the new time has been steady for the same period.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::time::{Instant, WallSeconds};
use crate::partition::retention::is_far_ahead;

/// The time that a system clock shows if it was never set, because earlier times are clamped to this value.
const NEVER_SET: WallSeconds = WallSeconds(0);

/// Wall-clock time, extrapolated from the last accepted reading with the monotonic clock.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct WallClock {
    /// Last accepted reading.
    last_reading: Reading,
    /// Time since which the readings have agreed with each other.
    steady_since: Instant,
    /// Whether the clock has been steady for long enough to expire records by it.
    is_trusted: bool,
    /// First reading after a jump of the system clock, while the new time is not accepted yet.
    jump: Option<Reading>,
}

/// A reading of the system clock: its `time`, and the monotonic time `at` which it was read.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Reading {
    time: WallSeconds,
    at: Instant,
}

impl Reading {
    fn extrapolate_to(self, now: Instant) -> WallSeconds {
        self.time.plus(now.saturating_since(self.at))
    }
}

impl WallClock {
    pub(super) fn start(now: Instant, time: WallSeconds) -> WallClock {
        WallClock {
            last_reading: Reading { time, at: now },
            steady_since: now,
            is_trusted: false,
            jump: None,
        }
    }

    /// Records a reading of the system clock. The clock is trusted after it has been steady for `trust_delay`.
    pub(super) fn record_reading(&mut self, now: Instant, time: WallSeconds, trust_delay: Duration) {
        let agrees_with = |reading: Reading| {
            let expected_time = reading.extrapolate_to(now);
            !is_far_ahead(time, expected_time) && !is_far_ahead(expected_time, time)
        };
        if agrees_with(self.last_reading) {
            self.last_reading = Reading { time, at: now };
            self.jump = None;
            if self.steady_since + trust_delay <= now {
                self.is_trusted = true;
            }
        } else if !self.is_trusted {
            *self = WallClock::start(now, time);
        } else if let Some(jump) = self.jump
            && agrees_with(jump)
        {
            // The system clock has been steady since the jump. Its new time is accepted after `trust_delay`.
            if jump.at + trust_delay <= now {
                self.last_reading = Reading { time, at: now };
                self.steady_since = jump.at;
                self.jump = None;
            }
        } else {
            self.jump = Some(Reading { time, at: now });
        }
    }

    /// Returns the wall-clock time at `now`.
    pub(super) fn time_at(&self, now: Instant) -> WallSeconds {
        self.last_reading.extrapolate_to(now)
    }

    /// Returns the wall-clock time at `now`, if the clock is trusted.
    pub(super) fn trusted_time_at(&self, now: Instant) -> Option<WallSeconds> {
        if self.is_trusted { Some(self.time_at(now)) } else { None }
    }

    /// Returns whether the clock was never set, or is not trusted yet and far behind the newest timestamp in the logs.
    pub(super) fn may_be_behind(&self, now: Instant, newest_log_timestamp: WallSeconds) -> bool {
        let time = self.time_at(now);
        time == NEVER_SET || (!self.is_trusted && is_far_ahead(newest_log_timestamp, time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUST_DELAY: Duration = Duration::from_secs(90);

    fn at(seconds: u64) -> Instant {
        Instant::ORIGIN + Duration::from_secs(seconds)
    }

    /// A clock that has been steady for two minutes.
    fn trusted_clock() -> WallClock {
        let mut clock = WallClock::start(at(0), WallSeconds(1000));
        clock.record_reading(at(60), WallSeconds(1060), TRUST_DELAY);
        assert!(!clock.is_trusted);
        clock.record_reading(at(120), WallSeconds(1121), TRUST_DELAY);
        assert!(clock.is_trusted);
        clock
    }

    #[test]
    fn clock_jump_is_adopted_after_steady_period() {
        let mut clock = trusted_clock();
        for second in [130, 140, 210] {
            clock.record_reading(
                at(second),
                WallSeconds(900_000 + u32::try_from(second).unwrap()),
                TRUST_DELAY,
            );
            assert_eq!(clock.time_at(at(second)).0, 1001 + u32::try_from(second).unwrap());
        }
        clock.record_reading(at(220), WallSeconds(900_220), TRUST_DELAY);
        assert_eq!((clock.time_at(at(230)), clock.is_trusted), (WallSeconds(900_230), true));
    }

    #[test]
    fn brief_clock_error_is_ignored() {
        let mut clock = trusted_clock();
        clock.record_reading(at(130), WallSeconds(0), TRUST_DELAY);
        clock.record_reading(at(140), WallSeconds(1140), TRUST_DELAY);
        clock.record_reading(at(300), WallSeconds(0), TRUST_DELAY);
        assert_eq!(clock.time_at(at(300)), WallSeconds(1300), "it has stepped anew");
    }

    #[test]
    fn new_clock_is_corrected_immediately_and_detects_being_behind_log() {
        let mut clock = WallClock::start(at(0), WallSeconds(10));
        assert!(
            clock.may_be_behind(at(0), WallSeconds(1000)) && !clock.may_be_behind(at(0), WallSeconds(50))
        );
        clock.record_reading(at(10), WallSeconds(1010), TRUST_DELAY);
        assert_eq!(clock.time_at(at(10)), WallSeconds(1010));
        assert!(!clock.may_be_behind(at(10), WallSeconds(1000)));
        assert!(
            WallClock::start(at(0), WallSeconds(0)).may_be_behind(at(0), WallSeconds(0)),
            "it was never set"
        );
    }
}
