//! Fits the load, the workloads and the settings of a run to its [`Scale`].

use rivven_cluster::node::Limits;
use rivven_cluster::partition::controller;
use rivven_cluster::primitives::{saturating_u64, to_u64};
use rivven_cluster::raft::{Flow, Timing};
use rivven_cluster::rng::Stream;
use rivven_cluster::swim;

use super::kind::Scale;
use super::shape::{Shape, Store};
use crate::kit::runtime::choice::pick;

/// What a small run does beside the commands of its clients.
#[derive(Clone, Copy, Eq, PartialEq)]
enum MainWorkload {
    /// Nothing, but the clients may be fast and the limits of Raft tiny.
    Log,
    Records,
    Coordination,
    Group,
}

impl Shape {
    /// Spends less time on heartbeats, and on the load after the faults.
    pub(super) fn reduce_load(&mut self, rng: &mut Stream) {
        self.heartbeat = rng.between(40, 51);
        self.clients = rng.between(2, 4);
        self.keeps_pace = true;
        self.pace = *pick(rng, &[1, 4, 4, 4, 4, 4]);
    }

    /// Selects the partitions, the [coordination workload](crate::cluster::workload::coordination) and the
    /// [consumer group](crate::cluster::workload::group).
    pub(super) fn choose_workloads(&mut self, rng: &mut Stream, scale: Scale) {
        use MainWorkload::{Coordination, Group, Log, Records};
        let coordinator_count = *pick(rng, &[4, 4, 6]);
        let member_count = *pick(rng, &[2, 3]);
        if scale == Scale::Full {
            if !self.has_tiny_limits() {
                self.coordinators = *pick(rng, &[0, coordinator_count, coordinator_count, coordinator_count]);
                self.group_members =
                    if self.has_partitions() { *pick(rng, &[0, member_count, member_count]) } else { 0 };
            }
        } else {
            let main_workload =
                *pick(rng, &[Log, Log, Records, Records, Records, Coordination, Coordination, Group]);
            self.beat_interval =
                if matches!(main_workload, Records | Group) { *pick(rng, &[100, 300]) } else { 0 };
            self.coordinators = if main_workload == Coordination { coordinator_count } else { 0 };
            self.group_members = if main_workload == Group { member_count } else { 0 };
            if main_workload != Log {
                let (think_min_ms, think_max_ms) = self.think;
                self.think = (think_min_ms, think_max_ms.max(300));
            }
            if self.uses_transactions() && self.has_tiny_limits() {
                self.append_bytes_max = self.append_bytes_max.max(200);
                self.appends_in_flight_max = self.appends_in_flight_max.max(4);
                self.snapshot_part_bytes = self.snapshot_part_bytes.max(1000);
            }
        }
        if self.uses_transactions() {
            // Most of the time would go into the snapshots of a map that grows.
            self.snapshot_entries = self.snapshot_entries.max(30);
        }
    }

    /// Returns whether the limits of Raft are so low that the clients of transactions would outrun a follower forever.
    pub(crate) fn has_tiny_limits(&self) -> bool {
        // Less than a transaction per round trip.
        let has_tiny_window = self.appends_in_flight_max == 1 && self.append_bytes_max <= 200;
        // One entry in each append, while most followers have a slow write in progress.
        let has_slow_appends = self.append_bytes_max == 1 && self.slow_write_in < 10;
        // Snapshots have the history of the map. In such small parts, a new member would never receive one in time.
        let has_tiny_parts = self.snapshot_part_bytes < 1000;
        has_tiny_window || has_slow_appends || has_tiny_parts
    }

    /// Uses the Raft timing of production, and gives the cluster the time that it then needs to recover.
    pub(super) fn use_default_timing(&mut self) {
        let previous_bound_ms = self.service_bound();
        let timing = Timing::default();
        self.election_min = saturating_u64(timing.election_timeout.start.as_millis());
        self.election_max = saturating_u64(timing.election_timeout.end.as_millis());
        self.heartbeat = saturating_u64(timing.heartbeat_interval.as_millis());
        self.extend_healed_phase(self.service_bound().saturating_sub(previous_bound_ms));
    }

    /// Uses the defaults of production on ordinary hosts.
    pub(super) fn use_defaults(&mut self, rng: &mut Stream) {
        let limits = Limits::default();
        let flow = Flow::default();
        self.has_defaults = true;
        self.use_default_timing();
        self.store = Store::Segments;
        self.replace_after = 0;
        self.proposals_max = to_u64(limits.proposals_max);
        self.snapshot_entries = limits.snapshot_entries;
        self.retained_entries = limits.retained_entries;
        self.snapshot_part_bytes = limits.snapshot_part_bytes;
        self.append_bytes_max = flow.append_bytes_max;
        self.appends_in_flight_max = to_u64(flow.appends_in_flight_max);
        self.slow_write = self.slow_write.min(100);
        self.link_kbits = *pick(rng, &[0, 100_000]);
        self.distance = if self.nodes >= 3 { *pick(rng, &[0, 10, 35, 70]) } else { 0 };
        if self.has_gossip() {
            self.gossip_period = saturating_u64(swim::Timing::LAN.period.as_millis());
        }
        if self.has_partitions() {
            self.beat_interval = saturating_u64(controller::Settings::default().beat_interval.as_millis());
        }
    }
}
