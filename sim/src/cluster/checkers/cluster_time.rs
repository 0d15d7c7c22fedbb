//! (Ours) Cluster time never gains on real time, and loses only the time without a leader.
//!
//! *Cluster time* is the clock that leaders write into log entries. *Real time* is the simulator's clock. A lease counts from the
//! cluster time of the entry that grants it. If cluster time then advances faster than real time, a session can expire while its
//! client still relies on it. This checker detects that when an entry is committed, whether or not a session expires.
//!
//! Cluster time must not be too slow, either. While a deadline is pending, not even a restart of all nodes may lose more than
//! a few seconds.

use core::time::Duration;

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::node::{self, Event, Output};
use rivven_cluster::raft::{Body, Content, Message, Position, Role};
use rivven_cluster::session::{LEASES, time_in};
use rivven_cluster::sorted_map::SortedMap;

use super::leases::opened_session_lifetime;
use super::{Rule, Verdict, violated};

/// Tolerance for the rounding of cluster time.
const ROUNDING_TOLERANCE: Duration = Duration::from_millis(10);

/// If heartbeats are at most this far apart, no follower suspects its leader, whatever its election timeout is.
const HARMLESS_HEARTBEAT_GAP: Duration = Duration::from_millis(90);

/// Lifetime of a session that outlasts every run.
pub const LONG_SESSION_LIFETIME: Duration = Duration::from_secs(3000);
/// How much of a leader's idle time the cluster time may lose while a deadline is pending: five seconds, plus a margin for the
/// time in which a leader has no quorum.
const LOST_TIME_MAX: Duration = Duration::from_secs(7);
/// Longest time between two steps of a leader that is not paused.
const STEP_GAP_MAX: Duration = Duration::from_millis(200);

/// A committed entry that has a cluster time.
#[derive(Clone, Copy, Default)]
struct TimedEntry {
    index: LogIndex,
    cluster_time: Duration,
}

/// An entry that a follower has written.
#[derive(Clone, Copy)]
struct WrittenEntry {
    index: LogIndex,
    /// Real time of the write.
    written_at: Duration,
}

/// A period of real time in which a leader has run, and its log has stayed at `last_index`.
#[derive(Clone, Copy, Default)]
struct LeaderIdlePeriod {
    term: Term,
    last_index: LogIndex,
    since: Duration,
    until: Duration,
}

impl LeaderIdlePeriod {
    fn duration(self) -> Duration {
        self.until - self.since
    }
}

/// A period of real time in which a follower has had a leader, but no new entry.
#[derive(Clone, Copy, Default)]
struct FollowerIdlePeriod {
    /// The follower's last entry, whose write begins the period. `None` if it has no cluster time, or if later entries have
    /// arrived.
    last_entry: Option<WrittenEntry>,
    /// Arrival of the heartbeat that the follower has not answered yet.
    unanswered_heartbeat_at: Option<Duration>,
    /// Arrival of the last heartbeat that the follower has answered.
    last_answered_heartbeat_at: Duration,
    /// End of the period: the arrival of the last heartbeat whose successor came before the follower could time out.
    until: Duration,
    /// Index of the follower's last snapshot.
    snapshot_index: LogIndex,
}

/// The time for which a new leader was an idle follower after the entry at `after_index`. It must add this to the cluster time.
struct OwedTime {
    after_index: LogIndex,
    duration: Duration,
}

/// How far the cluster time of an entry is behind real time.
#[derive(Clone, Copy)]
struct EntryLag {
    index: LogIndex,
    /// Real time at which the entry was appended.
    appended_at: Duration,
    lag: Duration,
}

/// Compares the cluster time of the committed entries with the real time at which their leaders appended them.
#[derive(Default)]
pub struct ClusterTime {
    /// Half of the shortest election timeout. If heartbeats are at most this far apart, no follower suspects its leader.
    half_election_timeout: Duration,
    /// Real time at which the log of the leader of a term first reached an index.
    append_times: SortedMap<(Term, LogIndex), Duration>,
    /// Highest cluster time of any committed entry.
    highest_cluster_time: Duration,
    /// The entry whose cluster time is furthest behind real time.
    most_lagging_entry: Option<EntryLag>,
    /// The current idle period of each node.
    follower_idle_periods: SortedMap<u64, FollowerIdlePeriod>,
    /// Time that the leader of each term must add to the cluster time of its last entry before the election.
    owed_time_by_term: SortedMap<Term, OwedTime>,
    /// The last committed entry that has a cluster time.
    last_timed_entry: TimedEntry,
    /// Real time at which `last_timed_entry` was appended. If that append was not observed, the previous value stays.
    last_timed_entry_appended_at: Duration,
    /// Start of the period of real time that the last verdict covers. A clock fault in that period excuses a violation.
    pub(super) checked_period_start: Duration,
    /// Whether a session that outlasts the run is open, so that a deadline is always pending.
    has_long_session: bool,
    /// The leader's current idle period.
    leader_idle_period: LeaderIdlePeriod,
    /// The longest idle period of a leader since `last_timed_entry` was committed.
    longest_leader_idle_period: LeaderIdlePeriod,
}

impl ClusterTime {
    /// Creates the checker for nodes with this shortest election timeout.
    pub fn new(election_timeout_min: Duration) -> ClusterTime {
        ClusterTime { half_election_timeout: election_timeout_min / 2, ..ClusterTime::default() }
    }

    /// Returns a checker for the same nodes that has seen nothing.
    pub fn without_history(&self) -> ClusterTime {
        ClusterTime { half_election_timeout: self.half_election_timeout, ..ClusterTime::default() }
    }

    /// Records the last index of a leader after a step.
    pub fn on_leader_step(&mut self, term: Term, last_index: LogIndex, now: Duration) {
        self.append_times.entry((term, last_index)).or_insert(now);
        let previous = self.leader_idle_period;
        let is_still_idle = previous.term == term
            && previous.last_index == last_index
            && now <= previous.until + STEP_GAP_MAX;
        let since = if is_still_idle { previous.since } else { now };
        self.leader_idle_period = LeaderIdlePeriod { term, last_index, since, until: now };
        if self.leader_idle_period.duration() > self.longest_leader_idle_period.duration() {
            self.longest_leader_idle_period = self.leader_idle_period;
        }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.follower_idle_periods.remove(&node);
    }

    /// Records a message that `node` receives.
    pub fn on_receive(&mut self, node: u64, message: &Message, now: Duration) {
        let idle_period = self.follower_idle_periods.entry(node).or_default();
        if let Body::Heartbeat { .. } = message.body {
            idle_period.unanswered_heartbeat_at.get_or_insert(now);
        } else if matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty()) {
            idle_period.last_entry = None;
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others do not concern the time")]
    pub fn on_output(&mut self, node: u64, output: &Output, now: Duration) {
        let idle_period = self.follower_idle_periods.entry(node).or_default();
        match output {
            Output::Write(batch) if !batch.entries.is_empty() => {
                idle_period.last_entry = None;
                if let Some(last_entry) = batch.entries.last()
                    && let Some(command) = last_entry.command()
                    && time_in(command).is_some()
                {
                    idle_period.last_entry =
                        Some(WrittenEntry { index: last_entry.at.index, written_at: now });
                }
            }
            Output::SaveSnapshot(snapshot) => idle_period.snapshot_index = snapshot.at.index,
            Output::Send {
                message: node::Message::Raft(Message { body: Body::HeartbeatResponse { .. }, .. }),
                ..
            } => {
                let Some(heartbeat_at) = idle_period.unanswered_heartbeat_at.take() else { return };
                let previous_heartbeat_at =
                    core::mem::replace(&mut idle_period.last_answered_heartbeat_at, heartbeat_at);
                let gap_max = self.half_election_timeout.max(HARMLESS_HEARTBEAT_GAP);
                let has_kept_leader = heartbeat_at <= previous_heartbeat_at + gap_max;
                if has_kept_leader {
                    idle_period.until = previous_heartbeat_at;
                }
            }
            // The node's Raft soft state shows that it has won an election.
            Output::Event(Event::Standing(soft_state)) if soft_state.role == Role::Leader => {
                // It owes time only if its last entry is still in its log, and not only in a snapshot.
                if let Some(last_entry) = idle_period.last_entry.take()
                    && last_entry.index > idle_period.snapshot_index
                {
                    let duration = idle_period.until.saturating_sub(last_entry.written_at);
                    self.owed_time_by_term
                        .insert(soft_state.term, OwedTime { after_index: last_entry.index, duration });
                } else {
                    self.owed_time_by_term.remove(&soft_state.term);
                }
            }
            _ => {}
        }
    }

    /// Forgets the terms after `term`. A sole voter leads before its vote is durable, so it may use those terms again.
    pub fn forget_terms_after(&mut self, term: Term) {
        self.append_times.retain(|(entry_term, _), _| *entry_term <= term);
    }

    /// Checks the next committed entry. `feature_level` is that of the cluster before the entry is applied.
    pub fn on_commit(&mut self, at: Position, content: Option<&Content>, feature_level: u16) -> Verdict {
        let Some(Content::Command(command)) = content else { return Ok(()) };
        let Some(entry_time) = time_in(command).map(|time| time.elapsed()) else { return Ok(()) };
        self.highest_cluster_time = self.highest_cluster_time.max(entry_time);
        let previous_entry = self.last_timed_entry;
        self.last_timed_entry = TimedEntry { index: at.index, cluster_time: entry_time };
        let appended_at = self.append_time(at);
        self.checked_period_start = self.last_timed_entry_appended_at;
        if let Some(appended_at) = appended_at {
            self.last_timed_entry_appended_at = appended_at;
        }

        // While a deadline is pending, cluster time advances by about the time in which the leader was idle.
        let leader_idle = core::mem::take(&mut self.longest_leader_idle_period);
        let was_idle_since_previous_entry =
            (previous_entry.index..at.index).contains(&leader_idle.last_index);
        let has_lost_idle_time =
            entry_time + LOST_TIME_MAX < previous_entry.cluster_time + leader_idle.duration();
        if self.has_long_session && was_idle_since_previous_entry && has_lost_idle_time {
            let description = format!(
                "cluster time has lost the {:?} in which a leader was idle at index {}",
                leader_idle.duration(),
                leader_idle.last_index
            );
            return violated(Rule::Leases, description);
        }
        let do_sessions_expire = feature_level >= LEASES;
        let opens_long_session =
            do_sessions_expire && opened_session_lifetime(command) == Some(LONG_SESSION_LIFETIME);
        if opens_long_session {
            self.has_long_session = true;
        }

        // The first entry with a cluster time in a term includes the time that its leader owes.
        if let Some(owed) = self.owed_time_by_term.remove(&at.term)
            && owed.after_index == previous_entry.index
            && entry_time + ROUNDING_TOLERANCE < previous_entry.cluster_time + owed.duration
        {
            let description = format!(
                "the leader of term {} drops {:?} of cluster time in which there was a leader",
                at.term, owed.duration
            );
            return violated(Rule::Leases, description);
        }

        let Some(appended_at) = appended_at else { return Ok(()) };
        let lag = appended_at.saturating_sub(self.highest_cluster_time);
        self.check_no_gain(EntryLag { index: at.index, appended_at, lag })
    }

    /// Returns the real time at which the leader appended an entry, if that was observed.
    fn append_time(&self, at: Position) -> Option<Duration> {
        // One step can append several entries, and only its last index is recorded.
        let ((term, _), appended_at) = self.append_times.range((at.term, at.index)..).next()?;
        (*term == at.term).then_some(*appended_at)
    }

    /// Checks that the entry that was just committed lags behind real time at least as much as any earlier entry.
    fn check_no_gain(&mut self, entry: EntryLag) -> Verdict {
        let Some(earlier) = self.most_lagging_entry else {
            self.most_lagging_entry = Some(entry);
            return Ok(());
        };
        if entry.lag + ROUNDING_TOLERANCE < earlier.lag {
            let description = format!(
                "from index {} to {}, cluster time has gained {:?} on real time",
                earlier.index,
                entry.index,
                earlier.lag - entry.lag
            );
            self.checked_period_start = earlier.appended_at;
            // A clock fault may excuse this gain. Later entries are then compared with this one.
            self.most_lagging_entry = Some(entry);
            return violated(Rule::Leases, description);
        }
        if entry.lag > earlier.lag {
            self.most_lagging_entry = Some(entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::session::Proposal;

    use super::*;

    #[test]
    fn cluster_time_may_lose_on_real_time_but_not_gain() {
        let mut checker = ClusterTime::default();
        let mut passes = |index, real, logged| {
            let at = Position { index: LogIndex::new(index), term: Term::new(2) };
            let time = rivven_cluster::session::ClusterTime::default().after(Duration::from_secs(logged));
            checker.on_leader_step(at.term, at.index, Duration::from_secs(real));
            checker
                .on_commit(at, Some(&Content::Command(Proposal::Command("x".into()).seal(time))), LEASES)
                .is_ok()
        };
        assert_eq!(
            [passes(2, 3, 1), passes(3, 5, 3), passes(4, 9, 4), passes(5, 10, 6)],
            [true, true, true, false]
        );
    }
}
