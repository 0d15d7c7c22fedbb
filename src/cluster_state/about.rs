//! The status of a node's state machine: its versions, its progress, and any divergence from other nodes.

use serde::{Deserialize, Serialize};

use crate::application::rules::{Rules, RulesInForce};
use crate::base::id::{LogIndex, NodeId};
use crate::cluster_state::directory::AddressConflict;

/// The status of a node's state machine.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[doc(alias = "StateMachineStatus")]
pub struct MachineStatus {
    /// The name of the state machine, and the versions that this node's binary supports.
    pub rules: Rules,
    /// The name and the active version of the state machine, with which the whole cluster applies commands. `None` if the log has
    /// recorded none.
    pub in_force: Option<RulesInForce>,
    /// The members whose missing support keeps the leader from activating the next version. Only the leader reports them.
    pub waits_for: Vec<NodeId>,
    /// The first divergence that this node has detected between its state machine and another node's.
    pub difference: Option<Difference>,
    /// Index of the last entry that the node has applied.
    pub applied: LogIndex,
    /// Index of the node's latest snapshot.
    pub snapshot: LogIndex,
    /// Members whose addresses conflict.
    pub address_conflicts: Vec<AddressConflict>,
}

/// A divergence between the state machines of two nodes.
///
/// Both nodes applied the same log, but produced different answers or states. The usual causes are a nondeterministic
/// `apply`, and a binary that changes the semantics of existing commands without a new version. See
/// `docs/develop/state-machine-rules.md#when-replicas-diverge`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error(
    "the state machines of node {node} and node {leader} have diverged {}: node {node} supports {}, node {leader} supports {}, and version {version} is active",
    describe_index_range(*.after, *.until), describe_versions(*.supports), describe_versions(*.leader_supports)
)]
#[non_exhaustive]
#[doc(alias = "Divergence")]
pub struct Difference {
    /// The node that detected the divergence.
    pub node: NodeId,
    /// The oldest and latest state machine versions that the binary of `node` supports.
    pub supports: (u16, u16),
    /// The node whose results differ from those of `node`. It is a leader, or else a member of a quorum that contradicts `node`.
    pub leader: NodeId,
    /// The oldest and latest state machine versions that the binary of `leader` supports.
    pub leader_supports: (u16, u16),
    /// The version that was active when the node detected the divergence.
    pub version: u16,
    /// Exclusive lower bound on the index of the command that produced different answers, if one is known.
    pub after: Option<LogIndex>,
    /// Index of the last entry that the comparison covers.
    pub until: LogIndex,
}

fn describe_index_range(after: Option<LogIndex>, until: LogIndex) -> String {
    match after {
        Some(after) => format!("between index {after} and {until}"),
        None => format!("up to index {until}"),
    }
}

fn describe_versions(supported_versions: (u16, u16)) -> String {
    let (oldest, latest) = supported_versions;
    if oldest == latest { format!("version {latest}") } else { format!("versions {oldest} to {latest}") }
}
