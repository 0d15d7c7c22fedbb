//! Which nodes stay in service when their binaries apply commands differently.

use bytes::Bytes;

use super::*;
use crate::application::state_machine::{RestoreError, StateMachine};
use crate::node::tests::cluster::{Cluster, id};
use crate::node::{Caller, NotReady, Rejection, Reply, Request, compat};

const SETTLED: Duration = Duration::from_secs(10);

/// Appends its own text for each command, and shows that only in its state. `clear` empties the state, `fill`
/// makes it large and equal on all nodes, and `?TEXT` answers whether that is its own text.
struct Appender {
    own: &'static str,
    text: Vec<u8>,
}

impl StateMachine for Appender {
    fn apply(&mut self, _index: LogIndex, command: &[u8]) -> Bytes {
        match command {
            b"clear" => self.text.clear(),
            b"large" => self.text.extend(self.own.repeat(300_000).bytes()),
            [b'?', text @ ..] => return vec![u8::from(text == self.own.as_bytes())].into(),
            b"fill" => self.text = vec![0; 16 << 20],
            _ => self.text.extend(self.own.bytes()),
        }
        Bytes::new()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.text.len().to_string().into()
    }

    fn snapshot(&self) -> Bytes {
        self.text.clone().into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.text = snapshot.to_vec();
        Ok(())
    }
}

fn appender(own: &'static str) -> Appender {
    Appender { own, text: Vec::new() }
}

/// Forms a cluster that node 1 leads.
fn cluster(texts: &[&'static str]) -> Cluster<Appender> {
    let mut cluster = Cluster::form(texts.iter().copied().map(appender).collect());
    cluster.ask(cluster.leader(), Caller::Operator, Request::HandOver { to: Some(id(1)) });
    cluster.pass(SETTLED);
    assert_eq!(cluster.leader(), 1);
    cluster
}

fn restart(cluster: &mut Cluster<Appender>, node: u64, own: &'static str) {
    cluster.stop(node);
    cluster.start(node, appender(own)).unwrap();
}

fn unready(cluster: &Cluster<Appender>) -> Vec<u64> {
    cluster.nodes.iter().filter(|(_, node)| node.health().ready.is_err()).map(|(id, _)| *id).collect()
}

fn answers(cluster: &mut Cluster<Appender>, node: u64) -> bool {
    matches!(
        cluster.ask(node, Caller::Client, Request::Query { query: "length".into() }),
        Reply::Answer { .. }
    )
}

/// Lets time pass, and checks a condition at short intervals.
fn always(cluster: &mut Cluster<Appender>, holds: impl Fn(Vec<u64>) -> bool) {
    for _ in 0..500 {
        cluster.pass(SETTLED / 500);
        assert!(holds(unready(cluster)), "unready: {:?}", unready(cluster));
    }
}

/// Makes the nodes ignore polls, as those of release 0.1.4 do.
fn drop_polls(cluster: &mut Cluster<Appender>) {
    cluster.loses = Box::new(|_, message| {
        (1..=3).any(|from| {
            matches!(compat::message::decode(id(from), message.clone()), PeerMessage::HashPoll(_))
        })
    });
}

#[test]
fn only_the_minority_leaves_the_service_whichever_node_leads() {
    for (texts, command, minority) in [
        (&["a", "a", "x"][..], "small", &[3][..]),
        (&["x", "a", "a"], "small", &[1]),
        (&["x", "a", "a"], "large", &[1]),
        (&["x", "x", "a", "a", "a"], "small", &[1, 2]),
    ] {
        let mut cluster = cluster(texts);
        cluster.execute(command);
        always(&mut cluster, |unready| unready.iter().all(|node| minority.contains(node)));
        assert_eq!(unready(&cluster), minority);
        assert_eq!(cluster.nodes[&minority[0]].health().ready, Err(NotReady::Diverged));
        assert!(cluster.nodes[&minority[0]].machine_status().difference.is_some());
        for node in 1..=3 {
            assert_eq!(answers(&mut cluster, node), !minority.contains(&node));
        }
        assert!(!minority.contains(&cluster.leader()));
        let transfer = Request::HandOver { to: Some(id(minority[0])) };
        let reply = cluster.ask(cluster.leader(), Caller::Operator, transfer);
        assert_eq!(reply, Reply::Rejected(Rejection::NoSuccessor));
    }
}

#[test]
fn another_order_or_no_majority_takes_no_node_out_of_service() {
    for texts in [["ab", "ab", "ba"], ["a", "b", "c"]] {
        let mut cluster = cluster(&texts);
        cluster.execute("small");
        always(&mut cluster, |unready| unready.is_empty());
        assert!(cluster.nodes[&3].machine_status().difference.is_some());
        restart(&mut cluster, 3, texts[2]);
        cluster.pass(SETTLED);
        assert!(unready(&cluster).is_empty() && answers(&mut cluster, 3));
    }
}

#[test]
fn follower_of_a_diverged_leader_stays_ready_while_its_witness_is_down() {
    let mut cluster = cluster(&["x", "a", "a"]);
    cluster.stop(3);
    cluster.execute("small");
    always(&mut cluster, |unready| unready.is_empty());
    cluster.start(3, appender("a")).unwrap();
    cluster.pass(SETTLED);
    assert_eq!(unready(&cluster), [1]);
}

#[test]
fn node_that_diverges_in_its_replay_is_never_ready() {
    for (node, has_witnesses) in [(1, true), (1, false), (3, true), (3, false)] {
        let mut cluster = cluster(&["a"; 3]);
        if !has_witnesses {
            drop_polls(&mut cluster);
        }
        cluster.execute("small");
        cluster.pass(SETTLED);
        restart(&mut cluster, node, "x");
        always(&mut cluster, |unready| unready == [node]);
        restart(&mut cluster, node, "a");
        cluster.pass(SETTLED);
        assert!(unready(&cluster).is_empty());
    }
}

#[test]
fn node_without_witnesses_stops_a_rollout_but_answers() {
    let mut cluster = cluster(&["a", "a", "x"]);
    drop_polls(&mut cluster);
    cluster.execute("small");
    cluster.pass(SETTLED);
    assert_eq!(unready(&cluster), [3]);
    assert!(answers(&mut cluster, 3));
}

#[test]
fn verdict_ends_when_a_quorum_has_the_same_state() {
    let repairs: [fn(&mut Cluster<Appender>); 3] = [
        |cluster| drop(cluster.execute("clear")),
        |cluster| restart(cluster, 1, "a"),
        |cluster| restart(cluster, 2, "x"),
    ];
    for repair in repairs {
        let mut cluster = cluster(&["x", "a", "a"]);
        cluster.execute("small");
        cluster.pass(SETTLED);
        repair(&mut cluster);
        cluster.pass(SETTLED);
        assert!(!unready(&cluster).contains(&1) && answers(&mut cluster, 1));
    }
}

#[test]
fn nodes_that_are_outvoted_in_turn_keep_a_quorum_in_service() {
    let mut cluster = cluster(&["a", "b", "c"]);
    cluster.execute("fill");
    cluster.pass(SETTLED);
    for (command, expected) in [("?c", &[3][..]), ("?b", &[]), ("?a", &[])] {
        cluster.execute(command);
        cluster.pass(Duration::from_secs(2));
        assert_eq!(unready(&cluster), expected, "after {command}");
    }
}
