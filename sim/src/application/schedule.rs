//! The faults of a run that are active or still to come, whether scripted or random. Times are in milliseconds.

use rivven_cluster::sorted_map::SortedMap;

use super::plan::FIRST_SCRIPTED_ID;
use crate::kit::faults::{Fault, Window};

/// Longest time for which a random pause waits for a call of a resource, or a write to a stream.
pub(super) const PAUSE_DELAY_MAX_MS: u64 = 1500;

#[derive(Default)]
pub(super) struct Schedule {
    /// By start and ID.
    upcoming: SortedMap<(u64, u64), Window>,
    active: Vec<Window>,
    /// Number of scripted faults so far.
    scripted_count: u64,
}

/// The beginning or the end of a fault.
pub(super) struct FaultChange {
    pub(super) window: Window,
    pub(super) is_start: bool,
}

impl Schedule {
    pub(super) fn add(&mut self, window: Window) {
        self.upcoming.insert((window.begins, window.id), window);
    }

    /// Adds a scripted fault. One that `ends` at [`OPEN_ENDED`](super::plan::OPEN_ENDED) lasts until it is [ended](Self::end_faults).
    pub(super) fn add_scripted(&mut self, begins: u64, ends: u64, fault: Fault) {
        self.add(Window { id: FIRST_SCRIPTED_ID + self.scripted_count, begins, ends, fault });
        self.scripted_count += 1;
    }

    /// Ends the chosen faults at `now`. Those that begin later are dropped.
    pub(super) fn end_faults(&mut self, now: u64, should_end: impl Fn(&Window) -> bool) {
        self.upcoming.retain(|_, window| window.begins <= now || !should_end(window));
        for window in self.upcoming.values_mut().chain(&mut self.active).filter(|window| should_end(window)) {
            window.ends = window.ends.min(now);
        }
    }

    /// Returns the next fault that begins or ends by `now`.
    pub(super) fn pop_due_change(&mut self, now: u64) -> Option<FaultChange> {
        if let Some(index) = self.active.iter().position(|window| window.ends <= now) {
            return Some(FaultChange { window: self.active.remove(index), is_start: false });
        }
        let (_, window) = self.upcoming.pop_first_if(|_, first| first.begins <= now)?;
        self.active.push(window.clone());
        Some(FaultChange { window, is_start: true })
    }

    pub(super) fn active(&self) -> &[Window] {
        &self.active
    }

    /// Returns the pauses of a host that have begun.
    pub(super) fn active_pauses(&self, host: u64) -> impl Iterator<Item = &Window> {
        self.active.iter().filter(move |window| window.fault == Fault::Pause { node: host })
    }

    /// Checks whether a host gets no step at `now`.
    ///
    /// A pause does the most harm after a process has checked its lock, and before its call has left. So a random one waits until
    /// the host `has_held_message`, but not for long.
    pub(super) fn is_paused(&self, host: u64, now: u64, has_held_message: bool) -> bool {
        self.active_pauses(host).any(|pause| {
            let delay_max_ms = PAUSE_DELAY_MAX_MS.min((pause.ends - pause.begins) / 4);
            let is_scripted = pause.id >= FIRST_SCRIPTED_ID;
            has_held_message || is_scripted || now >= pause.begins + delay_max_ms
        })
    }

    /// Checks whether a host has no power.
    pub(super) fn is_powered_off(&self, host: u64) -> bool {
        let cuts_power =
            |fault: &Fault| crashed_host(fault) == Some(host) && !matches!(fault, Fault::Restart { .. });
        self.active.iter().any(|window| cuts_power(&window.fault))
    }

    /// Checks whether a crash keeps a host from starting its process.
    pub(super) fn is_down(&self, host: u64) -> bool {
        self.active.iter().any(|window| crashed_host(&window.fault) == Some(host))
    }
}

/// Returns the host whose process ends when this fault begins.
pub(super) fn crashed_host(fault: &Fault) -> Option<u64> {
    let is_crash = matches!(
        fault,
        Fault::Restart { .. }
            | Fault::PowerLoss { .. }
            | Fault::TornWrites { .. }
            | Fault::ReorderedWrites { .. }
    );
    if is_crash { fault.target() } else { None }
}
