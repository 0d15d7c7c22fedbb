//! Retry timers for the leaders from which this node fetches.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::settings::Settings;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// The leaders from which this node fetches, and when it next checks for missing answers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Upstreams(SortedMap<NodeId, Upstream>);

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Upstream {
    /// Time of the last check.
    pub(super) checked_at: Instant,
    pub(super) next_check_at: Instant,
}

impl Upstreams {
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
    pub(super) fn schedule_check(&mut self, now: Instant, leader: NodeId, delay: Duration) {
        self.0.entry(leader).or_insert(Upstream { checked_at: now, next_check_at: now + delay });
    }

    /// Postpones the check when records arrive from this leader. The answers that are still missing are queued behind
    /// them, so the fetches need not be repeated. But not for long: a follower that sends nothing for more than a
    /// quarter of the tolerated lag could drop from the ISR.
    pub(super) fn postpone_check(&mut self, now: Instant, leader: NodeId, settings: &Settings) {
        if let Some(upstream) = self.0.get_mut(&leader) {
            let latest_check_at = upstream.checked_at + settings.replica.lag_max / 4;
            upstream.next_check_at = (now + settings.wait_max).min(latest_check_at);
        }
    }
}
