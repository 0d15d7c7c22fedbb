//! Starts a node from its settings, over QUIC and with a segment log on disk.
//!
//! This file contains all of the wiring. An application that needs another transport or event loop can assemble the
//! same parts in its own way.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use super::disk_usage::DiskUsageSampler;
use super::embedded::{Application, BoxedClock, LibraryObservers, OwnerObservers};
use super::expiry_gauge::ExpiryGauge;
use super::settings::NodeSettings;
use super::transport::TransportSettings;
use crate::base::id::{NodeId, PeerName};
use crate::driver::callers::HostDescriber;
use crate::driver::event_loop::EventLoop;
use crate::driver::observed::ObservedNode;
use crate::driver::recorder::{self, Recorder};
use crate::driver::thread_workers::ThreadWorkers;
use crate::driver::workers::Workers;
use crate::driver::{Clock, DriverError, Handle, TokioClock, Watched, batched_inbox, watched};
use crate::flight::Key as RedactionKey;
use crate::node::{Caller, Durable, StartError};
use crate::quic::connection::timeouts::Timeouts;
use crate::quic::server::joiners::JoinQueue;
use crate::quic::{BoxFuture, CertificateReloader, Environment, Identity, QuicTransport, TransportError};
use crate::storage::{Owner as StoreOwner, Storage, StorageError, SystemFolder, open_folder};

/// Index of each named random stream and seed. A node needs only one of each name.
const STREAM_INDEX: u64 = 0;

/// The sockets, store and clock for [`NodeBuilder::start_on`](crate::quic::NodeBuilder::start_on).
pub struct Parts<St, C> {
    /// The environment of the node's main endpoint, including the socket on which it listens.
    #[doc(alias = "environment")]
    pub seams: Environment,
    /// The environment of the gossip endpoint, with a separate socket. Required if gossip is enabled.
    pub gossip: Option<Environment>,
    /// Store for the node's data.
    pub storage: St,
    /// State that was read from the store.
    pub durable: Durable,
    /// Clock of the node.
    pub clock: C,
}

impl<St, C: Clock + Send + 'static> Parts<St, C> {
    /// Erases the types of the store and the clock.
    pub(super) fn boxed(self) -> Parts<Box<dyn Storage>, BoxedClock>
    where
        St: Storage + 'static,
    {
        self.map_storage(|storage| -> Box<dyn Storage> { Box::new(storage) })
    }

    /// Converts the store, and erases the type of the clock.
    pub(super) fn map_storage<T>(self, convert_storage: impl FnOnce(St) -> T) -> Parts<T, BoxedClock> {
        let Parts { seams, gossip, storage, durable, clock } = self;
        Parts {
            seams,
            gossip,
            storage: convert_storage(storage),
            durable,
            clock: BoxedClock(Box::new(clock)),
        }
    }
}

/// A node that a [`NodeBuilder`](crate::quic::NodeBuilder) has started.
///
/// The node runs in its own task, and keeps running if this value is dropped. Stop it with [`Handle::shutdown`].
pub struct RunningNode {
    /// Handle that sends requests to the node.
    pub handle: Handle,
    /// Watch channels for the leader and the members of the cluster, as this node sees them.
    pub watched: Watched,
    /// Task of the node. It ends when the node stops, and returns the reason.
    pub task: JoinHandle<Result<(), DriverError>>,
    /// Handle that replaces the node's certificate without a restart.
    pub renewal: CertificateReloader,
    /// Trigger that writes a flight recording, or `None` if the flight recorder is disabled.
    pub recorder: Option<recorder::Trigger>,
}

/// The reason why a [`NodeBuilder`](crate::quic::NodeBuilder) failed to start a node. No stored data is lost.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LaunchError {
    /// The certificate belongs to another node, or not to a node at all.
    #[error("the certificate is for {found}, but this is node {expected}: use the certificate of this node")]
    OtherIdentity {
        /// Holder that the certificate names.
        found: Identity,
        /// ID of the node that is being started.
        expected: NodeId,
    },
    /// A system call failed.
    #[error("{what}: {error}")]
    System {
        /// Operation that failed.
        what: String,
        /// Error that the system returned.
        error: io::Error,
    },
    /// Gossip is enabled, but [`Parts::gossip`] is `None`.
    #[error("gossip is enabled, but the node has no socket for it; provide one, or disable gossip")]
    NoGossipSocket,
    /// The transport cannot start.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The store cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The configuration is invalid, or the node rejects the contents of its store.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl LaunchError {
    /// Returns whether the error is permanent, so that a restart fails again until a setting, a file or the binary is
    /// changed.
    #[must_use]
    #[doc(alias = "is_permanent")]
    pub fn needs_correction(&self) -> bool {
        match self {
            LaunchError::OtherIdentity { .. }
            | LaunchError::NoGossipSocket
            | LaunchError::Transport(TransportError::NotANode(_)) => true,
            LaunchError::System { .. } | LaunchError::Transport(TransportError::Endpoint(_)) => false,
            LaunchError::Storage(error) => error.needs_correction(),
            LaunchError::Start(error) => error.needs_correction(),
        }
    }
}

/// The driver of a node, which is its event loop, as a future.
pub(super) type DriverFuture = BoxFuture<Result<(), DriverError>>;
/// The task that runs a [`DriverFuture`].
pub(super) type DriverJoinHandle = JoinHandle<Result<(), DriverError>>;

/// The resources that a node gets from its *owner*, the [`RaftNode`](crate::RaftNode) whose drop stops it.
pub(super) struct OwnerResources {
    /// Never receives a value, and completes when the owner is dropped.
    pub(super) owner_dropped: Option<oneshot::Receiver<!>>,
    /// Temporary directory with the node's data. It is deleted when all nodes that use it have stopped.
    pub(super) _temp_dir: Option<Arc<tempfile::TempDir>>,
    /// Queue for the connections of joining nodes, if the owner serves them.
    pub(super) join_queue: Option<JoinQueue>,
    /// The observers that the owner adds to the node.
    pub(super) observers: Option<OwnerObservers>,
    /// [`NodeSettings::open_and_start`] sets this when it has opened the data directory, with or without an owner.
    pub(super) disk_usage_sampler: Option<DiskUsageSampler>,
}

impl OwnerResources {
    /// Returns the value for a node without an owner, as [`NodeBuilder`](crate::quic::NodeBuilder) starts it.
    pub(super) fn without_owner() -> OwnerResources {
        OwnerResources {
            owner_dropped: None,
            _temp_dir: None,
            join_queue: None,
            observers: None,
            disk_usage_sampler: None,
        }
    }

    /// Waits until the owner is dropped. Without an owner, this never returns.
    async fn wait_for_owner_drop(&mut self) {
        match &mut self.owner_dropped {
            Some(owner_dropped) => _ = owner_dropped.await,
            None => core::future::pending().await,
        }
    }
}

impl NodeSettings {
    /// Opens the node's sockets and its data directory, and starts the node on them.
    ///
    /// `application` holds the application's state machine and observer.
    pub(super) fn open_and_start(
        self,
        mut owner_resources: OwnerResources,
        application: Box<dyn Application>,
    ) -> Result<RunningNode, LaunchError> {
        let NodeSettings { config, bind, data_dir, credentials, .. } = &self;
        self.check_identity()?;
        let store_owner = StoreOwner { cluster: credentials.identity().cluster.clone(), node: config.id };
        let span = self.span();
        let span_guard = span.enter();
        // Locks the data directory against other processes.
        let folder = SystemFolder::claim(data_dir)?;
        let environment = self.listen(*bind)?;
        let segment_salt = environment.entropy.stream("segment salt", STREAM_INDEX).draw();
        // `durable` is the state that the store has recovered from the disk.
        let (storage, durable) = open_folder(&folder, &store_owner, segment_salt)?;
        let storage = storage.with_index_bytes(self.record_index_bytes);
        let gossip_environment = match &config.gossip {
            Some(gossip_config) => {
                Some(self.listen(SocketAddr::new(bind.ip(), gossip_config.address.port()))?)
            }
            None => None,
        };
        // From here on, the store waits for a free file descriptor instead of failing.
        folder.enable_descriptor_wait()?;
        if let Some(on_disk_state) = application.state_machine().stored() {
            on_disk_state.set_default_directory(data_dir);
        }
        let disk_usage_sampler = DiskUsageSampler::start(data_dir.clone());
        owner_resources.disk_usage_sampler =
            Some(disk_usage_sampler.map_err(|error| system_error("cannot start a thread", error))?);
        drop(span_guard);
        let clock = TokioClock::start();
        let parts = Parts { seams: environment, gossip: gossip_environment, storage, durable, clock };
        self.start_on(parts.boxed(), owner_resources, application)
    }

    /// Starts the node on `parts`, with a thread for its store and a tokio task for its driver.
    // Inlining would compile the node again in the application's crate.
    #[inline(never)]
    pub(super) fn start_on(
        self,
        parts: Parts<Box<dyn Storage>, BoxedClock>,
        owner_resources: OwnerResources,
        application: Box<dyn Application>,
    ) -> Result<RunningNode, LaunchError> {
        self.launch(parts, ThreadWorkers::start, Box::new(tokio::spawn), owner_resources, application)
    }

    /// Assembles and starts the node. `start_workers` starts the workers that access the store, and `spawn` runs the driver.
    ///
    /// The simulator calls this directly, with its own versions of both.
    pub(super) fn launch<St, W: Workers + Send + 'static>(
        self,
        parts: Parts<St, BoxedClock>,
        start_workers: fn(St, &mut dyn ObservedNode) -> io::Result<W>,
        spawn: Box<dyn FnOnce(DriverFuture) -> DriverJoinHandle + '_>,
        mut owner_resources: OwnerResources,
        application: Box<dyn Application>,
    ) -> Result<RunningNode, LaunchError> {
        self.check_identity()?;
        // All tasks of the node start inside this span, so that each log line carries the node's ID.
        let span = self.span();
        let _span_guard = span.enter();
        let has_gossip = self.config.gossip.is_some();
        // Warns of settings that are ignored or rounded.
        for warning in super::ignored::warnings(&self.config, has_gossip) {
            tracing::warn!("{warning}");
        }
        let Parts { seams: environment, gossip: gossip_environment, storage, durable, clock } = parts;
        let (handle, inbox_receiver, input_receiver) = batched_inbox();
        // The node gets a separate seed. Flight recordings contain it, so no other secret may be derivable from it.
        let seed = environment.entropy.child("node", STREAM_INDEX);
        // Starts the sans-IO node, which the returned closure holds until it gets the observers. Some of them need the transport.
        let attach_observers = application.start(&self, seed, durable, clock.now())?;
        let NodeSettings { config, credentials, connection_limits, .. } = self;
        let (recorder, recorder_trigger) = match self.recorder {
            Some(recorder_settings) => {
                let redaction_key =
                    RedactionKey::draw(&mut environment.entropy.stream("flight key", STREAM_INDEX));
                let (recorder, recorder_trigger) =
                    Recorder::new(recorder_settings, handle.clone(), redaction_key);
                (Some(recorder), Some(recorder_trigger))
            }
            None => (None, None),
        };
        let transport_settings = TransportSettings {
            limits: connection_limits,
            timeouts: Timeouts::for_node(config.timing.election_timeout.end),
            recorder_trigger: recorder_trigger.clone(),
            join_queue: owner_resources.join_queue.take(),
        };
        let mut transport =
            QuicTransport::start_with(&environment, &credentials, config.peers, &handle, transport_settings)?;
        if has_gossip {
            let gossip_environment = gossip_environment.ok_or(LaunchError::NoGossipSocket)?;
            transport = transport.with_gossip(&gossip_environment, &credentials)?;
        }
        let certificate_reloader = transport.certificate_reloader();
        let (watcher, watched) = watched();
        let expiry_gauge = ExpiryGauge::new(certificate_reloader.clone(), clock.now());
        let mut node = attach_observers(LibraryObservers {
            recorder,
            expiry_gauge,
            watcher,
            owner_observers: owner_resources.observers.take(),
        });
        let workers = start_workers(storage, &mut *node)
            .map_err(|error| system_error("cannot start the storage thread", error))?;
        let mut driver = EventLoop::new(node, clock, transport, workers, inbox_receiver);
        driver.transport_inputs = input_receiver;
        let disk_usage_sampler = owner_resources.disk_usage_sampler.take();
        driver.set_host_describer(host_describer(&certificate_reloader, &handle, disk_usage_sampler));
        tracing::info!(
            address = %config.address,
            listening = environment.socket.local_addr().ok().map(tracing::field::display),
            "the node has started"
        );
        let run_driver = async move { driver.run_until(owner_resources.wait_for_owner_drop()).await };
        let task = spawn(Box::pin(run_driver.in_current_span()));
        Ok(RunningNode { handle, watched, task, renewal: certificate_reloader, recorder: recorder_trigger })
    }

    /// Checks that the certificate is that of the configured node.
    pub(super) fn check_identity(&self) -> Result<(), LaunchError> {
        let identity = self.credentials.identity();
        if identity.caller == Caller::Node(self.config.id) {
            return Ok(());
        }
        Err(LaunchError::OtherIdentity { found: identity.clone(), expected: self.config.id })
    }

    /// Opens a socket on `bind`, and returns the environment of an endpoint on that socket.
    fn listen(&self, bind: SocketAddr) -> Result<Environment, LaunchError> {
        (self.open_socket)(bind).map_err(|error| system_error(&format!("cannot listen on {bind}"), error))
    }

    /// Returns the span that adds the node's ID to log lines. Its level is `ERROR`, so that it is enabled at every log level.
    fn span(&self) -> tracing::Span {
        tracing::error_span!("node", id = self.config.id.value())
    }
}

/// Returns a callback that adds the expiry of certificates and the disk usage to the node's health report (its *vitals*).
fn host_describer(
    certificate_reloader: &CertificateReloader,
    handle: &Handle,
    disk_usage_sampler: Option<DiskUsageSampler>,
) -> HostDescriber {
    let certificate_reloader = certificate_reloader.clone();
    let caller_expiries = handle.certificate_expiries.clone();
    Box::new(move |vitals| {
        certificate_reloader.fill_vitals(vitals);
        // Of the connected callers, report the one whose certificate expires first.
        vitals.caller_expires = caller_expiries.earliest();
        if let Some(disk_usage_sampler) = &disk_usage_sampler {
            disk_usage_sampler.fill_vitals(vitals);
        }
    })
}

/// Resolves a node's advertised address to the socket address on which it should listen.
///
/// This makes a blocking DNS lookup, and prefers an address that is not a loopback address. If a hostname resolves only
/// to 127.0.1.1, as a host's own name does on Debian and Ubuntu, it returns the wildcard address.
///
/// # Errors
///
/// Returns [`LaunchError::System`] if the name cannot be resolved.
pub fn resolve(name: &PeerName) -> Result<SocketAddr, LaunchError> {
    use std::net::ToSocketAddrs as _;
    let context = format!("cannot resolve this node's own address {name}");
    let addresses = name.as_str().to_socket_addrs().map_err(|error| system_error(&context, error))?;
    choose_bind_address(name, addresses).ok_or_else(|| system_error(&context, io::ErrorKind::NotFound.into()))
}

/// Address to which Debian and Ubuntu map a host's own name, even if the host has other addresses.
const DEBIAN_HOSTNAME_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

fn choose_bind_address(name: &PeerName, addresses: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
    let addresses: Vec<SocketAddr> = addresses.collect();
    let first_non_loopback = addresses.iter().find(|address| !address.ip().is_loopback());
    let preferred = *first_non_loopback.or(addresses.first())?;
    let is_host_name = name.host().parse::<IpAddr>().is_err();
    if is_host_name && preferred.ip() == DEBIAN_HOSTNAME_IP {
        return Some(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), preferred.port()));
    }
    Some(preferred)
}

pub(in crate::quic) fn system_error(what: &str, error: io::Error) -> LaunchError {
    LaunchError::System { what: what.to_owned(), error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_listens_on_loopback_only_if_explicitly_configured() {
        for (name, found, listens) in [
            ("node1:9093", "127.0.1.1:9093 10.0.0.5:9093", "10.0.0.5:9093"),
            ("node1:9093", "127.0.1.1:9093", "0.0.0.0:9093"),
            ("127.0.1.1:9093", "127.0.1.1:9093", "127.0.1.1:9093"),
            ("localhost:9093", "127.0.0.1:9093", "127.0.0.1:9093"),
        ] {
            let found = found.split(' ').map(|address| address.parse().unwrap());
            assert_eq!(choose_bind_address(&name.parse().unwrap(), found), listens.parse().ok(), "{name}");
        }
    }
}
