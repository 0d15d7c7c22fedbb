//! [`System`]: the clocks and the entropy with which the crate `rivven-seeded-std` answers the standard library.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::WALL_ORIGIN_UNIX;

use super::journal::Journal;
use crate::kit::quic::clock::WALL_START_SECONDS;

/// Makes the standard library use a [`System`] on the present thread, for the rest of its life.
pub(super) type InstallSystem = fn(System);

/// The clocks and the entropy of one run. No method allocates, because an allocator may ask for both.
#[derive(Clone)]
pub struct System {
    seed: Seed,
    journal: Arc<Journal>,
    entropy: Arc<Mutex<Entropy>>,
}

/// The random numbers of one millisecond. A call that only one of two runs makes does not shift those of later ones.
struct Entropy {
    at: u64,
    stream: Stream,
}

impl System {
    pub(super) fn new(seed: Seed, journal: Arc<Journal>) -> System {
        let entropy = Entropy { at: 0, stream: seed.stream("system", 0) };
        System { seed, journal, entropy: Arc::new(Mutex::new(entropy)) }
    }

    /// Returns the simulated time since the start of the run.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        Duration::from_millis(self.journal.now())
    }

    /// Returns the time since 1970 on the wall clock of the nodes.
    #[must_use]
    pub fn wall(&self) -> Duration {
        Duration::from_secs(WALL_ORIGIN_UNIX + WALL_START_SECONDS) + self.elapsed()
    }

    /// Fills a buffer with random bytes that follow from the seed.
    pub fn fill(&self, bytes: &mut [u8]) {
        let now = self.journal.now();
        let mut entropy = lock(&self.entropy);
        if entropy.at != now {
            *entropy = Entropy { at: now, stream: self.seed.stream("system", now) };
        }
        entropy.stream.fill(bytes);
    }
}
