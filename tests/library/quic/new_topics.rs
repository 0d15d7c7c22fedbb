//! A manager on one node uses the topics that a manager on another node has just changed.

use core::future::poll_fn;
use core::task::Poll;
use std::sync::Arc;

use rivven_cluster::client::{NewTopic, StartAt, TopicChanges};
use rivven_cluster::proto::partition::records::Record;
use rivven_cluster::testing::TestCluster;
use rivven_cluster::{Consumer, GroupConsumer, KeyValue, PartitionManager, Producer};

#[tokio::test]
async fn call_finds_what_was_created_before_it_began() {
    let cluster = TestCluster::start(3, KeyValue::default).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let open = async |node| {
        Arc::new(PartitionManager::open(cluster.client(node).clone(), Default::default()).await.unwrap())
    };
    let first = open(leader).await;
    let second = open(leader % 3 + 1).await;
    first.wait_for_nodes(3).await;
    for round in 0..21 {
        let topic = format!("t{round}");
        let producer = Producer::new(Arc::clone(&second), &topic, Default::default());
        let mut consumer = Consumer::new(Arc::clone(&second), &topic, 0, StartAt::Earliest);
        first.create_topic(NewTopic::new(&topic, 1)).await.unwrap();
        match round % 7 {
            0 => sends_keep_their_order(&producer).await,
            1 => assert_eq!(consumer.offsets().await.unwrap().end.value(), 0),
            2 => {
                drop(GroupConsumer::join(Arc::clone(&second), "g", &topic, Default::default()).await.unwrap())
            }
            3 => second.delete_topic(&topic).await.unwrap(),
            4 => second.configure_topic(&topic, TopicChanges::default()).await.unwrap(),
            5 => {
                first.add_partitions(&topic, 1).await.unwrap();
                producer.send_to(1, Record::default()).await.unwrap();
            }
            _ => {
                first.add_partitions(&topic, 1).await.unwrap();
                second.add_partitions(&topic, 1).await.unwrap();
                assert_eq!(second.partitions(&topic), Ok(3));
            }
        }
    }
    cluster.shutdown().await.unwrap();
}

/// Begins several sends, and lets the metadata arrive between them.
async fn sends_keep_their_order(producer: &Producer) {
    let mut sends = Vec::new();
    for _ in 0..50 {
        let mut send = Box::pin(producer.send(Record::default()));
        assert!(poll_fn(|context| Poll::Ready(send.as_mut().poll(context))).await.is_pending());
        sends.push(send);
        tokio::task::yield_now().await;
    }
    for (send, expected) in sends.into_iter().zip(0..) {
        assert_eq!(send.await.unwrap().offset.unwrap().value(), expected);
    }
}
