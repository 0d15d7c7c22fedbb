//! Checks the flight recordings of simulated nodes, which hold their latest inputs and outputs.
//!
//! Each recording must replay, and one with hashed payloads must contain no user data.

use rivven_cluster::flight::{Key, Payloads, Ring, Tape};
use rivven_cluster::rng::Seed;

use crate::cluster::checkers::{Checkers, Rule};
use crate::cluster::flight::{decode_flight, replay};
use crate::cluster::observe::coverage::Coverage;
use crate::kit::trace::Trace;
use crate::reachable;

/// Size of the ring buffer of a recorder: so small that it wraps around.
const RING_BYTES: usize = 16 * 1024;
/// Samples of user data: two keys that the built-in clients write, and the padding of their values.
const USER_DATA: [&str; 3] = ["own 1", "shared 0", "------------"];

/// The settings of the flight recorders in a run.
pub(super) struct RecorderSettings {
    /// Whether payloads are recorded whole or hashed.
    payloads: Payloads,
    /// Key of the payload hashes.
    key: Key,
}

impl RecorderSettings {
    pub(super) fn from_seed(seed: Seed) -> RecorderSettings {
        let rng = &mut seed.stream("flights", 0);
        let payloads = if rng.chance(1, 4) { Payloads::Whole } else { Payloads::Hashed };
        RecorderSettings { payloads, key: Key::draw(rng) }
    }

    pub(super) fn new_ring(&self) -> Ring {
        Ring::new(RING_BYTES, self.payloads, self.key)
    }

    /// Checks that the recording on `tape` replays, and that it contains no user data if its payloads are hashed.
    pub(super) fn check_recording(&self, tape: Tape, checkers: &mut Checkers, coverage: &mut Coverage) {
        let file: Vec<u8> = tape.into_chunks().flatten().collect();
        let is_in_file =
            |user_data: &&str| file.windows(user_data.len()).any(|window| window == user_data.as_bytes());
        if self.payloads == Payloads::Hashed
            && let Some(user_data) = USER_DATA.into_iter().find(is_in_file)
        {
            checkers.record_violation(Rule::Replay, format!("a flight shows what users wrote: {user_data}"));
        }
        let replay_result = decode_flight(&file).map(|flight| replay(&flight, &mut Trace::off()));
        if replay_result.as_ref().is_ok_and(|outcome| outcome.matches_recording()) {
            reachable!(coverage, FlightReplayed);
            checkers.count_check(Rule::Replay);
        } else {
            checkers.record_violation(Rule::Replay, format!("a flight does not replay: {replay_result:?}"));
        }
    }
}
