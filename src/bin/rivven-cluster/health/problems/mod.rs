//! Turns a survey into named problems, each with the next step. Causes come before their consequences.
//!
//! Nodes report symptoms: eight of them say that the ninth is unreachable. The operator gets one problem for each cause.

mod host;
mod members;
mod network;
mod partitions;
mod quorum;

use rivven_cluster::id::NodeId;
use rivven_cluster::quic::ClusterHealth;
use serde::Serialize;

use super::survey::Survey;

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

pub fn find(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    match &survey.health {
        Ok(health) => {
            findings.extend(quorum::without_leader(health));
            for member in &health.members {
                members::examine(health, member, survey, &mut findings);
            }
            network::examine(health, &mut findings);
            host::examine(health, survey.now, &mut findings);
            quorum::examine_membership(health, &mut findings);
            partitions::examine(health, &mut findings);
            if !health.is_healthy() && findings.iter().all(|finding| finding.severity == Severity::Note) {
                let message = "some members still report a node that has just returned or left";
                findings.push(Finding::problem("settling", message, "`health --wait`"));
            }
        }
        Err(outage) => quorum::examine_outage(outage, &mut findings),
    }
    findings.sort_by_key(|finding| (finding.severity, finding.is_consequence()));
    findings
}

impl Finding {
    fn problem(kind: &'static str, message: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding { kind, severity: Severity::Problem, node: None, message: message.into(), next: next.into() }
    }

    fn note(kind: &'static str, message: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding { severity: Severity::Note, ..Finding::problem(kind, message, next) }
    }

    /// Returns whether another problem is usually the cause of this one.
    fn is_consequence(&self) -> bool {
        matches!(self.kind, "follower_behind" | "not_ready") || self.kind.starts_with("partitions_")
    }

    fn about(self, node: NodeId) -> Finding {
        Finding { node: Some(node), ..self }
    }
}

/// Formats IDs as `node 1` or `nodes 1, 2`.
fn nodes(ids: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<String> = ids.into_iter().map(|node| node.to_string()).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

/// Returns the next step if a member that is being replaced has the only complete copy of a partition, so that it stays.
fn stuck_replacement(health: &ClusterHealth, former: NodeId) -> Option<String> {
    let is_member = |node| health.members.iter().any(|member| member.node == node);
    let (topic, number) = health.metadata.as_ref()?.partitions_lost_with(former, is_member).next()?;
    Some(format!(
        "node {former} has the only complete copy of {topic}/{number}: start it on its old disk, or give that up with `member remove {former}`"
    ))
}

/// Returns the command that gives a node a new certificate.
fn renewal(node: NodeId) -> String {
    format!(
        "on its host, `access issue node-{node} --ttl 1y --authority DIR`, where DIR has the CA key; it needs no restart"
    )
}
