//! A lower bound of the congestion window: the path's bandwidth-delay product (BDP), plus a margin.
//!
//! The BDP is measured as the bytes that are acknowledged per minimum RTT, in *rounds* of at least that length.
//!
//! The margin makes the floor grow on a link with spare capacity. Behind a queue that is longer than the margin, the floor is
//! below the bytes in flight, and CUBIC alone shares the link with other flows.

use core::time::Duration;
use std::time::Instant;

/// Round trips after a loss in which the floor stays as it is. Retransmissions stall the streams meanwhile.
const RECOVERY_ROUND_TRIPS: u32 = 4;
/// Maximum queueing delay that the margin may cause. It is also limited to a quarter of the minimum RTT.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(30);
/// A loss reduces the BDP estimate to 7/8.
const EIGHTHS_KEPT_AFTER_LOSS: u64 = 7;
/// A further loss before the floor has recovered reduces it to 5/8.
const EIGHTHS_KEPT_AFTER_REPEATED_LOSS: u64 = 5;

/// The lower bound of the congestion window, and the measurements that it is derived from.
#[derive(Clone, Copy)]
pub(super) struct Floor {
    /// Estimate of the BDP: the bytes that the path delivers per minimum RTT.
    bdp_bytes: u64,
    /// Bytes beyond the BDP, which probe for more bandwidth. Zero from a loss until the recovery has ended.
    margin_bytes: u64,
    /// Value of `bdp_bytes` when the round-trip time last showed a queue, or `None` if it has not since the last loss.
    ///
    /// If the path later delivers clearly more than this without a queue, another flow has ended, and the floor doubles.
    bdp_bytes_at_last_queue: Option<u64>,
    /// Start of the current round.
    round_start: Instant,
    /// Bytes that were acknowledged in the current round.
    round_acked_bytes: u64,
    /// Whether the sender had too little data in the current round, so that the path may deliver more.
    is_round_app_limited: bool,
    /// Time of the last loss, if there was one.
    last_loss_at: Option<Instant>,
}

impl Floor {
    pub(super) fn new(now: Instant) -> Floor {
        Floor {
            bdp_bytes: 0,
            margin_bytes: 0,
            bdp_bytes_at_last_queue: None,
            round_start: now,
            round_acked_bytes: 0,
            is_round_app_limited: false,
            last_loss_at: None,
        }
    }

    /// Returns the lower bound of the window.
    pub(super) fn bytes(&self) -> u64 {
        self.bdp_bytes + self.margin_bytes
    }

    /// Counts acknowledged bytes, and updates the floor when a round has ended.
    pub(super) fn on_ack(
        &mut self,
        now: Instant,
        acked_bytes: u64,
        is_app_limited: bool,
        min_rtt: Duration,
        smoothed_rtt: Duration,
    ) {
        if now > self.round_start + min_rtt {
            let is_recovering = self
                .last_loss_at
                .is_some_and(|last_loss_at| now <= last_loss_at + smoothed_rtt * RECOVERY_ROUND_TRIPS);
            if !is_recovering {
                self.update_from_round(now, min_rtt, smoothed_rtt);
            }
            self.round_start = now;
            self.round_acked_bytes = 0;
            self.is_round_app_limited = false;
        }
        self.round_acked_bytes += acked_bytes;
        self.is_round_app_limited |= is_app_limited;
    }

    /// Derives the BDP and the margin from the round that has just ended.
    fn update_from_round(&mut self, now: Instant, min_rtt: Duration, smoothed_rtt: Duration) {
        let sample_bytes = prorate(self.round_acked_bytes, now - self.round_start, min_rtt);
        // An app-limited round underestimates the path, so it can only raise the estimate.
        self.bdp_bytes =
            if self.is_round_app_limited { sample_bytes.max(self.bdp_bytes) } else { sample_bytes };
        let queue_delay_max = QUEUE_DELAY_MAX.min(min_rtt / 4);
        // Half of the tolerated delay already shows that a queue has formed.
        let has_queue = smoothed_rtt > min_rtt + queue_delay_max / 2;
        if has_queue {
            self.bdp_bytes_at_last_queue = Some(self.bdp_bytes);
        }
        // A gain of up to a quarter proves nothing: the margin alone causes it while another flow stalls for one round trip.
        let has_spare_capacity = self
            .bdp_bytes_at_last_queue
            .is_some_and(|earlier_bdp| self.bdp_bytes > earlier_bdp + earlier_bdp / 4);
        self.margin_bytes = if has_spare_capacity {
            // This doubles the floor.
            self.bdp_bytes
        } else {
            // The bytes that the path delivers during the tolerated queueing delay.
            prorate(self.bdp_bytes, min_rtt, queue_delay_max)
        };
    }

    /// Handles the first loss of a round trip. While the losses continue, the floor falls faster than CUBIC's window.
    pub(super) fn on_loss(&mut self, now: Instant) {
        let eighths_kept =
            if self.has_recovered() { EIGHTHS_KEPT_AFTER_LOSS } else { EIGHTHS_KEPT_AFTER_REPEATED_LOSS };
        *self = Floor {
            bdp_bytes: self.bdp_bytes / 8 * eighths_kept,
            last_loss_at: Some(now),
            ..Floor::new(now)
        };
    }

    /// Returns whether the margin is back. A loss clears it, and only the first round after the recovery restores it.
    fn has_recovered(&self) -> bool {
        self.margin_bytes > 0
    }
}

/// Converts `bytes` per `from_interval` into bytes per `to_interval`. Returns `bytes` if the result would overflow.
pub(super) fn prorate(bytes: u64, from_interval: Duration, to_interval: Duration) -> u64 {
    // Avoid a division by zero.
    let from_nanos = from_interval.as_nanos().max(1);
    u64::try_from(u128::from(bytes) * to_interval.as_nanos() / from_nanos).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORTEST: Duration = Duration::from_millis(99);
    const ROUND: Duration = Duration::from_millis(100);

    /// Acknowledges some rounds of 100 ms behind a queue, and returns the floor in thousands of bytes.
    fn after(floor: &mut Floor, rounds: u32, (bytes, is_app_limited): (u64, bool), queue_ms: u64) -> u64 {
        for _ in 0..rounds {
            let smoothed_rtt = SHORTEST + Duration::from_millis(queue_ms);
            floor.on_ack(floor.round_start + ROUND, bytes, is_app_limited, SHORTEST, smoothed_rtt);
        }
        floor.bytes() / 1000
    }

    #[test]
    fn floor_follows_the_path_but_not_a_sender_without_data() {
        let mut floor = Floor::new(Instant::now());
        assert_eq!(after(&mut floor, 2, (800_000, false), 0), 990);
        assert_eq!(after(&mut floor, 9, (100, true), 0), 990);
        assert_eq!(after(&mut floor, 2, (80_000, false), 0), 99);
    }

    #[test]
    fn floor_does_not_double_for_the_gain_of_its_own_margin() {
        let mut floor = Floor::new(Instant::now());
        assert_eq!(after(&mut floor, 2, (80_000, false), 50), 99);
        assert_eq!(after(&mut floor, 2, (96_000, false), 0), 118);
    }

    #[test]
    fn floor_doubles_when_a_queue_is_gone_and_pauses_after_a_loss() {
        let mut floor = Floor::new(Instant::now());
        assert_eq!(after(&mut floor, 2, (80_000, false), 50), 99);
        assert_eq!(after(&mut floor, 2, (800_000, false), 0), 1584);
        floor.on_loss(floor.round_start);
        assert_eq!(after(&mut floor, 3, (800_000, false), 0), 693);
        assert_eq!(after(&mut floor, 1, (800_000, false), 0), 990);
        floor.on_loss(floor.round_start);
        floor.on_loss(floor.round_start);
        assert_eq!(floor.bytes() / 1000, 433);
    }
}
