//! One partition, with faults from seeds: nothing breaks, each seed is the same twice, and everything happens.

use std::panic::catch_unwind;

use rivven_sim::replicas::scenarios::{SCENARIOS, Scenario};
use rivven_sim::replicas::{Counts, play};

#[test]
fn invariants_hold_under_all_faults_and_runs_are_deterministic() {
    let mut marks = Counts::default();
    for seed in 1..=2000 {
        let outcome = play(seed, 600, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        marks.absorb(&outcome.marks);
        if seed % 10 == 0 {
            assert_eq!(play(seed, 600, false).trace, outcome.trace, "seed {seed} is not the same twice");
        }
    }
    for (name, count) in marks.iter() {
        assert!(count > 0, "never: {name}");
    }
}

#[test]
fn every_scripted_scenario_has_its_expected_outcome() {
    let fails = |scenario: &&Scenario| catch_unwind(|| scenario.play(false)).is_err();
    let failed: Vec<&str> = SCENARIOS.iter().filter(fails).map(|scenario| scenario.name).collect();
    assert!(failed.is_empty(), "see `rivven-sim component replicas --narrate --scenario`: {failed:?}");
}
