//! Runs a test again in a child process, which SIGKILL ends inside a commit.
//!
//! A commit can take only microseconds, which no parent could hit on a busy host. So the child keeps committing, and one of its
//! threads sends the signal when it wakes during a commit.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this runs real processes in real time"
)]

use core::sync::atomic::{AtomicBool, Ordering};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, thread};

use rivven_cluster::rng::Stream;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

/// The variable that has a child's [`KillPlan`].
const KILL_PLAN_VARIABLE: &str = "RIVVEN_SUITE_CHILD";

static IS_COMMITTING: AtomicBool = AtomicBool::new(false);

/// The test that a child runs, and the moment at which it dies.
#[derive(Deserialize, Serialize)]
pub(super) struct KillPlan {
    pub(super) test: String,
    pub(super) path: PathBuf,
    /// The last commit that it survives.
    pub(super) last_survived: u64,
    /// Interval at which the killing thread wakes, as a percentage of the duration of that last commit.
    percent: u32,
}

impl KillPlan {
    /// Returns the plan of this process, if it is a child.
    pub(super) fn from_environment() -> Option<KillPlan> {
        serde_json::from_str(&env::var(KILL_PLAN_VARIABLE).ok()?).ok()
    }

    /// Runs the commit with this number.
    pub(super) fn commit(&self, transaction: u64, commit: impl FnOnce()) {
        let started_at = Instant::now();
        IS_COMMITTING.store(true, Ordering::SeqCst);
        commit();
        IS_COMMITTING.store(false, Ordering::SeqCst);
        if transaction == self.last_survived {
            let interval = started_at.elapsed() * self.percent / 100;
            thread::spawn(move || {
                loop {
                    thread::sleep(interval);
                    if IS_COMMITTING.load(Ordering::SeqCst) {
                        kill_process(getpid(), Signal::KILL).expect("a process can kill itself");
                    }
                }
            });
        }
    }
}

/// Lets a child run a test on a directory, and die in a commit after `last_survived`.
pub(super) fn kill_in_commit(test_id: &str, path: &Path, last_survived: u64, rng: &mut Stream) {
    let percent = rivven_cluster::primitives::saturating_u32(rng.between(1, 200));
    let plan = KillPlan { test: test_id.to_owned(), path: path.to_owned(), last_survived, percent };
    let mut child = Command::new(env::current_exe().expect("the program has a path"));
    // The test harness names each thread after its test.
    match thread::current().name() {
        Some(test_name) if test_name != "main" => child.args([test_name, "--exact", "--include-ignored"]),
        Some(_) | None => child.args(env::args_os().skip(1)),
    };
    let plan = serde_json::to_string(&plan).expect("a temporary path is UTF-8");
    let output = child.env(KILL_PLAN_VARIABLE, plan).output().expect("the program can start itself");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.signal() == Some(Signal::KILL.as_raw()),
        "the child process has not reached the test {test_id}, or has failed in it:\n{stdout}{stderr}"
    );
}
