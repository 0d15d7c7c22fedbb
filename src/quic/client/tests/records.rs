//! Consumers and producers.

use core::assert_matches;
use core::future::ready;
use core::mem::discriminant;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::script::{Cluster, SECOND, batch, consumed, damaged, id, offsets, record};
use crate::base::id::Offset;
use crate::base::primitives::to_usize;
use crate::client::{ClientError, PartitionError, StartAt};
use crate::partition::metadata::{Command, Election};
use crate::partition::records::{OpaqueBatch, RecordsError};
use crate::partition::replica::io::Batch;
use crate::partition::replica::producers::PRODUCER_SLOTS;
use crate::partition::replicas::io::PartitionRequestError;
use crate::quic::client::consumer::{ConsumeFailure, Consumer};
use crate::quic::client::producer::{ProduceFailure, Producer, ProducerSettings};

const START: StartAt = StartAt::Offset(Offset::new(0));

async fn consumer(cluster: &Cluster) -> Consumer {
    Consumer::new(cluster.manager().await, "t", 0, START)
}

#[tokio::test(start_paused = true)]
async fn consumer_does_not_pass_a_corrupt_or_miscounted_batch() {
    let corrupt = Batch { records: "not a batch".into(), ..batch(0, 2) };
    let opaque = Batch { records: OpaqueBatch::new(7, 2, "two").encode(), ..batch(0, 2) };
    let manager = Cluster::at_level(6).answers([consumed(&[corrupt]), consumed(&[opaque])]).manager().await;
    manager.register_format(7, |_| Ok::<_, String>(vec![record()]));
    let mut consumer = Consumer::new(manager, "t", 0, START);
    let offset = Offset::new(0);
    let damaged = ConsumeFailure::Damaged { offset, error: RecordsError::Checksum };
    assert_eq!(consumer.next_batches(SECOND).await, Err(damaged));
    let reason = "its decoder returned 1 records instead of 2".to_owned();
    assert_eq!(consumer.next().await, Err(ConsumeFailure::Undecodable { offset, format: 7, reason }));
    assert_eq!(consumer.position(), None);
}

#[tokio::test(start_paused = true)]
async fn damaged_batch_is_read_from_the_follower_that_has_it() {
    let answers = [damaged(), consumed(&[]), consumed(&[batch(0, 2)])];
    let mut consumer = consumer(Cluster::at_level(6).answers(answers)).await;
    assert_eq!(consumer.next_batches(SECOND).await, Ok(vec![batch(0, 2)]));
}

#[tokio::test(start_paused = true)]
async fn cancelled_read_is_not_transferred_again() {
    let mut consumer = consumer(Cluster::at_level(6).answers([consumed(&[batch(0, 2)])])).await;
    tokio::select! {
        biased;
        read = consumer.next_batches(SECOND) => panic!("{read:?}"),
        () = ready(()) => sleep(SECOND).await,
    }
    assert_eq!(consumer.next_batches(SECOND).await, Ok(vec![batch(0, 2)]));
}

#[tokio::test(start_paused = true)]
async fn position_in_a_recreated_topic_survives_outdated_metadata() {
    let cluster = Cluster::at_level(6);
    let outdated = cluster.manager().await;
    let topic = outdated.with_metadata(|metadata| metadata.topic_named("t").unwrap().0);
    cluster.apply(&Command::DeleteTopic { topic });
    cluster.create_topic();
    let mut first = consumer(cluster.answers([consumed(&[batch(0, 2)])])).await;
    first.next().await.unwrap();
    cluster.answers([batch(0, 9), batch(0, 2), batch(2, 1)].map(|batch| consumed(&[batch])));
    let mut second = Consumer::resume(outdated, "t", first.position().unwrap().clone());
    assert_eq!(second.next_batches(SECOND).await, Ok(vec![batch(2, 1)]));
}

#[tokio::test(start_paused = true)]
async fn deletion_is_not_sent_while_the_position_cannot_be_validated() {
    let cluster = Cluster::at_level(6);
    let mut consumer = consumer(cluster.answers([consumed(&[batch(0, 2)])])).await;
    consumer.next().await.unwrap();
    let manager = cluster.answers([consumed(&[]), consumed(&[]), offsets(2, 2)]).manager().await;
    let failure = ConsumeFailure::TooLate(PartitionRequestError::NotAvailable.to_string());
    assert_eq!(manager.delete_records("t", consumer.position().unwrap()).await, Err(failure));
}

#[tokio::test(start_paused = true)]
async fn deletion_follows_a_new_leader_after_a_slow_validation() {
    let cluster = Cluster::at_level(6);
    let mut consumer = consumer(cluster.answers([consumed(&[batch(0, 2)])])).await;
    consumer.next().await.unwrap();
    // The backoffs after these refusals take seven of the ten seconds. The old leader never answers the deletion.
    let refusals = core::iter::repeat_n(Err(PartitionRequestError::NotAvailable), 11);
    let manager = cluster.answers(refusals.chain([consumed(&[batch(0, 2)])])).manager().await;
    let change_leader = async {
        sleep(12 * SECOND).await;
        let partition = consumer.position().unwrap().partition();
        let epoch = manager.with_metadata(|metadata| metadata.partition(partition).unwrap().epoch);
        cluster.apply(&Command::ElectLeader { partition, epoch, election: Election::Designated(id(2)) });
        cluster.answers([consumed(&[batch(0, 2)]), offsets(2, 2)]);
        manager.refresh().await.unwrap();
    };
    let (log_start, ()) =
        tokio::join!(manager.delete_records("t", consumer.position().unwrap()), change_leader);
    assert_eq!(log_start, Ok(Offset::new(2)));
}

#[tokio::test(start_paused = true)]
async fn search_continues_after_retention_but_not_in_a_shorter_log() {
    let outside =
        |start, end| PartitionRequestError::OutOfRange { start: Offset::new(start), end: Offset::new(end) };
    for (answer, expected) in [
        (Err(outside(8, 10)), Ok(Offset::new(8))),
        (Err(outside(0, 3)), Err(outside(0, 3).into())),
        (consumed(&[]), Err(ConsumeFailure::TooLate(PartitionRequestError::NotAvailable.to_string()))),
    ] {
        let answers = [offsets(0, 10), answer, consumed(&[batch(8, 2)])];
        let mut consumer = consumer(Cluster::at_level(6).answers(answers)).await;
        assert_eq!(consumer.find_offset(|_| true).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn opaque_batch_needs_feature_level_5() {
    let producer = Producer::new(Cluster::at_level(4).manager().await, "t", ProducerSettings::default());
    let failure = producer.send_batch(0, OpaqueBatch::new(7, 1, "one")).await.unwrap_err();
    assert_matches!(failure, ProduceFailure::Partition(PartitionError::Client(ClientError::NotUpgraded(_))));
}

/// The leader never answers, so each lane gets one batch, and one record stays in the queue.
#[tokio::test(start_paused = true)]
async fn only_records_in_flight_are_unknown_after_a_close_or_a_timeout() {
    let timed_out = ProduceFailure::TooLate(String::new());
    for (closes, expected) in [(true, PartitionError::from(ClientError::Closed).into()), (false, timed_out)] {
        let manager = Cluster::at_level(6).manager().await;
        let mut sends = JoinSet::new();
        let settings = ProducerSettings { batch_records: 1, ..ProducerSettings::default() };
        let producer = Arc::new(Producer::new(Arc::clone(&manager), "t", settings));
        for producer in vec![producer; to_usize(PRODUCER_SLOTS) + 1] {
            sends.spawn(async move { producer.send(record()).await.unwrap_err() });
        }
        sleep(SECOND).await;
        if closes {
            manager.client().close();
        }
        let mut failures = sends.join_all().await;
        failures.retain(|failure| !matches!(failure, ProduceFailure::Unknown(_)));
        assert!(failures.iter().map(discriminant).eq([discriminant(&expected)]), "{failures:?}");
    }
}
