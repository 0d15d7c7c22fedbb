//! Seeds that violate an invariant, and whose repair belongs to work that is still open.
//!
//! A sweep reports them like any other violation. Each test here fails once its scenario passes; it then becomes a regression test.

use rivven_sim::checkers::Rule;
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{Options, run};

fn fails(text: &str, rule: Rule, symptom: &str) {
    let scenario = Scenario::parse(text).expect("a scenario");
    let violation = run(&scenario, Options::default()).violation.expect("it is not repaired yet");
    assert!(violation.rule == rule && violation.what.contains(symptom), "{violation}");
}

/// The plan of pure seed 4040, run with seed 12. Owner: fair shares for records, which also remove the exemption `LoadYields`.
///
/// A follower fetches again only after its last write. With a slow disk, and reads of a single batch, it copies a partition no
/// faster than the producers fill it. Nothing slows them down for a replica outside the ISR, so a rolling upgrade never ends.
#[test]
fn follower_never_catches_up_with_its_producers() {
    fails(include_str!("known_failures/follower-never-catches-up.json"), Rule::Procedures, "not in sync");
}

/// Pure seed 2970, with its early faults 8 ms later. Owner: fair shares, which must keep a greedy client from starving a modest one.
///
/// The leader's disk is slow, but fast enough to count as fit, and it admits only two commands at a time. A free slot goes to
/// whichever retry arrives next, so one caller is rejected until its timeout.
#[test]
fn caller_starves_at_a_busy_leader() {
    let text = include_str!("known_failures/caller-starves-at-a-busy-leader.json");
    fails(text, Rule::Availability, "too many requests");
}
