//! Requests of producers and consumers, and the deduplication of retried batches.

use core::cmp::Ordering;
use core::time::Duration;

use super::Replicas;
use super::hosted::Consumer;
use super::io::{Answer, PartitionRequest, PartitionRequestError, Produce};
use crate::id::{LeaderEpoch, Offset, PartitionId, RequestId};
use crate::partition::records;
use crate::partition::replica::io::{Acks, ProduceError};
use crate::partition::replica::producers::Sequel;
use crate::partition::replica::{self};
use crate::time::Instant;

/// Minimum and maximum time that a producer waits for an acknowledgment.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);

impl Replicas {
    /// Handles a request of a producer or a consumer, which gets exactly one [`Output::Reply`].
    ///
    /// If the request carries a leader epoch, it fails unless this node knows the same epoch (KIP-320).
    ///
    /// [`Output::Reply`]: super::io::Output::Reply
    pub fn handle_ask(
        &mut self,
        now: Instant,
        request: RequestId,
        (id, epoch): (PartitionId, Option<LeaderEpoch>),
        ask: PartitionRequest,
    ) {
        if let Err(error) = self.check_leader_epoch(id, epoch) {
            return self.reply(request, Err(error));
        }
        let answer = match ask {
            PartitionRequest::Produce(produce) => match self.produce(now, request, id, produce) {
                Ok(()) => return,
                Err(error) => Err(error),
            },
            PartitionRequest::Consume(consume) => {
                match self.check_waiting_limit().and_then(|()| self.consume_from(id, &consume)) {
                    Ok(()) => return self.park_consumer(id, Consumer::new(request, consume, now)),
                    Err(error) => Err(error),
                }
            }
            PartitionRequest::Offsets => self.offsets(id),
        };
        self.reply(request, answer);
    }

    /// Returns an error unless the caller knows the same leader epoch as this node.
    fn check_leader_epoch(
        &self,
        id: PartitionId,
        epoch: Option<LeaderEpoch>,
    ) -> Result<(), PartitionRequestError> {
        let Some((epoch, replica)) = epoch.zip(self.replica(id)) else { return Ok(()) };
        let current = replica.view().partition.leader_epoch;
        match epoch.cmp(&current) {
            Ordering::Less => Err(PartitionRequestError::EpochFenced { current }),
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(PartitionRequestError::EpochUnknown { current }),
        }
    }

    pub(super) fn check_waiting_limit(&self) -> Result<(), PartitionRequestError> {
        let waiting = self.producers + self.patience.len() + self.reads.len();
        if waiting < self.settings.waiting_max { Ok(()) } else { Err(PartitionRequestError::Busy) }
    }

    fn produce(
        &mut self,
        now: Instant,
        request: RequestId,
        id: PartitionId,
        produce: Produce,
    ) -> Result<(), PartitionRequestError> {
        self.validate_produce(&produce)?;
        let Produce { acks, timeout, count, stamp, records } = produce;
        let wall = self.time_to_stamp(now, id);
        let hosted = self.hosted.get_mut(&id).ok_or(PartitionRequestError::PartitionUnknown(id))?;
        let time = hosted.chunks.stamp(wall);
        let until = now + timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        let sequel = stamp.map_or(Sequel::Next, |stamp| hosted.producers.judge(stamp, count));
        match sequel {
            // Only a leader knows which batch is missing.
            Sequel::Gap { expected } if hosted.replica.leads().is_some() => {
                return Err(PartitionRequestError::OutOfSequence { expected });
            }
            Sequel::Repeats(written) => hosted.replica.produced_before(request, acks, until, written),
            Sequel::Next | Sequel::Gap { .. } => {
                let produce = replica::Produce { request, acks, until, count, stamp, time, records };
                hosted.replica.produce(produce);
            }
        }
        if acks == Acks::None {
            self.reply(request, Ok(Answer::Produced { first: None }));
        } else {
            self.producers += 1;
        }
        self.carry_out(id);
        Ok(())
    }

    /// Checks that a producer's records can be accepted.
    fn validate_produce(&self, produce: &Produce) -> Result<(), PartitionRequestError> {
        let (length, limit) = (produce.records.len(), self.settings.batch_bytes_max);
        if length > limit {
            let in_bytes = |length| u64::try_from(length).unwrap_or(u64::MAX);
            return Err(PartitionRequestError::TooLarge { length: in_bytes(length), limit: in_bytes(limit) });
        }
        if produce.count == 0 {
            return Err(PartitionRequestError::Malformed(records::RecordsError::Count));
        }
        if produce.stamp.is_some() && produce.acks != Acks::All {
            return Err(PartitionRequestError::StampWithoutAll);
        }
        records::holds(&produce.records, produce.count)?;
        if self.is_disk_busy(length) {
            return Err(PartitionRequestError::Busy);
        }
        self.check_waiting_limit()
    }

    pub(super) fn reply_to_producer(&mut self, request: RequestId, result: Result<Offset, ProduceError>) {
        self.producers -= 1;
        let answer = result.map(|first| Answer::Produced { first: Some(first) });
        self.reply(request, answer.map_err(PartitionRequestError::from));
    }
}
