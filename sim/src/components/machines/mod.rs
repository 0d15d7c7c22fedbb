//! Applies a drawn log to the cluster state and a state machine, without Raft.
//!
//! The log has commands for the key-value store and for a typed state machine, sessions of several callers, join tokens,
//! and changes of the policy, the version and the feature level. Two replicas apply it. One is restored from a snapshot
//! at random points, and must behave like the other, whose results are compared with small models.

mod entries;
mod keys;
mod marks;
mod replica;
mod sessions;
mod snapshots;
mod tokens;
mod typed;
mod world;

use rivven_cluster::rng::Seed;

use self::marks::Mark;
use self::world::World;
use super::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut world = World::new(Seed::new(seed).stream("machines", 0), verbose);
    let violation = catch_panic(|| {
        world.run();
        snapshots::check(&mut Seed::new(seed).stream("typed snapshots", 0), &mut world.marks);
    });
    Outcome { trace_hash: 0, marks: world.marks.with_unreached(Mark::ALL), violation: violation.err() }
}
