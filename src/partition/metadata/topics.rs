//! Changes of topics: create, delete, add partitions, configure, change the replication factor.
//!
//! An *assignment* lists the nodes of one new partition, the preferred leader first. In a [`TopicSpec`], a [`FactorChange`] and
//! a [`Refusal`], `replicas` is the replication factor. A change of settings names the *version* of the topic that its sender saw, so that a
//! delayed duplicate has no effect. A [`Delta`] tells the rest of the node what has changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::limits::PARTITIONS_MAX;
use super::partition::PARTITION_CHANGE_EFFORT;
use super::topic::{FactorChange, Topic};
use super::{Command, Delta, Metadata, Outcome, Partition, Recovery, Refusal, TopicSpec, Why};
use crate::base::effort;
use crate::base::features::{DRAIN_BLOCKS_REPLICAS, INACTIVE_REPLICAS, REPLICATION_FACTOR_CHANGES};
use crate::base::id::{LogIndex, NodeId, PartitionId, TopicId};
use crate::base::primitives::to_u64;
use crate::partition::retention::Retention;

/// Maximum length of a topic's name in bytes.
const NAME_BYTES_MAX: usize = 249;
const INITIAL_TOPIC_VERSION: u32 = 1;

impl TopicSpec {
    /// Checks the name, by Kafka's rules, and the minimum ISR size.
    pub(super) fn validate(&self) -> Result<(), Refusal> {
        let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_dot_or_dot_dot = self.name == "." || self.name == "..";
        let has_valid_length = (1..=NAME_BYTES_MAX).contains(&self.name.len());
        if !has_valid_length || is_dot_or_dot_dot || !self.name.bytes().all(is_allowed_byte) {
            return Err(Refusal::TopicName(self.name.clone()));
        }
        if self.min_in_sync == 0 || self.min_in_sync > self.replicas {
            return Err(Refusal::MinInSync { min_in_sync: self.min_in_sync, replicas: self.replicas });
        }
        Ok(())
    }
}

impl Metadata {
    /// Creates a topic, whose ID is `index`, the log index of the command. A duplicate command returns the same ID.
    pub(super) fn create_topic(
        &mut self,
        index: LogIndex,
        spec: &TopicSpec,
        assignments: &[Vec<NodeId>],
    ) -> Result<Outcome, Refusal> {
        spec.validate()?;
        if let Some((topic_id, topic)) = self.topic_named(&spec.name) {
            let is_duplicate = topic.spec == *spec && topic.partitions.len() == assignments.len();
            return if is_duplicate {
                Ok(Outcome::Created(topic_id))
            } else {
                Err(Refusal::TopicExists(topic_id))
            };
        }
        self.check_assignments(spec.replicas, assignments)?;
        let topic_id = TopicId::new(index.value());
        let topic = Topic { spec: spec.clone(), version: INITIAL_TOPIC_VERSION, partitions: Vec::new() };
        self.state.topics.insert(topic_id, Arc::new(topic));
        self.state.names.insert(spec.name.clone(), topic_id);
        self.append_partitions(topic_id, assignments);
        Ok(Outcome::Created(topic_id))
    }

    pub(super) fn add_partitions(
        &mut self,
        topic_id: TopicId,
        expected_partition_count: u32,
        assignments: &[Vec<NodeId>],
    ) -> Result<Outcome, Refusal> {
        let topic = self.topic(topic_id).ok_or(Refusal::TopicUnknown(topic_id))?;
        let partition_count = u32::try_from(topic.partitions.len()).expect("partitions are bounded");
        if partition_count != expected_partition_count {
            return Err(Refusal::PartitionCountStale { current: partition_count });
        }
        self.check_assignments(topic.spec.replicas, assignments)?;
        self.append_partitions(topic_id, assignments);
        Ok(Outcome::Changed)
    }

    pub(super) fn delete_topic(&mut self, topic_id: TopicId) -> Result<Outcome, Refusal> {
        let topic = self.state.topics.remove(&topic_id).ok_or(Refusal::TopicUnknown(topic_id))?;
        self.state.names.remove(&topic.spec.name);
        self.partition_count -= topic.partitions.len();
        for (number, partition) in (0..).zip(&topic.partitions) {
            effort::spend(PARTITION_CHANGE_EFFORT);
            let partition_id = PartitionId { topic: topic_id, number };
            self.leaderless.remove(&partition_id);
            self.reassigning.remove(&partition_id);
            partition.remove_from_lagging_counts(&mut self.lagging_counts);
            for node in &partition.replicas {
                let Some(node_partitions) = self.partitions_by_node.get_mut(node) else { continue };
                node_partitions.remove(&partition_id);
                if node_partitions.is_empty() {
                    self.partitions_by_node.remove(node);
                }
            }
        }
        self.deltas.push(Delta::TopicGone(topic_id));
        Ok(Outcome::Changed)
    }

    /// Changes the configuration of a topic, and updates its partitions. A setting that is `None` keeps its value.
    pub(super) fn configure_topic(
        &mut self,
        topic_id: TopicId,
        expected_version: u32,
        min_in_sync: Option<u16>,
        recovery: Option<Recovery>,
        retention: Option<Retention>,
    ) -> Result<Outcome, Refusal> {
        let topic = self.state.topics.get_mut(&topic_id).ok_or(Refusal::TopicUnknown(topic_id))?;
        if topic.version != expected_version {
            return Err(Refusal::TopicVersionStale { current: topic.version });
        }
        let mut spec = topic.spec.clone();
        spec.min_in_sync = min_in_sync.unwrap_or(spec.min_in_sync);
        spec.recovery = recovery.unwrap_or(spec.recovery);
        spec.retention = retention.unwrap_or(spec.retention);
        spec.validate()?;
        if spec == topic.spec {
            return Ok(Outcome::Same);
        }
        let has_min_in_sync_changed = spec.min_in_sync != topic.spec.min_in_sync;
        let partition_count = u32::try_from(topic.partitions.len()).expect("partitions are bounded");
        let topic = Arc::make_mut(topic);
        topic.spec = spec;
        topic.version = topic.version.wrapping_add(1);
        self.deltas.push(Delta::Topic(topic_id));
        for number in 0..partition_count {
            let partition_id = PartitionId { topic: topic_id, number };
            // A partition without a leader may get one under a new recovery policy.
            if has_min_in_sync_changed || self.leaderless.contains(&partition_id) {
                // While the ISR is below the new minimum, eligible replicas stay eligible, because nothing was
                // committed without them. (KIP-966 clears them, since in Kafka the minimum is not in the metadata log.)
                self.reevaluate_partition(partition_id, Why::Configured);
            }
        }
        Ok(Outcome::Changed)
    }

    /// Checks that a change of the replication factor would take effect.
    pub(crate) fn check_factor_change(&self, change: FactorChange) -> Result<(), Refusal> {
        if self.feature_level() < REPLICATION_FACTOR_CHANGES {
            return Err(Refusal::FeatureLevelTooLow {
                current: self.feature_level(),
                needed: REPLICATION_FACTOR_CHANGES,
            });
        }
        let topic = self.topic(change.topic).ok_or(Refusal::TopicUnknown(change.topic))?;
        if topic.version != change.version {
            return Err(Refusal::TopicVersionStale { current: topic.version });
        }
        let min_in_sync = topic.spec.min_in_sync;
        if change.replicas < min_in_sync {
            return Err(Refusal::FactorBelowMinInSync { replicas: change.replicas, min_in_sync });
        }
        Ok(())
    }

    /// Changes a replication factor, unless the change is invalid. The controller then adds or removes the replicas.
    pub(crate) fn apply_factor_change(&mut self, change: FactorChange) {
        if self.check_factor_change(change).is_ok()
            && let Some(topic) = self.state.topics.get_mut(&change.topic)
        {
            let topic = Arc::make_mut(topic);
            topic.spec.replicas = change.replicas;
            topic.version = topic.version.wrapping_add(1);
        }
    }

    /// Returns whether a command places new replicas on an inactive node, which releases before 0.1.5 reject.
    pub(crate) fn assigns_to_inactive_node(&self, command: &Command) -> bool {
        let (Command::CreateTopic { assignments, .. } | Command::AddPartitions { assignments, .. }) = command
        else {
            return false;
        };
        assignments.iter().flatten().any(|node| !self.is_active(*node))
    }

    /// Returns how many of the replicas of a new partition may be on inactive nodes: a minority, or none below the
    /// feature level that allows it.
    pub(crate) fn inactive_replicas_max(&self, replication_factor: u16) -> usize {
        let largest_minority = usize::from(replication_factor.saturating_sub(1) / 2);
        if self.feature_level() < INACTIVE_REPLICAS { 0 } else { largest_minority }
    }

    /// Returns whether a node takes no new replica because it is draining. An operator may already have seen that
    /// the node is empty, and be about to remove it.
    pub(super) fn refuses_new_replicas(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node_record| {
            node_record.is_draining && self.feature_level() >= DRAIN_BLOCKS_REPLICAS
        })
    }

    /// Checks that each assignment has `replication_factor` different nodes, that none is draining, and that enough are active.
    fn check_assignments(&self, replication_factor: u16, assignments: &[Vec<NodeId>]) -> Result<(), Refusal> {
        if assignments.is_empty() {
            return Err(Refusal::NoPartitions);
        }
        let total_partition_count = self.partition_count.saturating_add(assignments.len());
        if total_partition_count > PARTITIONS_MAX {
            return Err(Refusal::TooManyPartitions(to_u64(total_partition_count)));
        }
        for (number, assignment) in (0..).zip(assignments) {
            let distinct_nodes: BTreeSet<&NodeId> = assignment.iter().collect();
            let has_duplicate = distinct_nodes.len() != assignment.len();
            if has_duplicate || assignment.len() != usize::from(replication_factor) {
                return Err(Refusal::Assignment { number, replicas: replication_factor });
            }
            let mut inactive_count = 0;
            for node in assignment {
                if self.node(*node).is_none() {
                    return Err(Refusal::NodeUnknown(*node));
                }
                if !self.is_active(*node) {
                    inactive_count += 1;
                }
                if self.refuses_new_replicas(*node)
                    || inactive_count > self.inactive_replicas_max(replication_factor)
                {
                    return Err(Refusal::NodeIsNotActive(*node));
                }
            }
        }
        Ok(())
    }

    /// Appends one partition for each assignment. Only replicas on active nodes begin in the ISR.
    fn append_partitions(&mut self, topic_id: TopicId, assignments: &[Vec<NodeId>]) {
        let new_partition = |assignment: &Vec<NodeId>| {
            let mut partition = Partition::new(assignment);
            partition.in_sync.retain(|node| self.is_active(*node));
            partition.leader = assignment.iter().copied().find(|node| self.is_active(*node));
            partition
        };
        let partitions: Vec<Partition> = assignments.iter().map(new_partition).collect();
        let topic = self.state.topics.get_mut(&topic_id).expect("the caller has found or created the topic");
        let topic = Arc::make_mut(topic);
        let first_number = u32::try_from(topic.partitions.len()).expect("partitions are bounded");
        for (number, partition) in (first_number..).zip(partitions) {
            effort::spend(PARTITION_CHANGE_EFFORT);
            let partition_id = PartitionId { topic: topic_id, number };
            for node in &partition.replicas {
                self.partitions_by_node.entry(*node).or_default().insert(partition_id);
            }
            partition.add_to_lagging_counts(&mut self.lagging_counts);
            topic.partitions.push(partition);
        }
        self.partition_count += assignments.len();
        self.deltas.push(Delta::Topic(topic_id));
    }
}
