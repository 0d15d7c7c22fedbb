//! Shared by both ends of a connection: identification of the peer, reading of frames, and reasons for closing.
//!
//! All connections use quinn's async API. Driving `quinn-proto` from the node's task would barely lower the latency of a
//! write, and would need a second implementation of dialing, admission and certificate renewal.

mod close_reason;
pub(super) mod closing;
mod congestion;
pub(super) mod dial;
pub(super) mod endpoint;
pub(super) mod names;
pub(super) mod quota;
pub(super) mod reason;
pub(super) mod renewal;
pub(super) mod rotation;
pub(super) mod socket;
pub(super) mod timeouts;
pub(super) mod trust;
mod udp;
mod writer;

use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use quinn::{Connection, ConnectionError, RecvStream, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::time::{Instant, timeout, timeout_at};

pub use self::close_reason::CloseReason;
use self::quota::Reservation;
use self::reason::RejectionCause;
use self::writer::CHUNK_BYTES;
pub(super) use self::writer::{BULK_PRIORITY, FrameWriter, WriterQueue};
use super::{Identity, IdentityError};
use crate::application::access::Denial;
use crate::base::id::ClusterName;
use crate::base::primitives::lock;
use crate::wire::{self, Decoded, Frame, HEADER_BYTES};

/// Size up to which a frame is read without a reservation in the memory quota. A larger frame is called long.
const QUOTA_EXEMPT_BYTES_MAX: usize = 4 * 1024;

/// Request ID in the reply with which a node announces that it stops reading a stream. No real request has this ID.
pub(super) const GOODBYE_ID: u64 = 0;

/// The [codes](CloseReason::code) with which a node rejects a connection before it reads a request.
const EARLY_REJECTION_CODES: [u32; 5] = [
    1, // `Nameless` and `Untrusted`
    2, // `OtherCluster`
    3, // `OwnIdentity`
    4, // `NotANode`
    7, // `TooManyClients`
];

/// Checks whether the node rejected the connection before it read a request.
pub(super) fn was_rejected_before_request(error: &ConnectionError) -> bool {
    let ConnectionError::ApplicationClosed(close) = error else { return false };
    EARLY_REJECTION_CODES.iter().any(|code| close.error_code == VarInt::from_u32(*code))
}

/// Checks whether the node, after the handshake, rejected our certificate as untrusted or as naming no known role.
pub(super) fn is_certificate_rejected_after_handshake(error: &ConnectionError) -> bool {
    let ConnectionError::ApplicationClosed(close) = error else { return false };
    // The code of a close reason does not depend on its message, so an empty one will do.
    let untrusted_code = CloseReason::Untrusted(String::new()).code();
    close.error_code == VarInt::from_u32(untrusted_code)
}

/// Shortest and longest interval between two checks whether the node has completed the handshake.
const HANDSHAKE_POLL_MIN: Duration = Duration::from_micros(500);
const HANDSHAKE_POLL_MAX: Duration = Duration::from_millis(10);

/// Waits until the node has accepted our certificate.
///
/// A TLS 1.3 client may send data before that, and the data would be lost if the node rejects the certificate.
pub(super) async fn wait_until_accepted(connection: Connection) -> Result<Connection, ConnectionError> {
    // quinn has no future for the server's HANDSHAKE_DONE frame, so poll the count of those received.
    while connection.stats().frame_rx.handshake_done == 0 {
        let interval = (connection.rtt() / 4).clamp(HANDSHAKE_POLL_MIN, HANDSHAKE_POLL_MAX);
        // If the timeout fires, the connection is still open.
        if let Ok(error) = timeout(interval, connection.closed()).await {
            return Err(error);
        }
    }
    Ok(connection)
}

/// Returns the certificate chain of the peer. It is never empty, and starts with the peer's own certificate.
fn peer_chain(connection: &Connection) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let tls_identity = connection.peer_identity().ok_or(IdentityError::Missing)?;
    match tls_identity.downcast::<Vec<CertificateDer<'static>>>() {
        Ok(chain) if !chain.is_empty() => Ok(*chain),
        Ok(_) | Err(_) => Err(IdentityError::Missing),
    }
}

/// Reads the identity from the peer's certificate, and checks that it belongs to `cluster`.
pub(super) fn peer_identity(connection: &Connection, cluster: &ClusterName) -> Result<Identity, CloseReason> {
    let chain = peer_chain(connection)?;
    let identity = Identity::of(&chain[0])?;
    if identity.cluster != *cluster {
        let ours = cluster.to_string();
        let theirs = identity.to_string();
        return Err(CloseReason::OtherCluster { ours, theirs });
    }
    Ok(identity)
}

/// A time that one task records and another reads. It is `None` until it is first recorded.
type SharedInstant = Arc<Mutex<Option<Instant>>>;

/// Reads frames from a stream in order.
pub(super) struct FrameReader {
    stream: RecvStream,
    buffer: BytesMut,
    /// Maximum size of a frame's body in bytes.
    body_bytes_max: usize,
    /// Maximum time for each chunk ([`CHUNK_BYTES`]) of a frame that has begun to arrive.
    chunk_timeout: Duration,
    /// Deadline for the current chunk; `None` until its first byte has arrived.
    chunk_deadline: Option<Instant>,
    /// Memory reserved for a long frame; `None` if this reader has no quota. The whole frame is reserved at once, because
    /// partial reservations could deadlock.
    reservation: Option<Reservation>,
    /// Encoded size of the frame that was read last.
    last_frame_bytes: usize,
    /// Number of bytes that the frame at the start of the buffer lacked when it was last found incomplete.
    missing_bytes: usize,
    /// A cell, shared with an observer, for the time at which bytes of an incomplete frame last arrived. `None` if there is
    /// no observer.
    last_progress_at: Option<SharedInstant>,
}

impl FrameReader {
    pub(super) fn new(stream: RecvStream, chunk_timeout: Duration, body_bytes_max: usize) -> FrameReader {
        FrameReader {
            stream,
            buffer: BytesMut::new(),
            body_bytes_max,
            chunk_timeout,
            chunk_deadline: None,
            reservation: None,
            last_frame_bytes: 0,
            missing_bytes: 0,
            last_progress_at: None,
        }
    }

    /// Records in `last_progress_at` when more of an incomplete frame has arrived.
    pub(super) fn with_progress_tracking(self, last_progress_at: SharedInstant) -> FrameReader {
        FrameReader { last_progress_at: Some(last_progress_at), ..self }
    }

    /// Counts the memory of long frames in `reservation`, and waits for that memory before it reads them.
    pub(super) fn with_reservation(self, reservation: Reservation) -> FrameReader {
        FrameReader { reservation: Some(reservation), ..self }
    }

    /// Takes the memory reserved for the last frame. Returns `None` if this reader has no quota.
    ///
    /// The reservation is empty for a frame of at most [`QUOTA_EXEMPT_BYTES_MAX`].
    pub(super) fn take_last_reservation(&mut self) -> Option<Reservation> {
        self.reservation.as_mut().map(Reservation::take_all)
    }

    pub(super) fn last_frame_bytes(&self) -> usize {
        self.last_frame_bytes
    }

    /// Returns the number of bytes that were read, and not yet decoded.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Waits for the next frame; returns `None` when the stream has ended or was reset.
    ///
    /// Skips frames of unknown kinds. Cancelling the wait loses no data.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>, CloseReason> {
        loop {
            if let Some(frame) = self.next_buffered()? {
                return Ok(Some(frame));
            }
            if self.buffer.len() + self.missing_bytes > HEADER_BYTES + self.body_bytes_max {
                return Err(CloseReason::TooLong(self.body_bytes_max));
            }
            let is_stream_open = self.read_more(self.missing_bytes).await?;
            if !is_stream_open {
                return Ok(None);
            }
        }
    }

    /// Like [`next`](Self::next), but returns `None` instead of reading from the stream.
    pub(super) fn next_buffered(&mut self) -> Result<Option<Frame>, CloseReason> {
        loop {
            let buffered_bytes = self.buffer.len();
            match wire::decode(&mut self.buffer)? {
                Decoded::Frame(frame) => {
                    self.on_frame_removed(buffered_bytes);
                    return Ok(Some(frame));
                }
                Decoded::Skipped { kind } => {
                    self.on_frame_removed(buffered_bytes);
                    // Release the memory that was reserved for the skipped frame.
                    drop(self.take_last_reservation());
                    tracing::debug!(kind, "skipped a frame of unknown kind");
                }
                Decoded::Incomplete { missing } => {
                    self.missing_bytes = missing;
                    return Ok(None);
                }
            }
        }
    }

    /// Updates the state after a frame was removed from the buffer, which had `previous_buffer_bytes` before.
    fn on_frame_removed(&mut self, previous_buffer_bytes: usize) {
        self.chunk_deadline = None;
        self.last_frame_bytes = previous_buffer_bytes - self.buffer.len();
        // An empty buffer would keep the capacity of its longest frame.
        if self.buffer.is_empty() && previous_buffer_bytes > CHUNK_BYTES {
            self.buffer = BytesMut::new();
        }
    }

    /// Reserves memory for the whole frame, and reads more of it. Returns `false` if the stream has ended or failed.
    async fn read_more(&mut self, missing_bytes: usize) -> Result<bool, CloseReason> {
        let frame_bytes = self.buffer.len() + missing_bytes;
        if frame_bytes > QUOTA_EXEMPT_BYTES_MAX
            && let Some(reservation) = &mut self.reservation
        {
            let deadline = *self.chunk_deadline.get_or_insert_with(|| Instant::now() + self.chunk_timeout);
            let grow_result = timeout_at(deadline, reservation.grow_to(frame_bytes)).await;
            grow_result.map_err(|_| CloseReason::NoRoom(self.chunk_timeout))?;
        }
        let read_bytes_max = if self.reservation.is_some() {
            // Read no more than is reserved or exempt from the quota.
            missing_bytes.clamp(QUOTA_EXEMPT_BYTES_MAX, CHUNK_BYTES)
        } else {
            CHUNK_BYTES
        };
        let is_ordered = true;
        let read_future = self.stream.read_chunk(read_bytes_max, is_ordered);
        let has_frame_begun = !self.buffer.is_empty();
        // A stream may be idle between two frames for any time.
        let read_result = if has_frame_begun {
            let deadline = *self.chunk_deadline.get_or_insert_with(|| Instant::now() + self.chunk_timeout);
            timeout_at(deadline, read_future).await.map_err(|_| CloseReason::Stalled(self.chunk_timeout))?
        } else {
            read_future.await
        };
        let Ok(Some(received)) = read_result else { return Ok(false) };
        // The deadline restarts with each multiple of `CHUNK_BYTES`.
        let completes_chunk = (self.buffer.len() % CHUNK_BYTES) + received.bytes.len() >= CHUNK_BYTES;
        if completes_chunk {
            self.chunk_deadline = None;
        }
        if has_frame_begun && let Some(last_progress_at) = &self.last_progress_at {
            *lock(last_progress_at) = Some(Instant::now());
        }
        self.buffer.extend_from_slice(&received.bytes);
        Ok(true)
    }
}

/// Describes why a connection failed, and whose certificate is at fault. In the messages, "its" means the peer's.
pub(super) fn describe_failure(error: &ConnectionError, cluster: &ClusterName) -> String {
    let text = error.to_string();
    // If the peer closed the connection, it rejected our certificate; otherwise we rejected the peer's.
    let is_closed_by_peer = matches!(error, ConnectionError::ConnectionClosed(_));
    let certificate_owner = if is_closed_by_peer { "our" } else { "its" };
    match RejectionCause::of_handshake_error(error) {
        RejectionCause::OtherAuthority => {
            let trusted_ca_owner = if is_closed_by_peer { "its" } else { "ours" };
            format!(
                "{certificate_owner} certificate was issued by another authority than {trusted_ca_owner} ({text}); nodes in different processes need certificates from the same CA: create them with `init` and `join`, or with `certs`"
            )
        }
        RejectionCause::OtherName if is_closed_by_peer => format!(
            "our certificate is not valid for this use: check its extended key usages, and the constraints of its CA ({text})"
        ),
        RejectionCause::OtherName => {
            format!("its certificate is not that of a node of cluster {:?} ({text})", cluster.as_str())
        }
        RejectionCause::Expired => Denial::expired_certificate_reason(certificate_owner, &text),
        RejectionCause::NoCertificate => format!("no certificate was presented ({text})"),
        RejectionCause::OtherProtocol => format!("the peer uses another version of the protocol ({text})"),
        RejectionCause::HandshakeFailed
        | RejectionCause::Untrusted
        | RejectionCause::OwnIdentity
        | RejectionCause::InvalidData
        | RejectionCause::FrameStalled
        | RejectionCause::RepliesUnread
        | RejectionCause::LimitReached
        | RejectionCause::TooManyHandshakes
        | RejectionCause::TooManyFailures => text,
    }
}
