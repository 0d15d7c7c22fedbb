//! Nodes in processes of their own take part in a simulated cluster. Here they run the present release; `rivven-sim dev releases`
//! builds earlier ones.

use std::path::PathBuf;

use rivven_cluster::session::LEASES;
use rivven_sim::releases::{Release, upgrade_scenario};
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{Options, run};

/// Returns the path of the example, which `cargo build --example released_node` must have built with the profile of this test.
fn program() -> PathBuf {
    let program = PathBuf::from(env!("CARGO_BIN_EXE_rivven-sim")).with_file_name("examples/released_node");
    assert!(
        program.exists(),
        "{} is missing; run `cargo build --profile full --example released_node`",
        program.display()
    );
    program
}

#[test]
fn nodes_of_another_binary_complete_a_rolling_upgrade() {
    // From the next level on, state machines have a name. That of the program has none, as in earlier releases.
    let release = Release { program: program(), feature_level: LEASES };
    let play =
        |scenario: &Scenario| run(scenario, Options { release: Some(release.clone()), ..Options::default() });
    // A partition changes while only nodes of the other binary know the latest metadata.
    let saved = Scenario::parse(include_str!("regressions/metadata-only-on-released-nodes.json"))
        .expect("a scenario");
    let drawn = (1..).filter_map(upgrade_scenario).filter(|scenario| scenario.shape.trial.is_none());
    let scenarios: Vec<Scenario> = drawn.take(5).chain([saved]).collect();
    let reports: Vec<_> = scenarios.iter().map(play).collect();
    for report in &reports {
        assert_eq!(report.violation, None);
        assert!(report.restarts > 0 && report.history.counts().done > 0);
    }
    let again: Vec<u64> = scenarios.iter().map(play).map(|report| report.hash).collect();
    assert_eq!(again, reports.iter().map(|report| report.hash).collect::<Vec<_>>(), "the same traces");
}
