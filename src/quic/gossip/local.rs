//! Finds the address at which peers reach a socket that listens on a wildcard address.
//!
//! It is the source address that the operating system selects for packets to a peer, since the peer can answer to
//! that address. Connecting a UDP socket makes the system select the address without sending a packet.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Mutex;

use crate::base::primitives::lock;

/// The local address of a member's socket. For a wildcard socket, it is inferred from the route to a peer.
pub(super) struct LocalAddress {
    /// Address of the socket. `None` if the socket does not report it.
    listen_address: Option<SocketAddr>,
    /// Address of the peer that was recorded last. A loopback address never replaces a remote one.
    last_peer_address: Mutex<Option<SocketAddr>>,
}

impl LocalAddress {
    pub(super) fn new(listen_address: Option<SocketAddr>) -> LocalAddress {
        LocalAddress { listen_address, last_peer_address: Mutex::default() }
    }

    /// Checks whether this member listens on exactly this address.
    pub(super) fn listens_on(&self, address: SocketAddr) -> bool {
        self.listen_address == Some(address)
    }

    /// Checks whether the socket can send to the IP family of `address`. A socket with an unknown address is assumed to.
    pub(super) fn supports_family_of(&self, address: SocketAddr) -> bool {
        let Some(listen_address) = self.listen_address else { return true };
        let is_dual_stack = listen_address.is_ipv6() && listen_address.ip().is_unspecified();
        let has_same_family =
            listen_address.ip().to_canonical().is_ipv4() == address.ip().to_canonical().is_ipv4();
        is_dual_stack || has_same_family
    }

    /// Checks whether this address leads to the socket itself. A wildcard socket has all addresses of its host.
    pub(super) fn is_own_address(&self, address: SocketAddr) -> bool {
        if self.listens_on(address) {
            return true;
        }
        let Some(listen_address) = self.listen_address else { return false };
        let is_wildcard_on_same_port =
            listen_address.ip().is_unspecified() && listen_address.port() == address.port();
        is_wildcard_on_same_port && is_on_this_host(address)
    }

    /// Records the address of a peer or a seed, whose route [`reachable_address`](Self::reachable_address) looks up.
    pub(super) fn record_peer(&self, address: SocketAddr) {
        let Some(listen_address) = self.listen_address else { return };
        let ip = address.ip().to_canonical();
        let is_this_member = ip.is_loopback() && address.port() == listen_address.port();
        let has_usable_family = listen_address.is_ipv6() || ip.is_ipv4();
        let mut last_peer = lock(&self.last_peer_address);
        let has_remote_peer = last_peer.is_some_and(|peer| !peer.ip().is_loopback());
        let would_replace_remote = ip.is_loopback() && has_remote_peer;
        if has_usable_family && !is_this_member && !would_replace_remote {
            *last_peer = Some(SocketAddr::new(ip, address.port()));
        }
    }

    /// Returns the address at which peers reach this member. `None` while no peer is known, or no route to it exists.
    pub(super) fn reachable_address(&self) -> Option<SocketAddr> {
        let listen_address = self.listen_address?;
        if !listen_address.ip().is_unspecified() {
            return Some(listen_address);
        }
        let last_peer = *lock(&self.last_peer_address);
        let ip = source_ip_for(last_peer?).ok()?;
        Some(SocketAddr::new(ip, listen_address.port()))
    }
}

/// Checks whether the IP address belongs to this host. Packets to such an address have it as their source, too.
fn is_on_this_host(address: SocketAddr) -> bool {
    address.ip().is_loopback() || source_ip_for(address).is_ok_and(|source| source == address.ip())
}

/// Returns the source address that the system selects for packets to `peer`.
fn source_ip_for(peer: SocketAddr) -> io::Result<IpAddr> {
    let wildcard: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let any_port = 0;
    let socket = UdpSocket::bind((wildcard, any_port))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn wildcard_socket_advertises_its_source_address_toward_a_peer() {
        let local = LocalAddress::new(Some(address("0.0.0.0:7946")));
        assert_eq!(local.reachable_address(), None, "it knows no peer");
        local.record_peer(address("127.0.1.1:7946"));
        assert_eq!(local.reachable_address(), None, "that is its own name, as Debian resolves it");
        local.record_peer(address("[::1]:7947"));
        assert_eq!(local.reachable_address(), None, "it does not listen there");
        local.record_peer(address("127.0.0.1:7947"));
        assert_eq!(local.reachable_address(), Some(address("127.0.0.1:7946")));
    }

    #[test]
    fn only_a_wildcard_ipv6_socket_has_both_families() {
        let families = |listen_address| {
            let local = LocalAddress::new(Some(address(listen_address)));
            ["127.0.0.1:1", "[::1]:1"].map(|peer| local.supports_family_of(address(peer)))
        };
        assert_eq!(
            ["0.0.0.0:2", "[::1]:2", "[::]:2"].map(families),
            [[true, false], [false, true], [true, true]]
        );
    }

    #[test]
    fn wildcard_socket_recognizes_its_other_addresses() {
        let local = LocalAddress::new(Some(address("[::]:7946")));
        let peers = ["127.0.1.1:7946", "[::1]:7946", "127.0.0.1:7947"];
        assert_eq!(peers.map(|peer| local.is_own_address(address(peer))), [true, true, false]);
        assert!(
            !LocalAddress::new(Some(address("127.0.0.1:7946"))).is_own_address(address("127.0.0.2:7946"))
        );
    }

    #[test]
    fn bound_socket_advertises_its_own_address() {
        let local = LocalAddress::new(Some(address("127.0.0.2:7946")));
        assert_eq!(local.reachable_address(), Some(address("127.0.0.2:7946")));
    }

    #[test]
    fn loopback_peer_does_not_replace_a_remote_one() {
        let local = LocalAddress::new(Some(address("0.0.0.0:7946")));
        local.record_peer(address("192.0.2.1:7946"));
        local.record_peer(address("127.0.0.1:7947"));
        assert_eq!(*lock(&local.last_peer_address), Some(address("192.0.2.1:7946")));
    }
}
