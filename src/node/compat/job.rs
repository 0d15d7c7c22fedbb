//! The result of a job travels as a request of the node to itself, so observers and flight recordings see an ordinary input.
//!
//! Most results travel in an [`envelope`]: the bytes of a `Request::QueryStale`, which hold a [`Tagged`] value and optionally user
//! data. The exceptions are two outcomes of a query on an immutable ("frozen") copy of the state: its answer travels as a
//! `Request::Query`, and its panic message as a proposed command. Both may contain user data, and a flight recording redacts the
//! bytes of these two requests.

use bytes::Bytes;

use super::envelope::{self, StateSize, Tagged};
use super::ids;
use crate::application::state_machine::stored::{MaintenanceResult, ResourceReport};
use crate::base::id::NodeId;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::job::{FrozenOutcome, JobId, JobResult, StateDigest};
use crate::node::{Caller, Input, Request};

// Placeholder IDs. The node needs no ID for a kind of job of which only one runs at a time.
const EXECUTOR_JOB: u64 = 0;
const OTHER_JOB: u64 = 1;

/// Encodes the result of a job as an input for `node`.
pub(in crate::node) fn encode(result: JobResult, node: NodeId) -> Input {
    let without_data = |tagged: Tagged| Request::QueryStale { query: envelope::encode(&tagged) };
    let with_data =
        |tagged: Tagged, data: &[u8]| Request::QueryStale { query: tagged.encode_with_data(data) };
    let placeholder_id = JobId::new(OTHER_JOB);
    let (job_id, request) = match result {
        JobResult::SnapshotBuilt(state) => return Input::SnapshotBuilt(state),
        JobResult::Executed { count } => (JobId::new(EXECUTOR_JOB), without_data(Tagged::Executed { count })),
        JobResult::FrozenQuery { job, outcome } => match outcome {
            FrozenOutcome::Answer(answer) => (job, Request::Query { query: answer }),
            FrozenOutcome::Panicked(message) => (job, Request::Propose(Proposal::Command(message.into()))),
            FrozenOutcome::Failed(reason) => (job, with_data(Tagged::NoAnswer, reason.as_bytes())),
            FrozenOutcome::NotRun => (job, without_data(Tagged::NoAnswer)),
        },
        // An audit hashes the state. It yields `None` if the state could not be read back.
        JobResult::Audited(None) => (placeholder_id, without_data(Tagged::Audited(None))),
        JobResult::Audited(Some(StateDigest { hash, length, row_bytes })) => {
            let size = StateSize { length, row_bytes };
            match hash {
                Some(hash) => (placeholder_id, without_data(Tagged::Audited(Some((hash, size))))),
                None => (placeholder_id, without_data(Tagged::AuditedWithoutHash(size))),
            }
        }
        JobResult::DatabaseMaintained(None) => {
            let no_transfer_request = &[];
            (placeholder_id, with_data(Tagged::DatabaseMaintained(None), no_transfer_request))
        }
        JobResult::DatabaseMaintained(Some(round)) => {
            let MaintenanceResult { report, resources, request: transfer_request } = *round;
            let has_measured_resources = resources != ResourceReport::default();
            let tagged = if has_measured_resources {
                Tagged::DatabaseMeasured(report, resources)
            } else {
                Tagged::DatabaseMaintained(Some(report))
            };
            (placeholder_id, with_data(tagged, &transfer_request))
        }
        JobResult::DatabaseUnreadable { reader, reason } => {
            (placeholder_id, with_data(Tagged::DatabaseUnreadable(reader), reason.as_bytes()))
        }
        JobResult::ChunkRead { to, chunk } => (placeholder_id, with_data(Tagged::ChunkRead(to), &chunk)),
        JobResult::DatabaseFailed(reason) => {
            (placeholder_id, with_data(Tagged::DatabaseFailed, reason.as_bytes()))
        }
        JobResult::Exported { export_id, result, data } => {
            (placeholder_id, with_data(Tagged::Exported(export_id, result), &data))
        }
        JobResult::RepairsFound { job, repairs } => (job, without_data(Tagged::RepairsFound(repairs))),
        JobResult::MetadataEncoded { job, metadata } => {
            // Empty bytes mean that the job could not run.
            let encoded_metadata = metadata.unwrap_or_default();
            (job, Request::QueryStale { query: envelope::encode_verbatim(&encoded_metadata) })
        }
    };
    Input::Request { id: ids::encode_job(job_id), from: Caller::Node(node), request }
}

/// Reverses [`encode`], given the job ID and the request of its input.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other request is the result of a job")]
pub(super) fn decode(job_id: JobId, request: &Request) -> Option<JobResult> {
    let frozen_query = |outcome| Some(JobResult::FrozenQuery { job: job_id, outcome });
    match request {
        Request::Query { query: answer } => frozen_query(FrozenOutcome::Answer(answer.clone())),
        Request::Propose(Proposal::Command(message)) => {
            frozen_query(FrozenOutcome::Panicked(decode_text(message)))
        }
        Request::QueryStale { query } => decode_envelope(job_id, query),
        _ => None,
    }
}

/// Decodes each of the three kinds of envelopes: raw bytes, a value with user data, and a value alone.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other value is the result of a job")]
fn decode_envelope(job_id: JobId, bytes: &Bytes) -> Option<JobResult> {
    if let Some(metadata) = envelope::decode_verbatim(bytes) {
        // Empty bytes mean that the job could not run.
        let metadata = if metadata.is_empty() { None } else { Some(metadata) };
        return Some(JobResult::MetadataEncoded { job: job_id, metadata });
    }
    if let Some((tagged, data)) = Tagged::decode_with_data(bytes) {
        return Some(match tagged {
            Tagged::NoAnswer => {
                JobResult::FrozenQuery { job: job_id, outcome: FrozenOutcome::Failed(decode_text(&data)) }
            }
            Tagged::DatabaseMaintained(None) => JobResult::DatabaseMaintained(None),
            Tagged::DatabaseMaintained(Some(report)) => {
                let round = MaintenanceResult { report, resources: ResourceReport::default(), request: data };
                JobResult::DatabaseMaintained(Some(Box::new(round)))
            }
            Tagged::DatabaseMeasured(report, resources) => {
                JobResult::DatabaseMaintained(Some(Box::new(MaintenanceResult {
                    report,
                    resources,
                    request: data,
                })))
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
        Tagged::RepairsFound(repairs) => JobResult::RepairsFound { job: job_id, repairs },
        Tagged::Executed { count } => JobResult::Executed { count },
        Tagged::Audited(None) => JobResult::Audited(None),
        Tagged::Audited(Some((hash, StateSize { length, row_bytes }))) => {
            JobResult::Audited(Some(StateDigest { hash: Some(hash), length, row_bytes }))
        }
        Tagged::AuditedWithoutHash(StateSize { length, row_bytes }) => {
            JobResult::Audited(Some(StateDigest { hash: None, length, row_bytes }))
        }
        Tagged::NoAnswer => JobResult::FrozenQuery { job: job_id, outcome: FrozenOutcome::NotRun },
        _ => return None,
    })
}

/// Decodes an error message. In the replay of a redacted recording, its bytes are a hash and need not be UTF-8.
fn decode_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
