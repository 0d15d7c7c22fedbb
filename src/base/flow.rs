//! Flow control for bulk data: records to and from clients, records for followers, and snapshots.
//!
//! # The problem
//!
//! A link may carry 2 Mbit/s or 10 Gbit/s, with a round trip of 0.1 ms or 200 ms. A fixed window is too small for a long, fast
//! link, and queues minutes of data on a slow one. A timeout cannot tell a slow transfer from a lost one, and its retry queues a
//! second copy behind the first.
//!
//! # The idea
//!
//! Each sender keeps one [`Window`] for each peer, which all partitions share. It allows as many bytes in flight as the peer has
//! acknowledged in the last *period*. While the link has spare capacity, the window doubles with each round trip. On a saturated
//! link, the data in flight takes one period. Between nodes, whose acknowledgements wait for a disk, the period is one
//! second. A client uses its shortest round trip plus 350 ms, which bounds the delay of a partition with little traffic. Data that
//! does not fit into the window waits in a [fair queue](super::fair).
//!
//! No timer ever repeats data. A client sends it again only after it has lost its connection or the leader. Nodes may drop
//! messages, so a node that gets no answer sends a small *probe* behind the data. The echo of the probe shows whether the data
//! was lost.
//!
//! Congestion control is left to QUIC, which also keeps the queues of routers short, and sends heartbeats and Raft entries ahead
//! of bulk data.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::knobs::Knob;
use crate::base::primitives::{saturating_u64, to_u64, to_usize};
use crate::base::time::Instant;

/// Size of the window of a new or idle peer, in bytes. It takes a second at 2 Mbit/s.
const WINDOW_BYTES_MIN: usize = 256 * 1024;
/// Maximum size of a window in bytes. It fills a link of 200 Mbit/s with a round trip of 250 ms.
pub(crate) const WINDOW_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Number of messages (*chunks*) that fill a window. While one is being acknowledged, the others keep the link busy.
pub(crate) const CHUNKS_PER_WINDOW: usize = 8;
/// Longest time over which acknowledgements are counted.
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// Time by which a period exceeds a measured round trip. It is longer than the delay that a competing flow usually causes.
const QUEUEING_DELAY: Duration = Duration::from_millis(350);

/// The number of bytes that may be in flight to or from one peer.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Window {
    /// Start of the current period.
    period_start: Instant,
    /// Bytes acknowledged in the current period.
    current_bytes: usize,
    /// Bytes acknowledged in the previous period, scaled down if that period was closed late.
    previous_bytes: usize,
    /// Shortest round trip, if the sender measures it.
    round_trip: Option<Duration>,
}

impl Window {
    /// Counts bytes that the receiver has acknowledged.
    pub(crate) fn acknowledge(&mut self, now: Instant, bytes: usize) {
        let elapsed = now.saturating_since(self.period_start);
        let period = match self.round_trip {
            Some(round_trip) => (round_trip + QUEUEING_DELAY).min(PERIOD_MAX),
            None => PERIOD_MAX,
        };
        if elapsed >= period {
            // More than one period may have passed, so scale the count down to one.
            let bytes_per_period =
                u128::from(to_u64(self.current_bytes)) * period.as_millis() / elapsed.as_millis();
            self.previous_bytes = to_usize(saturating_u64(bytes_per_period));
            self.current_bytes = 0;
            self.period_start = now;
        }
        self.current_bytes = self.current_bytes.saturating_add(bytes);
    }

    /// Records the time from a request to its reply.
    #[cfg(any(test, feature = "quic-base"))]
    pub(crate) fn record_round_trip(&mut self, sample: Duration) {
        if self.round_trip.is_none_or(|shortest| sample < shortest) {
            self.round_trip = Some(sample);
        }
    }

    /// Returns the shortest round trip, or zero if none was measured.
    #[cfg(feature = "quic-base")]
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    /// Returns the size of the window in bytes.
    pub(crate) fn limit_bytes(&self) -> usize {
        // Each acknowledged byte widens the window at once, as in slow start. When a new period begins, the count of the
        // previous one keeps the window open.
        let window_bytes = self.current_bytes.saturating_add(WINDOW_BYTES_MIN).max(self.previous_bytes);
        Knob::WindowBytes.or(window_bytes.min(WINDOW_BYTES_MAX))
    }

    /// Returns the number of bytes that one message should carry.
    pub(crate) fn chunk_bytes(&self) -> usize {
        self.limit_bytes().div_ceil(CHUNKS_PER_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the window after ten seconds on a link with this many bytes per second and a round trip of 200 ms.
    fn settled_on(bytes_per_period: usize) -> Window {
        let mut window = Window::default();
        for round in 1..=50 {
            window.acknowledge(
                Instant::ORIGIN + Duration::from_millis(200) * round,
                window.limit_bytes().min(bytes_per_period / 5),
            );
        }
        window
    }

    #[test]
    fn window_holds_one_second_of_the_link_within_its_bounds() {
        assert!((WINDOW_BYTES_MIN..=WINDOW_BYTES_MIN + 25_000).contains(&settled_on(25_000).limit_bytes()));
        assert!((2_500_000..=WINDOW_BYTES_MIN + 2_500_000).contains(&settled_on(2_500_000).limit_bytes()));
        assert_eq!(settled_on(25_000_000).limit_bytes(), WINDOW_BYTES_MAX);
    }

    #[test]
    fn window_with_a_known_round_trip_holds_a_shorter_queue() {
        let mut window = settled_on(2_500_000);
        window.record_round_trip(Duration::from_millis(50));
        for step in 1..=100 {
            window.acknowledge(Instant::ORIGIN + Duration::from_millis(10_000 + 50 * step), 125_000);
        }
        assert!((1_000_000..=WINDOW_BYTES_MIN + 1_000_000).contains(&window.limit_bytes()));
    }

    #[test]
    fn window_shrinks_after_a_pause() {
        let mut window = settled_on(2_500_000);
        window.acknowledge(Instant::ORIGIN + Duration::from_secs(60), 100);
        assert_eq!(window.limit_bytes(), WINDOW_BYTES_MIN + 100);
    }
}
