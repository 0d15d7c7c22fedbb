//! Nodes on loopback, and functions that query them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rivven_cluster::driver::Meter;
use rivven_cluster::id::PeerName;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Caller, Config, Gossip, Reply, Request, Status};
use rivven_cluster::quic::{
    Authority, Client, ClientConfig, ConnectionLimits, Credentials, DATAGRAM_MAX, Environment, Identity,
    LaunchError, NodeBuilder, RaftNode, RunningNode,
};
use rivven_cluster::raft::Role;
use rivven_cluster::swim::Timing;
use tokio::time::{Instant, sleep, timeout};

use crate::ports::free_address;
use crate::severable::SeverableSocket;
use crate::support::node;

/// Difference between the port on which a node gossips and its other port. Both are below the ephemeral ports,
/// which begin at 32,768.
const GOSSIP_PORTS: u16 = 6_000;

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

/// Returns free addresses on loopback, one for each node.
pub fn free_addresses(nodes: u64) -> BTreeMap<u64, PeerName> {
    (1..=nodes).map(|id| (id, free_address().to_string().parse().expect("a sound name"))).collect()
}

/// Lets a node bootstrap at once, since there is no earlier cluster to wait for.
fn skip_founding_delay(config: &mut Config) {
    config.limits.founding_delay = Duration::ZERO;
}

/// Nodes on loopback, each with its own folder.
pub struct Nodes {
    pub addresses: BTreeMap<u64, PeerName>,
    pub folder: tempfile::TempDir,
    pub limits: ConnectionLimits,
    /// Whether the nodes gossip, at their [gossip addresses](Nodes::gossip_address).
    pub gossip: bool,
    /// Changes the default configuration of each node.
    pub configure: fn(&mut Config),
    pub client_timeout: Duration,
}

impl Nodes {
    pub fn new(count: u64) -> Nodes {
        let (addresses, folder) = (free_addresses(count), tempfile::tempdir().expect("a folder"));
        Nodes {
            addresses,
            folder,
            limits: ConnectionLimits::default(),
            gossip: false,
            configure: skip_founding_delay,
            client_timeout: Duration::from_secs(10),
        }
    }

    pub fn launch(&self, id: u64, credentials: Credentials) -> Result<RunningNode, LaunchError> {
        self.builder(self.config(id), credentials).start(KeyValue::default(), Meter::default())
    }

    /// Returns the configuration of a node that lists all other nodes as its peers.
    pub fn config(&self, id: u64) -> Config {
        let peers = self.addresses.iter().filter(|(other, _)| **other != id).map(|(_, name)| name.clone());
        let mut config = Config::new(node(id), self.addresses[&id].clone(), peers.collect());
        config.gossip = self.gossip.then(|| self.gossip(id));
        (self.configure)(&mut config);
        config
    }

    pub fn builder(&self, config: Config, credentials: Credentials) -> NodeBuilder {
        let id = config.id.value();
        let builder = NodeBuilder::new(config, self.address(id), self.data_dir(id), credentials);
        NodeBuilder { limits: self.limits, ..builder }
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.folder.path().join(format!("node-{id}"))
    }

    /// Returns the address of a node.
    pub fn address(&self, id: u64) -> SocketAddr {
        self.addresses[&id].as_str().parse().expect("an address")
    }

    /// Returns the address at which a node gossips.
    pub fn gossip_address(&self, id: u64) -> SocketAddr {
        let mut address = self.address(id);
        address.set_port(address.port() + GOSSIP_PORTS);
        address
    }

    fn gossip(&self, id: u64) -> Gossip {
        let seed = |id: &u64| self.gossip_address(*id).to_string().parse().expect("a sound name");
        Gossip {
            cluster: "test".parse().expect("a sound name"),
            address: self.gossip_address(id),
            seeds: self.addresses.keys().filter(|other| **other != id).map(seed).collect(),
            zone: 0,
            timing: Timing::LAN,
            datagram_max: DATAGRAM_MAX,
        }
    }

    pub fn client(&self, credentials: &Credentials) -> Client {
        self.client_of(self.addresses.keys().copied(), credentials)
    }

    /// Opens a client that knows only the addresses of these nodes.
    pub fn client_of(&self, ids: impl IntoIterator<Item = u64>, credentials: &Credentials) -> Client {
        let addresses = ids.into_iter().map(|id| self.addresses[&id].clone()).collect();
        let config = ClientConfig { addresses, timeout: self.client_timeout };
        let seams = Environment::system("127.0.0.1:0".parse().expect("an address")).expect("a socket");
        Client::open(&seams, credentials, config).expect("sound credentials")
    }
}

/// Nodes with certificates of one authority. They keep their addresses and data when they are stopped.
pub struct Cluster {
    pub nodes: Nodes,
    pub authority: Authority,
    pub running: BTreeMap<u64, RunningNode>,
}

impl Cluster {
    /// Returns a cluster in which no node runs yet.
    pub fn prepare(nodes: Nodes) -> Cluster {
        Cluster { nodes, authority: authority(), running: BTreeMap::new() }
    }

    pub fn start(count: u64) -> Cluster {
        Cluster::start_with(Nodes::new(count))
    }

    pub fn start_with(nodes: Nodes) -> Cluster {
        let ids: Vec<u64> = nodes.addresses.keys().copied().collect();
        let mut cluster = Cluster::prepare(nodes);
        for id in ids {
            cluster.launch(id);
        }
        cluster
    }

    pub fn launch(&mut self, id: u64) {
        let running = self.nodes.launch(id, self.credentials(Caller::Node(node(id))));
        self.running.insert(id, running.expect("it starts"));
    }

    pub async fn stop(&mut self, id: u64) {
        let running = self.running.remove(&id).expect("it runs");
        running.handle.shutdown().await;
        running.task.await.expect("no panic").expect("told to stop");
    }

    pub fn credentials(&self, caller: Caller) -> Credentials {
        issue(&self.authority, "test", caller)
    }

    /// Opens a client with connections of its own.
    pub fn client(&self) -> Client {
        self.nodes.client(&self.credentials(Caller::Client))
    }

    /// Opens a client, and returns it with a function that cuts it off from the network.
    pub fn severable_client(&self) -> (Client, impl FnOnce() + use<>) {
        let system = Environment::system("127.0.0.1:0".parse().expect("an address")).expect("a socket");
        let is_cut_off = Arc::new(AtomicBool::new(false));
        let socket =
            Arc::new(SeverableSocket { socket: system.socket.clone(), is_cut_off: is_cut_off.clone() });
        let addresses = self.nodes.addresses.values().cloned().collect();
        let config = ClientConfig { addresses, timeout: self.nodes.client_timeout };
        let client =
            Client::open(&Environment { socket, ..system }, &self.credentials(Caller::Client), config);
        (client.expect("sound credentials"), move || is_cut_off.store(true, Ordering::Relaxed))
    }

    pub async fn status(&self, id: u64) -> Status {
        status(&self.running[&id]).await
    }

    /// Waits up to [`LONG_PATIENCE`] until the status of a node is as `wanted`, and returns it.
    pub async fn until(&self, id: u64, wanted: impl Fn(&Status) -> bool) -> Status {
        poll(async || self.status(id).await, wanted).await
    }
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

pub async fn status(node: &RunningNode) -> Status {
    match node.handle.request(Caller::Operator, Request::Status).await {
        Some(Reply::Status(status)) => *status,
        other => panic!("no status but {other:?}"),
    }
}

/// Waits until the status of a node is as `wanted`, and returns it.
pub async fn until(node: &RunningNode, what: &str, mut wanted: impl FnMut(&Status) -> bool) -> Status {
    let wait = async {
        loop {
            let status = status(node).await;
            if wanted(&status) {
                return status;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, wait).await.unwrap_or_else(|_| panic!("waited in vain for {what}"))
}

pub async fn shut_down(nodes: impl IntoIterator<Item = RaftNode>) {
    for node in nodes {
        node.shutdown().await.expect("it stops");
    }
}
