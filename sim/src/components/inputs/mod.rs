//! Gives generated and mutated input to the parsers and checks of the library.
//!
//! Each verdict is compared with an independent statement of its rule: valid input is accepted and survives a round
//! trip, and invalid input is refused. A cluster of one node receives the changes of the policy, and records the flights.

mod authorities;
mod clients;
mod credentials;
mod flights;
mod grants;
mod marks;
mod names;
mod node;
mod policy;
mod primitives;
mod secrets;
mod settings;

use rivven_cluster::rng::{Seed, Stream};

use self::marks::Mark;
use super::{MarkCounts, Outcome};
use crate::kit::runtime::panics::caught;

type Check = fn(&mut Stream, &mut MarkCounts);

/// The checks, each with its name and the number of its cases in a seed.
const CHECKS: [(&str, u64, Check); 10] = [
    ("names", 40, names::check),
    ("secrets", 8, secrets::check),
    ("grants", 40, grants::check),
    ("settings", 8, settings::check),
    ("primitives", 1, primitives::check),
    ("policy", 1, policy::check),
    ("credentials", 1, credentials::check),
    ("authorities", 1, authorities::check),
    ("clients", 1, clients::check),
    ("flights", 1, flights::check),
];

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut marks = MarkCounts::default().including(Mark::ALL);
    let result = caught(|| {
        for (name, cases, check) in CHECKS {
            if verbose {
                println!("checking {name}");
            }
            let mut rng = Seed::new(seed).stream(name, 0);
            for _ in 0..cases {
                check(&mut rng, &mut marks);
            }
        }
    });
    Outcome { trace: 0, marks, violation: result.err() }
}
