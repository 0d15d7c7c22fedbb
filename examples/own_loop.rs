//! Three sans-IO nodes and a client in one loop, with a simulated network, disk and clock.
//!
//! ```text
//! cargo run --release --example own_loop
//! ```
//!
//! The nodes bootstrap a cluster and apply a client's commands. Then one of them crashes and restarts from its disk. The
//! network is a queue, each disk is a value and the clock is a number, so the loop never blocks and every run is the same.
//! The client is a sans-IO machine too: it finds the leader and decides when to retry.
//!
//! `tcp_node.rs` drives a node with real sockets and real files.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rivven_cluster::client::{ClientError, ClientInput, ClientMachine, ClientOutput, Nodes};
use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::kv::{self, KeyValue};
use rivven_cluster::proto::machine::Machine;
use rivven_cluster::proto::node::{Caller, Config, LinkState, MemoryStorage, Peer, Reply, Request, Storage};
use rivven_cluster::proto::node::{NodeInput, NodeMachine, NodeOutput};
use rivven_cluster::proto::time::WallSeconds;
use rivven_cluster::proto::{rng::Seed, session::Proposal, time::Instant};

const NODES: u64 = 3;

fn id(node: u64) -> NodeId {
    NodeId::new(node).expect("node IDs start at 1")
}

fn name(node: u64) -> PeerName {
    format!("node{node}.example:9093").parse().expect("a host and a port")
}

/// Returns the number of the node at an address.
fn node_at(address: &PeerName) -> u64 {
    (1..=NODES).find(|node| *address == name(*node)).expect("one of the three")
}

type Node = NodeMachine<KeyValue>;

/// Everything outside the nodes: the clock, the network and the disks.
#[derive(Default)]
struct World {
    now: Instant,
    /// Inputs in flight, each with the node that receives it.
    under_way: VecDeque<(u64, NodeInput)>,
    /// The durable state of each node.
    disks: BTreeMap<u64, MemoryStorage>,
    /// Requests that are pending at the nodes, each with the client's request ID and attempt number.
    asked: BTreeMap<RequestId, (u64, u64)>,
    /// Replies on their way to the client.
    replies: Vec<(RequestId, Reply)>,
}

impl World {
    /// Starts a node from its disk. The seed must differ between nodes and between starts.
    fn start(&mut self, number: u64) -> Node {
        let peers = (1..=NODES).filter(|peer| *peer != number).map(name).collect();
        let config = Config::new(id(number), name(number), peers);
        let durable = self.disks.entry(number).or_default().recover().expect("memory does not fail");
        let seed = Seed::new(durable.boot.value() * NODES + number);
        let mut node = NodeMachine::start(config, seed, durable, KeyValue::default(), self.now)
            .expect("a disk that only this node has written");
        self.drain(number, &mut node);
        node
    }

    /// Performs all outputs of a node.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the outputs of later releases")]
    fn drain(&mut self, number: u64, node: &mut Node) {
        while let Some(output) = node.poll() {
            match output {
                NodeOutput::Send { to, message } => {
                    let to = match to {
                        Peer::Node(node) => node.value(),
                        Peer::Address(address) => node_at(&address),
                    };
                    self.under_way.push_back((to, NodeInput::message(id(number), message)));
                }
                // A connection comes up at once, and never breaks.
                NodeOutput::Dial(address) => {
                    let up = LinkState::Up { node: id(node_at(&address)) };
                    self.under_way.push_back((number, NodeInput::link(address, up)));
                }
                NodeOutput::Reply { id, reply } => self.replies.push((id, reply.into())),
                // A real driver runs these two on other threads.
                NodeOutput::Store(task) => {
                    let disk = self.disks.entry(number).or_default();
                    self.under_way.push_back((number, task.run(disk)));
                }
                NodeOutput::Job(job) => self.under_way.push_back((number, job.run())),
                NodeOutput::ReadWallClock => {
                    let time = WallSeconds(0).plus(self.now.saturating_since(Instant::ORIGIN));
                    self.under_way.push_back((number, NodeInput::wall_clock(time)));
                }
                NodeOutput::Event(event) => println!("{:>10}  node {number}: {event:?}", self.now),
                NodeOutput::Stop(result) => panic!("node {number} stops: {result:?}"),
                _ => {}
            }
        }
    }

    /// Handles the next event: an input in flight, or else the earliest deadline.
    fn step(&mut self, nodes: &mut BTreeMap<u64, Node>, client: &mut ClientMachine) {
        let number = match self.under_way.pop_front() {
            Some((number, input)) => {
                nodes.get_mut(&number).expect("a node").handle(self.now, input);
                number
            }
            None => {
                let due = |(number, node): (&u64, &Node)| Some((node.deadline()?, *number));
                let (at, number) = nodes.iter().filter_map(due).min().expect("some node has a deadline");
                if let Some(wakes) = client.deadline().filter(|wakes| *wakes <= at) {
                    self.now = self.now.max(wakes);
                    return client.handle_timeout(self.now);
                }
                self.now = self.now.max(at);
                nodes.get_mut(&number).expect("a node").handle_timeout(self.now);
                number
            }
        };
        self.drain(number, nodes.get_mut(&number).expect("a node"));
        for (id, reply) in self.replies.drain(..) {
            if let Some((id, attempt)) = self.asked.remove(&id) {
                client.handle(self.now, ClientInput::Answered { id, attempt, outcome: Ok(reply) });
            }
        }
    }

    /// Submits a request to the client, and runs the loop until it completes.
    fn ask(
        &mut self,
        nodes: &mut BTreeMap<u64, Node>,
        client: &mut ClientMachine,
        id: u64,
        request: Request,
    ) -> Result<Reply, ClientError> {
        let until = self.now + Duration::from_secs(10);
        client.handle(self.now, ClientInput::Ask { id, request, until });
        loop {
            while let Some(output) = client.poll() {
                match output {
                    ClientOutput::Send { id, attempt, to, request } => {
                        let request_id = RequestId::new(id << 16 | attempt);
                        self.asked.insert(request_id, (id, attempt));
                        let input = NodeInput::request(request_id, Caller::Client, request.into());
                        self.under_way.push_back((node_at(&to), input));
                    }
                    ClientOutput::Done { result, .. } => return result,
                }
            }
            self.step(nodes, client);
        }
    }
}

fn main() -> Result<(), ClientError> {
    let mut world = World::default();
    let mut nodes: BTreeMap<u64, Node> = (1..=NODES).map(|number| (number, world.start(number))).collect();
    let mut client = ClientMachine::new(Nodes::new((1..=NODES).map(name).collect()), Seed::new(9));
    for cup in 0..5 {
        if cup == 3 {
            // The crash loses the inputs that were in flight to the node.
            world.under_way.retain(|(number, _)| *number != 1);
            nodes.insert(1, world.start(1));
            println!("{:>10}  node 1 crashed and restarted", world.now);
        }
        let command = kv::Command::Put { key: "tea".into(), value: format!("cup {cup}").into() };
        let request = Request::Propose(Proposal::Command(command.encode()));
        if let Reply::Done { at, .. } = world.ask(&mut nodes, &mut client, cup, request)? {
            println!("{:>10}  command {cup} is committed at index {}", world.now, at.index);
        }
    }
    let tea = world.ask(&mut nodes, &mut client, 5, Request::Query { query: "tea".into() })?;
    let Reply::Answer { answer, .. } = tea else { panic!("unexpected reply to a query: {tea:?}") };
    assert_eq!(kv::Answer::decode(&answer), Ok(kv::Answer::Value(Some("cup 4".into()))));
    assert!(nodes.values().all(|node| node.membership().is_some()), "all three are members");
    Ok(())
}
