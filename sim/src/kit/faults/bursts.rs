//! Generates the fault plan of a seed: bursts of faults with pauses between them.
//!
//! A plan is a list of [`Window`]s, each a fault with the interval in which it is active. Nodes are numbered from 1.
//!
//! Each seed uses a random subset of the kinds of faults (swarm testing). Some runs therefore see one kind many times,
//! and rare combinations occur without interference from the other kinds.
//!
//! # The fault budget
//!
//! A node whose disk was wiped, rolled back or damaged may never serve again, and may have lost votes or entries that
//! it acknowledged. The damaged nodes of a run are therefore always a minority of the voters. If a scenario ends the
//! faults only for a quorum, the nodes that stay faulty count towards that minority, too. All other faults may affect
//! any number of nodes at once.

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
/// Longest sync of the learner that is slow during a removal, in milliseconds.
const SLOW_LEARNER_SYNC_MAX_MS: u64 = 5000;
/// Number of initial voters that removals and demotions must leave.
const REMAINING_VOTERS_MIN: usize = 2;

/// Draws the fault plan for a user's protocol, from a random subset of `kinds`. All faults end before `until_ms`.
pub fn draw_burst_plan(mut rng: Stream, kinds: &[FaultKind], node_count: u64, until_ms: u64) -> Vec<Window> {
    let possible_kinds = kinds.iter().copied().filter(|kind| node_count >= kind.node_count_min());
    let possible_kinds: Vec<FaultKind> = possible_kinds.collect();
    if possible_kinds.is_empty() {
        return Vec::new();
    }
    let enabled_kinds = draw_enabled_kinds(&mut rng, &possible_kinds);
    // A user's protocol has no learners, and exchanges whole messages like the pure world.
    let initial_voter_count = node_count;
    let mut plan = Plan::new(WorldKind::Pure, node_count, initial_voter_count, until_ms);
    plan.add_bursts(&mut rng, &enabled_kinds, PROTOCOL_GAP_MAX_MS);
    plan.windows
}

/// Draws a random subset of the possible kinds. If that is empty, all of them are enabled.
fn draw_enabled_kinds(rng: &mut Stream, possible_kinds: &[FaultKind]) -> Vec<FaultKind> {
    let enabled_permille = rng.between(150, 800);
    let mut enabled_kinds = Vec::new();
    for &kind in possible_kinds {
        let is_drawn = rng.chance(enabled_permille, 1000);
        // A disk rollback voids all invariants but the absence of panics, so it would hide the bugs that other kinds find.
        let must_be_rare = kind == FaultKind::OldDisk;
        if is_drawn && (!must_be_rare || rng.chance(1, 8)) {
            enabled_kinds.push(kind);
        }
    }
    if enabled_kinds.is_empty() { possible_kinds.to_vec() } else { enabled_kinds }
}

/// A fault plan that is being drawn.
pub(crate) struct Plan {
    world: WorldKind,
    node_count: u64,
    /// The first nodes start as voters, and the remaining ones as learners.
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

    /// Draws the fault plan for a cluster or a QUIC network, from a random subset of the kinds that `is_allowed` accepts.
    #[cfg(feature = "quic")]
    pub(crate) fn fill_with_bursts(
        mut self,
        mut rng: Stream,
        is_allowed: impl Fn(FaultKind) -> bool,
    ) -> Vec<Window> {
        let enabled_kinds = draw_enabled_kinds(&mut rng, &self.burst_kinds(is_allowed));
        self.add_bursts(&mut rng, &enabled_kinds, CLUSTER_GAP_MAX_MS);
        self.windows
    }

    /// Returns the kinds that can be part of a burst with this many nodes, and that `is_allowed` accepts.
    #[cfg(feature = "quic")]
    pub(crate) fn burst_kinds(&self, is_allowed: impl Fn(FaultKind) -> bool) -> Vec<FaultKind> {
        let all_kinds = FaultKind::ALL.iter().copied();
        // An operation is an incident or a procedure that has a plan of its own.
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
            let burst_duration_ms = rng.between(BURST_DURATION_MS.start, BURST_DURATION_MS.end);
            let burst_end_ms = (now_ms + burst_duration_ms).min(self.faults_until_ms);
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
            let fault = self.draw_fault(rng, kind, node);
            let duration_ms = draw_duration_ms(rng, kind);
            // A fault ends with its burst, unless that would leave it less than the shortest duration.
            let latest_end_ms = burst_end_ms.max(begins_ms + DURATION_MIN_MS);
            let ends_ms = (begins_ms + duration_ms).min(latest_end_ms);
            self.add_if_allowed(begins_ms..ends_ms, fault);
            if kind == FaultKind::Removal && rng.chance(2, 3) {
                self.add_faults_during_removal(rng, node, begins_ms, ends_ms);
            }
        }
    }

    /// Endangers the quorum during a removal: isolates a minority of the other nodes, or slows down the learner that
    /// replaces the removed node.
    fn add_faults_during_removal(
        &mut self,
        rng: &mut Stream,
        removed_node: u64,
        removal_begins_ms: u64,
        ends_ms: u64,
    ) {
        let node_count = self.node_count;
        // These faults begin a few seconds before the removal, if the cluster has formed by then.
        let lead_time_ms = rng.between(2000, 4000);
        let earliest_begin_ms = FIRST_FAULT_MS.min(removal_begins_ms);
        let begins_ms = removal_begins_ms.saturating_sub(lead_time_ms).max(earliest_begin_ms);
        let has_learner = node_count > self.initial_voter_count;
        if has_learner && rng.chance(1, 2) {
            // Learners have the highest numbers.
            let last_learner = node_count;
            let fault = Fault::SlowSync { node: last_learner, most: SLOW_LEARNER_SYNC_MAX_MS };
            self.add_if_allowed(begins_ms..ends_ms, fault);
            return;
        }
        let largest_minority_size = (node_count - 1) / 2;
        for node in nodes_after(removed_node, largest_minority_size, node_count) {
            self.add_if_allowed(begins_ms..ends_ms, Fault::Isolation { node });
        }
    }

    /// Adds a fault, unless it ends too late, collides with another one, or exceeds the fault budget.
    fn add_if_allowed(&mut self, interval_ms: Range<u64>, fault: Fault) {
        let id = to_u64(self.windows.len()) + 1;
        let window = Window { id, begins: interval_ms.start, ends: interval_ms.end, fault };
        let ends_too_late = window.ends >= self.faults_until_ms;
        if ends_too_late || self.windows.iter().any(|planned| windows_conflict(planned, &window)) {
            return;
        }
        let extended_windows = self.windows.iter().chain([&window]);
        let removed_voter_count = removed_voter_count_max(extended_windows.clone());
        let remaining_voter_count = to_usize(self.initial_voter_count).saturating_sub(removed_voter_count);
        if window.fault.kind().reduces_voter_count() && remaining_voter_count < REMAINING_VOTERS_MIN {
            return;
        }
        let fault_budget = minority_size(self.initial_voter_count, removed_voter_count);
        if damaged_nodes(extended_windows).len() > fault_budget {
            return;
        }
        self.windows.push(window);
    }

    /// Draws the parameters of a fault of this kind that hits `node`.
    ///
    /// Times are in milliseconds, and `most` is the longest delay. See [`Fault`] for the other fields.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other kinds are operations, which no burst has")]
    pub(crate) fn draw_fault(&self, rng: &mut Stream, kind: FaultKind, node: u64) -> Fault {
        let node_count = self.node_count;
        // The other end, if the fault hits a path.
        let other_node = draw_other_node(rng, node, node_count);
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
                // Each side has at least one node, if there are two.
                let island_size = rng.between(1, node_count.max(2));
                Fault::Partition { island: draw_nodes(rng, node_count, island_size) }
            }
            FaultKind::OneWay => Fault::OneWay { from: node, to: other_node },
            FaultKind::Bridge => {
                // Each half has at least one node, if there are three. The left half begins after the bridge.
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
                let magnitude_ppm = rng.between(100, 400_000).cast_signed();
                let is_fast = rng.chance(1, 2);
                Fault::ClockDrift { node, ppm: if is_fast { magnitude_ppm } else { -magnitude_ppm } }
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

/// Draws the duration of a fault of this kind, in milliseconds.
fn draw_duration_ms(rng: &mut Stream, kind: FaultKind) -> u64 {
    // A brief outage lets a process restart within one election, so that it may be asked for its vote twice.
    let is_brief_outage = rng.chance(1, 3) && stops_process(kind);
    if is_brief_outage {
        return rng.between(5, DURATION_MIN_MS);
    }
    let acts_slowly = matches!(kind, FaultKind::ClockDrift | FaultKind::DiskFills);
    let duration_max_ms = if acts_slowly { 20_000 } else { 3500 };
    rng.between(DURATION_MIN_MS, duration_max_ms)
}

/// Returns the size of the largest minority of the voters, after `removed_voter_count` of them are removed or demoted.
pub(crate) fn minority_size(initial_voter_count: u64, removed_voter_count: usize) -> usize {
    let remaining_voter_count = to_usize(initial_voter_count).saturating_sub(removed_voter_count);
    remaining_voter_count.saturating_sub(1) / 2
}

/// Returns the maximum number of voters that operators remove or demote in a plan. One `Demotion` demotes up to two.
pub fn removed_voter_count_max<'a>(windows: impl IntoIterator<Item = &'a Window>) -> usize {
    let kinds = windows.into_iter().map(|window| window.fault.kind());
    kinds
        .filter(|kind| kind.reduces_voter_count())
        .map(|kind| if kind == FaultKind::Demotion { 2 } else { 1 })
        .sum()
}

/// Returns the nodes whose disks a plan wipes, rolls back or damages.
pub fn damaged_nodes<'a>(windows: impl IntoIterator<Item = &'a Window>) -> BTreeSet<u64> {
    let damaging_windows = windows.into_iter().filter(|window| window.fault.kind().destroys_durable_data());
    damaging_windows.filter_map(|window| window.fault.target()).collect()
}

/// Returns whether two faults overlap although they must not.
///
/// They must not if both stop the same process, or if they have the same kind and the same [target](Fault::target).
/// Faults that are at most [`SEPARATION_MS`] apart count as overlapping.
pub(crate) fn windows_conflict(first: &Window, second: &Window) -> bool {
    let is_overlapping =
        first.ends + SEPARATION_MS >= second.begins && second.ends + SEPARATION_MS >= first.begins;
    let first_kind = first.fault.kind();
    let second_kind = second.fault.kind();
    // Two network faults have the same target, `None`.
    let has_same_target = first.fault.target() == second.fault.target();
    let both_stop_process = stops_process(first_kind) && stops_process(second_kind);
    is_overlapping && has_same_target && (first_kind == second_kind || both_stop_process)
}

/// Returns whether a fault of this kind ends or pauses the process of its node.
fn stops_process(kind: FaultKind) -> bool {
    use FaultKind::{BitRot, DiskWiped, Misdirection, OldDisk, Pause, PowerLoss};
    use FaultKind::{ReorderedWrites, Restart, TornWrites, WrongProgram};
    let loses_power = matches!(kind, PowerLoss | TornWrites | ReorderedWrites);
    loses_power
        || matches!(kind, Restart | DiskWiped | OldDisk | BitRot | Misdirection | Pause | WrongProgram)
}

/// Returns the node that is `distance` places after `node`. Node 1 follows the last one.
fn node_after(node: u64, distance: u64, node_count: u64) -> u64 {
    (node + distance - 1) % node_count + 1
}

/// Returns the `wanted_count` nodes that follow `node`.
fn nodes_after(node: u64, wanted_count: u64, node_count: u64) -> impl Iterator<Item = u64> {
    (1..=wanted_count).map(move |distance| node_after(node, distance, node_count))
}

/// Draws a node other than `node`, or returns `node` if it is the only one.
fn draw_other_node(rng: &mut Stream, node: u64, node_count: u64) -> u64 {
    if node_count <= 1 {
        return node;
    }
    node_after(node, rng.between(1, node_count), node_count)
}

/// Draws `wanted_count` different nodes, in ascending order.
fn draw_nodes(rng: &mut Stream, node_count: u64, wanted_count: u64) -> Vec<u64> {
    let mut nodes: Vec<u64> = (1..=node_count).collect();
    while to_u64(nodes.len()) > wanted_count {
        let index = rng.below(to_u64(nodes.len()));
        nodes.remove(to_usize(index));
    }
    nodes
}

impl FaultKind {
    /// Returns the smallest number of nodes with which a fault of this kind makes sense.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the guards select groups of kinds")]
    fn node_count_min(self) -> u64 {
        use FaultKind::{Bridge, Corruption, Delay, Duplication, Forgery, HandOver, Isolation, Loss};
        use FaultKind::{Misdelivery, Reordering, Ring, Truncation};
        match self {
            Ring => 4,
            Bridge | Misdelivery => 3,
            Forgery | HandOver => 2,
            // These also hit the messages between a single node and its clients.
            Loss | Duplication | Reordering | Delay | Corruption | Truncation | Isolation => 1,
            _ if self.is_network_fault() => 2,
            // The other nodes must still be a majority.
            _ if self.destroys_durable_data() || self.reduces_voter_count() => 3,
            _ => 1,
        }
    }
}
