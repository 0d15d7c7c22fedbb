//! Simulates a few hosts that share a certificate authority, and whose operator makes mistakes.
//!
//! The [cluster worlds](crate::cluster) configure their nodes correctly. Here, peer lists, DNS records, binaries and feature
//! levels are random. Disks are wiped, damaged, recovered and restored while their clusters run, so several clusters with the
//! same name arise and meet. Requests about members and join tokens come in any order.
//!
//! * `fleet` has the hosts, their links and DNS.
//! * `operator` performs random actions on them. It sends `requests`, requests about `tokens`, and messages of `strangers`.
//! * `history` checks the safety rules throughout.
//! * `healing` finally heals the network, and checks the liveness rules.
//!
//! A violated rule panics, like an invariant of a node.

pub mod drills;
mod fleet;
mod healing;
mod history;
mod host;
mod journal;
mod marks;
mod operator;
mod requests;
mod strangers;
mod tokens;

use std::num::NonZeroU16;

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::rng::Seed;

use self::fleet::Fleet;
use self::marks::Mark;
use super::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Time for which a member must be silent before a joining node may replace it.
const REPLACEMENT_SILENCE_MILLIS: NonZeroU16 = NonZeroU16::new(3000).expect("not zero");

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    // The guard overrides the library's default until the run ends.
    let _knobs_guard = Knobs::from_iter([(Knob::ReplacementMillis, REPLACEMENT_SILENCE_MILLIS)]).enter();
    let mut fleet = Fleet::new(Seed::new(seed).stream("clusters", 0), verbose);
    let result = catch_panic(|| {
        operator::operate(&mut fleet);
        healing::heal(&mut fleet);
    });
    Outcome {
        marks: fleet.history.marks.with_unreached(Mark::ALL),
        violation: result.err(),
        ..Outcome::default()
    }
}
