//! Runs drills and recovered copies beside a production cluster, whose operator makes no mistake with that cluster.
//!
//! The test systems use any free host, and often a retired one. Production restarts, moves, replaces its members, and
//! sometimes has a real disaster. Superseded nodes are resumed.
//!
//! ```text
//!   operator ─► site: production and the test systems ─► takeover: has a member's place been taken? ─► the rule
//! ```
//!
//! The rule: *a cluster in which no member's place has been taken loses neither availability nor a member.* Conversely, the
//! nodes that a real recovery has left behind acknowledge nothing once they have met it, and halt.

mod marks;
mod operator;
mod site;
mod takeover;

use rivven_cluster::rng::Seed;

use self::marks::Mark;
use self::site::Site;
use super::fleet::Fleet;
use crate::components::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut site = Site::new(Fleet::new(Seed::new(seed).stream("drills", 0), verbose));
    let result = catch_panic(|| operator::operate(&mut site));
    Outcome { marks: site.marks.with_unreached(Mark::ALL), violation: result.err(), ..Outcome::default() }
}
