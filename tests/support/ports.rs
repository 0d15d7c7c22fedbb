//! Free addresses for nodes that bind their own ports: separate processes, and tests of the constructors of a node.
#![expect(clippy::disallowed_types, reason = "a free port is found by binding it")]

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// First port. All ports are below the range from which the system assigns free ports.
const FIRST: u32 = 20_000;
/// Number of ports.
const COUNT: u32 = 6000;

/// Returns a free address. It stays free while its node is stopped: no client and no other test of this process gets
/// it.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let place = std::process::id().wrapping_mul(37).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + place % COUNT).expect("a port");
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) {
            return socket.local_addr().expect("bound");
        }
    }
}
