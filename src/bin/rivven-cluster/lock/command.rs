//! The command that runs under a lock, and its descendant processes.
//!
//! This process starts a *guard* process, which starts the command, and kills it if this process exits.
//!
//! With a terminal, all of them stay in this process's group, so that they can read from the terminal and receive Ctrl-C and
//! Ctrl-Z. Without one, they get their own process group, so that a supervisor does not signal them twice.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, timeout, timeout_at};

use super::processes::{become_subreaper, descendants, signal_descendants};

/// Environment variable with the fencing token.
const TOKEN_VARIABLE: &str = "RIVVEN_FENCING_TOKEN";
/// Exit code if a command cannot be executed, as in a shell.
const EXIT_NOT_EXECUTABLE: u8 = 126;
/// Exit code if a command is not found.
const EXIT_NOT_FOUND: u8 = 127;
/// The exit code after a signal is this base plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// Exit code if that of the command is unknown or out of range.
pub const EXIT_UNKNOWN: u8 = u8::MAX;
/// Interval between two rounds of SIGKILL. One round can miss processes that are forked meanwhile.
pub const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which processes that survive SIGKILL are reported, such as one that is blocked on a broken disk.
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

/// A command that runs as a child of its [guard](super::guard) process.
pub struct RunningCommand {
    guard: Child,
    has_own_process_group: bool,
}

impl RunningCommand {
    /// Starts the guard, which starts the command with the fencing token in its environment. If that fails, the guard reports it.
    pub fn start(command: &[OsString], fencing_token: u64) -> io::Result<RunningCommand> {
        become_subreaper()?;
        // If SIGCHLD is ignored, the kernel discards the exit codes of children. The handler outlives its stream, and the guard
        // then starts with the default action.
        drop(signal(SignalKind::child())?);
        let has_terminal = File::open("/dev/tty").is_ok();
        let has_own_process_group = !has_terminal;
        // The guard is a subcommand of this binary. `/proc/self/exe` works even if an upgrade has replaced the file.
        let executable =
            if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
        let mut guard_command = Command::new(executable);
        guard_command
            .arg0("rivven-cluster")
            .args(["guard", "--parent", &getpid().to_string(), "--"])
            .args(command);
        guard_command.env(TOKEN_VARIABLE, fencing_token.to_string());
        if has_own_process_group {
            // 0 creates a group whose ID is the guard's PID.
            guard_command.process_group(0);
        }
        Ok(RunningCommand { guard: guard_command.spawn()?, has_own_process_group })
    }

    /// Waits until the command and all its descendants have exited. Returns the exit code of the command.
    pub async fn wait_for_exit(&mut self) -> io::Result<u8> {
        let status = self.guard.wait().await?;
        // If a signal has killed the guard, the command may still run.
        if status.signal().is_some() {
            self.kill_all().await;
        }
        Ok(exit_code(status))
    }

    /// Passes on a signal that this process received.
    pub fn forward_signal(&self, signal: SignalKind) {
        // A terminal sends SIGINT and SIGQUIT to its whole process group, so a command in this group has received them already.
        // Many programs skip their graceful shutdown if they get one twice.
        let is_terminal_signal = [SignalKind::interrupt(), SignalKind::quit()].contains(&signal);
        if self.has_own_process_group || !is_terminal_signal {
            self.send_signal(signal);
        }
    }

    /// Sends SIGTERM to the command and its descendants, and SIGKILL to those that still run at `kill_at`.
    pub async fn terminate(mut self, kill_at: Instant) {
        self.send_signal(SignalKind::terminate());
        if timeout_at(kill_at, self.guard.wait()).await.is_err() {
            self.kill_all().await;
        }
    }

    /// Sends a signal to the command and its descendants.
    fn send_signal(&self, kind: SignalKind) {
        let Some(signal) = Signal::from_named_raw(kind.as_raw_value()) else { return };
        let Some(guard_pid) = self.guard_pid() else { return };
        // The guard handles signals only from just before it starts the command. An earlier one terminates the guard, so the
        // command never starts.
        if let Some(pid) = Pid::from_raw(guard_pid) {
            let _ = kill_process(pid, signal);
        }
        let denied_pids = signal_descendants(guard_pid, signal);
        if !denied_pids.is_empty() {
            eprintln!("error: no permission to signal processes {}", format_process_ids(&denied_pids));
        }
    }

    /// Sends SIGKILL to the command and its descendants until all have exited, for at most [`KILL_TIMEOUT`].
    async fn kill_all(&mut self) {
        let started_at = Instant::now();
        loop {
            // Once the guard has exited, its remaining descendants are children of this process, which is their subreaper.
            let own_pid = getpid().as_raw_pid();
            let root_pid = self.guard_pid().unwrap_or(own_pid);
            signal_descendants(root_pid, Signal::KILL);
            let has_guard_exited = timeout(KILL_RETRY_INTERVAL, self.guard.wait()).await.is_ok();
            let remaining_pids = descendants(root_pid);
            if has_guard_exited && remaining_pids.is_empty() {
                return;
            }
            if started_at.elapsed() >= KILL_TIMEOUT {
                eprintln!(
                    "error: these processes cannot be killed and are still running: {}",
                    format_process_ids(&remaining_pids)
                );
                return;
            }
        }
    }

    /// Returns the PID of the guard, or `None` once it has been reaped. Until then, no other process can get that PID.
    fn guard_pid(&self) -> Option<i32> {
        self.guard.id()?.try_into().ok()
    }
}

pub fn format_process_ids(pids: &[i32]) -> String {
    pids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns the exit code for a command that could not be started.
pub fn exit_code_of_spawn_error(error: &io::Error) -> u8 {
    if error.kind() == ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }
}

/// Returns the exit code of a program that ends because of a signal.
pub fn exit_code_of_signal(signal: i32) -> u8 {
    u8::try_from(SIGNAL_EXIT_BASE + signal).unwrap_or(EXIT_UNKNOWN)
}

fn exit_code(status: ExitStatus) -> u8 {
    match status.code() {
        Some(code) => u8::try_from(code).unwrap_or(EXIT_UNKNOWN),
        // A process without an exit code was terminated by a signal, so the default is never used.
        None => exit_code_of_signal(status.signal().unwrap_or_default()),
    }
}
