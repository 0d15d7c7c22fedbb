//! One random step, with a probability for each kind of event.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::{NodeId, Offset, RequestId};
use rivven_cluster::partition::metadata::{Command, Election, FenceReason, NodeState};
use rivven_cluster::partition::replica::Produce;
use rivven_cluster::partition::replica::io::{Acks, Answer};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::time::WallSeconds;

use super::host::PendingSync;
use super::marks::Mark;
use super::world::{Packet, PendingProduce, REPLICATION_FACTOR, World};
use crate::kit::runtime::choice::{below, pick};

/// Maximum length of a log. In short logs, more events concern the same records.
const LOG_RECORDS_MAX: u64 = 14;
/// Maximum number of messages in flight.
const WIRE_MAX: usize = 40;
/// Maximum number of delayed copies of messages.
const DELAYED_COPIES_MAX: usize = 12;

impl World {
    /// Applies one random event.
    pub(super) fn step(&mut self) {
        let host = below(&mut self.rng, self.hosts.len());
        match self.rng.below(100) {
            // If the guard of an arm fails, the next arm with the same number applies, or nothing happens.
            0..=10 if self.elects_uncleanly && self.partition_record().leader.is_none() => {
                self.elect_uncleanly(host)
            }
            0..=10 => self.produce_at_random(host),
            11..=34 => self.fetch(host),
            35..=64 => self.deliver_one(),
            65..=76 => self.sync(host),
            77..=86 => self.apply_metadata(host),
            87 if let Some(isr_candidate) = self.proposed_isr_member() => self.replace_process(isr_candidate),
            87..=89 => {
                let millis = self.rng.below(400);
                self.advance_clock(Duration::from_millis(millis));
            }
            90 if !self.should_spare(host) => self.fence(host, FenceReason::Dead),
            91 | 92 => self.unfence(host),
            93 if !self.should_spare(host) => self.maybe_crash(host),
            94 | 95 => self.start_or_register(host),
            96 if !self.spares_leader || self.rng.chance(1, 10) => self.elect_another(),
            97 => self.start_or_cancel_reassignment(),
            98 if !self.should_spare(host) => self.reconfigure_or_shut_down(host),
            99 => self.maybe_trim(host),
            _ => {}
        }
    }

    /// Decides whether a fault spares this host. In every second run, faults mostly spare the leader, so that more
    /// happens in one epoch.
    fn should_spare(&mut self, host: usize) -> bool {
        let leader = self.partition_record().leader;
        let may_lead = leader.is_none_or(|leader| leader == self.hosts[host].node);
        self.spares_leader && may_lead && self.rng.chance(9, 10)
    }

    /// Sends records to the leader in four of five cases, and otherwise to any host.
    fn produce_at_random(&mut self, host: usize) {
        let knows_leader = self.rng.chance(4, 5);
        let host = match self.partition_record().leader {
            Some(leader) if knows_leader => host_of(leader),
            _ => host,
        };
        if self.hosts[host].log.records.len() < to_usize(LOG_RECORDS_MAX) {
            let acks = match self.rng.below(10) {
                0 => Acks::None,
                1 | 2 => Acks::Leader,
                _ => Acks::All,
            };
            let count = self.rng.between(1, 3);
            let timeout = Duration::from_millis(self.rng.between(100, 3000));
            self.produce(host, acks, count, timeout);
        }
    }

    /// Sends records from a producer to a node.
    pub(super) fn produce(&mut self, host: usize, acks: Acks, count: u64, timeout: Duration) {
        let Some(replica) = &mut self.hosts[host].replica else { return };
        let values: Vec<u64> = (self.last_value + 1..=self.last_value + count).collect();
        self.last_value += count;
        let request_id = RequestId::new(self.last_value);
        let records: Bytes = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        let deadline = self.now + timeout;
        let count = u32::try_from(count).expect("a few");
        let time = WallSeconds::default();
        replica.produce(Produce {
            request: request_id,
            acks,
            until: deadline,
            count,
            stamp: None,
            time,
            records,
        });
        if acks != Acks::None {
            self.pending_produces.insert(request_id, PendingProduce { host, acks, values });
        }
        self.drain(host);
    }

    /// Sends a fetch from a follower to its leader.
    pub(super) fn fetch(&mut self, host: usize) {
        let Some((leader, fetch)) = self.hosts[host].replica.as_ref().and_then(|replica| replica.fetch())
        else {
            return;
        };
        let to = host_of(leader);
        self.send(Packet::Fetch { from: host, to, fetch });
    }

    /// Delivers a random message. In one of five cases the message also stays in flight and arrives again, and one in
    /// twenty is lost. Some messages are also copied, and the copy arrives much later.
    fn deliver_one(&mut self) {
        if self.rng.chance(1, 20)
            && let Some(packet) = self.take_delayed_copy()
        {
            self.deliver(packet);
            return;
        }
        if self.wire.is_empty() {
            return;
        }
        let position = below(&mut self.rng, self.wire.len());
        let is_duplicated = self.rng.chance(1, 5);
        let packet =
            if is_duplicated { self.wire[position].clone() } else { self.wire.swap_remove(position) };
        let packet = packet.into_inner();
        if self.rng.chance(1, 10) {
            if self.delayed_copies.len() == DELAYED_COPIES_MAX {
                self.take_delayed_copy();
            }
            self.delayed_copies.push(packet.clone());
        }
        let is_lost = self.rng.chance(1, 20);
        if !is_lost {
            self.deliver(packet);
        }
        while self.wire.len() > WIRE_MAX {
            let position = below(&mut self.rng, self.wire.len());
            self.wire.swap_remove(position);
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
        let now = self.now;
        self.print_event(|| format!("  arrives: {packet:?}"));
        match packet {
            Packet::Fetch { from, to, fetch } => {
                let follower = self.hosts[from].node;
                // With faults, a response may carry no record, although the leader has some.
                let records_max = if self.is_fault_free { 3 } else { to_usize(self.rng.below(4)) };
                let host = &mut *self.hosts[to];
                let Some(replica) = &mut host.replica else { return };
                let fetched = replica.serve(now, follower, fetch);
                let is_refused = matches!(fetched.answer, Answer::Refused(_));
                assert!(
                    is_refused || replica.leads() == Some(fetch.leader_epoch),
                    "a fetch of another epoch is answered"
                );
                if !is_refused {
                    host.answered_fetch_epochs.insert(follower, fetch.leader_epoch);
                }
                let logs_match = matches!(fetched.answer, Answer::Matches { .. });
                let records =
                    if logs_match { host.log.read(fetch.at.value(), records_max) } else { Vec::new() };
                self.send(Packet::Fetched { to: from, fetched, records });
                self.drain(to);
            }
            Packet::Fetched { to, fetched, records } => {
                let host = &mut *self.hosts[to];
                let Some(replica) = &mut host.replica else { return };
                let last_record =
                    host.log.end().checked_sub(1).and_then(|last_offset| host.log.at(last_offset));
                // The follower's log has changed since the fetch if it now ends in another epoch.
                let is_stale = match (last_record, fetched.fetch.last_epoch) {
                    (Some(last_record), Some(fetch_last_epoch)) => last_record.epoch != fetch_last_epoch,
                    _ => false,
                };
                let is_accepted = replica.fetched(&fetched, records);
                assert!(!(is_accepted && is_stale), "a response for another log is used");
                self.drain(to);
            }
            Packet::Alter(alteration) => {
                let leader_epoch = alteration.leader_epoch;
                let epoch = alteration.epoch;
                let to = host_of(alteration.leader);
                if let Err(refusal) = self.commit_metadata(Command::AlterPartition(alteration)) {
                    self.send(Packet::Refused { to, leader_epoch, epoch, refusal });
                }
            }
            Packet::Refused { to, leader_epoch, epoch, refusal } => {
                let Some(replica) = &mut self.hosts[to].replica else { return };
                replica.refused(now, leader_epoch, epoch, &refusal);
                self.drain(to);
            }
        }
    }

    /// Starts a sync of a disk, or completes the one in progress.
    pub(super) fn sync(&mut self, host: usize) {
        let state = &mut *self.hosts[host];
        let Some(replica) = &mut state.replica else { return };
        match state.pending_sync.take() {
            Some(PendingSync { mark, log, high_watermark }) => {
                state.synced_log = log;
                state.stored_high_watermark = high_watermark;
                replica.written(mark);
                let synced_end = state.synced_log.end();
                let node_id = state.node;
                self.print_event(|| format!("  node {node_id} has synced up to {synced_end}"));
            }
            // No sync is in progress, so one begins.
            None if state.is_dirty => {
                let high_watermark = replica.high_watermark().value();
                state.pending_sync =
                    Some(PendingSync { mark: replica.mark(), log: state.log.clone(), high_watermark });
                state.is_dirty = false;
            }
            None => {}
        }
        self.drain(host);
    }

    /// Lets a node apply newer metadata, perhaps with some changes skipped.
    fn apply_metadata(&mut self, host: usize) {
        let unapplied_count = self.views.len() - 1 - self.hosts[host].applied_view;
        if unapplied_count == 0 || self.hosts[host].node_epoch.is_none() {
            return;
        }
        let applied_count = 1 + below(&mut self.rng, unapplied_count);
        self.marks.add(Mark::ViewsSkipped, u64::from(applied_count > 1));
        let view_index = self.hosts[host].applied_view + applied_count;
        self.apply_view(host, view_index);
    }

    /// Advances the clock, and handles the timers that are due.
    pub(super) fn advance_clock(&mut self, duration: Duration) {
        let now = self.now + duration;
        self.now = now;
        for host in 0..self.hosts.len() {
            let Some(replica) = &mut self.hosts[host].replica else { continue };
            if replica.deadline().is_some_and(|due| due <= now) {
                replica.handle_timeout(now);
                assert!(replica.deadline().is_none_or(|due| due > now), "a timeout leaves nothing due");
                self.drain(host);
            }
        }
    }

    /// Crashes a host in two cases of five. It usually loses its disk too, if the topic can survive that.
    fn maybe_crash(&mut self, host: usize) {
        if self.hosts[host].is_up && self.rng.chance(2, 5) {
            self.crash(host);
            if self.disk_losses_left > 0 && self.rng.chance(4, 5) {
                self.lose_disk(host);
            }
        }
    }

    /// Returns the first host that a proposal in flight adds to the ISR, if that host is up.
    fn proposed_isr_member(&self) -> Option<usize> {
        let is_outside_isr = |node: &NodeId| !self.partition_record().in_sync.contains(node);
        let proposed_node = self.wire.iter().find_map(|packet| match &**packet {
            Packet::Alter(alteration) => {
                alteration.in_sync.iter().map(|(node, _)| *node).find(is_outside_isr)
            }
            Packet::Fetch { .. } | Packet::Fetched { .. } | Packet::Refused { .. } => None,
        });
        let host = host_of(proposed_node?);
        self.hosts[host].is_up.then_some(host)
    }

    /// Restarts a process and unfences it at once. It loses its disk, if the topic can survive that.
    fn replace_process(&mut self, host: usize) {
        self.crash(host);
        if self.disk_losses_left > 0 {
            self.lose_disk(host);
        }
        self.start_and_register(host);
        self.unfence(host);
    }

    /// Starts a node, or registers its process if it already runs.
    fn start_or_register(&mut self, host: usize) {
        if self.hosts[host].is_up {
            self.register(host);
        } else {
            self.hosts[host].is_up = true;
            self.hosts[host].boot += 1;
        }
    }

    /// Starts a node unless it runs, and registers its process.
    pub(super) fn start_and_register(&mut self, host: usize) {
        if !self.hosts[host].is_up {
            self.start_or_register(host);
        }
        self.register(host);
    }

    /// Elects a random follower in the ISR, or the preferred replica if there is none.
    fn elect_another(&mut self) {
        let record = self.partition_record();
        let followers: Vec<NodeId> =
            record.in_sync.iter().copied().filter(|node| record.leader != Some(*node)).collect();
        let election = match followers.as_slice() {
            [] => Election::Preferred,
            followers => Election::Designated(*pick(&mut self.rng, followers)),
        };
        self.elect(election);
    }

    /// Makes a host the leader of a partition without one, if it is active and has a replica.
    fn elect_uncleanly(&mut self, host: usize) {
        if self.elect(Election::Unclean(self.hosts[host].node)) {
            self.marks.add(Mark::ElectedUnclean, 1);
            self.last_unclean_epoch = self.partition_record().leader_epoch;
            self.has_discarded_replicas = true;
            self.committed.clear();
            self.acknowledged.clear();
        }
    }

    fn start_or_cancel_reassignment(&mut self) {
        let partition = self.partition;
        let epoch = self.partition_record().epoch;
        let is_reassigning = self.partition_record().reassignment.is_some();
        if is_reassigning && self.rng.chance(1, 2) {
            let view = self.views.last().expect("the topic is there");
            let is_below_min_isr = view.partition.in_sync.len() < view.min_in_sync;
            if self.commit_metadata(Command::CancelReassignment { partition, epoch }).is_ok() {
                self.marks.add(Mark::Cancelled, 1);
                if is_below_min_isr {
                    self.has_discarded_replicas = true;
                }
            }
            return;
        }
        if !self.rng.chance(2, 5) {
            return;
        }
        let mut target_replicas: Vec<NodeId> = self.hosts.iter().map(|host| host.node).collect();
        // A partial Fisher-Yates shuffle.
        for position in 0..usize::from(REPLICATION_FACTOR) {
            let other = position + below(&mut self.rng, target_replicas.len() - position);
            target_replicas.swap(position, other);
        }
        target_replicas.truncate(REPLICATION_FACTOR.into());
        let result =
            self.commit_metadata(Command::StartReassignment { partition, epoch, target: target_replicas });
        self.marks.add(Mark::Reassigned, u64::from(result.is_ok()));
    }

    /// Changes the topic's configuration, or announces that a node will shut down.
    fn reconfigure_or_shut_down(&mut self, host: usize) {
        if self.rng.chance(1, 4) {
            let lowest_min_in_sync = u64::from(self.min_in_sync_floor);
            let min_in_sync =
                u16::try_from(self.rng.between(lowest_min_in_sync, u64::from(REPLICATION_FACTOR) + 1))
                    .expect("a few");
            self.set_min_in_sync(min_in_sync);
            return;
        }
        let node = self.hosts[host].node;
        let Some(record) = self.metadata.node(node) else { return };
        if record.state != NodeState::Active {
            return;
        }
        let shutdown = Command::BeginShutdown { node, epoch: record.epoch, seen: record.changed };
        if self.rng.chance(1, 3) {
            let _ = self.commit_metadata(shutdown);
        }
    }

    /// Deletes a random prefix of the committed records in one case of four, as retention would.
    fn maybe_trim(&mut self, host: usize) {
        let Some(replica) = &self.hosts[host].replica else { return };
        if self.rng.chance(1, 4) {
            let high_watermark = replica.high_watermark().value();
            // An application that uses the partition as a queue deletes all committed records.
            let start =
                if self.rng.chance(1, 3) { high_watermark } else { self.rng.below(high_watermark + 1) };
            self.trim_to(host, start);
        }
    }

    /// Asks a replica to delete the records before an offset, and remembers those that it deletes.
    pub(super) fn trim_to(&mut self, host: usize, requested_start: u64) {
        let Some(replica) = &mut self.hosts[host].replica else { return };
        let start = replica.trim(Offset::new(requested_start)).value();
        let log = &self.hosts[host].log;
        self.deleted_records.extend((log.start..start).filter_map(|offset| log.at(offset)));
        self.drain(host);
    }
}

/// Returns the host of a node.
pub(super) fn host_of(node: NodeId) -> usize {
    to_usize(node.value() - 1)
}
