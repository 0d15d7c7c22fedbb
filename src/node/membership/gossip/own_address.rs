//! Finds the address at which this node gossips, if its configuration leaves that open.
//!
//! Nodes connect to each other by name, and resolve the name each time. SWIM members use addresses, so a node must
//! know which of its addresses others can reach. Its own resolver is not reliable: Debian and Ubuntu map a machine's
//! own name to 127.0.1.1, and a name may have addresses of a family on which the node does not listen. So a node
//! whose configured address is a wildcard (`0.0.0.0` or `[::]`, with the right port) finds its address while it runs:
//!
//! 1. It resolves its own name, and takes an address at which others can reach it.
//! 2. If there is none, it asks the transport to resolve the wildcard itself. The transport answers with the address
//!    from which this node reaches its peers, as soon as it knows one.
//!
//! The node does not gossip before that. It repeats the search as long as it runs, since the addresses of a name can
//! change: every second until it has an address, and then every ten seconds.
//!
//! A node from a YAML file needs no search if it listens on a loopback address, or if `advertise_address` is an IP
//! address of a family that it listens on.

use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::PeerName;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::{Gossip, Output};
use crate::swim;

/// Interval between searches while the address is unknown.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks whether the address has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Address at which others reach this node's gossip.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct OwnAddress {
    current_address: Option<SocketAddr>,
    next_lookup_at: Option<Instant>,
}

impl OwnAddress {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next_lookup_at
    }

    /// Stops the search. A node that leaves needs no address.
    pub(super) fn stop_search(&mut self) {
        self.next_lookup_at = None;
    }

    /// Returns the address to advertise. Starts the search for it if it is unknown.
    pub(super) fn address_or_start_search(&mut self, cx: &mut Context) -> Option<SocketAddr> {
        let configured_address = cx.config.gossip.as_ref()?.address;
        if !configured_address.ip().is_unspecified() {
            return Some(configured_address);
        }
        if self.current_address.is_none() && self.next_lookup_at.is_none() {
            self.next_lookup_at = Some(cx.now);
            self.resolve_if_due(cx);
        }
        self.current_address
    }

    pub(super) fn resolve_if_due(&mut self, cx: &mut Context) {
        if self.next_lookup_at.is_none_or(|at| cx.now < at) {
            return;
        }
        let Some(gossip) = &cx.config.gossip else { return };
        let interval = if self.current_address.is_some() { CHECK_INTERVAL } else { SEARCH_INTERVAL };
        self.next_lookup_at = Some(cx.now + interval);
        let resolve_request = |name| Output::Gossip(swim::Output::Resolve(name));
        if self.current_address.is_none() {
            // The transport has to know a peer to find the address from which this node reaches it.
            cx.outputs.extend(gossip.seeds.iter().cloned().map(resolve_request));
        }
        cx.outputs.extend(gossip.own_gossip_name(&cx.config.address).map(resolve_request));
    }

    /// Handles the addresses of a resolved name, which may be this node's own name. Returns the address to advertise.
    pub(super) fn on_resolved(
        &mut self,
        cx: &mut Context,
        name: &PeerName,
        addresses: &[SocketAddr],
    ) -> Option<SocketAddr> {
        let gossip = cx.config.gossip.as_ref()?;
        if !gossip.address.ip().is_unspecified() {
            return None;
        }
        let wildcard = gossip.wildcard_name();
        let current_address = self.current_address;
        let is_wildcard = wildcard.as_ref() == Some(name);
        if !is_wildcard && gossip.own_gossip_name(&cx.config.address).as_ref() != Some(name) {
            return None;
        }
        let is_usable = |address: &&SocketAddr| {
            if is_wildcard { !address.ip().is_unspecified() } else { gossip.is_reachable_at(**address) }
        };
        let usable_addresses = addresses.iter().filter(is_usable).copied();
        // A name with several addresses may list them in any order, so an address that is in use is kept. Otherwise
        // IPv4 is preferred, because members without IPv6 can reach it.
        let best_address =
            usable_addresses.min_by_key(|address| (Some(*address) != current_address, address.is_ipv6()));
        // A lookup that fails temporarily changes nothing.
        let needs_transport_lookup = !is_wildcard && (current_address.is_none() || !addresses.is_empty());
        if best_address.is_none() && needs_transport_lookup {
            cx.outputs.extend(wildcard.map(|name| Output::Gossip(swim::Output::Resolve(name))));
        }
        self.current_address = best_address.or(current_address);
        best_address
    }
}

impl Gossip {
    /// Returns the name of `node_address` with the port of gossip.
    fn own_gossip_name(&self, node_address: &PeerName) -> Option<PeerName> {
        let (host, _) = node_address.as_str().rsplit_once(':')?;
        format!("{host}:{}", self.address.port()).parse().ok()
    }

    /// Returns the configured address as a name.
    fn wildcard_name(&self) -> Option<PeerName> {
        self.address.to_string().parse().ok()
    }

    /// Checks whether others may reach this address of the node: it is no loopback address, and the node listens on
    /// its family.
    fn is_reachable_at(&self, address: SocketAddr) -> bool {
        let ip = address.ip();
        let is_family_supported = self.address.is_ipv6() || ip.is_ipv4();
        is_family_supported && !ip.is_loopback() && !ip.is_unspecified()
    }
}
