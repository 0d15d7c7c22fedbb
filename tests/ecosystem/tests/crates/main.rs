//! Crates from the registry run unmodified under random faults, and each seed repeats exactly.

mod consensus;
mod grpc;
mod http;
mod random;

use std::error::Error;

use rivven_seeded_std::SeededStd as _;
use rivven_sim::application::{Simulation, World};

type Outcome = Result<(), Box<dyn Error>>;

/// Runs the default seeds twice, and prints their common trace hash. `.ci/chapter` compares it with that of another process.
fn assert_repeats(
    simulation: Simulation,
    test: impl AsyncFn(World) -> Outcome + Copy + Send + Sync + 'static,
) {
    let run = || simulation.clone().seeded_std().try_run(test).expect("all seeds pass");
    let first = run();
    assert_eq!(first.nondeterminism(), None);
    assert_eq!(first.trace_hash(), run().trace_hash());
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    println!("trace hash of {name}: {:016x}; {first}", first.trace_hash());
}
