//! Checks the algorithms that place replicas on nodes: the planner, the hash ring and rendezvous hashing.
//!
//! Each seed plans one generated cluster, and then adds and removes the nodes of a ring and of a rendezvous set.

mod hashing;
mod planner;

use rivven_cluster::rng::Seed;

use super::{MarkCounts, Outcome};
use crate::kit::runtime::panics::catch_panic;

/// Runs one seed. With `verbose`, prints the generated input.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut rng = Seed::new(seed).stream("placement", 0);
    let mut nodes = planner::random_nodes(&mut rng);
    let mut placements = planner::random_placements(&mut rng);
    planner::vary_input(&mut rng, &mut nodes, &mut placements);
    if verbose {
        println!("plan {placements:?}\non {nodes:?}");
    }
    let mut marks = MarkCounts::default();
    let result = catch_panic(|| {
        let changed_partition_count = planner::check_plan(&nodes, placements.clone());
        marks.add_if("a plan changed a partition", changed_partition_count > 0);
        planner::check_rejection(&mut rng, nodes, placements);
        let moved_key_count = hashing::run(&mut rng, verbose);
        marks.add("a key changed its owner", moved_key_count);
    });
    Outcome { marks, violation: result.err(), ..Outcome::default() }
}

/// Plans a cluster generated from `tape`, the input of a fuzzer. Returns the number of partitions that change.
///
/// # Panics
///
/// Panics if the plan violates an invariant.
pub fn play_tape(tape: &[u8]) -> usize {
    // The draws come from the tape, and from a fixed seed once the tape is used up.
    let mut rng = Seed::new(0).stream("planner", 0).behind(tape);
    let nodes = planner::random_nodes(&mut rng);
    planner::check_plan(&nodes, planner::random_placements(&mut rng))
}
