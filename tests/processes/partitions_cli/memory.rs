//! The memory budget, by the peak resident size of a real node.

use crate::partitions_cli::{active, fed};
use crate::support::Nodes;

const BUDGET_KIB: u64 = 128 * 1024;

fn peak_kib(nodes: &Nodes) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", nodes.processes[&1].id())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("Linux reports it");
    line.trim_end_matches("kB").trim().parse().expect("a number")
}

/// More records than the budget pass through the node, so that every cache fills.
#[test]
fn node_with_a_small_state_stays_within_the_default_budget() {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(1, &[]);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "200"], 1);
    fed(&["produce", "orders", "--config", &nodes.config(1)], &format!("{:0999}\n", 0).repeat(160_000));
    assert_eq!(nodes.shown(&["consume", "orders"], 1).len(), 160_000_000);
    let backup = nodes.folder.path().join("backup").display().to_string();
    assert!(nodes.shown(&["backup", "--out", &backup], 1).contains("200 partitions"));
    assert!(peak_kib(&nodes) <= BUDGET_KIB, "{} KiB", peak_kib(&nodes));
}
