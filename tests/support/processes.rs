//! Real processes of the command line, as an operator starts them.

use std::collections::BTreeMap;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

#[path = "ports.rs"]
pub mod ports;

use self::ports::free_address;

/// The binary under test. CI names an optimized one, because several unoptimized clusters starve each other of CPU time.
pub const PROGRAM: &str = match option_env!("RIVVEN_PROGRAM") {
    Some(path) => path,
    None => env!("CARGO_BIN_EXE_rivven-cluster"),
};

/// Maximum time to wait for any condition.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Node processes with their files and certificates. Dropping it kills the processes that still run.
pub struct Nodes {
    pub folder: tempfile::TempDir,
    pub ports: BTreeMap<u64, u16>,
    pub gossip: BTreeMap<u64, u16>,
    pub processes: BTreeMap<u64, Child>,
    /// Text that is appended to each node's configuration file.
    more: &'static str,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in self.processes.values_mut() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Runs the program, and waits until it ends.
pub fn rivven(arguments: &[&str]) -> Output {
    Command::new(PROGRAM).args(arguments).output().expect("the program runs")
}

/// Returns the output of the program as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Nodes {
    /// Starts nodes 1 to 3, and prepares node 4.
    pub fn start(more: &'static str) -> Nodes {
        let mut nodes = Nodes::prepare(more);
        for node in 1..=3 {
            nodes.run_with_peers(node, &(1..=3).filter(|peer| *peer != node).collect::<Vec<u64>>());
        }
        nodes
    }

    /// Creates certificates and ports for nodes 1 to 4, but no configuration files.
    pub fn prepare(more: &'static str) -> Nodes {
        Nodes::prepare_up_to(4, more)
    }

    /// Does the same for nodes 1 to `last`.
    pub fn prepare_up_to(last: u64, more: &'static str) -> Nodes {
        let ids: Vec<String> = (1..=last).map(|node| node.to_string()).collect();
        let folder = tempfile::tempdir().expect("a folder");
        let out = folder.path().display().to_string();
        let made = rivven(&["certs", "--cluster", "prod", "--out", &out, "--nodes", &ids.join(",")]);
        assert!(made.status.success(), "{}", text(&made.stderr));
        let ports = (1..=last).map(|node| (node, free_address().port())).collect();
        let gossip = (1..=last).map(|node| (node, free_address().port())).collect();
        Nodes { folder, ports, gossip, processes: BTreeMap::new(), more }
    }

    /// Returns the path of a node's configuration file.
    pub fn config(&self, node: u64) -> String {
        self.folder.path().join(format!("{node}.yaml")).display().to_string()
    }

    /// Writes a node's configuration file.
    pub fn configure(&self, node: u64, peers: &[u64]) {
        let names = |ports: &BTreeMap<u64, u16>| {
            let names = peers.iter().map(|peer| format!("\"127.0.0.1:{}\"", ports[peer]));
            names.collect::<Vec<String>>().join(", ")
        };
        let text = format!(
            "cluster:\n  node_id: {node}\n  name: prod\n  bind_address: \"127.0.0.1:{}\"\n  data_dir: data-{node}\n  \
             tls: {{ca: ca.pem, cert: node-{node}.pem, key: node-{node}.key}}\n  raft: {{peers: [{}]}}\n  \
             gossip: {{bind_port: {}, known_peers: [{}], protocol_period_ms: 200, suspect_timeout_ms: 400}}\n{}",
            self.ports[&node],
            names(&self.ports),
            self.gossip[&node],
            names(&self.gossip),
            self.more,
        );
        std::fs::write(self.config(node), text).expect("a writable folder");
    }

    /// Writes a node's configuration file, and starts its process.
    pub fn run_with_peers(&mut self, node: u64, peers: &[u64]) {
        self.configure(node, peers);
        self.run(node);
    }

    /// Starts the process of a node.
    pub fn run(&mut self, node: u64) {
        let process = Command::new(PROGRAM)
            .args(["run", "--config", &self.config(node)])
            .stdout(Stdio::null())
            .spawn()
            .expect("the program runs");
        self.processes.insert(node, process);
    }

    /// Kills a process with SIGKILL.
    pub fn kill(&mut self, node: u64) {
        let mut process = self.processes.remove(&node).expect("it runs");
        process.kill().expect("it is ours");
        process.wait().expect("it ends");
    }

    /// Runs a command with an operator's certificate and a node's configuration file.
    pub fn operate(&self, arguments: &[&str], node: u64) -> Output {
        let operator = self.folder.path().join("operator").display().to_string();
        rivven(&[arguments, &["--config", &self.config(node), "--operator", &operator]].concat())
    }
}
