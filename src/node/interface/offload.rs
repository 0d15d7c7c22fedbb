//! Moves the calls of the state machine out of the steps of a node.

use crate::application::state_machine::StateMachine;
use crate::node::executor::TaskKind;
use crate::node::{Input, Node};

impl<S: StateMachine> Node<S> {
    /// Makes the node run its state machine in [jobs](Node::poll_job), so that slow code delays no heartbeat and no vote.
    ///
    /// Call this before the first input. The driver must then run all jobs for which
    /// [`uses_state_machine`](crate::node::BackgroundJob::uses_state_machine) is `true`, preferably on one thread that it keeps. There is at most one at a
    /// time. The leader admits commands only as fast as they are applied.
    ///
    /// This call itself may call the state machine. There are no such jobs if that [runs inline](StateMachine::runs_inline).
    pub fn offload(&mut self)
    where
        S: Send + 'static,
    {
        self.core.host.slot.allow_release();
        if !self.state_machine().runs_inline() {
            self.defer_calls();
            self.core().host.authorizer();
            self.core.host.slot.allow_lending();
        }
    }

    /// Like [`offload`](Node::offload), for a driver that carries out the tasks with [`execute`](Node::execute).
    #[doc(hidden)]
    pub fn defer_calls(&mut self) {
        self.core_mut().defer_calls()
    }

    /// Returns whether a task waits for [`execute`](Node::execute), and if so, whether it applies entries.
    #[must_use]
    #[doc(hidden)]
    pub fn pending_task(&self) -> Option<bool> {
        self.core.state.executor.kind().map(|kind| matches!(kind, TaskKind::Apply))
    }

    /// Carries out the pending task as its job would. The returned input must be the next one that the node gets.
    #[doc(hidden)]
    pub fn execute(&mut self, mut continues: impl FnMut() -> bool) -> Option<Input> {
        self.core_mut().execute(&mut continues)
    }
}
