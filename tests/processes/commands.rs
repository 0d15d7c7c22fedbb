//! Runs commands of the binary, and sends signals to processes.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

use crate::support::ports::free_address;
use crate::support::{Nodes, PATIENCE, PROGRAM, rivven, text};
use crate::waiting::until;

impl Nodes {
    /// Runs a command that must succeed with a node's configuration file, and returns its output.
    #[track_caller]
    pub fn shown(&self, arguments: &[&str], by: u64) -> String {
        succeeds(&[arguments, &["--config", &self.config(by)]].concat())
    }
}

/// Creates a directory with certificates and `1.yaml`, which ends with `more`. Returns it and the metrics port.
pub fn prepare_node(more: &str) -> (tempfile::TempDir, u16) {
    let folder = tempfile::tempdir().expect("a folder");
    certs(folder.path());
    let port = free_address().port();
    let metrics = free_address().port();
    let text = format!(
        "cluster:\n  node_id: 1\n  bind_address: \"127.0.0.1:{port}\"\n  data_dir: data\n  \
         metrics_address: \"127.0.0.1:{metrics}\"\n  tls: {{ca: ca.pem, cert: node-1.pem, key: node-1.key}}\n{more}"
    );
    std::fs::write(folder.path().join("1.yaml"), text).expect("a writable folder");
    (folder, metrics)
}

/// Creates the certificates for node 1.
pub fn certs(folder: &Path) {
    succeeds(&["certs", "--cluster", "prod", "--out", &folder.display().to_string(), "--nodes", "1"]);
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub fn succeeds(arguments: &[&str]) -> String {
    succeeded(&rivven(arguments))
}

/// Checks that a command has succeeded, and returns its output.
#[track_caller]
pub fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

/// Runs a command with these bytes as its input, and waits until it ends.
pub fn with_input(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>, input: &[u8]) -> Output {
    let mut process = Command::new(PROGRAM)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program runs");
    process.stdin.take().expect("piped").write_all(input).expect("it reads");
    process.wait_with_output().expect("it ends")
}

/// Sends a signal, such as `-TERM`, to a process that must exist.
pub fn send_signal(process: u32, signal: &str) {
    assert!(Command::new("kill").args([signal, &process.to_string()]).status().expect("kill runs").success());
}

/// A command that runs beside the test. It is killed when this value is dropped.
pub struct Beside {
    pub process: Child,
    pub lines: Receiver<String>,
}

impl Drop for Beside {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Beside {
    pub fn start(arguments: &[&str]) -> Beside {
        let mut process = Command::new(PROGRAM)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program runs");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).take_while(|line| sender.send(line.clone()).is_ok()).count()
        });
        Beside { process, lines }
    }

    /// Returns the next line of the output.
    pub fn line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).expect("a line")
    }

    /// Ends the input of the process.
    pub fn release(&mut self) {
        drop(self.process.stdin.take());
    }

    pub fn signal(&self, signal: &str) {
        send_signal(self.process.id(), signal);
    }

    /// Waits until the process ends, and returns its exit code.
    pub fn ends(&mut self) -> Option<i32> {
        until("the exit", || self.process.try_wait().expect("it is ours")).code()
    }
}
