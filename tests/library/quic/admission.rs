//! Errors of clients that a node rejects, and the replacement of an authority.

use std::time::Duration;

use rivven_cluster::access::{DenialKind, Revocation};
use rivven_cluster::kv::Range;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Client, ClientConfig, ClientError, Credentials, Environment};
use rivven_cluster::testing::{Cable, TestCluster};
use tokio::time::Instant;

use crate::quic::harness::{authority, builder, client_of, issue, poll, prepare, start};
use crate::quic::stranger::issue_expired;
use crate::support::node;

/// Time for which a client retries.
const PATIENCE: Duration = Duration::from_secs(3);

fn client(cluster: &TestCluster, credentials: &Credentials) -> Client {
    client_of(cluster, [1], credentials).with_timeout(PATIENCE)
}

/// Checks that the command was rejected for this reason, and certainly not executed.
async fn is_turned_away(client: &Client, why: &str) {
    match client.put("key", "value").await {
        Err(ClientError::Unavailable(reason)) => assert!(reason.contains(why), "{reason}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_client_with_an_expired_certificate_fails_at_once() {
    let cluster = start(builder(1)).await;
    let folder = tempfile::tempdir().expect("a folder");
    let (certificate, key) = issue_expired(cluster.authority(), folder.path());
    let expired = Credentials::read(&folder.path().join("ca.pem"), &certificate, &key).expect("it is one");
    assert!(expired.verify().is_err());
    let began = Instant::now();
    let error = client(&cluster, &expired).put("key", "value").await.expect_err("it has expired");
    assert_eq!(error.denial(), Some(DenialKind::Expired), "{error}");
    assert!(began.elapsed() < PATIENCE, "it does not ask again and again");
}

#[tokio::test]
async fn refusal_counts_during_the_next_dial_until_it_is_outdated() {
    let cluster = start(builder(1)).await;
    let folder = tempfile::tempdir().expect("a folder");
    let (certificate, key) = issue_expired(cluster.authority(), folder.path());
    let expired = Credentials::read(&folder.path().join("ca.pem"), &certificate, &key).expect("it is one");
    let cable = Cable::default();
    let environment = cable.attach(Environment::for_client().expect("a socket"));
    let config = ClientConfig { addresses: vec![cluster.address(1)], timeout: PATIENCE };
    let client = Client::open(&environment, &expired, config).expect("a client");
    let denial =
        async |timeout| client.with_timeout(timeout).get("key").await.expect_err("no access").denial();
    assert_eq!(denial(PATIENCE * 10).await, Some(DenialKind::Expired));

    // The next dial begins after a second, and gets no answer.
    tokio::time::pause();
    cable.set_cut(true);
    assert_eq!(denial(Duration::from_millis(1100)).await, Some(DenialKind::Expired));
    assert_eq!(denial(PATIENCE).await, None);
}

#[tokio::test]
async fn running_client_reloads_its_certificate() {
    let cluster = start(builder(1)).await;
    let earlier = authority();
    let client = client(&cluster, &issue(&earlier, "test", Caller::Client));
    client.put("key", "value").await.expect_err("the node does not know this authority");
    let operator = client.certificate_reloader().renew(&issue(cluster.authority(), "test", Caller::Operator));
    operator.expect_err("this client is no operator");
    client
        .certificate_reloader()
        .renew(&issue(cluster.authority(), "test", Caller::Client))
        .expect("a sound certificate");
    client.put("key", "value").await.expect("the node accepts it now");
}

#[tokio::test]
async fn client_rejected_by_a_full_node_knows_its_command_was_not_applied() {
    let mut cluster = prepare(builder(1));
    // One address gets at most half of the connections, so that others are left for other addresses.
    cluster.launch(1, |node| node.limits.client_connections_max = 2).await.expect("a node");
    cluster.wait_ready().await.expect("it is ready");
    let credentials = issue(cluster.authority(), "test", Caller::Client);
    let first = client(&cluster, &credentials);
    first.put("key", "value").await.expect("there is a place");
    is_turned_away(&client(&cluster, &credentials), "serves 2 clients at most").await;

    // At the limit, a renewal still replaces the connection.
    let renewed = issue(cluster.authority(), "test", Caller::Client);
    first.certificate_reloader().renew(&renewed).expect("sound credentials");
    let operator = client(&cluster, &issue(cluster.authority(), "test", Caller::Operator));
    let certificate = Revocation::Certificate(renewed.sender().certificate.expect("an ID"));
    let mut watch = first.watch(Range::key("idle"), None).await.expect("a watch");
    let _draining = tokio::spawn(async move { watch.next().await });
    let is_used = async || {
        first.put("key", "value").await.expect("it keeps its place");
        operator.has_seen(certificate).await
    };
    poll(is_used, |is_used| *is_used == Ok(true)).await.expect("an answer");
}

#[tokio::test]
async fn ca_is_rotated_while_both_are_trusted() {
    let mut cluster = prepare(builder(1));
    let old = authority();
    let new = authority();
    let folder = tempfile::tempdir().expect("a folder");
    let identity = |caller| issue(&old, "test", caller).identity().clone();
    let files = |authority: &rivven_cluster::quic::Authority, caller, name: &str| {
        authority.issue_files(&identity(caller), folder.path(), name).expect("issued")
    };
    let read = |name: &str| std::fs::read(folder.path().join(name)).expect("it was written");
    old.write(folder.path()).expect("written");
    let mut both = read("ca.pem");
    new.write(folder.path()).expect("written");
    both.extend(read("ca.pem"));
    let both_path = folder.path().join("both.pem");
    std::fs::write(&both_path, both).expect("written");

    let (certificate, key) = files(&old, Caller::Node(node(1)), "node");
    let of_node = Credentials::read(&both_path, &certificate, &key).expect("sound files");
    cluster.launch(1, |node| node.credentials = of_node).await.expect("a node");
    cluster.wait_ready().await.expect("it is ready");
    let (certificate, key) = files(&new, Caller::Client, "client");
    let of_client = Credentials::read(&both_path, &certificate, &key).expect("sound files");
    client(&cluster, &of_client).put("key", "value").await.expect("the new authority is trusted");
    client(&cluster, &issue(&old, "test", Caller::Client))
        .put("key", "value")
        .await
        .expect("and the old one");
}
