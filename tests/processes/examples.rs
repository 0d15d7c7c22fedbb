//! The examples that use sockets, run as real processes on the loopback interface.
//!
//! Cargo does not build the examples for a single test target, so first run `cargo build --examples`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{fs, iter, thread};

use rivven_cluster::id::PeerName;
use rivven_cluster::kv::Range;
use tempfile::TempDir;

use crate::support::PROGRAM;
use crate::tcp_client;

/// Maximum duration of a test.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The examples are built beside this binary, which need not be [`PROGRAM`].
const BINARY: &str = env!("CARGO_BIN_EXE_rivven-cluster");
/// The example, and the one of release 0.1.3, which drives `Node`.
const TCP_NODES: [&str; 2] = ["tcp_node", "released_tcp_node"];

#[test]
fn tcp_node_keeps_acknowledged_writes_and_records_after_sigkill() {
    let mut nodes = Processes::new("tcp_node");
    nodes.start_nodes();
    nodes.request("put tea green", "committed");
    nodes.request("create orders", "committed");
    nodes.request("produce orders oolong", "Produced");
    nodes.kill_all();

    nodes.start_nodes();
    assert_eq!(nodes.request("get tea", "value"), "value: green");
    nodes.request("produce orders sencha", "Produced");
    let records = nodes.request("consume orders", "records");
    assert!(records.starts_with(r#"records: [b"oolong""#) && records.ends_with(r#"b"sencha"]"#), "{records}");
}

/// The second restart reads what was appended after the first one had dropped the torn tail.
#[test]
fn released_tcp_node_keeps_acknowledged_writes_after_sigkill_with_a_torn_tail() {
    let mut nodes = Processes::new("released_tcp_node");
    nodes.start_nodes();
    nodes.request("put tea green", "committed");
    nodes.kill_all();

    for id in 1..=3 {
        let mut bytes = fs::read(nodes.log(id)).expect("a log");
        // The header of a frame, and the first bytes of its body.
        bytes.extend_from_within(..20);
        fs::write(nodes.log(id), bytes).expect("a writable log");
    }
    nodes.start_nodes();
    assert_eq!(nodes.request("get tea", "value"), "value: green");
    nodes.request("put tea black", "committed");
    nodes.kill_all();

    nodes.start_nodes();
    assert_eq!(nodes.request("get tea", "value"), "value: black");
}

#[test]
fn tcp_node_fails_over_when_the_leader_is_killed() {
    for mut nodes in TCP_NODES.map(Processes::new) {
        nodes.start_nodes();
        nodes.request("put tea green", "committed");
        nodes.kill(nodes.leader.expect("a leader has committed the command"));
        nodes.request("put milk none", "committed");
        assert_eq!(nodes.request("get tea", "value"), "value: green");
    }
}

#[test]
fn released_tcp_node_does_not_start_on_a_damaged_log() {
    let mut nodes = Processes::new("released_tcp_node");
    // Without followers, both commands must be in this node's file.
    nodes.start(1, ["1".to_owned(), nodes.log(1), nodes.address(1)]);
    nodes.request("put tea green", "committed");
    nodes.request("put tea black", "committed");
    nodes.kill_all();

    let mut bytes = fs::read(nodes.log(1)).expect("a log");
    let value = bytes.windows(5).position(|window| window == b"green").expect("the first value");
    bytes[value] ^= 1;
    fs::write(nodes.log(1), bytes).expect("a writable log");
    nodes.start(1, ["1".to_owned(), nodes.log(1), nodes.address(1)]);
    nodes.wait_for(&[(1, "is damaged")]);
}

#[test]
fn tcp_node_rejects_a_file_that_another_process_uses() {
    for mut nodes in TCP_NODES.map(Processes::new) {
        nodes.start(1, ["1".to_owned(), nodes.log(1), nodes.address(1)]);
        nodes.request("put tea green", "committed");
        nodes.start(2, ["2".to_owned(), nodes.log(1), nodes.address(2)]);
        nodes.wait_for(&[(2, "is in use")]);
        nodes.request("put tea black", "committed");
        nodes.kill_all();

        nodes.start(1, ["1".to_owned(), nodes.log(1), nodes.address(1)]);
        assert_eq!(nodes.request("get tea", "value"), "value: black");
    }
}

#[test]
fn tcp_node_serves_a_watch_a_lock_and_a_slow_state_machine_without_an_election() {
    let mut nodes = Processes::new("tcp_node");
    nodes.start_nodes();
    nodes.request("put tea green", "committed");
    let addresses: Vec<PeerName> = nodes.addresses.values().map(|address| address.parse().unwrap()).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _inside = runtime.enter();
    let (holder, _) = tcp_client::connect(addresses.clone(), 1);
    let (waiter, requests) = tcp_client::connect(addresses.clone(), 2);
    let terms = async || {
        let mut terms = Vec::new();
        for address in &addresses {
            terms.push(holder.status(address).await.unwrap().raft.unwrap().term);
        }
        terms
    };
    let lifetime = Duration::from_secs(60);
    let guard = runtime.block_on(holder.lock("kettle", lifetime)).unwrap();
    let mut watch = runtime.block_on(waiter.watch(Range::key("tea"), None)).unwrap();
    let watching = tokio::spawn(async move { watch.next().await });
    let locking = tokio::spawn(async move { waiter.lock("kettle", lifetime).await });
    let before = runtime.block_on(terms());

    // This is more than twice the longest election timeout.
    nodes.request("sleep 2500", "committed");
    assert_eq!(runtime.block_on(terms()), before);

    // A node that did not hold the two queries would answer hundreds of them in this time.
    let sent = requests.load(Ordering::Relaxed);
    thread::sleep(Duration::from_secs(1));
    let further = requests.load(Ordering::Relaxed) - sent;
    assert!(further < 20, "{further} requests");
    assert!(!watching.is_finished() && !locking.is_finished());

    nodes.request("put tea black", "committed");
    let changes = runtime.block_on(watching).unwrap().unwrap().changes;
    assert_eq!(changes.iter().map(|change| &change.key[..]).collect::<Vec<_>>(), [b"tea"]);
    let token = guard.token();
    runtime.block_on(guard.release()).unwrap();
    assert!(runtime.block_on(locking).unwrap().unwrap().token() > token);
}

#[test]
fn tcp_node_shuts_down_gracefully() {
    let mut nodes = Processes::new("tcp_node");
    nodes.start_nodes();
    nodes.request("put tea green", "committed");
    let mut leader = nodes.running.remove(&nodes.leader.take().unwrap()).unwrap();
    writeln!(leader.stdin.as_ref().unwrap(), "quit").unwrap();
    assert!(leader.wait().unwrap().success());
    assert_eq!(nodes.request("get tea", "value"), "value: green");
}

#[test]
fn own_loop_of_the_last_release_still_works() {
    let example = Path::new(BINARY).with_file_name("examples/released_own_loop");
    let output = Command::new(example).output().expect("it is built");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("command 4 is committed"), "{output:?}");
}

#[test]
fn udp_swim_members_meet_and_report_a_killed_member_dead() {
    let mut members = Processes::new("udp_swim");
    for id in 1..=3 {
        let seed = (id != 1).then(|| members.address(1));
        members.start(id, [id.to_string(), members.address(id)].into_iter().chain(seed));
    }
    let [one, two, three] = ["Joined(NodeId(1))", "Joined(NodeId(2))", "Joined(NodeId(3))"];
    members.wait_for(&[(1, two), (1, three), (2, one), (2, three), (3, one), (3, two)]);
    members.kill(1);
    members.wait_for(&[(2, "Dead(NodeId(1))"), (3, "Dead(NodeId(1))")]);
}

#[test]
fn swim_node_members_meet_and_report_a_killed_member_dead() {
    let mut members = Processes::new("swim_node");
    let directory = members.directory.path().display().to_string();
    let certs = ["certs", "--cluster", "demo", "--nodes", "1,2", "--out", &directory];
    let output = Command::new(PROGRAM).args(certs).output().expect("the binary runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let first = members.address(1);
    let second = members.address(2);
    members.start(1, [&directory, "1", &first].map(str::to_owned));
    members.start(2, [&directory, "2", &second, &first].map(str::to_owned));
    members.wait_for(&[(1, &format!("{second} is Alive")), (2, &format!("{first} is Alive"))]);
    members.kill(2);
    members.wait_for(&[(1, &format!("{second} is Dead"))]);
}

#[test]
fn membership_chapter_shows_swim_node_verbatim() {
    let chapter = include_str!("../../docs/develop/gossip.md");
    let example = include_str!("../../examples/swim_node.rs");
    let (_, code) = example.split_once("\n\n").expect("a blank line follows the module comment");
    assert!(chapter.contains(code), "copy examples/swim_node.rs into docs/develop/gossip.md");
}

#[test]
fn jobs_retries_a_failed_job_with_a_timer() {
    let output =
        Command::new(Path::new(BINARY).with_file_name("examples/jobs")).output().expect("it is built");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("after 1s, it takes `peel potatoes` again"),
        "{output:?}"
    );
}

#[test]
fn disk_store_survives_sigkill_a_lost_database_and_the_loss_of_all_nodes() {
    let mut nodes = Processes::new("disk_store");
    let root = nodes.directory.path().to_owned();
    let directory = |node: u64| root.join(node.to_string()).display().to_string();
    let run = |program: &Path, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).output().expect("it is built");
        let text = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
        if output.status.success() { Ok(text.trim().to_owned()) } else { Err(text) }
    };
    let example = Path::new(BINARY).with_file_name("examples/disk_store");
    let store = |node, arguments: &[&str]| run(&example, &[&[directory(node).as_str()], arguments].concat());
    let stock = |arguments: &[&str]| run(Path::new(PROGRAM), arguments);
    let config = |node| format!("{}/node.yaml", directory(node));
    let start = |nodes: &mut Processes, node| {
        nodes.start(node, [directory(node), "run".to_owned()]);
        while let Err(reason) = stock(&["status", "--config", &config(node), "--ready"]) {
            nodes.assert_runs(node, &reason);
        }
    };
    let first = nodes.address(1);
    let made = stock(&["init", "--cluster", "prod", "--address", &first, "--folder", &directory(1)])
        .expect("a new cluster");
    let token = made.split_whitespace().skip_while(|word| *word != "--token").nth(1).expect("a token");
    start(&mut nodes, 1);
    assert_eq!(store(1, &["add", "cups", "2"]), Ok("2".to_owned()));
    for node in 2..=3 {
        let address = nodes.address(node);
        stock(&["join", &first, "--token", token, "--address", &address, "--folder", &directory(node)])
            .expect("it joins");
        start(&mut nodes, node);
    }
    nodes.kill(3);
    fs::remove_file(root.join("3/state.redb")).expect("a database");
    assert!(store(3, &["verify"]).is_err_and(|error| error.contains("the database is empty")));
    start(&mut nodes, 3);
    nodes.kill(1);
    assert_eq!(store(3, &["add", "cups", "3"]), Ok("5".to_owned()));

    let backup = root.join("backup").display().to_string();
    let data = format!("{}/data", directory(1));
    let refused =
        stock(&["backup", "--data-dir", &data, "--cluster", "prod", "--node", "1", "--out", &backup]);
    assert!(refused.is_err_and(|error| error.contains("keeps its state in a database")));
    store(1, &["backup", &backup]).expect("a backup");
    start(&mut nodes, 1);
    assert_eq!(store(1, &["get", "cups"]), Ok("5".to_owned()));
    let online = root.join("online").display().to_string();
    stock(&["backup", "--config", &config(1), "--addresses", &nodes.address(3), "--out", &online])
        .expect("a backup");
    for (file, cups) in [(backup, "2"), (online, "5")] {
        nodes.kill_all();
        fs::remove_dir_all(root.join("1/data")).expect("a data directory");
        store(1, &["restore", &file]).expect("a restore");
        start(&mut nodes, 1);
        assert_eq!(store(1, &["get", "cups"]), Ok(cups.to_owned()));
    }
}

/// The ID of a process, and a line that it has printed.
type Line = (u64, String);

/// Up to three processes of one example. Dropping it kills them.
struct Processes {
    example: &'static str,
    directory: TempDir,
    addresses: BTreeMap<u64, String>,
    running: BTreeMap<u64, Child>,
    lines: (Sender<Line>, Receiver<Line>),
    /// The `tcp_node` that has won the election of `term`.
    leader: Option<u64>,
    /// The highest term that had a leader. Lines of different processes can arrive in any order.
    term: u64,
    deadline: Instant,
}

impl Processes {
    fn new(example: &'static str) -> Processes {
        let free = iter::repeat_with(crate::support::ports::free_address)
            .filter(|address| TcpListener::bind(address).is_ok());
        Processes {
            example,
            directory: tempfile::tempdir().expect("a directory"),
            addresses: (1..=3).zip(free.map(|address| address.to_string())).collect(),
            running: BTreeMap::new(),
            lines: mpsc::channel(),
            leader: None,
            term: 0,
            deadline: Instant::now() + TIMEOUT,
        }
    }

    fn address(&self, id: u64) -> String {
        self.addresses[&id].clone()
    }

    fn log(&self, id: u64) -> String {
        self.directory.path().join(format!("node{id}.log")).display().to_string()
    }

    fn start_nodes(&mut self) {
        for id in 1..=3 {
            self.start_node(id);
        }
    }

    fn start_node(&mut self, id: u64) {
        let mut arguments = vec![id.to_string(), self.log(id), self.address(id)];
        arguments.extend((1..=3).filter(|peer| *peer != id).map(|peer| self.address(peer)));
        self.start(id, arguments);
    }

    fn start(&mut self, id: u64, arguments: impl IntoIterator<Item = String>) {
        let path = Path::new(BINARY).with_file_name("examples").join(self.example);
        let mut command = Command::new(&path);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| {
            panic!("cannot run {}: {error}; run `cargo build --examples`", path.display())
        });
        self.forward(id, child.stdout.take().expect("a pipe"));
        self.forward(id, child.stderr.take().expect("a pipe"));
        self.running.insert(id, child);
    }

    fn forward(&self, id: u64, pipe: impl Read + Send + 'static) {
        let mut lines = BufReader::new(pipe).lines().map_while(Result::ok);
        let sender = self.lines.0.clone();
        thread::spawn(move || lines.try_for_each(|line| sender.send((id, line))));
    }

    /// Fails with the output of all processes if this one has ended, or the test has timed out.
    fn assert_runs(&mut self, id: u64, awaited: &str) {
        let status = self.running.get_mut(&id).expect("a started process").try_wait().expect("a child");
        if status.is_some() || Instant::now() >= self.deadline {
            while let Ok((id, line)) = self.lines.1.recv_timeout(Duration::from_millis(10)) {
                println!("{id}: {line}");
            }
            panic!("process {id} has the exit status {status:?}: {awaited}");
        }
    }

    /// Kills a process with SIGKILL.
    fn kill(&mut self, id: u64) {
        let mut child = self.running.remove(&id).expect("a running process");
        _ = child.kill();
        _ = child.wait();
        self.leader.take_if(|leader| *leader == id);
    }

    /// Kills all processes, and discards their unread output.
    fn kill_all(&mut self) {
        while let Some(&id) = self.running.keys().next() {
            self.kill(id);
        }
        self.lines = mpsc::channel();
    }

    fn next_line(&self, awaited: &str) -> Line {
        let left = self.deadline.checked_duration_since(Instant::now());
        let line = left.and_then(|left| self.lines.1.recv_timeout(left).ok());
        let (id, line) = line.unwrap_or_else(|| panic!("timed out waiting for {awaited}"));
        println!("{id}: {line}");
        (id, line)
    }

    /// Waits until each of these processes has printed a line with its text, in any order.
    fn wait_for(&self, expected: &[(u64, &str)]) {
        let mut missing = BTreeSet::from_iter(expected);
        while !missing.is_empty() {
            let (id, line) = self.next_line(&format!("{missing:?}"));
            missing.retain(|(process, text)| *process != id || !line.contains(text));
        }
    }

    /// Sends a command to the leader, and retries after errors. Returns the reply, which contains `success`.
    fn request(&mut self, command: &str, success: &str) -> String {
        let mut asked = None;
        loop {
            if let (None, Some(leader)) = (asked, self.leader) {
                let stdin = self.running[&leader].stdin.as_ref();
                writeln!(stdin.expect("a pipe"), "{command}").expect("a running process");
                asked = Some(leader);
            }
            let (id, line) = self.next_line(&format!("the reply to `{command}`"));
            if line.contains("role: Leader") && self.running.contains_key(&id) {
                let term =
                    line.split_once("Term(").and_then(|(_, rest)| rest.split_once(')')?.0.parse().ok());
                let term = term.expect("the event has a term");
                if term >= self.term {
                    self.leader = Some(id);
                    self.term = term;
                }
            } else if asked == Some(id) && line.starts_with("error") {
                asked = None;
            } else if asked == Some(id) && line.contains(success) {
                return line;
            }
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.kill_all();
    }
}
