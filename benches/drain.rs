//! The cost of draining a node whose partitions consist of many small batches.
//!
//! `cargo bench --bench drain`. One process has 200 partitions with batches of a single 200-byte record, and is restarted so that
//! it has none of them in memory. It is then drained to a second process, while a producer writes 50 records per second to another
//! topic. Each row compares the bytes that the node reads with those that it moves, and the median write with the one before.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark measures real processes"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rivven_cluster::id::NodeId;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::{
    Client, ClientConfig, Credentials, Environment, NewTopic, PartitionManager, PartitionSettings, Producer,
    ProducerSettings,
};
use tokio::task::JoinSet;

#[path = "../tests/support/processes.rs"]
#[expect(dead_code, reason = "this benchmark starts its nodes one at a time")]
mod processes;

use self::processes::{Nodes, PATIENCE, text};

const PARTITIONS: u32 = 200;
const RECORD_BYTES: u32 = 200;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Time for which the writes are measured before the drain.
const BASELINE: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() {
    println!("| batches | drain | moved | read | ratio | median write before | meanwhile | ratio |");
    println!("|---|---|---|---|---|---|---|---|");
    for batches in [100_000, 1_000_000] {
        measure(batches).await;
    }
}

async fn measure(batches: u32) {
    // The scrub would add its own reads.
    let mut nodes = Nodes::prepare("  partitioning: {scrub_bytes_per_s: 0}\n");
    nodes.run_with_peers(1, &[]);
    let partitions = connect(&nodes).await;
    partitions.wait_for_nodes(1).await;
    partitions.create_topic(NewTopic::new("old", PARTITIONS)).await.expect("there is a node");
    partitions.create_topic(NewTopic::new("live", 1)).await.expect("there is a node");
    fill(&partitions, batches).await;
    nodes.kill(1);
    nodes.run(1);
    nodes.run_with_peers(2, &[1]);
    partitions.wait_for_nodes(2).await;

    let producer = Producer::new(partitions.clone(), "live", ProducerSettings::default());
    producer.send(record()).await.expect("the node has restarted");
    let began = Instant::now();
    let before = median_write(&producer, || began.elapsed() >= BASELINE).await;
    let read_before = bytes_read(&nodes);
    let began = Instant::now();
    let drain = nodes.operate(&["node", "drain", "1"], 1);
    assert!(drain.status.success(), "{}", text(&drain.stderr));
    let source = NodeId::new(1).expect("not 0");
    let is_drained = |metadata: &Metadata| metadata.partitions_of(source).next().is_none();
    let meanwhile = median_write(&producer, || partitions.with_metadata(is_drained)).await;
    let took = began.elapsed();

    let read = mebibytes(bytes_read(&nodes) - read_before);
    let moved = mebibytes(u64::from(batches) * u64::from(RECORD_BYTES));
    println!(
        "| {batches} | {took:.0?} | {moved:.0} MiB | {read:.0} MiB | {:.2} | {before:.2?} | {meanwhile:.2?} | {:.2} |",
        read / moved,
        meanwhile.div_duration_f64(before),
    );
}

async fn connect(nodes: &Nodes) -> Arc<PartitionManager> {
    let file = |name: &str| nodes.folder.path().join(name);
    let credentials = Credentials::read(&file("ca.pem"), &file("operator.pem"), &file("operator.key"));
    let address = format!("127.0.0.1:{}", nodes.ports[&1]).parse().expect("an address");
    let config = ClientConfig { addresses: vec![address], timeout: PATIENCE };
    let environment = Environment::for_client().expect("a free port");
    let client =
        Client::open(&environment, &credentials.expect("certificates"), config).expect("an endpoint");
    let settings = PartitionSettings { replication_factor: 1, ..PartitionSettings::default() };
    Arc::new(PartitionManager::open(client, settings).await.expect("the node answers"))
}

/// Writes the old records. Each partition has one in flight, so each is a batch of its own.
async fn fill(partitions: &Arc<PartitionManager>, batches: u32) {
    let producer = Arc::new(Producer::new(partitions.clone(), "old", ProducerSettings::default()));
    let mut writers = JoinSet::new();
    for number in 0..PARTITIONS {
        let producer = producer.clone();
        writers.spawn(async move {
            for _ in 0..batches / PARTITIONS {
                producer.send_to(number, record()).await.expect("the node runs");
            }
        });
    }
    writers.join_all().await;
}

fn record() -> Record {
    Record { key: None, value: (0..RECORD_BYTES).map(|_| 7).collect::<Bytes>() }
}

/// Writes at a steady rate until `is_over`, and returns the median latency.
async fn median_write(producer: &Producer, is_over: impl Fn() -> bool) -> Duration {
    let mut latencies = Vec::new();
    loop {
        let began = Instant::now();
        producer.send(record()).await.expect("a move fails no write");
        latencies.push(began.elapsed());
        if is_over() {
            latencies.sort_unstable();
            return latencies[latencies.len() / 2];
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

/// Returns the bytes that the first node has read from files, whether they were in the page cache or not.
fn bytes_read(nodes: &Nodes) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{}/io", nodes.processes[&1].id())).expect("Linux");
    let line = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    line.and_then(|bytes| bytes.parse().ok()).expect("a number")
}

fn mebibytes(bytes: u64) -> f64 {
    f64::from(u32::try_from(bytes / 1024).expect("less than 4 TiB")) / 1024.0
}
