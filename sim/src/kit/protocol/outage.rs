//! Applies the plan of faults to processes, disks and clocks. The module `network` applies the faults of the network.
//!
//! A [`Window`] is a fault of the plan with its start and end time. `fault_index` is its position in the plan. Its ID, which stays
//! the same when a plan is shrunk, selects its random stream.

use super::engine::{Event, Run};
use super::{Protocol, Verdict};
use crate::kit::faults::{CrashMode, Fault, FaultKind, Window};
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::kit::trace::Record;

/// Maximum time that a power loss is pending, in nanoseconds.
///
/// A power loss does the most harm while a write is not durable. So it does not hit when its fault begins, but is
/// *pending* until the node writes to its disk or this time has passed.
const POWER_LOSS_WAIT_MAX_NS: u64 = 200 * MILLISECOND;

impl<P: Protocol> Run<'_, P> {
    /// Begins or ends a fault of the plan.
    pub(super) fn set_fault_active(&mut self, fault_index: usize, is_active: bool) -> Verdict {
        let window = &self.scenario.faults[fault_index];
        let verb = if is_active { "begins" } else { "ends" };
        self.trace
            .record_text(self.world.now_ns, format_args!("fault {} {verb}: {}", window.id, window.fault));
        let trace_record = Record::Fault { id: window.id, fault: &window.fault, begins: is_active };
        self.trace.update_timeline(|timeline| timeline.add_record(self.world.now_ns, &trace_record));
        self.network.set_active(window, is_active);
        // A fault of the network has no target node.
        let Some(node_number) = window.fault.target() else { return Ok(()) };
        if is_active {
            self.begin_node_fault(node_number, fault_index, window);
            Ok(())
        } else {
            self.end_node_fault(node_number, fault_index, window)
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other kinds hit the network")]
    fn begin_node_fault(&mut self, node_number: u64, fault_index: usize, window: &Window) {
        let now_ns = self.world.now_ns;
        let node = self.world.node_mut(node_number);
        match &window.fault {
            Fault::Restart { .. } => self.crash(node_number, fault_index),
            Fault::PowerLoss { .. } | Fault::TornWrites { .. } | Fault::ReorderedWrites { .. } => {
                node.pending_power_loss = Some(fault_index);
                let duration_ms = window.ends - window.begins;
                let duration_ns = duration_ms * MILLISECOND;
                // The node is down for at least half of the fault's duration.
                let wait_ns = POWER_LOSS_WAIT_MAX_NS.min(duration_ns / 2);
                self.queue.push(now_ns + wait_ns, Event::PowerLoss { node: node_number, fault_index });
            }
            Fault::Pause { .. } => {
                if let Some(process) = &mut node.running_process {
                    process.pause();
                }
                self.on_timing_fault(node_number, window);
            }
            Fault::ClockJump { ahead: jump_ms, .. } => {
                node.clock.jump(now_ns, jump_ms * MILLISECOND);
                self.on_timing_fault(node_number, window);
            }
            Fault::ClockDrift { ppm, .. } => {
                node.clock.set_drift(now_ns, *ppm);
                self.on_timing_fault(node_number, window);
            }
            // Its effect is counted later, at each slow sync.
            Fault::SlowSync { .. } => node.slow_sync_fault = Some(fault_index),
            _ => {}
        }
    }

    /// Counts the effect of a pause or a clock fault, if a process runs, and reschedules the timers of the node.
    fn on_timing_fault(&mut self, node_number: u64, window: &Window) {
        if self.world.node_mut(node_number).running_process.is_some() {
            self.report.effects.record(window.id, window.fault.kind());
        }
        self.reschedule_timer_event(node_number);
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
                // This starts no process while `crash_faults` has another fault that keeps the node down.
                return self.start_process(node_number);
            }
            Fault::Pause { .. } => {
                let Some(process) = &mut node.running_process else { return Ok(()) };
                let queued_events = process.resume();
                for event in queued_events {
                    self.deliver_to_node(node_number, event)?;
                }
            }
            Fault::ClockDrift { .. } => {
                let no_drift_ppm = 0;
                node.clock.set_drift(now_ns, no_drift_ppm);
                self.reschedule_timer_event(node_number);
            }
            Fault::SlowSync { .. } => node.slow_sync_fault = None,
            _ => {}
        }
        Ok(())
    }

    /// Called after each write. With a probability of 1/2, lets a pending power loss hit within the duration of a sync.
    pub(super) fn maybe_schedule_power_loss(&mut self, node_number: u64) {
        let Some(fault_index) = self.world.node_mut(node_number).pending_power_loss else { return };
        let fault_id = self.scenario.faults[fault_index].id;
        let rng = self.choices.stream(Draw::PowerLoss, fault_id);
        if rng.chance(1, 2) {
            let sync_max_micros = self.setting.sync_micros.end;
            let at_ns = self.world.now_ns + rng.below(sync_max_micros) * MICROSECOND;
            self.queue.push(at_ns, Event::PowerLoss { node: node_number, fault_index });
        }
    }

    /// Kills the process of a node or cuts its power, and keeps the node down until the fault ends.
    pub(super) fn crash(&mut self, node_number: u64, fault_index: usize) {
        let window = &self.scenario.faults[fault_index];
        let kind = window.fault.kind();
        let crash_mode =
            if kind == FaultKind::Restart { CrashMode::Killed } else { window.fault.power_loss_mode() };
        self.trace.record_text(self.world.now_ns, format_args!("node {node_number} stops"));
        let node = self.world.node_mut(node_number);
        node.pending_power_loss = None;
        node.crash_faults.insert(fault_index);
        node.disk.crash(crash_mode, self.choices.stream(Draw::PowerLoss, window.id));
        let was_running = node.running_process.take().is_some();
        if was_running {
            self.trace.update_timeline(|timeline| timeline.add_process_end(self.world.now_ns, node_number));
            self.report.effects.record(window.id, kind);
        }
    }
}
