//! What users of Kafka's tools expect: starts by time, a question before a deletion, and a reason for each wait.

use std::process::Output;

use serde_json::Value;

use crate::commands::{Beside, with_input};
use crate::partitions_cli::{PARTITIONING, active, fed};
use crate::support::{Nodes, text};
use crate::terminal::Terminal;

/// Runs a command with one line as its input.
fn run(nodes: &Nodes, line: &str) -> Output {
    let config = nodes.config(1);
    let input: &[u8] = if line.starts_with("produce") { b"record\n" } else { b"" };
    with_input(line.split(' ').chain(["--config", &config]), input)
}

#[track_caller]
fn shown(nodes: &Nodes, line: &str) -> String {
    nodes.shown(&Vec::from_iter(line.split(' ')), 1)
}

/// Checks that a command says once what it waits for, and fails at its timeout.
#[track_caller]
fn assert_waits(nodes: &Nodes, line: &str, awaited: &str) {
    let output = run(nodes, &format!("{line} --timeout 3s"));
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{line}: {said}");
    assert_eq!(said.matches(&format!("waiting for {awaited}")).count(), 1, "{line}: {said}");
}

#[test]
fn records_are_found_by_time_and_a_topic_is_not_deleted_unasked() {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(1, &[]);
    assert!(shown(&nodes, "topic create orders --partitions 1").contains("is created"));
    shown(&nodes, "topic create other --partitions 2");
    assert!(shown(&nodes, "topic configure orders").contains("is unchanged"));
    assert_eq!(run(&nodes, "topic configure missing").status.code(), Some(1));
    let produce = ["produce", "orders", "--config", &nodes.config(1)];
    assert_eq!(fed(&produce, "1\n"), "1 record is written, to 1 partition\n");
    fed(&produce, "2\n3\n");

    all_topics_are_described(&nodes);
    start_is_a_time_or_a_count(&nodes);
    assert_waits(&nodes, "topic create wide --partitions 1 --replicas 3", "3 active nodes");
    member_waits_for_a_crashed_one(&nodes);

    for (answer, code) in [("n", 1), ("y", 0)] {
        let mut terminal = Terminal::start(&["topic", "delete", "orders", "--config", &nodes.config(1)]);
        terminal.expect("topic orders, with 1 partition and 3 records.");
        terminal.enter(answer);
        assert_eq!(terminal.ends(), Some(code));
        assert_eq!(shown(&nodes, "topic list").contains("orders"), answer == "n");
    }
}

fn all_topics_are_described(nodes: &Nodes) {
    let described = shown(nodes, "topic describe");
    assert!(
        described.contains("1 partition of 1 replica,") && described.contains("2 partitions of"),
        "{described}"
    );
    let all: Value = serde_json::from_str(&shown(nodes, "topic describe --json")).expect("JSON");
    assert_eq!(
        (&all[0]["offsets"][0]["end"], &all[1]["spec"]["name"]),
        (&3.into(), &"other".into()),
        "{all}"
    );
    assert_eq!(run(nodes, "topic describe missing").status.code(), Some(1));
}

fn start_is_a_time_or_a_count(nodes: &Nodes) {
    let position = format!("--last 2 --count 1 --position {}.position", nodes.config(1));
    for (options, expected) in [
        ("--last 1", "3\n"),
        ("--last 9", "1\n2\n3\n"),
        ("--from 1h", "1\n2\n3\n"),
        ("--from 2100-01-01T00:00:00Z", ""),
        (&position, "2\n"),
        (&position, "3\n"),
    ] {
        assert_eq!(shown(nodes, &format!("consume orders {options}")), expected, "{options}");
    }
    assert!(shown(nodes, "group reset billing orders --to 2100-01-01T00:00:00Z").ends_with("offset 3\n"));
    assert!(shown(nodes, "group reset billing orders --to 1h").ends_with("offset 0\n"));
    assert!(text(&run(nodes, "consume orders --group billing --from 1h").stderr).contains("group reset"));
}

fn member_waits_for_a_crashed_one(nodes: &Nodes) {
    assert!(run(nodes, "produce other").status.success());
    let crashed =
        Beside::start(&["consume", "other", "--group", "billing", "--follow", "--config", &nodes.config(1)]);
    crashed.line();
    drop(crashed);
    assert!(run(nodes, "produce other").status.success());
    let said = text(&run(nodes, "consume other --group billing --timeout 3s").stderr);
    assert_eq!(said.matches("waiting for group \"billing\"").count(), 1, "{said}");
}

#[test]
fn command_names_the_partition_that_it_waits_for() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    shown(&nodes, "topic create single --partitions 3 --replicas 1");
    shown(&nodes, "topic create strict --partitions 1 --min-in-sync 3");
    fed(&["produce", "strict", "--config", &nodes.config(1)], "record\n");
    nodes.kill(3);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2]);
    let single = nodes.until(&["topic", "describe", "single"], 1, |_| true);
    let lost =
        (0..3).find(|number| single["partitions"][number]["leader"].is_null()).expect("node 3 had one");

    let listed = shown(&nodes, "topic list");
    let rows: Vec<Vec<&str>> = listed.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(rows, [["single", "3", "1", "1", "1", "1"], ["strict", "1", "3", "3", "0", "1"]]);

    let leader = format!("partition {lost} of topic single, which has no leader");
    let replicas = "3 in-sync replicas of partition 0 of topic strict, which has 2";
    let produce = format!("produce single --partition {lost}");
    std::thread::scope(|scope| {
        for (line, awaited) in [
            (&produce[..], &leader[..]),
            ("consume single", &leader),
            ("group reset billing single --to latest", &leader),
            ("produce strict", replicas),
            ("topic trim strict --partition 0 --before 1", replicas),
        ] {
            let nodes = &nodes;
            scope.spawn(move || assert_waits(nodes, line, awaited));
        }
    });
}
