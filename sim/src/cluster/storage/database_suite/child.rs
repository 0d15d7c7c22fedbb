//! Runs a test again in a child process, which SIGKILL ends inside a commit.
//!
//! A commit can be as short as a few microseconds, so a signal from the parent would miss it on a busy host. Instead,
//! the child keeps committing, and one of its own threads sends the signal when it wakes during a commit.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this runs real processes in real time"
)]

use core::sync::atomic::{AtomicBool, Ordering};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, thread};

use rivven_cluster::primitives::saturating_u32;
use rivven_cluster::rng::Stream;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

/// The environment variable that passes the [`KillPlan`] to a child, as JSON.
const KILL_PLAN_VARIABLE: &str = "RIVVEN_SUITE_CHILD";

static IS_COMMITTING: AtomicBool = AtomicBool::new(false);

/// The test that a child runs, and the moment at which it dies.
#[derive(Deserialize, Serialize)]
pub(super) struct KillPlan {
    /// ID of the test: the type of its rig, and its seed.
    pub(super) test: String,
    /// Directory of the database.
    pub(super) path: PathBuf,
    /// The last transaction that the child is certain to commit. The killing thread starts after it.
    pub(super) last_survived: u64,
    /// Interval at which the killing thread wakes, as a percentage of the time that committing `last_survived` took.
    percent: u32,
}

impl KillPlan {
    /// Returns the plan of this process, if it is a child.
    pub(super) fn from_environment() -> Option<KillPlan> {
        let json = env::var(KILL_PLAN_VARIABLE).ok()?;
        serde_json::from_str(&json).ok()
    }

    /// Calls `commit` for a transaction, and lets the killing thread strike while it runs.
    pub(super) fn run_commit(&self, transaction: u64, commit: impl FnOnce()) {
        let started_at = Instant::now();
        IS_COMMITTING.store(true, Ordering::SeqCst);
        commit();
        IS_COMMITTING.store(false, Ordering::SeqCst);
        if transaction == self.last_survived {
            let interval = started_at.elapsed() * self.percent / 100;
            thread::spawn(move || kill_self_during_commit(interval));
        }
    }
}

/// Wakes at each `interval`, until it finds a commit in progress and kills the process.
fn kill_self_during_commit(interval: Duration) {
    loop {
        thread::sleep(interval);
        if IS_COMMITTING.load(Ordering::SeqCst) {
            kill_process(getpid(), Signal::KILL).expect("a process can kill itself");
        }
    }
}

/// Runs a test in a child process, and waits until the child has killed itself in a commit after `last_survived`.
pub(super) fn kill_in_commit(test_id: &str, path: &Path, last_survived: u64, rng: &mut Stream) {
    let percent = saturating_u32(rng.between(1, 200));
    let plan = KillPlan { test: test_id.to_owned(), path: path.to_owned(), last_survived, percent };
    let mut child = Command::new(env::current_exe().expect("the program has a path"));
    // The test harness names each thread after its test. Outside the harness, the child gets the same arguments.
    match thread::current().name() {
        Some(test_name) if test_name != "main" => child.args([test_name, "--exact", "--include-ignored"]),
        Some(_) | None => child.args(env::args_os().skip(1)),
    };
    let json = serde_json::to_string(&plan).expect("a temporary path is UTF-8");
    let output = child.env(KILL_PLAN_VARIABLE, json).output().expect("the program can start itself");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.signal() == Some(Signal::KILL.as_raw()),
        "the child process has not reached the test {test_id}, or has failed in it:\n{stdout}{stderr}"
    );
}
