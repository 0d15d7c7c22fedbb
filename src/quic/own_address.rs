//! Derives the address that a node advertises if it listens on a wildcard.
//!
//! Normally, it is the source address of this host's routes to the peers. If the routes do not agree on one address:
//!
//! - A member keeps its *known address*, under which its cluster lists it.
//! - A new node takes the only address of its host. The first of several containers to start depends on this rule, because
//!   the names of its peers do not resolve yet.
//!
//! The derivation fails if the known address is on an interface that is down. It sends no packet to the peers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use crate::base::id::PeerName;
use crate::quic::connection::socket::EPHEMERAL_PORT;

/// The reason why no address can be derived.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum NoOwnAddress {
    #[error("this host reaches its peers from different addresses ({})", join_addresses(.0))]
    SeveralRoutes(BTreeSet<IpAddr>),
    #[error(
        "the interface with the address {0}, which the cluster knows, is down (start again when it is up)"
    )]
    InterfaceDown(IpAddr),
    #[error("this host has no route to its peers")]
    NoRoute,
    #[error("no name of a peer resolves, and this host lacks the address that its cluster knows")]
    KnownAddressMissing,
    #[error("no peer shows which address of this host to use ({})", join_addresses(.0))]
    SeveralInterfaces(BTreeSet<IpAddr>),
    #[error("this host has no address that other hosts can use")]
    NoInterface,
}

fn join_addresses(addresses: &BTreeSet<IpAddr>) -> String {
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(", ")
}

/// Returns the address at which the peers reach a socket on the wildcard `bind_address`. This blocks for DNS lookups.
///
/// `member_addresses` are those of all members of the node's cluster, including its own. A new node has none.
pub(crate) fn derive<'a>(
    bind_address: SocketAddr,
    peers: impl IntoIterator<Item = &'a PeerName>,
    member_addresses: &[PeerName],
) -> Result<SocketAddr, NoOwnAddress> {
    // An IPv6 wildcard accepts both address families.
    let accepts_family_of = |ip: &IpAddr| bind_address.is_ipv6() || ip.is_ipv4();
    let all_interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let mut up_ips = BTreeSet::new();
    let mut down_ips = BTreeSet::new();
    for interface in all_interfaces.iter().filter(|interface| accepts_family_of(&interface.ip())) {
        if interface.is_oper_up() {
            up_ips.insert(interface.ip());
        } else {
            down_ips.insert(interface.ip());
        }
    }
    let mut sources_by_peer = Vec::new();
    for peer in peers {
        let mut addresses = resolve(peer);
        if !peer.is_local() {
            // Many hosts map their own name to a loopback address. Only a peer such as `localhost` keeps that address.
            addresses.retain(|address| !address.ip().is_loopback());
        }
        let is_resolved = !addresses.is_empty();
        let sources = addresses.into_iter().filter_map(route_source_ip).filter(accepts_family_of).collect();
        sources_by_peer.push(is_resolved.then_some(sources));
    }
    let host = HostAddresses {
        sources_by_peer,
        up_ips,
        down_ips,
        port: bind_address.port(),
        member_addresses: member_addresses.iter().cloned().collect(),
    };
    host.choose_advertised_ip().map(|ip| SocketAddr::new(ip, bind_address.port()))
}

/// Returns whether every address of a name leads to the socket on the wildcard `bind_address`. This blocks for a DNS lookup.
#[cfg(feature = "config-base")]
pub(crate) fn leads_to_own_socket(name: &PeerName, bind_address: SocketAddr) -> bool {
    // The route to an address of this host has that same address as its source.
    let is_on_this_host =
        |address: &SocketAddr| address.ip().is_loopback() || route_source_ip(*address) == Some(address.ip());
    let addresses = resolve(name);
    !addresses.is_empty()
        && addresses.iter().all(|address| address.port() == bind_address.port() && is_on_this_host(address))
}

/// Returns the addresses of a name, or none if it does not resolve.
fn resolve(name: &PeerName) -> Vec<SocketAddr> {
    name.as_str().to_socket_addrs().map(Iterator::collect).unwrap_or_default()
}

/// Returns the source address of the route to a peer. Connecting a UDP socket sends nothing.
fn route_source_ip(peer: SocketAddr) -> Option<IpAddr> {
    let wildcard: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((wildcard, EPHEMERAL_PORT)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// What a host knows about its addresses.
struct HostAddresses {
    /// For each peer, the source addresses of the routes to it, or `None` if its name does not resolve.
    /// The set is empty if the name resolves, but this host has no route.
    sources_by_peer: Vec<Option<BTreeSet<IpAddr>>>,
    /// The addresses of the interfaces that are up.
    up_ips: BTreeSet<IpAddr>,
    /// The addresses of the interfaces that are down.
    down_ips: BTreeSet<IpAddr>,
    /// The port on which this node listens.
    port: u16,
    /// The addresses of the cluster's members, including this node.
    member_addresses: BTreeSet<PeerName>,
}

impl HostAddresses {
    /// Chooses the address to advertise. Prefers IPv4 if both address families have a candidate.
    fn choose_advertised_ip(&self) -> Result<IpAddr, NoOwnAddress> {
        let usable_up_ips = self.usable_among(&self.up_ips);
        // The known address is the one that both this host and the list of members have.
        let member_ips = self.member_ips_on_own_port();
        let own_member_ips = usable_up_ips.intersection(&member_ips).copied().collect();
        let known_ip = sole_ip_preferring_v4(&own_member_ips);
        if known_ip.is_none()
            && let Some(down_ip) = self.down_ips.intersection(&member_ips).next()
        {
            return Err(NoOwnAddress::InterfaceDown(*down_ip));
        }
        let usable_sources_by_peer: Vec<_> = self
            .sources_of_resolved_peers()
            .map(|sources| self.usable_among(sources))
            .filter(|sources| !sources.is_empty())
            .collect();
        let Some(common_sources) = intersection_of(&usable_sources_by_peer) else {
            // No peer has a route from a usable address.
            return match known_ip {
                Some(known_ip) => Ok(known_ip),
                None => self.choose_without_routes(&usable_up_ips),
            };
        };
        let routed_ip = sole_ip_preferring_v4(&common_sources);
        let Some(known_ip) = known_ip else {
            return routed_ip.ok_or_else(|| {
                NoOwnAddress::SeveralRoutes(usable_sources_by_peer.into_iter().flatten().collect())
            });
        };
        // If every peer has a route, the routes override the known address. So a restart corrects an address that was derived
        // while the network came up.
        let has_route_to_every_peer = usable_sources_by_peer.len() == self.sources_by_peer.len();
        if has_route_to_every_peer
            && !common_sources.contains(&known_ip)
            && let Some(routed_ip) = routed_ip
        {
            return Ok(routed_ip);
        }
        Ok(known_ip)
    }

    /// Chooses among the usable addresses of this host, when neither a route nor the cluster points to one.
    fn choose_without_routes(&self, usable_up_ips: &BTreeSet<IpAddr>) -> Result<IpAddr, NoOwnAddress> {
        let has_unroutable_peer = self.sources_of_resolved_peers().any(BTreeSet::is_empty);
        if has_unroutable_peer {
            return Err(NoOwnAddress::NoRoute);
        }
        // No route confirms a new address, so a node that knows other members must not take one.
        let has_other_members = self.member_addresses.len() > 1;
        if has_other_members {
            return Err(NoOwnAddress::KnownAddressMissing);
        }
        if usable_up_ips.is_empty() {
            return Err(NoOwnAddress::NoInterface);
        }
        let mut candidates = usable_up_ips.clone();
        let has_peers = !self.sources_by_peer.is_empty();
        if has_peers {
            // The names of the peers may fail to resolve because the right interface is down. So an interface that is down
            // also makes the choice ambiguous.
            candidates.extend(self.usable_among(&self.down_ips));
        }
        match sole_ip_preferring_v4(&candidates) {
            Some(ip) if usable_up_ips.contains(&ip) => Ok(ip),
            Some(_) | None => Err(NoOwnAddress::SeveralInterfaces(candidates)),
        }
    }

    /// Returns the IP addresses of the members that have the port of this node, so that each could be this node's own.
    fn member_ips_on_own_port(&self) -> BTreeSet<IpAddr> {
        self.member_addresses
            .iter()
            .filter_map(|address| address.as_str().parse::<SocketAddr>().ok())
            .filter(|address| address.port() == self.port)
            .map(|address| address.ip())
            .collect()
    }

    /// Iterates over the source addresses for each peer whose name resolves.
    fn sources_of_resolved_peers(&self) -> impl Iterator<Item = &BTreeSet<IpAddr>> {
        self.sources_by_peer.iter().flatten()
    }

    /// Returns those of `ips` that the peers could dial.
    fn usable_among(&self, ips: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let is_usable = |ip: &IpAddr| {
            if ip.is_loopback() {
                return self.are_all_peers_local();
            }
            let is_ipv6_link_local = matches!(ip, IpAddr::V6(ipv6) if ipv6.is_unicast_link_local());
            !ip.is_unspecified() && !is_ipv6_link_local
        };
        ips.iter().copied().filter(is_usable).collect()
    }

    /// Checks whether there are peers, and the loopback interface reaches each of them.
    fn are_all_peers_local(&self) -> bool {
        let is_local = |sources: &BTreeSet<IpAddr>| sources.iter().any(IpAddr::is_loopback);
        !self.sources_by_peer.is_empty()
            && self.sources_by_peer.iter().all(|sources| sources.as_ref().is_some_and(is_local))
    }
}

/// Returns the addresses that are in all of the sets, or `None` if there is no set.
fn intersection_of(sets: &[BTreeSet<IpAddr>]) -> Option<BTreeSet<IpAddr>> {
    sets.iter().cloned().reduce(|common, set| common.intersection(&set).copied().collect())
}

/// Returns the only IPv4 address, or the only IPv6 address if there is no IPv4 one. Returns `None` if there are several.
fn sole_ip_preferring_v4(addresses: &BTreeSet<IpAddr>) -> Option<IpAddr> {
    // IPv4 sorts before IPv6.
    let first = addresses.first()?;
    let same_family_count = addresses.iter().filter(|ip| ip.is_ipv4() == first.is_ipv4()).count();
    (same_family_count == 1).then_some(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(addresses: &str) -> BTreeSet<IpAddr> {
        addresses.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    /// A route of `?` stands for a name that does not resolve. The interfaces after a `/` are down.
    fn choose(routes: &[&str], interfaces: &str, members: &str) -> Option<String> {
        let routes = routes.iter().map(|sources| (*sources != "?").then(|| set(sources))).collect();
        let (up, down) = interfaces.split_once('/').unwrap_or((interfaces, ""));
        let host = HostAddresses {
            sources_by_peer: routes,
            up_ips: set(up),
            down_ips: set(down),
            port: 7000,
            member_addresses: members.split_whitespace().map(|address| address.parse().unwrap()).collect(),
        };
        host.choose_advertised_ip().ok().map(|ip| ip.to_string())
    }

    #[test]
    fn address_is_unambiguous_and_usable_by_every_peer() {
        let one = "127.0.0.1 10.0.0.5 fe80::1";
        let two = "127.0.0.1 10.0.0.5 172.17.0.1";
        for (routes, interfaces, chosen) in [
            (&["10.0.0.5", "10.0.0.5"][..], two, Some("10.0.0.5")),
            (&["10.0.0.5", "?"], two, Some("10.0.0.5")),
            (&["10.0.0.5", "172.17.0.1"], two, None),
            (&["10.0.0.5 172.17.0.1"], two, None),
            (&["10.0.0.5 2001:db8::5", "10.0.0.5 2001:db8::5"], two, Some("10.0.0.5")),
            (&["10.0.0.5 2001:db8::5", "2001:db8::5"], two, Some("2001:db8::5")),
            (&["127.0.0.1", "127.0.0.1 ::1"], two, Some("127.0.0.1")),
            (&["127.0.0.1", "10.0.0.5"], two, Some("10.0.0.5")),
            (&["127.0.0.1", "?"], one, Some("10.0.0.5")),
            (&["?", "?"], two, None),
            (&["?", "?"], "172.17.0.1 / 10.0.0.5", None),
            (&["10.0.0.5", "?"], "10.0.0.5 / 172.17.0.1", Some("10.0.0.5")),
            (&[], "10.0.0.5 / 172.17.0.1", Some("10.0.0.5")),
            (&["", ""], one, None),
            (&[], one, Some("10.0.0.5")),
            (&[], "127.0.0.1", None),
        ] {
            assert_eq!(choose(routes, interfaces, "").as_deref(), chosen, "{routes:?} on {interfaces}");
        }
    }

    #[test]
    fn member_keeps_its_address_unless_the_routes_agree_on_another() {
        let members = "10.0.0.4:7000 10.0.0.5:7000";
        for routes in [["?", "?"], ["10.0.0.5", "172.17.0.1"], ["?", "172.17.0.1"], ["", "172.17.0.1"]] {
            assert_eq!(choose(&routes, "10.0.0.5 172.17.0.1", members).as_deref(), Some("10.0.0.5"));
        }
        for routes in [["?", "?"], ["172.17.0.1", "172.17.0.1"]] {
            assert_eq!(choose(&routes, "172.17.0.1 / 10.0.0.5", members), None, "its link is down");
        }
        let corrected = choose(&["10.0.0.5"], "10.0.0.5 172.17.0.1", "10.0.0.4:7000 172.17.0.1:7000");
        assert_eq!(corrected.as_deref(), Some("10.0.0.5"));
        assert_eq!(choose(&["?", "?"], "172.17.0.1", members), None);
        assert_eq!(choose(&["10.0.0.9"], "10.0.0.9", members).as_deref(), Some("10.0.0.9"));
        assert_eq!(choose(&[], "10.0.0.9", "10.0.0.5:7000").as_deref(), Some("10.0.0.9"));
    }

    #[test]
    fn member_without_routes_takes_no_new_address_wherever_the_others_listen() {
        for members in ["10.0.0.4:7001 10.0.0.5:7000", "db1:7000 10.0.0.5:7000"] {
            assert_eq!(choose(&["?"], "172.17.0.1", members), None, "{members}");
        }
    }
}
