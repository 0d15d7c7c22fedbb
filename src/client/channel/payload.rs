//! The records of a batch before they are encoded.
//!
//! A batch is encoded each time that it enters the window of its channel. So a producer copies only what is in flight, however
//! many of its partitions wait.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::primitives::saturating_u32;
use crate::partition::records::{self, OpaqueBatch, Record};
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::PartitionRequest;

/// The records of a batch, as their senders have passed them.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    Records {
        original_records: Arc<[Record]>,
        /// Number of records at the start that have left the batch.
        dropped_count: usize,
        /// Encoded size of the records that are not dropped.
        bytes: usize,
    },
    Opaque(OpaqueBatch),
}

impl Payload {
    pub(crate) fn of(original_records: Vec<Record>) -> Payload {
        Payload::Records {
            bytes: original_records.iter().map(records::length).sum(),
            original_records: original_records.into(),
            dropped_count: 0,
        }
    }

    pub(crate) fn count(&self) -> u32 {
        match self {
            Payload::Records { original_records, dropped_count, .. } => {
                saturating_u32(original_records.len() - dropped_count)
            }
            Payload::Opaque(batch) => batch.count,
        }
    }

    /// Returns the encoded size, without the header.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Payload::Records { bytes, .. } => *bytes,
            Payload::Opaque(batch) => batch.bytes.len(),
        }
    }

    /// Drops all but the last `kept_count` records. An opaque batch stays whole.
    pub(crate) fn keep_last(&mut self, kept_count: usize) {
        if let Payload::Records { original_records, dropped_count, bytes } = self {
            let first_kept = original_records.len().saturating_sub(kept_count).max(*dropped_count);
            *bytes -= original_records[*dropped_count..first_kept].iter().map(records::length).sum::<usize>();
            *dropped_count = first_kept;
        }
    }

    fn encode(&self) -> Bytes {
        match self {
            Payload::Records { original_records, dropped_count, .. } => {
                records::encode(&original_records[*dropped_count..])
            }
            Payload::Opaque(batch) => batch.encode(),
        }
    }

    /// Puts the encoded records into the question that appends them.
    pub(crate) fn fill(&self, question: &mut Question) {
        if let Question::Plain(PartitionRequest::Produce(produce))
        | Question::After(_, produce)
        | Question::Fencing(_, produce) = question
        {
            produce.count = self.count();
            produce.records = self.encode();
        }
    }
}
