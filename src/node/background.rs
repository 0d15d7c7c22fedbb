//! Background jobs: work that the driver runs on another thread, so that it does not block the node.
//!
//! There are two kinds: the search for a reassignment plan, and the encoding of the metadata for clients. Both take
//! longer the more partitions there are.
//!
//! ```text
//!   node ─► BackgroundJob ─► (another thread) ─► Input ─► node
//! ```
//!
//! The result is a request from the node to itself, with an ID that no driver assigns. So recorders and replays treat
//! it like any other input.

use bytes::Bytes;

use super::{Caller, Input, Node, Request};
use crate::id::{NodeId, RequestId};
use crate::ledger::write_metadata;
use crate::partition::controller::Search;
use crate::partition::metadata::{Command, PlanPart, Shared};
use crate::partition::planner::Change;
use crate::session::Proposal;
use crate::state_machine::StateMachine;
use crate::time::Instant;

/// Lowest ID of a request that carries a result. Drivers assign IDs below it.
const NUMBERS: u64 = 1 << 63;

/// Returns the ID of the request that will carry the result of a job requested at `now`.
pub(super) fn number(now: Instant) -> RequestId {
    RequestId::new(NUMBERS | now.as_nanos())
}

/// A job to run on another thread: see [`Node::take_background_job`].
#[derive(Clone, Debug)]
pub struct BackgroundJob {
    id: RequestId,
    node: NodeId,
    work: Work,
}

#[derive(Clone, Debug)]
enum Work {
    /// Search for a reassignment plan.
    Plan(Search),
    /// Encode the metadata for clients.
    Metadata(Shared),
}

impl BackgroundJob {
    pub(super) fn write_metadata(id: RequestId, node: NodeId, metadata: Shared) -> BackgroundJob {
        BackgroundJob { id, node, work: Work::Metadata(metadata) }
    }

    /// Runs the job, which can take seconds, and returns the input to pass to the node.
    #[must_use]
    pub fn run(self) -> Input {
        let BackgroundJob { id, node, work } = self;
        let request = match work {
            Work::Plan(search) => submit(search.run()),
            Work::Metadata(metadata) => written(write_metadata(metadata)),
        };
        Input::Request { id, from: Caller::Node(node), request }
    }

    /// Returns the input to pass to the node if the job cannot run. The node then does the work itself, or requests
    /// it again later.
    #[must_use]
    pub fn failed(&self) -> Input {
        let request = match self.work {
            Work::Plan(_) => submit(Vec::new()),
            Work::Metadata(_) => written(Bytes::new()),
        };
        Input::Request { id: self.id, from: Caller::Node(self.node), request }
    }
}

fn submit(changes: Vec<Change>) -> Request {
    let command = Command::SubmitPlan { part: PlanPart::First { last: None }, changes, is_last: true };
    Request::Propose(Proposal::Metadata(Box::new(command)))
}

fn written(metadata: Bytes) -> Request {
    Request::QueryStale { query: metadata }
}

impl<S: StateMachine> Node<S> {
    /// Takes the next background job, if there is one.
    ///
    /// A driver calls this after each drain until there is none, runs each job on another thread, and passes the
    /// resulting inputs back. Without such a driver the node does the work itself, which blocks it for seconds when
    /// there are many thousands of partitions.
    pub fn take_background_job(&mut self) -> Option<BackgroundJob> {
        self.control.has_helper = true;
        if let Some(job) = self.take_metadata_job() {
            return Some(job);
        }
        let controller = self.control.controller.as_mut()?;
        controller.search_elsewhere();
        let search = controller.take_search(self.cluster_state.metadata())?;
        Some(BackgroundJob { id: self.control.search?, node: self.config.id, work: Work::Plan(search) })
    }

    /// Returns the input that a driver passes when the disk, which was [full](Node::accepts_only_deletions), has room again.
    #[must_use]
    pub fn room_is_back(&self) -> Input {
        Input::Request { id: number(self.now), from: Caller::Node(self.config.id), request: Request::Status }
    }

    /// Checks that a request carries the result of a background job.
    pub(super) fn is_result(&self, id: RequestId, from: Caller) -> bool {
        id.value() >= NUMBERS && from == Caller::Node(self.config.id)
    }

    /// Passes a plan to the controller, unless the search was requested in an earlier leadership.
    pub(super) fn plan_found(&mut self, id: RequestId, proposal: Proposal) {
        let Proposal::Metadata(command) = proposal else { return };
        let is_awaited = self.control.search.take_if(|search| *search == id).is_some();
        if let (Command::SubmitPlan { changes, .. }, Some(controller), true) =
            (*command, &mut self.control.controller, is_awaited)
        {
            controller.found(changes);
        }
    }
}
