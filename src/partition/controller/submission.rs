//! Submits the plans of the controller, and cancels those that others have left incomplete.
//!
//! A plan is submitted in *parts*, each of which fits into one Raft entry. The controller keeps its plan in memory, as a *draft*,
//! until all parts are submitted. If it loses leadership before that, its successor cancels the incomplete plan after a timeout,
//! and creates a new one if necessary.

use super::Controller;
use super::progress::ForeignPlan;
use crate::base::knobs::Knob;
use crate::base::primitives::saturating_u32;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, Metadata, PLAN_PART, PlanPart};
use crate::partition::planner::Change;

impl Controller {
    /// Returns the command that submits the next part of the draft, or that cancels another submitter's abandoned plan.
    pub(super) fn next_submission_command(&mut self, now: Instant, metadata: &Metadata) -> Option<Command> {
        match metadata.plan() {
            Some(plan) if !plan.is_complete && !plan.is_cancelled => self.continue_submission(now, plan),
            // The plan is complete or canceled, so no part can be added.
            Some(_) => {
                self.moves.draft = None;
                None
            }
            None => {
                let draft = self.moves.draft.as_ref()?;
                if draft.has_begun {
                    // The plan was submitted in part and is not active any more, so it was canceled.
                    self.moves.draft = None;
                    return None;
                }
                let first_part = PlanPart::First { last: metadata.last_plan() };
                Some(submit_command(first_part, &draft.changes))
            }
        }
    }

    /// Continues an incomplete plan.
    ///
    /// If the plan's changes match the draft, the controller submits the next part. Otherwise the plan has another
    /// submitter, and is canceled when it has not grown for [`plan_patience`](super::Settings::plan_patience).
    fn continue_submission(&mut self, now: Instant, plan: &ActivePlan) -> Option<Command> {
        let submitted_count = plan.changes.len();
        if let Some(draft) = &mut self.moves.draft
            && draft.changes.len() > submitted_count
            && last_part_matches(&plan.changes, &draft.changes[..submitted_count])
        {
            draft.has_begun = true;
            let next_part = PlanPart::Further { plan: plan.id, from: saturating_u32(submitted_count) };
            return Some(submit_command(next_part, &draft.changes[submitted_count..]));
        }
        self.moves.draft = None;
        let observed_plan = ForeignPlan { id: plan.id, change_count: submitted_count, since: now };
        let tracked_plan = self.moves.foreign_plan.get_or_insert(observed_plan);
        if tracked_plan.id != observed_plan.id || tracked_plan.change_count != observed_plan.change_count {
            *tracked_plan = observed_plan;
            return None;
        }
        let is_abandoned = now.saturating_since(tracked_plan.since) >= self.settings.plan_patience;
        is_abandoned.then_some(Command::CancelPlan { plan: plan.id })
    }
}

/// Returns the command that submits as many of the remaining changes as fit into one part.
fn submit_command(part: PlanPart, remaining_changes: &[Change]) -> Command {
    let changes = remaining_changes.iter().take(part_length_max()).cloned().collect();
    Command::SubmitPlan { part, changes, is_last: remaining_changes.len() <= part_length_max() }
}

/// Returns whether the last submitted part of a plan equals the same range of `draft_changes`. Each earlier part was compared
/// before the next one was submitted.
fn last_part_matches(submitted_changes: &[Change], draft_changes: &[Change]) -> bool {
    let last_part_start = submitted_changes.len().saturating_sub(part_length_max());
    draft_changes[last_part_start..] == submitted_changes[last_part_start..]
}

/// Returns the maximum number of changes in one part. The simulator may lower it.
fn part_length_max() -> usize {
    Knob::PlanPart.or(PLAN_PART)
}
