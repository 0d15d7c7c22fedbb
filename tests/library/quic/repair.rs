//! Members with damaged disks. Records are repaired in place. A store whose Raft state is damaged is quarantined, and its
//! node joins again.

use std::assert_matches;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::driver::{Owner, SegmentStorage, SystemFolder};
use rivven_cluster::formation::{FormationState, Refusal};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Config, Integrity, NotReady, Partitioning, Reply, Request, Status};
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::{
    Client, Consumer, NewTopic, PartitionManager, PartitionSettings, Producer, ProducerSettings, RouteBy,
    StartAt,
};
use rivven_cluster::testing::TestCluster;
use tokio::time::sleep;

use crate::quic::harness::{LONG_PATIENCE, builder, external, poll, start, status, until};

/// Size of the header before the first record of a segment, in bytes.
const SEGMENT_HEADER_BYTES: usize = 4096;

async fn found(configure: fn(&mut Config)) -> (TestCluster, Client) {
    let cluster = start(builder(3).configure(configure)).await;
    let client = external(&cluster).with_timeout(LONG_PATIENCE);
    (cluster, client)
}

/// Scrubs a node at full speed until it has repaired this many batches, and knows of no other damage.
async fn until_repaired(cluster: &TestCluster, node: u64, batches: u64) {
    let client = external(cluster);
    let address = &cluster.address(node);
    cluster.node(node).handle().request(Caller::Operator, Request::scrub_rate(1 << 30)).await;
    let health = async || client.health(address).await.expect("it runs").expect("this version");
    poll(health, |health| {
        let Integrity { repaired_batches, damaged_batches, passes, .. } = health.integrity;
        (repaired_batches, damaged_batches) == (batches, 0) && passes > 0
    })
    .await;
}

/// Damages synced records in the middle of the log. Since valid records follow them, this is no incomplete last
/// write.
fn damage(folder: &Path) {
    let log = folder.join("log-0000000000000001");
    let mut bytes = std::fs::read(&log).expect("the first segment");
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("something was written");
    let third = (used - SEGMENT_HEADER_BYTES) / 3;
    let middle = SEGMENT_HEADER_BYTES + third..used - third;
    // Zeros are the space between records.
    for byte in bytes[middle].iter_mut().filter(|byte| **byte != 0) {
        *byte ^= 0xff;
    }
    std::fs::write(log, bytes).expect("it can be written");
}

fn names(folder: &Path) -> Vec<String> {
    let files = std::fs::read_dir(folder).expect("a folder");
    files.map(|file| file.expect("a file").file_name().to_string_lossy().into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_a_corrupt_disk_is_readmitted_and_catches_up() {
    let (mut cluster, client) = found(|_| ()).await;
    for key in 0..50 {
        client.put(format!("key {key}"), vec![7; 500]).await.expect("a majority is up");
    }
    cluster.stop(3).await.expect("it stops");
    damage(&cluster.data_dir(3));
    cluster.restart(3).await.expect("it starts");
    let is_whole = |status: &Status| {
        status.raft.as_ref().is_some_and(|raft| {
            raft.voters.len() == 3 && raft.leader.is_some() && raft.indexes.applied.value() > 50
        })
    };
    let status = until(cluster.node(3), is_whole).await;
    assert_matches!(status.formation, FormationState::Joined { .. }, "{status:?}");
    assert!(
        names(&cluster.data_dir(3)).contains(&"damaged.1.log-0000000000000001".to_owned()),
        "nothing is deleted"
    );
    let stale = Request::QueryStale { query: "key 7".into() };
    let answer = cluster.node(3).handle().request(Caller::Operator, stale).await;
    assert_matches!(&answer, Some(Reply::Answer { answer, .. }) if answer.len() > 500);
    // It is a full voter again: the cluster works with it while another voter is down.
    cluster.stop(1).await.expect("it stops");
    client.put("after", "repair").await.expect("two of three are up");
    // The same again, while the files that were set aside are still there.
    cluster.restart(1).await.expect("it starts");
    until(cluster.node(1), is_whole).await;
    cluster.stop(3).await.expect("it stops");
    damage(&cluster.data_dir(3));
    cluster.restart(3).await.expect("it starts");
    until(cluster.node(3), is_whole).await;
    assert!(names(&cluster.data_dir(3)).iter().any(|name| name.starts_with("damaged.2.")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_nodes_do_not_bootstrap_and_report_why_they_wait() {
    let (mut cluster, client) = found(|_| ()).await;
    client.put("key", "value").await.expect("a majority is up");
    for node in 1..=3 {
        cluster.stop(node).await.expect("it stops");
        damage(&cluster.data_dir(node));
    }
    for node in 1..=3 {
        cluster.restart(node).await.expect("it starts");
    }
    let status = until(cluster.node(1), |status| status.refusal == Some(Refusal::Damaged)).await;
    assert_eq!(status.formation, FormationState::Damaged);
    sleep(Duration::from_secs(2)).await;
    for node in 1..=3 {
        let status = until(cluster.node(node), |status| status.refusal == Some(Refusal::Damaged)).await;
        assert_eq!((status.formation, status.raft), (FormationState::Damaged, None));
    }
}

fn value(offset: u64) -> String {
    format!("the record at offset {offset:04}")
}

/// Overwrites the value of a record in the log of a running node.
fn decay(folder: &Path, offset: u64) {
    let log = folder.join("log-0000000000000001");
    let value = value(offset);
    let bytes = std::fs::read(&log).expect("the first segment");
    let at = bytes.windows(value.len()).position(|found| found == value.as_bytes()).expect("it is stored");
    let mut file = std::fs::File::options().write(true).open(log).expect("it can be written");
    file.seek(SeekFrom::Start(at.try_into().expect("a small file"))).expect("a file");
    file.write_all(b"????????").expect("a sound disk");
}

/// Each node loses one record that both others have, and two that only one other node has. The leader finds its damage by a
/// consumer's reads, and the followers need their scrub.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_on_all_nodes_is_repaired_without_an_operator_or_an_election() {
    let (mut cluster, client) = found(|config| {
        let mut partitioning = Partitioning::default();
        partitioning.replicas.tail_bytes = 0;
        config.partitioning = Some(partitioning);
        config.timing.election_timeout = Duration::from_secs(1)..Duration::from_secs(2);
    })
    .await;
    let partitions = PartitionManager::open(client, PartitionSettings::default());
    let partitions = Arc::new(partitions.await.expect("it opens"));
    partitions.wait_for_nodes(3).await;
    let topic = NewTopic { min_in_sync: Some(3), ..NewTopic::new("orders", 1) };
    partitions.create_topic(topic).await.expect("it is created");
    let producer = Producer::new(partitions.clone(), "orders", ProducerSettings::default());
    for offset in 0..10 {
        producer.send(Record { key: None, value: value(offset).into() }).await.expect("it is written");
    }
    let leaders = async |cluster: &TestCluster| {
        let raft = status(cluster.node(1)).await.raft.expect("it is formed");
        let route = partitions.route("orders", RouteBy::Partition(0)).expect("it is led");
        (raft.term, raft.leader, route)
    };
    let before = leaders(&cluster).await;
    for (node, offsets) in [(1, [0, 4, 6]), (2, [1, 4, 5]), (3, [2, 5, 6])] {
        for offset in offsets {
            decay(&cluster.data_dir(node), offset);
        }
    }

    let mut consumer = Consumer::new(partitions.clone(), "orders", 0, StartAt::Earliest);
    let mut values = Vec::new();
    while values.len() < 10 {
        let next = tokio::time::timeout(LONG_PATIENCE, consumer.next()).await.expect("in time");
        values.extend(next.expect("a replica has it").into_iter().map(|consumed| consumed.record.value));
    }
    assert_eq!(values, (0..10).map(value).collect::<Vec<_>>());
    for node in 1..=3 {
        until_repaired(&cluster, node, 3).await;
    }
    assert_eq!(leaders(&cluster).await, before);
    for node in 1..=3 {
        cluster.stop(node).await.expect("it stops");
        let owner =
            Owner { cluster: "test".parse().expect("a name"), node: NodeId::new(node).expect("not 0") };
        let folder = SystemFolder::claim(&cluster.data_dir(node)).expect("the node has stopped");
        SegmentStorage::open(folder, &owner, 0).expect("a full read finds no damage");
        assert!(!names(&cluster.data_dir(node)).iter().any(|name| name.starts_with("damaged")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_ready_returns_if_no_replica_has_the_records_that_a_node_lacks() {
    let (mut cluster, client) = found(|config| {
        let mut partitioning = Partitioning::default();
        partitioning.replicas.tail_bytes = 0;
        config.partitioning = Some(partitioning);
    })
    .await;
    let partitions = PartitionManager::open(client, PartitionSettings::default());
    let partitions = Arc::new(partitions.await.expect("it opens"));
    partitions.wait_for_nodes(3).await;
    partitions.create_topic(NewTopic::new("orders", 1)).await.expect("it is created");
    cluster.stop(3).await.expect("it stops");
    let producer = Producer::new(partitions, "orders", ProducerSettings::default());
    for offset in 0..3 {
        producer.send(Record { key: None, value: value(offset).into() }).await.expect("it is written");
    }
    for node in [1, 2] {
        decay(&cluster.data_dir(node), 1);
    }

    cluster.restart(3).await.expect("it starts");
    let node = cluster.node(3);
    tokio::time::timeout(LONG_PATIENCE, node.wait_ready()).await.expect("in time").expect("it runs");
    assert_eq!(node.health().await.expect("it runs").ready, Err(NotReady::CopyStalled(1)));
}
