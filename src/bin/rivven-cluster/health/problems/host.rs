//! Problems in the [`Vitals`] of the members: clock skew, certificates, disk space, duplicate IDs and lost log entries.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Vitals;
use rivven_cluster::quic::ClusterHealth;

use super::finding::{Finding, Severity};
use super::phrases::{BYTES_PER_MIB, format_nodes, renewal_advice};
use crate::clock::rounded_duration;
use crate::health::survey::disk_used_percent;

/// Smallest clock skew that is reported. Nodes report whole seconds.
const REPORTED_SKEW_SECONDS_MIN: u64 = 5;
/// A certificate is reported if it expires within this time: 14 days.
const EXPIRY_NOTICE_SECONDS: u64 = 14 * 86_400;
/// Lowest disk usage that is reported.
const REPORTED_DISK_PERCENT_MIN: u128 = 90;

/// Adds the problems in the vitals to `findings`. `now_seconds` is the Unix time of the host on which this command runs.
pub fn add_findings(health: &ClusterHealth, now_seconds: u64, findings: &mut Vec<Finding>) {
    let mut vitals_by_node = BTreeMap::new();
    for member in &health.members {
        if let Some(vitals) = member.vitals() {
            vitals_by_node.insert(member.node, vitals);
        }
    }
    // Only a skew of several minutes makes the cluster unhealthy.
    let skew_severity = if health.has_clock_skew() { Severity::Problem } else { Severity::Note };
    add_clock_findings(&vitals_by_node, now_seconds, skew_severity, findings);
    add_certificate_findings(&vitals_by_node, now_seconds, findings);
    let duplicate_ids: BTreeSet<NodeId> =
        vitals_by_node.values().filter_map(|vitals| vitals.duplicate_id).collect();
    for node in duplicate_ids {
        let message =
            format!("two processes have had the ID {node} within the last 15 minutes, and both vote");
        let next_step = "stop the copy immediately, if it still runs";
        findings.push(Finding::note("duplicate_id", message, next_step).for_node(node));
    }
    for (node, vitals) in vitals_by_node {
        // The peer has sent a message that Raft rules out, unless it or this node has lost log entries.
        if let Some(peer) = vitals.raft_violation {
            let message = format!(
                "within the last 15 minutes, a message of node {peer} has shown to node {node} that one of them lost acknowledged entries"
            );
            let next_step = "stop any copy of these nodes; if a disk has reverted to an older state, `member remove` its node, and `join` it again";
            findings.push(Finding::note("data_lost", message, next_step).for_node(node));
        }
        // A full disk is reported as `disk_full` instead.
        if let Some(percent) = disk_used_percent(vitals)
            && percent >= REPORTED_DISK_PERCENT_MIN
            && !vitals.is_disk_full
        {
            let free_mib = vitals.disk_free_bytes.unwrap_or(0) / BYTES_PER_MIB;
            let message = format!("the disk of node {node} is {percent}% full, with {free_mib} MiB left");
            let next_step = "add space, or shorten a retention with `topic configure`";
            findings.push(Finding::note("disk_filling", message, next_step).for_node(node));
        }
    }
}

/// Reports the members whose wall clock differs from the median, and this host if its clock does.
fn add_clock_findings(
    vitals_by_node: &BTreeMap<NodeId, &Vitals>,
    now_seconds: u64,
    severity: Severity,
    findings: &mut Vec<Finding>,
) {
    let mut clocks: Vec<u64> = vitals_by_node.values().filter_map(|vitals| vitals.wall_clock).collect();
    // An even number of clocks has no middle one, so the clock of this host breaks the tie.
    if clocks.len().is_multiple_of(2) {
        clocks.push(now_seconds);
    }
    clocks.sort_unstable();
    let median_clock = clocks[clocks.len() / 2];
    let describe_skew = |clock: u64| {
        let direction = if clock > median_clock { "ahead of" } else { "behind" };
        format!("{} {direction}", rounded_duration(clock.abs_diff(median_clock)))
    };
    for (node, vitals) in vitals_by_node {
        if let Some(clock) = vitals.wall_clock
            && clock.abs_diff(median_clock) >= REPORTED_SKEW_SECONDS_MIN
        {
            let message = format!(
                "the clock of node {node} is {} the others, so it misjudges certificates and retention",
                describe_skew(clock)
            );
            let next_step = "correct the clock of that host, for example with NTP";
            findings.push(Finding::new(severity, "clock_skew", message, next_step).for_node(*node));
        }
    }
    if now_seconds.abs_diff(median_clock) >= REPORTED_SKEW_SECONDS_MIN {
        let message = format!("the clock of this host is {} that of the cluster", describe_skew(now_seconds));
        let next_step = "correct the clock that is wrong, for example with NTP";
        findings.push(Finding::note("clock_skew", message, next_step));
    }
}

/// Reports certificate files that cannot be loaded, and certificates of nodes and connected clients that expire soon.
fn add_certificate_findings(
    vitals_by_node: &BTreeMap<NodeId, &Vitals>,
    now_seconds: u64,
    findings: &mut Vec<Finding>,
) {
    let mut expiry_by_node = BTreeMap::new();
    let mut expiry_by_client = BTreeMap::new();
    for (node, vitals) in vitals_by_node {
        if let Some(error) = &vitals.certificate_error {
            let message =
                format!("node {node} cannot load its certificate files, and uses the previous ones: {error}");
            let next_step = "`check` with that node's --config, and replace the files";
            findings.push(Finding::note("certificate_invalid", message, next_step).for_node(*node));
        }
        if let Some(expiry_seconds) = vitals.certificate_expires
            && expires_soon(expiry_seconds, now_seconds)
        {
            expiry_by_node.insert(*node, expiry_seconds);
        }
        if let Some((client_name, expiry_seconds)) = vitals.caller_expires.clone()
            && expires_soon(expiry_seconds, now_seconds)
        {
            expiry_by_client.insert(client_name, expiry_seconds);
        }
    }
    // All nodes share one finding, which names the node whose certificate expires first.
    if let Some((&earliest_node, &expiry_seconds)) =
        expiry_by_node.iter().min_by_key(|(_, expiry_seconds)| **expiry_seconds)
    {
        let expiry_text = describe_expiry(expiry_seconds, now_seconds);
        let mut message = format!("the certificate of node {earliest_node}, or its CA, {expiry_text}");
        let other_nodes: Vec<NodeId> =
            expiry_by_node.keys().copied().filter(|node| *node != earliest_node).collect();
        if !other_nodes.is_empty() {
            message += &format!("; the same is due for {}", format_nodes(other_nodes));
        }
        let next_step = renewal_advice(earliest_node);
        findings.push(Finding::note("certificate_expires", message, next_step).for_node(earliest_node));
    }
    for (client_name, expiry_seconds) in expiry_by_client {
        let expiry_text = describe_expiry(expiry_seconds, now_seconds);
        let message = format!("the certificate of {client_name}, which is connected, {expiry_text}");
        let next_step = format!("`access issue {client_name}`, and replace its file");
        findings.push(Finding::note("certificate_expires", message, next_step));
    }
}

/// Returns whether a certificate expires soon, or has expired. Both times are Unix times.
fn expires_soon(expiry_seconds: u64, now_seconds: u64) -> bool {
    expiry_seconds.saturating_sub(now_seconds) < EXPIRY_NOTICE_SECONDS
}

fn describe_expiry(expiry_seconds: u64, now_seconds: u64) -> String {
    if expiry_seconds > now_seconds {
        format!("expires in {}", rounded_duration(expiry_seconds - now_seconds))
    } else {
        format!("has expired {} ago", rounded_duration(now_seconds - expiry_seconds))
    }
}
