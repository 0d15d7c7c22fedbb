//! The steps of the nodes of the pure world: passes inputs to them, and carries out their outputs.
//!
//! A *step* consists of one input or a batch of inputs, the timers that are due, and all outputs that follow from them.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.

use rivven_cluster::id::Term;
use rivven_cluster::node::{Caller, Event as NodeEvent, Input, Output, Request};
use rivven_cluster::raft::Role;
use rivven_cluster::swim;

use super::checks::concerns_partitions;
use super::event::Event;
use super::host::Host;
use super::interface::{DriverAction, DriverInput};
use super::process::Process;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::Rule;
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Address;
use crate::kit::faults::FaultKind;
use crate::kit::trace::Record;
use crate::reachable;

/// Number of the duty "pass on the result of every task" in the list of `docs/develop/custom-driver.md`.
const PASS_RESULTS_DUTY: u8 = 9;

impl<A: Application> World<A> {
    pub(super) fn host(&mut self, node: u64) -> &mut Host<A::Machine> {
        &mut self.hosts[index_of(node)]
    }

    /// Passes an input to a node, and completes its step.
    pub(super) fn deliver_input(&mut self, node: u64, input: impl Into<DriverInput>) {
        self.pass_input(node, input);
        self.complete_step(node);
    }

    /// Fires the timers of a node and carries out its outputs, unless further inputs of a batch follow.
    pub(super) fn complete_step(&mut self, node: u64) {
        let host = self.host(node);
        if !host.is_receiving_batch && host.process.is_some() {
            self.fire_due_timers(node);
            self.drain_outputs(node);
        }
    }

    /// Passes an input to a node, if it runs. Unlike [`deliver_input`](Self::deliver_input), it does not complete the step.
    pub(super) fn pass_input(&mut self, node: u64, input: impl Into<DriverInput>) {
        self.pass_driver_input(node, input.into());
    }

    /// The part of [`pass_input`](Self::pass_input) that is compiled only once for all types of inputs.
    fn pass_driver_input(&mut self, node: u64, driver_input: DriverInput) {
        let world_now = self.now;
        let host = &mut self.hosts[index_of(node)];
        let local_now = host.clock.local_time(world_now);
        let Some(process) = &mut host.process else { return };
        if let Some(input) = driver_input.observed_input() {
            // `HandOver` requests a leadership transfer.
            let is_transfer_request = matches!(
                input,
                Input::Request { from: Caller::Operator, request: Request::HandOver { .. }, .. }
            );
            if is_transfer_request {
                self.last_transfer_request_at = world_now;
            }
            self.checkers.on_input(self.roster.node_id_on(node), input);
            self.trace.record(world_now, &Record::Input { node, now: local_now.as_nanos(), input });
        }
        process.handle(local_now, driver_input);
    }

    /// Calls `handle_timeout` if the deadline of the node has passed, as the production driver does.
    fn fire_due_timers(&mut self, node: u64) {
        let world_now = self.now;
        let host = &mut self.hosts[index_of(node)];
        let local_now = host.clock.local_time(world_now);
        let Some(process) = &mut host.process else { return };
        let is_due = process.deadline().is_some_and(|deadline| deadline <= local_now);
        if !is_due {
            return;
        }
        self.trace.record(world_now, &Record::Timeout { node, now: local_now.as_nanos() });
        process.handle_timeout(local_now);
        // A drift has had an effect once a timer has fired by the drifting clock.
        if let Some(fault_index) = host.clock_drift_fault_index {
            let fault_window = &self.scenario.faults[fault_index];
            self.fault_effects.record(fault_window.id, fault_window.fault.kind());
        }
    }

    /// Carries out all outputs of a node. Then keeps it busy for as long as its work takes, checks its state, and sets its
    /// timer.
    pub(super) fn drain_outputs(&mut self, node: u64) {
        let mut unreachable_peer_ids = Vec::new();
        let mut output_count = 0;
        loop {
            while let Some(action) = self.host(node).process.as_mut().and_then(Process::poll) {
                if action.has_observed_output() {
                    output_count += 1;
                }
                self.carry_out_action(node, action, &mut unreachable_peer_ids);
            }
            if self.has_minimal_driver(node) {
                // Reporting an unreachable peer is optional for a driver.
                break;
            }
            let Some(peer_id) = unreachable_peer_ids.pop() else { break };
            // Report each peer once. The report may cause further outputs, which the next round carries out.
            unreachable_peer_ids.retain(|other| *other != peer_id);
            self.pass_input(node, Input::Unreachable(node_id(peer_id)));
        }
        // A node of an earlier release has run its reads and jobs itself. The world only delays their results.
        while let Some(result) = self.host(node).process.as_mut().and_then(Process::take_old_release_result) {
            if matches!(result, Input::Read { .. } | Input::SnapshotBuilt(_)) {
                self.deliver_after_disk_delay(node, result);
            } else {
                self.deliver_job_result_later(node, result);
            }
        }
        let Some(process) = &mut self.host(node).process else { return };
        let effort = process.take_effort();
        self.charge_effort(node, effort);
        self.detect_replaced_leader(node);
        self.record_timeline_state(node);
        self.check_step(node, output_count);
        self.schedule_timer_or_stop(node);
    }

    /// Checks whether the driver of a node skips its optional duties, and delays the others if it may.
    fn has_minimal_driver(&self, node: u64) -> bool {
        self.hosts[index_of(node)].process.as_ref().is_some_and(|process| process.has_minimal_driver)
    }

    /// Carries out an action. If it is a message that cannot be sent, adds the ID of its receiver to `unreachable_peer_ids`.
    fn carry_out_action(&mut self, node: u64, action: DriverAction, unreachable_peer_ids: &mut Vec<u64>) {
        match action {
            DriverAction::Output(output) => {
                self.observe_output(node, &output);
                let is_dropped_by_fault = self.trigger_faults_at_output(node, &output);
                if !is_dropped_by_fault {
                    self.carry_out_output(node, output, unreachable_peer_ids);
                }
            }
            DriverAction::Task { task, observed_output } => {
                self.observe_task_or_job(node, observed_output.as_ref());
                self.start_task(node, task, observed_output);
            }
            DriverAction::Job { job, observed_output } => {
                self.observe_task_or_job(node, observed_output.as_ref());
                self.start_job(node, job, observed_output);
            }
            DriverAction::ReadWallClock => {
                let input = self.read_wall_clock(node);
                if self.has_minimal_driver(node) {
                    // A driver may answer late. The delay of a disk operation serves as a short random delay.
                    self.deliver_after_disk_delay(node, input);
                } else {
                    self.pass_input(node, input);
                }
            }
            // The node has no further output for now, which its flight recorder must learn.
            DriverAction::Settled => {
                if let Some(process) = &mut self.host(node).process {
                    process.record_outputs_drained();
                }
            }
        }
    }

    /// Observes the output that represents a store task or a background job to the checkers, if there is one. That output can
    /// trigger a targeted fault, but the fault never drops it.
    fn observe_task_or_job(&mut self, node: u64, output: Option<&Output>) {
        if let Some(output) = output {
            self.observe_output(node, output);
            self.trigger_faults_at_output(node, output);
        }
    }

    /// Passes an output to the checkers, the coverage marks and the trace.
    fn observe_output(&mut self, node: u64, output: &Output) {
        self.host(node).has_partition_output |= concerns_partitions(output);
        self.checkers.on_output(self.roster.node_id_on(node), output);
        self.detect_requested_transfer(output);
        self.coverage.observe(node, output);
        self.trace.record(self.now, &Record::Output { node, output });
    }

    fn carry_out_output(&mut self, node: u64, output: Output, unreachable_peer_ids: &mut Vec<u64>) {
        match output {
            // Only a node of an earlier release has these four outputs. It does the work itself, on its own files.
            Output::Write(batch) => {
                let store_task = None;
                self.begin_write(node, &batch, store_task);
            }
            Output::BuildSnapshot | Output::Read { .. } => {}
            Output::SaveSnapshot(_) => self.deliver_after_disk_delay(node, Input::SnapshotSaved),
            Output::Send { to, message } => {
                if let Some(unreachable_peer_id) = self.send_message(node, &to, message) {
                    unreachable_peer_ids.push(unreachable_peer_id);
                }
            }
            Output::Reply { id, reply } => self.send_reply(node, id, reply),
            Output::Dial(name) => self.schedule_dial(node, Address::of(&name)),
            Output::HangUp(name) => self.hang_up(node, Address::of(&name)),
            Output::Gossip(output) => self.carry_out_gossip_output(node, output),
            // The node's Raft role, term or leader has changed.
            Output::Event(NodeEvent::Standing(soft_state)) => {
                if soft_state.role == Role::Leader {
                    self.on_elected(node, soft_state.term);
                }
            }
            // Gossip has detected two hosts with one node ID.
            Output::Event(NodeEvent::Gossip(swim::Event::IdConflict(_) | swim::Event::Fenced)) => {
                self.record_effect_of_kind(FaultKind::Clone);
            }
            Output::Event(NodeEvent::SnapshotUnreadable { .. }) => {
                self.record_effect(node, FaultKind::FailingRestore)
            }
            Output::Event(NodeEvent::SnapshotRepaired { at: index, .. }) => {
                reachable!(self.coverage, SnapshotRepaired);
                self.host(node).disk.on_snapshot_repaired(index);
            }
            // A hung disk withholds the result of a write, so the node is right to report that the result is missing.
            Output::Event(NodeEvent::DutyViolated { duty: PASS_RESULTS_DUTY, .. })
                if self.has_overdue_write(node) => {}
            Output::Event(NodeEvent::DutyViolated { reason, .. }) => {
                self.checkers.record_violation(
                    Rule::Invariant,
                    format!("node {node} blames a correct driver: {reason}"),
                );
            }
            Output::Event(_) => {}
        }
    }

    /// Counts the election of `node`, and passes the read leases that nodes hold now to the checkers.
    fn on_elected(&mut self, node: u64, term: Term) {
        self.election_count += 1;
        self.last_election_at = self.now;
        let mut leases = Vec::new();
        for (holder, host) in (1..).zip(&self.hosts) {
            if let Some(running_node) = host.node()
                && let Some(lease) = running_node.read_lease(host.clock.local_time(self.now))
            {
                leases.push((self.roster.node_id_on(holder), lease));
            }
        }
        self.checkers.check_election_against_leases(self.roster.node_id_on(node), term, &leases);
    }

    /// Sets the timer for the next deadline of a node, or ends its process if it has halted or shut down.
    fn schedule_timer_or_stop(&mut self, node: u64) {
        if let Some(halt) = self.host(node).process.as_ref().and_then(Process::halt_reason).cloned() {
            return self.on_halted(node, &halt);
        }
        let has_shut_down = self.try_finish_shutdown(node);
        if has_shut_down {
            return;
        }
        let host = &mut self.hosts[index_of(node)];
        let Some(process) = &mut host.process else { return };
        let Some(local_deadline) = process.deadline() else { return };
        let world_deadline = host.clock.world_nanos_at(local_deadline).max(self.now);
        let has_timer_by_deadline = process.next_timer_at.is_some_and(|timer_at| timer_at <= world_deadline);
        if !has_timer_by_deadline {
            process.next_timer_at = Some(world_deadline);
            self.queue.push(world_deadline, Event::Timer { node, process_number: process.number });
        }
    }

    pub(super) fn on_timer(&mut self, node: u64) {
        let now = self.now;
        // This event may be left over from an earlier deadline, in which case the present timer stays set.
        if let Some(process) = &mut self.host(node).process
            && process.next_timer_at.is_some_and(|timer_at| timer_at <= now)
        {
            process.next_timer_at = None;
        }
        self.complete_step(node);
    }
}
