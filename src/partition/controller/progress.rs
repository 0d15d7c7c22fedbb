//! Progress of the controller in making, submitting and executing a plan.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::search::SearchState;
use crate::base::id::{NodeId, PartitionEpoch, PartitionId};
use crate::base::knobs::Knob;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, PlanId, Refusal};
use crate::partition::planner::Change;

/// Number of changes of a plan that are processed in one heartbeat interval. The next ones follow when nothing is left
/// to do for these.
const PART: usize = 4096;

/// What the controller remembers of plans.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Moves {
    /// A plan of this controller that is not completely submitted, and whether a part of it is.
    pub(super) draft: Option<(bool, Vec<Change>)>,
    /// Where the search for a plan runs, and its state.
    pub(super) search: SearchState,
    /// Time at which the active plan is processed next.
    pub(super) next_check: Instant,
    /// Time at which the controller plans next for nodes that are being evacuated.
    pub(super) plans_at: Instant,
    /// Nodes that were being evacuated when the last plan was made.
    pub(super) given_up: BTreeSet<NodeId>,
    /// Nodes that had then been fenced for longer than a plan waits.
    pub(super) absent: BTreeSet<NodeId>,
    /// Members that other nodes have replaced.
    pub(super) superseded: BTreeSet<NodeId>,
    /// Partitions whose reassignment was rejected in the current plan, with the epoch of the record at that time.
    pub(super) refused: SortedMap<PartitionId, PartitionEpoch>,
    /// Progress of the execution: the plan, whether it is being canceled, and the number of changes that are finished.
    pub(super) passed: (PlanId, bool, usize),
    /// Time since which the plan waits for an unavailable node.
    pub(super) waits_since: Option<Instant>,
    /// An incomplete plan from elsewhere: its ID, its number of changes, and since when it has had that many.
    pub(super) foreign_plan: Option<(PlanId, usize, Instant)>,
}

impl Moves {
    pub(super) fn start(now: Instant) -> Moves {
        Moves {
            draft: None,
            search: SearchState::default(),
            next_check: now,
            plans_at: now,
            given_up: BTreeSet::new(),
            absent: BTreeSet::new(),
            superseded: BTreeSet::new(),
            refused: SortedMap::new(),
            passed: (PlanId::default(), false, 0),
            waits_since: None,
            foreign_plan: None,
        }
    }

    /// Returns the changes of a plan that are to be processed now.
    pub(super) fn part<'a>(&mut self, plan: &'a ActivePlan) -> &'a [Change] {
        let (id, is_cancelled, passed) = self.passed;
        if (id, is_cancelled) != (plan.id, plan.is_cancelled) {
            self.passed = (plan.id, plan.is_cancelled, 0);
            return self.part(plan);
        }
        let rest = &plan.changes[passed.min(plan.changes.len())..];
        &rest[..rest.len().min(Knob::PartitionsPerStep.or(PART))]
    }

    /// Passes the current part of the plan, in which nothing is left to do. The next part follows at once, or the plan
    /// ends.
    pub(super) fn pass(&mut self, now: Instant, plan: &ActivePlan) -> Vec<Command> {
        let length = self.part(plan).len();
        self.passed.2 += length;
        if self.passed.2 < plan.changes.len() {
            self.next_check = now;
            return Vec::new();
        }
        vec![Command::FinishPlan { plan: plan.id }]
    }

    /// Records a rejected reassignment, so that it is not tried again until the partition changes or the plan ends.
    pub(super) fn note_refusal(&mut self, command: &Command, refusal: &Refusal) {
        let passes = matches!(refusal, Refusal::PartitionEpochStale { .. } | Refusal::NodeIsNotActive(_));
        if let Command::StartReassignment { partition, epoch, .. } = command
            && !passes
        {
            self.refused.insert(*partition, *epoch);
        }
    }
}

/// What the controller remembers of missing replicas.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Redundancy {
    /// Time since which some replicas are missing.
    pub(super) since: Option<Instant>,
    /// Last partition that was examined.
    pub(super) after: Option<PartitionId>,
    /// The partitions of which each node has damaged records, and the time until which that report counts.
    pub(super) damaged: SortedMap<NodeId, (BTreeSet<PartitionId>, Instant)>,
}
