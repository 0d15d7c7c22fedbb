//! Links: the addresses to which this node keeps a connection.
//!
//! A node sends messages only over connections that it has dialled itself. So it has to dial every node that may need
//! an answer from it:
//!
//! - the members of the cluster, at the addresses in the directory;
//! - the members again, at the addresses that SWIM reports, if those differ;
//! - temporary peers: other nodes that have sent a message with their address, such as a new
//!   node, or a removed one that does not know about its removal yet;
//! - the former members, if this node is the survivor of a recovery, so that they learn of the recovery when they return;
//! - itself, before it bootstraps a cluster alone (see [`formation`](crate::formation));
//! - the configured peers, until it is a member and has been connected to all other members for 30 s, and again whenever it
//!   loses one of those connections.
//!
//! The configured peers are only *seeds*: a host may have been retired since, and may now run a test system with the ID of a
//! member. If several links lead to one ID, the node therefore selects the link itself, and prefers the address in the directory.
//! A link is *foreign* if a node of another [lineage](super::lineage) has answered there. It is up, but no node counts as
//! *connected* through it.
//!
//! A stale DNS record can make the address of a member or a temporary peer lead to another node, and that connection would last
//! for ever. Such a *misdirected* link is therefore closed and dialled again every 4 s, unless the intended node is connected
//! elsewhere.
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
/// Time for which the seeds stay connected after they are no longer needed.
const SEED_LINGER_TIME: Duration = Duration::from_secs(30);
/// Time after which a link that leads to the wrong node is dialled again.
const REDIAL_INTERVAL: Duration = Duration::from_secs(4);
/// Maximum number of temporary peers, with one address each. Further ones are not dialled.
const TEMPORARY_PEERS_MAX: usize = 32;

/// All links of one node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::node) struct Links {
    seed_dialing: SeedDialing,
    by_address: SortedMap<PeerName, Link>,
    /// Links that are up, but lead to another cluster: a node of another lineage has answered there.
    foreign_addresses: BTreeSet<PeerName>,
    /// IDs to which several links lead.
    ambiguous_nodes: BTreeSet<NodeId>,
    temporary_peers: SortedMap<NodeId, TemporaryPeer>,
    /// The misdirected links, each with the time at which it is dialled again.
    redial_times: SortedMap<PeerName, Instant>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Link {
    /// The node that last answered at this address. It is kept while the link is down.
    node: Option<NodeId>,
    state: LinkState,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct TemporaryPeer {
    address: PeerName,
    expires_at: Instant,
}

/// Whether the configured peers are dialled.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
enum SeedDialing {
    Needed,
    /// The seeds are no longer needed, but stay connected until this time, so that a starting node notices a second cluster there.
    Until(Instant),
    Unused,
}

impl Links {
    /// Creates the links to the configured addresses, which the driver dials by itself.
    pub(in crate::node) fn new(seeds: &BTreeSet<PeerName>) -> Links {
        Links {
            seed_dialing: SeedDialing::Needed,
            by_address: seeds.iter().map(|address| (address.clone(), unconnected_link())).collect(),
            foreign_addresses: BTreeSet::new(),
            ambiguous_nodes: BTreeSet::new(),
            temporary_peers: SortedMap::new(),
            redial_times: SortedMap::new(),
        }
    }

    /// Returns an address at which `node` has answered, even if that link is down now.
    pub(in crate::node) fn last_known_address_of(&self, node: NodeId) -> Option<&PeerName> {
        let addresses =
            self.by_address.iter().filter(|(_, link)| link.node == Some(node)).map(|(address, _)| address);
        // `false` sorts first, so this prefers a link within this cluster, and then one that is up.
        addresses.min_by_key(|address| {
            let is_down = self.node_at(address).is_none();
            (self.leads_to_other_cluster(address), is_down)
        })
    }

    /// Returns the first address at which `node` is connected.
    pub(in crate::node) fn connected_address_of(&self, node: NodeId) -> Option<&PeerName> {
        self.connected_addresses_of(node).next()
    }

    /// Returns all addresses at which `node` is connected, which excludes links to other clusters.
    pub(in crate::node) fn connected_addresses_of(&self, node: NodeId) -> impl Iterator<Item = &PeerName> {
        self.up_addresses_of(node).filter(|address| !self.leads_to_other_cluster(address))
    }

    pub(in crate::node) fn is_connected_at(&self, address: &PeerName, node: NodeId) -> bool {
        self.node_at(address) == Some(node) && !self.leads_to_other_cluster(address)
    }

    /// Returns the addresses of all links that are up and lead to this ID, including links to other clusters.
    pub(in crate::node) fn up_addresses_of(&self, node: NodeId) -> impl Iterator<Item = &PeerName> {
        self.by_address
            .iter()
            .filter(move |(_, link)| link.state == LinkState::Up { node })
            .map(|(address, _)| address)
    }

    /// Returns whether several links lead to this ID.
    pub(in crate::node) fn is_ambiguous(&self, node: NodeId) -> bool {
        self.ambiguous_nodes.contains(&node)
    }

    pub(in crate::node) fn leads_to_other_cluster(&self, address: &PeerName) -> bool {
        self.foreign_addresses.contains(address)
    }

    /// Records whether the node at a link has answered with another lineage. Returns whether that is a change.
    pub(in crate::node) fn set_leads_to_other_cluster(
        &mut self,
        address: &PeerName,
        leads_to_other_cluster: bool,
    ) -> bool {
        if leads_to_other_cluster {
            self.foreign_addresses.insert(address.clone())
        } else {
            self.foreign_addresses.remove(address)
        }
    }

    /// Returns whether `node` has answered at some link, but is not connected now.
    pub(in crate::node) fn has_lost_connection_to(&self, node: NodeId) -> bool {
        self.last_known_address_of(node).is_some() && !self.is_connected(node)
    }

    /// Postpones the expiry of a temporary peer that is still needed.
    pub(in crate::node) fn extend_temporary_peer(&mut self, node: NodeId, now: Instant) {
        if let Some(peer) = self.temporary_peers.get_mut(&node) {
            peer.expires_at = now + TEMPORARY_PEER_TIMEOUT;
        }
    }

    /// Returns the addresses of all links that are up.
    pub(in crate::node) fn up_addresses(&self) -> impl Iterator<Item = &PeerName> {
        self.by_address
            .iter()
            .filter(|(_, link)| matches!(link.state, LinkState::Up { .. }))
            .map(|(address, _)| address)
    }

    /// Returns the nodes that are connected, which excludes those of other clusters.
    pub(in crate::node) fn connected_nodes(&self) -> BTreeSet<NodeId> {
        self.up_addresses()
            .filter(|address| !self.leads_to_other_cluster(address))
            .filter_map(|address| self.node_at(address))
            .collect()
    }

    /// Returns the state of each link. One that leads to another cluster counts as down.
    pub(in crate::node) fn status(&self) -> Vec<PeerStatus> {
        let status_of_link = |(address, link): (&PeerName, &Link)| PeerStatus {
            name: address.clone(),
            node: link.node,
            state: if self.leads_to_other_cluster(address) {
                LinkState::Down { reason: self.describe_state(address) }
            } else {
                link.state.clone()
            },
        };
        self.by_address.iter().map(status_of_link).collect()
    }

    /// Returns the node at the other end of a link that is up, even if it belongs to another cluster.
    pub(in crate::node) fn node_at(&self, address: &PeerName) -> Option<NodeId> {
        let LinkState::Up { node } = &self.by_address.get(address)?.state else { return None };
        Some(*node)
    }

    /// Describes the state of a link that does not lead to the expected node.
    pub(in crate::node) fn describe_state(&self, address: &PeerName) -> String {
        match self.by_address.get(address).map(|link| &link.state) {
            Some(_) if self.leads_to_other_cluster(address) => {
                "a node of another cluster answers there".to_owned()
            }
            Some(LinkState::Up { node }) => format!("node {node} answers there"),
            Some(LinkState::Down { reason }) => reason.clone(),
            None => "it is not dialled".to_owned(),
        }
    }

    pub(in crate::node) fn temporary_peer_ids(&self) -> impl Iterator<Item = NodeId> {
        self.temporary_peers.keys().copied()
    }

    pub(in crate::node) fn temporary_address(&self, node: NodeId) -> Option<&PeerName> {
        self.temporary_peers.get(&node).map(|peer| &peer.address)
    }

    pub(in crate::node) fn temporary_addresses(&self) -> impl Iterator<Item = &PeerName> {
        self.temporary_peers.values().map(|peer| &peer.address)
    }

    pub(in crate::node) fn dials_seeds(&self) -> bool {
        self.seed_dialing != SeedDialing::Unused
    }

    /// Records whether the seeds are needed. Seeds that are no longer needed linger for [`SEED_LINGER_TIME`].
    pub(in crate::node) fn set_seeds_needed(&mut self, is_needed: bool, now: Instant) {
        if is_needed {
            self.seed_dialing = SeedDialing::Needed;
        } else if self.seed_dialing == SeedDialing::Needed {
            self.seed_dialing = SeedDialing::Until(now + SEED_LINGER_TIME);
        }
    }

    /// Returns the time at which the next link expires, or is dialled again.
    pub(in crate::node) fn deadline(&self) -> Option<Instant> {
        let seed_expiry = match &self.seed_dialing {
            SeedDialing::Until(expires_at) => Some(expires_at),
            SeedDialing::Needed | SeedDialing::Unused => None,
        };
        let peer_expiries = self.temporary_peers.values().map(|peer| &peer.expires_at);
        peer_expiries.chain(seed_expiry).chain(self.redial_times.values()).min().copied()
    }

    /// Sets the links that lead to the wrong node. A link that was misdirected before keeps its redial time.
    pub(in crate::node) fn set_misdirected(&mut self, addresses: BTreeSet<PeerName>, now: Instant) {
        self.redial_times.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.redial_times.entry(address).or_insert(now + REDIAL_INTERVAL);
        }
    }

    /// Closes and redials the misdirected links that are due, so that their names are resolved again. Returns whether there were any.
    pub(in crate::node) fn redial_misdirected(
        &mut self,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> bool {
        let due_addresses: Vec<PeerName> = self
            .redial_times
            .extract_if(.., |_, redial_at| *redial_at <= now)
            .map(|(address, _)| address)
            .collect();
        for address in &due_addresses {
            self.by_address.insert(address.clone(), unconnected_link());
            self.foreign_addresses.remove(address);
            outputs.extend([Output::HangUp(address.clone()), Output::Dial(address.clone())]);
        }
        !due_addresses.is_empty()
    }

    /// Updates the state of a link. Returns whether the link exists.
    pub(in crate::node) fn set_state(&mut self, address: &PeerName, state: LinkState) -> bool {
        let Some(link) = self.by_address.get_mut(address) else { return false };
        if let LinkState::Up { node } = &state {
            link.node = Some(*node);
        }
        link.state = state;
        self.foreign_addresses.remove(address);
        self.update_ambiguous_nodes();
        true
    }

    /// Dials the wanted addresses, and closes all other links.
    pub(in crate::node) fn set_wanted_addresses(
        &mut self,
        wanted_addresses: BTreeSet<PeerName>,
        outputs: &mut VecDeque<Output>,
    ) {
        let unwanted_addresses: Vec<PeerName> =
            self.by_address.keys().filter(|address| !wanted_addresses.contains(*address)).cloned().collect();
        for address in unwanted_addresses {
            self.by_address.remove(&address);
            self.foreign_addresses.remove(&address);
            outputs.push_back(Output::HangUp(address));
        }
        for address in wanted_addresses {
            if !self.by_address.contains_key(&address) {
                self.by_address.insert(address.clone(), unconnected_link());
                outputs.push_back(Output::Dial(address));
            }
        }
        self.update_ambiguous_nodes();
    }

    fn update_ambiguous_nodes(&mut self) {
        let mut seen_nodes = BTreeSet::new();
        let mut ambiguous_nodes = BTreeSet::new();
        for node in self.up_addresses().filter_map(|address| self.node_at(address)) {
            let is_first_link = seen_nodes.insert(node);
            if !is_first_link {
                ambiguous_nodes.insert(node);
            }
        }
        self.ambiguous_nodes = ambiguous_nodes;
    }

    /// Adds or renews a temporary peer, and returns whether it did. A new one is refused if it is connected already, or if there
    /// are too many.
    pub(in crate::node) fn add_temporary_peer(
        &mut self,
        node: NodeId,
        address: &PeerName,
        now: Instant,
    ) -> bool {
        let is_temporary_peer = self.temporary_peers.contains_key(&node);
        let is_full = self.temporary_peers.len() >= TEMPORARY_PEERS_MAX;
        if !is_temporary_peer && (self.is_connected(node) || is_full) {
            return false;
        }
        self.temporary_peers.insert(
            node,
            TemporaryPeer { address: address.clone(), expires_at: now + TEMPORARY_PEER_TIMEOUT },
        );
        true
    }

    /// Keeps the link to a removed member for a while, so that the member can be notified of its removal.
    pub(in crate::node) fn keep_as_temporary_peer(&mut self, node: NodeId, address: PeerName, now: Instant) {
        if self.temporary_peers.len() < TEMPORARY_PEERS_MAX {
            self.temporary_peers
                .insert(node, TemporaryPeer { address, expires_at: now + TEMPORARY_PEER_TIMEOUT });
        }
    }

    /// Removes the temporary peers and the seeds that have expired. Returns whether there were any.
    pub(in crate::node) fn remove_expired(&mut self, now: Instant) -> bool {
        let previous_peer_count = self.temporary_peers.len();
        let previous_seed_dialing = self.seed_dialing;
        self.temporary_peers.retain(|_, peer| peer.expires_at > now);
        if matches!(self.seed_dialing, SeedDialing::Until(expires_at) if expires_at <= now) {
            self.seed_dialing = SeedDialing::Unused;
        }
        self.temporary_peers.len() < previous_peer_count || self.seed_dialing != previous_seed_dialing
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.connected_address_of(node).is_some()
    }
}

fn unconnected_link() -> Link {
    Link { node: None, state: LinkState::Down { reason: "not yet connected".to_owned() } }
}
