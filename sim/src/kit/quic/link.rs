//! A socket whose datagrams also cross turmoil's network, so that its partitions, holds and latencies apply to QUIC.
//!
//! ```text
//!   quinn ─► faults of the plan ─► turmoil's link ─► mailbox, until the datagram is due ─► quinn
//! ```

use core::pin::{Pin, pin};
use core::task::{Context, Poll, Waker};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rivven_cluster::primitives::lock;
use tokio::runtime::Handle;
use turmoil::net::UdpSocket;

use super::clock::sim_nanos;
use super::plan::FaultPlan;
use super::socket::{AlwaysWritable, DatagramNetwork, SimSocket};
use crate::kit::runtime::MICROSECOND;

/// Length of the header that precedes each datagram in a packet on turmoil's network.
///
/// It has two little-endian `u64`s: the send time in nanoseconds, and the delay in microseconds that is added to turmoil's latency.
const HEADER_BYTES: usize = 16;
const DATAGRAM_BYTES_MAX: usize = 65_535;
const PACKET_BYTES_MAX: usize = HEADER_BYTES + DATAGRAM_BYTES_MAX;

/// Completes when a packet can be read.
type ReadableFuture = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// UDP socket for quinn on a turmoil host.
pub(super) struct LinkSocket {
    /// Hands the received datagrams to quinn when they are due. It never sends.
    sim_socket: SimSocket,
    network: DatagramNetwork,
    fault_plan: Arc<FaultPlan>,
    /// Carries the packets between the hosts.
    turmoil_socket: Arc<UdpSocket>,
    reader: Mutex<PacketReader>,
}

/// Receives the packets that turmoil has delivered.
struct PacketReader {
    readable: ReadableFuture,
    buffer: Vec<u8>,
}

impl LinkSocket {
    /// Binds `port` (0 for any free port) on the current turmoil host, whose address is `ip`.
    pub(super) fn bind(
        ip: IpAddr,
        port: u16,
        network: DatagramNetwork,
        fault_plan: Arc<FaultPlan>,
    ) -> io::Result<LinkSocket> {
        let wildcard_ip: IpAddr =
            if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // This function is not async, and turmoil's `bind` never waits, so one poll completes it.
        let bind_future = pin!(UdpSocket::bind((wildcard_ip, port)));
        let Poll::Ready(bind_result) = bind_future.poll(&mut Context::from_waker(Waker::noop())) else {
            unreachable!("turmoil binds a socket at once");
        };
        let turmoil_socket = Arc::new(bind_result?);
        let sim_socket = SimSocket::bind(ip, turmoil_socket.local_addr()?.port(), network.clone())?;
        let reader =
            PacketReader { readable: wait_readable(&turmoil_socket), buffer: vec![0; PACKET_BYTES_MAX] };
        Ok(LinkSocket { sim_socket, network, fault_plan, turmoil_socket, reader: Mutex::new(reader) })
    }

    /// Puts the datagram of a packet that turmoil has delivered into the mailbox of `sim_socket`.
    ///
    /// Ignores a packet that is too short. Any socket of the simulation can have sent it, not only a [`LinkSocket`].
    fn enqueue_packet(&self, from: SocketAddr, packet: &[u8]) {
        let Some((sent_at_bytes, rest)) = packet.split_first_chunk::<8>() else { return };
        let Some((delay_bytes, datagram)) = rest.split_first_chunk::<8>() else { return };
        let sent_at_ns = u64::from_le_bytes(*sent_at_bytes);
        let delay_ns = u64::from_le_bytes(*delay_bytes).saturating_mul(MICROSECOND);
        // turmoil runs the hosts one after the other in each tick, so the receiver's time can be before the send time.
        let arrived_at_ns = sim_nanos().max(sent_at_ns);
        let due_at_ns = arrived_at_ns.saturating_add(delay_ns);
        self.network.deliver(from, self.sim_socket.address, due_at_ns, datagram);
    }
}

/// Waits until `turmoil_socket` has a packet to read.
///
/// While the future is pending, it holds the receive lock of the socket, so `try_recv_from` fails.
fn wait_readable(turmoil_socket: &Arc<UdpSocket>) -> ReadableFuture {
    let turmoil_socket = Arc::clone(turmoil_socket);
    Box::pin(async move { turmoil_socket.readable().await })
}

impl AsyncUdpSocket for LinkSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    /// Sends a datagram. Never fails, because a UDP sender does not learn that its datagram was lost.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // When a host crashes, turmoil drops its tasks outside of the host's runtime. quinn's destructors then refuse pending
        // connections, but a crashed process must send nothing.
        let is_host_running = turmoil::in_simulation() && Handle::try_current().is_ok();
        if !is_host_running {
            return Ok(());
        }
        let now_ns = sim_nanos();
        self.fault_plan.apply_due_changes(now_ns);
        let to = transmit.destination;
        self.network.send(self.sim_socket.address, to, transmit.contents, |delay_micros, datagram| {
            let packet = [&now_ns.to_le_bytes()[..], &delay_micros.to_le_bytes(), datagram].concat();
            // A failed send is a lost datagram.
            let _ = self.turmoil_socket.try_send_to(&packet, to);
        });
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut reader = lock(&self.reader);
        while reader.readable.as_mut().poll(cx).is_ready() {
            while let Ok((length, from)) = self.turmoil_socket.try_recv_from(&mut reader.buffer) {
                self.enqueue_packet(from, &reader.buffer[..length]);
            }
            reader.readable = wait_readable(&self.turmoil_socket);
        }
        self.sim_socket.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.sim_socket.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl fmt::Debug for LinkSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinkSocket").field("address", &self.sim_socket.address).finish_non_exhaustive()
    }
}
