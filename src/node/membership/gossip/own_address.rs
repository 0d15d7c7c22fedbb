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

/// Interval between lookups while the address is unknown.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between lookups once the address is known, to notice when it changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The search for the address at which others reach this node's gossip.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct OwnAddress {
    /// `None` until the search has found an address.
    current_address: Option<SocketAddr>,
    /// `None` unless the search is running.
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

    /// Asks the transport to resolve this node's own name, if the next lookup is due.
    pub(super) fn resolve_if_due(&mut self, cx: &mut Context) {
        let is_due = self.next_lookup_at.is_some_and(|at| at <= cx.now);
        if !is_due {
            return;
        }
        let Some(gossip) = &cx.config.gossip else { return };
        let interval = if self.current_address.is_some() { CHECK_INTERVAL } else { SEARCH_INTERVAL };
        self.next_lookup_at = Some(cx.now + interval);
        if self.current_address.is_none() {
            // The transport has to know a peer to find the address from which this node reaches it.
            cx.outputs.extend(gossip.seeds.iter().cloned().map(resolve_request));
        }
        if let Some(own_name) = gossip.own_gossip_name(&cx.config.address) {
            cx.outputs.push_back(resolve_request(own_name));
        }
    }

    /// Handles the addresses of a resolved name. Returns the address to advertise, if the name is this node's own or the wildcard,
    /// and has a usable address.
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
        let wildcard_name = gossip.wildcard_name();
        let is_wildcard_name = wildcard_name.as_ref() == Some(name);
        let is_own_name = gossip.own_gossip_name(&cx.config.address).as_ref() == Some(name);
        if !is_wildcard_name && !is_own_name {
            return None;
        }
        let is_usable = |address: &SocketAddr| {
            if is_wildcard_name { !address.ip().is_unspecified() } else { gossip.is_reachable_at(*address) }
        };
        if let Some(address) = self.preferred_address(addresses.iter().copied().filter(is_usable)) {
            self.current_address = Some(address);
            return Some(address);
        }
        // The node's own name has no usable address, so the transport is asked next. But an empty answer may be a temporary
        // failure of DNS, which must not replace a known address.
        let keeps_known_address = addresses.is_empty() && self.current_address.is_some();
        if !is_wildcard_name
            && !keeps_known_address
            && let Some(wildcard_name) = wildcard_name
        {
            cx.outputs.push_back(resolve_request(wildcard_name));
        }
        None
    }

    /// Keeps the current address if it is a candidate, because DNS may list addresses in any order. Otherwise prefers IPv4,
    /// because members without IPv6 can reach it.
    fn preferred_address(&self, candidates: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
        candidates.min_by_key(|address| {
            let differs_from_current = Some(*address) != self.current_address;
            // `false` sorts first.
            (differs_from_current, address.is_ipv6())
        })
    }
}

fn resolve_request(name: PeerName) -> Output {
    Output::Gossip(swim::Output::Resolve(name))
}

impl Gossip {
    /// Returns the host of `node_address` with the gossip port.
    fn own_gossip_name(&self, node_address: &PeerName) -> Option<PeerName> {
        let (host, _) = node_address.as_str().rsplit_once(':')?;
        format!("{host}:{}", self.address.port()).parse().ok()
    }

    /// Returns the configured wildcard address as a name, which the transport resolves to its own address.
    fn wildcard_name(&self) -> Option<PeerName> {
        self.address.to_string().parse().ok()
    }

    /// Checks whether others may reach this address of the node: it is no loopback address, and the node listens on
    /// its family.
    fn is_reachable_at(&self, address: SocketAddr) -> bool {
        let ip = address.ip();
        // A socket on the IPv6 wildcard also accepts IPv4.
        let is_family_supported = self.address.is_ipv6() || ip.is_ipv4();
        is_family_supported && !ip.is_loopback() && !ip.is_unspecified()
    }
}
