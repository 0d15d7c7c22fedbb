//! The three node processes of a peer, with their addresses, directories and logs.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::process::ProcessGroup;

pub const NODE_COUNT: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// A node that is still starting may accept a request, and never answer it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Number of lines of a node's log that an error repeats.
const LOG_TAIL_LINES: usize = 10;

/// Dropping a cluster kills its processes, and then removes their data.
pub struct Cluster {
    pub nodes: Vec<Node>,
    processes: Vec<ProcessGroup>,
    _directory: TempDir,
}

pub struct Node {
    /// 1, 2 or 3.
    pub id: u64,
    pub directory: PathBuf,
    pub client_address: SocketAddr,
    pub replication_address: SocketAddr,
    /// Only ZooKeeper has a separate port for elections.
    pub election_address: SocketAddr,
}

impl Cluster {
    /// Starts the nodes on free ports, in a new directory in `parent`. `command` gets one node and the list of all.
    pub fn start(parent: &Path, command: impl Fn(&Node, &[Node]) -> Result<Command>) -> Result<Cluster> {
        let directory = tempfile::tempdir_in(parent)?;
        let nodes = create_nodes(directory.path())?;
        let mut processes = Vec::new();
        for node in &nodes {
            let log = File::create(node.log_path())?;
            processes.push(ProcessGroup::spawn(command(node, &nodes)?.stdout(log.try_clone()?).stderr(log))?);
        }
        Ok(Cluster { nodes, processes, _directory: directory })
    }

    /// Repeats `probe` until it succeeds. Fails if a node exits first.
    pub async fn wait_until<T>(&mut self, probe: impl AsyncFn(&[Node]) -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let error = match timeout(PROBE_TIMEOUT, probe(&self.nodes)).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => error,
                Err(_) => anyhow!("no answer"),
            };
            self.check_running()?;
            if Instant::now() >= deadline {
                bail!("not ready after {START_TIMEOUT:?}: {error:#}\n{}", self.nodes[0].log_tail());
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    pub fn check_running(&mut self) -> Result<()> {
        for (node, process) in self.nodes.iter().zip(&mut self.processes) {
            if let Some(status) = process.exit_status()? {
                bail!("node {} has ended ({status})\n{}", node.id, node.log_tail());
            }
        }
        Ok(())
    }

    /// Returns the CPU time that all nodes have used.
    pub fn cpu_time(&self) -> Result<Duration> {
        self.processes.iter().map(ProcessGroup::cpu_time).sum()
    }
}

impl Node {
    fn log_path(&self) -> PathBuf {
        self.directory.with_extension("log")
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

fn create_nodes(parent: &Path) -> Result<Vec<Node>> {
    // The ports stay bound until all are chosen, so that they differ.
    let mut listeners = Vec::new();
    let mut free_address = || listeners.push_mut(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?).local_addr();
    let mut nodes = Vec::new();
    for id in (1..).take(NODE_COUNT) {
        let directory = parent.join(format!("node-{id}"));
        fs::create_dir(&directory)?;
        nodes.push(Node {
            id,
            directory,
            client_address: free_address()?,
            replication_address: free_address()?,
            election_address: free_address()?,
        });
    }
    Ok(nodes)
}
