//! The envelope of requests, local inputs and replies: bytes with a magic prefix, in `Request::QueryStale` or `Reply::Answer`.
//!
//! Flight recordings redact user data, so an envelope keeps it apart from the node's own values. The *kind byte* after the prefix
//! says what the envelope contains:
//!
//! | Kind | Content |
//! |---|---|
//! | below 250 | a value without user data, whose encoding begins with this byte: [`Tagged`] in a request, any type in a reply |
//! | 250 to 252 | an [exchange](super::exchange), or its reply |
//! | 253 | the length of a [`Tagged`] value in one byte, that value, and user data |
//! | 255 | raw bytes without user data |

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::application::access::{self, Sender};
use crate::application::state_machine::stored::{DatabaseReader, ResourceReport, StateReport};
use crate::base::codec;
use crate::base::id::{LogIndex, NodeId};
use crate::cluster_state::enrollment::EnrollmentRequest;
use crate::cluster_state::lineage::Lineage;
use crate::cluster_state::session::Termination;
use crate::node::backup::data::{ExportRequest, ExportResult};
use crate::node::protocol::request::AccessQuery;
use crate::partition::controller::Repairs;
use crate::partition::metadata::FactorChange;
use crate::partition::upkeep::UpkeepResult;

/// The magic prefix of every envelope.
pub(super) const MAGIC: &[u8; 16] = b"\x00\xf1node query\x9c\x41\xe7\x5a";

/// Length of the magic prefix and the kind byte.
pub(super) const HEADER_LENGTH: usize = MAGIC.len() + 1;

// The kind bytes of the table above.
pub(super) const EXCHANGE_REPLY: u8 = 250;
pub(super) const READ_EXCHANGE: u8 = 251;
pub(super) const WRITE_EXCHANGE: u8 = 252;
/// A [`Tagged`] value that is followed by user data.
const WITH_DATA: u8 = 253;
/// Raw bytes without user data.
const VERBATIM: u8 = 255;
/// The kind bytes below this one are the first byte of an encoded value.
const SPECIAL_KIND_MIN: u8 = EXCHANGE_REPLY;

/// Everything that travels in the envelope of a request: requests to the node, inputs of its driver, and results of its jobs.
///
/// Most variants are documented in `NodeRequest`, `LocalInput`, `StoreResult` or `JobResult`, which they encode.
///
/// The position of a variant is its number on the wire. "The data" is the user data that follows the value in an envelope of kind 253.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum Tagged {
    Health,
    Snapshot,
    /// A request about join tokens.
    Enroll(EnrollmentRequest),
    /// The disk, which was full, has free space again.
    SpaceFreed,
    /// The state machine's thread has completed this many log entries or other calls.
    Executed {
        count: usize,
    },
    /// The hash and the size of the state for the divergence check, or `None` if the state could not be hashed.
    Audited(Option<(u64, StateSize)>),
    /// A query on an immutable copy of the state has no answer. The data is the database error. Without data, the query has not run.
    NoAnswer,
    AwaitApplied(LogIndex),
    /// A round of database maintenance has ended, or could not run (`None`). The data is the next request of a state transfer.
    DatabaseMaintained(Option<StateReport>),
    /// The data is a chunk of the database for this peer.
    ChunkRead(NodeId),
    /// The data is the error.
    DatabaseFailed,
    /// A request about the export with this ID.
    Export(u64, ExportRequest),
    /// The result of a job for the export with this ID. The reply to the client has the same form.
    Exported(u64, ExportResult),
    /// A maintenance task of the store has ended, such as a step of the scrub.
    Upkeep(UpkeepResult),
    /// Limits the scrub to this many bytes per second.
    ScrubRate(u64),
    /// Asks for the access policy.
    Policy,
    ChangePolicy(access::Change),
    /// The caller of the following requests, or of the following proposals in a `Forwards` message.
    Sender(Sender),
    /// No longer in use. Release 0.1.3 rejects it.
    Reserved,
    /// Sets the node's priority in the choice of a leader.
    Priority(u8),
    /// Like `Audited`, for a state whose hash cannot be compared between nodes.
    AuditedWithoutHash(StateSize),
    Lineage,
    /// Like `DatabaseMaintained`, after a round that has also measured the disk usage.
    DatabaseMeasured(StateReport, ResourceReport),
    /// The data is the error.
    DatabaseUnreadable(DatabaseReader),
    EndSessions(Termination),
    Access(AccessQuery),
    PeerLineage(Option<Lineage>),
    /// The controller's search for a reassignment plan has ended.
    RepairsFound(Repairs),
    /// Asks for the partition reassignments.
    Moves,
    /// Changes the replication factor of a topic.
    SetFactor(FactorChange),
    /// Asks for the size of the hash ring.
    VirtualNodes,
}

/// The length of an encoded state, and the size of its rows on disk, in bytes.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct StateSize {
    pub(super) length: usize,
    pub(super) row_bytes: u64,
}

impl Tagged {
    /// Decodes an envelope without user data. Returns `None` for other bytes, and for a variant of a later release.
    pub(super) fn decode(bytes: &[u8]) -> Option<Tagged> {
        // The codec would accept a special kind byte as the start of a multi-byte variant number. An envelope must have only one
        // meaning, or the server could classify a request as one thing while the node serves it as another.
        if kind_byte(bytes)? >= SPECIAL_KIND_MIN {
            return None;
        }
        codec::decode_borrowed(&bytes[MAGIC.len()..]).ok()
    }

    pub(super) fn encode_with_data(&self, data: &[u8]) -> Bytes {
        let value = codec::encode(self);
        let value_length =
            u8::try_from(value.len()).expect("a value with data has only a few numbers and a name");
        [&MAGIC[..], &[WITH_DATA, value_length], &value, data].concat().into()
    }

    pub(super) fn decode_with_data(bytes: &Bytes) -> Option<(Tagged, Bytes)> {
        let (node_bytes, data) = split_user_data(bytes);
        let [WITH_DATA, _value_length, value @ ..] = node_bytes.strip_prefix(MAGIC)? else { return None };
        Some((codec::decode(value).ok()?, bytes.slice_ref(data)))
    }
}

pub(super) fn is_envelope(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Returns the kind byte, or `None` if the bytes are no envelope.
pub(super) fn kind_byte(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(MAGIC)?.first().copied()
}

/// Encodes a value. It must contain no user data, because flight recordings keep it unchanged.
pub(super) fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = MAGIC.to_vec();
    codec::encode_into(value, &mut bytes);
    bytes.into()
}

/// Decodes the result of [`encode`], and ignores what a later release has appended.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, _length) = codec::decode_prefix(bytes.strip_prefix(MAGIC)?).ok()?;
    Some(value)
}

/// Wraps raw bytes that contain no user data, so that flight recordings keep them unchanged.
pub(super) fn encode_verbatim(bytes: &[u8]) -> Bytes {
    [&MAGIC[..], &[VERBATIM], bytes].concat().into()
}

pub(super) fn decode_verbatim(bytes: &Bytes) -> Option<Bytes> {
    if kind_byte(bytes) == Some(VERBATIM) { Some(bytes.slice(HEADER_LENGTH..)) } else { None }
}

/// Splits a query or an answer into the node's own bytes and the user data after them.
pub(super) fn split_user_data(bytes: &[u8]) -> (&[u8], &[u8]) {
    let user_data_start = match bytes.strip_prefix(MAGIC) {
        // Without an envelope, everything is user data.
        None => 0,
        Some([WITH_DATA, value_length, ..]) => {
            // The value follows the header and its length byte. A truncated envelope has no user data.
            let value_end = HEADER_LENGTH + 1 + usize::from(*value_length);
            value_end.min(bytes.len())
        }
        Some([EXCHANGE_REPLY | READ_EXCHANGE | WRITE_EXCHANGE, ..]) => HEADER_LENGTH,
        // The other kinds have no user data.
        Some(_) => bytes.len(),
    };
    bytes.split_at(user_data_start)
}
