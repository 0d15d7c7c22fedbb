//! Calls of consumers: reads, seeks, searches and deletions.
//!
//! Their results are reported to the checkers, which compare them with the committed records of each partition.

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use rivven_cluster::client::{ConsumeFailure, Discontinuity, RecordPosition, StartAt};
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::metadata::Delta;
use rivven_cluster::partition::replicas::exchange::FENCING;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::WallSeconds;
use rivven_cluster::{Consumer, PartitionManager};
use tokio::time::Instant;

use super::caller::{CallResult, RandomCaller};
use crate::cluster::checkers::{ClientResponse, Needs, Rule, When};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::workload::actor::Actor;
use crate::cluster::workload::records::{random_partition, report_records};

/// The consumers of one caller.
#[derive(Default)]
pub(super) struct Consumers {
    /// By topic name and partition number.
    by_partition: SortedMap<(String, u32), CheckedConsumer>,
}

/// A consumer, with the earlier results against which its next ones are checked.
struct CheckedConsumer {
    consumer: Consumer,
    /// The part of the cluster that must be healthy for its calls to succeed, which is its topic.
    needs: Needs,
    /// Offset of the record that it must return next; `None` before the first read or seek, and after a discontinuity.
    expected_offset: Option<Offset>,
    /// The partition of its last seek. The topic may have been replaced since.
    seek_partition: Option<PartitionId>,
    /// An offset before which it may delete records, once their producers have stopped retrying.
    deletion_candidate: Option<CommittedOffset>,
    /// The first record of a recent read, whose timestamp a search can look for.
    sampled_record: Option<SampledRecord>,
    /// Offsets at which the batches that it has read begin or end.
    batch_boundaries: BTreeSet<(PartitionId, Offset)>,
}

/// An offset, and a time at which it was known to be committed.
#[derive(Clone, Copy)]
struct CommittedOffset {
    seen_at: Instant,
    offset: Offset,
}

/// The place and the timestamp of a record that was read.
#[derive(Clone, Copy)]
struct SampledRecord {
    partition: PartitionId,
    offset: Offset,
    time: WallSeconds,
}

impl Consumers {
    /// Makes a call with the consumer of a random partition.
    pub(super) async fn call(&mut self, caller: &mut RandomCaller) -> CallResult {
        let manager = caller.manager().await?;
        let actor = &caller.actor;
        let (topic, partition_number) = random_partition(actor, &manager)?;
        let start = actor.pick([StartAt::Earliest, StartAt::Earliest, StartAt::Latest])?;
        let checked_consumer =
            self.by_partition.entry((topic.clone(), partition_number)).or_insert_with(|| CheckedConsumer {
                consumer: Consumer::new(Arc::clone(&manager), &topic, partition_number, start),
                needs: Needs::Topic(topic.clone()),
                expected_offset: None,
                seek_partition: None,
                deletion_candidate: None,
                sampled_record: None,
                batch_boundaries: BTreeSet::new(),
            });
        // Each arm gets one draw in 20, `read_batches` gets two, and `read_records` the rest. An arm that needs a position
        // falls through to `read_records` while the consumer has none.
        let position = Consumer::position(&checked_consumer.consumer).cloned();
        match (actor.below(20), position) {
            (0, Some(position)) => checked_consumer.consumer = Consumer::resume(manager, &topic, position),
            (1, Some(position)) => checked_consumer.seek_back(actor, &position),
            (2, _) => checked_consumer.check_offsets(actor).await?,
            (3, Some(position)) => {
                if let Some(record) = checked_consumer.sampled_record
                    && deletions_leave_tombstones(actor, &manager)
                    && actor.one_in(2)
                {
                    checked_consumer.search_by_time(actor, record).await;
                } else {
                    checked_consumer.search_by_offset(actor, position.offset()).await;
                }
            }
            (4, Some(position)) => checked_consumer.delete_records(actor, &manager, &topic, &position).await,
            (5 | 6, Some(position)) => checked_consumer.read_batches(actor, &position).await?,
            (_, _) => checked_consumer.read_records(actor).await,
        }
        Some(())
    }
}

/// Returns whether all records of the run leave a tombstone when they are deleted.
///
/// A tombstone keeps the state of their producer, so that a retry is still deduplicated. Tombstones and the search by time
/// need the feature level `FENCING`.
fn deletions_leave_tombstones(actor: &Actor, manager: &PartitionManager) -> bool {
    !actor.shape().has_upgrade() && manager.with_metadata(|metadata| metadata.feature_level()) >= FENCING
}

/// Draws an offset from 0 to `max`, inclusive.
fn random_offset_up_to(actor: &Actor, max: Offset) -> Offset {
    Offset::new(actor.below(max.value() + 1))
}

impl CheckedConsumer {
    /// Seeks to a random offset at or before `position`.
    fn seek_back(&mut self, actor: &Actor, position: &RecordPosition) {
        let offset = random_offset_up_to(actor, position.offset());
        self.consumer.seek(StartAt::Offset(offset));
        self.expected_offset = Some(offset);
        self.seek_partition = Some(position.partition());
    }

    /// Fetches the start, the high watermark and the end of the log, which must be in this order.
    async fn check_offsets(&mut self, actor: &Actor) -> CallResult {
        let offsets = actor.call_needing(self.needs.clone(), self.consumer.offsets()).await.ok()?;
        self.check_same_topic(actor);
        actor.check_result([offsets.start, offsets.high_watermark, offsets.end].is_sorted(), &offsets);
        let partition = Consumer::partition(&self.consumer)?;
        actor.report_response(ClientResponse::Trimmed { partition, start: offsets.start });
        Some(())
    }

    async fn read_batches(&mut self, actor: &Actor, position: &RecordPosition) -> CallResult {
        let request = self.consumer.next_batches(actor.random_millis(0, 200));
        let batches = actor.call_needing(self.needs.clone(), request).await.ok()?;
        let end_offset = batches.last()?.end();
        // Without an expected offset, the read may start anywhere.
        let expected_start = self.expected_offset.unwrap_or(batches[0].first);
        self.expected_offset = Some(end_offset);
        // A read validates the consumer's position against the leader's log.
        actor.check_result(self.consumer.is_checked(), &batches);
        for batch in &batches {
            self.batch_boundaries.insert((position.partition(), batch.first));
            self.batch_boundaries.insert((position.partition(), batch.end()));
        }
        actor.report_response(ClientResponse::Read {
            partition: position.partition(),
            from: expected_start,
            batches,
        });
        Some(())
    }

    /// Deletes records that were read. Without tombstones, it deletes none whose producer may still retry.
    async fn delete_records(
        &mut self,
        actor: &Actor,
        manager: &Arc<PartitionManager>,
        topic: &str,
        position: &RecordPosition,
    ) {
        let candidate = *self
            .deletion_candidate
            .get_or_insert(CommittedOffset { seen_at: Instant::now(), offset: position.offset() });
        let retry_period = actor.shape().producer_retry_window();
        let deletable_end = if deletions_leave_tombstones(actor, manager) {
            position.offset()
        } else if candidate.seen_at.elapsed() > retry_period {
            candidate.offset.min(position.offset())
        } else {
            return;
        };
        self.deletion_candidate = None;
        let delete_before =
            if actor.one_in(2) { deletable_end } else { random_offset_up_to(actor, deletable_end) };
        actor.report_response(ClientResponse::MayDelete {
            partition: position.partition(),
            before: delete_before,
        });
        let delete_result = if actor.one_in(2) {
            let result =
                actor.call_needing(self.needs.clone(), self.consumer.delete_before(delete_before)).await;
            if result.is_ok() {
                self.check_same_topic(actor);
            }
            result
        } else {
            let end_position = position.before(delete_before);
            actor.call_needing(self.needs.clone(), manager.delete_records(topic, &end_position)).await
        };
        if let Ok(log_start) = delete_result {
            actor.report_response(ClientResponse::Trimmed {
                partition: position.partition(),
                start: log_start,
            });
            self.check_deleted(actor, position.partition(), delete_before, log_start);
            actor.record_coverage(Mark::RecordsDeleted);
        }
    }

    /// Checks that a deletion has left no whole batch before `delete_before`. An unclean election excuses such a batch, because
    /// the election can replace the batches that the consumer has read.
    fn check_deleted(&self, actor: &Actor, partition: PartitionId, delete_before: Offset, log_start: Offset) {
        let mut earlier_boundaries =
            self.batch_boundaries.range((partition, Offset::default())..=(partition, delete_before));
        let Some(&(_, last_boundary)) = earlier_boundaries.next_back() else { return };
        let shown_on_failure = (partition, log_start, last_boundary);
        // The check passes if any state of the model so far explains the result.
        actor.check_against_model(When::ANY_SO_FAR, shown_on_failure, move |_, state| {
            let possible_loss = Delta::MayHaveLost(partition);
            let is_unclean_election = state
                .metadata_command
                .as_ref()
                .is_some_and(|command| command.deltas.contains(&possible_loss));
            Some(last_boundary <= log_start || is_unclean_election)
        });
    }

    /// Searches for the timestamp of a record that was read. The result may lie after the record only if that was deleted.
    async fn search_by_time(&mut self, actor: &Actor, record: SampledRecord) {
        let SampledRecord { partition, offset, time } = record;
        let needs = self.needs.clone();
        let result = if actor.one_in(2) {
            let system_time = UNIX_EPOCH + Duration::from_secs(time.unix());
            actor.call_needing(needs, self.consumer.offset_at_time(system_time)).await
        } else {
            actor.call_needing(needs, self.consumer.offset_at(time)).await
        };
        if let Ok(found_offset) = result
            && offset < found_offset
            && self.consumer.partition() == Some(partition)
        {
            actor.report_response(ClientResponse::Skipped { partition, offset, time, found: found_offset });
        }
    }

    /// Searches for the batch that contains a random offset up to `target_max`.
    async fn search_by_offset(&mut self, actor: &Actor, target_max: Offset) {
        let target = random_offset_up_to(actor, target_max);
        // Set if the search visits the batch of the target.
        let mut target_batch_start = None;
        let search = self.consumer.find_offset(|batch| {
            if target_batch_start.is_none() && (batch.first..batch.end()).contains(&target) {
                target_batch_start = Some(batch.first);
            }
            target < batch.end()
        });
        let Ok(found_offset) = actor.call_needing(self.needs.clone(), search).await else { return };
        if let Some(partition) = self.consumer.partition()
            && target < found_offset
        {
            // A search ends after its target only if the target was deleted. The result is then the start of the log.
            actor.report_response(ClientResponse::Trimmed { partition, start: found_offset });
        }
        if let Some(target_batch_start) = target_batch_start
            && found_offset < target_batch_start
        {
            let description =
                format!("a search for the batch at {target_batch_start} has found offset {found_offset}");
            actor.report_violation(Rule::Records, description);
        }
    }

    /// Checks that the last successful call has used the topic of the consumer's position, not a later one of that name.
    fn check_same_topic(&self, actor: &Actor) {
        let position_partition = self.consumer.position().map(RecordPosition::partition);
        if let Some(position_partition) = position_partition
            && let Some(used_partition) = self.consumer.partition()
            && position_partition != used_partition
        {
            let description = format!(
                "a consumer with a position in {position_partition} has used the log of {used_partition}"
            );
            actor.report_violation(Rule::Records, description);
        }
    }

    async fn read_records(&mut self, actor: &Actor) {
        let result = if actor.one_in(10) {
            actor.call_needing(self.needs.clone(), Consumer::next(&mut self.consumer)).await
        } else {
            actor
                .call_needing(self.needs.clone(), self.consumer.next_within(actor.random_millis(0, 200)))
                .await
        };
        let Some(partition) = self.consumer.partition() else { return };
        match result {
            Ok(records) => {
                if let Some(first) = records.first()
                    && let Some(expected_offset) = self.expected_offset
                    && first.offset != expected_offset
                {
                    let description = format!(
                        "a consumer of {partition} got offset {} for {expected_offset}",
                        first.offset
                    );
                    actor.report_violation(Rule::Records, description);
                }
                if let Some(last) = records.last() {
                    self.expected_offset = Some(last.offset.next());
                }
                if let Some(first) = records.first()
                    && (self.sampled_record.is_none() || actor.one_in(4))
                {
                    self.sampled_record =
                        Some(SampledRecord { partition, offset: first.offset, time: first.time });
                }
                report_records(actor, partition, &records);
            }
            // The position stays valid after denied access, a timeout or a damaged batch.
            Err(failure) if failure.denial().is_some() => {}
            Err(ConsumeFailure::TooLate(_) | ConsumeFailure::Damaged { .. }) => {}
            Err(_) => self.recover_position(actor, partition),
        }
    }

    /// Moves the consumer to a valid position after a failed read, and reports the discontinuity that has caused it.
    fn recover_position(&mut self, actor: &Actor, partition: PartitionId) {
        self.expected_offset = None;
        let discontinuity = self.consumer.skip_to_valid();
        if !matches!(discontinuity, Some(Discontinuity::Deleted { .. })) {
            // The candidate's offset may belong to a newer record now.
            self.deletion_candidate = None;
        }
        match discontinuity {
            Some(Discontinuity::Deleted { start, .. }) => {
                actor.report_response(ClientResponse::Trimmed { partition, start })
            }
            // The log has diverged from the consumer's position.
            Some(Discontinuity::Differs { .. }) => {
                // An offset that was chosen for an earlier topic of this name need not exist in the current one.
                let was_seek_in_replaced_topic =
                    self.seek_partition.take().is_some_and(|seek_partition| seek_partition != partition);
                if !was_seek_in_replaced_topic {
                    actor.report_response(ClientResponse::Diverged(partition));
                }
            }
            Some(_) => {}
            None => self.consumer.seek(StartAt::Earliest),
        }
    }
}
