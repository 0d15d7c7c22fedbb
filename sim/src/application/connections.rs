//! The TCP connections and listeners of all hosts in one run.
//!
//! This models what a program can observe of Linux, not its packets. Each segment is a [message](super::messages), which is sent
//! again until it arrives. The receiver puts segments back in order. There are no acknowledgements: a reader opens the window of
//! its peer directly.
//!
//! | Event | The peer sees |
//! |---|---|
//! | a socket is dropped, or its process ends | the end of the stream, or a reset if there was unread data |
//! | data reaches such a socket | a reset |
//! | a host loses power | nothing; after the restart, its next segment causes a reset |
//! | a segment is lost for 15 minutes | nothing; the sender times out |

use core::task::{Context, Poll, Waker};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use tokio::io::ReadBuf;
use xxhash_rust::xxh3::xxh3_64;

use super::journal::lane_of;
use super::messages::{Envelope, Messages, Payload};
use super::settings::ip_address;
use crate::kit::faults::Cut;
use crate::kit::runtime::choice::below;

/// Bytes that a socket can send before its peer has read them.
const WINDOW_BYTES: usize = 256 * 1024;
/// Maximum length of a segment, in bytes.
const SEGMENT_BYTES_MAX: usize = 8 * 1024;
/// Bytes of a segment that the timeline shows.
const SHOWN_BYTES: usize = 60;
/// Times after which Linux gives up an attempt to connect, and a segment, in milliseconds.
const CONNECT_TIMEOUT: u64 = 127_000;
const SEND_TIMEOUT: u64 = 900_000;
/// The ports of sockets that do not choose one.
const EPHEMERAL_PORTS: core::ops::Range<u16> = 32_768..61_000;

/// Identifies a socket or a listener. Those of one host are adjacent, in the order of their creation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct SocketId {
    pub(super) host: u64,
    number: u64,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoint {
    pub(super) id: SocketId,
    pub(super) local: SocketAddr,
    pub(super) peer: SocketAddr,
}

#[derive(Clone)]
pub(super) struct Connections {
    messages: Messages,
    table: Arc<Mutex<Table>>,
}

struct Table {
    listeners: SortedMap<SocketId, Listener>,
    sockets: SortedMap<SocketId, Socket>,
    last_socket_number: u64,
    /// For each host, the number of the last socket before its latest power loss.
    last_before_power_loss: SortedMap<u64, u64>,
    last_port: u16,
    rng: Stream,
}

struct Listener {
    address: SocketAddr,
    backlog: VecDeque<Endpoint>,
    wakers: Vec<Waker>,
}

#[derive(Default)]
struct Socket {
    /// `None` until the connection is established.
    peer: Option<SocketId>,
    /// Number of segments that it has sent.
    next_send_sequence: u64,
    /// Bytes that it has sent, and that its peer has not read.
    unread_bytes: usize,
    /// Number of segments that it has received in order.
    next_receive_sequence: u64,
    /// Segments that have overtaken others.
    out_of_order: SortedMap<u64, Segment>,
    readable: VecDeque<Bytes>,
    has_sent_end: bool,
    has_received_end: bool,
    /// Whether its process no longer has it.
    is_closed: bool,
    error: Option<ErrorKind>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

enum Segment {
    /// The listener has accepted the connection.
    Accept,
    Data(Bytes),
    End,
    Reset,
}

/// A message between two sockets.
struct Packet {
    connections: Connections,
    from: SocketId,
    content: Content,
}

enum Content {
    Connect {
        host: u64,
        source: SocketAddr,
        destination: SocketAddr,
    },
    Segment {
        to: SocketId,
        sequence: u64,
        segment: Segment,
    },
    /// The socket or the listener does not exist.
    Refusal {
        to: SocketId,
    },
}

impl Connections {
    pub(super) fn new(messages: Messages, rng: Stream) -> Connections {
        let table = Table {
            listeners: SortedMap::new(),
            sockets: SortedMap::new(),
            last_socket_number: 0,
            last_before_power_loss: SortedMap::new(),
            last_port: EPHEMERAL_PORTS.start,
            rng,
        };
        Connections { messages, table: Arc::new(Mutex::new(table)) }
    }

    /// Opens a listener, and returns it with its address. Port 0 selects a free port.
    pub(super) fn listen(&self, host: u64, mut address: SocketAddr) -> io::Result<(SocketId, SocketAddr)> {
        let mut table = lock(&self.table);
        if address.port() == 0 {
            address.set_port(table.free_port(host));
        }
        if table.listener_at(host, address.port()).is_some() {
            return Err(ErrorKind::AddrInUse.into());
        }
        let id = table.next_id(host);
        table.listeners.insert(id, Listener { address, backlog: VecDeque::new(), wakers: Vec::new() });
        Ok((id, address))
    }

    pub(super) fn poll_accept(&self, id: SocketId, cx: &Context<'_>) -> Poll<io::Result<Endpoint>> {
        let mut table = lock(&self.table);
        let listener = table.listeners.get_mut(&id).ok_or_else(process_has_ended)?;
        if let Some(endpoint) = listener.backlog.pop_front() {
            return Poll::Ready(Ok(endpoint));
        }
        if !listener.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            listener.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Begins to connect `host` to an address of the host `target`.
    pub(super) fn connect(&self, host: u64, target: u64, peer: SocketAddr) -> Endpoint {
        let mut table = lock(&self.table);
        let id = table.next_id(host);
        let ip = if peer.ip().is_loopback() { peer.ip() } else { ip_address(host) };
        let local = SocketAddr::new(ip, table.free_port(host));
        table.sockets.insert(id, Socket::default());
        self.send(id, Content::Connect { host: target, source: local, destination: peer });
        Endpoint { id, local, peer }
    }

    pub(super) fn poll_connected(&self, id: SocketId, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut table = lock(&self.table);
        let socket = table.open_socket(id)?;
        if socket.peer.is_some() {
            return Poll::Ready(Ok(()));
        }
        if let Some(error) = socket.error {
            return Poll::Ready(Err(error.into()));
        }
        socket.writer = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(super) fn poll_read(
        &self,
        id: SocketId,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut table = lock(&self.table);
        let socket = table.open_socket(id)?;
        if socket.readable.is_empty() && !socket.has_received_end && buffer.remaining() > 0 {
            if let Some(error) = socket.error {
                return Poll::Ready(Err(error.into()));
            }
            socket.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let mut read = 0;
        while buffer.remaining() > 0
            && let Some(first) = socket.readable.front_mut()
        {
            let chunk = first.split_to(first.len().min(buffer.remaining()));
            buffer.put_slice(&chunk);
            read += chunk.len();
            socket.readable.pop_front_if(|first| first.is_empty());
        }
        if let Some(peer) = socket.peer.and_then(|peer| table.sockets.get_mut(&peer)) {
            peer.unread_bytes -= read;
            wake(&mut peer.writer);
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(&self, id: SocketId, cx: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut table = lock(&self.table);
        // TCP keeps no boundaries between writes, so even a short one may arrive in two chunks.
        let is_split = table.rng.chance(1, 16);
        let boundary = if is_split { below(&mut table.rng, bytes.len() + 1) } else { 0 };
        let socket = table.open_socket(id)?;
        if let Some(error) = socket.error {
            return Poll::Ready(Err(error.into()));
        }
        if socket.has_sent_end {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        let length = bytes.len().min(WINDOW_BYTES - socket.unread_bytes);
        if length == 0 && !bytes.is_empty() {
            socket.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        socket.unread_bytes += length;
        let (first, second) = bytes[..length].split_at(boundary.min(length));
        for chunk in first.chunks(SEGMENT_BYTES_MAX).chain(second.chunks(SEGMENT_BYTES_MAX)) {
            self.send_segment(id, socket, Segment::Data(Bytes::copy_from_slice(chunk)));
        }
        Poll::Ready(Ok(length))
    }

    /// Ends the stream that a socket sends.
    pub(super) fn shut_down(&self, id: SocketId) {
        if let Ok(socket) = lock(&self.table).open_socket(id) {
            self.send_end(id, socket);
        }
    }

    /// Closes a socket or a listener.
    pub(super) fn close(&self, id: SocketId) {
        self.close_in(&mut lock(&self.table), id);
    }

    /// Closes all sockets of a host in the order of their creation, which tokio does not keep when it drops tasks.
    pub(super) fn end_process(&self, host: u64, cut: Cut) {
        let mut table = lock(&self.table);
        if cut == Cut::Killed {
            let ids = table.listeners.keys().chain(table.sockets.keys()).filter(|id| id.host == host);
            for id in Vec::from_iter(ids.copied()) {
                self.close_in(&mut table, id);
            }
        } else {
            table.listeners.retain(|id, _| id.host != host);
            table.sockets.retain(|id, _| id.host != host);
            let last = table.last_socket_number;
            table.last_before_power_loss.insert(host, last);
        }
    }

    fn close_in(&self, table: &mut Table, id: SocketId) {
        if let Some(listener) = table.listeners.remove(&id) {
            for endpoint in listener.backlog {
                if let Ok(socket) = table.open_socket(endpoint.id) {
                    self.reset(endpoint.id, socket, ErrorKind::ConnectionAborted);
                }
                self.close_in(table, endpoint.id);
            }
        }
        let Ok(socket) = table.open_socket(id) else { return };
        socket.is_closed = true;
        let unread = core::mem::take(&mut socket.readable);
        if unread.is_empty() {
            self.send_end(id, socket);
        } else {
            self.reset(id, socket, ErrorKind::ConnectionAborted);
        }
        // A closed socket stays while its peer can send, so that its reset follows its data.
        let peer = socket.peer;
        if peer.and_then(|peer| table.sockets.get(&peer)).is_none_or(|peer| peer.is_closed) {
            table.sockets.remove(&id);
            if let Some(peer) = peer {
                table.sockets.remove(&peer);
            }
        }
    }

    fn send_end(&self, id: SocketId, socket: &mut Socket) {
        if socket.error.is_none() && !socket.has_sent_end {
            socket.has_sent_end = true;
            self.send_segment(id, socket, Segment::End);
        }
    }

    fn reset(&self, id: SocketId, socket: &mut Socket, error: ErrorKind) {
        if socket.error.is_none() {
            socket.fail(error);
            self.send_segment(id, socket, Segment::Reset);
        }
    }

    fn send_segment(&self, id: SocketId, socket: &mut Socket, segment: Segment) {
        let Some(to) = socket.peer else { return };
        self.send(id, Content::Segment { to, sequence: socket.next_send_sequence, segment });
        socket.next_send_sequence += 1;
    }

    fn send(&self, from: SocketId, content: Content) {
        let (host, retransmit_for) = match &content {
            Content::Connect { host, .. } => (*host, CONNECT_TIMEOUT),
            Content::Segment { to, .. } | Content::Refusal { to } => (to.host, SEND_TIMEOUT),
        };
        let is_from_process =
            matches!(content, Content::Connect { .. } | Content::Segment { segment: Segment::Data(_), .. });
        let text = content.describe();
        let envelope =
            Envelope { from: lane_of(from.host), to: lane_of(host), is_from_process, retransmit_for, text };
        self.messages.send(envelope, Box::new(Packet { connections: self.clone(), from, content }));
    }

    fn on_connect(&self, from: SocketId, host: u64, source: SocketAddr, destination: SocketAddr) {
        let mut table = lock(&self.table);
        let id = table.next_id(host);
        let listener =
            table.listener_at(host, destination.port()).filter(|listener| listener.accepts(destination));
        let Some(listener) = listener else { return self.send(id, Content::Refusal { to: from }) };
        listener.backlog.push_back(Endpoint { id, local: destination, peer: source });
        for waker in listener.wakers.drain(..) {
            waker.wake();
        }
        let mut socket = Socket { peer: Some(from), ..Socket::default() };
        self.send_segment(id, &mut socket, Segment::Accept);
        table.sockets.insert(id, socket);
    }

    fn on_segment(&self, from: SocketId, to: SocketId, sequence: u64, segment: Segment) {
        let mut table = lock(&self.table);
        let has_sender = table.sockets.contains_key(&from);
        let Some(socket) = table.sockets.get_mut(&to) else {
            if has_sender && !matches!(segment, Segment::Reset) {
                self.send(to, Content::Refusal { to: from });
            }
            return;
        };
        socket.out_of_order.insert(sequence, segment);
        while socket.error.is_none()
            && let Some(segment) = socket.out_of_order.remove(&socket.next_receive_sequence)
        {
            socket.next_receive_sequence += 1;
            match segment {
                Segment::Accept => {
                    socket.peer = Some(from);
                    wake(&mut socket.writer);
                }
                Segment::Data(_) if socket.is_closed => self.reset(to, socket, ErrorKind::ConnectionAborted),
                Segment::Data(bytes) => socket.readable.push_back(bytes),
                Segment::End => socket.has_received_end = true,
                Segment::Reset => socket.handle_reset(),
            }
            wake(&mut socket.reader);
        }
    }
}

impl Payload for Packet {
    fn arrive(self: Box<Self>) {
        let Packet { connections, from, content } = *self;
        match content {
            Content::Connect { host, source, destination } => {
                connections.on_connect(from, host, source, destination);
            }
            Content::Segment { to, sequence, segment } => connections.on_segment(from, to, sequence, segment),
            Content::Refusal { to } => {
                if let Some(socket) = lock(&connections.table).sockets.get_mut(&to) {
                    socket.handle_reset();
                }
            }
        }
    }

    fn is_abandoned(&self) -> bool {
        let table = lock(&self.connections.table);
        match self.content {
            Content::Connect { .. } => !table.sockets.contains_key(&self.from),
            Content::Segment { .. } => table.predates_power_loss(self.from),
            // The peer's next segment would cause another one.
            Content::Refusal { .. } => false,
        }
    }

    fn fail(self: Box<Self>) {
        let Packet { connections, from, content } = *self;
        let mut table = lock(&connections.table);
        let Some(socket) = table.sockets.get_mut(&from) else { return };
        socket.fail(ErrorKind::TimedOut);
        // The stream has a gap, so its end would never reach the peer.
        if socket.is_closed
            && let Content::Segment { to, .. } = content
        {
            connections.send(from, Content::Refusal { to });
        }
    }
}

impl Content {
    fn describe(&self) -> String {
        match self {
            Content::Connect { destination, .. } => format!("TCP: connect to {destination}"),
            Content::Segment { segment: Segment::Accept, .. } => "TCP: accepted".to_owned(),
            Content::Segment { segment: Segment::Data(bytes), .. } => {
                let shown = bytes[..bytes.len().min(SHOWN_BYTES)].escape_ascii();
                format!("TCP: {} bytes with the hash {:016x}: {shown}", bytes.len(), xxh3_64(bytes))
            }
            Content::Segment { segment: Segment::End, .. } => "TCP: end of the stream".to_owned(),
            Content::Segment { segment: Segment::Reset, .. } | Content::Refusal { .. } => {
                "TCP: reset".to_owned()
            }
        }
    }
}

impl Table {
    fn next_id(&mut self, host: u64) -> SocketId {
        self.last_socket_number += 1;
        SocketId { host, number: self.last_socket_number }
    }

    fn free_port(&mut self, host: u64) -> u16 {
        loop {
            let next = self.last_port + 1;
            self.last_port = if EPHEMERAL_PORTS.contains(&next) { next } else { EPHEMERAL_PORTS.start };
            if self.listener_at(host, self.last_port).is_none() {
                return self.last_port;
            }
        }
    }

    fn listener_at(&mut self, host: u64, port: u16) -> Option<&mut Listener> {
        let (&id, _) = self
            .listeners
            .iter()
            .find(|(id, listener)| id.host == host && listener.address.port() == port)?;
        self.listeners.get_mut(&id)
    }

    fn open_socket(&mut self, id: SocketId) -> io::Result<&mut Socket> {
        self.sockets.get_mut(&id).filter(|socket| !socket.is_closed).ok_or_else(process_has_ended)
    }

    /// Checks whether the host of a socket has lost power since its creation.
    fn predates_power_loss(&self, id: SocketId) -> bool {
        self.last_before_power_loss.get(&id.host).is_some_and(|last| id.number <= *last)
    }
}

impl Listener {
    /// Checks whether it is bound to the interface of `destination`.
    fn accepts(&self, destination: SocketAddr) -> bool {
        let ip = self.address.ip();
        ip.is_unspecified() || ip.is_loopback() == destination.ip().is_loopback()
    }
}

impl Socket {
    fn handle_reset(&mut self) {
        self.fail(if self.peer.is_none() {
            ErrorKind::ConnectionRefused
        } else if self.has_received_end {
            ErrorKind::BrokenPipe
        } else {
            ErrorKind::ConnectionReset
        });
    }

    fn fail(&mut self, error: ErrorKind) {
        self.error.get_or_insert(error);
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

fn wake(waiting: &mut Option<Waker>) {
    if let Some(waker) = waiting.take() {
        waker.wake();
    }
}

fn process_has_ended() -> io::Error {
    io::Error::new(ErrorKind::NotConnected, "the process that opened this socket has ended")
}
