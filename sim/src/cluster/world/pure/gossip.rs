//! The gossip network of the pure world: datagrams that are lost one by one, and requests over streams.
//!
//! It has the same faults as the network for messages, but its own random draws. So what happens to a node's messages
//! does not depend on whether it gossips.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.

use rivven_cluster::id::PeerName;
use rivven_cluster::node::Input;
use rivven_cluster::primitives::saturating_u32;
use rivven_cluster::swim::{self, CallId, Question, Target, WallSeconds};

use super::World;
use super::addresses::{LOOPBACK, WILDCARD, gossip_address_of, host_at};
use super::event::{Event, Requester};
use crate::cluster::app::Application;
use crate::cluster::checkers::Rule;
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Address;
use crate::kit::faults::{FaultKind, Host, NetworkOutcome};
use crate::kit::quic::clock::WALL_START_SECONDS;
use crate::kit::runtime::{MICROSECOND, SECOND};
use crate::kit::trace::Record;
use crate::reachable;

/// Interval at which a node reads its wall clock.
const WALL_CLOCK_INTERVAL_NANOS: u64 = 10 * SECOND;
const REQUEST_TIMEOUT_MICROS: u64 = 5_000_000;
/// Time that a name lookup or a refused connection takes.
const LOCAL_DELAY_MICROS: u64 = 1000;

impl<A: Application> World<A> {
    /// Passes the wall clock to a node, now and every [`WALL_CLOCK_INTERVAL_NANOS`].
    pub(super) fn update_wall_clock(&mut self, node: u64, process_number: u64) {
        let now = self.now;
        let shape = &self.scenario.shape;
        let needs_wall_clock = shape.has_gossip() || shape.has_partitions();
        if !needs_wall_clock || !self.host(node).runs_process(process_number) {
            return;
        }
        self.queue.push(now + WALL_CLOCK_INTERVAL_NANOS, Event::WallClockTick { node, process_number });
        let input = self.read_wall_clock(node);
        self.pass_input(node, input);
    }

    /// Returns the input with the time that the wall clock of a node shows. A negative time is clamped to 0.
    pub(super) fn read_wall_clock(&mut self, node: u64) -> Input {
        let true_seconds = i64::try_from(WALL_START_SECONDS + self.now / SECOND).unwrap_or(i64::MAX);
        let shown_seconds = true_seconds.saturating_add(self.host(node).wall_clock_error_seconds).max(0);
        Input::WallClock(WallSeconds(saturating_u32(shown_seconds)))
    }

    /// Sets the error of a node's wall clock. If the node runs, it reads the clock, which counts as an effect of the fault.
    pub(super) fn set_wall_clock_error(&mut self, node: u64, error_seconds: i64, fault_id: u64) {
        self.host(node).wall_clock_error_seconds = error_seconds;
        self.checkers.on_wall_clock_change(self.roster.node_id_on(node));
        let host = self.host(node);
        if host.process.is_some() && !host.is_paused {
            let process_number = host.last_process_number;
            self.fault_effects.record(fault_id, FaultKind::WallClock);
            let input = self.read_wall_clock(node);
            self.dispatch(Event::Input { node, process_number, input: input.into() });
        }
    }

    /// Carries out a gossip output of a node.
    pub(super) fn carry_out_gossip_output(&mut self, node: u64, output: swim::Output) {
        match output {
            swim::Output::Datagram { to, bytes } => self.send_datagram(node, to, bytes),
            swim::Output::Ask { call, to, question } => self.send_gossip_request(node, call, to, question),
            swim::Output::Answer { call, answer } => self.send_gossip_answer(node, call, answer),
            swim::Output::Resolve(name) => self.resolve_gossip_name(node, name),
            swim::Output::Event(event) => unreachable!("an event of gossip is one of the node: {event:?}"),
        }
    }

    fn send_datagram(&mut self, from: u64, target: Target, bytes: Vec<u8>) {
        // A datagram to the loopback address shows that some node has advertised it, which no node may do.
        if target.address == LOOPBACK {
            self.checkers.record_violation(Rule::Gossip, format!("host {from} knows a member at {LOOPBACK}"));
        }
        let Some(to) = host_at(target.address) else { return };
        for delay_micros in self.draw_gossip_delays(from, to, bytes.len()) {
            let arrives_at = self.now + delay_micros * MICROSECOND;
            self.queue.push(arrives_at, Event::Datagram { from, to, bytes: bytes.clone() });
        }
    }

    fn send_gossip_request(&mut self, node: u64, call: CallId, target: Target, question: Question) {
        let process_number = self.host(node).last_process_number;
        // The timeout always arrives, even if the request has been answered by then.
        self.schedule_gossip_input(
            REQUEST_TIMEOUT_MICROS,
            node,
            process_number,
            swim::Input::Unanswered { call },
        );
        let Some(to) = host_at(target.address) else { return };
        let Some(delay_micros) = self.draw_gossip_stream_delay(node, to) else { return };
        let arrives_at = self.now + delay_micros * MICROSECOND;
        self.queue.push(
            arrives_at,
            Event::GossipRequest { node: to, requester: Requester { node, process_number, call }, question },
        );
    }

    /// Answers the request that `node` knows as `incoming_call`. The requester has its own ID for the call.
    fn send_gossip_answer(&mut self, node: u64, incoming_call: CallId, answer: swim::Answer) {
        let Some(process) = &mut self.host(node).process else { return };
        let Some(requester) = process.gossip_requests.remove(&incoming_call) else { return };
        let Some(delay_micros) = self.draw_gossip_stream_delay(node, requester.node) else { return };
        let input =
            swim::Input::Answered { call: requester.call, from: node_id(self.configured_id(node)), answer };
        self.schedule_gossip_input(delay_micros, requester.node, requester.process_number, input);
    }

    /// Resolves a host name. A node that listens at `0.0.0.0` resolves that wildcard to find its own address.
    fn resolve_gossip_name(&mut self, node: u64, name: PeerName) {
        let process_number = self.host(node).last_process_number;
        // Hosts with odd numbers resolve their own names to the loopback address, as Debian does.
        let is_own_name_loopback = self.scenario.shape.gossips_at_wildcard && node % 2 == 1;
        let addresses = if name.as_str().parse() == Ok(WILDCARD) {
            reachable!(self.coverage, OwnAddressFound);
            vec![gossip_address_of(node)]
        } else {
            let named_host = Address::of(&name).host;
            if named_host == node && is_own_name_loopback {
                vec![LOOPBACK]
            } else {
                vec![gossip_address_of(named_host)]
            }
        };
        self.schedule_gossip_input(
            LOCAL_DELAY_MICROS,
            node,
            process_number,
            swim::Input::Resolved { name, addresses },
        );
    }

    fn schedule_gossip_input(
        &mut self,
        delay_micros: u64,
        node: u64,
        process_number: u64,
        input: swim::Input,
    ) {
        let arrives_at = self.now + delay_micros * MICROSECOND;
        self.queue
            .push(arrives_at, Event::Input { node, process_number, input: Input::Gossip(input).into() });
    }

    /// Returns the delay of a message on a stream in microseconds, unless it is lost.
    fn draw_gossip_stream_delay(&mut self, from: u64, to: u64) -> Option<u64> {
        // QUIC splits a stream into packets that fit the path, so the length does not matter. It discards duplicates, so only
        // the first copy counts.
        let ignored_length = 0;
        self.draw_gossip_delays(from, to, ignored_length).first().copied()
    }

    /// Returns the delay of each copy that arrives, in microseconds. It is empty if the message is lost.
    fn draw_gossip_delays(&mut self, from: u64, to: u64, length_bytes: usize) -> Vec<u64> {
        if self.blocks_gossip(from, to) {
            return Vec::new();
        }
        let from = Host(from);
        let to = Host(to);
        let outcome =
            self.gossip_faults.decide_outcome(from, to, length_bytes, self.now, &mut self.fault_effects);
        self.trace.record(self.now, &Record::Message { from, to, fate: outcome });
        match outcome {
            // QUIC drops damaged packets.
            NetworkOutcome::Dropped(_) | NetworkOutcome::Delivered { damage: Some(_), .. } => Vec::new(),
            NetworkOutcome::Delivered { delay, again: duplicate_delay, damage: None, .. } => {
                match duplicate_delay {
                    Some(duplicate_delay) => vec![delay, duplicate_delay],
                    None => vec![delay],
                }
            }
        }
    }

    pub(super) fn on_datagram(&mut self, from: u64, to: u64, bytes: Vec<u8>) {
        let input = swim::Input::Datagram {
            from: node_id(self.configured_id(from)),
            via: gossip_address_of(from),
            bytes,
        };
        self.deliver_input(to, Input::Gossip(input));
    }

    pub(super) fn on_gossip_request(&mut self, node: u64, requester: Requester, question: Question) {
        let Some(process) = &mut self.host(node).process else {
            // The connection is refused.
            let input = swim::Input::Unanswered { call: requester.call };
            return self.schedule_gossip_input(
                LOCAL_DELAY_MICROS,
                requester.node,
                requester.process_number,
                input,
            );
        };
        let call = process.register_gossip_request(requester);
        let input = swim::Input::Asked { call, from: node_id(self.configured_id(requester.node)), question };
        self.deliver_input(node, Input::Gossip(input));
    }
}
