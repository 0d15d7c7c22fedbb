//! The shortest round trip of the current route.
//!
//! quinn keeps the minimum of the connection's lifetime. After a change to a longer route, the [`Ceiling`](super::Ceiling) would
//! take the difference for a queue. So the minimum of a recent period replaces it, if that is much longer.
//!
//! Only a period counts in which the window has never limited the sender. Otherwise the minimum would include the connection's own
//! queue, and both would grow with each period. Such a connection knows as much about its path as a new one.

use core::time::Duration;
use std::time::Instant;

/// Minimum length of a period. An idle connection has several keep-alives in it.
const PERIOD: Duration = Duration::from_secs(3);
/// Growth of the round trip that counts as a new route. Delayed acknowledgements add less, and the ceiling tolerates less.
const GROWTH_MIN: Duration = Duration::from_millis(125);
/// Stands for a minimum that does not count. No sample can lower it, and it never exceeds quinn's minimum.
const NO_MINIMUM: Duration = Duration::ZERO;

#[derive(Clone, Copy)]
pub(super) struct ShortestRoundTrip {
    /// Minimum since the last change of the route, or [`NO_MINIMUM`] if the route has never changed.
    route_min: Duration,
    period_start: Instant,
    /// Minimum of the current period. It is [`NO_MINIMUM`] if the period does not count.
    period_min: Duration,
}

impl ShortestRoundTrip {
    pub(super) fn new(now: Instant) -> ShortestRoundTrip {
        ShortestRoundTrip { route_min: NO_MINIMUM, period_start: now, period_min: NO_MINIMUM }
    }

    /// Takes the round trip of a packet that was sent at `sent_at`, and returns the shortest one.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        sent_at: Instant,
        is_app_limited: bool,
        lifetime_min: Duration,
    ) -> Duration {
        if now >= self.period_start + PERIOD {
            let has_route_changed = self.period_min > self.route_min.max(lifetime_min) + GROWTH_MIN;
            if has_route_changed {
                self.route_min = self.period_min;
            }
            self.period_start = now;
            self.period_min = Duration::MAX;
        }
        let round_trip = now - sent_at;
        self.period_min = if is_app_limited { self.period_min.min(round_trip) } else { NO_MINIMUM };
        self.route_min = self.route_min.min(round_trip);
        self.route_min.max(lifetime_min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_round_trip_follows_the_route_but_not_the_queue_of_a_busy_sender() {
        let mut now = Instant::now();
        let lifetime_min = Duration::from_millis(20);
        let mut min_rtt = ShortestRoundTrip::new(now);
        for (packets, round_trip_ms, is_app_limited, expected_ms) in [
            (20, 45, true, 20),
            (100, 400, false, 20),
            (14, 400, true, 400),
            (100, 650, false, 400),
            (1, 20, false, 20),
        ] {
            let mut found = Duration::ZERO;
            for _ in 0..packets {
                now += Duration::from_millis(500);
                let sent_at = now - Duration::from_millis(round_trip_ms);
                found = min_rtt.on_ack(now, sent_at, is_app_limited, lifetime_min);
            }
            assert_eq!(found.as_millis(), expected_ms, "{round_trip_ms} ms");
        }
    }
}
