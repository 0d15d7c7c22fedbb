//! What supervisors and monitoring see of a node: exit codes, checks over HTTP, messages to systemd, metrics and alerts. Real
//! processes, and a real Prometheus if this machine has one.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use crate::commands::{prepare_node, send_signal, succeeds};
use crate::support::ports::free_address;
use crate::support::{PATIENCE, PROGRAM, rivven, text};
use crate::waiting::until;

/// A folder with the file of a node, and the processes that use it.
struct Service {
    folder: tempfile::TempDir,
    metrics: u16,
    processes: Vec<Child>,
}

impl Service {
    fn new(peers: &str) -> Service {
        let (folder, metrics) = prepare_node(&format!("  raft: {{ peers: [{peers}] }}\n"));
        Service { folder, metrics, processes: Vec::new() }
    }

    fn config(&self) -> String {
        self.folder.path().join("1.yaml").display().to_string()
    }

    /// Starts the node, or another program beside it.
    fn start(&mut self, command: &mut Command) {
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.processes.push(process.expect("it runs"));
    }

    fn run(&mut self, notify: Option<&str>) {
        let mut command = Command::new(PROGRAM);
        command.args(["run", "--config", &self.config()]);
        if let Some(socket) = notify {
            command.env("NOTIFY_SOCKET", socket).env("WATCHDOG_USEC", "200000");
        }
        self.start(&mut command);
    }

    /// Requests a path, and returns the first line of the answer and its body.
    fn get(&self, path: &str) -> Option<(String, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.metrics)).ok()?;
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n").as_bytes())
            .ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.lines().next()?.to_owned(), body.to_owned()))
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[test]
fn node_is_live_at_once_and_ready_when_its_cluster_has_a_leader() {
    let mut lonely = Service::new("\"127.0.0.1:1\"");
    lonely.run(None);
    let alive = until("an answer", || lonely.get("/health"));
    assert_eq!(alive, ("HTTP/1.1 200 OK".to_owned(), "OK\n".to_owned()));
    let (code, reason) = lonely.get("/ready").expect("it answers");
    assert!(code.contains("503") && reason.contains("no cluster yet"), "{code}: {reason}");
    let status = rivven(&["status", "--ready", "--config", &lonely.config()]);
    assert_eq!(status.status.code(), Some(1));
    assert!(text(&status.stderr).contains("no cluster yet"), "{}", text(&status.stderr));
    let (_, metrics) = lonely.get("/metrics").expect("it answers");
    assert!(metrics.contains("\nrivven_has_leader 0\n"), "an alert needs it: {metrics}");
    assert!(metrics.contains("rivven_turned_away_total{reason=\"expired\"} 0"), "{metrics}");

    let mut service = Service::new("");
    service.run(None);
    until("a leader", || service.get("/ready").filter(|(code, _)| code.contains("200")));
    assert!(rivven(&["status", "--ready", "--config", &service.config()]).status.success());
}

/// Connections that send nothing take no file and no time from the node.
#[test]
fn idle_connections_do_not_block_the_metrics_endpoint() {
    let mut service = Service::new("");
    service.run(None);
    until("an answer", || service.get("/health"));
    let idle: Vec<TcpStream> =
        (0..100).filter_map(|_| TcpStream::connect(("127.0.0.1", service.metrics)).ok()).collect();
    assert_eq!(idle.len(), 100);
    assert!(until("an answer", || service.get("/metrics")).0.contains("200"));
}

#[test]
fn systemd_is_notified_of_readiness_liveness_and_shutdown() {
    let mut service = Service::new("");
    let path = service.folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a writable folder");
    socket.set_read_timeout(Some(PATIENCE)).expect("a time above zero");
    let receive = || {
        let mut message = [0; 100];
        let length = socket.recv(&mut message).expect("a message in time");
        text(&message[..length]).trim().to_owned()
    };
    service.run(Some(&path.display().to_string()));
    assert_eq!([receive(), receive(), receive()], ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]);
    send_signal(service.processes[0].id(), "-TERM");
    while receive() != "STOPPING=1" {}
}

/// Lets the node wait for a file descriptor while it saves a snapshot. Returns its former limit.
fn starve_of_descriptors(service: &mut Service) -> Rlimit {
    let log = service.folder.path().join("log");
    let mut command = Command::new(PROGRAM);
    command.args(["run", "--config", &service.config()]).stdout(Stdio::null());
    command.stderr(std::fs::File::create(&log).expect("a writable folder"));
    service.processes.push(command.spawn().expect("it runs"));
    until("a leader", || service.get("/ready").filter(|(code, _)| code.contains("200")));
    succeeds(&["kv", "put", "a", "b", "--config", &service.config()]);
    let none = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
    let node = Pid::from_child(&service.processes[0]);
    let former = prlimit(Some(node), Resource::Nofile, none).expect("it is our process");
    let mut snapshot = Command::new(PROGRAM);
    service.start(snapshot.args(["snapshot", "--config", &service.config()]));
    until("a warning", || std::fs::read_to_string(&log).ok().filter(|log| log.contains("ulimit -n")));
    former
}

#[test]
fn node_survives_a_shortage_of_file_descriptors() {
    let mut service = Service::new("");
    let former = starve_of_descriptors(&mut service);
    let node = Pid::from_child(&service.processes[0]);
    prlimit(Some(node), Resource::Nofile, former).expect("the node still runs");
    assert!(service.processes[1].wait().expect("it is ours").success(), "the snapshot is saved");
}

#[test]
fn second_signal_ends_a_node_whose_disk_hangs() {
    let mut service = Service::new("");
    starve_of_descriptors(&mut service);
    let ended = until("the end of the node", || {
        send_signal(service.processes[0].id(), "-TERM");
        service.processes[0].try_wait().expect("it is ours")
    });
    assert_eq!(ended.code(), Some(1));
    let log = std::fs::read_to_string(service.folder.path().join("log")).expect("a file");
    assert!(log.contains("a second signal"), "{log}");
}

#[test]
fn burst_of_signals_is_one_request_to_stop() {
    let mut service = Service::new("");
    service.run(None);
    until("a leader", || service.get("/ready").filter(|(code, _)| code.contains("200")));
    for signal in ["-STOP", "-TERM", "-INT", "-HUP", "-CONT"] {
        send_signal(service.processes[0].id(), signal);
    }
    assert!(service.processes[0].wait().expect("it is ours").success());
}

#[test]
fn exit_code_indicates_whether_a_restart_can_help() {
    let service = Service::new("");
    let run = || rivven(&["run", "--config", &service.config()]);
    let correct = std::fs::read_to_string(service.config()).expect("a file");
    for (wrong, reason) in [
        (correct.replace("node_id: 1", "node_id: 2"), "but this is node 2"),
        (correct.replace("data_dir: data", "data_dir: ~/data"), "line 4, cluster.data_dir"),
        (correct.replace("data_dir", "datadir"), "unknown field"),
    ] {
        std::fs::write(service.config(), wrong).expect("a writable folder");
        let ended = run();
        assert_eq!(ended.status.code(), Some(78), "{}", text(&ended.stderr));
        assert!(text(&ended.stderr).contains(reason), "{}", text(&ended.stderr));
    }
    std::fs::write(service.config(), correct).expect("a writable folder");
    std::fs::rename(service.folder.path().join("ca.pem"), service.folder.path().join("away"))
        .expect("it is ours");
    assert_eq!(run().status.code(), Some(1), "the file may come back");
}

/// The system passes only those signals to the first process of a container that it handles.
#[test]
fn command_running_as_pid_1_terminates_on_a_signal() {
    let probe = Command::new("unshare").args(["--pid", "--fork", "true"]).output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        eprintln!("left out: this test needs root and namespaces of processes");
        return;
    }
    let mut service = Service::new("");
    service.run(None);
    until("a leader", || service.get("/ready").filter(|(code, _)| code.contains("200")));
    let mut container = Command::new("unshare");
    container.args(["--pid", "--fork", "--kill-child", PROGRAM, "kv", "watch"]);
    container.args(["--prefix", "a", "--config", &service.config()]);
    service.start(&mut container);
    let unshare = service.processes[1].id().to_string();
    let child = || {
        let children = std::fs::read_to_string(format!("/proc/{unshare}/task/{unshare}/children")).ok()?;
        children.split_whitespace().next()?.parse::<u32>().ok()
    };
    let first = until("the command", child);
    until("its signal handler", || crate::signals::is_in("SigCgt", first, Signal::TERM).then_some(()));
    send_signal(first, "-TERM");
    until("the end of the command", || service.processes[1].try_wait().expect("it is ours"));
}

/// Returns a program of Prometheus, if this machine has it.
fn prometheus(program: &str) -> Option<Command> {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        eprintln!("left out: {program} is not here");
    }
    found.then(|| Command::new(program))
}

/// Values of metrics over time, each of which must cause one alert. The syntax is that of `promtool test rules`.
const CAUSES: &[(&str, &str, &str)] = &[
    ("RivvenNoLeader", "rivven_has_leader", "0x60"),
    ("RivvenPartitionsWithoutLeader", "rivven_partitions_leaderless", "2x60"),
    ("RivvenPartitionsRejectWrites", "rivven_partitions_below_min_in_sync", "1x60"),
    ("RivvenDiskDamaged", "rivven_damage_found_total", "1x60"),
    ("RivvenRecordsNotRepaired", "rivven_damaged_batches", "1x60"),
    ("RivvenDiskFull", "rivven_disk_full", "1x60"),
    ("RivvenCertificateExpires", "rivven_certificate_expires_timestamp_seconds", "7200x60"),
    ("RivvenDataLost", "rivven_alarms_total", "0+1x60"),
    ("RivvenDuplicateId", "rivven_duplicate_ids_total", "0+1x60"),
    ("RivvenStatesDiffer", "rivven_diverged", "1x60"),
    ("RivvenStateUnreadable", "rivven_state_unreadable", "1x60"),
    ("RivvenStateNearLimit", "rivven_state_near_limit", "1x60"),
    ("RivvenStateMachineBehind", "rivven_apply_lag_seconds", "9x60"),
    ("RivvenStateTransferSlow", "rivven_state_fetching", "1x60"),
    ("RivvenNodeDown", "up", "0x60"),
    ("RivvenNodeWithoutLeader", "rivven_has_leader", "0x60"),
    ("RivvenNodeRefused", "rivven_refused", "1x60"),
    ("RivvenAddressConflict", "rivven_address_conflicts", "1x60"),
    ("RivvenPartitionsUnderReplicated", "rivven_partitions_under_replicated", "1x60"),
    ("RivvenDiskSlow", "rivven_messages_stalled_total", "0+9x60"),
    ("RivvenDiskHung", "rivven_problems{kind=\"disk_hung\"}", "1x60"),
    ("RivvenPeerUnreachable", "rivven_problems{kind=\"unanswered\"}", "1x60"),
    ("RivvenGossipBlocked", "rivven_problems{kind=\"gossip_blocked\"}", "1x60"),
    ("RivvenNodeBehind", "rivven_problems{kind=\"follower_behind\"}", "1x60"),
    ("RivvenDatabaseUnreadable", "rivven_problems{kind=\"database_unreadable\"}", "1x60"),
    ("RivvenOtherCluster", "rivven_problems{kind=\"other_cluster\"}", "1x60"),
    ("RivvenMemberSuspended", "rivven_problems{kind=\"suspended\"}", "1x60"),
    ("RivvenLeaderUnstable", "rivven_elections_won_total", "0+1x60"),
    ("RivvenConnectionsDown", "rivven_links{state=\"down\"}", "1x60"),
    ("RivvenCertificateNotRenewed", "rivven_certificate_expires_timestamp_seconds", "200000x200"),
    ("RivvenCertificatesInvalid", "rivven_certificates_invalid", "1x60"),
    ("RivvenPeersTurnedAway", "rivven_turned_away_total{reason=\"expired\"}", "0+60x60"),
    ("RivvenOverloaded", "rivven_answers_dropped_total", "0+60x60"),
    ("RivvenNodeSlow", "rivven_member_health", "5x60"),
    ("RivvenOutputBlocked", "rivven_lines_dropped_total", "0+1x60"),
];

#[test]
fn each_alert_fires_for_the_failure_that_it_names() {
    let rules = text(&rivven(&["monitoring", "alerts"]).stdout);
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert_eq!(alerts, CAUSES.iter().map(|(alert, ..)| *alert).collect::<Vec<_>>(), "each has a cause");
    let Some(mut promtool) = prometheus("promtool") else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let (rules_path, tests) = (folder.path().join("rules.yml"), folder.path().join("tests.yml"));
    std::fs::write(&rules_path, &rules).expect("a writable folder");
    let mut cases = format!("rule_files: [{}]\nevaluation_interval: 1m\ntests:\n", rules_path.display());
    for (alert, metric, values) in CAUSES {
        let labels = match metric.split_once('{') {
            Some((name, labels)) => format!("{name}{{job=\"rivven\", instance=\"one\", {labels}"),
            None => format!("{metric}{{job=\"rivven\", instance=\"one\"}}"),
        };
        let renewed = "{ series: 'rivven_certificates_renewed_total{job=\"rivven\", instance=\"one\"}', values: 0x200 }";
        // The value of the expression is compared with zero alerts, so a test that fails names those that fire.
        cases += &format!(
            "  - name: {alert}\n    interval: 1m\n    input_series:\n      - {{ series: '{labels}', values: {values} }}\n      \
             - {renewed}\n    promql_expr_test:\n      - expr: 'count(ALERTS{{alertname=\"{alert}\", alertstate=\"firing\"}})'\n        \
             eval_time: 80m\n        exp_samples: [{{ labels: '{{}}', value: 1 }}]\n"
        );
    }
    // Values end after an hour, and those of the slow alert after three.
    let cases = cases.replace("x60", "x100");
    // A certificate for an hour is renewed twice, and then no more.
    let expiring = "count(ALERTS{alertname=\"RivvenCertificateExpires\"})";
    let cases = format!(
        "{cases}  - interval: 1m\n    input_series:\n      - series: 'rivven_certificate_expires_timestamp_seconds{{job=\"rivven\"}}'\n        \
         values: 3600x29 5400x29 7200x60\n    promql_expr_test:\n      - {{ expr: '{expiring}', eval_time: 89m }}\n      \
         - {{ expr: '{expiring}', eval_time: 110m, exp_samples: [{{ labels: '{{}}', value: 1 }}] }}\n"
    );
    std::fs::write(&tests, cases).expect("a writable folder");
    let tested = promtool.args(["test", "rules"]).arg(&tests).output().expect("it runs");
    assert!(tested.status.success(), "{}{}", text(&tested.stdout), text(&tested.stderr));
}

#[test]
fn prometheus_reads_a_node_and_answers_all_queries_of_the_dashboard() {
    let dashboard = rivven(&["monitoring", "dashboard"]).stdout;
    let dashboard: serde_json::Value = serde_json::from_slice(&dashboard).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let queries: BTreeSet<&str> =
        panels.iter().filter_map(|panel| panel["targets"][0]["expr"].as_str()).collect();
    assert!(queries.len() > 50, "{}", queries.len());
    let Some(mut prometheus) = prometheus("prometheus") else { return };
    let mut service = Service::new("");
    service.run(None);
    until("a leader", || service.get("/ready").filter(|(code, _)| code.contains("200")));
    let (folder, port) = (service.folder.path().to_owned(), free_address().port());
    let config = format!(
        "global: {{ scrape_interval: 1s }}\nscrape_configs:\n  - job_name: rivven\n    static_configs: [{{ targets: [\"127.0.0.1:{}\"] }}]\n",
        service.metrics
    );
    std::fs::write(folder.join("prometheus.yml"), config).expect("a writable folder");
    prometheus
        .arg(format!("--config.file={}", folder.join("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", folder.join("tsdb").display()))
        .arg(format!("--web.listen-address=127.0.0.1:{port}"));
    service.start(&mut prometheus);
    let server =
        Service { folder: tempfile::tempdir().expect("a folder"), metrics: port, processes: Vec::new() };
    let ask = |query: &str| {
        let query = query.replace("$job", "rivven").replace("$__rate_interval", "10s");
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let (code, body) = server.get(&format!("/api/v1/query?query={encoded}"))?;
        assert!(!code.contains("400"), "{query}: {body}");
        Some(body).filter(|body| body.contains("\"value\""))
    };
    // There are no partitions and no gossip here.
    let missing = [
        "replica",
        "min_in_sync",
        "record_index",
        "gossip",
        "member_",
        "members",
        "probes",
        "suspicions",
        "refutations",
    ];
    for query in queries {
        if missing.iter().any(|part| query.contains(part)) {
            ask(query);
        } else {
            until(query, || ask(query));
        }
    }
}

#[test]
fn authority_without_files_causes_a_warning() {
    let mut service = Service::new("");
    let log = service.folder.path().join("log");
    let mut command = Command::new(PROGRAM);
    command
        .args(["run", "--config", &service.config(), "--authority"])
        .arg(service.folder.path().join("none"));
    command.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap());
    service.processes.push(command.spawn().unwrap());
    until("the warning", || {
        std::fs::read_to_string(&log).unwrap().contains("signs no joining node").then_some(())
    });
}
