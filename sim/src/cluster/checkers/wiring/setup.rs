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
use crate::cluster::checkers::recovery::Recovery;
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
        Checkers { ignored_rules, committed: Committed::new(initial_member_count), ..Checkers::default() }
    }

    /// Creates the checkers for a scenario and an application.
    pub fn of(scenario: &Scenario, app: &impl Application, mut ignored_rules: BTreeSet<Rule>) -> Checkers {
        let shape = &scenario.shape;
        if shape.has_many_partitions() {
            // Checking thousands of replicas after each step would take hours.
            ignored_rules.insert(Rule::Records);
        }
        let mut checkers = Checkers::new(shape.initial_members(), ignored_rules);
        checkers.vote_promise_duration = vote_promise_duration(shape);
        checkers.uneven_clocks = UnevenClocks::of(scenario);
        checkers.has_read_leases = shape.lease_reads;
        checkers.recovery = Recovery::of(shape);
        checkers.records.retry_window = shape.retries_within();
        if !shape.has_many_partitions() {
            checkers.model = Some(model::Model::new(shape.program, BIRTH.index));
        }
        checkers.service = Service::of(scenario);
        for exemption in Exemption::of_scenario(scenario) {
            checkers.exempt(exemption);
        }
        checkers.disruption = Disruption::new(shape);
        checkers.features = Features::of(scenario, app);
        let has_upgrade = shape.upgrade_at > 0;
        if !has_upgrade && !checkers.features.checks_first_level() {
            checkers.exempt(Exemption::EarlyFault);
        }
        let limits = shape.limits();
        checkers.steps = Steps::new(limits.answer_bytes_per_turn, shape.offloads);
        checkers.state_machines = StateMachines::new(Duration::from_millis(shape.election_max));
        checkers.compaction = Compaction::new(limits.retained_bytes);
        checkers.cluster_time = ClusterTime::new(Duration::from_millis(shape.election_min));
        if app.coordinates() && shape.uses_transactions() {
            checkers.coordination = Some(Coordination::new());
        }
        for window in &scenario.faults {
            if let Fault::Forgery { node } = window.fault {
                checkers.forging_nodes.insert(node);
            }
            checkers.expects_unreadable_state |= window.fault == Fault::UnreadableState;
        }
        checkers
    }

    /// Creates the checkers for the nodes of an [application](crate::application) whose commands and records are unknown.
    ///
    /// Such a run has no clock faults. The bounds of [`Rule::Efficiency`] and [`Rule::Resources`] depend on the workload, so they are off.
    pub(crate) fn of_unknown_workload(shape: &Shape) -> Checkers {
        let mut checkers = Checkers {
            applied_commands: StateMachineSafety::without_tickets(),
            vote_promise_duration: vote_promise_duration(shape),
            disruption: Disruption::new(shape),
            ..Checkers::new(shape.nodes, [Rule::Efficiency, Rule::Resources].into())
        };
        checkers.records.allows_duplicate_values = true;
        checkers
    }
}

/// Returns the shortest time for which a follower that has heard from its leader votes for no other node. Its clock may be fast.
fn vote_promise_duration(shape: &Shape) -> Duration {
    // The drift is in parts per million, which is nanoseconds per millisecond.
    let nanos_per_millisecond = 1_000_000 - LEASE_DRIFT_PPM_MAX.unsigned_abs();
    Duration::from_nanos(shape.election_min * nanos_per_millisecond)
}
