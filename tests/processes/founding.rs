//! Mistakes of an operator with the first node must not found a second cluster: real processes and files.

use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::commands::{certs, send_signal, succeeds};
use crate::support::{Nodes, PATIENCE, text};

const ALONE: &str = "  partitioning: { replication_factor: 1 }\n";

impl Nodes {
    /// Waits until the `status` of a node is as `wanted`, and returns it.
    fn until_status(&self, node: u64, wanted: impl Fn(&Value) -> bool) -> Value {
        self.until(&["status"], node, wanted)
    }

    /// Lets node 1 found a cluster alone, and nodes 2 and 3 join it.
    fn founded_by_one() -> Nodes {
        let mut nodes = Nodes::prepare("");
        nodes.run_with_peers(1, &[]);
        nodes.until_status(1, leads);
        for node in [2, 3] {
            nodes.run_with_peers(node, &[1]);
            nodes.until_status(node, |status| voters(status).contains(&node));
        }
        nodes.until_status(2, |status| voters(status) == [1, 2, 3]);
        nodes
    }

    /// Sends a signal to these nodes, and then waits.
    fn signal_and_wait(&self, signal: &str, nodes: &[u64], millis: u64) {
        for node in nodes {
            send_signal(self.processes[node].id(), signal);
        }
        std::thread::sleep(Duration::from_millis(millis));
    }

    /// Kills node 1, and deletes its data directory.
    fn wipe_founder(&mut self) {
        self.kill(1);
        std::fs::remove_dir_all(self.data(1)).expect("it is ours");
    }

    /// Runs a `topic` command on the cluster of a node.
    fn write(&self, what: &[&str], node: u64) -> Result<(), String> {
        let done = self.operate(&[&["topic"], what].concat(), node);
        done.status.success().then_some(()).ok_or_else(|| text(&done.stderr))
    }

    /// Starts a node that belongs to no cluster yet and lists no peers, so that it founds one.
    fn found_alone(&mut self, node: u64) {
        self.run_with_peers(node, &[]);
        self.until_status(node, leads);
        let began = Instant::now();
        while let Err(error) = self.write(&["create", "orders", "--partitions", "1"], node) {
            assert!(began.elapsed() < PATIENCE, "{error}");
        }
    }
}

fn leads(status: &Value) -> bool {
    status["raft"]["role"] == "Leader"
}

fn voters(status: &Value) -> Vec<u64> {
    status["raft"]["voters"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect()
}

#[test]
fn founding_node_without_peers_bootstraps_no_second_cluster_after_disk_loss() {
    assert_wiped_founder_is_rejected(Nodes::founded_by_one());
}

/// The new process cannot reset the connections of the old one, whose stall has also extended their idle timeouts.
#[test]
fn founding_node_with_a_new_key_bootstraps_no_second_cluster_after_disk_loss() {
    let nodes = Nodes::founded_by_one();
    let folder = nodes.folder.path();
    for file in ["node-1.pem", "node-1.key"] {
        std::fs::remove_file(folder.join(file)).expect("it is ours");
    }
    certs(folder);
    nodes.signal_and_wait("-STOP", &[1], 1500);
    nodes.signal_and_wait("-CONT", &[1], 30);
    assert_wiped_founder_is_rejected(nodes);
}

/// The members read the last acknowledgements of the old process late, which extends their idle timeouts. Their renewal then
/// connects them to the new process, while their lanes still wait for the old one.
#[test]
fn founding_node_bootstraps_no_second_cluster_after_disk_loss_during_a_renewal() {
    let mut nodes = Nodes::founded_by_one();
    nodes.signal_and_wait("-STOP", &[1], 550);
    nodes.signal_and_wait("-STOP", &[2, 3], 0);
    nodes.signal_and_wait("-CONT", &[1], 200);
    nodes.wipe_founder();
    let folder = nodes.folder.path().display().to_string();
    for node in 1..=3 {
        for extension in ["pem", "key"] {
            std::fs::remove_file(format!("{folder}/node-{node}.{extension}")).expect("it is ours");
        }
    }
    succeeds(&["certs", "--cluster", "prod", "--out", &folder, "--nodes", "1,2,3"]);
    std::thread::sleep(Duration::from_millis(900));
    nodes.signal_and_wait("-CONT", &[2, 3], 0);
    nodes.run(1);
    assert_founder_is_rejected(&nodes);
}

/// The members pause first and resume last, so they cannot reach the founder before its original wait has ended.
#[test]
fn paused_founding_node_bootstraps_no_second_cluster_after_disk_loss() {
    let mut nodes = Nodes::founded_by_one();
    nodes.signal_and_wait("-STOP", &[2, 3], 0);
    nodes.wipe_founder();
    nodes.run(1);
    // A request for its status could outlast the wait.
    std::thread::sleep(Duration::from_secs(1));
    nodes.signal_and_wait("-STOP", &[1], 3000);
    nodes.signal_and_wait("-CONT", &[1, 2, 3], 0);
    assert_founder_is_rejected(&nodes);
}

fn assert_wiped_founder_is_rejected(mut nodes: Nodes) {
    nodes.wipe_founder();
    nodes.run(1);
    assert_founder_is_rejected(&nodes);
}

fn assert_founder_is_rejected(nodes: &Nodes) {
    let refused = nodes.until_status(1, |status| !status["refusal"].is_null());
    assert!(refused["refusal"]["DiskWiped"].is_object(), "{refused:#}");
    let still = nodes.until_status(2, |status| status["raft"]["leader"].is_u64());
    assert_eq!(voters(&still), [1, 2, 3]);
    assert!(nodes.until_status(1, |_| true)["raft"].is_null());
}

#[test]
fn founding_node_without_peers_is_readmitted_after_disk_corruption() {
    let mut nodes = Nodes::founded_by_one();
    nodes.kill(1);
    let log = std::fs::File::options().write(true).open(nodes.data(1).join("log-0000000000000001"));
    // The body of the first record follows the headers of the segment and of the record. Headers can be corrected.
    log.and_then(|log| log.write_all_at(b"damage", 4096 + 24)).expect("it is ours");
    nodes.run(1);
    let back = nodes.until_status(1, |status| voters(status).contains(&1));
    assert!(back["formation"]["Joined"].is_object(), "{back:#}");
}

#[test]
fn cluster_bootstrapped_by_mistake_reports_it_and_yields_to_the_older_one() {
    let mut nodes = Nodes::prepare(ALONE);
    nodes.found_alone(1);
    // The ages of two clusters count as equal if they differ by less than a second.
    std::thread::sleep(Duration::from_secs(2));
    nodes.found_alone(2);
    nodes.kill(2);
    nodes.run_with_peers(2, &[1]);
    let is_told = |older: bool| {
        move |status: &Value| status["refusal"]["TwoClusters"]["is_older"].as_bool() == Some(older)
    };
    nodes.until_status(2, is_told(true));
    nodes.until_status(1, is_told(false));
    let refused = nodes.write(&["delete", "orders"], 2).expect_err("it is the younger one");
    assert!(refused.contains("older cluster of the same name"), "{refused}");
    assert_eq!(nodes.write(&["delete", "orders"], 1), Ok(()));
}

#[test]
fn node_that_lists_itself_under_another_name_reports_it() {
    let mut nodes = Nodes::prepare("");
    nodes.configure(1, &[2]);
    let file = nodes.config(1);
    let text = std::fs::read_to_string(&file).expect("it was written");
    let own = format!("raft: {{peers: [\"localhost:{}\", ", nodes.ports[&1]);
    std::fs::write(&file, text.replace("raft: {peers: [", &own)).expect("a writable folder");
    nodes.run(1);
    let refused = nodes.until_status(1, |status| !status["refusal"].is_null());
    assert!(refused["refusal"]["PeerIsSelf"].is_object(), "{refused:#}");
}
