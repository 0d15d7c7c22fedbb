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
    pub(super) next_step_at: Option<Instant>,
    /// Time before which no urgent step follows.
    earliest_urgent_step_at: Instant,
    /// Bytes per second. With 0, only suspected damage is looked at.
    bytes_per_second: u64,
    scrubbed_bytes: u64,
    bytes_of_pass: u64,
    remaining_bytes: u64,
    passes: u64,
}

impl Scrub {
    pub(super) fn start(now: Instant) -> Scrub {
        Scrub { next_step_at: Some(now + INITIAL_DELAY), bytes_per_second: SCRUB_RATE, ..Scrub::default() }
    }

    /// Changes the rate, and ends the present delay. A step that is due already still runs, because it may be urgent.
    pub(super) fn set_rate(&mut self, now: Instant, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second;
        if bytes_per_second > 0 {
            self.next_step_at = Some(now);
        } else if self.next_step_at.is_some_and(|due_at| now < due_at) {
            self.next_step_at = None;
        }
    }

    /// Brings the next step forward, because the store suspects damage.
    pub(super) fn expedite(&mut self, now: Instant) {
        let urgent_step_at = now.max(self.earliest_urgent_step_at);
        self.next_step_at =
            Some(self.next_step_at.map_or(urgent_step_at, |due_at| due_at.min(urgent_step_at)));
    }

    /// Schedules the step after one with this result. `None` means that the store has declined it.
    pub(super) fn end_step(&mut self, now: Instant, scrubbed: Option<&Scrubbed>) {
        let mut charged_bytes = scrubbed.map_or(PASS_BYTES_MIN, |scrubbed| scrubbed.bytes);
        if let Some(scrubbed) = scrubbed {
            self.scrubbed_bytes = self.scrubbed_bytes.saturating_add(scrubbed.bytes);
            self.bytes_of_pass = self.bytes_of_pass.saturating_add(scrubbed.bytes);
            self.remaining_bytes = scrubbed.remaining_bytes;
            if scrubbed.ends_pass {
                charged_bytes += PASS_BYTES_MIN.saturating_sub(core::mem::take(&mut self.bytes_of_pass));
                self.passes += 1;
            }
        }
        // A read that has failed during the step has already scheduled the next one.
        let was_expedited = self.next_step_at.is_some();
        let is_urgent = was_expedited || scrubbed.is_some_and(|scrubbed| scrubbed.has_suspects);
        // A rate of zero schedules no step.
        let delay = charged_bytes
            .saturating_mul(MICROS_PER_SECOND)
            .checked_div(self.bytes_per_second)
            .map(Duration::from_micros);
        self.next_step_at = delay.map(|delay| now + delay);
        self.earliest_urgent_step_at = now + URGENT_INTERVAL;
        if is_urgent {
            self.expedite(now);
        }
    }

    /// Returns the progress, without anything about repairs.
    pub(super) fn progress(&self) -> Integrity {
        let Scrub { bytes_per_second: scrub_rate, scrubbed_bytes, remaining_bytes, passes, .. } = *self;
        Integrity { scrub_rate, scrubbed_bytes, remaining_bytes, passes, ..Integrity::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_follow_the_rate_except_for_suspected_damage() {
        let step = Scrubbed { bytes: 2 * SCRUB_RATE, ..Scrubbed::default() };
        let delay = |bytes_per_second, step: &Scrubbed| {
            let mut scrub = Scrub { bytes_per_second, ..Scrub::default() };
            scrub.end_step(Instant::ORIGIN, Some(step));
            scrub.next_step_at.map(|due_at| due_at.saturating_since(Instant::ORIGIN).as_secs())
        };
        assert_eq!(
            [SCRUB_RATE, SCRUB_RATE / 4, 0].map(|bytes_per_second| delay(bytes_per_second, &step)),
            [Some(2), Some(8), None]
        );
        assert_eq!(delay(SCRUB_RATE, &Scrubbed { ends_pass: true, ..step.clone() }), Some(32));
        assert_eq!(delay(0, &Scrubbed { has_suspects: true, ..step }), Some(1));
    }
}
