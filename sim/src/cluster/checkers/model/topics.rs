//! (Ours) The topics, as the manual defines their commands.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{NodeId, TopicId};
use rivven_cluster::partition::metadata::{self, Command, Metadata, NodeState, Outcome, TopicSpec};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::session::Ordered;

use crate::cluster::checkers::{Rule, Verdict, broken};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Topics(BTreeMap<TopicId, Topic>);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Topic {
    pub(crate) spec: TopicSpec,
    pub(crate) version: u32,
    pub(crate) partitions: usize,
}

impl Topics {
    pub(crate) fn of(metadata: &Metadata) -> Topics {
        let topic = |it: &metadata::Topic| Topic {
            spec: it.spec.clone(),
            version: it.version,
            partitions: it.partitions.len(),
        };
        Topics(metadata.topics().map(|(id, record)| (id, topic(record))).collect())
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = TopicId> {
        self.0.keys().copied()
    }

    pub(crate) fn get(&self, id: TopicId) -> Option<&Topic> {
        self.0.get(&id)
    }

    pub(crate) fn named(&self, name: &str) -> Option<(TopicId, &Topic)> {
        self.0.iter().find(|(_, topic)| topic.spec.name == name).map(|(id, topic)| (*id, topic))
    }

    /// Applies a command, and compares the result and the topics with the library's.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other command changes a topic")]
    pub(super) fn follow(&mut self, ordered: &Ordered, metadata: &Metadata) -> Verdict {
        let Ordered { at, command, answer, .. } = ordered;
        let expected = match command {
            Command::CreateTopic { spec, assignments } => {
                self.create(TopicId::new(at.index.value()), spec, assignments, metadata)
            }
            Command::DeleteTopic { topic } => self.0.remove(topic).map(|_| Outcome::Changed),
            Command::AddPartitions { topic, from, assignments } => {
                self.0.get_mut(topic).and_then(|topic| topic.extend(*from, assignments, metadata))
            }
            Command::ConfigureTopic { topic, version, min_in_sync, recovery, retention } => {
                self.0.get_mut(topic).filter(|topic| topic.version == *version).and_then(|topic| {
                    topic.configure(TopicSpec {
                        min_in_sync: min_in_sync.unwrap_or(topic.spec.min_in_sync),
                        recovery: recovery.unwrap_or(topic.spec.recovery),
                        retention: retention.unwrap_or(topic.spec.retention),
                        ..topic.spec.clone()
                    })
                })
            }
            _ => answer.clone().ok(),
        };
        let found = Topics::of(metadata);
        if answer.as_ref().ok() == expected.as_ref() && found == *self {
            return Ok(());
        }
        broken(
            Rule::Model,
            format!(
                "{command:?} at {} gives {answer:?} and {found:?}, not {expected:?} and {self:?}",
                at.index
            ),
        )
    }

    fn create(
        &mut self,
        id: TopicId,
        spec: &TopicSpec,
        assignments: &[Vec<NodeId>],
        metadata: &Metadata,
    ) -> Option<Outcome> {
        let partitions = assignments.len();
        if let Some((id, topic)) = self.named(&spec.name) {
            return (topic.spec == *spec && topic.partitions == partitions).then_some(Outcome::Created(id));
        }
        if !is_valid(spec) || !can_place(spec, assignments, metadata) {
            return None;
        }
        self.0.insert(id, Topic { spec: spec.clone(), version: 1, partitions });
        Some(Outcome::Created(id))
    }
}

impl Topic {
    fn extend(&mut self, from: u32, assignments: &[Vec<NodeId>], metadata: &Metadata) -> Option<Outcome> {
        if self.partitions != to_usize(from) || !can_place(&self.spec, assignments, metadata) {
            return None;
        }
        self.partitions += assignments.len();
        Some(Outcome::Changed)
    }

    fn configure(&mut self, spec: TopicSpec) -> Option<Outcome> {
        if spec == self.spec {
            return Some(Outcome::Same);
        }
        self.spec = Some(spec).filter(is_valid)?;
        self.version += 1;
        Some(Outcome::Changed)
    }
}

fn is_valid(spec: &TopicSpec) -> bool {
    (1..=spec.replicas).contains(&spec.min_in_sync)
        && spec.name.len() < 250
        && !["", ".", ".."].contains(&spec.name.as_str())
        && spec.name.chars().all(|it| matches!(it, 'a'..='z' | 'A'..='Z' | '0'..='9' | '.' | '_' | '-'))
}

fn can_place(spec: &TopicSpec, assignments: &[Vec<NodeId>], metadata: &Metadata) -> bool {
    let is_active = |node: &&NodeId| metadata.node(**node).is_some_and(|it| it.state == NodeState::Active);
    let fits = |nodes: &Vec<NodeId>| {
        nodes.len() == usize::from(spec.replicas)
            && BTreeSet::from_iter(nodes.iter().filter(is_active)).len() == nodes.len()
    };
    !assignments.is_empty() && assignments.iter().all(fits)
}
