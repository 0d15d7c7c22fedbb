//! The end of a run: all faults end, and within a bounded time all replicas must have all records.
//!
//! A *lost* host stays down for good. A *view* is a version of the partition's metadata. *Marks* count events for coverage.

use core::time::Duration;

use rivven_cluster::partition::metadata::{FenceReason, NodeState};
use rivven_cluster::partition::replica::Stats;
use rivven_cluster::partition::replica::io::Acks;

use super::host::host_index_of;
use super::marks::Mark;
use super::world::{Packet, REPLICATION_FACTOR, World};
use crate::kit::runtime::choice::below;

/// Number of rounds. In each one, all nodes sync and fetch, and all messages arrive.
const HEALING_ROUNDS: u64 = 80;
const ROUND_DURATION: Duration = Duration::from_millis(100);
/// Round in which a producer sends the probe, a record that must be acknowledged.
const PROBE_ROUND: u64 = 30;

impl World {
    /// Ends all faults, lets the nodes catch up, and checks the result. One host that is not needed may be lost.
    pub(super) fn heal(&mut self) {
        self.check_logs_match();
        self.maybe_lose_random_host();
        let loses_rejoining_replica = self.rng.chance(1, 3);
        self.packets_in_flight.clear();
        self.is_fault_free = true;
        // The value that identifies the probe. It stays `None` if the partition has no leader in `PROBE_ROUND`.
        let mut probe_value = None;
        for round in 0..HEALING_ROUNDS {
            self.activate_nodes();
            if round == PROBE_ROUND
                && let Some(leader) = self.partition_metadata().leader
            {
                self.produce_one(host_index_of(leader), Acks::All);
                probe_value = Some(self.last_record_value);
            }
            for host_index in 0..self.hosts.len() {
                self.sync_disk(host_index);
                self.send_fetch(host_index);
            }
            while !self.packets_in_flight.is_empty() {
                let packet = self.packets_in_flight.remove(0).into_inner();
                if loses_rejoining_replica && round < PROBE_ROUND {
                    self.lose_rejoining_replica(&packet);
                }
                self.deliver(packet);
            }
            self.advance_clock(ROUND_DURATION);
            self.check_invariants();
        }
        self.check_logs_match();
        self.check_converged(probe_value);
        self.add_replica_stats_to_marks();
    }

    fn maybe_lose_random_host(&mut self) {
        let host_index = below(&mut self.rng, self.hosts.len());
        if self.rng.chance(1, 3) {
            self.lose_host_unless_needed(host_index);
        }
    }

    /// If `packet` proposes to add the only missing replica to the ISR, crashes that replica's host permanently.
    fn lose_rejoining_replica(&mut self, packet: &Packet) {
        let Packet::Alter(alteration) = packet else { return };
        let partition = self.partition_metadata();
        let is_one_replica_missing = partition.in_sync.len() + 1 == partition.replicas.len();
        if is_one_replica_missing && let Some(node) = self.node_added_to_isr(alteration) {
            self.lose_host_unless_needed(host_index_of(node));
        }
    }

    /// Crashes a host permanently, unless the partition needs it or another host is already lost.
    fn lose_host_unless_needed(&mut self, host_index: usize) {
        let node = self.hosts[host_index].node;
        let partition = self.partition_metadata();
        let is_electable = partition.in_sync.contains(&node) || partition.eligible.contains(&node);
        let needs_all_replicas =
            self.views.last().is_some_and(|view| view.min_in_sync >= usize::from(REPLICATION_FACTOR));
        if self.lost_host_index.is_none() && !is_electable && !needs_all_replicas {
            self.crash(host_index);
            self.fence(host_index, FenceReason::Dead);
            self.lost_host_index = Some(host_index);
        }
    }

    /// Starts, registers and unfences all nodes except the lost one, and lets them apply the latest metadata.
    fn activate_nodes(&mut self) {
        for host_index in 0..self.hosts.len() {
            if self.lost_host_index == Some(host_index) {
                continue;
            }
            self.start_and_register(host_index);
            let node_state =
                self.metadata.node(self.hosts[host_index].node).map(|node_metadata| node_metadata.state);
            // A node that is shutting down becomes active again only after it was fenced.
            if node_state == Some(NodeState::ShuttingDown) {
                self.fence(host_index, FenceReason::Operator);
            }
            self.unfence(host_index);
        }
        for host_index in 0..self.hosts.len() {
            self.apply_view(host_index, self.latest_view_index());
        }
    }

    /// Checks that all surviving replicas are in sync, and that no acknowledged record is lost.
    fn check_converged(&self, probe_value: Option<u64>) {
        let partition = self.partition_metadata();
        let Some(leader) = partition.leader else {
            let has_no_electable_replica = partition.in_sync.is_empty() && partition.eligible.is_empty();
            assert!(has_no_electable_replica, "no leader, though a replica is eligible: {partition:?}");
            assert!(self.has_discarded_replicas, "no eligible replica is left: {partition:?}");
            return;
        };
        let lost_node = self.lost_host_index.map(|host_index| self.hosts[host_index].node);
        let mut surviving_replicas = partition.replicas.clone();
        surviving_replicas.retain(|node| Some(*node) != lost_node);
        surviving_replicas.sort_unstable();
        assert_eq!(partition.in_sync, surviving_replicas, "all are in sync in the end");
        if let Some(reassignment) = &partition.reassignment {
            let waits_for_lost_node = lost_node.is_some_and(|node| reassignment.target.contains(&node));
            assert!(waits_for_lost_node, "a reassignment ends");
        }
        let leader_host = &self.hosts[host_index_of(leader)];
        for node in &surviving_replicas {
            let host = &self.hosts[host_index_of(*node)];
            let replica = host.replica.as_ref().expect("it has a replica");
            assert_eq!(replica.high_watermark(), replica.log().end, "all is committed in the end, at {node}");
            assert_eq!(host.log.end_offset(), leader_host.log.end_offset(), "all have as much in the end");
        }
        for (offset, value) in self.acknowledged_values.range(leader_host.log.start_offset..) {
            let stored_value = leader_host.log.record_at(*offset).map(|record| record.value);
            assert_eq!(stored_value, Some(*value), "what was acknowledged at {offset} is there in the end");
        }
        if let Some(probe_value) = probe_value {
            let is_acknowledged = self.acknowledged_values.values().any(|value| *value == probe_value);
            assert!(is_acknowledged, "what is produced in peace is acknowledged");
        }
        assert!(self.pending_produces.is_empty(), "every producer is answered in the end");
    }

    fn add_replica_stats_to_marks(&mut self) {
        for host in &self.hosts {
            let Stats {
                cut: truncations,
                restarted: log_resets,
                admitted: isr_expansions,
                put_out: isr_shrinks,
                voided: invalidated_proposals,
                answers_stale: stale_responses,
                ..
            } = host.stats();
            self.marks.add(Mark::Cut, truncations);
            self.marks.add(Mark::Restarted, log_resets);
            self.marks.add(Mark::Admitted, isr_expansions);
            self.marks.add(Mark::DroppedFromIsr, isr_shrinks);
            self.marks.add(Mark::Voided, invalidated_proposals);
            self.marks.add(Mark::StaleAnswer, stale_responses);
        }
    }
}
