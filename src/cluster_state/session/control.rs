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
    /// A checkpoint of the divergence check: all nodes compute their hashes at this entry.
    Mark {
        /// Whether the leader has found the state small at the last mark. Nodes up to feature level 4 hash it only
        /// then; later ones decide for themselves.
        with_state: bool,
    },
    /// A leader's hashes at an earlier mark.
    Compare {
        /// The leader.
        node: NodeId,
        /// Oldest and latest version that its binary supports.
        versions: (u16, u16),
        /// Index of the mark.
        mark: LogIndex,
        /// The hashes that it computed.
        hashes: Hashes,
    },
    Reserved3(Reserved),
    /// A change of the join tokens or their admissions.
    Enroll(Box<enrollment::Change>),
    /// The deadline of the leader's state machine has passed. Needs feature level [`TIMERS`](super::TIMERS).
    Timer,
    /// All nodes hash their states here, however large they are. Needs feature level 5.
    Audit,
    Reserved7(Reserved),
    Reserved8(Reserved),
    /// Gives the cluster this ID, unless it has one. Needs feature level 5.
    Identify(ClusterId),
    /// A change of the access policy. Needs feature level [`ACCESS_CONTROL`](access::ACCESS_CONTROL).
    Access(Box<access::Change>),
    Reserved11(Reserved),
    /// Gives the cluster a lineage, with this ID unless it has one. Needs feature level 6.
    BeginLineage(ClusterId),
    /// An operator ends sessions. Needs feature level [`ACCESS_CHANGES`](access::ACCESS_CHANGES).
    EndSessions(Termination),
    /// These members have run beside a later generation. Needs feature level 7.
    Coexisted(Generation, BTreeSet<NodeId>),
    /// A change of the replication factor, for which the metadata has no command. Needs feature level 7.
    SetFactor(FactorChange),
    /// Gives the hash ring of a new cluster this many virtual nodes. It takes effect only before the raise to feature level 7, so
    /// a client at that level knows that the number is final.
    SizeRing(u32),
}

/// Holds the number of a variant that releases use for something other than a log entry. It has no value.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Reserved {}
