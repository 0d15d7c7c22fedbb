//! Moves a state machine into a job, and brings it back whether the job runs, panics or is dropped.

use std::sync::{Arc, Condvar, Mutex};

use super::task::{ExecutorTask, Results};
use crate::application::state_machine::StateMachine;
use crate::base::primitives::{lock, unpoisoned};
use crate::node::context::work::Work;
use crate::node::protocol::job::JobResult;

/// The place to which a job returns the state machine.
pub(super) struct ReturnSlot<S> {
    returned: Mutex<(Option<S>, Results)>,
    is_filled: Condvar,
}

impl<S> Default for ReturnSlot<S> {
    fn default() -> ReturnSlot<S> {
        ReturnSlot { returned: Mutex::new((None, Results::default())), is_filled: Condvar::new() }
    }
}

impl<S> ReturnSlot<S> {
    /// Takes the state machine, as soon as its job has returned it.
    pub(super) fn take_machine(&self) -> S {
        let mut returned = lock(&self.returned);
        loop {
            if let Some(machine) = returned.0.take() {
                return machine;
            }
            returned = unpoisoned(self.is_filled.wait(returned));
        }
    }

    pub(super) fn take_results(&self) -> Results {
        core::mem::take(&mut lock(&self.returned).1)
    }
}

/// A state machine outside its node. It returns to its slot when this is dropped.
struct Loan<S> {
    machine: Option<S>,
    results: Results,
    return_slot: Arc<ReturnSlot<S>>,
}

impl<S> Drop for Loan<S> {
    fn drop(&mut self) {
        let returned = (self.machine.take(), core::mem::take(&mut self.results));
        *lock(&self.return_slot.returned) = returned;
        self.return_slot.is_filled.notify_one();
    }
}

/// The type of [`lend`]. A node keeps it as a pointer, so that only the method that stores it needs `S: Send`.
pub(super) type Lend<S> = fn(S, Arc<ReturnSlot<S>>, ExecutorTask) -> Work;

/// Returns the work that carries out a task with a state machine.
pub(super) fn lend<S: StateMachine + Send + 'static>(
    machine: S,
    return_slot: Arc<ReturnSlot<S>>,
    task: ExecutorTask,
) -> Work {
    let loan = Loan { machine: Some(machine), results: Results::default(), return_slot };
    Work::with_state_machine(JobResult::Executed { count: 1 }, move |continues| {
        let mut loan = loan;
        let count =
            loan.machine.as_mut().map_or(0, |machine| task.run(machine, &mut loan.results, continues));
        JobResult::Executed { count }
    })
}

/// The type of [`release`].
pub(super) type Release<S> = fn(Option<S>, Arc<ReturnSlot<S>>, Box<dyn Send>) -> Work;

/// Returns the work that drops a state machine after `others`. If a job still has it, the later of the two drops it.
pub(super) fn release<S: Send + 'static>(
    machine: Option<S>,
    return_slot: Arc<ReturnSlot<S>>,
    others: Box<dyn Send>,
) -> Work {
    let done = JobResult::Executed { count: 0 };
    Work::with_state_machine(done.clone(), move |_| {
        drop((others, return_slot, machine));
        done
    })
}
