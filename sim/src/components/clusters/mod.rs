//! Simulates a few hosts with one CA, whose operator makes mistakes.
//!
//! The cluster worlds configure their nodes correctly. Here, lists of peers, DNS records, binaries and feature levels are drawn.
//! Disks are wiped, damaged, recovered and restored while their clusters run, so several clusters of one name arise and meet.
//! Requests about members and tokens come in any order.
//!
//! ```text
//!   operator ─► requests, tokens, strangers ─► fleet: hosts, links, DNS ─► history: the safety rules
//!   then the network heals ─► healing: the liveness rules
//! ```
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
use crate::kit::runtime::panics::caught;

/// Silence after which a joining node replaces a member.
const REPLACEMENT_SILENCE_MILLIS: NonZeroU16 = NonZeroU16::new(3000).expect("not zero");

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let _knobs = Knobs::from_iter([(Knob::ReplacementMillis, REPLACEMENT_SILENCE_MILLIS)]).enter();
    let mut fleet = Fleet::new(Seed::new(seed).stream("clusters", 0), verbose);
    let result = caught(|| {
        operator::operate(&mut fleet);
        healing::heal(&mut fleet);
    });
    Outcome { trace: 0, marks: fleet.history.marks.including(Mark::ALL), violation: result.err() }
}
