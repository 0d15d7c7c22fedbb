//! The member records, and the directory that holds them.

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PeerName, Token};
use crate::base::sorted_map::SortedMap;

/// A member record: the directory entry of a member.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Listing {
    /// Address at which the other members reach it.
    pub address: PeerName,
    /// Token of the member's disk.
    pub token: Token,
    /// Whether the leader promotes the member from learner to voter once it has caught up. A joining node requests the
    /// initial value; after that, only an operator changes it.
    pub votes: bool,
}

/// The directory entries of all members, by node ID. An entry may be added shortly before its node becomes a member.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Directory(SortedMap<NodeId, Listing>);

impl Directory {
    /// Returns the entry of `node`.
    #[must_use]
    pub fn find(&self, node: NodeId) -> Option<&Listing> {
        self.0.get(&node)
    }

    /// Iterates over all entries by ascending ID.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Listing)> {
        self.0.iter().map(|(node, listing)| (*node, listing))
    }

    /// Adds or replaces the entry of `node`.
    pub fn list(&mut self, node: NodeId, listing: Listing) {
        self.0.insert(node, listing);
    }

    /// Removes all members except `survivor`.
    pub(crate) fn keep_only(&mut self, survivor: NodeId) {
        self.0.retain(|node, _| *node == survivor);
    }

    /// Removes the entry of `node`.
    pub fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}
