//! The partition replicas of a node: passes metadata, messages and requests to them, and carries out their outputs.
//!
//! ```text
//!   metadata ─► observe ─┐              ┌─ Change ─► gate ─► the next write batch ─ Written ─► replicas
//!   messages ────────────┼─► replicas ──┼─ Send ───► peers
//!   requests ────────────┘              ├─ Propose ► controller, here or at the leader
//!                                       └─ Read, Reply ─► driver
//! ```
//!
//! The *gate* holds back outgoing messages until the writes that they depend on are durable.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::controller::ControllerHost;
use crate::application::access::Sender;
use crate::base::features::{CLUSTER_ID, LINEAGE};
use crate::base::id::{LeaderEpoch, LogIndex, NodeEpoch, Offset, PartitionId, ReadId, RequestId};
use crate::base::knobs::Knob;
use crate::base::library_box::LibraryBox;
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Instant, WallSeconds};
use crate::cluster_state::lineage::random_cluster_id;
use crate::cluster_state::session::{ControlEntry, Ordered};
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::request::NodeReply;
use crate::node::requests::permissions::{
    TopicAccess, check_record_access, internal_exchange_session, may_still_read,
};
use crate::node::requests::replies::ReadRequest;
use crate::node::snapshots::{SnapshotTask, Snapshots};
use crate::node::{Config, Output, Partitioning, Rejection, Reply};
use crate::partition::log::Logs;
use crate::partition::metadata::{Alteration, Command, Delta, Outcome};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::Replicas;
use crate::partition::replicas::exchange::{Addressed, Exchange};
use crate::partition::replicas::io::{
    Answer, Output as ReplicaOutput, PartitionRequest, PartitionRequestError,
};
use crate::partition::replicas::message::{Action, ReplicaMessage};

/// Maximum number of changed partitions that are passed to the replicas in one *turn*, the work for one input or timeout.
const CHANGES_PER_TURN: usize = 500;
/// Maximum number of replicas that are processed in one turn.
const REPLICAS_PER_TURN: usize = 2000;

/// Replicas of a node, and the metadata changes that they have not processed yet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct ReplicaHost {
    /// Replicas; `None` if the node does not take part in partitioning.
    pub(in crate::node) replicas: Option<LibraryBox<Replicas>>,
    /// Partitions whose metadata, or the registration of a node that holds them, has changed.
    changed_partitions: BTreeSet<PartitionId>,
    /// Number of changed partitions that were passed on in this turn.
    changes_in_turn: usize,
    /// Number of replicas that were processed in this turn.
    replicas_in_turn: usize,
    /// Whether all partitions must be passed on, because the metadata or the registration of this node was replaced.
    is_metadata_replaced: bool,
    /// Bytes to delete before the disk has space for records. `None` if the disk is not full, and `Some(0)` if enough was
    /// deleted but no snapshot has freed the space yet.
    bytes_to_delete: Option<u64>,
    /// Applied index at which `bytes_to_delete` reached zero. A snapshot at or after it frees the space.
    freeing_index: Option<LogIndex>,
    /// Time before which this leader does not propose an ID for the cluster again.
    next_id_proposal_at: Instant,
    readers: WaitingReaders,
}

/// The senders of the requests that may wait for records. A sender can lose its access meanwhile, so it is checked again.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct WaitingReaders {
    /// *Exchanges*: requests that produce to or consume from many partitions at once.
    exchanges: SortedMap<RequestId, Arc<Sender>>,
    /// Requests for one partition, each with its sender and that partition.
    single_requests: SortedMap<RequestId, (Arc<Sender>, PartitionId)>,
}

impl ReplicaHost {
    /// Starts the replicas with the logs that are on the disk.
    pub(in crate::node) fn start(config: &Config, logs: &Logs<()>) -> ReplicaHost {
        // `missing` is `None` unless the disk is full.
        let bytes_to_delete = logs.room().missing;
        let start_replicas = |partitioning: &Partitioning| {
            let mut replicas =
                LibraryBox::new(Replicas::start(config.id, partitioning.replicas, logs.stored()));
            replicas.set_disk_full(bytes_to_delete.is_some());
            replicas
        };
        let replicas = config.partitioning.as_ref().map(start_replicas);
        ReplicaHost { replicas, bytes_to_delete, ..ReplicaHost::default() }
    }

    /// Accepts no records until this many bytes are deleted, or the store has free space again.
    pub(in crate::node) fn handle_disk_full(&mut self, missing_bytes: u64) {
        self.bytes_to_delete = Some(missing_bytes);
        if let Some(replicas) = &mut self.replicas {
            replicas.set_disk_full(true);
        }
    }

    /// Checks whether enough was deleted from a full disk, so that a snapshot frees the space.
    pub(in crate::node) fn needs_snapshot_to_free_space(&self) -> bool {
        self.bytes_to_delete == Some(0)
    }

    /// Checks whether this node has replicas, and they accept no records because the disk is full.
    pub(in crate::node) fn is_full_for_records(&self) -> bool {
        self.replicas.is_some() && self.bytes_to_delete.is_some()
    }

    /// Checks whether replicas have more work than fits into one turn.
    pub(in crate::node) fn has_more_work(&self) -> bool {
        self.replicas
            .as_ref()
            .is_some_and(|replicas| !self.changed_partitions.is_empty() || replicas.has_unsettled_work())
    }

    /// Takes the changed partitions that are passed on in this turn.
    fn take_changed_partitions(&mut self) -> BTreeSet<PartitionId> {
        // The knob lets the simulator lower the limit.
        let budget = Knob::PartitionsPerStep.or(CHANGES_PER_TURN) - self.changes_in_turn;
        let remaining_partitions = match self.changed_partitions.iter().nth(budget).copied() {
            Some(first_remaining) => self.changed_partitions.split_off(&first_remaining),
            None => BTreeSet::new(),
        };
        let taken_partitions = core::mem::replace(&mut self.changed_partitions, remaining_partitions);
        self.changes_in_turn += taken_partitions.len();
        taken_partitions
    }

    /// Passes on the wall clock, from which the replicas know the age of records.
    pub(in crate::node) fn on_wall_clock(&mut self, now: Instant, wall_clock: WallSeconds) {
        if let Some(replicas) = &mut self.replicas {
            replicas.note_wall_clock(now, wall_clock);
        }
    }

    /// Marks the local partitions that a change of the metadata affects.
    fn mark_affected_partitions(&mut self, cx: &Context, delta: &Delta) {
        let own_id = cx.config.id;
        let metadata = cx.cluster_state.metadata();
        let changed_partitions = &mut self.changed_partitions;
        let is_assigned_here = |id: &PartitionId| {
            metadata.partition(*id).is_some_and(|partition| partition.replicas.contains(&own_id))
        };
        match delta {
            Delta::Partition(id) => {
                let has_local_log = self.replicas.as_ref().is_some_and(|replicas| replicas.has_log(*id));
                if has_local_log || is_assigned_here(id) {
                    changed_partitions.insert(*id);
                }
            }
            Delta::Node(node) if *node == own_id => self.is_metadata_replaced = true,
            Delta::Node(node) | Delta::NodeGone(node) => {
                changed_partitions.extend(metadata.partitions_of(*node).filter(is_assigned_here));
            }
            Delta::Topic(topic) | Delta::TopicGone(topic) => {
                if let Some(replicas) = &self.replicas {
                    changed_partitions.extend(replicas.partitions_of_topic(*topic));
                }
                // A deleted topic has no partitions.
                let partition_count =
                    metadata.topic(*topic).map_or(0, |topic_metadata| topic_metadata.partitions.len());
                let topic_partitions =
                    (0..).take(partition_count).map(|number| PartitionId { topic: *topic, number });
                changed_partitions.extend(topic_partitions.filter(is_assigned_here));
            }
            Delta::MayHaveLost(_) | Delta::Plan | Delta::FeatureLevel => {}
        }
    }

    /// Carries out the outputs of the replicas. Returns whether the Raft log may have new entries.
    pub(in crate::node) fn drain_outputs(
        &mut self,
        cx: &mut Context,
        controller_host: &ControllerHost,
    ) -> bool {
        let ReplicaHost { replicas: Some(replicas), replicas_in_turn, .. } = self else {
            return false;
        };
        let budget = Knob::PartitionsPerStep.or(REPLICAS_PER_TURN) - *replicas_in_turn;
        // To settle is to do the pending work of the replicas, which produces their outputs.
        let used_budget = replicas.settle_with_budget(cx.now, budget);
        *replicas_in_turn += used_budget;
        let mut has_proposed = false;
        while let Some(action) = replicas.poll_action() {
            let output = match action {
                Action::Send { to, message } => {
                    cx.send_to(to, PeerMessage::Replicas(message));
                    continue;
                }
                Action::Other(output) => output,
            };
            match output {
                ReplicaOutput::Change(change) => cx.gate.add_partition_change(change),
                ReplicaOutput::Send { to, message } => {
                    cx.send_to(to, PeerMessage::Replicas(ReplicaMessage::Replication(message)))
                }
                ReplicaOutput::Propose(alterations) => {
                    if propose_alterations(cx, controller_host, alterations) {
                        has_proposed = true;
                    }
                }
                ReplicaOutput::Reply { request, answer } => {
                    let reader = self.readers.single_requests.remove(&request);
                    let has_lost_access =
                        reader.is_some_and(|(sender, partition)| !may_still_read(cx, &sender, partition));
                    if has_lost_access {
                        // The client retries, and then learns that access is denied.
                        cx.reject_request(request, Rejection::Busy);
                    } else {
                        reply_to_partition_request(cx, request, answer);
                    }
                }
                ReplicaOutput::Read { id, read } => cx.outputs.push_back(Output::Read { id, read }),
            }
        }
        answer_exchanges(cx, replicas, &mut self.readers);
        has_proposed
    }

    /// Frees the space of deleted records, which stay on the disk until there is a later snapshot.
    ///
    /// So deleted bytes count towards the next snapshot. On a full disk, a snapshot begins as soon as enough was
    /// deleted, and the replicas accept records again after it. Returns whether a snapshot may be due.
    pub(in crate::node) fn reclaim_deleted_space(&mut self, cx: &mut Context, snapshots: &Snapshots) -> bool {
        let ReplicaHost { replicas: Some(replicas), bytes_to_delete, freeing_index, .. } = self else {
            return false;
        };
        let deleted_bytes = replicas.take_deleted_bytes();
        cx.bytes_since_snapshot = cx.bytes_since_snapshot.saturating_add(deleted_bytes);
        if let Some(missing_bytes) = bytes_to_delete {
            *missing_bytes = missing_bytes.saturating_sub(deleted_bytes);
        }
        let has_deleted_enough = *bytes_to_delete == Some(0);
        if has_deleted_enough {
            let snapshot_index_min = *freeing_index.get_or_insert(cx.applied);
            let is_snapshot_recent_enough =
                cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.at.index >= snapshot_index_min);
            // `Recording` lasts until the write that names the latest snapshot is durable.
            let is_snapshot_durable = !matches!(snapshots.task, Some(SnapshotTask::Recording));
            if is_snapshot_recent_enough && is_snapshot_durable {
                *bytes_to_delete = None;
                *freeing_index = None;
                replicas.set_disk_full(false);
                return false;
            }
        }
        deleted_bytes > 0 || self.needs_snapshot_to_free_space()
    }

    /// Passes the changed metadata to the replicas. After this process has registered with a new epoch, they start over.
    pub(in crate::node) fn propagate_metadata_changes(&mut self, cx: &Context) {
        let node_epoch = own_node_epoch(cx);
        let ReplicaHost { replicas: Some(replicas), changed_partitions, is_metadata_replaced, .. } = self
        else {
            return;
        };
        let metadata = cx.cluster_state.metadata();
        replicas.note_cluster(cx.cluster_state.id());
        replicas.set_feature_level(metadata.feature_level());
        // The session of the replicas is the node epoch under which they run.
        if let Some(node_epoch) = node_epoch
            && replicas.session() != Some(node_epoch)
        {
            let affected_partitions = replicas.begin(node_epoch, metadata);
            changed_partitions.extend(affected_partitions);
        } else if *is_metadata_replaced {
            let local_partitions = replicas.all(metadata);
            changed_partitions.extend(local_partitions);
        }
        *is_metadata_replaced = false;
        let partitions_of_turn = self.take_changed_partitions();
        if !partitions_of_turn.is_empty()
            && let Some(replicas) = &mut self.replicas
        {
            replicas.observe(cx.now, cx.cluster_state.metadata(), &partitions_of_turn);
        }
    }

    /// Handles a request of a producer or consumer for a partition.
    pub(in crate::node) fn handle_partition_request(
        &mut self,
        cx: &mut Context,
        request_id: RequestId,
        sender: Arc<Sender>,
        partition: PartitionId,
        leader_epoch: Option<LeaderEpoch>,
        request: PartitionRequest,
    ) {
        let access = TopicAccess::of_request(&request);
        match check_record_access(cx, &sender, access, partition) {
            Ok(()) => {}
            // Clients of earlier releases can decode a denial only as a `Rejection`.
            Err(PartitionRequestError::Denied(reason)) => {
                return cx.reject_request(request_id, Rejection::Denied(reason));
            }
            Err(error) => return reply_to_partition_request(cx, request_id, Err(error)),
        }
        let Some(replicas) = &mut self.replicas else {
            return cx.reject_request(request_id, Rejection::NoPartitions);
        };
        let is_cluster_member = cx.raft.is_some();
        if replicas.replica(partition).is_some() {
            if access == TopicAccess::Read {
                self.readers.single_requests.insert(request_id, (sender, partition));
            }
            replicas.handle_ask(cx.now, request_id, (partition, leader_epoch), request);
        } else if is_cluster_member {
            let answer = Err(no_local_replica_error(cx, partition));
            reply_to_partition_request(cx, request_id, answer);
        } else {
            cx.reject_request(request_id, Rejection::NotFormed);
        }
    }

    /// Handles a request of a producer or consumer for many partitions.
    pub(in crate::node) fn handle_exchange(
        &mut self,
        cx: &mut Context,
        request_id: RequestId,
        sender: Arc<Sender>,
        mut exchange: Exchange,
    ) {
        let Some(replicas) = &mut self.replicas else {
            return cx.reject_request(request_id, Rejection::NoPartitions);
        };
        let is_cluster_member = cx.raft.is_some();
        if !is_cluster_member {
            return cx.reject_request(request_id, Rejection::NotFormed);
        }
        exchange.session = internal_exchange_session(cx, &sender, exchange.session);
        let check_access = |addressed: &Addressed| {
            let access = TopicAccess::of_question(&addressed.question);
            check_record_access(cx, &sender, access, addressed.partition)
        };
        let is_accepted = replicas.handle_exchange(cx.now, request_id, exchange, check_access);
        if is_accepted {
            self.readers.exchanges.insert(request_id, sender);
        } else {
            cx.reject_request(request_id, Rejection::Busy);
        }
    }

    /// Passes the result of a disk read to the replicas.
    pub(in crate::node) fn handle_read(&mut self, id: ReadId, batches: Vec<Batch>) {
        if let Some(replicas) = &mut self.replicas {
            replicas.handle_read(id, batches);
        }
    }

    /// Tells the replicas that a disk read has failed. Returns the position at which it began.
    pub(in crate::node) fn handle_read_failure(&mut self, id: ReadId) -> Option<(PartitionId, Offset)> {
        self.replicas.as_mut()?.handle_read_failure(id)
    }
}

impl Part for ReplicaHost {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let replicas = self.replicas.as_ref()?;
        let next_id_proposal_at = must_propose_cluster_id(cx).then_some(self.next_id_proposal_at);
        [replicas.deadline(), next_id_proposal_at].into_iter().flatten().min()
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        let Some(replicas) = &mut self.replicas else { return };
        replicas.handle_timeout(cx.now);
        if must_propose_cluster_id(cx) && self.next_id_proposal_at <= cx.now {
            self.next_id_proposal_at = cx.now + cx.election_timeout_max();
            let cluster_id = random_cluster_id(cx.seed);
            cx.propose_control_entry(ControlEntry::Identify(cluster_id));
        }
    }

    /// Begins a turn: the limits on partitions and replicas start again from zero.
    fn begin_turn(&mut self, _: &mut Context) {
        self.changes_in_turn = 0;
        self.replicas_in_turn = 0;
    }

    fn handle_raft_started(&mut self, _: &mut Context) {
        self.is_metadata_replaced = true;
    }

    /// Marks the partitions that a metadata command has changed, and tells the replicas which of their *alterations* (ISR changes)
    /// it has refused.
    fn handle_metadata_applied(&mut self, cx: &mut Context, applied_command: &Ordered) {
        if self.replicas.is_none() {
            return;
        }
        for delta in &applied_command.deltas {
            self.mark_affected_partitions(cx, delta);
        }
        if let Command::AlterPartitions(alterations) = &applied_command.command
            && let Ok(Outcome::Each(results)) = &applied_command.answer
            && let Some(replicas) = &mut self.replicas
        {
            for (alteration, result) in alterations.iter().zip(results) {
                if alteration.leader == cx.config.id
                    && let Err(refusal) = result
                {
                    replicas.refused(cx.now, alteration, refusal);
                }
            }
        }
    }

    /// Notes that the whole metadata was replaced.
    fn handle_snapshot_restored(&mut self, _: &mut Context) {
        self.is_metadata_replaced = true;
    }

    /// Accepts records again, because space was freed outside of the node.
    fn handle_space_freed(&mut self, _: &mut Context) {
        let ReplicaHost { replicas, bytes_to_delete, freeing_index, .. } = self;
        *bytes_to_delete = None;
        *freeing_index = None;
        if let Some(replicas) = replicas {
            replicas.set_disk_full(false);
        }
    }

    /// Answers waiting producers and consumers when the node halts.
    fn handle_halt(&mut self, cx: &mut Context) {
        let Some(mut replicas) = self.replicas.take() else { return };
        replicas.abandon();
        while let Some(output) = replicas.poll() {
            if let ReplicaOutput::Reply { request, answer } = output {
                reply_to_partition_request(cx, request, answer);
            }
        }
        answer_exchanges(cx, &mut replicas, &mut self.readers);
    }
}

/// Returns whether this node leads a cluster that needs an ID.
fn must_propose_cluster_id(cx: &Context) -> bool {
    // Below the feature level `CLUSTER_ID`, a cluster has no ID. From `LINEAGE` on, the lineage supplies it.
    let level_needs_proposal = (CLUSTER_ID..LINEAGE).contains(&cx.metadata().feature_level());
    cx.cluster_state.id().is_none() && level_needs_proposal && cx.is_leader()
}

/// Returns the epoch under which this process is registered in the metadata, if it is.
pub(super) fn own_node_epoch(cx: &Context) -> Option<NodeEpoch> {
    let registration = cx.metadata().node(cx.config.id)?;
    // The token identifies the disk, and the boot ID one start of the node.
    let is_this_process = registration.token == cx.own_listing().token && registration.boot == cx.boot;
    is_this_process.then_some(registration.epoch)
}

/// Proposes ISR changes to the controller. Returns whether they were sent, which needs a leader. Replicas propose a change again if it is lost.
fn propose_alterations(
    cx: &mut Context,
    controller_host: &ControllerHost,
    alterations: Vec<Alteration>,
) -> bool {
    let own_id = cx.config.id;
    match cx.leader() {
        Some(leader) if leader == own_id => controller_host.propose_isr_changes(cx, own_id, alterations),
        Some(leader) => cx.send_to(leader, PeerMessage::Alterations(alterations)),
        None => return false,
    }
    true
}

fn no_local_replica_error(cx: &Context, id: PartitionId) -> PartitionRequestError {
    match cx.metadata().partition(id) {
        None => PartitionRequestError::PartitionUnknown(id),
        Some(partition) => PartitionRequestError::NotLeader {
            leader: partition.leader,
            // `reply_to_partition_request` fills this in.
            address: None,
            epoch: partition.leader_epoch,
        },
    }
}

/// Adds the leader's address to an answer, and sends it.
fn reply_to_partition_request(
    cx: &mut Context,
    request_id: RequestId,
    mut answer: Result<Answer, PartitionRequestError>,
) {
    if let Err(PartitionRequestError::NotLeader { leader: Some(leader), address, .. }) = &mut answer {
        let registered_address = cx.metadata().node(*leader).map(|registration| registration.address.clone());
        *address = registered_address.or_else(|| cx.address_of(*leader));
    }
    // `Told` is the reply to a partition request.
    let reply = Reply::Told(answer);
    let record_bytes = reply.bulk();
    if record_bytes > 0 {
        // A reply with records is queued, because each turn may send only a limited number of bytes.
        return cx.replies.push(request_id, ReadRequest::Answered(Box::new(reply)));
    }
    cx.reply(request_id, reply);
}

/// Sends the replies to exchanges without queuing them. Their size is limited already, because the bytes of records count
/// against [`REPLICAS_PER_TURN`].
fn answer_exchanges(cx: &mut Context, replicas: &mut Replicas, readers: &mut WaitingReaders) {
    loop {
        let may_read = |request_id: RequestId, partition: PartitionId| {
            readers.exchanges.get(&request_id).is_some_and(|sender| may_still_read(cx, sender, partition))
        };
        let Some((request_id, exchange_reply)) = replicas.poll_exchange_reply(may_read) else { break };
        readers.exchanges.remove(&request_id);
        cx.reply(request_id, cx.encode_node_reply(&NodeReply::Exchanged(&exchange_reply)));
    }
}
