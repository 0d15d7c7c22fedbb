//! One timer for each member, ordered by time.
//!
//! A member resets its timer in most of its steps. In a common queue, each reset would leave an outdated event
//! behind, about one for each event that matters. Here the timer moves instead. The heap has four children per node,
//! so that the compared timers are adjacent in memory. The order of two timers with the same time follows from the
//! order of the earlier calls.

/// Position of a member that has no timer.
const NO_POSITION: usize = usize::MAX;
/// Number of children of a node in the heap.
const ARITY: usize = 4;

#[derive(Clone, Copy)]
struct Timer {
    due_ns: u64,
    member: usize,
}

/// The timers, ordered by their time in nanoseconds.
#[derive(Default)]
pub(super) struct Timers {
    heap: Vec<Timer>,
    /// Position of each member's timer in the heap, or [`NO_POSITION`], by the slot of the member.
    positions: Vec<usize>,
}

impl Timers {
    /// Returns the time and the member of the next timer. The timer remains until it is reset or cleared.
    pub(super) fn first(&self) -> Option<(u64, usize)> {
        self.heap.first().map(|timer| (timer.due_ns, timer.member))
    }

    /// Returns the time of a member's timer.
    pub(super) fn of(&self, member: usize) -> Option<u64> {
        self.position_of(member).map(|position| self.heap[position].due_ns)
    }

    /// Returns the position of a member's timer in the heap, if it has a timer.
    fn position_of(&self, member: usize) -> Option<usize> {
        let position = *self.positions.get(member)?;
        (position != NO_POSITION).then_some(position)
    }

    /// Sets or resets the timer of a member.
    pub(super) fn set(&mut self, member: usize, due_ns: u64) {
        if self.positions.len() <= member {
            self.positions.resize(member + 1, NO_POSITION);
        }
        if self.positions[member] == NO_POSITION {
            self.positions[member] = self.heap.len();
            self.heap.push(Timer { due_ns, member });
        }
        self.heap[self.positions[member]].due_ns = due_ns;
        self.sift(self.positions[member]);
    }

    /// Removes the timer of a member.
    pub(super) fn clear(&mut self, member: usize) {
        let Some(position) = self.position_of(member) else { return };
        self.positions[member] = NO_POSITION;
        self.heap.swap_remove(position);
        if position < self.heap.len() {
            self.sift(position);
        }
    }

    /// Moves the timer at a position up or down until the heap is in order again.
    fn sift(&mut self, mut position: usize) {
        let timer = self.heap[position];
        while position > 0 && timer.due_ns < self.heap[(position - 1) / ARITY].due_ns {
            let parent = (position - 1) / ARITY;
            self.place_at(position, self.heap[parent]);
            position = parent;
        }
        loop {
            let first_child = position * ARITY + 1;
            let end = (first_child + ARITY).min(self.heap.len());
            let Some(earliest_child) = (first_child..end).min_by_key(|position| self.heap[*position].due_ns)
            else {
                break;
            };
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
        self.positions[timer.member] = position;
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
            let member = to_usize(rng.below(60));
            if rng.chance(1, 4) {
                timers.clear(member);
                model.remove(&member);
            } else {
                let due_ns = rng.below(1000);
                timers.set(member, due_ns);
                model.insert(member, due_ns);
            }
            assert_eq!(timers.first().map(|(due_ns, _)| due_ns), model.values().min().copied());
            assert!(timers.first().is_none_or(|(due_ns, member)| model[&member] == due_ns));
            assert_eq!(timers.of(member), model.get(&member).copied());
        }
    }
}
