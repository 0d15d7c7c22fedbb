//! The settings of a simulation, and the configuration of its nodes in one run.
//!
//! Nodes are numbered from 1, and each runs on the host with the same number.

use core::time::Duration;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use rivven_cluster::id::PeerName;
use rivven_cluster::node::{Config, Limits, Partitioning};
use rivven_cluster::primitives::{saturating_u64, to_usize};
use rivven_cluster::rng::Seed;

use super::system::InstallSystem;
use crate::cluster::scenario::shape::{Shape, Store};
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Names;
use crate::kit::runtime::choice::pick;

/// Selects which of the simulator's certificate authorities issues the certificates of an application.
pub(super) const ISSUER_INDEX: usize = 0;
/// The port that selects a free port.
pub(super) const ANY_PORT: u16 = 0;

/// Limit of the total time with random faults, as a multiple of the deadline.
const FAULT_TIME_PER_DEADLINE: u64 = 10;

/// Changes the configuration of a node.
pub(super) type ConfigChange = Arc<dyn Fn(&mut Config) + Send + Sync>;

/// What all runs of a test have in common.
#[derive(Clone)]
pub(super) struct Settings {
    /// Number of nodes, whether they run or not.
    pub(super) node_count: u64,
    /// Applied in this order to the initial configuration of each node.
    pub(super) config_changes: Vec<ConfigChange>,
    /// Simulated time in which the test must end, without the time of its random faults.
    pub(super) deadline: Duration,
    /// Real time after which a run that makes no progress fails.
    pub(super) watchdog_timeout: Duration,
    /// The texts of [`Simulation::sometimes`](super::Simulation::sometimes). Each must occur in an event of some seed.
    pub(super) required_situations: Vec<String>,
    /// Gives the standard library simulated clocks and entropy. `None` unless the test uses the crate `rivven-seeded-std`.
    pub(super) install_system: Option<InstallSystem>,
}

impl Settings {
    /// Returns whether the clocks and the entropy of the standard library are simulated.
    pub(super) fn has_seeded_std(&self) -> bool {
        self.install_system.is_some()
    }

    /// Returns the limit of the total time with random faults. Without it, a test could inject faults in an endless loop.
    pub(super) fn fault_time_max_ms(&self) -> u64 {
        to_millis(self.deadline).saturating_mul(FAULT_TIME_PER_DEADLINE)
    }

    /// Returns the configuration of the node on a host.
    ///
    /// # Panics
    ///
    /// If the test has made the configuration invalid, or has changed the identity or the peers of the node.
    pub(super) fn node_config(&self, seed: Seed, host: u64) -> Config {
        let addresses = Vec::from_iter((1..=self.node_count).map(advertised_address));
        let original_config = initial_config(seed, host, &addresses);
        let mut config = original_config.clone();
        for apply_change in &self.config_changes {
            apply_change(&mut config);
        }
        let keeps_identity = config.id == original_config.id && config.address == original_config.address;
        let keeps_discovery = config.peers == original_config.peers && config.gossip.is_none();
        assert!(
            keeps_identity && keeps_discovery,
            "`Simulation::configure` must not change `id`, `address`, `peers` or `gossip`"
        );
        if let Err(error) = config.validate() {
            panic!("the configuration of node {host} is invalid: {error}");
        }
        config
    }

    /// Returns the [`default_shape`] of the cluster, with bounds on the Raft timing of all nodes for the checkers.
    pub(super) fn shape(&self, seed: Seed) -> Shape {
        let timings = Vec::from_iter((1..=self.node_count).map(|node| self.node_config(seed, node).timing));
        let election_min = timings.iter().map(|timing| timing.election_timeout.start).min();
        let election_max = timings.iter().map(|timing| timing.election_timeout.end).max();
        let heartbeat_min = timings.iter().map(|timing| timing.heartbeat_interval).min();
        // The bounds are `None` only in a simulation without nodes.
        Shape {
            election_min: to_millis(election_min.unwrap_or_default()),
            election_max: to_millis(election_max.unwrap_or_default()),
            // At least 1 ms, because a checker divides by it.
            heartbeat: to_millis(heartbeat_min.unwrap_or_default()).max(1),
            ..default_shape(self.node_count)
        }
    }
}

/// Returns the configuration of a node before a test changes it. `addresses` are those of all nodes, from node 1 on.
pub(super) fn initial_config(seed: Seed, node: u64, addresses: &[PeerName]) -> Config {
    let mut peers = addresses.to_vec();
    let address = peers.remove(to_usize(node - 1));
    let mut config = Config::new(node_id(node), address, peers.into_iter().collect());
    // With the defaults, no test would be long enough for a snapshot. The seed picks the same limits for all nodes.
    let mut rng = seed.stream("limits", 0);
    let defaults = Limits::default();
    config.limits.snapshot_entries = *pick(&mut rng, &[20, 200, defaults.snapshot_entries]);
    config.limits.retained_entries = *pick(&mut rng, &[0, 20, defaults.retained_entries]);
    // Bootstrap at once, without waiting to discover an existing cluster.
    config.limits.founding_delay = Duration::ZERO;
    config.partitioning = Some(Partitioning::default());
    config
}

/// Returns the parameters of a cluster that no test configures: its kind of store, and the latencies of its network and disks.
pub(super) fn default_shape(node_count: u64) -> Shape {
    Shape {
        nodes: node_count,
        // A placeholder. It is not 0, because a checker divides by it.
        heartbeat: 1,
        // The minimum and the maximum of each latency.
        message_micros: (200, 3000),
        write_micros: (500, 4000),
        // One write in 50 takes up to 30 ms.
        slow_write_in: 50,
        slow_write: 30,
        store: Store::Segments,
        ..Shape::default()
    }
}

/// Returns the host name and the port at which peers and clients reach a node.
pub(super) fn advertised_address(node: u64) -> PeerName {
    Names::default().address_advertised_by(node).to_peer_name()
}

/// Returns the IP address of a host. The test and the resources are on host 0.
pub(super) fn ip_address(host: u64) -> IpAddr {
    // A simulation has far fewer than 255 hosts.
    let last_octet = u8::try_from(host).unwrap_or(u8::MAX);
    Ipv4Addr::new(10, 1, 0, last_octet).into()
}

pub(super) fn to_millis(duration: Duration) -> u64 {
    saturating_u64(duration.as_millis())
}
