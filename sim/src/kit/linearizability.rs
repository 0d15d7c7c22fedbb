//! Herlihy and Wing 1990; Wing and Gong 1993, Lowe 2017: the history of each register is linearizable.
//!
//! Unlike the oracle, this search does not trust the log. It looks for any order of a register's operations that
//! respects real time and gives the results that clients received. Registers are independent, so each one is searched
//! alone. The algorithm is that of Wing and Gong, with Lowe's cache of the states that were already tried. It can
//! still take exponential time, so it gives up after a bounded number of steps and reports that.

use core::ops::Range;
use std::collections::BTreeSet;

use rivven_cluster::sorted_map::SortedMap;

use super::rule::{Rule, Verdict, broken};

/// Maximum number of steps for one register.
const STEPS_MAX: u64 = 300_000;

/// An operation on one register, with its result if that is known.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RegisterCall {
    /// Name of the register.
    pub key: String,
    /// The operation.
    pub action: RegisterAction,
}

/// An operation on a register.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RegisterAction {
    /// Reads the value.
    Read {
        /// Result, once it is known: the value, or `None` if there is none.
        found: Option<Option<String>>,
    },
    /// Sets the value.
    Write {
        /// New value.
        value: String,
    },
    /// Sets the value if the current one is as expected.
    CompareAndSet {
        /// Expected current value.
        expected: Option<String>,
        /// New value.
        value: String,
        /// Whether the value was set, once that is known.
        stored: Option<bool>,
    },
}

/// The search gave up, so the history of this register is neither accepted nor rejected.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Undecided {
    /// Key of the register.
    pub key: String,
}

/// Checks the calls of registers, each with the times at which it began and ended. The end is `u64::MAX` if it is unknown
/// whether the call took effect.
///
/// If the search decides, the inner [`Verdict`] says whether all histories are linearizable.
///
/// # Errors
///
/// [`Undecided`] if the search gave up on a register and no other register shows a violation.
pub fn linearizable_calls(
    calls: impl IntoIterator<Item = (Range<u64>, RegisterCall)>,
) -> Result<Verdict, Undecided> {
    let mut registers: SortedMap<String, Vec<Operation>> = SortedMap::new();
    for (Range { start: invoked_at, end: returned_at }, RegisterCall { key, action }) in calls {
        // A read whose result is unknown proves nothing.
        if !matches!(action, RegisterAction::Read { found: None }) {
            registers.entry(key).or_default().push(Operation { invoked_at, returned_at, action });
        }
    }
    let mut undecided = None;
    for (key, operations) in registers {
        match Search::new(&operations).run() {
            SearchResult::Linearizable => {}
            SearchResult::NotLinearizable => {
                let description = format!(
                    "no order of the {} operations on {key:?} explains their results",
                    operations.len()
                );
                return Ok(broken(Rule::Linearizability, description));
            }
            SearchResult::StepLimitReached => undecided = Some(Undecided { key }),
        }
    }
    match undecided {
        Some(undecided) => Err(undecided),
        None => Ok(Ok(())),
    }
}

/// An operation on a register.
#[derive(Clone, Debug)]
struct Operation {
    invoked_at: u64,
    /// `u64::MAX` if the outcome is unknown. The operation may then take effect at any time after its call, or never.
    returned_at: u64,
    action: RegisterAction,
}

/// The calls and returns on a register in order of time, as a linked list from which operations can be removed.
struct Search<'a> {
    operations: &'a [Operation],
    /// All calls and returns, sorted by time.
    events: Vec<Event>,
    /// For each index in `events`, that of the next event. The list is a circle, whose head has the index `events.len()`.
    next_index: Vec<usize>,
    /// The same links in the other direction.
    previous_index: Vec<usize>,
    /// Index of the return event of each operation.
    return_indexes: Vec<usize>,
}

/// The call or the return of an operation.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Event {
    at: u64,
    is_return: bool,
    /// Index of the operation.
    operation_index: usize,
}

/// The state of a register. It is `None` before the first write.
type RegisterValue = Option<String>;

enum SearchResult {
    Linearizable,
    NotLinearizable,
    StepLimitReached,
}

impl Search<'_> {
    fn new(operations: &[Operation]) -> Search<'_> {
        let mut events = Vec::new();
        for (operation_index, operation) in operations.iter().enumerate() {
            // At the same instant, calls come before returns. Operations that only touch count as concurrent.
            events.push(Event { at: operation.invoked_at, is_return: false, operation_index });
            events.push(Event { at: operation.returned_at, is_return: true, operation_index });
        }
        events.sort_unstable();
        let mut return_indexes = vec![0; operations.len()];
        for (index, event) in events.iter().enumerate() {
            if event.is_return {
                return_indexes[event.operation_index] = index;
            }
        }
        let event_count = events.len();
        // The head has the index `event_count`. It comes before the first event and after the last one.
        let next = (1..=event_count).chain([0]).collect();
        let previous = core::iter::once(event_count).chain(0..event_count).collect();
        Search { operations, events, next_index: next, previous_index: previous, return_indexes }
    }

    /// Searches for a valid order, with backtracking.
    fn run(mut self) -> SearchResult {
        let head = self.events.len();
        let mut value: RegisterValue = None;
        // One bit for each operation that has been placed in the order.
        let mut placed_bitmap = vec![0_u64; self.operations.len().div_ceil(64)];
        // The call event of each placed operation, with the value of the register before it.
        let mut placements: Vec<(usize, RegisterValue)> = Vec::new();
        // The pairs of `placed_bitmap` and `value` that were already tried.
        let mut visited: BTreeSet<(Vec<u64>, RegisterValue)> = BTreeSet::new();
        let mut cursor = self.next_index[head];
        for _ in 0..STEPS_MAX {
            let are_all_placed = self.next_index[head] == head || self.operations.is_empty();
            if are_all_placed {
                return SearchResult::Linearizable;
            }
            let is_at_call = cursor != head && !self.events[cursor].is_return;
            if is_at_call {
                // Try to place this operation next in the order.
                let operation_index = self.events[cursor].operation_index;
                if let Some(new_value) = value_after(&self.operations[operation_index].action, &value) {
                    toggle_bit(&mut placed_bitmap, operation_index);
                    let is_untried = visited.insert((placed_bitmap.clone(), new_value.clone()));
                    if is_untried {
                        placements.push((cursor, core::mem::replace(&mut value, new_value)));
                        self.unlink(cursor, operation_index);
                        cursor = self.next_index[head];
                        continue;
                    }
                    toggle_bit(&mut placed_bitmap, operation_index);
                }
                cursor = self.next_index[cursor];
                continue;
            }
            // This operation has returned before it was placed in the order. Undo the last choice.
            let Some((invocation_index, previous_value)) = placements.pop() else {
                return SearchResult::NotLinearizable;
            };
            let operation_index = self.events[invocation_index].operation_index;
            toggle_bit(&mut placed_bitmap, operation_index);
            value = previous_value;
            self.relink(invocation_index, operation_index);
            cursor = self.next_index[invocation_index];
        }
        SearchResult::StepLimitReached
    }

    /// Removes the call and the return of an operation from the list.
    fn unlink(&mut self, invocation_index: usize, operation_index: usize) {
        for index in [invocation_index, self.return_indexes[operation_index]] {
            let previous = self.previous_index[index];
            let next = self.next_index[index];
            self.next_index[previous] = next;
            self.previous_index[next] = previous;
        }
    }

    /// Undoes [`unlink`](Self::unlink).
    fn relink(&mut self, invocation_index: usize, operation_index: usize) {
        for index in [self.return_indexes[operation_index], invocation_index] {
            let previous = self.previous_index[index];
            let next = self.next_index[index];
            self.next_index[previous] = index;
            self.previous_index[next] = index;
        }
    }
}

fn toggle_bit(placed_bitmap: &mut [u64], operation_index: usize) {
    placed_bitmap[operation_index / 64] ^= 1 << (operation_index % 64);
}

/// Returns the value after an action, or `None` if the known result of the action contradicts the value before it.
fn value_after(action: &RegisterAction, previous_value: &RegisterValue) -> Option<RegisterValue> {
    match action {
        RegisterAction::Read { found } => {
            let is_consistent = found.as_ref().is_none_or(|found| found == previous_value);
            is_consistent.then(|| previous_value.clone())
        }
        RegisterAction::Write { value } => {
            let new_value: RegisterValue = Some(value.clone());
            Some(new_value)
        }
        RegisterAction::CompareAndSet { expected, value, stored } => {
            let would_store = expected == previous_value;
            let is_consistent = stored.is_none_or(|stored| stored == would_store);
            is_consistent.then(|| if would_store { Some(value.clone()) } else { previous_value.clone() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(invoked_at: u64, returned_at: u64, found: Option<&str>) -> Operation {
        Operation {
            invoked_at,
            returned_at,
            action: RegisterAction::Read { found: Some(found.map(str::to_owned)) },
        }
    }

    fn write(invoked_at: u64, returned_at: u64, value: &str) -> Operation {
        Operation { invoked_at, returned_at, action: RegisterAction::Write { value: value.to_owned() } }
    }

    fn search(operations: &[Operation]) -> Option<bool> {
        match Search::new(operations).run() {
            SearchResult::Linearizable => Some(true),
            SearchResult::NotLinearizable => Some(false),
            SearchResult::StepLimitReached => None,
        }
    }

    #[test]
    fn stale_read_is_not_linearizable() {
        assert_eq!(search(&[write(1, 2, "a"), read(3, 4, Some("a"))]), Some(true));
        assert_eq!(search(&[write(1, 2, "a"), read(3, 4, None)]), Some(false));
        assert_eq!(search(&[write(1, 5, "a"), read(3, 4, None)]), Some(true), "they overlap");
        let forgotten = [write(1, 2, "a"), write(3, 4, "b"), read(5, 6, Some("a"))];
        assert_eq!(search(&forgotten), Some(false));
    }

    #[test]
    fn contradictory_reads_are_not_linearizable() {
        let operations =
            [write(1, 10, "a"), write(1, 10, "b"), read(11, 12, Some("a")), read(13, 14, Some("b"))];
        assert_eq!(search(&operations), Some(false));
    }

    #[test]
    fn a_call_with_an_unknown_outcome_may_happen_late_or_never() {
        let lost = write(1, u64::MAX, "a");
        assert_eq!(search(&[lost.clone(), read(3, 4, None), read(5, 6, Some("a"))]), Some(true));
        assert_eq!(search(&[lost.clone(), read(3, 4, None)]), Some(true));
        assert_eq!(search(&[lost, read(3, 4, Some("a")), read(5, 6, None)]), Some(false));
    }

    #[test]
    fn compare_and_set_outcome_must_match_the_previous_value() {
        let swap = |invoked_at, expected: Option<&str>, value: &str, stored| {
            let expected = expected.map(str::to_owned);
            let value = value.to_owned();
            Operation {
                invoked_at,
                returned_at: invoked_at + 1,
                action: RegisterAction::CompareAndSet { expected, value, stored },
            }
        };
        assert_eq!(
            search(&[swap(1, None, "a", Some(true)), swap(3, Some("a"), "b", Some(true))]),
            Some(true)
        );
        assert_eq!(search(&[swap(1, None, "a", Some(true)), swap(3, None, "b", Some(true))]), Some(false));
        assert_eq!(search(&[swap(1, None, "a", Some(true)), swap(3, None, "b", Some(false))]), Some(true));
    }
}
