//! Moves the calls of the state machine out of a node's `handle` and `poll`.
//!
//! The node's executor groups these calls into *tasks*. A job borrows the state machine, and runs one task.

use crate::application::state_machine::StateMachine;
use crate::node::executor::TaskKind;
use crate::node::instance::Node;

impl<S: StateMachine> Node<S> {
    /// Makes the node run its state machine in [jobs](Node::poll_job), so that slow code delays no heartbeat and no vote.
    ///
    /// Call this before the first input. The driver must then run all jobs for which
    /// [`uses_state_machine`](crate::node::BackgroundJob::uses_state_machine) is `true`, preferably on one dedicated thread.
    /// There is at most one such job at a time. The leader admits commands only as fast as they are applied.
    ///
    /// This call itself may call the state machine. A state machine that [runs inline](StateMachine::runs_inline) gets no jobs.
    pub fn offload(&mut self)
    where
        S: Send + 'static,
    {
        // Even a state machine that runs inline can be dropped on another thread.
        self.core.state_machine_host.slot.allow_disposal();
        if !self.state_machine().runs_inline() {
            self.core_mut().enable_executor();
            // Caches the state machine's authorizer, which the node also needs while a job has borrowed the state machine.
            self.core().state_machine_host.authorizer();
            self.core.state_machine_host.slot.allow_lending();
        }
    }

    /// Like [`offload`](Node::offload), for a state machine that stays on the node's thread.
    pub(super) fn offload_locally(&mut self) {
        if !self.state_machine().runs_inline() {
            self.core_mut().enable_executor();
            self.core_mut().state_machine_host.keep_local();
        }
    }

    /// Describes the task that has the state machine or waits for it, for the simulator.
    ///
    /// Returns `Some(true)` if the task applies log entries, `Some(false)` for any other task, and `None` if there is no task.
    #[must_use]
    #[doc(hidden)]
    pub fn pending_task(&self) -> Option<bool> {
        self.core.parts.executor.running_kind().map(|kind| matches!(kind, TaskKind::Apply))
    }
}

/// Unit tests choose the moment at which a task of the executor runs.
#[cfg(test)]
impl<S: StateMachine> Node<S> {
    /// Like [`offload`](Node::offload), but only [`run_pending_task`](Node::run_pending_task) carries out the tasks.
    pub(crate) fn defer_calls(&mut self) {
        self.core_mut().enable_executor();
    }

    /// Carries out the pending task as its job would. The returned input must be the next one that the node gets.
    pub(crate) fn run_pending_task(
        &mut self,
        mut should_continue: impl FnMut() -> bool,
    ) -> Option<crate::node::Input> {
        self.core_mut().state_machine_host.keep_local();
        // This prepares the task for `run_local`. The job is only a placeholder, because the state machine stays local.
        let placeholder_job = self.core_mut().lend_state_machine();
        drop(placeholder_job);
        self.core_mut().run_local(&mut should_continue)
    }
}
