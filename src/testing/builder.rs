//! [`TestClusterBuilder`]: starts a test cluster with custom settings.

use core::fmt;

use super::cluster::{TestCluster, boxed_factory};
use super::error::TestClusterError;
use super::settings::{ConfigureFn, Settings};
use crate::application::state_machine::StateMachine;
use crate::node::Config;

/// Changes the settings of a [`TestCluster`]. [`TestCluster::builder`] creates it.
///
/// # Examples
///
/// ```
/// use rivven_cluster::KeyValue;
/// use rivven_cluster::testing::TestCluster;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = TestCluster::builder(3)
///     .configure(|config| config.limits.snapshot_entries = 10)
///     .start(|_id| KeyValue::default())
///     .await?;
/// # Ok(cluster.shutdown().await?)
/// # }
/// ```
#[must_use]
pub struct TestClusterBuilder {
    node_count: u64,
    configure: Vec<ConfigureFn>,
    allows_divergence: bool,
}

impl TestCluster {
    /// Starts nodes with the IDs 1 to `node_count`, and waits until all of them are ready.
    ///
    /// `new_state_machine` is called for each start of a node. Locks and elections need a [`KeyValue`](crate::KeyValue), or your
    /// own state machine in a [`WithMap`](crate::kv::WithMap).
    ///
    /// # Errors
    ///
    /// Fails if tokio's clock is paused, if a node cannot start, or if one is not ready after 30 s.
    pub async fn start<S>(
        node_count: u64,
        new_state_machine: impl Fn() -> S + Send + Sync + 'static,
    ) -> Result<TestCluster, TestClusterError>
    where
        S: StateMachine + Send + 'static,
    {
        TestCluster::builder(node_count).start(move |_| new_state_machine()).await
    }

    /// Returns a builder for a cluster with custom settings, or whose state machines depend on the node ID.
    pub fn builder(node_count: u64) -> TestClusterBuilder {
        TestClusterBuilder { node_count, configure: Vec::new(), allows_divergence: false }
    }
}

impl TestClusterBuilder {
    /// Adds a callback that changes the configuration of each node, whenever it starts. Callbacks run in the order in
    /// which they were added.
    ///
    /// The configuration begins with the production defaults, with three differences:
    ///
    /// * Raft's timeouts are doubled, to tolerate busy hosts.
    /// * The initial members bootstrap at once, without waiting to discover an existing cluster.
    /// * All nodes host partitions, and a failed node is fenced after a short timeout.
    pub fn configure(
        mut self,
        configure: impl Fn(&mut Config) + Send + Sync + 'static,
    ) -> TestClusterBuilder {
        self.configure.push(Box::new(configure));
        self
    }

    /// Lets the test pass even if the state machines of its nodes diverge. Use this to test how divergence is handled.
    pub fn allow_divergence(self) -> TestClusterBuilder {
        TestClusterBuilder { allows_divergence: true, ..self }
    }

    /// Starts the cluster like [`TestCluster::start`]. `new_state_machine` gets the ID of the node that starts.
    ///
    /// # Errors
    ///
    /// Fails like [`TestCluster::start`].
    pub async fn start<S>(
        self,
        new_state_machine: impl Fn(u64) -> S + Send + Sync + 'static,
    ) -> Result<TestCluster, TestClusterError>
    where
        S: StateMachine + Send + 'static,
    {
        self.prepare(new_state_machine)?.start_all().await
    }

    /// Creates the cluster and reserves its ports, but starts no node.
    #[doc(hidden)]
    pub fn prepare<S>(
        self,
        new_state_machine: impl Fn(u64) -> S + Send + Sync + 'static,
    ) -> Result<TestCluster, TestClusterError>
    where
        S: StateMachine + Send + 'static,
    {
        let settings = Settings::new(self.node_count, self.configure)?;
        let mut cluster = TestCluster::new(settings, boxed_factory(new_state_machine));
        cluster.must_check_divergence = !self.allows_divergence;
        Ok(cluster)
    }
}

impl fmt::Debug for TestClusterBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestClusterBuilder").field("nodes", &self.node_count).finish_non_exhaustive()
    }
}
