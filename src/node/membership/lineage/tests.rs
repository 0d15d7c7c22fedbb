//! Which messages a node accepts from other lineages, and which links it uses.

use core::assert_matches;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::id::{BootId, ClusterId};
use crate::base::machine::Machine as _;
use crate::formation::VoterSet;
use crate::node::tests::cluster::{Cluster, id, name};
use crate::node::{Config, Input, LinkState, Output, compat};

const SECOND: Duration = Duration::from_secs(1);

fn three() -> Cluster<KeyValue> {
    Cluster::form(vec![KeyValue::default(), KeyValue::default(), KeyValue::default()])
}

fn start(cluster: &mut Cluster<KeyValue>, node: u64) {
    cluster.start(node, KeyValue::default()).unwrap();
}

fn is_dialled(cluster: &Cluster<KeyValue>, host: u64) -> bool {
    cluster.nodes[&1].core.cx.links.status().iter().any(|peer| peer.name == name(host))
}

/// Returns three nodes, of which the first has just restarted with a stale address among its peers.
fn with_hint(host: u64) -> Cluster<KeyValue> {
    let mut cluster = three();
    cluster.stop(1);
    let config = Config { peers: [name(host)].into(), ..cluster.config(1) };
    cluster.start_with(config, KeyValue::default()).unwrap();
    cluster.pass(SECOND * 5);
    cluster
}

#[test]
fn configured_peer_is_dialled_only_around_a_start_and_while_a_member_is_missing() {
    let mut cluster = with_hint(9);
    assert!(is_dialled(&cluster, 9));
    cluster.pass(SECOND * 30);
    assert!(!is_dialled(&cluster, 9));
    cluster.stop(3);
    cluster.pass(SECOND * 60);
    assert!(is_dialled(&cluster, 9));
}

#[test]
fn messages_for_a_member_go_to_its_listed_address_although_a_configured_one_has_its_id() {
    let mut cluster = with_hint(0);
    cluster.input(1, Input::Link { name: name(0), state: LinkState::Up { node: id(2) } });
    let node = cluster.nodes.get_mut(&1).unwrap();
    node.core.cx.send_to(id(2), PeerMessage::Behind);
    assert_matches!(node.poll(), Some(Output::Send { to: Peer::Address(to), .. }) if to == name(2));
}

#[test]
fn stamp_tells_a_member_from_a_foreign_node_with_its_id() {
    let mut cluster = three();
    let own = cluster.nodes[&1].lineage();
    let foreign = "1.0.0".parse().ok();
    for (stamp, is_heard) in [(foreign, false), (own, true), (foreign, false), (None, true)] {
        let probe =
            crate::node::protocol::message::Probe { node: id(2), boot: BootId::new(1), sent_micros: 1 };
        let message = compat::message::encode(PeerMessage::Probe(probe), id(2), BootId::new(1));
        cluster.wire.clear();
        cluster.input(1, Input::peer_lineage(id(1), stamp));
        cluster.input(1, Input::Message { from: id(2), message });
        assert_eq!(!cluster.wire.is_empty(), is_heard, "{stamp:?}");
    }
}

#[test]
fn node_with_other_founders_and_the_id_of_a_member_is_dialled_while_that_member_is_unreached() {
    let send_greeting = |cluster: &mut Cluster<KeyValue>, from: u64, initial_voters: &[u64]| {
        let generation = cluster.nodes[&1].lineage().unwrap().generation();
        let greeting = Greeting {
            lineage: Lineage::new(ClusterId::new(1), generation),
            origin: Origin::Bootstrap,
            initial_voters: VoterSet::new(initial_voters.iter().copied().map(id).collect()),
            address: name(9),
            dialed: name(1),
            is_response: false,
            knows_recipient: false,
        };
        let message = PeerMessage::Greeting(Box::new(greeting));
        let message = compat::message::encode(message, id(from), BootId::default());
        cluster.input(1, Input::Message { from: id(from), message });
        is_dialled(cluster, 9)
    };
    let mut cluster = three();
    cluster.stop(3);
    assert!(!send_greeting(&mut cluster, 1, &[8]), "it has the ID of this node");
    assert!(!send_greeting(&mut cluster, 2, &[8]), "the member is connected");
    assert!(!send_greeting(&mut cluster, 3, &[1, 2, 3]), "it has the same founders");
    assert!(send_greeting(&mut cluster, 3, &[8]));
    start(&mut cluster, 3);
    cluster.pass(SECOND * 31);
    assert!(!send_greeting(&mut cluster, 3, &[8]), "the member has returned");
}
