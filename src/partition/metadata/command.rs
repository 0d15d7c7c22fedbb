//! Metadata commands, their outcomes, and the reasons for rejecting them.
//!
//! A *session* of a node lasts from one registration to the next. Its ID is the node epoch, which corresponds to Kafka's broker
//! epoch. A *plan* is a list of changes to the replicas of partitions, which the controller carries out as reassignments.
//!
//! A node is *active* if it is neither fenced nor shutting down. A replica is *eligible* as leader if it has every committed
//! record: it is in the ISR, or an eligible leader replica (KIP-966).

use serde::{Deserialize, Serialize};

use super::limits::{PARTITIONS_ACCEPTED, PARTITIONS_MAX};
use super::{Recovery, TopicSpec};
use crate::base::id::{
    BootId, LeaderEpoch, LogIndex, NodeEpoch, NodeId, PartitionEpoch, PartitionId, PeerName, Token, TopicId,
};
use crate::partition::describe_leader;
use crate::partition::planner::Change;
use crate::partition::retention::Retention;

/// ID of a plan: the index of the log entry that submitted its first part.
pub type PlanId = LogIndex;

/// A command that changes the [metadata](super::Metadata).
///
/// Most commands are compare-and-set operations: they carry the version that their sender saw, and have no effect if
/// that version is stale.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Command {
    /// Starts a new session for a node. The node is initially fenced.
    RegisterNode(Registration),
    /// Fences a node: removes it from every ISR, and moves its partition leaderships to other replicas.
    FenceNode {
        /// ID of the node.
        node: NodeId,
        /// Expected session of the node.
        epoch: NodeEpoch,
        /// Expected [version](super::NodeRecord::changed) of the node record.
        seen: LogIndex,
        /// Reason for the fencing.
        reason: FenceReason,
    },
    /// Unfences a node, so that it can join ISRs and lead partitions.
    UnfenceNode {
        /// ID of the node.
        node: NodeId,
        /// Expected session of the node.
        epoch: NodeEpoch,
        /// Expected [version](super::NodeRecord::changed) of the node record.
        seen: LogIndex,
        /// Applied index of the node. It must cover the node's own registration, so that the node knows its epochs.
        applied: LogIndex,
    },
    /// Begins a graceful shutdown: removes the node from every ISR, and moves its leaderships to other replicas.
    BeginShutdown {
        /// ID of the node.
        node: NodeId,
        /// Expected session of the node.
        epoch: NodeEpoch,
        /// Expected [version](super::NodeRecord::changed) of the node record.
        seen: LogIndex,
    },
    /// Starts or stops draining a node. The controller moves all replicas off a draining node.
    SetDraining {
        /// ID of the node.
        node: NodeId,
        /// Expected [version](super::NodeRecord::changed) of the node record.
        seen: LogIndex,
        /// Whether to drain the node.
        is_draining: bool,
    },
    /// Sets the weight and the rack of a node, which determine its share of the replicas.
    SetShare {
        /// ID of the node.
        node: NodeId,
        /// Expected [version](super::NodeRecord::changed) of the node record.
        seen: LogIndex,
        /// Relative weight, at least 1. The node's share of the replicas is proportional to it.
        weight: u32,
        /// Failure domain of the node.
        rack: Option<String>,
    },
    /// Removes a node from the metadata. The node must be fenced and have no replicas.
    DeregisterNode {
        /// ID of the node.
        node: NodeId,
        /// Expected session of the node.
        epoch: NodeEpoch,
    },
    /// Creates a topic.
    CreateTopic {
        /// Configuration of the topic.
        spec: TopicSpec,
        /// Replicas of each partition, the preferred leader first. A majority of them must be on active nodes. Below feature
        /// level 7, all of them must be.
        assignments: Vec<Vec<NodeId>>,
    },
    /// Deletes a topic.
    DeleteTopic {
        /// ID of the topic. A name would be ambiguous, because a newer topic may have reused it.
        topic: TopicId,
    },
    /// Adds partitions to a topic.
    AddPartitions {
        /// ID of the topic.
        topic: TopicId,
        /// Expected current number of partitions.
        from: u32,
        /// Replicas of each new partition, the preferred leader first.
        assignments: Vec<Vec<NodeId>>,
    },
    /// Changes the configuration of a topic.
    ConfigureTopic {
        /// ID of the topic.
        topic: TopicId,
        /// Expected version of the configuration.
        version: u32,
        /// New minimum ISR size, or `None` to keep the current one.
        min_in_sync: Option<u16>,
        /// New policy for partitions without an eligible replica, or `None` to keep the current one.
        recovery: Option<Recovery>,
        /// New retention policy, or `None` to keep the current one.
        retention: Option<Retention>,
    },
    /// Changes the ISR of a partition, as proposed by its leader.
    AlterPartition(Alteration),
    /// Changes the ISRs of several partitions. Each change is accepted or rejected individually.
    AlterPartitions(Vec<Alteration>),
    /// Elects a new leader for a partition.
    ElectLeader {
        /// ID of the partition.
        partition: PartitionId,
        /// Expected partition epoch.
        epoch: PartitionEpoch,
        /// The replica to elect.
        election: Election,
    },
    /// Starts to reassign a partition to other nodes, or replaces the reassignment in progress.
    StartReassignment {
        /// ID of the partition.
        partition: PartitionId,
        /// Expected partition epoch.
        epoch: PartitionEpoch,
        /// Target replicas, the preferred leader first.
        target: Vec<NodeId>,
    },
    /// Cancels a reassignment, and reverts the partition to its original replicas.
    CancelReassignment {
        /// ID of the partition.
        partition: PartitionId,
        /// Expected partition epoch.
        epoch: PartitionEpoch,
    },
    /// Submits a reassignment plan, or one part of it.
    SubmitPlan {
        /// Position of this part in the plan.
        part: PlanPart,
        /// Changes in ascending order of partition, within this part and across all parts.
        changes: Vec<Change>,
        /// Whether this part completes the plan.
        is_last: bool,
    },
    /// Cancels a plan. The controller reverts the reassignments in progress where that is safe.
    CancelPlan {
        /// ID of the plan.
        plan: PlanId,
    },
    /// Removes a plan that has no work left.
    FinishPlan {
        /// ID of the plan.
        plan: PlanId,
    },
    /// Raises the feature level. Every registered node must support the new level.
    SetFeatureLevel {
        /// Expected current level.
        from: u16,
        /// New level, which must not be lower than the current one.
        to: u16,
    },
}

/// The properties that a node reports when it starts a session.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Registration {
    /// ID of the node.
    pub node: NodeId,
    /// Identity of the node's disk. A different token means that the node has lost its earlier records.
    pub token: Token,
    /// Boot ID of the process, which increases with each start on the same disk.
    pub boot: BootId,
    /// Address at which nodes and clients reach the node.
    pub address: PeerName,
    /// Expected current session of the node, or `None` if it is not registered.
    pub known: Option<NodeEpoch>,
    /// Previous session, if the node ended it with a clean shutdown.
    pub ended: Option<NodeEpoch>,
    /// Whether the node syncs records to disk before it acknowledges them, so that a crash loses no acknowledged record.
    pub is_durable: bool,
    /// Relative weight, at least 1. It applies only to the first registration; later ones keep the stored weight.
    pub weight: u32,
    /// Failure domain of the node.
    pub rack: Option<String>,
    /// Highest feature level that the node supports.
    pub features: u16,
}

impl Registration {
    /// Creates the registration of a new process on a durable disk, with a weight of 1 and without a rack.
    #[must_use]
    pub fn new(node: NodeId, token: Token, boot: BootId, address: PeerName) -> Registration {
        Registration {
            node,
            token,
            boot,
            address,
            known: None,
            ended: None,
            is_durable: true,
            weight: 1,
            rack: None,
            features: super::FEATURE_LEVEL_FIRST,
        }
    }
}

/// An ISR change proposed by the leader of a partition.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Alteration {
    /// ID of the partition.
    pub partition: PartitionId,
    /// The leader that proposes the change.
    pub leader: NodeId,
    /// Session of the leader.
    pub node_epoch: NodeEpoch,
    /// Leader epoch in which the proposal was made.
    pub leader_epoch: LeaderEpoch,
    /// Expected partition epoch.
    pub epoch: PartitionEpoch,
    /// The proposed ISR, with the session of each node as known to the leader.
    pub in_sync: Vec<(NodeId, NodeEpoch)>,
    /// Whether the leader has recovered from an unclean election.
    pub is_recovered: bool,
    /// Whether to increment the partition epoch even if nothing else changes, which invalidates all earlier proposals.
    pub voids_earlier: bool,
}

/// The replica to elect as leader.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Election {
    /// The preferred leader, which is the first replica. It must be in the ISR.
    Preferred,
    /// The given replica. It must be in the ISR.
    Designated(NodeId),
    /// The given replica, even though it is not eligible. Records that only other replicas have are lost. An unclean
    /// election is meant for operators, and is allowed only while the partition has no leader.
    Unclean(NodeId),
}

/// Position of a part in a plan.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum PlanPart {
    /// The first part.
    First {
        /// Expected ID of the most recent plan, or `None` if there has never been one.
        last: Option<PlanId>,
    },
    /// A later part.
    Further {
        /// ID of the plan.
        plan: PlanId,
        /// Total number of changes in the earlier parts.
        from: u32,
    },
}

/// Reason why a node was fenced.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum FenceReason {
    /// The node has not caught up: it has just registered, or is fetching its state.
    #[error("it has not caught up with the cluster yet")]
    New,
    /// SWIM has declared the node dead, and the controller receives no heartbeats from it.
    #[error("gossip reports it dead, and it sends no heartbeats")]
    Dead,
    /// The node left the cluster.
    #[error("it left the cluster")]
    Left,
    /// The node was restarted.
    #[error("it was restarted")]
    Restarted,
    /// The node's disk failed.
    #[error("its disk failed")]
    Disk,
    /// An operator requested it.
    #[error("an operator requested it")]
    Operator,
    /// The node's heartbeats timed out, regardless of its state in SWIM.
    #[error("its heartbeats timed out")]
    Silent,
}

/// The result of an accepted command.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Outcome {
    /// The state was changed.
    Changed,
    /// The state was already as requested.
    Same,
    /// Session of the node, new or existing.
    Registered(NodeEpoch),
    /// ID of the topic, new or existing.
    Created(TopicId),
    /// ID of the submitted plan.
    Planned(PlanId),
    /// Result of each ISR change in [`Command::AlterPartitions`], in order.
    Each(Vec<Result<Outcome, Refusal>>),
}

/// Reason why a command was rejected. The state is unchanged.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The node is not registered. Register it first.
    #[error("node {0} is not registered")]
    NodeUnknown(NodeId),
    /// The session of the node has changed. Fetch the metadata and retry.
    #[error("the session of node {node} has changed to {}; fetch the metadata and retry", display_or_none(.current))]
    NodeEpochStale {
        /// ID of the node.
        node: NodeId,
        /// Current session, if there is one.
        current: Option<NodeEpoch>,
    },
    /// The node record has changed. Fetch the metadata and retry.
    #[error("the record of node {node} has changed at index {current}; fetch the metadata and retry")]
    NodeRecordStale {
        /// ID of the node.
        node: NodeId,
        /// Index of the latest change.
        current: LogIndex,
    },
    /// Another process is registered with this node ID. If it has stopped, wait until the controller fences it.
    #[error(
        "node {node} is already registered, as process {boot}; if that process is still running, do not start a second one; otherwise wait until it is fenced"
    )]
    NodeIsHere {
        /// ID of the node.
        node: NodeId,
        /// The process that is registered.
        boot: BootId,
    },
    /// The node is not fenced. Fence it first.
    #[error("node {0} is not fenced")]
    NodeIsNotFenced(NodeId),
    /// The node is not active, or it is draining and takes no new replica. Wait until it is active, or choose another.
    #[error("node {0} is not active, or is draining")]
    NodeIsNotActive(NodeId),
    /// The node has not applied its own registration yet.
    #[error(
        "node {node} has applied the log up to {applied}, but not its registration at {registered}; wait until it has"
    )]
    NodeIsBehind {
        /// ID of the node.
        node: NodeId,
        /// Index that the node has applied.
        applied: LogIndex,
        /// Session of the node, which is the index of its registration.
        registered: NodeEpoch,
    },
    /// The node still has replicas. Move them away first.
    #[error("node {node} still has {replicas} replicas; move them to other nodes first")]
    NodeHasReplicas {
        /// ID of the node.
        node: NodeId,
        /// Number of its replicas.
        replicas: u64,
    },
    /// The weight is 0. Set at least 1.
    #[error("the weight is 0: use 1 or more, or drain the node")]
    Weightless,
    /// The node does not support the feature level. Upgrade the node.
    #[error(
        "node {node} supports features up to level {features}, but level {level} is required; upgrade the node"
    )]
    NodeLacksFeatures {
        /// ID of the node.
        node: NodeId,
        /// Highest feature level that the node supports.
        features: u16,
        /// Required feature level.
        level: u16,
    },
    /// No node is registered yet. The feature level cannot be lowered, so all nodes must first report their support.
    #[error("no node is registered; register the nodes first")]
    NoNodes,
    /// The current feature level differs from the expected one, or the command would lower it.
    #[error(
        "the current feature level is {current}, and it can only be raised; fetch the metadata and retry"
    )]
    FeatureLevel {
        /// Current feature level.
        current: u16,
    },
    /// The topic name is invalid. See [`TopicSpec::name`].
    #[error(
        "{0:?} is not a valid topic name: use 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'; '.' and '..' are not allowed"
    )]
    TopicName(String),
    /// A topic with this name but a different configuration or partition count exists. Choose another name.
    #[error("topic {0} has the same name but different settings or partitions; choose another name")]
    TopicExists(TopicId),
    /// The topic does not exist. It may have been deleted.
    #[error("topic {0} does not exist")]
    TopicUnknown(TopicId),
    /// The topic's configuration has changed. Fetch the metadata and retry.
    #[error("the topic's configuration has changed to version {current}; fetch the metadata and retry")]
    TopicVersionStale {
        /// Current version of the configuration.
        current: u32,
    },
    /// The cluster would have this many partitions, which exceeds the limit. Create fewer.
    #[error("the cluster would have {0} partitions; the maximum is {max}", max = PARTITIONS_ACCEPTED)]
    TooManyPartitions(u64),
    /// The command creates no partitions. Create at least one.
    #[error("a topic needs at least one partition")]
    NoPartitions,
    /// The minimum ISR size is not between 1 and the replication factor.
    #[error(
        "a minimum of {min_in_sync} in-sync replicas is invalid for a replication factor of {replicas}: {}", min_in_sync_advice(.replicas)
    )]
    MinInSync {
        /// Requested minimum.
        min_in_sync: u16,
        /// Replication factor of the topic.
        replicas: u16,
    },
    /// The number of partitions has changed. Fetch the metadata and retry.
    #[error("the topic's number of partitions has changed to {current}; fetch the metadata and retry")]
    PartitionCountStale {
        /// Current number of partitions.
        current: u32,
    },
    /// An assignment does not consist of exactly as many distinct nodes as the replication factor requires.
    #[error("assignment {number} must list exactly {replicas} distinct nodes")]
    Assignment {
        /// Index of the assignment, from 0.
        number: u32,
        /// Required number of replicas.
        replicas: u16,
    },
    /// The partition does not exist. It may have been deleted.
    #[error("partition {0} does not exist")]
    PartitionUnknown(PartitionId),
    /// The partition epoch has changed. Fetch the metadata and retry.
    #[error("the partition epoch has changed to {current}; fetch the metadata and retry")]
    PartitionEpochStale {
        /// Current partition epoch.
        current: PartitionEpoch,
    },
    /// The sender is not the leader of the partition, or its leader epoch is stale.
    #[error("the leader or its epoch has changed: {} in epoch {epoch}", describe_leader(.leader))]
    LeaderStale {
        /// Current leader, if there is one.
        leader: Option<NodeId>,
        /// Current leader epoch.
        epoch: LeaderEpoch,
    },
    /// The proposed ISR is invalid because of this node. Each ISR member must have a replica and be active in the given
    /// session. The ISR must contain the leader, and no other node while the leader recovers from an unclean election.
    #[error(
        "the proposed ISR is invalid for node {0}: it must contain the leader, and only active replicas in their current session"
    )]
    NotInSync(NodeId),
    /// The replica cannot be elected. Choose an active replica that is in the ISR.
    #[error("node {0} is not eligible to become the leader")]
    NotEligible(NodeId),
    /// An unclean election is not allowed, because the partition has a leader. Contains the ID of that leader.
    #[error("node {0} is the leader, so an unclean election is not needed")]
    IsEligible(NodeId),
    /// The reassignment target contains a node twice, or has fewer nodes than the minimum ISR size. Contains that minimum.
    #[error("the target must list at least {0} nodes, without duplicates")]
    Target(u16),
    /// The partition is not being reassigned.
    #[error("the partition is not being reassigned")]
    NotReassigning,
    /// Too few of the remaining replicas have every acknowledged record. Wait until more are in sync, or let the
    /// reassignment finish.
    #[error(
        "too few of the remaining replicas have every acknowledged record: wait until more of them are in sync, or let the reassignment finish"
    )]
    NoneInSync,
    /// Another plan is in progress. Wait until it ends, or cancel it.
    #[error("plan {0} is still in progress; wait until it ends, or cancel it")]
    PlanIsActive(PlanId),
    /// Another plan was submitted in the meantime. Contains the ID of the most recent plan. Fetch the metadata and retry.
    #[error("the latest plan has changed to {}; fetch the metadata and retry", display_or_none(.0))]
    PlanStale(Option<PlanId>),
    /// The part does not continue the earlier parts. Contains the number of changes submitted so far.
    #[error("the plan has {0} changes so far; continue after them")]
    PlanPartStale(u32),
    /// The plan's change of this partition is invalid. List each partition once, in ascending order, with a
    /// non-empty set of distinct nodes.
    #[error("the change of partition {0} is out of order, lists no node, or lists a node twice")]
    PlanChange(PartitionId),
    /// The plan is not in progress. It may have ended.
    #[error("plan {0} is not in progress; it may have ended")]
    PlanUnknown(PlanId),
    /// The plan has too many changes. Submit a smaller one.
    #[error("the plan would have more than {max} changes; submit a smaller one", max = PARTITIONS_MAX)]
    PlanTooLarge,
    /// The change needs a higher feature level. Upgrade all nodes, and raise the level.
    #[error(
        "this change needs feature level {needed}, but the cluster has level {current}; upgrade all nodes, and raise the level"
    )]
    FeatureLevelTooLow {
        /// Current feature level.
        current: u16,
        /// Level that the change needs.
        needed: u16,
    },
    /// The replication factor would be below the topic's minimum ISR size. Lower that first.
    #[error(
        "a replication factor of {replicas} is below the topic's minimum of {min_in_sync} in-sync replicas; lower that minimum first"
    )]
    FactorBelowMinInSync {
        /// Requested replication factor.
        replicas: u16,
        /// Minimum ISR size of the topic.
        min_in_sync: u16,
    },
}

fn display_or_none<T: core::fmt::Display>(value: &Option<T>) -> String {
    match value {
        Some(value) => value.to_string(),
        None => "none".to_owned(),
    }
}

/// Returns what to change when the minimum ISR size is invalid for this replication factor.
fn min_in_sync_advice(replication_factor: &u16) -> String {
    if *replication_factor == 0 {
        "use 1 or more replicas".to_owned()
    } else {
        format!("use 1 to {replication_factor}")
    }
}
