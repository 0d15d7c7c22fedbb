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
    /// Simulated time in nanoseconds, if another scheduler than turmoil runs on this thread.
    static SIMULATED_NANOS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Sets the simulated time of this thread, in nanoseconds. turmoil's time no longer counts on it.
#[cfg(feature = "application")]
pub(crate) fn set_sim_nanos(now_ns: u64) {
    SIMULATED_NANOS.set(Some(now_ns));
}

/// Returns the simulated time since the start of the run, in nanoseconds. It is 0 outside of a simulation.
pub(crate) fn sim_nanos() -> u64 {
    SIMULATED_NANOS
        .get()
        .unwrap_or_else(|| saturating_u64(turmoil::sim_elapsed().unwrap_or_default().as_nanos()))
}

/// Time on the wall clock when a run begins, in seconds after [`WALL_ORIGIN_UNIX`].
pub(crate) const WALL_START_SECONDS: u64 = 200_000_000;

/// The wall clock of TLS and of quinn's tokens.
#[derive(Debug)]
pub(crate) struct SimWall;

impl SimWall {
    fn since_unix_epoch() -> Duration {
        Duration::from_secs(WALL_ORIGIN_UNIX + WALL_START_SECONDS) + Duration::from_nanos(sim_nanos())
    }
}

impl TimeProvider for SimWall {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(SimWall::since_unix_epoch()))
    }
}

impl TimeSource for SimWall {
    #[expect(clippy::disallowed_types, reason = "quinn's trait names the system's type")]
    fn now(&self) -> std::time::SystemTime {
        UNIX_EPOCH + SimWall::since_unix_epoch()
    }
}
