//! The YAML file that `init` and `join` write.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::Settings;
use crate::id::{NodeId, PeerName};
use crate::quic::SharedSettings;

/// Offset from a node's port to its gossip port. Nodes on one host usually have adjacent ports.
const GOSSIP_PORT_DISTANCE: u16 = 1000;

/// Optional settings for the configuration file that [`NodeFolder`](super::NodeFolder) writes.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// Address at which the node serves metrics, `/health` and `/ready`.
    pub metrics_address: Option<SocketAddr>,
}

/// Returns the settings that joining nodes inherit from this member.
pub(super) fn shared(settings: &Settings) -> SharedSettings {
    let key = |name: &str, value: &dyn ToString| (name.to_owned(), value.to_string());
    let raft = vec![
        key("election_timeout_min_ms", &settings.timing.election_timeout.start.as_millis()),
        key("election_timeout_max_ms", &settings.timing.election_timeout.end.as_millis()),
        key("heartbeat_interval_ms", &settings.timing.heartbeat_interval.as_millis()),
        key("lease_reads", &settings.limits.lease_reads),
    ];
    let partitioning = settings.partitioning.as_ref().map(|given| {
        let always = [
            key("replication_factor", &given.replication_factor),
            key("virtual_nodes", &given.virtual_nodes),
        ];
        always.into_iter().chain(given.min_in_sync.map(|least| key("min_in_sync", &least))).collect()
    });
    SharedSettings { raft, gossips: settings.gossip.is_some(), partitioning }
}

pub(super) fn write(
    node: NodeId,
    address: &PeerName,
    peers: &[PeerName],
    shared: &SharedSettings,
    options: &NodeOptions,
) -> String {
    let port = address.as_str().rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
    let ip = match address.host().parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        Ok(IpAddr::V4(_)) | Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    };
    let peers: Vec<&str> = peers.iter().map(PeerName::as_str).collect();
    let inner = |(key, value): &(String, String)| format!("    {key}: {value}");
    let mut lines = vec![
        "# `rivven-cluster check` prints all keys with their values.".to_owned(),
        "cluster:".to_owned(),
        format!("  node_id: {node}"),
        format!("  bind_address: \"{}\"", SocketAddr::new(ip, port)),
        format!("  advertise_address: {:?}", address.as_str()),
        "  data_dir: data".to_owned(),
        "  tls: { ca: ca.pem, cert: node.pem, key: node.key }".to_owned(),
    ];
    lines.extend(options.metrics_address.map(|address| format!("  metrics_address: \"{address}\"")));
    lines.extend(["  raft:".to_owned(), format!("    peers: {peers:?}")]);
    lines.extend(shared.raft.iter().map(inner));
    if shared.gossips {
        let port = port.checked_add(GOSSIP_PORT_DISTANCE).unwrap_or_else(|| port - GOSSIP_PORT_DISTANCE);
        lines.extend(["  gossip:".to_owned(), format!("    bind_port: {port}")]);
    }
    if let Some(keys) = &shared.partitioning {
        lines.push("  partitioning: # enables partitions, even without any keys".to_owned());
        lines.extend(keys.iter().map(inner));
    }
    lines.join("\n") + "\n"
}

/// Copies the ID and the peers of a new file into an existing one, which preserves the user's changes.
pub(super) fn update(earlier: &str, new: &str) -> String {
    let updated = |line: &str| {
        let key = ["  node_id:", "    peers: ["].into_iter().find(|key| line.starts_with(key));
        key.and_then(|key| new.lines().find(|new| new.starts_with(key))).unwrap_or(line).to_owned() + "\n"
    };
    let mut is_ours = false;
    let lines = earlier.lines().map(|line| {
        is_ours = line.starts_with("cluster:") || (is_ours && !line.starts_with(char::is_alphanumeric));
        if is_ours { updated(line) } else { format!("{line}\n") }
    });
    lines.collect()
}
