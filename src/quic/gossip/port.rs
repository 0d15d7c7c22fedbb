//! [`PortGuard`]: closes the socket of an endpoint synchronously.
//!
//! quinn's tasks share the socket, and drop it only some time after the endpoint was closed. So they get a proxy
//! instead. Once the port is closed, the proxy discards what they send, and they end without it.

use core::pin::Pin;
use core::task::{Context, Poll};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;

/// Owner of a socket. The socket is closed when this is dropped.
pub(super) struct PortGuard(Arc<SocketProxy>);

impl PortGuard {
    /// Takes over `socket`, and replaces it with a proxy. It must have no other owner.
    pub(super) fn take_over(socket: &mut Arc<dyn AsyncUdpSocket>) -> io::Result<PortGuard> {
        let open_socket =
            OpenSocket { socket: Arc::clone(socket), pollers: SortedMap::new(), last_poller_id: 0 };
        let proxy = Arc::new(SocketProxy {
            address: socket.local_addr()?,
            open_socket: Mutex::new(Some(open_socket)),
        });
        *socket = Arc::<SocketProxy>::clone(&proxy);
        Ok(PortGuard(proxy))
    }
}

impl Drop for PortGuard {
    fn drop(&mut self) {
        let open_socket = lock(&self.0.open_socket).take();
        drop(open_socket);
    }
}

#[derive(Debug)]
struct SocketProxy {
    address: SocketAddr,
    /// `None` once the port is closed.
    open_socket: Mutex<Option<OpenSocket>>,
}

/// Everything that keeps the socket open.
#[derive(Debug)]
struct OpenSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The poller of each connection, by number. Each one holds the socket.
    pollers: SortedMap<u64, Pin<Box<dyn UdpPoller>>>,
    last_poller_id: u64,
}

impl SocketProxy {
    /// Calls `action` unless the port is closed.
    fn with_open_socket<T>(&self, action: impl FnOnce(&mut OpenSocket) -> T) -> Option<T> {
        lock(&self.open_socket).as_mut().map(action)
    }
}

impl AsyncUdpSocket for SocketProxy {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        let poller_id = self.with_open_socket(|open_socket| {
            open_socket.last_poller_id += 1;
            open_socket
                .pollers
                .insert(open_socket.last_poller_id, Arc::clone(&open_socket.socket).create_io_poller());
            open_socket.last_poller_id
        });
        Box::pin(Poller { proxy: self, poller_id })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.with_open_socket(|open_socket| open_socket.socket.try_send(transmit)).unwrap_or(Ok(()))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.with_open_socket(|open_socket| open_socket.socket.poll_recv(cx, bufs, meta))
            .unwrap_or(Poll::Pending)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        self.with_open_socket(|open_socket| open_socket.socket.max_transmit_segments()).unwrap_or(1)
    }

    fn max_receive_segments(&self) -> usize {
        self.with_open_socket(|open_socket| open_socket.socket.max_receive_segments()).unwrap_or(1)
    }

    fn may_fragment(&self) -> bool {
        self.with_open_socket(|open_socket| open_socket.socket.may_fragment()).unwrap_or(false)
    }
}

#[derive(Debug)]
struct Poller {
    proxy: Arc<SocketProxy>,
    /// Key of the socket's own poller. `None` if the port was already closed.
    poller_id: Option<u64>,
}

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(poller_id) = self.poller_id
            && let Some(open_socket) = &mut *lock(&self.proxy.open_socket)
            && let Some(poller) = open_socket.pollers.get_mut(&poller_id)
        {
            return poller.as_mut().poll_writable(cx);
        }
        // A closed port discards every datagram at once.
        Poll::Ready(Ok(()))
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        if let Some(poller_id) = self.poller_id {
            self.proxy.with_open_socket(|open_socket| open_socket.pollers.remove(&poller_id));
        }
    }
}
