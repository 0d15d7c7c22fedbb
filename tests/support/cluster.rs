//! Whole nodes in memory, for tests and benches.
//!
//! Messages wait on a wire, and operations at their disks. [`Cluster::pass`] delivers and completes all of them in order. A
//! test that wants another order, losses or failures takes them from there itself.
#![expect(dead_code, reason = "each test and bench uses a part of this")]

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rivven_cluster::id::{NodeId, Offset, PartitionId, PeerName, ReadId, RequestId};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Config, Durable, Event, Input, Job, Limits, LinkState, Message, Node, Output, Peer, Reply,
    Request, StartError, WriteBatch,
};
use rivven_cluster::partition::log::{Logs, Read};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::Proposal;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

pub fn id(node: u64) -> NodeId {
    NodeId::new(node).expect("nodes count from 1")
}

pub fn name(node: u64) -> PeerName {
    format!("node{node}:9093").parse().expect("a valid name")
}

fn number_at(name: &PeerName) -> Option<u64> {
    name.as_str().strip_prefix("node")?.strip_suffix(":9093")?.parse().ok()
}

/// Returns the input that reports a connection to this node.
pub fn link_to(node: u64) -> Input {
    Input::Link { name: name(node), state: LinkState::Up { node: id(node) } }
}

/// Watches the steps of all nodes.
pub trait Observer<S> {
    /// A step begins: with an input, or else with a timeout.
    fn begins(&mut self, _number: u64, _input: Option<&Input>) {}

    /// A step has ended. Its outputs have not been carried out yet.
    fn ended(&mut self, _number: u64, _node: &Node<S>, _outputs: &[Output]) {}
}

impl<S> Observer<S> for () {}

/// The disk and the other threads of one node, with the operations that wait for them.
#[derive(Default)]
pub struct Disk {
    pub durable: Durable,
    /// Whether nothing is stored, so that only the time and the memory of the node count.
    pub forgets: bool,
    pub records: Logs<Bytes>,
    /// First offsets of the batches that cannot be read.
    pub damaged: Vec<(PartitionId, Offset)>,
    writing: Option<WriteBatch>,
    reads: VecDeque<(ReadId, Read)>,
    pub jobs: VecDeque<Job>,
    is_saving: bool,
}

impl Disk {
    /// Begins the operation that an output asks for. Returns the output if it is not for the disk.
    pub fn accept(&mut self, output: Output) -> Option<Output> {
        match output {
            Output::Write(batch) => assert!(self.writing.replace(batch).is_none(), "one write at a time"),
            Output::Read { id, read } => self.reads.push_back((id, read)),
            Output::SaveSnapshot(_) => self.is_saving = true,
            Output::BuildSnapshot => {}
            Output::Send { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Reply { .. }
            | Output::Gossip(_)
            | Output::Event(_) => return Some(output),
        }
        None
    }

    /// Completes the next operation, and returns its result.
    pub fn complete(&mut self) -> Option<Input> {
        if let Some(batch) = self.writing.take() {
            if !self.forgets {
                self.durable.apply(&batch);
                for change in &batch.logs {
                    self.records.apply(change);
                }
            }
            return Some(Input::Written(batch.id));
        }
        if let Some((id, read)) = self.reads.pop_front() {
            let mut batches = self.records.read(&read);
            match batches.iter().position(|batch| self.damaged.contains(&(read.partition, batch.first))) {
                Some(0) => return Some(Input::ReadFailed { id, reason: "a batch is damaged".to_owned() }),
                sound => batches.truncate(sound.unwrap_or(batches.len())),
            }
            return Some(Input::Read { id, batches });
        }
        self.complete_job()
    }

    /// Completes the next job or the saving of a snapshot, which need not wait for a write.
    pub fn complete_job(&mut self) -> Option<Input> {
        let job = self.jobs.pop_front();
        job.map(Job::run).or_else(|| core::mem::take(&mut self.is_saving).then_some(Input::SnapshotSaved))
    }

    /// Fails the next write or read. Completes another operation if there is none.
    pub fn fail(&mut self) -> Option<Input> {
        let reason = "the disk has failed".to_owned();
        if let Some(batch) = self.writing.take() {
            return Some(Input::WriteFailed { id: batch.id, reason });
        }
        self.reads.pop_front().map(|(id, _)| Input::ReadFailed { id, reason }).or_else(|| self.complete_job())
    }

    /// Ends all operations. The write in flight is kept or lost.
    pub fn crash(&mut self, keeps_write: bool) {
        if keeps_write && self.writing.is_some() {
            self.complete();
        }
        self.writing = None;
        self.is_saving = false;
        self.reads.clear();
        self.jobs.clear();
    }
}

type Filter = dyn Fn(u64, &Message) -> bool;

/// Nodes of one cluster, by their numbers.
pub struct Cluster<S, O = ()> {
    pub nodes: BTreeMap<u64, Node<S>>,
    pub disks: BTreeMap<u64, Disk>,
    pub now: Instant,
    /// Messages in flight, each with its sender and its recipient.
    pub wire: VecDeque<(u64, u64, Message)>,
    /// Selects the messages that are lost, by their recipient and their content.
    pub loses: Box<Filter>,
    /// Senders and recipients between which all messages are lost.
    pub cuts: Vec<(u64, u64)>,
    /// Replies and events of all nodes, in order.
    pub replies: Vec<(RequestId, Reply)>,
    pub events: Vec<(u64, Event)>,
    pub observer: O,
    /// Links that come up when the cluster settles: from a node, to another one.
    dialled: VecDeque<(u64, u64)>,
    founders: u64,
    limits: Limits,
    requests: u64,
}

impl<S: StateMachine> Cluster<S> {
    /// Starts the founders, each with a state machine of its own, and lets them form a cluster.
    pub fn form(machines: Vec<S>) -> Cluster<S> {
        Cluster::form_with(Limits::default(), machines)
    }

    pub fn form_with(limits: Limits, machines: Vec<S>) -> Cluster<S> {
        let mut cluster = Cluster::new(u64::try_from(machines.len()).expect("a few"), limits, ());
        for (node, machine) in (1..).zip(machines) {
            cluster.start(node, machine).expect("an empty disk");
        }
        cluster.pass(Duration::from_secs(10));
        cluster
    }
}

impl<S: StateMachine, O: Observer<S>> Cluster<S, O> {
    /// Returns a cluster in which no node runs yet.
    pub fn new(founders: u64, limits: Limits, observer: O) -> Cluster<S, O> {
        Cluster {
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            now: Instant::ORIGIN,
            wire: VecDeque::new(),
            loses: Box::new(|_, _| false),
            cuts: Vec::new(),
            replies: Vec::new(),
            events: Vec::new(),
            observer,
            dialled: VecDeque::new(),
            founders,
            limits,
            requests: 0,
        }
    }

    /// Returns the usual configuration of a node. Founders know each other, and others know node 1.
    pub fn config(&self, node: u64) -> Config {
        let peers = if node <= self.founders { 1..=self.founders } else { 1..=1 };
        let peers = peers.filter(|peer| *peer != node).map(name).collect();
        Config { limits: self.limits, ..Config::new(id(node), name(node), peers) }
    }

    pub fn disk(&mut self, node: u64) -> &mut Disk {
        self.disks.entry(node).or_default()
    }

    /// Starts a process on the disk of a node, and connects it with the others.
    pub fn start(&mut self, node: u64, machine: S) -> Result<(), StartError> {
        self.start_with(self.config(node), machine)
    }

    pub fn start_with(&mut self, config: Config, machine: S) -> Result<(), StartError> {
        let node = config.id.value();
        let seed = Seed::new(node + 100 * self.disk(node).durable.boot.value());
        self.boot(config, seed, machine)?;
        let others = self.nodes.keys().copied().filter(|other| *other != node);
        self.dialled.extend(others.flat_map(|other| [(node, other), (other, node)]));
        Ok(())
    }

    /// Starts a process on the disk of a node, without connections. It takes no step yet.
    pub fn boot(&mut self, config: Config, seed: Seed, machine: S) -> Result<(), StartError> {
        let node = config.id.value();
        let disk = self.disk(node);
        let durable = if disk.forgets { core::mem::take(&mut disk.durable) } else { disk.durable.clone() };
        self.nodes.insert(node, Node::start(config, seed, durable, machine, self.now)?);
        Ok(())
    }

    /// Ends a process. Its disk stays.
    pub fn stop(&mut self, node: u64) -> Node<S> {
        let stopped = self.nodes.remove(&node).expect("it runs");
        self.disk(node).crash(true);
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.input(
                other,
                Input::Link { name: name(node), state: LinkState::Down { reason: "stopped".into() } },
            );
        }
        stopped
    }

    /// Passes an input to a node, if it runs.
    pub fn input(&mut self, node: u64, input: Input) {
        self.observer.begins(node, Some(&input));
        self.step(node, |node, now| node.handle(now, input));
    }

    pub fn time_out(&mut self, node: u64) {
        self.observer.begins(node, None);
        self.step(node, Node::handle_timeout);
    }

    /// Does something with a node, then drains it and carries out its outputs.
    pub fn step(&mut self, number: u64, act: impl FnOnce(&mut Node<S>, Instant)) {
        let (Some(node), Some(disk)) = (self.nodes.get_mut(&number), self.disks.get_mut(&number)) else {
            return;
        };
        act(node, self.now);
        let outputs: Vec<Output> = core::iter::from_fn(|| node.poll()).collect();
        disk.jobs.extend(core::iter::from_fn(|| node.poll_job()));
        self.observer.ended(number, node, &outputs);
        for output in outputs.into_iter().filter_map(|output| disk.accept(output)) {
            match output {
                Output::Send { to: Peer::Node(to), message } => {
                    self.wire.push_back((number, to.value(), message))
                }
                Output::Send { to: Peer::Address(to), message } => {
                    self.wire.extend(number_at(&to).map(|to| (number, to, message)))
                }
                Output::Dial(to) => self.dialled.extend(number_at(&to).map(|to| (number, to))),
                Output::Reply { id, reply } => self.replies.push((id, reply)),
                Output::Event(event) => self.events.push((number, event)),
                Output::HangUp(_) | Output::Gossip(_) => {}
                Output::Write(_) | Output::Read { .. } | Output::SaveSnapshot(_) | Output::BuildSnapshot => {
                    unreachable!("the disk has taken it")
                }
            }
        }
    }

    /// Connects, delivers and completes until nothing is left. No time passes.
    pub fn settle(&mut self) {
        let complete = |(node, disk): (&u64, &mut Disk)| Some((*node, disk.complete()?));
        loop {
            if let Some((from, to)) = self.dialled.pop_front() {
                self.input(from, link_to(to));
            } else if let Some((from, to, message)) = self.wire.pop_front() {
                if !(self.loses)(to, &message) && !self.cuts.contains(&(from, to)) {
                    self.input(to, Input::Message { from: id(from), message });
                }
            } else if let Some((node, result)) = self.disks.iter_mut().find_map(complete) {
                self.input(node, result);
            } else {
                return;
            }
        }
    }

    /// Lets this much time pass. It passes only while all nodes wait.
    pub fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            self.settle();
            let deadlines = self.nodes.iter().filter_map(|(number, node)| Some((node.deadline()?, *number)));
            let Some((at, node)) = deadlines.min().filter(|(at, _)| *at <= until) else { break };
            self.now = self.now.max(at);
            self.time_out(node);
        }
        self.now = until;
    }

    /// Returns a request as an input, with the next ID.
    pub fn request(&mut self, from: Caller, request: Request) -> Input {
        self.requests += 1;
        Input::Request { id: RequestId::new(self.requests), from, request }
    }

    /// Sends a request to one node, and returns its reply.
    pub fn ask(&mut self, node: u64, from: Caller, request: Request) -> Reply {
        self.settle();
        let request = self.request(from, request);
        self.input(node, request);
        self.pass(Duration::from_secs(1));
        self.replies.pop_if(|(id, _)| id.value() == self.requests).expect("a reply within a second").1
    }

    /// Returns the node that leads.
    pub fn leader(&self) -> u64 {
        *self.nodes.iter().find(|(_, node)| node.has_committed_in_its_term()).expect("a leader").0
    }

    /// Executes a command, and returns its answer.
    pub fn execute(&mut self, command: &'static str) -> Bytes {
        let reply =
            self.ask(self.leader(), Caller::Client, Request::Propose(Proposal::Command(command.into())));
        let Reply::Done { answer, .. } = reply else { panic!("{reply:?}") };
        answer
    }

    /// Proposes a command several times in one step, and settles. Returns the number of commands that were executed.
    pub fn propose(&mut self, command: &Bytes, count: u64) -> u64 {
        let request = |_| self.request(Caller::Client, Request::Propose(Proposal::Command(command.clone())));
        let requests: Vec<Input> = (0..count).map(request).collect();
        self.step(self.leader(), |node, now| {
            for input in requests {
                node.handle(now, input);
            }
        });
        self.settle();
        self.replies.drain(..).map(|(_, reply)| u64::from(matches!(reply, Reply::Done { .. }))).sum()
    }
}
