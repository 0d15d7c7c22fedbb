//! Members over QUIC, with real sockets and TLS.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use rivven_cluster::driver::Meter;
use rivven_cluster::id::{ClusterName, NodeId, PeerName};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Caller, Config, Gossip, Reply, Request};
use rivven_cluster::quic::{
    Authority, Credentials, DATAGRAM_MAX, Identity, NodeBuilder, RunningNode, SwimConfig, SwimNode,
    SwimNodeError,
};
use rivven_cluster::swim::{DialFailure, Event, Lifecycle, State, Timing};
use tokio::time::{sleep, timeout};

use crate::ports::free_address;

fn peer(node: &SwimNode) -> Vec<PeerName> {
    vec![node.address().to_string().parse().unwrap()]
}

/// Returns a configuration with timeouts that are short enough for a test.
fn quick() -> SwimConfig {
    SwimConfig { protocol_period_ms: 100, suspect_timeout_ms: 500, ..SwimConfig::default() }
}

async fn live(node: &SwimNode) -> usize {
    node.members().await.unwrap().iter().filter(|member| member.state == State::Alive).count()
}

async fn until(what: &str, seconds: u64, mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(seconds), wait)
        .await
        .unwrap_or_else(|_| panic!("not within {seconds} s: {what}"));
}

async fn three() -> [SwimNode; 3] {
    let first = SwimNode::new(quick()).await.unwrap();
    let known_peers = peer(&first);
    let second = SwimNode::new(SwimConfig { known_peers: known_peers.clone(), ..quick() }).await.unwrap();
    // A test binds this address again. An ephemeral port could be taken by then.
    let third =
        SwimNode::new(SwimConfig { known_peers, bind_addr: free_address(), ..quick() }).await.unwrap();
    let all = [first, second, third];
    until("all three know each other", 10, async || {
        live(&all[0]).await == 3 && live(&all[1]).await == 3 && live(&all[2]).await == 3
    })
    .await;
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_discover_each_other_exchange_metadata_and_observe_departures() {
    let [first, second, third] = three().await;
    let mut events = first.events();
    let long = vec![7; 3000];
    second.set_metadata(long.clone()).await.unwrap();
    third.set_metadata(b"rack 4".to_vec()).await.unwrap();
    until("both texts are known", 10, async || {
        first.metadata(second.id()).await.unwrap() == long
            && first.metadata(third.id()).await.unwrap() == b"rack 4"
    })
    .await;
    let id = second.id();
    second.leave().await.unwrap();
    let left = async { while events.recv().await.unwrap() != Event::Left(id) {} };
    timeout(Duration::from_secs(10), left).await.expect("a goodbye is heard");
    assert_eq!(live(&first).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_member_is_declared_dead_and_rejoins_with_its_id() {
    let [first, second, third] = three().await;
    let id = third.id();
    let address = third.address();
    drop(third);
    let state = async |node: &SwimNode| {
        node.members().await.unwrap().iter().find(|member| member.record.id == id).map(|member| member.state)
    };
    until("both hold it dead", 20, async || {
        state(&first).await == Some(State::Dead) && state(&second).await == Some(State::Dead)
    })
    .await;
    let config = SwimConfig { node_id: id.value(), bind_addr: address, known_peers: peer(&first), ..quick() };
    let back = SwimNode::new(config).await.unwrap();
    until("it is back", 20, async || {
        state(&first).await == Some(State::Alive) && state(&second).await == Some(State::Alive)
    })
    .await;
    // The others see it alive as soon as its request arrives, which is before it has their answer.
    until("it has joined", 10, async || back.lifecycle() == Lifecycle::Active).await;
}

/// The runtime has one thread, so no task of the dropped member runs before the port is bound again.
#[tokio::test]
async fn dropped_member_frees_its_port_at_once() {
    let [first, _second, third] = three().await;
    let config = SwimConfig { bind_addr: third.address(), known_peers: peer(&first), ..quick() };
    drop(third);
    let invalid = SwimNode::new(SwimConfig { protocol_period_ms: 0, ..config.clone() }).await;
    assert_matches!(invalid, Err(SwimNodeError::Config(_)));
    let next = SwimNode::new(config.clone()).await.unwrap();
    until("it has joined", 10, async || next.lifecycle() == Lifecycle::Active).await;
    next.leave().await.unwrap();
    SwimNode::new(config).await.unwrap();
}

#[tokio::test]
async fn dual_stack_member_dials_and_accepts_ipv4_members() {
    let seed = SwimNode::new(quick()).await.unwrap();
    let address = free_address();
    let bind_addr = SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, address.port()));
    let config = SwimConfig { bind_addr, advertise_addr: Some(address), known_peers: peer(&seed), ..quick() };
    let dual = SwimNode::new(config).await.unwrap();
    until("it has dialed its seed", 10, async || live(&dual).await == 2).await;
    let last = SwimNode::new(SwimConfig { known_peers: peer(&dual), ..quick() }).await.unwrap();
    for node in [&seed, &dual, &last] {
        until("all three know each other", 10, async || live(node).await == 3).await;
        assert!(node.members().await.unwrap().iter().all(|member| member.record.address.is_ipv4()));
    }
}

async fn dial_failure(node: &SwimNode) -> (SocketAddr, DialFailure) {
    let mut events = node.events();
    let failure = async {
        loop {
            if let Event::DialFailed(address, failure) = events.recv().await.unwrap() {
                return (address, failure);
            }
        }
    };
    timeout(Duration::from_secs(20), failure).await.expect("each attempt is reported")
}

#[tokio::test]
async fn member_reports_a_seed_that_does_not_trust_its_authority() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    let mut authorities = String::new();
    for id in [2, 1] {
        let authority = Authority::generate(&format!("ca-{id}")).unwrap();
        let identity = Identity {
            caller: Caller::Node(NodeId::new(id).unwrap()),
            cluster: "development".parse().unwrap(),
        };
        std::fs::create_dir(file(&id.to_string())).unwrap();
        authority.write(&file(&id.to_string())).unwrap();
        authority.issue_files(&identity, &file(&id.to_string()), "node").unwrap();
        authorities += &std::fs::read_to_string(file(&format!("{id}/ca.pem"))).unwrap();
    }
    std::fs::write(file("both.pem"), authorities).unwrap();
    let read = |ca: &str, id: u64| {
        Some(
            Credentials::read(&file(ca), &file(&format!("{id}/node.pem")), &file(&format!("{id}/node.key")))
                .unwrap(),
        )
    };
    let seed = SwimNode::new(SwimConfig { credentials: read("1/ca.pem", 1), ..quick() }).await.unwrap();
    let config = SwimConfig { credentials: read("both.pem", 2), known_peers: peer(&seed), ..quick() };
    let member = SwimNode::new(config).await.unwrap();
    assert_eq!(dial_failure(&member).await, (seed.address(), DialFailure::OtherAuthority));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_peers_are_rejected_and_invalid_configurations_explained() {
    let first = SwimNode::new(quick()).await.unwrap();
    let stranger = Authority::generate("other").unwrap();
    let identity =
        Identity { caller: Caller::Node(NodeId::new(9).unwrap()), cluster: "development".parse().unwrap() };
    let credentials = Some(stranger.issue(identity.clone()).unwrap());
    let foreign = SwimConfig { credentials, known_peers: peer(&first), ..quick() };
    let foreign = SwimNode::new(foreign).await.unwrap();
    let other =
        SwimNode::new(SwimConfig { cluster: "other".to_owned(), known_peers: peer(&first), ..quick() });
    let other = other.await.unwrap();
    assert_eq!(dial_failure(&foreign).await, (first.address(), DialFailure::OtherAuthority));
    assert_eq!(dial_failure(&other).await, (first.address(), DialFailure::OtherCluster));
    let ipv6 = SwimNode::new(SwimConfig { known_peers: vec!["[::1]:7946".parse().unwrap()], ..quick() });
    assert_eq!(dial_failure(&ipv6.await.unwrap()).await.1, DialFailure::AddressFamily);
    assert_eq!((live(&first).await, live(&foreign).await, live(&other).await), (1, 1, 1));
    assert_eq!(foreign.lifecycle(), Lifecycle::Joining, "it goes on asking");

    let wrong = |config| async { SwimNode::new(config).await.unwrap_err().to_string() };
    let text =
        wrong(SwimConfig { credentials: Some(stranger.issue(identity).unwrap()), node_id: 5, ..quick() })
            .await;
    assert!(text.contains("use the certificate of this member"), "{text}");
    let text = wrong(SwimConfig { advertise_addr: "0.0.0.0:7946".parse().ok(), ..quick() }).await;
    assert!(text.contains("advertise_addr"), "{text}");
    let text = wrong(SwimConfig { advertise_addr: Some("[::1]:7946".parse().unwrap()), ..quick() }).await;
    assert!(text.contains("of the other address family"), "{text}");
    let text = wrong(SwimConfig { bind_addr: first.address(), ..quick() }).await;
    assert!(text.contains("cannot listen"), "{text}");
    let text = wrong(SwimConfig { protocol_period_ms: 0, ..quick() }).await;
    assert!(text.contains("zero"), "{text}");
}

/// Returns the address at which a node gossips, as it reports it, and the number of members that it considers alive.
async fn gossip(node: &RunningNode) -> Option<(SocketAddr, usize)> {
    let reply = node.handle.request(Caller::Operator, Request::Status).await;
    let Some(Reply::Status(status)) = reply else { panic!("{reply:?}") };
    let members = status.gossip?.members;
    let own = members.iter().find(|member| member.node == status.node)?.address;
    Some((own, members.iter().filter(|member| member.state == State::Alive).count()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_bound_to_a_wildcard_address_discover_their_reachable_address() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::generate("test").unwrap();
    let ports = [1, 2].map(|_| (free_address().port(), free_address().port()));
    let names = ports.map(|(port, _)| format!("localhost:{port}").parse::<PeerName>().unwrap());
    let launch = |index: usize| {
        let id = NodeId::new(if index == 0 { 1 } else { 2 }).unwrap();
        let other = 1 - index;
        let cluster: ClusterName = "test".parse().unwrap();
        let gossip = Gossip {
            cluster: cluster.clone(),
            address: SocketAddr::from(([0, 0, 0, 0], ports[index].1)),
            seeds: [format!("localhost:{}", ports[other].1).parse().unwrap()].into(),
            zone: 0,
            timing: Timing::LAN,
            datagram_max: DATAGRAM_MAX,
        };
        let peers = [names[other].clone()].into();
        let config = Config { gossip: Some(gossip), ..Config::new(id, names[index].clone(), peers) };
        let credentials = authority.issue(Identity { caller: Caller::Node(id), cluster }).unwrap();
        let bind = SocketAddr::from(([0, 0, 0, 0], ports[index].0));
        let launch = NodeBuilder::new(config, bind, folder.path().join(id.to_string()), credentials);
        launch.start(KeyValue::default(), Meter::default()).unwrap()
    };
    let nodes = [0, 1].map(launch);
    for (node, (_, port)) in nodes.iter().zip(ports) {
        let expected = Some((SocketAddr::from(([127, 0, 0, 1], port)), 2));
        until("it is found", 20, async || gossip(node).await == expected).await;
    }
    for node in nodes {
        node.handle.shutdown().await;
        node.task.await.unwrap().unwrap();
    }
}

// The rest runs this test program again, with each member in its own process.
