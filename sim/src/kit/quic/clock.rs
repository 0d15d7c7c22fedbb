//! The clocks of a simulated host: the simulated time, and a wall clock that starts at the same date in every run.

use core::cell::Cell;
use core::time::Duration;
use std::time::UNIX_EPOCH;

use quinn::TimeSource;
use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::time::WALL_ORIGIN_UNIX;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

thread_local! {
    /// Simulated time that the scheduler of the `application` feature has set. `None` if turmoil provides the time.
    static SIMULATED_NANOS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Sets the simulated time of this thread, in nanoseconds. From then on, the thread ignores turmoil's time.
#[cfg(feature = "application")]
pub(crate) fn set_sim_nanos(now_ns: u64) {
    SIMULATED_NANOS.set(Some(now_ns));
}

/// Returns the simulated time since the start of the run, in nanoseconds. It is 0 outside of a simulation.
pub(crate) fn sim_nanos() -> u64 {
    if let Some(now_ns) = SIMULATED_NANOS.get() {
        return now_ns;
    }
    let elapsed = turmoil::sim_elapsed().unwrap_or(Duration::ZERO);
    saturating_u64(elapsed.as_nanos())
}

/// Time on the wall clock when a run begins, in seconds after the Unix time [`WALL_ORIGIN_UNIX`] (2020-01-01).
pub(crate) const WALL_START_SECONDS: u64 = 200_000_000;

/// The simulated wall clock, for the validity of TLS certificates and of quinn's address validation tokens.
#[derive(Debug)]
pub(crate) struct SimWallClock;

impl SimWallClock {
    fn since_unix_epoch() -> Duration {
        Duration::from_secs(WALL_ORIGIN_UNIX + WALL_START_SECONDS) + Duration::from_nanos(sim_nanos())
    }
}

impl TimeProvider for SimWallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(SimWallClock::since_unix_epoch()))
    }
}

impl TimeSource for SimWallClock {
    #[expect(clippy::disallowed_types, reason = "quinn's trait names the system's type")]
    fn now(&self) -> std::time::SystemTime {
        UNIX_EPOCH + SimWallClock::since_unix_epoch()
    }
}
