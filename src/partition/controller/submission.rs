//! Submits the plans of the controller, and cancels those that others have left incomplete.
//!
//! The controller holds a plan in memory only until all its parts are submitted. If it loses leadership before that, its
//! successor cancels the incomplete plan after a timeout, and creates a new one if necessary.

use super::Controller;
use super::progress::ForeignPlan;
use crate::base::knobs::Knob;
use crate::base::primitives::saturating_u32;
use crate::base::time::Instant;
use crate::partition::metadata::{ActivePlan, Command, Metadata, PLAN_PART, PlanPart};
use crate::partition::planner::Change;

impl Controller {
    /// Returns the next command that completes or cancels a submission.
    pub(super) fn submit_plan(&mut self, now: Instant, metadata: &Metadata) -> Option<Command> {
        match metadata.plan() {
            Some(plan) if !plan.is_complete && !plan.is_cancelled => self.continue_submission(now, plan),
            Some(_) => {
                self.moves.draft = None;
                None
            }
            None => {
                // A plan that was submitted in part and is not active any more was canceled.
                let draft = self.moves.draft.as_ref()?;
                if draft.has_begun {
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
    /// If its changes match those that this controller has planned, it submits the next part. Otherwise the plan has
    /// another author. It is canceled when it has not grown for [`plan_patience`](super::Settings::plan_patience).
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
    let part_length_max = Knob::PlanPart.or(PLAN_PART);
    let changes = remaining_changes.iter().take(part_length_max).cloned().collect();
    Command::SubmitPlan { part, changes, is_last: remaining_changes.len() <= part_length_max }
}

/// Checks that the last submitted part of a plan equals the same part of `draft_changes`. The earlier parts were checked when
/// they were the last.
fn last_part_matches(submitted_changes: &[Change], draft_changes: &[Change]) -> bool {
    let last_part_start = submitted_changes.len().saturating_sub(Knob::PlanPart.or(PLAN_PART));
    draft_changes[last_part_start..] == submitted_changes[last_part_start..]
}
