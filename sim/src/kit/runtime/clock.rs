//! The clock of a node, relative to the clock of the world: an offset, a drift, and jumps ahead. It never goes back.

use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::time::Instant;

/// Parts per million, the unit of drift.
const MILLION: i128 = 1_000_000;

/// Converts the time of the world, in nanoseconds, to the time of a node, and back.
#[derive(Clone, Copy, Debug)]
pub struct Skew {
    /// World time of the last change of the rate or the offset.
    changed_at: u64,
    /// Time on the node's clock at that moment, in nanoseconds.
    local_nanos: u64,
    /// Drift: how much faster than the world's clock it runs, in parts per million.
    ppm: i64,
}

impl Skew {
    /// Creates a clock that shows zero at `now` and has no drift.
    pub fn start(now: u64) -> Skew {
        Skew { changed_at: now, local_nanos: 0, ppm: 0 }
    }

    /// Resets the clock to zero at `now`, for a new process. The drift stays, since the hardware is the same.
    pub fn restart(&mut self, now: u64) {
        *self = Skew { changed_at: now, local_nanos: 0, ppm: self.ppm };
    }

    /// Returns the time on the node's clock.
    pub fn local_time(&self, now: u64) -> Instant {
        let elapsed_nanos = i128::from(now.saturating_sub(self.changed_at));
        let local_nanos =
            i128::from(self.local_nanos) + elapsed_nanos * (MILLION + i128::from(self.ppm)) / MILLION;
        Instant::from_nanos(saturating_u64(local_nanos))
    }

    /// Returns the earliest world time at which the node's clock shows `instant`.
    pub fn world_nanos_at(&self, instant: Instant) -> u64 {
        let ahead_nanos = i128::from(instant.as_nanos().saturating_sub(self.local_nanos));
        let rate = MILLION + i128::from(self.ppm);
        // The division rounds up.
        let elapsed_nanos = (ahead_nanos * MILLION + rate - 1) / rate;
        self.changed_at.saturating_add(saturating_u64(elapsed_nanos))
    }

    /// Changes the drift from `now` on.
    pub fn set_drift(&mut self, now: u64, ppm: i64) {
        *self = Skew { changed_at: now, local_nanos: self.local_time(now).as_nanos(), ppm };
    }

    /// Moves the clock ahead by this number of nanoseconds.
    pub fn jump(&mut self, now: u64, ahead_nanos: u64) {
        let local_nanos = self.local_time(now).as_nanos().saturating_add(ahead_nanos);
        *self = Skew { changed_at: now, local_nanos, ppm: self.ppm };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_conversions_round_trip_and_are_monotonic() {
        let mut skew = Skew::start(1000);
        let mut last = skew.local_time(1000);
        for step in 1..200_u64 {
            let now = 1000 + step * 1_000_003;
            assert!(skew.local_time(now) >= last);
            last = skew.local_time(now);
            match step % 7 {
                0 => skew.set_drift(now, 300_000),
                3 => skew.set_drift(now, -250_000),
                5 => skew.jump(now, 12_345),
                _ => {}
            }
            assert!(skew.local_time(now) >= last);
            last = skew.local_time(now);
            let later = Instant::from_nanos(last.as_nanos() + 777_777);
            let due = skew.world_nanos_at(later);
            assert!(skew.local_time(due) >= later, "a timer never fires early");
            assert!(skew.local_time(due - 10) < later, "nor much too late");
        }
    }
}
