//! The replica manager: all replicas of one node, which share its network messages, disk and memory.
//!
//! # The problem
//!
//! A node can host thousands of partitions, and each [`Replica`] runs the replication protocol independently. If each
//! replica sent its own messages, even an idle cluster would be busy. Each replica also needs input from the metadata,
//! other nodes, producers, consumers and the disk.
//!
//! # Batching
//!
//! Every input marks the affected replica as *touched*. Before the node goes idle, [`settle`](Replicas::settle)
//! processes each touched replica once, and batches the messages for the same destination:
//!
//! ```text
//!   metadata ─ observe ─┐                                      ┌─► Change ─► the write batch of the node ─► disk
//!   produce ────────────┤                                      ├─► Send{Fetch}:   one message per leader
//!   Fetch, Fetched ─────┼─► replica ─ touched ─► settle ───────┼─► Send{Fetched}: one message per follower
//!   written, read ──────┤                                      ├─► Propose ─► controller
//!   time ───────────────┘                                      └─► Reply, Read
//! ```
//!
//! Fetches are long polls: the leader *parks* a fetch until it has new records or the leader epoch changes. The cost of
//! a partition thus grows with its traffic, and an idle partition costs very little. To recover from lost messages, a
//! follower retries its outstanding fetches after [`Settings::wait_max`], in one message per leader. The leader resends
//! records only after a probe has shown that they were lost.
//!
//! A leader sends records to its followers before they are durable locally, but only durable copies count toward a
//! commit. The tail of each log is cached in memory. The cache always holds the records that are not yet durable, and
//! more up to [`Settings::tail_bytes`]. Older records are read from disk.
//!
//! The leader of a partition applies the topic's [`retention`](super::retention) policy whenever it processes the
//! replica. This happens at least every few seconds, with each reading of the wall clock.
//!
//! # A full disk
//!
//! A node whose disk is [full](super::log::Room) accepts no records. Producers get the error `Busy`, and followers ask
//! only for the leader's log start offset, so that retention frees their disks too. The node reports when space is
//! available again. Before that, it limits the records that the replicas accept to the space that its store has measured.
//!
//! # Sessions
//!
//! A replica belongs to one *session* of its node: one registration of the process with the controller, identified by a
//! [`NodeEpoch`]. Until the process has registered, it has logs but no replicas. After the registration, each partition that
//! the metadata assigns to this node starts from its stored log, or from an empty one. Logs of other partitions are deleted.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | alteration | an ISR change that a leader proposes to the controller (Kafka's `AlterPartition`) |
//! | chunks | a coarse index of a log's size and age, for retention |
//! | delivery | a leader's fetch response for one partition |
//! | exchange | one request of a client for many partitions, whose answers collect in a *mailbox* |
//! | tombstone | the deduplication state of a producer whose batches were deleted |
//! | trim | to delete the records before an offset, which advances the log start offset |
//! | view | the metadata of one partition, with the sessions of its nodes |
//!
//! # Source files
//!
//! | File | Contents |
//! |---|---|
//! | [`io`] | messages between nodes, requests of producers and consumers, and outputs |
//! | `message` | the same messages and outputs inside the crate, with probes |
//! | `hosted` | one replica, with the followers and consumers that wait for it |
//! | `following`, `upstreams` | sending and retrying fetches |
//! | `serving` | responses to followers |
//! | `consuming`, `deleting` | requests of consumers, and deletion up to an offset |
//! | `reading` | disk reads for followers and consumers |
//! | `exchange`, `mailboxes` | one request of a client for many partitions |
//! | `producing` | produce requests and their deduplication |
//! | `tombstones` | deduplication of batches that were deleted |
//! | `window` | flow control for each follower, and probes for lost records |
//! | `tail` | the in-memory cache of recent records |
//! | `writing`, `marks` | the life cycle of write batches |
//! | `due` | sets of timers |
//! | `wall_clock` | a wall clock that ignores brief jumps |

mod arrivals;
mod consuming;
mod deleting;
mod due;
#[doc(hidden)]
pub mod exchange;
mod following;
mod hosted;
pub mod io;
mod mailboxes;
mod marks;
pub(crate) mod message;
mod producing;
mod reading;
mod serving;
mod settings;
mod tail;
mod tombstones;
mod upstreams;
mod usage;
mod wall_clock;
mod window;
mod writing;

use core::ops::Bound;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use self::due::Due as _;
use self::exchange::Exchanged;
use self::hosted::{HostedReplica, PendingRead, Turn};
use self::io::{Message, Output, PartitionRequestError};
use self::mailboxes::{ExchangeReply, Mailboxes, TaggedAnswer};
use self::message::{Action, DeliveriesByFollower, ReplicaMessage};
use self::tail::Tails;
use self::tombstones::Tombstones;
use self::upstreams::Upstreams;
use self::usage::Usage;
use self::wall_clock::WallClock;
use self::window::Windows;
use super::log::{Change, Read, Stored, What};
use super::metadata::{Alteration, Metadata, Refusal};
use super::replica::io::{Effect, Fetch};
use super::replica::{Replica, View};
use super::retention::Keep;
use crate::base::effort;
use crate::base::id::{ClusterId, NodeEpoch, NodeId, Offset, PartitionId, ReadId, RequestId, TopicId};
use crate::base::primitives::{saturating_u32, to_u64};
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Instant, WallSeconds};

pub use self::marks::Marks;
pub use self::settings::Settings;

/// Number of bytes of records that take about as long to send as one replica takes to process.
const BYTES_PER_WORK_UNIT: usize = 4096;
/// Maximum number of consumers that one call of `handle_timeout` expires. If more are due, the next call is due at once.
const EXPIRED_CONSUMERS_MAX: usize = 1000;
/// Maximum number of replica timers that one call of `handle_timeout` fires. If more are due, the next call is due at once.
const FIRED_TIMERS_MAX: usize = 2000;
/// Simulated [`effort`] of one operation on a replica.
const REPLICA_EFFORT: u64 = 10;
/// Number of bytes of sent records that count as one unit of simulated [`effort`].
const BYTES_PER_EFFORT_UNIT: usize = 100;

/// One phase of [`Replicas::settle_with_budget`]. Each serves queued followers and consumers.
struct SettlePhase {
    /// Total amount of work at which the phase ends.
    work_limit: usize,
    /// Whether the phase also processes touched replicas, ahead of the queued followers and consumers.
    includes_touched: bool,
}

/// All partition replicas of one node. See the [module documentation](self).
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Replicas {
    /// ID of the local node.
    own: NodeId,
    settings: Settings,
    /// The session of this process: the node epoch under which it is registered. `None` before the registration.
    session: Option<NodeEpoch>,
    /// ID of the cluster. `None` below feature level 5.
    cluster: Option<ClusterId>,
    /// Feature level of the cluster.
    feature_level: u16,
    /// Logs on the disk without a replica yet, including tombstone logs.
    stored: SortedMap<PartitionId, Stored>,
    /// The running replicas.
    hosted: SortedMap<PartitionId, HostedReplica>,
    /// Incarnation of the replica that was started last. Incarnations distinguish successive replicas of one partition.
    last_incarnation: u64,
    /// Partitions that have changed since they were last processed.
    touched: BTreeSet<PartitionId>,
    /// Partition that was processed last.
    last_settled: Option<PartitionId>,
    /// Partitions whose log or high watermark has changed since the last write batch was closed.
    unwritten: BTreeSet<PartitionId>,
    /// Bytes of records in the open write batch.
    open_bytes: usize,
    /// Bytes of records in the closed write batch that is not durable yet.
    in_flight_bytes: usize,
    /// The part of `open_bytes` that comes from producers. The rest was fetched from leaders.
    open_produced_bytes: usize,
    /// The part of `in_flight_bytes` that comes from producers.
    in_flight_produced_bytes: usize,
    /// Disk space that the records of this process have taken, and its limit.
    usage: Usage,
    /// The deadline of each replica that has one.
    timers: BTreeSet<(Instant, PartitionId)>,
    /// Retry timers for the leaders from which this node fetches.
    upstreams: Upstreams,
    /// Flow control for the followers of this node.
    windows: Windows,
    /// The pending [exchanges](exchange) (multi-partition requests) of clients, and the answers that are ready for them.
    mailboxes: Mailboxes,
    /// Whether the disk has no room for records.
    is_disk_full: bool,
    /// Bytes of records deleted since the last call of `take_deleted_bytes`.
    deleted_bytes: u64,
    /// Partitions whose fetch is postponed, because the disk is full or does not keep up.
    postponed: BTreeSet<PartitionId>,
    /// Waiting consumers, by the time at which they get an empty answer.
    consumer_deadlines: BTreeSet<(Instant, (RequestId, PartitionId))>,
    /// Disk reads that are in progress or queued.
    reads: SortedMap<ReadId, PendingRead>,
    /// Disk reads that have not started, because too many are in progress.
    queued_reads: VecDeque<(ReadId, Read)>,
    /// ID of the most recent disk read.
    last_read: ReadId,
    /// Total size and eviction order of the batches that the replicas cache in memory.
    tails: Tails,
    /// `None` until the node supplies the first reading.
    #[serde(rename = "wall")]
    wall_clock: Option<WallClock>,
    /// Highest timestamp that the last batch of any log has had since this process started.
    newest_timestamp: WallSeconds,
    /// Number of waiting producers.
    waiting_producer_count: usize,
    /// Arrival times of produce requests, for latency metrics.
    #[serde(skip)]
    arrivals: arrivals::Arrivals,
    /// ISR changes that the next `settle` proposes to the controller together.
    proposals: Vec<Alteration>,
    outputs: VecDeque<Action>,
}

impl Replicas {
    /// Creates the replicas of node `own` from the logs on its disk.
    #[must_use]
    pub fn start(own: NodeId, settings: Settings, stored: Vec<Stored>) -> Replicas {
        let settings =
            Settings { wait_max: settings.wait_max.min(settings.fetch_interval_max()), ..settings };
        let window_bytes_max = settings.message_bytes.saturating_mul(2);
        let newest_timestamp = stored.iter().map(|log| log.chunks.last_timestamp()).max().unwrap_or_default();
        Replicas {
            own,
            settings,
            session: None,
            cluster: None,
            feature_level: 0,
            stored: stored.into_iter().map(|log| (log.partition, log)).collect(),
            hosted: SortedMap::new(),
            last_incarnation: 0,
            touched: BTreeSet::new(),
            last_settled: None,
            unwritten: BTreeSet::new(),
            open_bytes: 0,
            in_flight_bytes: 0,
            open_produced_bytes: 0,
            in_flight_produced_bytes: 0,
            usage: Usage::default(),
            timers: BTreeSet::new(),
            upstreams: Upstreams::default(),
            windows: Windows::new(window_bytes_max),
            mailboxes: Mailboxes::default(),
            is_disk_full: false,
            deleted_bytes: 0,
            postponed: BTreeSet::new(),
            consumer_deadlines: BTreeSet::new(),
            reads: SortedMap::new(),
            queued_reads: VecDeque::new(),
            last_read: ReadId::default(),
            tails: Tails::default(),
            wall_clock: None,
            newest_timestamp,
            waiting_producer_count: 0,
            arrivals: arrivals::Arrivals::default(),
            proposals: Vec::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the session of this process, once it is registered.
    #[must_use]
    pub fn session(&self) -> Option<NodeEpoch> {
        self.session
    }

    /// Sets the ID of the cluster, which it has from feature level 5 on. This enables exchanges and opaque batches.
    pub fn note_cluster(&mut self, cluster: Option<ClusterId>) {
        self.cluster = cluster;
    }

    /// Returns whether the cluster has reached feature level 5, at which it gets its ID.
    fn supports_exchanges(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns whether the cluster accepts opaque batches, which need the same feature level as exchanges.
    fn supports_opaque_batches(&self) -> bool {
        self.supports_exchanges()
    }

    /// Sets the feature level of the cluster.
    pub(crate) fn set_feature_level(&mut self, level: u16) {
        self.feature_level = level;
    }

    /// Starts a session after the node has registered.
    ///
    /// Returns the partitions that the caller must pass to [`observe`](Replicas::observe) with this metadata: those
    /// that have a local log, or a replica assigned to this node.
    ///
    /// If the process already had a session, its node must have been deregistered in the meantime. That is possible
    /// only for a node without replicas, so all its old logs are deleted.
    pub fn begin(&mut self, session: NodeEpoch, metadata: &Metadata) -> BTreeSet<PartitionId> {
        let previous_session = self.session.replace(session);
        if previous_session.is_some() {
            let partitions: Vec<PartitionId> =
                self.stored.keys().chain(self.hosted.keys()).copied().collect();
            for id in partitions {
                self.remove_partition(id);
            }
        }
        self.all(metadata)
    }

    /// Returns all partitions that have a local replica or log, or that the metadata assigns to this node.
    #[must_use]
    pub fn all(&self, metadata: &Metadata) -> BTreeSet<PartitionId> {
        // A tombstone log has an ID of its own, and counts as a log of its partition.
        let owning_partition = |log_id: &PartitionId| log_id.tombstones_of().unwrap_or(*log_id);
        let local_partitions = self.stored.keys().chain(self.hosted.keys()).map(owning_partition);
        local_partitions.chain(metadata.partitions_of(self.own)).collect()
    }

    /// Applies a metadata update. `changed_partitions` lists the partitions whose state or whose nodes have changed.
    pub fn observe(&mut self, now: Instant, metadata: &Metadata, changed_partitions: &BTreeSet<PartitionId>) {
        let Some(session) = self.session else { return };
        // A view includes the session of this node, even if the partition has no replica here.
        let extra_nodes = [self.own];
        for id in changed_partitions {
            // A partition without a view has been deleted.
            match View::of(metadata, *id, &extra_nodes) {
                Some(view) => self.apply_view(now, session, *id, view),
                None => self.remove_partition(*id),
            }
        }
    }

    /// Updates, starts or removes the replica of a partition, according to the partition's metadata in `view`.
    fn apply_view(&mut self, now: Instant, session: NodeEpoch, id: PartitionId, view: View) {
        if let Some(hosted) = self.hosted.get_mut(&id) {
            hosted.replica.observe(now, view);
            let is_leader = hosted.replica.leads().is_some();
            // Only a leader has followers.
            let followers = if is_leader { hosted.replica.view().partition.replicas.as_slice() } else { &[] };
            self.windows.abandon_for_former_followers(followers, id);
            self.apply_effects(id);
            return;
        }
        if !view.partition.replicas.contains(&self.own) {
            self.remove_partition(id);
            return;
        }
        let empty_log = || {
            let start = Offset::new(0);
            let high_watermark = start;
            Stored::new(id, start, high_watermark)
        };
        let mut stored = self.stored.remove(&id).unwrap_or_else(empty_log);
        let tombstone_log = self.stored.remove(&id.tombstone_log_id());
        let tombstones = Tombstones::recover(&mut stored, tombstone_log);
        self.last_incarnation += 1;
        let recovered_state = stored.replica();
        let replica =
            Replica::start((self.own, session), id, self.settings.replica, recovered_state, view, now);
        self.hosted.insert(id, HostedReplica::new(replica, self.last_incarnation, stored, tombstones));
        self.apply_effects(id);
    }

    /// Removes the replica and the log of a partition that this node no longer holds.
    fn remove_partition(&mut self, id: PartitionId) {
        effort::spend(REPLICA_EFFORT);
        let stored = self.stored.remove(&id);
        let tombstone_log = self.stored.remove(&id.tombstone_log_id());
        let has_tombstones =
            tombstone_log.is_some() || self.hosted.get(&id).is_some_and(|hosted| hosted.tombstones.has_log());
        if has_tombstones {
            self.queue_tombstone_changes(id, [What::Remove]);
        }
        let Some(mut hosted) = self.hosted.remove(&id) else {
            if let Some(stored) = stored {
                self.deleted_bytes += stored.chunks.bytes();
                self.queue_change(id, What::Remove);
            }
            return;
        };
        self.deleted_bytes += hosted.chunks.bytes();
        self.stop_replica(id, &mut hosted);
        if let Some(deadline) = hosted.timer {
            self.timers.remove(&(deadline, id));
        }
        hosted.tail.clear(&mut self.tails);
        let remaining_followers = [];
        self.windows.abandon_for_former_followers(&remaining_followers, id);
        self.touched.remove(&id);
        self.queue_change(id, What::Remove);
    }

    /// Stops a replica. The producers and consumers that wait for it get an error.
    fn stop_replica(&mut self, id: PartitionId, hosted: &mut HostedReplica) {
        hosted.replica.step_down();
        while let Some(effect) = hosted.replica.poll() {
            if let Effect::Reply { request: request_id, result } = effect {
                self.reply_to_producer(request_id, result);
            }
        }
        self.fail_consumers(id, hosted);
    }

    /// Carries out the pending effects of a replica, and marks it as touched.
    fn apply_effects(&mut self, id: PartitionId) {
        effort::spend(REPLICA_EFFORT);
        let mut is_removed = false;
        let has_unwritten_changes = loop {
            let hosted = HostedReplica::expect_in(&mut self.hosted, id);
            let Some(effect) = hosted.replica.poll() else { break hosted.has_unwritten_changes() };
            match effect {
                Effect::Append(batch) => {
                    let record_bytes = batch.records.len();
                    let chunk_bytes = saturating_u32(record_bytes);
                    // For retention, an uncommitted batch counts as written just now. A batch that is committed
                    // already can be old, because this follower is catching up, so its timestamp counts.
                    if batch.end() > hosted.replica.high_watermark() {
                        hosted.chunks.push_uncommitted(batch.first, batch.end(), chunk_bytes, batch.time);
                    } else {
                        hosted.chunks.push(batch.first, batch.end(), chunk_bytes, batch.time);
                    }
                    self.newest_timestamp = self.newest_timestamp.max(hosted.chunks.last_timestamp());
                    hosted.producers.note(&batch, hosted.replica.high_watermark());
                    hosted.tail.push(&mut self.tails, id, batch.clone());
                    self.open_bytes += record_bytes;
                    if hosted.replica.leads().is_some() {
                        self.open_produced_bytes += record_bytes;
                    }
                    let is_catching_up = !hosted.replica.view().partition.in_sync.contains(&self.own);
                    self.usage.count_accepted(record_bytes, is_catching_up);
                    self.queue_change(id, What::Append(batch));
                }
                Effect::Truncate(end) => {
                    hosted.truncate_log_state(&mut self.tails, end);
                    self.queue_change(id, What::Truncate(end));
                }
                Effect::Trim(start) => self.trim_log(id, start),
                // The log is discarded, and an empty one begins at `start`.
                Effect::Restart(start) => {
                    self.deleted_bytes += hosted.chunks.bytes();
                    hosted.clear_log_state(&mut self.tails);
                    let no_tombstones = [];
                    let tombstone_changes = hosted.tombstones.replace(start, &no_tombstones);
                    self.queue_tombstone_changes(id, tombstone_changes);
                    self.queue_change(id, What::Restart(start));
                }
                Effect::Propose(isr_change) => self.proposals.push(isr_change),
                Effect::Reply { request: request_id, result } => self.reply_to_producer(request_id, result),
                Effect::Committed(_) => {}
                Effect::Removed(_) => is_removed = true,
            }
        };
        if is_removed {
            self.remove_partition(id);
            return;
        }
        self.touched.insert(id);
        if has_unwritten_changes {
            self.unwritten.insert(id);
        }
    }

    /// Outputs a change of a log, which the node adds to the open write batch.
    fn queue_change(&mut self, partition: PartitionId, operation: What) {
        self.outputs.push_back(Action::Other(Output::Change(Change { partition, what: operation })));
    }

    /// Handles a message from another node.
    pub(crate) fn handle_replica_message(&mut self, now: Instant, from: NodeId, message: ReplicaMessage) {
        match message {
            ReplicaMessage::Replication(Message::Fetch(fetches)) => self.handle_fetches(now, from, fetches),
            ReplicaMessage::Replication(Message::Fetched(deliveries)) => {
                if deliveries.iter().any(|delivery| !delivery.records.is_empty()) {
                    self.upstreams.postpone_retry_check(now, from, &self.settings);
                }
                for delivery in deliveries {
                    self.handle_fetch_response(from, delivery);
                }
            }
            ReplicaMessage::Probe(probe) => self.send(from, ReplicaMessage::Echo(probe)),
            ReplicaMessage::Echo(probe) => self.handle_echo(from, probe),
            ReplicaMessage::OutOfRangeResponse(response) => self.handle_out_of_range(from, response),
        }
    }

    fn send(&mut self, to: NodeId, message: ReplicaMessage) {
        self.outputs.push_back(Action::Send { to, message });
    }

    /// Handles the rejection of an ISR change that a replica proposed.
    pub fn refused(&mut self, now: Instant, alteration: &Alteration, refusal: &Refusal) {
        let id = alteration.partition;
        if let Some(hosted) = self.hosted.get_mut(&id) {
            hosted.replica.refused(now, alteration.leader_epoch, alteration.epoch, refusal);
            self.apply_effects(id);
        }
    }

    /// Fires the timers that are due. If there are too many for one call, the [`deadline`](Replicas::deadline) stays due.
    pub fn handle_timeout(&mut self, now: Instant) {
        for _ in 0..FIRED_TIMERS_MAX {
            let Some((_, id)) = self.timers.pop_first_if_due(now) else { break };
            let hosted = self.hosted.get_mut(&id).expect("a timer is removed with its replica");
            hosted.timer = None;
            hosted.replica.handle_timeout(now);
            self.apply_effects(id);
        }
        self.retry_fetches(now);
        self.expire_consumers(now, EXPIRED_CONSUMERS_MAX);
        self.mailboxes.handle_timeout(now);
    }

    /// Returns the time at which [`handle_timeout`](Replicas::handle_timeout) is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let replica_deadline = self.timers.first().map(|(at, _)| *at);
        let consumer_deadline = self.consumer_deadlines.first().map(|(at, _)| *at);
        [replica_deadline, consumer_deadline, self.upstreams.deadline(), self.mailboxes.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Processes each touched replica, and queues the resulting outputs. Call it before [`poll`](Replicas::poll).
    pub fn settle(&mut self, now: Instant) {
        let unlimited_work = usize::MAX;
        self.settle_with_budget(now, unlimited_work);
    }

    /// Does the same as [`settle`](Replicas::settle), but at most `work_max` units of work. Returns the units that it used.
    ///
    /// Serving one replica, follower or consumer takes one unit, plus one per [`BYTES_PER_WORK_UNIT`] of records sent.
    pub(crate) fn settle_with_budget(&mut self, now: Instant, work_max: usize) -> usize {
        if !self.has_unsettled_work() && self.proposals.is_empty() {
            return 0;
        }
        let mut deliveries = SortedMap::new();
        let mut fetches = SortedMap::new();
        let mut work_done = 0;
        // Queued followers and consumers get half of the work, so that a stream of touched replicas cannot starve them.
        // The last phase gives the touched replicas any work that is left.
        let phases = [
            SettlePhase { work_limit: work_max / 2, includes_touched: true },
            SettlePhase { work_limit: work_max, includes_touched: false },
            SettlePhase { work_limit: work_max, includes_touched: true },
        ];
        for SettlePhase { work_limit, includes_touched } in phases {
            while work_done < work_limit {
                let sent_bytes = if includes_touched && let Some(id) = self.pop_touched() {
                    self.settle_replica(now, id, &mut deliveries, &mut fetches)
                } else if let Some((follower, id)) = self.windows.pop_unblocked() {
                    self.answer_follower(follower, id, Turn::Granted, &mut deliveries)
                } else if let Some((id, request_id)) = self.mailboxes.process_until_granted_read(now) {
                    self.answer_consumer(id, request_id, Turn::Granted)
                } else {
                    break;
                };
                effort::spend(REPLICA_EFFORT + to_u64(sent_bytes / BYTES_PER_EFFORT_UNIT));
                work_done += 1 + sent_bytes / BYTES_PER_WORK_UNIT;
            }
        }
        for (leader, leader_fetches) in fetches {
            self.send(leader, ReplicaMessage::Replication(Message::Fetch(leader_fetches)));
        }
        for (follower, follower_deliveries) in deliveries {
            self.send_deliveries(follower, follower_deliveries);
        }
        if !self.proposals.is_empty() {
            let proposals = core::mem::take(&mut self.proposals);
            self.outputs.push_back(Action::Other(Output::Propose(proposals)));
        }
        // The last step may have exceeded the limit.
        work_done.min(work_max)
    }

    /// Processes a touched replica, and returns the bytes of the records that it has sent.
    fn settle_replica(
        &mut self,
        now: Instant,
        id: PartitionId,
        deliveries: &mut DeliveriesByFollower,
        fetches: &mut SortedMap<NodeId, Vec<(PartitionId, Fetch)>>,
    ) -> usize {
        self.apply_retention(now, id);
        if let Some(HostedReplica { tombstones, producers, .. }) = self.hosted.get_mut(&id) {
            let tombstone_change = tombstones.expire(now, self.settings.retries_within, producers);
            self.queue_tombstone_changes(id, tombstone_change);
        }
        let sent_bytes = self.answer_followers(id, deliveries) + self.answer_consumers(id);
        self.prepare_fetch(now, id, fetches);
        self.update_timer(now, id);
        sent_bytes
    }

    /// Takes the next touched replica, round-robin by partition ID, so that frequently touched replicas cannot starve others.
    fn pop_touched(&mut self) -> Option<PartitionId> {
        let start_bound = match self.last_settled {
            Some(previous_id) => Bound::Excluded(previous_id),
            None => Bound::Unbounded,
        };
        let next_higher_id = self.touched.range((start_bound, Bound::Unbounded)).next();
        self.last_settled = next_higher_id.or_else(|| self.touched.first()).copied();
        let id = self.last_settled?;
        self.touched.remove(&id);
        Some(id)
    }

    /// Returns whether [`settle`](Replicas::settle) has work.
    pub(crate) fn has_unsettled_work(&self) -> bool {
        !self.touched.is_empty()
            || self.windows.has_unblocked_followers()
            || self.mailboxes.has_unprocessed_changes()
    }

    /// Supplies the current wall-clock time. The node calls this every few seconds.
    ///
    /// Records expire by their timestamps only after the clock has been steady for [`Settings::retries_within`].
    pub fn note_wall_clock(&mut self, now: Instant, wall_clock_time: WallSeconds) {
        let trust_delay = self.settings.retries_within;
        let wall_clock = self.wall_clock.get_or_insert_with(|| WallClock::start(now, wall_clock_time));
        wall_clock.record_reading(now, wall_clock_time, trust_delay);
        for (id, hosted) in &self.hosted {
            // Nothing else touches an idle replica, but its records and tombstones must still expire.
            if !hosted.replica.view().retention.keeps_everything()
                || hosted.tombstones.has_unexpired_deletions()
            {
                self.touched.insert(*id);
            }
        }
    }

    /// Returns the timestamp for a batch that is written now, if the time is known.
    ///
    /// If a clock that is not trusted yet is far behind the newest timestamp in the logs, either that timestamp or the clock
    /// is wrong. The logs cannot show which, so batches get no timestamp until the clock is trusted.
    pub(super) fn timestamp_for_append(&self, now: Instant) -> Option<WallSeconds> {
        let clock = self.wall_clock?;
        if clock.may_be_behind(now, self.newest_timestamp) { None } else { Some(clock.time_at(now)) }
    }

    /// Deletes the records that have exceeded the topic's [retention](crate::partition::retention), if this replica is the leader.
    fn apply_retention(&mut self, now: Instant, id: PartitionId) {
        let trusted_time = self.wall_clock.and_then(|clock| clock.trusted_time_at(now));
        let Some(hosted) = self.hosted.get_mut(&id) else { return };
        hosted.chunks.set_missing_receive_times(now);
        let HostedReplica { replica, chunks, .. } = hosted;
        let retention = replica.view().retention;
        let is_leader = replica.leads().is_some();
        if !is_leader || retention.keeps_everything() {
            return;
        }
        let retention_inputs = Keep {
            retention,
            wall: trusted_time,
            now,
            retries_within: self.settings.retries_within,
            committed: replica.high_watermark(),
        };
        // `begin` only computes the offset at which the log should begin. It is `None` if nothing can be deleted.
        let Some(first_retained) = chunks.begin(&retention_inputs) else { return };
        let old_log_start = replica.log().start;
        let new_log_start = replica.trim(first_retained);
        if new_log_start > old_log_start {
            self.apply_effects(id);
        }
    }

    /// Moves the replica's entry in `timers` to its current deadline, or fires it if that has passed.
    fn update_timer(&mut self, now: Instant, id: PartitionId) {
        let Some(hosted) = self.hosted.get_mut(&id) else { return };
        if hosted.replica.deadline().is_some_and(|at| at <= now) {
            // An append can move the deadline into the past, if an ISR member has not fetched for a long time.
            hosted.replica.handle_timeout(now);
            self.apply_effects(id);
            return;
        }
        let deadline = hosted.replica.deadline();
        if hosted.timer == deadline {
            return;
        }
        if let Some(old_deadline) = hosted.timer {
            self.timers.remove(&(old_deadline, id));
        }
        hosted.timer = deadline;
        if let Some(at) = deadline {
            self.timers.insert((at, id));
        }
    }

    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.outputs.pop_front()
    }

    /// Takes the next reply to an exchange.
    ///
    /// Records that the client may no longer read are withheld. The client retries, and then learns that access is denied.
    pub(crate) fn poll_exchange_reply(
        &mut self,
        may_read: impl Fn(RequestId, PartitionId) -> bool,
    ) -> Option<(RequestId, Exchanged)> {
        let ExchangeReply { request_id, mailbox, answers } = self.mailboxes.pop_reply()?;
        let withhold_if_denied = |TaggedAnswer { tag, partition, answer }| {
            let has_batches =
                matches!(&answer, Ok(io::Answer::Consumed { batches, .. }) if !batches.is_empty());
            let is_withheld = has_batches && !may_read(request_id, partition);
            (tag, if is_withheld { Err(PartitionRequestError::Busy) } else { answer })
        };
        let answers = answers.into_iter().map(withhold_if_denied).collect();
        // Exchanges are admitted only once the cluster has an ID.
        let cluster = self.cluster.unwrap_or_default();
        Some((request_id, Exchanged { cluster, mailbox, answers }))
    }

    /// Returns whether nothing is left to process or to output.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.has_unsettled_work() && self.proposals.is_empty() && self.outputs.is_empty()
    }

    /// Stops all replicas when the node shuts down. Pending produce and consume requests fail.
    pub fn abandon(&mut self) {
        for (id, mut hosted) in core::mem::take(&mut self.hosted) {
            self.stop_replica(id, &mut hosted);
        }
        self.mailboxes.shut_down();
        self.timers.clear();
        self.touched.clear();
        self.tails = Tails::default();
    }

    /// Returns the replica of a partition, if this node has one.
    #[must_use]
    pub fn replica(&self, id: PartitionId) -> Option<&Replica> {
        self.hosted.get(&id).map(|hosted| &hosted.replica)
    }

    /// Iterates over all replicas.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, &Replica)> {
        self.hosted.iter().map(|(id, hosted)| (*id, &hosted.replica))
    }

    /// Returns whether this node has a replica or a log of a partition.
    pub(crate) fn has_log(&self, id: PartitionId) -> bool {
        self.hosted.contains_key(&id) || self.stored.contains_key(&id)
    }

    /// Iterates over the partitions of a topic that have a replica here.
    pub(crate) fn partitions_of_topic(&self, topic: TopicId) -> impl Iterator<Item = PartitionId> {
        let first_id = PartitionId { topic, number: 0 };
        let last_id = PartitionId { topic, number: u32::MAX };
        self.hosted.range(first_id..=last_id).map(|(id, _)| *id)
    }

    /// Answers a request: through its mailbox if it came in an exchange, and otherwise directly.
    fn reply(&mut self, request_id: RequestId, answer: Result<io::Answer, PartitionRequestError>) {
        let undelivered_answer = self.mailboxes.deliver(request_id, answer);
        if let Some(answer) = undelivered_answer {
            self.outputs.push_back(Action::Other(Output::Reply { request: request_id, answer }));
        }
    }

    /// Checks the invariants that hold between any two calls.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn assert_invariants(&self) {
        for hosted in self.hosted.values() {
            hosted.assert_invariants();
        }
        let mut batch_count = 0;
        let mut bytes = 0;
        for hosted in self.hosted.values() {
            batch_count += hosted.tail.batch_count();
            bytes += hosted.tail.record_bytes();
        }
        assert_eq!(
            (batch_count, bytes),
            (self.tails.batch_count(), self.tails.record_bytes()),
            "the tails are counted"
        );
        let timers = self.hosted.iter().filter_map(|(id, hosted)| hosted.timer.map(|at| (at, *id)));
        assert_eq!(timers.collect::<BTreeSet<_>>(), self.timers, "a timer for each deadline");
        let consumer_count: usize = self.hosted.values().map(|hosted| hosted.consumers.len()).sum();
        assert_eq!(consumer_count, self.consumer_deadlines.len(), "a consumer waits once");
    }
}

#[cfg(test)]
mod tests;
