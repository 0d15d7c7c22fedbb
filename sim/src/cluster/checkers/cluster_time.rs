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
const HEARTBEATS_APART: Duration = Duration::from_millis(90);

/// Lifetime of a session that outlasts every run.
pub const LONG_SESSION: Duration = Duration::from_secs(3000);
/// Most time with a leader that may be lost while a deadline is pending: five seconds, and those of a leader without a quorum.
const LOST_MAX: Duration = Duration::from_secs(7);
/// Longest time between two steps of a leader that is not paused.
const STEPS_APART: Duration = Duration::from_millis(200);

/// The time of an entry, either in cluster time or in simulated time.
#[derive(Clone, Copy, Default)]
struct EntryTime {
    index: LogIndex,
    time: Duration,
}

/// A period in which a leader has run without appending.
#[derive(Clone, Copy, Default)]
struct Quiet {
    term: Term,
    last: LogIndex,
    since: Duration,
    until: Duration,
}

/// The time in which a follower has had a leader, but no new entry.
#[derive(Clone, Copy, Default)]
struct Idle {
    /// Index of the last entry with a time, and when the follower wrote it.
    since: Option<EntryTime>,
    /// Arrival of the heartbeat that it has not answered yet, and of the last one that it has.
    heard: Option<Duration>,
    answered: Duration,
    until: Duration,
    /// Index of its last snapshot.
    compacted: LogIndex,
}

/// Remembers when the leaders appended their entries.
#[derive(Default)]
pub struct ClusterTime {
    /// The same interval as [`HEARTBEATS_APART`], for the timeouts of this cluster.
    heartbeats_apart: Duration,
    /// Simulated time at which the log of the leader of a term first reached an index.
    appended: SortedMap<(Term, LogIndex), Duration>,
    /// Cluster time after the last committed entry.
    time: Duration,
    /// The entry whose cluster time is furthest behind real time, and by how much.
    slowest: Option<(LogIndex, Duration)>,
    idle: SortedMap<u64, Idle>,
    /// Time that the leader of each term must add to that of the last entry, whose index is given, too.
    owed: SortedMap<Term, (LogIndex, Duration)>,
    /// Index and time of the last committed entry that has a time.
    last: EntryTime,
    /// Simulated time at which that entry was appended.
    last_appended: Duration,
    /// Time at which the slowest entry was appended.
    slowest_appended: Duration,
    /// Simulated time since which the clocks of the nodes have measured what the last verdict is about.
    pub(super) measured_since: Duration,
    /// Whether a session that outlasts the run is open.
    has_deadline: bool,
    /// The leader's current idle period, and the longest one since the last committed entry with a time.
    quiet: Quiet,
    longest: Quiet,
}

impl ClusterTime {
    /// Creates the checker for nodes with this shortest election timeout.
    pub fn new(election_min: Duration) -> ClusterTime {
        ClusterTime { heartbeats_apart: election_min / 2, ..ClusterTime::default() }
    }

    /// Returns a checker for the same nodes that has seen nothing.
    pub fn emptied(&self) -> ClusterTime {
        ClusterTime { heartbeats_apart: self.heartbeats_apart, ..ClusterTime::default() }
    }

    /// Records the last index of a leader after a step.
    pub fn leads(&mut self, term: Term, last: LogIndex, now: Duration) {
        self.appended.entry((term, last)).or_insert(now);
        let Quiet { since, until, .. } = self.quiet;
        let goes_on = (self.quiet.term, self.quiet.last) == (term, last) && now <= until + STEPS_APART;
        self.quiet = Quiet { term, last, since: if goes_on { since } else { now }, until: now };
        if now - self.quiet.since > self.longest.until - self.longest.since {
            self.longest = self.quiet;
        }
    }

    /// Records that a process of `node` started.
    pub fn started(&mut self, node: u64) {
        self.idle.remove(&node);
    }

    /// Records a message that `node` receives.
    pub fn hears(&mut self, node: u64, message: &Message, now: Duration) {
        let idle = self.idle.entry(node).or_default();
        if let Body::Heartbeat { .. } = message.body {
            idle.heard.get_or_insert(now);
        } else if matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty()) {
            idle.since = None;
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others do not concern the time")]
    pub fn output(&mut self, node: u64, output: &Output, now: Duration) {
        let idle = self.idle.entry(node).or_default();
        match output {
            Output::Write(batch) if !batch.entries.is_empty() => {
                let last = batch
                    .entries
                    .last()
                    .filter(|last| last.command().and_then(|entry| time_in(entry)).is_some());
                idle.since = last.map(|last| EntryTime { index: last.at.index, time: now });
            }
            Output::SaveSnapshot(snapshot) => idle.compacted = snapshot.at.index,
            Output::Send {
                message: node::Message::Raft(Message { body: Body::HeartbeatResponse { .. }, .. }),
                ..
            } => {
                let Some(heard) = idle.heard.take() else { return };
                let before = core::mem::replace(&mut idle.answered, heard);
                if heard <= before + self.heartbeats_apart.max(HEARTBEATS_APART) {
                    idle.until = before;
                }
            }
            Output::Event(Event::Standing(standing)) if standing.role == Role::Leader => {
                if let Some(since) = idle.since.take()
                    && since.index > idle.compacted
                {
                    self.owed.insert(standing.term, (since.index, idle.until.saturating_sub(since.time)));
                } else {
                    self.owed.remove(&standing.term);
                }
            }
            _ => {}
        }
    }

    /// Forgets the terms after this one. A sole voter leads before its vote is durable, so it may use them again.
    pub fn forget_after(&mut self, term: Term) {
        self.appended.retain(|(of, _), _| *of <= term);
    }

    /// Checks the next committed entry, before which the cluster has this feature level.
    pub fn committed(&mut self, at: Position, content: Option<&Content>, level: u16) -> Verdict {
        let Some(Content::Command(entry)) = content else { return Ok(()) };
        let Some(time) = time_in(entry) else { return Ok(()) };
        self.time = self.time.max(time.elapsed());
        let EntryTime { index, time: before } = self.last;
        self.last = EntryTime { index: at.index, time: time.elapsed() };
        let appended = self.appended.range((at.term, at.index)..).next();
        let appended = appended.filter(|((term, _), _)| *term == at.term).map(|(_, appended)| *appended);
        self.measured_since = self.last_appended;
        self.last_appended = appended.unwrap_or(self.last_appended);
        let behind = appended.map(|appended| appended.saturating_sub(self.time));
        let Quiet { last, since, until, .. } = core::mem::take(&mut self.longest);
        if self.has_deadline
            && (index..at.index).contains(&last)
            && time.elapsed() + LOST_MAX < before + (until - since)
        {
            let what = format!(
                "cluster time has lost the {:?} in which a leader was idle at index {last}",
                until - since
            );
            return broken(Rule::Leases, what);
        }
        self.has_deadline |= level >= LEASES && lifetime_in(entry) == Some(LONG_SESSION);
        let owed = self.owed.remove(&at.term);
        if let Some((after, owed)) = owed
            && after == index
            && time.elapsed() + ROUNDING < before + owed
        {
            let what = format!(
                "the leader of term {} drops {owed:?} of cluster time in which there was a leader",
                at.term
            );
            return broken(Rule::Leases, what);
        }
        let Some(behind) = behind else { return Ok(()) };
        match self.slowest {
            Some((index, most)) if behind + ROUNDING < most => {
                let what = format!(
                    "from index {index} to {}, cluster time has gained {:?} on real time",
                    at.index,
                    most - behind
                );
                self.measured_since = self.slowest_appended;
                // If a wrong clock excuses this gain, the later entries count from here.
                self.slowest = Some((at.index, behind));
                self.slowest_appended = self.last_appended;
                return broken(Rule::Leases, what);
            }
            Some((_, most)) if behind <= most => {}
            Some(_) | None => {
                self.slowest = Some((at.index, behind));
                self.slowest_appended = self.last_appended;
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
            checker.leads(at.term, at.index, Duration::from_secs(real));
            checker
                .committed(at, Some(&Content::Command(Proposal::Command("x".into()).seal(time))), LEASES)
                .is_ok()
        };
        assert_eq!(
            [passes(2, 3, 1), passes(3, 5, 3), passes(4, 9, 4), passes(5, 10, 6)],
            [true, true, true, false]
        );
    }
}
