//! The scripted scenarios of one partition.

use std::panic::catch_unwind;

use rivven_sim::replicas::scenarios::{SCENARIOS, Scenario};

#[test]
fn every_scripted_scenario_has_its_expected_outcome() {
    let fails = |scenario: &&Scenario| catch_unwind(|| scenario.run(false)).is_err();
    let failed: Vec<&str> = SCENARIOS.iter().filter(fails).map(|scenario| scenario.name).collect();
    assert!(failed.is_empty(), "see `rivven-sim component replicas --narrate --scenario`: {failed:?}");
}
