//! [`RaftConfig`]: the common settings of a node, in code.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use super::launch::system_error;
use super::settings::NodeSettings;
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::base::primitives::saturating_u64;
use crate::driver::recorder;
use crate::node::{Caller, Config, Limits, Partitioning};
use crate::quic::connection::socket::EPHEMERAL_PORT;
use crate::quic::tls::authority::development_authority;
use crate::quic::{Credentials, Identity, MemoryBudget, NodeBuilder, RaftNodeError, own_address, resolve};
use crate::raft::Timing;

/// Default base port. Node `n` listens on this port plus `n`.
const DEFAULT_BASE_PORT: u16 = 9093;
const DEFAULT_CLUSTER_NAME: &str = "development";

/// The configuration of a [`RaftNode`](crate::RaftNode).
///
/// The defaults suit a first try with all nodes in one process. Node `n` listens on 127.0.0.1 at port `base_port + n`,
/// gets its certificate from a certificate authority (CA) that exists only in this process, and stores its data in a
/// temporary directory. For tests, use a [`TestCluster`](crate::testing::TestCluster), which chooses free ports.
///
/// For a real deployment, set [`addresses`](Self::addresses), [`data_dir`](Self::data_dir) and
/// [`credentials`](Self::credentials). Nodes in different processes can connect only if their certificates come from
/// the same CA.
///
/// This type has only the common settings, and starts a node without gossip, join tokens or a metrics endpoint.
/// [`RaftNode::from_file`](crate::RaftNode::from_file) supports all settings. See `docs/reference/configuration.md`.
///
/// # Examples
///
/// Node 1 of three, with certificates from `rivven-cluster certs --cluster prod --nodes 1,2,3 --out certs`:
///
/// ```no_run
/// use std::path::Path;
///
/// use rivven_cluster::quic::Credentials;
/// use rivven_cluster::{RaftConfig, RaftNode};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let certs = Path::new("certs");
/// let credentials = Credentials::read(
///     &certs.join("ca.pem"),
///     &certs.join("node-1.pem"),
///     &certs.join("node-1.key"),
/// )?;
/// let node = RaftNode::new(RaftConfig {
///     node_id: 1,
///     peers: vec![2, 3],
///     addresses: (1..=3).map(|id| (id, format!("node{id}.example.com:9093"))).collect(),
///     data_dir: Some("/var/lib/my-service".into()),
///     credentials: Some(credentials),
///     ..RaftConfig::default()
/// })
/// .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The ID of this node, which must not be 0. Defaults to 1.
    pub node_id: u64,
    /// The IDs of all other initial voters of a new cluster. To join an existing cluster, the IDs of some of its members.
    ///
    /// Defaults to none, which bootstraps a single-node cluster.
    pub peers: Vec<u64>,
    /// The range of the randomized election timeout, in milliseconds. Defaults to `500..1000`.
    ///
    /// A voter that does not hear from a leader for this long starts an election.
    pub election_timeout_ms: Range<u64>,
    /// The interval between the leader's heartbeats, in milliseconds. Defaults to 50.
    pub heartbeat_interval_ms: u64,
    /// The cluster name for the certificate that is issued if `credentials` is `None`. Defaults to `development`.
    ///
    /// With `credentials`, the node uses the cluster name in their certificate.
    pub cluster: String,
    /// The base port for nodes that are not in `addresses`. Defaults to 9093.
    ///
    /// Such a node listens on 127.0.0.1, at this port plus its ID.
    pub base_port: u16,
    /// The addresses of this node and its peers by ID, as `host:port`. The node listens on its own address.
    ///
    /// The node advertises its own address to the cluster. In place of a wildcard such as `0.0.0.0`, it advertises the address
    /// from which this host reaches the peers. To listen on another address, see
    /// [`RaftNodeBuilder::bind_address`](crate::quic::RaftNodeBuilder::bind_address).
    pub addresses: BTreeMap<u64, String>,
    /// The data directory. With `None`, the default, the node uses a temporary directory and deletes it when it stops.
    pub data_dir: Option<PathBuf>,
    /// The node's certificate and private key.
    ///
    /// With `None`, the default, the [development CA](development_authority) of this process issues them.
    pub credentials: Option<Credentials>,
    /// Whether a joining node becomes a voter as soon as it has caught up. Defaults to `true`.
    ///
    /// With `false`, it remains a learner until an operator or the leader promotes it.
    pub votes: bool,
    /// Whether the node serves reads under a leader lease, without contacting a quorum. Defaults to `false`.
    ///
    /// Lease reads rely on clocks. See `docs/guarantees.md#assumptions`.
    pub lease_reads: bool,
    /// The settings for hosting partition replicas. Defaults to `None`, which hosts none.
    ///
    /// To use [topics](crate::PartitionManager), set this on all nodes.
    pub partitioning: Option<Partitioning>,
    /// The settings of the [flight recorder](crate::flight). Defaults to `None`, which disables it.
    pub recorder: Option<recorder::Settings>,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        let Timing { election_timeout, heartbeat_interval } = Timing::default();
        let millis = |duration: Duration| saturating_u64(duration.as_millis());
        RaftConfig {
            node_id: 1,
            peers: Vec::new(),
            election_timeout_ms: millis(election_timeout.start)..millis(election_timeout.end),
            heartbeat_interval_ms: millis(heartbeat_interval),
            cluster: DEFAULT_CLUSTER_NAME.to_owned(),
            base_port: DEFAULT_BASE_PORT,
            addresses: BTreeMap::new(),
            data_dir: None,
            credentials: None,
            votes: true,
            lease_reads: false,
            partitioning: None,
            recorder: None,
        }
    }
}

impl RaftConfig {
    /// Returns the settings, and the temporary data directory if the node needs one. This blocks for DNS lookups.
    ///
    /// The node listens on `explicit_bind_address` if that is given, and otherwise on its entry in `addresses`.
    pub(crate) fn into_settings(
        self,
        explicit_bind_address: Option<SocketAddr>,
        memory_budget: Option<MemoryBudget>,
    ) -> Result<(NodeSettings, Option<tempfile::TempDir>), RaftNodeError> {
        let (mut node_config, credentials) = self.to_node_config()?;
        let (data_dir, temp_dir) = self.data_directory()?;
        for warning in self.warnings(&credentials) {
            tracing::warn!("{warning}");
        }
        let bind_address = match explicit_bind_address {
            Some(bind_address) => bind_address,
            None => resolve(&node_config.address)?,
        };
        // In two cases, peers cannot use the configured address. The node then advertises the IP address that it binds.
        let has_own_entry = self.addresses.contains_key(&self.node_id);
        let port_to_advertise = if has_own_entry {
            // First case: the entry is a wildcard.
            parse_wildcard(&node_config.address).map(|wildcard| wildcard.port())
        } else {
            // Second case: the address is the default on 127.0.0.1, but the node binds another one.
            explicit_bind_address.map(|address| address.port())
        };
        if let Some(port) = port_to_advertise
            && port != EPHEMERAL_PORT
        {
            set_advertised_address(&mut node_config, SocketAddr::new(bind_address.ip(), port))?;
        }
        let mut builder = NodeBuilder {
            recorder: self.recorder,
            ..NodeBuilder::new(node_config, bind_address, data_dir, credentials)
        };
        if let Some(memory_budget) = memory_budget {
            builder = builder.with_memory(memory_budget);
        }
        let settings: NodeSettings = builder.into();
        Ok((settings, temp_dir))
    }

    /// Validates the fields, and converts them to the configuration of the sans-IO node and its credentials.
    fn to_node_config(&self) -> Result<(Config, Credentials), RaftNodeError> {
        let id = NodeId::new(self.node_id).ok_or(RaftNodeError::NodeIdZero)?;
        let mut seen_ids = BTreeSet::from([self.node_id]);
        for peer_id in &self.peers {
            if !seen_ids.insert(*peer_id) {
                // The error names this node, not the duplicate.
                return Err(RaftNodeError::PeerTwice(self.node_id));
            }
        }
        let Range { start, end } = self.election_timeout_ms;
        let timing = Timing {
            election_timeout: Duration::from_millis(start)..Duration::from_millis(end),
            heartbeat_interval: Duration::from_millis(self.heartbeat_interval_ms),
        };
        timing.validate()?;
        let cluster: ClusterName = self.cluster.parse()?;
        let credentials = match &self.credentials {
            Some(credentials) => credentials.clone(),
            None => development_authority().issue(Identity { caller: Caller::Node(id), cluster })?,
        };
        let peers = self.peers.iter().map(|peer_id| self.address_of(*peer_id)).collect::<Result<_, _>>()?;
        let address = self.address_of(self.node_id)?;
        let limits = Limits {
            lease_reads: self.lease_reads,
            // If the address is a DNS name, caches may still resolve it to an old IP address for this long.
            address_cache_time: Limits::address_cache_time_for(&address),
            ..Limits::default()
        };
        let node_config = Config {
            timing,
            limits,
            votes: self.votes,
            partitioning: self.partitioning.clone(),
            ..Config::new(id, address, peers)
        };
        Ok((node_config, credentials))
    }

    /// Returns the entry of a node in `addresses`, or its default address on this host.
    fn address_of(&self, node_id: u64) -> Result<PeerName, RaftNodeError> {
        if let Some(address) = self.addresses.get(&node_id) {
            return Ok(address.parse()?);
        }
        let Ok(port) = u16::try_from(u64::from(self.base_port).saturating_add(node_id)) else {
            return Err(RaftNodeError::Port { base_port: self.base_port, node: node_id });
        };
        Ok(format!("127.0.0.1:{port}").parse()?)
    }

    /// Returns the path of the data directory, and its guard if it is temporary.
    fn data_directory(&self) -> Result<(PathBuf, Option<tempfile::TempDir>), RaftNodeError> {
        if let Some(directory) = &self.data_dir {
            return Ok((directory.clone(), None));
        }
        let temp_dir = tempfile::tempdir()
            .map_err(|error| system_error("cannot create a temporary directory", error))?;
        Ok((temp_dir.path().to_owned(), Some(temp_dir)))
    }

    /// Describes the fields that have no effect, or probably not the intended one.
    fn warnings(&self, credentials: &Credentials) -> Vec<String> {
        let mut warnings = Vec::new();
        let other_node_ids: Vec<_> = self.addresses.keys().filter(|id| **id != self.node_id).collect();
        if self.peers.is_empty() && !other_node_ids.is_empty() {
            warnings.push(format!("`addresses` has the nodes {other_node_ids:?}, but `peers` is empty, so this node founds a cluster alone"));
        }
        let peers_without_address: Vec<_> =
            self.peers.iter().filter(|id| !self.addresses.contains_key(id)).collect();
        // If `addresses` has no other node at all, the default addresses are probably intended.
        if !peers_without_address.is_empty() && !other_node_ids.is_empty() {
            warnings.push(format!(
                "`addresses` lacks the peers {peers_without_address:?}, so this node looks for them on 127.0.0.1"
            ));
        }
        let certificate_cluster = credentials.identity().cluster.as_str();
        if self.cluster != certificate_cluster && self.cluster != DEFAULT_CLUSTER_NAME {
            warnings.push(format!(
                "`cluster` is {:?}, but the certificate makes it {certificate_cluster:?}",
                self.cluster
            ));
        }
        warnings
    }
}

/// Returns the socket address in `name` if its IP address is a wildcard.
fn parse_wildcard(name: &PeerName) -> Option<SocketAddr> {
    let address: SocketAddr = name.as_str().parse().ok()?;
    address.ip().is_unspecified().then_some(address)
}

/// Makes a node advertise `bind_address`. A wildcard is replaced by the address from which this host reaches the peers.
fn set_advertised_address(node_config: &mut Config, bind_address: SocketAddr) -> Result<(), RaftNodeError> {
    let advertised_address = if bind_address.ip().is_unspecified() {
        let no_known_members = &[];
        own_address::derive(bind_address, &node_config.peers, no_known_members)
    } else {
        Ok(bind_address)
    };
    match advertised_address {
        Ok(address) => {
            tracing::info!(
                "node {} advertises {address}; set its entry in `addresses` to use another",
                node_config.id
            );
            node_config.address = address.to_string().parse()?;
        }
        // A node without peers keeps its configured address, which it needs only to reach itself.
        Err(reason) if node_config.peers.is_empty() => {
            tracing::warn!(
                "node {} advertises {}, which no other host can use: {reason}",
                node_config.id,
                node_config.address
            );
        }
        Err(reason) => return Err(RaftNodeError::NoOwnAddress(reason.to_string())),
    }
    Ok(())
}
