//! Plans the runs in a liveness mode, and those in which a cluster is idle.
//!
//! In a liveness mode, or [`Trial`], every call must succeed. The *fault phase* of a run ends at `faults_until`. In the
//! *quorum phase*, which ends at `quorum_until`, a minority has *lasting faults* while the other nodes must serve. Times are
//! in milliseconds from the start of the run. A [`Shape`] is the configuration of a run, and a [`Window`] is a fault with its
//! start and end.

use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::{Seed, Stream};

use super::operations::{FAST_GOSSIP_PERIOD_MS, Plan};
use super::targeted::add_targeted_faults;
use super::{damaged_nodes, removed_voter_count_max, tolerated_loss_count};
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::{Program, Traffic, Trial, WorkloadPause};
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::{DISABLED, LIBRARY_DEFAULT, SLOW_LOOKUP_MS, Shape};
use crate::kit::faults::{Ailment, Fault, FaultKind, Window};
use crate::kit::runtime::choice::{below, pick};

/// ID of the first fault that this module adds.
const FIRST_FAULT_ID: u64 = 4000;
/// Time between the bursts of random faults and the start of the lasting faults, in milliseconds.
const LASTING_FAULT_DELAY_MS: u64 = 2000;
/// Time by which the fault phase is extended, so that the lasting faults take effect before it ends, in milliseconds.
const FAULT_PHASE_EXTENSION_MS: u64 = 6000;
/// Durations for which the healthy quorum is checked, in milliseconds. A run draws one, so one in five is long.
const CHECK_DURATIONS_MS: [u64; 5] = [6000, 6000, 6000, 6000, LONG_CHECK_MS];
/// A time that exceeds the 30 s of a node's longest timers.
const LONG_CHECK_MS: u64 = 32_000;
/// Time by which a cluster without faults has formed, in milliseconds.
const FORMED_BY_MS: u64 = 4000;
/// Time without commands, in milliseconds. The sessions of the clients expire in its first five seconds.
const IDLE_MS: u64 = 17_000;

/// Adds the last faults of a plan: the targeted ones, and those of a liveness mode or an idle period.
pub fn add_final_faults(
    run_kind: Kind,
    root_seed: Seed,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    // The checks of these faults need a cluster that no other fault disturbs.
    let needs_undisturbed_cluster = faults.iter().any(|window| {
        matches!(window.fault.kind(), FaultKind::Ailment | FaultKind::Divergence | FaultKind::WrongFounder)
    });
    let kind_allows_targeted_faults = !matches!(run_kind, Kind::Graceful | Kind::Operation);
    if kind_allows_targeted_faults
        && !shape.is_large()
        && !needs_undisturbed_cluster
        && world == WorldKind::Pure
    {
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
    if plan.tolerated_failure_count() == 0 {
        plan.remove_node_loss_faults();
    }
    let damaged_node_ids = damaged_nodes(plan.faults.iter());
    let mut healthy_nodes: Vec<u64> =
        (1..=plan.shape.nodes).filter(|node| !damaged_node_ids.contains(node)).collect();
    let start_ms = plan.shape.faults_until + LASTING_FAULT_DELAY_MS;
    plan.shape.extend_fault_phase(FAULT_PHASE_EXTENSION_MS);
    // The quorum gets time to recover before it is checked.
    let recovery_ms = plan.shape.recovery_bound_ms();
    let check_ms = *pick(plan.rng, &CHECK_DURATIONS_MS);
    plan.shape.extend_quorum_phase(recovery_ms + check_ms);
    // `pace` multiplies the clients' pauses between calls during the check.
    plan.shape.pace = *pick(plan.rng, &[1, 4, 4, 4, 4, 4]);
    let has_joining_nodes = plan.shape.newcomers > 0;
    let has_three_or_five_voters = matches!(plan.shape.nodes, 3 | 5) && !has_joining_nodes;
    let has_state_machine_on_disk = plan.shape.on_disk.is_some();
    if has_state_machine_on_disk
        && has_three_or_five_voters
        && damaged_node_ids.is_empty()
        && plan.rng.chance(3, 4)
    {
        plan.lose_leader_during_fetch(start_ms);
        return;
    }
    // The diagnosis of a gray failure is checked without other faults.
    if world == WorldKind::Pure && damaged_node_ids.is_empty() && plan.rng.chance(1, 5) {
        let node = *pick(plan.rng, &healthy_nodes);
        plan.add_gray_failure(node, start_ms);
        return;
    }
    let faulty_count_max = to_u64(plan.tolerated_failure_count());
    let faulty_count = plan.rng.between(1, faulty_count_max + 1);
    for _ in 0..faulty_count {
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
    let dns_delay_ms = if shape.slow_names { 3 * SLOW_LOOKUP_MS } else { 0 };
    let formed_ms = FORMED_BY_MS + dns_delay_ms;
    shape.end_faults_at(formed_ms);
    shape.cancel_workload_pause();
    // A scheduled upgrade kills the nodes, which is not graceful.
    shape.upgrade_at = DISABLED;
    // If nothing upgrades the nodes, their state machine (the ledger) must start at its latest release.
    if procedure != RollingUpgrade && shape.has_ledger() {
        shape.program = Program::Ledger;
    }
    // `add_maintenance` switches the rotation of the certificate authority (CA) off. It is switched back on, unless a node
    // joins: its token is valid only for the first CA.
    let rotates_ca = shape.renews_certificates && procedure != ScaleUp;
    plan.add_maintenance(procedure);
    plan.shape.renews_certificates = rotates_ca;
    let transfer_count = plan.rng.below(3);
    for _ in 0..transfer_count {
        let node = plan.random_node();
        let start_ms = formed_ms + plan.rng.below(3000);
        plan.add(start_ms, start_ms + 500, Fault::HandOver { node });
    }
}

/// Pauses all commands while a long session is open, and then restarts all nodes.
fn add_idle_period(rng: &mut Stream, shape: &mut Shape, faults: &mut Vec<Window>) {
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    let idle_start_ms = plan.shape.faults_until;
    plan.shape.extend_fault_phase(IDLE_MS + 1000);
    let command_pause =
        WorkloadPause { traffic: Traffic::Log, from: idle_start_ms, until: plan.shape.faults_until };
    plan.shape.rest = Some(command_pause);
    plan.shape.has_long_session = true;
    // A lowered limit on sessions could evict the long one.
    plan.shape.knobs.remove(&Knob::Sessions);
    let restart_ms = idle_start_ms + IDLE_MS;
    for node in 1..=plan.shape.nodes {
        let downtime_ms = plan.rng.between(50, 900);
        plan.add(restart_ms, restart_ms + downtime_ms, Fault::Restart { node });
    }
}

impl Plan<'_> {
    /// Returns the number of further nodes that can fail without the loss of the quorum.
    fn tolerated_failure_count(&self) -> usize {
        let tolerated_count = tolerated_loss_count(self.shape, removed_voter_count_max(self.faults.iter()));
        tolerated_count.saturating_sub(damaged_nodes(self.faults.iter()).len())
    }

    /// Sets the liveness mode. Lengthens the timeouts and shortens the slow writes, so that a node without a fault is
    /// healthy.
    fn enter_liveness_mode(&mut self, trial: Trial) {
        let shape = &mut *self.shape;
        shape.trial = Some(trial);
        // The timeouts of production (`has_defaults`) are long enough.
        if !shape.has_defaults {
            shape.election_min += 200;
            shape.election_max += 300;
            shape.heartbeat += 35;
        }
        // One in `slow_write_in` writes is slow, and takes up to `slow_write` milliseconds.
        let has_frequent_slow_writes = shape.slow_write_in < 20;
        let slow_write_ms_max = if has_frequent_slow_writes { 100 } else { 400 };
        shape.slow_write = shape.slow_write.min(slow_write_ms_max);
        // A lowered limit on sessions would make calls fail.
        shape.knobs.remove(&Knob::Sessions);
    }

    /// Gives a node a lasting fault, and often makes that node the leader.
    fn add_lasting_fault(&mut self, world: WorldKind, node: u64, start_ms: u64) {
        // Any node except this one: the IDs after `node`, wrapping around.
        let other_node = (node + self.rng.below(self.shape.nodes - 1)) % self.shape.nodes + 1;
        // The width of an arm is the weight of its fault. Only the pure world supports the last two arms.
        let choice_count = if world == WorldKind::Pure { 14 } else { 8 };
        let fault = match self.rng.below(choice_count) {
            0 => Fault::Isolation { node },
            1 => Fault::Partition { island: vec![node] },
            2 => {
                // In half of the cases, the nodes also get different priorities for the leadership.
                if self.rng.chance(1, 2) {
                    self.shape.has_priorities = true;
                }
                Fault::OneWay { from: node, to: other_node }
            }
            3 => Fault::Pause { node },
            4 => Fault::Restart { node },
            5 => Fault::FullDisk { node },
            6 | 7 => {
                let sync_ms_max = *pick(self.rng, &[300, 1500, 8000]);
                Fault::SlowSync { node, most: sync_ms_max }
            }
            8..11 => {
                self.ensure_large_records();
                Fault::DiskFills { node }
            }
            // 11..14
            _ => self.prepare_slow_state_machine(node, start_ms),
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

    /// Returns the fault that slows a state machine down. In two of three cases, its node restarts and has to replay
    /// its whole log.
    fn prepare_slow_state_machine(&mut self, node: u64, start_ms: u64) -> Fault {
        // The fault affects only a state machine that runs off the node's task.
        self.shape.offloads = true;
        if self.rng.chance(2, 3) {
            // No run reaches these thresholds, so the log is never compacted.
            self.shape.snapshot_entries = 100_000;
            self.shape.snapshot_bytes = LIBRARY_DEFAULT;
            self.add(start_ms, start_ms + 300, Fault::Restart { node });
        }
        let command_ms = *pick(self.rng, &[30, 200, 700]);
        let query_ms = *pick(self.rng, &[1, 100, 3500]);
        Fault::SlowMachine { node, command: command_ms, query: query_ms }
    }

    /// Gives a node a gray failure, or [`Ailment`]: it keeps running but is impaired, which the cluster must diagnose.
    fn add_gray_failure(&mut self, node: u64, start_ms: u64) {
        let single_node_ailments: Vec<Ailment> =
            Ailment::ALL.into_iter().filter(|ailment| *ailment != Ailment::SlowDisks).collect();
        let ailment = *pick(self.rng, &single_node_ailments);
        // Nodes take long to be sure of a diagnosis, so the check is extended to `LONG_CHECK_MS`.
        let check_start_ms = self.shape.faults_until + self.shape.recovery_bound_ms();
        let check_end_ms = check_start_ms + LONG_CHECK_MS;
        self.shape.extend_quorum_phase(check_end_ms - self.shape.quorum_until);
        self.shape.cancel_upgrade();
        if ailment == Ailment::ClosedGossipPort {
            self.shape.gossip_period = FAST_GOSSIP_PERIOD_MS;
        }
        self.add(start_ms, self.shape.quorum_until, Fault::Ailment { node, what: ailment });
        self.maybe_transfer_leadership_to(node, start_ms);
    }

    /// Slows all disks down after the other faults, for long enough that the nodes diagnose it.
    ///
    /// No quorum is healthy meanwhile, so this extends the fault phase. Every `Ailment` names a `node`, but this one
    /// hits all.
    pub(super) fn add_slow_disks(&mut self, node: u64) {
        self.shape.upgrade_at = DISABLED;
        self.shape.cancel_workload_pause();
        let start_ms = self.shape.faults_until + LASTING_FAULT_DELAY_MS;
        // This is 40 times the mean of the shortest and the longest election timeout.
        let duration_ms = 20 * (self.shape.election_max + self.shape.election_min);
        self.shape.extend_fault_phase(LASTING_FAULT_DELAY_MS + duration_ms);
        // The fault ends just before the fault phase does.
        let end_ms = start_ms + duration_ms - 1;
        self.add(start_ms, end_ms, Fault::Ailment { node, what: Ailment::SlowDisks });
    }
}
