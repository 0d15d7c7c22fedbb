//! The parameters of a targeted fault, [`Fault::Strike`](super::Fault::Strike).
//!
//! Some activities of a cluster are so short that a fault at a random time rarely hits them. A targeted fault waits for
//! such an activity, and hits at one of its steps.
//!
//! The names of the variants are also those in scenario files.

use serde::{Deserialize, Serialize};

/// The activity that a targeted fault waits for. It consists of several steps, such as messages and disk writes.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Transition {
    /// A node builds and saves a snapshot, and compacts its log.
    Snapshot,
    /// A snapshot transfer: a node receives a snapshot from the leader.
    Transfer,
    /// A node whose state machine is kept on disk fetches that state from a peer, in chunks.
    Fetch,
    /// A node joins the cluster, which changes the membership.
    Join,
    /// A node exports its state for a backup.
    Backup,
    /// A node finds damaged records, and replaces them.
    Repair,
    /// The cluster raises its feature level.
    Upgrade,
    /// A leadership transfer: a leader asks its successor to campaign.
    HandOver,
}

/// What a targeted fault hits: a node loses power, or a message is lost.
///
/// If the step has no such victim, for example because it sends no message, the fault hits [`Victim::Node`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Victim {
    /// The node that takes the step.
    Node,
    /// The receiver of the message that the step sends.
    Peer,
    /// The leader.
    Leader,
    /// The message or reply that the step sends.
    Message,
}
