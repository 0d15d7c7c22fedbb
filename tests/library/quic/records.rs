//! Producers and consumers with three nodes in one process: each record is there once, although leaders change and
//! nodes stop.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::id::{LeaderEpoch, Offset};
use rivven_cluster::node::{Partitioning, Reply, Request};
use rivven_cluster::partition::controller::Settings;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::records::{Record, RecordsError};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::io::{PartitionRequest, PartitionRequestError, Produce};
use rivven_cluster::quic::{
    ConsumeFailure, Consumer, NewTopic, PartitionError, PartitionManager, PartitionSettings, ProduceFailure,
    Producer, ProducerSettings, RouteBy, StartAt,
};
use rivven_cluster::testing::TestCluster;
use tokio::task::JoinSet;

use crate::quic::harness::{builder, poll, start};

const PATIENCE: Duration = Duration::from_secs(60);

/// Returns settings with which the controller fences a stopped node within seconds.
pub fn quick_fencing() -> Settings {
    Settings {
        beat_interval: Duration::from_millis(300),
        silence_max: Duration::from_secs(2),
        fence_delay: Duration::from_secs(2),
        ..Settings::default()
    }
}

/// Starts three nodes with partitions, and a manager on the client of node 1.
pub async fn cluster() -> (TestCluster, Arc<PartitionManager>) {
    let partitioning = Partitioning { settings: quick_fencing(), ..Partitioning::default() };
    let cluster =
        start(builder(3).configure(move |config| config.partitioning = Some(partitioning.clone()))).await;
    let partitions = PartitionManager::open(cluster.client(1).clone(), PartitionSettings::default());
    let partitions = partitions.await.expect("it opens");
    partitions.wait_for_nodes(3).await;
    (cluster, Arc::new(partitions))
}

fn record(value: String) -> Record {
    Record { key: None, value: value.into() }
}

/// Returns all records of a partition before this offset.
async fn read(partitions: &Arc<PartitionManager>, partition: u32, end: Offset) -> Vec<String> {
    let mut consumer = Consumer::new(partitions.clone(), "orders", partition, StartAt::Earliest);
    let mut values = Vec::new();
    while values.len() < usize::try_from(end.value()).expect("a short log") {
        let next = tokio::time::timeout(PATIENCE, consumer.next()).await.expect("in time");
        for consumed in next.expect("it is there") {
            assert_eq!(consumed.offset.value(), u64::try_from(values.len()).expect("a short log"));
            values.push(String::from_utf8(consumed.record.value.to_vec()).expect("text"));
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_are_stored_once_and_in_order_across_failover() {
    let (mut nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 2)).await.expect("it is created");
    let producer = Arc::new(Producer::new(partitions.clone(), "orders", ProducerSettings::default()));
    let mut sends = JoinSet::new();
    for partition in 0..2 {
        let producer = producer.clone();
        sends.spawn(async move {
            let mut last = None;
            for number in 0..300 {
                let written = producer.send_to(partition, record(format!("{number}"))).await;
                last = written.expect("it is written").offset;
                if number % 20 == 0 {
                    tokio::time::sleep(Duration::from_millis(30)).await;
                }
            }
            (partition, last.expect("it has a place"))
        });
    }
    // The leader of a partition stops while they produce, unless it is the node that answers metadata requests.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let leader =
        (0..2).map(|number| partitions.route("orders", RouteBy::Partition(number)).expect("led").leader);
    let leader = leader.max().expect("two");
    if leader.value() > 1 {
        nodes.stop(leader.value()).await.expect("it stops");
    }
    while let Some(done) = sends.join_next().await {
        let (partition, last) = done.expect("no panic");
        let values = read(&partitions, partition, last.plus(1)).await;
        let expected: Vec<String> = (0..300).map(|number| format!("{number}")).collect();
        assert_eq!(values, expected, "partition {partition}");
    }
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_produce_requests_fail_with_a_reason_and_write_nothing() {
    let (nodes, partitions) = cluster().await;
    let topic = NewTopic { min_in_sync: Some(2), ..NewTopic::new("orders", 1) };
    partitions.create_topic(topic).await.expect("it is created");
    let settings = ProducerSettings { timeout: Duration::from_secs(5), ..ProducerSettings::default() };
    let producer = Producer::new(partitions.clone(), "orders", settings);

    // Each kind of acknowledgement returns what it promises.
    let all = producer.send(record("all".to_owned())).await.expect("it is written");
    assert_eq!((all.partition.number, all.offset), (0, Some(Offset::new(0))));
    for (acks, place) in [(Acks::Leader, Some(Offset::new(1))), (Acks::None, None)] {
        let other = Producer::new(partitions.clone(), "orders", ProducerSettings { acks, ..settings });
        let written = other.send(record(format!("{acks:?}"))).await.expect("it is written");
        assert_eq!(written.offset, place);
    }
    assert_eq!(read(&partitions, 0, Offset::new(3)).await, ["all", "Leader", "None"]);

    // An unknown topic, an unknown partition, a record that is too large.
    let nowhere = Producer::new(partitions.clone(), "payments", settings);
    let failed = nowhere.send(record("lost".to_owned())).await;
    let unknown = PartitionError::TopicUnknown("payments".to_owned());
    assert_eq!(failed, Err(ProduceFailure::Partition(unknown)));
    let failed = producer.send_to(7, record("lost".to_owned())).await;
    assert_matches!(
        failed,
        Err(ProduceFailure::Partition(PartitionError::PartitionUnknown { partitions: 1, .. }))
    );
    let failed = producer.send(record("x".repeat(2 * 1024 * 1024))).await;
    assert_matches!(failed, Err(ProduceFailure::Refused(PartitionRequestError::TooLarge { .. })));

    // An offset beyond the end is rejected, and the consumer continues from another one.
    let mut consumer = Consumer::new(partitions.clone(), "orders", 0, StartAt::Offset(Offset::new(99)));
    let failed = consumer.next().await;
    let start = Offset::new(0);
    let end = Offset::new(3);
    assert_eq!(failed, Err(ConsumeFailure::Refused(PartitionRequestError::OutOfRange { start, end })));
    consumer.seek(StartAt::Latest);
    assert_eq!(consumer.next().await, Ok(Vec::new()));
    producer.send(record("news".to_owned())).await.expect("it is written");
    let news = consumer.next().await.expect("it is there");
    assert_eq!(news.iter().map(|consumed| consumed.offset.value()).collect::<Vec<_>>(), [3]);
    let offsets = consumer.offsets().await.expect("it is led");
    assert_eq!(
        (offsets.high_watermark, offsets.end, offsets.followers.len()),
        (Offset::new(4), Offset::new(4), 2)
    );

    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_report_invalid_requests_and_too_few_in_sync_replicas() {
    let (mut nodes, partitions) = cluster().await;
    let topic = NewTopic { min_in_sync: Some(2), ..NewTopic::new("orders", 1) };
    partitions.create_topic(topic).await.expect("it is created");
    let settings = ProducerSettings { timeout: Duration::from_secs(5), ..ProducerSettings::default() };
    let producer = Producer::new(partitions.clone(), "orders", settings);
    producer.send(record("one".to_owned())).await.expect("it is written");

    // The bytes are not valid records.
    let route = partitions.route("orders", RouteBy::Partition(0)).expect("it is led");
    let produce = Produce {
        acks: Acks::All,
        timeout: Duration::from_secs(1),
        count: 1,
        stamp: None,
        records: "no records at all".into(),
    };
    let partition = route.partition;
    let current = route.epoch;
    let ask = |epoch, ask| Request::Ask { partition, epoch: Some(epoch), ask };
    let request = ask(current, PartitionRequest::Produce(produce));
    let reply = nodes.client(1).request(&route.address, request).await.expect("it is answered");
    let malformed = PartitionRequestError::Malformed(RecordsError::Checksum);
    assert_eq!(reply, Reply::Told(Err(malformed)));

    // A client with older metadata than the leader, and one with newer metadata.
    let earlier = LeaderEpoch::new(current.value() - 1);
    for (epoch, error) in [
        (earlier, PartitionRequestError::EpochFenced { current }),
        (current.next(), PartitionRequestError::EpochUnknown { current }),
    ] {
        let request = ask(epoch, PartitionRequest::Offsets);
        let reply = nodes.client(1).request(&route.address, request).await.expect("it is answered");
        assert_eq!(reply, Reply::Told(Err(error)));
    }

    // One replica is down. That leaves enough replicas in sync for `orders`, but not for `strict`.
    let strict = NewTopic { min_in_sync: Some(3), ..NewTopic::new("strict", 1) };
    partitions.create_topic(strict).await.expect("it is created");
    let leads = |number: u64| {
        let led = ["orders", "strict"].map(|topic| partitions.route(topic, RouteBy::Partition(0)));
        led.iter().flatten().any(|route| route.leader.value() == number)
    };
    let goes = [3, 2].into_iter().find(|number| !leads(*number)).unwrap_or(3);
    nodes.stop(goes).await.expect("it stops");
    let written = producer.send(record("two are enough".to_owned())).await.expect("it is written");
    assert_eq!(written.offset, Some(Offset::new(1)));
    let is_lacking = |metadata: &Metadata| {
        let topic = metadata.topic_named("strict").map(|(_, topic)| topic);
        topic.is_some_and(|topic| topic.partitions[0].in_sync.len() == 2)
    };
    let mut news = partitions.subscribe();
    while !partitions.with_metadata(is_lacking) {
        // A subscriber that has missed events checks the metadata as well.
        let _ = news.recv().await;
    }
    // The leader of the partition appends records until its own node has applied the smaller ISR.
    let (index, _) = nodes.client(1).metadata().await.expect("a majority is up");
    for id in (1..=3).filter(|id| *id != goes) {
        nodes.client(id).wait_applied(index).await.expect("it catches up");
    }
    let settings = ProducerSettings { timeout: Duration::from_secs(2), ..settings };
    let strict = Producer::new(partitions.clone(), "strict", settings);
    let failed = strict.send(record("three are not there".to_owned())).await;
    let reason = PartitionRequestError::NotEnoughReplicas { in_sync: 2, min_in_sync: 3 }.to_string();
    assert_matches!(&failed, Err(ProduceFailure::TooLate(why)) if why.contains(&reason),
        "it is tried until there is no time left: {failed:?}");
    let mut nothing = Consumer::new(partitions.clone(), "strict", 0, StartAt::Earliest);
    assert_eq!(nothing.offsets().await.expect("it is led").end, Offset::new(0));
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_avoid_a_partition_without_a_leader_and_are_never_unknown_there() {
    let (mut nodes, partitions) = cluster().await;
    let topic = NewTopic { replicas: Some(1), ..NewTopic::new("orders", 3) };
    partitions.create_topic(topic).await.expect("it is created");
    let route = |number| partitions.route("orders", RouteBy::Partition(number));
    let lost =
        (0..3).find(|number| route(*number).is_ok_and(|it| it.leader.value() == 3)).expect("it has one");
    nodes.stop(3).await.expect("it stops");
    poll(async || route(lost), Result::is_err).await.expect_err("it has no leader");

    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    for number in 0..6 {
        let written = producer.send(record(number.to_string())).await.expect("it is written");
        assert_ne!(written.partition.number, lost);
    }
    // The later records share a batch, and their deadlines differ.
    let settings = ProducerSettings { timeout: Duration::from_millis(400), ..ProducerSettings::default() };
    let producer = Arc::new(Producer::new(partitions.clone(), "orders", settings));
    let mut sends = JoinSet::new();
    for number in 0..8 {
        let producer = producer.clone();
        sends.spawn(async move { producer.send_to(lost, record(number.to_string())).await });
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    for sent in sends.join_all().await {
        assert_matches!(sent, Err(ProduceFailure::TooLate(_)));
    }
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::disallowed_types, reason = "the nodes read the same clock")]
async fn search_by_the_system_time_finds_each_later_record() {
    let (nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    let mut consumer = Consumer::new(partitions.clone(), "orders", 0, StartAt::Earliest);
    for number in 0..12 {
        let before = std::time::SystemTime::now();
        let written = producer.send(record(number.to_string())).await.expect("it is written");
        let found = consumer.offset_at_time(before).await.expect("the leader answers");
        assert!(Some(found) <= written.offset);
        assert_eq!(consumer.offset_at_time(before + PATIENCE * 10).await, Ok(Offset::new(number + 1)));
        tokio::time::sleep(Duration::from_millis(90)).await;
    }
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_read_of_an_empty_partition_does_not_wait_for_memory() {
    // Sixteen records fill a share, and one more overdraws it.
    const BUSY: u32 = 17;
    let (nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", BUSY + 1)).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    let share = partitions.memory_share(BUSY + 1);
    let mut held = Vec::new();
    let read = async |number| {
        let mut consumer = Consumer::new(partitions.clone(), "orders", number, StartAt::Earliest);
        let read = tokio::time::timeout(PATIENCE, consumer.next_in(&share, core::time::Duration::ZERO)).await;
        read.expect("there is room").expect("it is read")
    };
    for number in 0..BUSY {
        producer.send_to(number, record("x".repeat(1_000_000))).await.expect("it is written");
        held.push(read(number).await);
    }
    assert!(held.iter().all(|(records, _)| records.len() == 1));
    assert!(read(BUSY).await.0.is_empty());
    nodes.shutdown().await.expect("they stop");
}
