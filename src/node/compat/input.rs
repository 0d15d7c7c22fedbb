//! Decodes an [`Input`], and encodes the inputs of a driver that `Input` has no variant for.
//!
//! `Input` is released and cannot grow. Such an input therefore travels as a [`Tagged`] value, in an [`envelope`] that is the
//! query of a `Request::QueryStale`.

use super::envelope::{self, Tagged};
use super::{ids, job, lineage};
use crate::application::access::Sender;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::protocol::job::{JobId, JobResult};
use crate::node::protocol::{Incoming, LocalInput, Requester, StoreResult};
use crate::node::{Caller, Input, Lineage, Request};
use crate::partition::upkeep::UpkeepResult;

// An input of the driver travels like the result of a job: as a request whose ID contains a job number. The highest
// job numbers are reserved for these inputs. `JobId::new` truncates them to 62 bits.
const UPKEEP_JOB_NUMBER: u64 = u64::MAX;
const SENDER_JOB_NUMBER: u64 = u64::MAX - 1;
const PEER_LINEAGE_JOB_NUMBER: u64 = u64::MAX - 2;

/// Decodes an input of `this_node`.
#[inline]
pub(in crate::node) fn decode(input: Input, this_node: NodeId) -> Incoming {
    let store_result = |result| Incoming::Local(LocalInput::Store(result));
    match input {
        Input::Message { from, message } => lineage::MessageWithLineage::from(message).into_incoming(from),
        Input::Request { id, from, request } => {
            if let Some(job_id) = ids::decode_job(id)
                && let Some(incoming) = decode_internal_request(job_id, from, &request, this_node)
            {
                return incoming;
            }
            Incoming::Request { id, from: Requester::Role(from), request: request.into() }
        }
        Input::Link { name, state } => Incoming::Local(LocalInput::Link { name, state }),
        Input::Unreachable(node) => Incoming::Local(LocalInput::Unreachable(node)),
        Input::WallClock(wall_clock) => Incoming::Local(LocalInput::WallClock(wall_clock)),
        Input::Gossip(input) => Incoming::Local(LocalInput::Gossip(input)),
        Input::Leave => Incoming::Local(LocalInput::Leave),
        Input::Written(id) => store_result(StoreResult::Written(id)),
        Input::WriteFailed { id, reason } => store_result(StoreResult::WriteFailed { id, reason }),
        Input::Read { id, batches } => store_result(StoreResult::Read { reader: id.into(), batches }),
        Input::ReadFailed { id, reason } => {
            store_result(StoreResult::ReadFailed { reader: id.into(), reason })
        }
        Input::SnapshotBuilt(state) => Incoming::JobDone(JobResult::SnapshotBuilt(state)),
        Input::SnapshotSaved => store_result(StoreResult::SnapshotSaved),
        Input::SnapshotFailed { reason } => store_result(StoreResult::SnapshotFailed { reason }),
    }
}

/// Decodes a request with the ID of a job: the result of a job, or an input of the driver. Returns `None` if it is neither.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other value is an input of the driver")]
fn decode_internal_request(
    job_id: JobId,
    from: Caller,
    request: &Request,
    this_node: NodeId,
) -> Option<Incoming> {
    if let Some(sender) = decode_sender(job_id, request) {
        return Some(Incoming::Local(LocalInput::Sender(sender.into())));
    }
    // Only the announcement of a sender has another `from`: that sender's role. All others must come from this node.
    if from != Caller::Node(this_node) {
        return None;
    }
    if let Some(result) = job::decode(job_id, request) {
        return Some(Incoming::JobDone(result));
    }
    let local_input = match decode_envelope_of(request)? {
        Tagged::SpaceFreed => LocalInput::Store(StoreResult::SpaceFreed),
        Tagged::Upkeep(result) => LocalInput::Store(StoreResult::Upkeep(result)),
        Tagged::PeerLineage(lineage) => LocalInput::PeerLineage(lineage),
        _ => return None,
    };
    Some(Incoming::Local(local_input))
}

fn decode_envelope_of(request: &Request) -> Option<Tagged> {
    let Request::QueryStale { query } = request else { return None };
    Tagged::decode(query)
}

fn decode_sender(job_id: JobId, request: &Request) -> Option<Sender> {
    if job_id != JobId::new(SENDER_JOB_NUMBER) {
        return None;
    }
    let Tagged::Sender(sender) = decode_envelope_of(request)? else { return None };
    Some(sender)
}

fn encode_as_request(job_id: JobId, from: Caller, tagged: &Tagged) -> Input {
    Input::Request {
        id: ids::encode_job(job_id),
        from,
        request: Request::QueryStale { query: envelope::encode(tagged) },
    }
}

/// Creates the input that tells `node` that its full disk has free space again: [`StoreResult::SpaceFreed`].
pub(crate) fn space_freed(node: NodeId, now: Instant) -> Input {
    // Decoding ignores this job ID, so the current time serves as one.
    encode_as_request(JobId::started_at(now), Caller::Node(node), &Tagged::SpaceFreed)
}

impl Input {
    /// Creates the input that reports the result of a storage maintenance task to `node`.
    ///
    /// [`Node::poll_upkeep`](crate::node::Node::poll_upkeep) returns these tasks.
    #[must_use]
    pub fn upkeep_done(node: NodeId, result: UpkeepResult) -> Input {
        encode_as_request(JobId::new(UPKEEP_JOB_NUMBER), Caller::Node(node), &Tagged::Upkeep(result))
    }

    /// Creates the input that tells a node the authenticated name and certificate of the caller of the following requests.
    ///
    /// It applies to each [`Input::Request`] whose caller has the role of `sender`, until the next such input. It has
    /// no reply. Without it, a caller has only its role. `Handle::submit_as` passes it for you.
    #[must_use]
    pub fn sender(sender: Sender) -> Input {
        encode_as_request(JobId::new(SENDER_JOB_NUMBER), sender.principal.role(), &Tagged::Sender(sender))
    }

    /// Creates the input that tells `node` the lineage of the senders of the following messages, until the next such input.
    ///
    /// A lineage is the ID and the generation of a cluster. A transport that carries [`Message`](crate::node::Message)s must pass
    /// this input, so that the node can distinguish a member from a node of another cluster with the same node ID. An
    /// [`OpaqueMessage`](crate::node::OpaqueMessage) contains the lineage already.
    #[must_use]
    pub fn peer_lineage(node: NodeId, lineage: Option<Lineage>) -> Input {
        encode_as_request(
            JobId::new(PEER_LINEAGE_JOB_NUMBER),
            Caller::Node(node),
            &Tagged::PeerLineage(lineage),
        )
    }

    /// Returns the sender if this input was created by [`Input::sender`].
    #[must_use]
    pub fn announced_sender(&self) -> Option<Sender> {
        let Input::Request { id, request, .. } = self else { return None };
        decode_sender(ids::decode_job(*id)?, request)
    }
}
