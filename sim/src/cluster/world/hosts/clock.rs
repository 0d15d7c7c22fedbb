//! The clock of a simulated host: the simulated time with a skew.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::Clock;
use rivven_cluster::primitives::{lock, saturating_u32};
use rivven_cluster::time::{Instant, WallSeconds};

pub(crate) use crate::kit::quic::clock::{SimWall, WALL_START_SECONDS, sim_nanos};
use crate::kit::runtime::clock::Skew;
use crate::kit::runtime::{MILLISECOND, SECOND};

/// A clock that faults can set ahead or make drift. All processes of a host share its skew.
#[derive(Clone)]
pub(crate) struct SkewedClock(Arc<Mutex<Skew>>);

impl SkewedClock {
    pub(crate) fn start() -> SkewedClock {
        SkewedClock(Arc::new(Mutex::new(Skew::start(0))))
    }

    pub(crate) fn jump(&self, now_nanos: u64, ahead_nanos: u64) {
        lock(&self.0).jump(now_nanos, ahead_nanos);
    }

    pub(crate) fn drift(&self, now_nanos: u64, ppm: i64) {
        lock(&self.0).drift(now_nanos, ppm);
    }
}

impl Clock for SkewedClock {
    fn now(&self) -> Instant {
        lock(&self.0).local(sim_nanos())
    }

    fn wake_at(&self, instant: Instant) -> tokio::time::Instant {
        let wake_nanos = lock(&self.0).world(instant);
        tokio::time::Instant::now() + Duration::from_nanos(wake_nanos.saturating_sub(sim_nanos()))
    }

    fn wall(&self) -> WallSeconds {
        wall_at(self.now().as_nanos())
    }
}

/// Returns the simulated time in milliseconds.
pub(crate) fn sim_millis() -> u64 {
    sim_nanos() / MILLISECOND
}

/// Returns what a correct wall clock shows at a time in nanoseconds.
pub(crate) fn wall_at(now_nanos: u64) -> WallSeconds {
    WallSeconds(saturating_u32(WALL_START_SECONDS + now_nanos / SECOND))
}
