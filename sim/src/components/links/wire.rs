//! Two local networks without delay, and the link between them: a bandwidth, a delay, and a queue that drops its tail.

use core::pin::Pin;
use core::task::{Context, Poll, Waker, ready};
use core::time::Duration;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rivven_cluster::primitives::{lock, to_u64};
use rivven_cluster::sorted_map::SortedMap;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::kit::quic::socket::AlwaysWritable;

/// Bytes of the IP and UDP headers of a datagram.
const HEADER_BYTES: u64 = 28;
/// Size of the largest packet that the link carries, in bytes.
const MTU: u64 = 1500;
/// Bytes that the link's queue holds beyond those of its time.
const QUEUE_BYTES: u64 = 32 * 1024;

/// The network of a run.
#[derive(Clone, Debug)]
pub(super) struct Wire(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    mbits: u64,
    delay: Duration,
    /// Longest time for which a packet waits.
    queue: Duration,
    /// For each direction of the link, the time until which it is busy.
    busy_until: [Instant; 2],
    /// Bytes that were sent to the link, by whether they went to the far network, and by their host in the near one.
    sent: SortedMap<(bool, IpAddr), u64>,
    mailboxes: SortedMap<SocketAddr, Mailbox>,
    datagrams: u64,
}

#[derive(Debug, Default)]
struct Mailbox {
    /// Datagrams by their times of arrival, with their senders.
    arriving: SortedMap<(Instant, u64), (SocketAddr, Vec<u8>)>,
    waker: Option<Waker>,
}

#[derive(Debug)]
pub(super) struct Socket {
    wire: Wire,
    address: SocketAddr,
    alarm: Mutex<Pin<Box<Sleep>>>,
}

/// Returns whether an address is in the far network.
fn is_far(address: SocketAddr) -> bool {
    matches!(address.ip(), IpAddr::V4(ip) if ip.octets()[2] == 1)
}

impl Wire {
    pub(super) fn new(mbits: u64, round_trip: Duration, queue: Duration) -> Wire {
        let (delay, busy_until) = (round_trip / 2, [Instant::now(); 2]);
        Wire(Arc::new(Mutex::new(State {
            mbits,
            delay,
            queue,
            busy_until,
            sent: SortedMap::new(),
            mailboxes: SortedMap::new(),
            datagrams: 0,
        })))
    }

    pub(super) fn bind(&self, address: SocketAddr) -> Socket {
        lock(&self.0).mailboxes.insert(address, Mailbox::default());
        Socket { wire: self.clone(), address, alarm: Mutex::new(Box::pin(sleep_until(Instant::now()))) }
    }

    /// Returns the bytes that were sent to the far or to the near network, including dropped ones.
    pub(super) fn sent(&self, to_far: bool) -> u64 {
        lock(&self.0)
            .sent
            .iter()
            .filter(|((direction, _), _)| *direction == to_far)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Returns the part of those bytes that belongs to one near host.
    pub(super) fn sent_of(&self, to_far: bool, near: IpAddr) -> u64 {
        lock(&self.0).sent.get(&(to_far, near)).copied().unwrap_or_default()
    }
}

impl State {
    /// Returns when a packet arrives on the other side, unless it is dropped.
    fn cross(&mut self, to_far: bool, bytes: u64) -> Option<Instant> {
        let (now, time_of) = (Instant::now(), |bytes: u64| Duration::from_nanos(bytes * 8000 / self.mbits));
        let busy_until = &mut self.busy_until[usize::from(to_far)];
        if bytes > MTU || *busy_until > now + time_of(QUEUE_BYTES) + self.queue {
            return None;
        }
        *busy_until = now.max(*busy_until) + time_of(bytes);
        Some(*busy_until + self.delay)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (state, to) = (&mut *lock(&self.wire.0), transmit.destination);
        let bytes = HEADER_BYTES + to_u64(transmit.contents.len());
        let due = if is_far(to) == is_far(self.address) {
            Some(Instant::now())
        } else {
            let near = if is_far(to) { self.address } else { to };
            *state.sent.entry((is_far(to), near.ip())).or_default() += bytes;
            state.cross(is_far(to), bytes)
        };
        if let Some((due, mailbox)) = due.zip(state.mailboxes.get_mut(&to)) {
            state.datagrams += 1;
            let is_first = mailbox.arriving.first_key_value().is_none_or(|((first, _), _)| due < *first);
            mailbox.arriving.insert((due, state.datagrams), (self.address, transmit.contents.to_vec()));
            if let Some(waker) = mailbox.waker.take_if(|_| is_first) {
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
        let Some((&(due, _), _)) = mailbox.arriving.first_key_value() else { return Poll::Pending };
        if Instant::now() < due {
            let mut alarm = lock(&self.alarm);
            alarm.as_mut().reset(due);
            ready!(alarm.as_mut().poll(context));
        }
        let (_, (from, datagram)) = mailbox.arriving.pop_first().expect("a datagram is due");
        let length = datagram.len().min(buffers[0].len());
        buffers[0][..length].copy_from_slice(&datagram[..length]);
        meta[0] = RecvMeta { addr: from, len: length, stride: length, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}
