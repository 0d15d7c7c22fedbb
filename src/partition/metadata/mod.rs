//! The cluster's metadata: nodes, topics, partitions and their leaders. Commands in the Raft log change it.
//!
//! # The problem
//!
//! All nodes must agree on the leader of a partition and on the replicas that are in sync: a replica in sync may be
//! elected, and a leader must have every acknowledged record. Leaders, operators and a controller all change the
//! metadata, over a network that repeats, delays and reorders their commands.
//!
//! # The idea (Kafka's KRaft controller, KIP-500, KIP-966)
//!
//! The state changes only by commands in the log, so equal logs give equal states. A command is *total*: an invalid one
//! is answered with a [`Refusal`] and changes nothing. And it is *compare-and-set*: it names the epoch that its sender
//! saw, so a late or repeated copy changes nothing either. There are two exceptions. The commands that register a node
//! and create a topic name nothing that existed before. So a copy that arrives after the node or the topic was removed
//! creates it again.
//!
//! ```text
//!   epoch            identifies                           grows with
//!   node epoch       one session of a node                each registration: the index of its log entry
//!   changed          one version of a node's record       each change: the index of its log entry
//!   leader epoch     the leader that may write            each change of the leader, and each removal of a replica
//!   partition epoch  one version of a partition's record  each change
//! ```
//!
//! The effect of a command depends only on the command and the state. So assignments, times and ids are part of the
//! command.
//!
//! # In sync, and eligible
//!
//! A *fenced* node is in no set of in-sync replicas. While fewer than `min_in_sync` replicas are left, no write is
//! acknowledged. So a replica that drops out then still has every acknowledged record. It stays *eligible* (KIP-966),
//! and may be elected when no replica is in sync. A node loses its eligibility if it may have lost acknowledged
//! records: its disk failed or was replaced, or it stopped uncleanly in a session that acknowledged records before they
//! were on the disk. The record keeps such replicas in a list of their own.
//!
//! | file | what it is |
//! |---|---|
//! | [`command`] | the commands, their outcomes, and the reasons for a rejection |
//! | `nodes` | sessions of nodes: register, fence, unfence, shut down |
//! | `topics` | create, delete, extend and configure topics |
//! | `partition` | the record of a partition, and the end of every change: reassignment, eligibility, election, epochs |
//! | `partitions` | changes of in-sync sets, elections, reassignments |
//! | `plans` | the plan in progress |
//! | `spec` | configuration of a topic |
//! | `survivor` | the metadata after a forced recovery from one node |
//!
//! # What it does not do
//!
//! The metadata makes no decisions: the controller makes them, and writes them into commands. It copies no data, and
//! does not check that a replica is in sync: the leader of the partition reports that.

pub mod command;
mod nodes;
mod partition;
mod partitions;
mod plans;
mod spec;
mod survivor;
mod topics;

use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

pub use self::command::{Alteration, Command, Election, FenceReason, Outcome, PlanId, PlanPart, Refusal};
pub use self::nodes::{NodeRecord, NodeState};
pub use self::partition::{Partition, Reassignment, Why};
pub use self::plans::{ActivePlan, PLAN_PART};
pub use self::spec::{Recovery, TopicSpec};
pub use self::survivor::Holding;
pub use self::topics::Topic;
use crate::effort;
use crate::id::{LogIndex, NodeId, PartitionId, TopicId};

/// Maximum number of partitions that commands in the log can create.
pub const PARTITIONS_MAX: usize = 1_000_000;
/// Maximum number of partitions up to which a leader accepts commands that create some. With more, the encoded metadata
/// would not fit into a frame, and no client could fetch it.
pub const PARTITIONS_ACCEPTED: usize = 300_000;
/// Feature level with which a new cluster begins.
pub const FEATURE_LEVEL_FIRST: u16 = 1;
/// Highest feature level that this version of the library supports.
pub const FEATURE_LEVEL: u16 = 5;

/// A change made by a command, for components that follow the metadata.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Delta {
    /// The record of a node was added or changed.
    Node(NodeId),
    /// A node was removed.
    NodeGone(NodeId),
    /// A topic was created or configured, or has more partitions.
    Topic(TopicId),
    /// A topic was deleted.
    TopicGone(TopicId),
    /// The record of a partition has changed.
    Partition(PartitionId),
    /// A partition has a new leader that may lack acknowledged records.
    MayHaveLost(PartitionId),
    /// The plan was submitted, changed or removed.
    Plan,
    /// The feature level has increased.
    FeatureLevel,
}

/// The cluster's metadata. See the [module](self).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
#[serde(try_from = "State")]
pub struct Metadata {
    state: State,
    /// Partitions of which each node has a replica; derived.
    of_node: BTreeMap<NodeId, BTreeSet<PartitionId>>,
    /// Partitions without a leader; derived.
    leaderless: BTreeSet<PartitionId>,
    /// Number of partitions for which each node [lags](Partition::lagging), without zeros; derived.
    lagging: BTreeMap<NodeId, usize>,
    /// Number of partitions; derived.
    partitions: usize,
    /// Changes made by the command in progress.
    deltas: Vec<Delta>,
}

/// The part of the metadata that a snapshot holds.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct State {
    feature_level: u16,
    nodes: BTreeMap<NodeId, NodeRecord>,
    /// Shared with copies that wait to be serialized, so that a copy is cheap.
    topics: BTreeMap<TopicId, Arc<Topic>>,
    names: BTreeMap<String, TopicId>,
    /// Shared for the same reason.
    plan: Option<Arc<ActivePlan>>,
    /// Latest plan, even if it has ended. So a repeated first part of that plan does not start it again.
    last_plan: Option<PlanId>,
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.state.serialize(serializer)
    }
}

/// A cheap copy of the metadata, to plan with or to serialize in another task. It shares the topics, and leaves out
/// everything derived.
#[derive(Clone, Debug)]
pub(crate) struct Shared(State);

impl Shared {
    /// Returns a value that serializes as the [`Metadata`] would.
    pub(crate) fn into_writable(mut self) -> impl Serialize {
        let names = self.0.topics.iter().map(|(id, topic)| (topic.spec.name.clone(), *id));
        self.0.names = names.collect();
        self.0
    }
}

impl From<Shared> for Metadata {
    fn from(shared: Shared) -> Metadata {
        Metadata::index(shared.0)
    }
}

impl Default for Metadata {
    fn default() -> Metadata {
        let state = State {
            feature_level: FEATURE_LEVEL_FIRST,
            nodes: BTreeMap::new(),
            topics: BTreeMap::new(),
            names: BTreeMap::new(),
            plan: None,
            last_plan: None,
        };
        Metadata {
            state,
            of_node: BTreeMap::new(),
            leaderless: BTreeSet::new(),
            lagging: BTreeMap::new(),
            partitions: 0,
            deltas: Vec::new(),
        }
    }
}

impl Metadata {
    /// Checks a command as a leader does, and executes it at `index` if it is acceptable. Returns its answer and the
    /// changes that it made. Each call needs a higher index.
    ///
    /// Use this for a state without a log. The commands in a log were checked before, and are
    /// [replayed](Metadata::replay).
    ///
    /// # Errors
    ///
    /// [`Refusal`]; the state is unchanged.
    pub fn apply(&mut self, index: LogIndex, command: &Command) -> (Result<Outcome, Refusal>, Vec<Delta>) {
        match self.judge(command) {
            Ok(()) => self.replay(index, command),
            Err(refusal) => (Err(refusal), Vec::new()),
        }
    }

    /// Executes the command of the log entry at `index`. Returns its answer and the changes that it made. Each call
    /// needs a higher index. Every version of the library gives the same answer to the same command, so that nodes of
    /// two versions agree.
    ///
    /// # Errors
    ///
    /// [`Refusal`]; the state is unchanged.
    pub fn replay(&mut self, index: LogIndex, command: &Command) -> (Result<Outcome, Refusal>, Vec<Delta>) {
        let answer = self.execute(index, command);
        debug_assert!(answer.is_ok() || self.deltas.is_empty(), "what is refused changes nothing");
        (answer, core::mem::take(&mut self.deltas))
    }

    fn execute(&mut self, index: LogIndex, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::RegisterNode(registration) => self.register(index, registration),
            Command::FenceNode { node, epoch, seen, reason } => {
                self.fence(index, *node, (*epoch, *seen), *reason)
            }
            Command::UnfenceNode { node, epoch, seen, applied } => {
                self.unfence(index, *node, (*epoch, *seen), *applied)
            }
            Command::BeginShutdown { node, epoch, seen } => {
                self.begin_shutdown(index, *node, (*epoch, *seen))
            }
            Command::SetDraining { node, seen, is_draining } => {
                self.set_draining(index, *node, *seen, *is_draining)
            }
            Command::SetShare { node, seen, weight, rack } => {
                self.set_share(index, *node, *seen, (*weight, rack.as_deref()))
            }
            Command::DeregisterNode { node, epoch } => self.deregister(*node, *epoch),
            Command::CreateTopic { spec, assignments } => self.create_topic(index, spec, assignments),
            Command::DeleteTopic { topic } => self.delete_topic(*topic),
            Command::AddPartitions { topic, from, assignments } => {
                self.add_partitions(*topic, *from, assignments)
            }
            Command::ConfigureTopic { topic, version, min_in_sync, recovery, retention } => {
                self.configure_topic(*topic, *version, *min_in_sync, *recovery, *retention)
            }
            Command::AlterPartition(alteration) => self.alter(alteration),
            Command::AlterPartitions(alterations) => Ok(self.alter_all(alterations)),
            Command::ElectLeader { partition, epoch, election } => self.elect(*partition, *epoch, *election),
            Command::StartReassignment { partition, epoch, target } => {
                self.start_reassignment(*partition, *epoch, target)
            }
            Command::CancelReassignment { partition, epoch } => self.cancel_reassignment(*partition, *epoch),
            Command::SubmitPlan { part, changes, is_last } => {
                self.submit_plan(index, *part, changes, *is_last)
            }
            Command::CancelPlan { plan } => self.cancel_plan(*plan),
            Command::FinishPlan { plan } => self.finish_plan(*plan),
            Command::SetFeatureLevel { from, to } => self.set_feature_level(*from, *to),
        }
    }

    /// Returns a copy that shares the large parts.
    pub(crate) fn share(&self) -> Shared {
        let State { feature_level, nodes, topics, names: _, plan, last_plan } = &self.state;
        Shared(State {
            feature_level: *feature_level,
            nodes: nodes.clone(),
            topics: topics.clone(),
            names: BTreeMap::new(),
            plan: plan.clone(),
            last_plan: *last_plan,
        })
    }

    /// Returns the feature level that all nodes must support.
    #[must_use]
    pub fn feature_level(&self) -> u16 {
        self.state.feature_level
    }

    /// Iterates over all nodes, by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.state.nodes.iter().map(|(node, record)| (*node, record))
    }

    /// Returns the record of a node.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeRecord> {
        self.state.nodes.get(&node)
    }

    /// Iterates over all topics, by id.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &Topic)> {
        self.state.topics.iter().map(|(id, topic)| (*id, &**topic))
    }

    /// Returns a topic.
    #[must_use]
    pub fn topic(&self, topic: TopicId) -> Option<&Topic> {
        self.state.topics.get(&topic).map(|topic| &**topic)
    }

    /// Returns the topic with this name, and its id.
    #[must_use]
    pub fn topic_named(&self, name: &str) -> Option<(TopicId, &Topic)> {
        let id = *self.state.names.get(name)?;
        Some((id, self.topic(id)?))
    }

    /// Returns the record of a partition.
    #[must_use]
    pub fn partition(&self, partition: PartitionId) -> Option<&Partition> {
        self.topic(partition.topic)?.partitions.get(usize::try_from(partition.number).ok()?)
    }

    /// Iterates over all partitions, by id.
    pub fn all_partitions(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.state.topics.iter().flat_map(|(topic, record)| {
            let numbered = (0..).zip(&record.partitions);
            numbered.map(|(number, partition)| {
                effort::spend(1);
                (PartitionId { topic: *topic, number }, partition)
            })
        })
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn partitions(&self) -> usize {
        self.partitions
    }

    /// Returns how many partitions the last command has examined or changed, at most. `before` is the number of partitions
    /// before it.
    ///
    /// The length of a command does not show that: the shortest ones examine all partitions of a node or a topic.
    pub(crate) fn examined(
        &self,
        answer: &Result<Outcome, Refusal>,
        deltas: &[Delta],
        before: usize,
    ) -> usize {
        let proposed = if let Ok(Outcome::Each(answers)) = answer { answers.len() } else { 0 };
        let of_delta = |delta: &Delta| match delta {
            Delta::Node(node) | Delta::NodeGone(node) => self.of_node.get(node).map_or(0, BTreeSet::len),
            Delta::Topic(topic) => self.topic(*topic).map_or(0, |topic| topic.partitions.len()),
            Delta::Partition(_) => 1,
            Delta::TopicGone(_) | Delta::MayHaveLost(_) | Delta::Plan | Delta::FeatureLevel => 0,
        };
        let changed: usize = deltas.iter().map(of_delta).sum();
        changed + proposed + before.abs_diff(self.partitions)
    }

    /// Iterates over the partitions of which a node has a replica or is getting one.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> {
        self.of_node.get(&node).into_iter().flatten().copied().inspect(|_| effort::spend(1))
    }

    /// Does the same as [`partitions_of`](Metadata::partitions_of), but begins after `after`.
    pub(crate) fn partitions_behind(
        &self,
        node: NodeId,
        after: Option<PartitionId>,
    ) -> impl Iterator<Item = PartitionId> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let partitions = self.of_node.get(&node).into_iter().flat_map(move |all| all.range(range));
        partitions.copied().inspect(|_| effort::spend(1))
    }

    /// Iterates over the partitions without a leader.
    pub fn leaderless(&self) -> impl Iterator<Item = PartitionId> {
        self.leaderless.iter().copied()
    }

    /// Returns the number of partitions without a leader.
    #[must_use]
    pub fn leaderless_count(&self) -> usize {
        self.leaderless.len()
    }

    /// Returns the number of partitions for which a node [lags](Partition::lagging).
    pub(crate) fn lagging_count(&self, node: NodeId) -> usize {
        self.lagging.get(&node).copied().unwrap_or_default()
    }

    /// Returns the plan in progress.
    #[must_use]
    pub fn plan(&self) -> Option<&ActivePlan> {
        self.state.plan.as_deref()
    }

    /// Returns the id of the latest plan, even if it has ended.
    #[must_use]
    pub fn last_plan(&self) -> Option<PlanId> {
        self.state.last_plan
    }

    /// Returns whether a node may be in sync and lead.
    fn is_active(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|record| record.state == NodeState::Active)
    }

    fn set_feature_level(&mut self, from: u16, to: u16) -> Result<Outcome, Refusal> {
        let current = self.state.feature_level;
        if current == to {
            return Ok(Outcome::Same);
        }
        if current != from || to < current {
            return Err(Refusal::FeatureLevel { current });
        }
        if self.state.nodes.is_empty() {
            return Err(Refusal::NoNodes);
        }
        let lacks = self.nodes().find(|(_, record)| record.features < to);
        if let Some((node, record)) = lacks {
            return Err(Refusal::NodeLacksFeatures { node, features: record.features, level: to });
        }
        self.state.feature_level = to;
        self.deltas.push(Delta::FeatureLevel);
        Ok(Outcome::Changed)
    }

    /// Checks the invariants of the state.
    ///
    /// # Errors
    ///
    /// The invariant that is violated, and where.
    pub fn check(&self) -> Result<(), String> {
        for (id, topic) in self.topics() {
            if self.state.names.get(&topic.spec.name) != Some(&id) {
                return Err(format!("the index of names does not lead to topic {id}"));
            }
            topic.spec.check().map_err(|refusal| refusal.to_string())?;
            for (number, partition) in (0..).zip(&topic.partitions) {
                let place = PartitionId { topic: id, number };
                let is_active = |node| self.is_active(node);
                partition
                    .check(topic.spec.min_in_sync, is_active)
                    .map_err(|rule| format!("partition {place}: {rule}"))?;
                if let Some(node) = partition.replicas.iter().find(|node| self.node(**node).is_none()) {
                    return Err(format!("partition {place}: node {node} is not registered"));
                }
            }
        }
        if self.state.names.len() != self.state.topics.len() {
            return Err("the index of names has a name without a topic".to_owned());
        }
        let derived = Metadata::index(self.state.clone());
        let is_derived = derived.of_node == self.of_node && derived.leaderless == self.leaderless;
        if is_derived && derived.lagging == self.lagging && derived.partitions == self.partitions {
            Ok(())
        } else {
            Err("a derived index does not match the records".to_owned())
        }
    }

    /// Builds the derived indexes.
    fn index(state: State) -> Metadata {
        let mut metadata = Metadata { state, ..Metadata::default() };
        for (topic, record) in &metadata.state.topics {
            metadata.partitions += record.partitions.len();
            for (number, partition) in (0..).zip(&record.partitions) {
                let id = PartitionId { topic: *topic, number };
                for node in &partition.replicas {
                    metadata.of_node.entry(*node).or_default().insert(id);
                }
                if partition.leader.is_none() {
                    metadata.leaderless.insert(id);
                }
                partition.count_lagging(&mut metadata.lagging);
            }
        }
        metadata
    }
}

/// The metadata violates an invariant. No commands lead to such a state: it is damaged, or not from this library.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the metadata is inconsistent: {0}")]
pub struct Contradiction(String);

impl TryFrom<State> for Metadata {
    type Error = Contradiction;

    fn try_from(state: State) -> Result<Metadata, Contradiction> {
        let metadata = Metadata::index(state);
        metadata.check().map_err(Contradiction)?;
        Ok(metadata)
    }
}

#[cfg(test)]
mod tests;
