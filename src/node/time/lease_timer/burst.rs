//! Sizes a *burst*: the timer entries that a leader appends together.
//!
//! Each entry fires at most one timer, and the state machine does not say how many are due. So the size doubles for as long as
//! a burst leaves timers that were already due at its timestamp. A surplus entry has no effect.
//!
//! Commands wait behind a burst. So its size is limited by how fast the previous burst was applied, and by the free space of the
//! database.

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

/// Consecutive timer entries with the same timestamp.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Burst {
    /// Index of the first entry.
    first_index: LogIndex,
    pub(super) entry_count: u32,
    /// The timestamp of the entries.
    pub(super) time: ClusterTime,
    /// Local time at which the first entry was committed and durable, so that it could be applied. `None` until then.
    applicable_since: Option<Instant>,
}

impl Burst {
    /// Plans the next burst, for a timer that the leader found due at `due_since`.
    ///
    /// `insufficient_burst` is `Some` if the last burst was too short to fire all timers that were due at its timestamp.
    pub(super) fn plan(
        insufficient_burst: Option<Burst>,
        cx: &Context,
        throttle: &Throttle,
        due_since: Instant,
    ) -> Burst {
        // If the last burst left timers due, the leader noticed as soon as it had applied it.
        let previous_ended_at = due_since;
        let wanted_count = match insufficient_burst {
            Some(insufficient_burst) => insufficient_burst.next_entry_count(previous_ended_at),
            None => 1,
        };
        // The first entry is always appended, and each further one only if the database has space for it.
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
    pub(super) fn start_timing_once_committed(&mut self, cx: &Context) {
        let Some(indexes) = cx.indexes() else { return };
        let is_applicable = indexes.commit >= self.first_index && indexes.persisted >= self.first_index;
        if is_applicable && self.applicable_since.is_none() {
            self.applicable_since = Some(cx.now);
        }
    }

    /// Returns the number of entries that the node has yet to apply.
    pub(super) fn unapplied_count(&self, cx: &Context) -> u32 {
        let first_unapplied_index = cx.applied.next();
        let applied_count = first_unapplied_index.value().saturating_sub(self.first_index.value());
        self.entry_count.saturating_sub(saturating_u32(applied_count))
    }

    /// Returns the number of entries for the next burst: at most twice as many, and no more than fit into [`DURATION_MAX`].
    fn next_entry_count(&self, ended_at: Instant) -> u32 {
        // Without a measurement, the next burst is as short as possible.
        let Some(began_at) = self.applicable_since else { return 1 };
        let elapsed_nanos = ended_at.saturating_since(began_at).as_nanos().max(1);
        // This is `DURATION_MAX` divided by the time that one entry has taken.
        let affordable_count = (DURATION_MAX * self.entry_count).as_nanos() / elapsed_nanos;
        let count_max = ENTRIES_MAX.min(2 * self.entry_count);
        saturating_u32(affordable_count).clamp(1, count_max)
    }
}
