//! Looks up the addresses of nodes in the member directory, in gossip and in the [links](crate::node::membership::links).
//!
//! A node dials the members, its *seeds* (the configured peers) and its *temporary peers* (other nodes that have sent it their
//! address, such as one that asks to join). A [`Listing`] is the entry of a member in the directory.

use std::collections::BTreeSet;

use super::Context;
use crate::base::id::{NodeId, PeerName, Token};
use crate::cluster_state::description::Description;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::lineage::Origin;
use crate::formation::FormationState;
use crate::node::{Peer, PeerStatus, Rejection};

impl Context {
    /// Returns what the member directory stores about a node.
    pub(in crate::node) fn listing_of(&self, node: NodeId) -> Option<&Listing> {
        self.cluster_state.directory().find(node)
    }

    /// Returns the listing that this node should have in the directory.
    pub(in crate::node) fn own_listing(&self) -> Listing {
        // Only a node that joins identifies its disk with a token. The initial members use the default token.
        let token = match self.formation.standing() {
            FormationState::Joining { token, .. } | FormationState::Joined { token, .. } => *token,
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Formed(_)
            | FormationState::Damaged
            | FormationState::Removed => Token::default(),
        };
        // After a member is listed, operators decide whether it votes, and its configuration has no effect.
        let should_be_voter = match self.listing_of(self.config.id) {
            Some(current_listing) => current_listing.votes,
            None => self.config.votes,
        };
        Listing { address: self.config.address.clone(), token, votes: should_be_voter }
    }

    /// Returns the rejection that redirects a caller to the leader.
    ///
    /// It names no leader whose connection has broken: that node has probably stopped, and callers would wait for it in vain.
    pub(in crate::node) fn not_leader_rejection(&self) -> Rejection {
        let leader = match self.leader() {
            Some(leader) if !self.links.has_lost_connection_to(leader) => Some(leader),
            Some(_) | None => None,
        };
        let address = leader.and_then(|leader| self.address_of(leader));
        Rejection::NotLeader { leader, address }
    }

    pub(in crate::node) fn address_of(&self, node: NodeId) -> Option<PeerName> {
        if node == self.config.id {
            return Some(self.config.address.clone());
        }
        match self.listing_of(node) {
            Some(listing) => Some(listing.address.clone()),
            None => self.links.last_known_address_of(node).cloned(),
        }
    }

    /// Returns the address at which nodes reach a member, as the member itself reports it.
    pub(in crate::node) fn gossiped_address(&self, node: NodeId) -> Option<PeerName> {
        let swim = self.swim.as_ref()?;
        let gossip_metadata = Description::decode(swim.metadata(node))?;
        Some(gossip_metadata.address)
    }

    /// Replaces a node ID by an address if several links lead to nodes with that ID.
    ///
    /// Left to itself, the driver might choose the link to a node of another cluster.
    #[inline]
    pub(super) fn resolve_ambiguous_peer(&self, to: Peer) -> Peer {
        match to {
            Peer::Node(node) if self.links.is_ambiguous(node) => match self.preferred_address(node) {
                Some(address) => Peer::Address(address),
                None => to,
            },
            Peer::Node(_) | Peer::Address(_) => to,
        }
    }

    fn preferred_address(&self, node: NodeId) -> Option<PeerName> {
        let directory_address = self.listing_of(node).map(|listing| &listing.address);
        // The lowest key wins, and `false` sorts first: prefer this cluster, then the address in the directory, then an address
        // that is not a seed.
        let sort_key = |address: &&PeerName| {
            let is_other_cluster = self.links.leads_to_other_cluster(address);
            let is_not_in_directory = Some(*address) != directory_address;
            let is_seed = self.config.peers.contains(*address);
            (is_other_cluster, is_not_in_directory, is_seed)
        };
        self.links.up_addresses_of(node).min_by_key(sort_key).cloned()
    }

    /// Returns the state of the links, except those to former members that do not answer.
    pub(in crate::node) fn peer_status(&self) -> Vec<PeerStatus> {
        let mut peers = self.links.status();
        let is_after_forced_recovery = self.cluster_state.forced_recovery().is_some();
        if is_after_forced_recovery {
            let needed_addresses = self.needed_addresses();
            peers.retain(|peer| {
                let address = &peer.name;
                let is_connected = self.links.node_at(address).is_some();
                needed_addresses.contains(address) || is_connected
            });
        }
        peers
    }

    /// Dials nodes that should be connected, and closes links that are not needed.
    pub(in crate::node) fn update_links(&mut self) {
        self.links.set_misdirected(self.misdirected_addresses(), self.now);
        let needs_seeds = !self.is_connected_to_all_members();
        self.links.set_seeds_needed(needs_seeds, self.now);
        let mut addresses = self.needed_addresses();
        if let Some(recovery) = self.cluster_state.forced_recovery() {
            let former_member_addresses =
                recovery.addresses_to_dial(self.config.id, self.cluster_state.time());
            addresses
                .extend(former_member_addresses.filter(|address| **address != self.config.address).cloned());
        }
        self.links.set_wanted_addresses(addresses, &mut self.outputs);
    }

    /// Returns the addresses of members, seeds and temporary peers.
    ///
    /// The former members that a node dials after a forced recovery are not included.
    pub(in crate::node) fn needed_addresses(&self) -> BTreeSet<PeerName> {
        let mut addresses: BTreeSet<PeerName> = self.links.temporary_addresses().cloned().collect();
        addresses.extend(self.other_members().flat_map(|node| self.addresses_of_member(node)));
        if self.links.dials_seeds() && !self.has_restored_independent_cluster() {
            addresses.extend(self.config.peers.iter().cloned());
        }
        // A node dials itself only to verify that its advertised address leads to it.
        let is_verifying_own_address = self.formation.proves_address();
        if is_verifying_own_address {
            addresses.insert(self.config.address.clone());
        } else {
            addresses.remove(&self.config.address);
        }
        addresses
    }

    /// Returns whether this node has restored a backup as an independent cluster. Its seeds then belong to the original cluster.
    fn has_restored_independent_cluster(&self) -> bool {
        // A generation of a cluster begins with its bootstrap, a forced recovery or a restore.
        let is_restored = self
            .cluster_state
            .generation_info()
            .is_some_and(|generation| generation.origin == Origin::Restore);
        let Some(recovery) = self.cluster_state.forced_recovery() else { return false };
        // A cluster that replaces the original one would remember its members.
        let is_independent = recovery.former_members.is_empty();
        is_restored && is_independent && recovery.survivor == self.config.id
    }

    pub(in crate::node) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let members = self.membership().into_iter().flat_map(|membership| membership.members());
        members.filter(|node| *node != self.config.id)
    }

    /// Returns the address of a member in the directory, and the one that it gossips.
    fn addresses_of_member(&self, node: NodeId) -> impl Iterator<Item = PeerName> {
        let directory_address = self.listing_of(node).map(|listing| listing.address.clone());
        directory_address.into_iter().chain(self.gossiped_address(node))
    }

    /// Returns whether this node is one of several members, and is connected to each other one at an address of that member.
    fn is_connected_to_all_members(&self) -> bool {
        let is_connected =
            |node| self.addresses_of_member(node).any(|address| self.links.is_connected_at(&address, node));
        let has_other_members = self.other_members().next().is_some();
        self.is_member(self.config.id) && has_other_members && self.other_members().all(is_connected)
    }

    /// Returns the addresses at which a wrong node answers, while the member or temporary peer that belongs there is not connected.
    fn misdirected_addresses(&self) -> BTreeSet<PeerName> {
        let member_addresses =
            self.other_members().filter_map(|member| self.misdirected_member_address(member));
        let temporary_addresses =
            self.links.temporary_peer_ids().filter_map(|peer| self.misdirected_temporary_address(peer));
        member_addresses.chain(temporary_addresses).collect()
    }

    /// Returns the address of a member if a wrong node answers there, and the member is not connected elsewhere.
    fn misdirected_member_address(&self, member: NodeId) -> Option<PeerName> {
        let address = &self.listing_of(member)?.address;
        if self.links.is_connected_at(address, member) {
            return None;
        }
        let answering_node = self.links.node_at(address)?;
        if self.may_answer_for(answering_node, member, address) {
            return None;
        }
        // A connection to a temporary peer does not count: it may lead to a node of another cluster with the member's ID.
        let temporary_address = self.links.temporary_address(member);
        let is_connected_elsewhere = self
            .links
            .connected_addresses_of(member)
            .any(|connected_address| Some(connected_address) != temporary_address);
        if is_connected_elsewhere { None } else { Some(address.clone()) }
    }

    /// Returns whether `answering_node` may answer at the address of `member`, because it replaces the member or owns the address.
    fn may_answer_for(&self, answering_node: NodeId, member: NodeId, address: &PeerName) -> bool {
        if self.links.leads_to_other_cluster(address) {
            return false;
        }
        let mut replaced_members = self.cluster_state.enrollment().predecessors(answering_node);
        if replaced_members.any(|replaced_member| replaced_member == member) {
            return true;
        }
        self.is_listed_at(answering_node, address) && !self.was_removed(answering_node)
    }

    /// Returns whether the directory has this address for a node.
    fn is_listed_at(&self, node: NodeId, address: &PeerName) -> bool {
        self.listing_of(node).is_some_and(|listing| listing.address == *address)
    }

    /// Returns the address of a temporary peer if a wrong node answers there, and the peer is not connected elsewhere.
    fn misdirected_temporary_address(&self, peer: NodeId) -> Option<PeerName> {
        let address = self.links.temporary_address(peer)?;
        let answering_node = self.links.node_at(address)?;
        // A seed address may be an alias of the host on which another node has replaced the peer.
        if self.was_removed(peer) && self.config.peers.contains(address) {
            return None;
        }
        let is_address_of_answering_node = self.links.temporary_address(answering_node) == Some(address)
            || self.is_listed_at(answering_node, address);
        if is_address_of_answering_node && !self.was_removed(answering_node) {
            return None;
        }
        let is_connected_elsewhere = self.links.up_addresses_of(peer).next().is_some();
        if is_connected_elsewhere { None } else { Some(address.clone()) }
    }

    /// Dials a node that has sent its address, unless it is connected already or there are too many temporary peers.
    pub(in crate::node) fn add_temporary_peer(&mut self, node: NodeId, address: &PeerName) {
        let was_added = self.links.add_temporary_peer(node, address, self.now);
        if was_added {
            self.update_links();
        }
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;
    use core::time::Duration;

    use crate::application::kv::KeyValue;
    use crate::node::tests::cluster::{Cluster, id, name};
    use crate::node::{Caller, LinkState, Reply, Request};
    use crate::raft::Step;

    #[test]
    fn link_to_a_member_is_misdirected_if_an_unlisted_node_answers() {
        let mut cluster = Cluster::form((0..3).map(|_| KeyValue::default()).collect());
        cluster.pass(Duration::from_secs(10));
        let mut cx = cluster.stop(1).core.cx;
        assert!(cx.misdirected_addresses().is_empty());
        assert!(cx.links.set_state(&name(2), LinkState::Up { node: id(9) }));
        assert!(cx.misdirected_addresses().contains(&name(2)));
    }

    #[test]
    fn link_to_a_temporary_peer_is_misdirected_if_an_unexpected_node_answers() {
        const REMOVED: u64 = 3;
        let mut cluster = Cluster::form((0..3).map(|_| KeyValue::default()).collect());
        let remove = Request::ChangeMembers(vec![Step::Remove(id(REMOVED))]);
        assert_matches!(cluster.ask(cluster.leader(), Caller::Operator, remove), Reply::Done { .. });
        cluster.pass(Duration::from_secs(10));
        let mut cx = cluster.stop(1).core.cx;
        // The peer, the number of its address, and the node that answers there.
        let cases = [
            ((9, 9, 9), false),
            ((9, 9, 2), true),
            ((8, 9, 9), false),
            ((8, 2, 2), false),
            ((REMOVED, REMOVED, 7), false),
            ((8, REMOVED, REMOVED), true),
        ];
        for (case @ (peer, address, answering), is_misdirected) in cases {
            cx.links.keep_as_temporary_peer(id(peer), name(address), cx.now);
            cx.update_links();
            assert!(cx.links.set_state(&name(address), LinkState::Up { node: id(answering) }));
            assert_eq!(cx.misdirected_addresses().contains(&name(address)), is_misdirected, "{case:?}");
        }
    }
}
