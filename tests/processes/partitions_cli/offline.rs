//! The data folder of a stopped node by the command line: inspected, verified, damaged, backed up and restored.
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Output;

use serde_json::Value;

use crate::commands::succeeded;
use crate::partitions_cli::{PARTITIONING, active, fed};
use crate::support::{Nodes, rivven, text};

impl Nodes {
    pub fn data(&self, node: u64) -> PathBuf {
        self.folder.path().join(format!("data-{node}"))
    }

    /// Backs up the data directory of a stopped node, even if its cluster has a quorum.
    pub fn back_up_data(&self, node: u64, out: &str) -> Output {
        let data = self.data(node).display().to_string();
        let node = node.to_string();
        rivven(&["backup", "--data-dir", &data, "--cluster", "prod", "--node", &node, "--out", out])
    }

    fn offline(&self, command: &str, node: u64, more: &[&str]) -> (bool, String, String) {
        let output = rivven(&[&[command, "--config", &self.config(node)], more].concat());
        (output.status.success(), text(&output.stdout), text(&output.stderr))
    }
}

fn a_running_node_is_left_alone(nodes: &Nodes) {
    let (done, _, why) = nodes.offline("verify", 2, &[]);
    assert!(!done && why.contains("is in use"), "{why}");
}

fn a_stopped_one_is_described_and_sound(nodes: &Nodes) {
    let (done, told, why) = nodes.offline("inspect", 1, &["--json"]);
    assert!(done, "{why}");
    let told: Value = serde_json::from_str(&told).expect("JSON");
    assert_eq!((&told["cluster"], &told["node"]), (&"prod".into(), &1.into()));
    assert_eq!(told["replicas"].as_array().map(Vec::len), Some(2), "{told}");
    let (done, told, why) = nodes.offline("verify", 1, &[]);
    assert!(done && told.starts_with("no damage found: "), "{told}{why}");
    let folder = nodes.data(1).display().to_string();
    let without_file = ["--data-dir", &folder, "--cluster", "prod", "--node", "1"];
    let shown = rivven(&[&["inspect"], &without_file[..]].concat());
    assert!(text(&shown.stdout).contains("cluster                  \"prod\""), "{}", text(&shown.stdout));
    assert!(text(&shown.stdout).contains("formed (initial members: 1, 2, 3)"), "{}", text(&shown.stdout));
    let stranger = rivven(&["verify", "--data-dir", &folder, "--cluster", "prod", "--node", "2"]);
    assert!(text(&stranger.stderr).contains("another node"), "{}", text(&stranger.stderr));
}

/// Flips a bit in the header and in the body of the first record, and restores each afterwards.
///
/// The lengths of the records depend on the timing of the nodes, so no later byte has a known meaning.
fn damage_is_named(nodes: &Nodes) {
    const RECORD: u64 = 4096;
    const BODY: u64 = RECORD + 24;
    let first = nodes.data(1).join("log-0000000000000001");
    let file = std::fs::File::options().read(true).write(true).open(first).expect("a segment");
    for (at, finding) in [
        (RECORD, "the header at byte 4096 of log-0000000000000001 is damaged; it is corrected"),
        (BODY, "is damaged: log-0000000000000001"),
    ] {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("it is long");
        file.write_all_at(&[byte[0] ^ 1], at).expect("it is ours");
        let (done, _, why) = nodes.offline("verify", 1, &[]);
        assert!(!done && why.contains(finding), "{why}");
        file.write_all_at(&byte, at).expect("it is ours");
    }
    let (done, _, why) = nodes.offline("verify", 1, &[]);
    assert!(done, "{why}");
}

fn backup_is_verified(file: &str) {
    let told = succeeded(&rivven(&["verify", "--from", file]));
    assert!(told.starts_with("no damage found: cluster prod") && told.contains("2 complete"), "{told}");
    let intact = std::fs::read(file).expect("a file");
    let copy = format!("{file}.copy");
    let mut flipped = intact.clone();
    flipped[intact.len() - 40] ^= 1;
    for damaged in [&flipped[..], &intact[..intact.len() - 1]] {
        std::fs::write(&copy, damaged).expect("it is ours");
        let verified = rivven(&["verify", "--from", &copy]);
        assert!(!verified.status.success() && text(&verified.stderr).contains("is damaged"), "{verified:?}");
    }
}

#[test]
fn stopped_node_can_be_inspected_and_restored_from_a_backup_after_total_loss() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    // In the end, one replica alone must be enough.
    let topic = ["topic", "create", "orders", "--partitions", "2", "--min-in-sync", "1"];
    succeeded(&nodes.operate(&topic, 1));
    nodes.until(&["topic", "describe", "orders"], 1, |topic| {
        let partitions = topic["partitions"].as_array().cloned().unwrap_or_default();
        partitions.len() == 2 && partitions.iter().all(|partition| partition["leader"].is_u64())
    });
    assert!(fed(&["produce", "orders", "--config", &nodes.config(1)], "tea\ncoffee\n").contains("2 records"));
    a_running_node_is_left_alone(&nodes);
    nodes.kill(1);
    a_stopped_one_is_described_and_sound(&nodes);
    damage_is_named(&nodes);

    let file = nodes.folder.path().join("node-1.backup").display().to_string();
    let told = succeeded(&nodes.back_up_data(1, &file));
    assert!(told.contains("2 replicas"), "{told}");
    backup_is_verified(&file);
    let why = text(&nodes.back_up_data(1, &file).stderr);
    assert!(why.contains("exists"), "{why}");
    let (done, _, why) = nodes.offline("restore", 1, &["--from", &file, "--unsafe", "--yes"]);
    assert!(!done && why.contains("is not empty"), "{why}");
    nodes.kill(2);
    nodes.kill(3);
    std::fs::remove_dir_all(nodes.data(1)).expect("it is ours");
    let (done, _, why) = nodes.offline("restore", 2, &["--from", &file, "--unsafe", "--yes"]);
    assert!(!done && why.contains("the backup is of node 1"), "{why}");
    let (done, told, why) = nodes.offline("restore", 1, &["--from", &file, "--unsafe", "--yes"]);
    assert!(done && told.contains("LOST") && told.contains("as the only voter"), "{told}{why}");

    nodes.run(1);
    nodes.until(&["status"], 1, |status| {
        let voters = status["raft"]["voters"].as_array().cloned().unwrap_or_default();
        voters == [1] && status["raft"]["role"] == "Leader"
    });
    nodes.until(&["topic", "describe", "orders"], 1, |topic| {
        let partitions = topic["partitions"].as_array().cloned().unwrap_or_default();
        partitions.len() == 2 && partitions.iter().all(|partition| partition["leader"] == 1)
    });
    let (done, told, why) = nodes.offline("consume", 1, &["orders"]);
    assert!(done && told.contains("tea") && told.contains("coffee"), "{told}{why}");
}
