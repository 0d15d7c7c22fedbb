//! Three complete nodes with small limits, under requests and messages that well-behaved programs do not send.
//!
//! Callers of every role send every kind of request, alone and in floods. Messages are replayed, misdirected and
//! mutated. Stores and jobs stall and fail. No node may panic, or halt without a fault of its disk. Each request has
//! exactly one reply, a rejected command is never applied, and the nodes converge once the faults end.
//!
//! In some runs, bits of messages flip. Raft does not tolerate that, so the nodes need not agree in these runs.

mod application;
mod checker;
mod disk;
mod forgery;
mod marks;
mod requests;
mod run;
mod settings;
mod steps;
mod world;

use rivven_cluster::rng::Seed;

use self::marks::Mark;
use self::run::Run;
use self::settings::Settings;
use self::world::World;
use super::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Maximum number of steps that are generated from one fuzzer input.
const STEPS_MAX: usize = 500;
/// Number of bytes of a fuzzer input for each step that is taken.
const TAPE_BYTES_PER_STEP: usize = 2;

/// Runs one seed. With `verbose`, prints the actions, replies and events.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut rng = Seed::new(seed).stream("nodes", 0);
    let _knobs_guard = settings::random_knobs(&mut rng).enter();
    let settings = Settings::random(&mut rng);
    let corrupts_messages = rng.chance(1, 8);
    if verbose {
        println!("{settings:?}, bits flip: {corrupts_messages}");
    }
    let result = catch_panic(|| {
        let mut world = World::new(rng, settings, corrupts_messages);
        world.checker.verbose = verbose;
        Run::new(&mut world).execute();
        // The next random number depends on how many the run has drawn, so it serves as a fingerprint.
        Outcome {
            trace_hash: world.rng.draw(),
            marks: world.checker.marks.with_unreached(Mark::ALL),
            violation: None,
        }
    });
    result.unwrap_or_else(|violation| Outcome { violation: Some(violation), ..Outcome::default() })
}

/// Takes steps generated from `tape`, the input of a fuzzer. Returns the number of requests that succeeded.
///
/// # Panics
///
/// Panics if a node panics or violates a rule of the world.
pub fn play_tape(tape: &[u8]) -> usize {
    // The draws come from the tape, and from a fixed seed once the tape is used up.
    let mut rng = Seed::new(0).stream("node", 0).behind(tape);
    let corrupts_messages = rng.chance(1, 2);
    let mut world = World::new(rng, Settings::default(), corrupts_messages);
    let step_count = (tape.len() / TAPE_BYTES_PER_STEP).min(STEPS_MAX);
    for _ in 0..step_count {
        world.step();
    }
    world.checker.success_count
}
