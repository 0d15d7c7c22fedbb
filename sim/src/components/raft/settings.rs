//! Draws the settings of a group, and checks their validation against the documented limits.

use core::num::NonZeroU16;
use core::time::Duration;

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::raft::{Flow, Timing};
use rivven_cluster::rng::Stream;

use crate::kit::runtime::choice::pick;

const HOUR_MS: u64 = 3_600_000;

/// The settings that all members share.
#[derive(Clone, Default)]
pub(super) struct Settings {
    pub(super) timing: Timing,
    pub(super) flow: Flow,
}

impl Settings {
    pub(super) fn random(rng: &mut Stream) -> Settings {
        Settings { timing: random_timing(rng), flow: random_flow(rng) }
    }
}

fn random_timing(rng: &mut Stream) -> Timing {
    loop {
        let heartbeat_ms = *pick(rng, &[0, 9, 10, 11, 50]);
        let timeout_min_ms: u64 = *pick(rng, &[20, 22, 100, 500]);
        let timeout_max_ms = timeout_min_ms + *pick(rng, &[0, 100, 500, HOUR_MS]);
        let timing = Timing {
            heartbeat_interval: Duration::from_millis(heartbeat_ms),
            election_timeout: Duration::from_millis(timeout_min_ms)..Duration::from_millis(timeout_max_ms),
        };
        let has_valid_heartbeat = (10..=timeout_min_ms / 2).contains(&heartbeat_ms);
        let has_valid_timeouts = (timeout_min_ms + 10..=HOUR_MS).contains(&timeout_max_ms);
        let is_valid = has_valid_heartbeat && has_valid_timeouts;
        assert_eq!(timing.validate().is_ok(), is_valid, "validation of {timing:?}");
        if is_valid {
            return timing;
        }
    }
}

fn random_flow(rng: &mut Stream) -> Flow {
    loop {
        let flow = Flow {
            append_bytes_max: *pick(rng, &[0, 1, 64, 1 << 19, u64::MAX]),
            appends_in_flight_max: *pick(rng, &[0, 1, 4, 128, usize::MAX]),
            uncommitted_bytes_max: *pick(rng, &[0, 64, 1 << 25, u64::MAX]),
        };
        let is_valid =
            flow.append_bytes_max <= flow.uncommitted_bytes_max && flow.appends_in_flight_max <= 1 << 20;
        assert_eq!(flow.validate().is_ok(), is_valid, "validation of {flow:?}");
        if is_valid {
            return flow;
        }
    }
}

/// Draws the limits on the work of one step.
pub(super) fn random_knobs(rng: &mut Stream) -> Knobs {
    let mut lowered_knobs = Vec::new();
    for knob in [Knob::AppliedPerStep, Knob::SentPerStep] {
        // With 0, the knob keeps its default.
        if let Some(value) = NonZeroU16::new(*pick(rng, &[0, 0, 1, 4])) {
            lowered_knobs.push((knob, value));
        }
    }
    lowered_knobs.into_iter().collect()
}
