//! One simulated host: the production driver over the simulated socket, disk and clock.
//!
//! A supervisor restarts the process when it halts, as an operator's supervisor would.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::driver::{Clock, Driver, DriverError, Observer, Owner, StorageError, inbox};
use rivven_cluster::formation::LISTENING_TIME;
use rivven_cluster::id::{ClusterName, LogIndex, NodeId, PeerName};
use rivven_cluster::node::{Caller, Config, Durable, Event, Halt, Input, Limits, Node, Output, StartError};
use rivven_cluster::quic::{Client, ClientConfig, ConnectionLimits, Environment, Identity, QuicTransport};
use rivven_cluster::raft::Role;
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;
use tokio::task::JoinSet;

use super::admin::look_after_partitions;
use super::clock::{SimWall, SkewedClock, sim_nanos};
use super::coordination::Coordinator;
use super::disk::SimDisk;
use super::net::{SimResolver, Wires};
use super::operator::Operator;
use super::pause::{PausableRuntime, Turnstile};
use super::phases::End;
use super::plan::NodeFaults;
use super::records::User;
use super::renewal::Renewals;
use super::worker::Worker;
use crate::checkers::{Checkers, Rule};
use crate::faults::{FaultKind, Host, Window};
use crate::observe::coverage::Coverage;
use crate::observe::recording::{Recording, Recordings, Step};
use crate::observe::trace::{Record, Trace};
use crate::quic::entropy;
use crate::quic::socket::SimSocket;
use crate::reachable;
use crate::report::{NodeView, Picture};
use crate::runtime::lock::lock;
use crate::scenario::shape::{GOSSIP_PORT, Shape};
use crate::storage::block_device::Cut;
use crate::workload::app::{Application, Recorded};
use crate::workload::history::History;
use crate::workload::upgrades::Upgrades;
use crate::world::disk::{NodeDisk, has_forgotten};
use crate::world::names::Names;

/// Port on which nodes listen.
const PORT: u16 = 9093;
/// Number of producers.
const PRODUCERS: u64 = 2;
/// Number of consumers.
const CONSUMERS: u64 = 1;

/// Maximum time until a node or a client has its new certificate, in milliseconds.
const RENEWED_LATE_MAX: u64 = 300;
/// Timeout of a request, except for the clients with a history.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// State that all hosts of a run share.
#[derive(Clone)]
pub(super) struct Shared<A> {
    pub(super) seed: Seed,
    pub(super) shape: Shape,
    /// End of the phase in which only a quorum is healed.
    pub(super) quorum_until: End,
    /// End of the workload.
    pub(super) work_until: End,
    pub(super) app: A,
    /// Releases of the application's program on each node.
    pub(super) upgrades: Upgrades,
    pub(super) wires: Wires,
    pub(super) renewals: Renewals,
    pub(super) node_faults: Arc<Mutex<NodeFaults>>,
    pub(super) checkers: Arc<Mutex<Checkers>>,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) marks: Arc<Mutex<Coverage>>,
    pub(super) trace: Arc<Mutex<Trace>>,
    pub(super) recordings: Option<Recordings>,
    /// Number of won elections, and of process starts without the first start of each node.
    pub(super) counts: Arc<Mutex<(u64, u64)>>,
    /// Last state of each node's state machine, recorded once the workload is over.
    pub(super) states: Arc<Mutex<States>>,
    /// Faults of the plan that are requests of an operator.
    pub(super) requests: Vec<Window>,
    /// Whether the plan moves all nodes to other addresses.
    pub(super) relocates: bool,
    /// Nodes that never start again.
    pub(super) out: Arc<Mutex<BTreeSet<u64>>>,
}

/// Last applied index of each node's state machine, and its state there.
pub(super) type States = BTreeMap<u64, (LogIndex, Bytes)>;

/// The hardware of a node. It outlives the processes of the node.
#[derive(Clone)]
pub(super) struct Hardware {
    pub(super) disk: Arc<Mutex<NodeDisk>>,
    pub(super) clock: SkewedClock,
    pub(super) turnstile: Turnstile,
    /// Number of processes that have started.
    pub(super) started: Arc<Mutex<u64>>,
}

type Outcome = Result<(), Box<dyn Error>>;

/// Returns the host name of a node.
pub(super) fn host_name(node: u64) -> String {
    format!("node{node}")
}

/// Runs the processes of a node, one after the other, while the host is on.
pub(super) async fn run_node<A>(shared: Shared<A>, node: u64, hardware: Hardware) -> Outcome
where
    A: Application + Send + 'static,
    A::Machine: Send,
{
    let arrives = shared.shape.arrives(node).saturating_sub(sim_nanos() / 1_000_000);
    tokio::time::sleep(Duration::from_millis(arrives)).await;
    let mut pauses = shared.seed.stream("supervisor", node);
    loop {
        let disk_faults = lock(&hardware.disk).disk_faults();
        let process = run_process(shared.clone(), node, hardware.clone());
        let guarded =
            hardware.turnstile.guard(async move { process.await.map_err(|error| error.to_string()) });
        let failure = guarded.await.err().unwrap_or_default();
        let disk_faults = disk_faults.or(lock(&hardware.disk).disk_faults());
        let is_troubled = disk_faults.is_full || disk_faults.is_unreadable || disk_faults.fails_next_sync;
        if failure.ends_with(&Halt::Removed.to_string())
            || failure.ends_with(&StartError::Removed.to_string())
        {
            lock(&shared.out).insert(node);
            return core::future::pending().await;
        }
        if let Some(refusal) = failure.strip_prefix(REFUSED).filter(|_| !is_troubled) {
            lock(&shared.out).insert(node);
            if !lock(&shared.checkers).suspects(node) {
                let what = format!("node {node} refuses to start on a sound disk: {refusal}");
                lock(&shared.checkers).broken(Rule::Invariant, what);
            }
            return core::future::pending().await;
        }
        if disk_faults.is_unreadable {
            lock(&shared.node_faults).count_effect(node, FaultKind::ReadErrors);
        }
        tracing::debug!(node, failure, "the process ended");
        let mut random = shared.seed.stream("halt", node * 10_000 + *lock(&hardware.started));
        lock(&hardware.disk).cut(Cut::Killed, &mut random);
        tokio::time::sleep(Duration::from_millis(pauses.between(100, 1000))).await;
    }
}

/// Prefix of the error of a process that refused to start.
const REFUSED: &str = "refused: ";

/// Returns the configuration with which a node starts at this time.
fn config_of<A: Application>(shared: &Shared<A>, id: NodeId) -> Config {
    let node = id.value();
    let names = *lock(&shared.wires.names);
    let peers = shared.shape.peers(node).into_iter().map(|peer| names.listed(node, peer).name());
    let peers: BTreeSet<PeerName> = peers.collect();
    let features = shared.shape.features(node, sim_nanos() / 1_000_000);
    lock(&shared.checkers).understands(node, features);
    Config {
        id,
        address: names.own(node).name(),
        peers,
        timing: shared.shape.timing(),
        // Reconnecting takes longer here than in the pure world.
        limits: Limits {
            founding_delay: LISTENING_TIME,
            feature_level_max: features,
            // All hosts have the same name service, without caches of their own.
            address_cache_time: LISTENING_TIME,
            ..shared.shape.limits()
        },
        flow: shared.shape.flow(),
        votes: shared.shape.votes(node),
        gossip: shared.shape.gossip(node, SocketAddr::new(turmoil::lookup(host_name(node)), GOSSIP_PORT)),
        partitioning: shared.shape.partitioning(node, features),
    }
}

/// Runs one process until it ends.
async fn run_process<A>(shared: Shared<A>, node: u64, hardware: Hardware) -> Outcome
where
    A: Application + Send + 'static,
    A::Machine: Send,
{
    let started = {
        let mut started = lock(&hardware.started);
        *started += 1;
        *started
    };
    let identity = Identity { caller: Caller::Node(node_id(node)?), cluster: cluster()? };
    let owner = Owner { cluster: cluster()?, node: node_id(node)? };
    let durable = open_disk(&shared, node, &hardware, &owner).map_err(|error| format!("{REFUSED}{error}"))?;
    lock(&shared.counts).1 += u64::from(started > 1);

    let seed = shared.seed.child("node", node * 10_000 + started);
    let seams = seams(shared.wires.clone(), Host(node), PORT, seed, hardware.turnstile.clone())?;
    let config = config_of(&shared, node_id(node)?);
    let peers = config.peers.clone();
    let gossips = config.gossip.is_some();
    let now = hardware.clock.now();
    let recording =
        Recording { config: config.clone(), seed, durable: durable.clone(), started: now, steps: Vec::new() };
    let (mut handle, receiver) = inbox();
    let inputs = handle.separate_inputs();
    let machine = start_node(&shared, node, config, seed, durable, now)?;
    let credentials = shared.renewals.credentials(&identity)?;
    let mut transport =
        QuicTransport::start(&seams, &credentials, peers, &handle, ConnectionLimits::default(), None)?;
    if gossips {
        let (seed, turnstile) = (seed.child("gossip endpoint", 0), hardware.turnstile.clone());
        let seams = self::seams(shared.wires.clone(), Host(node), GOSSIP_PORT, seed, turnstile)?;
        transport = transport.with_gossip(&seams, &credentials)?;
    }
    // The socket in it would keep the port in use.
    drop(seams);
    let late = seed.stream("new certificates", 0).below(RENEWED_LATE_MAX);
    let renewal = shared.renewals.follow(identity, transport.certificate_reloader(), late);
    let latency = seed.stream("disk latency", 0);
    let (node_faults, checkers) = (Arc::clone(&shared.node_faults), Arc::clone(&shared.checkers));
    let shape = shared.shape.clone();
    let disk = Arc::clone(&hardware.disk);
    let disk = SimDisk { node, disk, latency, shape, node_faults, checkers, under_way: Vec::new() };
    let recording = shared.recordings.is_some().then_some(recording);
    lock(&shared.trace).draw(|picture| picture.started(sim_nanos(), node));
    let probe = Probe { node, shared, outputs: 0, recording };
    let driver =
        Driver::new(machine, hardware.clock.clone(), transport, disk, probe, receiver).with_inputs(inputs);
    let ended = tokio::select! {
        biased;
        ended = driver.run() => ended,
        () = renewal => unreachable!("it waits for ever"),
    };
    match ended {
        Ok(()) => Err("the driver ended without being told to".into()),
        Err(error @ DriverError::Halted(_)) => Err(error.into()),
        // The state machine panicked, which is a bug. End the run.
        Err(error) => panic!("node {node}: {error}"),
    }
}

/// Starts the state machines of a node, with the release of the user's program that it runs at this time.
fn start_node<A: Application>(
    shared: &Shared<A>,
    node: u64,
    config: Config,
    seed: Seed,
    durable: Durable,
    now: Instant,
) -> Result<Node<Recorded<A::Machine>>, Box<dyn Error>> {
    let at = sim_nanos() / 1_000_000;
    let machine = Recorded::new(shared.app.machine_of(shared.upgrades.release(node, at)), true);
    let started = match Node::start(config, seed, durable, machine, now) {
        Ok(started) => started,
        // The supervisor restarts the node until it starts with the later version.
        Err(StartError::Outdated(outdated)) => {
            lock(&shared.checkers).outdated(node);
            return Err(outdated.to_string().into());
        }
        Err(StartError::OtherRules(error)) => {
            let went_back = shared.upgrades.went_back(node, at);
            lock(&shared.checkers).lacks_rules(node, went_back, &error.to_string());
            return Err(error.to_string().into());
        }
        Err(error) => return Err(format!("{REFUSED}{error}").into()),
    };
    // The only survivor of a forced recovery or a restore applies its log while it starts.
    lock(&shared.checkers).executed(&shared.app, node, &started.state_machine().take_executed());
    Ok(started)
}

/// Opens the disk of a node and passes the durable state to the checkers.
fn open_disk<A>(
    shared: &Shared<A>,
    node: u64,
    hardware: &Hardware,
    owner: &Owner,
) -> Result<Durable, StorageError> {
    let mut disk = lock(&hardware.disk);
    let was_aiming = disk.disk_faults().misdirects_by.is_some();
    let opened = disk.open(owner);
    if was_aiming && disk.disk_faults().misdirects_by.is_none() {
        lock(&shared.node_faults).count_effect(node, FaultKind::Misdirection);
        lock(&shared.checkers).suspect(node);
    }
    let durable = opened?;
    if has_forgotten(&durable) {
        note_set_aside(shared, node);
        lock(&shared.checkers).started(node, &Durable::default());
    } else {
        lock(&shared.checkers).started(node, &durable);
    }
    Ok(durable)
}

/// Records that a node has set its damaged store aside. On a disk without faults this is a violation.
fn note_set_aside<A>(shared: &Shared<A>, node: u64) {
    let mut checkers = lock(&shared.checkers);
    if checkers.store_set_aside(node) {
        reachable!(lock(&shared.marks), StoreSetAside);
    } else {
        checkers.broken(Rule::Invariant, format!("node {node} takes a sound disk for a damaged one"));
    }
}

/// Runs all clients, operators, producers and consumers until the workload ends.
pub(super) async fn run_clients<A>(shared: Shared<A>) -> Outcome
where
    A: Application + Send + 'static,
    A::Memory: Send,
{
    let mut workers = JoinSet::new();
    for number in 1..=shared.shape.clients {
        let seed = shared.seed.child("client", number);
        let seams = seams(shared.wires.clone(), Host::CLIENTS, 0, seed, Turnstile::default())?;
        let timeout = Duration::from_millis(shared.shape.patience);
        let client = connect(&shared, &seams, Caller::Client, timeout)?;
        let (history, trace) = (Arc::clone(&shared.history), Arc::clone(&shared.trace));
        let (app, think, until) = (shared.app.clone(), shared.shape.think, shared.work_until.clone());
        let faults_until = End::at(shared.shape.faults_until);
        workers.spawn(Worker { number, app, client, history, trace, think, faults_until, until }.run(seed));
    }
    for (number, window) in (0..).zip(shared.requests.clone()) {
        let client = open_client(&shared, Caller::Operator, shared.seed.child("operator", number))?;
        let (node_faults, checkers) = (Arc::clone(&shared.node_faults), Arc::clone(&shared.checkers));
        let (choices, until) = (shared.seed.stream("operator", number), shared.work_until.clone());
        workers.spawn(Operator { client, window, node_faults, checkers, choices, until }.work());
    }
    add_coordinators(&shared, &mut workers);
    if shared.shape.beat_interval > 0 {
        let client = open_client(&shared, Caller::Operator, shared.seed.child("steward", 0))?;
        let choices = shared.seed.stream("steward", 1);
        workers.spawn(look_after_partitions(client, choices, shared.quorum_until.clone()));
        for number in 0..PRODUCERS + CONSUMERS {
            let user = User {
                number,
                client: open_client(
                    &shared,
                    Caller::Operator,
                    shared.seed.child("user of partitions", number),
                )?,
                checkers: Arc::clone(&shared.checkers),
                choices: shared.seed.stream("user of partitions", number),
                until: shared.work_until.clone(),
            };
            match number {
                0..PRODUCERS => workers.spawn(user.produce()),
                _ => workers.spawn(user.consume()),
            };
        }
    }
    while let Some(ended) = workers.join_next().await {
        ended?;
    }
    Ok(())
}

/// Adds the clients of the coordination workload, if the scenario has them and the state machine can serve them.
fn add_coordinators<A>(shared: &Shared<A>, workers: &mut JoinSet<()>)
where
    A: Application + Send + 'static,
{
    let count = if shared.app.coordinates() { shared.shape.coordinators } else { 0 };
    for number in 0..count {
        let (opened_by, mut opened) = (shared.clone(), number << 32);
        let open = move || {
            opened += 1;
            open_client(&opened_by, Caller::Client, opened_by.seed.child("coordinator", opened)).ok()
        };
        let coordinator = Coordinator {
            number,
            open: Box::new(open),
            checkers: Arc::clone(&shared.checkers),
            choices: shared.seed.stream("coordination", number),
            until: shared.work_until.clone(),
        };
        workers.spawn(coordinator.work());
    }
}

/// Opens a client that gives up on a request early.
fn open_client<A>(shared: &Shared<A>, caller: Caller, seed: Seed) -> Result<Client, Box<dyn Error>> {
    let seams = seams(shared.wires.clone(), Host::CLIENTS, 0, seed, Turnstile::default())?;
    connect(shared, &seams, caller, REQUEST_TIMEOUT)
}

/// Opens a client that gets new certificates like all others.
fn connect<A>(
    shared: &Shared<A>,
    seams: &Environment,
    caller: Caller,
    timeout: Duration,
) -> Result<Client, Box<dyn Error>> {
    let identity = Identity { caller, cluster: cluster()? };
    let credentials = shared.renewals.credentials(&identity)?;
    let config = ClientConfig { addresses: addresses(shared), timeout };
    let client = Client::open(seams, &credentials, config)?;
    let late = seams.entropy.stream("new certificates", 0).below(RENEWED_LATE_MAX);
    if shared.renewals.steps.is_some() {
        tokio::spawn(shared.renewals.follow(identity, client.certificate_reloader().clone(), late));
    }
    Ok(client)
}

fn seams(
    wires: Wires,
    host: Host,
    port: u16,
    entropy: Seed,
    turnstile: Turnstile,
) -> Result<Environment, Box<dyn Error>> {
    let socket = SimSocket::bind(host, port, wires.datagrams.clone())?;
    Ok(Environment {
        socket: Arc::new(socket),
        runtime: Arc::new(PausableRuntime(turnstile)),
        resolver: Arc::new(SimResolver(wires)),
        crypto: entropy::provider(),
        wall: Arc::new(SimWall),
        entropy,
    })
}

fn node_id(node: u64) -> Result<NodeId, Box<dyn Error>> {
    NodeId::new(node).ok_or_else(|| "nodes are numbered from 1".into())
}

fn cluster() -> Result<ClusterName, Box<dyn Error>> {
    Ok("simulated".parse()?)
}

/// Returns the addresses at which clients look for nodes. If the plan moves the nodes, the later addresses are
/// included.
fn addresses<A>(shared: &Shared<A>) -> Vec<PeerName> {
    let moved = Names { have_moved: true, ..Names::default() };
    let all = |names: Names| (1..=shared.shape.nodes).map(move |node| names.own(node).name());
    all(Names::default()).chain(all(moved).filter(|_| shared.relocates)).collect()
}

/// Passes everything that a node does to the checkers and the trace.
struct Probe<A> {
    node: u64,
    shared: Shared<A>,
    /// Number of outputs since the node last settled.
    outputs: u64,
    recording: Option<Recording>,
}

impl<A> Probe<A> {
    fn trace(&self, record: &Record<'_>) {
        lock(&self.shared.trace).record(sim_nanos(), record);
    }

    fn record(&mut self, step: impl FnOnce() -> Step) {
        if let Some(recording) = &mut self.recording {
            recording.steps.push(step());
        }
    }
}

impl<A: Application> Observer<Recorded<A::Machine>> for Probe<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        self.trace(&Record::Input { node: self.node, now: now.as_nanos(), input });
        self.record(|| Step::Input(now, input.clone()));
        lock(&self.shared.checkers).input(self.node, input);
        if let Input::WriteFailed { reason, .. } | Input::SnapshotFailed { reason } = input {
            let is_explained = lock(&self.shared.node_faults).write_failed(self.node);
            let mut checkers = lock(&self.shared.checkers);
            if !is_explained && !checkers.suspects(self.node) {
                let what = format!("node {} halts: a write failed on a sound disk: {reason}", self.node);
                checkers.broken(Rule::Invariant, what);
            }
        }
    }

    fn timeout(&mut self, now: Instant) {
        self.trace(&Record::Timeout { node: self.node, now: now.as_nanos() });
        self.record(|| Step::Timeout(now));
        let mut node_faults = lock(&self.shared.node_faults);
        if node_faults.is_on(self.node, FaultKind::ClockDrift) {
            node_faults.count_effect(self.node, FaultKind::ClockDrift);
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        self.trace(&Record::Output { node: self.node, output });
        self.record(|| Step::Output(output.clone()));
        self.outputs += 1;
        lock(&self.shared.marks).observe(self.node, output);
        lock(&self.shared.checkers).output(self.node, output);
        if let Output::Event(Event::Standing(standing)) = output {
            lock(&self.shared.counts).0 += u64::from(standing.role == Role::Leader);
        }
    }

    fn settled(&mut self, _now: Instant, node: &Node<Recorded<A::Machine>>) {
        node.assert_invariants();
        self.record(|| Step::Settled);
        let draw = |picture: &mut Picture| picture.settled(sim_nanos(), self.node, NodeView::of(node));
        lock(&self.shared.trace).draw(draw);
        let outputs = core::mem::take(&mut self.outputs);
        let mut checkers = lock(&self.shared.checkers);
        checkers.note_time_of_leases(sim_nanos());
        let executed = node.state_machine().take_executed();
        checkers.executed(&self.shared.app, self.node, &executed);
        if !executed.is_empty() {
            checkers.holds(&self.shared.app, self.node, node.state_machine().machine());
        }
        checkers.sessions_ended(self.node, &node.state_machine().take_ended());
        checkers.settled(self.node, outputs, node.standing(), node.indexes());
        if let Some(standing) = node.standing().filter(|_| node.has_committed_in_its_term()) {
            checkers.shows_token(self.node, standing.term);
        }
        checkers.gossips(self.node, node.gossip());
        checkers.replicates(self.node, node.replicas(), node.metadata());
        if checkers.knows(self.node, node.metadata()) {
            lock(&self.shared.marks).observe_metadata(node.metadata());
        }
        if let Some(indexes) = node.indexes().filter(|_| self.shared.work_until.is_over()) {
            let state = (indexes.applied, node.state_machine().snapshot());
            lock(&self.shared.states).insert(self.node, state);
        }
    }
}

impl<A> Drop for Probe<A> {
    fn drop(&mut self) {
        lock(&self.shared.trace).draw(|picture| picture.ended(sim_nanos(), self.node));
        if let (Some(recordings), Some(recording)) = (&self.shared.recordings, self.recording.take()) {
            lock(recordings).push(recording);
        }
    }
}
