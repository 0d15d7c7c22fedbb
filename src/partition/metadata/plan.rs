//! The record of the plan in progress.

use serde::{Deserialize, Serialize};

use super::command::PlanId;
use crate::partition::planner::Change;

/// Maximum number of changes in one part of a plan. A part must fit into a log entry.
pub const PLAN_PART: usize = 4096;

/// The reassignment plan that is in progress.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ActivePlan {
    /// ID of the plan.
    pub id: PlanId,
    /// Changes in ascending order of partition.
    pub changes: Vec<Change>,
    /// Whether all parts were submitted.
    pub is_complete: bool,
    /// Whether the plan was canceled. The controller then reverts its reassignments where that is safe.
    pub is_cancelled: bool,
}
