//! Real QUIC on loopback: which peers and requests are accepted, and how broken connections recover.

use std::assert_matches;
use std::net::UdpSocket;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Caller, LinkState, Rejection, Status};
use rivven_cluster::quic::{ClientError, Credentials, LaunchError, RaftNodeError};
use rivven_cluster::session::command_in;
use rivven_cluster::testing::TestClusterError;
use tokio::time::timeout;

use crate::quic::harness::{
    PATIENCE, authority, builder, client_of, external, is_leader, issue, prepare, socket_address, start,
    until,
};
use crate::quic::stranger::Stranger;
use crate::support::node;

fn down_reason(status: &Status) -> &str {
    match &status.peers[0].state {
        LinkState::Down { reason } => reason,
        LinkState::Up { .. } => "",
    }
}

/// Lets node 1 dial node 2, which has the wrong credentials. The reason that node 1 reports must contain `parts`.
async fn assert_refuses(ours: Credentials, theirs: Credentials, parts: &[&str]) {
    let mut cluster = prepare(builder(2));
    for (id, credentials) in [(1, ours), (2, theirs)] {
        cluster.launch(id, |node| node.credentials = credentials).await.expect("it starts");
    }
    let refused = |status: &Status| parts.iter().all(|part| down_reason(status).contains(part));
    let status = until(cluster.node(1), refused).await;
    assert_eq!(status.raft, None, "no cluster forms");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_a_different_ca_is_rejected() {
    let ours = issue(&authority(), "test", Caller::Node(node(1)));
    let theirs = issue(&authority(), "test", Caller::Node(node(2)));
    assert_refuses(ours, theirs, &["another authority"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_of_another_cluster_is_rejected() {
    let authority = authority();
    let ours = issue(&authority, "test", Caller::Node(node(1)));
    let theirs = issue(&authority, "other", Caller::Node(node(2)));
    assert_refuses(ours, theirs, &["not that of a node of cluster", "test"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_does_not_start_with_a_certificate_of_another_identity() {
    let mut cluster = prepare(builder(1));
    for caller in [Caller::Node(node(2)), Caller::Client, Caller::Operator] {
        let credentials = issue(cluster.authority(), "test", caller);
        let error = cluster.launch(1, |node| node.credentials = credentials).await.unwrap_err();
        let TestClusterError::Node { error: RaftNodeError::Launch(error), .. } = error else {
            panic!("{error}")
        };
        assert_matches!(error, LaunchError::OtherIdentity { .. }, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_of_another_cluster_is_rejected_on_both_sides() {
    let cluster = start(builder(1)).await;
    let stranger = client_of(&cluster, [1], &issue(cluster.authority(), "other", Caller::Client));
    let error = stranger.status(&cluster.address(1)).await.unwrap_err();
    assert_matches!(&error, ClientError::Unavailable(reason) if reason.contains("other"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_not_read_the_log_and_an_operator_may() {
    let cluster = start(builder(1)).await;
    let client = external(&cluster);
    client.put("k", "v").await.expect("a leader of one");
    let from = LogIndex::default();
    let refused = client.entries(&cluster.address(1), from, 10).await.unwrap_err();
    assert_eq!(refused, ClientError::Rejected(Rejection::Forbidden));
    let operator = client_of(&cluster, [1], &issue(cluster.authority(), "test", Caller::Operator));
    let entries = operator.entries(&cluster.address(1), from, 10).await.expect("allowed");
    let of_clients = entries.iter().filter_map(|entry| command_in(entry.command()?));
    assert_eq!(of_clients.count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_commands_are_rejected_with_a_reason_and_have_no_effect() {
    let cluster = start(builder(1)).await;
    let client = external(&cluster);
    let too_large = client.propose(Bytes::from(vec![0; 1024 * 1024 + 1])).await.unwrap_err();
    assert_matches!(too_large, ClientError::Rejected(Rejection::TooLarge { .. }), "{too_large}");
    assert_eq!(client.propose(Bytes::new()).await.unwrap_err(), ClientError::Rejected(Rejection::Empty));
    client.put("k", "v").await.expect("and it goes on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_stored_compared_and_read_over_the_wire() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    client.put("k", "a").await.expect("a quorum");
    client.compare_and_set("k", Some("a".into()), "b").await.expect("the right value");
    let conflict = client.compare_and_set("k", Some("a".into()), "c").await.unwrap_err();
    assert_eq!(conflict, ClientError::Conflict(Some("b".into())));
    assert_eq!(client.get("k").await.expect("a quorum"), Some("b".into()));
    assert_eq!(client.get("nothing").await.expect("a quorum"), None);
    for id in 1..=3 {
        until(cluster.node(id), |status| {
            status.peers.iter().all(|peer| matches!(peer.state, LinkState::Up { .. }))
        })
        .await;
    }
}

#[test]
fn request_times_out_while_the_runtime_of_its_connection_is_idle() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let idle = runtime();
    let (_cluster, client) = idle.block_on(async {
        let cluster = start(builder(1)).await;
        let client = external(&cluster);
        client.put("k", "v").await.expect("a quorum");
        (cluster, client)
    });
    let read = runtime().block_on(async { timeout(PATIENCE, client.get("k")).await });
    assert_matches!(read, Ok(Err(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_reconnects_and_a_restarted_node_catches_up() {
    let mut cluster = start(builder(3)).await;
    let client = external(&cluster);
    client.put("k", "before").await.expect("a quorum");

    cluster.stop(3).await.expect("it stops");
    let is_down = |status: &Status| {
        let third = status.peers.iter().find(|peer| peer.name == cluster.address(3)).expect("a listed peer");
        matches!(third.state, LinkState::Down { .. })
    };
    until(cluster.node(1), is_down).await;
    let written = client.put("k", "while it was away").await.expect("two of three");

    cluster.restart(3).await.expect("it starts");
    let caught_up = until(cluster.node(3), |status| {
        status.raft.as_ref().is_some_and(|raft| raft.indexes.applied >= written.index)
    })
    .await;
    assert_eq!(caught_up.boot.value(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_wiped_disk_is_rejected_with_instructions() {
    let mut cluster = start(builder(3)).await;
    let client = external(&cluster);
    client.put("k", "v").await.expect("a quorum");
    until(cluster.node(3), |status| status.raft.is_some()).await;
    cluster.stop(3).await.expect("it stops");
    std::fs::remove_dir_all(cluster.data_dir(3)).expect("wiped");

    cluster.restart(3).await.expect("it starts");
    let status = until(cluster.node(3), |status| status.refusal.is_some()).await;
    let refusal = status.refusal.expect("checked").to_string();
    assert!(refusal.contains("data directory is empty") && refusal.contains("new id"), "{refusal}");
    assert_eq!(status.raft, None, "it never votes");
    client.put("k", "still").await.expect("the other two go on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_port_and_in_a_stream_changes_nothing() {
    let cluster = start(builder(1)).await;
    let address = socket_address(&cluster, 1);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    for length in [0, 1, 20, 1200] {
        socket.send_to(&vec![0xc3; length], address).expect("sent");
    }
    let stranger = Stranger::of(cluster.authority(), "test", Caller::Node(node(9)));
    let connection = stranger.connect(address).await.expect("a handshake");
    let mut stream = connection.open_uni().await.expect("a stream");
    stream.write_all(b"this is no frame").await.expect("written");
    let closed = timeout(PATIENCE, connection.closed()).await.expect("the node hangs up");
    assert!(closed.to_string().contains("version"), "{closed}");
    until(cluster.node(1), is_leader).await;
}
