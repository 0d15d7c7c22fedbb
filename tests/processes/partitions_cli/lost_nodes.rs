//! Commands say so when records are out of reach because a node is down, or would be lost with it.

use crate::commands::succeeded;
use crate::partitions_cli::{active, fed, looks};
use crate::support::{Nodes, rivven, text};

const TWO_REPLICAS: &str =
    "  partitioning: {replication_factor: 2, fence_delay_ms: 2000, unfence_hold_ms: 1000}\n";
const RECORDS: usize = 60;

fn with_records(replicas: &str) -> Nodes {
    let nodes = Nodes::start(TWO_REPLICAS);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "3", "--replicas", replicas], 1);
    fed(&["produce", "orders", "--config", &nodes.config(1)], &"record\n".repeat(RECORDS));
    nodes
}

/// Whether a follower learns of the last commit before the crash is a race, so both results are correct.
#[test]
fn consume_and_backup_get_all_acknowledged_records_of_a_crashed_leader_or_fail() {
    let mut nodes = with_records("2");
    nodes.kill(3);
    nodes.until(&["topic", "describe", "orders"], 1, |topic| looks(topic).0[..2].iter().sum::<usize>() == 3);
    let consumed = rivven(&["consume", "orders", "--config", &nodes.config(1)]);
    if consumed.status.success() {
        assert_eq!(text(&consumed.stdout).lines().count(), RECORDS);
    } else {
        assert!(text(&consumed.stderr).contains("does not know the high watermark"), "{consumed:?}");
    }
    let saved = nodes.operate(&["backup", "--out", &nodes.path("backup")], 1);
    assert_eq!(saved.status.success(), consumed.status.success(), "{saved:?}");
    nodes.run(3);
    nodes.until(&["topic", "describe", "orders"], 1, |topic| looks(topic).1 == 6);
    assert_eq!(nodes.shown(&["consume", "orders"], 1).lines().count(), RECORDS);
}

#[test]
fn only_copy_is_removed_only_with_a_node_that_is_down_and_with_a_warning() {
    let mut nodes = with_records("1");
    let refused = nodes.operate(&["member", "remove", "3", "--timeout", "3"], 1);
    let said = text(&refused.stderr);
    let (before, error) = said.split_once("error: ").expect("a refusal");
    assert!(before.starts_with("warning: no member but node 3") && error.contains("node drain 3"), "{said}");
    assert_eq!(nodes.shown(&["consume", "orders"], 1).lines().count(), RECORDS);

    nodes.kill(3);
    let removed = nodes.operate(&["member", "remove", "3"], 1);
    succeeded(&removed);
    assert!(text(&removed.stderr).contains("these partitions of topic \"orders\": "), "{removed:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn terminal_is_asked_before_a_node_leaves_or_a_last_copy_is_removed() {
    use crate::terminal::Terminal;

    let mut nodes = with_records("1");
    let strict = ["topic", "create", "strict", "--partitions", "1", "--replicas", "3", "--min-in-sync", "3"];
    nodes.shown(&strict, 1);
    let config = nodes.config(1);
    let decline = |arguments: &[&str]| {
        let mut terminal = Terminal::start(&[arguments, &["--config", &config]].concat());
        let said = terminal.expect("[y/N]");
        terminal.enter("");
        assert_eq!(terminal.ends(), Some(1));
        said
    };
    let said = decline(&["leave"]);
    for part in ["Node 1 leaves", "partitions of topic \"orders\"", "topic \"strict\" keeps fewer"] {
        assert!(said.contains(part) && !said.contains("topic \"orders\" keeps"), "{said}");
    }
    nodes.kill(3);
    assert!(decline(&["member", "remove", "3"]).contains("no member but node 3"));
    assert!(decline(&["member", "promote", "2", "--remove", "3"]).contains("no member but node 3"));
    assert!(!nodes.shown(&["member", "list"], 1).contains("removed"));

    let mut terminal = Terminal::start(&["member", "remove", "3", "--config", &config]);
    terminal.expect("[y/N]");
    terminal.enter("y");
    terminal.expect("removed: 3");
    assert_eq!(terminal.ends(), Some(0));
}
