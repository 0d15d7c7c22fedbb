//! Problems that the vitals of the members show: clocks, certificates, disk space, and recent alarms.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Vitals;
use rivven_cluster::quic::ClusterHealth;

use super::finding::{Finding, Severity};
use super::phrases::{nodes, renewal};
use crate::clock::rounded_duration;
use crate::health::survey::disk_percent;

/// Least difference between two clocks that is reported, in seconds. Nodes report whole seconds.
const SKEW_MIN: u64 = 5;
/// Time before its expiry from which a certificate is reported, in seconds.
const EXPIRY_NOTICE: u64 = 14 * 86_400;
/// Use of a disk from which it is reported, in percent.
const DISK_NOTICE: u128 = 90;

pub fn examine(health: &ClusterHealth, now: u64, findings: &mut Vec<Finding>) {
    let members: Vec<(NodeId, &Vitals)> =
        health.members.iter().filter_map(|it| Some((it.node, it.vitals()?))).collect();
    let severity = if health.has_clock_skew() { Severity::Problem } else { Severity::Note };
    clocks(&members, now, severity, findings);
    certificates(&members, now, findings);
    let duplicates: BTreeSet<NodeId> = members.iter().filter_map(|(_, vitals)| vitals.duplicate_id).collect();
    for node in duplicates {
        let message =
            format!("two processes have had the ID {node} within the last 15 minutes, and both vote");
        findings.push(
            Finding::note("duplicate_id", message, "stop the copy immediately, if it still runs").about(node),
        );
    }
    for (node, vitals) in members {
        if let Some(peer) = vitals.raft_violation {
            let message = format!(
                "within the last 15 minutes, a message of node {peer} has shown to node {node} that one of them lost acknowledged entries"
            );
            let next = "stop any copy of these nodes; if a disk has reverted to an older state, `member remove` its node, and `join` it again";
            findings.push(Finding::note("data_lost", message, next).about(node));
        }
        if let Some(percent) = disk_percent(vitals)
            && percent >= DISK_NOTICE
            && !vitals.is_disk_full
        {
            let free = vitals.disk_free_bytes.unwrap_or(0) >> 20;
            let message = format!("the disk of node {node} is {percent}% full, with {free} MiB left");
            let next = "add space, or shorten a retention with `topic configure`";
            findings.push(Finding::note("disk_filling", message, next).about(node));
        }
    }
}

/// Compares each clock with the median of all, in which that of this host breaks a tie.
fn clocks(members: &[(NodeId, &Vitals)], now: u64, severity: Severity, findings: &mut Vec<Finding>) {
    let mut clocks: Vec<u64> = members.iter().filter_map(|(_, vitals)| vitals.wall_clock).collect();
    if clocks.len().is_multiple_of(2) {
        clocks.push(now);
    }
    clocks.sort_unstable();
    let median = clocks[clocks.len() / 2];
    let difference = |clock: u64| {
        let direction = if clock > median { "ahead of" } else { "behind" };
        format!("{} {direction}", rounded_duration(clock.abs_diff(median)))
    };
    let next = "correct the clock of that host, for example with NTP";
    for (node, vitals) in members {
        if let Some(clock) = vitals.wall_clock
            && clock.abs_diff(median) >= SKEW_MIN
        {
            let message = format!(
                "the clock of node {node} is {} the others, so it misjudges certificates and retention",
                difference(clock)
            );
            findings.push(Finding { severity, ..Finding::note("clock_skew", message, next).about(*node) });
        }
    }
    if now.abs_diff(median) >= SKEW_MIN {
        let message = format!("the clock of this host is {} that of the cluster", difference(now));
        findings.push(Finding::note(
            "clock_skew",
            message,
            "correct the clock that is wrong, for example with NTP",
        ));
    }
}

fn certificates(members: &[(NodeId, &Vitals)], now: u64, findings: &mut Vec<Finding>) {
    let mut expiring = Vec::new();
    let mut callers = BTreeMap::new();
    for (node, vitals) in members {
        if let Some(error) = &vitals.certificate_error {
            let message =
                format!("node {node} cannot load its certificate files, and uses the previous ones: {error}");
            let next = "`check` with that node's --config, and replace the files";
            findings.push(Finding::note("certificate_invalid", message, next).about(*node));
        }
        if let Some(expires) = vitals.certificate_expires
            && is_soon(expires, now)
        {
            expiring.push((expires, *node));
        }
        if let Some((name, expires)) = vitals.caller_expires.clone()
            && is_soon(expires, now)
        {
            callers.insert(name, expires);
        }
    }
    if let Some((expires, first)) = expiring.iter().min() {
        let mut message = format!("the certificate of node {first}, or its CA, {}", expiry(*expires, now));
        let others: Vec<NodeId> =
            expiring.iter().map(|(_, node)| *node).filter(|node| node != first).collect();
        if !others.is_empty() {
            message += &format!("; the same is due for {}", nodes(others));
        }
        findings.push(Finding::note("certificate_expires", message, renewal(*first)).about(*first));
    }
    for (name, expires) in callers {
        let message = format!("the certificate of {name}, which is connected, {}", expiry(expires, now));
        let next = format!("`access issue {name}`, and replace its file");
        findings.push(Finding::note("certificate_expires", message, next));
    }
}

fn is_soon(expires: u64, now: u64) -> bool {
    expires.saturating_sub(now) < EXPIRY_NOTICE
}

fn expiry(expires: u64, now: u64) -> String {
    if expires > now {
        format!("expires in {}", rounded_duration(expires - now))
    } else {
        format!("has expired {} ago", rounded_duration(now - expires))
    }
}
