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
    let bind_address = settings.bind_address;
    let mut config = config_without_gossip(&settings, &runnable, force_bootstrap);
    config.gossip = settings
        .gossip
        .map(|gossip| gossip_config(gossip, &runnable.advertise_address, bind_address.ip(), &credentials));
    let recorder = settings.recorder.map(|configured| recorder::Settings {
        bytes: configured.bytes,
        payloads: configured.payloads,
        ..recorder::Settings::in_folder(runnable.data_dir.join(FLIGHTS_DIR))
    });
    NodeBuilder {
        config,
        bind: bind_address,
        data_dir: runnable.data_dir,
        credentials,
        limits: settings.connections,
        recorder,
    }
}

/// Returns the configuration of the node. It omits gossip, which needs the cluster name from the node's certificate.
pub(super) fn config_without_gossip(
    settings: &Settings,
    runnable: &Runnable,
    force_bootstrap: bool,
) -> Config {
    // With a DNS cache time of zero, a node bootstraps without first connecting to its own address.
    let address_cache_time = if force_bootstrap {
        Duration::ZERO
    } else {
        Limits::address_cache_time_for(&runnable.advertise_address)
    };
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

/// Returns the gossip configuration. Gossip uses the node's advertised host, with a port of its own.
fn gossip_config(
    settings: GossipSettings,
    advertise_address: &PeerName,
    bind_ip: IpAddr,
    credentials: &Credentials,
) -> Gossip {
    let GossipSettings { bind_port, known_peers, timing, zone } = settings;
    let gossip_address = SocketAddr::new(advertised_gossip_ip(advertise_address.host(), bind_ip), bind_port);
    // The seeds may list this node, by its host name or by its IP address.
    let own_host_and_port =
        advertise_address.as_str().rsplit_once(':').map(|(host, _)| format!("{host}:{bind_port}"));
    let is_this_node = |peer: &PeerName| {
        own_host_and_port.as_deref() == Some(peer.as_str()) || peer.as_str() == gossip_address.to_string()
    };
    let seeds = known_peers.into_iter().filter(|peer| !is_this_node(peer)).collect();
    let cluster = credentials.identity().cluster.clone();
    Gossip { cluster, address: gossip_address, seeds, zone, timing, datagram_max: DATAGRAM_MAX }
}

/// Returns the IP address at which other members reach this node, or a wildcard if the node must discover it at
/// runtime.
///
/// This does not resolve the host's own name, which may map to a host-local address or not resolve yet.
fn advertised_gossip_ip(advertised_host: &str, bind_ip: IpAddr) -> IpAddr {
    // An IPv6 socket serves both families, but an IPv4 socket serves only IPv4.
    let socket_can_serve = |ip: IpAddr| bind_ip.is_ipv6() || ip.is_ipv4();
    if let Ok(advertised_ip) = advertised_host.parse::<IpAddr>()
        && !advertised_ip.is_unspecified()
        && socket_can_serve(advertised_ip)
    {
        advertised_ip
    } else if bind_ip.is_loopback() {
        bind_ip
    } else if bind_ip.is_ipv6() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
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
