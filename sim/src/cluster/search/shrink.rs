//! [Shrinks](crate::kit::search::shrink) the scenario of a cluster.
//!
//! A scenario consists of a [`Shape`], which has the parameters of the cluster and its workload, and of faults. A [`Window`] is one
//! fault with its start and end.

use core::time::Duration;

use rivven_cluster::primitives::to_u64;

use crate::cluster::checkers::{Rule, Violation};
use crate::cluster::faults::{damaged_nodes, removed_voter_count_max, tolerated_loss_count};
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::world::Report;
use crate::kit::faults::{Fault, Window};
use crate::kit::search::shrink::Shrinker;
pub use crate::kit::search::shrink::{Shrink, shrink_sequentially};

/// The smallest scenario that was found.
pub type Shrunk<S = Scenario, V = Violation> = crate::kit::search::shrink::Shrunk<S, V>;

/// Finds a small scenario that violates the same invariant, in at most `runs_max` runs.
///
/// `run` runs one scenario. For the built-in application, call [`world::run`](crate::cluster::world::run) in it.
///
/// Returns `None` if `scenario` violates no invariant.
pub fn shrink(scenario: &Scenario, runs_max: u64, run: &dyn Fn(&Scenario) -> Report) -> Option<Shrunk> {
    let violation = run(scenario).violation?;
    let rule = violation.rule;
    Some(shrink_sequentially(scenario, violation, runs_max, &|scenario| violation_of(run(scenario), rule)))
}

/// Like [`shrink`], on `thread_count` threads. `on_progress` receives each smaller scenario, and returns whether to continue.
pub fn shrink_in_parallel(
    scenario: &Scenario,
    runs_max: u64,
    thread_count: usize,
    run: &(dyn Fn(&Scenario) -> Report + Sync),
    on_progress: &dyn Fn(&Shrunk) -> bool,
) -> Option<Shrunk> {
    let violation = run(scenario).violation?;
    let rule = violation.rule;
    let run_candidates = |candidates: &[Scenario]| {
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for candidate in candidates {
                threads.push(scope.spawn(move || violation_of(run(candidate), rule)));
            }
            threads.into_iter().map(|thread| thread.join().expect("a world contains its panics")).collect()
        })
    };
    Some(
        Shrinker { runs_max, parallelism: thread_count, run_scenarios: &run_candidates, on_progress }
            .shrink(scenario, violation),
    )
}

/// Returns the violation of a run and its simulated time, if it has violated `rule`.
fn violation_of(report: Report, rule: Rule) -> Option<(Violation, Duration)> {
    let violation = report.violation?;
    (violation.rule == rule).then_some((violation, report.simulated))
}

/// Finds out which faults a violation needs, by rerunning the scenario without each of them in turn.
///
/// Returns each fault with the violation that occurs without it, if any.
pub fn blame(scenario: &Scenario, run: &dyn Fn(&Scenario) -> Report) -> Vec<(Window, Option<Violation>)> {
    let reruns = scenario.faults.iter().map(|window| {
        let mut reduced_scenario = scenario.clone();
        reduced_scenario.faults.retain(|other| other.id != window.id);
        (window.clone(), run(&reduced_scenario).violation)
    });
    reruns.collect()
}

impl Shrink for Scenario {
    /// Each reduction turns off or scales down one part of the workload or the environment (see [`Shape`]).
    const REDUCTIONS: &'static [fn(&Scenario) -> Option<Scenario>] = &[
        // No clients of locks and transactions, or else one fewer.
        |scenario| with_shape_change(scenario, |shape| shape.coordinators = 0),
        |scenario| {
            with_shape_change(scenario, |shape| shape.coordinators = shape.coordinators.saturating_sub(1))
        },
        // No consumer group.
        |scenario| with_shape_change(scenario, |shape| shape.group_members = 0),
        // One client fewer, but at least one.
        |scenario| {
            with_shape_change(scenario, |shape| shape.clients = shape.clients.saturating_sub(1).max(1))
        },
        without_last_node,
        // Unlimited bandwidth, and no scheduling stalls.
        |scenario| {
            with_shape_change(scenario, |shape| {
                shape.link_kbits = 0;
                shape.stall_micros = 0;
            })
        },
        // Fewer optional activities.
        |scenario| {
            with_shape_change(scenario, |shape| {
                shape.rest = None; // No pause of the workload.
                shape.tidies = false; // No compaction while idle.
                shape.has_hasty_producer = false; // No producer with a short timeout.
                shape.records_flights = false; // No flight recorder.
            })
        },
        // No unusual use of the library.
        |scenario| {
            with_shape_change(scenario, |shape| {
                shape.blunders = false; // No invalid requests.
                shape.adds_by_hand = false; // No node that an operator adds.
                shape.gossips_at_wildcard = false; // No gossip address of `0.0.0.0`.
            })
        },
        // No node at a distant site.
        |scenario| with_shape_change(scenario, |shape| shape.distance = 0),
        // No host that exceeds the connection limits.
        |scenario| with_shape_change(scenario, |shape| shape.has_noisy_neighbor = false),
        // The state machine implements its optional methods.
        |scenario| with_shape_change(scenario, |shape| shape.has_default_methods = false),
        // No clients that make random API calls.
        |scenario| with_shape_change(scenario, |shape| shape.explorers = 0),
        // No operator that polls the cluster's health.
        |scenario| with_shape_change(scenario, |shape| shape.is_monitored = false),
        // No program that shuts its client down under load.
        |scenario| with_shape_change(scenario, |shape| shape.has_embedder = false),
        // No election priorities.
        |scenario| with_shape_change(scenario, |shape| shape.has_priorities = false),
        // No online backups.
        |scenario| with_shape_change(scenario, |shape| shape.backs_up = false),
        // Certificates never expire.
        |scenario| with_shape_change(scenario, |shape| shape.certificate_seconds = 0),
        // No client that loses its access for a while.
        |scenario| with_shape_change(scenario, |shape| shape.suspends_access = false),
        // No changes of permissions.
        |scenario| with_shape_change(scenario, |shape| shape.restricts = false),
        // The default limits of the library.
        |scenario| {
            with_shape_change(scenario, |shape| {
                shape.knobs.clear();
                shape.record_limits = None;
            })
        },
    ];

    fn faults(&self) -> &[Window] {
        &self.faults
    }

    fn faults_mut(&mut self) -> &mut Vec<Window> {
        &mut self.faults
    }

    /// Checks that a smaller cluster can still survive the faults.
    fn is_within_fault_budget(&self) -> bool {
        let removes_all_voters = |window: &Window| {
            // Only a joint change removes several voters at once.
            let removed_count =
                if let Fault::JointRemoval { nodes } = &window.fault { nodes.len() } else { 0 };
            to_u64(removed_count) >= self.shape.initial_member_count()
        };
        if self.faults.iter().any(removes_all_voters) {
            return false;
        }
        // A node is lost for good if its disk is damaged, or if its fault lasts beyond the phase with faults.
        let mut lost_nodes = damaged_nodes(&self.faults);
        for window in &self.faults {
            let is_permanent = window.ends > self.shape.faults_until;
            if is_permanent && !window.fault.kind().is_graceful() {
                lost_nodes.extend(window.fault.victims());
            }
        }
        let removed_voter_count = removed_voter_count_max(&self.faults);
        let lost_nodes_max = tolerated_loss_count(&self.shape, removed_voter_count);
        lost_nodes.len() <= lost_nodes_max
    }
}

/// Returns the scenario with `change` applied to its shape, or `None` if that changes nothing.
fn with_shape_change(scenario: &Scenario, change: impl FnOnce(&mut Shape)) -> Option<Scenario> {
    let mut smaller = scenario.clone();
    change(&mut smaller.shape);
    (smaller != *scenario).then_some(smaller)
}

/// Returns the scenario without the node with the highest ID, and without the faults that involve that node.
fn without_last_node(scenario: &Scenario) -> Option<Scenario> {
    if scenario.shape.nodes <= 1 {
        return None;
    }
    let last_node_id = scenario.shape.nodes;
    let mut smaller = scenario.clone();
    smaller.shape.nodes -= 1;
    // The nodes that join later (`newcomers`) have the highest IDs. The last of them join a recovered cluster (`successors`).
    smaller.shape.newcomers = smaller.shape.newcomers.saturating_sub(1);
    smaller.shape.successors = smaller.shape.successors.saturating_sub(1);
    smaller.faults.retain(|window| !window.fault.nodes().contains(&last_node_id));
    Some(smaller)
}
