//! [`NodeBuilder`]: starts a node from a complete configuration, without a client.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use super::embedded::Application;
use super::launch::{LaunchError, OwnerResources, Parts, RunningNode, system_error};
use super::memory::{MemoryBudget, record_index_bytes};
use super::settings::NodeSettings;
use crate::application::state_machine::StateMachine;
use crate::driver::{Clock, Observer, Storage, recorder, run_blocking};
use crate::node::{Config, Limits, Partitioning, StartOptions};
use crate::quic::{ConnectionLimits, Credentials, Environment};

/// Starts a node from a complete [`Config`], optionally with your own sockets, store and clock.
///
/// This is the layer below [`RaftNode`](crate::RaftNode), which most applications use instead. It starts no client, and
/// the node does not serve join requests. Create a builder with [`new`](Self::new), set its fields, and call
/// [`start`](Self::start) or [`start_on`](Self::start_on).
#[derive(Clone, Debug)]
pub struct NodeBuilder {
    /// Configuration of the node. Gossip, if enabled, uses the IP address of `bind` and the port of the gossip
    /// address.
    pub config: Config,
    /// Socket address on which the node listens.
    pub bind: SocketAddr,
    /// Directory for the node's data; created if it does not exist.
    pub data_dir: PathBuf,
    /// Certificate and private key of the node, and the certificate authorities that it trusts.
    pub credentials: Credentials,
    /// Limits on connections and requests from clients and peers.
    pub limits: ConnectionLimits,
    /// Settings of the flight recorder; `None` disables it.
    pub recorder: Option<recorder::Settings>,
}

impl NodeBuilder {
    /// Creates a builder with the default connection limits and no flight recorder.
    #[must_use]
    pub fn new(config: Config, bind: SocketAddr, data_dir: PathBuf, credentials: Credentials) -> NodeBuilder {
        NodeBuilder {
            config,
            bind,
            data_dir,
            credentials,
            limits: ConnectionLimits::default(),
            recorder: None,
        }
    }

    /// Sizes the caches and queues in `config`, `limits` and `recorder` for a budget. Call it after you have set those fields.
    ///
    /// It replaces `snapshot_bytes`, `retained_bytes`, `reads_bytes_max`, `callers_bytes_max`, `tail_bytes`, `unwritten_bytes_max`
    /// and the recorder's `bytes`. To keep a value of your own for one of them, set it afterwards.
    #[must_use]
    pub fn with_memory(mut self, budget: MemoryBudget) -> NodeBuilder {
        if self.has_custom_sizes() {
            tracing::warn!(
                "the memory budget replaces the sizes of caches and queues that were set before it"
            );
        }
        self.config.limits = budget.resize_limits(self.config.limits);
        self.limits = budget.resize_connection_limits(self.limits);
        if let Some(partitioning) = &mut self.config.partitioning {
            partitioning.replicas = budget.resize_replica_settings(partitioning.replicas);
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.bytes = budget.recorder_bytes();
        }
        self
    }

    /// Returns whether any size that a memory budget replaces differs from its default.
    fn has_custom_sizes(&self) -> bool {
        let node_limits = self.config.limits;
        let default_limits = Limits::default();
        let has_custom_node_limits = node_limits.snapshot_bytes != default_limits.snapshot_bytes
            || node_limits.retained_bytes != default_limits.retained_bytes
            || node_limits.reads_bytes_max != default_limits.reads_bytes_max;
        let has_custom_connection_limits =
            self.limits.callers_bytes_max != ConnectionLimits::default().callers_bytes_max;

        let default_replicas = Partitioning::default().replicas;
        let has_custom_record_caches = self.config.partitioning.as_ref().is_some_and(|partitioning| {
            partitioning.replicas.tail_bytes != default_replicas.tail_bytes
                || partitioning.replicas.unwritten_bytes_max != default_replicas.unwritten_bytes_max
        });

        // The default size does not depend on the folder.
        let any_folder = PathBuf::new();
        let default_recorder_bytes = recorder::Settings::in_folder(any_folder).bytes;
        let has_custom_recorder_size =
            self.recorder.as_ref().is_some_and(|recorder| recorder.bytes != default_recorder_bytes);

        has_custom_node_limits
            || has_custom_connection_limits
            || has_custom_record_caches
            || has_custom_recorder_size
    }

    /// Validates the configuration and the identity in the certificate, without starting anything.
    ///
    /// # Errors
    ///
    /// Returns the error that [`start`](NodeBuilder::start) would return for this configuration and certificate.
    pub fn check(&self) -> Result<(), LaunchError> {
        NodeSettings::from(self.clone()).check_identity()?;
        self.config.validate()?;
        Ok(())
    }

    /// Starts the node with `state_machine`, and attaches `observer` to its driver. Pass `()` for no observer.
    ///
    /// Call this inside a tokio runtime. It blocks while it reads the log, and returns as soon as the node is running,
    /// without waiting for its peers.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or if the certificate, a port or the data directory cannot be used.
    pub fn start<S, O>(self, state_machine: S, observer: O) -> Result<RunningNode, LaunchError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
    {
        self.start_application(Box::new((state_machine, observer)))
    }

    /// The part of [`start`](Self::start) that is not generic, so that it is compiled only once.
    ///
    /// The `application` is the state machine with its observer. No `RaftNode` owns the node, so it gets no owner resources.
    fn start_application(self, application: Box<dyn Application>) -> Result<RunningNode, LaunchError> {
        let start = || NodeSettings::from(self).open_and_start(OwnerResources::without_owner(), application);
        match run_blocking(start) {
            Ok(start_result) => start_result,
            Err(error) => Err(system_error("cannot start a thread", error)),
        }
    }

    /// Starts the node like [`start`](NodeBuilder::start), but on the given sockets, store and clock.
    ///
    /// `bind` and `data_dir` are ignored. The store runs on its own thread. This call restores the state machine on the
    /// current thread, so use `spawn_blocking` if restoring can block.
    ///
    /// # Errors
    ///
    /// Fails like [`start`](NodeBuilder::start), or with [`LaunchError::NoGossipSocket`].
    pub fn start_on<S, O, St, C>(
        self,
        parts: Parts<St, C>,
        state_machine: S,
        observer: O,
    ) -> Result<RunningNode, LaunchError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
        St: Storage + Send + 'static,
        C: Clock + Send + 'static,
    {
        let application = Box::new((state_machine, observer));
        NodeSettings::from(self).start_on(parts.boxed(), OwnerResources::without_owner(), application)
    }
}

impl From<NodeBuilder> for NodeSettings {
    fn from(builder: NodeBuilder) -> NodeSettings {
        let NodeBuilder { config, bind, data_dir, credentials, limits, recorder } = builder;
        NodeSettings {
            record_index_bytes: record_index_bytes(&config),
            config,
            bind,
            open_socket: Arc::new(Environment::system),
            data_dir,
            credentials,
            connection_limits: limits,
            recorder,
            options: StartOptions::default(),
            settings_for_joiners: None,
            lineage_sender: None,
        }
    }
}
