//! A named problem or note, with the next step.

use rivven_cluster::id::NodeId;
use serde::Serialize;

#[derive(Serialize)]
pub struct Finding {
    /// The name, for scripts and for the manual.
    pub kind: &'static str,
    pub severity: Severity,
    /// The node that needs attention, if it is a single one.
    pub node: Option<NodeId>,
    pub message: String,
    /// What to do.
    pub next: String,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The cluster is not healthy.
    Problem,
    /// It does not change the verdict.
    Note,
}

impl Finding {
    pub(super) fn problem(
        kind: &'static str,
        message: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Finding {
        Finding {
            kind,
            severity: Severity::Problem,
            node: None,
            message: message.into(),
            next: next_step.into(),
        }
    }

    pub(super) fn note(
        kind: &'static str,
        message: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Finding {
        Finding { severity: Severity::Note, ..Finding::problem(kind, message, next_step) }
    }

    /// Returns whether another problem is usually the cause of this one.
    pub(super) fn is_consequence(&self) -> bool {
        matches!(self.kind, "follower_behind" | "not_ready") || self.kind.starts_with("partitions_")
    }

    pub(super) fn for_node(self, node: NodeId) -> Finding {
        Finding { node: Some(node), ..self }
    }
}
