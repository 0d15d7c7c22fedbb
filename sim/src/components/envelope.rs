//! A mirror of the wire format of the requests that a node answers itself.

use bytes::Bytes;
use rivven_cluster::access::Revocation;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::Request;
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

/// The prefix of such a request, and of its answer.
pub(super) const PREFIX: &[u8] = b"\x00\xf1node query\x9c\x41\xe7\x5a";

/// Tags of requests.
pub(super) const HEALTH: u8 = 0;
pub(super) const ENROLL: u8 = 2;
pub(super) const SPACE_IS_AVAILABLE: u8 = 3;
pub(super) const AWAIT_APPLIED: u8 = 7;
pub(super) const EXPORT: u8 = 11;
pub(super) const CHANGE_POLICY: u8 = 16;
pub(super) const END_SESSIONS: u8 = 24;
pub(super) const ACCESS: u8 = 25;
pub(super) const UNKNOWN: u8 = 99;
pub(super) const READ_EXCHANGE: u8 = 251;
pub(super) const WRITE_EXCHANGE: u8 = 252;

/// Tags of the queries after [`ACCESS`], and of their answers.
pub(super) const OWN_GRANTS: u8 = 0;
pub(super) const HAS_SEEN: u8 = 2;

#[derive(Clone, Copy, Serialize)]
pub(super) enum ExportRequest {
    /// Opens an export of a state that includes at least this log index.
    Begin {
        includes: LogIndex,
    },
    /// Requests the fragment with this number.
    Read(u64),
    End,
}

/// The kind of an answer about an export.
#[derive(Deserialize, PartialEq)]
pub(super) enum ExportResult {
    Opened,
    Fragment,
    Complete,
    Released,
}

impl ExportResult {
    pub(super) fn decode(answer: &[u8]) -> ExportResult {
        let decoded = codec::decode_prefix::<([u8; 3], u64, ExportResult)>(&answer[PREFIX.len()..]);
        let ((_header, _key, result), _rest) =
            decoded.expect("the export of a state in memory does not fail");
        result
    }
}

/// Returns the request that asks a node whether it has seen this name or certificate.
pub(super) fn has_seen_request(subject: &Revocation) -> Request {
    request(ACCESS, &(HAS_SEEN, subject))
}

pub(super) fn request(tag: u8, fields: &impl Serialize) -> Request {
    Request::QueryStale { query: encode(tag, fields) }
}

pub(super) fn encode(tag: u8, fields: &impl Serialize) -> Bytes {
    [PREFIX, &[tag], &codec::encode(fields)].concat().into()
}
