//! What a targeted fault waits for, and what it hits.

use serde::{Deserialize, Serialize};

/// Work of a cluster that has several steps, and is over too soon to meet a fault by chance.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Transition {
    /// A node builds and saves a snapshot, and compacts its log.
    Snapshot,
    /// A node receives a snapshot.
    Transfer,
    /// A node requests the chunks of its state on disk.
    Fetch,
    /// A node announces itself, and the members change.
    Join,
    /// A node exports its state for a backup.
    Backup,
    /// A node finds damaged records, and replaces them.
    Repair,
    /// The feature level is raised.
    Upgrade,
    /// A leader asks its successor to campaign.
    HandOver,
}

/// What a targeted fault hits. If the step has no such victim, the fault hits the node that takes the step.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Victim {
    /// The node that takes the step.
    Node,
    /// The node to which it sends.
    Peer,
    /// The leader.
    Leader,
    /// Its message or reply.
    Message,
}
