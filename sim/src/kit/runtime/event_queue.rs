//! A queue of future events, ordered by time. Events of the same time keep the order in which they were added.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A queue of events. The caller chooses the unit of time.
///
/// Events can be large, so they stay in `slots`, and the heap moves only their times and slot indexes.
#[derive(Clone, Debug)]
pub struct Queue<T> {
    heap: BinaryHeap<Reverse<HeapEntry>>,
    slots: Vec<Option<T>>,
    /// Indexes of the `slots` that are `None`.
    free_slots: Vec<usize>,
    /// Sequence number of the last event that was added.
    last_sequence: u64,
}

/// The slot of an event. Entries are ordered by time, and then by the order of insertion.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct HeapEntry {
    at: u64,
    sequence: u64,
    slot: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue { heap: BinaryHeap::new(), slots: Vec::new(), free_slots: Vec::new(), last_sequence: 0 }
    }
}

impl<T> Queue<T> {
    /// Adds an event that happens at `at`.
    pub fn push(&mut self, at: u64, event: T) {
        let slot = if let Some(free_slot) = self.free_slots.pop() {
            self.slots[free_slot] = Some(event);
            free_slot
        } else {
            self.slots.push(Some(event));
            self.slots.len() - 1
        };
        self.last_sequence += 1;
        self.heap.push(Reverse(HeapEntry { at, sequence: self.last_sequence, slot }));
    }

    /// Returns the time of the next event.
    #[must_use]
    pub fn next_at(&self) -> Option<u64> {
        self.heap.peek().map(|Reverse(entry)| entry.at)
    }

    /// Removes and returns the next event, with its time.
    pub fn pop(&mut self) -> Option<(u64, T)> {
        let Reverse(HeapEntry { at, slot, .. }) = self.heap.pop()?;
        self.free_slots.push(slot);
        let event = self.slots[slot].take().expect("each slot in the heap holds an event");
        Some((at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let mut queue = Queue::default();
        for (at, event) in [(5, 1), (3, 2), (5, 3), (3, 4)] {
            queue.push(at, event);
        }
        let order: Vec<(u64, u64)> = core::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, [(3, 2), (3, 4), (5, 1), (5, 3)]);
    }
}
