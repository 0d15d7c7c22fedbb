//! Starts, signals and ends the processes of one host. Times are in milliseconds.

use std::sync::Arc;

use rivven_cluster::node::Config;
use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Seed;

use super::context::Context;
use super::host::Host;
use super::journal::{Cause, Journal};
use super::kernel::{CrashTrigger, Kernel};
use super::lifetimes::Lifetimes;
use super::log::format_seconds;
use super::process::{Exit, Process};
use super::settings::ip_address;
use super::world::{Program, RESTART_DELAY_MS};
use crate::kit::faults::{CrashMode, FaultKind, Window};
use crate::kit::report::{EventKind, Lane};
use crate::kit::runtime::choice::pick;

/// Time for which a process may run after SIGTERM. It exceeds the longest shutdown of a node.
const GRACE_PERIOD_MS: u64 = 60_000;
/// How an exit affects the disk and the connections: as after a kill, the host stays up and keeps its page cache.
const WITHOUT_POWER_LOSS: CrashMode = CrashMode::Killed;

/// Runs the program of one host, and restarts it when its process ends.
pub(super) struct Supervisor {
    context: Arc<Context>,
    journal: Arc<Journal>,
    kernel: Arc<Kernel>,
    /// `None` on a host that cannot have a node.
    node_config: Option<Config>,
    /// `None` while the host is down.
    running_process: Option<RunningProcess>,
    /// Number of processes that have been started.
    process_count: u64,
    /// Time before which no process starts.
    earliest_restart_at: u64,
    /// The error of the latest process that has returned one.
    last_error: Option<ExitError>,
    /// How long the earlier processes have run, which shows whether the program fails at each start.
    lifetimes: Lifetimes,
    pending_crash: Option<PendingCrash>,
}

/// An error that a process has returned.
struct ExitError {
    exited_at: u64,
    message: String,
}

/// A crash that is postponed, so that it can interrupt a change of a file.
struct PendingCrash {
    /// The fault that causes the crash.
    fault_window: Window,
    /// Which unsynced writes survive.
    crash_mode: CrashMode,
    /// Time at which the process crashes even without such a change.
    due_at: u64,
}

struct RunningProcess {
    process: Process,
    /// The handle that the program has received.
    host: Host,
    /// Time for which the process has run since SIGTERM, without its pauses. `None` if it has not received the signal.
    ms_since_sigterm: Option<u64>,
    is_paused: bool,
    /// Time for which the process has run, without its pauses.
    age_ms: u64,
    /// The age at which it first met a fault, or `None` if it has met none.
    age_at_first_fault_ms: Option<u64>,
}

impl Supervisor {
    pub(super) fn new(context: &Arc<Context>, host_id: u64, node_config: Option<Config>) -> Supervisor {
        Supervisor {
            context: Arc::clone(context),
            journal: Arc::clone(&context.journal),
            kernel: context.kernel(host_id),
            node_config,
            running_process: None,
            process_count: 0,
            earliest_restart_at: 0,
            last_error: None,
            lifetimes: Lifetimes::default(),
            pending_crash: None,
        }
    }

    /// Returns whether the host has had a process.
    pub(super) fn has_spawned(&self) -> bool {
        self.process_count > 0
    }

    pub(super) fn is_running(&self) -> bool {
        self.running_process.is_some()
    }

    /// Starts a process, unless one is running or the restart delay has not passed.
    pub(super) fn start_if_due(&mut self, now: u64, program: &Program) {
        if self.is_running() || now < self.earliest_restart_at {
            return;
        }
        self.process_count += 1;
        self.journal.record_event(self.lane(), EventKind::Start, "the process starts");
        if self.process_count > 1 {
            self.journal.update_tally(|tally| tally.restart_count += 1);
        }
        self.kernel.hardware.forget_ended_faults();
        let host = Host::new(
            Arc::clone(&self.context),
            Arc::clone(&self.kernel),
            self.node_config.clone(),
            self.process_seed(),
        );
        let process = Process::start(self.lane(), &self.context, self.process_seed(), program(host.clone()));
        self.running_process = Some(RunningProcess {
            process,
            host,
            ms_since_sigterm: None,
            is_paused: false,
            age_ms: 0,
            age_at_first_fault_ms: None,
        });
    }

    /// Runs the process for a millisecond. `is_any_fault_active` includes the faults of other hosts.
    pub(super) fn step(&mut self, now: u64, is_any_fault_active: bool) {
        let Some(running) = &mut self.running_process else { return };
        running.is_paused = false;
        if let Some(elapsed_ms) = &mut running.ms_since_sigterm {
            *elapsed_ms += 1;
        }
        if is_any_fault_active {
            running.age_at_first_fault_ms.get_or_insert(running.age_ms);
        }
        running.age_ms += 1;
        let exit = running.process.step(now);
        // A change of a file may have triggered the pending crash during this step.
        if self.pending_crash.is_some() && self.journal.has_crashed_mid_step() {
            self.complete_crash();
            // Recording resumes only now, because a blocking task may unwind until its process has been dropped.
            self.journal.resume_recording();
            return;
        }
        self.kernel.complete_disk_operations();
        match exit {
            Some(Exit::Success) => {
                self.lifetimes.record_success();
                self.finish_exited_process(now, "the process exits");
            }
            Some(Exit::Error(error)) => {
                // If the node has halted, the program did start, so the error does not count as a failed start.
                if running.host.halt_reason().is_none() {
                    self.lifetimes.record_error(running.age_ms, running.age_at_first_fault_ms);
                }
                self.finish_exited_process(now, &format!("the process exits with an error: {error}"));
                // A situation is a text that `Simulation::sometimes` requires to occur in some run.
                self.journal.update_tally(|tally| tally.record_matching_situations(&error));
                self.last_error = Some(ExitError { exited_at: now, message: error });
            }
            None if running.ms_since_sigterm.is_some_and(|elapsed_ms| elapsed_ms > GRACE_PERIOD_MS) => {
                let text = format!(
                    "the process of {} still runs {} s after SIGTERM",
                    self.journal.actor_name(self.lane()),
                    GRACE_PERIOD_MS / 1000
                );
                self.journal.fail(Cause::Shutdown, text);
            }
            None => {}
        }
    }

    /// Lets a millisecond pass in which a pause fault keeps the process from running.
    pub(super) fn step_paused(&mut self) {
        let Some(running) = &mut self.running_process else { return };
        running.age_at_first_fault_ms.get_or_insert(running.age_ms);
        if !running.is_paused {
            running.is_paused = true;
            self.journal.record_event(self.lane(), EventKind::Input, "the pause takes effect");
            lock(&self.context.site.node_faults).count_effect(self.kernel.host_id, FaultKind::Pause);
        }
    }

    /// Sends SIGTERM, unless the process has received it already.
    pub(super) fn terminate(&mut self, now: u64) {
        let lane = self.lane();
        let Some(running) = &mut self.running_process else { return };
        if running.ms_since_sigterm.is_some() {
            return;
        }
        running.ms_since_sigterm = Some(0);
        let has_handler = running.host.send_sigterm();
        if has_handler {
            self.journal.record_event(lane, EventKind::Input, "SIGTERM");
        } else {
            self.journal.record_event(
                lane,
                EventKind::End,
                "SIGTERM kills the process, which has no handler for it",
            );
            self.kill(CrashMode::Killed);
            self.delay_restart(now);
        }
    }

    /// Ends the process at once, or during a change of a file before the time `due_at`.
    ///
    /// A host that has no process can still lose its unsynced writes.
    pub(super) fn crash(&mut self, fault_window: &Window, crash_mode: CrashMode, due_at: u64) {
        // An earlier crash that is still pending happens first.
        self.complete_crash();
        self.pending_crash = Some(PendingCrash { fault_window: fault_window.clone(), crash_mode, due_at });
        let mut rng = self.context.site.seed.stream("crash", fault_window.id);
        let can_postpone =
            self.is_running() && self.kernel.has_changed_files() && self.journal.now_ms() < due_at;
        if can_postpone && rng.chance(3, 4) {
            // A structural change creates, truncates, renames or removes a file.
            let awaits_structural_change = rng.chance(2, 3);
            // 0 and 1 are listed twice, so that the first two changes are interrupted most often.
            let changes_to_skip = *pick(&mut rng, &[0, 0, 1, 1, 2, 3, 4]);
            self.kernel.set_crash_trigger(Some(CrashTrigger {
                crash_mode,
                awaits_structural_change,
                changes_to_skip,
            }));
        } else {
            self.complete_crash();
        }
    }

    /// Carries out the pending crash if it is due: its time has come, or the period in which faults may occur is over.
    pub(super) fn complete_crash_if_due(&mut self, now: u64, is_outside_fault_period: bool) {
        let Some(crash) = &self.pending_crash else { return };
        let is_due = is_outside_fault_period || crash.due_at <= now;
        if is_due {
            self.complete_crash();
        }
    }

    /// Carries out the pending crash, if there is one.
    fn complete_crash(&mut self) {
        let Some(PendingCrash { fault_window, crash_mode, .. }) = self.pending_crash.take() else {
            return;
        };
        self.kernel.set_crash_trigger(None);
        if self.is_running() {
            self.journal.record_event(self.lane(), EventKind::End, "the process crashes");
            let node_faults = lock(&self.context.site.node_faults);
            lock(&node_faults.effects).record(fault_window.id, fault_window.fault.kind());
        }
        self.kill(crash_mode);
        self.context.messages.discard_unsent(self.kernel.host_id);
    }

    /// Describes how the program has failed at each start, if it has.
    pub(super) fn describe_failure_to_start(&self) -> Option<String> {
        let error = &self.last_error.as_ref()?.message;
        let running_age_ms = match &self.running_process {
            Some(running) => running.age_ms,
            // An age of 0 outlives no error, so the earlier processes alone decide.
            None => 0,
        };
        if !self.lifetimes.has_failed_each_start(running_age_ms) {
            return None;
        }
        let host_name = self.journal.actor_name(self.lane());
        Some(format!(
            "the program of {host_name} has never started: it returns an error each time, even without a fault:\n{error}"
        ))
    }

    /// Describes what may be wrong with the host.
    pub(super) fn describe_problems(&self) -> Vec<String> {
        let host_name = self.journal.actor_name(self.lane());
        let mut lines = Vec::new();
        if let Some(running) = &self.running_process {
            if let Some(reason) = running.host.halt_reason() {
                lines.push(format!(
                    "Node {} has halted ({reason}), but its process still runs. Wait for `RaftNode::stopped`, and return.",
                    self.kernel.host_id
                ));
            } else if let Some(idle_since) = self.kernel.idle_since(self.journal.now_ms()) {
                let time = format_seconds(idle_since);
                lines.push(format!(
                    "Since {time}, {host_name} has made no `Resource::call`, and no write with `net` or `fs`."
                ));
            }
        } else {
            lines.push(format!("The process of {host_name} is down."));
        }
        if let Some(ExitError { exited_at, message }) = &self.last_error {
            let time = format_seconds(*exited_at);
            lines.push(format!(
                "In {} processes of {host_name}, the last error was at {time}: {message}",
                self.process_count
            ));
        }
        lines
    }

    /// Ends the process. Its destructors leave nothing in the journal, because a real process that is killed would not run them.
    pub(super) fn kill(&mut self, crash_mode: CrashMode) {
        if let Some(running) = &self.running_process {
            self.lifetimes.record_kill(running.age_ms);
        }
        self.detach_disk(crash_mode);
        let journal = Arc::clone(&self.journal);
        journal.run_as_killed(self.lane(), || self.drop_process(crash_mode));
    }

    /// Drops a process whose `main` has returned, and delays the next start.
    fn finish_exited_process(&mut self, now: u64, event_text: &str) {
        self.journal.record_event(self.lane(), EventKind::End, event_text);
        let journal = Arc::clone(&self.journal);
        // Unlike after a crash, everything that the process has sent leaves the host.
        self.context.messages.flush(self.kernel.host_id);
        // The destructors of its tasks can still flush their files.
        journal.run_step(self.lane(), || journal.run_as_exiting(|| self.drop_process(WITHOUT_POWER_LOSS)));
        self.kernel.complete_disk_operations();
        self.detach_disk(WITHOUT_POWER_LOSS);
        self.delay_restart(now);
    }

    /// Takes the disk away from the process that ends. `crash_mode` decides which unsynced writes survive.
    fn detach_disk(&self, crash_mode: CrashMode) {
        self.kernel.hardware.crash(crash_mode, self.process_seed().stream("cut", self.journal.now_ms()));
    }

    fn drop_process(&mut self, crash_mode: CrashMode) {
        let host_id = self.kernel.host_id;
        self.context.connections.end_process(host_id, crash_mode);
        if let Some(RunningProcess { process, .. }) = self.running_process.take() {
            self.context.site.network.datagrams.end_process(ip_address(host_id), || process.drop_tasks());
        }
    }

    fn delay_restart(&mut self, now: u64) {
        let mut rng = self.process_seed().stream("restart", 0);
        self.earliest_restart_at = now + rng.between(RESTART_DELAY_MS.start, RESTART_DELAY_MS.end);
    }

    /// Returns the seed of the latest process.
    fn process_seed(&self) -> Seed {
        self.context.site.seed.child("host", self.kernel.host_id).child("process", self.process_count)
    }

    /// Returns the lane that identifies the program of this host in the journal and the timeline.
    fn lane(&self) -> Lane {
        Lane::Application(self.kernel.host_id)
    }
}
