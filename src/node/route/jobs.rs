//! Passes jobs to the driver, and their results back to the parts that wait for them.

use crate::application::state_machine::{Frozen, StateMachine};
use crate::base::id::{NodeId, RequestId};
use crate::cluster_state::session::Proposal;
use crate::node::compat::{self, NodeRequest};
use crate::node::requests::origin::Origin;
use crate::node::{BackgroundJob, Caller, Input, Job, Node, Request};
use crate::partition::upkeep::{Upkeep, UpkeepResult};

impl Input {
    /// Creates the input that reports the result of the task of [`Node::poll_upkeep`] to `node`.
    #[must_use]
    pub fn upkeep_done(node: NodeId, result: UpkeepResult) -> Input {
        let request = NodeRequest::UpkeepDone(result).into();
        Input::Request { id: Origin::Job.id(u64::MAX), from: Caller::Node(node), request }
    }
}

impl<S: StateMachine> Node<S> {
    /// Returns the next task of the [scrub or the repair](crate::partition::upkeep), if there is one.
    ///
    /// Call this after draining the outputs. Have the store do the task in order with its writes, and pass the result with
    /// [`Input::upkeep_done`]. If a driver never calls this, damaged records stay damaged.
    pub fn poll_upkeep(&mut self) -> Option<Upkeep> {
        self.state.repair.take_task(self.state.replica_host.replicas.as_ref())
    }

    /// Returns the next job that the driver must run, if there is one.
    ///
    /// After draining the outputs, call this until it returns `None`. Run each job on another thread, and pass the
    /// input that [`Job::run`] returns to the node. A job can take seconds, and a leader that is blocked for that long
    /// loses its leadership.
    pub fn poll_job(&mut self) -> Option<Job> {
        self.poll_job_on_copy().or_else(|| self.take_order().map(Job::Background))
    }

    /// Like [`poll_job`](Node::poll_job), but leaves out the job that takes the state machine.
    pub(crate) fn poll_job_on_copy(&mut self) -> Option<Job> {
        self.take_job().map(Job::Snapshot).or_else(|| self.take_background_job().map(Job::Background))
    }

    /// Like [`poll_job`](Node::poll_job), but returns only snapshot jobs.
    #[doc(hidden)]
    pub fn take_job(&mut self) -> Option<Frozen> {
        self.cx.jobs.waiting.take()
    }

    /// Like [`poll_job`](Node::poll_job), but returns only background jobs.
    ///
    /// If a driver calls neither method, the node does this work itself, which blocks it for seconds when there are
    /// many thousands of partitions.
    #[doc(hidden)]
    pub fn take_background_job(&mut self) -> Option<BackgroundJob> {
        self.state.control.has_helper = true;
        let job = self.cx.jobs.background.pop_front();
        let job = job.or_else(|| self.state.metadata_cache.take_job(&self.cx, &self.state.watchers));
        job.or_else(|| self.state.control.take_search(&self.cx))
    }

    /// Takes the background jobs after a drain, if the recorded driver did. Their results are among the recorded inputs.
    pub(crate) fn discard_jobs(&mut self) {
        while self.state.control.has_helper && self.take_background_job().is_some() {}
    }

    /// Returns the input that tells the node that its [full disk](Node::accepts_only_deletions) has free space again.
    ///
    /// Calling this method has no effect until the driver passes the input to the node.
    #[must_use]
    pub fn room_is_back(&self) -> Input {
        let id = Origin::Job.id(self.cx.now.as_nanos());
        Input::Request { id, from: Caller::Node(self.cx.config.id), request: NodeRequest::RoomIsBack.into() }
    }

    /// Passes the result of work on another thread to the part that waits for it.
    pub(super) fn handle_result(&mut self, id: RequestId, result: Request) {
        if let Some((result, data)) = compat::data_in(&result) {
            return self.handle_database_result(id, &result, data);
        }
        let Node { cx, state, .. } = self;
        match (NodeRequest::of(&result).flatten(), result) {
            (Some(NodeRequest::RoomIsBack), _) => state.each(|part| part.handle_room(cx)),
            (Some(NodeRequest::UpkeepDone(result)), _) => {
                if state.repair.handle_result(cx, result) && state.snapshots.task.is_none() {
                    self.order_snapshot();
                }
            }
            (Some(NodeRequest::Executed { count }), _) => self.handle_executed(count),
            (Some(NodeRequest::Audited(found)), _) => self.handle_audited(found),
            (Some(NodeRequest::NotRun), _) => self.end_frozen_query(id, None),
            (_, Request::Query { query: answer }) => self.end_frozen_query(id, Some(Ok(answer))),
            (_, Request::Propose(Proposal::Command(message))) => {
                self.end_frozen_query(id, Some(Err(message)))
            }
            (_, Request::Propose(proposal)) => state.control.plan_found(id, proposal),
            (_, Request::QueryStale { query }) => {
                state.metadata_cache.handle_encoded(cx, &state.watchers, id, compat::unwrap(&query));
            }
            (_, _) => {}
        }
    }
}
