//! A consumer deletes records only from the log to which its position refers, and a group can stop at records that are gone.

use core::assert_matches;
use core::time::Duration;
use std::sync::Arc;

use rivven_cluster::client::{GroupConsumer, GroupFailure, GroupOptions, GroupPositions, RecordPosition};
use rivven_cluster::id::Offset;
use rivven_cluster::partition::records::{OpaqueBatch, Record};
use rivven_cluster::partition::replicas::io::PartitionRequestError;
use rivven_cluster::quic::{
    ConsumeFailure, Consumer, NewTopic, PartitionError, PartitionManager, Producer, ProducerSettings,
    RouteBy, StartAt,
};

use crate::quic::records::cluster;

const TOPIC: &str = "jobs";
const RECORDS: u64 = 5;

/// Creates the topic, with one record in each batch.
async fn create(partitions: &Arc<PartitionManager>) {
    partitions.create_topic(NewTopic::new(TOPIC, 1)).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), TOPIC, ProducerSettings::default());
    for number in 0..RECORDS {
        producer.send(Record { key: None, value: number.to_string().into() }).await.expect("it is written");
    }
}

/// Reads all records, which fails if any were deleted.
async fn read_all(partitions: &Arc<PartitionManager>) -> (Consumer, RecordPosition) {
    let mut consumer = Consumer::new(partitions.clone(), TOPIC, 0, StartAt::Offset(Offset::new(0)));
    while consumer.position().is_none_or(|position| position.offset() < Offset::new(RECORDS)) {
        consumer.next().await.expect("the records are there");
    }
    let position = consumer.position().expect("it has read").clone();
    (consumer, position)
}

async fn assert_is_replaced(consumer: &mut Consumer) {
    let replaced = ConsumeFailure::Partition(PartitionError::TopicReplaced(TOPIC.to_owned()));
    assert_eq!(consumer.delete_before(Offset::new(RECORDS)).await, Err(replaced.clone()));
    assert_eq!(consumer.offsets().await, Err(replaced));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn position_in_a_deleted_topic_deletes_nothing_from_its_successor() {
    let (nodes, partitions) = cluster().await;
    create(&partitions).await;
    let (running, position) = read_all(&partitions).await;
    partitions.delete_topic(TOPIC).await.expect("it is deleted");
    create(&partitions).await;
    for mut consumer in [running, Consumer::resume(partitions.clone(), TOPIC, position)] {
        assert_is_replaced(&mut consumer).await;
        assert!(consumer.skip_to_valid().is_some());
        assert_eq!(consumer.next().await.expect("the records are there")[0].offset, Offset::new(0));
    }

    let (_, position) = read_all(&partitions).await;
    for _ in 0..2 {
        let mut resumed = Consumer::resume(partitions.clone(), TOPIC, position.clone());
        assert_eq!(resumed.delete_before(position.offset()).await, Ok(position.offset()));
        assert_eq!(resumed.position(), Some(&position));
        assert_eq!(partitions.delete_records(TOPIC, &position).await, Ok(position.offset()));
    }
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_takes_nothing_that_it_knew_of_a_deleted_topic_to_its_successor() {
    let (nodes, partitions) = cluster().await;
    create(&partitions).await;
    let (mut at_end, _) = read_all(&partitions).await;
    let mut unread = Consumer::new(partitions.clone(), TOPIC, 0, StartAt::Earliest);
    unread.offsets().await.expect("the leader answers");
    partitions.delete_topic(TOPIC).await.expect("it is deleted");

    // The second batch spans the end of the old log.
    partitions.create_topic(NewTopic::new(TOPIC, 1)).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), TOPIC, ProducerSettings::default());
    for count in [2, 10] {
        producer.send_batch(0, OpaqueBatch::new(1, count, vec![0])).await.expect("it is written");
    }
    let mut deleting = Consumer::new(partitions.clone(), TOPIC, 0, StartAt::Earliest);
    assert_eq!(deleting.delete_before(Offset::new(2)).await, Ok(Offset::new(2)));

    at_end.seek(StartAt::Earliest);
    assert!(unread.next_batches(Duration::ZERO).await.is_err() && unread.skip_to_valid().is_some());
    for mut consumer in [at_end, unread] {
        let batches = consumer.next_batches(Duration::ZERO).await.expect("the records are there");
        assert_eq!(Vec::from_iter(batches.iter().map(|batch| batch.first)), [Offset::new(2)]);
    }
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn position_in_another_cluster_deletes_nothing() {
    let ((nodes, partitions), (other_nodes, others)) = tokio::join!(cluster(), cluster());
    tokio::join!(create(&partitions), create(&others));
    let (_, position) = read_all(&partitions).await;
    let replaced = PartitionError::TopicReplaced(TOPIC.to_owned());
    assert_eq!(others.delete_records(TOPIC, &position).await, Err(replaced.into()));
    assert_is_replaced(&mut Consumer::resume(others.clone(), TOPIC, position)).await;
    read_all(&others).await;
    tokio::try_join!(nodes.shutdown(), other_nodes.shutdown()).expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_that_stops_at_a_deletion_reads_on_only_after_a_reset() {
    let (nodes, partitions) = cluster().await;
    create(&partitions).await;
    let positions = GroupPositions::new(partitions.clone(), "workers", TOPIC);
    let reset = async |to| {
        let position = positions.find(0, to).await.expect("it is in the log");
        positions.store(&[position]).await.expect("it is stored");
    };
    reset(StartAt::Offset(Offset::new(1))).await;
    let (_, read) = read_all(&partitions).await;
    partitions.delete_records(TOPIC, &read.before(Offset::new(3))).await.expect("they are deleted");

    let mut options = GroupOptions::default();
    options.stops_at_deletion = true;
    let join =
        async |group| GroupConsumer::join_with(partitions.clone(), group, TOPIC, options.clone()).await;
    let mut member = join("workers").await.expect("it joins");
    let gap = PartitionRequestError::OutOfRange { start: Offset::new(3), end: Offset::new(RECORDS) };
    let stopped = Err(GroupFailure::Partition { number: 0, failure: gap.into() });
    assert_eq!(member.next().await, stopped);
    assert_eq!(join("without-a-position").await.expect("it joins").next().await, stopped);
    reset(StartAt::Earliest).await;
    let records = loop {
        // The member may repeat the failure until it has noticed the reset.
        if let Ok(batch) = member.next().await {
            break batch.records;
        }
    };
    assert_eq!(records[0].offset, Offset::new(3));
    drop(member);
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_without_enough_replicas_times_out_beside_other_reads() {
    let (mut nodes, partitions) = cluster().await;
    let topics = [NewTopic { min_in_sync: Some(3), ..NewTopic::new(TOPIC, 1) }, NewTopic::new("other", 3)];
    for topic in topics {
        partitions.create_topic(topic).await.expect("it is created");
    }
    let leader =
        |topic, number| partitions.route(topic, RouteBy::Partition(number)).expect("it is led").leader;
    let beside =
        (0..3).find(|number| leader("other", *number) == leader(TOPIC, 0)).expect("each node leads one");
    let producer = |topic| Producer::new(partitions.clone(), topic, ProducerSettings::default());
    producer(TOPIC).send(Record::default()).await.expect("it is written");
    nodes.stop(if leader(TOPIC, 0).value() == 3 { 2 } else { 3 }).await.expect("it stops");

    let consumer = |topic, number| Consumer::new(partitions.clone(), topic, number, StartAt::Earliest);
    let mut deleting = consumer(TOPIC, 0);
    let mut reading = consumer("other", beside);
    let writing = producer("other");
    let trickle = async {
        for _ in 0..300 {
            writing.send_to(beside, Record::default()).await.expect("two replicas are enough");
            reading.next().await.expect("it is read");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let failure = tokio::select! {
        biased;
        deleted = deleting.delete_before(Offset::new(1)) => deleted.expect_err("a replica is missing"),
        () = trickle => panic!("the deletion has no deadline"),
    };
    let reason = PartitionRequestError::NotEnoughReplicas { in_sync: 2, min_in_sync: 3 }.to_string();
    assert_matches!(&failure, ConsumeFailure::TooLate(why) if why.contains(&reason), "{failure}");
    nodes.shutdown().await.expect("they stop");
}
