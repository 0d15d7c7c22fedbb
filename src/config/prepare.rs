//! Converts the settings of a file into the configuration of a node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use super::settings::{GossipSettings, Runnable, Settings};
use crate::base::id::PeerName;
use crate::driver::recorder;
use crate::node::{Config, Gossip, Limits};
use crate::quic::{Credentials, DATAGRAM_MAX, NodeBuilder};
use crate::raft::Flow;

/// Directory for flight recordings, inside the data directory.
const FLIGHTS_DIR: &str = "flights";

/// Converts the settings of a configuration file into a [`NodeBuilder`].
///
/// If `force_bootstrap` is set, a node without peers bootstraps a cluster even if it cannot reach itself at its advertised
/// address.
#[must_use]
pub fn prepare(
    settings: Settings,
    runnable: Runnable,
    credentials: Credentials,
    force_bootstrap: bool,
) -> NodeBuilder {
    let bind = settings.bind_address;
    let config = config_without_gossip(&settings, &runnable, force_bootstrap);
    let gossip = settings
        .gossip
        .map(|section| gossip_config(section, &runnable.advertise_address, bind.ip(), &credentials));
    let config = Config { gossip, ..config };
    let recorder = settings.recorder.map(|section| recorder::Settings {
        bytes: section.bytes,
        payloads: section.payloads,
        ..recorder::Settings::in_folder(runnable.data_dir.join(FLIGHTS_DIR))
    });
    let data_dir = runnable.data_dir;
    let limits = settings.connections;
    NodeBuilder { config, bind, data_dir, credentials, limits, recorder }
}

/// Returns the configuration of the node, without gossip.
pub(super) fn config_without_gossip(
    settings: &Settings,
    runnable: &Runnable,
    force_bootstrap: bool,
) -> Config {
    let address_cache_time =
        if force_bootstrap { Duration::ZERO } else { Limits::cache_time_of(&runnable.advertise_address) };
    Config {
        id: settings.node_id,
        address: runnable.advertise_address.clone(),
        peers: settings.peers.clone(),
        timing: settings.timing.clone(),
        limits: Limits { address_cache_time, ..settings.limits },
        flow: Flow::default(),
        votes: settings.votes,
        gossip: None,
        partitioning: settings.partitioning.as_ref().map(|section| section.node.clone()),
    }
}

/// Returns the gossip configuration: the port of the file, on the host that other nodes dial.
fn gossip_config(
    section: GossipSettings,
    address: &PeerName,
    bind_ip: IpAddr,
    credentials: &Credentials,
) -> Gossip {
    let GossipSettings { bind_port, known_peers, timing, zone } = section;
    let own_name = address.as_str().rsplit_once(':').map(|(host, _)| format!("{host}:{bind_port}"));
    let address = SocketAddr::new(advertised_gossip_ip(address.host(), bind_ip), bind_port);
    let is_own =
        |peer: &PeerName| own_name.as_deref() == Some(peer.as_str()) || peer.as_str() == address.to_string();
    let seeds = known_peers.into_iter().filter(|peer| !is_own(peer)).collect();
    let cluster = credentials.identity().cluster.clone();
    Gossip { cluster, address, seeds, zone, timing, datagram_max: DATAGRAM_MAX }
}

/// Returns the IP address at which other members reach this node, or a wildcard if the node must discover it at
/// runtime.
///
/// This does not resolve the host's own name, which may map to a host-local address or not resolve yet.
fn advertised_gossip_ip(advertised_host: &str, bind_ip: IpAddr) -> IpAddr {
    let is_reachable_through_bind = |ip: &IpAddr| !ip.is_unspecified() && (bind_ip.is_ipv6() || ip.is_ipv4());
    match advertised_host.parse::<IpAddr>().ok().filter(is_reachable_through_bind) {
        Some(ip) => ip,
        None if bind_ip.is_loopback() => bind_ip,
        None if bind_ip.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
        None => Ipv4Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossip_address_is_reachable_or_discovered_at_runtime() {
        for (host, bind, advertised) in [
            ("10.0.0.5", "0.0.0.0", "10.0.0.5"),
            ("203.0.113.7", "10.0.0.5", "203.0.113.7"),
            ("node1", "0.0.0.0", "0.0.0.0"),
            ("node1", "10.0.0.5", "0.0.0.0"),
            ("node1", "::", "::"),
            ("node1", "127.0.0.11", "127.0.0.11"),
            ("2001:db8::1", "0.0.0.0", "0.0.0.0"),
            ("2001:db8::1", "::", "2001:db8::1"),
        ] {
            let ip = advertised_gossip_ip(host, bind.parse().unwrap());
            assert_eq!(ip.to_string(), advertised, "{host}, listening on {bind}");
        }
    }
}
