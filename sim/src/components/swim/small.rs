//! Three members and a few events, so that all orders of the events can be [tried](crate::kit::search::explore).
//!
//! Each member has its own clock, which advances only when its next timer fires. So a timer may fire before or after
//! any other event. Messages may arrive in any order or never, and more than once if the budget has repeats. At most
//! four messages are in flight; further ones are lost. Each member draws its probe targets and gossip targets from
//! its seed: only one sequence of these draws is tried, with all orders of the events that follow. Two states are
//! considered the same if the members have the same tables, suspicions, backlogs and clocks, and the same messages
//! are in flight. The other internals of a member do not implement `Hash`.
//!
//! A member is identified by its *slot*, which is the index of its host. An *epoch* is the version of a member's record: the
//! *generation* of its process, and an incarnation within it. A member's *backlog* is its number of queued updates.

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

use super::world::{Claim, address_of, id_of_slot, slot_of};
use crate::components::shared::Shared;
use crate::kit::search::explore::{FingerprintHasher, SmallWorld};

/// Number of members.
const MEMBER_COUNT: usize = 3;
/// Maximum number of messages in flight. Further ones are lost.
const IN_FLIGHT_MAX: usize = 4;
/// Wall clock before the first start of a member, in seconds.
const WALL_START_SECONDS: u32 = 1_800_000_000;
/// Advance of the wall clock with each start of a member, which gives the new process a later generation.
const WALL_SECONDS_PER_BOOT: u32 = 10;
/// Number of low bits that hold the requester's ID in the [`CallId`] that the receiver of a request sees.
const REQUESTER_ID_BITS: u32 = 8;
/// Number of low bits that hold the boot number in the number from which the seed of a process is derived.
const BOOT_NUMBER_BITS: u32 = 16;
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
    /// Number of metadata changes. Each gives its member a later epoch.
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

/// An event that can happen. It names a member by its slot, and a message by its hash.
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
    /// This member changes its metadata, which uses up one of [`Budget::words`].
    Describe(usize),
}

/// A message in flight. `from` and `to` are the slots of members.
#[derive(Clone, Debug)]
struct Message {
    from: usize,
    to: usize,
    body: MessageBody,
}

/// A datagram, or a request or its response on a stream.
#[derive(Clone, Debug)]
enum MessageBody {
    Datagram(Vec<u8>),
    Question(CallId, Question),
    Answer(CallId, Answer),
}

impl Hash for Message {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.from, self.to).hash(hasher);
        // The numbers tell the variants apart. `Question` and `Answer` do not implement `Hash`, so their text is hashed.
        match &self.body {
            MessageBody::Datagram(bytes) => (0, bytes).hash(hasher),
            MessageBody::Question(call, question) => (1, call, format!("{question:?}")).hash(hasher),
            MessageBody::Answer(call, answer) => (2, call, format!("{answer:?}")).hash(hasher),
        }
    }
}

/// The host of a member, which outlives its processes, with the history that the checks need.
#[derive(Clone)]
struct Host {
    /// The member; `None` after a crash.
    swim: Option<Swim>,
    /// The member's own clock.
    now: Instant,
    /// Boot number of the latest process, counted from 1.
    boot_number: u32,
    /// Highest epoch that the member ever created.
    highest_epoch: Epoch,
    /// Epoch in which the member last left, if it ever did.
    left_epoch: Option<Epoch>,
}

impl Hash for Host {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.boot_number, self.now, self.highest_epoch, self.left_epoch).hash(hasher);
        let Some(swim) = &self.swim else { return };
        let to_hashable = |claim: Claim| (claim.epoch, precedence(claim.state));
        let table = claims_of(swim).map(|claim| claim.map(to_hashable));
        let health_score = swim.health();
        (table, swim.suspicions(), health_score, swim.backlog(), swim.deadline()).hash(hasher);
    }
}

/// The three members, the messages in flight and the events that may still happen.
#[derive(Clone)]
pub struct SmallCluster {
    hosts: Vec<Shared<Host>>,
    in_flight: Vec<Shared<Message>>,
    remaining_budget: Budget,
}

impl SmallCluster {
    /// Creates three members that know each other.
    #[must_use]
    pub fn new(budget: Budget) -> SmallCluster {
        let new_host = |slot| {
            let boot_number = 1;
            let swim = start_member(slot, boot_number, Instant::ORIGIN);
            let highest_epoch = swim.record().epoch;
            Host { swim: Some(swim), now: Instant::ORIGIN, boot_number, highest_epoch, left_epoch: None }
        };
        let mut hosts: Vec<Host> = (0..MEMBER_COUNT).map(new_host).collect();
        let records: Vec<_> =
            hosts.iter().filter_map(|host| host.swim.as_ref()).map(|swim| *swim.record()).collect();
        for (slot, host) in hosts.iter_mut().enumerate() {
            let Some(swim) = &mut host.swim else { continue };
            for peer_record in records.iter().filter(|record| record.id != id_of_slot(slot)) {
                swim.introduce(peer_record);
            }
        }
        let mut cluster = SmallCluster {
            hosts: hosts.into_iter().map(Shared::new).collect(),
            in_flight: Vec::new(),
            remaining_budget: budget,
        };
        // The first member begins cut off from the others. Its timers in this phase have a budget of their own.
        let isolated_timer_count = budget.lost;
        cluster.remaining_budget.timers = isolated_timer_count;
        for _ in 0..isolated_timer_count {
            let first_member = 0;
            cluster.handle_event(&Event::Timer(first_member));
            cluster.in_flight.clear();
        }
        cluster.remaining_budget.timers = budget.timers;
        cluster
    }

    /// Passes an input or a timeout to a member, sends its outputs, and checks how its table changed.
    fn step(&mut self, slot: usize, apply_input: impl FnOnce(&mut Swim, Instant)) {
        let host = &mut *self.hosts[slot];
        let Some(swim) = &mut host.swim else { return };
        let table_before = claims_of(swim);
        apply_input(swim, host.now);
        swim.assert_invariants();
        while let Some(output) = swim.poll() {
            let (to, body) = match output {
                Output::Datagram { to, bytes } => (slot_at(to.address), MessageBody::Datagram(bytes)),
                Output::Ask { call, to, question } => {
                    (slot_at(to.address), MessageBody::Question(call, question))
                }
                Output::Answer { call: combined_call, answer } => {
                    let (requester, call) = split_call_id(combined_call);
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
        let table_after = claims_of(swim);
        self.check_transitions(slot, &table_before, &table_after);
    }

    fn deliver(&mut self, message: &Message) {
        let Message { from, to, body } = message.clone();
        let from_id = id_of_slot(from);
        let input = match body {
            MessageBody::Datagram(bytes) => Input::Datagram { from: from_id, via: address_of(from), bytes },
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
    fn check_transitions(&self, slot: usize, table_before: &ClaimTable, table_after: &ClaimTable) {
        for (subject, (old_claim, new_claim)) in table_before.iter().zip(table_after).enumerate() {
            let Some(old_claim) = old_claim else { continue };
            let Some(new_claim) = new_claim else { continue };
            assert!(
                new_claim >= old_claim,
                "member {slot} held {subject} as {old_claim:?}, and holds it as {new_claim:?}"
            );
            let skips_suspicion = old_claim.state == State::Alive && new_claim.state == State::Dead;
            assert!(!skips_suspicion, "member {slot} holds {subject} dead, and never suspected it");
            // A member that has left can rejoin only after a restart, which begins a new generation.
            let has_rejoined = old_claim.state == State::Left && new_claim.state != State::Left;
            assert!(
                !has_rejoined || new_claim.epoch.generation() > old_claim.epoch.generation(),
                "member {slot}: {subject} has come back in the start that it had left in"
            );
        }
        for (subject, claim) in table_after.iter().enumerate() {
            let Some(Claim { epoch, state }) = *claim else { continue };
            let host = &self.hosts[subject];
            assert!(
                epoch <= host.highest_epoch,
                "member {slot} holds {subject} at an epoch that it never had"
            );
            // The claim may be about the process that left last, or about an earlier one.
            let has_left =
                host.left_epoch.is_some_and(|left_epoch| epoch.generation() <= left_epoch.generation());
            assert!(state != State::Left || has_left, "member {slot} holds {subject} gone");
        }
    }
}

impl SmallWorld for SmallCluster {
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
                    let may_change_metadata = self.remaining_budget.words > 0;
                    if may_change_metadata {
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

    fn handle_event(&mut self, event: &Event) {
        match *event {
            Event::Timer(slot) => {
                self.remaining_budget.timers -= 1;
                let host = &mut *self.hosts[slot];
                let deadline = host.swim.as_ref().and_then(Machine::deadline);
                host.now = host.now.max(deadline.expect("a timer is set"));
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
                for peer in (0..MEMBER_COUNT).filter(|peer| *peer != slot) {
                    swim.handle(host.now, Input::Met { id: id_of_slot(peer), address: address_of(peer) });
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
        let mut hasher = FingerprintHasher::default();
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

/// A member's claim about each member, by slot; `None` for a member that it does not know.
type ClaimTable = [Option<Claim>; MEMBER_COUNT];

fn claims_of(swim: &Swim) -> ClaimTable {
    core::array::from_fn(|slot| {
        let member = swim.member(id_of_slot(slot))?;
        Some(Claim { epoch: member.record.epoch, state: member.state })
    })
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
    let mut config = Config::new(id_of_slot(slot), cluster, address_of(slot), boot_number);
    config.timing = TIMING;
    let unique_process_number = (id_of_slot(slot).value() << BOOT_NUMBER_BITS) | u64::from(boot_number);
    let seed = Seed::new(0).child("member", unique_process_number);
    let wall = WallSeconds(WALL_START_SECONDS + WALL_SECONDS_PER_BOOT * boot_number);
    let persisted_epoch = None;
    let start = Start { wall, remembered: persisted_epoch, seed };
    Swim::start(config, start, now).expect("a sound configuration")
}

fn slot_at(address: SocketAddr) -> usize {
    (0..MEMBER_COUNT).find(|slot| address_of(*slot) == address).expect("the address of a member")
}

/// Returns the ID that the receiver of a request sees. It includes the requester, so that the answer can be routed.
fn combine_call_id(requester: usize, CallId(call): CallId) -> CallId {
    CallId((call << REQUESTER_ID_BITS) | id_of_slot(requester).value())
}

/// Returns the requester's slot, and the ID that it gave to the request. This inverts [`combine_call_id`].
fn split_call_id(CallId(combined_call): CallId) -> (usize, CallId) {
    let requester_mask = (1 << REQUESTER_ID_BITS) - 1;
    let requester_id = NodeId::new(combined_call & requester_mask).expect("it was put there");
    (slot_of(requester_id), CallId(combined_call >> REQUESTER_ID_BITS))
}
