//! (Ours, session) Cluster time never gains on real time, and loses only the time without a leader.
//!
//! A lease counts from the cluster time of the entry that grants it. If a later entry is further ahead of that one than real
//! time is, a session can expire while its client still relies on it. This checker finds such an entry when it is committed,
//! whether or not a session expires.
//!
//! A deadline must also be punctual. While one is pending, not even a restart of all nodes may lose more than some seconds.

use core::time::Duration;

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::node::{self, Event, Output};
use rivven_cluster::raft::{Body, Content, Message, Position, Role};
use rivven_cluster::session::{LEASES, time_in};
use rivven_cluster::sorted_map::SortedMap;

use super::leases::lifetime_in;
use super::{Rule, Verdict, broken};

/// Tolerance for the rounding of cluster time.
const ROUNDING_TOLERANCE: Duration = Duration::from_millis(10);

/// If heartbeats are at most this far apart, no follower suspects its leader, whatever its election timeout is.
const HARMLESS_HEARTBEAT_GAP: Duration = Duration::from_millis(90);

/// Lifetime of a session that outlasts every run.
pub const LONG_SESSION_LIFETIME: Duration = Duration::from_secs(3000);
/// Most of a leader's idle time that cluster time may lose while a deadline is pending: five seconds, plus a margin for the time in
/// which a leader has no quorum.
const LOST_TIME_MAX: Duration = Duration::from_secs(7);
/// Longest time between two steps of a leader that is not paused.
const STEP_GAP_MAX: Duration = Duration::from_millis(200);

/// A log index and a time. Each field of this type says whether that is cluster time or simulated time.
#[derive(Clone, Copy, Default)]
struct EntryTime {
    index: LogIndex,
    time: Duration,
}

/// A period of simulated time in which a leader has run, and its log has stayed at `last_index`.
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

/// The time in which a follower has had a leader, but no new entry.
#[derive(Clone, Copy, Default)]
struct FollowerIdlePeriod {
    /// Index of the follower's last entry, and the simulated time at which it wrote that entry. `None` if the entry has no cluster
    /// time, or if later entries have arrived.
    since: Option<EntryTime>,
    /// Arrival of the heartbeat that it has not answered yet.
    unanswered_heartbeat_at: Option<Duration>,
    /// Arrival of the last heartbeat that it has answered.
    last_answered_heartbeat_at: Duration,
    /// Simulated time until which it has certainly had a leader: the arrival of the last heartbeat that the next one has followed
    /// in time.
    until: Duration,
    /// Index of its last snapshot.
    snapshot_index: LogIndex,
}

/// The time that a new leader must add to the cluster time of the entry at `after_index`. For so long after that entry, the node
/// was an idle follower of a live leader.
struct OwedTime {
    after_index: LogIndex,
    duration: Duration,
}

/// How far the cluster time of an entry is behind real time.
#[derive(Clone, Copy)]
struct EntryLag {
    index: LogIndex,
    lag: Duration,
}

/// Remembers when the leaders appended their entries.
#[derive(Default)]
pub struct ClusterTime {
    /// Like [`HARMLESS_HEARTBEAT_GAP`], but for the election timeout of this cluster.
    heartbeat_gap_max: Duration,
    /// Simulated time at which the log of the leader of a term first reached an index.
    appended_at: SortedMap<(Term, LogIndex), Duration>,
    /// Cluster time after the last committed entry.
    time: Duration,
    /// The entry whose cluster time is furthest behind real time.
    most_lagging: Option<EntryLag>,
    follower_idle_periods: SortedMap<u64, FollowerIdlePeriod>,
    /// Time that the leader of each term must add to the cluster time of its last entry before the election.
    owed_time_by_term: SortedMap<Term, OwedTime>,
    /// Index and cluster time of the last committed entry that has a cluster time.
    last_timed_entry: EntryTime,
    /// Simulated time at which `last_timed_entry` was appended.
    last_timed_entry_appended_at: Duration,
    /// Simulated time at which the `most_lagging` entry was appended.
    most_lagging_appended_at: Duration,
    /// Start of the period of simulated time that the last verdict covers. A clock fault in it excuses a violation.
    pub(super) measured_since: Duration,
    /// Whether a session that outlasts the run is open, so that a deadline is always pending.
    has_long_session: bool,
    /// The leader's current idle period.
    leader_idle: LeaderIdlePeriod,
    /// The longest idle period of a leader since `last_timed_entry` was committed.
    longest_leader_idle: LeaderIdlePeriod,
}

impl ClusterTime {
    /// Creates the checker for nodes with this shortest election timeout.
    pub fn new(election_min: Duration) -> ClusterTime {
        ClusterTime { heartbeat_gap_max: election_min / 2, ..ClusterTime::default() }
    }

    /// Returns a checker for the same nodes that has seen nothing.
    pub fn cleared(&self) -> ClusterTime {
        ClusterTime { heartbeat_gap_max: self.heartbeat_gap_max, ..ClusterTime::default() }
    }

    /// Records the last index of a leader after a step.
    pub fn on_leader_step(&mut self, term: Term, last_index: LogIndex, now: Duration) {
        self.appended_at.entry((term, last_index)).or_insert(now);
        let previous = self.leader_idle;
        let is_still_idle = previous.term == term
            && previous.last_index == last_index
            && now <= previous.until + STEP_GAP_MAX;
        let since = if is_still_idle { previous.since } else { now };
        self.leader_idle = LeaderIdlePeriod { term, last_index, since, until: now };
        if self.leader_idle.duration() > self.longest_leader_idle.duration() {
            self.longest_leader_idle = self.leader_idle;
        }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.follower_idle_periods.remove(&node);
    }

    /// Records a message that `node` receives.
    pub fn on_receive(&mut self, node: u64, message: &Message, now: Duration) {
        let idle = self.follower_idle_periods.entry(node).or_default();
        if let Body::Heartbeat { .. } = message.body {
            idle.unanswered_heartbeat_at.get_or_insert(now);
        } else if matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty()) {
            idle.since = None;
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others do not concern the time")]
    pub fn on_output(&mut self, node: u64, output: &Output, now: Duration) {
        let idle = self.follower_idle_periods.entry(node).or_default();
        match output {
            Output::Write(batch) if !batch.entries.is_empty() => {
                idle.since = None;
                if let Some(last_entry) = batch.entries.last()
                    && let Some(command) = last_entry.command()
                    && time_in(command).is_some()
                {
                    idle.since = Some(EntryTime { index: last_entry.at.index, time: now });
                }
            }
            Output::SaveSnapshot(snapshot) => idle.snapshot_index = snapshot.at.index,
            Output::Send {
                message: node::Message::Raft(Message { body: Body::HeartbeatResponse { .. }, .. }),
                ..
            } => {
                let Some(heartbeat_at) = idle.unanswered_heartbeat_at.take() else { return };
                let previous_heartbeat_at =
                    core::mem::replace(&mut idle.last_answered_heartbeat_at, heartbeat_at);
                let gap_max = self.heartbeat_gap_max.max(HARMLESS_HEARTBEAT_GAP);
                let has_kept_leader = heartbeat_at <= previous_heartbeat_at + gap_max;
                if has_kept_leader {
                    idle.until = previous_heartbeat_at;
                }
            }
            Output::Event(Event::Standing(soft_state)) if soft_state.role == Role::Leader => {
                if let Some(since) = idle.since.take()
                    && since.index > idle.snapshot_index
                {
                    let duration = idle.until.saturating_sub(since.time);
                    self.owed_time_by_term
                        .insert(soft_state.term, OwedTime { after_index: since.index, duration });
                } else {
                    self.owed_time_by_term.remove(&soft_state.term);
                }
            }
            _ => {}
        }
    }

    /// Forgets the terms after `term`. A sole voter leads before its vote is durable, so it may use those terms again.
    pub fn forget_terms_after(&mut self, term: Term) {
        self.appended_at.retain(|(entry_term, _), _| *entry_term <= term);
    }

    /// Checks the next committed entry, before which the cluster has this feature level.
    pub fn on_commit(&mut self, at: Position, content: Option<&Content>, feature_level: u16) -> Verdict {
        let Some(Content::Command(entry)) = content else { return Ok(()) };
        let Some(time) = time_in(entry) else { return Ok(()) };
        let entry_time = time.elapsed();
        self.time = self.time.max(entry_time);
        let previous_entry =
            core::mem::replace(&mut self.last_timed_entry, EntryTime { index: at.index, time: entry_time });
        let appended_at = self.append_time(at);
        self.measured_since = self.last_timed_entry_appended_at;
        self.last_timed_entry_appended_at = appended_at.unwrap_or(self.last_timed_entry_appended_at);

        // While a deadline is pending, cluster time advances by about the time in which the leader was idle.
        let leader_idle = core::mem::take(&mut self.longest_leader_idle);
        let was_idle_in_between = (previous_entry.index..at.index).contains(&leader_idle.last_index);
        if self.has_long_session
            && was_idle_in_between
            && entry_time + LOST_TIME_MAX < previous_entry.time + leader_idle.duration()
        {
            let description = format!(
                "cluster time has lost the {:?} in which a leader was idle at index {}",
                leader_idle.duration(),
                leader_idle.last_index
            );
            return broken(Rule::Leases, description);
        }
        if feature_level >= LEASES && lifetime_in(entry) == Some(LONG_SESSION_LIFETIME) {
            self.has_long_session = true;
        }

        // The first entry with a cluster time in a term includes the time that its leader owes.
        if let Some(owed) = self.owed_time_by_term.remove(&at.term)
            && owed.after_index == previous_entry.index
            && entry_time + ROUNDING_TOLERANCE < previous_entry.time + owed.duration
        {
            let description = format!(
                "the leader of term {} drops {:?} of cluster time in which there was a leader",
                at.term, owed.duration
            );
            return broken(Rule::Leases, description);
        }

        let Some(appended_at) = appended_at else { return Ok(()) };
        self.check_no_gain(EntryLag { index: at.index, lag: appended_at.saturating_sub(self.time) })
    }

    /// Returns the simulated time at which the leader appended an entry, if that was observed.
    fn append_time(&self, at: Position) -> Option<Duration> {
        let ((term, _), appended_at) = self.appended_at.range((at.term, at.index)..).next()?;
        (*term == at.term).then_some(*appended_at)
    }

    /// Checks that the entry that was just committed lags behind real time at least as much as any earlier entry.
    fn check_no_gain(&mut self, entry: EntryLag) -> Verdict {
        match self.most_lagging {
            Some(earlier) if entry.lag + ROUNDING_TOLERANCE < earlier.lag => {
                let description = format!(
                    "from index {} to {}, cluster time has gained {:?} on real time",
                    earlier.index,
                    entry.index,
                    earlier.lag - entry.lag
                );
                self.measured_since = self.most_lagging_appended_at;
                // If a wrong clock excuses this gain, the later entries count from here.
                self.most_lagging = Some(entry);
                self.most_lagging_appended_at = self.last_timed_entry_appended_at;
                return broken(Rule::Leases, description);
            }
            Some(earlier) if entry.lag <= earlier.lag => {}
            Some(_) | None => {
                self.most_lagging = Some(entry);
                self.most_lagging_appended_at = self.last_timed_entry_appended_at;
            }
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
