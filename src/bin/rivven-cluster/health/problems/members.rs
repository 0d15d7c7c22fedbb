//! Problems of one member: it does not answer, its disk or its state machine fails, or it is not ready.

use std::time::Duration;

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Health, LinkState, NotReady, Problem};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::finding::Finding;
use super::phrases::{BYTES_PER_MIB, format_nodes, renewal_advice, stuck_replacement_advice};
use crate::health::survey::Survey;
use crate::plural::counted;

/// Time for which a committed entry may wait for the state machine without a note.
const APPLY_LAG_MAX: Duration = Duration::from_secs(5);

/// Adds the problems of `member` to `findings`.
pub fn examine(
    cluster_health: &ClusterHealth,
    member: &MemberHealth,
    survey: &Survey,
    findings: &mut Vec<Finding>,
) {
    let node = member.node;
    let Some(status) = &member.status else {
        findings.push(explain_no_answer(cluster_health, member, survey).for_node(node));
        return;
    };
    let mut member_findings = Vec::new();
    // The node refuses to form or join a cluster with its peers.
    if let Some(refusal) = &status.refusal {
        let next_step = format!("follow that message; `status --node {node}` shows its peers");
        member_findings.push(Finding::problem("refused", format!("node {node}: {refusal}"), next_step));
    }
    if let Some(state_machine) = &member.machine
        && let Some(divergence) = &state_machine.difference
    {
        let next_step =
            "stop any rollout; restart the wrong node with its previous binary, or replace it with `join`";
        member_findings.push(Finding::problem("diverged", format!("node {node}: {divergence}"), next_step));
    }
    if let Some(node_health) = &member.health {
        add_alarm_findings(node, node_health, &mut member_findings);
    }
    member_findings
        .extend(member.problems.iter().filter_map(|problem| explain_reported_problem(node, problem)));
    if let Some(finding) = explain_not_ready(cluster_health, member, &member_findings) {
        member_findings.push(finding);
    }
    for mut finding in member_findings {
        // A finding is about this member, unless it names a peer.
        if finding.node.is_none() {
            finding.node = Some(node);
        }
        findings.push(finding);
    }
}

/// Explains a member that does not answer. The reason of a failed handshake arrives only as text.
fn explain_no_answer(cluster_health: &ClusterHealth, member: &MemberHealth, survey: &Survey) -> Finding {
    let node = member.node;
    let address = member.address.as_ref().map_or("an unknown address", PeerName::as_str);
    // In the reason, "its certificate" is the member's, and "our certificate" is the one with which this command connects.
    let reason = no_answer_reason(member);
    if reason.contains("its certificate has expired") {
        let message = format!(
            "node {node} runs, but its certificate has expired, or is not valid yet by the clock of this host"
        );
        return Finding::problem("certificate_expired", message, renewal_advice(node));
    }
    let is_own_certificate_valid =
        survey.certificate_expires_at.is_none_or(|expires_at| expires_at > survey.now_seconds);
    if reason.contains("our certificate has expired") && is_own_certificate_valid {
        let message = format!("node {node} takes a valid certificate for expired, so its clock is wrong");
        let next_step = "correct the clock of its host, for example with NTP";
        return Finding::problem("clock_skew", message, next_step);
    }
    if reason.contains("certificate") {
        let message = format!("node {node} runs, but {reason}");
        let next_step = "`check` with that node's --config; all nodes need certificates from the same CA";
        return Finding::problem("certificate_rejected", message, next_step);
    }
    let is_timeout = reason.ends_with("does not answer") || reason.ends_with("no answer in time");
    let detail = if is_timeout { String::new() } else { format!(" ({reason})") };
    let mut message = format!("node {node} does not answer at {address}{detail}");
    if let Some(join) = cluster_health.pending_joins.iter().find(|join| join.replaces.contains(&node)) {
        let next_step = stuck_replacement_advice(cluster_health, node)
            .unwrap_or_else(|| format!("wait until node {} has replaced it", join.node));
        return Finding::problem("node_down", message, next_step);
    }
    let connected_nodes = members_connected_to(cluster_health, node);
    let next_step = if !connected_nodes.is_empty() {
        message += &format!(", although it has just been connected to {}", format_nodes(connected_nodes));
        "repeat `health`; if this stays, check the network and the firewall from here to that address"
    } else if cluster_health.leader.is_some() {
        "read its log, and start it with `run`; if it runs, check its network; if its disk is lost, `token create`, and `join` there"
    } else {
        "read its log, and start it with `run`; if it runs, check its network"
    };
    Finding::problem("node_down", message, next_step)
}

/// Returns `REASON` from a `not_ready` text of the form `it does not answer (REASON)`, and otherwise the whole text.
fn no_answer_reason(member: &MemberHealth) -> &str {
    let text = member.not_ready.as_deref().unwrap_or_default();
    text.strip_prefix("it does not answer (").and_then(|rest| rest.strip_suffix(')')).unwrap_or(text)
}

fn members_connected_to(cluster_health: &ClusterHealth, node: NodeId) -> Vec<NodeId> {
    let mut connected_nodes = Vec::new();
    for member in &cluster_health.members {
        if let Some(status) = &member.status
            && status.peers.iter().any(|peer| peer.state == LinkState::Up { node })
        {
            connected_nodes.push(member.node);
        }
    }
    connected_nodes
}

/// Reports a full disk, damaged records, and a state machine that is unreadable, too large or slow.
fn add_alarm_findings(node: NodeId, node_health: &Health, findings: &mut Vec<Finding>) {
    if let Some(vitals) = &node_health.vitals
        && vitals.is_disk_full
    {
        let free_space_text = match vitals.disk_free_bytes {
            Some(free_bytes) => format!(" ({} MiB are left)", free_bytes / BYTES_PER_MIB),
            None => String::new(),
        };
        let message = format!(
            "the disk of node {node} is down to its reserve{free_space_text}, so it accepts only deletions"
        );
        let next_step = "free at least 80 MiB there, or delete data from the whole cluster, as with `topic trim`; it needs no restart";
        findings.push(Finding::problem("disk_full", message, next_step));
    }
    if node_health.integrity.damaged_batches > 0 {
        let batches = counted(node_health.integrity.damaged_batches, "damaged batch");
        let message = format!("node {node} has {batches} of records that no replica has supplied yet");
        let next_step = "check its disk, and start the other replicas; if none has them, its log names the offsets for `topic trim`";
        findings.push(Finding::problem("damaged_records", message, next_step));
    }
    if let Some(index) = node_health.unreadable_state {
        let message =
            format!("node {node} cannot decode its own state at index {index}, so its log is not compacted");
        let next_step = "read the reason in its log, and fix the encoding of the state machine";
        findings.push(Finding::problem("state_unreadable", message, next_step));
    }
    if node_health.is_state_near_limit {
        let bytes = node_health.state_bytes;
        let message =
            format!("the state of node {node} has {bytes} bytes, which is close to the limit for a snapshot");
        let next_step = "raise `limits.snapshot_state_bytes_max` and restart each node, or delete data";
        findings.push(Finding::problem("state_near_limit", message, next_step));
    }
    if node_health.apply_lag > APPLY_LAG_MAX {
        let message = format!(
            "a command has waited {} s for the state machine of node {node}",
            node_health.apply_lag.as_secs()
        );
        let next_step = "look for a slow or hanging `apply` or `query`";
        findings.push(Finding::note("state_machine_slow", message, next_step));
    }
}

/// Explains a problem that `node` reports.
///
/// Returns `None` for the problems that [`network`](super::network), [`quorum`](super::quorum) and [`explain_not_ready`]
/// cover.
#[expect(clippy::wildcard_enum_match_arm, reason = "every other problem has its advice in its message")]
fn explain_reported_problem(node: NodeId, problem: &Problem) -> Option<Finding> {
    let text = problem.to_string();
    // The text has the form `CAUSE; ADVICE`, or is only a cause.
    let (cause, advice) = text.split_once("; ").unwrap_or((&text, "read its log"));
    let next_step = match problem {
        Problem::Unreachable { .. }
        | Problem::Unanswered { .. }
        | Problem::GossipBlocked { .. }
        | Problem::Suspended { .. }
        | Problem::NotReady(_) => return None,
        Problem::DiskSlow(_) | Problem::DiskHung(_) => {
            "check that disk and its other users; to replace it, `token create`, and `join` on that host"
                .to_owned()
        }
        Problem::FollowerBehind { node: follower, .. } => {
            format!("`status --node {follower}`, and check its disk and its network")
        }
        _ => format!("{advice}; see `status --node {node}`"),
    };
    let finding = Finding::problem(problem.kind(), format!("node {node} reports that {cause}"), next_step);
    Some(finding.for_node(problem.peer().unwrap_or(node)))
}

/// Explains why a member is not ready. Returns `None` if it is ready, or if another finding has the cause.
fn explain_not_ready(
    cluster_health: &ClusterHealth,
    member: &MemberHealth,
    member_findings: &[Finding],
) -> Option<Finding> {
    let node = member.node;
    let text = member.not_ready.as_deref()?;
    let has_finding = |kind: &str| member_findings.iter().any(|finding| finding.kind == kind);
    let (cause, advice) = text.split_once("; ").unwrap_or((text, "wait"));
    let reason = member.health.as_ref().and_then(|node_health| node_health.ready.as_ref().err());
    let next_step = match reason {
        Some(NotReady::NoLeader | NotReady::Unconfirmed) if cluster_health.leader.is_none() => return None,
        Some(NotReady::DiskHung) if has_finding("disk_hung") => return None,
        Some(NotReady::DiskFull) if has_finding("disk_full") => return None,
        Some(NotReady::Diverged) if has_finding("diverged") => return None,
        Some(NotReady::NoLeader | NotReady::Unconfirmed) => {
            format!("`status --node {node}`, which shows its connections")
        }
        Some(NotReady::Fenced) => format!("`explain node {node}`, and restart the node"),
        Some(NotReady::Unregistered | NotReady::AwaitsUnfencing) => {
            format!("wait; `explain node {node}` shows what the controller waits for")
        }
        Some(NotReady::OutOfSync(_) | NotReady::TakingOver(_)) => {
            "wait while it copies records; `topic describe` shows the replicas".to_owned()
        }
        Some(_) | None => format!("{advice}; see `status --node {node}`"),
    };
    Some(Finding::problem("not_ready", format!("node {node} is not ready: {cause}"), next_step))
}
