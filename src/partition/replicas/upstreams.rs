//! Retry timers for the *upstreams* of this node: the leaders from which it fetches.
//!
//! Each leader has one timer. When it fires, the node *checks* its fetches to that leader, and retries the unanswered ones.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::settings::Settings;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// The retry timer of each leader.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Upstreams(SortedMap<NodeId, Upstream>);

/// The retry timer of one leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Upstream {
    /// Time at which the timer was started, by the previous check or by the first fetch.
    pub(super) checked_at: Instant,
    pub(super) next_check_at: Instant,
}

impl Upstreams {
    /// Returns the time of the earliest check.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.values().map(|upstream| upstream.next_check_at).min()
    }

    /// Removes and returns the leaders whose check is due.
    pub(super) fn take_due(&mut self, now: Instant) -> BTreeSet<NodeId> {
        let due_entries = self.0.iter().filter(|(_, upstream)| upstream.next_check_at <= now);
        let due_leaders: BTreeSet<NodeId> = due_entries.map(|(leader, _)| *leader).collect();
        for leader in &due_leaders {
            self.0.remove(leader);
        }
        due_leaders
    }

    /// Schedules a check of a leader after `delay`, unless one is scheduled already.
    pub(super) fn schedule_retry_check(&mut self, now: Instant, leader: NodeId, delay: Duration) {
        self.0.entry(leader).or_insert(Upstream { checked_at: now, next_check_at: now + delay });
    }

    /// Postpones the check of a leader from which records have arrived.
    ///
    /// The missing responses are probably queued behind those records, so a retry is not needed yet. The time between two
    /// checks is still limited to [`Settings::fetch_interval_max`].
    pub(super) fn postpone_retry_check(&mut self, now: Instant, leader: NodeId, settings: &Settings) {
        if let Some(upstream) = self.0.get_mut(&leader) {
            let fetch_timeout = settings.wait_max;
            let next_check_at_max = upstream.checked_at + settings.fetch_interval_max();
            upstream.next_check_at = (now + fetch_timeout).min(next_check_at_max);
        }
    }
}
