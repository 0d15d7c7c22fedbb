//! `monitoring`: generates Prometheus alert rules and a Grafana dashboard from the list of metrics.

use std::fmt::Write as _;

use rivven_cluster::driver::meter::{self, Metric};
use serde_json::{Value, json};

use crate::output::{Failure, print_json};

/// Print Prometheus alert rules or a Grafana dashboard.
///
/// Both need `metrics_address` in the configuration file of every node.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    what: Artifact,
}

#[derive(clap::Subcommand)]
enum Artifact {
    /// Print alert rules for the `rule_files` of Prometheus.
    Alerts {
        /// Name of the Prometheus job that scrapes the nodes.
        #[arg(long, default_value = "rivven")]
        job: String,
    },
    /// Print a Grafana dashboard with a panel for each metric.
    Dashboard,
}

pub fn monitoring(options: &Options) -> Result<(), Failure> {
    match &options.what {
        Artifact::Alerts { job } => print!("{}", rules(job)),
        Artifact::Dashboard => print_json(&dashboard())?,
    }
    Ok(())
}

struct Alert {
    name: &'static str,
    /// Condition. `JOB` stands for the name of the job.
    condition: &'static str,
    /// Time for which the condition must hold.
    lasts: &'static str,
    /// Whether users notice the failure already.
    is_critical: bool,
    meaning: &'static str,
    action: &'static str,
}

const fn critical(
    name: &'static str,
    condition: &'static str,
    lasts: &'static str,
    meaning: &'static str,
    action: &'static str,
) -> Alert {
    Alert { name, condition, lasts, is_critical: true, meaning, action }
}

const fn warning(
    name: &'static str,
    condition: &'static str,
    lasts: &'static str,
    meaning: &'static str,
    action: &'static str,
) -> Alert {
    Alert { name, condition, lasts, is_critical: false, meaning, action }
}

const ALERTS: &[Alert] = &[
    critical(
        "RivvenNoLeader",
        "max by (job) (rivven_has_leader) == 0",
        "30s",
        "No node knows a leader, so the cluster cannot commit writes.",
        "Start the nodes that are down. `status` shows what blocks the bootstrap of a new cluster.",
    ),
    critical(
        "RivvenPartitionsWithoutLeader",
        "max by (job) (rivven_partitions_leaderless) > 0",
        "1m",
        "Some partitions have no leader, so they cannot be read or written.",
        "Start the nodes that host them: see `topic describe`. If those are permanently lost, run `topic elect`.",
    ),
    critical(
        "RivvenPartitionsRejectWrites",
        "rivven_partitions_below_min_in_sync > 0",
        "1m",
        "Some partitions reject writes because their ISR is smaller than `min_in_sync`.",
        "Start the nodes of the other replicas.",
    ),
    critical(
        "RivvenDiskDamaged",
        "rivven_damage_found_total > 0",
        "0s",
        "The disk has corrupted or lost records.",
        "The node repairs them from another replica. Check the disk, and replace it if this recurs.",
    ),
    critical(
        "RivvenRecordsNotRepaired",
        "rivven_damaged_batches > 0",
        "5m",
        "No replica has supplied the records that are damaged on this node.",
        "Start the other replicas. If none has them, the node's log names the lost offsets.",
    ),
    critical(
        "RivvenDiskFull",
        "rivven_disk_full == 1",
        "0s",
        "The disk is full, so the node accepts only deletions.",
        "Free some space, or delete topics or keys.",
    ),
    critical(
        "RivvenCertificateExpires",
        // A short-lived certificate that is renewed regularly counts only in the last quarter of its lifetime.
        "(rivven_certificate_expires_timestamp_seconds > 0) - time() < 6 * 3600 unless \
             (changes(rivven_certificate_expires_timestamp_seconds[6h]) > 0 and \
             rivven_certificate_expires_timestamp_seconds - time() > \
             max_over_time((rivven_certificate_expires_timestamp_seconds - time())[6h:1m]) / 4)",
        "0s",
        "The certificate of the node or its CA expires within six hours, and its renewal is due. After that, peers reject the node.",
        "Replace the certificate files. The node reloads them without a restart.",
    ),
    critical(
        "RivvenDataLost",
        "increase(rivven_alarms_total[15m]) > 0",
        "0s",
        "A member has lost acknowledged entries.",
        "Find the disk that reverted to an older state. The node's log names the member.",
    ),
    critical(
        "RivvenDuplicateId",
        "increase(rivven_duplicate_ids_total[15m]) > 0",
        "0s",
        "Two processes have the same node ID and certificate, and both vote.",
        "Stop one of them immediately.",
    ),
    critical(
        "RivvenStatesDiffer",
        "rivven_diverged == 1",
        "0s",
        "The node's state machine has diverged from that of a leader.",
        "Run the same binary on all nodes, and check that `apply` is deterministic. `status` names the commands.",
    ),
    critical(
        "RivvenStateUnreadable",
        "rivven_state_unreadable == 1",
        "0s",
        "The state machine cannot decode its own state, so the Raft log grows without limit.",
        "Fix the encoding of the state. The node's log has the reason.",
    ),
    critical(
        "RivvenStateNearLimit",
        "rivven_state_near_limit == 1",
        "0s",
        "The state has reached three quarters of the size above which no node can catch up from a snapshot.",
        "Raise `limits.snapshot_state_bytes_max` on all nodes, or delete data.",
    ),
    warning(
        "RivvenStateMachineBehind",
        "rivven_apply_lag_seconds > 5",
        "1m",
        "Committed commands wait for the node's state machine.",
        "Look for a slow or hanging `apply` or `query`, and run long queries on a frozen copy.",
    ),
    warning(
        "RivvenStateTransferSlow",
        "rivven_state_fetching == 1",
        "30m",
        "The node has been fetching its state on disk for half an hour, and does not count towards a quorum.",
        "Check that `rivven_state_fetched_bytes` grows, and faster than clients write.",
    ),
    warning(
        "RivvenNodeDown",
        "up{job=\"JOB\"} == 0",
        "1m",
        "Prometheus cannot scrape the node.",
        "Its log has the reason. Exit code 78 means that a restart will fail until you fix the cause.",
    ),
    warning(
        "RivvenNodeWithoutLeader",
        "rivven_has_leader == 0",
        "1m",
        "The node has lost the leader, or belongs to no cluster.",
        "`status` shows what the node is waiting for.",
    ),
    warning(
        "RivvenNodeRefused",
        "rivven_refused == 1",
        "1m",
        "A problem keeps the node out of its cluster, or two clusters have the same name.",
        "`status` shows the problem and how to fix it.",
    ),
    warning(
        "RivvenAddressConflict",
        "max by (job) (rivven_address_conflicts) > 0",
        "1m",
        "The addresses of two members conflict, so peers cannot reach one of them.",
        "Correct `advertise_address` in the file that `status` names.",
    ),
    warning(
        "RivvenPartitionsUnderReplicated",
        "rivven_partitions_under_replicated > 0",
        "5m",
        "Some partitions have replicas outside the ISR, have fewer than their topics ask for, or span too few racks.",
        "Run `health` and `plan show`. Start the nodes that are down, replace them, or add nodes or space.",
    ),
    warning(
        "RivvenDiskSlow",
        "rivven_problems{kind=\"disk_slow\"} > 0 or rate(rivven_messages_stalled_total[5m]) > 0",
        "1m",
        "The node's disk cannot keep up with its writes.",
        "Check the disk, and look for other processes that use it.",
    ),
    critical(
        "RivvenDiskHung",
        "rivven_problems{kind=\"disk_hung\"} > 0",
        "30s",
        "The node's disk does not complete its writes, so the node takes no part in the cluster.",
        "Check the disk. If it is lost, replace the node.",
    ),
    warning(
        "RivvenPeerUnreachable",
        "rivven_problems{kind=~\"unreachable|unanswered\"} > 0",
        "2m",
        "Two nodes cannot connect to each other, in one direction or in both.",
        "`status` names the peer, its address and the direction.",
    ),
    warning(
        "RivvenGossipBlocked",
        "rivven_problems{kind=\"gossip_blocked\"} > 0",
        "1m",
        "Gossip does not pass between two connected nodes, so failures are detected late.",
        "Open the UDP port that `status` names.",
    ),
    warning(
        "RivvenNodeBehind",
        "rivven_problems{kind=~\"follower_behind|not_ready|no_room_for_state|quorum_awaits_state\"} > 0",
        "5m",
        "A node stays behind the leader, or is unready for another reason.",
        "`health` names the node and the reason.",
    ),
    warning(
        "RivvenDatabaseUnreadable",
        "rivven_problems{kind=\"database_unreadable\"} > 0",
        "1m",
        "The database fails on queries, transfers or the comparison of replicas.",
        "The node's log has the error.",
    ),
    critical(
        "RivvenOtherCluster",
        "rivven_problems{kind=\"other_cluster\"} > 0",
        "30s",
        "A second cluster with this name and CA runs, or a member that a recovery has left behind.",
        "`status` names its node. Stop the side that you do not want.",
    ),
    warning(
        "RivvenMemberSuspended",
        "rivven_problems{kind=\"suspended\"} > 0",
        "5m",
        "A member has quarantined its store, and has not returned.",
        "`health` names the node. Start it, or replace it.",
    ),
    warning(
        "RivvenLeaderUnstable",
        "sum by (job) (increase(rivven_elections_won_total[15m])) > 5",
        "0s",
        "The leader has changed more than five times in 15 minutes. Writes stall during each election.",
        "Look for overloaded or stalling nodes, and for packet loss.",
    ),
    warning(
        "RivvenConnectionsDown",
        "rivven_links{state=\"down\"} > 0",
        "10m",
        "The node cannot reach some of its peers.",
        "`status` names the reason for each of them.",
    ),
    warning(
        "RivvenCertificateNotRenewed",
        "(rivven_certificate_expires_timestamp_seconds > 0) - time() < 7 * 86400 and \
             increase(rivven_certificates_renewed_total[7d]) == 0",
        "1h",
        "The certificate of the node or its CA expires within seven days, and was not renewed in the last seven days.",
        "Replace the certificate files. The node reloads them without a restart.",
    ),
    warning(
        "RivvenCertificatesInvalid",
        "rivven_certificates_invalid == 1",
        "5m",
        "The node's certificate files are invalid, so the previous certificates stay in use until they expire.",
        "The node's log names the file and the reason. `check` validates the files.",
    ),
    warning(
        "RivvenPeersTurnedAway",
        "rate(rivven_turned_away_total{reason!~\"full|crowd\"}[5m]) > 0.1",
        "5m",
        "The node rejects connections.",
        "The node's log names the addresses and the reasons. A common cause is a client with an old certificate.",
    ),
    warning(
        "RivvenOverloaded",
        "rate(rivven_answers_dropped_total[5m]) > 0 or rate(rivven_turned_away_total{reason=~\"full|crowd\"}[5m]) > 0",
        "5m",
        "The node has reached a limit from the `limits` section of its configuration.",
        "Send fewer concurrent requests, or raise the limit.",
    ),
    warning(
        "RivvenNodeSlow",
        "rivven_member_health >= 4",
        "5m",
        "The node is slow to answer gossip probes.",
        "Look for CPU starvation, such as a CPU limit on its container.",
    ),
    warning(
        "RivvenOutputBlocked",
        "increase(rivven_lines_dropped_total[15m]) > 0",
        "0s",
        "Log lines or events were dropped because the node's output is not read fast enough.",
        "Check the service that collects the log.",
    ),
];

/// Returns the alert rules as YAML.
fn rules(job: &str) -> String {
    let quoted = |text: &str| Value::from(text).to_string();
    let mut text = "groups:\n  - name: rivven\n    rules:\n".to_owned();
    for Alert { name, condition, lasts, is_critical, meaning, action } in ALERTS {
        let condition = condition.replace("\"JOB\"", &quoted(job));
        let severity = if *is_critical { "critical" } else { "warning" };
        let _ = write!(
            text,
            "      - alert: {name}\n        expr: {}\n        for: {lasts}\n        labels: {{ severity: {severity} }}\n        \
             annotations:\n          summary: {}\n          description: {}\n",
            quoted(&condition),
            quoted(meaning),
            quoted(&format!("{action}{{{{ with $labels.instance }}}} Node: {{{{ . }}}}{{{{ end }}}}")),
        );
    }
    text
}

/// Number of columns of a dashboard.
const COLUMNS: usize = 24;
/// Number of panels beside each other.
const BESIDE: usize = 4;
/// Height of a panel, in rows of the dashboard.
const HEIGHT: usize = 6;

/// Returns a dashboard with a row for each section, and a panel for each metric.
fn dashboard() -> Value {
    let (mut panels, mut section, mut y, mut place) = (Vec::new(), "", 0, 0);
    for metric in meter::list().iter().filter(|metric| !metric.meaning.starts_with("former name")) {
        if section != metric.section {
            section = metric.section;
            place = 0;
            y += if panels.is_empty() { 0 } else { HEIGHT };
            let at = json!({ "x": 0, "y": y, "w": COLUMNS, "h": 1 });
            panels.push(
                json!({ "type": "row", "title": section, "gridPos": at, "collapsed": false, "panels": [] }),
            );
            y += 1;
        } else if place == BESIDE {
            place = 0;
            y += HEIGHT;
        }
        let width = COLUMNS / BESIDE;
        let at = json!({ "x": place * width, "y": y, "w": width, "h": HEIGHT });
        panels.push(panel(metric, &at));
        place += 1;
    }
    for (id, panel) in (1..).zip(&mut panels) {
        panel["id"] = Value::from(id);
    }
    json!({
        "title": "Rivven cluster",
        "uid": "rivven-cluster",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [
            { "name": "datasource", "type": "datasource", "query": "prometheus" },
            {
                "name": "job", "type": "query", "datasource": { "type": "prometheus", "uid": "${datasource}" },
                "query": "label_values(rivven_has_leader, job)", "refresh": 2
            }
        ] },
        "panels": panels
    })
}

fn panel(metric: &Metric, at: &Value) -> Value {
    let Metric { name, is_counter, meaning, .. } = *metric;
    let selected = format!("{name}{{job=\"$job\"}}");
    let query = if is_counter { format!("rate({selected}[$__rate_interval])") } else { selected };
    let unit = match (name, is_counter) {
        (name, _) if name.ends_with("_timestamp_seconds") => "dateTimeFromNow",
        (name, true) if name.contains("_bytes") => "Bps",
        (name, false) if name.contains("_bytes") => "bytes",
        (_, true) => "ops",
        (_, false) => "short",
    };
    // Grafana shows dates in milliseconds.
    let query = if unit == "dateTimeFromNow" { format!("{query} * 1000") } else { query };
    let title = name.trim_start_matches("rivven_").trim_end_matches("_total").replace('_', " ");
    let datasource = json!({ "type": "prometheus", "uid": "${datasource}" });
    json!({
        "type": if unit == "dateTimeFromNow" { "stat" } else { "timeseries" },
        "title": title,
        "description": meaning,
        "datasource": datasource,
        "gridPos": at,
        "fieldConfig": { "defaults": { "unit": unit }, "overrides": [] },
        "targets": [{
            "refId": "A", "datasource": datasource, "expr": query,
            "legendFormat": "{{instance}} {{state}}{{reason}}"
        }]
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn alerts_use_metrics_that_exist() {
        let names: BTreeSet<&str> = meter::list().iter().map(|metric| metric.name).collect();
        for alert in ALERTS {
            let words =
                alert.condition.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            let used: Vec<&str> = words.filter(|word| word.starts_with("rivven_")).collect();
            assert!(!used.is_empty() || alert.condition.starts_with("up{"), "{}", alert.name);
            assert!(used.iter().all(|name| names.contains(name)), "{}: {used:?}", alert.name);
        }
    }

    #[test]
    fn the_dashboard_has_a_panel_for_each_metric() {
        let dashboard = dashboard().to_string();
        for metric in meter::list().iter().filter(|metric| !metric.meaning.starts_with("former name")) {
            assert!(dashboard.contains(&format!("{}{{job=", metric.name)), "{}", metric.name);
        }
    }
}
