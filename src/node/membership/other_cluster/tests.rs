//! Two clusters of one name meet, on one node of two that is fed by hand.

use core::assert_matches;
use core::time::Duration;

use super::*;
use crate::application::access::{Change, Revocation};
use crate::application::kv::KeyValue;
use crate::base::id::BootId;
use crate::base::id::{LogIndex, PartitionId, RequestId, Term, TopicId};
use crate::base::machine::Machine as _;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::request::NodeRequest;
use crate::node::tests::catch_up;
use crate::node::tests::cluster::Cluster;
use crate::node::tests::{elected, formed, hear, id, leader, messages, replies, settle, start};
use crate::node::{Caller, Input, Node, Output, Peer};
use crate::node::{Message, Reply, Request, compat};
use crate::partition::replica::io::Acks;
use crate::partition::replicas::io::{PartitionRequest, Produce};
use crate::raft::{Message as RaftMessage, Step};

fn says(node: &mut Node<KeyValue>, from: u64, message: Message) -> Vec<Output> {
    node.handle(node.core.cx.now, Input::Message { from: id(from), message });
    settle(node)
}

/// A node speaks as the leader of a later term.
fn claim_leadership(node: &mut Node<KeyValue>, from: u64) -> Vec<Output> {
    let body = Body::Heartbeat { commit: LogIndex::new(1), context: bytes::Bytes::new() };
    says(node, from, Message::Raft(RaftMessage { to: id(1), term: Term::new(9), body }))
}

fn write(node: &mut Node<KeyValue>) -> Vec<(u64, Reply)> {
    let request = Request::Propose(Proposal::Command("x".into()));
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Client, request });
    replies(settle(node))
}

/// Node 1, which leads and has committed an entry in its term.
fn established() -> Node<KeyValue> {
    let mut node = leader();
    catch_up(&mut node);
    node
}

fn pass(node: &mut Node<KeyValue>, millis: u64) {
    for _ in 0..millis / 50 {
        node.handle_timeout(node.core.cx.now + Duration::from_millis(50));
        settle(node);
        catch_up(node);
    }
}

fn answer_of(initial_voters: &[u64]) -> Message {
    let initial_voters = VoterSet::new(initial_voters.iter().copied().map(id).collect()).unwrap();
    let standing = FormationState::Formed(initial_voters);
    Message::Formation(crate::formation::Message::Answer { standing, names: None })
}

/// Lets a node speak as a leader for five seconds. Returns what node 1 does in response.
fn keeps_leading(node: &mut Node<KeyValue>, from: u64) -> Vec<Output> {
    let heartbeat = |_| {
        pass(node, 100);
        claim_leadership(node, from)
    };
    (0..50).flat_map(heartbeat).collect()
}

fn yields_to(member: u64) -> [(u64, Reply); 1] {
    [(1, Reply::Rejected(Rejection::YoungerCluster { member: id(member) }))]
}

#[test]
fn leader_does_not_follow_unknown_leader_and_yields_to_its_cluster() {
    let mut node = established();
    claim_leadership(&mut node, 9);
    assert!(node.core.cx.is_leader(), "it has a majority, and knows every member");
    assert_eq!(write(&mut node), [(1, Reply::Rejected(Rejection::Busy))], "that may be over in a moment");
    let told = keeps_leading(&mut node, 9);
    let is_told = |message: &&Message| matches!(message, Message::Notice { to, .. } if *to == id(9));
    assert!(messages(&told).iter().any(is_told), "{told:?}");
    let refusal = node.status().refusal;
    assert_matches!(refusal, Some(Refusal::TwoClusters { is_older: Some(true), .. }));
    assert_eq!(write(&mut node), yields_to(9));
}

#[test]
fn younger_cluster_keeps_yielding_whether_the_older_one_sends_or_not() {
    let mut node = established();
    keeps_leading(&mut node, 9);
    for _ in 0..400 {
        pass(&mut node, 100);
        claim_leadership(&mut node, 9);
        assert_eq!(write(&mut node), yields_to(9));
    }
    pass(&mut node, 120_000);
    assert_eq!(write(&mut node), yields_to(9));
}

#[test]
fn younger_cluster_changes_neither_its_policy_nor_its_members() {
    let mut node = established();
    keeps_leading(&mut node, 9);
    let revocation = Change::Revoke(Revocation::Name("billing.client".parse().unwrap()));
    let changes =
        [NodeRequest::ChangePolicy(revocation).into(), Request::ChangeMembers(vec![Step::Demote(id(2))])];
    for request in changes {
        node.handle(
            node.core.cx.now,
            Input::Request { id: RequestId::new(1), from: Caller::Operator, request },
        );
        assert_eq!(replies(settle(&mut node)), yields_to(9));
    }
}

#[test]
fn follower_adopts_the_verdict_of_its_leader() {
    let mut leader = established();
    let told = keeps_leading(&mut leader, 9);
    let verdict = |from| encoded(from, PeerMessage::OlderCluster { node: id(9), is_final: true });
    assert!(told.contains(&Output::Send { to: Peer::Node(id(2)), message: verdict(1) }), "{told:?}");

    let mut follower = start(formed(), Instant::ORIGIN);
    settle(&mut follower);
    hear(&mut follower, 2, Body::Heartbeat { commit: LogIndex::new(1), context: bytes::Bytes::new() });
    says(&mut follower, 2, verdict(2));
    let refusal = follower.status().refusal;
    assert_matches!(refusal, Some(Refusal::TwoClusters { is_older: Some(true), .. }));
}

#[test]
fn two_messages_of_a_deposed_leader_around_a_pause_are_no_evidence() {
    let mut node = established();
    for _ in 0..2 {
        claim_leadership(&mut node, 9);
        pass(&mut node, 5000);
    }
    assert_eq!((node.status().refusal, write(&mut node)), (None, vec![]));
}

#[test]
fn member_unknown_to_another_leader_reports_conflict_and_continues() {
    let mut node = established();
    let refusal = Refusal::NotTakenIn { peer: id(2), reason: String::new() };
    says(
        &mut node,
        2,
        encoded(2, PeerMessage::Notice { to: id(1), token: None, notice: Notice::Refused(refusal) }),
    );
    let refusal = node.status().refusal;
    assert_matches!(refusal, Some(Refusal::TwoClusters { is_older: Some(false), .. }));
    assert_eq!(write(&mut node), []);
}

/// What the leader of a cluster says that was led for so long.
fn time(node: u64, led_for: Duration) -> Message {
    let listing = crate::cluster_state::directory::Listing {
        address: "node9:9093".parse().unwrap(),
        token: Token::default(),
        votes: true,
    };
    let time = ClusterTime::default().after(led_for);
    encoded(node, PeerMessage::ClusterAge { time, listing, applied: Position::default() })
}

/// Encodes a message of the first process of a node.
fn encoded(from: u64, message: PeerMessage) -> Message {
    compat::message::encode(message, id(from), BootId::new(1))
}

#[test]
fn younger_of_two_clusters_with_different_founding_nodes_rejects_writes() {
    for (led_for, gives_way) in [(60, true), (0, false)] {
        let mut node = established();
        pass(&mut node, 10_000);
        let told = says(&mut node, 9, answer_of(&[8, 9]));
        let is_time =
            |message: &&Message| matches!(message, Message::Forwarded { call, .. } if call.node == id(1));
        assert!(messages(&told).iter().any(is_time), "{told:?}");
        assert_eq!(write(&mut node), [], "it is not yet known which one is older");
        catch_up(&mut node);
        says(&mut node, 9, time(9, Duration::from_secs(led_for)));
        let refusal = node.status().refusal;
        assert_matches!(refusal, Some(Refusal::TwoClusters { is_older, .. }) if is_older == Some(gives_way));
        assert_eq!(!write(&mut node).is_empty(), gives_way);
        claim_leadership(&mut node, 9);
        assert!(node.core.cx.is_leader(), "the other one's log is none of its business");
        says(&mut node, 9, answer_of(&[1, 2]));
        assert_eq!(node.status().refusal, None, "node 9 has joined this one");
    }
}

#[test]
fn leader_that_wins_only_by_its_founders_reports_the_tie() {
    let mut node = established();
    says(&mut node, 9, answer_of(&[8, 9]));
    // The last answer withdraws the report.
    for (older_by, answers) in [(1010, false), (0, true), (990, true), (1010, true), (1010, false)] {
        let time = node.core.cx.cluster_time().after(Duration::from_millis(older_by));
        let age = PeerMessage::ClusterAge {
            time,
            listing: node.core.cx.own_listing(),
            applied: Position::default(),
        };
        let outputs = says(&mut node, 9, encoded(9, age));
        let is_answer =
            |output: &Output| matches!(output, Output::Send { to: Peer::Node(to), .. } if *to == id(9));
        assert_eq!(outputs.iter().any(is_answer), answers, "{older_by} ms");
    }
}

#[test]
fn older_cluster_yields_to_lower_founders_that_report_a_tie() {
    let mut node = established();
    pass(&mut node, 2000);
    says(&mut node, 9, answer_of(&[1]));
    says(&mut node, 9, time(9, Duration::ZERO));
    assert_eq!(node.core.parts.other_clusters.check_accepts_writes(&node.core.cx), Ok(()));
    says(&mut node, 9, encoded(9, PeerMessage::EqualAges));
    assert_eq!(write(&mut node), [(1, Reply::Rejected(Rejection::YoungerCluster { member: id(9) }))]);
}

#[test]
fn follower_ignores_the_report_of_a_tie() {
    let mut node = start(formed(), Instant::ORIGIN);
    says(&mut node, 9, answer_of(&[1]));
    says(&mut node, 9, encoded(9, PeerMessage::EqualAges));
    assert_matches!(
        node.core.parts.other_clusters.foreign_nodes[&id(9)],
        ForeignNode::OtherInitialVoters(_, None)
    );
}

#[test]
fn followers_of_a_younger_cluster_with_other_founders_reject_records() {
    let mut cluster = Cluster::form(vec![KeyValue::default(); 3]);
    let leader = cluster.leader();
    let hear_stranger = |cluster: &mut Cluster<KeyValue>, message| {
        cluster.input(leader, Input::Message { from: id(9), message });
        cluster.pass(NOTICE_TTL * 3);
    };
    let rejecting = |cluster: &mut Cluster<KeyValue>| {
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let produce =
            Produce { acks: Acks::All, timeout: NOTICE_TTL, count: 1, stamp: None, records: "x".into() };
        let request = Request::Ask { partition, epoch: None, ask: PartitionRequest::Produce(produce) };
        let yields = Reply::Rejected(Rejection::YoungerCluster { member: id(9) });
        (1..=3).filter(|node| cluster.ask(*node, Caller::Client, request.clone()) == yields).count()
    };
    hear_stranger(&mut cluster, answer_of(&[8, 9]));
    hear_stranger(&mut cluster, time(9, Duration::from_secs(600)));
    assert_eq!(rejecting(&mut cluster), 3);
    hear_stranger(&mut cluster, answer_of(&[1, 2, 3]));
    assert_eq!(rejecting(&mut cluster), 0, "node 9 has joined this cluster");
}

#[test]
fn follower_introduces_its_leader_to_the_other_cluster() {
    let mut node = start(formed(), Instant::ORIGIN);
    settle(&mut node);
    let body = Body::Heartbeat { commit: LogIndex::new(1), context: bytes::Bytes::new() };
    hear(&mut node, 2, body);
    let address: crate::base::id::PeerName = "node9:9093".parse().unwrap();
    let greeting = crate::formation::Message::Greeting {
        standing: FormationState::Formed(VoterSet::new([id(9)].into()).unwrap()),
        names: None,
        address: address.clone(),
    };
    says(&mut node, 9, Message::Formation(greeting));
    let state = crate::node::LinkState::Up { node: id(9) };
    node.handle(node.core.cx.now, Input::Link { name: address.clone(), state });
    settle(&mut node);
    let outputs = says(&mut node, 9, answer_of(&[9]));
    let notice = Notice::Ask { leader: id(9), address };
    let message = encoded(1, PeerMessage::Notice { to: id(2), token: None, notice });
    assert!(outputs.contains(&Output::Send { to: Peer::Node(id(2)), message }), "{outputs:?}");
}

#[test]
fn earlier_release_drops_cluster_time_message() {
    // It compares the question's number with its own, which names itself.
    let mut node = elected(start(formed(), Instant::ORIGIN));
    let Message::Forwarded { call, reply } = time(9, Duration::ZERO) else { unreachable!() };
    node.core.parts.forwards.handle_reply(&mut node.core.cx, id(9), call, *reply);
    assert_eq!(settle(&mut node), []);
}

#[test]
fn a_malformed_message_is_no_evidence_of_another_leader() {
    let mut node = established();
    for _ in 0..50 {
        let body = Body::Heartbeat { commit: LogIndex::new(1), context: bytes::Bytes::new() };
        says(&mut node, 9, Message::Raft(RaftMessage { to: id(1), term: Term::new(0), body }));
        pass(&mut node, 100);
    }
    assert_eq!((node.status().refusal, write(&mut node)), (None, vec![]));
}

#[test]
fn refusal_by_an_older_cluster_with_other_founders_does_not_end_the_verdict() {
    let mut node = established();
    let notice = Notice::Refused(Refusal::NotTakenIn { peer: id(9), reason: String::new() });
    let refusal = encoded(9, PeerMessage::Notice { to: id(1), token: None, notice });
    for message in [refusal.clone(), answer_of(&[8, 9]), time(9, Duration::from_secs(600)), refusal] {
        says(&mut node, 9, message);
    }
    assert_eq!(write(&mut node), yields_to(9));
}

#[test]
fn node_that_has_begun_to_join_another_cluster_is_refused_until_it_has_a_new_disk() {
    let mut node = established();
    let cluster = VoterSet::new([id(8)].into()).unwrap();
    let standing = FormationState::Joining { cluster, token: Token::new(5), repairs: false };
    says(&mut node, 9, Message::Formation(crate::formation::Message::Answer { standing, names: None }));
    let refused = [5, 7].map(|token| {
        let listing = crate::cluster_state::directory::Listing {
            address: "node9:9093".parse().unwrap(),
            token: Token::new(token),
            votes: true,
        };
        let told =
            says(&mut node, 9, Message::Announce { listing, life: crate::node::Life::New, proves: None });
        messages(&told).iter().any(|it| matches!(it, Message::Notice { notice: Notice::Refused(_), .. }))
    });
    assert_eq!(refused, [true, false]);
    assert_eq!(node.status().refusal, None);
}

#[test]
fn joining_node_ignores_a_leader_with_other_founders() {
    let mut node = start(crate::node::Durable::default(), Instant::ORIGIN);
    settle(&mut node);
    says(&mut node, 8, answer_of(&[8]));
    says(&mut node, 9, answer_of(&[9]));
    let index = LogIndex::new(5);
    for from in [8, 9] {
        let notice = Notice::Noted { begins: Some(index) };
        says(&mut node, from, encoded(from, PeerMessage::Notice { to: id(1), token: None, notice }));
    }
    assert!(node.core.parts.join.is_snapshot_source(id(8), index));
}

#[test]
fn start_of_raft_keeps_what_is_known_of_a_node_that_joins_another_cluster() {
    let mut cx = leader().core.cx;
    let mut others = OtherClusters::default();
    others.foreign_nodes.insert(id(9), ForeignNode::Joining(Token::new(5)));
    others.handle_raft_started(&mut cx);
    assert!(others.check_not_joining_other_cluster(&cx, id(9), Token::new(5)).is_err());
}
