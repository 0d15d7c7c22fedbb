//! Simulates the cluster metadata and its controller, without Raft or replicas.
//!
//! ```text
//!   processes ─► heartbeats ─► controller ─┐
//!   partition leaders ─────────────────────┼─► delay, loss, duplicates ─► log ─► metadata ─► damaged snapshots
//!   valid, stale and invalid commands ─────┘
//! ```
//!
//! The metadata must accept exactly the valid commands and the consistent snapshots. After the faults end, the
//! controller must restore every partition, evacuate a node that is draining or lost, and move leadership off
//! a degraded node.

mod commands;
mod limits;
mod log;
mod marks;
mod snapshot;
mod validity;
mod world;

use rivven_cluster::rng::Seed;

use self::log::Log;
use self::marks::Mark;
use self::world::World;
use super::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Maximum number of commands that are generated from one fuzzer input.
const COMMANDS_MAX: usize = 500;

/// Runs one seed. With `verbose`, prints each command and its result.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut world = World::new(Seed::new(seed).stream("metadata", 0), verbose);
    let violation = catch_panic(|| world.run()).err();
    Outcome { marks: world.marks.with_unreached(Mark::ALL), violation, ..Outcome::default() }
}

/// Applies metadata commands generated from `tape`, the input of a fuzzer. Returns the number of accepted commands.
///
/// # Panics
///
/// Panics if the metadata violates an invariant.
pub fn play_tape(tape: &[u8]) -> usize {
    // The draws come from the tape, and from a fixed seed once the tape is used up.
    let mut rng = Seed::new(0).stream("metadata", 0).behind(tape);
    let mut log = Log::default();
    let mut accepted_count = 0;
    for _ in 0..COMMANDS_MAX {
        if rng.tape_left() == 0 {
            break;
        }
        let command = commands::random_command(&mut rng, &log.metadata, log.last_index);
        let (result, _deltas) = log.apply(&command);
        if result.is_ok() {
            accepted_count += 1;
        }
    }
    snapshot::check_round_trip(&log.metadata);
    accepted_count
}
