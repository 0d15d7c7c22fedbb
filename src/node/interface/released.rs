//! The older interface of a node, which is kept for compatibility: [`Node`] itself as a [`Machine`].
//!
//! Unlike a [`NodeMachine`](crate::node::NodeMachine), it returns jobs and upkeep (scrub and repair) through separate methods.

use crate::application::state_machine::{Frozen, StateMachine};
use crate::base::machine::Machine;
use crate::base::time::Instant;
use crate::node::instance::Node;
use crate::node::{BackgroundJob, Input, Job, Output, compat};
use crate::partition::upkeep::Upkeep;

impl<S: StateMachine> Machine for Node<S> {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        let incoming = compat::input::decode(input, self.core.cx.config.id);
        self.core_mut().step(now, incoming);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.core_mut().fire_timers(now);
    }

    fn poll(&mut self) -> Option<Output> {
        self.core_mut().next_output()
    }

    fn deadline(&self) -> Option<Instant> {
        self.core().next_deadline()
    }
}

impl<S: StateMachine> Node<S> {
    /// Returns the next [scrub, repair or measurement](crate::partition::upkeep) for the store, if there is one.
    ///
    /// Call this after draining the outputs. Have the store do the task in order with its writes, and pass the result with
    /// [`Input::upkeep_done`]. If a driver never calls this, damaged records stay damaged, and records can fill the disk.
    pub fn poll_upkeep(&mut self) -> Option<Upkeep> {
        self.core_mut().take_upkeep()
    }

    /// Returns the next job that the driver must run, if there is one.
    ///
    /// After draining the outputs, call this until it returns `None`. Run each job on another thread, and pass the
    /// input that [`Job::run`] returns to the node. A job can take seconds, and a leader that is blocked for that long
    /// loses its leadership.
    pub fn poll_job(&mut self) -> Option<Job> {
        if let Some(job) = self.take_snapshot_job() {
            return Some(Job::Snapshot(job));
        }
        let core = self.core_mut();
        let mut work = core.take_background_work();
        // Only an offloaded node lends its state machine to jobs.
        if work.is_none() && core.state_machine_host.slot.allows_lending() {
            work = core.lend_state_machine();
        }
        work.map(|work| Job::Background(BackgroundJob::new(self.core.cx.config.id, work)))
    }

    /// Like [`poll_job`](Node::poll_job), but returns only snapshot jobs.
    #[doc(hidden)]
    #[deprecated(note = "use `poll_job`")]
    pub fn take_job(&mut self) -> Option<Frozen> {
        self.take_snapshot_job()
    }

    pub(crate) fn take_snapshot_job(&mut self) -> Option<Frozen> {
        self.core.cx.jobs.waiting_snapshot_job.take()
    }

    /// Like [`poll_job`](Node::poll_job), but returns only background jobs.
    ///
    /// If a driver calls neither this method nor `poll_job`, the node does this work itself, which blocks it for seconds when there are
    /// many thousands of partitions.
    #[doc(hidden)]
    #[deprecated(note = "use `poll_job`")]
    pub fn take_background_job(&mut self) -> Option<BackgroundJob> {
        self.core_mut().take_background_work().map(|work| BackgroundJob::new(self.core.cx.config.id, work))
    }

    /// Drops the waiting background jobs, for the replay of a flight recording.
    ///
    /// If the recorded driver ran such jobs, their results are among the recorded inputs.
    pub(crate) fn discard_jobs(&mut self) {
        if self.core.cx.driver.runs_jobs {
            while self.core_mut().take_background_work().is_some() {}
        }
    }

    /// Returns the input that tells the node that its [full disk](Node::accepts_only_deletions) has free space again.
    ///
    /// Calling this method has no effect until the driver passes the input to the node.
    #[must_use]
    pub fn room_is_back(&self) -> Input {
        compat::input::space_freed(self.core.cx.config.id, self.core.cx.now)
    }
}
