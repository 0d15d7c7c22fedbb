//! Configuration of a topic.

use serde::{Deserialize, Serialize};

use crate::partition::retention::Retention;

/// Configuration of a topic.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct TopicSpec {
    /// Name of the topic: 1 to 249 ASCII letters, digits, `.`, `_` or `-`. The names `.` and `..` are not allowed.
    pub name: String,
    /// Replication factor: the number of replicas of each partition, at least 1.
    pub replicas: u16,
    /// Minimum ISR size for committing records, from 1 to `replicas`. This is Kafka's `min.insync.replicas`.
    pub min_in_sync: u16,
    /// Policy for a partition without an eligible replica.
    pub recovery: Recovery,
    /// Limits on the age and size of each partition's log.
    pub retention: Retention,
}

/// Leader election policy for a partition that has no eligible replica left (KIP-966).
///
/// If an eligible replica is merely offline, the partition waits for it under every policy.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Recovery {
    /// The partition stays without a leader until an operator requests an unclean election.
    #[default]
    Manual,
    /// The same as [`Recovery::Manual`].
    #[deprecated(note = "it acts like `Manual`; use that")]
    Balanced,
    /// An active replica is elected automatically, preferably one that was eligible. Records that it lacks are lost.
    Unclean,
}
