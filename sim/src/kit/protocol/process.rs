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
    pub(super) fn start(&mut self, number: u64) -> Verdict {
        let now = self.world.now;
        let node = self.world.node(number);
        if node.running.is_some() || !node.down.is_empty() {
            return Ok(());
        }
        let records = node.disk.records().len();
        self.trace.record_text(now, format_args!("node {number} starts with {records} records"));
        drawing::start(&self.trace, now, number, records);
        node.start(&self.protocol, number, self.scenario.nodes, now, self.seed);
        self.drain(number)
    }

    /// Passes an event to the process of a node. Queues it while the process is paused, and drops it if the node is
    /// down.
    pub(super) fn dispatch(&mut self, number: u64, event: NodeEvent<P>) -> Verdict {
        let node = self.world.node(number);
        let Some(running) = &mut node.running else { return Ok(()) };
        if let Some(waiting) = &mut running.paused {
            waiting.push(event);
            return Ok(());
        }
        match event {
            NodeEvent::Input { message, input } => self.handle(number, Cause::Message(message), input),
            NodeEvent::Synced { process, records, input } => {
                if process != node.started {
                    return Ok(());
                }
                node.disk.synced(records);
                self.handle(number, Cause::Sync, input)
            }
            NodeEvent::Timer { process, at } => {
                if process != node.started || running.wakes_at != Some(at) {
                    return Ok(());
                }
                running.wakes_at = None;
                self.timer(number)
            }
        }
    }

    fn handle(&mut self, number: u64, cause: Cause, input: Input<P>) -> Verdict {
        let now = self.world.now;
        let node = self.world.node(number);
        let Some(running) = &mut node.running else { return Ok(()) };
        self.trace.record_text(now, format_args!("node {number} <- {input:?}"));
        drawing::input(&self.trace, now, number, cause, &input);
        running.machine.handle(node.clock.local(now), input);
        self.drain(number)
    }

    /// Handles the first timer that is due. If more are due, it schedules another event for the same time.
    fn timer(&mut self, number: u64) -> Verdict {
        let now = self.world.now;
        let node = self.world.node(number);
        let local = node.clock.local(now);
        let Some(running) = &mut node.running else { return Ok(()) };
        if let Some(input) = running.take_due(local) {
            return self.handle(number, Cause::Timer, input);
        }
        if running.machine.deadline().is_some_and(|deadline| deadline <= local) {
            self.trace.record_text(now, format_args!("node {number} has a timeout"));
            drawing::deadline(&self.trace, now, number);
            running.machine.handle_timeout(local);
        }
        self.drain(number)
    }

    /// Performs the actions of a node until its machine has no more outputs. Then checks the rules.
    fn drain(&mut self, number: u64) -> Verdict {
        let now = self.world.now;
        for _ in 0..OUTPUTS_MAX {
            let Some(running) = &mut self.world.node(number).running else { return Ok(()) };
            let Some(output) = running.machine.poll() else {
                let protocol = &self.protocol;
                let machine = &running.machine;
                self.trace.draw(|picture| picture.runs(now, number, protocol.describe(machine)));
                self.set_timer(number);
                return self.protocol.check(&self.world);
            };
            self.trace.record_text(now, format_args!("node {number} -> {output:?}"));
            let text = drawing::describe(&self.trace, &output);
            let actions = self.protocol.actions(number, output);
            if actions.is_empty()
                && let Some(text) = text
            {
                drawing::idle_output(&self.trace, now, number, text);
            }
            for action in actions {
                self.perform(number, action);
            }
        }
        panic_on_endless_outputs(number)
    }

    /// Schedules the event for the earliest timer of a node. This is needed after each step and each change of its
    /// clock.
    pub(super) fn set_timer(&mut self, number: u64) {
        let now = self.world.now;
        let node = self.world.node(number);
        let Some(running) = &mut node.running else { return };
        let at = running.due().map(|due| node.clock.world(due).max(now));
        if running.wakes_at != at
            && let Some(at) = at
        {
            let event = NodeEvent::Timer { process: node.started, at };
            self.queue.push(at, Event::Node { node: number, event });
        }
        running.wakes_at = at;
    }

    fn perform(&mut self, number: u64, action: ActionOf<P>) {
        let now = self.world.now;
        drawing::action(&self.trace, now, number, &action);
        match action {
            Action::Send { to, input } => self.send(Host(number), to, input),
            Action::Write(record) => {
                self.world.node(number).disk.write(record);
                self.maybe_schedule_power_loss(number);
            }
            Action::Sync(input) => self.sync(number, input),
            Action::Wait { after, input } => {
                let node = self.world.node(number);
                let due = node.clock.local(now) + after;
                if let Some(running) = &mut node.running {
                    running.wait(due, input);
                }
            }
            Action::Reply { to, reply } => {
                let message = self.message(Host(number));
                drawing::reply(&self.trace, now, message, to, &reply);
                if let Some(delivery) =
                    self.network.send(Host(number), Host::CLIENTS, now, &mut self.report.effects)
                {
                    self.queue.push(delivery.at, Event::Reply { message, to, reply });
                }
            }
            Action::Mark(mark) => *self.report.marks.entry(mark).or_default() += 1,
        }
    }

    /// Sends a message or a request to a node.
    pub(super) fn send(&mut self, from: Host, to: u64, input: Input<P>) {
        self.world.assert_has(to);
        let now = self.world.now;
        let message = self.message(from);
        drawing::send(&self.trace, now, message, to, &input);
        let Some(delivery) = self.network.send(from, Host(to), now, &mut self.report.effects) else {
            return self.trace.record_text(now, format_args!("lost on the way to node {to}: {input:?}"));
        };
        for at in core::iter::once(delivery.at).chain(delivery.duplicate_at) {
            let event = NodeEvent::Input { message, input: input.clone() };
            self.queue.push(at, Event::Node { node: to, event });
        }
    }

    fn sync(&mut self, number: u64, input: Input<P>) {
        let now = self.world.now;
        let range = &self.setting.sync_micros;
        let mut micros = self.choices.stream(Draw::Disk, number).between(range.start, range.end);
        let node = self.world.node(number);
        if let Some(fault_index) = node.slow_sync
            && let Window { id, fault: Fault::SlowSync { most, .. }, .. } = &self.scenario.faults[fault_index]
        {
            micros += self.choices.choose(Draw::Fault, *id, most * 1000);
            self.report.effects.count(*id, FaultKind::SlowSync);
        }
        node.last_sync = (now + micros * MICROSECOND).max(node.last_sync + 1);
        let event = NodeEvent::Synced { process: node.started, records: node.disk.records().len(), input };
        self.queue.push(node.last_sync, Event::Node { node: number, event });
    }
}

/// Ends the run with a panic, because the machine of a node never runs out of outputs.
pub(super) fn panic_on_endless_outputs(number: u64) -> ! {
    panic!("node {number} has more than {OUTPUTS_MAX} outputs; does `poll` remove what it returns?")
}
