//! Nodes whose programs execute the same commands differently.

use bytes::Bytes;

use super::*;
use crate::node::tests::cluster::Cluster;
use crate::state_machine::{RestoreError, StateMachine};

/// Joins all commands, with something between them. What comes between them may differ in the answers, or only in the state.
#[derive(Default)]
struct Joined {
    between: &'static str,
    is_silent: bool,
    text: String,
}

impl StateMachine for Joined {
    fn apply(&mut self, _index: LogIndex, command: &[u8]) -> Bytes {
        self.text.push_str(self.between);
        self.text.push_str(&String::from_utf8_lossy(command));
        if self.is_silent { Bytes::new() } else { self.text.clone().into() }
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.text.clone().into()
    }

    fn snapshot(&self) -> Bytes {
        self.text.clone().into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.text = String::from_utf8_lossy(snapshot).into_owned();
        Ok(())
    }
}

fn joined(between: &'static str, is_silent: bool) -> Joined {
    Joined { between, is_silent, text: String::new() }
}

fn differences(cluster: &Cluster<Joined>) -> Vec<(u64, Difference)> {
    let differences = cluster.events.iter().filter_map(|(node, event)| {
        if let Event::Diverged(difference) = event { Some((*node, difference.clone())) } else { None }
    });
    differences.collect()
}

/// Node 3 gets a corrected program, and replays the log with it. Returns who reports a difference.
fn after_a_correction(is_silent: bool) -> Vec<(u64, Difference)> {
    let mut cluster = Cluster::form((1..=3).map(|_| joined("", is_silent)).collect());
    for command in ["green", "hot"] {
        cluster.execute(command);
    }
    cluster.pass(Duration::from_secs(60));
    assert_eq!(differences(&cluster), []);
    cluster.stop(3);
    cluster.start(3, joined(", ", is_silent)).unwrap();
    cluster.pass(Duration::from_secs(10));
    let found = differences(&cluster);
    assert_eq!(cluster.nodes[&3].machine_status().difference.as_ref(), found.first().map(|(_, found)| found));
    found
}

#[test]
fn a_node_that_replays_the_log_differently_reports_it_at_once() {
    let found = after_a_correction(false);
    assert_eq!(found.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [3]);
    let text = found[0].1.to_string();
    assert!(text.contains("of node 3 and node "), "{text}");
}

#[test]
fn a_different_state_is_found_although_all_answers_are_equal() {
    let found = after_a_correction(true);
    assert!(matches!(&found[..], [(3, Difference { after: None, .. })]), "{found:?}");
}

#[test]
fn an_idle_cluster_compares_nothing() {
    let mut cluster = Cluster::form((1..=3).map(|_| joined("", false)).collect());
    cluster.execute("green");
    cluster.pass(Duration::from_secs(60));
    let last = |cluster: &Cluster<Joined>| cluster.nodes[&1].indexes().unwrap().last;
    let before = last(&cluster);
    cluster.pass(Duration::from_secs(600));
    assert_eq!(last(&cluster), before);
}
