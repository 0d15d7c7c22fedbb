//! Three nodes on an even network, whose steps and jobs take time.

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use rivven_cluster::effort;
use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Config, Durable, Input, Limits, LinkState, Message, Node, Output, Peer, Reply, Request,
};
use rivven_cluster::primitives::{saturating_u32, to_u64};
use rivven_cluster::raft::Body;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use crate::kit::runtime::event_queue::Queue;

/// Maximum number of inputs in one turn, as in the production driver.
const INPUTS_PER_TURN: usize = 1024;
/// Time that each input takes, beside the effort that the node reports.
const INPUT_COST: Duration = Duration::from_micros(1);
const STEP_MAX: Duration = Duration::from_millis(20);
pub(super) const SYNC: Duration = Duration::from_micros(300);

pub(super) struct Host {
    pub(super) node: Node<KeyValue>,
    durable: Durable,
    inbox: VecDeque<Input>,
    /// Time until which the process works or is paused.
    pub(super) busy_until: Instant,
    pub(super) is_cut_off: bool,
    /// Number of the process. Inputs for an earlier one are lost.
    process: u64,
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) random: Stream,
    pub(super) hosts: SortedMap<NodeId, Host>,
    /// Longest time that a message takes. It takes at least half as long.
    pub(super) latency: Duration,
    /// Numbers of successful requests, and of heartbeats.
    pub(super) served: u64,
    pub(super) heartbeats: u64,
    limits: Limits,
    queue: Queue<(NodeId, u64, Input)>,
    /// Arrival of the last message on each link. No message overtakes another.
    links: SortedMap<(NodeId, NodeId), Instant>,
    request: RequestId,
}

fn ids() -> impl Iterator<Item = NodeId> {
    (1..=3).filter_map(NodeId::new)
}

fn name(id: NodeId) -> PeerName {
    format!("node{id}:9093").parse().expect("a host and a port")
}

impl World {
    /// Forms a cluster, and lets it come to rest.
    pub(super) fn start(mut random: Stream, limits: Limits) -> World {
        let latency = Duration::from_micros(random.between(100, 2000));
        let (hosts, queue, links, request) = Default::default();
        let mut world = World {
            now: Instant::ORIGIN,
            random,
            hosts,
            latency,
            served: 0,
            heartbeats: 0,
            limits,
            queue,
            links,
            request,
        };
        for id in ids() {
            world.restart(id);
        }
        world.pass(Duration::from_secs(8));
        world
    }

    pub(super) fn restart(&mut self, id: NodeId) {
        let (durable, process) =
            self.hosts.remove(&id).map(|host| (host.durable, host.process + 1)).unwrap_or_default();
        let peers = || ids().filter(move |peer| *peer != id);
        let config = Config { limits: self.limits, ..Config::new(id, name(id), peers().map(name).collect()) };
        let node = Node::start(
            config,
            Seed::new(self.random.draw()),
            durable.clone(),
            KeyValue::default(),
            self.now,
        )
        .expect("a sound disk");
        let inbox =
            peers().map(|node| Input::Link { name: name(node), state: LinkState::Up { node } }).collect();
        for peer in self.hosts.values_mut() {
            peer.inbox.push_back(Input::Unreachable(id));
        }
        self.hosts
            .insert(id, Host { node, durable, inbox, busy_until: self.now, is_cut_off: false, process });
    }

    pub(super) fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("one of the three")
    }

    /// Returns the leader, and then the followers.
    pub(super) fn roles(&self) -> [NodeId; 3] {
        let mut all: Vec<NodeId> = ids().collect();
        all.sort_by_key(|id| !self.hosts[id].node.has_committed_in_its_term());
        all.try_into().expect("there are three")
    }

    /// Lets a caller in the process of a node send a request.
    pub(super) fn ask(&mut self, at: NodeId, request: Request) {
        self.request = self.request.next();
        let input = Input::Request { id: self.request, from: Caller::Operator, request };
        self.host(at).inbox.push_back(input);
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.reaches(time, |_| false);
    }

    /// Runs until a condition holds. Returns whether it did so in time.
    pub(super) fn reaches(&mut self, time: Duration, holds: impl Fn(&World) -> bool) -> bool {
        let end = self.now + time;
        while !holds(self) {
            let due = |host: &Host| if host.inbox.is_empty() { host.node.deadline() } else { Some(self.now) };
            let turn =
                self.hosts.iter().filter_map(|(id, host)| Some((due(host)?.max(host.busy_until), Some(*id))));
            let arrival = self.queue.next_at().map(|at| (Instant::from_nanos(at), None));
            let Some((at, turn)) = turn.chain(arrival).min().filter(|(at, _)| *at <= end) else {
                self.now = end;
                return false;
            };
            self.now = self.now.max(at);
            if let Some(id) = turn {
                self.turn(id);
            } else if let Some((_, (to, process, input))) = self.queue.pop()
                && self.hosts[&to].process == process
            {
                self.host(to).inbox.push_back(input);
            }
        }
        true
    }

    fn turn(&mut self, id: NodeId) {
        let now = self.now;
        let host = self.host(id);
        let (_, mut took) = (effort::take(), INPUT_COST);
        for input in host.inbox.drain(..host.inbox.len().min(INPUTS_PER_TURN)) {
            host.node.handle(now, input);
            took += INPUT_COST;
        }
        if host.node.deadline().is_some_and(|deadline| deadline <= now) {
            host.node.handle_timeout(now);
        }
        let outputs: Vec<Output> = core::iter::from_fn(|| host.node.poll()).collect();
        took += effort::UNIT * saturating_u32(effort::take());
        assert!(took <= STEP_MAX, "one step of node {id} takes {took:?}");
        host.busy_until = now + took;
        for output in outputs {
            self.carry_out(id, now + took, output);
        }
    }

    fn carry_out(&mut self, id: NodeId, now: Instant, output: Output) {
        let for_bytes = |state: &Bytes| SYNC + Duration::from_nanos(to_u64(state.len()));
        let (to, at, input) = match output {
            Output::Write(batch) => {
                self.host(id).durable.apply(&batch);
                (id, now + SYNC, Input::Written(batch.id))
            }
            Output::BuildSnapshot => {
                let state = self.host(id).node.take_job().expect("it was announced").write();
                (id, now + for_bytes(&state), Input::SnapshotBuilt(state))
            }
            Output::SaveSnapshot(snapshot) => (id, now + for_bytes(&snapshot.state), Input::SnapshotSaved),
            Output::Send { to, message } => {
                let Some(to) = ids().find(|peer| to == Peer::Node(*peer) || to == Peer::Address(name(*peer)))
                else {
                    return;
                };
                self.heartbeats += u64::from(
                    matches!(&message, Message::Raft(raft) if matches!(raft.body, Body::Heartbeat { .. })),
                );
                if self.hosts[&id].is_cut_off || self.hosts[&to].is_cut_off {
                    return self.host(id).inbox.push_back(Input::Unreachable(to));
                }
                let delay = self.latency * u32::try_from(self.random.between(50, 100)).unwrap_or(100) / 100;
                let arrival = self.links.entry((id, to)).or_insert(now);
                *arrival = (now + delay).max(*arrival);
                (to, *arrival, Input::Message { from: id, message })
            }
            Output::Reply { reply, .. } => {
                return self.served += u64::from(matches!(reply, Reply::Done { .. } | Reply::Answer { .. }));
            }
            Output::Read { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Gossip(_)
            | Output::Event(_) => return,
        };
        self.queue.push(at.as_nanos(), (to, self.hosts[&to].process, input));
    }
}
