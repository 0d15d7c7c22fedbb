//! A model of three replicas that is small enough for an [exhaustive search](crate::kit::search::explore) of all event orders.
//!
//! A follower has one fetch in flight at a time, and sends the next one after the answer. A node applies either the
//! next *view* (version) of the metadata or the latest one. Messages may be delayed for ever.

use core::hash::{Hash, Hasher};

use rivven_cluster::id::NodeId;
use rivven_cluster::partition::metadata::{Election, FenceReason, NodeState};
use rivven_cluster::partition::replica::io::Acks;

use super::world::{EMPTY_LOG_END, Packet, SETTINGS, World};
use crate::components::shared::Shared;
use crate::kit::search::explore::{FingerprintHasher, SmallWorld};

/// Limits on how often each kind of event may happen.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Budget {
    /// Number of records that producers send to a node that considers itself the leader.
    pub records: u8,
    /// Number of crashes.
    pub crashes: u8,
    /// Number of crashed nodes that restart with an empty disk. The topic survives one.
    pub disks: u8,
    /// Number of times that a node is fenced, whether it is dead or not.
    pub fences: u8,
    /// Number of elections of a follower in the ISR.
    pub elections: u8,
    /// Number of times that the lag timeout passes, after which the leader drops lagging followers from the ISR.
    pub lags: u8,
    /// Number of messages that may arrive twice.
    pub repeats: u8,
}

const EMPTY_BUDGET: Budget =
    Budget { records: 0, crashes: 0, disks: 0, fences: 0, elections: 0, lags: 0, repeats: 0 };

/// The default budgets. They are small enough for all states to be visited.
pub const BUDGETS: [Budget; 3] = [
    Budget { records: 1, elections: 1, repeats: 1, ..EMPTY_BUDGET },
    Budget { records: 1, lags: 1, ..EMPTY_BUDGET },
    Budget { records: 1, crashes: 1, ..EMPTY_BUDGET },
];

/// An event that can happen. A `usize` is the index of a node's host.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A producer sends a record to this node.
    Produce(usize),
    /// This node sends a fetch to its leader.
    Fetch(usize),
    /// The message with this fingerprint arrives.
    Deliver(u64),
    /// The message with this fingerprint arrives, and remains in flight to arrive again.
    Repeat(u64),
    /// The disk of this node starts or completes a sync.
    Sync(usize),
    /// This node applies a later view of the metadata.
    ApplyMetadata {
        /// Index of the host.
        host: usize,
        /// Index into `World::views`.
        view: usize,
    },
    /// This node crashes.
    Crash {
        /// Index of the host.
        host: usize,
        /// Whether the sync in progress reaches the disk.
        completes_sync: bool,
    },
    /// The disk of this node is replaced with an empty one.
    LoseDisk(usize),
    /// This node starts and registers.
    Restart(usize),
    /// This node is fenced.
    Fence(usize),
    /// This node is unfenced.
    Unfence(usize),
    /// This node is elected leader.
    Elect(NodeId),
    /// The lag timeout passes.
    Lag,
}

/// The replicas, and the events that may still happen.
#[derive(Clone)]
pub struct SmallReplicaSet {
    world: World,
    remaining: Budget,
}

impl SmallReplicaSet {
    /// Creates three replicas of an empty partition. All are in sync, and `min_in_sync` is 2.
    #[must_use]
    pub fn new(budget: Budget) -> SmallReplicaSet {
        SmallReplicaSet { world: World::small(), remaining: budget }
    }

    /// Appends the events that can happen to one host next.
    fn add_host_events(&self, host_index: usize, events: &mut Vec<Event>) {
        let world = &self.world;
        let remaining = &self.remaining;
        let host = &world.hosts[host_index];
        let next_view_index = host.applied_view_index + 1;
        let latest_view_index = world.latest_view_index();
        let is_registered = host.node_epoch.is_some();
        if host.is_up && is_registered && next_view_index <= latest_view_index {
            events.push(Event::ApplyMetadata { host: host_index, view: latest_view_index });
            if next_view_index < latest_view_index {
                events.push(Event::ApplyMetadata { host: host_index, view: next_view_index });
            }
        }
        if let Some(replica) = &host.replica {
            // `Replica::fetch` only builds the next request. It returns `None` unless the replica is a follower that may send one.
            if !self.has_fetch_in_flight(host_index) && replica.fetch().is_some() {
                events.push(Event::Fetch(host_index));
            }
            if host.needs_sync || host.pending_sync.is_some() {
                events.push(Event::Sync(host_index));
            }
            let is_leader = replica.leads().is_some();
            if remaining.records > 0 && is_leader {
                events.push(Event::Produce(host_index));
            }
        }
        if host.is_up && remaining.crashes > 0 {
            events.push(Event::Crash { host: host_index, completes_sync: false });
            if host.pending_sync.is_some() {
                events.push(Event::Crash { host: host_index, completes_sync: true });
            }
        }
        if !host.is_up && remaining.disks > 0 {
            events.push(Event::LoseDisk(host_index));
        }
        if !is_registered {
            events.push(Event::Restart(host_index));
        }
        let Some(node_metadata) = world.metadata.node(host.node) else { return };
        let is_fenced = node_metadata.state == NodeState::Fenced;
        if !is_fenced && remaining.fences > 0 {
            events.push(Event::Fence(host_index));
        }
        let has_current_registration = host.node_epoch == Some(node_metadata.epoch);
        if is_fenced && has_current_registration {
            events.push(Event::Unfence(host_index));
        }
    }

    /// Returns whether a follower's fetch, or the response to it, is in flight.
    fn has_fetch_in_flight(&self, follower_index: usize) -> bool {
        self.world.packets_in_flight.iter().any(|packet| match &**packet {
            Packet::Fetch { from, .. } => *from == follower_index,
            Packet::Fetched { to, .. } => *to == follower_index,
            Packet::Alter(_) | Packet::Refused { .. } => false,
        })
    }
}

impl SmallWorld for SmallReplicaSet {
    type Event = Event;

    fn events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        if self.remaining.lags > 0 {
            events.push(Event::Lag);
        }
        let partition = self.world.partition_metadata();
        if self.remaining.elections > 0 {
            let followers = partition.in_sync.iter().filter(|node| partition.leader != Some(**node));
            events.extend(followers.map(|node| Event::Elect(*node)));
        }
        for host_index in 0..self.world.hosts.len() {
            self.add_host_events(host_index, &mut events);
        }
        for fingerprint in self.world.packets_in_flight.iter().map(Shared::fingerprint) {
            events.push(Event::Deliver(fingerprint));
            if self.remaining.repeats > 0 {
                events.push(Event::Repeat(fingerprint));
            }
        }
        events
    }

    fn handle_event(&mut self, event: &Event) {
        let world = &mut self.world;
        let remaining = &mut self.remaining;
        match *event {
            Event::Produce(host_index) => {
                remaining.records -= 1;
                world.produce_one(host_index, Acks::All);
            }
            Event::Fetch(host_index) => world.send_fetch(host_index),
            Event::Deliver(fingerprint) | Event::Repeat(fingerprint) => {
                let position =
                    world.packets_in_flight.iter().position(|packet| packet.fingerprint() == fingerprint);
                let packet = world.packets_in_flight.swap_remove(position.expect("it is on its way"));
                if matches!(event, Event::Repeat(_)) {
                    remaining.repeats -= 1;
                    world.packets_in_flight.push(packet.clone());
                }
                world.deliver(packet.into_inner());
            }
            Event::Sync(host_index) => world.start_or_complete_sync(host_index),
            Event::ApplyMetadata { host: host_index, view } => world.apply_view(host_index, view),
            Event::Crash { host: host_index, completes_sync } => {
                remaining.crashes -= 1;
                world.crash_with_sync_outcome(host_index, completes_sync);
            }
            Event::LoseDisk(host_index) => {
                remaining.disks -= 1;
                world.replace_disk(host_index, EMPTY_LOG_END);
            }
            Event::Restart(host_index) => world.start_and_register(host_index),
            Event::Fence(host_index) => {
                remaining.fences -= 1;
                world.fence(host_index, FenceReason::Dead);
            }
            Event::Unfence(host_index) => world.unfence(host_index),
            Event::Elect(node) => {
                remaining.elections -= 1;
                world.try_elect(Election::Designated(node));
            }
            Event::Lag => {
                remaining.lags -= 1;
                world.advance_clock(SETTINGS.lag_max);
            }
        }
        world.check_invariants();
        world.check_logs_match();
    }

    fn fingerprint(&self) -> u64 {
        let world = &self.world;
        let mut hasher = FingerprintHasher::default();
        (self.remaining, world.now, world.partition_metadata()).hash(&mut hasher);
        for host in &world.hosts {
            host.hash(&mut hasher);
            // A registered process may still apply any of the later views.
            if host.node_epoch.is_some() {
                world.views[host.applied_view_index..].hash(&mut hasher);
            }
            let node_metadata = world.metadata.node(host.node);
            node_metadata.map(|node_metadata| (node_metadata.epoch, node_metadata.state)).hash(&mut hasher);
        }
        // The order of the messages in flight does not matter.
        let mut packet_fingerprints: Vec<u64> =
            world.packets_in_flight.iter().map(Shared::fingerprint).collect();
        packet_fingerprints.sort_unstable();
        (packet_fingerprints, &world.committed_records, &world.leaders_by_epoch).hash(&mut hasher);
        for (request_id, produce) in &world.pending_produces {
            (request_id, produce.host_index, &produce.values).hash(&mut hasher);
        }
        hasher.finish()
    }
}
