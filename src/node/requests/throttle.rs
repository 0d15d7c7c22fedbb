//! Backpressure: keeps commands out of the log while the state machines cannot keep up.
//!
//! A command in the log must be applied, however long that takes and whether or not its caller still waits. Reads and a
//! new leader wait behind it. So the leader appends only as many commands as its state machine applies
//! in a fraction of an election timeout. The others are *held* here, in order, where they can still be rejected without effect,
//! until they are *released* to the log.
//!
//! The limit is a *window*, as in TCP. It starts small, doubles while commands wait, and never exceeds what the measured
//! cost of a command allows. It also closes while the state machine of this node, or of a majority of the voters, is behind,
//! and while the commands in flight could use up the disk space that a database has last measured.
//!
//! A command that has waited for 3 s is rejected as `Busy`. The client retries it, but not in the last 4 s (at most
//! 40 %) of its timeout, so that the outcome stays known.
//!
//! The leader estimates the cost from recent commands. A burst of slow commands right after many fast ones therefore
//! enters the log as a whole, and some of its clients can time out with an unknown outcome. `limits.proposals_max`
//! bounds the burst.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::id::RequestId;
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::protocol::request::Submitted;

/// Maximum time for which a request waits for the state machine. It is less than a client's usual timeout, so that the
/// client learns that the request had no effect.
pub(in crate::node) const STATE_MACHINE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Window of a node that has measured nothing yet, in commands.
const INITIAL_WINDOW: usize = 64;
/// Smallest window: one command is applied while the next one is replicated.
const WINDOW_MIN: usize = 2;
/// Fixed-point scale of a count of commands, so that a small count can decay.
const COUNT_SCALE: u32 = 16;
/// Each measurement first reduces `recent_time` and `recent_count` by one part in this many.
const DECAY_DIVISOR: u32 = 4;

/// The commands that wait until the window opens.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Throttle {
    held_commands: VecDeque<HeldCommand>,
    /// The commands in flight, which were released and are not answered yet, with the disk space that each may take.
    released_disk_bytes_by_id: SortedMap<RequestId, u64>,
    /// Sum of `released_disk_bytes_by_id`.
    released_disk_bytes: u64,
    /// Maximum number of commands in flight; `None` before the first measurement.
    window: Option<usize>,
    /// Time that the state machine has recently spent on commands. It [decays](DECAY_DIVISOR) with each measurement.
    recent_time: Duration,
    /// Number of those commands, in units of 1/[`COUNT_SCALE`]. It decays at the same rate.
    recent_count: u32,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct HeldCommand {
    held_since: Instant,
    id: RequestId,
    submitted: Submitted,
}

impl Throttle {
    pub(in crate::node) fn held_count(&self) -> usize {
        self.held_commands.len()
    }

    /// Returns the time that the state machine has recently needed per command. Zero before the first measurement.
    pub(in crate::node) fn average_command_time(&self) -> Duration {
        self.recent_time.saturating_mul(COUNT_SCALE).checked_div(self.recent_count).unwrap_or_default()
    }

    /// Returns whether another command could be held without waiting too long.
    pub(in crate::node) fn can_hold_another(&self) -> bool {
        let held_count = saturating_u32(self.held_commands.len());
        let expected_wait = self.average_command_time().saturating_mul(held_count);
        expected_wait < STATE_MACHINE_WAIT_MAX
    }

    pub(super) fn hold(&mut self, now: Instant, id: RequestId, submitted: Submitted) {
        self.held_commands.push_back(HeldCommand { held_since: now, id, submitted });
    }

    /// Adapts the window after the state machine has applied `command_count` commands in the time `elapsed`.
    pub(in crate::node) fn on_applied(&mut self, cx: &Context, command_count: u64, elapsed: Duration) {
        // Ignore a measurement that is empty, or too large for the fixed-point count.
        let Ok(scaled_count) = u32::try_from(command_count * u64::from(COUNT_SCALE)) else { return };
        if scaled_count == 0 {
            return;
        }
        self.recent_time = self.recent_time - self.recent_time / DECAY_DIVISOR + elapsed;
        self.recent_count = self.recent_count - self.recent_count / DECAY_DIVISOR + scaled_count;
        let window = self.window();
        // Grow towards twice the commands that are in flight or held, but at most double.
        let wanted_window = (self.in_flight_count() + self.held_commands.len()).saturating_mul(2);
        let grown_window = wanted_window.clamp(window, window.saturating_mul(2));
        self.window = Some(grown_window.min(self.window_max(cx)).max(WINDOW_MIN));
    }

    fn window(&self) -> usize {
        self.window.unwrap_or(INITIAL_WINDOW)
    }

    /// Returns the number of commands that the state machine applies in half of the shortest election timeout.
    fn window_max(&self, cx: &Context) -> usize {
        let budget_nanos = (cx.config.timing.election_timeout.start / 2).as_nanos();
        // The measured time can be zero, which is no divisor.
        let command_nanos = self.average_command_time().as_nanos().max(1);
        usize::try_from(budget_nanos / command_nanos).unwrap_or(usize::MAX)
    }

    fn in_flight_count(&self) -> usize {
        self.released_disk_bytes_by_id.len()
    }

    /// Takes the next held command, if the window is open and the database has space for it beside the timers in flight.
    pub(super) fn release(&mut self, cx: &Context, timers_in_flight: u32) -> Option<(RequestId, Submitted)> {
        if self.held_commands.is_empty() || self.in_flight_count() >= self.window() {
            return None;
        }
        if !majority_keeps_up(cx) || !self.has_space_after_timers(cx, timers_in_flight) {
            return None;
        }
        let HeldCommand { id, submitted, .. } = self.held_commands.pop_front()?;
        let disk_bytes = cx.database.command_disk_bytes(submitted.proposal.length());
        self.released_disk_bytes += disk_bytes;
        if let Some(replaced_disk_bytes) = self.released_disk_bytes_by_id.insert(id, disk_bytes) {
            self.released_disk_bytes -= replaced_disk_bytes;
        }
        Some((id, submitted))
    }

    /// Returns whether a timer of the state machine may enter the log. It waits for the commands that were already held at
    /// `due_since`, and for a majority to keep up.
    pub(in crate::node) fn may_fire_timer(&self, cx: &Context, due_since: Instant) -> bool {
        let has_older_command =
            self.held_commands.front().is_some_and(|command| command.held_since <= due_since);
        !has_older_command && majority_keeps_up(cx)
    }

    /// Returns whether the database has space for one more command or timer, after the commands in flight and `timer_count` timers.
    pub(in crate::node) fn has_space_after_timers(&self, cx: &Context, timer_count: u32) -> bool {
        // A timer takes as much space as a command of length 0.
        let timer_disk_bytes = cx.database.command_disk_bytes(0);
        cx.database.has_space_after(self.released_disk_bytes + u64::from(timer_count) * timer_disk_bytes)
    }

    /// Removes the oldest held command if it has waited too long.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<RequestId> {
        self.held_commands
            .pop_front_if(|command| command.held_since + STATE_MACHINE_WAIT_MAX <= now)
            .map(|command| command.id)
    }

    pub(super) fn pop_oldest(&mut self) -> Option<RequestId> {
        self.held_commands.pop_front().map(|command| command.id)
    }

    pub(super) fn on_answered(&mut self, id: RequestId) {
        if let Some(disk_bytes) = self.released_disk_bytes_by_id.remove(&id) {
            self.released_disk_bytes -= disk_bytes;
        }
    }

    /// Returns the next time at which something expires: a held command, or a voter's report that its state machine is behind.
    pub(super) fn deadline(&self, cx: &Context) -> Option<Instant> {
        let oldest_expiry =
            self.held_commands.front().map(|command| command.held_since + STATE_MACHINE_WAIT_MAX);
        [oldest_expiry, cx.reports.first_throttling_expiry()].into_iter().flatten().min()
    }
}

/// Returns whether the state machines of a majority keep up with the log, so that a voter that is not behind can take over.
fn majority_keeps_up(cx: &Context) -> bool {
    let Some(membership) = cx.membership() else { return true };
    // Without a database, no voter fetches its state. A voter is then behind only if it has reported so.
    let has_lag_reports = cx.reports.first_throttling_expiry().is_some();
    if !cx.has_database && !has_lag_reports {
        return true;
    }
    let voters = membership.voters();
    let lagging_voters = voters
        .iter()
        .filter(|node| cx.reports.throttles_commands(**node, cx.now) || cx.is_fetching_state(**node));
    lagging_voters.count() * 2 < voters.len()
}
