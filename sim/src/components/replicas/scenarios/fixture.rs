//! The fixture of the scenarios: the simulated replicas, with scripted events instead of random ones.

use core::time::Duration;

use rivven_cluster::id::{NodeEpoch, NodeId};
use rivven_cluster::partition::metadata::{Command, Election, FenceReason, Partition};
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::partition::replica::io::{Acks, ProduceError};
use rivven_cluster::primitives::to_usize;

use crate::cluster::world::identities::node_id;
use crate::components::replicas::world::{EMPTY_LOG_END, Packet, SETTINGS, World};
use crate::components::shared::Shared;

/// Time after which a lagging replica is removed from the ISR.
pub(super) const REPLICA_LAG_MAX: Duration = SETTINGS.lag_max;
/// Number of rounds after which nothing changes any more without a new event.
const SETTLING_ROUNDS: usize = 12;

/// Result of a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteOutcome {
    /// There is no answer yet.
    Pending,
    /// The record was acknowledged.
    Acknowledged,
    /// The record was not written.
    Rejected,
    /// The record may be committed, or not.
    Ambiguous,
}

/// The simulated replicas, with scripted events instead of random ones. Nodes are numbered from 1.
pub struct Fixture {
    world: World,
    /// Nodes that do not receive metadata.
    nodes_without_metadata: Vec<u64>,
    /// Links that lose all messages.
    cut_links: Vec<Link>,
}

/// One direction of the connection between two nodes.
#[derive(PartialEq)]
struct Link {
    from: u64,
    to: u64,
}

fn host_index(node: u64) -> usize {
    to_usize(node - 1)
}

fn sorted_node_numbers(nodes: &[NodeId]) -> Vec<u64> {
    let mut numbers: Vec<u64> = nodes.iter().map(|node| node.value()).collect();
    numbers.sort_unstable();
    numbers
}

impl Fixture {
    /// Creates an empty partition with replicas on the nodes 1 to 3. Node 1 leads, and the nodes 4 and 5 are spare.
    pub(super) fn new(verbose: bool) -> Fixture {
        let world = World::scripted(verbose);
        let mut fixture = Fixture { world, nodes_without_metadata: Vec::new(), cut_links: Vec::new() };
        fixture.settle();
        fixture
    }

    /// Ends all faults, and checks that all replicas recover.
    pub(super) fn heal(mut self) {
        self.world.heal();
    }

    pub(super) fn partition_metadata(&self) -> &Partition {
        self.world.partition_metadata()
    }

    /// Returns the in-sync replicas, in ascending order.
    pub(super) fn isr(&self) -> Vec<u64> {
        sorted_node_numbers(&self.partition_metadata().in_sync)
    }

    pub(super) fn replicas(&self) -> Vec<u64> {
        sorted_node_numbers(&self.partition_metadata().replicas)
    }

    pub(super) fn leader(&self) -> Option<u64> {
        self.partition_metadata().leader.map(NodeId::value)
    }

    fn replica(&self, node: u64) -> &Replica {
        self.world.hosts[host_index(node)].replica.as_ref().expect("it has a replica")
    }

    pub(super) fn has_replica(&self, node: u64) -> bool {
        self.world.hosts[host_index(node)].replica.is_some()
    }

    pub(super) fn truncation_count(&self, node: u64) -> u64 {
        self.replica(node).stats().cut
    }

    /// Returns how often a node has discarded its whole log.
    pub(super) fn log_reset_count(&self, node: u64) -> u64 {
        self.replica(node).stats().restarted
    }

    /// Returns how often a node has proposed to remove replicas from the ISR.
    pub(super) fn isr_shrink_count(&self, node: u64) -> u64 {
        self.replica(node).stats().put_out
    }

    pub(super) fn malformed_response_count(&self, node: u64) -> u64 {
        self.replica(node).stats().answers_malformed
    }

    pub(super) fn high_watermark(&self, node: u64) -> u64 {
        self.replica(node).high_watermark().value()
    }

    pub(super) fn log_end(&self, node: u64) -> u64 {
        self.world.hosts[host_index(node)].log.end_offset()
    }

    /// Returns the values of the records in a node's log.
    pub(super) fn log_values(&self, node: u64) -> Vec<u64> {
        self.world.hosts[host_index(node)].log.records.iter().map(|record| record.value).collect()
    }

    /// Elects a node as leader of the partition.
    pub(super) fn elect(&mut self, node: u64) {
        assert!(self.world.try_elect(Election::Designated(node_id(node))), "{node} can be elected");
    }

    pub(super) fn elect_uncleanly(&mut self, node: u64) {
        assert!(self.world.try_elect(Election::Unclean(node_id(node))), "{node} can be elected");
    }

    pub(super) fn reassign_to(&mut self, nodes: &[u64]) {
        let target = nodes.iter().copied().map(node_id).collect();
        assert!(self.world.try_start_reassignment(target), "it moves");
    }

    pub(super) fn cancel_reassignment(&mut self) {
        assert!(self.world.try_cancel_reassignment(), "it is taken back");
    }

    pub(super) fn set_min_in_sync(&mut self, min_in_sync: u16) {
        assert!(self.world.try_set_min_in_sync(min_in_sync), "it is configured");
    }

    /// Begins a graceful shutdown, which removes a node from the ISR.
    pub(super) fn begin_shutdown(&mut self, node: u64) {
        let node_metadata = self.world.metadata.node(node_id(node)).expect("it is registered");
        let command = Command::BeginShutdown {
            node: node_id(node),
            epoch: node_metadata.epoch,
            // The expected version of the node's metadata.
            seen: node_metadata.changed,
        };
        assert!(self.world.commit_metadata(command).is_ok(), "it may stop");
    }

    pub(super) fn fence(&mut self, node: u64) {
        self.world.fence(host_index(node), FenceReason::Dead);
    }

    pub(super) fn unfence(&mut self, node: u64) {
        self.world.unfence(host_index(node));
    }

    pub(super) fn node_epoch(&self, node: u64) -> NodeEpoch {
        self.world.metadata.node(node_id(node)).expect("it is registered").epoch
    }

    /// Crashes a process. Its disk keeps what was synced, and a sync in progress is lost.
    pub(super) fn crash(&mut self, node: u64) {
        self.world.hosts[host_index(node)].pending_sync = None;
        self.world.crash(host_index(node));
        self.world.check_invariants();
    }

    /// Replaces a node's disk with an empty one.
    pub(super) fn lose_disk(&mut self, node: u64) {
        self.world.replace_disk(host_index(node), EMPTY_LOG_END);
    }

    /// Restarts a process, registers it and unfences it.
    pub(super) fn restart(&mut self, node: u64) {
        self.world.start_and_register(host_index(node));
        self.world.unfence(host_index(node));
        self.world.check_invariants();
    }

    /// Cuts a node off from the metadata.
    pub(super) fn cut_off_metadata(&mut self, node: u64) {
        self.nodes_without_metadata.push(node);
    }

    /// Lets a node receive metadata again.
    pub(super) fn restore_metadata(&mut self, node: u64) {
        self.nodes_without_metadata.retain(|cut_off_node| *cut_off_node != node);
    }

    /// Cuts the connection between two nodes in both directions.
    pub(super) fn cut_link(&mut self, node: u64, peer: u64) {
        self.cut_links.extend([Link { from: node, to: peer }, Link { from: peer, to: node }]);
    }

    pub(super) fn restore_links(&mut self) {
        self.cut_links.clear();
    }

    /// Writes a record to a node, and returns the record's unique value.
    pub(super) fn write_to_with_acks(&mut self, node: u64, acks: Acks) -> u64 {
        self.world.produce_one(host_index(node), acks);
        self.world.check_invariants();
        self.world.last_record_value
    }

    /// Writes a record that all replicas in sync must acknowledge, and returns its value.
    pub(super) fn write_to(&mut self, node: u64) -> u64 {
        self.write_to_with_acks(node, Acks::All)
    }

    /// Returns the result of the write of the record with this value.
    pub(super) fn write_outcome(&self, value: u64) -> WriteOutcome {
        // The ID of a request is the value of its record.
        let Some(reply) = self.world.produce_replies.iter().find(|reply| reply.request_id.value() == value)
        else {
            return WriteOutcome::Pending;
        };
        match reply.result {
            Ok(_) => WriteOutcome::Acknowledged,
            Err(ProduceError::NotLeader { .. } | ProduceError::NotEnoughReplicas { .. }) => {
                WriteOutcome::Rejected
            }
            Err(_) => WriteOutcome::Ambiguous,
        }
    }

    /// Syncs everything in a node's log to its disk.
    pub(super) fn sync_log(&mut self, node: u64) {
        self.world.sync_disk(host_index(node));
        self.world.check_invariants();
    }

    /// Sends a fetch from a node to its leader.
    pub(super) fn send_fetch_from(&mut self, node: u64) {
        self.world.send_fetch(host_index(node));
    }

    /// Lets a node apply the latest *view*, which is a version of the partition's metadata.
    pub(super) fn apply_metadata(&mut self, node: u64) {
        let latest_view_index = self.world.latest_view_index();
        self.world.apply_view(host_index(node), latest_view_index);
        self.world.check_invariants();
    }

    /// Removes the matching messages from the network, and returns them.
    pub(super) fn intercept(&mut self, is_intercepted: impl Fn(&Packet) -> bool) -> Vec<Packet> {
        let packets = core::mem::take(&mut self.world.packets_in_flight);
        let (intercepted, remaining): (Vec<_>, Vec<_>) =
            packets.into_iter().partition(|packet| is_intercepted(packet));
        self.world.packets_in_flight = remaining;
        intercepted.into_iter().map(Shared::into_inner).collect()
    }

    /// Delivers these messages in order.
    pub(super) fn deliver(&mut self, packets: impl IntoIterator<Item = Packet>) {
        for packet in packets {
            self.world.deliver(packet);
            self.world.check_invariants();
        }
    }

    /// Delivers all messages in flight and the messages that they cause, except over cut connections.
    pub(super) fn deliver_all(&mut self) {
        self.deliver_all_except(|_| false);
    }

    /// Works like [`Self::deliver_all`], but holds back the messages for which `is_held` is true, and returns them.
    pub(super) fn deliver_all_except(&mut self, is_held: impl Fn(&Packet) -> bool) -> Vec<Packet> {
        let mut held_packets = Vec::new();
        while !self.world.packets_in_flight.is_empty() {
            let packet = self.world.packets_in_flight.remove(0).into_inner();
            if is_held(&packet) {
                held_packets.push(packet);
            } else if self.is_deliverable(&packet) {
                self.deliver([packet]);
            }
        }
        held_packets
    }

    fn is_deliverable(&self, packet: &Packet) -> bool {
        // A packet names hosts by their indexes, and a link names nodes by their numbers.
        let node_of = |index: usize| self.world.hosts[index].node.value();
        let is_connected = |from: u64, to: u64| !self.cut_links.contains(&Link { from, to });
        match packet {
            Packet::Fetch { from, to, .. } => is_connected(node_of(*from), node_of(*to)),
            // A response does not name its sender, which is the leader of the fetch's epoch.
            Packet::Fetched { to, fetched, .. } => {
                match self.world.leaders_by_epoch.get(&fetched.fetch.leader_epoch) {
                    Some(leader) => is_connected(leader.value(), node_of(*to)),
                    // Without a known sender, no cut link applies.
                    None => true,
                }
            }
            // ISR proposals and their rejections take the same path as the metadata.
            Packet::Alter(alteration) => !self.nodes_without_metadata.contains(&alteration.leader.value()),
            Packet::Refused { to, .. } => !self.nodes_without_metadata.contains(&node_of(*to)),
        }
    }

    /// Runs [`SETTLING_ROUNDS`] rounds, in which all nodes except `idle_nodes` apply metadata, sync and fetch.
    pub(super) fn settle_with_idle_nodes(&mut self, idle_nodes: &[u64]) {
        for _ in 0..SETTLING_ROUNDS {
            let nodes = self.world.hosts.iter().map(|host| host.node.value());
            let working_nodes: Vec<u64> = nodes.filter(|node| !idle_nodes.contains(node)).collect();
            for node in working_nodes {
                if !self.nodes_without_metadata.contains(&node) {
                    self.apply_metadata(node);
                }
                self.sync_log(node);
                self.send_fetch_from(node);
            }
            self.deliver_all();
        }
    }

    /// Runs [`SETTLING_ROUNDS`] rounds without an idle node. No time passes.
    pub(super) fn settle(&mut self) {
        self.settle_with_idle_nodes(&[]);
    }

    /// Lets time pass, in which all nodes except `idle_nodes` do their work.
    pub(super) fn run_with_idle_nodes_for(&mut self, duration: Duration, idle_nodes: &[u64]) {
        const TICK: Duration = Duration::from_millis(50);
        let mut remaining = duration;
        while !remaining.is_zero() {
            self.world.advance_clock(TICK);
            self.settle_with_idle_nodes(idle_nodes);
            remaining = remaining.saturating_sub(TICK);
        }
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        self.run_with_idle_nodes_for(duration, &[]);
    }

    /// Advances the clock in one jump. Timers fire, but no node syncs or fetches.
    pub(super) fn advance_clock(&mut self, duration: Duration) {
        self.world.advance_clock(duration);
        self.world.check_invariants();
    }

    /// Lets a leader delete the records before the offset `new_start`.
    pub(super) fn trim(&mut self, node: u64, new_start: u64) {
        self.world.trim_to(host_index(node), new_start);
        self.world.check_invariants();
    }

    pub(super) fn log_start(&self, node: u64) -> u64 {
        self.world.hosts[host_index(node)].log.start_offset
    }

    pub(super) fn is_isr_proposal(packet: &Packet) -> bool {
        matches!(packet, Packet::Alter(_))
    }

    pub(super) fn is_fetch_response(packet: &Packet) -> bool {
        matches!(packet, Packet::Fetched { .. })
    }

    pub(super) fn is_fetch_from(packet: &Packet, node: u64) -> bool {
        matches!(packet, Packet::Fetch { from: from_index, .. } if *from_index == host_index(node))
    }
}
