//! The administration of a node on the segment log, through public requests and without a runtime.

use core::assert_matches;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use bytes::Bytes;
use rivven_cluster::KeyValue;
use rivven_cluster::access::{Change, Principal};
use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, Offset, PartitionId, PeerName, RequestId};
use rivven_cluster::proto::client::Nodes;
use rivven_cluster::proto::formation::Founding;
use rivven_cluster::proto::machine::Machine;
use rivven_cluster::proto::node::{
    Caller, Config, Durable, MemoryStorage, NodeInput, NodeMachine, NodeOutput, Partitioning, Reply, Request,
    StartError, StartOptions,
};
use rivven_cluster::proto::partition::metadata::{Recovery, TopicSpec};
use rivven_cluster::proto::partition::records::{self, Record};
use rivven_cluster::proto::partition::replica::io::Acks;
use rivven_cluster::proto::partition::replicas::io::{Answer, PartitionRequest, Produce};
use rivven_cluster::proto::partition::retention::Retention;
use rivven_cluster::proto::rng::Seed;
use rivven_cluster::proto::session::{Proposal, Release, SessionSelector};
use rivven_cluster::proto::time::{Instant, WallSeconds};
use rivven_cluster::storage::backup::{Backup, OnGap, back_up_cluster};
use rivven_cluster::storage::{self, Owner, SegmentStorage, Storage, SystemFolder};

fn owner() -> Owner {
    Owner { cluster: "demo".parse().expect("a name"), node: NodeId::new(1).expect("not 0") }
}

fn address() -> PeerName {
    "10.0.0.1:9093".parse().expect("an address")
}

fn config() -> Config {
    Config {
        partitioning: Some(Partitioning::default()),
        ..Config::new(owner().node, address(), BTreeSet::new())
    }
}

/// One node in virtual time.
struct Driven {
    node: NodeMachine<KeyValue>,
    storage: SegmentStorage<SystemFolder>,
    now: Instant,
    last_request: RequestId,
}

impl Driven {
    fn start(directory: &Path) -> Driven {
        let (storage, durable) = storage::open(directory, &owner()).expect("a sound directory");
        let now = Instant::ORIGIN;
        let node = NodeMachine::start(config(), Seed::new(1), durable, KeyValue::default(), now)
            .expect("a sound state");
        let mut driven = Driven { node, storage, now, last_request: RequestId::default() };
        assert_eq!(driven.run(Duration::from_secs(10)), None);
        driven
    }

    /// Runs until there is a reply, for at most this long.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a node alone needs no other output")]
    fn run(&mut self, time: Duration) -> Option<Reply> {
        let until = self.now + time;
        let mut inputs = VecDeque::new();
        let mut found = None;
        loop {
            while let Some(output) = self.node.poll() {
                match output {
                    NodeOutput::Store(task) => inputs.push_back(task.run(&mut self.storage)),
                    NodeOutput::Job(job) => inputs.push_back(job.run()),
                    NodeOutput::ReadWallClock => {
                        inputs.push_back(NodeInput::wall_clock(WallSeconds::from_unix(1 << 30)))
                    }
                    NodeOutput::Reply { reply, .. } => found = Some(reply.into()),
                    _ => {}
                }
            }
            if let Some(input) = inputs.pop_front() {
                self.node.handle(self.now, input);
            } else if found.is_some() || self.now >= until {
                return found;
            } else {
                self.now = self.node.deadline().expect("it has not halted").max(self.now);
                self.node.handle_timeout(self.now);
            }
        }
    }

    fn ask(&mut self, request: Request) -> Reply {
        self.last_request = self.last_request.next();
        self.node.handle(self.now, NodeInput::request(self.last_request, Caller::Operator, request.into()));
        self.run(Duration::from_secs(10)).expect("a reply")
    }

    /// Creates a topic with three batches of one record.
    fn fill_topic(&mut self) -> (PartitionId, LeaderEpoch) {
        let recovery = Recovery::default();
        let retention = Retention::default();
        let spec = TopicSpec { name: "orders".to_owned(), replicas: 1, min_in_sync: 1, recovery, retention };
        let (_, metadata) = self.ask(Request::Metadata).metadata().expect("a leader");
        self.ask(Request::create_topic(&metadata, spec, 1).expect("an active node"));
        self.run(Duration::from_secs(1));
        let (partition, state) = self.node.metadata().all_partitions().next().expect("it was created");
        let epoch = state.leader_epoch;
        for _ in 0..3 {
            let records = records::encode(&[Record { key: None, value: Bytes::from("tea") }]);
            let produce =
                Produce { acks: Acks::All, timeout: Duration::from_secs(1), count: 1, stamp: None, records };
            let reply = self.ask(Request::Ask {
                partition,
                epoch: Some(epoch),
                ask: PartitionRequest::Produce(produce),
            });
            assert_matches!(reply.partition_answer(), Some(Ok(Answer::Produced { .. })), "{reply:?}");
        }
        (partition, epoch)
    }
}

#[test]
fn topic_is_trimmed_backed_up_and_restored() {
    let directory = tempfile::tempdir().unwrap();
    let mut driven = Driven::start(directory.path());
    let (partition, epoch) = driven.fill_topic();
    let trimmed = driven.ask(Request::delete_records(partition, epoch, Offset::new(1), 7)).partition_answer();
    assert_matches!(trimmed, Some(Ok(Answer::Offsets { start, .. })) if start == Offset::new(1));

    let mut bytes = Vec::new();
    let nodes = Nodes::new(vec![address()]);
    back_up_cluster(owner().cluster, nodes, OnGap::Fail, &mut bytes, |_, request, _| Ok(driven.ask(request)))
        .unwrap();
    let mut restored = MemoryStorage::default();
    Backup::open(&bytes[..], &owner()).unwrap().restore(&mut restored).unwrap();
    let durable = restored.recover().unwrap();
    let (_, log) = durable.logs.iter().find(|(id, _)| *id == partition).unwrap();
    assert_eq!((log.start(), log.end()), (Offset::new(1), Offset::new(3)));
}

#[test]
fn task_of_a_dropped_node_does_not_keep_the_directory_locked() {
    let directory = tempfile::tempdir().unwrap();
    let Driven { node, storage, .. } = Driven::start(directory.path());
    let _queued = node.finish();
    drop(storage);
    Driven::start(directory.path());
}

#[test]
fn policy_is_changed_and_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut driven = Driven::start(directory.path());
    let shop: Principal = "shop.client".parse().unwrap();
    let restricted = driven.ask(Request::change_policy(Change::Restrict(shop, Vec::new())));
    assert!(matches!(restricted, Reply::Done { .. }) && restricted.policy_error().is_none());
    assert_eq!(driven.ask(Request::policy()).policy().unwrap().grants_of(&shop), Some(&[][..]));
    let invalid = Change::Restrict(Caller::Node(owner().node).into(), Vec::new());
    assert!(driven.ask(Request::change_policy(invalid)).policy_error().is_some());
}

#[test]
fn sessions_are_listed_and_ended() {
    let directory = tempfile::tempdir().unwrap();
    let mut driven = Driven::start(directory.path());
    let open = Request::Propose(Proposal::Open { lifetime: Duration::from_secs(60) });
    let Reply::Opened { session } = driven.ask(open) else { panic!("no session") };
    let list = |driven: &mut Driven| {
        let page =
            driven.ask(Request::sessions(SessionSelector::All, LogIndex::default())).sessions().unwrap();
        Vec::from_iter(page.rows.iter().map(|row| (row.id, row.is_ended)))
    };
    assert_eq!(list(&mut driven), [(session, false)]);
    driven.ask(Request::end_sessions(vec![session], Release::AtExpiry));
    assert_eq!(list(&mut driven), [(session, true)]);
}

#[test]
fn first_node_starts_only_with_its_founding_record() {
    let mut options = StartOptions::default();
    options.founding = Founding::ByRecord;
    let start = |durable| {
        NodeMachine::start_with(
            &options,
            config(),
            Seed::new(1),
            durable,
            KeyValue::default(),
            Instant::ORIGIN,
        )
    };
    assert_matches!(start(Durable::default()), Err(StartError::NoFoundingRecord));
    let mut storage = MemoryStorage::default();
    storage.write(&Durable::founding_record(owner().node)).unwrap();
    start(storage.recover().unwrap()).unwrap();
}
