//! The end of a run: all faults end, and within a bounded time all replicas must have all records.

use core::time::Duration;

use rivven_cluster::id::{NodeEpoch, NodeId};
use rivven_cluster::partition::metadata::{FenceReason, NodeState};
use rivven_cluster::partition::replica::io::Acks;

use super::marks::Mark;
use super::step::host_of;
use super::world::{Packet, REPLICATION_FACTOR, World};
use crate::kit::runtime::choice::below;

/// Number of rounds. In each one, all nodes sync and fetch, and all messages arrive.
const ROUNDS: u64 = 80;
/// Round in which a producer sends a record that must be acknowledged.
const PRODUCE_ROUND: u64 = 30;

impl World {
    /// Ends all faults, lets all nodes catch up, and checks the result.
    pub(super) fn heal(&mut self) {
        self.check_logs_match();
        self.maybe_lose_node();
        let loses_rejoining_replica = self.rng.chance(1, 3);
        self.wire.clear();
        self.is_fault_free = true;
        // The value of the record of `PRODUCE_ROUND`; `None` if that round has no leader.
        let mut final_value = None;
        for round in 0..ROUNDS {
            self.restart_all();
            if round == PRODUCE_ROUND
                && let Some(leader) = self.partition_record().leader
            {
                let record_count = 1;
                let timeout = Duration::from_secs(3600);
                self.produce(host_of(leader), Acks::All, record_count, timeout);
                final_value = Some(self.last_value);
            }
            for host in 0..self.hosts.len() {
                // The first call may only start the sync, and the second completes it.
                self.sync(host);
                self.sync(host);
                self.fetch(host);
            }
            while !self.wire.is_empty() {
                let packet = self.wire.remove(0).into_inner();
                if loses_rejoining_replica && round < PRODUCE_ROUND {
                    self.lose_rejoining_replica(&packet);
                }
                self.deliver(packet);
            }
            self.advance_clock(Duration::from_millis(100));
            self.check();
        }
        self.check_logs_match();
        self.check_converged(final_value);
        self.count_marks();
    }

    /// Crashes a node permanently in one run of three, if it is not needed.
    fn maybe_lose_node(&mut self) {
        let host = below(&mut self.rng, self.hosts.len());
        if self.rng.chance(1, 3) {
            self.crash_permanently(host);
        }
    }

    /// Crashes the last replica that is to return to the ISR, while the proposal for it is in flight. `heal` calls it
    /// in one run of three.
    fn lose_rejoining_replica(&mut self, packet: &Packet) {
        let Packet::Alter(alteration) = packet else { return };
        let record = self.partition_record();
        let is_last_to_rejoin = record.in_sync.len() + 1 == record.replicas.len();
        let is_rejoining = |(node, _): &&(NodeId, NodeEpoch)| !record.in_sync.contains(node);
        if is_last_to_rejoin && let Some((node, _)) = alteration.in_sync.iter().find(is_rejoining) {
            self.crash_permanently(host_of(*node));
        }
    }

    /// Crashes a host permanently, unless the partition needs it or another host is already lost.
    fn crash_permanently(&mut self, host: usize) {
        let node = self.hosts[host].node;
        let record = self.partition_record();
        let is_needed = record.in_sync.contains(&node) || record.eligible.contains(&node);
        let min_in_sync = self.views.last().map_or(0, |view| view.min_in_sync);
        let can_spare_replica = min_in_sync < usize::from(REPLICATION_FACTOR);
        if self.absent_host.is_none() && !is_needed && can_spare_replica {
            self.crash(host);
            self.fence(host, FenceReason::Dead);
            self.absent_host = Some(host);
        }
    }

    /// Makes all nodes except the absent one active, and lets all apply the latest view.
    fn restart_all(&mut self) {
        for host in 0..self.hosts.len() {
            if self.absent_host == Some(host) {
                continue;
            }
            self.start_and_register(host);
            let state = self.metadata.node(self.hosts[host].node).map(|record| record.state);
            if state == Some(NodeState::ShuttingDown) {
                self.fence(host, FenceReason::Operator);
            }
            self.unfence(host);
        }
        for host in 0..self.hosts.len() {
            self.apply_view(host, self.views.len() - 1);
        }
    }

    fn check_converged(&self, final_value: Option<u64>) {
        let record = self.partition_record();
        let Some(leader) = record.leader else {
            let has_no_candidate = record.in_sync.is_empty() && record.eligible.is_empty();
            assert!(has_no_candidate, "no leader, though a replica is eligible: {record:?}");
            assert!(self.has_discarded_replicas, "no eligible replica is left: {record:?}");
            return;
        };
        let absent_node = self.absent_host.map(|host| self.hosts[host].node);
        let mut replicas = record.replicas.clone();
        replicas.retain(|node| Some(*node) != absent_node);
        replicas.sort_unstable();
        assert_eq!(record.in_sync, replicas, "all are in sync in the end");
        let waits_for_absent_node = |target: &[NodeId]| target.iter().any(|node| Some(*node) == absent_node);
        let is_reassignment_settled = record
            .reassignment
            .as_deref()
            .is_none_or(|reassignment| waits_for_absent_node(&reassignment.target));
        assert!(is_reassignment_settled, "a reassignment ends");
        let leader_host = &self.hosts[host_of(leader)];
        for node in &replicas {
            let host = &self.hosts[host_of(*node)];
            let replica = host.replica.as_ref().expect("it has a replica");
            assert_eq!(replica.high_watermark(), replica.log().end, "all is committed in the end, at {node}");
            assert_eq!(host.log.end(), leader_host.log.end(), "all have as much in the end");
        }
        for (offset, value) in self.acknowledged.range(leader_host.log.start..) {
            let stored_value = leader_host.log.at(*offset).map(|record| record.value);
            assert_eq!(stored_value, Some(*value), "what was acknowledged at {offset} is there in the end");
        }
        let is_acknowledged =
            |value: u64| self.acknowledged.values().any(|acknowledged_value| *acknowledged_value == value);
        assert!(final_value.is_none_or(is_acknowledged), "what is produced in peace is acknowledged");
        assert!(self.pending_produces.is_empty(), "every producer is answered in the end");
    }

    fn count_marks(&mut self) {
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
