//! What the nodes of a test cluster keep across restarts: their ports, their directories and their certificate authority.

use core::time::Duration;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;

use tempfile::TempDir;

use super::error::TestClusterError;
use super::replicas::Replicas;
use crate::base::id::{NodeId, PeerName};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::driver::is_clock_paused;
use crate::node::{Caller, Config, Partitioning};
use crate::partition::controller;
use crate::quic::{Authority, Credentials, CredentialsError, Identity, NodeBuilder};
use crate::raft::MEMBERS_MAX;

/// Name of every test cluster. Each has its own certificate authority, so the nodes of two clusters never connect.
const CLUSTER_NAME: &str = "test";

/// Changes the configuration of a node.
pub(super) type ConfigureFn = Box<dyn Fn(&mut Config) + Send + Sync>;

pub(super) struct Settings {
    /// A port stays bound while its node is down, so that no other test gets it.
    ports: SortedMap<u64, Port>,
    pub(super) temp_dir: Arc<TempDir>,
    pub(super) authority: Authority,
    pub(super) replicas: Replicas,
    configure: Vec<ConfigureFn>,
}

pub(super) struct Port {
    pub(super) socket: UdpSocket,
    pub(super) address: SocketAddr,
}

impl Settings {
    pub(super) fn new(node_count: u64, configure: Vec<ConfigureFn>) -> Result<Settings, TestClusterError> {
        let limit = to_u64(MEMBERS_MAX);
        if !(1..=limit).contains(&node_count) {
            return Err(TestClusterError::Size { nodes: node_count, limit });
        }
        if is_clock_paused() {
            return Err(TestClusterError::PausedClock);
        }
        let mut ports = SortedMap::new();
        for id in 1..=node_count {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.set_nonblocking(true)?;
            ports.insert(id, Port { address: socket.local_addr()?, socket });
        }
        let temp_dir = Arc::new(TempDir::with_prefix("rivven-test-")?);
        Ok(Settings {
            ports,
            temp_dir,
            authority: Authority::generate(CLUSTER_NAME)?,
            replicas: Replicas::default(),
            configure,
        })
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.ports.keys().copied()
    }

    #[track_caller]
    pub(super) fn port(&self, id: u64) -> &Port {
        let Some(port) = self.ports.get(&id) else {
            panic!("there is no node {id}: the test cluster has nodes 1 to {}", self.ports.len())
        };
        port
    }

    #[track_caller]
    pub(super) fn address(&self, id: u64) -> PeerName {
        self.port(id).address.to_string().parse().expect("a socket address is a valid name")
    }

    pub(super) fn data_dir(&self, id: u64) -> PathBuf {
        self.temp_dir.path().join(format!("node-{id}"))
    }

    pub(super) fn credentials(&self, caller: Caller) -> Result<Credentials, CredentialsError> {
        self.authority.issue(Identity { caller, cluster: CLUSTER_NAME.parse().expect("a valid name") })
    }

    /// Returns the settings with which a node starts.
    pub(super) fn node_builder(&self, id: u64) -> Result<NodeBuilder, CredentialsError> {
        let bind_address = self.port(id).address;
        let node_id = NodeId::new(id).expect("there is no port 0");
        let peers = self.ids().filter(|peer| *peer != id).map(|peer| self.address(peer)).collect();
        let mut config = Config::new(node_id, self.address(id), peers);
        // Many unoptimized clusters share the cores of a test host. That must not cause elections.
        config.timing.election_timeout = Duration::from_secs(1)..Duration::from_secs(2);
        config.timing.heartbeat_interval = Duration::from_millis(100);
        // There is no earlier cluster to wait for.
        config.limits.founding_delay = Duration::ZERO;
        config.partitioning =
            Some(Partitioning { settings: controller_settings(), ..Partitioning::default() });
        for configure in &self.configure {
            configure(&mut config);
        }
        Ok(NodeBuilder::new(
            config,
            bind_address,
            self.data_dir(id),
            self.credentials(Caller::Node(node_id))?,
        ))
    }
}

/// Returns settings with which a node registers at once, is fenced soon after a crash, and is never held back for restarting often.
fn controller_settings() -> controller::Settings {
    let short_delay = Duration::from_millis(100);
    let fencing_timeout = Duration::from_secs(2);
    controller::Settings {
        beat_interval: short_delay,
        fence_delay: fencing_timeout,
        silence_max: fencing_timeout,
        unfence_hold: short_delay,
        unfence_hold_max: short_delay,
        ..controller::Settings::default()
    }
}
