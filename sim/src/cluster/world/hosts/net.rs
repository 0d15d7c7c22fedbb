//! The network of the simulated hosts: their datagrams, and the resolver of their names.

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

use super::clock::{SimWall, sim_millis};
use super::faults::NodeFaults;
use super::pause::{PausableRuntime, PauseGate};
use crate::cluster::scenario::shape::SLOW_LOOKUP_MS;
use crate::cluster::world::names::{Address, Names};
use crate::kit::faults::{FaultKind, Host, NetworkFaults};
use crate::kit::quic::entropy::provider;
use crate::kit::quic::socket::{Datagrams, SimSocket};
use crate::kit::trace::Trace;

/// The port to bind in order to get any free one.
pub(crate) const ANY_PORT: u16 = 0;

/// State that all sockets of a run share.
#[derive(Clone)]
pub(crate) struct NetworkState {
    pub(crate) datagrams: Datagrams,
    node_faults: Arc<Mutex<NodeFaults>>,
    /// Host names that are valid at this time.
    pub(crate) names: Arc<Mutex<Names>>,
    /// Time until which the name of a node leads only to its earlier address, in milliseconds.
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
        let datagrams = Datagrams::new(network_faults, effects, trace);
        NetworkState {
            datagrams,
            node_faults,
            names: Arc::default(),
            old_address_until_millis: Arc::default(),
            ip_of_host,
        }
    }

    /// Makes the name service keep the earlier address of a node until this time in milliseconds, if names are stale in
    /// this run.
    pub(crate) fn keep_old_address_until(&self, node: u64, until_millis: u64) {
        if lock(&self.names).are_stale {
            lock(&self.old_address_until_millis).insert(node, until_millis);
        }
    }

    /// Opens a socket on a host, with all else that an endpoint needs.
    pub(crate) fn environment(
        &self,
        host: Host,
        port: u16,
        entropy: Seed,
        pause_gate: PauseGate,
    ) -> io::Result<Environment> {
        self.environment_at(self.datagrams.address_of(host)?, port, entropy, pause_gate)
    }

    /// Like [`environment`](Self::environment), at any address. An address of no host has the faults of the clients.
    pub(crate) fn environment_at(
        &self,
        ip: IpAddr,
        port: u16,
        entropy: Seed,
        pause_gate: PauseGate,
    ) -> io::Result<Environment> {
        Ok(Environment {
            socket: Arc::new(SimSocket::bind(ip, port, self.datagrams.clone())?),
            runtime: Arc::new(PausableRuntime(pause_gate)),
            resolver: Arc::new(SimResolver(self.clone())),
            crypto: provider(),
            wall: Arc::new(SimWall),
            entropy,
        })
    }

    /// Sets the IP address of a host.
    pub(crate) fn register_host(&self, address: IpAddr, host: Host) {
        self.datagrams.register_host(address, host);
    }
}

/// Resolves the names of simulated hosts.
struct SimResolver(NetworkState);

impl Resolver for SimResolver {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let names = *lock(&self.0.names);
        let peer = match Address::parse(name) {
            Some(peer) if names.resolves(peer) => peer,
            Some(_) | None => {
                return Box::pin(async { Err(io::Error::new(io::ErrorKind::NotFound, "no such host")) });
            }
        };
        if peer.is_alias() {
            lock(&self.0.node_faults).count_operation(FaultKind::TwoNames);
        }
        let mut addresses = vec![SocketAddr::new((self.0.ip_of_host)(peer.node), name.port())];
        if names.are_stale {
            // The earlier address comes first. While the name is outdated, it is the only one.
            let lacks_current_address = lock(&self.0.old_address_until_millis)
                .get(&peer.node)
                .is_some_and(|until_millis| sim_millis() < *until_millis);
            let old_ip = Ipv4Addr::new(10, 0, 0, u8::try_from(peer.node).unwrap_or(u8::MAX));
            if lacks_current_address {
                addresses.clear();
            }
            addresses.insert(0, SocketAddr::new(old_ip.into(), name.port()));
        }
        Box::pin(async move {
            if names.are_slow {
                sleep(Duration::from_millis(SLOW_LOOKUP_MS)).await;
            }
            Ok(addresses)
        })
    }
}
