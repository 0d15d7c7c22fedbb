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
/// # Errors
///
/// [`Undecided`] if the search gave up on a register and no other register shows a violation.
pub fn linearizable_calls(
    calls: impl IntoIterator<Item = (Range<u64>, RegisterCall)>,
) -> Result<Verdict, Undecided> {
    let mut registers: SortedMap<String, Vec<Step>> = SortedMap::new();
    for (Range { start: called, end: returned }, RegisterCall { key, action }) in calls {
        // A read whose result is unknown proves nothing.
        if !matches!(action, RegisterAction::Read { found: None }) {
            registers.entry(key).or_default().push(Step { called, returned, action });
        }
    }
    let mut undecided = None;
    for (key, steps) in registers {
        match Search::new(&steps).run() {
            Some(true) => {}
            Some(false) => {
                let what =
                    format!("no order of the {} operations on {key:?} explains their results", steps.len());
                return Ok(broken(Rule::Linearizability, what));
            }
            None => undecided = Some(Undecided { key }),
        }
    }
    match undecided {
        Some(undecided) => Err(undecided),
        None => Ok(Ok(())),
    }
}

/// An operation on a register.
#[derive(Clone, Debug)]
struct Step {
    called: u64,
    /// `u64::MAX` if the outcome is unknown. The operation may then take effect at any time after its call, or never.
    returned: u64,
    action: RegisterAction,
}

/// The calls and returns on a register in order of time, as a linked list from which operations can be removed.
struct Search<'a> {
    steps: &'a [Step],
    events: Vec<Event>,
    /// Next event of each event, and of the head of the list, which has the last index. `previous` is the reverse.
    next: Vec<usize>,
    previous: Vec<usize>,
    /// Index of the return event of each operation.
    returns: Vec<usize>,
}

/// The call or the return of an operation.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Event {
    at: u64,
    is_return: bool,
    /// Index of the operation.
    step: usize,
}

type State = Option<String>;

impl Search<'_> {
    fn new(steps: &[Step]) -> Search<'_> {
        let mut events = Vec::new();
        for (number, step) in steps.iter().enumerate() {
            // At the same instant, calls come before returns. Operations that only touch count as concurrent.
            events.push(Event { at: step.called, is_return: false, step: number });
            events.push(Event { at: step.returned, is_return: true, step: number });
        }
        events.sort_unstable();
        let mut returns = vec![0; steps.len()];
        for (index, event) in events.iter().enumerate() {
            if event.is_return {
                returns[event.step] = index;
            }
        }
        let count = events.len();
        // The head has the index `count`. It comes before the first event and after the last one.
        let next = (1..=count).chain([0]).collect();
        let previous = core::iter::once(count).chain(0..count).collect();
        Search { steps, events, next, previous, returns }
    }

    /// Searches for a valid order. Returns whether there is one, or `None` if the search gave up.
    fn run(mut self) -> Option<bool> {
        let head = self.events.len();
        let mut state: State = None;
        let mut linearized = vec![0_u64; self.steps.len().div_ceil(64)];
        let mut path: Vec<(usize, State)> = Vec::new();
        let mut tried: BTreeSet<(Vec<u64>, State)> = BTreeSet::new();
        let mut at = self.next[head];
        for _ in 0..STEPS_MAX {
            if self.next[head] == head || self.steps.is_empty() {
                return Some(true);
            }
            if at != head && !self.events[at].is_return {
                let number = self.events[at].step;
                if let Some(after) = next_state(&self.steps[number].action, &state) {
                    flip(&mut linearized, number);
                    if tried.insert((linearized.clone(), after.clone())) {
                        path.push((at, core::mem::replace(&mut state, after)));
                        self.unlink(at, number);
                        at = self.next[head];
                        continue;
                    }
                    flip(&mut linearized, number);
                }
                at = self.next[at];
                continue;
            }
            // This operation has returned before it was placed in the order. Undo the last choice.
            let Some((index, before)) = path.pop() else { return Some(false) };
            let number = self.events[index].step;
            flip(&mut linearized, number);
            state = before;
            self.relink(index, number);
            at = self.next[index];
        }
        None
    }

    fn unlink(&mut self, call: usize, number: usize) {
        for index in [call, self.returns[number]] {
            let previous = self.previous[index];
            let next = self.next[index];
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    fn relink(&mut self, call: usize, number: usize) {
        for index in [self.returns[number], call] {
            let previous = self.previous[index];
            let next = self.next[index];
            self.next[previous] = index;
            self.previous[next] = index;
        }
    }
}

fn flip(linearized: &mut [u64], number: usize) {
    linearized[number / 64] ^= 1 << (number % 64);
}

/// Returns the state after an action, or `None` if the result of the action does not fit the state before it.
fn next_state(action: &RegisterAction, before: &State) -> Option<State> {
    match action {
        RegisterAction::Read { found } => {
            let fits = found.as_ref().is_none_or(|found| found == before);
            fits.then(|| before.clone())
        }
        RegisterAction::Write { value } => Some(Some(value.clone())),
        RegisterAction::CompareAndSet { expected, value, stored } => {
            let stores = expected == before;
            let fits = stored.is_none_or(|stored| stored == stores);
            fits.then(|| if stores { Some(value.clone()) } else { before.clone() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(called: u64, returned: u64, found: Option<&str>) -> Step {
        Step { called, returned, action: RegisterAction::Read { found: Some(found.map(str::to_owned)) } }
    }

    fn write(called: u64, returned: u64, value: &str) -> Step {
        Step { called, returned, action: RegisterAction::Write { value: value.to_owned() } }
    }

    fn search(steps: &[Step]) -> Option<bool> {
        Search::new(steps).run()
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
        let steps = [write(1, 10, "a"), write(1, 10, "b"), read(11, 12, Some("a")), read(13, 14, Some("b"))];
        assert_eq!(search(&steps), Some(false));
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
        let swap = |called, expected: Option<&str>, value: &str, stored| {
            let expected = expected.map(str::to_owned);
            let value = value.to_owned();
            Step {
                called,
                returned: called + 1,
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
