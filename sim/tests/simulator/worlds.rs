//! What the simulator promises about itself: plans, shrinking, and one set of faults for both worlds.

#![expect(clippy::disallowed_methods, reason = "scenario files are read")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{RestoreError, StateMachine};
use rivven_sim::checkers::{Exemption, Rule, Violation};
use rivven_sim::kit::faults::{Fault, Window};
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::search::inevitable::{Question, find_inevitable_time};
use rivven_sim::search::shrink::{Shrunk, blame, shrink, shrink_in_parallel};
use rivven_sim::workload::app::{Application, Call, Ticket};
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
    let first = miscount(&scenario);
    let second = miscount(&scenario);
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
    let shares = find_inevitable_time(&scenario, &app, Rule::StateMachineSafety, end, &question).shares;
    assert!(shares.windows(2).all(|pair| pair[0].at < pair[1].at), "{shares:?}");
    assert_eq!((shares.len(), shares.last().map(|share| share.failed)), (5, Some(6)), "{shares:?}");

    let world = || World::new(scenario.clone(), app(), Options::default());
    let mut one = world();
    let mut other = world();
    one.run_until(end / 2);
    other.run_until(end / 2);
    other.reseed(scenario.root().child("other luck", 0));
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

#[test]
fn shrinking_in_parallel_has_the_same_result_and_reports_each_improvement() {
    let scenario = failing();
    let sizes = RefCell::new(Vec::new());
    let keep = |best: &Shrunk| {
        sizes.borrow_mut().push(best.scenario.faults.len());
        true
    };
    let parallel = shrink_in_parallel(&scenario, 500, 3, &miscount, &keep).expect("it fails");
    let serial = shrink(&scenario, 500, &miscount).expect("it fails");
    assert_eq!((&parallel.scenario, parallel.runs), (&serial.scenario, serial.runs));
    let sizes = sizes.into_inner();
    assert_eq!([sizes[0], sizes[sizes.len() - 1]], [scenario.faults.len(), serial.scenario.faults.len()]);
}

/// Returns a scenario whose lasting faults pause all nodes.
pub(crate) fn without_quorum() -> Scenario {
    let mut scenario = Scenario::draw(1, WorldKind::Pure);
    let begins = scenario.shape.faults_until - 1000;
    let ends = scenario.shape.quorum_until + 20_000;
    let shape = &mut scenario.shape;
    shape.quorum_until += 20_000;
    shape.work_until += 20_000;
    shape.ends += 20_000;
    let pause = |node| Window { id: node, begins, ends, fault: Fault::Pause { node } };
    scenario.faults = (1..=shape.nodes).map(pause).collect();
    scenario
}

#[test]
fn lasting_faults_that_leave_no_quorum_are_a_violation() {
    let violation = rivven_sim::world::run(&without_quorum(), Options::default()).violation;
    assert_eq!(violation.map(|violation| violation.rule), Some(Rule::Liveness));
}

#[test]
fn run_without_faults_uses_no_exemption_that_presumes_one() {
    use Exemption::*;
    // These follow from the shape of a run, or from what its clients and administrators do.
    let of_shape = [
        SteadyClocks,
        OldFeatureLevel,
        UnboundedStorage,
        CarefulClients,
        CalmHosts,
        EndsWhenServed,
        LightLoad,
        SlowProgress,
    ];
    let of_calls = [
        SessionsFull,
        AccessSuspended,
        OwnerlessLease,
        TopicDeleted,
        NotIdempotent,
        UncheckedRead,
        SlowSnapshot,
    ];
    let of_upgrades = [EarlyFault];
    let allowed = [&of_shape[..], &of_calls, &of_upgrades].concat();
    for seed in 4..64 {
        let scenario = Scenario { faults: Vec::new(), ..Scenario::draw(seed, WorldKind::Pure) };
        // These stop nodes without a fault in the plan.
        if scenario.shape.successors > 0 || scenario.shape.upgrade_at > 0 || scenario.shape.has_embedder {
            continue;
        }
        let report = rivven_sim::world::run(&scenario, Options { is_untraced: true, ..Options::default() });
        assert_eq!(report.violation, None, "seed {seed}");
        let mut used = Exemption::ALL.iter().filter(|it| report.tally.uses_of(**it).runs > 0);
        assert_eq!(used.find(|it| !allowed.contains(it)), None, "seed {seed}");
    }
}

fn regression(name: &str) -> Scenario {
    let path = format!("{}/tests/simulator/regressions/{name}.json", env!("CARGO_MANIFEST_DIR"));
    Scenario::parse(&std::fs::read_to_string(path).expect("a file")).expect("a scenario")
}

fn assert_repairs(scenario: &Scenario) {
    let report = rivven_sim::world::run(scenario, Options::default());
    assert_eq!((report.violation, report.forgiven), (None, false));
    assert!(report.marks.count_of(rivven_sim::observe::coverage::Mark::RecordsRepaired) > 0);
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

#[test]
fn transfer_just_before_the_end_of_slow_disks_may_leave_no_leader() {
    let report = rivven_sim::world::run(&regression("transfer-on-slow-disks"), Options::default());
    assert_eq!(report.violation, None);
}

#[test]
fn batch_without_a_producer_id_ages_while_it_waits_for_the_disk() {
    let report = rivven_sim::world::run(&regression("batch-behind-a-hung-disk"), Options::default());
    assert_eq!(report.violation, None);
}

#[test]
fn cluster_forms_once_a_founder_that_was_damaged_in_its_bootstrap_is_emptied() {
    let report = rivven_sim::world::run(&regression("damaged-founder"), Options::default());
    assert_eq!(report.violation, None);
    assert_eq!(report.tally.uses_of(Exemption::FounderMissing).runs, 1);
}
