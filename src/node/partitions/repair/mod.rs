//! Repairs damaged records in place, from the other replicas of their partition.
//!
//! # The problem
//!
//! Damage accumulates unnoticed, so all nodes may have some at once. A remedy that discards a store, with its votes and its
//! intact copies of other records, would then destroy the cluster.
//!
//! # The idea
//!
//! A leader epoch and an offset identify a record (KIP-101). Any replica can therefore supply a batch, whether it leads or
//! follows, is in sync or not, and no election or permission is needed (Alagappan et al., Protocol-Aware Recovery for
//! Consensus-Based Storage, FAST 2018).
//!
//! ```text
//!   failed read ─┐                       ┌─► other replicas, in turn ─► same epoch? ─► store replaces the batch
//!   scrub ───────┴─► damaged ranges ─────┤
//!                    (one at a time)     └─► own disk, last: the error may have been transient
//! ```
//!
//! The *scrub* verifies the stored records in the background. Its steps and the replacement of batches are [`Upkeep`] tasks of
//! the store, of which one runs at a time.
//!
//! An *attempt* asks the replicas for one range. A *round* tries each damaged range once. Ranges that no replica can supply wait
//! for the next round, with an exponential backoff. The list of ranges is not durable: the next process finds them again.
//!
//! Releases before 0.1.3 refuse the request, which counts as an answer without batches.

use core::ops::Range;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::scrub::Scrub;
use crate::base::backoff::Backoff;
use crate::base::id::{NodeId, Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::Reader;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::message::{RepairMessage, RepairRequest};
use crate::node::{Event, Integrity, Output};
use crate::partition::log::{Logs, Read};
use crate::partition::records;
use crate::partition::replica::Replica;
use crate::partition::replica::io::Batch;
use crate::partition::replicas::Replicas;
use crate::partition::upkeep::{OffsetRanges, Upkeep, UpkeepResult};

/// Time after which the next replica is asked. A response that arrives after the timeout is still used.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between two rounds.
const ROUND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// Delay after a range for which no request is sent, so that one step of the node handles at most one range.
const SKIPPED_RANGE_DELAY: Duration = Duration::from_millis(1);
/// Time after which damage is reported again.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of damaged ranges. Further ones are dropped, and recorded when they are found again.
const DAMAGED_RANGES_MAX: usize = 16_384;

/// What a node knows of damage in its records, and the work on it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Repair {
    scrub: Scrub,
    damaged_ranges: OffsetRanges,
    /// Number of batches that were replaced since the node started.
    repaired_batches: u64,
    /// Time of the last [`Event::RecordsUnreadable`].
    last_reported_at: Option<Instant>,
    /// Time at which the next node is asked, or the next range is begun. `None` if nothing is damaged, or while fetched
    /// batches wait for the store.
    next_request_at: Option<Instant>,
    /// Start of the ranges that were not tried in this round. `None` starts at the first range.
    cursor: Option<(PartitionId, Offset)>,
    /// The last delay between two rounds, or zero after progress or new damage.
    backoff: Duration,
    /// The attempt that is under way.
    attempt: Option<Attempt>,
    /// Batches of another replica that wait until the store has completed its running task.
    fetched_batches: Option<(BatchSource, Vec<Batch>)>,
    /// The task of the store whose result this node awaits.
    running_task: Option<RunningTask>,
    /// The input for `running_task`, until the driver takes it. It waits while the store measures its free space.
    task_for_driver: Option<Upkeep>,
    /// Disk reads that serve repair requests, at most one for each requesting node.
    reads_by_requester: SortedMap<NodeId, PendingRead>,
    /// The [`PendingRead::number`] of the latest read.
    last_read_number: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct PendingRead {
    /// Matches the result of the disk read to its request.
    number: u64,
    request: RepairRequest,
}

/// An attempt to get a copy of one range.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Attempt {
    partition: PartitionId,
    offsets: Range<Offset>,
    /// Node whose answer is awaited.
    awaited_node: Option<NodeId>,
    /// Stack of the nodes that are left to ask.
    untried_nodes: Vec<NodeId>,
}

/// The records that fetched batches cover, and the node that has supplied them.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct BatchSource {
    partition: PartitionId,
    offsets: Range<Offset>,
    from: NodeId,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
enum RunningTask {
    Scrub,
    Repair(BatchSource),
}

/// Order of the sources of a copy. The last variant is tried first, because it sorts to the top of [`Attempt::untried_nodes`].
#[derive(Eq, Ord, PartialEq, PartialOrd)]
enum SourcePreference {
    OwnDisk,
    LaggingReplica,
    InSyncReplica,
}

impl Repair {
    /// Creates the state and schedules the scrub, at once if the store has found damage while it was opened.
    pub(in crate::node) fn start(logs: &Logs<()>, now: Instant) -> Repair {
        let mut scrub = Scrub::start(now);
        if logs.damage().is_some() {
            scrub.expedite(now);
        }
        Repair { scrub, ..Repair::default() }
    }

    pub(in crate::node) fn set_scrub_rate(&mut self, now: Instant, bytes_per_second: u64) {
        self.scrub.set_rate(now, bytes_per_second);
    }

    pub(in crate::node) fn integrity(&self) -> Integrity {
        // Each damaged range counts as one batch.
        let damaged_batches = to_u64(self.damaged_ranges.len());
        Integrity { damaged_batches, repaired_batches: self.repaired_batches, ..self.scrub.progress() }
    }

    /// Returns whether some of these records are known to be damaged.
    pub(in crate::node) fn has_damage(&self, partition: PartitionId, offsets: Range<Offset>) -> bool {
        self.damaged_ranges.overlaps(partition, offsets)
    }

    /// Iterates over the partition of each damaged range.
    pub(in crate::node) fn damaged_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.damaged_ranges.iter_from(None).map(|(partition, _)| partition)
    }

    /// Returns whether the store has a task of the scrub or the repair.
    pub(in crate::node) fn has_running_task(&self) -> bool {
        self.running_task.is_some()
    }

    /// Handles a failed read of the record at an offset.
    pub(in crate::node) fn handle_unreadable_record(
        &mut self,
        cx: &mut Context,
        partition: PartitionId,
        offset: Offset,
        reason: String,
    ) {
        self.report_damage(cx, reason);
        let offsets = offset..offset.next();
        if !self.has_damage(partition, offsets.clone()) {
            self.add_damaged_range(cx, partition, offsets);
            self.scrub.expedite(cx.now);
        }
    }

    /// Adds a damaged range, and begins a new round at once unless an attempt is under way.
    fn add_damaged_range(&mut self, cx: &Context, partition: PartitionId, offsets: Range<Offset>) {
        if self.damaged_ranges.len() < DAMAGED_RANGES_MAX {
            self.damaged_ranges.insert(partition, offsets);
        }
        if self.attempt.is_none() {
            self.next_request_at = Some(cx.now);
            self.cursor = None;
            self.backoff = Duration::ZERO;
        }
    }

    /// Emits an event about damage, at most once per [`REPORT_INTERVAL`].
    fn report_damage(&mut self, cx: &mut Context, reason: String) {
        if self.last_reported_at.is_none_or(|reported_at| reported_at + REPORT_INTERVAL <= cx.now) {
            self.last_reported_at = Some(cx.now);
            cx.emit_event(Event::RecordsUnreadable { reason });
        }
    }

    /// Starts the next task of the store if none is running, and sends the next request if it is due.
    pub(in crate::node) fn advance(&mut self, cx: &mut Context, replicas: Option<&Replicas>) {
        if self.running_task.is_none() {
            if let Some((source, batches)) = self.fetched_batches.take() {
                self.task_for_driver = Some(Upkeep::Repair { partition: source.partition, batches });
                self.running_task = Some(RunningTask::Repair(source));
            } else if self.scrub.next_step_at.is_some_and(|due_at| due_at <= cx.now) {
                self.scrub.next_step_at = None;
                self.task_for_driver = Some(Upkeep::Scrub);
                self.running_task = Some(RunningTask::Scrub);
            }
        }
        if self.next_request_at.is_some_and(|due_at| due_at <= cx.now) {
            self.next_request_at = None;
            if let Some(replicas) = replicas {
                self.ask_next_source(cx, replicas);
            }
        }
    }

    /// Takes the task for the store. The log may have been truncated since its batches arrived, so they are checked again.
    pub(in crate::node) fn take_task(&mut self, replicas: Option<&Replicas>) -> Option<Upkeep> {
        let mut task = self.task_for_driver.take()?;
        if let Upkeep::Repair { partition, batches } = &mut task {
            let replica = replicas.and_then(|replicas| replicas.replica(*partition));
            batches.retain(|batch| replica.is_some_and(|replica| is_in_durable_log(batch, replica)));
        }
        Some(task)
    }

    /// Asks the next node for the current range, or begins with the next range.
    fn ask_next_source(&mut self, cx: &mut Context, replicas: &Replicas) {
        let has_untried_node = self.attempt.as_ref().is_some_and(|attempt| !attempt.untried_nodes.is_empty());
        if !has_untried_node {
            self.attempt = self.next_attempt(cx, replicas);
        }
        let Some(attempt) = &mut self.attempt else { return };
        // `session` is the node epoch of this process, which it has only after it has registered with the controller.
        let Some(node_epoch) = replicas.session() else { return };
        let request = RepairRequest {
            session: node_epoch,
            partition: attempt.partition,
            offsets: attempt.offsets.clone(),
        };
        attempt.awaited_node = attempt.untried_nodes.pop();
        self.next_request_at = Some(cx.now + REQUEST_TIMEOUT);
        match attempt.awaited_node {
            Some(node) if node != cx.config.id => {
                cx.send_to(node, PeerMessage::Repair(RepairMessage::Request(request)))
            }
            // The last source is this node's own disk.
            Some(_) | None => self.begin_read(cx, replicas, cx.config.id, request),
        }
    }

    /// Begins the attempt for the next damaged range. Returns `None` at the end of a round, or if this node no longer has the
    /// records of the range. `next_request_at` then says when to continue.
    fn next_attempt(&mut self, cx: &Context, replicas: &Replicas) -> Option<Attempt> {
        let Some((partition, offsets)) = self.damaged_ranges.iter_from(self.cursor).next() else {
            // The round has ended.
            self.cursor = None;
            self.backoff = ROUND_BACKOFF.delay_after(self.backoff);
            let is_damage_left = self.damaged_ranges.len() > 0;
            self.next_request_at = if is_damage_left { Some(cx.now + self.backoff) } else { None };
            return None;
        };
        self.cursor = Some((partition, offsets.end));
        // This applies only if the range is skipped below. A request replaces it with its own timeout.
        self.next_request_at = Some(cx.now + SKIPPED_RANGE_DELAY);
        let Some(replica) = replicas.replica(partition) else {
            // A log may exist before its replica runs. Its damage is then kept for a later round.
            if !replicas.has_log(partition) {
                self.damaged_ranges.remove(partition, offsets);
            }
            return None;
        };
        let log = replica.log();
        let partition_record = &replica.view().partition;
        // The log may have been truncated at either end since the damage was found.
        let retained_offsets = offsets.start.max(log.start)..offsets.end.min(log.end);
        self.damaged_ranges.remove(partition, offsets);
        self.damaged_ranges.insert(partition, retained_offsets.clone());
        let mut untried_nodes = partition_record.replicas.clone();
        untried_nodes.sort_by_key(|node| {
            if *node == cx.config.id {
                SourcePreference::OwnDisk
            } else if partition_record.in_sync.contains(node) {
                SourcePreference::InSyncReplica
            } else {
                SourcePreference::LaggingReplica
            }
        });
        if retained_offsets.is_empty() {
            return None;
        }
        Some(Attempt { partition, offsets: retained_offsets, awaited_node: None, untried_nodes })
    }

    pub(in crate::node) fn handle_message(
        &mut self,
        cx: &mut Context,
        replicas: &Replicas,
        from: NodeId,
        message: RepairMessage,
    ) {
        match message {
            RepairMessage::Request(request) => self.begin_read(cx, replicas, from, request),
            RepairMessage::Answer(request, batches) => {
                self.handle_answer(cx, replicas, from, &request, batches)
            }
        }
    }

    /// Reads the records that a node requests. Responds without batches if the durable log lacks the first record, or if a
    /// read for that node is in progress.
    fn begin_read(
        &mut self,
        cx: &mut Context,
        replicas: &Replicas,
        requester: NodeId,
        request: RepairRequest,
    ) {
        let RepairRequest { partition, offsets: Range { start, end }, .. } = request;
        let has_first_record = |replica: &Replica| {
            let durable_offsets = replica.log().start..replica.log().durable;
            durable_offsets.contains(&start)
        };
        let is_already_reading = self.reads_by_requester.contains_key(&requester);
        if is_already_reading || !replicas.replica(partition).is_some_and(has_first_record) {
            return self.answer_request(cx, requester, request, Vec::new());
        }
        self.last_read_number += 1;
        let bytes_max = match &cx.config.partitioning {
            Some(partitioning) => partitioning.replicas.answer_bytes,
            // A read returns the first batch even with a limit of zero.
            None => 0,
        };
        self.reads_by_requester.insert(requester, PendingRead { number: self.last_read_number, request });
        let read = Read { partition, from: start, until: end, bytes: bytes_max };
        cx.outputs.push_back(Output::Read { id: Reader::Repair(self.last_read_number).into(), read });
    }

    /// Answers the request for which the read with this number has ended.
    pub(in crate::node) fn handle_read_done(
        &mut self,
        cx: &mut Context,
        read_number: u64,
        batches: Vec<Batch>,
    ) {
        if let Some((requester, request)) = self.take_pending_read(read_number) {
            self.answer_request(cx, requester, request, batches);
        }
    }

    pub(in crate::node) fn handle_read_failure(
        &mut self,
        cx: &mut Context,
        read_number: u64,
        reason: String,
    ) {
        if let Some((requester, request)) = self.take_pending_read(read_number) {
            self.handle_unreadable_record(cx, request.partition, request.offsets.start, reason);
            self.answer_request(cx, requester, request, Vec::new());
        }
    }

    fn take_pending_read(&mut self, read_number: u64) -> Option<(NodeId, RepairRequest)> {
        let (requester, read) =
            self.reads_by_requester.extract_if(.., |_, read| read.number == read_number).next()?;
        Some((requester, read.request))
    }

    /// Sends the batches to the requester. If that is this node, it has only tested whether its own disk can read them.
    fn answer_request(
        &mut self,
        cx: &mut Context,
        requester: NodeId,
        request: RepairRequest,
        batches: Vec<Batch>,
    ) {
        if requester != cx.config.id {
            return cx.send_to(requester, PeerMessage::Repair(RepairMessage::Answer(request, batches)));
        }
        match covered_offsets(&batches) {
            Some(readable_offsets) => self.mark_readable(cx, request.partition, readable_offsets),
            None => self.on_source_failed(cx, requester, &request),
        }
    }

    /// Handles the answer of another replica.
    fn handle_answer(
        &mut self,
        cx: &Context,
        replicas: &Replicas,
        from: NodeId,
        request: &RepairRequest,
        mut batches: Vec<Batch>,
    ) {
        let partition = request.partition;
        let replica = replicas.replica(partition);
        // Only a contiguous run of batches from this log, with valid checksums, is usable.
        let mut usable_count = 0;
        for (position, batch) in batches.iter().enumerate() {
            let is_in_log = replica.is_some_and(|replica| is_in_durable_log(batch, replica));
            let is_intact_copy = is_in_log && records::is_sound(&batch.records);
            if !is_intact_copy {
                break;
            }
            let follows_gap = position > 0 && batches[position - 1].end() != batch.first;
            if follows_gap {
                break;
            }
            usable_count += 1;
        }
        batches.truncate(usable_count);
        match covered_offsets(&batches) {
            Some(offsets) if self.damaged_ranges.overlaps(partition, offsets.clone()) => {
                self.fetched_batches = Some((BatchSource { partition, offsets, from }, batches));
                self.next_request_at = None;
            }
            Some(_) | None => self.on_source_failed(cx, from, request),
        }
    }

    /// Continues with the next source at once, if this node awaits `node`, which cannot supply the requested records.
    fn on_source_failed(&mut self, cx: &Context, node: NodeId, request: &RepairRequest) {
        let is_awaited = |attempt: &Attempt| {
            attempt.awaited_node == Some(node)
                && attempt.partition == request.partition
                && attempt.offsets.start == request.offsets.start
        };
        // No request is scheduled while the batches of another node wait for the store.
        let is_request_scheduled = self.next_request_at.is_some();
        if is_request_scheduled && self.attempt.as_ref().is_some_and(is_awaited) {
            self.next_request_at = Some(cx.now);
        }
    }

    /// Records that these offsets are readable, and continues after them.
    fn mark_readable(&mut self, cx: &Context, partition: PartitionId, offsets: Range<Offset>) {
        self.cursor = Some((partition, offsets.end));
        self.attempt = None;
        self.next_request_at = Some(cx.now);
        self.backoff = Duration::ZERO;
        self.damaged_ranges.remove(partition, offsets);
    }

    /// Handles the result of the store's task. Returns whether the store wants a snapshot.
    pub(in crate::node) fn handle_task_result(&mut self, cx: &mut Context, result: UpkeepResult) -> bool {
        let mut wants_snapshot = false;
        match self.running_task.take() {
            Some(RunningTask::Scrub) => {
                if let UpkeepResult::Scrubbed(scrubbed) = result {
                    self.scrub.end_step(cx.now, Some(&scrubbed));
                    if let Some((partition, offsets)) = scrubbed.damaged.first() {
                        self.report_damage(cx, describe_damage(*partition, offsets));
                    }
                    for (partition, offsets) in scrubbed.damaged {
                        self.add_damaged_range(cx, partition, offsets);
                    }
                    wants_snapshot = scrubbed.wants_snapshot;
                } else {
                    // The store has declined the step.
                    self.scrub.end_step(cx.now, None);
                }
            }
            Some(RunningTask::Repair(BatchSource { partition, offsets, from })) => {
                if let UpkeepResult::Repaired(batch_count) = result {
                    self.mark_readable(cx, partition, offsets.clone());
                    self.repaired_batches = self.repaired_batches.saturating_add(batch_count);
                    if batch_count > 0 {
                        cx.emit_event(Event::RecordsRepaired { partition, offsets, from });
                    }
                } else {
                    // The store has not written the batches, so the range stays damaged.
                    self.attempt = None;
                    self.next_request_at = Some(cx.now + ROUND_BACKOFF.max);
                }
            }
            None => {}
        }
        wants_snapshot
    }
}

impl Part for Repair {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let task_due_at = if self.running_task.is_some() {
            None
        } else if self.fetched_batches.is_some() {
            Some(cx.now)
        } else {
            self.scrub.next_step_at
        };
        [task_due_at, self.next_request_at].into_iter().flatten().min()
    }

    /// Does nothing: the work depends on the replicas, so the node calls [`Repair::advance`] after each timeout.
    fn handle_timeout(&mut self, _: &mut Context) {}
}

/// Returns whether the durable log of a replica has a batch: records of the same leader epoch at the same offsets.
fn is_in_durable_log(batch: &Batch, replica: &Replica) -> bool {
    // The batch comes from a peer, so its end may overflow.
    let Some(end) = batch.first.value().checked_add(batch.count.into()).map(Offset::new) else {
        return false;
    };
    let log = replica.log();
    // The log may have been truncated in the middle of the batch.
    let first_retained = batch.first.max(log.start);
    let has_offsets = first_retained < end && end <= log.durable;
    let epoch_of_record_before = |offset: Offset| replica.epochs().of_last_record(offset);
    // Epochs never decrease in a log, so it is enough to compare the first and the last record.
    has_offsets
        && epoch_of_record_before(first_retained.next()) == Some(batch.epoch)
        && epoch_of_record_before(end) == Some(batch.epoch)
}

fn describe_damage(partition: PartitionId, offsets: &Range<Offset>) -> String {
    let PartitionId { topic, number } = partition;
    let Range { start, end } = offsets;
    format!(
        "the records from offset {start} of partition {number} of topic {topic} are damaged; \
         the log goes on at offset {end}; check the disk"
    )
}

/// Returns the offsets that consecutive batches cover, or `None` if there is no batch.
fn covered_offsets(batches: &[Batch]) -> Option<Range<Offset>> {
    let start = batches.first()?.first;
    let end = batches.last()?.end();
    Some(start..end)
}

#[cfg(test)]
mod tests;
