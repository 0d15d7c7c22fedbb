//! Exponential backoff: a delay that doubles with each failure, up to a limit.

use core::time::Duration;

use super::primitives::saturating_u64;
use super::rng::Stream;

/// The bounds of an exponential backoff. The caller keeps the last delay, or the number of retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    pub(crate) const fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max }
    }

    /// Returns the delay that follows `previous`, which is zero before the first failure.
    pub(crate) fn delay_after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.min).min(self.max)
    }

    /// Returns the shortest delay, doubled once for each retry.
    pub(crate) fn after_retries(self, retries: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }
}

/// Returns between half and one and a half times the delay, so that nodes do not retry in step.
pub(crate) fn with_jitter(delay: Duration, rng: &mut Stream) -> Duration {
    let nanos = saturating_u64(delay.as_nanos());
    Duration::from_nanos(nanos / 2 + rng.below(nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(20));

    #[test]
    fn delay_doubles_from_the_minimum_to_the_maximum() {
        let mut delay = Duration::ZERO;
        for (retries, seconds) in (0..).zip([3, 6, 12, 20, 20]) {
            delay = BACKOFF.delay_after(delay);
            assert_eq!(delay, Duration::from_secs(seconds));
            assert_eq!(BACKOFF.after_retries(retries), delay);
        }
    }

    #[test]
    fn many_failures_do_not_overflow() {
        assert_eq!(BACKOFF.delay_after(Duration::MAX), BACKOFF.max);
        assert_eq!(BACKOFF.after_retries(u32::MAX), BACKOFF.max);
    }
}
