//! The boundary between a node and the application in its process.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rivven_cluster::client::ClientError;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Config, Rejection};
use rivven_cluster::quic::{NodeBuilder, RaftNodeError};
use rivven_cluster::state_machine::Context;
use rivven_cluster::{KeyValue, RaftConfig, RaftNode, Replicated, Typed};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::ports::free_address;
use crate::quic::harness::{authority, issue, poll, shut_down};
use crate::support::node as id;

/// Returns the configurations of nodes that store their data in `folder`. The first three are the founders.
fn configs(count: u64, folder: &Path) -> Vec<RaftConfig> {
    let addresses: std::collections::BTreeMap<_, _> =
        (1..=count).map(|id| (id, free_address().to_string())).collect();
    let config = |node_id| RaftConfig {
        node_id,
        peers: (1..=count.min(3)).filter(|peer| *peer != node_id).collect(),
        addresses: addresses.clone(),
        data_dir: Some(folder.join(node_id.to_string())),
        ..RaftConfig::default()
    };
    (1..=count).map(config).collect()
}

/// The part of a [`Counter`] that belongs to its process.
#[derive(Default)]
struct Process {
    cache: AtomicU64,
    /// Long queries wait for this lock.
    gate: Mutex<()>,
    /// Number of calls and drops that could not block.
    failures: AtomicU64,
}

impl Process {
    fn block(&self) {
        let blocks = std::panic::catch_unwind(|| drop(tokio::sync::Mutex::new(()).blocking_lock()));
        let has_runtime = tokio::runtime::Handle::try_current().is_ok();
        self.failures.fetch_add(u64::from(blocks.is_err() || !has_runtime), SeqCst);
    }
}

#[derive(Clone, Deserialize, Serialize)]
struct Counter {
    total: u64,
    #[serde(skip)]
    process: Arc<Process>,
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.process.block();
    }
}

impl Replicated for Counter {
    type Command = u64;
    type Answer = u64;
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, _: &Context, amount: u64) -> u64 {
        self.process.block();
        self.total += amount;
        self.process.cache.store(self.total, SeqCst);
        self.total
    }

    fn query(&self, (): ()) -> u64 {
        drop(self.process.gate.lock());
        self.total
    }

    fn is_long_query((): &()) -> bool {
        true
    }

    fn restored(&mut self, previous: &mut Counter) {
        self.process = Arc::clone(&previous.process);
        self.process.block();
        self.process.cache.store(self.total, SeqCst);
    }

    fn save(&self, version: u16) -> Vec<u8> {
        self.process.block();
        Self::snapshot_format(version).encode(self)
    }
}

fn counter(process: &Arc<Process>) -> Typed<Counter> {
    Typed::new(Counter { total: 0, process: Arc::clone(process) })
}

/// Checks that the state machine and all of its copies are dropped, and that none of them ran on a task.
fn assert_released(process: &Arc<Process>) {
    assert_eq!((Arc::strong_count(process), process.failures.load(SeqCst)), (1, 0));
}

#[tokio::test]
async fn part_of_the_process_survives_a_restart_and_a_join() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(4, folder.path());
    let mut nodes = Vec::new();
    let start = async |place: usize| {
        let process = Arc::<Process>::default();
        (RaftNode::with_state_machine(configs[place].clone(), counter(&process)).await.unwrap(), process)
    };
    for place in 0..3 {
        nodes.push(start(place).await);
    }
    for (node, _) in &nodes {
        node.wait_ready().await.unwrap();
    }
    let session = nodes[0].0.client().open_session(Duration::from_secs(600)).await.unwrap();
    session.typed::<Counter>().apply(&1).await.unwrap();
    for (config, (node, _)) in configs.iter().zip(&nodes) {
        node.client().snapshot(&config.addresses[&config.node_id].parse().unwrap()).await.unwrap();
    }
    let (third, process) = nodes.remove(2);
    third.shutdown().await.unwrap();
    assert_released(&process);
    for place in [2, 3] {
        nodes.push(start(place).await);
        nodes[place].0.wait_ready().await.unwrap();
    }
    let (index, _) = session.typed::<Counter>().apply_indexed(&1).await.unwrap();
    for (node, process) in &nodes {
        node.client().wait_applied(index).await.unwrap();
        assert_eq!(process.cache.load(SeqCst), 2);
    }
    for (node, process) in nodes {
        node.shutdown().await.unwrap();
        assert_released(&process);
    }
}

#[tokio::test]
async fn state_machine_is_dropped_off_the_task_after_a_failed_start_and_without_a_shutdown() {
    let folder = tempfile::tempdir().unwrap();
    let process = Arc::<Process>::default();
    let config = configs(1, folder.path()).remove(0);
    let node = RaftNode::with_state_machine(config.clone(), counter(&process)).await.unwrap();
    node.wait_ready().await.unwrap();
    for failing in [config, RaftConfig { node_id: 0, ..RaftConfig::default() }] {
        RaftNode::with_state_machine(failing, counter(&process)).await.unwrap_err();
    }
    RaftNode::from_file(folder.path().join("missing.yaml"), counter(&process)).await.unwrap_err();
    drop(node);
    poll(async || Arc::strong_count(&process), |count| *count == 1).await;
    assert_released(&process);

    let bind = free_address();
    let config = Config::new(id(1), bind.to_string().parse().unwrap(), BTreeSet::new());
    let credentials = issue(&authority(), "demo", rivven_cluster::node::Caller::Node(id(1)));
    let builder = NodeBuilder::new(config, bind, folder.path().join("builder"), credentials);
    let running = builder.start(counter(&process), ()).unwrap();
    running.task.abort();
    poll(async || Arc::strong_count(&process), |count| *count == 1).await;
    assert_released(&process);
}

#[tokio::test]
async fn copy_for_a_rejected_long_query_is_dropped_off_the_task() {
    let folder = tempfile::tempdir().unwrap();
    let process = Arc::<Process>::default();
    let node =
        RaftNode::with_state_machine(configs(1, folder.path()).remove(0), counter(&process)).await.unwrap();
    node.wait_ready().await.unwrap();
    let (open, opened) = std::sync::mpsc::channel::<()>();
    let (is_shut, shut) = tokio::sync::oneshot::channel();
    let shared = Arc::clone(&process);
    let keeper = std::thread::spawn(move || {
        let _gate = shared.gate.lock();
        is_shut.send(()).unwrap();
        opened.recv().unwrap_err();
    });
    shut.await.unwrap();
    let mut queries = JoinSet::new();
    for _ in 0..40 {
        let client = node.client().with_timeout(Duration::MAX);
        queries.spawn(async move { client.typed::<Counter>().query(&()).await.unwrap() });
    }
    poll(async || node.status().await.unwrap().stats.rejected, |rejected| *rejected > 0).await;
    drop(open);
    queries.join_all().await;
    keeper.join().unwrap();
    node.shutdown().await.unwrap();
    assert_released(&process);
}

#[tokio::test]
async fn application_sees_reachable_members_and_acts_as_an_operator() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(3, folder.path());
    let mut nodes = Vec::new();
    for config in &configs {
        nodes.push(RaftNode::new(config.clone()).await.unwrap());
    }
    let ids = |ids: &[u64]| ids.iter().copied().map(id).collect::<BTreeSet<NodeId>>();
    let mut reachability = nodes[0].reachability();
    reachability.wait_for(|it| it.reachable == ids(&[1, 2, 3])).await.unwrap();
    nodes.pop().unwrap().shutdown().await.unwrap();
    reachability
        .wait_for(|it| (&it.reachable, &it.unreachable) == (&ids(&[1, 2]), &ids(&[3])))
        .await
        .unwrap();
    nodes.push(RaftNode::new(configs[2].clone()).await.unwrap());
    reachability.wait_for(|it| it.unreachable.is_empty()).await.unwrap();

    // A reachable node may not have started Raft yet, and then cannot take over.
    for node in &nodes {
        node.wait_ready().await.unwrap();
    }
    let operator = nodes[0].operator_client().await.unwrap();
    for leader in [2, 1] {
        assert_eq!(operator.transfer_leadership(Some(id(leader))).await, Ok(Some(id(leader))));
    }
    assert_eq!(
        nodes[0].client().transfer_leadership(None).await,
        Err(ClientError::Rejected(Rejection::Forbidden))
    );
    let leadership = nodes[0].watched().leadership;
    shut_down(nodes).await;
    assert_eq!((reachability.borrow().reachable.len(), leadership.borrow().leader), (0, None));
    assert!(reachability.has_changed().is_err(), "the channel is closed");
}

#[tokio::test]
async fn node_listens_on_one_address_and_advertises_another() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(2, folder.path());
    let mut nodes = Vec::new();
    let port = configs[0].addresses[&1].parse::<SocketAddr>().unwrap().port();
    let authority = authority();
    for config in &mut configs {
        config.credentials =
            Some(issue(&authority, "demo", rivven_cluster::node::Caller::Node(id(config.node_id))));
    }
    let builder = RaftNode::builder(configs[0].clone()).bind_address(([0, 0, 0, 0], port).into());
    nodes.push(builder.start(KeyValue::default()).await.unwrap());
    nodes.push(RaftNode::new(configs[1].clone()).await.unwrap());
    nodes[1].client().put("key", "").await.unwrap();
    assert_eq!(nodes[0].status().await.unwrap().address.as_str(), configs[0].addresses[&1]);
    if cfg!(target_os = "linux") {
        std::net::UdpSocket::bind(("127.0.0.2", port)).expect_err("the node listens on all addresses");
    }
    assert!(matches!(nodes[0].operator_client().await, Err(RaftNodeError::NoOperator)));
    shut_down(nodes).await;
}
