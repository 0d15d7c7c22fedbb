//! The gossip addresses of the hosts.

use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::cluster::scenario::shape::GOSSIP_PORT;

/// The address of a node that listens on all interfaces.
pub(super) const WILDCARD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), GOSSIP_PORT);
/// The address to which Debian resolves the name of a host on that host itself.
pub(super) const LOOPBACK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1)), GOSSIP_PORT);

/// Returns the gossip address of a node.
pub(super) fn gossip_address_of(node: u64) -> SocketAddr {
    let [.., high, low] = node.to_be_bytes();
    SocketAddr::new(Ipv4Addr::new(10, 0, high, low).into(), GOSSIP_PORT)
}

/// Returns the node at a gossip address.
pub(super) fn host_at(address: SocketAddr) -> Option<u64> {
    let SocketAddr::V4(address) = address else { return None };
    let [10, _, high, low] = address.ip().octets() else { return None };
    Some(u64::from(u16::from_be_bytes([high, low])))
}
