//! Expires sessions and fires the state machine's timers in an idle cluster.
//!
//! Sessions are leases (see [`crate::session`]) that expire when an entry with a later time is applied. An idle cluster
//! has no such entry, so the leader appends one when the next session is due to expire. It does the same at the
//! [deadline](crate::StateMachine::next_deadline) of the state machine, which is called only at such an entry.
//!
//! A timer can run for longer than its period, and must not keep commands out. So one such entry, or one [burst] of them, is in
//! the log at a time. Timers wait behind the commands that the [throttle](crate::node::requests::throttle) held when they
//! became due.
//!
//! The time since the last entry exists only in memory, so a restart of all nodes loses it. The leader therefore also appends the
//! time before it shuts down, and every [`CHECKPOINT_INTERVAL`] while a session, a timer or a join token depends on it.

mod burst;

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::burst::Burst;
use crate::application::kv::KeyValue;
use crate::application::rules::Rules;
use crate::base::features::{SHARED_TIME, TIMERS};
use crate::base::id::LogIndex;
use crate::base::primitives::to_usize;
use crate::base::time::Instant;
use crate::cluster_state::session::{ClusterTime, ControlEntry, seal_time};
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::requests::throttle::Throttle;
use crate::raft::SoftState;

/// Resolution of cluster time. Two entries of the same time end the same sessions.
const CLUSTER_TIME_RESOLUTION: Duration = Duration::from_millis(1);
/// Most cluster time that a crash of all nodes loses while a deadline is pending.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The entries that this leader appends to end sessions and to fire timers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct LeaseTimer {
    /// Index that must be applied before the next entry, because it may move the deadlines. A leader loses no entry in its term.
    awaited_index: LogIndex,
    /// Earliest time of the next entry.
    next_append_at: Instant,
    /// Time since which a timer that is due waits for its turn.
    due_since: Option<Instant>,
    /// The last burst of timer entries in this term. `None` once no timer is left that was due at the time of that burst.
    burst: Option<Burst>,
    /// Whether the state machine may have queries that use the time. The key-value store has none.
    may_query_time: bool,
    /// Whether followers need an entry to know the time.
    must_announce_time: bool,
}

/// Returns the deadline of the state machine, if the cluster has timers.
fn timer_deadline(cx: &Context) -> Option<ClusterTime> {
    if cx.metadata().feature_level() >= TIMERS { cx.state_machine_deadline } else { None }
}

/// Returns the time at which the log is to record the time again, if a deadline is pending.
fn next_checkpoint_time(cx: &Context) -> Option<ClusterTime> {
    let cluster_state = &cx.cluster_state;
    let has_token =
        || cluster_state.enrollment().valid_token_expiries(cluster_state.time().elapsed()).next().is_some();
    let has_deadline = cluster_state.next_expiry().is_some() || timer_deadline(cx).is_some() || has_token();
    has_deadline.then(|| cluster_state.time().after(CHECKPOINT_INTERVAL))
}

fn is_timer_due(cx: &Context) -> bool {
    timer_deadline(cx).is_some_and(|timer_deadline| timer_deadline <= cx.cluster_time())
}

impl LeaseTimer {
    pub(in crate::node) fn start(rules: &Rules) -> LeaseTimer {
        LeaseTimer { may_query_time: rules.name() != Some(KeyValue::NAME), ..LeaseTimer::default() }
    }

    /// Appends the time soon, because a follower may have restarted, or may count the time without a leader.
    pub(in crate::node) fn announce_time_soon(&mut self, cx: &Context) {
        self.must_announce_time =
            self.may_query_time && cx.is_leader() && cx.metadata().feature_level() >= SHARED_TIME;
    }

    /// Returns whether the entries that this leader has appended for the time are on its disk.
    pub(in crate::node) fn is_cluster_time_durable(&self, cx: &Context) -> bool {
        !cx.is_leader() || cx.indexes().is_none_or(|indexes| indexes.persisted >= self.awaited_index)
    }

    /// Returns the number of timer entries that this leader has appended, and that may still make a call.
    pub(in crate::node) fn timers_in_flight(&self, cx: &Context) -> u32 {
        self.burst.map_or(0, |burst| burst.unapplied_count(cx))
    }

    /// Appends the entries of the timers that are due, when it is their turn.
    pub(in crate::node) fn fire_due_timers(&mut self, cx: &mut Context, throttle: &Throttle) {
        // A later command may set a deadline in the past, which does not mean that the burst was too short.
        let is_finished =
            |burst: Burst| timer_deadline(cx).is_none_or(|next_deadline| next_deadline > burst.time);
        if self.burst.is_some_and(is_finished) {
            self.burst = None;
        }
        if let Some(burst) = &mut self.burst {
            burst.start_timing_if_applicable(cx);
        }
        let Some(due_since) = self.due_since else { return };
        if !throttle.may_fire_timer(cx, due_since) {
            return;
        }
        self.due_since = None;
        if is_timer_due(cx) {
            let burst = Burst::plan(self.burst, cx, throttle, due_since);
            let previous_last_index = cx.last_index();
            self.append(cx, ControlEntry::Timer.seal(burst.time), burst.entry_count);
            let is_appended = cx.last_index() > previous_last_index;
            self.burst = is_appended.then_some(burst);
        }
    }

    /// Appends one entry that has only the cluster time.
    fn append_time(&mut self, cx: &mut Context) {
        self.append(cx, seal_time(cx.cluster_time()), 1);
    }

    /// Appends `count` copies of an entry.
    fn append(&mut self, cx: &mut Context, entry: Bytes, count: u32) {
        let previous_last_index = cx.last_index();
        let raft = cx.raft.as_mut().expect("only a leader appends");
        raft.append_internal_entries(cx.now, entry, to_usize(count));
        // Raft drops the entry while too much is uncommitted.
        let is_appended = cx.last_index() > previous_last_index;
        self.awaited_index = cx.last_index();
        self.next_append_at =
            cx.now + if is_appended { CLUSTER_TIME_RESOLUTION } else { cx.election_timeout_max() };
        if is_appended {
            self.must_announce_time = false;
        }
    }
}

impl Part for LeaseTimer {
    /// Returns the time at which the leader has to append an entry.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let leadership_start = cx.leadership_start?;
        if cx.applied < self.awaited_index {
            return None;
        }
        let timer_deadline = if self.due_since.is_none() { timer_deadline(cx) } else { None };
        let announcement_time = self.must_announce_time.then_some(leadership_start.cluster_time);
        let pending_times =
            [cx.cluster_state.next_expiry(), timer_deadline, next_checkpoint_time(cx), announcement_time];
        let earliest_time = pending_times.into_iter().flatten().min()?;
        // Cluster time has advanced with the local clock since this leadership began.
        let due_at = leadership_start.at
            + earliest_time.elapsed().saturating_sub(leadership_start.cluster_time.elapsed());
        Some(self.next_append_at.max(due_at))
    }

    /// A new leader first applies the entries of its predecessors.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        self.awaited_index = cx.last_index();
        self.due_since = None;
        self.burst = None;
        self.announce_time_soon(cx);
    }

    fn handle_leave(&mut self, cx: &mut Context) {
        let is_time_observed = self.may_query_time && cx.metadata().feature_level() >= SHARED_TIME;
        if cx.is_leader() && (is_time_observed || next_checkpoint_time(cx).is_some()) {
            self.append_time(cx);
        }
    }

    /// Appends an entry with the time if a session ends now, or lets a timer that is due wait for its turn.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.deadline(cx).is_none_or(|due_at| due_at > cx.now) {
            return;
        }
        if self.due_since.is_none() && is_timer_due(cx) {
            self.due_since = Some(cx.now);
        } else {
            self.append_time(cx);
        }
    }
}

#[cfg(test)]
mod tests;
