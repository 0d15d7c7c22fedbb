//! Three members and a few events, so that all orders of the events can be [tried](crate::kit::search::explore).
//!
//! Each member has its own clock, which advances only when its next timer fires. So a timer may fire before or after
//! any other event. Messages may arrive in any order or never, and more than once if the budget has repeats. At most
//! four messages are in flight; further ones are lost. Each member draws its probe targets and gossip targets from
//! its seed: only one sequence of these draws is tried, with all orders of the events that follow. Two states are
//! considered the same if the members have the same tables, suspicions, backlogs and clocks, and the same messages
//! are in flight. The other internals of a member have no hash.

use core::hash::{Hash, Hasher};
use core::net::SocketAddr;
use core::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::machine::Machine;
use rivven_cluster::rng::Seed;
use rivven_cluster::swim::{
    Answer, CallId, Config, Epoch, Input, Lifecycle, Output, Question, Start, State, Swim, Timing,
    WallSeconds,
};
use rivven_cluster::time::Instant;

use super::world::{address_of, id_of, slot_of};
use crate::components::shared::Shared;
use crate::kit::search::explore::{Fingerprint, SmallWorld};

/// Number of members.
const MEMBER_COUNT: usize = 3;
/// Maximum number of messages in flight. Further ones are lost.
const IN_FLIGHT_MAX: usize = 4;
/// Base of the wall clock in seconds. Each start of a member is 10 seconds later.
const WALL_START_SECONDS: u32 = 1_800_000_000;
/// Timeouts that are short, so that a suspicion ends after a few timers.
const TIMING: Timing = Timing {
    suspicion_min: Some(Duration::from_secs(1)),
    suspicion_beta: 1,
    gossip_interval: Duration::from_secs(1),
    sync_interval: Duration::from_secs(3600),
    heal_interval: Duration::from_secs(2),
    ..Timing::LAN
};

/// Limits on how often each kind of event may happen. The command line uses the names of these fields.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Budget {
    /// Number of timers of the first member that fire before all other events, while all its messages are lost. After
    /// three of them it suspects another member.
    pub lost: u8,
    /// Number of timers that may fire, in all members together.
    pub timers: u8,
    /// Number of crashes. A crashed member may restart, without any memory.
    pub crashes: u8,
    /// Number of members that may leave.
    pub leaves: u8,
    /// Number of times that a member may change its metadata, which gives it a later epoch.
    pub words: u8,
    /// Number of messages that may arrive twice.
    pub repeats: u8,
}

const EMPTY_BUDGET: Budget = Budget { lost: 0, timers: 0, crashes: 0, leaves: 0, words: 0, repeats: 0 };

/// Budgets that are tried. They are small enough for all states to be visited.
pub const BUDGETS: [Budget; 4] = [
    Budget { lost: 4, timers: 3, words: 1, ..EMPTY_BUDGET },
    Budget { lost: 7, timers: 3, leaves: 1, ..EMPTY_BUDGET },
    Budget { timers: 2, crashes: 1, ..EMPTY_BUDGET },
    Budget { timers: 1, crashes: 1, leaves: 1, ..EMPTY_BUDGET },
];

/// An event that can happen.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The next timer of this member fires.
    Timer(usize),
    /// The message with this hash arrives.
    Deliver(u64),
    /// The message with this hash arrives, and remains in flight to arrive again.
    Repeat(u64),
    /// This member crashes.
    Crash(usize),
    /// This member restarts.
    Restart(usize),
    /// This member leaves.
    Leave(usize),
    /// This member changes its metadata.
    Describe(usize),
}

/// A message in flight. `from` and `to` are the slots of members.
#[derive(Clone, Debug)]
struct Message {
    from: usize,
    to: usize,
    body: MessageBody,
}

#[derive(Clone, Debug)]
enum MessageBody {
    Datagram(Vec<u8>),
    Question(CallId, Question),
    Answer(CallId, Answer),
}

impl Hash for Message {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.from, self.to).hash(state);
        match &self.body {
            MessageBody::Datagram(bytes) => (0, bytes).hash(state),
            MessageBody::Question(call, question) => (1, call, format!("{question:?}")).hash(state),
            MessageBody::Answer(call, answer) => (2, call, format!("{answer:?}")).hash(state),
        }
    }
}

/// Slot of a member, and the state that its checks need.
#[derive(Clone)]
struct Host {
    /// The member; `None` after a crash.
    swim: Option<Swim>,
    /// The member's own clock.
    now: Instant,
    /// Number of processes that have started in this slot.
    boot_number: u32,
    /// Highest epoch that the member ever created.
    highest_epoch: Epoch,
    /// Epoch in which the member last left, if it ever did.
    left_epoch: Option<Epoch>,
}

impl Hash for Host {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.boot_number, self.now, self.highest_epoch, self.left_epoch).hash(state);
        let Some(swim) = &self.swim else { return };
        let ranked_table = table_of(swim).map(|claim| claim.map(|(epoch, state)| (epoch, precedence(state))));
        (ranked_table, swim.suspicions(), swim.health(), swim.backlog(), swim.deadline()).hash(state);
    }
}

/// The three members, the messages in flight and the events that may still happen.
#[derive(Clone)]
pub struct Small {
    hosts: Vec<Shared<Host>>,
    /// Messages in flight.
    in_flight: Vec<Shared<Message>>,
    remaining_budget: Budget,
}

impl Small {
    /// Creates three members that know each other.
    #[must_use]
    pub fn new(budget: Budget) -> Small {
        let new_host = |slot| {
            let swim = start_member(slot, 1, Instant::ORIGIN);
            let highest_epoch = swim.record().epoch;
            Host { swim: Some(swim), now: Instant::ORIGIN, boot_number: 1, highest_epoch, left_epoch: None }
        };
        let mut hosts: Vec<Host> = (0..MEMBER_COUNT).map(new_host).collect();
        let records: Vec<_> =
            hosts.iter().filter_map(|host| host.swim.as_ref()).map(|swim| *swim.record()).collect();
        for (slot, host) in hosts.iter_mut().enumerate() {
            let Some(swim) = &mut host.swim else { continue };
            for peer_record in records.iter().filter(|record| record.id != id_of(slot)) {
                swim.introduce(peer_record);
            }
        }
        let timer_budget = budget.timers;
        let mut small = Small {
            hosts: hosts.into_iter().map(Shared::new).collect(),
            in_flight: Vec::new(),
            remaining_budget: budget,
        };
        // The timers whose messages are lost do not count against the budget.
        small.remaining_budget.timers = budget.lost;
        for _ in 0..budget.lost {
            let first_member = 0;
            small.happen(&Event::Timer(first_member));
            small.in_flight.clear();
        }
        small.remaining_budget.timers = timer_budget;
        small
    }

    /// Passes an input or a timeout to a member, sends its outputs, and checks how its table changed.
    fn step(&mut self, slot: usize, apply_input: impl FnOnce(&mut Swim, Instant)) {
        let host = &mut *self.hosts[slot];
        let Some(swim) = &mut host.swim else { return };
        let table_before = table_of(swim);
        apply_input(swim, host.now);
        swim.assert_invariants();
        while let Some(output) = swim.poll() {
            let (to, body) = match output {
                Output::Datagram { to, bytes } => (slot_at(to.address), MessageBody::Datagram(bytes)),
                Output::Ask { call, to, question } => {
                    (slot_at(to.address), MessageBody::Question(call, question))
                }
                Output::Answer { call, answer } => {
                    let (requester, call) = split_call_id(call);
                    (requester, MessageBody::Answer(call, answer))
                }
                Output::Resolve(_) | Output::Event(_) => continue,
            };
            self.in_flight.push(Shared::new(Message { from: slot, to, body }));
        }
        // Sorted, so that the lost messages do not depend on the order in which they were sent.
        self.in_flight.sort_by_key(Shared::fingerprint);
        self.in_flight.truncate(IN_FLIGHT_MAX);
        host.highest_epoch = host.highest_epoch.max(swim.record().epoch);
        let table_after = table_of(swim);
        self.check_transitions(slot, &table_before, &table_after);
    }

    fn deliver(&mut self, message: &Message) {
        let Message { from, to, body } = message.clone();
        let from_id = id_of(from);
        let via = address_of(from);
        let input = match body {
            MessageBody::Datagram(bytes) => Input::Datagram { from: from_id, via, bytes },
            MessageBody::Question(call, question) => {
                Input::Asked { call: combine_call_id(from, call), from: from_id, question }
            }
            MessageBody::Answer(call, answer) => Input::Answered { call, from: from_id, answer },
        };
        self.step(to, |swim, now| swim.handle(now, input));
    }

    /// Checks a change of a member's table. A claim is only replaced by a newer one: a later epoch, or a stronger
    /// state in the same epoch (SWIM §4.2). No member is known with an epoch that it never created, or as left
    /// although it did not leave, or as dead without having been a suspect.
    fn check_transitions(&self, slot: usize, table_before: &Table, table_after: &Table) {
        for (subject, (old_claim, new_claim)) in table_before.iter().zip(table_after).enumerate() {
            let Some(old_claim) = old_claim else { continue };
            let Some(new_claim) = new_claim else { continue };
            assert!(
                new_claim >= old_claim,
                "member {slot} held {subject} as {old_claim:?}, and holds it as {new_claim:?}"
            );
            let (old_epoch, old_state) = *old_claim;
            let (new_epoch, new_state) = *new_claim;
            let skips_suspicion = new_state == State::Dead && old_state == State::Alive;
            assert!(!skips_suspicion, "member {slot} holds {subject} dead, and never suspected it");
            let has_returned = old_state == State::Left && new_state != State::Left;
            assert!(
                !has_returned || new_epoch.generation() > old_epoch.generation(),
                "member {slot}: {subject} has come back in the start that it had left in"
            );
        }
        for (subject, claim) in table_after.iter().enumerate() {
            let Some((epoch, state)) = *claim else { continue };
            let host = &self.hosts[subject];
            assert!(
                epoch <= host.highest_epoch,
                "member {slot} holds {subject} at an epoch that it never had"
            );
            let has_left =
                host.left_epoch.is_some_and(|left_epoch| epoch.generation() <= left_epoch.generation());
            assert!(state != State::Left || has_left, "member {slot} holds {subject} gone");
        }
    }
}

impl SmallWorld for Small {
    type Event = Event;

    fn events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        for (slot, host) in self.hosts.iter().enumerate() {
            match &host.swim {
                None => events.push(Event::Restart(slot)),
                Some(swim) => {
                    if self.remaining_budget.crashes > 0 {
                        events.push(Event::Crash(slot));
                    }
                    if self.remaining_budget.leaves > 0 && swim.lifecycle() != Lifecycle::Gone {
                        events.push(Event::Leave(slot));
                    }
                    if self.remaining_budget.words > 0 {
                        events.push(Event::Describe(slot));
                    }
                    if self.remaining_budget.timers > 0 && swim.deadline().is_some() {
                        events.push(Event::Timer(slot));
                    }
                }
            }
        }
        for message_hash in self.in_flight.iter().map(Shared::fingerprint) {
            events.push(Event::Deliver(message_hash));
            if self.remaining_budget.repeats > 0 {
                events.push(Event::Repeat(message_hash));
            }
        }
        events
    }

    fn happen(&mut self, event: &Event) {
        match *event {
            Event::Timer(slot) => {
                self.remaining_budget.timers -= 1;
                let host = &mut *self.hosts[slot];
                let due = host.swim.as_ref().and_then(Machine::deadline);
                host.now = host.now.max(due.expect("a timer is set"));
                self.step(slot, |swim, now| swim.handle_timeout(now));
            }
            Event::Deliver(message_hash) | Event::Repeat(message_hash) => {
                let position =
                    self.in_flight.iter().position(|message| message.fingerprint() == message_hash);
                let message = self.in_flight.remove(position.expect("it is on its way"));
                if matches!(event, Event::Repeat(_)) {
                    self.remaining_budget.repeats -= 1;
                    self.in_flight.push(message.clone());
                }
                self.deliver(&message);
            }
            Event::Crash(slot) => {
                self.remaining_budget.crashes -= 1;
                self.hosts[slot].swim = None;
            }
            Event::Restart(slot) => {
                let host = &mut *self.hosts[slot];
                host.boot_number += 1;
                let mut swim = start_member(slot, host.boot_number, host.now);
                // The restarted member knows only the IDs and the addresses of the others.
                for other in (0..MEMBER_COUNT).filter(|other| *other != slot) {
                    swim.handle(host.now, Input::Met { id: id_of(other), address: address_of(other) });
                }
                host.highest_epoch = host.highest_epoch.max(swim.record().epoch);
                host.swim = Some(swim);
                // This step has no input. It only sends the first outputs.
                self.step(slot, |_, _| ());
            }
            Event::Describe(slot) => {
                self.remaining_budget.words -= 1;
                // The remaining budget differs after each change, so the metadata is always new.
                let metadata = vec![self.remaining_budget.words];
                self.step(slot, |swim, now| swim.handle(now, Input::Describe(metadata)));
            }
            Event::Leave(slot) => {
                self.remaining_budget.leaves -= 1;
                let host = &mut *self.hosts[slot];
                host.left_epoch = host.swim.as_ref().map(|swim| swim.record().epoch);
                self.step(slot, |swim, now| swim.handle(now, Input::Leave));
            }
        }
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = Fingerprint::default();
        self.remaining_budget.hash(&mut hasher);
        for host in &self.hosts {
            host.hash(&mut hasher);
        }
        // The order of the messages in flight does not matter.
        let mut message_hashes: Vec<u64> = self.in_flight.iter().map(Shared::fingerprint).collect();
        message_hashes.sort_unstable();
        message_hashes.hash(&mut hasher);
        hasher.finish()
    }
}

/// The epoch and the state that one member holds about each member, by slot; `None` for a member that it does not know.
type Table = [Option<(Epoch, State)>; MEMBER_COUNT];

fn table_of(swim: &Swim) -> Table {
    core::array::from_fn(|other| swim.member(id_of(other)).map(|member| (member.record.epoch, member.state)))
}

/// Returns the precedence of a state within one epoch, as a number that can be hashed.
fn precedence(state: State) -> u8 {
    match state {
        State::Alive => 0,
        State::Suspect => 1,
        State::Dead => 2,
        State::Left => 3,
    }
}

fn start_member(slot: usize, boot_number: u32, now: Instant) -> Swim {
    let cluster = "small".parse().expect("a name");
    let mut config = Config::new(id_of(slot), cluster, address_of(slot), boot_number);
    config.timing = TIMING;
    let process_number = id_of(slot).value() << 16 | u64::from(boot_number);
    let seed = Seed::new(0).child("member", process_number);
    let start = Start { wall: WallSeconds(WALL_START_SECONDS + 10 * boot_number), remembered: None, seed };
    Swim::start(config, start, now).expect("a sound configuration")
}

fn slot_at(address: SocketAddr) -> usize {
    (0..MEMBER_COUNT).find(|slot| address_of(*slot) == address).expect("the address of a member")
}

/// Returns the ID of a request at its receiver, whose lowest byte is the ID of the requester.
fn combine_call_id(requester: usize, call: CallId) -> CallId {
    CallId(call.0 << 8 | id_of(requester).value())
}

/// Returns the requester and its own ID of the request. This inverts [`combine_call_id`].
fn split_call_id(call: CallId) -> (usize, CallId) {
    let requester = NodeId::new(call.0 & 0xff).expect("it was put there");
    (slot_of(requester), CallId(call.0 >> 8))
}
