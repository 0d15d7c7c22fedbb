//! What a node leaves behind in its process, and what it leaves to the application. Each test runs in a process of its own.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use metrics_exporter_prometheus::PrometheusBuilder;
use rivven_cluster::client::{
    ClientError, GroupSettings, NewTopic, PartitionSettings, ProducerSettings, StartAt,
};
use rivven_cluster::kv::{Range, WithMap};
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::rustls::crypto::{CryptoProvider, GetRandomFailed, SecureRandom};
use rivven_cluster::state_machine::Context;
use rivven_cluster::{
    Consumer, GroupConsumer, KeyValue, PartitionManager, Producer, RaftConfig, RaftNode, Replicated, Typed,
};

use crate::support::ports::free_address;
use crate::support::{Nodes, PATIENCE, text};
use crate::waiting::until;

/// Runs the calling test again in a new process, unless this is that process. Returns whether it is.
fn is_in_own_process() -> bool {
    const MARK: &str = "RIVVEN_TEST_ALONE";
    if std::env::var_os(MARK).is_some() {
        return true;
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", &test, "--nocapture"]).env(MARK, "1").output().unwrap();
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    false
}

/// Prepares a single node with gossip, partitions and a port for probes. Returns that port, too.
fn single_node() -> (Nodes, u16) {
    let port = free_address().port();
    let more =
        format!("  metrics_address: \"127.0.0.1:{port}\"\n  partitioning: {{replication_factor: 1}}\n");
    let nodes = Nodes::prepare(more.leak());
    nodes.configure(1, &[]);
    (nodes, port)
}

fn get(port: u16, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut answer = String::new();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").unwrap();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// A state machine that runs on its own thread.
#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Starts(u64);

impl Replicated for Starts {
    type Command = ();
    type Answer = u64;
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _: &Context, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) {}
}

/// Returns the open files and sockets of this process.
fn descriptors() -> BTreeSet<String> {
    let links =
        fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    links.map(|link| link.display().to_string()).filter(|link| !link.starts_with("/proc/")).collect()
}

fn threads() -> usize {
    fs::read_dir("/proc/self/task").unwrap().count()
}

/// Uses every kind of client object, and returns them. `round` counts these calls.
async fn use_all(node: &RaftNode, round: u64) -> impl Sized + use<> {
    node.wait_ready().await.unwrap();
    let client = node.client().clone();
    let hour = Duration::from_secs(3600);
    assert_eq!(client.typed::<Starts>().apply(&()).await.unwrap(), round);
    let settings = PartitionSettings { replication_factor: 1, ..PartitionSettings::default() };
    let partitions = Arc::new(PartitionManager::open(client.clone(), settings).await.unwrap());
    partitions.wait_for_nodes(1).await;
    partitions.create_topic(NewTopic::new("starts", 1)).await.unwrap();
    let producer = Producer::new(partitions.clone(), "starts", ProducerSettings::default());
    producer.send(Record { key: None, value: "started".into() }).await.unwrap();
    let mut consumer = Consumer::new(partitions.clone(), "starts", 0, StartAt::Earliest);
    consumer.next().await.unwrap();
    let member = GroupConsumer::join(partitions, "all", "starts", GroupSettings::default()).await.unwrap();
    let operator = node.operator_client().await.unwrap();
    operator.members().await.unwrap();
    let guard = client.lock(&round.to_string(), hour).await.unwrap();
    (client.watch(Range::all(), None).await.unwrap(), producer, consumer, member, operator, guard)
}

#[test]
fn hundred_starts_leave_no_thread_descriptor_or_task() {
    if !is_in_own_process() {
        return;
    }
    let (nodes, port) = single_node();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().thread_keep_alive(Duration::from_millis(1)).build().unwrap();
    let open = descriptors();
    let running = threads();
    let mut survivors = Vec::new();
    runtime.block_on(async {
        for start in 1..=100 {
            let node =
                RaftNode::from_file(nodes.config(1), WithMap::new(Typed::new(Starts(0)))).await.unwrap();
            // A restarted node is ready only after some seconds, so most of these stop while their clients wait for it.
            let objects = if start % 10 == 1 { Some(use_all(&node, start / 10 + 1).await) } else { None };
            let client = node.operator_client().await.unwrap();
            let reads =
                tokio::spawn(async move { while client.get("key").await != Err(ClientError::Closed) {} });
            node.health().await.unwrap();
            assert!(get(port, "/metrics").contains("rivven_ready"));
            assert!(
                get(port, "/metrics").contains("content-type: text/plain; version=0.0.4; charset=utf-8\r\n")
            );
            node.stop().await.unwrap();
            assert_eq!(descriptors(), open, "after start {start}");
            reads.await.unwrap();
            survivors.push((node, objects));
        }
        // A thread or a task ends just after it has announced that.
        let began = Instant::now();
        while (threads(), runtime.metrics().num_alive_tasks()) != (running, 0) {
            let tasks = runtime.metrics().num_alive_tasks();
            assert!(
                began.elapsed() < PATIENCE,
                "{} threads instead of {running}, and {tasks} tasks",
                threads()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_follow_the_node_in_the_recorder_of_the_application() {
    if !is_in_own_process() {
        return;
    }
    let (nodes, port) = single_node();
    let recorder = PrometheusBuilder::new().install_recorder().unwrap();
    for (writes, total) in [(20, 20), (10, 30)] {
        let node = RaftNode::from_file(nodes.config(1), KeyValue::default()).await.unwrap();
        node.wait_ready().await.unwrap();
        for _ in 0..writes {
            node.client().get("key").await.unwrap();
        }
        let began = Instant::now();
        while !recorder.render().contains("\nrivven_ready 1\n") {
            assert!(began.elapsed() < PATIENCE);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (path, status) in [("/ready", "200"), ("/health", "200"), ("/metrics", "404")] {
            assert!(get(port, path).starts_with(&format!("HTTP/1.1 {status}")), "{path}");
            assert!(get(port, path).contains("content-type: text/plain; charset=utf-8\r\n"), "{path}");
        }
        node.shutdown().await.unwrap();
        let all = recorder.render();
        let samples = all.lines().filter(|line| line.starts_with("rivven_"));
        let (counters, gauges): (Vec<_>, Vec<_>) =
            samples.partition(|line| line.contains("_total") || line.contains("_duration_seconds"));
        assert!(gauges.len() > 20 && gauges.iter().all(|line| line.ends_with(" 0")), "{gauges:#?}");
        for name in ["rivven_reads_total ", "rivven_read_duration_seconds_count "] {
            let reads: u64 = counters.iter().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap();
            assert!((total..total + 5).contains(&reads), "{name}is {reads} instead of {total}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gauges_return_to_the_node_that_still_runs() {
    if !is_in_own_process() {
        return;
    }
    let recorder = PrometheusBuilder::new().install_recorder().unwrap();
    let start =
        async |nodes: &Nodes| RaftNode::from_file(nodes.config(1), KeyValue::default()).await.unwrap();
    let (first, _) = single_node();
    let (second, _) = single_node();
    let stays = start(&first).await;
    let stops = start(&second).await;
    stops.shutdown().await.unwrap();
    let began = Instant::now();
    for gauge in ["\nrivven_ready 1", "\nrivven_certificate_expires_timestamp_seconds "] {
        while !recorder.render().contains(gauge) || recorder.render().contains(&format!("{gauge}0\n")) {
            assert!(began.elapsed() < PATIENCE, "{gauge}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    stays.shutdown().await.unwrap();
}

/// Counts the calls for random numbers.
#[derive(Debug)]
struct Counted(&'static dyn SecureRandom, AtomicU64);

impl SecureRandom for Counted {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        self.1.fetch_add(1, SeqCst);
        self.0.fill(bytes)
    }
}

/// Collects the log.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn install() -> Log {
        let log = Log::default();
        let writer = log.clone();
        tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).init();
        log
    }

    fn text(&self) -> String {
        text(&self.0.lock().expect("no writer panics"))
    }
}

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn nodes_use_the_installed_provider_and_log_their_life_at_level_info() {
    if !is_in_own_process() {
        return;
    }
    let ring = rivven_cluster::quic::Environment::for_client().unwrap().crypto;
    assert!(CryptoProvider::get_default().is_none(), "the library installs none");
    let random = &*Box::leak(Box::new(Counted(ring.secure_random, AtomicU64::new(0))));
    CryptoProvider { secure_random: random, ..(*ring).clone() }.install_default().unwrap();
    let log = Log::install();

    let files = Nodes::prepare("");
    let mut nodes = Vec::new();
    for node in 1..=2 {
        files.configure(node, &[3 - node]);
        nodes.push(RaftNode::from_file(files.config(node), KeyValue::default()).await.unwrap());
    }
    for node in &nodes {
        node.wait_ready().await.unwrap();
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    assert!(random.1.load(SeqCst) > 0);
    let log = log.text();
    for said in [
        "has started",
        "has formed",
        "this node is the leader",
        "voters=[1, 2]",
        "shutting down",
        "has stopped",
    ] {
        assert!(
            log.lines().any(|line| line.contains(" INFO node{id=") && line.contains(said)),
            "{said}: {log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_do_not_apply_are_logged() {
    if !is_in_own_process() {
        return;
    }
    let log = Log::install();
    let files = Nodes::prepare("  partitioning: {replication_factor: 1, virtual_nodes: 64, weight: 1}\n");
    files.configure(1, &[]);
    let node = RaftNode::from_file(files.config(1), KeyValue::default()).await.unwrap();
    node.wait_ready().await.unwrap();
    let manager = PartitionManager::open(node.client().clone(), PartitionSettings::default()).await.unwrap();
    until("the registration", || manager.ring().unwrap().nodes().next().map(drop));
    node.shutdown().await.unwrap();
    assert!(!log.text().contains("WARN"), "{}", log.text());

    let changed = fs::read_to_string(files.config(1)).unwrap().replace("64, weight: 1", "32, weight: 2");
    fs::write(files.config(1), changed).unwrap();
    let _restarted = RaftNode::from_file(files.config(1), KeyValue::default()).await.unwrap();
    let addresses = [1, 2].map(|id| (id, free_address().to_string())).into();
    let _alone = RaftNode::new(RaftConfig { node_id: 1, addresses, ..RaftConfig::default() }).await.unwrap();
    for warning in [
        "`addresses` has the nodes [2], but `peers` is empty",
        "`partitioning.virtual_nodes: 32` applies only to a new cluster; this one keeps 64",
        "the weight is 2, but this node keeps the 1",
    ] {
        until(warning, || log.text().contains(warning).then_some(()));
    }
}
