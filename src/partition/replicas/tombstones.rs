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
//! Each batch is shown as `producer ID: sequence numbers`.
//!
//! A follower that restarts its log at the leader's start offset never had the deleted batches. The leader sends it their
//! tombstones together with that offset.
//!
//! The methods here write nothing themselves. They return operations on the tombstone log ([`What`]) for the caller to write.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::id::{LeaderEpoch, Offset, ProducerId};
use crate::base::time::{Instant, WallSeconds};
use crate::partition::log::{Stored, What};
use crate::partition::records;
use crate::partition::replica::io::{Batch, Stamp};
use crate::partition::replica::producers::{Producers, Written};

/// Granularity of expiry: deletions within 1/`EXPIRY_STEPS` of the producers' retry window expire together.
const EXPIRY_STEPS: u32 = 16;

/// The producer ID, sequence number and offsets of deleted batches, in the order of the log.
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
    /// Start of the partition's log after this deletion.
    start: Offset,
    /// Time at which its retry window starts: the time of the deletion, plus 1/[`EXPIRY_STEPS`] of the window. Later deletions
    /// before this time are merged into this one.
    window_start: Instant,
}

impl Tombstones {
    /// Recovers the state from the stored logs, and adds the producers of the tombstones to those of `partition_log`.
    pub(super) fn recover(partition_log: &mut Stored, tombstone_log: Option<Stored>) -> Tombstones {
        let Some(Stored { end, mut producers, .. }) = tombstone_log else {
            return Tombstones { start: partition_log.start, ..Tombstones::default() };
        };
        // A damaged log may have lost its last trim, and so still hold batches that have tombstones. Those tombstones are ignored.
        producers.truncate(partition_log.start);
        producers.extend(&partition_log.producers, partition_log.high_watermark);
        partition_log.producers = producers;
        Tombstones {
            end: Some(end),
            start: partition_log.start.max(end),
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

    /// Handles a trim of the partition's log to `log_start`. Returns the changes of the tombstone log.
    ///
    /// `writes_tombstones` is false below feature level 6, and then there are no changes.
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

    /// Replaces all tombstones after the partition's log has restarted at `log_start`. Returns the changes of the tombstone log.
    pub(super) fn replace(
        &mut self,
        log_start: Offset,
        deleted_batches: &[(ProducerId, Written)],
    ) -> Vec<What> {
        let mut changes = Vec::new();
        if self.has_log() {
            changes.push(What::Remove);
        }
        *self = Tombstones {
            start: log_start,
            has_untimed_deletion: !deleted_batches.is_empty(),
            ..Tombstones::default()
        };
        changes.extend(self.append(deleted_batches));
        changes
    }

    /// Returns the changes that append a tombstone for each batch, with fillers between them.
    fn append(&mut self, deleted_batches: &[(ProducerId, Written)]) -> Vec<What> {
        let mut changes = Vec::new();
        for (producer, batch) in deleted_batches {
            match self.gap_before(batch.first) {
                // The batch directly follows the last tombstone.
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

    /// Returns the gap between the end of the tombstone log and `offset`, if there is a log and a single batch can fill the gap.
    fn gap_before(&self, offset: Offset) -> Option<Gap> {
        let end = self.end?;
        if offset < end {
            return None;
        }
        let offset_count = offset.value().saturating_sub(end.value());
        let Ok(count) = u32::try_from(offset_count) else { return None };
        Some(Gap { first: end, count })
    }

    /// Forgets the producers whose last batches were deleted at least `retry_window` ago. Returns the change of the tombstone log.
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
        // All expired deletions are removed, and the last one has the highest offset.
        let last_expired_deletion = self.deletions.drain(..expired_count).next_back()?;
        let expired_until = last_expired_deletion.start;
        producers.forget_before(expired_until);
        let tombstone_log_end = self.end?;
        if expired_until < tombstone_log_end {
            return Some(What::Trim(expired_until));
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
    // A tombstone needs no leader epoch, timestamp or records.
    let epoch = LeaderEpoch::default();
    let time = WallSeconds::UNKNOWN;
    let records = records::encode(&[]);
    What::Append(Batch { first, epoch, count, stamp: producer_sequence, time, records })
}
