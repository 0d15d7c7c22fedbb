//! [`System`]: the simulated clocks and entropy that the crate `rivven-seeded-std` substitutes for those of the operating system.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::WALL_ORIGIN_UNIX;

use super::journal::Journal;
use crate::kit::quic::clock::WALL_START_SECONDS;

/// Makes the standard library use a [`System`] on the current thread, until that thread ends.
pub(super) type InstallSystem = fn(System);

/// The clocks and the entropy of one run. No method allocates, because an allocator may itself ask for the time or for entropy.
#[derive(Clone)]
pub struct System {
    seed: Seed,
    /// The source of the simulated time.
    journal: Arc<Journal>,
    entropy: Arc<Mutex<Entropy>>,
}

/// The random numbers of one simulated millisecond.
///
/// Each millisecond has its own stream, so an extra call in one of two runs does not change the numbers of later milliseconds.
struct Entropy {
    millisecond: u64,
    rng: Stream,
}

impl Entropy {
    fn new(seed: Seed, millisecond: u64) -> Entropy {
        Entropy { millisecond, rng: seed.stream("system", millisecond) }
    }
}

impl System {
    pub(super) fn new(seed: Seed, journal: Arc<Journal>) -> System {
        let start_ms = 0;
        let entropy = Entropy::new(seed, start_ms);
        System { seed, journal, entropy: Arc::new(Mutex::new(entropy)) }
    }

    /// Returns the simulated time since the start of the run.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        Duration::from_millis(self.journal.now_ms())
    }

    /// Returns the time since 1970 on the wall clock of the nodes.
    #[must_use]
    pub fn wall(&self) -> Duration {
        let unix_time_at_start = Duration::from_secs(WALL_ORIGIN_UNIX + WALL_START_SECONDS);
        unix_time_at_start + self.elapsed()
    }

    /// Fills a buffer with random bytes that follow from the seed.
    pub fn fill(&self, bytes: &mut [u8]) {
        let now_ms = self.journal.now_ms();
        let mut entropy = lock(&self.entropy);
        if entropy.millisecond != now_ms {
            *entropy = Entropy::new(self.seed, now_ms);
        }
        entropy.rng.fill(bytes);
    }
}
