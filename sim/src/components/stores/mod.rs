//! Simulates the threads of one node's segment log, without a cluster.
//!
//! In production, one thread writes batches, a second saves snapshots and removes obsolete ones, and a third creates
//! the files for future segments. Here, only one thread runs at a time: they take [turns]. At each file system call,
//! the seed decides which thread continues, and whether the power or a sync fails.
//!
//! ```text
//!   the node's operations ─► writes, reads, cleans ─┐
//!                          ─► saves a snapshot ─────┼─► turns ─► SimFolder ─► a power loss, a failed sync
//!   the log itself        ─► creates files ─────────┘
//! ```
//!
//! After a process ends, the next one must recover every acknowledged batch, and the batch in progress either
//! completely or not at all. One seed in eight tests redb instead, which has one thread.
//! Bit rot in stored records is the subject of [`damage`](super::damage).
//!
//! [turns]: crate::kit::runtime::turns

mod folder;
mod marks;
mod process;

use rivven_cluster::rng::Seed;

use self::marks::Mark;
use self::process::NodeSimulation;
use super::MarkCounts;
pub use super::Outcome;
use crate::cluster::storage::suite::{RedbRig, check_writes_survive_restarts};
use crate::kit::runtime::panics::catch_panic;

/// One seed in this many tests redb.
const REDB_ONE_IN: u64 = 8;

/// Runs one seed, and prints what happens if `verbose` is set.
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    if seed.is_multiple_of(REDB_ONE_IN) {
        let violation = catch_panic(|| check_writes_survive_restarts::<RedbRig>(seed)).err();
        // This test computes no trace, and counts no coverage marks.
        return Outcome { trace_hash: 0, marks: MarkCounts::default(), violation };
    }
    let mut simulation = NodeSimulation::new(Seed::new(seed).child("threads of a store", 0), verbose);
    // Both a panic and a returned error are violations.
    let violation = catch_panic(|| simulation.run()).flatten().err();
    Outcome {
        trace_hash: simulation.trace_hash(),
        marks: simulation.marks.with_unreached(Mark::ALL),
        violation,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_deterministic() {
        for seed in 1..=10 {
            assert_eq!(run_seed(seed, false), run_seed(seed, false));
        }
    }
}
