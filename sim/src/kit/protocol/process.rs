//! Drives the machine of each node: passes it inputs and the time on its own clock, and performs its actions.
//!
//! The calls of `drawing` and `update_timeline` only render the HTML timeline. They do not affect the run.

use rivven_cluster::machine::Machine;

use super::drawing::{self, Cause};
use super::engine::{Event, Run};
use super::world::NodeEvent;
use super::{Action, ActionOf, Input, Protocol, Verdict};
use crate::kit::faults::{Fault, FaultKind, Host};
use crate::kit::runtime::MICROSECOND;
use crate::kit::runtime::choice::Draw;

/// Maximum number of outputs after one input. A machine with more is assumed to be stuck in a loop.
pub(super) const OUTPUTS_MAX: u64 = 100_000;

impl<P: Protocol> Run<'_, P> {
    /// Starts the process of a node, unless it is running or a fault keeps the node down.
    pub(super) fn start_process(&mut self, node_number: u64) -> Verdict {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let is_kept_down = !node.crash_faults.is_empty();
        if node.running_process.is_some() || is_kept_down {
            return Ok(());
        }
        let record_count = node.disk.records().len();
        self.trace.record_text(now_ns, format_args!("node {node_number} starts with {record_count} records"));
        drawing::draw_process_start(&self.trace, now_ns, node_number, record_count);
        node.start(&self.protocol, node_number, self.scenario.nodes, now_ns, self.seed);
        self.drain_outputs(node_number)
    }

    /// Passes an event to the process of a node. Queues it while the process is paused, and drops it if the node is
    /// down.
    pub(super) fn deliver_to_node(&mut self, node_number: u64, event: NodeEvent<P>) -> Verdict {
        let node = self.world.node_mut(node_number);
        let Some(process) = &mut node.running_process else { return Ok(()) };
        if let Some(queued_events) = &mut process.events_while_paused {
            queued_events.push(event);
            return Ok(());
        }
        // The processes of a node are numbered from 1. Syncs and timers of earlier processes are ignored.
        let current_process_number = node.process_count;
        match event {
            NodeEvent::Input { tag, input } => self.handle_input(node_number, Cause::Message(tag), input),
            NodeEvent::Synced { process_number, record_count, input } => {
                if process_number != current_process_number {
                    return Ok(());
                }
                node.disk.mark_durable(record_count);
                self.handle_input(node_number, Cause::Sync, input)
            }
            NodeEvent::Timer { process_number, at_ns } => {
                let was_rescheduled = process.timer_event_at_ns != Some(at_ns);
                if process_number != current_process_number || was_rescheduled {
                    return Ok(());
                }
                process.timer_event_at_ns = None;
                self.fire_timer(node_number)
            }
        }
    }

    fn handle_input(&mut self, node_number: u64, cause: Cause, input: Input<P>) -> Verdict {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let Some(process) = &mut node.running_process else { return Ok(()) };
        self.trace.record_text(now_ns, format_args!("node {node_number} <- {input:?}"));
        drawing::draw_input(&self.trace, now_ns, node_number, cause, &input);
        process.machine.handle(node.clock.local_time(now_ns), input);
        self.drain_outputs(node_number)
    }

    /// Fires one due timer: one that an [`Action::Wait`] has set, or else the deadline of the machine.
    ///
    /// If more are due, `drain_outputs` schedules another timer event for the same time.
    fn fire_timer(&mut self, node_number: u64) -> Verdict {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let local_now = node.clock.local_time(now_ns);
        let Some(process) = &mut node.running_process else { return Ok(()) };
        if let Some(input) = process.take_due_timer(local_now) {
            return self.handle_input(node_number, Cause::Timer, input);
        }
        if process.machine.deadline().is_some_and(|deadline| deadline <= local_now) {
            self.trace.record_text(now_ns, format_args!("node {node_number} has a timeout"));
            drawing::draw_timeout(&self.trace, now_ns, node_number);
            process.machine.handle_timeout(local_now);
        }
        self.drain_outputs(node_number)
    }

    /// Performs the actions of a node until its machine has no more outputs. Then checks the invariants.
    fn drain_outputs(&mut self, node_number: u64) -> Verdict {
        let now_ns = self.world.now_ns;
        for _ in 0..OUTPUTS_MAX {
            let Some(process) = &mut self.world.node_mut(node_number).running_process else { return Ok(()) };
            let Some(output) = process.machine.poll() else {
                // The step is complete.
                let protocol = &self.protocol;
                let machine = &process.machine;
                self.trace.update_timeline(|timeline| {
                    timeline.add_state(now_ns, node_number, protocol.describe(machine))
                });
                self.reschedule_timer_event(node_number);
                return self.protocol.check(&self.world);
            };
            self.trace.record_text(now_ns, format_args!("node {node_number} -> {output:?}"));
            // The output is described here, because `actions` consumes it.
            let output_text = drawing::describe_if_drawing(&self.trace, &output);
            let actions = self.protocol.actions(node_number, output);
            if actions.is_empty()
                && let Some(output_text) = output_text
            {
                drawing::draw_output_without_action(&self.trace, now_ns, node_number, output_text);
            }
            for action in actions {
                self.perform_action(node_number, action);
            }
        }
        panic_on_endless_outputs(node_number)
    }

    /// Schedules the event for the earliest timer of a node. This is needed after each step and each change of its
    /// clock.
    pub(super) fn reschedule_timer_event(&mut self, node_number: u64) {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let Some(process) = &mut node.running_process else { return };
        let Some(local_deadline) = process.next_deadline() else {
            process.timer_event_at_ns = None;
            return;
        };
        // An overdue timer fires now.
        let at_ns = node.clock.world_nanos_at(local_deadline).max(now_ns);
        if process.timer_event_at_ns != Some(at_ns) {
            // An event that was queued for another time stays in the queue, and `deliver_to_node` ignores it.
            process.timer_event_at_ns = Some(at_ns);
            let event = NodeEvent::Timer { process_number: node.process_count, at_ns };
            self.queue.push(at_ns, Event::Node { node: node_number, event });
        }
    }

    fn perform_action(&mut self, node_number: u64, action: ActionOf<P>) {
        let now_ns = self.world.now_ns;
        drawing::draw_action(&self.trace, now_ns, node_number, &action);
        match action {
            Action::Send { to, input } => self.send_to_node(Host(node_number), to, input),
            Action::Write(record) => {
                self.world.node_mut(node_number).disk.write(record);
                self.maybe_schedule_power_loss(node_number);
            }
            Action::Sync(input) => self.start_sync(node_number, input),
            Action::Wait { after, input } => {
                let node = self.world.node_mut(node_number);
                let local_deadline = node.clock.local_time(now_ns) + after;
                if let Some(process) = &mut node.running_process {
                    process.set_timer(local_deadline, input);
                }
            }
            Action::Reply { to: request_id, reply } => {
                let from = Host(node_number);
                let tag = self.next_message_tag(from);
                drawing::draw_reply(&self.trace, now_ns, tag, request_id, &reply);
                let delivery =
                    self.network.decide_delivery(from, Host::CLIENTS, now_ns, &mut self.report.effects);
                if let Some(delivery) = delivery {
                    self.queue.push(delivery.at_ns, Event::Reply { tag, request_id, reply });
                }
            }
            // A mark counts that a situation was reached, for coverage.
            Action::Mark(mark) => *self.report.marks.entry(mark).or_default() += 1,
        }
    }

    /// Sends a message or a request to a node.
    pub(super) fn send_to_node(&mut self, from: Host, to: u64, input: Input<P>) {
        self.world.assert_node_exists(to);
        let now_ns = self.world.now_ns;
        let tag = self.next_message_tag(from);
        drawing::draw_send(&self.trace, now_ns, tag, to, &input);
        let Some(delivery) = self.network.decide_delivery(from, Host(to), now_ns, &mut self.report.effects)
        else {
            self.trace.record_text(now_ns, format_args!("lost on the way to node {to}: {input:?}"));
            return;
        };
        let new_event = || Event::Node { node: to, event: NodeEvent::Input { tag, input: input.clone() } };
        self.queue.push(delivery.at_ns, new_event());
        if let Some(duplicate_at_ns) = delivery.duplicate_at_ns {
            self.queue.push(duplicate_at_ns, new_event());
        }
    }

    /// Starts a sync of all records that are written so far. The node gets `input` when it completes.
    fn start_sync(&mut self, node_number: u64, input: Input<P>) {
        let now_ns = self.world.now_ns;
        let range_micros = &self.setting.sync_micros;
        let rng = self.choices.stream(Draw::Disk, node_number);
        let mut duration_micros = rng.between(range_micros.start, range_micros.end);
        let node = self.world.node_mut(node_number);
        if let Some(fault_index) = node.slow_sync_fault
            && let fault_window = &self.scenario.faults[fault_index]
            && let Fault::SlowSync { most: delay_max_ms, .. } = fault_window.fault
        {
            let delay_max_micros = delay_max_ms * 1000;
            duration_micros += self.choices.stream(Draw::Fault, fault_window.id).below(delay_max_micros);
            self.report.effects.record(fault_window.id, FaultKind::SlowSync);
        }
        // Syncs end in the order in which they began, at least 1 ns apart.
        let earliest_end_ns = node.last_sync_ends_at_ns + 1;
        node.last_sync_ends_at_ns = (now_ns + duration_micros * MICROSECOND).max(earliest_end_ns);
        let event = NodeEvent::Synced {
            process_number: node.process_count,
            record_count: node.disk.records().len(),
            input,
        };
        self.queue.push(node.last_sync_ends_at_ns, Event::Node { node: node_number, event });
    }
}

/// Ends the run with a panic, because the machine of a node never runs out of outputs.
pub(super) fn panic_on_endless_outputs(node_number: u64) -> ! {
    panic!("node {node_number} has more than {OUTPUTS_MAX} outputs; does `poll` remove what it returns?")
}
