//! The result of a job travels as a request of the node to itself, so observers and flight recordings see an ordinary input.
//!
//! The answer of a query travels as a query, and the message of its panic as a command. Both may contain user data, and a
//! recording redacts the bytes of these two requests.

use bytes::Bytes;

use super::envelope::{self, StateSize, Tagged};
use super::ids;
use crate::application::state_machine::stored::{Resources, Round};
use crate::base::id::NodeId;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::job::{FrozenOutcome, JobId, JobResult, StateDigest};
use crate::node::{Caller, Input, Request};

/// Encodes the result of a job of this node.
pub(in crate::node) fn encode(result: JobResult, node: NodeId) -> Input {
    let without_data = |tagged: Tagged| Request::QueryStale { query: envelope::encode(&tagged) };
    let with_data =
        |tagged: Tagged, data: &[u8]| Request::QueryStale { query: tagged.encode_with_data(data) };
    // These IDs are placeholders. The node needs no ID for a kind of job of which only one runs at a time.
    let executor_job = JobId::new(0);
    let singleton_job = JobId::new(1);
    let (job, request) = match result {
        JobResult::SnapshotBuilt(state) => return Input::SnapshotBuilt(state),
        JobResult::Executed { count } => (executor_job, without_data(Tagged::Executed { count })),
        JobResult::FrozenQuery { job, outcome } => match outcome {
            FrozenOutcome::Answer(answer) => (job, Request::Query { query: answer }),
            FrozenOutcome::Panicked(message) => (job, Request::Propose(Proposal::Command(message.into()))),
            FrozenOutcome::Failed(reason) => (job, with_data(Tagged::NoAnswer, reason.as_bytes())),
            FrozenOutcome::NotRun => (job, without_data(Tagged::NoAnswer)),
        },
        JobResult::Audited(None) => (singleton_job, without_data(Tagged::Audited(None))),
        JobResult::Audited(Some(StateDigest { hash, length, row_bytes })) => {
            let size = StateSize { length, row_bytes };
            match hash {
                Some(hash) => (singleton_job, without_data(Tagged::Audited(Some((hash, size))))),
                None => (singleton_job, without_data(Tagged::AuditedWithoutHash(size))),
            }
        }
        JobResult::DatabaseMaintained(None) => {
            (singleton_job, with_data(Tagged::DatabaseMaintained(None), &[]))
        }
        JobResult::DatabaseMaintained(Some(round)) if round.resources == Resources::default() => {
            (singleton_job, with_data(Tagged::DatabaseMaintained(Some(round.report)), &round.request))
        }
        JobResult::DatabaseMaintained(Some(round)) => (
            singleton_job,
            with_data(Tagged::DatabaseMeasured(round.report, round.resources), &round.request),
        ),
        JobResult::DatabaseUnreadable { reader, reason } => {
            (singleton_job, with_data(Tagged::DatabaseUnreadable(reader), reason.as_bytes()))
        }
        JobResult::ChunkRead { to, chunk } => (singleton_job, with_data(Tagged::ChunkRead(to), &chunk)),
        JobResult::DatabaseFailed(reason) => {
            (singleton_job, with_data(Tagged::DatabaseFailed, reason.as_bytes()))
        }
        JobResult::Exported { export_id, result, data } => {
            (singleton_job, with_data(Tagged::Exported(export_id, result), &data))
        }
        JobResult::RepairsFound { job, repairs } => (job, without_data(Tagged::RepairsFound(repairs))),
        JobResult::MetadataEncoded { job, metadata } => {
            // Empty bytes mean that the job could not run.
            (job, Request::QueryStale { query: envelope::encode_verbatim(&metadata.unwrap_or_default()) })
        }
    };
    Input::Request { id: ids::encode_job(job), from: Caller::Node(node), request }
}

/// Decodes the request in the result of [`encode`].
#[expect(clippy::wildcard_enum_match_arm, reason = "no other request is the result of a job")]
pub(super) fn decode(job: JobId, request: &Request) -> Option<JobResult> {
    let frozen_query = |outcome| Some(JobResult::FrozenQuery { job, outcome });
    match request {
        Request::Query { query: answer } => frozen_query(FrozenOutcome::Answer(answer.clone())),
        Request::Propose(Proposal::Command(message)) => {
            frozen_query(FrozenOutcome::Panicked(decode_text(message)))
        }
        Request::QueryStale { query } => decode_envelope(job, query),
        _ => None,
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no other value is the result of a job")]
fn decode_envelope(job: JobId, bytes: &Bytes) -> Option<JobResult> {
    if let Some(metadata) = envelope::decode_verbatim(bytes) {
        // Empty bytes mean that the job could not run.
        let metadata = if metadata.is_empty() { None } else { Some(metadata) };
        return Some(JobResult::MetadataEncoded { job, metadata });
    }
    if let Some((tagged, data)) = Tagged::decode_with_data(bytes) {
        return Some(match tagged {
            Tagged::NoAnswer => {
                JobResult::FrozenQuery { job, outcome: FrozenOutcome::Failed(decode_text(&data)) }
            }
            Tagged::DatabaseMaintained(report) => JobResult::DatabaseMaintained(
                report.map(|report| Box::new(Round { report, request: data, ..Round::default() })),
            ),
            Tagged::DatabaseMeasured(report, resources) => {
                JobResult::DatabaseMaintained(Some(Box::new(Round { report, resources, request: data })))
            }
            Tagged::DatabaseUnreadable(reader) => {
                JobResult::DatabaseUnreadable { reader, reason: decode_text(&data) }
            }
            Tagged::ChunkRead(to) => JobResult::ChunkRead { to, chunk: data },
            Tagged::DatabaseFailed => JobResult::DatabaseFailed(decode_text(&data)),
            Tagged::Exported(export_id, result) => JobResult::Exported { export_id, result, data },
            _ => return None,
        });
    }
    Some(match Tagged::decode(bytes)? {
        Tagged::RepairsFound(repairs) => JobResult::RepairsFound { job, repairs },
        Tagged::Executed { count } => JobResult::Executed { count },
        Tagged::Audited(hash_and_size) => {
            JobResult::Audited(hash_and_size.map(|(hash, size)| digest(Some(hash), &size)))
        }
        Tagged::AuditedWithoutHash(size) => JobResult::Audited(Some(digest(None, &size))),
        Tagged::NoAnswer => JobResult::FrozenQuery { job, outcome: FrozenOutcome::NotRun },
        _ => return None,
    })
}

fn digest(hash: Option<u64>, size: &StateSize) -> StateDigest {
    StateDigest { hash, length: size.length, row_bytes: size.row_bytes }
}

/// Decodes an error message. In the replay of a redacted recording, its bytes are a hash and need not be UTF-8.
fn decode_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
