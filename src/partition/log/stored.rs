//! The summary of a stored log, from which its replica starts.

use serde::{Deserialize, Serialize};

use super::entry::Entry;
use crate::base::id::{Offset, PartitionId};
use crate::partition::replica::epochs::Epochs;
use crate::partition::replica::producers::Producers;
use crate::partition::replica::{self, Extent};
use crate::partition::retention::Chunks;

/// Summary of a stored log, from which its replica is recovered at startup.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Stored {
    /// ID of the partition.
    pub partition: PartitionId,
    /// Offset of the first record.
    pub start: Offset,
    /// Offset after the last record.
    pub end: Offset,
    /// Leader epochs of its records.
    pub epochs: Epochs,
    /// Producer state, for deduplicating retried batches.
    pub producers: Producers,
    /// Sizes and ages of the parts of the log, for [retention](crate::partition::retention).
    pub chunks: Chunks,
    /// Offset before which all records are committed. The real high watermark may be higher.
    pub high_watermark: Offset,
}

impl Stored {
    /// Creates the summary of an empty log that begins at `start`.
    #[must_use]
    pub fn new(partition: PartitionId, start: Offset, high_watermark: Offset) -> Stored {
        let epochs = Epochs::default();
        let producers = Producers::default();
        let chunks = Chunks::default();
        Stored { partition, start, end: start, epochs, producers, chunks, high_watermark }
    }

    /// Adds a batch to the summary. The first batch may begin before the start of the log.
    pub fn push<T>(&mut self, entry: &Entry<T>) {
        let first_offset = entry.first;
        self.epochs.begin(entry.epoch, first_offset.max(self.start));
        self.end = entry.end();
        self.chunks.push(first_offset, self.end, entry.length, entry.time);
        if let Some(producer_sequence) = entry.stamp {
            self.producers.add(producer_sequence, first_offset, entry.count, self.high_watermark);
        }
    }

    /// Returns the part of the summary with which the replication protocol starts.
    #[must_use]
    pub fn replica(&self) -> replica::Stored {
        let durable_offsets = Extent::stored(self.start, self.end);
        replica::Stored {
            log: durable_offsets,
            epochs: self.epochs.clone(),
            high_watermark: self.high_watermark,
        }
    }
}
