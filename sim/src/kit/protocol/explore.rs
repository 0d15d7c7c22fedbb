//! Tries every order of events in a small world of a protocol, without a seed.
//!
//! The nodes, disks and processes are the same as in the engine. Instead of a queue that is ordered by time, there is a
//! set of events that can happen next. The [search](crate::kit::search::explore) tries each of them from each state. This
//! covers slow messages, too: other events happen before they arrive.

use core::hash::{Hash, Hasher};
use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::rc::Rc;

use rivven_cluster::machine::Machine;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Seed;
use rivven_cluster::time::Instant;

use super::action::NODES_MAX;
use super::limits::Limits;
use super::process::{OUTPUTS_MAX, panic_on_endless_outputs};
use super::world::{Node, RunningProcess};
use super::{
    Action, ActionOf, Explored, FaultKind, Input, Protocol, Request, RequestId, Verdict, Violation, World,
    registers,
};
use crate::kit::runtime::panics::caught;
use crate::kit::search::explore::{self, Fingerprint, SmallWorld};

/// Number of random draws from which the possible requests of a client are collected.
const REQUEST_SAMPLE_COUNT: u64 = 8;

/// A protocol whose states can be cloned and hashed, as [`explore()`] requires.
///
/// It is implemented automatically if the protocol and all its types implement `Clone` and `Hash`.
pub trait Explorable:
    Hash + Protocol<Machine: Machine<Input: Hash> + Clone + Hash, Record: Hash, Reply: Hash>
{
}

impl<P> Explorable for P where
    P: Hash + Protocol<Machine: Machine<Input: Hash> + Clone + Hash, Record: Hash, Reply: Hash>
{
}

/// Tries every order of events, until an invariant is violated or `states_max` states have been visited.
///
/// For a violation, the result describes the shortest sequence of events that the search found.
///
/// Random seeds find likely bugs. This search also finds very unlikely ones, but only within small limits. From each
/// state, it tries every event that can happen next:
///
/// | event | its limit |
/// |---|---|
/// | a client sends a request, and a node gets it | [`requests`](Limits::requests) |
/// | a message between nodes arrives, in any order if the protocol survives reordering | |
/// | a message is lost | [`losses`](Limits::losses) |
/// | a message arrives, and arrives again later | [`copies`](Limits::copies) |
/// | a sync ends | |
/// | the earliest timer fires | [`timers`](Limits::timers) |
/// | a process is killed, and starts again | [`kills`](Limits::kills) |
/// | a node loses power and records that are not durable, and starts again | [`power_losses`](Limits::power_losses) |
///
/// The search omits faults that the protocol does not [tolerate](Protocol::survives). Replies to clients arrive
/// immediately, and so do messages from a node to itself. Time passes only when a timer fires, and all clocks run at
/// the same rate. The processes use a fixed seed for their random choices.
///
/// [`Protocol::check`] and the linearizability check run after each event. [`Protocol::check_end`] runs once all
/// requests have been sent and no message, sync or timer is pending.
///
/// # Panics
///
/// If there are no nodes, or more than 60.
#[must_use]
pub fn explore<P: Explorable>(protocol: &P, nodes: u64, limits: Limits, states_max: u64) -> Explored<String> {
    assert!((1..=NODES_MAX).contains(&nodes), "{nodes} nodes; a world has 1 to {NODES_MAX}");
    if limits.requests > 1 {
        // A bug that needs fewer requests has a shorter explanation.
        let smaller_limits = Limits { requests: limits.requests - 1, ..limits };
        let explored = explore(protocol, nodes, smaller_limits, states_max);
        if explored.violation.is_some() {
            return explored;
        }
    }
    let state = State::new(protocol, nodes, limits);
    let Explored { states, steps, is_all, violation } = explore::explore(&state, states_max);
    let violation = violation.map(|(path, message)| (state.describe_events(&path), message));
    Explored { states, steps, is_all, violation }
}

/// Identifies a message or a request.
type PacketHash = u64;
/// Number of a node, from 1.
type NodeNumber = u64;

/// The sender of all requests.
const CLIENT_NUMBER: NodeNumber = 0;

/// An event that can happen next.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    /// All nodes start for the first time.
    Start,
    /// A client sends this request.
    Request(PacketHash),
    /// This message arrives.
    Arrive(PacketHash),
    /// This message arrives, and a copy of it stays in the network.
    Duplicate(PacketHash),
    /// This message is lost.
    Lose(PacketHash),
    /// The oldest pending sync of this node ends.
    Sync(NodeNumber),
    /// The earliest timer of all nodes fires. It belongs to this node.
    Timer(NodeNumber),
    /// The process of this node is killed, and a new one starts.
    Kill(NodeNumber),
    /// This node loses power and its last `lost_count` records. Then it starts again.
    PowerLoss { node: NodeNumber, lost_count: usize },
}

/// A message between nodes, or a request of a client. The sender of a request is [`CLIENT_NUMBER`].
struct Packet<I> {
    from: NodeNumber,
    to: NodeNumber,
    input: I,
    hash: PacketHash,
}

impl<I: Hash> Packet<I> {
    fn new(from: u64, to: u64, input: I) -> Rc<Packet<I>> {
        let mut hasher = Fingerprint::default();
        (from, to, &input).hash(&mut hasher);
        Rc::new(Packet { from, to, input, hash: hasher.finish() })
    }

    /// Returns the key by which messages in flight are sorted. Of those with the same key, only the first can arrive.
    ///
    /// Without reordering, all messages from one node to another share a key, so they arrive in the order of their sending.
    fn order_key(&self, may_reorder: bool) -> (NodeNumber, NodeNumber, Option<PacketHash>) {
        (self.from, self.to, may_reorder.then_some(self.hash))
    }
}

/// A sync in progress. It covers the first `record_count` records of the disk.
#[derive(Clone, Hash)]
struct PendingSync<I> {
    node: u64,
    record_count: usize,
    /// The input that the node gets when the sync ends.
    input: I,
}

/// A state of the small world: the nodes, the messages and syncs in progress, and the remaining limits.
struct State<P: Protocol> {
    protocol: P,
    world: World<P>,
    /// Messages in the network, sorted by [`Packet::order_key`].
    in_flight: Vec<Rc<Packet<Input<P>>>>,
    /// Syncs in progress, by node, and then in the order in which they began.
    pending_syncs: Vec<PendingSync<Input<P>>>,
    /// How often each kind of event may still happen.
    remaining_limits: Limits,
}

impl<P: Explorable> Clone for State<P> {
    fn clone(&self) -> State<P> {
        // The other fields of a node belong to the plan of faults. This search has no plan, so they keep their initial values.
        let clone_node = |node: &Node<P>| Node {
            running_process: node.running_process.clone(),
            process_count: node.process_count,
            disk: node.disk.clone(),
            clock: node.clock,
            ..Node::new()
        };
        let World { now_ns, nodes, requests } = &self.world;
        State {
            protocol: self.protocol.clone(),
            world: World {
                now_ns: *now_ns,
                nodes: nodes.iter().map(clone_node).collect(),
                requests: requests.clone(),
            },
            in_flight: self.in_flight.clone(),
            pending_syncs: self.pending_syncs.clone(),
            remaining_limits: self.remaining_limits,
        }
    }
}

impl<P: Explorable> State<P> {
    fn new(protocol: &P, node_count: u64, limits: Limits) -> State<P> {
        let limit_if_tolerated = |kind: FaultKind, limit: u8| if protocol.survives(kind) { limit } else { 0 };
        let remaining_limits = Limits {
            losses: limit_if_tolerated(FaultKind::Loss, limits.losses),
            copies: limit_if_tolerated(FaultKind::Duplication, limits.copies),
            kills: limit_if_tolerated(FaultKind::Restart, limits.kills),
            power_losses: limit_if_tolerated(FaultKind::PowerLoss, limits.power_losses),
            ..limits
        };
        let world = World::new((0..node_count).map(|_| Node::new()).collect());
        State {
            protocol: protocol.clone(),
            world,
            in_flight: Vec::new(),
            pending_syncs: Vec::new(),
            remaining_limits,
        }
    }

    fn node_count(&self) -> u64 {
        to_u64(self.world.nodes.len())
    }

    /// Returns the requests that a client may send next, without duplicates.
    fn possible_requests(&self) -> Vec<Rc<Packet<Input<P>>>> {
        if self.remaining_limits.requests == 0 {
            return Vec::new();
        }
        let request_number = to_u64(self.world.requests.len()) + 1;
        let sample_request = |sample_number: u64| {
            let mut rng = Seed::new(request_number).stream("request", sample_number);
            let (to, input) =
                self.protocol.request(RequestId(request_number), self.node_count(), &mut rng)?;
            Some(Packet::new(CLIENT_NUMBER, to, input))
        };
        let mut requests: Vec<_> = (0..REQUEST_SAMPLE_COUNT).filter_map(sample_request).collect();
        requests.sort_by_key(|request| request.hash);
        requests.dedup_by_key(|request| request.hash);
        requests
    }

    /// Returns the one of the [possible requests](Self::possible_requests) that has this hash.
    fn possible_request(&self, hash: PacketHash) -> Rc<Packet<Input<P>>> {
        let request = self.possible_requests().into_iter().find(|request| request.hash == hash);
        request.expect("a client may send it")
    }

    /// Returns the messages that may arrive next. If the protocol needs messages in order, only the first one of each
    /// path may.
    fn deliverable_messages(&self) -> Vec<PacketHash> {
        let may_reorder = self.protocol.survives(FaultKind::Reordering);
        let mut packets: Vec<&Rc<Packet<Input<P>>>> = self.in_flight.iter().collect();
        packets.dedup_by_key(|packet| packet.order_key(may_reorder));
        packets.into_iter().map(|packet| packet.hash).collect()
    }

    /// Returns the time of the earliest timer, in nanoseconds of the world's clock, and all nodes that have a timer then.
    fn next_timers(&self) -> Option<(u64, Vec<NodeNumber>)> {
        let mut timers = Vec::new();
        for (node_number, node) in (1..).zip(&self.world.nodes) {
            if let Some(process) = &node.running_process
                && let Some(deadline) = process.next_deadline()
            {
                timers.push((node.clock.world_nanos_at(deadline).max(self.world.now_ns), node_number));
            }
        }
        let earliest_at = timers.iter().map(|(at, _)| *at).min()?;
        let earliest_timers = timers.into_iter().filter(|(at, _)| *at == earliest_at);
        Some((earliest_at, earliest_timers.map(|(_, node_number)| node_number).collect()))
    }

    /// Returns the time for the next request or answer.
    ///
    /// Each request and each answer adds a nanosecond, so that no two have the same time. So two calls overlap in the
    /// history only if the second one began before the first one was answered.
    fn next_history_time(&self) -> Instant {
        let answered_count = self.world.requests.iter().filter(|request| request.reply.is_some()).count();
        let client_event_count = to_u64(self.world.requests.len() + answered_count);
        Instant::from_nanos(self.world.now_ns + client_event_count)
    }

    /// Carries out an event, and checks the rules.
    fn apply_event(&mut self, event: Event) -> Verdict {
        match event {
            Event::Start => (1..=self.node_count()).try_for_each(|node| self.start_process(node))?,
            Event::Request(hash) => {
                let request = self.possible_request(hash);
                let called_at = self.next_history_time();
                self.remaining_limits.requests -= 1;
                self.world.requests.push(Request {
                    input: request.input.clone(),
                    called: called_at,
                    reply: None,
                });
                self.world.assert_node_exists(request.to);
                self.handle_input(request.to, request.input.clone())?;
            }
            Event::Arrive(hash) | Event::Duplicate(hash) | Event::Lose(hash) => {
                self.apply_message_event(event, hash)?
            }
            Event::Sync(node) => {
                let index = self.pending_syncs.iter().position(|sync| sync.node == node);
                let PendingSync { record_count, input, .. } =
                    self.pending_syncs.remove(index.expect("it has begun"));
                self.world.node_mut(node).disk.mark_durable(record_count);
                self.handle_input(node, input)?;
            }
            Event::Timer(node) => self.fire_timer(node)?,
            Event::Kill(node) => {
                self.remaining_limits.kills -= 1;
                self.start_process(node)?;
            }
            Event::PowerLoss { node, lost_count } => {
                self.remaining_limits.power_losses -= 1;
                self.world.node_mut(node).disk.lose_power(lost_count);
                self.start_process(node)?;
            }
        }
        self.check_linearizability_and_end()
    }

    /// Checks the history of the registers, and the rules for the end of a run if this state can be the end.
    fn check_linearizability_and_end(&self) -> Verdict {
        // An error means that the check has reached its step limit, which does not happen with so few calls.
        if let Ok(verdict) = registers::check(registers::calls(&self.protocol, &self.world)) {
            verdict?;
        }
        let is_quiet =
            self.in_flight.is_empty() && self.pending_syncs.is_empty() && self.next_timers().is_none();
        if is_quiet && self.possible_requests().is_empty() {
            // The check may change the protocol. It gets a clone, so that this does not affect runs that continue from
            // here.
            self.protocol.clone().check_end(&self.world)?;
        }
        Ok(())
    }

    /// Delivers a message, delivers it and keeps a copy, or loses it.
    fn apply_message_event(&mut self, event: Event, hash: PacketHash) -> Verdict {
        let index = self.in_flight.iter().position(|packet| packet.hash == hash).expect("it is on its way");
        if matches!(event, Event::Duplicate(_)) {
            self.remaining_limits.copies -= 1;
            let packet = Rc::clone(&self.in_flight[index]);
            return self.handle_input(packet.to, packet.input.clone());
        }
        let packet = self.in_flight.remove(index);
        if matches!(event, Event::Lose(_)) {
            self.remaining_limits.losses -= 1;
            return Ok(());
        }
        self.handle_input(packet.to, packet.input.clone())
    }

    /// Starts a process. The syncs and timers of the previous one are gone.
    fn start_process(&mut self, node_number: u64) -> Verdict {
        let now_ns = self.world.now_ns;
        let node_count = self.node_count();
        self.pending_syncs.retain(|sync| sync.node != node_number);
        let fixed_seed = Seed::new(0);
        self.world.node_mut(node_number).start(&self.protocol, node_number, node_count, now_ns, fixed_seed);
        self.drain_outputs(node_number)
    }

    fn handle_input(&mut self, node_number: u64, input: Input<P>) -> Verdict {
        let (process, local_now) = self.running_process(node_number);
        process.machine.handle(local_now, input);
        self.drain_outputs(node_number)
    }

    fn fire_timer(&mut self, node_number: u64) -> Verdict {
        self.remaining_limits.timers -= 1;
        if let Some((fires_at, _)) = self.next_timers() {
            self.world.now_ns = fires_at;
        }
        let (process, local_now) = self.running_process(node_number);
        match process.take_due_timer(local_now) {
            Some(input) => process.machine.handle(local_now, input),
            None => process.machine.handle_timeout(local_now),
        }
        self.drain_outputs(node_number)
    }

    /// Returns the process of a node, and the time on its clock.
    fn running_process(&mut self, node_number: u64) -> (&mut RunningProcess<P>, Instant) {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let local_now = node.clock.local_time(now_ns);
        (node.running_process.as_mut().expect("the next process starts at once"), local_now)
    }

    /// Performs the actions of a node until its machine has no more outputs. Then checks the rules.
    ///
    /// Messages from the node to itself are handled here, too, because they arrive at once.
    fn drain_outputs(&mut self, node_number: u64) -> Verdict {
        let mut self_messages = VecDeque::new();
        for _ in 0..OUTPUTS_MAX {
            let (process, _) = self.running_process(node_number);
            if let Some(output) = process.machine.poll() {
                for action in self.protocol.actions(node_number, output) {
                    self.perform_action(node_number, action, &mut self_messages);
                }
                continue;
            }
            self.protocol.check(&self.world)?;
            let Some(input) = self_messages.pop_front() else { return Ok(()) };
            let (process, local_now) = self.running_process(node_number);
            process.machine.handle(local_now, input);
        }
        panic_on_endless_outputs(node_number)
    }

    fn perform_action(
        &mut self,
        node_number: u64,
        action: ActionOf<P>,
        self_messages: &mut VecDeque<Input<P>>,
    ) {
        match action {
            Action::Send { to, input } if to == node_number => self_messages.push_back(input),
            Action::Send { to, input } => {
                self.world.assert_node_exists(to);
                self.in_flight.push(Packet::new(node_number, to, input));
                // If messages may overtake each other, their order does not matter. Sorting them makes equal states
                // look equal.
                let may_reorder = self.protocol.survives(FaultKind::Reordering);
                self.in_flight.sort_by_key(|packet| packet.order_key(may_reorder));
            }
            Action::Write(record) => self.world.node_mut(node_number).disk.write(record),
            Action::Sync(input) => {
                let record_count = self.world.records(node_number).len();
                self.pending_syncs.push(PendingSync { node: node_number, record_count, input });
                self.pending_syncs.sort_by_key(|sync| sync.node);
            }
            Action::Wait { after, input } => {
                let (process, now) = self.running_process(node_number);
                process.set_timer(now + after, input);
            }
            Action::Reply { to, reply } => {
                let now = self.next_history_time();
                if let Some(request) = self.world.unanswered_request_mut(to) {
                    request.reply = Some((now, reply));
                }
            }
            Action::Mark(_) => {}
        }
    }

    /// Returns a description of each event in a sequence.
    fn describe_events(&self, path: &[Event]) -> Vec<String> {
        let mut state = self.clone();
        let describe_event = |event: &Event| {
            let text = state.describe(*event);
            // The last event breaks a rule, which the search has already reported.
            let _ = caught(|| state.apply_event(*event));
            text
        };
        path.iter().map(describe_event).collect()
    }

    fn describe(&self, event: Event) -> String {
        let describe_message = |hash: u64, outcome: &str| {
            let packet = self.in_flight.iter().find(|packet| packet.hash == hash).expect("it is on its way");
            format!("a message from node {} to node {} {outcome}: {:?}", packet.from, packet.to, packet.input)
        };
        match event {
            Event::Start => "all nodes start".to_owned(),
            Event::Request(hash) => {
                let request = self.possible_request(hash);
                let number = self.world.requests.len() + 1;
                format!("request {number} arrives at node {}: {:?}", request.to, request.input)
            }
            Event::Arrive(hash) => describe_message(hash, "arrives"),
            Event::Duplicate(hash) => describe_message(hash, "arrives, and will arrive again"),
            Event::Lose(hash) => describe_message(hash, "is lost"),
            Event::Sync(node) => format!("a sync of node {node} ends"),
            Event::Timer(node) => format!("a timer of node {node} fires"),
            Event::Kill(node) => format!("node {node} is killed, and starts again"),
            Event::PowerLoss { node, lost_count: 0 } => {
                format!("node {node} loses power but no record, and starts again")
            }
            Event::PowerLoss { node, lost_count: 1 } => {
                format!("node {node} loses power and its last record, and starts again")
            }
            Event::PowerLoss { node, lost_count } => {
                format!("node {node} loses power and its last {lost_count} records, and starts again")
            }
        }
    }
}

impl<P: Explorable> SmallWorld for State<P> {
    type Event = Event;

    fn events(&self) -> Vec<Event> {
        let has_started = self.world.processes().next().is_some();
        if !has_started {
            return vec![Event::Start];
        }
        let remaining = self.remaining_limits;
        let mut events = Vec::new();
        let has_torn_writes = self.protocol.survives(FaultKind::TornWrites);
        for (node_number, node) in (1..).zip(&self.world.nodes) {
            if remaining.kills > 0 {
                events.push(Event::Kill(node_number));
            }
            if remaining.power_losses > 0 {
                let unsynced_count = node.disk.unsynced_count();
                // Without torn writes, a power loss always destroys all unsynced records.
                let lost_count_min = if has_torn_writes { 0 } else { unsynced_count };
                events.extend(
                    (lost_count_min..=unsynced_count)
                        .map(|lost_count| Event::PowerLoss { node: node_number, lost_count }),
                );
            }
            if self.pending_syncs.iter().any(|sync| sync.node == node_number) {
                events.push(Event::Sync(node_number));
            }
        }
        if let Some((_, node_numbers)) = self.next_timers()
            && remaining.timers > 0
        {
            events.extend(node_numbers.into_iter().map(Event::Timer));
        }
        for hash in self.deliverable_messages() {
            if remaining.losses > 0 {
                events.push(Event::Lose(hash));
            }
            if remaining.copies > 0 {
                events.push(Event::Duplicate(hash));
            }
            events.push(Event::Arrive(hash));
        }
        events.extend(self.possible_requests().iter().map(|request| Event::Request(request.hash)));
        events
    }

    fn happen(&mut self, event: &Event) {
        let verdict = caught(|| self.apply_event(*event));
        let verdict = verdict.unwrap_or_else(|message| Err(Violation::new(Violation::PANIC, message)));
        if let Err(violation) = verdict {
            // The search expects a panic for a broken rule. `resume_unwind` prints no message on standard error.
            resume_unwind(Box::new(violation.to_string()));
        }
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = Fingerprint::default();
        (&self.protocol, self.remaining_limits, self.world.now_ns, &self.pending_syncs).hash(&mut hasher);
        for node in &self.world.nodes {
            (node.process_count, &node.disk).hash(&mut hasher);
            let Some(process) = &node.running_process else { continue };
            (node.clock.local_time(self.world.now_ns), &process.machine, process.timers.len())
                .hash(&mut hasher);
            for ((due, _sequence), input) in &process.timers {
                (due, input).hash(&mut hasher);
            }
        }
        self.in_flight.len().hash(&mut hasher);
        for packet in &self.in_flight {
            packet.hash.hash(&mut hasher);
        }
        for Request { input, called, reply } in &self.world.requests {
            (input, called, reply).hash(&mut hasher);
        }
        hasher.finish()
    }
}
