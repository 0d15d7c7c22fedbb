//! Two local networks without delay, and the link between them: a bandwidth, a delay, and a queue that drops its tail.

use core::pin::Pin;
use core::task::{Context, Poll, Waker, ready};
use core::time::Duration;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rivven_cluster::driver::Clock;
use rivven_cluster::id::PeerName;
use rivven_cluster::primitives::{lock, to_u64};
use rivven_cluster::quic::{BoxFuture, Environment, Resolver};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::{self, WallSeconds};
use tokio::runtime::Builder;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::kit::quic::clock::{SimWall, WALL_START_SECONDS};
use crate::kit::quic::entropy;
use crate::kit::quic::socket::AlwaysWritable;

/// The name that resolves to the addresses of all sockets so far. Any other name must be an address.
pub(super) const ALL_SOCKETS_NAME: &str = "service:7000";
/// Bytes of the IP and UDP headers of a datagram.
const IP_AND_UDP_HEADER_BYTES: u64 = 28;
/// Size of the largest packet that the link carries, in bytes.
const MTU_BYTES: u64 = 1500;
/// Bytes that the link's queue holds in addition to what it transmits within its maximum queueing delay.
const QUEUE_EXTRA_BYTES: u64 = 32 * 1024;

/// Runs a world on a runtime whose clock is paused.
pub(super) fn run_paused<T>(seed: Seed, world: impl Future<Output = T>) -> T {
    entropy::begin(seed);
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime
        .expect("a runtime without threads and I/O needs nothing from the system")
        .block_on(Box::pin(world))
}

/// The network of a run, with its DNS and its clock.
#[derive(Clone, Debug)]
pub(super) struct Wire(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    seed: Seed,
    started_at: Instant,
    socket_count: u64,
    bandwidth_mbps: u64,
    one_way_delay: Duration,
    /// Longest time for which a packet waits.
    queue_delay_max: Duration,
    /// Time until which the link is busy toward the near network.
    to_near_busy_until: Instant,
    /// Time until which the link is busy toward the far network.
    to_far_busy_until: Instant,
    /// Bytes that were sent to the link, including dropped ones.
    sent_bytes: SortedMap<Flow, u64>,
    mailboxes: SortedMap<SocketAddr, Mailbox>,
    /// Number of datagrams that were put into a mailbox. It is also the sequence number of the last one.
    datagram_count: u64,
}

/// The traffic of one host of the near network in one direction of the link.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Flow {
    to_far: bool,
    near_host: IpAddr,
}

#[derive(Debug, Default)]
struct Mailbox {
    /// Datagrams by their times of arrival and their sequence numbers.
    datagrams: SortedMap<(Instant, u64), Datagram>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct Datagram {
    from: SocketAddr,
    payload: Vec<u8>,
}

#[derive(Debug)]
struct Socket {
    wire: Wire,
    address: SocketAddr,
    /// The address that the socket reports as its own, which may be a wildcard.
    bound_address: SocketAddr,
    /// Wakes the receiver when the next datagram arrives.
    timer: Mutex<Pin<Box<Sleep>>>,
}

/// Returns whether an address is in the far network, whose third octet is 1.
fn is_far(address: SocketAddr) -> bool {
    matches!(address.ip(), IpAddr::V4(ip) if ip.octets()[2] == 1)
}

impl Wire {
    pub(super) fn new(
        bandwidth_mbps: u64,
        round_trip: Duration,
        queue_delay_max: Duration,
        seed: Seed,
    ) -> Wire {
        let one_way_delay = round_trip / 2;
        let now = Instant::now();
        Wire(Arc::new(Mutex::new(State {
            seed,
            started_at: Instant::now(),
            socket_count: 0,
            bandwidth_mbps,
            one_way_delay,
            queue_delay_max,
            to_near_busy_until: now,
            to_far_busy_until: now,
            sent_bytes: SortedMap::new(),
            mailboxes: SortedMap::new(),
            datagram_count: 0,
        })))
    }

    /// Returns an environment with a new socket that receives at `address`. `bound_address` is the same address, or a wildcard.
    pub(super) fn environment(&self, address: SocketAddr, bound_address: SocketAddr) -> Environment {
        let mut state = lock(&self.0);
        state.socket_count += 1;
        state.mailboxes.insert(address, Mailbox::default());
        let timer = Mutex::new(Box::pin(sleep_until(Instant::now())));
        Environment {
            socket: Arc::new(Socket { wire: self.clone(), address, bound_address, timer }),
            runtime: Arc::new(quinn::TokioRuntime),
            resolver: Arc::new(self.clone()),
            crypto: entropy::provider(),
            wall: Arc::new(SimWall),
            entropy: state.seed.child("socket", state.socket_count),
        }
    }

    pub(super) fn datagram_count(&self) -> u64 {
        lock(&self.0).datagram_count
    }

    /// Returns the bytes that were sent to the far or to the near network, including dropped ones.
    pub(super) fn sent_bytes(&self, to_far: bool) -> u64 {
        lock(&self.0)
            .sent_bytes
            .iter()
            .filter(|(flow, _)| flow.to_far == to_far)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Like [`Wire::sent_bytes`], but only for the traffic from or to one host of the near network.
    pub(super) fn sent_bytes_of(&self, to_far: bool, near_host: IpAddr) -> u64 {
        lock(&self.0).sent_bytes.get(&Flow { to_far, near_host }).copied().unwrap_or_default()
    }
}

impl Clock for Wire {
    fn now(&self) -> time::Instant {
        time::Instant::ORIGIN + lock(&self.0).started_at.elapsed()
    }

    fn wake_at(&self, at: time::Instant) -> Instant {
        lock(&self.0).started_at + at.saturating_since(time::Instant::ORIGIN)
    }

    fn wall(&self) -> WallSeconds {
        WallSeconds(u32::try_from(WALL_START_SECONDS).expect("the wall clock starts before 2106"))
            .plus(lock(&self.0).started_at.elapsed())
    }
}

impl Resolver for Wire {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let addresses = match name.as_str() {
            ALL_SOCKETS_NAME => Ok(lock(&self.0).mailboxes.keys().copied().collect()),
            literal => literal.parse().map(|address| vec![address]).map_err(io::Error::other),
        };
        Box::pin(async { addresses })
    }
}

impl State {
    /// Returns when a packet arrives on the other side, unless it is dropped.
    fn enqueue_on_link(&mut self, to_far: bool, bytes: u64) -> Option<Instant> {
        let now = Instant::now();
        // At 1 Mbit/s, a byte takes 8,000 ns.
        let transmission_time = |bytes: u64| Duration::from_nanos(bytes * 8000 / self.bandwidth_mbps);
        let busy_until = if to_far { &mut self.to_far_busy_until } else { &mut self.to_near_busy_until };
        let is_queue_full = *busy_until > now + transmission_time(QUEUE_EXTRA_BYTES) + self.queue_delay_max;
        if bytes > MTU_BYTES || is_queue_full {
            return None;
        }
        *busy_until = now.max(*busy_until) + transmission_time(bytes);
        Some(*busy_until + self.one_way_delay)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let state = &mut *lock(&self.wire.0);
        let to = transmit.destination;
        let bytes = IP_AND_UDP_HEADER_BYTES + to_u64(transmit.contents.len());
        let arrives_at = if is_far(to) == is_far(self.address) {
            Some(Instant::now())
        } else {
            let near_address = if is_far(to) { self.address } else { to };
            *state
                .sent_bytes
                .entry(Flow { to_far: is_far(to), near_host: near_address.ip() })
                .or_default() += bytes;
            state.enqueue_on_link(is_far(to), bytes)
        };
        if let Some(arrives_at) = arrives_at
            && let Some(mailbox) = state.mailboxes.get_mut(&to)
        {
            state.datagram_count += 1;
            let arrives_first = mailbox
                .datagrams
                .first_key_value()
                .is_none_or(|((first_arrival, _), _)| arrives_at < *first_arrival);
            let datagram = Datagram { from: self.address, payload: transmit.contents.to_vec() };
            mailbox.datagrams.insert((arrives_at, state.datagram_count), datagram);
            // The receiver's timer is set for the datagram that was first until now.
            if arrives_first && let Some(waker) = mailbox.waker.take() {
                waker.wake();
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.wire.0);
        let mailbox = state.mailboxes.entry(self.address).or_default();
        mailbox.waker = Some(context.waker().clone());
        let Some((&(arrives_at, _), _)) = mailbox.datagrams.first_key_value() else { return Poll::Pending };
        if Instant::now() < arrives_at {
            let mut timer = lock(&self.timer);
            timer.as_mut().reset(arrives_at);
            ready!(timer.as_mut().poll(context));
        }
        let (_, Datagram { from, payload }) = mailbox.datagrams.pop_first().expect("a datagram is due");
        let length = payload.len().min(buffers[0].len());
        buffers[0][..length].copy_from_slice(&payload[..length]);
        meta[0] = RecvMeta { addr: from, len: length, stride: length, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.bound_address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}
