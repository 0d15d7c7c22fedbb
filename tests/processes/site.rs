//! A cluster that is set up as the manual does it: with `init` and `join`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::commands::{send_signal, succeeded, succeeds, with_input};
use crate::support::ports::free_address;
use crate::support::{Nodes, PROGRAM, rivven, text};
use crate::waiting::{retry, until_json};

/// Directories `n1` to `n5`, each with its own port, and one for metrics. A number names a host, whatever the ID of its node.
pub struct Site {
    pub nodes: Nodes,
    pub metrics: BTreeMap<u64, u16>,
}

pub fn token_in(printed: &str) -> String {
    printed.split_whitespace().find(|word| word.starts_with("rivven1-")).unwrap().to_owned()
}

/// Requests a path from a port of this host, and returns the first line of the response and its body.
pub fn http_get(port: u16, path: &str) -> Option<(String, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    // Version 1.0 has no chunks.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: test\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.lines().next()?.to_owned(), body.to_owned()))
}

impl Site {
    /// Runs `init` for node 1, and returns its token, too.
    pub fn init() -> (Site, String) {
        let metrics = (1..=5).map(|host| (host, free_address().port())).collect();
        let site = Site { nodes: Nodes::prepare_up_to(5, ""), metrics };
        let printed = site.set_up(1, &["init", "--cluster", "prod"]);
        (site, token_in(&printed))
    }

    /// Runs nodes 1 to 3 as voters.
    pub fn of_three() -> Site {
        let (mut site, token) = Site::init();
        site.start_three(&token);
        site
    }

    pub fn start_three(&mut self, token: &str) {
        self.run(1);
        for node in [2, 3] {
            self.join(node, token);
            self.spawn(node);
        }
        for node in [2, 3] {
            self.command(node, &["status", "--ready"]);
        }
    }

    pub fn path(&self, host: u64, name: &str) -> String {
        self.nodes.path(&format!("n{host}/{name}"))
    }

    pub fn config(&self, host: u64) -> String {
        self.path(host, "node.yaml")
    }

    pub fn address(&self, host: u64) -> String {
        format!("127.0.0.1:{}", self.nodes.ports[&host])
    }

    pub fn spawn(&mut self, host: u64) {
        self.spawn_with(host, Command::new(PROGRAM));
    }

    /// Starts a node with a command that runs the program.
    pub fn spawn_with(&mut self, host: u64, mut command: Command) {
        let process = command.args(["run", "--config", &self.config(host)]).stdout(Stdio::null()).spawn();
        self.nodes.processes.insert(host, process.unwrap());
    }

    /// Starts a node, and returns its status once it is ready.
    pub fn run(&mut self, host: u64) -> Value {
        self.spawn(host);
        until_json(&["status", "--ready"], &self.config(host), |status| status["raft"]["leader"].is_u64())
    }

    /// Shuts a node down gracefully.
    pub fn stop(&mut self, host: u64) {
        send_signal(self.nodes.processes[&host].id(), "-TERM");
        assert_eq!(self.nodes.ends(host), Some(0));
    }

    pub fn join(&self, host: u64, token: &str) {
        self.set_up(host, &["join", &self.address(1), "--token", token]);
    }

    /// Runs `join` with a new token, and returns its output.
    pub fn join_with(&self, host: u64, options: &[&str]) -> String {
        let token = token_in(&self.command(1, &["token", "create"]));
        self.set_up(host, &[&["join", &self.address(1), "--token", &token], options].concat())
    }

    fn set_up(&self, host: u64, command: &[&str]) -> String {
        let metrics = format!("127.0.0.1:{}", self.metrics[&host]);
        let place =
            ["--address", &self.address(host), "--folder", &self.path(host, ""), "--metrics", &metrics];
        succeeds(&[command, &place].concat())
    }

    /// Repeats a command with the file of a host until it succeeds, and returns its output.
    pub fn command(&self, host: u64, arguments: &[&str]) -> String {
        retry(|| {
            let output = rivven(&[arguments, &["--config", &self.config(host)]].concat());
            let printed = text(&output.stdout);
            if output.status.success() { Ok(printed) } else { Err(printed + &text(&output.stderr)) }
        })
    }

    /// Writes lines to a topic.
    pub fn produce(&self, topic: &str, lines: &str) {
        succeeded(&with_input(["produce", topic, "--config", &self.config(1)], lines.as_bytes()));
    }

    /// Waits until `health` names a problem, and returns it.
    pub fn problem(&self, host: u64, kind: &str) -> Value {
        let find =
            |health: &Value| health["problems"].as_array()?.iter().find(|it| it["kind"] == kind).cloned();
        find(&until_json(&["health", "--timeout", "2"], &self.config(host), |health| find(health).is_some()))
            .unwrap()
    }

    /// Copies the directory of a stopped node, and gives the copy the ports of its new host.
    pub fn copy(&self, from: u64, to: u64) {
        assert!(
            Command::new("cp")
                .args(["-a", &self.path(from, ""), &self.path(to, "")])
                .status()
                .unwrap()
                .success()
        );
        let mut file = fs::read_to_string(self.config(to)).unwrap();
        let ports = |host| [self.nodes.ports[&host], self.nodes.ports[&host] + 1000, self.metrics[&host]];
        for (old, new) in ports(from).into_iter().zip(ports(to)) {
            file = file.replace(&old.to_string(), &new.to_string());
        }
        fs::write(self.config(to), file).unwrap();
    }

    /// Restores a backup with the CA of node 1.
    pub fn restore(&self, backup: &str, host: u64, address: &str, options: &[&str]) {
        let restore =
            ["restore", "--from", backup, "--authority", &self.path(1, "authority"), "--unsafe", "--yes"];
        succeeds(
            &[&restore[..], &["--folder", &self.path(host, ""), "--address", address], options].concat(),
        );
    }
}
