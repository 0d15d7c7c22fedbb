//! The simulated [`TcpListener`] and [`TcpStream`].
//!
//! A task can still be polled once after a simulated crash of its process. So accepting, reading and writing first ask the
//! run's `journal`, which knows of such a crash, to unwind the task.

use core::fmt;
use core::future::poll_fn;
use core::pin::Pin;
use core::task::{self, Poll};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::address::{ToSocketAddrs, check_bindable, resolve};
use crate::application::connections::{Endpoint, SocketId};
use crate::application::context::Context;

/// A simulated `tokio::net::TcpListener`.
pub struct TcpListener {
    context: Arc<Context>,
    id: SocketId,
    address: SocketAddr,
}

impl TcpListener {
    /// Listens on an address of the caller's host. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// Fails if the address belongs to another host, or if the port is in use.
    pub async fn bind<A: ToSocketAddrs>(address: A) -> io::Result<TcpListener> {
        let address = resolve(&address)?;
        let (context, kernel) = Context::current()?;
        check_bindable(&context, kernel.host_id, address)?;
        let (id, address) = context.connections.listen(kernel.host_id, address)?;
        Ok(TcpListener { context, id, address })
    }

    /// Waits for a connection, and returns it with the address of the peer.
    ///
    /// # Errors
    ///
    /// Fails only if the process that opened the listener has ended.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|cx| self.poll_accept(cx)).await
    }

    /// Polls for a connection, like [`accept`](Self::accept).
    pub fn poll_accept(&self, cx: &mut task::Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        self.context.journal.unwind_if_crashed();
        let endpoint = task::ready!(self.context.connections.poll_accept(self.id, cx))?;
        Poll::Ready(Ok((TcpStream { context: Arc::clone(&self.context), endpoint }, endpoint.peer_address)))
    }

    /// Returns the address to which it is bound. This never fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        self.context.connections.close(self.id);
    }
}

impl fmt::Debug for TcpListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpListener").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A simulated `tokio::net::TcpStream`.
pub struct TcpStream {
    context: Arc<Context>,
    endpoint: Endpoint,
}

impl TcpStream {
    /// Connects the caller's host to a listener.
    ///
    /// # Errors
    ///
    /// Fails if there is no such host, if nothing listens on the port, or after 127 s without an answer.
    pub async fn connect<A: ToSocketAddrs>(address: A) -> io::Result<TcpStream> {
        let peer_address = resolve(&address)?;
        let (context, kernel) = Context::current()?;
        let peer_host = context.host_reached_from(kernel.host_id, peer_address.ip()).ok_or_else(|| {
            io::Error::new(
                ErrorKind::HostUnreachable,
                format!("no simulated host has the address {}", peer_address.ip()),
            )
        })?;
        let endpoint = context.connections.connect(kernel.host_id, peer_host, peer_address);
        // The stream exists before the handshake, so that its destructor closes the socket if this fails or is cancelled.
        let stream = TcpStream { context, endpoint };
        poll_fn(|cx| stream.context.connections.poll_connected(stream.endpoint.id, cx)).await?;
        stream.context.journal.update_tally(|tally| tally.connection_count += 1);
        Ok(stream)
    }

    /// Returns the address of this end. This never fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.endpoint.local_address)
    }

    /// Returns the address of the other end. This never fails.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.endpoint.peer_address)
    }

    /// Does nothing, because a simulated stream never delays a write.
    pub fn set_nodelay(&self, _nodelay: bool) -> io::Result<()> {
        Ok(())
    }

    /// Splits the stream into halves for two tasks. `tokio::io::split` works, too.
    #[must_use]
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        let stream = Arc::new(self);
        (OwnedReadHalf(Arc::clone(&stream)), OwnedWriteHalf(stream))
    }

    fn poll_receive(&self, cx: &task::Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.context.journal.unwind_if_crashed();
        self.context.connections.poll_read(self.endpoint.id, cx, buffer)
    }

    fn poll_send(&self, cx: &task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.context.journal.unwind_if_crashed();
        // Random faults prefer hosts with recent activity.
        let kernel = self.context.kernel(self.endpoint.id.host);
        kernel.record_activity(self.context.journal.now_ms());
        self.context.connections.poll_write(self.endpoint.id, cx, bytes)
    }

    fn shut_down_write(&self) {
        self.context.connections.shut_down_write(self.endpoint.id);
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        self.context.connections.close(self.endpoint.id);
    }
}

impl fmt::Debug for TcpStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Endpoint { local_address, peer_address, .. } = &self.endpoint;
        f.debug_struct("TcpStream")
            .field("local", local_address)
            .field("peer", peer_address)
            .finish_non_exhaustive()
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_receive(cx, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.shut_down_write();
        Poll::Ready(Ok(()))
    }
}

/// The half of a [`TcpStream`] that reads.
#[derive(Debug)]
pub struct OwnedReadHalf(Arc<TcpStream>);

impl AsyncRead for OwnedReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.poll_receive(cx, buffer)
    }
}

/// The half of a [`TcpStream`] that writes. Dropping it ends the stream in that direction.
#[derive(Debug)]
pub struct OwnedWriteHalf(Arc<TcpStream>);

impl AsyncWrite for OwnedWriteHalf {
    fn poll_write(self: Pin<&mut Self>, cx: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.poll_send(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.0.shut_down_write();
        Poll::Ready(Ok(()))
    }
}

impl Drop for OwnedWriteHalf {
    fn drop(&mut self) {
        self.0.shut_down_write();
    }
}
