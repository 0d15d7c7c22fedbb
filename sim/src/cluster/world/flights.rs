//! The flight recordings of simulated nodes. Each must replay, and one with hashed payloads shows nothing that users wrote.

use rivven_cluster::flight::{Key, Payloads, Ring, Tape};
use rivven_cluster::rng::Seed;

use crate::cluster::checkers::{Checkers, Rule};
use crate::cluster::flight::{decode_flight, replay};
use crate::cluster::observe::coverage::Coverage;
use crate::kit::trace::Trace;
use crate::reachable;

/// Size of a recording in bytes: so small that the ring wraps around.
const RING_BYTES: usize = 16 * 1024;
/// Keys of the built-in clients, and the padding of their values.
const USER_DATA: [&str; 3] = ["own 1", "shared 0", "------------"];

/// The settings of the flight recorders in a run.
pub(super) struct RecorderSettings {
    payloads: Payloads,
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

    /// Checks that a recording replays, and that it shows no user data if its payloads are hashed.
    pub(super) fn check(&self, tape: Tape, checkers: &mut Checkers, coverage: &mut Coverage) {
        let file: Vec<u8> = tape.into_chunks().flatten().collect();
        let is_in_file =
            |user_data: &&str| file.windows(user_data.len()).any(|window| window == user_data.as_bytes());
        if self.payloads == Payloads::Hashed
            && let Some(user_data) = USER_DATA.into_iter().find(is_in_file)
        {
            checkers.record_violation(Rule::Replay, format!("a flight shows what users wrote: {user_data}"));
        }
        let replay_result = decode_flight(&file).map(|flight| replay(&flight, &mut Trace::off()));
        if replay_result.as_ref().is_ok_and(|replay_result| replay_result.is_same()) {
            reachable!(coverage, FlightReplayed);
            checkers.count_check(Rule::Replay);
        } else {
            checkers.record_violation(Rule::Replay, format!("a flight does not replay: {replay_result:?}"));
        }
    }
}
