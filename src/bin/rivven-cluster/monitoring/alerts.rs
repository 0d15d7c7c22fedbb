//! The Prometheus alert rules. Failures that need the same action share one alert, and the `health` command names the cause.
//!
//! `tests/processes/alerts` evaluates them with Prometheus, in real outages and through the procedures of the manual.

use std::fmt::Write as _;

use serde_json::Value;

struct Alert {
    name: &'static str,
    /// PromQL expressions, any of which fires the alert. [`rules`] replaces `JOB` with the name of the scrape job.
    conditions: &'static [&'static str],
    /// The `for` clause: how long a condition must hold before the alert fires.
    pending_period: &'static str,
    /// The `summary` annotation.
    summary: &'static str,
    /// The `description` annotation, which tells the operator what to do.
    action: &'static str,
}

/// Failures that users notice already, or that put data at risk.
const CRITICAL_ALERTS: &[Alert] = &[
    Alert {
        name: "RivvenNoLeader",
        conditions: &["max by (job) (rivven_has_leader) == 0", "max by (job) (up{job=\"JOB\"}) == 0"],
        pending_period: "30s",
        summary: "No node knows a leader, or none runs, so the cluster serves no requests.",
        action: "Start the nodes that `health` reports as down.",
    },
    Alert {
        name: "RivvenPartitionsUnavailable",
        // Only nodes that know a Raft leader count, because the others have stale metadata.
        conditions: &[
            "max by (job) (rivven_partitions_leaderless and rivven_has_leader == 1) > 0",
            "max by (job) (rivven_partitions_below_min_in_sync and rivven_has_leader == 1) > 0",
        ],
        pending_period: "1m",
        summary: "Some partitions have no leader, or reject writes because their ISR is smaller than `min_in_sync`.",
        action: "Start the nodes that `health` names. If those are lost for good, run `topic elect`.",
    },
    Alert {
        name: "RivvenDiskFailing",
        conditions: &[
            "increase(rivven_damage_found_total[1h]) > 0",
            // `increase` misses damage that a node finds before its first scrape, so the first hour has its own condition.
            "rivven_damage_found_total > 0 and rivven_uptime_seconds < 3600",
            "rivven_damaged_batches > 0",
            "rivven_problems{kind=~\"disk_hung|database_unreadable\"} > 0",
        ],
        pending_period: "30s",
        summary: "The node's disk hangs, cannot be read, or has returned damaged data within the last hour.",
        action: "Check the disk, and replace it if this recurs. `health` shows whether the damage is repaired.",
    },
    Alert {
        name: "RivvenDiskFull",
        conditions: &["rivven_disk_full == 1"],
        pending_period: "0s",
        summary: "The disk is full, so the node accepts only deletions.",
        action: "Free some space, or delete topics or keys.",
    },
    Alert {
        name: "RivvenCertificateExpires",
        // Fires if less than six hours remain. `> 0` leaves out nodes that report 0, for no expiry.
        //
        // `unless` exempts a short-lived certificate that was renewed within the last six hours, as long as more than a quarter
        // of its lifetime remains. `max_over_time` of the remaining time estimates that lifetime.
        conditions: &["(rivven_certificate_expires_timestamp_seconds > 0) - time() < 6 * 3600 unless \
             (changes(rivven_certificate_expires_timestamp_seconds[6h]) > 0 and \
             rivven_certificate_expires_timestamp_seconds - time() > \
             max_over_time((rivven_certificate_expires_timestamp_seconds - time())[6h:1m]) / 4)"],
        pending_period: "0s",
        summary: "The certificate of the node or its CA expires within six hours, and its renewal is due. After that, peers reject the node.",
        action: "Replace the certificate files. The node reloads them without a restart.",
    },
    Alert {
        name: "RivvenDataLost",
        // An alarm is a received message that violates Raft safety.
        conditions: &[
            "increase(rivven_alarms_total[15m]) > 0",
            // `increase` misses an alarm before the first scrape, as after a start on old data. 900 s are the same 15 minutes.
            "rivven_alarms_total > 0 and rivven_uptime_seconds < 900",
        ],
        pending_period: "0s",
        summary: "A member has lost acknowledged entries.",
        action: "Find the disk that reverted to an older state. `health` and the node's log name the member.",
    },
    Alert {
        name: "RivvenSplitBrain",
        conditions: &[
            "increase(rivven_duplicate_ids_total[15m]) > 0",
            // `increase` misses a duplicate before the first scrape.
            "rivven_duplicate_ids_total > 0 and rivven_uptime_seconds < 900",
            // An independent cluster is a test system that was made with `--independent`. It causes only a warning.
            "rivven_problems{kind=\"other_cluster\"} > 0 unless ignoring (kind) rivven_independent_cluster == 1",
        ],
        pending_period: "30s",
        summary: "Two processes have the same node ID, or a second cluster with this name and CA runs.",
        action: "Stop the process or the cluster that you do not want, immediately. The node's log names it.",
    },
    Alert {
        name: "RivvenStateMachineFaulty",
        conditions: &["rivven_diverged == 1", "rivven_state_unreadable == 1"],
        pending_period: "0s",
        summary: "The node's state machine has diverged from the others, or cannot decode its own state.",
        action: "Stop any rollout, and fix the state machine. `health` and the node's log have the details.",
    },
    Alert {
        name: "RivvenStateNearLimit",
        conditions: &["rivven_state_near_limit == 1"],
        pending_period: "0s",
        summary: "The state has reached three quarters of the size above which no node can catch up from a snapshot.",
        action: "Raise `limits.snapshot_state_bytes_max` on all nodes, or delete data.",
    },
];

/// Failures that need an operator, but not immediately.
const WARNING_ALERTS: &[Alert] = &[
    Alert {
        name: "RivvenNodeDown",
        conditions: &[
            // Prometheus may still scrape a removed node, so a target that is down does not count while all members are up.
            "up{job=\"JOB\"} == 0 unless on (job) \
             sum by (job) (rivven_is_member) >= max by (job) (rivven_voters + rivven_learners)",
            "rivven_problems{kind=\"suspended\"} > 0",
        ],
        pending_period: "1m",
        summary: "Prometheus cannot scrape a member, or one is suspended because of a damaged disk.",
        action: "Start the node that `health` names, or replace it. After exit code 78, first fix the cause in its log.",
    },
    Alert {
        name: "RivvenPeerUnreachable",
        conditions: &[
            "rivven_has_leader == 0",
            // A problem keeps the node out of its cluster.
            "rivven_refused == 1",
            // The node has found a test system with the name of its cluster.
            "rivven_independent_cluster == 1",
            "max by (job) (rivven_address_conflicts) > 0",
            "max by (job, instance) (rivven_problems{kind=~\"unreachable|unanswered|gossip_blocked\"}) > 0",
        ],
        pending_period: "2m",
        summary: "The node cannot connect to a member, gossip with it, or join its cluster, or it finds a test system at the address of a peer.",
        action: "Check the firewall and the addresses. `health` names the nodes and the direction.",
    },
    Alert {
        name: "RivvenNodeBehind",
        conditions: &[
            "rivven_problems{kind=~\"follower_behind|not_ready|no_room_for_state|quorum_awaits_state\"} > 0",
        ],
        pending_period: "5m",
        summary: "A node stays behind the leader, or is unready for another reason.",
        action: "`health` names the node and the reason.",
    },
    Alert {
        name: "RivvenPartitionsUnderReplicated",
        conditions: &["max by (job) (rivven_partitions_under_replicated) > 0"],
        pending_period: "5m",
        summary: "Some partitions have replicas outside the ISR, have fewer than their topics ask for, or span too few racks.",
        action: "Run `health` and `plan show`. Start the nodes that are down, replace them, or add nodes or space.",
    },
    Alert {
        name: "RivvenDiskSlow",
        conditions: &[
            "rivven_problems{kind=\"disk_slow\"} > 0",
            "rate(rivven_messages_stalled_total[5m]) > 0",
        ],
        pending_period: "1m",
        summary: "The node's disk cannot keep up with its writes.",
        action: "Check the disk, and look for other processes that use it.",
    },
    Alert {
        name: "RivvenStateMachineBehind",
        conditions: &["rivven_apply_lag_seconds > 5"],
        pending_period: "1m",
        summary: "Committed commands wait for the node's state machine.",
        action: "Look for a slow or hanging `apply` or `query`, and run long queries on a frozen copy.",
    },
    Alert {
        name: "RivvenLeaderUnstable",
        conditions: &[
            "sum by (job) (increase(rivven_failovers_total[15m]) + increase(rivven_resignations_total[15m])) > 5",
        ],
        pending_period: "0s",
        summary: "The leader has changed more than five times in 15 minutes, apart from transfers and graceful shutdowns.",
        action: "Look for overloaded or stalling nodes, and for packet loss.",
    },
    Alert {
        name: "RivvenCertificateNotRenewed",
        conditions: &[
            // Less than seven days remain, and there was no renewal in the last seven.
            "(rivven_certificate_expires_timestamp_seconds > 0) - time() < 7 * 86400 and \
             increase(rivven_certificates_renewed_total[7d]) == 0",
            "rivven_certificates_invalid == 1",
        ],
        pending_period: "5m",
        summary: "The node cannot load its new certificate files, or its certificate expires within seven days and was not renewed in the last seven.",
        action: "Replace the certificate files, and run `check`. The node reloads them without a restart.",
    },
    Alert {
        name: "RivvenPeersTurnedAway",
        // The reasons `full` (a connection or memory limit) and `crowd` (too many handshakes) belong to `RivvenOverloaded`.
        // The window is shorter than `pending_period`, so that one burst, as when a node is replaced, fires no alert.
        conditions: &["rate(rivven_turned_away_total{reason!~\"full|crowd\"}[2m]) > 0.1"],
        pending_period: "5m",
        summary: "The node rejects connections.",
        action: "The node's log names the addresses and the reasons. A common cause is a client with an old certificate.",
    },
    Alert {
        name: "RivvenOverloaded",
        conditions: &[
            "rate(rivven_answers_dropped_total[2m]) > 0",
            "rate(rivven_turned_away_total{reason=~\"full|crowd\"}[2m]) > 0",
            // Lifeguard's local health score, from 0 (healthy) to 7.
            "rivven_member_health >= 4",
        ],
        pending_period: "5m",
        summary: "The node has reached one of its `limits`, or is slow to answer gossip probes.",
        action: "Send fewer concurrent requests, raise the limit, or give the node more CPU time.",
    },
    Alert {
        name: "RivvenOutputBlocked",
        conditions: &["increase(rivven_lines_dropped_total[15m]) > 0"],
        pending_period: "0s",
        summary: "Log lines or events were dropped because the node's output is not read fast enough.",
        action: "Check the service that collects the log.",
    },
];

/// Returns a Prometheus rule file in YAML, for the scrape job named `job`.
pub fn rules(job: &str) -> String {
    let mut yaml = "groups:\n  - name: rivven\n    rules:\n".to_owned();
    for (severity, alerts) in [("critical", CRITICAL_ALERTS), ("warning", WARNING_ALERTS)] {
        for Alert { name, conditions, pending_period, summary, action } in alerts {
            // `or` has the lowest precedence, so the conditions need no parentheses.
            let expression = conditions.join(" or ").replace("\"JOB\"", &quote(job));
            // Appends a Go template that names the node, if the alert has one. `{{{{` is the format string for `{{`.
            let description =
                format!("{action}{{{{ with $labels.instance }}}} Node: {{{{ . }}}}{{{{ end }}}}");
            // Writing to a `String` cannot fail.
            let _ = write!(
                yaml,
                "      - alert: {name}\n        expr: {}\n        for: {pending_period}\n        labels: {{ severity: {severity} }}\n        \
                 annotations:\n          summary: {}\n          description: {}\n",
                quote(&expression),
                quote(summary),
                quote(&description),
            );
        }
    }
    yaml
}

/// Returns a JSON string literal, which is also valid in YAML and PromQL.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use rivven_cluster::driver::meter;

    use super::*;

    #[test]
    fn alerts_use_metrics_that_exist() {
        let metrics = meter::list();
        for condition in CRITICAL_ALERTS.iter().chain(WARNING_ALERTS).flat_map(|alert| alert.conditions) {
            let words = condition.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            for word in words.filter(|word| word.starts_with("rivven_")) {
                assert!(metrics.iter().any(|metric| metric.name == word), "{condition}: {word}");
            }
        }
    }
}
