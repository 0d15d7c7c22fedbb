//! The command line: what goes in, what comes out, and with which exit code.

#![expect(clippy::disallowed_methods, reason = "it reads what the program writes")]

use std::path::Path;
use std::process::Command;

use rivven_sim::scenario::Scenario;

fn sim(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_rivven-sim")).args(arguments).output().expect("it runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn usage_error_exits_with_2_and_lists_the_choices() {
    assert_eq!(sim(&["run"]).0, Some(2));
    let (code, _, error) = sim(&["run", "--seed", "1", "--ignore", "no-such-rule"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("election-safety"), "{error}");
    let (code, _, error) = sim(&["sweep", "--without", "gremlins"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("power-loss"), "{error}");
    assert_eq!(sim(&["sweep", "--shard", "5/4"]).0, Some(2));
    let (code, _, error) = sim(&["replay", "/no/such/file"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("/no/such/file"), "{error}");
}

#[test]
fn help_lists_few_commands_and_their_released_spellings_work() {
    let (_, help, _) = sim(&["--help"]);
    let commands =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names: Vec<&str> = commands.filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(
        names,
        ["run", "replay", "report", "sweep", "shrink", "inevitable", "merge", "component", "dev", "help"]
    );
    for command in [
        "component raft --seeds 1",
        "raft --seeds 1",
        "dev hunt --from 4 --seeds 1",
        "hunt --from 4 --seeds 1",
    ] {
        assert_eq!(sim(&Vec::from_iter(command.split(' '))).0, Some(0), "{command}");
    }
}

#[test]
fn sweep_ends_in_five_lines_and_prints_its_tables_on_request() {
    let (_, text, _) = sim(&["sweep", "--from", "4", "--seeds", "1"]);
    assert_eq!((text.lines().count(), text.lines().last()), (5, Some("no violation")), "{text}");
    let (_, tables, _) = sim(&["sweep", "--from", "4", "--seeds", "1", "--tables"]);
    assert!(tables.contains("election-safety") && tables.contains("exemptions:"), "{tables}");
}

#[test]
fn nodes_selects_the_size_of_the_cluster() {
    assert!(sim(&["run", "--seed", "4", "--nodes", "2"]).1.starts_with("seed 4, pure world: 2 nodes"));
    let (code, _, error) = sim(&["sweep", "--nodes", "12", "--world", "turmoil"]);
    assert!(code == Some(2) && error.contains("1 to 9 nodes"), "{error}");
}

#[test]
fn shrink_shows_and_saves_its_progress() {
    let folder = tempfile::tempdir().expect("a folder");
    let [plan, small] =
        ["plan.json", "small.json"].map(|name| folder.path().join(name).display().to_string());
    std::fs::write(&plan, crate::worlds::without_quorum().to_text()).expect("a file");
    let (code, text, progress) = sim(&["shrink", "--file", &plan, "--save", &small, "--runs", "8"]);
    assert!(code == Some(1) && text.contains("VIOLATION liveness"), "{text}");
    assert!(progress.starts_with("run 1: "), "{progress}");
    assert_eq!(sim(&["replay", &small]).0, Some(1));
    assert_eq!(sim(&["shrink", "--file", &plan, "--save", "/no/such/directory/small.json"]).0, Some(2));
}

#[test]
fn an_edited_scenario_loads_and_a_misspelt_field_is_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let plan = folder.path().join("plan.json").display().to_string();
    let (_, text, _) = sim(&["run", "--seed", "3", "--save", &plan]);
    let saved = std::fs::read_to_string(&plan).expect("the plan");
    let edited = saved.replace("\"shape\": {", "\"shape\": { \"link_kbit\": 1,").replace('\n', "\r\n");
    std::fs::write(&plan, format!("\u{feff}{edited}")).expect("the plan");
    let (code, again, warning) = sim(&["replay", &plan]);
    assert_eq!((code, again.lines().last()), (Some(0), text.lines().last()));
    assert!(warning.contains("unknown field shape.link_kbit "), "{warning}");
}

#[test]
fn a_closed_pipe_does_not_change_the_exit_code() {
    let narrated =
        ["stores --seed 1 --narrate", "stores --seed 2 --narrate", "replicas --narrate", "swim --narrate"];
    for (arguments, code) in
        narrated.map(|line| (line, 0)).into_iter().chain([("run --seed 3", 0), ("replay absent", 2)])
    {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_rivven-sim"));
        command.env("RUST_LOG", "warn").stderr(writer.try_clone().expect("a pipe"));
        let status = command.args(arguments.split(' ')).stdout(writer).status().expect("it runs");
        assert_eq!(status.code(), Some(code), "{arguments}");
    }
}

#[test]
fn component_worlds_share_their_flags_and_keep_the_released_ones() {
    for world in ["replicas", "stores", "groups", "load", "links", "swim"] {
        let (code, text, _) = sim(&[world, "--from", "2", "--seeds", "1", "--jobs", "1"]);
        assert!(code == Some(0) && text.contains("1 seeds in"), "{world}: {text}");
        assert_eq!(sim(&[world, "--seeds", "0"]).0, Some(2), "{world}");
    }
    assert_eq!(sim(&["swim", "--members", "10", "--narrate"]).0, Some(2));
    for command in ["sweep", "hunt", "groups"] {
        assert_eq!(sim(&[command, "--from", &u64::MAX.to_string()]).0, Some(2), "{command}");
    }
    assert!(sim(&["swim", "--chaos", "2"]).1.starts_with("2 seeds in"));
    assert!(sim(&["swim", "--hunt", "2"]).1.starts_with(r#"{"seeds":2,"#));
    assert!(sim(&["groups", "--hunt", "--seeds", "2"]).1.starts_with(r#"{"seeds":2,"#));
}

#[test]
fn a_run_writes_its_plan_its_trace_and_its_history_and_replays_from_the_plan() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).display().to_string();
    let plan = path("plan.json");
    let trace = path("trace.txt");
    let history = path("history.jsonl");
    let (code, text, _) =
        sim(&["run", "--seed", "3", "--save", &plan, "--trace", &trace, "--history", &history]);
    assert_eq!(code, Some(0), "{text}");
    let hash = text.lines().last().and_then(|line| line.strip_prefix("trace-hash: ")).expect("the last line");
    assert_eq!(hash.len(), 16, "{hash}");

    let (code, again, _) = sim(&["replay", &plan]);
    assert_eq!(code, Some(0), "{again}");
    assert_eq!(again.lines().last(), text.lines().last(), "the plan is the whole run");

    let (code, again, _) = sim(&["run", "--seed", "3", "--plan", &plan]);
    assert_eq!((code, again.lines().last()), (Some(0), text.lines().last()));
    let (_, other, _) = sim(&["run", "--seed", "4", "--plan", &plan]);
    assert_ne!(other.lines().last(), text.lines().last(), "the seed decides the rest");

    let scenario = std::fs::read_to_string(&plan).expect("the plan");
    assert_eq!(Scenario::parse(&scenario).expect("a scenario").seed, 3);
    let last = std::fs::read_to_string(&trace).expect("the trace").lines().last().map(str::to_owned);
    assert!(last.expect("a record").contains(hash), "the last record carries the hash");
    let lines = std::fs::read_to_string(&history).expect("the history");
    let first: serde_json::Value = serde_json::from_str(lines.lines().next().expect("a line")).expect("JSON");
    for key in ["client", "op", "key", "value", "result", "call", "return", "outcome"] {
        assert!(first.get(key).is_some(), "{first} has no {key}");
    }
}

#[test]
fn shards_partition_a_sweep() {
    let seeds = |shard: &str| {
        let (code, text, _) = sim(&["sweep", "--from", "13", "--seeds", "3", "--shard", shard, "--hashes"]);
        assert_eq!(code, Some(0), "{text}");
        let lines = text.lines().filter(|line| line.contains("trace-hash")).map(str::to_owned);
        lines.collect::<Vec<String>>()
    };
    let mut parts: Vec<String> = [seeds("1/2"), seeds("2/2")].concat();
    let mut whole = seeds("1/1");
    parts.sort();
    whole.sort();
    assert_eq!(parts, whole);
}

#[test]
fn shards_that_were_saved_are_merged_and_a_missing_one_is_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let files = ["1/2", "2/2"].map(|shard| {
        let file = folder.path().join(shard.replace('/', "-of-")).display().to_string();
        let (code, text, _) =
            sim(&["sweep", "--from", "13", "--seeds", "3", "--shard", shard, "--save", &file]);
        assert_eq!(code, Some(0), "{text}");
        file
    });
    let (code, text, _) = sim(&["merge", &files[1], &files[0]]);
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.contains("2 shards") && text.contains("3 seeds in") && text.contains("no violation"),
        "{text}"
    );
    let (code, _, error) = sim(&["merge", &files[0]]);
    assert_eq!(code, Some(2));
    assert!(error.contains("of 2 shards these are missing: 2"), "{error}");
}

/// Returns the data of a page that `report` has written.
pub(crate) fn data_of(path: &Path) -> serde_json::Value {
    let page = std::fs::read_to_string(path).expect("a page");
    let (_, rest) = page.split_once(r#"id="run">"#).expect("the data");
    serde_json::from_str(rest.split_once("</script>").expect("their end").0).expect("JSON")
}

pub(crate) fn column(table: &serde_json::Value, name: &str) -> Vec<i64> {
    let values = table[name].as_array().expect("a column");
    values.iter().map(|value| value.as_i64().expect("a number")).collect()
}

#[test]
fn report_is_one_page_with_every_event_and_forward_arrows() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("report.html");
    for world in ["pure", "turmoil"] {
        let out = file.display().to_string();
        let (code, text, _) = sim(&["report", "--seed", "3", "--world", world, "--out", &out]);
        assert_eq!(code, Some(0), "{text}");
        let data = data_of(&file);
        let from = column(&data["messages"], "from");
        let to = column(&data["messages"], "to");
        let events = data["events"]["at"].as_array().expect("a column").len();
        assert!(events > 1000, "{world}: {events} events");
        let arrived = to.iter().filter(|to| **to >= 0).count();
        assert!(arrived * 10 > to.len() * 8, "{world}: of {} messages {arrived} arrived", to.len());
        assert!(from.iter().zip(&to).all(|(from, to)| *to < 0 || from < to), "{world}");
        let leads = |state: &serde_json::Value| {
            state["role"].as_array().is_some_and(|roles| roles.contains(&4.into()))
        };
        let states = data["states"].as_array().expect("a state for each lane");
        assert!(states.iter().any(leads), "{world}: somebody leads");
        assert_eq!(data["lanes"].as_array().map(Vec::len), Some(states.len()));
    }
}

#[test]
fn report_can_be_limited_to_the_last_events() {
    let folder = tempfile::tempdir().expect("a folder");
    let out = folder.path().join("report.html").display().to_string();
    let (code, text, _) = sim(&["report", "--seed", "3", "--events", "500", "--out", &out]);
    assert_eq!(code, Some(0), "{text}");
    let data = data_of(Path::new(&out));
    assert_eq!(data["events"]["at"].as_array().map(Vec::len), Some(500));
    assert!(data["about"].to_string().contains("the last 500 are drawn"), "{}", data["about"]);
}

#[test]
fn inevitable_reports_nothing_without_a_violation() {
    let (code, text, _) = sim(&["inevitable", "--seed", "3"]);
    assert_eq!((code, text.trim()), (Some(0), "no violation: there is nothing to analyze"));
}

#[test]
fn hunt_without_findings_reports_json() {
    let (code, text, _) = sim(&["hunt", "--from", "4", "--seeds", "3"]);
    assert_eq!(code, Some(0), "{text}");
    let found: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!((&found["seeds"], &found["seed"]), (&3.into(), &serde_json::Value::Null));
}

#[test]
fn a_mutant_that_no_longer_applies_is_an_error() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("mutants.toml");
    let mutant = "[[mutant]]\nid = \"gone\"\nrule = \"none\"\nfile = \"src/lib.rs\"\n\
                  find = \"no such text\"\nreplace = \"\"\nworld = \"pure\"\n";
    std::fs::write(&file, mutant).expect("a file");
    let (code, _, error) = sim(&["mutants", "--file", &file.display().to_string()]);
    assert_eq!(code, Some(2));
    assert!(error.contains("gone no longer applies"), "{error}");
}
