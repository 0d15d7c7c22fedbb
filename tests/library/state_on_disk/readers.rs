//! No reader exhausts, blocks or halts its source.

use std::time::Duration;

use rivven_cluster::state_machine::{DatabaseReader, Stored};
use rivven_cluster::testing::TestCluster;
use rivven_cluster::wire::codec;
use tempfile::TempDir;

use super::probe::{Controls, ENDLESS, Probe};
use super::store::Command;
use super::{LARGE, LATE, Nodes, RESERVE, SECOND, store};
use crate::cluster::id;

#[test]
fn stuck_transfer_is_visible_until_it_has_used_its_allowance() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    drop(nodes.cluster.stop(fetching));
    let usage = |nodes: &Nodes| nodes.cluster.nodes[&nodes.cluster.leader()].health().database.unwrap();
    for _ in 0..16 {
        nodes.put(1, 1_000_000);
    }
    assert_eq!(usage(&nodes).oldest_reader, Some(DatabaseReader::Transfer(id(fetching))));
    assert!(usage(&nodes).retained_bytes > 15_000_000);
    nodes.put(1, 1_000_000);
    nodes.put(1, 10);
    nodes.cluster.pass(10 * SECOND);
    assert_eq!((usage(&nodes).oldest_reader, usage(&nodes).dropped_readers), (None, 1));
    assert!(usage(&nodes).journal_bytes < 11_000_000);
    nodes.start(fetching, &fetching.to_string()).unwrap();
    nodes.cluster.pass(60 * SECOND);
    assert_eq!(nodes.length_at(fetching, 1), Ok(10));
}

#[test]
fn reader_is_dropped_while_the_disk_has_room_for_its_checkpoint() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    drop(nodes.cluster.stop(fetching));
    let leader = nodes.cluster.leader();
    for (reserves, is_kept) in [(52, true), (50, false)] {
        nodes.set_free(leader, reserves * RESERVE);
        let usage = nodes.cluster.nodes[&leader].health().database.unwrap();
        assert_eq!(usage.dropped_readers == 0, is_kept, "{reserves} of 100 reserves are left");
    }
}

#[test]
fn failed_audit_is_reported_until_one_succeeds() {
    let mut nodes = Nodes::form(3, 0);
    for fails in [true, false] {
        for node in 1..=3 {
            nodes.settings(node).fails_to_list = fails;
        }
        nodes.put(1, 10);
        nodes.cluster.pass(60 * SECOND);
        assert_eq!([1, 2, 3].map(|node| nodes.reports(node, "database_unreadable")), [fails; 3]);
    }
}

#[test]
fn node_fetches_from_a_follower_what_the_leader_cannot_read() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    let leader = nodes.cluster.leader();
    nodes.settings(leader).fails_to_list = true;
    nodes.cluster.pass(5 * SECOND);
    assert!(nodes.reports(leader, "database_unreadable"));
    nodes.cluster.pass(60 * SECOND);
    assert_eq!((nodes.cluster.leader(), nodes.length_at(fetching, LATE)), (leader, Ok(LARGE)));
}

async fn start(query_timeout: Duration, controls: Controls) -> TestCluster {
    let folder = TempDir::new().unwrap();
    let open = move || {
        let stored = Stored::open(Probe(store(&folder, "1"), controls.clone())).unwrap();
        stored.journal_bytes(0).query_timeout(query_timeout)
    };
    TestCluster::start(1, open).await.unwrap()
}

#[tokio::test]
async fn endless_query_blocks_neither_other_calls_nor_the_shutdown() {
    let controls = Controls::default();
    let cluster = start(3600 * SECOND, controls.clone()).await;
    let client = cluster.client(1).clone();
    let endless = tokio::spawn(async move { client.query(ENDLESS.into()).await });
    let mut polls = tokio::time::interval(SECOND / 100);
    while !controls.lock().has_endless_query {
        polls.tick().await;
    }
    for _ in 0..3 {
        cluster.client(1).query("cups".into()).await.unwrap();
        cluster.client(1).propose(codec::encode(&Command::Add("cups".into(), 1)).into()).await.unwrap();
    }
    assert!(!endless.is_finished());
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn deadline_of_a_query_passes_after_its_timeout() {
    let cluster = start(Duration::ZERO, Controls::default()).await;
    cluster.client(1).query(ENDLESS.into()).await.unwrap();
    cluster.shutdown().await.unwrap();
}
