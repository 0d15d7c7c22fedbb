//! The example `http_service`, as three processes that are restarted under load.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::ports::free_address;
use crate::support::{Nodes, PATIENCE};

const WRITERS: usize = 6;

/// Returns the status and the body, or `None` if the server has not accepted the request.
fn request(address: SocketAddr, method: &str, counter: usize) -> Option<(String, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    let mut answer = String::new();
    let request = format!("{method} /counters/{counter} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.to_owned(), body.to_owned()))
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "waited in vain until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Starts a process, which appends its output to that of the others.
fn start(nodes: &mut Nodes, node: u64, address: SocketAddr) {
    let example = Path::new(env!("CARGO_BIN_EXE_rivven-cluster")).with_file_name("examples/http_service");
    let output = File::options().create(true).append(true).open(nodes.folder.path().join("output")).unwrap();
    let child = Command::new(example).args([nodes.config(node), address.to_string()]).stdout(output).spawn();
    nodes.processes.insert(node, child.expect("the example is built"));
}

/// Returns the fencing token of each report so far.
fn tokens(nodes: &Nodes) -> Vec<u64> {
    let output = fs::read_to_string(nodes.folder.path().join("output")).unwrap();
    output.lines().filter_map(|line| line.strip_prefix("report ")?.split(':').next()?.parse().ok()).collect()
}

/// Adds to one counter at all addresses in turn. Its value shows that exactly the accepted requests were applied.
fn write(counter: usize, addresses: [SocketAddr; 3], accepted: &AtomicU64, stops: &AtomicBool) {
    for address in addresses.into_iter().cycle().skip(counter).take_while(|_| !stops.load(SeqCst)) {
        if let Some(answer) = request(address, "POST", counter) {
            assert_eq!(answer, ("200".to_owned(), (accepted.fetch_add(1, SeqCst) + 1).to_string()));
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// Stops the writers, also after a failed assertion.
struct Stops<'a>(&'a AtomicBool);

impl Drop for Stops<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn rolling_restart_under_load_fails_no_accepted_request() {
    let mut nodes = Nodes::prepare("");
    let addresses = [(); 3].map(|()| free_address());
    for (node, address) in (1..).zip(addresses) {
        nodes.configure(node, &Vec::from_iter((1..=3).filter(|peer| *peer != node)));
        start(&mut nodes, node, address);
    }
    let serves = |address| wait_until("it serves", || request(address, "GET", 0).is_some());
    addresses.into_iter().for_each(serves);
    let accepted = [(); WRITERS].map(|()| AtomicU64::new(0));
    let stops = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stops = Stops(&stops);
        for (counter, accepted) in accepted.iter().enumerate() {
            let stops = &stops;
            scope.spawn(move || write(counter, addresses, accepted, stops));
        }
        for (node, address) in (1..).zip(addresses) {
            let before = accepted[0].load(SeqCst);
            wait_until("the load runs", || accepted[0].load(SeqCst) > before + 20);
            let process = nodes.processes.get_mut(&node).unwrap();
            kill_process(Pid::from_child(process), Signal::TERM).unwrap();
            assert!(process.wait().unwrap().success());
            let reports = tokens(&nodes).len();
            wait_until("another process reports", || tokens(&nodes).len() > reports);
            start(&mut nodes, node, address);
            serves(address);
        }
    });
    for (counter, accepted) in accepted.iter().enumerate() {
        let expected = Some(("200".to_owned(), accepted.load(SeqCst).to_string()));
        for address in addresses {
            wait_until("each cache has each counter", || request(address, "GET", counter) == expected);
        }
    }
    let tokens = tokens(&nodes);
    assert!(
        tokens.is_sorted() && tokens.first() < tokens.last(),
        "one process reports at a time: {tokens:?}"
    );
}
