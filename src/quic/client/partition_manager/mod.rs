//! [`PartitionManager`]: manages topics and partitions, and finds their leaders.
//!
//! The manager has its own copy of the metadata. It fetches the metadata once, then follows the commands in the log and
//! executes them as every node does. So it knows the leader of each partition without a request. The copy may be
//! slightly out of date. A [`Route`] therefore contains the leader epoch, by which the receiving node recognizes an
//! outdated route.
//!
//! ```text
//!   cluster ──metadata, then commands──► local copy ──► route, describe, deltas
//!   create, drain, plan ──► planned on the local copy ──► command that names its base version ──► cluster
//! ```
//!
//! The manager also plans: it selects the nodes of a new topic and the moves of a rebalance. The command contains the
//! choice, and the cluster validates it.

mod follower;
mod placement;

use core::fmt;
use std::sync::{Arc, RwLock};

use tokio::sync::broadcast;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::follower::{MetadataCopy, MetadataFollower, RETRY_DELAY};
use super::budget::{Budget, MemoryShare};
use super::events::Events;
use super::exchanges::Exchanges;
use crate::base::features::{EXCHANGES, FENCING};
use crate::base::id::{LeaderEpoch, NodeId, PartitionId, PeerName, TopicId};
use crate::base::knobs::Knob;
use crate::base::primitives::{saturating_u32, to_usize, unpoisoned};
use crate::base::sorted_map::SortedMap;
use crate::client::{ClientError, PartitionError};
use crate::partition::controller::{Explanation, schedule};
use crate::partition::hash::partition_of;
use crate::partition::metadata::{
    ActivePlan, Command, Metadata, NodeRecord, NodeState, Outcome, PLAN_PART, PlanId, PlanPart, Recovery,
    Refusal, Topic, TopicSpec,
};
use crate::partition::planner::steps::{self, Schedule};
use crate::partition::planner::{Change, Plan, PlanError, PlanNode};
use crate::partition::records::{OpaqueBatch, Record};
use crate::partition::retention::Retention;
use crate::partition::ring::VIRTUAL_NODES;
use crate::partition::{HashRing, RingError, RingNode, planning};
use crate::quic::Client;
use crate::quic::signal::Signal;
use crate::quic::task::spawn;

pub use self::follower::MetadataEvent;

/// Maximum number of attempts for a command that is rejected because the nodes have changed in the meantime.
const PROPOSAL_ATTEMPTS_MAX: u32 = 5;
/// Reason for the timeout of a call that needs current metadata.
pub(super) const NO_METADATA_REASON: &str = "the metadata has not arrived in time";

/// Turns a batch in an application's own format into records.
pub(super) type Decoder = dyn Fn(&OpaqueBatch) -> Result<Vec<Record>, String> + Send + Sync;

/// The configuration of a [`PartitionManager`], including its defaults for new topics.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PartitionSettings {
    /// The number of virtual nodes per unit of weight on the [hash ring](PartitionManager::ring). Defaults to 128.
    ///
    /// If the cluster was created with another `partitioning.virtual_nodes`, that number overrides this one.
    pub virtual_nodes: u32,
    /// The number of replicas of each partition of a new topic. Defaults to 3.
    pub replication_factor: u16,
    /// The minimum size of the in-sync replica set (ISR) for a record to be committed.
    ///
    /// Defaults to `None`, which means a majority of the replicas.
    pub min_in_sync: Option<u16>,
}

impl Default for PartitionSettings {
    fn default() -> PartitionSettings {
        PartitionSettings { virtual_nodes: VIRTUAL_NODES, replication_factor: 3, min_in_sync: None }
    }
}

/// The description of a topic for [`PartitionManager::create_topic`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NewTopic {
    /// The name: 1 to 249 characters from `a-z`, `A-Z`, `0-9`, `.`, `_` and `-`.
    pub name: String,
    /// Number of partitions, at least 1.
    pub partitions: u32,
    /// Number of replicas of each partition; `None` uses the manager's settings.
    pub replicas: Option<u16>,
    /// Minimum number of in-sync replicas; `None` uses the manager's settings.
    pub min_in_sync: Option<u16>,
    /// Whether a partition without an eligible leader waits for an operator or holds an unclean election.
    pub recovery: Recovery,
    /// Retention of each partition's log. The default keeps everything.
    pub retention: Retention,
}

/// The changes for [`PartitionManager::configure_topic`]. A field that is `None` keeps its setting.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TopicChanges {
    /// The minimum size of the in-sync replica set (ISR) for a record to be committed.
    pub min_in_sync: Option<u16>,
    /// Whether a partition without an eligible leader waits for an operator or holds an unclean election.
    pub recovery: Option<Recovery>,
    /// Retention of each partition's log.
    pub retention: Option<Retention>,
}

impl NewTopic {
    /// Describes a topic with the manager's replication settings and unlimited retention.
    #[must_use]
    pub fn new(name: impl Into<String>, partitions: u32) -> NewTopic {
        NewTopic {
            name: name.into(),
            partitions,
            replicas: None,
            min_in_sync: None,
            recovery: Recovery::default(),
            retention: Retention::default(),
        }
    }
}

impl TopicChanges {
    fn are_reflected_in(&self, spec: &TopicSpec) -> bool {
        self.min_in_sync.is_none_or(|min_in_sync| min_in_sync == spec.min_in_sync)
            && self.recovery.is_none_or(|recovery| recovery == spec.recovery)
            && self.retention.is_none_or(|retention| retention == spec.retention)
    }
}

/// Selects a partition of a topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RouteBy<'a> {
    /// The partition with this number, counted from 0.
    Partition(u32),
    /// The partition to which this record key hashes.
    Key(&'a [u8]),
}

/// The leader of a partition, returned by [`PartitionManager::route`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Route {
    /// ID of the partition.
    pub partition: PartitionId,
    /// ID of the leader.
    pub leader: NodeId,
    /// Address of the leader.
    pub address: PeerName,
    /// Leader epoch of the partition. A node rejects requests with another epoch.
    pub epoch: LeaderEpoch,
}

/// Describes each setting in which a topic differs from the requested ones.
fn describe_differences(
    topic: &Topic,
    requested_spec: &TopicSpec,
    requested_partition_count: u32,
) -> Vec<String> {
    let actual_spec = &topic.spec;
    let mut differences = Vec::new();
    let mut compare = |setting: &str, actual: &dyn fmt::Display, requested: &dyn fmt::Display| {
        let actual = actual.to_string();
        let requested = requested.to_string();
        if actual != requested {
            differences.push(format!("{setting}: {actual} instead of {requested}"));
        }
    };
    let unclean_policy =
        |spec: &TopicSpec| if spec.recovery == Recovery::Unclean { "allowed" } else { "manual" };
    compare("partitions", &topic.partitions.len(), &requested_partition_count);
    compare("replicas", &actual_spec.replicas, &requested_spec.replicas);
    compare("minimum in-sync replicas", &actual_spec.min_in_sync, &requested_spec.min_in_sync);
    compare("unclean elections", &unclean_policy(actual_spec), &unclean_policy(requested_spec));
    compare("retention", &actual_spec.retention, &requested_spec.retention);
    differences
}

/// Manages the topics of a cluster, and finds the leaders of their partitions.
///
/// The manager keeps a local copy of the cluster's metadata, and updates it in the background until it is dropped. Its
/// synchronous methods, such as [`route`](Self::route), read that copy without a request, so their results can be
/// slightly stale. Nodes detect a stale route by its leader epoch. Asynchronous calls, including those of producers and
/// consumers, never fail for a topic or partition whose creation had returned before they began. Keys are hashed by the
/// number of partitions in the copy.
///
/// Open one manager per process, and share it in an `Arc` with each [`Producer`](crate::Producer),
/// [`Consumer`](crate::Consumer) and [`GroupConsumer`](crate::GroupConsumer). All nodes of the cluster must have
/// [partitioning](crate::RaftConfig::partitioning) enabled. `docs/internals/replication.md` explains replication,
/// failover and rebalancing.
///
/// A manager holds up to 32 MiB of records that the application has not taken, for any number of partitions. Each
/// consumer or group member can exceed that by one read, of up to 1 MiB before decoding. A producer holds the records
/// that you have sent until they have an outcome, and copies only those in its window.
///
/// # Examples
///
/// Create a topic on a single node, write a record, and read it:
///
/// ```
/// use std::sync::Arc;
///
/// use rivven_cluster::client::{NewTopic, PartitionSettings, ProducerSettings, StartAt};
/// use rivven_cluster::proto::partition::records::Record;
/// use rivven_cluster::testing::TestCluster;
/// use rivven_cluster::{Consumer, KeyValue, PartitionManager, Producer};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let cluster = TestCluster::start(1, KeyValue::default).await?;
///
///     let settings =
///         PartitionSettings { replication_factor: 1, ..PartitionSettings::default() };
///     let partitions =
///         Arc::new(PartitionManager::open(cluster.client(1).clone(), settings).await?);
///     partitions.wait_for_nodes(1).await;
///     partitions.create_topic(NewTopic::new("orders", 8)).await?;
///
///     let producer =
///         Producer::new(partitions.clone(), "orders", ProducerSettings::default());
///     let written =
///         producer.send(Record { key: None, value: "a bicycle".into() }).await?;
///
///     let mut consumer = Consumer::new(
///         partitions,
///         "orders",
///         written.partition.number,
///         StartAt::Earliest,
///     );
///     assert_eq!(consumer.next().await?[0].record.value, "a bicycle");
///     Ok(cluster.shutdown().await?)
/// }
/// ```
#[doc(alias("AdminClient", "TopicManager"))]
pub struct PartitionManager {
    client: Client,
    settings: PartitionSettings,
    follower_task: JoinHandle<()>,
    /// Holds the local copy of the metadata. A clone, which shares that copy, runs in `follower_task` and updates it.
    metadata_follower: MetadataFollower,
    /// Time at which the last successful refresh began; `None` before the first. A refresh in progress holds the lock.
    last_refresh_began_at: tokio::sync::Mutex<Option<Instant>>,
    /// Batches the requests of all producers and consumers into one *exchange* for each node and direction.
    exchanges: Exchanges,
    /// The memory for records that consumers have read, and that the application has not taken yet.
    memory_budget: Budget,
    /// The decoders of opaque batches, by format.
    decoders: RwLock<SortedMap<u8, Arc<Decoder>>>,
}

impl Drop for PartitionManager {
    fn drop(&mut self) {
        self.follower_task.abort();
    }
}

impl PartitionManager {
    /// Fetches the cluster's metadata, and starts a task that keeps it up to date.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::metadata`].
    pub async fn open(client: Client, settings: PartitionSettings) -> Result<PartitionManager, ClientError> {
        let (applied_index, metadata) = client.metadata().await?;
        let follower = MetadataFollower {
            client: client.clone(),
            local_copy: Arc::new(RwLock::new(MetadataCopy { applied_index, metadata })),
            applied_index_signal: Signal::new(applied_index),
            events: Arc::new(Events::new()),
            ring_size: Arc::default(),
        };
        follower.fetch_ring_size().await?;
        let has_custom_virtual_nodes = settings.virtual_nodes != VIRTUAL_NODES;
        if let Some(cluster_virtual_nodes) = follower.cluster_virtual_nodes()
            && settings.virtual_nodes != cluster_virtual_nodes
            && has_custom_virtual_nodes
        {
            tracing::warn!(
                "`virtual_nodes` is {}, but the ring of this cluster has {cluster_virtual_nodes}",
                settings.virtual_nodes
            );
        }
        let follower_task = spawn(follower.clone().run());
        let exchanges = Exchanges::new(client.clone());

        Ok(PartitionManager {
            client,
            settings,
            follower_task,
            metadata_follower: follower,
            last_refresh_began_at: tokio::sync::Mutex::default(),
            exchanges,
            memory_budget: Budget::default(),
            decoders: RwLock::default(),
        })
    }

    /// Creates a topic, and places its replicas on the active nodes.
    ///
    /// If too few nodes are active, a minority of the replicas goes to the nodes that were active last. Those replicas catch up
    /// when their nodes return, or move when other nodes replace them.
    ///
    /// This is idempotent: it succeeds if an identical topic exists, for which `Recovery::Balanced` counts as
    /// `Manual`. On a new cluster, call [`wait_for_nodes`](Self::wait_for_nodes) first.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::TopicDiffers`] if the topic exists with other settings, [`PartitionError::Assign`] if
    /// there are too few active nodes, and [`PartitionError::Refused`] if the cluster rejects the command.
    ///
    /// Failed requests are reported as [`PartitionError::Client`]. Nothing was changed, unless that contains
    /// [`ClientError::Unknown`].
    pub async fn create_topic(&self, topic: NewTopic) -> Result<TopicId, PartitionError> {
        let replicas = topic.replicas.unwrap_or(self.settings.replication_factor);
        let majority = replicas / 2 + 1;
        let default_min_in_sync = self.settings.min_in_sync.unwrap_or(majority);
        if topic.min_in_sync.is_none() && default_min_in_sync > replicas {
            tracing::warn!(
                "topic {:?} has only {replicas} replicas, so its `min_in_sync` is not {default_min_in_sync}",
                topic.name
            );
        }
        let min_in_sync = topic.min_in_sync.unwrap_or(default_min_in_sync.min(replicas));
        let NewTopic { name, partitions: partition_count, recovery, retention, .. } = topic;
        let spec = TopicSpec { name, replicas, min_in_sync, recovery, retention };
        let build_command = |metadata: &Metadata| {
            let first_partition = 0;
            let assignments =
                planning::assign(metadata, &spec.name, (first_partition, partition_count), replicas)?;
            Ok(Command::CreateTopic { spec: spec.clone(), assignments })
        };
        let client = self.client.begin_compound_operation().await?;
        let mut creation_result = self.propose_assignment(&client, build_command).await;
        if matches!(creation_result, Err(PartitionError::Assign(_))) {
            // The local copy may lack nodes that have just become active.
            self.refresh().await?;
            creation_result = self.propose_assignment(&client, build_command).await;
        }
        let outcome = match creation_result {
            // The topic may exist already, even if there are too few active nodes for a new one.
            Err(error @ (PartitionError::Assign(_) | PartitionError::Refused(Refusal::TopicExists(_)))) => {
                let existing_topic_id = self.find_identical_topic(&spec, partition_count)?;
                return existing_topic_id.ok_or(error);
            }
            result => result?,
        };
        match outcome {
            Outcome::Created(id) => Ok(id),
            other @ (Outcome::Changed
            | Outcome::Same
            | Outcome::Registered(_)
            | Outcome::Planned(_)
            | Outcome::Each(_)) => Err(ClientError::unexpected_answer(&other).into()),
        }
    }

    /// Adds `added_count` partitions to a topic.
    ///
    /// This changes the partition to which a key hashes. Existing records are not moved, and other clients hash with the old
    /// count until their copy of the metadata has caught up.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::TopicUnknown`] if the topic does not exist, and [`Refusal::PartitionCountStale`] if a
    /// concurrent change was committed first. Otherwise fails like [`PartitionManager::create_topic`].
    pub async fn add_partitions(&self, name: &str, added_count: u32) -> Result<(), PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        let topic_unknown = || PartitionError::TopicUnknown(name.to_owned());
        let partition_count_of =
            |metadata: &Metadata| metadata.topic_named(name).map(|(_, topic)| topic.partitions.len());
        let old_count = saturating_u32(self.with_metadata(partition_count_of).ok_or_else(topic_unknown)?);
        let build_command = |metadata: &Metadata| {
            let (topic_id, topic) = metadata.topic_named(name).ok_or_else(topic_unknown)?;
            let first_partition = old_count;
            let assignments =
                planning::assign(metadata, name, (first_partition, added_count), topic.spec.replicas)?;
            Ok(Command::AddPartitions { topic: topic_id, from: old_count, assignments })
        };
        match self.propose_assignment(&client, build_command).await {
            // The command was resent after its answer was lost, and the first copy had been executed.
            Err(PartitionError::Refused(Refusal::PartitionCountStale { current }))
                if current == old_count.saturating_add(added_count) =>
            {
                Ok(())
            }
            result => result.map(|_| ()),
        }
    }

    /// Changes the configuration of a topic.
    ///
    /// Changing its recovery policy requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::TopicUnknown`] if the topic does not exist, and [`Refusal::TopicVersionStale`] if a
    /// concurrent change was committed first. Otherwise fails like [`PartitionManager::create_topic`].
    pub async fn configure_topic(&self, name: &str, changes: TopicChanges) -> Result<(), PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        let id_and_version =
            self.with_metadata(|metadata| metadata.topic_named(name).map(|(id, topic)| (id, topic.version)));
        let (topic_id, version) =
            id_and_version.ok_or_else(|| PartitionError::TopicUnknown(name.to_owned()))?;
        let TopicChanges { min_in_sync, recovery, retention } = changes;
        let command = Command::ConfigureTopic { topic: topic_id, version, min_in_sync, recovery, retention };
        let is_applied = |metadata: &Metadata| {
            metadata.topic(topic_id).is_some_and(|topic| changes.are_reflected_in(&topic.spec))
        };
        match self.propose(&client, command).await {
            // The command was resent after its answer was lost, and the first copy had been executed.
            Err(PartitionError::Refused(Refusal::TopicVersionStale { .. }))
                if self.with_metadata(is_applied) =>
            {
                Ok(())
            }
            result => result.map(|_| ()),
        }
    }

    /// Deletes a topic and its records.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::TopicUnknown`] if the topic does not exist. Otherwise fails like
    /// [`PartitionManager::create_topic`].
    pub async fn delete_topic(&self, name: &str) -> Result<(), PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        let topic_id = self
            .with_metadata(|metadata| metadata.topic_named(name).map(|(id, _)| id))
            .ok_or_else(|| PartitionError::TopicUnknown(name.to_owned()))?;
        match self.propose(&client, Command::DeleteTopic { topic: topic_id }).await {
            // The first copy of this command, or another command, has deleted the topic.
            Err(PartitionError::Refused(Refusal::TopicUnknown(_))) => Ok(()),
            result => result.map(|_| ()),
        }
    }

    /// Computes a [rebalance plan](Self::plan), and submits it to the controller.
    ///
    /// Returns the ID of the plan, or `None` if no replica has to move. This does not wait for the moves;
    /// [`progress`](Self::progress) reports them. Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the plan. The controller cancels a partly submitted plan.
    #[doc(alias = "rebalance")]
    pub async fn start_plan(&self) -> Result<Option<PlanId>, PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        let hypothetical_nodes = Vec::new();
        let changes: Vec<Change> = self.plan(hypothetical_nodes)?.changes;
        // A plan is submitted in parts. The answer to the first part assigns the ID that the others name.
        let mut plan_id = None;
        // A part has `PLAN_PART` changes, unless the simulator has lowered that limit.
        let part_length_max = Knob::PlanPart.or(PLAN_PART);
        for (part_index, part_changes) in changes.chunks(part_length_max).enumerate() {
            let first_index = part_index * part_length_max;
            let is_last = first_index + part_changes.len() == changes.len();
            let previous_plan_id = self.with_metadata(|metadata| metadata.last_plan());
            let part = match plan_id {
                // The cluster rejects the first part if another plan has been submitted since `previous_plan_id`.
                None => PlanPart::First { last: previous_plan_id },
                Some(plan) => PlanPart::Further { plan, from: saturating_u32(first_index) },
            };
            let command = Command::SubmitPlan { part, changes: part_changes.to_vec(), is_last };
            if let Outcome::Planned(assigned_id) = self.propose(&client, command).await? {
                plan_id = Some(assigned_id);
            }
        }
        Ok(plan_id)
    }

    /// Cancels the current rebalance plan, and returns its ID.
    ///
    /// The controller reverts the moves in progress where that is safe. Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::NoPlan`] if there is no plan. Otherwise fails like [`PartitionManager::create_topic`].
    pub async fn cancel_plan(&self) -> Result<PlanId, PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        let plan_id = self
            .with_metadata(|metadata| metadata.plan().map(|plan| plan.id))
            .ok_or(PartitionError::NoPlan)?;
        self.propose(&client, Command::CancelPlan { plan: plan_id }).await?;
        Ok(plan_id)
    }

    /// Starts or stops draining a node, which moves its replicas to other nodes.
    ///
    /// Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::NodeUnknown`] if the node has never registered. Otherwise fails like
    /// [`PartitionManager::create_topic`].
    pub async fn set_draining(&self, node: NodeId, is_draining: bool) -> Result<(), PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        // The version of a node's record is the log index of its last change.
        let current_version =
            || self.with_metadata(|metadata| metadata.node(node).map(|record| record.changed));
        for _ in 0..PROPOSAL_ATTEMPTS_MAX {
            let version = current_version().ok_or(PartitionError::NodeUnknown(node))?;
            let command = Command::SetDraining { node, seen: version, is_draining };
            match self.propose(&client, command).await {
                // The record has changed meanwhile, so retry with its new version.
                Err(PartitionError::Refused(Refusal::NodeRecordStale { .. })) => {}
                result => return result.map(|_| ()),
            }
        }
        Err(Refusal::NodeRecordStale { node, current: current_version().unwrap_or_default() }.into())
    }

    /// Calls `read` with the local copy of the metadata, and returns its result.
    ///
    /// The copy is locked against updates during the call, so `read` must not block or call the manager.
    pub fn with_metadata<T>(&self, read: impl FnOnce(&Metadata) -> T) -> T {
        read(&unpoisoned(self.metadata_follower.local_copy.read()).metadata)
    }

    /// Returns the number of partitions of a topic, according to the local copy.
    ///
    /// # Errors
    ///
    /// Returns [`PartitionError::TopicUnknown`] if the topic does not exist.
    pub fn partitions(&self, topic: &str) -> Result<u32, PartitionError> {
        self.with_metadata(|metadata| match metadata.topic_named(topic) {
            Some((_, topic_record)) => Ok(saturating_u32(topic_record.partitions.len())),
            None => Err(PartitionError::TopicUnknown(topic.to_owned())),
        })
    }

    /// Returns the number of the partition that `by` selects, according to the local copy.
    ///
    /// Unlike [`route`](Self::route), this also succeeds for a partition without a leader.
    ///
    /// # Errors
    ///
    /// Fails if the topic or the partition does not exist.
    pub fn partition_for(&self, topic: &str, by: RouteBy<'_>) -> Result<u32, PartitionError> {
        let partition_count = self.partitions(topic)?;
        match by {
            RouteBy::Key(key) => Ok(partition_of(key, partition_count)),
            RouteBy::Partition(number) if number < partition_count => Ok(number),
            RouteBy::Partition(number) => Err(PartitionError::PartitionUnknown {
                topic: topic.to_owned(),
                number,
                partitions: partition_count,
            }),
        }
    }

    /// Returns the leader of a partition, according to the local copy.
    ///
    /// # Errors
    ///
    /// Fails if the topic or the partition does not exist, or if the partition has no leader.
    pub fn route(&self, topic: &str, by: RouteBy<'_>) -> Result<Route, PartitionError> {
        let number = self.partition_for(topic, by)?;
        // The topic may have been deleted or recreated since `partition_for` has read the copy.
        let topic_unknown = || PartitionError::TopicUnknown(topic.to_owned());
        self.with_metadata(|metadata| {
            let (topic_id, topic_record) = metadata.topic_named(topic).ok_or_else(topic_unknown)?;
            let partition = PartitionId { topic: topic_id, number };
            let partition_state = topic_record.partitions.get(to_usize(number)).ok_or_else(topic_unknown)?;
            let leader = partition_state.leader.ok_or(PartitionError::Leaderless(partition))?;
            let node = metadata.node(leader).ok_or(PartitionError::NodeUnknown(leader))?;
            Ok(Route {
                partition,
                leader,
                address: node.address.clone(),
                epoch: partition_state.leader_epoch,
            })
        })
    }

    /// Builds a consistent-hashing ring of the active nodes.
    ///
    /// Use it to map your own keys to nodes. Topics do not use it: their replica assignments are stored in the
    /// metadata.
    ///
    /// # Errors
    ///
    /// Fails if the ring would be too large.
    pub fn ring(&self) -> Result<HashRing, RingError> {
        let cluster_virtual_nodes = self.metadata_follower.cluster_virtual_nodes();
        let mut ring = HashRing::new(cluster_virtual_nodes.unwrap_or(self.settings.virtual_nodes));
        let nodes: Vec<RingNode> = self.with_metadata(|metadata| {
            let active_nodes = metadata.nodes().filter(|(_, record)| record.state == NodeState::Active);
            let ring_node = |(id, record): (NodeId, &NodeRecord)| RingNode {
                weight: record.weight,
                rack: record.rack.clone(),
                ..RingNode::new(&id.to_string())
            };
            active_nodes.map(ring_node).collect()
        });
        ring.add_nodes(nodes)?;
        Ok(ring)
    }

    /// Computes the replica moves that would rebalance the cluster, without starting them.
    ///
    /// The plan includes the nodes in `hypothetical_nodes` as if they had joined.
    ///
    /// # Errors
    ///
    /// Fails if `hypothetical_nodes` contains a node that already exists.
    pub fn plan(&self, hypothetical_nodes: Vec<PlanNode>) -> Result<Plan, PlanError> {
        self.with_metadata(|metadata| {
            // Only the controller knows which nodes have been down for too long, so assume that none has.
            let is_down_too_long = |_node| false;
            let mut nodes = planning::nodes(metadata, is_down_too_long);
            nodes.extend(hypothetical_nodes);
            planning::rebalance(metadata, &nodes)
        })
    }

    /// Waits, without a timeout, until at least `count` nodes are active and can host replicas.
    ///
    /// It also returns when the client is closed.
    pub async fn wait_for_nodes(&self, count: usize) {
        let has_enough_nodes = |metadata: &Metadata| {
            metadata.nodes().filter(|(_, record)| record.state == NodeState::Active).count() >= count
        };
        let _ = self.client.unless_closed(self.wait_until(|| self.with_metadata(has_enough_nodes))).await;
    }

    /// Subscribes to changes of the metadata.
    ///
    /// A subscriber that falls behind gets `RecvError::Lagged`, and should [read](Self::with_metadata) the metadata
    /// again. The channel closes with the client.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<MetadataEvent> {
        self.metadata_follower.events.subscribe()
    }

    /// Returns the current rebalance plan with its progress, or `None` if there is no plan.
    ///
    /// The controller's automatic moves are not a plan, unless they evacuate a node. [`moves`](Self::moves) lists all moves.
    #[must_use]
    pub fn progress(&self) -> Option<(ActivePlan, Schedule)> {
        self.with_metadata(|metadata| {
            let plan = metadata.plan()?;
            // Only the controller knows which moves were refused, so assume that none was.
            let is_refused = |_| false;
            Some((plan.clone(), schedule(plan, metadata, steps::Limits::default(), is_refused)))
        })
    }

    /// Returns the controller's explanation of why a node is active or fenced.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::explain`].
    pub async fn explain(&self, node: NodeId) -> Result<Explanation, ClientError> {
        self.client.explain(node).await
    }

    /// Lets the consumers and groups of this manager read the [`OpaqueBatch`]es of one format as records.
    ///
    /// `decode` must return as many records as the batch's count. It replaces an earlier decoder of the format.
    pub fn register_format<E: fmt::Display>(
        &self,
        format: u8,
        decode: impl Fn(&OpaqueBatch) -> Result<Vec<Record>, E> + Send + Sync + 'static,
    ) {
        let decoder = Arc::new(move |batch: &OpaqueBatch| decode(batch).map_err(|error| error.to_string()));
        unpoisoned(self.decoders.write()).insert(format, decoder);
    }

    pub(super) fn decoder(&self, format: u8) -> Option<Arc<Decoder>> {
        unpoisoned(self.decoders.read()).get(&format).cloned()
    }

    pub(super) fn exchanges(&self) -> &Exchanges {
        &self.exchanges
    }

    /// Returns whether the cluster has the feature level for exchanges, which are requests for many partitions at once.
    pub(super) fn supports_exchanges(&self) -> bool {
        self.with_metadata(Metadata::feature_level) >= EXCHANGES
    }

    /// Returns whether the cluster has the feature level at which a producer's batch fences its earlier ones.
    ///
    /// From the same level on, a producer can ask a leader whether it would accept a batch.
    pub(super) fn supports_batch_fencing(&self) -> bool {
        self.with_metadata(Metadata::feature_level) >= FENCING
    }

    /// Waits until a condition holds, which is checked after each change of the metadata.
    pub(super) async fn wait_until(&self, condition: impl Fn() -> bool) {
        self.metadata_follower.applied_index_signal.wait_until(|_applied_index| condition()).await;
    }

    /// Returns a share of this manager's memory, for one reader of this many partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn memory_share(&self, partition_count: u32) -> MemoryShare {
        self.memory_budget.new_share(partition_count)
    }

    /// Returns the client that the manager uses.
    pub(in crate::quic) fn client(&self) -> &Client {
        &self.client
    }

    /// Makes the local copy include all changes that were acknowledged before this call. Concurrent calls share a
    /// request.
    pub(in crate::quic) async fn refresh(&self) -> Result<(), ClientError> {
        self.refresh_since(Instant::now()).await
    }

    /// Like [`refresh_since`](Self::refresh_since), but retries throughout an outage, so the caller needs a deadline.
    pub(super) async fn refresh_with_retries(&self, since: Instant) -> Result<(), ClientError> {
        loop {
            match self.refresh_since(since).await {
                Err(ClientError::Unavailable(_)) => sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
    }

    /// Refreshes the local copy, unless another refresh has begun after `since` and succeeded.
    async fn refresh_since(&self, since: Instant) -> Result<(), ClientError> {
        let Ok(mut last_refresh_began_at) =
            timeout(self.client.request_timeout(), self.last_refresh_began_at.lock()).await
        else {
            return Err(ClientError::Unavailable(NO_METADATA_REASON.to_owned()));
        };
        let is_refreshed = last_refresh_began_at.is_some_and(|began_at| began_at > since);
        if !is_refreshed {
            let began_at = Instant::now();
            let (applied_index, metadata) = self.client.metadata().await?;
            self.metadata_follower.replace_local_copy(applied_index, metadata);
            *last_refresh_began_at = Some(began_at);
        }
        Ok(())
    }

    /// Begins a compound operation, and refreshes the local copy. Returns the client that sends the operation's requests.
    /// A graceful shutdown waits until that client is dropped.
    ///
    /// The refresh comes first because a later refusal would be ambiguous: either the copy was stale, or the command was sent twice.
    async fn begin_operation_and_refresh(&self) -> Result<Client, ClientError> {
        let client = self.client.begin_compound_operation().await?;
        self.refresh().await?;
        Ok(client)
    }

    /// Returns the ID of the topic with the name in `spec`, or `None` if there is none. Fails if its settings differ.
    fn find_identical_topic(
        &self,
        spec: &TopicSpec,
        partition_count: u32,
    ) -> Result<Option<TopicId>, PartitionError> {
        self.with_metadata(|metadata| {
            let Some((id, topic)) = metadata.topic_named(&spec.name) else { return Ok(None) };
            let differences = describe_differences(topic, spec, partition_count);
            if differences.is_empty() {
                Ok(Some(id))
            } else {
                Err(PartitionError::TopicDiffers {
                    topic: spec.name.clone(),
                    difference: differences.join("; "),
                })
            }
        })
    }

    /// Executes a command and waits until the local copy includes it.
    async fn propose(&self, client: &Client, command: Command) -> Result<Outcome, PartitionError> {
        let deadline = Instant::now() + self.client.request_timeout();
        let result = client.propose_metadata(command).await?;
        let command_index = result.at.index;
        // A refusal is caused by earlier entries, so the copy must include those before the caller plans again.
        let copy_caught_up = self
            .metadata_follower
            .applied_index_signal
            .wait_until(|applied_index| applied_index >= command_index);
        // A timeout is no error: the command has been executed, and only the local copy lags.
        let _ = timeout_at(deadline, self.client.unless_closed(copy_caught_up)).await;
        match result.answer {
            // An earlier attempt of the same command can cause these refusals. Without a current copy, the caller cannot check
            // whether it has, so the outcome is unknown.
            Err(refusal @ (Refusal::TopicExists(_) | Refusal::TopicVersionStale { .. }))
                if self.metadata_follower.applied_index_signal.get() < command_index =>
            {
                let reason = format!("{NO_METADATA_REASON}; the last answer was: {refusal}");
                Err(ClientError::Unknown(reason).into())
            }
            answer => Ok(answer?),
        }
    }

    /// Executes a command that assigns replicas to nodes, which `build_command` picks from the local copy.
    ///
    /// Builds the command again if the cluster rejects it because the nodes or the replication factor have changed.
    async fn propose_assignment(
        &self,
        client: &Client,
        build_command: impl Fn(&Metadata) -> Result<Command, PartitionError>,
    ) -> Result<Outcome, PartitionError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let command = self.with_metadata(&build_command)?;
            match self.propose(client, command).await {
                Err(PartitionError::Refused(
                    Refusal::NodeIsNotActive(_) | Refusal::NodeUnknown(_) | Refusal::Assignment { .. },
                )) if attempt < PROPOSAL_ATTEMPTS_MAX => {}
                result => return result,
            }
        }
    }
}
