//! Administration, topics and typed requests.

use core::assert_matches;
use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::script::{Cluster, address, id};
use crate::application::kv::{Answer, Transaction};
use crate::application::state_machine::Context;
use crate::application::typed::Replicated;
use crate::application::typed::encoding::{CommandResult, QueryResult};
use crate::base::codec;
use crate::base::id::{BootId, LogIndex, Term};
use crate::client::{ClientError, PartitionError};
use crate::formation::FormationState;
use crate::node::{MemberStatus, Members, Part, RaftStatus, Rejection, Reply, Stats, Status};
use crate::partition::metadata::{Outcome, Recovery, Refusal};
use crate::partition::retention::Retention;
use crate::quic::client::access::AccessError;
use crate::quic::client::partition_manager::{NewTopic, TopicChanges};
use crate::quic::client::tokens::TokenError;
use crate::raft::{Indexes, Position, Role};

fn ordered(answer: Result<Outcome, Refusal>) -> Reply {
    Reply::Ordered { at: Position::default(), answer: Box::new(answer) }
}

fn done(answer: &impl Serialize) -> Reply {
    Reply::Done { at: Position::default(), answer: codec::encode(answer).into() }
}

fn answer(answer: &impl Serialize) -> Reply {
    Reply::Answer { applied: LogIndex::default(), answer: codec::encode(answer).into() }
}

#[tokio::test(start_paused = true)]
async fn raising_the_feature_level_retries_temporary_refusals_until_the_timeout() {
    let cluster = Cluster::at_level(2);
    let client = cluster.client();
    let unreported = ordered(Err(Refusal::NodeLacksFeatures { node: id(2), features: 0, level: 3 }));
    let stale = ordered(Err(Refusal::FeatureLevel { current: 2 }));
    for refusal in [Reply::Rejected(Rejection::Unregistered(id(2))), unreported, stale] {
        cluster.replies([refusal.clone(), ordered(Ok(Outcome::Changed))]);
        assert_eq!(client.raise_feature_level_to(3).await, Ok(()), "{refusal:?}");
        cluster.replies([refusal]);
        assert_matches!(client.raise_feature_level_to(3).await, Err(ClientError::NotUpgraded(_)));
        assert_eq!(client.raise_feature_level_to(2).await, Ok(()), "this level is in effect");
    }
}

#[tokio::test(start_paused = true)]
async fn raising_the_feature_level_stays_unknown_until_an_answer_settles_it() {
    let raise = async |replies: &[Reply]| {
        Cluster::at_level(2).replies(replies.to_vec()).client().raise_feature_level().await
    };
    let forbidden = || Reply::Rejected(Rejection::Forbidden);
    let unregistered = Reply::Rejected(Rejection::Unregistered(id(2)));
    assert_matches!(raise(&[forbidden()]).await, Err(ClientError::NotUpgraded(_)));
    assert_matches!(raise(&[Reply::Unknown]).await, Err(ClientError::Unknown(_)));
    assert_matches!(raise(&[Reply::Unknown, forbidden()]).await, Err(ClientError::Unknown(_)));
    assert_matches!(raise(&[Reply::Unknown, unregistered]).await, Err(ClientError::NotUpgraded(_)));
    assert_eq!(raise(&[Reply::Unknown, forbidden(), ordered(Ok(Outcome::Same))]).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn attempt_lost_at_the_deadline_does_not_hide_why_the_level_cannot_be_raised() {
    let cluster = Cluster::at_level(2);
    let unregistered = || [Reply::Rejected(Rejection::Unregistered(id(2)))];
    let client = cluster.replies(unregistered()).client();
    let lose_attempts_around_the_deadline = async {
        let second = Duration::from_secs(1);
        sleep(client.request_timeout().saturating_sub(second)).await;
        cluster.replies([Reply::Unknown]);
        sleep(second * 2).await;
        cluster.replies(unregistered());
    };
    let (result, ()) = tokio::join!(client.raise_feature_level(), lose_attempts_around_the_deadline);
    assert_matches!(result, Err(ClientError::NotUpgraded(_)));
}

#[tokio::test(start_paused = true)]
async fn learner_cannot_be_stopped_if_the_leader_applies_its_promotion_during_the_call() {
    let list = |part| {
        let matched = Some(LogIndex::default());
        let member = |node, part| MemberStatus { node: id(node), part, address: None, matched, silent: None };
        let leader = MemberStatus { address: Some(address(id(1))), ..member(1, Part::Voter) };
        let members = vec![leader, member(2, part)];
        let (suspended, removed) = Default::default();
        Reply::Members(Box::new(Members {
            leader: Some(id(1)),
            is_joint: false,
            members,
            suspended,
            removed,
        }))
    };
    let Reply::Members(mut joint) = list(Part::Learner) else { unreachable!() };
    joint.is_joint = true;
    for (later, can_stop) in
        [(list(Part::Learner), true), (list(Part::Voter), false), (Reply::Members(joint), false)]
    {
        // Without a report of the leader's health, the client takes its readiness from the status.
        let empty = || Reply::Answer { applied: LogIndex::default(), answer: Bytes::new() };
        let replies = [list(Part::Learner), status_of_lagging_leader(), empty(), empty(), later];
        let client = Cluster::default().replies(replies).client();
        let health = client.cluster_health().await.unwrap();
        assert_eq!(health.members[1].stop_obstacle.is_none(), can_stop);
    }
}

fn status_of_lagging_leader() -> Reply {
    let node = id(1);
    let last = LogIndex::new(2);
    let raft = RaftStatus {
        role: Role::Leader,
        term: Term::new(1),
        leader: Some(node),
        indexes: Indexes { last, persisted: last, commit: last, applied: LogIndex::new(1) },
        voters: vec![node],
        learners: vec![id(2)],
    };
    Reply::Status(Box::new(Status {
        node,
        address: address(node),
        boot: BootId::new(1),
        formation: FormationState::default(),
        refusal: None,
        raft: Some(raft),
        peers: Vec::new(),
        gossip: None,
        stats: Stats::default(),
        halted: None,
    }))
}

#[tokio::test(start_paused = true)]
async fn view_of_a_follower_is_returned_after_the_timeout_but_proves_no_leader() {
    let (members, suspended, removed) = Default::default();
    let view = Members { leader: Some(id(1)), is_joint: false, members, suspended, removed };
    let client = Cluster::default().replies([Reply::Members(Box::new(view.clone()))]).client();
    assert_eq!(client.members().await, Ok(view));
    assert_eq!(client.cluster_health().await.unwrap().leader, None);
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_fails_if_another_voter_takes_over() {
    let leader = MemberStatus {
        node: id(1),
        part: Part::Voter,
        address: None,
        matched: Some(LogIndex::new(1)),
        silent: None,
    };
    let (suspended, removed) = Default::default();
    let members = Members { leader: Some(id(1)), is_joint: false, members: vec![leader], suspended, removed };
    let replies = [Reply::Members(Box::new(members)), Reply::HandedOver { leader: Some(id(3)) }];
    let result = Cluster::default().replies(replies).client().transfer_leadership(Some(id(2))).await;
    assert_eq!(result, Err(ClientError::Unknown("node 3 leads instead of node 2".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn closed_operation_is_unknown_once_a_nested_one_has_written() {
    let client = Cluster::default().replies([done(&())]).client();
    let idle = client.begin_compound_operation().await.unwrap();
    let outer = client.begin_compound_operation().await.unwrap();
    outer.begin_compound_operation().await.unwrap().propose(Bytes::from("command")).await.unwrap();
    client.close();
    assert_eq!(idle.members().await, Err(ClientError::Closed));
    assert_matches!(outer.members().await, Err(ClientError::Unknown(_)));
}

#[tokio::test(start_paused = true)]
async fn reply_of_another_kind_is_not_taken_for_an_earlier_release() {
    let client = Cluster::default().replies([Reply::Expired]).client();
    let unexpected = ClientError::unexpected_answer(&Reply::Expired);
    assert_eq!(client.policy().await.err(), Some(AccessError::Client(unexpected.clone())));
    assert_matches!(client.tokens().await, Err(TokenError::Client(error)) if error == unexpected);
    assert_eq!(client.own_grants().await, Err(unexpected));
}

#[tokio::test(start_paused = true)]
async fn stale_topic_command_succeeds_only_if_its_change_is_in_effect() {
    let cluster = Cluster::at_level(6);
    let manager = cluster.manager().await;
    let none = TopicChanges::default();
    cluster.replies([ordered(Err(Refusal::TopicVersionStale { current: 9 }))]);
    for (changes, is_made) in [
        (TopicChanges { min_in_sync: Some(2), ..none }, true),
        (TopicChanges { recovery: Some(Recovery::Unclean), ..none }, false),
        (TopicChanges { retention: Some(Retention { bytes: Some(1), seconds: None }), ..none }, false),
    ] {
        assert_eq!(manager.configure_topic("t", changes).await.is_ok(), is_made, "{changes:?}");
    }
    let stale = Refusal::PartitionCountStale { current: 3 };
    cluster.replies([ordered(Err(stale.clone()))]);
    assert_eq!(manager.add_partitions("t", 2).await, Ok(()));
    assert_eq!(manager.add_partitions("t", 1).await, Err(stale.into()));
    let topic = manager.with_metadata(|metadata| metadata.topic_named("t").unwrap().0);
    cluster.replies([ordered(Err(Refusal::TopicExists(topic)))]);
    assert_eq!(manager.create_topic(NewTopic::new("t", 1)).await, Ok(topic));
}

#[tokio::test(start_paused = true)]
async fn outdated_copy_does_not_turn_a_refusal_into_success() {
    let cluster = Cluster::at_level(6);
    let manager = cluster.manager().await;
    let at = Position { index: LogIndex::new(1_000_000), ..Position::default() };
    let stale = Refusal::TopicVersionStale { current: 9 };
    cluster.replies([Reply::Ordered { at, answer: Box::new(Err(stale)) }]);
    let changes = TopicChanges { min_in_sync: Some(2), ..TopicChanges::default() };
    let configured = manager.configure_topic("t", changes).await;
    assert_matches!(configured, Err(PartitionError::Client(ClientError::Unknown(_))));
    let exists = Refusal::TopicExists(manager.with_metadata(|metadata| metadata.topic_named("t").unwrap().0));
    cluster.replies([Reply::Ordered { at, answer: Box::new(Err(exists)) }]);
    let created = manager.create_topic(NewTopic::new("t", 1)).await;
    assert_matches!(created, Err(PartitionError::Client(ClientError::Unknown(_))));
}

#[tokio::test(start_paused = true)]
async fn assignment_to_an_inactive_node_is_planned_at_most_five_times() {
    let refusal = Refusal::NodeIsNotActive(id(2));
    for (refusals, expected) in [(4, Ok(())), (5, Err(PartitionError::Refused(refusal.clone())))] {
        let mut replies = vec![ordered(Err(refusal.clone())); refusals];
        replies.push(ordered(Ok(Outcome::Changed)));
        let manager = Cluster::at_level(6).replies(replies).manager().await;
        assert_eq!(manager.add_partitions("t", 1).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_is_resent_only_if_the_leader_could_not_decode_it() {
    let transact = async |first: Answer| {
        let replies = [done(&first), ordered(Ok(Outcome::Same)), done(&Answer::Malformed)];
        Cluster::default().replies(replies).client().transact(&Transaction::new()).await
    };
    assert_matches!(transact(Answer::Malformed).await, Err(ClientError::NotUpgraded(_)));
    assert_matches!(transact(Answer::Stored).await, Err(ClientError::Answer(_)));
}

#[derive(Clone, Deserialize, Serialize)]
struct Echo;

impl Replicated for Echo {
    type Command = u8;
    type Answer = u8;
    type Query = u8;
    type Reply = u8;

    fn apply(&mut self, _: &Context, command: u8) -> u8 {
        command
    }

    fn query(&self, query: u8) -> u8 {
        query
    }
}

#[tokio::test(start_paused = true)]
async fn typed_command_waits_for_its_version_until_the_timeout() {
    let apply = async |replies: &[Reply]| {
        Cluster::default().replies(replies.to_vec()).client().typed::<Echo>().apply(&7).await
    };
    let upgrade = [done(&CommandResult::<u8>::NoMachine), answer(&()), done(&CommandResult::Answer(7_u8))];
    assert_eq!(apply(&upgrade).await, Ok(7));
    let too_low = ClientError::VersionTooLow { needed: 1, in_force: 0 };
    assert_eq!(apply(&[done(&CommandResult::<u8>::TooEarly(0))]).await, Err(too_low));
}

/// The key-value store encodes a missing key like a plain reply of zero.
#[tokio::test(start_paused = true)]
async fn plain_reply_is_accepted_only_for_a_query_without_a_mode() {
    let query = async |replies: &[Reply]| {
        Cluster::default().replies(replies.to_vec()).client().typed::<Echo>().query(&0).await
    };
    assert_eq!(query(&[answer(&()), answer(&QueryResult::Plain(0_u8))]).await, Ok(0));
    for (replies, expected) in [
        (vec![answer(&Answer::Value(None))], "only the key-value store"),
        (vec![answer(&())], "cannot decode this query"),
        (vec![answer(&99_u8)], "the reply cannot be decoded"),
        (vec![answer(&()), answer(&99_u8)], "the reply cannot be decoded"),
    ] {
        let error = query(&replies).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
