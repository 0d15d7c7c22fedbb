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
const STEPS: u32 = 16;

/// Deleted batches with their producers, in the order of the log.
pub(crate) type Deleted = Vec<(ProducerId, Written)>;

/// The tombstones of one replica.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Tombstones {
    /// End of the tombstone log, if there is one.
    end: Option<Offset>,
    /// Start of the partition's log after the last deletion.
    start: Offset,
    /// Whether the time of that deletion is still to be noted.
    is_new: bool,
    /// Starts of the partition's log whose producers are still remembered, each with a time by which it was known.
    starts: VecDeque<(Offset, Instant)>,
}

impl Tombstones {
    /// Continues with the stored logs, and adds the tombstones to the producers of the partition's own.
    pub(super) fn start(log: &mut Stored, tombstones: Option<Stored>) -> Tombstones {
        let Some(Stored { end, mut producers, .. }) = tombstones else {
            return Tombstones { start: log.start, ..Tombstones::default() };
        };
        // The partition's log may have lost its last changes to damage.
        producers.truncate(log.start);
        producers.extend(&log.producers, log.high_watermark);
        log.producers = producers;
        Tombstones { end: Some(end), start: log.start.max(end), is_new: true, starts: VecDeque::new() }
    }

    /// Returns whether there is a tombstone log.
    pub(super) fn has_log(&self) -> bool {
        self.end.is_some()
    }

    /// Returns whether anything is left to expire.
    pub(super) fn is_pending(&self) -> bool {
        self.is_new || !self.starts.is_empty()
    }

    /// Handles a new start of the partition's log. Returns the changes of the tombstone log, if the deletion `is_recorded`.
    pub(super) fn trim(&mut self, start: Offset, producers: &Producers, is_recorded: bool) -> Vec<What> {
        let before = self.start;
        self.start = before.max(start);
        self.is_new = true;
        if is_recorded { self.append(&producers.within(before..start)) } else { Vec::new() }
    }

    /// Replaces all tombstones, when the partition's log restarts. Returns the changes of the tombstone log.
    pub(super) fn replace(&mut self, start: Offset, deleted: &[(ProducerId, Written)]) -> Vec<What> {
        let removal = self.has_log().then_some(What::Remove);
        *self = Tombstones { start, is_new: !deleted.is_empty(), ..Tombstones::default() };
        removal.into_iter().chain(self.append(deleted)).collect()
    }

    fn append(&mut self, deleted: &[(ProducerId, Written)]) -> Vec<What> {
        let mut changes = Vec::new();
        for (producer, written) in deleted {
            if let Some(end) = self.end
                && let Some(gap) = written.first.value().checked_sub(end.value())
                && let Ok(gap) = u32::try_from(gap)
            {
                if gap > 0 {
                    changes.push(tombstone(end, gap, None));
                }
            } else {
                changes.push(What::Restart(written.first));
            }
            let stamp = Stamp { producer: *producer, sequence: written.sequence };
            changes.push(tombstone(written.first, written.count, Some(stamp)));
            self.end = Some(written.end());
        }
        changes
    }

    /// Forgets the producers whose last batches were deleted `retries_within` ago. Returns the change of the tombstone log.
    pub(super) fn expire(
        &mut self,
        now: Instant,
        retries_within: Duration,
        producers: &mut Producers,
    ) -> Option<What> {
        if self.is_new {
            self.is_new = false;
            // Deletions in quick succession expire together.
            let is_near = |(_, since): &mut (Offset, Instant)| now < *since;
            let since =
                self.starts.pop_back_if(is_near).map_or(now + retries_within / STEPS, |(_, since)| since);
            self.starts.push_back((self.start, since));
        }
        let expired = self.starts.partition_point(|(_, since)| *since + retries_within <= now);
        let (start, _) = self.starts.drain(..expired).next_back()?;
        producers.trim(start);
        if start < self.end? {
            return Some(What::Trim(start));
        }
        self.end = None;
        Some(What::Remove)
    }
}

fn tombstone(first: Offset, count: u32, stamp: Option<Stamp>) -> What {
    let epoch = LeaderEpoch::default();
    let time = WallSeconds::UNKNOWN;
    let records = records::encode(&[]);
    What::Append(Batch { first, epoch, count, stamp, time, records })
}
