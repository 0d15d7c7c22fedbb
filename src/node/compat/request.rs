//! Decodes the requests of callers, and encodes those that [`Request`] has no variant for.
//!
//! [`Request`] is the released wire format, and [`RemoteRequest`] is its decoded form. A newer request travels in an
//! [`envelope`]: bytes with a magic prefix, as the query of a `Request::QueryStale`. An envelope contains either an *exchange*,
//! which is a batch of partition requests, or a [`Tagged`] value, such as a [`NodeRequest`] to the node itself.

use bytes::Bytes;

use super::envelope::{self, Tagged};
use super::exchange;
use crate::application::access::Change;
use crate::node::Request;
#[cfg(feature = "driver-core")]
use crate::node::protocol::request::RequestClass;
use crate::node::protocol::request::{Direction, NodeRequest, RemoteRequest};

impl From<Request> for RemoteRequest {
    fn from(request: Request) -> RemoteRequest {
        match request {
            Request::Propose(proposal) => RemoteRequest::Propose(proposal),
            Request::Query { query } => RemoteRequest::Query(query),
            Request::QueryStale { query } if envelope::is_envelope(&query) => decode_envelope(&query),
            Request::QueryStale { query } => RemoteRequest::QueryStale(query),
            Request::Status => RemoteRequest::Status,
            Request::Entries { from, limit } => RemoteRequest::Entries { from, limit },
            Request::Members => RemoteRequest::Members,
            Request::AddMember { node, address, votes } => RemoteRequest::AddMember { node, address, votes },
            Request::ChangeMembers(steps) => RemoteRequest::ChangeMembers(steps),
            Request::HandOver { to } => RemoteRequest::TransferLeadership { to },
            Request::Metadata => RemoteRequest::Metadata,
            Request::FollowMetadata { after } => RemoteRequest::FollowMetadata { after },
            Request::Ask { partition, epoch, ask: partition_request } => {
                RemoteRequest::Partition { partition, epoch, request: partition_request }
            }
            Request::Explain { node } => RemoteRequest::Explain { node },
            // Both names mean: write the flight recording to a file.
            Request::Record => RemoteRequest::WriteFlightRecording,
        }
    }
}

fn decode_envelope(query: &[u8]) -> RemoteRequest {
    if let Some((direction, exchange)) = exchange::decode_request(query) {
        // The server and the audit log look only at the direction. So all questions (partition requests) of a write exchange
        // must be from producers, and none of a read exchange.
        let is_write = direction == Direction::Write;
        let has_wrong_direction = exchange
            .questions
            .iter()
            .any(|(_tag, addressed)| addressed.question.is_from_producer() != is_write);
        return if has_wrong_direction {
            RemoteRequest::Illegal
        } else {
            RemoteRequest::Exchange(direction, exchange)
        };
    }
    let Some(tagged) = Tagged::decode(query) else { return RemoteRequest::Unknown };
    RemoteRequest::Node(match tagged {
        Tagged::Health => NodeRequest::Health,
        Tagged::Lineage => NodeRequest::Lineage,
        Tagged::Snapshot => NodeRequest::Snapshot,
        Tagged::Enroll(request) => NodeRequest::Enroll(request),
        Tagged::AwaitApplied(index) => NodeRequest::AwaitApplied(index),
        Tagged::Export(export_id, request) => NodeRequest::Export(export_id, request),
        Tagged::ScrubRate(rate) => NodeRequest::SetScrubRate(rate),
        Tagged::Priority(priority) => NodeRequest::SetPriority(priority),
        Tagged::Policy => NodeRequest::Policy,
        Tagged::ChangePolicy(change) => NodeRequest::ChangePolicy(change),
        Tagged::EndSessions(termination) => NodeRequest::EndSessions(termination),
        Tagged::Access(query) => NodeRequest::Access(query),
        Tagged::VirtualNodes => NodeRequest::VirtualNodes,
        Tagged::Moves => NodeRequest::ListMoves,
        Tagged::SetFactor(change) => NodeRequest::SetReplicationFactor(change),
        // Only the node's own driver and jobs may send these.
        Tagged::SpaceFreed
        | Tagged::RepairsFound(_)
        | Tagged::Executed { .. }
        | Tagged::Audited(_)
        | Tagged::AuditedWithoutHash(_)
        | Tagged::NoAnswer
        | Tagged::DatabaseMaintained(_)
        | Tagged::DatabaseMeasured(..)
        | Tagged::DatabaseUnreadable(_)
        | Tagged::ChunkRead(_)
        | Tagged::DatabaseFailed
        | Tagged::Exported(..)
        | Tagged::Upkeep(_)
        | Tagged::Sender(_)
        | Tagged::PeerLineage(_)
        | Tagged::Reserved => return RemoteRequest::Illegal,
    })
}

impl NodeRequest {
    /// Encodes the request as an envelope, which can be sent or stored in a file.
    pub(crate) fn encode(self) -> Bytes {
        let tagged = match self {
            NodeRequest::Health => Tagged::Health,
            NodeRequest::Lineage => Tagged::Lineage,
            NodeRequest::Snapshot => Tagged::Snapshot,
            NodeRequest::Enroll(request) => Tagged::Enroll(request),
            NodeRequest::AwaitApplied(index) => Tagged::AwaitApplied(index),
            NodeRequest::Export(export_id, request) => Tagged::Export(export_id, request),
            NodeRequest::SetScrubRate(rate) => Tagged::ScrubRate(rate),
            NodeRequest::SetPriority(priority) => Tagged::Priority(priority),
            NodeRequest::Policy => Tagged::Policy,
            NodeRequest::ChangePolicy(change) => Tagged::ChangePolicy(change),
            NodeRequest::EndSessions(termination) => Tagged::EndSessions(termination),
            NodeRequest::Access(query) => Tagged::Access(query),
            NodeRequest::VirtualNodes => Tagged::VirtualNodes,
            NodeRequest::ListMoves => Tagged::Moves,
            NodeRequest::SetReplicationFactor(change) => Tagged::SetFactor(change),
        };
        envelope::encode(&tagged)
    }
}

impl From<NodeRequest> for Request {
    fn from(request: NodeRequest) -> Request {
        Request::from_encoded(request.encode())
    }
}

impl Request {
    /// Wraps an envelope, as [`NodeRequest::encode`] returns it, in a request.
    pub(crate) fn from_encoded(bytes: Bytes) -> Request {
        Request::QueryStale { query: bytes }
    }

    /// Classifies the request for the driver's metrics, without decoding any user data.
    #[cfg(feature = "driver-core")]
    pub(crate) fn purpose(&self) -> RequestClass {
        match self {
            Request::Propose(_) => RequestClass::Command,
            Request::Query { .. } => RequestClass::Read,
            // `is_of_records` holds for an exchange. Any other envelope contains a request to the node itself.
            Request::QueryStale { query } if envelope::is_envelope(query) && !self.is_of_records() => {
                if matches!(Tagged::decode(query), Some(Tagged::Health)) {
                    RequestClass::Health
                } else {
                    RequestClass::Management
                }
            }
            Request::QueryStale { .. } | Request::Ask { .. } => RequestClass::OtherData,
            Request::Status
            | Request::Entries { .. }
            | Request::Members
            | Request::AddMember { .. }
            | Request::ChangeMembers(_)
            | Request::HandOver { .. }
            | Request::Metadata
            | Request::FollowMetadata { .. }
            | Request::Explain { .. }
            | Request::Record => RequestClass::Management,
        }
    }

    /// Returns whether this request belongs to an export of the state for a backup.
    #[doc(hidden)]
    #[must_use]
    pub fn is_export(&self) -> bool {
        let Request::QueryStale { query } = self else { return false };
        matches!(Tagged::decode(query), Some(Tagged::Export(..)))
    }
}

impl Change {
    /// Returns the change of the access policy that a request asks for, if it asks for one.
    #[must_use]
    #[doc(hidden)]
    pub fn in_request(request: &Request) -> Option<Change> {
        let Request::QueryStale { query } = request else { return None };
        let Tagged::ChangePolicy(change) = Tagged::decode(query)? else { return None };
        Some(change)
    }
}
