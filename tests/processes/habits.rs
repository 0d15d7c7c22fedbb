//! What every command has in common: the global options, the notices of a wait, and the choice of a node.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::commands::{Beside, succeeded, succeeds};
use crate::support::ports::free_address;
use crate::support::{Nodes, PROGRAM, rivven, text};

/// Runs a command in a directory, with a value for `RIVVEN_CONFIG`.
fn with_variable(directory: &tempfile::TempDir, config: &str, line: &str) -> Output {
    let mut command = Command::new(PROGRAM);
    command.current_dir(directory).env("RIVVEN_CONFIG", config).args(line.split(' '));
    command.output().expect("the program runs")
}

#[test]
fn config_is_taken_from_any_position_or_else_from_the_environment() {
    let directory = tempfile::tempdir().unwrap();
    let error = |config, line: &str| text(&with_variable(&directory, config, line).stderr);
    for line in ["--config given kv get a", "kv --config given get a", "kv get a --config given"] {
        assert!(error("inherited", line).starts_with("error: given: "), "{line}");
    }
    for line in ["status", "run", "leave", "inspect", "check", "backup --out x", "lock a -- b --config given"]
    {
        let said = error("inherited", &format!("--timeout 1 {line}"));
        assert!(said.starts_with("error: inherited: "), "{line}: {said}");
    }
    let said = error("", "member list");
    for part in ["rivven/node.yaml", "`init`", "--config", "RIVVEN_CONFIG"] {
        assert!(said.contains(part), "{said}");
    }
    assert!(error("inherited", "inspect --data-dir data --cluster a --node 1").contains("cannot open data"));
    for line in [
        "--config given inspect --data-dir data --cluster a --node 1",
        "--config given restore --abandon --folder b",
    ] {
        assert_eq!(with_variable(&directory, "", line).status.code(), Some(2), "{line}");
    }
    succeeded(&with_variable(&directory, "", "certs --cluster a --config given --timeout 1"));
}

#[test]
fn init_writes_the_file_that_run_will_read() {
    let directory = tempfile::tempdir().unwrap();
    let init = format!("init --cluster prod --address {}", free_address());
    let run = |config, line: &str| with_variable(&directory, config, line);
    let said = succeeded(&run("first/node.yaml", &init));
    assert!(said.contains("Start it:\n\n  rivven-cluster run\n"), "{said}");
    succeeded(&run("first/node.yaml", "check"));
    let said = succeeded(&run("first/node.yaml", &format!("--config second/node.yaml {init}")));
    assert!(said.contains("run --config 'second/node.yaml'"), "{said}");
    assert!(text(&run("third/other.yaml", &init).stderr).contains("must be named node.yaml"));
    assert!(!directory.path().join("third").exists());
    let said = text(&run("first/client.pem", "kv get a").stderr);
    assert!(said.contains("`--operator first/client`"), "{said}");
}

#[test]
fn commands_say_what_they_wait_for_and_end_with_their_timeout() {
    let mut nodes = Nodes::start("  partitioning: {}\n");
    nodes.until(&["health"], 1, |health| health["healthy"] == true);
    let file = nodes.path("alice.pem");
    let authority = nodes.path("");
    nodes.shown(&["access", "issue", "alice.operator", "--authority", &authority, "--out", &file], 1);
    only_the_waiter_for_a_lock_reports_a_wait(&file);

    nodes.kill(2);
    nodes.kill(3);
    nodes.until(&["status"], 1, |status| status["raft"]["leader"].is_null());
    operator_asks_a_node_without_a_quorum(&nodes, &file);
    let backup = format!("backup --out {}", nodes.path("backup"));
    let lines =
        ["kv put a b", "node drain 2", "member remove 2", "transfer --to 2", "lock a -- true", &backup];
    for line in lines {
        let (code, said) = times_out(&file, line);
        assert_eq!(code, Some(if line.starts_with("lock") { 125 } else { 1 }), "{line}: {said}");
        assert!(said.starts_with("waiting for a leader") && said.contains("health`"), "{line}: {said}");
    }
    let (code, said) = times_out(&file, "member list");
    assert!(code == Some(0) && said.contains("no leader answers"), "{said}");

    nodes.kill(1);
    let address = format!("127.0.0.1:{}", nodes.ports[&1]);
    let (_, said) = times_out(&file, "topic list");
    assert!(said.starts_with(&format!("waiting for a member: none answers at {address}")), "{said}");
    let (_, said) = times_out(&file, &format!("status --node {address}"));
    assert!(said.starts_with(&format!("waiting for {address} to answer")), "{said}");
}

/// Runs a command with a timeout of 2 s. Returns its exit code and standard error.
#[track_caller]
fn times_out(config: &str, line: &str) -> (Option<i32>, String) {
    let arguments: Vec<&str> =
        ["--timeout", "2", "--config", config].into_iter().chain(line.split(' ')).collect();
    let began = Instant::now();
    let output = rivven(&arguments);
    assert!(began.elapsed() < Duration::from_secs(4), "{line} has waited twice: {output:?}");
    (output.status.code(), text(&output.stderr))
}

fn only_the_waiter_for_a_lock_reports_a_wait(config: &str) {
    let held = rivven(&["lock", "a", "--timeout", "2", "--config", config, "--", "sleep", "3"]);
    assert!(held.status.success() && held.stderr.is_empty(), "{held:?}");
    let holder = Beside::start(&["lock", "a", "--config", config, "--", "sh", "-c", "echo held; cat"]);
    assert_eq!(holder.line(), "held");
    let at_once = rivven(&["lock", "a", "--timeout", "0", "--config", config, "--", "true"]);
    assert_eq!(at_once.status.code(), Some(123), "{at_once:?}");
    let (code, said) = times_out(config, "lock a -- true");
    assert!(code == Some(123) && said.starts_with("waiting for the holder of \"a\""), "{said}");
}

fn operator_asks_a_node_without_a_quorum(nodes: &Nodes, file: &str) {
    let address = format!("127.0.0.1:{}", nodes.ports[&1]);
    for (config, node) in [(file, "1"), (file, &address), (&nodes.config(2), "1")] {
        let status = succeeds(&["status", "--json", "--node", node, "--config", config]);
        assert_eq!(serde_json::from_str::<Value>(&status).expect("JSON")["node"], 1);
    }
    for command in ["snapshot", "record"] {
        assert!(succeeds(&[command, "--node", "1", "--config", file]).contains(&address));
    }
    assert!(text(&rivven(&["status", "--config", file]).stderr).contains("pass --node"));
    assert!(text(&rivven(&["status", "--node", "9", "--config", file]).stderr).contains("members are 1,2,3"));
}
