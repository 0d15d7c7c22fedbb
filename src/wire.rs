//! The wire format: length-prefixed frames that carry messages, requests and replies over a byte stream.
//!
//! A custom transport can use [`Frame::encode`] and [`decode`] on any ordered stream, such as TCP.
//!
//! ```text
//!   0        1        2                4                8                12
//!   ├────────┼────────┼────────────────┼────────────────┼────────────────┼─────── … ┤
//!   │version │  kind  │  reserved (0)  │ length (bytes) │    checksum    │   body   │
//!   └────────┴────────┴────────────────┴────────────────┴────────────────┴──────────┘
//! ```
//!
//! All numbers are little-endian. The checksum is the low 32 bits of the XXH3-64 hash of the body. It detects bugs on
//! either side of the connection, and does not replace TLS. The decoder rejects a frame of another version, and skips a
//! frame of an unknown *kind*, so later releases can add kinds.
//!
//! Decoding does not panic on any input. A body is limited to [`FRAME_BYTES_MAX`], and [`codec`] limits what decoding
//! it can allocate.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use self::codec::CodecError;
pub use crate::base::codec;
use crate::base::primitives::to_usize;
use crate::node::{Message, Reply, Request};

/// Version of the frames that this build writes and reads.
pub const VERSION: u8 = 1;
/// Length of the header in bytes.
pub const HEADER_BYTES: usize = 12;
/// Maximum length of a body in bytes.
pub const FRAME_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum size of a request in bytes: 4 MiB, and 64 KiB of headroom. Replies and messages between nodes, such as
/// snapshots, may use the full [`FRAME_BYTES_MAX`].
pub(crate) const REQUEST_BYTES_MAX: usize = FRAME_BYTES_MAX / 4 + 64 * 1024;

/// Content of one frame.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Frame {
    /// A message from one node to another.
    Message(Message),
    /// A request.
    Request {
        /// ID of the request. The caller chooses it, and it must be unique on this stream.
        id: u64,
        /// The request.
        request: Request,
    },
    /// The reply to a request.
    Reply {
        /// ID of the request.
        id: u64,
        /// The reply.
        reply: Reply,
    },
}

/// An error in encoding or decoding a frame. After a decoding error, close the stream.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The frame has another version. Upgrade the older side.
    #[error(
        "the frame has version {found}, but this build reads only version {VERSION}: upgrade the older side"
    )]
    Version {
        /// The version in the frame.
        found: u8,
    },
    /// The body exceeds [`FRAME_BYTES_MAX`], or the bytes are not the start of a frame.
    #[error("the frame claims {length} bytes; at most {FRAME_BYTES_MAX} are allowed")]
    TooLong {
        /// The length in the frame.
        length: usize,
    },
    /// Reserved bits are set: the bytes are not the start of a frame.
    #[error("reserved bits of the frame are set: {found:#06x}")]
    Reserved {
        /// Value of the reserved bits.
        found: u16,
    },
    /// The body was changed after the sender computed its checksum.
    #[error("the checksum of a frame of kind {kind} does not match: {found:#010x}, not {expected:#010x}")]
    Checksum {
        /// The kind of the frame.
        kind: u8,
        /// Checksum of the body.
        found: u32,
        /// Checksum in the header.
        expected: u32,
    },
    /// The body cannot be decoded as a value of its kind.
    #[error("the body of a frame of kind {kind} cannot be read: {error}")]
    Body {
        /// The kind of the frame.
        kind: u8,
        /// Reason why it cannot be decoded.
        error: CodecError,
    },
}

/// The result of [`decode`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Decoded {
    /// A complete frame.
    Frame(Frame),
    /// A frame of an unknown kind. It was skipped.
    Skipped {
        /// Kind of the frame.
        kind: u8,
    },
    /// The frame is not complete yet.
    Incomplete {
        /// The number of bytes missing from the header or, once the header is complete, from the whole frame.
        missing: usize,
    },
}

/// Estimated length of a message's body, without any Raft entries in it.
const MESSAGE_BASE_BYTES: usize = 64;

const KIND_MESSAGE: u8 = 1;
const KIND_REQUEST: u8 = 2;
const KIND_REPLY: u8 = 3;

impl Frame {
    /// Encodes the frame, including its header.
    ///
    /// # Errors
    ///
    /// Returns [`WireError::TooLong`] if the body exceeds [`FRAME_BYTES_MAX`]. The limits on commands and appends keep
    /// messages between nodes below that size, but the answer of a state machine can exceed it.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + self.estimated_body_bytes());
        match self {
            Frame::Message(message) => encode_frame(KIND_MESSAGE, message, &mut bytes, FRAME_BYTES_MAX),
            Frame::Request { id, request } => {
                encode_frame(KIND_REQUEST, &(id, request), &mut bytes, FRAME_BYTES_MAX)
            }
            Frame::Reply { id, reply } => encode_frame(KIND_REPLY, &(id, reply), &mut bytes, FRAME_BYTES_MAX),
        }?;
        Ok(Bytes::from(bytes))
    }

    /// Returns the capacity to reserve for the body. It is exact for a request or a reply, and an estimate for a message,
    /// because measuring a message with many entries takes longer than growing the buffer.
    fn estimated_body_bytes(&self) -> usize {
        match self {
            Frame::Request { id, request } => codec::encoded_length(&(id, request)),
            Frame::Reply { id, reply } => reply_body_bytes(*id, reply),
            Frame::Message(Message::Raft(message)) => MESSAGE_BASE_BYTES + message.estimated_entries_bytes(),
            Frame::Message(_) => MESSAGE_BASE_BYTES,
        }
    }

    /// Decodes a body. Returns `None` if its kind is unknown.
    fn decode_body(kind: u8, body: &[u8]) -> Result<Option<Frame>, CodecError> {
        let frame = match kind {
            KIND_MESSAGE => Frame::Message(codec::decode(body)?),
            KIND_REQUEST => {
                let (id, request) = codec::decode(body)?;
                Frame::Request { id, request }
            }
            KIND_REPLY => {
                let (id, reply) = codec::decode(body)?;
                Frame::Reply { id, reply }
            }
            _ => return Ok(None),
        };
        Ok(Some(frame))
    }
}

/// Returns the length of the body of a [`Frame::Reply`].
pub(crate) fn reply_body_bytes(id: u64, reply: &Reply) -> usize {
    codec::encoded_length(&(id, reply))
}

/// Appends a [`Frame::Request`] to `bytes`, without moving the request into a frame. It may have [`REQUEST_BYTES_MAX`].
#[cfg(feature = "quic-base")]
pub(crate) fn encode_request(id: u64, request: &Request, bytes: &mut Vec<u8>) -> Result<(), WireError> {
    encode_frame(KIND_REQUEST, &(&id, request), bytes, REQUEST_BYTES_MAX)
}

/// Appends a [`Frame::Reply`] to `bytes`, without moving the reply into a frame.
#[cfg(feature = "quic-base")]
pub(crate) fn encode_reply(id: u64, reply: &Reply, bytes: &mut Vec<u8>) -> Result<(), WireError> {
    encode_frame(KIND_REPLY, &(&id, reply), bytes, FRAME_BYTES_MAX)
}

/// Appends a frame to `bytes`. Fails, and leaves `bytes` unchanged, if the body is longer than `body_bytes_max`.
fn encode_frame(
    kind: u8,
    body: &impl Serialize,
    bytes: &mut Vec<u8>,
    body_bytes_max: usize,
) -> Result<(), WireError> {
    let frame_start = bytes.len();
    // The header is filled in once the body is known.
    bytes.extend_from_slice(&[0; HEADER_BYTES]);
    codec::encode_into(body, bytes);
    let (mut header, body) = bytes[frame_start..].split_at_mut(HEADER_BYTES);
    let length = body.len();
    let length_field = match u32::try_from(length) {
        Ok(length_field) if length <= body_bytes_max => length_field,
        Ok(_) | Err(_) => {
            bytes.truncate(frame_start);
            return Err(WireError::TooLong { length });
        }
    };
    let reserved = 0;
    header.put_u8(VERSION);
    header.put_u8(kind);
    header.put_u16_le(reserved);
    header.put_u32_le(length_field);
    header.put_u32_le(checksum(body));
    Ok(())
}

/// Decodes the first frame in `buffer` and removes it. An incomplete frame stays in the buffer.
///
/// # Errors
///
/// Fails if the bytes are not a valid frame.
pub fn decode(buffer: &mut BytesMut) -> Result<Decoded, WireError> {
    let Some(mut header) = buffer.get(..HEADER_BYTES) else {
        return Ok(Decoded::Incomplete { missing: HEADER_BYTES - buffer.len() });
    };
    let version = header.get_u8();
    let kind = header.get_u8();
    let reserved = header.get_u16_le();
    let length = to_usize(header.get_u32_le());
    let expected_checksum = header.get_u32_le();
    if version != VERSION {
        return Err(WireError::Version { found: version });
    }
    if reserved != 0 {
        return Err(WireError::Reserved { found: reserved });
    }
    if length > FRAME_BYTES_MAX {
        return Err(WireError::TooLong { length });
    }
    let frame_length = HEADER_BYTES + length;
    if buffer.len() < frame_length {
        return Ok(Decoded::Incomplete { missing: frame_length - buffer.len() });
    }
    let decoded = verify_and_decode_body(kind, &buffer[HEADER_BYTES..frame_length], expected_checksum);
    buffer.advance(frame_length);
    decoded
}

fn verify_and_decode_body(kind: u8, body: &[u8], expected_checksum: u32) -> Result<Decoded, WireError> {
    let actual_checksum = checksum(body);
    if actual_checksum != expected_checksum {
        return Err(WireError::Checksum { kind, found: actual_checksum, expected: expected_checksum });
    }
    match Frame::decode_body(kind, body) {
        Ok(Some(frame)) => Ok(Decoded::Frame(frame)),
        Ok(None) => Ok(Decoded::Skipped { kind }),
        Err(error) => Err(WireError::Body { kind, error }),
    }
}

/// Returns the low 32 bits of the body's XXH3-64 hash.
fn checksum(body: &[u8]) -> u32 {
    let [b0, b1, b2, b3, ..] = xxh3_64(body).to_le_bytes();
    u32::from_le_bytes([b0, b1, b2, b3])
}
