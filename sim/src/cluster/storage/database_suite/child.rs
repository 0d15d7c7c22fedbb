//! Runs a test again in a child process, which SIGKILL ends inside a commit.
//!
//! A commit can take only microseconds, which no parent could hit on a busy host. So a thread of the child sends the signal,
//! after a random share of the time that the previous commit took.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this runs real processes in real time"
)]

use core::time::Duration;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, thread};

use rivven_cluster::rng::Stream;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

/// The variable that has a child's [`Order`].
const ORDER: &str = "RIVVEN_SUITE_CHILD";
/// What a child prints before and after the commit in which it is to die.
const BEGUN: &str = "rivven: commit begun";
const RETURNED: &str = "rivven: commit returned";
/// Time for the thread that sends the signal to start, and the usual delay with which it wakes.
const LEAD_TIME: Duration = Duration::from_millis(2);
const WAKE_DELAY: Duration = Duration::from_micros(60);

/// The test that a child runs, and the moment at which it dies.
#[derive(Deserialize, Serialize)]
pub(super) struct Order {
    pub(super) test: String,
    pub(super) path: PathBuf,
    commit: u64,
    percent: u32,
    #[serde(skip)]
    last_duration: Duration,
}

impl Order {
    /// Returns the order of this process, if it is a child.
    pub(super) fn received() -> Option<Order> {
        serde_json::from_str(&env::var(ORDER).ok()?).ok()
    }

    /// Runs the commit with this number. It does not return from the one that the order names.
    pub(super) fn commit(&mut self, number: u64, commit: impl FnOnce()) {
        let began = Instant::now();
        if number < self.commit {
            commit();
            self.last_duration = began.elapsed();
            return;
        }
        let kills_at = began + (LEAD_TIME - WAKE_DELAY) + self.last_duration * self.percent / 100;
        let killer = thread::spawn(move || {
            thread::sleep(kills_at.saturating_duration_since(Instant::now()));
            kill_process(getpid(), Signal::KILL)
        });
        while began.elapsed() < LEAD_TIME {
            thread::yield_now();
        }
        report(BEGUN);
        commit();
        report(RETURNED);
        panic!("the process has survived SIGKILL: {:?}", killer.join());
    }
}

/// Writes a line that the test harness does not capture.
fn report(line: &str) {
    writeln!(std::io::stdout(), "{line}").expect("the parent reads it");
}

/// Lets a child run a test on a directory until about the commit with this number. Returns whether it died inside that.
pub(super) fn kill_in_commit(test: &str, path: &Path, commit: u64, random: &mut Stream) -> bool {
    let percent = rivven_cluster::primitives::saturating_u32(random.below(150));
    let order = Order {
        test: test.to_owned(),
        path: path.to_owned(),
        commit,
        percent,
        last_duration: Duration::ZERO,
    };
    let mut child = Command::new(env::current_exe().expect("the program has a path"));
    // The test harness names each thread after its test.
    match thread::current().name().filter(|name| *name != "main") {
        Some(name) => child.args([name, "--exact", "--include-ignored"]),
        None => child.args(env::args_os().skip(1)),
    };
    let order = serde_json::to_string(&order).expect("a temporary path is UTF-8");
    let output = child.env(ORDER, order).output().expect("the program can start itself");
    let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        output.status.signal() == Some(Signal::KILL.as_raw()),
        "the child process has not reached the test {test}, or has failed in it:\n{printed}{errors}"
    );
    printed.contains(BEGUN) && !printed.contains(RETURNED)
}
