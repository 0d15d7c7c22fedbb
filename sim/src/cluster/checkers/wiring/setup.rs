//! (Ours) Creates the checkers of a run.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::raft::BIRTH;

use crate::cluster::app::Application;
use crate::cluster::checkers::cluster_time::ClusterTime;
use crate::cluster::checkers::committed::Committed;
use crate::cluster::checkers::compaction::Compaction;
use crate::cluster::checkers::coordination::Coordination;
use crate::cluster::checkers::disruption::Disruption;
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::features::Features;
use crate::cluster::checkers::machines::StateMachines;
use crate::cluster::checkers::recovery::RecoveryPeriod;
use crate::cluster::checkers::service::Service;
use crate::cluster::checkers::state_machine_safety::StateMachineSafety;
use crate::cluster::checkers::steps::Steps;
use crate::cluster::checkers::uneven_clocks::UnevenClocks;
use crate::cluster::checkers::{Checkers, model};
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::{LEASE_DRIFT_PPM_MAX, Shape};
use crate::kit::faults::Fault;
use crate::kit::rule::Rule;

impl Checkers {
    /// Creates the checkers for a cluster with this number of initial members. They check all rules except `ignored_rules`.
    pub fn new(initial_member_count: u64, ignored_rules: BTreeSet<Rule>) -> Checkers {
        Checkers { ignored_rules, committed_log: Committed::new(initial_member_count), ..Checkers::default() }
    }

    /// Creates the checkers for a scenario and an application. They check all rules except `ignored_rules`.
    pub fn of(scenario: &Scenario, app: &impl Application, mut ignored_rules: BTreeSet<Rule>) -> Checkers {
        let shape = &scenario.shape;
        if shape.has_many_partitions() {
            // Checking thousands of replicas after each step would take hours.
            ignored_rules.insert(Rule::Records);
        }
        let mut checkers = Checkers::new(shape.initial_member_count(), ignored_rules);
        checkers.vote_promise_duration = vote_promise_duration(shape);
        checkers.uneven_clocks = UnevenClocks::of(scenario);
        checkers.has_read_leases = shape.lease_reads;
        checkers.recovery_period = RecoveryPeriod::of(shape);
        checkers.records.retry_window = shape.producer_retry_window();
        if !shape.has_many_partitions() {
            // The log of a new cluster begins after the position `BIRTH`.
            checkers.model = Some(model::Model::new(shape.program, BIRTH.index));
        }
        checkers.availability = Service::of(scenario);
        for exemption in Exemption::of_scenario(scenario) {
            checkers.record_exemption(exemption);
        }
        checkers.disruption = Disruption::new(shape);
        checkers.features = Features::of(scenario, app);
        // A cluster without an upgrade must start at the latest feature level. An early fault prevents the check of that.
        if !shape.has_upgrade() && !checkers.features.checks_initial_level() {
            checkers.record_exemption(Exemption::EarlyFault);
        }
        let limits = shape.limits();
        let has_executor_task = shape.offloads;
        checkers.step_budgets = Steps::new(limits.answer_bytes_per_turn, has_executor_task);
        checkers.state_machines = StateMachines::new(Duration::from_millis(shape.election_max));
        checkers.compaction = Compaction::new(limits.retained_bytes);
        checkers.cluster_time = ClusterTime::new(Duration::from_millis(shape.election_min));
        let has_key_value_store = app.coordinates();
        if has_key_value_store && shape.uses_transactions() {
            checkers.coordination = Some(Coordination::new());
        }
        for window in &scenario.faults {
            if let Fault::Forgery { node } = window.fault {
                checkers.forging_nodes.insert(node);
            }
            if window.fault == Fault::UnreadableState {
                checkers.expects_unreadable_state = true;
            }
        }
        checkers
    }

    /// Creates the checkers for the nodes of an [application](crate::application) whose commands and records are unknown.
    ///
    /// Such a run has no clock faults. The bounds of [`Rule::Efficiency`] and [`Rule::Resources`] depend on the workload, so
    /// these rules are ignored.
    pub(crate) fn of_unknown_workload(shape: &Shape) -> Checkers {
        let ignored_rules = BTreeSet::from([Rule::Efficiency, Rule::Resources]);
        let mut checkers = Checkers {
            // These commands lack the tickets, or unique tags, that the simulator's own clients add.
            applied_commands: StateMachineSafety::without_tickets(),
            vote_promise_duration: vote_promise_duration(shape),
            disruption: Disruption::new(shape),
            ..Checkers::new(shape.nodes, ignored_rules)
        };
        checkers.records.allows_duplicate_values = true;
        checkers
    }
}

/// Returns the shortest real time for which a follower that has heard from its leader votes for no other node.
///
/// That is the shortest election timeout, as measured by the fastest clock that read leases allow.
fn vote_promise_duration(shape: &Shape) -> Duration {
    // A drift of one part per million shortens each millisecond by one nanosecond.
    let real_nanos_per_clock_milli = 1_000_000 - LEASE_DRIFT_PPM_MAX.unsigned_abs();
    let election_min_ms = shape.election_min;
    Duration::from_nanos(election_min_ms * real_nanos_per_clock_milli)
}
