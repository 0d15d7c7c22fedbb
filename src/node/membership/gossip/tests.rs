//! What gossip does for a node, and what it waits for.

use super::*;
use crate::application::kv::KeyValue;
use crate::base::id::{ClusterId, RequestId, Token};
use crate::base::rng::Seed;
use crate::cluster_state::lineage::{Generation, Origin, RecoveryOptions};
use crate::cluster_state::session::ControlEntry;
use crate::node::Config;
use crate::node::Message;
use crate::node::tests::{self, formed, hear, id, replies, settle};
use crate::node::{Caller, Durable, Input, LinkState, Node, Output, Rejection, Reply, Request};
use crate::raft::BIRTH;
use crate::swim::{CallId, Card, Epoch, Question, Record};

const WALL: WallSeconds = WallSeconds(200_000_000);

/// Node 1 of two, which gossips.
fn start(durable: Durable) -> Node<KeyValue> {
    start_at("10.0.0.1:7946", durable)
}

fn start_at(address: &str, durable: Durable) -> Node<KeyValue> {
    let gossip = Gossip {
        cluster: "demo".parse().unwrap(),
        address: address.parse().unwrap(),
        seeds: ["seed:7946".parse().unwrap()].into(),
        zone: 0,
        timing: swim::Timing::LAN,
        datagram_max: 1100,
    };
    let base = tests::start(Durable::default(), Instant::ORIGIN);
    let config = Config { gossip: Some(gossip), ..base.core.cx.config };
    Node::start(config, Seed::new(1), durable, KeyValue::default(), Instant::ORIGIN).unwrap()
}

/// The same, once it gossips.
fn gossiping(durable: Durable) -> Node<KeyValue> {
    let mut node = start(durable);
    node.handle(Instant::ORIGIN, Input::WallClock(WALL));
    settle(&mut node);
    assert!(node.gossip().is_some());
    node
}

/// Node `number` comes and says where nodes reach it.
fn joins(node: &mut Node<KeyValue>, number: u64, address: &str) -> Vec<Output> {
    joins_with(node, number, Description { address: address.parse().unwrap() }.encode())
}

fn joins_with(node: &mut Node<KeyValue>, number: u64, metadata: Vec<u8>) -> Vec<Output> {
    let record = Record {
        id: id(number),
        epoch: Epoch::at_start(WALL, None),
        address: format!("10.0.0.{number}:7946").parse().unwrap(),
        boot: 7,
        zone: 0,
        metadata_version: 1,
        metadata_hash: swim::hash_metadata(&metadata),
    };
    let question = Question::Join(Card { record, metadata });
    node.handle(
        node.core.cx.now,
        Input::Gossip(swim::Input::Asked { call: CallId(1), from: id(number), question }),
    );
    settle(node)
}

fn is_gossip(output: &Output) -> bool {
    matches!(output, Output::Gossip(_))
}

#[test]
fn nothing_is_gossiped_before_the_boot_number_is_durable_and_the_wall_clock_known() {
    let mut node = start(formed());
    node.handle(Instant::ORIGIN, Input::WallClock(WALL));
    let mut writes = Vec::new();
    while let Some(output) = node.poll() {
        assert!(!is_gossip(&output), "{output:?}");
        if let Output::Write(batch) = output {
            writes.push(batch.id);
        }
    }
    node.handle(Instant::ORIGIN, Input::Written(writes[0]));
    assert!(settle(&mut node).iter().any(is_gossip), "it asks for its seed");

    let mut node = start(formed());
    assert!(!settle(&mut node).iter().any(is_gossip), "it does not know what time it is");
    node.handle(Instant::ORIGIN, Input::WallClock(WALL));
    assert!(settle(&mut node).iter().any(is_gossip));
}

#[test]
fn node_does_not_wait_for_peer_that_gossip_declares_dead() {
    let mut node = gossiping(formed());
    hear(&mut node, 2, raft_heartbeat());
    settle(&mut node);
    let request = Request::Query { query: bytes::Bytes::from_static(b"k") };
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Client, request });
    settle(&mut node);
    node.core_mut().on_gossip_event(swim::Event::Suspected(id(2)));
    assert_eq!(replies(settle(&mut node)), [], "a suspicion is nothing yet");
    node.core_mut().on_gossip_event(swim::Event::Dead(id(2)));
    let told = replies(settle(&mut node));
    assert_eq!(told, [(1, Reply::Rejected(Rejection::Unconfirmed))]);
}

fn raft_heartbeat() -> crate::raft::Body {
    crate::raft::Body::Heartbeat { commit: BIRTH.index, context: bytes::Bytes::new() }
}

#[test]
fn member_is_dialed_at_its_gossiped_address() {
    let mut node = gossiping(formed());
    let outputs = joins(&mut node, 2, "elsewhere:9093");
    assert!(outputs.contains(&Output::Dial("elsewhere:9093".parse().unwrap())), "{outputs:?}");
    let outputs = joins(&mut node, 3, "stranger:9093");
    let dials = |output: &&Output| matches!(output, Output::Dial(_));
    assert_eq!(outputs.iter().find(dials), None, "it is no member of the cluster");
}

#[test]
fn connected_nodes_missing_from_gossip_exchange_addresses() {
    let mut node = gossiping(formed());
    let name = "node2:9093".parse().unwrap();
    node.handle(node.core.cx.now, Input::Link { name, state: LinkState::Up { node: id(2) } });
    let introduced = |outputs: &[Output]| {
        let is_introduction =
            |output: &&Output| matches!(output, Output::Send { message: Message::Meet { .. }, .. });
        outputs.iter().filter(is_introduction).count()
    };
    assert_eq!(introduced(&settle(&mut node)), 1);
    node.handle_timeout(node.deadline().unwrap());
    settle(&mut node);

    // Told by the other one, it asks to be let in there.
    let address = "10.0.0.2:7946".parse().unwrap();
    node.handle(node.core.cx.now, Input::Message { from: id(2), message: Message::Meet { address } });
    let outputs = settle(&mut node);
    let asks = outputs.iter().any(|output| {
        matches!(output, Output::Gossip(swim::Output::Ask { to, question: Question::Join(_), .. })
            if to.id == Some(id(2)) && to.address == address)
    });
    assert!(asks, "{outputs:?}");

    // It is said again, until they do.
    let until = node.core.cx.now + swim::Timing::LAN.heal_interval;
    let mut again = 0;
    while node.core.cx.now < until {
        node.handle_timeout(node.deadline().unwrap());
        again += introduced(&settle(&mut node));
    }
    assert_eq!(again, 1);
    joins(&mut node, 2, "node2:9093");
    let until = node.core.cx.now + swim::Timing::LAN.heal_interval;
    while node.core.cx.now < until {
        node.handle_timeout(node.deadline().unwrap());
        assert_eq!(introduced(&settle(&mut node)), 0);
    }
}

#[test]
fn joining_node_that_loses_contact_asks_members_known_from_gossip() {
    let cluster = crate::formation::VoterSet::new([id(2), id(3)].into()).unwrap();
    let standing =
        crate::formation::FormationState::Joining { cluster, token: Token::new(5), repairs: false };
    let mut node = gossiping(Durable { standing, ..Durable::default() });
    // A member that gossips no address is skipped.
    joins_with(&mut node, 2, Vec::new());
    joins(&mut node, 3, "node3:9093");
    let until = node.core.cx.now + Duration::from_secs(2);
    let mut dialled = Vec::new();
    while node.core.cx.now < until {
        node.handle_timeout(node.deadline().unwrap());
        for output in settle(&mut node) {
            if let Output::Dial(name) = output {
                dialled.push(name.to_string());
            }
        }
    }
    assert_eq!(dialled, ["node3:9093"]);
}

#[test]
fn leaving_node_waits_until_its_departure_is_gossiped() {
    let mut alone = gossiping(formed());
    assert!(!alone.has_left());
    alone.handle(alone.core.cx.now, Input::Leave);
    assert!(alone.has_left(), "it is alone");

    let mut silent = start(formed());
    silent.handle(Instant::ORIGIN, Input::Leave);
    assert!(silent.has_left(), "it has not begun");
    silent.handle(Instant::ORIGIN, Input::WallClock(WALL));
    assert!(!settle(&mut silent).iter().any(is_gossip), "and does not begin any more");

    let mut node = gossiping(formed());
    joins(&mut node, 2, "node2:9093");
    node.handle(node.core.cx.now, Input::Leave);
    assert!(settle(&mut node).iter().any(is_gossip));
    assert!(!node.has_left(), "no member has heard it");
}

/// The names that a node wants to have looked up.
fn lookups(outputs: &[Output]) -> Vec<&str> {
    let mut names = Vec::new();
    for output in outputs {
        if let Output::Gossip(swim::Output::Resolve(name)) = output {
            names.push(name.as_str());
        }
    }
    names
}

/// Answers a lookup, and returns what the node does then.
fn resolves(node: &mut Node<KeyValue>, name: &str, addresses: &[&str]) -> Vec<Output> {
    let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
    let resolved = swim::Input::Resolved { name: name.parse().unwrap(), addresses };
    node.handle(node.core.cx.now, Input::Gossip(resolved));
    settle(node)
}

/// Lets time pass until the node wants a name looked up.
fn next_lookup(node: &mut Node<KeyValue>, name: &str) {
    let until = node.core.cx.now + Duration::from_secs(20);
    while node.core.cx.now < until {
        node.handle_timeout(node.deadline().unwrap());
        if lookups(&settle(node)).contains(&name) {
            return;
        }
    }
    panic!("{name} is not looked up again");
}

fn advertised(node: &Node<KeyValue>) -> Option<String> {
    node.gossip().map(|swim| swim.record().address.to_string())
}

#[test]
fn node_starts_gossip_once_its_own_name_resolves() {
    let mut node = start_at("0.0.0.0:7946", formed());
    node.handle(Instant::ORIGIN, Input::WallClock(WALL));
    assert_eq!(lookups(&settle(&mut node)), ["seed:7946", "node1:7946"]);
    assert_eq!(lookups(&resolves(&mut node, "node1:7946", &[])), ["0.0.0.0:7946"]);
    resolves(&mut node, "0.0.0.0:7946", &[]);
    assert_eq!(advertised(&node), None, "neither its name nor its peers are known");
    next_lookup(&mut node, "node1:7946");
    resolves(&mut node, "node1:7946", &["[2001:db8::1]:7946", "10.0.0.1:7946"]);
    assert_eq!(advertised(&node).as_deref(), Some("10.0.0.1:7946"), "it listens on IPv4 only");
}

#[test]
fn node_never_advertises_a_host_local_address() {
    let mut node = start_at("0.0.0.0:7946", formed());
    node.handle(Instant::ORIGIN, Input::WallClock(WALL));
    settle(&mut node);
    assert_eq!(lookups(&resolves(&mut node, "node1:7946", &["127.0.1.1:7946"])), ["0.0.0.0:7946"]);
    assert_eq!(advertised(&node), None);
    resolves(&mut node, "0.0.0.0:7946", &["10.0.0.1:7946"]);
    assert_eq!(advertised(&node).as_deref(), Some("10.0.0.1:7946"));
}

#[test]
fn node_gossips_new_address_after_dns_change() {
    let mut node = start_at("0.0.0.0:7946", formed());
    node.handle(Instant::ORIGIN, Input::WallClock(WALL));
    settle(&mut node);
    resolves(&mut node, "node1:7946", &["10.0.0.1:7946"]);
    for (addresses, expected) in [
        (&["10.0.0.9:7946", "10.0.0.1:7946"][..], "10.0.0.1:7946"),
        (&[], "10.0.0.1:7946"),
        (&["10.0.0.9:7946"], "10.0.0.9:7946"),
    ] {
        next_lookup(&mut node, "node1:7946");
        assert_eq!(lookups(&resolves(&mut node, "node1:7946", addresses)), [""; 0]);
        assert_eq!(advertised(&node).as_deref(), Some(expected), "{addresses:?}");
    }
}

#[test]
fn only_the_survivor_of_a_recovery_ignores_its_seeds() {
    for (survivor, uses_seeds) in [(1, false), (2, true)] {
        let mut node = start(tests::formed_at(6));
        let state = &mut node.core.cx.cluster_state;
        let entry = ControlEntry::BeginLineage(ClusterId::new(4)).encode_at(state.time());
        state.apply(BIRTH, &entry, |_| bytes::Bytes::new());
        let succession = RecoveryOptions {
            origin: Origin::Recovery,
            new_id: None,
            after: Generation::default(),
            members: Vec::new(),
        };
        state.begin_generation(BIRTH.index.next(), id(survivor), &succession, 0);
        node.handle(Instant::ORIGIN, Input::WallClock(WALL));
        assert_eq!(lookups(&settle(&mut node)).contains(&"seed:7946"), uses_seeds);
    }
}
