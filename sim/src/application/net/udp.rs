//! The simulated [`UdpSocket`]. It is the socket that nodes use for QUIC, so both share the ports and the faults of a host.

use core::fmt;
use core::future::poll_fn;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quinn::AsyncUdpSocket as _;
use quinn::udp::{RecvMeta, Transmit};
use rivven_cluster::primitives::lock;

use super::address::{ToSocketAddrs, check_bindable, resolve};
use crate::application::context::Context;
use crate::application::settings::ip_address;
use crate::kit::quic::socket::SimSocket;
use crate::kit::runtime::MILLISECOND;

/// Maximum length of a datagram over IPv4, in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_507;

/// A simulated `tokio::net::UdpSocket`.
pub struct UdpSocket {
    /// The state of the simulation: the network that all hosts share, and the *kernel* of each host.
    context: Arc<Context>,
    /// ID of the host that owns the socket.
    host: u64,
    socket: SimSocket,
    /// The bound address, whose IP may be a wildcard or the loopback address. `socket` always has the IP of the host.
    local_address: SocketAddr,
    /// `None` until the socket is connected.
    peer: Mutex<Option<SocketAddr>>,
    /// Lets only one task at a time wait for a datagram, because `socket` stores a single waker.
    receive_lock: tokio::sync::Mutex<()>,
}

impl UdpSocket {
    /// Binds a socket to an address of the caller's host. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// Fails if the address belongs to another host, or if the port is in use.
    pub async fn bind<A: ToSocketAddrs>(address: A) -> io::Result<UdpSocket> {
        let mut address = resolve(&address)?;
        let (context, kernel) = Context::current()?;
        let host = kernel.host_id;
        check_bindable(&context, host, address)?;
        let socket =
            SimSocket::bind(ip_address(host), address.port(), context.site.network.datagrams.clone())?;
        address.set_port(socket.local_addr()?.port());
        Ok(UdpSocket {
            context,
            host,
            socket,
            local_address: address,
            peer: Mutex::new(None),
            receive_lock: tokio::sync::Mutex::new(()),
        })
    }

    /// Returns the address to which the socket is bound. This never fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_address)
    }

    /// Sets the peer for [`send`](Self::send), and discards the datagrams of all other senders.
    ///
    /// # Errors
    ///
    /// Fails if no host has this name.
    pub async fn connect<A: ToSocketAddrs>(&self, peer: A) -> io::Result<()> {
        *lock(&self.peer) = Some(resolve(&peer)?);
        Ok(())
    }

    /// Returns the peer of a [connected](Self::connect) socket.
    ///
    /// # Errors
    ///
    /// Fails if it is not connected.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        lock(&self.peer).ok_or_else(|| ErrorKind::NotConnected.into())
    }

    /// Sends a datagram to the peer of a [connected](Self::connect) socket.
    ///
    /// # Errors
    ///
    /// Fails if it is not connected, and like [`send_to`](Self::send_to).
    pub async fn send(&self, datagram: &[u8]) -> io::Result<usize> {
        self.try_send_to(datagram, self.peer_addr()?)
    }

    /// Sends a datagram. The sender does not learn whether it arrives.
    ///
    /// # Errors
    ///
    /// Fails if no host has this name, or if the datagram exceeds 65,507 bytes.
    pub async fn send_to<A: ToSocketAddrs>(&self, datagram: &[u8], target: A) -> io::Result<usize> {
        self.try_send_to(datagram, resolve(&target)?)
    }

    /// Sends a datagram like [`send_to`](Self::send_to). A simulated socket is always writable.
    pub fn try_send_to(&self, datagram: &[u8], target: SocketAddr) -> io::Result<usize> {
        if datagram.len() > DATAGRAM_BYTES_MAX {
            let text = format!("a datagram has at most {DATAGRAM_BYTES_MAX} bytes, not {}", datagram.len());
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        self.context.journal.unwind_if_crashed();
        let now_ms = self.context.journal.now_ms();
        self.context.kernel(self.host).record_activity(now_ms);
        let target_host = self.context.host_reached_from(self.host, target.ip());
        if target_host == Some(self.host) {
            // The loopback interface has no faults, and delivers in the next millisecond.
            let from = SocketAddr::new(target.ip(), self.local_address.port());
            let to = SocketAddr::new(ip_address(self.host), target.port());
            let due_at_ns = (now_ms + 1) * MILLISECOND;
            self.context.site.network.datagrams.deliver(from, to, due_at_ns, datagram);
        } else {
            let transmit = Transmit {
                destination: target,
                ecn: None,
                contents: datagram,
                segment_size: None,
                src_ip: None,
            };
            self.socket.try_send(&transmit)?;
        }
        Ok(datagram.len())
    }

    /// Waits for a datagram like [`recv_from`](Self::recv_from), and returns its length.
    pub async fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let (len, _sender) = self.recv_from(buffer).await?;
        Ok(len)
    }

    /// Waits for a datagram, and returns its length and its sender. Bytes beyond the buffer are lost. This never fails.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let _guard = self.receive_lock.lock().await;
        let mut meta = [RecvMeta::default()];
        loop {
            poll_fn(|cx| self.socket.poll_recv(cx, &mut [IoSliceMut::new(buffer)], &mut meta)).await?;
            let RecvMeta { addr: sender, len, .. } = meta[0];
            // A socket that is bound to the loopback address does not receive datagrams from the network.
            if self.local_address.ip().is_loopback() && !sender.ip().is_loopback() {
                continue;
            }
            let accepts_sender = lock(&self.peer).is_none_or(|peer| peer == sender);
            if accepts_sender {
                return Ok((len, sender));
            }
        }
    }
}

impl fmt::Debug for UdpSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UdpSocket").field("address", &self.local_address).finish_non_exhaustive()
    }
}
