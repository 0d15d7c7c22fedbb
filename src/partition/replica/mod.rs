//! ISR-based replication of one partition's log.
//!
//! # The problem
//!
//! One leader writes the log of a partition, and followers copy it. A record is *committed* when enough replicas have
//! it, and from then on no leader may lose or change it. Uncommitted records may be lost. Nodes learn who the leader is
//! from the [metadata](super::metadata), but they learn it late, at different times, and may skip intermediate states.
//! Messages can be lost, duplicated and reordered.
//!
//! # The protocol
//!
//! The protocol follows Kafka's replication (KIP-101, KIP-279, KIP-497, KIP-903, KIP-966). Instead of running a Raft
//! group per partition, one Raft log stores the *in-sync replicas* (ISR) of every partition. The leader commits a
//! record when *all* ISR members have it, so any single one of them can take over as leader.
//!
//! ```text
//!   producer ─► leader ─► its log      follower ─ Fetch: "my log ends at 7, its last record has epoch 3" ──► leader
//!                 │                      ▲                                                                 │
//!                 │ ISR = {1, 2, 3}      ├─ Matches: records from 7 on, high watermark 6 ◄─────────────────┤
//!                 │                      └─ Diverges: epoch 3 ends at 5 in the leader's log ◄──────────────┘
//!                 └─► Alteration: ISR = {1, 2}, because 3 lags ─► controller ─► metadata ─► all nodes
//! ```
//!
//! Four rules make this safe:
//!
//! * *Every replica that may be in the ISR holds back the high watermark.* The leader counts a replica from the moment
//!   that it proposes to add it, because the controller may accept the proposal at any later time, even after it has
//!   rejected another copy of it. A proposed replica therefore counts until the partition epoch changes. After a
//!   rejection, the leader proposes a change whose only effect is to increment that epoch (`voids_earlier`).
//! * *A new leader assumes nothing about its followers.* They may have truncated what they reported in an earlier
//!   leader epoch, so a follower's progress counts only after it has fetched in the current epoch.
//! * *Logs are compared by leader epoch* ([`Epochs`]), never by the high watermark, which followers learn late.
//! * *A follower reports only what it has synced to disk.* A crash that preserves the disk thus loses no committed
//!   record. A node that loses its disk registers a new *session*, like a broker epoch in Kafka, which distinguishes its
//!   fetches from earlier ones.
//!
//! The *start* of the log is replicated like its end. The leader deletes records at once, its responses carry the new start, and
//! each fetch reports the start that the follower has synced. The deletion is committed when all ISR members have it, and a
//! replica that lacks a committed deletion cannot join the ISR. So no later leader has the deleted records.
//!
//! An empty log has no epoch to compare, so its end offset proves nothing: after an unclean election, the leader's records below
//! that offset may differ from those that the follower has deleted. Unless such a follower is in the ISR or eligible for
//! election, it asks where the leader's log starts, and copies the log from that start.
//!
//! While the ISR is smaller than `min_in_sync`, nothing is committed. A replica that drops out of the ISR during that
//! time therefore remains eligible for election (KIP-966).
//!
//! # Source files
//!
//! | File | Contents |
//! |---|---|
//! | [`io`] | messages between replicas, and the effects that a replica requests |
//! | [`epochs`] | the start offset of each leader epoch in a log |
//! | [`producers`] | producer state for idempotent writes |
//! | `leader` | the leader: appending, serving fetches, committing, proposing ISR changes |
//! | `produce` | the request to append a batch |
//! | `leadership` | the leader's state for its followers and pending writes |
//! | `follower` | the follower: fetching, truncating, appending |
//!
//! # Scope
//!
//! A replica tracks only offsets. Its driver stores the records, and reports up to which offset they are durable. A
//! replica sends no messages either: the node decides when to send a fetch, and how long a fetch waits for new records.

pub mod epochs;
mod follower;
pub mod io;
mod leader;
mod leadership;
mod produce;
pub mod producers;

use core::hash::{Hash, Hasher};
use core::ops::Range;
use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use self::epochs::Epochs;
use self::io::{Effect, OffsetError, ProduceError};
use self::leadership::Leader;
pub use self::produce::Produce;
use super::metadata::{Metadata, NodeRecord, NodeState, Partition};
use super::retention::Retention;
use crate::base::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// Timeouts of a partition leader.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// How long a follower may lag before it is removed from the ISR, like Kafka's `replica.lag.time.max.ms`. It must
    /// not be zero.
    pub lag_max: Duration,
    /// Timeout after which the leader retries an ISR change whose outcome is unknown. It must not be zero.
    pub proposal_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { lag_max: Duration::from_secs(10), proposal_timeout: Duration::from_secs(1) }
    }
}

/// The part of the metadata that a replica depends on.
///
/// A view holds the state of the partition, and the sessions of its replicas' nodes and of the local node. It therefore
/// changes when the partition or one of those nodes changes.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct View {
    /// State of the partition.
    pub partition: Partition,
    /// Minimum ISR size for committing records.
    pub min_in_sync: usize,
    /// Limits on the age and size of the log.
    pub retention: Retention,
    sessions: SortedMap<NodeId, Session>,
}

/// The session of a node: its registered process, which a node epoch identifies.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
struct Session {
    epoch: NodeEpoch,
    /// Whether the node is neither fenced nor shutting down.
    is_active: bool,
    /// Highest feature level that the process supports.
    features: u16,
}

impl Session {
    fn of(record: &NodeRecord) -> Session {
        Session {
            epoch: record.epoch,
            is_active: record.state == NodeState::Active,
            features: record.features,
        }
    }
}

impl View {
    /// Returns the view of a partition, or `None` if it does not exist.
    ///
    /// The view includes the sessions of `extra_nodes`, in addition to those of the replicas' nodes.
    #[must_use]
    pub fn of(metadata: &Metadata, id: PartitionId, extra_nodes: &[NodeId]) -> Option<View> {
        let partition = metadata.partition(id)?.clone();
        let spec = &metadata.topic(id.topic)?.spec;
        let min_in_sync = partition.min_in_sync(spec.min_in_sync);
        let retention = spec.retention;
        let sessions = partition
            .replicas
            .iter()
            .chain(extra_nodes)
            .filter_map(|node| metadata.node(*node).map(|record| (*node, Session::of(record))))
            .collect();
        Some(View { partition, min_in_sync, retention, sessions })
    }

    /// Returns the node epoch of a node's registered process.
    fn node_epoch_of(&self, node: NodeId) -> Option<NodeEpoch> {
        self.sessions.get(&node).map(|session| session.epoch)
    }

    /// Returns whether a node's process may join the ISR: it is registered and active, and has a replica outside the ISR.
    fn may_join_isr(&self, node: NodeId, node_epoch: NodeEpoch) -> bool {
        let Some(session) = self.sessions.get(&node) else { return false };
        let has_replica_outside_isr =
            self.partition.replicas.contains(&node) && !self.partition.in_sync.contains(&node);
        has_replica_outside_isr && session.is_active && session.epoch == node_epoch
    }

    /// Returns whether a node's process is known to support a feature level, which the cluster need not have reached yet.
    pub(super) fn supports(&self, node: NodeId, node_epoch: NodeEpoch, feature_level: u16) -> bool {
        let Some(session) = self.sessions.get(&node) else { return false };
        session.epoch == node_epoch && feature_level <= session.features
    }
}

/// The start, end and durable offsets of a log.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Extent {
    /// Offset of the first record.
    pub start: Offset,
    /// Offset after the last record.
    pub end: Offset,
    /// Offset before which all records are durable.
    pub durable: Offset,
    /// Offset before which the deletion of records is durable.
    durable_start: Offset,
    /// Number of times that the log was truncated or discarded. Each invalidates the earlier reads and [`Mark`]s.
    truncations: u64,
    /// Whether the log was discarded by an [`Effect::Restart`] that is not durable yet, so the disk may still have the old log.
    is_restarted: bool,
}

impl Extent {
    fn offsets(&self) -> Range<Offset> {
        self.start..self.end
    }

    /// Returns whether the disk has exactly this log.
    fn is_durable(&self) -> bool {
        self.durable_start == self.start && self.durable == self.end && !self.is_restarted
    }

    /// Returns the extent of a log that is durable from `start` to `end`.
    ///
    /// # Panics
    ///
    /// Panics if `end` is before `start`.
    #[must_use]
    pub fn stored(start: Offset, end: Offset) -> Extent {
        assert!(start <= end, "a log from {start} to {end}");
        Extent { start, end, durable: end, durable_start: start, truncations: 0, is_restarted: false }
    }
}

/// A checkpoint of a log: its start and end when a disk write was submitted.
///
/// It is valid only for the [`Replica`] that created it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Mark {
    start: Offset,
    end: Offset,
    /// Number of truncations of the log before the write.
    truncations: u64,
}

/// Counters of events in a replica.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Stats {
    /// Number of times that this replica became the leader.
    pub led: u64,
    /// Truncations of records that diverged from the leader's log.
    pub cut: u64,
    /// Resets of the log after an [`OutOfRange`](io::Answer::OutOfRange) response.
    pub restarted: u64,
    /// Proposals to add a replica to the ISR.
    pub admitted: u64,
    /// Proposals to remove replicas from the ISR.
    pub put_out: u64,
    /// Rejected ISR changes after which the leader proposed to invalidate all earlier proposals.
    pub voided: u64,
    /// Responses that were ignored because they did not match the current fetch.
    pub answers_stale: u64,
    /// Invalid responses: records that do not continue the log, or a truncation that removes nothing.
    pub answers_malformed: u64,
}

/// The replica of one partition on one node, during one session of that node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Replica {
    /// ID of the local node.
    own: NodeId,
    /// Node epoch under which the local process is registered.
    session: NodeEpoch,
    id: PartitionId,
    settings: Settings,
    view: View,
    role: Role,
    /// How long each ISR member has gone without a fetch, summed over the last leader epochs of this replica. The time counts
    /// against that member's lag timeout.
    #[serde(default)]
    silent_times: SortedMap<NodeId, Duration>,
    /// Offsets of the local log.
    log: Extent,
    epochs: Epochs,
    high_watermark: Offset,
    /// Effects that the driver has yet to [poll](Replica::poll).
    effects: VecDeque<Effect>,
    /// Whether the replica was removed from its node. It ignores all later views.
    is_removed: bool,
    stats: Stats,
}

/// Replicas with equal hashes and equal settings behave alike on the same input. Settings and counters are not hashed.
impl Hash for Replica {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.own, self.session, self.id, &self.view, &self.role, &self.silent_times).hash(state);
        (self.log, &self.epochs, self.high_watermark, &self.effects, self.is_removed).hash(state);
    }
}

#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
enum Role {
    Leader(Box<Leader>),
    Follower {
        leader: NodeId,
        epoch: LeaderEpoch,
        /// Whether the records that were trimmed from this log are known to equal the leader's at the same offsets. After an
        /// unclean election they may differ.
        shares_history: bool,
    },
    /// There is no leader, or this process no longer takes part.
    Idle,
}

impl Role {
    /// Returns the state of a replica that is known to lead.
    fn leader(&self) -> &Leader {
        let Role::Leader(leader) = self else { unreachable!("the caller has checked the role") };
        leader
    }

    fn leader_mut(&mut self) -> &mut Leader {
        let Role::Leader(leader) = self else { unreachable!("the caller has checked the role") };
        leader
    }
}

/// The persisted state from which a replica starts.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Stored {
    /// Offsets at which the log begins and ends.
    pub log: Extent,
    /// Leader epochs in the log.
    pub epochs: Epochs,
    /// The high watermark, or a lower offset. It must not become durable before the log that it refers to, because an
    /// older log may have different records below that offset.
    pub high_watermark: Offset,
}

impl Replica {
    /// Starts the replica of node `local_node` in `session`, from its persisted state.
    ///
    /// Call this at most once per session. A leader must not forget its proposals, or the records that it sent to
    /// followers before they were durable locally. A process that reopens a log must therefore register a new session
    /// first.
    #[must_use]
    pub fn start(
        (local_node, session): (NodeId, NodeEpoch),
        id: PartitionId,
        settings: Settings,
        stored: Stored,
        view: View,
        now: Instant,
    ) -> Replica {
        let Stored { log, mut epochs, high_watermark } = stored;
        epochs.truncate(log.end);
        epochs.trim(log.start);
        let high_watermark = high_watermark.clamp(log.start, log.end);
        let mut replica = Replica {
            own: local_node,
            session,
            id,
            settings,
            view,
            role: Role::Idle,
            silent_times: SortedMap::new(),
            log,
            epochs,
            high_watermark,
            effects: VecDeque::new(),
            is_removed: false,
            stats: Stats::default(),
        };
        let is_partition_epoch_new = true;
        replica.update_role(now, is_partition_epoch_new);
        replica
    }

    /// Applies a new view of the metadata. Views may be skipped, and a view older than the current one is ignored.
    ///
    /// A [removed](Effect::Removed) replica stays removed. If the node gets a replica of the partition again, that is a
    /// new `Replica`.
    pub fn observe(&mut self, now: Instant, view: View) {
        if self.is_removed || view.partition.epoch < self.view.partition.epoch {
            return;
        }
        let is_partition_epoch_new = view.partition.epoch > self.view.partition.epoch;
        self.view = view;
        self.update_silent_times(now);
        self.update_role(now, is_partition_epoch_new);
    }

    /// Becomes leader, follower or idle, as the current view demands.
    fn update_role(&mut self, now: Instant, is_partition_epoch_new: bool) {
        let partition = &self.view.partition;
        let is_process_registered = self.view.node_epoch_of(self.own) == Some(self.session);
        if !is_process_registered {
            // Either another process has registered as this node, or the view is older than this session. An old view may
            // not list this replica yet, so the replica is not removed.
            self.step_down();
        } else if !partition.replicas.contains(&self.own) {
            let removed = Effect::Removed(partition.epoch);
            self.step_down();
            self.effects.push_back(removed);
            self.is_removed = true;
        } else {
            match partition.leader {
                Some(leader) if leader == self.own => self.apply_view_as_leader(now, is_partition_epoch_new),
                Some(leader) => self.follow(leader),
                None => self.step_down(),
            }
        }
    }

    /// Ends the leadership, if this replica leads. Waiting producers get an error: the outcome is unknown.
    pub(super) fn step_down(&mut self) {
        let Role::Leader(leader) = core::mem::replace(&mut self.role, Role::Idle) else { return };
        let partition = &self.view.partition;
        let error = ProduceError::Deposed { leader: partition.leader, epoch: partition.leader_epoch };
        for request_id in leader.into_pending_request_ids() {
            self.effects.push_back(Effect::Reply { request: request_id, result: Err(error) });
        }
    }

    /// Returns a mark for the current start and end of the log.
    ///
    /// The driver takes a mark when it submits a write, after it has carried out all pending effects. When the write is
    /// durable, the driver passes the mark to [`written`](Replica::written).
    #[must_use]
    pub fn mark(&self) -> Mark {
        Mark { start: self.log.start, end: self.log.end, truncations: self.log.truncations }
    }

    /// Reports that the log is durable up to `mark`.
    ///
    /// # Panics
    ///
    /// Panics if the mark belongs to another replica and is beyond the end of this log.
    pub fn written(&mut self, mark: Mark) {
        // A mark from before a truncation describes records that may no longer be in the log.
        if mark.truncations != self.log.truncations {
            return;
        }
        // The mark is from after the last `Effect::Restart`, so the disk no longer has the old log.
        self.log.is_restarted = false;
        let is_already_durable = mark.start <= self.log.durable_start && mark.end <= self.log.durable;
        if is_already_durable {
            return;
        }
        assert!(mark.end <= self.log.end, "the disk has what was never written");
        self.log.durable_start = self.log.durable_start.max(mark.start);
        self.log.durable = self.log.durable.max(mark.end);
        self.acknowledge_durable();
        self.advance_high_watermark();
    }

    /// Deletes the committed and durable records before `start`, and returns the new start offset.
    ///
    /// A follower outside the ISR does not empty its log before it has compared it with that of a new leader.
    pub fn trim(&mut self, start: Offset) -> Offset {
        let new_start = start.min(self.high_watermark).min(self.log.durable);
        let must_keep_last_records = new_start == self.log.end && self.may_have_diverged();
        if new_start > self.log.start && !must_keep_last_records {
            self.log.start = new_start;
            self.epochs.trim(new_start);
            self.effects.push_back(Effect::Trim(new_start));
        }
        self.log.start
    }

    /// Takes the next effect for the driver to carry out.
    pub fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns the time at which [`handle_timeout`](Replica::handle_timeout) is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        match &self.role {
            Role::Leader(leader) => self.leader_deadline(leader),
            Role::Follower { .. } | Role::Idle => None,
        }
    }

    /// Returns the leader of the partition, which may be this node.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(_) => Some(self.own),
            Role::Follower { leader, .. } => Some(*leader),
            Role::Idle => None,
        }
    }

    /// Returns the leader epoch if this replica is the leader.
    #[must_use]
    pub fn leads(&self) -> Option<LeaderEpoch> {
        match &self.role {
            Role::Leader(leader) => Some(leader.epoch),
            Role::Follower { .. } | Role::Idle => None,
        }
    }

    /// Returns the number of truncations so far. Records that were read before a truncation may not be in the log after
    /// it.
    #[must_use]
    pub(super) fn truncation_count(&self) -> u64 {
        self.log.truncations
    }

    /// Returns the offsets at which the log begins and ends.
    #[must_use]
    pub fn log(&self) -> Extent {
        self.log
    }

    /// Returns the leader epochs in the log.
    #[must_use]
    pub fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// Returns the high watermark, below which consumers may read.
    ///
    /// On a follower or a new leader, it may lag behind the true committed offset.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the latest offset, as in Kafka's `ListOffsets`: the offset after the last committed record.
    ///
    /// # Errors
    ///
    /// Returns [`OffsetError::NotLeader`] if this replica is not the leader. A new leader returns
    /// [`OffsetError::NotAvailable`] until it has committed all records that were in its log when its epoch began.
    pub fn latest(&self) -> Result<Offset, OffsetError> {
        match &self.role {
            Role::Leader(leader) if self.high_watermark >= leader.epoch_start => Ok(self.high_watermark),
            Role::Leader(_) => Err(OffsetError::NotAvailable),
            Role::Follower { .. } | Role::Idle => Err(OffsetError::NotLeader),
        }
    }

    /// Returns whether this replica leads, and knows that no later leader will have records before `start`.
    pub(crate) fn has_committed_start(&self, start: Offset) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.committed_start.is_some_and(|committed_start| start <= committed_start)
    }

    /// Returns the part of the metadata that this replica has applied.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the counters of this replica.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Checks the invariants that hold between any two calls.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn assert_invariants(&self) {
        let Extent { start, end, durable, .. } = self.log;
        assert!(start <= durable, "the log begins at {start}, and is on the disk up to {durable}");
        assert!(durable <= end, "the disk has records up to {durable}, and the log ends at {end}");
        assert!(
            self.high_watermark <= end,
            "{} is committed, and the log ends at {end}",
            self.high_watermark
        );
        assert!(start <= self.high_watermark, "what is not committed was dropped");
        assert!(
            self.epochs.iter().all(|(_, epoch_start)| epoch_start <= end),
            "an epoch begins behind the end"
        );
        let adjacent_epochs = self.epochs.iter().zip(self.epochs.iter().skip(1));
        for ((epoch, epoch_start), (next_epoch, next_start)) in adjacent_epochs {
            assert!(epoch < next_epoch && epoch_start < next_start, "epochs ascend");
        }
        if let Role::Leader(leader) = &self.role {
            self.assert_leader_invariants(leader);
        }
    }
}

#[cfg(test)]
mod tests;
