//! Opaque batches, searches and deletions on three real nodes.

use std::assert_matches;
use std::time::Duration;

use rivven_cluster::client::{ConsumeFailure, NewTopic, ProducerSettings, StartAt};
use rivven_cluster::id::Offset;
use rivven_cluster::proto::partition::records::{OpaqueBatch, Record};
use rivven_cluster::proto::time::WallSeconds;
use rivven_cluster::{Consumer, Producer};

use crate::quic::records::cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opaque_batches_are_stored_unchanged_and_can_be_found_and_deleted() {
    let (_nodes, partitions) = cluster().await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    producer.send(Record { key: None, value: "plain".into() }).await.expect("it is written");
    let batches = ["a,b", "c,d", "e,f"].map(|bytes| OpaqueBatch::new(9, 2, bytes));
    for (batch, first) in batches.iter().zip([1, 3, 5]) {
        let written = producer.send_batch(0, batch.clone()).await.expect("it is written");
        assert_eq!(written.offset, Some(Offset::new(first)));
    }
    let consumer = |from| Consumer::new(partitions.clone(), "orders", 0, StartAt::Offset(Offset::new(from)));
    let stored = consumer(2).next_batches(Duration::ZERO).await.expect("it is read");
    let stored = stored.iter().filter_map(|batch| OpaqueBatch::decode(&batch.records).expect("it is intact"));
    assert_eq!(Vec::from_iter(stored), batches);

    let mut reader = consumer(0);
    assert_eq!(reader.next().await.expect("the plain record is read").len(), 1);
    assert_matches!(reader.next().await, Err(ConsumeFailure::Undecodable { format: 9, .. }));
    partitions.register_format(9, |batch| {
        let record = |value: &str| Record { key: None, value: value.to_owned().into() };
        str::from_utf8(&batch.bytes).map(|text| text.split(',').map(record).collect())
    });
    let values = reader.next().await.expect("they are decoded").into_iter().map(|read| read.record.value);
    assert_eq!(Vec::from_iter(values), ["a", "b", "c", "d", "e", "f"]);

    assert_eq!(reader.find_offset(|batch| batch.end().value() > 4).await, Ok(Offset::new(3)));
    assert_eq!(reader.offset_at(WallSeconds(0)).await, Ok(Offset::new(0)));
    assert_eq!(reader.offset_at(WallSeconds(u32::MAX - 1)).await, Ok(Offset::new(7)));
    assert_eq!(reader.delete_before(Offset::new(4)).await, Ok(Offset::new(3)));
    assert_eq!(reader.delete_before(Offset::new(1)).await, Ok(Offset::new(3)));
    assert_matches!(reader.delete_before(Offset::new(8)).await, Err(ConsumeFailure::Refused(_)));
    assert_eq!(reader.delete_before(Offset::new(7)).await, Ok(Offset::new(7)));
}
