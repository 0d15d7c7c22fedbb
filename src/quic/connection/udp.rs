//! The UDP socket under quinn. It makes fewer system calls than quinn's own:
//!
//! * A receive call that does not fill its buffers has emptied the socket, so no second call has to run into `WouldBlock`.
//! * tokio's reactor watches for writability only while the send buffer is full. Otherwise each sent datagram would wake
//!   the reactor.

use core::fmt;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::base::primitives::lock;

#[derive(Debug)]
pub(super) struct TokioUdpSocket {
    /// The socket, which is registered with the reactor only for reading.
    socket: AsyncFd<UdpSocket>,
    /// quinn's platform-specific sending and receiving, with segmentation offload.
    state: UdpSocketState,
    /// A duplicate of the socket's descriptor that is registered for writing. It exists only while the send buffer is full.
    /// Each [`Poller`] waits until it is writable.
    writable_duplicate: Mutex<Option<Arc<AsyncFd<UdpSocket>>>>,
}

impl TokioUdpSocket {
    pub(super) fn new(socket: UdpSocket) -> io::Result<TokioUdpSocket> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(TokioUdpSocket {
            socket: register_with_reactor(socket, Interest::READABLE)?,
            state,
            writable_duplicate: Mutex::default(),
        })
    }

    /// Creates the duplicate on which the pollers wait until the send buffer has room.
    fn register_for_writable(&self) -> io::Result<()> {
        let mut writable_duplicate = lock(&self.writable_duplicate);
        if writable_duplicate.is_none() {
            let duplicate = self.socket.get_ref().try_clone()?;
            *writable_duplicate = Some(Arc::new(register_with_reactor(duplicate, Interest::WRITABLE)?));
        }
        Ok(())
    }
}

// Only recent versions of tokio deprecate `with_interest`. With earlier ones, an `expect` attribute would be unfulfilled.
#[allow(deprecated, reason = "it is unsound only for a type that does not own its descriptor")]
fn register_with_reactor(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncUdpSocket for TokioUdpSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { socket: self, writable_wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let result = self.state.send(self.socket.get_ref().into(), transmit);
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::WouldBlock
        {
            let registration = self.register_for_writable();
            if registration.is_err() {
                // No file descriptor is free, so the sender cannot wait. Drop the datagram, as a congested network would.
                return Ok(());
            }
        }
        result
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readiness = ready!(self.socket.poll_read_ready(context))?;
            let Ok(recv_result) =
                readiness.try_io(|socket| self.state.recv(socket.get_ref().into(), buffers, meta))
            else {
                // The call would have blocked.
                continue;
            };
            // Like quinn, this ignores errors, which an ICMP message from any host can cause.
            let Ok(datagram_count) = recv_result else { continue };
            let batch_capacity = buffers.len().min(BATCH_SIZE);
            let is_socket_empty = datagram_count < batch_capacity;
            if is_socket_empty {
                readiness.clear_ready();
            }
            return Poll::Ready(Ok(datagram_count));
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Lets one connection wait for room in the send buffer.
struct Poller {
    socket: Arc<TokioUdpSocket>,
    /// The wait in progress, while the send buffer is full.
    writable_wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Poller { socket, writable_wait } = &mut *self;
        let wait = match writable_wait {
            Some(wait) => wait,
            None => {
                let Some(duplicate) = lock(&socket.writable_duplicate).clone() else {
                    // The send buffer is not full.
                    return Poll::Ready(Ok(()));
                };
                writable_wait.insert(Box::pin(async move {
                    let _ready_guard = duplicate.writable().await?;
                    Ok(())
                }))
            }
        };
        let result = ready!(wait.as_mut().poll(context));
        *writable_wait = None;
        // The send buffer has room again. Other pollers that still wait keep the duplicate alive through their own `Arc`.
        *lock(&socket.writable_duplicate) = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for Poller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Poller").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use core::future::poll_fn;
    use core::task::Waker;

    use super::*;

    fn bind() -> UdpSocket {
        UdpSocket::bind("127.0.0.1:0").unwrap()
    }

    #[tokio::test]
    async fn burst_of_any_length_is_received_completely() {
        let udp = TokioUdpSocket::new(bind()).unwrap();
        let sender = bind();
        let mut memory = [[0; 8]; 4];
        let mut meta = [RecvMeta::default(); 4];
        let mut buffers = memory.each_mut().map(|buffer| IoSliceMut::new(buffer));
        for burst in 1..=9 {
            for _ in 0..burst {
                sender.send_to(b"datagram", udp.local_addr().unwrap()).unwrap();
            }
            let mut received = 0;
            while received < burst {
                received += poll_fn(|context| udp.poll_recv(context, &mut buffers, &mut meta)).await.unwrap();
            }
            assert_eq!(received, burst);
        }
    }

    #[tokio::test]
    async fn all_paused_senders_resume_when_the_socket_is_writable() {
        let udp = Arc::new(TokioUdpSocket::new(bind()).unwrap());
        let mut pollers = [(); 2].map(|()| Arc::clone(&udp).create_io_poller());
        udp.register_for_writable().unwrap();
        for poller in &mut pollers {
            assert!(poller.as_mut().poll_writable(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        for poller in &mut pollers {
            poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        }
        assert!(lock(&udp.writable_duplicate).is_none());
    }
}
