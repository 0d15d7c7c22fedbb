//! The requests of seeded runs: every kind, from callers of every role, alone or in floods.

use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::{Change, Principal, Revocation, Sender};
use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, RequestId, TopicId};
use rivven_cluster::kv::{self, Range};
use rivven_cluster::node::{Caller, Input, NodeInput, Request};
use rivven_cluster::partition::metadata::{Command, FenceReason, Recovery, TopicSpec};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::PartitionRequest;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::session::{Proposal, Ticket};

use super::application::{LARGE_ANSWER_COMMAND, PANICKING_QUERY};
use super::checker::ExpectedReply;
use super::settings::NON_MEMBER;
use super::steps::REUSED_SEQUENCE_NUMBER_COUNT;
use super::world::World;
use crate::cluster::world::identities::node_id;
use crate::components::driver::Driver as _;
use crate::components::envelope::{self, ExportRequest};
use crate::kit::runtime::choice::pick;

/// Maximum number of sessions that one request may end.
const ENDED_SESSIONS_MAX: usize = 1024;

/// The member among the callers that [`random_principal`] draws.
const CALLING_MEMBER: u64 = 1;

/// The lowest request ID that a caller must not use.
const RESERVED_ID_MIN: u64 = 1 << 63;
/// A reserved request ID near the end of those that carry the results of jobs, whose two highest bits are `0b10`.
const HIGH_JOB_ID: u64 = (0b11 << 62) - 2;

/// Draws a request for a node, and says what the reply must be.
type Generator = fn(&mut World, NodeId) -> (Request, ExpectedReply);

struct RequestKind {
    generate: Generator,
    /// Number of requests in a flood, which is meant to exceed one of the node's limits.
    flood_size: u64,
}

/// The kinds of requests that any caller may send. A kind that is listed several times is drawn more often.
const CLIENT_REQUESTS: &[RequestKind] = &[
    RequestKind { generate: put, flood_size: 80 },
    RequestKind { generate: put, flood_size: 10 },
    RequestKind { generate: put, flood_size: 3 },
    RequestKind { generate: watch, flood_size: 20 },
    RequestKind { generate: read_metadata, flood_size: 5 },
    RequestKind { generate: open_session, flood_size: 150 },
    RequestKind { generate: exchange, flood_size: 10 },
    RequestKind { generate: create_topic, flood_size: 2 },
    RequestKind { generate: diagnose_or_maintain, flood_size: 40 },
    RequestKind { generate: any_request, flood_size: 30 },
    RequestKind { generate: produce_or_consume, flood_size: 30 },
    RequestKind { generate: stale_query, flood_size: 40 },
    RequestKind { generate: follow_metadata, flood_size: 1100 },
];
/// The kinds of requests that a node rejects unless an operator sends them.
const OPERATOR_REQUESTS: &[RequestKind] = &[
    RequestKind { generate: export, flood_size: 30 },
    RequestKind { generate: export, flood_size: 12 },
    RequestKind { generate: export, flood_size: 4 },
    RequestKind { generate: change_policy, flood_size: 150 },
    RequestKind { generate: end_sessions, flood_size: 12 },
    RequestKind { generate: ask_if_caller_was_seen, flood_size: 9 },
    RequestKind { generate: fence_or_deregister, flood_size: 2 },
];

/// Sends one request or a flood of one kind to a node, without carrying out the node's outputs.
pub(super) fn send_random_requests(world: &mut World, node: NodeId) {
    let needs_operator = world.rng.chance(1, 3);
    let kind = pick(&mut world.rng, if needs_operator { OPERATOR_REQUESTS } else { CLIENT_REQUESTS });
    // Large floods are slow, so the chance of a flood falls with its size, from about 40 % to 2 %.
    let is_flood = world.rng.chance(10, 25 + kind.flood_size / 2);
    let request_count = if is_flood { kind.flood_size } else { 1 };
    let caller = if world.rng.chance(2, 3) { Caller::Operator.into() } else { random_principal(world) };
    let is_operator = caller.role() == Caller::Operator;
    let is_member = caller.role() == Caller::Node(node_id(CALLING_MEMBER));
    for _ in 0..request_count {
        let (request, mut expected) = (kind.generate)(world, node);
        let is_export = request.is_export();
        let is_authorized = !needs_operator || is_operator || (is_export && is_member);
        if !is_authorized {
            expected = ExpectedReply::Rejection;
        }
        world.submit(node, without_certificate(caller), request, expected);
        // An image is the state with which a flight recording begins. A node must not offer one while it has pending
        // outputs, and an export request produces an output at once.
        if is_export {
            assert!(world.processes.node(node).image().is_none(), "an image would lose a reply or a job");
        }
    }
}

/// Creates what most requests need: a topic with records, and the change history for watches, which the first
/// transaction enables.
pub(super) fn create_initial_data(world: &mut World, node: NodeId) {
    let (topic_creation, _) = create_topic(world, node);
    let requests = [
        topic_creation,
        world.random_partition_request(node),
        world.random_partition_request(node),
        Request::Propose(Proposal::Command(kv::Transaction::new().encode())),
    ];
    for request in requests {
        world.submit(node, Caller::Operator.into(), request, ExpectedReply::Anything);
    }
}

/// Sends a request under an ID that is reserved for the inputs of the driver. The node must reject it.
pub(super) fn send_with_reserved_id(world: &mut World, node: NodeId) {
    let reserved_id = RequestId::new(*pick(&mut world.rng, &[RESERVED_ID_MIN, HIGH_JOB_ID]));
    let forbidden_requests =
        [envelope::request(envelope::SPACE_IS_AVAILABLE, &()), Request::HandOver { to: None }];
    let request = pick(&mut world.rng, &forbidden_requests).clone();
    // Either a harmless request of an operator, or a forbidden request of a client.
    let input = if world.rng.chance(1, 2) {
        NodeInput::request(reserved_id, Caller::Operator, Request::Status.into())
    } else {
        Input::Request { id: reserved_id, from: Caller::Client, request }.into()
    };
    world.processes.process_mut(node).pending_requests.insert(reserved_id);
    world.checker.expected_replies.insert((node, reserved_id), ExpectedReply::Rejection);
    world.handle_and_drain(node, input);
}

/// Lets more clients call than the 4096 that a node must remember, and asks whether it has seen a recent one.
pub(super) fn flood_with_clients(world: &mut World, node: NodeId) {
    const CLIENT_COUNT: u64 = 4200;
    const RECENT_CLIENT_COUNT: u64 = 4000;
    let numbered_client = |number| principal_named(&format!("c{number}.client"));
    for number in 0..CLIENT_COUNT {
        // `Record` asks for a flight recording, which a node always rejects.
        world.submit(
            node,
            without_certificate(numbered_client(number)),
            Request::Record,
            ExpectedReply::Rejection,
        );
    }
    let recent_number = world.rng.between(CLIENT_COUNT - RECENT_CLIENT_COUNT, CLIENT_COUNT - 1);
    let request = envelope::has_seen_request(&Revocation::Name(numbered_client(recent_number)));
    let is_seen = true;
    world.submit(node, Caller::Operator.into(), request, expect_seen(is_seen));
}

/// Sends commands with answers of 1 MiB each, which together exceed the 16 MiB that a node produces in one turn.
pub(super) fn flood_with_large_answers(world: &mut World, node: NodeId) {
    const COMMAND_COUNT: usize = 18;
    for _ in 0..COMMAND_COUNT {
        let request = Request::Propose(Proposal::Command(LARGE_ANSWER_COMMAND.into()));
        world.submit(node, Caller::Operator.into(), request, ExpectedReply::Anything);
    }
}

fn read_metadata(_: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    (Request::Metadata, ExpectedReply::Anything)
}

fn follow_metadata(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    (Request::FollowMetadata { after: world.processes.applied_index(node) }, ExpectedReply::Anything)
}

fn any_request(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    (world.random_request(node), ExpectedReply::Anything)
}

fn produce_or_consume(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    (world.random_partition_request(node), ExpectedReply::Anything)
}

fn stale_query(_: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    (Request::QueryStale { query: "a".into() }, ExpectedReply::Anything)
}

/// Draws a command that no other request has.
fn put(world: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    let unique_number = world.processes.last_request_id.value();
    let key = Bytes::from(*pick(&mut world.rng, &["a", "b", "c"]));
    let command = kv::Command::Put { key, value: unique_number.to_string().into() }.encode();
    let expected = ExpectedReply::Outcome(command.clone());
    let proposal = match world.checker.sessions.last() {
        // The sequence number must not collide with those that `World::random_request` draws. `oldest` acknowledges the answers
        // to all commands below it.
        Some(&session) => Proposal::Once {
            ticket: Ticket {
                session,
                number: REUSED_SEQUENCE_NUMBER_COUNT + unique_number,
                oldest: unique_number,
            },
            command,
        },
        None => Proposal::Command(command),
    };
    (Request::Propose(proposal), expected)
}

fn open_session(world: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    let lifetime = Duration::from_secs(world.rng.between(300, 500));
    (Request::Propose(Proposal::Open { lifetime }), ExpectedReply::Anything)
}

fn watch(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    let query =
        kv::Query::Watch { range: Range::key(Bytes::from("a")), after: world.processes.applied_index(node) };
    (Request::QueryStale { query: query.encode() }, ExpectedReply::Anything)
}

/// Draws an exchange, which is a batch of requests for partitions. It is tagged as a read or a write at random, and must
/// be rejected if the tag contradicts its request.
fn exchange(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    let (partition, partition_request) =
        if let Request::Ask { partition, ask, .. } = world.random_partition_request(node) {
            (partition, ask)
        } else {
            // No topic exists yet.
            (PartitionId { topic: TopicId::new(1), number: 0 }, PartitionRequest::Offsets)
        };
    let tag = *pick(&mut world.rng, &[envelope::READ_EXCHANGE, envelope::WRITE_EXCHANGE]);
    let is_produce = matches!(partition_request, PartitionRequest::Produce(_));
    let is_tagged_as_write = tag == envelope::WRITE_EXCHANGE;
    let does_tag_match = is_produce == is_tagged_as_write;
    let question_id = world.processes.last_request_id;
    let leader_epoch = LeaderEpoch::new(world.rng.below(3));
    let questions = vec![(question_id, partition, leader_epoch, Question::Plain(partition_request))];
    let exchange_session_id = world.rng.below(3);
    let reply_bytes_max = 1000_u32;
    let wait_max = Duration::from_secs(1);
    let request = envelope::request(tag, &(exchange_session_id, reply_bytes_max, wait_max, questions));
    (request, if does_tag_match { ExpectedReply::Anything } else { ExpectedReply::Rejection })
}

fn create_topic(world: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    let replication_factor = *pick(&mut world.rng, &[2, 3]);
    let spec = TopicSpec {
        name: format!("topic-{}", world.rng.below(2)),
        replicas: replication_factor,
        min_in_sync: 1,
        recovery: Recovery::Manual,
        retention: Retention::default(),
    };
    let assignments = vec![(1..=u64::from(replication_factor)).map(node_id).collect()];
    (
        Request::Propose(Proposal::Metadata(Box::new(Command::CreateTopic { spec, assignments }))),
        ExpectedReply::Anything,
    )
}

/// Draws a request for diagnosis or maintenance.
fn diagnose_or_maintain(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    let request = match world.rng.below(10) {
        // `Record` asks for a flight recording, but the node has no flight recorder.
        0 => return (Request::Record, ExpectedReply::Rejection),
        1 => return (Request::Query { query: PANICKING_QUERY.into() }, ExpectedReply::Rejection),
        2 => Request::Explain { node: node_id(world.rng.between(1, NON_MEMBER)) },
        3 => Request::Metadata,
        4 => Request::snapshot(),
        5 => {
            let disables_scrub = world.rng.below(2) == 0;
            let bytes_per_second = if disables_scrub { 0 } else { 256 * 1024 * 1024 };
            Request::scrub_rate(bytes_per_second)
        }
        6 => envelope::request(*pick(&mut world.rng, &[envelope::HEALTH, envelope::UNKNOWN]), &()),
        7 => envelope::request(envelope::AWAIT_APPLIED, &world.processes.applied_index(node).next()),
        _ => envelope::request(envelope::ACCESS, &envelope::OWN_GRANTS),
    };
    (request, ExpectedReply::Anything)
}

/// Draws a request that opens, reads or closes an export, the copy of the state that a backup reads in fragments.
fn export(world: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    // Many requests share the ID 0, so that they continue one export. There are more IDs than a node may keep open.
    let export_id = *pick(&mut world.rng, &[0, 0, 0, 0, 1, 2, 3, 4, 5]);
    let index_min = LogIndex::new(world.rng.below(30));
    let begin = ExportRequest::Begin { includes: index_min };
    // No export has as many as `u64::MAX` fragments.
    let fragment_number = *pick(&mut world.rng, &[0, 0, 1, 2, u64::MAX]);
    let read = ExportRequest::Read(fragment_number);
    let request = *pick(&mut world.rng, &[begin, begin, begin, read, read, ExportRequest::End]);
    (envelope::request(envelope::EXPORT, &(export_id, request)), ExpectedReply::Export(export_id))
}

/// Draws a change of a caller's access, and first sends a read of that caller which races with the change.
fn change_policy(world: &mut World, node: NodeId) -> (Request, ExpectedReply) {
    let subject = random_principal(world);
    // The node admits this read before the change, and answers it afterwards.
    let own_grants = envelope::request(envelope::ACCESS, &envelope::OWN_GRANTS);
    world.submit(node, without_certificate(subject), own_grants, ExpectedReply::Anything);
    let change = match world.rng.below(5) {
        // The caller is left without any grants.
        0 | 1 => Change::Restrict(subject, Vec::new()),
        2 => Change::Unrestrict(subject),
        3 => Change::Revoke(Revocation::Name(subject)),
        _ => Change::Reinstate(Revocation::Name(subject)),
    };
    (envelope::request(envelope::CHANGE_POLICY, &change), ExpectedReply::Anything)
}

/// Fences or deregisters a node, which may be running.
fn fence_or_deregister(world: &mut World, receiver: NodeId) -> (Request, ExpectedReply) {
    let node = world.random_node();
    let node_record = world.processes.node(receiver).metadata().node(node);
    // Zeros stand in for an unregistered node, about which any command is rejected.
    let epoch = node_record.map(|node_record| node_record.epoch).unwrap_or_default();
    let record_version = node_record.map(|node_record| node_record.changed).unwrap_or_default();
    let commands = [
        Command::FenceNode { node, epoch, seen: record_version, reason: FenceReason::Operator },
        Command::DeregisterNode { node, epoch },
    ];
    let command = pick(&mut world.rng, &commands).clone();
    (Request::Propose(Proposal::Metadata(Box::new(command))), ExpectedReply::Anything)
}

fn end_sessions(world: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    let session_count = *pick(&mut world.rng, &[0, 1, ENDED_SESSIONS_MAX + 1]);
    // If no session was opened yet, the ID is 0, which no session has.
    let oldest_session = world.checker.sessions.first().copied().unwrap_or_default();
    let sessions = vec![oldest_session; session_count];
    // The index of a variant of `Release`: 0 ends a session at its expiry, and 1 at once.
    let release_variant = world.rng.below(2);
    let expected =
        if session_count > ENDED_SESSIONS_MAX { ExpectedReply::Rejection } else { ExpectedReply::Anything };
    (envelope::request(envelope::END_SESSIONS, &(sessions, release_variant)), expected)
}

/// Asks whether a node has seen the operator who asks, or a client that never calls.
fn ask_if_caller_was_seen(world: &mut World, _: NodeId) -> (Request, ExpectedReply) {
    let is_seen = world.rng.chance(1, 2);
    let subject = Revocation::Name(principal_named(if is_seen { "operator" } else { "absent.client" }));
    (envelope::has_seen_request(&subject), expect_seen(is_seen))
}

/// Returns the expected answer to the question whether a node has seen a caller.
fn expect_seen(is_seen: bool) -> ExpectedReply {
    ExpectedReply::Answer(envelope::encode(envelope::HAS_SEEN, &is_seen))
}

fn without_certificate(principal: Principal) -> Sender {
    Sender::new(principal, None)
}

fn random_principal(world: &mut World) -> Principal {
    let principals = [
        principal_named("client"),
        principal_named("shop.client"),
        principal_named("shop.client"),
        Caller::Node(node_id(CALLING_MEMBER)).into(),
        Caller::Node(node_id(NON_MEMBER)).into(),
    ];
    *pick(&mut world.rng, &principals)
}

fn principal_named(name: &str) -> Principal {
    name.parse().expect("a valid name")
}
