//! A simulated network for quinn: two LANs, called *near* and *far*, and one link between them.
//!
//! Within a LAN, a datagram arrives at once. The link has a bandwidth, a delay, and a tail-drop queue in each direction.
//! `Instant` is tokio's here, and `time::Instant` is the library's.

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

use crate::kit::quic::clock::{SimWallClock, WALL_START_SECONDS};
use crate::kit::quic::entropy;
use crate::kit::quic::socket::AlwaysWritable;

/// The DNS name that resolves to the addresses of all sockets so far. Any other name must be a literal address.
pub(super) const ALL_SOCKETS_NAME: &str = "service:7000";
/// Bytes of the IP and UDP headers of a datagram.
const IP_AND_UDP_HEADER_BYTES: u64 = 28;
/// Size of the largest packet that the link carries, in bytes.
const MTU_BYTES: u64 = 1500;
/// Bytes that the link's queue holds in addition to what it transmits within its maximum queueing delay.
const QUEUE_EXTRA_BYTES: u64 = 32 * 1024;

/// Runs a world with seeded entropy on a runtime whose clock is paused, so that time advances only while all tasks wait.
pub(super) fn run_with_paused_clock<T>(seed: Seed, world: impl Future<Output = T>) -> T {
    entropy::seed_rng(seed);
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime
        .expect("a runtime without threads and I/O needs nothing from the system")
        .block_on(Box::pin(world))
}

/// The network of a run, with its DNS and its clock.
#[derive(Clone, Debug)]
pub(super) struct Wire {
    state: Arc<Mutex<State>>,
}

/// A direction of the link.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Direction {
    ToNear,
    ToFar,
}

#[derive(Debug)]
struct State {
    seed: Seed,
    started_at: Instant,
    socket_count: u64,
    /// Bandwidth of each direction of the link, in Mbit/s.
    bandwidth_mbps: u64,
    one_way_delay: Duration,
    /// Capacity of the link's queue, as the time that it takes to drain. [`QUEUE_EXTRA_BYTES`] come on top.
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
    direction: Direction,
    near_host: IpAddr,
}

/// The datagrams that are on their way to one socket, or that it has not read yet.
#[derive(Debug, Default)]
struct Mailbox {
    datagrams: SortedMap<Arrival, Datagram>,
    waker: Option<Waker>,
}

/// Position of a datagram in a mailbox.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Arrival {
    at: Instant,
    /// Orders the datagrams that arrive at the same time.
    sequence_number: u64,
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
        let state = State {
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
        };
        Wire { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns an environment with a new socket that receives at `address`.
    ///
    /// `bound_address` is the same address, or a wildcard.
    pub(super) fn environment(&self, address: SocketAddr, bound_address: SocketAddr) -> Environment {
        let mut state = lock(&self.state);
        state.socket_count += 1;
        state.mailboxes.insert(address, Mailbox::default());
        let timer = Mutex::new(Box::pin(sleep_until(Instant::now())));
        Environment {
            socket: Arc::new(Socket { wire: self.clone(), address, bound_address, timer }),
            runtime: Arc::new(quinn::TokioRuntime),
            resolver: Arc::new(self.clone()),
            crypto: entropy::provider(),
            wall: Arc::new(SimWallClock),
            entropy: state.seed.child("socket", state.socket_count),
        }
    }

    pub(super) fn datagram_count(&self) -> u64 {
        lock(&self.state).datagram_count
    }

    /// Returns the bytes that were sent to the link in one direction, including dropped ones.
    pub(super) fn sent_bytes(&self, direction: Direction) -> u64 {
        lock(&self.state)
            .sent_bytes
            .iter()
            .filter(|(flow, _)| flow.direction == direction)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Like [`Wire::sent_bytes`], but only for the traffic from or to one host of the near network.
    pub(super) fn sent_bytes_of_host(&self, direction: Direction, near_host: IpAddr) -> u64 {
        lock(&self.state).sent_bytes.get(&Flow { direction, near_host }).copied().unwrap_or_default()
    }
}

impl Clock for Wire {
    fn now(&self) -> time::Instant {
        time::Instant::ORIGIN + lock(&self.state).started_at.elapsed()
    }

    fn wake_at(&self, at: time::Instant) -> Instant {
        lock(&self.state).started_at + at.saturating_since(time::Instant::ORIGIN)
    }

    fn wall(&self) -> WallSeconds {
        WallSeconds(u32::try_from(WALL_START_SECONDS).expect("the wall clock starts before 2106"))
            .plus(lock(&self.state).started_at.elapsed())
    }
}

impl Resolver for Wire {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let addresses = match name.as_str() {
            ALL_SOCKETS_NAME => Ok(lock(&self.state).mailboxes.keys().copied().collect()),
            literal => literal.parse().map(|address| vec![address]).map_err(io::Error::other),
        };
        Box::pin(async { addresses })
    }
}

impl State {
    /// Queues a packet on the link. Returns when it arrives on the other side, or `None` if it is dropped.
    fn enqueue_on_link(&mut self, direction: Direction, packet_bytes: u64) -> Option<Instant> {
        let now = Instant::now();
        // At 1 Mbit/s, a byte takes 8,000 ns.
        let transmission_time = |bytes: u64| Duration::from_nanos(bytes * 8000 / self.bandwidth_mbps);
        let busy_until = match direction {
            Direction::ToNear => &mut self.to_near_busy_until,
            Direction::ToFar => &mut self.to_far_busy_until,
        };
        let backlog_max = transmission_time(QUEUE_EXTRA_BYTES) + self.queue_delay_max;
        let is_queue_full = *busy_until > now + backlog_max;
        if packet_bytes > MTU_BYTES || is_queue_full {
            return None;
        }
        *busy_until = now.max(*busy_until) + transmission_time(packet_bytes);
        Some(*busy_until + self.one_way_delay)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let state = &mut *lock(&self.wire.state);
        let to = transmit.destination;
        let packet_bytes = IP_AND_UDP_HEADER_BYTES + to_u64(transmit.contents.len());
        let is_within_lan = is_far(to) == is_far(self.address);
        let arrives_at = if is_within_lan {
            Some(Instant::now())
        } else {
            let flow = if is_far(to) {
                Flow { direction: Direction::ToFar, near_host: self.address.ip() }
            } else {
                Flow { direction: Direction::ToNear, near_host: to.ip() }
            };
            *state.sent_bytes.entry(flow).or_default() += packet_bytes;
            state.enqueue_on_link(flow.direction, packet_bytes)
        };
        if let Some(arrives_at) = arrives_at
            && let Some(mailbox) = state.mailboxes.get_mut(&to)
        {
            state.datagram_count += 1;
            let arrives_first = mailbox
                .datagrams
                .first_key_value()
                .is_none_or(|(first_arrival, _)| arrives_at < first_arrival.at);
            let datagram = Datagram { from: self.address, payload: transmit.contents.to_vec() };
            let arrival = Arrival { at: arrives_at, sequence_number: state.datagram_count };
            mailbox.datagrams.insert(arrival, datagram);
            // The receiver must reset its timer, because it has none or waits for a later datagram.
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
        let mut state = lock(&self.wire.state);
        let mailbox = state.mailboxes.entry(self.address).or_default();
        mailbox.waker = Some(context.waker().clone());
        let Some((first_arrival, _)) = mailbox.datagrams.first_key_value() else { return Poll::Pending };
        if Instant::now() < first_arrival.at {
            let mut timer = lock(&self.timer);
            timer.as_mut().reset(first_arrival.at);
            ready!(timer.as_mut().poll(context));
        }
        let (_, Datagram { from, payload }) = mailbox.datagrams.pop_first().expect("a datagram is due");
        // Each call receives one datagram, so it uses only the first buffer.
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
