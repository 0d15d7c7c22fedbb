//! Derives the address that a node advertises if it listens on a wildcard.
//!
//! It is the source address of this host's routes to the peers. If no peer has a name in DNS yet, as for the first of several
//! containers, it is the only address of this host. Nothing is sent to find either.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use crate::base::id::PeerName;

/// Address to which Debian and Ubuntu map a host's own name, even if the host has other addresses.
pub(super) const DEBIAN_SELF: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// The reason why no address can be derived.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum NoOwnAddress {
    #[error("this host reaches its peers from different addresses ({})", list(.0))]
    SeveralRoutes(BTreeSet<IpAddr>),
    #[error("no peer can be resolved and routed to, and this host has several addresses ({})", list(.0))]
    SeveralInterfaces(BTreeSet<IpAddr>),
    #[error("no peer can be resolved and routed to, and this host has no address that other hosts can use")]
    NoInterface,
}

fn list(addresses: &BTreeSet<IpAddr>) -> String {
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(", ")
}

/// Returns the address at which the peers reach a socket on the wildcard `bind`. This blocks for DNS lookups.
pub(crate) fn derive<'a>(
    bind: SocketAddr,
    peers: impl IntoIterator<Item = &'a PeerName>,
) -> Result<SocketAddr, NoOwnAddress> {
    let listens_at = |ip: &IpAddr| bind.is_ipv6() || ip.is_ipv4();
    let sources_to = |peer: &PeerName| {
        let found = peer.as_str().to_socket_addrs().into_iter().flatten();
        let found = found.filter(|address| !peer.has_name() || address.ip() != DEBIAN_SELF);
        found.filter_map(source_to).filter(listens_at).collect()
    };
    let interfaces = || {
        let all = if_addrs::get_if_addrs().unwrap_or_default();
        all.iter()
            .filter(|interface| interface.is_oper_up())
            .map(if_addrs::Interface::ip)
            .filter(listens_at)
            .collect()
    };
    let routes = Vec::from_iter(peers.into_iter().map(sources_to));
    choose(&routes, interfaces).map(|ip| SocketAddr::new(ip, bind.port()))
}

/// Asks the routing table. Connecting a UDP socket sends nothing.
fn source_to(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Chooses among the source addresses for each peer. It prefers IPv4 if both versions would do.
fn choose(
    routes: &[BTreeSet<IpAddr>],
    interfaces: impl FnOnce() -> BTreeSet<IpAddr>,
) -> Result<IpAddr, NoOwnAddress> {
    let is_on_one_host = routes.iter().all(|sources| sources.iter().any(IpAddr::is_loopback));
    let is_usable = |ip: &&IpAddr| match ip {
        _ if ip.is_loopback() => is_on_one_host && !routes.is_empty(),
        IpAddr::V4(ip) => !ip.is_unspecified(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_unicast_link_local(),
    };
    let usable = |sources: &BTreeSet<IpAddr>| BTreeSet::from_iter(sources.iter().filter(is_usable).copied());
    let known = Vec::from_iter(routes.iter().map(usable).filter(|sources| !sources.is_empty()));
    if let Some(common) = known.iter().cloned().reduce(|common, sources| &common & &sources) {
        return only(&common)
            .ok_or_else(|| NoOwnAddress::SeveralRoutes(known.into_iter().flatten().collect()));
    }
    let own = usable(&interfaces());
    only(&own).ok_or(if own.is_empty() {
        NoOwnAddress::NoInterface
    } else {
        NoOwnAddress::SeveralInterfaces(own.clone())
    })
}

/// Returns the only address of the lowest IP version among these.
fn only(addresses: &BTreeSet<IpAddr>) -> Option<IpAddr> {
    let first = addresses.first()?;
    (addresses.iter().filter(|ip| ip.is_ipv4() == first.is_ipv4()).count() == 1).then_some(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(addresses: &str) -> BTreeSet<IpAddr> {
        addresses.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    #[test]
    fn address_is_unambiguous_and_usable_by_every_peer() {
        let (one, two) = ("127.0.0.1 10.0.0.5 fe80::1", "127.0.0.1 10.0.0.5 172.17.0.1");
        for (routes, interfaces, chosen) in [
            (&["10.0.0.5", "10.0.0.5"][..], two, Some("10.0.0.5")),
            (&["10.0.0.5", ""], two, Some("10.0.0.5")),
            (&["10.0.0.5", "172.17.0.1"], two, None),
            (&["10.0.0.5 172.17.0.1"], two, None),
            (&["10.0.0.5 2001:db8::5", "10.0.0.5 2001:db8::5"], two, Some("10.0.0.5")),
            (&["10.0.0.5 2001:db8::5", "2001:db8::5"], two, Some("2001:db8::5")),
            (&["127.0.0.1", "127.0.0.1 ::1"], two, Some("127.0.0.1")),
            (&["127.0.0.1", "10.0.0.5"], two, Some("10.0.0.5")),
            (&["127.0.0.1", ""], one, Some("10.0.0.5")),
            (&["", ""], two, None),
            (&[], one, Some("10.0.0.5")),
            (&[], "127.0.0.1", None),
        ] {
            let found =
                choose(&Vec::from_iter(routes.iter().map(|sources| set(sources))), || set(interfaces));
            assert_eq!(found.ok(), chosen.map(|ip| ip.parse().unwrap()), "{routes:?} on {interfaces}");
        }
    }
}
