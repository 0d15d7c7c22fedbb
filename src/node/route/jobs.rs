//! Hands the work of the parts to the driver, for another thread.

use crate::id::RequestId;
use crate::node::extension::NodeRequest;
use crate::node::requests::origin::Origin;
use crate::node::{BackgroundJob, Caller, Input, Job, Node, Request};
use crate::state_machine::{Frozen, StateMachine};

impl<S: StateMachine> Node<S> {
    /// Takes the next work for another thread, if there is any.
    ///
    /// A driver calls this after each drain until there is none, runs each job on another thread, and passes the resulting
    /// inputs back.
    pub fn poll_job(&mut self) -> Option<Job> {
        self.take_job().map(Job::Snapshot).or_else(|| self.take_background_job().map(Job::Background))
    }

    /// Works as [`poll_job`](Node::poll_job), but only for the job that
    /// [`BuildSnapshot`](crate::node::Output::BuildSnapshot) announces.
    pub fn take_job(&mut self) -> Option<Frozen> {
        self.cx.jobs.waiting.take()
    }

    /// Works as [`poll_job`](Node::poll_job), but only for background jobs.
    ///
    /// If a driver calls neither, the node does this work itself, which blocks it for seconds when there are many thousands of
    /// partitions.
    pub fn take_background_job(&mut self) -> Option<BackgroundJob> {
        self.state.control.has_helper = true;
        let job = self.state.metadata_cache.take_job(&self.cx, &self.state.watchers);
        job.or_else(|| self.state.control.take_search(&self.cx))
    }

    /// Returns the input that a driver passes when the disk, which was [full](Node::accepts_only_deletions), has room again.
    #[must_use]
    pub fn room_is_back(&self) -> Input {
        let id = Origin::Job.id(self.cx.now.as_nanos());
        Input::Request { id, from: Caller::Node(self.cx.config.id), request: NodeRequest::RoomIsBack.into() }
    }

    /// Passes the result of work on another thread to the part that waits for it.
    pub(super) fn handle_result(&mut self, id: RequestId, result: Request) {
        let Node { cx, state, .. } = self;
        if NodeRequest::of(&result) == Some(Some(NodeRequest::RoomIsBack)) {
            state.each(|part| part.handle_room(cx));
        } else if let Request::Propose(proposal) = result {
            state.control.plan_found(id, proposal);
        } else if let Request::QueryStale { query } = result {
            state.metadata_cache.handle_encoded(cx, &state.watchers, id, query);
        }
    }
}
