//! Backpressure: keeps commands out of the log while the state machines cannot keep up.
//!
//! A command in the log must be applied, however long that takes and whether or not its caller still waits. Reads and a
//! new leader wait behind it. So the leader appends only as many commands as its state machine applies
//! in a fraction of an election timeout. The others wait here, in order, where they can still be rejected without effect.
//!
//! The limit is a *window*, as in TCP. It starts small, doubles while commands wait, and never exceeds what the measured
//! cost of a command allows. It also closes while this node, or a majority of the voters, is behind, and while a
//! database has yet to measure its disk again.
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
pub(in crate::node) const WAIT_MAX: Duration = Duration::from_secs(3);
/// Window of a node that has measured nothing yet, in commands.
const INITIAL_WINDOW: usize = 64;
/// Smallest window: one command is applied while the next one is replicated.
const WINDOW_MIN: usize = 2;
/// Fixed-point scale of a count of commands, so that a small count can decay.
const COUNT_SCALE: u32 = 16;

/// The commands that wait until the window opens.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Throttle {
    held_commands: VecDeque<HeldCommand>,
    /// Commands that were let through, and are not answered yet, with the disk space that each may take.
    released_disk_bytes_by_id: SortedMap<RequestId, u64>,
    /// Sum of `released_disk_bytes_by_id`.
    released_disk_bytes: u64,
    /// Number of commands that may be let through; `None` before the first measurement.
    window: Option<usize>,
    /// Time that the state machine has recently spent on commands. It decays by a quarter with each measurement.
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
    pub(in crate::node) fn len(&self) -> usize {
        self.held_commands.len()
    }

    /// Returns the average time of a command.
    pub(in crate::node) fn average_command_time(&self) -> Duration {
        self.recent_time.saturating_mul(COUNT_SCALE).checked_div(self.recent_count).unwrap_or_default()
    }

    /// Checks that another command would not have to wait too long.
    pub(in crate::node) fn has_capacity(&self) -> bool {
        self.average_command_time().saturating_mul(saturating_u32(self.held_commands.len())) < WAIT_MAX
    }

    pub(super) fn hold(&mut self, now: Instant, id: RequestId, submitted: Submitted) {
        self.held_commands.push_back(HeldCommand { held_since: now, id, submitted });
    }

    /// Adapts the window after the state machine has applied some commands.
    pub(in crate::node) fn on_applied(&mut self, cx: &Context, command_count: u64, elapsed: Duration) {
        let Ok(scaled_count) = u32::try_from(command_count * u64::from(COUNT_SCALE)) else { return };
        if scaled_count == 0 {
            return;
        }
        self.recent_time = self.recent_time - self.recent_time / 4 + elapsed;
        self.recent_count = self.recent_count - self.recent_count / 4 + scaled_count;
        // A full window must take no longer than this to apply.
        let window_duration_max = cx.config.timing.election_timeout.start / 2;
        let window_max =
            usize::try_from(window_duration_max.as_nanos() / self.average_command_time().as_nanos().max(1))
                .unwrap_or(usize::MAX);
        let window = self.window.unwrap_or(INITIAL_WINDOW);
        // Grow towards twice the commands that are in flight or held, but at most double.
        let wanted_window =
            (self.released_disk_bytes_by_id.len() + self.held_commands.len()).saturating_mul(2);
        let grown_window = wanted_window.clamp(window, window.saturating_mul(2));
        self.window = Some(grown_window.min(window_max).max(WINDOW_MIN));
    }

    /// Takes the next command, if the window is open and the database has space for it beside `timers_in_flight` timers in flight.
    pub(super) fn release(&mut self, cx: &Context, timers_in_flight: u32) -> Option<(RequestId, Submitted)> {
        if self.held_commands.is_empty()
            || self.released_disk_bytes_by_id.len() >= self.window.unwrap_or(INITIAL_WINDOW)
        {
            return None;
        }
        if !majority_keeps_up(cx) || !self.has_space_after_timers(cx, timers_in_flight) {
            return None;
        }
        let HeldCommand { id, submitted, .. } = self.held_commands.pop_front()?;
        let disk_bytes = cx.database.command_cost(submitted.proposal.length());
        self.released_disk_bytes += disk_bytes;
        if let Some(replaced_disk_bytes) = self.released_disk_bytes_by_id.insert(id, disk_bytes) {
            self.released_disk_bytes -= replaced_disk_bytes;
        }
        Some((id, submitted))
    }

    /// Returns whether a timer that has been due since this time may enter the log: after the commands that waited then, and
    /// only while a majority keeps up.
    pub(in crate::node) fn may_fire_timer(&self, cx: &Context, due_since: Instant) -> bool {
        self.held_commands.front().is_none_or(|command| command.held_since > due_since)
            && majority_keeps_up(cx)
    }

    /// Returns whether a database has space for one more call after so many timers, beside the commands in flight.
    pub(in crate::node) fn has_space_after_timers(&self, cx: &Context, timer_count: u32) -> bool {
        // A timer takes as much space as a command without bytes.
        let timer_disk_bytes = cx.database.command_cost(0);
        cx.database.has_space_after(self.released_disk_bytes + u64::from(timer_count) * timer_disk_bytes)
    }

    /// Takes a command that has waited too long, or any command if `ignores_age`.
    pub(super) fn take_abandoned(&mut self, now: Instant, ignores_age: bool) -> Option<RequestId> {
        self.held_commands
            .pop_front_if(|command| ignores_age || command.held_since + WAIT_MAX <= now)
            .map(|command| command.id)
    }

    pub(super) fn on_answered(&mut self, id: RequestId) {
        if let Some(disk_bytes) = self.released_disk_bytes_by_id.remove(&id) {
            self.released_disk_bytes -= disk_bytes;
        }
    }

    /// Returns the time at which a command is rejected, or a report expires.
    pub(super) fn deadline(&self, cx: &Context) -> Option<Instant> {
        let oldest_expiry = self.held_commands.front().map(|command| command.held_since + WAIT_MAX);
        oldest_expiry.into_iter().chain(cx.reports.first_throttling_expiry()).min()
    }
}

/// Checks that a majority keeps up, so that the next leader need not be behind.
fn majority_keeps_up(cx: &Context) -> bool {
    let Some(membership) = cx.membership() else { return true };
    // Without a database, only a voter that has reported it can be behind.
    if !cx.has_database && cx.reports.first_throttling_expiry().is_none() {
        return true;
    }
    let voters = membership.voters();
    let lagging_voters = voters
        .iter()
        .filter(|node| cx.reports.throttles_commands(**node, cx.now) || cx.is_fetching_state(**node));
    lagging_voters.count() * 2 < voters.len()
}
