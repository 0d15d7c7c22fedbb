//! Problems of the cluster as a whole: no member, no quorum, no leader, and changes of the members that are not complete.

use std::collections::BTreeSet;

use rivven_cluster::directory::AddressConflict;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{JoinStage, LinkState, Part, PendingJoin, RaftStatus, Status};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::finding::Finding;
use super::phrases::{nodes, stuck_replacement_advice};
use crate::health::survey::Outage;
use crate::plural::counted;

/// Explains why no node lists the members.
pub fn examine_outage(outage: &Outage, findings: &mut Vec<Finding>) {
    let mut no_answer_reasons = Vec::new();
    for (address, status) in &outage.addresses {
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

fn explain_non_member(status: &Status) -> Finding {
    let node = status.node;
    let unreachable_peers = status.peers.iter().filter_map(|peer| match &peer.state {
        LinkState::Down { reason } => Some(format!("{} ({reason})", peer.name)),
        LinkState::Up { .. } => None,
    });
    let unreachable_peers: Vec<String> = unreachable_peers.collect();
    let explanation = match (&status.halted, &status.refusal) {
        (Some(halt), _) => format!("has halted: {halt}"),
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

/// Explains why no leader has answered.
pub fn explain_missing_leader(health: &ClusterHealth) -> Option<Finding> {
    if health.leader.is_some() {
        return None;
    }
    let voters = || health.members.iter().filter(|member| member.part == Part::Voter);
    let quorum_size = voters().count() / 2 + 1;
    let running_voters: Vec<&MemberHealth> =
        voters().filter(|member| raft_status_of(member).is_some()).collect();
    let missing_voters = voters().filter(|member| raft_status_of(member).is_none()).map(|member| member.node);
    // A follower is ready only while a leader with a quorum answers it.
    let mut ready_members = health.members.iter().filter(|member| member.not_ready.is_none());
    let followed_leader = ready_members.find_map(|member| raft_status_of(member)?.leader);
    if let Some(leader) = followed_leader
        && missing_voters.clone().any(|node| node == leader)
    {
        let message = format!("the members follow node {leader}, which does not answer this host");
        let next_step =
            format!("repeat `health`; if node {leader} still leads, check the network from here to it");
        return Some(Finding::problem("no_leader", message, next_step));
    }
    let running_summary =
        format!("{} of {} running", running_voters.len(), counted(voters().count(), "voter"));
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
    let longest_log_voter =
        running_voters.iter().max_by_key(|member| raft_status_of(member).map(|raft| raft.indexes.last));
    let last_resort = match longest_log_voter {
        Some(longest_log_voter) => format!(
            "stop all nodes, and run `recover --unsafe` on the one with the best log, probably node {}",
            longest_log_voter.node
        ),
        None => "run `recover --unsafe` on a learner, or `restore`".to_owned(),
    };
    let next_step = format!(
        "bring back {} of {}, as below. Only if they are lost for good, {last_resort}; that can lose writes",
        quorum_size - running_voters.len(),
        nodes(missing_voters)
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
    let machines = health.members.iter().filter_map(|member| member.machine.as_ref());
    // A replacement takes the address of its predecessor.
    let is_replaced = |node: &NodeId| health.pending_joins.iter().any(|join| join.replaces.contains(node));
    let is_intended = |conflict: &AddressConflict| {
        let AddressConflict::Shared { first, second, .. } = conflict else { return false };
        is_replaced(first) || is_replaced(second)
    };
    let conflicts = machines.flat_map(|machine| &machine.address_conflicts);
    let conflicts = conflicts.filter(|conflict| !is_intended(conflict)).map(ToString::to_string);
    for conflict in conflicts.collect::<BTreeSet<_>>() {
        findings.push(Finding::note("address_conflict", conflict, "edit that node's file, and restart it"));
    }
    let answering_members = health.members.iter().filter(|member| member.status.is_some());
    let releases: BTreeSet<_> =
        answering_members.map(|member| member.vitals().map(|vitals| &vitals.release)).collect();
    if releases.len() > 1 {
        let next_step =
            "restart each remaining node with the new binary, after `health --can-stop ID --wait`";
        findings.push(Finding::note("mixed_releases", "the nodes run different releases", next_step));
    }
}

fn pending_join_note(health: &ClusterHealth, join: &PendingJoin) -> Finding {
    let node = join.node;
    let stuck_advice =
        join.replaces.iter().find_map(|replaced_node| stuck_replacement_advice(health, *replaced_node));
    let next_step = match join.stage {
        JoinStage::Retirement if let Some(next_step) = stuck_advice => next_step,
        JoinStage::Certificate => format!("`token sign --authority DIR`, or `member cancel {node}`"),
        JoinStage::Start => format!("`run` on its host, or `member cancel {node}`"),
        JoinStage::Replicas => "wait; `plan show` has the progress".to_owned(),
        JoinStage::Retirement | _ => "wait until the former member has been silent for 30 s".to_owned(),
    };
    Finding::note("pending_join", join.to_string(), next_step).for_node(node)
}
