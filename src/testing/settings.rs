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

/// The resources and settings of a test cluster, which outlive the processes of its nodes.
pub(super) struct Settings {
    /// The port of each node, by its ID. A port stays bound while its node is down, so that no other test gets it.
    ports: SortedMap<u64, Port>,
    /// Parent of the data directories.
    pub(super) temp_dir: Arc<TempDir>,
    pub(super) authority: Authority,
    /// Detects whether the state machines of the nodes diverge.
    pub(super) divergence_checker: Replicas,
    /// Callbacks that run in order whenever a node starts.
    config_callbacks: Vec<ConfigureFn>,
}

/// A UDP port that is reserved for one node.
pub(super) struct Port {
    pub(super) socket: UdpSocket,
    pub(super) address: SocketAddr,
}

impl Settings {
    pub(super) fn new(node_count: u64, configure: Vec<ConfigureFn>) -> Result<Settings, TestClusterError> {
        let node_count_max = to_u64(MEMBERS_MAX);
        if !(1..=node_count_max).contains(&node_count) {
            return Err(TestClusterError::Size { nodes: node_count, limit: node_count_max });
        }
        if is_clock_paused() {
            return Err(TestClusterError::PausedClock);
        }
        let mut ports = SortedMap::new();
        for id in 1..=node_count {
            // With port 0, the operating system picks a free port.
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.set_nonblocking(true)?;
            ports.insert(id, Port { address: socket.local_addr()?, socket });
        }
        let temp_dir = Arc::new(TempDir::with_prefix("rivven-test-")?);
        Ok(Settings {
            ports,
            temp_dir,
            authority: Authority::generate(CLUSTER_NAME)?,
            divergence_checker: Replicas::default(),
            config_callbacks: configure,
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

    /// Issues a certificate with the role of `caller`.
    pub(super) fn credentials(&self, caller: Caller) -> Result<Credentials, CredentialsError> {
        self.authority.issue(Identity { caller, cluster: CLUSTER_NAME.parse().expect("a valid name") })
    }

    /// Returns the builder with which a node starts.
    pub(super) fn node_builder(&self, id: u64) -> Result<NodeBuilder, CredentialsError> {
        let bind_address = self.port(id).address;
        // `self.port` panics for an unknown ID, and IDs start at 1.
        let node_id = NodeId::new(id).expect("there is no port 0");
        let peers = self.ids().filter(|peer| *peer != id).map(|peer| self.address(peer)).collect();
        let mut config = Config::new(node_id, self.address(id), peers);
        // Many tests run in parallel, in debug builds. Long timeouts keep that load from causing elections.
        config.timing.election_timeout = Duration::from_secs(1)..Duration::from_secs(2);
        config.timing.heartbeat_interval = Duration::from_millis(100);
        // Bootstrap at once, because there is no existing cluster to discover.
        config.limits.founding_delay = Duration::ZERO;
        config.partitioning =
            Some(Partitioning { settings: controller_settings(), ..Partitioning::default() });
        for configure in &self.config_callbacks {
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

/// Returns settings for the partition controller that fence a crashed node soon, and unfence a restarted one without backoff.
fn controller_settings() -> controller::Settings {
    let heartbeat_interval = Duration::from_millis(100);
    let heartbeat_timeout = Duration::from_secs(2);
    controller::Settings {
        beat_interval: heartbeat_interval,
        // The timeout is the same whether or not SWIM considers the node dead.
        fence_delay: heartbeat_timeout,
        silence_max: heartbeat_timeout,
        // A fenced node is unfenced after one interval, however often it was fenced before.
        unfence_hold: heartbeat_interval,
        unfence_hold_max: heartbeat_interval,
        ..controller::Settings::default()
    }
}
