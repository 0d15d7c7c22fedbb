//! Which generations stop a node, whom it believes, and how a stop is undone.

use super::*;
use crate::application::access::{Change, Revocation};
use crate::application::kv::KeyValue;
use crate::base::id::{BootId, ClusterId};
use crate::base::time::WallSeconds;
use crate::formation::VoterSet;
use crate::node::protocol::request::NodeRequest;
use crate::node::tests::cluster::{Cluster, id, name};
use crate::node::{Halt, Input, Reply, Request, StartError, compat};
use crate::raft::Step;

const SECOND: Duration = Duration::from_secs(1);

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
    let (old, new) = (cluster.nodes[&2].lineage().unwrap(), cluster.nodes[&1].lineage().unwrap());
    assert!(new.continues(&old) && !old.continues(&new));
    cluster.stop(2);
    let refused = cluster.start(2, KeyValue::default());
    assert!(matches!(refused, Err(StartError::Superseded(stop)) if stop.by == new), "{refused:?}");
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
fn recovery_of_a_restored_node_still_counts_as_a_restore() {
    let mut cluster = three();
    cluster.stop(1);
    let durable = &mut cluster.disk(1).durable;
    let restore = durable.survive_from(id(1), id(1), WallSeconds(200_000_000), (Origin::Restore, None));
    durable.apply(&restore.unwrap().batch);
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    cluster.stop(1);
    recover(&mut cluster, 1, 60);
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    assert_eq!(cluster.nodes[&1].core.cx.cluster_state.descent().unwrap().origin, Origin::Restore);
}

#[test]
fn revoked_former_member_stops_when_it_meets_the_restored_node() {
    let mut cluster = three();
    for node in 1..=3 {
        cluster.stop(node);
    }
    let durable = &mut cluster.disk(1).durable;
    let restore = durable.survive_from(id(1), id(1), WallSeconds(200_000_000), (Origin::Restore, None));
    durable.apply(&restore.unwrap().batch);
    start(&mut cluster, 1);
    cluster.pass(SECOND * 10);
    let revoke = Change::Revoke(Revocation::Name("node-2".parse().unwrap()));
    cluster.ask(1, Caller::Operator, NodeRequest::ChangePolicy(revoke).into());
    assert!(is_revoked(&cluster.nodes[&1].core.cx, id(2)));
    start(&mut cluster, 2);
    cluster.pass(SECOND * 10);
    assert_eq!(superseded(&cluster), [2]);
}

#[test]
fn later_generation_is_believed_only_with_proof() {
    const REMOVED: u64 = 3;
    const STOPPED: u64 = 4;
    const STRANGER: u64 = 9;
    // The sender, how its generation began, whether it has answered at its address, and whether it has the cluster's ID.
    let cases = [
        ((STOPPED, Origin::Recovery, false, true), true),
        ((2, Origin::Recovery, false, true), false),
        ((1, Origin::Recovery, false, true), false),
        ((2, Origin::Restore, true, true), true),
        ((STOPPED, Origin::Restore, false, true), false),
        ((2, Origin::Recovery, true, false), false),
        ((STRANGER, Origin::Recovery, false, true), false),
        ((STRANGER, Origin::Restore, true, true), false),
        ((REMOVED, Origin::Recovery, true, true), false),
    ];
    for (case @ (from, origin, is_answer, has_the_id), stops) in cases {
        let mut cluster = Cluster::form((0..4).map(|_| KeyValue::default()).collect());
        let remove = Request::ChangeMembers(vec![Step::Remove(id(REMOVED))]);
        assert!(matches!(cluster.ask(cluster.leader(), Caller::Operator, remove), Reply::Done { .. }));
        cluster.pass(SECOND * 10);
        cluster.stop(STOPPED);
        let later = "1.200000000.0".parse::<Lineage>().unwrap().generation();
        let own = cluster.nodes[&1].lineage().unwrap().cluster();
        let greeting = Greeting {
            lineage: Lineage::new(if has_the_id { own } else { ClusterId::new(1) }, later),
            origin,
            founders: None,
            address: name(from),
            dialed: name(if is_answer { from } else { 1 }),
            is_answer,
            knows_recipient: false,
        };
        let message = PeerMessage::Greeting(Box::new(greeting));
        let message = compat::message::encode(message, id(from), BootId::default());
        cluster.input(1, Input::Message { from: id(from), message });
        cluster.settle();
        assert_eq!(superseded(&cluster).contains(&1), stops, "{case:?}");
    }
}

#[test]
fn node_with_other_founders_and_the_id_of_a_member_is_dialled_while_that_member_is_unreached() {
    let is_dialled = |cluster: &mut Cluster<KeyValue>, from: u64, founders: &[u64]| {
        let generation = cluster.nodes[&1].lineage().unwrap().generation();
        let greeting = Greeting {
            lineage: Lineage::new(ClusterId::new(1), generation),
            origin: Origin::Bootstrap,
            founders: VoterSet::new(founders.iter().copied().map(id).collect()),
            address: name(9),
            dialed: name(1),
            is_answer: false,
            knows_recipient: false,
        };
        let message = PeerMessage::Greeting(Box::new(greeting));
        let message = compat::message::encode(message, id(from), BootId::default());
        cluster.input(1, Input::Message { from: id(from), message });
        cluster.nodes[&1].core.cx.links.status().iter().any(|peer| peer.name == name(9))
    };
    let mut cluster = three();
    cluster.stop(3);
    assert!(!is_dialled(&mut cluster, 1, &[8]), "it has the ID of this node");
    assert!(!is_dialled(&mut cluster, 2, &[8]), "the member is connected");
    assert!(!is_dialled(&mut cluster, 3, &[1, 2, 3]), "it has the same founders");
    assert!(is_dialled(&mut cluster, 3, &[8]));
    start(&mut cluster, 3);
    cluster.settle();
    assert!(!is_dialled(&mut cluster, 3, &[8]), "the member has returned");
}
