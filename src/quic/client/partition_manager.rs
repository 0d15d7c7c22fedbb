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

use core::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use self::follower::{Copy, Follower};
use crate::client::{ClientError, PartitionError};
use crate::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, PeerName, TopicId};
use crate::partition::controller::{Explanation, schedule};
use crate::partition::hash::partition_of;
use crate::partition::metadata::{
    ActivePlan, Command, Metadata, NodeState, Outcome, PLAN_PART, PlanId, PlanPart, Recovery, Refusal, Topic,
    TopicSpec,
};
use crate::partition::planner::steps::{self, Schedule};
use crate::partition::planner::{Change, Plan, PlanError, PlanNode};
use crate::partition::planning;
use crate::partition::retention::Retention;
use crate::partition::{HashRing, RingError, RingNode};
use crate::quic::Client;

pub use self::follower::MetadataEvent;

/// Maximum number of changes that are buffered for a slow subscriber.
const NEWS_KEPT: usize = 1024;
/// Maximum number of attempts for a command that is refused because the nodes have changed meanwhile.
const ATTEMPTS: u32 = 5;

/// Default settings of a [`PartitionManager`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PartitionSettings {
    /// Number of points of a node of weight 1 on the [ring](PartitionManager::ring).
    pub virtual_nodes: u32,
    /// Number of replicas of each partition of a new topic.
    pub replication_factor: u16,
    /// Minimum number of in-sync replicas for a write to be acknowledged; `None` means a majority.
    pub min_in_sync: Option<u16>,
}

impl Default for PartitionSettings {
    fn default() -> PartitionSettings {
        PartitionSettings { virtual_nodes: 128, replication_factor: 3, min_in_sync: None }
    }
}

/// A topic to be created.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NewTopic {
    /// Its name: 1 to 249 of a-z, A-Z, 0-9, '.', '_' and '-'.
    pub name: String,
    /// Number of partitions, at least 1.
    pub partitions: u32,
    /// Number of replicas of each partition; `None` uses the manager's settings.
    pub replicas: Option<u16>,
    /// Minimum number of in-sync replicas; `None` uses the manager's settings.
    pub min_in_sync: Option<u16>,
    /// Policy for a partition without a replica that is eligible to lead.
    pub recovery: Recovery,
    /// Retention of each partition's log. The default keeps everything.
    pub retention: Retention,
}

/// Changes to the configuration of a topic; `None` keeps a setting.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TopicChanges {
    /// Minimum number of in-sync replicas for a write to be acknowledged.
    pub min_in_sync: Option<u16>,
    /// Policy for a partition without a replica that is eligible to lead.
    pub recovery: Option<Recovery>,
    /// Retention of each partition's log.
    pub retention: Option<Retention>,
}

impl NewTopic {
    /// Creates the description of a topic with the manager's settings.
    #[must_use]
    pub fn new(name: impl Into<String>, partitions: u32) -> NewTopic {
        let (recovery, retention) = Default::default();
        NewTopic { name: name.into(), partitions, replicas: None, min_in_sync: None, recovery, retention }
    }
}

impl TopicChanges {
    fn are_made(&self, spec: &TopicSpec) -> bool {
        self.min_in_sync.is_none_or(|min_in_sync| min_in_sync == spec.min_in_sync)
            && self.recovery.is_none_or(|recovery| recovery == spec.recovery)
            && self.retention.is_none_or(|retention| retention == spec.retention)
    }
}

/// Selects a partition of a topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RouteBy<'a> {
    /// By its number, from 0.
    Partition(u32),
    /// By the key of a record.
    Key(&'a [u8]),
}

/// Leader of a partition, with its address.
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

/// Describes the settings in which a topic differs from the wanted one.
fn difference(topic: &Topic, wanted: &TopicSpec, partitions: u32) -> String {
    let (spec, mut all) = (&topic.spec, Vec::new());
    let mut compare = |what: &str, is: &dyn fmt::Display, wanted: &dyn fmt::Display| {
        let (is, wanted) = (is.to_string(), wanted.to_string());
        if is != wanted {
            all.push(format!("{what}: {is} instead of {wanted}"));
        }
    };
    let unclean = |spec: &TopicSpec| if spec.recovery == Recovery::Unclean { "allowed" } else { "by hand" };
    compare("partitions", &topic.partitions.len(), &partitions);
    compare("replicas", &spec.replicas, &wanted.replicas);
    compare("replicas that must be in sync", &spec.min_in_sync, &wanted.min_in_sync);
    compare("unclean elections", &unclean(spec), &unclean(wanted));
    compare("kept", &spec.retention, &wanted.retention);
    all.join("; ")
}

/// Manages the topics and partitions of a cluster, and finds their leaders.
///
/// ```
/// use rivven_cluster::node::Partitioning;
/// use rivven_cluster::quic::{NewTopic, PartitionManager, PartitionSettings, RaftConfig, RaftNode, RouteBy};
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let partitioning = Some(Partitioning::default());
/// let node = RaftNode::new(RaftConfig { node_id: 7, partitioning, ..Default::default() }).await?;
///
/// let settings = PartitionSettings { replication_factor: 1, ..Default::default() };
/// let partitions = PartitionManager::open(node.client().clone(), settings).await?;
/// partitions.has_nodes(1).await;
/// partitions.create_topic(NewTopic::new("orders", 8)).await?;
/// let route = partitions.route("orders", RouteBy::Key(b"customer 17"))?;
/// assert_eq!(route.leader.value(), 7);
/// # node.shutdown().await?;
/// # Ok(())
/// # })
/// # }
/// ```
pub struct PartitionManager {
    client: Client,
    settings: PartitionSettings,
    copy: Arc<RwLock<Copy>>,
    /// Log index that the copy corresponds to.
    at: watch::Receiver<LogIndex>,
    news: broadcast::Sender<MetadataEvent>,
    follower: JoinHandle<()>,
    /// Changes the copy beside that task.
    updates: Follower,
    /// Time at which the last successful refresh began.
    refreshed: tokio::sync::Mutex<Option<Instant>>,
}

impl Drop for PartitionManager {
    fn drop(&mut self) {
        self.follower.abort();
    }
}

impl PartitionManager {
    /// Fetches the metadata and starts to follow it.
    ///
    /// # Errors
    ///
    /// As [`Client::metadata`].
    pub async fn open(client: Client, settings: PartitionSettings) -> Result<PartitionManager, ClientError> {
        let (at, metadata) = client.metadata().await?;
        let copy = Arc::new(RwLock::new(Copy { at, metadata }));
        let (sender, receiver) = watch::channel(at);
        let news = broadcast::channel(NEWS_KEPT).0;
        let updates = Follower { client: client.clone(), copy: copy.clone(), at: sender, news: news.clone() };
        let follower = tokio::spawn(updates.clone().run());
        Ok(PartitionManager {
            client,
            settings,
            copy,
            at: receiver,
            news,
            follower,
            updates,
            refreshed: None.into(),
        })
    }

    /// Creates a topic and places its replicas on the active nodes. Succeeds if an identical topic already exists.
    ///
    /// # Errors
    ///
    /// [`PartitionError`]; unless it is [`ClientError::Unknown`], nothing was changed.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<TopicId, PartitionError> {
        let replicas = topic.replicas.unwrap_or(self.settings.replication_factor);
        let default = self.settings.min_in_sync.unwrap_or(replicas / 2 + 1).min(replicas);
        let min_in_sync = topic.min_in_sync.unwrap_or(default);
        let NewTopic { name, partitions, recovery, retention, .. } = topic;
        let spec = TopicSpec { name, replicas, min_in_sync, recovery, retention };
        let plan = |metadata: &Metadata| {
            let assignments = planning::assign(metadata, &spec.name, (0, partitions), replicas)?;
            Ok(Command::CreateTopic { spec: spec.clone(), assignments })
        };
        let created = match self.order_planned(plan).await {
            // The topic may exist already, even if there are too few active nodes for a new one.
            Err(error @ (PartitionError::Assign(_) | PartitionError::Refused(Refusal::TopicExists(_)))) => {
                return self.compare(&spec, partitions).unwrap_or(Err(error));
            }
            done => done?,
        };
        match created {
            Outcome::Created(id) => Ok(id),
            other @ (Outcome::Changed
            | Outcome::Same
            | Outcome::Registered(_)
            | Outcome::Planned(_)
            | Outcome::Each(_)) => Err(ClientError::unexpected(&other).into()),
        }
    }

    /// Adds `count` partitions to a topic. Keys may move to other partitions, since the mapping depends on the number
    /// of partitions.
    ///
    /// # Errors
    ///
    /// As [`PartitionManager::create_topic`]; [`Refusal::PartitionCountStale`] if another change was committed first.
    pub async fn add_partitions(&self, name: &str, count: u32) -> Result<(), PartitionError> {
        let unknown = || PartitionError::TopicUnknown(name.to_owned());
        let length =
            |metadata: &Metadata| metadata.topic_named(name).map(|(_, topic)| topic.partitions.len());
        let from = self.with_metadata(length).ok_or_else(unknown)?;
        let from = u32::try_from(from).unwrap_or(u32::MAX);
        let plan = |metadata: &Metadata| {
            let (topic, record) = metadata.topic_named(name).ok_or_else(unknown)?;
            let assignments = planning::assign(metadata, name, (from, count), record.spec.replicas)?;
            Ok(Command::AddPartitions { topic, from, assignments })
        };
        match self.order_planned(plan).await {
            // The command was resent after its answer was lost, and the first copy had been executed.
            Err(PartitionError::Refused(Refusal::PartitionCountStale { current }))
                if current == from.saturating_add(count) =>
            {
                Ok(())
            }
            done => done.map(|_| ()),
        }
    }

    /// Changes the configuration of a topic.
    ///
    /// # Errors
    ///
    /// [`PartitionError::TopicUnknown`] if there is none of that name; [`Refusal::TopicVersionStale`] if another change
    /// was committed first; else as [`PartitionManager::create_topic`].
    pub async fn configure_topic(&self, name: &str, changes: TopicChanges) -> Result<(), PartitionError> {
        let found =
            self.with_metadata(|metadata| metadata.topic_named(name).map(|(id, topic)| (id, topic.version)));
        let (topic, version) = found.ok_or_else(|| PartitionError::TopicUnknown(name.to_owned()))?;
        let TopicChanges { min_in_sync, recovery, retention } = changes;
        let command = Command::ConfigureTopic { topic, version, min_in_sync, recovery, retention };
        match self.order(command).await {
            // The command was resent after its answer was lost, and the first copy had been executed.
            Err(PartitionError::Refused(Refusal::TopicVersionStale { .. }))
                if self.with_metadata(|metadata| {
                    metadata.topic(topic).is_some_and(|it| changes.are_made(&it.spec))
                }) =>
            {
                Ok(())
            }
            done => done.map(|_| ()),
        }
    }

    /// Deletes a topic.
    ///
    /// # Errors
    ///
    /// [`PartitionError::TopicUnknown`] if there is none of that name; else as [`PartitionManager::create_topic`].
    pub async fn delete_topic(&self, name: &str) -> Result<(), PartitionError> {
        let found = self.with_metadata(|metadata| metadata.topic_named(name).map(|(topic, _)| topic));
        let topic = found.ok_or_else(|| PartitionError::TopicUnknown(name.to_owned()))?;
        match self.order(Command::DeleteTopic { topic }).await {
            // The first copy of this command, or another command, has deleted the topic.
            Err(PartitionError::Refused(Refusal::TopicUnknown(_))) => Ok(()),
            done => done.map(|_| ()),
        }
    }

    /// Plans a rebalance and submits it for execution. Returns `None` if there is nothing to move. Needs an operator's
    /// certificate.
    ///
    /// # Errors
    ///
    /// [`PartitionError`]; the controller cancels a plan that was submitted only in part.
    pub async fn start_plan(&self) -> Result<Option<PlanId>, PartitionError> {
        let changes: Vec<Change> = self.plan(Vec::new())?.changes;
        let mut begun = None;
        for (number, part) in changes.chunks(PLAN_PART).enumerate() {
            let from = u32::try_from(number * PLAN_PART).unwrap_or(u32::MAX);
            let is_last = number * PLAN_PART + part.len() == changes.len();
            let last = self.with_metadata(|metadata| metadata.last_plan());
            let which = begun.map_or(PlanPart::First { last }, |plan| PlanPart::Further { plan, from });
            let command = Command::SubmitPlan { part: which, changes: part.to_vec(), is_last };
            let Outcome::Planned(plan) = self.order(command).await? else { continue };
            begun = Some(plan);
        }
        Ok(begun)
    }

    /// Cancels the current plan. Moves in progress are reverted. Needs an operator's certificate.
    ///
    /// # Errors
    ///
    /// [`PartitionError::NoPlan`] if there is none; else as [`PartitionManager::create_topic`].
    pub async fn cancel_plan(&self) -> Result<PlanId, PartitionError> {
        let plan = self
            .with_metadata(|metadata| metadata.plan().map(|plan| plan.id))
            .ok_or(PartitionError::NoPlan)?;
        self.order(Command::CancelPlan { plan }).await?;
        Ok(plan)
    }

    /// Starts or stops draining a node. Replicas move from a draining node to other nodes. Needs an operator's
    /// certificate.
    ///
    /// # Errors
    ///
    /// [`PartitionError::NodeUnknown`] if the node has never registered; else as [`PartitionManager::create_topic`].
    pub async fn set_draining(&self, node: NodeId, is_draining: bool) -> Result<(), PartitionError> {
        for _ in 0..ATTEMPTS {
            let seen = self.with_metadata(|metadata| metadata.node(node).map(|record| record.changed));
            let seen = seen.ok_or(PartitionError::NodeUnknown(node))?;
            match self.order(Command::SetDraining { node, seen, is_draining }).await {
                Err(PartitionError::Refused(Refusal::NodeRecordStale { .. })) => {}
                done => return done.map(|_| ()),
            }
        }
        let current = self.with_metadata(|metadata| metadata.node(node).map(|record| record.changed));
        Err(Refusal::NodeRecordStale { node, current: current.unwrap_or_default() }.into())
    }

    /// Reads the local copy of the metadata.
    pub fn with_metadata<T>(&self, at: impl FnOnce(&Metadata) -> T) -> T {
        at(&self.copy.read().unwrap_or_else(PoisonError::into_inner).metadata)
    }

    /// Returns the number of partitions of a topic, according to the local copy.
    ///
    /// # Errors
    ///
    /// [`PartitionError::TopicUnknown`] if there is none of that name.
    pub fn partitions(&self, topic: &str) -> Result<u32, PartitionError> {
        let count = self.with_metadata(|metadata| {
            let (_, record) = metadata.topic_named(topic)?;
            u32::try_from(record.partitions.len()).ok()
        });
        count.ok_or_else(|| PartitionError::TopicUnknown(topic.to_owned()))
    }

    /// Returns the number of a partition, according to the local copy. The partition may have no leader.
    ///
    /// # Errors
    ///
    /// [`PartitionError`] if there is no such topic or partition.
    pub fn partition_for(&self, topic: &str, by: RouteBy<'_>) -> Result<u32, PartitionError> {
        let partitions = self.partitions(topic)?;
        match by {
            RouteBy::Key(key) => Ok(partition_of(key, partitions)),
            RouteBy::Partition(number) if number < partitions => Ok(number),
            RouteBy::Partition(number) => {
                Err(PartitionError::PartitionUnknown { topic: topic.to_owned(), number, partitions })
            }
        }
    }

    /// Returns the leader of a partition, according to the local copy.
    ///
    /// # Errors
    ///
    /// [`PartitionError`] if there is no such topic or partition, or it has no leader.
    pub fn route(&self, topic: &str, by: RouteBy<'_>) -> Result<Route, PartitionError> {
        let number = self.partition_for(topic, by)?;
        // The topic may be deleted between the two reads.
        let unknown = || PartitionError::TopicUnknown(topic.to_owned());
        self.with_metadata(|metadata| {
            let (id, record) = metadata.topic_named(topic).ok_or_else(unknown)?;
            let partition = PartitionId { topic: id, number };
            let found = usize::try_from(number).ok().and_then(|number| record.partitions.get(number));
            let found = found.ok_or_else(unknown)?;
            let leader = found.leader.ok_or(PartitionError::Leaderless(partition))?;
            let node = metadata.node(leader).ok_or(PartitionError::NodeUnknown(leader))?;
            Ok(Route { partition, leader, address: node.address.clone(), epoch: found.leader_epoch })
        })
    }

    /// Returns a hash ring of the active nodes. It assigns a node to each key, for data without stored placements.
    ///
    /// # Errors
    ///
    /// [`RingError`] if the ring would be too large.
    pub fn ring(&self) -> Result<HashRing, RingError> {
        let mut ring = HashRing::new(self.settings.virtual_nodes);
        let nodes: Vec<RingNode> = self.with_metadata(|metadata| {
            let active = metadata.nodes().filter(|(_, record)| record.state == NodeState::Active);
            let node = |(id, record): (NodeId, &crate::partition::metadata::NodeRecord)| RingNode {
                weight: record.weight,
                rack: record.rack.clone(),
                ..RingNode::new(&id.to_string())
            };
            active.map(node).collect()
        });
        ring.add_nodes(nodes)?;
        Ok(ring)
    }

    /// Plans a rebalance: returns the moves that bring all replicas to their ideal nodes. `more` are future nodes that
    /// the plan includes.
    ///
    /// # Errors
    ///
    /// [`PlanError`] if `more` names a node that exists already.
    pub fn plan(&self, more: Vec<PlanNode>) -> Result<Plan, PlanError> {
        self.with_metadata(|metadata| {
            let mut nodes = planning::nodes(metadata, |_| false);
            nodes.extend(more);
            planning::rebalance(metadata, &nodes)
        })
    }

    /// Waits until at least `count` nodes are active.
    pub async fn wait_for_nodes(&self, count: usize) {
        let mut at = self.at.clone();
        let is_active = |metadata: &Metadata| {
            metadata.nodes().filter(|(_, record)| record.state == NodeState::Active).count() >= count
        };
        while !self.with_metadata(is_active) && at.changed().await.is_ok() {}
    }

    /// Subscribes to changes of the metadata. A subscriber that falls behind gets `RecvError::Lagged` with the number
    /// of missed changes. It then [reads](PartitionManager::with_metadata) the metadata again.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<MetadataEvent> {
        self.news.subscribe()
    }

    /// Returns the current plan and its progress.
    #[must_use]
    pub fn progress(&self) -> Option<(ActivePlan, Schedule)> {
        self.with_metadata(|metadata| {
            let plan = metadata.plan()?;
            Some((plan.clone(), schedule(plan, metadata, steps::Limits::default(), |_| false)))
        })
    }

    /// Returns the controller's verdict on a node, with the reasons.
    ///
    /// # Errors
    ///
    /// As [`Client::explain`].
    pub async fn explain(&self, node: NodeId) -> Result<Explanation, ClientError> {
        self.client.explain(node).await
    }

    /// Returns the client that the manager uses.
    pub(in crate::quic) fn client(&self) -> &Client {
        &self.client
    }

    /// Makes the local copy include all changes that were acknowledged before this call. Concurrent calls share a request.
    pub(in crate::quic) async fn refresh(&self) -> Result<(), ClientError> {
        let called = Instant::now();
        let mut last = self.refreshed.lock().await;
        if last.is_none_or(|began| began <= called) {
            let began = Instant::now();
            let (at, metadata) = self.client.metadata().await?;
            self.updates.replace(at, metadata);
            *last = Some(began);
        }
        Ok(())
    }

    /// Compares the existing topic of this name, if there is one, with the wanted configuration.
    fn compare(&self, spec: &TopicSpec, partitions: u32) -> Option<Result<TopicId, PartitionError>> {
        self.with_metadata(|metadata| {
            let (id, topic) = metadata.topic_named(&spec.name)?;
            let difference = difference(topic, spec, partitions);
            Some(if difference.is_empty() {
                Ok(id)
            } else {
                Err(PartitionError::TopicDiffers { topic: spec.name.clone(), difference })
            })
        })
    }

    /// Executes a command and waits until the local copy includes it.
    async fn order(&self, command: Command) -> Result<Outcome, PartitionError> {
        let deadline = Instant::now() + self.client.patience();
        let ordered = self.client.propose_metadata(command).await?;
        // A refusal is caused by earlier entries, so the copy must include those before the caller plans again.
        let mut at = self.at.clone();
        let seen = at.wait_for(|at| *at >= ordered.at.index);
        // After a timeout the copy is only behind. The command itself has been executed.
        let _ = timeout_at(deadline, seen).await;
        Ok(ordered.answer?)
    }

    /// Executes a command that is planned on the local copy. Plans again if nodes have come or gone.
    async fn order_planned(
        &self,
        plan: impl Fn(&Metadata) -> Result<Command, PartitionError>,
    ) -> Result<Outcome, PartitionError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let command = self.with_metadata(&plan)?;
            match self.order(command).await {
                Err(PartitionError::Refused(Refusal::NodeIsNotActive(_) | Refusal::NodeUnknown(_)))
                    if attempt < ATTEMPTS => {}
                done => return done,
            }
        }
    }
}
