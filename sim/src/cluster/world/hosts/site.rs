//! The site: the surroundings that all hosts of a run share. It also provides the sockets and the disk of each node.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::StorageError;
use rivven_cluster::node::{Config, Durable};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Environment, Parts};
use rivven_cluster::rng::Seed;

use super::clock::SkewedClock;
use super::disk::SimDisk;
use super::faults::NodeFaults;
use super::hardware::Hardware;
use super::net::NetworkState;
use crate::cluster::checkers::Checkers;
use crate::cluster::observe::coverage::Coverage;
use crate::cluster::scenario::shape::{GOSSIP_PORT, Shape};
use crate::cluster::world::identities::store_owner;
use crate::cluster::world::inventory::starts_after_quarantine;
use crate::kit::faults::{FaultKind, Host, NetworkFaults, Window};
use crate::kit::runtime::MILLISECOND;
use crate::kit::trace::{Record, Trace};
use crate::reachable;

/// Port on which nodes listen.
pub(crate) const PORT: u16 = 9093;
/// Name of the child seed for the faults of the network. Every run depends on it, so it never changes.
const NETWORK_SEED_NAME: &str = "weather";

/// The network, the faults, the checkers and the trace of a run.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) seed: Seed,
    /// Parameters of the run.
    pub(crate) shape: Shape,
    pub(crate) network: NetworkState,
    pub(crate) network_faults: Arc<Mutex<NetworkFaults>>,
    pub(crate) node_faults: Arc<Mutex<NodeFaults>>,
    pub(crate) checkers: Arc<Mutex<Checkers>>,
    pub(crate) coverage: Arc<Mutex<Coverage>>,
    pub(crate) trace: Arc<Mutex<Trace>>,
    pub(crate) counts: Arc<Mutex<RunCounts>>,
}

/// Totals for the report of a run.
#[derive(Clone, Copy, Default)]
pub(crate) struct RunCounts {
    /// Number of elections won.
    pub(crate) elections: u64,
    /// Number of process starts, excluding the first start of each node.
    pub(crate) restarts: u64,
}

impl Site {
    /// Creates a site without faults. `ip_of_host` returns the IP address of a host.
    pub(crate) fn new(
        seed: Seed,
        shape: Shape,
        checkers: Checkers,
        trace: Arc<Mutex<Trace>>,
        ip_of_host: fn(u64) -> IpAddr,
    ) -> Site {
        let network_faults = shape.new_network_faults(seed.child(NETWORK_SEED_NAME, 0));
        let network_faults = Arc::new(Mutex::new(network_faults));
        let node_faults = Arc::default();
        let network = NetworkState::new(
            Arc::clone(&network_faults),
            Arc::clone(&node_faults),
            Arc::clone(&trace),
            ip_of_host,
        );
        // `dns` is the simulated DNS.
        lock(&network.dns).are_lookups_slow = shape.slow_names;
        lock(&network.dns).has_stale_records = shape.stale_names;
        let checkers = Arc::new(Mutex::new(checkers));
        let coverage = Arc::default();
        let counts = Arc::default();
        Site { seed, shape, network, network_faults, node_faults, checkers, coverage, trace, counts }
    }

    /// Marks the fault of `window` as active or as over. Network faults and slow syncs take effect through this mark alone. The
    /// caller has to apply all other faults.
    pub(crate) fn toggle_fault(&self, now_millis: u64, window: &Window, is_start: bool) {
        let record = Record::Fault { id: window.id, fault: &window.fault, begins: is_start };
        lock(&self.trace).record(now_millis * MILLISECOND, &record);
        lock(&self.network_faults).set_active(window, is_start);
        lock(&self.node_faults).set_active(window, is_start);
    }

    /// Opens the disk of a node, and passes the durable state to the checkers.
    pub(crate) fn open_disk(
        &self,
        host: u64,
        node_id: u64,
        hardware: &Hardware,
    ) -> Result<Durable, StorageError> {
        let mut disk = lock(&hardware.disk);
        let was_misdirection_armed = disk.disk_faults().misdirects_by.is_some();
        let opened = disk.open(&store_owner(node_id));
        // Opening a store writes to it, and the write that is misdirected clears the fault.
        if was_misdirection_armed && disk.disk_faults().misdirects_by.is_none() {
            lock(&self.node_faults).count_effect(host, FaultKind::Misdirection);
            lock(&self.checkers).mark_damaged(node_id);
        }
        let durable = opened?;
        // A quarantine sets a damaged store aside.
        if starts_after_quarantine(&durable) {
            lock(&self.checkers).on_start_after_quarantine(node_id);
            reachable!(lock(&self.coverage), StoreSetAside);
        } else {
            lock(&self.checkers).on_start(node_id, &durable);
        }
        Ok(durable)
    }

    /// Binds the ports of a node, and returns them with its disk and its clock.
    pub(crate) fn bind_node_parts(
        &self,
        host: u64,
        hardware: &Hardware,
        config: &Config,
        durable: Durable,
        node_seed: Seed,
    ) -> io::Result<Parts<SimDisk, SkewedClock>> {
        let bind_port =
            |port, seed| self.network.bind_environment(Host(host), port, seed, hardware.pause_gate.clone());
        let gossip_environment = if config.gossip.is_some() {
            Some(bind_port(GOSSIP_PORT, node_seed.child("gossip endpoint", 0))?)
        } else {
            None
        };
        let main_environment = bind_port(PORT, node_seed)?;
        Ok(Parts {
            gossip: gossip_environment,
            seams: main_environment,
            storage: self.disk_handle(host, hardware, config, node_seed),
            durable,
            clock: hardware.clock.clone(),
        })
    }

    /// Creates the handle through which a new process uses the disk of its host.
    pub(crate) fn disk_handle(
        &self,
        host: u64,
        hardware: &Hardware,
        config: &Config,
        node_seed: Seed,
    ) -> SimDisk {
        SimDisk {
            host,
            node: config.id.value(),
            disk: Arc::clone(&hardware.disk),
            dedicated_runtime_gate: None,
            rng: node_seed.stream("disk latency", 0),
            shape: self.shape.clone(),
            node_faults: Arc::clone(&self.node_faults),
            checkers: Arc::clone(&self.checkers),
            pending_operations: Vec::new(),
        }
    }

    /// Returns a function that binds a socket for each client in the process of a node.
    pub(crate) fn client_socket_binder(
        &self,
        host: u64,
        hardware: &Hardware,
        seed: Seed,
    ) -> impl Fn(SocketAddr) -> io::Result<Environment> + Send + Sync + use<> {
        let network = self.network.clone();
        let pause_gate = hardware.pause_gate.clone();
        let socket_count = AtomicU64::new(0);
        move |bind_address| {
            let socket_seed = seed.child("client", socket_count.fetch_add(1, Ordering::Relaxed));
            network.bind_environment(Host(host), bind_address.port(), socket_seed, pause_gate.clone())
        }
    }
}
