//! The network of the pure world: delivers, delays or drops each message, and connects the nodes.
//!
//! Paths and events address hosts by number. That number differs from the node ID once a new node has joined on the host.

use core::ops::Range;

use rivven_cluster::node::{Input, Lane, LinkState, Message, Peer};
use rivven_cluster::wire::{self, Decoded, Frame};

use super::event::{CLIENT_HOST, Envelope, Event, Path};
use super::links::{Departure, LinkMessage, SendOutcome};
use super::process::PeerConnection;
use super::{World, link_stream_key};
use crate::cluster::app::Application;
use crate::cluster::checkers::{Rule, required_level_of};
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Address;
use crate::kit::faults::{Damage, Fault, FaultKind, Host, NetworkOutcome, Window};
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::kit::trace::Record;
use crate::reachable;

/// Time for which the QUIC server of a stopped node waits for its clients, in nanoseconds.
const CLOSE_TIMEOUT: u64 = 500 * MILLISECOND;

/// Range of the delay before a node first dials an address, in milliseconds.
const DIAL_DELAY_MILLIS: Range<u64> = 1..60;
/// Range of the delay before it dials again after a failure, in milliseconds.
const REDIAL_DELAY_MILLIS: Range<u64> = 100..500;

impl<A: Application> World<A> {
    /// Sends a message. Returns the ID of the receiver if the sender is to learn that it is unreachable.
    pub(super) fn send_message(&mut self, sender_host: u64, to: &Peer, message: Message) -> Option<u64> {
        // Followers request records again, and a full queue for records does not mean that the peer is unreachable.
        let should_report_failure = message.lane() != Lane::Records;
        let sender_id = self.configured_id(sender_host);
        // The lineage is the cluster ID and the generation.
        let lineage = self.host(sender_host).node().and_then(|running_node| running_node.lineage());
        let route = self.host(sender_host).process.as_ref().and_then(|process| process.connection_to(to));
        let is_accepted = if let Some(PeerConnection { host: dialed_host, node_id: receiver_id }) = route {
            match self.receiving_host(dialed_host, receiver_id, &message) {
                Some(receiving_host) => {
                    let path = Path { from: sender_host, to: receiving_host };
                    let envelope = Envelope { sender: sender_id, receiver: receiver_id, lineage };
                    self.transmit(path, LinkMessage::BetweenNodes(envelope, message))
                }
                // A gray failure drops the message, which the sender does not notice.
                None => true,
            }
        } else {
            false
        };
        match to {
            Peer::Node(receiver_id) if should_report_failure && !is_accepted => Some(receiver_id.value()),
            Peer::Node(_) | Peer::Address(_) => None,
        }
    }

    /// Hands a message to the link between two hosts. Returns `false` if its queue is full.
    pub(super) fn transmit(&mut self, path: Path, link_message: LinkMessage) -> bool {
        let kbits_per_second = self.scenario.shape.link_kbits;
        let is_unlimited = kbits_per_second == 0;
        if is_unlimited {
            self.deliver_or_drop(path, self.now, link_message);
            return true;
        }
        let Path { from, to } = path;
        // Wasted bandwidth is no violation for an earlier release, whose flow control can no longer be fixed.
        let runs_old_release = from != CLIENT_HOST && self.runs_old_release(from);
        let link = self.links.entry(path).or_default();
        match link.send(self.now, kbits_per_second, link_message) {
            SendOutcome::Leaves(Departure { at, message }) => self.deliver_or_drop(path, at, message),
            SendOutcome::Waits { slot_at } => {
                reachable!(self.coverage, LinkQueued);
                if let Some(at) = slot_at {
                    self.queue.push(at, Event::LinkFree { path });
                }
                let causes_reordering = |window: &Window| {
                    matches!(window.fault, Fault::Reordering { .. } | Fault::Duplication { .. })
                };
                let is_reordered = self.network_faults.active().iter().any(causes_reordering);
                if !runs_old_release
                    && let Some(description) = link.describe_waste(kbits_per_second, is_reordered)
                {
                    let receiver =
                        if to == CLIENT_HOST { "the clients".to_owned() } else { format!("host {to}") };
                    self.checkers.record_violation(
                        Rule::Efficiency,
                        format!("from host {from} to {receiver}, {description}"),
                    );
                }
            }
            SendOutcome::Dropped(link_message) => {
                self.discard(&link_message);
                return false;
            }
        }
        true
    }

    /// Sends the waiting messages that fit into the next time slot of a link.
    pub(super) fn on_link_free(&mut self, path: Path) {
        let slot = self.links.entry(path).or_default().fill_slot(self.now);
        for Departure { at, message } in slot.departures {
            self.deliver_or_drop(path, at, message);
        }
        if let Some(at) = slot.next_slot_at {
            self.queue.push(at, Event::LinkFree { path });
        }
    }

    /// Sends the queued requests and replies between the clients and a node that shuts down gracefully.
    ///
    /// The QUIC server waits until its clients have all replies and know which requests it has not read. Here, an unread
    /// request arrives after the process has ended, and is refused. Queued records are still lost, so producers and
    /// consumers have to retry.
    pub(super) fn flush_client_links(&mut self, host_number: u64) {
        let deadline = self.now + CLOSE_TIMEOUT;
        for path in [Path { from: host_number, to: CLIENT_HOST }, Path { from: CLIENT_HOST, to: host_number }]
        {
            let Some(link) = self.links.get_mut(&path) else { continue };
            for Departure { at, message } in link.flush_log_lane(deadline) {
                self.deliver_or_drop(path, at, message);
            }
        }
    }

    /// Drops the messages that wait for the links of a host whose process has ended.
    pub(super) fn clear_links(&mut self, host_number: u64) {
        let host_links =
            self.links.iter_mut().filter(|(path, _)| path.from == host_number || path.to == host_number);
        let link_messages: Vec<LinkMessage> = host_links.flat_map(|(_, link)| link.clear()).collect();
        for link_message in link_messages.iter() {
            self.discard(link_message);
        }
    }

    /// Drops a message. A client notices the loss of its request or reply as a broken connection.
    fn discard(&mut self, link_message: &LinkMessage) {
        if let LinkMessage::Request { attempt, .. } | LinkMessage::Reply(attempt, _) = link_message {
            self.break_connection_soon(*attempt);
        }
    }

    /// Decides whether a message is delivered, lost, damaged or duplicated. Its last byte leaves at `leaves_at`.
    fn deliver_or_drop(&mut self, path: Path, leaves_at: u64, link_message: LinkMessage) {
        let Path { from, to } = path;
        let LinkMessage::BetweenNodes(envelope, message) = link_message else {
            return self.deliver_client_message(path, leaves_at, link_message);
        };
        let outcome = self.decide_outcome(from, to, || encoded_length(&message));
        let NetworkOutcome::Delivered {
            delay: delay_micros,
            overtakes: may_reorder,
            again: duplicate_delay_micros,
            damage,
            misdelivered_to,
        } = outcome
        else {
            return;
        };
        let earliest_arrival = leaves_at + delay_micros * MICROSECOND;
        // A wrong receiver with a lower feature level would drop the message. It gets no copy, or the checkers would
        // blame the sender.
        if let Some(Host(wrong_host)) = misdelivered_to
            && required_level_of(&message) <= self.host(wrong_host).feature_level
        {
            let envelope = Envelope { receiver: self.configured_id(wrong_host), ..envelope };
            let event = Event::Message { envelope, to: wrong_host, message: message.clone() };
            self.queue.push(earliest_arrival, event);
        }
        let Some(message) = apply_damage(message, damage) else { return };
        if let Some(duplicate_delay_micros) = duplicate_delay_micros {
            self.queue.push(
                leaves_at + duplicate_delay_micros * MICROSECOND,
                Event::Message { envelope, to, message: message.clone() },
            );
        }
        let arrives_at = self.arrival_order.schedule((Host(from), Host(to)), earliest_arrival, may_reorder);
        self.queue.push(arrives_at, Event::Message { envelope, to, message });
    }

    /// Returns the arrival time of a packet of a stream, or `None` if it is lost. QUIC hides damage and duplication.
    pub(super) fn schedule_stream_packet(
        &mut self,
        Path { from, to }: Path,
        leaves_at: u64,
        length: impl FnOnce() -> usize,
    ) -> Option<u64> {
        match self.decide_outcome(from, to, length) {
            NetworkOutcome::Delivered {
                delay: delay_micros, overtakes: may_reorder, damage: None, ..
            } => {
                let earliest_arrival = leaves_at + delay_micros * MICROSECOND;
                Some(self.arrival_order.schedule((Host(from), Host(to)), earliest_arrival, may_reorder))
            }
            // QUIC drops a damaged packet.
            NetworkOutcome::Delivered { .. } | NetworkOutcome::Dropped(_) => None,
        }
    }

    /// Applies the faults of the network to a packet. `length` is expensive, so it is called only if a fault depends on it.
    fn decide_outcome(&mut self, from: u64, to: u64, length: impl FnOnce() -> usize) -> NetworkOutcome {
        let needs_length = self
            .network_faults
            .active()
            .iter()
            .any(|window| matches!(window.fault, Fault::MtuBlackHole { .. }));
        // Without such a fault, the length is ignored.
        let length = if needs_length { length() } else { 0 };
        let from = Host(from);
        let to = Host(to);
        let outcome = self.network_faults.decide_outcome(from, to, length, self.now, &mut self.fault_effects);
        self.trace.record(self.now, &Record::Message { from, to, fate: outcome });
        outcome
    }

    pub(super) fn on_message(&mut self, envelope: Envelope, receiving_host: u64, message: Message) {
        let Envelope { sender, receiver, lineage } = envelope;
        if receiver != self.configured_id(receiving_host) {
            // The connection was to the node that had this address before.
            return;
        }
        let required_level = required_level_of(&message);
        let input = Input::Message { from: node_id(sender), message };
        let supported_level = self.host(receiving_host).feature_level;
        if required_level > supported_level {
            // The receiver cannot decode the message and drops it. The checkers still see it, to blame the sender.
            if self.host(receiving_host).process.is_some() {
                self.checkers.on_input(self.roster.node_id_on(receiving_host), &input);
            }
            return;
        }
        // As the QUIC server does, tell the receiver the lineage of the sender whenever it differs from that of the previous
        // message. A process of an earlier release, which has no `node()`, does not get this input.
        if let Some(process) = &mut self.host(receiving_host).process
            && process.node().is_some()
            && process.announced_lineage != lineage
        {
            process.announced_lineage = lineage;
            self.pass_input(receiving_host, Input::peer_lineage(node_id(receiver), lineage));
        }
        self.deliver_input(receiving_host, input);
    }

    /// Dials a peer. If the path works in both directions and the peer runs, the node learns the ID of the peer.
    /// Otherwise it retries later.
    pub(super) fn dial(&mut self, host_number: u64, process_number: u64, address: Address) {
        let Some(process) = &self.host(host_number).process else { return };
        let is_still_dialing = process.dialed_addresses.contains(&address);
        if !is_still_dialing {
            return;
        }
        let reached_host = self.dialed_host(host_number, address.host);
        let now = self.now;
        // If no host is reached, the handshake is still sent toward the named host.
        let peer_host = reached_host.unwrap_or(address.host);
        let is_listening = reached_host.is_some()
            && self.host(peer_host).process.is_some()
            && !self.host(peer_host).is_paused;
        // The packets of a handshake fit the MTU of every path.
        let handshake_length = || 0;
        let works_both_ways = self
            .schedule_stream_packet(Path { from: host_number, to: peer_host }, now, handshake_length)
            .is_some()
            && self
                .schedule_stream_packet(Path { from: peer_host, to: host_number }, now, handshake_length)
                .is_some();
        if !is_listening || !works_both_ways || !self.dns.resolves(address) {
            let delay = self.random_delay(link_stream_key(host_number, peer_host), REDIAL_DELAY_MILLIS);
            self.queue.push(now + delay, Event::Dial { node: host_number, process_number, address });
            return;
        }
        let peer_id = self.configured_id(peer_host);
        let Some(process) = &mut self.host(host_number).process else { return };
        let previous_id = process.connections.insert(address, peer_id);
        if previous_id.is_some_and(|previous_id| previous_id != peer_id) {
            // Another node has taken over the address.
            self.pass_input(host_number, link_down_input(address));
        }
        if address.is_alias() {
            self.record_effect_of_kind(FaultKind::TwoNames);
        }
        self.deliver_input(
            host_number,
            Input::Link { name: address.to_peer_name(), state: LinkState::Up { node: node_id(peer_id) } },
        );
    }

    /// Schedules the first attempt of a node to connect to an address. The node retries until it hangs up.
    pub(super) fn schedule_dial(&mut self, host_number: u64, address: Address) {
        let Some(process) = &mut self.host(host_number).process else { return };
        process.dialed_addresses.insert(address);
        let process_number = process.number;
        let delay = self.random_delay(link_stream_key(host_number, address.host), DIAL_DELAY_MILLIS);
        self.queue.push(self.now + delay, Event::Dial { node: host_number, process_number, address });
    }

    /// Closes the connection of a node to an address and stops dialing it.
    pub(super) fn hang_up(&mut self, host_number: u64, address: Address) {
        if let Some(process) = &mut self.host(host_number).process {
            process.dialed_addresses.remove(&address);
            process.connections.remove(&address);
        }
    }

    /// Tells a node that its connection to a peer is lost, and schedules a redial.
    pub(super) fn on_connection_lost(&mut self, host_number: u64, process_number: u64, address: Address) {
        let peer_host = address.host;
        if self.host(peer_host).process.is_some() && self.dns.resolves(address) {
            // The peer has restarted, and the node has dialed it again since.
            return;
        }
        if let Some(process) = &mut self.host(host_number).process {
            process.connections.remove(&address);
        }
        self.deliver_input(host_number, link_down_input(address));
        let delay = self.random_delay(link_stream_key(host_number, peer_host), REDIAL_DELAY_MILLIS);
        self.queue.push(self.now + delay, Event::Dial { node: host_number, process_number, address });
    }
}

pub(super) fn link_down_input(address: Address) -> Input {
    Input::Link {
        name: address.to_peer_name(),
        state: LinkState::Down { reason: "the connection was lost".to_owned() },
    }
}

/// Returns the length of the encoded message in bytes. One that cannot be encoded counts as too long for any path.
fn encoded_length(message: &Message) -> usize {
    Frame::Message(message.clone()).encode().map_or(usize::MAX, |bytes| bytes.len())
}

/// Damages the bytes of a message and decodes them again. Usually that fails, and the receiver drops the message.
fn apply_damage(message: Message, damage: Option<Damage>) -> Option<Message> {
    let Some(damage) = damage else { return Some(message) };
    let mut bytes = Frame::Message(message).encode().ok()?.to_vec();
    damage.apply(&mut bytes);
    match wire::decode(&mut bytes::BytesMut::from(&bytes[..])) {
        Ok(Decoded::Frame(Frame::Message(message))) => Some(message),
        Ok(Decoded::Frame(_) | Decoded::Skipped { .. } | Decoded::Incomplete { .. }) | Err(_) => None,
    }
}
