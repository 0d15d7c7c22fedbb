//! What the first release wrote and showed still works: its scenario files, and the paths in its guide.

use rivven_sim::scenario::Scenario;
use rivven_sim::world::{Options, run};

#[test]
fn released_scenario_parses_completely_and_runs() {
    let scenario =
        Scenario::parse(include_str!("../../../tests/released/scenario.json")).expect("a scenario");
    assert_eq!((scenario.seed, scenario.shape.nodes, scenario.faults.len()), (12, 8, 74));
    assert_eq!(run(&scenario, Options::default()).violation, None);
}

#[expect(unused_imports, reason = "the compiler checks that the paths exist")]
mod paths_of_the_released_guide {
    use rivven_sim::app::{Application, Call, Ticket};
    use rivven_sim::choice::Choices;
    use rivven_sim::device::Device;
    use rivven_sim::folder::SimFolder;
    use rivven_sim::page_cache::CachedFile;
    use rivven_sim::records::Workload;
    use rivven_sim::shrink::shrink;
    use rivven_sim::steward::draw_command;
    use rivven_sim::storage_suite::reads_back;
}
