//! User-defined protocols: the simulator finds and shrinks the bugs planted in the examples, and keeps its guarantees.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use rivven_sim::protocol::{
    self, Answer, Explored, FaultKind, Instant, KINDS, Limits, Machine, Protocol, Question, RequestId,
    Scenario, Setting, Shrunk, Start, Stream, Trace, Verdict, Violation, World, as_test, ensure, explore,
    inevitable, run, shrink, sweep,
};

#[expect(dead_code, reason = "its `main` is not called here")]
#[path = "../../examples/lease.rs"]
mod lease;
#[expect(dead_code, reason = "its `main` is not called here")]
#[path = "../../examples/register.rs"]
mod register;
#[expect(dead_code, reason = "its `main` is not called here")]
#[path = "../../examples/two_phase_commit.rs"]
mod two_phase_commit;

use lease::Lease;
use register::Register;
use two_phase_commit::TwoPhaseCommit;

use crate::cli::{column, data_of};

/// Runs a scenario on the corrected register. `docs/test/protocol.md` shows this function.
#[cfg(test)]
fn passes(scenario: &str) {
    let fixed = Register { is_fixed: true };
    let scenario = protocol::Scenario::parse(&fixed, scenario).expect("a valid scenario");
    assert_eq!(protocol::run(&fixed, &scenario, protocol::Trace::off()).violation, None);
}

/// Finds the first of 100 seeds that fails, and shrinks it.
fn find<P: Protocol + Sync>(protocol: &P) -> Shrunk<Scenario, Violation> {
    let summary = sweep(protocol, 1..=100, |_, report| report.violation.is_none());
    let (seed, violation) = summary.violations.first().expect("the bug is found within 100 seeds");
    let shrunk = shrink(protocol, &Scenario::draw(protocol, *seed), 1000).expect("it fails again");
    assert_eq!(shrunk.violation.rule, violation.rule);
    shrunk
}

fn assert_clean<P: Protocol + Sync>(protocol: &P, seeds: u64) {
    let summary = sweep(protocol, 1..=seeds, |_, _| true);
    assert_eq!((summary.violations, summary.undecided), (vec![], 0));
    assert!(summary.marks.values().all(|count| *count > 0), "{:?}", summary.marks);
}

#[test]
fn premature_commit_decision_is_found_and_shrunk() {
    let protocol = TwoPhaseCommit { has_bug: true };
    let Shrunk { scenario, violation, .. } = find(&protocol);
    assert_eq!(violation.rule, "atomicity");
    assert!(scenario.faults.len() <= 5, "{:?}", scenario.faults);
    let replayed = Scenario::parse(&protocol, &scenario.to_text()).expect("a scenario");
    assert_eq!(run(&protocol, &replayed, Trace::off()).violation, Some(violation));
    assert_clean(&TwoPhaseCommit { has_bug: false }, 100);
}

#[test]
fn a_lease_has_one_holder_only_if_the_granter_waits_long_enough() {
    assert_clean(&Lease { wait: Duration::from_secs(5) }, 100);
    let shrunk = find(&Lease { wait: Duration::from_secs(2) });
    assert_eq!(shrunk.violation.rule, "one-holder");
}

#[test]
fn responding_before_sync_violates_linearizability() {
    let shrunk = find(&Register { is_fixed: false });
    assert_eq!((shrunk.violation.rule.as_str(), shrunk.scenario.faults.len()), ("linearizability", 1));
    passes(&shrunk.scenario.to_text());
    assert!(as_test(&shrunk).contains("_keeps_linearizability() {\n    passes(r#\"{\"format\":1"));
    assert_clean(&Register { is_fixed: true }, 100);
}

const ARGUMENTS: &str = "ARGUMENTS_OF_A_PROTOCOL";

/// Runs an example in another process, which has the same executable. Returns its exit code and its output.
fn start(example: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", "protocol::the_command_line_finds_shrinks_and_replays", "--nocapture"])
        .env(ARGUMENTS, [&[example][..], arguments].concat().join("|"))
        .output()
        .expect("it runs");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).expect("text"))
}

/// Runs the command line of an example. The first argument is its name.
fn be_an_example(arguments: &str) -> u8 {
    let all: Vec<OsString> = arguments.split('|').map(Into::into).collect();
    match arguments.split('|').next() {
        Some("lease") => protocol::command_line(&Lease { wait: Duration::from_secs(5) }, all),
        Some("register") => protocol::command_line(&Register { is_fixed: false }, all),
        Some("fixed-register") => protocol::command_line(&Register { is_fixed: true }, all),
        Some(_) | None => protocol::command_line(&TwoPhaseCommit { has_bug: true }, all),
    }
}

#[test]
fn manual_names_only_commands_and_flags_that_exist() {
    let run = |arguments: &[&str]| start("register", arguments).1;
    crate::help::Program::read(crate::help::KIT, &run).assert_manual_is_true(8);
}

/// The goal: that the commands work as the manual says, and that another process computes the same trace. The method:
/// this test starts itself again in another process, which then acts as the program of the example.
#[test]
fn the_command_line_finds_shrinks_and_replays() {
    if let Some(arguments) = std::env::var_os(ARGUMENTS) {
        let code = be_an_example(&arguments.into_string().expect("text"));
        std::process::exit(code.into());
    }
    let protocol = TwoPhaseCommit { has_bug: true };
    let program = |arguments: &[&str]| start("commit", arguments);
    let (code, text) = program(&["sweep", "--seeds", "100"]);
    assert_eq!(code, Some(1), "{text}");
    let (_, replay) = text.split_once("replay: commit run --seed ").expect("a command");
    let seed = replay.lines().next().expect("a seed");

    assert_eq!(program(&["sweep", "--from", &u64::MAX.to_string()]).0, Some(2));
    let (code, text) = program(&["run", "--seed", seed]);
    assert_eq!(code, Some(1), "{text}");
    let scenario = Scenario::draw(&protocol, seed.parse().expect("a number"));
    let hash = run(&protocol, &scenario, Trace::new(None, None)).hash;
    assert!(text.contains(&format!("trace-hash: {hash:016x}")), "{hash:016x} is not in {text}");

    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("small.json").display().to_string();
    let (code, text) = program(&["shrink", "--seed", seed, "--save", &file]);
    assert_eq!(code, Some(1), "{text}");
    let (code, text) = program(&["replay", &file]);
    assert!(code == Some(1) && text.contains("VIOLATION atomicity"), "{text}");

    for wrong in
        [&["run"][..], &["sweep", "--shard", "3/2"], &["sweep", "--seeds", "0"], &["replay", "/no/file"]]
    {
        assert_eq!(program(wrong).0, Some(2), "{wrong:?}");
    }
}

/// Returns the texts of a table. Its column `text` has their indexes in the strings of the page.
fn texts<'a>(data: &'a serde_json::Value, table: &serde_json::Value) -> Vec<&'a str> {
    let text = |place: i64| data["strings"][usize::try_from(place).expect("a place")].as_str();
    column(table, "text").into_iter().map(|place| text(place).expect("a text")).collect()
}

/// Counts the messages that arrived, were lost, arrived again, and were in flight at the end.
///
/// Asserts that each arrow ends where its own message arrives: both ends have the same text after the first colon.
fn fates(data: &serde_json::Value) -> [usize; 4] {
    let texts = texts(data, &data["events"]);
    let messages = &data["messages"];
    let what = |event: i64| texts[usize::try_from(event).expect("an event")].split_once(": ");
    for (from, to) in column(messages, "from").into_iter().zip(column(messages, "to")) {
        let sent = what(from).expect("a message");
        let arrived = what(to.max(from)).expect("a message");
        assert_eq!(sent.1, arrived.1, "{from} to {to}");
    }
    let fates = column(messages, "fate");
    [0, 1, 2, 3].map(|fate| fates.iter().filter(|other| **other == fate).count())
}

#[test]
fn report_has_exact_arrows_and_textual_states() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("report.html");
    let draw = |example: &str| {
        let (code, text) = start(example, &["report", "--seed", "4", "--out", &file.display().to_string()]);
        assert_eq!(code, Some(0), "{text}");
        data_of(&file)
    };
    let data = draw("commit");
    let [arrived, lost, again, _] = fates(&data);
    assert!(
        arrived > 100 && lost > 0 && again > 0,
        "{arrived} arrived, {lost} were lost, {again} arrived again"
    );
    let lanes = data["lanes"].as_array().expect("lanes");
    let lanes: Vec<&str> = lanes.iter().filter_map(|lane| lane["name"].as_str()).collect();
    assert!(lanes.starts_with(&["node 1", "node 2", "node 3"]), "{lanes:?}");
    assert!(lanes.ends_with(&["clients", "faults"]), "{lanes:?}");
    assert!(data["faults"].as_array().is_some_and(|faults| !faults.is_empty()));

    let data = draw("register");
    fates(&data);
    let states = &data["states"][0];
    let words = texts(&data, states);
    assert!(words.iter().any(|text| text.starts_with("value 1")), "{words:?}");
    assert!(words.contains(&"does not run"), "{words:?}");
    for name in ["term", "leader", "commit", "applied", "epoch", "high_watermark"] {
        assert!(column(states, name).iter().all(|number| *number == -1), "{name}");
    }
}

#[test]
fn the_command_line_draws_and_explores() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).display().to_string();
    let small = path("small.json");
    let page = path("report.html");
    let (code, text) = start("register", &["shrink", "--seed", "3", "--save", &small]);
    assert_eq!(code, Some(1), "{text}");
    let (code, text) = start("register", &["report", "--file", &small, "--events", "50", "--out", &page]);
    assert!(
        code == Some(0) && text.contains("VIOLATION linearizability") && text.contains("50 of "),
        "{text}"
    );
    let data = data_of(&folder.path().join("report.html"));
    assert_eq!(
        (&data["verdict"]["rule"], &data["verdict"]["event"]),
        (&"linearizability".into(), &49.into())
    );
    assert!(data["command"].as_str().is_some_and(|command| command.ends_with(&format!("replay {small}"))));

    let few = ["--times", "2", "--cuts", "0", "--draws", "4"];
    let (code, text) = start("register", &[&["point-of-no-return", "--file", &small][..], &few].concat());
    assert!(code == Some(0) && text.contains(" 100 %  ████"), "{text}");
    let (code, text) = start("fixed-register", &["inevitable", "--seed", "3"]);
    assert!(code == Some(0) && text.contains("no violation: there is nothing to analyze"), "{text}");

    let (code, text) = start("commit", &["explore"]);
    assert!(
        code == Some(1) && text.contains("VIOLATION atomicity") && text.contains("loses power"),
        "{text}"
    );
    let (code, text) = start("fixed-register", &["explore", "--limit", "requests=3", "--limit", "kills=2"]);
    assert!(code == Some(0) && text.contains("search complete"), "{text}");
    let (code, text) = start("lease", &["explore"]);
    assert!(code == Some(2) && text.contains("Protocol::EXPLORE"), "{text}");
    for wrong in [["--limit", "storms=1"], ["--limit", "kills=many"], ["--nodes", "2"]] {
        assert_eq!(start("commit", &[&["explore"][..], &wrong].concat()).0, Some(2), "{wrong:?}");
    }
}

/// A protocol in which one request in a hundred is poison. No rule finds it before the end of the run.
#[derive(Clone)]
struct Poisoned;

struct Victim;

impl Machine for Victim {
    type Input = bool;
    type Output = ();

    fn handle(&mut self, _now: Instant, _is_poison: bool) {}

    fn handle_timeout(&mut self, _now: Instant) {}

    fn poll(&mut self) -> Option<()> {
        None
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

impl Protocol for Poisoned {
    type Machine = Victim;
    type Record = ();
    type Reply = ();

    fn start(&self, _start: &Start<'_, ()>) -> Victim {
        Victim
    }

    fn actions(&mut self, _node: u64, _output: ()) -> Vec<protocol::ActionOf<Self>> {
        Vec::new()
    }

    fn request(&self, _id: RequestId, _nodes: u64, choices: &mut Stream) -> Option<(u64, bool)> {
        Some((1, choices.chance(1, 100)))
    }

    /// Reports the time of the first poisoned request as the violation.
    fn check_end(&mut self, world: &World<Self>) -> Verdict {
        let poison = world.requests().iter().find(|request| request.input);
        poison.map_or(Ok(()), |request| Err(Violation::new("health", request.called.as_nanos().to_string())))
    }

    fn setting(&self) -> Setting {
        let recovered_by = 33_000;
        let requests_until = 33_000;
        Setting {
            nodes: 1..=1,
            request_interval: 900..1100,
            recovered_by,
            requests_until,
            ..Setting::default()
        }
    }
}

#[test]
fn violation_becomes_inevitable_at_its_cause_not_at_its_detection() {
    let summary = sweep(&Poisoned, 1..=100, |_, _| true);
    let is_in_the_middle = |violation: &Violation| {
        let at: u64 = violation.what.parse().unwrap_or_default();
        violation.rule == "health" && (10_000_000_000..25_000_000_000).contains(&at)
    };
    let found = summary.violations.iter().find(|(_, violation)| is_in_the_middle(violation));
    let (seed, violation) = found.expect("a tenth of the seeds is such a one");
    let cause = Duration::from_nanos(violation.what.parse().expect("a time"));
    let question = Question { intervals: 8, cuts: 2, draws: 40, jobs: 2, ignored: [].into() };
    let scenario = Scenario::draw(&Poisoned, *seed);
    let Answer { shares, step, .. } = inevitable(&Poisoned, &scenario, &question).expect("it fails again");
    let (before, after) = step.expect("a rise beyond chance");
    assert!(before.at <= cause && cause < after.at, "{cause:?} is not between {before:?} and {after:?}");
    assert!(after.at - before.at < Duration::from_secs(1), "{before:?} to {after:?}");
    for share in shares {
        assert_eq!(share.failed == 40, share.at > cause, "{share:?}, and the cause is at {cause:?}");
    }
}

#[test]
fn exhaustive_search_finds_exactly_the_planted_bugs() {
    let found = explore(&TwoPhaseCommit { has_bug: true }, 3, Limits::default(), 1_000_000);
    let (path, text) = found.violation.expect("the bug is in reach");
    assert!(text.starts_with("atomicity: "), "{text}");
    assert!(path.len() == 9 && path.iter().any(|event| event.contains("loses power")), "{path:#?}");
    let Explored { states, is_all, violation, .. } =
        explore(&TwoPhaseCommit { has_bug: false }, 3, Limits::default(), 1_000_000);
    assert!(is_all && violation.is_none() && states > 100_000, "{states} states, {violation:?}");

    let (_, text) =
        explore(&Register { is_fixed: false }, 1, Limits::default(), 1_000_000).violation.expect("a bug");
    assert!(text.starts_with("linearizability: "), "{text}");
    let Explored { is_all, violation, .. } =
        explore(&Register { is_fixed: true }, 1, Limits::default(), 1_000_000);
    assert!(is_all && violation.is_none(), "{violation:?}");
}

/// For each request, node 1 writes a record and sends two messages to node 2, which answers when it has both.
///
/// Each kind of failure breaks its own rule.
#[derive(Clone, Hash)]
struct Fragile {
    keeps_order: bool,
    /// Whether node 1 also waits for a timer. The run cannot end before the timer fires.
    waits: bool,
}

#[derive(Clone, Debug, Hash)]
enum Glass {
    Ask(RequestId),
    Part(RequestId, u64),
    Wake,
}

type GlassAction = protocol::Action<Glass, (), ()>;

#[derive(Clone, Hash)]
struct Vase {
    waits: bool,
    has_record: bool,
    parts: Vec<u64>,
    is_awake: bool,
    actions: VecDeque<GlassAction>,
}

impl Machine for Vase {
    type Input = Glass;
    type Output = GlassAction;

    fn handle(&mut self, _now: Instant, input: Glass) {
        match input {
            Glass::Ask(id) => {
                let parts = [1, 2].map(|part| GlassAction::Send { to: 2, input: Glass::Part(id, part) });
                let wait = GlassAction::Wait { after: Duration::from_secs(1), input: Glass::Wake };
                self.actions.push_back(GlassAction::Write(()));
                self.actions.extend(self.waits.then_some(wait));
                self.actions.extend(parts);
            }
            Glass::Part(id, part) => {
                self.parts.push(part);
                if self.parts.len() == 2 {
                    self.actions.push_back(GlassAction::Reply { to: id, reply: () });
                }
            }
            Glass::Wake => self.is_awake = true,
        }
    }

    fn handle_timeout(&mut self, _now: Instant) {}

    fn poll(&mut self) -> Option<GlassAction> {
        self.actions.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

impl Protocol for Fragile {
    type Machine = Vase;
    type Record = ();
    type Reply = ();

    fn start(&self, start: &Start<'_, ()>) -> Vase {
        let has_record = !start.records.is_empty();
        Vase { waits: self.waits, has_record, parts: Vec::new(), is_awake: false, actions: VecDeque::new() }
    }

    fn actions(&mut self, _node: u64, action: GlassAction) -> Vec<GlassAction> {
        vec![action]
    }

    fn request(&self, id: RequestId, _nodes: u64, _choices: &mut Stream) -> Option<(u64, Glass)> {
        Some((1, Glass::Ask(id)))
    }

    fn survives(&self, kind: FaultKind) -> bool {
        kind != FaultKind::TornWrites && !(self.keeps_order && kind == FaultKind::Reordering)
    }

    fn check(&mut self, world: &World<Self>) -> Verdict {
        for Vase { has_record, parts, is_awake, .. } in world.processes().map(|process| process.machine) {
            ensure(!has_record, "kills", String::new)?;
            ensure(!is_awake, "timers", String::new)?;
            ensure(parts.is_sorted(), "order", String::new)?;
            ensure(parts.is_sorted_by(|one, other| one < other), "copies", String::new)?;
        }
        let has_lost_record = !world.requests().is_empty() && world.records(1).is_empty();
        ensure(!has_lost_record, "power-losses", String::new)
    }

    fn check_end(&mut self, world: &World<Self>) -> Verdict {
        let is_answered = world.requests().iter().all(|request| request.reply.is_some());
        ensure(is_answered, "losses", String::new)
    }
}

/// The goal: that each kind of event happens if its limit allows it, and only then.
#[test]
fn each_event_kind_occurs_only_if_its_limit_allows_it() {
    let none = Limits { requests: 1, timers: 0, losses: 0, copies: 0, kills: 0, power_losses: 0 };
    let broken = |fragile: &Fragile, limits: Limits| {
        let explored = explore(fragile, 2, limits, 100_000);
        assert!(explored.is_all || explored.violation.is_some());
        explored.violation.map(|(_, text)| text)
    };
    let still = Fragile { keeps_order: true, waits: false };
    assert_eq!(broken(&still, none), None);
    assert_eq!(broken(&still, Limits { losses: 1, ..none }).as_deref(), Some("losses: "));
    assert_eq!(broken(&Fragile { keeps_order: false, waits: false }, none).as_deref(), Some("order: "));
    let waiting = Fragile { keeps_order: true, waits: true };
    assert_eq!(broken(&waiting, none), None);
    for (limits, rule) in [
        (Limits { timers: 1, ..none }, "timers: "),
        (Limits { copies: 1, ..none }, "copies: "),
        (Limits { kills: 1, ..none }, "kills: "),
        (Limits { power_losses: 1, ..none }, "power-losses: "),
    ] {
        assert_eq!(broken(&waiting, limits).as_deref(), Some(rule));
    }
}

/// Each node has a counter on its disk, and sends it to the other nodes. Its assertions check the engine's guarantees.
#[derive(Clone, Default)]
struct Counting {
    keeps_power: bool,
    /// For each node, the number of records that it knows to be durable, and the number on its disk.
    records: BTreeMap<u64, (usize, usize)>,
}

#[derive(Clone, Debug)]
enum Event {
    Tick { due: Instant },
    Durable(u64),
    Count { process: u64, count: u64 },
}

type Action = protocol::Action<Event, u64, ()>;

struct Counter {
    start: (u64, u64, u64),
    count: u64,
    durable: u64,
    heard: BTreeMap<u64, u64>,
    actions: VecDeque<Action>,
}

impl Machine for Counter {
    type Input = Event;
    type Output = Action;

    fn handle(&mut self, now: Instant, event: Event) {
        let (node, nodes, process) = self.start;
        match event {
            Event::Tick { due } => {
                assert!(now >= due, "a timer is early");
                self.count += 1;
                let after = Duration::from_millis(20);
                let count = self.count;
                let others = (1..=nodes).filter(|to| *to != node);
                self.actions
                    .extend(others.map(|to| Action::Send { to, input: Event::Count { process, count } }));
                let next = Action::Wait { after, input: Event::Tick { due: now + after } };
                self.actions.extend([Action::Write(count), Action::Sync(Event::Durable(count)), next]);
            }
            Event::Durable(count) => self.durable = count,
            Event::Count { process, count } => {
                let before = self.heard.insert(process, count);
                assert!(before.is_none_or(|before| before < count), "{count} comes after {before:?}");
            }
        }
    }

    fn handle_timeout(&mut self, _now: Instant) {}

    fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

impl Protocol for Counting {
    type Machine = Counter;
    type Record = u64;
    type Reply = ();

    fn start(&self, start: &Start<'_, u64>) -> Counter {
        let count = start.records.last().copied().unwrap_or_default();
        let process = start.seed.stream("process", 0).draw();
        let first = Event::Tick { due: Instant::ORIGIN };
        Counter {
            start: (start.node, start.nodes, process),
            count,
            durable: 0,
            heard: BTreeMap::new(),
            actions: [Action::Wait { after: Duration::ZERO, input: first }].into(),
        }
    }

    fn actions(&mut self, _node: u64, action: Action) -> Vec<Action> {
        vec![action]
    }

    fn survives(&self, kind: FaultKind) -> bool {
        let loses_power = [FaultKind::PowerLoss, FaultKind::TornWrites].contains(&kind);
        let breaks_order = [FaultKind::Reordering, FaultKind::Duplication, FaultKind::ReorderedWrites];
        !(breaks_order.contains(&kind) || loses_power && self.keeps_power)
    }

    fn check(&mut self, world: &World<Self>) -> Verdict {
        for process in world.processes() {
            let (durable, written) = self.records.entry(process.node).or_default();
            *durable = (*durable).max(usize::try_from(process.machine.durable).expect("few"));
            let kept = if self.keeps_power { *written } else { *durable };
            *written = world.records(process.node).len();
            ensure(*written >= kept, "durability", || format!("{written} of {kept} records are left"))?;
        }
        Ok(())
    }

    fn setting(&self) -> Setting {
        Setting { nodes: 2..=4, ..Setting::default() }
    }
}

#[test]
fn the_engine_keeps_its_guarantees() {
    for keeps_power in [false, true] {
        let protocol = Counting { keeps_power, ..Counting::default() };
        let summary = sweep(&protocol, 1..=100, |_, _| true);
        assert_eq!(summary.violations, []);
        for kind in KINDS.iter().filter(|kind| protocol.survives(**kind)) {
            assert!(summary.effects.of(*kind) > 0, "{kind} never had an effect");
        }
    }
}

#[test]
fn invalid_scenario_is_rejected_with_a_reason() {
    let protocol = Counting::default();
    let scenario = (1..).map(|seed| Scenario::draw(&protocol, seed)).find(|it| !it.faults.is_empty());
    let text = scenario.expect("one of so many").to_text();
    let refused = |from: &str, to: &str| {
        assert!(text.contains(from), "{from}");
        Scenario::parse(&protocol, &text.replacen(from, to, 1)).expect_err("it makes no sense").to_string()
    };
    assert!(refused("\"format\": 1", "\"format\": 9").contains("format 9"));
    assert!(refused("\"nodes\": ", "\"nodes\": 9").contains("the protocol allows 2..=4"));
    assert!(refused("\"begins\": ", "\"begins\": 99").contains("it must end by 20000 ms"));
    assert!(refused("\"seed\": ", "\"seed\": -").contains("not a scenario"));
}
