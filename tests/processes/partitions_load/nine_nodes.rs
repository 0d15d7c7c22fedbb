//! The life of a larger cluster under a steady load, while a member of a consumer group reads.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::client::{GroupConsumer, GroupSettings};
use rivven_cluster::id::NodeId;
use rivven_cluster::partition::metadata::{Metadata, NodeState};
use rivven_cluster::quic::PartitionManager;

use super::{Load, PARTITIONING, TOPIC};
use crate::commands::succeeded;
use crate::support::Nodes;
use crate::waiting::until;

/// Pause after each batch, for 160 records per second.
const STEADY: Duration = Duration::from_millis(400);

#[test]
fn cluster_grows_to_nine_nodes_loses_one_and_restarts_without_a_failed_write() {
    let mut nodes = Nodes::prepare_up_to(9, PARTITIONING);
    for (node, peers) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        nodes.run_with_peers(node, &peers);
    }
    let load = Load::begin(&nodes, STEADY);
    let delivered = Arc::new(Mutex::new(BTreeSet::new()));
    load.runtime.spawn(consume(load.manager.clone(), delivered.clone()));

    for node in 4..=9 {
        nodes.run_with_peers(node, &[1, 3]);
    }
    load.runtime.block_on(load.manager.wait_for_nodes(9));
    succeeded(&nodes.operate(&["plan", "start"], 1));
    settle(&load, "the rebalance", |metadata| (1..=9).all(|node| matches!(held(metadata, node), 21 | 22)));

    let view = crate::support::text(&nodes.operate(&["health"], 1).stdout);
    assert!(view.contains("\n   9  ") && view.lines().all(|line| line.chars().count() <= 100), "{view}");

    succeeded(&nodes.operate(&["node", "drain", "2"], 1));
    settle(&load, "the drain", |metadata| held(metadata, 2) == 0);
    until("the removal", || nodes.operate(&["member", "remove", "2"], 1).status.success().then_some(()));

    for node in [1, 3, 4, 5, 6, 7, 8, 9] {
        let arguments = ["health", "--can-stop", &node.to_string()];
        until("a node to spare", || nodes.operate(&arguments, node).status.success().then_some(()));
        nodes.stop(node);
        nodes.run(node);
    }
    until("health", || nodes.operate(&["health"], 1).status.success().then_some(()));

    nodes.kill(5);
    let is_fenced = |metadata: &Metadata| metadata.node(id(5)).unwrap().state == NodeState::Fenced;
    until("the failover", || load.manager.with_metadata(is_fenced).then_some(()));
    nodes.run(5);
    settle(&load, "the return", |_| true);

    let written: Vec<Bytes> = load.fates.lock().unwrap().written.keys().cloned().collect();
    until("the deliveries", || {
        let delivered = delivered.lock().unwrap();
        written.iter().all(|value| delivered.contains(value)).then_some(())
    });
    let fates = load.fates.clone();
    load.end();
    let fates = fates.lock().unwrap();
    assert_eq!((fates.failed.len(), fates.unknown.len()), (0, 0));
}

async fn consume(manager: Arc<PartitionManager>, delivered: Arc<Mutex<BTreeSet<Bytes>>>) {
    let mut member = GroupConsumer::join(manager, "billing", TOPIC, GroupSettings::default()).await.unwrap();
    loop {
        match member.next().await {
            Ok(batch) => {
                delivered.lock().unwrap().extend(batch.records.iter().map(|read| read.record.value.clone()));
            }
            Err(failure) => eprintln!("the member: {failure}"),
        }
    }
}

/// Waits until nothing moves, all replicas are in sync, and the metadata is as `wanted`.
fn settle(load: &Load, what: &str, wanted: impl Fn(&Metadata) -> bool) {
    let is_settled = |metadata: &Metadata| {
        let mut partitions = metadata.all_partitions();
        metadata.plan().is_none()
            && partitions.all(|(_, it)| it.reassignment.is_none() && it.in_sync.len() == 3)
            && wanted(metadata)
    };
    until(what, || load.manager.with_metadata(is_settled).then_some(()));
}

fn held(metadata: &Metadata, node: u64) -> usize {
    metadata.partitions_of(id(node)).count()
}

fn id(node: u64) -> NodeId {
    NodeId::new(node).unwrap()
}
