//! Clusters whose nodes run other binaries, or later versions of the same one.

use core::assert_matches;

use bytes::Bytes;

use super::*;
use crate::application::state_machine::{Context, RestoreError, StateMachine};
use crate::base::id::LogIndex;
use crate::cluster_state::session::Proposal;
use crate::node::Message;
use crate::node::tests::cluster::Cluster;
use crate::node::tests::{formed, id, leader, start};
use crate::node::{Caller, Durable, Halt, Reply, Request, StartError};
use crate::raft::Role;

/// A list of commands, each with the version by which it was executed.
#[derive(Clone, Debug)]
struct List {
    rules: Rules,
    executed: Vec<String>,
}

fn list(rules: Rules) -> List {
    List { rules, executed: Vec::new() }
}

impl StateMachine for List {
    fn rules(&self) -> Rules {
        self.rules.clone()
    }

    fn raised(&mut self, context: &Context) {
        self.executed.push(format!("raised to {}", context.version));
    }

    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        unreachable!("nodes call apply_in")
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.executed.push(format!("{} by {}", String::from_utf8_lossy(command), context.version));
        self.executed.last().unwrap().clone().into()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        self.executed.join(",").into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let text = String::from_utf8_lossy(snapshot);
        self.executed = text.split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect();
        Ok(())
    }
}

fn store(latest: u16) -> List {
    list(Rules::new("store", 1..=latest))
}

fn in_force(cluster: &Cluster<List>, node: u64) -> Option<RulesInForce> {
    cluster.nodes[&node].machine_status().in_force
}

/// Replaces the binary of a node.
fn upgrade(cluster: &mut Cluster<List>, node: u64, binary: List) {
    cluster.stop(node);
    cluster.start(node, binary).unwrap();
    cluster.pass(Duration::from_secs(10));
}

#[test]
fn version_activates_when_last_member_supports_it() {
    let mut cluster = Cluster::form(vec![store(1), store(1), store(1)]);
    assert_eq!(cluster.execute("a"), "a by 1");
    for node in [1, 2] {
        upgrade(&mut cluster, node, store(2));
        assert_eq!(cluster.execute("b"), "b by 1");
    }
    let waiting: Vec<NodeId> =
        cluster.nodes.values().flat_map(|node| node.machine_status().waits_for).collect();
    assert!(waiting.iter().all(|node| node.value() == 3), "{waiting:?}");
    upgrade(&mut cluster, 3, store(2));
    assert_eq!(cluster.execute("c"), "c by 2");
    cluster.pass(Duration::from_secs(1));
    for node in 1..=3 {
        assert_eq!(
            cluster.nodes[&node].state_machine().executed,
            ["a by 1", "b by 1", "b by 1", "raised to 2", "c by 2"]
        );
    }
    // The earlier binary cannot go on, and has not touched the folder.
    cluster.stop(3);
    let refused = cluster.start(3, store(1)).unwrap_err();
    assert_matches!(refused, StartError::OtherRules(OtherRules::Version { version: 2, .. }), "{refused}");
    cluster.start(3, store(2)).unwrap();
}

#[test]
fn snapshot_records_active_version() {
    let mut cluster = Cluster::form(vec![store(2)]);
    cluster.execute("a");
    assert_eq!(in_force(&cluster, 1), Some(RulesInForce::new("store", 2)));
    let reply = cluster.ask(1, Caller::Client, Request::snapshot());
    assert_matches!(reply, Reply::Rejected(crate::node::Rejection::Forbidden));
    cluster.ask(1, Caller::Operator, Request::snapshot());
    let status = cluster.nodes[&1].machine_status();
    assert!(status.snapshot > LogIndex::new(1), "{status:?}");
    cluster.stop(1);
    assert_matches!(cluster.start(1, store(1)), Err(StartError::OtherRules(_)));
    cluster.start(1, store(2)).unwrap();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.execute("b"), "b by 2");
}

#[test]
fn old_version_can_be_dropped_once_no_entry_needs_replay() {
    let mut cluster = Cluster::form(vec![store(1)]);
    cluster.execute("a");
    upgrade(&mut cluster, 1, store(2));
    cluster.execute("b");
    let third = || list(Rules::new("store", 2..=3));
    cluster.stop(1);
    let refused = cluster.start(1, third()).unwrap_err();
    assert_matches!(refused, StartError::OtherRules(OtherRules::Earlier { version: 1, .. }), "{refused}");
    cluster.start(1, store(2)).unwrap();
    cluster.pass(Duration::from_secs(10));
    cluster.ask(1, Caller::Operator, Request::snapshot());
    upgrade(&mut cluster, 1, third());
    assert_eq!(cluster.execute("c"), "c by 3");
}

#[test]
fn a_new_cluster_can_begin_with_a_later_version() {
    let late = || list(Rules::new("store", 3..=4));
    let mut cluster = Cluster::form(vec![late(), late(), late()]);
    assert_eq!(cluster.execute("a"), "a by 4");
    cluster.stop(2);
    cluster.start(2, late()).unwrap();
}

#[test]
fn node_with_different_state_machine_can_neither_start_nor_join() {
    let mut cluster = Cluster::form(vec![store(1), store(1), store(1)]);
    cluster.execute("a");
    cluster.stop(3);
    for other in [list(Rules::new("shop", 1..=1)), list(Rules::default())] {
        let refused = cluster.start(3, other).unwrap_err();
        assert_matches!(refused, StartError::OtherRules(OtherRules::Name { .. }), "{refused}");
    }
    cluster.start(3, store(1)).unwrap();
    cluster.start(4, list(Rules::new("shop", 1..=1))).unwrap();
    cluster.start(5, store(1)).unwrap();
    cluster.pass(Duration::from_secs(20));
    let members: Vec<u64> = cluster.nodes[&1].membership().unwrap().members().map(NodeId::value).collect();
    assert_eq!(members, [1, 2, 3, 5]);
    let refusal = cluster.nodes[&4].status().refusal.unwrap().to_string();
    assert!(refusal.contains("the state machine \"store\", but this binary runs \"shop\""), "{refusal}");
}

#[test]
fn refused_node_joins_with_the_right_binary_although_its_introduction_is_lost() {
    // The leader ignores the greeting of another state machine. It checks the version later, at the announcement.
    assert_joins_after_refusal_of(Rules::new("shop", 1..=1));
    assert_joins_after_refusal_of(Rules::new("store", 2..=2));
}

fn assert_joins_after_refusal_of(rules: Rules) {
    let mut cluster = Cluster::form(vec![store(1)]);
    cluster.start(2, list(rules)).unwrap();
    cluster.pass(Duration::from_secs(5));
    cluster.loses = Box::new(|_, message| matches!(message, Message::Forwarded { .. }));
    upgrade(&mut cluster, 2, store(1));
    assert!(!cluster.nodes[&1].membership().unwrap().contains(NodeId::new(2).unwrap()));
    cluster.loses = Box::new(|_, _| false);
    cluster.pass(Duration::from_secs(20));
    assert!(cluster.nodes[&1].membership().unwrap().contains(NodeId::new(2).unwrap()));
}

#[test]
fn nodes_with_different_state_machines_do_not_form_a_cluster() {
    let cluster = Cluster::form(vec![store(1), store(1), list(Rules::new("shop", 1..=1))]);
    for node in cluster.nodes.values() {
        assert_eq!(node.standing().map(|standing| standing.role).filter(|role| *role == Role::Leader), None);
        assert!(node.status().refusal.is_some());
    }
}

#[test]
fn the_first_command_of_a_new_cluster_runs_under_the_latest_common_version() {
    let mut cluster = Cluster::new(3, crate::node::Limits::default(), ());
    for (node, latest) in (1..).zip([5, 4, 5]) {
        cluster.start(node, store(latest)).unwrap();
    }
    let is_done = |cluster: &Cluster<List>| {
        cluster.replies.iter().any(|(_, reply)| matches!(reply, Reply::Done { .. }))
    };
    for node in (1..=3).cycle().take(2000) {
        let input = cluster.request(Caller::Client, Request::Propose(Proposal::Command("a".into())));
        cluster.input(node, input);
        cluster.pass(Duration::from_millis(2));
        if is_done(&cluster) {
            break;
        }
    }
    let executed = &cluster.nodes[&cluster.leader()].state_machine().executed;
    assert_eq!(executed[..4], ["raised to 2", "raised to 3", "raised to 4", "a by 4"]);
}

#[test]
fn founders_with_different_initial_states_form_a_cluster_only_after_a_correction() {
    let imported = List { executed: vec!["imported".to_owned()], ..store(1) };
    let mut cluster = Cluster::form(vec![store(1), store(1), imported]);
    for node in cluster.nodes.values() {
        assert_eq!(node.standing(), None);
        assert!(node.status().refusal.unwrap().to_string().contains("initial states"));
    }
    upgrade(&mut cluster, 3, store(1));
    assert_eq!(cluster.execute("a"), "a by 1");
}

#[test]
fn a_corrected_node_is_admitted_although_its_new_disk_has_a_lower_boot_number() {
    let mut cluster = Cluster::form(vec![store(1)]);
    let wrong = || list(Rules::new("shop", 1..=1));
    cluster.start(2, wrong()).unwrap();
    for _ in 0..3 {
        upgrade(&mut cluster, 2, wrong());
    }
    cluster.stop(2);
    cluster.disks.remove(&2);
    cluster.start(2, store(1)).unwrap();
    cluster.pass(Duration::from_secs(20));
    assert!(cluster.nodes[&1].membership().unwrap().contains(NodeId::new(2).unwrap()));
}

#[test]
fn a_state_machine_without_a_name_is_not_compared() {
    let mut cluster = Cluster::form(vec![list(Rules::default()), list(Rules::default())]);
    assert_eq!(cluster.execute("a"), "a by 1");
    assert_eq!(in_force(&cluster, 1), None);
    // It gets its name when all nodes have it.
    upgrade(&mut cluster, 1, store(1));
    assert_eq!(in_force(&cluster, 1), None);
    upgrade(&mut cluster, 2, store(1));
    assert_eq!(cluster.execute("b"), "b by 1");
    assert_eq!(in_force(&cluster, 1), Some(RulesInForce::new("store", 1)));
}

#[test]
fn binary_without_version_1_halts_on_unversioned_state() {
    let mut cluster = Cluster::form(vec![list(Rules::default())]);
    cluster.execute("a");
    cluster.start(2, list(Rules::new("store", 2..=2))).unwrap();
    cluster.pass(Duration::from_secs(20));
    let halted = cluster.nodes[&2].halted();
    assert_matches!(halted, Some(Halt::OtherRules(OtherRules::Earlier { version: 1, .. })));
}

#[test]
fn state_machine_can_be_renamed() {
    let mut cluster = Cluster::form(vec![store(1), store(1), store(1)]);
    let shop = || list(Rules::new("shop", 1..=1).formerly("store"));
    for node in 1..=3 {
        assert_eq!(in_force(&cluster, node), Some(RulesInForce::new("store", 1)));
        upgrade(&mut cluster, node, shop());
    }
    assert_eq!(in_force(&cluster, 1), Some(RulesInForce::new("shop", 1)));
    assert_eq!(cluster.execute("a"), "a by 1");
}

#[test]
fn binary_without_version_1_accepts_an_unversioned_snapshot_only_if_it_is_the_initial_one() {
    let versions = BinaryVersions::new(Rules::new("store", 2..=2));
    let mut snapshot = formed().snapshot.unwrap();
    assert_eq!(versions.check_snapshot(&snapshot), Ok(()));
    snapshot.at.index = BIRTH.index.next();
    assert_matches!(versions.check_snapshot(&snapshot), Err(OtherRules::Earlier { version: 1, .. }));
}

#[test]
fn founder_assumes_that_an_installed_snapshot_has_commands() {
    let mut cx = start(formed(), Instant::ORIGIN).core.cx;
    cx.snapshot.as_mut().unwrap().at.index = BIRTH.index.next();
    assert!(awaits_first_command(&cx));
    cx.stats.snapshots_installed = 1;
    assert!(!awaits_first_command(&cx));
}

#[test]
fn full_table_of_binaries_ignores_new_nodes_but_updates_known_ones() {
    let mut cx = leader().core.cx;
    let mut versions = BinaryVersions::default();
    let introduction = |latest| Introduction {
        boot: BootId::new(1),
        rules: store(latest).rules,
        initial_state: None,
        wants_reply: false,
    };
    for node in (2..).take(NODES_MAX + 1) {
        versions.handle_introduction(&mut cx, id(node), introduction(1));
    }
    assert_eq!(versions.peer_binaries.len(), NODES_MAX);
    versions.handle_introduction(&mut cx, id(2), introduction(2));
    assert_eq!(versions.rules_of(&cx, id(2)), Some(&store(2).rules));
}

#[test]
fn founder_awaits_a_bounded_number_of_introductions() {
    let mut node = start(Durable::default(), Instant::ORIGIN);
    let versions = &mut node.core.parts.binary_versions;
    versions.ignored_counts = (4..).take(NODES_MAX - 1).map(|other| (id(other), 1)).collect();
    assert_eq!(
        [2, 3].map(|other| versions.must_ignore_until_introduced(&mut node.core.cx, id(other))),
        [true, false]
    );
    assert_eq!(versions.ignored_counts.len(), NODES_MAX);
}
