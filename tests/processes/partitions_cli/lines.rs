//! Records are bytes: consumers get exactly what was produced, and the command line can copy a topic.
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rivven_cluster::rng::Seed;
use serde_json::{Value, json};

use crate::partitions_cli::{PARTITIONING, active, fed};
use crate::support::{Nodes, PROGRAM, rivven, text};

/// Number of records that are copied.
const RECORDS: usize = 5000;

/// Returns records of random bytes. Every second one has a key.
fn random_records() -> Vec<Value> {
    let mut choices = Seed::new(1).stream("records", 0);
    let mut bytes = || {
        let mut bytes = vec![0; usize::try_from(choices.below(60)).expect("a small number")];
        choices.fill(&mut bytes);
        STANDARD.encode(bytes)
    };
    let record = |number| json!({ "key": (number % 2 == 0).then(&mut bytes), "value": bytes() });
    (0..RECORDS).map(record).collect()
}

/// Returns the keys and values of a topic by partition, from the output of `consume --base64`.
fn contents(lines: &str) -> BTreeMap<u64, Vec<(Value, Value)>> {
    let mut all: BTreeMap<u64, Vec<(Value, Value)>> = BTreeMap::new();
    for line in lines.lines() {
        let line: Value = serde_json::from_str(line).expect("a line is an object");
        let partition = line["partition"].as_u64().expect("a number");
        all.entry(partition).or_default().push((line["key"].clone(), line["value"].clone()));
    }
    all
}

#[test]
fn topic_is_copied_byte_for_byte_and_consumer_resumes_from_its_position() {
    let nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    let config = nodes.config(1);
    let run = |arguments: &[&str]| text(&rivven(&[arguments, &["--config", &config]].concat()).stdout);
    for topic in ["from", "to"] {
        nodes.shown(&["topic", "create", topic, "--partitions", "3"], 1);
    }
    let records = random_records();
    let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
    fed(&["produce", "from", "--base64", "--config", &config], &lines);
    let consumed = run(&["consume", "from", "--base64"]);
    let copied = contents(&consumed);
    let mut values: Vec<&Value> = copied.values().flatten().map(|(_, value)| value).collect();
    let mut expected: Vec<&Value> = records.iter().map(|record| &record["value"]).collect();
    values.sort_by_key(|value| value.to_string());
    expected.sort_by_key(|value| value.to_string());
    assert_eq!(values, expected);
    fed(&["produce", "to", "--base64", "--config", &config], &consumed);
    assert_eq!(contents(&run(&["consume", "to", "--base64"])), copied);

    // The next run prints only newer records.
    let position = nodes.folder.path().join("position");
    let position = position.to_str().expect("a name in UTF-8");
    let resumed = || run(&["consume", "to", "--position", position]);
    assert!(!resumed().is_empty());
    fed(&["produce", "to", "--config", &config], "news\n");
    assert_eq!(resumed(), "news\n");
}

/// The error names each line that cannot be written. The other lines are written.
#[test]
fn each_unwritten_line_is_reported_and_a_closed_pipe_is_not_an_error() {
    let nodes = Nodes::start(PARTITIONING);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "1"], 1);
    let folder = nodes.folder.path();
    std::fs::write(
        folder.join("lines"),
        [&b"one\ncaf\xe9\r\n"[..], &vec![b'x'; 5_000_000], b"\nlast\n"].concat(),
    )
    .expect("a file");
    let script = r#"
        "$0" produce orders --config "$1" < "$2"; echo "exit code $?"
        "$0" consume orders --config "$1" | od -An -c | head -3; echo "exit codes ${PIPESTATUS[*]}"
    "#;
    let output = Command::new("bash")
        .args(["-c", script, PROGRAM, &nodes.config(1)])
        .arg(folder.join("lines"))
        .stderr(Stdio::piped())
        .output()
        .expect("bash runs");
    let said = text(&output.stdout);
    let complaints = text(&output.stderr);
    assert!(complaints.contains("line 3: ") && complaints.contains("1 of 4 lines"), "{complaints}");
    assert!(said.contains("3 records are written") && said.contains("exit code 1"), "{said}");
    assert!(said.contains("351  \\r  \\n   l   a   s   t"), "{said}");
    assert!(said.contains("exit codes 0 0 0"), "{said}");
}
