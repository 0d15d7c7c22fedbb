//! The pure world, which drives the sans-IO protocols from an event queue, without threads or sockets.
//!
//! It runs much faster than real time, and its network is harsher than a real one: individual messages between nodes
//! are lost, duplicated and reordered. QUIC would hide most of this, but the [`Node`] must tolerate it.
//!
//! ```text
//!            ┌────────────── Queue: (time, event) ──────────────┐
//!            │                                                  │
//!   Message ─┤► network:  bandwidth and queue ─► faults         │
//!   Datagram ┤► gossip:   same faults, own random draws         │
//!   Timer ───┤► nodes:    skewed clock ─► Node ─► outputs ──────┤► more events
//!   WriteDone┤► disks:    batches, or a faulty real store       │
//!   Outcome ─┤► clients:  the client machine, the history       │
//!   Programs ┤► programs: the async client, on a paused clock   │
//!   Toggle ──┤► faults:   the plan of faults                    │
//!            └──────────────────────────────────────────────────┘
//!                  every input and output ─► checkers, trace, coverage marks
//! ```
//!
//! Each event happens to one node or client. Time jumps from event to event, so an idle cluster costs only its
//! heartbeats. A step that needs much work keeps its node busy for as long as the work would take (see `work`).
//!
//! Throughout this module, `node: u64` is the number of the host on which a node runs. Its node ID can differ (see
//! `roster`). Times are nanoseconds since the start of the run, unless a name says otherwise.
//!
//! [`Node`]: rivven_cluster::node::Node

mod addresses;
mod armed_fault;
mod backups;
mod bootstrap;
mod checks;
mod claims;
mod client_state;
mod clients;
mod databases;
mod decay;
mod disks;
mod event;
mod faults;
mod flights;
mod forge;
mod gossip;
mod gray_failures;
mod host;
mod host_commands;
mod interface;
mod lifecycle;
mod links;
mod lost_nodes;
mod machines;
mod network;
mod nodes;
mod operations;
mod phases;
mod process;
mod program_runtime;
mod programs;
mod requests;
mod targeted_faults;
mod versions;
mod work;
mod worker;

use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::flight::{Ring, Tape};
use rivven_cluster::knobs::Knobs;
use rivven_cluster::primitives::{saturating_u64, to_usize};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;

use self::armed_fault::ArmedFault;
use self::client_state::Client;
use self::event::{CompletedUpkeep, Event, Path, Recipient};
use self::host::Host;
use self::links::Link;
use super::names::Names;
use super::phases::Phases;
use super::roster::{Roster, VersionChange};
use super::{Options, Report};
use crate::cluster::app::Application;
use crate::cluster::app::erased::ErasedApplication;
use crate::cluster::app::history::History;
use crate::cluster::checkers::{Checkers, Exemption};
use crate::cluster::observe::coverage::Coverage;
use crate::cluster::releases::Release;
use crate::cluster::scenario::Scenario;
use crate::cluster::storage::offline::OfflineBackup;
use crate::cluster::workload::actor::WorldHandle;
use crate::cluster::world::database::has_state_on_disk;
use crate::kit::faults::{Effects, NetworkFaults};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::arrivals::Arrivals;
use crate::kit::runtime::choice::{Choices, Draw};
use crate::kit::runtime::event_queue::Queue;
use crate::kit::trace::Trace;

/// Time at which the leader gets the first filler commands of a run with a backlog, in nanoseconds.
const BACKLOG_START: u64 = 6000 * MILLISECOND;

/// Range of the delay with which the first process of a node starts, in milliseconds.
const FIRST_START_DELAY_MILLIS: Range<u64> = 0..200;

/// Distance between the keys of the random streams of two consecutive fault IDs.
const FAULT_KEY_FACTOR: u64 = 10_000;
/// Key from which the random streams of clients are numbered.
const CLIENT_KEY_BASE: u64 = 10_000;

// Names of the child seeds for the faults of the two networks. Every run depends on them, so they never change.
const NETWORK_SEED_NAME: &str = "weather";
const GOSSIP_SEED_NAME: &str = "gossip weather";

/// Runs a scenario with an application, to its end or to the first violation.
///
/// It returns the same report as [`World::run`]. It erases the type of the application, so your crate need not compile the
/// generic code of the world again.
#[must_use]
pub fn run(scenario: Scenario, app: impl Application, options: Options) -> Report {
    run_erased(scenario, ErasedApplication::new(app), options)
}

/// Not generic and never inlined, so that the world is compiled in this crate.
#[inline(never)]
fn run_erased(scenario: Scenario, app: ErasedApplication<'_>, options: Options) -> Report {
    World::new(scenario, app, options).run()
}

/// Returns the index of a host or a client, which are numbered from 1.
fn index_of(number: u64) -> usize {
    to_usize(number - 1)
}

/// Returns the key of the random stream of a fault that is not tied to a path.
fn fault_stream_key(fault_id: u64) -> u64 {
    fault_id * FAULT_KEY_FACTOR
}

/// Returns the key of the random stream for the delays of a client. The key of a node is its number.
fn client_stream_key(client: u64) -> u64 {
    CLIENT_KEY_BASE + client
}

/// Returns the key of the random stream for the delays of the link from one node to another.
fn link_stream_key(node: u64, peer: u64) -> u64 {
    // The key consists of the decimal digits of both numbers, in a range that no node or client uses:
    // 123 for the link from 2 to 3, and 101_203 for the link from 12 to 3.
    let have_one_digit = node.max(peer) < 10;
    if have_one_digit { 100 + node * 10 + peer } else { 100_000 + node * 100 + peer }
}

/// A cluster with its clients and faults, at one point of simulated time.
///
/// Use it to step through a run. For a whole run, [`run`] compiles much faster.
pub struct World<A: Application> {
    scenario: Scenario,
    /// Release of the library that the nodes run before their upgrade. With `None`, they run this build at a lower
    /// feature level.
    old_release: Option<Release>,
    app: A,
    /// What is installed on each host.
    roster: Roster,
    /// Internal limits of the library, as this run sets them. They apply while the guard from [`Knobs::enter`] lives.
    knobs: Knobs,
    /// Progress of the phases after the faults, in which the cluster must recover.
    phases: Phases,
    seed: Seed,
    /// Simulated time since the start, in nanoseconds.
    now: u64,
    queue: Queue<Event>,
    network_faults: NetworkFaults,
    /// Faults of the gossip network: the same plan as `network_faults`, with its own random draws.
    gossip_faults: NetworkFaults,
    /// The random streams of the world, by purpose and key.
    choices: Choices,
    /// The hosts in the order of their numbers. The last one is a spare, for a clone or a node that joins.
    hosts: Vec<Host<A::Machine>>,
    /// The clients that send the calls of the application.
    clients: Vec<Client<A::Memory>>,
    /// The async tasks of the workload, such as producers and operators. `None` if there are none, or all have ended.
    programs: Option<program_runtime::RunningPrograms>,
    /// The state that the world shares with the programs.
    workload: WorldHandle,
    /// The open connections of clients, as `(client, host)`.
    client_connections: BTreeSet<(u64, u64)>,
    /// The link from each host to each other one, if bandwidth is limited.
    links: SortedMap<Path, Link>,
    /// Index in the plan of the gray failure that is in effect.
    gray_failure_index: Option<usize>,
    /// The targeted faults that have begun, and wait for a certain step of the nodes.
    armed_faults: Vec<ArmedFault>,
    /// Time of the last election, or 0 before the first.
    last_election_at: u64,
    /// Time at which an operator last requested a leadership transfer, or 0 before the first request.
    last_transfer_request_at: u64,
    /// Time at which an operator deposed the leader, by a transfer or a restart. `None` once a later leader has committed.
    leader_deposed_at: Option<u64>,
    /// Keeps the messages on each path in order, unless a fault lets one overtake.
    arrival_order: Arrivals,
    checkers: Checkers,
    /// The calls of the clients, with their outcomes.
    history: History,
    trace: Trace,
    /// How often each fault has had an effect.
    fault_effects: Effects,
    coverage: Coverage,
    /// Forced recoveries that have begun, by the index of the fault in the plan.
    forced_recoveries: BTreeSet<usize>,
    /// The simulated DNS.
    dns: Names,
    /// The host of which the spare host is a clone.
    cloned_host: Option<u64>,
    /// Backups, by the index in the plan of the fault that restores them.
    backups: SortedMap<usize, OfflineBackup>,
    event_count: u64,
    election_count: u64,
    restart_count: u64,
    /// Number of filler commands that were proposed.
    proposed_backlog_count: u64,
    is_run_over: bool,
    /// Whether the application keeps its state on disk.
    has_state_on_disk: bool,
    /// Whether the linearizability search reached its step limit without a result.
    is_linearizability_undecided: bool,
}

impl<A: Application> World<A> {
    /// Creates a world at the start of a scenario.
    pub fn new(mut scenario: Scenario, app: A, options: Options) -> World<A> {
        let has_state_on_disk = has_state_on_disk(&app);
        if has_state_on_disk {
            // A state machine that blocks on a disk must run off the node's task.
            scenario.shape.offloads = true;
        }
        let seed = scenario.root();
        // The shape is the size, timing and load of the cluster.
        let shape = &scenario.shape;
        let network_faults =
            shape.new_network_faults(seed.child(NETWORK_SEED_NAME, 0)).without_duplicates_for_clients();
        let gossip_faults = shape.new_network_faults(seed.child(GOSSIP_SEED_NAME, 0));
        let spare_host = shape.nodes + 1;
        let is_compaction_enabled = shape.tidies;
        let hosts = (1..=spare_host).map(|_| Host::new(shape.store, is_compaction_enabled)).collect();
        let mut checkers = Checkers::of(&scenario, &app, options.ignored);
        if options.release.is_some() {
            // Nodes of an earlier release run without disk faults.
            checkers.record_exemption(Exemption::SoundReleases);
        }
        let mut world = World {
            clients: Vec::new(),
            roster: Roster::new(&scenario, &app),
            knobs: shape.knobs(),
            phases: Phases::default(),
            programs: None,
            workload: WorldHandle::new(shape, &scenario.faults),
            client_connections: BTreeSet::new(),
            links: SortedMap::new(),
            gray_failure_index: None,
            armed_faults: Vec::new(),
            last_election_at: 0,
            last_transfer_request_at: 0,
            leader_deposed_at: None,
            app,
            seed,
            now: 0,
            queue: Queue::default(),
            network_faults,
            gossip_faults,
            choices: Choices::new(seed.child("choices", 0)),
            hosts,
            arrival_order: Arrivals::default(),
            checkers,
            history: History::default(),
            trace: Trace::new(options.trace, options.picture).disabled_if(options.is_untraced),
            fault_effects: Effects::default(),
            coverage: Coverage::default(),
            forced_recoveries: BTreeSet::new(),
            dns: Names::default(),
            cloned_host: None,
            backups: SortedMap::new(),
            event_count: 0,
            election_count: 0,
            restart_count: 0,
            proposed_backlog_count: 0,
            has_state_on_disk,
            is_run_over: false,
            is_linearizability_undecided: false,
            old_release: options.release,
            scenario,
        };
        world.write_founding_record();
        world.schedule_initial_events();
        world
    }

    /// Replaces every running node by a copy that is decoded from its encoded image. The copy must behave the same,
    /// down to each record of the trace. Returns the total length of the images in bytes.
    pub fn round_trip_nodes(&mut self) -> usize {
        let _knobs_guard = self.knobs.enter();
        let processes = self
            .hosts
            .iter_mut()
            .filter(|host| !host.has_wrong_binary)
            .filter_map(|host| host.process.as_mut());
        processes.filter_map(|process| process.round_trip_image(&self.app)).sum()
    }

    /// Returns the flight recording of each running node since the last call. A node that was not being recorded gets a ring
    /// buffer from `new_ring`, and is recorded from now on.
    fn take_flight_recordings(&mut self, new_ring: impl Fn() -> Ring) -> Vec<Tape> {
        let _knobs_guard = self.knobs.enter();
        let processes = self
            .hosts
            .iter_mut()
            .filter(|host| !host.has_wrong_binary)
            .filter_map(|host| host.process.as_mut());
        processes.filter_map(|process| process.take_or_start_recording(&new_ring)).collect()
    }

    /// Runs the world to the end of the scenario, or to the first violation.
    #[must_use]
    pub fn run(mut self) -> Report {
        while self.step() {}
        self.report()
    }

    /// Handles all events before the time `end`. Returns `false` if the run is over.
    pub fn run_until(&mut self, end: Duration) -> bool {
        let end_nanos = saturating_u64(end.as_nanos());
        while self.queue.next_at().is_some_and(|event_at| event_at < end_nanos) {
            if !self.step() {
                return false;
            }
        }
        !self.is_run_over && !self.checkers.has_failed()
    }

    /// Replaces the seed of all later random draws: delays, losses, the calls of clients, the latency of disks, and
    /// the seeds of processes that start later. The plan of faults stays the same, and so does the random state of
    /// running processes.
    pub fn reseed(&mut self, seed: Seed) {
        self.seed = seed;
        self.network_faults.reseed(seed.child(NETWORK_SEED_NAME, 0));
        self.gossip_faults.reseed(seed.child(GOSSIP_SEED_NAME, 0));
        self.choices = Choices::new(seed.child("choices", 0));
        self.reseed_clients();
        self.workload.reseed(seed.child("programs", 0));
    }

    /// Handles the next event. Returns `false` if the run is over.
    pub fn step(&mut self) -> bool {
        if self.is_run_over || self.checkers.has_failed() {
            return false;
        }
        let Some((at, event)) = self.queue.pop() else { return false };
        debug_assert!(at >= self.now, "time goes forward");
        self.now = at;
        self.event_count += 1;
        self.checkers.set_time(at);
        let _knobs_guard = self.knobs.enter();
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
            effects: self.fault_effects,
            marks: self.coverage,
            tally: self.checkers.tally().clone(),
            history: self.history,
            simulated: Duration::from_nanos(self.now),
            events: self.event_count,
            elections: self.election_count,
            restarts: self.restart_count,
            records: self.trace.record_count(),
            hash: self.trace.hash(),
            undecided: self.is_linearizability_undecided,
            forgiven: self.checkers.has_stopped_checking(),
            violation: self.checkers.violation().cloned(),
        }
    }

    fn schedule_initial_events(&mut self) {
        for node in 1..=self.scenario.shape.nodes {
            let delay = self.random_delay(node, FIRST_START_DELAY_MILLIS);
            let first_start_at = self.scenario.shape.first_start_at(node) * MILLISECOND;
            self.queue.push(first_start_at + delay, Event::StartProcess { node });
        }
        for client in 1..=self.scenario.shape.clients {
            self.add_client(client);
        }
        self.start_programs();
        let filler_command_count = self.scenario.shape.backlog;
        if filler_command_count > 0 {
            self.queue.push(BACKLOG_START, Event::ProposeBacklog);
        }
        if self.scenario.shape.records_flights && self.old_release.is_none() {
            let start_of_run = 0;
            self.queue.push(start_of_run, Event::ReplayFlights);
        }
        for VersionChange { at_millis, host } in self.roster.version_changes() {
            self.queue.push(at_millis * MILLISECOND, Event::ChangeVersion { node: host });
        }
        self.schedule_faults();
        self.queue.push(self.scenario.shape.work_until * MILLISECOND, Event::CheckEnd);
        if self.scenario.shape.ends_early {
            self.queue.push(self.scenario.shape.faults_until * MILLISECOND, Event::CheckPhase);
        }
    }

    /// Handles an event. An event for a paused or busy node is deferred, and an event for a process that has ended is
    /// dropped.
    fn dispatch(&mut self, event: Event) {
        if let Some(Recipient { node, process_number }) = event.recipient() {
            let host = self.host(node);
            let has_process_ended = process_number.is_some_and(|number| !host.runs_process(number));
            if has_process_ended {
                return;
            }
            if let Some(deferred_events) = &mut host.deferred_events {
                deferred_events.push(event);
                return;
            }
        }
        match event {
            Event::Message { envelope, to, message } => self.on_message(envelope, to, message),
            Event::LinkFree { path } => self.on_link_free(path),
            Event::Dial { node, process_number, address } => self.dial(node, process_number, address),
            Event::ConnectionLost { node, process_number, address } => {
                self.on_connection_lost(node, process_number, address)
            }
            Event::WriteDone { node, id, .. } => self.on_write_done(node, id),
            Event::Input { node, input, .. } => self.deliver_queued_input(node, input),
            Event::DelayedRead { node, task, .. } => {
                let result = self.run_non_write_task(node, task);
                self.deliver_input(node, result);
            }
            Event::UpkeepDone { node, completed, .. } => {
                let CompletedUpkeep { task, result, input } = *completed;
                self.on_upkeep_done(node, &task, &result);
                self.deliver_input(node, input);
            }
            Event::Datagram { from, to, bytes } => self.on_datagram(from, to, bytes),
            Event::GossipRequest { node, requester, question } => {
                self.on_gossip_request(node, requester, question)
            }
            Event::WallClockTick { node, process_number } => {
                self.update_wall_clock(node, process_number);
                self.complete_step(node);
            }
            Event::Timer { node, .. } => self.on_timer(node),
            Event::Request { node, attempt, request } => self.on_request(node, attempt, request),
            Event::ClientOutcome { attempt, outcome } => self.on_client_outcome(attempt, outcome),
            Event::ClientTimer { client } => self.on_client_timer(client),
            Event::StartProcess { node } => self.start_process(node),
            Event::ToggleFault { fault_index, is_start } => self.toggle_fault(fault_index, is_start),
            Event::CopyDisk { fault_index } => self.copy_disk(fault_index),
            Event::Crash { fault_index } => self.carry_out_pending_crash(fault_index),
            Event::BriefPowerLoss { node, process_number } => self.on_brief_power_loss(node, process_number),
            Event::Forge { fault_index } => self.forge_and_reschedule(fault_index),
            Event::FaultStep { fault_index } => self.on_fault_step(fault_index),
            Event::RunPrograms => self.run_programs(),
            Event::ChangeVersion { node } => self.change_version(node),
            Event::WorkDone { node, process_number } => self.on_work_done(node, process_number),
            Event::RunStateMachineJob { node, steps_max, .. } => self.run_state_machine_job(node, steps_max),
            Event::ProposeBacklog => self.propose_backlog(),
            Event::ReplayFlights => self.replay_flights(),
            Event::CheckPhase => self.end_phase_if_done(),
            Event::CheckEnd => self.end_run_if_done(),
        }
    }

    /// Draws a delay from a range of milliseconds, and returns it in nanoseconds. `key` selects the random stream of
    /// the node, link or client that waits.
    fn random_delay(&mut self, key: u64, millis: Range<u64>) -> u64 {
        let stream = self.choices.stream(Draw::Wait, key);
        stream.between(millis.start * MILLISECOND, millis.end * MILLISECOND)
    }
}
