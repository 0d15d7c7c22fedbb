//! The cluster of real processes in the quick tier. `processes` has all others.
#![cfg(all(feature = "cli", unix))]

use std::process::Command;

#[test]
fn the_demo_kills_leaders_and_loses_nothing() {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_rivven-cluster"));
    let output =
        demo.args(["demo", "--commands", "2000", "--rounds", "3"]).output().expect("the program runs");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}\n{err}");
    let end = "demo: ok, no acknowledged write lost, and no record lost or written twice";
    assert_eq!(out.lines().last(), Some(end), "{out}");
    assert_eq!(out.matches("with SIGKILL").count(), 3 + 1, "three rounds of commands, one of records: {out}");
    assert_eq!(out.contains("this is a debug build"), cfg!(debug_assertions), "{out}");
}
