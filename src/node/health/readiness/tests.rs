//! When whole nodes in memory report that they are ready.

use core::assert_matches;

use super::*;
use crate::application::kv::KeyValue;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::request::NodeRequest;
use crate::node::tests::cluster::{Cluster, id};
use crate::node::tests::start_with_replicas;
use crate::node::{Caller, Config, Health, Lane, Limits, Reply, Request};
use crate::partition::metadata::{Command, TopicSpec};

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(10);

fn ready(cluster: &Cluster<KeyValue>, node: u64) -> Result<(), NotReady> {
    cluster.nodes[&node].health().ready
}

fn three() -> Cluster<KeyValue> {
    Cluster::form(vec![KeyValue::default(); 3])
}

fn follower(cluster: &Cluster<KeyValue>) -> u64 {
    cluster.leader() % 3 + 1
}

fn order(cluster: &mut Cluster<KeyValue>, command: Command) {
    let request = Request::Propose(Proposal::Metadata(Box::new(command)));
    let reply = cluster.ask(cluster.leader(), Caller::Operator, request);
    assert_matches!(&reply, Reply::Ordered { answer, .. } if answer.is_ok());
}

/// Three nodes with one partition, of which these have the replicas.
fn with_partition(replicas: &[u64]) -> Cluster<KeyValue> {
    let mut cluster = Cluster::new(3, Limits::default(), ());
    for node in 1..=3 {
        start_with_replicas(&mut cluster, node);
    }
    cluster.pass(SECOND * 15);
    let spec = TopicSpec::for_test("orders", u16::try_from(replicas.len()).unwrap(), 1);
    let assignments = vec![replicas.iter().copied().map(id).collect()];
    order(&mut cluster, Command::CreateTopic { spec, assignments });
    cluster
}

#[test]
fn a_new_cluster_of_one_node_becomes_ready() {
    let mut cluster = Cluster::new(1, Limits::default(), ());
    cluster.start(1, KeyValue::default()).unwrap();
    let health = |cluster: &mut Cluster<KeyValue>| {
        let reply = cluster.ask(1, Caller::Client, NodeRequest::Health.into());
        Health::from_reply(&reply).unwrap().ready
    };
    assert_eq!(ready(&cluster, 1), Err(NotReady::NoCluster));
    cluster.pass(SECOND * 10);
    assert_eq!(health(&mut cluster), Ok(()));
}

#[test]
fn a_restarted_follower_is_not_ready_until_it_has_the_entries_or_the_snapshot_that_it_lacks() {
    for (lane, snapshot_entries) in [(Lane::Log, 1_000_000), (Lane::Snapshot, 10)] {
        let limits = Limits { snapshot_entries, retained_entries: 0, ..Limits::default() };
        let mut cluster = Cluster::form_with(limits, vec![KeyValue::default(); 3]);
        let slow = follower(&cluster);
        cluster.stop(slow);
        cluster.pass(SECOND * 3);
        assert_eq!(cluster.propose(&"command".into(), 40), 40);
        cluster.pass(SECOND * 3);
        cluster.start(slow, KeyValue::default()).unwrap();
        cluster.loses = Box::new(move |to, message| to == slow && message.lane() == lane);
        for _ in 0..1000 {
            cluster.pass(STEP);
            assert!(ready(&cluster, slow).is_err(), "{lane:?}");
        }
        assert_matches!(ready(&cluster, slow), Err(NotReady::Behind(40..)), "{:?}", ready(&cluster, slow));
        cluster.loses = Box::new(|_, _| false);
        cluster.pass(SECOND * 15);
        assert_eq!(ready(&cluster, slow), Ok(()), "{lane:?}");
    }
}

#[test]
fn a_follower_that_falls_behind_stops_being_ready() {
    let mut cluster = three();
    let slow = follower(&cluster);
    cluster.loses = Box::new(move |to, message| to == slow && message.lane() == Lane::Log);
    cluster.execute("command");
    cluster.pass(SECOND * CAUGHT_UP_FOR_INTERVALS);
    assert_matches!(ready(&cluster, slow), Err(NotReady::Behind(_)), "{:?}", ready(&cluster, slow));
}

#[test]
fn nodes_stay_ready_through_a_failover_but_not_without_a_quorum() {
    let mut cluster = with_partition(&[1, 2, 3]);
    cluster.stop(cluster.leader());
    for _ in 0..3000 {
        cluster.pass(STEP);
        for node in cluster.nodes.keys() {
            assert_eq!(ready(&cluster, *node), Ok(()));
        }
    }
    let last = cluster.leader();
    cluster.stop(*cluster.nodes.keys().find(|node| **node != last).unwrap());
    cluster.pass(SECOND * (CAUGHT_UP_FOR_INTERVALS + 2));
    assert_eq!(ready(&cluster, last), Err(NotReady::NoLeader));
}

#[test]
fn a_learner_is_ready_only_if_it_is_meant_to_be_one() {
    let mut cluster = three();
    cluster.start_with(Config { votes: false, ..cluster.config(4) }, KeyValue::default()).unwrap();
    cluster.pass(SECOND * 15);
    assert_eq!(ready(&cluster, 4), Ok(()));
    cluster.start(5, KeyValue::default()).unwrap();
    let mut reasons = Vec::new();
    while let Err(reason) = ready(&cluster, 5) {
        assert!(reasons.len() < 2000, "{reason}");
        reasons.push(reason);
        cluster.pass(STEP);
    }
    assert!(reasons.contains(&NotReady::AwaitsPromotion));
    assert!(cluster.nodes[&5].membership().unwrap().is_voter(id(5)));
}

#[test]
fn a_restarted_node_is_not_ready_until_it_is_in_sync_again() {
    // After the short break, the node is still in the ISR as the process that it was before.
    for break_time in [STEP, SECOND * 20] {
        let mut cluster = with_partition(&[1, 2, 3]);
        let slow = if cluster.leader() == 3 { 2 } else { 3 };
        cluster.stop(slow);
        cluster.pass(break_time);
        start_with_replicas(&mut cluster, slow);
        cluster.loses = Box::new(|to, message| to == 1 && message.lane() == Lane::Records);
        for _ in 0..2000 {
            cluster.pass(STEP);
            assert!(ready(&cluster, slow).is_err(), "{break_time:?}");
        }
        assert_eq!(ready(&cluster, slow), Err(NotReady::OutOfSync(1)));
        cluster.pass(SECOND * 10);
        assert_eq!(ready(&cluster, slow), Err(NotReady::CopyStalled(1)));
        cluster.loses = Box::new(|_, _| false);
        cluster.pass(SECOND * 20);
        assert_eq!(ready(&cluster, slow), Ok(()));
    }
}

#[test]
fn a_replica_that_is_being_added_does_not_make_its_node_unready() {
    let mut cluster = with_partition(&[1, 2]);
    cluster.loses = Box::new(|_, message| message.lane() == Lane::Records);
    let metadata = cluster.nodes[&cluster.leader()].metadata();
    let (partition, epoch) = metadata.all_partitions().map(|(id, record)| (id, record.epoch)).next().unwrap();
    order(&mut cluster, Command::StartReassignment { partition, epoch, target: vec![id(1), id(3)] });
    assert!(cluster.nodes[&3].metadata().partition(partition).unwrap().adding().eq([id(3)]));
    assert_eq!(ready(&cluster, 3), Ok(()));
}

#[test]
fn learner_forgets_a_silent_leader() {
    let mut cluster = three();
    cluster.start_with(Config { votes: false, ..cluster.config(4) }, KeyValue::default()).unwrap();
    cluster.pass(SECOND * 15);
    let leader = Some(id(cluster.leader()));
    for _ in 0..1000 {
        cluster.pass(STEP);
        assert_eq!(cluster.nodes[&4].core.cx.leader(), leader);
    }
    cluster.loses = Box::new(|to, _| to == 4);
    cluster.pass(SECOND);
    assert_eq!(cluster.nodes[&4].status().raft.unwrap().leader, None);
    cluster.loses = Box::new(|_, _| false);
    cluster.pass(SECOND);
    assert_eq!(cluster.nodes[&4].core.cx.leader(), leader);
}
