//! One timer for each member, ordered by time.
//!
//! A member resets its timer in most of its steps. In a common queue, each reset would leave an outdated event
//! behind, about one for each event that matters. Here the timer moves instead. The heap has four children per node,
//! so that the compared timers are adjacent in memory. The order of two timers with the same time follows from the
//! order of the earlier calls.

/// Position of a member that has no timer.
const NOWHERE: usize = usize::MAX;
const BRANCHES: usize = 4;

#[derive(Clone, Copy)]
struct Timer {
    at: u64,
    member: usize,
}

/// The timers, ordered by their time in nanoseconds.
#[derive(Default)]
pub(super) struct Timers {
    heap: Vec<Timer>,
    /// Position of each member's timer in the heap.
    places: Vec<usize>,
}

impl Timers {
    /// Returns the time and the member of the next timer. The timer remains until it is reset or cleared.
    pub(super) fn first(&self) -> Option<(u64, usize)> {
        self.heap.first().map(|timer| (timer.at, timer.member))
    }

    /// Returns the time of a member's timer.
    pub(super) fn of(&self, member: usize) -> Option<u64> {
        self.heap.get(*self.places.get(member)?).map(|timer| timer.at)
    }

    /// Sets or resets the timer of a member.
    pub(super) fn set(&mut self, member: usize, at: u64) {
        if self.places.len() <= member {
            self.places.resize(member + 1, NOWHERE);
        }
        if self.places[member] == NOWHERE {
            self.places[member] = self.heap.len();
            self.heap.push(Timer { at, member });
        }
        self.heap[self.places[member]].at = at;
        self.mend(self.places[member]);
    }

    /// Removes the timer of a member.
    pub(super) fn clear(&mut self, member: usize) {
        let Some(place) = self.places.get(member).copied().filter(|place| *place != NOWHERE) else { return };
        self.places[member] = NOWHERE;
        self.heap.swap_remove(place);
        if place < self.heap.len() {
            self.mend(place);
        }
    }

    /// Moves the timer at a position up or down until the heap is in order again.
    fn mend(&mut self, mut place: usize) {
        let timer = self.heap[place];
        while place > 0 && timer.at < self.heap[(place - 1) / BRANCHES].at {
            let above = (place - 1) / BRANCHES;
            self.put(place, self.heap[above]);
            place = above;
        }
        loop {
            let first = place * BRANCHES + 1;
            let end = (first + BRANCHES).min(self.heap.len());
            let Some(least) = (first..end).min_by_key(|place| self.heap[*place].at) else { break };
            if timer.at <= self.heap[least].at {
                break;
            }
            self.put(place, self.heap[least]);
            place = least;
        }
        self.put(place, timer);
    }

    fn put(&mut self, place: usize, timer: Timer) {
        self.heap[place] = timer;
        self.places[timer.member] = place;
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
        let mut draws = Seed::new(1).stream("timers", 0);
        let mut timers = Timers::default();
        let mut model = BTreeMap::new();
        for _ in 0..20_000 {
            let member = to_usize(draws.below(60));
            if draws.chance(1, 4) {
                timers.clear(member);
                model.remove(&member);
            } else {
                let at = draws.below(1000);
                timers.set(member, at);
                model.insert(member, at);
            }
            assert_eq!(timers.first().map(|(at, _)| at), model.values().min().copied());
            assert!(timers.first().is_none_or(|(at, member)| model[&member] == at));
            assert_eq!(timers.of(member), model.get(&member).copied());
        }
    }
}
