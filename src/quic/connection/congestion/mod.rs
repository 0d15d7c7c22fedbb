//! Congestion control: quinn's CUBIC (RFC 9438), with four corrections.
//!
//! * Packets that were sent before the peer first answered do not count as congestion. A node dials its peers while they are
//!   down, so each restart would otherwise end slow start, and a long link would then need many seconds to fill.
//! * CUBIC reduces its window by 30% per round trip, however much was lost. After the large initial window on a slow link, that
//!   takes many lossy round trips. Here, a window of up to the initial size is reduced repeatedly, until it has shrunk by about
//!   the lost bytes.
//! * After a loss, CUBIC leaves a long link partly idle for seconds, even if the flow that it competed with has ended. So the
//!   window has a [`Floor`], which follows the rate at which the path delivers.
//! * CUBIC fills the queue of a router, however long it is. So the window also has a [`Ceiling`].

mod ceiling;
mod floor;
mod min_rtt;

use core::any::Any;
use core::time::Duration;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use self::ceiling::Ceiling;
use self::floor::Floor;
use self::min_rtt::MinRttEstimator;

/// Maximum number of bytes in flight on a new connection until the network's capacity is known. quinn's default of
/// 12,000 fits the internet. With it, a message of 100 KB waits for several acknowledgements, each of which the
/// receiver may delay by 25 ms.
pub(super) const INITIAL_WINDOW_BYTES: u64 = 128 * 1024;

/// Creates the controller of each connection.
pub(super) struct CorrectedCubicFactory;

struct CorrectedCubic {
    cubic: Box<dyn Controller>,
    floor: Floor,
    ceiling: Ceiling,
    min_rtt_estimator: MinRttEstimator,
    /// Time of the first acknowledgement.
    first_ack_at: Option<Instant>,
    last_recovery: Option<Recovery>,
}

/// A recovery period (RFC 9002 §7.3.2), which begins when a loss reduces the window.
#[derive(Clone, Copy)]
struct Recovery {
    started_at: Instant,
    /// The window at the start of the period, minus the bytes that were lost in the period.
    surviving_bytes: u64,
}

impl ControllerFactory for CorrectedCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(INITIAL_WINDOW_BYTES);
        Box::new(CorrectedCubic {
            cubic: Arc::new(cubic).build(now, mtu),
            floor: Floor::new(now),
            ceiling: Ceiling::new(now),
            min_rtt_estimator: MinRttEstimator::new(now),
            first_ack_at: None,
            last_recovery: None,
        })
    }
}

impl Controller for CorrectedCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent_at: Instant,
        acked_bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        if self.first_ack_at.is_none() {
            self.first_ack_at = Some(now);
        }
        let smoothed_rtt = rtt.get();
        let lifetime_min_rtt = rtt.min();
        let min_rtt = self.min_rtt_estimator.on_ack(now, sent_at, app_limited, lifetime_min_rtt);
        self.ceiling.on_ack(now, acked_bytes, min_rtt, smoothed_rtt);
        // CUBIC's window must not grow while it is not fully used, so a connection at its ceiling counts as app-limited.
        let is_ceiling_limited = self.ceiling.bytes().is_some_and(|ceiling| ceiling < self.cubic.window());
        self.cubic.on_ack(now, sent_at, acked_bytes, app_limited || is_ceiling_limited, rtt);
        self.floor.on_ack(now, acked_bytes, app_limited, min_rtt, smoothed_rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent_at: Instant, is_persistent: bool, lost_bytes: u64) {
        let was_sent_before_first_ack = self.first_ack_at.is_none_or(|first_ack_at| sent_at < first_ack_at);
        if was_sent_before_first_ack {
            return;
        }
        let ongoing_recovery = match self.last_recovery {
            // The loss of a packet that was sent before the last recovery began belongs to that recovery.
            Some(recovery) if sent_at <= recovery.started_at => Some(recovery),
            Some(_) | None => None,
        };
        if is_persistent {
            // After persistent congestion, the earlier measurements are invalid.
            self.floor = Floor::new(now);
        } else if ongoing_recovery.is_none() {
            self.floor.on_loss(now);
        }
        let mut recovery =
            ongoing_recovery.unwrap_or(Recovery { started_at: now, surviving_bytes: self.cubic.window() });
        recovery.surviving_bytes = recovery.surviving_bytes.saturating_sub(lost_bytes);
        self.last_recovery = Some(recovery);
        self.cubic.on_congestion_event(now, sent_at, is_persistent, lost_bytes);
        let window = self.cubic.window();
        // A reduction keeps 70% of the window. Reduce it again if those 70% still exceed the surviving bytes.
        let needs_further_reduction =
            window <= INITIAL_WINDOW_BYTES && recovery.surviving_bytes < window * 7 / 10;
        if needs_further_reduction {
            // CUBIC reacts only to a packet that was sent after its last reduction, so report a synthetic event for such a packet.
            let synthetic_sent_at = now + Duration::from_nanos(1);
            let synthetic_is_persistent = false;
            let synthetic_lost_bytes = 0;
            self.cubic.on_congestion_event(
                now,
                synthetic_sent_at,
                synthetic_is_persistent,
                synthetic_lost_bytes,
            );
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let window = self.cubic.window().max(self.floor.bytes());
        // The ceiling takes precedence over the floor.
        match self.ceiling.bytes() {
            Some(ceiling) => window.min(ceiling),
            None => window,
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(CorrectedCubic { cubic: self.cubic.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
