//! Deletes the records before an offset, at a client's request.
//!
//! A log starts at a batch, so the leader first finds the batch that contains the offset. It answers when all in-sync replicas
//! have reported the new start, so that the records do not return in a failover.

use core::time::Duration;

use super::Replicas;
use super::hosted::WaitCondition;
use super::io::{Consume, PartitionRequestError, offset_error};
use crate::base::id::{Offset, PartitionId, RequestId};
use crate::base::time::Instant;

/// Time after which a deletion that a follower has not confirmed fails, so that the client retries it.
const TIMEOUT: Duration = Duration::from_secs(3);

impl Replicas {
    /// Handles a request to delete the batches that end at or before `offset`.
    pub(super) fn delete(
        &mut self,
        now: Instant,
        id: PartitionId,
        request: RequestId,
        offset: Offset,
    ) -> Result<(), PartitionRequestError> {
        let replica = self.replica(id).ok_or(PartitionRequestError::PartitionUnknown(id))?;
        let record = &replica.view().partition;
        let end =
            replica.latest().map_err(|error| offset_error(error, record.leader, record.leader_epoch))?;
        let start = replica.log().start;
        let wants = if offset <= start || offset == end {
            WaitCondition::Deletion(offset.max(start))
        } else {
            WaitCondition::Boundary
        };
        self.consume(
            now,
            id,
            request,
            Consume { from: offset, bytes: 1, wait: TIMEOUT, from_anybody: false },
            wants,
        )
    }

    /// Trims the log, and answers the request if all in-sync replicas have done so.
    pub(super) fn delete_before(&mut self, id: PartitionId, request: RequestId, start: Offset) {
        let Some(hosted) = self.hosted.get_mut(&id) else { return };
        let before = hosted.replica.log().start;
        if hosted.replica.trim(start) > before {
            for parked in hosted.parked.values_mut() {
                parked.is_fresh = true;
            }
            return self.carry_out(id);
        }
        let mut others = hosted.replica.view().partition.in_sync.iter().filter(|node| **node != self.own);
        if before >= start && others.all(|node| hosted.start_of(*node) >= start) {
            self.complete_consumer(id, request, self.offsets(id));
        }
    }
}
