//! Links: the addresses to which this node keeps a connection.
//!
//! A node sends messages only over connections that it has dialled itself. So it has to dial every node that may need
//! an answer from it:
//!
//! - the configured peers;
//! - the members of the cluster, at the addresses in the directory;
//! - members that SWIM reports at another address, there as well;
//! - temporary peers: other nodes that have sent a message with their address, such as a new
//!   node, or a removed one that does not know about its removal yet;
//! - the former members, on the survivor of a recovery, so that they learn of it if they return;
//! - itself, before it founds a cluster alone (see [`formation`](crate::formation)).
//!
//! A node that is already connected through a configured address is not dialled again at its address in the
//! directory.
//!
//! A stale DNS record can lead a member's address to another node, and that connection would last for ever. While the member
//! is reached at most as a temporary peer, the link is therefore closed and dialled again every 4 s. So is the link
//! to an unreached temporary peer.
//!
//! A node resolves a peer's DNS name each time it connects. While a lookup is slow, for example because a DNS server is
//! down, the node uses the addresses that it already knows. A joining node can list a service name that also resolves
//! to itself.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::{LinkState, Output, PeerStatus};

/// Time after which the link to a silent temporary peer is closed.
const TEMPORARY_PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a link that leads to the wrong node is dialled again.
const REDIAL_INTERVAL: Duration = Duration::from_secs(4);
/// Maximum number of temporary peers, with one address each. Further ones are not dialled.
const TEMPORARY_PEERS_MAX: usize = 32;

/// All links of one node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::node) struct Links {
    /// Configured addresses.
    listed: BTreeSet<PeerName>,
    /// Last state of each link, and the ID of the node that last answered there.
    all: SortedMap<PeerName, (Option<NodeId>, LinkState)>,
    /// Temporary peers, each with its address and the time at which it expires.
    temporary_peers: SortedMap<NodeId, (PeerName, Instant)>,
    /// Links that lead to the wrong node, each with the time at which it is dialled again.
    misdirected: SortedMap<PeerName, Instant>,
}

impl Links {
    /// Creates the links to the configured addresses, which the driver dials by itself.
    pub(in crate::node) fn start(listed: &BTreeSet<PeerName>) -> Links {
        let all = listed.iter().map(|name| (name.clone(), (None, not_yet()))).collect();
        Links {
            listed: listed.clone(),
            all,
            temporary_peers: SortedMap::new(),
            misdirected: SortedMap::new(),
        }
    }

    /// Returns the address at which `node` answered last.
    pub(in crate::node) fn address_of(&self, node: NodeId) -> Option<&PeerName> {
        self.all.iter().find(|(_, (found, _))| *found == Some(node)).map(|(name, _)| name)
    }

    /// Returns the address at which `node` is connected.
    pub(in crate::node) fn reached_at(&self, node: NodeId) -> Option<&PeerName> {
        self.reaching(node).next()
    }

    /// Returns all addresses at which a node with this ID is connected.
    pub(in crate::node) fn reaching(&self, node: NodeId) -> impl Iterator<Item = &PeerName> {
        self.all.keys().filter(move |name| self.leads_to(name, node))
    }

    /// Checks that `node` was connected, and is not any more.
    pub(in crate::node) fn has_lost(&self, node: NodeId) -> bool {
        self.address_of(node).is_some() && !self.is_reached(node)
    }

    /// Extends the time of a temporary peer that is still needed.
    pub(in crate::node) fn extend_temporary_peer(&mut self, node: NodeId, now: Instant) {
        if let Some((_, until)) = self.temporary_peers.get_mut(&node) {
            *until = now + TEMPORARY_PEER_TIMEOUT;
        }
    }

    /// Returns the addresses of all links that are up.
    pub(in crate::node) fn connected(&self) -> impl Iterator<Item = &PeerName> {
        let is_up = |state: &LinkState| matches!(state, LinkState::Up { .. });
        self.all.iter().filter(move |(_, (_, state))| is_up(state)).map(|(name, _)| name)
    }

    /// Returns the nodes that are connected.
    pub(in crate::node) fn reached(&self) -> BTreeSet<NodeId> {
        let node = |(_, state): &(Option<NodeId>, LinkState)| match state {
            LinkState::Up { node } => Some(*node),
            LinkState::Down { .. } => None,
        };
        self.all.values().filter_map(node).collect()
    }

    pub(in crate::node) fn status(&self) -> Vec<PeerStatus> {
        let status = |(name, (node, state)): (&PeerName, &(Option<NodeId>, LinkState))| PeerStatus {
            name: name.clone(),
            node: *node,
            state: state.clone(),
        };
        self.all.iter().map(status).collect()
    }

    /// Returns the node that is connected at an address.
    pub(in crate::node) fn node_at(&self, name: &PeerName) -> Option<NodeId> {
        let (_, LinkState::Up { node }) = self.all.get(name)? else { return None };
        Some(*node)
    }

    /// Describes the state of a link that does not lead to the expected node.
    pub(in crate::node) fn describe(&self, name: &PeerName) -> String {
        match self.all.get(name) {
            Some((_, LinkState::Up { node })) => format!("node {node} answers there"),
            Some((_, LinkState::Down { reason })) => reason.clone(),
            None => "it is not dialled".to_owned(),
        }
    }

    pub(in crate::node) fn temporary(&self) -> impl Iterator<Item = NodeId> {
        self.temporary_peers.keys().copied()
    }

    pub(in crate::node) fn temporary_address(&self, node: NodeId) -> Option<&PeerName> {
        self.temporary_peers.get(&node).map(|(address, _)| address)
    }

    /// Returns the time at which the next temporary peer expires, or the next link is dialled again.
    pub(in crate::node) fn deadline(&self) -> Option<Instant> {
        self.temporary_peers.values().map(|(_, until)| until).chain(self.misdirected.values()).min().copied()
    }

    /// Sets the links that lead to the wrong node.
    pub(in crate::node) fn note_misdirected(&mut self, names: BTreeSet<PeerName>, now: Instant) {
        self.misdirected.retain(|name, _| names.contains(name));
        for name in names {
            self.misdirected.entry(name).or_insert(now + REDIAL_INTERVAL);
        }
    }

    /// Dials the misdirected links that are due again, which resolves their names again. Returns whether there were any.
    pub(in crate::node) fn redial(&mut self, now: Instant, outputs: &mut VecDeque<Output>) -> bool {
        let due: Vec<PeerName> =
            self.misdirected.extract_if(.., |_, at| *at <= now).map(|(name, _)| name).collect();
        for name in &due {
            self.all.insert(name.clone(), (None, not_yet()));
            outputs.extend([Output::HangUp(name.clone()), Output::Dial(name.clone())]);
        }
        !due.is_empty()
    }

    /// Updates the state of a link. Returns whether the link exists.
    pub(in crate::node) fn note(&mut self, name: &PeerName, state: LinkState) -> bool {
        let Some((node, last)) = self.all.get_mut(name) else { return false };
        if let LinkState::Up { node: identified } = &state {
            *node = Some(*identified);
        }
        *last = state;
        true
    }

    /// Dials the wanted addresses, and closes all other links.
    pub(in crate::node) fn update(&mut self, wanted: BTreeSet<PeerName>, outputs: &mut VecDeque<Output>) {
        let gone: Vec<PeerName> = self.all.keys().filter(|name| !wanted.contains(*name)).cloned().collect();
        for name in gone {
            self.all.remove(&name);
            outputs.push_back(Output::HangUp(name));
        }
        for name in wanted {
            if !self.all.contains_key(&name) {
                self.all.insert(name.clone(), (None, not_yet()));
                outputs.push_back(Output::Dial(name));
            }
        }
    }

    /// Adds `node` as a temporary peer at `address`, unless it is connected already or there are too many. Returns whether it
    /// was added.
    pub(in crate::node) fn add_temporary_peer(
        &mut self,
        node: NodeId,
        address: &PeerName,
        now: Instant,
    ) -> bool {
        let is_known = self.temporary_peers.contains_key(&node);
        let is_reached = self.is_reached(node) && !is_known;
        if is_reached || (!is_known && self.temporary_peers.len() >= TEMPORARY_PEERS_MAX) {
            return false;
        }
        self.temporary_peers.insert(node, (address.clone(), now + TEMPORARY_PEER_TIMEOUT));
        true
    }

    /// Keeps the link to a removed member for a while, so that the member can be notified of its removal.
    pub(in crate::node) fn keep_as_temporary_peer(&mut self, node: NodeId, address: PeerName, now: Instant) {
        if self.temporary_peers.len() < TEMPORARY_PEERS_MAX {
            self.temporary_peers.insert(node, (address, now + TEMPORARY_PEER_TIMEOUT));
        }
    }

    /// Removes `node` from the temporary peers if it is one at `address`. Returns whether it was.
    pub(in crate::node) fn drop_temporary_peer(&mut self, node: NodeId, address: &PeerName) -> bool {
        let is_there = self.temporary_address(node) == Some(address);
        if is_there {
            self.temporary_peers.remove(&node);
        }
        is_there
    }

    /// Returns whether a temporary peer has expired.
    pub(in crate::node) fn expire_temporary_peers(&mut self, now: Instant) -> bool {
        let before = self.temporary_peers.len();
        self.temporary_peers.retain(|_, (_, until)| *until > now);
        self.temporary_peers.len() < before
    }

    /// Returns the configured addresses, and those of the temporary peers.
    pub(in crate::node) fn kept(&self) -> BTreeSet<PeerName> {
        self.listed.iter().chain(self.temporary_peers.values().map(|(address, _)| address)).cloned().collect()
    }

    /// Checks that `node` is connected through a configured address that will stay open.
    pub(in crate::node) fn is_listed(&self, node: NodeId) -> bool {
        self.listed.iter().any(|name| self.leads_to(name, node) && !self.misdirected.contains_key(name))
    }

    /// Checks that `node` is connected.
    fn is_reached(&self, node: NodeId) -> bool {
        self.reached_at(node).is_some()
    }

    fn leads_to(&self, name: &PeerName, node: NodeId) -> bool {
        matches!(self.all.get(name), Some((_, LinkState::Up { node: found })) if *found == node)
    }
}

fn not_yet() -> LinkState {
    LinkState::Down { reason: "not yet connected".to_owned() }
}
