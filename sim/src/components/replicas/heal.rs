//! The end of a run: all faults end, and within a bounded time all replicas must have all records.

use core::time::Duration;

use rivven_cluster::id::{NodeEpoch, NodeId};
use rivven_cluster::partition::metadata::{FenceReason, NodeState};
use rivven_cluster::partition::replica::io::Acks;

use super::marks::Mark;
use super::step::host_index_of;
use super::world::{Packet, REPLICATION_FACTOR, World};
use crate::kit::runtime::choice::below;

/// Number of rounds. In each one, all nodes sync and fetch, and all messages arrive.
const HEALING_ROUNDS: u64 = 80;
/// Round in which a producer sends a record that must be acknowledged.
const PROBE_ROUND: u64 = 30;

impl World {
    /// Ends all faults, lets all nodes catch up, and checks the result.
    pub(super) fn heal(&mut self) {
        self.check_logs_match();
        self.maybe_lose_random_host();
        let loses_rejoining_replica = self.rng.chance(1, 3);
        self.packets_in_flight.clear();
        self.is_fault_free = true;
        // The value of the record of `PROBE_ROUND`; `None` if that round has no leader.
        let mut probe_value = None;
        for round in 0..HEALING_ROUNDS {
            self.activate_nodes();
            if round == PROBE_ROUND
                && let Some(leader) = self.partition_metadata().leader
            {
                let record_count = 1;
                let timeout = Duration::from_secs(3600);
                self.produce(host_index_of(leader), Acks::All, record_count, timeout);
                probe_value = Some(self.last_record_value);
            }
            for host_index in 0..self.hosts.len() {
                // The first call may only start the sync, and the second completes it.
                self.start_or_complete_sync(host_index);
                self.start_or_complete_sync(host_index);
                self.fetch(host_index);
            }
            while !self.packets_in_flight.is_empty() {
                let packet = self.packets_in_flight.remove(0).into_inner();
                if loses_rejoining_replica && round < PROBE_ROUND {
                    self.lose_rejoining_replica(&packet);
                }
                self.deliver(packet);
            }
            self.advance_clock(Duration::from_millis(100));
            self.check_invariants();
        }
        self.check_logs_match();
        self.check_converged(probe_value);
        self.add_replica_stats_to_marks();
    }

    /// Crashes a node permanently in one run of three, if it is not needed.
    fn maybe_lose_random_host(&mut self) {
        let host_index = below(&mut self.rng, self.hosts.len());
        if self.rng.chance(1, 3) {
            self.lose_host_unless_needed(host_index);
        }
    }

    /// Crashes the last replica that is to return to the ISR, while the proposal for it is in flight. `heal` calls it
    /// in one run of three.
    fn lose_rejoining_replica(&mut self, packet: &Packet) {
        let Packet::Alter(alteration) = packet else { return };
        let partition = self.partition_metadata();
        let is_last_to_rejoin = partition.in_sync.len() + 1 == partition.replicas.len();
        let is_rejoining = |(node, _): &&(NodeId, NodeEpoch)| !partition.in_sync.contains(node);
        if is_last_to_rejoin && let Some((node, _)) = alteration.in_sync.iter().find(is_rejoining) {
            self.lose_host_unless_needed(host_index_of(*node));
        }
    }

    /// Crashes a host permanently, unless the partition needs it or another host is already lost.
    fn lose_host_unless_needed(&mut self, host_index: usize) {
        let node = self.hosts[host_index].node;
        let partition = self.partition_metadata();
        let is_needed = partition.in_sync.contains(&node) || partition.eligible.contains(&node);
        let min_in_sync = self.views.last().map_or(0, |view| view.min_in_sync);
        let can_spare_replica = min_in_sync < usize::from(REPLICATION_FACTOR);
        if self.lost_host_index.is_none() && !is_needed && can_spare_replica {
            self.crash(host_index);
            self.fence(host_index, FenceReason::Dead);
            self.lost_host_index = Some(host_index);
        }
    }

    /// Makes all nodes except the absent one active, and lets all apply the latest view.
    fn activate_nodes(&mut self) {
        for host_index in 0..self.hosts.len() {
            if self.lost_host_index == Some(host_index) {
                continue;
            }
            self.start_and_register(host_index);
            let node_state =
                self.metadata.node(self.hosts[host_index].node).map(|node_metadata| node_metadata.state);
            if node_state == Some(NodeState::ShuttingDown) {
                self.fence(host_index, FenceReason::Operator);
            }
            self.unfence(host_index);
        }
        for host_index in 0..self.hosts.len() {
            self.apply_view(host_index, self.views.len() - 1);
        }
    }

    fn check_converged(&self, probe_value: Option<u64>) {
        let record = self.partition_metadata();
        let Some(leader) = record.leader else {
            let has_no_candidate = record.in_sync.is_empty() && record.eligible.is_empty();
            assert!(has_no_candidate, "no leader, though a replica is eligible: {record:?}");
            assert!(self.has_discarded_replicas, "no eligible replica is left: {record:?}");
            return;
        };
        let lost_node = self.lost_host_index.map(|host| self.hosts[host].node);
        let mut replicas = record.replicas.clone();
        replicas.retain(|node| Some(*node) != lost_node);
        replicas.sort_unstable();
        assert_eq!(record.in_sync, replicas, "all are in sync in the end");
        let waits_for_lost_node = |target: &[NodeId]| target.iter().any(|node| Some(*node) == lost_node);
        let is_reassignment_settled = record
            .reassignment
            .as_deref()
            .is_none_or(|reassignment| waits_for_lost_node(&reassignment.target));
        assert!(is_reassignment_settled, "a reassignment ends");
        let leader_host = &self.hosts[host_index_of(leader)];
        for node in &replicas {
            let host = &self.hosts[host_index_of(*node)];
            let replica = host.replica.as_ref().expect("it has a replica");
            assert_eq!(replica.high_watermark(), replica.log().end, "all is committed in the end, at {node}");
            assert_eq!(host.log.end(), leader_host.log.end(), "all have as much in the end");
        }
        for (offset, value) in self.acknowledged_values.range(leader_host.log.start..) {
            let stored_value = leader_host.log.record_at(*offset).map(|record| record.value);
            assert_eq!(stored_value, Some(*value), "what was acknowledged at {offset} is there in the end");
        }
        let is_acknowledged = |value: u64| {
            self.acknowledged_values.values().any(|acknowledged_value| *acknowledged_value == value)
        };
        assert!(probe_value.is_none_or(is_acknowledged), "what is produced in peace is acknowledged");
        assert!(self.pending_produces.is_empty(), "every producer is answered in the end");
    }

    fn add_replica_stats_to_marks(&mut self) {
        for host in &self.hosts {
            let stats = host.stats();
            self.marks.add(Mark::Cut, stats.cut);
            self.marks.add(Mark::Restarted, stats.restarted);
            self.marks.add(Mark::Admitted, stats.admitted);
            self.marks.add(Mark::DroppedFromIsr, stats.put_out);
            self.marks.add(Mark::Voided, stats.voided);
            self.marks.add(Mark::StaleAnswer, stats.answers_stale);
        }
    }
}
