//! Topics and partitions by the command line: real processes, a node that is killed, one that joins and one that is
//! drained.

use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use serde_json::Value;

mod access;
mod backups;
#[cfg(target_os = "linux")]
mod habits;
mod lines;
mod lost_nodes;
#[cfg(target_os = "linux")]
mod memory;
mod offline;
mod placement;
mod positions;
mod read_only;
mod recovery;

use crate::commands::{succeeded, with_input};
use crate::support::{Nodes, rivven, text};
use crate::waiting::until;

const PARTITIONING: &str =
    "  partitioning: {fence_delay_ms: 2000, unfence_hold_ms: 1000, moves_per_node: 8}\n";

fn a_new_cluster_has_all_features(nodes: &Nodes) {
    let highest = format!("at feature level {FEATURE_LEVEL}");
    until("the highest level", || nodes.shown(&["node", "features"], 1).contains(&highest).then_some(()));
    let raised = nodes.operate(&["node", "features", "--raise"], 3);
    assert!(text(&raised.stdout).contains("it is the highest"), "{}", text(&raised.stderr));
}

fn a_topic_that_is_not_there_is_named(nodes: &Nodes) {
    let nowhere = rivven(&["consume", "payments", "--config", &nodes.config(1)]);
    assert!(text(&nowhere.stderr).contains("topic \"payments\" does not exist"), "{}", text(&nowhere.stderr));
}

fn how_much_is_kept_is_configured(nodes: &Nodes) {
    for (options, kept) in [
        (&["--keep-seconds", "604800"][..], "kept: the records of the last 604800 s"),
        (
            &["--keep-bytes", "1000"],
            "kept: the last 1000 bytes of each partition, except records older than 604800 s",
        ),
        (&["--keep-all"], "kept: everything"),
    ] {
        nodes.shown(&[&["topic", "configure", "orders"], options].concat(), 2);
        let described = nodes.shown(&["topic", "describe", "orders"], 1);
        assert!(described.contains(kept), "{described}");
    }
}

/// Runs a command with these lines as its input.
#[track_caller]
fn fed(arguments: &[&str], lines: &str) -> String {
    succeeded(&with_input(arguments, lines.as_bytes()))
}

fn active(nodes: &Value) -> Vec<u64> {
    let all = nodes.as_array().cloned().unwrap_or_default();
    all.iter().filter(|node| node["state"] == "Active").filter_map(|node| node["node"].as_u64()).collect()
}

/// Returns the number of partitions that each of nodes 1 to 4 leads, and the total number of replicas in sync.
fn looks(topic: &Value) -> ([usize; 4], usize) {
    let partitions = topic["partitions"].as_array().cloned().unwrap_or_default();
    let leads = |node: u64| partitions.iter().filter(|partition| partition["leader"] == node).count();
    let in_sync = partitions.iter().filter_map(|partition| partition["in_sync"].as_array());
    ([1, 2, 3, 4].map(leads), in_sync.map(Vec::len).sum())
}

fn a_node_that_is_away_is_explained(nodes: &Nodes) {
    let explained = nodes.shown(&["explain", "node", "3"], 1);
    assert!(explained.contains("unavailable: it stays fenced"), "{explained}");
    assert!(explained.contains("gossip     dead"), "{explained}");
}

#[test]
fn partitions_fail_over_after_kills_and_rebalance_on_join_and_drain() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);

    // A topic of 64 partitions, whose leaders are spread evenly.
    let created = nodes.shown(&["topic", "create", "orders", "--partitions", "64"], 2);
    assert!(created.contains("topic orders is created"), "{created}");
    let topic = nodes.until(&["topic", "describe", "orders"], 3, |topic| looks(topic).1 == 192);
    let (leads, _) = looks(&topic);
    assert!(leads[..3].iter().all(|leads| (21..=22).contains(leads)), "{leads:?}");
    // Creating the same topic again succeeds. A different one is rejected, and so is a client without permission.
    let again = nodes.shown(&["topic", "create", "orders", "--partitions", "64"], 1);
    assert!(again.contains("topic orders exists"), "{again}");
    let other = rivven(&["topic", "create", "orders", "--partitions", "7", "--config", &nodes.config(1)]);
    assert!(text(&other.stderr).contains("partitions: 64 instead of 7"), "{}", text(&other.stderr));
    nodes.assert_needs_operator(&["node", "drain", "1"], 1);

    // Each line becomes a record, which can be read through any node.
    let produce = ["produce", "orders", "--key-separator", ":", "--config", &nodes.config(1)];
    let produced = fed(&produce, "a:1\nb:2\nthree\n");
    assert!(produced.starts_with("3 records are written"), "{produced}");
    let consumed = nodes.shown(&["consume", "orders", "--json"], 3);
    let mut lines: Vec<Value> =
        consumed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    lines.sort_by_key(|line| line["value"].to_string());
    let values: Vec<_> = lines.iter().map(|line| (&line["key"], &line["value"])).collect();
    assert_eq!(
        values,
        [(&"a".into(), &"1".into()), (&"b".into(), &"2".into()), (&Value::Null, &"three".into())]
    );
    nodes.until(&["topic", "describe", "orders"], 2, |topic| {
        let offsets = topic["offsets"].as_array().expect("an extent for each partition");
        let sum = |key: &str| offsets.iter().filter_map(|extent| extent[key].as_u64()).sum::<u64>();
        (offsets.len(), sum("high_watermark"), sum("end")) == (64, 3, 3)
    });
    how_much_is_kept_is_configured(&nodes);
    a_topic_that_is_not_there_is_named(&nodes);

    // A node is killed: other nodes lead its partitions, and the reason is shown.
    nodes.kill(3);
    nodes.until(&["topic", "describe", "orders"], 1, |topic| {
        let (leads, in_sync) = looks(topic);
        leads[0] + leads[1] == 64 && in_sync == 128 && topic["fenced"] == serde_json::json!([3])
    });
    let described = nodes.shown(&["topic", "describe", "orders"], 2);
    assert!(described.contains("is fenced: gossip reports it dead"), "{described}");
    assert_eq!(described.matches("since node 3 was fenced").count(), leads[2], "{described}");
    // Creating an existing topic needs no active nodes.
    nodes.shown(&["topic", "create", "orders", "--partitions", "64"], 1);
    a_node_that_is_away_is_explained(&nodes);

    // It returns: it is unfenced, in sync, and leads its preferred partitions again.
    nodes.run(3);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes
        .until(&["topic", "describe", "orders"], 3, |topic| (looks(topic).0, looks(topic).1) == (leads, 192));
    let explained = nodes.shown(&["explain", "node", "3"], 2);
    assert!(explained.contains("healthy") && explained.contains("it was fenced"), "{explained}");

    a_new_cluster_has_all_features(&nodes);

    // A fourth node joins. The moves are shown before they begin, and even before the node starts.
    let foreseen = nodes.shown(&["plan", "show", "--with", "4"], 1);
    assert!(foreseen.contains("copy 48 replicas"), "{foreseen}");
    nodes.run_with_peers(4, &[2]);
    nodes.until(&["node", "list"], 4, |listed| active(listed) == [1, 2, 3, 4]);
    let planned = nodes.until(&["plan", "show"], 4, |plan| plan["certificate"]["moves"] == 48);
    assert_eq!((&planned["active"], &planned["certificate"]["moves_bound"]), (&Value::Null, &48.into()));
    assert_eq!(planned["certificate"]["proof"], "Minimal");
    let started = nodes.operate(&["plan", "start"], 1);
    assert!(text(&started.stdout).contains("is being executed"), "{}", text(&started.stderr));
    nodes.until(&["topic", "describe", "orders"], 2, |topic| looks(topic) == ([16; 4], 192));
    let done = nodes.until(&["plan", "show"], 1, |plan| plan["active"].is_null());
    assert_eq!(done["changes"], serde_json::json!([]), "nothing is left to be moved");

    // One node is drained, and has no replica any more.
    succeeded(&nodes.operate(&["node", "drain", "2"], 3));
    nodes.until(&["node", "list"], 1, |listed| listed[1]["node"] == 2 && listed[1]["replicas"] == 0);
    nodes.until(&["topic", "describe", "orders"], 4, |topic| looks(topic).1 == 192);
    // The records from the beginning have moved as well.
    assert_eq!(nodes.shown(&["consume", "orders"], 4).lines().count(), 3);
    let deleted = nodes.shown(&["topic", "delete", "orders"], 1);
    assert!(deleted.contains("is deleted"), "{deleted}");
    nodes.until(&["topic", "list"], 4, |topics| *topics == serde_json::json!([]));
}
