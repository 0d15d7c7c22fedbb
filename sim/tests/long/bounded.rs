//! Under an endless load, the log of each node stays within the limits of compaction.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Command, KeyValue};
use rivven_cluster::node::Limits;

use crate::cluster::Cluster;

/// Number of commands that are sent at a time.
const BATCH: u64 = 50;

/// Returns the number of commands: `RIVVEN_COMMANDS`, or else as many as a test has time for.
#[expect(clippy::disallowed_methods, reason = "a longer run is asked for in the environment")]
fn commands() -> u64 {
    std::env::var("RIVVEN_COMMANDS").ok().and_then(|text| text.parse().ok()).unwrap_or(100_000)
}

#[test]
fn logs_stay_bounded_under_sustained_load() {
    let limits = Limits { snapshot_entries: 1000, retained_entries: 100, ..Limits::default() };
    let mut cluster = Cluster::form_with(limits, vec![KeyValue::default(); 3]);
    let mut longest = 0;
    for round in 0..commands() / BATCH {
        let key = Bytes::from(format!("key {}", round % 100));
        let command = Command::Put { key, value: Bytes::from(vec![7; 100]) }.encode();
        assert_eq!(cluster.propose(&command, BATCH), BATCH);
        for node in cluster.nodes.values() {
            let first = node.first_entry().expect("formed");
            let last = node.indexes().expect("formed").last;
            longest = longest.max(last.value() - first.value());
        }
    }
    assert!(cluster.nodes.values().all(|node| node.first_entry() > Some(LogIndex::new(commands() - 2000))));
    assert!(longest <= 1000 + 100 + 4 * BATCH, "a log had {longest} entries");
}
