//! The pace of the scrub, which reads the whole store again and again in order to find bit rot before a consumer does.
//!
//! A *pass* reads the store once, in many *steps*. The store decides what a step reads. The node pauses after each step in
//! proportion to its bytes.
//!
//! The scrub begins 10 s after startup. A pass is charged at least 256 MiB, so at the default rate a small store is read every
//! 32 s. Some steps run on the disk thread and delay writes: those for the first segment of a pass, the active segment, a segment
//! with suspected damage, and the snapshot.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::time::Instant;
use crate::node::Integrity;
use crate::partition::upkeep::{DEFAULT_SCRUB_RATE, Scrubbed};

/// Time from the start of a node to the first step. The disk is busy with catching up meanwhile.
const INITIAL_DELAY: Duration = Duration::from_secs(10);
/// Minimum number of bytes that a pass is charged, so that a small store is not read all the time.
const PASS_BYTES_MIN: u64 = 256 * 1024 * 1024;
/// Minimum pause before an *urgent* step: one that examines suspected damage, and so ignores the rate.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
const MICROS_PER_SECOND: u64 = 1_000_000;

/// The schedule and the progress of the scrub.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Scrub {
    /// Time of the next step. `None` while a step runs, and if the rate is zero, unless the next step is urgent.
    pub(super) next_step_at: Option<Instant>,
    /// Time before which no urgent step follows.
    earliest_urgent_step_at: Instant,
    /// The rate. With 0, only urgent steps run.
    bytes_per_second: u64,
    /// Bytes read since the node started.
    scrubbed_bytes: u64,
    /// Bytes read in the current pass.
    bytes_of_pass: u64,
    /// Bytes left in the current pass.
    remaining_bytes: u64,
    /// Number of completed passes.
    passes: u64,
}

impl Scrub {
    pub(super) fn start(now: Instant) -> Scrub {
        Scrub {
            next_step_at: Some(now + INITIAL_DELAY),
            bytes_per_second: DEFAULT_SCRUB_RATE,
            ..Scrub::default()
        }
    }

    /// Changes the rate, and makes the next step due at once. A rate of zero cancels the next step instead, unless that step is due
    /// already: it may be urgent.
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
        if self.next_step_at.is_none_or(|due_at| urgent_step_at < due_at) {
            self.next_step_at = Some(urgent_step_at);
        }
    }

    /// Records the result of a step, which is `None` if the store has declined it, and schedules the next step.
    pub(super) fn end_step(&mut self, now: Instant, scrubbed: Option<&Scrubbed>) {
        let charged_bytes = match scrubbed {
            Some(scrubbed) => self.record_progress(scrubbed),
            // After a declined step, the scrub pauses as long as after the shortest pass.
            None => PASS_BYTES_MIN,
        };
        // If a consumer's or replica's read has failed during the step, `expedite` has already scheduled the next step.
        let was_expedited = self.next_step_at.is_some();
        let is_urgent = was_expedited || scrubbed.is_some_and(|scrubbed| scrubbed.has_suspects);
        self.next_step_at = self.pause_for(charged_bytes).map(|pause| now + pause);
        self.earliest_urgent_step_at = now + URGENT_INTERVAL;
        if is_urgent {
            self.expedite(now);
        }
    }

    /// Adds a step to the counters. Returns the bytes that it is charged: the last step also pays what its pass lacks of the minimum.
    fn record_progress(&mut self, scrubbed: &Scrubbed) -> u64 {
        self.scrubbed_bytes = self.scrubbed_bytes.saturating_add(scrubbed.bytes);
        self.bytes_of_pass = self.bytes_of_pass.saturating_add(scrubbed.bytes);
        self.remaining_bytes = scrubbed.remaining_bytes;
        if !scrubbed.ends_pass {
            return scrubbed.bytes;
        }
        let shortfall_bytes = PASS_BYTES_MIN.saturating_sub(self.bytes_of_pass);
        self.bytes_of_pass = 0;
        self.passes += 1;
        scrubbed.bytes + shortfall_bytes
    }

    /// Returns the pause that keeps the scrub at its rate, or `None` if the rate is zero.
    fn pause_for(&self, charged_bytes: u64) -> Option<Duration> {
        if self.bytes_per_second == 0 {
            return None;
        }
        Some(Duration::from_micros(charged_bytes.saturating_mul(MICROS_PER_SECOND) / self.bytes_per_second))
    }

    /// Returns the progress of the scrub. The fields about repairs are zero.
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
        let step = Scrubbed { bytes: 2 * DEFAULT_SCRUB_RATE, ..Scrubbed::default() };
        let delay = |bytes_per_second, step: &Scrubbed| {
            let mut scrub = Scrub { bytes_per_second, ..Scrub::default() };
            scrub.end_step(Instant::ORIGIN, Some(step));
            scrub.next_step_at.map(|due_at| due_at.saturating_since(Instant::ORIGIN).as_secs())
        };
        assert_eq!(
            [DEFAULT_SCRUB_RATE, DEFAULT_SCRUB_RATE / 4, 0]
                .map(|bytes_per_second| delay(bytes_per_second, &step)),
            [Some(2), Some(8), None]
        );
        assert_eq!(delay(DEFAULT_SCRUB_RATE, &Scrubbed { ends_pass: true, ..step.clone() }), Some(32));
        assert_eq!(delay(0, &Scrubbed { has_suspects: true, ..step }), Some(1));
    }
}
