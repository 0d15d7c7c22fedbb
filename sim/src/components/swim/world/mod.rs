//! Simulated members on a queue of events, with a network that has latency, loss and partitions.
//!
//! The members are production state machines; this module simulates only what is between them. Every draw follows
//! from the seed. A datagram takes a random time within the range of the latency, and may be lost. Requests and
//! answers on streams take twice as long, and are lost only if there is no path. A paused member handles nothing, and
//! the messages for it wait in its socket, up to a limit.
//!
//! Each member runs on a host, which outlives its processes. The index of the host is the member's *slot*. The *seed
//! members* are the addresses that a member contacts to join; they have nothing to do with the seed of the run. An [`Epoch`]
//! is SWIM's incarnation number, extended so that it also grows with each restart.

mod check;
mod operators;
mod setting;
mod timers;

use core::cell::Cell;
use core::net::{Ipv4Addr, SocketAddr};
use core::ops::RangeBounds;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::machine::Machine;
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{
    CallId, Config, Epoch, Event, Input, Kind, Output, Question, Start, State, Swim, Target, WallSeconds,
};
use rivven_cluster::time::Instant;

pub use self::setting::Setting;
use self::timers::{Timer, Timers};
use crate::kit::runtime::choice::below;
use crate::kit::runtime::event_queue::Queue;

thread_local! {
    /// Whether the worlds on this thread print the events that their members report. One seed builds several worlds.
    pub(super) static VERBOSE: Cell<bool> = const { Cell::new(false) };
}

/// Number of seed members, unless the setting names its own. They have the first slots.
pub(super) const SEED_MEMBER_COUNT: usize = 3;
/// Maximum number of events that wait in the socket of a paused member. Further ones are lost.
const WAITING_EVENTS_MAX: usize = 4096;
/// Wall clock at the start of the simulation, in seconds.
const WALL_START_SECONDS: u32 = 200_000_000;
/// UDP port of all members.
pub(super) const PORT: u16 = 7946;

/// Time after which a resumed member continues with the events that are still waiting.
const RESUME_INTERVAL: Duration = Duration::from_millis(20);
/// Value of `events_per_resume_max` with which a resumed member handles all waiting events at once.
const UNTHROTTLED: usize = usize::MAX;
/// Side of all members while there is no partition.
pub(super) const MAIN_SIDE: u8 = 0;
/// Side of the members that [`World::split`] cuts off.
pub(super) const SPLIT_SIDE: u8 = 1;

/// Something that happens to a member, as opposed to an [`Event`], which a member reports to its application.
enum MemberEvent {
    Input(Box<Input>),
    Datagram {
        from: NodeId,
        source_address: SocketAddr,
        bytes: Vec<u8>,
    },
    /// A request arrives on a stream.
    Request {
        origin: RequestOrigin,
        from: NodeId,
        question: Box<Question>,
    },
    /// A pause ends, or the member continues with the events that have waited.
    Resume,
}

/// The host of a member, which remains when the member crashes.
struct Host {
    /// The running process; `None` after a crash.
    swim: Option<Box<Swim>>,
    /// ID of the member: [`id_of_slot`] its slot, unless the host is a clone of another host.
    id: NodeId,
    /// Address at which the member is reached.
    address: SocketAddr,
    /// Boot number of the latest process, counted from 1.
    boot_number: u32,
    /// Seconds by which the wall clock of the member is behind when it starts.
    clock_lag_seconds: u32,
    /// Metadata with which the member starts.
    metadata: Vec<u8>,
    /// Addresses that its name server returns for each name.
    dns_records: SortedMap<PeerName, Vec<SocketAddr>>,
    /// Highest epoch of its crashed processes. Before the first crash, it is the lowest possible epoch.
    highest_earlier_epoch: Epoch,
    /// End of the pause; `None` if the member was never paused, or has resumed.
    paused_until: Option<Instant>,
    /// Events that have arrived during a pause.
    waiting_events: VecDeque<MemberEvent>,
    /// Maximum number of waiting events that the member handles at once after a pause.
    events_per_resume_max: usize,
    /// Requests of other members that this one has not answered yet, by their local IDs.
    unanswered_requests: SortedMap<CallId, RequestOrigin>,
    /// Local ID of the next incoming request.
    next_call_id: u64,
}

/// Where the answer to a request goes.
struct RequestOrigin {
    /// Slot of the requesting member.
    requester: usize,
    /// ID that the requester has given to the request.
    call: CallId,
}

/// A one-way network path between two slots.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct NetworkPath {
    from: usize,
    to: usize,
}

/// What a membership table says about one member.
///
/// A greater claim supersedes a lesser one: it has a later epoch, or a stronger state in the same epoch (SWIM §4.2).
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Claim {
    pub(super) epoch: Epoch,
    pub(super) state: State,
}

/// Event that a member reported to its application.
#[derive(Clone, Copy, Debug)]
pub struct ReportedEvent {
    /// Time of the event.
    pub at: Instant,
    /// Slot of the member that reported the event.
    pub member: usize,
    /// The event.
    pub event: Event,
}

/// The simulated members and the network between them.
pub struct World {
    setting: Setting,
    now: Instant,
    hosts: Vec<Host>,
    /// Element `i` is the slot that now has the address `address_of(i)`. That is `i`, unless members swapped addresses.
    address_owners: Vec<usize>,
    /// Slots of the hosts that are clones of another host, and so have its member ID.
    clone_slots: Vec<usize>,
    /// Future events, each with the slot of its member.
    queue: Queue<(usize, MemberEvent)>,
    timers: Timers,
    /// Decides latency, loss, corruption, and the order of work after a pause.
    network_rng: Stream,
    /// Parent of the seeds of the members.
    seed: Seed,
    /// Side of each member in a partition. Only members on the same side reach each other.
    sides: Vec<u8>,
    /// Paths that lose everything.
    cut_paths: BTreeSet<NetworkPath>,
    /// Datagrams per million that a member loses on receipt, in addition to the loss of the network, by its slot.
    pub ingress_loss_ppm: BTreeMap<usize, u64>,
    /// Datagrams per million in which the sender corrupts one bit.
    pub corruption_ppm: u64,
    has_corrupted_datagram: bool,
    /// The events that members have reported and that `event_filter` has selected.
    pub reported_events: Vec<ReportedEvent>,
    /// Selects the reported events to keep; none by default. After a partition, ten thousand members report fifty
    /// million events.
    pub event_filter: fn(&Event) -> bool,
    /// Time at which a member was first pinged while it was down, by its slot.
    pub first_ping_while_down: BTreeMap<usize, Instant>,
    /// Whether all invariants and transitions are checked after each step.
    pub checks_each_step: bool,
    /// What each table said at its last check, by the slot of the table's owner and the ID of the listed member.
    last_claims: SortedMap<(usize, NodeId), Claim>,
    /// Number of queued events and timers that have been handled.
    pub handled_event_count: u64,
    /// Number of datagrams sent.
    pub datagram_count: u64,
    /// Hash of the datagrams and the reported events so far.
    trace_hash: u64,
}

/// Checks for a report that a member is dead.
#[must_use]
pub fn is_death(event: &Event) -> bool {
    matches!(event, Event::Dead(_))
}

/// Returns the ID of the member in a slot.
#[must_use]
pub fn id_of_slot(slot: usize) -> NodeId {
    NodeId::new(to_u64(slot) + 1).expect("one more than an index")
}

/// Returns the slot of a member.
#[must_use]
pub fn slot_of(id: NodeId) -> usize {
    to_usize(id.value() - 1)
}

/// Returns the original address of a slot: 10.0.0.0 plus the slot. The member may have swapped it with another one.
#[must_use]
pub fn address_of(slot: usize) -> SocketAddr {
    let [_, high, middle, low] = u32::try_from(slot).expect("a slot").to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, high, middle, low), PORT))
}

/// Returns the slot whose original address this is. It inverts [`address_of`].
fn original_slot_at(address: SocketAddr) -> Option<usize> {
    match address {
        SocketAddr::V4(v4) => {
            let [_, high, middle, low] = v4.ip().octets();
            usize::try_from(u32::from_be_bytes([0, high, middle, low])).ok()
        }
        SocketAddr::V6(_) => None,
    }
}

fn peer_name_of(slot: usize) -> PeerName {
    address_of(slot).to_string().parse().expect("an address is a name")
}

impl World {
    /// Creates and starts the members.
    #[must_use]
    pub fn new(setting: Setting) -> World {
        let seed = Seed::new(setting.seed);
        let mut world = World {
            now: Instant::ORIGIN,
            hosts: Vec::new(),
            address_owners: Vec::new(),
            clone_slots: Vec::new(),
            queue: Queue::default(),
            timers: Timers::default(),
            network_rng: seed.stream("swim network", 0),
            seed,
            sides: Vec::new(),
            cut_paths: BTreeSet::new(),
            ingress_loss_ppm: BTreeMap::new(),
            corruption_ppm: 0,
            has_corrupted_datagram: false,
            reported_events: Vec::new(),
            event_filter: |_| false,
            first_ping_while_down: BTreeMap::new(),
            checks_each_step: false,
            last_claims: SortedMap::new(),
            handled_event_count: 0,
            datagram_count: 0,
            trace_hash: 0,
            setting,
        };
        for _ in 0..world.setting.member_count {
            let slot = world.add_host();
            world.start(slot);
        }
        if world.setting.starts_converged {
            world.introduce_all();
        }
        world
    }

    fn add_host(&mut self) -> usize {
        let slot = self.hosts.len();
        self.hosts.push(Host {
            swim: None,
            id: id_of_slot(slot),
            address: address_of(slot),
            boot_number: 0,
            clock_lag_seconds: 0,
            metadata: Vec::new(),
            dns_records: SortedMap::new(),
            highest_earlier_epoch: Epoch::default(),
            paused_until: None,
            waiting_events: VecDeque::new(),
            events_per_resume_max: UNTHROTTLED,
            unanswered_requests: SortedMap::new(),
            next_call_id: 0,
        });
        self.address_owners.push(slot);
        self.sides.push(MAIN_SIDE);
        slot
    }

    /// Puts all other members into the table of each member, without any message.
    fn introduce_all(&mut self) {
        let member_records: Vec<_> = self.running().map(|(_, swim)| *swim.record()).collect();
        for slot in 0..self.hosts.len() {
            if let Some(swim) = &mut self.hosts[slot].swim {
                for record in member_records.iter().filter(|record| record.id != id_of_slot(slot)) {
                    swim.introduce(record);
                }
            }
            self.finish_step(slot);
        }
    }

    /// Starts the member of a slot, or restarts it.
    fn start(&mut self, slot: usize) {
        let host = &mut self.hosts[slot];
        host.boot_number += 1;
        // The very first process needs no seed members, and neither do members that know each other from the start.
        let is_first_process = slot == 0 && host.boot_number == 1;
        let needs_no_seeds =
            if self.setting.starts_converged { self.now == Instant::ORIGIN } else { is_first_process };
        let cluster = "swim".parse().expect("a name");
        let mut config = Config::new(host.id, cluster, host.address, host.boot_number);
        config.timing = self.setting.timing;
        config.caution = self.setting.caution;
        config.zone = u16::try_from(slot % self.setting.zone_count).expect("a few zones");
        config.metadata.clone_from(&host.metadata);
        config.seeds = if !self.setting.seeds.is_empty() {
            self.setting.seeds.clone()
        } else if needs_no_seeds {
            Vec::new()
        } else {
            (0..SEED_MEMBER_COUNT.min(self.setting.member_count)).map(peer_name_of).collect()
        };
        let elapsed_seconds = u32::try_from(self.now.as_nanos() / 1_000_000_000).expect("a short run");
        const BOOT_NUMBER_BITS: u32 = 16;
        let unique_process_number = (to_u64(slot) << BOOT_NUMBER_BITS) | u64::from(host.boot_number);
        let start = Start {
            wall: WallSeconds(WALL_START_SECONDS + elapsed_seconds - host.clock_lag_seconds),
            // The member has persisted no epoch.
            remembered: None,
            seed: self.seed.child("member", unique_process_number),
        };
        let swim = Swim::start(config, start, self.now).expect("a sound configuration");
        host.swim = Some(Box::new(swim));
        host.paused_until = None;
        // Events that arrived while the member was down were for its earlier process.
        host.waiting_events.clear();
        self.last_claims.retain(|(table_owner, _), _| *table_owner != slot);
        self.finish_step(slot);
    }

    /// Returns whether any datagram was corrupted.
    #[must_use]
    pub fn has_corrupted_datagram(&self) -> bool {
        self.has_corrupted_datagram
    }

    /// Returns the number of slots, including those of crashed members.
    #[must_use]
    pub fn slot_count(&self) -> usize {
        self.hosts.len()
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Returns the running members with their slots.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Swim)> {
        self.hosts.iter().enumerate().filter_map(|(slot, host)| host.swim.as_deref().map(|swim| (slot, swim)))
    }

    /// Returns a member, if it runs.
    #[must_use]
    pub fn swim(&self, slot: usize) -> Option<&Swim> {
        self.hosts.get(slot)?.swim.as_deref()
    }

    /// Returns those of `reported_events` that declare a member in one of these slots dead.
    pub fn death_reports_about(
        &self,
        slots: impl RangeBounds<usize>,
    ) -> impl Iterator<Item = &ReportedEvent> {
        self.reported_events
            .iter()
            .filter(move |report| matches!(report.event, Event::Dead(id) if slots.contains(&slot_of(id))))
    }

    /// Returns a hash of the datagrams and the reported events so far.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.trace_hash
    }

    /// Starts a new member that knows only the seed members, and returns its slot.
    pub fn join(&mut self) -> usize {
        let slot = self.add_host();
        self.start(slot);
        slot
    }

    /// Crashes a member.
    pub fn crash(&mut self, slot: usize) {
        let unanswered_requests = core::mem::take(&mut self.hosts[slot].unanswered_requests);
        for origin in unanswered_requests.into_values() {
            self.fail_request(origin.requester, origin.call);
        }
        let host = &mut self.hosts[slot];
        if let Some(swim) = host.swim.take() {
            host.highest_earlier_epoch = host.highest_earlier_epoch.max(swim.record().epoch);
        }
        host.waiting_events.clear();
        self.timers.clear(slot);
    }

    /// Restarts a crashed member, without any memory.
    pub fn restart(&mut self, slot: usize) {
        self.start(slot);
    }

    /// Passes an input to a member.
    pub fn send_input(&mut self, slot: usize, input: Input) {
        self.schedule(self.now, slot, MemberEvent::Input(Box::new(input)));
    }

    /// Pauses a member for a while.
    pub fn pause(&mut self, slot: usize, duration: Duration) {
        self.pause_and_throttle(slot, duration, UNTHROTTLED);
    }

    /// Pauses a member for a while. After the pause it handles its timers and the given number of waiting events. It
    /// handles the rest only if it is not paused again at once.
    pub fn pause_and_throttle(&mut self, slot: usize, duration: Duration, events_per_resume_max: usize) {
        let until = self.now + duration;
        self.hosts[slot].paused_until = Some(until);
        self.hosts[slot].events_per_resume_max = events_per_resume_max;
        self.schedule(until, slot, MemberEvent::Resume);
    }

    /// Puts a member on one side of a partition.
    pub fn set_side(&mut self, slot: usize, side: u8) {
        self.sides[slot] = side;
    }

    /// Partitions the network between the first `member_count` members and the rest.
    pub fn split(&mut self, member_count: usize) {
        self.sides[..member_count].fill(SPLIT_SIDE);
    }

    /// Puts all members on the same side again.
    pub fn heal_partition(&mut self) {
        self.sides.fill(MAIN_SIDE);
    }

    /// Cuts the path from one member to another, in this direction only.
    pub fn cut_path(&mut self, from: usize, to: usize) {
        self.cut_paths.insert(NetworkPath { from, to });
    }

    /// Sets the number of datagrams per million that are lost.
    pub fn set_loss_ppm(&mut self, loss_ppm: u64) {
        self.setting.loss_ppm = loss_ppm;
    }

    /// Handles the timers and the queued events up to and including the time `end`.
    pub fn run_until(&mut self, end: Instant) {
        loop {
            let next_event_ns = self.queue.next_at();
            // A timer fires before an event with the same time.
            if let Some(Timer { due_ns, slot }) = self.timers.earliest()
                && next_event_ns.is_none_or(|event_ns| due_ns <= event_ns)
            {
                if due_ns > end.as_nanos() {
                    break;
                }
                self.advance_to_event(due_ns);
                self.fire_timer(slot);
            } else if let Some(event_ns) = next_event_ns
                && event_ns <= end.as_nanos()
            {
                self.advance_to_event(event_ns);
                let (_, (slot, member_event)) = self.queue.pop().expect("the queue has a next event");
                self.dispatch(slot, member_event);
            } else {
                break;
            }
        }
        self.now = end;
    }

    /// Advances the clock to the time of an event or a timer, and counts it.
    fn advance_to_event(&mut self, at_ns: u64) {
        self.now = Instant::from_nanos(at_ns);
        self.handled_event_count += 1;
    }

    /// Runs for some time.
    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(self.now + duration);
    }

    /// Runs until `is_done` returns true, and calls it after each `check_interval`. Returns how long that took, or
    /// `None` after `timeout`.
    pub fn run_until_done(
        &mut self,
        check_interval: Duration,
        timeout: Duration,
        mut is_done: impl FnMut(&World) -> bool,
    ) -> Option<Duration> {
        let started_at = self.now;
        loop {
            if is_done(self) {
                return Some(self.now.saturating_since(started_at));
            }
            if self.now.saturating_since(started_at) >= timeout {
                return None;
            }
            self.run_for(check_interval);
        }
    }

    fn schedule(&mut self, at: Instant, slot: usize, member_event: MemberEvent) {
        self.queue.push(at.as_nanos(), (slot, member_event));
    }

    /// Handles the due timer of a member. A paused member does not notice it.
    fn fire_timer(&mut self, slot: usize) {
        let host = &mut self.hosts[slot];
        if host.paused_until.is_some_and(|until| self.now < until) {
            self.timers.clear(slot);
            return;
        }
        let has_pause_just_ended = host.paused_until.is_some();
        if has_pause_just_ended {
            self.resume(slot);
        }
        if let Some(swim) = &mut self.hosts[slot].swim {
            swim.handle_timeout(self.now);
            // A deadline that is still due would fire forever.
            assert!(swim.deadline().is_none_or(|at| at > self.now), "member {slot} spins");
        }
        self.finish_step(slot);
    }

    /// Delivers an event, or lets it wait if the member is paused or earlier events are still waiting.
    fn dispatch(&mut self, slot: usize, member_event: MemberEvent) {
        let host = &mut self.hosts[slot];
        if let Some(until) = host.paused_until {
            if self.now < until {
                if host.waiting_events.len() < WAITING_EVENTS_MAX {
                    host.waiting_events.push_back(member_event);
                }
                return;
            }
            self.resume(slot);
        } else if matches!(member_event, MemberEvent::Resume) {
            // A throttled member continues with its next waiting events.
            self.resume(slot);
        } else if !host.waiting_events.is_empty() {
            host.waiting_events.push_back(member_event);
            return;
        }
        self.deliver(slot, member_event);
        self.finish_step(slot);
    }

    /// Ends the pause of a member, which then handles its timers and up to `events_per_resume_max` waiting events.
    fn resume(&mut self, slot: usize) {
        self.hosts[slot].paused_until = None;
        let handles_timers_first = self.network_rng.chance(1, 2);
        if handles_timers_first && let Some(swim) = &mut self.hosts[slot].swim {
            swim.handle_timeout(self.now);
            self.finish_step(slot);
        }
        for _ in 0..self.hosts[slot].events_per_resume_max {
            let Some(member_event) = self.hosts[slot].waiting_events.pop_front() else { break };
            self.deliver(slot, member_event);
        }
        if !self.hosts[slot].waiting_events.is_empty() {
            self.schedule(self.now + RESUME_INTERVAL, slot, MemberEvent::Resume);
        }
        // This handles the timers if they did not come first, and any that the events have made due.
        if let Some(swim) = &mut self.hosts[slot].swim {
            swim.handle_timeout(self.now);
        }
    }

    /// Passes an event to the member. If the member is down, a request fails, and any other event is lost.
    fn deliver(&mut self, slot: usize, member_event: MemberEvent) {
        let now = self.now;
        let host = &mut self.hosts[slot];
        let Some(swim) = &mut host.swim else {
            if let MemberEvent::Request { origin, .. } = member_event {
                self.fail_request(origin.requester, origin.call);
            }
            return;
        };
        match member_event {
            MemberEvent::Input(input) => swim.handle(now, *input),
            MemberEvent::Datagram { from, source_address, bytes } => {
                swim.handle(now, Input::Datagram { from, via: source_address, bytes });
            }
            MemberEvent::Request { origin, from, question } => {
                // The member gets an ID of its own for the request, because the IDs of different requesters collide.
                let local_call = CallId(host.next_call_id);
                host.next_call_id += 1;
                host.unanswered_requests.insert(local_call, origin);
                swim.handle(now, Input::Asked { call: local_call, from, question: *question });
            }
            MemberEvent::Resume => {}
        }
    }

    /// Handles the outputs of a member, and sets its timer.
    fn finish_step(&mut self, slot: usize) {
        while let Some(output) = self.hosts[slot].swim.as_mut().and_then(|swim| swim.poll()) {
            self.handle_output(slot, output);
        }
        let Some(swim) = &self.hosts[slot].swim else { return };
        // A deadline in the past fires now.
        let deadline_ns = swim.deadline().map(|at| at.max(self.now).as_nanos());
        if deadline_ns != self.timers.due_ns_of(slot) {
            match deadline_ns {
                Some(due_ns) => self.timers.set(slot, due_ns),
                None => self.timers.clear(slot),
            }
        }
        if self.checks_each_step {
            self.check_member(slot);
        }
    }

    fn handle_output(&mut self, slot: usize, output: Output) {
        match output {
            Output::Datagram { to, bytes } => self.send_datagram(slot, to, bytes),
            // A request on a stream. `call` is its ID, and `question` its content.
            Output::Ask { call, to, question } => {
                let from = self.hosts[slot].id;
                match self.reachable_slot(slot, to) {
                    Some(recipient) if self.hosts[recipient].id == from => {
                        self.answer_request_to_own_id(slot, call, to)
                    }
                    Some(recipient) => {
                        let at = self.now + self.random_stream_latency();
                        let origin = RequestOrigin { requester: slot, call };
                        self.schedule(
                            at,
                            recipient,
                            MemberEvent::Request { origin, from, question: Box::new(question) },
                        );
                    }
                    None => self.fail_request(slot, call),
                }
            }
            Output::Answer { call: local_call, answer } => {
                let Some(origin) = self.hosts[slot].unanswered_requests.remove(&local_call) else { return };
                let RequestOrigin { requester, call } = origin;
                let input = Input::Answered { call, from: self.hosts[slot].id, answer };
                if self.sides[slot] == self.sides[requester] {
                    let at = self.now + self.random_stream_latency();
                    self.schedule(at, requester, MemberEvent::Input(Box::new(input)));
                } else {
                    self.fail_request(requester, call);
                }
            }
            Output::Resolve(name) => {
                let dns_record = self.hosts[slot].dns_records.get(&name).cloned();
                // A name without a record resolves only if it is an address.
                let addresses = dns_record.unwrap_or_else(|| match name.as_str().parse() {
                    Ok(address) => vec![address],
                    Err(_) => Vec::new(),
                });
                let at = self.now + self.random_latency();
                let input = Box::new(Input::Resolved { name, addresses });
                self.schedule(at, slot, MemberEvent::Input(input));
            }
            Output::Event(event) => {
                // The low byte distinguishes a reported event from a datagram.
                const REPORTED_EVENT_TAG: u64 = 0xee;
                self.mix_into_trace((to_u64(slot) << 8) ^ REPORTED_EVENT_TAG);
                if VERBOSE.get() {
                    println!("{:>14} node {}: {event:?}", self.now.as_nanos(), id_of_slot(slot));
                }
                if (self.event_filter)(&event) {
                    self.reported_events.push(ReportedEvent { at: self.now, member: slot, event });
                }
            }
        }
    }

    /// Tells a requester, one protocol period from now, that its request has failed.
    fn fail_request(&mut self, requester: usize, call: CallId) {
        let at = self.now + self.setting.timing.period;
        self.schedule(at, requester, MemberEvent::Input(Box::new(Input::Unanswered { call })));
    }

    /// Returns the slot that is reached at an address, if there is a path.
    fn reachable_slot(&self, from: usize, to: Target) -> Option<usize> {
        let original_slot = original_slot_at(to.address)?;
        let recipient = *self.address_owners.get(original_slot)?;
        let is_reachable = self.sides[from] == self.sides[recipient]
            && !self.cut_paths.contains(&NetworkPath { from, to: recipient });
        is_reachable.then_some(recipient)
    }

    fn send_datagram(&mut self, slot: usize, to: Target, mut bytes: Vec<u8>) {
        self.datagram_count += 1;
        // The shift keeps the slot apart from the length.
        self.mix_into_trace(self.now.as_nanos() ^ (to_u64(slot) << 40) ^ to_u64(bytes.len()));
        let recipient = self.reachable_slot(slot, to);
        let is_lost = self.setting.loss_ppm > 0 && self.network_rng.chance(self.setting.loss_ppm, 1_000_000);
        let latency = self.random_latency();
        let fits_mtu = bytes.len() <= self.setting.datagram_bytes_max;
        let from = self.hosts[slot].id;
        let Some(recipient) = recipient else { return };
        // Members reject a connection with their own certificate.
        let is_refused = self.hosts[recipient].id == from;
        if is_lost || !fits_mtu || is_refused {
            return;
        }
        if let Some(loss_ppm) = self.ingress_loss_ppm.get(&recipient)
            && self.network_rng.chance(*loss_ppm, 1_000_000)
        {
            return;
        }
        if self.hosts[recipient].swim.is_none() {
            if Kind::of_datagram(&bytes) == Some(Kind::Ping) {
                self.first_ping_while_down.entry(recipient).or_insert(self.now);
            }
            return;
        }
        if self.corruption_ppm > 0 && self.network_rng.chance(self.corruption_ppm, 1_000_000) {
            // One bit flips. `from` stays correct, because the transport takes it from the sender's certificate.
            let position = below(&mut self.network_rng, bytes.len());
            if let Some(byte) = bytes.get_mut(position) {
                *byte ^= 1 << self.network_rng.below(8);
                self.has_corrupted_datagram = true;
            }
        }
        let source_address = self.hosts[slot].address;
        self.schedule(self.now + latency, recipient, MemberEvent::Datagram { from, source_address, bytes });
    }

    /// Draws the latency of one datagram.
    fn random_latency(&mut self) -> Duration {
        let latency = &self.setting.latency;
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).expect("a short time");
        Duration::from_nanos(self.network_rng.between(nanos(latency.start), nanos(latency.end)))
    }

    /// Draws the latency of a request or an answer on a stream.
    fn random_stream_latency(&mut self) -> Duration {
        self.random_latency() * 2
    }

    /// Adds a value to the trace with Fibonacci hashing.
    fn mix_into_trace(&mut self, value: u64) {
        self.trace_hash = (self.trace_hash ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
}

// The name in earlier releases.
#[doc(hidden)]
pub type Told = ReportedEvent;
