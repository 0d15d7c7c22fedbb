//! Positions in a file and in a group, while the topic is extended, salvaged and restored, and created again.

use std::fs;
use std::ops::Range;

use crate::commands::Beside;
use crate::partitions_cli::{active, fed};
use crate::support::{Nodes, rivven, text};

fn produce(nodes: &Nodes, numbers: Range<u32>) {
    let lines: String = numbers.map(|number| format!("record {number}\n")).collect();
    fed(&["produce", "orders", "--config", &nodes.config(1)], &lines);
}

fn consume(nodes: &Nodes, options: &[&str]) -> Vec<u32> {
    let printed = nodes.shown(&[&["consume", "orders"], options].concat(), 1);
    let mut numbers: Vec<u32> = printed.lines().map(|line| line[7..].parse().expect("a number")).collect();
    numbers.sort_unstable();
    numbers
}

/// Damages the write with record 12, and starts again from what is left before it.
fn salvage(nodes: &mut Nodes) {
    nodes.kill(1);
    let segment = nodes.data(1).join("log-0000000000000001");
    let backup = format!("{}.backup", nodes.config(1));
    let mut bytes = fs::read(&segment).expect("a segment");
    let at = bytes.windows(9).position(|found| found == b"record 12").expect("it is written");
    bytes[at..at + 9].fill(0);
    fs::write(segment, bytes).expect("it is ours");
    assert_eq!(nodes.shown(&["salvage", "--topic", "orders"], 1).lines().count(), 14);
    let listed = nodes.shown(&["salvage", "--out", &backup], 1);
    assert!(listed.contains("orders/0: 14 records are left; offsets 12 to 12 are lost"), "{listed}");
    fs::remove_dir_all(nodes.data(1)).expect("it is ours");
    nodes.shown(&["restore", "--from", &backup, "--unsafe", "--yes"], 1);
    nodes.run(1);
}

#[test]
fn no_record_is_skipped_whatever_happens_to_the_topic() {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(1, &[]);
    nodes.until(&["node", "list"], 1, |all| active(all) == [1]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1", "--keep-seconds", "7d"], 1);
    produce(&nodes, 0..10);
    // As earlier versions write it.
    let file = format!("{}.position", nodes.config(1));
    fs::write(&file, r#"{"topic":"orders","partitions":{"0":10}}"#).expect("it is ours");
    let both = [["--position", &file, "--from", "latest"], ["--group", "billing", "--from", "latest"]];
    let both_print = |nodes: &Nodes, numbers: Range<u32>| {
        for options in both.iter() {
            assert_eq!(consume(nodes, options), Vec::from_iter(numbers.clone()), "{options:?}");
        }
    };
    both_print(&nodes, 10..10);
    for numbers in [10..12, 12..13, 13..15] {
        produce(&nodes, numbers);
    }
    nodes.until(&["group", "describe", "billing", "orders"], 1, |group| group["partitions"][0]["lag"] == 5);
    both_print(&nodes, 10..15);

    salvage(&mut nodes);
    produce(&nodes, 100..110);
    let stopped = rivven(&[
        "consume",
        "orders",
        "--position",
        &file,
        "--on-difference",
        "stop",
        "--config",
        &nodes.config(1),
    ]);
    assert!(!stopped.status.success() && text(&stopped.stderr).contains("from offset 12 on"), "{stopped:?}");
    both_print(&nodes, 100..110);

    nodes.shown(&["topic", "extend", "orders", "--by", "2"], 1);
    produce(&nodes, 200..210);
    both_print(&nodes, 200..210);

    nodes.shown(&["topic", "delete", "orders"], 1);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 1);
    produce(&nodes, 300..350);
    both_print(&nodes, 300..350);

    nodes.shown(&["group", "reset", "billing", "orders", "--to", "48"], 1);
    assert_eq!(consume(&nodes, &both[1]), [348, 349]);
    assert!(nodes.shown(&["group", "list"], 1).contains("billing"));
    nodes.shown(&["group", "delete", "billing", "orders"], 1);
    assert_eq!(nodes.shown(&["group", "list", "--json"], 1).trim(), "[]");
}

#[test]
fn count_stops_at_a_stored_position_that_no_other_cluster_accepts() {
    let start = || {
        let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
        nodes.run_with_peers(1, &[]);
        nodes.until(&["node", "list"], 1, |all| active(all) == [1]);
        nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 1);
        produce(&nodes, 0..10);
        nodes
    };
    let nodes = start();
    let other = start();
    let [target, link] = ["target", "link"].map(|name| format!("{}.{name}", nodes.config(1)));
    fs::write(&target, "").expect("it is ours");
    std::os::unix::fs::symlink(&target, &link).expect("it is ours");
    for source in [["--position", &link], ["--group", "billing"]] {
        assert_eq!(consume(&nodes, &[&source[..], &["--count", "3"]].concat()), [0, 1, 2]);
        assert_eq!(consume(&nodes, &[&source[..], &["--count", "2"]].concat()), [3, 4]);
    }
    assert!(fs::symlink_metadata(&link).expect("it is there").is_symlink());

    let missing = format!("{target}.missing/position");
    for (file, cause) in [(&target, "another cluster"), (&missing, "cannot store a position")] {
        let config = other.config(1);
        let failed = rivven(&[
            "consume",
            "orders",
            "--position",
            file,
            "--on-difference",
            "stop",
            "--config",
            &config,
        ]);
        assert!(failed.stdout.is_empty() && text(&failed.stderr).contains(cause), "{failed:?}");
    }
}

#[test]
fn deleted_records_stop_only_those_who_have_not_read_them() {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(1, &[]);
    nodes.until(&["node", "list"], 1, |all| active(all) == [1]);
    let config = nodes.config(1);
    let file = format!("{}.position", nodes.config(1));
    let lose_the_first_of = |partition: &str| {
        for line in ["record 0\n", "record 1\n"] {
            fed(&["produce", "orders", "--partition", partition, "--config", &config], line);
        }
        nodes.shown(&["topic", "trim", "orders", "--partition", partition, "--before", "1"], 1);
    };
    let both =
        [["--position", &file, "--on-deletion", "stop"], ["--group", "billing", "--on-deletion", "stop"]];
    let both_stop = || {
        for options in &both {
            let stopped = rivven(&[&["consume", "orders", "--config", &config], &options[..]].concat());
            let names_the_gap = ["offset 0 to 1 were deleted", "before offset 1 were deleted"]
                .iter()
                .any(|range| text(&stopped.stderr).contains(range));
            assert!(!stopped.status.success() && names_the_gap, "{stopped:?}");
        }
    };
    nodes.shown(&["topic", "create", "orders", "--partitions", "2"], 1);
    for partition in ["0", "1"] {
        lose_the_first_of(partition);
    }
    nodes.shown(&["group", "reset", "billing", "orders", "--to", "earliest"], 1);
    for options in &both {
        assert_eq!(consume(&nodes, &[&options[..], &["--count", "1"]].concat()), [1]);
        assert_eq!(consume(&nodes, options), [1]);
    }

    nodes.shown(&["topic", "extend", "orders", "--by", "1"], 1);
    lose_the_first_of("2");
    both_stop();

    nodes.shown(&["topic", "delete", "orders"], 1);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 1);
    lose_the_first_of("0");
    both_stop();
}

#[test]
fn follower_that_began_at_an_offset_continues_after_a_later_deletion() {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(1, &[]);
    nodes.until(&["node", "list"], 1, |all| active(all) == [1]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 1);
    produce(&nodes, 0..2);
    let follower =
        Beside::start(&["consume", "orders", "--follow", "--from", "1", "--config", &nodes.config(1)]);
    assert_eq!(follower.line(), "record 1");

    follower.signal("-STOP");
    for number in 2..5 {
        produce(&nodes, number..number + 1);
    }
    nodes.shown(&["topic", "trim", "orders", "--partition", "0", "--before", "4"], 1);
    follower.signal("-CONT");
    // A read that was waiting already may have got one record.
    let next = core::iter::repeat_with(|| follower.line()).find(|line| line != "record 2");
    assert_eq!(next.as_deref(), Some("record 4"));
}
