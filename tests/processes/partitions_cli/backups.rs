//! Backups of a running cluster, and the nodes that `restore` makes from them.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::commands::succeeds;
use crate::partitions_cli::{PARTITIONING, active, fed};
use crate::support::{Nodes, PROGRAM, rivven, text};

impl Nodes {
    pub fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    /// Runs the node in a directory as the process with this number, and waits until it is ready.
    fn run_in(&mut self, folder: &str, number: u64) {
        let config = format!("{folder}/node.yaml");
        let process = Command::new(PROGRAM).args(["run", "--config", &config]).stdout(Stdio::null()).spawn();
        self.processes.insert(number, process.expect("the program runs"));
        // The commands of `Nodes` then use this node's file.
        let file =
            fs::read_to_string(&config).expect("a file").replace(": node.", &format!(": {folder}/node."));
        fs::write(self.config(number), file.replace("ca.pem", &format!("{folder}/ca.pem")))
            .expect("it is ours");
        self.until(&["status", "--ready"], number, |status| status["raft"]["leader"].is_u64());
    }

    fn address(&self, number: u64) -> String {
        format!("127.0.0.1:{}", self.ports[&number])
    }

    /// Returns the sorted lines of a topic.
    fn lines(&self, topic: &str, by: u64) -> Vec<String> {
        let mut lines: Vec<String> = self.shown(&["consume", topic], by).lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }
}

fn fails(arguments: &[&str]) -> String {
    let output = rivven(arguments);
    assert!(!output.status.success(), "{arguments:?}: {}", text(&output.stdout));
    text(&output.stderr)
}

/// Creates a topic of 24 partitions with two replicas, and writes 16 MB to it. Returns the sorted lines.
fn fill(nodes: &Nodes, topic: &str) -> Vec<String> {
    nodes
        .shown(&["topic", "create", topic, "--partitions", "24", "--replicas", "2", "--min-in-sync", "1"], 1);
    let lines: Vec<String> = (0..4000).map(|number| format!("{number:04000}")).collect();
    fed(&["produce", topic, "--config", &nodes.config(1)], &(lines.join("\n") + "\n"));
    lines
}

/// A full pipe holds the backup among the records, while a topic is deleted and a node is killed.
#[test]
fn backup_survives_changes_of_its_cluster_and_is_restored_as_a_node_that_others_join() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    let kept = fill(&nodes, "kept");
    let _ = fill(&nodes, "deleted");
    nodes.shown(&["kv", "put", "tea", "green"], 1);
    let config = nodes.config(1);
    let file = nodes.path("backup");
    for holder in ["client", "node-4"] {
        let refused =
            fails(&["backup", "--config", &config, "--operator", &nodes.path(holder), "--out", &file]);
        assert!(refused.contains("use an operator's certificate"), "{refused}");
    }
    assert!(!Path::new(&file).exists() && !Path::new(&format!("{file}.unfinished")).exists());

    let mut backup = Command::new(PROGRAM);
    backup.args(["backup", "--config", &config, "--out", "-"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut backup = backup.spawn().expect("the program runs");
    let mut begin = vec![0; 500_000];
    backup.stdout.as_mut().expect("a pipe").read_exact(&mut begin).expect("it writes");
    nodes.shown(&["topic", "delete", "deleted"], 1);
    nodes.shown(&["kv", "put", "tea", "black"], 1);
    nodes.kill(1);
    let ended = backup.wait_with_output().expect("it ends");
    let told = text(&ended.stderr);
    assert!(
        ended.status.success() && told.contains("\"deleted\" was deleted") && told.contains("24 partitions"),
        "{told}"
    );
    fs::write(&file, [begin, ended.stdout].concat()).expect("it is ours");
    for node in [2, 3] {
        nodes.kill(node);
    }

    let first = nodes.path("first");
    let second = nodes.path("second");
    let authority = nodes.path("");
    let restore =
        ["restore", "--folder", &first, "--from", &file, "--unsafe", "--yes", "--address", &nodes.address(4)];
    assert!(fails(&restore).contains("--authority"));
    let restore = [&restore[..], &["--authority", &authority]].concat();
    assert!(succeeds(&restore).contains("24 complete, 0 incomplete, 0 missing"));
    assert!(fails(&restore).contains("is not empty"));
    let file = format!("{first}/node.yaml");
    let budget = "  memory_bytes: 268435456\n";
    fs::write(&file, fs::read_to_string(&file).expect("a file") + budget).expect("it is ours");
    nodes.run_in(&first, 4);
    assert!(nodes.lines("kept", 4) == kept);
    assert_eq!(nodes.shown(&["kv", "get", "tea"], 4).trim(), "green");
    assert!(!nodes.shown(&["topic", "list"], 4).contains("deleted"));
    let health = rivven(&["health", "--config", &file]);
    assert!(
        !health.status.success() && text(&health.stdout).contains("24 with replicas out of sync or missing")
    );

    let token = succeeds(&["token", "create", "--uses", "2", "--config", &file]);
    let member = nodes.address(4);
    let own = nodes.address(2);
    let config = format!("{second}/node.yaml");
    let joined =
        succeeds(&["join", &member, "--token", token.trim(), "--address", &own, "--config", &config]);
    assert!(!joined.contains("replaces"), "{joined}");
    let inherited = fs::read_to_string(&config).expect("a file");
    assert!(inherited.contains(budget) && !inherited.contains("snapshot_bytes"), "{inherited}");
    nodes.run_in(&second, 2);
    nodes.until(&["status"], 4, |status| status["raft"]["voters"].as_array().map(Vec::len) == Some(2));

    join_from_former_host(&mut nodes, &first, &token);
}

/// Joins the restored node in the directory `first` from its former host, which still has its files.
fn join_from_former_host(nodes: &mut Nodes, first: &str, token: &str) {
    let file = format!("{first}/node.yaml");
    let member = nodes.address(4);
    let former = nodes.path("former");
    let own = nodes.address(3);
    fs::create_dir(&former).expect("it is ours");
    for name in ["ca.pem", "node.pem", "node.key", "enrolled"] {
        fs::copy(format!("{first}/{name}"), format!("{former}/{name}")).expect("a file");
    }
    let [gossip, own_gossip] = [4, 3].map(|number| format!("bind_port: {}", nodes.ports[&number] + 1000));
    let moved =
        fs::read_to_string(&file).expect("a file").replace(&member, &own).replace(&gossip, &own_gossip);
    fs::write(format!("{former}/node.yaml"), moved).expect("it is ours");
    let joined =
        succeeds(&["join", &member, "--token", token.trim(), "--address", &own, "--folder", &former]);
    assert!(joined.contains("It replaces no member"), "{joined}");
    nodes.run_in(&former, 3);
    nodes.until(&["status"], 4, |status| status["raft"]["voters"].as_array().map(Vec::len) == Some(3));
}

#[test]
fn stopped_node_is_saved_only_if_its_cluster_is_unavailable_and_with_a_warning() {
    let mut nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes.shown(
        &["topic", "create", "orders", "--partitions", "3", "--replicas", "2", "--min-in-sync", "1"],
        1,
    );
    nodes.kill(1);
    nodes.shown(&["kv", "put", "tea", "black"], 2);
    let config = nodes.config(1);
    let directory = nodes.folder.path().to_owned();
    let back_up = |timeout: &str| {
        let output = rivven(&["backup", "--config", &config, "--out", "-", "--timeout", timeout]);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stderr)
    };
    let assert_is_local = |told: &str, reason: &str| {
        let is_warned = told.contains("only the data of the stopped node 1") && told.contains(reason);
        assert!(is_warned && told.contains("saved node 1"), "{told}");
    };
    let told = back_up("30s");
    assert!(told.contains("saved cluster prod") && told.contains("3 partitions"), "{told}");

    fs::remove_file(directory.join("operator.pem")).expect("it is ours");
    let told = back_up("30s");
    assert!(
        told.contains("saved cluster prod") && told.contains("3 partitions"),
        "a host that has joined: {told}"
    );

    for ending in ["pem", "key"] {
        let operator = directory.join(format!("operator.{ending}"));
        fs::copy(directory.join(format!("client.{ending}")), operator).expect("it is ours");
    }
    assert_is_local(&back_up("30s"), "use an operator's certificate");
    nodes.kill(2);
    assert_is_local(&back_up("1s"), "cannot back up the cluster over the network");
    fs::remove_file(directory.join("operator.pem")).expect("it is ours");
    assert_is_local(&back_up("1s"), "cannot back up the cluster over the network");
}

/// A new node is ready before it has raised the feature level that tokens need.
/// The first node and one that has joined have different disk tokens, and only one of them has supplied the backup.
#[test]
fn backup_of_a_cluster_is_restored_in_the_directory_of_any_member() {
    let mut nodes = Nodes::prepare("");
    let folders = [nodes.path("first"), nodes.path("second")];
    let backup = nodes.path("backup");
    let made =
        succeeds(&["init", "--cluster", "prod", "--address", &nodes.address(1), "--folder", &folders[0]]);
    let token = made.split_whitespace().skip_while(|word| *word != "--token").nth(1).expect("a token");
    nodes.run_in(&folders[0], 1);
    succeeds(&[
        "join",
        &nodes.address(1),
        "--token",
        token,
        "--address",
        &nodes.address(2),
        "--folder",
        &folders[1],
    ]);
    nodes.run_in(&folders[1], 2);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "2", "--replicas", "1"], 1);
    fed(&["produce", "orders", "--config", &nodes.config(1)], "tea\nwater\n");
    succeeds(&["backup", "--config", &format!("{}/node.yaml", folders[0]), "--out", &backup]);
    for node in [1, 2] {
        nodes.kill(node);
    }
    for (folder, node) in folders.iter().zip(1..) {
        fs::remove_dir_all(format!("{folder}/data")).expect("it is ours");
        let told = succeeds(&["restore", "--folder", folder, "--from", &backup, "--unsafe", "--yes"]);
        assert!(told.contains(&format!("node {node} is restored")), "{told}");
        nodes.run_in(folder, node);
        assert_eq!(nodes.lines("orders", node), ["tea", "water"]);
        nodes.kill(node);
    }
}

#[test]
fn token_is_created_as_soon_as_a_new_cluster_is_ready() {
    let mut nodes = Nodes::prepare("");
    let folder = nodes.path("first");
    succeeds(&["init", "--cluster", "prod", "--address", &nodes.address(1), "--folder", &folder]);
    nodes.run_in(&folder, 1);
    assert!(
        succeeds(&["token", "create", "--config", &format!("{folder}/node.yaml")]).starts_with("rivven1-")
    );
}

/// Node 2 is restored into the directory that `init` has made for node 1, with a new CA.
#[test]
fn damaged_only_copy_is_backed_up_with_a_gap_and_restored_after_init() {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(2, &[]);
    nodes.until(&["node", "list"], 2, |listed| active(listed) == [2]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 2);
    for lines in ["before\n", "damaged 1\ndamaged 2\ndamaged 3\n", "after\n", "damaged 5\n", "last\n"] {
        fed(&["produce", "orders", "--config", &nodes.config(2)], lines);
    }
    nodes.kill(2);
    let segment = nodes.data(2).join("log-0000000000000001");
    let mut bytes = fs::read(&segment).expect("a segment");
    while let Some(at) = bytes[..100_000].windows(7).position(|found| found == b"damaged") {
        bytes[at..at + 7].fill(0);
    }
    fs::write(segment, bytes).expect("it is ours");
    let config = nodes.config(2);
    for name in ["offline", "online"] {
        let backup = ["backup", "--config", &config, "--out", &nodes.path(name)];
        assert!(fails(&backup).contains("--accept-gaps"));
        let told = text(&rivven(&[&backup[..], &["--accept-gaps"]].concat()).stderr);
        assert!(told.contains("MISSING: the records of orders/0 at offsets 1 to 3"), "{told}");
        if nodes.processes.is_empty() {
            nodes.run(2);
            nodes.until(&["node", "list"], 2, |listed| active(listed) == [2]);
        }
    }
    nodes.kill(2);
    for name in ["offline", "online"] {
        let folder = nodes.path(&format!("{name}-node"));
        succeeds(&["init", "--cluster", "prod", "--address", &nodes.address(4), "--folder", &folder]);
        let told =
            succeeds(&["restore", "--folder", &folder, "--from", &nodes.path(name), "--unsafe", "--yes"]);
        assert!(
            name == "offline" || told.contains("LOST: the records of orders/0 at offsets 1 to 3"),
            "{told}"
        );
        nodes.run_in(&folder, 4);
        for (offset, record) in [("4", "after\n"), ("6", "last\n")] {
            assert_eq!(nodes.shown(&["consume", "orders", "--from", offset, "--count", "1"], 4), record);
        }
        assert!(fails(&["consume", "orders", "--config", &nodes.config(4)]).contains("offset 1"));
        let trim = ["topic", "trim", "orders", "--partition", "0", "--before"];
        assert!(nodes.shown(&[&trim[..], &["1"]].concat(), 4).contains("starts at offset 1"));
        let inside = fails(&[&trim[..], &["2", "--config", &nodes.config(4)]].concat());
        assert!(inside.contains("use `--before 4`"), "{inside}");
        let trimmed = nodes.shown(&[&trim[..], &["6"]].concat(), 4);
        assert!(trimmed.contains("starts at offset 6"), "{trimmed}");
        assert_eq!(nodes.lines("orders", 4), ["last"]);
        nodes.kill(4);
    }
}
