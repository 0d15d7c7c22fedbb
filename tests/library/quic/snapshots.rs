//! Snapshots over real QUIC and real files: a follower that was down, a large state, and writes at the same time.

use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::Command;
use rivven_cluster::node::{Caller, Config, Limits, Reply, Request};
use rivven_cluster::quic::Client;
use rivven_cluster::testing::TestCluster;
use tokio::time::Instant;

use crate::quic::harness::{builder, external, start, status};

/// Maximum time to wait for any condition.
const PATIENCE: Duration = Duration::from_secs(60);

fn configure(config: &mut Config) {
    config.timing.election_timeout = Duration::from_secs(1)..Duration::from_secs(2);
    config.limits = Limits { snapshot_entries: 300, retained_entries: 10, ..Limits::default() };
}

/// Checks that all nodes but `down` have compacted more than `entries` entries.
async fn compacted(cluster: &TestCluster, down: u64, entries: u64) -> bool {
    for id in (1..=3).filter(|id| *id != down) {
        let from_the_first = Request::Entries { from: LogIndex::new(0), limit: 1 };
        match cluster.node(id).handle().request(Caller::Operator, from_the_first).await {
            Some(Reply::Entries(first))
                if first.first().is_some_and(|first| first.at.index.value() > entries) => {}
            _ => return false,
        }
    }
    true
}

async fn put(client: &Client, key: u64, bytes: usize) {
    let key = Bytes::from(format!("key {key}"));
    let command = Command::Put { key, value: Bytes::from(vec![7; bytes]) };
    client.propose(command.encode()).await.expect("a majority is up");
}

/// A state of 64 MiB reaches a follower whose missing entries were compacted, while clients write. The leader's
/// heartbeats are not delayed, so there is no election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_snapshot_reaches_a_follower_without_blocking_writes_or_heartbeats() {
    let mut cluster = start(builder(3).configure(configure)).await;
    let client = external(&cluster).with_timeout(PATIENCE);
    put(&client, 0, 10).await;
    let follower = if cluster.leader().await.expect("a leader") == 3 { 2 } else { 3 };
    cluster.stop(follower).await.expect("it stops");
    for key in 0..128 {
        put(&client, key, 512 * 1024).await;
    }
    // Until no node has the entries any more that the follower lacks.
    let mut more = 0;
    while !compacted(&cluster, follower, 128).await {
        put(&client, 1000 + more % 1000, 10).await;
        more += 1;
    }
    let term = status(cluster.node(1)).await.raft.expect("formed").term;
    cluster.restart(follower).await.expect("it starts");
    let began = Instant::now();
    let mut written = 0;
    loop {
        put(&client, 5000 + written % 100, 100).await;
        written += 1;
        let back = status(cluster.node(follower)).await;
        let applied = back.raft.as_ref().map(|raft| raft.indexes.applied);
        if back.stats.snapshots_installed > 0 && applied.is_some_and(|applied| applied.value() > 128) {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "{back:?}");
    }
    assert!(written > 10, "writes went on: {written}");
    let after = status(cluster.node(1)).await.raft.expect("formed");
    assert_eq!(after.term, term, "nobody stood for election");
    assert_eq!(
        client.get("key 77").await.expect("a majority is up").map(|value| value.len()),
        Some(512 * 1024)
    );
    cluster.shutdown().await.expect("it stops");
}
