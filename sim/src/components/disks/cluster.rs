//! The nodes, their disks and their network. A message is lost only if its recipient is down, or its link is cut.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rivven_cluster::KeyValue;
use rivven_cluster::driver::{Owner, SegmentStorage, Storage as _};
use rivven_cluster::id::{NodeId, RequestId};
use rivven_cluster::node::{
    Caller, Config, Event, Lane, NodeInput, NodeMachine, NodeOutput, Partitioning, Peer, Reply, Request,
    StoreTask,
};
use rivven_cluster::partition::controller::Settings;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;

use super::rules::Checker;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::world::identities::node_id;
use crate::components::driver::{Driver, Processes, Work, address, link_up_input};
use crate::kit::runtime::choice::pick;

pub(super) const SEGMENT_BYTES: u64 = 64 * 1024;
/// Size of a disk that no run fills, in segments.
const LARGE_DISK_SEGMENTS: u64 = 1000;
/// Time that a message, a task of a store or a job takes.
const LATENCY: Duration = Duration::from_millis(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a fenced node is evacuated.
pub(super) const REPLACE_AFTER: Duration = Duration::from_secs(4);

pub(super) struct Host {
    pub(super) rack: Option<String>,
    pub(super) capacity_bytes: u64,
    folder: SimFolder,
    /// The store of the running process.
    store: Option<SegmentStorage<SimFolder>>,
}

pub(super) struct Cluster {
    pub(super) rng: Stream,
    pub(super) hosts: SortedMap<NodeId, Host>,
    pub(super) processes: Processes<NodeId, KeyValue>,
    /// Links that carry no records, each from its first node to its second.
    pub(super) cut_links: BTreeSet<(NodeId, NodeId)>,
    pub(super) checker: Checker,
    replies: SortedMap<RequestId, Reply>,
    verbose: bool,
}

impl Cluster {
    pub(super) fn new(mut rng: Stream, verbose: bool) -> Cluster {
        let rack_count = *pick(&mut rng, &[0, 2, 3, 3]);
        let mut hosts = SortedMap::new();
        for number in 1..=rng.between(3, 7) {
            // The first node holds all records of a restored topic.
            let segment_count = if number == 1 {
                LARGE_DISK_SEGMENTS
            } else {
                *pick(&mut rng, &[9, 12, 20, LARGE_DISK_SEGMENTS])
            };
            let capacity_bytes = segment_count * SEGMENT_BYTES;
            let folder = SimFolder::default();
            folder.limit_free_space(Some(capacity_bytes));
            let rack = if rack_count == 0 { None } else { Some(format!("rack{}", number % rack_count)) };
            if verbose {
                println!("node {number} is in {rack:?}, and has room for {segment_count} segments");
            }
            hosts.insert(node_id(number), Host { rack, capacity_bytes, folder, store: None });
        }
        Cluster {
            rng,
            hosts,
            processes: Processes::new(),
            cut_links: BTreeSet::new(),
            checker: Checker::default(),
            replies: SortedMap::new(),
            verbose,
        }
    }

    pub(super) fn print_event(&self, text: fmt::Arguments<'_>) {
        if self.verbose {
            println!("{} {text}", self.processes.now);
        }
    }

    pub(super) fn node_ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    /// Returns the newest metadata of any node.
    pub(super) fn metadata(&self) -> &Metadata {
        &self.checker.metadata
    }

    /// Starts a node, unless it runs.
    pub(super) fn start(&mut self, node: NodeId) {
        if self.processes.running.contains_key(&node) {
            return;
        }
        self.print_event(format_args!("node {node} starts"));
        self.checker.down_before_surplus.remove(&node);
        let config = self.config(node);
        let host = self.hosts.get_mut(&node).expect("each node has a host");
        let owner = Owner { cluster: "sim".parse().expect("a valid name"), node };
        let salt = node.value();
        let store =
            SegmentStorage::resume_sized(host.folder.attach(), &owner, salt, SEGMENT_BYTES, |_progress| {});
        let durable = host.store.insert(store.expect("a sound disk")).recover().expect("a sound disk");
        let seed = Seed::new(self.rng.draw());
        let machine = NodeMachine::start(config, seed, durable, KeyValue::default(), self.processes.now);
        self.processes.start(node, machine.expect("a valid configuration"));
        // The new process connects to its peers, which learn that the previous process is gone.
        for peer in self.node_ids().into_iter().filter(|peer| *peer != node) {
            self.processes.schedule(node, Duration::ZERO, Work::Input(link_up_input(peer)));
            self.processes.schedule(peer, Duration::ZERO, Work::Input(NodeInput::unreachable(node)));
        }
        self.drain(node);
    }

    pub(super) fn stop(&mut self, node: NodeId) {
        self.print_event(format_args!("node {node} stops"));
        self.processes.running.remove(&node);
        self.hosts.get_mut(&node).expect("each node has a host").store = None;
    }

    /// Sends a request of an operator, and returns its reply if one comes in time.
    pub(super) fn call_node(&mut self, node: NodeId, request: Request) -> Option<Reply> {
        if !self.processes.running.contains_key(&node) {
            return None;
        }
        let input = self.processes.register_request(node, Caller::Operator, request);
        let id = self.processes.last_request_id;
        self.handle_and_drain(node, input);
        self.run_until(Duration::from_secs(2), |cluster| cluster.replies.contains_key(&id));
        self.replies.remove(&id)
    }

    fn config(&self, node: NodeId) -> Config {
        let peers = self.node_ids().into_iter().filter(|peer| *peer != node).map(address).collect();
        let mut config = Config::new(node, address(node), peers);
        config.limits.founding_delay = Duration::ZERO;
        config.limits.snapshot_bytes = 4 * SEGMENT_BYTES;
        let settings = Settings {
            beat_interval: HEARTBEAT_INTERVAL,
            fence_delay: HEARTBEAT_INTERVAL * 3,
            silence_max: HEARTBEAT_INTERVAL * 6,
            unfence_hold: HEARTBEAT_INTERVAL,
            unfence_hold_max: HEARTBEAT_INTERVAL * 5,
            replace_after: REPLACE_AFTER,
            plan_patience: HEARTBEAT_INTERVAL * 15,
            ..Settings::default()
        };
        let mut partitioning =
            Partitioning { rack: self.hosts[&node].rack.clone(), settings, ..Partitioning::default() };
        partitioning.replicas.replica.lag_max = Duration::from_secs(1);
        partitioning.replicas.tail_bytes = 0;
        partitioning.replicas.answer_bytes = 4096;
        config.partitioning = Some(partitioning);
        config
    }

    fn recipient(&self, to: &Peer) -> Option<NodeId> {
        self.hosts.keys().copied().find(|node| match to {
            Peer::Node(id) => id == node,
            Peer::Address(name) => *name == address(*node),
        })
    }
}

impl Driver for Cluster {
    type Host = NodeId;
    type Machine = KeyValue;

    fn processes(&mut self) -> &mut Processes<NodeId, KeyValue> {
        &mut self.processes
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the other outputs")]
    fn handle_output(&mut self, node: NodeId, output: NodeOutput) {
        match output {
            NodeOutput::Send { to, message } => {
                let is_cut = |to| message.lane() == Lane::Records && self.cut_links.contains(&(node, to));
                if let Some(to) = self.recipient(&to)
                    && !is_cut(to)
                {
                    self.processes.schedule(to, LATENCY, Work::Input(NodeInput::message(node, message)));
                }
            }
            NodeOutput::Store(task) => self.processes.schedule(node, LATENCY, Work::Task(task)),
            NodeOutput::Job(job) => self.processes.schedule(node, LATENCY, Work::Job(job)),
            NodeOutput::Reply { id, reply } => {
                self.replies.insert(id, reply.into());
            }
            NodeOutput::Event(Event::Metadata { at, .. }) => {
                for change in self.checker.observe_metadata(at, self.processes.node(node).metadata()) {
                    self.print_event(format_args!("{change}"));
                }
            }
            NodeOutput::Stop(result) => panic!("node {node} has halted: {result:?}"),
            _ => {}
        }
    }

    fn run_task(&mut self, node: NodeId, task: StoreTask) -> NodeInput {
        let host = self.hosts.get_mut(&node).expect("each node has a host");
        let input = task.run(host.store.as_mut().expect("a process has a store"));
        host.folder.settle();
        input
    }

    fn end_turn(&mut self, node: NodeId, _: u32) {
        let is_full = self.processes.node(node).accepts_only_deletions();
        let has_changed = self.checker.observe_disk(node, is_full);
        if has_changed {
            self.print_event(format_args!("node {node} is full: {is_full}"));
        }
    }
}
