//! The members of a consumer group, with each delivery guarantee of the manual.
//!
//! Members start late, leave and rejoin, crash, take their records in small batches, and sometimes need longer for their
//! records than a rebalance allows. When the other programs stop (*the work is over*), the members continue until the group
//! has processed its backlog, which is `Phase::Drained`.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::client::{
    ClientError, GroupFailure, GroupKeys, GroupOptions, GroupPositions, GroupRecords, GroupSettings,
    RecordPosition, StartAt,
};
use rivven_cluster::id::{LogIndex, Offset};
use rivven_cluster::kv::{Operation, Transaction};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::BoxFuture;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::{Client, GroupConsumer, PartitionManager};
use tokio::time::{Instant, sleep};

use super::actor::{Actor, Phase, WorkloadEvent, random_session_lifetime};
use super::records::{open_manager, report_records};
use crate::cluster::app::formats::{GROUP_NAME, KEY_PREFIX};
use crate::cluster::app::names::FIRST_TOPIC;
use crate::cluster::checkers::{GroupReport, Needs, ProcessingOutcome};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;
use crate::kit::runtime::choice::pick;

/// The traffic in whose idle period the members pause: their commits go through the Raft log.
const GROUP_TRAFFIC: Traffic = Traffic::Log;
/// The largest batch that a member asks for, in records.
const LARGE_BATCH_RECORDS: usize = 500;
/// Time that a member has for the records of a partition that is being revoked.
const REVOCATION_TIMEOUT: Duration = Duration::from_millis(800);

/// Returns what must be available for the calls of a group to succeed.
pub(super) fn group_needs() -> Needs {
    Needs::Topic(FIRST_TOPIC.to_owned())
}

/// A delivery guarantee, implemented as the manual describes it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Guarantee {
    /// The next call for records marks the earlier ones as processed.
    AtLeastOnce,
    /// The member commits before it processes.
    AtMostOnce,
    /// The member commits its result together with the position.
    ExactlyOnce,
    /// The member stores its position with its results in a database, and supplies it when it gains a partition.
    ExternalStore,
}

/// A database beside the cluster, which no restore rolls back: one row for each partition number.
#[derive(Clone, Default)]
struct ExternalDatabase {
    rows: Arc<Mutex<SortedMap<u32, PartitionRow>>>,
}

#[derive(Default)]
struct PartitionRow {
    /// The highest fencing token of any owner of the partition.
    fencing_token: LogIndex,
    /// `None` until a member has stored a position.
    position: Option<RecordPosition>,
}

impl ExternalDatabase {
    /// Stores the fencing token of a partition's owner, and `new_position` if there is one. Returns the row's position afterwards.
    /// Fails for a former owner.
    fn update(
        &self,
        partition_number: u32,
        fencing_token: LogIndex,
        new_position: Option<RecordPosition>,
    ) -> Result<Option<RecordPosition>, &'static str> {
        let mut rows = lock(&self.rows);
        let row = rows.entry(partition_number).or_default();
        if fencing_token < row.fencing_token {
            return Err("the partition has a later owner");
        }
        row.fencing_token = fencing_token;
        if new_position.is_some() {
            row.position = new_position;
        }
        Ok(row.position.clone())
    }
}

/// A batch that a member has processed.
struct ProcessedBatch {
    received_at: Instant,
    /// The position after its last processed record.
    position: RecordPosition,
}

/// The settings and the external database that all members of a run share.
#[derive(Clone)]
pub(super) struct GroupWorkload {
    guarantee: Guarantee,
    /// Whether a group without a position starts at the latest offset, instead of the earliest.
    begins_at_end: bool,
    /// Whether the members start only when there is a backlog.
    starts_late: bool,
    database: ExternalDatabase,
}

impl GroupWorkload {
    pub(super) fn draw(rng: &mut Stream) -> GroupWorkload {
        let guarantees =
            [Guarantee::AtLeastOnce, Guarantee::AtMostOnce, Guarantee::ExactlyOnce, Guarantee::ExternalStore];
        let guarantee = *pick(rng, &guarantees);
        let begins_at_end = rng.chance(1, 3);
        let starts_late = rng.chance(1, 4);
        GroupWorkload { guarantee, begins_at_end, starts_late, database: ExternalDatabase::default() }
    }

    /// Returns the program of a member. It starts again after each crash.
    pub(super) fn member_program(self, actor: Actor) -> BoxFuture<()> {
        Box::pin(async move {
            actor.report(WorkloadEvent::Group(GroupReport::Configured { begins_at_end: self.begins_at_end }));
            // A group that begins at the end would skip the backlog.
            if self.starts_late && !self.begins_at_end {
                let middle_of_faults_ms = actor.shape().faults_until / 2;
                actor.wait_until_ms(middle_of_faults_ms).await;
            }
            while actor.phase() < Phase::Drained {
                let restart_delay_ms_max = if actor.is_work_over() { 300 } else { 1500 };
                sleep(actor.random_millis(100, restart_delay_ms_max)).await;
                actor.wait_while_idle(GROUP_TRAFFIC).await;
                let client = actor.start_with_new_client();
                let give_up_phase = Phase::Drained;
                if let Some(manager) = open_manager(&actor, &client, give_up_phase).await {
                    self.participate(&actor, &client, manager).await;
                }
            }
        })
    }

    fn options(&self, actor: &Actor, member_name: &str) -> GroupOptions {
        let mut options = GroupOptions::from(GroupSettings {
            member: member_name.to_owned(),
            begins_at_end: self.begins_at_end,
            lifetime: random_session_lifetime(actor),
            commit_interval: actor.random_millis(50, 2500),
            hand_over_within: REVOCATION_TIMEOUT,
            ..GroupSettings::default()
        });
        let random_records_max = actor.pick([4, 20, LARGE_BATCH_RECORDS]).expect("there are three");
        // Once the work is over, large batches drain the backlog.
        options.records_max = if actor.is_work_over() { LARGE_BATCH_RECORDS } else { random_records_max };
        // A member that stalls in `process` exceeds this interval.
        options.poll_interval_max = actor.one_in(3).then_some(REVOCATION_TIMEOUT * 3 / 2);
        if self.guarantee != Guarantee::ExternalStore {
            return options;
        }
        let database = self.database.clone();
        let actor = actor.clone();
        // The callback runs when the member gains a partition. It fences the former owner, and supplies the position.
        options.with_positions(move |partition_number, fencing_token| {
            let stored_position = database.update(partition_number, fencing_token, None);
            if matches!(stored_position, Ok(Some(_))) {
                actor.record_coverage(Mark::PositionSupplied);
            }
            core::future::ready(stored_position)
        })
    }

    /// Joins the group and processes records, until the member leaves or crashes, or the backlog is drained.
    async fn participate(&self, actor: &Actor, client: &Client, manager: Arc<PartitionManager>) {
        let member_name = format!("member {}.{}", actor.program_id, actor.now_ms());
        let join_request = GroupConsumer::join_with(
            Arc::clone(&manager),
            GROUP_NAME,
            FIRST_TOPIC,
            self.options(actor, &member_name),
        );
        let Ok(mut member) = actor.call_needing(group_needs(), join_request).await else { return };
        let mut last_batch: Option<ProcessedBatch> = None;
        // The member leaves for an idle period, but stays after the work is over to drain the backlog.
        while actor.may_send(GROUP_TRAFFIC) || actor.is_work_over() {
            // The next call marks the last batch as processed. A report makes the checkers expect the commit of that batch, so
            // the member reports only if it has stayed well within the revocation timeout.
            if let Some(ProcessedBatch { received_at, position }) = last_batch.take()
                && received_at.elapsed() < REVOCATION_TIMEOUT / 8
                && self.guarantee == Guarantee::AtLeastOnce
            {
                let last_raft_index = actor.progress().highest_log_index;
                actor.report(WorkloadEvent::Group(GroupReport::Finished {
                    member: member_name.clone(),
                    position,
                    at: last_raft_index,
                }));
            }
            let next_batch = actor.call_needing(group_needs(), member.next_before_end());
            let Some(result) = actor.until_phase(Phase::Drained, next_batch).await else { break };
            match result {
                Ok(Some(batch)) => {
                    let received_at = Instant::now();
                    let position = self.process(actor, &mut member, batch).await;
                    last_batch = position.map(|position| ProcessedBatch { received_at, position });
                }
                // The member has reached the end of its partitions, or the call has failed.
                Ok(None) | Err(_) if actor.phase() >= Phase::Drained => break,
                Ok(None) | Err(_) => sleep(actor.random_millis(20, 100)).await,
            }
            if actor.injects_fault_one_in(60) {
                actor.crash(client);
                return;
            }
            let leaves_early = !actor.is_work_over() && actor.one_in(80);
            if leaves_early {
                break;
            }
            if actor.injects_fault_one_in(30) {
                self.rewind_or_evict(actor, client, &manager).await;
            }
        }
        if let Some(batch) = &last_batch {
            member.finish_before(batch.position.offset());
        }
        if actor.call(member.close()).await.is_ok() {
            actor.record_coverage(Mark::GroupLeft);
        }
    }

    /// Processes all records of a batch, or its first ones. Returns the position after them, or `None` if the batch is
    /// empty or the commit is rejected.
    async fn process(
        &self,
        actor: &Actor,
        member: &mut GroupConsumer,
        mut batch: GroupRecords,
    ) -> Option<RecordPosition> {
        let partition = batch.position.partition();
        let first_offset = batch.records.first()?.offset;
        let received_count = batch.records.len();
        report_records(actor, partition, &batch.records);
        if actor.injects_fault_one_in(25) {
            // The member takes so long that it can lose the partition meanwhile.
            sleep(REVOCATION_TIMEOUT * 2).await;
        }
        let is_partial = actor.injects_fault_one_in(4) && self.guarantee != Guarantee::ExternalStore;
        // `None` for a single record, which cannot be split.
        let partial_count = actor.pick(1..received_count);
        if is_partial && let Some(partial_count) = partial_count {
            batch.records.truncate(partial_count);
        }
        let end_offset = batch.records.last()?.offset.next();
        // The position from which the record at `end_offset` is read next.
        let position = batch.position.before(end_offset);
        let processing_outcome =
            match self.store_position(actor, member, &batch, end_offset, is_partial).await {
                Ok(processing_outcome) => processing_outcome,
                Err(GroupFailure::Client(ClientError::Unknown(_) | ClientError::SessionExpired)) => {
                    ProcessingOutcome::CommitUnknown
                }
                Err(_) => {
                    actor.record_coverage(Mark::GroupCommitRejected);
                    return None;
                }
            };
        if batch.records.len() < received_count {
            actor.record_coverage(Mark::PartFinished);
        }
        let values = batch.records.into_iter().map(|consumed| consumed.record.value).collect();
        actor.report(WorkloadEvent::Group(GroupReport::ProcessedValues(values)));
        actor.report(WorkloadEvent::Group(GroupReport::Processed {
            partition,
            offsets: first_offset..end_offset,
            guarantee: processing_outcome,
        }));
        Some(position)
    }

    /// Stores the position after the records of a batch that lie before `end_offset`, in the way that the guarantee demands.
    ///
    /// With `is_partial`, it uses the methods that take an offset, even if `end_offset` is the end of the received batch.
    async fn store_position(
        &self,
        actor: &Actor,
        member: &mut GroupConsumer,
        batch: &GroupRecords,
        end_offset: Offset,
        is_partial: bool,
    ) -> Result<ProcessingOutcome, GroupFailure> {
        let partition = batch.position.partition();
        let result_transaction = Transaction::new()
            .then(Operation::put(format!("{KEY_PREFIX}result"), format!("{partition} {end_offset}")));
        match self.guarantee {
            Guarantee::AtLeastOnce => {
                if is_partial {
                    member.finish_before(end_offset);
                }
                return Ok(ProcessingOutcome::AtLeastOnce);
            }
            Guarantee::AtMostOnce if is_partial => {
                actor.call(member.commit_before(end_offset, Transaction::new())).await?;
            }
            Guarantee::AtMostOnce => actor.call(member.commit()).await?,
            Guarantee::ExactlyOnce if is_partial => {
                actor.call(member.commit_before(end_offset, result_transaction)).await?;
            }
            Guarantee::ExactlyOnce => {
                actor.call(member.commit_with(result_transaction)).await?;
            }
            Guarantee::ExternalStore => {
                let position = batch.position.before(end_offset);
                let fencing_token = batch.token;
                if self.database.update(partition.number, fencing_token, Some(position)).is_err() {
                    return Err(GroupFailure::Lost);
                }
            }
        }
        Ok(ProcessingOutcome::Once)
    }

    /// Acts as an operator: rewinds the group if the guarantee allows duplicates, and otherwise evicts its members.
    async fn rewind_or_evict(&self, actor: &Actor, client: &Client, manager: &Arc<PartitionManager>) {
        let positions = GroupPositions::new(Arc::clone(manager), GROUP_NAME, FIRST_TOPIC);
        let may_rewind = self.guarantee == Guarantee::AtLeastOnce && !self.begins_at_end;
        if !may_rewind {
            let eviction = GroupKeys::new(GROUP_NAME, FIRST_TOPIC).fence();
            actor.call_ignoring_result(client.transact(&eviction)).await;
            return;
        }
        // The operator deletes all positions, or resets that of the first partition.
        let partition_number = 0;
        if actor.one_in(3) {
            actor.call_ignoring_result(positions.delete()).await;
        } else if let Ok(start) = positions.find(partition_number, StartAt::Earliest).await {
            actor.call_ignoring_result(positions.store(&[start])).await;
        }
    }
}
