//! [`TestCluster`]: real nodes in the process of a test, and their faults.

use core::fmt;
use core::time::Duration;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::cable::Cable;
use super::error::TestClusterError;
use super::process::Process;
use super::settings::Settings;
use crate::application::state_machine::StateMachine;
use crate::base::id::{NodeId, PeerName};
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::node::Caller;
use crate::quic::{
    Authority, BoxedMachine, Client, ClientConfig, DEFAULT_TIMEOUT, Environment, NodeBuilder, RaftNode,
    RaftNodeError, WeakClient,
};

/// Maximum time for which a call waits for the nodes.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which a shutdown waits until the nodes have hashed their states.
const STATE_HASH_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between two checks while a call waits for the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster of real nodes for a `#[tokio::test]`.
///
/// Each cluster has free ports on 127.0.0.1, a temporary directory and a certificate authority of its own, so tests can run in
/// parallel. The nodes run on the runtime of the test, in real time. They stop when the cluster is dropped, unless they were
/// [taken](Self::take).
///
/// [`stop`](Self::stop), [`crash`](Self::crash) and [`isolate`](Self::isolate) return when the remaining nodes have a Raft leader,
/// or at once if they do not form a quorum. The clients of the cluster then no longer use their connections to the lost node, so the next write of
/// the test does not end with an unknown outcome. After a crash or an isolation, partitions fail over about two seconds later.
///
/// **A test fails if the state machines of its nodes diverge.** Their answers to commands are compared immediately. States of up
/// to 256 KiB are compared about once per second, and [`shutdown`](Self::shutdown) waits until the final states are compared.
/// Larger states are compared at most every 5 s, and fail the test only if a quorum disagrees with one node.
///
/// # Panics
///
/// A method that takes a node ID panics if the cluster has no such node. Dropping the cluster panics if its replicas have diverged,
/// unless that is [allowed](super::TestClusterBuilder::allow_divergence).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use rivven_cluster::KeyValue;
/// use rivven_cluster::testing::TestCluster;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut cluster = TestCluster::start(3, KeyValue::default).await?;
/// let first = cluster.client(1).lock("report", Duration::from_secs(2)).await?;
///
/// // The holder is cut off, so its lease expires and the lock passes on.
/// cluster.isolate(1).await?;
/// let second = cluster.client(2).lock("report", Duration::from_secs(2)).await?;
/// assert!(second.token() > first.token());
/// cluster.client(2).put("owner", "2").await?;
///
/// // A node keeps its address and its data.
/// cluster.heal();
/// cluster.restart(3).await?;
/// assert_eq!(cluster.client(3).get("owner").await?, Some("2".into()));
/// # Ok(())
/// # }
/// ```
pub struct TestCluster {
    settings: Arc<Settings>,
    new_state_machine: StateMachineFactory,
    /// The nodes that the test has neither stopped nor crashed.
    processes: SortedMap<u64, Process>,
    isolated_ids: BTreeSet<u64>,
    /// The node that is starting. It is stored here so that it is not lost if the future that started it is dropped.
    pending_start: Option<PendingStart>,
    /// The clients that [`external_client`](Self::external_client) has opened.
    external_clients: Mutex<Vec<WeakClient>>,
    /// Whether a divergence fails the test. This is `false` if divergence is allowed, and after the replicas were checked.
    pub(super) must_check_divergence: bool,
}

impl TestCluster {
    pub(super) fn new(settings: Settings, new_state_machine: StateMachineFactory) -> TestCluster {
        TestCluster {
            settings: Arc::new(settings),
            new_state_machine,
            processes: SortedMap::new(),
            isolated_ids: BTreeSet::new(),
            pending_start: None,
            external_clients: Mutex::default(),
            must_check_divergence: true,
        }
    }

    pub(super) async fn start_all(mut self) -> Result<TestCluster, TestClusterError> {
        let ids: Vec<u64> = self.settings.ids().collect();
        for id in ids {
            self.launch(id, |_builder| {}).await?;
        }
        self.wait_ready().await?;
        Ok(self)
    }

    /// Returns a node.
    ///
    /// # Panics
    ///
    /// If the test has stopped or crashed the node, or has [taken](Self::take) it.
    #[must_use]
    #[track_caller]
    pub fn node(&self, id: u64) -> &RaftNode {
        let Some(node) = &self.process(id).node else { panic!("node {id} was taken from the test cluster") };
        node
    }

    /// Returns the [client](RaftNode::client) of a node. It is isolated, stopped and crashed together with that node.
    ///
    /// A node has a new client after each restart.
    ///
    /// # Panics
    ///
    /// If the test has stopped or crashed the node.
    #[must_use]
    #[track_caller]
    pub fn client(&self, id: u64) -> &Client {
        self.process(id).control.own_client()
    }

    /// Takes a node out of the cluster, for an application that needs to own its [`RaftNode`].
    ///
    /// The cluster can still stop, crash and isolate the node, and [`RaftNode::stopped`] then returns `Ok`. After a
    /// [`restart`](Self::restart), take the new node. A node that was taken outlives the cluster.
    ///
    /// # Panics
    ///
    /// Like [`node`](Self::node).
    #[must_use = "a node stops when it is dropped"]
    #[track_caller]
    pub fn take(&mut self, id: u64) -> RaftNode {
        // `node` panics with a helpful message if the node is unknown, down or already taken.
        let _ = self.node(id);
        self.processes.get_mut(&id).and_then(|process| process.node.take()).expect("the node is there")
    }

    /// Opens a client that belongs to no node, like that of another service. It has a certificate with the role `client`.
    ///
    /// # Errors
    ///
    /// Fails if its socket cannot be opened.
    pub fn external_client(&self) -> Result<Client, TestClusterError> {
        let addresses = self.settings.ids().map(|id| self.address(id)).collect();
        let any_port = 0;
        let environment = Environment::system((Ipv4Addr::LOCALHOST, any_port).into())?;
        let config = ClientConfig { addresses, timeout: DEFAULT_TIMEOUT };
        let client = Client::open(&environment, &self.settings.credentials(Caller::Client)?, config)?;
        lock(&self.external_clients).push(client.downgrade());
        Ok(client)
    }

    /// Returns the address of a node.
    #[must_use]
    #[track_caller]
    pub fn address(&self, id: u64) -> PeerName {
        self.settings.address(id)
    }

    /// Returns the data directory of a node.
    #[must_use]
    #[track_caller]
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.assert_exists(id);
        self.settings.data_dir(id)
    }

    /// Returns the authority that issues the certificates of this cluster, whose name is `test`.
    #[must_use]
    pub fn authority(&self) -> &Authority {
        &self.settings.authority
    }

    /// Waits until the running nodes that are not isolated have a leader, and returns its ID.
    ///
    /// # Errors
    ///
    /// Fails after 30 s.
    pub async fn leader(&self) -> Result<u64, TestClusterError> {
        let deadline = Deadline::start();
        loop {
            if let Some(leader) = self.agreed_leader() {
                return Ok(leader);
            }
            let ids: Vec<u64> = self.connected_processes().map(|(id, _)| id.value()).collect();
            deadline.sleep_or_time_out(format!("the connected nodes {ids:?} have no leader")).await?;
        }
    }

    /// Waits until each node that is neither stopped, crashed nor isolated is [ready](crate::node::Health::ready), and can be assigned partitions.
    ///
    /// # Errors
    ///
    /// Fails after 30 s, with the reason why a node is not ready, or at once if one has halted or its application has stopped it.
    pub async fn wait_ready(&self) -> Result<(), TestClusterError> {
        let deadline = Deadline::start();
        for (&id, process) in self.processes.iter().filter(|(id, _)| !self.isolated_ids.contains(id)) {
            while let Some(not_ready_reason) =
                process.not_ready_reason().await.map_err(|error| TestClusterError::Node { id, error })?
            {
                deadline.sleep_or_time_out(format!("node {id} is not ready ({not_ready_reason})")).await?;
            }
        }
        Ok(())
    }

    /// Shuts a node and its clients down [gracefully](RaftNode::shutdown). Does nothing if the node is down.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node had stopped by itself. Fails after 30 s without a leader.
    pub async fn stop(&mut self, id: u64) -> Result<(), TestClusterError> {
        self.stop_process(id).await?;
        self.wait_for_failover(id).await
    }

    /// Ends a node and its clients as if their process were killed. Does nothing if the node is down.
    ///
    /// The other nodes get no notice, so the locks of the clients are held until their leases expire. The tasks of your
    /// application keep running, and their calls fail with [`ClientError::Closed`](crate::ClientError::Closed). The files
    /// lose nothing; a power loss needs the simulator. This waits up to 5 s for a call of the state machine that is in progress.
    ///
    /// # Errors
    ///
    /// Fails after 30 s without a leader.
    pub async fn crash(&mut self, id: u64) -> Result<(), TestClusterError> {
        self.kill_process(id).await?;
        self.wait_for_failover(id).await
    }

    /// Starts a node again, with its address, its data and a new state machine. A node that runs is [stopped](Self::stop) first.
    ///
    /// This does not wait until the node is [ready](Self::wait_ready), because it may need other nodes that are still down.
    ///
    /// # Errors
    ///
    /// Fails if the node cannot start.
    pub async fn restart(&mut self, id: u64) -> Result<(), TestClusterError> {
        self.finish_pending_start().await?;
        if self.processes.get(&id).is_some_and(Process::is_running) {
            self.stop(id).await?;
        }
        self.launch(id, |_builder| {}).await
    }

    /// Replaces the state machine for all later [restarts](Self::restart), as the deployment of another binary does.
    pub fn deploy<S>(&mut self, new_state_machine: impl Fn(u64) -> S + Send + Sync + 'static)
    where
        S: StateMachine + Send + 'static,
    {
        self.new_state_machine = boxed_factory(new_state_machine);
    }

    /// Drops all datagrams from and to a node and its clients, until [`heal`](Self::heal). A restart does not end that.
    ///
    /// # Errors
    ///
    /// Fails after 30 s without a leader.
    pub async fn isolate(&mut self, id: u64) -> Result<(), TestClusterError> {
        self.assert_exists(id);
        self.finish_pending_start().await?;
        self.isolated_ids.insert(id);
        if let Some(process) = self.processes.get(&id) {
            process.cable.set_cut(true);
        }
        self.wait_for_failover(id).await
    }

    /// Ends the isolation of all nodes. They reconnect within a few seconds; [`wait_ready`](Self::wait_ready) waits for that.
    pub fn heal(&mut self) {
        self.isolated_ids.clear();
        for process in self.processes.values() {
            process.cable.set_cut(false);
        }
    }

    /// Shuts all nodes down gracefully, and waits until they have stopped.
    ///
    /// # Errors
    ///
    /// Fails if the replicas have diverged, or with the reason if a node had stopped by itself. All nodes are still shut down.
    pub async fn shutdown(mut self) -> Result<(), TestClusterError> {
        let mut result = self.finish_pending_start().await;
        self.wait_for_state_hashes().await;
        // The clients shut down before any node, because they need a quorum to release their locks.
        let mut client_shutdowns = JoinSet::new();
        for client in self.processes.values().flat_map(|process| process.control.clients()) {
            client_shutdowns.spawn(async move { client.shutdown().await });
        }
        client_shutdowns.join_all().await;
        let ids: Vec<u64> = self.processes.keys().copied().collect();
        for id in ids {
            let stop_result = self.stop_process(id).await;
            if result.is_ok() {
                result = stop_result;
            }
        }
        // A divergence takes precedence over the first of the other errors.
        self.check_divergence_once()?;
        result
    }

    /// Starts a node, after `adjust` has changed its builder. Kills its earlier process, if there is one.
    #[doc(hidden)]
    pub async fn launch(
        &mut self,
        id: u64,
        adjust: impl FnOnce(&mut NodeBuilder),
    ) -> Result<(), TestClusterError> {
        self.kill_process(id).await?;
        let mut builder = self.settings.node_builder(id)?;
        adjust(&mut builder);
        let settings = Arc::clone(&self.settings);
        // While its cable is cut, a node and its clients lose all datagrams.
        let cable = Cable::default();
        cable.set_cut(self.isolated_ids.contains(&id));
        let new_state_machine = Arc::clone(&self.new_state_machine);
        let start = move || Process::start(&settings, id, builder, new_state_machine(id), cable);
        self.pending_start = Some(PendingStart { id, task: spawn_blocking(start) });
        self.finish_pending_start().await
    }

    /// Waits for the start in progress, if there is one, and adds its process to the cluster.
    async fn finish_pending_start(&mut self) -> Result<(), TestClusterError> {
        let Some(pending_start) = &mut self.pending_start else { return Ok(()) };
        let id = pending_start.id;
        let join_result = (&mut pending_start.task).await;
        self.pending_start = None;
        let process = match join_result {
            Ok(start_result) => start_result?,
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_) => return Err(TestClusterError::Node { id, error: RaftNodeError::Cancelled }),
        };
        // The test may have healed the isolation since the start began.
        process.cable.set_cut(self.isolated_ids.contains(&id));
        self.processes.insert(id, process);
        Ok(())
    }

    /// Shuts a node down gracefully, and removes its process even if that fails.
    async fn stop_process(&mut self, id: u64) -> Result<(), TestClusterError> {
        self.finish_pending_start().await?;
        let result = match self.processes.get(&id) {
            Some(process) => process.control.stop().await,
            None => Ok(()),
        };
        self.kill_process(id).await?;
        result.map_err(|error| TestClusterError::Node { id, error })
    }

    /// Kills the process of a node, if it has one, and removes it from the cluster.
    async fn kill_process(&mut self, id: u64) -> Result<(), TestClusterError> {
        self.assert_exists(id);
        self.finish_pending_start().await?;
        if let Some(process) = self.processes.get(&id) {
            process.kill().await;
        }
        self.processes.remove(&id);
        Ok(())
    }

    /// Waits until the connected nodes have hashed their latest state. Without a quorum they cannot, so this does not wait.
    async fn wait_for_state_hashes(&self) {
        let deadline = Instant::now() + STATE_HASH_TIMEOUT;
        let is_hash_pending =
            || self.connected_processes().any(|(id, _)| self.settings.divergence_checker.is_hash_pending(id));
        let can_compare =
            || self.must_check_divergence && self.connected_processes().count() > 1 && self.has_quorum();
        while can_compare() && is_hash_pending() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if the replicas have diverged. Later calls succeed, so that `drop` does not repeat what `shutdown` has reported.
    fn check_divergence_once(&mut self) -> Result<(), TestClusterError> {
        let must_check = self.must_check_divergence;
        self.must_check_divergence = false;
        match self.settings.divergence_checker.divergence() {
            Some(description) if must_check => Err(TestClusterError::Diverged { what: description }),
            Some(_) | None => Ok(()),
        }
    }

    /// Waits for a leader if the remaining nodes are a quorum, and makes the clients drop their connections to the lost node.
    async fn wait_for_failover(&self, lost_id: u64) -> Result<(), TestClusterError> {
        if self.has_quorum() {
            self.leader().await?;
        }
        let mut clients: Vec<_> =
            lock(&self.external_clients).iter().filter_map(WeakClient::upgrade).collect();
        for (_, process) in self.connected_processes() {
            clients.extend(process.control.clients());
        }
        for client in clients {
            client.forget_connection(&self.address(lost_id));
        }
        Ok(())
    }

    /// Returns whether the connected nodes form a quorum in every Raft membership that one of them has.
    fn has_quorum(&self) -> bool {
        let connected_ids: BTreeSet<NodeId> = self.connected_processes().map(|(id, _)| id).collect();
        let memberships: Vec<_> = self
            .connected_processes()
            .filter_map(|(_, process)| process.watch_channels.members.borrow().clone())
            .collect();
        !memberships.is_empty() && memberships.iter().all(|membership| membership.is_quorum(&connected_ids))
    }

    /// Returns a leader that has committed an entry in its term, and that all connected members follow.
    fn agreed_leader(&self) -> Option<u64> {
        let (leader, _) =
            self.connected_processes().find(|(id, process)| self.is_agreed_leader(*id, process))?;
        Some(leader.value())
    }

    fn is_agreed_leader(&self, id: NodeId, process: &Process) -> bool {
        let leadership = *process.watch_channels.leadership.borrow();
        let Some(membership) = process.watch_channels.members.borrow().clone() else { return false };
        let mut connected_ids = BTreeSet::new();
        let mut is_followed_by_all = true;
        for (peer_id, peer) in self.connected_processes() {
            let has_joined = peer.watch_channels.members.borrow().is_some();
            if membership.contains(peer_id) && has_joined {
                connected_ids.insert(peer_id);
                is_followed_by_all &= peer.watch_channels.leadership.borrow().leader == Some(id);
            }
        }
        // A leader has a fencing token once it has committed an entry in its term.
        let has_committed_in_term = leadership.fencing_token().is_some();
        has_committed_in_term && membership.is_quorum(&connected_ids) && is_followed_by_all
    }

    /// Returns the nodes that run and are not isolated.
    fn connected_processes(&self) -> impl Iterator<Item = (NodeId, &Process)> {
        self.processes
            .iter()
            .filter(|(id, process)| process.is_running() && !self.isolated_ids.contains(id))
            // IDs start at 1, so each is a valid `NodeId`.
            .filter_map(|(&id, process)| NodeId::new(id).map(|node_id| (node_id, process)))
    }

    #[track_caller]
    fn process(&self, id: u64) -> &Process {
        self.assert_exists(id);
        let Some(process) = self.processes.get(&id) else { panic!("node {id} is down: restart it first") };
        process
    }

    #[track_caller]
    fn assert_exists(&self, id: u64) {
        // `port` panics for an unknown node, with a message that lists the valid IDs.
        self.settings.port(id);
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if let Err(error) = self.check_divergence_once()
            && !std::thread::panicking()
        {
            panic!("{error}");
        }
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster")
            .field("started", &self.processes.keys().collect::<Vec<_>>())
            .field("isolated", &self.isolated_ids)
            .finish_non_exhaustive()
    }
}

/// A node that is starting on a blocking thread.
struct PendingStart {
    id: u64,
    task: JoinHandle<Result<Process, TestClusterError>>,
}

/// Creates the state machine of the node with this ID.
type StateMachineFactory = Arc<dyn Fn(u64) -> BoxedMachine + Send + Sync>;

/// Wraps a factory of state machines, to erase their type.
pub(super) fn boxed_factory<S>(
    new_state_machine: impl Fn(u64) -> S + Send + Sync + 'static,
) -> StateMachineFactory
where
    S: StateMachine + Send + 'static,
{
    Arc::new(move |id| BoxedMachine::new(new_state_machine(id)))
}

/// Limits the time of a loop that waits for the nodes.
struct Deadline {
    expires_at: Instant,
}

impl Deadline {
    fn start() -> Deadline {
        Deadline { expires_at: Instant::now() + WAIT_TIMEOUT }
    }

    /// Sleeps until the next poll. After the deadline, fails with `description`, which says what is still wrong.
    async fn sleep_or_time_out(&self, description: String) -> Result<(), TestClusterError> {
        if Instant::now() >= self.expires_at {
            return Err(TestClusterError::Timeout { what: description, waited: WAIT_TIMEOUT });
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::application::kv::KeyValue;

    /// Returns a cluster whose only node is down, and panics when it starts.
    fn unstarted() -> TestCluster {
        let new_state_machine = boxed_factory(|_| -> KeyValue { panic!("no state machine") });
        TestCluster::new(Settings::new(1, Vec::new()).unwrap(), new_state_machine)
    }

    #[tokio::test]
    async fn node_that_is_down_can_be_isolated_and_stopped() {
        let mut cluster = unstarted();
        cluster.isolate(1).await.unwrap();
        cluster.stop(1).await.unwrap();
        assert!(cluster.isolated_ids.contains(&1));
    }

    #[tokio::test]
    #[should_panic(expected = "no state machine")]
    async fn panic_during_a_start_reaches_the_test() {
        let _ = unstarted().restart(1).await;
    }

    #[tokio::test]
    async fn cancelled_start_is_an_error() {
        let mut cluster = unstarted();
        let start = tokio::spawn(core::future::pending());
        start.abort();
        cluster.pending_start = Some(PendingStart { id: 1, task: start });
        let result = cluster.finish_pending_start().await;
        assert_matches!(result, Err(TestClusterError::Node { id: 1, error: RaftNodeError::Cancelled }));
    }

    #[tokio::test]
    async fn wait_for_a_leader_times_out() {
        let cluster = unstarted();
        tokio::time::pause();
        let error = cluster.leader().await.unwrap_err();
        assert_eq!(error.to_string(), "the connected nodes [] have no leader after 30 s");
    }
}
