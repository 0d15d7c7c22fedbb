//! The network between nodes and clients: decides whether a message arrives, when, and how often.

use rivven_cluster::rng::Seed;

use super::Setting;
use crate::kit::faults::{Effects, Host, NetworkFaults, NetworkOutcome, Window};
use crate::kit::runtime::MICROSECOND;
use crate::kit::runtime::arrivals::Arrivals;

/// The network faults, and the order of the messages on each path.
pub(super) struct Network {
    faults: NetworkFaults,
    /// Keeps the messages on each path in FIFO order.
    arrivals: Arrivals,
}

/// The times at which a message arrives, in nanoseconds.
pub(super) struct Delivery {
    pub(super) at_ns: u64,
    /// Arrival of a second copy, if a fault duplicates the message.
    pub(super) duplicate_at_ns: Option<u64>,
}

impl Network {
    pub(super) fn new(seed: Seed, node_count: u64, setting: &Setting) -> Network {
        // Clients are modelled as using reliable streams, which deliver each request and reply at most once.
        let faults = NetworkFaults::new(seed, node_count, setting.message_micros.clone())
            .without_duplicates_for_clients();
        Network { faults, arrivals: Arrivals::default() }
    }

    /// Replaces the seed of all later random draws. Active faults and sent messages do not change.
    pub(super) fn reseed(&mut self, seed: Seed) {
        self.faults.reseed(seed);
    }

    /// Begins or ends a fault. Ignores faults that do not affect the network.
    pub(super) fn set_active(&mut self, window: &Window, is_active: bool) {
        self.faults.set_active(window, is_active);
    }

    /// Decides when a message arrives that is sent at `now_ns`, or returns `None` if it is lost. Counts the `effects` of
    /// the faults.
    ///
    /// A message from a node to itself arrives at once.
    pub(super) fn decide_delivery(
        &mut self,
        from: Host,
        to: Host,
        now_ns: u64,
        effects: &mut Effects,
    ) -> Option<Delivery> {
        if from == to {
            return Some(Delivery { at_ns: now_ns, duplicate_at_ns: None });
        }
        // Messages are not serialized, and no fault that is injected here depends on their length.
        let message_length = 0;
        let outcome = self.faults.decide_outcome(from, to, message_length, now_ns, effects);
        let NetworkOutcome::Delivered {
            delay: delay_micros,
            overtakes: may_overtake,
            again: duplicate_delay_micros,
            ..
        } = outcome
        else {
            return None;
        };
        let earliest_at_ns = now_ns + delay_micros * MICROSECOND;
        let at_ns = self.arrivals.schedule((from, to), earliest_at_ns, may_overtake);
        // A duplicate is exempt from the FIFO order.
        let duplicate_at_ns = duplicate_delay_micros.map(|micros| now_ns + micros * MICROSECOND);
        Some(Delivery { at_ns, duplicate_at_ns })
    }
}
