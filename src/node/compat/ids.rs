//! IDs with a special meaning. Their highest bits tell who has assigned them.

use crate::base::id::{ReadId, RequestId};
use crate::node::protocol::Reader;
use crate::node::protocol::job::JobId;

/// Highest two bits of the ID of a job's result, and of a forwarded proposal. The IDs of drivers are below 2⁶³.
const JOB_PREFIX: u64 = 0b10 << 62;
const FORWARDED_PREFIX: u64 = 0b11 << 62;
/// Bit in the ID of a read for a repair. The reads of the replicas never get that far.
const REPAIR_READ_BIT: u64 = 1 << 63;

/// Returns the ID under which a leader handles a proposal of another node.
pub(in crate::node) fn encode_forwarded(number: u64) -> RequestId {
    RequestId::new(FORWARDED_PREFIX | number)
}

/// Returns whether an ID is one that only the node may assign.
pub(in crate::node) fn is_reserved(id: RequestId) -> bool {
    id.value() >= JOB_PREFIX
}

/// Returns the request ID under which the result of a job travels.
pub(super) fn encode_job(job_id: JobId) -> RequestId {
    RequestId::new(JOB_PREFIX | job_id.value())
}

/// Returns the job whose result travels under this request ID, if the ID is that of a job.
pub(super) fn decode_job(id: RequestId) -> Option<JobId> {
    let job_id = JobId::new(id.value());
    (encode_job(job_id) == id).then_some(job_id)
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
