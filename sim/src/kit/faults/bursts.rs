//! Generates the fault plan of a seed: bursts of faults with pauses between them.
//!
//! Each seed uses a random subset of the kinds of faults (swarm testing). Some runs therefore see one kind many times,
//! and rare combinations occur without interference from the other kinds.
//!
//! # The fault budget
//!
//! A node whose disk was wiped, rolled back or damaged may never serve again, and may have lost state that it
//! promised. The damaged nodes of a run, together with those that stay faulty while a quorum is healed, are therefore
//! always a minority. All other faults may affect any number of nodes at once.

use core::ops::Range;
use std::collections::BTreeSet;

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Stream;

use super::WorldKind;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::pick;

/// Time of the first fault, in milliseconds. By then a cluster has usually formed.
const FIRST_FAULT_MS: u64 = 1500;

/// Shortest duration of most faults, in milliseconds.
const DURATION_MIN_MS: u64 = 150;
/// Minimum time between two faults that must not overlap, in milliseconds.
const SEPARATION_MS: u64 = 300;

/// Duration of a burst, in milliseconds.
const BURST_DURATION_MS: Range<u64> = 4000..14_000;
/// Time without new faults between two bursts, in milliseconds.
const PAUSE_DURATION_MS: Range<u64> = 1500..5000;
/// Shortest time between the starts of two faults of a burst, in milliseconds.
const GAP_MIN_MS: u64 = 50;
/// Longest time between the starts of two faults of a burst, for a user's protocol.
const PROTOCOL_GAP_MAX_MS: u64 = 900;
/// Longest time between the starts of two faults of a burst, for a cluster or a QUIC network.
#[cfg(feature = "quic")]
const CLUSTER_GAP_MAX_MS: u64 = 780;
/// ID of a window that is not yet part of the plan. [`Plan::add_if_allowed`] assigns the real one.
const UNASSIGNED_ID: u64 = 0;

/// Draws bursts of faults of these kinds for the nodes of any protocol. All faults end before `until_ms`, in milliseconds.
pub fn bursts(mut rng: Stream, kinds: &[FaultKind], node_count: u64, until_ms: u64) -> Vec<Window> {
    let possible_kinds = kinds.iter().copied().filter(|kind| node_count >= kind.node_count_min());
    let possible_kinds: Vec<FaultKind> = possible_kinds.collect();
    if possible_kinds.is_empty() {
        return Vec::new();
    }
    let kinds = draw_enabled_kinds(&mut rng, &possible_kinds);
    let initial_voter_count = node_count;
    let mut plan = Plan::new(WorldKind::Pure, node_count, initial_voter_count, until_ms);
    plan.add_bursts(&mut rng, &kinds, PROTOCOL_GAP_MAX_MS);
    plan.windows
}

/// Draws a random subset of the possible kinds.
fn draw_enabled_kinds(rng: &mut Stream, possible_kinds: &[FaultKind]) -> Vec<FaultKind> {
    let enabled_permille = rng.between(150, 800);
    let enabled_kinds = possible_kinds.iter().copied().filter(|kind| {
        let is_enabled = rng.chance(enabled_permille, 1000);
        // After `OldDisk`, only panics can be checked. It is rare, so that it does not hide what other kinds find.
        is_enabled && (*kind != FaultKind::OldDisk || rng.chance(1, 8))
    });
    let enabled_kinds: Vec<FaultKind> = enabled_kinds.collect();
    if enabled_kinds.is_empty() { possible_kinds.to_vec() } else { enabled_kinds }
}

/// A fault plan that is being drawn.
pub(crate) struct Plan {
    world: WorldKind,
    node_count: u64,
    initial_voter_count: u64,
    /// Time by which all faults have ended.
    faults_until_ms: u64,
    pub(crate) windows: Vec<Window>,
}

impl Plan {
    pub(crate) fn new(
        world: WorldKind,
        node_count: u64,
        initial_voter_count: u64,
        faults_until_ms: u64,
    ) -> Plan {
        Plan { world, node_count, initial_voter_count, faults_until_ms, windows: Vec::new() }
    }

    /// Draws bursts of the kinds that `is_allowed` accepts.
    #[cfg(feature = "quic")]
    pub(crate) fn fill_with_bursts(
        mut self,
        mut rng: Stream,
        is_allowed: impl Fn(FaultKind) -> bool,
    ) -> Vec<Window> {
        let kinds = draw_enabled_kinds(&mut rng, &self.kinds(is_allowed));
        self.add_bursts(&mut rng, &kinds, CLUSTER_GAP_MAX_MS);
        self.windows
    }

    /// Returns the kinds that a burst may have.
    #[cfg(feature = "quic")]
    pub(crate) fn kinds(&self, is_allowed: impl Fn(FaultKind) -> bool) -> Vec<FaultKind> {
        let all_kinds = FaultKind::ALL.iter().copied();
        all_kinds
            .filter(|kind| {
                !kind.is_operation() && is_allowed(*kind) && self.node_count >= kind.node_count_min()
            })
            .collect()
    }

    /// Adds bursts in which faults begin less than `gap_max_ms` milliseconds apart.
    fn add_bursts(&mut self, rng: &mut Stream, kinds: &[FaultKind], gap_max_ms: u64) {
        let mut now_ms = FIRST_FAULT_MS;
        while now_ms < self.faults_until_ms {
            let burst_end_ms = (now_ms + rng.between(BURST_DURATION_MS.start, BURST_DURATION_MS.end))
                .min(self.faults_until_ms);
            while now_ms < burst_end_ms {
                self.add_random_fault(rng, kinds, now_ms, burst_end_ms);
                now_ms += rng.between(GAP_MIN_MS, gap_max_ms);
            }
            now_ms += rng.between(PAUSE_DURATION_MS.start, PAUSE_DURATION_MS.end);
        }
    }

    /// Adds one fault, or the same fault for several nodes at once.
    pub(crate) fn add_random_fault(
        &mut self,
        rng: &mut Stream,
        kinds: &[FaultKind],
        begins_ms: u64,
        burst_end_ms: u64,
    ) {
        let kind = *pick(rng, kinds);
        let hits_several_nodes = self.node_count > 1 && rng.chance(1, 6);
        let victim_count = if hits_several_nodes { rng.between(2, self.node_count + 1) } else { 1 };
        for node in draw_nodes(rng, self.node_count, victim_count) {
            let fault = self.draw(rng, kind, node);
            let acts_slowly = matches!(kind, FaultKind::ClockDrift | FaultKind::DiskFills);
            let duration_max_ms = if acts_slowly { 20_000 } else { 3500 };
            // A process that restarts within an election may be asked for its vote again.
            let is_brief = rng.chance(1, 3) && stops_process(kind);
            let duration_ms = if is_brief {
                rng.between(5, DURATION_MIN_MS)
            } else {
                rng.between(DURATION_MIN_MS, duration_max_ms)
            };
            // A fault ends with its burst, unless that would leave it less than the shortest duration.
            let latest_end_ms = burst_end_ms.max(begins_ms + DURATION_MIN_MS);
            let ends_ms = (begins_ms + duration_ms).min(latest_end_ms);
            self.add_if_allowed(Window { id: UNASSIGNED_ID, begins: begins_ms, ends: ends_ms, fault });
            if kind == FaultKind::Removal && rng.chance(2, 3) {
                self.add_faults_during_removal(rng, node, begins_ms, ends_ms);
            }
        }
    }

    /// Makes a removal unsafe for a while: a minority of other nodes is cut off, or the learner that is to take over is slow.
    fn add_faults_during_removal(
        &mut self,
        rng: &mut Stream,
        removed_node: u64,
        removal_begins_ms: u64,
        ends_ms: u64,
    ) {
        let node_count = self.node_count;
        // These faults begin a few seconds before the removal.
        let lead_time_ms = rng.between(2000, 4000);
        let begins_ms =
            removal_begins_ms.saturating_sub(lead_time_ms).max(FIRST_FAULT_MS).min(removal_begins_ms);
        let has_learner = node_count > self.initial_voter_count;
        if has_learner && rng.chance(1, 2) {
            let learner = node_count;
            return self.add_if_allowed(Window {
                id: UNASSIGNED_ID,
                begins: begins_ms,
                ends: ends_ms,
                fault: Fault::SlowSync { node: learner, most: 5000 },
            });
        }
        let isolated_count = (node_count - 1) / 2;
        for other_node in nodes_after(removed_node, isolated_count, node_count) {
            self.add_if_allowed(Window {
                id: UNASSIGNED_ID,
                begins: begins_ms,
                ends: ends_ms,
                fault: Fault::Isolation { node: other_node },
            });
        }
    }

    /// Adds a fault, unless it ends too late, collides with another one, or exceeds the fault budget.
    fn add_if_allowed(&mut self, mut window: Window) {
        let ends_too_late = window.ends >= self.faults_until_ms;
        if ends_too_late || self.windows.iter().any(|planned| collide(planned, &window)) {
            return;
        }
        let extended_plan = self.windows.iter().chain([&window]);
        let lost_voter_count = voters_taken(extended_plan.clone());
        // At least two voters must remain.
        let leaves_too_few_voters = lost_voter_count + 1 >= to_usize(self.initial_voter_count);
        if window.fault.kind().takes_a_voter() && leaves_too_few_voters {
            return;
        }
        if damaged_nodes(extended_plan).len() > minority_size(self.initial_voter_count, lost_voter_count) {
            return;
        }
        window.id = to_u64(self.windows.len()) + 1;
        self.windows.push(window);
    }

    /// Draws the parameters of a fault of this kind that hits `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other kinds are operations, which no burst has")]
    pub(crate) fn draw(&self, rng: &mut Stream, kind: FaultKind, node: u64) -> Fault {
        let node_count = self.node_count;
        // For the faults of a path: a random node other than `node`, at a distance of 1 to `node_count - 1` in a circle.
        let other_node =
            if node_count > 1 { (node + rng.between(1, node_count) - 1) % node_count + 1 } else { node };
        match kind {
            FaultKind::Loss => Fault::Loss { permille: rng.between(10, 400) },
            FaultKind::Duplication => Fault::Duplication { permille: rng.between(50, 500) },
            FaultKind::Reordering => {
                Fault::Reordering { permille: rng.between(50, 500), most: rng.between(5, 200) }
            }
            FaultKind::Delay => Fault::Delay { most: rng.between(20, 300) },
            FaultKind::Clog => Fault::Clog { from: node, to: other_node },
            FaultKind::Corruption => Fault::Corruption { permille: rng.between(5, 200) },
            FaultKind::Truncation => Fault::Truncation { permille: rng.between(5, 200) },
            FaultKind::MtuBlackHole => {
                // The pure world sends whole messages, which are mostly short. QUIC needs datagrams of 1200 bytes to work at all.
                let bytes = match self.world {
                    WorldKind::Pure => rng.between(60, 300),
                    WorldKind::Turmoil => rng.between(1200, 1450),
                };
                Fault::MtuBlackHole { bytes, node }
            }
            FaultKind::Partition => {
                let island_size = rng.between(1, node_count.max(2));
                Fault::Partition { island: draw_nodes(rng, node_count, island_size) }
            }
            FaultKind::OneWay => Fault::OneWay { from: node, to: other_node },
            FaultKind::Bridge => {
                // The left half begins after the bridge.
                let left_half_size = rng.between(1, node_count.max(3) - 1);
                let left = nodes_after(node, left_half_size, node_count).collect();
                Fault::Bridge { bridge: node, left }
            }
            FaultKind::Ring => Fault::Ring,
            FaultKind::Isolation => Fault::Isolation { node },
            FaultKind::Flapping => {
                Fault::Flapping { first: node, second: other_node, period: rng.between(20, 400) }
            }
            FaultKind::Unreachable => Fault::Unreachable { node },
            FaultKind::Misdelivery => Fault::Misdelivery { permille: rng.between(20, 300) },
            FaultKind::Forgery => Fault::Forgery { node },
            FaultKind::PowerLoss => Fault::PowerLoss { node },
            FaultKind::TornWrites => Fault::TornWrites { node },
            FaultKind::ReorderedWrites => Fault::ReorderedWrites { node },
            FaultKind::Restart => Fault::Restart { node },
            FaultKind::DiskWiped => Fault::DiskWiped { node },
            FaultKind::OldDisk => Fault::OldDisk { node, age: rng.between(100, 5000) },
            FaultKind::WrongProgram => Fault::WrongProgram { node },
            FaultKind::Pause => Fault::Pause { node },
            FaultKind::ClockJump => Fault::ClockJump { node, ahead: rng.between(10, 5000) },
            FaultKind::ClockDrift => {
                let ppm = i64::try_from(rng.between(100, 400_000)).unwrap_or_default();
                Fault::ClockDrift { node, ppm: if rng.chance(1, 2) { ppm } else { -ppm } }
            }
            FaultKind::SlowSync => Fault::SlowSync { node, most: rng.between(20, 1500) },
            FaultKind::FailedSync => Fault::FailedSync { node },
            FaultKind::FullDisk => Fault::FullDisk { node },
            FaultKind::DiskFills => Fault::DiskFills { node },
            FaultKind::ReadErrors => Fault::ReadErrors { node },
            FaultKind::Misdirection => Fault::Misdirection { node },
            FaultKind::BitRot => Fault::BitRot { node },
            FaultKind::Removal => Fault::Removal { node },
            FaultKind::Demotion => Fault::Demotion { node },
            FaultKind::HandOver => Fault::HandOver { node },
            _ => unreachable!("operations are drawn apart"),
        }
    }
}

/// Returns the size of the largest minority of the initial voters that remain when `lost_voter_count` of them are removed or demoted.
pub(crate) fn minority_size(initial_voter_count: u64, lost_voter_count: usize) -> usize {
    let remaining_voter_count = to_usize(initial_voter_count).saturating_sub(lost_voter_count);
    remaining_voter_count.saturating_sub(1) / 2
}

/// Returns the maximum number of voters that operators remove or demote in a plan. A demotion takes up to two.
pub fn voters_taken<'a>(windows: impl IntoIterator<Item = &'a Window>) -> usize {
    let kinds = windows.into_iter().map(|window| window.fault.kind());
    kinds
        .filter(|kind| kind.takes_a_voter())
        .map(|kind| if kind == FaultKind::Demotion { 2 } else { 1 })
        .sum()
}

/// Returns the nodes whose disks a plan wipes, rolls back or damages.
pub fn damaged_nodes<'a>(windows: impl IntoIterator<Item = &'a Window>) -> BTreeSet<u64> {
    let damaging_windows = windows.into_iter().filter(|window| window.fault.kind().damages());
    damaging_windows.filter_map(|window| window.fault.target()).collect()
}

/// Returns whether two faults overlap although they must not: they are of the same kind, or both stop the same process.
///
/// Faults of the same kind may overlap if they hit different nodes.
pub(crate) fn collide(first: &Window, second: &Window) -> bool {
    let is_overlapping =
        first.ends + SEPARATION_MS >= second.begins && second.ends + SEPARATION_MS >= first.begins;
    let is_same_kind = first.fault.kind() == second.fault.kind();
    let is_same_node = first.fault.target().is_some() && first.fault.target() == second.fault.target();
    let stops_node = |fault: &Fault| stops_process(fault.kind());
    let both_stop_node = is_same_node && stops_node(&first.fault) && stops_node(&second.fault);
    let is_duplicate = is_same_kind && (is_same_node || first.fault.target().is_none());
    is_overlapping && (both_stop_node || is_duplicate)
}

/// Checks that the process of the node ends or pauses during the fault.
fn stops_process(kind: FaultKind) -> bool {
    use FaultKind::{BitRot, DiskWiped, Misdirection, OldDisk, Pause, PowerLoss};
    use FaultKind::{ReorderedWrites, Restart, TornWrites, WrongProgram};
    let loses_power = matches!(kind, PowerLoss | TornWrites | ReorderedWrites);
    loses_power
        || matches!(kind, Restart | DiskWiped | OldDisk | BitRot | Misdirection | Pause | WrongProgram)
}

/// Returns the `count` nodes that follow `node`. Node 1 follows the last one.
fn nodes_after(node: u64, count: u64, node_count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |offset| (node + offset) % node_count + 1)
}

/// Draws `count` different nodes, by removing random ones from the list of all.
fn draw_nodes(rng: &mut Stream, node_count: u64, count: u64) -> Vec<u64> {
    let mut remaining_nodes: Vec<u64> = (1..=node_count).collect();
    for last_index in (count..node_count).rev() {
        let index = rng.below(last_index + 1);
        remaining_nodes.remove(to_usize(index));
    }
    remaining_nodes
}

impl FaultKind {
    /// Returns the smallest number of nodes with which a fault of this kind makes sense.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the guards select groups of kinds")]
    fn node_count_min(self) -> u64 {
        use FaultKind::{Bridge, Corruption, Delay, Duplication, Isolation, Loss, Misdelivery};
        use FaultKind::{Reordering, Ring, Truncation};
        match self {
            Ring => 4,
            Bridge | Misdelivery => 3,
            // These affect clients, too.
            Loss | Duplication | Reordering | Delay | Corruption | Truncation | Isolation => 1,
            _ if self.damages() || self.takes_a_voter() => 3,
            FaultKind::HandOver => 2,
            // The kinds that are declared before `PowerLoss` hit the path between two nodes.
            _ if self < FaultKind::PowerLoss => 2,
            _ => 1,
        }
    }
}
