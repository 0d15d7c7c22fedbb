//! Drives the machine of each node: passes it inputs and the time on its own clock, and performs its actions.

use rivven_cluster::machine::Machine;

use super::drawing::{self, Cause};
use super::engine::{Event, Run};
use super::world::NodeEvent;
use super::{Action, ActionOf, Input, Protocol, Verdict};
use crate::kit::faults::{Fault, FaultKind, Host, Window};
use crate::kit::runtime::MICROSECOND;
use crate::kit::runtime::choice::Draw;

/// Maximum number of outputs after one input.
pub(super) const OUTPUTS_MAX: u64 = 100_000;

impl<P: Protocol> Run<'_, P> {
    /// Starts the process of a node, unless it is running or a fault keeps the node down.
    pub(super) fn start_process(&mut self, node_number: u64) -> Verdict {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        if node.running_process.is_some() || !node.crash_faults.is_empty() {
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
    pub(super) fn dispatch(&mut self, node_number: u64, event: NodeEvent<P>) -> Verdict {
        let node = self.world.node_mut(node_number);
        let Some(process) = &mut node.running_process else { return Ok(()) };
        if let Some(queued_events) = &mut process.events_while_paused {
            queued_events.push(event);
            return Ok(());
        }
        match event {
            NodeEvent::Input { message, input } => {
                self.handle_input(node_number, Cause::Message(message), input)
            }
            NodeEvent::Synced { process_number, record_count, input } => {
                let is_of_earlier_process = process_number != node.process_count;
                if is_of_earlier_process {
                    return Ok(());
                }
                node.disk.mark_durable(record_count);
                self.handle_input(node_number, Cause::Sync, input)
            }
            NodeEvent::Timer { process_number, at } => {
                let is_stale = process_number != node.process_count || process.timer_event_at_ns != Some(at);
                if is_stale {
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

    /// Handles the first timer that is due. If more are due, it schedules another event for the same time.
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

    /// Performs the actions of a node until its machine has no more outputs. Then checks the rules.
    fn drain_outputs(&mut self, node_number: u64) -> Verdict {
        let now_ns = self.world.now_ns;
        for _ in 0..OUTPUTS_MAX {
            let Some(process) = &mut self.world.node_mut(node_number).running_process else { return Ok(()) };
            let Some(output) = process.machine.poll() else {
                let protocol = &self.protocol;
                let machine = &process.machine;
                self.trace.draw(|picture| picture.add_state(now_ns, node_number, protocol.describe(machine)));
                self.schedule_timer_event(node_number);
                return self.protocol.check(&self.world);
            };
            self.trace.record_text(now_ns, format_args!("node {node_number} -> {output:?}"));
            let text = drawing::describe_if_drawing(&self.trace, &output);
            let actions = self.protocol.actions(node_number, output);
            if actions.is_empty()
                && let Some(text) = text
            {
                drawing::draw_output_without_action(&self.trace, now_ns, node_number, text);
            }
            for action in actions {
                self.perform_action(node_number, action);
            }
        }
        panic_on_endless_outputs(node_number)
    }

    /// Schedules the event for the earliest timer of a node. This is needed after each step and each change of its
    /// clock.
    pub(super) fn schedule_timer_event(&mut self, node_number: u64) {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        let Some(process) = &mut node.running_process else { return };
        let timer_event_at_ns = process.next_deadline().map(|due| node.clock.world_nanos_at(due).max(now_ns));
        // An event that was queued for another time stays in the queue, and `dispatch` ignores it.
        if process.timer_event_at_ns != timer_event_at_ns
            && let Some(timer_event_at_ns) = timer_event_at_ns
        {
            let event = NodeEvent::Timer { process_number: node.process_count, at: timer_event_at_ns };
            self.queue.push(timer_event_at_ns, Event::Node { node: node_number, event });
        }
        process.timer_event_at_ns = timer_event_at_ns;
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
                let due = node.clock.local_time(now_ns) + after;
                if let Some(process) = &mut node.running_process {
                    process.set_timer(due, input);
                }
            }
            Action::Reply { to, reply } => {
                let message = self.next_message_tag(Host(node_number));
                drawing::draw_reply(&self.trace, now_ns, message, to, &reply);
                if let Some(delivery) =
                    self.network.send(Host(node_number), Host::CLIENTS, now_ns, &mut self.report.effects)
                {
                    self.queue.push(delivery.at_ns, Event::Reply { message, to, reply });
                }
            }
            Action::Mark(mark) => *self.report.marks.entry(mark).or_default() += 1,
        }
    }

    /// Sends a message or a request to a node.
    pub(super) fn send_to_node(&mut self, from: Host, to: u64, input: Input<P>) {
        self.world.assert_node_exists(to);
        let now_ns = self.world.now_ns;
        let message = self.next_message_tag(from);
        drawing::draw_send(&self.trace, now_ns, message, to, &input);
        let Some(delivery) = self.network.send(from, Host(to), now_ns, &mut self.report.effects) else {
            return self.trace.record_text(now_ns, format_args!("lost on the way to node {to}: {input:?}"));
        };
        for at in core::iter::once(delivery.at_ns).chain(delivery.duplicate_at_ns) {
            let event = NodeEvent::Input { message, input: input.clone() };
            self.queue.push(at, Event::Node { node: to, event });
        }
    }

    fn start_sync(&mut self, node_number: u64, input: Input<P>) {
        let now_ns = self.world.now_ns;
        let latency_range_micros = &self.setting.sync_micros;
        let mut duration_micros = self
            .choices
            .stream(Draw::Disk, node_number)
            .between(latency_range_micros.start, latency_range_micros.end);
        let node = self.world.node_mut(node_number);
        if let Some(fault_index) = node.slow_sync_fault
            && let Window { id, fault: Fault::SlowSync { most: delay_max_ms, .. }, .. } =
                &self.scenario.faults[fault_index]
        {
            let delay_max_micros = delay_max_ms * 1000;
            duration_micros += self.choices.draw_below(Draw::Fault, *id, delay_max_micros);
            self.report.effects.count(*id, FaultKind::SlowSync);
        }
        // Syncs end in the order in which they began.
        node.last_sync_ends_at_ns =
            (now_ns + duration_micros * MICROSECOND).max(node.last_sync_ends_at_ns + 1);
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
