//! Changes of the policy on whole nodes in memory: their order in the log, restarts, snapshots and recovery.
#![expect(clippy::wildcard_enum_match_arm, reason = "a test looks for a few replies and messages")]

use core::assert_matches;
use core::time::Duration;

use bytes::Bytes;

use super::*;
use crate::application::access::{
    Access, Authorizer, CertificateId, Grant, PolicyError, Resource, Revocation,
};
use crate::application::kv::{Command, KeyValue};
use crate::application::state_machine::{Context, QueryContext, RestoreError, StateMachine};
use crate::base::id::RequestId;
use crate::base::machine::Machine as _;
use crate::base::time::Instant;
use crate::cluster_state::session::{Proposal, Release, Termination, Ticket};
use crate::node::protocol::request::NodeRequest;
use crate::node::tests as single;
use crate::node::tests::cluster::{Cluster, id};
use crate::node::{Input, Limits, Message, Rejection, Reply, Request};

const SECOND: Duration = Duration::from_secs(1);

fn sender(name: &str) -> Sender {
    Sender::new(name.parse().unwrap(), Some(CertificateId::from([name.as_bytes()[0]; 16])))
}

fn ask<S: StateMachine>(
    cluster: &mut Cluster<S>,
    node: u64,
    name: &str,
    request: impl Into<Request>,
) -> Reply {
    cluster.input(node, Input::sender(sender(name)));
    cluster.ask(node, sender(name).principal.role(), request.into())
}

fn change<S: StateMachine>(cluster: &mut Cluster<S>, by: &str, change: Change) -> Result<(), PolicyError> {
    let reply = ask(cluster, cluster.leader(), by, NodeRequest::ChangePolicy(change));
    if let Some(error) = reply.decode_node_reply() {
        return Err(error);
    }
    assert_matches!(reply, Reply::Done { .. });
    Ok(())
}

fn revoke(name: &str) -> Change {
    Change::Revoke(Revocation::Name(name.parse().unwrap()))
}

fn restrict(name: &str, prefix: &str) -> Change {
    Change::Restrict(name.parse().unwrap(), Grant::all(Access::Write, prefix))
}

fn put(key: &'static str) -> Request {
    Request::Propose(Proposal::Command(Command::Put { key: key.into(), value: "value".into() }.encode()))
}

fn is_denied(reply: &Reply) -> bool {
    matches!(reply, Reply::Rejected(Rejection::Denied(_)))
}

/// Passes requests to a node in one batch, and returns their replies in the same order.
fn at_once(cluster: &mut Cluster<KeyValue>, node: u64, requests: Vec<(&str, Request)>) -> Vec<Reply> {
    let inputs = requests.into_iter().flat_map(|(name, request)| {
        [Input::sender(sender(name)), cluster.request(sender(name).principal.role(), request)]
    });
    let inputs: Vec<Input> = inputs.collect();
    cluster.step(node, |node, now| {
        for input in inputs {
            node.handle(now, input);
        }
    });
    cluster.pass(SECOND);
    cluster.replies.sort_by_key(|(id, _)| *id);
    cluster.replies.drain(..).map(|(_, reply)| reply).collect()
}

fn three() -> Cluster<KeyValue> {
    Cluster::form(vec![KeyValue::default(); 3])
}

#[test]
fn a_command_behind_a_change_that_is_not_applied_follows_it() {
    let mut cluster = three();
    let restriction = NodeRequest::ChangePolicy(restrict("shop.client", "shop/")).into();
    let requests =
        vec![("operator", restriction), ("shop.client", put("key")), ("shop.client", put("shop/key"))];
    let leader = cluster.leader();
    let replies = at_once(&mut cluster, leader, requests);
    assert_eq!(replies.iter().map(is_denied).collect::<Vec<_>>(), [false, true, false]);
}

#[test]
fn a_request_cannot_pass_for_an_exchange_of_records() {
    let mut cluster = three();
    change(&mut cluster, "operator", restrict("shop.client", "shop/")).unwrap();
    let request = NodeRequest::ChangePolicy(Change::Unrestrict(sender("shop.client").principal)).encode();
    let mark = &request[..16];
    let (variant, rest) = request[mark.len()..].split_first().unwrap();
    for long in [&[251, *variant, 0][..], &[252, *variant, 0, 0, 0], &[253, *variant, 0, 0, 0, 0, 0, 0, 0]] {
        let leader = cluster.leader();
        let query = [mark, long, rest].concat().into();
        ask(&mut cluster, leader, "shop.client", Request::QueryStale { query });
        assert!(is_denied(&ask(&mut cluster, leader, "shop.client", put("secret"))), "{long:?}");
    }
}

#[test]
fn suspended_member_cannot_be_revoked() {
    let mut cluster = three();
    let leader = cluster.leader();
    let damaged = leader % 3 + 1;
    cluster.loses = Box::new(move |to, _| to == damaged);
    cluster.step(leader, |node, _| {
        let change = crate::raft::Change::one(crate::raft::Step::Suspend(id(damaged)));
        node.core.cx.handle_raft(crate::raft::Input::Change { id: None, change });
    });
    cluster.pass(SECOND);
    assert!(cluster.nodes[&leader].membership().unwrap().suspended().contains_key(&id(damaged)));
    let refusal = change(&mut cluster, "operator", revoke(&format!("node-{damaged}")));
    assert_eq!(refusal, Err(PolicyError::Member(id(damaged))));
}

#[test]
fn a_revoked_node_is_not_added() {
    let mut cluster = three();
    change(&mut cluster, "operator", revoke("node-4")).unwrap();
    let add = Request::AddMember { node: id(4), address: "node4:9093".parse().unwrap(), votes: true };
    let leader = cluster.leader();
    assert!(is_denied(&ask(&mut cluster, leader, "operator", add)));
}

#[test]
fn a_restricted_command_waits_until_a_new_version_is_applied() {
    let mut cluster = three();
    change(&mut cluster, "operator", restrict("shop.client", "shop/")).unwrap();
    let leader = cluster.leader();
    let rules = cluster.nodes[&leader].rules_in_force().unwrap().clone();
    cluster.step(leader, |node, _| {
        let entry = ControlEntry::InForce(rules).encode_at(node.core.cx.cluster_time());
        node.core.cx.handle_raft(crate::raft::Input::Note(entry));
    });
    let replies = at_once(&mut cluster, leader, vec![("shop.client", put("shop/a")), ("client", put("a"))]);
    assert_matches!(replies[..], [Reply::Rejected(Rejection::Busy), Reply::Done { .. }]);
    assert_matches!(ask(&mut cluster, leader, "shop.client", put("shop/a")), Reply::Done { .. });
}

#[test]
fn one_operator_always_remains() {
    let mut cluster = three();
    let own = Change::Revoke(Revocation::Certificate(sender("alice.operator").certificate.unwrap()));
    for revocation in [revoke("alice.operator"), own] {
        assert_eq!(change(&mut cluster, "alice.operator", revocation), Err(PolicyError::OwnAccess));
    }
    let request = |name| NodeRequest::ChangePolicy(revoke(name)).into();
    let requests =
        vec![("alice.operator", request("bob.operator")), ("bob.operator", request("alice.operator"))];
    let leader = cluster.leader();
    let replies = at_once(&mut cluster, leader, requests);
    assert_eq!(replies.iter().map(is_denied).collect::<Vec<_>>(), [false, true]);
    assert_eq!(change(&mut cluster, "alice.operator", revoke("node-2")), Err(PolicyError::Member(id(2))));
    assert_eq!(change(&mut cluster, "alice.operator", revoke("operator")), Ok(()));
    assert!(is_denied(&ask(&mut cluster, 1, "operator", Request::Status)));
    cluster.input(1, Input::sender(Caller::Operator.into()));
    assert!(!is_denied(&cluster.ask(1, Caller::Operator, Request::Status)), "the node's own process");
}

#[test]
fn a_change_that_is_not_committed_ends_with_its_entry() {
    let mut cluster = three();
    let former = cluster.leader();
    cluster.loses = Box::new(|_, message| matches!(message, Message::Raft(_)));
    let request = cluster.request(Caller::Operator, NodeRequest::ChangePolicy(revoke("shop.client")).into());
    cluster.input(former, request);
    assert!(is_denied(&at_once(&mut cluster, former, vec![("shop.client", Request::Status)]).pop().unwrap()));
    cluster.stop(former);
    cluster.loses = Box::new(|_, _| false);
    cluster.pass(SECOND * 5);
    cluster.start(former, KeyValue::default()).unwrap();
    let node = &cluster.nodes[&former];
    assert_eq!(node.core.cx.access.policy.revocations().count(), 1, "it knows its log at once");
    assert_eq!(node.policy().1.revocations().count(), 0, "its transport closes no connection");
    cluster.pass(SECOND * 5);
    assert!(!is_denied(&ask(&mut cluster, former, "shop.client", Request::Status)));
}

#[test]
fn the_policy_and_the_owners_of_sessions_survive_a_snapshot_and_a_recovery() {
    let mut cluster = three();
    let open = Request::Propose(Proposal::Open { lifetime: SECOND * 3600 });
    let Reply::Opened { session } = ask(&mut cluster, 1, "shop.client", open) else { panic!("no session") };
    change(&mut cluster, "operator", revoke("gone.client")).unwrap();
    for node in 1..=3 {
        drop(ask(&mut cluster, node, "operator", Request::snapshot()));
    }
    change(&mut cluster, "operator", restrict("client", "public/")).unwrap();
    for node in 1..=3 {
        drop(cluster.stop(node));
    }
    for node in 1..=3 {
        cluster.start(node, KeyValue::default()).unwrap();
    }
    cluster.pass(SECOND * 5);
    let ticket = Ticket { session, number: 1, oldest: 0 };
    let renewal = Request::Propose(Proposal::Once { ticket, command: Bytes::new() });
    assert_matches!(ask(&mut cluster, 1, "shop.client", renewal.clone()), Reply::Done { .. });
    assert!(is_denied(&ask(&mut cluster, 1, "operator", renewal)));

    for node in 1..=3 {
        drop(cluster.stop(node));
    }
    let recovery = cluster.disk(1).durable.survive(id(1)).unwrap();
    cluster.disk(1).durable.apply(&recovery.batch);
    cluster.start(1, KeyValue::default()).unwrap();
    cluster.pass(SECOND * 5);
    let asked =
        [("gone.client", "public/a"), ("shop.client", "key"), ("shop.client", "public/a"), ("node-2", "key")];
    let denied = asked.map(|(name, key)| is_denied(&ask(&mut cluster, 1, name, put(key))));
    assert_eq!(denied, [true, true, false, true]);
}

#[test]
fn a_session_whose_opening_is_not_applied_cannot_be_taken_over() {
    let mut cluster = three();
    let leader = cluster.leader();
    let session = cluster.nodes[&leader].indexes().unwrap().last.next();
    let ticket = Ticket { session, number: Ticket::END, oldest: 0 };
    let end = || Request::Propose(Proposal::Once { ticket, command: Bytes::new() });
    let open = Request::Propose(Proposal::Open { lifetime: SECOND * 60 });
    let replies = at_once(&mut cluster, leader, vec![("shop.client", open), ("other.client", end())]);
    assert_eq!(replies, [Reply::Opened { session }, Reply::Expired]);
    assert_eq!(cluster.nodes[&leader].sessions(), 1);
}

#[test]
fn the_policy_needs_its_feature_level() {
    let limits = Limits { feature_level_max: 4, ..Limits::default() };
    let mut cluster = Cluster::form_with(limits, vec![Echo; 3]);
    assert_eq!(change(&mut cluster, "operator", revoke("shop.client")), Err(PolicyError::FeatureLevel));
    let leader = cluster.leader();
    let command = Request::Propose(Proposal::Command("command".into()));
    let reply = ask(&mut cluster, leader, "shop.client", command);
    assert_matches!(reply, Reply::Done { answer, .. } if answer == "None",
        "earlier releases cannot read a name");
}

#[test]
fn a_produce_grant_needs_level_7() {
    let limits = Limits { feature_level_max: 6, ..Limits::default() };
    let mut cluster = Cluster::form_with(limits, vec![Echo; 3]);
    let grants = vec![Grant::exact(Access::Write, Resource::Produce, "orders")];
    let producing = Change::Restrict("shop.client".parse().unwrap(), grants);
    assert_eq!(change(&mut cluster, "operator", restrict("shop.client", "shop/")), Ok(()));
    assert_eq!(change(&mut cluster, "operator", producing), Err(PolicyError::LevelTooLow(7)));
}

/// Answers with the name of the caller. Its authorizer panics on one command.
#[derive(Clone)]
struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: LogIndex, _: &[u8]) -> Bytes {
        unreachable!("a node passes the context")
    }

    fn apply_in(&mut self, context: &Context, _: &[u8]) -> Bytes {
        format!("{:?}", context.caller).into()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        unreachable!("a node passes the context")
    }

    fn query_in(&self, context: &QueryContext, _: &[u8]) -> Bytes {
        format!("{:?}", context.caller).into()
    }

    fn authorizer(&self) -> Authorizer {
        Authorizer::new(
            |permissions, command| permissions.require(Access::Write, Resource::Custom, &command[..5]),
            |permissions, query| permissions.require(Access::Read, Resource::Custom, query),
        )
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), RestoreError> {
        Ok(())
    }
}

#[test]
fn a_state_machine_learns_the_caller_and_has_its_own_rules() {
    let mut cluster = Cluster::form(vec![Echo; 3]);
    change(&mut cluster, "operator", restrict("shop.client", "shop/")).unwrap();
    let follower = cluster.leader() % 3 + 1;
    let open = Request::Propose(Proposal::Open { lifetime: SECOND * 60 });
    let Reply::Opened { session } = ask(&mut cluster, follower, "shop.client", open) else {
        panic!("no session")
    };
    let mut answer_to = |request| match ask(&mut cluster, follower, "shop.client", request) {
        Reply::Done { answer, .. } | Reply::Answer { answer, .. } => {
            String::from_utf8(answer.into()).unwrap()
        }
        other => format!("{other:?}"),
    };
    let once = |number, command: &'static str| {
        Request::Propose(Proposal::Once {
            ticket: Ticket { session, number, oldest: 0 },
            command: command.into(),
        })
    };
    assert_eq!(answer_to(once(1, "shop/1")), "Some(shop.client)");
    assert_eq!(answer_to(Request::Query { query: "shop/1".into() }), "Some(shop.client)");
    assert!(answer_to(once(2, "bank/1")).contains("may not write custom"));
    assert!(answer_to(Request::Query { query: "bank/1".into() }).contains("may not read custom"));
    assert!(answer_to(once(3, "x")).contains("the authorizer of the state machine panicked"));
}

#[test]
fn ends_of_sessions_beyond_the_limit_are_rejected_as_busy() {
    let mut node = single::elected(single::start(single::formed_at(6), Instant::ORIGIN));
    for number in 1..=65 {
        let termination = Termination { sessions: Vec::new(), release: Release::AtExpiry };
        let request = NodeRequest::EndSessions(termination).into();
        node.handle(
            node.core.cx.now,
            Input::Request { id: RequestId::new(number), from: Caller::Operator, request },
        );
    }
    assert_eq!(single::replies(single::settle(&mut node)), [(65, Reply::Rejected(Rejection::Busy))]);
    node.assert_invariants();
}

#[test]
fn applied_end_of_sessions_no_longer_counts_towards_the_limit() {
    let mut cluster = Cluster::<KeyValue>::new(1, Limits::default(), ());
    cluster.start_with(cluster.config(1), KeyValue::default()).unwrap();
    cluster.pass(20 * SECOND);
    let termination = Termination { sessions: Vec::new(), release: Release::AtExpiry };
    let reply = ask(&mut cluster, 1, "operator", NodeRequest::EndSessions(termination));
    assert_matches!(reply, Reply::Done { .. });
    assert_eq!(cluster.nodes[&1].core.cx.access.unapplied_count(), 0);
}
