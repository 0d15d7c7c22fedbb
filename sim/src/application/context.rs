//! [`Context`]: what the threads of a run share. Sockets and files find their host through it.

use core::cell::RefCell;
use core::time::Duration;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::id::PeerName;
use rivven_cluster::node::Caller;
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::quic::{BoxFuture, Credentials, Environment, Resolver};
use rivven_cluster::testing::Replicas;
use rivven_cluster::{Client, ClientConfig};

use super::connections::Connections;
use super::hooks::route_panics_to;
use super::journal::Journal;
use super::kernel::Kernel;
use super::messages::Messages;
use super::settings::{ANY_PORT, ISSUER_INDEX, advertised_address, ip_address};
use super::system::{InstallSystem, System};
use crate::cluster::app::LimitsByIndex;
use crate::cluster::world::hosts::pause::PauseGate;
use crate::cluster::world::hosts::site::Site;
use crate::cluster::world::identities;
use crate::kit::faults::Host;

thread_local! {
    static CURRENT: RefCell<Option<Arc<Context>>> = const { RefCell::new(None) };
}

pub(super) struct Context {
    /// What all hosts share: the seed, the network, the active faults and the checkers.
    pub(super) site: Site,
    /// Records the events of the run, and knows which host's code is running.
    pub(super) journal: Arc<Journal>,
    /// The messages in flight between hosts.
    pub(super) messages: Messages,
    /// The simulated TCP connections.
    pub(super) connections: Connections,
    /// The limits of the state machines, by the log index from which they apply. During random faults, a node may keep fewer
    /// changes for watches.
    pub(super) state_machine_limits: Arc<Mutex<LimitsByIndex>>,
    /// Compares the state machines of the nodes, to detect divergence.
    pub(super) divergence_checker: Replicas,
    /// The kernel of each host, indexed by the ID of the host. Host 0 runs the test.
    kernels: Mutex<Vec<Arc<Kernel>>>,
    /// Number of QUIC endpoints that clients and gossip members have opened. Each derives its seed from this counter.
    endpoint_count: AtomicU64,
    /// The clocks and the entropy for the crate `rivven-seeded-std`.
    system: System,
    /// Makes the standard library use `system` on the calling thread. `None` unless the test uses `rivven-seeded-std`.
    install_system: Option<InstallSystem>,
}

impl Context {
    /// Creates the context of a run, with the host of the test and those of the nodes.
    pub(super) fn new(site: Site, journal: Arc<Journal>, install_system: Option<InstallSystem>) -> Context {
        let messages = Messages::new(site.clone(), Arc::clone(&journal));
        let context = Context {
            connections: Connections::new(messages.clone(), site.seed.stream("tcp", 0)),
            system: System::new(site.seed, Arc::clone(&journal)),
            site,
            journal,
            messages,
            state_machine_limits: Arc::default(),
            divergence_checker: Replicas::default(),
            kernels: Mutex::default(),
            endpoint_count: AtomicU64::new(0),
            install_system,
        };
        context.add_host("test".to_owned());
        for node in 1..=context.site.shape.nodes {
            context.add_host(format!("node{node}"));
        }
        context
    }

    /// Attaches the current thread to this run, until the thread ends.
    pub(super) fn attach_current_thread(self: &Arc<Context>) {
        route_panics_to(&self.journal);
        CURRENT.set(Some(Arc::clone(self)));
        if let Some(install) = self.install_system {
            install(self.system.clone());
        }
    }

    /// Returns the context of the current thread, and the kernel of the host whose code is running.
    ///
    /// Unwinds instead if the calling process has just crashed.
    pub(super) fn current() -> io::Result<(Arc<Context>, Arc<Kernel>)> {
        let Ok(Some(context)) = CURRENT.try_with(|current| current.borrow().clone()) else {
            let text = "simulated sockets and files exist only in the tasks of a `Simulation`, and in `spawn_blocking`";
            return Err(io::Error::new(ErrorKind::Unsupported, text));
        };
        context.journal.unwind_if_crashed();
        let kernel = context.kernel(context.journal.current_host());
        Ok((context, kernel))
    }

    /// Adds a host, and returns its ID.
    pub(super) fn add_host(&self, name: String) -> u64 {
        let mut kernels = lock(&self.kernels);
        let id = to_u64(kernels.len());
        self.site.network.register_host(ip_address(id), Host(id));
        kernels.push(Arc::new(Kernel::new(id, name, &self.site)));
        id
    }

    /// Returns the number of hosts, not counting host 0, which runs the test.
    pub(super) fn host_count(&self) -> u64 {
        to_u64(lock(&self.kernels).len()) - 1
    }

    pub(super) fn kernel(&self, host: u64) -> Arc<Kernel> {
        Arc::clone(&lock(&self.kernels)[to_usize(host)])
    }

    pub(super) fn host_named(&self, name: &str) -> Option<u64> {
        lock(&self.kernels)
            .iter()
            .find(|kernel| kernel.name.eq_ignore_ascii_case(name))
            .map(|kernel| kernel.host_id)
    }

    /// Returns the host that a process on `caller_host` reaches at `ip`.
    pub(super) fn host_reached_from(&self, caller_host: u64, ip: IpAddr) -> Option<u64> {
        if ip.is_loopback() || ip.is_unspecified() {
            return Some(caller_host);
        }
        let last_host = self.host_count();
        (0..=last_host).find(|host| ip_address(*host) == ip)
    }

    /// Resolves the name of a host, or parses an IP address.
    pub(super) fn resolve(&self, name: &str) -> io::Result<IpAddr> {
        if let Ok(ip) = name.trim_start_matches('[').trim_end_matches(']').parse() {
            return Ok(ip);
        }
        if name.eq_ignore_ascii_case("localhost") {
            return Ok(Ipv4Addr::LOCALHOST.into());
        }
        self.host_named(name).map(ip_address).ok_or_else(|| {
            let names = Vec::from_iter(lock(&self.kernels).iter().map(|kernel| kernel.name.clone()));
            let text = format!("there is no host {name:?}: the simulation has {}", names.join(", "));
            io::Error::new(ErrorKind::NotFound, text)
        })
    }

    /// Binds a UDP socket on a host, and returns it with everything else that a QUIC endpoint needs. Port 0 selects a free port.
    pub(super) fn open_quic_environment(
        self: &Arc<Context>,
        host: u64,
        port: u16,
    ) -> io::Result<Environment> {
        let endpoint_number = self.endpoint_count.fetch_add(1, Ordering::Relaxed) + 1;
        let seed = self.site.seed.child("client", endpoint_number);
        // The scheduler pauses a process by not running it, so this gate stays open.
        let pause_gate = PauseGate::default();
        let environment = self.site.network.bind_environment(Host(host), port, seed, pause_gate)?;
        Ok(Environment { resolver: Arc::new(HostResolver { context: Arc::clone(self) }), ..environment })
    }

    /// Opens a client of the cluster on the host whose code is running. It authenticates as `caller`.
    #[track_caller]
    pub(super) fn open_client(self: &Arc<Context>, caller: Caller) -> Client {
        let node_count = self.site.shape.nodes;
        assert!(
            node_count > 0,
            "a client needs a cluster: pass the number of its nodes to `Simulation::new`"
        );
        let host = self.journal.current_host();
        let environment = self.open_quic_environment(host, ANY_PORT).expect("a host has a free port");
        let addresses = (1..=node_count).map(advertised_address).collect();
        let config = ClientConfig { addresses, timeout: Duration::from_secs(10) };
        Client::open(&environment, &credentials(caller), config).expect("the credentials are valid")
    }
}

/// Returns the credentials of a caller.
///
/// Credentials are cached, so only the first run issues them. Issuing creates `HashMap`s, which changes the hash keys of all later
/// maps on the same thread. So issuing runs on another thread, and the first run does not differ from the others.
pub(super) fn credentials(caller: Caller) -> Credentials {
    std::thread::scope(|scope| scope.spawn(|| identities::credentials(caller, ISSUER_INDEX)).join())
        .expect("the simulator's authority issues any certificate")
}

/// Resolves the names of all hosts for a QUIC endpoint.
struct HostResolver {
    context: Arc<Context>,
}

impl Resolver for HostResolver {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let lookup_result =
            self.context.resolve(name.host()).map(|ip| vec![SocketAddr::new(ip, name.port())]);
        Box::pin(core::future::ready(lookup_result))
    }
}
