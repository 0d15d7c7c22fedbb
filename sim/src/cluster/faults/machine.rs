//! Adds the faults of a user's state machine to a plan: it is slow, it fails, or it is not the same on all nodes.

use rivven_cluster::knobs::Knob;
use rivven_cluster::rng::Stream;

use super::operations::Plan;
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::Program;
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::Shape;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::pick;

/// ID of the first of these faults.
const FIRST_FAULT_ID: u64 = 2000;
/// Time by which a cluster without faults has formed, in milliseconds.
const FORMED_BY_MS: u64 = 2500;
/// Time for which the state of a node differs silently, in milliseconds. Large states are compared every five seconds.
const SILENT_DIVERGENCE_MS: u64 = 9000;

/// Decides how the state machine runs, and adds its faults.
pub fn add_state_machine_faults(
    run_kind: Kind,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    // Only a state machine that verifies its snapshots notices that they are unreadable.
    let must_verify_snapshots = faults.iter().any(|window| window.fault == Fault::UnreadableState);
    let may_omit_methods = !must_verify_snapshots && !shape.is_large();
    shape.has_default_methods = shape.has_defaults || (rng.chance(1, 6) && may_omit_methods);
    shape.offloads = rng.chance(1, 2) || shape.has_default_methods;
    shape.sets_alarms = rng.chance(1, 2) && shape.program == Program::Ledger;
    if world != WorldKind::Pure || shape.is_large() {
        return;
    }
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    let has_fault = |plan: &Plan<'_>, kind| plan.faults.iter().any(|window| window.fault.kind() == kind);
    if has_fault(&plan, FaultKind::Divergence) {
        return plan.maybe_make_divergence_silent();
    }
    if matches!(run_kind, Kind::Short | Kind::Lasting) {
        match plan.rng.below(24) {
            0 | 1 => plan.add_poison(),
            2 | 3 if !plan.shape.has_defaults => plan.add_failing_restore(),
            4 => return plan.add_wrong_initial_member(),
            _ => {}
        }
    }
    let has_exclusive_operation =
        [FaultKind::SplitBrain, FaultKind::Clone].into_iter().any(|kind| has_fault(&plan, kind));
    if plan.shape.offloads && !has_exclusive_operation && plan.rng.chance(1, 2) {
        plan.add_slow_machines();
    }
}

impl Plan<'_> {
    /// Draws a period of up to `duration_ms_max` milliseconds, after the cluster has formed and before the faults end.
    pub(super) fn random_period(&mut self, duration_ms_max: u64) -> (u64, u64) {
        let start_ms = self.rng.between(FORMED_BY_MS, self.shape.faults_until - 1500);
        let end_ms = start_ms + self.rng.between(1000, duration_ms_max);
        (start_ms, end_ms.min(self.shape.faults_until - 1))
    }

    /// Slows the state machines of all nodes down, or those of some.
    fn add_slow_machines(&mut self) {
        let (start_ms, end_ms) = self.random_period(5000);
        let affects_all_nodes = self.rng.chance(1, 2);
        let command_ms = *pick(self.rng, &[2, 30, 200, 700]);
        let query_ms = *pick(self.rng, &[1, 100, 3500]);
        for node in 1..=self.shape.nodes {
            if affects_all_nodes || self.rng.chance(1, 2) {
                self.add(start_ms, end_ms, Fault::SlowMachine { node, command: command_ms, query: query_ms });
            }
        }
    }

    fn add_poison(&mut self) {
        let (start_ms, end_ms) = self.random_period(3000);
        self.add(start_ms, end_ms, Fault::Poison);
    }

    /// Lets a node miss so much that it needs a snapshot.
    fn add_failing_restore(&mut self) {
        let node = self.random_node();
        self.shape.snapshot_entries = self.shape.snapshot_entries.min(30);
        self.shape.retained_entries = self.shape.retained_entries.min(2);
        // The node waits for two seconds after the first failure, and for four after the second.
        let start_ms = self.shape.faults_until - 7000;
        self.add(start_ms, start_ms + 1500, Fault::Restart { node });
        self.add(start_ms, start_ms + 5000, Fault::FailingRestore { node });
    }

    /// Starts one initial member with another program or another state while the cluster forms.
    fn add_wrong_initial_member(&mut self) {
        if self.shape.initial_members() > 1 {
            self.remove_faults_in(0, FORMED_BY_MS + 1000);
            let node = self.rng.between(1, self.shape.initial_members() + 1);
            let has_other_program = self.rng.chance(1, 2);
            self.add(0, FORMED_BY_MS, Fault::WrongFounder { node, has_other_program });
        }
    }

    /// Makes half of the divergences show only in a state that is too large for the frequent comparison.
    fn maybe_make_divergence_silent(&mut self) {
        if self.rng.chance(1, 2) {
            return;
        }
        self.shape.diverges_silently = true;
        self.shape.set_knob(Knob::ComparedBytes, 200);
        self.shape.snapshot_entries = self.shape.snapshot_entries.max(300);
        self.shape.extend_faults(SILENT_DIVERGENCE_MS);
        let end_ms = self.shape.faults_until - 1;
        self.faults.retain(|window| window.fault.kind() == FaultKind::Divergence);
        for window in self.faults.iter_mut() {
            window.ends = end_ms;
        }
    }
}
