//! Longest step of a node, and its memory, at each limit and at a tenth of it.
//!
//! `cargo bench --bench limits`, or some rows of it: `cargo bench --bench limits -- members sessions`. In a step, a
//! node handles one input and returns all outputs. It sends no heartbeat in that time. Each figure comes from its own
//! process. Disks complete each write at once, and the network loses nothing, so that only the work of the node is
//! measured.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "it measures with the clock and the system's word"
)]

use std::fmt::{self, Debug, Write};
use std::process::Command as Process;
use std::time::{Duration, Instant as Clock};

use bytes::Bytes;
use rivven_cluster::id::{BootId, LogIndex, NodeId, PartitionId, RequestId, Token, TopicId};
use rivven_cluster::kv::{self, KeyValue};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Config, Durable, Input, Limits, Node, Output, Partitioning, Reply, Request,
};
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{Command, Recovery, TopicSpec};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::io::{PartitionRequest, Produce};
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{BIRTH, Entry, HardState, Snapshot};
use rivven_cluster::session::{Applied, ClusterTime, Proposal};
use rivven_cluster::state_machine::StateMachine as _;
use rivven_cluster::time::WallSeconds;

use self::cluster::{Cluster, Observer};
use self::support::{at, config, formed, node};

#[path = "../tests/support/cluster.rs"]
mod cluster;
#[path = "../tests/support/mod.rs"]
mod support;

/// The allocator that the binary uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Row = (&'static str, u64, fn(u64) -> World);

/// Name, limit and function of each row.
const ROWS: [Row; 9] = [
    ("members", 64, members),
    ("sessions", 16_384, sessions),
    ("partitions", 100_000, partitions),
    ("metadata", 100_000, metadata),
    ("entries-behind", 1_000_000, entries_behind),
    ("partitions-deleted", 10_000, partitions_deleted),
    ("state-mebibytes", 4096, state),
    ("callers", 100_000, callers),
    ("readers", 100_000, readers),
];
/// Number of partitions in a topic.
const TOPIC: u64 = 1000;
/// Number of nodes that have the replicas.
const HOLDERS: u64 = 63;

fn main() {
    let mut arguments: Vec<String> =
        std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let [measure, row, size] = &arguments[..]
        && measure == "--measure"
    {
        let size = size.parse().expect("a number");
        let (_, _, play) = ROWS.into_iter().find(|(name, ..)| name == row).expect("a row of the table");
        return play(size).tell(row, size);
    }
    if arguments.is_empty() {
        arguments = ROWS.iter().map(|(name, ..)| (*name).to_owned()).collect();
    }
    println!(
        "| what | how many | longest step | what the node was told then | memory |\n|---|---|---|---|---|"
    );
    for (name, limit, _) in ROWS.iter().filter(|(name, ..)| arguments.iter().any(|wanted| wanted == name)) {
        for size in [limit / 10, *limit] {
            let program = std::env::current_exe().expect("this program is a file");
            let size = size.to_string();
            let status = Process::new(program).args(["--measure", name, &size]).status();
            assert!(status.expect("this program runs").success(), "{name} at {size}");
        }
    }
}

/// Measures the steps of all nodes. Jobs run on another thread, so their time does not count.
#[derive(Default)]
struct Stopwatch {
    /// Cause and start of the current step.
    step: Option<(String, Clock)>,
    longest: (Duration, String),
}

impl Observer<KeyValue> for Stopwatch {
    fn begins(&mut self, _: u64, input: Option<&Input>) {
        let what = match input {
            Some(Input::Message { message, .. }) => head(message),
            Some(other) => head(other),
            None => "time".to_owned(),
        };
        self.step = Some((what, Clock::now()));
    }

    fn ended(&mut self, _: u64, _: &Node<KeyValue>, _: &[Output]) {
        let (what, began) = self.step.take().expect("a step has begun");
        self.longest = core::mem::take(&mut self.longest).max((began.elapsed(), what));
    }
}

type World = Cluster<KeyValue, Stopwatch>;

impl World {
    fn on_disks(nodes: u64, durable: impl Fn(u64) -> Durable, adapt: impl Fn(&mut Config)) -> World {
        let mut world = World::new(nodes, Limits::default(), Stopwatch::default());
        for me in 1..=nodes {
            let mut config = config(me, nodes);
            let disk = world.disk(me);
            adapt(&mut config);
            disk.durable = durable(me);
            disk.forgets = true;
            world.start_with(config, KeyValue::default()).expect("a sound disk");
            world.input(me, Input::WallClock(WallSeconds(1_700_000_000)));
        }
        while !world.nodes.values().any(Node::has_committed_in_its_term) {
            world.pass(Duration::from_millis(10));
        }
        world.pass(Duration::from_secs(1));
        world
    }

    /// Resets the longest step.
    fn begin(&mut self) {
        self.observer = Stopwatch::default();
    }

    /// Sends all requests to the leader at once.
    fn ask_all(&mut self, requests: impl Iterator<Item = Request>) {
        let leader = self.leader();
        for request in requests {
            let request = self.request(Caller::Operator, request);
            self.input(leader, request);
        }
        self.pass(Duration::ZERO);
    }

    fn order(&mut self, command: Command) {
        self.replies.clear();
        self.ask_all([Request::Propose(Proposal::Metadata(Box::new(command)))].into_iter());
        let is_done = |(_, reply): &(RequestId, Reply)| matches!(reply, Reply::Ordered { answer, .. } if answer.is_ok());
        assert!(self.replies.iter().any(is_done), "{:?}", self.replies);
    }

    fn tell(&self, row: &str, size: u64) {
        let (took, what) = &self.observer.longest;
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let most = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let memory = most.map_or("unknown", str::trim);
        println!("| {row} | {size} | {:.1} ms | {what} | {memory} |", took.as_secs_f64() * 1000.0);
    }
}

/// `size` voters execute a thousand commands.
fn members(size: u64) -> World {
    let mut world = World::on_disks(size.max(3), |_| formed(size.max(3)), |_| {});
    world.begin();
    for _ in 0..16 {
        let command = || Request::Propose(Proposal::Command(Bytes::from(vec![7; 256])));
        world.ask_all((0..64).map(|_| command()));
        world.pass(Duration::from_millis(50));
    }
    world
}

/// `size` sessions are opened, stored in a snapshot, and expire at the same time.
fn sessions(size: u64) -> World {
    let adapt = |config: &mut Config| config.limits.snapshot_entries = size;
    let mut world = World::on_disks(3, |_| formed(3), adapt);
    world.begin();
    for _ in 0..size.div_ceil(1024) {
        world.ask_all(
            (0..1024).map(|_| Request::Propose(Proposal::Open { lifetime: Duration::from_secs(60) })),
        );
    }
    world.pass(Duration::from_secs(61));
    world.ask_all([Request::Propose(Proposal::Command(Bytes::from_static(b"later")))].into_iter());
    world
}

/// A follower receives a state of this size.
fn state(mebibytes: u64) -> World {
    const VALUES_PER_MEBIBYTE: u64 = 256;
    let last = at(1000, 1);
    let durable = |me: u64| {
        let newborn = formed(2);
        if me == 2 {
            return newborn;
        }
        let mut map = KeyValue::default();
        for key in 0..mebibytes * VALUES_PER_MEBIBYTE {
            map.apply(last.index, &put(key, 4070));
        }
        let encoded = map.snapshot();
        drop(map);
        let state = ClusterState::default().snapshot(&encoded);
        let snapshot = newborn.snapshot.map(|snapshot| Snapshot { at: last, state, ..snapshot });
        Durable { snapshot, hard_state: HardState { commit: last.index, ..newborn.hard_state }, ..newborn }
    };
    let world = World::on_disks(2, durable, |_| {});
    assert_eq!(world.nodes[&2].status().stats.snapshots_installed, 1);
    world
}

fn put(key: u64, bytes: usize) -> Bytes {
    kv::Command::Put { key: key.to_string().into(), value: vec![7; bytes].into() }.encode()
}

fn callers(size: u64) -> World {
    flood(size, |key| Request::Propose(Proposal::Command(put(key, 256))))
}

fn readers(size: u64) -> World {
    flood(size, |key| Request::Query { query: key.to_string().into() })
}

/// Callers in the process of the leader fill each turn of its driver, and four turns pass before a follower answers.
fn flood(size: u64, request: impl Fn(u64) -> Request) -> World {
    const TURN: usize = 1024;
    let mut world = World::on_disks(3, |_| formed(3), |_| {});
    let leader = world.leader();
    world.begin();
    let mut inputs = (1..=size)
        .map(|id| Input::Request { id: RequestId::new(id), from: Caller::Client, request: request(id) })
        .peekable();
    while inputs.peek().is_some() {
        for _ in 0..4 {
            let turn: Vec<Input> = inputs.by_ref().take(TURN).collect();
            world.observer.step = Some(("a turn of requests".to_owned(), Clock::now()));
            world.step(leader, |node, now| {
                for input in turn {
                    node.handle(now, input);
                }
            });
        }
        world.pass(Duration::from_millis(5));
    }
    let served =
        world.replies.iter().filter(|(_, reply)| matches!(reply, Reply::Done { .. } | Reply::Answer { .. }));
    assert_eq!(served.count(), to_usize(size));
    world
}

fn registration(holder: u64) -> Registration {
    Registration {
        rack: Some(format!("rack{}", holder % 10)),
        ..Registration::new(
            node(holder),
            Token::new(0),
            BootId::new(1),
            format!("node{holder}:9093").parse().expect("a sound name"),
        )
    }
}

fn topic(number: u64, replicas: u16) -> TopicSpec {
    TopicSpec {
        name: format!("topic{number}"),
        replicas,
        min_in_sync: 1,
        recovery: Recovery::Manual,
        retention: Retention::default(),
    }
}

/// Returns a disk with a snapshot of `size` partitions. Each has three replicas, on nodes 2 and higher.
fn with_partitions(size: u64) -> Durable {
    let mut ledger = ClusterState::default();
    let mut last = BIRTH;
    let mut order = |ledger: &mut ClusterState, command: Command| {
        last = at(last.index.value() + 1, 1);
        let entry = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
        let applied = ledger.apply(last, &entry, |_| unreachable!("it is for the metadata"));
        let Applied::Metadata(ordered) = applied else { panic!("it was for the metadata") };
        assert!(ordered.answer.is_ok(), "{:?}", ordered.answer);
    };
    for holder in (2..=HOLDERS + 1).map(node) {
        order(&mut ledger, Command::RegisterNode(registration(holder.value())));
        let record = ledger.metadata().node(holder).expect("it has registered");
        let epoch = record.epoch;
        let seen = record.changed;
        order(&mut ledger, Command::UnfenceNode { node: holder, epoch, seen, applied: seen });
    }
    for number in 0..size / TOPIC {
        order(&mut ledger, Command::CreateTopic { spec: topic(number, 3), assignments: assignments(number) });
    }
    let state = ledger.snapshot(&KeyValue::default().snapshot());
    let newborn = formed(1);
    let snapshot = newborn.snapshot.map(|snapshot| Snapshot { at: last, state, ..snapshot });
    let hard_state = HardState { commit: last.index, ..newborn.hard_state };
    Durable { snapshot, hard_state, ..newborn }
}

fn assignments(topic: u64) -> Vec<Vec<NodeId>> {
    let replicas = |partition: u64| {
        let first = topic.wrapping_mul(7) + partition;
        (0..3).map(|place| node(2 + (first + place * 20) % HOLDERS)).collect()
    };
    (0..TOPIC).map(replicas).collect()
}

/// The controller of `size` partitions creates one more topic, and considers one node after the other dead.
fn partitions(size: u64) -> World {
    let adapt = |config: &mut Config| config.partitioning = Some(Partitioning::default());
    let mut world = World::on_disks(1, |_| with_partitions(size), adapt);
    world.begin();
    let spec = topic(size, 3);
    world.order(Command::CreateTopic { spec, assignments: assignments(size) });
    world.pass(Duration::from_secs(30));
    world
}

/// Clients without any metadata request that of `size` partitions, and a snapshot is built.
fn metadata(size: u64) -> World {
    let adapt = |config: &mut Config| config.limits.snapshot_entries = 1;
    let mut world = World::on_disks(1, |_| with_partitions(size), adapt);
    world.begin();
    world.ask_all([Request::Metadata, Request::Metadata].into_iter());
    world.ask_all([Request::Propose(Proposal::Command(Bytes::from_static(b"more")))].into_iter());
    world.pass(Duration::from_secs(5));
    world
}

/// A follower has no entries, and the other nodes have `size` of them.
fn entries_behind(size: u64) -> World {
    let command = Proposal::Command(Bytes::from(vec![7; 64])).seal(ClusterTime::default());
    let entries = || (2..size + 2).map(|index| Entry::of_command(at(index, 1), command.clone()));
    let durable = |me: u64| {
        let newborn = formed(3);
        if me == 3 {
            return newborn;
        }
        let hard_state = HardState { commit: LogIndex::new(size + 1), ..newborn.hard_state };
        Durable { hard_state, entries: entries().collect(), ..newborn }
    };
    let mut world = World::on_disks(3, durable, |config| {
        config.limits = Limits { snapshot_entries: 2_000_000, snapshot_bytes: 1 << 40, ..config.limits };
    });
    world.pass(Duration::from_secs(10));
    let applied = |node: &Node<KeyValue>| node.indexes().map_or(0, |indexes| indexes.applied.value());
    assert!(world.nodes.values().all(|node| applied(node) > size), "everybody has everything");
    world
}

/// A topic of `size` partitions with one record each is deleted.
fn partitions_deleted(size: u64) -> World {
    let adapt = |config: &mut Config| config.partitioning = Some(Partitioning::default());
    let mut world = World::on_disks(1, |_| formed(1), adapt);
    world.pass(Duration::from_secs(5));
    world.order(Command::CreateTopic { spec: topic(1, 1), assignments: vec![vec![node(1)]; to_usize(size)] });
    world.pass(Duration::from_secs(1));
    let found = world.nodes[&1].metadata().topic_named("topic1").map(|(topic, _)| topic);
    let topic: TopicId = found.expect("it was created");
    let records = records::encode(&[Record { key: None, value: Bytes::from(vec![7; 100]) }]);
    for first in (0..size).step_by(500) {
        world.replies.clear();
        let produce = |number| {
            let partition = PartitionId { topic, number: u32::try_from(number).expect("it fits") };
            let acks = Acks::All;
            let timeout = Duration::from_secs(10);
            let ask = PartitionRequest::Produce(Produce {
                acks,
                timeout,
                count: 1,
                stamp: None,
                records: records.clone(),
            });
            Request::Ask { partition, epoch: None, ask }
        };
        world.ask_all((first..size.min(first + 500)).map(produce));
        let is_written = |(_, reply): &(RequestId, Reply)| matches!(reply, Reply::Told(Ok(_)));
        assert!(world.replies.iter().all(is_written), "{:?}", world.replies.first());
    }
    world.begin();
    world.order(Command::DeleteTopic { topic });
    world.pass(Duration::from_secs(1));
    world
}

/// Returns the beginning of a value's debug output. The rest may be long, and is not formatted.
fn head(what: &impl Debug) -> String {
    struct Head(String);

    impl Write for Head {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.push_str(text);
            if self.0.len() > 40 { Err(fmt::Error) } else { Ok(()) }
        }
    }

    let mut head = Head(String::new());
    // The write fails when there is enough text.
    let _ = write!(head, "{what:?}");
    let is_name = |letter: &char| letter.is_alphanumeric() || *letter == '(';
    head.0.chars().take_while(is_name).collect::<String>().replace('(', " ")
}
