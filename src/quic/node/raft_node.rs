//! [`RaftNode`]: a complete node, with the key-value store or the application's state machine.
//!
//! It combines the sans-IO node, its driver, a segment log, the QUIC transport and a client. An application that needs
//! another store or clock uses [`NodeBuilder`](crate::quic::NodeBuilder) instead.

use core::time::Duration;
use std::io::Write as _;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::clients::Clients;
use super::control::{NodeControl, OwnerGuard};
use super::termination::Termination;
use crate::driver::{Handle, Watched, recorder};
use crate::node::protocol::request::NodeRequest;
use crate::node::{Caller, Health, LinkState, NotReady, Reply, Request, Status};
use crate::quic::{CertificateReloader, Client, Credentials, RaftNodeError, Reachability};

/// Interval at which [`RaftNode::wait_ready`] checks the node's health.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which [`RaftNode::wait_ready`] logs why the node is not ready.
const NOT_READY_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// A running cluster node, with a client for the whole cluster.
///
/// A `RaftNode` replicates a state machine with Raft, stores its log and snapshots on disk, and serves peers and
/// clients over QUIC. It runs in the background on the current tokio runtime, and logs through `tracing`.
///
/// | To start a node | Use |
/// |---|---|
/// | with the built-in key-value store | [`new`](Self::new) |
/// | with your own state machine | [`with_state_machine`](Self::with_state_machine) |
/// | from the YAML file that `rivven-cluster init` or `join` writes | [`from_file`](Self::from_file) |
///
/// Send requests through [`client`](Self::client). It finds the leader, so your code is the same on every node.
///
/// # Shutdown
///
/// Call [`shutdown`](Self::shutdown) to stop the node gracefully, or [`stop`](Self::stop) if it is in an `Arc`. If you drop
/// the node instead, it stops in the background, and its peers treat that as a crash. It releases its port and its data
/// directory within a few seconds.
///
/// A node can also stop by itself, for example when its disk fails or it is removed from the cluster. A server should
/// wait on [`stopped`](Self::stopped) and exit when that returns. `docs/develop/embedding.md` shows how a node fits
/// into a larger program.
///
/// # File descriptors and threads
///
/// A `RaftNode` needs eight spare file descriptors to start. After that, a shortage does not halt it. While the process
/// has no free file descriptor, the segment log waits for one and logs a warning. To the cluster, that looks like a slow
/// disk. While the process cannot start a thread, snapshots and other background jobs run one at a time.
///
/// # Blocking
///
/// A `RaftNode` calls and drops a state machine or a database only where blocking is allowed, with its tokio runtime as
/// the current one. So `RwLock::blocking_read`, `Handle::block_on` and a database driver that owns a runtime all work. There are
/// three exceptions:
///
/// - The authorizer runs on the node's task, and so do the calls of a state machine whose `runs_inline` is `true`.
/// - `Stored::open` reads the database on the thread that calls it.
/// - `NodeBuilder::start_on` restores the state machine on the thread that calls it.
///
/// # Examples
///
/// A three-node cluster in one process, on ports 9094 to 9096. [`RaftConfig`](crate::RaftConfig) shows the settings for separate
/// hosts. For tests, use a [`TestCluster`](crate::testing::TestCluster), which chooses free ports.
///
/// ```no_run
/// use rivven_cluster::{RaftConfig, RaftNode};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let config =
///         |node_id, peers| RaftConfig { node_id, peers, ..RaftConfig::default() };
///     let node1 = RaftNode::new(config(1, vec![2, 3])).await?;
///     let node2 = RaftNode::new(config(2, vec![1, 3])).await?;
///     let node3 = RaftNode::new(config(3, vec![1, 2])).await?;
///
///     node1.client().put("color", "blue").await?;
///     assert_eq!(node3.client().get("color").await?, Some("blue".into()));
///
///     for node in [node1, node2, node3] {
///         node.shutdown().await?;
///     }
///     Ok(())
/// }
/// ```
pub struct RaftNode {
    /// The node's own client, and those that were opened with other certificates.
    pub(super) clients: Arc<Clients>,
    /// Sends requests to this node only.
    pub(super) handle: Handle,
    /// Watch channels for the leader and the members.
    pub(super) watched: Watched,
    pub(super) reachability: watch::Receiver<Reachability>,
    pub(super) certificate_reloader: CertificateReloader,
    /// Makes the flight recorder write a recording. `None` if it is disabled.
    pub(super) recorder: Option<recorder::Trigger>,
    /// Tracks the shutdown: the tasks and threads that must end before the node counts as stopped.
    pub(super) termination: Arc<Termination>,
    /// Dropping this guard stops the node.
    pub(super) owner_guard: Arc<OwnerGuard>,
}

impl RaftNode {
    /// Returns a handle that can stop this node, but does not keep it running.
    pub(crate) fn control(&self) -> NodeControl {
        let clients = Arc::clone(&self.clients);
        let termination = Arc::clone(&self.termination);
        NodeControl {
            clients,
            handle: self.handle.clone(),
            termination,
            owner_guard: Arc::downgrade(&self.owner_guard),
        }
    }

    /// Runs a background task, which is cancelled once the node has stopped.
    #[cfg(feature = "config-base")]
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.termination.spawn(task);
    }

    /// Registers the future that shuts down an attached service, such as the metrics endpoint.
    ///
    /// It is awaited when the node has stopped, or dropped if the node is dropped.
    #[cfg(feature = "config-base")]
    pub(crate) fn run_when_stopped(&mut self, service_shutdown: impl Future<Output = ()> + Send + 'static) {
        self.termination.on_stopped(Box::pin(service_shutdown));
    }

    /// Waits until the node is [ready](Health::ready).
    ///
    /// This has no timeout. Every five seconds, it logs why the node is not ready, and which peers it cannot connect to. If the
    /// process has no `tracing` subscriber, it prints that to standard error. [`RaftNode::health`] has the reason, too.
    ///
    /// It also returns if the node's partition replicas cannot catch up without intervention, because its disk is full,
    /// it remains fenced, or copying replicas has stalled for 20 s. The node still serves requests then, and your
    /// application may need to run in order to delete data.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Stopped`] if the node stops first.
    pub async fn wait_ready(&self) -> Result<(), RaftNodeError> {
        let mut next_log_at = Instant::now() + NOT_READY_LOG_INTERVAL;
        loop {
            let health = self.health().await.ok_or(RaftNodeError::Stopped)?;
            let reason = match health.ready {
                Ok(()) => return Ok(()),
                Err(reason) => reason,
            };
            // A *takeover* moves the replicas of a replaced or removed member to other nodes.
            let needs_intervention = matches!(
                reason,
                NotReady::DiskFull
                    | NotReady::Fenced
                    | NotReady::CopyStalled(_)
                    | NotReady::TakeoverStalled(_)
            );
            if needs_intervention {
                return Ok(());
            }
            if next_log_at <= Instant::now() {
                next_log_at = Instant::now() + NOT_READY_LOG_INTERVAL;
                self.log_not_ready(&reason).await;
            }
            sleep(READINESS_POLL_INTERVAL).await;
        }
    }

    /// Logs why the node is not ready, and the peers to which it has no connection.
    async fn log_not_ready(&self, reason: &NotReady) {
        let Some(status) = self.status().await else { return };
        let mut message = format!("node {} is not ready: {reason}", status.node);
        for peer in &status.peers {
            if let LinkState::Down { reason: down_reason } = &peer.state {
                message += &format!("; {}: {down_reason}", peer.name);
            }
        }
        let lacks_subscriber = tracing::dispatcher::get_default(|dispatcher| {
            dispatcher.is::<tracing::subscriber::NoSubscriber>()
        });
        if lacks_subscriber {
            let _ = writeln!(std::io::stderr(), "rivven-cluster: {message}");
        } else {
            tracing::warn!("{message}");
        }
    }

    /// Returns whether this node is ready and, if not, why. Returns `None` if the node has stopped.
    pub async fn health(&self) -> Option<Health> {
        let reply = self.handle.request(Caller::Operator, NodeRequest::Health.into()).await?;
        Health::from_reply(&reply)
    }

    /// Sets the priority of this node in the choice of the Raft leader. The value lasts until the node stops.
    ///
    /// The eligible voter with the highest priority becomes the leader, but not in its first 20 election timeouts after a
    /// restart. The default is 0, or `raft.priority` in the configuration file. See
    /// `docs/internals/consensus.md#leader-eligibility`.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Stopped`] if the node has stopped.
    pub async fn set_priority(&self, priority: u8) -> Result<(), RaftNodeError> {
        match self.handle.request(Caller::Operator, Request::priority(priority)).await {
            Some(Reply::Rejected(_)) | None => Err(RaftNodeError::Stopped),
            Some(_) => Ok(()),
        }
    }

    /// Waits until the node has stopped: by itself, for example because it was removed or its disk failed, or after
    /// [`stop`](Self::stop).
    ///
    /// This method is cancel safe, and any number of tasks can wait.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Driver`] with the reason if the node has stopped by itself.
    pub async fn stopped(&self) -> Result<(), RaftNodeError> {
        self.termination.wait().await
    }

    /// Returns a client for the whole cluster.
    ///
    /// The client uses the node's certificate and a timeout of 10 s, which [`Client::with_timeout`] changes. Its requests to
    /// this node bypass the network.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.clients.own_client
    }

    /// Opens a client like [`client`](Self::client) that has the rights of an operator.
    ///
    /// An operator can change the members and transfer the leadership. See `docs/operate/access.md#roles`.
    ///
    /// The leader may be another node, so the client needs an operator certificate. A node that was started from a
    /// configuration file reads `operator.pem` and `operator.key` next to that file, and reloads them after a renewal. A
    /// node without [credentials](crate::RaftConfig::credentials) gets the certificate from the development CA.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::NoOperator`] if there is no such certificate. Otherwise fails like
    /// [`client_as`](Self::client_as).
    pub async fn operator_client(&self) -> Result<Client, RaftNodeError> {
        self.clients.open_operator(&self.handle).await
    }

    /// Opens a client like [`client`](Self::client) with another certificate. It also shuts down with the node.
    ///
    /// Each call opens a socket, so keep the client. Call this inside a tokio runtime. The client keeps its certificate until
    /// you replace it through [`Client::certificate_reloader`].
    ///
    /// # Errors
    ///
    /// Fails if the credentials or the socket cannot be used, or if the node was shut down.
    pub fn client_as(&self, credentials: &Credentials) -> Result<Client, RaftNodeError> {
        self.clients.open(credentials, &self.handle)
    }

    /// Returns a low-level handle that sends requests to this node only, without retries.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns the status of this node, or `None` if it has stopped or is too busy to answer.
    pub async fn status(&self) -> Option<Status> {
        let reply = self.handle.request(Caller::Operator, Request::Status).await?;
        let Reply::Status(status) = reply else { return None };
        Some(*status)
    }

    /// Returns watch channels for the leader and the members of the cluster, as this node sees them.
    ///
    /// # Examples
    ///
    /// Wait until this node is the Raft leader:
    ///
    /// ```
    /// # use rivven_cluster::{KeyValue, testing::TestCluster};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = TestCluster::start(1, KeyValue::default).await?.take(1);
    /// let mut leadership = node.watched().leadership;
    /// let current = *leadership.wait_for(|current| current.fencing_token().is_some()).await?;
    /// println!("this node is the leader, with fencing token {:?}", current.fencing_token());
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn watched(&self) -> Watched {
        self.watched.clone()
    }

    /// Returns a watch channel for the members that this node can reach. It closes when the node has stopped.
    #[must_use]
    #[doc(alias = "liveness")]
    pub fn reachability(&self) -> watch::Receiver<Reachability> {
        self.reachability.clone()
    }

    /// Returns a trigger that writes a flight recording, or `None` if the flight recorder is disabled.
    #[must_use]
    pub fn recorder(&self) -> Option<&recorder::Trigger> {
        self.recorder.as_ref()
    }

    /// Returns a handle that replaces the certificate of the node and its client without a restart.
    #[must_use]
    pub fn certificate_reloader(&self) -> &CertificateReloader {
        &self.certificate_reloader
    }

    /// Shuts the node down gracefully, and waits until it has stopped.
    ///
    /// First its [clients shut down](Client::shutdown): writes and records in flight complete, and dropped locks are
    /// released. The node then answers the commands that it has accepted, and transfers its leaderships. It remains a
    /// member of the cluster. When this returns, its ports, threads and files are released, and its state machine is
    /// dropped, unless the state machine blocks for longer than the time limits below.
    ///
    /// The clients have at most 10 s to shut down. The node has 2 s, or 10 s while a slow state machine is still applying
    /// accepted commands, and then notifies each client of the requests to retry elsewhere. It waits 5 s more for a state
    /// machine that hangs, and 15 s for a disk that hangs. You can then start the node again in the same process.
    ///
    /// # Errors
    ///
    /// Returns [`RaftNodeError::Driver`] with the reason if the node had already stopped by itself, or if its disk hangs.
    /// Returns [`RaftNodeError::Cancelled`] at once if the node's runtime has ended. Its threads then release the files a moment
    /// later.
    pub async fn shutdown(self) -> Result<(), RaftNodeError> {
        self.stop().await
    }

    /// Shuts the node down like [`shutdown`](Self::shutdown), through a shared reference such as an `Arc`.
    ///
    /// The shutdown continues if this future is dropped. Further calls wait for the same shutdown.
    ///
    /// # Errors
    ///
    /// Fails like [`shutdown`](Self::shutdown).
    pub async fn stop(&self) -> Result<(), RaftNodeError> {
        self.control().stop().await
    }
}

impl core::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("RaftNode").finish_non_exhaustive()
    }
}
