//! A cluster of which only one node or one backup is left: it serves the remaining data, and grows again.

use serde_json::Value;

use crate::commands::{send_signal, succeeded};
use crate::partitions_cli::{PARTITIONING, active, fed};
use crate::support::{Nodes, text};

const LINES: &str = "tea\ncoffee\nwater\nmilk\n";

impl Nodes {
    /// Stops a node as a service manager does.
    pub fn stop(&mut self, node: u64) {
        let mut process = self.processes.remove(&node).expect("it runs");
        send_signal(process.id(), "-TERM");
        assert!(process.wait().expect("it ends").success());
    }

    /// Creates a topic, and waits until its replicas are in sync.
    fn create(&self, name: &str, replicas: &str) {
        self.shown(&["topic", "create", name, "--partitions", "3", "--replicas", replicas], 1);
        let wanted = 3 * replicas.parse::<usize>().expect("a number");
        self.until(&["topic", "describe", name], 1, |topic| in_sync(topic) == wanted);
    }

    /// Waits until each partition has a leader, and returns the number of lines that can be read.
    fn consumed(&self, topic: &str, by: u64) -> usize {
        self.until(&["topic", "describe", topic], by, |topic| leaderless(topic) == Some(0));
        self.shown(&["consume", topic], by).lines().count()
    }
}

fn partitions(topic: &Value) -> Vec<Value> {
    topic["partitions"].as_array().cloned().unwrap_or_default()
}

fn in_sync(topic: &Value) -> usize {
    partitions(topic).iter().filter_map(|partition| partition["in_sync"].as_array()).map(Vec::len).sum()
}

/// Returns the number of partitions without a leader, or `None` if the topic is not described yet.
fn leaderless(topic: &Value) -> Option<usize> {
    let partitions = partitions(topic);
    let without = partitions.iter().filter(|partition| partition["leader"].is_null()).count();
    (!partitions.is_empty()).then_some(without)
}

/// By default, two of three replicas have to be in sync, but only one is left.
#[test]
fn survivor_serves_its_partitions_resets_the_rest_and_replicates_to_new_nodes() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes.create("orders", "3");
    nodes.create("scattered", "1");
    fed(&["produce", "orders", "--config", &nodes.config(1)], LINES);
    for node in 1..=3 {
        nodes.kill(node);
    }

    let told = nodes.shown(&["recover", "--unsafe", "--yes"], 3);
    assert!(told.contains("4 complete, 0 incomplete, 2 missing"), "{told}");
    nodes.run(3);
    assert_eq!(nodes.consumed("orders", 3), 4);
    fed(&["produce", "orders", "--config", &nodes.config(3)], LINES);
    nodes.until(&["node", "list"], 3, |listed| listed.as_array().is_some_and(|listed| listed.len() == 1));
    let raised = nodes.operate(&["node", "features", "--raise"], 3);
    assert!(raised.status.success(), "nobody who is gone is waited for: {}", text(&raised.stderr));

    // Two partitions had their only replica on other nodes.
    nodes.until(&["topic", "describe", "scattered"], 3, |topic| leaderless(topic) == Some(2));
    let advice = text(&nodes.operate(&["health"], 3).stdout);
    assert!(advice.contains("next: `topic elect scattered --unsafe`"), "{advice}");
    let elect = ["topic", "elect", "scattered", "--unsafe", "--yes"];
    nodes.assert_needs_operator(&elect, 3);
    let elected = nodes.operate(&elect, 3);
    assert_eq!(text(&elected.stdout).matches("LOST").count(), 2, "{}", text(&elected.stdout));
    assert!(elected.status.success(), "{}", text(&elected.stderr));
    fed(&["produce", "scattered", "--config", &nodes.config(3)], LINES);
    assert_eq!(nodes.consumed("scattered", 3), 4);

    nodes.run_with_peers(4, &[3]);
    nodes.until(&["node", "list"], 3, |listed| active(listed) == [3, 4]);
    succeeded(&nodes.operate(&["plan", "start"], 3));
    nodes.until(&["topic", "describe", "orders"], 4, |topic| in_sync(topic) == 6);
    assert_eq!(nodes.consumed("orders", 4), 8);
}

/// The advice for one topic would destroy the other.
#[test]
fn partitions_that_lack_a_leader_for_different_reasons_get_separate_advice() {
    let mut nodes = Nodes::prepare_up_to(5, PARTITIONING);
    for (node, peers) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        nodes.run_with_peers(node, &peers);
    }
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes.create("early", "1");
    for node in 1..=3 {
        nodes.kill(node);
    }
    nodes.shown(&["recover", "--unsafe", "--yes"], 1);
    nodes.run(1);
    for node in [4, 5] {
        nodes.run_with_peers(node, &[1]);
    }
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 4, 5]);
    nodes.until(&["status"], 1, |status| status["raft"]["voters"].as_array().map(Vec::len) == Some(3));
    nodes.create("late", "1");
    nodes.kill(5);
    nodes.until(&["topic", "describe", "late"], 1, |topic| leaderless(topic) > Some(0));

    let advice = text(&nodes.operate(&["health"], 1).stdout);
    assert!(advice.contains("next: `topic elect early --unsafe`"), "{advice}");
    assert!(advice.contains("`topic delete late`") && !advice.contains("`topic delete early`"), "{advice}");

    for (selection, reason) in [
        (&["late"][..], "start a node that has one (5)"),
        (&["late", "--node", "5"], "node 5 has a replica, but is not active"),
        (&["late", "--node", "4"], "node 4 has no replica"),
        (&["early", "--partition", "3"], "has no partition 3"),
    ] {
        let failed = nodes.operate(&[&["topic", "elect", "--unsafe", "--yes"], selection].concat(), 1);
        assert_eq!(failed.status.code(), Some(1));
        let output = text(&failed.stdout) + &text(&failed.stderr);
        assert!(output.contains(reason), "{output}");
    }
}

/// A node that shut down in order has left all in-sync sets before. Its data is served all the same.
#[test]
fn backup_of_a_repeatedly_restarted_follower_is_restored_with_its_topics() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    for _ in 0..2 {
        nodes.stop(2);
        nodes.run(2);
        nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    }
    nodes.create("orders", "3");
    fed(&["produce", "orders", "--config", &nodes.config(1)], LINES);
    nodes.until(&["topic", "describe", "orders"], 1, |topic| {
        let offsets = topic["offsets"].as_array().cloned().unwrap_or_default();
        offsets.iter().filter_map(|extent| extent["high_watermark"].as_u64()).sum::<u64>() == 4
    });
    if nodes.until(&["status"], 1, |status| status["raft"]["leader"].is_u64())["raft"]["leader"] == 2 {
        nodes.operate(&["transfer", "--to", "1"], 1);
    }
    nodes.stop(2);
    let file = nodes.folder.path().join("node-2.backup").display().to_string();
    succeeded(&nodes.back_up_data(2, &file));
    let online = nodes.path("cluster.backup");
    assert!(nodes.shown(&["backup", "--out", &online], 2).starts_with("saved cluster"));
    nodes.kill(1);
    nodes.kill(3);
    // The backup is restored twice. The second time, the node must not mistake the processes of the first time for
    // its own. Another node has supplied the last backup, which the file of this one restores all the same.
    for file in [&file, &file, &online] {
        std::fs::remove_dir_all(nodes.folder.path().join("data-2")).expect("it is ours");
        nodes.shown(&["restore", "--from", file, "--unsafe", "--yes"], 2);
        nodes.run(2);
        assert_eq!(nodes.consumed("orders", 2), 4);
        fed(&["produce", "orders", "--config", &nodes.config(2)], LINES);
        assert_eq!(nodes.consumed("orders", 2), 8);
        nodes.kill(2);
    }
}
