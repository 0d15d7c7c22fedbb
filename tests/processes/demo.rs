//! The demo on a host that disturbs it. The quick tier runs the undisturbed one.

use std::process::Command;

use crate::commands::{Beside, send_signal};

/// Method: the first leader is paused from when the demo names it until the kill, so the others must elect a new one.
#[test]
fn demo_kills_the_current_leader_after_an_early_election() {
    let mut demo = Beside::start(&["demo", "--commands", "40000", "--records", "0"]);
    let first_leader = next_node_between(&demo, "node ", " leads term ");
    let process = child_with_argument(demo.process.id(), &format!("node-{first_leader}"));
    let paused_leader = Paused::new(process);
    let killed_node = next_node_between(&demo, "killed node ", ", the leader");
    assert_ne!(killed_node, first_leader);
    drop(paused_leader);

    let output: Vec<String> = demo.lines.iter().collect();
    assert_eq!(demo.ends(), Some(0), "{output:#?}");
}

/// A paused process. Dropping this resumes it, so that a failed test leaves no paused process behind.
struct Paused(u32);

impl Paused {
    fn new(process: u32) -> Paused {
        send_signal(process, "-STOP");
        Paused(process)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        // The process may have been killed meanwhile.
        let _ = Command::new("kill").args(["-CONT", &self.0.to_string()]).status();
    }
}

/// Waits for a line that has a node's ID between `prefix` and `suffix`, and returns that ID.
fn next_node_between(demo: &Beside, prefix: &str, suffix: &str) -> u64 {
    loop {
        if let Some(rest) = demo.line().strip_prefix(prefix)
            && let Some((node, _)) = rest.split_once(suffix)
        {
            return node.parse().expect("a node ID");
        }
    }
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
