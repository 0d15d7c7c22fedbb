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
        all: Arc<[Record]>,
        /// Number of records at the start that have left the batch.
        dropped: usize,
        /// Encoded size of the others.
        bytes: usize,
    },
    Opaque(OpaqueBatch),
}

impl Payload {
    pub(crate) fn of(all: Vec<Record>) -> Payload {
        Payload::Records { bytes: all.iter().map(records::length).sum(), all: all.into(), dropped: 0 }
    }

    pub(crate) fn count(&self) -> u32 {
        match self {
            Payload::Records { all, dropped, .. } => saturating_u32(all.len() - dropped),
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

    /// Drops all but the last `kept` records. An opaque batch stays whole.
    pub(crate) fn keep_last(&mut self, kept: usize) {
        if let Payload::Records { all, dropped, bytes } = self {
            let first = all.len().saturating_sub(kept).max(*dropped);
            *bytes -= all[*dropped..first].iter().map(records::length).sum::<usize>();
            *dropped = first;
        }
    }

    fn encode(&self) -> Bytes {
        match self {
            Payload::Records { all, dropped, .. } => records::encode(&all[*dropped..]),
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
