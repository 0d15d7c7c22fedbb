//! Runs three node processes in a temporary directory and reads their events, for `demo` and `bench`.

use std::ffi::OsString;
use std::fs;
use std::net::UdpSocket;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rivven_cluster::driver::AUDIT_TARGET;
use rivven_cluster::id::{ClusterName, NodeId, PeerName};
use rivven_cluster::node::{Caller, Event};
use rivven_cluster::quic::{
    Authority, Client, ClientConfig, CredentialFiles, Credentials, Environment, Identity, system_entropy,
};
use rivven_cluster::raft::SoftState;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::output::Failure;

pub const CLUSTER_NAME: &str = "demo";
/// The IDs of the nodes, which must be consecutive.
const NODE_IDS: [u64; 3] = [1, 2, 3];
pub const NODE_COUNT: usize = NODE_IDS.len();
/// Ports for the nodes. They are below the ephemeral ports, which the system gives to clients.
const PORTS: Range<u64> = 20_000..32_000;
/// Time limit for the first election. It suffices even under a profiler.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A new role, term or leader (Raft's *soft state*) that a node has printed.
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
    /// Cloned for each task that reads the output of a node.
    soft_state_sender: mpsc::UnboundedSender<SoftStateChange>,
    soft_state_receiver: mpsc::UnboundedReceiver<SoftStateChange>,
}

impl Cluster {
    /// Starts the nodes, with their data in a new directory in `parent_dir`.
    ///
    /// `extra_config` is YAML that is appended to each node's file. Lines with four spaces of indentation continue the `raft`
    /// section, and must come first. Lines with two spaces continue the `cluster` section.
    pub async fn start(parent_dir: &Path, extra_config: &str) -> Result<Cluster, Failure> {
        Cluster::start_program(&std::env::current_exe()?, parent_dir, extra_config).await
    }

    /// Starts nodes like [`Cluster::start`], but with the executable at `program`, which may be another build.
    pub async fn start_program(
        program: &Path,
        parent_dir: &Path,
        extra_config: &str,
    ) -> Result<Cluster, Failure> {
        let no_wrapper = Vec::new();
        Cluster::start_wrapped(no_wrapper, program, parent_dir, &|_| extra_config.to_owned()).await
    }

    /// Starts nodes like [`Cluster::start_program`], with `wrapper` in front of each command line.
    ///
    /// The wrapper must not fork, because its process ID is taken to be the node's.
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
        let mut cluster = Cluster {
            program: program.to_owned(),
            wrapper,
            directory,
            authority,
            addresses_by_node,
            leader_address: None,
            processes: SortedMap::new(),
            soft_state_sender,
            soft_state_receiver,
        };
        for node in NODE_IDS {
            let identity = cluster.identity(Caller::Node(node_id(node)?))?;
            cluster.authority.issue_files(&identity, cluster.directory.path(), &format!("node-{node}"))?;
            let config_text = cluster.config_text(node) + &extra_config(&cluster.addresses_by_node[&node]);
            fs::write(cluster.config_path(node), config_text)?;
            cluster.start_node(node).await?;
        }
        Ok(cluster)
    }

    /// Starts the process of a node, for the first time or after [`Cluster::kill`].
    pub async fn start_node(&mut self, node: u64) -> Result<(), Failure> {
        let mut command_line = self.wrapper.clone();
        command_line.push(self.program.clone().into());
        // By default the audit log has a line for each request of an operator, which would bury the output of `demo` and `bench`.
        let log_filter = std::env::var("RUST_LOG").unwrap_or_else(|_| format!("warn,{AUDIT_TARGET}=warn"));
        let mut process = Command::new(&command_line[0])
            .args(&command_line[1..])
            .args(["run", "--json", "--config"])
            .arg(self.config_path(node))
            .env("RUST_LOG", log_filter)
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
                // `Standing` is the event for a change of Raft's soft state.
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

    /// Returns the IDs of the running processes.
    pub fn process_ids(&self) -> Vec<u32> {
        self.processes.values().filter_map(Child::id).collect()
    }

    /// Kills all processes.
    pub async fn kill_all(&mut self) {
        for process in self.processes.values_mut() {
            // The process may have exited already.
            let _ = process.kill().await;
        }
    }

    /// Waits until a node prints a new role, term or leader.
    pub async fn next_soft_state_change(&mut self) -> Result<SoftStateChange, Failure> {
        self.soft_state_receiver
            .recv()
            .await
            .ok_or_else(|| Failure("all nodes have stopped printing events".to_owned()))
    }

    /// Waits until a node reports a leader. Later clients connect to that node first.
    pub async fn wait_for_leader(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            // Waits for at most a second, so that a node that has exited is noticed.
            if let Ok(change_result) = timeout(Duration::from_secs(1), self.next_soft_state_change()).await {
                let change = change_result?;
                if let Some(leader) = change.soft_state.leader {
                    self.leader_address = self.addresses_by_node.get(&leader.value()).cloned();
                    return Ok(());
                }
            }
            for (node, process) in &mut self.processes {
                if let Some(status) = process.try_wait()? {
                    return Err(Failure(format!("node {node} has ended ({status})")));
                }
            }
        }
        Err(Failure(format!("the nodes elected no leader within {START_TIMEOUT:?}")))
    }

    /// Like [`Cluster::next_soft_state_change`], but returns `None` instead of waiting.
    pub fn try_next_soft_state_change(&mut self) -> Option<SoftStateChange> {
        self.soft_state_receiver.try_recv().ok()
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

    /// Issues a certificate and a key for the role `caller`: a client, an operator or a node.
    pub fn issue_credentials(&self, caller: Caller) -> Result<Credentials, Failure> {
        Ok(self.authority.issue(self.identity(caller)?)?)
    }

    /// Issues a client certificate, and writes `{file_stem}.pem` and `{file_stem}.key`.
    pub fn issue_client_files(&self, file_stem: &str) -> Result<CredentialFiles, Failure> {
        let identity = self.identity(Caller::Client)?;
        let (certificate, key) = self.authority.issue_files(&identity, self.directory(), file_stem)?;
        Ok(CredentialFiles { authority: self.directory().join("ca.pem"), certificate, key })
    }

    /// Opens a client that knows all nodes, with a new certificate for the role `caller`.
    pub fn open_client(&self, caller: Caller, request_timeout: Duration) -> Result<Client, Failure> {
        let mut addresses: Vec<PeerName> = self.addresses_by_node.values().cloned().collect();
        // The leader comes first, because `false` sorts before `true`.
        addresses.sort_by_key(|address| Some(address) != self.leader_address.as_ref());
        let bind_address = "127.0.0.1:0".parse()?;
        let environment = Environment::system(bind_address)?;
        Ok(Client::open(
            &environment,
            &self.issue_credentials(caller)?,
            ClientConfig { addresses, timeout: request_timeout },
        )?)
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
    let [first_id, .., last_id] = NODE_IDS;
    // The upper bound is exclusive.
    rng.between(first_id, last_id + 1)
}

fn node_id(node: u64) -> Result<NodeId, Failure> {
    NodeId::new(node).ok_or_else(|| Failure("0 is not a node id".to_owned()))
}

/// Finds a loopback address with a free port for each node.
fn find_free_addresses() -> Result<SortedMap<u64, PeerName>, Failure> {
    let stream_index = 0;
    let mut rng = system_entropy()?.stream("demo ports", stream_index);
    let mut addresses_by_node = SortedMap::new();
    for node in NODE_IDS {
        let port = loop {
            let port = u16::try_from(rng.between(PORTS.start, PORTS.end))?;
            let is_taken = addresses_by_node.values().any(|address: &PeerName| address.port() == port);
            if !is_taken && UdpSocket::bind(("127.0.0.1", port)).is_ok() {
                break port;
            }
        };
        addresses_by_node.insert(node, format!("127.0.0.1:{port}").parse()?);
    }
    Ok(addresses_by_node)
}
