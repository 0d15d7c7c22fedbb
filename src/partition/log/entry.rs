//! A stored batch: its header, and its records or their location.

use core::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, Offset};
use crate::base::primitives::saturating_u32;
use crate::base::time::WallSeconds;
use crate::partition::replica::io::{Batch, Stamp};

/// The header of a stored batch, together with its records or their location.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Entry<T> {
    /// Offset of its first record.
    pub first: Offset,
    /// Epoch of the leader that wrote it.
    pub epoch: LeaderEpoch,
    /// Number of records, at least 1.
    pub count: u32,
    /// Producer ID and sequence number, for deduplicating retries.
    pub stamp: Option<Stamp>,
    /// Time at which the leader wrote it.
    pub time: WallSeconds,
    /// Size of its records in bytes. A truncation within the batch reduces `count`, but not this size.
    pub length: u32,
    /// The records, or their location.
    pub records: T,
}

impl<T> Entry<T> {
    /// Creates an entry with the header of `batch` and the given records or location.
    #[must_use]
    pub fn of(batch: &Batch, records: T) -> Entry<T> {
        let Batch { first, epoch, count, stamp, time, .. } = *batch;
        // This never saturates, because no message can carry a batch of 4 GiB.
        let length = saturating_u32(batch.records.len());
        Entry { first, epoch, count, stamp, time, length, records }
    }

    /// Returns an entry with the same header and different `records`.
    #[must_use]
    pub fn with<U>(&self, records: U) -> Entry<U> {
        let Entry { first, epoch, count, stamp, time, length, .. } = *self;
        Entry { first, epoch, count, stamp, time, length, records }
    }

    /// Returns the offset after its last record.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.first.plus(self.count.into())
    }

    /// Returns whether the entry is a placeholder, which has no payload and keeps the offsets of records that were lost to damage.
    pub(super) fn is_placeholder(&self) -> bool {
        self.length == 0
    }

    /// Builds a batch from this header and `records`.
    #[must_use]
    pub fn batch(&self, records: Bytes) -> Batch {
        let Entry { first, epoch, count, stamp, time, .. } = *self;
        Batch { first, epoch, count, stamp, time, records }
    }
}

impl Entry<()> {
    /// Returns the non-empty parts of this placeholder before and after `other`, which must overlap it.
    pub(super) fn remainders_around<T>(&self, other: &Entry<T>) -> impl Iterator<Item = Entry<()>> {
        let to_placeholder = move |offsets: Range<Offset>| {
            let count = saturating_u32(offsets.end.value() - offsets.start.value());
            Entry { first: offsets.start, count, ..self.clone() }
        };
        let before = self.first..other.first;
        let after = other.end()..self.end();
        [before, after].into_iter().filter(|offsets| !offsets.is_empty()).map(to_placeholder)
    }
}
