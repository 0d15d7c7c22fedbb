//! The records of a batch before they are encoded.
//!
//! A batch is re-encoded each time that it is sent, and only once the flow control window has room for it. A producer therefore
//! holds encoded copies only of the batches in flight, however many of its partitions are waiting.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::primitives::saturating_u32;
use crate::partition::records::{self, OpaqueBatch, Record};
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::PartitionRequest;

/// The records of a batch, in the form in which the application has passed them to the producer.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    Records {
        /// All records that the batch was created with. Clones of the payload share them.
        original_records: Arc<[Record]>,
        /// Number of records at the start of `original_records` that [`Payload::keep_last`] has dropped.
        dropped_count: usize,
        /// Encoded size of the records that are not dropped.
        encoded_bytes: usize,
    },
    /// Records that the application has encoded in its own format.
    Opaque(OpaqueBatch),
}

impl Payload {
    pub(crate) fn of(original_records: Vec<Record>) -> Payload {
        Payload::Records {
            encoded_bytes: original_records.iter().map(records::length).sum(),
            original_records: original_records.into(),
            dropped_count: 0,
        }
    }

    /// Returns the number of records that are not dropped.
    pub(crate) fn count(&self) -> u32 {
        match self {
            Payload::Records { original_records, dropped_count, .. } => {
                saturating_u32(original_records.len() - dropped_count)
            }
            Payload::Opaque(batch) => batch.count,
        }
    }

    /// Returns the encoded size of the records, without the header of the batch.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Payload::Records { encoded_bytes, .. } => *encoded_bytes,
            Payload::Opaque(batch) => batch.bytes.len(),
        }
    }

    /// Drops all but the last `kept_count` records. An opaque batch stays whole.
    pub(crate) fn keep_last(&mut self, kept_count: usize) {
        let Payload::Records { original_records, dropped_count, encoded_bytes } = self else { return };
        let remaining_records = &original_records[*dropped_count..];
        let excess_count = remaining_records.len().saturating_sub(kept_count);
        let excess_bytes: usize = remaining_records[..excess_count].iter().map(records::length).sum();
        *encoded_bytes -= excess_bytes;
        *dropped_count += excess_count;
    }

    fn encode(&self) -> Bytes {
        match self {
            Payload::Records { original_records, dropped_count, .. } => {
                records::encode(&original_records[*dropped_count..])
            }
            Payload::Opaque(batch) => batch.encode(),
        }
    }

    /// Encodes the records into the produce request in `question`, which is a request to one partition. Does nothing if it is
    /// another kind of request.
    pub(crate) fn encode_into(&self, question: &mut Question) {
        if let Question::Plain(PartitionRequest::Produce(produce))
        | Question::After(_, produce)
        | Question::Fencing(_, produce) = question
        {
            produce.count = self.count();
            produce.records = self.encode();
        }
    }
}
