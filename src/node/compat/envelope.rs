//! The envelope of requests, local inputs and replies: bytes that begin with a mark, in a stale query or in an answer.
//!
//! The byte after the mark says what follows:
//!
//! | Byte | Content |
//! |---|---|
//! | below 250 | a [`Tagged`] value in a request, and any value in a reply; neither contains user data |
//! | 250 to 252 | an [exchange](super::exchange), or its reply |
//! | 253 | the length of a [`Tagged`] value in one byte, that value, and user data |
//! | 255 | bytes without user data |

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::application::access::{self, Sender};
use crate::application::state_machine::stored::{DatabaseReader, Report, Resources};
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

/// Length of the mark and the kind byte after it.
pub(super) const HEADER_LENGTH: usize = MAGIC.len() + 1;

// The kind bytes of the table above. `EXCHANGE_REPLY` is the reply to an exchange.
pub(super) const EXCHANGE_REPLY: u8 = 250;
pub(super) const READ_EXCHANGE: u8 = 251;
pub(super) const WRITE_EXCHANGE: u8 = 252;
const WITH_DATA: u8 = 253;
const VERBATIM: u8 = 255;

/// Everything that travels in the envelope of a request: requests to the node, inputs of its driver, and results of its jobs.
///
/// The position of a variant is its number on the wire. "The data" is the user data that follows the value in an envelope of kind 253.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum Tagged {
    Health,
    Snapshot,
    Enroll(EnrollmentRequest),
    SpaceFreed,
    /// The executor has completed this many entries or calls.
    Executed {
        count: usize,
    },
    /// The hash and the size of an audited state, or `None` if the audit failed.
    Audited(Option<(u64, StateSize)>),
    /// A query on a frozen copy has no answer. The data, if any, is the error of the database.
    NoAnswer,
    AwaitApplied(LogIndex),
    /// The data is the next request of a state transfer.
    DatabaseMaintained(Option<Report>),
    /// The data is the chunk.
    ChunkRead(NodeId),
    /// The data is the error.
    DatabaseFailed,
    Export(u64, ExportRequest),
    /// The result of a job for the export with this ID. The reply to the client has the same form.
    Exported(u64, ExportResult),
    Upkeep(UpkeepResult),
    ScrubRate(u64),
    Policy,
    ChangePolicy(access::Change),
    /// The caller of the following requests, or of the following proposals in a `Forwards` message.
    Sender(Sender),
    /// No longer in use. Release 0.1.3 rejects it.
    Reserved,
    Priority(u8),
    AuditedWithoutHash(StateSize),
    Lineage,
    /// Like `DatabaseMaintained`, after a round that has measured something.
    DatabaseMeasured(Report, Resources),
    /// The data is the error.
    DatabaseUnreadable(DatabaseReader),
    EndSessions(Termination),
    Access(AccessQuery),
    PeerLineage(Option<Lineage>),
    RepairsFound(Repairs),
    Moves,
    SetFactor(FactorChange),
    VirtualNodes,
}

/// The length of an encoded state, and the size of its rows on disk, in bytes.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct StateSize {
    pub(super) length: usize,
    pub(super) row_bytes: u64,
}

impl Tagged {
    /// Returns the value in an envelope without data, unless it is of a later release.
    pub(super) fn decode(bytes: &[u8]) -> Option<Tagged> {
        // The codec could also read a byte from 250 on as the start of a variant's number. An envelope must have only one
        // meaning, or the server could count a request as one kind and the node serve it as another.
        if kind(bytes)? >= EXCHANGE_REPLY {
            return None;
        }
        codec::decode_borrowed(&bytes[MAGIC.len()..]).ok()
    }

    pub(super) fn encode_with_data(&self, data: &[u8]) -> Bytes {
        let value = codec::encode(self);
        let length = u8::try_from(value.len()).expect("a value with data has only a few numbers and a name");
        [&MAGIC[..], &[WITH_DATA, length], &value, data].concat().into()
    }

    pub(super) fn decode_with_data(bytes: &Bytes) -> Option<(Tagged, Bytes)> {
        let (head, data) = split(bytes);
        let [WITH_DATA, _length, value @ ..] = head.strip_prefix(MAGIC)? else { return None };
        Some((codec::decode(value).ok()?, bytes.slice_ref(data)))
    }
}

pub(super) fn is_envelope(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Returns the byte after the mark.
pub(super) fn kind(bytes: &[u8]) -> Option<u8> {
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
    codec::decode_prefix(bytes.strip_prefix(MAGIC)?).ok().map(|(value, _)| value)
}

/// Marks bytes without user data, so that flight recordings keep them unchanged.
pub(super) fn encode_verbatim(bytes: &[u8]) -> Bytes {
    [&MAGIC[..], &[VERBATIM], bytes].concat().into()
}

pub(super) fn decode_verbatim(bytes: &Bytes) -> Option<Bytes> {
    if kind(bytes) == Some(VERBATIM) { Some(bytes.slice(HEADER_LENGTH..)) } else { None }
}

/// Splits a query or an answer into the part that the node reads, and the user data after it.
pub(super) fn split(bytes: &[u8]) -> (&[u8], &[u8]) {
    let head_length = match bytes.strip_prefix(MAGIC) {
        None => 0,
        Some([WITH_DATA, value_length, ..]) => {
            // The header, the byte with the length, and the value.
            (HEADER_LENGTH + 1 + usize::from(*value_length)).min(bytes.len())
        }
        Some([EXCHANGE_REPLY..=WRITE_EXCHANGE, ..]) => HEADER_LENGTH,
        Some(_) => bytes.len(),
    };
    bytes.split_at(head_length)
}
