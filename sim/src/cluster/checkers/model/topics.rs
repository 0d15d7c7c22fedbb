//! (Ours) A reference model of the topics. It applies each command as the manual defines it, and compares its own result with the
//! library's [`Metadata`] after that command.
//!
//! The *assignments* of a command list the nodes with a replica, for each new partition.

use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, TopicId};
use rivven_cluster::partition::metadata::{self, Command, Metadata, NodeState, Outcome, Refusal, TopicSpec};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::session::Ordered;
use rivven_cluster::sorted_map::SortedMap;

use crate::cluster::checkers::{Rule, Verdict, violated};

/// Feature level from which the replication factor of a topic can change.
pub(crate) const FACTOR_CHANGE_LEVEL: u16 = 7;
/// Feature level from which a draining node gets no new replicas.
pub(crate) const DRAIN_BLOCKS_REPLICAS_LEVEL: u16 = 7;
/// Feature level from which a minority of new replicas may be on inactive nodes.
const INACTIVE_REPLICAS_LEVEL: u16 = 7;
/// Maximum length of a topic name, as in Kafka.
const NAME_BYTES_MAX: usize = 249;

/// The model of all topics.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Topics(SortedMap<TopicId, Topic>);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Topic {
    pub(crate) spec: TopicSpec,
    /// Starts at 1, and grows with each change of `spec`.
    pub(crate) version: u32,
    pub(crate) partition_count: usize,
}

impl Topics {
    /// Copies the topics of the library's metadata.
    pub(crate) fn of(metadata: &Metadata) -> Topics {
        let to_model = |library_topic: &metadata::Topic| Topic {
            spec: library_topic.spec.clone(),
            version: library_topic.version,
            partition_count: library_topic.partitions.len(),
        };
        Topics(metadata.topics().map(|(id, library_topic)| (id, to_model(library_topic))).collect())
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = TopicId> {
        self.0.keys().copied()
    }

    pub(crate) fn get(&self, id: TopicId) -> Option<&Topic> {
        self.0.get(&id)
    }

    pub(crate) fn find_by_name(&self, name: &str) -> Option<(TopicId, &Topic)> {
        self.0.iter().find(|(_, topic)| topic.spec.name == name).map(|(id, topic)| (*id, topic))
    }

    /// Applies a command, and compares the result and the topics with the library's. `metadata` already includes the command.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other command changes a topic")]
    pub(super) fn apply_command(&mut self, committed_command: &Ordered, metadata: &Metadata) -> Verdict {
        let Ordered { at: position, command, answer: library_result, .. } = committed_command;
        if let Err(refusal) = library_result
            && !self.is_valid_refusal(command, refusal, metadata)
        {
            let description =
                format!("{command:?} at {} gives {refusal:?}, which is not true of {self:?}", position.index);
            return violated(Rule::Model, description);
        }
        // The outcome by the model; `None` if the command must be refused.
        let model_outcome = match command {
            Command::CreateTopic { spec, assignments } => {
                // The ID of a topic is the log index of the command that creates it.
                self.create_topic(TopicId::new(position.index.value()), spec, assignments, metadata)
            }
            Command::DeleteTopic { topic: id } => self.0.remove(id).map(|_| Outcome::Changed),
            Command::AddPartitions { topic: id, from: previous_count, assignments } => self
                .0
                .get_mut(id)
                .and_then(|topic| topic.add_partitions(*previous_count, assignments, metadata)),
            Command::ConfigureTopic { topic: id, version, min_in_sync, recovery, retention } => {
                match self.0.get_mut(id) {
                    Some(topic) if topic.version == *version => topic.configure(TopicSpec {
                        min_in_sync: min_in_sync.unwrap_or(topic.spec.min_in_sync),
                        recovery: recovery.unwrap_or(topic.spec.recovery),
                        retention: retention.unwrap_or(topic.spec.retention),
                        ..topic.spec.clone()
                    }),
                    // The version is stale, or the topic is unknown.
                    Some(_) | None => None,
                }
            }
            // The model has no opinion on other commands.
            _ => library_result.clone().ok(),
        };
        let library_topics = Topics::of(metadata);
        if library_result.as_ref().ok() == model_outcome.as_ref() && library_topics == *self {
            return Ok(());
        }
        violated(
            Rule::Model,
            format!(
                "{command:?} at {} gives {library_result:?} and {library_topics:?}, not {model_outcome:?} and {self:?}",
                position.index
            ),
        )
    }

    /// Returns the topic whose replication factor has changed, with the new factor. That change is the only one that raises the
    /// version of a topic without a metadata command.
    pub(super) fn find_replication_change(&self, metadata: &Metadata) -> Option<(TopicId, u16)> {
        for (id, library_topic) in metadata.topics() {
            if let Some(model_topic) = self.get(id)
                && model_topic.version != library_topic.version
            {
                return Some((id, library_topic.spec.replicas));
            }
        }
        None
    }

    /// Applies the change of a replication factor, and checks that it is valid, and that nothing else has changed.
    pub(super) fn apply_replication_change(
        &mut self,
        id: TopicId,
        replication_factor: u16,
        metadata: &Metadata,
    ) -> Verdict {
        let outcome = self.0.get_mut(&id).and_then(|topic| {
            topic.configure(TopicSpec { replicas: replication_factor, ..topic.spec.clone() })
        });
        let library_topics = Topics::of(metadata);
        if outcome == Some(Outcome::Changed)
            && metadata.feature_level() >= FACTOR_CHANGE_LEVEL
            && library_topics == *self
        {
            return Ok(());
        }
        violated(
            Rule::Model,
            format!("a change of a replication factor gives {library_topics:?}, not {self:?}"),
        )
    }

    /// Checks that the reason of a refusal is true. If several reasons apply, the manual allows any of them.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other command changes a topic")]
    fn is_valid_refusal(&self, command: &Command, refusal: &Refusal, metadata: &Metadata) -> bool {
        match command {
            Command::CreateTopic { spec, assignments } => match refusal {
                Refusal::TopicName(name) => *name == spec.name && !is_valid_name(name),
                Refusal::TopicExists(id) => {
                    self.find_by_name(&spec.name).is_some_and(|(existing_id, _)| existing_id == *id)
                }
                Refusal::MinInSync { .. } => is_valid_min_in_sync_refusal(refusal, spec.min_in_sync, spec),
                _ => is_valid_placement_refusal(refusal, spec, assignments, metadata),
            },
            Command::DeleteTopic { topic: id } => *refusal == Refusal::TopicUnknown(*id),
            Command::AddPartitions { topic: id, from: previous_count, assignments } => {
                let Some(topic) = self.get(*id) else { return *refusal == Refusal::TopicUnknown(*id) };
                if let Refusal::PartitionCountStale { current: current_count } = refusal {
                    return to_usize(*current_count) == topic.partition_count
                        && current_count != previous_count;
                }
                is_valid_placement_refusal(refusal, &topic.spec, assignments, metadata)
            }
            Command::ConfigureTopic { topic: id, version, min_in_sync, .. } => {
                let Some(topic) = self.get(*id) else { return *refusal == Refusal::TopicUnknown(*id) };
                if let Refusal::TopicVersionStale { current: current_version } = refusal {
                    return *current_version == topic.version && current_version != version;
                }
                min_in_sync.is_some_and(|minimum| is_valid_min_in_sync_refusal(refusal, minimum, &topic.spec))
            }
            // The model has no opinion on other commands.
            _ => true,
        }
    }

    /// Creates a topic. Returns `None` if that must be refused.
    fn create_topic(
        &mut self,
        id: TopicId,
        spec: &TopicSpec,
        assignments: &[Vec<NodeId>],
        metadata: &Metadata,
    ) -> Option<Outcome> {
        let partition_count = assignments.len();
        if let Some((existing_id, topic)) = self.find_by_name(&spec.name) {
            // Creating the same topic again is idempotent.
            let is_same_topic = topic.spec == *spec && topic.partition_count == partition_count;
            return is_same_topic.then_some(Outcome::Created(existing_id));
        }
        if !is_valid_spec(spec) || !can_place(spec, assignments, metadata) {
            return None;
        }
        self.0.insert(id, Topic { spec: spec.clone(), version: 1, partition_count });
        Some(Outcome::Created(id))
    }
}

impl Topic {
    /// Adds partitions to a topic that has `previous_count` of them. Returns `None` if that must be refused.
    fn add_partitions(
        &mut self,
        previous_count: u32,
        assignments: &[Vec<NodeId>],
        metadata: &Metadata,
    ) -> Option<Outcome> {
        if self.partition_count != to_usize(previous_count) || !can_place(&self.spec, assignments, metadata) {
            return None;
        }
        self.partition_count += assignments.len();
        Some(Outcome::Changed)
    }

    /// Replaces the settings. Returns `None` if that must be refused.
    fn configure(&mut self, spec: TopicSpec) -> Option<Outcome> {
        if spec == self.spec {
            return Some(Outcome::Same);
        }
        if !is_valid_spec(&spec) {
            return None;
        }
        self.spec = spec;
        self.version += 1;
        Some(Outcome::Changed)
    }
}

fn is_valid_spec(spec: &TopicSpec) -> bool {
    (1..=spec.replicas).contains(&spec.min_in_sync) && is_valid_name(&spec.name)
}

fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !["", ".", ".."].contains(&name)
        && name
            .chars()
            .all(|character| matches!(character, 'a'..='z' | 'A'..='Z' | '0'..='9' | '.' | '_' | '-'))
}

/// Checks that a node may get new replicas: it is registered, and not draining at a feature level where that matters.
fn accepts_replicas(metadata: &Metadata, node: NodeId) -> bool {
    let Some(registration) = metadata.node(node) else { return false };
    !registration.is_draining || metadata.feature_level() < DRAIN_BLOCKS_REPLICAS_LEVEL
}

/// Checks that each assignment has the right number of distinct nodes, and that enough of them are active.
fn can_place(spec: &TopicSpec, assignments: &[Vec<NodeId>], metadata: &Metadata) -> bool {
    let is_active = |node: &&NodeId| {
        metadata.node(**node).is_some_and(|registration| registration.state == NodeState::Active)
    };
    let is_valid_assignment = |nodes: &Vec<NodeId>| {
        let distinct_count = BTreeSet::from_iter(nodes).len();
        let required_active_count = if metadata.feature_level() >= INACTIVE_REPLICAS_LEVEL {
            nodes.len() / 2 + 1
        } else {
            nodes.len()
        };
        nodes.len() == usize::from(spec.replicas)
            && distinct_count == nodes.len()
            && nodes.iter().all(|node| accepts_replicas(metadata, *node))
            && nodes.iter().filter(is_active).count() >= required_active_count
    };
    !assignments.is_empty() && assignments.iter().all(is_valid_assignment)
}

/// Checks that a refusal rightly objects to `min_in_sync`.
fn is_valid_min_in_sync_refusal(refusal: &Refusal, min_in_sync: u16, spec: &TopicSpec) -> bool {
    *refusal == Refusal::MinInSync { min_in_sync, replicas: spec.replicas }
        && !(1..=spec.replicas).contains(&min_in_sync)
}

/// Checks that a refusal rightly objects to the assignments.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other refusal is about assignments")]
fn is_valid_placement_refusal(
    refusal: &Refusal,
    spec: &TopicSpec,
    assignments: &[Vec<NodeId>],
    metadata: &Metadata,
) -> bool {
    let is_listed = |node: &NodeId| assignments.iter().any(|nodes| nodes.contains(node));
    match refusal {
        Refusal::NoPartitions => assignments.is_empty(),
        Refusal::Assignment { number: assignment_index, replicas: replication_factor } => {
            let is_invalid_assignment = |nodes: &Vec<NodeId>| {
                nodes.len() != usize::from(spec.replicas) || BTreeSet::from_iter(nodes).len() != nodes.len()
            };
            *replication_factor == spec.replicas
                && assignments.get(to_usize(*assignment_index)).is_some_and(is_invalid_assignment)
        }
        Refusal::NodeUnknown(node) => is_listed(node) && metadata.node(*node).is_none(),
        Refusal::NodeIsNotActive(node) => {
            is_listed(node)
                && metadata.node(*node).is_some_and(|registration| {
                    registration.state != NodeState::Active || !accepts_replicas(metadata, *node)
                })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::checkers::metadata::tests::{metadata, place};

    #[test]
    fn refusal_needs_a_true_reason() {
        let (_, metadata) = metadata();
        let topics = Topics::of(&metadata);
        let topic = place(&metadata).topic;
        let current = u32::try_from(metadata.partitions()).unwrap();
        let command = Command::AddPartitions { topic, from: 0, assignments: Vec::new() };
        let is_true = |refusal| topics.is_valid_refusal(&command, &refusal, &metadata);
        assert!(is_true(Refusal::NoPartitions));
        assert!(is_true(Refusal::PartitionCountStale { current }));
        assert!(!is_true(Refusal::PartitionCountStale { current: current + 1 }));
        assert!(!is_true(Refusal::TopicUnknown(topic)));
    }
}
