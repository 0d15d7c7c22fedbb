//! A problem or note that `health` reports, with the next step for the operator.

use rivven_cluster::id::NodeId;
use serde::Serialize;

#[derive(Serialize)]
pub struct Finding {
    /// A stable identifier such as `node_down`, which scripts match and the manual lists.
    pub kind: &'static str,
    pub severity: Severity,
    /// The node that needs attention, if it is a single one.
    pub node: Option<NodeId>,
    pub message: String,
    /// The next step for the operator.
    pub next: String,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The cluster is not healthy.
    Problem,
    /// Worth attention, but does not make the cluster unhealthy.
    Note,
}

impl Finding {
    pub(super) fn new(
        severity: Severity,
        kind: &'static str,
        message: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Finding {
        Finding { kind, severity, node: None, message: message.into(), next: next_step.into() }
    }

    pub(super) fn problem(
        kind: &'static str,
        message: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Finding {
        Finding::new(Severity::Problem, kind, message, next_step)
    }

    pub(super) fn note(
        kind: &'static str,
        message: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Finding {
        Finding::new(Severity::Note, kind, message, next_step)
    }

    /// Returns whether another problem is usually the cause of this one.
    pub(super) fn is_consequence(&self) -> bool {
        matches!(self.kind, "follower_behind" | "not_ready") || self.kind.starts_with("partitions_")
    }

    pub(super) fn for_node(self, node: NodeId) -> Finding {
        Finding { node: Some(node), ..self }
    }
}
