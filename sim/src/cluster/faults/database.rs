//! Puts the state of a share of the runs on disk, and adds the faults of a database to a plan.

use rivven_cluster::knobs::Knob;
use rivven_cluster::rng::Stream;

use super::operations::Plan;
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::{OnDisk, Program};
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::Shape;
use crate::kit::faults::{Fault, FaultKind, Substitute, Window};
use crate::kit::runtime::choice::pick;

/// ID of the first of these faults.
const FIRST_ID: u64 = 3000;

/// Decides whether the built-in ledger is on disk, and with which limits.
pub fn add_database(
    kind: Kind,
    stream: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    // Only a snapshot in memory can be unreadable.
    let is_in_memory = faults.iter().any(|window| window.fault.kind() == FaultKind::UnreadableState);
    if !stream.chance(1, 3) || shape.program == Program::Map || kind == Kind::Large || is_in_memory {
        return;
    }
    let journal_bytes = *pick(stream, &[0, 0, 2000, 1 << 30]);
    shape.on_disk = Some(OnDisk { journal_bytes, transfer_rate: *pick(stream, &[20_000, 1 << 30]) });
    shape.offloads = true;
    if stream.chance(2, 3) {
        // A copy of the ledger then takes several pieces.
        shape.snapshot_part_bytes = shape.snapshot_part_bytes.min(100);
    }
    shape.set_knob(Knob::BatchBytes, *pick(stream, &[1, 200, 60_000]));
    shape.set_knob(Knob::UnsyncedBytes, *pick(stream, &[1, 1, 500, 60_000]));
    let is_plain = matches!(kind, Kind::Short | Kind::Lasting | Kind::Long | Kind::Redb)
        && faults.iter().all(|window| {
            !window.fault.kind().is_operation() || window.fault.kind() == FaultKind::SlowMachine
        });
    if world != WorldKind::Pure || !is_plain || shape.founders() < 3 || stream.chance(1, 3) {
        return;
    }
    let mut plan = Plan::new(stream, shape, faults).numbered_from(FIRST_ID);
    plan.need_all_nodes();
    for _ in 0..2 {
        let node = plan.stream.between(1, plan.shape.nodes + 1);
        let (begins, ends) = plan.period(4000);
        let by = *pick(plan.stream, &[Substitute::Empty, Substitute::Stale, Substitute::Foreign]);
        plan.add(begins, ends, Fault::WrongDatabase { node, by });
    }
}
