//! What supervisors see of a node: exit codes, checks over HTTP, and messages to systemd.

use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use crate::commands::{prepare_node, send_signal, succeeds};
use crate::site::http_get;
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
        http_get(self.metrics, path)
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
    assert_eq!(alive, ("HTTP/1.0 200 OK".to_owned(), "OK\n".to_owned()));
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
