//! Plans the targeted faults ([`Fault::Strike`]).
//!
//! A [`Transition`] is a short activity of a cluster, such as a snapshot transfer, that a fault at a random time rarely
//! hits. A targeted fault waits for one, and hits at a chosen step of it.

use rivven_cluster::rng::Stream;

use super::operations::Plan;
use crate::cluster::scenario::shape::Shape;
use crate::kit::faults::{Fault, FaultKind, Transition, Victim, Window};
use crate::kit::runtime::choice::pick;

/// ID of the first targeted fault.
const FIRST_FAULT_ID: u64 = 5000;
/// Time before which no targeted fault occurs, in milliseconds.
const EARLIEST_START_MS: u64 = 1500;
/// Highest number of entries between two snapshots with which a run is long enough to take one.
const REACHABLE_SNAPSHOT_ENTRIES: u64 = 300;

/// Aims some faults at the transitions that the run can have. They also occur while an operator follows a procedure.
pub(super) fn add_targeted_faults(rng: &mut Stream, shape: &mut Shape, faults: &mut Vec<Window>) {
    let has_fault = |kind: FaultKind| faults.iter().any(|window| window.fault.kind() == kind);
    let has_joining_nodes = shape.newcomers > 0;
    let has_joins =
        has_joining_nodes || has_fault(FaultKind::ScaleUp) || has_fault(FaultKind::VolumeReplacement);
    let has_procedure = faults.iter().any(|window| window.fault.kind().is_procedure());
    let takes_snapshots = shape.snapshot_entries <= REACHABLE_SNAPSHOT_ENTRIES;
    // Each transition, and whether this run can have it.
    let transitions = [
        (Transition::Snapshot, takes_snapshots),
        (Transition::Transfer, has_joins || takes_snapshots),
        (Transition::Join, has_joins),
        (Transition::Backup, shape.backs_up),
        (Transition::Repair, has_fault(FaultKind::Decay)),
        (Transition::Upgrade, shape.has_upgrade()),
        (Transition::HandOver, has_procedure || has_fault(FaultKind::HandOver)),
        (Transition::Fetch, shape.on_disk.is_some()),
    ];
    // A procedure continues after the fault phase, until the end of the quorum phase.
    let end_ms = if has_procedure { shape.quorum_until } else { shape.faults_until - 1 };
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    for (transition, is_possible) in transitions {
        if !is_possible {
            continue;
        }
        // A fetch gets more faults, because it is rare and must resume after each interruption.
        let fault_count_max = if transition == Transition::Fetch { 11 } else { 2 };
        let fault_count = plan.rng.below(fault_count_max + 1);
        for _ in 0..fault_count {
            // Drawing the bound first favors the early steps, which even a short transition reaches.
            let step_bound = *pick(plan.rng, &[1, 4, 16]);
            let step = plan.rng.below(step_bound);
            let victim = *pick(plan.rng, &[Victim::Node, Victim::Peer, Victim::Leader, Victim::Message]);
            let start_ms = plan.rng.between(EARLIEST_START_MS, plan.shape.faults_until / 2);
            plan.add(start_ms, end_ms, Fault::Strike { transition, step, victim });
        }
    }
}
