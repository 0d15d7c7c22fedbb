//! Status of the state machine of a node: its rules, differences from other nodes, and its snapshots.

use serde::{Deserialize, Serialize};

use crate::directory::AddressConflict;
use crate::id::{LogIndex, NodeId};
use crate::rules::{Rules, RulesInForce};

/// State machine of a node, and what the node knows about those of the others.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct MachineStatus {
    /// Name and versions that the program supports.
    pub rules: Rules,
    /// Rules by which the cluster executes commands; `None` if its state machine has no name.
    pub in_force: Option<RulesInForce>,
    /// Members that this leader waits for before it raises the version.
    pub waits_for: Vec<NodeId>,
    /// First difference between this node and a leader.
    pub difference: Option<Difference>,
    /// Index up to which the node has executed the log.
    pub applied: LogIndex,
    /// Index of its last snapshot.
    pub snapshot: LogIndex,
    /// Addresses of members that do not fit together.
    pub address_conflicts: Vec<AddressConflict>,
}

/// The state machines of two nodes have become different: they answered the same commands differently, or have other states.
/// Both executed the same log.
///
/// The usual cause is a program that executes earlier commands in a new way: see the chapter on
/// [state machines](crate::guide::state_machine).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error(
    "the state machines of node {node} and node {leader} have become different {}: node {node} supports {}, node {leader} {}, and version {version} is in force",
    place(*.after, *.until), versions(*.supports), versions(*.leader_supports)
)]
#[non_exhaustive]
pub struct Difference {
    /// Node that found the difference.
    pub node: NodeId,
    /// Oldest and latest version of the rules that its program supports.
    pub supports: (u16, u16),
    /// Leader with which it compared itself.
    pub leader: NodeId,
    /// Oldest and latest version that the leader's program supports.
    pub leader_supports: (u16, u16),
    /// Version in force when it was found.
    pub version: u16,
    /// Index after which a command was answered differently; `None` if all recent answers are equal, and only the states
    /// differ.
    pub after: Option<LogIndex>,
    /// Index up to which the nodes were compared.
    pub until: LogIndex,
}

fn place(after: Option<LogIndex>, until: LogIndex) -> String {
    match after {
        Some(after) => format!("between index {after} and {until}"),
        None => format!("up to index {until}"),
    }
}

fn versions((oldest, latest): (u16, u16)) -> String {
    if oldest == latest { format!("version {latest}") } else { format!("versions {oldest} to {latest}") }
}
