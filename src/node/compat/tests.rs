//! Each carrier against the bytes that release 0.1.3 has written, in both directions.

use core::assert_matches;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::envelope::{self, Tagged};
use super::extension::Extension;
use super::lineage::MessageWithLineage;
use super::said::{Playback, ResultCapture};
use super::{ids, input, job, message, redaction, rejection, reply};
use crate::application::access::{self, Policy, PolicyError, Principal, Sender};
use crate::application::state_machine::stored::{MaintenanceResult, StateReport};
use crate::application::state_machine::{Hashes, Rules, catch_panic};
use crate::base::codec;
use crate::base::id::{
    BootId, ClusterId, LeaderEpoch, LogIndex, NodeEpoch, Offset, PartitionId, ReadId, RequestId, Term, Token,
    TopicId,
};
use crate::base::time::Instant;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::enrollment::{EnrollmentRequest, EnrollmentResponse};
use crate::cluster_state::session::{ClusterTime, Proposal};
use crate::node::backup::data::{ExportRequest, ExportResult};
use crate::node::protocol::job::{FrozenOutcome, JobId, JobResult, StateDigest};
use crate::node::protocol::message::{
    HashPoll, Introduction, PeerMessage, Probe, RepairMessage, RepairRequest, Sighting, StateMessage,
};
use crate::node::protocol::request::{Direction, NodeReply, NodeRequest, RemoteRequest, Submitted};
use crate::node::protocol::{Incoming, LocalInput, Reader, StoreResult};
use crate::node::tests::cluster::{id, name};
use crate::node::{
    CallId, Caller, Health, Input, Integrity, MachineStatus, Message, NotReady, Notice, Rejection, Reply,
    Request,
};
use crate::partition::controller::{DiskQuery, DiskReport, LogReport};
use crate::partition::replica::io::Acks;
use crate::partition::replicas::exchange::{Addressed, Exchange, Exchanged, Question};
use crate::partition::replicas::io::{PartitionRequest, PartitionRequestError, Produce};
use crate::partition::replicas::message::{ReplicaMessage, WindowProbe};
use crate::partition::upkeep::{Capacity, UpkeepResult};
use crate::raft::Position;

const BOOT: BootId = BootId::new(3);
const INDEX: LogIndex = LogIndex::new(7);
const PARTITION: PartitionId = PartitionId { topic: TopicId::new(5), number: 6 };
const SECOND: Duration = Duration::from_secs(1);

/// The lines of one group in the file. A test must use all of them.
struct Golden(BTreeMap<&'static str, Vec<u8>>);

impl Golden {
    fn of(group: &str) -> Golden {
        let line = |line: &'static str| {
            let (name, hex) = line.strip_prefix(group)?.strip_prefix('/')?.split_once(' ')?;
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            Some((name, (0..hex.len()).step_by(2).map(byte).collect()))
        };
        Golden(include_str!("../../../tests/released/carriers.txt").lines().filter_map(line).collect())
    }

    /// Asserts that a value is encoded as it was, and returns what those bytes decode to.
    fn check<T: DeserializeOwned + Serialize>(&mut self, name: &str, encoded: &T) -> T {
        let bytes = self.take(name);
        assert_eq!(codec::encode(encoded), bytes, "{name}");
        codec::decode(&bytes).unwrap()
    }

    fn take(&mut self, name: &str) -> Vec<u8> {
        self.0.remove(name).unwrap_or_else(|| panic!("the file has no {name}"))
    }

    fn finish(self) {
        assert!(self.0.is_empty(), "not checked: {:?}", self.0.keys());
    }
}

fn sender() -> Sender {
    Sender::new("shop.client".parse::<Principal>().unwrap(), None)
}

fn exchange(question: Question) -> Exchange {
    let addressed = Addressed { partition: PARTITION, epoch: LeaderEpoch::new(2), question };
    Exchange { session: 8, bytes: 100, wait: SECOND, questions: vec![(1, addressed)] }
}

fn produce() -> Question {
    let produce =
        Produce { acks: Acks::All, timeout: SECOND, count: 1, stamp: None, records: "records".into() };
    Question::Plain(PartitionRequest::Produce(produce))
}

#[test]
fn requests_keep_their_bytes() {
    let mut golden = Golden::of("request");
    for (name, request) in [
        ("health", NodeRequest::Health),
        ("snapshot", NodeRequest::Snapshot),
        ("enroll", NodeRequest::Enroll(EnrollmentRequest::Tokens)),
        ("await-applied", NodeRequest::AwaitApplied(INDEX)),
        ("export", NodeRequest::Export(9, ExportRequest::Read(4))),
        ("scrub-rate", NodeRequest::SetScrubRate(1000)),
        ("policy", NodeRequest::Policy),
        ("change-policy", NodeRequest::ChangePolicy(access::Change::Unrestrict(sender().principal))),
    ] {
        let released = golden.check(name, &Request::from(request.clone()));
        assert_eq!(RemoteRequest::from(released), RemoteRequest::Node(request));
    }
    for (name, direction, exchange) in [
        ("write-exchange", Direction::Write, exchange(produce())),
        ("read-exchange", Direction::Read, exchange(Question::Plain(PartitionRequest::Offsets))),
    ] {
        let released = golden.check(name, &Request::from_exchange(direction, &exchange));
        assert_eq!(released.direction(), Some(direction));
        assert_eq!(RemoteRequest::from(released), RemoteRequest::Exchange(direction, exchange));
    }
    golden.finish();
}

#[test]
fn replies_keep_their_bytes() {
    let mut golden = Golden::of("reply");
    let released_health: Reply = codec::decode(&golden.take("health")).unwrap();
    let mut check = |name, reply: NodeReply<'_>| golden.check(name, &reply::encode(&reply, INDEX));
    assert_eq!(check("empty", NodeReply::Empty).decode_node_reply(), Some(()));
    let status = MachineStatus {
        rules: Rules::new("shop", 1..=2),
        in_force: None,
        waits_for: vec![id(2)],
        difference: None,
        applied: INDEX,
        snapshot: INDEX,
        address_conflicts: Vec::new(),
    };
    let health = Health {
        ready: Err(NotReady::Behind(3)),
        unreadable_state: None,
        apply_lag: 2 * SECOND,
        state_bytes: 9,
        is_state_near_limit: true,
        state_bytes_fetched: Some(5),
        state_bytes_sent: 6,
        problems: Vec::new(),
        write_time: SECOND,
        pending_joins: Vec::new(),
        integrity: Integrity::default(),
        unfitness: None,
        priority: 0,
        lineage: None,
        database: None,
        vitals: None,
    };
    // The health has gained fields at its end, which a release skips.
    let fields = |reply: &Reply| reply.decode_node_reply::<(MachineStatus, Vec<Vec<u8>>)>().unwrap().1;
    let reply = reply::encode(&NodeReply::Health(&status, &health), INDEX);
    assert!(fields(&reply).starts_with(&fields(&released_health)));
    assert_eq!(
        (released_health.decode_node_reply(), Health::from_reply(&released_health)),
        (Some(status), Some(health))
    );
    let pending = EnrollmentResponse::Pending;
    assert_eq!(check("enrollment", NodeReply::Enrollment(&pending)).decode_node_reply(), Some(pending));
    let reply =
        check("exported", NodeReply::Exported { export_id: 9, result: ExportResult::Opened, data: b"data" });
    assert_eq!(reply.decode_export_reply(), Some((ExportResult::Opened, "data".into())));
    assert_eq!(
        check("policy", NodeReply::Policy(&Policy::default())).decode_node_reply(),
        Some(Policy::default())
    );
    let error = PolicyError::FeatureLevel;
    assert_eq!(check("policy-error", NodeReply::PolicyError(&error)).decode_node_reply(), Some(error));
    for (name, error) in [
        ("exchanged", PartitionRequestError::Busy),
        ("exchanged-with-denial", PartitionRequestError::Denied("no grant".to_owned())),
    ] {
        let exchanged =
            Exchanged { cluster: ClusterId::new(4), mailbox: (None, 1), answers: vec![(1, Err(error))] };
        assert_eq!(check(name, NodeReply::Exchanged(&exchanged)).exchanged(), Some(exchanged));
    }
    golden.finish();
}

#[test]
fn rejections_keep_their_bytes() {
    let mut golden = Golden::of("rejection");
    for (name, rejection) in [
        ("query-panicked", Rejection::QueryPanicked("boom".to_owned())),
        ("denied", Rejection::Denied("no grant".to_owned())),
        ("disk-full", Rejection::DiskFull),
    ] {
        let reply = golden.check(name, &Reply::Rejected(rejection::encode(rejection.clone(), 2)));
        let Reply::Rejected(released) = reply else { panic!("{reply:?}") };
        assert_eq!(rejection::decode(released), rejection);
    }
    golden.finish();
    let plain = Reply::Rejected(Rejection::NotRecorded("no recorder".to_owned()));
    assert_eq!(codec::decode(&codec::encode(&plain)), Ok(plain));
}

fn messages() -> Vec<(&'static str, PeerMessage)> {
    let probe = Probe { node: id(2), boot: BOOT, sent_micros: 1234 };
    let proposal = |number, command: &'static str| {
        let proposal = Proposal::Command(command.into());
        (CallId { node: id(2), boot: BOOT, number }, Submitted { sender: Some(Arc::new(sender())), proposal })
    };
    let introduction = |initial_state| {
        let rules = Rules::new("shop", 1..=2);
        PeerMessage::Introduction(Introduction { boot: BOOT, rules, initial_state, wants_reply: true })
    };
    let notice = Notice::Ask { leader: id(2), address: name(2) };
    let age = PeerMessage::ClusterAge {
        time: ClusterTime::default().after(60 * SECOND),
        listing: Listing { address: name(2), token: Token::new(5), votes: true },
        applied: Position { index: INDEX, term: Term::new(2) },
    };
    let session = NodeEpoch::new(4);
    let repair = RepairRequest { session, partition: PARTITION, offsets: Offset::new(10)..Offset::new(20) };
    let proposals = vec![proposal(1, "one"), proposal(2, "two")];
    vec![
        ("state-request", PeerMessage::StateTransfer(StateMessage::Request(4, "request".into()))),
        ("state-piece", PeerMessage::StateTransfer(StateMessage::Chunk(4, "piece".into()))),
        ("wants-snapshot", PeerMessage::StateTransfer(StateMessage::WantsSnapshot(INDEX))),
        ("probe", PeerMessage::Probe(probe)),
        ("probe-answer", PeerMessage::ProbeResponse { probe, commit: Some(INDEX) }),
        ("forwards", PeerMessage::Forwards { term: Term::new(2), proposals }),
        ("notice", PeerMessage::Notice { to: id(1), token: None, notice }),
        ("introduction", introduction(None)),
        ("founder-introduction", introduction(Some(77))),
        ("behind", PeerMessage::Behind),
        ("cluster-age", age),
        ("repair-request", PeerMessage::Repair(RepairMessage::Request(repair.clone()))),
        ("repair-answer", PeerMessage::Repair(RepairMessage::Answer(repair, Vec::new()))),
        ("window-probe", PeerMessage::Replicas(ReplicaMessage::Probe(WindowProbe { session, number: 1 }))),
        ("window-echo", PeerMessage::Replicas(ReplicaMessage::Echo(WindowProbe { session, number: 1 }))),
    ]
}

#[test]
fn messages_keep_their_bytes() {
    let mut golden = Golden::of("message");
    for (name, sent) in messages() {
        let released = golden.check(name, &message::encode(sent.clone(), id(2), BOOT));
        assert_eq!(message::decode(id(2), released), sent);
    }
    golden.finish();
}

#[test]
fn extensions_of_level_7_keep_their_bytes() {
    let hashes = vec![(INDEX, Hashes { answers: None, state: Some(9) })];
    let poll = HashPoll { versions: (1, 2), hashes, is_outvoted: true, is_reply: false };
    let generation = "1.7.8".parse::<crate::node::Lineage>().unwrap().generation();
    let sighting = Sighting { generation, coexisting: [id(2)].into(), displaced: Some(id(3)) };
    let sent_at = Instant::from_nanos(9);
    let query = DiskQuery { sent_at, led: vec![PARTITION], incoming: vec![(PARTITION, 8)] };
    let log = LogReport { bytes: 8, end: Offset::new(4), is_damaged: true };
    let capacity = Some(Capacity { free_bytes: 1, used_bytes: 2 });
    let report = DiskReport { sent_at, capacity, pending_bytes: 3, logs: vec![(PARTITION, log)] };
    for (extension, bytes) in [
        (Extension::CommandLimit(None), &[6, 0, 71, 0][..]),
        (Extension::CommandLimit(Some(32)), &[6, 0, 71, 1, 32]),
        (Extension::HashPoll(poll), &[6, 0, 72, 1, 2, 1, 7, 0, 1, 9, 1, 0]),
        (Extension::Sighting(Box::new(sighting)), &[6, 0, 73, 7, 8, 1, 2, 1, 3]),
        (Extension::Unreached([id(2)].into()), &[6, 0, 74, 1, 2]),
        (Extension::DiskQuery(query), &[6, 0, 75, 9, 1, 5, 6, 1, 5, 6, 8]),
        (Extension::DiskReport(report), &[6, 0, 76, 9, 1, 1, 2, 3, 1, 5, 6, 8, 4, 1]),
    ] {
        assert_eq!(extension.encode(), bytes);
        assert_eq!(Extension::decode(bytes), Some(extension));
    }
}

#[test]
fn stamp_contains_a_message_unless_that_is_for_other_clusters() {
    let stamp = Some((id(2), "1.7.8".parse().unwrap()));
    for (name, sent) in messages() {
        let message = message::encode(sent.clone(), id(2), BOOT);
        let bare = codec::encode(&message);
        assert_eq!(
            codec::encode(&MessageWithLineage { sender: None, message: message.clone() }),
            bare,
            "{name}"
        );
        let received: MessageWithLineage =
            codec::decode(&codec::encode(&MessageWithLineage { sender: stamp, message: message.clone() }))
                .unwrap();
        let stamp = if sent.may_cross_lineages() { None } else { stamp };
        assert_eq!(received, MessageWithLineage { sender: stamp, message }, "{name}");
    }
}

#[test]
fn note_of_a_later_release_is_unknown_and_a_known_one_survives_redaction() {
    let verdict = PeerMessage::OlderCluster { node: id(9), is_final: true };
    let Message::Forwarded { call, reply } = message::encode(verdict.clone(), id(2), BOOT) else {
        panic!("no note")
    };
    let Reply::Entries(entries) = &*reply else { panic!("{reply:?}") };
    let extension = entries[0].command().unwrap().clone();
    assert_eq!(redaction::redact_extension_entry(&extension), Some(extension.clone()));
    let carrying = |bytes: Bytes| {
        let entries = vec![crate::raft::Entry::of_command(Position::default(), bytes)];
        message::decode(id(2), Message::Forwarded { call, reply: Box::new(Reply::Entries(entries)) })
    };
    assert_eq!(carrying(extension), verdict);
    assert_eq!(
        carrying(codec::encode(&(6_u32, ClusterTime::default(), 64_u32)).into()),
        PeerMessage::Unknown
    );
}

fn job_results() -> Vec<(&'static str, JobResult)> {
    let job = JobId::new(5);
    let frozen = |outcome| JobResult::FrozenQuery { job, outcome };
    let report = StateReport { head: INDEX, ..StateReport::default() };
    vec![
        ("executed", JobResult::Executed { count: 3 }),
        ("frozen-answer", frozen(FrozenOutcome::Answer("answer".into()))),
        ("frozen-panic", frozen(FrozenOutcome::Panicked("boom".to_owned()))),
        ("frozen-failure", frozen(FrozenOutcome::Failed("broken".to_owned()))),
        ("frozen-not-run", frozen(FrozenOutcome::NotRun)),
        ("audited", JobResult::Audited(Some(StateDigest { hash: Some(11), length: 12, row_bytes: 13 }))),
        (
            "database-checked",
            JobResult::DatabaseMaintained(Some(Box::new(MaintenanceResult {
                report,
                request: "request".into(),
                ..MaintenanceResult::default()
            }))),
        ),
        ("piece-read", JobResult::ChunkRead { to: id(2), chunk: "piece".into() }),
        ("database-failed", JobResult::DatabaseFailed("broken".to_owned())),
        ("exported", JobResult::Exported { export_id: 9, result: ExportResult::Opened, data: "data".into() }),
        ("metadata-encoded", JobResult::MetadataEncoded { job, metadata: Some("metadata".into()) }),
        ("metadata-not-encoded", JobResult::MetadataEncoded { job, metadata: None }),
    ]
}

#[test]
fn results_of_jobs_keep_their_bytes() {
    let mut golden = Golden::of("job");
    for (name, result) in job_results() {
        let decoded = input::decode(golden.check(name, &job::encode(result.clone(), id(1))), id(1));
        assert_matches!(&decoded, Incoming::JobDone(found) if *found == result, "{name}: {decoded:?}");
    }
    golden.finish();
}

#[test]
fn inputs_of_the_driver_keep_their_bytes() {
    let mut golden = Golden::of("input");
    let mut check = |name, released: Input| {
        let Incoming::Local(decoded) = input::decode(golden.check(name, &released), id(1)) else {
            panic!("{name}")
        };
        decoded
    };
    let room = check("room-is-back", input::space_freed(id(1), Instant::ORIGIN));
    assert_matches!(room, LocalInput::Store(StoreResult::SpaceFreed));
    let upkeep = check("upkeep", Input::upkeep_done(id(1), UpkeepResult::Repaired(2)));
    assert_matches!(upkeep, LocalInput::Store(StoreResult::Upkeep(UpkeepResult::Repaired(2))));
    assert_matches!(check("sender", Input::sender(sender())), LocalInput::Sender(found) if *found == sender());
    golden.finish();
}

#[test]
fn ids_keep_their_bits() {
    let mut golden = Golden::of("id");
    assert_eq!(
        Reader::from(golden.check("repair-read", &ReadId::from(Reader::Repair(4)))),
        Reader::Repair(4)
    );
    assert_eq!(ids::decode_job(golden.check("forwarded", &ids::encode_forwarded(4))), None);
    golden.finish();
}

#[test]
fn no_caller_can_send_the_result_of_a_job_or_an_input_of_the_driver() {
    let own = job_results().into_iter().map(|(_, result)| job::encode(result, id(1)));
    let room = input::space_freed(id(1), Instant::ORIGIN);
    for own in own.chain([room, Input::upkeep_done(id(1), UpkeepResult::Declined)]) {
        let Input::Request { id: reserved, request, .. } = own else { panic!("{own:?}") };
        for (number, from) in [
            (RequestId::new(1), Caller::Node(id(1))),
            (reserved, Caller::Node(id(2))),
            (reserved, Caller::Operator),
        ] {
            let decoded = input::decode(Input::Request { id: number, from, request: request.clone() }, id(1));
            assert_matches!(decoded, Incoming::Request { .. });
        }
    }
}

#[test]
fn envelope_is_never_mistaken_for_a_query_or_for_another_kind() {
    let decode = |query: Bytes| RemoteRequest::from(Request::QueryStale { query });
    assert_eq!(decode("key".into()), RemoteRequest::QueryStale("key".into()));
    assert_eq!(decode(envelope::encode(&200_u32)), RemoteRequest::Unknown);
    assert_eq!(decode(envelope::encode(&Tagged::Sender(sender()))), RemoteRequest::Illegal);
    let request = NodeRequest::ChangePolicy(access::Change::Unrestrict(sender().principal)).encode();
    let (variant, rest) = request[envelope::MAGIC.len()..].split_first().unwrap();
    // The long encodings of a variant's number begin with the bytes of an exchange.
    for long in [&[251, *variant, 0][..], &[252, *variant, 0, 0, 0], &[253, *variant, 0, 0, 0, 0, 0, 0, 0]] {
        assert_eq!(decode([envelope::MAGIC, long, rest].concat().into()), RemoteRequest::Unknown, "{long:?}");
    }
}

/// The server's quotas, the audit log and the check for an older cluster go by the direction.
#[test]
fn exchange_whose_questions_contradict_its_direction_is_illegal() {
    for (direction, question) in
        [(Direction::Read, produce()), (Direction::Write, Question::Delete(Offset::new(1)))]
    {
        let request = Request::from_exchange(direction, &exchange(question));
        assert_eq!(RemoteRequest::from(request), RemoteRequest::Illegal, "{direction:?}");
    }
}

#[test]
fn other_replies_are_not_decoded_as_exports() {
    let answer = Tagged::Enroll(EnrollmentRequest::Tokens).encode_with_data(b"data");
    assert!(Tagged::decode_with_data(&answer).is_some());
    for reply in [Reply::Rejected(Rejection::Busy), Reply::Answer { applied: INDEX, answer }] {
        assert_eq!(reply.decode_export_reply(), None, "{reply:?}");
    }
}

#[test]
fn only_a_stale_query_carries_a_change_of_access() {
    let revocation = access::Revocation::Name("shop.client".parse().unwrap());
    let query = NodeRequest::ChangePolicy(access::Change::Revoke(revocation)).encode();
    let is_change = |request: Request| {
        matches!(RemoteRequest::from(request), RemoteRequest::Node(NodeRequest::ChangePolicy(_)))
    };
    assert!(is_change(Request::QueryStale { query: query.clone() }));
    assert!(!is_change(Request::Query { query }));
}

#[test]
fn playback_repeats_the_panic_of_a_restore() {
    let capture = ResultCapture::default();
    capture.start();
    capture.record_restore_panic("broken");
    let playback = Playback::new(capture.take().into());
    let panic = catch_panic(|| playback.take_restore_result()).unwrap_err();
    assert_eq!((panic.message.as_str(), playback.missed_call_count()), ("broken", 0));
}

#[test]
fn playback_counts_a_call_that_was_not_recorded_and_keeps_the_next_value() {
    let playback = Playback::new([crate::node::Said::Answer("answer".into())].into());
    assert_eq!((playback.take_initial_state(), playback.missed_call_count()), (Bytes::new(), 1));
    assert_eq!((playback.take_answer(), playback.missed_call_count()), (Bytes::from("answer"), 1));
}
