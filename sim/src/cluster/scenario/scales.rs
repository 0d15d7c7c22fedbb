//! Fits the load, the workloads and the settings of a run to its [`Scale`].
//!
//! Times are in milliseconds. In a [`Shape`], a count or an interval of 0 turns its feature off.

use rivven_cluster::node::Limits;
use rivven_cluster::partition::controller;
use rivven_cluster::primitives::{saturating_u64, to_u64};
use rivven_cluster::raft::{Flow, Timing};
use rivven_cluster::rng::Stream;
use rivven_cluster::swim;

use super::kind::Scale;
use super::shape::{Shape, Store};
use crate::kit::runtime::choice::pick;

/// Size below which the parts of a snapshot count as [tiny](Shape::has_tiny_limits).
const NORMAL_SNAPSHOT_PART_BYTES_MIN: u64 = 1000;

/// The one workload that a run below [`Scale::Full`] has besides the application's clients.
#[derive(Clone, Copy, Eq, PartialEq)]
enum MainWorkload {
    /// No other workload, so the clients may be fast and the limits of Raft tiny.
    ClientsOnly,
    /// Producers and consumers of partitions.
    Records,
    /// Locks, transactions and watches.
    Coordination,
    /// Partitions with a consumer group.
    Group,
}

impl Shape {
    /// Makes the run cheaper, with fewer Raft heartbeats, fewer clients, and less load after the faults.
    pub(super) fn reduce_load(&mut self, rng: &mut Stream) {
        self.heartbeat = rng.between(40, 51);
        self.clients = rng.between(2, 4);
        // After the faults, the clients multiply their pauses by `pace`. With `keeps_pace`, they do so until the run ends.
        self.keeps_pace = true;
        self.pace = *pick(rng, &[1, 4, 4, 4, 4, 4]);
    }

    /// Selects the partitions, the [coordination workload](crate::cluster::workload::coordination) and the
    /// [consumer group](crate::cluster::workload::group).
    pub(super) fn choose_workloads(&mut self, rng: &mut Stream, scale: Scale) {
        let coordination_client_count = *pick(rng, &[4, 4, 6]);
        let group_member_count = *pick(rng, &[2, 3]);
        if scale != Scale::Full {
            self.choose_main_workload(rng, coordination_client_count, group_member_count);
        } else if !self.has_tiny_limits() {
            let has_coordination = *pick(rng, &[false, true, true, true]);
            let has_group = self.has_partitions() && *pick(rng, &[false, true, true]);
            self.coordinators = if has_coordination { coordination_client_count } else { 0 };
            self.group_members = if has_group { group_member_count } else { 0 };
        }
        if self.uses_transactions() {
            // With more frequent snapshots, most CPU time would go into encoding the growing key-value store.
            self.snapshot_entries = self.snapshot_entries.max(30);
        }
    }

    /// Enables one [`MainWorkload`], and disables the others.
    fn choose_main_workload(
        &mut self,
        rng: &mut Stream,
        coordination_client_count: u64,
        group_member_count: u64,
    ) {
        use MainWorkload::{ClientsOnly, Coordination, Group, Records};
        let workload = *pick(
            rng,
            &[ClientsOnly, ClientsOnly, Records, Records, Records, Coordination, Coordination, Group],
        );
        let needs_partitions = matches!(workload, Records | Group);
        // `beat_interval` is the interval of the heartbeats to the controller. Without them, nodes have no partitions.
        self.beat_interval = if needs_partitions { *pick(rng, &[100, 300]) } else { 0 };
        self.coordinators = if workload == Coordination { coordination_client_count } else { 0 };
        self.group_members = if workload == Group { group_member_count } else { 0 };
        if workload != ClientsOnly {
            // A longer think time of the clients leaves room for the workload.
            let (think_min_ms, think_max_ms) = self.think;
            self.think = (think_min_ms, think_max_ms.max(300));
        }
        if self.uses_transactions() && self.has_tiny_limits() {
            // Raises the limits until they are no longer tiny.
            self.append_bytes_max = self.append_bytes_max.max(200);
            self.appends_in_flight_max = self.appends_in_flight_max.max(4);
            self.snapshot_part_bytes = self.snapshot_part_bytes.max(NORMAL_SNAPSHOT_PART_BYTES_MIN);
        }
    }

    /// Returns whether the limits of Raft are so low that the clients of transactions would outrun a follower forever.
    pub(crate) fn has_tiny_limits(&self) -> bool {
        // Less than a transaction per round trip.
        let has_tiny_window = self.appends_in_flight_max == 1 && self.append_bytes_max <= 200;
        // Each append has one entry, and disk writes are often slow: one in `slow_write_in` of them.
        let has_slow_appends = self.append_bytes_max == 1 && self.slow_write_in < 10;
        // Snapshots include the history of the key-value store. In such small parts, they would reach a new member too late.
        let has_tiny_parts = self.snapshot_part_bytes < NORMAL_SNAPSHOT_PART_BYTES_MIN;
        has_tiny_window || has_slow_appends || has_tiny_parts
    }

    /// Uses the Raft timing of production, and gives the cluster the time that it then needs to recover.
    pub(super) fn use_default_timing(&mut self) {
        let previous_bound_ms = self.recovery_bound_ms();
        let timing = Timing::default();
        self.election_min = saturating_u64(timing.election_timeout.start.as_millis());
        self.election_max = saturating_u64(timing.election_timeout.end.as_millis());
        self.heartbeat = saturating_u64(timing.heartbeat_interval.as_millis());
        self.extend_healed_phase(self.recovery_bound_ms().saturating_sub(previous_bound_ms));
    }

    /// Uses the default settings of production, with the disks and links of a typical deployment.
    pub(super) fn use_production_defaults(&mut self, rng: &mut Stream) {
        let limits = Limits::default();
        let flow = Flow::default();
        self.has_defaults = true;
        self.use_default_timing();
        self.store = Store::Segments;
        // By default, no standby replaces a voter.
        self.replace_after = 0;
        self.proposals_max = to_u64(limits.proposals_max);
        self.snapshot_entries = limits.snapshot_entries;
        self.retained_entries = limits.retained_entries;
        self.snapshot_part_bytes = limits.snapshot_part_bytes;
        self.append_bytes_max = flow.append_bytes_max;
        self.appends_in_flight_max = to_u64(flow.appends_in_flight_max);
        // No disk write takes longer than 100 ms, and links have no limit (0) or 100 Mbit/s.
        self.slow_write = self.slow_write.min(100);
        self.link_kbits = *pick(rng, &[0, 100_000]);
        // The extra latency to node 3, which may be at a distant site.
        self.distance = if self.nodes >= 3 { *pick(rng, &[0, 10, 35, 70]) } else { 0 };
        if self.has_gossip() {
            self.gossip_period = saturating_u64(swim::Timing::LAN.period.as_millis());
        }
        if self.has_partitions() {
            self.beat_interval = saturating_u64(controller::Settings::default().beat_interval.as_millis());
        }
    }
}
