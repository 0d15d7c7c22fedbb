//! (Ours, session) Cluster time never gains on real time.
//!
//! A lease counts from the cluster time of the entry that grants it. If a later entry is further ahead of that one than real
//! time is, a session can expire while its client still relies on it. This checker finds such an entry when it is committed,
//! whether or not a session expires.

use core::time::Duration;
use std::collections::BTreeMap;

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::raft::{Content, Position};
use rivven_cluster::session::time_in;

use super::{Rule, Verdict, broken};

/// Tolerance for the rounding of cluster time.
const ROUNDING: Duration = Duration::from_millis(10);

/// Remembers when the leaders appended their entries.
#[derive(Clone, Default)]
pub struct ClusterTime {
    /// Simulated time at which the log of the leader of a term first reached an index.
    appended: BTreeMap<(Term, LogIndex), Duration>,
    /// Cluster time after the last committed entry.
    time: Duration,
    /// The entry whose cluster time is furthest behind real time, and by how much.
    slowest: Option<(LogIndex, Duration)>,
}

impl ClusterTime {
    /// Records the last index of a leader after a step.
    pub fn leads(&mut self, term: Term, last: LogIndex, now: Duration) {
        self.appended.entry((term, last)).or_insert(now);
    }

    /// Forgets the terms after this one. A sole voter leads before its vote is durable, so it may use them again.
    pub fn forget_after(&mut self, term: Term) {
        self.appended.retain(|(of, _), _| *of <= term);
    }

    /// Checks the next committed entry.
    pub fn committed(&mut self, at: Position, content: Option<&Content>) -> Verdict {
        let Some(Content::Command(entry)) = content else { return Ok(()) };
        let Some(time) = time_in(entry) else { return Ok(()) };
        self.time = self.time.max(time.elapsed());
        let appended =
            self.appended.range((at.term, at.index)..).next().filter(|((term, _), _)| *term == at.term);
        let Some(behind) = appended.map(|(_, appended)| appended.saturating_sub(self.time)) else {
            return Ok(());
        };
        match self.slowest {
            Some((index, most)) if behind + ROUNDING < most => {
                let what = format!(
                    "from index {index} to {}, cluster time has gained {:?} on real time",
                    at.index,
                    most - behind
                );
                return broken(Rule::Leases, what);
            }
            Some((_, most)) if behind <= most => {}
            Some(_) | None => self.slowest = Some((at.index, behind)),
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
            checker.committed(at, Some(&Content::Command(Proposal::Command("x".into()).seal(time)))).is_ok()
        };
        assert_eq!(
            [passes(2, 3, 1), passes(3, 5, 3), passes(4, 9, 4), passes(5, 10, 6)],
            [true, true, true, false]
        );
    }
}
