//! A few seeds of the pure world and of the fastest component worlds. `.ci/run seeds` covers all worlds.

use crate::sim;

#[test]
fn short_seeds_of_the_pure_world_pass() {
    // These are short runs. Those on trial are too slow without optimization.
    for seed in ["8", "10"] {
        assert!(sim(&["run", "--seed", seed]).contains("no violation"));
    }
}

#[test]
fn first_seeds_of_the_component_worlds_pass() {
    for world in ["swim", "replicas", "stores", "groups"] {
        let text = sim(&[world, "--seeds", "10", "--jobs", "1"]);
        assert!(text.contains("10 seeds in") && text.contains("no violation"), "{text}");
    }
}
