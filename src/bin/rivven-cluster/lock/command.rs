//! The command that runs under a lock, and its descendant processes.
//!
//! With a terminal, they stay in this process's group, so that they can read from the terminal and receive Ctrl-C and
//! Ctrl-Z. Without one, they get their own process group, so that a supervisor does not signal them twice.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, timeout, timeout_at};

use super::processes::{adopt_orphans, descendants, signal_descendants};

/// Environment variable with the fencing token.
const TOKEN_VARIABLE: &str = "RIVVEN_FENCING_TOKEN";
/// Exit code if a command cannot be executed, as shells have it.
const EXIT_NOT_EXECUTABLE: u8 = 126;
/// Exit code if a command is not found.
const EXIT_NOT_FOUND: u8 = 127;
/// Exit code after a signal, without the number of the signal.
const SIGNAL_EXIT_BASE: i32 = 128;
/// Interval between two attempts to kill processes that may start others meanwhile.
pub const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which processes that do not end are reported. The system cannot end one that waits for a broken disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Signals that are passed on to the command: all that would end this process otherwise, except SIGKILL.
pub const FORWARDED_SIGNALS: [SignalKind; 7] = [
    SignalKind::hangup(),
    SignalKind::interrupt(),
    SignalKind::quit(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
    SignalKind::alarm(),
    SignalKind::terminate(),
];

/// A command that is running below its [guard](super::guard). If this process ends, the guard kills it.
pub struct RunningCommand {
    guard: Child,
    has_own_process_group: bool,
}

impl RunningCommand {
    /// Starts a command with a fencing token in its environment. The guard reports if it cannot be started.
    pub fn start(command: &[OsString], fencing_token: u64) -> io::Result<RunningCommand> {
        adopt_orphans()?;
        let has_own_process_group = File::open("/dev/tty").is_err();
        // On Linux, this is the program that runs, even if its file was replaced since.
        let executable =
            if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
        let mut guard = Command::new(executable);
        guard.arg0("rivven-cluster").args(["guard", "--parent", &getpid().to_string(), "--"]).args(command);
        guard.env(TOKEN_VARIABLE, fencing_token.to_string());
        if has_own_process_group {
            guard.process_group(0);
        }
        Ok(RunningCommand { guard: guard.spawn()?, has_own_process_group })
    }

    /// Waits until the command and all that it has started have ended. Returns the exit code of the command.
    pub async fn wait_for_exit(&mut self) -> io::Result<u8> {
        let status = self.guard.wait().await?;
        if status.signal().is_some() {
            self.kill_all().await;
        }
        Ok(exit_code(status))
    }

    /// Passes on a signal that this process received.
    pub fn forward(&self, signal: SignalKind) {
        // A terminal sends these to the whole process group. Many programs stop at once when they get them twice.
        let is_from_terminal = [SignalKind::interrupt(), SignalKind::quit()].contains(&signal);
        if self.has_own_process_group || !is_from_terminal {
            self.send_signal(signal);
        }
    }

    /// Ends everything with SIGTERM, and at `kill_at` with SIGKILL.
    pub async fn kill(mut self, kill_at: Instant) {
        self.send_signal(SignalKind::terminate());
        if timeout_at(kill_at, self.guard.wait()).await.is_err() {
            self.kill_all().await;
        }
    }

    fn send_signal(&self, signal: SignalKind) {
        let Some(signal) = Signal::from_named_raw(signal.as_raw_value()) else { return };
        let Some(guard_pid) = self.guard_pid() else { return };
        if descendants(guard_pid).is_empty() {
            // The guard has not started the command yet. It ends by the signal, and never starts it.
            if let Some(guard_pid) = Pid::from_raw(guard_pid) {
                let _ = kill_process(guard_pid, signal);
            }
            return;
        }
        let denied_processes = signal_descendants(guard_pid, signal);
        if !denied_processes.is_empty() {
            eprintln!("error: no permission to signal processes {}", format_process_ids(&denied_processes));
        }
    }

    /// Kills everything that the command has started, and waits until it has ended.
    async fn kill_all(&mut self) {
        let started_at = Instant::now();
        loop {
            // Without its guard, what is left belongs to this process.
            let root_pid = self.guard_pid().unwrap_or(getpid().as_raw_pid());
            signal_descendants(root_pid, Signal::KILL);
            let has_guard_exited = timeout(KILL_RETRY_INTERVAL, self.guard.wait()).await.is_ok();
            let remaining_processes = descendants(root_pid);
            if has_guard_exited && remaining_processes.is_empty() {
                return;
            }
            if started_at.elapsed() >= KILL_TIMEOUT {
                return eprintln!(
                    "error: these processes cannot be killed and are still running: {}",
                    format_process_ids(&remaining_processes)
                );
            }
        }
    }

    /// Returns the process ID of the guard while it runs.
    fn guard_pid(&self) -> Option<i32> {
        // It keeps its ID until its end was seen here.
        self.guard.id()?.try_into().ok()
    }
}

fn format_process_ids(processes: &[i32]) -> String {
    processes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns the exit code for a command that could not be started.
pub fn exit_code_of_spawn_error(error: &io::Error) -> u8 {
    if error.kind() == ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }
}

/// Returns the exit code of a program that ends because of a signal.
pub fn exit_code_of_signal(signal: i32) -> u8 {
    u8::try_from(SIGNAL_EXIT_BASE + signal).unwrap_or(u8::MAX)
}

fn exit_code(status: ExitStatus) -> u8 {
    match (status.code(), status.signal()) {
        (Some(code), _) => u8::try_from(code).unwrap_or(u8::MAX),
        (None, signal) => exit_code_of_signal(signal.unwrap_or_default()),
    }
}
