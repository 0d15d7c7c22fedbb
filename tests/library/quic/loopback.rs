//! Real QUIC on loopback: which peers and requests are accepted, and how broken connections recover.

use std::net::UdpSocket;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Caller, LinkState, Rejection, Status};
use rivven_cluster::quic::{ClientError, Credentials, LaunchError};
use rivven_cluster::session::command_in;
use tokio::time::timeout;

use crate::quic::harness::{Cluster, Nodes, PATIENCE, authority, is_leader, issue, until};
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
    let nodes = Nodes::new(2);
    let first = nodes.launch(1, ours).expect("node 1");
    let _second = nodes.launch(2, theirs).expect("node 2");
    let refused = |status: &Status| parts.iter().all(|part| down_reason(status).contains(part));
    let status = until(&first, &format!("{parts:?}"), refused).await;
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
    let nodes = Nodes::new(1);
    let authority = authority();
    for caller in [Caller::Node(node(2)), Caller::Client, Caller::Operator] {
        let Err(error) = nodes.launch(1, issue(&authority, "test", caller)) else { panic!("it started") };
        assert!(matches!(error, LaunchError::OtherIdentity { .. }), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_of_another_cluster_is_rejected_on_both_sides() {
    let cluster = Cluster::start(1);
    let stranger = cluster.nodes.client(&issue(&cluster.authority, "other", Caller::Client));
    let error = stranger.status(&cluster.nodes.addresses[&1]).await.unwrap_err();
    assert!(matches!(&error, ClientError::Unavailable(reason) if reason.contains("other")), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_not_read_the_log_and_an_operator_may() {
    let cluster = Cluster::start(1);
    until(&cluster.running[&1], "a leader", is_leader).await;
    let client = cluster.client();
    client.put("k", "v").await.expect("a leader of one");
    let from = LogIndex::default();
    let refused = client.entries(&cluster.nodes.addresses[&1], from, 10).await.unwrap_err();
    assert_eq!(refused, ClientError::Rejected(Rejection::Forbidden));
    let operator = cluster.nodes.client(&cluster.credentials(Caller::Operator));
    let entries = operator.entries(&cluster.nodes.addresses[&1], from, 10).await.expect("allowed");
    let of_clients = entries.iter().filter_map(|entry| command_in(entry.command()?));
    assert_eq!(of_clients.count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_commands_are_rejected_with_a_reason_and_have_no_effect() {
    let cluster = Cluster::start(1);
    until(&cluster.running[&1], "a leader", is_leader).await;
    let client = cluster.client();
    let too_large = client.propose(Bytes::from(vec![0; 1024 * 1024 + 1])).await.unwrap_err();
    assert!(matches!(too_large, ClientError::Rejected(Rejection::TooLarge { .. })), "{too_large}");
    assert_eq!(client.propose(Bytes::new()).await.unwrap_err(), ClientError::Rejected(Rejection::Empty));
    client.put("k", "v").await.expect("and it goes on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_stored_compared_and_read_over_the_wire() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    client.put("k", "a").await.expect("a quorum");
    client.compare_and_set("k", Some("a".into()), "b").await.expect("the right value");
    let conflict = client.compare_and_set("k", Some("a".into()), "c").await.unwrap_err();
    assert_eq!(conflict, ClientError::Conflict(Some("b".into())));
    assert_eq!(client.get("k").await.expect("a quorum"), Some("b".into()));
    assert_eq!(client.get("nothing").await.expect("a quorum"), None);
    for node in cluster.running.values() {
        until(node, "all links", |status| {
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
        let cluster = Cluster::start(1);
        let client = cluster.client();
        client.put("k", "v").await.expect("a quorum");
        (cluster, client)
    });
    let read = runtime().block_on(async { timeout(PATIENCE, client.get("k")).await });
    assert!(matches!(read, Ok(Err(_))), "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_reconnects_and_a_restarted_node_catches_up() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    client.put("k", "before").await.expect("a quorum");

    cluster.stop(3).await;
    let is_down = |status: &Status| {
        let third =
            status.peers.iter().find(|peer| peer.name == cluster.nodes.addresses[&3]).expect("a listed peer");
        matches!(third.state, LinkState::Down { .. })
    };
    until(&cluster.running[&1], "the link to go down", is_down).await;
    let written = client.put("k", "while it was away").await.expect("two of three");

    cluster.launch(3);
    let caught_up = until(&cluster.running[&3], "node 3 to catch up", |status| {
        status.raft.as_ref().is_some_and(|raft| raft.indexes.applied >= written.index)
    })
    .await;
    assert_eq!(caught_up.boot.value(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_wiped_disk_is_rejected_with_instructions() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    client.put("k", "v").await.expect("a quorum");
    until(&cluster.running[&3], "node 3 to form", |status| status.raft.is_some()).await;
    cluster.stop(3).await;
    std::fs::remove_dir_all(cluster.nodes.data_dir(3)).expect("wiped");

    cluster.launch(3);
    let status = until(&cluster.running[&3], "a refusal", |status| status.refusal.is_some()).await;
    let refusal = status.refusal.expect("checked").to_string();
    assert!(refusal.contains("data directory is empty") && refusal.contains("new id"), "{refusal}");
    assert_eq!(status.raft, None, "it never votes");
    client.put("k", "still").await.expect("the other two go on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_port_and_in_a_stream_changes_nothing() {
    let cluster = Cluster::start(1);
    let address = cluster.nodes.address(1);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    for length in [0, 1, 20, 1200] {
        socket.send_to(&vec![0xc3; length], address).expect("sent");
    }
    let stranger = Stranger::of(&cluster.authority, "test", Caller::Node(node(9)));
    let connection = stranger.connect(address).await.expect("a handshake");
    let mut stream = connection.open_uni().await.expect("a stream");
    stream.write_all(b"this is no frame").await.expect("written");
    let closed = timeout(PATIENCE, connection.closed()).await.expect("the node hangs up");
    assert!(closed.to_string().contains("version"), "{closed}");
    until(&cluster.running[&1], "a leader", is_leader).await;
}
