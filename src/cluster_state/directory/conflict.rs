//! Detects conflicting member addresses. Each node's configuration looks valid alone, so only the cluster can detect
//! them.

use serde::{Deserialize, Serialize};

use super::listing::Directory;
use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;

/// Maximum number of conflicts that [`Directory::conflicts`] returns.
const REPORTED_CONFLICTS_MAX: usize = 8;

/// A conflict between the addresses of two members, which can make one of them unreachable.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum AddressConflict {
    /// Both members advertise the same address.
    #[error(
        "nodes {first} and {second} both have the address {address}: correct the `advertise_address` of one of them"
    )]
    Shared {
        /// ID of one member.
        first: NodeId,
        /// ID of the other one.
        second: NodeId,
        /// Address of both.
        address: PeerName,
    },
    /// One member advertises a loopback address, but the other may be on a different host.
    #[error(
        "node {node} has the address {address}, which is a loopback address, but node {other} is at {other_address}: if they are on different hosts, correct the `advertise_address` of node {node}"
    )]
    Local {
        /// ID of the member with the loopback address.
        node: NodeId,
        /// Its address.
        address: PeerName,
        /// ID of the other member.
        other: NodeId,
        /// Address of the other member.
        other_address: PeerName,
    },
}

#[derive(Clone, Copy)]
struct Member<'a> {
    node: NodeId,
    address: &'a PeerName,
}

fn conflict_between(first: Member<'_>, second: Member<'_>) -> Option<AddressConflict> {
    if first.node == second.node {
        return None;
    }
    if first.address == second.address {
        return Some(AddressConflict::Shared {
            first: first.node,
            second: second.node,
            address: first.address.clone(),
        });
    }
    // A loopback (local) address is a conflict only if the other member's address is not one.
    let (loopback_member, remote_member) = match (first.address.is_local(), second.address.is_local()) {
        (true, false) => (first, second),
        (false, true) => (second, first),
        (true, true) | (false, false) => return None,
    };
    Some(AddressConflict::Local {
        node: loopback_member.node,
        address: loopback_member.address.clone(),
        other: remote_member.node,
        other_address: remote_member.address.clone(),
    })
}

impl Directory {
    /// Returns the first conflict between the address of `node` and that of another member.
    #[must_use]
    pub fn conflict_of(&self, node: NodeId) -> Option<AddressConflict> {
        let member = Member { node, address: &self.find(node)?.address };
        self.members().find_map(|other| conflict_between(other, member))
    }

    /// Returns up to eight address conflicts, at most one for each member.
    #[must_use]
    pub fn conflicts(&self) -> Vec<AddressConflict> {
        let first_remote_member = self.members().find(|member| !member.address.is_local());
        let mut member_by_address = SortedMap::new();
        let mut conflicts = Vec::new();
        for member in self.members() {
            if let Some(member_with_same_address) = member_by_address.insert(member.address, member) {
                conflicts.extend(conflict_between(member_with_same_address, member));
            } else if member.address.is_local()
                && let Some(remote_member) = first_remote_member
            {
                conflicts.extend(conflict_between(member, remote_member));
            }
            if conflicts.len() == REPORTED_CONFLICTS_MAX {
                break;
            }
        }
        conflicts
    }

    fn members(&self) -> impl Iterator<Item = Member<'_>> {
        self.iter().map(|(node, listing)| Member { node, address: &listing.address })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::Token;
    use crate::base::primitives::to_u64;
    use crate::cluster_state::directory::Listing;

    /// Lists members 1, 2 and so on at these addresses.
    fn directory(addresses: &[&str]) -> Directory {
        let mut directory = Directory::default();
        for (node, address) in (1..).zip(addresses) {
            let listing = Listing { address: address.parse().unwrap(), token: Token::default(), votes: true };
            directory.list(NodeId::new(node).unwrap(), listing);
        }
        directory
    }

    #[test]
    fn duplicate_addresses_and_mixed_loopback_addresses_are_reported() {
        for (addresses, wrong) in [
            (&["node1:9093", "node2:9093"][..], &[][..]),
            (&["localhost:9093", "127.0.0.1:9094", "[::1]:9093"], &[]),
            (&["node1:9093", "node2:9093", "node1:9093"], &["nodes 1 and 3 both"]),
            (&["node1:9093", "localhost:9093"], &["`advertise_address` of node 2"]),
            (&["127.0.0.1:9093", "[::1]:9093", "node3:9093"], &["of node 1", "of node 2"]),
        ] {
            let conflicts: Vec<String> =
                directory(addresses).conflicts().iter().map(ToString::to_string).collect();
            assert_eq!(conflicts.len(), wrong.len(), "{conflicts:?}");
            for (conflict, part) in conflicts.iter().zip(wrong) {
                assert!(conflict.contains(part), "{conflict}");
            }
            let last = NodeId::new(to_u64(addresses.len())).unwrap();
            assert_eq!(directory(addresses).conflict_of(last).is_some(), !wrong.is_empty());
        }
    }
}
