//! The state that a partition leader keeps for its followers and pending writes.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::io::Fetch;
use crate::base::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, RequestId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::Alteration;

/// State that only a leader has.
#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
pub(super) struct Leader {
    pub(super) epoch: LeaderEpoch,
    /// Offset at which the leader's epoch begins in the log.
    pub(super) epoch_start: Offset,
    /// Start of the log when the epoch began.
    inherited_log_start: Offset,
    /// Log start offset that is durable on all in-sync replicas. `None` until all of them have reported theirs in this epoch.
    pub(super) committed_start: Option<Offset>,
    /// Time at which this replica began to lead in this epoch.
    pub(super) leading_since: Instant,
    /// Followers that have fetched in this epoch.
    pub(super) followers: SortedMap<NodeId, Progress>,
    /// Followers outside the ISR that are catching up.
    #[serde(default)]
    pub(super) joiners: SortedMap<NodeId, Joiner>,
    /// All replicas proposed as in sync since the partition epoch last changed. Any of those proposals may still be
    /// accepted.
    pub(super) proposed_replicas: BTreeSet<NodeId>,
    /// The latest ISR change that was proposed to the controller, while its outcome is unknown.
    pub(super) proposal: Option<PendingProposal>,
    /// Writes that wait for their acknowledgment, in the order of their records.
    pub(super) pending_writes: VecDeque<PendingWrite>,
}

/// A proposed ISR change, and the time at which it is sent again.
#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
pub(super) struct PendingProposal {
    pub(super) alteration: Alteration,
    pub(super) retry_at: Instant,
}

/// Progress of a follower.
#[derive(Clone, Copy, Debug, Deserialize, Hash, Serialize)]
pub(super) struct Progress {
    /// Node epoch of the follower's process.
    pub(super) session: NodeEpoch,
    /// Offset before which the follower has durably deleted everything.
    pub(super) start: ReportedOffset,
    /// Offset before which the follower has everything on its disk.
    pub(super) end: ReportedOffset,
}

/// The start or the end of a follower's log, as it has last reported it.
///
/// Lag is measured in *rounds*. A round ends when the follower reaches the offset that the leader had when the round began.
#[derive(Clone, Copy, Debug, Deserialize, Hash, Serialize)]
pub(super) struct ReportedOffset {
    pub(super) offset: Offset,
    /// Time at which the current round began.
    round_started_at: Instant,
    /// The leader's log start or end when the current round began. The round ends when `offset` reaches it.
    leader_offset: Offset,
    /// Time at which the follower was last caught up with the leader. `None` if it never was in this epoch.
    pub(super) caught_up_at: Option<Instant>,
}

impl ReportedOffset {
    /// Returns the state after the follower has reported `offset`, while the leader is at `leader_offset`.
    ///
    /// `previous` is `None` for the first report.
    pub(super) fn after_report(
        previous: Option<ReportedOffset>,
        now: Instant,
        offset: Offset,
        leader_offset: Offset,
    ) -> ReportedOffset {
        let caught_up_at = if offset >= leader_offset {
            Some(now)
        } else if let Some(previous) = previous {
            if offset < previous.leader_offset {
                // The round continues. Responses are pipelined, so it can take many reports.
                return ReportedOffset { offset, ..previous };
            }
            // The follower has everything that the leader had when the round began, so it counts as caught up at that time.
            Some(previous.round_started_at)
        } else {
            None
        };
        ReportedOffset { offset, round_started_at: now, leader_offset, caught_up_at }
    }
}

/// A follower that catches up in order to enter the ISR.
///
/// To enter, it needs all committed records, but under steady writes the high watermark advances while each fetch is in flight.
/// So the leader delays commits until the joiner has the records (KAFKA-4485). The leader does so only once the joiner's rounds
/// have stopped getting shorter, because until then it is still copying a backlog.
#[derive(Clone, Copy, Debug, Deserialize, Hash, Serialize)]
pub(super) struct Joiner {
    /// Node epoch of the follower's process.
    pub(super) session: NodeEpoch,
    /// Offset of its last fetch.
    fetch_offset: Offset,
    /// Offset of the first record that it still has to copy: its fetch offset, or the leader's log start if that is higher.
    next_needed: ReportedOffset,
    /// Duration of its last complete round. See [`ReportedOffset`].
    last_round_duration: Option<Duration>,
    /// Time until which commits wait for it, which is when an ISR member with the same lag would be removed. `None` while
    /// commits do not wait for it.
    pub(super) awaited_until: Option<Instant>,
}

impl Joiner {
    pub(super) fn new(now: Instant, fetch: &Fetch, leader_log_end: Offset) -> Joiner {
        let fetch_offset = fetch.at;
        let next_needed = ReportedOffset::after_report(None, now, fetch_offset, leader_log_end);
        Joiner {
            session: fetch.session,
            fetch_offset,
            next_needed,
            last_round_duration: None,
            awaited_until: None,
        }
    }

    /// Records a fetch, and decides at the end of each round whether commits wait for this follower.
    ///
    /// `lag_max` is the time for which a follower may lag before it is removed from the ISR.
    pub(super) fn on_fetch(
        &mut self,
        now: Instant,
        fetch_offset: Offset,
        leader_log: Range<Offset>,
        lag_max: Duration,
    ) {
        // A repeated fetch is no progress: the responses may not be reaching the follower.
        if fetch_offset <= self.fetch_offset {
            return;
        }
        self.fetch_offset = fetch_offset;
        let previous = self.next_needed;
        let needed_offset = fetch_offset.max(leader_log.start);
        self.next_needed = ReportedOffset::after_report(Some(previous), now, needed_offset, leader_log.end);
        let is_round_complete = needed_offset >= previous.leader_offset;
        if !is_round_complete {
            return;
        }
        let round_duration = now.saturating_since(previous.round_started_at);
        let have_rounds_stopped_shrinking =
            self.last_round_duration.is_some_and(|last_duration| last_duration <= round_duration);
        self.last_round_duration = Some(round_duration);
        // The deadline is `lag_max` after the start of the round that has just ended, so that round and the next must fit in it.
        let is_fast_enough = round_duration < lag_max / 2;
        let is_awaited = self.awaited_until.is_some();
        if is_fast_enough && (have_rounds_stopped_shrinking || is_awaited) {
            self.awaited_until = Some(previous.round_started_at + lag_max);
        }
    }
}

/// A produce request that waits for its acknowledgment.
#[derive(Clone, Debug, Deserialize, Hash, Serialize)]
pub(super) struct PendingWrite {
    pub(super) request_id: RequestId,
    /// Offset of its first record.
    pub(super) first: Offset,
    /// Offset after its last record.
    pub(super) end: Offset,
    /// Whether it is acknowledged once it is durable on the leader (`acks=1`), instead of when it is committed.
    pub(super) needs_only_leader: bool,
    /// Time at which the request times out.
    pub(super) deadline: Instant,
}

impl Leader {
    pub(super) fn new(
        epoch: LeaderEpoch,
        leader_log: Range<Offset>,
        leading_since: Instant,
        pending_writes: VecDeque<PendingWrite>,
    ) -> Leader {
        Leader {
            epoch,
            epoch_start: leader_log.end,
            inherited_log_start: leader_log.start,
            committed_start: None,
            leading_since,
            followers: SortedMap::new(),
            joiners: SortedMap::new(),
            proposed_replicas: BTreeSet::new(),
            proposal: None,
            pending_writes,
        }
    }

    pub(super) fn into_pending_request_ids(self) -> impl Iterator<Item = RequestId> {
        self.pending_writes.into_iter().map(|write| write.request_id)
    }

    /// Returns the time since which a follower lacks a record or a deletion of the leader's log, or `None` if it is caught up.
    ///
    /// The time is never before `leading_since`, because a new leader does not know what a follower had earlier.
    pub(super) fn lags_since(&self, node: NodeId, leader_log: Range<Offset>) -> Option<Instant> {
        let Some(progress) = self.followers.get(&node) else { return Some(self.leading_since) };
        let behind_since = |reported: ReportedOffset, leader_offset: Offset| {
            if reported.offset >= leader_offset {
                return None;
            }
            let caught_up_at = reported.caught_up_at.unwrap_or(self.leading_since);
            Some(caught_up_at.max(self.leading_since))
        };
        let lacks_deletion_since = behind_since(progress.start, leader_log.start);
        let lacks_record_since = behind_since(progress.end, leader_log.end);
        [lacks_deletion_since, lacks_record_since].into_iter().flatten().min()
    }

    /// Returns the followers outside the ISR for which commits wait.
    pub(super) fn awaited_joiners(&self) -> impl Iterator<Item = NodeId> {
        self.joiners.iter().filter(|(_, joiner)| joiner.awaited_until.is_some()).map(|(node, _)| *node)
    }

    /// Returns the log start offset that a follower needs in order to join the ISR. It covers all committed deletions.
    pub(super) fn required_log_start(&self) -> Offset {
        match self.committed_start {
            Some(committed_start) => committed_start.max(self.inherited_log_start),
            None => self.inherited_log_start,
        }
    }
}
