//! An upper bound of the congestion window: the bytes that the path delivers in its minimum RTT, plus a queue of 250 ms.
//!
//! CUBIC grows until a packet is lost, so it fills whatever queue a router has. Behind a queue of seconds, heartbeats are late and
//! handshakes time out. The ceiling shrinks the window when the round trip grows, as in FAST TCP. It has no effect behind a shorter
//! queue, where CUBIC shares the link with other flows.

use core::time::Duration;
use std::time::Instant;

use super::floor::prorate;

/// Maximum queueing delay that a connection may cause.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(250);
/// Bytes that a connection may have in flight beyond the measured amount. This additive increase makes the shares of competing
/// connections converge.
const HEADROOM_BYTES: u64 = 16 * 1024;

#[derive(Clone, Copy)]
pub(super) struct Ceiling {
    /// Start of the current measuring period, which lasts for the minimum RTT plus [`QUEUE_DELAY_MAX`].
    period_start: Instant,
    /// Bytes that were acknowledged in the current period.
    period_acked_bytes: u64,
    /// Bytes that were acknowledged in the previous period, prorated to the nominal length of a period.
    previous_period_acked_bytes: u64,
    /// Whether the queueing delay exceeds half of [`QUEUE_DELAY_MAX`].
    has_long_queue: bool,
}

impl Ceiling {
    pub(super) fn new(now: Instant) -> Ceiling {
        Ceiling {
            period_start: now,
            period_acked_bytes: 0,
            previous_period_acked_bytes: 0,
            has_long_queue: false,
        }
    }

    /// Returns the upper bound of the window, or `None` while the path has no long queue.
    pub(super) fn bytes(&self) -> Option<u64> {
        if !self.has_long_queue {
            return None;
        }
        Some(self.period_acked_bytes.max(self.previous_period_acked_bytes) + HEADROOM_BYTES)
    }

    /// Counts acknowledged bytes, and decides from the RTT whether the path has a long queue.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        acked_bytes: u64,
        min_rtt: Duration,
        smoothed_rtt: Duration,
    ) {
        let period = min_rtt + QUEUE_DELAY_MAX;
        if now >= self.period_start + period {
            // A period ends only with an acknowledgement, so it can last longer than its nominal length.
            let elapsed = now - self.period_start;
            self.previous_period_acked_bytes = prorate(self.period_acked_bytes, elapsed, period);
            self.period_start = now;
            self.period_acked_bytes = 0;
        }
        self.period_acked_bytes += acked_bytes;
        self.has_long_queue = smoothed_rtt > min_rtt + QUEUE_DELAY_MAX / 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ceiling_follows_the_rate_of_a_path_with_a_long_queue() {
        let began = Instant::now();
        let min_rtt = Duration::from_millis(50);
        let mut ceiling = Ceiling::new(began);
        for (queue_ms, expected) in [(100, None), (3000, Some(75_000 + HEADROOM_BYTES))] {
            let began = ceiling.period_start;
            for step in 1..=100 {
                let now = began + Duration::from_millis(10) * step;
                ceiling.on_ack(now, 2500, min_rtt, min_rtt + Duration::from_millis(queue_ms));
            }
            assert_eq!(ceiling.bytes(), expected);
        }
    }
}
