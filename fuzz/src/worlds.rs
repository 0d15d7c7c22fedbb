//! Fuzz targets that run the simulator's worlds from a tape instead of a seed.
//!
//! Each target checks all invariants of its world, and panics on a violation.

use rivven_sim::checkers::Rule;
use rivven_sim::components::replicas;
use rivven_sim::components::swim::chaos;
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{self, Options};

/// Runs the replicas of one partition on five nodes. The tape decides each step.
pub fn replica(tape: &[u8]) -> usize {
    let outcome = replicas::play_tape(tape);
    assert_eq!(outcome.violation, None);
    1
}

/// Runs a few SWIM members. The tape determines their faults.
pub fn swim(tape: &[u8]) -> usize {
    let outcome = chaos::play_tape(tape);
    assert_eq!(outcome.violation, None);
    1
}

/// Runs a cluster in the pure world for a few seconds. The tape determines its shape and its fault plan.
pub fn cluster(tape: &[u8]) -> usize {
    let scenario = Scenario::of_tape(tape);
    // The run ends with its faults.
    let options = Options { ignored: [Rule::Liveness].into(), is_untraced: true, ..Options::default() };
    let report = world::run(&scenario, options);
    assert!(report.violation.is_none(), "{:?} in {}", report.violation, scenario.to_line());
    1
}
