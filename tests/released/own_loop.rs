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
//! `tcp_node.rs` drives a node with real sockets and a real file.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rivven_cluster::client::{ClientError, ClientInput, ClientMachine, ClientOutput, Nodes};
use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::kv::{self, KeyValue};
use rivven_cluster::proto::machine::Machine;
use rivven_cluster::proto::node::{Caller, Config, Durable, Input, LinkState, Node, Output, Peer};
use rivven_cluster::proto::node::{Reply, Request};
use rivven_cluster::proto::{rng::Seed, session::Proposal, time::Instant};

const NODES: u64 = 3;

fn id(node: u64) -> NodeId {
    NodeId::new(node).expect("node IDs start at 1")
}

fn name(node: u64) -> PeerName {
    format!("node{node}.example:9093").parse().expect("a host and a port")
}

/// Starts a node from its disk. The seed must differ between nodes and between starts.
fn start(node: u64, disk: &Durable, now: Instant) -> Node<KeyValue> {
    let config =
        Config::new(id(node), name(node), (1..=NODES).filter(|peer| *peer != node).map(name).collect());
    let seed = Seed::new(disk.boot.value() * NODES + node);
    Node::start(config, seed, disk.clone(), KeyValue::default(), now)
        .expect("a disk that only this node has written")
}

/// Everything outside the nodes: the clock, the network and the disks.
#[derive(Default)]
struct World {
    now: Instant,
    /// Inputs in flight, each with the node that receives it.
    under_way: VecDeque<(u64, Input)>,
    /// The durable state of each node.
    disks: BTreeMap<u64, Durable>,
    /// Requests that are pending at the nodes, each with the client's request ID and attempt number.
    asked: BTreeMap<RequestId, (u64, u64)>,
    /// Replies on their way to the client.
    replies: Vec<(RequestId, Reply)>,
}

impl World {
    /// Performs all outputs of a node.
    fn drain(&mut self, number: u64, node: &mut Node<KeyValue>) {
        while let Some(output) = node.poll() {
            match output {
                Output::Write(batch) => {
                    self.disks.entry(number).or_default().apply(&batch);
                    self.under_way.push_back((number, Input::Written(batch.id)));
                }
                Output::Send { to, message } => {
                    let to = (1..=NODES)
                        .find(|peer| to == Peer::Node(id(*peer)) || to == Peer::Address(name(*peer)));
                    self.under_way.extend(to.map(|to| (to, Input::Message { from: id(number), message })));
                }
                // All connections are up from the start, and gossip and partitions are off.
                Output::Dial(_) | Output::HangUp(_) | Output::Gossip(_) | Output::Read { .. } => {}
                Output::Reply { id, reply } => self.replies.push((id, reply)),
                Output::Event(event) => println!("{:>10}  node {number}: {event:?}", self.now),
                // This only announces a job, which `poll_job` returns below.
                Output::BuildSnapshot => {}
                // A later batch contains the snapshot, and `Durable::apply` keeps it.
                Output::SaveSnapshot(_) => self.under_way.push_back((number, Input::SnapshotSaved)),
            }
        }
        // A real driver runs each job on another thread.
        while let Some(job) = node.poll_job() {
            self.under_way.push_back((number, job.run()));
        }
    }

    /// Handles the next event: an input in flight, or else the earliest deadline.
    fn step(&mut self, nodes: &mut BTreeMap<u64, Node<KeyValue>>, client: &mut ClientMachine) {
        let number = match self.under_way.pop_front() {
            Some((number, input)) => {
                nodes.get_mut(&number).expect("a node").handle(self.now, input);
                number
            }
            None => {
                let due = |(number, node): (&u64, &Node<KeyValue>)| Some((node.deadline()?, *number));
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

    /// Reports to a node that it is connected to all others.
    fn connect(&mut self, number: u64) {
        for peer in (1..=NODES).filter(|peer| *peer != number) {
            let up = Input::Link { name: name(peer), state: LinkState::Up { node: id(peer) } };
            self.under_way.push_back((number, up));
        }
    }

    /// Submits a request to the client, and runs the loop until it completes.
    fn ask(
        &mut self,
        nodes: &mut BTreeMap<u64, Node<KeyValue>>,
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
                        let node = (1..=NODES).find(|node| to == name(*node)).expect("one of the three");
                        let request_id = RequestId::new(id << 16 | attempt);
                        self.asked.insert(request_id, (id, attempt));
                        let input = Input::Request { id: request_id, from: Caller::Client, request };
                        self.under_way.push_back((node, input));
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
    let empty = Durable::default();
    let mut nodes: BTreeMap<u64, _> =
        (1..=NODES).map(|node| (node, start(node, &empty, world.now))).collect();
    (1..=NODES).for_each(|number| world.connect(number));
    let mut client = ClientMachine::new(Nodes::new((1..=NODES).map(name).collect()), Seed::new(9));
    for cup in 0..5 {
        if cup == 3 {
            // The crash loses the inputs that were in flight to the node.
            world.under_way.retain(|(number, _)| *number != 1);
            nodes.insert(1, start(1, &world.disks[&1], world.now));
            world.connect(1);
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
    assert!(world.disks.values().all(|disk| disk.snapshot.is_some()), "all three are members");
    Ok(())
}
