//! The only part of a node that knows the type of its state machine.
//!
//! It *lends* the state machine to a background job, and takes it back whether the job runs, panics or is dropped.
//!
//! An [`ExecutorTask`] lists the calls to make on the state machine. [`Work`] is the closure that makes them, and a *job* is
//! the driver's run of that closure.

use core::cell::OnceCell;
use std::sync::{Arc, Condvar, Mutex};

use super::task::{ExecutorTask, TaskResults};
use crate::application::state_machine::{Replay, StateMachine};
use crate::base::primitives::{lock, unpoisoned};
use crate::node::context::work::Work;
use crate::node::protocol::job::JobResult;

/// A [`TypedSlot`] with the type of the state machine erased.
pub(in crate::node) trait Slot {
    /// Returns the state machine. If it is lent, this waits for the end of the job.
    fn machine(&self) -> &dyn StateMachine;

    fn machine_mut(&mut self) -> &mut dyn StateMachine;

    /// Returns the recorded results if the state machine replays a flight recording. `None` while the state machine is lent.
    fn replay(&self) -> Option<&dyn Replay>;

    fn allows_lending(&self) -> bool;

    /// Moves the state machine into the work that carries out a task. `None` if lending is not allowed, or it is lent already.
    fn lend(&mut self, task: ExecutorTask) -> Option<Work>;

    /// Waits until the job has returned the state machine, and returns the results of its task.
    fn take_back(&mut self) -> TaskResults;

    /// Returns the work that drops `other_garbage` and then the state machine, which can be slow. `None` if disposal is not allowed.
    fn dispose(&mut self, other_garbage: Box<dyn Send>) -> Option<Work>;
}

/// Owns a state machine, which may be lent to a job.
pub(in crate::node) struct TypedSlot<S> {
    /// Empty while the state machine is lent.
    machine: OnceCell<S>,
    return_slot: Arc<ReturnSlot<S>>,
    /// The function [`lend`], once lending is allowed. As a pointer, it can be called without the bound `S: Send`.
    lend_fn: Option<LendFn<S>>,
    /// The function [`dispose`], once a job may drop the state machine.
    dispose_fn: Option<DisposeFn<S>>,
}

impl<S> TypedSlot<S> {
    pub(in crate::node) fn new(machine: S) -> TypedSlot<S> {
        TypedSlot {
            machine: OnceCell::from(machine),
            return_slot: Arc::default(),
            lend_fn: None,
            dispose_fn: None,
        }
    }

    /// Returns the state machine with its concrete type. If it is lent, this waits for the end of the job.
    pub(in crate::node) fn typed_machine(&self) -> &S {
        self.machine.get_or_init(|| self.return_slot.wait_and_take_machine())
    }

    /// Takes the state machine back if it is lent, which waits for the end of the job.
    fn wait_for_machine(&self) {
        // The getter refills the cell.
        self.typed_machine();
    }
}

impl<S: StateMachine + Send + 'static> TypedSlot<S> {
    pub(in crate::node) fn allow_disposal(&mut self) {
        self.dispose_fn = Some(dispose);
    }

    pub(in crate::node) fn allow_lending(&mut self) {
        self.lend_fn = Some(lend);
    }
}

impl<S: StateMachine> Slot for TypedSlot<S> {
    fn machine(&self) -> &dyn StateMachine {
        self.typed_machine()
    }

    fn machine_mut(&mut self) -> &mut dyn StateMachine {
        self.wait_for_machine();
        self.machine.get_mut().expect("it has just been taken back")
    }

    fn replay(&self) -> Option<&dyn Replay> {
        self.machine.get()?.replay()
    }

    fn allows_lending(&self) -> bool {
        self.lend_fn.is_some()
    }

    fn lend(&mut self, task: ExecutorTask) -> Option<Work> {
        let lend_fn = self.lend_fn?;
        let machine = self.machine.take()?;
        Some(lend_fn(machine, Arc::clone(&self.return_slot), task))
    }

    fn take_back(&mut self) -> TaskResults {
        self.wait_for_machine();
        self.return_slot.take_results()
    }

    fn dispose(&mut self, other_garbage: Box<dyn Send>) -> Option<Work> {
        let dispose_fn = self.dispose_fn.take()?;
        Some(dispose_fn(self.machine.take(), core::mem::take(&mut self.return_slot), other_garbage))
    }
}

/// The place to which a job returns the state machine.
struct ReturnSlot<S> {
    returned: Mutex<Returned<S>>,
    machine_returned: Condvar,
}

struct Returned<S> {
    machine: Option<S>,
    results: TaskResults,
}

impl<S> Default for ReturnSlot<S> {
    fn default() -> ReturnSlot<S> {
        ReturnSlot {
            returned: Mutex::new(Returned { machine: None, results: TaskResults::default() }),
            machine_returned: Condvar::new(),
        }
    }
}

impl<S> ReturnSlot<S> {
    /// Takes the state machine, as soon as its job has returned it.
    fn wait_and_take_machine(&self) -> S {
        let mut returned = lock(&self.returned);
        loop {
            if let Some(machine) = returned.machine.take() {
                return machine;
            }
            returned = unpoisoned(self.machine_returned.wait(returned));
        }
    }

    fn take_results(&self) -> TaskResults {
        core::mem::take(&mut lock(&self.returned).results)
    }
}

/// A guard that owns a lent state machine, and moves it to the [`ReturnSlot`] when it is dropped.
struct Loan<S> {
    /// `Some` until the guard is dropped.
    machine: Option<S>,
    results: TaskResults,
    return_slot: Arc<ReturnSlot<S>>,
}

impl<S> Drop for Loan<S> {
    fn drop(&mut self) {
        let returned = Returned { machine: self.machine.take(), results: core::mem::take(&mut self.results) };
        *lock(&self.return_slot.returned) = returned;
        self.return_slot.machine_returned.notify_one();
    }
}

/// The type of [`lend`].
type LendFn<S> = fn(S, Arc<ReturnSlot<S>>, ExecutorTask) -> Work;

/// Returns the work that carries out a task with a state machine.
fn lend<S: StateMachine + Send + 'static>(
    machine: S,
    return_slot: Arc<ReturnSlot<S>>,
    task: ExecutorTask,
) -> Work {
    let loan = Loan { machine: Some(machine), results: TaskResults::default(), return_slot };
    // If the job does not run, report one call as completed. The node then finds no result for that call, and makes it itself.
    let result_if_not_run = JobResult::Executed { count: 1 };
    Work::with_state_machine(result_if_not_run, move |should_continue| {
        // This moves the whole loan into the closure, which would otherwise capture only two of its fields.
        let mut loan = loan;
        // The `else` branch is never taken, because only `Loan::drop` takes the state machine out.
        let Some(machine) = &mut loan.machine else { return JobResult::Executed { count: 0 } };
        let completed_count = task.run(machine, &mut loan.results, should_continue);
        JobResult::Executed { count: completed_count }
    })
}

/// The type of [`dispose`].
type DisposeFn<S> = fn(Option<S>, Arc<ReturnSlot<S>>, Box<dyn Send>) -> Work;

/// Returns the work that drops `other_garbage` and then the state machine.
///
/// `machine` is `None` if the state machine is lent. It is then dropped with the return slot, by this work or by the job that
/// has borrowed it, whichever ends later.
fn dispose<S: Send + 'static>(
    machine: Option<S>,
    return_slot: Arc<ReturnSlot<S>>,
    other_garbage: Box<dyn Send>,
) -> Work {
    let no_calls_made = JobResult::Executed { count: 0 };
    Work::with_state_machine(no_calls_made.clone(), move |_should_continue| {
        drop((other_garbage, return_slot, machine));
        no_calls_made
    })
}
