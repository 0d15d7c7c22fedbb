//! Three complete nodes with small limits, under requests and messages that well-behaved programs do not send.
//!
//! Callers of every rank send every kind of request, alone and in floods. Messages are replayed, misdirected and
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
use crate::kit::runtime::panics::caught;

/// Maximum number of steps that a tape decides.
const STEPS_MAX: usize = 500;

/// Runs one seed, and prints what happens if asked to.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut rng = Seed::new(seed).stream("nodes", 0);
    let _knobs_guard = settings::random_knobs(&mut rng).enter();
    let settings = Settings::random(&mut rng);
    let corrupts_messages = rng.chance(1, 8);
    if verbose {
        println!("{settings:?}, bits flip: {corrupts_messages}");
    }
    let result = caught(|| {
        let mut world = World::new(rng, settings, corrupts_messages);
        world.checker.verbose = verbose;
        Run::new(&mut world).execute();
        Outcome { trace: world.rng.draw(), marks: world.checker.marks.including(Mark::ALL), violation: None }
    });
    result.unwrap_or_else(|violation| Outcome { violation: Some(violation), ..Outcome::default() })
}

/// Runs the steps of a fuzzer's tape, and returns the number of requests that succeeded.
///
/// # Panics
///
/// Panics if a node panics or violates a rule of the world.
pub fn play_tape(tape: &[u8]) -> usize {
    let mut rng = Seed::new(0).stream("node", 0).behind(tape);
    let corrupts_messages = rng.chance(1, 2);
    let mut world = World::new(rng, Settings::default(), corrupts_messages);
    for _ in 0..(tape.len() / 2).min(STEPS_MAX) {
        world.step();
    }
    world.checker.success_count
}
