//! Fits the bursts of faults to the shape of a cluster.

use std::collections::BTreeSet;

use rivven_cluster::rng::Stream;

use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::shape::{Shape, Store};
use crate::kit::faults::bursts::{Plan, minority_size};
use crate::kit::faults::{FaultKind, Window};

/// Draws the faults of a run.
pub fn draw_plan(
    rng: Stream,
    world: WorldKind,
    shape: &Shape,
    excluded_kinds: &BTreeSet<FaultKind>,
) -> Vec<Window> {
    let plan = Plan::new(world, shape.nodes, shape.initial_members(), shape.faults_until);
    let mut windows = plan.fill_with_bursts(rng, |kind| kind.fits(world, shape));
    // The plan is filtered at the end, so that leaving out a kind does not change the other faults.
    windows.retain(|window| !excluded_kinds.contains(&window.fault.kind()));
    windows
}

/// Draws the faults of a brief run from the tape of a stream, as long as it has bytes.
pub(crate) fn draw_plan_from_tape(mut rng: Stream, shape: &Shape) -> Vec<Window> {
    let mut plan = Plan::new(WorldKind::Pure, shape.nodes, shape.initial_members(), shape.faults_until);
    let kinds = plan.kinds(|kind| kind.fits(WorldKind::Pure, shape));
    let mut now_ms = 200;
    while rng.tape_left() > 0 && now_ms < shape.faults_until {
        now_ms += rng.below(256);
        plan.add_random_fault(&mut rng, &kinds, now_ms, (now_ms + 600).min(shape.faults_until - 200));
    }
    plan.windows
}

/// Returns the number of nodes that may be lost for good, if operators remove or demote `removed_count` initial members.
///
/// Only the remaining initial members count, because the others may not have joined yet.
pub fn budget(shape: &Shape, removed_count: usize) -> usize {
    minority_size(shape.initial_members(), removed_count)
}

/// Returns the nodes that never come back under their IDs.
///
/// A node with a damaged disk is not among them: its disk is quarantined, and it joins again. A node with a wiped disk is
/// rejected.
pub fn lost_nodes<'a>(windows: impl IntoIterator<Item = &'a Window>) -> BTreeSet<u64> {
    let kinds = [FaultKind::DiskWiped, FaultKind::OldDisk, FaultKind::FounderEmptied];
    let permanent_losses = windows.into_iter().filter(|window| kinds.contains(&window.fault.kind()));
    permanent_losses.filter_map(|window| window.fault.target()).collect()
}

impl FaultKind {
    /// Checks that the kind is possible in this world and on its disks.
    pub fn fits(self, world: WorldKind, shape: &Shape) -> bool {
        let has_files = world == WorldKind::Turmoil || shape.store != Store::Batches;
        let has_segments = shape.store == Store::Segments;
        if self.needs_blocks() && !has_files {
            return false;
        }
        if self.needs_segments() && !has_segments {
            return false;
        }
        self.is_of(world)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::Scenario;
    use crate::kit::faults::bursts::{damaged_nodes, voters_taken};

    #[test]
    fn fault_plan_is_deterministic_and_preserves_a_quorum() {
        for seed in 0..200 {
            let scenario = Scenario::draw(seed, WorldKind::Pure);
            assert_eq!(scenario, Scenario::draw(seed, WorldKind::Pure));
            let budget = budget(&scenario.shape, voters_taken(&scenario.faults));
            assert!(damaged_nodes(&scenario.faults).len() <= budget);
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
        let whole = Scenario::draw(5, WorldKind::Pure);
        let off = whole.faults[0].fault.kind();
        let rest = Scenario::draw_without(5, WorldKind::Pure, &BTreeSet::from([off]));
        let expected: Vec<Window> =
            whole.faults.into_iter().filter(|window| window.fault.kind() != off).collect();
        assert_eq!(rest.faults, expected);
    }
}
