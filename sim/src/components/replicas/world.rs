//! The simulated cluster: the metadata, the nodes, and the messages in flight.
//!
//! A [`View`] is what a replica sees of one version of the metadata.

use core::time::Duration;
use std::collections::BTreeSet;
use std::rc::Rc;

use rivven_cluster::id::{
    BootId, LeaderEpoch, LogIndex, NodeId, Offset, PartitionEpoch, PartitionId, RequestId, Token, TopicId,
};
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Election, FenceReason, Metadata, NodeState, Outcome, Partition, Recovery, Refusal,
    TopicSpec,
};
use rivven_cluster::partition::replica::io::{Acks, Batch, Effect, Fetch, Fetched, ProduceError};
use rivven_cluster::partition::replica::{Replica, Settings, View};
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::MarkCounts;
use super::host::{Host, Record};
use super::marks::Mark;
use crate::cluster::world::identities::node_id;
use crate::components::shared::Shared;

/// Number of nodes.
pub(super) const NODE_COUNT: u64 = 5;
/// Number of nodes that have a replica.
pub(super) const REPLICATION_FACTOR: u16 = 3;
/// Short timeouts, so that replicas are often removed from the ISR.
pub(super) const SETTINGS: Settings =
    Settings { lag_max: Duration::from_millis(600), proposal_timeout: Duration::from_millis(400) };

/// A message in flight. `from` and `to` are indexes of hosts.
#[derive(Clone, Debug, Hash)]
pub(super) enum Packet {
    Fetch {
        from: usize,
        to: usize,
        fetch: Fetch,
    },
    /// The response to a fetch.
    Fetched {
        to: usize,
        fetched: Fetched,
        records: Vec<Batch>,
    },
    /// A leader's proposal to change the ISR.
    Alter(Alteration),
    /// The rejection of an `Alter`, with the epochs of that proposal.
    Refused {
        to: usize,
        leader_epoch: LeaderEpoch,
        epoch: PartitionEpoch,
        refusal: Refusal,
    },
}

/// Index of the view in which the topic has just been created.
const FIRST_VIEW_INDEX: usize = 0;
/// The `min_in_sync` of the clusters without random events.
const SCRIPTED_MIN_IN_SYNC: u16 = 2;
/// Number of disks that a cluster without random events may lose.
const SCRIPTED_DISK_LOSSES: u64 = 1;
/// End of the log on an empty disk, for [`World::replace_disk`].
pub(super) const EMPTY_LOG_END: u64 = 0;

/// A producer's request that has not been answered.
#[derive(Clone)]
pub(super) struct PendingProduce {
    /// Index of the host that has received the request.
    pub(super) host_index: usize,
    pub(super) acks: Acks,
    /// Values of its records, in order.
    pub(super) values: Vec<u64>,
}

/// The response to a producer's request.
#[derive(Clone)]
pub(super) struct ProduceReply {
    pub(super) request_id: RequestId,
    /// Offset of the first record, or the error.
    pub(super) result: Result<Offset, ProduceError>,
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) rng: Stream,
    pub(super) now: Instant,
    /// The latest metadata. Clones of the world share it until it changes.
    pub(super) metadata: Rc<Metadata>,
    /// Index of the last metadata command.
    metadata_index: LogIndex,
    pub(super) partition_id: PartitionId,
    /// The view after each command that changed the metadata, oldest first.
    pub(super) views: Vec<Shared<View>>,
    /// The nodes in the order of their IDs. A `host_index` is a position in this list.
    pub(super) hosts: Vec<Shared<Host>>,
    pub(super) packets_in_flight: Vec<Shared<Packet>>,
    /// Copies of messages that are delayed for a long time.
    pub(super) delayed_copies: Vec<Packet>,
    /// Committed records by offset.
    pub(super) committed_records: SortedMap<u64, Record>,

    pub(super) leaders_by_epoch: SortedMap<LeaderEpoch, NodeId>,
    pub(super) pending_produces: SortedMap<RequestId, PendingProduce>,
    /// Whether there was an unclean election, or a reassignment was cancelled while too few replicas were in sync. Both
    /// discard replicas that have all committed records, so the partition may end up without an electable replica.
    pub(super) has_discarded_replicas: bool,
    /// Records that retention has deleted from any log.
    pub(super) deleted_records: BTreeSet<Record>,
    /// Whether the operator forces unclean elections.
    pub(super) allows_unclean_elections: bool,
    /// Leader epoch of the last unclean election, or 0 if there was none. Records of earlier epochs may be lost.
    pub(super) last_unclean_epoch: LeaderEpoch,
    /// Values of the records that all replicas in sync acknowledged, by offset.
    pub(super) acknowledged_values: SortedMap<u64, u64>,
    /// Number of disks that may still be lost.
    pub(super) disk_losses_left: u64,
    /// Lowest `min_in_sync` that the topic may have: one more than the number of disks that may be lost.
    pub(super) min_in_sync_floor: u16,
    /// Value of the last record that was produced. The values are consecutive.
    pub(super) last_record_value: u64,
    pub(super) produce_replies: Vec<ProduceReply>,
    /// Whether faults and elections mostly spare the leader.
    pub(super) spares_leader: bool,
    /// Host that does not return when all other faults end; `None` if all return.
    pub(super) lost_host_index: Option<usize>,
    /// Whether all faults have ended.
    pub(super) is_fault_free: bool,
    /// How often each rare situation has occurred.
    pub(super) marks: MarkCounts,
    /// Running hash of the replicas' effects, which shows whether a run is deterministic.
    pub(super) trace_hash: u64,
    /// Whether to print what happens.
    pub(super) verbose: bool,
}

impl World {
    /// Creates a cluster with random settings.
    pub(super) fn new(mut rng: Stream) -> World {
        let min_in_sync = u16::try_from(rng.between(1, u64::from(REPLICATION_FACTOR) + 1)).expect("a few");
        let disk_losses_left = rng.below(u64::from(min_in_sync));
        let spares_leader = rng.chance(1, 2);
        let allows_unclean_elections = rng.chance(1, 4);
        World {
            spares_leader,
            allows_unclean_elections,
            // Creating the cluster is not part of the trace.
            trace_hash: 0,
            ..World::with_nodes(NODE_COUNT, rng, min_in_sync, disk_losses_left)
        }
    }

    /// Creates a cluster in which nothing happens at random.
    pub(super) fn scripted(verbose: bool) -> World {
        let rng = Seed::new(0).stream("replicas", 0);
        World {
            verbose,
            is_fault_free: true,
            ..World::with_nodes(NODE_COUNT, rng, SCRIPTED_MIN_IN_SYNC, SCRIPTED_DISK_LOSSES)
        }
    }

    /// Creates a cluster like [`World::scripted`], with only the nodes that have a replica.
    pub(super) fn small() -> World {
        let rng = Seed::new(0).stream("replicas", 0);
        World {
            is_fault_free: true,
            ..World::with_nodes(REPLICATION_FACTOR.into(), rng, SCRIPTED_MIN_IN_SYNC, SCRIPTED_DISK_LOSSES)
        }
    }

    fn with_nodes(node_count: u64, rng: Stream, min_in_sync: u16, disk_losses_left: u64) -> World {
        let mut world = World {
            rng,
            now: Instant::ORIGIN,
            metadata: Rc::default(),
            metadata_index: LogIndex::new(1),
            // The ID of the topic is set below, when the topic is created.
            partition_id: PartitionId { topic: TopicId::new(0), number: 0 },
            views: Vec::new(),
            hosts: (1..=node_count).map(node_id).map(Host::new).map(Shared::new).collect(),
            packets_in_flight: Vec::new(),
            delayed_copies: Vec::new(),
            committed_records: SortedMap::new(),
            leaders_by_epoch: SortedMap::new(),
            pending_produces: SortedMap::new(),
            has_discarded_replicas: false,
            deleted_records: BTreeSet::new(),
            allows_unclean_elections: false,
            last_unclean_epoch: LeaderEpoch::default(),
            acknowledged_values: SortedMap::new(),
            disk_losses_left,
            min_in_sync_floor: u16::try_from(disk_losses_left).expect("a few") + 1,
            last_record_value: 0,
            produce_replies: Vec::new(),
            spares_leader: false,
            lost_host_index: None,
            is_fault_free: false,
            marks: MarkCounts::default(),
            trace_hash: 0,
            verbose: false,
        };
        for host_index in 0..world.hosts.len() {
            world.register(host_index);
            world.unfence(host_index);
        }
        let spec = TopicSpec {
            name: "replicas".to_owned(),
            replicas: REPLICATION_FACTOR,
            min_in_sync,
            recovery: Recovery::Manual,
            retention: Retention::default(),
        };
        let assignments = vec![(1..=u64::from(REPLICATION_FACTOR)).map(node_id).collect()];
        let outcome = world.commit_metadata(Command::CreateTopic { spec, assignments });
        let Ok(Outcome::Created(topic)) = outcome else { panic!("no topic: {outcome:?}") };
        world.partition_id.topic = topic;
        world.push_current_view();
        for host_index in 0..world.hosts.len() {
            world.apply_view(host_index, FIRST_VIEW_INDEX);
        }
        world
    }

    /// Commits a command to the metadata log, and applies it.
    pub(super) fn commit_metadata(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.metadata_index = self.metadata_index.next();
        let (result, deltas) = Rc::make_mut(&mut self.metadata).apply(self.metadata_index, &command);
        self.print_event(|| format!("  ordered: {command:?}: {result:?}"));
        if !deltas.is_empty() {
            self.push_current_view();
        }
        result
    }

    /// Commits an election, and returns whether it was accepted.
    pub(super) fn try_elect(&mut self, election: Election) -> bool {
        let epoch = self.partition_metadata().epoch;
        self.commit_metadata(Command::ElectLeader { partition: self.partition_id, epoch, election }).is_ok()
    }

    /// Commits a reassignment to the nodes in `target`, and returns whether it was accepted.
    pub(super) fn try_start_reassignment(&mut self, target: Vec<NodeId>) -> bool {
        let epoch = self.partition_metadata().epoch;
        self.commit_metadata(Command::StartReassignment { partition: self.partition_id, epoch, target })
            .is_ok()
    }

    /// Commits the cancellation of the reassignment, and returns whether it was accepted.
    pub(super) fn try_cancel_reassignment(&mut self) -> bool {
        let epoch = self.partition_metadata().epoch;
        self.commit_metadata(Command::CancelReassignment { partition: self.partition_id, epoch }).is_ok()
    }

    /// Commits a new `min_in_sync` of the topic, and returns whether it was accepted.
    pub(super) fn try_set_min_in_sync(&mut self, min_in_sync: u16) -> bool {
        let topic = self.partition_id.topic;
        let version = self.metadata.topic(topic).expect("the topic stays").version;
        let min_in_sync = Some(min_in_sync);
        let command =
            Command::ConfigureTopic { topic, version, min_in_sync, recovery: None, retention: None };
        self.commit_metadata(command).is_ok()
    }

    /// Appends the current view of the partition to `views`, if the partition exists.
    fn push_current_view(&mut self) {
        let nodes: Vec<NodeId> = self.hosts.iter().map(|host| host.node).collect();
        let Some(view) = View::of(&self.metadata, self.partition_id, &nodes) else { return };
        if let Some(previous_view) = self.views.last()
            && let Some(leader) = view.partition.leader
        {
            let previous_partition = &previous_view.partition;
            let is_new_epoch = view.partition.leader_epoch > previous_partition.leader_epoch;
            self.marks.add_if(Mark::LeaderChanged, is_new_epoch);
            let was_eligible_outside_isr =
                previous_partition.in_sync.is_empty() && previous_partition.eligible.contains(&leader);
            self.marks.add_if(Mark::ElectedEligible, is_new_epoch && was_eligible_outside_isr);
        }
        self.marks.add_if(Mark::Leaderless, view.partition.leader.is_none());
        self.print_event(|| format!("  view {}: {:?}", self.views.len(), view.partition));
        self.views.push(Shared::new(view));
    }

    pub(super) fn latest_view_index(&self) -> usize {
        self.views.len() - 1
    }

    /// Returns the partition's state in the latest metadata.
    pub(super) fn partition_metadata(&self) -> &Partition {
        self.metadata.partition(self.partition_id).expect("the topic stays")
    }

    /// Lets a node apply a view of the metadata. Starts its replica if the view assigns one to it.
    pub(super) fn apply_view(&mut self, host_index: usize, view_index: usize) {
        let view = View::clone(&self.views[view_index]);
        let now = self.now;
        self.print_event(|| format!("  node {} sees view {view_index}", self.hosts[host_index].node));
        let host = &mut *self.hosts[host_index];
        host.applied_view_index = view_index;
        let Some(node_epoch) = host.node_epoch else { return };
        if let Some(replica) = &mut host.replica {
            replica.observe(now, view);
        } else if view.partition.replicas.contains(&host.node) {
            let node_and_epoch = (host.node, node_epoch);
            let replica =
                Replica::start(node_and_epoch, self.partition_id, SETTINGS, host.stored_state(), view, now);
            host.replica = Some(replica);
        }
        self.drain_effects(host_index);
    }

    /// Carries out the effects of a node's replica.
    pub(super) fn drain_effects(&mut self, host_index: usize) {
        while let Some(effect) = self.hosts[host_index].replica.as_mut().and_then(Replica::poll) {
            self.mix_into_trace(to_u64(host_index));
            self.print_event(|| format!("  node {} wants {effect:?}", self.hosts[host_index].node));
            let host = &mut *self.hosts[host_index];
            match effect {
                Effect::Append(batch) => {
                    // The shift keeps the end offset apart from the host index in the trace.
                    self.trace_hash ^= batch.end().value() << 8;
                    host.log.append(&batch);
                    host.needs_sync = true;
                }
                Effect::Truncate(end_offset) => {
                    host.log.truncate(end_offset.value());
                    host.needs_sync = true;
                }
                Effect::Trim(start_offset) => {
                    self.marks.add(Mark::Trimmed, 1);
                    host.log.delete_before(start_offset.value());
                    host.needs_sync = true;
                }
                // The replica discards its log, and continues at `start_offset`.
                Effect::Restart(start_offset) => {
                    host.log.records.clear();
                    host.log.start_offset = start_offset.value();
                    host.needs_sync = true;
                }
                Effect::Propose(alteration) => self.send(Packet::Alter(alteration)),
                Effect::Reply { request: request_id, result } => self.check_reply(request_id, result),
                Effect::Committed(high_watermark) => {
                    self.handle_committed(host_index, high_watermark.value())
                }
                Effect::Removed(_) => {
                    host.replica = None;
                    host.delete_log();
                }
            }
        }
    }

    fn check_reply(&mut self, request_id: RequestId, result: Result<Offset, ProduceError>) {
        self.produce_replies.push(ProduceReply { request_id, result });
        let produce = self.pending_produces.remove(&request_id).expect("a producer is answered once");
        match result {
            Ok(first_offset) => self.check_acknowledged(produce, first_offset),
            Err(ProduceError::NotLeader { .. } | ProduceError::NotEnoughReplicas { .. }) => {
                self.marks.add(Mark::Refused, 1);
            }
            Err(_) => self.marks.add(Mark::Ambiguous, 1),
        }
    }

    /// Checks that acknowledged records are durable on the leader, and committed if the request has [`Acks::All`].
    fn check_acknowledged(&mut self, produce: PendingProduce, first_offset: Offset) {
        let host = &self.hosts[produce.host_index];
        for (offset, value) in (first_offset.value()..).zip(produce.values) {
            let committed_value = self.committed_records.get(&offset).map(|record| record.value);
            let synced_value = host.synced_log.record_at(offset).map(|record| record.value);
            let is_trimmed = offset < host.synced_log.start_offset;
            assert!(is_trimmed || synced_value == Some(value), "what is acknowledged is on the disk");
            let predates_unclean_election =
                host.log.record_at(offset).is_some_and(|record| record.epoch < self.last_unclean_epoch);
            if produce.acks == Acks::All && !predates_unclean_election {
                assert_eq!(committed_value, Some(value), "what is acknowledged by all is committed");
                self.acknowledged_values.insert(offset, value);
                self.marks.add(Mark::Acknowledged, 1);
            }
        }
    }

    /// Registers the running process of a host, unless it is already registered. Its predecessor is fenced first.
    pub(super) fn register(&mut self, host_index: usize) {
        let node = self.hosts[host_index].node;
        if self.hosts[host_index].node_epoch.is_some() || !self.hosts[host_index].is_up {
            return;
        }
        self.fence(host_index, FenceReason::Restarted);
        let previous_epoch = self.metadata.node(node).map(|node_metadata| node_metadata.epoch);
        // The registration is accepted only if `known` is the node's current epoch.
        let registration = Registration {
            known: previous_epoch,
            ..Registration::new(
                node,
                Token::new(self.hosts[host_index].disk_token),
                BootId::new(self.hosts[host_index].boot_number),
                "node:1".parse().expect("a sound name"),
            )
        };
        let outcome = self.commit_metadata(Command::RegisterNode(registration));
        let Ok(Outcome::Registered(node_epoch)) = outcome else { panic!("not registered: {outcome:?}") };
        self.hosts[host_index].node_epoch = Some(node_epoch);
        // There is no view before the topic is created.
        if !self.views.is_empty() {
            self.apply_view(host_index, self.latest_view_index());
        }
    }

    /// Fences a node. Has no effect if it is not registered or already fenced.
    pub(super) fn fence(&mut self, host_index: usize, reason: FenceReason) {
        let node = self.hosts[host_index].node;
        let Some(node_metadata) = self.metadata.node(node) else { return };
        let record_version = node_metadata.changed;
        let command = Command::FenceNode { node, epoch: node_metadata.epoch, seen: record_version, reason };
        let _ = self.commit_metadata(command);
    }

    /// Unfences a node, if it is fenced and its running process is the registered one.
    pub(super) fn unfence(&mut self, host_index: usize) {
        let node = self.hosts[host_index].node;
        let node_epoch = self.hosts[host_index].node_epoch;
        let Some(node_metadata) = self.metadata.node(node) else { return };
        if node_epoch == Some(node_metadata.epoch) && node_metadata.state == NodeState::Fenced {
            let record_version = node_metadata.changed;
            let command = Command::UnfenceNode {
                node,
                epoch: node_metadata.epoch,
                seen: record_version,
                applied: self.metadata_index,
            };
            let _ = self.commit_metadata(command);
        }
    }

    /// Crashes a process. The disk keeps what was synced, and perhaps also the write in progress.
    pub(super) fn crash(&mut self, host_index: usize) {
        let completes_sync = self.rng.chance(1, 2);
        self.crash_with_sync_outcome(host_index, completes_sync);
    }

    /// Crashes a process. `completes_sync` decides whether the sync in progress, if any, reaches the disk.
    pub(super) fn crash_with_sync_outcome(&mut self, host_index: usize, completes_sync: bool) {
        let host = &mut *self.hosts[host_index];
        let pending_sync = host.pending_sync.take();
        if completes_sync && let Some(sync) = pending_sync {
            host.synced_log = sync.log;
            host.stored_high_watermark = sync.high_watermark;
        }
        host.log = host.synced_log.clone();
        host.is_up = false;
        host.node_epoch = None;
        host.replica = None;
        host.needs_sync = false;
        self.pending_produces.retain(|_, produce| produce.host_index != host_index);
        self.marks.add(Mark::Crashed, 1);
        self.print_event(|| format!("  node {} crashes", self.hosts[host_index].node));
    }

    /// Replaces a disk with an empty one, or with one that has an old copy of the log.
    pub(super) fn lose_disk(&mut self, host_index: usize) {
        let log_end = self.rng.below(self.hosts[host_index].log.end_offset() + 1);
        self.disk_losses_left -= 1;
        self.replace_disk(host_index, log_end);
    }

    /// Replaces a disk with one that has only the records before the offset `log_end`.
    pub(super) fn replace_disk(&mut self, host_index: usize, log_end: u64) {
        let host = &mut *self.hosts[host_index];
        host.log.truncate(log_end);
        // A copy from before the start of the current log counts as an empty disk.
        if log_end < host.log.start_offset {
            host.log.start_offset = 0;
            host.log.records.clear();
        }
        host.synced_log = host.log.clone();
        host.stored_high_watermark = 0;
        host.disk_token += 1;
        self.marks.add(Mark::DiskLost, 1);
        self.print_event(|| {
            format!("  node {} has another disk, with {log_end} records", self.hosts[host_index].node)
        });
    }

    pub(super) fn send(&mut self, packet: Packet) {
        self.packets_in_flight.push(Shared::new(packet));
    }

    /// Prints what happens, if the run is verbose.
    pub(super) fn print_event(&self, text: impl FnOnce() -> String) {
        if self.verbose {
            println!("{}", text());
        }
    }

    /// Mixes a value into the trace, with a multiplicative hash.
    fn mix_into_trace(&mut self, value: u64) {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        const ROTATION_BITS: u32 = 29;
        self.trace_hash = (self.trace_hash ^ value).wrapping_mul(GOLDEN_RATIO).rotate_left(ROTATION_BITS);
    }
}
