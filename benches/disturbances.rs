//! The longest write while the cluster does other heavy work.
//!
//! `cargo bench --bench disturbances`. Four nodes run as processes on this machine, and one client sets a key again
//! and again. Meanwhile a node is drained that has replicas of a topic with 2000 partitions, the topic is deleted, a
//! node returns that has missed 800 MB in 400 partitions, and all of that is read from the start. Each row shows the
//! longest write, and the number of terms in which writes were committed. More than one term means that the cluster
//! has lost its leader.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark measures real processes"
)]

use std::collections::BTreeSet;
use std::mem;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::{
    Client, ClientConfig, Consumer, Credentials, Environment, NewTopic, PartitionManager, PartitionSettings,
    Producer, ProducerSettings, StartAt,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

#[path = "../tests/support/processes.rs"]
mod processes;

use self::processes::{Nodes, PATIENCE, text};

/// Number of partitions that are drained and deleted.
const DRAINED: u32 = 2000;
/// Number of partitions that contain the missed records.
const READ: u32 = 400;
/// Size of a record in bytes.
const RECORD_BYTES: usize = 64 * 1024;
/// Number of records that a node misses: 800 MB.
const MISSED: u32 = 12_800;
/// Number of records that are written at the same time.
const WRITERS: u32 = 64;
/// Number of writes in a phase without an end of its own.
const WRITES: u32 = 2000;

/// Results of the writes in one phase.
#[derive(Default)]
struct Writes {
    count: u32,
    failed: u32,
    longest: Duration,
    terms: BTreeSet<Term>,
}

/// Writes for ever, and adds a permit for each write.
async fn write(client: Client, writes: Arc<Mutex<Writes>>, done: Arc<Semaphore>) {
    loop {
        let began = Instant::now();
        let written = client.put("key", "value").await;
        done.add_permits(1);
        let mut writes = writes.lock().unwrap_or_else(PoisonError::into_inner);
        writes.count += 1;
        writes.longest = writes.longest.max(began.elapsed());
        match written {
            Ok(at) => drop(writes.terms.insert(at.term)),
            Err(_) => writes.failed += 1,
        }
    }
}

struct Bench {
    nodes: Nodes,
    partitions: Arc<PartitionManager>,
    writes: Arc<Mutex<Writes>>,
    done: Arc<Semaphore>,
}

impl Bench {
    /// Starts the nodes and the client that writes.
    async fn start() -> Bench {
        let mut nodes = Nodes::start("  partitioning: {fence_delay_ms: 2000, silence_max_ms: 5000}\n");
        nodes.configure(4, &[1, 2, 3]);
        nodes.run(4);
        let file = |name: &str| nodes.folder.path().join(name);
        let credentials = Credentials::read(&file("ca.pem"), &file("operator.pem"), &file("operator.key"));
        let credentials = credentials.expect("certificates");
        let address = |port: &u16| format!("127.0.0.1:{port}").parse().expect("an address");
        let addresses: Vec<_> = nodes.ports.values().map(address).collect();
        let open = || {
            let config = ClientConfig { addresses: addresses.clone(), timeout: Duration::from_secs(60) };
            let seams = Environment::for_client().expect("a free port");
            Client::open(&seams, &credentials, config).expect("an endpoint")
        };
        let settings = PartitionSettings { replication_factor: 3, ..PartitionSettings::default() };
        let partitions = PartitionManager::open(open(), settings).await.expect("the cluster answers");
        partitions.wait_for_nodes(4).await;
        let writes = Arc::new(Mutex::new(Writes::default()));
        let done = Arc::new(Semaphore::new(0));
        tokio::spawn(write(open(), writes.clone(), done.clone()));
        Bench { nodes, partitions: Arc::new(partitions), writes, done }
    }

    /// Prints the results of the writes while `done` runs.
    async fn during(&self, what: &str, done: impl Future<Output = ()>) {
        let take = || mem::take(&mut *self.writes.lock().unwrap_or_else(PoisonError::into_inner));
        drop(take());
        let began = Instant::now();
        done.await;
        let took = began.elapsed();
        let Writes { count, failed, longest, terms } = take();
        println!("| {what} | {took:.1?} | {count} | {failed} | {longest:.0?} | {} |", terms.len());
    }

    /// Waits for [`WRITES`] more writes.
    async fn more_writes(&self) {
        self.done.forget_permits(usize::MAX);
        self.done.acquire_many(WRITES).await.expect("it is never closed").forget();
    }

    /// Moves the leadership of the cluster to a node.
    async fn lead(&self, node: u64) {
        let moved = self.nodes.operate(&["transfer", "--to", &node.to_string()], 1);
        assert!(moved.status.success(), "{}", text(&moved.stderr));
        self.more_writes().await;
    }

    /// Waits until the metadata is as `wanted`.
    async fn until(&self, wanted: impl Fn(&Metadata) -> bool) {
        let mut news = self.partitions.subscribe();
        let reached = async {
            while !self.partitions.with_metadata(&wanted) {
                let _ = tokio::time::timeout(Duration::from_secs(1), news.recv()).await;
            }
        };
        tokio::time::timeout(PATIENCE * 8, reached).await.expect("it does not take so long");
    }

    async fn create(&self, name: &str, partitions: u32) {
        self.partitions.create_topic(NewTopic::new(name, partitions)).await.expect("there are four nodes");
        let are_led =
            |metadata: &Metadata| metadata.all_partitions().all(|(_, partition)| partition.leader.is_some());
        self.until(are_led).await;
    }

    async fn produce(&self, topic: &'static str) {
        let producer = Arc::new(Producer::new(self.partitions.clone(), topic, ProducerSettings::default()));
        let value = Bytes::from(vec![7; RECORD_BYTES]);
        let mut writers = JoinSet::new();
        for first in 0..WRITERS {
            let producer = producer.clone();
            let value = value.clone();
            writers.spawn(async move {
                for record in (first..MISSED).step_by(WRITERS.try_into().expect("it fits")) {
                    let value = value.clone();
                    producer
                        .send_to(record % READ, Record { key: None, value })
                        .await
                        .expect("two replicas are enough");
                }
            });
        }
        writers.join_all().await;
    }

    async fn read(&self, topic: &'static str) {
        let mut readers = JoinSet::new();
        for number in 0..READ {
            let mut consumer = Consumer::new(self.partitions.clone(), topic, number, StartAt::Earliest);
            readers.spawn(async move {
                let mut left = MISSED / READ;
                while left > 0 {
                    let records = consumer.next().await.expect("the leader answers").len();
                    left = left.saturating_sub(u32::try_from(records).expect("a few records"));
                }
            });
        }
        readers.join_all().await;
    }
}

#[tokio::main]
async fn main() {
    let mut bench = Bench::start().await;
    println!("| meanwhile | it took | writes | failed | longest write | terms |\n|---|---|---|---|---|---|");
    bench.during("nothing else", bench.more_writes()).await;

    bench.create("drained", DRAINED).await;
    let drained = NodeId::new(4).expect("not 0");
    let is_empty = |metadata: &Metadata| metadata.partitions_of(drained).next().is_none();
    let drain = async {
        let ordered = bench.nodes.operate(&["node", "drain", "4"], 1);
        assert!(ordered.status.success(), "{}", text(&ordered.stderr));
        bench.until(is_empty).await;
    };
    bench.during("a node of 2000 partitions is drained", drain).await;
    let delete = async {
        bench.partitions.delete_topic("drained").await.expect("it is there");
        bench.more_writes().await;
    };
    bench.during("a topic of 2000 partitions is deleted", delete).await;

    bench.create("missed", READ).await;
    // Elections are measured elsewhere, so the node that is killed must not be the leader.
    bench.lead(1).await;
    bench.nodes.kill(3);
    bench.during("800 MB are written to 400 partitions", bench.produce("missed")).await;
    bench.nodes.run(3);
    let all_in_sync = |metadata: &Metadata| {
        metadata.all_partitions().all(|(_, partition)| partition.in_sync.len() == partition.replicas.len())
    };
    bench.during("a node comes back that has missed them", bench.until(all_in_sync)).await;
    bench.during("all of them are read", bench.read("missed")).await;
}
