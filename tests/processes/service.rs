//! A node as a service: its metrics, log and status, its behavior when the host limits it, and its exit. Real
//! processes, files and signals.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex};

use crate::commands::{certs, prepare_node, send_signal, succeeds};
use crate::support::{PATIENCE, PROGRAM, rivven, text};
use crate::waiting::{retry, until_json};

/// A node process, which is its own cluster.
struct Service {
    folder: tempfile::TempDir,
    metrics: u16,
    process: Option<Child>,
    heard: Heard,
}

/// Output of a process, and a signal for new output.
#[derive(Clone, Default)]
struct Heard(Arc<(Mutex<Said>, Condvar)>);

/// Output of both pipes so far.
#[derive(Default)]
struct Said {
    printed: Vec<u8>,
    logged: Vec<u8>,
    /// Number of pipes that have ended.
    ended: usize,
}

impl Heard {
    /// Reads a pipe in a thread, and appends its output to the buffer that `keep` selects.
    fn listen(&self, mut pipe: impl std::io::Read + Send + 'static, keep: fn(&mut Said) -> &mut Vec<u8>) {
        let heard = self.clone();
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(length @ 1..) = pipe.read(&mut piece) {
                heard.note(|said| keep(said).extend_from_slice(&piece[..length]));
            }
            heard.note(|said| said.ended += 1);
        });
    }

    fn note(&self, change: impl FnOnce(&mut Said)) {
        change(&mut self.0.0.lock().expect("nobody panics with it"));
        self.0.1.notify_all();
    }

    /// Waits until the output fulfils `has_said`, or both pipes have ended. Returns whether it does, and the log.
    fn until(&self, has_said: impl Fn(&Said) -> bool) -> (bool, String) {
        let (said, news) = &*self.0;
        let said = said.lock().expect("nobody panics with it");
        let goes_on = |said: &mut Said| !has_said(said) && said.ended < 2;
        let (said, waited) = news.wait_timeout_while(said, PATIENCE, goes_on).expect("nobody panics with it");
        let log = text(&said.logged);
        assert!(!waited.timed_out(), "it goes on and on: {log}");
        (has_said(&said), log)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Service {
    fn new(more: &str) -> Service {
        let (folder, metrics) = prepare_node(more);
        Service { folder, metrics, process: None, heard: Heard::default() }
    }

    fn config(&self) -> String {
        self.folder.path().join("1.yaml").display().to_string()
    }

    /// Starts the node with limits that the shell sets, such as `ulimit -n 20`.
    fn start(&mut self, limits: &str) {
        let run = format!("{limits}\nexec \"$0\" run --config \"$1\"");
        let process = Command::new("sh")
            .args(["-c", &run, PROGRAM, &self.config()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut process = process.expect("there is a shell");
        self.heard = Heard::default();
        self.heard.listen(process.stdout.take().expect("a pipe"), |said| &mut said.printed);
        self.heard.listen(process.stderr.take().expect("a pipe"), |said| &mut said.logged);
        self.process = Some(process);
    }

    /// Waits until the log contains this text.
    fn until_it_says(&self, what: &str) {
        let (has_said, log) = self.heard.until(|said| text(&said.logged).contains(what));
        assert!(has_said, "{what:?} is not in {log:?}");
    }

    /// Waits until the process ends, and returns its exit code and its log. Returns `None` if it prints `instead`
    /// first.
    fn ended_or(&mut self, instead: &str) -> Option<(Option<i32>, String)> {
        let (has_said, log) =
            self.heard.until(|said| !instead.is_empty() && text(&said.printed).contains(instead));
        if has_said {
            return None;
        }
        let status = self.process.take().expect("it was started").wait().expect("it is ours");
        Some((status.code(), log))
    }

    /// Waits until the process ends, and returns its exit code and its log.
    fn ended(&mut self) -> (Option<i32>, String) {
        self.ended_or("").expect("there is nothing else to wait for")
    }

    fn signal(&self, name: &str) {
        send_signal(self.process.as_ref().expect("it was started").id(), name);
    }

    fn terminate(&mut self) -> (Option<i32>, String) {
        self.signal("-TERM");
        self.ended()
    }

    /// Waits until the node reports that it is the leader.
    fn until_it_leads(&self) {
        until_json(&["status"], &self.config(), |status| status["raft"]["role"] == "Leader");
    }

    fn scrape(&self) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.metrics)).expect("it listens");
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("it is asked");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("it answers");
        answer
    }
}

#[test]
fn metrics_can_be_scraped_with_their_help_text() {
    let mut service = Service::new("");
    service.start("");
    service.until_it_leads();
    let answer = retry(|| {
        let answer = service.scrape();
        if answer.contains("\nrivven_is_leader 1\n") { Ok(answer) } else { Err(answer) }
    });
    assert!(answer.contains("# HELP rivven_term the Raft term\n"), "{answer}");
    let (code, _) = service.terminate();
    assert_eq!(code, Some(0), "it ends in order");
}

#[test]
fn log_output_respects_the_level_and_includes_node_and_term() {
    for (asked, is_said) in [("RUST_LOG=rivven_cluster=debug", true), ("RUST_LOG=error", false)] {
        let mut service = Service::new("");
        service.start(&format!("export {asked}"));
        service.until_it_leads();
        let (code, said) = service.terminate();
        assert_eq!(code, Some(0), "{said}");
        assert_eq!(said.contains("node{id=1}:raft{term="), is_said, "{asked}: {said}");
        assert_eq!(said.is_empty(), !is_said, "{asked}: {said}");
        assert!(!said.contains('\u{1b}'), "a file is no terminal: {said}");
        assert!(!said.contains("PRIVATE KEY"), "{said}");
    }
}

/// The recent inputs of a node are written to a file when an operator or a signal requests it.
#[test]
fn flight_recording_is_written_on_request() {
    let mut service = Service::new("  recorder: {payloads: whole}\n");
    service.start("");
    service.until_it_leads();
    let told = rivven(&["record", "--config", &service.config()]);
    assert!(told.status.success(), "{}", text(&told.stderr));
    let flights = service.folder.path().join("data/flights");
    let written = || std::fs::read_dir(&flights).map_or(0, Iterator::count);
    assert!(text(&told.stdout).contains(&flights.display().to_string()), "{}", text(&told.stdout));
    assert_eq!(written(), 1);
    service.signal("-USR1");
    retry(|| if written() == 2 { Ok(()) } else { Err(format!("{} flights", written())) });
    let (code, said) = service.terminate();
    assert_eq!(code, Some(0), "{said}");
    let mut service = Service::new("  recorder: {enabled: false}\n");
    service.start("");
    service.until_it_leads();
    let told = rivven(&["record", "--config", &service.config()]);
    assert_eq!(told.status.code(), Some(1));
    assert!(text(&told.stderr).contains("the node has no recorder"), "{}", text(&told.stderr));
    let (code, said) = service.terminate();
    assert_eq!(code, Some(0), "{said}");
}

/// The allocator reads this setting when the process starts.
#[cfg(target_os = "linux")]
#[test]
fn node_retains_freed_memory_only_with_a_large_budget() {
    let large = "  memory_bytes: 536870912\n";
    for (more, set, kept) in [("", "", "0"), (large, "", "10000"), ("", "export MIMALLOC_PURGE_DELAY=5", "5")]
    {
        let mut service = Service::new(more);
        service.start(set);
        service.until_it_leads();
        let id = service.process.as_ref().expect("it was started").id();
        let environment = std::fs::read(format!("/proc/{id}/environ")).expect("it runs");
        let wanted = format!("MIMALLOC_PURGE_DELAY={kept}");
        assert!(environment.split(|byte| *byte == 0).any(|setting| setting == wanted.as_bytes()), "{wanted}");
    }
}

#[test]
fn certificates_are_reloaded_when_their_files_change() {
    let mut service = Service::new("");
    service.start("");
    service.until_it_leads();
    // These certificates are from another authority. Clients of the old one are then rejected.
    let new = tempfile::tempdir().expect("a folder");
    certs(new.path());
    for name in ["ca.pem", "node-1.pem", "node-1.key"] {
        std::fs::copy(new.path().join(name), service.folder.path().join(name)).expect("a writable folder");
    }
    service.until_it_leads();
    // Invalid files change nothing.
    std::fs::write(service.folder.path().join("ca.pem"), "-----BEGIN NONSENSE").expect("a writable folder");
    service.until_it_says("the old ones stay in use");
    std::fs::copy(new.path().join("ca.pem"), service.folder.path().join("ca.pem"))
        .expect("a writable folder");
    service.until_it_leads();
    let (code, said) = service.terminate();
    assert_eq!(code, Some(0), "it ends in order: {said}");
}

/// Ctrl-S in a terminal stops its output, and so does a log service that is down.
#[test]
fn node_keeps_running_while_its_output_is_not_read() {
    let service = Service::new("");
    let mut node = Command::new(PROGRAM);
    let node = node.args(["run", "--config", &service.config()]).env("RUST_LOG", "trace");
    let mut node = node.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    for number in 0..20 {
        service.until_it_leads();
        succeeds(&["kv", "put", "key", &number.to_string(), "--config", &service.config()]);
    }
    send_signal(node.id(), "-TERM");
    assert_eq!(node.wait().expect("it ends").code(), Some(0));
    let mut log = Vec::new();
    node.stderr.take().expect("a pipe").read_to_end(&mut log).expect("a pipe");
    assert!(log.len() > 60_000, "a pipe was full: {} bytes", log.len());
}

/// The folder of the certificates does not answer, like one on a network whose server is down.
#[cfg(target_os = "linux")]
#[test]
fn node_keeps_running_while_its_certificates_are_unreadable() {
    use std::os::unix::fs::OpenOptionsExt as _;
    const O_NONBLOCK: i32 = 0o4000;
    let mut service = Service::new("");
    service.start("");
    service.until_it_leads();
    // Who opens a named pipe waits for the other side.
    let authority = service.folder.path().join("ca.pem");
    let copy = std::fs::read(&authority).expect("it is there");
    std::fs::remove_file(&authority).expect("it is ours");
    assert!(Command::new("mkfifo").arg(&authority).status().expect("it exists").success());
    let reader = || {
        let mut options = std::fs::File::options();
        options.write(true).custom_flags(O_NONBLOCK).open(&authority)
    };
    let pipe = retry(|| reader().map_err(|error| error.to_string()));
    let client = service.folder.path().join("client.pem");
    std::fs::write(&client, copy).expect("a writable folder");
    let config =
        std::fs::read_to_string(service.config()).expect("it is there").replace("ca.pem", "client.pem");
    std::fs::write(service.config(), config).expect("a writable folder");
    service.until_it_leads();
    let (code, said) = service.terminate();
    assert_eq!(code, Some(0), "it ends in order: {said}");
    drop(pipe);
}

#[test]
fn unwritable_directory_is_reported_before_startup() {
    let mut service = Service::new("");
    std::fs::write(service.folder.path().join("data"), "a file is in the way").expect("a writable folder");
    service.start("");
    let (code, said) = service.ended();
    assert_eq!(code, Some(1));
    assert!(said.contains("data"), "{said}");
    assert!(!said.contains("panicked"), "{said}");
}

/// A full disk: files cannot grow beyond a limit, and writes beyond it fail.
#[test]
fn a_node_whose_disk_is_full_stops_with_a_reason_and_loses_nothing() {
    let mut service = Service::new("  raft: {snapshot_entries: 50}\n");
    service.start("");
    service.until_it_leads();
    let (code, _) = service.terminate();
    assert_eq!(code, Some(0));
    let stored = |service: &Service| {
        let told = rivven(&["status", "--json", "--config", &service.config()]);
        let json: serde_json::Value = serde_json::from_slice(&told.stdout).expect("it tells");
        json["raft"]["indexes"]["commit"].as_u64().expect("it has formed")
    };
    // The second time, the output of the process goes to the same disk.
    for limits in ["trap '' XFSZ\nulimit -f 0", "trap '' XFSZ\nulimit -f 0\nexec > \"$1.out\""] {
        service.start(limits);
        let (code, said) = service.ended();
        assert_eq!(code, Some(1), "{said}");
        assert!(said.contains("File too large"), "{said}");
        assert!(!said.contains("panicked"), "{said}");
    }
    // The disk has space again.
    service.start("");
    service.until_it_leads();
    assert!(stored(&service) > 0);
}

#[test]
fn node_runs_or_reports_an_error_at_any_open_file_limit() {
    let mut service = Service::new("");
    let mut ran = false;
    for most in (3..40).step_by(2) {
        service.start(&format!("ulimit -n {most}"));
        match service.ended_or("node 1 leads") {
            Some((code, said)) => {
                assert!(!said.contains("panicked"), "{most}: {said}");
                assert_ne!(code, Some(0), "{most}: {said}");
                // With only a few files, the system cannot even load the program.
                assert!(most < 8 || said.contains("open files"), "{most}: {said}");
                assert!(!ran, "it ran with fewer than {most}: {said}");
            }
            None => {
                ran = true;
                let (code, said) = service.terminate();
                assert!(!said.contains("panicked"), "{most}: {said}");
                assert_eq!(code, Some(0), "{most}: {said}");
            }
        }
    }
    assert!(ran, "it runs with 40");
    service.start("");
    service.until_it_leads();
}

/// Only on Linux does a node find out which signals it ignores.
#[cfg(target_os = "linux")]
#[test]
fn sighup_shuts_a_node_down_gracefully_unless_it_is_ignored() {
    use rustix::process::Signal;
    let mut service = Service::new("");
    // Under `nohup` the node would inherit the ignored signal from this test, and a shell cannot reset it.
    service.start(r#"exec env --default-signal=HUP "$0" run --config "$1""#);
    service.until_it_leads();
    service.signal("-HUP");
    let (code, said) = service.ended();
    assert_eq!(code, Some(0), "{said}");
    service.start("trap '' HUP");
    service.until_it_leads();
    let id = service.process.as_ref().expect("it was started").id();
    assert!(crate::signals::is_in("SigIgn", id, Signal::HUP), "the signal stays ignored");
    service.signal("-HUP");
    service.until_it_leads();
    let (code, said) = service.terminate();
    assert_eq!(code, Some(0), "{said}");
}

#[test]
fn status_retries_an_unreachable_node_until_the_timeout() {
    let service = Service::new("");
    let asked = rivven(&["status", "--timeout", "1", "--config", &service.config()]);
    assert_eq!(asked.status.code(), Some(1));
    assert!(text(&asked.stderr).contains(" for 1 s: "), "{}", text(&asked.stderr));
}

#[test]
fn check_validates_referenced_files_and_prints_the_effective_configuration() {
    let service = Service::new("");
    let checked = rivven(&["check", "--config", &service.config()]);
    assert!(checked.status.success(), "{}", text(&checked.stderr));
    assert!(text(&checked.stdout).contains("election_timeout_max_ms: 1000"), "{}", text(&checked.stdout));
    let again = service.folder.path().join("again.yaml");
    std::fs::write(&again, &checked.stdout).expect("a writable folder");
    let same = rivven(&["check", "--config", &again.display().to_string()]);
    assert_eq!(text(&same.stdout), text(&checked.stdout));
    let wrong = Service::new("  raft: {peers: [\"unknown.invalid:9093\"]}\n");
    std::fs::write(wrong.folder.path().join("data"), "a file is in the way").expect("a writable folder");
    let checked = rivven(&["check", "--config", &wrong.config()]);
    assert_eq!(checked.status.code(), Some(1));
    for problem in [
        "unknown.invalid:9093: DNS lookup failed",
        "it is not a directory",
        "use a name or an address of this host",
        "found 3 problems",
    ] {
        assert!(text(&checked.stderr).contains(problem), "{problem}: {}", text(&checked.stderr));
    }
}

#[test]
fn ca_issues_only_for_its_own_cluster_and_key_files_are_owner_only() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().expect("a folder");
    certs(folder.path());
    let path = |name: &str| folder.path().join(name);
    let before = std::fs::read(path("operator.pem")).expect("it was written");
    let out = folder.path().display().to_string();
    let other = rivven(&["certs", "--cluster", "test", "--out", &out]);
    assert_eq!(other.status.code(), Some(1));
    assert!(text(&other.stderr).contains("belongs to cluster \"prod\""), "{}", text(&other.stderr));
    assert_eq!(std::fs::read(path("operator.pem")).expect("it is there"), before);
    for name in ["ca.key", "client.key"] {
        std::fs::set_permissions(path(name), std::fs::Permissions::from_mode(0o644)).expect("it is ours");
    }
    certs(folder.path());
    for name in ["ca.key", "client.key"] {
        let mode = std::fs::metadata(path(name)).expect("it is there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
}

#[test]
fn shell_completions_list_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let script = rivven(&["completions", shell]);
        assert!(script.status.success() && text(&script.stdout).contains("consume"), "{shell}");
    }
}
