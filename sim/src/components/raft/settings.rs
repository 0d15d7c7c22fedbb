//! Draws the settings of a group, and checks their validation against the documented limits.

use core::num::NonZeroU16;
use core::time::Duration;

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::raft::{Flow, Timing};
use rivven_cluster::rng::Stream;

use crate::kit::runtime::choice::pick;

const HEARTBEAT_INTERVAL_MIN_MS: u64 = 10;
/// Minimum distance between the shortest and the longest election timeout.
const ELECTION_TIMEOUT_SPREAD_MIN_MS: u64 = 10;
const ELECTION_TIMEOUT_MAX_MS: u64 = 3_600_000;
/// Highest valid value of [`Flow::appends_in_flight_max`].
const APPENDS_IN_FLIGHT_LIMIT: usize = 1 << 20;

/// The settings that all members share.
#[derive(Clone, Default)]
pub(super) struct Settings {
    pub(super) timing: Timing,
    /// The limits of flow control.
    pub(super) flow: Flow,
}

impl Settings {
    pub(super) fn random(rng: &mut Stream) -> Settings {
        Settings { timing: random_timing(rng), flow: random_flow(rng) }
    }
}

/// Draws timings on both sides of the limits until one is valid, and checks the validation of each.
fn random_timing(rng: &mut Stream) -> Timing {
    loop {
        let heartbeat_ms = *pick(rng, &[0, 9, 10, 11, 50]);
        let shortest_timeout_ms: u64 = *pick(rng, &[20, 22, 100, 500]);
        let spread_ms = *pick(rng, &[0, 100, 500, ELECTION_TIMEOUT_MAX_MS]);
        let longest_timeout_ms = shortest_timeout_ms + spread_ms;
        let timing = Timing {
            heartbeat_interval: Duration::from_millis(heartbeat_ms),
            election_timeout: Duration::from_millis(shortest_timeout_ms)
                ..Duration::from_millis(longest_timeout_ms),
        };
        // At least two heartbeats must fit into an election timeout.
        let has_valid_heartbeat =
            (HEARTBEAT_INTERVAL_MIN_MS..=shortest_timeout_ms / 2).contains(&heartbeat_ms);
        let has_valid_timeouts =
            spread_ms >= ELECTION_TIMEOUT_SPREAD_MIN_MS && longest_timeout_ms <= ELECTION_TIMEOUT_MAX_MS;
        let is_valid = has_valid_heartbeat && has_valid_timeouts;
        assert_eq!(timing.validate().is_ok(), is_valid, "validation of {timing:?}");
        if is_valid {
            return timing;
        }
    }
}

/// Draws flow control settings until they are valid, and checks the validation of each draw.
fn random_flow(rng: &mut Stream) -> Flow {
    loop {
        let flow = Flow {
            append_bytes_max: *pick(rng, &[0, 1, 64, 1 << 19, u64::MAX]),
            appends_in_flight_max: *pick(rng, &[0, 1, 4, 128, usize::MAX]),
            uncommitted_bytes_max: *pick(rng, &[0, 64, 1 << 25, u64::MAX]),
        };
        let is_valid = flow.append_bytes_max <= flow.uncommitted_bytes_max
            && flow.appends_in_flight_max <= APPENDS_IN_FLIGHT_LIMIT;
        assert_eq!(flow.validate().is_ok(), is_valid, "validation of {flow:?}");
        if is_valid {
            return flow;
        }
    }
}

/// Draws lower values for the internal limits (knobs) on the entries that Raft applies and sends in one step.
pub(super) fn random_knobs(rng: &mut Stream) -> Knobs {
    let mut lowered_knobs = Vec::new();
    for knob in [Knob::AppliedPerStep, Knob::SentPerStep] {
        // With `None`, the knob keeps its default.
        if let Some(limit) = *pick(rng, &[None, None, NonZeroU16::new(1), NonZeroU16::new(4)]) {
            lowered_knobs.push((knob, limit));
        }
    }
    lowered_knobs.into_iter().collect()
}
