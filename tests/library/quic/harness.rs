//! Test clusters for this program, and functions that query their nodes.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::time::Duration;

use rivven_cluster::node::{Caller, Status};
use rivven_cluster::quic::{Authority, Client, ClientConfig, Credentials, Environment, Identity};
use rivven_cluster::raft::{Role, Timing};
use rivven_cluster::testing::{TestCluster, TestClusterBuilder};
use rivven_cluster::{KeyValue, RaftNode};
use tokio::time::{Instant, sleep};

/// Maximum time to wait for any condition.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// Maximum time to wait for a repair or a membership change.
pub const LONG_PATIENCE: Duration = Duration::from_secs(40);

pub fn authority() -> Authority {
    Authority::generate("test").expect("entropy")
}

pub fn issue(authority: &Authority, cluster: &str, caller: Caller) -> Credentials {
    let cluster = cluster.parse().expect("a sound name");
    authority.issue(Identity { caller, cluster }).expect("entropy")
}

/// Returns a builder with the timeouts of production, which these tests rely on, and without partitions.
pub fn builder(nodes: u64) -> TestClusterBuilder {
    TestCluster::builder(nodes).configure(|config| {
        config.timing = Timing::default();
        config.partitioning = None;
    })
}

/// Starts nodes with the key-value store.
pub async fn start(builder: TestClusterBuilder) -> TestCluster {
    builder.start(|_| KeyValue::default()).await.expect("it starts")
}

/// Returns a cluster with the key-value store in which no node runs yet.
pub fn prepare(builder: TestClusterBuilder) -> TestCluster {
    builder.prepare(|_| KeyValue::default()).expect("free ports")
}

pub fn socket_address(cluster: &TestCluster, id: u64) -> SocketAddr {
    cluster.address(id).as_str().parse().expect("an address")
}

/// Opens a client that knows only the addresses of these nodes.
pub fn client_of(
    cluster: &TestCluster,
    ids: impl IntoIterator<Item = u64>,
    credentials: &Credentials,
) -> Client {
    let addresses = ids.into_iter().map(|id| cluster.address(id)).collect();
    let config = ClientConfig { addresses, timeout: Duration::from_secs(10) };
    Client::open(&Environment::for_client().expect("a socket"), credentials, config)
        .expect("sound credentials")
}

/// Opens a client with connections of its own.
pub fn external(cluster: &TestCluster) -> Client {
    cluster.external_client().expect("a socket")
}

/// Reads a value until it is as `wanted`. Panics with the last value after [`LONG_PATIENCE`].
pub async fn poll<T: Debug>(read: impl AsyncFn() -> T, wanted: impl Fn(&T) -> bool) -> T {
    let began = Instant::now();
    loop {
        let value = read().await;
        if wanted(&value) {
            return value;
        }
        assert!(began.elapsed() < LONG_PATIENCE, "{value:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

pub fn is_leader(status: &Status) -> bool {
    status.raft.as_ref().is_some_and(|raft| raft.role == Role::Leader)
}

pub async fn status(node: &RaftNode) -> Status {
    node.status().await.expect("the node runs")
}

/// Waits until the status of a node is as `wanted`, and returns it.
pub async fn until(node: &RaftNode, wanted: impl Fn(&Status) -> bool) -> Status {
    poll(async || status(node).await, wanted).await
}

pub async fn shut_down(nodes: impl IntoIterator<Item = RaftNode>) {
    for node in nodes {
        node.shutdown().await.expect("it stops");
    }
}
