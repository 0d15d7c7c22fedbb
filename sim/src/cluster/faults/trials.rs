//! Plans the runs in a [liveness mode](Trial), and those in which a cluster is idle.

use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::{Seed, Stream};

use super::operations::Plan;
use super::targeted::add_targeted_faults;
use super::{budget, damaged_nodes, voters_taken};
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::{Program, Traffic, Trial, WorkloadPause};
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::{SLOW_LOOKUP_MS, Shape};
use crate::kit::faults::{Ailment, Fault, FaultKind, Window};
use crate::kit::runtime::choice::{below, pick};

/// ID of the first of these faults.
const FIRST_FAULT_ID: u64 = 4000;
/// Time between the bursts of random faults and the start of the lasting faults, in milliseconds.
const LASTING_FAULT_DELAY_MS: u64 = 2000;
/// Time after the bursts by which the lasting faults have taken effect, in milliseconds.
const FAULT_PHASE_EXTENSION_MS: u64 = 6000;
/// Times for which the healthy quorum is checked, in milliseconds. A run draws one.
const CHECK_DURATIONS_MS: [u64; 5] = [6000, 6000, 6000, 6000, LONG_CHECK_MS];
/// A time that exceeds the 30 s of a node's longest timers.
const LONG_CHECK_MS: u64 = 32_000;
/// Time by which a cluster without faults has formed, in milliseconds.
const FORMED_BY_MS: u64 = 4000;
/// Time without commands, in milliseconds. The sessions of the clients expire in its first five seconds.
const IDLE_MS: u64 = 17_000;

/// Completes the plan of a run of this kind, after all its other faults.
pub fn finish_plan(
    run_kind: Kind,
    root_seed: Seed,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    let forbids_targeted_faults = faults.iter().any(|window| {
        use FaultKind::{Ailment, Divergence, WrongFounder};
        matches!(window.fault.kind(), Ailment | Divergence | WrongFounder)
    });
    let has_targeted_faults = !matches!(run_kind, Kind::Graceful | Kind::Operation)
        && !shape.is_large()
        && !forbids_targeted_faults;
    if has_targeted_faults && world == WorldKind::Pure {
        add_targeted_faults(&mut root_seed.stream("strikes", 0), shape, faults);
    }
    let rng = &mut root_seed.stream("trial", 0);
    if run_kind == Kind::Lasting {
        plan_lasting_run(rng, world, shape, faults);
    } else if run_kind == Kind::Graceful {
        plan_graceful_run(rng, shape, faults);
    } else if run_kind == Kind::Short && rng.chance(1, 12) {
        add_idle_period(rng, shape, faults);
    }
}

/// Lets faults of a minority last while the other nodes must serve.
fn plan_lasting_run(rng: &mut Stream, world: WorldKind, shape: &mut Shape, faults: &mut Vec<Window>) {
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    plan.ensure_initial_members(3);
    plan.enter_liveness_mode(Trial::Lasting);
    // The number of further nodes that can fail without the loss of the quorum.
    let spare_node_count = |plan: &Plan<'_>| {
        let budget = budget(plan.shape, voters_taken(plan.faults.iter()));
        budget.saturating_sub(damaged_nodes(plan.faults.iter()).len())
    };
    if spare_node_count(&plan) == 0 {
        plan.remove_node_losses();
    }
    let damaged_node_ids = damaged_nodes(plan.faults.iter());
    let mut healthy_nodes: Vec<u64> =
        (1..=plan.shape.nodes).filter(|node| !damaged_node_ids.contains(node)).collect();
    let start_ms = plan.shape.faults_until + LASTING_FAULT_DELAY_MS;
    plan.shape.extend_faults(FAULT_PHASE_EXTENSION_MS);
    plan.shape.extend_quorum(plan.shape.service_bound() + pick(plan.rng, &CHECK_DURATIONS_MS));
    plan.shape.pace = *pick(plan.rng, &[1, 4, 4, 4, 4, 4]);
    let has_three_or_five_voters = matches!(plan.shape.nodes, 3 | 5) && plan.shape.newcomers == 0;
    if plan.shape.on_disk.is_some()
        && has_three_or_five_voters
        && damaged_node_ids.is_empty()
        && plan.rng.chance(3, 4)
    {
        return plan.lose_leader_during_fetch(start_ms);
    }
    // The diagnosis of a gray failure is checked without other faults.
    if world == WorldKind::Pure && damaged_node_ids.is_empty() && plan.rng.chance(1, 5) {
        let node = *pick(plan.rng, &healthy_nodes);
        return plan.add_gray_failure(node, start_ms);
    }
    let faulty_count_max = to_u64(spare_node_count(&plan));
    for _ in 0..plan.rng.between(1, faulty_count_max + 1) {
        let node = healthy_nodes.remove(below(plan.rng, healthy_nodes.len()));
        plan.add_lasting_fault(world, node, start_ms);
    }
}

/// Replaces the faults by a graceful procedure and some transfers of the leadership.
fn plan_graceful_run(rng: &mut Stream, shape: &mut Shape, faults: &mut Vec<Window>) {
    use FaultKind::{RollingRestart, RollingUpgrade, ScaleDown, ScaleUp};
    faults.clear();
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    let procedure = *pick(plan.rng, &[RollingRestart, RollingRestart, RollingUpgrade, ScaleUp, ScaleDown]);
    plan.enter_liveness_mode(Trial::Graceful);
    let shape = &mut *plan.shape;
    let formed_ms = FORMED_BY_MS + if shape.slow_names { 3 * SLOW_LOOKUP_MS } else { 0 };
    shape.end_faults_at(formed_ms);
    shape.rest = None;
    // A scheduled upgrade kills the nodes, which is not graceful.
    shape.upgrade_at = 0;
    if procedure != RollingUpgrade && shape.program != Program::Map {
        shape.program = Program::Ledger;
    }
    // `add_maintenance` switches the CA rotation off. It is restored unless a node joins, whose token is for the first CA.
    let rotates_ca = shape.renews_certificates && procedure != ScaleUp;
    plan.add_maintenance(procedure);
    plan.shape.renews_certificates = rotates_ca;
    for _ in 0..plan.rng.below(3) {
        let node = plan.random_node();
        let start_ms = formed_ms + plan.rng.below(3000);
        plan.add(start_ms, start_ms + 500, Fault::HandOver { node });
    }
}

/// Keeps all commands away while a long session is open, and then restarts all nodes.
fn add_idle_period(rng: &mut Stream, shape: &mut Shape, faults: &mut Vec<Window>) {
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    let idle_start_ms = plan.shape.faults_until;
    plan.shape.extend_faults(IDLE_MS + 1000);
    plan.shape.rest =
        Some(WorkloadPause { traffic: Traffic::Log, from: idle_start_ms, until: plan.shape.faults_until });
    plan.shape.has_long_session = true;
    plan.shape.knobs.remove(&Knob::Sessions);
    for node in 1..=plan.shape.nodes {
        let downtime_ms = plan.rng.between(50, 900);
        plan.add(idle_start_ms + IDLE_MS, idle_start_ms + IDLE_MS + downtime_ms, Fault::Restart { node });
    }
}

impl Plan<'_> {
    /// Gives the nodes timeouts that suit their hosts, so that one without a fault is healthy.
    fn enter_liveness_mode(&mut self, trial: Trial) {
        let shape = &mut *self.shape;
        shape.trial = Some(trial);
        if !shape.has_defaults {
            shape.election_min += 200;
            shape.election_max += 300;
            shape.heartbeat += 35;
        }
        let has_frequent_slow_writes = shape.slow_write_in < 20;
        shape.slow_write = shape.slow_write.min(if has_frequent_slow_writes { 100 } else { 400 });
        shape.knobs.remove(&Knob::Sessions);
    }

    /// Gives a node a lasting fault. It is often the leader when that begins, or is made the leader afterwards.
    fn add_lasting_fault(&mut self, world: WorldKind, node: u64, start_ms: u64) {
        let other_node = (node + self.rng.below(self.shape.nodes - 1)) % self.shape.nodes + 1;
        // Only the pure world has the choices from 8 on: disks that fill, and slow state machines.
        let choice_count = if world == WorldKind::Pure { 14 } else { 8 };
        let fault = match self.rng.below(choice_count) {
            0 => Fault::Isolation { node },
            1 => Fault::Partition { island: vec![node] },
            2 => {
                if self.rng.chance(1, 2) {
                    self.shape.has_priorities = true;
                }
                Fault::OneWay { from: node, to: other_node }
            }
            3 => Fault::Pause { node },
            4 => Fault::Restart { node },
            5 => Fault::FullDisk { node },
            6 | 7 => Fault::SlowSync { node, most: *pick(self.rng, &[300, 1500, 8000]) },
            8..11 => {
                self.ensure_large_records();
                Fault::DiskFills { node }
            }
            _ => self.prepare_slow_machine(node, start_ms),
        };
        self.add(start_ms, self.shape.quorum_until, fault);
        self.maybe_transfer_leadership_to(node, start_ms);
    }

    /// Often makes a node the leader just before its fault begins, and again just before the quorum is checked.
    fn maybe_transfer_leadership_to(&mut self, node: u64, start_ms: u64) {
        for transfer_ms in [start_ms - 1000, self.shape.faults_until - 1000] {
            if self.rng.chance(2, 3) {
                self.add(transfer_ms, transfer_ms + 900, Fault::HandOver { node });
            }
        }
    }

    /// Returns the fault that slows a state machine down. In two of three cases, its node restarts and has to replay its whole log.
    fn prepare_slow_machine(&mut self, node: u64, start_ms: u64) -> Fault {
        self.shape.offloads = true;
        if self.rng.chance(2, 3) {
            self.shape.snapshot_entries = 100_000;
            self.shape.snapshot_bytes = 0;
            self.add(start_ms, start_ms + 300, Fault::Restart { node });
        }
        let command_ms = *pick(self.rng, &[30, 200, 700]);
        let query_ms = *pick(self.rng, &[1, 100, 3500]);
        Fault::SlowMachine { node, command: command_ms, query: query_ms }
    }

    fn add_gray_failure(&mut self, node: u64, start_ms: u64) {
        let single_node_failures = Ailment::ALL.into_iter().filter(|failure| *failure != Ailment::SlowDisks);
        let failure = *pick(self.rng, &single_node_failures.collect::<Vec<_>>());
        // Nodes take long to be sure of a diagnosis, so the check is extended to `LONG_CHECK_MS`.
        let check_start_ms = self.shape.faults_until + self.shape.service_bound();
        self.shape.extend_quorum(check_start_ms + LONG_CHECK_MS - self.shape.quorum_until);
        self.shape.cancel_upgrade();
        if failure == Ailment::ClosedGossipPort {
            self.shape.gossip_period = 200;
        }
        self.add(start_ms, self.shape.quorum_until, Fault::Ailment { node, what: failure });
        self.maybe_transfer_leadership_to(node, start_ms);
    }

    /// Slows all disks down after the other faults, for long enough that the nodes diagnose it. No quorum is healthy meanwhile.
    pub(super) fn add_slow_disks(&mut self, node: u64) {
        self.shape.upgrade_at = 0;
        self.shape.rest = None;
        let start_ms = self.shape.faults_until + LASTING_FAULT_DELAY_MS;
        let duration_ms = 20 * (self.shape.election_max + self.shape.election_min);
        self.shape.extend_faults(LASTING_FAULT_DELAY_MS + duration_ms);
        self.add(start_ms, start_ms + duration_ms - 1, Fault::Ailment { node, what: Ailment::SlowDisks });
    }
}
