//! The demo on a host that disturbs it. The quick tier runs the undisturbed one.

use std::time::Duration;

use crate::commands::{Beside, send_signal};

/// Longer than the longest default election timeout.
const PAUSE: Duration = Duration::from_secs(2);

/// Method: the first leader is paused as soon as the demo names it, so the others elect a new one before the kill.
#[test]
fn demo_kills_the_current_leader_after_an_early_election() {
    let mut demo = Beside::start(&["demo", "--commands", "40000", "--records", "0"]);
    let first_leader = loop {
        if let Some((node, _term)) = demo.line().split_once(" leads term ") {
            break node.replace("node ", "node-");
        }
    };
    let process = child_with_argument(demo.process.id(), &first_leader);
    send_signal(process, "-STOP");
    std::thread::sleep(PAUSE);
    send_signal(process, "-CONT");

    let output: Vec<String> = demo.lines.iter().collect();
    assert_eq!(demo.ends(), Some(0), "{output:#?}");
}

/// Returns the ID of the child of `parent` whose command line contains `argument`.
fn child_with_argument(parent: u32, argument: &str) -> u32 {
    let children =
        std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).expect("it runs");
    let has_argument = |child: &&str| {
        std::fs::read_to_string(format!("/proc/{child}/cmdline")).is_ok_and(|line| line.contains(argument))
    };
    children.split_whitespace().find(has_argument).expect("a child").parse().expect("a process ID")
}
