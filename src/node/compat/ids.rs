//! Request IDs and read IDs whose highest bits say what they identify.
//!
//! A driver assigns request IDs below 2⁶³. The node reserves the others for the results of jobs and for forwarded proposals.

use crate::base::id::{ReadId, RequestId};
use crate::node::protocol::Reader;
use crate::node::protocol::job::JobId;

/// The highest two bits in the request ID of a job's result.
const JOB_PREFIX: u64 = 0b10 << 62;
/// The highest two bits in the request ID of a forwarded proposal.
const FORWARDED_PREFIX: u64 = 0b11 << 62;
/// The lowest request ID that a driver must not assign.
const RESERVED_ID_MIN: u64 = 1 << 63;
/// Set in the ID of a disk read for a repair. The replicas number their own reads consecutively, and never reach this bit.
const REPAIR_READ_BIT: u64 = 1 << 63;

/// Returns the request ID under which a leader handles the forwarded proposal with this sequence number.
pub(in crate::node) fn encode_forwarded(number: u64) -> RequestId {
    RequestId::new(FORWARDED_PREFIX | number)
}

/// Returns whether an ID is one that only the node may assign.
pub(in crate::node) fn is_reserved(id: RequestId) -> bool {
    id.value() >= RESERVED_ID_MIN
}

/// Returns the request ID under which the result of a job travels.
pub(super) fn encode_job(job_id: JobId) -> RequestId {
    RequestId::new(JOB_PREFIX | job_id.value())
}

/// Returns the job whose result travels under this request ID, if the ID is that of a job.
pub(super) fn decode_job(id: RequestId) -> Option<JobId> {
    // `JobId::new` drops the highest two bits, so the round trip checks the prefix.
    let job_id = JobId::new(id.value());
    let has_job_prefix = encode_job(job_id) == id;
    has_job_prefix.then_some(job_id)
}

impl From<ReadId> for Reader {
    fn from(id: ReadId) -> Reader {
        let is_repair = id.value() & REPAIR_READ_BIT != 0;
        if is_repair { Reader::Repair(id.value() & !REPAIR_READ_BIT) } else { Reader::Replicas(id) }
    }
}

impl From<Reader> for ReadId {
    fn from(reader: Reader) -> ReadId {
        match reader {
            Reader::Replicas(id) => id,
            Reader::Repair(read_number) => ReadId::new(REPAIR_READ_BIT | read_number),
        }
    }
}
