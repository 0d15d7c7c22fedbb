//! Time as an input to the sans-IO protocols.
//!
//! A `std::time::Instant` cannot be constructed from a number or serialized, so a run that uses it cannot be replayed.
//! The protocols use [`Instant`] instead, which counts nanoseconds from an arbitrary origin. Each driver chooses its
//! own origin, usually the start of the process, so instants from different nodes are not comparable.

use core::fmt;
use core::ops::{Add, Sub};
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::primitives::saturating_u32;

/// A reading of a driver's monotonic clock, in nanoseconds since that driver's origin.
///
/// The range is 584 years. Arithmetic saturates at both ends.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Instant(u64);

impl Instant {
    /// The zero point of a driver's clock.
    pub const ORIGIN: Instant = Instant(0);

    /// Creates the instant `nanos` nanoseconds after the origin.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Instant {
        Instant(nanos)
    }

    /// Returns the number of nanoseconds since the origin.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn saturating_since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns when periodic work is next due, given that it has last run at `self`.
    ///
    /// Each period is shortened by up to an eighth, until the runs fall on multiples of the interval. Different kinds of work then
    /// share their wake-ups and their packets.
    pub(crate) fn next_periodic_run(self, interval: Duration) -> Instant {
        if interval.is_zero() {
            return self;
        }
        let since_last_multiple = Duration::from_nanos(self.0 % saturating_nanos(interval));
        let shortening = since_last_multiple.min(interval / 8);
        self + (interval - shortening)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(saturating_nanos(duration)))
    }
}

impl Sub<Duration> for Instant {
    type Output = Instant;

    fn sub(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_sub(saturating_nanos(duration)))
    }
}

/// Converts a duration to nanoseconds and saturates. It avoids 128-bit arithmetic, since each step of a protocol adds
/// several durations.
fn saturating_nanos(duration: Duration) -> u64 {
    let whole_seconds_in_nanos = duration.as_secs().saturating_mul(1_000_000_000);
    whole_seconds_in_nanos.saturating_add(duration.subsec_nanos().into())
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let micros = self.0 / 1_000;
        write!(f, "{}.{:06}s", micros / 1_000_000, micros % 1_000_000)
    }
}

/// Wall-clock time in seconds since 2020-01-01 00:00 UTC. It is not monotonic, and its range ends in 2156.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct WallSeconds(pub u32);

/// The Unix timestamp of `WallSeconds(0)`.
pub const WALL_ORIGIN_UNIX: u64 = 1_577_836_800;

impl WallSeconds {
    /// Value for an unknown time.
    pub const UNKNOWN: WallSeconds = WallSeconds(u32::MAX);

    /// Converts seconds since the Unix epoch. A time outside the range of this type is clamped to it.
    #[must_use]
    pub fn from_unix(seconds: u64) -> WallSeconds {
        WallSeconds(saturating_u32(seconds.saturating_sub(WALL_ORIGIN_UNIX)))
    }

    /// Adds `duration`, rounded down to whole seconds, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> WallSeconds {
        WallSeconds(self.0.saturating_add(saturating_u32(duration.as_secs())))
    }

    /// Returns the Unix timestamp in seconds.
    #[must_use]
    pub fn unix(self) -> u64 {
        WALL_ORIGIN_UNIX + u64::from(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        let end = Instant::from_nanos(u64::MAX);
        assert_eq!(end + Duration::from_secs(1), end);
        assert_eq!(Instant::ORIGIN - Duration::from_secs(1), Instant::ORIGIN);
        assert_eq!(Instant::ORIGIN.saturating_since(end), Duration::ZERO);
    }

    #[test]
    fn periods_shrink_a_little_until_they_are_aligned() {
        let next = |at: &Instant| Some(at.next_periodic_run(Duration::from_nanos(800)));
        let runs = core::iter::successors(Some(Instant(250)), next).map(Instant::as_nanos);
        assert_eq!(Vec::from_iter(runs.take(5)), [250, 950, 1650, 2400, 3200]);
    }

    #[test]
    fn display_is_in_seconds_with_microseconds() {
        assert_eq!(Instant::from_nanos(1_234_567_890).to_string(), "1.234567s");
    }
}
