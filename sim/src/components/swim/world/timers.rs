//! One timer for each member, ordered by time.
//!
//! A member resets its timer in most of its steps. In the world's event queue, each reset would leave an outdated
//! event behind. So the timers are in an indexed min-heap instead, where a reset moves the timer. The heap has four
//! children per node, so that the compared timers are adjacent in memory. The order of two timers with the same time
//! is arbitrary, but deterministic.

/// Position of a member that has no timer.
const NO_POSITION: usize = usize::MAX;
/// Number of children of a node in the heap.
const ARITY: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct Timer {
    pub(super) due_ns: u64,
    /// Slot of the member that has set the timer.
    pub(super) slot: usize,
}

/// The timers, ordered by their time in nanoseconds.
#[derive(Default)]
pub(super) struct Timers {
    heap: Vec<Timer>,
    /// Position of each member's timer in the heap, or [`NO_POSITION`], by the slot of the member.
    positions: Vec<usize>,
}

impl Timers {
    /// Returns the timer that is due first. It remains until it is reset or cleared.
    pub(super) fn earliest(&self) -> Option<Timer> {
        self.heap.first().copied()
    }

    /// Returns the time of a member's timer.
    pub(super) fn due_ns_of(&self, slot: usize) -> Option<u64> {
        self.position_of(slot).map(|position| self.heap[position].due_ns)
    }

    /// Returns the position of a member's timer in the heap, if it has a timer.
    fn position_of(&self, slot: usize) -> Option<usize> {
        let position = *self.positions.get(slot)?;
        (position != NO_POSITION).then_some(position)
    }

    /// Sets or resets the timer of a member.
    pub(super) fn set(&mut self, slot: usize, due_ns: u64) {
        if self.positions.len() <= slot {
            self.positions.resize(slot + 1, NO_POSITION);
        }
        if self.positions[slot] == NO_POSITION {
            self.positions[slot] = self.heap.len();
            self.heap.push(Timer { due_ns, slot });
        }
        let position = self.positions[slot];
        self.heap[position].due_ns = due_ns;
        self.sift(position);
    }

    /// Removes the timer of a member.
    pub(super) fn clear(&mut self, slot: usize) {
        let Some(position) = self.position_of(slot) else { return };
        self.positions[slot] = NO_POSITION;
        self.heap.swap_remove(position);
        // The last timer has filled the gap, unless it was the removed one.
        if position < self.heap.len() {
            self.sift(position);
        }
    }

    /// Moves the timer at a position up or down until the heap is in order again.
    fn sift(&mut self, mut position: usize) {
        let timer = self.heap[position];
        // Later ancestors move down.
        while position > 0 {
            let parent = (position - 1) / ARITY;
            if self.heap[parent].due_ns <= timer.due_ns {
                break;
            }
            self.place_at(position, self.heap[parent]);
            position = parent;
        }
        // Earlier descendants move up.
        loop {
            let first_child = position * ARITY + 1;
            let children = first_child..(first_child + ARITY).min(self.heap.len());
            let Some(earliest_child) = children.min_by_key(|child| self.heap[*child].due_ns) else { break };
            if timer.due_ns <= self.heap[earliest_child].due_ns {
                break;
            }
            self.place_at(position, self.heap[earliest_child]);
            position = earliest_child;
        }
        self.place_at(position, timer);
    }

    fn place_at(&mut self, position: usize, timer: Timer) {
        self.heap[position] = timer;
        self.positions[timer.slot] = position;
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::primitives::to_usize;
    use std::collections::BTreeMap;

    use rivven_cluster::rng::Seed;

    use super::*;

    #[test]
    fn the_next_timer_is_the_earliest_however_they_are_set_and_cleared() {
        let mut rng = Seed::new(1).stream("timers", 0);
        let mut timers = Timers::default();
        let mut model = BTreeMap::new();
        for _ in 0..20_000 {
            let slot = to_usize(rng.below(60));
            if rng.chance(1, 4) {
                timers.clear(slot);
                model.remove(&slot);
            } else {
                let due_ns = rng.below(1000);
                timers.set(slot, due_ns);
                model.insert(slot, due_ns);
            }
            assert_eq!(timers.earliest().map(|timer| timer.due_ns), model.values().min().copied());
            assert!(timers.earliest().is_none_or(|timer| model[&timer.slot] == timer.due_ns));
            assert_eq!(timers.due_ns_of(slot), model.get(&slot).copied());
        }
    }
}
