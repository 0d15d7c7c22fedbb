//! Applies the active network faults to each message.
//!
//! The turmoil world calls this module for each UDP datagram, the pure world for each message. A *path* is one direction
//! between two hosts. A fault draws from its own random stream for each path, and only while it is active. So the effect
//! of one fault on a path never depends on the other active faults.

use core::ops::Range;

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Seed;
use serde::Serialize;

use super::{Effects, Fault, FaultKind, Window};
use crate::kit::runtime::choice::{Choices, Draw};
use crate::kit::runtime::{MICROSECOND, MILLISECOND};

/// Packs a sender and a receiver into the key of a random stream. It exceeds every host number.
const SENDER_KEY_FACTOR: u64 = 100;
/// Packs a fault ID and the key of a path into the key of a random stream. It exceeds every key of a path.
const FAULT_KEY_FACTOR: u64 = 10_000;
const MICROS_PER_MILLI: u64 = 1000;
/// Time by which a duplicate is later than a message without faults, in microseconds.
const DUPLICATE_LAG_MICROS: Range<u64> = 100..50_000;

/// A host, by number: [`Host::CLIENTS`], or the number of a node, from 1.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Host(pub u64);

impl Host {
    /// The host of all clients.
    pub const CLIENTS: Host = Host(0);

    fn is_node(self) -> bool {
        self != Host::CLIENTS
    }
}

/// What the network does with a message: it drops or delivers it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
pub enum NetworkOutcome {
    /// A fault of this kind dropped it.
    Dropped(FaultKind),
    /// It arrives.
    Delivered {
        /// Delay in microseconds.
        delay: u64,
        /// Whether it may arrive before earlier messages on its path, or after later ones.
        overtakes: bool,
        /// Delay of its duplicate in microseconds, or `None` if it arrives only once.
        again: Option<u64>,
        /// Damage to its bytes.
        damage: Option<Damage>,
        /// Third host that also gets a copy.
        misdelivered_to: Option<Host>,
    },
}

/// Damage to a message. Each variant holds a random number, which selects the position once the length is known.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
pub enum Damage {
    /// One bit is flipped.
    Corrupted(u64),
    /// The end is missing.
    Truncated(u64),
}

impl Damage {
    /// Applies the damage to `bytes`.
    pub fn apply(self, bytes: &mut Vec<u8>) {
        let length = to_u64(bytes.len());
        if length == 0 {
            return;
        }
        match self {
            Damage::Corrupted(random) => {
                let byte_index = to_usize((random / 8) % length);
                let bit_index = random % 8;
                bytes[byte_index] ^= 1 << bit_index;
            }
            Damage::Truncated(random) => bytes.truncate(to_usize(random % length)),
        }
    }
}

/// The active network faults, and the random streams of all paths.
#[derive(Clone, Debug)]
pub struct NetworkFaults {
    /// The random streams: one for the delays of each path, and one for each fault on each path.
    choices: Choices,
    /// Delay of a message without faults, in microseconds.
    base_delay_micros: Range<u64>,
    node_count: u64,
    can_duplicate_for_clients: bool,
    distant_host: Option<DistantHost>,
    /// The network faults that have begun and not ended. A [`Window`] is a fault with its start and end, in milliseconds.
    active: Vec<Window>,
}

/// A host in another data center than all others.
#[derive(Clone, Copy, Debug)]
struct DistantHost {
    host: Host,
    /// Additional delay of each message from or to the host.
    extra_delay_micros: u64,
}

impl NetworkFaults {
    /// Creates a network without faults. `base_delay_micros` is the delay of a message in microseconds.
    pub fn new(seed: Seed, node_count: u64, base_delay_micros: Range<u64>) -> NetworkFaults {
        NetworkFaults {
            choices: Choices::new(seed),
            base_delay_micros,
            node_count,
            can_duplicate_for_clients: true,
            distant_host: None,
            active: Vec::new(),
        }
    }

    /// Never duplicates messages between clients and nodes. Use this if clients are modelled as using reliable streams.
    #[must_use]
    pub fn without_duplicates_for_clients(mut self) -> NetworkFaults {
        self.can_duplicate_for_clients = false;
        self
    }

    /// Delays each message from or to one host by this many more microseconds.
    #[must_use]
    pub fn with_distant_host(mut self, host: Host, extra_delay_micros: u64) -> NetworkFaults {
        self.distant_host = Some(DistantHost { host, extra_delay_micros });
        self
    }

    /// Replaces all random streams, but keeps the active faults.
    pub fn reseed(&mut self, seed: Seed) {
        self.choices = Choices::new(seed);
    }

    /// Starts or ends a fault. Ignores faults that do not hit the network.
    pub fn set_active(&mut self, window: &Window, is_active: bool) {
        if !window.fault.kind().is_network_fault() {
            return;
        }
        self.active.retain(|active| active.id != window.id);
        if is_active {
            self.active.push(window.clone());
        }
    }

    /// Returns the active network faults.
    pub fn active(&self) -> &[Window] {
        &self.active
    }

    /// Decides whether, when and how a message arrives that is sent at `now_ns`. Counts the `effects` of the faults.
    ///
    /// A clog holds the messages on its path back until it ends. The upper bound of each random draw is exclusive.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a fault that does not hit this message lets it be")]
    pub fn decide_outcome(
        &mut self,
        from: Host,
        to: Host,
        message_length: usize,
        now_ns: u64,
        effects: &mut Effects,
    ) -> NetworkOutcome {
        // Identifies the path in the keys of random streams.
        let path_key = from.0 * SENDER_KEY_FACTOR + to.0;
        let base_delay_micros = self.draw_base_delay_micros(from, to, path_key);
        let mut overtakes = false;
        let mut duplicate_delay_micros = None;
        let mut damage = None;
        let mut misdelivered_to = None;
        let mut extra_delay_micros = 0;
        let mut dropped_by = None;
        let is_between_nodes = from.is_node() && to.is_node();
        for window in &self.active {
            let rng = self.choices.stream(Draw::Fault, window.id * FAULT_KEY_FACTOR + path_key);
            let kind = window.fault.kind();
            let had_effect = match &window.fault {
                Fault::Loss { permille } if rng.chance(*permille, 1000) => record_drop(&mut dropped_by, kind),
                Fault::Duplication { permille } if rng.chance(*permille, 1000) => {
                    let can_duplicate = is_between_nodes || self.can_duplicate_for_clients;
                    if can_duplicate {
                        let lag_micros = rng.between(DUPLICATE_LAG_MICROS.start, DUPLICATE_LAG_MICROS.end);
                        duplicate_delay_micros = Some(base_delay_micros + lag_micros);
                    }
                    can_duplicate
                }
                Fault::Reordering { permille, most: delay_max_ms } if rng.chance(*permille, 1000) => {
                    overtakes = true;
                    // From 1 µs to 1 µs above the maximum, so that even a maximum of 0 delays the message.
                    extra_delay_micros += rng.between(1, delay_max_ms * MICROS_PER_MILLI + 2);
                    true
                }
                Fault::Delay { most: delay_max_ms } => {
                    extra_delay_micros += rng.below(delay_max_ms * MICROS_PER_MILLI + 1);
                    true
                }
                Fault::Clog { from: sender, to: receiver } if from.0 == *sender && to.0 == *receiver => {
                    let clog_end_micros = window.ends * MICROS_PER_MILLI;
                    extra_delay_micros += clog_end_micros.saturating_sub(now_ns / MICROSECOND);
                    true
                }
                Fault::Corruption { permille } if rng.chance(*permille, 1000) => {
                    damage = Some(Damage::Corrupted(rng.draw()));
                    true
                }
                Fault::Truncation { permille } if rng.chance(*permille, 1000) => {
                    damage = Some(Damage::Truncated(rng.draw()));
                    true
                }
                Fault::Misdelivery { permille } if rng.chance(*permille, 1000) => {
                    let third_host = Host(rng.between(1, self.node_count + 1));
                    let can_misdeliver = is_between_nodes && third_host != from && third_host != to;
                    misdelivered_to = can_misdeliver.then_some(third_host);
                    can_misdeliver
                }
                _ if self.is_blocked(window, from, to, message_length, now_ns) => {
                    record_drop(&mut dropped_by, kind)
                }
                _ => false,
            };
            if had_effect {
                effects.record(window.id, kind);
            }
        }
        if let Some(kind) = dropped_by {
            return NetworkOutcome::Dropped(kind);
        }
        NetworkOutcome::Delivered {
            delay: base_delay_micros + extra_delay_micros,
            overtakes,
            again: duplicate_delay_micros,
            damage,
            misdelivered_to,
        }
    }

    /// Draws the delay of a message without faults, in microseconds.
    fn draw_base_delay_micros(&mut self, from: Host, to: Host, path_key: u64) -> u64 {
        let range = &self.base_delay_micros;
        let mut delay_micros = self.choices.stream(Draw::Delay, path_key).between(range.start, range.end);
        if let Some(DistantHost { host, extra_delay_micros }) = self.distant_host
            && from != to
            && (from == host || to == host)
        {
            delay_micros += extra_delay_micros;
        }
        delay_micros
    }

    /// Returns whether the fault of `window` drops all messages of this length on this path at this time.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other faults cut nothing")]
    fn is_blocked(&self, window: &Window, from: Host, to: Host, message_length: usize, now_ns: u64) -> bool {
        let fault = &window.fault;
        if let Fault::Isolation { node } = fault {
            return from == Host(*node) || to == Host(*node);
        }
        if let Fault::Unreachable { node } = fault {
            // The node is unreachable only for clients.
            return is_path_between(from, to, Host::CLIENTS, Host(*node));
        }
        if !from.is_node() || !to.is_node() {
            return false;
        }
        // All other faults cut only paths between nodes, which they name by number.
        let Host(from_node) = from;
        let Host(to_node) = to;
        match fault {
            Fault::Partition { island } => island.contains(&from_node) != island.contains(&to_node),
            Fault::OneWay { from: sender, to: receiver } => from_node == *sender && to_node == *receiver,
            Fault::Bridge { bridge, left: left_half } => {
                // Only the bridge node reaches both halves.
                let crosses_halves = left_half.contains(&from_node) != left_half.contains(&to_node);
                crosses_halves && from_node != *bridge && to_node != *bridge
            }
            Fault::Ring => {
                let distance = from_node.abs_diff(to_node);
                let are_neighbours = distance == 1 || distance == self.node_count - 1;
                !are_neighbours
            }
            Fault::Flapping { first, second, period: period_ms } => {
                let elapsed_ms = (now_ns / MILLISECOND).saturating_sub(window.begins);
                // A period of 0 counts as 1 ms.
                let period_number = elapsed_ms / (*period_ms).max(1);
                let is_link_down = period_number.is_multiple_of(2);
                is_link_down && is_path_between(from, to, Host(*first), Host(*second))
            }
            Fault::MtuBlackHole { bytes: mtu_bytes, node } => {
                let is_affected_path = from_node == *node || to_node == *node;
                is_affected_path && to_u64(message_length) > *mtu_bytes
            }
            _ => false,
        }
    }
}

/// Returns whether the path `from` → `to` connects the hosts `first` and `second`, in either direction.
fn is_path_between(from: Host, to: Host, first: Host, second: Host) -> bool {
    (from == first && to == second) || (from == second && to == first)
}

/// Records that a fault of this kind drops a message, and returns whether that counts as an effect of the fault.
///
/// It does not count if a fault of another kind has already dropped the message.
fn record_drop(dropped_by: &mut Option<FaultKind>, kind: FaultKind) -> bool {
    if dropped_by.is_none() {
        *dropped_by = Some(kind);
    }
    *dropped_by == Some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(id: u64, fault: Fault) -> Window {
        Window { id, begins: 0, ends: 1000, fault }
    }

    fn network_faults(faults: &[Window]) -> NetworkFaults {
        let mut network_faults = NetworkFaults::new(Seed::new(1), 5, 100..4000);
        for window in faults {
            network_faults.set_active(window, true);
        }
        network_faults
    }

    fn dropped(fault: Fault) -> Vec<(u64, u64)> {
        let mut network_faults = network_faults(&[window(1, fault)]);
        let mut effects = Effects::default();
        let paths =
            (0..=5).flat_map(|from| (0..=5).map(move |to| (from, to))).filter(|(from, to)| from != to);
        paths
            .filter(|(from, to)| {
                let outcome = network_faults.decide_outcome(Host(*from), Host(*to), 1000, 0, &mut effects);
                matches!(outcome, NetworkOutcome::Dropped(_))
            })
            .collect()
    }

    #[test]
    fn each_partition_blocks_only_its_own_links() {
        assert_eq!(dropped(Fault::OneWay { from: 2, to: 3 }), [(2, 3)]);
        assert_eq!(dropped(Fault::Isolation { node: 1 }).len(), 10, "both ways, clients too");
        assert_eq!(dropped(Fault::Unreachable { node: 1 }), [(0, 1), (1, 0)]);
        assert_eq!(dropped(Fault::Partition { island: vec![1, 2] }).len(), 12);
        assert_eq!(dropped(Fault::Bridge { bridge: 5, left: vec![1, 2] }).len(), 8);
        assert_eq!(dropped(Fault::Ring).len(), 10);
        assert_eq!(dropped(Fault::Flapping { first: 1, second: 2, period: 10 }), [(1, 2), (2, 1)]);
        assert_eq!(dropped(Fault::MtuBlackHole { node: 4, bytes: 999 }).len(), 8);
        assert_eq!(dropped(Fault::MtuBlackHole { node: 4, bytes: 1000 }), []);
    }

    #[test]
    fn removing_one_fault_does_not_change_the_effects_of_the_others() {
        let loss = window(1, Fault::Loss { permille: 300 });
        let copies = window(2, Fault::Duplication { permille: 500 });
        let both = [loss.clone(), copies.clone()];
        let outcomes = |faults: &[Window]| {
            let mut network_faults = network_faults(faults);
            let mut effects = Effects::default();
            (0..200)
                .map(|_| network_faults.decide_outcome(Host(1), Host(2), 9, 0, &mut effects))
                .collect::<Vec<NetworkOutcome>>()
        };
        let is_lost = |outcome: &NetworkOutcome| matches!(outcome, NetworkOutcome::Dropped(_));
        let all = outcomes(&both);
        let without_copies = outcomes(&[loss]);
        let without_loss = outcomes(&[copies]);
        for index in 0..200 {
            assert_eq!(is_lost(&all[index]), is_lost(&without_copies[index]));
            assert!(is_lost(&all[index]) || all[index] == without_loss[index], "copies as without the loss");
        }
    }

    #[test]
    fn corruption_alters_or_truncates_a_message() {
        let original = vec![7; 20];
        for random in 0..500 {
            let mut bytes = original.clone();
            Damage::Corrupted(random * 77).apply(&mut bytes);
            assert_eq!(bytes.iter().zip(&original).filter(|(a, b)| a != b).count(), 1);
            Damage::Truncated(random * 77).apply(&mut bytes);
            assert!(bytes.len() < 20);
        }
    }
}
