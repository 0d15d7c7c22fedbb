//! Members at new addresses, on one node that is fed by hand.
#![expect(clippy::wildcard_enum_match_arm, reason = "few messages matter here")]

use std::collections::BTreeSet;

use super::*;
use crate::application::kv::KeyValue;
use crate::application::state_machine::StateMachine as _;
use crate::base::rng::Seed;
use crate::cluster_state::ledger::ClusterState;
use crate::formation::VoterSet;
use crate::node::Message;
use crate::node::tests::{catch_up, config, id, leader, messages, settle};
use crate::node::{Durable, Input, LinkState, Node, Output};
use crate::raft::{BIRTH, HardState, Membership, Snapshot};

fn name(text: &str) -> PeerName {
    text.parse().unwrap()
}

/// Node 1 of three, which is connected to 2 and 3 and knows no leader.
fn leaderless() -> Node<KeyValue> {
    let voters = BTreeSet::from([id(1), id(2), id(3)]);
    let snapshot = Snapshot {
        at: BIRTH,
        membership: Membership::of_voters(voters.iter().copied()),
        state: ClusterState::default().snapshot(&KeyValue::default().snapshot()),
    };
    let durable = Durable {
        standing: FormationState::Formed(VoterSet::new(voters).unwrap()),
        snapshot: Some(snapshot),
        hard_state: HardState { term: BIRTH.term, vote: None, commit: BIRTH.index },
        ..Durable::default()
    };
    let peers = BTreeSet::from([name("new2:1"), name("new3:1")]);
    let config = crate::node::Config { peers, ..config() };
    let mut node = Node::start(config, Seed::new(1), durable, KeyValue::default(), Instant::ORIGIN).unwrap();
    settle(&mut node);
    for peer in [2, 3] {
        let state = LinkState::Up { node: id(peer) };
        node.handle(node.core.cx.now, Input::Link { name: name(&format!("new{peer}:1")), state });
        settle(&mut node);
    }
    node
}

#[test]
fn members_without_a_leader_propagate_new_addresses() {
    let mut node = leaderless();
    let listing = Listing { address: name("new2:1"), token: Token::default(), votes: true };
    let message = Message::Announce { listing, life: Life::Member, proves: None };
    node.handle(node.core.cx.now, Input::Message { from: id(2), message });
    let outputs = settle(&mut node);
    let told: Vec<(NodeId, NodeId, PeerName)> = messages(&outputs)
        .into_iter()
        .filter_map(|message| match message {
            Message::Notice { to, notice: Notice::Ask { leader, address }, .. } => {
                Some((*to, *leader, address.clone()))
            }
            _ => None,
        })
        .collect();
    assert_eq!(told, [(id(2), id(3), name("new3:1")), (id(3), id(2), name("new2:1"))]);
}

#[test]
fn follower_asks_the_others_for_the_address_of_a_leader_that_it_cannot_reach() {
    let mut node = leaderless();
    let state = LinkState::Down { reason: "it has moved".to_owned() };
    node.handle(node.core.cx.now, Input::Link { name: name("new3:1"), state });
    let mut asked = Vec::new();
    for _ in 0..40 {
        let body = raft::Body::Heartbeat { commit: LogIndex::default(), context: bytes::Bytes::new() };
        let message = Message::Raft(raft::Message { to: id(1), term: BIRTH.term.next(), body });
        let now = node.core.cx.now + node.core.cx.election_timeout_max() / 10;
        node.handle(now, Input::Message { from: id(3), message });
        node.handle_timeout(now);
        asked.extend(settle(&mut node).into_iter().filter_map(|output| match output {
            Output::Send { to, message: Message::Announce { .. } } => Some(to),
            _ => None,
        }));
    }
    assert_eq!(node.core.cx.leader(), Some(id(3)));
    assert_eq!(asked.first(), Some(&Peer::Address(name("new2:1"))));
}

#[test]
fn address_of_a_member_is_dialed_again_if_an_unknown_node_answers() {
    let mut node = leaderless();
    let listing = Listing { address: name("new3:1"), token: Token::default(), votes: true };
    let entry = seal_listing(node.core.cx.cluster_time(), id(3), listing);
    node.core.cx.cluster_state.apply(BIRTH, &entry, |_| bytes::Bytes::new());
    node.handle(node.core.cx.now, Input::Link { name: name("new3:1"), state: LinkState::Up { node: id(9) } });
    settle(&mut node);
    node.handle_timeout(node.core.cx.now + core::time::Duration::from_secs(5));
    assert!(settle(&mut node).contains(&Output::Dial(name("new3:1"))));
}

#[test]
fn address_of_a_member_is_dialed_again_if_a_removed_node_that_is_still_listed_answers() {
    let mut node = leader();
    catch_up(&mut node);
    for step in [Step::AddLearner(id(9)), Step::Remove(id(9))] {
        node.core.cx.handle_raft(raft::Input::Change { id: None, change: Change::one(step) });
        settle(&mut node);
        catch_up(&mut node);
    }
    let address = name("node2:9093");
    for listed in [2, 9] {
        let listing = Listing { address: address.clone(), token: Token::default(), votes: true };
        append_listing_if_changed(&mut node.core.cx, id(listed), listing);
    }
    settle(&mut node);
    catch_up(&mut node);
    node.handle(
        node.core.cx.now,
        Input::Link { name: address.clone(), state: LinkState::Up { node: id(9) } },
    );
    settle(&mut node);
    node.handle_timeout(node.core.cx.now + core::time::Duration::from_secs(5));
    assert!(settle(&mut node).contains(&Output::Dial(address)));
}

#[test]
fn first_snapshot_must_not_be_older_than_the_admission() {
    let join = JoinState {
        snapshot_source: Some(SnapshotSource { leader: id(2), index_min: LogIndex::new(5) }),
        ..JoinState::default()
    };
    assert_eq!(
        [4, 5, 6].map(|index| join.is_snapshot_source(id(2), LogIndex::new(index))),
        [false, true, true]
    );
}

#[test]
fn unchanged_listing_is_not_appended_again() {
    let mut node = leader();
    let before = node.core.cx.last_index();
    let listing = node.core.cx.own_listing();
    for _ in 0..2 {
        append_listing_if_changed(&mut node.core.cx, id(1), listing.clone());
        settle(&mut node);
        catch_up(&mut node);
        assert_eq!(node.core.cx.last_index(), before.next());
    }
}
