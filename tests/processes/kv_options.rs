//! The options of `kv` that users of etcdctl expect, and the question before all keys are deleted.

use serde_json::{Value, json};

use crate::support::{Nodes, rivven, text};
use crate::terminal::Terminal;
use crate::waiting::until;

/// Runs a command that succeeds, and returns its output.
#[track_caller]
fn kv(nodes: &Nodes, arguments: &[&str]) -> String {
    nodes.shown(&[&["kv"], arguments].concat(), 1)
}

/// Runs a command that fails with this exit code, and returns its message.
#[track_caller]
fn fails(nodes: &Nodes, arguments: &[&str], code: i32) -> String {
    let output = rivven(&[&["kv"], arguments, &["--config", &nodes.config(1)]].concat());
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(code), String::new()), "{output:?}");
    text(&output.stderr)
}

/// Sets a key, and returns the log index.
fn put(nodes: &Nodes, key: &str, value: &str) -> String {
    let done: Value = serde_json::from_str(&kv(nodes, &["put", key, value, "--json"])).expect("JSON");
    done["at"].to_string()
}

#[test]
fn keys_are_read_by_prefix_and_revision_expire_and_are_not_all_deleted_unasked() {
    let mut nodes = Nodes::prepare("");
    nodes.run_with_peers(1, &[]);
    read_at_an_index_never_returns_a_later_value(&nodes);
    prefix_and_limit_select_keys(&nodes);
    key_expires_unless_it_is_set_again(&nodes);
    terminal_asks_before_all_keys_are_deleted(&nodes);
}

fn read_at_an_index_never_returns_a_later_value(nodes: &Nodes) {
    let before_history = put(nodes, "a/1", "first");
    put(nodes, "a/1", "second");
    let refused = fails(nodes, &["get", "a/1", "--at", &before_history], 1);
    assert!(refused.contains("the history of the keys begins at index"), "{refused}");

    let third = put(nodes, "a/1", "third");
    put(nodes, "a/1", "1");
    put(nodes, "a/2", "2");
    assert_eq!(kv(nodes, &["get", "a/1", "--at", &third]), "third\n");
    assert_eq!(kv(nodes, &["list", "--prefix", "a/", "--rev", &third]), "a/1\tthird\n");
    assert!(fails(nodes, &["get", "a/2", "--at", &third], 3).contains("did not exist at index"));
    assert!(fails(nodes, &["get", "a/1", "--at", "999999"], 1).contains("log ends at index"));
}

fn prefix_and_limit_select_keys(nodes: &Nodes) {
    put(nodes, "b", "3");
    for form in [
        &["get", "--prefix", "a/"][..],
        &["list", "a/", "--prefix"],
        &["list", "a/"],
        &["list", "--limit", "2"],
    ] {
        assert_eq!(kv(nodes, form), "a/1\t1\na/2\t2\n", "{form:?}");
    }
    assert!(fails(nodes, &["get", "--prefix", "c"], 3).contains("no key has the prefix"));
    assert!(fails(nodes, &["delete", "--prefix"], 2).contains("`--prefix` needs a value"));
    assert_eq!(kv(nodes, &["delete", "a/"]), "0 deleted\n");
}

fn key_expires_unless_it_is_set_again(nodes: &Nodes) {
    kv(nodes, &["put", "t/long", "", "--ttl", "1h"]);
    kv(nodes, &["put", "t/kept", "", "--ttl", "2s"]);
    put(nodes, "t/kept", "");
    kv(nodes, &["put", "t/short", "", "--ttl", "2s"]);
    let keys = || kv(nodes, &["list", "--prefix", "t/", "--keys-only"]);
    assert_eq!(
        until("the expiry", || Some(keys()).filter(|keys| !keys.contains("short"))),
        "t/kept\nt/long\n"
    );
}

fn terminal_asks_before_all_keys_are_deleted(nodes: &Nodes) {
    let config = nodes.config(1);
    let start = |arguments: &[&str]| Terminal::start(&[&["kv"], arguments, &["--config", &config]].concat());
    assert!(!start(&["delete", "--prefix", "t/"]).expect("2 deleted").contains("Continue"));

    let file = format!("{config}.json");
    std::fs::write(&file, json!({ "then": [{ "delete": { "prefix": "" } }] }).to_string())
        .expect("it is ours");
    for form in [&["delete", "--prefix", ""][..], &["delete", "", "--prefix"], &["txn", &file]] {
        let mut terminal = start(form);
        assert!(terminal.expect("[y/N]").contains("ALL keys: 3 keys"), "{form:?}");
        terminal.enter("");
        assert_eq!(terminal.ends(), Some(1));
    }
    let mut terminal = start(&["delete", "--prefix", ""]);
    terminal.expect("[y/N]");
    terminal.enter("y");
    terminal.expect("3 deleted");

    put(nodes, "a", "1");
    start(&["delete", "--prefix", "", "--yes"]).expect("1 deleted");
}
