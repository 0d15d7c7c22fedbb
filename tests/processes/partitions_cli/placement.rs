//! Replication factors and racks by the command line.

use serde_json::{Value, json};

use super::{PARTITIONING, a_new_cluster_has_all_features, active, fed, looks};
use crate::support::{Nodes, text};
use crate::waiting::until;

#[test]
fn topic_gets_its_factor_after_a_restart_and_after_each_change() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    a_new_cluster_has_all_features(&nodes);
    nodes.stop(3);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "4"], 1);
    fed(&["produce", "orders", "--config", &nodes.config(1)], "tea\ncoffee\n");
    nodes.run(3);
    nodes.until(&["topic", "describe", "orders"], 1, |topic| looks(topic).1 == 12);

    for (replicas, refusal) in [("1", "add `--min-in-sync 1`"), ("4", "needs 4 nodes")] {
        let refused = nodes.operate(&["topic", "configure", "orders", "--replicas", replicas], 2);
        assert!(!refused.status.success() && text(&refused.stderr).contains(refusal), "{refused:?}");
    }
    nodes.shown(&["topic", "configure", "orders", "--replicas", "1", "--min-in-sync", "1"], 2);
    nodes.until(&["topic", "describe", "orders"], 1, |topic| looks(topic).1 == 4);
    nodes.shown(&["topic", "configure", "orders", "--replicas", "3", "--min-in-sync", "2"], 3);
    fed(&["produce", "orders", "--config", &nodes.config(1)], "milk\n");
    nodes.until(&["topic", "describe", "orders"], 1, |topic| looks(topic).1 == 12);
    assert_eq!(nodes.shown(&["consume", "orders"], 3).lines().count(), 3);
}

#[test]
fn health_names_a_partition_in_too_few_racks_until_it_has_moved() {
    // The controller leaves the racks to the operator, so that the state lasts.
    let mut nodes = Nodes::prepare("  partitioning: {replace_after_s: 0}\n");
    for (node, peers) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        run_in(&mut nodes, node, &peers, if node == 3 { "b" } else { "a" });
    }
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 1);
    until("health", || nodes.operate(&["health"], 1).status.success().then_some(()));

    run_in(&mut nodes, 4, &[1], "c");
    let crowded = |health: &Value| health["crowded_partitions"][0]["rack"] == "a";
    let health = nodes.until(&["health"], 1, crowded);
    assert_eq!((&health["healthy"], &health["under_replicated_partitions"]), (&json!(false), &json!(1)));
    let shown = text(&nodes.operate(&["health"], 1).stdout);
    assert!(shown.contains("orders/0 could span more racks"), "{shown}");

    nodes.operate(&["plan", "start"], 1);
    until("health", || nodes.operate(&["health"], 1).status.success().then_some(()));
}

fn run_in(nodes: &mut Nodes, node: u64, peers: &[u64], rack: &str) {
    nodes.configure(node, peers);
    let config = std::fs::read_to_string(nodes.config(node)).unwrap();
    std::fs::write(nodes.config(node), format!("{config}  rack: {rack}\n")).unwrap();
    nodes.run(node);
}
