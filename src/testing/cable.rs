//! [`Cable`]: a simulated network cable around real UDP sockets, which a test can cut to isolate a process.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::base::primitives::lock;
use crate::quic::Environment;

/// Connects any number of sockets to the network. Clones control the same sockets.
#[derive(Clone, Debug, Default)]
pub struct Cable(Arc<Mutex<State>>);

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum State {
    #[default]
    Connected,
    /// All datagrams are lost, in both directions.
    Cut,
    /// The process has ended. Its sockets stop reading, so that they take no datagrams from the next process on the port.
    Closed,
}

impl Cable {
    /// Returns `environment` with its UDP socket routed through this cable.
    #[must_use]
    pub fn attach(&self, environment: Environment) -> Environment {
        let socket = Arc::new(CabledSocket { socket: environment.socket, cable: self.clone() });
        Environment { socket, ..environment }
    }

    /// Cuts the cable, so that all datagrams are lost, or reconnects it.
    pub fn set_cut(&self, is_cut: bool) {
        let mut state = lock(&self.0);
        if *state != State::Closed {
            *state = if is_cut { State::Cut } else { State::Connected };
        }
    }

    /// Disconnects the sockets permanently.
    pub(super) fn close(&self) {
        *lock(&self.0) = State::Closed;
    }

    fn state(&self) -> State {
        *lock(&self.0)
    }
}

/// A socket that drops its datagrams unless its cable is connected.
#[derive(Debug)]
struct CabledSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    cable: Cable,
}

impl AsyncUdpSocket for CabledSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match self.cable.state() {
            State::Connected => self.socket.try_send(transmit),
            // The datagram is lost without an error, as in a real network.
            State::Cut | State::Closed => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // While the cable is cut, this loop reads datagrams and discards them.
        while self.cable.state() != State::Closed {
            let datagram_count = ready!(self.socket.poll_recv(context, buffers, meta))?;
            if self.cable.state() == State::Connected {
                return Poll::Ready(Ok(datagram_count));
            }
        }
        // No waker is registered, because a closed cable never delivers again.
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healing_does_not_reconnect_a_removed_cable() {
        let cable = Cable::default();
        cable.close();
        cable.set_cut(false);
        assert_eq!(cable.state(), State::Closed);
    }
}
