//! The bootstrap state of a node, and the initial voter set of a cluster.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, Token};

/// The initial voters of a cluster, as a non-empty sorted set. They identify the cluster during the bootstrap.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "Vec<NodeId>", into = "Vec<NodeId>")]
pub struct VoterSet(Vec<NodeId>);

impl VoterSet {
    /// Creates a voter set; returns `None` if there are no voters.
    #[must_use]
    pub fn new(voters: BTreeSet<NodeId>) -> Option<VoterSet> {
        if voters.is_empty() { None } else { Some(VoterSet(voters.into_iter().collect())) }
    }

    /// Returns whether `node` is one of the voters.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.binary_search(&node).is_ok()
    }

    /// Returns the voters in ascending order.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.0
    }
}

impl TryFrom<Vec<NodeId>> for VoterSet {
    type Error = &'static str;

    fn try_from(voters: Vec<NodeId>) -> Result<VoterSet, &'static str> {
        let is_strictly_ascending = voters.is_sorted_by(|left, right| left < right);
        if voters.is_empty() || !is_strictly_ascending {
            return Err("a voter set must be ascending and not empty");
        }
        Ok(VoterSet(voters))
    }
}

impl From<VoterSet> for Vec<NodeId> {
    fn from(set: VoterSet) -> Vec<NodeId> {
        set.0
    }
}

impl core::fmt::Display for VoterSet {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let voters: Vec<String> = self.0.iter().map(NodeId::to_string).collect();
        write!(f, "{{{}}}", voters.join(", "))
    }
}

/// The bootstrap policy: when a node may bootstrap (found) a new cluster.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Founding {
    /// A node with an empty store may bootstrap, unless it discovers an existing cluster.
    #[default]
    Unrestricted,
    /// The node may bootstrap only if its store has a founding record: the [pledge](FormationState::Pledged) that `init` writes.
    ByRecord,
    /// The node must not bootstrap. It has been a member before, so a founding record in its store can only be a stale copy.
    Never,
}

/// The bootstrap state of a node. The node persists it before it reports it to any peer.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum FormationState {
    /// The node belongs to no cluster, and has not promised to bootstrap one.
    #[default]
    Fresh,
    /// The node has pledged (promised irrevocably) to bootstrap a cluster with exactly these voters.
    Pledged(VoterSet),
    /// The node has bootstrapped a cluster with these initial voters, and is one of them.
    Formed(VoterSet),
    /// The node is asking an existing cluster to admit it.
    Joining {
        /// Initial voters of the cluster.
        cluster: VoterSet,
        /// Token that identifies the disk of this node.
        token: Token,
        /// Whether the node is a member that rejoins to repair its damaged disk, as opposed to a new node.
        repairs: bool,
    },
    /// The node was admitted to an existing cluster, or readmitted after disk damage.
    Joined {
        /// Initial voters of the cluster.
        cluster: VoterSet,
        /// Token that identifies the disk with which the node was admitted.
        token: Token,
    },
    /// The node's disk was damaged, so its earlier votes and pledges are lost. Its cluster must readmit it.
    Damaged,
    /// The cluster has removed this node permanently.
    Removed,
}

impl FormationState {
    /// Returns whether a node in this state may still become an initial member of a new cluster.
    pub(crate) fn is_bootstrapping(&self) -> bool {
        matches!(self, FormationState::Fresh | FormationState::Pledged(_))
    }

    /// Returns the initial voters of the node's cluster, or `None` if it belongs to no cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<&VoterSet> {
        match self {
            FormationState::Formed(cluster) | FormationState::Joined { cluster, .. } => Some(cluster),
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Joining { .. }
            | FormationState::Damaged
            | FormationState::Removed => None,
        }
    }
}
