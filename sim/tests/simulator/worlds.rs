//! What the simulator promises about itself: forks, plans, shrinking, and one set of faults for both worlds.

#![expect(clippy::disallowed_methods, reason = "a golden file is read and written")]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{RestoreError, StateMachine};
use rivven_sim::checkers::{Rule, Violation};
use rivven_sim::kit::faults::{Fault, Window};
use rivven_sim::scenario::shape::Store;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::search::inevitable::{Question, ask};
use rivven_sim::search::shrink::{as_test, blame, shrink};
use rivven_sim::workload::app::{Application, Call, Ticket};
use rivven_sim::workload::default_app::DefaultApp;
use rivven_sim::world::pure::{self, World};
use rivven_sim::world::{Options, Report, contain};

/// A counter with a bug: whoever has started a second time counts by two once it gets to ten.
#[derive(Clone)]
struct Miscounting {
    nodes: u64,
    made: Rc<Cell<u64>>,
}

struct Counter {
    count: u64,
    is_broken: bool,
}

impl StateMachine for Counter {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        self.count += if self.is_broken && self.count >= 10 { 2 } else { 1 };
        Bytes::from(self.count.to_string())
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::from(self.count.to_string())
    }

    fn snapshot(&self) -> Bytes {
        Bytes::from(self.count.to_string())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let text = core::str::from_utf8(snapshot).map_err(|error| RestoreError(error.to_string()))?;
        self.count = text.parse().map_err(|_| RestoreError(text.to_owned()))?;
        Ok(())
    }
}

impl Application for Miscounting {
    type Machine = Counter;
    type Memory = ();

    fn machine(&self) -> Counter {
        self.made.set(self.made.get() + 1);
        Counter { count: 0, is_broken: self.made.get() > self.nodes }
    }

    fn call(&self, _memory: &mut (), _ticket: Ticket, _choices: &mut Stream) -> Call {
        Call::Command(Bytes::from_static(b"count"))
    }
}

fn miscount(scenario: &Scenario) -> Report {
    let app = Miscounting { nodes: scenario.shape.nodes, made: Rc::default() };
    contain(|report| *report = pure::run(scenario.clone(), app, Options::default()))
}

/// The first seed whose plan brings the bug to light.
fn failing() -> Scenario {
    let scenarios = (1..).map(|seed| Scenario::draw(seed, WorldKind::Pure));
    // The replay of a flight creates state machines, too.
    let mut failing = scenarios.filter(|scenario| !scenario.shape.records_flights).filter(|scenario| {
        let violation = miscount(scenario).violation;
        violation.is_some_and(|violation| violation.rule == Rule::StateMachineSafety)
    });
    failing.next().expect("one of so many")
}

#[test]
fn a_seed_fails_in_the_same_way_twice_and_its_shrunk_plan_still_fails() {
    let scenario = failing();
    let (first, second) = (miscount(&scenario), miscount(&scenario));
    assert_eq!((first.hash, first.violation.clone()), (second.hash, second.violation));
    let shrunk = shrink(&scenario, 500, &miscount).expect("it fails");
    assert!(shrunk.scenario.faults.len() <= 2, "{:?}", shrunk.scenario.faults);
    assert!(shrunk.scenario.shape.clients == 1, "one client is enough");
    let again = miscount(&Scenario::parse(&shrunk.scenario.to_text()).expect("its own text"));
    assert_eq!(again.violation, Some(shrunk.violation));
}

/// The goal: that what is drawn anew is what comes after, and nothing before. The method: at the end nothing is left to
/// be drawn, so every run fails as the first one did; on the way there some do not.
#[test]
fn rerandomizing_after_the_last_decision_changes_nothing() {
    let scenario = failing();
    let end = miscount(&scenario).simulated;
    let question = Question { intervals: 4, cuts: 0, draws: 6, jobs: 2, ignored: BTreeSet::new() };
    let app = || Miscounting { nodes: scenario.shape.nodes, made: Rc::default() };
    let shares = ask(&scenario, &app, Rule::StateMachineSafety, end, &question).shares;
    assert!(shares.windows(2).all(|pair| pair[0].at < pair[1].at), "{shares:?}");
    assert_eq!((shares.len(), shares.last().map(|share| share.failed)), (5, Some(6)), "{shares:?}");

    let world = || World::new(scenario.clone(), app(), Options::default());
    let (mut one, mut other) = (world(), world());
    one.play_until(end / 2);
    other.play_until(end / 2);
    other.redraw(scenario.root().child("other luck", 0));
    assert_ne!(one.run().hash, other.run().hash, "the random choices differ");
}

#[test]
fn erased_application_has_the_trace_and_the_violation_of_the_typed_one() {
    let scenario = failing();
    let app = || Miscounting { nodes: scenario.shape.nodes, made: Rc::default() };
    let typed = World::new(scenario.clone(), app(), Options::default()).run();
    let erased = pure::run(scenario.clone(), app(), Options::default());
    assert_eq!((erased.hash, erased.violation), (typed.hash, typed.violation));
}

#[test]
fn blame_names_faults_without_which_the_run_passes() {
    let scenario = shrink(&failing(), 500, &miscount).expect("it fails").scenario;
    let same_rule = |violation: &Option<Violation>| {
        violation.as_ref().is_some_and(|violation| violation.rule == Rule::StateMachineSafety)
    };
    let needed = blame(&scenario, &miscount).into_iter().filter(|(_, violation)| !same_rule(violation));
    assert_eq!(needed.count(), scenario.faults.len(), "a shrunk plan needs all that is in it");
}

/// What `shrink` prints, as it prints it. That it compiles is proved by its standing here.
mod printed {
    use super::{Scenario, miscount};

    fn passes(text: &str) {
        let report = miscount(&Scenario::parse(text).expect("a scenario"));
        assert!(report.violation.is_some(), "with the bug in it, it does not pass");
    }

    include!("printed/test.txt");
}

/// After a change of how scenarios are drawn, run it once with `UPDATE=1`.
#[test]
fn shrink_prints_a_test_that_compiles() {
    let text = as_test(&shrink(&failing(), 500, &miscount).expect("it fails"));
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/simulator/printed/test.txt");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(golden, &text).expect("the golden file");
    }
    assert_eq!(text, std::fs::read_to_string(golden).expect("the golden file"));
}

/// Returns a long run without the programs, which cannot be copied, and which ask the checkers for log indexes.
fn without_programs() -> Scenario {
    let mut scenarios = (1..).map(|seed| Scenario::draw(seed, WorldKind::Pure));
    let scenario = scenarios.find(|Scenario { shape, .. }| {
        shape.store == Store::Batches && shape.nodes == 5 && !shape.ends_early
    });
    let mut scenario = scenario.expect("one of so many");
    let shape = &mut scenario.shape;
    shape.beat_interval = 0;
    shape.coordinators = 0;
    shape.group_members = 0;
    shape.think = (10, 50);
    shape.restricts = false;
    shape.is_monitored = false;
    scenario.faults.retain(|window| !window.fault.kind().is_request() && !window.fault.kind().is_operation());
    scenario
}

/// A world without programs that keeps batches, some way into its run.
fn on_the_way(events: u64) -> World<DefaultApp> {
    let scenario = without_programs();
    let app = DefaultApp::new(&scenario.shape);
    let mut world = World::new(scenario, app, Options::default());
    for _ in 0..events {
        assert!(world.step());
    }
    world
}

#[test]
fn fork_continues_like_the_original() {
    for events in [0, 100, 5000, 20_000] {
        let world = on_the_way(events);
        let fork = world.fork().expect("its disks keep batches");
        let (original, fork) = (world.run(), fork.run());
        assert_eq!(original.violation, None);
        assert_eq!((original.hash, original.events), (fork.hash, fork.events));
    }
}

#[test]
fn a_world_with_real_stores_cannot_be_forked() {
    let mut scenarios = (1..).map(|seed| Scenario::draw(seed, WorldKind::Pure));
    let scenario = scenarios.find(|scenario| scenario.shape.store != Store::Batches).expect("one of so many");
    let app = DefaultApp::new(&scenario.shape);
    let mut world = World::new(scenario, app, Options::default());
    for _ in 0..1000 {
        world.step();
    }
    assert!(world.fork().is_none());
}

#[test]
fn unobserved_world_runs_identically() {
    let scenario = without_programs();
    let world = || World::new(scenario.clone(), DefaultApp::new(&scenario.shape), Options::default());
    let (watched, unwatched) = (world().run(), world().unwatched().run());
    assert_eq!(watched.history.operations(), unwatched.history.operations());
}

#[test]
fn lasting_faults_that_leave_no_quorum_are_a_violation() {
    let mut scenario = Scenario::draw(1, WorldKind::Pure);
    let (begins, ends) = (scenario.shape.faults_until - 1000, scenario.shape.quorum_until + 20_000);
    let shape = &mut scenario.shape;
    shape.quorum_until += 20_000;
    shape.work_until += 20_000;
    shape.ends += 20_000;
    let pause = |node| Window { id: node, begins, ends, fault: Fault::Pause { node } };
    scenario.faults = (1..=shape.nodes).map(pause).collect();
    let violation = rivven_sim::world::run(&scenario, Options::default()).violation;
    assert_eq!(violation.map(|violation| violation.rule), Some(Rule::Liveness));
}

fn regression(name: &str) -> Scenario {
    let path = format!("{}/tests/simulator/regressions/{name}.json", env!("CARGO_MANIFEST_DIR"));
    Scenario::parse(&std::fs::read_to_string(path).expect("a file")).expect("a scenario")
}

fn assert_repairs(scenario: &Scenario) {
    let report = rivven_sim::world::run(scenario, Options::default());
    assert_eq!((report.violation, report.forgiven), (None, false));
    assert!(report.marks.of(rivven_sim::observe::coverage::Mark::RecordsRepaired) > 0);
}

#[test]
fn damaged_records_beside_raft_entries_cost_no_store() {
    assert_repairs(&regression("unasked-quarantine"));
}

#[test]
fn moves_and_followers_pass_damaged_records_of_their_leader() {
    let scenario = regression("move-stalls-at-damage");
    assert_repairs(&scenario);
    assert_repairs(&Scenario { seed: 50, ..scenario });
}

#[test]
fn clocks_that_are_ahead_and_then_behind_expire_nothing_early() {
    assert_eq!(rivven_sim::world::run(&regression("two-wrong-clocks"), Options::default()).violation, None);
}

/// The leader reports its new start to a consumer, and halts on a full disk before it has written it.
#[test]
fn consumer_may_skip_records_whose_deletion_is_not_durable() {
    assert_eq!(rivven_sim::world::run(&regression("unwritten-trim"), Options::default()).violation, None);
}
