//! The minimum round-trip time (RTT) of the current route.
//!
//! quinn keeps the minimum over the connection's lifetime. After a change to a longer route, the [`Ceiling`](super::Ceiling) would
//! mistake the difference for a queue. So the minimum of a recent period replaces quinn's minimum if it is much higher.
//!
//! A period counts only if the sender was app-limited throughout. Otherwise its minimum would include the connection's own queue,
//! and the minimum and the queue would grow with each period. An app-limited connection has no such queue, like a new one.

use core::time::Duration;
use std::time::Instant;

/// Minimum length of a period. Even an idle connection sends several keep-alives in this time.
const PERIOD: Duration = Duration::from_secs(3);
/// Increase of the minimum RTT above which the route counts as changed. Delayed acknowledgements add less than this, and a smaller
/// increase does not activate the ceiling.
const ROUTE_CHANGE_THRESHOLD: Duration = Duration::from_millis(125);

#[derive(Clone, Copy)]
pub(super) struct MinRttEstimator {
    /// Minimum since the last change of the route, or `None` if the route has never changed.
    route_min_rtt: Option<Duration>,
    period_start: Instant,
    /// Minimum of the current period, or `None` if the period does not count. The first period never counts.
    period_min_rtt: Option<Duration>,
}

impl MinRttEstimator {
    pub(super) fn new(now: Instant) -> MinRttEstimator {
        MinRttEstimator { route_min_rtt: None, period_start: now, period_min_rtt: None }
    }

    /// Samples the RTT of an acknowledged packet, and returns the minimum RTT. `lifetime_min_rtt` is quinn's minimum.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        sent_at: Instant,
        is_app_limited: bool,
        lifetime_min_rtt: Duration,
    ) -> Duration {
        let rtt = now - sent_at;
        if now >= self.period_start + PERIOD {
            if let Some(period_min_rtt) = self.period_min_rtt
                && period_min_rtt > self.min_rtt(lifetime_min_rtt) + ROUTE_CHANGE_THRESHOLD
            {
                self.route_min_rtt = Some(period_min_rtt);
            }
            self.period_start = now;
            self.period_min_rtt = Some(rtt);
        }
        if is_app_limited {
            self.period_min_rtt = self.period_min_rtt.map(|min_rtt| min_rtt.min(rtt));
        } else {
            self.period_min_rtt = None;
        }
        self.route_min_rtt = self.route_min_rtt.map(|min_rtt| min_rtt.min(rtt));
        self.min_rtt(lifetime_min_rtt)
    }

    /// Returns the minimum RTT of the current route, which is never below quinn's minimum.
    fn min_rtt(&self, lifetime_min_rtt: Duration) -> Duration {
        match self.route_min_rtt {
            Some(route_min_rtt) => route_min_rtt.max(lifetime_min_rtt),
            None => lifetime_min_rtt,
        }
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
