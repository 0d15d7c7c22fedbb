//! Adds the faults of a user's state machine to a plan: it is slow, it fails, or it is not the same on all nodes.
//!
//! Times are in milliseconds from the start of the run. The *fault phase* ends at `shape.faults_until`.

use rivven_cluster::knobs::Knob;
use rivven_cluster::rng::Stream;

use super::operations::Plan;
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::Program;
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::Shape;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::pick;

/// ID of the first fault that this module adds.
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
    // Only a state machine that implements the optional verification of its snapshots notices that they are unreadable.
    let must_verify_snapshots = faults.iter().any(|window| window.fault == Fault::UnreadableState);
    let may_omit_methods = !must_verify_snapshots && !shape.is_large();
    // A run with the default settings also leaves the optional methods of the state machine to their defaults.
    shape.has_default_methods = shape.has_defaults || (rng.chance(1, 6) && may_omit_methods);
    // An offloaded state machine runs off the node's task, which is the default.
    shape.offloads = rng.chance(1, 2) || shape.has_default_methods;
    // Alarms are the timers of the built-in ledger.
    shape.sets_alarms = rng.chance(1, 2) && shape.program == Program::Ledger;
    // Only the world of sans-IO nodes injects the following faults.
    if world != WorldKind::Pure || shape.is_large() {
        return;
    }
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    if plan.has_fault(FaultKind::Divergence) {
        plan.maybe_make_divergence_silent();
        return;
    }
    if matches!(run_kind, Kind::Short | Kind::Lasting) {
        // Of 24 runs, two get a poison pill, two a failing restore, and one a wrong initial member.
        match plan.rng.below(24) {
            0 | 1 => plan.add_poison_pill(),
            2 | 3 if !plan.shape.has_defaults => plan.add_failing_restore(),
            4 => {
                plan.add_wrong_initial_member();
                return;
            }
            _ => {}
        }
    }
    let forbids_slowdown = plan.has_fault(FaultKind::SplitBrain) || plan.has_fault(FaultKind::Clone);
    if plan.shape.offloads && !forbids_slowdown && plan.rng.chance(1, 2) {
        plan.add_slow_state_machines();
    }
}

impl Plan<'_> {
    fn has_fault(&self, kind: FaultKind) -> bool {
        self.faults.iter().any(|window| window.fault.kind() == kind)
    }

    /// Returns the last millisecond of the fault phase.
    fn last_fault_ms(&self) -> u64 {
        self.shape.faults_until - 1
    }

    /// Draws the start and the end of a period after the cluster has formed, and within the fault phase. It lasts from a
    /// second up to `duration_ms_max`.
    pub(super) fn random_period(&mut self, duration_ms_max: u64) -> (u64, u64) {
        let start_before_ms = self.shape.faults_until - 1500;
        let start_ms = self.rng.between(FORMED_BY_MS, start_before_ms);
        let end_ms = start_ms + self.rng.between(1000, duration_ms_max);
        (start_ms, end_ms.min(self.last_fault_ms()))
    }

    /// Slows the state machines of all nodes down, or those of some.
    fn add_slow_state_machines(&mut self) {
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

    /// Lets a client send a command on which the state machines fail.
    fn add_poison_pill(&mut self) {
        let (start_ms, end_ms) = self.random_period(3000);
        self.add(start_ms, end_ms, Fault::Poison);
    }

    /// Keeps a node down until it needs a snapshot, which its state machine then fails to restore for a while.
    fn add_failing_restore(&mut self) {
        let node = self.random_node();
        // The other nodes compact their logs early, so that the node cannot catch up from them.
        self.shape.snapshot_entries = self.shape.snapshot_entries.min(30);
        self.shape.retained_entries = self.shape.retained_entries.min(2);
        // The node retries two seconds after the first failure, and four after the second. Both fit before the faults end.
        let start_ms = self.shape.faults_until - 7000;
        let restart_ms = start_ms + 1500;
        let failures_end_ms = start_ms + 5000;
        self.add(start_ms, restart_ms, Fault::Restart { node });
        self.add(start_ms, failures_end_ms, Fault::FailingRestore { node });
    }

    /// Starts one initial member with another binary or another initial state while the cluster forms.
    fn add_wrong_initial_member(&mut self) {
        if self.shape.initial_member_count() > 1 {
            // No other fault disturbs the bootstrap, or the second after it.
            self.remove_faults_in(0, FORMED_BY_MS + 1000);
            let node = self.rng.between(1, self.shape.initial_member_count() + 1);
            let has_other_program = self.rng.chance(1, 2);
            self.add(0, FORMED_BY_MS, Fault::WrongFounder { node, has_other_program });
        }
    }

    /// In half of the runs, makes the divergence *silent*: it changes the state of a node, but not its results.
    ///
    /// The state is too large for the frequent comparison between nodes, so the fault lasts longer, and is the only one.
    fn maybe_make_divergence_silent(&mut self) {
        let stays_visible = self.rng.chance(1, 2);
        if stays_visible {
            return;
        }
        self.shape.diverges_silently = true;
        // States above this number of bytes count as large.
        self.shape.set_knob(Knob::ComparedBytes, 200);
        self.shape.snapshot_entries = self.shape.snapshot_entries.max(300);
        self.shape.extend_fault_phase(SILENT_DIVERGENCE_MS);
        let end_ms = self.last_fault_ms();
        self.faults.retain(|window| window.fault.kind() == FaultKind::Divergence);
        for window in self.faults.iter_mut() {
            window.ends = end_ms;
        }
    }
}
