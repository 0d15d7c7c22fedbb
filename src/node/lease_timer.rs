//! Expires sessions in an idle cluster.
//!
//! Sessions are leases (see [`crate::session`]) that expire when an entry with a later time is applied. An idle cluster
//! has no such entry, so the leader appends one when the next session is due to expire.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::context::Context;
use super::part::Part;
use crate::raft;
use crate::session::{ClusterTime, seal_time};
use crate::time::Instant;

/// Resolution of cluster time. Two entries of the same time end the same sessions.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The last entry that this leader appended to end sessions.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct LeaseTimer {
    /// Its cluster time, and when it was appended.
    appended: Option<(ClusterTime, Instant)>,
}

impl Part for LeaseTimer {
    /// Returns the time at which the leader has to append an entry.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let (since, time) = cx.leads_since?;
        let ends = cx.cluster_state.next_end()?;
        let ends = since + ends.elapsed().saturating_sub(time.elapsed());
        let Some((time, at)) = self.appended else { return Some(ends) };
        // The last entry is on its way until its time is applied. It is lost if that takes too long.
        let is_applied = cx.cluster_state.time() >= time;
        let pause = if is_applied { RESOLUTION } else { cx.election_timeout() };
        Some(ends.max(at + pause))
    }

    /// Appends an entry with the time if a session ends now.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.deadline(cx).is_some_and(|due| due <= cx.now) {
            let time = cx.cluster_time();
            self.appended = Some((time, cx.now));
            cx.handle_raft(raft::Input::Note(seal_time(time)));
        }
    }
}

#[cfg(test)]
mod tests;
