//! Each critical alert fires in its outage, in a cluster with a standby learner, and `health` names the cause.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::RaftNode;
use rivven_cluster::id::LogIndex;
use rivven_cluster::state_machine::{RestoreError, StateMachine};

use super::prometheus::Prometheus;
use crate::commands::{succeeded, with_input};
use crate::site::Site;
use crate::support::PROGRAM;
use crate::waiting::until;

/// Adds node 4 as a standby learner, and waits until Prometheus sees a quiet cluster.
fn with_learner(site: &mut Site) -> Option<Prometheus> {
    site.join_with(4, &["--learner"]);
    site.run(4);
    let prometheus = Prometheus::start(site)?;
    prometheus.await_quiet("the setup", Duration::from_secs(2));
    Some(prometheus)
}

#[test]
fn lost_nodes_raise_their_alerts() {
    let mut site = Site::of_three();
    let Some(prometheus) = with_learner(&mut site) else { return };
    site.command(1, &["topic", "create", "single", "--partitions", "4", "--replicas", "1"]);
    site.command(1, &["transfer", "--to", "1"]);
    site.nodes.kill(3);
    for alert in ["RivvenNodeDown", "RivvenPartitionsUnavailable"] {
        prometheus.await_firing(alert);
    }
    assert_eq!(site.problem(1, "node_down")["node"], 3);
    assert!(site.problem(1, "partitions_leaderless")["next"].as_str().unwrap().contains("node 3"));

    site.command(1, &["topic", "delete", "single"]);
    prometheus.await_end("RivvenPartitionsUnavailable");
    site.command(
        1,
        &["topic", "create", "strict", "--partitions", "1", "--replicas", "3", "--min-in-sync", "3"],
    );
    site.stop(4);
    prometheus.await_firing("RivvenPartitionsUnavailable");
    site.problem(1, "partitions_reject_writes");
    site.run(4);

    assert!(!prometheus.fired("").contains("RivvenNoLeader"));
    site.nodes.kill(1);
    prometheus.await_firing("RivvenNoLeader");
    assert!(site.problem(2, "no_quorum")["next"].as_str().unwrap().contains("1 of nodes 1, 3"));
    site.run(1);
    prometheus.await_end("RivvenNoLeader");
    for host in [1, 2, 4] {
        site.nodes.kill(host);
    }
    prometheus.await_firing("RivvenNoLeader");
    assert!(site.problem(1, "no_answer")["message"].as_str().unwrap().contains(&site.address(4)));
}

#[test]
fn threats_to_the_data_raise_their_alerts() {
    let (mut site, token) = Site::init();
    let file = fs::read_to_string(site.config(1)).unwrap();
    fs::write(site.config(1), file + "  limits: { snapshot_state_bytes_max: 4MiB }\n").unwrap();
    site.start_three(&token);
    let Some(prometheus) = with_learner(&mut site) else { return };

    site.command(1, &["access", "issue", "node-1", "--ttl", "2h"]);
    prometheus.await_firing("RivvenCertificateExpires");
    assert_eq!(site.problem(1, "certificate_expires")["node"], 1);

    site.command(1, &["topic", "create", "orders", "--partitions", "1", "--replicas", "4"]);
    site.produce("orders", &format!("{}\n", "#".repeat(1000)).repeat(100));
    site.command(1, &["kv", "put", "after", "the records"]);
    damage_record(Path::new(&site.path(2, "data")));
    site.stop(2);
    site.spawn(2);
    prometheus.await_firing("RivvenDiskFailing");
    site.command(1, &["health", "--wait"]);

    site.stop(3);
    site.copy(3, 5);
    site.run(3);
    for key in ["a", "b", "c", "d"] {
        succeeded(&with_input(["kv", "put", key, "-", "--config", &site.config(1)], &[b'x'; 850_000]));
    }
    site.command(1, &["snapshot"]);
    prometheus.await_firing("RivvenStateNearLimit");
    site.problem(1, "state_near_limit");

    // The copy has the ID of node 3, and lacks entries which that has acknowledged.
    site.spawn(5);
    for alert in ["RivvenDataLost", "RivvenSplitBrain"] {
        prometheus.await_firing(alert);
    }
}

#[test]
fn restored_copy_beside_its_cluster_raises_the_alert_for_a_split_brain() {
    let mut site = Site::of_three();
    let Some(prometheus) = with_learner(&mut site) else { return };
    let backup = site.nodes.path("prod.backup");
    site.command(1, &["backup", "--out", &backup]);
    for host in 1..=4 {
        site.stop(host);
    }
    site.restore(&backup, 5, &site.address(5), &[]);
    for host in 1..=5 {
        site.spawn(host);
    }
    prometheus.await_firing("RivvenSplitBrain");
    assert!(site.problem(2, "other_cluster")["next"].as_str().unwrap().contains("split brain"));
}

/// Overwrites a part of the first record of `#` in a data directory.
fn damage_record(directory: &Path) {
    use std::os::unix::fs::FileExt as _;
    let (path, at) = until("the record on the disk", || {
        fs::read_dir(directory).ok()?.find_map(|file| {
            let path = file.ok()?.path();
            let at = fs::read(&path).ok()?.windows(64).position(|bytes| bytes == [b'#'; 64])?;
            Some((path, at))
        })
    });
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(&[0; 64], at.try_into().unwrap())
        .unwrap();
}

#[test]
fn full_disk_raises_its_alert() {
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|probe| probe.status.success()) {
        eprintln!("left out: this test needs root and mount namespaces");
        return;
    }
    let (mut site, token) = Site::init();
    site.run(1);
    site.join(2, &token);
    site.spawn(2);
    site.join(3, &token);
    let script = r#"mkdir -p "$0" && cp -a "$0" "$0.new" && mount -t tmpfs -o size=128m tmpfs "$0" && cp -a "$0.new/." "$0" && exec "$@""#;
    let mut small_disk = Command::new("unshare");
    small_disk.args(["--mount", "sh", "-c", script, &site.path(3, "data"), PROGRAM]);
    site.spawn_with(3, small_disk);
    site.command(1, &["health", "--tolerates", "1", "--wait"]);
    let Some(prometheus) = with_learner(&mut site) else { return };
    site.command(
        1,
        &["topic", "create", "orders", "--partitions", "1", "--replicas", "4", "--min-in-sync", "2"],
    );
    site.produce("orders", &format!("{}\n", "x".repeat(100_000)).repeat(1100));
    prometheus.await_firing("RivvenDiskFull");
    assert_eq!(site.problem(1, "disk_full")["node"], 3);
}

/// Adds a number to its state for each command. Replicas with different numbers diverge.
struct Sum {
    step: u8,
    total: u8,
}

impl StateMachine for Sum {
    fn apply(&mut self, _: LogIndex, _: &[u8]) -> Bytes {
        self.total += self.step;
        self.snapshot()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        self.snapshot()
    }

    fn snapshot(&self) -> Bytes {
        vec![self.total].into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.total = snapshot[0];
        Ok(())
    }
}

/// Each node is a process that runs this test with the variable `NODE`.
#[test]
fn diverged_state_machine_raises_its_alert() {
    const NODE: &str = "RIVVEN_TEST_NODE";
    if let Ok(config) = std::env::var(NODE) {
        return tokio::runtime::Runtime::new().unwrap().block_on(async {
            let step = if config.contains("/n3/") { 2 } else { 1 };
            let node = RaftNode::from_file(&config, Sum { step, total: 0 }).await.unwrap();
            if config.contains("/n4/") {
                node.wait_ready().await.unwrap();
                node.client().propose("add".into()).await.unwrap();
            }
            node.stopped().await.unwrap();
        });
    }
    let (mut site, _) = Site::init();
    let test = std::thread::current().name().unwrap().to_owned();
    for host in 1..=4 {
        match host {
            1 => {}
            4 => drop(site.join_with(host, &["--learner"])),
            _ => drop(site.join_with(host, &[])),
        }
        let mut node = Command::new(std::env::current_exe().unwrap());
        node.args(["--exact", &test]).env(NODE, site.config(host)).stdout(Stdio::null());
        site.nodes.processes.insert(host, node.spawn().unwrap());
        site.command(host, &["status", "--ready"]);
    }
    let Some(prometheus) = Prometheus::start(&site) else { return };
    prometheus.await_firing("RivvenStateMachineFaulty");
    assert_eq!(site.problem(1, "diverged")["node"], 3);
}
