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

use std::collections::BTreeSet;

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Stream;

use super::WorldKind;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::choice::pick;

/// Time of the first fault, in milliseconds. By then a cluster has usually formed.
const QUIET_START: u64 = 1500;

/// Shortest duration of most faults, in milliseconds.
const DURATION_MIN: u64 = 150;
/// Minimum time between two faults that must not overlap, in milliseconds.
const SEPARATION: u64 = 300;

/// Draws bursts of faults of these kinds for the nodes of any protocol. All faults end before `until`, in milliseconds.
pub fn bursts(mut stream: Stream, kinds: &[FaultKind], nodes: u64, until: u64) -> Vec<Window> {
    let possible = kinds.iter().copied().filter(|kind| nodes >= kind.nodes_min());
    let possible: Vec<FaultKind> = possible.collect();
    if possible.is_empty() {
        return Vec::new();
    }
    let kinds = random_kinds(&mut stream, &possible);
    let mut plan = Plan::new(WorldKind::Pure, nodes, nodes, until);
    plan.add_bursts(&mut stream, &kinds, 900);
    plan.windows
}

/// Draws a random subset of the possible kinds.
fn random_kinds(stream: &mut Stream, possible: &[FaultKind]) -> Vec<FaultKind> {
    let share = stream.between(150, 800);
    let chosen = possible.iter().copied().filter(|kind| {
        let is_on = stream.chance(share, 1000);
        // After this fault only panics can be checked. It is rare, so that it does not hide what other kinds find.
        is_on && (*kind != FaultKind::OldDisk || stream.chance(1, 8))
    });
    let chosen: Vec<FaultKind> = chosen.collect();
    if chosen.is_empty() { possible.to_vec() } else { chosen }
}

/// A fault plan that is being drawn.
pub(crate) struct Plan {
    world: WorldKind,
    nodes: u64,
    initial_voters: u64,
    faults_until: u64,
    pub(crate) windows: Vec<Window>,
}

impl Plan {
    pub(crate) fn new(world: WorldKind, nodes: u64, initial_voters: u64, faults_until: u64) -> Plan {
        Plan { world, nodes, initial_voters, faults_until, windows: Vec::new() }
    }

    /// Draws bursts of the kinds that `fits` accepts.
    #[cfg(feature = "quic")]
    pub(crate) fn complete(mut self, mut stream: Stream, fits: impl Fn(FaultKind) -> bool) -> Vec<Window> {
        let kinds = random_kinds(&mut stream, &self.kinds(fits));
        self.add_bursts(&mut stream, &kinds, 780);
        self.windows
    }

    /// Returns the kinds that a burst may have.
    #[cfg(feature = "quic")]
    pub(crate) fn kinds(&self, fits: impl Fn(FaultKind) -> bool) -> Vec<FaultKind> {
        let all = FaultKind::ALL.iter().copied();
        all.filter(|kind| !kind.is_operation() && fits(*kind) && self.nodes >= kind.nodes_min()).collect()
    }

    /// Adds bursts in which faults begin less than `gap` milliseconds apart.
    fn add_bursts(&mut self, stream: &mut Stream, kinds: &[FaultKind], gap: u64) {
        let mut now = QUIET_START;
        while now < self.faults_until {
            let burst_ends = (now + stream.between(4000, 14_000)).min(self.faults_until);
            while now < burst_ends {
                self.add_some(stream, kinds, now, burst_ends);
                now += stream.between(50, gap);
            }
            now += stream.between(1500, 5000);
        }
    }

    /// Adds one fault, or the same fault for several nodes at once.
    pub(crate) fn add_some(&mut self, stream: &mut Stream, kinds: &[FaultKind], now: u64, until: u64) {
        let kind = *pick(stream, kinds);
        let several = self.nodes > 1 && stream.chance(1, 6);
        let count = if several { stream.between(2, self.nodes + 1) } else { 1 };
        for node in subset(stream, self.nodes, count) {
            let fault = self.draw(stream, kind, node);
            let longest =
                if matches!(kind, FaultKind::ClockDrift | FaultKind::DiskFills) { 20_000 } else { 3500 };
            // A process that restarts within an election may be asked for its vote again.
            let is_brief = stream.chance(1, 3) && stops_process(kind);
            let duration = if is_brief {
                stream.between(5, DURATION_MIN)
            } else {
                stream.between(DURATION_MIN, longest)
            };
            let ends = (now + duration).min(until.max(now + DURATION_MIN));
            self.add(Window { id: 0, begins: now, ends, fault });
            if kind == FaultKind::Removal && stream.chance(2, 3) {
                self.hinder_removal(stream, node, now, ends);
            }
        }
    }

    /// Makes a removal unsafe for a while: a minority of other nodes is cut off, or the learner that is to take over is slow.
    fn hinder_removal(&mut self, stream: &mut Stream, node: u64, now: u64, ends: u64) {
        let nodes = self.nodes;
        let begins = now.saturating_sub(stream.between(2000, 4000)).max(QUIET_START).min(now);
        if nodes > self.initial_voters && stream.chance(1, 2) {
            return self.add(Window {
                id: 0,
                begins,
                ends,
                fault: Fault::SlowSync { node: nodes, most: 5000 },
            });
        }
        for other in (0..(nodes - 1) / 2).map(|step| (node + step) % nodes + 1) {
            self.add(Window { id: 0, begins, ends, fault: Fault::Isolation { node: other } });
        }
    }

    fn add(&mut self, mut window: Window) {
        if window.ends >= self.faults_until || self.windows.iter().any(|other| collide(other, &window)) {
            return;
        }
        let windows = self.windows.iter().chain([&window]);
        let taken = voters_taken(windows.clone());
        if window.fault.kind().takes_a_voter() && taken + 1 >= to_usize(self.initial_voters) {
            return;
        }
        if damaged_nodes(windows).len() > minority(self.initial_voters, taken) {
            return;
        }
        window.id = to_u64(self.windows.len()) + 1;
        self.windows.push(window);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the operations")]
    pub(crate) fn draw(&self, stream: &mut Stream, kind: FaultKind, node: u64) -> Fault {
        let nodes = self.nodes;
        let other = if nodes > 1 { (node + stream.between(1, nodes) - 1) % nodes + 1 } else { node };
        match kind {
            FaultKind::Loss => Fault::Loss { permille: stream.between(10, 400) },
            FaultKind::Duplication => Fault::Duplication { permille: stream.between(50, 500) },
            FaultKind::Reordering => {
                Fault::Reordering { permille: stream.between(50, 500), most: stream.between(5, 200) }
            }
            FaultKind::Delay => Fault::Delay { most: stream.between(20, 300) },
            FaultKind::Clog => Fault::Clog { from: node, to: other },
            FaultKind::Corruption => Fault::Corruption { permille: stream.between(5, 200) },
            FaultKind::Truncation => Fault::Truncation { permille: stream.between(5, 200) },
            FaultKind::MtuBlackHole => {
                let bytes = match self.world {
                    WorldKind::Pure => stream.between(60, 300),
                    WorldKind::Turmoil => stream.between(1200, 1450),
                };
                Fault::MtuBlackHole { bytes, node }
            }
            FaultKind::Partition => {
                let size = stream.between(1, nodes.max(2));
                Fault::Partition { island: subset(stream, nodes, size) }
            }
            FaultKind::OneWay => Fault::OneWay { from: node, to: other },
            FaultKind::Bridge => {
                // The nodes form a circle. The left half begins after the bridge.
                let half = stream.between(1, nodes.max(3) - 1);
                let left = (0..half).map(|step| (node + step) % nodes + 1).collect();
                Fault::Bridge { bridge: node, left }
            }
            FaultKind::Ring => Fault::Ring,
            FaultKind::Isolation => Fault::Isolation { node },
            FaultKind::Flapping => {
                Fault::Flapping { first: node, second: other, period: stream.between(20, 400) }
            }
            FaultKind::Unreachable => Fault::Unreachable { node },
            FaultKind::Misdelivery => Fault::Misdelivery { permille: stream.between(20, 300) },
            FaultKind::Forgery => Fault::Forgery { node },
            FaultKind::PowerLoss => Fault::PowerLoss { node },
            FaultKind::TornWrites => Fault::TornWrites { node },
            FaultKind::ReorderedWrites => Fault::ReorderedWrites { node },
            FaultKind::Restart => Fault::Restart { node },
            FaultKind::DiskWiped => Fault::DiskWiped { node },
            FaultKind::OldDisk => Fault::OldDisk { node, age: stream.between(100, 5000) },
            FaultKind::WrongProgram => Fault::WrongProgram { node },
            FaultKind::Pause => Fault::Pause { node },
            FaultKind::ClockJump => Fault::ClockJump { node, ahead: stream.between(10, 5000) },
            FaultKind::ClockDrift => {
                let ppm = i64::try_from(stream.between(100, 400_000)).unwrap_or_default();
                Fault::ClockDrift { node, ppm: if stream.chance(1, 2) { ppm } else { -ppm } }
            }
            FaultKind::SlowSync => Fault::SlowSync { node, most: stream.between(20, 1500) },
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

/// Returns the size of the largest minority of the initial voters that remain when `taken` of them are removed or demoted.
pub(crate) fn minority(initial_voters: u64, taken: usize) -> usize {
    to_usize(initial_voters).saturating_sub(taken + 1) / 2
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
    let damaging = windows.into_iter().filter(|window| window.fault.kind().damages());
    damaging.filter_map(|window| window.fault.target()).collect()
}

/// Checks that two faults must not overlap: they are of the same kind, or both stop the same process.
///
/// Faults of the same kind may overlap if they hit different nodes.
pub(crate) fn collide(one: &Window, other: &Window) -> bool {
    let overlap = one.ends + SEPARATION >= other.begins && other.ends + SEPARATION >= one.begins;
    let same_kind = one.fault.kind() == other.fault.kind();
    let same_node = one.fault.target().is_some() && one.fault.target() == other.fault.target();
    let stops = |fault: &Fault| stops_process(fault.kind());
    let both_stop_node = same_node && stops(&one.fault) && stops(&other.fault);
    let is_duplicate = same_kind && (same_node || one.fault.target().is_none());
    overlap && (both_stop_node || is_duplicate)
}

/// Checks that the process of the node ends or pauses during the fault.
fn stops_process(kind: FaultKind) -> bool {
    use FaultKind::{BitRot, DiskWiped, Misdirection, OldDisk, Pause, PowerLoss};
    use FaultKind::{ReorderedWrites, Restart, TornWrites, WrongProgram};
    let loses_power = matches!(kind, PowerLoss | TornWrites | ReorderedWrites);
    loses_power
        || matches!(kind, Restart | DiskWiped | OldDisk | BitRot | Misdirection | Pause | WrongProgram)
}

/// Draws `size` different nodes.
fn subset(stream: &mut Stream, nodes: u64, size: u64) -> Vec<u64> {
    let mut rest: Vec<u64> = (1..=nodes).collect();
    for left in (size..nodes).rev() {
        let index = stream.below(left + 1);
        rest.remove(to_usize(index));
    }
    rest
}

impl FaultKind {
    /// Returns the number of nodes from which the kind makes a difference.
    #[expect(clippy::wildcard_enum_match_arm, reason = "told apart by their order below")]
    fn nodes_min(self) -> u64 {
        use FaultKind::{Bridge, Corruption, Delay, Duplication, Isolation, Loss, Misdelivery};
        use FaultKind::{Reordering, Ring, Truncation};
        match self {
            Ring => 4,
            Bridge | Misdelivery => 3,
            // These affect clients, too.
            Loss | Duplication | Reordering | Delay | Corruption | Truncation | Isolation => 1,
            _ if self.damages() || self.takes_a_voter() => 3,
            FaultKind::HandOver => 2,
            _ if self < FaultKind::PowerLoss => 2,
            _ => 1,
        }
    }
}
