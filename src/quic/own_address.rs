//! Derives the address that a node advertises if it listens on a wildcard.
//!
//! It is the source address of this host's routes to the peers. If these do not decide, a member keeps the address that its
//! cluster knows, and a new node takes the only address of its host, as the first of several containers must. A member whose
//! known address is on a link that is down takes no other. Nothing is sent to find any of these.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use crate::base::id::PeerName;

/// The reason why no address can be derived.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum NoOwnAddress {
    #[error("this host reaches its peers from different addresses ({})", list(.0))]
    SeveralRoutes(BTreeSet<IpAddr>),
    #[error(
        "the interface with the address {0}, which the cluster knows, is down (start again when it is up)"
    )]
    Down(IpAddr),
    #[error("this host has no route to its peers")]
    NoRoute,
    #[error("no name of a peer resolves, and this host lacks the address that its cluster knows")]
    KnownAddressMissing,
    #[error("no peer shows which address of this host to use ({})", list(.0))]
    SeveralInterfaces(BTreeSet<IpAddr>),
    #[error("this host has no address that other hosts can use")]
    NoInterface,
}

fn list(addresses: &BTreeSet<IpAddr>) -> String {
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(", ")
}

/// Returns the address at which the peers reach a socket on the wildcard `bind`. This blocks for DNS lookups.
///
/// `members` are the addresses in the node's cluster, if it has one.
pub(crate) fn derive<'a>(
    bind: SocketAddr,
    peers: impl IntoIterator<Item = &'a PeerName>,
    members: &[SocketAddr],
) -> Result<SocketAddr, NoOwnAddress> {
    let listens_at = |ip: &IpAddr| bind.is_ipv6() || ip.is_ipv4();
    let sources_to = |peer: &PeerName| {
        // Many systems map their own name to a loopback address.
        let found =
            Vec::from_iter(resolve(peer).filter(|address| peer.is_local() || !address.ip().is_loopback()));
        if found.is_empty() {
            return None;
        }
        Some(found.into_iter().filter_map(source_to).filter(listens_at).collect())
    };
    let all_interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let interfaces_with_state = |is_up| {
        let interfaces = all_interfaces.iter().filter(move |interface| interface.is_oper_up() == is_up);
        interfaces.map(if_addrs::Interface::ip).filter(listens_at).collect()
    };
    let host = Host {
        routes: peers.into_iter().map(sources_to).collect(),
        interfaces: interfaces_with_state(true),
        down: interfaces_with_state(false),
        members: members.iter().filter(|member| member.port() == bind.port()).map(SocketAddr::ip).collect(),
    };
    host.choose().map(|ip| SocketAddr::new(ip, bind.port()))
}

/// Returns whether every address of a name leads to the socket on the wildcard `bind`. This blocks for a DNS lookup.
#[cfg(feature = "config-base")]
pub(crate) fn is_own(name: &PeerName, bind: SocketAddr) -> bool {
    let is_here =
        |address: &SocketAddr| address.ip().is_loopback() || source_to(*address) == Some(address.ip());
    let found = Vec::from_iter(resolve(name));
    !found.is_empty() && found.iter().all(|address| address.port() == bind.port() && is_here(address))
}

fn resolve(name: &PeerName) -> impl Iterator<Item = SocketAddr> {
    name.as_str().to_socket_addrs().into_iter().flatten()
}

/// Asks the routing table. Connecting a UDP socket sends nothing.
fn source_to(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// What a host knows about its addresses.
struct Host {
    /// For each peer, the source addresses of the routes to it, or `None` if its name does not resolve.
    routes: Vec<Option<BTreeSet<IpAddr>>>,
    /// The addresses of the interfaces that are up, and of the others.
    interfaces: BTreeSet<IpAddr>,
    down: BTreeSet<IpAddr>,
    members: BTreeSet<IpAddr>,
}

impl Host {
    /// Prefers IPv4 if both versions would do.
    fn choose(&self) -> Result<IpAddr, NoOwnAddress> {
        let is_local = |sources: &Option<BTreeSet<IpAddr>>| sources.iter().flatten().any(IpAddr::is_loopback);
        let is_on_one_host = !self.routes.is_empty() && self.routes.iter().all(is_local);
        let is_usable = |ip: &&IpAddr| match ip {
            _ if ip.is_loopback() => is_on_one_host,
            IpAddr::V4(ip) => !ip.is_unspecified(),
            IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_unicast_link_local(),
        };
        let usable =
            |sources: &BTreeSet<IpAddr>| BTreeSet::from_iter(sources.iter().filter(is_usable).copied());
        let own = usable(&self.interfaces);
        let known = sole_address(&own.intersection(&self.members).copied().collect());
        if known.is_none()
            && let Some(down) = self.down.intersection(&self.members).next()
        {
            return Err(NoOwnAddress::Down(*down));
        }
        let routes =
            Vec::from_iter(self.routes.iter().flatten().map(usable).filter(|sources| !sources.is_empty()));
        let common = routes.iter().cloned().reduce(|common, sources| &common & &sources);
        // The routes to all peers come first, so that a restart corrects an address that was derived while the network came up.
        let has_all_routes = routes.len() == self.routes.len();
        if let Some(common) = &common
            && known.is_none_or(|known| has_all_routes && !common.contains(&known))
            && let Some(routed) = sole_address(common)
        {
            return Ok(routed);
        }
        if let Some(known) = known {
            return Ok(known);
        }
        if common.is_some() {
            return Err(NoOwnAddress::SeveralRoutes(routes.into_iter().flatten().collect()));
        }
        if self.routes.iter().flatten().any(BTreeSet::is_empty) {
            Err(NoOwnAddress::NoRoute)
        } else if self.members.len() > 1 {
            Err(NoOwnAddress::KnownAddressMissing)
        } else if own.is_empty() {
            Err(NoOwnAddress::NoInterface)
        } else {
            // The names of the peers may fail to resolve because the link to them is down.
            let candidates = if self.routes.is_empty() { own.clone() } else { &own | &usable(&self.down) };
            match sole_address(&candidates) {
                Some(ip) if own.contains(&ip) => Ok(ip),
                Some(_) | None => Err(NoOwnAddress::SeveralInterfaces(candidates)),
            }
        }
    }
}

/// Returns the only address of the lowest IP version among these.
fn sole_address(addresses: &BTreeSet<IpAddr>) -> Option<IpAddr> {
    let first = addresses.first()?;
    let same_version = addresses.iter().filter(|ip| ip.is_ipv4() == first.is_ipv4());
    (same_version.count() == 1).then_some(*first)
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
        let host = Host { routes, interfaces: set(up), down: set(down), members: set(members) };
        host.choose().ok().map(|ip| ip.to_string())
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
        let members = "10.0.0.4 10.0.0.5";
        for routes in [["?", "?"], ["10.0.0.5", "172.17.0.1"], ["?", "172.17.0.1"], ["", "172.17.0.1"]] {
            assert_eq!(choose(&routes, "10.0.0.5 172.17.0.1", members).as_deref(), Some("10.0.0.5"));
        }
        for routes in [["?", "?"], ["172.17.0.1", "172.17.0.1"]] {
            assert_eq!(choose(&routes, "172.17.0.1 / 10.0.0.5", members), None, "its link is down");
        }
        let corrected = choose(&["10.0.0.5"], "10.0.0.5 172.17.0.1", "10.0.0.4 172.17.0.1");
        assert_eq!(corrected.as_deref(), Some("10.0.0.5"));
        assert_eq!(choose(&["?", "?"], "172.17.0.1", members), None);
        assert_eq!(choose(&["10.0.0.9"], "10.0.0.9", members).as_deref(), Some("10.0.0.9"));
        assert_eq!(choose(&[], "10.0.0.9", "10.0.0.5").as_deref(), Some("10.0.0.9"));
    }
}
