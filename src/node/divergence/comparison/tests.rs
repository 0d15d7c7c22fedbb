//! Nodes whose binaries execute the same commands differently.

use core::assert_matches;
use core::cell::Cell;

use bytes::Bytes;

use super::*;
use crate::application::state_machine::{Frozen, RestoreError, StateMachine};
use crate::node::tests::cluster::Cluster;
use crate::node::{Caller, Message, Request};
use crate::raft;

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

/// Node 3 gets a corrected binary, and replays the log with it. Returns who reports a difference.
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
fn divergence_during_replay_is_reported_immediately() {
    let found = after_a_correction(false);
    assert_eq!(found.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [3]);
    let text = found[0].1.to_string();
    assert!(text.contains("of node 3 and node "), "{text}");
}

#[test]
fn divergent_state_is_detected_despite_equal_answers() {
    let found = after_a_correction(true);
    assert_matches!(&found[..], [(3, Difference { after: None, .. })]);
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

/// A state whose length a command sets, and whose content depends on the node once a command says so.
#[derive(Default)]
struct Padded {
    length: usize,
    own: u8,
    byte: u8,
    /// Number of times that a large state was encoded in a step of the node.
    encoded: Cell<u32>,
}

impl StateMachine for Padded {
    fn apply(&mut self, _index: LogIndex, command: &[u8]) -> Bytes {
        self.length = str::from_utf8(command).unwrap().parse().unwrap_or(self.length);
        self.byte = if command == b"differ" { self.own } else { self.byte };
        Bytes::new()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        self.encoded.set(self.encoded.get() + u32::from(self.length > COMPARED_STATE_BYTES_MAX));
        self.freeze().write()
    }

    fn freeze(&self) -> Frozen {
        let byte = self.byte;
        let length = self.length;
        Frozen::new(move || vec![byte; length].into())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.length = snapshot.len();
        self.byte = snapshot.first().copied().unwrap_or_default();
        Ok(())
    }
}

fn padded() -> Cluster<Padded> {
    Cluster::form((1..=3).map(|own| Padded { length: 30, own, ..Padded::default() }).collect())
}

fn finds_a_difference(cluster: &mut Cluster<Padded>) -> bool {
    for _ in 0..10 {
        drop(cluster.execute("differ"));
    }
    cluster.events.iter().any(|(_, event)| matches!(event, Event::Diverged(_)))
}

#[test]
fn a_small_state_is_compared_however_long_the_log_is() {
    // Before its first mark, a node knows the length of the state from its snapshot.
    for marks in [0, 1] {
        let mut cluster = padded();
        for _ in 0..marks {
            drop(cluster.execute("30"));
        }
        assert_eq!(cluster.propose(&vec![b'x'; 1000].into(), 300), 300);
        assert!(finds_a_difference(&mut cluster), "after {marks} marks");
    }
}

#[test]
fn large_state_is_encoded_inline_once_and_compared_after_small_snapshot() {
    let mut cluster = padded();
    cluster.execute("8000000");
    for _ in 0..60 {
        drop(cluster.execute("short"));
    }
    assert!(cluster.nodes.values().all(|node| node.state_machine().encoded.get() == 1));
    cluster.execute("30");
    for node in 1..=3 {
        drop(cluster.ask(node, Caller::Operator, Request::snapshot()));
    }
    assert!(finds_a_difference(&mut cluster));
}

#[test]
fn a_state_that_was_slightly_too_large_is_compared_again_when_it_has_shrunk() {
    let mut cluster = padded();
    for _ in 0..3 {
        drop(cluster.execute("300000"));
    }
    cluster.execute("30");
    assert!(finds_a_difference(&mut cluster));
}

#[test]
fn a_large_state_is_compared_without_being_encoded_on_the_task_of_its_node() {
    let mut cluster = padded();
    cluster.execute("1000000");
    cluster.pass(Duration::from_secs(60));
    assert!(!cluster.events.iter().any(|(_, event)| matches!(event, Event::Diverged(_))));
    assert!(finds_a_difference(&mut cluster));
    assert!(cluster.nodes.values().all(|node| node.state_machine().encoded.get() == 1));
}

#[test]
fn new_leader_completes_the_audit_of_its_predecessor() {
    assert!(interrupted_audit_finds_a_difference("differ"));
    assert!(!interrupted_audit_finds_a_difference("agree"));
}

fn interrupted_audit_finds_a_difference(command: &'static str) -> bool {
    let mut cluster = padded();
    cluster.execute("1000000");
    cluster.pass(Duration::from_secs(60));
    let leader = cluster.leader();
    let before = cluster.nodes[&leader].indexes().unwrap().last.value();
    // The command, a mark, its hashes and the audit arrive, but not the leader's hash for the audit.
    cluster.loses = Box::new(move |_, message| {
        matches!(message, Message::Raft(raft::Message { body: raft::Body::Append { entries, .. }, .. })
            if entries.iter().any(|entry| entry.at.index.value() > before + 4))
    });
    cluster.execute(command);
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.nodes.values().all(|node| node.machine_status().difference.is_none()));
    cluster.stop(leader);
    cluster.loses = Box::new(|_, _| false);
    cluster.pass(Duration::from_secs(10));
    cluster.nodes.values().any(|node| node.machine_status().difference.is_some())
}
