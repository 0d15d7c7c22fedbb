//! Deterministic QUIC on [turmoil]'s simulated network, for any application that uses quinn.
//!
//! A [`Network`] opens ordinary `quinn::Endpoint`s on the hosts of a simulation. quinn and rustls run unmodified, and
//! only the socket, the clock and the source of randomness are simulated. The seed therefore determines every key,
//! every connection ID and every byte of every packet.
//!
//! ```
//! use rivven_sim::kit::faults::Fault;
//! use rivven_sim::quic::Network;
//!
//! # fn main() -> turmoil::Result {
//! let network = Network::new(7, ["server", "client"]).with_fault(0..5000, Fault::Loss { permille: 100 });
//! let mut simulation = network.simulation().build();
//! let server_network = network.clone();
//! simulation.host("server", move || {
//!     let network = server_network.clone();
//!     async move {
//!         let endpoint = network.endpoint("server", 443).await?;
//!         while let Some(incoming) = endpoint.accept().await {
//!             let (mut reply, mut request) = incoming.await?.accept_bi().await?;
//!             reply.write_all(&request.read_to_end(1024).await?).await?;
//!             reply.finish()?;
//!             reply.stopped().await?;
//!         }
//!         Ok(())
//!     }
//! });
//! let client_network = network.clone();
//! simulation.client("client", async move {
//!     let endpoint = client_network.endpoint("client", 0).await?;
//!     let address = (turmoil::lookup("server"), 443).into();
//!     let (mut request, mut reply) = endpoint.connect(address, "server")?.await?.open_bi().await?;
//!     request.write_all(b"hello").await?;
//!     request.finish()?;
//!     assert_eq!(reply.read_to_end(1024).await?, b"hello");
//!     Ok(())
//! });
//! simulation.run()?;
//! println!("trace {:016x}", network.trace_hash());
//! # Ok(())
//! # }
//! ```
//!
//! `sim/examples/quic_echo.rs` is a complete example.
//!
//! # Faults
//!
//! | Source | Faults |
//! |---|---|
//! | [`Network::with_fault`] | one network [`Fault`], such as loss, delay, duplication, corruption or a partition |
//! | [`Network::with_random_faults`] | random network faults, derived from the seed |
//! | [turmoil] | `partition`, `hold`, latencies and failing links between named hosts; `crash` and `bounce` of a host |
//!
//! # Keeping your code deterministic
//!
//! - Use `biased;` in every `tokio::select!`, take the time from tokio, and do not depend on the iteration order of a
//!   `HashMap`.
//! - Build your own TLS configurations with [`provider`], and convert them with [`Network::server_config`] and
//!   [`Network::client_config`].
//! - Do not use quinn's BBR congestion controller, which takes random numbers from the operating system.
//! - Run only one simulation at a time on a thread, because the random numbers for TLS are thread-local.

pub(crate) mod clock;
pub(crate) mod entropy;
mod link;
mod plan;
pub(crate) mod socket;
pub(crate) mod tls;

use core::ops::Range;
use core::time::Duration;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, Once};
use std::time::UNIX_EPOCH;

use quinn::{AsyncUdpSocket, Endpoint, TokioRuntime};
use rivven_cluster::primitives::{lock, to_u64};
use rivven_cluster::rng::Seed;

pub use self::entropy::provider;
use self::link::LinkSocket;
use self::plan::FaultPlan;
use self::socket::DatagramNetwork;
use crate::kit::faults::{self, Effects, Fault, FaultKind, Host, NODES_MAX_LARGE, NetworkFaults, WorldKind};
use crate::kit::trace::Trace;

/// Latency of a datagram without faults, in microseconds.
const LATENCY_MICROS: Range<u64> = 300..3000;

/// Maximum number of datagrams that wait to be read from a socket. turmoil delivers all datagrams of a tick at once.
const SOCKET_QUEUE_MAX: usize = 4096;

/// Opens QUIC endpoints on the hosts of one simulation.
///
/// Clones belong to the same simulation. Create a new network for each run.
#[derive(Clone)]
pub struct Network {
    seed: Seed,
    /// Names of the hosts. Faults refer to them by number, from 1.
    host_names: Arc<[String]>,
    datagram_network: DatagramNetwork,
    /// The faults, which begin and end as time advances.
    fault_plan: Arc<FaultPlan>,
    /// How often each kind of fault had an effect.
    effects: Arc<Mutex<Effects>>,
    trace: Arc<Mutex<Trace>>,
    /// Number of endpoint and client configurations so far. Each uses its number to select its own random stream.
    config_count: Arc<Mutex<u64>>,
    /// Seeds the random numbers of TLS when the first endpoint is opened.
    seed_tls_once: Arc<Once>,
}

impl Network {
    /// Creates a network between `hosts`. Use the same host names in the turmoil simulation.
    ///
    /// Faults refer to a host by its position in `hosts`, counted from 1.
    ///
    /// # Panics
    ///
    /// If there are more than 60 hosts.
    #[must_use]
    pub fn new<Name: Into<String>>(seed: u64, hosts: impl IntoIterator<Item = Name>) -> Network {
        let seed = Seed::new(seed);
        let host_names = hosts.into_iter().map(Into::into).collect::<Arc<[String]>>();
        let host_count = to_u64(host_names.len());
        assert!(host_count <= NODES_MAX_LARGE, "{host_count} hosts exceed the limit of {NODES_MAX_LARGE}");
        let fault_seed = seed.child("weather", 0);
        let network_faults = Arc::new(Mutex::new(NetworkFaults::new(fault_seed, host_count, LATENCY_MICROS)));
        let effects = Arc::default();
        let trace = Arc::new(Mutex::new(Trace::hash_only()));
        let datagram_network =
            DatagramNetwork::new(Arc::clone(&network_faults), Arc::clone(&effects), Arc::clone(&trace));
        let fault_plan = Arc::new(FaultPlan::new(network_faults, Arc::clone(&trace)));
        let seed_tls_once = Arc::new(Once::new());
        Network {
            seed,
            host_names,
            datagram_network,
            fault_plan,
            effects,
            trace,
            config_count: Arc::default(),
            seed_tls_once,
        }
    }

    /// Adds a fault that is active in the range `during_ms`, in milliseconds since the start of the simulation.
    ///
    /// # Panics
    ///
    /// If the fault does not affect datagrams, has a number that is out of range, or names a host that does not exist.
    #[must_use]
    pub fn with_fault(self, during_ms: Range<u64>, fault: Fault) -> Network {
        assert!(affects_datagrams(fault.kind()), "{} is not a datagram fault", fault.kind());
        assert!(fault.has_valid_parameters(), "a number of {fault:?} is out of range");
        let host_numbers = 1..=self.host_count();
        assert!(
            fault.nodes().iter().all(|node| host_numbers.contains(node)),
            "{fault:?} names a host that is not among {host_numbers:?}"
        );
        self.fault_plan.add(during_ms.start, during_ms.end, fault);
        self
    }

    /// Adds bursts of random faults, derived from the seed. All of them end by `until_ms` milliseconds after the start.
    #[must_use]
    pub fn with_random_faults(self, until_ms: u64) -> Network {
        // The planner expects a cluster, so each host counts as a voter.
        let node_count = self.host_count();
        let initial_voter_count = node_count;
        let burst_plan =
            faults::bursts::Plan::new(WorldKind::Turmoil, node_count, initial_voter_count, until_ms);
        // Kinds that do not affect datagrams are drawn too, and discarded afterwards. Drawing from fewer kinds would change the
        // faults of every seed.
        let may_be_drawn =
            |kind: FaultKind| kind.is_supported_in(WorldKind::Turmoil) && !kind.needs_segment_files();
        let mut windows = burst_plan.fill_with_bursts(self.seed.stream("plan", 0), may_be_drawn);
        windows.retain(|window| affects_datagrams(window.fault.kind()));
        for window in windows {
            self.fault_plan.add(window.begins, window.ends, window.fault);
        }
        self
    }

    /// Writes a line for each datagram and each fault to `writer`. The first line that differs between two runs shows
    /// where they diverge.
    #[must_use]
    pub fn with_trace(self, writer: Box<dyn Write + Send>) -> Network {
        let no_timeline = None;
        *lock(&self.trace) = Trace::new(Some(writer), no_timeline);
        self
    }

    /// Returns a seeded turmoil builder. Its own latency is zero, because the network adds the latencies.
    #[must_use]
    pub fn simulation(&self) -> turmoil::Builder {
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(self.seed.stream("turmoil", 0).draw())
            .epoch(UNIX_EPOCH)
            .udp_capacity(SOCKET_QUEUE_MAX)
            .max_message_latency(Duration::ZERO);
        builder
    }

    /// Opens a client and server endpoint. Call it from the turmoil host named `host`. Port 0 selects a free port.
    ///
    /// All hosts share one certificate, which contains their names, and trust it. To use other certificates, call
    /// `Endpoint::set_server_config` and `Endpoint::set_default_client_config`.
    ///
    /// # Errors
    ///
    /// If the network has no such host, the port is taken, or the name of a host is not valid in a certificate.
    ///
    /// # Panics
    ///
    /// If it is called outside of a simulation.
    pub async fn endpoint(&self, host: &str, port: u16) -> io::Result<Endpoint> {
        let Some(host_index) = self.host_names.iter().position(|name| name == host) else {
            let reason =
                format!("{host} is not among the hosts of the network: {}", self.host_names.join(", "));
            return Err(io::Error::new(io::ErrorKind::NotFound, reason));
        };
        let host_number = to_u64(host_index) + 1;
        let socket = self.bind_socket(host, port)?;
        let (server_tls, client_tls) = tls::self_signed_configs(self.seed, &self.host_names)?;
        let server_config = self.server_config(server_tls)?;
        let client_config = self.client_config(client_tls)?;
        let endpoint_config = tls::endpoint_config(self.seed, host_number, self.next_config_number());
        let runtime = Arc::new(TokioRuntime);
        let mut endpoint =
            Endpoint::new_with_abstract_socket(endpoint_config, Some(server_config), socket, runtime)?;
        endpoint.set_default_client_config(client_config);
        Ok(endpoint)
    }

    /// Converts a TLS configuration into a quinn server configuration whose tokens are derived from the seed.
    ///
    /// # Errors
    ///
    /// If the configuration has no cipher suite for QUIC.
    pub fn server_config(&self, tls_config: rustls::ServerConfig) -> io::Result<quinn::ServerConfig> {
        tls::server_config(self.seed, tls_config)
    }

    /// Converts a TLS configuration into a quinn client configuration whose connection IDs are derived from the seed.
    ///
    /// # Errors
    ///
    /// If the configuration has no cipher suite for QUIC.
    pub fn client_config(&self, tls_config: rustls::ClientConfig) -> io::Result<quinn::ClientConfig> {
        tls::client_config(self.seed, self.next_config_number(), tls_config)
    }

    /// Returns the hash of all datagrams and faults so far. It is the same in each run of a seed.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        lock(&self.trace).hash()
    }

    /// Returns how often each kind of fault had an effect.
    #[must_use]
    pub fn effects(&self) -> Effects {
        lock(&self.effects).clone()
    }

    /// Opens a socket on the current turmoil host, whose name is `host`.
    ///
    /// Faults treat a host that was not passed to [`Network::new`] as [`Host::CLIENTS`].
    pub(crate) fn bind_socket(&self, host: &str, port: u16) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // The addresses are registered here, because turmoil resolves names only inside a running simulation.
        for (host_number, name) in (1..).zip(self.host_names.iter()) {
            self.datagram_network.register_host(turmoil::lookup(name.as_str()), Host(host_number));
        }
        self.seed_tls_once.call_once(|| entropy::seed_rng(self.seed));
        let ip = turmoil::lookup(host);
        let socket = LinkSocket::bind(ip, port, self.datagram_network.clone(), Arc::clone(&self.fault_plan))?;
        Ok(Arc::new(socket))
    }

    fn host_count(&self) -> u64 {
        to_u64(self.host_names.len())
    }

    fn next_config_number(&self) -> u64 {
        let mut config_count = lock(&self.config_count);
        *config_count += 1;
        *config_count
    }
}

/// Returns whether faults of this kind affect datagrams, and not whole messages, processes or disks.
///
/// `Unreachable` is left out, because it cuts a node off from its clients, and this network treats every host as a node.
fn affects_datagrams(kind: FaultKind) -> bool {
    kind.is_network_fault() && kind.is_supported_in(WorldKind::Turmoil) && kind != FaultKind::Unreachable
}
