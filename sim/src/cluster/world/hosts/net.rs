//! The network of the simulated hosts: their datagrams, and the DNS resolver.
//!
//! `node` is the number of the host on which a node runs. An [`Address`] is one of the DNS names of a host.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{BoxFuture, Environment, Resolver};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;
use tokio::time::sleep;

use super::clock::{SimWallClock, sim_millis};
use super::faults::NodeFaults;
use super::pause::{PausableRuntime, PauseGate};
use crate::cluster::scenario::shape::SLOW_LOOKUP_MS;
use crate::cluster::world::names::{Address, Names};
use crate::kit::faults::{FaultKind, Host, NetworkFaults};
use crate::kit::quic::entropy::provider;
use crate::kit::quic::socket::{DatagramNetwork, SimSocket};
use crate::kit::trace::Trace;

/// The port to bind in order to get any free one.
pub(crate) const ANY_PORT: u16 = 0;

/// State that all sockets of a run share.
#[derive(Clone)]
pub(crate) struct NetworkState {
    pub(crate) datagrams: DatagramNetwork,
    node_faults: Arc<Mutex<NodeFaults>>,
    /// State of the simulated DNS.
    pub(crate) dns: Arc<Mutex<Names>>,
    /// For each node, the time until which its name resolves only to its old IP address.
    old_address_until_millis: Arc<Mutex<SortedMap<u64, u64>>>,
    /// Returns the IP address of a host.
    ip_of_host: fn(u64) -> IpAddr,
}

impl NetworkState {
    pub(crate) fn new(
        network_faults: Arc<Mutex<NetworkFaults>>,
        node_faults: Arc<Mutex<NodeFaults>>,
        trace: Arc<Mutex<Trace>>,
        ip_of_host: fn(u64) -> IpAddr,
    ) -> NetworkState {
        let effects = Arc::clone(&lock(&node_faults).effects);
        let datagrams = DatagramNetwork::new(network_faults, effects, trace);
        NetworkState {
            datagrams,
            node_faults,
            dns: Arc::default(),
            old_address_until_millis: Arc::default(),
            ip_of_host,
        }
    }

    /// Makes the name of a node resolve only to its old IP address until `until_millis`, if DNS is stale in this run.
    pub(crate) fn keep_old_address_until(&self, node: u64, until_millis: u64) {
        if lock(&self.dns).has_stale_records {
            lock(&self.old_address_until_millis).insert(node, until_millis);
        }
    }

    /// Binds a socket on a host, and returns it with the runtime, the resolver and the other services of a QUIC endpoint.
    pub(crate) fn bind_environment(
        &self,
        host: Host,
        port: u16,
        entropy: Seed,
        pause_gate: PauseGate,
    ) -> io::Result<Environment> {
        self.bind_environment_at(self.datagrams.address_of(host)?, port, entropy, pause_gate)
    }

    /// Like [`bind_environment`](Self::bind_environment), at any IP address. An address that belongs to no host gets the network
    /// faults of the clients.
    pub(crate) fn bind_environment_at(
        &self,
        ip: IpAddr,
        port: u16,
        entropy: Seed,
        pause_gate: PauseGate,
    ) -> io::Result<Environment> {
        Ok(Environment {
            socket: Arc::new(SimSocket::bind(ip, port, self.datagrams.clone())?),
            runtime: Arc::new(PausableRuntime { pause_gate }),
            resolver: Arc::new(SimResolver { network: self.clone() }),
            crypto: provider(),
            wall: Arc::new(SimWallClock),
            entropy,
        })
    }

    /// Sets the IP address of a host.
    pub(crate) fn register_host(&self, address: IpAddr, host: Host) {
        self.datagrams.register_host(address, host);
    }
}

/// Resolves the names of simulated hosts.
struct SimResolver {
    network: NetworkState,
}

impl Resolver for SimResolver {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let dns = *lock(&self.network.dns);
        let peer_address = match Address::parse(name) {
            Some(peer_address) if dns.resolves(peer_address) => peer_address,
            Some(_) | None => {
                return Box::pin(async { Err(io::Error::new(io::ErrorKind::NotFound, "no such host")) });
            }
        };
        // `TwoNames` is the fault that makes nodes list their peers by alias.
        if peer_address.is_alias() {
            lock(&self.network.node_faults).count_operation_effect(FaultKind::TwoNames);
        }
        let current_ip = (self.network.ip_of_host)(peer_address.host);
        let mut addresses = vec![SocketAddr::new(current_ip, name.port())];
        if dns.has_stale_records {
            // Stale DNS lists the old address first, and for some time only that one.
            let lacks_current_address = lock(&self.network.old_address_until_millis)
                .get(&peer_address.host)
                .is_some_and(|until_millis| sim_millis() < *until_millis);
            if lacks_current_address {
                addresses.clear();
            }
            addresses.insert(0, SocketAddr::new(old_ip(peer_address.host), name.port()));
        }
        Box::pin(async move {
            if dns.are_lookups_slow {
                sleep(Duration::from_millis(SLOW_LOOKUP_MS)).await;
            }
            Ok(addresses)
        })
    }
}

/// Returns the outdated IP address that stale DNS has for a node. Nodes above 255 share the last address.
fn old_ip(node: u64) -> IpAddr {
    let last_octet = u8::try_from(node).unwrap_or(u8::MAX);
    Ipv4Addr::new(10, 0, 0, last_octet).into()
}
