//! The number of timer entries that a leader appends together.
//!
//! Each entry makes at most one call, and the state machine does not say how many calls are due. So the number doubles for as long
//! as a burst leaves timers that were already due at its time. A surplus entry has no effect.
//!
//! Commands wait behind a burst. So it is no longer than the pace of the previous one allows, nor than a database
//! has space for.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::LogIndex;
use crate::base::primitives::saturating_u32;
use crate::base::time::Instant;
use crate::cluster_state::session::ClusterTime;
use crate::node::context::Context;
use crate::node::requests::throttle::Throttle;

/// Maximum number of entries in a burst.
const ENTRIES_MAX: u32 = 128;
/// Time that applying a burst should take at most.
const DURATION_MAX: Duration = Duration::from_millis(20);

/// Consecutive timer entries with the same time.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Burst {
    /// Index of the first entry.
    first_index: LogIndex,
    pub(super) entry_count: u32,
    pub(super) time: ClusterTime,
    /// Time from which it could be applied.
    applicable_since: Option<Instant>,
}

impl Burst {
    /// Plans the next burst. The node has applied the `previous_burst` one, if any, and found a timer due at `due_since`.
    pub(super) fn plan(
        previous_burst: Option<Burst>,
        cx: &Context,
        throttle: &Throttle,
        due_since: Instant,
    ) -> Burst {
        let wanted_count =
            previous_burst.map_or(1, |previous_burst| previous_burst.next_entry_count(due_since));
        let mut entry_count = 1;
        while entry_count < wanted_count && throttle.has_space_after_timers(cx, entry_count) {
            entry_count += 1;
        }
        Burst {
            first_index: cx.last_index().next(),
            entry_count,
            time: cx.cluster_time(),
            applicable_since: None,
        }
    }

    /// Starts the measurement once the first entry is committed and durable, so that it excludes the network and the disk.
    pub(super) fn start_timing_if_applicable(&mut self, cx: &Context) {
        if cx.indexes().is_some_and(|indexes| indexes.commit.min(indexes.persisted) >= self.first_index) {
            self.applicable_since.get_or_insert(cx.now);
        }
    }

    /// Returns the number of entries that the node has yet to apply.
    pub(super) fn unapplied_count(&self, cx: &Context) -> u32 {
        let applied_count = cx.applied.next().value().saturating_sub(self.first_index.value());
        self.entry_count.saturating_sub(saturating_u32(applied_count))
    }

    /// Returns the number of entries for the next burst: at most twice as many, and no more than fit into [`DURATION_MAX`].
    fn next_entry_count(&self, ended_at: Instant) -> u32 {
        let elapsed =
            self.applicable_since.map_or(Duration::MAX, |began_at| ended_at.saturating_since(began_at));
        let affordable_count = (DURATION_MAX * self.entry_count).as_nanos() / elapsed.as_nanos().max(1);
        saturating_u32(affordable_count).clamp(1, ENTRIES_MAX.min(2 * self.entry_count))
    }
}
