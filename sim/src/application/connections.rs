//! The TCP connections and listeners of all hosts in one run.
//!
//! This models what a program can observe of Linux, not its packets. Each segment is a [message](super::messages), which is sent
//! again until it arrives. The receiver puts segments back in order. There are no acknowledgements: a read frees space in the
//! peer's send window at once.
//!
//! | Event | The peer sees |
//! |---|---|
//! | a socket is dropped, or its process ends | the end of the stream, or a reset if there was unread data |
//! | data reaches a closed socket | a reset |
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

use super::journal::program_lane;
use super::messages::{Envelope, Messages, Payload};
use super::settings::ip_address;
use crate::kit::faults::CrashMode;
use crate::kit::runtime::choice::below;

/// Bytes that a socket can send before its peer has read them.
const WINDOW_BYTES: usize = 256 * 1024;
/// Maximum length of a segment, in bytes.
const SEGMENT_BYTES_MAX: usize = 8 * 1024;
/// Bytes of a segment that the timeline shows.
const PREVIEW_BYTES: usize = 60;
/// Time after which Linux gives up an attempt to connect, in milliseconds.
const CONNECT_TIMEOUT_MS: u64 = 127_000;
/// Time after which Linux stops retransmitting a segment, in milliseconds.
const SEND_TIMEOUT_MS: u64 = 900_000;
/// The ports of sockets that do not choose one.
const EPHEMERAL_PORTS: core::ops::Range<u16> = 32_768..61_000;

/// Identifies a socket or a listener. IDs sort by host, and then in the order of creation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct SocketId {
    pub(super) host: u64,
    /// Counts the sockets and listeners of all hosts, from 1.
    number: u64,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoint {
    pub(super) id: SocketId,
    pub(super) local_address: SocketAddr,
    pub(super) peer_address: SocketAddr,
}

/// The TCP stack of all hosts. Clones share it.
#[derive(Clone)]
pub(super) struct Connections {
    messages: Messages,
    table: Arc<Mutex<SocketTable>>,
}

struct SocketTable {
    listeners: SortedMap<SocketId, Listener>,
    sockets: SortedMap<SocketId, Socket>,
    last_socket_number: u64,
    /// By host: the value of `last_socket_number` when that host last lost power.
    last_socket_before_power_loss: SortedMap<u64, u64>,
    /// The ephemeral port that was allocated last, on any host.
    last_ephemeral_port: u16,
    /// Decides where writes are split.
    rng: Stream,
}

struct Listener {
    address: SocketAddr,
    /// Established connections that the program has not accepted yet.
    backlog: VecDeque<Endpoint>,
    /// The tasks that wait in `accept`.
    wakers: Vec<Waker>,
}

#[derive(Default)]
struct Socket {
    /// The socket at the other end. `None` until the connection is established.
    peer_id: Option<SocketId>,
    /// Sequence number of the next segment to send. Unlike in TCP, it counts segments and not bytes.
    next_send_sequence: u64,
    /// The used part of the send window: bytes that were sent, and that the peer has not read.
    bytes_unread_by_peer: usize,
    /// Sequence number of the next segment to process.
    next_receive_sequence: u64,
    /// Segments that have overtaken others, by sequence number.
    out_of_order: SortedMap<u64, Segment>,
    receive_buffer: VecDeque<Bytes>,
    has_sent_fin: bool,
    has_received_fin: bool,
    /// Whether the program has dropped the socket, or its process has ended.
    is_closed: bool,
    /// The first error of the connection. All later writes return it, and so do reads that would have to wait.
    error: Option<ErrorKind>,
    read_waker: Option<Waker>,
    write_waker: Option<Waker>,
}

enum Segment {
    /// The listener has put the connection into its backlog.
    SynAck,
    Data(Bytes),
    Fin,
    Reset,
}

/// A message between two sockets.
struct Packet {
    connections: Connections,
    from: SocketId,
    kind: PacketKind,
}

enum PacketKind {
    /// A request to connect.
    Syn {
        destination_host: u64,
        source: SocketAddr,
        destination: SocketAddr,
    },
    Segment {
        to: SocketId,
        sequence: u64,
        segment: Segment,
    },
    /// A reset that takes effect on arrival, even if segments are missing. It refuses a SYN, answers a segment for a socket that
    /// does not exist, or replaces a FIN that can no longer be processed.
    UnsequencedReset {
        to: SocketId,
    },
}

impl Connections {
    pub(super) fn new(messages: Messages, rng: Stream) -> Connections {
        let table = SocketTable {
            listeners: SortedMap::new(),
            sockets: SortedMap::new(),
            last_socket_number: 0,
            last_socket_before_power_loss: SortedMap::new(),
            last_ephemeral_port: EPHEMERAL_PORTS.start,
            rng,
        };
        Connections { messages, table: Arc::new(Mutex::new(table)) }
    }

    /// Opens a listener, and returns it with its address. Port 0 selects a free port.
    pub(super) fn listen(&self, host: u64, mut address: SocketAddr) -> io::Result<(SocketId, SocketAddr)> {
        let mut table = lock(&self.table);
        if address.port() == 0 {
            address.set_port(table.allocate_port(host));
        }
        if table.listener_at(host, address.port()).is_some() {
            return Err(ErrorKind::AddrInUse.into());
        }
        let id = table.allocate_id(host);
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

    /// Creates a socket on `host`, and sends a SYN to `peer_host`, which has the address `peer_address`.
    pub(super) fn connect(&self, host: u64, peer_host: u64, peer_address: SocketAddr) -> Endpoint {
        let mut table = lock(&self.table);
        let id = table.allocate_id(host);
        let local_ip = if peer_address.ip().is_loopback() { peer_address.ip() } else { ip_address(host) };
        let local_address = SocketAddr::new(local_ip, table.allocate_port(host));
        table.sockets.insert(id, Socket::default());
        let syn =
            PacketKind::Syn { destination_host: peer_host, source: local_address, destination: peer_address };
        self.send(id, syn);
        Endpoint { id, local_address, peer_address }
    }

    pub(super) fn poll_connected(&self, id: SocketId, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut table = lock(&self.table);
        let socket = table.live_socket_mut(id)?;
        if socket.peer_id.is_some() {
            return Poll::Ready(Ok(()));
        }
        if let Some(error) = socket.error {
            return Poll::Ready(Err(error.into()));
        }
        socket.write_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(super) fn poll_read(
        &self,
        id: SocketId,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut table = lock(&self.table);
        let socket = table.live_socket_mut(id)?;
        let awaits_data = socket.receive_buffer.is_empty() && !socket.has_received_fin;
        if awaits_data && buffer.remaining() > 0 {
            if let Some(error) = socket.error {
                return Poll::Ready(Err(error.into()));
            }
            socket.read_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let mut bytes_read = 0;
        while buffer.remaining() > 0
            && let Some(front_chunk) = socket.receive_buffer.front_mut()
        {
            let chunk = front_chunk.split_to(front_chunk.len().min(buffer.remaining()));
            buffer.put_slice(&chunk);
            bytes_read += chunk.len();
            socket.receive_buffer.pop_front_if(|front_chunk| front_chunk.is_empty());
        }
        if let Some(peer_id) = socket.peer_id
            && let Some(peer_socket) = table.sockets.get_mut(&peer_id)
        {
            peer_socket.bytes_unread_by_peer -= bytes_read;
            wake(&mut peer_socket.write_waker);
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(&self, id: SocketId, cx: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut table = lock(&self.table);
        // TCP keeps no boundaries between writes, so even a short one may arrive in two chunks.
        let is_split = table.rng.chance(1, 16);
        // A split at 0 leaves the head empty, so the write stays whole.
        let head_length = if is_split { below(&mut table.rng, bytes.len() + 1) } else { 0 };
        let socket = table.live_socket_mut(id)?;
        if let Some(error) = socket.error {
            return Poll::Ready(Err(error.into()));
        }
        if socket.has_sent_fin {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        let length = bytes.len().min(WINDOW_BYTES - socket.bytes_unread_by_peer);
        let is_window_full = length == 0 && !bytes.is_empty();
        if is_window_full {
            socket.write_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        socket.bytes_unread_by_peer += length;
        let (head, tail) = bytes[..length].split_at(head_length.min(length));
        for chunk in head.chunks(SEGMENT_BYTES_MAX).chain(tail.chunks(SEGMENT_BYTES_MAX)) {
            self.send_segment(id, socket, Segment::Data(Bytes::copy_from_slice(chunk)));
        }
        Poll::Ready(Ok(length))
    }

    /// Shuts down the write half of a socket, by sending a FIN.
    pub(super) fn shut_down_write(&self, id: SocketId) {
        if let Ok(socket) = lock(&self.table).live_socket_mut(id) {
            self.send_fin(id, socket);
        }
    }

    /// Closes a socket or a listener.
    pub(super) fn close(&self, id: SocketId) {
        self.close_in_table(&mut lock(&self.table), id);
    }

    /// Closes the sockets and listeners of a host whose process has ended.
    ///
    /// If only the process ends ([`CrashMode::Killed`]), this closes them in the order of their creation, because tokio drops tasks in
    /// an order that no seed controls. Every other `crash_mode` is a power loss, after which they vanish without sending anything.
    pub(super) fn end_process(&self, host: u64, crash_mode: CrashMode) {
        let mut table = lock(&self.table);
        if crash_mode == CrashMode::Killed {
            let ids = table.listeners.keys().chain(table.sockets.keys()).filter(|id| id.host == host);
            for id in Vec::from_iter(ids.copied()) {
                self.close_in_table(&mut table, id);
            }
        } else {
            table.listeners.retain(|id, _| id.host != host);
            table.sockets.retain(|id, _| id.host != host);
            let last_socket_number = table.last_socket_number;
            table.last_socket_before_power_loss.insert(host, last_socket_number);
        }
    }

    /// Like [`close`](Self::close), for a caller that has locked the table.
    fn close_in_table(&self, table: &mut SocketTable, id: SocketId) {
        if let Some(listener) = table.listeners.remove(&id) {
            for endpoint in listener.backlog {
                if let Ok(socket) = table.live_socket_mut(endpoint.id) {
                    self.abort(endpoint.id, socket, ErrorKind::ConnectionAborted);
                }
                self.close_in_table(table, endpoint.id);
            }
        }
        let Ok(socket) = table.live_socket_mut(id) else { return };
        socket.is_closed = true;
        let unread_chunks = core::mem::take(&mut socket.receive_buffer);
        if unread_chunks.is_empty() {
            self.send_fin(id, socket);
        } else {
            self.abort(id, socket, ErrorKind::ConnectionAborted);
        }
        // A closed socket stays in the table while its peer can send. It answers further data with a reset that has a sequence
        // number, and therefore cannot overtake the data that the socket has sent.
        let peer_id = socket.peer_id;
        let peer_socket = peer_id.and_then(|peer_id| table.sockets.get(&peer_id));
        let can_peer_send = peer_socket.is_some_and(|peer_socket| !peer_socket.is_closed);
        if !can_peer_send {
            table.sockets.remove(&id);
            if let Some(peer_id) = peer_id {
                table.sockets.remove(&peer_id);
            }
        }
    }

    fn send_fin(&self, id: SocketId, socket: &mut Socket) {
        if socket.error.is_none() && !socket.has_sent_fin {
            socket.has_sent_fin = true;
            self.send_segment(id, socket, Segment::Fin);
        }
    }

    /// Fails a socket with `error`, and sends a reset to its peer, unless the socket has already failed.
    fn abort(&self, id: SocketId, socket: &mut Socket, error: ErrorKind) {
        if socket.error.is_none() {
            socket.fail(error);
            self.send_segment(id, socket, Segment::Reset);
        }
    }

    fn send_segment(&self, id: SocketId, socket: &mut Socket, segment: Segment) {
        let Some(to) = socket.peer_id else { return };
        self.send(id, PacketKind::Segment { to, sequence: socket.next_send_sequence, segment });
        socket.next_send_sequence += 1;
    }

    fn send(&self, from: SocketId, kind: PacketKind) {
        let (destination_host, retransmit_for_ms) = match &kind {
            PacketKind::Syn { destination_host, .. } => (*destination_host, CONNECT_TIMEOUT_MS),
            PacketKind::Segment { to, .. } | PacketKind::UnsequencedReset { to } => {
                (to.host, SEND_TIMEOUT_MS)
            }
        };
        // The operating system sends everything except SYNs and data, even while the process is paused.
        let is_from_process =
            matches!(kind, PacketKind::Syn { .. } | PacketKind::Segment { segment: Segment::Data(_), .. });
        // The timeline has one lane for the program of each host.
        let envelope = Envelope {
            from: program_lane(from.host),
            to: program_lane(destination_host),
            is_from_process,
            retransmit_for_ms,
            text: kind.describe(),
        };
        self.messages.send(envelope, Box::new(Packet { connections: self.clone(), from, kind }));
    }

    /// Queues a new connection at the listener of `destination` on `host`, or refuses it with a reset.
    fn on_syn(&self, client_id: SocketId, host: u64, source: SocketAddr, destination: SocketAddr) {
        let mut table = lock(&self.table);
        let server_id = table.allocate_id(host);
        let listener = match table.listener_at(host, destination.port()) {
            Some(listener) if listener.is_bound_to_interface_of(destination) => listener,
            Some(_) | None => {
                self.send(server_id, PacketKind::UnsequencedReset { to: client_id });
                return;
            }
        };
        listener.backlog.push_back(Endpoint {
            id: server_id,
            local_address: destination,
            peer_address: source,
        });
        for waker in listener.wakers.drain(..) {
            waker.wake();
        }
        let mut socket = Socket { peer_id: Some(client_id), ..Socket::default() };
        self.send_segment(server_id, &mut socket, Segment::SynAck);
        table.sockets.insert(server_id, socket);
    }

    fn on_segment(&self, from: SocketId, to: SocketId, sequence: u64, segment: Segment) {
        let mut table = lock(&self.table);
        let sender_exists = table.sockets.contains_key(&from);
        let Some(socket) = table.sockets.get_mut(&to) else {
            // The receiver no longer exists, so its host answers with a reset.
            if sender_exists && !matches!(segment, Segment::Reset) {
                self.send(to, PacketKind::UnsequencedReset { to: from });
            }
            return;
        };
        socket.out_of_order.insert(sequence, segment);
        while socket.error.is_none()
            && let Some(segment) = socket.out_of_order.remove(&socket.next_receive_sequence)
        {
            socket.next_receive_sequence += 1;
            match segment {
                Segment::SynAck => {
                    socket.peer_id = Some(from);
                    wake(&mut socket.write_waker);
                }
                Segment::Data(_) if socket.is_closed => self.abort(to, socket, ErrorKind::ConnectionAborted),
                Segment::Data(bytes) => socket.receive_buffer.push_back(bytes),
                Segment::Fin => socket.has_received_fin = true,
                Segment::Reset => socket.handle_reset(),
            }
            wake(&mut socket.read_waker);
        }
    }
}

impl Payload for Packet {
    fn arrive(self: Box<Self>) {
        let Packet { connections, from, kind } = *self;
        match kind {
            PacketKind::Syn { destination_host, source, destination } => {
                connections.on_syn(from, destination_host, source, destination);
            }
            PacketKind::Segment { to, sequence, segment } => {
                connections.on_segment(from, to, sequence, segment)
            }
            PacketKind::UnsequencedReset { to } => {
                if let Some(socket) = lock(&connections.table).sockets.get_mut(&to) {
                    socket.handle_reset();
                }
            }
        }
    }

    /// Checks whether the sender has stopped retransmitting the packet.
    fn is_abandoned(&self) -> bool {
        let table = lock(&self.connections.table);
        match self.kind {
            PacketKind::Syn { .. } => !table.sockets.contains_key(&self.from),
            PacketKind::Segment { .. } => table.predates_power_loss(self.from),
            // Retransmitting this reset does no harm: the peer's next segment would cause another one anyway.
            PacketKind::UnsequencedReset { .. } => false,
        }
    }

    /// Times the sender out, because the packet will never arrive.
    fn fail(self: Box<Self>) {
        let Packet { connections, from, kind } = *self;
        let mut table = lock(&connections.table);
        let Some(socket) = table.sockets.get_mut(&from) else { return };
        socket.fail(ErrorKind::TimedOut);
        // The lost segment leaves a gap in the stream, so the FIN of a closed socket would never be processed. Reset the peer.
        if socket.is_closed
            && let PacketKind::Segment { to, .. } = kind
        {
            connections.send(from, PacketKind::UnsequencedReset { to });
        }
    }
}

impl PacketKind {
    fn describe(&self) -> String {
        match self {
            PacketKind::Syn { destination, .. } => format!("TCP: connect to {destination}"),
            PacketKind::Segment { segment: Segment::SynAck, .. } => "TCP: accepted".to_owned(),
            PacketKind::Segment { segment: Segment::Data(bytes), .. } => {
                let preview = bytes[..bytes.len().min(PREVIEW_BYTES)].escape_ascii();
                format!("TCP: {} bytes with the hash {:016x}: {preview}", bytes.len(), xxh3_64(bytes))
            }
            PacketKind::Segment { segment: Segment::Fin, .. } => "TCP: end of the stream".to_owned(),
            PacketKind::Segment { segment: Segment::Reset, .. } | PacketKind::UnsequencedReset { .. } => {
                "TCP: reset".to_owned()
            }
        }
    }
}

impl SocketTable {
    fn allocate_id(&mut self, host: u64) -> SocketId {
        self.last_socket_number += 1;
        SocketId { host, number: self.last_socket_number }
    }

    /// Returns the next ephemeral port on which `host` has no listener.
    fn allocate_port(&mut self, host: u64) -> u16 {
        loop {
            let next_port = self.last_ephemeral_port + 1;
            self.last_ephemeral_port =
                if EPHEMERAL_PORTS.contains(&next_port) { next_port } else { EPHEMERAL_PORTS.start };
            if self.listener_at(host, self.last_ephemeral_port).is_none() {
                return self.last_ephemeral_port;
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

    /// Returns a socket that has not been closed.
    fn live_socket_mut(&mut self, id: SocketId) -> io::Result<&mut Socket> {
        match self.sockets.get_mut(&id) {
            Some(socket) if !socket.is_closed => Ok(socket),
            Some(_) | None => Err(process_has_ended()),
        }
    }

    /// Checks whether the host of a socket has lost power since the socket was created.
    fn predates_power_loss(&self, id: SocketId) -> bool {
        self.last_socket_before_power_loss
            .get(&id.host)
            .is_some_and(|last_socket_number| id.number <= *last_socket_number)
    }
}

impl Listener {
    /// Checks whether the listener is bound to all interfaces, or to the interface of `destination`. A host has two: loopback
    /// and network.
    fn is_bound_to_interface_of(&self, destination: SocketAddr) -> bool {
        let ip = self.address.ip();
        ip.is_unspecified() || ip.is_loopback() == destination.ip().is_loopback()
    }
}

impl Socket {
    fn handle_reset(&mut self) {
        let is_connecting = self.peer_id.is_none();
        self.fail(if is_connecting {
            ErrorKind::ConnectionRefused
        } else if self.has_received_fin {
            ErrorKind::BrokenPipe
        } else {
            ErrorKind::ConnectionReset
        });
    }

    fn fail(&mut self, error: ErrorKind) {
        self.error.get_or_insert(error);
        wake(&mut self.read_waker);
        wake(&mut self.write_waker);
    }
}

fn wake(waker_slot: &mut Option<Waker>) {
    if let Some(waker) = waker_slot.take() {
        waker.wake();
    }
}

fn process_has_ended() -> io::Error {
    io::Error::new(ErrorKind::NotConnected, "the process that opened this socket has ended")
}
