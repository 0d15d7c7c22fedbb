//! Problems that the vitals of the members show: clocks, certificates, disk space, and recent alarms.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Vitals;
use rivven_cluster::quic::ClusterHealth;

use super::finding::{Finding, Severity};
use super::phrases::{nodes, renewal_advice};
use crate::clock::rounded_duration;
use crate::health::survey::disk_used_percent;

/// Least difference between two clocks that is reported, in seconds. Nodes report whole seconds.
const SKEW_NOTICE_SECONDS: u64 = 5;
/// Time before its expiry from which a certificate is reported, in seconds.
const EXPIRY_NOTICE_SECONDS: u64 = 14 * 86_400;
/// Use of a disk from which it is reported, in percent.
const DISK_NOTICE_PERCENT: u128 = 90;

pub fn examine(health: &ClusterHealth, now_seconds: u64, findings: &mut Vec<Finding>) {
    let members: Vec<(NodeId, &Vitals)> =
        health.members.iter().filter_map(|member| Some((member.node, member.vitals()?))).collect();
    let severity = if health.has_clock_skew() { Severity::Problem } else { Severity::Note };
    examine_clocks(&members, now_seconds, severity, findings);
    examine_certificates(&members, now_seconds, findings);
    let duplicate_ids: BTreeSet<NodeId> =
        members.iter().filter_map(|(_, vitals)| vitals.duplicate_id).collect();
    for node in duplicate_ids {
        let message =
            format!("two processes have had the ID {node} within the last 15 minutes, and both vote");
        findings.push(
            Finding::note("duplicate_id", message, "stop the copy immediately, if it still runs")
                .for_node(node),
        );
    }
    for (node, vitals) in members {
        if let Some(peer) = vitals.raft_violation {
            let message = format!(
                "within the last 15 minutes, a message of node {peer} has shown to node {node} that one of them lost acknowledged entries"
            );
            let next_step = "stop any copy of these nodes; if a disk has reverted to an older state, `member remove` its node, and `join` it again";
            findings.push(Finding::note("data_lost", message, next_step).for_node(node));
        }
        if let Some(percent) = disk_used_percent(vitals)
            && percent >= DISK_NOTICE_PERCENT
            && !vitals.is_disk_full
        {
            let free_mib = vitals.disk_free_bytes.unwrap_or(0) >> 20;
            let message = format!("the disk of node {node} is {percent}% full, with {free_mib} MiB left");
            let next_step = "add space, or shorten a retention with `topic configure`";
            findings.push(Finding::note("disk_filling", message, next_step).for_node(node));
        }
    }
}

/// Compares each clock with the median of all, in which that of this host breaks a tie.
fn examine_clocks(
    members: &[(NodeId, &Vitals)],
    now_seconds: u64,
    severity: Severity,
    findings: &mut Vec<Finding>,
) {
    let mut clocks: Vec<u64> = members.iter().filter_map(|(_, vitals)| vitals.wall_clock).collect();
    if clocks.len().is_multiple_of(2) {
        clocks.push(now_seconds);
    }
    clocks.sort_unstable();
    let median_clock = clocks[clocks.len() / 2];
    let describe_skew = |clock: u64| {
        let direction = if clock > median_clock { "ahead of" } else { "behind" };
        format!("{} {direction}", rounded_duration(clock.abs_diff(median_clock)))
    };
    let next_step = "correct the clock of that host, for example with NTP";
    for (node, vitals) in members {
        if let Some(clock) = vitals.wall_clock
            && clock.abs_diff(median_clock) >= SKEW_NOTICE_SECONDS
        {
            let message = format!(
                "the clock of node {node} is {} the others, so it misjudges certificates and retention",
                describe_skew(clock)
            );
            findings.push(Finding {
                severity,
                ..Finding::note("clock_skew", message, next_step).for_node(*node)
            });
        }
    }
    if now_seconds.abs_diff(median_clock) >= SKEW_NOTICE_SECONDS {
        let message = format!("the clock of this host is {} that of the cluster", describe_skew(now_seconds));
        findings.push(Finding::note(
            "clock_skew",
            message,
            "correct the clock that is wrong, for example with NTP",
        ));
    }
}

fn examine_certificates(members: &[(NodeId, &Vitals)], now_seconds: u64, findings: &mut Vec<Finding>) {
    let mut expiring_nodes = Vec::new();
    let mut expiring_callers = BTreeMap::new();
    for (node, vitals) in members {
        if let Some(error) = &vitals.certificate_error {
            let message =
                format!("node {node} cannot load its certificate files, and uses the previous ones: {error}");
            let next_step = "`check` with that node's --config, and replace the files";
            findings.push(Finding::note("certificate_invalid", message, next_step).for_node(*node));
        }
        if let Some(expires_at) = vitals.certificate_expires
            && expires_soon(expires_at, now_seconds)
        {
            expiring_nodes.push((expires_at, *node));
        }
        if let Some((name, expires_at)) = vitals.caller_expires.clone()
            && expires_soon(expires_at, now_seconds)
        {
            expiring_callers.insert(name, expires_at);
        }
    }
    if let Some((expires_at, earliest_node)) = expiring_nodes.iter().min() {
        let mut message = format!(
            "the certificate of node {earliest_node}, or its CA, {}",
            describe_expiry(*expires_at, now_seconds)
        );
        let other_nodes: Vec<NodeId> =
            expiring_nodes.iter().map(|(_, node)| *node).filter(|node| node != earliest_node).collect();
        if !other_nodes.is_empty() {
            message += &format!("; the same is due for {}", nodes(other_nodes));
        }
        findings.push(
            Finding::note("certificate_expires", message, renewal_advice(*earliest_node))
                .for_node(*earliest_node),
        );
    }
    for (name, expires_at) in expiring_callers {
        let message = format!(
            "the certificate of {name}, which is connected, {}",
            describe_expiry(expires_at, now_seconds)
        );
        let next_step = format!("`access issue {name}`, and replace its file");
        findings.push(Finding::note("certificate_expires", message, next_step));
    }
}

fn expires_soon(expires_at: u64, now_seconds: u64) -> bool {
    expires_at.saturating_sub(now_seconds) < EXPIRY_NOTICE_SECONDS
}

fn describe_expiry(expires_at: u64, now_seconds: u64) -> String {
    if expires_at > now_seconds {
        format!("expires in {}", rounded_duration(expires_at - now_seconds))
    } else {
        format!("has expired {} ago", rounded_duration(now_seconds - expires_at))
    }
}
