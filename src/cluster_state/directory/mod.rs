//! The replicated directory of members, with the address and the disk token of each.
//!
//! A joining node needs the address of only one member, but all members must be able to reach each other. The log
//! therefore records addresses along with the membership: a node that knows a member also knows its address.
//!
//! The directory also stores a [`Token`] for each member that joined after bootstrap. A node generates this random
//! token before it joins, and writes it to its disk. A node that presents the same ID with a different token, or with
//! none, has lost that disk, including its vote and the entries that it acknowledged. The cluster does not accept it as
//! that member.

mod conflict;

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PeerName, Token};
use crate::base::sorted_map::SortedMap;

pub use self::conflict::AddressConflict;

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
