//! Fuzz target for three complete nodes, driven in a loop as an application would drive them. Messages are delayed,
//! duplicated, lost and, for half of the tapes, corrupted.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{LogIndex, Offset, PartitionId};
use rivven_cluster::kv::{Command, KeyValue};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Config, Event, Input, Limits, LinkState, Message, Partitioning, Reply, Request, StartError,
};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::io::{Consume, PartitionRequest, Produce};
use rivven_cluster::raft::Timing;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::{Proposal, Ticket};
use rivven_cluster::wire::codec;
use rivven_sim::workload::admin;

use self::cluster::{Cluster, id, link_to, name};

#[path = "../../tests/support/cluster.rs"]
mod cluster;

/// Number of nodes.
const NODES: u64 = 3;
/// Maximum number of steps that a tape decides.
const STEPS_MAX: usize = 500;
/// Time in which a cluster without faults elects a leader.
const WARM_UP: Duration = Duration::from_millis(350);
/// Maximum number of messages in flight. If there are more, the oldest are lost.
const WIRE_MAX: usize = 96;

/// Runs the steps of a tape. No node may panic, the invariants of each node must hold after each step, and no node may
/// raise an alarm about a peer unless messages are corrupted. Returns the number of requests that succeeded.
pub fn node(tape: &[u8]) -> usize {
    let mut world = World::new(Seed::new(0).stream("node", 0).behind(tape));
    for _ in 0..(tape.len() / 2).min(STEPS_MAX) {
        world.step();
    }
    world.answered
}

struct World {
    draws: Stream,
    cluster: Cluster<KeyValue>,
    starts: BTreeMap<u64, u64>,
    lies: bool,
    sessions: Vec<LogIndex>,
    answered: usize,
}

impl World {
    fn new(mut draws: Stream) -> World {
        let lies = draws.chance(1, 2);
        let limits = Limits {
            snapshot_entries: 20,
            retained_entries: 4,
            snapshot_part_bytes: 200,
            founding_delay: Duration::ZERO,
            ..Limits::default()
        };
        let cluster = Cluster::new(NODES, limits, ());
        let mut world =
            World { draws, cluster, starts: BTreeMap::new(), lies, sessions: Vec::new(), answered: 0 };
        for node in 1..=NODES {
            world.boot(node, Seed::new(node - 1)).expect("an empty disk is sound");
        }
        for node in 1..=NODES {
            world.link_all(node);
        }
        // Random steps would need most of a tape to elect a leader.
        if !world.draws.chance(1, 4) {
            world.cluster.pass(WARM_UP);
            world.cluster.events.clear();
        }
        world
    }

    fn boot(&mut self, node: u64, seed: Seed) -> Result<(), StartError> {
        let election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
        let timing = Timing { election_timeout, ..Timing::default() };
        let config =
            Config { timing, partitioning: Some(Partitioning::default()), ..self.cluster.config(node) };
        self.cluster.boot(config, seed, KeyValue::default())
    }

    fn draw(&mut self, bound: usize) -> usize {
        usize::try_from(self.draws.below(u64::try_from(bound).expect("a few"))).expect("a few")
    }

    fn step(&mut self) {
        let node = self.draws.below(NODES) + 1;
        match self.draw(64) {
            0..=3 => self.pass_time(),
            4..=37 => self.deliver(),
            38..=55 => self.serve_disk(node),
            56..=61 => self.ask(node),
            62 => self.link(node),
            _ => {
                if self.draw(4) == 0 {
                    self.restart(node);
                }
            }
        }
        let excess = self.cluster.wire.len().saturating_sub(WIRE_MAX);
        self.cluster.wire.drain(..excess);
    }

    /// Passes an input to a node, carries out its outputs, and checks its invariants.
    fn give(&mut self, node: u64, input: Input) {
        self.cluster.input(node, input);
        self.check(node);
    }

    fn pass_time(&mut self) {
        let millis = self.draws.between(1, 60);
        self.cluster.now = self.cluster.now + Duration::from_millis(millis);
        for node in 1..=NODES {
            if self.cluster.nodes[&node].deadline().is_some_and(|due| due <= self.cluster.now) {
                self.cluster.time_out(node);
                self.check(node);
            }
        }
    }

    /// Delivers a message once, repeatedly, corrupted or not at all.
    fn deliver(&mut self) {
        if self.cluster.wire.is_empty() {
            return;
        }
        let place = if self.draw(4) == 0 { self.draw(self.cluster.wire.len()) } else { 0 };
        let fate = self.draw(24);
        let taken =
            if fate == 0 { self.cluster.wire.get(place).cloned() } else { self.cluster.wire.remove(place) };
        let Some((from, to, message)) = taken.filter(|_| fate != 1) else { return };
        let message = if self.lies && fate < 5 { self.falsify(&message) } else { Some(message) };
        if let Some(message) = message {
            self.give(to, Input::Message { from: id(from), message });
        }
    }

    /// Changes one or two bits of a message. Returns `None` if the result is no message.
    fn falsify(&mut self, message: &Message) -> Option<Message> {
        let mut bytes = codec::encode(message);
        for _ in 0..=self.draw(2) {
            let place = self.draw(bytes.len());
            let bit = self.draw(8);
            bytes[place] ^= 1 << bit;
        }
        codec::decode(&bytes).ok()
    }

    /// Completes the next operation of a node's disk. Reads and writes may fail.
    fn serve_disk(&mut self, node: u64) {
        let fails = self.draw(200) == 0;
        let disk = self.cluster.disk(node);
        if let Some(result) = if fails { disk.fail() } else { disk.complete() } {
            self.give(node, result);
        }
    }

    fn link(&mut self, node: u64) {
        let other = (node + self.draws.below(NODES - 1)) % NODES + 1;
        let state = LinkState::Down { reason: "a cable".to_owned() };
        self.give(node, Input::Link { name: name(other), state });
        self.give(node, Input::Unreachable(id(other)));
        self.give(node, link_to(other));
    }

    fn link_all(&mut self, node: u64) {
        for other in (1..=NODES).filter(|other| *other != node) {
            self.give(node, link_to(other));
        }
    }

    /// Sends a request of a client or an operator to a node.
    fn ask(&mut self, node: u64) {
        let request = self.request(node);
        let from = if self.draw(2) == 0 { Caller::Client } else { Caller::Operator };
        let request = self.cluster.request(from, request);
        self.give(node, request);
    }

    fn request(&mut self, node: u64) -> Request {
        let key = Bytes::from(vec![b'a' + u8::try_from(self.draw(4)).expect("a few")]);
        let command = Command::Put { key: key.clone(), value: key.clone() }.encode();
        match self.draw(12) {
            0..=2 => Request::Propose(Proposal::Command(command)),
            3 => Request::Propose(Proposal::Open { lifetime: Duration::from_secs(2) }),
            4 => match self.sessions.last() {
                Some(session) => {
                    let number = self.draws.below(4);
                    let ticket = Ticket { session: *session, number, oldest: number };
                    Request::Propose(Proposal::Once { ticket, command })
                }
                None => Request::Members,
            },
            5 => Request::Query { query: key },
            6 => Request::Entries { from: LogIndex::new(self.draws.below(40)), limit: 10 },
            7 => Request::HandOver { to: Some(id(self.draws.below(NODES) + 1)) },
            8 => Request::FollowMetadata { after: LogIndex::new(self.draws.below(60)) },
            9 => match admin::draw_command(self.cluster.nodes[&node].metadata(), &mut self.draws) {
                Some(command) => Request::Propose(Proposal::Metadata(Box::new(command))),
                None => Request::Metadata,
            },
            _ => self.request_of_records(node),
        }
    }

    fn request_of_records(&mut self, node: u64) -> Request {
        let metadata = self.cluster.nodes[&node].metadata();
        let Some((topic, _)) = metadata.topics().next() else { return Request::Status };
        let partition = PartitionId { topic, number: 0 };
        let record = Record { key: None, value: Bytes::from_static(b"a record") };
        let ask = if self.draw(2) == 0 {
            let acks = [Acks::None, Acks::Leader, Acks::All][self.draw(3)];
            let timeout = Duration::from_secs(1);
            PartitionRequest::Produce(Produce {
                acks,
                timeout,
                count: 1,
                stamp: None,
                records: records::encode(&[record]),
            })
        } else {
            PartitionRequest::Consume(Consume {
                from: Offset::new(self.draws.below(9)),
                bytes: 100,
                wait: Duration::ZERO,
                from_anybody: false,
            })
        };
        Request::Ask { partition, epoch: None, ask }
    }

    /// Ends the process, and starts another one on its disk. The write in progress may be there or not.
    fn restart(&mut self, node: u64) {
        let is_there = self.draw(2) == 0;
        self.cluster.disk(node).crash(is_there);
        let starts = self.starts.entry(node).or_insert(1);
        *starts += 1;
        let seed = Seed::new(node - 1).child("start", *starts);
        if let Err(error) = self.boot(node, seed) {
            assert!(self.lies, "what an honest node wrote makes no sense: {error}");
            // The driver of a node sets the files aside.
            self.cluster.disks.remove(&node);
            self.cluster.disk(node).durable.standing = FormationState::Damaged;
            self.boot(node, seed).expect("an empty disk is sound");
        }
        self.cluster.step(node, |_, _| {});
        self.check(node);
        self.link_all(node);
    }

    /// Checks the last step of a node. A node that has halted is restarted.
    fn check(&mut self, node: u64) {
        for (_, reply) in core::mem::take(&mut self.cluster.replies).iter() {
            self.hear(reply);
        }
        for (_, event) in self.cluster.events.drain(..) {
            assert!(
                self.lies || !matches!(event, Event::Alarm { .. }),
                "no message is corrupted, but: {event:?}"
            );
        }
        if self.cluster.nodes[&node].halted().is_some() {
            return self.restart(node);
        }
        self.cluster.nodes[&node].assert_invariants();
    }

    fn hear(&mut self, reply: &Reply) {
        if let Reply::Opened { session } = reply {
            self.sessions.push(*session);
        }
        let has_succeeded = matches!(
            reply,
            Reply::Done { .. } | Reply::Answer { .. } | Reply::Opened { .. } | Reply::Told { .. }
        );
        self.answered += usize::from(has_succeeded);
    }
}
