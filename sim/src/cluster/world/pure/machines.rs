//! The state machines of the pure world: the time that their calls take, and their faults.
//!
//! An *offloaded* state machine runs off the node's task. The world calls it at the time at which its work would end, and passes
//! the result to the node at once. Until then, the node continues without its state machine.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.

use rivven_cluster::kv::Command;
use rivven_cluster::node::{Halt, Node, NodeJob, StateMachineFailure};
use rivven_cluster::state_machine::{Context, StateMachine};

use super::event::Event;
use super::process::Process;
use super::{World, index_of};
use crate::cluster::app::recorded::INJECTED_FAULT_MESSAGE;
use crate::cluster::app::{Application, Recorded};
use crate::cluster::checkers::Rule;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};

/// Time after which the driver ends a job that applies a batch of commands, in nanoseconds.
const BATCH_TIME_SLICE: u64 = 10 * MILLISECOND;
/// The step limit of a job that does all of its work at once. A *step* applies one entry, or answers one query.
const UNLIMITED_STEPS: u64 = u64::MAX;
/// During a [`Slowdown`], one in this many queries is slow. Every job that applies no command counts as a query.
const SLOW_QUERY_ONE_IN: u64 = 10;

/// A fault that slows down a state machine. Times are in nanoseconds.
struct Slowdown {
    fault_id: u64,
    /// Time that each command takes.
    command_time: u64,
    /// Exclusive upper bound of the random time that a slow query takes.
    query_time_max: u64,
    ends_at: u64,
}

/// How a misconfigured initial member differs from the others.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Mismatch {
    /// It runs another application, the *impostor*.
    Program,
    /// Its initial state has an additional key.
    State,
}

impl<A: Application> World<A> {
    /// Iterates over the faults that are in effect.
    fn active_faults(&self) -> impl Iterator<Item = &Window> {
        let now_millis = self.now / MILLISECOND;
        self.scenario.faults.iter().filter(move |window| (window.begins..window.ends).contains(&now_millis))
    }

    /// Checks whether an initial member can be misconfigured. That needs the key-value store, and nodes of this build only.
    fn can_misconfigure_member(&self) -> bool {
        let has_key_value_store = self.app.coordinates();
        has_key_value_store && self.old_release.is_none()
    }

    /// Returns what is wrong with an initial member, if a fault has misconfigured it.
    fn initial_member_mismatch(&self, node: u64) -> Option<Mismatch> {
        if !self.can_misconfigure_member() {
            return None;
        }
        for window in self.active_faults() {
            // A founder is an initial member.
            if let Fault::WrongFounder { node: target, has_other_program } = window.fault
                && target == node
            {
                return Some(if has_other_program { Mismatch::Program } else { Mismatch::State });
            }
        }
        None
    }

    /// Creates the state machine with which a node starts, and wraps it to record its calls.
    ///
    /// Fails if its database cannot be opened.
    pub(super) fn new_state_machine(
        &mut self,
        node: u64,
        app_release: u16,
    ) -> Result<Recorded<A::Machine>, String> {
        let mismatch = self.initial_member_mismatch(node);
        let has_wrong_program = self.host(node).has_wrong_binary || mismatch == Some(Mismatch::Program);
        let state_machine = if has_wrong_program && let Some(impostor) = self.app.impostor() {
            // The checkers must not see the calls of the other application.
            let is_recording = false;
            Recorded::new(impostor, is_recording)
        } else {
            let mut state_machine = self.hosts[index_of(node)].disk.database.open(&self.app, app_release)?;
            // If the application has no impostor, a different state stands in for `Mismatch::Program`, too.
            if mismatch.is_some() {
                let import_command =
                    Command::Put { key: "imported".into(), value: "before the start".into() };
                state_machine.apply_in(&Context::default(), &import_command.encode());
            }
            let is_recording = true;
            Recorded::new(state_machine, is_recording)
                .with_change_recording(self.has_state_on_disk)
                .with_default_methods(self.scenario.shape.has_default_methods)
        };
        state_machine.update_status(|status| status.is_offloaded = self.scenario.shape.offloads);
        Ok(state_machine)
    }

    /// Turns the faults of all running state machines on or off, as the plan has them at this time.
    pub(super) fn apply_state_machine_faults(&self) {
        let is_poisoned = self.active_faults().any(|window| window.fault == Fault::Poison);
        for (node, host) in (1..).zip(&self.hosts) {
            let fails_to_restore =
                self.active_faults().any(|window| window.fault == Fault::FailingRestore { node });
            if let Some(running_node) = host.node() {
                running_node.state_machine().update_status(|status| {
                    status.is_poisoned = is_poisoned;
                    status.fails_to_restore = fails_to_restore;
                });
            }
        }
    }

    /// Restarts a misconfigured initial member once, so that its boot number is higher than that of the node that
    /// replaces it.
    pub(super) fn restart_misconfigured_member(&mut self, node: u64) {
        if self.initial_member_mismatch(node).is_some() {
            self.kill_process(node);
            self.start_process(node);
        }
    }

    /// Starts an initial member with the right program and state on an empty disk. Checks that no cluster has formed yet.
    pub(super) fn correct_initial_member(&mut self, node: u64, window: &Window) {
        if !self.can_misconfigure_member() {
            return;
        }
        if self.checkers.has_formed() {
            self.checkers
                .record_violation(Rule::Formation, format!("a cluster has formed although {}", window.fault));
        }
        self.fault_effects.record(window.id, FaultKind::WrongFounder);
        self.kill_process(node);
        self.host(node).disk.wipe();
        self.checkers.on_disk_wiped(node);
        self.start_process(node);
    }

    /// Checks that a state machine has failed only because of [`Fault::Poison`], which makes one command (the poison pill)
    /// fail, and that the halt tells the operator to correct the program.
    pub(super) fn on_state_machine_failure(&mut self, node: u64, failure: &StateMachineFailure) {
        if self.has_state_on_disk && failure.message != INJECTED_FAULT_MESSAGE {
            return self.on_database_failure(node, &failure.to_string());
        }
        let is_caused_by_poison =
            failure.message == INJECTED_FAULT_MESSAGE && self.checkers.has_poison_pill_at(failure.index);
        let asks_for_correction = Halt::StateMachineFailed(failure.clone()).needs_correction();
        if !is_caused_by_poison || !asks_for_correction {
            self.checkers.record_violation(
                Rule::Application,
                format!("node {} halts: {failure}", self.roster.node_id_on(node)),
            );
        }
        self.record_effect_of_kind(FaultKind::Poison);
    }

    /// Schedules a job that needs the state machine of a node, for the time at which its work would end.
    pub(super) fn schedule_state_machine_job(&mut self, node: u64, job: NodeJob) {
        let slowdown = self.slowdown_of(node);
        let Some(process) = &mut self.hosts[index_of(node)].process else { return };
        let unapplied_count = process.queue_job(job);
        let is_query = unapplied_count == 0;
        let stream = self.choices.stream(Draw::Execution, node);
        let mut duration = stream.between(20, 300) * MICROSECOND;
        let mut steps_max = UNLIMITED_STEPS;
        if let Some(Slowdown { fault_id, command_time, query_time_max, ends_at }) = slowdown {
            self.fault_effects.record(fault_id, FaultKind::SlowMachine);
            // A job takes at least one step, even if it is a query, or a command is longer than the time slice.
            let commands_per_slice = (BATCH_TIME_SLICE / command_time.max(1)).max(1);
            steps_max = unapplied_count.clamp(1, commands_per_slice);
            let is_query_slow = stream.chance(1, SLOW_QUERY_ONE_IN);
            let query_time = if is_query_slow { stream.below(query_time_max) } else { 0 };
            let extra_time = if is_query { query_time } else { steps_max * command_time };
            // The delay ends with the fault.
            duration += extra_time.min(ends_at - self.now);
        }
        self.queue.push(
            self.now + duration,
            Event::RunStateMachineJob { node, process_number: process.number, steps_max },
        );
    }

    /// Returns the fault that slows down the state machine of a node, if one is active.
    fn slowdown_of(&self, node: u64) -> Option<Slowdown> {
        for window in self.active_faults() {
            if let Fault::SlowMachine { node: target, command: command_millis, query: query_millis_max } =
                window.fault
                && target == node
            {
                return Some(Slowdown {
                    fault_id: window.id,
                    command_time: command_millis * MILLISECOND,
                    query_time_max: query_millis_max * MILLISECOND,
                    ends_at: window.ends * MILLISECOND,
                });
            }
        }
        None
    }

    /// Tells the checkers which calls a node has made to its database, if its state is on disk.
    pub(super) fn record_database_calls(&mut self, node: u64) {
        if let Some(running_node) = self.hosts[index_of(node)].node() {
            self.checkers.record_database_calls(self.roster.node_id_on(node), running_node);
        }
    }

    /// Runs at most `steps_max` steps of a node's queued job, and passes the result to the node.
    pub(super) fn run_state_machine_job(&mut self, node: u64, steps_max: u64) {
        let Some(process) = &mut self.host(node).process else { return };
        let Some(result) = process.run_job(steps_max) else { return };
        let host = self.host(node);
        if let Some(state_machine) = host.process.as_ref().and_then(Process::node).map(Node::state_machine)
            && let Some(database) = state_machine.stored()
            && state_machine.has_unreported_restore()
        {
            host.disk.database.on_restored(database);
        }
        self.record_database_calls(node);
        self.deliver_input(node, result);
    }
}
