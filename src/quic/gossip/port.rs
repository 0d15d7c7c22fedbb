//! [`PortGuard`]: closes the socket of an endpoint synchronously.
//!
//! quinn's tasks share the socket, and drop it only some time after the endpoint was closed. So the tasks get a
//! proxy instead. Dropping the guard closes the socket and frees its port. The proxy then discards what the tasks send, and
//! receives nothing.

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
pub(super) struct PortGuard {
    proxy: Arc<SocketProxy>,
}

impl PortGuard {
    /// Takes over `socket`, and replaces it with a proxy. The socket must have no other owner.
    pub(super) fn take_over(socket: &mut Arc<dyn AsyncUdpSocket>) -> io::Result<PortGuard> {
        let open_socket =
            OpenSocket { socket: Arc::clone(socket), pollers: SortedMap::new(), last_poller_id: 0 };
        let proxy = Arc::new(SocketProxy {
            address: socket.local_addr()?,
            open_socket: Mutex::new(Some(open_socket)),
        });
        *socket = Arc::<SocketProxy>::clone(&proxy);
        Ok(PortGuard { proxy })
    }
}

impl Drop for PortGuard {
    fn drop(&mut self) {
        // The socket is dropped only after the lock is released.
        let open_socket = lock(&self.proxy.open_socket).take();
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
    /// The socket's real pollers, by ID. They are kept here and not in the connections, because each holds the socket open.
    pollers: SortedMap<u64, Pin<Box<dyn UdpPoller>>>,
    last_poller_id: u64,
}

impl SocketProxy {
    /// Calls `action` and returns its result, or returns `None` if the port is closed.
    fn with_open_socket<T>(&self, action: impl FnOnce(&mut OpenSocket) -> T) -> Option<T> {
        lock(&self.open_socket).as_mut().map(action)
    }
}

/// Segments per send or receive call without segmentation offload, which is what a closed port reports.
const SINGLE_SEGMENT: usize = 1;

// A closed port discards what is sent, and never receives.
impl AsyncUdpSocket for SocketProxy {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        let poller_id = self.with_open_socket(|open_socket| {
            open_socket.last_poller_id += 1;
            let poller_id = open_socket.last_poller_id;
            let real_poller = Arc::clone(&open_socket.socket).create_io_poller();
            open_socket.pollers.insert(poller_id, real_poller);
            poller_id
        });
        Box::pin(PollerProxy { socket_proxy: self, poller_id })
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
        self.with_open_socket(|open_socket| open_socket.socket.max_transmit_segments())
            .unwrap_or(SINGLE_SEGMENT)
    }

    fn max_receive_segments(&self) -> usize {
        self.with_open_socket(|open_socket| open_socket.socket.max_receive_segments())
            .unwrap_or(SINGLE_SEGMENT)
    }

    fn may_fragment(&self) -> bool {
        // A closed port sends nothing that could be fragmented.
        self.with_open_socket(|open_socket| open_socket.socket.may_fragment()).unwrap_or(false)
    }
}

/// The poller that a connection gets. It forwards to the real one, without holding the socket open.
#[derive(Debug)]
struct PollerProxy {
    socket_proxy: Arc<SocketProxy>,
    /// Key in [`OpenSocket::pollers`]. `None` if the port was already closed when this was created.
    poller_id: Option<u64>,
}

impl UdpPoller for PollerProxy {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(poller_id) = self.poller_id
            && let Some(open_socket) = &mut *lock(&self.socket_proxy.open_socket)
            && let Some(poller) = open_socket.pollers.get_mut(&poller_id)
        {
            return poller.as_mut().poll_writable(cx);
        }
        // A closed port discards every datagram at once.
        Poll::Ready(Ok(()))
    }
}

impl Drop for PollerProxy {
    fn drop(&mut self) {
        if let Some(poller_id) = self.poller_id {
            self.socket_proxy.with_open_socket(|open_socket| open_socket.pollers.remove(&poller_id));
        }
    }
}
