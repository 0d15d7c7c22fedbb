//! The pace of the scrub, which reads the whole store again and again in order to find decay before a reader does.
//!
//! The store decides what a step reads. The node pauses after each step in proportion to its bytes.
//!
//! The scrub begins 10 s after startup. A pass counts as at least 256 MiB, so a small store is read every 32 s. The
//! first segment of a pass, the current one, a suspected one and the snapshot are read on the disk thread, which delays
//! writes.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::time::Instant;
use crate::node::Integrity;
use crate::partition::upkeep::{SCRUB_RATE, Scrubbed};

/// Time from the start of a node to the first step. The disk is busy with catching up meanwhile.
const INITIAL_DELAY: Duration = Duration::from_secs(10);
/// Number of bytes that a pass counts for at least, so that a small store is not read all the time.
const PASS_BYTES_MIN: u64 = 256 * 1024 * 1024;
/// Pause between steps that look at suspected damage. They ignore the rate.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
const MICROS_PER_SECOND: u64 = 1_000_000;

/// The schedule and the progress of the scrub.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Scrub {
    /// Time of the next step.
    pub(super) due: Option<Instant>,
    /// Time before which no urgent step follows.
    earliest_urgent_step_at: Instant,
    /// Bytes per second. With 0, only suspected damage is looked at.
    rate: u64,
    bytes: u64,
    bytes_of_pass: u64,
    remaining_bytes: u64,
    passes: u64,
}

impl Scrub {
    pub(super) fn start(now: Instant) -> Scrub {
        Scrub { due: Some(now + INITIAL_DELAY), rate: SCRUB_RATE, ..Scrub::default() }
    }

    /// Changes the rate, and ends the present delay. A step that is due already still runs, because it may be urgent.
    pub(super) fn set_rate(&mut self, now: Instant, rate: u64) {
        self.rate = rate;
        if rate > 0 {
            self.due = Some(now);
        } else if self.due.is_some_and(|due_at| now < due_at) {
            self.due = None;
        }
    }

    /// Brings the next step forward, because the store suspects damage.
    pub(super) fn expedite(&mut self, now: Instant) {
        let soon = now.max(self.earliest_urgent_step_at);
        self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
    }

    /// Schedules the step after one with this result. `None` means that the store has declined it.
    pub(super) fn end_step(&mut self, now: Instant, step: Option<&Scrubbed>) {
        let mut charged = step.map_or(PASS_BYTES_MIN, |step| step.bytes);
        if let Some(step) = step {
            self.bytes = self.bytes.saturating_add(step.bytes);
            self.bytes_of_pass = self.bytes_of_pass.saturating_add(step.bytes);
            self.remaining_bytes = step.remaining_bytes;
            if step.ends_pass {
                charged += PASS_BYTES_MIN.saturating_sub(core::mem::take(&mut self.bytes_of_pass));
                self.passes += 1;
            }
        }
        // A read that has failed during the step has already scheduled the next one.
        let was_expedited = self.due.is_some();
        let is_urgent = was_expedited || step.is_some_and(|step| step.has_suspects);
        // A rate of zero schedules no step.
        let delay =
            charged.saturating_mul(MICROS_PER_SECOND).checked_div(self.rate).map(Duration::from_micros);
        self.due = delay.map(|delay| now + delay);
        self.earliest_urgent_step_at = now + URGENT_INTERVAL;
        if is_urgent {
            self.expedite(now);
        }
    }

    /// Returns the progress, without anything about repairs.
    pub(super) fn progress(&self) -> Integrity {
        let Scrub { rate: scrub_rate, bytes: scrubbed_bytes, remaining_bytes, passes, .. } = *self;
        Integrity { scrub_rate, scrubbed_bytes, remaining_bytes, passes, ..Integrity::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_follow_the_rate_except_for_suspected_damage() {
        let step = Scrubbed { bytes: 2 * SCRUB_RATE, ..Scrubbed::default() };
        let delay = |rate, step: &Scrubbed| {
            let mut scrub = Scrub { rate, ..Scrub::default() };
            scrub.end_step(Instant::ORIGIN, Some(step));
            scrub.due.map(|due| due.saturating_since(Instant::ORIGIN).as_secs())
        };
        assert_eq!([SCRUB_RATE, SCRUB_RATE / 4, 0].map(|rate| delay(rate, &step)), [Some(2), Some(8), None]);
        assert_eq!(delay(SCRUB_RATE, &Scrubbed { ends_pass: true, ..step.clone() }), Some(32));
        assert_eq!(delay(0, &Scrubbed { has_suspects: true, ..step }), Some(1));
    }
}
