//! The guard process between `lock` and its command, which outlives all of the command's descendants.
//!
//! # The problem
//!
//! The work that a lock protects is often done by child processes of the command. They can keep running after the
//! command has exited, or after `lock` was killed. If another client then acquires the lock, mutual exclusion is
//! broken.
//!
//! # The idea
//!
//! ```text
//!   lock ─► guard ─► command ─► child ─► …
//! ```
//!
//! On Linux, the guard is a subreaper: it adopts all orphaned descendants, so it knows when the last one has exited.
//! Only then does it exit, with the command's exit code, and `lock` releases the lock. `lock` also finds all
//! descendants below the guard in order to signal them.
//!
//! If `lock` is killed, the guard kills the descendants immediately, because nothing renews the lease. If the guard is
//! killed, they become children of `lock`, which kills them.
//!
//! On other systems, `lock` cannot track orphaned processes.

use std::ffi::OsString;
use std::io;
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, getppid, wait};
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, sleep};

use super::command::{
    EXIT_UNKNOWN, FORWARDED_SIGNALS, KILL_RETRY_INTERVAL, exit_code_of_signal, exit_code_of_spawn_error,
    format_process_ids,
};
use super::processes::{become_subreaper, descendants, signal_descendants};
use crate::output::Failure;
use crate::signals::Signals;

/// Interval at which the guard checks that its parent still runs, for systems without a parent death signal.
const PARENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after the command's exit at which the guard reports the descendants that still run.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// Run the command of `lock`, and wait for all its descendants.
#[derive(clap::Args)]
pub struct GuardOptions {
    /// Process ID of `lock`.
    #[arg(long)]
    parent: i32,
    /// The command, with its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The exit of the command, which its descendants may outlive.
#[derive(Clone, Copy)]
struct CommandExit {
    code: u8,
    at: Instant,
}

/// Runs the command, and returns its exit code once all descendants have exited.
pub async fn guard(options: &GuardOptions) -> Result<ExitCode, Failure> {
    become_subreaper()?;
    request_parent_death_signal()?;
    let own_pid = getpid().as_raw_pid();
    let parent_pid = Pid::from_raw(options.parent);
    // The guard catches these signals only to survive them, and to wake up. The command gets them from `lock` or from the
    // terminal.
    let signal_kinds = [&FORWARDED_SIGNALS[..], &[SignalKind::child()]].concat();
    let mut signals = Signals::listen(&signal_kinds)?;
    let (program, arguments) = options.command.split_first().expect("an argument is required");
    let command_pid = match Command::new(program).args(arguments).spawn() {
        Ok(child) => Pid::from_child(&child),
        Err(error) => {
            eprintln!("error: cannot run {program:?}: {error}");
            return Ok(ExitCode::from(exit_code_of_spawn_error(&error)));
        }
    };
    let mut command_exit: Option<CommandExit> = None;
    let mut has_reported_descendants = false;
    loop {
        // Reaps all children that have exited.
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == command_pid => {
                    command_exit = Some(CommandExit { code: exit_code(status), at: Instant::now() });
                }
                // An adopted descendant has exited, or a signal has interrupted the call.
                Ok(Some(_)) | Err(Errno::INTR) => {}
                // All remaining children still run.
                Ok(None) => break,
                // `ECHILD`: no child is left.
                Err(_) => {
                    let code = command_exit.map_or(EXIT_UNKNOWN, |exit| exit.code);
                    return Ok(ExitCode::from(code));
                }
            }
        }
        // An orphaned process gets another parent.
        let has_parent_exited = getppid() != parent_pid;
        if has_parent_exited {
            signal_descendants(own_pid, Signal::KILL);
        }
        let is_report_due = command_exit.is_some_and(|exit| exit.at.elapsed() >= REPORT_DELAY);
        if is_report_due && !has_reported_descendants {
            has_reported_descendants = true;
            let remaining_processes = format_process_ids(&descendants(own_pid));
            eprintln!(
                "the command has exited, but its child processes still hold the lock: {remaining_processes}"
            );
        }
        let poll_interval = if has_parent_exited { KILL_RETRY_INTERVAL } else { PARENT_POLL_INTERVAL };
        tokio::select! {
            _ = signals.next() => {}
            () = sleep(poll_interval) => {}
        }
    }
}

/// Asks Linux for a SIGTERM when the parent of this process exits. The signal only wakes the guard.
fn request_parent_death_signal() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?;
    Ok(())
}

fn exit_code(status: WaitStatus) -> u8 {
    match status.exit_status() {
        Some(code) => u8::try_from(code).unwrap_or(EXIT_UNKNOWN),
        // A process without an exit code was terminated by a signal.
        None => exit_code_of_signal(status.terminating_signal().unwrap_or_default()),
    }
}
