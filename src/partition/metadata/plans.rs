//! Commands for the plan: a list of changes to the replicas of partitions, which the controller carries out.
//!
//! At most one plan is in progress, so that no two plans contradict each other. A plan may be large, so it is submitted
//! in parts, and starts when its last part has arrived. Its progress is not stored, but derived from the state of the
//! partitions (see [`steps`](crate::partition::planner::steps)), so a crash cannot make the two disagree.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::limits::PARTITIONS_MAX;
use super::plan::ActivePlan;
use super::{Delta, Metadata, Outcome, PlanId, PlanPart, Refusal};
use crate::base::id::{LogIndex, NodeId};
use crate::partition::planner::Change;

impl Metadata {
    /// Starts a new plan with its first part, or appends a further part. `index` is the log index of the command.
    pub(super) fn submit_plan(
        &mut self,
        index: LogIndex,
        part: PlanPart,
        changes: &[Change],
        is_last_part: bool,
    ) -> Result<Outcome, Refusal> {
        let id = match part {
            PlanPart::First { last: expected_last_plan } => {
                if let Some(active_plan) = self.plan() {
                    return Err(Refusal::PlanIsActive(active_plan.id));
                }
                if expected_last_plan != self.state.last_plan {
                    return Err(Refusal::PlanStale(self.state.last_plan));
                }
                // The ID of a plan is the log index of its first part.
                index
            }
            PlanPart::Further { plan: id, from: expected_change_count } => {
                let active_plan = self.active_plan_mut(id)?;
                if active_plan.is_complete || active_plan.is_cancelled {
                    return Err(Refusal::PlanUnknown(id));
                }
                let submitted_count = u32::try_from(active_plan.changes.len()).expect("changes are bounded");
                if submitted_count != expected_change_count {
                    return Err(Refusal::PlanPartStale(submitted_count));
                }
                id
            }
        };
        let earlier_changes: &[Change] = match self.plan() {
            Some(active_plan) => &active_plan.changes,
            None => &[],
        };
        // A plan has at most one change for each partition.
        if earlier_changes.len().saturating_add(changes.len()) > PARTITIONS_MAX {
            return Err(Refusal::PlanTooLarge);
        }
        check_changes(earlier_changes.last(), changes)?;
        let empty_plan = || ActivePlan { id, changes: Vec::new(), is_complete: false, is_cancelled: false };
        let shared_plan = self.state.plan.get_or_insert_with(|| Arc::new(empty_plan()));
        let active_plan = Arc::make_mut(shared_plan);
        active_plan.changes.extend_from_slice(changes);
        active_plan.is_complete = is_last_part;
        self.state.last_plan = Some(id);
        self.deltas.push(Delta::Plan);
        Ok(Outcome::Planned(id))
    }

    pub(super) fn cancel_plan(&mut self, id: PlanId) -> Result<Outcome, Refusal> {
        let plan = self.active_plan_mut(id)?;
        if plan.is_cancelled {
            return Ok(Outcome::Same);
        }
        plan.is_cancelled = true;
        self.deltas.push(Delta::Plan);
        Ok(Outcome::Changed)
    }

    pub(super) fn finish_plan(&mut self, id: PlanId) -> Result<Outcome, Refusal> {
        if self.plan().is_none_or(|plan| plan.id != id) {
            return Err(Refusal::PlanUnknown(id));
        }
        self.state.plan = None;
        self.deltas.push(Delta::Plan);
        Ok(Outcome::Changed)
    }

    /// Returns the plan in progress if it has this ID.
    fn active_plan_mut(&mut self, id: PlanId) -> Result<&mut ActivePlan, Refusal> {
        match &mut self.state.plan {
            Some(plan) if plan.id == id => Ok(Arc::make_mut(plan)),
            Some(_) | None => Err(Refusal::PlanUnknown(id)),
        }
    }
}

/// Checks that the changes name each partition once, in ascending order, and that each has a non-empty list of distinct
/// target nodes. Two changes of one partition could undo each other forever.
///
/// `previous_change` is the last change of the earlier parts, if any.
fn check_changes<'a>(mut previous_change: Option<&'a Change>, changes: &'a [Change]) -> Result<(), Refusal> {
    for change in changes {
        let is_ordered =
            previous_change.is_none_or(|previous_change| previous_change.partition < change.partition);
        let distinct_nodes: BTreeSet<&NodeId> = change.to.iter().collect();
        if !is_ordered || change.to.is_empty() || distinct_nodes.len() != change.to.len() {
            return Err(Refusal::PlanChange(change.partition));
        }
        previous_change = Some(change);
    }
    Ok(())
}
