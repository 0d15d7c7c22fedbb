//! Simulates the replication of one partition on five nodes, at millions of steps per minute.
//!
//! The replicas and the metadata run production code, and this module simulates their environment. The network loses,
//! duplicates and reorders messages. Processes crash and lose unsynced data, and nodes lose their disks. The operator
//! and the controller act at random. A run can include a leader that does not know that it was replaced, a node that
//! skips metadata versions, or a proposal that arrives a minute late.
//!
//! Three invariants are checked after each step: committed records never change, every replica that is eligible for
//! election has all of them on its disk, and an epoch has at most one leader. A run loses no more disks than the topic
//! promises to survive, which is `min_in_sync - 1`. After the faults end, all replicas must have all records within a
//! bounded number of rounds.
//!
//! In one run of four, the operator also forces unclean elections. Each gives up the records that were committed before it,
//! and the invariants apply again to all that its leader and the later ones commit.

mod check;
mod heal;
mod host;
mod marks;
pub mod scenarios;
pub mod small;
mod step;
mod world;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::{Seed, Stream};

use self::marks::Mark;
use self::world::World;
pub use super::{MarkCounts, Outcome};
use crate::kit::runtime::panics::caught;

/// Maximum number of steps that the bytes of a fuzzer decide.
const TAPE_STEPS_MAX: u64 = 2000;

/// Runs a number of steps from one seed, then ends all faults. A narrated run prints what happens.
#[must_use]
pub fn run_seed(seed: u64, step_count: u64, verbose: bool) -> Outcome {
    run(Seed::new(seed).stream("replicas", 0), seed, step_count, verbose)
}

/// Runs with draws from the bytes of a fuzzer, then ends all faults.
#[must_use]
pub fn play_tape(tape: &[u8]) -> Outcome {
    // Each step takes at least two bytes.
    let step_count = to_u64(tape.len() / 3).min(TAPE_STEPS_MAX);
    run(Seed::new(0).stream("replicas", 0).behind(tape), 0, step_count, false)
}

fn run(rng: Stream, seed: u64, step_count: u64, verbose: bool) -> Outcome {
    let mut world = World::new(rng, seed);
    world.verbose = verbose;
    let mut current_step = 0;
    let result = caught(|| {
        for step in 0..step_count {
            current_step = step;
            world.print_event(|| format!("step {step}"));
            world.step();
            world.check_invariants();
        }
        world.heal();
    });
    let violation = result.err().map(|panic| format!("at step {current_step}: {panic}"));
    Outcome { trace: world.trace, marks: world.marks.including(Mark::ALL), violation }
}
