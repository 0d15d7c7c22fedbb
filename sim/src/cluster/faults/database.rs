//! Gives the state machine a database in some runs, and adds the faults of a database to a plan.
//!
//! That state machine is the *ledger* of the built-in application. A node whose database lacks commands that are no longer
//! in any log *fetches* the state from a peer. Times are in milliseconds from the start of the run. A [`Shape`] is the
//! configuration of a run, and a [`Window`] is a fault with its start and end.

use rivven_cluster::knobs::Knob;
use rivven_cluster::rng::Stream;

use super::operations::Plan;
use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::conditions::{OnDisk, Program};
use crate::cluster::scenario::kind::Kind;
use crate::cluster::scenario::shape::{DISABLED, Shape};
use crate::kit::faults::{Fault, FaultKind, Substitute, Transition, Victim, Window};
use crate::kit::runtime::choice::pick;

/// ID of the first fault that replaces a database.
const FIRST_FAULT_ID: u64 = 3000;
/// ID of the first fault that provokes a fetch of the state.
const FIRST_FETCH_FAULT_ID: u64 = FIRST_FAULT_ID + 100;
/// A size or a rate in bytes that no run reaches.
const UNLIMITED_BYTES: u64 = 1 << 30;
/// The faults that are drawn at random have IDs below this one. Those that are added for a purpose have higher ones.
const RANDOM_FAULT_IDS_END: u64 = 1000;
/// Capacity of the disk of a database, in bytes.
const CAPACITY_BYTES: u64 = 32 * 1024 * 1024;
/// Capacity of a disk that clients fill, in bytes.
const SMALL_CAPACITY_BYTES: u64 = 4 * 1024 * 1024;

/// Decides whether the built-in ledger is on disk, and with which limits.
pub fn add_database(
    run_kind: Kind,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    // The fault `UnreadableState` works only on a state in memory.
    let has_unreadable_state = faults.iter().any(|window| window.fault.kind() == FaultKind::UnreadableState);
    let must_stay_in_memory = has_unreadable_state || shape.has_default_methods || !shape.has_ledger();
    // Recoveries and restores are rare, and much harder with a database, so those runs get one twice as often.
    let chance_in_thirds = if faults.iter().any(is_recovery_or_restore) { 2 } else { 1 };
    if !rng.chance(chance_in_thirds, 3) || must_stay_in_memory || shape.is_large() {
        return;
    }
    // With a size of 0 there is no journal of recent commands, so a peer can only fetch a full copy.
    let journal_bytes = *pick(rng, &[0, 0, 2000, UNLIMITED_BYTES]);
    shape.on_disk = Some(OnDisk {
        journal_bytes,
        transfer_rate: *pick(rng, &[20_000, UNLIMITED_BYTES]),
        capacity: CAPACITY_BYTES,
        // `add_space_limits_and_fetches` may switch the remaining features on.
        fills: false,
        hides_growth: false,
        burst_at: DISABLED,
        copies_file: false,
    });
    // A state machine that writes to a disk runs off the node's task.
    shape.offloads = true;
    if rng.chance(2, 3) {
        // A copy of the ledger then takes several chunks.
        shape.snapshot_part_bytes = shape.snapshot_part_bytes.min(100);
    }
    shape.set_knob(Knob::BatchBytes, *pick(rng, &[1, 200, 60_000]));
    shape.set_knob(Knob::UnsyncedBytes, *pick(rng, &[1, 1, 500, 60_000]));
    // An *operation* is a planned incident or procedure. All but a slow state machine interfere with a replaced database.
    let has_operation = faults
        .iter()
        .map(|window| window.fault.kind())
        .any(|kind| kind.is_operation() && kind != FaultKind::SlowMachine);
    let is_general_run = matches!(run_kind, Kind::Short | Kind::Lasting | Kind::Long | Kind::Redb);
    let can_replace_databases =
        world == WorldKind::Pure && is_general_run && !has_operation && shape.initial_member_count() >= 3;
    if !can_replace_databases || rng.chance(1, 3) {
        return;
    }
    let mut plan = Plan::new(rng, shape, faults).numbered_from(FIRST_FAULT_ID);
    plan.remove_node_loss_faults();
    for _ in 0..2 {
        let node = plan.random_node();
        let duration_ms_max = 4000;
        let (start_ms, end_ms) = plan.random_period(duration_ms_max);
        let substitute = *pick(plan.rng, &[Substitute::Empty, Substitute::Stale, Substitute::Foreign]);
        plan.add(start_ms, end_ms, Fault::WrongDatabase { node, by: substitute });
    }
}

/// Decides whether clients fill the disk of the database, and how it is copied. Adds faults that make a node fetch it.
pub fn add_space_limits_and_fetches(
    run_kind: Kind,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    let Some(mut on_disk) = shape.on_disk else { return };
    if matches!(run_kind, Kind::Short | Kind::Long | Kind::Redb) {
        // This knob limits the calls that the database keeps in memory for a reader, such as a peer that fetches it.
        shape.set_knob(Knob::ReaderBytes, *pick(rng, &[300, 3000]));
    }
    let can_fill_disk =
        run_kind == Kind::Short && world == WorldKind::Pure && shape.program != Program::MapUpgrade;
    on_disk.fills = can_fill_disk && rng.chance(1, 5);
    on_disk.copies_file = !on_disk.fills && rng.chance(1, 3);
    if on_disk.fills || on_disk.copies_file {
        on_disk.transfer_rate = UNLIMITED_BYTES;
    }
    if on_disk.fills {
        on_disk.capacity = SMALL_CAPACITY_BYTES;
        // The state machine may fail to declare which commands need space.
        on_disk.hides_growth = rng.chance(1, 2);
        shape.snapshot_part_bytes = 16 * 1024;
    }
    shape.on_disk = Some(on_disk);
    // An isolated node would interfere with the faults that were added for a purpose.
    let has_only_random_faults = faults.iter().all(|window| window.id < RANDOM_FAULT_IDS_END);
    let has_journal = on_disk.journal_bytes > 0;
    if run_kind == Kind::Short && !has_journal && has_only_random_faults {
        Plan::new(rng, shape, faults).numbered_from(FIRST_FETCH_FAULT_ID).stall_fetch();
    }
    // The survivor of a forced recovery, or the source of a backup, is in the middle of a fetch when its fault begins.
    if let Some(window) = faults.iter().find(|window| is_recovery_or_restore(window))
        && let Fault::Recovery { node } | Fault::Restore { node } = window.fault
    {
        let start_ms = window.begins;
        Plan::new(rng, shape, faults).numbered_from(FIRST_FETCH_FAULT_ID).provoke_fetch_at(node, start_ms);
    }
}

/// Returns whether a fault is a forced recovery or a restore from a backup, which may lose acknowledged writes.
fn is_recovery_or_restore(window: &Window) -> bool {
    matches!(window.fault.kind(), FaultKind::Recovery | FaultKind::Restore)
}

impl Plan<'_> {
    /// Cuts a node off in the middle of a fetch, for as long as the faults last.
    fn stall_fetch(&mut self) {
        let node = self.random_node();
        let fetch_at_ms = 4500;
        if self.shape.nodes >= 3 && fetch_at_ms < self.shape.faults_until {
            self.provoke_fetch_at(node, fetch_at_ms);
            self.add(fetch_at_ms, self.shape.faults_until, Fault::Isolation { node });
        }
    }

    /// Isolates a node until shortly before `fetch_at_ms`, so that it is probably fetching its state at that time.
    fn provoke_fetch_at(&mut self, node: u64, fetch_at_ms: u64) {
        // The burst of commands falls into the isolation.
        self.make_lagging_nodes_fetch(fetch_at_ms - 1500);
        // Small chunks prolong the fetch. A database that fills its disk is too large for them.
        if self.shape.on_disk.is_some_and(|on_disk| !on_disk.fills) {
            self.shape.snapshot_part_bytes = 100;
        }
        let isolation_ms = 2500;
        let reconnect_at_ms = fetch_at_ms - self.rng.between(50, 500);
        self.add(reconnect_at_ms - isolation_ms, reconnect_at_ms, Fault::Isolation { node });
    }

    /// Schedules a burst of commands, and compacts the log after each entry. A node that misses the burst must then fetch.
    fn make_lagging_nodes_fetch(&mut self, burst_at_ms: u64) {
        self.shape.snapshot_entries = 1;
        self.shape.retained_entries = 0;
        if let Some(on_disk) = &mut self.shape.on_disk {
            on_disk.burst_at = burst_at_ms;
        }
    }

    /// Takes a minority that includes the leader down until `quorum_until`, while another node fetches its state.
    ///
    /// The nodes below `fetching_node` are that minority. Those above it have not heard that their last entries are
    /// committed.
    pub(super) fn lose_leader_during_fetch(&mut self, start_ms: u64) {
        let leader = 1;
        let fetching_node = self.shape.nodes / 2 + 1;
        let followers_isolated_at_ms = start_ms + 1500;
        let reconnect_at_ms = start_ms + 4000;
        let leader_lost_at_ms = start_ms + 5500;
        self.remove_node_loss_faults();
        self.make_lagging_nodes_fetch(start_ms);
        self.shape.extend_fault_phase(2500);
        self.shape.snapshot_part_bytes = 16 * 1024;
        // Two leadership transfers make node 1 the leader, and no priorities take the leadership away again.
        self.shape.has_priorities = false;
        for transfer_at_ms in [start_ms - 1500, start_ms - 500] {
            self.add(transfer_at_ms, transfer_at_ms + 900, Fault::HandOver { node: leader });
        }
        self.add(start_ms + 500, reconnect_at_ms, Fault::Isolation { node: fetching_node });
        // Losing a message at each of its first steps delays the fetch until the leader is lost.
        for step in 0..3 {
            let targeted_fault =
                Fault::Strike { transition: Transition::Fetch, step, victim: Victim::Message };
            self.add(reconnect_at_ms, leader_lost_at_ms, targeted_fault);
        }
        // These followers stop hearing from the leader first, so that their last acknowledgements still reach it.
        for node in fetching_node + 1..=self.shape.nodes {
            self.add(followers_isolated_at_ms, leader_lost_at_ms, Fault::OneWay { from: leader, to: node });
            self.add(followers_isolated_at_ms + 100, leader_lost_at_ms, Fault::Isolation { node });
        }
        for node in leader..fetching_node {
            // `Restart` keeps the node down until the fault ends. Its kill may wait for a write, so the node is
            // isolated, too.
            self.add(leader_lost_at_ms, leader_lost_at_ms + 1000, Fault::Isolation { node });
            self.add(leader_lost_at_ms, self.shape.quorum_until, Fault::Restart { node });
        }
    }
}
