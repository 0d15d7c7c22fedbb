//! In-sync replication (KIP-101, 497, 966): a committed record never changes, and every later leader has it.
//!
//! ```text
//!   write batches ─► log of each replica ─┐                                       ┌─ followers, new leaders
//!                                         ├─► committed records ◄─ compared with ─┤
//!   high watermarks of leaders ───────────┘                                       └─ responses to clients
//! ```
//!
//! The *baseline* of a partition is the sequence of committed records with which replicas and responses are compared. An unclean
//! election moves it: the committed records become those that its winner has, and all rules continue.
//!
//! A *batch* is a record batch. Its *stamp* is its producer ID and sequence number, as for Kafka's idempotent producer. A
//! *write* ([`WriteBatch`]) is what a node submits to its disk at once. A *step* of a node ends when it is *drained*: it has
//! returned all its outputs, and is then checked.

use core::ops::{Range, RangeInclusive};
use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::id::{LeaderEpoch, NodeId, Offset, PartitionId, ProducerId, TopicId};
use rivven_cluster::node::{Durable, Input, WriteBatch};
use rivven_cluster::partition::log::{Change, Entry, Log, Logs, What};
use rivven_cluster::partition::metadata::{Delta, Metadata, Partition};
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::partition::replica::io::{Answer, Batch, Stamp};
use rivven_cluster::partition::replicas::Replicas;
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::{Delivery, PartitionRequest, Produce};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::WallSeconds;

pub use self::restored::Restored;
use super::retained::RetentionHistory;
use super::{Rule, Verdict, violated};
use crate::cluster::app::formats::{Origin, decode_records, origin_of};
use crate::cluster::checkers::Exemption;
use crate::cluster::observe::questions::partition_requests_in;
use crate::kit::quic::clock::WALL_START_SECONDS;

mod answers;
mod backup;
mod loss;
mod moves;
mod restored;
mod retries;
mod starts;

/// Error of its wall clock, in seconds, that a leader does not notice.
const CLOCK_ERROR_TOLERANCE_SECONDS: u64 = 90;

/// A batch without its records.
type BatchHeader = Entry<()>;

/// Bounds for the log start offset of each replica of a partition that is in sync, or otherwise eligible to lead (KIP-966).
#[derive(Clone, Copy, Debug, Default)]
struct StartBounds {
    /// Lower bound: the highest log start that was acknowledged to a client.
    acknowledged_start: Offset,
    /// Upper bound: the highest log start that any leader has had.
    highest_leader_start: Offset,
}

/// The records of all partitions, as the checker knows them. A node is a `u64` in the keys of the maps.
#[derive(Default)]
pub struct Records {
    /// Whether producers may send the same value twice. Only the stamp of a batch then shows that it is a duplicate.
    pub(super) allows_duplicate_values: bool,
    /// Time after its first attempt in which a producer may retry a batch.
    pub(super) retry_window: Duration,
    /// Partition logs of each node, with all writes that the node has submitted to its disk. They hold only batch headers.
    logs: SortedMap<u64, Logs<()>>,
    /// Encoded records of each batch that any node has written, by the first offset and the leader epoch of the batch.
    records_by_batch: SortedMap<(PartitionId, Offset, LeaderEpoch), Bytes>,
    /// Time at which each batch was appended, or `None` if a wrong wall clock has given it a timestamp, so that its age is not
    /// checked. Empty once a node's monotonic clock has jumped or drifted.
    appended_at: SortedMap<(PartitionId, Offset, LeaderEpoch), Option<Duration>>,
    /// Time at which each batch of a producer first reached a node, by the producer ID and the sequence number.
    arrived_at: SortedMap<(PartitionId, ProducerId, u64), Duration>,
    /// Time at which each batch without a stamp first reached a node, by its encoded records.
    unstamped_arrived_at: SortedMap<(PartitionId, Bytes), Duration>,
    /// Time at which each node has submitted its latest write.
    last_write_submitted_at: SortedMap<u64, Duration>,
    /// Time at which the latest write of any node has completed.
    last_write_completed_at: Option<Duration>,
    /// Simulated time. `None` if the ages of records are not checked: the world never sets the time, or a clock has had a fault.
    now_for_age_checks: Option<Duration>,
    /// Whether the monotonic clock of some node has jumped or drifted.
    has_monotonic_clock_fault: bool,
    /// Latest time that the wall clock has shown to the process of each node.
    wall_clocks: SortedMap<u64, WallSeconds>,
    /// The baseline of each partition.
    committed: SortedMap<PartitionId, CommittedRecords>,
    /// High watermark that each leader last sent to a follower, until the leader's replica is checked.
    sent_watermarks: SortedMap<(PartitionId, u64), SentWatermark>,
    /// Highest offset up to which each node has ever written each partition.
    written_ends: SortedMap<(PartitionId, u64), Offset>,
    /// Offset up to which each node's log was compared with `committed`.
    checked_ends: SortedMap<(u64, PartitionId), Offset>,
    /// Batches that each node has dropped from the start of its logs since its last check.
    dropped_batches: SortedMap<(u64, PartitionId), Vec<BatchHeader>>,
    /// Retention of the topics.
    retention_history: RetentionHistory,
    /// Leader epoch in which each node was the leader at its last check.
    checked_leader_epochs: SortedMap<(u64, PartitionId), LeaderEpoch>,
    /// State of each replica at its last check. An unchanged replica is not checked again.
    checked_states: SortedMap<(u64, PartitionId), ReplicaState>,
    /// Partitions of which the metadata has reported a possible loss.
    unclean_partitions: BTreeSet<PartitionId>,
    /// Leader epoch of the last unclean election of each partition, once its winner has led.
    unclean_election_epochs: SortedMap<PartitionId, LeaderEpoch>,
    /// What was committed and deleted before each unclean election. A backup or a stale replica can bring it back.
    superseded_baselines: Vec<SupersededBaseline>,
    /// Whether a node of an earlier release takes part. Such a node does not expose whether it has won an unclean election.
    has_old_release: bool,
    /// Partitions that lost records when an operator rebuilt the cluster from one node. Clients that received those records may
    /// still report them.
    lost_in_forced_recovery: BTreeSet<PartitionId>,
    /// Partitions that have lost a disk since all replicas were last in sync.
    partitions_with_lost_disk: BTreeSet<PartitionId>,
    /// Replicas that have ever lost their disks.
    wiped_replicas: BTreeSet<(PartitionId, u64)>,
    /// Lowest `min_in_sync` that each partition ever had.
    lowest_min_in_sync: SortedMap<PartitionId, usize>,
    /// Responses to producers and consumers, each with the node that gave it. They wait for the next check of that node.
    queued_responses: Vec<(u64, ClientResponse)>,
    /// Responses with records that no leader is known to have committed. The records must be committed by the end of the run.
    unconfirmed_responses: Vec<ClientResponse>,
    /// Values that producers have reported as not written.
    unwritten_values: BTreeSet<Bytes>,
    /// Highest offset before which any node has deleted the records of each partition.
    deleted_before: SortedMap<PartitionId, Offset>,
    /// Bounds for the log start of the replicas that may be elected.
    start_bounds: SortedMap<PartitionId, StartBounds>,
    /// Producers whose batches make the leader reject their earlier ones ([`Question::Fencing`]). Their records must be committed
    /// in the order in which they were sent.
    fencing_producers: BTreeSet<ProducerId>,
    /// Highest offset up to which a client has read each partition, and then asked to delete it.
    deletable_before: SortedMap<PartitionId, Offset>,
    /// Target of each reassignment, as each node with a replica last knew it.
    reassignment_targets: SortedMap<(u64, PartitionId), Vec<NodeId>>,
    /// What the backup in progress must contain.
    committed_at_backup_start: restored::CommittedAtStart,
}

/// A high watermark in a fetch response.
struct SentWatermark {
    leader_epoch: LeaderEpoch,
    high_watermark: Offset,
}

/// What the checks of a replica depend on, apart from its log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReplicaState {
    /// Epoch in which it leads the partition, if it does.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Offset up to which it knows the records to be committed.
    pub high_watermark: Offset,
    /// Offset up to which its log is on the disk.
    pub durable_end: Offset,
    /// Offset of its first record.
    pub log_start: Offset,
    /// Number of replicas that must be in sync.
    pub min_in_sync: usize,
}

/// A response that a producer or a consumer received, or what it concludes from several.
#[derive(Clone, Debug)]
pub enum ClientResponse {
    /// A batch is acknowledged: it is on every replica in sync.
    Acknowledged {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset of the first record of the batch.
        first: Offset,
        /// Producer ID and sequence number of the batch.
        stamp: Stamp,
    },
    /// A consumer has read committed batches.
    Read {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset that the consumer asked for.
        from: Offset,
        /// The batches that it received.
        batches: Vec<Batch>,
    },
    /// A leader has reported that the committed records end at an offset.
    End {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset after the last committed record.
        end: Offset,
        /// The epoch in which the node led when the request arrived. Known only for a request about many partitions (an *exchange*).
        request_epoch: Option<LeaderEpoch>,
    },
    /// A record is committed.
    Record {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset of the record.
        offset: Offset,
        /// Value of the record.
        value: Bytes,
    },
    /// The record with this value was not written, and never will be.
    Unwritten(Bytes),
    /// Retention has deleted the records before an offset.
    Trimmed {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset of the first remaining record.
        start: Offset,
    },
    /// A consumer has read the records before an offset, and is about to delete them.
    MayDelete {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset of the first record that has to stay.
        before: Offset,
    },
    /// The deletion of the records before an offset is acknowledged.
    Deleted {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset of the first remaining record.
        start: Offset,
    },
    /// A search by timestamp has skipped a record: for that record's timestamp, it has found a later offset.
    Skipped {
        /// Partition of the records.
        partition: PartitionId,
        /// Offset of the record, which may have been deleted since it was read.
        offset: Offset,
        /// Timestamp of the record, or zero if it has none.
        time: WallSeconds,
        /// The offset that the search has found.
        found: Offset,
    },
    /// The log of a partition lacks records that a consumer has read.
    Diverged(PartitionId),
    /// The offsets of two acknowledged records are not in the order in which their producer has sent them.
    Reordered(PartitionId),
}

/// The committed records of a partition.
#[derive(Clone, Default)]
struct CommittedRecords {
    /// Offset after the last committed record.
    end: Offset,
    /// Batches by their first offset.
    batches: SortedMap<Offset, CommittedBatch>,
    /// Timestamp of each batch as a consumer sees it: zero if it has none.
    timestamps: SortedMap<Offset, WallSeconds>,
    /// First offset of each batch, by its producer and sequence number.
    offsets_by_sequence: SortedMap<(ProducerId, u64), Offset>,
    /// Offset of each value. No value is produced twice.
    offsets_by_value: SortedMap<Bytes, Offset>,
    /// Number of the last committed record of each simulated producer. [`origin_of`] reads producer and number from a value.
    last_record_numbers: SortedMap<u64, u64>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct CommittedBatch {
    first_offset: Offset,
    meta: BatchMeta,
    /// Leader epoch in which it was committed. That may be later than the epoch in which it was appended.
    commit_epoch: LeaderEpoch,
}

impl CommittedBatch {
    /// Returns the offset after its last record.
    fn end(&self) -> Offset {
        self.first_offset.plus(self.meta.count.into())
    }

    fn is_in(&self, batches_in_log: &SortedMap<Offset, BatchMeta>) -> bool {
        batches_in_log.get(&self.first_offset) == Some(&self.meta)
    }
}

/// What was committed and deleted in a partition before an unclean election.
struct SupersededBaseline {
    partition: PartitionId,
    committed: CommittedRecords,
    /// [`StartBounds::highest_leader_start`] before the election.
    highest_leader_start: Offset,
}

/// What identifies a batch at a given offset.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct BatchMeta {
    /// Leader epoch in which it was appended.
    epoch: LeaderEpoch,
    /// Number of its records.
    count: u32,
    /// Its producer ID and sequence number, if it has them.
    stamp: Option<Stamp>,
}

impl BatchMeta {
    fn of(batch: &BatchHeader) -> BatchMeta {
        BatchMeta { epoch: batch.epoch, count: batch.count, stamp: batch.stamp }
    }
}

/// Returns the range of map keys that covers a partition on all nodes.
fn all_node_keys(id: PartitionId) -> RangeInclusive<(PartitionId, u64)> {
    (id, u64::MIN)..=(id, u64::MAX)
}

/// Upper bound for the version of a topic, which counts the changes of its configuration.
const TOPIC_VERSION_MAX: u32 = u32::MAX;

fn violation(description: String) -> Verdict {
    violated(Rule::Records, description)
}

impl Records {
    /// Sets the simulated time.
    pub fn set_time(&mut self, now: Duration) {
        self.now_for_age_checks = (!self.has_monotonic_clock_fault).then_some(now);
    }

    /// Stops checking ages: a node's monotonic clock has jumped or drifted. Returns whether any partition has
    /// committed records, whose ages now go unchecked.
    pub fn stop_checking_ages(&mut self) -> bool {
        self.has_monotonic_clock_fault = true;
        self.now_for_age_checks = None;
        self.appended_at.clear();
        !self.committed.is_empty()
    }

    /// Returns the log that `node` has written of a partition.
    fn written_log(&self, node: u64, id: PartitionId) -> Option<&Log<()>> {
        self.logs.get(&node)?.get(id)
    }

    /// Returns the end of the log that `node` has written of a partition, or zero if there is none.
    fn log_end(&self, node: u64, id: PartitionId) -> Offset {
        self.written_log(node, id).map(Log::end).unwrap_or_default()
    }

    /// Returns the highest offset before which any node has deleted the records of a partition.
    fn deleted_before(&self, id: PartitionId) -> Offset {
        self.deleted_before.get(&id).copied().unwrap_or_default()
    }

    /// Records that a process of `node` started with this durable state.
    pub fn on_start(&mut self, node: u64, durable: &Durable) {
        self.logs.insert(node, durable.logs.clone().without_tombstones());
        self.checked_ends.retain(|(key_node, _), _| *key_node != node);
        self.checked_states.retain(|(key_node, _), _| *key_node != node);
        self.checked_leader_epochs.retain(|(key_node, _), _| *key_node != node);
        self.reassignment_targets.retain(|(key_node, _), _| *key_node != node);
        self.dropped_batches.retain(|(key_node, _), _| *key_node != node);
        self.queued_responses.retain(|(key_node, _)| *key_node != node);
        self.retention_history.on_start(node);
        self.wall_clocks.remove(&node);
    }

    /// Records an input of any node.
    pub fn on_input(&mut self, input: &Input) {
        if let Input::Written(_) = input {
            self.last_write_completed_at = self.now_for_age_checks;
        }
        let Input::Request { request, .. } = input else { return };
        // A `Question` is a request for one partition. `plain` reduces each kind of append to a `Produce`.
        for (_tag, partition, question) in partition_requests_in(request) {
            if let PartitionRequest::Produce(produce) = question.plain()
                && let Some(now) = self.now_for_age_checks
            {
                match produce.stamp {
                    Some(stamp) => {
                        self.arrived_at.entry((partition, stamp.producer, stamp.sequence)).or_insert(now)
                    }
                    None => {
                        self.unstamped_arrived_at.entry((partition, produce.records.clone())).or_insert(now)
                    }
                };
            }
            if let Question::Fencing(_, Produce { stamp: Some(stamp), .. }) = question {
                self.fencing_producers.insert(stamp.producer);
            }
        }
    }

    /// Records the responses of a leader to a fetch. The leader may lose its replica in the step in which it commits, and then
    /// only these responses show its high watermark.
    pub fn on_fetch_response(&mut self, node: u64, deliveries: &[Delivery]) {
        for Delivery { partition, fetched, .. } in deliveries {
            // The leader sends its high watermark only if the follower's log matches its own.
            if let Answer::Matches { high_watermark, .. } = fetched.answer {
                let sent = SentWatermark { leader_epoch: fetched.fetch.leader_epoch, high_watermark };
                self.sent_watermarks.insert((*partition, node), sent);
            }
        }
    }

    /// Records a reading of the wall clock.
    pub fn record_wall_clock(&mut self, node: u64, wall_clock: WallSeconds) {
        let latest = self.wall_clocks.entry(node).or_default();
        *latest = wall_clock.max(*latest);
    }

    /// Records the partitions for which committed metadata changes report a possible loss, even if no node has applied them yet.
    pub fn record_possible_losses(&mut self, deltas: &[Delta]) {
        for delta in deltas {
            if let Delta::MayHaveLost(partition) = delta {
                self.unclean_partitions.insert(*partition);
            }
        }
    }

    /// Records changes of the metadata on `node`.
    pub fn on_metadata_change(&mut self, node: u64, deltas: &[Delta]) {
        self.record_possible_losses(deltas);
        for delta in deltas {
            if let Delta::Topic(topic) = delta {
                self.retention_history.on_topic_change(node, *topic);
            }
        }
    }

    /// Checks a write of `node`, and applies it to the checker's copy of the node's logs.
    pub fn on_write(&mut self, node: u64, write: &WriteBatch) -> Verdict {
        let mut verdict = Ok(());
        self.retention_history.on_write(node);
        // A tombstone log belongs to a partition, but holds none of its records.
        let is_tombstone_change = |change: &Change| change.partition.tombstones_of().is_some();
        for change in write.logs.iter().filter(|change| !is_tombstone_change(change)) {
            // After the first violation, the changes are still recorded.
            if verdict.is_ok() {
                verdict = self.check_append(node, change);
            }
            self.remember_dropped_batches(node, change);
            // `note` applies the change without the records.
            self.logs.entry(node).or_default().note(change);
            self.checked_states.remove(&(node, change.partition));
            let checked_end = self.checked_ends.entry((node, change.partition)).or_default();
            match change.what {
                What::Truncate(new_end) | What::Restart(new_end) => *checked_end = new_end.min(*checked_end),
                What::Remove => *checked_end = Offset::default(),
                What::Trim(start) => {
                    let deleted_before = self.deleted_before.entry(change.partition).or_default();
                    *deleted_before = start.max(*deleted_before);
                }
                What::Append(_) | What::Committed(_) => {}
            }
            let log_end = self.log_end(node, change.partition);
            let written_end = self.written_ends.entry((change.partition, node)).or_default();
            *written_end = log_end.max(*written_end);
        }
        if let Some(now) = self.now_for_age_checks {
            self.last_write_submitted_at.insert(node, now);
        }
        verdict
    }

    /// Keeps the batches that a trim drops, since a leader may commit and drop a batch before its next check.
    fn remember_dropped_batches(&mut self, node: u64, change: &Change) {
        let id = change.partition;
        let log = self.logs.get(&node).and_then(|logs| logs.get(id));
        if let What::Trim(start) = &change.what
            && let Some(log) = log
        {
            let dropped = log.batches().take_while(|batch| batch.end() <= *start).cloned();
            self.dropped_batches.entry((node, id)).or_default().extend(dropped);
        }
    }

    /// Returns whether a new node with a wrong clock has produced `timestamp`: it is far too early, and `node` has no batch with
    /// a later one. This is a known issue: see `docs/known-issues.md#topics`.
    fn is_from_wrong_clock(&self, node: u64, timestamp: WallSeconds, now: Duration) -> bool {
        let true_wall_seconds = WALL_START_SECONDS + now.as_secs();
        let WallSeconds(timestamp_seconds) = timestamp;
        let is_early = u64::from(timestamp_seconds) + CLOCK_ERROR_TOLERANCE_SECONDS < true_wall_seconds;
        let is_later = |batch: &BatchHeader| batch.time > timestamp && batch.time != WallSeconds::UNKNOWN;
        let has_later_batch = |logs: &Logs<()>| logs.iter().any(|(_, log)| log.batches().any(is_later));
        is_early && !self.logs.get(&node).is_some_and(has_later_batch)
    }

    /// Stops checking the ages of the batches without a timestamp at the end of a log. They inherit the timestamp of the batch
    /// that is appended next, which comes from a wrong clock.
    fn forget_ages_of_untimed_batches(&mut self, node: u64, id: PartitionId) {
        let Some(log) = self.logs.get(&node).and_then(|logs| logs.get(id)) else { return };
        let has_time = |batch: &&BatchHeader| batch.time != WallSeconds::UNKNOWN;
        let last_timed_offset = log.batches().filter(has_time).map(|batch| batch.first).max();
        let is_trailing = |batch: &&BatchHeader| last_timed_offset.is_none_or(|offset| batch.first > offset);
        for batch in log.batches().filter(is_trailing) {
            self.appended_at.insert((id, batch.first, batch.epoch), None);
        }
    }

    /// Checks that a leader's timestamp for an appended batch agrees with its clock, and records the time of the append.
    fn check_append_time(&mut self, node: u64, id: PartitionId, batch: &Batch, now: Duration) -> Verdict {
        let is_from_wrong_clock = self.is_from_wrong_clock(node, batch.time, now);
        if is_from_wrong_clock {
            self.forget_ages_of_untimed_batches(node, id);
        }
        let is_leader = self.checked_leader_epochs.get(&(node, id)) == Some(&batch.epoch);
        // Since its latest reading, a wall clock can have advanced by at most the duration of the run, which is `now`.
        let cannot_reach_batch_time = |wall_time: &WallSeconds| {
            wall_time.plus(now + Duration::from_secs(CLOCK_ERROR_TOLERANCE_SECONDS)) < batch.time
        };
        if is_leader
            && batch.time != WallSeconds::UNKNOWN
            && self.wall_clocks.get(&node).is_some_and(cannot_reach_batch_time)
        {
            return violation(format!("node {node} gives a batch of {id} a time far beyond its clock"));
        }
        let arrived_at = match batch.stamp {
            Some(stamp) => self.arrived_at.get(&(id, stamp.producer, stamp.sequence)),
            None => self.unstamped_arrived_at.get(&(id, batch.records.clone())),
        };
        let has_write_just_completed = self.last_write_completed_at == Some(now);
        let appended_at = if is_from_wrong_clock {
            None
        } else if has_write_just_completed && let Some(arrived_at) = arrived_at {
            // A batch that had to wait for the previous write dates from its request, or from that write if it began later.
            let previous_write_at = self.last_write_submitted_at.get(&node).copied().unwrap_or_default();
            Some(previous_write_at.max(*arrived_at))
        } else {
            Some(now)
        };
        let recorded_append_time =
            self.appended_at.entry((id, batch.first, batch.epoch)).or_insert(appended_at);
        if is_leader && is_from_wrong_clock {
            // A follower may have written the batch first, and missed the wrong clock because it has later timestamps.
            *recorded_append_time = None;
        }
        Ok(())
    }

    /// Checks log matching: batches of the same leader epoch at the same offset are equal, and a log has no gaps.
    fn check_append(&mut self, node: u64, change: &Change) -> Verdict {
        let What::Append(batch) = &change.what else { return Ok(()) };
        let id = change.partition;
        if let Some(now) = self.now_for_age_checks {
            self.check_append_time(node, id, batch, now)?;
        }
        let first_written_records = self
            .records_by_batch
            .entry((id, batch.first, batch.epoch))
            .or_insert_with(|| batch.records.clone());
        if *first_written_records != batch.records {
            let first_offset = batch.first;
            let epoch = batch.epoch;
            return violation(format!(
                "node {node} writes another batch of epoch {epoch} at {first_offset} of {id} than was there"
            ));
        }
        let end = self.log_end(node, id);
        if end != batch.first {
            return violation(format!(
                "node {node} writes a batch at {} of {id}, whose log ends at {end}",
                batch.first
            ));
        }
        Ok(())
    }

    /// Checks the replicas of `node`, and its responses since the last check, after it has returned all its outputs.
    pub fn on_outputs_drained(&mut self, node: u64, replicas: &Replicas, metadata: &Metadata) -> Verdict {
        self.retention_history.record_changed_topics(node, metadata);
        for (id, replica) in replicas.iter() {
            self.sent_watermarks.remove(&(id, node));
            let view = replica.view();
            let log_extent = replica.log();
            let state = ReplicaState {
                leader_epoch: replica.leads(),
                high_watermark: replica.high_watermark(),
                durable_end: log_extent.durable,
                log_start: log_extent.start,
                min_in_sync: view.min_in_sync,
            };
            self.track_log_start(node, id, replica);
            self.detect_unclean_election(node, id, replica);
            if !self.must_match_baseline(node, id, replica) {
                self.forget_checks(node, id);
                continue;
            }
            let needs_check = self.remember_state(node, id, state);
            if !needs_check {
                continue;
            }
            self.check_new_leader(node, id, state.leader_epoch)?;
            if let Some(epoch) = state.leader_epoch {
                self.check_remembers_retryable_batches(node, id, epoch, replicas)?;
            }
            let topic = metadata.topic(id.topic);
            if let Some(topic) = topic {
                self.retention_history.record_retention(id.topic, topic.version, topic.spec.retention);
            }
            // If the node no longer knows the topic, it may have applied any later version of the retention.
            let topic_version = topic.map_or(TOPIC_VERSION_MAX, |topic| topic.version);
            self.check_dropped_batches(node, id, topic_version, replica)?;
            self.check_committed_records(node, id, state)?;
        }
        self.retention_history.on_outputs_drained(node, metadata);
        self.check_queued_responses(node, replicas, metadata)
    }

    /// Checks the replicas of a node of an earlier release, which exposes only these states. Its responses are checked at the end
    /// of the run.
    pub fn check_old_release(&mut self, node: u64, replicas: &[(PartitionId, ReplicaState)]) -> Verdict {
        self.has_old_release = true;
        for (id, state) in replicas {
            let needs_check = self.remember_state(node, *id, *state);
            if needs_check {
                self.check_new_leader(node, *id, state.leader_epoch)?;
                self.check_committed_records(node, *id, *state)?;
            }
        }
        let node_responses = self.queued_responses.extract_if(.., |(key_node, _)| *key_node == node);
        self.unconfirmed_responses.extend(node_responses.map(|(_, response)| response));
        Ok(())
    }

    /// Remembers the state of a replica. Returns whether it has to be checked: it has changed, and its baseline is known.
    fn remember_state(&mut self, node: u64, id: PartitionId, state: ReplicaState) -> bool {
        let previous = self.checked_states.insert((node, id), state);
        if previous == Some(state) || self.has_unknown_baseline(id) {
            return false;
        }
        let lowest_min_in_sync = self.lowest_min_in_sync.entry(id).or_insert(state.min_in_sync);
        *lowest_min_in_sync = (*lowest_min_in_sync).min(state.min_in_sync);
        true
    }

    /// Checks that a new leader has all records that were committed in earlier epochs, except those that were
    /// trimmed. Records of its own epoch or later ones are not required: a node may learn that it is the leader after
    /// it was replaced.
    fn check_new_leader(&mut self, node: u64, id: PartitionId, leader_epoch: Option<LeaderEpoch>) -> Verdict {
        let Some(epoch) = leader_epoch else { return Ok(()) };
        if self.checked_leader_epochs.get(&(node, id)) == Some(&epoch) {
            return Ok(());
        }
        let Some(committed) = self.committed.get(&id) else { return Ok(()) };
        let log = self.written_log(node, id);
        let batches_in_log = log.map(batches_by_offset).unwrap_or_default();
        let log_start = log.map(Log::start).unwrap_or_default();
        for batch in committed.batches.values() {
            let is_required = batch.commit_epoch < epoch && batch.end() > log_start;
            if is_required && !batch.is_in(&batches_in_log) {
                let CommittedBatch { first_offset, meta, .. } = batch;
                return violation(format!(
                    "node {node} leads {id} in epoch {epoch}, and has {:?} at {first_offset}, where {meta:?} is committed",
                    batches_in_log.get(first_offset)
                ));
            }
        }
        Ok(())
    }

    /// Checks that a leader drops only records that the retention of its topic allows. A node that became or ceased
    /// to be the leader in this step is not checked, since it may have dropped the records as a follower, on the order
    /// of its leader.
    fn check_dropped_batches(
        &self,
        node: u64,
        id: PartitionId,
        topic_version: u32,
        replica: &Replica,
    ) -> Verdict {
        let is_still_leader =
            replica.leads().is_some() && self.checked_leader_epochs.contains_key(&(node, id));
        if !is_still_leader {
            return Ok(());
        }
        let Some(dropped) = self.dropped_batches.get(&(node, id)) else { return Ok(()) };
        let deletable_before = self.deletable_before.get(&id).copied().unwrap_or_default();
        // Retention need not allow a deletion that a client has asked for.
        let dropped_by_retention: Vec<&BatchHeader> =
            dropped.iter().filter(|batch| deletable_before < batch.end()).collect();
        if dropped_by_retention.is_empty() {
            return Ok(());
        }
        let arrived_at = |batch: &&BatchHeader| {
            let stamp = batch.stamp?;
            self.arrived_at.get(&(id, stamp.producer, stamp.sequence))
        };
        if let Some(now) = self.now_for_age_checks
            && let Some(last_arrived_at) = dropped_by_retention.iter().filter_map(arrived_at).max()
            && now < *last_arrived_at + self.retry_window
        {
            return violation(format!(
                "node {node} has dropped a batch of {id} that its producer may still repeat"
            ));
        }
        let appended_at =
            |batch: &&BatchHeader| self.appended_at.get(&(id, batch.first, batch.epoch)).copied().flatten();
        let youngest_age = if let Some(now) = self.now_for_age_checks
            && let Some(last_appended_at) = dropped_by_retention.iter().filter_map(appended_at).max()
        {
            Some(now.saturating_sub(last_appended_at))
        } else {
            None
        };
        let Some(log) = self.written_log(node, id) else { return Ok(()) };
        let is_committed = |batch: &&BatchHeader| batch.end() <= replica.high_watermark();
        let remaining_bytes: u64 =
            log.batches().filter(is_committed).map(|batch| u64::from(batch.length)).sum();
        if self.retention_history.allows_drop(node, id.topic, topic_version, remaining_bytes, youngest_age) {
            return Ok(());
        }
        let retention = replica.view().retention;
        violation(format!(
            "node {node} has dropped what was to be kept of {id}: {remaining_bytes} bytes are left, and some was written \
             {youngest_age:?} ago, of {retention:?}"
        ))
    }

    /// Checks the records below the high watermark of `node`. The leader's watermark defines what is committed, and
    /// all other replicas must agree.
    fn check_committed_records(&mut self, node: u64, id: PartitionId, state: ReplicaState) -> Verdict {
        let previous_epoch = match state.leader_epoch {
            Some(epoch) => self.checked_leader_epochs.insert((node, id), epoch),
            None => self.checked_leader_epochs.remove(&(node, id)),
        };
        let dropped = self.dropped_batches.remove(&(node, id)).unwrap_or_default();
        let Some(log) = self.logs.get(&node).and_then(|logs| logs.get(id)) else { return Ok(()) };
        // The later of the epochs in which the node leads now or led at its last check; `None` for a follower. A former leader
        // may have committed records before it learned that it was replaced.
        let latest_led_epoch = [state.leader_epoch, previous_epoch].into_iter().flatten().max();
        // Records that are not on the disk yet are checked later, since they may have been truncated in the meantime.
        let checkable_end = state.high_watermark.min(state.durable_end).min(log.end());
        let checked_end = self.checked_ends.get(&(node, id)).copied().unwrap_or_default();
        if checkable_end <= checked_end {
            return Ok(());
        }
        // A follower may have restarted its log at a later offset, while its disk still holds the earlier records.
        let has_led = latest_led_epoch.is_some();
        let unchecked_from = if has_led { checked_end } else { checked_end.max(state.log_start) };
        let committed = self.committed.entry(id).or_default();
        let batches = dropped.iter().chain(log.batches());
        for batch in batches.filter(|batch| batch.end() > unchecked_from && batch.end() <= checkable_end) {
            let meta = BatchMeta::of(batch);
            if let Some(CommittedBatch { meta: committed_meta, .. }) = committed.batches.get(&batch.first) {
                if *committed_meta == meta {
                    continue;
                }
                return violation(format!(
                    "at {} of {id}, {committed_meta:?} was committed, and at node {node} {meta:?} is",
                    batch.first
                ));
            }
            if batch.first < committed.end {
                // The batch was committed earlier and is trimmed on the node that committed it first.
                continue;
            }
            // A follower may be checked before its leader. A high watermark that the leader has sent then shows the commit.
            let mut sent_watermarks = self.sent_watermarks.range(all_node_keys(id)).map(|(_, sent)| sent);
            let covering_watermark = sent_watermarks
                .find(|sent| batch.epoch <= sent.leader_epoch && batch.end() <= sent.high_watermark);
            let watermark_epoch = covering_watermark.map(|sent| sent.leader_epoch);
            let Some(commit_epoch) = latest_led_epoch.or(watermark_epoch) else {
                return violation(format!(
                    "node {node}, which follows in {id}, holds {} to be committed, and no leader does",
                    batch.first
                ));
            };
            let copy_count = self
                .written_ends
                .range(all_node_keys(id))
                .filter(|(_, written_end)| **written_end >= batch.end())
                .count();
            let lacks_copies =
                self.lowest_min_in_sync.get(&id).is_some_and(|required| copy_count < *required);
            if lacks_copies && !self.lost_in_forced_recovery.contains(&id) {
                return violation(format!(
                    "node {node} commits {} of {id} with only {copy_count} copies",
                    batch.first
                ));
            }
            committed.add_batch(id, batch.first, meta, commit_epoch)?;
            let timestamp =
                if batch.time == WallSeconds::UNKNOWN { WallSeconds::default() } else { batch.time };
            committed.timestamps.insert(batch.first, timestamp);
            if !self.allows_duplicate_values {
                let records = self.records_by_batch.get(&(id, batch.first, batch.epoch));
                let is_from_fencing_producer =
                    meta.stamp.is_some_and(|stamp| self.fencing_producers.contains(&stamp.producer));
                committed.add_values(id, batch.first, meta.count, records, is_from_fencing_producer)?;
            }
        }
        self.checked_ends.insert((node, id), checkable_end);
        Ok(())
    }

    /// Returns a description of what is missing at the end of the run. Every replica in sync must have all records of
    /// its leader, and all of them must be committed.
    pub fn describe_unsettled(
        &mut self,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
    ) -> Option<String> {
        if let Some(unconfirmed) = self.recheck_unconfirmed_responses(metadata, running_nodes) {
            return Some(unconfirmed);
        }
        for (id, partition) in metadata.all_partitions() {
            let Some(leader) = committing_leader(metadata, running_nodes, id, partition) else { continue };
            let leader_end = self.log_end(leader.value(), id);
            for node in &partition.in_sync {
                let replica_end = self.log_end(node.value(), id);
                if replica_end != leader_end {
                    return Some(format!(
                        "node {node} has {id} up to {replica_end}, its leader {leader} up to {leader_end}"
                    ));
                }
            }
            let checked_end = self.checked_ends.get(&(leader.value(), id)).copied().unwrap_or_default();
            if checked_end < leader_end && !self.has_unknown_baseline(id) {
                return Some(format!("of {id} {checked_end} are committed, and {leader_end} written"));
            }
        }
        None
    }

    /// Returns the sum of the end offsets of the replicas that reassignments are waiting for. It changes while they copy records.
    pub(super) fn reassignment_progress(&self, metadata: &Metadata) -> u64 {
        let mut sum = 0_u64;
        for (id, partition) in metadata.all_partitions() {
            let Some(reassignment) = &partition.reassignment else { continue };
            for node in reassignment.target.iter().filter(|node| !partition.in_sync.contains(node)) {
                sum = sum.wrapping_add(self.log_end(node.value(), id).value());
            }
        }
        sum
    }

    /// Returns the numbers of the partitions of a topic to which any node has written.
    pub fn written_partitions(&self, topic: TopicId) -> BTreeSet<u32> {
        self.records_by_batch.keys().filter(|(id, ..)| id.topic == topic).map(|(id, ..)| id.number).collect()
    }

    /// Returns the checks that were waived: one for each partition whose baseline may have moved, and one for each wiped replica.
    pub fn exemptions(&self) -> Vec<Exemption> {
        let loss_exemptions =
            self.unclean_partitions.union(&self.lost_in_forced_recovery).map(|_| Exemption::RecordsMayBeLost);
        loss_exemptions.chain(self.wiped_replicas.iter().map(|_| Exemption::UncheckedCopy)).collect()
    }

    /// Returns whether a partition may have lost committed records, in an unclean election or a forced recovery.
    pub fn may_have_lost_records(&self, id: PartitionId) -> bool {
        self.unclean_partitions.contains(&id) || self.lost_in_forced_recovery.contains(&id)
    }

    /// Returns whether the baseline of a partition is unknown, because an earlier release may have won an unclean election.
    fn has_unknown_baseline(&self, id: PartitionId) -> bool {
        self.has_old_release && self.unclean_partitions.contains(&id)
    }

    /// Returns the offsets of the committed records that no node has deleted, unless the partition cannot serve them.
    pub fn readable_offsets(
        &self,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
        id: PartitionId,
    ) -> Option<Range<Offset>> {
        let leader = committing_leader(metadata, running_nodes, id, metadata.partition(id)?);
        if leader.is_none() || self.may_have_lost_records(id) {
            return None;
        }
        Some(self.deleted_before(id)..self.committed.get(&id)?.end)
    }

    /// Returns the offsets and values in the leader's log that no node has deleted, for a partition that may have lost records.
    pub fn leader_records_after_loss(
        &self,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
        id: PartitionId,
    ) -> Option<Vec<(Offset, Bytes)>> {
        let leader = committing_leader(metadata, running_nodes, id, metadata.partition(id)?)?;
        if !self.may_have_lost_records(id) {
            return None;
        }
        let log = self.written_log(leader.value(), id)?;
        let deleted_before = self.deleted_before(id);
        let mut values = Vec::new();
        for batch in log.batches().filter(|batch| deleted_before <= batch.first) {
            let Some(encoded_records) = self.records_by_batch.get(&(id, batch.first, batch.epoch)) else {
                continue;
            };
            let Some(records) = decode_records(encoded_records, batch.count) else { continue };
            let offsets = (batch.first.value()..).map(Offset::new);
            values.extend(offsets.zip(records.into_iter().map(|record| record.value)));
        }
        Some(values)
    }
}

impl CommittedRecords {
    /// Forgets the first committed batch that is missing in `log`, and all batches after it. Returns `true` if none
    /// is missing.
    fn truncate_to_match(&mut self, log: &Log<()>) -> bool {
        let batches_in_log = batches_by_offset(log);
        let is_missing = |batch: &&CommittedBatch| batch.end() > log.start() && !batch.is_in(&batches_in_log);
        let Some(missing_batch) = self.batches.values().find(is_missing) else { return true };
        let end = missing_batch.first_offset;
        self.batches.split_off(&end);
        self.timestamps.split_off(&end);
        self.offsets_by_sequence.retain(|_, first_offset| *first_offset < end);
        self.offsets_by_value.retain(|_, offset| *offset < end);
        self.last_record_numbers.clear();
        self.end = end;
        false
    }

    /// Adds a committed batch. No batch of a producer may be committed twice.
    fn add_batch(
        &mut self,
        id: PartitionId,
        first_offset: Offset,
        meta: BatchMeta,
        commit_epoch: LeaderEpoch,
    ) -> Verdict {
        let batch = CommittedBatch { first_offset, meta, commit_epoch };
        self.end = self.end.max(batch.end());
        self.batches.insert(first_offset, batch);
        let Some(stamp) = meta.stamp else { return Ok(()) };
        match self.offsets_by_sequence.insert((stamp.producer, stamp.sequence), first_offset) {
            None => Ok(()),
            Some(previous_offset) => violation(format!(
                "{stamp:?} is committed at {previous_offset} and at {first_offset} of {id}"
            )),
        }
    }

    /// Adds the values of a committed batch. No record may be committed twice, even if another producer sends it
    /// again. With `is_from_fencing_producer`, the records of each producer must be committed in the order in which it sent them.
    fn add_values(
        &mut self,
        id: PartitionId,
        first_offset: Offset,
        record_count: u32,
        encoded_records: Option<&Bytes>,
        is_from_fencing_producer: bool,
    ) -> Verdict {
        let records =
            encoded_records.and_then(|encoded| decode_records(encoded, record_count)).unwrap_or_default();
        for (record, position_in_batch) in records.into_iter().zip(0..) {
            let value = record.value;
            let offset = first_offset.plus(position_in_batch);
            if let Some(previous_offset) = self.offsets_by_value.insert(value.clone(), offset) {
                return violation(format!(
                    "{value:?} is committed at {previous_offset} and at {offset} of {id}"
                ));
            }
            if !is_from_fencing_producer {
                continue;
            }
            let Some(Origin { producer, sequence: number }) = origin_of(&value) else { continue };
            let previous = self.last_record_numbers.insert(producer, number);
            if let Some(previous_number) = previous
                && number < previous_number
            {
                return violation(format!(
                    "record {number} of producer {producer} follows its record {previous_number} in {id}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the leader of a partition if it can commit: all replicas in sync are running, and they are enough.
fn committing_leader(
    metadata: &Metadata,
    running_nodes: &BTreeSet<u64>,
    id: PartitionId,
    partition: &Partition,
) -> Option<NodeId> {
    let min_in_sync = partition.min_in_sync(metadata.topic(id.topic)?.spec.min_in_sync);
    let is_running = |node: &NodeId| running_nodes.contains(&node.value());
    let can_commit = partition.in_sync.len() >= min_in_sync && partition.in_sync.iter().all(is_running);
    if can_commit { partition.leader.filter(is_running) } else { None }
}

fn batches_by_offset(log: &Log<()>) -> SortedMap<Offset, BatchMeta> {
    log.batches().map(|batch| (batch.first, BatchMeta::of(batch))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId { topic: TopicId::new(1), number: 0 };

    fn append(first_offset: u64, epoch: u64, records: &'static [u8]) -> WriteBatch {
        let batch = Batch {
            first: Offset::new(first_offset),
            epoch: LeaderEpoch::new(epoch),
            count: 1,
            stamp: None,
            time: WallSeconds::default(),
            records: Bytes::from_static(records),
        };
        let logs = vec![Change { partition: PARTITION, what: What::Append(batch) }];
        WriteBatch { logs, ..WriteBatch::default() }
    }

    #[test]
    fn two_batches_from_one_leader_at_the_same_offset_are_a_violation() {
        let mut records = Records::default();
        assert_eq!(records.on_write(1, &append(0, 1, b"a")), Ok(()));
        assert_eq!(records.on_write(2, &append(0, 1, b"a")), Ok(()));
        assert_eq!(records.on_write(2, &append(1, 1, b"b")), Ok(()));
        assert!(records.on_write(1, &append(1, 1, b"c")).is_err());
        assert!(records.on_write(1, &append(7, 1, b"d")).is_err(), "a gap");
    }

    #[test]
    fn batch_committed_twice_is_a_violation() {
        let stamp = Some(Stamp { producer: ProducerId::new(7), sequence: 0 });
        let meta = BatchMeta { epoch: LeaderEpoch::new(1), count: 1, stamp };
        let mut committed = CommittedRecords::default();
        assert_eq!(committed.add_batch(PARTITION, Offset::new(0), meta, meta.epoch), Ok(()));
        assert!(committed.add_batch(PARTITION, Offset::new(1), meta, meta.epoch).is_err());
    }

    #[test]
    fn acknowledging_an_uncommitted_batch_is_a_violation() {
        let mut records = Records::default();
        let stamp = Stamp { producer: ProducerId::new(7), sequence: 0 };
        let response = ClientResponse::Acknowledged { partition: PARTITION, first: Offset::new(0), stamp };
        assert!(records.check_response(1, &response).is_err());
        let meta = BatchMeta { epoch: LeaderEpoch::new(1), count: 1, stamp: Some(stamp) };
        let committed = records.committed.entry(PARTITION).or_default();
        assert_eq!(committed.add_batch(PARTITION, Offset::new(0), meta, meta.epoch), Ok(()));
        assert_eq!(records.check_response(1, &response), Ok(()));
        records.on_metadata_change(1, &[Delta::MayHaveLost(PARTITION)]);
        records.committed.clear();
        assert!(records.check_response(1, &response).is_err(), "a possible loss excuses no later answer");
    }
}
