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
use crate::components::driver::{Driver, Processes, Work, link_up_input, node_address};
use crate::kit::runtime::choice::pick;

pub(super) const SEGMENT_BYTES: u64 = 64 * 1024;
/// Size of a disk that no run fills, in segments.
const LARGE_DISK_SEGMENTS: u64 = 1000;
/// Time that a message, a task of a store or a background job takes.
const LATENCY: Duration = Duration::from_millis(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which an operator waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which the controller moves the replicas of a fenced node to other nodes.
pub(super) const REPLACE_AFTER: Duration = Duration::from_secs(4);

pub(super) struct Host {
    pub(super) rack: Option<String>,
    pub(super) capacity_bytes: u64,
    folder: SimFolder,
    /// The store of the running process.
    store: Option<SegmentStorage<SimFolder>>,
}

/// One direction of the connection between two nodes.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Link {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

pub(super) struct Cluster {
    pub(super) rng: Stream,
    pub(super) hosts: SortedMap<NodeId, Host>,
    pub(super) processes: Processes<NodeId, KeyValue>,
    /// Links that lose the messages that replicate records. Raft and the other protocols still pass.
    pub(super) cut_links: BTreeSet<Link>,
    pub(super) checker: Checker,
    /// The replies that [`Cluster::call_node`] has not taken yet.
    replies: SortedMap<RequestId, Reply>,
    verbose: bool,
}

impl Cluster {
    pub(super) fn new(mut rng: Stream, verbose: bool) -> Cluster {
        let rack_count = *pick(&mut rng, &[None, Some(2), Some(3), Some(3)]);
        let node_count = rng.between(3, 7);
        let mut hosts = SortedMap::new();
        for node_number in 1..=node_count {
            // The first node needs a large disk, because `imitate_restore` puts a whole topic on it.
            let segment_count = if node_number == 1 {
                LARGE_DISK_SEGMENTS
            } else {
                *pick(&mut rng, &[9, 12, 20, LARGE_DISK_SEGMENTS])
            };
            let capacity_bytes = segment_count * SEGMENT_BYTES;
            let folder = SimFolder::default();
            folder.limit_free_space(Some(capacity_bytes));
            let rack = rack_count.map(|count: u64| format!("rack{}", node_number % count));
            if verbose {
                println!("node {node_number} is in {rack:?}, and has room for {segment_count} segments");
            }
            hosts.insert(node_id(node_number), Host { rack, capacity_bytes, folder, store: None });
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
        self.checker.down_since_before_surplus_replicas.remove(&node);
        let config = self.config(node);
        let host = self.hosts.get_mut(&node).expect("each node has a host");
        let owner = Owner { cluster: "sim".parse().expect("a valid name"), node };
        // No client forges log records here, so the salt of the store's checksums need not be random.
        let salt = node.value();
        // This opens the store that the previous process has left, with a custom segment size.
        let store =
            SegmentStorage::resume_sized(host.folder.attach(), &owner, salt, SEGMENT_BYTES, |_progress| {})
                .expect("a sound disk");
        let durable_state = host.store.insert(store).recover().expect("a sound disk");
        let seed = Seed::new(self.rng.draw());
        let machine =
            NodeMachine::start(config, seed, durable_state, KeyValue::default(), self.processes.now);
        self.processes.start(node, machine.expect("a valid configuration"));
        // The new process connects to its peers, which learn that the previous process is gone.
        for peer in self.peers(node) {
            self.processes.schedule(node, Duration::ZERO, Work::Input(link_up_input(peer)));
            self.processes.schedule(peer, Duration::ZERO, Work::Input(NodeInput::unreachable(node)));
        }
        self.drain_outputs(node);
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
        let request_id = self.processes.last_request_id;
        self.handle_and_drain(node, input);
        self.run_until(REPLY_TIMEOUT, |cluster| cluster.replies.contains_key(&request_id));
        self.replies.remove(&request_id)
    }

    fn peers(&self, node: NodeId) -> Vec<NodeId> {
        self.hosts.keys().copied().filter(|peer| *peer != node).collect()
    }

    fn config(&self, node: NodeId) -> Config {
        let peer_addresses = self.peers(node).into_iter().map(node_address).collect();
        let mut config = Config::new(node, node_address(node), peer_addresses);
        // The nodes bootstrap the cluster at once.
        config.limits.founding_delay = Duration::ZERO;
        config.limits.snapshot_bytes = 4 * SEGMENT_BYTES;
        // The controller's timeouts are short, so that a run sees it fence silent nodes (`silence_max`) and cancel stuck moves
        // (`plan_patience`).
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
        let replication = &mut partitioning.replicas;
        replication.replica.lag_max = Duration::from_secs(1);
        // Without a cache of recent records (the *tail*) and with small fetch responses, a new replica needs many reads to
        // catch up.
        replication.tail_bytes = 0;
        replication.answer_bytes = 4096;
        config.partitioning = Some(partitioning);
        config
    }

    /// Returns the node that has the ID or the address of a peer.
    fn resolve(&self, peer: &Peer) -> Option<NodeId> {
        self.hosts.keys().copied().find(|node| match peer {
            Peer::Node(id) => id == node,
            Peer::Address(name) => *name == node_address(*node),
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
                let Some(recipient) = self.resolve(&to) else { return };
                let link = Link { from: node, to: recipient };
                let is_lost = message.lane() == Lane::Records && self.cut_links.contains(&link);
                if !is_lost {
                    let input = NodeInput::message(node, message);
                    self.processes.schedule(recipient, LATENCY, Work::Input(input));
                }
            }
            NodeOutput::Store(task) => self.processes.schedule(node, LATENCY, Work::StoreTask(task)),
            NodeOutput::Job(job) => self.processes.schedule(node, LATENCY, Work::Job(job)),
            NodeOutput::Reply { id, reply } => {
                self.replies.insert(id, reply.into());
            }
            NodeOutput::Event(Event::Metadata { at: log_index, .. }) => {
                let metadata = self.processes.node(node).metadata();
                for change in self.checker.observe_metadata(log_index, metadata) {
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
        // The disk completes its operations at once, so no stop interrupts them.
        host.folder.settle();
        input
    }

    /// Reports to the checker whether the node's disk is full, after the node has handled its inputs.
    fn end_turn(&mut self, node: NodeId, _input_count: u32) {
        let is_disk_full = self.processes.node(node).accepts_only_deletions();
        let has_changed = self.checker.observe_disk(node, is_disk_full);
        if has_changed {
            self.print_event(format_args!("node {node} is full: {is_disk_full}"));
        }
    }
}
