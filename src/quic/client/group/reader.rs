//! The task that reads one partition for a group member.

use core::pin::pin;
use core::time::Duration;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::event::GroupEvent;
use super::failure::GroupFailure;
use super::shared::Shared;
use crate::base::id::{LogIndex, Offset};
use crate::client::{Discontinuity, GroupInput, GroupRecords, PartitionError, RecordPosition, StartAt};
use crate::partition::replicas::io::PartitionRequestError;
use crate::quic::client::budget::MemoryShare;
use crate::quic::client::consumer::{ConsumeFailure, Consumer, ProbeOutcome};

/// Time for which the leader waits for new records once the reader is at the end of the partition (a long poll).
const IDLE_FETCH_WAIT: Duration = Duration::from_secs(20);
/// Time for which the leader waits for the record that validates the position.
const VALIDATION_FETCH_WAIT: Duration = Duration::from_secs(4);
/// Delay after a failed read or lookup.
const RETRY_DELAY: Duration = Duration::from_secs(4);
/// Delay before each request for the high watermark while the reader waits, and the timeout for that request.
const LAG_REFRESH_INTERVAL: Duration = Duration::from_secs(4);
/// Delay while a new leader does not know the high watermark.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct PartitionReader {
    pub(super) shared: Arc<Shared>,
    pub(super) partition_number: u32,
    /// Identifies the member's current ownership of the partition.
    pub(super) fencing_token: LogIndex,
    pub(super) memory_share: MemoryShare,
}

impl PartitionReader {
    /// Reads from the group's position on. After each batch, it pauses until the member notifies `resume`.
    ///
    /// This never returns. `T` only lets it share a `JoinSet` with tasks that do.
    pub(super) async fn run<T>(self, committed_position: Option<RecordPosition>, resume: Arc<Notify>) -> T {
        let supplied_position = self.look_up_position().await;
        let delivered_position = self.shared.state().delivered_positions.get(&self.partition_number).cloned();
        // This member may have delivered records beyond the committed position in an earlier session.
        if supplied_position.is_none()
            && let Some(delivered_position) = delivered_position
            && is_beyond_committed(&delivered_position, committed_position.as_ref())
        {
            self.check_delivered_records(delivered_position).await;
        }
        let mut consumer = self.new_consumer(supplied_position.or(committed_position));
        // Time for which the leader may wait for new records. It is zero at first and after a read that had records, so that the
        // member learns at once when it is at the end of the partition.
        let mut fetch_wait = Duration::ZERO;
        loop {
            let read_offset = consumer.position().map(RecordPosition::offset);
            let result = {
                let read = pin!(consumer.next_in(&self.memory_share, fetch_wait));
                // With a backlog, the read may wait for memory while the lag grows. A long poll is at the end of the log, so
                // it has no lag.
                if fetch_wait.is_zero() { self.track_lag_during(read_offset, read).await } else { read.await }
            };
            // The memory stays reserved until this iteration ends.
            let (records, _reservation) = match result {
                Ok(records_and_reservation) => records_and_reservation,
                Err(failure) => {
                    let has_skipped = self.skip_or_report(&mut consumer, failure);
                    if !has_skipped {
                        sleep(RETRY_DELAY).await;
                    }
                    fetch_wait = Duration::ZERO;
                    continue;
                }
            };
            let has_records = !records.is_empty();
            let position = match consumer.position() {
                Some(position) if consumer.is_checked() => position,
                // The leader has not validated the position against its log yet, so there is nothing to report.
                Some(_) | None => {
                    fetch_wait = VALIDATION_FETCH_WAIT;
                    continue;
                }
            };
            fetch_wait = if has_records { Duration::ZERO } else { IDLE_FETCH_WAIT };
            {
                let mut state = self.shared.state();
                let next_offset = match records.first() {
                    Some(first_record) => first_record.offset,
                    None => position.offset(),
                };
                let high_watermark = consumer.high_watermark().max(position.offset());
                state.lag_tracker.on_read(self.partition_number, next_offset, high_watermark);
                let batch = GroupRecords { records, position: position.clone(), token: self.fencing_token };
                self.shared.handle_input(&mut state, GroupInput::Read(batch));
            }
            if has_records {
                // The lag is already tracked since `on_read`, so it needs no read offset.
                self.track_lag_during(None, resume.notified()).await;
            }
        }
    }

    /// Awaits a future, and keeps the lag up to date meanwhile.
    ///
    /// `read_offset` is the offset at which reading will begin, or `None` for the start of the log. It matters only before the
    /// first read.
    async fn track_lag_during<T>(&self, read_offset: Option<Offset>, future: impl Future<Output = T>) -> T {
        let track_lag = async {
            loop {
                sleep(LAG_REFRESH_INTERVAL).await;
                // Boxing this large future keeps the reader's future small. A member can have thousands of readers.
                let fetch_offsets = Box::pin(async { self.new_consumer(None).offsets().await });
                let Ok(Ok(log_offsets)) = timeout(LAG_REFRESH_INTERVAL, fetch_offsets).await else {
                    continue;
                };
                let start_offset = match read_offset {
                    Some(offset) => offset.max(log_offsets.start),
                    None => log_offsets.start,
                };
                self.shared.state().lag_tracker.on_high_watermark(
                    self.partition_number,
                    start_offset,
                    log_offsets.high_watermark,
                );
            }
        };
        tokio::select! {
            biased;
            output = future => output,
            never = track_lag => never,
        }
    }

    /// Creates a consumer at `position`, or at the start of the log if it is `None`.
    fn new_consumer(&self, position: Option<RecordPosition>) -> Consumer {
        let manager = self.shared.group_positions.manager.clone();
        let topic = &self.shared.group_positions.topic;
        match position {
            Some(position) => Consumer::resume(manager, topic, position),
            None => Consumer::new(manager, topic, self.partition_number, self.default_start()),
        }
    }

    /// Returns where to start in a log of which the group has read nothing.
    fn default_start(&self) -> StartAt {
        if self.shared.options.stops_at_deletion {
            // Unlike `Earliest`, offset 0 fails if records were deleted.
            StartAt::Offset(Offset::new(0))
        } else {
            StartAt::Earliest
        }
    }

    /// Returns the position from the application's lookup callback, if it has one. Failures are reported and retried.
    async fn look_up_position(&self) -> Option<RecordPosition> {
        let lookup = Arc::clone(self.shared.options.position_lookup.as_ref()?);
        let partition_number = self.partition_number;
        loop {
            let lookup = Arc::clone(&lookup);
            let fencing_token = self.fencing_token;
            // A task of its own turns a panic into an error. The set aborts the task if the reader is aborted.
            let mut task_set = tokio::task::JoinSet::new();
            task_set.spawn(async move { lookup(partition_number, fencing_token).await });
            let reason = match task_set.join_next().await.expect("the set has a task") {
                Ok(Ok(Some(position))) if position.partition().number != partition_number => {
                    format!("it belongs to partition {}", position.partition().number)
                }
                Ok(Ok(position)) => return position,
                Ok(Err(reason)) => reason,
                Err(join_error) => join_error.to_string(),
            };
            self.shared.report_failure(GroupFailure::Lookup { number: partition_number, reason });
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reports a divergence if the log lacks records that this member has delivered earlier.
    ///
    /// A restore rolls the group's position back with the log, so only the member can notice that.
    async fn check_delivered_records(&self, delivered_position: RecordPosition) {
        let mut consumer = self.new_consumer(Some(delivered_position));
        while !consumer.is_checked() {
            match consumer.probe().await {
                // `TooLate` is a timeout.
                Ok(ProbeOutcome::Answered) | Err(ConsumeFailure::TooLate(_)) => {
                    sleep(PROBE_RETRY_DELAY).await
                }
                Ok(ProbeOutcome::NeedsFollowUp) => {}
                // The log has diverged from the delivered records.
                Err(failure @ ConsumeFailure::Differs { .. }) => {
                    self.skip_or_report(&mut consumer, failure);
                    break;
                }
                // The read at the group's position finds any other failure itself, if it matters.
                Err(_) => break,
            }
        }
        self.shared.state().delivered_positions.remove(&self.partition_number);
    }

    /// Moves the consumer to a valid position if the settings allow it, and reports the failure otherwise.
    ///
    /// Returns whether the consumer has moved.
    fn skip_or_report(&self, consumer: &mut Consumer, failure: ConsumeFailure) -> bool {
        let partition_number = self.partition_number;
        let shared = &self.shared;
        let has_diverged = matches!(
            failure,
            ConsumeFailure::Differs { .. } | ConsumeFailure::Partition(PartitionError::TopicReplaced(_))
        );
        let is_out_of_range =
            matches!(failure, ConsumeFailure::Refused(PartitionRequestError::OutOfRange { .. }));
        let stops_at_divergence = shared.options.settings.stops_at_difference;
        let must_stop =
            (has_diverged && stops_at_divergence) || (is_out_of_range && shared.options.stops_at_deletion);
        let skipped_discontinuity = if must_stop { None } else { consumer.skip_to_valid() };
        let Some(discontinuity) = skipped_discontinuity else {
            shared.report_failure(GroupFailure::Partition { number: partition_number, failure });
            return false;
        };
        let is_topic_recreated = discontinuity == Discontinuity::Replaced;
        if is_topic_recreated {
            consumer.seek(self.default_start());
        }
        tracing::warn!(
            "partition {partition_number} of topic {}: {discontinuity}",
            shared.group_positions.topic
        );
        // Tells the application that the reader has skipped the discontinuity.
        shared.events.send(GroupEvent::WentOn(partition_number, discontinuity));
        true
    }
}

/// Returns whether `position` is after the group's committed position, or the group has committed nothing.
fn is_beyond_committed(position: &RecordPosition, committed_position: Option<&RecordPosition>) -> bool {
    committed_position.is_none_or(|committed| committed.offset() < position.offset())
}
