//! Tokens, admissions and the replacement of members, on whole nodes in memory.

use core::assert_matches;

use crypto::signature::{Ed25519KeyPair, KeyPair as _};

use super::*;
use crate::application::kv::KeyValue;
use crate::base::features::{ADMISSION_UPDATES, JOIN_TOKENS};
use crate::base::time::Instant;
use crate::cluster_state::enrollment::token_id;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::Proposal;
use crate::node::context::LeadershipStart;
use crate::node::protocol::request::NodeRequest;
use crate::node::tests::cluster::{Cluster, id};
use crate::node::tests::{catch_up, elected, formed_at, settle, start, start_with_replicas};
use crate::node::{Caller, Lane, Limits, Node, NotReady, Request};
use crate::partition::metadata::{Command, Recovery, TopicSpec};
use crate::partition::records::{Record, encode};
use crate::partition::replica::io::Acks;
use crate::partition::replicas::io::{PartitionRequest, Produce};
use crate::partition::retention::Retention;
use crate::raft::{self, Step};

const SECOND: Duration = Duration::from_secs(1);

fn token_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
}

fn token() -> [u8; 32] {
    token_key().public_key().as_ref().try_into().unwrap()
}

fn order(cluster: &mut Cluster<KeyValue>, order: &EnrollmentRequest) -> EnrollmentResponse {
    loop {
        let request = NodeRequest::Enroll(order.clone()).into();
        match cluster.ask(cluster.leader(), Caller::Operator, request).decode_node_reply().expect("an answer")
        {
            EnrollmentResponse::Pending => cluster.pass(SECOND / 100),
            answer @ (EnrollmentResponse::Done
            | EnrollmentResponse::Refused(_)
            | EnrollmentResponse::Admitted(..)
            | EnrollmentResponse::Tokens(_)
            | EnrollmentResponse::Uncertified(_)
            | EnrollmentResponse::Preview(_)
            | EnrollmentResponse::NeedsProof) => return answer,
        }
    }
}

fn create() -> EnrollmentRequest {
    EnrollmentRequest::Change(Change::Create {
        key: token(),
        authority: [0; 20],
        uses: 2,
        lifetime: SECOND * 100,
    })
}

fn with_token() -> Cluster<KeyValue> {
    let mut cluster = Cluster::form(vec![KeyValue::default(); 3]);
    assert_eq!(order(&mut cluster, &create()), EnrollmentResponse::Done);
    cluster
}

/// Returns the ID of the newcomer with this key, at the address of this node.
fn admit(cluster: &mut Cluster<KeyValue>, key: u8, at: u64) -> Result<u64, EnrollmentResponse> {
    let address = format!("node{at}:9093").parse().unwrap();
    let newcomer = JoiningNode { token: token(), key: [key; 32], address, replaces: None };
    let proof = token_key().sign(&newcomer.message_to_sign()).as_ref().to_vec();
    let answer = order(cluster, &EnrollmentRequest::AdmitProved(newcomer, proof));
    if let EnrollmentResponse::Admitted(node, ..) = answer { Ok(node.value()) } else { Err(answer) }
}

fn refused(reason: fn(String) -> JoinRefusal) -> Result<u64, EnrollmentResponse> {
    Err(EnrollmentResponse::Refused(reason(token_id(&token()))))
}

#[test]
fn each_key_consumes_one_token_use_and_gets_one_unused_id() {
    let mut cluster = with_token();
    cluster.start(9, KeyValue::default()).unwrap();
    cluster.pass(SECOND * 5);
    let removal = Request::ChangeMembers(vec![Step::Remove(NodeId::new(9).unwrap())]);
    cluster.ask(cluster.leader(), Caller::Operator, removal);
    let ids = [1, 1, 2, 3, 2].map(|key| admit(&mut cluster, key, 20));
    assert_eq!(ids, [Ok(10), Ok(10), Ok(11), refused(JoinRefusal::UsedUp), Ok(11)]);
    let state = &cluster.nodes[&1].core.cx.cluster_state;
    assert_eq!(ClusterState::restore(&state.snapshot(b"")).unwrap().0, *state);
}

#[test]
fn a_newcomer_gets_no_revoked_id() {
    let mut cluster = with_token();
    let revocation = crate::application::access::Revocation::Name("node-4".parse().unwrap());
    let request = NodeRequest::ChangePolicy(crate::application::access::Change::Revoke(revocation)).into();
    cluster.ask(cluster.leader(), Caller::Operator, request);
    assert_eq!(admit(&mut cluster, 1, 20), Ok(5));
}

#[test]
fn a_token_stays_expired_after_a_restart_of_all_nodes() {
    let mut cluster = with_token();
    cluster.pass(SECOND * 101);
    for node in 1..=3 {
        drop(cluster.stop(node));
    }
    for node in 1..=3 {
        cluster.start(node, KeyValue::default()).unwrap();
    }
    cluster.pass(SECOND * 5);
    assert_eq!(admit(&mut cluster, 1, 4), refused(JoinRefusal::Expired));
}

#[test]
fn only_an_operator_creates_tokens() {
    let mut cluster = Cluster::form(vec![KeyValue::default()]);
    for caller in [Caller::Client, Caller::Node(NodeId::new(1).unwrap())] {
        let request = NodeRequest::Enroll(create()).into();
        assert_eq!(cluster.ask(1, caller, request), Reply::Rejected(Rejection::Forbidden));
    }
}

#[test]
fn member_is_replaced_only_after_silence_timeout() {
    let mut cluster = with_token();
    let former = NodeId::new(if cluster.leader() == 3 { 2 } else { 3 }).unwrap();
    assert_eq!(
        admit(&mut cluster, 1, former.value()),
        Err(EnrollmentResponse::Refused(JoinRefusal::StillAnswers(former)))
    );
    cluster.stop(former.value());
    cluster.pass(SECOND * 3);
    assert_eq!(admit(&mut cluster, 1, former.value()), Ok(4));
    cluster.start(4, KeyValue::default()).unwrap();
    cluster.pass(retirement_delay() / 2);
    assert_eq!(voters(&cluster), [1, 2, 3], "a fourth voter would raise the quorum while one is dead");
    assert_eq!(cluster.nodes[&4].health().ready, Err(NotReady::PredecessorVotes(former)));
    cluster.pass(retirement_delay());
    assert_eq!(cluster.nodes[&4].health().ready, Ok(()));
    assert!(voters(&cluster).contains(&4));
    assert!(cluster.nodes[&1].membership().unwrap().removed().contains(&former));
    assert!(cluster.nodes[&1].core.cx.cluster_state.enrollment().admissions.is_empty());
}

fn voters(cluster: &Cluster<KeyValue>) -> Vec<u64> {
    cluster.nodes[&cluster.leader()].membership().unwrap().voters().iter().map(|node| node.value()).collect()
}

/// Stops a follower other than node 1, and admits node 4 in its place. Returns the follower.
fn lose_a_follower(cluster: &mut Cluster<KeyValue>) -> u64 {
    let former = if cluster.leader() == 3 { 2 } else { 3 };
    cluster.stop(former);
    cluster.pass(SECOND * 3);
    assert_eq!(admit(cluster, 1, former), Ok(4));
    former
}

fn pending(cluster: &Cluster<KeyValue>) -> Vec<String> {
    cluster.nodes[&cluster.leader()].health().pending_joins.iter().map(ToString::to_string).collect()
}

#[test]
fn admission_is_corrected_until_its_node_has_started() {
    let mut cluster = with_token();
    let address = "node7:9093".parse().unwrap();
    let replaces = Some(id(33));
    let preview = EnrollmentRequest::Preview(JoiningNode { token: token(), key: [1; 32], address, replaces });
    assert_eq!(order(&mut cluster, &preview), EnrollmentResponse::Refused(JoinRefusal::NoSuchNode(id(33))));
    assert_eq!(admit(&mut cluster, 1, 7), Ok(4));
    let former = lose_a_follower(&mut cluster);
    let expected = format!("node 4 at node{former}:9093, replacing node {former}, waits for its certificate");
    assert_eq!(pending(&cluster), [expected]);
    cluster.start(4, KeyValue::default()).unwrap();
    cluster.pass(SECOND * 5);
    assert_eq!(admit(&mut cluster, 1, 7), Err(EnrollmentResponse::Refused(JoinRefusal::KeyUsed(id(4)))));
    cluster.pass(retirement_delay() * 2);
    assert_eq!((voters(&cluster), pending(&cluster)), (vec![1, 5 - former, 4], vec![]));
}

#[test]
fn losing_joining_node_keeps_quorum_and_next_one_replaces_both() {
    let mut cluster = with_token();
    let former = lose_a_follower(&mut cluster);
    cluster.start(4, KeyValue::default()).unwrap();
    cluster.pass(retirement_delay() / 3);
    cluster.stop(4);
    cluster.pass(retirement_delay() * 2);
    cluster.execute("two of three voters are up");
    assert_eq!(admit(&mut cluster, 2, 4), Ok(5));
    cluster.start(5, KeyValue::default()).unwrap();
    for _ in 0..200 {
        cluster.pass(SECOND / 10);
        assert_eq!(voters(&cluster).len(), 3);
    }
    assert_eq!(voters(&cluster), [1, 5 - former, 5]);
    assert_eq!(*cluster.nodes[&5].membership().unwrap().removed(), BTreeSet::from([id(former), id(4)]));
    assert_eq!(cluster.nodes[&5].health().ready, Ok(()));
}

#[test]
fn joining_node_becomes_ready_if_predecessor_returns_permanently() {
    let mut cluster = with_token();
    let former = lose_a_follower(&mut cluster);
    cluster.start(4, KeyValue::default()).unwrap();
    cluster.start(former, KeyValue::default()).unwrap();
    cluster.pass(retirement_delay() / 2);
    assert_eq!(voters(&cluster), [1, 2, 3], "it may fail again");
    cluster.pass(retirement_delay());
    assert_eq!((voters(&cluster), cluster.nodes[&4].health().ready), (vec![1, 2, 3, 4], Ok(())));
}

#[test]
fn joining_node_becomes_ready_if_predecessor_returns_as_learner() {
    let mut cluster = with_replicas();
    let former = lose_a_follower(&mut cluster);
    cluster.ask(cluster.leader(), Caller::Operator, Request::ChangeMembers(vec![Step::Demote(id(former))]));
    for node in [former, 4] {
        start_with_replicas(&mut cluster, node);
    }
    cluster.pass(retirement_delay() * 2);
    assert_eq!(cluster.nodes[&4].health().ready, Ok(()));
    assert!(cluster.nodes[&4].core.cx.cluster_state.enrollment().admissions.is_empty());
}

fn create_topic(cluster: &mut Cluster<KeyValue>, name: &str, nodes: &[u64]) {
    let name = name.to_owned();
    let retention = Retention::default();
    let replicas = u16::try_from(nodes.len()).unwrap();
    let spec =
        TopicSpec { name, replicas, min_in_sync: replicas.min(2), recovery: Recovery::Manual, retention };
    let topic = Command::CreateTopic { spec, assignments: vec![nodes.iter().copied().map(id).collect()] };
    cluster.ask(cluster.leader(), Caller::Operator, Request::Propose(Proposal::Metadata(Box::new(topic))));
}

/// Three nodes with a token, and with a replica of the topic `orders` each, which has one record.
fn with_replicas() -> Cluster<KeyValue> {
    let mut cluster = Cluster::new(3, Limits::default(), ());
    for node in 1..=3 {
        start_with_replicas(&mut cluster, node);
    }
    cluster.pass(SECOND * 15);
    create_topic(&mut cluster, "orders", &[1, 2, 3]);
    let (partition, _) = cluster.nodes[&cluster.leader()].metadata().all_partitions().next().unwrap();
    let records = encode(&[Record { key: None, value: "tea".into() }]);
    let produce = Produce { acks: Acks::All, timeout: retirement_delay(), count: 1, stamp: None, records };
    let ask = PartitionRequest::Produce(produce);
    cluster.pass(SECOND);
    let reply = cluster.ask(1, Caller::Client, Request::Ask { partition, epoch: None, ask });
    assert_matches!(reply, Reply::Told(Ok(_)));
    assert_eq!(order(&mut cluster, &create()), EnrollmentResponse::Done);
    cluster
}

/// Starts node 4, and checks that it alone is unready until it has taken over the replica of `orders`.
fn assert_takes_over(cluster: &mut Cluster<KeyValue>, former: u64) {
    start_with_replicas(cluster, 4);
    cluster.loses = Box::new(|to, message| to == 4 && message.lane() == Lane::Records);
    cluster.pass(retirement_delay() * 2);
    assert!(voters(cluster).contains(&4));
    let readiness: Vec<_> = cluster.nodes.values().map(|node| node.health().ready).collect();
    assert_eq!(readiness, [Ok(()), Ok(()), Err(NotReady::TakingOver(id(former)))]);
    cluster.loses = Box::new(|_, _| false);
    cluster.pass(retirement_delay());
    assert_eq!(cluster.nodes[&4].health().ready, Ok(()));
    let mut partitions = cluster.nodes[&4].metadata().all_partitions();
    assert_eq!(partitions.next().unwrap().1.in_sync, [id(1), id(5 - former), id(4)]);
}

#[test]
fn joining_node_is_not_ready_until_it_has_predecessors_replicas() {
    let mut cluster = with_replicas();
    let former = lose_a_follower(&mut cluster);
    assert_takes_over(&mut cluster, former);
}

#[test]
fn predecessor_with_only_copy_of_a_partition_loses_its_other_replicas() {
    let mut cluster = with_replicas();
    let former = if cluster.leader() == 3 { 2 } else { 3 };
    create_topic(&mut cluster, "scratch", &[former]);
    assert_eq!(lose_a_follower(&mut cluster), former);
    assert_takes_over(&mut cluster, former);
    assert!(cluster.nodes[&4].membership().unwrap().learners().contains(&id(former)));
}

#[test]
fn node_with_only_copy_of_a_partition_is_removed_only_while_it_is_down() {
    let mut cluster = with_replicas();
    let holder = if cluster.leader() == 3 { 2 } else { 3 };
    create_topic(&mut cluster, "scratch", &[holder]);
    let removal = Request::ChangeMembers(vec![Step::Remove(id(holder))]);
    for caller in [Caller::Operator, Caller::Node(id(holder))] {
        let reply = cluster.ask(cluster.leader(), caller, removal.clone());
        let Reply::Rejected(Rejection::OnlyCopy(reason)) = reply else { panic!("{reply:?}") };
        assert!(reason.contains("partition 0 of topic \"scratch\""), "{reason}");
    }
    cluster.stop(holder);
    cluster.pass(SECOND * 3);
    cluster.ask(cluster.leader(), Caller::Operator, removal);
    assert!(cluster.nodes[&1].membership().unwrap().removed().contains(&id(holder)));
}

#[test]
fn copy_on_a_node_that_leaves_too_or_is_down_does_not_count() {
    let mut cluster = with_replicas();
    start_with_replicas(&mut cluster, 4);
    cluster.pass(SECOND * 15);
    let others: Vec<u64> = (1..=3).filter(|node| *node != cluster.leader()).collect();
    create_topic(&mut cluster, "pair", &others);
    let assert_is_refused = |cluster: &mut Cluster<KeyValue>, nodes: &[u64]| {
        let removal = Request::ChangeMembers(nodes.iter().map(|node| Step::Remove(id(*node))).collect());
        let reply = cluster.ask(cluster.leader(), Caller::Operator, removal);
        assert_matches!(reply, Reply::Rejected(Rejection::OnlyCopy(_)));
    };
    assert_is_refused(&mut cluster, &others);
    cluster.stop(others[0]);
    cluster.pass(SECOND * 20);
    assert_is_refused(&mut cluster, &others[1..]);
}

#[test]
fn standby_takes_only_the_vote_of_a_node_with_only_copy_of_a_partition() {
    let mut cluster = Cluster::new(3, Limits { replace_after: SECOND * 10, ..Limits::default() }, ());
    for node in 1..=4 {
        start_with_replicas(&mut cluster, node);
    }
    cluster.pass(SECOND * 15);
    cluster.ask(cluster.leader(), Caller::Operator, Request::ChangeMembers(vec![Step::Demote(id(4))]));
    let holder = if cluster.leader() == 3 { 2 } else { 3 };
    create_topic(&mut cluster, "scratch", &[holder]);
    cluster.stop(holder);
    cluster.pass(SECOND * 30);
    assert!(voters(&cluster).contains(&4));
    assert!(cluster.nodes[&1].membership().unwrap().learners().contains(&id(holder)));
}

#[test]
fn the_newest_member_is_not_ready_until_it_has_the_replicas_of_a_removed_one() {
    let mut cluster = with_replicas();
    let former = if cluster.leader() == 3 { 2 } else { 3 };
    cluster.stop(former);
    cluster.ask(cluster.leader(), Caller::Operator, Request::ChangeMembers(vec![Step::Remove(id(former))]));
    cluster.pass(retirement_delay());
    for node in cluster.nodes.values() {
        assert_eq!(node.health().ready, Ok(()));
    }
    assert_takes_over(&mut cluster, former);
}

#[test]
fn the_leader_checks_the_proof_of_the_token_itself() {
    let mut cluster = with_token();
    let newcomer = |key| JoiningNode {
        token: token(),
        key: [key; 32],
        address: "node9:9093".parse().unwrap(),
        replaces: None,
    };
    assert_eq!(order(&mut cluster, &EnrollmentRequest::Admit(newcomer(1))), EnrollmentResponse::NeedsProof);
    let of_another = token_key().sign(&newcomer(2).message_to_sign()).as_ref().to_vec();
    for proof in [Vec::new(), vec![0; 64], of_another] {
        assert_eq!(
            order(&mut cluster, &EnrollmentRequest::AdmitProved(newcomer(1), proof)),
            EnrollmentResponse::Refused(JoinRefusal::Forged)
        );
    }
    assert!(cluster.nodes[&1].core.cx.cluster_state.enrollment().admissions.is_empty());
}

#[test]
fn suspended_predecessor_is_removed_without_waiting_and_before_its_successor_is_ready() {
    let mut cluster = with_token();
    let former = id(lose_a_follower(&mut cluster));
    let leader = cluster.leader();
    let change = raft::Change::one(Step::Suspend(former));
    cluster.nodes.get_mut(&leader).unwrap().core.cx.handle_raft(raft::Input::Change { id: None, change });
    cluster.execute("commits the suspension");
    cluster.start(4, KeyValue::default()).unwrap();
    let mut reasons = Vec::new();
    while let Err(reason) = cluster.nodes[&4].health().ready {
        assert!(reasons.len() < 1000, "{reason}");
        reasons.push(reason);
        cluster.pass(SECOND / 100);
    }
    assert!(reasons.contains(&NotReady::PredecessorVotes(former)), "{reasons:?}");
    assert!(cluster.nodes[&4].membership().unwrap().removed().contains(&former));
}

fn successor_of(former: u8) -> JoiningNode {
    let address = "node9:9093".parse().unwrap();
    JoiningNode { token: token(), key: [former; 32], address, replaces: Some(id(former.into())) }
}

fn commit(node: &mut Node<KeyValue>) {
    settle(node);
    catch_up(node);
}

#[test]
fn next_node_at_the_address_of_a_lost_joining_node_replaces_its_unlisted_predecessor() {
    let node = leader_with_admission(ADMISSION_UPDATES);
    assert_eq!(node.core.cx.address_of(id(2)), None);
    let next = JoiningNode { key: [9; 32], replaces: None, ..successor_of(2) };
    assert_eq!(replaced_members(&node.core.cx, &next), BTreeSet::from([id(2)]));
    let naming_another = JoiningNode { replaces: Some(id(1)), ..next.clone() };
    assert_eq!(replaced_members(&node.core.cx, &naming_another), BTreeSet::from([id(1)]));
    let elsewhere = JoiningNode { address: "node8:9093".parse().unwrap(), ..next };
    assert_eq!(replaced_members(&node.core.cx, &elsewhere), BTreeSet::new());
}

/// Node 1 of two, which leads at this feature level and has admitted node 3 in place of node 2.
fn leader_with_admission(level: u16) -> Node<KeyValue> {
    let mut node = elected(start(formed_at(level), Instant::ORIGIN));
    let EnrollmentRequest::Change(creation) = create() else { unreachable!() };
    for change in [creation, Change::Admit(id(3), successor_of(2))] {
        append_enrollment_change(&mut node.core.cx, change).unwrap();
        commit(&mut node);
    }
    node
}

/// Reviews the admissions every hour for two days of cluster time, in which no member is steady.
fn review_for_two_days(node: &mut Node<KeyValue>) {
    for _ in 0..48 {
        node.core.cx.leadership_start = Some(LeadershipStart {
            at: node.core.cx.now,
            cluster_time: node.core.cx.cluster_time().after(SECOND * 3600),
        });
        review_enrollment(&mut node.core.cx, &BTreeSet::new());
        commit(node);
    }
}

#[test]
fn admission_with_a_missing_predecessor_is_prolonged_if_the_feature_level_allows_it() {
    for (level, open) in [(JOIN_TOKENS, 0), (ADMISSION_UPDATES, 1)] {
        let mut node = leader_with_admission(level);
        review_for_two_days(&mut node);
        assert_eq!(pending_joins(&node.core.cx).len(), open, "level {level}");
    }
}

#[test]
fn admission_that_cannot_be_amended_is_repeated_only_with_the_same_predecessor() {
    let node = leader_with_admission(JOIN_TOKENS);
    let former = ReplacedMember { node: id(2), votes: true, rack: None };
    assert_eq!(
        preview_admission(&node.core.cx, &successor_of(2)),
        Ok(EnrollmentResponse::Preview(Some(former)))
    );
    let corrected = JoiningNode { replaces: Some(id(1)), ..successor_of(2) };
    assert_eq!(preview_admission(&node.core.cx, &corrected), Err(JoinRefusal::NotCorrectable(id(3))));
}

#[test]
fn admission_of_a_removed_node_is_prolonged_only_for_its_successor() {
    for has_successor in [false, true] {
        let mut node = leader_with_admission(ADMISSION_UPDATES);
        if has_successor {
            append_enrollment_change(&mut node.core.cx, Change::Admit(id(4), successor_of(3))).unwrap();
        }
        for step in [Step::AddLearner(id(3)), Step::Remove(id(3))] {
            node.core.cx.handle_raft(raft::Input::Change { id: None, change: raft::Change::one(step) });
            commit(&mut node);
        }
        review_for_two_days(&mut node);
        let enrollment = node.core.cx.cluster_state.enrollment();
        assert_eq!(enrollment.predecessors(id(4)).last(), has_successor.then_some(id(2)));
        assert_eq!(enrollment.admissions.contains_key(&id(3)), has_successor);
    }
}

#[test]
fn successor_inherits_the_vote_of_a_promoted_standby() {
    let mut node = leader_with_admission(ADMISSION_UPDATES);
    let mut listing = node.core.cx.own_listing();
    listing.votes = false;
    crate::node::membership::join::append_listing_if_changed(&mut node.core.cx, id(2), listing);
    commit(&mut node);
    let former = ReplacedMember { node: id(2), votes: true, rack: None };
    assert_eq!(
        preview_admission(&node.core.cx, &successor_of(2)),
        Ok(EnrollmentResponse::Preview(Some(former)))
    );
}
