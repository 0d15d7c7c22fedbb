//! Checks the algorithms that place replicas on nodes: the planner, the hash ring and rendezvous hashing.
//!
//! Each seed plans one generated cluster, and then adds and removes the nodes of a ring and of a rendezvous set.

mod hashing;
mod planner;

use rivven_cluster::rng::Seed;

use super::{MarkCounts, Outcome};
use crate::kit::runtime::panics::caught;

/// Runs one seed, and prints what happens if asked to.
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
    let result = caught(|| {
        let changed_partition_count = planner::check_plan(&nodes, placements.clone());
        marks.add("a plan changed a partition", u64::from(changed_partition_count > 0));
        planner::check_rejection(&mut rng, nodes, placements);
        marks.add("a key changed its owner", hashing::run(&mut rng, verbose));
    });
    Outcome { trace: 0, marks, violation: result.err() }
}

/// Plans the placement of nodes and partitions generated from a tape. Returns the number of partitions that change.
///
/// # Panics
///
/// Panics if the plan violates an invariant.
pub fn play_tape(tape: &[u8]) -> usize {
    let mut rng = Seed::new(0).stream("planner", 0).behind(tape);
    let nodes = planner::random_nodes(&mut rng);
    planner::check_plan(&nodes, planner::random_placements(&mut rng))
}
