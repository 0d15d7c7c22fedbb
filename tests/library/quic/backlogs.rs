//! Consumer groups with a backlog, on three real nodes.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{GroupOptions, GroupPositions, NewTopic, ProducerSettings, StartAt};
use rivven_cluster::id::Offset;
use rivven_cluster::kv::Transaction;
use rivven_cluster::proto::partition::records::Record;
use rivven_cluster::testing::TestCluster;
use rivven_cluster::{GroupConsumer, PartitionManager, Producer};
use tokio::time::timeout;

use crate::quic::records::cluster;

const PATIENCE: Duration = Duration::from_secs(60);

/// Starts a cluster with ten records in one partition.
async fn with_backlog() -> (TestCluster, Arc<PartitionManager>) {
    let (nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    for _ in 0..10 {
        producer.send(Record { key: None, value: "order".into() }).await.expect("it is written");
    }
    (nodes, partitions)
}

async fn join(partitions: &Arc<PartitionManager>, mut options: GroupOptions) -> GroupConsumer {
    options.records_max = 4;
    GroupConsumer::join_with(partitions.clone(), "billing", "orders", options).await.expect("it joins")
}

async fn next(member: &mut GroupConsumer) -> Vec<u64> {
    let got = timeout(PATIENCE, member.next()).await.expect("in time").expect("records");
    got.records.iter().map(|read| read.offset.value()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_commits_in_parts_and_starts_at_a_supplied_position() {
    let (_nodes, partitions) = with_backlog().await;
    let positions = GroupPositions::new(partitions.clone(), "billing", "orders");
    let committed =
        async || positions.committed().await.expect("it answers")[&0].as_ref().map(|it| it.offset().value());
    let mut member = join(&partitions, GroupOptions::default()).await;
    assert_eq!(next(&mut member).await, [0, 1, 2, 3]);
    assert_eq!(member.lag(), [(0, 6)].into());
    member.commit_before(Offset::new(2), Transaction::new()).await.expect("it commits");
    assert_eq!(committed().await, Some(2));
    assert_eq!(next(&mut member).await, [2, 3]);
    assert_eq!(next(&mut member).await, [4, 5, 6, 7]);
    member.finish_before(Offset::new(5));
    member.close().await.expect("it leaves");
    assert_eq!(committed().await, Some(5));

    let stored = positions.find(0, StartAt::Offset(Offset::new(8))).await.expect("it has a leader");
    let lookup = move |_, _| std::future::ready(Ok::<_, !>(Some(stored.clone())));
    let mut member = join(&partitions, GroupOptions::default().with_positions(lookup)).await;
    assert_eq!(next(&mut member).await, [8, 9]);
    member.finish_before(Offset::new(9));
    let again = member.next().await.expect("the rest");
    member.finish_before(again.records[0].offset);
    member.close().await.expect("it leaves");
    assert_eq!(committed().await, Some(9));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_stops_polling_is_evicted_and_rejoins() {
    let (_nodes, partitions) = with_backlog().await;
    let mut options = GroupOptions::default();
    options.poll_interval_max = Some(Duration::from_millis(500));
    let mut hung = join(&partitions, options).await;
    let taken = timeout(PATIENCE, hung.next()).await.expect("in time").expect("records");
    let mut other = join(&partitions, GroupOptions::default()).await;
    assert_eq!(next(&mut other).await, [0, 1, 2, 3]);
    assert!(!hung.owns(&taken));
    other.finish();
    other.close().await.expect("it leaves");
    assert_eq!(next(&mut hung).await, [4, 5, 6, 7]);
}
