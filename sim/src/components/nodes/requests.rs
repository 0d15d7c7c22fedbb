//! The requests of seeded runs: every kind, from callers of every rank, alone or in floods.

use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::{Change, Principal, Revocation, Sender};
use rivven_cluster::id::{LeaderEpoch, LogIndex, PartitionId, RequestId, TopicId};
use rivven_cluster::kv::{self, Range};
use rivven_cluster::node::{Caller, Input, NodeInput, Request};
use rivven_cluster::partition::metadata::{Command, FenceReason, Recovery, TopicSpec};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::PartitionRequest;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::session::{Proposal, Ticket};

use super::application::{LARGE_ANSWER_COMMAND, PANICKING_QUERY};
use super::checker::Expected;
use super::settings::{NODE_COUNT, NON_MEMBER};
use super::world::World;
use crate::cluster::world::identities::node_id;
use crate::components::driver::Driver as _;
use crate::components::envelope::{self, ExportRequest};
use crate::kit::runtime::choice::pick;

/// Maximum number of sessions that one request may end.
const ENDED_SESSIONS_MAX: usize = 1024;

/// The member among the callers that [`random_principal`] draws.
const CALLING_MEMBER: u64 = 1;

/// Draws a request for the node with this number, and says what the reply must be.
type Generator = fn(&mut World, u64) -> (Request, Expected);

struct RequestKind {
    generate: Generator,
    /// A number of requests that exceeds a limit of this kind.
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
    RequestKind { generate: inspect, flood_size: 40 },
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
    RequestKind { generate: evict, flood_size: 2 },
];

/// Sends requests of one kind to a node, without draining it.
pub(super) fn send(world: &mut World, node: u64) {
    let needs_operator = world.rng.chance(1, 3);
    let kind = pick(&mut world.rng, if needs_operator { OPERATOR_REQUESTS } else { CLIENT_REQUESTS });
    // Large floods are slow, so they are rare.
    let is_flood = world.rng.chance(10, 25 + kind.flood_size / 2);
    let count = if is_flood { kind.flood_size } else { 1 };
    let caller = if world.rng.chance(2, 3) { Caller::Operator.into() } else { random_principal(world) };
    for _ in 0..count {
        let (request, mut expected) = (kind.generate)(world, node);
        let is_export_by_member =
            request.is_export() && caller.role() == Caller::Node(node_id(CALLING_MEMBER));
        if needs_operator && caller.role() != Caller::Operator && !is_export_by_member {
            expected = Expected::Rejection;
        }
        let is_export = request.is_export();
        world.submit(node, Sender::new(caller, None), request, expected);
        // An export request produces an output at once, so the node must not offer an image of its state now.
        assert!(
            !is_export || world.processes.node(node).image().is_none(),
            "an image would lose a reply or a job"
        );
    }
}

/// Creates what most requests need: a topic with records, and the history for watches, which a transaction begins.
pub(super) fn populate(world: &mut World, node: u64) {
    let (topic_creation, _) = create_topic(world, node);
    let requests = [
        topic_creation,
        world.random_partition_request(node),
        world.random_partition_request(node),
        Request::Propose(Proposal::Command(kv::Transaction::new().encode())),
    ];
    for request in requests {
        world.submit(node, Caller::Operator.into(), request, Expected::Anything);
    }
}

/// Sends a forbidden request under an ID that is reserved for the inputs of the driver.
pub(super) fn impersonate_driver(world: &mut World, node: u64) {
    // The lowest ID of the reserved range, and a high one.
    let reserved_id = RequestId::new(*pick(&mut world.rng, &[1 << 63, (3 << 62) - 2]));
    let forbidden_requests =
        [envelope::request(envelope::SPACE_IS_AVAILABLE, &()), Request::HandOver { to: None }];
    let request = pick(&mut world.rng, &forbidden_requests).clone();
    let input = if world.rng.chance(1, 2) {
        NodeInput::request(reserved_id, Caller::Operator, Request::Status.into())
    } else {
        Input::Request { id: reserved_id, from: Caller::Client, request }.into()
    };
    world.processes.process_mut(node).pending_requests.insert(reserved_id);
    world.checker.expected_replies.insert((node, reserved_id), Expected::Rejection);
    world.handle_and_drain(node, input);
}

/// Lets more clients call than a node must remember. It must still know the last 4096 clients.
pub(super) fn flood_with_clients(world: &mut World, node: u64) {
    let client_named = |number| principal_named(&format!("c{number}.client"));
    for number in 0..4200 {
        world.submit(node, Sender::new(client_named(number), None), Request::Record, Expected::Rejection);
    }
    let recent_client = client_named(world.rng.between(200, 4199));
    let request = envelope::has_seen_request(&Revocation::Name(recent_client));
    world.submit(
        node,
        Caller::Operator.into(),
        request,
        Expected::Answer(envelope::encode(envelope::HAS_SEEN, &true)),
    );
}

/// Sends commands whose answers are too large for one step of the node.
pub(super) fn flood_with_large_answers(world: &mut World, node: u64) {
    // Each answer has one mebibyte.
    for _ in 0..18 {
        let request = Request::Propose(Proposal::Command(LARGE_ANSWER_COMMAND.into()));
        world.submit(node, Caller::Operator.into(), request, Expected::Anything);
    }
}

fn read_metadata(_: &mut World, _: u64) -> (Request, Expected) {
    (Request::Metadata, Expected::Anything)
}

fn follow_metadata(world: &mut World, node: u64) -> (Request, Expected) {
    (Request::FollowMetadata { after: world.processes.applied_index(node) }, Expected::Anything)
}

fn any_request(world: &mut World, node: u64) -> (Request, Expected) {
    (world.random_request(node), Expected::Anything)
}

fn produce_or_consume(world: &mut World, node: u64) -> (Request, Expected) {
    (world.random_partition_request(node), Expected::Anything)
}

fn stale_query(_: &mut World, _: u64) -> (Request, Expected) {
    (Request::QueryStale { query: "a".into() }, Expected::Anything)
}

/// Draws a command that no other request has.
fn put(world: &mut World, _: u64) -> (Request, Expected) {
    let request_number = world.processes.last_request_id.value();
    let key = Bytes::from(*pick(&mut world.rng, &["a", "b", "c"]));
    let command = kv::Command::Put { key, value: request_number.to_string().into() }.encode();
    let expected = Expected::Outcome(command.clone());
    let proposal = match world.checker.sessions.last() {
        // `World::random_request` uses the ticket numbers below 4.
        Some(&session) => Proposal::Once {
            ticket: Ticket { session, number: request_number + 4, oldest: request_number },
            command,
        },
        None => Proposal::Command(command),
    };
    (Request::Propose(proposal), expected)
}

fn open_session(world: &mut World, _: u64) -> (Request, Expected) {
    let lifetime = Duration::from_secs(world.rng.between(300, 500));
    (Request::Propose(Proposal::Open { lifetime }), Expected::Anything)
}

fn watch(world: &mut World, node: u64) -> (Request, Expected) {
    let watch =
        kv::Query::Watch { range: Range::key(Bytes::from("a")), after: world.processes.applied_index(node) };
    (Request::QueryStale { query: watch.encode() }, Expected::Anything)
}

/// Draws an exchange, which is a batch of requests for partitions. It is tagged as a read or a write at random, and must
/// be rejected if the tag contradicts its request.
fn exchange(world: &mut World, node: u64) -> (Request, Expected) {
    let (partition, partition_request) =
        if let Request::Ask { partition, ask, .. } = world.random_partition_request(node) {
            (partition, ask)
        } else {
            (PartitionId { topic: TopicId::new(1), number: 0 }, PartitionRequest::Offsets)
        };
    let tag = *pick(&mut world.rng, &[envelope::READ_EXCHANGE, envelope::WRITE_EXCHANGE]);
    let is_produce = matches!(partition_request, PartitionRequest::Produce(_));
    let does_tag_match = is_produce == (tag == envelope::WRITE_EXCHANGE);
    let requests = vec![(
        world.processes.last_request_id,
        partition,
        LeaderEpoch::new(world.rng.below(3)),
        Question::Plain(partition_request),
    )];
    let session = world.rng.below(3);
    let reply_bytes_max = 1000_u32;
    let wait = Duration::from_secs(1);
    let request = envelope::request(tag, &(session, reply_bytes_max, wait, requests));
    (request, if does_tag_match { Expected::Anything } else { Expected::Rejection })
}

fn create_topic(world: &mut World, _: u64) -> (Request, Expected) {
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
        Expected::Anything,
    )
}

fn inspect(world: &mut World, node: u64) -> (Request, Expected) {
    let request = match world.rng.below(10) {
        0 => return (Request::Record, Expected::Rejection),
        1 => return (Request::Query { query: PANICKING_QUERY.into() }, Expected::Rejection),
        2 => Request::Explain { node: node_id(world.rng.between(1, NON_MEMBER)) },
        3 => Request::Metadata,
        4 => Request::snapshot(),
        // The rate 0 disables the scrub.
        5 => Request::scrub_rate(if world.rng.below(2) == 0 { 0 } else { 1 << 28 }),
        6 => envelope::request(*pick(&mut world.rng, &[envelope::HEALTH, envelope::UNKNOWN]), &()),
        7 => envelope::request(envelope::AWAIT_APPLIED, &world.processes.applied_index(node).next()),
        _ => envelope::request(envelope::ACCESS, &envelope::OWN_GRANTS),
    };
    (request, Expected::Anything)
}

fn export(world: &mut World, _: u64) -> (Request, Expected) {
    // Many requests share the key 0, so that they continue one export. There are more keys than a node may keep open.
    let export_id = *pick(&mut world.rng, &[0, 0, 0, 0, 1, 2, 3, 4, 5]);
    let begin = ExportRequest::Begin { includes: LogIndex::new(world.rng.below(30)) };
    let read = ExportRequest::Read(*pick(&mut world.rng, &[0, 0, 1, 2, u64::MAX]));
    let request = *pick(&mut world.rng, &[begin, begin, begin, read, read, ExportRequest::End]);
    (envelope::request(envelope::EXPORT, &(export_id, request)), Expected::Export(export_id))
}

fn change_policy(world: &mut World, node: u64) -> (Request, Expected) {
    let subject = random_principal(world);
    // This read is admitted before the change, and answered after it.
    let own_grants = envelope::request(envelope::ACCESS, &envelope::OWN_GRANTS);
    world.submit(node, Sender::new(subject, None), own_grants, Expected::Anything);
    let change = match world.rng.below(5) {
        0 | 1 => Change::Restrict(subject, Vec::new()),
        2 => Change::Unrestrict(subject),
        3 => Change::Revoke(Revocation::Name(subject)),
        _ => Change::Reinstate(Revocation::Name(subject)),
    };
    (envelope::request(envelope::CHANGE_POLICY, &change), Expected::Anything)
}

/// Fences or deregisters a node, which may be running.
fn evict(world: &mut World, receiver: u64) -> (Request, Expected) {
    let node = node_id(world.rng.between(1, NODE_COUNT + 1));
    let record = world.processes.node(receiver).metadata().node(node);
    let (epoch, seen) = record.map(|record| (record.epoch, record.changed)).unwrap_or_default();
    let commands = [
        Command::FenceNode { node, epoch, seen, reason: FenceReason::Operator },
        Command::DeregisterNode { node, epoch },
    ];
    let command = pick(&mut world.rng, &commands).clone();
    (Request::Propose(Proposal::Metadata(Box::new(command))), Expected::Anything)
}

fn end_sessions(world: &mut World, _: u64) -> (Request, Expected) {
    let session_count = *pick(&mut world.rng, &[0, 1, ENDED_SESSIONS_MAX + 1]);
    let sessions = vec![world.checker.sessions.first().copied().unwrap_or_default(); session_count];
    // The number of a variant of `Release`: at the expiry of the session, or at once.
    let release_variant = world.rng.below(2);
    let expected = if session_count > ENDED_SESSIONS_MAX { Expected::Rejection } else { Expected::Anything };
    (envelope::request(envelope::END_SESSIONS, &(sessions, release_variant)), expected)
}

/// Asks whether a node has seen the operator who asks, or a client that never calls.
fn ask_if_caller_was_seen(world: &mut World, _: u64) -> (Request, Expected) {
    let is_seen = world.rng.chance(1, 2);
    let subject = Revocation::Name(principal_named(if is_seen { "operator" } else { "absent.client" }));
    (envelope::has_seen_request(&subject), Expected::Answer(envelope::encode(envelope::HAS_SEEN, &is_seen)))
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
