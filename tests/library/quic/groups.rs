//! Consumer groups on three real nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::client::{
    GroupConsumer, GroupFailure, GroupPositions, GroupRecords, GroupSettings, StartAt,
};
use rivven_cluster::kv::{Operation, Range, Test, Transaction};
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::{NewTopic, PartitionManager, Producer, ProducerSettings};
use tokio::time::timeout;

use crate::quic::records::cluster;

const PATIENCE: Duration = Duration::from_secs(60);

async fn produce(partitions: &Arc<PartitionManager>, numbers: std::ops::Range<u32>) -> BTreeSet<Bytes> {
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    let values: BTreeSet<Bytes> = numbers.map(|number| format!("order/{number}").into()).collect();
    for value in values.clone() {
        producer.send(Record { key: None, value }).await.expect("it is written");
    }
    values
}

async fn join(partitions: &Arc<PartitionManager>) -> GroupConsumer {
    GroupConsumer::join(partitions.clone(), "billing", "orders", GroupSettings::default())
        .await
        .expect("it joins")
}

async fn next(member: &mut GroupConsumer) -> GroupRecords {
    timeout(PATIENCE, member.next()).await.expect("in time").expect("records")
}

/// Removes the records from those that are due. None may come twice.
fn tick_off(due: &mut BTreeSet<Bytes>, got: &GroupRecords) {
    for consumed in &got.records {
        assert!(due.remove(&consumed.record.value), "{consumed:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_record_is_delivered_once_across_rebalances() {
    let (_nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 4)).await.expect("it is created");
    let mut due = produce(&partitions, 0..40).await;
    let mut first = join(&partitions).await;
    tick_off(&mut due, &next(&mut first).await);
    let mut second = join(&partitions).await;
    let mut news = second.subscribe();
    // The member runs in its own task, and may have gained its partitions before the subscription.
    if second.partitions().is_empty() {
        timeout(PATIENCE, news.recv()).await.expect("in time").expect("it gains a partition");
    }
    partitions.add_partitions("orders", 2).await.expect("they are added");
    due.extend(produce(&partitions, 40..100).await);
    tick_off(&mut due, &next(&mut second).await);
    tick_off(&mut due, &next(&mut first).await);
    first.finish();
    first.close().await.expect("it leaves");
    while !due.is_empty() {
        tick_off(&mut due, &next(&mut second).await);
    }
    assert_eq!(timeout(PATIENCE, second.next_before_end()).await, Ok(Ok(None)));
    assert_eq!(second.partitions(), [0, 1, 2, 3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_and_position_are_committed_together_and_only_by_the_owner() {
    let (nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.expect("it is created");
    produce(&partitions, 0..1).await;
    let result = || Transaction::new().then(Operation::put("result", "1"));
    let positions = GroupPositions::new(partitions.clone(), "billing", "orders");
    let mut member = join(&partitions).await;
    let before = next(&mut member).await;
    assert!(!member.commit_with(result().when("other", Test::Present)).await.expect("it is executed").is_met);
    assert_eq!(positions.committed().await, Ok([(0, None)].into()));

    let start = positions.find(0, StartAt::Earliest).await.expect("it has a leader");
    positions.store(&[start]).await.expect("the group is reset");
    assert_eq!(member.commit_with(result()).await, Err(GroupFailure::Lost));
    assert_eq!(nodes.client(2).count(Range::key("result")).await, Ok(0));

    let again = next(&mut member).await;
    assert!(again.records == before.records && again.token > before.token);
    assert!(member.commit_with(result()).await.expect("it is executed").is_met);
    assert_eq!(nodes.client(2).count(Range::key("result")).await, Ok(1));
    assert_eq!(positions.committed().await, Ok([(0, Some(again.position))].into()));
}
