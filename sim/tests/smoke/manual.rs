//! Checks what the manual says about the command line of `rivven-sim`.

use crate::help::Program;

#[test]
fn manual_names_only_commands_and_flags_that_exist() {
    Program::read("rivven-sim", &crate::sim).assert_manual_is_true(60);
}

#[test]
fn example_seed_has_a_crash_and_a_partition_with_an_effect() {
    let page = include_str!("../../../docs/test/simulator.md");
    let seed = page.split("run --seed ").nth(1).and_then(|rest| rest.split(' ').next()).expect("an example");
    let text = crate::sim(&["run", "--seed", seed]);
    for fault in ["is killed", "are cut off"] {
        assert!(text.lines().any(|line| line.ends_with(fault) && !line.starts_with(" -")), "{text}");
    }
}
