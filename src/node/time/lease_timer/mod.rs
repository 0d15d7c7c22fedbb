//! Expires sessions and fires the state machine's timers in an idle cluster.
//!
//! Sessions are leases (see [`crate::session`]) that expire when an entry with a later time is applied. An idle cluster
//! has no such entry, so the leader appends one when the next session is due to expire. It does the same at the
//! [deadline](crate::StateMachine::next_deadline) of the state machine, whose timers fire only when a *timer entry* is applied.
//!
//! A timer can run for longer than its period, and must not starve commands. So only one timer entry, or one [burst] of them, is
//! unapplied at a time. Timers wait behind the commands that the [throttle](crate::node::requests::throttle) held when they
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
use crate::base::features::{TIME_ANNOUNCEMENTS, TIMERS};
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
/// Interval at which the leader logs the time while a deadline is pending. A crash of all nodes loses at most this much of it.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// Schedules the entries that this leader appends to expire sessions and to fire timers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct LeaseTimer {
    /// Index that must be applied before the next entry is appended, because the entries up to it may move the deadlines. A
    /// leader never truncates its log, so it reaches this index.
    awaited_index: LogIndex,
    /// Earliest time of the next entry.
    next_append_at: Instant,
    /// Time since which a due timer waits for the throttle to admit its entry. `None` if no timer waits.
    due_since: Option<Instant>,
    /// The last burst of timer entries in this term. `None` once all timers that were due at its timestamp have fired.
    burst: Option<Burst>,
    /// Whether the state machine may have queries that use the time. The key-value store has none.
    may_query_time: bool,
    /// Whether followers need an entry to know the time.
    must_announce_time: bool,
}

/// Returns when the next timer of the state machine is due, if the cluster's feature level allows timers.
fn timer_deadline(cx: &Context) -> Option<ClusterTime> {
    if cx.metadata().feature_level() >= TIMERS { cx.state_machine_deadline } else { None }
}

/// Returns when the leader has to log the time again, or `None` if no session, timer or join token depends on it.
fn next_checkpoint_time(cx: &Context) -> Option<ClusterTime> {
    let cluster_state = &cx.cluster_state;
    let has_session = cluster_state.next_session_expiry().is_some();
    let has_deadline = has_session || timer_deadline(cx).is_some() || has_valid_join_token(cx);
    has_deadline.then(|| cluster_state.time().after(CHECKPOINT_INTERVAL))
}

fn has_valid_join_token(cx: &Context) -> bool {
    // Tokens measure cluster time as the duration since bootstrap, which `elapsed` returns.
    let applied_time = cx.cluster_state.time().elapsed();
    cx.cluster_state.enrollment().valid_token_expiries(applied_time).next().is_some()
}

fn is_timer_due(cx: &Context) -> bool {
    timer_deadline(cx).is_some_and(|due_time| due_time <= cx.cluster_time())
}

impl LeaseTimer {
    pub(in crate::node) fn new(rules: &Rules) -> LeaseTimer {
        let is_key_value_store = rules.name() == Some(KeyValue::NAME);
        LeaseTimer { may_query_time: !is_key_value_store, ..LeaseTimer::default() }
    }

    /// Makes a leader append the time soon, because a follower's estimate of it may be off after a restart or an election.
    pub(in crate::node) fn announce_time_soon(&mut self, cx: &Context) {
        self.must_announce_time = cx.is_leader() && self.may_queries_depend_on_time(cx);
    }

    /// Returns whether queries, which followers also serve, may depend on the cluster time.
    fn may_queries_depend_on_time(&self, cx: &Context) -> bool {
        self.may_query_time && cx.metadata().feature_level() >= TIME_ANNOUNCEMENTS
    }

    /// Returns whether the time entries that this leader has appended are on its disk. It is `true` on other nodes.
    pub(in crate::node) fn is_cluster_time_durable(&self, cx: &Context) -> bool {
        !cx.is_leader() || cx.indexes().is_none_or(|indexes| indexes.persisted >= self.awaited_index)
    }

    /// Returns the number of unapplied timer entries that may still fire a timer.
    pub(in crate::node) fn unapplied_timer_entry_count(&self, cx: &Context) -> u32 {
        self.burst.map_or(0, |burst| burst.unapplied_count(cx))
    }

    /// Appends a burst of timer entries, if a timer is due and the throttle admits it.
    pub(in crate::node) fn fire_due_timers(&mut self, cx: &mut Context, throttle: &Throttle) {
        // The next burst grows only if the last one was too short to fire all due timers. So forget a burst that was long
        // enough at once, before a later command sets a deadline in the past and makes it look too short.
        if let Some(burst) = self.burst
            && timer_deadline(cx).is_none_or(|next_deadline| next_deadline > burst.time)
        {
            self.burst = None;
        }
        if let Some(burst) = &mut self.burst {
            burst.start_timing_once_committed(cx);
        }
        let Some(due_since) = self.due_since else { return };
        if !throttle.may_fire_timer(cx, due_since) {
            return;
        }
        self.due_since = None;
        if is_timer_due(cx) {
            let burst = Burst::plan(self.burst, cx, throttle, due_since);
            // To seal an entry is to encode it with a timestamp.
            let timer_entry = ControlEntry::Timer.encode_at(burst.time);
            let is_appended = self.append_copies(cx, timer_entry, burst.entry_count);
            self.burst = is_appended.then_some(burst);
        }
    }

    /// Appends one entry that has only the cluster time.
    fn append_time(&mut self, cx: &mut Context) {
        let time_entry = seal_time(cx.cluster_time());
        let count = 1;
        self.append_copies(cx, time_entry, count);
    }

    /// Appends `count` copies of an encoded entry. Returns `false` if Raft has dropped them.
    fn append_copies(&mut self, cx: &mut Context, entry: Bytes, count: u32) -> bool {
        let previous_last_index = cx.last_index();
        let raft = cx.raft.as_mut().expect("only a leader appends");
        raft.append_internal_entries(cx.now, entry, to_usize(count));
        // Raft drops the entry while too much is uncommitted.
        let is_appended = cx.last_index() > previous_last_index;
        self.awaited_index = cx.last_index();
        if is_appended {
            self.next_append_at = cx.now + CLUSTER_TIME_RESOLUTION;
            self.must_announce_time = false;
        } else {
            self.next_append_at = cx.now + cx.election_timeout_max();
        }
        is_appended
    }
}

impl Part for LeaseTimer {
    /// Returns the time at which the leader has to append an entry.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let leadership_start = cx.leadership_start?;
        if cx.applied < self.awaited_index {
            return None;
        }
        // A timer that already waits for the throttle needs no wakeup.
        let timer_due_time = if self.due_since.is_none() { timer_deadline(cx) } else { None };
        // The start of the leadership is in the past, so an announcement is due at once.
        let announcement_time = self.must_announce_time.then_some(leadership_start.cluster_time);
        let session_expiry_time = cx.cluster_state.next_session_expiry();
        let pending_times =
            [session_expiry_time, timer_due_time, next_checkpoint_time(cx), announcement_time];
        let earliest_time = pending_times.into_iter().flatten().min()?;
        // Cluster time has advanced with the local clock since this leadership began.
        let time_into_leadership =
            earliest_time.elapsed().saturating_sub(leadership_start.cluster_time.elapsed());
        let due_at = leadership_start.at + time_into_leadership;
        Some(self.next_append_at.max(due_at))
    }

    /// A new leader first applies the entries of its predecessors.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        self.awaited_index = cx.last_index();
        self.due_since = None;
        self.burst = None;
        self.announce_time_soon(cx);
    }

    /// Logs the time before a leader shuts down, if anything depends on it.
    fn handle_leave(&mut self, cx: &mut Context) {
        if cx.is_leader() && (self.may_queries_depend_on_time(cx) || next_checkpoint_time(cx).is_some()) {
            self.append_time(cx);
        }
    }

    /// Marks a due timer as waiting for the throttle. For any other deadline, appends an entry with the time.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let is_due = self.deadline(cx).is_some_and(|due_at| due_at <= cx.now);
        if !is_due {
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
