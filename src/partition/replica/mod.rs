//! A replica of a partition. It helps to keep one log on several nodes so that no acknowledged record is lost.
//!
//! # The problem
//!
//! The log of a partition is written by one leader and copied by followers. A record is *committed* when enough
//! replicas have it. From then on it must never be lost or changed, under any later leader. Uncommitted records may be
//! lost. All nodes learn who the leader is from the [metadata](super::metadata), but late, at different times, and with
//! changes skipped. And messages are lost, repeated and reordered.
//!
//! # The idea (Kafka's replication; KIP-101, 279, 497, 903, 966)
//!
//! Raft would need a quorum of votes for each log. Here one Raft log, the metadata, records for each partition which
//! replicas are *in sync*, and only one of those is elected leader. So any single one of them is enough to continue,
//! and the leader commits a record when *all* replicas in sync have it.
//!
//! ```text
//!   producer ─► leader ─► its log          follower ─ Fetch: "my log ends at 7, its last record has epoch 3" ──► leader
//!                 │                          ▲                                                                 │
//!                 │ in sync = {1, 2, 3}      ├─ Matches: records from 7 on, high watermark 6 ◄─────────────────┤
//!                 │                          └─ Diverges: epoch 3 ends at 5 in the log of the leader ◄─────────┘
//!                 └─► Alteration: in sync = {1, 2}, since 3 lags ─► controller ─► metadata ─► all nodes
//! ```
//!
//! Four rules make this safe:
//!
//! * *Each replica that may be in sync holds the high watermark back.* The leader counts the replicas in sync, and also
//!   each replica that it has proposed as in sync, from the moment of the proposal: the controller may accept a
//!   proposal at any later time. The leader stops counting a replica only when the metadata shows a changed record. One
//!   copy of a proposal may be accepted long after another copy was rejected. So a proposed replica counts until the
//!   partition's record changes. After a rejection the leader proposes a change whose only effect is a new epoch of the
//!   record (`voids_earlier`).
//! * *A new leader knows nothing of its followers.* What they reported to an earlier leader, or to this one in an
//!   earlier epoch, may have been truncated since. The leader counts a follower once it has fetched in the current
//!   epoch.
//! * *Logs are compared by epochs*, never by the high watermark, which followers learn late ([`Epochs`]).
//! * *Everything that a follower reports is on its disk.* So a crash that keeps the disk loses no acknowledged record.
//!   After a crash that loses the disk the node has a new session, which distinguishes its fetches from earlier ones.
//!
//! While fewer than `min_in_sync` replicas are in sync, nothing is committed. So a replica that drops from the ISR in
//! that time stays eligible (KIP-966).
//!
//! | file | what it is |
//! |---|---|
//! | [`io`] | messages between replicas, and the effects that a replica asks for |
//! | [`epochs`] | the offsets at which the leader epochs begin in a log |
//! | [`producers`] | the batches of each producer in a log |
//! | `leader` | the leader: appends, answers fetches, commits, proposes changes of the ISR |
//! | `follower` | the follower: fetches, truncates, appends |
//!
//! # What it does not do
//!
//! A replica holds no records, only offsets. Its driver keeps the records, and reports up to which offset they are on
//! the disk. A replica sends no messages either: the node decides when to send a fetch, and how long a fetch waits for
//! new records.

pub mod epochs;
mod follower;
pub mod io;
mod leader;
mod leadership;
pub mod producers;

use core::hash::{Hash, Hasher};
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use self::epochs::Epochs;
use self::io::{Effect, OffsetError, ProduceError};
pub use self::leader::Produce;
use self::leadership::Leader;
use super::metadata::{Metadata, NodeState, Partition};
use super::retention::Retention;
use crate::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, PartitionId};
use crate::time::Instant;

/// Timeouts of the leader of a partition.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// Time after which a follower that lacks records of the leader is removed from the ISR. More than zero.
    pub lag_max: Duration,
    /// Time after which a proposal with unknown outcome is repeated. More than zero.
    pub proposal_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { lag_max: Duration::from_secs(10), proposal_timeout: Duration::from_secs(1) }
    }
}

/// The part of the metadata that a replica depends on.
///
/// It holds the partition's record, and the sessions of the nodes with a replica and of the replica's own node, as that
/// node has applied them. So the view changes with the record, and also when one of those nodes changes.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct View {
    /// Record of the partition.
    pub partition: Partition,
    /// Number of replicas that must be in sync for a record to be committed.
    pub min_in_sync: usize,
    /// Limits on the age and size of the log.
    pub retention: Retention,
    sessions: BTreeMap<NodeId, (NodeEpoch, bool)>,
}

impl View {
    /// Returns the view that `nodes` have of a partition, or `None` if there is no such partition.
    #[must_use]
    pub fn of(metadata: &Metadata, id: PartitionId, nodes: &[NodeId]) -> Option<View> {
        let partition = metadata.partition(id)?.clone();
        let spec = &metadata.topic(id.topic)?.spec;
        let (min_in_sync, retention) = (partition.min_in_sync(spec.min_in_sync), spec.retention);
        let session = |node: &NodeId| {
            let record = metadata.node(*node)?;
            Some((*node, (record.epoch, record.state == NodeState::Active)))
        };
        let sessions = partition.replicas.iter().chain(nodes).filter_map(session).collect();
        Some(View { partition, min_in_sync, retention, sessions })
    }

    fn session(&self, node: NodeId) -> Option<NodeEpoch> {
        self.sessions.get(&node).map(|(session, _)| *session)
    }

    fn is_active(&self, node: NodeId) -> bool {
        self.sessions.get(&node).is_some_and(|(_, is_active)| *is_active)
    }
}

/// Offsets at which a log begins and ends.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Extent {
    /// Offset of the first record.
    pub start: Offset,
    /// Offset after the last record.
    pub end: Offset,
    /// Offset before which everything is on the disk.
    pub durable: Offset,
    /// Number of truncations so far. What was read or reported before a truncation may not hold after it.
    truncations: u64,
    /// Whether the log has restarted, and the disk may still have the old one.
    is_restarted: bool,
}

impl Extent {
    /// Returns whether the disk has exactly this log.
    fn is_durable(&self) -> bool {
        self.durable == self.end && !self.is_restarted
    }

    /// Returns the extent of a log that is on the disk from `start` to `end`.
    ///
    /// # Panics
    ///
    /// Panics if `end` is before `start`.
    #[must_use]
    pub fn stored(start: Offset, end: Offset) -> Extent {
        assert!(start <= end, "a log from {start} to {end}");
        Extent { start, end, durable: end, truncations: 0, is_restarted: false }
    }
}

/// End of a log at the time at which it was handed to the disk. A mark is valid only for the [`Replica`] that made it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Mark {
    end: Offset,
    truncations: u64,
}

/// Counters of events in a replica.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Stats {
    /// Times at which this replica became the leader.
    pub led: u64,
    /// Truncations of records that the leader did not have.
    pub cut: u64,
    /// Restarts of the log, since the leader had nothing to compare it with.
    pub restarted: u64,
    /// Proposals to add a replica to the ISR.
    pub admitted: u64,
    /// Proposals to remove replicas from the ISR.
    pub put_out: u64,
    /// Rejected proposals after which the leader proposed to make all earlier ones void.
    pub voided: u64,
    /// Answers that do not belong to the latest fetch.
    pub answers_stale: u64,
    /// Answers that do not fit the log: records that do not continue it, or a truncation that removes nothing.
    pub answers_malformed: u64,
}

/// One node's replica of one partition, in one session of the node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Replica {
    own: NodeId,
    session: NodeEpoch,
    id: PartitionId,
    settings: Settings,
    view: View,
    role: Role,
    log: Extent,
    epochs: Epochs,
    high_watermark: Offset,
    effects: VecDeque<Effect>,
    /// Whether the replica was removed from its node. It ignores all later views.
    is_removed: bool,
    stats: Stats,
}

/// Replicas with equal hashes and equal settings behave alike on the same input. Settings and counters are not hashed.
impl Hash for Replica {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.own, self.session, self.id, &self.view, &self.role).hash(state);
        (self.log, &self.epochs, self.high_watermark, &self.effects, self.is_removed).hash(state);
    }
}

#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
enum Role {
    Leader(Leader),
    Follower {
        leader: NodeId,
        epoch: LeaderEpoch,
    },
    /// There is no leader, or this process no longer takes part.
    Idle,
}

/// State on the disk with which a replica starts.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Stored {
    /// Offsets at which the log begins and ends.
    pub log: Extent,
    /// Leader epochs in the log.
    pub epochs: Epochs,
    /// High watermark, or an earlier offset. It must not reach the disk before the log to which it belongs: below that
    /// offset, an older log may have other records than the committed ones.
    pub high_watermark: Offset,
}

impl Replica {
    /// Starts the replica of node `own` in its `session`, from the state on the disk.
    ///
    /// Call this at most once per session. A leader must not forget its proposals, nor the records that it has sent to
    /// followers before they were on its own disk. So a process that opens a log again first registers as a new
    /// process.
    #[must_use]
    pub fn start(
        (own, session): (NodeId, NodeEpoch),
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
            own,
            session,
            id,
            settings,
            view,
            role: Role::Idle,
            log,
            epochs,
            high_watermark,
            effects: VecDeque::new(),
            is_removed: false,
            stats: Stats::default(),
        };
        replica.take_role(now, true);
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
        let is_record_new = view.partition.epoch > self.view.partition.epoch;
        self.view = view;
        self.take_role(now, is_record_new);
    }

    fn take_role(&mut self, now: Instant, is_record_new: bool) {
        let record = &self.view.partition;
        let epoch = record.leader_epoch;
        if self.view.session(self.own) != Some(self.session) {
            // Another process has registered as this node. Or the view is older than this session, and the replica may
            // have been added since.
            self.step_down();
        } else if !record.replicas.contains(&self.own) {
            let removed = Effect::Removed(record.epoch);
            self.step_down();
            self.effects.push_back(removed);
            self.is_removed = true;
        } else {
            match record.leader {
                Some(leader) if leader == self.own => self.lead(now, is_record_new),
                Some(leader) => {
                    self.step_down();
                    self.role = Role::Follower { leader, epoch };
                }
                None => self.step_down(),
            }
        }
    }

    /// Ends the leadership, if this replica leads. Waiting producers get an error: the outcome is unknown.
    pub(super) fn step_down(&mut self) {
        let Role::Leader(leader) = core::mem::replace(&mut self.role, Role::Idle) else { return };
        let record = &self.view.partition;
        let error = ProduceError::Deposed { leader: record.leader, epoch: record.leader_epoch };
        for request in leader.into_requests() {
            self.effects.push_back(Effect::Reply { request, result: Err(error) });
        }
    }

    /// Returns a mark of the end of the log. The driver takes it when it hands the log to the disk, after it has
    /// carried out all effects so far. When the write is durable, it passes the mark to [`written`](Replica::written).
    #[must_use]
    pub fn mark(&self) -> Mark {
        Mark { end: self.log.end, truncations: self.log.truncations }
    }

    /// Handles the completion of a write: the log is on the disk up to `mark`.
    ///
    /// # Panics
    ///
    /// Panics if the mark belongs to another replica and is beyond the end of this log.
    pub fn written(&mut self, mark: Mark) {
        if mark.truncations != self.log.truncations {
            return;
        }
        self.log.is_restarted = false;
        if mark.end <= self.log.durable {
            return;
        }
        assert!(mark.end <= self.log.end, "the disk has what was never written");
        self.log.durable = mark.end;
        self.acknowledge_durable();
        self.advance();
    }

    /// Deletes the records before `start` that are committed and on the disk. Returns the new start of the log.
    pub fn trim(&mut self, start: Offset) -> Offset {
        let start = start.min(self.high_watermark).min(self.log.durable);
        if start > self.log.start {
            self.log.start = start;
            self.epochs.trim(start);
            self.effects.push_back(Effect::Trim(start));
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

    /// Returns the epoch in which this replica leads, if it does.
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
    pub(super) fn truncations(&self) -> u64 {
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

    /// Returns the high watermark: consumers may read the records before it. At a follower, and at a new leader, it may
    /// be lower than the offset up to which records are committed.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the offset after the last committed record. A new leader knows it only once it has committed all records
    /// that were in its log when its epoch began.
    ///
    /// # Errors
    ///
    /// [`OffsetError`]: retry later, or ask the leader.
    pub fn latest(&self) -> Result<Offset, OffsetError> {
        match &self.role {
            Role::Leader(leader) if self.high_watermark >= leader.start => Ok(self.high_watermark),
            Role::Leader(_) => Err(OffsetError::NotAvailable),
            Role::Follower { .. } | Role::Idle => Err(OffsetError::NotLeader),
        }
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
        assert!(self.epochs.iter().all(|(_, begins)| begins <= end), "an epoch begins behind the end");
        let ascends =
            |((a, from), (b, to)): ((LeaderEpoch, Offset), (LeaderEpoch, Offset))| a < b && from < to;
        assert!(self.epochs.iter().zip(self.epochs.iter().skip(1)).all(ascends), "epochs ascend");
        if let Role::Leader(leader) = &self.role {
            self.assert_leader_invariants(leader);
        }
    }
}

#[cfg(test)]
mod tests;
