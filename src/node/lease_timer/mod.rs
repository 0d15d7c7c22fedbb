//! Expires sessions and fires the state machine's timers in an idle cluster.
//!
//! Sessions are leases (see [`crate::session`]) that expire when an entry with a later time is applied. An idle cluster
//! has no such entry, so the leader appends one when the next session is due to expire. It does the same at the
//! [deadline](crate::StateMachine::next_deadline) of the state machine, which is called only at such an entry.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::context::Context;
use super::part::Part;
use crate::application::kv::KeyValue;
use crate::application::rules::Rules;
use crate::base::time::Instant;
use crate::cluster_state::session::{ClusterTime, ControlEntry, TIMERS, seal_time};
use crate::raft::{self, SoftState};

/// Resolution of cluster time. Two entries of the same time end the same sessions.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The last entry that this leader appended to end sessions.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct LeaseTimer {
    /// Its cluster time, and when it was appended.
    appended: Option<(ClusterTime, Instant)>,
    /// Whether the state machine may have queries that use the time. The key-value store has none.
    has_queries: bool,
    /// Whether followers need an entry to know the time.
    is_shared: bool,
}

/// Returns the deadline of the state machine, if the cluster has timers.
fn timer(cx: &Context) -> Option<ClusterTime> {
    cx.timer.filter(|_| cx.metadata().feature_level() >= TIMERS)
}

impl LeaseTimer {
    pub(super) fn start(rules: &Rules) -> LeaseTimer {
        LeaseTimer { has_queries: rules.name() != Some(KeyValue::NAME), ..LeaseTimer::default() }
    }

    /// Appends the time soon, because a follower may have restarted, or may count the time without a leader.
    pub(super) fn share_time(&mut self, cx: &Context) {
        self.is_shared = self.has_queries && cx.leads() && cx.metadata().feature_level() >= TIMERS;
    }
}

impl Part for LeaseTimer {
    /// Returns the time at which the leader has to append an entry.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let (since, time) = cx.leads_since?;
        let ends = [cx.cluster_state.next_end(), timer(cx), self.is_shared.then_some(time)];
        let ends = ends.into_iter().flatten().min()?;
        let ends = since + ends.elapsed().saturating_sub(time.elapsed());
        let Some((time, at)) = self.appended else { return Some(ends) };
        // The last entry is on its way until its time is applied. It is lost if that takes too long.
        let is_applied = cx.cluster_state.time() >= time;
        let pause = if is_applied { RESOLUTION } else { cx.election_timeout() };
        Some(ends.max(at + pause))
    }

    fn handle_standing(&mut self, cx: &mut Context, _: SoftState) {
        self.share_time(cx);
    }

    /// Appends an entry with the time if a session ends or a timer fires now.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.deadline(cx).is_some_and(|due| due <= cx.now) {
            let time = cx.cluster_time();
            (self.appended, self.is_shared) = (Some((time, cx.now)), false);
            let fires = timer(cx).is_some_and(|timer| timer <= time);
            cx.handle_raft(raft::Input::Note(if fires {
                ControlEntry::Timer.seal(time)
            } else {
                seal_time(time)
            }));
        }
    }
}

#[cfg(test)]
mod tests;
