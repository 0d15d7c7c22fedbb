//! Seeds that violate an invariant, and whose repair belongs to work that is still open.
//!
//! A sweep reports them like any other violation. Each test here fails once its scenario passes; it then becomes a regression test.

use rivven_sim::checkers::Rule;
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{Options, run};

/// Pure seed 4040. Owner: fair shares for records, which also remove the exemption `LoadYields`.
///
/// A follower fetches again only after its last write. With a slow disk, and reads of a single batch, it copies a partition no
/// faster than the producers fill it. Nothing slows them down for a replica outside the ISR, so a rolling upgrade never ends.
#[test]
fn follower_never_catches_up_with_its_producers() {
    let scenario =
        Scenario::parse(include_str!("known_failures/follower-never-catches-up.json")).expect("a scenario");
    let violation = run(&scenario, Options::default()).violation.expect("it is not repaired yet");
    assert_eq!(violation.rule, Rule::Procedures);
    assert!(violation.what.contains("not in sync"), "{violation}");
}
