//! Problems of the cluster as a whole: no answer, no quorum, no leader, and incomplete membership changes.

use std::collections::BTreeSet;

use rivven_cluster::directory::AddressConflict;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::node::{JoinStage, LinkState, Part, PendingJoin, RaftStatus, Status};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::finding::Finding;
use super::phrases::{format_nodes, stuck_replacement_advice};
use crate::health::survey::{Outage, StatusReply};
use crate::plural::counted;

struct RunningVoter {
    node: NodeId,
    /// Index of the last entry in its log.
    last_index: LogIndex,
}

/// Explains why no node has answered with the list of members.
pub fn examine_outage(outage: &Outage, findings: &mut Vec<Finding>) {
    let mut no_answer_reasons = Vec::new();
    // Each reason names its address once.
    for StatusReply { address, status } in &outage.replies {
        match status {
            Ok(status) => findings.push(explain_non_member(status)),
            Err(reason) if reason.ends_with("does not answer") => {
                no_answer_reasons.push(format!("{address} does not answer"))
            }
            Err(reason) if reason.contains(address.as_str()) => no_answer_reasons.push(reason.clone()),
            Err(reason) => no_answer_reasons.push(format!("{address}: {reason}")),
        }
    }
    if !no_answer_reasons.is_empty() {
        let next_step =
            "`run` on each of these hosts; if the nodes run, check these addresses, and that UDP passes";
        findings.push(Finding::problem("no_answer", no_answer_reasons.join("; "), next_step));
    }
}

/// Explains a node that runs, but is not an active member of a cluster.
fn explain_non_member(status: &Status) -> Finding {
    let node = status.node;
    let mut unreachable_peers = Vec::new();
    for peer in &status.peers {
        if let LinkState::Down { reason } = &peer.state {
            unreachable_peers.push(format!("{} ({reason})", peer.name));
        }
    }
    let explanation = match (&status.halted, &status.refusal) {
        (Some(halt_reason), _) => format!("has halted: {halt_reason}"),
        (None, Some(refusal)) => format!("cannot form or join its cluster: {refusal}"),
        (None, None) if unreachable_peers.is_empty() => "belongs to no cluster yet".to_owned(),
        (None, None) => {
            format!("belongs to no cluster yet, and waits for its peers {}", unreachable_peers.join(", "))
        }
    };
    let next_step =
        format!("start all peers of a new cluster; `status --node {}` shows them", status.address);
    Finding::problem("no_cluster", format!("node {node} runs, but {explanation}"), next_step).for_node(node)
}

/// Explains why no leader has answered. Returns `None` if one has.
pub fn explain_missing_leader(health: &ClusterHealth) -> Option<Finding> {
    if health.leader.is_some() {
        return None;
    }
    let mut running_voters = Vec::new();
    let mut missing_voters = Vec::new();
    for voter in health.members.iter().filter(|member| member.part == Part::Voter) {
        match raft_status_of(voter) {
            Some(raft) => {
                running_voters.push(RunningVoter { node: voter.node, last_index: raft.indexes.last })
            }
            None => missing_voters.push(voter.node),
        }
    }
    let voter_count = running_voters.len() + missing_voters.len();
    let quorum_size = voter_count / 2 + 1;
    // A follower is ready only while a leader with a quorum answers it.
    let ready_members = health.members.iter().filter(|member| member.not_ready.is_none());
    let followed_leader = ready_members.filter_map(raft_status_of).find_map(|raft| raft.leader);
    if let Some(leader) = followed_leader
        && missing_voters.contains(&leader)
    {
        let message = format!("the members follow node {leader}, which does not answer this host");
        let next_step =
            format!("repeat `health`; if node {leader} still leads, check the network from here to it");
        return Some(Finding::problem("no_leader", message, next_step));
    }
    let running_summary = format!("{} of {} running", running_voters.len(), counted(voter_count, "voter"));
    if running_voters.len() >= quorum_size {
        let message = format!(
            "no node is elected or can commit, with {running_summary}, so nothing can be read or written"
        );
        let next_step = "repair the problems below; if there are none, repeat `health` after 10 s";
        return Some(Finding::problem("no_leader", message, next_step));
    }
    let message = format!(
        "a quorum needs {quorum_size}, with only {running_summary}, so nothing can be read or written"
    );
    let last_resort = match running_voters.iter().max_by_key(|voter| voter.last_index) {
        Some(longest_log_voter) => format!(
            "stop all nodes, and run `recover --unsafe` on the one with the best log, probably node {}",
            longest_log_voter.node
        ),
        None => "run `recover --unsafe` on a learner, or `restore`".to_owned(),
    };
    let next_step = format!(
        "bring back {} of {}, as below. Only if they are lost for good, {last_resort}; that can lose writes",
        quorum_size - running_voters.len(),
        format_nodes(missing_voters)
    );
    Some(Finding::problem("no_quorum", message, next_step))
}

fn raft_status_of(member: &MemberHealth) -> Option<&RaftStatus> {
    member.status.as_ref()?.raft.as_ref()
}

/// Reports suspended members, pending joins, conflicting addresses, and an upgrade in progress.
pub fn examine_membership(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    for node in health.suspended.iter().copied() {
        let message = format!("node {node} is suspended because of a damaged disk, and has not returned");
        let next_step =
            "`run` on its host, so that it is readmitted; if it is lost, `token create`, and `join` there";
        findings.push(Finding::problem("suspended", message, next_step).for_node(node));
    }
    findings.extend(health.pending_joins.iter().map(|join| pending_join_note(health, join)));
    for conflict in describe_address_conflicts(health) {
        findings.push(Finding::note("address_conflict", conflict, "edit that node's file, and restart it"));
    }
    let answering_members = health.members.iter().filter(|member| member.status.is_some());
    // A member reports its release with its health metrics (`vitals`). `None` stands for an earlier release, which has none.
    let releases: BTreeSet<Option<&String>> =
        answering_members.map(|member| member.vitals().map(|vitals| &vitals.release)).collect();
    if releases.len() > 1 {
        let next_step =
            "restart each remaining node with the new binary, after `health --can-stop ID --wait`";
        findings.push(Finding::note("mixed_releases", "the nodes run different releases", next_step));
    }
}

/// Returns the text of each address conflict that a member reports, without duplicates.
fn describe_address_conflicts(health: &ClusterHealth) -> BTreeSet<String> {
    let is_being_replaced =
        |node: &NodeId| health.pending_joins.iter().any(|join| join.replaces.contains(node));
    // The status of a member's state machine includes the conflicts in its address directory.
    let machine_statuses = health.members.iter().filter_map(|member| member.machine.as_ref());
    let mut descriptions = BTreeSet::new();
    for conflict in machine_statuses.flat_map(|status| &status.address_conflicts) {
        // A replacement takes the address of its predecessor on purpose.
        if let AddressConflict::Shared { first, second, .. } = conflict
            && (is_being_replaced(first) || is_being_replaced(second))
        {
            continue;
        }
        descriptions.insert(conflict.to_string());
    }
    descriptions
}

fn pending_join_note(health: &ClusterHealth, join: &PendingJoin) -> Finding {
    let node = join.node;
    let stuck_advice =
        join.replaces.iter().find_map(|replaced_node| stuck_replacement_advice(health, *replaced_node));
    // Each stage is named after what the join waits for. `Retirement` is the removal of the replaced member.
    let next_step = match join.stage {
        JoinStage::Certificate => format!("`token sign --authority DIR`, or `member cancel {node}`"),
        JoinStage::Start => format!("`run` on its host, or `member cancel {node}`"),
        JoinStage::Replicas => "wait; `plan show` has the progress".to_owned(),
        JoinStage::Retirement if let Some(advice) = stuck_advice => advice,
        // The enum is non-exhaustive.
        JoinStage::Retirement | _ => "wait until the former member has been silent for 30 s".to_owned(),
    };
    Finding::note("pending_join", join.to_string(), next_step).for_node(node)
}
