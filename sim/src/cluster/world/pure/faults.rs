//! Starts and ends the faults of the plan, and applies their effects to the nodes of the pure world.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.
//!
//! A [`Window`] is a fault with its start and end in milliseconds, whereas the world's clock counts nanoseconds. `self.fault_effects`
//! counts how often each fault has had an effect, such as pausing a process that was running.

use super::armed_fault::ArmedFault;
use super::event::Event;
use super::host::SlowSync;
use super::lifecycle::RESTART_DELAY_MILLIS;
use super::{World, fault_stream_key};
use crate::cluster::app::Application;
use crate::cluster::checkers::Exemption;
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::stored::InterruptedWrite;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::kit::trace::Record;

/// Longest time that a power loss or a restart waits for the next write, in nanoseconds.
const WRITE_WAIT_MAX_NS: u64 = 200 * MILLISECOND;

/// Largest number of blocks by which a misdirected write misses its place.
const MISDIRECTION_BLOCKS_MAX: u64 = 64;

impl<A: Application> World<A> {
    pub(super) fn schedule_faults(&mut self) {
        for (fault_index, window) in self.scenario.faults.iter().enumerate() {
            self.queue.push(window.begins * MILLISECOND, Event::ToggleFault { fault_index, is_start: true });
            self.queue.push(window.ends * MILLISECOND, Event::ToggleFault { fault_index, is_start: false });
            if let Fault::OldDisk { age: age_millis, .. } = &window.fault {
                let copy_at_millis = window.begins.saturating_sub(*age_millis);
                self.queue.push(copy_at_millis * MILLISECOND, Event::CopyDisk { fault_index });
            }
        }
    }

    /// Starts or ends a fault of the plan.
    pub(super) fn toggle_fault(&mut self, fault_index: usize, is_start: bool) {
        let window = self.scenario.faults[fault_index].clone();
        // A fault that was cut short has an earlier `window.ends`, but the event for its original end is still queued.
        let is_stale_end = !is_start && self.now != window.ends * MILLISECOND;
        if is_stale_end {
            return;
        }
        let record = Record::Fault { id: window.id, fault: &window.fault, begins: is_start };
        self.trace.record(self.now, &record);
        self.network_faults.set_active(&window, is_start);
        self.gossip_faults.set_active(&window, is_start);
        self.apply_state_machine_faults();
        if is_start { self.begin_fault(fault_index, &window) } else { self.end_fault(fault_index, &window) }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "`network_faults` has those of the network")]
    fn begin_fault(&mut self, fault_index: usize, window: &Window) {
        let now = self.now;
        match &window.fault {
            Fault::PowerLoss { node } | Fault::TornWrites { node } | Fault::ReorderedWrites { node } => {
                self.crash_at_next_write(*node, fault_index)
            }
            // Half of the restarts, those with even IDs, wait for a write that renames files.
            Fault::Restart { node } if window.id.is_multiple_of(2) => {
                self.crash_at_next_write(*node, fault_index)
            }
            Fault::Restart { node } => self.kill_for_restart(*node, window),
            Fault::WrongProgram { node } => self.restart_with_wrong_program(*node),
            Fault::Divergence { node } => {
                // A silent command changes the state without changing any result.
                let silent_command =
                    if self.scenario.shape.diverges_silently { self.app.silent_command(*node) } else { None };
                if let Some(running_node) = self.host(*node).node() {
                    running_node.state_machine().start_divergence(silent_command);
                    self.checkers.expect_divergence();
                }
            }
            Fault::DiskFills { node } => self.limit_disk_space(*node, window),
            Fault::DiskWiped { node } => self.wipe_disk(*node, window),
            Fault::OldDisk { node, .. } => self.roll_back_disk(fault_index, *node, window),
            Fault::BitRot { node } => self.inject_bit_rot(*node, window),
            Fault::Pause { node } => {
                if self.host(*node).process.is_some() {
                    self.fault_effects.record(window.id, FaultKind::Pause);
                }
                let host = self.host(*node);
                host.is_paused = true;
                host.start_deferring_events();
            }
            Fault::WallClock { node, ahead: error_seconds } => {
                self.set_wall_clock_error(*node, *error_seconds, window.id)
            }
            Fault::ClockJump { node, ahead: jump_millis } => {
                self.checkers.on_monotonic_clock_fault();
                self.host(*node).clock.jump(now, jump_millis * MILLISECOND);
                if let Some(process_number) = self.host(*node).process_number() {
                    self.fault_effects.record(window.id, FaultKind::ClockJump);
                    // The jump may have made timers due.
                    self.dispatch(Event::Timer { node: *node, process_number });
                }
            }
            Fault::ClockDrift { node, ppm } => {
                self.checkers.on_monotonic_clock_fault();
                self.host(*node).clock.set_drift(now, *ppm);
                self.host(*node).clock_drift_fault_index = Some(fault_index);
            }
            &Fault::SlowSync { node, most: extra_millis_max } => {
                self.host(node).slow_sync = Some(SlowSync { extra_millis_max, fault_index });
            }
            Fault::FailedSync { node } | Fault::FullDisk { node } | Fault::ReadErrors { node } => {
                let seed = self.scenario.seed;
                let is_on = true;
                self.host(*node)
                    .disk
                    .change_faults(|faults| window.fault.set_disk_fault(faults, is_on, seed));
            }
            Fault::Misdirection { node } => {
                let stream_key = fault_stream_key(window.id);
                let shift_blocks =
                    1 + self.choices.draw_below(Draw::Fault, stream_key, MISDIRECTION_BLOCKS_MAX);
                self.host(*node).disk.change_faults(|faults| faults.misdirects_by = Some(shift_blocks));
            }
            Fault::Ailment { node, what: failure } => self.begin_gray_failure(fault_index, *node, *failure),
            // A targeted fault waits for a certain step of the nodes (see `targeted_faults`).
            Fault::Strike { .. } => self.armed_faults.push(ArmedFault { fault_index, steps_passed: 0 }),
            Fault::Forgery { .. } => self.queue.push(now, Event::Forge { fault_index }),
            // The rest are procedures of an operator, such as a restore, or need no action here.
            _ => self.begin_operation(fault_index, &window.fault),
        }
    }

    /// Lets a fault end the process of a node during its next write, or after [`WRITE_WAIT_MAX_NS`] without one.
    fn crash_at_next_write(&mut self, node: u64, fault_index: usize) {
        self.host(node).pending_crash_fault_index = Some(fault_index);
        self.queue.push(self.now + WRITE_WAIT_MAX_NS, Event::Crash { fault_index });
    }

    fn wipe_disk(&mut self, node: u64, window: &Window) {
        self.kill_and_keep_down(node);
        let had_data = self.host(node).disk.wipe();
        if had_data {
            self.fault_effects.record(window.id, FaultKind::DiskWiped);
        }
        self.checkers.on_disk_wiped(node);
    }

    /// Leaves a node with less than two segments of free space.
    fn limit_disk_space(&mut self, node: u64, window: &Window) {
        let free_bytes = self.choices.draw_below(Draw::Fault, window.id, 2 * SEGMENT_BYTES);
        self.host(node).disk.limit_free_space(Some(free_bytes));
        self.checkers.on_out_of_space(self.roster.node_id_on(node));
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "`network_faults` has those of the network")]
    fn end_fault(&mut self, fault_index: usize, window: &Window) {
        let now = self.now;
        match &window.fault {
            Fault::PowerLoss { node }
            | Fault::TornWrites { node }
            | Fault::ReorderedWrites { node }
            | Fault::Restart { node }
            | Fault::DiskWiped { node }
            | Fault::OldDisk { node, .. }
            | Fault::BitRot { node } => {
                let host = self.host(*node);
                host.pending_crash_fault_index = None;
                host.is_kept_down = false;
                self.start_process(*node);
            }
            Fault::WrongProgram { node } if self.host(*node).has_wrong_binary => {
                self.kill_process(*node);
                let host = self.host(*node);
                host.has_wrong_binary = false;
                host.is_kept_down = false;
                self.start_process(*node);
            }
            Fault::Divergence { node } => {
                let Some(running_node) = self.host(*node).node() else { return };
                let divergence_count = running_node.state_machine().end_divergence();
                if divergence_count > 0 {
                    self.fault_effects.record(window.id, FaultKind::Divergence);
                    self.checkers.check_divergence_reported(self.roster.node_id_on(*node));
                }
            }
            Fault::DiskFills { node } => {
                if self.host(*node).disk.has_run_out_of_space() {
                    self.fault_effects.record(window.id, FaultKind::DiskFills);
                }
                self.host(*node).disk.limit_free_space(None);
            }
            Fault::Pause { node } => {
                self.host(*node).is_paused = false;
                self.deliver_deferred_events(*node);
            }
            Fault::WallClock { node, .. } => {
                let error_seconds = 0;
                self.set_wall_clock_error(*node, error_seconds, window.id);
            }
            Fault::ClockDrift { node, .. } => {
                let drift_ppm = 0;
                self.host(*node).clock.set_drift(now, drift_ppm);
                self.host(*node).clock_drift_fault_index = None;
            }
            Fault::SlowSync { node, .. } => self.host(*node).slow_sync = None,
            Fault::FailedSync { node } | Fault::FullDisk { node } | Fault::ReadErrors { node } => {
                let seed = self.scenario.seed;
                let is_on = false;
                self.host(*node)
                    .disk
                    .change_faults(|faults| window.fault.set_disk_fault(faults, is_on, seed));
            }
            Fault::Misdirection { node } => {
                self.host(*node).disk.change_faults(|faults| faults.misdirects_by = None);
                let has_misdirected_write = self.fault_effects.had_effect(window.id);
                if has_misdirected_write {
                    // The node finds the misdirected write only when it reads its disk again, so restart it.
                    self.restart_process(*node);
                }
            }
            Fault::Strike { .. } => self.armed_faults.retain(|armed| armed.fault_index != fault_index),
            Fault::Ailment { node, what: failure } => self.end_gray_failure(*node, *failure),
            _ => self.end_operation(fault_index, window),
        }
    }

    /// Counts an effect of the latest fault of this kind at a node.
    pub(super) fn record_effect(&mut self, node: u64, kind: FaultKind) {
        let now_millis = self.now / MILLISECOND;
        let latest_window = self.scenario.faults.iter().rfind(|window| {
            window.fault.target() == Some(node) && window.fault.kind() == kind && window.begins <= now_millis
        });
        if let Some(window) = latest_window {
            self.fault_effects.record(window.id, kind);
        }
    }

    /// Restarts a node with the binary of another application, the impostor.
    ///
    /// The node can detect the impostor only if its log has recorded the *rules*: the name and version of the right state machine.
    /// Otherwise the fault is skipped, and counted as an exemption.
    fn restart_with_wrong_program(&mut self, node: u64) {
        let has_rules =
            self.host(node).node().is_some_and(|running_node| running_node.rules_in_force().is_some());
        if has_rules && self.app.impostor().is_some() {
            self.kill_process(node);
            self.host(node).has_wrong_binary = true;
            self.start_process(node);
        } else {
            self.checkers.record_exemption(Exemption::WrongProgramSnapshot);
        }
    }

    /// Stops the process of a node until the fault ends.
    fn kill_for_restart(&mut self, node: u64, window: &Window) {
        if self.host(node).process.is_some() {
            self.fault_effects.record(window.id, window.fault.kind());
        }
        self.kill_and_keep_down(node);
    }

    /// Carries out a pending crash, unless that has happened already or the fault is over. A restart only kills the process.
    pub(super) fn carry_out_pending_crash(&mut self, fault_index: usize) {
        let window = self.scenario.faults[fault_index].clone();
        let Some(node) = window.fault.target() else { return };
        if self.host(node).pending_crash_fault_index != Some(fault_index) {
            return;
        }
        if window.fault.kind() == FaultKind::Restart {
            self.host(node).may_have_unsynced_data = true;
            return self.kill_for_restart(node, &window);
        }
        let crash_mode = window.fault.power_loss_mode();
        self.host(node).is_kept_down = true;
        let interrupted_write = self.end_process(node, crash_mode);
        // The fault counts only if the loss is typical of its crash mode: for example, if `torn-writes` has torn a write.
        if let InterruptedWrite::Lost { is_typical: true } = interrupted_write {
            self.fault_effects.record(window.id, window.fault.kind());
        }
    }

    /// In half of the cases, schedules a power loss soon after a process has started on data that may be unsynced.
    pub(super) fn maybe_schedule_brief_power_loss(&mut self, node: u64) {
        let may_have_unsynced_data = core::mem::take(&mut self.host(node).may_have_unsynced_data);
        let are_faults_over = self.now >= self.scenario.shape.faults_until * MILLISECOND;
        let rng = self.choices.stream(Draw::Disk, node);
        if may_have_unsynced_data && !are_faults_over && rng.chance(1, 2) {
            // The bound of the delay is a power of two from 256 µs to 131 ms, so that short delays are as common as
            // long ones.
            let delay_micros_bound = 1 << rng.between(8, 18);
            let power_loss_at = self.now + rng.below(delay_micros_bound) * MICROSECOND;
            let process_number = self.host(node).last_process_number;
            self.queue.push(power_loss_at, Event::BriefPowerLoss { node, process_number });
        }
    }

    pub(super) fn on_brief_power_loss(&mut self, node: u64, process_number: u64) {
        if self.host(node).runs_process(process_number) {
            self.end_process(node, CrashMode::Lost);
            self.schedule_start(node, RESTART_DELAY_MILLIS);
        }
    }

    /// Saves the copy of a disk that [`roll_back_disk`](Self::roll_back_disk) puts back.
    pub(super) fn copy_disk(&mut self, fault_index: usize) {
        if let Some(node) = self.scenario.faults[fault_index].fault.target() {
            let host = self.host(node);
            let image = host.disk.image();
            host.old_disk_images.insert(fault_index, image);
        }
    }

    /// Replaces the disk of a node by an older copy of it. No consensus protocol survives that in general.
    fn roll_back_disk(&mut self, fault_index: usize, node: u64, window: &Window) {
        self.kill_and_keep_down(node);
        let host = self.host(node);
        let Some(image) = host.old_disk_images.remove(&fault_index) else { return };
        let has_changed = host.disk.load_image(image);
        if has_changed {
            self.fault_effects.record(window.id, FaultKind::OldDisk);
            self.checkers.on_disk_reverted(node);
        }
    }

    fn inject_bit_rot(&mut self, node: u64, window: &Window) {
        self.kill_and_keep_down(node);
        let mut rng = self.choices.stream(Draw::Fault, fault_stream_key(window.id)).clone();
        let flip_count = self.host(node).disk.inject_bit_rot(&mut rng);
        if flip_count > 0 {
            self.fault_effects.record(window.id, FaultKind::BitRot);
            self.checkers.on_bit_rot(node);
        }
    }
}
