//! Extensions: how a node's interface grows without breaking existing applications or the wire format.
//!
//! # The problem
//!
//! [`Request`], [`Reply`], [`Message`], [`Input`](super::Input) and [`Output`](super::Output) are exhaustive enums, and
//! structs such as [`Status`](super::Status) have only public fields. A new variant or field would break the build of
//! every application that matches or constructs them. It would also break a rolling upgrade: the encoding is
//! positional, so a peer closes the stream on which it receives an unknown variant.
//!
//! # The idea
//!
//! Those types are frozen, which `tests/released_api` enforces. An addition is a variant of a private or
//! `#[non_exhaustive]` type, carried inside a released variant that earlier releases tolerate. Applications get a typed
//! method for it, such as `Client::health`. Only this module knows the carriers.
//!
//! | to add | extend | carrier | an earlier version |
//! |---|---|---|---|
//! | a request | [`NodeRequest`] | [`Request::QueryStale`] | answers with something that [`decode`] rejects |
//! | its reply | any serde type | [`Reply::Answer`] | never asks for it |
//! | a request with records | a question of an [`exchange`] | [`Request::QueryStale`], [`Reply::Answer`] | is not sent it |
//! | a field of a status | [`Health`](super::Health) | [`Fields`] after the answer to [`NodeRequest::Machine`] | ignores or omits it |
//! | a rejection | [`Rejection`] | [`Rejection::NotRecorded`], by [`rejection`] | does not retry, and shows the text |
//! | a message | [`ControlEntry`] | [`Message::Forwarded`], by [`message`] | drops it |
//! | a message with user data | [`StateMessage`] | [`SnapshotMessage::Part`] at index 0 | counts it as malformed |
//! | an input | [`NodeRequest`] | [`Input::Request`](super::Input::Request) from the node itself, which a method of the node returns | does not occur |
//! | a property of a [`Caller`](super::Caller), such as its name | [`Sender`] | [`NodeRequest::Sender`] before its requests, as an input or among forwarded proposals | is not sent it |
//! | an output that a driver may ignore | [`Event`](super::Event) | none | does not occur |
//! | an output that a driver must perform | [`BackgroundJob`](crate::node::BackgroundJob), whose content is private | [`Job::Background`](crate::node::Job::Background) | does not occur |
//! | a setting | a `#[non_exhaustive]` struct with a `Default`, never [`Limits`](crate::node::Limits) or [`Config`](crate::node::Config) | an argument of a new constructor; the released one passes the default | does not occur |
//!
//! # Rules
//!
//! * New variants and fields come last, and none is ever removed or reordered.
//! * Up to feature level 4, a node passes a request that it does not know to its state machine. So a question that is asked
//!   during an upgrade must be a field of an existing answer, not a new request.
//! * An addition that enters the log or a snapshot, or that a peer must not drop, also needs a feature level.

pub(crate) mod exchange;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use super::api::rejection;
use super::backup::data::{ExportRequest, ExportResult};
use super::{CallId, Message, Reply, Request, SnapshotMessage, SnapshotMeta};
use crate::application::access::{self, Sender};
use crate::application::state_machine::stored::Report;
use crate::base::codec;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::cluster_state::enrollment::EnrollmentRequest;
use crate::cluster_state::session::{ClusterTime, ControlEntry};
use crate::partition::upkeep::UpkeepResult;
use crate::raft::{Content, Entry, Membership, Position};

/// First bytes of an extension in a query or an answer.
const MARK: &[u8; 16] = b"\x00\xf1node query\x9c\x41\xe7\x5a";

/// A request to the node itself, not to its state machine.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum NodeRequest {
    /// Return the [`MachineStatus`](crate::node::MachineStatus), followed by the [`Health`](super::Health).
    Machine,
    /// The same, and build a snapshot if the state has changed since the last one.
    Snapshot,
    /// A request about join tokens.
    Enroll(EnrollmentRequest),
    /// An input of the driver: the disk, which was full, has room again.
    RoomIsBack,
    /// The result of a job: the executor has carried out this many entries or inquiries of its order.
    Executed { count: usize },
    /// The result of a job: the hash and the length of a state, and the size of its rows on disk, if it can be read back.
    Audited(Option<(u64, usize, u64)>),
    /// The result of a job: this query has no answer. With data, that is the error of a database.
    NotRun,
    /// Answer as soon as this index is applied.
    Applied(LogIndex),
    /// The result of a job: the report on the database if the job has run, with the next request as data.
    Tended(Option<Report>),
    /// The result of a job: the data is a piece of the database for this node.
    Served(NodeId),
    /// The result of a job: the data is the error of the database.
    DatabaseFailed,
    /// A request about the export with this ID.
    Export(u64, ExportRequest),
    /// The result of a job for the export with this ID, and the answer to its client.
    Exported(u64, ExportResult),
    /// An input of the driver: the result of the store's task.
    UpkeepDone(UpkeepResult),
    /// Limit the scrub to this many bytes per second.
    ScrubRate(u64),
    /// Return the access policy, with a linearizable read.
    Policy,
    /// Change the access policy. The reply is [`Reply::Done`], or an answer with the error.
    ChangePolicy(access::Change),
    /// An input of the driver, or an item of forwarded proposals: the following ones come from this sender.
    Sender(Sender),
    /// An input of the driver: the data is a query of this sender, which has missed no change up to the index.
    Again(LogIndex, Sender),
}

impl NodeRequest {
    /// Returns the request in a carrier: `None` if it is an ordinary request, and `Some(None)` if it is of a later version.
    pub(crate) fn of(request: &Request) -> Option<Option<NodeRequest>> {
        let Request::QueryStale { query } = request else { return None };
        NodeRequest::decode(query)
    }

    /// Like [`of`](Self::of), for the bytes of any carrier.
    pub(super) fn decode(bytes: &[u8]) -> Option<Option<NodeRequest>> {
        let bytes = bytes.strip_prefix(MARK)?;
        // The first bytes of exchanges also begin the long encodings of a variant's number. No bytes may be both, or a
        // request could be authorized as one and served as the other.
        let is_exchange = bytes.first().is_some_and(|kind| *kind >= exchange::REPLY);
        Some(codec::decode_borrowed(bytes).ok().filter(|_| !is_exchange))
    }
}

impl From<NodeRequest> for Request {
    fn from(request: NodeRequest) -> Request {
        Request::QueryStale { query: encode(&request) }
    }
}

/// Encodes a request or an answer. It must contain no user data, because flight recordings keep it unchanged.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = MARK.to_vec();
    codec::encode_into(value, &mut bytes);
    bytes.into()
}

/// Decodes the result of [`encode`], and ignores what a later version has appended.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    codec::decode_prefix(bytes.strip_prefix(MARK)?).ok().map(|(value, _)| value)
}

/// Marks bytes without user data, so that flight recordings keep them unchanged. No request begins like the result.
pub(crate) fn wrap(bytes: &[u8]) -> Bytes {
    [&MARK[..], &[u8::MAX], bytes].concat().into()
}

/// Returns the bytes in the result of [`wrap`].
pub(crate) fn unwrap(wrapped: &Bytes) -> Bytes {
    wrapped.slice(wrapped.len().min(MARK.len() + 1)..)
}

/// Byte after the mark of a result with user data. The length of the result follows, in one byte.
const WITH_DATA: u8 = u8::MAX - 2;

/// Returns the result of a job, followed by user data.
pub(crate) fn with_data(result: &NodeRequest, data: &[u8]) -> Request {
    Request::QueryStale { query: encode_with_data(result, data) }
}

/// Returns the query of [`with_data`], which also serves as an answer.
pub(super) fn encode_with_data(result: &NodeRequest, data: &[u8]) -> Bytes {
    let result = codec::encode(result);
    let length = u8::try_from(result.len()).expect("a result has only a few numbers and a name");
    [&MARK[..], &[WITH_DATA, length], &result, data].concat().into()
}

/// Returns the result and the data in such a request.
pub(crate) fn data_in(request: &Request) -> Option<(NodeRequest, Bytes)> {
    let Request::QueryStale { query } = request else { return None };
    let (result, data) = split(query);
    let [WITH_DATA, _, result @ ..] = result.strip_prefix(MARK)? else { return None };
    Some((codec::decode(result).ok()?, query.slice_ref(data)))
}

/// A message about a state on disk. Its carrier is a chunk of a snapshot at index 0, which no snapshot has.
#[derive(Debug)]
pub(crate) enum StateMessage {
    /// A numbered request for the next piece.
    Request(u64, Bytes),
    /// The answer to the request with this number.
    Piece(u64, Bytes),
    /// The sender needs a snapshot at or after this index.
    WantsSnapshot(LogIndex),
}

impl StateMessage {
    pub(crate) fn of(message: &SnapshotMessage) -> Option<StateMessage> {
        let SnapshotMessage::Part { parcel, offset, bytes } = message else { return None };
        match (parcel.at == Position::default()).then_some(parcel.length)? {
            1 => Some(StateMessage::Request(*offset, bytes.clone())),
            2 => Some(StateMessage::Piece(*offset, bytes.clone())),
            3 => Some(StateMessage::WantsSnapshot(LogIndex::new(*offset))),
            _ => None,
        }
    }
}

impl From<StateMessage> for Message {
    fn from(message: StateMessage) -> Message {
        let (length, offset, bytes) = match message {
            StateMessage::Request(number, request) => (1, number, request),
            StateMessage::Piece(number, piece) => (2, number, piece),
            StateMessage::WantsSnapshot(index) => (3, index.value(), Bytes::new()),
        };
        let (term, at, membership) = (Term::default(), Position::default(), Membership::default());
        let parcel = SnapshotMeta { term, at, membership, length, checksum: 0 };
        Message::Transfer(SnapshotMessage::Part { parcel, offset, bytes })
    }
}

/// Splits a query or an answer into the part that belongs to an extension, and the user data after it.
pub(crate) fn split(bytes: &[u8]) -> (&[u8], &[u8]) {
    bytes.split_at(match bytes.strip_prefix(MARK) {
        None => 0,
        Some([WITH_DATA, length, ..]) => (MARK.len() + 2 + usize::from(*length)).min(bytes.len()),
        Some([exchange::REPLY..=exchange::WRITE, ..]) => MARK.len() + 1,
        Some(_) => bytes.len(),
    })
}

/// Checks whether a query or an answer is an extension.
pub(crate) fn is_extension(bytes: &[u8]) -> bool {
    bytes.starts_with(MARK)
}

/// Fields that are encoded separately, so that a reader can skip those that it does not know.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Fields(Vec<Vec<u8>>);

impl Fields {
    /// Appends a field.
    pub(crate) fn with(mut self, value: &impl Serialize) -> Fields {
        self.0.push(codec::encode(value));
        self
    }

    /// Returns a field; `None` if the writer did not have it yet, or used a variant that this version lacks.
    #[cfg(any(test, feature = "quic-core"))]
    pub(crate) fn field<T: DeserializeOwned>(&self, position: usize) -> Option<T> {
        codec::decode(self.0.get(position)?).ok()
    }
}

/// Wraps notes in a message. `call` is an ID of the sender, so the recipient cannot be waiting for this answer.
///
/// Earlier releases read only the first note.
pub(crate) fn message(call: CallId, notes: impl IntoIterator<Item = ControlEntry>) -> Message {
    let content = |note: ControlEntry| Content::Command(note.seal(ClusterTime::default()));
    let entries = notes.into_iter().map(|note| Entry { at: Position::default(), content: content(note) });
    Message::Forwarded { call, reply: Box::new(Reply::Entries(entries.collect())) }
}

/// Returns the first two notes in the reply of a [`message`].
pub(crate) fn notes_in(reply: &Reply) -> [Option<ControlEntry>; 2] {
    let Reply::Entries(entries) = reply else { return [None, None] };
    [0, 1].map(|place| ControlEntry::read(entries.get(place)?.command()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Rejection;

    #[test]
    fn unknown_node_request_is_not_mistaken_for_a_query() {
        assert_eq!(NodeRequest::of(&NodeRequest::Snapshot.into()), Some(Some(NodeRequest::Snapshot)));
        assert_eq!(NodeRequest::of(&Request::QueryStale { query: encode(&200_u32) }), Some(None));
        assert_eq!(NodeRequest::of(&Request::QueryStale { query: "key".into() }), None);
    }

    #[test]
    fn an_unknown_field_does_not_hide_the_others() {
        let fields = Fields::default().with(&200_u32).with(&true);
        let fields: Fields = decode(&encode(&fields)).unwrap();
        assert_eq!(fields.field::<NodeRequest>(0), None);
        assert_eq!((fields.field(1), fields.field::<bool>(2)), (Some(true), None));
    }

    #[test]
    fn new_rejection_is_encoded_as_a_released_variant() {
        let reply = Reply::Rejected(Rejection::QueryPanicked("out of bounds".to_owned()));
        let bytes = codec::encode(&reply);
        let (_, released): (u32, Rejection) = codec::decode(&bytes).unwrap();
        assert!(matches!(released, Rejection::NotRecorded(text) if text.ends_with("query: out of bounds")));
        assert_eq!(codec::decode(&bytes), Ok(reply));
        let plain = Reply::Rejected(Rejection::NotRecorded("no recorder".to_owned()));
        assert_eq!(codec::decode(&codec::encode(&plain)), Ok(plain));
    }
}
