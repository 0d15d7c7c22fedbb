//! Runs three node processes in a temporary directory and reads their events, for `demo` and `bench`.

use std::ffi::OsString;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rivven_cluster::driver::AUDIT_TARGET;
use rivven_cluster::id::{ClusterName, NodeId, PeerName};
use rivven_cluster::node::{Caller, Event};
use rivven_cluster::quic::{
    Authority, Client, ClientConfig, Credentials, Environment, Identity, system_entropy,
};
use rivven_cluster::raft::SoftState;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::output::Failure;

/// The name of the cluster.
pub const CLUSTER_NAME: &str = "demo";
/// The ids of the nodes.
const NODE_IDS: [u64; 3] = [1, 2, 3];
/// The number of nodes.
pub const NODE_COUNT: usize = NODE_IDS.len();
/// Time limit for the first election, even under a profiler.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Role, term and leader that a node printed.
pub struct SoftStateChange {
    pub node: u64,
    pub soft_state: SoftState,
    /// When this process read the event.
    pub observed_at: Instant,
}

/// The processes, their directory and their certificates. Dropping it kills what still runs.
pub struct Cluster {
    /// Path of the executable of the nodes.
    program: PathBuf,
    /// Command that precedes `program` on the command line, such as a profiler. It can be empty.
    wrapper: Vec<OsString>,
    directory: tempfile::TempDir,
    /// The CA that signs the certificates of the nodes and clients.
    authority: Authority,
    addresses_by_node: SortedMap<u64, PeerName>,
    /// Address of the leader, after [`Cluster::wait_for_leader`].
    leader_address: Option<PeerName>,
    /// The latest process of each node, by node ID.
    processes: SortedMap<u64, Child>,
    /// Cloned for each task that reads the output of a process.
    soft_state_sender: mpsc::UnboundedSender<SoftStateChange>,
    soft_state_receiver: mpsc::UnboundedReceiver<SoftStateChange>,
}

impl Cluster {
    /// Starts the nodes, with their data in a new directory in `parent_dir`. Appends `extra_config` to the configuration of each.
    pub async fn start(parent_dir: &Path, extra_config: &str) -> Result<Cluster, Failure> {
        Cluster::start_program(&std::env::current_exe()?, parent_dir, extra_config).await
    }

    /// Starts nodes of any build, like [`Cluster::start`]. `program` is the path of its executable.
    pub async fn start_program(
        program: &Path,
        parent_dir: &Path,
        extra_config: &str,
    ) -> Result<Cluster, Failure> {
        let no_wrapper = Vec::new();
        Cluster::start_wrapped(no_wrapper, program, parent_dir, &|_| extra_config.to_owned()).await
    }

    /// Starts nodes like [`Cluster::start_program`], through a `wrapper` command that runs each node in the wrapper's process.
    ///
    /// `extra_config` returns the text to append to the configuration of the node with the given address.
    pub async fn start_wrapped(
        wrapper: Vec<OsString>,
        program: &Path,
        parent_dir: &Path,
        extra_config: &dyn Fn(&PeerName) -> String,
    ) -> Result<Cluster, Failure> {
        let directory = tempfile::Builder::new().prefix("rivven-").tempdir_in(parent_dir)?;
        let authority = Authority::generate(CLUSTER_NAME)?;
        authority.write(directory.path())?;
        let (soft_state_sender, soft_state_receiver) = mpsc::unbounded_channel();
        let addresses_by_node = find_free_addresses()?;
        let program = program.to_owned();
        let processes = SortedMap::new();
        let mut cluster = Cluster {
            program,
            wrapper,
            directory,
            authority,
            addresses_by_node,
            leader_address: None,
            processes,
            soft_state_sender,
            soft_state_receiver,
        };
        for node in NODE_IDS {
            let identity = cluster.identity(Caller::Node(node_id(node)?))?;
            cluster.authority.issue_files(&identity, cluster.directory.path(), &format!("node-{node}"))?;
            fs::write(
                cluster.config_path(node),
                cluster.config_text(node) + &extra_config(&cluster.addresses_by_node[&node]),
            )?;
            cluster.start_node(node).await?;
        }
        Ok(cluster)
    }

    /// Starts the process of a node.
    pub async fn start_node(&mut self, node: u64) -> Result<(), Failure> {
        let command_line = [&self.wrapper[..], &[self.program.clone().into()]].concat();
        let mut process = Command::new(&command_line[0])
            .args(&command_line[1..])
            .args(["run", "--json", "--config"])
            .arg(self.config_path(node))
            // The audit log of this program's own requests would bury its output.
            .env(
                "RUST_LOG",
                std::env::var("RUST_LOG").unwrap_or_else(|_| format!("warn,{AUDIT_TARGET}=warn")),
            )
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| Failure(format!("cannot start {}: {error}", self.program.display())))?;
        let stdout =
            process.stdout.take().ok_or_else(|| Failure("cannot read the output of a node".to_owned()))?;
        let soft_state_sender = self.soft_state_sender.clone();
        tokio::spawn(async move {
            let mut lines = BufReader::new(stdout).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let observed_at = Instant::now();
                if let Ok(Event::Standing(soft_state)) = serde_json::from_str(&line) {
                    let _ = soft_state_sender.send(SoftStateChange { node, soft_state, observed_at });
                }
            }
        });
        self.processes.insert(node, process);
        Ok(())
    }

    /// Kills a process with SIGKILL.
    pub async fn kill(&mut self, node: u64) -> Result<(), Failure> {
        let process =
            self.processes.get_mut(&node).ok_or_else(|| Failure(format!("node {node} is not running")))?;
        Ok(process.kill().await?)
    }

    /// Pauses a process with SIGSTOP.
    pub async fn pause(&self, node: u64) -> Result<(), Failure> {
        self.send_signal(node, "-STOP").await
    }

    /// Resumes a paused process with SIGCONT.
    pub async fn resume(&self, node: u64) -> Result<(), Failure> {
        self.send_signal(node, "-CONT").await
    }

    async fn send_signal(&self, node: u64, signal: &str) -> Result<(), Failure> {
        let process_id = self.processes.get(&node).and_then(Child::id);
        let process_id = process_id.ok_or_else(|| Failure(format!("node {node} is not running")))?;
        let kill_status = Command::new("kill").arg(signal).arg(process_id.to_string()).status().await?;
        if kill_status.success() {
            Ok(())
        } else {
            Err(Failure(format!("cannot send a signal to node {node}")))
        }
    }

    /// The ids of the processes.
    pub fn process_ids(&self) -> Vec<u32> {
        self.processes.values().filter_map(Child::id).collect()
    }

    /// Ends all processes.
    pub async fn stop(&mut self) {
        for process in self.processes.values_mut() {
            // It may have ended by itself; then there is nothing to do.
            let _ = process.kill().await;
        }
    }

    /// Waits until a node prints a new role, term or leader.
    pub async fn next_soft_state(&mut self) -> Result<SoftStateChange, Failure> {
        self.soft_state_receiver
            .recv()
            .await
            .ok_or_else(|| Failure("all nodes have stopped printing events".to_owned()))
    }

    /// Waits until a node reports a leader. Later clients connect to that node first.
    pub async fn wait_for_leader(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if let Ok(change) = timeout(Duration::from_secs(1), self.next_soft_state()).await
                && let Some(leader) = change?.soft_state.leader
            {
                self.leader_address = self.addresses_by_node.get(&leader.value()).cloned();
                return Ok(());
            }
            for (node, process) in &mut self.processes {
                if let Some(status) = process.try_wait()? {
                    return Err(Failure(format!("node {node} has ended ({status})")));
                }
            }
        }
        Err(Failure(format!("the nodes elected no leader within {START_TIMEOUT:?}")))
    }

    /// Discards the events that were printed so far.
    pub fn discard_soft_states(&mut self) {
        while self.soft_state_receiver.try_recv().is_ok() {}
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn addresses(&self) -> Vec<&str> {
        self.addresses_by_node.values().map(PeerName::as_str).collect()
    }

    pub fn addresses_by_node(&self) -> SortedMap<u64, PeerName> {
        self.addresses_by_node.clone()
    }

    pub fn credentials(&self, caller: Caller) -> Result<Credentials, Failure> {
        Ok(self.authority.issue(self.identity(caller)?)?)
    }

    /// Issues a client's certificate and key, as files of this name.
    pub fn issue_client_files(&self, name: &str) -> Result<(PathBuf, PathBuf), Failure> {
        Ok(self.authority.issue_files(&self.identity(Caller::Client)?, self.directory(), name)?)
    }

    /// Opens a client that knows all nodes.
    pub fn client(&self, caller: Caller, timeout: Duration) -> Result<Client, Failure> {
        let mut addresses: Vec<PeerName> = self.addresses_by_node.values().cloned().collect();
        // The leader comes first, because `false` sorts before `true`.
        addresses.sort_by_key(|address| Some(address) != self.leader_address.as_ref());
        let environment = Environment::system("127.0.0.1:0".parse()?)?;
        Ok(Client::open(&environment, &self.credentials(caller)?, ClientConfig { addresses, timeout })?)
    }

    fn identity(&self, caller: Caller) -> Result<Identity, Failure> {
        let cluster: ClusterName = CLUSTER_NAME.parse()?;
        Ok(Identity { caller, cluster })
    }

    fn config_path(&self, node: u64) -> PathBuf {
        self.directory.path().join(format!("node-{node}.yaml"))
    }

    /// Returns the text of a node's configuration file. It ends inside the `raft` section.
    fn config_text(&self, node: u64) -> String {
        let peers: Vec<String> = self
            .addresses_by_node
            .iter()
            .filter(|(id, _)| **id != node)
            .map(|(_, address)| format!("\"{address}\""))
            .collect();
        format!(
            "cluster:\n  node_id: {node}\n  name: {CLUSTER_NAME}\n  bind_address: \"{}\"\n  data_dir: node-{node}\n  \
             tls:\n    ca: ca.pem\n    cert: node-{node}.pem\n    key: node-{node}.key\n  \
             raft:\n    peers: [{}]\n",
            self.addresses_by_node[&node],
            peers.join(", ")
        )
    }
}

/// Returns the ID of a random node.
pub fn random_node(rng: &mut Stream) -> u64 {
    rng.between(NODE_IDS[0], NODE_IDS[NODE_COUNT - 1] + 1)
}

fn node_id(node: u64) -> Result<NodeId, Failure> {
    NodeId::new(node).ok_or_else(|| Failure("0 is not a node id".to_owned()))
}

/// Finds a free port for each node, below the range from which the system gives ports to clients.
fn find_free_addresses() -> Result<SortedMap<u64, PeerName>, Failure> {
    let mut rng = system_entropy()?.stream("demo ports", 0);
    let mut addresses_by_node = SortedMap::new();
    for node in NODE_IDS {
        let port = loop {
            let port = u16::try_from(rng.between(20_000, 32_000))?;
            let is_taken = addresses_by_node.values().any(|address: &PeerName| address.port() == port);
            if !is_taken && UdpSocket::bind(("127.0.0.1", port)).is_ok() {
                break port;
            }
        };
        addresses_by_node.insert(node, format!("127.0.0.1:{port}").parse()?);
    }
    Ok(addresses_by_node)
}
