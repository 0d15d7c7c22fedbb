//! Deletes the records before an offset, at a client's request.
//!
//! A log starts at a batch, so the leader first finds the batch that contains the offset. It answers when the new
//! start is [committed](crate::partition::replica). It deletes even while too few replicas are in sync, because a full disk or lost
//! records may be what keeps them out.

use core::time::Duration;

use super::Replicas;
use super::hosted::{Hosted, WaitCondition};
use super::io::{Consume, PartitionRequestError, offset_error};
use super::tombstones::Deleted;
use crate::base::effort;
use crate::base::features::TOMBSTONES;
use crate::base::id::{Offset, PartitionId, RequestId};
use crate::base::time::Instant;
use crate::partition::log::What;
use crate::partition::replica::io::{OffsetError, Stamp};
use crate::partition::replica::producers::Written;

/// Time after which a deletion that is not committed fails, so that the client retries it.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);

impl Replicas {
    /// Handles a request to delete the batches that end at or before `offset`.
    pub(super) fn delete(
        &mut self,
        now: Instant,
        partition_id: PartitionId,
        request_id: RequestId,
        offset: Offset,
    ) -> Result<(), PartitionRequestError> {
        let replica =
            self.replica(partition_id).ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        let partition = &replica.view().partition;
        let committed_end = match replica.latest() {
            // A new leader knows that these records are committed, although it does not know the end.
            Err(OffsetError::NotAvailable) if offset <= replica.high_watermark() => replica.high_watermark(),
            latest => {
                latest.map_err(|error| offset_error(error, partition.leader, partition.leader_epoch))?
            }
        };
        let start = replica.log().start;
        let is_known_boundary = offset <= start || offset == committed_end;
        let condition = if is_known_boundary {
            WaitCondition::DeletionCommit(offset.max(start))
        } else {
            WaitCondition::BatchBoundary(offset)
        };
        // A read returns at least one batch, so one byte is enough to get the batch that contains the offset.
        let boundary_read = Consume { from: offset, bytes: 1, wait: DELETION_TIMEOUT, from_anybody: false };
        self.consume(now, partition_id, request_id, boundary_read, condition)
    }

    /// Trims the log to `requested_start`. If that is done already and all in-sync replicas have followed, answers the request.
    pub(super) fn advance_deletion(
        &mut self,
        partition_id: PartitionId,
        request_id: RequestId,
        requested_start: Offset,
    ) {
        let hosted = Hosted::of(&mut self.hosted, partition_id);
        let old_start = hosted.replica.log().start;
        let new_start = hosted.replica.trim(requested_start);
        if new_start > old_start {
            return self.apply_effects(partition_id);
        }
        if old_start >= requested_start && hosted.replica.has_committed_start(requested_start) {
            self.complete_consumer(
                partition_id,
                request_id,
                self.offsets_with_start(partition_id, requested_start),
            );
        }
    }

    /// Deletes the records before `start` from the stored log, and keeps their tombstones.
    pub(super) fn trim_log(&mut self, partition_id: PartitionId, start: Offset) {
        let hosted = Hosted::of(&mut self.hosted, partition_id);
        let writes_tombstones = self.feature_level >= TOMBSTONES;
        let tombstone_changes = hosted.tombstones.trim(start, &hosted.producers, writes_tombstones);
        let bytes_before = hosted.chunks.bytes();
        hosted.chunks.trim(start);
        self.deleted_bytes += bytes_before - hosted.chunks.bytes();
        for parked in hosted.parked.values_mut() {
            parked.needs_update = true;
        }
        self.queue_tombstone_changes(partition_id, tombstone_changes);
        self.queue_change(partition_id, What::Trim(start));
    }

    /// Takes the leader's tombstones, if this follower's log is empty and begins at the leader's start.
    pub(super) fn adopt_tombstones(
        &mut self,
        partition_id: PartitionId,
        leader_start: Offset,
        mut tombstones: Deleted,
    ) {
        let hosted = Hosted::of(&mut self.hosted, partition_id);
        let log = hosted.replica.log();
        tombstones.truncate(valid_tombstone_count(&tombstones, leader_start));
        let is_empty_at_start = log.start == leader_start && log.end == leader_start;
        if !is_empty_at_start
            || hosted.producers.batches_within(Offset::default()..leader_start) == tombstones
        {
            return;
        }
        hosted.producers.clear();
        // With no batch marked as committed, `add` keeps all batches of a producer.
        let high_watermark = Offset::default();
        for (producer, Written { sequence, first, count }) in tombstones.iter().copied() {
            hosted.producers.add(Stamp { producer, sequence }, first, count, high_watermark);
        }
        let changes = hosted.tombstones.replace(leader_start, &tombstones);
        self.queue_tombstone_changes(partition_id, changes);
    }

    pub(super) fn queue_tombstone_changes(
        &mut self,
        partition_id: PartitionId,
        changes: impl IntoIterator<Item = What>,
    ) {
        for change in changes {
            effort::spend(1);
            self.queue_change(partition_id.tombstones(), change);
        }
    }
}

/// Returns how many of the first tombstones are non-empty, in order, and end at or before `leader_start`.
fn valid_tombstone_count(tombstones: &Deleted, leader_start: Offset) -> usize {
    let mut previous_end = Offset::default();
    for (position, (_, batch)) in tombstones.iter().enumerate() {
        if batch.end() > leader_start || batch.count == 0 || batch.first < previous_end {
            return position;
        }
        previous_end = batch.end();
    }
    tombstones.len()
}
