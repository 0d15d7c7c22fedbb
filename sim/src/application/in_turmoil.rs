//! [`TurmoilCluster`]: production nodes on the hosts of a turmoil simulation that the test has built itself.

use core::fmt;
use core::time::Duration;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::id::PeerName;
use rivven_cluster::node::{Caller, Config};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::quic::{
    BoxFuture, BoxedMachine, EndpointError, Environment, LaunchError, NodeBuilder, Parts, RaftNodeError,
    Resolver,
};
use rivven_cluster::rng::Seed;
use rivven_cluster::{Client, ClientConfig, RaftNode, StateMachine};

use super::settings::{ANY_PORT, ConfigChange, ISSUER_INDEX, default_shape, initial_config, ip_address};
use crate::cluster::checkers::Checkers;
use crate::cluster::world::hosts::boxed_disk::with_boxed_disk;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::site::{PORT, Site};
use crate::cluster::world::identities::credentials;
use crate::kit::faults::CrashMode;
use crate::kit::quic::Network;
use crate::kit::quic::clock::SimWallClock;
use crate::kit::quic::entropy;
use crate::kit::trace::Trace;

/// The nodes of one cluster in an existing [turmoil] test.
///
/// They are production nodes, with QUIC, TLS and the segment log. turmoil's partitions, holds and latencies apply to their
/// datagrams. Each disk outlives `crash` and `bounce`, which count as a power loss. Unlike a [`Simulation`](super::Simulation),
/// this draws no faults and checks no invariants.
///
/// Clones refer to the same cluster. Create one for each simulation, and run only one simulation at a time on a thread.
///
/// # Examples
///
/// ```
/// use rivven_cluster::KeyValue;
/// use rivven_sim::application::TurmoilCluster;
///
/// # fn main() -> turmoil::Result {
/// let mut sim = turmoil::Builder::new().rng_seed(7).build();
/// let cluster = TurmoilCluster::new(7, ["a", "b", "c"]);
/// for name in ["a", "b", "c"] {
///     let cluster = cluster.clone();
///     sim.host(name, move || {
///         let cluster = cluster.clone();
///         async move {
///             let node = cluster.node(name, KeyValue::default()).await?;
///             Ok(node.stopped().await?)
///         }
///     });
/// }
/// sim.client("user", async move {
///     cluster.client("user")?.put("color", "blue").await?;
///     Ok(())
/// });
/// sim.run()
/// # }
/// ```
#[derive(Clone)]
pub struct TurmoilCluster {
    shared: Arc<Shared>,
    /// The closures that were passed to [`configure`](Self::configure), in order.
    config_hooks: Vec<ConfigChange>,
}

struct Shared {
    network: Network,
    /// What the hosts of a simulated run share. Only its root seed and its disks are used here.
    site: Site,
    /// In the order of their node IDs, which count from 1.
    members: Vec<Member>,
    /// Number of sockets so far. Each derives its seed from this counter.
    socket_count: AtomicU64,
}

struct Member {
    address: PeerName,
    hardware: Hardware,
}

impl TurmoilCluster {
    /// Creates a cluster of the turmoil hosts with these names. Their nodes have the IDs from 1 on, and listen on UDP port 9093.
    ///
    /// # Panics
    ///
    /// If there is no name or more than 60, or if one is not a host name.
    #[must_use]
    #[track_caller]
    pub fn new<Name: Into<String>>(seed: u64, hosts: impl IntoIterator<Item = Name>) -> TurmoilCluster {
        let names = Vec::from_iter(hosts.into_iter().map(Into::into));
        assert!(!names.is_empty(), "a cluster needs a host");
        let root_seed = Seed::new(seed);
        let run_parameters = default_shape(to_u64(names.len()));
        let mut members = Vec::new();
        for name in &names {
            match format!("{name}:{PORT}").parse() {
                Ok(address) => {
                    members.push(Member { address, hardware: Hardware::new(run_parameters.store) })
                }
                Err(error) => panic!("{name:?} cannot name a host: {error}"),
            }
        }
        let checkers = Checkers::of_unknown_workload(&run_parameters);
        let site =
            Site::new(root_seed, run_parameters, checkers, Arc::new(Mutex::new(Trace::off())), ip_address);
        let shared =
            Shared { network: Network::new(seed, names), site, members, socket_count: AtomicU64::new(0) };
        TurmoilCluster { shared: Arc::new(shared), config_hooks: Vec::new() }
    }

    /// Changes the configuration of the nodes that this value and its later clones start, like
    /// [`Simulation::configure`](super::Simulation::configure).
    #[must_use]
    pub fn configure(mut self, configure: impl Fn(&mut Config) + Send + Sync + 'static) -> TurmoilCluster {
        self.config_hooks.push(Arc::new(configure));
        self
    }

    /// Starts the node of a host. Call it from the software of that host, where `main` would call `RaftNode::from_file`.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, if the node was removed from the cluster, or if it still runs.
    ///
    /// # Panics
    ///
    /// If the cluster has no such host, or outside of a simulation.
    pub async fn node<S>(&self, host: &str, state_machine: S) -> Result<RaftNode, RaftNodeError>
    where
        S: StateMachine + Send + 'static,
    {
        self.start_node(host, BoxedMachine::new(state_machine))
    }

    /// Opens a client with a timeout of 10 s. Call it from the turmoil host or client named `host`.
    ///
    /// # Errors
    ///
    /// Fails if the host has no free port.
    ///
    /// # Panics
    ///
    /// Outside of a simulation.
    pub fn client(&self, host: &str) -> Result<Client, EndpointError> {
        let config = ClientConfig { addresses: self.shared.addresses(), timeout: Duration::from_secs(10) };
        Client::open(
            &self.shared.open_environment(host, ANY_PORT)?,
            &credentials(Caller::Client, ISSUER_INDEX),
            config,
        )
    }

    fn start_node(&self, host: &str, state_machine: BoxedMachine) -> Result<RaftNode, RaftNodeError> {
        let Shared { site, members, .. } = &*self.shared;
        let Some(index) = members.iter().position(|member| member.address.host().eq_ignore_ascii_case(host))
        else {
            panic!("{host:?} is not a host of {self:?}")
        };
        let hardware = &members[index].hardware;
        let host_number = to_u64(index) + 1;
        let node_id = host_number;
        let mut config = initial_config(site.seed, node_id, &self.shared.addresses());
        for configure in &self.config_hooks {
            configure(&mut config);
        }
        // Bind the port first. That fails while an earlier node still runs, so two nodes never share the disk.
        let environment = self.shared.open_environment(host, PORT).map_err(EndpointError::from)?;
        let node_seed = environment.entropy;
        // The end of the earlier process counts as a power loss, which discards all unsynced writes.
        hardware.crash(CrashMode::Lost, node_seed.stream("power loss", 0));
        let durable_state = site.open_disk(host_number, node_id, hardware).map_err(LaunchError::Storage)?;
        let storage = site.disk_handle(host_number, hardware, &config, node_seed);
        // `seams` is the environment of the node's main QUIC endpoint.
        let parts = Parts {
            seams: environment,
            gossip: None,
            storage,
            durable: durable_state,
            clock: hardware.clock.clone(),
        };
        let bind_address = SocketAddr::new(turmoil::lookup(host), PORT);
        let node_credentials = credentials(Caller::Node(config.id), ISSUER_INDEX);
        // The node needs no directory, because `parts` contains its open disk.
        let unused_data_directory = PathBuf::new();
        let builder = NodeBuilder::new(config, bind_address, unused_data_directory, node_credentials);
        let shared = Arc::clone(&self.shared);
        let host = host.to_owned();
        let open_client_socket = move |address: SocketAddr| shared.open_environment(&host, address.port());
        let operator_credentials = credentials(Caller::Operator, ISSUER_INDEX);
        let no_observer = ();
        RaftNode::start_simulated(
            builder,
            with_boxed_disk(parts),
            open_client_socket,
            operator_credentials,
            tokio::spawn,
            state_machine,
            no_observer,
        )
    }
}

impl Shared {
    fn addresses(&self) -> Vec<PeerName> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }

    /// Opens a socket on a host, and returns it with everything else that a QUIC endpoint needs.
    fn open_environment(&self, host: &str, port: u16) -> io::Result<Environment> {
        Ok(Environment {
            socket: self.network.bind_socket(host, port)?,
            runtime: Arc::new(quinn::TokioRuntime),
            resolver: Arc::new(TurmoilResolver),
            crypto: entropy::provider(),
            wall: Arc::new(SimWallClock),
            entropy: self.site.seed.child("socket", self.socket_count.fetch_add(1, Ordering::Relaxed)),
        })
    }
}

impl fmt::Debug for TurmoilCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = Vec::from_iter(self.shared.members.iter().map(|member| member.address.host()));
        f.debug_struct("TurmoilCluster").field("hosts", &hosts).finish_non_exhaustive()
    }
}

/// Resolves names with turmoil's DNS.
struct TurmoilResolver;

impl Resolver for TurmoilResolver {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let address = SocketAddr::new(turmoil::lookup(name.host()), name.port());
        Box::pin(core::future::ready(Ok(vec![address])))
    }
}
