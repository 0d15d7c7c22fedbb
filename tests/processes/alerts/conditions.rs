//! Each symptom raises its alert with the shipped durations. `promtool` evaluates the rules on series that are made up.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;

use super::prometheus::program;
use crate::commands::succeeds;
use crate::support::text;

/// An alert, a series that must raise it, and the values of that for each minute, in the syntax of `promtool test rules`.
const SYMPTOMS: &[(&str, &str, &str)] = &[
    ("NoLeader", "rivven_has_leader", "0x99"),
    ("NoLeader", "up", "0x99"),
    ("PartitionsUnavailable", "rivven_partitions_leaderless", "2x99"),
    ("PartitionsUnavailable", "rivven_partitions_below_min_in_sync", "1x99"),
    ("DiskFailing", "rivven_damage_found_total", "0x40 1x59"),
    ("DiskFailing", "rivven_damage_found_total", "1x20 0 1x78"),
    ("DiskFailing", "rivven_damaged_batches", "1x99"),
    ("DiskFailing", "rivven_problems kind=disk_hung", "1x99"),
    ("DiskFailing", "rivven_problems kind=database_unreadable", "1x99"),
    ("DiskFull", "rivven_disk_full", "1x99"),
    ("CertificateExpires", "rivven_certificate_expires_timestamp_seconds", "7200x99"),
    ("DataLost", "rivven_alarms_total", "0+1x99"),
    ("SplitBrain", "rivven_duplicate_ids_total", "0+1x99"),
    ("SplitBrain", "rivven_problems kind=other_cluster", "1x99"),
    ("StateMachineFaulty", "rivven_diverged", "1x99"),
    ("StateMachineFaulty", "rivven_state_unreadable", "1x99"),
    ("StateNearLimit", "rivven_state_near_limit", "1x99"),
    ("NodeDown", "up", "0x99"),
    ("NodeDown", "rivven_problems kind=suspended", "1x99"),
    ("PeerUnreachable", "rivven_has_leader", "0x99"),
    ("PeerUnreachable", "rivven_refused", "1x99"),
    ("PeerUnreachable", "rivven_independent_cluster", "1x99"),
    ("PeerUnreachable", "rivven_address_conflicts", "1x99"),
    ("PeerUnreachable", "rivven_problems kind=unreachable", "1x99"),
    ("PeerUnreachable", "rivven_problems kind=unanswered", "1x99"),
    ("PeerUnreachable", "rivven_problems kind=gossip_blocked", "1x99"),
    ("NodeBehind", "rivven_problems kind=follower_behind", "1x99"),
    ("NodeBehind", "rivven_problems kind=not_ready", "1x99"),
    ("NodeBehind", "rivven_problems kind=no_room_for_state", "1x99"),
    ("NodeBehind", "rivven_problems kind=quorum_awaits_state", "1x99"),
    ("PartitionsUnderReplicated", "rivven_partitions_under_replicated", "1x99"),
    ("DiskSlow", "rivven_problems kind=disk_slow", "1x99"),
    ("DiskSlow", "rivven_messages_stalled_total", "0+9x99"),
    ("StateMachineBehind", "rivven_apply_lag_seconds", "9x99"),
    ("LeaderUnstable", "rivven_failovers_total", "0+1x99"),
    ("LeaderUnstable", "rivven_resignations_total", "0+1x99"),
    ("CertificateNotRenewed", "rivven_certificate_expires_timestamp_seconds", "200000x99"),
    ("CertificateNotRenewed", "rivven_certificates_invalid", "1x99"),
    ("PeersTurnedAway", "rivven_turned_away_total reason=expired", "0+60x99"),
    ("Overloaded", "rivven_answers_dropped_total", "0+60x99"),
    ("Overloaded", "rivven_turned_away_total reason=full", "0+60x99"),
    ("Overloaded", "rivven_member_health", "5x99"),
    ("OutputBlocked", "rivven_lines_dropped_total", "0+1x99"),
];

/// Series of a healthy node that the rules combine with a symptom.
const USUAL: &[(&str, &str)] = &[
    ("rivven_has_leader", "1x130"),
    ("rivven_uptime_seconds", "0+60x130"),
    ("rivven_certificates_renewed_total", "0x130"),
    ("rivven_failovers_total", "0x130"),
    ("rivven_resignations_total", "0x130"),
];

/// Returns a test of `promtool`: with this series, the alert fires after so many minutes, or does not.
fn case(alert: &str, symptom: &str, values: &str, minutes: u32, fires: bool) -> String {
    let mut case = format!("  - name: {alert} by {symptom}\n    interval: 1m\n    input_series:\n");
    let usual = USUAL.iter().copied().filter(|(name, _)| *name != symptom);
    for (series, values) in usual.chain([(symptom, values)]) {
        let (name, label) = series.split_once(' ').unwrap_or((series, "other="));
        let labels = format!("job=\"rivven\", instance=\"one\", {}\"", label.replace('=', "=\""));
        let _ = writeln!(case, "      - {{ series: '{name}{{{labels}}}', values: {values} }}");
    }
    let expected = if fires { "[{ labels: '{}', value: 1 }]" } else { "[]" };
    let firing = format!("group(ALERTS{{alertname=\"Rivven{alert}\", alertstate=\"firing\"}})");
    case + &format!(
        "    promql_expr_test: [{{ expr: '{firing}', eval_time: {minutes}m, exp_samples: {expected} }}]\n"
    )
}

#[test]
fn each_symptom_raises_its_alert() {
    let rules = succeeds(&["monitoring", "alerts"]);
    let alerts: BTreeSet<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: Rivven")).collect();
    assert_eq!(alerts, SYMPTOMS.iter().map(|(alert, ..)| *alert).collect(), "each has a symptom");
    let Some(mut promtool) = program("promtool") else { return };
    let mut tests = "rule_files: [rules.yml]\nevaluation_interval: 1m\ntests:\n".to_owned();
    for (alert, symptom, values) in SYMPTOMS {
        tests += &case(alert, symptom, values, 80, true);
    }
    // Damage that was repaired an hour ago is no longer urgent.
    tests += &case("DiskFailing", "rivven_damage_found_total", "0x10 1x89", 80, false);
    // A node counts an event before its first scrape. A later scrape that fails does not make it recent again.
    for (alert, counter) in [
        ("DiskFailing", "rivven_damage_found_total"),
        ("DataLost", "rivven_alarms_total"),
        ("SplitBrain", "rivven_duplicate_ids_total"),
    ] {
        tests += &case(alert, counter, "1x99", 10, true);
    }
    tests += &case("DataLost", "rivven_alarms_total", "1x59 stale 1x39", 75, false);
    // A certificate for an hour is renewed twice, and then no more.
    for (minutes, fires) in [(89, false), (110, true)] {
        let expiry = "rivven_certificate_expires_timestamp_seconds";
        tests += &case("CertificateExpires", expiry, "3600x29 5400x29 7200x60", minutes, fires);
    }
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("rules.yml"), rules).unwrap();
    fs::write(folder.path().join("tests.yml"), tests).unwrap();
    let tested = promtool.current_dir(folder.path()).args(["test", "rules", "tests.yml"]).output().unwrap();
    assert!(tested.status.success(), "{}{}", text(&tested.stdout), text(&tested.stderr));
}
