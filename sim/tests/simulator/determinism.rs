//! One seed, one run: in this process, again in this process, and in another process. Both worlds.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Mutex;

use rivven_cluster::rng::Seed;
use rivven_sim::faults::Fault;
use rivven_sim::runtime::lock::lock;
use rivven_sim::scenario::conditions::Program;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::search::sweep::{SweepConfig, sweep};
use rivven_sim::workload::default_app::DefaultApp;
use rivven_sim::world::Options;
use rivven_sim::world::pure::World;

/// Number of runs in which the nodes are repeatedly serialized and restored.
const IMAGES_OF_SEEDS: usize = 7;
/// Maximum number of events between two images or flight recordings.
const EVENTS_APART: u64 = 2000;

/// The hash of each seed's trace, by seed.
fn hashes(world: WorldKind, seeds: u64) -> Vec<(u64, u64)> {
    let found = Mutex::new(Vec::new());
    let order = SweepConfig { jobs: 2, has_hashes: true, ..SweepConfig::new(world, seeds) };
    let summary = sweep(&order, |scenario, report| {
        lock(&found).push((scenario.seed, report.hash));
        true
    });
    assert_eq!(summary.violations, []);
    let mut found = found.into_inner().expect("not poisoned");
    found.sort_unstable();
    found
}

fn hashes_of_another_process(world: WorldKind, seeds: u64) -> Vec<(u64, u64)> {
    let output = Command::new(env!("CARGO_BIN_EXE_rivven-sim"))
        .args(["sweep", "--hashes", "--seeds", &seeds.to_string(), "--world", &world.to_string()])
        .output()
        .expect("the program runs");
    let text = String::from_utf8(output.stdout).expect("text");
    let mut found: Vec<(u64, u64)> = text
        .lines()
        .filter_map(|line| line.strip_prefix("seed ")?.split_once(": trace-hash: "))
        .map(|(seed, hash)| (seed.parse().expect("a seed"), u64::from_str_radix(hash, 16).expect("a hash")))
        .collect();
    found.sort_unstable();
    found
}

fn assert_that_seeds_repeat(world: WorldKind, seeds: u64) {
    let first = hashes(world, seeds);
    let distinct: BTreeSet<u64> = first.iter().map(|(_, hash)| *hash).collect();
    assert_eq!(u64::try_from(distinct.len()), Ok(seeds), "each seed has a trace of its own");
    let repeats = [
        ("twice in one process", hashes(world, seeds)),
        ("in a second process", hashes_of_another_process(world, seeds)),
    ];
    for (how, again) in repeats {
        assert_eq!(first, again, "{how}; compare the traces of `run --trace`");
    }
}

#[test]
fn pure_world_is_deterministic_within_and_across_processes() {
    assert_that_seeds_repeat(WorldKind::Pure, 5);
}

#[test]
fn turmoil_world_is_deterministic_within_and_across_processes() {
    assert_that_seeds_repeat(WorldKind::Turmoil, 2);
}

#[test]
fn joining_with_a_token_is_deterministic() {
    let joins = |scenario: &Scenario| scenario.faults.iter().any(|window| window.fault == Fault::ScaleUp);
    let scenario = (1..)
        .map(|seed| Scenario::draw(seed, WorldKind::Turmoil))
        .find(joins)
        .expect("some seeds add a node");
    let [first, second] = [(); 2].map(|()| rivven_sim::world::run(&scenario, Options::default()).hash);
    assert_eq!(first, second);
}

/// Iterates over the cheaper runs whose state is in memory, and can thus be copied.
fn copyable_scenarios() -> impl Iterator<Item = Scenario> {
    let scenarios = (4..).map(|seed| Scenario::draw(seed, WorldKind::Pure));
    scenarios.filter(|scenario| scenario.shape.trial.is_none() && scenario.shape.on_disk.is_none())
}

/// Whoever goes on from an image goes on as if nothing had happened (the second law of flights). Tries it at random
/// moments of a run, with all nodes: while they write, elect, copy snapshots, and after each crash and restart.
#[test]
fn nodes_behave_identically_after_a_serialization_round_trip() {
    for mut scenario in copyable_scenarios().take(IMAGES_OF_SEEDS) {
        let seed = scenario.seed;
        // A `WithMap` that was restored wakes all watches once, which changes what their clients do next.
        if scenario.shape.uses_transactions() || scenario.shape.explorers > 0 || scenario.shape.blunders {
            scenario.shape.program = Program::Map;
        }
        // A copy of a node does not continue the recording of the original.
        scenario.shape.records_flights = false;
        // A state that cannot be decoded cannot be copied.
        scenario.faults.retain(|window| window.fault != Fault::UnreadableState);
        let world = || World::new(scenario.clone(), DefaultApp::new(&scenario.shape), Options::default());
        let mut moments = Seed::new(seed).stream("moments to write nodes down", 0);
        let mut written = world();
        let mut bytes = 0;
        let mut until_next = moments.below(EVENTS_APART);
        while written.step() {
            if until_next == 0 {
                bytes += written.round_trip_nodes();
            }
            until_next = until_next.checked_sub(1).unwrap_or_else(|| moments.below(EVENTS_APART));
        }
        assert!(bytes > 0, "seed {seed}: nothing was written down");
        let plain = world().run();
        let written = written.report();
        assert_eq!((plain.violation, written.violation), (None, None), "seed {seed}");
        assert_eq!((plain.events, plain.hash), (written.events, written.hash), "seed {seed}");
    }
}
