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
    pub(super) at: u64,
    /// Arrival of a second copy, if a fault duplicates the message.
    pub(super) duplicate_at: Option<u64>,
}

impl Network {
    pub(super) fn new(seed: Seed, nodes: u64, setting: &Setting) -> Network {
        let faults =
            NetworkFaults::new(seed, nodes, setting.message_micros.clone()).without_duplicates_for_clients();
        Network { faults, arrivals: Arrivals::default() }
    }

    /// Replaces the seed of all later random draws. Active faults and sent messages do not change.
    pub(super) fn redraw(&mut self, seed: Seed) {
        self.faults.redraw(seed);
    }

    /// Begins or ends a fault. Ignores faults that do not affect the network.
    pub(super) fn set(&mut self, window: &Window, begins: bool) {
        self.faults.set(window, begins);
    }

    /// Sends a message at `now`. Returns `None` if it is lost.
    ///
    /// A message from a node to itself arrives at once.
    pub(super) fn send(&mut self, from: Host, to: Host, now: u64, effects: &mut Effects) -> Option<Delivery> {
        if from == to {
            return Some(Delivery { at: now, duplicate_at: None });
        }
        // No fault of a custom protocol depends on the length of a message.
        let length = 0;
        let fate = self.faults.fate(from, to, length, now, effects);
        let Fate::Delivered { delay, overtakes, again: duplicate_delay, .. } = fate else {
            return None;
        };
        let at = self.arrivals.schedule((from, to), now + delay * MICROSECOND, overtakes);
        Some(Delivery {
            at,
            duplicate_at: duplicate_delay.map(|duplicate_delay| now + duplicate_delay * MICROSECOND),
        })
    }
}
