//! SWIM members in separate processes, with signals and restarts.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Credentials, Identity, SwimConfig, SwimNode};
use tokio::time::sleep;

use crate::commands::send_signal;
use crate::support::ports::free_address;

const CHILD: &str = "RIVVEN_SWIM_TEST_CHILD";

#[test]
fn a_process_of_the_test_below() {
    let Some(arguments) = std::env::var_os(CHILD) else { return };
    let arguments = arguments.into_string().unwrap();
    let [folder, id, bind, seeds] = <[&str; 4]>::try_from(arguments.split('|').collect::<Vec<_>>()).unwrap();
    let file = |name: String| Path::new(folder).join(name);
    let credentials =
        Credentials::read(&file("ca.pem".into()), &file(format!("{id}.pem")), &file(format!("{id}.key")))
            .unwrap();
    let config = SwimConfig {
        bind_addr: bind.parse().unwrap(),
        known_peers: seeds.split(',').map(|seed| seed.parse().unwrap()).collect(),
        credentials: Some(credentials),
        protocol_period_ms: 100,
        suspect_timeout_ms: 500,
        ..SwimConfig::default()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let node = SwimNode::new(config).await.unwrap();
        loop {
            let members = node.members().await.unwrap();
            let held =
                |member: &rivven_cluster::swim::Member| format!("{}={:?}", member.record.id, member.state);
            let mut held: Vec<String> = members.iter().map(held).collect();
            held.sort();
            let mut out = std::io::stdout().lock();
            writeln!(out, "\nsees {}", held.join(" ")).unwrap();
            out.flush().unwrap();
            drop(out);
            sleep(Duration::from_millis(50)).await;
        }
    });
}

/// Members in separate processes, and the latest report of each one.
struct Processes {
    folder: PathBuf,
    binds: Vec<SocketAddr>,
    running: BTreeMap<usize, Child>,
    seen: BTreeMap<usize, String>,
    reports: mpsc::Receiver<(usize, u32, String)>,
    reporter: mpsc::Sender<(usize, u32, String)>,
}

impl Processes {
    fn start(&mut self, index: usize) {
        let seeds: Vec<String> = self.binds.iter().map(ToString::to_string).collect();
        let arguments =
            format!("{}|{}|{}|{}", self.folder.display(), index + 1, self.binds[index], seeds.join(","));
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "swim::a_process_of_the_test_below", "--nocapture"])
            .env(CHILD, arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let output = child.stdout.take().unwrap();
        let reporter = self.reporter.clone();
        let id = child.id();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if let Some(seen) = line.strip_prefix("sees ") {
                    let _ = reporter.send((index, id, seen.to_owned()));
                }
            }
        });
        self.seen.remove(&index);
        self.running.insert(index, child);
    }

    fn signal(&self, index: usize, signal: &str) {
        send_signal(self.running[&index].id(), signal);
    }

    fn kill(&mut self, index: usize) {
        let mut child = self.running.remove(&index).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        self.seen.remove(&index);
    }

    /// Waits until all `observers` report exactly this.
    fn until(&mut self, observers: &[usize], expected: &str) {
        let agrees = |seen: &BTreeMap<usize, String>| {
            observers.iter().all(|observer| seen.get(observer).is_some_and(|seen| seen == expected))
        };
        self.seen.clear();
        while !agrees(&self.seen) {
            let report = self.reports.recv_timeout(Duration::from_secs(60));
            let (index, id, seen) = report.unwrap_or_else(|_| panic!("silence; last seen {:?}", self.seen));
            if self.running.get(&index).is_some_and(|child| child.id() == id) {
                self.seen.insert(index, seen);
            }
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn processes_survive_signals_and_restarts_and_agree() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::generate("test").unwrap();
    authority.write(folder.path()).unwrap();
    let mut binds = Vec::new();
    for id in 1..=3 {
        let identity = Identity {
            caller: Caller::Node(NodeId::new(id).unwrap()),
            cluster: "development".parse().unwrap(),
        };
        authority.issue_files(&identity, folder.path(), &id.to_string()).unwrap();
        binds.push(free_address());
    }
    let (reporter, reports) = mpsc::channel();
    let running = BTreeMap::new();
    let seen = BTreeMap::new();
    let mut all = Processes { folder: folder.path().to_owned(), binds, running, seen, reports, reporter };
    for index in 0..3 {
        all.start(index);
    }
    all.until(&[0, 1, 2], "1=Alive 2=Alive 3=Alive");
    for index in 0..3 {
        let others: Vec<usize> = (0..3).filter(|other| *other != index).collect();
        let without =
            [1, 2, 3].map(|id| format!("{id}={}", if id == index + 1 { "Dead" } else { "Alive" })).join(" ");
        all.signal(index, "-STOP");
        all.until(&others, &without);
        all.signal(index, "-CONT");
        all.until(&[0, 1, 2], "1=Alive 2=Alive 3=Alive");
        all.kill(index);
        all.until(&others, &without);
        all.start(index);
        all.until(&[0, 1, 2], "1=Alive 2=Alive 3=Alive");
    }
}
