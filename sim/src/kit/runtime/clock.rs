//! The clock of a node, relative to the clock of the world: an offset, a drift, and jumps ahead. It never goes back.

use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::time::Instant;

/// Rate of a clock without drift, in parts per million of the rate of the world's clock.
const NOMINAL_RATE_PPM: i128 = 1_000_000;

/// Converts the time of the world, in nanoseconds, to the time of a node, and back.
///
/// Both times are known at the *anchor*, the last change of the drift or the offset. They advance linearly from there.
#[derive(Clone, Copy, Debug)]
pub struct LocalClock {
    anchor_world_nanos: u64,
    anchor_local_nanos: u64,
    /// How much faster than the world's clock the node's clock runs, in parts per million.
    drift_ppm: i64,
}

impl LocalClock {
    /// Creates a clock that shows zero at `world_nanos` and has no drift.
    pub fn starting_at(world_nanos: u64) -> LocalClock {
        LocalClock { anchor_world_nanos: world_nanos, anchor_local_nanos: 0, drift_ppm: 0 }
    }

    /// Resets the clock to zero at `world_nanos`, for a new process. The drift stays, since the hardware is the same.
    pub fn restart(&mut self, world_nanos: u64) {
        self.anchor_world_nanos = world_nanos;
        self.anchor_local_nanos = 0;
    }

    /// Returns the time on the node's clock.
    pub fn local_time(&self, world_nanos: u64) -> Instant {
        let world_elapsed_nanos = i128::from(world_nanos.saturating_sub(self.anchor_world_nanos));
        let local_elapsed_nanos = world_elapsed_nanos * self.rate_ppm() / NOMINAL_RATE_PPM;
        Instant::from_nanos(saturating_u64(i128::from(self.anchor_local_nanos) + local_elapsed_nanos))
    }

    /// Returns the earliest world time at which the node's clock shows `local_time`.
    pub fn world_nanos_at(&self, local_time: Instant) -> u64 {
        let local_elapsed_nanos = i128::from(local_time.as_nanos().saturating_sub(self.anchor_local_nanos));
        let rate_ppm = self.rate_ppm();
        // The division rounds up, so that a timer never fires early.
        let world_elapsed_nanos = (local_elapsed_nanos * NOMINAL_RATE_PPM + rate_ppm - 1) / rate_ppm;
        self.anchor_world_nanos.saturating_add(saturating_u64(world_elapsed_nanos))
    }

    /// Changes the drift from `world_nanos` on.
    pub fn set_drift(&mut self, world_nanos: u64, drift_ppm: i64) {
        *self = LocalClock {
            anchor_world_nanos: world_nanos,
            anchor_local_nanos: self.local_time(world_nanos).as_nanos(),
            drift_ppm,
        };
    }

    /// Moves the clock ahead by `ahead_nanos`, at the world time `world_nanos`.
    pub fn jump(&mut self, world_nanos: u64, ahead_nanos: u64) {
        self.anchor_local_nanos = self.local_time(world_nanos).as_nanos().saturating_add(ahead_nanos);
        self.anchor_world_nanos = world_nanos;
    }

    fn rate_ppm(&self) -> i128 {
        NOMINAL_RATE_PPM + i128::from(self.drift_ppm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_conversions_round_trip_and_are_monotonic() {
        let mut clock = LocalClock::starting_at(1000);
        let mut last = clock.local_time(1000);
        for step in 1..200_u64 {
            let world_nanos = 1000 + step * 1_000_003;
            assert!(clock.local_time(world_nanos) >= last);
            last = clock.local_time(world_nanos);
            match step % 7 {
                0 => clock.set_drift(world_nanos, 300_000),
                3 => clock.set_drift(world_nanos, -250_000),
                5 => clock.jump(world_nanos, 12_345),
                _ => {}
            }
            assert!(clock.local_time(world_nanos) >= last);
            last = clock.local_time(world_nanos);
            let later = Instant::from_nanos(last.as_nanos() + 777_777);
            let due = clock.world_nanos_at(later);
            assert!(clock.local_time(due) >= later, "a timer never fires early");
            assert!(clock.local_time(due - 10) < later, "nor much too late");
        }
    }
}
