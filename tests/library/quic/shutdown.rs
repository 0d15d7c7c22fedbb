//! What a graceful shutdown finishes, and what is left of the objects of its client.

use std::assert_matches;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{
    ClientError, ConsumeFailure, GroupFailure, GroupPositions, GroupSettings, NewTopic, PartitionError,
    PartitionSettings, ProduceFailure, ProducerSettings, RecordPosition, StartAt,
};
use rivven_cluster::id::{LogIndex, Offset, PartitionId};
use rivven_cluster::kv::{OPERATIONS_MAX, Operation, Range, Transaction};
use rivven_cluster::partition::records::Record;
use rivven_cluster::{Consumer, GroupConsumer, PartitionManager, Producer, RaftNode};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use crate::ports::free_address;
use crate::quic::harness::{builder, start};
use crate::quic::records::cluster;

/// A lease that no test waits for.
const HOUR: Duration = Duration::from_secs(3600);
const PATIENCE: Duration = Duration::from_secs(60);

fn record(number: u32) -> Record {
    Record { key: Some(number.to_string().into()), value: "a bicycle".into() }
}

async fn manager_of(node: &RaftNode) -> Arc<PartitionManager> {
    Arc::new(PartitionManager::open(node.client().clone(), PartitionSettings::default()).await.unwrap())
}

#[tokio::test]
async fn records_and_writes_in_flight_complete() {
    let (mut nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 6)).await.unwrap();
    let node = nodes.take(1);
    let producer = Producer::new(partitions, "orders", ProducerSettings::default());
    let producer = Arc::new(producer);
    let mut calls = JoinSet::new();
    node.client().put("first", "").await.unwrap();
    for number in 0..100 {
        let producer = Arc::clone(&producer);
        let client = node.client().clone();
        calls.spawn(async move { _ = producer.send(record(number)).await.unwrap() });
        calls.spawn(async move { _ = client.put(number.to_string(), "").await.unwrap() });
    }
    for _ in 0..8 {
        yield_now().await;
    }
    node.shutdown().await.unwrap();
    calls.join_all().await;
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test]
async fn lock_passes_on_if_its_guard_is_dropped_and_stays_if_it_is_held() {
    let (mut nodes, _) = cluster().await;
    let node = nodes.take(1);
    let lock = async |name| node.client().lock(name, HOUR).await.unwrap();
    let dropped = lock("dropped").await;
    let cancelled = lock("cancelled").await;
    let held = lock("held").await;
    let lease = node.client().lease(HOUR).await.unwrap();
    std::mem::forget(lease.register("service", "").await.unwrap());
    let shared = lease.lock("of a lease that stays").await.unwrap();
    let work = tokio::spawn(async move { cancelled.lost().await });
    drop((dropped, shared));
    node.shutdown().await.unwrap();

    assert!(work.is_finished());
    assert_eq!((held.lease().remaining(), lease.remaining()), (None, None));
    let other = nodes.client(2);
    for (name, holders) in [("dropped", 0), ("cancelled", 0), ("of a lease that stays", 0), ("held", 1)] {
        assert_eq!(other.lock_places(name).await.unwrap().len(), holders, "{name}");
    }
    assert_eq!(other.instances("service").await.unwrap().len(), 1);
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test]
async fn group_member_commits_what_it_has_processed_and_leaves() {
    let (mut nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.unwrap();
    Producer::new(partitions.clone(), "orders", ProducerSettings::default()).send(record(1)).await.unwrap();
    let settings = GroupSettings { lifetime: HOUR, commit_interval: HOUR, ..GroupSettings::default() };
    let mut member = GroupConsumer::join(partitions, "billing", "orders", settings.clone()).await.unwrap();
    member.next().await.unwrap();
    member.finish();
    nodes.take(1).shutdown().await.unwrap();

    let partitions = manager_of(nodes.node(2)).await;
    Producer::new(partitions.clone(), "orders", ProducerSettings::default()).send(record(2)).await.unwrap();
    let mut next = GroupConsumer::join(partitions, "billing", "orders", settings).await.unwrap();
    let got = timeout(PATIENCE, next.next()).await.expect("the partition is free").unwrap();
    assert_eq!(got.records[0].offset, Offset::new(1));
    nodes.shutdown().await.expect("they stop");
}

/// Checks that a call fails as closed without waiting for a timer or a node.
async fn assert_closed<T, E: Debug + PartialEq>(call: impl Future<Output = Result<T, E>>, closed: E) {
    let turns = async {
        for _ in 0..100 {
            yield_now().await;
        }
    };
    tokio::select! {
        biased;
        result = call => assert_eq!(result.map(drop), Err(closed)),
        () = turns => panic!("a call waits instead of failing with {closed:?}"),
    }
}

#[tokio::test]
async fn every_call_of_every_object_fails_at_once() {
    use ClientError::Closed;
    let (mut nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.unwrap();
    let node = Arc::new(nodes.take(1));
    let client = node.client().with_prefix("shop/");
    let operator = node.operator_client().await.unwrap();
    let session = client.open_session(HOUR).await.unwrap();
    let lease = client.lease(HOUR).await.unwrap();
    let guard = lease.lock("a").await.unwrap();
    let mut watch = client.watch(Range::all(), None).await.unwrap();
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    let consumer = || Consumer::new(partitions.clone(), "orders", 0, StartAt::Earliest);
    let join =
        async || GroupConsumer::join(partitions.clone(), "billing", "orders", GroupSettings::default()).await;
    let mut member = join().await.unwrap();
    let mut waiting_member = join().await.unwrap();
    let mut metadata_events = partitions.subscribe();
    let mut group_events = member.subscribe();
    let mut waiting_watch = watch.clone();
    let mut waiting_consumer = consumer();
    let waiter = lease.clone();
    let mut waiting = JoinSet::new();
    waiting.spawn(async move {
        while waiting_watch.next().await.inspect_err(|it| assert_eq!(*it, Closed)).is_ok() {}
    });
    waiting.spawn(async move { while waiting_consumer.next_within(HOUR).await.is_ok() {} });
    waiting.spawn(async move { assert!(!waiting_member.next().await.unwrap_err().is_temporary()) });
    waiting.spawn(async move { assert_eq!(waiter.lock("a").await.unwrap_err(), Closed) });
    let shared = Arc::clone(&node);
    let stopped = tokio::spawn(async move { shared.stopped().await });
    client.get("lets them wait").await.unwrap();

    let (first, second) = tokio::join!(node.stop(), node.stop());
    first.and(second).and(stopped.await.unwrap()).unwrap();
    assert_closed(async { Err::<(), _>(waiting.join_all().await.len()) }, 4).await;
    assert_closed(client.get("key"), Closed).await;
    assert_closed(client.put("key", ""), Closed).await;
    assert_closed(client.lock("b", HOUR), Closed).await;
    assert_closed(client.wait_applied(LogIndex::default()), Closed).await;
    assert_closed(client.status(&nodes.address(2)), Closed).await;
    assert_closed(operator.cluster_health(), Closed).await;
    assert_closed(session.renew(), Closed).await;
    assert_closed(session.end(), Closed).await;
    assert_closed(watch.next(), Closed).await;
    assert_closed(lease.lock("b"), Closed).await;
    assert_closed(guard.set_value(""), Closed).await;
    assert_closed(guard.release(), Closed).await;
    assert_closed(lease.end(), Closed).await;
    let closed = || PartitionError::from(Closed);
    assert_closed(partitions.delete_topic("orders"), closed()).await;
    assert_closed(producer.send(record(1)), ProduceFailure::from(closed())).await;
    assert_closed(consumer().next(), ConsumeFailure::from(closed())).await;
    assert_closed(consumer().offsets(), ConsumeFailure::from(closed())).await;
    assert_closed(GroupPositions::new(partitions.clone(), "billing", "orders").committed(), Closed).await;
    assert_closed(member.next(), GroupFailure::from(Closed)).await;
    assert_closed(member.commit(), GroupFailure::from(Closed)).await;
    while metadata_events.try_recv().is_ok() || group_events.try_recv().is_ok() {}
    assert_closed(metadata_events.recv(), RecvError::Closed).await;
    assert_closed(group_events.recv(), RecvError::Closed).await;
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test]
async fn write_without_a_quorum_fails_with_a_known_outcome() {
    let (mut nodes, _) = cluster().await;
    let node = nodes.take(1);
    let client = node.client().with_timeout(HOUR);
    let guard = node.client().lock("a", HOUR).await.unwrap();
    for other in [2, 3] {
        nodes.stop(other).await.unwrap();
    }
    node.watched().leadership.wait_for(|it| it.leader.is_none()).await.unwrap();
    let write = tokio::spawn(async move { client.put("key", "").await });
    yield_now().await;
    drop(guard);
    timeout(PATIENCE, node.shutdown()).await.expect("the drain is limited").unwrap();
    assert_eq!(write.await.unwrap(), Err(ClientError::Closed));
}

#[tokio::test]
async fn stop_depends_on_no_other_caller() {
    let (mut nodes, _) = cluster().await;
    let node = Arc::new(nodes.take(1));
    let _lease = node.client().lease(HOUR).await.unwrap();
    let mut parked = std::pin::pin!(node.stopped());
    timeout(Duration::ZERO, &mut parked).await.unwrap_err();
    let shared = Arc::clone(&node);
    let begin_on_a_runtime_that_ends = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        drop(runtime.block_on(async { timeout(Duration::ZERO, shared.stop()).await }));
    };
    tokio::task::spawn_blocking(begin_on_a_runtime_that_ends).await.unwrap();
    timeout(PATIENCE, node.stop()).await.expect("the node stops").unwrap();
    parked.await.unwrap();
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test]
async fn call_with_several_requests_completes_or_is_unknown() {
    let (nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.unwrap();
    Producer::new(partitions, "orders", ProducerSettings::default()).send(record(1)).await.unwrap();
    for is_graceful in [true, false] {
        let client = nodes.node(1).operator_client().await.unwrap();
        let manager = PartitionManager::open(client.clone(), PartitionSettings::default()).await.unwrap();
        let mut consumer = Consumer::new(Arc::new(manager), "orders", 0, StartAt::Earliest);
        let ends = async { if is_graceful { client.shutdown().await } else { client.close() } };
        let (start, ()) = tokio::join!(biased; consumer.delete_before(Offset::new(1)), ends);
        assert!(
            if is_graceful { start.is_ok() } else { matches!(start, Err(ConsumeFailure::TooLate(_))) },
            "{start:?}"
        );
    }

    let operator = async || nodes.node(1).operator_client().await.unwrap();
    let first = operator().await;
    let second = operator().await;
    let newcomer = crate::support::node(4);
    let (token, ()) = tokio::join!(biased; first.create_token(1, HOUR), first.shutdown());
    let add = second.add_member(newcomer, free_address().to_string().parse().unwrap(), false);
    let (members, ()) = tokio::join!(biased; add, second.shutdown());
    assert_eq!(operator().await.tokens().await.unwrap()[0].id, token.unwrap().id());
    assert_eq!(members.unwrap().members.len(), 4);

    let client = operator().await;
    let other = nodes.client(2);
    let own = client.lease(HOUR).await.unwrap();
    let others = other.lease(HOUR).await.unwrap();
    let (guard, _stays) = tokio::try_join!(own.barrier("round", 2), others.barrier("round", 2)).unwrap();
    let (left, ()) = tokio::join!(biased; guard.leave(), client.shutdown());
    assert_matches!(left, Err(ClientError::Unknown(_)));
    nodes.shutdown().await.expect("they stop");
}

#[tokio::test]
async fn shutdown_completes_the_positions_of_many_partitions() {
    let (nodes, partitions) = cluster().await;
    let count = u32::try_from(OPERATIONS_MAX).unwrap() + 2;
    let topic = partitions.create_topic(NewTopic::new("orders", count)).await.unwrap();
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    producer.send_to(0, record(1)).await.unwrap();
    let start = |number| RecordPosition::new(PartitionId { topic, number }, Offset::new(0));
    let all: Vec<_> = (0..count).map(start).collect();
    let stored = GroupPositions::new(partitions.clone(), "billing", "orders");
    for (stores, expected) in [(true, all.len()), (false, 0)] {
        let client = nodes.node(1).operator_client().await.unwrap();
        let manager = PartitionManager::open(client.clone(), PartitionSettings::default()).await.unwrap();
        let group = GroupPositions::new(Arc::new(manager), "billing", "orders");
        let call = async { if stores { group.store(&all).await } else { group.delete().await.map(drop) } };
        tokio::join!(biased; call, client.shutdown()).0.unwrap();
        assert_eq!(stored.committed().await.unwrap().len(), expected);
    }

    // A position of one partition makes it an existing group, which skips nothing.
    stored.store(&all[OPERATIONS_MAX..=OPERATIONS_MAX]).await.unwrap();
    let settings = GroupSettings { begins_at_end: true, ..GroupSettings::default() };
    let mut member = GroupConsumer::join(partitions, "billing", "orders", settings).await.unwrap();
    producer.send_to(0, record(2)).await.unwrap();
    assert_eq!(member.next().await.unwrap().records[0].offset, Offset::new(0));
    nodes.shutdown().await.expect("they stop");
}

/// Repeats a call whose timeout is too short for a busy machine.
async fn insist<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> T {
    loop {
        match call().await {
            Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) => {}
            result => return result.unwrap(),
        }
    }
}

#[tokio::test]
async fn release_is_retried_after_the_timeout_of_its_client() {
    let (mut nodes, _) = cluster().await;
    let operator = nodes.node(1).operator_client().await.unwrap();
    operator.transfer_leadership(Some(crate::support::node(3))).await.unwrap();
    let hasty = operator.with_timeout(Duration::from_millis(100));
    let stays = insist(async || hasty.lease(HOUR).await).await;
    let ends = insist(async || hasty.lease(HOUR).await).await;
    let guard = insist(async || stays.lock("dropped").await).await;
    let held = Transaction::new().then(Operation::hold("ephemeral", ""));
    insist(async || ends.session().transact(&held).await).await;
    // The election takes longer than the timeout.
    drop(nodes.take(3));
    yield_now().await;
    drop((guard, ends));
    operator.shutdown().await;
    assert_eq!(nodes.client(1).lock_places("dropped").await.unwrap(), []);
    assert_eq!(nodes.client(1).get("ephemeral").await.unwrap(), None);
    nodes.shutdown().await.expect("they stop");
}

#[test]
fn stop_closes_the_client_after_the_runtime_of_its_node_has_ended() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let node = runtime().block_on(start(builder(1))).take(1);
    runtime().block_on(async {
        node.stop().await.unwrap_err();
        assert_closed(node.client().put("key", ""), ClientError::Closed).await;
    });
}
