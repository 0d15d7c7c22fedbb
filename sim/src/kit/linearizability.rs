//! Checks that the history of each register is linearizable (Herlihy and Wing 1990).
//!
//! The check uses only what clients saw, not the Raft log. It searches for an order of a register's operations that
//! respects real time and gives the results that clients received. Registers are independent, so each one is searched
//! alone. The algorithm is that of Wing and Gong (1993), with Lowe's cache of the states that were already tried (2017).
//! It can still take exponential time, so it gives up after a bounded number of steps and reports that.

use core::ops::Range;
use std::collections::BTreeSet;

use rivven_cluster::sorted_map::SortedMap;

use super::rule::{Rule, Verdict, violated};

/// Maximum number of search steps for one register.
const STEPS_MAX: u64 = 300_000;

/// The state of a register. It is `None` before the first write.
type RegisterValue = Option<String>;

/// A client's call: an action on one register, with its result if that is known.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RegisterCall {
    /// Name of the register.
    pub key: String,
    /// What the call does.
    pub action: RegisterAction,
}

/// What a call does to a register.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RegisterAction {
    /// Reads the value.
    Read {
        /// The result: `None` if it is unknown, and `Some(None)` if the register had no value.
        found: Option<RegisterValue>,
    },
    /// Sets the value.
    Write {
        /// New value.
        value: String,
    },
    /// Sets the value if the current one is as expected.
    CompareAndSet {
        /// Expected current value, or `None` if the register is expected to have none.
        expected: RegisterValue,
        /// New value.
        value: String,
        /// The result: whether the value was set, or `None` if that is unknown.
        stored: Option<bool>,
    },
}

/// The search gave up, so the history of this register is neither accepted nor rejected.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Undecided {
    /// Key of the register.
    pub key: String,
}

/// Checks that calls are linearizable. Each comes with the interval from its invocation to its return.
///
/// The interval ends at `u64::MAX` if it is unknown whether the call took effect.
///
/// If the search decides, the inner [`Verdict`] says whether all histories are linearizable.
///
/// # Errors
///
/// [`Undecided`] if the search gave up on a register and no other register shows a violation.
pub fn check_linearizable_calls(
    calls: impl IntoIterator<Item = (Range<u64>, RegisterCall)>,
) -> Result<Verdict, Undecided> {
    let mut registers: SortedMap<String, Vec<Operation>> = SortedMap::new();
    for (interval, RegisterCall { key, action }) in calls {
        // A read whose result is unknown proves nothing.
        if matches!(action, RegisterAction::Read { found: None }) {
            continue;
        }
        let operation = Operation { invoked_at: interval.start, returned_at: interval.end, action };
        registers.entry(key).or_default().push(operation);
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
                let verdict = violated(Rule::Linearizability, description);
                return Ok(verdict);
            }
            SearchResult::StepLimitReached => undecided = Some(Undecided { key }),
        }
    }
    if let Some(undecided) = undecided {
        return Err(undecided);
    }
    let no_violation: Verdict = Ok(());
    Ok(no_violation)
}

/// An action in the history of one register, with the times of its invocation and its return.
#[derive(Clone, Debug)]
struct Operation {
    invoked_at: u64,
    /// `u64::MAX` if the outcome is unknown. The operation may then take effect at any later time, or never.
    returned_at: u64,
    action: RegisterAction,
}

/// The search for a valid order of the operations on one register.
///
/// The events of the operations that are not yet placed in the order form a circular, doubly linked list, sorted by time.
/// Its head is a sentinel with the index `events.len()`.
struct Search<'a> {
    operations: &'a [Operation],
    /// All invocations and returns, sorted by time.
    events: Vec<Event>,
    /// For each event and the head, the index of its successor in the list.
    successors: Vec<usize>,
    /// For each event and the head, the index of its predecessor in the list.
    predecessors: Vec<usize>,
    /// For each operation, the index of its return in `events`.
    return_indexes: Vec<usize>,
}

/// The invocation or the return of an operation.
///
/// With equal times, invocations sort before returns. So an operation that begins as another returns is concurrent with it.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Event {
    at: u64,
    is_return: bool,
    operation_index: usize,
}

/// An operation that the search has appended to its order, with what is needed to undo that.
struct Placement {
    /// Index of the operation's invocation in [`Search::events`].
    invocation_index: usize,
    /// Value of the register before the operation.
    previous_value: RegisterValue,
}

/// A set of operation indexes, as a bitmap.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
struct OperationSet {
    words: Vec<u64>,
}

impl OperationSet {
    const WORD_BITS: usize = 64;

    fn empty(operation_count: usize) -> OperationSet {
        OperationSet { words: vec![0; operation_count.div_ceil(Self::WORD_BITS)] }
    }

    fn insert(&mut self, operation_index: usize) {
        self.words[operation_index / Self::WORD_BITS] |= 1 << (operation_index % Self::WORD_BITS);
    }

    fn remove(&mut self, operation_index: usize) {
        self.words[operation_index / Self::WORD_BITS] &= !(1 << (operation_index % Self::WORD_BITS));
    }
}

enum SearchResult {
    Linearizable,
    NotLinearizable,
    StepLimitReached,
}

impl Search<'_> {
    fn new(operations: &[Operation]) -> Search<'_> {
        let mut events = Vec::new();
        for (operation_index, operation) in operations.iter().enumerate() {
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
        let head = events.len();
        // The head comes before the first event and after the last one.
        let successors = (1..=head).chain([0]).collect();
        let predecessors = core::iter::once(head).chain(0..head).collect();
        Search { operations, events, successors, predecessors, return_indexes }
    }

    /// Searches for a valid order, with backtracking.
    fn run(mut self) -> SearchResult {
        let head = self.events.len();
        // The order so far, the set of its operations, and the value of the register after them.
        let mut placements: Vec<Placement> = Vec::new();
        let mut placed = OperationSet::empty(self.operations.len());
        let mut value: RegisterValue = None;
        // Lowe's cache: two orders of the same operations that lead to the same value have the same continuations.
        let mut visited: BTreeSet<(OperationSet, RegisterValue)> = BTreeSet::new();
        let mut cursor = self.successors[head];
        for _ in 0..STEPS_MAX {
            let are_all_placed = self.successors[head] == head;
            if are_all_placed {
                return SearchResult::Linearizable;
            }
            let is_at_invocation = cursor != head && !self.events[cursor].is_return;
            if is_at_invocation {
                // Try to place this operation next in the order.
                let operation_index = self.events[cursor].operation_index;
                let action = &self.operations[operation_index].action;
                if has_consistent_result(action, &value) {
                    let new_value = value_after(action, &value);
                    placed.insert(operation_index);
                    let is_untried = visited.insert((placed.clone(), new_value.clone()));
                    if is_untried {
                        placements.push(Placement { invocation_index: cursor, previous_value: value });
                        value = new_value;
                        self.unlink(cursor, operation_index);
                        cursor = self.successors[head];
                        continue;
                    }
                    placed.remove(operation_index);
                }
                cursor = self.successors[cursor];
                continue;
            }
            // The cursor is at the return of an unplaced operation, which must precede all operations that are invoked later.
            // So no candidate is left: undo the last placement.
            let Some(Placement { invocation_index, previous_value }) = placements.pop() else {
                return SearchResult::NotLinearizable;
            };
            let operation_index = self.events[invocation_index].operation_index;
            placed.remove(operation_index);
            value = previous_value;
            self.relink(invocation_index, operation_index);
            cursor = self.successors[invocation_index];
        }
        SearchResult::StepLimitReached
    }

    /// Removes the invocation and the return of an operation from the list. Their own links stay, for `relink`.
    fn unlink(&mut self, invocation_index: usize, operation_index: usize) {
        for index in [invocation_index, self.return_indexes[operation_index]] {
            let previous = self.predecessors[index];
            let next = self.successors[index];
            self.successors[previous] = next;
            self.predecessors[next] = previous;
        }
    }

    /// Undoes [`unlink`](Self::unlink).
    fn relink(&mut self, invocation_index: usize, operation_index: usize) {
        for index in [self.return_indexes[operation_index], invocation_index] {
            let previous = self.predecessors[index];
            let next = self.successors[index];
            self.successors[previous] = index;
            self.predecessors[next] = index;
        }
    }
}

/// Returns whether the result of an action is possible if the register had `previous_value`. An unknown result always is.
fn has_consistent_result(action: &RegisterAction, previous_value: &RegisterValue) -> bool {
    match action {
        RegisterAction::Read { found: Some(found) } => found == previous_value,
        RegisterAction::CompareAndSet { expected, stored: Some(has_stored), .. } => {
            let would_store = expected == previous_value;
            *has_stored == would_store
        }
        RegisterAction::Read { found: None }
        | RegisterAction::CompareAndSet { stored: None, .. }
        | RegisterAction::Write { .. } => true,
    }
}

/// Returns the value of the register after an action.
fn value_after(action: &RegisterAction, previous_value: &RegisterValue) -> RegisterValue {
    match action {
        RegisterAction::Write { value } => Some(value.clone()),
        RegisterAction::CompareAndSet { expected, value, .. } if expected == previous_value => {
            Some(value.clone())
        }
        RegisterAction::Read { .. } | RegisterAction::CompareAndSet { .. } => previous_value.clone(),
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
