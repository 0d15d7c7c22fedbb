//! The identity of a cluster in directories of `init`, `join` and `restore`: no second bootstrap, drills, and lost nodes.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use rivven_cluster::KeyValue;
use rivven_cluster::config::NodeFile;
use rivven_cluster::driver::Observer;
use rivven_cluster::node::{Input, Request};
use rivven_cluster::time::Instant;
use serde_json::Value;

use crate::commands::succeeds;
use crate::support::{Nodes, PATIENCE, PROGRAM, rivven, text};
use crate::waiting::{retry, until, until_json};

/// Directories `n1` to `n4`, each with its own port.
struct Site(Nodes);

#[track_caller]
fn fails(arguments: &[&str], words: &str) -> Option<i32> {
    let output = rivven(arguments);
    assert!(!output.status.success() && text(&output.stderr).contains(words), "{}", text(&output.stderr));
    output.status.code()
}

impl Site {
    /// Runs `init` for node 1, and returns its token, too.
    fn init() -> (Site, String) {
        let site = Site(Nodes::prepare(""));
        let (address, folder) = (site.address(1), site.path(1, ""));
        let printed = succeeds(&["init", "--cluster", "prod", "--address", &address, "--folder", &folder]);
        let token = printed.split_whitespace().find(|word| word.starts_with("rivven1-")).unwrap();
        (site, token.to_owned())
    }

    fn path(&self, node: u64, name: &str) -> String {
        self.0.path(&format!("n{node}/{name}"))
    }

    fn config(&self, node: u64) -> String {
        self.path(node, "node.yaml")
    }

    fn address(&self, node: u64) -> String {
        format!("127.0.0.1:{}", self.0.ports[&node])
    }

    fn spawn(&mut self, node: u64) {
        let mut command = Command::new(PROGRAM);
        let process = command.args(["run", "--config", &self.config(node)]).stdout(Stdio::null()).spawn();
        self.0.processes.insert(node, process.unwrap());
    }

    fn run(&mut self, node: u64) -> Value {
        self.spawn(node);
        until_json(&["status", "--ready"], &self.config(node), |status| status["raft"]["leader"].is_u64())
    }

    fn join(&self, node: u64, token: &str) {
        let (first, address, folder) = (self.address(1), self.address(node), self.path(node, ""));
        succeeds(&["join", &first, "--token", token, "--address", &address, "--folder", &folder]);
    }

    fn command(&self, node: u64, arguments: &[&str]) -> String {
        retry(|| {
            let output = rivven(&[arguments, &["--config", &self.config(node)]].concat());
            if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
        })
    }

    /// Waits for a file that the first node writes beside its work, shortly after it has bootstrapped.
    fn wait_for(&self, name: &str) {
        until(name, || fs::read(self.path(1, name)).ok().filter(|content| !content.is_empty()));
    }

    fn assert_founds_nothing(&self) {
        assert_eq!(fails(&["run", "--config", &self.config(1)], "lost its data"), Some(78));
    }
}

#[test]
fn first_node_founds_one_cluster_whatever_happens_to_its_data() {
    let (mut site, _) = Site::init();
    let (data, record) = (site.path(1, "data"), site.path(1, "data/log-0000000000000001"));
    let unused = fs::read(&record).unwrap();
    site.run(1);
    site.wait_for("enrolled");
    site.0.kill(1);
    fs::remove_dir_all(&data).unwrap();
    site.assert_founds_nothing();

    fs::create_dir_all(&data).unwrap();
    fs::write(record, unused).unwrap();
    site.assert_founds_nothing();

    fs::remove_dir_all(&data).unwrap();
    fs::remove_file(site.path(1, "enrolled")).unwrap();
    site.assert_founds_nothing();

    fs::create_dir(site.path(2, "")).unwrap();
    fs::rename(site.path(1, "authority"), site.path(2, "authority")).unwrap();
    let init = ["init", "--cluster", "prod", "--address", &site.address(2), "--folder", &site.path(2, "")];
    fails(&init, "--reuse-ca");
    succeeds(&[&init[..], &["--reuse-ca"]].concat());
}

#[test]
fn directory_of_an_earlier_release_founds_once_and_is_protected_afterwards() {
    let (mut site, _) = Site::init();
    // Such an `init` wrote neither a store nor the comment.
    let file = fs::read_to_string(site.config(1)).unwrap();
    let earlier: Vec<&str> = file.lines().filter(|line| !line.starts_with("# rivven:")).collect();
    fs::write(site.config(1), earlier.join("\n")).unwrap();
    fs::remove_file(site.path(1, "data/log-0000000000000001")).unwrap();
    site.run(1);
    site.0.kill(1);
    fs::remove_dir_all(site.path(1, "data")).unwrap();
    fs::remove_file(site.path(1, "enrolled")).unwrap();
    site.assert_founds_nothing();
}

#[test]
fn drill_runs_beside_production_and_gets_none_of_its_commands() {
    let (mut site, _) = Site::init();
    site.run(1);
    site.command(1, &["kv", "put", "colour", "red"]);
    let (backup, client) = (site.path(1, "backup"), site.path(1, "shop.pem"));
    site.command(1, &["backup", "--out", &backup]);
    site.wait_for("node.lineage");
    site.command(1, &["access", "issue", "shop.client", "--out", &client]);
    let (authority, folder, address) = (site.path(1, "authority"), site.path(2, ""), site.address(2));
    let restore = ["restore", "--from", &backup, "--authority", &authority, "--unsafe", "--yes"];
    let restore = [&restore[..], &["--folder", &folder, "--address", &address]].concat();
    fails(&restore, "--independent");
    fails(
        &[&restore[..restore.len() - 1], &[&site.address(1), "--independent"]].concat(),
        "belongs to a member",
    );
    succeeds(&[&restore[..], &["--independent"]].concat());
    site.run(2);
    assert_eq!(site.command(2, &["kv", "get", "colour"]).trim(), "red");
    site.command(2, &["kv", "put", "colour", "blue"]);
    assert_eq!(site.command(1, &["kv", "get", "colour"]).trim(), "red");

    let misdirected = fs::read_to_string(&client).unwrap().replace(&site.address(1), &address);
    fs::write(&client, misdirected).unwrap();
    fails(&["kv", "put", "colour", "green", "--config", &client], "another cluster");
}

#[test]
fn recovery_is_refused_while_the_cluster_has_a_quorum() {
    let (mut site, token) = Site::init();
    site.run(1);
    let (first, address, folder) = (site.address(1), site.address(2), site.path(2, ""));
    succeeds(&["join", &first, "--token", &token, "--address", &address, "--folder", &folder, "--learner"]);
    site.run(2);
    site.0.kill(2);
    fails(&["recover", "--unsafe", "--yes", "--config", &site.config(2)], "has a quorum");

    site.0.kill(1);
    assert!(
        Command::new("cp").args(["-a", &site.path(1, ""), &site.path(3, "")]).status().unwrap().success()
    );
    site.run(1);
    fails(&["recover", "--unsafe", "--yes", "--config", &site.config(3)], "has a quorum");

    site.command(1, &["member", "remove", "2"]);
    fails(&["health", "--config", &site.config(2)], "node 2 was removed");
    fails(&["recover", "--unsafe", "--yes", "--config", &site.config(2)], "refuses this node");
}

#[test]
fn lost_node_stops_beside_the_survivor_and_its_host_joins_under_an_unused_id() {
    let (mut site, token) = Site::init();
    site.run(1);
    site.join(2, &token);
    site.run(2);
    site.0.kill(1);
    site.0.kill(2);
    site.command(1, &["recover", "--unsafe", "--yes"]);
    site.run(1);
    site.spawn(2);
    assert_eq!(site.0.ends(2), Some(78));
    let run = ["run", "--config", &site.config(2)];
    assert_eq!(fails(&run, "resume"), Some(78));
    assert!(site.command(2, &["resume", "--unsafe", "--yes"]).contains("can start again"));
    assert_eq!(fails(&run, "resume"), Some(78), "the later generation still runs");

    let printed = site.command(1, &["token", "create"]);
    site.join(2, printed.split_whitespace().find(|word| word.starts_with("rivven1-")).unwrap());
    let id = site.run(2)["node"].as_u64().unwrap();
    assert!(id > 1_000_000, "{id}");
}

/// Passes on the requests that a node receives.
struct Requests(mpsc::Sender<Request>);

impl Observer<KeyValue> for Requests {
    fn input(&mut self, _now: Instant, input: &Input) {
        if let Input::Request { request, .. } = input {
            let _ = self.0.send(request.clone());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stores_a_late_lineage_without_polling_for_it() {
    let mut nodes = Nodes::prepare("");
    nodes.configure(1, &[2]);
    let (file, (sender, requests)) = (NodeFile::read(nodes.config(1).as_ref()).unwrap(), mpsc::channel());
    let stored = file.path.with_extension("lineage");
    let node = file.start(KeyValue::default(), Requests(sender)).await.unwrap();
    for _ in 0..4 {
        assert_eq!(requests.recv_timeout(PATIENCE), Ok(Request::Members));
    }
    assert!(!stored.exists());

    nodes.run_with_peers(2, &[1]);
    let stored = until("the lineage", || fs::read_to_string(&stored).ok());
    assert_eq!(stored, format!("{}\n", node.health().await.unwrap().lineage.unwrap()));
    node.shutdown().await.unwrap();
}
