//! Encodes the requests that [`Request`] has no variant for, and that a node answers without its state machine.
//!
//! Such a request travels in an *envelope*: a [`Request::QueryStale`] whose bytes are a magic prefix, a tag and the fields. The
//! library's encoder in `src/node/compat/envelope.rs` is private, so this module mirrors the parts that the worlds need.

use bytes::Bytes;
use rivven_cluster::access::Revocation;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::Request;
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

/// The magic prefix of an envelope, in a request or an answer.
pub(super) const PREFIX: &[u8] = b"\x00\xf1node query\x9c\x41\xe7\x5a";

// The tags of requests.
/// Asks for the health of the node.
pub(super) const HEALTH: u8 = 0;
/// Asks for a certificate in exchange for a join token.
pub(super) const ENROLL: u8 = 2;
/// Tells a node that its full disk has free space again.
pub(super) const SPACE_IS_AVAILABLE: u8 = 3;
/// Waits until the node has applied a log index.
pub(super) const AWAIT_APPLIED: u8 = 7;
/// An [`ExportRequest`], after the ID of its export.
pub(super) const EXPORT: u8 = 11;
/// Changes the access policy.
pub(super) const CHANGE_POLICY: u8 = 16;
pub(super) const END_SESSIONS: u8 = 24;
/// A query about access control. A second tag says which.
pub(super) const ACCESS: u8 = 25;
/// A tag that no release knows.
pub(super) const UNKNOWN: u8 = 99;
/// A batch of requests that read from partitions.
pub(super) const READ_EXCHANGE: u8 = 251;
/// A batch of requests that produce records.
pub(super) const WRITE_EXCHANGE: u8 = 252;

// The second tags of `ACCESS` queries, which also begin their answers.
/// Asks for the grants of the sender.
pub(super) const OWN_GRANTS: u8 = 0;
/// Asks whether the node has seen a caller with a name or a certificate.
pub(super) const HAS_SEEN: u8 = 2;

/// A request about an *export*: a consistent copy of a node's state, which a backup reads in fragments.
#[derive(Clone, Copy, Serialize)]
pub(super) enum ExportRequest {
    /// Opens an export of a state that includes at least this log index.
    Begin { includes: LogIndex },
    /// Requests the fragment with this number.
    Read(u64),
    /// Closes the export.
    End,
}

/// The kind of the answer to an [`ExportRequest`], without its fields.
#[derive(Deserialize, PartialEq)]
pub(super) enum ExportResult {
    Opened,
    Fragment,
    /// All fragments were read.
    Complete,
    /// The node no longer has this export.
    Released,
}

impl ExportResult {
    pub(super) fn decode(answer: &[u8]) -> ExportResult {
        let after_prefix = &answer[PREFIX.len()..];
        // The header has one byte each for the kind of the envelope, the length of its value, and the tag.
        let decoded = codec::decode_prefix::<([u8; 3], u64, ExportResult)>(after_prefix);
        let (fields, _decoded_bytes) = decoded.expect("the export of a state in memory does not fail");
        let (_header, _export_id, result) = fields;
        result
    }
}

/// Returns the request that asks a node whether it has seen a caller with the name or the certificate in `subject`.
pub(super) fn has_seen_request(subject: &Revocation) -> Request {
    request(ACCESS, &(HAS_SEEN, subject))
}

pub(super) fn request(tag: u8, fields: &impl Serialize) -> Request {
    Request::QueryStale { query: encode(tag, fields) }
}

/// Returns the bytes of an envelope.
pub(super) fn encode(tag: u8, fields: &impl Serialize) -> Bytes {
    [PREFIX, &[tag], &codec::encode(fields)].concat().into()
}
