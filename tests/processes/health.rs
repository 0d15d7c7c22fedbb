//! `health`, its `--watch`, the histograms and the times of events.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::commands::{Beside, succeeds};
use crate::site::{Site, http_get};
use crate::support::{PROGRAM, rivven, text};
use crate::terminal::Terminal;
use crate::waiting::{until, until_json};

/// Runs `health`, checks that its view fits, and returns its exit code and the view.
fn health(site: &Site, host: u64, options: &[&str]) -> (Option<i32>, String) {
    let output = rivven(&[&["health", "--config", &site.config(host)], options].concat());
    let view = text(&output.stdout);
    assert!(view.lines().all(|line| line.chars().count() <= 100), "{view}");
    (output.status.code(), view)
}

/// Returns the value of a metric of the node on a host.
fn metric(site: &Site, host: u64, name: &str) -> f64 {
    let (_, metrics) = http_get(site.metrics[&host], "/metrics").unwrap();
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap()
}

#[test]
fn script_can_wait_until_a_failure_is_tolerated() {
    let (mut site, token) = Site::init();
    site.run(1);
    site.join(2, &token);
    site.join(3, &token);
    let (code, view) = health(&site, 1, &[]);
    assert_eq!(code, Some(0), "a pending join is only a note: {view}");
    assert!(view.contains("NOTE pending_join: node 3") && view.contains("`member cancel 3`"), "{view}");
    assert!(view.contains("tolerates: 0 failures"), "{view}");
    assert_eq!(health(&site, 1, &["--tolerates", "1", "--wait", "--timeout", "1"]).0, Some(1));

    let mut waiting = Terminal::start(&["health", "--tolerates", "1", "--wait", "--config", &site.config(1)]);
    waiting.expect("waiting for a cluster that tolerates 1 failure");
    site.spawn(2);
    site.spawn(3);
    waiting.expect("tolerates: 1 failure");
    assert_eq!(waiting.ends(), Some(0));
    assert_eq!(health(&site, 1, &["--tolerates", "2"]).0, Some(1));
    site.nodes.kill(1);
    succeeds(&["kv", "put", "color", "red", "--config", &site.config(2)]);

    site.run(1);
    site.command(1, &["topic", "create", "thin", "--partitions", "1", "--replicas", "1"]);
    site.command(1, &["health"]);
    // A node without partitions is ready before the controller has unfenced it. Until then, the view names the quorum instead.
    let (code, view) = until("the restarted node to be unfenced", || {
        let (code, view) = health(&site, 1, &["--tolerates", "1"]);
        (!view.contains("fenced")).then_some((code, view))
    });
    assert!(code == Some(1) && view.contains("topic \"thin\""), "{view}");
}

#[test]
fn watch_follows_a_failover_a_drain_and_the_loss_of_the_quorum() {
    let mut site = Site::of_three();
    site.command(1, &["topic", "create", "orders", "--partitions", "3", "--replicas", "2"]);
    site.command(1, &["transfer", "--to", "3"]);
    let mut screen = Terminal::start(&["health", "--watch", "--config", &site.config(1)]);
    let lines = Beside::start(&["health", "--watch", "--json", "--config", &site.config(1)]);
    screen.expect("node 3 leads in term");
    lines.line();
    site.nodes.kill(3);
    screen.expect("waiting for a node that does not answer");
    screen.expect("PROBLEM node_down: node 3");
    screen.expect("  node 3 is down");
    until("the event in JSON", || {
        let round: Value = serde_json::from_str(&lines.line()).unwrap();
        round["events"].as_array().unwrap().contains(&"node 3 is down".into()).then_some(())
    });
    site.run(3);
    screen.expect("  node 3 has restarted");
    site.command(1, &["node", "drain", "2"]);
    screen.expect("  node 2 is drained");

    site.nodes.kill(1);
    site.nodes.kill(3);
    screen.expect("PROBLEM no_quorum");
    let frame = screen.expect("\x1b[J");
    assert!(frame.contains("`recover --unsafe`") && frame.contains("healthy: no"), "{frame}");
    screen.expect("\x1b[H");
    assert!(screen.expect("\x1b[J").lines().count() <= 30, "the view fits the terminal");
    let (code, view) = health(&site, 1, &["--timeout", "2"]);
    assert_eq!(code, Some(1));
    assert_eq!(view.matches("PROBLEM").count(), 3, "one for the quorum, and one for each node: {view}");
}

#[test]
fn replacement_that_cannot_finish_gets_its_remedy() {
    let mut site = Site::of_three();
    site.command(1, &["topic", "create", "solo", "--partitions", "3", "--replicas", "1"]);
    site.nodes.kill(3);
    fs::remove_dir_all(site.path(3, "")).unwrap();
    site.join_with(3, &[]);
    site.spawn(3);
    let has_both = |health: &Value| health["members"].as_array().is_some_and(|members| members.len() == 4);
    let problems = until_json(&["health"], &site.config(1), has_both)["problems"].to_string();
    assert!(problems.contains("`member remove 3`") && !problems.contains("address_conflict"), "{problems}");
    let next = site.problem(1, "partitions_leaderless")["next"].to_string();
    assert!(next.contains("`topic delete solo`") && !next.contains("elect"), "{next}");

    for host in 1..=3 {
        site.nodes.kill(host);
    }
    let (_, outage) = health(&site, 1, &["--timeout", "1"]);
    assert!(outage.contains("no_answer"), "{outage}");
    let outage = until_json(&["health", "--timeout", "1"], &site.config(1), |it| it["healthy"] == false);
    assert!(outage.get("under_replicated_partitions").is_none(), "{outage}");
}

#[test]
fn missing_replicas_of_a_removed_node_need_another_node_and_outlast_an_outage() {
    let mut site = Site::of_three();
    site.command(1, &["topic", "create", "orders", "--partitions", "1", "--replicas", "3"]);
    site.nodes.kill(3);
    site.command(1, &["member", "remove", "3"]);
    let next = site.problem(1, "partitions_under_replicated")["next"].to_string();
    assert!(next.contains("add one"), "{next}");

    let watch = Beside::start(&["health", "--watch", "--config", &site.config(1)]);
    until("the view", || watch.line().starts_with("healthy: no").then_some(()));
    site.nodes.kill(1);
    site.nodes.kill(2);
    until("the outage", || watch.line().contains("no_answer").then_some(()));
    site.spawn(1);
    until("the return", || {
        let line = watch.line();
        assert!(!line.contains("partitions_under_replicated has ended"), "{line}");
        line.contains("node 1 has restarted").then_some(())
    });
}

#[test]
fn histograms_count_each_request_but_no_watch() {
    let (mut site, _) = Site::init();
    site.run(1);
    site.command(1, &["topic", "create", "orders", "--partitions", "1", "--replicas", "1"]);
    let watch = Beside::start(&["kv", "watch", "--prefix", "color", "--config", &site.config(1)]);
    // The node holds the watch for five seconds, and then gets the next one.
    let began = std::time::Instant::now();
    until("the next poll", || (began.elapsed().as_secs() >= 7).then_some(()));
    let commits = metric(&site, 1, "rivven_commit_duration_seconds_count");
    site.command(1, &["kv", "put", "color", "red"]);
    assert!(watch.line().contains("red"));
    assert!(metric(&site, 1, "rivven_commit_duration_seconds_count") > commits);
    for _ in 0..3 {
        site.produce("orders", "a record\n");
    }
    assert_eq!(metric(&site, 1, "rivven_produce_duration_seconds_count"), 3.0);
    assert!(metric(&site, 1, "rivven_sync_duration_seconds_count") >= 4.0);
    let all = metric(&site, 1, "rivven_read_duration_seconds_count");
    assert!(all > 0.0 && all == metric(&site, 1, "rivven_read_duration_seconds_bucket{le=\"2.5\"}"), "{all}");

    let health = until_json(&["health"], &site.config(1), |health| {
        site.produce("orders", "a record\n");
        health["members"][0]["vitals"]["produce_p99"].is_object()
    });
    let vitals = &health["members"][0]["vitals"];
    assert_eq!(vitals["release"], env!("CARGO_PKG_VERSION"));
    assert!(
        vitals["requests_per_second"].as_u64() > Some(0) && vitals["disk_free_bytes"].as_u64() > Some(0),
        "{vitals}"
    );
}

#[test]
fn gossip_resumes_as_soon_as_wrong_certificates_are_corrected() {
    let site = Site::of_three();
    succeeds(&["certs", "--cluster", "prod", "--out", &site.nodes.path("other"), "--nodes", "3"]);
    let files = [("ca.pem", "ca.pem"), ("node.pem", "node-3.pem"), ("node.key", "node-3.key")];
    let correct = files.map(|(name, _)| fs::read(site.path(3, name)).unwrap());
    for (name, wrong) in files {
        fs::copy(site.nodes.path(&format!("other/{wrong}")), site.path(3, name)).unwrap();
    }
    assert_eq!(site.problem(1, "certificate_rejected")["node"], 3);
    // After four failed dials, the next pause lasts two minutes, which is longer than this test waits.
    let began = std::time::Instant::now();
    for seconds in [35, 70] {
        until("the failed dials", || (began.elapsed().as_secs() >= seconds).then_some(()));
    }
    for ((name, _), content) in files.into_iter().zip(correct) {
        fs::write(site.path(3, name), content).unwrap();
    }
    until("gossip", || (metric(&site, 1, "rivven_members{state=\"alive\"}") == 3.0).then_some(()));
}

/// A library that moves the wall clock of a process two hours ahead.
const CLOCK_AHEAD: &str = "
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += 7200;
    return result;
}";

#[test]
fn wrong_clock_and_expiring_certificates_are_named() {
    let mut site = Site::of_three();
    let file = site.nodes.path("shop.client.pem");
    site.command(1, &["access", "issue", "shop.client", "--ttl", "1h", "--out", &file]);
    let client = Beside::start(&["kv", "watch", "--prefix", "color", "--config", &file]);
    assert!(site.problem(1, "certificate_expires")["message"].as_str().unwrap().contains("shop.client"));
    let own = succeeds(&["health", "--json", "--config", &file]);
    assert!(!own.contains("shop.client"), "a client learns no names: {own}");
    drop(client);

    let source = site.nodes.path("ahead.c");
    let library = site.nodes.path("ahead.so");
    fs::write(&source, CLOCK_AHEAD).unwrap();
    assert!(
        Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]).status().unwrap().success()
    );
    site.stop(2);
    let mut ahead = Command::new(PROGRAM);
    ahead.env("LD_PRELOAD", &library);
    site.spawn_with(2, ahead);
    site.command(2, &["status", "--ready"]);
    let skew = site.problem(1, "clock_skew");
    assert!(skew["node"] == 2 && skew["message"].as_str().unwrap().contains("ahead"), "{skew}");
    assert_eq!(health(&site, 1, &[]).0, Some(1));
    let view = text(&rivven(&["health", "--config", &file]).stdout);
    assert!(view.contains("clock_skew: node 2 takes a valid certificate for expired"), "{view}");
}

#[test]
fn events_have_timestamps() {
    let (mut site, _) = Site::init();
    let config = site.config(1);
    let has_time = |line: &str| line.starts_with("20") && line.split(' ').next().unwrap().ends_with('Z');
    let log = site.nodes.path("log");
    let mut logging = Command::new(PROGRAM);
    logging.env_remove("RUST_LOG").stderr(fs::File::create(&log).unwrap());
    site.spawn_with(1, logging);
    let election =
        || fs::read_to_string(&log).ok()?.lines().find(|line| line.contains("is the leader")).map(has_time);
    assert!(until("the election in the log", election));
    site.stop(1);

    let mut terminal = Terminal::start(&["run", "--config", &config]);
    let shown = terminal.expect("leader in term");
    assert!(has_time(shown.lines().last().unwrap()), "{shown}");
    drop(terminal);

    let run = |options: &[&str]| {
        Beside::start(&[&["run", "--timestamps", "--config", &config], options].concat()).line()
    };
    assert!(has_time(&run(&[])));
    let timed: Value = serde_json::from_str(&run(&["--json"])).unwrap();
    assert!(has_time(timed["time"].as_str().unwrap()), "{timed}");
    serde_json::from_value::<rivven_cluster::node::Event>(timed["event"].clone()).unwrap();
}
