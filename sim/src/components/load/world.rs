//! Three nodes on a network with uniformly distributed latency. Their turns and background jobs take time.
//!
//! In one *turn*, a node handles its pending inputs and timers.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::effort;
use rivven_cluster::id::NodeId;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{
    Caller, Limits, MemoryStorage, Message, NodeInput, NodeMachine, NodeOutput, Reply, Request, Storage as _,
    StoreTask,
};
use rivven_cluster::primitives::saturating_u32;
use rivven_cluster::raft::Body;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use crate::components::driver::{Driver, Processes, Work, node_config, node_id_of_peer, three_node_ids};

/// Time that each input takes, in addition to the CPU [`effort`] that the node reports.
const INPUT_TIME: Duration = Duration::from_micros(1);
/// Longest time that a node may take for one turn.
const TURN_TIME_MAX: Duration = Duration::from_millis(20);
/// Time that each storage operation takes, including its sync.
pub(super) const SYNC_TIME: Duration = Duration::from_micros(300);
/// Time that a background job takes, such as encoding the largest snapshot.
const JOB_TIME: Duration = Duration::from_millis(15);

pub(super) struct World {
    pub(super) processes: Processes<NodeId, KeyValue>,
    pub(super) rng: Stream,
    pub(super) isolated_nodes: BTreeSet<NodeId>,
    /// Longest time that a message takes. It takes at least half as long.
    pub(super) latency_max: Duration,
    /// Number of successful requests.
    pub(super) success_count: u64,
    /// Number of Raft heartbeats that were sent.
    pub(super) heartbeat_count: u64,
    limits: Limits,
    disks: SortedMap<NodeId, MemoryStorage>,
    /// Arrival time of the last message, by sender and recipient. No message overtakes another.
    last_arrivals: SortedMap<(NodeId, NodeId), Instant>,
}

impl World {
    /// Forms a cluster, and runs it until it is idle.
    pub(super) fn start(mut rng: Stream, limits: Limits) -> World {
        let mut world = World {
            processes: Processes::new(),
            latency_max: Duration::from_micros(rng.between(100, 2000)),
            rng,
            isolated_nodes: BTreeSet::new(),
            success_count: 0,
            heartbeat_count: 0,
            limits,
            disks: SortedMap::new(),
            last_arrivals: SortedMap::new(),
        };
        for id in three_node_ids() {
            world.restart(id);
        }
        world.run_for(Duration::from_secs(8));
        world
    }

    /// Starts a new process of a node from its disk. It replaces the previous process, if there is one.
    pub(super) fn restart(&mut self, id: NodeId) {
        let durable = self.disks.entry(id).or_default().recover().expect("memory does not fail");
        let seed = Seed::new(self.rng.draw());
        let now = self.processes.now;
        let machine =
            NodeMachine::start(node_config(id, self.limits), seed, durable, KeyValue::default(), now);
        self.processes.start(id, machine.expect("a sound disk"));
        self.processes.connect_to_peers(id);
    }

    /// Returns the leader, and then the followers.
    pub(super) fn leader_and_followers(&self) -> [NodeId; 3] {
        let mut nodes = three_node_ids();
        let is_leader = |id: &NodeId| self.processes.node(*id).has_committed_in_its_term();
        // `false` sorts first.
        nodes.sort_by_key(|id| !is_leader(id));
        nodes
    }

    /// Submits a request from within the process of a node, so without network latency.
    pub(super) fn send_request(&mut self, node: NodeId, request: Request) {
        let input = self.processes.register_request(node, Caller::Operator, request);
        self.processes.schedule(node, Duration::ZERO, Work::Input(input));
    }

    fn send_message(&mut self, from: NodeId, to: NodeId, message: Message) {
        let is_heartbeat =
            matches!(&message, Message::Raft(raft) if matches!(raft.body, Body::Heartbeat { .. }));
        if is_heartbeat {
            self.heartbeat_count += 1;
        }
        if self.isolated_nodes.contains(&from) || self.isolated_nodes.contains(&to) {
            self.processes.schedule(from, Duration::ZERO, Work::Input(NodeInput::unreachable(to)));
            return;
        }
        let now = self.processes.now;
        let latency_percent = saturating_u32(self.rng.between(50, 100));
        let latency = self.latency_max * latency_percent / 100;
        let last_arrival = self.last_arrivals.entry((from, to)).or_insert(now);
        let arrives_at = (now + latency).max(*last_arrival);
        *last_arrival = arrives_at;
        self.processes.schedule(
            to,
            arrives_at.saturating_since(now),
            Work::Input(NodeInput::message(from, message.into())),
        );
    }
}

impl Driver for World {
    type Host = NodeId;
    type Machine = KeyValue;

    fn processes(&mut self) -> &mut Processes<NodeId, KeyValue> {
        &mut self.processes
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the other outputs")]
    fn handle_output(&mut self, id: NodeId, output: NodeOutput) {
        match output {
            NodeOutput::Store(task) => self.processes.schedule(id, SYNC_TIME, Work::StoreTask(task)),
            NodeOutput::Job(job) => self.processes.schedule(id, JOB_TIME, Work::Job(job)),
            NodeOutput::Send { to, message } => {
                self.send_message(id, node_id_of_peer(&to).expect("a member"), message.into())
            }
            NodeOutput::Reply { reply, .. } => {
                let is_success = matches!(reply.into(), Reply::Done { .. } | Reply::Answer { .. });
                if is_success {
                    self.success_count += 1;
                }
            }
            _ => {}
        }
    }

    fn run_task(&mut self, id: NodeId, task: StoreTask) -> NodeInput {
        task.run(self.disks.entry(id).or_default())
    }

    fn end_turn(&mut self, id: NodeId, input_count: u32) {
        // Handling the timers costs as much as one more input.
        let input_time = INPUT_TIME * (input_count + 1);
        let spent_effort_units = saturating_u32(effort::take());
        let effort_time = effort::UNIT * spent_effort_units;
        let elapsed = input_time + effort_time;
        assert!(elapsed <= TURN_TIME_MAX, "one step of node {id} takes {elapsed:?}");
        self.processes.process_mut(id).busy_until = self.processes.now + elapsed;
    }
}
