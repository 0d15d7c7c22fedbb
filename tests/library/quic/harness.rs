//! Nodes on loopback, and functions that query them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rivven_cluster::driver::Meter;
use rivven_cluster::id::PeerName;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Caller, Gossip, Reply, Request, Status};
use rivven_cluster::quic::{
    Authority, Client, ClientConfig, ConnectionLimits, Credentials, DATAGRAM_MAX, Environment, Identity,
    LaunchError, NodeBuilder, RunningNode,
};
use rivven_cluster::swim::Timing;
use tokio::time::{sleep, timeout};

use crate::ports::free_address;
use crate::support;

/// Difference between the port on which a node gossips and its other port. Both are below the ephemeral ports,
/// which begin at 32,768.
const GOSSIP_PORTS: u16 = 6_000;

/// Maximum time to wait for any condition.
pub const PATIENCE: Duration = Duration::from_secs(20);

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

/// Nodes on loopback, each with its own folder.
pub struct Nodes {
    pub addresses: BTreeMap<u64, PeerName>,
    pub folder: tempfile::TempDir,
    pub limits: ConnectionLimits,
    /// Whether the nodes gossip, at their [gossip addresses](Nodes::gossip_address).
    pub gossip: bool,
}

impl Nodes {
    pub fn new(count: u64) -> Nodes {
        let (addresses, folder) = (free_addresses(count), tempfile::tempdir().expect("a folder"));
        Nodes { addresses, folder, limits: ConnectionLimits::default(), gossip: false }
    }

    pub fn launch(&self, id: u64, credentials: Credentials) -> Result<RunningNode, LaunchError> {
        let mut config = support::config(id, 1);
        config.address = self.addresses[&id].clone();
        config.peers =
            self.addresses.iter().filter(|(other, _)| **other != id).map(|(_, name)| name.clone()).collect();
        if self.gossip {
            config.gossip = Some(self.gossip(id));
        }
        let bind: SocketAddr = config.address.as_str().parse().expect("an address");
        let data_dir = self.folder.path().join(format!("node-{id}"));
        NodeBuilder { limits: self.limits, ..NodeBuilder::new(config, bind, data_dir, credentials) }
            .start(KeyValue::default(), Meter::default())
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
        let addresses = self.addresses.values().cloned().collect();
        let config = ClientConfig { addresses, timeout: Duration::from_secs(10) };
        let seams = Environment::system("127.0.0.1:0".parse().expect("an address")).expect("a socket");
        Client::open(&seams, credentials, config).expect("sound credentials")
    }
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
