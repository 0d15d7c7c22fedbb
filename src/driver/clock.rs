//! The interface between tokio's clock and a node's time.
//!
//! A node measures time as [`Instant`]s since an origin that its driver chooses. The clock is a trait, so that a simulation
//! can make it jump and drift, and can keep one origin across the restarts of a node.

use crate::base::time::{Instant, WallSeconds};
use crate::storage::system_time;

/// The source of time for a node.
///
/// # Contract
///
/// - [`now`](Clock::now) is monotonic. The node panics if it decreases.
/// - Its origin is arbitrary, and need not match that of other nodes or of earlier starts.
/// - It advances at about the rate of real time. Timeouts and leases are measured with it; see
///   `docs/guarantees.md#assumptions` about clock drift.
/// - [`wall`](Clock::wall) may jump in either direction.
pub trait Clock {
    /// Returns the current monotonic time.
    fn now(&self) -> Instant;

    /// Converts `instant` to tokio's clock: returns the tokio instant at which this clock will reach it.
    ///
    /// The driver sleeps until then. An early result is harmless, because the driver checks the time again. A late
    /// result delays the node's timers.
    fn wake_at(&self, instant: Instant) -> tokio::time::Instant;

    /// Returns the wall-clock time. The driver passes it to the node at startup and every ten seconds.
    fn wall(&self) -> WallSeconds;
}

/// The production clock: tokio's monotonic clock, and the system's wall clock.
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    /// The tokio instant that corresponds to [`Instant::ORIGIN`].
    started_at: tokio::time::Instant,
}

impl TokioClock {
    /// Creates a clock whose origin is the current instant.
    #[must_use]
    pub fn start() -> TokioClock {
        TokioClock { started_at: tokio::time::Instant::now() }
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Instant {
        Instant::ORIGIN + self.started_at.elapsed()
    }

    fn wake_at(&self, instant: Instant) -> tokio::time::Instant {
        self.started_at + instant.saturating_since(Instant::ORIGIN)
    }

    fn wall(&self) -> WallSeconds {
        system_time()
    }
}

/// Returns whether the clock of the current runtime is paused, as in a test.
///
/// tokio has no stable way to ask. So this spins until the system's clock has advanced, and checks whether tokio's has not.
#[cfg(feature = "quic-base")]
#[expect(clippy::disallowed_types, reason = "it compares tokio's clock with the system's")]
pub(crate) fn is_clock_paused() -> bool {
    let tokio_start = tokio::time::Instant::now();
    let system_start = std::time::Instant::now();
    while system_start.elapsed().is_zero() {
        core::hint::spin_loop();
    }
    tokio::time::Instant::now() == tokio_start
}
