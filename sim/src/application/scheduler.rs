//! Advances the test, the faults and the hosts of one run, millisecond by millisecond.
//!
//! A *program* is the code that the test starts on a host. A [`Window`] is a fault with the times at which it begins and ends.
//! A [`Lane`] identifies an actor, such as the test. Times are in milliseconds.

use std::collections::BTreeSet;
use std::sync::Arc;

use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::rng::Seed;

use super::chaos::{Chaos, FaultSource};
use super::context::Context;
use super::journal::{Cause, Journal, TEST_HOST};
use super::log::format_seconds;
use super::messages::HostState;
use super::plan::is_scripted;
use super::process::{Exit, MainFuture, Process};
use super::schedule::{FaultChange, crashed_host};
use super::settings::{Settings, ip_address, to_millis};
use super::supervisor::Supervisor;
use super::world::{Controls, World};
use crate::cluster::checkers::Checkers;
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::{CrashMode, Fault, FaultKind, Window};
use crate::kit::quic::clock::set_sim_nanos;
use crate::kit::quic::entropy;
use crate::kit::report::Lane;
use crate::kit::rule::Rule;
use crate::kit::runtime::MILLISECOND;

/// Longest time by which a random crash is postponed, so that it can interrupt a change of a file.
const CRASH_DELAY_MAX_MS: u64 = 2000;

/// Creates the main future of the test.
pub(super) type TestFn = Arc<dyn Fn(World) -> MainFuture + Send + Sync>;

pub(super) struct Scheduler {
    seed: u64,
    context: Arc<Context>,
    journal: Arc<Journal>,
    world: World,
    test_process: Process,
    /// One for each host, from host 1 on.
    supervisors: Vec<Supervisor>,
    /// Time in which the test must end, in milliseconds. The time of its random faults does not count.
    deadline_ms: u64,
    /// Limit of the total time with random faults, in milliseconds.
    fault_time_max_ms: u64,
}

impl Scheduler {
    /// Prepares a run on this thread, with the seed of the plan in the journal.
    pub(super) fn new(
        settings: &Settings,
        test: &TestFn,
        journal: Arc<Journal>,
        fault_source: FaultSource,
    ) -> Scheduler {
        let seed = journal.with_plan(|plan| plan.seed);
        let root_seed = Seed::new(seed).child("application", 0);
        set_sim_nanos(0);
        entropy::seed_rng(root_seed);
        // The shape has the size, timing and latencies of the cluster. The site holds what all hosts share, such as the network.
        let shape = settings.shape(root_seed);
        let checkers = Checkers::of_unknown_workload(&shape);
        let site = Site::new(root_seed, shape, checkers, Arc::clone(&journal.trace), ip_address);
        let context = Arc::new(Context::new(site, Arc::clone(&journal), settings.install_system));
        context.attach_current_thread();
        let new_supervisor =
            |host| Supervisor::new(&context, host, Some(settings.node_config(root_seed, host)));
        let supervisors = (1..=settings.node_count).map(new_supervisor).collect();
        let chaos = Chaos::new(Arc::clone(&context), fault_source, settings.fault_time_max_ms());
        let world = World::new(Arc::clone(&context), chaos);
        let test_process = Process::start(Lane::Test, &context, root_seed, test(world.clone()));
        Scheduler {
            seed,
            context,
            journal,
            world,
            test_process,
            supervisors,
            deadline_ms: to_millis(settings.deadline),
            fault_time_max_ms: settings.fault_time_max_ms(),
        }
    }

    /// Runs until the test has ended or the run has failed, but not beyond the time `until_ms`.
    pub(super) fn run(&mut self, until_ms: u64) {
        let mut ms_outside_random_faults = 0;
        let mut ms_in_random_faults = 0;
        for now in 0..until_ms {
            set_sim_nanos(now * MILLISECOND);
            self.journal.set_now(now);
            let hosts_with_held_messages = self.deliver_messages(now);
            if self.detect_failure() {
                return;
            }
            match self.test_process.step(now) {
                Some(Exit::Success) => {
                    self.finish_test();
                    return;
                }
                Some(Exit::Error(error)) => {
                    self.journal.fail(Cause::Error, format!("the test returned an error:\n{error}"));
                    return;
                }
                None => {}
            }
            if self.detect_failure() {
                return;
            }
            let journal = Arc::clone(&self.journal);
            journal.run_step(Lane::World, || self.apply_controls(now));
            let is_any_fault_active = self.world.controls.borrow().has_fault();
            for host in 1..=to_u64(self.supervisors.len()) {
                let has_held_message = hosts_with_held_messages.contains(&host);
                let is_paused = self.world.controls.borrow().schedule.is_paused(host, now, has_held_message);
                if is_paused {
                    self.supervisor(host).step_paused();
                } else {
                    self.supervisor(host).step(now, is_any_fault_active);
                }
                if self.detect_failure() {
                    return;
                }
            }
            let has_random_faults = self.world.controls.borrow().chaos.random_faults_end_at().is_some();
            if has_random_faults {
                ms_in_random_faults += 1;
            } else {
                ms_outside_random_faults += 1;
            }
            if let Some(headline) =
                self.describe_exceeded_limit(ms_outside_random_faults, ms_in_random_faults)
            {
                journal
                    .run_step(Lane::Test, || journal.fail(Cause::Deadline, self.describe_timeout(headline)));
                return;
            }
        }
    }

    /// Drops all processes and the test.
    pub(super) fn tear_down(mut self) {
        for supervisor in &mut self.supervisors {
            supervisor.kill(CrashMode::Killed);
        }
        // The programs may hold the world, which would be a reference cycle. Their destructors may need a runtime.
        let programs = core::mem::take(&mut self.world.controls.borrow_mut().programs);
        let runtime_guard = self.test_process.enter_runtime();
        drop(programs);
        drop(runtime_guard);
        self.test_process.drop_tasks();
        let power_loss = CrashMode::Lost;
        self.context.connections.end_process(TEST_HOST, power_loss);
        self.context.messages.clear();
    }

    /// Delivers the messages that are due. Returns the paused hosts that hold a message back.
    fn deliver_messages(&self, now: u64) -> BTreeSet<u64> {
        // The models of the resources see the clock of the test.
        let _guard = self.test_process.enter_runtime();
        self.context.messages.process_due(now, |host| {
            let Controls { schedule, running_hosts, .. } = &*self.world.controls.borrow();
            // A process still runs while its crash is postponed.
            if schedule.is_powered_off(host) && !running_hosts.contains(&host) {
                HostState::PoweredOff
            } else if schedule.active_pauses(host).next().is_some() {
                HostState::Paused
            } else {
                HostState::Normal
            }
        })
    }

    /// Checks that the programs of a test that has ended have started, and counts the faults of the run.
    fn finish_test(&self) {
        // A host with a node must have started, or any host if the simulation has no nodes. The hosts with a node come first.
        let node_count = self.context.site.shape.nodes;
        let checked_host_count = if node_count > 0 { node_count } else { self.context.host_count() };
        let has_any_started =
            self.supervisors.iter().take(to_usize(checked_host_count)).any(Supervisor::has_spawned);
        if checked_host_count > 0 && !has_any_started {
            let has_program =
                self.world.controls.borrow().programs.keys().any(|host| *host <= checked_host_count);
            let advice = if has_program {
                "Let time pass, for example with `World::random_faults(..).await`."
            } else {
                "Call `World::start`, or use `Simulation::new(0)` if no host has a node."
            };
            self.journal.fail(
                Cause::NeverStarted,
                format!("the test has ended before its program has started.\n{advice}"),
            );
        }
        if let Some(text) = self.supervisors.iter().find_map(Supervisor::describe_failure_to_start) {
            self.journal.fail(Cause::NeverStarted, text);
        }
        let node_faults = lock(&self.context.site.node_faults);
        self.journal.complete_tally(&lock(&node_faults.effects));
    }

    /// Records a violation or a divergence in the journal. Returns whether the run has failed, for any reason.
    fn detect_failure(&self) -> bool {
        const ADVICE: &str =
            "Check that `apply` is deterministic, and that a snapshot restores the whole state.";
        if let Some(violation) = lock(&self.context.site.checkers).violation() {
            let mut text = format!("the invariant `{}` is violated:\n{}", violation.rule, violation.what);
            if violation.rule == Rule::StateMachineSafety {
                text = format!("{text}\n{ADVICE}");
            }
            self.journal.fail(Cause::Rule(violation.rule), text);
        }
        if let Some(divergence) = self.context.divergence_checker.divergence() {
            let text = format!("the replicas have diverged: {divergence}.\n{ADVICE}");
            self.journal.fail(Cause::Rule(Rule::StateMachineSafety), text);
        }
        self.journal.has_failed()
    }

    /// Carries out what the test and the faults ask for: new hosts, faults that begin or end, and starts and stops.
    fn apply_controls(&mut self, now: u64) {
        let host_count = self.context.host_count();
        for added_host in to_u64(self.supervisors.len()) + 1..=host_count {
            let node_config = None;
            self.supervisors.push(Supervisor::new(&self.context, added_host, node_config));
        }
        let controls = self.world.controls.clone();
        let is_outside_random_faults = {
            let Controls { chaos, schedule, .. } = &mut *controls.borrow_mut();
            chaos.generate_due_faults(now, schedule);
            chaos.random_faults_end_at().is_none()
        };
        // No borrow of the controls may last while a process is dropped, because its destructors may use the world.
        let next_change = || controls.borrow_mut().schedule.pop_due_change(now);
        while let Some(FaultChange { window, is_start }) = next_change() {
            self.toggle_fault(now, &window, is_start);
        }
        let restarting_host = controls
            .borrow()
            .schedule
            .active_windows()
            .iter()
            .find_map(|window| host_restarting_at(now, window, host_count));
        for host in 1..=host_count {
            let is_stopped_by_test = controls.borrow().stopped_hosts.contains(&host);
            let has_crash_fault = controls.borrow().schedule.is_down(host);
            let program = controls.borrow().programs.get(&host).cloned();
            let supervisor = self.supervisor(host);
            supervisor.complete_crash_if_due(now, is_outside_random_faults);
            if is_stopped_by_test || restarting_host == Some(host) {
                supervisor.terminate(now);
            } else if !has_crash_fault && let Some(program) = program {
                supervisor.start_if_due(now, &program);
            }
            if supervisor.is_running() {
                controls.borrow_mut().running_hosts.insert(host);
            } else {
                controls.borrow_mut().running_hosts.remove(&host);
                self.context.messages.discard_unsent(host);
            }
        }
    }

    /// Starts a fault if `is_start`, and otherwise ends it.
    fn toggle_fault(&mut self, now: u64, window: &Window, is_start: bool) {
        let fault = &window.fault;
        let unknown_host = fault.nodes().into_iter().find(|host| to_usize(*host) > self.supervisors.len());
        if let Some(host) = unknown_host {
            let text = format!(
                "fault {} of the plan names host {host}, which the test has not added by then",
                window.id
            );
            self.journal.fail(Cause::Error, text);
            return;
        }
        let context = Arc::clone(&self.context);
        let site = &context.site;
        // This applies network faults and slow syncs. The other kinds are applied below.
        site.toggle_fault(now, window, is_start);
        self.journal.record_fault(window, is_start);
        if is_start && let Some(host) = crashed_host(fault) {
            let crash_mode = if matches!(fault, Fault::Restart { .. }) {
                CrashMode::Killed
            } else {
                fault.power_loss_mode()
            };
            // A random crash may be postponed to interrupt a change of a file, but not beyond the end of the random faults.
            let due_at = match self.world.controls.borrow().chaos.random_faults_end_at() {
                Some(random_faults_end_at) if !is_scripted(window) => {
                    random_faults_end_at.min(now + CRASH_DELAY_MAX_MS)
                }
                Some(_) | None => now,
            };
            self.supervisor(host).crash(window, crash_mode, due_at);
        }
        if is_start && *fault == Fault::RollingRestart {
            lock(&site.node_faults).count_operation_effect(FaultKind::RollingRestart);
        }
        if let Fault::FailedSync { node } | Fault::FullDisk { node } = fault {
            context.kernel(*node).hardware.toggle_disk_fault(fault, is_start, self.seed);
        }
        if let Fault::DiskFills { node } = fault {
            let hardware = &context.kernel(*node).hardware;
            if is_start {
                hardware.limit_log_space(site.seed.stream("room", window.id));
            } else {
                let has_refused_write = hardware.lift_log_space_limit();
                if has_refused_write {
                    lock(&site.node_faults).count_effect(*node, FaultKind::DiskFills);
                }
            }
        }
    }

    /// Describes the time limit that the test has exceeded, if there is one.
    fn describe_exceeded_limit(
        &self,
        ms_outside_random_faults: u64,
        ms_in_random_faults: u64,
    ) -> Option<String> {
        if ms_outside_random_faults > self.deadline_ms {
            return Some(format!(
                "the test has not ended within its deadline of {}, not counting its random faults.",
                format_seconds(self.deadline_ms)
            ));
        }
        // Each call of `random_faults` takes a little longer than its faults, so this compares whole seconds.
        if ms_in_random_faults / 1000 > self.fault_time_max_ms / 1000 {
            return Some(format!(
                "the test has not ended after {} of random faults, which is ten times its deadline.",
                format_seconds(self.fault_time_max_ms)
            ));
        }
        None
    }

    /// Returns `headline`, followed by the possible reasons why the test has not ended.
    fn describe_timeout(&self, headline: String) -> String {
        let mut lines = vec![headline];
        lines.extend(self.journal.wait_locations().iter().map(|location| format!("It waits at {location}.")));
        let controls = self.world.controls.borrow();
        if controls.programs.is_empty() {
            lines.push("It has not called `World::start`.".to_owned());
        }
        for window in controls.schedule.active_windows() {
            let fault = self.journal.with_plan(|plan| plan.describe_fault(&window.fault));
            lines.push(format!("A fault is still active: {fault}."));
        }
        lines.extend(self.supervisors.iter().flat_map(Supervisor::describe_problems));
        lines.push("If the test only needs more time, raise `Simulation::deadline`.".to_owned());
        lines.join("\n")
    }

    fn supervisor(&mut self, host: u64) -> &mut Supervisor {
        &mut self.supervisors[to_usize(host - 1)]
    }
}

/// Returns the host that receives SIGTERM at `now`, if `window` is a rolling restart. The hosts take turns of equal length.
fn host_restarting_at(now: u64, window: &Window, host_count: u64) -> Option<u64> {
    if window.fault != Fault::RollingRestart || host_count == 0 {
        return None;
    }
    let turn_length_ms = ((window.ends - window.begins) / host_count).max(1);
    let elapsed_ms = now - window.begins;
    let turn = elapsed_ms / turn_length_ms;
    if !elapsed_ms.is_multiple_of(turn_length_ms) || turn >= host_count {
        return None;
    }
    // The ID of the fault decides which host restarts first. Hosts are numbered from 1.
    Some((window.id + turn) % host_count + 1)
}
