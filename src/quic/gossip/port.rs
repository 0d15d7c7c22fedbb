//! [`Port`]: closes the socket of an endpoint synchronously.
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
pub(super) struct Port(Arc<Proxy>);

impl Port {
    /// Takes over `socket`, and replaces it with a proxy. It must have no other owner.
    pub(super) fn take_over(socket: &mut Arc<dyn AsyncUdpSocket>) -> io::Result<Port> {
        let open = Open { socket: Arc::clone(socket), pollers: SortedMap::new(), next_poller: 0 };
        let proxy = Arc::new(Proxy { address: socket.local_addr()?, open: Mutex::new(Some(open)) });
        *socket = Arc::<Proxy>::clone(&proxy);
        Ok(Port(proxy))
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let open = lock(&self.0.open).take();
        drop(open);
    }
}

#[derive(Debug)]
struct Proxy {
    address: SocketAddr,
    /// `None` once the port is closed.
    open: Mutex<Option<Open>>,
}

/// Everything that keeps the socket open.
#[derive(Debug)]
struct Open {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The poller of each connection, by number. Each one holds the socket.
    pollers: SortedMap<u64, Pin<Box<dyn UdpPoller>>>,
    next_poller: u64,
}

impl Proxy {
    /// Calls `action` unless the port is closed.
    fn if_open<T>(&self, action: impl FnOnce(&mut Open) -> T) -> Option<T> {
        lock(&self.open).as_mut().map(action)
    }
}

impl AsyncUdpSocket for Proxy {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        let number = self.if_open(|open| {
            open.next_poller += 1;
            open.pollers.insert(open.next_poller, Arc::clone(&open.socket).create_io_poller());
            open.next_poller
        });
        Box::pin(Poller { proxy: self, number })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.if_open(|open| open.socket.try_send(transmit)).unwrap_or(Ok(()))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.if_open(|open| open.socket.poll_recv(cx, bufs, meta)).unwrap_or(Poll::Pending)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        self.if_open(|open| open.socket.max_transmit_segments()).unwrap_or(1)
    }

    fn max_receive_segments(&self) -> usize {
        self.if_open(|open| open.socket.max_receive_segments()).unwrap_or(1)
    }

    fn may_fragment(&self) -> bool {
        self.if_open(|open| open.socket.may_fragment()).unwrap_or(false)
    }
}

#[derive(Debug)]
struct Poller {
    proxy: Arc<Proxy>,
    /// Key of the socket's own poller. `None` if the port was already closed.
    number: Option<u64>,
}

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(number) = self.number
            && let Some(open) = &mut *lock(&self.proxy.open)
            && let Some(poller) = open.pollers.get_mut(&number)
        {
            return poller.as_mut().poll_writable(cx);
        }
        // A closed port discards every datagram at once.
        Poll::Ready(Ok(()))
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.proxy.if_open(|open| open.pollers.remove(&number));
        }
    }
}
