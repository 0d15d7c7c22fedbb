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
const ROUTE_CHANGE_THRESHOLD: Duration = Duration::from_millis(125);
/// Stands for a minimum that does not count. No sample can lower it, and it never exceeds quinn's minimum.
const NO_MINIMUM: Duration = Duration::ZERO;

#[derive(Clone, Copy)]
pub(super) struct MinRttEstimator {
    /// Minimum since the last change of the route, or [`NO_MINIMUM`] if the route has never changed.
    route_min_rtt: Duration,
    period_start: Instant,
    /// Minimum of the current period. It is [`NO_MINIMUM`] if the period does not count.
    period_min_rtt: Duration,
}

impl MinRttEstimator {
    pub(super) fn new(now: Instant) -> MinRttEstimator {
        MinRttEstimator { route_min_rtt: NO_MINIMUM, period_start: now, period_min_rtt: NO_MINIMUM }
    }

    /// Takes the round trip of a packet that was sent at `sent_at`, and returns the shortest one.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        sent_at: Instant,
        is_app_limited: bool,
        lifetime_min_rtt: Duration,
    ) -> Duration {
        if now >= self.period_start + PERIOD {
            let has_route_changed =
                self.period_min_rtt > self.route_min_rtt.max(lifetime_min_rtt) + ROUTE_CHANGE_THRESHOLD;
            if has_route_changed {
                self.route_min_rtt = self.period_min_rtt;
            }
            self.period_start = now;
            self.period_min_rtt = Duration::MAX;
        }
        let rtt = now - sent_at;
        self.period_min_rtt = if is_app_limited { self.period_min_rtt.min(rtt) } else { NO_MINIMUM };
        self.route_min_rtt = self.route_min_rtt.min(rtt);
        self.route_min_rtt.max(lifetime_min_rtt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_round_trip_follows_the_route_but_not_the_queue_of_a_busy_sender() {
        let mut now = Instant::now();
        let lifetime_min_rtt = Duration::from_millis(20);
        let mut min_rtt = MinRttEstimator::new(now);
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
                found = min_rtt.on_ack(now, sent_at, is_app_limited, lifetime_min_rtt);
            }
            assert_eq!(found.as_millis(), expected_ms, "{round_trip_ms} ms");
        }
    }
}
