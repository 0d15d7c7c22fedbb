//! Draws the random faults of a run, from the kinds that the shape of its cluster allows.

use std::collections::BTreeSet;

use rivven_cluster::rng::Stream;

use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::shape::{Shape, Store};
use crate::kit::faults::bursts::{Plan, minority_size};
use crate::kit::faults::{FaultKind, Window};

/// Draws the faults of a run, in bursts with pauses between them.
pub fn draw_plan(
    rng: Stream,
    world: WorldKind,
    shape: &Shape,
    excluded_kinds: &BTreeSet<FaultKind>,
) -> Vec<Window> {
    let plan = Plan::new(world, shape.nodes, shape.initial_member_count(), shape.faults_until);
    let mut windows = plan.fill_with_bursts(rng, |kind| kind.can_be_injected_in(world, shape));
    // The plan is filtered at the end, so that leaving out a kind does not change the other faults.
    windows.retain(|window| !excluded_kinds.contains(&window.fault.kind()));
    windows
}

/// Draws the faults of a fuzzer's run until the *tape* of `rng`, the input bytes that determine its draws, is used up.
pub(crate) fn draw_plan_from_tape(mut rng: Stream, shape: &Shape) -> Vec<Window> {
    /// Time without faults at the start and at the end of the run.
    const MARGIN_MS: u64 = 200;
    const FAULT_DURATION_MS_MAX: u64 = 600;

    let mut plan = Plan::new(WorldKind::Pure, shape.nodes, shape.initial_member_count(), shape.faults_until);
    let kinds = plan.burst_kinds(|kind| kind.can_be_injected_in(WorldKind::Pure, shape));
    let mut start_ms = MARGIN_MS;
    while rng.tape_left() > 0 && start_ms < shape.faults_until {
        // One byte of the tape is the delay after the start of the previous fault.
        start_ms += rng.below(256);
        let latest_end_ms = (start_ms + FAULT_DURATION_MS_MAX).min(shape.faults_until - MARGIN_MS);
        plan.add_random_fault(&mut rng, &kinds, start_ms, latest_end_ms);
    }
    plan.windows
}

/// Returns the number of nodes that may be lost permanently without losing the quorum.
///
/// Operators remove or demote `removed_count` initial members. Only the remaining ones count towards the quorum, because
/// other nodes may not have joined yet.
pub fn tolerated_loss_count(shape: &Shape, removed_count: usize) -> usize {
    minority_size(shape.initial_member_count(), removed_count)
}

/// Returns the nodes that never come back under their IDs.
///
/// These are the nodes whose disks are wiped or rolled back, which the cluster rejects. A node with a damaged disk is not
/// among them: it quarantines its store, and joins again.
pub fn lost_nodes<'a>(windows: impl IntoIterator<Item = &'a Window>) -> BTreeSet<u64> {
    let disk_losses = [FaultKind::DiskWiped, FaultKind::OldDisk, FaultKind::FounderEmptied];
    windows
        .into_iter()
        .filter(|window| disk_losses.contains(&window.fault.kind()))
        .filter_map(|window| window.fault.target())
        .collect()
}

impl FaultKind {
    /// Returns whether this world can inject the fault, with the store that the shape uses.
    pub fn can_be_injected_in(self, world: WorldKind, shape: &Shape) -> bool {
        // `Store::Batches` is an in-memory model, which only the pure world has. All other stores write disk blocks.
        let has_blocks = world == WorldKind::Turmoil || shape.store != Store::Batches;
        let has_segments = shape.store == Store::Segments;
        if self.needs_disk_blocks() && !has_blocks {
            return false;
        }
        if self.needs_segment_files() && !has_segments {
            return false;
        }
        self.is_supported_in(world)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::Scenario;
    use crate::kit::faults::bursts::{damaged_nodes, removed_voter_count_max};

    #[test]
    fn fault_plan_is_deterministic_and_preserves_a_quorum() {
        for seed in 0..200 {
            let scenario = Scenario::draw(seed, WorldKind::Pure);
            assert_eq!(scenario, Scenario::draw(seed, WorldKind::Pure));
            let damaged_count_max =
                tolerated_loss_count(&scenario.shape, removed_voter_count_max(&scenario.faults));
            assert!(damaged_nodes(&scenario.faults).len() <= damaged_count_max);
            for window in &scenario.faults {
                assert!(window.begins < window.ends && window.ends <= scenario.shape.quorum_until);
                assert!(window.fault.nodes().iter().all(|node| (1..=scenario.shape.nodes).contains(node)));
            }
        }
    }

    #[test]
    fn every_fault_kind_is_generated() {
        let plans = (0..400).flat_map(|seed| Scenario::draw(seed, WorldKind::Pure).faults);
        let kinds: BTreeSet<FaultKind> = plans.map(|window| window.fault.kind()).collect();
        assert_eq!(kinds.len(), FaultKind::ALL.len(), "{kinds:?}");
    }

    #[test]
    fn disabling_one_fault_kind_leaves_the_others_unchanged() {
        let full = Scenario::draw(5, WorldKind::Pure);
        let excluded_kind = full.faults[0].fault.kind();
        let reduced = Scenario::draw_without(5, WorldKind::Pure, &BTreeSet::from([excluded_kind]));
        let expected: Vec<Window> =
            full.faults.into_iter().filter(|window| window.fault.kind() != excluded_kind).collect();
        assert_eq!(reduced.faults, expected);
    }
}
