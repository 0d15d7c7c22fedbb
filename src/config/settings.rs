//! The validated settings of a node.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Deserialize;

use super::error::ConfigError;
use super::partitioning::PartitioningSettings;
use super::recorder::RecorderSettings;
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::node::Limits;
use crate::quic::ConnectionLimits;
use crate::raft::Timing;
use crate::swim;

/// The validated settings of a configuration file.
///
/// Some settings that a node needs to start are optional here. [`NodeFile::read`](super::NodeFile::read) gives them
/// their defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// ID of this node.
    pub node_id: NodeId,
    /// Name of the cluster, if the file specifies one.
    pub name: Option<ClusterName>,
    /// Address on which this node listens.
    pub bind_address: SocketAddr,
    /// Address that other nodes and clients connect to. `None` if it is not specified and `bind_address` is a wildcard.
    pub advertise_address: Option<PeerName>,
    /// Data directory of the node.
    pub data_dir: Option<PathBuf>,
    /// Failure domain of the node.
    pub rack: Option<String>,
    /// Certificate files of the node.
    pub tls: Option<TlsPaths>,
    /// Addresses of the other initial voters or, for a joining node, of running members.
    pub peers: BTreeSet<PeerName>,
    /// Timing of elections and heartbeats.
    pub timing: Timing,
    /// Limits on commands, reads and the log.
    pub limits: Limits,
    /// Limits on incoming connections and their requests.
    pub connections: ConnectionLimits,
    /// Address that serves metrics, `/health` and `/ready`, if any.
    pub metrics_address: Option<SocketAddr>,
    /// Whether the node becomes a voter when it joins a cluster. Otherwise it stays a learner.
    pub votes: bool,
    /// Gossip settings, if gossip is enabled.
    pub gossip: Option<GossipSettings>,
    /// Partitioning settings, if the node hosts partitions.
    pub partitioning: Option<PartitioningSettings>,
    /// Settings of the flight recorder, if it is enabled.
    pub recorder: Option<RecorderSettings>,
}

/// The `gossip` section of a configuration file.
#[derive(Clone, Debug, PartialEq)]
pub struct GossipSettings {
    /// UDP port for gossip.
    pub bind_port: u16,
    /// Seeds: the members to contact first.
    pub known_peers: BTreeSet<PeerName>,
    /// Probe and suspicion timing.
    pub timing: swim::Timing,
    /// Gossip zone, which is a hash of the rack name, or 0 without a rack.
    pub zone: u16,
}

/// The settings that a node needs to start, and that are optional in [`Settings`].
#[derive(Clone, Debug, PartialEq)]
pub struct Runnable {
    /// Address that other nodes and clients connect to.
    pub advertise_address: PeerName,
    /// Data directory of the node.
    pub data_dir: PathBuf,
    /// Certificate files of the node.
    pub tls: TlsPaths,
}

/// Paths of the PEM files of a node.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct TlsPaths {
    /// Certificates of the trusted certificate authorities (CAs).
    pub ca: PathBuf,
    /// Certificate of the node.
    pub cert: PathBuf,
    /// Private key of the node.
    pub key: PathBuf,
}

impl Settings {
    /// Returns the settings that a node needs to start, without the defaults of [`NodeFile::read`](super::NodeFile::read).
    ///
    /// # Errors
    ///
    /// [`ConfigError`] for the first missing setting.
    pub fn runnable(&self) -> Result<Runnable, ConfigError> {
        let missing_key = |key: &str, problem: &str| ConfigError {
            key: key.to_owned(),
            line: None,
            problem: format!("missing: {problem}"),
        };
        let Some(advertise_address) = self.advertise_address.clone() else {
            let problem = "bind_address is a wildcard, so specify the host:port that peers connect to";
            return Err(missing_key("cluster.advertise_address", problem));
        };
        // Only a node with peers needs an address that other hosts can connect to.
        if !self.peers.is_empty()
            && let Err(problem) = check_address(&advertise_address)
        {
            return Err(ConfigError { key: "cluster.advertise_address".to_owned(), line: None, problem });
        }
        let Some(data_dir) = self.data_dir.clone() else {
            return Err(missing_key("cluster.data_dir", "specify this node's data directory"));
        };
        let Some(tls) = self.tls.clone() else {
            let problem = "specify the PEM files ca, cert and key; `rivven-cluster certs` creates them";
            return Err(missing_key("cluster.tls", problem));
        };
        Ok(Runnable { advertise_address, data_dir, tls })
    }
}

/// Checks that other hosts can connect to an address.
///
/// # Errors
///
/// Returns a description of the problem for a wildcard, multicast or broadcast address.
pub fn check_address(address: &PeerName) -> Result<(), String> {
    let kind = match address.host().parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if ip.is_unspecified() => "wildcard",
        Ok(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST => "multicast or broadcast",
        // A unicast address, or a DNS name.
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(format!("peers cannot connect to a {kind} address: use the name or IP address of this host"))
}
