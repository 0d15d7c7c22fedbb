//! Deletes the records before an offset, at a client's request.
//!
//! A log starts at a batch boundary, so the leader first reads the batch that contains the offset. The request therefore waits
//! as a [consumer](super::consuming), and is answered when the new start is [committed](crate::partition::replica).
//!
//! The leader deletes even while the ISR is below its minimum size, because a full disk or lost records may be what keeps the
//! followers out of the ISR.
//!
//! A deleted batch leaves a [tombstone](super::tombstones) with its producer ID and sequence number, for deduplicating retries.

use core::time::Duration;

use super::Replicas;
use super::hosted::{HostedReplica, WaitCondition};
use super::io::{Consume, PartitionRequestError, convert_offset_error};
use super::tombstones::DeletedBatches;
use crate::base::effort;
use crate::base::features::PRODUCER_TOMBSTONES;
use crate::base::id::{Offset, PartitionId, RequestId};
use crate::base::time::Instant;
use crate::partition::log::What;
use crate::partition::replica::io::{OffsetError, Stamp};
use crate::partition::replica::producers::Written;

/// Time after which a deletion that is not committed fails, so that the client retries it.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);

impl Replicas {
    /// Handles a request to delete the batches that end at or before `offset`.
    pub(super) fn handle_delete_request(
        &mut self,
        now: Instant,
        partition_id: PartitionId,
        request_id: RequestId,
        offset: Offset,
    ) -> Result<(), PartitionRequestError> {
        let replica =
            self.replica(partition_id).ok_or(PartitionRequestError::PartitionUnknown(partition_id))?;
        let partition = &replica.view().partition;
        // `latest` is the high watermark, once the leader knows that it is up to date.
        let committed_end = match replica.latest() {
            Ok(committed_end) => committed_end,
            // A new leader does not know the latest commit, but the records below its own high watermark are committed.
            Err(OffsetError::NotAvailable) if offset <= replica.high_watermark() => replica.high_watermark(),
            Err(error) => return Err(convert_offset_error(error, partition.leader, partition.leader_epoch)),
        };
        let log_start = replica.log().start;
        // The start of the log and the end of its committed records are batch boundaries, so no read has to find them.
        let is_known_boundary = offset <= log_start || offset == committed_end;
        let condition = if is_known_boundary {
            WaitCondition::DeletionCommit(offset.max(log_start))
        } else {
            WaitCondition::BatchBoundary(offset)
        };
        // A read returns at least one batch, so one byte is enough to get the batch that contains the offset. No follower
        // may serve it.
        let boundary_read = Consume { from: offset, bytes: 1, wait: DELETION_TIMEOUT, from_anybody: false };
        self.register_consumer(now, partition_id, request_id, boundary_read, condition)
    }

    /// Takes the next step of a deletion: trims the log to `requested_start`, or answers the request once that start is committed.
    pub(super) fn advance_deletion(
        &mut self,
        partition_id: PartitionId,
        request_id: RequestId,
        requested_start: Offset,
    ) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition_id);
        let old_start = hosted.replica.log().start;
        let new_start = hosted.replica.trim(requested_start);
        if new_start > old_start {
            // The request keeps waiting until the new start is committed.
            self.apply_effects(partition_id);
        } else if old_start >= requested_start && hosted.replica.has_committed_start(requested_start) {
            let answer = self.offsets_answer_with_start(partition_id, requested_start);
            self.complete_consumer(partition_id, request_id, answer);
        }
    }

    /// Deletes the records before `start` from the stored log, and keeps their tombstones.
    pub(super) fn trim_log(&mut self, partition_id: PartitionId, start: Offset) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition_id);
        let writes_tombstones = self.feature_level >= PRODUCER_TOMBSTONES;
        let tombstone_changes = hosted.tombstones.trim(start, &hosted.producers, writes_tombstones);
        // `chunks` is the index of the log's size and age.
        let bytes_before = hosted.chunks.bytes();
        hosted.chunks.trim(start);
        self.deleted_bytes += bytes_before - hosted.chunks.bytes();
        // Waiting followers must learn the new start even if no records arrive.
        for parked_fetch in hosted.parked.values_mut() {
            parked_fetch.needs_update = true;
        }
        self.queue_tombstone_changes(partition_id, tombstone_changes);
        let log_change = What::Trim(start);
        self.queue_change(partition_id, log_change);
    }

    /// Replaces this follower's tombstones with the leader's, if its log is empty and begins at `leader_start`.
    pub(super) fn adopt_tombstones(
        &mut self,
        partition_id: PartitionId,
        leader_start: Offset,
        mut tombstones: DeletedBatches,
    ) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition_id);
        let log = hosted.replica.log();
        tombstones.truncate(valid_prefix_len(&tombstones, leader_start));
        let is_empty_at_start = log.start == leader_start && log.end == leader_start;
        if !is_empty_at_start {
            return;
        }
        let local_tombstones = hosted.producers.batches_within(Offset::new(0)..leader_start);
        if local_tombstones == tombstones {
            return;
        }
        hosted.producers.clear();
        // With a high watermark of 0, `add` regards no batch as committed, and keeps all batches of a producer.
        let high_watermark = Offset::new(0);
        for (producer, Written { sequence, first, count }) in tombstones.iter().copied() {
            hosted.producers.add(Stamp { producer, sequence }, first, count, high_watermark);
        }
        let changes = hosted.tombstones.replace(leader_start, &tombstones);
        self.queue_tombstone_changes(partition_id, changes);
    }

    /// Queues changes of a partition's tombstone log for the next write to disk.
    pub(super) fn queue_tombstone_changes(
        &mut self,
        partition_id: PartitionId,
        changes: impl IntoIterator<Item = What>,
    ) {
        let tombstone_log_id = partition_id.tombstone_log_id();
        for change in changes {
            // This counts simulated CPU time.
            effort::spend(1);
            self.queue_change(tombstone_log_id, change);
        }
    }
}

/// Returns how many of the first tombstones are non-empty, in order, and end at or before `leader_start`.
fn valid_prefix_len(tombstones: &DeletedBatches, leader_start: Offset) -> usize {
    let mut previous_end = Offset::new(0);
    for (position, (_producer, batch)) in tombstones.iter().enumerate() {
        if batch.end() > leader_start || batch.count == 0 || batch.first < previous_end {
            return position;
        }
        previous_end = batch.end();
    }
    tombstones.len()
}
