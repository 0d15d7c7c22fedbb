//! The pure world, which drives the sans-IO protocols from an event queue, without async, threads or sockets.
//!
//! It runs much faster than real time, and its network is harsher than a real one: individual messages between nodes
//! are lost, duplicated and reordered. QUIC would hide most of this, but the [`Node`] must tolerate it.
//!
//! ```text
//!            ┌────────────── Queue: (time, event) ──────────────┐
//!            │                                                  │
//!   Message ─┤► network: network faults ─► fate                 │
//!   Datagram ┤► gossip:  same faults, own random draws          │
//!   Timer ───┤► nodes:   skewed clock ─► Node ─► outputs ───────┤► more events
//!   WriteDone┤► disk:    batches, or a faulty real store        │
//!   Answer ──┤► clients: the client machine, the history        │
//!   Records ─┤► records: producers and consumers on nodes       │
//!   Switch ──┤► play:    the plan of faults                     │
//!            └──────────────────────────────────────────────────┘
//!                  every input and output ─► checkers, trace, coverage marks
//! ```
//!
//! Each event happens to one node or client. Time jumps from event to event, so an idle cluster costs only its
//! heartbeats. A step that needs much work keeps its node busy for as long as the work would take (see `work`).
//!
//! [`Node`]: rivven_cluster::node::Node

mod addresses;
mod admin;
mod clients;
mod event;
mod forge;
mod gossip;
mod host;
mod judge;
mod network;
mod nodes;
mod operations;
mod operator;
mod phases;
mod play;
mod process;
mod records;
mod versions;
mod work;
mod worker;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::flight::{Ring, Tape};
use rivven_cluster::id::RequestId;
use rivven_cluster::node::Input;
use rivven_cluster::rng::Seed;

use self::clients::Client;
use self::event::Event;
use self::host::Host;
use self::process::Process;
use self::records::Asked;
use super::names::Names;
use super::{Options, Report};
use crate::checkers::{Checkers, Rule};
use crate::faults::{Effects, Fault, NetworkFaults, lost_nodes};
use crate::observe::coverage::{Coverage, Mark};
use crate::observe::trace::Trace;
use crate::releases::Release;
use crate::runtime::arrivals::Arrivals;
use crate::runtime::choice::Choices;
use crate::runtime::event_queue::Queue;
use crate::scenario::Scenario;
use crate::storage::offline::Copy;
use crate::workload::app::Application;
use crate::workload::history::History;
use crate::workload::records::Workload;
use crate::workload::upgrades::Upgrades;

/// Interval between the checks whether the run is over, in nanoseconds.
const CHECK_INTERVAL: u64 = 100 * MILLISECOND;
/// One second in nanoseconds.
const SECOND: u64 = 1000 * MILLISECOND;
/// One millisecond in nanoseconds.
const MILLISECOND: u64 = 1_000_000;
/// One microsecond in nanoseconds.
const MICROSECOND: u64 = 1000;
/// One run in this many also searches for a linearization of each register.
const SAMPLE: u64 = 8;

/// Returns the key of the random stream for the pauses of a client. The key of a node is its number.
fn client_key(client: u64) -> u64 {
    10_000 + client
}

/// Returns the key of the random stream for the pauses of the link from one node to another.
fn link_key(node: u64, peer: u64) -> u64 {
    if node.max(peer) < 10 { 100 + node * 10 + peer } else { 100_000 + node * 100 + peer }
}

/// A cluster with its clients and faults, at one point of simulated time.
pub struct World<A: Application> {
    scenario: Scenario,
    /// Release that the nodes run before their upgrade. `None` is the present one with a lower feature level.
    release: Option<Release>,
    app: A,
    /// Releases of the application's program on each node.
    upgrades: Upgrades,
    seed: Seed,
    /// Simulated time since the start, in nanoseconds.
    now: u64,
    queue: Queue<Event>,
    network_faults: NetworkFaults,
    /// Faults of the gossip network: the same plan as `network_faults`, with its own random draws.
    gossip_faults: NetworkFaults,
    choices: Choices,
    hosts: Vec<Host<A::Machine>>,
    clients: Vec<Client<A::Memory>>,
    arrivals: Arrivals,
    checkers: Checkers,
    history: History,
    trace: Trace,
    effects: Effects,
    marks: Coverage,
    /// Membership changes that an operator has requested, by the index of the fault in the plan.
    asked: BTreeSet<usize>,
    /// Host names that are valid at this time.
    names: Names,
    /// The host that is a clone, and the node that it was copied from.
    twin: Option<(u64, u64)>,
    /// Backups, by the index of the restore in the plan of faults.
    backups: BTreeMap<usize, Copy>,
    /// State of the producers and consumers. Their requests in progress are in `asked_records`.
    records: Workload,
    asked_records: BTreeMap<RequestId, Asked>,
    events: u64,
    elections: u64,
    restarts: u64,
    /// Number of commands of the backlog that were proposed.
    flooded: u64,
    /// Whether the checkers, the trace and the coverage marks are on.
    is_watched: bool,
    is_over: bool,
    undecided: bool,
}

impl<A: Application> World<A> {
    /// Creates a world at the start of a scenario.
    pub fn new(scenario: Scenario, app: A, options: Options) -> World<A> {
        let seed = scenario.root();
        let shape = &scenario.shape;
        let (low, high) = shape.message_micros;
        let network_faults = NetworkFaults::new(seed.child("weather", 0), shape.nodes, low..high);
        let gossip_faults = NetworkFaults::new(seed.child("gossip weather", 0), shape.nodes, low..high);
        let hosts = (1..=shape.nodes + 1).map(|_| Host::new(shape.store)).collect();
        let mut ignored = options.ignored;
        if shape.is_crowded() {
            // Checking thousands of replicas after each step would take hours.
            ignored.insert(Rule::Records);
        }
        let mut checkers = Checkers::new(shape.founders(), ignored);
        for window in &scenario.faults {
            if let Fault::Forgery { node } = window.fault {
                checkers.expect_forgeries_of(node);
            }
        }
        let network_faults = network_faults.without_copies_for_clients();
        let upgrades = Upgrades::draw(seed.child("upgrades", 0), shape, app.releases());
        let mut world = World {
            clients: Vec::new(),
            app,
            upgrades,
            seed,
            now: 0,
            queue: Queue::default(),
            network_faults,
            gossip_faults,
            choices: Choices::new(seed.child("choices", 0)),
            hosts,
            arrivals: Arrivals::default(),
            checkers,
            history: History::default(),
            trace: Trace::new(options.trace, options.picture).off_if(options.is_untraced),
            effects: Effects::default(),
            marks: Coverage::default(),
            asked: BTreeSet::new(),
            names: Names::default(),
            twin: None,
            backups: BTreeMap::new(),
            records: Workload::new(seed.child("records", 0)),
            asked_records: BTreeMap::new(),
            events: 0,
            elections: 0,
            restarts: 0,
            flooded: 0,
            is_watched: true,
            is_over: false,
            undecided: false,
            release: options.release,
            scenario,
        };
        world.set_the_stage();
        world
    }

    /// Switches the checkers, the trace and the coverage marks off, to measure the speed of the world without them.
    #[must_use]
    pub fn unwatched(mut self) -> World<A> {
        self.is_watched = false;
        self.trace = Trace::off();
        self
    }

    /// Returns an equal world that continues independently. Returns `None` if the disks use a production store, which
    /// cannot be copied while it is open, or if a node has just halted.
    #[must_use]
    pub fn fork(&self) -> Option<World<A>> {
        let hosts: Option<Vec<_>> =
            self.hosts.iter().map(|host| host.fork(&self.app, self.is_watched)).collect();
        Some(World {
            hosts: hosts?,
            release: self.release.clone(),
            scenario: self.scenario.clone(),
            app: self.app.clone(),
            upgrades: self.upgrades.clone(),
            seed: self.seed,
            now: self.now,
            queue: self.queue.clone(),
            network_faults: self.network_faults.clone(),
            gossip_faults: self.gossip_faults.clone(),
            choices: self.choices.clone(),
            clients: self.clients.clone(),
            arrivals: self.arrivals.clone(),
            checkers: self.checkers.clone(),
            history: self.history.clone(),
            trace: self.trace.fork(),
            effects: self.effects.clone(),
            marks: self.marks.clone(),
            asked: self.asked.clone(),
            names: self.names,
            twin: self.twin,
            backups: self.backups.clone(),
            records: self.records.clone(),
            asked_records: self.asked_records.clone(),
            events: self.events,
            elections: self.elections,
            restarts: self.restarts,
            flooded: self.flooded,
            is_watched: self.is_watched,
            is_over: self.is_over,
            undecided: self.undecided,
        })
    }

    /// Replaces every running node by a copy that is decoded from its encoded image. The copy must behave the same,
    /// down to each record of the trace. Returns the total length of the images in bytes.
    pub fn write_nodes_down(&mut self) -> usize {
        let processes = self.hosts.iter_mut().filter_map(|host| host.process.as_mut());
        processes.map(|process| process.write_down(&self.app, self.is_watched)).sum()
    }

    /// Returns what was recorded of each running node since the last call. Starts to record the other nodes in a
    /// `new` ring.
    pub fn take_tapes(&mut self, new: impl Fn() -> Ring) -> Vec<Tape> {
        let processes = self.hosts.iter_mut().filter_map(|host| host.process.as_mut());
        processes.filter_map(|process| process.take_tape(&new)).collect()
    }

    /// Runs the world to the end of the scenario, or to the first violation.
    #[must_use]
    pub fn run(mut self) -> Report {
        while self.step() {}
        self.report()
    }

    /// Handles all events before `at`. Returns whether more events follow.
    pub fn play_until(&mut self, at: Duration) -> bool {
        let at = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
        while self.queue.next_at().is_some_and(|next| next < at) {
            if !self.step() {
                return false;
            }
        }
        !self.is_over && self.checkers.violation().is_none()
    }

    /// Replaces the seed of all later random draws: delays, losses, the calls of clients, the latency of disks, and
    /// the seeds of processes that start later. The plan of faults stays the same, and so does the random state of
    /// running processes.
    pub fn redraw(&mut self, seed: Seed) {
        self.seed = seed;
        self.network_faults.redraw(seed.child("weather", 0));
        self.gossip_faults.redraw(seed.child("gossip weather", 0));
        self.choices = Choices::new(seed.child("choices", 0));
        self.redraw_clients();
    }

    /// Handles the next event. Returns `false` if the run is over.
    pub fn step(&mut self) -> bool {
        if self.is_over || self.checkers.violation().is_some() {
            return false;
        }
        let Some((at, event)) = self.queue.pop() else { return false };
        debug_assert!(at >= self.now, "time goes forward");
        self.now = at;
        self.events += 1;
        self.dispatch(event);
        true
    }

    /// Returns the simulated time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    /// Returns the report of the run so far.
    #[must_use]
    pub fn report(self) -> Report {
        Report {
            effects: self.effects,
            marks: self.marks,
            history: self.history,
            simulated: Duration::from_nanos(self.now),
            events: self.events,
            elections: self.elections,
            restarts: self.restarts,
            records: self.trace.records(),
            hash: self.trace.hash(),
            undecided: self.undecided,
            forgiven: self.checkers.has_forgiven(),
            violation: self.checkers.violation().cloned(),
        }
    }

    fn set_the_stage(&mut self) {
        // The last host is reserved for the clone of a node.
        self.host(self.scenario.shape.nodes + 1).is_out = true;
        for node in 1..=self.scenario.shape.nodes {
            let delay = self.pause(node, 0, 200);
            let arrives = self.scenario.shape.arrives(node) * MILLISECOND;
            self.queue.push(arrives + delay, Event::Start { node });
        }
        self.add_clients();
        if self.scenario.shape.beat_interval > 0 {
            self.queue.push(MILLISECOND, Event::Admin);
            self.queue.push(MILLISECOND, Event::Records);
        }
        if self.scenario.shape.backlog > 0 {
            self.queue.push(6000 * MILLISECOND, Event::Flood);
        }
        for (at, node) in self.scenario.shape.changes_version().into_iter().chain(self.upgrades.steps()) {
            self.queue.push(at * MILLISECOND, Event::Version { node });
        }
        self.plan_switches();
        self.queue.push(self.scenario.shape.work_until * MILLISECOND, Event::Check);
        if self.scenario.shape.ends_early {
            self.queue.push(self.scenario.shape.faults_until * MILLISECOND, Event::Phase);
        }
    }

    /// Handles an event. One for a paused or busy node waits, and one for a process that has ended is lost.
    fn dispatch(&mut self, event: Event) {
        if let Some((node, process)) = event.receiver() {
            let host = self.host(node);
            if process.is_some_and(|process| !host.runs(process)) {
                return;
            }
            if let Some(waiting) = &mut host.waiting {
                return waiting.push(event);
            }
        }
        match event {
            Event::Message { from, to, message } => self.message_arrives(from, to, message),
            Event::Dial { node, process, peer } => self.dial(node, process, peer),
            Event::LinkLost { node, process, peer } => self.link_is_lost(node, process, peer),
            Event::WriteDone { node, id, .. } => self.write_is_done(node, id),
            Event::SnapshotDone { node, input, .. } => self.snapshot_is_done(node, input),
            Event::Datagram { from, to, bytes } => self.datagram_arrives(from, to, bytes),
            Event::Asked { node, asker, question } => self.question_arrives(node, asker, question),
            Event::Gossip { node, input, .. } => self.deliver(node, Input::Gossip(input)),
            Event::Wall { node, process } => {
                self.tell_wall(node, process);
                self.drain(node);
            }
            Event::Timer { node, .. } => self.timer_fires(node),
            Event::Request { node, attempt, request } => self.request_arrives(node, attempt, request),
            Event::Answer { attempt, outcome } => self.answer_arrives(attempt, outcome),
            Event::ClientWakes { client } => self.client_wakes(client),
            Event::Start { node } => self.start(node),
            Event::Switch { place, begins } => self.switch(place, begins),
            Event::Copy { place } => self.copy_disk(place),
            Event::Cut { place } => self.cut_power(place),
            Event::Outage { node, process } => self.outage(node, process),
            Event::Forge { place } => self.forge(place),
            Event::Operate { place } => self.operate(place),
            Event::Operation { place } => self.go_on_with_operation(place),
            Event::Admin => self.look_after_partitions(),
            Event::Records => self.move_records(),
            Event::Version { node } => self.change_version(node),
            Event::Worked { node, process } => self.has_worked(node, process),
            Event::Flood => self.flood(),
            Event::Phase => self.end_phase(),
            Event::Check => self.check(),
        }
    }

    /// Ends the run when every client has its answer and every node that is not lost has caught up.
    fn check(&mut self) {
        if self.is_over {
            return;
        }
        if self.is_watched {
            for node in 1..=self.scenario.shape.nodes {
                self.host(node).has_news = true;
                self.judge(node, 0);
            }
        }
        let lost = self.lost();
        let run = (1..).zip(&self.hosts).all(|(node, host)| host.process.is_some() || lost.contains(&node));
        let are_idle = run && self.records.is_idle();
        let are_idle = are_idle && self.clients.iter().all(Client::is_idle);
        let is_late = self.now >= self.scenario.shape.ends * MILLISECOND;
        let converged =
            if self.is_watched { self.checkers.have_converged(&self.scenario.shape, &lost) } else { Ok(()) };
        let converged =
            converged.and(are_idle.then_some(()).ok_or("a client or a node still works".to_owned()));
        if converged.is_ok() {
            self.finish();
        } else if let (true, Err(what)) = (is_late, converged) {
            self.checkers.broken(Rule::Liveness, format!("not caught up in the end: {what}"));
            self.finish();
        } else {
            self.queue.push(self.now + CHECK_INTERVAL, Event::Check);
        }
    }

    /// Returns the nodes that never serve again under their ID: those that were removed or refused to start, and
    /// those whose disk was emptied or rolled back.
    fn lost(&self) -> BTreeSet<u64> {
        let affected = self.scenario.faults.iter().filter(|window| self.effects.had(window.id));
        let out = (1..).zip(&self.hosts).filter(|(_, host)| host.is_out).map(|(node, _)| node);
        let lost = lost_nodes(affected).into_iter().chain(out).chain(self.checkers.removed()).collect();
        self.checkers.with_stranded(&self.scenario.shape, lost)
    }

    fn finish(&mut self) {
        self.is_over = true;
        if !self.is_watched {
            return;
        }
        self.compare_states();
        let is_sampled = self.scenario.seed.is_multiple_of(SAMPLE);
        let (shape, history) = (&self.scenario.shape, &self.history);
        self.undecided = self.checkers.finish(&self.app, shape, history, is_sampled).is_err();
        for (mark, count) in self.checkers.coordination_marks() {
            self.marks.note_all(mark, count);
        }
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        self.marks.note_all(Mark::ReadByLease, processes.map(Process::reads_by_lease).sum());
    }

    /// Draws a pause between `least` and `most` milliseconds, and returns it in nanoseconds. `key` selects the random
    /// stream of the node, link or client that waits.
    fn pause(&mut self, key: u64, least: u64, most: u64) -> u64 {
        let stream = self.choices.stream(crate::runtime::choice::Draw::Pause, key);
        stream.between(least * MILLISECOND, most * MILLISECOND)
    }
}
