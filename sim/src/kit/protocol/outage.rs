//! Applies the plan of faults to processes, disks and clocks. The module `network` applies the faults of the network.

use super::engine::{Event, Run};
use super::{Protocol, Verdict};
use crate::kit::faults::{Cut, Fault, FaultKind, Window};
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::kit::trace::Record;

/// Maximum time that a loss of power waits for a write, in nanoseconds.
///
/// It waits because it does the most harm while a record is not durable.
const WRITE_WAIT_MAX_NS: u64 = 200 * MILLISECOND;

impl<P: Protocol> Run<'_, P> {
    /// Begins or ends a fault of the plan.
    pub(super) fn set_fault_active(&mut self, fault_index: usize, is_active: bool) -> Verdict {
        let scenario = self.scenario;
        let window = &scenario.faults[fault_index];
        let verb = if is_active { "begins" } else { "ends" };
        self.trace
            .record_text(self.world.now_ns, format_args!("fault {} {verb}: {}", window.id, window.fault));
        let record = Record::Fault { id: window.id, fault: &window.fault, begins: is_active };
        self.trace.draw(|picture| picture.record(self.world.now_ns, &record));
        self.network.set_active(window, is_active);
        let Some(node) = window.fault.target() else { return Ok(()) };
        if is_active {
            self.begin_node_fault(node, fault_index, window);
            return Ok(());
        }
        self.end_node_fault(node, fault_index, window)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other kinds hit the network")]
    fn begin_node_fault(&mut self, node_number: u64, fault_index: usize, window: &Window) {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        match &window.fault {
            Fault::Restart { .. } => return self.crash(node_number, fault_index),
            Fault::PowerLoss { .. } | Fault::TornWrites { .. } | Fault::ReorderedWrites { .. } => {
                node.pending_power_loss = Some(fault_index);
                let half_duration_ns = (window.ends - window.begins) * MILLISECOND / 2;
                let event = Event::PowerLoss { node: node_number, fault_index };
                return self.queue.push(now_ns + half_duration_ns.min(WRITE_WAIT_MAX_NS), event);
            }
            Fault::Pause { .. } => {
                if let Some(process) = &mut node.running_process {
                    process.pause();
                }
            }
            Fault::ClockJump { ahead, .. } => node.clock.jump(now_ns, ahead * MILLISECOND),
            Fault::ClockDrift { ppm, .. } => node.clock.set_drift(now_ns, *ppm),
            Fault::SlowSync { .. } => {
                // Its effect is counted later, at each slow sync.
                node.slow_sync_fault = Some(fault_index);
                return;
            }
            _ => return,
        }
        if node.running_process.is_some() {
            self.report.effects.count(window.id, window.fault.kind());
        }
        self.schedule_timer_event(node_number);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other kinds are over when they have begun")]
    fn end_node_fault(&mut self, node_number: u64, fault_index: usize, window: &Window) -> Verdict {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        match &window.fault {
            Fault::Restart { .. }
            | Fault::PowerLoss { .. }
            | Fault::TornWrites { .. }
            | Fault::ReorderedWrites { .. } => {
                if node.pending_power_loss == Some(fault_index) {
                    node.pending_power_loss = None;
                }
                node.crash_faults.remove(&fault_index);
                return self.start_process(node_number);
            }
            Fault::Pause { .. } => {
                let Some(process) = &mut node.running_process else { return Ok(()) };
                for event in process.resume() {
                    self.dispatch(node_number, event)?;
                }
            }
            Fault::ClockDrift { .. } => {
                let no_drift_ppm = 0;
                node.clock.set_drift(now_ns, no_drift_ppm);
                self.schedule_timer_event(node_number);
            }
            Fault::SlowSync { .. } => node.slow_sync_fault = None,
            _ => {}
        }
        Ok(())
    }

    /// Triggers a pending loss of power after every second write on average, while the record may not be durable yet.
    pub(super) fn maybe_schedule_power_loss(&mut self, node_number: u64) {
        let Some(fault_index) = self.world.node_mut(node_number).pending_power_loss else { return };
        let rng = self.choices.stream(Draw::PowerLoss, self.scenario.faults[fault_index].id);
        if rng.chance(1, 2) {
            let delay_ns = rng.below(self.setting.sync_micros.end) * MICROSECOND;
            self.queue
                .push(self.world.now_ns + delay_ns, Event::PowerLoss { node: node_number, fault_index });
        }
    }

    /// Stops the process of a node, and keeps the node down until the fault ends.
    pub(super) fn crash(&mut self, node_number: u64, fault_index: usize) {
        let window = &self.scenario.faults[fault_index];
        let kind = window.fault.kind();
        let crash_mode = if kind == FaultKind::Restart { Cut::Killed } else { window.fault.power_cut() };
        self.trace.record_text(self.world.now_ns, format_args!("node {node_number} stops"));
        let node = self.world.node_mut(node_number);
        node.pending_power_loss = None;
        node.crash_faults.insert(fault_index);
        node.disk.crash(crash_mode, self.choices.stream(Draw::PowerLoss, window.id));
        if node.running_process.take().is_some() {
            self.trace.draw(|picture| picture.add_process_end(self.world.now_ns, node_number));
            self.report.effects.count(window.id, kind);
        }
    }
}
