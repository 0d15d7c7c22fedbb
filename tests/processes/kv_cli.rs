//! Keys, locks and elections by the command line: real processes, any bytes, and holders that are stopped and killed.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Output};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rivven_cluster::client::{Queue, RECIPE_PREFIX};
use serde_json::{Value, json};

use crate::commands::{Beside, succeeded, with_input};
use crate::support::{Nodes, PATIENCE, rivven, text};
use crate::waiting::until;

/// A key and a value that are no text.
const KEY: &[u8] = b"caf\xe9 \"\n\xff/";
const VALUE: &[u8] = b"\x00\xff\r\n tab\t, and a newline at the end\n";

/// Runs a command with any bytes as its arguments and input.
fn run(nodes: &Nodes, arguments: &[&[u8]], input: &[u8]) -> Output {
    let config = nodes.config(2);
    let arguments = arguments.iter().map(|argument| OsStr::from_bytes(argument));
    with_input(arguments.chain(["--config", config.as_str()].map(OsStr::new)), input)
}

/// Runs a command that succeeds, and returns its output.
fn kv(nodes: &Nodes, arguments: &[&str]) -> String {
    nodes.shown(&[&["kv"][..], arguments].concat(), 1)
}

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_else(|error| panic!("{error}: {json}"))
}

/// Executes a transaction, and returns its exit code with the output.
fn transact(nodes: &Nodes, transaction: &Value) -> (Option<i32>, Value) {
    let output = run(nodes, &[&b"kv"[..], b"txn", b"-", b"--json"], transaction.to_string().as_bytes());
    assert!(!output.stdout.is_empty(), "{}", text(&output.stderr));
    (output.status.code(), parse(&text(&output.stdout)))
}

#[test]
fn keys_and_values_are_bytes_and_changes_are_watched_in_order() {
    let nodes = Nodes::start("");
    any_bytes_survive(&nodes);
    a_transaction_is_executed_as_a_whole(&nodes);
    long_lists_are_read_and_deleted_in_parts(&nodes);
    a_watch_prints_each_change(&nodes);
    a_snapshot_is_taken_on_order(&nodes);
    let missing = nodes.operate(&["kv", "get", "missing"], 1);
    assert_eq!((missing.status.code(), text(&missing.stdout)), (Some(3), String::new()));
    assert!(text(&missing.stderr).contains("\"missing\" does not exist"), "{}", text(&missing.stderr));
}

fn a_snapshot_is_taken_on_order(nodes: &Nodes) {
    let status = || parse(&text(&run(nodes, &[&b"status"[..], b"--json"], b"").stdout));
    let before = status()["machine"]["snapshot"].as_u64();
    succeeded(&run(nodes, &[&b"snapshot"[..]], b""));
    let machine = &status()["machine"];
    assert!(machine["snapshot"].as_u64() > before, "{machine}");
    assert_eq!((&machine["rules"]["name"], &machine["difference"]), (&json!("rivven/map"), &Value::Null));
}

fn any_bytes_survive(nodes: &Nodes) {
    let put = run(nodes, &[&b"kv"[..], b"put", KEY, b"-"], VALUE);
    assert!(text(&put.stdout).starts_with("set at index "), "{}", text(&put.stderr));
    assert_eq!(run(nodes, &[&b"kv"[..], b"get", KEY, b"--raw"], b"").stdout, VALUE);
    assert_eq!(run(nodes, &[&b"kv"[..], b"get", KEY], b"").stdout, [VALUE, b"\n"].concat());
    let listed = run(nodes, &[&b"kv"[..], b"list", &KEY[..4]], b"");
    assert_eq!(listed.stdout, [KEY, b"\t", VALUE, b"\n"].concat());
    let exact = run(nodes, &[&b"kv"[..], b"get", KEY, b"--base64"], b"");
    let exact = parse(&text(&exact.stdout));
    assert_eq!(exact["key"], STANDARD.encode(KEY));
    assert_eq!(exact["value"], STANDARD.encode(VALUE));

    kv(nodes, &["put", "number", "-5"]);
    assert_eq!(kv(nodes, &["get", "number"]), "-5\n");
    assert_eq!(kv(nodes, &["delete", "number"]), "1 deleted\n");
    assert_eq!(parse(&kv(nodes, &["delete", "number", "--json"])), json!({ "deleted": 0 }));
}

fn a_transaction_is_executed_as_a_whole(nodes: &Nodes) {
    let transfer = json!({
        "conditions": [{ "key": "from", "exists": false }],
        "then": [{ "put": { "key": "from", "value": "60" } }, { "put": { "key": "to", "value": "40" } }],
        "otherwise": [{ "get": { "key": "from" } }, { "delete": { "prefix": "t" } }],
    });
    let (code, done) = transact(nodes, &transfer);
    assert_eq!((code, &done["is_met"]), (Some(0), &true.into()), "{done}");
    assert_eq!(kv(nodes, &["get", "to"]), "40\n");
    let (code, again) = transact(nodes, &transfer);
    assert_eq!((code, &again["is_met"]), (Some(3), &false.into()), "{again}");
    let found = &again["outcomes"][0]["get"]["keys"][0];
    assert_eq!((&found["value"], &found["modified"]), (&"60".into(), &done["at"]), "{again}");
    assert_eq!(again["outcomes"][1], json!({ "delete": { "count": 1 } }));

    let file = nodes.folder.path().join("wrong.json");
    std::fs::write(&file, r#"{"then": [{"put": {"key": "a", "valeu": "b"}}]}"#).expect("a writable folder");
    let wrong = rivven(&["kv", "txn", &file.display().to_string(), "--config", &nodes.config(1)]);
    assert_eq!(wrong.status.code(), Some(1));
    assert!(text(&wrong.stderr).contains("wrong.json: then[0].put"), "{}", text(&wrong.stderr));
}

fn long_lists_are_read_and_deleted_in_parts(nodes: &Nodes) {
    // A page ends after a megabyte, and one operation deletes a thousand keys.
    let long = vec![b'x'; 600_000];
    for key in [b"long/1", b"long/2", b"long/3"] {
        assert!(run(nodes, &[&b"kv"[..], b"put", key, b"-"], &long).status.success());
    }
    let listed = kv(nodes, &["list", "long/"]);
    assert_eq!((listed.lines().count(), listed.len()), (3, 3 * (long.len() + "long/1\t\n".len())));
    assert_eq!(kv(nodes, &["list", "long/", "--keys-only"]), "long/1\nlong/2\nlong/3\n");
    let listed = parse(&kv(nodes, &["list", "long/", "--json"]));
    assert_eq!(listed["keys"].as_array().map(Vec::len), Some(3));

    for part in 0..10 {
        let put = |number: u32| json!({ "put": { "key": format!("many/{part}/{number}"), "value": "" } });
        let puts: Vec<Value> = (0..120).map(put).collect();
        assert_eq!(transact(nodes, &json!({ "then": puts })).0, Some(0));
    }
    assert_eq!(kv(nodes, &["list", "many/", "--count"]), "1200\n");
    assert_eq!(kv(nodes, &["delete", "many/", "--prefix"]), "1200 deleted\n");
    assert_eq!(kv(nodes, &["list", "many/", "--count", "--json"]), "0\n");
}

fn a_watch_prints_each_change(nodes: &Nodes) {
    let before = transact(nodes, &json!({})).1["at"].to_string();
    let config = nodes.config(3);
    let lines = |format: &[&str]| {
        let watch = ["kv", "watch", "--prefix", "w/", "--after", &before, "--config", &config];
        Beside::start(&[&watch[..], format].concat())
    };
    let plain = lines(&[]);
    let json = lines(&["--json"]);
    kv(nodes, &["put", "w/1", "one"]);
    kv(nodes, &["put", "other", "two"]);
    kv(nodes, &["delete", "w/1"]);
    let put = plain.line();
    let (index, change) = put.split_once('\t').expect("an index");
    assert_eq!(change, "put\tw/1\tone");
    assert!(plain.line().ends_with("\tdelete\tw/1"));
    let put = parse(&json.line());
    assert_eq!((put["at"].to_string(), &put["after"]["value"]), (index.to_owned(), &"one".into()), "{put}");
    let deleted = parse(&json.line());
    assert_eq!((&deleted["before"], &deleted["after"]), (&put["after"], &Value::Null), "{deleted}");
}

/// Prints the fencing token, and ends with exit code 7 when its input ends.
const HOLDER: &str = "echo $RIVVEN_FENCING_TOKEN; cat; exit 7";

impl Nodes {
    /// Starts `lock` or `elect` with these options, and a script as its command.
    fn hold(&self, options: &[&str], script: &str) -> Beside {
        Beside::start(&[options, &["--config", &self.config(1), "--", "sh", "-c", script]].concat())
    }

    /// Waits until so many programs hold a lock or wait for it.
    ///
    /// Other locks do not count: the key of a killed holder stays until its lease expires.
    fn until_queued(&self, lock: &str, count: usize) {
        self.until_places(&Queue::Lock.prefix(lock), count);
    }

    /// Waits until the queues under a prefix have so many places.
    fn until_places(&self, prefix: &str, count: usize) {
        let began = Instant::now();
        // Each program also has a key with its description.
        let places = || {
            let keys = kv(self, &["list", prefix, "--keys-only"]);
            keys.lines().filter(|key| !key.starts_with("rivven/program/")).count()
        };
        while places() != count {
            assert!(began.elapsed() < PATIENCE, "{}", kv(self, &["list", RECIPE_PREFIX]));
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn token(holder: &Beside) -> u64 {
    holder.line().parse().expect("a token")
}

#[test]
fn only_one_process_holds_a_lock_at_a_time() {
    let mut nodes = Nodes::start("");
    a_lock_passes_on_in_order(&nodes);
    a_killed_holder_loses_the_lock(&nodes);
    signals_reach_the_command(&nodes);
    what_a_command_has_started_holds_the_lock(&nodes);
    readers_share_a_lock(&nodes);
    the_leader_is_known(&nodes);
    a_lock_that_is_taken_can_be_seen_and_need_not_be_waited_for(&nodes);
    for (command, code) in [("true", 0), ("false", 1), ("/", 126), ("/no/such/program", 127)] {
        let ended = rivven(&["lock", "codes", "--config", &nodes.config(1), "--", command]);
        assert_eq!(ended.status.code(), Some(code), "{command}: {}", text(&ended.stderr));
    }
    assert_eq!(rivven(&["lock", "codes", "--config", &nodes.config(1)]).status.code(), Some(2));
    exit_code_survives_an_ignored_sigchld(&nodes);
    nodes.until_places(RECIPE_PREFIX, 0);

    // Without a majority, the lease cannot be renewed. The command would not end by itself.
    let mut holder = nodes.hold(&["lock", "a", "--ttl", "3s"], "echo $RIVVEN_FENCING_TOKEN; exec cat");
    token(&holder);
    nodes.kill(2);
    nodes.kill(3);
    assert_eq!(holder.ends(), Some(124));
    let output = holder.lines.recv_timeout(PATIENCE);
    assert_eq!(output, Err(RecvTimeoutError::Disconnected), "the command has ended as well");
}

fn exit_code_survives_an_ignored_sigchld(nodes: &Nodes) {
    let ended = Command::new("bash")
        .args(["-c", r#"trap '' CHLD; exec "$0" "$@""#, env!("CARGO_BIN_EXE_rivven-cluster")])
        .args(["lock", "codes", "--config", &nodes.config(1), "--", "sh", "-c", "exit 7"])
        .output()
        .expect("bash runs");
    assert_eq!(ended.status.code(), Some(7), "{}", text(&ended.stderr));
}

fn a_lock_passes_on_in_order(nodes: &Nodes) {
    let name = "a/\u{e9} b";
    let mut first = nodes.hold(&["lock", name, "--ttl", "5m"], HOLDER);
    let token_first = token(&first);
    // A program that is interrupted while it waits must not keep its place for the rest of its lease.
    let mut interrupted = nodes.hold(&["lock", name, "--ttl", "5m"], HOLDER);
    nodes.until_queued(name, 2);
    let mut second = nodes.hold(&["lock", name], HOLDER);
    nodes.until_queued(name, 3);
    interrupted.signal("-TERM");
    assert_eq!(interrupted.ends(), Some(143));
    nodes.until_queued(name, 2);
    assert!(second.lines.try_recv().is_err(), "the lock is taken");
    first.release();
    assert_eq!(first.ends(), Some(7));
    assert!(token(&second) > token_first);
    second.release();
    assert_eq!(second.ends(), Some(7));
    nodes.until_places(RECIPE_PREFIX, 0);
}

fn a_killed_holder_loses_the_lock(nodes: &Nodes) {
    let mut killed = nodes.hold(&["lock", "a", "--ttl", "2s"], HOLDER);
    let token_killed = token(&killed);
    let mut next = nodes.hold(&["lock", "a"], HOLDER);
    nodes.until_queued("a", 2);
    killed.signal("-KILL");
    assert_eq!(killed.ends(), None);
    assert!(token(&next) > token_killed);
    next.release();
    assert_eq!(next.ends(), Some(7));
}

fn signals_reach_the_command(nodes: &Nodes) {
    let script = "trap 'exit 9' TERM; (echo ready; exec sleep 60) & wait";
    let mut holder = nodes.hold(&["lock", "b", "--ttl", "5m"], script);
    assert_eq!(holder.line(), "ready");
    holder.signal("-TERM");
    assert_eq!(holder.ends(), Some(9));
}

/// The work is often done by a program that the command has started.
fn what_a_command_has_started_holds_the_lock(nodes: &Nodes) {
    // The command ends at once. Its program is in a session of its own, and ends with its input.
    let script = "exec 3<&0; setsid cat <&3 & echo $$; exit 5";
    let mut holder = nodes.hold(&["lock", "d", "--ttl", "5m"], script);
    let command = format!("/proc/{}", holder.line());
    let mut next = nodes.hold(&["lock", "d"], HOLDER);
    nodes.until_queued("d", 2);
    until("the end of the command", || (!std::path::Path::new(&command).exists()).then_some(()));
    nodes.until_queued("d", 2);
    assert!(next.lines.try_recv().is_err(), "the lock is taken");
    holder.release();
    assert_eq!(holder.ends(), Some(5));
    token(&next);
    next.release();
    assert_eq!(next.ends(), Some(7));

    let mut killed = nodes.hold(&["lock", "d", "--ttl", "2s"], script);
    killed.line();
    killed.signal("-KILL");
    assert_eq!(killed.ends(), None);
    let output = killed.lines.recv_timeout(PATIENCE);
    assert_eq!(output, Err(RecvTimeoutError::Disconnected), "the program was killed as well");
}

fn readers_share_a_lock(nodes: &Nodes) {
    let reader = ["lock", "c", "--shared", "--ttl", "5m"];
    let mut readers = [nodes.hold(&reader, HOLDER), nodes.hold(&reader, HOLDER)];
    for reader in readers.iter() {
        token(reader);
    }
    let mut writer = nodes.hold(&["lock", "c"], HOLDER);
    nodes.until_queued("c", 3);
    for reader in &mut readers {
        assert!(writer.lines.try_recv().is_err(), "a reader has the lock");
        reader.release();
        assert_eq!(reader.ends(), Some(7));
    }
    token(&writer);
    writer.release();
    assert_eq!(writer.ends(), Some(7));
}

fn a_lock_that_is_taken_can_be_seen_and_need_not_be_waited_for(nodes: &Nodes) {
    let config = nodes.config(1);
    let on_lock = |options: &[&str]| rivven(&[&["lock", "e", "--config", &config], options].concat());
    let shown = on_lock(&["--show"]);
    assert_eq!((shown.status.code(), text(&shown.stdout)), (Some(3), String::new()), "it is free");
    assert_eq!(on_lock(&["--wait", "0", "--", "sh", "-c", "exit 7"]).status.code(), Some(7));
    let mut holder = nodes.hold(&["lock", "e", "--ttl", "5m"], HOLDER);
    let token_holder = token(&holder);
    for wait in ["0", "1s"] {
        let refused = on_lock(&["--wait", wait, "--", "echo", "started"]);
        assert_eq!((refused.status.code(), text(&refused.stdout)), (Some(123), String::new()));
        assert!(text(&refused.stderr).contains("not free"), "{}", text(&refused.stderr));
    }
    let mut next = nodes.hold(&["lock", "e"], HOLDER);
    nodes.until_queued("e", 2);
    let places = parse(&text(&on_lock(&["--show", "--json"]).stdout));
    assert_eq!((&places[0]["holds"], &places[0]["token"]), (&json!(true), &json!(token_holder)));
    assert_eq!(places[1]["holds"], false);
    let program = places[0]["program"].as_str().expect("it has described itself");
    assert!(program.ends_with(&format!("process {}: sh", holder.process.id())), "{program}");
    assert_eq!(text(&on_lock(&["--show"]).stdout).lines().count(), 2);
    // Neither a program that deletes everything nor a copy of a key takes the lock away.
    kv(nodes, &["delete", "", "--prefix"]);
    kv(nodes, &["put", "rivven/lock/1/e/copy", "alone"]);
    assert!(next.lines.try_recv().is_err(), "the lock is taken");
    holder.release();
    assert_eq!(holder.ends(), Some(7));
    token(&next);
    // An operator can free a lock by its name, and its holder learns of it.
    kv(nodes, &["delete", "rivven/lock/1/e/", "--prefix"]);
    assert_eq!(next.ends(), Some(124));
    nodes.until_places(RECIPE_PREFIX, 0);
}

fn the_leader_is_known(nodes: &Nodes) {
    let config = nodes.config(1);
    let show = ["elect", "boss", "--show", "--config", &config];
    let shown = |options: &[&str]| rivven(&[&show[..], options].concat());
    assert_eq!(shown(&[]).status.code(), Some(3), "there is none");
    let mut leader = Beside::start(&["elect", "boss", "--value", "it's me", "--config", &config]);
    let elected = token(&leader);
    assert_eq!(text(&shown(&[]).stdout), "it's me\n");
    let json = parse(&text(&shown(&["--json"]).stdout));
    assert_eq!(json, json!({ "value": "it's me", "token": elected }));
    let mut next = Beside::start(&["elect", "boss", "--json", "--config", &config]);
    leader.signal("-INT");
    assert_eq!(leader.ends(), Some(0));
    let event = parse(&next.line());
    assert_eq!(event["event"], "held");
    assert!(event["token"].as_u64() > Some(elected), "{event}");
    let address = format!("127.0.0.1:{}\n", nodes.ports[&1]);
    assert_eq!(text(&shown(&[]).stdout), address);
    next.signal("-TERM");
    assert_eq!(next.ends(), Some(0));
}
