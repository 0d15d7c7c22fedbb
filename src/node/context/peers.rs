//! Looks up the addresses of nodes in the directory, in gossip and in the links.

use std::collections::BTreeSet;

use super::Context;
use crate::base::id::{NodeId, PeerName, Token};
use crate::cluster_state::description::Description;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::lineage::Origin;
use crate::formation::FormationState;
use crate::node::{Peer, PeerStatus, Rejection};

impl Context {
    /// Returns the entry of a node in the directory.
    pub(in crate::node) fn member_record(&self, node: NodeId) -> Option<&Listing> {
        self.cluster_state.directory().find(node)
    }

    /// Returns the entry that this node should have there.
    pub(in crate::node) fn own_member_record(&self) -> Listing {
        let token = match self.formation.standing() {
            FormationState::Joining { token, .. } | FormationState::Joined { token, .. } => *token,
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Formed(_)
            | FormationState::Damaged
            | FormationState::Removed => Token::default(),
        };
        // After a member is listed, operators decide whether it votes, and its configuration has no effect.
        let listed = self.member_record(self.config.id);
        let votes = listed.map_or(self.config.votes, |listed| listed.votes);
        Listing { address: self.config.address.clone(), token, votes }
    }

    /// Returns the rejection that names the leader, unless this node has lost it: then it has probably stopped, and callers
    /// would wait for it in vain.
    pub(in crate::node) fn not_leader(&self) -> Rejection {
        let leader = self.leader().filter(|leader| !self.links.has_lost(*leader));
        let address = leader.and_then(|leader| self.address_of(leader));
        Rejection::NotLeader { leader, address }
    }

    pub(in crate::node) fn address_of(&self, node: NodeId) -> Option<PeerName> {
        if node == self.config.id {
            return Some(self.config.address.clone());
        }
        let listed = self.member_record(node).map(|listing| listing.address.clone());
        listed.or_else(|| self.links.address_of(node).cloned())
    }

    /// Returns the address at which nodes reach a member, as the member itself reports it.
    pub(in crate::node) fn gossiped_address(&self, node: NodeId) -> Option<PeerName> {
        Description::decode(self.swim.as_ref()?.metadata(node)).map(|description| description.address)
    }

    /// Selects the link to a node if several lead to its ID. The driver might select one to a node of another cluster.
    #[inline]
    pub(super) fn route_to(&self, to: Peer) -> Peer {
        match to {
            Peer::Node(node) if self.links.is_ambiguous(node) => {
                self.best_link(node).map_or(to, Peer::Address)
            }
            Peer::Node(_) | Peer::Address(_) => to,
        }
    }

    fn best_link(&self, node: NodeId) -> Option<PeerName> {
        let listed = self.member_record(node).map(|listing| &listing.address);
        // Lower is better: a link to this cluster, then the listed address, then one that is no mere hint.
        let rank = |name: &&PeerName| {
            let is_foreign = self.links.is_foreign(name);
            let is_unlisted = Some(*name) != listed;
            let is_hint = self.config.peers.contains(*name);
            (is_foreign, is_unlisted, is_hint)
        };
        self.links.leading_to(node).min_by_key(rank).cloned()
    }

    /// Returns the state of the links, except those to former members that do not answer.
    pub(in crate::node) fn peer_status(&self) -> Vec<PeerStatus> {
        let mut peers = self.links.status();
        if self.cluster_state.loss().is_some() {
            let needed = self.needed_links();
            peers.retain(|peer| needed.contains(&peer.name) || self.links.node_at(&peer.name).is_some());
        }
        peers
    }

    /// Dials nodes that should be connected, and closes links that are not needed.
    pub(in crate::node) fn update_links(&mut self) {
        self.links.set_misdirected(self.misdirected_links(), self.now);
        self.links.set_hints_needed(!self.reaches_all_members(), self.now);
        let mut addresses = self.needed_links();
        if let Some(loss) = self.cluster_state.loss() {
            let former = loss.addresses_to_dial(self.config.id, self.cluster_state.time());
            addresses.extend(former.filter(|address| **address != self.config.address).cloned());
        }
        self.links.update(addresses, &mut self.outputs);
    }

    /// Returns the addresses that this node dials for other reasons than to find former members.
    pub(in crate::node) fn needed_links(&self) -> BTreeSet<PeerName> {
        let mut addresses: BTreeSet<PeerName> = self.links.temporary_addresses().cloned().collect();
        addresses.extend(self.other_members().flat_map(|node| self.addresses_of_member(node)));
        if self.links.dials_hints() && !self.has_peers_of_original() {
            addresses.extend(self.config.peers.iter().cloned());
        }
        if self.formation.proves_address() {
            addresses.insert(self.config.address.clone());
        } else {
            addresses.remove(&self.config.address);
        }
        addresses
    }

    /// Checks whether this node has begun an independent cluster, so that its configured peers are those of the original one.
    fn has_peers_of_original(&self) -> bool {
        self.cluster_state.descent().is_some_and(|descent| descent.origin == Origin::Restore)
            && self
                .cluster_state
                .loss()
                .is_some_and(|loss| loss.survivor == self.config.id && loss.former.is_empty())
    }

    pub(in crate::node) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let members = self.membership().into_iter().flat_map(|members| members.members());
        members.filter(|node| *node != self.config.id)
    }

    /// Returns the address of a member in the directory, and the one that it gossips.
    fn addresses_of_member(&self, node: NodeId) -> impl Iterator<Item = PeerName> {
        self.member_record(node)
            .map(|listing| listing.address.clone())
            .into_iter()
            .chain(self.gossiped_address(node))
    }

    /// Checks that this node has fellow members, and is connected to each of them at an address of that member.
    fn reaches_all_members(&self) -> bool {
        let is_reached =
            |node| self.addresses_of_member(node).any(|address| self.links.reaches(&address, node));
        self.is_member(self.config.id)
            && self.other_members().next().is_some()
            && self.other_members().all(is_reached)
    }

    /// Returns the addresses of unreached members and temporary peers at which a node answers that is not listed there.
    fn misdirected_links(&self) -> BTreeSet<PeerName> {
        let misdirected = self.other_members().filter_map(|member| {
            let address = &self.member_record(member)?.address;
            if self.links.reaches(address, member) {
                return None;
            }
            let answering = self.links.node_at(address)?;
            let is_replacing =
                self.cluster_state.enrollment().predecessors(answering).any(|former| former == member);
            let is_elsewhere =
                self.member_record(answering).is_none_or(|listing| listing.address != *address);
            let is_unexpected = is_elsewhere || self.was_removed(answering);
            let is_wrong = self.links.is_foreign(address) || (is_unexpected && !is_replacing);
            // A temporary peer may be a node of another cluster with the member's ID.
            let temporary = self.links.temporary_address(member);
            let is_reached = self.links.reaching(member).any(|name| Some(name) != temporary);
            (is_wrong && !is_reached).then(|| address.clone())
        });
        let temporary = self.links.temporary().filter_map(|peer| self.misdirected_temporary_link(peer));
        misdirected.chain(temporary).collect()
    }

    fn misdirected_temporary_link(&self, peer: NodeId) -> Option<PeerName> {
        let address = self.links.temporary_address(peer)?;
        let answering = self.links.node_at(address)?;
        // A configured address may be an alias of the host on which another node has replaced the peer.
        if self.was_removed(peer) && self.config.peers.contains(address) {
            return None;
        }
        let is_expected = self.links.temporary_address(answering) == Some(address)
            || self.member_record(answering).is_some_and(|listing| listing.address == *address);
        let is_wrong = !is_expected || self.was_removed(answering);
        (is_wrong && self.links.leading_to(peer).next().is_none()).then(|| address.clone())
    }

    /// Dials a node that has sent its address, unless it is connected already or there are too many.
    pub(in crate::node) fn add_temporary_peer(&mut self, node: NodeId, address: &PeerName) {
        if self.links.add_temporary_peer(node, address, self.now) {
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
        assert!(cx.misdirected_links().is_empty());
        assert!(cx.links.set_state(&name(2), LinkState::Up { node: id(9) }));
        assert!(cx.misdirected_links().contains(&name(2)));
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
            assert_eq!(cx.misdirected_links().contains(&name(address)), is_misdirected, "{case:?}");
        }
    }
}
