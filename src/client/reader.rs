//! Sans-IO logic for reading one partition.
//!
//! A new leader may have another log, after an unclean election or a restore. So the first read in each leader epoch
//! begins one record *before* the [position](RecordPosition). If that record has the expected epoch, the log is the
//! same. Otherwise a bisection finds the first record that differs. Each such read before the position is a *probe*.
//!
//! ```text
//!   Unvalidated ── same record ──► Validated ── answer of another leader ──► Unvalidated
//!     │  ▲
//!     │  └─ no record there yet ─► MayBeShorter ── the log ends before the position ─┐
//!     └──── another record ──────────────────────────────────────────────────────────┴─► Bisecting ─► Discontinuity
//! ```
//!
//! Differs from KIP-320: there is no request for the end of an epoch, so this works with nodes of every version. The probes need
//! only the epoch of a record, which a node at feature level 5 reports even if the record is damaged.

use core::ops::RangeInclusive;
use core::time::Duration;

use super::position::{Discontinuity, RecordPosition};
use crate::base::id::{ClusterId, LeaderEpoch, Offset, PartitionId};
use crate::base::time::WallSeconds;
use crate::partition::records::{self, Record, RecordsError};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::io::{
    Answer, Consume, PartitionRequest, PartitionRequestError, log_start_from_answer,
};

/// The position at which a consumer starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[doc(alias = "OffsetReset")]
pub enum StartAt {
    /// At the first record that is still in the log.
    Earliest,
    /// After the last committed record.
    Latest,
    /// At this offset.
    Offset(Offset),
}

/// A record that a consumer has read, with its offset and timestamp.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "ConsumerRecord")]
pub struct Consumed {
    /// Offset of the record in the partition.
    pub offset: Offset,
    /// The record as it was produced.
    pub record: Record,
    /// The leader's wall-clock time when it wrote the record, or zero if that is unknown.
    pub time: WallSeconds,
}

impl Consumed {
    /// Decodes the records of these batches, starting at the offset `start_offset`.
    ///
    /// # Errors
    ///
    /// Fails if a batch is corrupt.
    pub fn decode(batches: &[Batch], start_offset: Offset) -> Result<Vec<Consumed>, RecordsError> {
        let mut consumed = Vec::new();
        for batch in batches.iter().filter(|batch| start_offset < batch.end()) {
            let decoded_records = records::decode(&batch.records, batch.count)?;
            consumed.extend(Consumed::with_offsets(batch, decoded_records, start_offset));
        }
        Ok(consumed)
    }

    /// Gives the decoded records of a batch their offsets, and omits those before `start_offset`.
    pub(crate) fn with_offsets(
        batch: &Batch,
        records: Vec<Record>,
        start_offset: Offset,
    ) -> impl Iterator<Item = Consumed> {
        // The public API reports an unknown time as zero.
        let time = if batch.time == WallSeconds::UNKNOWN { WallSeconds::default() } else { batch.time };
        records
            .into_iter()
            .zip(0..)
            .map(move |(record, index_in_batch)| Consumed {
                offset: batch.first.plus(index_in_batch),
                record,
                time,
            })
            .filter(move |consumed| consumed.offset >= start_offset)
    }
}

/// The next step of a [`Reader`] after a leader's answer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ReaderStep {
    /// The next records, or none if none arrived in time. The position has advanced past them.
    Records(Vec<Consumed>),
    /// Send the next request immediately.
    Again,
    /// The log does not continue at the position, which is unchanged.
    ///
    /// To continue at the next valid position, replace the reader with the one in this variant. First check that the
    /// answer's leader epoch is still current, because a deposed leader can have a shorter log.
    Stopped(Discontinuity, Reader),
    /// The leader rejected the request, or sent damaged records. The position is unchanged.
    Refused(PartitionRequestError),
}

/// The sans-IO logic of a consumer: reads one partition, and detects a diverged log.
///
/// In a loop, send the [`request`](Self::request) to the partition's leader, and pass the result to
/// [`answered`](Self::answered). In each new leader epoch, the reader first reads the record before its position and
/// compares its epoch. On a mismatch, a binary search finds the first record that differs.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "Fetcher")]
pub struct Reader {
    /// The requested starting point. `None` for a resumed reader, and once records have been returned.
    requested_start: Option<StartAt>,
    /// Position after the last records. `None` until an answer has determined the first position.
    position: Option<RecordPosition>,
    validation: Validation,
}

/// Progress of the comparison between the position and the leader's log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Validation {
    /// The position has not been compared with the current leader's log.
    Unvalidated,
    /// The leader did not return the record before the position, so its log may be shorter. If it is, the next read, at the
    /// position itself, fails as out of range.
    MayBeShorter,
    /// In the log of the leader of `epoch`, the first record that differs has an offset in `low..=high`.
    Bisecting { epoch: LeaderEpoch, low: u64, high: u64 },
    /// The position matches the log of the leader of this epoch.
    Validated(LeaderEpoch),
}

/// What the first record of an answer shows about the leader's log.
enum FirstRecord {
    /// The answer has no records.
    Missing,
    /// The record does not contradict the position.
    Matches,
    /// The record has another leader epoch than the one that was read at its offset.
    Diverges,
}

impl Reader {
    /// Creates a reader that has read nothing yet.
    #[must_use]
    pub fn new(start: StartAt) -> Reader {
        Reader { requested_start: Some(start), position: None, validation: Validation::Unvalidated }
    }

    /// Creates a reader that continues at a position.
    #[must_use]
    pub fn resume(position: RecordPosition) -> Reader {
        Reader { requested_start: None, position: Some(position), validation: Validation::Unvalidated }
    }

    /// Returns the position after the last records, or `None` before the first answer.
    #[must_use]
    pub fn position(&self) -> Option<&RecordPosition> {
        self.position.as_ref()
    }

    /// Returns whether the position has been validated against the log of the last leader that answered.
    #[must_use]
    pub fn is_checked(&self) -> bool {
        matches!(self.validation, Validation::Validated(_))
    }

    /// Returns the leader epoch in which the position was validated.
    #[cfg(feature = "quic-base")]
    pub(crate) fn validated_epoch(&self) -> Option<LeaderEpoch> {
        if let Validation::Validated(epoch) = self.validation { Some(epoch) } else { None }
    }

    /// Returns the next request, for up to `bytes_max` bytes of records. The leader waits up to `wait` for new records.
    ///
    /// Send it with the leader epoch that the metadata shows for the partition.
    #[must_use]
    pub fn request(&self, bytes_max: u32, wait: Duration) -> PartitionRequest {
        let Some(fetch_offset) = self.fetch_offset() else {
            // The first request finds the end or the start of the log.
            return if self.requested_start == Some(StartAt::Latest) {
                PartitionRequest::Offsets
            } else {
                PartitionRequest::Consume(Consume::LOG_START_PROBE)
            };
        };
        // A probe of the bisection needs only one batch, and the leader returns the first batch even if it exceeds the limit.
        let bytes_max = if matches!(self.validation, Validation::Bisecting { .. }) { 1 } else { bytes_max };
        // Without `from_anybody`, only the leader answers.
        PartitionRequest::Consume(Consume { from: fetch_offset, bytes: bytes_max, wait, from_anybody: false })
    }

    /// Returns the offset of the next record to return, if it is known.
    pub(crate) fn next_offset(&self) -> Option<Offset> {
        match (&self.position, self.requested_start) {
            (Some(position), _) => Some(position.offset()),
            (None, Some(StartAt::Offset(start_offset))) => Some(start_offset),
            (None, Some(StartAt::Earliest | StartAt::Latest) | None) => None,
        }
    }

    /// Returns the offset of the next request, which is before the position while the log is being validated. `None` if
    /// the start or the end of the log has to be found first.
    fn fetch_offset(&self) -> Option<Offset> {
        let Some(position) = &self.position else { return self.next_offset() };
        Some(match self.validation {
            // There is no epoch to compare.
            Validation::Unvalidated if position.has_no_epochs() => position.offset(),
            Validation::Unvalidated => Offset::new(position.offset().value().saturating_sub(1)),
            Validation::Bisecting { low, high, .. } => Offset::new(low.midpoint(high)),
            Validation::MayBeShorter | Validation::Validated(_) => position.offset(),
        })
    }

    /// Handles the answer to [`request`](Reader::request), from the leader of `partition` in this epoch.
    pub fn answered(
        &mut self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        answer: Result<Answer, PartitionRequestError>,
    ) -> ReaderStep {
        // A copy advances, so that this reader stays unchanged if the records cannot be decoded.
        let mut next_reader = self.clone();
        // The caller does not say which cluster has answered, so assume that it is the position's own.
        let assumed_cluster = self.position.as_ref().and_then(RecordPosition::cluster);
        let mut step = next_reader.advance(assumed_cluster, partition, epoch, &answer);
        if let ReaderStep::Records(records) = &mut step
            && let Ok(Answer::Consumed { batches, .. }) = &answer
            && let Some(next_offset) = self.next_offset()
        {
            *records = match Consumed::decode(batches, next_offset) {
                Ok(decoded) => decoded,
                Err(error) => return ReaderStep::Refused(error.into()),
            };
        }
        *self = next_reader;
        step
    }

    /// Works as [`answered`](Reader::answered), but also checks that the position belongs to the answering `cluster`.
    ///
    /// It leaves decoding to the caller: [`ReaderStep::Records`] is always empty, and the position is then after the
    /// answer's batches.
    pub(crate) fn advance(
        &mut self,
        cluster: Option<ClusterId>,
        partition: PartitionId,
        epoch: LeaderEpoch,
        answer: &Result<Answer, PartitionRequestError>,
    ) -> ReaderStep {
        let expected_cluster = self.position.as_ref().and_then(RecordPosition::cluster);
        if expected_cluster.is_some() && expected_cluster != cluster {
            return ReaderStep::Stopped(Discontinuity::Replaced, Reader::new(StartAt::Earliest));
        }
        let step = self.compare_with_log(partition, epoch, answer);
        if self.is_checked()
            && let Some(position) = &mut self.position
        {
            position.bind_to_cluster(cluster);
        }
        step
    }

    /// Validates the position against the answer, and advances it past the answer's batches if they continue it.
    ///
    /// From here on, [`ReaderStep::Records`] is always empty, because the caller decodes the batches.
    fn compare_with_log(
        &mut self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        answer: &Result<Answer, PartitionRequestError>,
    ) -> ReaderStep {
        let Some(fetch_offset) = self.fetch_offset() else {
            return self.set_first_position(partition, epoch, answer);
        };
        // A reader that starts at a given offset gets its position with the first answer.
        let position =
            self.position.get_or_insert_with(|| RecordPosition::new(partition, fetch_offset)).clone();
        // The topic was deleted and created again.
        if position.partition() != partition {
            return ReaderStep::Stopped(Discontinuity::Replaced, Reader::new(StartAt::Earliest));
        }
        let has_leader_changed = match self.validation {
            Validation::Validated(known_epoch) | Validation::Bisecting { epoch: known_epoch, .. } => {
                known_epoch != epoch
            }
            Validation::Unvalidated | Validation::MayBeShorter => false,
        };
        if has_leader_changed {
            self.validation = Validation::Unvalidated;
            return ReaderStep::Again;
        }
        match answer {
            Ok(Answer::Consumed { batches, .. }) => self.on_batches(position, epoch, fetch_offset, batches),
            Ok(Answer::Offsets { .. } | Answer::Produced { .. }) => ReaderStep::Records(Vec::new()),
            Err(PartitionRequestError::OutOfRange { start: log_start, .. }) if fetch_offset < *log_start => {
                self.on_deleted(&position, epoch, *log_start)
            }
            // The log ends before records that were read, so it has diverged.
            Err(PartitionRequestError::OutOfRange { end: log_end, .. }) if !position.has_no_epochs() => {
                self.bisect(&position, epoch, 0..=log_end.value())
            }
            Err(error) => ReaderStep::Refused(error.clone()),
        }
    }

    /// Sets the first position from the answer, which shows the start or the end of the log.
    fn set_first_position(
        &mut self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        answer: &Result<Answer, PartitionRequestError>,
    ) -> ReaderStep {
        let start_offset = if self.requested_start == Some(StartAt::Latest) {
            if let Ok(Answer::Offsets { high_watermark, .. }) = answer { Some(*high_watermark) } else { None }
        } else {
            log_start_from_answer(answer)
        };
        let Some(start_offset) = start_offset else {
            return match answer {
                Ok(_) => ReaderStep::Records(Vec::new()),
                Err(error) => ReaderStep::Refused(error.clone()),
            };
        };
        self.position = Some(RecordPosition::starting_at(partition, start_offset, epoch));
        self.validation = Validation::Validated(epoch);
        ReaderStep::Again
    }

    /// Handles the batches that the leader of `epoch` has returned for `fetch_offset`.
    fn on_batches(
        &mut self,
        mut position: RecordPosition,
        epoch: LeaderEpoch,
        fetch_offset: Offset,
        batches: &[Batch],
    ) -> ReaderStep {
        let is_probe = fetch_offset < position.offset();
        let first_record = match batches.first() {
            None => FirstRecord::Missing,
            Some(batch) if is_probe && position.is_contradicted_by(fetch_offset, batch.epoch) => {
                FirstRecord::Diverges
            }
            Some(_) => FirstRecord::Matches,
        };
        match (self.validation, first_record) {
            (Validation::Bisecting { .. }, FirstRecord::Missing) => return ReaderStep::Records(Vec::new()),
            (Validation::Bisecting { high, .. }, FirstRecord::Matches) => {
                return self.bisect(&position, epoch, fetch_offset.value() + 1..=high);
            }
            (Validation::Bisecting { low, .. }, FirstRecord::Diverges) => {
                return self.bisect(&position, epoch, low..=fetch_offset.value());
            }
            (Validation::Unvalidated, FirstRecord::Diverges) => {
                return self.bisect(&position, epoch, 0..=fetch_offset.value());
            }
            (Validation::Unvalidated, FirstRecord::Missing) if is_probe => {
                self.validation = Validation::MayBeShorter;
                return ReaderStep::Again;
            }
            (Validation::MayBeShorter, _) => {
                // The position is in range, so the log is not shorter. The probe still has to be repeated.
                self.validation = Validation::Unvalidated;
                return if batches.is_empty() { ReaderStep::Records(Vec::new()) } else { ReaderStep::Again };
            }
            (Validation::Unvalidated | Validation::Validated(_), _) => {}
        }
        let has_new_records = batches.last().is_some_and(|last_batch| position.offset() < last_batch.end());
        if position.has_no_epochs() {
            // Remember this leader's epoch, so that the position can be validated against later leaders.
            position = RecordPosition::starting_at(position.partition(), position.offset(), epoch);
        }
        for batch in batches {
            position.advance(batch.epoch, batch.end());
        }
        self.position = Some(position);
        self.validation = Validation::Validated(epoch);
        if has_new_records {
            self.requested_start = None;
        }
        // A probe that has returned only records before the position has merely validated it.
        if is_probe && !has_new_records { ReaderStep::Again } else { ReaderStep::Records(Vec::new()) }
    }

    /// Handles an answer that retention has deleted the requested record.
    fn on_deleted(
        &mut self,
        position: &RecordPosition,
        epoch: LeaderEpoch,
        log_start_offset: Offset,
    ) -> ReaderStep {
        if let Validation::Bisecting { high, .. } = self.validation {
            return self.bisect(position, epoch, log_start_offset.value()..=high);
        }
        let position_offset = position.offset();
        let log_start_position = RecordPosition::starting_at(position.partition(), log_start_offset, epoch);
        let is_unread_record_deleted = position_offset < log_start_offset;
        // A reader that starts at the earliest record, and has returned none yet, accepts any start of the log.
        if is_unread_record_deleted && self.requested_start != Some(StartAt::Earliest) {
            return ReaderStep::Stopped(
                Discontinuity::Deleted { had: position_offset, start: log_start_offset },
                Reader::resume(log_start_position),
            );
        }
        // Nothing is left to compare, and no record that exists is skipped.
        self.position = Some(log_start_position);
        self.validation = Validation::Validated(epoch);
        ReaderStep::Again
    }

    /// Continues the search for the first diverging record, whose offset is in `candidate_offsets`, or reports it.
    fn bisect(
        &mut self,
        position: &RecordPosition,
        epoch: LeaderEpoch,
        candidate_offsets: RangeInclusive<u64>,
    ) -> ReaderStep {
        let (low, high) = candidate_offsets.into_inner();
        if low < high {
            self.validation = Validation::Bisecting { epoch, low, high };
            return ReaderStep::Again;
        }
        self.validation = Validation::Unvalidated;
        let position_offset = position.offset();
        let divergence_position = position.before(Offset::new(high));
        if divergence_position.has_no_epochs() {
            // The position's epochs do not reach back this far, so earlier records may differ, too.
            return ReaderStep::Stopped(
                Discontinuity::Differs { had: position_offset, from: None },
                Reader::new(StartAt::Earliest),
            );
        }
        ReaderStep::Stopped(
            Discontinuity::Differs { had: position_offset, from: Some(divergence_position.offset()) },
            Reader::resume(divergence_position),
        )
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::base::id::TopicId;

    #[test]
    fn position_of_another_cluster_stops_the_reader() {
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let mut position = RecordPosition::new(partition, Offset::new(5));
        position.bind_to_cluster(Some(ClusterId::new(1)));
        let nothing = Ok(Answer::Consumed { batches: Vec::new(), high_watermark: Offset::new(5) });
        let step = Reader::resume(position).advance(
            Some(ClusterId::new(2)),
            partition,
            LeaderEpoch::new(1),
            &nothing,
        );
        assert_matches!(step, ReaderStep::Stopped(Discontinuity::Replaced, _));
    }

    #[test]
    fn position_is_validated_again_in_a_new_leader_epoch() {
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let end = Offset::new(5);
        let offsets =
            Answer::Offsets { start: Offset::new(0), high_watermark: end, end, followers: Vec::new() };
        let mut reader = Reader::new(StartAt::Latest);
        reader.answered(partition, LeaderEpoch::new(1), Ok(offsets));
        for (epoch, is_checked) in [(1, true), (2, false)] {
            let nothing = Answer::Consumed { batches: Vec::new(), high_watermark: end };
            reader.answered(partition, LeaderEpoch::new(epoch), Ok(nothing));
            assert_eq!(reader.is_checked(), is_checked, "in epoch {epoch}");
        }
    }
}
