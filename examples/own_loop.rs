//! Nodes and a client in a custom loop, without tokio, QUIC or files.
//!
//! ```text
//! cargo run --release --example own_loop
//! ```
//!
//! Three nodes form a cluster and execute the commands of a client. Then one of them crashes, and is started again from its disk.
//! The example shows everything that a driver must do for a
//! node. It passes in the events and the current time, handles all outputs before it sleeps, makes a batch durable before it
//! confirms it, and calls `handle_timeout` at the deadline. The client is driven in the same way: it finds the leader, and
//! decides when a request is sent again. The network is a queue, the disk a value, and time only a number, so the loop never
//! waits. With a socket, a file and a clock instead, it becomes a broker.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::client::{ClientError, ClientInput, ClientMachine, ClientOutput, Nodes};
use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::kv::{self, KeyValue};
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Caller, Config, Durable, Input, LinkState, Node, Output, Peer, Reply, Request};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::Proposal;
use rivven_cluster::time::Instant;

const NODES: u64 = 3;

fn id(node: u64) -> NodeId {
    NodeId::new(node).expect("ids count from 1")
}

fn name(node: u64) -> PeerName {
    format!("node{node}.example:9093").parse().expect("a host and a port")
}

/// Starts a process from what is on its disk. Each start needs another seed.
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
    /// What each node has made durable.
    disks: BTreeMap<u64, Durable>,
    /// Requests of the client at the nodes, each with its number and that of the attempt.
    asked: BTreeMap<RequestId, (u64, u64)>,
    /// Replies on their way to the client.
    replies: Vec<(RequestId, Reply)>,
}

impl World {
    /// Carries out all outputs of a node.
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
                // All connections are up from the start, and there is no gossip and no partition.
                Output::Dial(_) | Output::HangUp(_) | Output::Gossip(_) | Output::Read { .. } => {}
                Output::Reply { id, reply } => self.replies.push((id, reply)),
                Output::Event(event) => println!("{:>10}  node {number}: {event:?}", self.now),
                // `poll_job` returns its job after the drain.
                Output::BuildSnapshot => {}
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

    /// Carries out a request of the client.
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
            // What was on its way to the process is lost.
            world.under_way.retain(|(number, _)| *number != 1);
            nodes.insert(1, start(1, &world.disks[&1], world.now));
            world.connect(1);
            println!("{:>10}  node 1 has crashed, and starts again", world.now);
        }
        let command = kv::Command::Put { key: "tea".into(), value: Bytes::from(format!("cup {cup}")) };
        let request = Request::Propose(Proposal::Command(command.encode()));
        if let Reply::Done { at, .. } = world.ask(&mut nodes, &mut client, cup, request)? {
            println!("{:>10}  command {cup} is committed at index {}", world.now, at.index);
        }
    }
    let tea = world.ask(&mut nodes, &mut client, 5, Request::Query { query: "tea".into() })?;
    let Reply::Answer { answer, .. } = tea else { panic!("a query is not answered with {tea:?}") };
    assert_eq!(kv::Answer::decode(&answer), Ok(kv::Answer::Value(Some("cup 4".into()))));
    assert!(world.disks.values().all(|disk| disk.snapshot.is_some()), "all three are members");
    Ok(())
}
