//! Simulates a group of up to five Raft machines with random settings, without the nodes around them.
//!
//! Messages are delayed, duplicated and lost, and processes crash. Any member receives any input in any role:
//! proposals, reads, membership changes, leadership transfers, snapshots and invalid messages.
//!
//! Each term has at most one leader, all members apply the same entries, an applied entry is durable on a quorum, a
//! read sees all applied entries, and each request has one reply. Invalid settings, messages, snapshots and durable
//! states are rejected, and valid ones are not. After the faults end, the group commits again, and a bare quorum
//! elects a leader.

mod bare_quorum;
mod group;
mod invalid;
mod marks;
mod member;
mod memberships;
mod requests;
mod settings;

use rivven_cluster::raft::Membership;
use rivven_cluster::rng::Seed;

use self::group::{FAULT_LEVEL_MAX, Group};
use self::marks::Mark;
use self::settings::Settings;
use super::Outcome;
use crate::cluster::world::identities::node_id;
use crate::kit::runtime::panics::catch_panic;

/// Number of steps of a seed, and maximum number of steps that are generated from one fuzzer input.
const STEP_COUNT: usize = 2000;
/// Number of bytes of a fuzzer input for each step that is taken.
const TAPE_BYTES_PER_STEP: usize = 2;

/// Runs one seed. With `verbose`, prints the inputs and outputs of each member.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    catch_panic(|| run(seed, verbose))
        .unwrap_or_else(|violation| Outcome { violation: Some(violation), ..Outcome::default() })
}

fn run(seed: u64, verbose: bool) -> Outcome {
    let mut rng = Seed::new(seed).stream("raft", 0);
    memberships::check_changes(&mut rng);
    let settings = Settings::random(&mut rng);
    let _knobs_guard = settings::random_knobs(&mut rng).enter();
    let membership = memberships::random_initial_membership(&mut rng);
    let mut group = Group::new(rng, &membership, &settings);
    group.verbose = verbose;
    for _ in 0..STEP_COUNT {
        // At the highest fault level, no step is free of faults.
        match group.draw_below(16) {
            0 | 1 => group.send_random_input(),
            2 => group.offer_invalid_input(),
            3 => group.step_with_faults(),
            _ if group.fault_level == FAULT_LEVEL_MAX => group.step_with_faults(),
            _ => group.step_without_faults(),
        }
    }
    // After a forged message, Raft does not guarantee progress.
    if !group.has_forged_message {
        group.heal();
        group.elect_with_bare_quorum();
    }
    Outcome { marks: group.marks.with_unreached(Mark::ALL), ..Outcome::default() }
}

/// Runs three voters with steps generated from `tape`, the input of a fuzzer. Returns the number of committed entries.
///
/// Timers fire, messages are delayed, duplicated or lost, writes complete, processes crash, and clients propose
/// commands. For a quarter of the tapes, some messages are also forged.
///
/// # Panics
///
/// Panics if an invariant is violated.
pub fn play_tape(tape: &[u8]) -> usize {
    // The draws come from the tape, and from a fixed seed once the tape is used up.
    let rng = Seed::new(0).stream("raft", 0).behind(tape);
    let mut group = Group::new(rng, &Membership::of_voters((1..=3).map(node_id)), &Settings::default());
    let step_count = (tape.len() / TAPE_BYTES_PER_STEP).min(STEP_COUNT);
    for _ in 0..step_count {
        group.step_with_faults();
    }
    group.committed_entries.len()
}
