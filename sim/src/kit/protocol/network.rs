//! The network between nodes and clients: decides whether a message arrives, when, and how often.

use rivven_cluster::rng::Seed;

use super::Setting;
use crate::kit::faults::{Effects, Fate, Host, NetworkFaults, Window};
use crate::kit::runtime::MICROSECOND;
use crate::kit::runtime::arrivals::Arrivals;

/// The network faults, and the order of the messages on each path.
pub(super) struct Network {
    faults: NetworkFaults,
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
        let faults = NetworkFaults::new(seed, node_count, setting.message_micros.clone())
            .without_duplicates_for_clients();
        Network { faults, arrivals: Arrivals::default() }
    }

    /// Replaces the seed of all later random draws. Active faults and sent messages do not change.
    pub(super) fn redraw(&mut self, seed: Seed) {
        self.faults.redraw(seed);
    }

    /// Begins or ends a fault. Ignores faults that do not affect the network.
    pub(super) fn set_active(&mut self, window: &Window, is_active: bool) {
        self.faults.set_active(window, is_active);
    }

    /// Sends a message at `now_ns`. Returns `None` if it is lost.
    ///
    /// A message from a node to itself arrives at once.
    pub(super) fn send(
        &mut self,
        from: Host,
        to: Host,
        now_ns: u64,
        effects: &mut Effects,
    ) -> Option<Delivery> {
        if from == to {
            return Some(Delivery { at_ns: now_ns, duplicate_at_ns: None });
        }
        // No fault of a custom protocol depends on the length of a message.
        let message_length = 0;
        let outcome = self.faults.fate(from, to, message_length, now_ns, effects);
        let Fate::Delivered { delay, overtakes, again: duplicate_delay, .. } = outcome else {
            return None;
        };
        let at = self.arrivals.schedule((from, to), now_ns + delay * MICROSECOND, overtakes);
        Some(Delivery {
            at_ns: at,
            duplicate_at_ns: duplicate_delay.map(|duplicate_delay| now_ns + duplicate_delay * MICROSECOND),
        })
    }
}
