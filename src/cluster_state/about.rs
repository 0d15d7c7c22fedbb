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
    /// The name and the active version with which the cluster applies commands, or `None` if the log has recorded none.
    pub in_force: Option<RulesInForce>,
    /// On the leader, the members that must support the next version before the leader activates it.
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
    /// The oldest and latest state machine versions that this node's binary supports.
    pub supports: (u16, u16),
    /// The node that it compared itself with: a leader, or a member of a quorum that contradicts it.
    pub leader: NodeId,
    /// The oldest and latest state machine versions that the other node's binary supports.
    pub leader_supports: (u16, u16),
    /// The version that was active when the node detected the divergence.
    pub version: u16,
    /// The index after which a command produced different answers, if that is known.
    pub after: Option<LogIndex>,
    /// Index up to which the nodes were compared.
    pub until: LogIndex,
}

fn describe_index_range(after: Option<LogIndex>, until: LogIndex) -> String {
    match after {
        Some(after) => format!("between index {after} and {until}"),
        None => format!("up to index {until}"),
    }
}

fn describe_versions((oldest, latest): (u16, u16)) -> String {
    if oldest == latest { format!("version {latest}") } else { format!("versions {oldest} to {latest}") }
}
