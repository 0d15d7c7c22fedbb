//! Starts and ends the faults of the plan, and applies their effects to the nodes of the pure world.

use super::aim::Aim;
use super::event::Event;
use super::host::SlowSync;
use super::{World, fault_key};
use crate::cluster::app::Application;
use crate::cluster::checkers::Exemption;
use crate::cluster::storage::block_device::Cut;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::stored::InterruptedWrite;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::kit::trace::Record;

/// Longest time that a power loss waits for the next write, in nanoseconds.
const PATIENCE: u64 = 200 * MILLISECOND;

impl<A: Application> World<A> {
    pub(super) fn plan_switches(&mut self) {
        for (place, window) in self.scenario.faults.iter().enumerate() {
            self.queue.push(window.begins * MILLISECOND, Event::Switch { place, begins: true });
            self.queue.push(window.ends * MILLISECOND, Event::Switch { place, begins: false });
            if let Fault::OldDisk { age, .. } = &window.fault {
                let at = window.begins.saturating_sub(*age);
                self.queue.push(at * MILLISECOND, Event::Copy { place });
            }
        }
    }

    /// Starts or ends a fault of the plan.
    pub(super) fn switch(&mut self, place: usize, begins: bool) {
        let window = self.scenario.faults[place].clone();
        if !begins && self.now != window.ends * MILLISECOND {
            // The fault has ended early.
            return;
        }
        let record = Record::Fault { id: window.id, fault: &window.fault, begins };
        self.trace.record(self.now, &record);
        self.network_faults.set(&window, begins);
        self.gossip_faults.set(&window, begins);
        self.update_machines();
        if begins { self.begin(place, &window) } else { self.end(place, &window) }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "`network_faults` has those of the network")]
    fn begin(&mut self, place: usize, window: &Window) {
        let now = self.now;
        match &window.fault {
            Fault::PowerLoss { node } | Fault::TornWrites { node } | Fault::ReorderedWrites { node } => {
                self.host(*node).pending_crash = Some(place);
                self.queue.push(now + PATIENCE, Event::Cut { place });
            }
            // Half of the restarts happen while the disk renames files, if it does so soon.
            Fault::Restart { node } if window.id.is_multiple_of(2) => {
                self.host(*node).pending_crash = Some(place);
                self.queue.push(now + PATIENCE, Event::Cut { place });
            }
            Fault::Restart { node } => self.take_down(*node, window),
            Fault::WrongProgram { node } => self.install_impostor(*node),
            Fault::Divergence { node } => {
                let silent =
                    if self.scenario.shape.diverges_silently { self.app.silent_command(*node) } else { None };
                if let Some(machine) = self.host(*node).node() {
                    machine.state_machine().diverge(silent);
                    self.checkers.expect_divergence();
                }
            }
            Fault::DiskFills { node } => self.limit_disk(*node, window),
            Fault::DiskWiped { node } => {
                self.host(*node).is_off = true;
                self.end_process(*node, Cut::Killed);
                if self.host(*node).disk.empty() {
                    self.effects.count(window.id, FaultKind::DiskWiped);
                }
                self.checkers.disk_emptied(*node);
            }
            Fault::OldDisk { node, .. } => self.put_back(place, *node, window),
            Fault::BitRot { node } => self.rot(*node, window),
            Fault::Pause { node } => {
                if self.host(*node).process.is_some() {
                    self.effects.count(window.id, FaultKind::Pause);
                }
                let host = self.host(*node);
                host.is_paused = true;
                host.waiting.get_or_insert_default();
            }
            Fault::WallClock { node, ahead } => self.set_wall_clock(*node, *ahead, window.id),
            Fault::ClockJump { node, ahead } => {
                self.checkers.clocks_are_uneven();
                self.host(*node).clock.jump(now, ahead * MILLISECOND);
                let host = self.host(*node);
                if let Some(process) = host.process.as_ref().map(|process| process.number) {
                    self.effects.count(window.id, FaultKind::ClockJump);
                    self.dispatch(Event::Timer { node: *node, process });
                }
            }
            Fault::ClockDrift { node, ppm } => {
                self.checkers.clocks_are_uneven();
                self.host(*node).clock.drift(now, *ppm);
                self.host(*node).drifting = Some(place);
            }
            Fault::SlowSync { node, most } => {
                self.host(*node).slow = Some(SlowSync { extra_millis_max: *most, fault_index: place })
            }
            Fault::FailedSync { node } | Fault::FullDisk { node } | Fault::ReadErrors { node } => {
                let seed = self.scenario.seed;
                self.host(*node).disk.change_faults(|disk| window.fault.switch(disk, true, seed));
            }
            Fault::Misdirection { node } => {
                let by = self.choices.choose(Draw::Fault, fault_key(window.id), 64) + 1;
                self.host(*node).disk.change_faults(|disk| disk.misdirects_by = Some(by));
            }
            Fault::Ailment { node, what } => self.begin_ailment(place, *node, *what),
            Fault::Strike { .. } => self.aims.push(Aim { place, passed: 0 }),
            Fault::Forgery { .. } => self.queue.push(now, Event::Forge { place }),
            _ => self.begin_operation(place, &window.fault),
        }
    }

    fn limit_disk(&mut self, node: u64, window: &Window) {
        let room = self.choices.choose(Draw::Fault, window.id, 2 * SEGMENT_BYTES);
        self.host(node).disk.limit(Some(room));
        self.checkers.lacks_room(self.roster.id(node));
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "`network_faults` has those of the network")]
    fn end(&mut self, place: usize, window: &Window) {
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
                host.pending_crash = None;
                host.is_off = false;
                self.start(*node);
            }
            Fault::WrongProgram { node } if self.host(*node).is_impostor => {
                self.end_process(*node, Cut::Killed);
                let host = self.host(*node);
                host.is_impostor = false;
                host.is_off = false;
                self.start(*node);
            }
            Fault::Divergence { node } => {
                let machine = self.host(*node).node();
                if machine.is_some_and(|machine| machine.state_machine().converge() > 0) {
                    self.effects.count(window.id, FaultKind::Divergence);
                    self.checkers.has_diverged(self.roster.id(*node));
                }
            }
            Fault::DiskFills { node } => {
                if self.host(*node).disk.has_lacked_room() {
                    self.effects.count(window.id, FaultKind::DiskFills);
                }
                self.host(*node).disk.limit(None);
            }
            Fault::Pause { node } => {
                self.host(*node).is_paused = false;
                self.resume(*node);
            }
            Fault::WallClock { node, .. } => self.set_wall_clock(*node, 0, window.id),
            Fault::ClockDrift { node, .. } => {
                self.host(*node).clock.drift(now, 0);
                self.host(*node).drifting = None;
            }
            Fault::SlowSync { node, .. } => self.host(*node).slow = None,
            Fault::FailedSync { node } | Fault::FullDisk { node } | Fault::ReadErrors { node } => {
                let seed = self.scenario.seed;
                self.host(*node).disk.change_faults(|disk| window.fault.switch(disk, false, seed));
            }
            Fault::Misdirection { node } => {
                self.host(*node).disk.change_faults(|disk| disk.misdirects_by = None);
                if self.effects.had(window.id) {
                    // The node finds the misdirected write when it reads its disk again, so it restarts.
                    self.end_process(*node, Cut::Killed);
                    self.start_within(*node, 50, 300);
                }
            }
            Fault::Strike { .. } => self.aims.retain(|aim| aim.place != place),
            Fault::Ailment { node, what } => self.end_ailment(*node, *what),
            _ => self.end_operation(place, window),
        }
    }

    /// Counts an effect of the latest fault of this kind at a node.
    pub(super) fn count_effect(&mut self, node: u64, kind: FaultKind) {
        let now = self.now / MILLISECOND;
        let windows = self.scenario.faults.iter();
        let mut matching =
            windows.filter(|window| window.fault.target() == Some(node) && window.fault.kind() == kind);
        if let Some(window) = matching.rfind(|window| window.begins <= now) {
            self.effects.count(window.id, kind);
        }
    }

    /// Restarts a node with the program of another application. Its log must name its own, or nothing could tell them apart.
    fn install_impostor(&mut self, node: u64) {
        let machine = self.host(node).node();
        if machine.is_some_and(|machine| machine.rules_in_force().is_some()) && self.app.impostor().is_some()
        {
            self.end_process(node, Cut::Killed);
            self.host(node).is_impostor = true;
            self.start(node);
        } else {
            self.checkers.exempt(Exemption::WrongProgramSnapshot);
        }
    }

    /// Stops the process of a node until the fault ends.
    fn take_down(&mut self, node: u64, window: &Window) {
        if self.host(node).process.is_some() {
            self.effects.count(window.id, window.fault.kind());
        }
        self.host(node).is_off = true;
        self.end_process(node, Cut::Killed);
    }

    /// Cuts the power of a node, unless that has happened already or the fault is over.
    pub(super) fn cut_power(&mut self, place: usize) {
        let window = self.scenario.faults[place].clone();
        let Some(node) = window.fault.target() else { return };
        if self.host(node).pending_crash != Some(place) {
            return;
        }
        if window.fault.kind() == FaultKind::Restart {
            self.host(node).is_exposed = true;
            return self.take_down(node, &window);
        }
        let cut = window.fault.power_cut();
        self.host(node).is_off = true;
        if let InterruptedWrite::Lost { shows: true } = self.end_process(node, cut) {
            self.effects.count(window.id, window.fault.kind());
        }
    }

    /// In half of the cases, schedules a power loss soon after a process has started on data that may be unsynced.
    pub(super) fn expose(&mut self, node: u64) {
        let is_exposed = core::mem::take(&mut self.host(node).is_exposed);
        let is_over = self.now >= self.scenario.shape.faults_until * MILLISECOND;
        let stream = self.choices.stream(Draw::Disk, node);
        if is_exposed && !is_over && stream.chance(1, 2) {
            let micros_max = 1 << stream.between(8, 18);
            let at = self.now + stream.below(micros_max) * MICROSECOND;
            let process = self.host(node).started;
            self.queue.push(at, Event::Outage { node, process });
        }
    }

    pub(super) fn outage(&mut self, node: u64, process: u64) {
        if self.host(node).runs(process) {
            self.end_process(node, Cut::Lost);
            self.start_within(node, 50, 300);
        }
    }

    pub(super) fn copy_disk(&mut self, place: usize) {
        if let Some(node) = self.scenario.faults[place].fault.target() {
            let host = self.host(node);
            let image = host.disk.image();
            host.images.insert(place, image);
        }
    }

    /// Replaces the disk of a node by an older copy of it. No consensus protocol survives that in general.
    fn put_back(&mut self, place: usize, node: u64, window: &Window) {
        self.host(node).is_off = true;
        self.end_process(node, Cut::Killed);
        let host = self.host(node);
        let Some(image) = host.images.remove(&place) else { return };
        if host.disk.replace(image) {
            self.effects.count(window.id, FaultKind::OldDisk);
            self.checkers.roll_back(node);
        }
    }

    fn rot(&mut self, node: u64, window: &Window) {
        self.host(node).is_off = true;
        self.end_process(node, Cut::Killed);
        let mut random = self.choices.stream(Draw::Fault, fault_key(window.id)).clone();
        if self.host(node).disk.rot(&mut random) > 0 {
            self.effects.count(window.id, FaultKind::BitRot);
            self.checkers.damaged(node);
        }
    }
}
