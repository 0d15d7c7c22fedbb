//! Misbehaving clients: each is rejected or limited, and counted, while the cluster continues to work.
//!
//! Each test runs on one thread, and has its own counters.

use std::assert_matches;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Caller, Gossip, Request};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::quic::{
    Authority, Client, ConnectionLimits, Credentials, DATAGRAM_MAX, Identity, NodeBuilder, RenewalError,
};
use rivven_cluster::session::Proposal;
use rivven_cluster::swim::Timing;
use rivven_cluster::testing::TestCluster;
use rivven_cluster::wire::Frame;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::ports::free_address;
use crate::quic::harness::{
    PATIENCE, authority, builder, client_of, external, is_leader, issue, poll, prepare, socket_address,
    status, until,
};
use crate::quic::stranger::{Stranger, issue_expired};
use crate::support::node;

/// A cluster of one node that gossips, and its metrics.
struct Cluster {
    nodes: TestCluster,
    gossip_address: SocketAddr,
    client: Client,
    counts: PrometheusHandle,
    _recorder: metrics::LocalRecorderGuard<'static>,
}

impl Cluster {
    async fn start(limits: ConnectionLimits) -> Cluster {
        let recorder = Box::leak(Box::new(PrometheusBuilder::new().build_recorder()));
        let counts = recorder.handle();
        let guard = metrics::set_default_local_recorder(recorder);
        let mut nodes = prepare(builder(1));
        let gossip_address = free_address();
        let gossip = Gossip {
            cluster: "test".parse().expect("a sound name"),
            address: gossip_address,
            seeds: Default::default(),
            zone: 0,
            timing: Timing::LAN,
            datagram_max: DATAGRAM_MAX,
        };
        let adjust = |node: &mut NodeBuilder| {
            node.limits = limits;
            node.config.gossip = Some(gossip);
        };
        nodes.launch(1, adjust).await.expect("a node");
        until(nodes.node(1), is_leader).await;
        let cluster = Cluster { client: external(&nodes), nodes, gossip_address, counts, _recorder: guard };
        cluster.goes_on().await;
        cluster
    }

    fn address(&self) -> SocketAddr {
        socket_address(&self.nodes, 1)
    }

    fn stranger(&self, caller: Caller) -> Stranger {
        Stranger::of(self.nodes.authority(), "test", caller)
    }

    /// Returns the counter with this name, and with this label `reason` unless it is empty.
    fn count(&self, name: &str, reason: &str) -> u64 {
        let label = if reason.is_empty() { String::new() } else { format!("{{reason=\"{reason}\"}}") };
        let text = self.counts.render();
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name}{label} ")));
        line.map_or(0, |count| count.parse().expect("a count"))
    }

    fn turned_away(&self, reason: &str) -> u64 {
        self.count("rivven_turned_away_total", reason)
    }

    /// Waits until a counter is not zero.
    async fn counts(&self, name: &str, reason: &str) {
        let wait = async {
            while self.count(name, reason) == 0 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, wait).await.unwrap_or_else(|_| panic!("nothing is counted: {name} {reason}"));
    }

    /// Waits until a connection was rejected for this reason.
    async fn turns_away(&self, reason: &str) {
        self.counts("rivven_turned_away_total", reason).await;
    }

    /// Starts handshakes that never complete, since no answer arrives, until the node accepts no more of them.
    async fn is_crowded_by(&self, strangers: usize) {
        let deaf = proxy(self.address(), 0).await;
        let crowd: Vec<Stranger> = (0..strangers).map(|_| self.stranger(Caller::Client)).collect();
        for stranger in crowd {
            tokio::spawn(async move { stranger.knock(deaf).await });
        }
        self.turns_away("crowd").await;
    }

    /// Opens the remaining connections of an address that may have three.
    async fn use_up_connections(&self, client: &Stranger) -> Vec<quinn::Connection> {
        let mut connected = Vec::new();
        for _ in 0..2 {
            // The client of the cluster itself already has the first of the three connections.
            let connection = client.connect(self.address()).await.expect("a handshake");
            assert!(!asks(&connection, Request::Status).await.is_empty(), "there is room");
            connected.push(connection);
        }
        connected
    }

    async fn goes_on(&self) {
        timeout(PATIENCE, self.client.put("k", "v")).await.expect("in time").expect("it goes on");
    }
}

#[tokio::test]
async fn unauthenticated_peers_are_rejected_and_counted_by_reason() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let address = cluster.address();
    let ours = cluster.nodes.authority();
    // This client trusts our authority, but its certificate is from another one.
    let folder = tempfile::tempdir().expect("a folder");
    let identity = issue(ours, "test", Caller::Client).identity().clone();
    let (certificate, key) = authority().issue_files(&identity, folder.path(), "other").expect("issued");
    let strangers = [
        ("no_certificate", Stranger::without_certificate(ours)),
        ("expired", expired(ours)),
        ("other_authority", Stranger::with(ours, &certificate, &key)),
        ("other_name", Stranger::of(ours, "other", Caller::Client)),
        ("other_protocol", cluster.stranger(Caller::Client).speaking(b"rivven-cluster/2")),
    ];
    for (reason, stranger) in strangers {
        let closed = timeout(PATIENCE, stranger.knock(address)).await.expect("it is told");
        cluster.turns_away(reason).await;
        assert_eq!(cluster.turned_away(reason), 1, "{reason}: {closed}");
    }
    cluster.goes_on().await;
}

/// Returns a client whose certificate expired long ago.
fn expired(authority: &Authority) -> Stranger {
    let folder = tempfile::tempdir().expect("a folder");
    let (certificate, key) = issue_expired(authority, folder.path());
    Stranger::with(authority, &certificate, &key)
}

#[tokio::test]
async fn peer_with_this_nodes_identity_or_client_acting_as_a_node_is_rejected() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    for (reason, caller) in [("own_identity", Caller::Node(node(1))), ("nonsense", Caller::Client)] {
        let connection = cluster.stranger(caller).connect(cluster.address()).await.expect("a handshake");
        let mut stream = connection.open_uni().await.expect("a stream");
        stream.write_all(b"?").await.expect("written");
        timeout(PATIENCE, connection.closed()).await.expect("it is hung up on");
        assert_eq!(cluster.turned_away(reason), 1, "{reason}");
    }
    cluster.goes_on().await;
}

#[tokio::test]
async fn peer_that_opens_ten_thousand_streams_gets_six_at_a_time() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let connection = cluster.stranger(Caller::Client).connect(cluster.address()).await.expect("a handshake");
    let mut open = Vec::new();
    while let Ok(stream) = timeout(Duration::from_millis(300), connection.open_bi()).await {
        let (mut send, receive) = stream.expect("the connection stays");
        // The other side learns of a stream only when something is written to it.
        send.write_all(&[1]).await.expect("written");
        open.push((send, receive));
        assert!(open.len() <= 6, "no more are open at a time");
    }
    assert_eq!(open.len(), 6);
    let mut waiting = JoinSet::new();
    for _ in 0..10_000 {
        let connection = connection.clone();
        waiting.spawn(async move { connection.open_bi().await.map(drop) });
    }
    let opened = timeout(Duration::from_millis(300), waiting.join_next()).await;
    assert!(opened.is_err(), "the others wait: {opened:?}");
    cluster.goes_on().await;
    drop(open);
    let opened = timeout(PATIENCE, waiting.join_next()).await.expect("there is room again");
    assert_matches!(opened, Some(Ok(Ok(()))));
    cluster.goes_on().await;
}

#[tokio::test]
async fn peer_that_sends_a_frame_byte_by_byte_is_disconnected() {
    let limits = ConnectionLimits { frame_timeout: Duration::from_millis(300), ..Default::default() };
    let cluster = Cluster::start(limits).await;
    for caller in [Caller::Client, Caller::Node(node(9))] {
        let before = cluster.turned_away("stalled");
        let connection = cluster.stranger(caller).connect(cluster.address()).await.expect("a handshake");
        let mut stream = match caller {
            Caller::Node(_) => connection.open_uni().await.expect("a stream"),
            Caller::Client | Caller::Operator => connection.open_bi().await.expect("a stream").0,
        };
        let frame = Frame::Request { id: 1, request: Request::Status }.encode().expect("short");
        let closed = timeout(PATIENCE, async {
            for byte in frame.iter().cycle() {
                if stream.write_all(&[*byte]).await.is_err() {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            connection.closed().await
        });
        let closed = closed.await.expect("it is hung up on");
        assert!(closed.to_string().contains("was not completed within 300ms"), "{closed}");
        assert_eq!(cluster.turned_away("stalled"), before + 1);
    }
    cluster.goes_on().await;
}

#[tokio::test]
async fn client_that_never_reads_responses_uses_bounded_memory_and_is_disconnected() {
    let limits = ConnectionLimits {
        frame_timeout: Duration::from_millis(500),
        callers_bytes_max: 33 * 1024 * 1024,
        ..Default::default()
    };
    let cluster = Cluster::start(limits).await;
    cluster.client.put("large", vec![7; 1_000_000]).await.expect("stored");
    let connection = cluster.stranger(Caller::Client).connect(cluster.address()).await.expect("a handshake");
    let (mut send, receive) = connection.open_bi().await.expect("a stream");
    for id in 0..500 {
        let request = Request::Query { query: "large".into() };
        let frame = Frame::Request { id, request }.encode().expect("short");
        if send.write_all(&frame).await.is_err() {
            break;
        }
    }
    let closed = timeout(PATIENCE, connection.closed()).await.expect("it is hung up on");
    assert!(closed.to_string().contains("was not read within 500ms"), "{closed}");
    assert_eq!(cluster.turned_away("unread"), 1);
    drop(receive);
    cluster.goes_on().await;
}

#[tokio::test]
async fn greedy_clients_cannot_exhaust_the_memory_budget() {
    let limits = ConnectionLimits { callers_bytes_max: 33 * 1024 * 1024, ..Default::default() };
    let cluster = Cluster::start(limits).await;
    cluster.client.put("large", vec![7; 1_000_000]).await.expect("stored");
    let greedy = cluster.stranger(Caller::Client);
    let mut held = JoinSet::new();
    for _ in 0..8 {
        // Each client requests long answers without reading them, and sends long requests without ending them.
        let connection = greedy.connect(cluster.address()).await.expect("a handshake");
        let (mut send, receive) = connection.open_bi().await.expect("a stream");
        for id in 0..20 {
            let asked = Frame::Request { id, request: Request::QueryStale { query: "large".into() } };
            send.write_all(&asked.encode().expect("short")).await.expect("sent");
        }
        held.spawn(async move {
            let _unread = (send, receive);
            core::future::pending::<()>().await;
        });
        for _ in 0..3 {
            let (mut send, receive) = connection.open_bi().await.expect("a stream");
            held.spawn(async move {
                let _ = send.write_all(&begun_frame(900_000)).await;
                let _unread = receive;
                core::future::pending::<()>().await;
            });
        }
    }
    // There is not enough memory for all of that.
    cluster.counts("rivven_answers_dropped_total", "").await;
    // A client at another address gets its answer, even a long one.
    let modest = cluster.stranger(Caller::Client);
    let other = Ipv4Addr::new(127, 0, 0, 2);
    let connection = modest.connect_from(other, cluster.address()).await.expect("a handshake");
    let told = asks(&connection, Request::QueryStale { query: "large".into() }).await;
    assert!(told.len() > 1_000_000, "{} bytes are no answer", told.len());
    drop(held);
    cluster.goes_on().await;
}

#[tokio::test]
async fn a_long_poll_does_not_block_other_requests_of_its_client() {
    let limits = ConnectionLimits { requests_per_stream_max: 1, ..Default::default() };
    let cluster = Cluster::start(limits).await;
    // Any command to the metadata ends the poll, and a new cluster proposes some until it has the highest feature level.
    // The write after the raise is applied after the last of them.
    let operator =
        client_of(&cluster.nodes, [1], &issue(cluster.nodes.authority(), "test", Caller::Operator));
    operator.raise_feature_level_to(FEATURE_LEVEL).await.expect("the only node supports it");
    cluster.goes_on().await;
    let address = cluster.nodes.address(1);
    let after = LogIndex::new(u64::MAX);
    tokio::select! {
        biased;
        news = cluster.client.request(&address, Request::FollowMetadata { after }) => {
            panic!("the long poll was answered first: {news:?}")
        }
        stored = cluster.client.put("key", "value") => drop(stored.expect("stored")),
    }
    cluster.goes_on().await;
}

/// Sends a request over a new stream, and returns the answer. Only accepted clients get one.
async fn asks(connection: &quinn::Connection, request: Request) -> Vec<u8> {
    let (mut send, mut receive) = connection.open_bi().await.expect("a stream");
    let asked = Frame::Request { id: 1, request };
    send.write_all(&asked.encode().expect("short")).await.expect("sent");
    send.finish().expect("open");
    timeout(PATIENCE, receive.read_to_end(2_000_000)).await.expect("in time").expect("answered")
}

/// Returns a frame that lacks its last byte.
fn begun_frame(length: usize) -> Vec<u8> {
    let request = Request::QueryStale { query: vec![7; length].into() };
    let mut frame = Frame::Request { id: 9, request }.encode().expect("not too long").to_vec();
    frame.pop();
    frame
}

#[tokio::test]
async fn connection_limit_rejects_clients_but_not_nodes() {
    // One address gets at most half of the connections, so that others are left for other addresses.
    let limits = ConnectionLimits { client_connections_max: 6, ..Default::default() };
    let cluster = Cluster::start(limits).await;
    let client = cluster.stranger(Caller::Client);
    let connected = cluster.use_up_connections(&client).await;
    let closed = timeout(PATIENCE, client.knock(cluster.address())).await.expect("there is no room");
    assert!(closed.to_string().contains("serves 6 clients at most"), "{closed}");
    assert_eq!(cluster.turned_away("full"), 1);
    let elsewhere =
        client.connect_from(Ipv4Addr::new(127, 0, 0, 2), cluster.address()).await.expect("let in");
    assert!(!asks(&elsewhere, Request::Status).await.is_empty(), "others have room");
    let connection =
        cluster.stranger(Caller::Node(node(9))).connect(cluster.address()).await.expect("let in");
    assert!(!asks(&connection, Request::Status).await.is_empty(), "nodes have room");
    drop(connected);
    cluster.goes_on().await;
}

#[tokio::test]
async fn unfinished_handshakes_do_not_lock_out_other_peers() {
    let limits = ConnectionLimits { handshakes_max: 2, ..Default::default() };
    let cluster = Cluster::start(limits).await;
    let honest = cluster.stranger(Caller::Client);
    cluster.is_crowded_by(10).await;
    let connection = timeout(PATIENCE, honest.connect(cluster.address())).await.expect("in time");
    let connection = connection.expect("it showed that its address is its own");
    assert_eq!(
        cluster.turned_away("handshake"),
        0,
        "it did not have to wait for the end of another handshake"
    );
    assert!(!asks(&connection, Request::Status).await.is_empty(), "it was let in");
    cluster.goes_on().await;
}

#[tokio::test]
async fn operators_have_reserved_connections_when_the_client_limit_is_reached() {
    let limits = ConnectionLimits { client_connections_max: 6, ..Default::default() };
    let cluster = Cluster::start(limits).await;
    let client = cluster.stranger(Caller::Client);
    let connected = cluster.use_up_connections(&client).await;
    timeout(PATIENCE, client.knock(cluster.address())).await.expect("there is no room");
    let operator = cluster.stranger(Caller::Operator);
    let connection = operator.connect(cluster.address()).await.expect("let in");
    assert!(!asks(&connection, Request::Status).await.is_empty(), "an operator has room");
    drop(connected);
    cluster.goes_on().await;
}

/// Goal: an address is blocked if handshakes from it verifiably never complete. Method: all handshakes are in use, so
/// that clients must prove their addresses. They do so, and then receive no more packets.
#[tokio::test]
async fn validated_address_that_stalls_handshakes_is_blocked_temporarily() {
    let limits = ConnectionLimits { handshakes_max: 8, ..Default::default() };
    let cluster = Cluster::start(limits).await;
    // Issuing a certificate syncs files, which can take longer than the block lasts.
    let half_deaf_strangers = [(); 4].map(|()| cluster.stranger(Caller::Client));
    let honest = cluster.stranger(Caller::Client);
    cluster.is_crowded_by(6).await;
    for stranger in half_deaf_strangers {
        // The only packet that gets through asks for the proof.
        let half_deaf = proxy(cluster.address(), 1).await;
        tokio::spawn(async move { stranger.knock(half_deaf).await });
    }
    let refused = async {
        while cluster.turned_away("again") == 0 {
            let _ = timeout(Duration::from_millis(200), honest.connect(cluster.address())).await;
        }
    };
    let is_refused = timeout(PATIENCE, refused).await.is_ok();
    let counts = ["again", "crowd", "handshake"].map(|reason| cluster.turned_away(reason));
    assert!(is_refused, "what stalled is held against its address: {counts:?}");
    assert!(cluster.turned_away("handshake") >= 2);
    cluster.goes_on().await;
}

/// Forwards all packets to `to`, and only the first `packets_back` answers to the latest sender.
async fn proxy(to: SocketAddr, packets_back: usize) -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let address = socket.local_addr().expect("bound");
    tokio::spawn(async move {
        let mut buffer = vec![0; 2048];
        let mut speaker = None;
        let mut left = packets_back;
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            if from != to {
                speaker = Some(from);
                let _ = socket.send_to(&buffer[..length], to).await;
            } else if left > 0
                && let Some(speaker) = speaker
            {
                left -= 1;
                let _ = socket.send_to(&buffer[..length], speaker).await;
            }
        }
    });
    address
}

#[tokio::test]
async fn address_with_repeated_handshake_failures_is_blocked_temporarily() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let nobody = Arc::new(Stranger::without_certificate(cluster.nodes.authority()));
    let refused = async {
        while cluster.turned_away("again") == 0 {
            // On a busy host, consecutive failures would be forgiven as fast as they occur.
            let mut burst = JoinSet::new();
            for _ in 0..30 {
                let nobody = Arc::clone(&nobody);
                let address = cluster.address();
                burst.spawn(async move { nobody.knock(address).await });
            }
            burst.join_all().await;
        }
    };
    timeout(PATIENCE, refused).await.expect("it is not heard for ever");
    assert!(cluster.turned_away("no_certificate") >= 20, "each of the first is told why");
    cluster.goes_on().await;
    // A client with a valid certificate at the same address is accepted after a time without failures.
    let connection = async {
        loop {
            if let Ok(connection) = cluster.stranger(Caller::Client).connect(cluster.address()).await {
                return connection;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let connection = timeout(PATIENCE, connection).await.expect("it is heard");
    assert!(connection.close_reason().is_none());
}

#[tokio::test]
async fn a_flood_of_datagrams_is_bounded_and_counted() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let address = cluster.gossip_address;
    let garbage = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let member = cluster.stranger(Caller::Node(node(9))).speaking(b"rivven-swim/1");
    let connection = member.connect(address).await.expect("a handshake");
    for _ in 0..5_000 {
        garbage.send_to(&[0xc3; 1200], address).expect("sent");
        connection.send_datagram_wait(vec![0xa5; 1000].into()).await.expect("the connection stays");
    }
    cluster.goes_on().await;
    let sent = connection.stats().frame_tx.datagram;
    let gossip = "rivven_gossip_datagrams_refused_total";
    let wait = async {
        loop {
            let refused: u64 =
                ["malformed", "foreign", "flooding"].map(|why| cluster.count(gossip, why)).iter().sum();
            let dropped = cluster.count("rivven_gossip_datagrams_dropped_total", "");
            if refused + dropped > sent / 2 {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, wait)
        .await
        .unwrap_or_else(|_| panic!("{sent} were sent, and hardly any counted: {}", cluster.counts.render()));
    let status = status(cluster.nodes.node(1)).await;
    assert_eq!(status.gossip.expect("it gossips").total, 1, "nobody has joined by that");
}

#[tokio::test]
async fn exported_metrics_match_the_documented_table() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let table = include_str!("../../../docs/reference/metrics.md");
    let in_table: BTreeSet<&str> =
        table.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    sleep(Duration::from_millis(1500)).await;
    // Events that have not happened have no counter yet, there are no partitions, and this node was not started from files.
    let rare = [
        "joins",
        "invalid",
        "in_sync",
        "turned_away",
        "dropped",
        "renewed",
        "refused",
        "replica",
        "record_index",
    ];
    // The metrics of Raft appear with the first periodic update after the bootstrap, which a busy host delays.
    let never_counted = async || {
        let text = cluster.counts.render();
        let expected = in_table.iter().copied().filter(|name| !rare.iter().any(|rare| name.contains(rare)));
        expected.filter(|name| !text.contains(&format!("# TYPE {name} "))).collect::<Vec<_>>()
    };
    poll(never_counted, Vec::is_empty).await;
    let text = cluster.counts.render();
    let counted: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert_eq!(counted.difference(&in_table).collect::<Vec<_>>(), Vec::<&&str>::new(), "not in the table");
}

#[tokio::test]
async fn certificates_are_reloaded_without_a_restart() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let of_old = cluster.stranger(Caller::Client);
    let before = of_old.connect(cluster.address()).await.expect("a handshake");
    let new = authority();
    let wrong = cluster
        .nodes
        .node(1)
        .certificate_reloader()
        .renew(&issue(&new, "test", Caller::Node(node(2))))
        .unwrap_err();
    assert_matches!(wrong, RenewalError::OtherIdentity { .. }, "{wrong}");
    cluster.goes_on().await;

    cluster
        .nodes
        .node(1)
        .certificate_reloader()
        .renew(&issue(&new, "test", Caller::Node(node(1))))
        .expect("they are sound");
    timeout(PATIENCE, of_old.knock(cluster.address())).await.expect("it is refused");
    let client = client_of(&cluster.nodes, [1], &issue(&new, "test", Caller::Client));
    assert_eq!(client.get("k").await.expect("let in"), Some("v".into()));
    let closed = timeout(PATIENCE, before.closed()).await.expect("its CA is no longer trusted");
    assert!(closed.to_string().contains("access has ended"), "{closed}");
    assert_eq!(cluster.count("rivven_certificates_renewed_total", ""), 1);
}

#[tokio::test]
async fn invalid_credentials_do_not_replace_valid_ones() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let new = authority();
    let folder = tempfile::tempdir().expect("a folder");
    cluster.nodes.authority().write(folder.path()).expect("written");
    let identity = Identity { caller: Caller::Node(node(1)), cluster: "test".parse().expect("a sound name") };
    let (certificate, key) = new.issue_files(&identity, folder.path(), "node").expect("issued");
    // The files contain the new certificate, but still the old authority.
    let half = Credentials::read(&folder.path().join("ca.pem"), &certificate, &key).expect("each is sound");
    let refused = cluster.nodes.node(1).certificate_reloader().renew(&half).unwrap_err();
    assert_matches!(refused, RenewalError::Endpoint(_), "{refused}");
    assert_eq!(cluster.count("rivven_certificates_renewed_total", ""), 0);
    let client = client_of(&cluster.nodes, [1], &issue(cluster.nodes.authority(), "test", Caller::Client));
    assert_eq!(client.get("k").await.expect("those of before are in use"), Some("v".into()));
}

#[test]
fn key_errors_do_not_leak_the_key() {
    let authority = authority();
    let folder = tempfile::tempdir().expect("a folder");
    authority.write(folder.path()).expect("written");
    let identity = Identity { caller: Caller::Client, cluster: "test".parse().expect("a sound name") };
    let (certificate, key) = authority.issue_files(&identity, folder.path(), "client").expect("issued");
    let sound = std::fs::read_to_string(&key).expect("a key");
    let secret = sound.lines().nth(1).expect("a line of the key");
    let in_numbers = format!("{:?}", secret.as_bytes());
    let half = &sound[..sound.len() / 2];
    for broken in [sound.replace('\n', ""), half.to_owned(), half.replace('\n', ""), secret.to_owned()] {
        std::fs::write(&key, broken).expect("written");
        let error = Credentials::read(&folder.path().join("ca.pem"), &certificate, &key).unwrap_err();
        let said = format!("{error} {error:?}");
        assert!(said.contains("client.key"), "{said}");
        assert!(!said.contains(&secret[..8]) && !said.contains(&in_numbers[1..20]), "{said}");
    }
}

#[tokio::test]
async fn peer_that_sends_an_oversized_request_is_disconnected() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    let connection = cluster.stranger(Caller::Client).connect(cluster.address()).await.expect("a handshake");
    let (mut send, _receive) = connection.open_bi().await.expect("a stream");
    let command = Proposal::Command(vec![7; 8 * 1024 * 1024].into());
    let frame =
        Frame::Request { id: 1, request: Request::Propose(command) }.encode().expect("it fits a frame");
    let _ = send.write_all(&frame).await;
    let closed = timeout(PATIENCE, connection.closed()).await.expect("it is hung up on");
    assert!(closed.to_string().contains("a frame has more than"), "{closed}");
    assert_eq!(cluster.turned_away("nonsense"), 1);
    cluster.goes_on().await;
}

#[tokio::test]
async fn handshake_errors_reported_by_the_peer_do_not_block_its_address() {
    let cluster = Cluster::start(ConnectionLimits::default()).await;
    // It does not trust the node, and reports that before it has proved its own address.
    let elsewhere = Stranger::of(&authority(), "test", Caller::Client);
    for _ in 0..40 {
        timeout(PATIENCE, elsewhere.knock(cluster.address())).await.expect("it gives up");
    }
    cluster.turns_away("other_authority").await;
    assert_eq!(cluster.turned_away("again"), 0);
}
