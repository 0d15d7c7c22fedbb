//! A topic, and a change of its replication factor.

use serde::{Deserialize, Serialize};

use super::partition::Partition;
use super::spec::TopicSpec;
use crate::base::id::TopicId;

/// A topic and its partitions.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Topic {
    /// Configuration of the topic.
    pub spec: TopicSpec,
    /// Version of the configuration. It starts at 1, and is incremented by each change.
    pub version: u32,
    /// State of each partition, indexed by partition number.
    pub partitions: Vec<Partition>,
}

/// Sets the replication factor of a topic. The released [`Command`](super::Command) cannot have a variant for it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct FactorChange {
    pub(crate) topic: TopicId,
    /// Expected version of the configuration.
    pub(crate) version: u32,
    pub(crate) replicas: u16,
}
