//! The identity of a cluster in directories of `init`, `join` and `restore`: no second bootstrap, drills, and lost nodes.

use std::fs;
use std::process::Command;
use std::sync::mpsc;

use rivven_cluster::KeyValue;
use rivven_cluster::config::NodeFile;
use rivven_cluster::driver::Observer;
use rivven_cluster::node::{Input, Request};
use rivven_cluster::time::Instant;

use crate::commands::succeeds;
use crate::site::{Site, token_in};
use crate::support::{Nodes, PATIENCE, rivven, text};
use crate::waiting::until;

#[track_caller]
fn fails(arguments: &[&str], words: &str) -> Option<i32> {
    let output = rivven(arguments);
    assert!(!output.status.success() && text(&output.stderr).contains(words), "{}", text(&output.stderr));
    output.status.code()
}

impl Site {
    /// Waits for a file that the first node writes beside its work, shortly after it has bootstrapped.
    fn wait_for(&self, name: &str) {
        until(name, || fs::read(self.path(1, name)).ok().filter(|content| !content.is_empty()));
    }

    /// Waits until a node reports a node of another cluster with this ID.
    fn wait_for_alarm(&self, node: u64, id: u64) {
        until("the alarm", || {
            self.command(node, &["status"]).contains(&format!("it has the ID {id} ")).then_some(())
        });
    }

    /// Checks that a node accepts writes for longer than a superseded one takes to halt.
    fn assert_keeps_serving(&self, node: u64) {
        let began = std::time::Instant::now();
        while began.elapsed().as_secs() < 6 {
            self.command(node, &["kv", "put", "colour", "red"]);
        }
    }

    fn assert_founds_nothing(&self) {
        assert_eq!(fails(&["run", "--config", &self.config(1)], "lost its data"), Some(78));
    }
}

#[test]
fn first_node_founds_one_cluster_whatever_happens_to_its_data() {
    let (mut site, _) = Site::init();
    let data = site.path(1, "data");
    let record = site.path(1, "data/log-0000000000000001");
    let unused = fs::read(&record).unwrap();
    site.run(1);
    site.wait_for("enrolled");
    site.nodes.kill(1);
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
fn directory_of_an_earlier_release_founds_once_and_its_files_stay_unchanged() {
    let (mut site, _) = Site::init();
    assert!(!text(&rivven(&["check", "--config", &site.config(1)]).stderr).contains("lacks the comment"));
    // Such an `init` wrote neither a store nor the comments.
    let files = [site.config(1), site.path(1, "authority/ca.pem")];
    let earlier = files.each_ref().map(|path| {
        let file = fs::read_to_string(path).unwrap();
        let earlier: String =
            file.split_inclusive('\n').filter(|line| !line.starts_with("# rivven:")).collect();
        fs::write(path, &earlier).unwrap();
        earlier
    });
    fs::remove_file(site.path(1, "data/log-0000000000000001")).unwrap();
    let checked = text(&rivven(&["check", "--config", &site.config(1)]).stderr);
    assert_eq!(checked.matches("lacks the comment").count(), 2, "{checked}");
    site.run(1);
    site.wait_for("enrolled");
    site.nodes.kill(1);
    assert_eq!(files.map(|path| fs::read_to_string(path).unwrap()), earlier);
    fs::remove_dir_all(site.path(1, "data")).unwrap();
    site.assert_founds_nothing();
}

#[test]
fn drill_runs_beside_production_and_gets_none_of_its_commands() {
    let (mut site, _) = Site::init();
    site.run(1);
    site.command(1, &["kv", "put", "colour", "red"]);
    let backup = site.path(1, "backup");
    let client = site.path(1, "shop.pem");
    site.command(1, &["backup", "--out", &backup]);
    site.wait_for("node.lineage");
    site.command(1, &["access", "issue", "shop.client", "--out", &client]);
    let authority = site.path(1, "authority");
    let folder = site.path(2, "");
    let address = site.address(2);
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
fn recovery_is_refused_while_a_majority_is_connected() {
    let (mut site, token) = Site::init();
    site.run(1);
    let first = site.address(1);
    let address = site.address(2);
    let folder = site.path(2, "");
    succeeds(&["join", &first, "--token", &token, "--address", &address, "--folder", &folder, "--learner"]);
    site.run(2);
    site.nodes.kill(2);
    fails(&["recover", "--unsafe", "--yes", "--config", &site.config(2)], "connected to a majority");

    site.nodes.kill(1);
    assert!(
        Command::new("cp").args(["-a", &site.path(1, ""), &site.path(3, "")]).status().unwrap().success()
    );
    site.run(1);
    fails(&["recover", "--unsafe", "--yes", "--config", &site.config(3)], "connected to a majority");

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
    site.nodes.kill(1);
    site.nodes.kill(2);
    site.command(1, &["recover", "--unsafe", "--yes"]);
    site.run(1);
    site.spawn(2);
    assert_eq!(site.nodes.ends(2), Some(78));
    let run = ["run", "--config", &site.config(2)];
    assert_eq!(fails(&run, "resume"), Some(78));
    assert!(site.command(2, &["resume", "--unsafe", "--yes"]).contains("can start again"));
    assert_eq!(fails(&run, "resume"), Some(78), "the later generation still runs");

    let printed = site.command(1, &["token", "create"]);
    site.join(2, &token_in(&printed));
    let id = site.run(2)["node"].as_u64().unwrap();
    assert!(id > 1_000_000, "{id}");
}

#[test]
fn lost_majority_halts_beside_a_survivor_at_a_new_address() {
    let mut site = Site::of_three();
    for node in 1..=3 {
        site.nodes.kill(node);
    }
    site.copy(1, 4);
    site.command(4, &["recover", "--unsafe", "--yes"]);
    site.run(4);
    site.spawn(2);
    site.spawn(3);
    assert_eq!([site.nodes.ends(2), site.nodes.ends(3)], [Some(78); 2]);
    site.command(4, &["kv", "put", "colour", "red"]);
}

#[test]
fn lost_majority_halts_beside_a_restore_in_place() {
    let mut site = Site::of_three();
    let backup = site.path(1, "backup");
    site.command(1, &["backup", "--out", &backup]);
    for node in 1..=3 {
        site.nodes.kill(node);
    }
    site.restore(&backup, 4, &site.address(1), &[]);
    site.run(4);
    site.spawn(2);
    site.spawn(3);
    assert_eq!([site.nodes.ends(2), site.nodes.ends(3)], [Some(78); 2]);
}

#[test]
fn recovered_copy_stops_no_member_once_it_has_run_beside_its_original() {
    let mut site = Site::of_three();
    for node in 1..=3 {
        site.nodes.kill(node);
    }
    site.copy(1, 4);
    site.command(4, &["recover", "--unsafe", "--yes"]);
    for node in 1..=4 {
        site.spawn(node);
    }
    site.wait_for_alarm(2, 1);
    site.assert_keeps_serving(2);
    for node in 1..=3 {
        site.nodes.kill(node);
    }
    site.spawn(2);
    site.spawn(3);
    site.wait_for_alarm(2, 1);
    site.assert_keeps_serving(2);
}

#[test]
fn independent_copy_needs_its_own_address_and_stops_no_member_while_its_original_is_down() {
    let mut site = Site::of_three();
    site.command(1, &["kv", "put", "size", "large"]);
    until("the write", || {
        rivven(&["kv", "get", "size", "--config", &site.config(3)]).status.success().then_some(())
    });
    site.nodes.kill(3);
    let recover = ["recover", "--unsafe", "--yes", "--independent"];
    fails(&[&recover[..], &["--config", &site.config(3)]].concat(), "belongs to a member");
    site.copy(3, 4);
    site.command(4, &recover);
    site.run(4);
    site.command(4, &["kv", "put", "size", "small"]);
    site.assert_keeps_serving(1);
    assert_eq!(site.command(1, &["kv", "get", "size"]).trim(), "large");
    assert!(!site.command(1, &["status"]).contains("another cluster"));
}

#[test]
fn drill_that_grows_onto_a_retired_host_neither_halts_production_nor_joins_it() {
    for options in [&[][..], &["--independent"]] {
        let (mut site, token) = Site::init();
        site.run(1);
        site.wait_for("node.lineage");
        let backup = site.path(1, "backup");
        let operator = site.path(1, "operator");
        site.command(1, &["backup", "--out", &backup]);
        site.join(2, &token);
        site.spawn(2);
        site.command(2, &["status", "--ready"]);
        site.command(2, &["member", "remove", "1", "--operator", &operator]);
        site.nodes.ends(1);

        site.restore(&backup, 3, &site.address(3), options);
        site.run(3);
        let token = token_in(&site.command(3, &["token", "create"]));
        let drill = site.address(3);
        let retired = site.address(1);
        let folder = site.path(4, "");
        succeeds(&["join", &drill, "--token", &token, "--address", &retired, "--folder", &folder]);
        let joined = site.run(4)["node"].as_u64().unwrap();
        site.wait_for_alarm(2, joined);
        site.assert_keeps_serving(2);
        assert!(!site.command(2, &["member", "list"]).contains(&joined.to_string()));
    }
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
    let file = NodeFile::read(nodes.config(1).as_ref()).unwrap();
    let (sender, requests) = mpsc::channel();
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
