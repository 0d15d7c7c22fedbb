//! `PartitionManager` with three nodes in one process: its copy of the metadata stays current although leaders change
//! and nodes stop.

use std::assert_matches;
use std::time::Duration;

use rivven_cluster::node::Rejection;
use rivven_cluster::partition::metadata::{Delta, NodeState, Refusal};
use rivven_cluster::partition::planner::{PlanNode, Proof};
use rivven_cluster::quic::{
    ClientError, MetadataEvent, NewTopic, PartitionError, PartitionManager, PartitionSettings, RouteBy,
};

use super::records::cluster;
use crate::support::node as id;

const PATIENCE: Duration = Duration::from_secs(30);

/// Waits until the copy of the metadata fulfils a condition.
async fn until(partitions: &PartitionManager, is_so: impl Fn(&PartitionManager) -> bool) {
    let mut news = partitions.subscribe();
    let waiting = async {
        while !is_so(partitions) {
            // A subscriber that has missed events only needs to check again.
            let _ = news.recv().await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.expect("it comes about");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_are_created_routed_and_deleted_while_nodes_stop() {
    let (mut nodes, one) = cluster().await;
    let two = PartitionManager::open(nodes.client(2).clone(), PartitionSettings::default())
        .await
        .expect("it opens");
    let mut news = two.subscribe();
    let topic = one.create_topic(NewTopic::new("orders", 12)).await.expect("it is created");
    // The manager that created the topic knows it at once. The other one is notified.
    let first = one.route("orders", RouteBy::Partition(0)).expect("it is led");
    let told = tokio::time::timeout(PATIENCE, async {
        loop {
            if let Ok(MetadataEvent::Changed(_, Delta::Topic(told))) = news.recv().await {
                return told;
            }
        }
    });
    assert_eq!(told.await.expect("it is told"), topic);
    assert_eq!(two.route("orders", RouteBy::Partition(0)), Ok(first.clone()));
    assert_eq!(first.address, nodes.address(first.leader.value()));
    let by_key = two.route("orders", RouteBy::Key(b"customer 17")).expect("it is led");
    assert!(by_key.partition.number < 12);

    // Invalid requests are rejected with a reason.
    let unknown = PartitionError::TopicUnknown("payments".to_owned());
    assert_eq!(two.route("payments", RouteBy::Key(b"")), Err(unknown.clone()));
    assert_eq!(one.delete_topic("payments").await, Err(unknown));
    let beyond = two.route("orders", RouteBy::Partition(12));
    assert_matches!(beyond, Err(PartitionError::PartitionUnknown { partitions: 12, .. }));
    let wrong = one.create_topic(NewTopic::new("no name", 1)).await;
    assert_eq!(wrong, Err(Refusal::TopicName("no name".to_owned()).into()));
    let many = one.create_topic(NewTopic { replicas: Some(4), ..NewTopic::new("wide", 1) }).await;
    assert_matches!(many, Err(PartitionError::Assign(_)));
    let forbidden = one.set_draining(id(2), true).await;
    assert_eq!(forbidden, Err(ClientError::Rejected(Rejection::Forbidden).into()));

    // A plan with a node that has not joined yet, and the ring of the current nodes.
    let planned = one.plan(vec![PlanNode::new(id(4))]).expect("a plan");
    assert_eq!((planned.certificate.moves, planned.certificate.proof), (9, Proof::Minimal));
    assert_eq!(one.plan(Vec::new()).expect("a plan").changes, []);
    assert_eq!(one.ring().expect("a ring").len(), 3);

    // A node shuts down in order: others lead its partitions before it stops. Later it is fenced.
    one.add_partitions("orders", 3).await.expect("there are nodes");
    nodes.stop(3).await.expect("it stops");
    let leads = |manager: &PartitionManager, node| {
        manager.with_metadata(|metadata| {
            metadata.all_partitions().filter(|(_, found)| found.leader == Some(id(node))).count()
        })
    };
    until(&two, |two| leads(two, 3) == 0 && leads(two, 1) + leads(two, 2) == 15).await;
    let state = |manager: &PartitionManager| {
        manager.with_metadata(|metadata| metadata.node(id(3)).map(|record| record.state))
    };
    until(&two, |two| state(two) == Some(NodeState::Fenced)).await;
    let explained = two.explain(id(3)).await.expect("the leader explains");
    assert_eq!((explained.replicas, explained.leads), (15, 0));

    one.delete_topic("orders").await.expect("it is there");
    until(&two, |two| two.route("orders", RouteBy::Partition(0)).is_err()).await;
    nodes.shutdown().await.expect("they stop");
}
