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
//! In one run of four, the operator also forces unclean elections. An unclean election may lose committed records, so the
//! invariants then cover only the records that the new leader and its successors commit.

mod check;
mod heal;
mod host;
mod marks;
pub mod scenarios;
pub mod small;
mod step;
mod world;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Seed;

use self::marks::Mark;
use self::world::World;
pub use super::{MarkCounts, Outcome};
use crate::kit::runtime::panics::catch_panic;

/// Maximum number of steps that are generated from one fuzzer input.
const TAPE_STEPS_MAX: u64 = 2000;
/// Number of bytes of a fuzzer input for each step that is taken.
const TAPE_BYTES_PER_STEP: usize = 3;

/// Runs `step_count` steps from one seed, then ends all faults. With `verbose`, prints each event.
#[must_use]
pub fn run_seed(seed: u64, step_count: u64, verbose: bool) -> Outcome {
    let mut world = World::new(Seed::new(seed).stream("replicas", 0));
    world.trace_hash = seed;
    world.verbose = verbose;
    run(world, step_count)
}

/// Runs steps that are generated from `tape`, the input of a fuzzer, then ends all faults.
#[must_use]
pub fn play_tape(tape: &[u8]) -> Outcome {
    // The draws come from the tape, and from a fixed seed once the tape is used up.
    let rng = Seed::new(0).stream("replicas", 0).behind(tape);
    let step_count = to_u64(tape.len() / TAPE_BYTES_PER_STEP).min(TAPE_STEPS_MAX);
    run(World::new(rng), step_count)
}

fn run(mut world: World, step_count: u64) -> Outcome {
    let mut current_step = 0;
    let result = catch_panic(|| {
        for step in 0..step_count {
            current_step = step;
            world.print_event(|| format!("step {step}"));
            world.step();
            world.check_invariants();
        }
        world.heal();
    });
    let violation = result.err().map(|panic_message| format!("at step {current_step}: {panic_message}"));
    Outcome { trace_hash: world.trace_hash, marks: world.marks.with_unreached(Mark::ALL), violation }
}
