//! One random step, with a probability for each kind of event.
//!
//! A *view* is a version of the partition's metadata. As in Kafka, a node *registers* with the controller after each start, and
//! may lead only while it is not *fenced*. A [`Mark`] counts how often a run has covered a rare situation.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::{NodeId, Offset, RequestId};
use rivven_cluster::partition::metadata::{Alteration, Command, Election, FenceReason, NodeState};
use rivven_cluster::partition::replica::Produce;
use rivven_cluster::partition::replica::io::{Acks, Answer, Batch, Fetch, Fetched};
use rivven_cluster::time::WallSeconds;

use super::host::{PendingSync, host_index_of};
use super::marks::Mark;
use super::world::{Packet, PendingProduce, REPLICATION_FACTOR, World};
use crate::kit::runtime::choice::{below, pick};

/// Log length at which random producers pause. In short logs, more events concern the same records.
const LOG_RECORDS_MAX: usize = 14;
/// Maximum number of records in the response to a fetch.
const RESPONSE_RECORDS_MAX: usize = 3;
/// A timeout of a produce request that is too long to matter.
const LONG_PRODUCE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of messages in flight.
const PACKETS_IN_FLIGHT_MAX: usize = 40;
/// Maximum number of delayed copies of messages.
const DELAYED_COPIES_MAX: usize = 12;

impl World {
    /// Applies one random event.
    pub(super) fn step(&mut self) {
        let host_index = below(&mut self.rng, self.hosts.len());
        let needs_unclean_election =
            self.allows_unclean_elections && self.partition_metadata().leader.is_none();
        // Each number has a probability of 1%. If a guard fails, the next arm with that number applies, or else nothing happens.
        match self.rng.below(100) {
            0..=10 if needs_unclean_election => self.elect_uncleanly(host_index),
            0..=10 => self.produce_at_random(host_index),
            11..=34 => self.send_fetch(host_index),
            35..=64 => self.deliver_random_packet(),
            65..=76 => self.start_or_complete_sync(host_index),
            77..=86 => self.apply_random_view(host_index),
            87 if let Some(joining_index) = self.host_joining_isr() => self.crash_and_restart(joining_index),
            87..=89 => {
                let millis = self.rng.below(400);
                self.advance_clock(Duration::from_millis(millis));
            }
            90 if !self.should_spare(host_index) => self.fence(host_index, FenceReason::Dead),
            91 | 92 => self.unfence(host_index),
            93 if !self.should_spare(host_index) => self.maybe_crash(host_index),
            94 | 95 => self.start_or_register(host_index),
            96 if !self.spares_leader || self.rng.chance(1, 10) => self.elect_random_follower(),
            97 => self.start_or_cancel_reassignment(),
            98 if !self.should_spare(host_index) => self.reconfigure_or_shut_down(host_index),
            99 => self.maybe_trim(host_index),
            _ => {}
        }
    }

    /// Draws whether a fault spares this host. In every second run, faults mostly spare the leader, and all hosts while there
    /// is no leader, so that more happens in one epoch.
    fn should_spare(&mut self, host_index: usize) -> bool {
        let leader = self.partition_metadata().leader;
        let may_lead = leader.is_none() || leader == Some(self.hosts[host_index].node);
        self.spares_leader && may_lead && self.rng.chance(9, 10)
    }

    /// Sends records to the leader in four of five cases, and otherwise to the given host.
    fn produce_at_random(&mut self, fallback_host_index: usize) {
        let producer_knows_leader = self.rng.chance(4, 5);
        let host_index = match self.partition_metadata().leader {
            Some(leader) if producer_knows_leader => host_index_of(leader),
            _ => fallback_host_index,
        };
        if self.hosts[host_index].log.records.len() < LOG_RECORDS_MAX {
            let acks = match self.rng.below(10) {
                0 => Acks::None,
                1 | 2 => Acks::Leader,
                _ => Acks::All,
            };
            // One or two records: `between` excludes its upper bound.
            let record_count = self.rng.between(1, 3);
            let timeout = Duration::from_millis(self.rng.between(100, 3000));
            self.produce(host_index, acks, record_count, timeout);
        }
    }

    /// Sends one record to a node, in a request that does not time out soon.
    pub(super) fn produce_one(&mut self, host_index: usize, acks: Acks) {
        let record_count = 1;
        self.produce(host_index, acks, record_count, LONG_PRODUCE_TIMEOUT);
    }

    /// Sends records with new values to a node. The last value is also the ID of the request.
    fn produce(&mut self, host_index: usize, acks: Acks, record_count: u64, timeout: Duration) {
        let Some(replica) = &mut self.hosts[host_index].replica else { return };
        let first_value = self.last_record_value + 1;
        self.last_record_value += record_count;
        let values: Vec<u64> = (first_value..=self.last_record_value).collect();
        let request_id = RequestId::new(self.last_record_value);
        let deadline = self.now + timeout;
        let records: Bytes = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        replica.produce(Produce {
            request: request_id,
            acks,
            until: deadline,
            count: u32::try_from(record_count).expect("a few"),
            // The producer is not idempotent.
            stamp: None,
            time: WallSeconds::default(),
            records,
        });
        if acks != Acks::None {
            self.pending_produces.insert(request_id, PendingProduce { host_index, acks, values });
        }
        self.drain_effects(host_index);
    }

    /// Sends a fetch from a follower to its leader.
    pub(super) fn send_fetch(&mut self, host_index: usize) {
        let Some(replica) = &self.hosts[host_index].replica else { return };
        let Some((leader, fetch)) = replica.fetch() else { return };
        self.send(Packet::Fetch { from: host_index, to: host_index_of(leader), fetch });
    }

    /// Delivers or loses a random message. A *duplicate* may stay in flight, and a *delayed copy* may arrive much later.
    fn deliver_random_packet(&mut self) {
        if self.rng.chance(1, 20)
            && let Some(packet) = self.take_delayed_copy()
        {
            self.deliver(packet);
            return;
        }
        if self.packets_in_flight.is_empty() {
            return;
        }
        let position = below(&mut self.rng, self.packets_in_flight.len());
        let is_duplicated = self.rng.chance(1, 5);
        let packet = if is_duplicated {
            self.packets_in_flight[position].clone()
        } else {
            self.packets_in_flight.swap_remove(position)
        };
        let packet = packet.into_inner();
        if self.rng.chance(1, 10) {
            if self.delayed_copies.len() == DELAYED_COPIES_MAX {
                // A random copy is dropped to make room.
                self.take_delayed_copy();
            }
            self.delayed_copies.push(packet.clone());
        }
        let is_lost = self.rng.chance(1, 20);
        if !is_lost {
            self.deliver(packet);
        }
        while self.packets_in_flight.len() > PACKETS_IN_FLIGHT_MAX {
            let position = below(&mut self.rng, self.packets_in_flight.len());
            self.packets_in_flight.swap_remove(position);
        }
    }

    /// Removes a random one of the delayed copies, and returns it.
    fn take_delayed_copy(&mut self) -> Option<Packet> {
        if self.delayed_copies.is_empty() {
            return None;
        }
        let position = below(&mut self.rng, self.delayed_copies.len());
        Some(self.delayed_copies.swap_remove(position))
    }

    pub(super) fn deliver(&mut self, packet: Packet) {
        self.print_event(|| format!("  arrives: {packet:?}"));
        match packet {
            Packet::Fetch { from, to, fetch } => self.deliver_fetch(from, to, fetch),
            Packet::Fetched { to, fetched, records } => self.deliver_fetch_response(to, &fetched, records),
            Packet::Alter(alteration) => {
                let leader_epoch = alteration.leader_epoch;
                let partition_epoch = alteration.epoch;
                let to = host_index_of(alteration.leader);
                if let Err(refusal) = self.commit_metadata(Command::AlterPartition(alteration)) {
                    self.send(Packet::Refused { to, leader_epoch, epoch: partition_epoch, refusal });
                }
            }
            Packet::Refused { to, leader_epoch, epoch: partition_epoch, refusal } => {
                let Some(replica) = &mut self.hosts[to].replica else { return };
                replica.refused(self.now, leader_epoch, partition_epoch, &refusal);
                self.drain_effects(to);
            }
        }
    }

    fn deliver_fetch(&mut self, follower_index: usize, leader_index: usize, fetch: Fetch) {
        let follower = self.hosts[follower_index].node;
        // With faults, a response may carry no record, although the leader has some.
        let records_max = if self.is_fault_free {
            RESPONSE_RECORDS_MAX
        } else {
            below(&mut self.rng, RESPONSE_RECORDS_MAX + 1)
        };
        let host = &mut *self.hosts[leader_index];
        let Some(replica) = &mut host.replica else { return };
        let response = replica.serve(self.now, follower, fetch);
        let is_refused = matches!(response.answer, Answer::Refused(_));
        if !is_refused {
            assert!(replica.leads() == Some(fetch.leader_epoch), "a fetch of another epoch is answered");
            host.answered_fetch_epochs.insert(follower, fetch.leader_epoch);
        }
        let logs_match = matches!(response.answer, Answer::Matches { .. });
        let fetch_offset = fetch.at.value();
        let records = if logs_match { host.log.read_batches(fetch_offset, records_max) } else { Vec::new() };
        self.send(Packet::Fetched { to: follower_index, fetched: response, records });
        self.drain_effects(leader_index);
    }

    fn deliver_fetch_response(&mut self, follower_index: usize, response: &Fetched, batches: Vec<Batch>) {
        let host = &mut *self.hosts[follower_index];
        let Some(replica) = &mut host.replica else { return };
        let was_applied = replica.fetched(response, batches);
        // If the follower's log now ends in another epoch, it has changed since the fetch, and the response is stale.
        if let Some(last_record) = host.log.records.last()
            && let Some(last_epoch_at_fetch) = response.fetch.last_epoch
            && last_record.epoch != last_epoch_at_fetch
        {
            assert!(!was_applied, "a response for another log is used");
        }
        self.drain_effects(follower_index);
    }

    /// Syncs a host's disk. That takes two events: the start of the sync and its completion.
    pub(super) fn sync_disk(&mut self, host_index: usize) {
        self.start_or_complete_sync(host_index);
        self.start_or_complete_sync(host_index);
    }

    /// Starts a sync of a disk, or completes the one in progress.
    pub(super) fn start_or_complete_sync(&mut self, host_index: usize) {
        let host = &mut *self.hosts[host_index];
        let Some(replica) = &mut host.replica else { return };
        match host.pending_sync.take() {
            Some(PendingSync { mark: synced_offsets, log, high_watermark }) => {
                host.synced_log = log;
                host.stored_high_watermark = high_watermark;
                replica.written(synced_offsets);
                let synced_end = host.synced_log.end_offset();
                let node = host.node;
                self.print_event(|| format!("  node {node} has synced up to {synced_end}"));
            }
            None if host.needs_sync => {
                let high_watermark = replica.high_watermark().value();
                let offsets_to_sync = replica.mark();
                host.pending_sync =
                    Some(PendingSync { mark: offsets_to_sync, log: host.log.clone(), high_watermark });
                host.needs_sync = false;
            }
            None => {}
        }
        self.drain_effects(host_index);
    }

    /// Lets a node apply newer metadata, perhaps with some changes skipped.
    fn apply_random_view(&mut self, host_index: usize) {
        let applied_view_index = self.hosts[host_index].applied_view_index;
        let unapplied_count = self.latest_view_index() - applied_view_index;
        let is_registered = self.hosts[host_index].node_epoch.is_some();
        if unapplied_count == 0 || !is_registered {
            return;
        }
        let skipped_count = below(&mut self.rng, unapplied_count);
        self.marks.add_if(Mark::ViewsSkipped, skipped_count > 0);
        self.apply_view(host_index, applied_view_index + skipped_count + 1);
    }

    /// Advances the clock, and handles the timers that are due.
    pub(super) fn advance_clock(&mut self, duration: Duration) {
        let now = self.now + duration;
        self.now = now;
        for host_index in 0..self.hosts.len() {
            let Some(replica) = &mut self.hosts[host_index].replica else { continue };
            if replica.deadline().is_some_and(|due_at| due_at <= now) {
                replica.handle_timeout(now);
                assert!(replica.deadline().is_none_or(|due_at| due_at > now), "a timeout leaves nothing due");
                self.drain_effects(host_index);
            }
        }
    }

    /// Crashes a host in two cases of five. It usually loses its disk too, if the topic can survive that.
    fn maybe_crash(&mut self, host_index: usize) {
        if self.hosts[host_index].is_up && self.rng.chance(2, 5) {
            self.crash(host_index);
            if self.disk_losses_left > 0 && self.rng.chance(4, 5) {
                self.lose_disk(host_index);
            }
        }
    }

    /// Returns the first host that a proposal in flight adds to the ISR, if that host is up.
    fn host_joining_isr(&self) -> Option<usize> {
        let joining_node = self.packets_in_flight.iter().find_map(|packet| match &**packet {
            Packet::Alter(alteration) => self.node_added_to_isr(alteration),
            Packet::Fetch { .. } | Packet::Fetched { .. } | Packet::Refused { .. } => None,
        })?;
        let host_index = host_index_of(joining_node);
        self.hosts[host_index].is_up.then_some(host_index)
    }

    /// Returns the first node of a proposed ISR that is not in the current ISR.
    pub(super) fn node_added_to_isr(&self, alteration: &Alteration) -> Option<NodeId> {
        let current_isr = &self.partition_metadata().in_sync;
        alteration.in_sync.iter().map(|(node, _node_epoch)| *node).find(|node| !current_isr.contains(node))
    }

    /// Restarts a process and unfences it at once. It loses its disk, if the topic can survive that.
    fn crash_and_restart(&mut self, host_index: usize) {
        self.crash(host_index);
        if self.disk_losses_left > 0 {
            self.lose_disk(host_index);
        }
        self.start_and_register(host_index);
        self.unfence(host_index);
    }

    /// Starts a node, or registers its process if it already runs.
    fn start_or_register(&mut self, host_index: usize) {
        if self.hosts[host_index].is_up {
            self.register(host_index);
        } else {
            self.start_process(host_index);
        }
    }

    /// Starts a node unless it runs, and registers its process.
    pub(super) fn start_and_register(&mut self, host_index: usize) {
        if !self.hosts[host_index].is_up {
            self.start_process(host_index);
        }
        self.register(host_index);
    }

    fn start_process(&mut self, host_index: usize) {
        let host = &mut *self.hosts[host_index];
        host.is_up = true;
        host.boot_number += 1;
    }

    /// Elects a random follower in the ISR, or the preferred replica if there is none.
    fn elect_random_follower(&mut self) {
        let partition = self.partition_metadata();
        let followers: Vec<NodeId> =
            partition.in_sync.iter().copied().filter(|node| partition.leader != Some(*node)).collect();
        let election = if followers.is_empty() {
            Election::Preferred
        } else {
            Election::Designated(*pick(&mut self.rng, &followers))
        };
        self.try_elect(election);
    }

    /// Forces a host to lead the leaderless partition, if it is active and has a replica. Committed records may be lost.
    fn elect_uncleanly(&mut self, host_index: usize) {
        if self.try_elect(Election::Unclean(self.hosts[host_index].node)) {
            self.marks.add(Mark::ElectedUnclean, 1);
            self.last_unclean_epoch = self.partition_metadata().leader_epoch;
            self.has_discarded_replicas = true;
            self.committed_records.clear();
            self.acknowledged_values.clear();
        }
    }

    fn start_or_cancel_reassignment(&mut self) {
        let is_reassigning = self.partition_metadata().reassignment.is_some();
        if is_reassigning && self.rng.chance(1, 2) {
            self.cancel_reassignment();
        } else if self.rng.chance(2, 5) {
            self.reassign_at_random();
        }
    }

    fn cancel_reassignment(&mut self) {
        let view = self.views.last().expect("the topic is there");
        let is_below_min_in_sync = view.partition.in_sync.len() < view.min_in_sync;
        if self.try_cancel_reassignment() {
            self.marks.add(Mark::Cancelled, 1);
            // Below `min_in_sync`, the replicas that the cancellation removes may be the only ones with all committed records.
            if is_below_min_in_sync {
                self.has_discarded_replicas = true;
            }
        }
    }

    fn reassign_at_random(&mut self) {
        let mut target_replicas: Vec<NodeId> = self.hosts.iter().map(|host| host.node).collect();
        // A partial Fisher-Yates shuffle.
        for position in 0..usize::from(REPLICATION_FACTOR) {
            let other_position = position + below(&mut self.rng, target_replicas.len() - position);
            target_replicas.swap(position, other_position);
        }
        target_replicas.truncate(REPLICATION_FACTOR.into());
        let is_accepted = self.try_start_reassignment(target_replicas);
        self.marks.add_if(Mark::Reassigned, is_accepted);
    }

    /// Changes the topic's `min_in_sync`, or perhaps begins the graceful shutdown of a node.
    fn reconfigure_or_shut_down(&mut self, host_index: usize) {
        if self.rng.chance(1, 4) {
            let exclusive_max = u64::from(REPLICATION_FACTOR) + 1;
            let min_in_sync = self.rng.between(self.min_in_sync_floor.into(), exclusive_max);
            self.try_set_min_in_sync(u16::try_from(min_in_sync).expect("a few"));
            return;
        }
        let node = self.hosts[host_index].node;
        let Some(node_metadata) = self.metadata.node(node) else { return };
        if node_metadata.state != NodeState::Active {
            return;
        }
        let expected_version = node_metadata.changed;
        let shutdown = Command::BeginShutdown { node, epoch: node_metadata.epoch, seen: expected_version };
        if self.rng.chance(1, 3) {
            let _ = self.commit_metadata(shutdown);
        }
    }

    /// Deletes a random prefix of the committed records in one case of four, as retention would.
    fn maybe_trim(&mut self, host_index: usize) {
        let Some(replica) = &self.hosts[host_index].replica else { return };
        if self.rng.chance(1, 4) {
            let high_watermark = replica.high_watermark().value();
            // An application that uses the partition as a queue deletes all committed records.
            let new_start =
                if self.rng.chance(1, 3) { high_watermark } else { self.rng.below(high_watermark + 1) };
            self.trim_to(host_index, new_start);
        }
    }

    /// Asks a replica to delete the records before an offset, and remembers those that it deletes.
    pub(super) fn trim_to(&mut self, host_index: usize, requested_start: u64) {
        let Some(replica) = &mut self.hosts[host_index].replica else { return };
        let new_start = replica.trim(Offset::new(requested_start)).value();
        let log = &self.hosts[host_index].log;
        self.deleted_records.extend((log.start_offset..new_start).filter_map(|offset| log.record_at(offset)));
        self.drain_effects(host_index);
    }
}
