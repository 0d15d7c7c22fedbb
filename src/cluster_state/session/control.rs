//! Control entries in the log: version activation, divergence checks, timers, join tokens and the access policy.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::termination::Termination;
use crate::application::access;
use crate::application::state_machine::{Hashes, RulesInForce};
use crate::base::id::{ClusterId, LogIndex, NodeId};
use crate::cluster_state::enrollment;
use crate::cluster_state::lineage::Generation;
use crate::partition::metadata::FactorChange;

/// A control entry, as opposed to a command for the state machine.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum ControlEntry {
    /// Activates this name and version of the state machine.
    InForce(RulesInForce),
    /// A *mark*: a checkpoint of the divergence check, at which all nodes hash the results of their state machines.
    Mark {
        /// Whether the state was small enough to hash at the leader's previous mark. Releases that support at most feature
        /// level 4 hash the state only if this is set. Later releases decide for themselves.
        with_state: bool,
    },
    /// A leader's hashes at an earlier mark, which the other nodes compare with their own.
    Compare {
        /// The leader.
        node: NodeId,
        /// Oldest and latest version of the state machine that the leader's binary supports.
        versions: (u16, u16),
        /// Index of the mark.
        mark: LogIndex,
        /// The hashes that it computed.
        hashes: Hashes,
    },
    Reserved3(Reserved),
    /// A change of the join tokens or their admissions.
    Enroll(Box<enrollment::Change>),
    /// The timer that the state machine has set has fired on the leader. Needs feature level [`TIMERS`](super::TIMERS).
    Timer,
    /// A checkpoint at which all nodes hash their states, however large they are. Needs feature level 5.
    Audit,
    Reserved7(Reserved),
    Reserved8(Reserved),
    /// Sets the ID of the cluster, unless it has one. Needs feature level 5.
    Identify(ClusterId),
    /// A change of the access policy. Needs feature level [`ACCESS_CONTROL`](access::ACCESS_CONTROL).
    Access(Box<access::Change>),
    Reserved11(Reserved),
    /// Records the cluster's first generation (recovery epoch), and sets its ID unless it has one. Needs feature level 6.
    BeginLineage(ClusterId),
    /// An operator ends sessions. Needs feature level [`ACCESS_CHANGES`](access::ACCESS_CHANGES).
    EndSessions(Termination),
    /// These members have run at the same time as this later generation (split brain). Needs feature level 7.
    Coexisted(Generation, BTreeSet<NodeId>),
    /// A change of a topic's replication factor, for which the metadata has no command. Needs feature level 7.
    SetFactor(FactorChange),
    /// Sets the number of virtual nodes on the hash ring of a new cluster. It has no effect from feature level 7 on, so a
    /// client that sees that level knows that the number is final.
    SizeRing(u32),
}

/// The uninhabited content of a placeholder variant.
///
/// Variants are encoded by their position. Released versions use the positions of the placeholders for values that are not log
/// entries, so a control entry must not reuse them.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Reserved {}
