//! Gives generated and mutated input to the parsers and checks of the library.
//!
//! Each verdict is compared with an independent statement of its rule: valid input is accepted and survives a round
//! trip, and invalid input is refused. The checks of the access policy and of flight recordings use a single node.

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
use crate::kit::runtime::panics::catch_panic;

struct Check {
    /// Also the name of the check's random stream.
    name: &'static str,
    cases_per_seed: u64,
    run_case: fn(&mut Stream, &mut MarkCounts),
}

const CHECKS: [Check; 10] = [
    Check { name: "names", cases_per_seed: 40, run_case: names::check },
    Check { name: "secrets", cases_per_seed: 8, run_case: secrets::check },
    Check { name: "grants", cases_per_seed: 40, run_case: grants::check },
    Check { name: "settings", cases_per_seed: 8, run_case: settings::check },
    Check { name: "primitives", cases_per_seed: 1, run_case: primitives::check },
    Check { name: "policy", cases_per_seed: 1, run_case: policy::check },
    Check { name: "credentials", cases_per_seed: 1, run_case: credentials::check },
    Check { name: "authorities", cases_per_seed: 1, run_case: authorities::check },
    Check { name: "clients", cases_per_seed: 1, run_case: clients::check },
    Check { name: "flights", cases_per_seed: 1, run_case: flights::check },
];

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut marks = MarkCounts::default().with_unreached(Mark::ALL);
    let result = catch_panic(|| {
        for Check { name, cases_per_seed, run_case } in CHECKS {
            if verbose {
                println!("checking {name}");
            }
            let mut rng = Seed::new(seed).stream(name, 0);
            for _ in 0..cases_per_seed {
                run_case(&mut rng, &mut marks);
            }
        }
    });
    Outcome { marks, violation: result.err(), ..Outcome::default() }
}
