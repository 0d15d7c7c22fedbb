//! The member directory, which has one *listing* for each member: its address, its disk and its intended role.

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PeerName, Token};
use crate::base::sorted_map::SortedMap;

/// The record of one member in the [`Directory`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Listing {
    /// Address at which the other members reach it.
    pub address: PeerName,
    /// Identity of the member's disk, which tells it from another disk that is used under the same node ID.
    pub token: Token,
    /// Whether the member is meant to be a voter, so that the leader promotes it from learner once it has caught up. A
    /// joining node requests the initial value; after that, only an operator changes it.
    pub votes: bool,
}

/// The listings of all members, by node ID. A listing may be added shortly before its node becomes a member.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Directory(SortedMap<NodeId, Listing>);

impl Directory {
    /// Returns the listing of `node`.
    #[must_use]
    pub fn find(&self, node: NodeId) -> Option<&Listing> {
        self.0.get(&node)
    }

    /// Iterates over all listings by ascending node ID.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Listing)> {
        self.0.iter().map(|(node, listing)| (*node, listing))
    }

    /// Inserts the listing of `node`, and replaces any earlier one.
    pub fn list(&mut self, node: NodeId, listing: Listing) {
        self.0.insert(node, listing);
    }

    /// Removes all listings except that of `survivor`, the node from which a forced recovery restarts the cluster.
    pub(crate) fn keep_only(&mut self, survivor: NodeId) {
        self.0.retain(|node, _| *node == survivor);
    }

    /// Removes the listing of `node`.
    pub fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}
