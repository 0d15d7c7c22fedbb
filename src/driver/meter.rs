//! Metrics of a node, exported through the `metrics` facade.
//!
//! An application that embeds a node installs an exporter of its choice for version 0.25 of the `metrics` crate.
//! Without an exporter, the metrics are discarded. The sans-IO protocols count in plain integers and do not depend on
//! this module; [`Meter`] reads their counters once a second. `docs/reference/metrics.md` lists all metrics.

use core::time::Duration;

use metrics::{Counter, counter, gauge};

use super::Observer;
use crate::application::state_machine::StateMachine;
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::{Event, Health, Input, LinkState, MachineStatus, Message, Node, Output, Problem, Status};
use crate::partition::metadata::Metadata;
use crate::partition::replicas::Replicas;
use crate::partition::spread::Racks;
use crate::raft::{Body, Refusal, Role, SoftState};
use crate::swim::{self, State, Swim};

/// Interval at which the metrics are updated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Upper bound on the number of totals that one update exports, apart from those of refused Raft messages.
const OTHER_TOTALS_MAX: usize = 48;
/// Upper bound on the number of calls of [`CounterExporter::export`] in one update.
const TOTALS_MAX: usize = Refusal::ALL.len() + OTHER_TOTALS_MAX;

/// The gauges that have labels, and so cannot be reset by name alone. The group lag is reported by consumers, not by the node.
const LABELED_GAUGES: [&str; 4] =
    ["rivven_links", "rivven_problems", "rivven_members", "rivven_group_lag_records"];

/// All states of a member in SWIM.
const MEMBER_STATES: [State; 4] = [State::Alive, State::Suspect, State::Dead, State::Left];

/// The upper bounds of the buckets of all histograms, in seconds. Pass them to an exporter that needs buckets.
pub const BUCKETS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The manual's page of metrics, whose tables are the source of the descriptions.
const METRICS_PAGE: &str = include_str!("../../docs/reference/metrics.md");

/// Registers the descriptions of all metrics. Call this once, after installing an exporter.
pub fn describe() {
    for Metric { name, is_counter, is_histogram, meaning, .. } in list() {
        if is_counter {
            metrics::describe_counter!(name, meaning);
        } else if is_histogram {
            metrics::describe_histogram!(name, meaning);
        } else {
            metrics::describe_gauge!(name, meaning);
        }
    }
}

/// Description of a metric.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Metric {
    /// Name of the metric.
    pub name: &'static str,
    /// Whether the metric is a counter.
    pub is_counter: bool,
    /// Whether it is a histogram. A metric that is neither is a gauge.
    pub is_histogram: bool,
    /// Help text of the metric.
    pub meaning: &'static str,
    /// Heading under which the manual lists the metric.
    pub section: &'static str,
}

/// Returns the descriptions of all metrics, by section.
#[must_use]
pub fn list() -> Vec<Metric> {
    let mut section = "";
    let mut metrics = Vec::new();
    for line in METRICS_PAGE.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading;
        }
        // A row has the form "| `name` | kind | meaning |".
        let Some(row) = line.strip_prefix("| `").and_then(|line| line.strip_suffix(" |")) else { continue };
        let cells: Vec<&str> = row.splitn(3, " | ").collect();
        if let [name, kind, meaning] = cells[..] {
            metrics.push(Metric {
                name: name.trim_end_matches('`'),
                is_counter: kind == "counter",
                is_histogram: kind == "histogram",
                meaning,
                section,
            });
        }
    }
    metrics
}

/// An [`Observer`] that updates the metrics of a node once a second, and sets its gauges to 0 when it has stopped.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    /// `None` before the first update.
    next_update_at: Option<Instant>,
    /// Time of the first update, from which the uptime is measured.
    first_update_at: Option<Instant>,
    /// Whether the node had halted or left the cluster at the last update. A change causes an immediate update.
    was_inactive: bool,
    /// Whether the node ran SWIM at the last update, and so has gauges of members.
    has_gossip: bool,
    /// Whether a leader has asked this node to take over, and that election is not decided yet.
    is_transfer_target: bool,
    /// The node's totals at the last update, in the order in which they are exported.
    previous_totals: [u64; TOTALS_MAX],
}

impl Default for Meter {
    fn default() -> Meter {
        Meter {
            next_update_at: None,
            first_update_at: None,
            was_inactive: false,
            has_gossip: false,
            is_transfer_target: false,
            previous_totals: [0; TOTALS_MAX],
        }
    }
}

/// Exports the node's running totals as counters.
///
/// A total is matched with its previous value by position, so each update must export the totals in the same order.
struct CounterExporter<'a> {
    /// The previous values of the totals that this update has yet to export.
    previous_totals: core::slice::IterMut<'a, u64>,
}

impl CounterExporter<'_> {
    /// Adds the growth of a total to its counter. Setting the counter would lose the counts of earlier nodes of this process.
    fn export(&mut self, counter: &Counter, total: u64) {
        let previous_total = self.previous_totals.next().expect("each counter has a place");
        counter.increment(total.saturating_sub(*previous_total));
        *previous_total = total;
    }
}

impl<S: StateMachine> Observer<S> for Meter {
    fn input(&mut self, _now: Instant, input: &Input) {
        // A leader sends `TimeoutNow` to transfer its leadership.
        if let Input::Message { message: Message::Raft(message), .. } = input
            && matches!(message.body, Body::TimeoutNow)
        {
            self.is_transfer_target = true;
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        if let Output::Event(event) = output {
            self.count_event(event);
        }
    }

    /// Runs after the driver has drained the node's outputs.
    fn settled(&mut self, now: Instant, node: &Node<S>) {
        let is_inactive = node.halted().is_some() || node.has_left();
        let is_update_due = self.next_update_at.is_none_or(|next_update_at| next_update_at <= now);
        if is_update_due || is_inactive != self.was_inactive {
            if self.first_update_at.is_none() {
                export_zero_counters();
            }
            let first_update_at = *self.first_update_at.get_or_insert(now);
            gauge!("rivven_uptime_seconds").set(now.saturating_since(first_update_at).as_secs_f64());
            self.next_update_at = Some(now + UPDATE_INTERVAL);
            self.was_inactive = is_inactive;
            self.has_gossip = node.gossip().is_some();
            export_node(node, &mut CounterExporter { previous_totals: self.previous_totals.iter_mut() });
        }
    }

    fn stopped(&mut self) {
        reset_gauges(self.has_gossip);
    }
}

impl Meter {
    fn count_event(&mut self, event: &Event) {
        if matches!(event, Event::Alarm { .. }) {
            counter!("rivven_alarms_total").increment(1);
        } else if matches!(event, Event::Gossip(swim::Event::IdConflict(_) | swim::Event::Fenced)) {
            counter!("rivven_duplicate_ids_total").increment(1);
        } else if matches!(event, Event::Resigning { .. }) {
            counter!("rivven_resignations_total").increment(1);
        } else if let Event::Standing(SoftState { role, leader: Some(_), .. }) = event {
            // `Standing` reports a change of Raft's soft state. That state names a leader, so the election is decided.
            let was_transfer_target = core::mem::take(&mut self.is_transfer_target);
            // A leadership transfer is not a failover.
            if *role == Role::Leader && !was_transfer_target {
                counter!("rivven_failovers_total").increment(1);
            }
        }
    }
}

fn reset_gauges(has_gossip: bool) {
    let gauges = list().into_iter().filter(|metric| !metric.is_counter && !metric.is_histogram);
    for metric in gauges.filter(|metric| !LABELED_GAUGES.contains(&metric.name)) {
        gauge!(metric.name).set(0);
    }
    for state in ["up", "down"] {
        gauge!("rivven_links", "state" => state).set(0);
    }
    for kind in Problem::KINDS {
        gauge!("rivven_problems", "kind" => *kind).set(0);
    }
    if has_gossip {
        for state in MEMBER_STATES {
            gauge!("rivven_members", "state" => state.to_string()).set(0);
        }
    }
}

/// Exports the counters of events that have not happened yet. Otherwise Prometheus would miss their first increase.
fn export_zero_counters() {
    counter!("rivven_alarms_total").increment(0);
    counter!("rivven_damage_found_total").increment(0);
    counter!("rivven_duplicate_ids_total").increment(0);
    counter!("rivven_failovers_total").increment(0);
    counter!("rivven_requests_denied_total").increment(0);
    counter!("rivven_resignations_total").increment(0);
}

fn export_node<S: StateMachine>(node: &Node<S>, counters: &mut CounterExporter<'_>) {
    let status = node.status();
    export_status(&status);
    export_node_stats(&status, counters);
    export_state_machine(&node.machine_status(), node.sessions());
    export_log(node.log_bytes(), node.accepts_only_deletions());
    export_health(&node.health(), counters);
    export_metadata(node.metadata());
    if let Some(replicas) = node.replicas() {
        export_replicas(replicas, node.metadata());
    }
    // Gossip is optional. Its totals come last, so that the other totals have the same positions with and without it.
    if let Some(swim) = node.gossip() {
        export_gossip(swim, counters);
    }
}

fn export_state_machine(status: &MachineStatus, session_count: usize) {
    let has_diverged = status.difference.is_some();
    gauge!("rivven_diverged").set(flag_as_f64(has_diverged));
    gauge!("rivven_address_conflicts").set(count_as_f64(status.address_conflicts.len()));
    gauge!("rivven_sessions").set(count_as_f64(session_count));
}

fn export_log(bytes: u64, is_disk_full: bool) {
    gauge!("rivven_log_bytes").set(u64_as_f64(bytes));
    gauge!("rivven_disk_full").set(flag_as_f64(is_disk_full));
}

fn export_health(health: &Health, counters: &mut CounterExporter<'_>) {
    gauge!("rivven_ready").set(flag_as_f64(health.ready.is_ok()));
    for kind in Problem::KINDS {
        let count = health.problems.iter().filter(|problem| problem.kind() == *kind).count();
        gauge!("rivven_problems", "kind" => *kind).set(count_as_f64(count));
    }
    let is_independent_cluster = |problem: &Problem| {
        let Problem::OtherCluster { lineage: Some(other_lineage), .. } = problem else { return false };
        health.lineage.as_ref().is_some_and(|local_lineage| other_lineage.is_independent_of(local_lineage))
    };
    gauge!("rivven_independent_cluster").set(flag_as_f64(health.problems.iter().any(is_independent_cluster)));
    gauge!("rivven_write_seconds").set(health.write_time.as_secs_f64());
    gauge!("rivven_state_unreadable").set(flag_as_f64(health.unreadable_state.is_some()));
    gauge!("rivven_apply_lag_seconds").set(health.apply_lag.as_secs_f64());
    gauge!("rivven_state_bytes").set(u64_as_f64(health.state_bytes));
    gauge!("rivven_state_fetching").set(flag_as_f64(health.state_bytes_fetched.is_some()));
    gauge!("rivven_state_fetched_bytes").set(u64_as_f64(health.state_bytes_fetched.unwrap_or_default()));
    counters.export(&counter!("rivven_state_sent_bytes_total"), health.state_bytes_sent);
    gauge!("rivven_state_near_limit").set(flag_as_f64(health.is_state_near_limit));
    counters.export(&counter!("rivven_scrubbed_bytes_total"), health.integrity.scrubbed_bytes);
    counters.export(&counter!("rivven_scrub_passes_total"), health.integrity.passes);
    gauge!("rivven_scrub_remaining_bytes").set(u64_as_f64(health.integrity.remaining_bytes));
    gauge!("rivven_damaged_batches").set(u64_as_f64(health.integrity.damaged_batches));
    counters.export(&counter!("rivven_repaired_batches_total"), health.integrity.repaired_batches);
    // A state machine in memory has no database, and reports zeros.
    let database_usage = health.database.unwrap_or_default();
    gauge!("rivven_database_free_bytes").set(u64_as_f64(database_usage.free_bytes.unwrap_or_default()));
    gauge!("rivven_database_journal_bytes").set(u64_as_f64(database_usage.journal_bytes));
    gauge!("rivven_database_retained_bytes").set(u64_as_f64(database_usage.retained_bytes));
    counters.export(&counter!("rivven_database_readers_dropped_total"), database_usage.dropped_readers);
}

fn export_metadata(metadata: &Metadata) {
    gauge!("rivven_topics").set(count_as_f64(metadata.topics().count()));
    gauge!("rivven_partitions").set(count_as_f64(metadata.partitions()));
    gauge!("rivven_partitions_leaderless").set(count_as_f64(metadata.leaderless_count()));
}

fn export_status(status: &Status) {
    let (up_links, down_links): (Vec<_>, Vec<_>) =
        status.peers.iter().partition(|peer| matches!(peer.state, LinkState::Up { .. }));
    gauge!("rivven_links", "state" => "up").set(count_as_f64(up_links.len()));
    gauge!("rivven_links", "state" => "down").set(count_as_f64(down_links.len()));
    let raft = status.raft.as_ref();
    gauge!("rivven_is_member").set(flag_as_f64(raft.is_some()));
    gauge!("rivven_refused").set(flag_as_f64(status.refusal.is_some()));
    gauge!("rivven_is_leader").set(flag_as_f64(raft.is_some_and(|raft| raft.role == Role::Leader)));
    gauge!("rivven_has_leader").set(flag_as_f64(raft.is_some_and(|raft| raft.leader.is_some())));
    let Some(raft) = raft else { return };
    gauge!("rivven_term").set(u64_as_f64(raft.term.value()));
    gauge!("rivven_log_last_index").set(u64_as_f64(raft.indexes.last.value()));
    gauge!("rivven_log_durable_index").set(u64_as_f64(raft.indexes.persisted.value()));
    gauge!("rivven_commit_index").set(u64_as_f64(raft.indexes.commit.value()));
    gauge!("rivven_applied_index").set(u64_as_f64(raft.indexes.applied.value()));
    gauge!("rivven_voters").set(count_as_f64(raft.voters.len()));
    gauge!("rivven_learners").set(count_as_f64(raft.learners.len()));
}

fn export_node_stats(status: &Status, counters: &mut CounterExporter<'_>) {
    let stats = &status.stats;
    counters.export(&counter!("rivven_elections_won_total"), stats.elections_won);
    counters.export(&counter!("rivven_commands_appended_total"), stats.appended);
    counters.export(&counter!("rivven_commands_applied_total"), stats.applied);
    counters.export(&counter!("rivven_commands_repeated_total"), stats.repeated);
    counters.export(&counter!("rivven_commands_forwarded_total"), stats.forwarded);
    counters.export(&counter!("rivven_commands_unknown_total"), stats.unknown);
    counters.export(&counter!("rivven_requests_rejected_total"), stats.rejected);
    counters.export(&counter!("rivven_reads_total"), stats.reads);
    counters.export(&counter!("rivven_read_rounds_total"), stats.read_rounds);
    counters.export(&counter!("rivven_writes_total"), stats.writes);
    counters.export(&counter!("rivven_messages_sent_total"), stats.sent);
    counters.export(&counter!("rivven_messages_held_total"), stats.held);
    counters.export(&counter!("rivven_messages_dropped_total"), stats.unreachable);
    counters.export(&counter!("rivven_messages_stalled_total"), stats.stalled);
    for refusal in Refusal::ALL {
        let count = stats.refused.get(&refusal).copied().unwrap_or_default();
        counters
            .export(&counter!("rivven_messages_refused_total", "reason" => format!("{refusal:?}")), count);
    }
    counters.export(&counter!("rivven_snapshots_built_total"), stats.snapshots_built);
    counters.export(&counter!("rivven_snapshots_sent_total"), stats.snapshots_sent);
    counters.export(&counter!("rivven_snapshots_installed_total"), stats.snapshots_installed);
}

fn export_gossip(swim: &Swim, counters: &mut CounterExporter<'_>) {
    let mut counts_by_state = SortedMap::from(MEMBER_STATES.map(|state| (state, 0_usize)));
    for member in swim.members() {
        *counts_by_state.entry(member.state).or_default() += 1;
    }
    for (state, count) in counts_by_state {
        gauge!("rivven_members", "state" => state.to_string()).set(count_as_f64(count));
    }
    // Lifeguard's local health multiplier: 0 is healthy.
    gauge!("rivven_member_health").set(f64::from(swim.health()));
    gauge!("rivven_gossip_backlog").set(count_as_f64(swim.backlog()));
    let swim::Stats { sent, sent_bytes, received, foreign, forged, flooding, misdirected, .. } = swim.stats();
    counters.export(&counter!("rivven_gossip_datagrams_sent_total"), *sent);
    counters.export(&counter!("rivven_gossip_sent_bytes_total"), *sent_bytes);
    // The former name of the same metric.
    counters.export(&counter!("rivven_gossip_bytes_sent_total"), *sent_bytes);
    let received_of_all_kinds = received.iter().sum();
    counters.export(&counter!("rivven_gossip_datagrams_received_total"), received_of_all_kinds);
    let malformed = swim.stats().malformed.values().sum();
    let refused_counts = [
        ("malformed", malformed),
        ("foreign", *foreign),
        ("forged", *forged),
        ("flooding", *flooding),
        ("misdirected", *misdirected),
    ];
    for (reason, count) in refused_counts {
        counters.export(&counter!("rivven_gossip_datagrams_refused_total", "reason" => reason), count);
    }
    let swim::Stats { probes, probes_failed, suspicions, declared_dead, refutations, .. } = swim.stats();
    counters.export(&counter!("rivven_probes_total"), *probes);
    counters.export(&counter!("rivven_probes_failed_total"), *probes_failed);
    counters.export(&counter!("rivven_suspicions_total"), *suspicions);
    counters.export(&counter!("rivven_members_declared_dead_total"), *declared_dead);
    counters.export(&counter!("rivven_refutations_total"), *refutations);
}

fn export_replicas(replicas: &Replicas, metadata: &Metadata) {
    // `leads` returns the leader epoch of a replica that is the leader.
    let leader_replicas = replicas.iter().filter(|(_, replica)| replica.leads().is_some());
    let mut leading_count = 0;
    let mut under_replicated_count = 0;
    let mut below_min_in_sync_count = 0;
    let racks = Racks::of(metadata);
    for (id, replica) in leader_replicas {
        let view = replica.view();
        // A deleted topic needs no replicas.
        let replication_factor = metadata.topic(id.topic).map_or(0, |topic| topic.spec.replicas);
        let in_sync_count = view.partition.in_sync.len();
        leading_count += 1;
        if racks.lacks_redundancy(&view.partition, replication_factor) {
            under_replicated_count += 1;
        }
        if in_sync_count < view.min_in_sync {
            below_min_in_sync_count += 1;
        }
    }
    gauge!("rivven_replicas").set(count_as_f64(replicas.iter().count()));
    gauge!("rivven_replicas_leading").set(count_as_f64(leading_count));
    gauge!("rivven_partitions_under_replicated").set(count_as_f64(under_replicated_count));
    gauge!("rivven_partitions_below_min_in_sync").set(count_as_f64(below_min_in_sync_count));
}

/// Converts a condition for a gauge.
fn flag_as_f64(condition: bool) -> f64 {
    f64::from(u8::from(condition))
}

/// Converts a count for a gauge, which is a float. It saturates at `u32::MAX`, which no count reaches.
fn count_as_f64(count: usize) -> f64 {
    f64::from(saturating_u32(count))
}

/// Converts an integer for a gauge, which is a float. The value is exact up to 2^53.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "nothing else turns a u64 into a float"
)]
fn u64_as_f64(value: u64) -> f64 {
    value as f64
}
