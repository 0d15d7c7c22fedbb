//! Which generations stop a node, whom it believes, and how a stop is undone.

use core::assert_matches;

use super::*;
use crate::application::access::{Change, Revocation};
use crate::application::kv::KeyValue;
use crate::base::id::BootId;
use crate::base::time::WallSeconds;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::request::NodeRequest;
use crate::node::tests::cluster::{Cluster, id, name};
use crate::node::{Caller, Halt, Input, Limits, Rejection, Reply, Request, StartError, compat};
use crate::raft::Step;

const SECOND: Duration = Duration::from_secs(1);
const NONE: [u64; 0] = [];

fn three() -> Cluster<KeyValue> {
    Cluster::form(vec![KeyValue::default(), KeyValue::default(), KeyValue::default()])
}

fn start(cluster: &mut Cluster<KeyValue>, node: u64) {
    cluster.start(node, KeyValue::default()).unwrap();
}

/// Recovers a stopped node, at a time in 2026.
fn recover(cluster: &mut Cluster<KeyValue>, node: u64, later: u32) {
    let durable = &mut cluster.disk(node).durable;
    durable.apply(&durable.survive_at(id(node), WallSeconds(200_000_000 + later)).unwrap().batch);
}

fn superseded(cluster: &Cluster<KeyValue>) -> Vec<u64> {
    let stopped = cluster.nodes.iter().filter(|(_, node)| matches!(node.halted(), Some(Halt::Superseded(_))));
    stopped.map(|(number, _)| *number).collect()
}

/// Returns three nodes, of which 2 and 3 have met the recovered node 1.
fn after_reunion() -> Cluster<KeyValue> {
    let mut cluster = three();
    cluster.stop(1);
    recover(&mut cluster, 1, 0);
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    cluster
}

#[test]
fn lost_majority_stops_for_good_and_keeps_its_data() {
    let mut cluster = after_reunion();
    assert_eq!((superseded(&cluster), cluster.leader()), (vec![2, 3], 1));
    let old = cluster.nodes[&2].lineage().unwrap();
    let new = cluster.nodes[&1].lineage().unwrap();
    assert!(new.continues(&old) && !old.continues(&new));
    cluster.stop(2);
    let refused = cluster.start(2, KeyValue::default());
    assert_matches!(refused, Err(StartError::Superseded(stop)) if stop.by == new);
}

#[test]
fn resumed_nodes_serve_again_until_they_meet_the_later_generation() {
    let mut cluster = after_reunion();
    for node in 1..=3 {
        cluster.stop(node);
    }
    assert_eq!(cluster.disk(1).durable.resume(), None);
    for node in [2, 3] {
        let durable = &mut cluster.disk(node).durable;
        durable.apply(&durable.resume().unwrap());
        start(&mut cluster, node);
    }
    cluster.pass(SECOND * 10);
    cluster.execute("still here");
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    assert_eq!(superseded(&cluster), [2, 3]);
}

#[test]
fn exactly_one_of_two_recovered_survivors_goes_on() {
    for later in [0, 60] {
        let mut cluster = three();
        for node in 1..=3 {
            cluster.stop(node);
        }
        for (node, later) in [(1, later), (2, 0)] {
            recover(&mut cluster, node, later);
            start(&mut cluster, node);
        }
        cluster.pass(SECOND * 10);
        let stopped = superseded(&cluster);
        assert!(stopped == [2] || (stopped == [1] && later == 0), "{stopped:?} after {later} s");
    }
}

#[test]
fn recovery_of_a_superseded_node_takes_the_cluster_back_even_with_a_slow_clock() {
    let mut cluster = three();
    cluster.stop(1);
    recover(&mut cluster, 1, 3600);
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    cluster.stop(2);
    recover(&mut cluster, 2, 0);
    start(&mut cluster, 2);
    cluster.pass(SECOND * 10);
    assert_eq!(superseded(&cluster), [1, 3]);
}

#[test]
fn revoked_former_member_stops_when_it_meets_the_restored_node() {
    let mut cluster = three();
    for node in 1..=3 {
        cluster.stop(node);
    }
    let durable = &mut cluster.disk(1).durable;
    let restore = durable.plan_forced_recovery(id(1), id(1), WallSeconds(200_000_000), Origin::Restore, None);
    durable.apply(&restore.unwrap().batch);
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    let revoke = Change::Revoke(Revocation::Name("node-2".parse().unwrap()));
    cluster.ask(1, Caller::Operator, NodeRequest::ChangePolicy(revoke).into());
    assert!(cluster.nodes[&1].core.cx.is_name_revoked(id(2)));
    start(&mut cluster, 2);
    cluster.pass(SECOND * 10);
    assert_eq!(superseded(&cluster), [2]);
}

#[test]
fn recovery_of_a_superseded_node_continues_above_the_indexes_of_the_later_generation() {
    for later in [0, 3600, 7200] {
        let mut cluster = three();
        cluster.stop(1);
        recover(&mut cluster, 1, 3600);
        start(&mut cluster, 1);
        cluster.pass(SECOND * 10);
        let mistaken = cluster.stop(1);
        cluster.stop(2);
        recover(&mut cluster, 2, later);
        start(&mut cluster, 2);
        let position = |node: &crate::node::Node<KeyValue>| {
            (node.indexes().unwrap().last, node.standing().unwrap().term)
        };
        let (index, term) = position(&cluster.nodes[&2]);
        let (before, term_before) = position(&mistaken);
        assert!(index > before && term > term_before, "{later} s");
    }
}

fn later_lineage(cluster: &Cluster<KeyValue>) -> Lineage {
    let own = cluster.nodes.values().find_map(|node| node.lineage()).unwrap();
    Lineage::new(own.cluster(), "1.200000000.0".parse::<Lineage>().unwrap().generation())
}

fn deliver(cluster: &mut Cluster<KeyValue>, from: u64, to: u64, message: PeerMessage) {
    let message = compat::message::encode(message, id(from), BootId::default());
    cluster.input(to, Input::Message { from: id(from), message });
}

/// Lets a recovered node with this ID greet some members for 5 s, from an address that no member has.
fn greet_as_survivor(cluster: &mut Cluster<KeyValue>, survivor: u64, members: &[u64]) {
    for _ in 0..5 {
        for member in members.iter().copied() {
            let greeting = Greeting {
                lineage: later_lineage(cluster),
                origin: Origin::Recovery,
                initial_voters: None,
                address: name(99),
                dialed: name(member),
                is_response: false,
                knows_recipient: false,
            };
            deliver(cluster, survivor, member, PeerMessage::Greeting(Box::new(greeting)));
        }
        cluster.pass(SECOND);
    }
}

#[test]
fn copy_that_has_run_beside_its_original_stays_a_copy_across_restarts() {
    let mut cluster = three();
    greet_as_survivor(&mut cluster, 1, &[2]);
    cluster.ask(2, Caller::Operator, NodeRequest::Snapshot.into());
    let snapshot = cluster.disk(2).durable.snapshot.clone().unwrap();
    let (state, _) = ClusterState::restore(&snapshot.state).unwrap();
    assert_eq!(state.coexistence().coexisting_members_of(later_lineage(&cluster).generation()).count(), 3);
    for node in 1..=3 {
        cluster.stop(node);
    }
    start(&mut cluster, 2);
    start(&mut cluster, 3);
    greet_as_survivor(&mut cluster, 1, &[2, 3]);
    assert_eq!(superseded(&cluster), NONE);
    cluster.execute("still here");
}

#[test]
fn node_that_starts_alone_knows_a_copy_from_the_uncommitted_end_of_its_log() {
    let mut cluster = three();
    greet_as_survivor(&mut cluster, 1, &[2]);
    for node in 1..=3 {
        cluster.stop(node);
    }
    start(&mut cluster, 2);
    cluster.pass(SECOND);
    assert!(cluster.nodes[&2].cluster_state().coexistence().is_empty());
    greet_as_survivor(&mut cluster, 1, &[2]);
    assert_eq!(superseded(&cluster), NONE);
}

#[test]
fn halt_that_arrives_with_its_first_report_can_still_be_refuted() {
    let mut cluster = three();
    let by = later_lineage(&cluster);
    let report = Sighting { generation: by.generation(), coexisting: [id(2)].into(), displaced: Some(id(1)) };
    cluster.stop(2);
    deliver(&mut cluster, 2, 3, PeerMessage::Sighting(Box::new(report)));
    deliver(&mut cluster, 2, 3, PeerMessage::Superseded(by));
    cluster.pass(SECOND * 15);
    assert_eq!(superseded(&cluster), NONE);
    cluster.execute("still here");
}

#[test]
fn below_level_7_a_restarted_node_learns_of_a_copy_from_another_member() {
    let limits = Limits { feature_level_max: 6, ..Limits::default() };
    let mut cluster = Cluster::form_with(limits, (0..3).map(|_| KeyValue::default()).collect());
    let last = cluster.nodes[&3].indexes().unwrap().last;
    greet_as_survivor(&mut cluster, 1, &[2]);
    assert_eq!(
        cluster.nodes[&3].indexes().unwrap().last,
        last,
        "an earlier release could not apply the entry"
    );
    cluster.stop(1);
    cluster.stop(3);
    start(&mut cluster, 3);
    greet_as_survivor(&mut cluster, 1, &[3]);
    assert_eq!(superseded(&cluster), NONE);
}

#[test]
fn node_that_is_cut_off_from_a_member_hears_the_objection_of_another_one() {
    let mut cluster = three();
    cluster.cuts = vec![(1, 2), (2, 1)];
    greet_as_survivor(&mut cluster, 1, &[2]);
    assert_eq!(superseded(&cluster), NONE);
}

#[test]
fn members_do_not_follow_a_node_that_halts_without_hearing_their_objection() {
    let mut cluster = three();
    cluster.cuts = vec![(1, 2), (3, 2)];
    cluster.pass(SECOND * 3);
    greet_as_survivor(&mut cluster, 1, &[2]);
    assert_eq!(superseded(&cluster), [2]);
}

#[test]
fn survivor_that_only_a_follower_sees_blocks_changes_at_once_and_then_halts_all_members() {
    let mut cluster = three();
    cluster.stop(1);
    cluster.pass(SECOND * 3);
    let leader = cluster.leader();
    let follower = if leader == 2 { 3 } else { 2 };
    let greeting = Greeting {
        lineage: later_lineage(&cluster),
        origin: Origin::Recovery,
        initial_voters: None,
        address: name(99),
        dialed: name(follower),
        is_response: false,
        knows_recipient: false,
    };
    deliver(&mut cluster, 1, follower, PeerMessage::Greeting(Box::new(greeting)));
    cluster.pass(Duration::ZERO);
    let reply = cluster.ask(leader, Caller::Client, Request::Propose(Proposal::Command("lost".into())));
    assert_eq!(reply, Reply::Rejected(Rejection::Busy));
    cluster.pass(SECOND * 4);
    assert_eq!(superseded(&cluster), [2, 3]);
}

#[test]
fn removed_node_halts_no_member_even_one_that_has_missed_the_removal() {
    let mut cluster = Cluster::form((0..5).map(|_| KeyValue::default()).collect());
    cluster.stop(4);
    cluster.stop(5);
    cluster.pass(SECOND * 3);
    let remove = Request::ChangeMembers(vec![Step::Remove(id(5))]);
    assert_matches!(cluster.ask(cluster.leader(), Caller::Operator, remove), Reply::Done { .. });
    cluster.pass(SECOND);
    cluster.stop(2);
    cluster.stop(3);
    cluster.pass(SECOND * 5);
    start(&mut cluster, 4);
    cluster.loses = Box::new(|_, message| matches!(message, crate::node::Message::Raft(_)));
    greet_as_survivor(&mut cluster, 5, &[1, 4]);
    assert_eq!(superseded(&cluster), NONE);
}

#[test]
fn halt_of_an_earlier_release_is_followed_unless_the_generation_is_known_as_a_copy() {
    for is_copy in [false, true] {
        let mut cluster = three();
        if is_copy {
            greet_as_survivor(&mut cluster, 1, &[2]);
        }
        let by = later_lineage(&cluster);
        deliver(&mut cluster, 3, 2, PeerMessage::Superseded(by));
        cluster.pass(SECOND * 4);
        assert_eq!(superseded(&cluster).contains(&2), !is_copy);
    }
}
