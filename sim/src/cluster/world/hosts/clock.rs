//! The clock of a simulated host: the simulated time with a skew.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::Clock;
use rivven_cluster::primitives::{lock, saturating_u32};
use rivven_cluster::time::{Instant, WallSeconds};

pub(crate) use crate::kit::quic::clock::{SimWallClock, WALL_START_SECONDS, sim_nanos};
use crate::kit::runtime::clock::LocalClock;
use crate::kit::runtime::{MILLISECOND, SECOND};

/// A clock that faults can set ahead or make drift. All processes of a host share its skew.
#[derive(Clone)]
pub(crate) struct SkewedClock {
    skew: Arc<Mutex<LocalClock>>,
}

impl SkewedClock {
    /// Creates a clock that agrees with the simulated time.
    pub(crate) fn start() -> SkewedClock {
        let start_nanos = 0;
        SkewedClock { skew: Arc::new(Mutex::new(LocalClock::starting_at(start_nanos))) }
    }

    /// Sets the clock ahead, at the simulated time `now_nanos`.
    pub(crate) fn jump(&self, now_nanos: u64, ahead_nanos: u64) {
        lock(&self.skew).jump(now_nanos, ahead_nanos);
    }

    /// Makes the clock run faster by `ppm` parts per million, from the simulated time `now_nanos` on.
    pub(crate) fn set_drift(&self, now_nanos: u64, ppm: i64) {
        lock(&self.skew).set_drift(now_nanos, ppm);
    }
}

impl Clock for SkewedClock {
    fn now(&self) -> Instant {
        lock(&self.skew).local_time(sim_nanos())
    }

    fn wake_at(&self, instant: Instant) -> tokio::time::Instant {
        // Convert from the time of this clock to the simulated time.
        let wake_nanos = lock(&self.skew).world_nanos_at(instant);
        tokio::time::Instant::now() + Duration::from_nanos(wake_nanos.saturating_sub(sim_nanos()))
    }

    fn wall(&self) -> WallSeconds {
        wall_clock_at(self.now().as_nanos())
    }
}

/// Returns the simulated time in milliseconds.
pub(crate) fn sim_millis() -> u64 {
    sim_nanos() / MILLISECOND
}

/// Converts nanoseconds since the start of the run to wall-clock time.
pub(crate) fn wall_clock_at(now_nanos: u64) -> WallSeconds {
    WallSeconds(saturating_u32(WALL_START_SECONDS + now_nanos / SECOND))
}
