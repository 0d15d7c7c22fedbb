//! Keeps the producer IDs and sequence numbers of deleted batches, for as long as their producers may retry them.
//!
//! A client can delete a batch whose acknowledgment was lost. So from feature level 6, a replica writes a *tombstone* for it: the
//! batch without its records, at the same offsets, in the [tombstone log](crate::partition::log#tombstones) of the partition. A process
//! that starts derives its [producers](Producers) from both logs.
//!
//! ```text
//!                      expired ◄─┤                 start ─┤
//!   log of the partition                                  │ 7: 5..6 │ 9: 0..4 │
//!   tombstone log                │ 8: 0..2 │ ─ │ 7: 3..5 │          `─` fills the offsets of batches that need no tombstone
//! ```
//!
//! A follower that begins at the leader's start never had the deleted batches. It gets their tombstones with that start.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, Offset, ProducerId};
use crate::base::time::{Instant, WallSeconds};
use crate::partition::log::{Stored, What};
use crate::partition::records;
use crate::partition::replica::io::{Batch, Stamp};
use crate::partition::replica::producers::{Producers, Written};

/// Number of steps in which the tombstones of one retry window expire.
const EXPIRY_STEPS: u32 = 16;

/// Deleted batches with their producers, in the order of the log.
pub(crate) type DeletedBatches = Vec<(ProducerId, Written)>;

/// The tombstones of one replica.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Tombstones {
    /// End of the tombstone log, if there is one.
    end: Option<Offset>,
    /// Start of the partition's log after the last deletion.
    start: Offset,
    /// Whether the last deletion is missing from `deletions`, because [`expire`](Self::expire) has yet to supply its time.
    has_untimed_deletion: bool,
    /// Deletions whose producers are still remembered, the oldest first.
    deletions: VecDeque<Deletion>,
}

/// A deletion of records from the partition's log.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Deletion {
    /// Start of the log after it.
    start: Offset,
    /// Time from which its retry window counts: the time of the deletion, plus 1/[`EXPIRY_STEPS`] of the window.
    window_start: Instant,
}

impl Tombstones {
    /// Recovers the state from the stored logs, and adds the producers of the tombstones to those of the partition's `log`.
    pub(super) fn recover(log: &mut Stored, tombstone_log: Option<Stored>) -> Tombstones {
        let Some(Stored { end, mut producers, .. }) = tombstone_log else {
            return Tombstones { start: log.start, ..Tombstones::default() };
        };
        // The partition's log may have lost its last changes to damage.
        producers.truncate(log.start);
        producers.extend(&log.producers, log.high_watermark);
        log.producers = producers;
        Tombstones {
            end: Some(end),
            start: log.start.max(end),
            has_untimed_deletion: true,
            deletions: VecDeque::new(),
        }
    }

    /// Returns whether there is a tombstone log.
    pub(super) fn has_log(&self) -> bool {
        self.end.is_some()
    }

    /// Returns whether anything is left to expire.
    pub(super) fn has_unexpired_deletions(&self) -> bool {
        self.has_untimed_deletion || !self.deletions.is_empty()
    }

    /// Handles a new start of the partition's log. Returns the changes of the tombstone log, or none unless `writes_tombstones`.
    pub(super) fn trim(
        &mut self,
        log_start: Offset,
        producers: &Producers,
        writes_tombstones: bool,
    ) -> Vec<What> {
        let previous_start = self.start;
        self.start = previous_start.max(log_start);
        self.has_untimed_deletion = true;
        if writes_tombstones {
            self.append(&producers.batches_within(previous_start..log_start))
        } else {
            Vec::new()
        }
    }

    /// Replaces all tombstones, when the partition's log restarts. Returns the changes of the tombstone log.
    pub(super) fn replace(
        &mut self,
        log_start: Offset,
        deleted_batches: &[(ProducerId, Written)],
    ) -> Vec<What> {
        let removal = self.has_log().then_some(What::Remove);
        *self = Tombstones {
            start: log_start,
            has_untimed_deletion: !deleted_batches.is_empty(),
            ..Tombstones::default()
        };
        removal.into_iter().chain(self.append(deleted_batches)).collect()
    }

    fn append(&mut self, deleted_batches: &[(ProducerId, Written)]) -> Vec<What> {
        let mut changes = Vec::new();
        for (producer, batch) in deleted_batches {
            match self.gap_before(batch.first) {
                Some(Gap { count: 0, .. }) => {}
                Some(Gap { first, count }) => {
                    let no_producer = None;
                    changes.push(tombstone(first, count, no_producer));
                }
                // There is no tombstone log yet, or it cannot be continued up to this batch.
                None => changes.push(What::Restart(batch.first)),
            }
            let producer_sequence = Stamp { producer: *producer, sequence: batch.sequence };
            changes.push(tombstone(batch.first, batch.count, Some(producer_sequence)));
            self.end = Some(batch.end());
        }
        changes
    }

    /// Returns the offsets from the end of the tombstone log to `offset`, or `None` if no batch can fill them.
    fn gap_before(&self, offset: Offset) -> Option<Gap> {
        let end = self.end?;
        let count = offset.value().checked_sub(end.value())?;
        Some(Gap { first: end, count: u32::try_from(count).ok()? })
    }

    /// Forgets the producers whose last batches were deleted `retry_window` ago. Returns the change of the tombstone log.
    pub(super) fn expire(
        &mut self,
        now: Instant,
        retry_window: Duration,
        producers: &mut Producers,
    ) -> Option<What> {
        if self.has_untimed_deletion {
            self.has_untimed_deletion = false;
            // Deletions in quick succession expire together.
            match self.deletions.back_mut() {
                Some(last_deletion) if now < last_deletion.window_start => last_deletion.start = self.start,
                Some(_) | None => {
                    self.deletions.push_back(Deletion {
                        start: self.start,
                        window_start: now + retry_window / EXPIRY_STEPS,
                    });
                }
            }
        }
        let expired_count =
            self.deletions.partition_point(|deletion| deletion.window_start + retry_window <= now);
        let Deletion { start, .. } = self.deletions.drain(..expired_count).next_back()?;
        producers.trim(start);
        let tombstone_log_end = self.end?;
        if start < tombstone_log_end {
            return Some(What::Trim(start));
        }
        self.end = None;
        Some(What::Remove)
    }
}

/// Offsets of deleted batches that need no tombstone.
struct Gap {
    first: Offset,
    count: u32,
}

/// Returns the change that appends a tombstone, or a filler for a [`Gap`] if there is no producer.
fn tombstone(first: Offset, count: u32, producer_sequence: Option<Stamp>) -> What {
    let epoch = LeaderEpoch::default();
    let time = WallSeconds::UNKNOWN;
    let records = records::encode(&[]);
    What::Append(Batch { first, epoch, count, stamp: producer_sequence, time, records })
}
