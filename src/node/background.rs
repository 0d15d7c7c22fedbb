//! Jobs: work that the driver runs on another thread, so that it does not block the node.
//!
//! ```text
//!   node ─► Job ─► (another thread) ─► Input ─► node
//! ```
//!
//! Snapshot jobs take time proportional to the size of the state. Background jobs take time proportional to the number
//! of partitions: they search for a reassignment plan, or encode the metadata for clients.
//!
//! The result of a background job is a request from the node to itself, with an ID that no driver assigns. The flight
//! recorder and its replay therefore treat it like any other input.

use super::{Caller, Input, Request};
use crate::id::{NodeId, RequestId};
use crate::ledger::write_metadata;
use crate::partition::controller::Search;
use crate::partition::metadata::{Command, PlanPart, Shared};
use crate::partition::planner::Change;
use crate::session::Proposal;
use crate::state_machine::Frozen;

/// CPU-intensive work that the driver runs on another thread, returned by [`Node::poll_job`](super::Node::poll_job).
pub enum Job {
    /// Encodes, decodes or frees a snapshot.
    Snapshot(Frozen),
    /// Searches for a reassignment plan, or encodes the cluster metadata.
    Background(BackgroundJob),
}

impl Job {
    /// Runs the job, which can take seconds, and returns the input to pass to the node.
    #[must_use]
    pub fn run(self) -> Input {
        match self {
            Job::Snapshot(job) => Input::SnapshotBuilt(job.write()),
            Job::Background(job) => job.run(),
        }
    }
}

/// A [`Job`] that searches for a reassignment plan, or encodes the cluster metadata.
#[derive(Clone, Debug)]
pub struct BackgroundJob {
    id: RequestId,
    node: NodeId,
    work: Work,
}

#[derive(Clone, Debug)]
pub(super) enum Work {
    /// Search for a reassignment plan.
    Plan(Search),
    /// Encode the metadata for clients.
    Metadata(Shared),
}

impl BackgroundJob {
    pub(super) fn new(id: RequestId, node: NodeId, work: Work) -> BackgroundJob {
        BackgroundJob { id, node, work }
    }

    /// Runs the job, which can take seconds, and returns the input to pass to the node.
    #[must_use]
    pub fn run(self) -> Input {
        let BackgroundJob { id, node, work } = self;
        let request = match work {
            Work::Plan(search) => submit(search.run()),
            Work::Metadata(metadata) => written(&write_metadata(metadata)),
        };
        Input::Request { id, from: Caller::Node(node), request }
    }

    /// Returns the input to pass to the node if the driver cannot run the job.
    ///
    /// The node then does the work itself, or issues the job again later.
    #[must_use]
    pub fn failed(&self) -> Input {
        let request = match self.work {
            Work::Plan(_) => submit(Vec::new()),
            Work::Metadata(_) => written(&[]),
        };
        Input::Request { id: self.id, from: Caller::Node(self.node), request }
    }
}

fn submit(changes: Vec<Change>) -> Request {
    let command = Command::SubmitPlan { part: PlanPart::First { last: None }, changes, is_last: true };
    Request::Propose(Proposal::Metadata(Box::new(command)))
}

fn written(metadata: &[u8]) -> Request {
    Request::QueryStale { query: super::extension::wrap(metadata) }
}
