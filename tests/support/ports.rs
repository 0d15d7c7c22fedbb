//! Free addresses for nodes that bind their own ports: separate processes, and tests of the constructors of a node.
#![expect(clippy::disallowed_types, reason = "a free port is found by binding it")]

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// The ports. They are below the range from which the system assigns free ports.
const PORTS: Range<u16> = 20_000..32_000;
/// Number of ports that a process claims at once.
const BLOCK: u16 = 25;

/// Returns a free address. It stays free while its node is stopped, and so does its port plus 1000, which `init` and
/// `join` choose for gossip: no client and no other test gets them, not even in another process.
pub fn free_address() -> SocketAddr {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().expect("no test has run out of ports");
    loop {
        let Some(port) = unused.next() else {
            *unused = claim_block();
            continue;
        };
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) {
            return socket.local_addr().expect("bound");
        }
    }
}

/// Claims a block by listening on its first port until this process ends. Returns the other ports.
fn claim_block() -> Range<u16> {
    let mut blocks = PORTS.step_by(BLOCK.into()).filter(|first| (first / 1000).is_multiple_of(2));
    let claim = blocks.find_map(|first| TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok());
    let claim = Box::leak(Box::new(claim.expect("a free block of ports")));
    let first = claim.local_addr().expect("bound").port();
    first + 1..first + BLOCK
}
