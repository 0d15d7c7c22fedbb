//! The faults of a run that are active or still to come, whether scripted or random. Times are in milliseconds.

use rivven_cluster::sorted_map::SortedMap;

use super::plan::{FIRST_SCRIPTED_ID, is_scripted};
use crate::kit::faults::{Fault, Window};

/// Longest time by which a random pause is postponed. See [`Schedule::is_paused`].
pub(super) const PAUSE_DELAY_MAX_MS: u64 = 1500;

/// Tracks which faults are active. A [`Window`] is a fault with its ID, its start and its end.
#[derive(Default)]
pub(super) struct Schedule {
    /// The faults that have not begun, ordered by their start time and then by their ID.
    upcoming: SortedMap<(u64, u64), Window>,
    active: Vec<Window>,
    /// Number of scripted faults so far.
    scripted_count: u64,
}

/// The start or the end of a fault.
pub(super) struct FaultChange {
    pub(super) window: Window,
    pub(super) is_start: bool,
}

impl Schedule {
    pub(super) fn add(&mut self, window: Window) {
        self.upcoming.insert((window.begins, window.id), window);
    }

    /// Adds a fault that the test asks for. `ends` may be [`OPEN_ENDED`](super::plan::OPEN_ENDED).
    pub(super) fn add_scripted(&mut self, begins: u64, ends: u64, fault: Fault) {
        self.add(Window { id: FIRST_SCRIPTED_ID + self.scripted_count, begins, ends, fault });
        self.scripted_count += 1;
    }

    /// Makes the faults that `should_end` selects end by the time `end_at`. Those that would begin later are dropped.
    pub(super) fn end_faults(&mut self, end_at: u64, should_end: impl Fn(&Window) -> bool) {
        self.upcoming.retain(|_, window| window.begins <= end_at || !should_end(window));
        for window in self.upcoming.values_mut().chain(&mut self.active) {
            if should_end(window) {
                window.ends = window.ends.min(end_at);
            }
        }
    }

    /// Applies and returns the next start or end of a fault that is due at `now`. Ends come first.
    pub(super) fn pop_due_change(&mut self, now: u64) -> Option<FaultChange> {
        if let Some(index) = self.active.iter().position(|window| window.ends <= now) {
            return Some(FaultChange { window: self.active.remove(index), is_start: false });
        }
        let (_, window) = self.upcoming.pop_first_if(|_, first| first.begins <= now)?;
        self.active.push(window.clone());
        Some(FaultChange { window, is_start: true })
    }

    pub(super) fn active_windows(&self) -> &[Window] {
        &self.active
    }

    /// Returns the active pause faults of a host, including those that have not taken effect yet.
    pub(super) fn active_pauses(&self, host: u64) -> impl Iterator<Item = &Window> {
        self.active.iter().filter(move |window| window.fault == Fault::Pause { node: host })
    }

    /// Checks whether a pause keeps the process of a host from running at `now`.
    ///
    /// A pause does the most harm after a process has checked its lock, and before its request has left. So a random pause takes
    /// effect when it holds back a message of the process (`has_held_message`), or at the latest after a quarter of its length or
    /// [`PAUSE_DELAY_MAX_MS`]. A scripted pause takes effect at once.
    pub(super) fn is_paused(&self, host: u64, now: u64, has_held_message: bool) -> bool {
        self.active_pauses(host).any(|pause| {
            let length_ms = pause.ends - pause.begins;
            let delay_max_ms = PAUSE_DELAY_MAX_MS.min(length_ms / 4);
            has_held_message || is_scripted(pause) || now >= pause.begins + delay_max_ms
        })
    }

    /// Checks whether a host has no power. Every crash cuts the power, except for a restart.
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
