//! Copies the log of one partition, up to the log end offset that its leader has when the copy begins.
//!
//! The log may end with records that only the leader has written, so the copy waits until they are committed. Each request
//! names the leader epoch. In a new epoch, the copy continues only if its last batch is still in the log, since an unclean election
//! can truncate the log. It also starts over if retention deletes records that it has yet to copy, because a log cannot have a gap.
//!
//! A new leader reports no log end offset while too few replicas are in sync. The copy then takes the records that are known to
//! be committed, and stays incomplete until the leader reports that offset.

use core::ops::Range;
use core::time::Duration;
use std::io;

use bytes::Bytes;

use super::cluster::{BoxFuture, ClusterClient};
use crate::base::id::{LeaderEpoch, Offset, PartitionId, PeerName};
use crate::base::primitives::saturating_u32;
use crate::base::time::{Instant, WallSeconds};
use crate::client::ClientError;
use crate::node::Rejection;
use crate::node::{Reply, Request};
use crate::partition::log::What as LogOperation;
use crate::partition::records::{self, RecordsError};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::io::{
    Answer, Consume, PartitionRequest, PartitionRequestError, log_start_from_answer,
};

/// Time for which a read waits for records to be committed.
const COMMIT_WAIT: Duration = Duration::from_millis(200);
/// Maximum number of damaged records that one step skips. Each offset is read separately, to find the first intact batch.
const DAMAGE_PROBES_MAX: u64 = 1024;
/// Time that the nodes get to repair the first damaged batch of a log.
const REPAIR_WAIT: Duration = Duration::from_secs(3);
/// Size of a read that is to return only one batch. A read always returns the first batch whole.
const SINGLE_BATCH_BYTES: u32 = 1;
/// The leader epoch of a new partition.
const INITIAL_LEADER_EPOCH: LeaderEpoch = LeaderEpoch::new(1);
/// An offset that no log reaches, and so the upper bound of a log whose end is unknown.
const UNKNOWN_END: Offset = Offset::new(u64::MAX);

/// The replicas of a partition in one leader epoch.
pub(crate) struct ReplicaSet {
    pub(super) partition: PartitionId,
    pub(super) epoch: LeaderEpoch,
    pub(super) leader: PeerName,
    pub(super) followers: Vec<PeerName>,
    /// Maximum size of one read, in bytes.
    pub(super) read_bytes_max: u32,
}

/// Reads from the replicas of a partition.
struct ReplicaReader<'a> {
    client: &'a dyn ClusterClient,
    replicas: ReplicaSet,
}

/// A client that copies several logs at a time.
pub(crate) trait StepRunner: ClusterClient {
    /// Starts [`LogCopy::run_step`]. If possible, the step runs in the background, so that a slow output does not stall it.
    fn start_step(&self, copy: LogCopy, replicas: ReplicaSet) -> BoxFuture<'_, io::Result<StepResult>>;
}

/// The result of [`LogCopy::run_step`].
pub(crate) struct StepResult {
    /// The copy after the step.
    pub(super) copy: LogCopy,
    /// The operations that the step adds to the partition's log in the backup.
    pub(super) changes: Result<Vec<LogOperation>, CopyError>,
}

/// The result of a read.
enum ReadOutcome {
    /// At least one intact batch.
    Batches(Vec<Batch>),
    /// The offset is not in the log.
    OutOfRange,
    /// The batch is damaged on each replica that has it.
    Damaged,
}

/// The progress of the copy of one partition log.
pub(crate) struct LogCopy {
    pub(super) partition: PartitionId,
    /// Offsets that are still to be copied, or `None` until the leader has reported the offsets of its log.
    remaining: Option<Range<Offset>>,
    /// The leader epoch in which the copy is known to match the log. `None` makes the next step check this again.
    verified_epoch: Option<LeaderEpoch>,
    /// Leader epoch of the last copied batch, or `None` if there is no batch to continue from.
    last_batch_epoch: Option<LeaderEpoch>,
    /// The latest timestamp among the copied batches.
    pub(super) latest_batch_time: WallSeconds,
    /// Number of steps so far, including failed ones.
    pub(super) step_count: u64,
    /// Offsets of damaged records. The backup has placeholder batches without a payload in their place.
    pub(super) damaged_ranges: Vec<Range<Offset>>,
    /// Time of the first failed step since the last successful one.
    pub(super) failing_since: Option<Instant>,
}

impl LogCopy {
    pub(super) fn new(partition: PartitionId) -> LogCopy {
        LogCopy {
            partition,
            remaining: None,
            verified_epoch: None,
            last_batch_epoch: None,
            latest_batch_time: WallSeconds::default(),
            step_count: 0,
            damaged_ranges: Vec::new(),
            failing_since: None,
        }
    }

    /// Returns the next offset to copy, or `None` if the copy has not begun.
    pub(super) fn next_offset(&self) -> Option<Offset> {
        self.remaining.as_ref().map(|remaining| remaining.start)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.remaining.as_ref().is_some_and(Range::is_empty)
    }

    /// Aligns the copy with the leader, or copies the next batches. After an error, the copy is unchanged or starts over.
    pub(crate) async fn run_step(mut self, client: &dyn ClusterClient, replicas: ReplicaSet) -> StepResult {
        let changes = self.align_or_copy_batches(&ReplicaReader { client, replicas }).await;
        StepResult { copy: self, changes }
    }

    async fn align_or_copy_batches(
        &mut self,
        reader: &ReplicaReader<'_>,
    ) -> Result<Vec<LogOperation>, CopyError> {
        self.step_count += 1;
        let remaining = match &self.remaining {
            Some(remaining) if self.verified_epoch == Some(reader.replicas.epoch) => remaining.clone(),
            _ => return self.align_with_leader(reader).await,
        };
        // A new leader may know its log end offset by now.
        if remaining.end == UNKNOWN_END && reader.leader_offsets().await?.is_some() {
            return self.align_with_leader(reader).await;
        }
        let mut batches = match reader.read(remaining.start, reader.replicas.read_bytes_max).await? {
            ReadOutcome::Batches(batches) => batches,
            ReadOutcome::Damaged => vec![self.skip_damage(reader, remaining.clone()).await?],
            ReadOutcome::OutOfRange => {
                self.verified_epoch = None;
                return Err(CopyError::OutOfRange);
            }
        };
        batches.retain(|batch| batch.first < remaining.end);
        let first_batch = batches.first().ok_or(CopyError::UnexpectedOffsets)?;
        let first_offset = first_batch.first;
        let last_batch = batches.last().ok_or(CopyError::UnexpectedOffsets)?;
        // Only the first batch of a log may begin before the requested offset, because it may be partly trimmed.
        let begins_early = first_offset < remaining.start;
        let has_copied_batches = self.last_batch_epoch.is_some();
        if begins_early && has_copied_batches {
            // The batch overlaps records that were skipped as damaged, so the next step starts over.
            self.last_batch_epoch = None;
            self.verified_epoch = None;
            return Err(CopyError::RepairedAfterSkip);
        }
        let copied_end = last_batch.end();
        self.remaining = Some(copied_end..remaining.end);
        self.last_batch_epoch = Some(last_batch.epoch);
        self.latest_batch_time = self.latest_batch_time.max(last_batch.time);
        // Besides the appends, there can be a `Restart`, a `Trim` and a `Committed`.
        let mut changes = Vec::with_capacity(batches.len() + 3);
        if begins_early {
            changes.push(LogOperation::Restart(first_offset));
        }
        changes.extend(batches.into_iter().map(LogOperation::Append));
        if begins_early {
            changes.push(LogOperation::Trim(remaining.start));
        }
        changes.push(LogOperation::Committed(copied_end));
        Ok(changes)
    }

    /// Sets the offsets that remain to be copied. The copy starts over unless the leader's log still has its last batch.
    async fn align_with_leader(
        &mut self,
        reader: &ReplicaReader<'_>,
    ) -> Result<Vec<LogOperation>, CopyError> {
        let leader_offsets = match reader.leader_offsets().await? {
            Some(leader_offsets) => leader_offsets,
            None => reader.log_start().await?..UNKNOWN_END,
        };
        // The end never moves forward, so that the copy completes while producers keep appending.
        let copy_end = match &self.remaining {
            Some(remaining) => remaining.end.min(leader_offsets.end),
            None => leader_offsets.end,
        };
        let resume_offset = self.resume_offset(reader, &leader_offsets).await?;
        self.remaining = Some(resume_offset.unwrap_or(leader_offsets.start)..copy_end);
        self.verified_epoch = Some(reader.replicas.epoch);
        if resume_offset.is_some() {
            return Ok(Vec::new());
        }
        self.last_batch_epoch = None;
        self.damaged_ranges = Vec::new();
        Ok(vec![LogOperation::Restart(leader_offsets.start)])
    }

    /// Returns the offset after the last copied batch, if the leader's log still has that batch.
    async fn resume_offset(
        &self,
        reader: &ReplicaReader<'_>,
        leader_offsets: &Range<Offset>,
    ) -> Result<Option<Offset>, CopyError> {
        let Some(next_offset) = self.next_offset() else { return Ok(None) };
        let Some(last_batch_epoch) = self.last_batch_epoch else { return Ok(None) };
        let is_deleted_by_retention = next_offset <= leader_offsets.start;
        let is_truncated = leader_offsets.end < next_offset;
        if is_deleted_by_retention || is_truncated {
            return Ok(None);
        }
        let last_copied_offset = Offset::new(next_offset.value() - 1);
        let ReadOutcome::Batches(batches) = reader.read(last_copied_offset, SINGLE_BATCH_BYTES).await? else {
            return Ok(None);
        };
        let has_last_batch = batches
            .first()
            .is_some_and(|batch| batch.end() == next_offset && batch.epoch == last_batch_epoch);
        Ok(has_last_batch.then_some(next_offset))
    }

    /// Searches for the end of the damaged records at the start of `remaining`. Returns a placeholder batch for them.
    async fn skip_damage(
        &mut self,
        reader: &ReplicaReader<'_>,
        remaining: Range<Offset>,
    ) -> Result<Batch, CopyError> {
        let failing_for = match self.failing_since {
            Some(failing_since) => reader.client.now().saturating_since(failing_since),
            None => Duration::ZERO,
        };
        // At the first damage in a log, the step fails and is retried for a while, so that the nodes can repair it.
        // The wait must end well before the request timeout, at which the copy is given up.
        let is_first_damage = self.damaged_ranges.is_empty();
        if is_first_damage && failing_for < REPAIR_WAIT.min(reader.client.request_timeout() / 2) {
            return Err(CopyError::Damaged);
        }
        let mut damage_end = remaining.start.next();
        let probe_end = remaining.end.min(remaining.start.plus(DAMAGE_PROBES_MAX));
        // The epochs of a log must never decrease. So the placeholder gets the epoch of the batch before it, or else of the
        // batch after it. If neither is known and batches may follow beyond `probe_end`, only the lowest epoch is safe.
        let mut fallback_epoch =
            if probe_end < remaining.end { INITIAL_LEADER_EPOCH } else { reader.replicas.epoch };
        while damage_end < probe_end {
            match reader.read(damage_end, SINGLE_BATCH_BYTES).await? {
                ReadOutcome::Damaged => damage_end = damage_end.next(),
                ReadOutcome::Batches(batches) => {
                    match batches.first() {
                        Some(batch) if batch.first == damage_end => fallback_epoch = batch.epoch,
                        // The batch includes an offset that was damaged in an earlier read.
                        Some(_) | None => return Err(CopyError::RepairedDuringProbe),
                    }
                    break;
                }
                ReadOutcome::OutOfRange => return Err(CopyError::OutOfRange),
            }
        }
        let adjacent_range = self.damaged_ranges.pop_if(|range| range.end == remaining.start);
        let damage_start = adjacent_range.map_or(remaining.start, |range| range.start);
        self.damaged_ranges.push(damage_start..damage_end);
        let count = saturating_u32(damage_end.value() - remaining.start.value());
        let epoch = self.last_batch_epoch.unwrap_or(fallback_epoch);
        let time = WallSeconds::UNKNOWN;
        Ok(Batch { first: remaining.start, epoch, count, stamp: None, time, records: Bytes::new() })
    }
}

impl ReplicaReader<'_> {
    /// Returns the offsets of the leader's log, including uncommitted records. Returns `None` if a new leader cannot report them yet.
    async fn leader_offsets(&self) -> Result<Option<Range<Offset>>, CopyError> {
        match self.request(&self.replicas.leader, PartitionRequest::Offsets).await? {
            Ok(Answer::Offsets { start, end, .. }) => Ok(Some(start..end)),
            Ok(Answer::Produced { .. } | Answer::Consumed { .. }) => Err(self.unexpected_answer_error()),
            Err(PartitionRequestError::NotAvailable) => Ok(None),
            Err(error) => Err(CopyError::Partition(self.replicas.leader.clone(), error)),
        }
    }

    /// Returns the start of the leader's log.
    async fn log_start(&self) -> Result<Offset, CopyError> {
        let answer =
            self.request(&self.replicas.leader, PartitionRequest::Consume(Consume::LOG_START_PROBE)).await?;
        log_start_from_answer(&answer).ok_or_else(|| match answer {
            Ok(_) => self.unexpected_answer_error(),
            Err(error) => CopyError::Partition(self.replicas.leader.clone(), error),
        })
    }

    /// Reads from the leader, or from a follower if the leader's copy is damaged.
    async fn read(&self, from: Offset, bytes_max: u32) -> Result<ReadOutcome, CopyError> {
        let outcome = self.read_from_replica(&self.replicas.leader, from, bytes_max).await?;
        if !matches!(outcome, ReadOutcome::Damaged) {
            return Ok(outcome);
        }
        let mut last_error = None;
        for follower in &self.replicas.followers {
            match self.read_from_replica(follower, from, bytes_max).await {
                Ok(intact @ ReadOutcome::Batches(_)) => return Ok(intact),
                Ok(ReadOutcome::Damaged | ReadOutcome::OutOfRange) => {}
                Err(error) => last_error = Some(error),
            }
        }
        // A follower that could not be asked may have an intact copy, so its error takes precedence over the damage.
        match last_error {
            Some(error) => Err(error),
            None => Ok(ReadOutcome::Damaged),
        }
    }

    async fn read_from_replica(
        &self,
        address: &PeerName,
        from: Offset,
        bytes_max: u32,
    ) -> Result<ReadOutcome, CopyError> {
        let is_follower = *address != self.replicas.leader;
        let consume = Consume { from, bytes: bytes_max, wait: COMMIT_WAIT, from_anybody: is_follower };
        match self.request(address, PartitionRequest::Consume(consume)).await? {
            Ok(Answer::Consumed { batches, .. }) if batches.is_empty() => Err(CopyError::Uncommitted),
            Ok(Answer::Consumed { mut batches, .. }) => {
                // `is_sound` verifies the checksum.
                let intact_count =
                    batches.iter().take_while(|batch| records::is_sound(&batch.records)).count();
                batches.truncate(intact_count);
                Ok(if batches.is_empty() { ReadOutcome::Damaged } else { ReadOutcome::Batches(batches) })
            }
            Ok(Answer::Produced { .. } | Answer::Offsets { .. }) => Err(self.unexpected_answer_error()),
            Err(PartitionRequestError::Malformed(RecordsError::Checksum)) => Ok(ReadOutcome::Damaged),
            Err(PartitionRequestError::OutOfRange { .. }) => Ok(ReadOutcome::OutOfRange),
            Err(error) => Err(CopyError::Partition(address.clone(), error)),
        }
    }

    /// Sends a request to one replica. The inner result is the answer of the partition, and the outer error any other failure.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
    async fn request(
        &self,
        address: &PeerName,
        partition_request: PartitionRequest,
    ) -> Result<Result<Answer, PartitionRequestError>, CopyError> {
        let request = Request::Ask {
            partition: self.replicas.partition,
            epoch: Some(self.replicas.epoch),
            ask: partition_request,
        };
        match self.client.request(address, request).await? {
            // `Told` is the reply to `Ask`.
            Reply::Told(answer) => Ok(answer),
            Reply::Rejected(rejection) => Err(CopyError::Rejected(address.clone(), rejection)),
            _ => Err(self.unexpected_answer_error()),
        }
    }

    fn unexpected_answer_error(&self) -> CopyError {
        CopyError::UnexpectedAnswer(self.replicas.leader.clone())
    }
}

/// The reason why a step of a copy has failed. The copy may be retried.
///
/// Each message is appended to the message of a [`Gap`](crate::storage::backup::Gap), so "they" are the missing records.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("the leader does not have the records")]
    OutOfRange,
    #[error("the leader has sent other records")]
    UnexpectedOffsets,
    #[error("a batch was repaired after a part of it was skipped")]
    RepairedAfterSkip,
    #[error("they are damaged")]
    Damaged,
    #[error("they were repaired just now")]
    RepairedDuringProbe,
    #[error("the partition has no leader")]
    NoLeader,
    #[error("they are not committed, because too few replicas are in sync")]
    Uncommitted,
    #[error("{0}: {1}")]
    Partition(PeerName, PartitionRequestError),
    #[error("{0}: {1}")]
    Rejected(PeerName, Rejection),
    #[error("{0} has sent an unexpected answer")]
    UnexpectedAnswer(PeerName),
    #[error(transparent)]
    Client(#[from] ClientError),
}

#[cfg(test)]
#[cfg(feature = "quic-base")]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::base::id::TopicId;
    use crate::quic::client::tests::script::{self, Told, address, batch, consumed, damaged, id, offsets};

    const PARTITION: PartitionId = PartitionId { topic: TopicId::new(1), number: 0 };

    /// Runs one step against a leader without followers.
    async fn step(copy: &mut LogCopy, epoch: u64, answers: &[Told]) -> Result<Vec<LogOperation>, CopyError> {
        let client = script::Cluster::default().answers(answers.to_vec()).client();
        tokio::time::advance(REPAIR_WAIT).await;
        let epoch = LeaderEpoch::new(epoch);
        let leader = address(id(1));
        let replicas =
            ReplicaSet { partition: PARTITION, epoch, leader, followers: Vec::new(), read_bytes_max: 1 };
        copy.align_or_copy_batches(&ReplicaReader { client: &client, replicas }).await
    }

    /// Returns a copy that has begun in epoch 3, and no longer waits for a repair.
    async fn begun(start: u64, end: u64) -> LogCopy {
        let mut copy = LogCopy::new(PARTITION);
        step(&mut copy, 3, &[offsets(start, end)]).await.unwrap();
        copy.failing_since = Some(Instant::ORIGIN);
        copy
    }

    #[tokio::test(start_paused = true)]
    async fn copy_starts_over_if_the_new_leader_lacks_its_last_batch() {
        let other = Batch { epoch: LeaderEpoch::new(4), ..batch(0, 4) };
        for answers in [vec![offsets(0, 2)], vec![offsets(0, 9), consumed(&[other])]] {
            let mut copy = begun(0, 9).await;
            step(&mut copy, 3, &[consumed(&[batch(0, 4)])]).await.unwrap();
            assert_eq!(step(&mut copy, 4, &answers).await.unwrap(), [LogOperation::Restart(Offset::new(0))]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_batch_may_begin_before_the_requested_offset() {
        let mut copy = begun(2, 9).await;
        let at = Offset::new;
        assert_matches!(
            step(&mut copy, 3, &[consumed(&[batch(9, 1)])]).await,
            Err(CopyError::UnexpectedOffsets)
        );
        let trimmed = [
            LogOperation::Restart(at(0)),
            LogOperation::Append(batch(0, 4)),
            LogOperation::Trim(at(2)),
            LogOperation::Committed(at(4)),
        ];
        assert_eq!(step(&mut copy, 3, &[consumed(&[batch(0, 4)])]).await.unwrap(), trimmed);
        assert_matches!(
            step(&mut copy, 3, &[consumed(&[batch(3, 4)])]).await,
            Err(CopyError::RepairedAfterSkip)
        );
        assert_eq!(step(&mut copy, 3, &[offsets(2, 9)]).await.unwrap(), [LogOperation::Restart(at(2))]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_damaged_batch_waits_for_a_repair() {
        let mut copy = begun(0, 4).await;
        let at = Offset::new;
        let long_ago = copy.failing_since.take();
        let corrupt = Batch { records: "not a batch".into(), ..batch(0, 2) };
        assert_matches!(step(&mut copy, 3, &[consumed(&[corrupt])]).await, Err(CopyError::Damaged));
        copy.failing_since = long_ago;
        step(&mut copy, 3, &[damaged(), damaged(), consumed(&[batch(2, 1)])]).await.unwrap();
        copy.failing_since = None;
        step(&mut copy, 3, &[consumed(&[batch(2, 1)])]).await.unwrap();
        step(&mut copy, 3, &[damaged()]).await.unwrap();
        assert!(copy.is_complete());
        assert_eq!(copy.damaged_ranges, [at(0)..at(2), at(3)..at(4)]);
    }

    #[tokio::test(start_paused = true)]
    async fn epochs_do_not_decrease_after_long_damage_at_the_start() {
        let mut copy = begun(0, DAMAGE_PROBES_MAX + 1).await;
        let intact = batch(DAMAGE_PROBES_MAX, 1);
        let answers: Vec<Told> = (0..DAMAGE_PROBES_MAX).map(|_| damaged()).collect();
        let changes = step(&mut copy, 3, &answers).await.unwrap();
        let LogOperation::Append(lost) = &changes[0] else { panic!("{changes:?}") };
        assert_eq!(lost.end(), intact.first);
        assert!(lost.epoch <= intact.epoch, "{lost:?}");
    }
}
