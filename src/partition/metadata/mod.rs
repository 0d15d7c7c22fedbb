//! Cluster metadata: nodes, topics, partitions, leaders and ISRs, replicated through the Raft log.
//!
//! # The problem
//!
//! All nodes must agree on the leader of each partition and on its in-sync replicas (ISR), because any ISR member may
//! be elected and a leader must have every acknowledged record. Partition leaders, operators and the controller all
//! change the metadata, over a network that duplicates, delays and reorders their commands.
//!
//! # Design
//!
//! The design follows Kafka's KRaft controller (KIP-500, KIP-966). The metadata is a deterministic state machine: only
//! commands in the log change it, and each command carries everything that it needs, such as replica assignments. An
//! invalid command is rejected with a [`Refusal`] and has no effect.
//!
//! Commands are *compare-and-set* operations. Each carries the epoch that its sender saw, so a delayed or duplicated
//! copy has no effect either. The exceptions are the commands that register a node and create a topic, which refer to
//! nothing that existed before. A copy that arrives after the node or topic was removed creates it again.
//!
//! | Version | Identifies | Changes with |
//! |---|---|---|
//! | node epoch | one session of a node, from one registration to the next | each registration; it is the index of that log entry |
//! | [`NodeRecord::changed`] | one version of a node record | each change; it is the index of that log entry |
//! | leader epoch | the leader that may write | each leader change, and each removal of a replica |
//! | partition epoch | one version of a [`Partition`] | each change |
//!
//! # In-sync and eligible replicas
//!
//! A *fenced* node is not in any ISR. While the ISR is smaller than `min_in_sync`, no record is committed, so a replica
//! that drops out of the ISR at that point still has every committed record. It remains *eligible* (an eligible leader
//! replica in KIP-966), and can be elected when the ISR is empty.
//!
//! A replica loses its eligibility if it may have lost records: its disk failed or was replaced, or its node crashed in
//! a session that reported records before syncing them. [`Partition::doubted`] lists such replicas.
//!
//! # Plans
//!
//! A *plan* is a list of partition reassignments. It is submitted in parts, and at most one is in progress.
//!
//! # Source files
//!
//! | File | Contents |
//! |---|---|
//! | [`command`] | commands, their outcomes, and the reasons for rejecting them |
//! | `node`, `topic`, `plan` | the records of a node, a topic and the plan in progress |
//! | `nodes` | node sessions: registration, fencing, unfencing, shutdown |
//! | `topics` | creating, deleting, extending and configuring topics |
//! | `partition` | the state of a partition, and the rules for eligibility, elections and epochs |
//! | `partitions` | commands for ISR changes, elections and reassignments |
//! | `plans` | submitting, canceling and finishing a plan |
//! | `spec` | topic configuration |
//! | `limits` | limits on the number of partitions |
//! | `survivor`, `holding` | the metadata after a forced recovery from one node |
//!
//! # Scope
//!
//! The metadata detects no failures and chooses no placements: the controller does, and proposes commands. It copies no
//! data, and relies on the partition leader to report which replicas are in sync.

pub mod command;
mod holding;
mod limits;
mod node;
mod nodes;
mod partition;
mod partitions;
mod plan;
mod plans;
mod spec;
mod survivor;
mod topic;
mod topics;

use core::ops::Bound;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

pub use self::command::{Alteration, Command, Election, FenceReason, Outcome, PlanId, PlanPart, Refusal};
pub(crate) use self::holding::Copies;
pub use self::holding::Holding;
pub use self::limits::{PARTITIONS_ACCEPTED, PARTITIONS_MAX};
pub use self::node::{NodeRecord, NodeState};
pub use self::partition::{Partition, Reassignment, Why};
pub use self::plan::{ActivePlan, PLAN_PART};
pub use self::spec::{Recovery, TopicSpec};
pub(crate) use self::topic::FactorChange;
pub use self::topic::Topic;
use crate::base::effort;
pub use crate::base::features::{FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use crate::base::id::{LogIndex, NodeId, PartitionId, TopicId};
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;

/// A change made by a command, for components that watch the metadata.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Delta {
    /// The record of a node was added or changed.
    Node(NodeId),
    /// A node was removed.
    NodeGone(NodeId),
    /// A topic was created or reconfigured, or partitions were added to it.
    Topic(TopicId),
    /// A topic was deleted.
    TopicGone(TopicId),
    /// The state of a partition has changed.
    Partition(PartitionId),
    /// A partition has a new leader that may lack acknowledged records.
    MayHaveLost(PartitionId),
    /// The plan was submitted, changed or removed.
    Plan,
    /// The feature level has increased.
    FeatureLevel,
}

/// The nodes, topics and partitions of a cluster. See the [module documentation](self).
// The derived fields are lookup tables. They are not serialized, but rebuilt from `state`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
#[serde(try_from = "State")]
pub struct Metadata {
    state: State,
    /// Partitions of which each node has a replica; derived.
    partitions_by_node: SortedMap<NodeId, BTreeSet<PartitionId>>,
    /// Partitions without a leader; derived.
    leaderless: BTreeSet<PartitionId>,
    /// Partitions that are being reassigned; derived.
    reassigning: BTreeSet<PartitionId>,
    /// Number of [out-of-sync](Partition::lagging_replicas) replicas on each node that has any; derived.
    lagging_counts: SortedMap<NodeId, usize>,
    /// Number of partitions; derived.
    partition_count: usize,
    /// Changes made by the command in progress.
    deltas: Vec<Delta>,
}

/// The part of the metadata that a snapshot holds.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct State {
    feature_level: u16,
    nodes: SortedMap<NodeId, NodeRecord>,
    /// Each topic is in an `Arc`, so that a [`ShallowMetadata`] copy is cheap.
    topics: SortedMap<TopicId, Arc<Topic>>,
    /// ID of each topic, by name.
    names: SortedMap<String, TopicId>,
    /// The plan in progress, if any. Like the topics, it is shared between copies.
    plan: Option<Arc<ActivePlan>>,
    /// ID of the most recent plan, even if it has ended, so that a duplicate of its first part does not start it again.
    last_plan: Option<PlanId>,
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.state.serialize(serializer)
    }
}

/// A cheap copy of the metadata, to plan with or to serialize in another task. It shares the topics, and leaves out
/// the derived fields and the topic names. [`Metadata`] that is converted from it cannot look up a topic by name.
#[derive(Clone, Debug)]
pub(crate) struct ShallowMetadata(State);

impl ShallowMetadata {
    /// Returns a value that serializes as the [`Metadata`] would.
    pub(crate) fn into_serializable(self) -> impl Serialize {
        let ShallowMetadata(mut state) = self;
        state.names = state.topics.iter().map(|(id, topic)| (topic.spec.name.clone(), *id)).collect();
        state
    }
}

impl From<ShallowMetadata> for Metadata {
    fn from(ShallowMetadata(state): ShallowMetadata) -> Metadata {
        Metadata::from_state(state)
    }
}

impl Default for Metadata {
    fn default() -> Metadata {
        let state = State {
            feature_level: FEATURE_LEVEL_FIRST,
            nodes: SortedMap::new(),
            topics: SortedMap::new(),
            names: SortedMap::new(),
            plan: None,
            last_plan: None,
        };
        Metadata {
            state,
            partitions_by_node: SortedMap::new(),
            leaderless: BTreeSet::new(),
            reassigning: BTreeSet::new(),
            lagging_counts: SortedMap::new(),
            partition_count: 0,
            deltas: Vec::new(),
        }
    }
}

impl Metadata {
    /// Validates a command as the Raft leader would, and applies it at `index`.
    ///
    /// Returns the result and the changes that the command made. `index` must increase with every call. Use this method
    /// for metadata without a Raft log. Commands from a log have already been validated, so [replay](Metadata::replay)
    /// them instead.
    ///
    /// # Errors
    ///
    /// The result is a [`Refusal`] if the command is rejected. The state is unchanged in that case.
    pub fn apply(&mut self, index: LogIndex, command: &Command) -> (Result<Outcome, Refusal>, Vec<Delta>) {
        match self.judge(command) {
            Ok(()) => self.replay(index, command),
            Err(refusal) => (Err(refusal), Vec::new()),
        }
    }

    /// Applies the command of the log entry at `index`.
    ///
    /// Returns the result and the changes that the command made. `index` must increase with every call. The result is
    /// deterministic across releases, so nodes of different versions agree during a rolling upgrade.
    ///
    /// # Errors
    ///
    /// The result is a [`Refusal`] if the command is rejected. The state is unchanged in that case.
    pub fn replay(&mut self, index: LogIndex, command: &Command) -> (Result<Outcome, Refusal>, Vec<Delta>) {
        let result = self.execute(index, command);
        debug_assert!(result.is_ok() || self.deltas.is_empty(), "what is refused changes nothing");
        (result, core::mem::take(&mut self.deltas))
    }

    /// Passes a command to its handler. `epoch` and `seen` are the versions that the command's sender expects.
    fn execute(&mut self, index: LogIndex, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::RegisterNode(registration) => self.register(index, registration),
            Command::FenceNode { node, epoch, seen, reason } => {
                self.fence(index, *node, *epoch, *seen, *reason)
            }
            Command::UnfenceNode { node, epoch, seen, applied } => {
                self.unfence(index, *node, *epoch, *seen, *applied)
            }
            Command::BeginShutdown { node, epoch, seen } => self.begin_shutdown(index, *node, *epoch, *seen),
            Command::SetDraining { node, seen, is_draining } => {
                self.set_draining(index, *node, *seen, *is_draining)
            }
            Command::SetShare { node, seen, weight, rack } => {
                self.set_weight_and_rack(index, *node, *seen, *weight, rack.as_deref())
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
            Command::AlterPartition(alteration) => self.alter_isr(alteration),
            Command::AlterPartitions(alterations) => Ok(self.alter_isrs(alterations)),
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

    /// Returns a copy that shares the topics and the plan. It omits `names`, which can be rebuilt from the topics.
    pub(crate) fn shallow_copy(&self) -> ShallowMetadata {
        let State { feature_level, nodes, topics, names: _, plan, last_plan } = &self.state;
        ShallowMetadata(State {
            feature_level: *feature_level,
            nodes: nodes.clone(),
            topics: topics.clone(),
            names: SortedMap::new(),
            plan: plan.clone(),
            last_plan: *last_plan,
        })
    }

    /// Returns the feature level that all nodes must support.
    #[must_use]
    pub fn feature_level(&self) -> u16 {
        self.state.feature_level
    }

    /// Iterates over all nodes in ascending order of ID.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.state.nodes.iter().map(|(node, record)| (*node, record))
    }

    /// Returns the record of a node.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeRecord> {
        self.state.nodes.get(&node)
    }

    /// Iterates over all topics in ascending order of ID.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &Topic)> {
        self.state.topics.iter().map(|(id, topic)| (*id, &**topic))
    }

    /// Returns the topic with this ID.
    #[must_use]
    pub fn topic(&self, topic: TopicId) -> Option<&Topic> {
        self.state.topics.get(&topic).map(|topic| &**topic)
    }

    /// Returns the topic with this name, and its ID.
    #[must_use]
    pub fn topic_named(&self, name: &str) -> Option<(TopicId, &Topic)> {
        let id = *self.state.names.get(name)?;
        Some((id, self.topic(id)?))
    }

    /// Returns the state of a partition.
    #[must_use]
    pub fn partition(&self, partition: PartitionId) -> Option<&Partition> {
        self.topic(partition.topic)?.partitions.get(to_usize(partition.number))
    }

    /// Iterates over all partitions in ascending order of ID.
    pub fn all_partitions(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.state.topics.iter().flat_map(|(topic_id, topic)| {
            let numbered = (0..).zip(&topic.partitions);
            numbered.map(|(number, partition)| {
                // The simulator measures the work of a step by the partitions that it visits.
                effort::spend(1);
                (PartitionId { topic: *topic_id, number }, partition)
            })
        })
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn partitions(&self) -> usize {
        self.partition_count
    }

    /// Returns an upper bound on the number of partitions that the last command has examined or changed.
    ///
    /// The arguments are the result of that command, its deltas, and the number of partitions before it.
    ///
    /// The encoded size of a command does not show its cost: the shortest ones examine all partitions of a node or a topic.
    pub(crate) fn examined_partition_count(
        &self,
        result: &Result<Outcome, Refusal>,
        deltas: &[Delta],
        partition_count_before: usize,
    ) -> usize {
        // A batch of ISR changes has one result for each of its partitions.
        let isr_change_count = if let Ok(Outcome::Each(results)) = result { results.len() } else { 0 };
        let examined_count_of = |delta: &Delta| match delta {
            Delta::Node(node) | Delta::NodeGone(node) => self.replica_count(*node),
            Delta::Topic(topic) => self.topic(*topic).map_or(0, |topic| topic.partitions.len()),
            Delta::Partition(_) => 1,
            Delta::TopicGone(_) | Delta::MayHaveLost(_) | Delta::Plan | Delta::FeatureLevel => 0,
        };
        let examined_count: usize = deltas.iter().map(examined_count_of).sum();
        let created_or_deleted_count = partition_count_before.abs_diff(self.partition_count);
        examined_count + isr_change_count + created_or_deleted_count
    }

    /// Iterates over the partitions that are being reassigned.
    pub(crate) fn reassigning(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.reassigning.iter().filter_map(|id| self.partition(*id).map(|partition| (*id, partition)))
    }

    /// Iterates over the partitions from `first` on, in ascending order of ID.
    pub(crate) fn partitions_from(
        &self,
        first: PartitionId,
    ) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.state.topics.range(first.topic..).flat_map(move |(topic_id, topic)| {
            let first_number = if *topic_id == first.topic { first.number } else { 0 };
            let partitions = topic.partitions.get(to_usize(first_number)..).unwrap_or_default();
            (first_number..)
                .zip(partitions)
                .map(|(number, partition)| (PartitionId { topic: *topic_id, number }, partition))
        })
    }

    /// Iterates over the partitions that have a replica on `node`, including replicas that are being added.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> {
        let partitions = self.partitions_by_node.get(&node).map(BTreeSet::iter).unwrap_or_default();
        partitions.copied().inspect(|_| effort::spend(1))
    }

    /// Iterates over the partitions that would lose their last complete replica if `node` were removed.
    ///
    /// Each item is a topic name and a partition number. A replica is complete if it is in sync or eligible. A replica on another
    /// node counts only if `is_remaining` returns `true` for that node.
    pub fn partitions_lost_with(
        &self,
        node: NodeId,
        is_remaining: impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = (&str, u32)> {
        self.partitions_of(node).filter_map(move |id| {
            let partition = self.partition(id)?;
            let topic = self.topic(id.topic)?;
            let complete_replicas = || partition.in_sync.iter().chain(&partition.eligible).copied();
            let is_complete_on_node = complete_replicas().any(|replica| replica == node);
            let is_lost = is_complete_on_node
                && !complete_replicas().any(|replica| replica != node && is_remaining(replica));
            is_lost.then_some((topic.spec.name.as_str(), id.number))
        })
    }

    /// Iterates over the partitions that have a replica on `node` and an ID above `after`. `None` sets no lower bound.
    pub(crate) fn partitions_of_node_after(
        &self,
        node: NodeId,
        after: Option<PartitionId>,
    ) -> impl Iterator<Item = PartitionId> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let partitions =
            self.partitions_by_node.get(&node).map(|partitions| partitions.range(range)).unwrap_or_default();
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

    /// Returns the number of [out-of-sync](Partition::lagging_replicas) replicas on a node.
    pub(crate) fn lagging_count(&self, node: NodeId) -> usize {
        self.lagging_counts.get(&node).copied().unwrap_or_default()
    }

    /// Returns the number of replicas on a node.
    pub(crate) fn replica_count(&self, node: NodeId) -> usize {
        self.partitions_by_node.get(&node).map_or(0, BTreeSet::len)
    }

    /// Returns the plan in progress.
    #[must_use]
    pub fn plan(&self) -> Option<&ActivePlan> {
        self.state.plan.as_deref()
    }

    /// Returns the ID of the most recent plan, even if it has ended.
    #[must_use]
    pub fn last_plan(&self) -> Option<PlanId> {
        self.state.last_plan
    }

    /// Returns whether a node is registered and active, so that it can join ISRs and lead partitions.
    pub(crate) fn is_active(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|record| record.state == NodeState::Active)
    }

    fn set_feature_level(&mut self, expected_level: u16, new_level: u16) -> Result<Outcome, Refusal> {
        let current = self.state.feature_level;
        if current == new_level {
            return Ok(Outcome::Same);
        }
        if current != expected_level || new_level < current {
            return Err(Refusal::FeatureLevel { current });
        }
        if self.state.nodes.is_empty() {
            return Err(Refusal::NoNodes);
        }
        // `features` is the highest feature level that a node supports.
        let outdated_node = self.nodes().find(|(_, record)| record.features < new_level);
        if let Some((node, record)) = outdated_node {
            return Err(Refusal::NodeLacksFeatures { node, features: record.features, level: new_level });
        }
        self.state.feature_level = new_level;
        self.deltas.push(Delta::FeatureLevel);
        Ok(Outcome::Changed)
    }

    /// Checks the invariants of the state.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub fn check(&self) -> Result<(), String> {
        for (id, topic) in self.topics() {
            if self.state.names.get(&topic.spec.name) != Some(&id) {
                return Err(format!("the index of names does not lead to topic {id}"));
            }
            topic.spec.validate().map_err(|refusal| refusal.to_string())?;
            for (number, partition) in (0..).zip(&topic.partitions) {
                let partition_id = PartitionId { topic: id, number };
                let is_active = |node| self.is_active(node);
                partition
                    .check_invariants(topic.spec.min_in_sync, is_active)
                    .map_err(|violation| format!("partition {partition_id}: {violation}"))?;
                if let Some(node) = partition.replicas.iter().find(|node| self.node(**node).is_none()) {
                    return Err(format!("partition {partition_id}: node {node} is not registered"));
                }
            }
        }
        if self.state.names.len() != self.state.topics.len() {
            return Err("the index of names has a name without a topic".to_owned());
        }
        let rebuilt = Metadata::from_state(self.state.clone());
        let sets_match = rebuilt.partitions_by_node == self.partitions_by_node
            && rebuilt.leaderless == self.leaderless
            && rebuilt.reassigning == self.reassigning;
        let counts_match =
            rebuilt.lagging_counts == self.lagging_counts && rebuilt.partition_count == self.partition_count;
        if sets_match && counts_match {
            Ok(())
        } else {
            Err("a derived index does not match the records".to_owned())
        }
    }

    /// Creates the metadata from a state, and computes the derived fields.
    fn from_state(state: State) -> Metadata {
        let mut metadata = Metadata { state, ..Metadata::default() };
        for (topic_id, topic) in &metadata.state.topics {
            metadata.partition_count += topic.partitions.len();
            for (number, partition) in (0..).zip(&topic.partitions) {
                let id = PartitionId { topic: *topic_id, number };
                for node in &partition.replicas {
                    metadata.partitions_by_node.entry(*node).or_default().insert(id);
                }
                if partition.leader.is_none() {
                    metadata.leaderless.insert(id);
                }
                partition.add_to_lagging_counts(&mut metadata.lagging_counts);
                if partition.reassignment.is_some() {
                    metadata.reassigning.insert(id);
                }
            }
        }
        metadata
    }
}

/// Error for deserialized metadata that violates an invariant.
///
/// No sequence of commands produces such a state, so the data is corrupt or was not written by this library.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the metadata is inconsistent: {0}")]
pub struct Contradiction(String);

impl TryFrom<State> for Metadata {
    type Error = Contradiction;

    fn try_from(state: State) -> Result<Metadata, Contradiction> {
        let metadata = Metadata::from_state(state);
        metadata.check().map_err(Contradiction)?;
        Ok(metadata)
    }
}

#[cfg(test)]
mod tests;
