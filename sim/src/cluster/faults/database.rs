//! Puts the state of a share of the runs on disk, and adds the faults of a database to a plan.

use rivven_cluster::knobs::Knob;
use rivven_cluster::rng::Stream;

use super::operations::Plan;
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::{OnDisk, Program};
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::Shape;
use crate::kit::faults::{Fault, FaultKind, Substitute, Transition, Victim, Window};
use crate::kit::runtime::choice::pick;

/// ID of the first of these faults.
const FIRST_ID: u64 = 3000;
/// ID of the first fault that provokes a fetch of the state.
const FIRST_FETCH_ID: u64 = FIRST_ID + 100;
/// A size or a rate in bytes that no run reaches.
const UNLIMITED_BYTES: u64 = 1 << 30;
/// The faults of the random bursts have IDs below this one.
const BURST_IDS_END: u64 = 1000;
/// Capacity of the disk of a database, in bytes.
const CAPACITY_BYTES: u64 = 32 * 1024 * 1024;
/// Capacity of a disk that clients fill, in bytes.
const SMALL_CAPACITY_BYTES: u64 = 4 * 1024 * 1024;

/// Decides whether the built-in ledger is on disk, and with which limits.
pub fn add_database(
    kind: Kind,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    // Only a snapshot in memory can be unreadable.
    let has_unreadable_state = faults.iter().any(|window| window.fault.kind() == FaultKind::UnreadableState);
    let is_in_memory = has_unreadable_state || shape.has_default_methods || shape.program == Program::Map;
    // Recoveries and restores are rare, and much harder with a database, so those runs get one twice as often.
    let chance_in_thirds = if faults.iter().any(is_data_loss) { 2 } else { 1 };
    if !rng.chance(chance_in_thirds, 3) || is_in_memory || shape.is_large() {
        return;
    }
    let journal_bytes = *pick(rng, &[0, 0, 2000, UNLIMITED_BYTES]);
    shape.on_disk = Some(OnDisk {
        journal_bytes,
        transfer_rate: *pick(rng, &[20_000, UNLIMITED_BYTES]),
        capacity: CAPACITY_BYTES,
        fills: false,
        hides_growth: false,
        burst_at: 0,
        copies_file: false,
    });
    shape.offloads = true;
    if rng.chance(2, 3) {
        // A copy of the ledger then takes several chunks.
        shape.snapshot_part_bytes = shape.snapshot_part_bytes.min(100);
    }
    shape.set_knob(Knob::BatchBytes, *pick(rng, &[1, 200, 60_000]));
    shape.set_knob(Knob::UnsyncedBytes, *pick(rng, &[1, 1, 500, 60_000]));
    let has_operation = faults
        .iter()
        .map(|window| window.fault.kind())
        .any(|kind| kind.is_operation() && kind != FaultKind::SlowMachine);
    let has_only_random_faults =
        matches!(kind, Kind::Short | Kind::Lasting | Kind::Long | Kind::Redb) && !has_operation;
    let can_replace_databases =
        world == WorldKind::Pure && has_only_random_faults && shape.initial_members() >= 3;
    if !can_replace_databases || rng.chance(1, 3) {
        return;
    }
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_ID);
    plan.remove_node_losses();
    for _ in 0..2 {
        let node = plan.random_node();
        let (begins, ends) = plan.random_period(4000);
        let substitute = *pick(plan.rng, &[Substitute::Empty, Substitute::Stale, Substitute::Foreign]);
        plan.add(begins, ends, Fault::WrongDatabase { node, by: substitute });
    }
}

/// Decides how a ledger on disk is copied, and what makes it short of space.
pub fn add_scarcity(
    kind: Kind,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    let Some(mut settings) = shape.on_disk else { return };
    let may_limit_readers = matches!(kind, Kind::Short | Kind::Long | Kind::Redb);
    if may_limit_readers {
        shape.set_knob(Knob::ReaderBytes, *pick(rng, &[300, 3000]));
    }
    let can_fill = kind == Kind::Short && world == WorldKind::Pure && shape.program != Program::MapUpgrade;
    settings.fills = can_fill && rng.chance(1, 5);
    settings.copies_file = !settings.fills && rng.chance(1, 3);
    if settings.fills || settings.copies_file {
        settings.transfer_rate = UNLIMITED_BYTES;
    }
    if settings.fills {
        settings.capacity = SMALL_CAPACITY_BYTES;
        settings.hides_growth = rng.chance(1, 2);
        shape.snapshot_part_bytes = 16 * 1024;
    }
    shape.on_disk = Some(settings);
    // The faults that were added after the random bursts need a calm cluster.
    let has_only_bursts = faults.iter().all(|window| window.id < BURST_IDS_END);
    if kind == Kind::Short && settings.journal_bytes == 0 && has_only_bursts {
        Plan::new(rng, shape, faults).numbered_from(FIRST_FETCH_ID).stall_fetch();
    }
    if let Some(&Window { begins, fault: Fault::Recovery { node } | Fault::Restore { node }, .. }) =
        faults.iter().find(|window| is_data_loss(window))
    {
        Plan::new(rng, shape, faults).numbered_from(FIRST_FETCH_ID).provoke_fetch_at(node, begins);
    }
}

fn is_data_loss(window: &Window) -> bool {
    matches!(window.fault.kind(), FaultKind::Recovery | FaultKind::Restore)
}

impl Plan<'_> {
    /// Cuts a node off in the middle of a fetch, for as long as the faults last.
    fn stall_fetch(&mut self) {
        let node = self.random_node();
        let at_ms = 4500;
        if self.shape.nodes >= 3 && at_ms < self.shape.faults_until {
            self.provoke_fetch_at(node, at_ms);
            self.add(at_ms, self.shape.faults_until, Fault::Isolation { node });
        }
    }

    /// Cuts a node off until shortly before a time, so that it probably fetches its state then.
    fn provoke_fetch_at(&mut self, node: u64, at_ms: u64) {
        self.force_state_transfers(at_ms - 1500);
        if self.shape.on_disk.is_some_and(|settings| !settings.fills) {
            self.shape.snapshot_part_bytes = 100;
        }
        let reconnects_at = at_ms - self.rng.between(50, 500);
        self.add(reconnects_at - 2500, reconnects_at, Fault::Isolation { node });
    }

    /// Ensures that a node which misses a burst of commands has to fetch them.
    fn force_state_transfers(&mut self, burst_at: u64) {
        self.shape.snapshot_entries = 1;
        self.shape.retained_entries = 0;
        self.shape.on_disk = self.shape.on_disk.map(|settings| OnDisk { burst_at, ..settings });
    }

    /// Loses a minority with the leader for good. Of the other nodes, one is fetching its state, and the rest have not heard
    /// that their last entries are committed.
    pub(super) fn lose_leader_during_fetch(&mut self, begins: u64) {
        let leader = 1;
        let fetching_node = self.shape.nodes / 2 + 1;
        let followers_cut_at = begins + 1500;
        let reconnects_at = begins + 4000;
        let leader_lost_at = begins + 5500;
        self.remove_node_losses();
        self.force_state_transfers(begins);
        self.shape.extend_faults(2500);
        self.shape.snapshot_part_bytes = 16 * 1024;
        self.shape.has_priorities = false;
        for at_ms in [begins - 1500, begins - 500] {
            self.add(at_ms, at_ms + 900, Fault::HandOver { node: leader });
        }
        self.add(begins + 500, reconnects_at, Fault::Isolation { node: fetching_node });
        // Targets the message at each of the first steps of the fetch.
        for step in 0..3 {
            let targeted_fault =
                Fault::Strike { transition: Transition::Fetch, step, victim: Victim::Message };
            self.add(reconnects_at, leader_lost_at, targeted_fault);
        }
        for node in fetching_node + 1..=self.shape.nodes {
            self.add(followers_cut_at, leader_lost_at, Fault::OneWay { from: leader, to: node });
            self.add(followers_cut_at + 100, leader_lost_at, Fault::Isolation { node });
        }
        for node in leader..fetching_node {
            // A kill may wait for a write.
            self.add(leader_lost_at, leader_lost_at + 1000, Fault::Isolation { node });
            self.add(leader_lost_at, self.shape.quorum_until, Fault::Restart { node });
        }
    }
}
