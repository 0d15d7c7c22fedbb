//! The network of the pure world: decides the fate of each message, and connects the nodes.

use rivven_cluster::node::{Input, LinkState, Message};
use rivven_cluster::wire::{self, Decoded, Frame};

use super::addresses::node_id;
use super::event::Event;
use super::{MICROSECOND, World, link_key};
use crate::checkers::level_of;
use crate::faults::{Damage, Fate, Fault, FaultKind, Host};
use crate::observe::trace::Record;
use crate::workload::app::Application;
use crate::world::names::Address;

impl<A: Application> World<A> {
    /// Sends a message. Returns `false` if there is no connection to the receiver.
    pub(super) fn send(&mut self, from: u64, to: u64, message: Message) -> bool {
        let is_linked = self.host(from).process.as_ref().is_some_and(|process| process.is_linked(to));
        if !is_linked {
            return false;
        }
        let fate = self.fate(from, to, || length_of(&message));
        let Fate::Delivered { delay, overtakes, again, damage, misdelivered_to } = fate else { return true };
        // A wrong receiver of an earlier version drops what it cannot decode. That is no violation.
        if let Some(Host(misdelivered_to)) = misdelivered_to
            && level_of(&message) <= self.host(misdelivered_to).features
        {
            let at = self.now + delay * MICROSECOND;
            self.queue.push(at, Event::Message { from, to: misdelivered_to, message: message.clone() });
        }
        let Some(message) = damaged(message, damage) else { return true };
        if let Some(again) = again {
            let at = self.now + again * MICROSECOND;
            self.queue.push(at, Event::Message { from, to, message: message.clone() });
        }
        let at = self.arrivals.schedule((Host(from), Host(to)), self.now + delay * MICROSECOND, overtakes);
        self.queue.push(at, Event::Message { from, to, message });
        true
    }

    /// Returns the arrival time of a message between a client and a node, or `None` if it is lost. The stream of a
    /// client is neither damaged nor repeated, since QUIC prevents that.
    pub(super) fn cross(&mut self, from: u64, to: u64, length: u64) -> Option<u64> {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        match self.fate(from, to, || length) {
            Fate::Delivered { delay, overtakes, damage: None, .. } => {
                let at = self.now + delay * MICROSECOND;
                Some(self.arrivals.schedule((Host(from), Host(to)), at, overtakes))
            }
            Fate::Delivered { .. } | Fate::Dropped(_) => None,
        }
    }

    fn fate(&mut self, from: u64, to: u64, length: impl FnOnce() -> usize) -> Fate {
        let weighs = self
            .network_faults
            .active()
            .iter()
            .any(|window| matches!(window.fault, Fault::MtuBlackHole { .. }));
        let length = if weighs { length() } else { 0 };
        let (from, to) = (Host(from), Host(to));
        let fate = self.network_faults.fate(from, to, length, self.now, &mut self.effects);
        self.trace.record(self.now, &Record::Message { from, to, fate });
        fate
    }

    pub(super) fn message_arrives(&mut self, from: u64, to: u64, message: Message) {
        let needed = level_of(&message);
        let from = node_id(self.identity(from));
        let (input, understood) = (Input::Message { from, message }, self.host(to).features);
        if needed > understood {
            // The receiver drops a message that its version cannot decode.
            if self.host(to).process.is_some() {
                self.checkers.input(to, &input);
            }
            return;
        }
        self.deliver(to, input);
    }

    /// Dials a peer. If the path works in both directions and the peer runs, the node learns the ID of the peer.
    /// Otherwise it retries later.
    pub(super) fn dial(&mut self, node: u64, process: u64, address: Address) {
        if !self.host(node).process.as_ref().is_some_and(|process| process.dials.contains(&address)) {
            return;
        }
        let peer = address.node;
        let listens = self.host(peer).process.is_some() && self.host(peer).waiting.is_none();
        let both_ways = self.cross(node, peer, 0).and_then(|_| self.cross(peer, node, 0));
        if !listens || both_ways.is_none() || !self.names.lead_to(address) {
            let delay = self.pause(link_key(node, peer), 100, 500);
            return self.queue.push(self.now + delay, Event::Dial { node, process, peer: address });
        }
        if let Some(process) = &mut self.host(node).process {
            process.links.insert(address);
        }
        if address.is_second() {
            self.count_kind(FaultKind::TwoNames);
        }
        let state = LinkState::Up { node: node_id(peer) };
        self.deliver(node, Input::Link { name: address.name(), state });
    }

    /// Schedules the first attempt of a node to connect to an address. The node retries until it hangs up.
    pub(super) fn plan_dial(&mut self, node: u64, address: Address) {
        let place = usize::try_from(node - 1).unwrap_or_default();
        let Some(process) = &mut self.hosts[place].process else { return };
        process.dials.insert(address);
        let process = process.number;
        let delay = self.pause(link_key(node, address.node), 1, 60);
        self.queue.push(self.now + delay, Event::Dial { node, process, peer: address });
    }

    /// Closes the connection of a node to an address and stops dialling it.
    pub(super) fn hang_up(&mut self, node: u64, address: Address) {
        if let Some(process) = &mut self.host(node).process {
            process.dials.remove(&address);
            process.links.remove(&address);
        }
    }

    pub(super) fn link_is_lost(&mut self, node: u64, process: u64, address: Address) {
        let peer = address.node;
        if self.host(peer).process.is_some() && self.names.lead_to(address) {
            // The peer has restarted, and the node has dialled it again since.
            return;
        }
        if let Some(process) = &mut self.host(node).process {
            process.links.remove(&address);
        }
        let state = LinkState::Down { reason: "the connection was lost".to_owned() };
        self.deliver(node, Input::Link { name: address.name(), state });
        let delay = self.pause(link_key(node, peer), 100, 500);
        self.queue.push(self.now + delay, Event::Dial { node, process, peer: address });
    }
}

fn length_of(message: &Message) -> usize {
    Frame::Message(message.clone()).encode().map_or(usize::MAX, |bytes| bytes.len())
}

/// Damages the bytes of a message and decodes them again. Usually that fails, and the receiver drops the message.
fn damaged(message: Message, damage: Option<Damage>) -> Option<Message> {
    let Some(damage) = damage else { return Some(message) };
    let mut bytes = Frame::Message(message).encode().ok()?.to_vec();
    damage.apply(&mut bytes);
    match wire::decode(&mut bytes::BytesMut::from(&bytes[..])) {
        Ok(Decoded::Frame(Frame::Message(message))) => Some(message),
        Ok(Decoded::Frame(_) | Decoded::Skipped { .. } | Decoded::Incomplete { .. }) | Err(_) => None,
    }
}
