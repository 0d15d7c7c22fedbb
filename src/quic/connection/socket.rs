//! Binds sockets, so that `[::]` means all addresses of both families on every host.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// The port that lets the system choose a free one.
pub(in crate::quic) const EPHEMERAL_PORT: u16 = 0;

/// Binds a socket. `[::]` also accepts IPv4, whatever the system's default, and is `0.0.0.0` on a host without IPv6.
pub(crate) fn bind(mut address: SocketAddr, socket_type: Type) -> io::Result<Socket> {
    let socket = if address.ip() == Ipv6Addr::UNSPECIFIED {
        match dual_stack_socket(socket_type) {
            Ok(socket) => socket,
            Err(_) => {
                address.set_ip(Ipv4Addr::UNSPECIFIED.into());
                Socket::new(Domain::IPV4, socket_type, None)?
            }
        }
    } else {
        Socket::new(Domain::for_address(address), socket_type, None)?
    };
    if socket_type == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

fn dual_stack_socket(socket_type: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, socket_type, None)?;
    socket.set_only_v6(false)?;
    Ok(socket)
}

/// Returns a peer's address in its own family. A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6 addresses.
pub(in crate::quic) fn canonical_address(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}
