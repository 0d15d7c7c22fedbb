//! The simulated UDP socket under quinn, and the network of such sockets.
//!
//! Only the socket is simulated. quinn, TLS and everything above them are the production code.
//!
//! Each datagram waits in the mailbox of its destination until it is due, even if its sender crashes in the meantime.
//! So a vote can arrive after its voter has lost power. Because of this case, a node must persist its vote before it
//! sends it.

use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rivven_cluster::primitives::lock;
use rivven_cluster::sorted_map::SortedMap;
use tokio::time::{Instant, Sleep, sleep_until};
use xxhash_rust::xxh3::xxh3_64;

use super::clock::sim_nanos;
use crate::kit::faults::{Effects, Host, NetworkFaults, NetworkOutcome};
use crate::kit::runtime::MICROSECOND;
use crate::kit::trace::{Record, Trace};

/// Binding this port selects a free one.
const ANY_PORT: u16 = 0;
/// First port that is tried for [`ANY_PORT`].
const EPHEMERAL_PORT_MIN: u16 = 40_000;

/// The network that all sockets of a run share: its faults, its trace, and the datagrams in flight.
#[derive(Clone)]
pub(crate) struct DatagramNetwork {
    network_faults: Arc<Mutex<NetworkFaults>>,
    /// Counts how often each kind of fault has had an effect.
    effects: Arc<Mutex<Effects>>,
    trace: Arc<Mutex<Trace>>,
    sockets: Arc<Mutex<SocketTable>>,
}

/// Addresses of the hosts and sockets, and the datagrams in flight to each socket.
#[derive(Default)]
struct SocketTable {
    /// The host of each IP address. All other addresses belong to [`Host::CLIENTS`].
    hosts: SortedMap<IpAddr, Host>,
    bound_addresses: BTreeSet<SocketAddr>,
    mailboxes: SortedMap<SocketAddr, Mailbox>,
    /// Sequence number of the last datagram.
    last_sequence: u64,
    /// Whether all sends are discarded, because a crashed process is being dropped. quinn's destructors would otherwise send
    /// refusals of pending connections.
    is_muted: bool,
}

/// Datagrams in flight to one socket, ordered by the time when they are due. Those of the same time keep their order.
#[derive(Default)]
struct Mailbox {
    in_flight: SortedMap<ArrivalOrder, Datagram>,
    /// Wakes the task that waits for the next datagram.
    waker: Option<Waker>,
}

/// The position of a datagram in a mailbox.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct ArrivalOrder {
    due_at_ns: u64,
    /// Orders the datagrams that are due at the same time. It counts from 1.
    sequence: u64,
}

struct Datagram {
    sender: SocketAddr,
    bytes: Vec<u8>,
}

impl DatagramNetwork {
    pub(crate) fn new(
        network_faults: Arc<Mutex<NetworkFaults>>,
        effects: Arc<Mutex<Effects>>,
        trace: Arc<Mutex<Trace>>,
    ) -> DatagramNetwork {
        DatagramNetwork { network_faults, effects, trace, sockets: Arc::default() }
    }

    /// Sets the IP address of a host.
    pub(crate) fn register_host(&self, ip: IpAddr, host: Host) {
        lock(&self.sockets).hosts.insert(ip, host);
    }

    /// Discards all datagrams that are sent from now until [`end_process`](Self::end_process) has dropped the running process.
    #[cfg(feature = "application")]
    pub(crate) fn mute(&self) {
        lock(&self.sockets).is_muted = true;
    }

    /// Drops the process of the host at `ip` without letting it send, and frees all ports of that host.
    #[cfg(feature = "application")]
    pub(crate) fn end_process(&self, ip: IpAddr, drop_process: impl FnOnce()) {
        self.mute();
        drop_process();
        let mut sockets = lock(&self.sockets);
        sockets.is_muted = false;
        sockets.bound_addresses.retain(|bound| bound.ip() != ip);
    }

    /// Decides whether and when a datagram arrives, and adds it to the trace.
    ///
    /// Calls `on_delivery` for each copy that arrives, with its delay in microseconds.
    pub(super) fn send(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        datagram: &[u8],
        mut on_delivery: impl FnMut(u64, &[u8]),
    ) {
        let (from_host, to_host) = {
            let sockets = lock(&self.sockets);
            if sockets.is_muted {
                return;
            }
            let host_of =
                |address: SocketAddr| sockets.hosts.get(&address.ip()).copied().unwrap_or(Host::CLIENTS);
            (host_of(from), host_of(to))
        };
        let length = datagram.len();
        let bytes_hash = xxh3_64(datagram);
        let now_ns = sim_nanos();
        let outcome = lock(&self.network_faults).decide_outcome(
            from_host,
            to_host,
            length,
            now_ns,
            &mut lock(&self.effects),
        );
        let record =
            Record::Datagram { from: from_host, to: to_host, length, bytes: bytes_hash, fate: outcome };
        lock(&self.trace).record(now_ns, &record);
        let NetworkOutcome::Delivered { delay: delay_micros, again: duplicate_delay_micros, damage, .. } =
            outcome
        else {
            return;
        };
        let mut delivered_bytes = datagram.to_vec();
        if let Some(damage) = damage {
            damage.apply(&mut delivered_bytes);
        }
        if let Some(duplicate_delay_micros) = duplicate_delay_micros {
            on_delivery(duplicate_delay_micros, &delivered_bytes);
        }
        on_delivery(delay_micros, &delivered_bytes);
    }

    /// Puts a datagram into the mailbox of its destination, which can read it from `due_at_ns` on.
    pub(crate) fn deliver(&self, from: SocketAddr, to: SocketAddr, due_at_ns: u64, datagram: &[u8]) {
        let mut sockets = lock(&self.sockets);
        sockets.last_sequence += 1;
        let order = ArrivalOrder { due_at_ns, sequence: sockets.last_sequence };
        let mailbox = sockets.mailboxes.entry(to).or_default();
        mailbox.in_flight.insert(order, Datagram { sender: from, bytes: datagram.to_vec() });
        if let Some(waker) = mailbox.waker.take() {
            waker.wake();
        }
    }

    /// Returns the IP address of a host.
    #[cfg(feature = "application")]
    pub(crate) fn address_of(&self, host: Host) -> io::Result<IpAddr> {
        let sockets = lock(&self.sockets);
        match sockets.hosts.iter().find(|(_, candidate)| **candidate == host) {
            Some((ip, _)) => Ok(*ip),
            None => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }

    fn bind(&self, ip: IpAddr, port: u16) -> io::Result<SocketAddr> {
        let mut sockets = lock(&self.sockets);
        let is_free = |port: &u16| !sockets.bound_addresses.contains(&SocketAddr::new(ip, *port));
        let free_port = if port == ANY_PORT {
            (EPHEMERAL_PORT_MIN..u16::MAX).find(is_free)
        } else {
            is_free(&port).then_some(port)
        };
        let address = SocketAddr::new(ip, free_port.ok_or(io::ErrorKind::AddrInUse)?);
        sockets.bound_addresses.insert(address);
        // Datagrams that were due while no socket was bound to the address are lost.
        let mailbox = sockets.mailboxes.entry(address).or_default();
        let first_kept = ArrivalOrder { due_at_ns: sim_nanos(), sequence: u64::MIN };
        mailbox.in_flight = mailbox.in_flight.split_off(&first_kept);
        Ok(address)
    }
}

/// UDP socket for quinn on a simulated host.
pub(crate) struct SimSocket {
    pub(super) address: SocketAddr,
    network: DatagramNetwork,
    /// Wakes the reader when the next datagram is due.
    timer: Mutex<Pin<Box<Sleep>>>,
}

impl SimSocket {
    /// Binds `port` (0 for any free port) on a host.
    pub(crate) fn bind(ip: IpAddr, port: u16, network: DatagramNetwork) -> io::Result<SimSocket> {
        let address = network.bind(ip, port)?;
        let timer = Mutex::new(Box::pin(sleep_until(Instant::now())));
        Ok(SimSocket { address, network, timer })
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    /// Sends a datagram. Never fails, because a UDP sender does not learn that its datagram was lost.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let from = self.address;
        let to = transmit.destination;
        let now_ns = sim_nanos();
        self.network.send(from, to, transmit.contents, |delay_micros, datagram| {
            let delay_ns = delay_micros * MICROSECOND;
            self.network.deliver(from, to, now_ns + delay_ns, datagram);
        });
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut sockets = lock(&self.network.sockets);
        let mailbox = sockets.mailboxes.entry(self.address).or_default();
        let now_ns = sim_nanos();
        let Some((&first_arrival, _)) = mailbox.in_flight.first_key_value() else {
            mailbox.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let due_at_ns = first_arrival.due_at_ns;
        if due_at_ns > now_ns {
            mailbox.waker = Some(cx.waker().clone());
            let mut timer = lock(&self.timer);
            timer.as_mut().reset(Instant::now() + Duration::from_nanos(due_at_ns - now_ns));
            // If the timer has already fired, wake quinn, so that it polls again.
            if timer.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            return Poll::Pending;
        }
        let Datagram { sender, bytes: datagram } =
            mailbox.in_flight.remove(&first_arrival).expect("it is the first");
        // Each call returns one datagram. As in UDP, it is truncated if the buffer is too short.
        let length = datagram.len().min(bufs[0].len());
        bufs[0][..length].copy_from_slice(&datagram[..length]);
        meta[0] = RecvMeta { addr: sender, len: length, stride: length, ..RecvMeta::default() };
        let datagram_count = 1;
        Poll::Ready(Ok(datagram_count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        // This is never a wildcard address, for which a node's gossip would ask the real operating system for its interfaces.
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        lock(&self.network.sockets).bound_addresses.remove(&self.address);
    }
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimSocket").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Poller of a simulated socket, which can always send.
#[derive(Debug)]
pub(crate) struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
