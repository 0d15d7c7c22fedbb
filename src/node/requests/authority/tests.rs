//! Every kind of request against every kind of caller, and every kind of message against every kind of node.
//!
//! [`kinds!`] generates a match without a wildcard from the rows, so a new variant does not compile without one.
#![expect(clippy::wildcard_enum_match_arm, reason = "a test looks for a few replies and messages")]

use core::assert_matches;
use core::time::Duration;

use self::Verdict::{Denied as D, Forbidden as F, Served as S};
use super::*;
use crate::application::access::{self, Access, CertificateId, Grant, Principal, Revocation};
use crate::application::kv::{self, KeyValue};
use crate::application::state_machine::StateMachine as _;
use crate::base::id::{
    BootId, LogIndex, NodeEpoch, Offset, PartitionEpoch, PartitionId, Term, Token, TopicId,
};
use crate::cluster_state::enrollment::JoiningNode;
use crate::cluster_state::lineage::Origin;
use crate::cluster_state::session::Ticket;
use crate::cluster_state::session::{Release, SessionSelector, Termination};
use crate::node::backup::data::ExportRequest;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::message::{Greeting, Introduction, Probe, RepairRequest, Sighting};
use crate::node::protocol::request::Submitted;
use crate::node::tests::cluster::{Cluster, id, name};
use crate::node::{CallId, Config, Event, Input, Life, Limits, Notice, Partitioning, Reply, SnapshotMeta};
use crate::node::{Message, Request, compat};
use crate::partition::controller::Heartbeat;
use crate::partition::metadata::FactorChange;
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Alteration, Election, PlanPart, Recovery, TopicSpec};
use crate::partition::records::{Record, encode};
use crate::partition::replica::io::{Acks, Fetch, Stamp};
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Consume, PartitionRequest, Produce};
use crate::partition::replicas::message::{OutOfRangeResponse, WindowProbe};
use crate::partition::upkeep::UpkeepResult;
use crate::raft::{self, Step};

const SECOND: Duration = Duration::from_secs(1);
const LEADER: u64 = 1;
const MEMBER: u64 = 2;
const REMOVED: u64 = 3;
/// A node with a certificate of the cluster's CA that has never joined. One without a certificate fails the handshake.
const STRANGER: u64 = 9;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Verdict {
    Served,
    /// Refused for the caller's role.
    Forbidden,
    /// Refused by the policy, or because the node was removed.
    Denied,
}

/// The callers of the columns.
fn callers() -> [Sender; 8] {
    let named = |name: &str, key| Sender::new(name.parse().unwrap(), Some(CertificateId::from([key; 16])));
    let node = |node| named(&format!("node-{node}"), 0);
    [
        node(STRANGER),
        named("shop.client", 1),
        named("gone.client", 2),
        named("client", 3),
        node(MEMBER),
        node(REMOVED),
        named("alice.operator", 4),
        named("alice.operator", 5),
    ]
}

// Columns: stranger, restricted client, revoked client, client, node, removed node, operator, revoked operator.
// The restricted client may write all that begins with `shop`, and the samples use other names.
const EVERYBODY: [Verdict; 8] = [S, S, D, S, S, S, S, D];
const CLIENTS: [Verdict; 8] = [S, S, D, S, S, D, S, D];
const WITH_GRANT: [Verdict; 8] = [S, D, D, S, S, D, S, D];
const OWNER: [Verdict; 8] = [S, D, D, S, S, D, D, D];
const MEMBERS: [Verdict; 8] = [F, F, D, F, S, D, S, D];
const OPERATORS: [Verdict; 8] = [F, F, D, F, F, D, S, D];
const INTERNAL: [Verdict; 8] = [F, F, D, F, F, D, F, D];

/// Returns the rows for one enum: each has a pattern, a value that matches it, and its verdicts.
macro_rules! kinds {
    ($kind:ty, $wrap:expr; $($pattern:pat => $sample:expr, $verdicts:expr;)*) => {{
        let _is_complete = |value: &$kind| match value { $($pattern => (),)* };
        vec![$({
            let sample: $kind = $sample;
            assert_matches!(&sample, $pattern, "{sample:?} is no sample of {}", stringify!($pattern));
            (stringify!($pattern), $wrap(sample), $verdicts)
        },)*]
    }};
}

type Rows = Vec<(&'static str, Request, [Verdict; 8])>;

/// A cluster with the callers' policy, a topic, and a session of `client`.
struct Fixture {
    cluster: Cluster<KeyValue>,
    partition: PartitionId,
    session: LogIndex,
}

impl Fixture {
    fn new() -> Fixture {
        let mut cluster = Cluster::new(1, Limits::default(), ());
        for node in [LEADER, MEMBER, REMOVED] {
            let config = Config { partitioning: Some(Partitioning::default()), ..cluster.config(node) };
            cluster.start_with(config, KeyValue::default()).unwrap();
            cluster.pass(SECOND * 10);
        }
        cluster.stop(REMOVED);
        let changes = [
            access::Change::Restrict(callers()[1].principal, Grant::all(Access::Write, "shop")),
            access::Change::Revoke(Revocation::Name(callers()[2].principal)),
            access::Change::Revoke(Revocation::Certificate(callers()[7].certificate.unwrap())),
        ];
        let others =
            [Request::ChangeMembers(vec![Step::Remove(id(REMOVED))]), Request::metadata(new_topic("orders"))];
        for request in
            changes.map(|change| NodeRequest::ChangePolicy(change).into()).into_iter().chain(others)
        {
            let reply = cluster.ask(LEADER, Caller::Operator, request);
            assert_matches!(reply, Reply::Done { .. } | Reply::Ordered { .. });
        }
        let open = Request::Propose(Proposal::Open { lifetime: SECOND * 3600 });
        let Reply::Opened { session } = cluster.ask(LEADER, Caller::Client, open) else {
            panic!("no session")
        };
        let (partition, _) = cluster.nodes[&LEADER].metadata().all_partitions().next().unwrap();
        Fixture { cluster, partition, session }
    }

    fn verdict(&mut self, node: u64, sender: Sender, request: Request) -> Verdict {
        self.cluster.input(node, Input::sender(sender));
        let reply = self.cluster.ask(node, sender.principal.role(), request);
        match reply {
            Reply::Rejected(Rejection::Forbidden) => F,
            Reply::Rejected(Rejection::Denied(_)) => D,
            _ if reply.exchange_denial_reason().is_some() => D,
            _ => S,
        }
    }
}

fn new_topic(name: &str) -> Command {
    let spec = TopicSpec::for_test(name, 1, 1);
    Command::CreateTopic { spec, assignments: vec![vec![id(LEADER)]] }
}

fn produce() -> Produce {
    let records = encode(&[Record { key: None, value: "tea".into() }]);
    Produce { acks: Acks::All, timeout: SECOND / 2, count: 1, stamp: None, records }
}

const CONSUME: Consume =
    Consume { from: Offset::new(0), bytes: 1000, wait: Duration::ZERO, from_anybody: false };

#[rustfmt::skip]
fn requests(&Fixture { partition, session, .. }: &Fixture) -> Rows {
    let after = LogIndex::default();
    let node = id(STRANGER + 1);
    let put = || kv::Command::Put { key: "key".into(), value: "value".into() }.encode();
    let ticket = Ticket { session, number: 1, oldest: 0 };
    let ask = |ask| Request::Ask { partition, epoch: None, ask };
    let proposals = kinds! { Proposal, Request::Propose;
        Proposal::Command(_) => Proposal::Command(put()), WITH_GRANT;
        Proposal::Once { .. } => Proposal::Once { ticket, command: "".into() }, OWNER;
        Proposal::Open { .. } => Proposal::Open { lifetime: SECOND }, CLIENTS;
        Proposal::Metadata(_) => Proposal::Metadata(Box::new(new_topic("shop"))), CLIENTS;
    };
    let records = kinds! { PartitionRequest, ask;
        PartitionRequest::Produce(_) => PartitionRequest::Produce(produce()), WITH_GRANT;
        PartitionRequest::Consume(_) => PartitionRequest::Consume(CONSUME), WITH_GRANT;
        PartitionRequest::Offsets => PartitionRequest::Offsets, WITH_GRANT;
    };
    let requests = kinds! { Request, core::convert::identity;
        Request::Propose(_) => Request::Propose(Proposal::Command(put())), WITH_GRANT;
        Request::Query { .. } => Request::Query { query: "key".into() }, WITH_GRANT;
        Request::QueryStale { .. } => Request::QueryStale { query: "key".into() }, WITH_GRANT;
        Request::Status => Request::Status, CLIENTS;
        Request::Entries { .. } => Request::Entries { from: after, limit: 1 }, MEMBERS;
        Request::Members => Request::Members, EVERYBODY;
        Request::AddMember { .. } => Request::AddMember { node: id(REMOVED), address: name(REMOVED), votes: false }, OPERATORS;
        Request::ChangeMembers(_) => Request::ChangeMembers(vec![Step::Remove(node)]), OPERATORS;
        Request::HandOver { .. } => Request::HandOver { to: Some(node) }, OPERATORS;
        Request::Metadata => Request::Metadata, CLIENTS;
        Request::FollowMetadata { .. } => Request::FollowMetadata { after }, CLIENTS;
        Request::Ask { .. } => ask(PartitionRequest::Offsets), WITH_GRANT;
        Request::Explain { .. } => Request::Explain { node }, CLIENTS;
        Request::Record => Request::Record, MEMBERS;
    };
    [proposals, records, requests].concat()
}

#[rustfmt::skip]
fn questions(fixture: &Fixture) -> Rows {
    let partition = fixture.partition;
    let offset = Offset::new(0);
    let epoch = fixture.cluster.nodes[&LEADER].metadata().partition(partition).unwrap().leader_epoch;
    let exchange = |question| Request::exchange_of(7, partition, epoch, question);
    kinds! { Question, exchange;
        Question::Plain(_) => Question::Plain(PartitionRequest::Produce(produce())), WITH_GRANT;
        Question::After(..) => Question::After(Stamp { producer: Default::default(), sequence: 0 }, produce()), WITH_GRANT;
        Question::Range(..) => Question::Range(CONSUME, offset), WITH_GRANT;
        Question::Epoch(_) => Question::Epoch(CONSUME), WITH_GRANT;
        Question::Delete(_) => Question::Delete(offset), WITH_GRANT;
        Question::Fencing(..) => Question::Fencing(None, produce()), WITH_GRANT;
        Question::Admits(..) => Question::Admits(Acks::All, 1), WITH_GRANT;
        Question::Search(_) => Question::Search(Default::default()), WITH_GRANT;
    }
}

#[rustfmt::skip]
fn extensions() -> Rows {
    let index = LogIndex::default();
    let node = id(STRANGER);
    let newcomer = || JoiningNode { token: [1; 32], key: [2; 32], address: name(STRANGER), replaces: None };
    let unrestrict = access::Change::Unrestrict("other.client".parse().unwrap());
    let requests = kinds! { NodeRequest, Request::from;
        NodeRequest::Health => NodeRequest::Health, CLIENTS;
        NodeRequest::Lineage => NodeRequest::Lineage, EVERYBODY;
        NodeRequest::AwaitApplied(_) => NodeRequest::AwaitApplied(index), CLIENTS;
        NodeRequest::ListMoves => NodeRequest::ListMoves, CLIENTS;
        NodeRequest::VirtualNodes => NodeRequest::VirtualNodes, CLIENTS;
        NodeRequest::SetReplicationFactor(_) => NodeRequest::SetReplicationFactor(FactorChange { topic: TopicId::new(1), version: 1, replicas: 3 }), CLIENTS;
        NodeRequest::Snapshot => NodeRequest::Snapshot, MEMBERS;
        NodeRequest::SetScrubRate(_) => NodeRequest::SetScrubRate(0), MEMBERS;
        NodeRequest::SetPriority(_) => NodeRequest::SetPriority(0), MEMBERS;
        NodeRequest::Enroll(_) => NodeRequest::Enroll(EnrollmentRequest::Tokens), OPERATORS;
        NodeRequest::Export(..) => NodeRequest::Export(1, ExportRequest::End), MEMBERS;
        NodeRequest::Policy => NodeRequest::Policy, OPERATORS;
        NodeRequest::ChangePolicy(_) => NodeRequest::ChangePolicy(unrestrict), OPERATORS;
        NodeRequest::EndSessions(_) => NodeRequest::EndSessions(Termination { sessions: Vec::new(), release: Release::AtExpiry }), OPERATORS;
        NodeRequest::Access(AccessQuery::OwnGrants) => NodeRequest::Access(AccessQuery::OwnGrants), CLIENTS;
        NodeRequest::Access(AccessQuery::TopicNames(_)) => NodeRequest::Access(AccessQuery::TopicNames(Vec::new())), CLIENTS;
        NodeRequest::Access(AccessQuery::Sessions(..)) => NodeRequest::Access(AccessQuery::Sessions(SessionSelector::All, index)), OPERATORS;
        NodeRequest::Access(AccessQuery::HasSeen(_)) => NodeRequest::Access(AccessQuery::HasSeen(Revocation::Name(Caller::Client.into()))), OPERATORS;
        NodeRequest::Access(AccessQuery::TokenAuthorities) => NodeRequest::Access(AccessQuery::TokenAuthorities), OPERATORS;
    };
    let orders = kinds! { EnrollmentRequest, |order| Request::from(NodeRequest::Enroll(order));
        EnrollmentRequest::Admit(_) => EnrollmentRequest::Admit(newcomer()), MEMBERS;
        EnrollmentRequest::AdmitProved(..) => EnrollmentRequest::AdmitProved(newcomer(), vec![0; 64]), MEMBERS;
        EnrollmentRequest::Uncertified => EnrollmentRequest::Uncertified, MEMBERS;
        EnrollmentRequest::Preview(_) => EnrollmentRequest::Preview(newcomer()), MEMBERS;
        EnrollmentRequest::Tokens => EnrollmentRequest::Tokens, OPERATORS;
        EnrollmentRequest::Change(Change::Certify(..)) => EnrollmentRequest::Change(Change::Certify(node, vec![1])), MEMBERS;
        EnrollmentRequest::Change(Change::Create { .. }) => EnrollmentRequest::Change(Change::Create { key: [3; 32], authority: [0; 20], uses: 1, lifetime: SECOND }), OPERATORS;
        EnrollmentRequest::Change(Change::Revoke(_)) => EnrollmentRequest::Change(Change::Revoke("0".to_owned())), OPERATORS;
        EnrollmentRequest::Change(Change::Admit(..)) => EnrollmentRequest::Change(Change::Admit(node, newcomer())), INTERNAL;
        EnrollmentRequest::Change(Change::Amend(..)) => EnrollmentRequest::Change(Change::Amend(node, newcomer())), INTERNAL;
        EnrollmentRequest::Change(Change::Close(_)) => EnrollmentRequest::Change(Change::Close(node)), INTERNAL;
        EnrollmentRequest::Change(Change::Tick) => EnrollmentRequest::Change(Change::Tick), INTERNAL;
    };
    let of_driver = [Input::sender(callers()[6]), Input::upkeep_done(node, UpkeepResult::Declined)].map(|input| {
        let Input::Request { request, .. } = input else { panic!("{input:?}") };
        ("an input of the driver", request, INTERNAL)
    });
    [requests, orders, of_driver.to_vec()].concat()
}

/// The topic is deleted last, and the other commands name nothing that exists.
#[rustfmt::skip]
fn commands(topic: TopicId) -> Rows {
    let node = id(STRANGER);
    let epoch = NodeEpoch::default();
    let seen = LogIndex::default();
    let plan = LogIndex::default();
    let partition = PartitionId { topic, number: 99 };
    let of_partition = PartitionEpoch::default();
    let configure = |recovery| Command::ConfigureTopic { topic, version: 99, min_in_sync: None, recovery, retention: None };
    let alteration = Alteration { partition, leader: node, node_epoch: epoch, leader_epoch: Default::default(), epoch: of_partition, in_sync: Vec::new(), is_recovered: false, voids_earlier: false };
    kinds! { Command, Request::metadata;
        Command::CreateTopic { .. } => new_topic("orders"), WITH_GRANT;
        Command::AddPartitions { .. } => Command::AddPartitions { topic, from: 99, assignments: Vec::new() }, WITH_GRANT;
        Command::ConfigureTopic { recovery: None, .. } => configure(None), WITH_GRANT;
        Command::ConfigureTopic { .. } => configure(Some(Recovery::Manual)), OPERATORS;
        Command::SetFeatureLevel { to: ..=3, .. } => Command::SetFeatureLevel { from: 1, to: 3 }, CLIENTS;
        Command::SetFeatureLevel { .. } => Command::SetFeatureLevel { from: 1, to: 4 }, OPERATORS;
        Command::FenceNode { reason: FenceReason::Operator, .. } => Command::FenceNode { node, epoch, seen, reason: FenceReason::Operator }, OPERATORS;
        Command::FenceNode { .. } => Command::FenceNode { node, epoch, seen, reason: FenceReason::Dead }, INTERNAL;
        Command::SetDraining { .. } => Command::SetDraining { node, seen, is_draining: true }, OPERATORS;
        Command::SetShare { .. } => Command::SetShare { node, seen, weight: 1, rack: None }, OPERATORS;
        Command::DeregisterNode { .. } => Command::DeregisterNode { node, epoch }, OPERATORS;
        Command::ElectLeader { .. } => Command::ElectLeader { partition, epoch: of_partition, election: Election::Preferred }, OPERATORS;
        Command::StartReassignment { .. } => Command::StartReassignment { partition, epoch: of_partition, target: vec![node] }, OPERATORS;
        Command::CancelReassignment { .. } => Command::CancelReassignment { partition, epoch: of_partition }, OPERATORS;
        Command::SubmitPlan { .. } => Command::SubmitPlan { part: PlanPart::Further { plan, from: 9 }, changes: Vec::new(), is_last: true }, OPERATORS;
        Command::CancelPlan { .. } => Command::CancelPlan { plan }, OPERATORS;
        Command::RegisterNode(_) => Command::RegisterNode(registration()), INTERNAL;
        Command::UnfenceNode { .. } => Command::UnfenceNode { node, epoch, seen, applied: seen }, INTERNAL;
        Command::BeginShutdown { .. } => Command::BeginShutdown { node, epoch, seen }, INTERNAL;
        Command::AlterPartition(_) => Command::AlterPartition(alteration), INTERNAL;
        Command::AlterPartitions(_) => Command::AlterPartitions(Vec::new()), INTERNAL;
        Command::FinishPlan { .. } => Command::FinishPlan { plan }, INTERNAL;
        Command::DeleteTopic { .. } => Command::DeleteTopic { topic }, WITH_GRANT;
    }
}

fn registration() -> Registration {
    Registration::new(id(STRANGER), Token::new(1), BootId::new(1), name(STRANGER))
}

#[test]
fn every_request_against_every_caller() {
    // A follower forwards some proposals, and the leader must decide in the same way.
    for node in [LEADER, MEMBER] {
        let mut fixture = Fixture::new();
        let rows = [requests(&fixture), questions(&fixture), extensions(), commands(fixture.partition.topic)];
        for (kind, request, verdicts) in rows.concat() {
            if node == MEMBER && matches!(request, Request::Propose(Proposal::Command(_))) {
                continue;
            }
            // Those who are refused come first, so that the topic is still there.
            let mut columns: Vec<_> = callers().into_iter().zip(verdicts).collect();
            columns.sort_by_key(|(_, verdict)| *verdict == S);
            for (sender, expected) in columns {
                assert_eq!(
                    fixture.verdict(node, sender, request.clone()),
                    expected,
                    "{kind} by {sender:?} at {node}"
                );
            }
        }
    }
}

// Columns of the messages: stranger, member, removed node, and a stranger whose name is revoked.
const ALWAYS: [bool; 4] = [true, true, true, true];
const UNLESS_REVOKED: [bool; 4] = [true, true, true, false];
const UNLESS_REMOVED: [bool; 4] = [true, true, false, false];
const OF_MEMBERS: [bool; 4] = [false, true, false, false];

#[test]
#[rustfmt::skip]
fn every_message_against_every_node() {
    let Fixture { mut cluster, partition, .. } = Fixture::new();
    let revoked: Principal = Caller::Node(id(STRANGER + 1)).into();
    cluster.ask(LEADER, Caller::Operator, NodeRequest::ChangePolicy(access::Change::Revoke(Revocation::Name(revoked))).into());
    let term = Term::new(1);
    let other = id(77);
    let at = raft::Position::default();
    let call = CallId { node: other, boot: BootId::new(1), number: 1 };
    let vote = raft::Message { to: other, term, body: raft::Body::TimeoutNow };
    let listing = cluster.nodes[&MEMBER].core.cx.own_listing();
    let greeting = crate::formation::Message::Greeting { names: None, address: name(77), standing: Default::default() };
    let parcel = SnapshotMeta { term, at: raft::BIRTH, membership: Default::default(), length: 9, checksum: 0 };
    let beat = Heartbeat { registration: registration(), applied: LogIndex::default(), is_leaving: false };
    let probe = Probe { node: other, boot: call.boot, sent_micros: 1 };
    let window_probe = WindowProbe { session: NodeEpoch::default(), number: 1 };
    let repair = RepairRequest { session: NodeEpoch::default(), partition, offsets: Offset::new(0)..Offset::new(1) };
    let fetch = Fetch { session: NodeEpoch::default(), leader_epoch: Default::default(), at: Offset::new(0), last_epoch: None, knows: Default::default() };
    let restart = OutOfRangeResponse { partition, fetch, start: Offset::new(1), deleted: Vec::new() };
    let introduction = Introduction { boot: call.boot, rules: KeyValue::default().rules(), initial_state: None, wants_reply: false };
    let lineage = "1.0.0".parse().unwrap();
    let address = name(77);
    let foreign = Greeting { lineage, origin: Origin::Restore, initial_voters: None, dialed: address.clone(), address, is_response: true, knows_recipient: false };
    let messages = kinds! { PeerMessage, core::convert::identity;
        PeerMessage::Formation(_) => PeerMessage::Formation(greeting), ALWAYS;
        PeerMessage::Raft(_) => PeerMessage::Raft(vote), UNLESS_REVOKED;
        PeerMessage::Announce { .. } => PeerMessage::Announce { listing: listing.clone(), life: Life::Member, proves: None }, UNLESS_REVOKED;
        PeerMessage::Forward { .. } => PeerMessage::Forward { call, term: Term::default(), proposal: Proposal::Open { lifetime: SECOND } }, ALWAYS;
        PeerMessage::Forwards { .. } => PeerMessage::Forwards { term, proposals: Vec::new() }, ALWAYS;
        PeerMessage::Forwarded { .. } => PeerMessage::Forwarded { call, reply: Box::new(Reply::Unknown) }, UNLESS_REMOVED;
        PeerMessage::Notice { .. } => PeerMessage::Notice { to: other, token: Some(Token::new(1)), notice: Notice::Noted { begins: None } }, UNLESS_REMOVED;
        PeerMessage::Dismissed { .. } => PeerMessage::Dismissed { node: other }, UNLESS_REMOVED;
        PeerMessage::Meet { .. } => PeerMessage::Meet { address: ([10, 0, 0, 1], 1).into() }, UNLESS_REMOVED;
        PeerMessage::ReadIndexAt { .. } => PeerMessage::ReadIndexAt { call, index: None }, UNLESS_REMOVED;
        PeerMessage::Snapshot(SnapshotMessage::Part { .. }) => PeerMessage::Snapshot(SnapshotMessage::Part { parcel, offset: 5, bytes: "".into() }), UNLESS_REMOVED;
        PeerMessage::Replicas(ReplicaMessage::Replication(io::Message::Fetched(_))) => PeerMessage::Replicas(ReplicaMessage::Replication(io::Message::Fetched(Vec::new()))), UNLESS_REMOVED;
        PeerMessage::Snapshot(SnapshotMessage::Received { .. }) => PeerMessage::Snapshot(SnapshotMessage::Received { term, at, until: 0, is_done: false }), OF_MEMBERS;
        PeerMessage::Replicas(ReplicaMessage::Replication(io::Message::Fetch(_))) => PeerMessage::Replicas(ReplicaMessage::Replication(io::Message::Fetch(Vec::new()))), OF_MEMBERS;
        PeerMessage::ReadIndex(_) => PeerMessage::ReadIndex(call), OF_MEMBERS;
        PeerMessage::Beat(_) => PeerMessage::Beat(Box::new(beat)), OF_MEMBERS;
        PeerMessage::DiskQuery(_) => PeerMessage::DiskQuery(Default::default()), OF_MEMBERS;
        PeerMessage::DiskReport(_) => PeerMessage::DiskReport(Default::default()), OF_MEMBERS;
        PeerMessage::Alterations(_) => PeerMessage::Alterations(Vec::new()), OF_MEMBERS;
        PeerMessage::StateTransfer(StateMessage::Chunk(..)) => PeerMessage::StateTransfer(StateMessage::Chunk(1, "".into())), UNLESS_REMOVED;
        PeerMessage::StateTransfer(StateMessage::Request(..)) => PeerMessage::StateTransfer(StateMessage::Request(1, "".into())), OF_MEMBERS;
        PeerMessage::StateTransfer(StateMessage::WantsSnapshot(_)) => PeerMessage::StateTransfer(StateMessage::WantsSnapshot(at.index)), OF_MEMBERS;
        PeerMessage::Probe(_) => PeerMessage::Probe(probe), OF_MEMBERS;
        PeerMessage::ProbeResponse { .. } => PeerMessage::ProbeResponse { probe, commit: None }, UNLESS_REMOVED;
        PeerMessage::Replicas(ReplicaMessage::Probe(_)) => PeerMessage::Replicas(ReplicaMessage::Probe(window_probe)), OF_MEMBERS;
        PeerMessage::Replicas(ReplicaMessage::Echo(_)) => PeerMessage::Replicas(ReplicaMessage::Echo(window_probe)), UNLESS_REMOVED;
        PeerMessage::Replicas(ReplicaMessage::OutOfRangeResponse(_)) => PeerMessage::Replicas(ReplicaMessage::OutOfRangeResponse(restart.clone())), UNLESS_REMOVED;
        PeerMessage::Repair(RepairMessage::Request(_)) => PeerMessage::Repair(RepairMessage::Request(repair.clone())), OF_MEMBERS;
        PeerMessage::Repair(RepairMessage::Answer(..)) => PeerMessage::Repair(RepairMessage::Answer(repair, Vec::new())), UNLESS_REMOVED;
        PeerMessage::Introduction(_) => PeerMessage::Introduction(introduction), UNLESS_REMOVED;
        PeerMessage::Behind => PeerMessage::Behind, UNLESS_REMOVED;
        PeerMessage::Fitness(_) => PeerMessage::Fitness(Default::default()), UNLESS_REMOVED;
        PeerMessage::CommandLimit(_) => PeerMessage::CommandLimit(None), UNLESS_REMOVED;
        PeerMessage::HashPoll(_) => PeerMessage::HashPoll(Default::default()), OF_MEMBERS;
        PeerMessage::OlderCluster { .. } => PeerMessage::OlderCluster { node: other, is_final: false }, UNLESS_REMOVED;
        PeerMessage::ClusterAge { .. } => PeerMessage::ClusterAge { time: Default::default(), listing, applied: at }, UNLESS_REMOVED;
        PeerMessage::EqualAges => PeerMessage::EqualAges, UNLESS_REMOVED;
        PeerMessage::Unreached(_) => PeerMessage::Unreached(Default::default()), UNLESS_REMOVED;
        PeerMessage::Sighting(_) => PeerMessage::Sighting(Box::new(Sighting { generation: Default::default(), coexisting: Default::default(), displaced: None })), OF_MEMBERS;
        PeerMessage::Superseded(_) => PeerMessage::Superseded(foreign.lineage), OF_MEMBERS;
        PeerMessage::Unknown => PeerMessage::Unknown, UNLESS_REMOVED;
        // This comes last, because its senders are foreign afterwards.
        PeerMessage::Greeting(_) => PeerMessage::Greeting(Box::new(foreign.clone())), ALWAYS;
    };
    for (kind, message, expected) in messages {
        assert_eq!(is_taken_from_each_node(&mut cluster, &message), expected, "{kind}");
    }
}

/// Sends a message from the node of each column, and returns whether the recipient has accepted it.
fn is_taken_from_each_node(cluster: &mut Cluster<KeyValue>, message: &PeerMessage) -> [bool; 4] {
    [STRANGER, MEMBER, REMOVED, STRANGER + 1].map(|from| {
        cluster.events.clear();
        let message = compat::message::encode(message.clone(), id(from), BootId::new(1));
        cluster
            .input(if from == MEMBER { LEADER } else { MEMBER }, Input::Message { from: id(from), message });
        !cluster.events.iter().any(|(_, event)| *event == Event::MessageDenied { from: id(from) })
    })
}

#[test]
fn only_a_member_forwards_proposals_and_only_with_their_sender() {
    let Fixture { mut cluster, .. } = Fixture::new();
    let term = cluster.nodes[&LEADER].standing().unwrap().term;
    let mut reply_to = |from: u64, number: u64, sender: Option<Sender>| {
        let call = |number| CallId { node: id(from), boot: BootId::new(1 << 40), number };
        let proposal = Proposal::Metadata(Box::new(Command::CancelPlan { plan: LogIndex::new(1) }));
        let proposals = vec![(call(number), Submitted { sender: sender.map(Into::into), proposal })];
        let message =
            compat::message::encode(PeerMessage::Forwards { term, proposals }, id(from), call(0).boot);
        cluster.input(LEADER, Input::Message { from: id(from), message });
        let answers = cluster.wire.drain(..).filter_map(|(.., message)| match message {
            Message::Forwarded { call: answered, reply } if answered == call(number) => Some(*reply),
            _ => None,
        });
        answers.last()
    };
    let redirect =
        Reply::Rejected(Rejection::NotLeader { leader: Some(id(LEADER)), address: Some(name(LEADER)) });
    let client = Some(callers()[3]);
    let operator = Some(callers()[6]);
    for (from, number, sender) in [(REMOVED, 1, operator), (STRANGER, 1, operator), (MEMBER, 1, None)] {
        assert_eq!(reply_to(from, number, sender), Some(redirect.clone()), "node {from} for {sender:?}");
    }
    assert_eq!(reply_to(MEMBER, 2, client), Some(Reply::Rejected(Rejection::Forbidden)));
    assert_eq!(reply_to(MEMBER, 3, operator), None, "it is appended");
}

#[test]
fn a_removed_node_neither_gossips_nor_passes_for_an_older_cluster() {
    let Fixture { mut cluster, .. } = Fixture::new();
    let founders = crate::formation::VoterSet::new([id(REMOVED), id(STRANGER)].into()).unwrap();
    let soft_state = crate::formation::FormationState::Formed(founders);
    let greeting =
        crate::formation::Message::Greeting { names: None, address: name(REMOVED), standing: soft_state };
    cluster.input(LEADER, Input::Message { from: id(REMOVED), message: Message::Formation(greeting) });
    assert_eq!(cluster.nodes[&LEADER].status().refusal, None);
    let datagram =
        crate::swim::Input::Datagram { from: id(REMOVED), via: ([10, 0, 0, 1], 1).into(), bytes: vec![0] };
    cluster.input(LEADER, Input::Gossip(datagram));
    assert_eq!(cluster.events.last(), Some(&(LEADER, Event::MessageDenied { from: id(REMOVED) })));
}
