//! The simulator's part of the quick tier: a few seeds, the calls of the workloads, and the commands in the manual.

mod callers;
mod manual;
mod seeds;

#[path = "../../../tests/support/help.rs"]
mod help;
#[expect(dead_code, reason = "the tests of the library use the rest")]
#[path = "../../../tests/support/pages.rs"]
mod pages;

/// Runs `rivven-sim`, which must succeed, and returns its output.
fn sim(arguments: &[&str]) -> String {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_rivven-sim"));
    let output = command.args(arguments).output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{arguments:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}
