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
const ROUNDING: Duration = Duration::from_millis(10);

/// Longest interval between two heartbeats within which no follower of any cluster gives up its leader.
const HEARTBEAT_GAP_MAX: Duration = Duration::from_millis(90);

/// Lifetime of a session that outlasts every run.
pub const LONG_SESSION: Duration = Duration::from_secs(3000);
/// Most time with a leader that may be lost while a deadline is pending: five seconds, and those of a leader without a quorum.
const LOST_MAX: Duration = Duration::from_secs(7);
/// Longest time between two steps of a leader that is not paused.
const STEP_GAP_MAX: Duration = Duration::from_millis(200);

/// The time of an entry, either in cluster time or in simulated time.
#[derive(Clone, Copy, Default)]
struct EntryTime {
    index: LogIndex,
    time: Duration,
}

/// A period in which a leader has run without appending.
#[derive(Clone, Copy, Default)]
struct LeaderIdlePeriod {
    term: Term,
    last: LogIndex,
    since: Duration,
    until: Duration,
}

/// The time in which a follower has had a leader, but no new entry.
#[derive(Clone, Copy, Default)]
struct FollowerIdlePeriod {
    /// Index of the last entry with a time, and when the follower wrote it.
    since: Option<EntryTime>,
    /// Arrival of the heartbeat that it has not answered yet, and of the last one that it has.
    heartbeat_at: Option<Duration>,
    answered_heartbeat_at: Duration,
    until: Duration,
    /// Index of its last snapshot.
    snapshot_index: LogIndex,
}

/// Remembers when the leaders appended their entries.
#[derive(Default)]
pub struct ClusterTime {
    /// The same interval as [`HEARTBEAT_GAP_MAX`], for the timeouts of this cluster.
    heartbeat_gap_max: Duration,
    /// Simulated time at which the log of the leader of a term first reached an index.
    appended_at: SortedMap<(Term, LogIndex), Duration>,
    /// Cluster time after the last committed entry.
    time: Duration,
    /// The entry whose cluster time is furthest behind real time, and by how much.
    most_lagging: Option<(LogIndex, Duration)>,
    followers: SortedMap<u64, FollowerIdlePeriod>,
    /// Time that the leader of each term must add to that of the last entry, whose index is given, too.
    owed_time: SortedMap<Term, (LogIndex, Duration)>,
    /// Index and time of the last committed entry that has a time.
    last: EntryTime,
    /// Simulated time at which that entry was appended.
    last_appended_at: Duration,
    /// Time at which the slowest entry was appended.
    most_lagging_appended_at: Duration,
    /// Simulated time since which the clocks of the nodes have measured what the last verdict is about.
    pub(super) measured_since: Duration,
    /// Whether a session that outlasts the run is open.
    has_deadline: bool,
    /// The leader's current idle period, and the longest one since the last committed entry with a time.
    leader_idle: LeaderIdlePeriod,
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
    pub fn on_leader_step(&mut self, term: Term, last: LogIndex, now: Duration) {
        self.appended_at.entry((term, last)).or_insert(now);
        let LeaderIdlePeriod { since, until, .. } = self.leader_idle;
        let continues =
            (self.leader_idle.term, self.leader_idle.last) == (term, last) && now <= until + STEP_GAP_MAX;
        self.leader_idle =
            LeaderIdlePeriod { term, last, since: if continues { since } else { now }, until: now };
        if now - self.leader_idle.since > self.longest_leader_idle.until - self.longest_leader_idle.since {
            self.longest_leader_idle = self.leader_idle;
        }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.followers.remove(&node);
    }

    /// Records a message that `node` receives.
    pub fn on_receive(&mut self, node: u64, message: &Message, now: Duration) {
        let idle = self.followers.entry(node).or_default();
        if let Body::Heartbeat { .. } = message.body {
            idle.heartbeat_at.get_or_insert(now);
        } else if matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty()) {
            idle.since = None;
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others do not concern the time")]
    pub fn on_output(&mut self, node: u64, output: &Output, now: Duration) {
        let idle = self.followers.entry(node).or_default();
        match output {
            Output::Write(batch) if !batch.entries.is_empty() => {
                let last = batch
                    .entries
                    .last()
                    .filter(|last| last.command().and_then(|entry| time_in(entry)).is_some());
                idle.since = last.map(|last| EntryTime { index: last.at.index, time: now });
            }
            Output::SaveSnapshot(snapshot) => idle.snapshot_index = snapshot.at.index,
            Output::Send {
                message: node::Message::Raft(Message { body: Body::HeartbeatResponse { .. }, .. }),
                ..
            } => {
                let Some(heartbeat_at) = idle.heartbeat_at.take() else { return };
                let before = core::mem::replace(&mut idle.answered_heartbeat_at, heartbeat_at);
                if heartbeat_at <= before + self.heartbeat_gap_max.max(HEARTBEAT_GAP_MAX) {
                    idle.until = before;
                }
            }
            Output::Event(Event::Standing(soft_state)) if soft_state.role == Role::Leader => {
                if let Some(since) = idle.since.take()
                    && since.index > idle.snapshot_index
                {
                    self.owed_time
                        .insert(soft_state.term, (since.index, idle.until.saturating_sub(since.time)));
                } else {
                    self.owed_time.remove(&soft_state.term);
                }
            }
            _ => {}
        }
    }

    /// Forgets the terms after this one. A sole voter leads before its vote is durable, so it may use them again.
    pub fn forget_after(&mut self, term: Term) {
        self.appended_at.retain(|(entry_term, _), _| *entry_term <= term);
    }

    /// Checks the next committed entry, before which the cluster has this feature level.
    pub fn on_commit(&mut self, at: Position, content: Option<&Content>, level: u16) -> Verdict {
        let Some(Content::Command(entry)) = content else { return Ok(()) };
        let Some(time) = time_in(entry) else { return Ok(()) };
        self.time = self.time.max(time.elapsed());
        let EntryTime { index, time: before } = self.last;
        self.last = EntryTime { index: at.index, time: time.elapsed() };
        let appended = self.appended_at.range((at.term, at.index)..).next();
        let appended = appended.filter(|((term, _), _)| *term == at.term).map(|(_, appended)| *appended);
        self.measured_since = self.last_appended_at;
        self.last_appended_at = appended.unwrap_or(self.last_appended_at);
        let lag = appended.map(|appended| appended.saturating_sub(self.time));
        let LeaderIdlePeriod { last, since, until, .. } = core::mem::take(&mut self.longest_leader_idle);
        if self.has_deadline
            && (index..at.index).contains(&last)
            && time.elapsed() + LOST_MAX < before + (until - since)
        {
            let description = format!(
                "cluster time has lost the {:?} in which a leader was idle at index {last}",
                until - since
            );
            return broken(Rule::Leases, description);
        }
        self.has_deadline |= level >= LEASES && lifetime_in(entry) == Some(LONG_SESSION);
        let owed = self.owed_time.remove(&at.term);
        if let Some((after, owed)) = owed
            && after == index
            && time.elapsed() + ROUNDING < before + owed
        {
            let description = format!(
                "the leader of term {} drops {owed:?} of cluster time in which there was a leader",
                at.term
            );
            return broken(Rule::Leases, description);
        }
        let Some(lag) = lag else { return Ok(()) };
        match self.most_lagging {
            Some((index, lag_max)) if lag + ROUNDING < lag_max => {
                let description = format!(
                    "from index {index} to {}, cluster time has gained {:?} on real time",
                    at.index,
                    lag_max - lag
                );
                self.measured_since = self.most_lagging_appended_at;
                // If a wrong clock excuses this gain, the later entries count from here.
                self.most_lagging = Some((at.index, lag));
                self.most_lagging_appended_at = self.last_appended_at;
                return broken(Rule::Leases, description);
            }
            Some((_, lag_max)) if lag <= lag_max => {}
            Some(_) | None => {
                self.most_lagging = Some((at.index, lag));
                self.most_lagging_appended_at = self.last_appended_at;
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
