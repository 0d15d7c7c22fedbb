//! Nodes whose disks run full: nothing is lost, and the cluster works again after topics or keys are deleted.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rivven_cluster::driver::{FileBytes, Folder, Meter, Owner, SegmentStorage, Storage as _, TokioClock};
use rivven_cluster::id::{NodeId, Offset, PeerName};
use rivven_cluster::kv::{KeyValue, Operation, Range, Transaction};
use rivven_cluster::node::{Caller, Config, Partitioning, Rejection};
use rivven_cluster::partition::records::Record;
use rivven_cluster::partition::replicas;
use rivven_cluster::quic::{
    Authority, Client, ClientConfig, ClientError, ConsumeFailure, Consumer, Environment, NewTopic,
    NodeBuilder, PartitionManager, PartitionSettings, Parts, ProduceFailure, Producer, ProducerSettings,
    RunningNode, StartAt, Written,
};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::ports::free_address;
use crate::quic::harness::{authority, issue};
use crate::quic::records::quick_fencing;

/// Length of a segment in bytes.
const SHORT: usize = 256 * 1024;
/// Length of a segment that has room for a map after all its keys were deleted.
const LONG: usize = 2 * 1024 * 1024;
/// Number of segments that fit on a disk.
const SEGMENTS: usize = 24;
const RECORD_BYTES: usize = 10_000;

/// A folder in memory with limited space.
#[derive(Clone)]
struct SmallFolder {
    files: Arc<Mutex<BTreeMap<String, Content>>>,
    segment_bytes: usize,
}

type Content = Arc<Mutex<Vec<u8>>>;

struct SmallFile {
    folder: SmallFolder,
    content: Content,
}

impl SmallFolder {
    fn new(segment_bytes: usize) -> SmallFolder {
        SmallFolder { files: Arc::default(), segment_bytes }
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Content>> {
        self.files.lock().unwrap()
    }

    fn used(&self) -> usize {
        self.files().values().map(|content| content.lock().unwrap().len()).sum()
    }

    fn take(&self, name: &str) -> io::Result<Content> {
        self.files().remove(name).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Folder for SmallFolder {
    type File = SmallFile;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<SmallFile> {
        let content = self.files().get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(SmallFile { folder: self.clone(), content })
    }

    fn create(&self, name: &str) -> io::Result<SmallFile> {
        self.files().insert(name.to_owned(), Content::default());
        self.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let content = self.take(from)?;
        self.files().insert(to.to_owned(), content);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.take(name).map(drop)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn place(&self) -> String {
        "a small disk".to_owned()
    }

    fn share(&self) -> SmallFolder {
        self.clone()
    }
}

impl FileBytes for SmallFile {
    fn length(&self) -> io::Result<u64> {
        Ok(u64::try_from(self.content.lock().unwrap().len()).unwrap())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let content = self.content.lock().unwrap();
        let from = usize::try_from(offset).unwrap();
        let bytes = content.get(from..from + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = usize::try_from(offset).unwrap() + bytes.len();
        let more = end.saturating_sub(self.content.lock().unwrap().len());
        if more > 0 && self.folder.used() + more > SEGMENTS * self.folder.segment_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut content = self.content.lock().unwrap();
        let length = content.len().max(end);
        content.resize(length, 0);
        content[end - bytes.len()..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The addresses and the authority of nodes with stores of their own, which a `TestCluster` cannot start.
struct Nodes {
    addresses: BTreeMap<u64, SocketAddr>,
    authority: Authority,
}

impl Nodes {
    fn new(count: u64) -> Arc<Nodes> {
        Arc::new(Nodes {
            addresses: (1..=count).map(|id| (id, free_address())).collect(),
            authority: authority(),
        })
    }

    fn name(&self, id: u64) -> PeerName {
        self.addresses[&id].to_string().parse().expect("a sound name")
    }

    fn client(&self, caller: Caller) -> Client {
        let addresses = self.addresses.keys().map(|id| self.name(*id)).collect();
        let config = ClientConfig { addresses, timeout: Duration::from_secs(10) };
        let credentials = issue(&self.authority, "test", caller);
        Client::open(&Environment::for_client().expect("a socket"), &credentials, config)
            .expect("sound credentials")
    }
}

fn launch(nodes: &Nodes, id: u64, folder: &SmallFolder) -> Option<RunningNode> {
    let node = NodeId::new(id).expect("not 0");
    let peers = nodes.addresses.keys().filter(|peer| **peer != id).map(|peer| nodes.name(*peer)).collect();
    let mut config = Config::new(node, nodes.name(id), peers);
    config.limits.founding_delay = Duration::ZERO;
    // Consumers read from the disk.
    let replicas = replicas::Settings { tail_bytes: SHORT, ..Default::default() };
    config.partitioning =
        Some(Partitioning { settings: quick_fencing(), replicas, ..Partitioning::default() });
    let owner = Owner { cluster: "test".parse().expect("a sound name"), node };
    let segment_bytes = u64::try_from(folder.segment_bytes).ok()?;
    let mut storage = SegmentStorage::resume_sized(folder.clone(), &owner, id, segment_bytes, |_| {}).ok()?;
    let durable = storage.recover().ok()?;
    let seams = Environment::system(nodes.addresses[&id]).ok()?;
    let parts = Parts { seams, gossip: None, storage, durable, clock: TokioClock::start() };
    let credentials = issue(&nodes.authority, "test", Caller::Node(node));
    let launch = NodeBuilder::new(config, nodes.addresses[&id], PathBuf::new(), credentials);
    launch.start_on(parts, KeyValue::default(), Meter::default()).ok()
}

/// Restarts a node whenever it halts, as a supervisor does.
async fn supervise(nodes: Arc<Nodes>, id: u64, folder: SmallFolder) {
    loop {
        if let Some(running) = launch(&nodes, id, &folder) {
            let halted = running.task.await.expect("no panic");
            eprintln!("node {id} has halted: {halted:?}");
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn produce(
    partitions: &Arc<PartitionManager>,
    topic: &str,
    number: usize,
) -> Result<Written, ProduceFailure> {
    let settings = ProducerSettings { timeout: Duration::from_secs(10), ..ProducerSettings::default() };
    let value = format!("{number:0RECORD_BYTES$}");
    Producer::new(partitions.clone(), topic, settings).send(Record { key: None, value: value.into() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_full_disks_recovers_when_a_topic_is_deleted() {
    let nodes = Nodes::new(3);
    let mut supervisors = JoinSet::new();
    for id in 1..=3 {
        supervisors.spawn(supervise(nodes.clone(), id, SmallFolder::new(SHORT)));
    }
    let client = nodes.client(Caller::Operator);
    let partitions = PartitionManager::open(client, PartitionSettings::default()).await.expect("it opens");
    partitions.wait_for_nodes(3).await;
    let partitions = Arc::new(partitions);
    for topic in ["kept", "large"] {
        partitions.create_topic(NewTopic::new(topic, 1)).await.expect("it is created");
    }
    // Both topics share their segments. One of five records is kept.
    let mut kept = Vec::new();
    let mut number = 0;
    loop {
        let topic = if number % 5 == 0 { "kept" } else { "large" };
        match produce(&partitions, topic, number).await {
            Ok(_) if topic == "kept" => kept.push(number),
            Ok(_) => {}
            Err(failure) => {
                eprintln!("record {number} has no room: {failure}");
                break;
            }
        }
        number += 1;
        assert!(number * RECORD_BYTES < SEGMENTS * SHORT, "they are full");
    }
    let deleting = async {
        while let Err(error) = partitions.delete_topic("large").await {
            eprintln!("it is not deleted yet: {error}");
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(Duration::from_secs(60), deleting).await.expect("it is deleted");
    // More records than there was space for before.
    for number in 1000..1200 {
        let writing = async {
            while let Err(failure) = produce(&partitions, "kept", number).await {
                eprintln!("record {number} has no room yet: {failure}");
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(Duration::from_secs(60), writing).await.expect("there is room again");
    }
    // The record whose write had an unknown result may be there as well.
    let mut consumer = Consumer::new(partitions.clone(), "kept", 0, StartAt::Earliest);
    let mut found = Vec::new();
    while found.last() != Some(&1199) {
        for consumed in consumer.next().await.expect("it can be read") {
            let value = String::from_utf8(consumed.record.value.to_vec()).expect("text");
            found.push(value.parse::<usize>().expect("a number"));
        }
    }
    found.retain(|found| *found != number);
    found.dedup();
    kept.extend(1000..1200);
    assert_eq!(found, kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_fill_the_disk_do_not_halt_the_node() {
    let nodes = Nodes::new(1);
    let running = launch(&nodes, 1, &SmallFolder::new(SHORT)).expect("it starts");
    let client = nodes.client(Caller::Client);
    let settings = PartitionSettings { replication_factor: 1, ..PartitionSettings::default() };
    let partitions = Arc::new(PartitionManager::open(client.clone(), settings).await.expect("it opens"));
    partitions.wait_for_nodes(1).await;
    partitions.create_topic(NewTopic::new("large", 1)).await.expect("it is created");
    client.put("key", "value").await.expect("there is room");
    let mut written = 0;
    while produce(&partitions, "large", written).await.is_ok() {
        written += 1;
    }
    assert!(written * RECORD_BYTES > SEGMENTS * SHORT / 2, "{written} records");
    assert_eq!(client.get("key").await, Ok(Some("value".into())));
    partitions.delete_topic("large").await.expect("it frees space");
    assert!(!running.task.is_finished());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_fill_the_disk_can_be_deleted() {
    let nodes = Nodes::new(1);
    let mut supervisor = JoinSet::new();
    supervisor.spawn(supervise(nodes.clone(), 1, SmallFolder::new(LONG)));
    let client = nodes.client(Caller::Client);
    let value = vec![7; 100_000];
    let mut number = 0;
    loop {
        match client.put(format!("large/{number}"), value.clone()).await {
            Ok(_) => number += 1,
            Err(ClientError::Rejected(Rejection::DiskFull)) => break,
            Err(error) => eprintln!("the disk is full, and the node starts again: {error}"),
        }
        assert!(number < SEGMENTS * LONG / value.len(), "it is full");
    }
    assert_eq!(client.get("large/0").await, Ok(Some(value.clone().into())));
    let delete = Transaction::new().then(Operation::Delete(Range::prefix("large/")));
    client.transact(&delete).await.expect("it makes the state smaller");
    let writing = async {
        while let Err(error) = client.put("small", value.clone()).await {
            assert_eq!(error, ClientError::Rejected(Rejection::DiskFull));
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(60), writing).await.expect("there is room again");
}

/// Runs one node on this folder, with the topic `only`, whose first records fill a few segments.
async fn alone(folder: &SmallFolder) -> (JoinSet<()>, Arc<PartitionManager>) {
    let nodes = Nodes::new(1);
    let mut supervisor = JoinSet::new();
    supervisor.spawn(supervise(nodes.clone(), 1, folder.clone()));
    let client = nodes.client(Caller::Client);
    let settings = PartitionSettings { replication_factor: 1, ..PartitionSettings::default() };
    let partitions = Arc::new(PartitionManager::open(client, settings).await.expect("it opens"));
    partitions.wait_for_nodes(1).await;
    partitions.create_topic(NewTopic::new("only", 1)).await.expect("it is created");
    for number in 0..100 {
        produce(&partitions, "only", number).await.expect("there is room");
    }
    (supervisor, partitions)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_accepted_again_when_another_process_frees_disk_space() {
    let folder = SmallFolder::new(SHORT);
    let (_supervisor, partitions) = alone(&folder).await;
    let other = vec![0; SEGMENTS * SHORT / 2];
    folder.files().insert("of another program".to_owned(), Arc::new(Mutex::new(other)));
    while produce(&partitions, "only", 0).await.is_ok() {}
    folder.take("of another program").expect("it is there");
    produce(&partitions, "only", 0).await.expect("there is room again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_replica_serves_the_records_around_a_lost_sector() {
    let folder = SmallFolder::new(SHORT);
    let (_supervisor, partitions) = alone(&folder).await;
    folder.files()["log-0000000000000002"].lock().unwrap()[100_000..100_512].fill(0);
    let mut lost = Vec::new();
    for offset in (0..100).map(Offset::new) {
        match Consumer::new(partitions.clone(), "only", 0, StartAt::Offset(offset)).next().await {
            Ok(records) => assert_eq!(records[0].offset, offset),
            Err(ConsumeFailure::Damaged { offset, .. }) => lost.push(offset),
            Err(other) => panic!("{other}"),
        }
    }
    assert!((1..=2).contains(&lost.len()), "{lost:?}");
    produce(&partitions, "only", 0).await.expect("the node goes on");
}
