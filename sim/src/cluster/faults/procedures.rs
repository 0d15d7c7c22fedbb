//! Adds maintenance to a fault plan: the procedures of the operations manual, and faults that last until an operator or a
//! repair ends them.
//!
//! A procedure starts at the beginning of its window, or when the one before it is done, and takes as long as the cluster
//! needs. The run continues until all of them are done.
//!
//! Half of the procedures start during the other faults. A host that joins with a token gets a new node ID, and may
//! reuse the address of a member. Times are in milliseconds from the start of the run.
//!
//! | Kind | What happens |
//! |---|---|
//! | `rolling-restart` | Each node is shut down gracefully as soon as `rivven-cluster health --can-stop` allows it, and started again. A client that was given only that node must find the others. |
//! | `rolling-upgrade` | Each node is restarted with the new library and application, and the feature level is raised. |
//! | `volume-replacement` | One or two hosts lose their volumes, one after the other, and join again. Sometimes the new node is lost, too, or the old one has the only copy of a partition. |
//! | `scale-up` | A new host joins, and the partitions are rebalanced. Its token must not admit another node. Sometimes an earlier join is cancelled first. |
//! | `scale-down` | A node is drained and removed. |
//! | `decay` | Records, the headers of their writes and snapshots are damaged on several running nodes, and at the end the snapshots of all. Each record stays intact on one node, or on two if another fault can remove a copy. Damage is undone in two cases: a reassignment has removed the last intact copy, or a node cannot start because it has not replaced a damaged snapshot or header yet. |
//! | `disk-fills` | The disks of several nodes fill up with records, and retention must free space. |
//! | `unreadable-state` | For a while, the application cannot decode its own snapshots. No node may save one. |
//! | `divergence` | The state machine of one node returns wrong results, or silently changes a large state. Some node must report it. |
//! | `ailment` | All disks are slow. In a run of the kind `lasting`, one node instead has a hung disk, NAT, a closed gossip port or a stale DNS record, or gets no entries. |

use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Stream;

use super::operations::{ALL_JOINED_BY_MS, Plan};
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::{Program, RecordLimits};
use crate::cluster::scenario::kind::VARIANT_COUNT;
use crate::cluster::scenario::shape::{DISABLED, LIBRARY_DEFAULT, NEVER_MS, Shape, Store};
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::below;

/// Time that one procedure may take, in milliseconds.
const PROCEDURE_MS_MAX: u64 = 90_000;
/// Time within which the wrong results of a member must be reported, in milliseconds.
const DIVERGENCE_REPORT_MS_MAX: u64 = 4500;
/// Time for which a member must be silent before a joining node replaces it, in milliseconds.
const SHORT_SILENCE_MS: u64 = 2000;
/// The same time in the other half of the runs, where it is much longer than a join.
const LONG_SILENCE_MS: u64 = 6000;
/// The value of `Shape::upgrade_at` with which no schedule upgrades the nodes, but an operator does.
const UPGRADE_BY_OPERATOR: u64 = NEVER_MS;

/// The kinds of maintenance. A run with several kinds performs them in this order.
const MAINTENANCE_KINDS: [FaultKind; 10] = [
    FaultKind::RollingUpgrade,
    FaultKind::ScaleUp,
    FaultKind::RollingRestart,
    FaultKind::VolumeReplacement,
    FaultKind::ScaleDown,
    FaultKind::Decay,
    FaultKind::UnreadableState,
    FaultKind::DiskFills,
    FaultKind::Divergence,
    FaultKind::Ailment,
];

/// Number of the first [`MAINTENANCE_KINDS`] that can be combined. The others need a period without other faults, which
/// would leave too few faults in a run.
const COMBINABLE_KIND_COUNT: usize = 7;
/// Number of kinds of maintenance in a run that combines them.
const KINDS_PER_COMBINED_RUN: usize = 3;

/// Adds one kind of maintenance, and adapts the shape, which holds the settings of the run, to it.
///
/// `variant` selects the kind. It is a number below [`VARIANT_COUNT`] that the seed determines.
pub fn add_maintenance(
    variant: u64,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    let kinds: Vec<FaultKind> =
        MAINTENANCE_KINDS.into_iter().filter(|kind| kind.is_supported_in(world)).collect();
    // Each kind gets an equal share of the variants.
    let kind_index = variant * to_u64(kinds.len()) / VARIANT_COUNT;
    let kind = kinds[to_usize(kind_index)];
    Plan::new(rng, shape, faults).add_maintenance(kind);
}

/// Adds continual partition reassignments and several random kinds of maintenance, and adapts the shape to them.
pub fn add_combined_operations(
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    let mut plan = Plan::new(rng, shape, faults);
    plan.ensure_initial_members(4);
    let start_ms = plan.rng.between(2500, 4000);
    plan.add(start_ms, plan.shape.faults_until - 1, Fault::Reassignments);
    if plan.rng.chance(1, 3) {
        plan.add_mismatched_peer_names();
    }
    let mut kinds: Vec<FaultKind> = MAINTENANCE_KINDS[..COMBINABLE_KIND_COUNT]
        .iter()
        .copied()
        .filter(|kind| kind.is_supported_in(world))
        .collect();
    while kinds.len() > KINDS_PER_COMBINED_RUN {
        let random_index = below(plan.rng, kinds.len());
        kinds.remove(random_index);
    }
    for kind in kinds {
        plan.add_maintenance(kind);
    }
}

impl Plan<'_> {
    /// Adds one of the [`MAINTENANCE_KINDS`], and switches off the features that would interfere with it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only the divergence is left")]
    pub(super) fn add_maintenance(&mut self, kind: FaultKind) {
        // Three members must remain after a scale-down.
        let member_count_min = if kind == FaultKind::ScaleDown { 4 } else { 3 };
        self.ensure_initial_members(member_count_min);
        self.remove_node_loss_faults();
        self.disable_voter_replacement();
        self.shape.downgrade_at = DISABLED;
        self.shape.renews_certificates = false;
        let node = self.random_node();
        match kind {
            FaultKind::RollingUpgrade => {
                self.shape.upgrade_at = UPGRADE_BY_OPERATOR;
                // Before the upgrade, a full session table would end sessions that are in use.
                self.shape.knobs.remove(&Knob::Sessions);
                self.add_procedure(Fault::RollingUpgrade);
            }
            FaultKind::ScaleUp => self.add_procedure(Fault::ScaleUp),
            FaultKind::RollingRestart => self.add_procedure(Fault::RollingRestart),
            FaultKind::VolumeReplacement => {
                // The parity of the random node doubles as a coin toss.
                let silence_ms = if node.is_multiple_of(2) { LONG_SILENCE_MS } else { SHORT_SILENCE_MS };
                self.shape.set_knob(Knob::ReplacementMillis, silence_ms);
                // One or two nodes with consecutive IDs, which wrap around. The upper bound of `between` is exclusive.
                let replaced_count = self.rng.between(1, 3);
                let node_count = self.shape.nodes;
                let nodes = (0..replaced_count).map(|offset| (node + offset) % node_count + 1).collect();
                self.add_procedure(Fault::VolumeReplacement { nodes });
            }
            FaultKind::ScaleDown => self.add_procedure(Fault::ScaleDown { node }),
            FaultKind::Decay => self.add_decay(),
            FaultKind::DiskFills => self.add_filling_disks(),
            FaultKind::UnreadableState => self.add_unreadable_state(),
            FaultKind::Ailment => self.add_slow_disks(node),
            // Only `FaultKind::Divergence` is left.
            _ => self.add_divergence(node),
        }
    }

    /// Adds a procedure. Half of them start during the other faults, except in a liveness mode (`trial`).
    fn add_procedure(&mut self, fault: Fault) {
        let faults_end_ms = self.shape.faults_until;
        let starts_during_faults = self.rng.chance(1, 2) && self.shape.trial.is_none();
        let start_ms = if starts_during_faults {
            self.rng.between(faults_end_ms / 2, faults_end_ms)
        } else {
            faults_end_ms
        };
        if self.rng.chance(2, 3) {
            self.ensure_partitions();
        }
        // Only the start of the window matters, because a procedure takes as long as it needs.
        self.add(start_ms, start_ms + 1, fault);
        self.shape.extend_quorum_phase(PROCEDURE_MS_MAX);
    }

    /// Ensures that the records are large enough to fill segments.
    pub(super) fn ensure_large_records(&mut self) {
        self.ensure_partitions();
        self.shape.store = Store::Segments;
        self.shape.record_limits = None;
        self.shape.record_bytes_max = 3000;
    }

    /// Damages old records on the disks. The cache of recent records is off, so that reads find the damage.
    fn add_decay(&mut self) {
        self.ensure_large_records();
        self.shape.cancel_workload_pause();
        // `tail_bytes` is the size of that cache. The other limits are too high to matter.
        self.shape.record_limits = Some(RecordLimits {
            tail_bytes: 0,
            answer_bytes: 1_000_000,
            unwritten_bytes: 1_000_000,
            waiting: 8192,
        });
        let faults_end_ms = self.shape.faults_until;
        self.add(faults_end_ms / 2, faults_end_ms - 1, Fault::Decay);
        self.shape.extend_quorum_phase(PROCEDURE_MS_MAX);
    }

    /// Lets records fill the disks of some nodes, for long enough that these restart and work without free space.
    fn add_filling_disks(&mut self) {
        self.ensure_large_records();
        let start_ms = self.rng.between(3000, 5000);
        self.remove_faults_from(start_ms);
        self.shape.cancel_workload_pause();
        self.shape.upgrade_at = DISABLED;
        self.shape.extend_fault_phase(4000);
        let full_node_count = self.rng.between(1, self.shape.nodes + 1);
        for node in 1..=full_node_count {
            self.add(start_ms, self.shape.faults_until - 1, Fault::DiskFills { node });
        }
        self.shape.extend_quorum_phase(PROCEDURE_MS_MAX);
    }

    fn add_unreadable_state(&mut self) {
        // The fault needs the built-in ledger from the start. A rolling upgrade keeps the application that it was drawn
        // with.
        if self.shape.upgrade_at != UPGRADE_BY_OPERATOR {
            self.shape.program = Program::Ledger;
        }
        // Snapshots are frequent, so that some fall into the fault.
        self.shape.snapshot_entries = 30;
        // The flight recorder is off, because its recording cannot be replayed from an undecodable state.
        self.shape.records_flights = false;
        let start_ms = self.rng.between(1500, 3500);
        let end_ms = start_ms + self.rng.between(1500, 3500);
        self.add(start_ms, end_ms, Fault::UnreadableState);
    }

    /// Lets the state machine of a node return wrong results. Removes all other faults, so that the nodes can compare
    /// results.
    fn add_divergence(&mut self, node: u64) {
        let shape = &mut *self.shape;
        shape.program = Program::Ledger;
        shape.upgrade_at = DISABLED;
        shape.retained_entries = 100;
        shape.retained_bytes = LIBRARY_DEFAULT;
        let start_ms = shape.faults_until - DIVERGENCE_REPORT_MS_MAX;
        // A node has no results to compare until it has joined, so the fault is extended by the wait for that.
        let is_joining_node = node > shape.initial_member_count();
        if is_joining_node {
            shape.extend_fault_phase(ALL_JOINED_BY_MS.saturating_sub(start_ms));
        }
        let end_ms = shape.faults_until - 1;
        self.remove_faults_in(0, end_ms);
        self.add(start_ms, end_ms, Fault::Divergence { node });
    }
}
