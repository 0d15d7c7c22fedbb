//! Bounded model checking: tries every order of a few events of a protocol, without a seed.
//!
//! The nodes, disks and processes are the same as in a seeded run. Instead of a queue that is ordered by time, there is a
//! set of events that can happen next. The [search](crate::kit::search::explore) tries each of them from each state. This
//! covers slow messages, too: other events happen before they arrive. A *record* is what a node writes to its disk.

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
use super::world::{Node, RunningProcess, TimerKey};
use super::{
    Action, ActionOf, Explored, FaultKind, Input, Protocol, Request, RequestId, Verdict, Violation, World,
    registers,
};
use crate::kit::runtime::panics::catch_panic;
use crate::kit::search::explore::{self as search, FingerprintHasher, SmallWorld};

/// Number of calls of [`Protocol::request`], each with another seed, that yield the candidates for the next request.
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
    let initial_state = State::new(protocol, nodes, limits);
    let explored = search::explore(&initial_state, states_max);
    let violation =
        explored.violation.map(|(events, description)| (initial_state.describe_events(&events), description));
    Explored { states: explored.states, steps: explored.steps, is_all: explored.is_all, violation }
}

/// Identifies a [`Packet`] by its sender, receiver and content.
type PacketHash = u64;
/// Number of a node, from 1.
type NodeNumber = u64;

/// Stands in for a node number as the sender of requests.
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
    fn new(from: NodeNumber, to: NodeNumber, input: I) -> Rc<Packet<I>> {
        let mut hasher = FingerprintHasher::default();
        (from, to, &input).hash(&mut hasher);
        Rc::new(Packet { from, to, input, hash: hasher.finish() })
    }

    /// Returns the FIFO queue in which this message waits.
    fn queue_key(&self, may_reorder: bool) -> QueueKey {
        QueueKey { from: self.from, to: self.to, hash: may_reorder.then_some(self.hash) }
    }
}

/// Identifies a FIFO queue of messages in flight. Only the first message of a queue can arrive.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct QueueKey {
    from: NodeNumber,
    to: NodeNumber,
    /// Gives each distinct message its own queue. `None` if the messages between two nodes must stay in order.
    hash: Option<PacketHash>,
}

/// The timers that are due first.
struct NextTimers {
    /// Time on the world's clock.
    at_ns: u64,
    /// The nodes that have a timer at that time.
    nodes: Vec<NodeNumber>,
}

/// A sync in progress. It covers the first `record_count` records of the disk.
#[derive(Clone, Hash)]
struct PendingSync<I> {
    node: NodeNumber,
    record_count: usize,
    /// The input that the node gets when the sync ends.
    input: I,
}

/// A state of the search: the nodes, the messages and syncs in progress, and the remaining limits.
struct State<P: Protocol> {
    protocol: P,
    world: World<P>,
    /// Messages in the network, sorted by [`QueueKey`], and then in the order in which they were sent.
    in_flight: Vec<Rc<Packet<Input<P>>>>,
    /// Syncs in progress, by node, and then in the order in which they began.
    pending_syncs: Vec<PendingSync<Input<P>>>,
    /// How often each kind of event may still happen. `copies` limits [`Event::Duplicate`].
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
        State {
            protocol: protocol.clone(),
            world: World::new(node_count),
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
        let mut requests = Vec::new();
        for sample_number in 0..REQUEST_SAMPLE_COUNT {
            let mut rng = Seed::new(request_number).stream("request", sample_number);
            if let Some((to, input)) =
                self.protocol.request(RequestId(request_number), self.node_count(), &mut rng)
            {
                requests.push(Packet::new(CLIENT_NUMBER, to, input));
            }
        }
        requests.sort_by_key(|request| request.hash);
        requests.dedup_by_key(|request| request.hash);
        requests
    }

    /// Returns the [possible request](Self::possible_requests) with this hash.
    fn find_request(&self, hash: PacketHash) -> Rc<Packet<Input<P>>> {
        let request = self.possible_requests().into_iter().find(|request| request.hash == hash);
        request.expect("a client may send it")
    }

    /// Returns the index in `in_flight` of the first message with this hash.
    fn message_index(&self, hash: PacketHash) -> usize {
        self.in_flight.iter().position(|packet| packet.hash == hash).expect("it is on its way")
    }

    /// Returns the messages that may arrive next: the first one of each [queue](QueueKey).
    fn deliverable_messages(&self) -> Vec<PacketHash> {
        let may_reorder = self.protocol.survives(FaultKind::Reordering);
        let mut packets: Vec<_> = self.in_flight.iter().collect();
        packets.dedup_by_key(|packet| packet.queue_key(may_reorder));
        packets.into_iter().map(|packet| packet.hash).collect()
    }

    /// Returns the earliest timers of all nodes, or `None` if no timer is set.
    fn next_timers(&self) -> Option<NextTimers> {
        let mut timers = Vec::new();
        for (node_number, node) in (1..).zip(&self.world.nodes) {
            if let Some(process) = &node.running_process
                && let Some(local_deadline) = process.next_deadline()
            {
                // An overdue timer fires now.
                let at_ns = node.clock.world_nanos_at(local_deadline).max(self.world.now_ns);
                timers.push((at_ns, node_number));
            }
        }
        let earliest_at_ns = timers.iter().map(|(at_ns, _)| *at_ns).min()?;
        timers.retain(|(at_ns, _)| *at_ns == earliest_at_ns);
        let nodes = timers.into_iter().map(|(_, node_number)| node_number).collect();
        Some(NextTimers { at_ns: earliest_at_ns, nodes })
    }

    /// Returns the timestamp of the next request or reply in the history of the clients.
    ///
    /// The world's clock stands still between timers, so each request and each reply adds a nanosecond. Two calls then
    /// overlap in the history only if the second one began before the first one got its reply.
    fn next_history_time(&self) -> Instant {
        let reply_count = self.world.requests.iter().filter(|request| request.reply.is_some()).count();
        let client_event_count = to_u64(self.world.requests.len() + reply_count);
        Instant::from_nanos(self.world.now_ns + client_event_count)
    }

    /// Carries out an event, and checks the invariants.
    fn apply_event(&mut self, event: Event) -> Verdict {
        match event {
            Event::Start => {
                for node in 1..=self.node_count() {
                    self.start_process(node)?;
                }
            }
            Event::Request(hash) => {
                let request = self.find_request(hash);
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
            Event::Arrive(hash) => {
                let packet = self.in_flight.remove(self.message_index(hash));
                self.handle_input(packet.to, packet.input.clone())?;
            }
            Event::Duplicate(hash) => {
                let packet = Rc::clone(&self.in_flight[self.message_index(hash)]);
                self.remaining_limits.copies -= 1;
                self.handle_input(packet.to, packet.input.clone())?;
            }
            Event::Lose(hash) => {
                self.in_flight.remove(self.message_index(hash));
                self.remaining_limits.losses -= 1;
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

    /// Checks linearizability. If nothing is left to do, also checks the invariants for the end of a run.
    fn check_linearizability_and_end(&self) -> Verdict {
        let register_calls = registers::collect_calls(&self.protocol, &self.world);
        // An outer error means that the check has reached its step limit, which does not happen with so few calls.
        if let Ok(Err(violation)) = registers::check_linearizability(register_calls) {
            return Err(violation);
        }
        let is_quiescent =
            self.in_flight.is_empty() && self.pending_syncs.is_empty() && self.next_timers().is_none();
        if is_quiescent && self.possible_requests().is_empty() {
            // `check_end` may mutate the protocol, and the search may continue from this state with a crash.
            self.protocol.clone().check_end(&self.world)?;
        }
        Ok(())
    }

    /// Starts a process, which replaces any previous one. The syncs and timers of the previous one are dropped.
    fn start_process(&mut self, node_number: NodeNumber) -> Verdict {
        let now_ns = self.world.now_ns;
        let node_count = self.node_count();
        self.pending_syncs.retain(|sync| sync.node != node_number);
        let fixed_seed = Seed::new(0);
        self.world.node_mut(node_number).start(&self.protocol, node_number, node_count, now_ns, fixed_seed);
        self.drain_outputs(node_number)
    }

    fn handle_input(&mut self, node_number: NodeNumber, input: Input<P>) -> Verdict {
        let (process, local_now) = self.running_process(node_number);
        process.machine.handle(local_now, input);
        self.drain_outputs(node_number)
    }

    fn fire_timer(&mut self, node_number: NodeNumber) -> Verdict {
        self.remaining_limits.timers -= 1;
        if let Some(next_timers) = self.next_timers() {
            self.world.now_ns = next_timers.at_ns;
        }
        let (process, local_now) = self.running_process(node_number);
        // The timer is either one that an `Action::Wait` has set, or the machine's own timeout.
        match process.take_due_timer(local_now) {
            Some(input) => process.machine.handle(local_now, input),
            None => process.machine.handle_timeout(local_now),
        }
        self.drain_outputs(node_number)
    }

    /// Returns the process of a node, and the time on its clock.
    fn running_process(&mut self, node_number: NodeNumber) -> (&mut RunningProcess<P>, Instant) {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let local_now = node.clock.local_time(now_ns);
        (node.running_process.as_mut().expect("the next process starts at once"), local_now)
    }

    /// Performs the actions of a node until its machine has no more outputs. Then checks the invariants.
    ///
    /// Messages from the node to itself are handled here, too, because they arrive at once.
    fn drain_outputs(&mut self, node_number: NodeNumber) -> Verdict {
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
        node_number: NodeNumber,
        action: ActionOf<P>,
        self_messages: &mut VecDeque<Input<P>>,
    ) {
        match action {
            Action::Send { to, input } if to == node_number => self_messages.push_back(input),
            Action::Send { to, input } => {
                self.world.assert_node_exists(to);
                self.in_flight.push(Packet::new(node_number, to, input));
                // The stable sort keeps each queue in order, and gives equivalent states the same fingerprint.
                let may_reorder = self.protocol.survives(FaultKind::Reordering);
                self.in_flight.sort_by_key(|packet| packet.queue_key(may_reorder));
            }
            Action::Write(record) => self.world.node_mut(node_number).disk.write(record),
            Action::Sync(input) => {
                let record_count = self.world.records(node_number).len();
                self.pending_syncs.push(PendingSync { node: node_number, record_count, input });
                self.pending_syncs.sort_by_key(|sync| sync.node);
            }
            Action::Wait { after, input } => {
                let (process, local_now) = self.running_process(node_number);
                process.set_timer(local_now + after, input);
            }
            Action::Reply { to: request_id, reply } => {
                let replied_at = self.next_history_time();
                if let Some(request) = self.world.unanswered_request_mut(request_id) {
                    request.reply = Some((replied_at, reply));
                }
            }
            // The search collects no coverage marks.
            Action::Mark(_) => {}
        }
    }

    /// Replays events from this state, and returns a description of each.
    fn describe_events(&self, events: &[Event]) -> Vec<String> {
        let mut state = self.clone();
        let mut descriptions = Vec::new();
        for &event in events {
            descriptions.push(state.describe(event));
            // The last event violates an invariant, which the search has already reported.
            let _ = catch_panic(|| state.apply_event(event));
        }
        descriptions
    }

    /// Describes an event that can happen next.
    fn describe(&self, event: Event) -> String {
        let describe_message = |hash: PacketHash, outcome: &str| {
            let packet = &self.in_flight[self.message_index(hash)];
            format!("a message from node {} to node {} {outcome}: {:?}", packet.from, packet.to, packet.input)
        };
        match event {
            Event::Start => "all nodes start".to_owned(),
            Event::Request(hash) => {
                let request = self.find_request(hash);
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
        let tolerates_torn_writes = self.protocol.survives(FaultKind::TornWrites);
        for (node_number, node) in (1..).zip(&self.world.nodes) {
            if remaining.kills > 0 {
                events.push(Event::Kill(node_number));
            }
            if remaining.power_losses > 0 {
                let unsynced_count = node.disk.unsynced_count();
                // Without torn writes, a power loss always destroys all unsynced records.
                let lost_count_min = if tolerates_torn_writes { 0 } else { unsynced_count };
                for lost_count in lost_count_min..=unsynced_count {
                    events.push(Event::PowerLoss { node: node_number, lost_count });
                }
            }
            if self.pending_syncs.iter().any(|sync| sync.node == node_number) {
                events.push(Event::Sync(node_number));
            }
        }
        if let Some(next_timers) = self.next_timers()
            && remaining.timers > 0
        {
            events.extend(next_timers.nodes.into_iter().map(Event::Timer));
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

    fn handle_event(&mut self, event: &Event) {
        let verdict = match catch_panic(|| self.apply_event(*event)) {
            Ok(verdict) => verdict,
            Err(panic_message) => Err(Violation::new(Violation::PANIC, panic_message)),
        };
        if let Err(violation) = verdict {
            // The search detects a violation by a panic. Unlike `panic!`, `resume_unwind` prints no message.
            resume_unwind(Box::new(violation.to_string()));
        }
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = FingerprintHasher::default();
        (&self.protocol, self.remaining_limits, self.world.now_ns, &self.pending_syncs).hash(&mut hasher);
        for node in &self.world.nodes {
            (node.process_count, &node.disk).hash(&mut hasher);
            let Some(process) = &node.running_process else { continue };
            (node.clock.local_time(self.world.now_ns), &process.machine, process.timers.len())
                .hash(&mut hasher);
            // Sequence numbers are left out: only the order of the timers matters.
            for (TimerKey { due, .. }, input) in &process.timers {
                (due, input).hash(&mut hasher);
            }
        }
        self.in_flight.len().hash(&mut hasher);
        for packet in &self.in_flight {
            Hash::hash(&packet.hash, &mut hasher);
        }
        for Request { input, called, reply } in &self.world.requests {
            (input, called, reply).hash(&mut hasher);
        }
        hasher.finish()
    }
}
