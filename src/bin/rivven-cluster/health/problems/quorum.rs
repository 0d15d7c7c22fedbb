//! Problems of the cluster as a whole: no member, no quorum, no leader, and changes of the members that are not complete.

use std::collections::BTreeSet;

use rivven_cluster::directory::AddressConflict;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{JoinStage, LinkState, Part, PendingJoin, RaftStatus, Status};
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::finding::Finding;
use super::phrases::{nodes, stuck_replacement};
use crate::health::survey::Outage;
use crate::plural::counted;

/// Explains why no node lists the members.
pub fn examine_outage(outage: &Outage, findings: &mut Vec<Finding>) {
    let mut silent = Vec::new();
    for (address, status) in &outage.addresses {
        match status {
            Ok(status) => findings.push(outside_cluster(status)),
            Err(reason) if reason.ends_with("does not answer") => {
                silent.push(format!("{address} does not answer"))
            }
            Err(reason) if reason.contains(address.as_str()) => silent.push(reason.clone()),
            Err(reason) => silent.push(format!("{address}: {reason}")),
        }
    }
    if !silent.is_empty() {
        let next =
            "`run` on each of these hosts; if the nodes run, check these addresses, and that UDP passes";
        findings.push(Finding::problem("no_answer", silent.join("; "), next));
    }
}

fn outside_cluster(status: &Status) -> Finding {
    let node = status.node;
    let down = status.peers.iter().filter_map(|peer| match &peer.state {
        LinkState::Down { reason } => Some(format!("{} ({reason})", peer.name)),
        LinkState::Up { .. } => None,
    });
    let down: Vec<String> = down.collect();
    let why = match (&status.halted, &status.refusal) {
        (Some(halt), _) => format!("has halted: {halt}"),
        (None, Some(refusal)) => format!("cannot form or join its cluster: {refusal}"),
        (None, None) if down.is_empty() => "belongs to no cluster yet".to_owned(),
        (None, None) => format!("belongs to no cluster yet, and waits for its peers {}", down.join(", ")),
    };
    let next = format!("start all peers of a new cluster; `status --node {}` shows them", status.address);
    Finding::problem("no_cluster", format!("node {node} runs, but {why}"), next).about(node)
}

/// Explains why no leader has answered.
pub fn without_leader(health: &ClusterHealth) -> Option<Finding> {
    if health.leader.is_some() {
        return None;
    }
    let voters = || health.members.iter().filter(|member| member.part == Part::Voter);
    let needed = voters().count() / 2 + 1;
    let running: Vec<&MemberHealth> = voters().filter(|member| raft_of(member).is_some()).collect();
    let missing = voters().filter(|member| raft_of(member).is_none()).map(|member| member.node);
    // A follower is ready only while a leader with a quorum answers it.
    let mut ready = health.members.iter().filter(|member| member.not_ready.is_none());
    let followed = ready.find_map(|member| raft_of(member)?.leader);
    if let Some(leader) = followed
        && missing.clone().any(|node| node == leader)
    {
        let message = format!("the members follow node {leader}, which does not answer this host");
        let next =
            format!("repeat `health`; if node {leader} still leads, check the network from here to it");
        return Some(Finding::problem("no_leader", message, next));
    }
    let count = format!("{} of {} running", running.len(), counted(voters().count(), "voter"));
    if running.len() >= needed {
        let message =
            format!("no node is elected or can commit, with {count}, so nothing can be read or written");
        let next = "repair the problems below; if there are none, repeat `health` after 10 s";
        return Some(Finding::problem("no_leader", message, next));
    }
    let message = format!("a quorum needs {needed}, with only {count}, so nothing can be read or written");
    let best = running.iter().max_by_key(|member| raft_of(member).map(|raft| raft.indexes.last));
    let last_resort = match best {
        Some(best) => format!(
            "stop all nodes, and run `recover --unsafe` on the one with the best log, probably node {}",
            best.node
        ),
        None => "run `recover --unsafe` on a learner, or `restore`".to_owned(),
    };
    let next = format!(
        "bring back {} of {}, as below. Only if they are lost for good, {last_resort}; that can lose writes",
        needed - running.len(),
        nodes(missing)
    );
    Some(Finding::problem("no_quorum", message, next))
}

fn raft_of(member: &MemberHealth) -> Option<&RaftStatus> {
    member.status.as_ref()?.raft.as_ref()
}

/// Reports suspended members, pending joins, conflicting addresses, and an upgrade in progress.
pub fn examine_membership(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    for node in health.suspended.iter().copied() {
        let message = format!("node {node} is suspended because of a damaged disk, and has not returned");
        let next =
            "`run` on its host, so that it is readmitted; if it is lost, `token create`, and `join` there";
        findings.push(Finding::problem("suspended", message, next).about(node));
    }
    findings.extend(health.pending_joins.iter().map(|join| pending(health, join)));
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
    let answering = health.members.iter().filter(|member| member.status.is_some());
    let releases: BTreeSet<_> =
        answering.map(|member| member.vitals().map(|vitals| &vitals.release)).collect();
    if releases.len() > 1 {
        let next = "restart each remaining node with the new binary, after `health --can-stop ID --wait`";
        findings.push(Finding::note("mixed_releases", "the nodes run different releases", next));
    }
}

fn pending(health: &ClusterHealth, join: &PendingJoin) -> Finding {
    let node = join.node;
    let stuck = join.replaces.iter().find_map(|former| stuck_replacement(health, *former));
    let next = match join.stage {
        JoinStage::Retirement if let Some(next) = stuck => next,
        JoinStage::Certificate => format!("`token sign --authority DIR`, or `member cancel {node}`"),
        JoinStage::Start => format!("`run` on its host, or `member cancel {node}`"),
        JoinStage::Replicas => "wait; `plan show` has the progress".to_owned(),
        JoinStage::Retirement | _ => "wait until the former member has been silent for 30 s".to_owned(),
    };
    Finding::note("pending_join", join.to_string(), next).about(node)
}
