//! Jobs: work that the driver runs on another thread, so that it does not block the node.
//!
//! ```text
//!   node ─► Job ─► (another thread) ─► Input ─► node
//! ```
//!
//! Snapshot jobs take time proportional to the size of the state. Background jobs take time proportional to the number
//! of partitions: they search for a reassignment plan, or encode the metadata for clients. Others run the
//! [state machine](crate::node::executor), a query on a frozen copy, or an [audit](crate::node::divergence::audits).
//!
//! The result of a background job is a request from the node to itself, with an ID that no driver assigns. The flight
//! recorder and its replay therefore treat it like any other input.

use core::fmt;
use std::sync::{Arc, Mutex};

use crate::application::state_machine::Frozen;
use crate::base::id::{NodeId, RequestId};
use crate::base::primitives::lock;
use crate::cluster_state::ledger::write_metadata;
use crate::node::requests::origin::Origin;
use crate::node::{Caller, Input, Request};
use crate::partition::controller::Search;
use crate::partition::metadata::{Command, PlanPart, Shared};
use crate::partition::planner::Change;

/// CPU-intensive work that the driver runs on another thread, returned by [`Node::poll_job`](crate::node::Node::poll_job).
pub enum Job {
    /// Encodes, decodes or frees a snapshot.
    Snapshot(Frozen),
    /// Any other work.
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

/// A [`Job`] that runs the state machine, works on a copy of its state, searches for a reassignment plan, or encodes the
/// cluster metadata.
#[derive(Clone, Debug)]
pub struct BackgroundJob {
    id: RequestId,
    node: NodeId,
    work: Work,
}

#[derive(Clone, Debug)]
pub(in crate::node) enum Work {
    /// Search for a reassignment plan.
    Plan(Search),
    /// Encode the metadata for clients.
    Metadata(Shared),
    /// Work that owns what it needs, and so can run only once.
    Once(Arc<Once>),
}

/// A function that returns the result. It may end early if its argument returns `false`.
type Run = Box<dyn FnOnce(&mut dyn FnMut() -> bool) -> Request + Send>;

pub(in crate::node) struct Once {
    run: Mutex<Option<Run>>,
    /// The result if it cannot run.
    failed: Request,
}

impl fmt::Debug for Once {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Once").finish_non_exhaustive()
    }
}

impl Work {
    pub(in crate::node) fn once(
        failed: Request,
        run: impl FnOnce(&mut dyn FnMut() -> bool) -> Request + Send + 'static,
    ) -> Work {
        Work::Once(Arc::new(Once { run: Mutex::new(Some(Box::new(run))), failed }))
    }
}

impl BackgroundJob {
    pub(in crate::node) fn new(id: RequestId, node: NodeId, work: Work) -> BackgroundJob {
        BackgroundJob { id, node, work }
    }

    /// Runs the job, which can take seconds, and returns the input to pass to the node.
    #[must_use]
    pub fn run(self) -> Input {
        self.run_while(|| true)
    }

    /// Returns whether the job has the node's state machine: see [`Node::offload`](crate::node::Node::offload).
    ///
    /// Such jobs are frequent and usually short, and callers wait for them.
    #[must_use]
    pub fn uses_state_machine(&self) -> bool {
        matches!(self.work, Work::Once(_)) && self.id == Origin::Job.id(0)
    }

    /// Returns whether the job works on a frozen copy of the state.
    #[must_use]
    #[doc(hidden)]
    pub fn uses_copy(&self) -> bool {
        matches!(self.work, Work::Once(_)) && !self.uses_state_machine()
    }

    /// Runs the job like [`run`](BackgroundJob::run), but calls `goes_on` between two commands or queries.
    ///
    /// If that returns `false`, the job ends and leaves the rest to the next one. End it after about 10 ms, so that the
    /// first commands of a batch are answered without waiting for the last ones.
    #[must_use]
    pub fn run_while(self, mut goes_on: impl FnMut() -> bool) -> Input {
        let BackgroundJob { id, node, work } = self;
        let request = match work {
            Work::Plan(search) => submit(search.run()),
            Work::Metadata(metadata) => written(&write_metadata(metadata)),
            Work::Once(once) => {
                let run = lock(&once.run).take();
                run.map_or_else(|| once.failed.clone(), |run| run(&mut goes_on))
            }
        };
        Input::Request { id, from: Caller::Node(node), request }
    }

    /// Returns the input to pass to the node if the driver cannot run the job.
    ///
    /// The node then does the work itself, or issues the job again later. Drop the job before you pass the input.
    #[must_use]
    pub fn failed(&self) -> Input {
        let request = match &self.work {
            Work::Once(once) => once.failed.clone(),
            Work::Plan(_) => submit(Vec::new()),
            Work::Metadata(_) => written(&[]),
        };
        Input::Request { id: self.id, from: Caller::Node(self.node), request }
    }
}

fn submit(changes: Vec<Change>) -> Request {
    let command = Command::SubmitPlan { part: PlanPart::First { last: None }, changes, is_last: true };
    Request::metadata(command)
}

fn written(metadata: &[u8]) -> Request {
    Request::QueryStale { query: crate::node::compat::wrap(metadata) }
}
