//! Runs a few SWIM members under random faults.
//!
//! A *slot* is the index of a member's host in the [`World`]. A *seed* is the random seed of a run, and a *seed member* is a member
//! through which others join.
//!
//! For one minute, members crash, restart without state, pause, leave, return with a clock that was set back, join,
//! swap addresses and change their metadata. The network loses datagrams, is partitioned and, in a quarter of the
//! seeds, corrupts datagrams. Every step of every member is checked, and no member may report a duplicate ID. After
//! the faults end, all members must agree within a bounded time that exactly the running members are alive.
//!
//! One seed in eight clones a host. At least one of the two members must report the duplicate, and at most one may be
//! fenced.
//!
//! Another seed in eight instead splits dozens of members into two halves for a short time. No member may be declared
//! dead, during or after the split. In a quarter of these seeds, the split lasts until each half considers the other
//! dead. The halves must then merge again, and the merge must not get any member declared dead.
//!
//! Most seeds then run an extra scenario. Of sixteen seeds, five run one from [`fleet`], four run a single member among
//! peers that send invalid messages and floods, and one runs members over QUIC.

use core::time::Duration;

use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::swim::{Event, Input, Lifecycle, State, Swim};
use rivven_cluster::time::Instant;

use super::theory::{agrees_on_membership, agrees_without_suspects};
use super::world::{
    MAIN_SIDE, SEED_MEMBER_COUNT, SPLIT_SIDE, Setting, VERBOSE, World, id_of_slot, is_death, slot_of,
};
use super::{fleet, over_quic, solo};
pub use crate::components::Outcome;
use crate::kit::runtime::choice::{below, pick};
use crate::kit::runtime::panics::catch_panic;

/// Duration of the faults.
const FAULT_DURATION: Duration = Duration::from_secs(60);
/// Maximum time until all members agree: twice the longest suspicion timeout, plus some protocol periods.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(150);

/// Time between two checks of whether the members agree.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time that a member gets to leave gracefully before its process is stopped.
const LEAVE_DURATION: Duration = Duration::from_secs(3);
/// Maximum number of members, including those that join.
const SLOTS_MAX: usize = 16;

/// Maximum number of faults in a run that a fuzzer controls.
const TAPE_FAULTS_MAX: usize = 10;

/// A fault, its end, or a regular change of the membership.
#[derive(Clone, Copy)]
enum Fault {
    Crash,
    Restart,
    Pause,
    /// Cuts off about a third of the members.
    Partition,
    HealPartition,
    Join,
    Leave,
    ChangeMetadata,
    /// The member swaps addresses with the member in the next slot.
    SwapAddresses,
    /// The member leaves, and restarts with a clock that was set back by up to an hour.
    RejoinWithClockLag,
}

/// The faults to draw from. Those that are listed twice are twice as likely.
const WEIGHTED_FAULTS: [Fault; 12] = [
    Fault::Crash,
    Fault::Restart,
    Fault::Restart,
    Fault::Pause,
    Fault::Partition,
    Fault::HealPartition,
    Fault::HealPartition,
    Fault::Join,
    Fault::Leave,
    Fault::ChangeMetadata,
    Fault::SwapAddresses,
    Fault::RejoinWithClockLag,
];

/// Runs one seed, and prints the events that the members report if `verbose` is set.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    VERBOSE.set(verbose);
    // A scenario writes the hash of its events here instead of returning it, so that the hash survives a panic.
    let mut trace_hash = 0;
    let violation = catch_violation(|| match seed % 8 {
        0 => run_with_partition(seed, &mut trace_hash),
        4 => run_with_clone(seed, &mut trace_hash),
        _ => run_with_faults(Seed::new(seed).stream("chaos", 0), seed, &mut trace_hash),
    });
    let mut extra_trace_hash = 0;
    let violation = violation.or_else(|| catch_violation(|| run_extra_scenario(seed, &mut extra_trace_hash)));
    Outcome { trace_hash: trace_hash ^ extra_trace_hash, violation, ..Outcome::default() }
}

/// Runs the extra scenario of a seed, if it has one, and returns its violation. [`over_quic`] and [`solo`] panic
/// instead of returning one.
fn run_extra_scenario(seed: u64, trace_hash: &mut u64) -> Option<String> {
    match seed % 16 {
        0 => {
            *trace_hash = over_quic::run_seed(seed);
            None
        }
        1 | 9 => fleet::start_partitioned(seed, trace_hash),
        2 => fleet::crash_majority(seed, trace_hash),
        3 => fleet::isolate_member(seed, trace_hash),
        5 => fleet::update_metadata(seed, trace_hash),
        6 | 7 | 10 | 11 => {
            *trace_hash = solo::run_seed(seed);
            None
        }
        _ => None,
    }
}

/// Runs one input of a fuzzer. Its first byte is the seed, which decides the latency and the loss of each message. The
/// other bytes are the *tape*, which replaces the random draws that decide the faults.
///
/// The run ends with the tape, or after a few faults. For one seed in sixteen, the members must then agree.
#[must_use]
pub fn play_tape(input: &[u8]) -> Outcome {
    let mut trace_hash = 0;
    let (seed, tape) = match input {
        [first_byte, rest @ ..] => (u64::from(*first_byte), rest),
        [] => (0, input),
    };
    // Draws come from the tape first, and from the seeded stream once the tape is used up.
    let mut rng = Seed::new(seed).stream("chaos", 0).behind(tape);
    let violation = catch_violation(|| {
        let member_count = rng.between(3, 7);
        let mut world = start_world(member_count, &mut rng, seed);
        for _ in 0..TAPE_FAULTS_MAX {
            // The draw counts steps of 10 ms, so that it takes only one byte of the tape.
            world.run_for(Duration::from_millis(10 * rng.between(5, 255)));
            if rng.tape_left() == 0 {
                break;
            }
            inject_fault(&mut world, &mut rng);
        }
        trace_hash = world.trace();
        let checks_agreement = seed % 16 == 15;
        if checks_agreement {
            heal_and_check_agreement(world, &mut trace_hash)
        } else {
            find_false_conflict_report(&world)
        }
    });
    Outcome { trace_hash, violation, ..Outcome::default() }
}

/// Returns the violation that a run found, or the message of its panic.
fn catch_violation(run_world: impl FnOnce() -> Option<String>) -> Option<String> {
    match catch_panic(run_world) {
        Ok(violation) => violation,
        Err(panic_message) => Some(panic_message),
    }
}

/// Injects random faults for [`FAULT_DURATION`], and returns the violation, if any.
fn run_with_faults(mut rng: Stream, seed: u64, trace_hash: &mut u64) -> Option<String> {
    let member_count = rng.between(3, 12);
    let mut world = start_world(member_count, &mut rng, seed);
    while world.now() < Instant::ORIGIN + FAULT_DURATION {
        world.run_for(Duration::from_millis(rng.between(50, 4000)));
        inject_fault(&mut world, &mut rng);
        *trace_hash = world.trace();
    }
    heal_and_check_agreement(world, trace_hash)
}

/// Starts the members on a network that loses datagrams in half of the runs, and corrupts them in a quarter.
fn start_world(member_count: u64, rng: &mut Stream, seed: u64) -> World {
    let setting = Setting {
        starts_converged: rng.chance(1, 2),
        loss_ppm: if rng.chance(1, 2) { rng.below(300_000) } else { 0 },
        ..Setting::new(to_usize(member_count), seed)
    };
    let mut world = World::new(setting);
    world.checks_each_step = true;
    world.corruption_ppm = if rng.chance(1, 4) { 20_000 } else { 0 };
    world.event_filter = is_id_conflict;
    world
}

/// Ends the faults, and waits until the members agree.
fn heal_and_check_agreement(mut world: World, trace_hash: &mut u64) -> Option<String> {
    end_faults(&mut world);
    let time_to_agree = world.run_until_done(CHECK_INTERVAL, AGREEMENT_TIMEOUT, all_agree);
    *trace_hash = world.trace();
    if let Some(violation) = find_false_conflict_report(&world) {
        return Some(violation);
    }
    time_to_agree.is_none().then(|| describe_disagreement(&world))
}

/// Describes the first report of a duplicate ID, unless a corrupted datagram may have caused it.
fn find_false_conflict_report(world: &World) -> Option<String> {
    if world.has_corrupted_datagram() {
        return None;
    }
    // `start_world` has set a filter that keeps only the reports of ID conflicts.
    let report = world.reported_events.first()?;
    Some(format!("{report:?}, but no id is used twice"))
}

/// Clones the host of a member that is stopped, and starts both. Returns the violation, if any.
fn run_with_clone(seed: u64, trace_hash: &mut u64) -> Option<String> {
    let mut rng = Seed::new(seed).stream("clone", 0);
    let member_count = rng.between(2, 12);
    let loss_ppm = if rng.chance(1, 2) { rng.below(100_000) } else { 0 };
    let setting = Setting::new(to_usize(member_count), seed);
    let mut world = World::new(Setting { loss_ppm, ..setting });
    world.checks_each_step = true;
    world.event_filter = is_id_conflict;
    world.run_for(Duration::from_millis(rng.between(2000, 4000)));
    let original = to_usize(rng.below(member_count));
    if rng.chance(1, 2) {
        world.send_input(original, Input::Leave);
        world.run_for(LEAVE_DURATION);
    }
    world.crash(original);
    world.run_for(Duration::from_millis(rng.between(0, 20_000)));
    let clone = world.start_clone(original);
    world.run_for(Duration::from_millis(rng.between(0, 20_000)));
    world.restart(original);
    let time_to_report =
        world.run_until_done(CHECK_INTERVAL, AGREEMENT_TIMEOUT, |world| !world.reported_events.is_empty());
    // The conflict gets time to settle, in which the second member must not be fenced as well.
    world.run_for(Duration::from_secs(60));
    *trace_hash = world.trace();
    // A member that loses an ID conflict is fenced: it stops gossiping.
    let is_fenced = |slot| world.swim(slot).is_some_and(|swim| swim.lifecycle() == Lifecycle::Fenced);
    let is_original_fenced = is_fenced(original);
    let is_clone_fenced = is_fenced(clone);
    if time_to_report.is_none() || (is_original_fenced && is_clone_fenced) {
        let fenced = [is_original_fenced, is_clone_fenced];
        return Some(format!(
            "slots {original} and {clone} have one id; reported after {time_to_report:?}, fenced: {fenced:?}"
        ));
    }
    // The operator stops the fenced member, or the clone if none was fenced.
    world.crash(if is_original_fenced { original } else { clone });
    let time_to_agree = world.run_until_done(CHECK_INTERVAL, AGREEMENT_TIMEOUT, agrees_on_membership);
    *trace_hash = world.trace();
    time_to_agree.is_none().then(|| describe_disagreement(&world))
}

/// Checks for a report that an ID is used twice.
fn is_id_conflict(event: &Event) -> bool {
    matches!(event, Event::IdConflict(_) | Event::Fenced)
}

/// Partitions some dozens of members into two halves, and returns the violation, if any.
///
/// A short partition ends before the longest suspicion timeout (35 s among 30 members, 43 s among 60), so the halves
/// only suspect each other. In a long one, they first declare each other dead, and only later deaths count.
fn run_with_partition(seed: u64, trace_hash: &mut u64) -> Option<String> {
    let mut rng = Seed::new(seed).stream("moment", 0);
    let member_count = to_usize(rng.between(30, 60));
    // Only multiples of 8 run this scenario, so this is a quarter of them.
    let is_long = seed.is_multiple_of(32);
    let mut world = World::new(Setting::new(member_count, seed));
    world.checks_each_step = true;
    world.run_for(Duration::from_millis(rng.between(2000, 4000)));
    world.split(member_count / 2);
    if is_long {
        world.run_for(Duration::from_millis(rng.between(70_000, 100_000)));
    }
    // From here on, each death is a violation.
    world.event_filter = is_death;
    world.run_for(Duration::from_millis(rng.between(4000, 34_000)));
    world.heal_partition();
    let time_to_agree = world.run_until_done(CHECK_INTERVAL, AGREEMENT_TIMEOUT, agrees_without_suspects);
    *trace_hash = world.trace();
    if let Some(death) = world.reported_events.first() {
        return Some(format!("{:?} at {:?}", death.event, death.at));
    }
    time_to_agree.is_none().then(|| describe_disagreement(&world))
}

/// Draws a member and a fault, and applies the fault if the member's state allows it.
///
/// The others join through the seed members, so those neither crash nor leave.
fn inject_fault(world: &mut World, rng: &mut Stream) {
    let slot_count = world.slot_count();
    let slot = below(rng, slot_count);
    let is_running = world.swim(slot).is_some();
    let is_seed_member = slot < SEED_MEMBER_COUNT;
    let fault = *pick(rng, &WEIGHTED_FAULTS);
    let is_possible = match fault {
        Fault::Crash => !is_seed_member,
        Fault::Restart => !is_running,
        Fault::Pause | Fault::Partition | Fault::HealPartition => true,
        Fault::Join => slot_count < SLOTS_MAX,
        Fault::Leave | Fault::RejoinWithClockLag => is_running && !is_seed_member,
        Fault::ChangeMetadata | Fault::SwapAddresses => is_running,
    };
    if !is_possible {
        return;
    }
    match fault {
        Fault::Crash => world.crash(slot),
        Fault::Restart => world.restart(slot),
        Fault::Pause => world.pause(slot, Duration::from_millis(rng.between(100, 20_000))),
        Fault::Partition => {
            for other_slot in 0..slot_count {
                let side = if rng.chance(1, 3) { SPLIT_SIDE } else { MAIN_SIDE };
                world.set_side(other_slot, side);
            }
        }
        Fault::HealPartition => world.heal_partition(),
        Fault::Join => {
            world.join();
        }
        Fault::Leave => world.send_input(slot, Input::Leave),
        Fault::ChangeMetadata => {
            let mut metadata = vec![0; below(rng, 100)];
            rng.fill(&mut metadata);
            world.send_input(slot, Input::Describe(metadata));
        }
        Fault::SwapAddresses => {
            let next_slot = (slot + 1) % slot_count;
            if world.swim(next_slot).is_some() {
                world.swap_addresses(slot, next_slot);
            }
        }
        Fault::RejoinWithClockLag => {
            world.send_input(slot, Input::Leave);
            world.run_for(LEAVE_DURATION);
            world.crash(slot);
            let lag_seconds = u32::try_from(rng.below(3600)).expect("an hour");
            world.restart_with_clock_lag(slot, lag_seconds);
        }
    }
}

/// Ends all faults, and stops the members that left or were fenced. Crashed members stay down.
fn end_faults(world: &mut World) {
    world.set_loss_ppm(0);
    world.corruption_ppm = 0;
    world.heal_partition();
    // This outlasts the longest pause, which is 20 s.
    world.run_for(Duration::from_secs(25));
    for slot in 0..world.slot_count() {
        let has_left_or_is_fenced = world.swim(slot).is_some_and(|swim| {
            matches!(swim.lifecycle(), Lifecycle::Gone | Lifecycle::Fenced | Lifecycle::Leaving)
        });
        if has_left_or_is_fenced {
            world.crash(slot);
        }
    }
}

/// Checks that the running members agree on who is alive, and on the metadata.
fn all_agree(world: &World) -> bool {
    if !world.has_corrupted_datagram() {
        return agrees_on_membership(world) && world.running().all(|(_, swim)| knows_metadata(world, swim));
    }
    // In a corrupted datagram, a running member may have claimed that it left. The receivers rightly believe that.
    world.running().all(|(observer_slot, swim)| {
        let state_of = |slot: usize| swim.member(id_of_slot(slot)).map(|member| member.state);
        let knows_all_running =
            world.running().all(|(slot, _)| matches!(state_of(slot), Some(State::Alive | State::Left)));
        let mut live_members = swim.members().filter(|member| member.state.is_live());
        let are_live_members_running =
            live_members.all(|member| world.swim(slot_of(member.record.id)).is_some());
        let considers_itself_alive = state_of(observer_slot) == Some(State::Alive);
        knows_all_running && are_live_members_running && considers_itself_alive && knows_metadata(world, swim)
    })
}

/// Checks that a member knows the current metadata of all live members.
fn knows_metadata(world: &World, swim: &Swim) -> bool {
    swim.members().filter(|member| member.state.is_live()).all(|member| {
        let id = member.record.id;
        // A member that is down has no current metadata to compare with.
        let Some(member_swim) = world.swim(slot_of(id)) else { return true };
        member_swim.metadata(id) == swim.metadata(id)
    })
}

/// Describes what one member knows of each member.
fn describe_member_table(slot: usize, swim: &Swim) -> String {
    let mut entries = Vec::new();
    for member in swim.members() {
        let id = member.record.id;
        let incarnation = member.record.epoch.incarnation();
        let metadata_bytes = swim.metadata(id).len();
        entries.push(format!(
            "{id}:{:?}@{incarnation} for {} s, {metadata_bytes} bytes",
            member.state, member.since
        ));
    }
    format!("{} ({:?}, {}): {}", id_of_slot(slot), swim.lifecycle(), swim.size(), entries.join(", "))
}

fn describe_disagreement(world: &World) -> String {
    let tables: Vec<String> = world.running().map(|(slot, swim)| describe_member_table(slot, swim)).collect();
    format!("no agreement within {AGREEMENT_TIMEOUT:?}:\n  {}", tables.join("\n  "))
}
